//! Roots, logarithms and powers of `numeric` values.
//!
//! Each function estimates the magnitude of its result with floats. That gives the scale of the result, which is the
//! one that PostgreSQL 15 chooses, and the working precision. The result is then computed in fixed-point arithmetic
//! with [`GUARD_DIGITS`] more digits than it shows, and rounded once.

use std::cmp::Ordering;
use std::f64::consts::{LN_10, LOG10_E};

use bigdecimal::num_bigint::{BigInt, Sign};
use bigdecimal::{BigDecimal, One, Signed, ToPrimitive, Zero};

use super::{
    GROUP_DIGITS, INEXACT_DIGITS, INEXACT_SCALE_MAX, INTEGER_DIGITS_MAX, Numeric, Rounding, coefficient_at, exponent,
    inexact_scale, leading_group, multiply, overflow, power_of_ten, quotient, rounded, too_many_digits,
};
use crate::error::{Result, SqlError, error};

/// Extra digits that absorb the rounding errors of the intermediate steps.
const GUARD_DIGITS: i64 = 24;
/// Maximum working precision of a series, which bounds the time of one call.
const PRECISION_MAX: i64 = 6000;
/// The logarithm of e to base 10, with the 15 digits that PostgreSQL uses to choose a scale.
const ROUNDED_LOG10_E: f64 = (LOG10_E * 1e15 + 0.5) as i64 as f64 / 1e15;
/// The exponential function overflows from this argument on, and is zero from its negation on.
const EXP_ARGUMENT_MAX: f64 = 6000.0;

impl Numeric {
    /// Estimates the work of a logarithm or a power that has this value as an argument or as its result.
    pub fn series_steps(&self) -> usize {
        (self.digits_estimate().min(PRECISION_MAX as usize) + 64).pow(2) * 2
    }

    pub fn sqrt(&self) -> Result<Self> {
        if self.sign() == Sign::Minus {
            return Err(SqlError::negative_square_root());
        }
        let decimal = self.decimal();
        let Some(value) = decimal.as_deref() else { return Ok(self.clone()) };
        let scale = inexact_scale((leading_group(value).0 + 1) * GROUP_DIGITS / 2 - 1, &[value]);
        // The integer root is truncated, so one more digit decides the rounding.
        let root = coefficient_at(value, 2 * (scale + 1), Rounding::TowardZero).sqrt();
        Ok(rounded(&BigDecimal::new(root, scale + 1), scale).into())
    }

    pub fn exp(&self) -> Result<Self> {
        let decimal = self.decimal();
        let Some(value) = decimal.as_deref() else {
            return Ok(if *self == Self::NegativeInfinity { Self::zero(0) } else { self.clone() });
        };
        exponential(estimate(value), &[value], |_| Ok(value.clone()))
    }

    pub fn ln(&self) -> Result<Self> {
        self.check_logarithm()?;
        let decimal = self.decimal();
        let Some(value) = decimal.as_deref() else { return Ok(self.clone()) };
        let scale = inexact_scale(ln_exponent(value), &[value]);
        Ok(rounded(&ln(value, scale)?, scale).into())
    }

    pub fn log(&self, base: &Self) -> Result<Self> {
        if *self == Self::NaN || *base == Self::NaN {
            return Ok(Self::NaN);
        }
        base.check_logarithm()?;
        self.check_logarithm()?;
        let decimals = (self.decimal(), base.decimal());
        let (value, base) = match (decimals.0.as_deref(), decimals.1.as_deref()) {
            (Some(value), Some(base)) => (value, base),
            (Some(_), None) => return Ok(Self::zero(0)),
            (None, Some(_)) => return Ok(Self::Infinity),
            _ => return Ok(Self::NaN),
        };
        let base_exponent = ln_exponent(base);
        let result_exponent = ln_exponent(value) - base_exponent;
        let scale = inexact_scale(result_exponent, &[value, base]);
        let precision = scale + result_exponent.max(0) + (-base_exponent).max(0);
        let divisor = ln(base, precision)?;
        if divisor.is_zero() {
            return Err(SqlError::division_by_zero());
        }
        Self::finite(quotient(&ln(value, precision)?, &divisor, scale, Rounding::Nearest))
    }

    fn check_logarithm(&self) -> Result<()> {
        if self.is_zero() || self.sign() == Sign::Minus {
            return Err(SqlError::invalid_logarithm(self.is_zero()));
        }
        Ok(())
    }

