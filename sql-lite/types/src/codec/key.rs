//! The order-preserving encoding of values: the bytes sort as [`Datum`]s do, and no encoding is a prefix of another.
//!
//! | tag | value | payload |
//! |---|---|---|
//! | `05` `f0` | NULL that sorts below, or above, all values | |
//! | `10` `11` | false, true | |
//! | `20`…`27` | negative integer of 8…1 bytes | value + 256ⁿ for n bytes, big-endian |
//! | `28` | 0 | |
//! | `29`…`30` | positive integer of 1…8 bytes | value, big-endian |
//! | `34` | float | 8 bytes with the sign bit flipped, or with all bits flipped if negative |
//! | `38` `3a` `3c` `3d` | numeric −∞, 0, ∞, NaN | |
//! | `3b` | numeric 0.d₁d₂… × 10ᵉ | e as an integer, one byte per digit pair (its value + 2), then `01` |
//! | `39` | negative numeric | payload of the absolute value, inverted |
//! | `40` `42` `44` | text, `char(n)` without padding, bytes | bytes with `00` escaped as `00 ff`, then `00 01` |
//! | `48` `4a` `4c` | date, time, timestamp | an integer |
//! | `4b` | time with time zone | the time in UTC and the offset west of UTC, as integers |
//! | `4e` | interval | its length, as an integer of days and one of the remaining microseconds |
//! | `50` | uuid | 16 bytes |
//! | `52` `53` | IPv4, IPv6 address | the network, the prefix length, and the address unless the prefix covers it |
//! | `58` | enum | its sort key, as text |
//! | `60` | array | the elements, `01`, and the lower bound as an integer |
//!
//! All bytes of a descending column are inverted. Integers use the fewest bytes possible. This also avoids leading zero
//! bytes, which the engine's key encoding escapes as two bytes each.
//!
//! Equal values have the same encoding, and decoding rejects any other. So the encoding of some types is *lossy*: it
//! does not distinguish 1.0 from 1.00, −0 from 0, or `1 day` from `24 hours`, and it omits the label of an enum.

use std::sync::Arc;

use bigdecimal::BigDecimal;
use bigdecimal::num_bigint::{BigInt, Sign};
use smallvec::SmallVec;

use super::corrupt;
use crate::error::{Result, SqlError, error};
use crate::schema::IndexKey;
use crate::value::{
    Array, BaseType, ByteSink, Datum, EnumValue, Inet, Interval, Numeric, TimeWithZone, Type, canonical_float,
};

/// Terminates the digits of a number and the elements of an array. Sorts before every digit pair and every tag.
const END: u8 = 0x01;
const NULL_LOW: u8 = 0x05;
const FALSE: u8 = 0x10;
const TRUE: u8 = 0x11;
const INT_MIN: u8 = INT_ZERO - 8;
const INT_ZERO: u8 = 0x28;
const INT_MAX: u8 = INT_ZERO + 8;
const FLOAT: u8 = 0x34;
const NUMERIC_NEGATIVE_INFINITY: u8 = 0x38;
const NUMERIC_NEGATIVE: u8 = 0x39;
const NUMERIC_ZERO: u8 = 0x3a;
const NUMERIC_POSITIVE: u8 = 0x3b;
const NUMERIC_INFINITY: u8 = 0x3c;
const NUMERIC_NAN: u8 = 0x3d;
const TEXT: u8 = 0x40;
const BPCHAR: u8 = 0x42;
const BYTES: u8 = 0x44;
const DATE: u8 = 0x48;
const TIME: u8 = 0x4a;
const TIME_WITH_ZONE: u8 = 0x4b;
const TIMESTAMP: u8 = 0x4c;
const INTERVAL: u8 = 0x4e;
const UUID: u8 = 0x50;
const IPV4: u8 = 0x52;
const IPV6: u8 = 0x53;
const ENUM: u8 = 0x58;
const ARRAY: u8 = 0x60;
const NULL_HIGH: u8 = 0xf0;

/// The offset added to each digit pair, so that pairs sort after `END`.
const PAIR_BASE: u8 = 0x02;
/// Maximum magnitude of the exponent or scale of a stored `numeric`. The type allows 131,072 digits.
pub(super) const EXPONENT_MAX: i64 = 1 << 18;
const DAY_MICROS: i128 = 86_400_000_000;

