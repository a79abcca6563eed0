//! The exact encoding of values, for the columns that are stored in the value of an entry.
//!
//! A *field* is a length and that many bytes, so a reader can skip it without decoding it. NULL is the empty field. Any
//! other starts with a tag:
//!
//! | tag | value | payload |
//! |---|---|---|
//! | `01` `02` | false, true | |
//! | `03` `0c` `0d` `0e` | integer, date, time, timestamp | a signed varint |
//! | `04` | float | 8 bytes, big-endian |
//! | `05` | numeric | the scale as a signed varint, then the unscaled number in two's complement, big-endian |
//! | `06` `07` `08` | numeric −∞, ∞, NaN | |
//! | `09` `0a` `0b` `10` | text, `char(n)`, bytes, uuid | the bytes |
//! | `0f` | interval | months, days and microseconds as signed varints |
//! | `11` | jsonb | its text form |
//! | `12` | array | the lower bound as a signed varint, then a field for each element |
//! | `18` | inet | the prefix length, then the 4 or 16 bytes of the address |
//! | `19` | time with time zone | microseconds, and seconds east of UTC, as signed varints |
//! | `1c` | enum | its sort key, `/`, and the label with which it was written |
//!
//! Lengths are varints (LEB128). Signed varints are zigzag-encoded.

use std::sync::Arc;

use bigdecimal::BigDecimal;
use bigdecimal::num_bigint::BigInt;

use super::corrupt;
use super::key::EXPONENT_MAX;
use crate::error::{Result, SqlError};
use crate::value::{
    Array, ByteSink, Datum, EnumValue, Inet, Interval, Json, Numeric, TimeWithZone, put_display, string_bytes,
};

const FALSE: u8 = 0x01;
const TRUE: u8 = 0x02;
const INT: u8 = 0x03;
const FLOAT: u8 = 0x04;
const NUMERIC: u8 = 0x05;
const NUMERIC_NEGATIVE_INFINITY: u8 = 0x06;
const NUMERIC_INFINITY: u8 = 0x07;
const NUMERIC_NAN: u8 = 0x08;
const TEXT: u8 = 0x09;
const BPCHAR: u8 = 0x0a;
const BYTES: u8 = 0x0b;
const DATE: u8 = 0x0c;
const TIME: u8 = 0x0d;
const TIMESTAMP: u8 = 0x0e;
const INTERVAL: u8 = 0x0f;
const UUID: u8 = 0x10;
const JSONB: u8 = 0x11;
const ARRAY: u8 = 0x12;
const INET: u8 = 0x18;
const TIME_WITH_ZONE: u8 = 0x19;
const ENUM: u8 = 0x1c;

/// Maximum size of a text that is compared with the previous row's, in bytes. Longer ones rarely repeat.
const REUSED_TEXT_BYTES_MAX: usize = 64;

/// Appends `value` as a field.
pub(super) fn write_field(value: &Datum, sink: &mut impl ByteSink) -> Result<()> {
    let out = sink.reserve_for(string_bytes(value))?;
    // Most lengths take one byte, so the contents are written in place, and moved only if the length is longer.
    let start = out.len();
    out.push(0);
    match value {
        Datum::Array(array) if array.elements.iter().all(|element| !matches!(element, Datum::Array(_))) => {
            write_ints(ARRAY, &[array.lower_bound.into()], out);
            array.elements.iter().try_for_each(|element| write_field(element, sink))?;
        }
        Datum::Jsonb(json) => {
            out.push(JSONB);
            put_display(json, sink)?;
            // A value that was built by functions may be nested more deeply than the parser accepts.
            Json::check_parsable(str::from_utf8(&sink.written()[start + 2..]).map_err(SqlError::internal)?)?;
        }
        scalar => write_scalar(scalar, out)?,
    }
    let out = sink.reserve_for(0)?;
    match out.len() - start - 1 {
        length @ ..0x80 => out[start] = length as u8,
        length => {
            let end = out.len();
            write_varint(length as u64 >> 7, out);
            let extra = out.len() - end;
            out[start] = length as u8 | 0x80;
            out[start + 1..].rotate_right(extra);
        }
    }
    Ok(())
}

