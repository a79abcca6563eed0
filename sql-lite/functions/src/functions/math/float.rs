//! Floating-point arithmetic. Unlike in IEEE 754, overflow, underflow and arguments outside a domain are errors.
//!
//! Operators on `real` compute in 64 bits and round afterwards, which gives the same results as computing in 32 bits.

use std::f64::consts::LN_2;

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::float::check_range;
use flotilla_sql_types::value::{BaseType, Datum};
use rand::Rng;

use crate::functions::Args;

/// Returns a result of the float type with `BITS` bits.
fn result<const BITS: u32>(value: f64, may_be_infinite: bool, may_be_zero: bool) -> Result<Datum> {
    let ty = if BITS == 32 { BaseType::Float4 } else { BaseType::Float8 };
    check_range(value, ty, may_be_infinite, may_be_zero).map(Datum::Float)
}

fn operands(args: Args<'_>) -> Result<(f64, f64)> {
    Ok((args[0].as_float()?, args[1].as_float()?))
}

pub(super) fn add<const BITS: u32>(args: Args<'_>) -> Result<Datum> {
    let (a, b) = operands(args)?;
    result::<BITS>(a + b, a.is_infinite() || b.is_infinite(), true)
}

pub(super) fn sub<const BITS: u32>(args: Args<'_>) -> Result<Datum> {
    let (a, b) = operands(args)?;
    result::<BITS>(a - b, a.is_infinite() || b.is_infinite(), true)
}

pub(super) fn mul<const BITS: u32>(args: Args<'_>) -> Result<Datum> {
    let (a, b) = operands(args)?;
    result::<BITS>(a * b, a.is_infinite() || b.is_infinite(), a == 0.0 || b == 0.0)
}

pub(super) fn div<const BITS: u32>(args: Args<'_>) -> Result<Datum> {
    let (a, b) = operands(args)?;
    if b == 0.0 && !a.is_nan() {
        return Err(SqlError::division_by_zero());
    }
    result::<BITS>(a / b, a.is_infinite(), a == 0.0 || b.is_infinite())
}

pub(super) fn pow(args: Args<'_>) -> Result<Datum> {
    let (base, power) = operands(args)?;
    if base == 0.0 && power < 0.0 {
        return Err(SqlError::zero_to_negative_power());
    }
    if base < 0.0 && power.is_finite() && power.fract() != 0.0 {
        return Err(SqlError::complex_power());
    }
    let has_infinity = base.is_infinite() || power.is_infinite();
    result::<64>(base.powf(power), has_infinity, has_infinity || base == 0.0)
}

/// Applies a function that is defined everywhere, and whose infinite results are not errors.
pub(super) fn total(args: Args<'_>, function: fn(f64) -> f64) -> Result<Datum> {
    Ok(function(args[0].as_float()?).into())
}

/// Applies a function whose exact result is only infinite or zero if its argument is one of these.
pub(super) fn checked(args: Args<'_>, function: fn(f64) -> f64) -> Result<Datum> {
    let value = args[0].as_float()?;
    result::<64>(function(value), value.is_infinite(), value == 0.0 || value.is_infinite())
}

/// Applies a function that returns NaN outside its domain.
pub(super) fn partial(args: Args<'_>, function: fn(f64) -> f64) -> Result<Datum> {
    let value = args[0].as_float()?;
    match function(value) {
        result if result.is_nan() && !value.is_nan() => {
            Err(error!(NUMERIC_VALUE_OUT_OF_RANGE, "input is out of range"))
        }
        result => Ok(result.into()),
    }
}

/// Applies `asinh` or `acosh`. The standard library overflows for the largest arguments, where both are `ln(2x)`.
pub(super) fn inverse_hyperbolic(args: Args<'_>, function: fn(f64) -> f64) -> Result<Datum> {
    match args[0].as_float()? {
        value if function(value).is_infinite() => Ok((value.abs().ln() + LN_2).copysign(value).into()),
        _ => partial(args, function),
    }
}

pub(super) fn logarithm(args: Args<'_>, function: fn(f64) -> f64) -> Result<Datum> {
    match args[0].as_float()? {
        value if value <= 0.0 => Err(SqlError::invalid_logarithm(value == 0.0)),
        value => Ok(function(value).into()),
    }
}

pub(super) fn sqrt(args: Args<'_>) -> Result<Datum> {
    match args[0].as_float()? {
        value if value < 0.0 => Err(SqlError::negative_square_root()),
        value => Ok(value.sqrt().into()),
    }
}

/// Returns -1, 1, or 0 for both zero and NaN.
pub(super) fn sign(value: f64) -> f64 {
    f64::from(i8::from(value > 0.0) - i8::from(value < 0.0))
}

pub(super) fn atan2(args: Args<'_>) -> Result<Datum> {
    operands(args).map(|(y, x)| y.atan2(x).into())
}

/// The number of random bits in a result of [`random`].
const RANDOM_BITS: u32 = 52;

/// Returns a uniformly distributed number from 0 up to but excluding 1.
pub(super) fn random(args: Args<'_>) -> Result<Datum> {
    let seeded = args.env.session()?.seeded_rng().lock().as_mut().map(Rng::next_u64);
    let bits = seeded.unwrap_or_else(|| args.env.rng.lock().next_u64()) >> (u64::BITS - RANDOM_BITS);
    Ok((bits as f64 / (1_u64 << RANDOM_BITS) as f64).into())
}

/// Makes the session's later calls of [`random`] return the numbers that PostgreSQL returns for this seed.
pub(super) fn set_seed(args: Args<'_>) -> Result<Datum> {
    args.env.session()?.set_seed(args[0].as_float()?)?;
    Ok("".into())
}
