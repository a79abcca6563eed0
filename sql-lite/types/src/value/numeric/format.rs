//! The text and binary formats of `numeric`.
//!
//! The binary format consists of 16-bit words: the number of groups, the position of the first group, the sign, the
//! scale, and then the groups, which are digits in base 10,000.

use std::fmt;

use bigdecimal::BigDecimal;
use bigdecimal::num_bigint::{BigInt, Sign};

use super::{GROUP_DIGITS, INTEGER_DIGITS_MAX, Numeric, Rounding, SCALE_MAX, coefficient_at, overflow, rounded, scale};
use crate::error::{Result, error};
use crate::value::BaseType;
use crate::value::binary::Reader;
use crate::value::text::{invalid_syntax, trim_space};

const GROUP_BASE: u16 = 10_000;
/// Any number of this many digits fits in 128 bits.
const I128_DIGITS: usize = 38;

const POSITIVE: u16 = 0x0000;
const NEGATIVE: u16 = 0x4000;
const NAN: u16 = 0xC000;
const INFINITY: u16 = 0xD000;
const NEGATIVE_INFINITY: u16 = 0xF000;

impl Numeric {
    /// Parses the text format, such as `-1.50`, `2e10` or `NaN`.
    pub fn parse(text: &str) -> Result<Self> {
        let invalid = || invalid_syntax(BaseType::Numeric, text);
        let trimmed = trim_space(text);
        let sign = if trimmed.starts_with('-') { Sign::Minus } else { Sign::Plus };
        let unsigned = trimmed.strip_prefix(['+', '-']).unwrap_or(trimmed);
        if trimmed.eq_ignore_ascii_case("nan") {
            return Ok(Self::NaN);
        }
        if unsigned.eq_ignore_ascii_case("infinity") || unsigned.eq_ignore_ascii_case("inf") {
            return Ok(Self::infinity(sign));
        }

        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let digits = || integer.bytes().chain(fraction.bytes());
        let exponent_digits = exponent.strip_prefix(['+', '-']).unwrap_or(exponent);
        if digits().next().is_none()
            || exponent_digits.is_empty()
            || !digits().chain(exponent_digits.bytes()).all(|byte| byte.is_ascii_digit())
        {
            return Err(invalid());
        }

        let scale = fraction.len() as i64 - i64::from(exponent.parse::<i32>().map_err(|_| overflow())?);
        if (0..=SCALE_MAX).contains(&scale) && integer.len() + fraction.len() <= I128_DIGITS {
            let magnitude = digits().fold(0, |number: i128, digit| number * 10 + i128::from(digit - b'0'));
            return Ok(Self::scaled(if sign == Sign::Minus { -magnitude } else { magnitude }, scale));
        }
        let significant: Vec<u8> = digits().map(|byte| byte - b'0').skip_while(|digit| *digit == 0).collect();
        if scale > SCALE_MAX || (!significant.is_empty() && significant.len() as i64 - scale > INTEGER_DIGITS_MAX) {
            return Err(overflow());
        }
        let coefficient = BigInt::from_radix_be(sign, &significant, 10).ok_or_else(invalid)?;
        Ok(rounded(&BigDecimal::new(coefficient, scale), scale.max(0)).into())
    }

    pub(in crate::value) fn read_binary(reader: &mut Reader<'_>) -> Result<Self> {
        let invalid = |part| error!(INVALID_BINARY_REPRESENTATION, "invalid {part} in external \"numeric\" value");
        let count = u16::from_be_bytes(reader.array()?);
        let position = i16::from_be_bytes(reader.array()?);
        let sign = u16::from_be_bytes(reader.array()?);
        let scale = i64::from(u16::from_be_bytes(reader.array()?));
        if scale > SCALE_MAX {
            return Err(invalid("scale"));
        }
        let mut digits = Vec::new();
        for _ in 0..count {
            let group = u16::from_be_bytes(reader.array()?);
            if group >= GROUP_BASE {
                return Err(invalid("digit"));
            }
            digits.extend([group / 100, group % 100].map(|pair| pair as u8));
        }
        let sign = match sign {
            POSITIVE => Sign::Plus,
            NEGATIVE => Sign::Minus,
            NAN => return Ok(Self::NaN),
            INFINITY => return Ok(Self::Infinity),
            NEGATIVE_INFINITY => return Ok(Self::NegativeInfinity),
            _ => return Err(invalid("sign")),
        };
        let coefficient = BigInt::from_radix_be(sign, &digits, 100).ok_or_else(|| invalid("digit"))?;
        let value = BigDecimal::new(coefficient, (i64::from(count) - i64::from(position) - 1) * GROUP_DIGITS);
        Self::finite(BigDecimal::new(coefficient_at(&value, scale, Rounding::TowardZero), scale))
    }

    pub(in crate::value) fn write_binary(&self, out: &mut Vec<u8>) {
        let sign = match self {
            Self::NaN => NAN,
            Self::Infinity => INFINITY,
            Self::NegativeInfinity => NEGATIVE_INFINITY,
            _ if self.sign() == Sign::Minus => NEGATIVE,
            _ => POSITIVE,
        };
        let (position, groups) = self.decimal().map(|value| groups(&value)).unwrap_or_default();
        // The limits of the type make each of these fit in 16 bits.
        let header = [groups.len() as u16, position as u16, sign, self.scale().unwrap_or(0) as u16];
        out.extend(header.into_iter().chain(groups).flat_map(u16::to_be_bytes));
    }
}

/// Returns the position of the first group, and the groups without leading and trailing zeros.
fn groups(value: &BigDecimal) -> (i64, Vec<u16>) {
    let fraction_groups = (scale(value) + GROUP_DIGITS - 1) / GROUP_DIGITS;
    let (_, pairs) = coefficient_at(value, fraction_groups * GROUP_DIGITS, Rounding::Nearest).to_radix_le(100);
    let group = |pairs: &[u8]| pairs.iter().rfold(0, |group, pair| group * 100 + u16::from(*pair));
    let mut groups: Vec<u16> = pairs.chunks(2).map(group).skip_while(|group| *group == 0).collect();
    groups.reverse();
    let position = if groups.is_empty() { 0 } else { pairs.len().div_ceil(2) as i64 - fraction_groups - 1 };
    (position, groups)
}

impl fmt::Display for Numeric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (coefficient, scale) = match self {
            Self::NegativeInfinity => return f.write_str("-Infinity"),
            Self::Small(value) => return fmt::Display::fmt(value, f),
            Self::Large(value) => value.as_bigint_and_scale(),
            Self::Infinity => return f.write_str("Infinity"),
            Self::NaN => return f.write_str("NaN"),
        };
        let sign = if coefficient.sign() == Sign::Minus { "-" } else { "" };
        let digits = coefficient.magnitude().to_string();
        match usize::try_from(scale).unwrap_or(0) {
            0 => write!(f, "{sign}{digits}"),
            scale if scale >= digits.len() => write!(f, "{sign}0.{}{digits}", "0".repeat(scale - digits.len())),
            scale => {
                let (integer, fraction) = digits.split_at(digits.len() - scale);
                write!(f, "{sign}{integer}.{fraction}")
            }
        }
    }
}
