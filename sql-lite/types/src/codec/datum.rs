//! The exact encoding of any [`Datum`], for rows that a statement spills or sends to another node. It is never stored.
//!
//! Each value starts with a tag, and needs no type to be decoded. Most scalars are then a field of `value`. Unlike
//! that encoding, this one also covers records and nested arrays, and does not convert `jsonb` to text.

use std::sync::Arc;

use super::corrupt;
use super::value::{ValueReader, decode, text, write_field, write_varint};
use crate::error::Result;
use crate::value::{Array, BaseType, ByteSink, Datum, Field, FormatContext, Json, Type, reserve_items, string_bytes};

const NULL: u8 = 0;
const FIELD: u8 = 1;
const INT: u8 = 2;
const TEXT: u8 = 3;
const BPCHAR: u8 = 4;
const BYTES: u8 = 5;
const ARRAY: u8 = 6;
const RECORD: u8 = 7;
const JSONB: u8 = 8;
/// The tags of the parts of a `jsonb` value, besides `NULL`, `TEXT` and `ARRAY`.
const JSON_NUMBER: u8 = 9;
const JSON_FALSE: u8 = 10;
const JSON_TRUE: u8 = 11;
const JSON_OBJECT: u8 = 12;

/// Maximum nesting in decoded input. It bounds recursion, and is far above that of any value.
const DEPTH_MAX: usize = 2048;
/// The length from which a string is reserved before it is decoded, in bytes.
const LARGE_STRING_BYTES: usize = 16 << 10;

/// Appends `values`.
pub fn write_row<'a>(values: impl IntoIterator<Item = &'a Datum>, out: &mut impl ByteSink) -> Result<()> {
    values.into_iter().try_for_each(|value| write_datum(value, out))
}

/// Passes each value in `bytes` to `each`.
pub fn read_row(mut bytes: &[u8], memory: &dyn FormatContext, mut each: impl FnMut(Datum) -> Result<()>) -> Result<()> {
    while !bytes.is_empty() {
        each(read_datum(&mut bytes, memory)?)?;
    }
    Ok(())
}

/// Appends `value`.
pub fn write_datum(value: &Datum, sink: &mut impl ByteSink) -> Result<()> {
    let out = sink.reserve_for(string_bytes(value))?;
    match value {
        Datum::Null => out.push(NULL),
        Datum::Int(number) => write_tagged(INT, zigzag(*number), out),
        Datum::Text(string) => write_bytes(TEXT, string.as_bytes(), out),
        Datum::Bpchar(string) => write_bytes(BPCHAR, string.as_bytes(), out),
        Datum::Bytes(bytes) => write_bytes(BYTES, bytes, out),
        Datum::Array(array) => {
            write_tagged(ARRAY, array.elements.len() as u64, out);
            write_varint(zigzag(array.lower_bound.into()), out);
            array.elements.iter().try_for_each(|element| write_datum(element, sink))?;
        }
        Datum::Record(fields) => {
            write_tagged(RECORD, fields.len() as u64, out);
            for field in fields.iter() {
                let out = sink.reserve_for(field.name.len())?;
                write_varint(field.ty.base.id().into(), out);
                write_varint(field.name.len() as u64, out);
                out.extend_from_slice(field.name.as_bytes());
                write_tagged(field.ty.is_array.into(), zigzag(field.ty.modifier.into()), out);
                write_datum(&field.value, sink)?;
            }
        }
        Datum::Jsonb(json) => {
            out.push(JSONB);
            write_json(json, sink)?;
        }
        scalar => {
            out.push(FIELD);
            write_field(scalar, sink)?;
        }
    }
    Ok(())
}

fn write_json(json: &Json, sink: &mut impl ByteSink) -> Result<()> {
    let out = sink.reserve_for(if let Json::String(string) = json { string.len() } else { 0 })?;
    match json {
        Json::Null => out.push(NULL),
        Json::Bool(value) => out.push(if *value { JSON_TRUE } else { JSON_FALSE }),
        Json::String(string) => write_bytes(TEXT, string.as_bytes(), out),
        Json::Number(number) => {
            out.push(JSON_NUMBER);
            write_field(&number.clone().into(), sink)?;
        }
        Json::Array(elements) => {
            write_tagged(ARRAY, elements.len() as u64, out);
            elements.iter().try_for_each(|element| write_json(element, sink))?;
        }
        Json::Object(members) => {
            write_tagged(JSON_OBJECT, members.len() as u64, out);
            for (key, value) in members {
                let out = sink.reserve_for(key.len())?;
                write_varint(key.len() as u64, out);
                out.extend_from_slice(key.as_bytes());
                write_json(value, sink)?;
            }
        }
    }
    Ok(())
}

const fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)).cast_unsigned()
}

fn write_tagged(tag: u8, number: u64, out: &mut Vec<u8>) {
    out.push(tag);
    write_varint(number, out);
}