/// The sort order of a key column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Order {
    pub(super) descending: bool,
    pub(super) nulls_first: bool,
}

impl Order {
    pub(super) const fn of(key: &IndexKey) -> Self {
        Self { descending: key.descending, nulls_first: key.nulls_first }
    }

    /// Returns the tag of NULL, before a descending column is inverted.
    const fn null_tag(self) -> u8 {
        if self.nulls_first == self.descending { NULL_HIGH } else { NULL_LOW }
    }
}

/// Fails unless values of `ty` can be part of an index key.
pub fn check_key_type(ty: Type) -> Result<()> {
    if !ty.is_comparable() {
        let hint = "You must specify an operator class for the index or define a default operator class for the data \
                    type.";
        return Err(error!(
            UNDEFINED_OBJECT,
            "data type {ty} has no default operator class for access method \"btree\""
        )
        .with_hint(hint));
    }
    match ty.base {
        BaseType::Jsonb | BaseType::Record => Err(SqlError::unsupported(format!("an index key of type {ty}"))),
        _ => Ok(()),
    }
}

/// Returns whether a value of `ty` may decode as one that is equal but prints differently.
pub(super) const fn is_lossy(ty: Type) -> bool {
    use BaseType::{Bpchar, Enum, Float4, Float8, Interval, Numeric};
    matches!(ty.base, Float4 | Float8 | Numeric | Interval | Bpchar | Enum(_))
}

/// Appends the encoding of `value`.
pub(super) fn encode(value: &Datum, order: Order, out: &mut impl ByteSink) -> Result<()> {
    encode_at_least(value, order, usize::MAX, out)
}

/// Like [`encode`], but cuts `out` off after `length` bytes. This copies only the beginning of a large value.
pub(super) fn encode_truncated(value: &Datum, order: Order, length: usize, out: &mut Vec<u8>) -> Result<()> {
    encode_at_least(value, order, length, out).map(|()| out.truncate(length))
}

/// Like [`encode`], but only the first `length` bytes of `out` are valid afterwards.
#[inline]
fn encode_at_least(value: &Datum, order: Order, length: usize, out: &mut impl ByteSink) -> Result<()> {
    let start = out.written().len();
    match value {
        Datum::Null => out.put(&[order.null_tag()])?,
        Datum::Array(array) => {
            out.put(&[ARRAY])?;
            for element in &array.elements {
                if out.written().len() >= length {
                    break;
                }
                encode_scalar(element, length, out)?;
            }
            encode_tagged_int(END, array.lower_bound.into(), out.reserve_for(0)?);
        }
        scalar => encode_scalar(scalar, length, out)?,
    }
    if order.descending {
        invert(&mut out.written()[start..]);
    }
    Ok(())
}

/// Appends the encoding of `value`, or that of its first `length` bytes if it is a longer string.
fn encode_scalar(value: &Datum, length: usize, sink: &mut impl ByteSink) -> Result<()> {
    fn first(bytes: &[u8], length: usize) -> &[u8] {
        &bytes[..length.min(bytes.len())]
    }
    let out = sink.reserve_for(0)?;
    match value {
        Datum::Null => out.push(NULL_HIGH),
        Datum::Bool(value) => out.push(if *value { TRUE } else { FALSE }),
        Datum::Int(number) => encode_int(*number, out),
        Datum::Float(number) => encode_float(*number, out),
        Datum::Numeric(number) => encode_numeric(number, out),
        Datum::Text(text) => encode_bytes(TEXT, first(text.as_bytes(), length), sink)?,
        Datum::Bpchar(text) => encode_bytes(BPCHAR, first(text.trim_end_matches(' ').as_bytes(), length), sink)?,
        Datum::Bytes(bytes) => encode_bytes(BYTES, first(bytes, length), sink)?,
        Datum::Date(days) => encode_tagged_int(DATE, (*days).into(), out),
        Datum::Time(micros) => encode_tagged_int(TIME, *micros, out),
        Datum::Timestamp(micros) => encode_tagged_int(TIMESTAMP, *micros, out),
        Datum::Interval(interval) => {
            // The longest interval has about 2³⁶ days, so both parts fit.
            let micros = interval.total_micros();
            encode_tagged_int(INTERVAL, micros.div_euclid(DAY_MICROS) as i64, out);
            encode_int(micros.rem_euclid(DAY_MICROS) as i64, out);
        }
        Datum::TimeWithZone(time) => {
            encode_tagged_int(TIME_WITH_ZONE, time.utc_micros(), out);
            encode_int(-i64::from(time.offset), out);
        }
        Datum::Inet(value) => {
            out.push(if value.width() == 32 { IPV4 } else { IPV6 });
            out.extend(value.network().octets());
            out.push(value.prefix());
            if value.prefix() < value.width() {
                out.extend(value.octets());
            }
        }
        Datum::Uuid(uuid) => {
            out.push(UUID);
            out.extend_from_slice(uuid);
        }
        Datum::Enum(value) => encode_bytes(ENUM, value.key().as_bytes(), sink)?,
        Datum::Jsonb(_) | Datum::Array(_) | Datum::Record(_) => {
            return Err(SqlError::unsupported("a jsonb value, record or nested array in an index key"));
        }
    }
    Ok(())
}