fn write_scalar(value: &Datum, out: &mut Vec<u8>) -> Result<()> {
    match value {
        Datum::Null => {}
        Datum::Bool(value) => out.push(if *value { TRUE } else { FALSE }),
        Datum::Int(number) => write_ints(INT, &[*number], out),
        Datum::Float(number) => write_bytes(FLOAT, &number.to_be_bytes(), out),
        Datum::Numeric(number) => match number {
            Numeric::NegativeInfinity => out.push(NUMERIC_NEGATIVE_INFINITY),
            Numeric::Infinity => out.push(NUMERIC_INFINITY),
            Numeric::NaN => out.push(NUMERIC_NAN),
            Numeric::Small(number) => {
                let coefficient = number.coefficient();
                let sign_bits = if coefficient < 0 { coefficient.leading_ones() } else { coefficient.leading_zeros() };
                write_ints(NUMERIC, &[number.scale()], out);
                out.extend_from_slice(&coefficient.to_be_bytes()[(sign_bits as usize - 1) / 8..]);
            }
            Numeric::Large(number) => {
                let (unscaled, scale) = number.as_bigint_and_scale();
                write_ints(NUMERIC, &[scale], out);
                out.extend(unscaled.to_signed_bytes_be());
            }
        },
        Datum::Text(text) => write_bytes(TEXT, text.as_bytes(), out),
        Datum::Bpchar(text) => write_bytes(BPCHAR, text.as_bytes(), out),
        Datum::Bytes(bytes) => write_bytes(BYTES, bytes, out),
        Datum::Date(days) => write_ints(DATE, &[(*days).into()], out),
        Datum::Time(micros) => write_ints(TIME, &[*micros], out),
        Datum::Timestamp(micros) => write_ints(TIMESTAMP, &[*micros], out),
        Datum::Interval(value) => write_ints(INTERVAL, &[value.months.into(), value.days.into(), value.micros], out),
        Datum::Uuid(uuid) => write_bytes(UUID, uuid, out),
        Datum::Inet(value) => out.extend([INET, value.prefix()].into_iter().chain(value.octets())),
        Datum::TimeWithZone(time) => write_ints(TIME_WITH_ZONE, &[time.micros, time.offset.into()], out),
        Datum::Enum(value) => write_bytes(ENUM, value.as_stored().as_bytes(), out),
        Datum::Jsonb(_) | Datum::Array(_) | Datum::Record(_) => {
            return Err(SqlError::unsupported("storing a record or nested array"));
        }
    }
    Ok(())
}

fn write_bytes(tag: u8, bytes: &[u8], out: &mut Vec<u8>) {
    out.push(tag);
    out.extend_from_slice(bytes);
}

fn write_ints(tag: u8, numbers: &[i64], out: &mut Vec<u8>) {
    out.push(tag);
    for number in numbers {
        write_varint((number << 1 ^ number >> 63).cast_unsigned(), out);
    }
}

pub(super) fn write_varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// The bytes of a value that have not been read yet.
pub(super) struct ValueReader<'a>(pub(super) &'a [u8]);

impl<'a> ValueReader<'a> {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(super) fn varint(&mut self) -> Result<u64> {
        // Column ids and most lengths have one byte.
        if let [byte @ 0..=0x7f, rest @ ..] = self.0 {
            self.0 = rest;
            return Ok(u64::from(*byte));
        }
        let mut number = 0;
        for (index, byte) in self.0.iter().take(10).enumerate() {
            number |= u64::from(byte & 0x7f) << (7 * index);
            if *byte < 0x80 {
                self.0 = &self.0[index + 1..];
                return Ok(number);
            }
        }
        Err(corrupt("invalid varint"))
    }

