//! The type `numeric`: exact decimal numbers with PostgreSQL's limits, rounding and result scales.
//!
//! A finite value is an integer, the coefficient, divided by ten to the power of its scale. Every value is within the
//! limits below, and every operation checks the size of its result before it builds a much larger number, so the cost
//! of an operation is bounded. Ties are rounded away from zero.
//!
//! Most values are small enough for machine integers (`small`). The general algorithms convert them first.

mod format;
mod small;
mod transcendental;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bigdecimal::num_bigint::{BigInt, Sign};
use bigdecimal::{BigDecimal, Signed, ToPrimitive, Zero};

pub use self::small::NumericSum;
use self::small::Small;
use super::BaseType;
use crate::error::{Result, SqlError, error};

/// Maximum number of digits before the decimal point.
const INTEGER_DIGITS_MAX: i64 = 131_072;
/// Maximum number of digits after the decimal point.
const SCALE_MAX: i64 = 16_383;
/// An inexact result has about this many significant digits, so that it is no less accurate than a float.
const INEXACT_DIGITS: i64 = 16;
/// Maximum scale of an inexact result.
const INEXACT_SCALE_MAX: i64 = 1000;
/// PostgreSQL stores digits in groups of four. That shows in the binary format and in the scales of inexact results.
const GROUP_DIGITS: i64 = 4;

/// A `numeric` value. Cloning is cheap. The scale of a finite value is the number of digits shown after the decimal
/// point, and is never negative.
#[derive(Debug, Clone)]
pub enum Numeric {
    NegativeInfinity,
    Small(Small),
    /// A finite value that has no small form. Use `Numeric::from` to get the right variant.
    Large(Arc<BigDecimal>),
    Infinity,
    NaN,
}

/// The direction in which [`Numeric::round`] drops digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rounding {
    Nearest,
    TowardZero,
    Ceiling,
    Floor,
}

impl Numeric {
    /// Maximum scale of [`Self::Small`].
    pub(crate) const SMALL_SCALE_MAX: u8 = small::SCALE_MAX;

    /// Returns a finite value, or fails if it is too large.
    fn finite(value: BigDecimal) -> Result<Self> {
        // A digit takes more than three bits, so most values need no exact count.
        let may_overflow = value.as_bigint_and_scale().0.bits() > 3 * INTEGER_DIGITS_MAX.unsigned_abs();
        if may_overflow && exponent(&value) >= INTEGER_DIGITS_MAX {
            return Err(overflow());
        }
        Ok(value.into())
    }

    /// Returns `coefficient / 10^scale`.
    #[inline]
    pub fn scaled(coefficient: i128, scale: i64) -> Self {
        Small::new(coefficient, scale)
            .map_or_else(|| Self::Large(Arc::new(BigDecimal::new(coefficient.into(), scale))), Self::Small)
    }

    fn zero(scale: i64) -> Self {
        Self::scaled(0, scale)
    }

    pub const fn is_finite(&self) -> bool {
        matches!(self, Self::Small(_) | Self::Large(_))
    }

