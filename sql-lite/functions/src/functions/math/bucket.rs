//! `width_bucket(operand, first, last, count)`, which divides the range from `first` to `last` into `count` buckets of
//! equal width. They are numbered from 1. An operand before the range is in bucket 0, and one after it in `count + 1`.

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::{BaseType, Datum, Numeric};

use crate::functions::Args;

pub(super) fn float(args: Args<'_>) -> Result<Datum> {
    let [operand, first, last] = [args[0].as_float()?, args[1].as_float()?, args[2].as_float()?];
    let has_nan = [operand, first, last].iter().any(|value| value.is_nan());
    bucket(args, has_nan, first.is_finite() && last.is_finite(), |count| {
        // Halving keeps the width of a very large range finite.
        let factor = if (last - first).is_finite() { 1.0 } else { 0.5 };
        let fraction = (operand * factor - first * factor) / (last * factor - first * factor);
        Ok(((count as f64 * fraction) as i64).min(count - 1))
    })
}

pub(super) fn numeric(args: Args<'_>) -> Result<Datum> {
    let [operand, first, last] = [args[0].as_numeric()?, args[1].as_numeric()?, args[2].as_numeric()?];
    let has_nan = [operand, first, last].contains(&&Numeric::NaN);
    bucket(args, has_nan, first.scale().is_some() && last.scale().is_some(), |count| {
        let scaled = operand.sub(first)?.mul(&i128::from(count).into())?;
        scaled.div_trunc(&last.sub(first)?)?.to_int(BaseType::Int4)
    })
}

/// Checks the arguments. For an operand within the range, `buckets_before` is called with the count.
fn bucket(
    args: Args<'_>,
    has_nan: bool,
    has_finite_bounds: bool,
    buckets_before: impl FnOnce(i64) -> Result<i64>,
) -> Result<Datum> {
    let (operand, first, last, count) = (&args[0], &args[1], &args[2], args[3].as_int()?);
    let problems = [
        (count <= 0, "count must be greater than zero"),
        (has_nan, "operand, lower bound, and upper bound cannot be NaN"),
        (!has_finite_bounds, "lower and upper bounds must be finite"),
        (first == last, "lower bound cannot equal upper bound"),
    ];
    if let Some((_, message)) = problems.iter().find(|(applies, _)| *applies) {
        return Err(error!(INVALID_ARGUMENT_FOR_WIDTH_BUCKET_FUNCTION, "{message}"));
    }
    let direction = first.cmp(last);
    let number = if operand.cmp(first) == direction {
        0
    } else if operand.cmp(last) == direction {
        buckets_before(count)? + 1
    } else {
        count + 1
    };
    BaseType::Int4.check_range(Some(number)).map(Datum::Int)
}