    /// Returns the contents of the next field.
    #[inline]
    pub(super) fn field(&mut self) -> Result<&'a [u8]> {
        let length = usize::try_from(self.varint()?).unwrap_or(usize::MAX);
        self.0.split_off(..length).ok_or_else(|| corrupt("truncated value"))
    }

    /// Moves past the columns whose ids are at most `id`, and returns the contents of the field that has that id.
    #[inline]
    pub(super) fn find_field(&mut self, id: u64) -> Result<Option<&'a [u8]>> {
        while !self.is_empty() {
            let mut rest = Self(self.0);
            let found = rest.varint()?;
            if found > id {
                break;
            }
            let contents = rest.field()?;
            *self = rest;
            if found == id {
                return Ok(Some(contents));
            }
        }
        Ok(None)
    }

    #[inline]
    fn int(&mut self) -> Result<i64> {
        let zigzag = self.varint()?;
        Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
    }

    fn int32(&mut self) -> Result<i32> {
        i32::try_from(self.int()?).map_err(|_| corrupt("integer out of range"))
    }

    fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    fn rest_as_array<const N: usize>(&mut self) -> Result<[u8; N]> {
        self.rest().try_into().map_err(|_| corrupt("value of the wrong length"))
    }
}

/// Returns whether a field is of a kind that can take many times its stored size once it is decoded.
#[inline]
pub(super) const fn may_expand(contents: &[u8]) -> bool {
    matches!(contents, [ARRAY | JSONB, ..])
}

/// Estimates the memory of a field once it is decoded, in bytes.
pub(super) fn decoded_bytes(contents: &[u8]) -> Result<usize> {
    let scalar_bytes = |contents: &[u8]| match contents {
        [JSONB, text @ ..] => Json::parsed_bytes(text),
        [TEXT | BPCHAR | BYTES, string @ ..] => string.len(),
        _ => 0,
    };
    let [ARRAY, payload @ ..] = contents else { return Ok(scalar_bytes(contents)) };
    let (mut reader, mut bytes) = (ValueReader(payload), 0);
    reader.int32()?;
    while !reader.is_empty() {
        bytes += size_of::<Datum>() + scalar_bytes(reader.field()?);
    }
    Ok(bytes)
}

/// Decodes the contents of a field.
#[inline]
pub(super) fn decode(contents: &[u8]) -> Result<Datum> {
    let [ARRAY, payload @ ..] = contents else { return decode_scalar(contents) };
    let mut reader = ValueReader(payload);
    let mut array = Array { lower_bound: reader.int32()?, elements: Vec::new() };
    // Unused capacity would not be charged.
    let mut rest = ValueReader(reader.0);
    array.elements.reserve_exact(std::iter::from_fn(|| (!rest.is_empty()).then(|| rest.field().ok())?).count());
    while !reader.is_empty() {
        array.elements.push(decode_scalar(reader.field()?)?);
    }
    Ok(Datum::Array(Arc::new(array)))
}

/// Like [`decode`], but replaces `slot`. That usually holds the same column of the previous row, so only a number has
/// to be written, and a text that repeats needs no allocation.
#[inline]
pub(super) fn decode_into(contents: &[u8], slot: &mut Datum) -> Result<()> {
    let whole_int = |payload: &[u8]| {
        let mut reader = ValueReader(payload);
        let number = reader.int()?;
        if reader.is_empty() { Ok(number) } else { Err(corrupt("value of the wrong length")) }
    };
    match (contents, slot) {
        ([INT, payload @ ..], Datum::Int(number)) | ([TIMESTAMP, payload @ ..], Datum::Timestamp(number)) => {
            *number = whole_int(payload)?;
        }
        ([DATE, payload @ ..], Datum::Date(days)) => {
            *days = i32::try_from(whole_int(payload)?).map_err(|_| corrupt("integer out of range"))?;
        }
        // The zigzag encoding doubles a scale that is not negative.
        ([NUMERIC, scale, first, rest @ ..], Datum::Numeric(Numeric::Small(number)))
            if scale & 1 == 0 && scale / 2 <= Numeric::SMALL_SCALE_MAX && rest.len() < 8 =>
        {
            number.replace(unscaled(*first, rest), scale / 2);
        }
        ([TEXT, bytes @ ..], Datum::Text(old)) | ([BPCHAR, bytes @ ..], Datum::Bpchar(old)) => {
            if bytes.len() > REUSED_TEXT_BYTES_MAX || old.as_bytes() != bytes {
                *old = text(bytes)?;
            }
        }
        ([ENUM, bytes @ ..], Datum::Enum(old)) if old.as_stored().as_bytes() == bytes => {}
        (_, slot) => *slot = decode(contents)?,
    }
    Ok(())
}