    /// Returns the value in the form for general arithmetic, if it is finite.
    pub fn decimal(&self) -> Option<Cow<'_, BigDecimal>> {
        match self {
            Self::Small(value) => Some(Cow::Owned(value.to_decimal())),
            Self::Large(value) => Some(Cow::Borrowed(&**value)),
            _ => None,
        }
    }

    /// Returns the position of the kind of value in the order of all values.
    const fn rank(&self) -> u8 {
        match self {
            Self::NegativeInfinity => 0,
            Self::Small(_) | Self::Large(_) => 1,
            Self::Infinity => 2,
            Self::NaN => 3,
        }
    }

    /// Returns the infinity with `sign`, or NaN for the product of zero and infinity.
    const fn infinity(sign: Sign) -> Self {
        match sign {
            Sign::Minus => Self::NegativeInfinity,
            Sign::NoSign => Self::NaN,
            Sign::Plus => Self::Infinity,
        }
    }

    /// Returns the sign. Zero and NaN have none.
    fn sign(&self) -> Sign {
        match self {
            Self::NegativeInfinity => Sign::Minus,
            Self::Small(value) => match value.coefficient() {
                ..0 => Sign::Minus,
                0 => Sign::NoSign,
                1.. => Sign::Plus,
            },
            Self::Large(value) => value.sign(),
            Self::Infinity => Sign::Plus,
            Self::NaN => Sign::NoSign,
        }
    }

    pub(crate) fn is_zero(&self) -> bool {
        self.is_finite() && self.sign() == Sign::NoSign
    }

    /// Returns the number of digits shown after the decimal point, if the value is finite.
    pub fn scale(&self) -> Option<i64> {
        match self {
            Self::Small(value) => Some(value.scale()),
            Self::Large(value) => Some(scale(value)),
            _ => None,
        }
    }

    /// Estimates the memory of the value, in bytes.
    pub fn size_bytes(&self) -> usize {
        size_of::<Self>() + self.heap_bytes()
    }

    /// Estimates the memory outside the value itself, in bytes.
    #[inline]
    pub(crate) fn heap_bytes(&self) -> usize {
        const ARC_HEADER: usize = 16;
        let Self::Large(value) = self else { return 0 };
        ARC_HEADER + size_of::<BigDecimal>() + value.as_bigint_and_scale().0.bits().div_ceil(8) as usize
    }

    /// Estimates the number of digits that the value is written with. It is at most one too low.
    #[inline]
    fn digits_estimate(&self) -> usize {
        let (bits, scale) = match self {
            Self::Small(value) => ((64 - value.coefficient().unsigned_abs().leading_zeros()).into(), value.scale()),
            Self::Large(value) => (value.as_bigint_and_scale().0.bits(), scale(value)),
            _ => return 0,
        };
        (bits / 3).max(scale.unsigned_abs()) as usize
    }

    /// Estimates the work of arithmetic on the value. Division and conversion to text take quadratic time.
    #[inline]
    pub(super) fn work_steps(&self) -> usize {
        let digits = self.digits_estimate();
        digits + digits * digits / 2048
    }

    pub fn neg(&self) -> Self {
        match self {
            Self::Small(value) => Self::scaled(-i128::from(value.coefficient()), value.scale()),
            Self::Large(value) => (-&**value).into(),
            special => Self::infinity(-special.sign()),
        }
    }

    pub fn abs(&self) -> Self {
        if self.sign() == Sign::Minus { self.neg() } else { self.clone() }
    }

    /// Returns -1, 0, 1 or NaN.
    pub fn signum(&self) -> Self {
        match self.sign() {
            _ if *self == Self::NaN => Self::NaN,
            Sign::Minus => Self::from(-1),
            Sign::NoSign => Self::from(0),
            Sign::Plus => Self::from(1),
        }
    }

    #[inline]
    pub fn add(&self, other: &Self) -> Result<Self> {
        let (Self::Small(a), Self::Small(b)) = (self, other) else { return self.add_any(other) };
        let (a, b, scale) = a.align(*b);
        Ok(Self::scaled(a + b, scale))
    }

    fn add_any(&self, other: &Self) -> Result<Self> {
        match (self.decimal(), other.decimal()) {
            (Some(a), Some(b)) => {
                let (a, b, scale) = align(&a, &b);
                Self::finite(BigDecimal::new(a + b, scale))
            }
            (Some(_), None) => Ok(other.clone()),
            (None, Some(_)) => Ok(self.clone()),
            (None, None) => Ok(if self == other { self.clone() } else { Self::NaN }),
        }
    }

    #[inline]
    pub fn sub(&self, other: &Self) -> Result<Self> {
        let (Self::Small(a), Self::Small(b)) = (self, other) else { return self.add_any(&other.neg()) };
        let (a, b, scale) = a.align(*b);
        Ok(Self::scaled(a - b, scale))
    }

    #[inline]
    pub fn mul(&self, other: &Self) -> Result<Self> {
        let (Self::Small(a), Self::Small(b)) = (self, other) else { return self.mul_any(other) };
        Ok(Self::scaled(i128::from(a.coefficient()) * i128::from(b.coefficient()), a.scale() + b.scale()))
    }

    fn mul_any(&self, other: &Self) -> Result<Self> {
        let (Some(a), Some(b)) = (self.decimal(), other.decimal()) else {
            return Ok(Self::infinity(self.sign() * other.sign()));
        };
        let product = multiply(&a, &b);
        Self::finite(if scale(&product) > SCALE_MAX { rounded(&product, SCALE_MAX) } else { product })
    }

    pub fn div(&self, other: &Self) -> Result<Self> {
        self.divide_with(other, |a, b| quotient(a, b, quotient_scale(a, b), Rounding::Nearest))
    }

    /// Returns the quotient, truncated to an integer.
    pub fn div_trunc(&self, other: &Self) -> Result<Self> {
        self.divide_with(other, |a, b| quotient(a, b, 0, Rounding::TowardZero))
    }

    fn divide_with(&self, other: &Self, finite: fn(&BigDecimal, &BigDecimal) -> BigDecimal) -> Result<Self> {
        match (self.decimal(), other.decimal()) {
            _ if *self == Self::NaN || *other == Self::NaN => Ok(Self::NaN),
            _ if other.is_zero() => Err(SqlError::division_by_zero()),
            (Some(a), Some(b)) => Self::finite(finite(&a, &b)),
            (Some(_), None) => Ok(Self::zero(0)),
            (None, Some(_)) => Ok(Self::infinity(self.sign() * other.sign())),
            (None, None) => Ok(Self::NaN),
        }
    }

    /// Returns the remainder, which has the sign of `self`.
    pub fn rem(&self, other: &Self) -> Result<Self> {
        match (self.decimal(), other.decimal()) {
            _ if *self == Self::NaN || *other == Self::NaN => Ok(Self::NaN),
            _ if other.is_zero() => Err(SqlError::division_by_zero()),
            (Some(a), Some(b)) => {
                let (a, b, scale) = align(&a, &b);
                Ok(BigDecimal::new(a % b, scale).into())
            }
            (Some(_), None) => Ok(self.clone()),
            (None, _) => Ok(Self::NaN),
        }
    }

    /// Returns the greatest common divisor, by Euclid's algorithm.
    pub fn gcd(&self, other: &Self) -> Result<Self> {
        /// The algorithm takes quadratic time and cannot be cancelled. This is about 10,000 digits.
        const BITS_MAX: u64 = 1 << 15;
        let (Some(a), Some(b)) = (self.decimal(), other.decimal()) else { return Ok(Self::NaN) };
        let (mut a, mut b, scale) = align(&a, &b);
        if a.bits().min(b.bits()) > BITS_MAX {
            return Err(too_many_digits());
        }
        while !b.is_zero() {
            a %= &b;
            std::mem::swap(&mut a, &mut b);
        }
        Ok(BigDecimal::new(a.abs(), scale).into())
    }

    /// Returns the least common multiple.
    pub fn lcm(&self, other: &Self) -> Result<Self> {
        let divisor = self.gcd(other)?;
        let Some(scale) = divisor.scale().filter(|_| !divisor.is_zero()) else { return Ok(divisor) };
        self.div_trunc(&divisor)?.mul(other)?.abs().round(scale, Rounding::Nearest)
    }

    /// Rounds to `digits` after the decimal point, or before it if `digits` is negative. `Ceiling` and `Floor`
    /// do not allow the latter.
    pub fn round(&self, digits: i64, rounding: Rounding) -> Result<Self> {
        if let Self::Small(value) = self
            && let Some(coefficient) = value.round(digits, rounding)
        {
            return Ok(Self::scaled(coefficient, digits));
        }
        let Some(value) = self.decimal() else { return Ok(self.clone()) };
        // Rounding far above the first digit would compute a huge power of ten, for the same result.
        let digits = digits.clamp(-(self.digits_estimate() as i64) - 2, SCALE_MAX);
        let coefficient = coefficient_at(&value, digits, rounding);
        Self::finite(BigDecimal::new(shift_left(&coefficient, -digits), digits.max(0)))
    }

    /// Removes the zeros at the end of the fraction.
    pub fn trim_scale(&self) -> Self {
        match self {
            Self::Small(value) => Self::Small(value.trimmed()),
            Self::Large(value) => rounded(value, scale(&value.normalized()).max(0)).into(),
            _ => self.clone(),
        }
    }

    /// Converts to `numeric(precision, scale)`.
    pub(super) fn constrain(&self, precision: i64, scale: i64) -> Result<Self> {
        let digits = precision - scale;
        let result = self.round(scale, Rounding::Nearest)?;
        let rule = match &result {
            Self::NaN => return Ok(result),
            Self::Small(value) if value.has_precision(digits + value.scale()) => return Ok(result),
            Self::Large(value) if value.is_zero() || exponent(value) < digits => return Ok(result),
            _ if result.is_finite() && digits == 0 => "must round to an absolute value less than 1".to_owned(),
            _ if result.is_finite() => format!("must round to an absolute value less than 10^{digits}"),
            _ => "cannot hold an infinite value".to_owned(),
        };
        Err(error!(NUMERIC_VALUE_OUT_OF_RANGE, "numeric field overflow")
            .with_detail(format!("A field with precision {precision}, scale {scale} {rule}.")))
    }

    /// Rounds to a value of the integer type `ty`.
    pub fn to_int(&self, ty: BaseType) -> Result<i64> {
        let name = ty.info().sql_name;
        match self {
            Self::Small(value) => ty.check_range(value.round(0, Rounding::Nearest).and_then(|it| it.try_into().ok())),
            Self::Large(value) => ty.check_range(coefficient_at(value, 0, Rounding::Nearest).to_i64()),
            Self::NaN => Err(error!(FEATURE_NOT_SUPPORTED, "cannot convert NaN to {name}")),
            _ => Err(error!(FEATURE_NOT_SUPPORTED, "cannot convert infinity to {name}")),
        }
    }

    /// Returns the nearest float, or fails if the value is beyond the range of floats.
    pub fn to_f64(&self) -> Result<f64> {
        if let Self::Small(value) = self
            && let Some(float) = value.to_f64()
        {
            return Ok(float);
        }
        super::float::parse(&self.to_string(), BaseType::Float8)
    }

    /// Converts a float of type `ty`, keeping the digits that the type always represents exactly.
    pub(crate) fn from_float(value: f64, ty: BaseType) -> Result<Self> {
        let mut text = String::new();
        super::float::write(value, ty, 0, &mut text);
        Self::parse(&text)
    }
}

