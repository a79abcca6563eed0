//! Arbitrary-precision decimals for use in keys. Supports parsing, formatting and ordering, but no arithmetic.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use thiserror::Error;

/// A SQL `numeric` value in canonical form, so that 1.0 and 1 have the same representation.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Decimal {
    /// Sorts before all other values.
    NegativeInfinity,
    /// The number ±0.d₁d₂…dₙ × 10^exponent.
    Finite {
        /// Whether the number is less than zero.
        negative: bool,
        /// The digits d₁ to dₙ, each from 0 to 9. Invariant: there are no leading or trailing zeros. Zero has no
        /// digits, has exponent 0 and is not negative.
        digits: Vec<u8>,
        /// The decimal exponent. Invariant: its magnitude is at most `EXPONENT_MAX`.
        exponent: i32,
    },
    /// Sorts after all values except NaN.
    Infinity,
    /// Sorts after all other values and equals itself, as in PostgreSQL.
    NaN,
}

/// A string is not a valid decimal number, or its exponent is out of range.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("'{0}' is not a valid decimal number, or is out of range")]
pub struct DecimalError(String);

impl Decimal {
    /// Maximum magnitude of the exponent. Well above PostgreSQL's limit of 131,072 digits.
    pub const EXPONENT_MAX: i32 = 1 << 20;

    /// Returns ±0.`digits` × 10^`exponent` in canonical form. Returns `None` if a digit exceeds 9 or the exponent is
    /// out of range.
    #[must_use]
    pub fn new(negative: bool, digits: &[u8], exponent: i64) -> Option<Self> {
        if digits.iter().any(|digit| *digit > 9) {
            return None;
        }
        let leading = digits.iter().take_while(|digit| **digit == 0).count();
        let trailing = digits.iter().rev().take_while(|digit| **digit == 0).count();
        if leading == digits.len() {
            return Some(Self::Finite { negative: false, digits: Vec::new(), exponent: 0 });
        }
        let exponent = exponent.checked_sub(i64::try_from(leading).ok()?)?;
        let allowed = -Self::EXPONENT_MAX..=Self::EXPONENT_MAX;
        let exponent = i32::try_from(exponent).ok().filter(|exponent| allowed.contains(exponent))?;
        Some(Self::Finite { negative, digits: digits[leading..digits.len() - trailing].to_vec(), exponent })
    }

    const fn rank(&self) -> u8 {
        match self {
            Self::NegativeInfinity => 0,
            Self::Finite { .. } => 1,
            Self::Infinity => 2,
            Self::NaN => 3,
        }
    }
}

impl From<i64> for Decimal {
    fn from(number: i64) -> Self {
        let digits: Vec<u8> = number.unsigned_abs().to_string().bytes().map(|digit| digit - b'0').collect();
        let exponent = digits.len() as i64;
        // An `i64` has at most 19 digits, so the exponent is always in range.
        Self::new(number < 0, &digits, exponent).unwrap_or(Self::NaN)
    }
}

impl FromStr for Decimal {
    type Err = DecimalError;

    /// Parses forms such as `-12.5`, `1e-7`, `NaN`, `Infinity` and `-Infinity`.
    fn from_str(text: &str) -> Result<Self, DecimalError> {
        let invalid = || DecimalError(text.to_owned());
        match text {
            "NaN" => return Ok(Self::NaN),
            "Infinity" => return Ok(Self::Infinity),
            "-Infinity" => return Ok(Self::NegativeInfinity),
            _ => {}
        }
        let (negative, rest) = text.strip_prefix('-').map_or((false, text), |rest| (true, rest));
        let (mantissa, exponent) = rest.split_once(['e', 'E']).unwrap_or((rest, "0"));
        let exponent: i64 = exponent.parse().map_err(|_| invalid())?;
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let digits: Vec<u8> = [whole, fraction].concat().bytes().map(|digit| digit.wrapping_sub(b'0')).collect();
        if digits.is_empty() {
            return Err(invalid());
        }
        let exponent = exponent.checked_add(whole.len() as i64).ok_or_else(invalid)?;
        Self::new(negative, &digits, exponent).ok_or_else(invalid)
    }
}