    pub fn pow(&self, power: &Self) -> Result<Self> {
        let is_negative = self.sign() == Sign::Minus;
        if self.is_zero() && power.sign() == Sign::Minus {
            return Err(SqlError::zero_to_negative_power());
        }
        let finite = power.decimal();
        if is_negative && finite.as_deref().is_some_and(|power| !power.is_integer()) {
            return Err(SqlError::complex_power());
        }
        let magnitude = match (self.decimal().as_deref(), finite.as_deref()) {
            (Some(base), Some(power)) => finite_power(&base.abs(), power)?,
            _ => special_power(self, power),
        };
        let is_odd = finite.is_some_and(|power| coefficient_at(&power, 0, Rounding::TowardZero).bit(0));
        Ok(if is_negative && is_odd { magnitude.neg() } else { magnitude })
    }
}

/// Errors that the functions of `numeric` share with those of the other number types.
impl SqlError {
    pub fn division_by_zero() -> Self {
        error!(DIVISION_BY_ZERO, "division by zero")
    }

    pub fn negative_square_root() -> Self {
        error!(INVALID_ARGUMENT_FOR_POWER_FUNCTION, "cannot take square root of a negative number")
    }

    pub fn invalid_logarithm(is_zero: bool) -> Self {
        let argument = if is_zero { "zero" } else { "a negative number" };
        error!(INVALID_ARGUMENT_FOR_LOG, "cannot take logarithm of {argument}")
    }

    pub fn zero_to_negative_power() -> Self {
        error!(INVALID_ARGUMENT_FOR_POWER_FUNCTION, "zero raised to a negative power is undefined")
    }

    pub fn complex_power() -> Self {
        let message = "a negative number raised to a non-integer power yields a complex result";
        error!(INVALID_ARGUMENT_FOR_POWER_FUNCTION, "{message}")
    }
}

/// Returns the absolute value of a power with an operand that is not finite, as POSIX defines `pow`.
fn special_power(base: &Numeric, power: &Numeric) -> Numeric {
    let one = Numeric::from(1);
    if *base == one || power.is_zero() {
        return one;
    }
    if *base == Numeric::NaN || *power == Numeric::NaN {
        return Numeric::NaN;
    }
    match (base.abs().cmp(&one), power.sign()) {
        (Ordering::Equal, _) => one,
        (Ordering::Greater, Sign::Plus) | (Ordering::Less, Sign::Minus) => Numeric::Infinity,
        _ => Numeric::zero(0),
    }
}

/// Raises a `base` that is not negative.
fn finite_power(base: &BigDecimal, power: &BigDecimal) -> Result<Numeric> {
    if let Some(power) = power.to_i32().filter(|_| power.is_integer()) {
        return integer_power(base, power);
    }
    if base.is_zero() {
        return Ok(Numeric::zero(INEXACT_DIGITS));
    }
    // PostgreSQL's estimate has eight digits, which decides the scale of a result near a power of ten.
    let scale = (8 - ln_exponent(base)).max(0);
    let ln_estimate = rounded(&multiply(&rounded(&ln(base, scale)?, scale), power), scale);
    exponential(estimate(&ln_estimate), &[base, power], |precision| {
        Ok(multiply(&ln(base, precision + exponent(power).max(0))?, power))
    })
}

/// Raises a `base` that is not negative by repeated squaring.
fn integer_power(base: &BigDecimal, power: i32) -> Result<Numeric> {
    let scale = inexact_scale(0, &[base]);
    let result_exponent = if power == 0 { 0.0 } else { estimate_log10(base) * f64::from(power) };
    if result_exponent > INTEGER_DIGITS_MAX as f64 {
        return Err(overflow());
    }
    if result_exponent < -(scale + 2) as f64 {
        return Ok(Numeric::zero(scale));
    }
    let precision = result_exponent as i64 + scale + GUARD_DIGITS;
    let shorten = |value: BigDecimal| rounded(&value, value.fractional_digit_count().min(precision - exponent(&value)));
    let factor = shorten(base.clone());
    let mut result = BigDecimal::one();
    let magnitude = power.unsigned_abs();
    for bit in (0..u32::BITS - magnitude.leading_zeros()).rev() {
        result = shorten(multiply(&result, &result));
        if magnitude >> bit & 1 == 1 {
            result = shorten(multiply(&result, &factor));
        }
    }
    if power < 0 {
        return Numeric::finite(quotient(&BigDecimal::one(), &result, scale, Rounding::Nearest));
    }
    Numeric::finite(rounded(&result, scale))
}