impl From<i128> for Numeric {
    fn from(value: i128) -> Self {
        Self::scaled(value, 0)
    }
}

impl From<BigDecimal> for Numeric {
    fn from(value: BigDecimal) -> Self {
        let small = value.as_bigint_and_scale().0.to_i64().and_then(|it| Small::new(it.into(), scale(&value)));
        small.map_or_else(|| Self::Large(Arc::new(value)), Self::Small)
    }
}

impl Ord for Numeric {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Small(a), Self::Small(b)) => a.compare(*b),
            _ => self.rank().cmp(&other.rank()).then_with(|| self.decimal().cmp(&other.decimal())),
        }
    }
}

impl PartialOrd for Numeric {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Numeric {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Numeric {}

impl Hash for Numeric {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // Equal values have the same form once their scales are trimmed.
        match self.trim_scale() {
            Self::Small(value) => (value.coefficient(), value.scale()).hash(state),
            Self::Large(value) => value.as_bigint_and_scale().hash(state),
            special => state.write_u8(special.rank()),
        }
    }
}

fn overflow() -> SqlError {
    error!(NUMERIC_VALUE_OUT_OF_RANGE, "value overflows numeric format")
}

fn too_many_digits() -> SqlError {
    error!(PROGRAM_LIMIT_EXCEEDED, "numeric argument has too many digits for this function")
}

fn scale(value: &BigDecimal) -> i64 {
    value.fractional_digit_count()
}

/// Returns the power of ten of the first significant digit, or 0 for zero.
fn exponent(value: &BigDecimal) -> i64 {
    if value.is_zero() { 0 } else { value.digits() as i64 - scale(value) - 1 }
}

/// Returns ten to the power of `digits`, or 1 if `digits` is negative.
fn power_of_ten(digits: i64) -> BigInt {
    let digits = u32::try_from(digits).unwrap_or(0);
    10_u64.checked_pow(digits).map_or_else(|| BigInt::from(10).pow(digits), BigInt::from)
}

/// Appends `digits` zeros, if that is positive.
fn shift_left(value: &BigInt, digits: i64) -> BigInt {
    if digits <= 0 || value.is_zero() { value.clone() } else { value * power_of_ten(digits) }
}

fn divide(dividend: &BigInt, divisor: &BigInt, rounding: Rounding) -> BigInt {
    let truncated = dividend / divisor;
    let remainder = dividend - &truncated * divisor;
    let direction = remainder.sign() * divisor.sign();
    let away_from_zero = match rounding {
        Rounding::Nearest => remainder.magnitude() * 2_u8 >= *divisor.magnitude(),
        Rounding::TowardZero => false,
        Rounding::Ceiling => direction == Sign::Plus,
        Rounding::Floor => direction == Sign::Minus,
    };
    match direction {
        Sign::Plus if away_from_zero => truncated + 1,
        Sign::Minus if away_from_zero => truncated - 1,
        _ => truncated,
    }
}

/// Returns the coefficient that `value` has at the scale `target`.
fn coefficient_at(value: &BigDecimal, target: i64, rounding: Rounding) -> BigInt {
    let (coefficient, scale) = value.as_bigint_and_scale();
    match target.cmp(&scale) {
        Ordering::Less => divide(&coefficient, &power_of_ten(scale - target), rounding),
        _ => shift_left(&coefficient, target - scale),
    }
}

fn rounded(value: &BigDecimal, scale: i64) -> BigDecimal {
    BigDecimal::new(coefficient_at(value, scale, Rounding::Nearest), scale)
}

/// Returns both coefficients at the larger of the scales, and that scale. `BigDecimal`'s own operators are avoided,
/// because they do not keep the scale when an operand is zero or one.
fn align(a: &BigDecimal, b: &BigDecimal) -> (BigInt, BigInt, i64) {
    let scale = scale(a).max(scale(b));
    (coefficient_at(a, scale, Rounding::Nearest), coefficient_at(b, scale, Rounding::Nearest), scale)
}

/// Returns the exact product, whose scale is the sum of the scales.
fn multiply(a: &BigDecimal, b: &BigDecimal) -> BigDecimal {
    let ((a, a_scale), (b, b_scale)) = (a.as_bigint_and_scale(), b.as_bigint_and_scale());
    BigDecimal::new(&*a * &*b, a_scale + b_scale)
}

/// Divides by `b`, which must not be zero, with `scale` digits after the decimal point.
fn quotient(a: &BigDecimal, b: &BigDecimal, scale: i64, rounding: Rounding) -> BigDecimal {
    let ((a, a_scale), (b, b_scale)) = (a.as_bigint_and_scale(), b.as_bigint_and_scale());
    let shift = scale + b_scale - a_scale;
    BigDecimal::new(divide(&shift_left(&a, shift), &shift_left(&b, -shift), rounding), scale)
}

/// Returns the position of the first group of digits that is not zero, and the value of that group.
fn leading_group(value: &BigDecimal) -> (i64, BigInt) {
    let position = exponent(value).div_euclid(GROUP_DIGITS);
    (position, coefficient_at(value, -position * GROUP_DIGITS, Rounding::TowardZero).abs())
}

fn quotient_scale(a: &BigDecimal, b: &BigDecimal) -> i64 {
    let ((a_position, a_group), (b_position, b_group)) = (leading_group(a), leading_group(b));
    let position = a_position - b_position - i64::from(a_group <= b_group);
    inexact_scale(position * GROUP_DIGITS, &[a, b])
}

/// Returns the scale of an inexact result with the estimated `exponent`. It shows no fewer decimals than `operands`.
fn inexact_scale(exponent: i64, operands: &[&BigDecimal]) -> i64 {
    operands.iter().map(|operand| scale(operand)).fold(INEXACT_DIGITS - exponent, i64::max).clamp(0, INEXACT_SCALE_MAX)
}