/// Returns the payload length of an integer: the smallest n for which -256ⁿ <= `number` < 256ⁿ, but at least 1 for a
/// negative number.
fn int_bytes(number: i64) -> u8 {
    let magnitude = if number < 0 { !number } else { number };
    let bytes = (64 - magnitude.leading_zeros() as u8).div_ceil(8);
    if number < 0 { bytes.max(1) } else { bytes }
}

pub(super) fn encode_int(number: i64, out: &mut Vec<u8>) {
    let bytes = int_bytes(number);
    out.push(if number < 0 { INT_ZERO - bytes } else { INT_ZERO + bytes });
    // For a negative number, the low n bytes of the two's complement equal value + 256ⁿ.
    out.extend_from_slice(&number.to_be_bytes()[usize::from(8 - bytes)..]);
}

fn encode_tagged_int(tag: u8, number: i64, out: &mut Vec<u8>) {
    out.push(tag);
    encode_int(number, out);
}

fn encode_float(number: f64, out: &mut Vec<u8>) {
    let bits = canonical_float(number).to_bits();
    let ordered = if bits >> 63 == 1 { !bits } else { bits ^ (1 << 63) };
    out.push(FLOAT);
    out.extend_from_slice(&ordered.to_be_bytes());
}

fn encode_numeric(number: &Numeric, out: &mut Vec<u8>) {
    let mut digits = SmallVec::<u8, 20>::new();
    let (sign, scale) = match number {
        Numeric::NegativeInfinity => return out.push(NUMERIC_NEGATIVE_INFINITY),
        Numeric::Infinity => return out.push(NUMERIC_INFINITY),
        Numeric::NaN => return out.push(NUMERIC_NAN),
        Numeric::Small(number) => {
            let mut rest = number.coefficient().unsigned_abs();
            while rest > 0 {
                digits.push((rest % 10) as u8);
                rest /= 10;
            }
            digits.reverse();
            (if number.coefficient() < 0 { Sign::Minus } else { Sign::Plus }, number.scale())
        }
        Numeric::Large(number) => {
            let (unscaled, scale) = number.as_bigint_and_scale();
            digits = unscaled.magnitude().to_radix_be(10).into();
            (unscaled.sign(), scale)
        }
    };
    let Some(last) = digits.iter().rposition(|digit| *digit != 0) else { return out.push(NUMERIC_ZERO) };
    out.push(if sign == Sign::Minus { NUMERIC_NEGATIVE } else { NUMERIC_POSITIVE });
    let start = out.len();
    encode_int(digits.len() as i64 - scale, out);
    out.extend(digits[..=last].chunks(2).map(|pair| PAIR_BASE + 10 * pair[0] + pair.get(1).copied().unwrap_or(0)));
    out.push(END);
    if sign == Sign::Minus {
        invert(&mut out[start..]);
    }
}

pub(super) fn encode_bytes(tag: u8, bytes: &[u8], sink: &mut impl ByteSink) -> Result<()> {
    let zeros = if bytes.contains(&0) { bytes.iter().filter(|byte| **byte == 0).count() } else { 0 };
    let out = sink.reserve_for(bytes.len() + zeros)?;
    out.reserve(bytes.len() + zeros + 3);
    out.push(tag);
    if zeros > 0 {
        for byte in bytes {
            out.push(*byte);
            if *byte == 0 {
                out.push(0xff);
            }
        }
    } else {
        out.extend_from_slice(bytes);
    }
    out.extend_from_slice(&[0x00, 0x01]);
    Ok(())
}