/// Returns e to the power of a number near `estimate`. `argument` computes that number to a given scale.
fn exponential(
    estimate: f64,
    operands: &[&BigDecimal],
    argument: impl FnOnce(i64) -> Result<BigDecimal>,
) -> Result<Numeric> {
    /// Brings the largest argument below 0.01, where the series converges quickly.
    const HALVINGS: u32 = 20;
    if estimate.abs() >= EXP_ARGUMENT_MAX {
        return if estimate > 0.0 { Err(overflow()) } else { Ok(Numeric::zero(INEXACT_SCALE_MAX)) };
    }
    let result_exponent = (estimate * ROUNDED_LOG10_E) as i64;
    let scale = inexact_scale(result_exponent, operands);
    let precision = scale + result_exponent.max(0) + GUARD_DIGITS;
    let one = power_of_ten(precision);
    let reduced = coefficient_at(&argument(precision)?, precision, Rounding::Nearest) >> HALVINGS;

    // exp(x) = 1 + x + x^2/2! + ..., and exp(2x) = exp(x)^2.
    let (mut sum, mut term, mut index) = (BigInt::ZERO, one.clone(), 0_u32);
    while !term.is_zero() {
        sum += &term;
        index += 1;
        term = term * &reduced / &one / index;
    }
    let result = (0..HALVINGS).fold(sum, |value, _| &value * &value / &one);
    Numeric::finite(rounded(&BigDecimal::new(result, precision), scale))
}

/// Returns the natural logarithm of a positive number, accurate to well beyond `scale` decimals.
fn ln(value: &BigDecimal, scale: i64) -> Result<BigDecimal> {
    let precision = scale + GUARD_DIGITS;
    if precision > PRECISION_MAX {
        return Err(too_many_digits());
    }
    let (one, exponent) = (power_of_ten(precision), exponent(value));
    let mut result = ln_mantissa(coefficient_at(value, precision - exponent, Rounding::Nearest), &one);
    if exponent != 0 {
        result += ln_mantissa(&one * 10, &one) * exponent;
    }
    Ok(BigDecimal::new(result, precision))
}

/// Returns the natural logarithm of a number from 1 to 10. Both are multiples of `1 / one`.
fn ln_mantissa(value: BigInt, one: &BigInt) -> BigInt {
    /// Each square root halves the logarithm, and brings the number closer to 1, where the series converges quickly.
    const ROOTS: u32 = 12;
    let reduced = (0..ROOTS).fold(value, |value, _| (value * one).sqrt());

    // ln(x) = 2 (z + z^3/3 + z^5/5 + ...), where z = (x - 1) / (x + 1).
    let mut power = (&reduced - one) * one / (&reduced + one);
    let square = &power * &power / one;
    let (mut sum, mut index) = (BigInt::ZERO, 1_u32);
    while !power.is_zero() {
        sum += &power / index;
        index += 2;
        power = power * &square / one;
    }
    sum << (ROOTS + 1)
}

/// Returns a float near `value`, which is infinite or zero if `value` is beyond the range of floats.
fn estimate(value: &BigDecimal) -> f64 {
    value.to_f64().unwrap_or(f64::INFINITY)
}

/// Estimates the decimal logarithm of the absolute value, which may be beyond the range of floats.
fn estimate_log10(value: &BigDecimal) -> f64 {
    const DECIMALS: i32 = 15;
    let exponent = exponent(value);
    let leading = coefficient_at(value, i64::from(DECIMALS) - exponent, Rounding::TowardZero);
    (leading.abs().to_f64().unwrap_or(0.0) / 10_f64.powi(DECIMALS)).log10() + exponent as f64
}

/// Estimates the decimal exponent of the natural logarithm of a positive number.
fn ln_exponent(value: &BigDecimal) -> i64 {
    // Near 1, ln(x) is about x - 1, which a float may be too coarse to hold.
    let distance = (value - BigDecimal::one()).abs();
    if distance <= BigDecimal::new(BigInt::one(), 1) {
        return exponent(&distance);
    }
    (estimate_log10(value) * LN_10).abs().log10() as i64
}
