//! The type `bit`, which only the expressions of a query can have. A value is a `Datum::Text` of zeros and ones.
//!
//! Tools use it to test flags, as in `tgtype::int::bit(7) & B'0000100'`, and to read hexadecimal numbers, as in
//! `('x' || digits)::bit(32)::int`.

use super::{BaseType, Category, Datum, FormatContext, Type, reserve_value};
use crate::error::{Result, error};

/// Maximum length of a `bit(n)`, as in PostgreSQL.
const LENGTH_MAX: i32 = 80 << 20;

impl Type {
    pub const BIT: Self = Self::new(BaseType::Absent(1560));

    /// Returns whether this is `bit` of any length, and not an array.
    pub fn is_bit(self) -> bool {
        self.without_modifier() == Self::BIT
    }
}

pub(super) fn length_modifier(length: i32) -> Result<i32> {
    let invalid = || error!(INVALID_PARAMETER_VALUE, "length for type bit must be between 1 and {LENGTH_MAX}");
    Some(length).filter(|length| (1..=LENGTH_MAX).contains(length)).ok_or_else(invalid)
}

/// Parses binary digits, which may follow a `b`, or hexadecimal digits that follow an `x`.
pub(super) fn parse(text: &str, context: &dyn FormatContext) -> Result<Datum> {
    let (digits, width, kind) = match text.strip_prefix(['x', 'X']) {
        Some(digits) => (digits, 4, "hexadecimal"),
        None => (text.strip_prefix(['b', 'B']).unwrap_or(text), 1, "binary"),
    };
    reserve_value(digits.len() * width, context)?;
    let mut bits = String::with_capacity(digits.len() * width);
    for digit in digits.chars() {
        let invalid = || error!(INVALID_TEXT_REPRESENTATION, "\"{digit}\" is not a valid {kind} digit");
        bits.extend(last_bits(digit.to_digit(1 << width).ok_or_else(invalid)?.into(), width));
    }
    Ok(bits.into())
}

/// Returns the `length` least significant bits of a number, whose sign fills those beyond its own.
fn last_bits(number: i64, length: usize) -> impl Iterator<Item = char> {
    (0..length).rev().map(move |position| if number >> position.min(63) & 1 == 1 { '1' } else { '0' })
}

/// Truncates or pads a value on the right. Only an explicit cast can give a value a length.
pub(super) fn fit(bits: &str, length: usize, context: &dyn FormatContext) -> Result<Datum> {
    reserve_value(length, context)?;
    Ok(bits.chars().chain(std::iter::repeat('0')).take(length).collect::<String>().into())
}

/// Converts a value other than NULL between `bit` and a type that is not a string.
pub(super) fn cast(value: &Datum, from: Type, to: Type, context: &dyn FormatContext) -> Result<Datum> {
    match (from, to) {
        (Type::INT4 | Type::INT8, _) => {
            let length = usize::try_from(to.modifier).unwrap_or(1);
            reserve_value(length, context)?;
            Ok(last_bits(value.as_int()?, length).collect::<String>().into())
        }
        (_, Type::INT4 | Type::INT8) => {
            let (bits, is_int4) = (value.as_str()?, to == Type::INT4);
            let number = bits.bytes().fold(0_i64, |number, bit| number << 1 | i64::from(bit == b'1'));
            let fitted = if is_int4 { i64::from(number as i32) } else { number };
            to.base.check_range((bits.len() <= if is_int4 { 32 } else { 64 }).then_some(fitted)).map(Datum::Int)
        }
        _ if from.is_absent() && to.is_absent() => Err(if from.is_bit() { to } else { from }.unsupported()),
        _ => Err(error!(CANNOT_COERCE, "cannot cast type {from} to {to}")),
    }
}

/// Returns whether [`cast`] does the conversion. The other casts of `bit` use its text format.
pub(super) fn has_cast(from: Type, to: Type) -> bool {
    let is_text = |ty: Type| matches!(ty.category(), Category::String | Category::Unknown);
    (from.is_bit() && !is_text(to)) || (to.is_bit() && !is_text(from))
}

/// Appends the number of bits, and the bits with zeros up to a whole byte.
pub(super) fn write_binary(bits: &str, out: &mut Vec<u8>) {
    out.extend((bits.len() as u32).to_be_bytes());
    let byte = |bits: &[u8]| (0..8).fold(0_u8, |byte, at| byte << 1 | u8::from(bits.get(at) == Some(&b'1')));
    out.extend(bits.as_bytes().chunks(8).map(byte));
}

/// Reverses [`write_binary`], given the number of bits and the bytes that follow it.
pub(super) fn from_binary(length: i32, bytes: &[u8], context: &dyn FormatContext) -> Result<Datum> {
    let length = usize::try_from(length).ok().filter(|length| length.div_ceil(8) == bytes.len());
    let length =
        length.ok_or_else(|| error!(INVALID_BINARY_REPRESENTATION, "invalid length in external bit string"))?;
    reserve_value(length, context)?;
    Ok(bytes.iter().flat_map(|byte| last_bits((*byte).into(), 8)).take(length).collect::<String>().into())
}