impl fmt::Display for Decimal {
    /// Uses plain notation for moderate exponents, and scientific notation otherwise.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (negative, digits, exponent) = match self {
            Self::NegativeInfinity => return f.write_str("-Infinity"),
            Self::Infinity => return f.write_str("Infinity"),
            Self::NaN => return f.write_str("NaN"),
            Self::Finite { negative, digits, exponent } => (*negative, digits, *exponent),
        };
        if digits.is_empty() {
            return f.write_str("0");
        }
        let sign = if negative { "-" } else { "" };
        let text: String = digits.iter().map(|digit| (b'0' + digit) as char).collect();
        match usize::try_from(exponent) {
            Ok(point) if point <= 40 && point >= text.len() => {
                write!(f, "{sign}{text}{}", "0".repeat(point - text.len()))
            }
            Ok(point) if point <= 40 && point > 0 => write!(f, "{sign}{}.{}", &text[..point], &text[point..]),
            _ if (-8..=0).contains(&exponent) => {
                write!(f, "{sign}0.{}{text}", "0".repeat(exponent.unsigned_abs() as usize))
            }
            _ if text.len() == 1 => write!(f, "{sign}{text}e{}", exponent - 1),
            _ => write!(f, "{sign}{}.{}e{}", &text[..1], &text[1..], exponent - 1),
        }
    }
}

impl Ord for Decimal {
    fn cmp(&self, other: &Self) -> Ordering {
        let (Self::Finite { negative, digits, exponent }, Self::Finite { negative: n, digits: d, exponent: e }) =
            (self, other)
        else {
            return self.rank().cmp(&other.rank());
        };
        let sign = |negative: bool, digits: &[u8]| match (digits.is_empty(), negative) {
            (true, _) => 0,
            (false, true) => -1,
            (false, false) => 1,
        };
        let magnitude = exponent.cmp(e).then_with(|| digits.cmp(d));
        let magnitude = if *negative { magnitude.reverse() } else { magnitude };
        sign(*negative, digits).cmp(&sign(*n, d)).then(magnitude)
    }
}

impl PartialOrd for Decimal {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decimal(text: &str) -> Decimal {
        text.parse().unwrap()
    }

    #[test]
    fn equal_numbers_have_one_canonical_form() {
        for equal in ["12.5", "12.50", "0012.5", "1.25e1", "125E-1", "+12.5".trim_start_matches('+')] {
            assert_eq!(decimal(equal), decimal("12.5"), "{equal}");
            assert_eq!(decimal(equal).to_string(), "12.5");
        }
        assert_eq!(decimal("-0.00"), decimal("0"));
        assert_eq!(Decimal::from(-1_500), decimal("-1.5e3"));
        for text in ["0.001", "1e100", "-1.5e-30", "120000", "NaN", "-Infinity"] {
            assert_eq!(decimal(text).to_string(), text);
        }
    }

    #[test]
    fn invalid_decimals_are_rejected() {
        for bad in ["", "-", ".", "1.2.3", "1e", "x", "--1", "1e99999999", "1e9223372036854775807", "infinity "] {
            assert!(bad.parse::<Decimal>().is_err(), "{bad}");
        }
    }

    #[test]
    fn exponent_is_limited_in_both_directions() {
        let limit = i64::from(Decimal::EXPONENT_MAX);
        for exponent in [i64::MIN, i32::MIN.into(), -limit - 1, -limit, limit, limit + 1, i32::MAX.into(), i64::MAX] {
            assert_eq!(
                Decimal::new(false, &[1], exponent).is_some(),
                (-limit..=limit).contains(&exponent),
                "{exponent}"
            );
        }
    }

    #[test]
    fn decimals_sort_numerically() {
        let sorted = [
            "-Infinity",
            "-1e100",
            "-20",
            "-12.5",
            "-12",
            "-0.1",
            "-0.01",
            "0",
            "0.01",
            "0.1",
            "9",
            "10",
            "12.45",
            "12.5",
            "1e100",
            "Infinity",
            "NaN",
        ];
        assert!(sorted.windows(2).all(|pair| decimal(pair[0]) < decimal(pair[1])));
    }
}