fn decode_scalar(contents: &[u8]) -> Result<Datum> {
    let Some((&tag, payload)) = contents.split_first() else { return Ok(Datum::Null) };
    let mut reader = ValueReader(payload);
    let value = match tag {
        FALSE | TRUE => Datum::Bool(tag == TRUE),
        INT => Datum::Int(reader.int()?),
        FLOAT => Datum::Float(f64::from_be_bytes(reader.rest_as_array()?)),
        NUMERIC => match reader.int()? {
            scale if (-EXPONENT_MAX..=EXPONENT_MAX).contains(&scale) => numeric(reader.rest(), scale).into(),
            _ => return Err(corrupt("scale out of range")),
        },
        NUMERIC_NEGATIVE_INFINITY => Numeric::NegativeInfinity.into(),
        NUMERIC_INFINITY => Numeric::Infinity.into(),
        NUMERIC_NAN => Numeric::NaN.into(),
        TEXT => Datum::Text(text(reader.rest())?),
        BPCHAR => Datum::Bpchar(text(reader.rest())?),
        BYTES => Datum::Bytes(reader.rest().into()),
        DATE => Datum::Date(reader.int32()?),
        TIME => Datum::Time(reader.int()?),
        TIMESTAMP => Datum::Timestamp(reader.int()?),
        INTERVAL => Interval { months: reader.int32()?, days: reader.int32()?, micros: reader.int()? }.into(),
        UUID => Datum::Uuid(reader.rest_as_array()?),
        INET => {
            let value = reader.rest().split_first().and_then(|(prefix, octets)| Inet::from_octets(octets, *prefix));
            value.ok_or_else(|| corrupt("invalid address"))?.into()
        }
        TIME_WITH_ZONE => {
            TimeWithZone::checked(reader.int()?, reader.int()?).ok_or_else(|| corrupt("invalid time"))?.into()
        }
        ENUM => Datum::Enum(EnumValue::from_stored(text(reader.rest())?)?),
        JSONB => Json::parse(&text(reader.rest())?).map_err(|_| corrupt("invalid jsonb"))?.into(),
        _ => return Err(corrupt("unknown tag in a value")),
    };
    if reader.is_empty() { Ok(value) } else { Err(corrupt("value of the wrong length")) }
}

/// Returns the number whose unscaled value is `bytes`, in two's complement and big-endian.
#[inline]
fn numeric(bytes: &[u8], scale: i64) -> Numeric {
    match bytes {
        [first, rest @ ..] if rest.len() < 8 => Numeric::scaled(unscaled(*first, rest).into(), scale),
        _ => BigDecimal::new(BigInt::from_signed_bytes_be(bytes), scale).into(),
    }
}

/// Returns the integer whose bytes are `first` and at most seven others, in two's complement and big-endian.
#[inline]
fn unscaled(first: u8, rest: &[u8]) -> i64 {
    rest.iter().fold(i64::from(first.cast_signed()), |high, byte| high << 8 | i64::from(*byte))
}

pub(super) fn text(bytes: &[u8]) -> Result<Arc<str>> {
    str::from_utf8(bytes).map(Arc::from).map_err(|_| corrupt("text is not valid UTF-8"))
}
