//! The text format and the range checks of `real` and `double precision`. A `real` is held in an `f64`.

use super::BaseType;
use super::text::{invalid_syntax, trim_space};
use crate::error::{Result, error};

/// Parses a float of type `ty`. A number that would become infinite or zero is out of range.
pub(super) fn parse(text: &str, ty: BaseType) -> Result<f64> {
    let trimmed = trim_space(text);
    let parsed = if ty == BaseType::Float4 { trimmed.parse::<f32>().map(f64::from) } else { trimmed.parse() };
    let value = parsed.map_err(|_| invalid_syntax(ty, text))?;
    let mut mantissa = trimmed.bytes().take_while(|byte| !byte.eq_ignore_ascii_case(&b'e'));
    if (value.is_infinite() || value == 0.0) && mantissa.any(|byte| matches!(byte, b'1'..=b'9')) {
        return Err(error!(NUMERIC_VALUE_OUT_OF_RANGE, "\"{text}\" is out of range for type {}", ty.info().sql_name));
    }
    Ok(value)
}

/// Appends a float of type `ty`. `extra_digits` is the setting `extra_float_digits`.
pub(super) fn write(value: f64, ty: BaseType, extra_digits: i32, out: &mut String) {
    if value.is_nan() {
        return out.push_str("NaN");
    }
    if value.is_sign_negative() {
        out.push('-');
    }
    if value.is_infinite() {
        return out.push_str("Infinity");
    }
    let value = value.abs();
    let exact_digits = if ty == BaseType::Float4 { f32::DIGITS } else { f64::DIGITS };
    let precision = exact_digits.saturating_add_signed(extra_digits.min(0)).max(1) as usize;
    let (digits, exponent) =
        if extra_digits > 0 { shortest_digits(value, ty) } else { split(&format!("{value:.*e}", precision - 1)) };
    write_digits(&digits, exponent, precision, out);
}

/// Returns the significant digits of a number in scientific notation, and the exponent of the first.
fn split(scientific: &str) -> (String, isize) {
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((scientific, "0"));
    (mantissa.trim_end_matches('0').replace('.', ""), exponent.parse().unwrap_or(0))
}

/// Returns the fewest digits that identify a float that is not negative, like [`split`].
///
/// PostgreSQL differs from Rust's formatter in two rare cases. Of two equally close results it takes the even one, and
/// it never takes a result that lies exactly between two floats.
fn shortest_digits(value: f64, ty: BaseType) -> (String, isize) {
    let (text, gap, exact_digits) = match ty {
        BaseType::Float4 => (format!("{:e}", value as f32), f64::from((value as f32).next_up()) - value, f32::DIGITS),
        _ => (format!("{value:e}"), value.next_up() - value, f64::DIGITS),
    };
    let shortest = split(&text);
    if shortest.0.len() <= exact_digits as usize && gap <= 1.0 {
        return shortest;
    }
    let is_midpoint = |(digits, exponent): &(String, isize)| {
        let zeros = u32::try_from(exponent + 1 - digits.len() as isize).ok()?;
        let integer = digits.parse::<u128>().ok()?.checked_mul(10_u128.checked_pow(zeros)?)?;
        Some(gap > 1.0 && integer.abs_diff(value as u128) == (gap / 2.0) as u128)
    };
    let closest = |length: usize| format!("{value:.*e}", length - 1);
    // Below a power of two the floats are denser, so the closest result may be another float while Rust's is not.
    [closest(shortest.0.len()), text]
        .into_iter()
        .chain((shortest.0.len() + 1..=exact_digits as usize + 3).map(closest))
        .filter(|text| parse(text, ty) == Ok(value))
        .map(|text| split(&text))
        .find(|candidate| is_midpoint(candidate) != Some(true))
        .unwrap_or(shortest)
}

/// Lays out significant digits, the first of which has the decimal `exponent`, as the format `%g` of C does.
fn write_digits(digits: &str, exponent: isize, precision: usize, out: &mut String) {
    let is_scientific = exponent < -4 || exponent >= precision as isize;
    let integer_digits = if is_scientific { 1 } else { exponent + 1 };
    if integer_digits <= 0 {
        out.push_str("0.");
        out.extend(std::iter::repeat_n('0', integer_digits.unsigned_abs()));
        return out.push_str(digits);
    }
    let (integer, fraction) = digits.split_at(digits.len().min(integer_digits.unsigned_abs()));
    out.extend(integer.chars().chain(std::iter::repeat('0')).take(integer_digits.unsigned_abs()));
    if !fraction.is_empty() {
        out.extend([".", fraction]);
    }
    if is_scientific {
        out.push_str(&format!("e{exponent:+03}"));
    }
}

/// Rounds a result to the type `ty`. Fails if it is infinite or zero although the exact result is not.
pub fn check_range(value: f64, ty: BaseType, may_be_infinite: bool, may_be_zero: bool) -> Result<f64> {
    let value = if ty == BaseType::Float4 { f64::from(value as f32) } else { value };
    if value.is_infinite() && !may_be_infinite {
        return Err(error!(NUMERIC_VALUE_OUT_OF_RANGE, "value out of range: overflow"));
    }
    if value == 0.0 && !may_be_zero {
        return Err(error!(NUMERIC_VALUE_OUT_OF_RANGE, "value out of range: underflow"));
    }
    Ok(value)
}

/// Rounds to the nearest value of the integer type `ty`, and ties to even.
pub(crate) fn to_int(value: f64, ty: BaseType) -> Result<i64> {
    let rounded = value.round_ties_even();
    let limit = -(i64::MIN as f64);
    ty.check_range((-limit..limit).contains(&rounded).then_some(rounded as i64))
}