fn write_bytes(tag: u8, bytes: &[u8], out: &mut Vec<u8>) {
    write_tagged(tag, bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// Decodes the first value of `bytes`, and removes it. Reserves in `memory` first, since a list can be 24 times as
/// large as its encoding. The caller charges the result.
pub fn read_datum(bytes: &mut &[u8], memory: &dyn FormatContext) -> Result<Datum> {
    let mut reader = ValueReader(bytes);
    let value = read_nested(&mut reader, 0, memory)?;
    *bytes = reader.0;
    Ok(value)
}

fn read_nested(reader: &mut ValueReader<'_>, depth: usize, memory: &dyn FormatContext) -> Result<Datum> {
    Ok(match read_tag(reader, depth)? {
        NULL => Datum::Null,
        FIELD => decode(reader.field()?)?,
        INT => Datum::Int(read_int(reader)?),
        TEXT => Datum::Text(text(reserved(reader.field()?, memory)?)?),
        BPCHAR => Datum::Bpchar(text(reserved(reader.field()?, memory)?)?),
        BYTES => Datum::Bytes(reserved(reader.field()?, memory)?.into()),
        ARRAY => {
            let (count, lower_bound) = (reader.varint()?, read_int(reader)? as i32);
            let elements = read_list(count, reader, memory, |reader| read_nested(reader, depth + 1, memory))?;
            Datum::Array(Arc::new(Array { elements, lower_bound }))
        }
        RECORD => Datum::Record(
            read_list(reader.varint()?, reader, memory, |reader| read_field(reader, depth + 1, memory))?.into(),
        ),
        JSONB => read_json(reader, depth, memory)?.into(),
        _ => return Err(corrupt("unknown tag in a value")),
    })
}

fn read_field(reader: &mut ValueReader<'_>, depth: usize, memory: &dyn FormatContext) -> Result<Field> {
    let base =
        u32::try_from(reader.varint()?).ok().and_then(BaseType::from_id).ok_or_else(|| corrupt("unknown type"))?;
    let name = text(reader.field()?)?;
    let ty = Type { base, is_array: read_tag(reader, depth)? != 0, modifier: read_int(reader)? as i32 };
    Ok(Field { name, ty, value: read_nested(reader, depth, memory)? })
}

fn read_json(reader: &mut ValueReader<'_>, depth: usize, memory: &dyn FormatContext) -> Result<Json> {
    Ok(match read_tag(reader, depth)? {
        NULL => Json::Null,
        tag @ (JSON_FALSE | JSON_TRUE) => Json::Bool(tag == JSON_TRUE),
        TEXT => Json::String(read_string(reader, memory)?),
        JSON_NUMBER => Json::Number(decode(reader.field()?)?.as_numeric()?.clone()),
        ARRAY => {
            Json::Array(read_list(reader.varint()?, reader, memory, |reader| read_json(reader, depth + 1, memory))?)
        }
        JSON_OBJECT => Json::Object(read_list(reader.varint()?, reader, memory, |reader| {
            Ok((read_string(reader, memory)?, read_json(reader, depth + 1, memory)?))
        })?),
        _ => return Err(corrupt("unknown tag in a jsonb value")),
    })
}

/// Reads `count` items into a list without unused capacity, for which the size of a value does not account.
fn read_list<T>(
    count: u64,
    reader: &mut ValueReader<'_>,
    memory: &dyn FormatContext,
    mut read: impl FnMut(&mut ValueReader<'_>) -> Result<T>,
) -> Result<Vec<T>> {
    let mut items = Vec::with_capacity(count.min(256) as usize);
    for _ in 0..count {
        let before = reader.0.len();
        reserve_items(&mut items, 1, memory)?;
        items.push(read(reader)?);
        // Small items add up, so this reserves for another like the last.
        memory.reserve_temporary(size_of::<T>() + (before - reader.0.len()).min(LARGE_STRING_BYTES))?;
    }
    items.shrink_to_fit();
    Ok(items)
}

/// Returns `string` once there is memory for a copy of it.
#[inline]
fn reserved<'a>(string: &'a [u8], memory: &dyn FormatContext) -> Result<&'a [u8]> {
    if string.len() >= LARGE_STRING_BYTES {
        memory.reserve_temporary(string.len())?;
    }
    Ok(string)
}

fn read_tag(reader: &mut ValueReader<'_>, depth: usize) -> Result<u8> {
    let tag = reader.0.split_off_first().filter(|_| depth <= DEPTH_MAX);
    tag.copied().ok_or_else(|| corrupt("truncated or too deeply nested value"))
}

fn read_int(reader: &mut ValueReader<'_>) -> Result<i64> {
    let number = reader.varint()?;
    Ok((number >> 1).cast_signed() ^ -(number & 1).cast_signed())
}

fn read_string(reader: &mut ValueReader<'_>, memory: &dyn FormatContext) -> Result<String> {
    str::from_utf8(reserved(reader.field()?, memory)?)
        .map(str::to_owned)
        .map_err(|_| corrupt("text is not valid UTF-8"))
}