fn invert(bytes: &mut [u8]) {
    bytes.iter_mut().for_each(|byte| *byte = !*byte);
}

/// Decodes consecutive values from the bytes of a key.
pub(super) struct KeyReader<'a> {
    rest: &'a [u8],
    /// XORed with each byte that is read: `0xff` inside an inverted encoding, and 0 otherwise.
    mask: u8,
}

impl<'a> KeyReader<'a> {
    pub(super) const fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, mask: 0 }
    }

    /// Returns the bytes that have not been decoded yet.
    pub(super) const fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Decodes the next value, which must have been encoded with the same `order`.
    pub(super) fn value(&mut self, order: Order) -> Result<Datum> {
        self.mask = if order.descending { 0xff } else { 0 };
        match self.byte()? {
            tag if tag == order.null_tag() => Ok(Datum::Null),
            ARRAY => self.array(),
            tag => self.scalar(tag),
        }
    }

    fn array(&mut self) -> Result<Datum> {
        let mut elements = Vec::new();
        loop {
            match self.byte()? {
                END => return Ok(Datum::Array(Arc::new(Array { elements, lower_bound: self.int32()? }))),
                NULL_HIGH => elements.push(Datum::Null),
                tag => elements.push(self.scalar(tag)?),
            }
        }
    }

    fn scalar(&mut self, tag: u8) -> Result<Datum> {
        Ok(match tag {
            INT_MIN..=INT_MAX => Datum::Int(self.int_payload(tag)?),
            FALSE | TRUE => Datum::Bool(tag == TRUE),
            FLOAT => Datum::Float(self.float()?),
            NUMERIC_NEGATIVE_INFINITY => Numeric::NegativeInfinity.into(),
            NUMERIC_NEGATIVE => self.finite(Sign::Minus)?.into(),
            NUMERIC_ZERO => Numeric::from(0).into(),
            NUMERIC_POSITIVE => self.finite(Sign::Plus)?.into(),
            NUMERIC_INFINITY => Numeric::Infinity.into(),
            NUMERIC_NAN => Numeric::NaN.into(),
            TEXT => Datum::Text(self.text()?),
            BPCHAR => match self.text()? {
                text if text.ends_with(' ') => return Err(corrupt("padding in a key")),
                text => Datum::Bpchar(text),
            },
            BYTES => Datum::Bytes(self.escaped()?.into()),
            DATE => Datum::Date(self.int32()?),
            TIME => Datum::Time(self.int()?),
            TIMESTAMP => Datum::Timestamp(self.int()?),
            INTERVAL => Datum::Interval(self.interval()?),
            UUID => Datum::Uuid(self.bytes()?),
            TIME_WITH_ZONE => self.time_with_zone()?.into(),
            IPV4 => self.inet::<4>()?.into(),
            IPV6 => self.inet::<16>()?.into(),
            ENUM => match self.text()? {
                key if key.is_empty() || key.contains('/') => return Err(corrupt("invalid enum in a key")),
                key => Datum::Enum(EnumValue::new(&key, "")),
            },
            _ => return Err(corrupt("unknown tag in a key")),
        })
    }

    pub(super) fn int(&mut self) -> Result<i64> {
        match self.byte()? {
            tag @ INT_MIN..=INT_MAX => self.int_payload(tag),
            _ => Err(corrupt("missing integer in a key")),
        }
    }

    fn int32(&mut self) -> Result<i32> {
        i32::try_from(self.int()?).map_err(|_| corrupt("integer out of range in a key"))
    }

    fn int_payload(&mut self, tag: u8) -> Result<i64> {
        let (negative, count) = (tag < INT_ZERO, tag.abs_diff(INT_ZERO));
        let mut number = -i64::from(negative);
        for _ in 0..count {
            number = number << 8 | i64::from(self.byte()?);
        }
        if (number < 0) != negative || int_bytes(number) != count {
            return Err(corrupt("non-canonical integer in a key"));
        }
        Ok(number)
    }

    fn float(&mut self) -> Result<f64> {
        let ordered = u64::from_be_bytes(self.bytes()?);
        let bits = if ordered >> 63 == 1 { ordered ^ (1 << 63) } else { !ordered };
        let number = canonical_float(f64::from_bits(bits));
        if number.to_bits() == bits { Ok(number) } else { Err(corrupt("non-canonical float in a key")) }
    }

    fn finite(&mut self, sign: Sign) -> Result<Numeric> {
        let invalid = || corrupt("invalid number in a key");
        let inversion = if sign == Sign::Minus { 0xff } else { 0 };
        self.mask ^= inversion;
        let exponent = self.int()?;
        let mut digits = Vec::new();
        loop {
            match self.byte()? {
                END => break,
                pair if (PAIR_BASE..PAIR_BASE + 100).contains(&pair) => {
                    digits.extend([(pair - PAIR_BASE) / 10, (pair - PAIR_BASE) % 10]);
                }
                _ => return Err(invalid()),
            }
        }
        self.mask ^= inversion;
        let has_extra_zeros = digits.first().is_none_or(|first| *first == 0) || digits.ends_with(&[0, 0]);
        if has_extra_zeros || !(-EXPONENT_MAX..=EXPONENT_MAX).contains(&exponent) {
            return Err(invalid());
        }
        digits.pop_if(|digit| *digit == 0);
        let scale = digits.len() as i64 - exponent;
        let unscaled = BigInt::from_radix_be(sign, &digits, 10).ok_or_else(invalid)?;
        Ok(BigDecimal::new(unscaled, scale).with_scale(scale.max(0)).into())
    }

    /// Returns an interval of the encoded length. It has months only if the length needs them.
    fn interval(&mut self) -> Result<Interval> {
        let clamp = |number: i128| number.clamp(i32::MIN.into(), i32::MAX.into());
        let (all_days, fraction) = (i128::from(self.int()?), i128::from(self.int()?));
        let months = if clamp(all_days) == all_days { 0 } else { clamp(all_days / 30) };
        let days = clamp(all_days - months * 30);
        match i64::try_from((all_days - months * 30 - days) * DAY_MICROS + fraction) {
            Ok(micros) if (0..DAY_MICROS).contains(&fraction) => {
                Ok(Interval { months: months as i32, days: days as i32, micros })
            }
            _ => Err(corrupt("invalid interval in a key")),
        }
    }

    fn time_with_zone(&mut self) -> Result<TimeWithZone> {
        let (utc, east) = (self.int()?, -i64::from(self.int32()?));
        let time = utc.checked_add(east * 1_000_000).and_then(|micros| TimeWithZone::checked(micros, east));
        time.ok_or_else(|| corrupt("invalid time in a key"))
    }

    /// Decodes an address of `N` bytes.
    fn inet<const N: usize>(&mut self) -> Result<Inet> {
        let (network, prefix) = (self.bytes::<N>()?, self.byte()?);
        let address = if usize::from(prefix) < 8 * N { self.bytes()? } else { network };
        let value = Inet::from_octets(&address, prefix).filter(|value| value.network().octets()[..] == network);
        value.ok_or_else(|| corrupt("invalid address in a key"))
    }

    fn text(&mut self) -> Result<Arc<str>> {
        // Text rarely contains an escape, so in an ascending column it can usually be copied as it is.
        let length = self.rest.iter().position(|byte| *byte == 0).filter(|_| self.mask == 0);
        if let Some((bytes, [0x00, 0x01, rest @ ..])) = length.map(|length| self.rest.split_at(length)) {
            self.rest = rest;
            return super::value::text(bytes);
        }
        super::value::text(&self.escaped()?)
    }

    /// Decodes an escaped byte string up to and including its terminator.
    fn escaped(&mut self) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        loop {
            match self.byte()? {
                0x00 => match self.byte()? {
                    0x01 => return Ok(bytes),
                    0xff => bytes.push(0),
                    _ => return Err(corrupt("invalid escape in a key")),
                },
                byte => bytes.push(byte),
            }
        }
    }

    fn bytes<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (bytes, rest) = self.rest.split_first_chunk().ok_or_else(|| corrupt("truncated key"))?;
        self.rest = rest;
        Ok(bytes.map(|byte| byte ^ self.mask))
    }

    fn byte(&mut self) -> Result<u8> {
        self.bytes().map(|[byte]| byte)
    }
}
