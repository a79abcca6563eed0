//! Integer arithmetic. It is done in 64 bits, and the result is checked against the range of its type.

use bigdecimal::BigDecimal;
use bigdecimal::num_bigint::BigInt;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{BaseType, Datum, Numeric};

use crate::functions::Args;

/// Returns a result of the integer type with `BITS` bits. `None` stands for an overflow of 64 bits.
fn result<const BITS: u32>(value: Option<i64>) -> Result<Datum> {
    let ty = match BITS {
        16 => BaseType::Int2,
        32 => BaseType::Int4,
        _ => BaseType::Int8,
    };
    ty.check_range(value).map(Datum::Int)
}

fn operands(args: Args<'_>) -> Result<(i64, i64)> {
    Ok((args[0].as_int()?, args[1].as_int()?))
}

fn divisor(args: Args<'_>) -> Result<i64> {
    Some(args[1].as_int()?).filter(|divisor| *divisor != 0).ok_or_else(SqlError::division_by_zero)
}

pub(super) fn add<const BITS: u32>(args: Args<'_>) -> Result<Datum> {
    result::<BITS>(args[0].as_int()?.checked_add(args[1].as_int()?))
}

pub(super) fn sub<const BITS: u32>(args: Args<'_>) -> Result<Datum> {
    result::<BITS>(args[0].as_int()?.checked_sub(args[1].as_int()?))
}

pub(super) fn mul<const BITS: u32>(args: Args<'_>) -> Result<Datum> {
    result::<BITS>(args[0].as_int()?.checked_mul(args[1].as_int()?))
}

pub(super) fn div<const BITS: u32>(args: Args<'_>) -> Result<Datum> {
    result::<BITS>(args[0].as_int()?.checked_div(divisor(args)?))
}

pub(super) fn rem(args: Args<'_>) -> Result<Datum> {
    Ok(args[0].as_int()?.wrapping_rem(divisor(args)?).into())
}

pub(super) fn neg<const BITS: u32>(args: Args<'_>) -> Result<Datum> {
    result::<BITS>(args[0].as_int()?.checked_neg())
}

pub(super) fn abs<const BITS: u32>(args: Args<'_>) -> Result<Datum> {
    result::<BITS>(args[0].as_int()?.checked_abs())
}

pub(super) fn and(args: Args<'_>) -> Result<Datum> {
    operands(args).map(|(a, b)| Datum::Int(a & b))
}

pub(super) fn or(args: Args<'_>) -> Result<Datum> {
    operands(args).map(|(a, b)| Datum::Int(a | b))
}

pub(super) fn xor(args: Args<'_>) -> Result<Datum> {
    operands(args).map(|(a, b)| Datum::Int(a ^ b))
}

pub(super) fn not(args: Args<'_>) -> Result<Datum> {
    Ok(Datum::Int(!args[0].as_int()?))
}

/// Returns the distance of a shift. As in PostgreSQL on common CPUs, it wraps at the width of a register.
fn shift_distance<const BITS: u32>(args: Args<'_>) -> Result<u32> {
    Ok(args[1].as_int()? as u32 % BITS.max(32))
}

/// Shifts to the left, and drops the bits that leave the type.
pub(super) fn shl<const BITS: u32>(args: Args<'_>) -> Result<Datum> {
    let unused = i64::BITS - BITS;
    Ok(Datum::Int(args[0].as_int()? << shift_distance::<BITS>(args)? << unused >> unused))
}

pub(super) fn shr<const BITS: u32>(args: Args<'_>) -> Result<Datum> {
    Ok(Datum::Int(args[0].as_int()? >> shift_distance::<BITS>(args)?))
}

fn euclid(a: i64, b: i64) -> u64 {
    let (mut a, mut b) = (a.unsigned_abs(), b.unsigned_abs());
    while b != 0 {
        (a, b) = (b, a % b);
    }
    a
}

pub(super) fn gcd<const BITS: u32>(args: Args<'_>) -> Result<Datum> {
    let (a, b) = operands(args)?;
    result::<BITS>(euclid(a, b).try_into().ok())
}

pub(super) fn lcm<const BITS: u32>(args: Args<'_>) -> Result<Datum> {
    let (a, b) = operands(args)?;
    let multiple = a.unsigned_abs().checked_div(euclid(a, b)).unwrap_or(0).checked_mul(b.unsigned_abs());
    result::<BITS>(multiple.and_then(|multiple| multiple.try_into().ok()))
}

pub(super) fn factorial(args: Args<'_>) -> Result<Datum> {
    /// The largest number whose factorial a `numeric` can hold.
    const ARGUMENT_MAX: i64 = 32_177;
    match args[0].as_int()? {
        ..0 => Err(error!(NUMERIC_VALUE_OUT_OF_RANGE, "factorial of a negative number is undefined")),
        last @ 0..=ARGUMENT_MAX => {
            let mut product = BigInt::from(1);
            for factor in 2..=last {
                args.env.add_work(product.bits() as usize / 64)?;
                product *= factor;
            }
            Ok(Numeric::from(BigDecimal::from(product)).into())
        }
        _ => Err(error!(NUMERIC_VALUE_OUT_OF_RANGE, "value overflows numeric format")),
    }
}
