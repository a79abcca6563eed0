//! The types of PostgreSQL's system columns and log positions: `xid`, `cid`, `xid8`, `tid` and `pg_lsn`.
//!
//! Flotilla's storage has no such concepts, but the catalogs have columns of these types. Each value is an unsigned
//! number, of which a `tid` has the block in the upper 32 of 48 bits. A `Datum::Int` holds it in a way that keeps its
//! order.

use super::text::{invalid_syntax, trim_space};
use super::{BaseType, Datum};
use crate::error::Result;

impl BaseType {
    /// Returns whether this is one of the types of this module.
    pub(crate) const fn is_system_number(self) -> bool {
        matches!(self, Self::Xid | Self::Cid | Self::Xid8 | Self::Tid | Self::PgLsn)
    }

    /// Returns the bit that differs between a number and its `Datum`, so that the largest numbers sort last.
    const fn flipped_bit(self) -> u64 {
        if matches!(self, Self::Xid8 | Self::PgLsn) { 1 << 63 } else { 0 }
    }
}

/// Returns the value of type `ty` for a number, which must fit the size of that type.
pub const fn from_number(number: u64, ty: BaseType) -> Datum {
    Datum::Int((number ^ ty.flipped_bit()).cast_signed())
}

/// Reverses [`from_number`].
pub const fn to_number(value: i64, ty: BaseType) -> u64 {
    value.cast_unsigned() ^ ty.flipped_bit()
}

pub(super) fn parse(text: &str, ty: BaseType) -> Result<Datum> {
    let hex = |part: &str| {
        let is_valid = part.len() <= 8 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
        u64::from_str_radix(part, 16).ok().filter(|_| is_valid)
    };
    let position = || {
        let (block, offset) = trim_space(text).strip_prefix('(')?.strip_suffix(')')?.split_once(',')?;
        let (block, offset) = (trim_space(block).parse::<u32>().ok()?, trim_space(offset).parse::<u16>().ok()?);
        Some(u64::from(block) << 16 | u64::from(offset))
    };
    let number = match ty {
        BaseType::PgLsn => text.split_once('/').and_then(|(high, low)| Some(hex(high)? << 32 | hex(low)?)),
        BaseType::Tid => position(),
        BaseType::Xid8 => trim_space(text).parse().ok(),
        // Clients pass the result of `txid_current()`, of which PostgreSQL keeps the lower half.
        _ => trim_space(text).parse::<i64>().ok().map(|number| u64::from(number as u32)),
    };
    number.map(|number| from_number(number, ty)).ok_or_else(|| invalid_syntax(ty, text))
}

pub(super) fn to_text(value: i64, ty: BaseType) -> String {
    let number = to_number(value, ty);
    match ty {
        BaseType::PgLsn => format!("{:X}/{:X}", number >> 32, number as u32),
        BaseType::Tid => format!("({},{})", number >> 16, number as u16),
        _ => number.to_string(),
    }
}

/// Converts the binary format, which is the big-endian number.
pub(super) fn from_bytes(bytes: &[u8], ty: BaseType) -> Datum {
    from_number(bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)), ty)
}

pub(super) fn write_binary(value: i64, ty: BaseType, out: &mut Vec<u8>) {
    let length = usize::from(ty.info().length.unsigned_abs());
    out.extend(&to_number(value, ty).to_be_bytes()[8 - length..]);
}
