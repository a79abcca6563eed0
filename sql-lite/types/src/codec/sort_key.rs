//! The keys by which operators sort and hash. They extend the encoding of `key` to every [`Datum`], and are never
//! stored or decoded.
//!
//! The bytes sort as the values do, equal values have equal bytes, and no encoding is a prefix of another. So the key
//! of several columns is the concatenation of theirs.

use super::key::{self, Order, encode_int};
use crate::error::Result;
use crate::value::{ByteSink, Datum, Json};

/// Terminates the parts of an array or a record. It sorts before every tag.
const END: u8 = 0x01;
/// The tag of an array, a record or a `jsonb` value. It sorts between the two tags of NULL.
const COMPOSITE: u8 = 0x60;
const ASCENDING: Order = Order { descending: false, nulls_first: false };

/// Appends the key of `value`. The first byte of an ascending key is never `ff`.
pub fn write_sort_key(value: &Datum, descending: bool, nulls_first: bool, out: &mut impl ByteSink) -> Result<()> {
    let start = out.written().len();
    match value {
        Datum::Array(array) => {
            write_parts(array.elements.iter(), out)?;
            encode_int(array.lower_bound.into(), out.reserve_for(0)?);
        }
        Datum::Record(fields) => write_parts(fields.iter().map(|field| &field.value), out)?,
        Datum::Jsonb(json) => {
            // At the top level, an empty array sorts before everything else.
            out.put(&[COMPOSITE, u8::from(!matches!(&**json, Json::Array(elements) if elements.is_empty()))])?;
            write_json(json, out)?;
        }
        scalar => return key::encode(scalar, Order { descending, nulls_first }, out),
    }
    if descending {
        out.written()[start..].iter_mut().for_each(|byte| *byte = !*byte);
    }
    Ok(())
}

fn write_parts<'a>(parts: impl Iterator<Item = &'a Datum>, out: &mut impl ByteSink) -> Result<()> {
    out.put(&[COMPOSITE])?;
    for part in parts {
        write_sort_key(part, false, false, out)?;
    }
    out.put(&[END])
}

/// Follows `Json::cmp`: the kind decides first, and then the size of an array or an object.
fn write_json(json: &Json, sink: &mut impl ByteSink) -> Result<()> {
    let out = sink.reserve_for(0)?;
    match json {
        Json::Null => out.push(0),
        Json::String(string) => key::encode_bytes(1, string.as_bytes(), sink)?,
        Json::Number(number) => {
            out.push(2);
            key::encode(&number.clone().into(), ASCENDING, sink)?;
        }
        Json::Bool(value) => out.extend([3, u8::from(*value)]),
        Json::Array(elements) => {
            out.push(4);
            encode_int(elements.len() as i64, out);
            elements.iter().try_for_each(|element| write_json(element, sink))?;
        }
        Json::Object(members) => {
            out.push(5);
            encode_int(members.len() as i64, out);
            for (name, value) in members {
                key::encode_bytes(1, name.as_bytes(), sink)?;
                write_json(value, sink)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{read_datum, write_datum};
    use crate::value::{DefaultFormat, Field, Type};

    /// Returns values of one type in each list.
    fn samples() -> [Vec<Datum>; 2] {
        let texts = r#"[] null "" "a" "a\u0001" "b" -1 0 1 1.00 10 false true [null] [[]] [2] [1,1] {} {"a":2} {"b":1}
            {"aa":0} {"a":{"b":[1.5]}} {"a":1,"b":1}"#;
        let jsonb: Vec<Datum> = texts.split_whitespace().map(|text| Json::parse(text).unwrap().into()).collect();
        let record = |number: Option<i64>, elements: &[Datum]| {
            let (name, ty) = ("f".into(), Type { is_array: true, modifier: 7, ..Type::JSONB });
            let array = Field { name, ty, value: Datum::array(elements.to_vec()) };
            Datum::Record([Field { name: "é".into(), ty: Type::INT4, value: number.into() }, array].into())
        };
        let lists = [&jsonb[..0], &jsonb[..1], &jsonb[..3], &jsonb[2..3], &[Datum::Null][..]];
        let records = [None, Some(-300), Some(0)].into_iter().flat_map(|n| lists.map(|list| record(n, list))).collect();
        [jsonb, records].map(|values: Vec<Datum>| [values, vec![Datum::Null]].concat())
    }

    #[test]
    fn keys_of_composite_values_sort_as_the_values_do() {
        for (values, descending) in samples().iter().flat_map(|values| [(values, false), (values, true)]) {
            let key = |value: &Datum| {
                let mut out = Vec::new();
                write_sort_key(value, descending, descending, &mut out).map(|()| out).unwrap()
            };
            for (a, b) in values.iter().flat_map(|a| values.iter().map(move |b| (a, b))) {
                assert_eq!(key(a).cmp(&key(b)), if descending { b.cmp(a) } else { a.cmp(b) }, "{a:?} and {b:?}");
                assert_eq!(key(a).starts_with(&key(b)), a == b, "{a:?} and {b:?}");
            }
        }
    }

    #[test]
    fn composite_values_are_spilled_exactly() {
        for value in samples().concat() {
            let mut bytes = Vec::new();
            write_datum(&value, &mut bytes).unwrap();
            let mut rest = &bytes[..];
            assert_eq!(format!("{:?}", read_datum(&mut rest, &DefaultFormat).unwrap()), format!("{value:?}"));
            assert!(
                rest.is_empty()
                    && (0..bytes.len()).all(|length| read_datum(&mut &bytes[..length], &DefaultFormat).is_err())
            );
        }
    }
}
