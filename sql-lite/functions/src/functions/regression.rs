//! The aggregates of two variables: correlation, covariance and linear regression (PostgreSQL manual, section 9.21).
//!
//! Their first argument is the dependent variable `y`, and the second is `x`. They ignore a row if either is NULL.

use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;

use super::aggregate::{aggregate, check_overflow};
use super::declared::{FLOAT8, INT8};
use super::{Accumulator, Args, Body, Function};
use crate::context::Environment;

macro_rules! regressions {
    ($($name:literal -> $result:ident = $finish:expr,)*) => {
        &[$(aggregate!(
            $name,
            [FLOAT8, FLOAT8],
            $result,
            Regression { sums: Sums::default(), only_counts: $result == INT8, finish: $finish }
        ),)*]
    };
}

pub(super) const FUNCTIONS: &[Function] = regressions! {
    "regr_count" -> INT8 = |s| Datum::Int(s.count as i64),
    "regr_avgx" -> FLOAT8 = |s| (s.count > 0.0).then(|| s.x / s.count).into(),
    "regr_avgy" -> FLOAT8 = |s| (s.count > 0.0).then(|| s.y / s.count).into(),
    "regr_sxx" -> FLOAT8 = |s| (s.count > 0.0).then_some(s.xx).into(),
    "regr_syy" -> FLOAT8 = |s| (s.count > 0.0).then_some(s.yy).into(),
    "regr_sxy" -> FLOAT8 = |s| (s.count > 0.0).then_some(s.xy).into(),
    "covar_pop" -> FLOAT8 = |s| (s.count > 0.0).then(|| s.xy / s.count).into(),
    "covar_samp" -> FLOAT8 = |s| (s.count > 1.0).then(|| s.xy / (s.count - 1.0)).into(),
    "corr" -> FLOAT8 = |s| (s.xx != 0.0 && s.yy != 0.0).then(|| s.xy / (s.xx * s.yy).sqrt()).into(),
    "regr_r2" -> FLOAT8 = |s| (s.xx != 0.0).then(|| if s.yy == 0.0 { 1.0 } else { s.xy * s.xy / (s.xx * s.yy) }).into(),
    "regr_slope" -> FLOAT8 = |s| (s.xx != 0.0).then(|| s.xy / s.xx).into(),
    "regr_intercept" -> FLOAT8 = |s| (s.xx != 0.0).then(|| (s.y - s.x * s.xy / s.xx) / s.count).into(),
};

#[derive(Default)]
struct Sums {
    count: f64,
    x: f64,
    y: f64,
    /// The sums of the products of the deviations from the means.
    xx: f64,
    yy: f64,
    xy: f64,
}

/// Computes the sums in one pass without cancellation (Youngs and Cramer, Technometrics 13, 1971).
struct Regression {
    /// Whether the result needs no sums, which could overflow.
    only_counts: bool,
    sums: Sums,
    finish: fn(&Sums) -> Datum,
}

impl Accumulator for Regression {
    fn add(&mut self, args: Args<'_>) -> Result<()> {
        if args[1].is_null() {
            return Ok(());
        }
        let (y, x, sums) = (args[0].as_float()?, args[1].as_float()?, &mut self.sums);
        sums.count += 1.0;
        if self.only_counts {
            return Ok(());
        }
        sums.x = check_overflow(sums.x + x, sums.x, x)?;
        sums.y = check_overflow(sums.y + y, sums.y, y)?;
        // These are NaN if a value is infinite, and zero for the first row otherwise.
        let (dx, dy) = (x * sums.count - sums.x, y * sums.count - sums.y);
        let weight = 1.0 / (sums.count * (sums.count - 1.0)).max(1.0);
        // An infinite product is an overflow if the sums of its values are finite.
        let add = |sum: f64, (a, a_sum): (f64, f64), (b, b_sum): (f64, f64)| {
            check_overflow(sum + a * b * weight, a_sum, b_sum).map(|sum| if sum.is_finite() { sum } else { f64::NAN })
        };
        let (dx, dy) = ((dx, sums.x), (dy, sums.y));
        (sums.xx, sums.yy, sums.xy) = (add(sums.xx, dx, dx)?, add(sums.yy, dy, dy)?, add(sums.xy, dx, dy)?);
        Ok(())
    }

    fn result(&self, _: &Environment) -> Result<Datum> {
        Ok((self.finish)(&self.sums))
    }

    fn size_bytes(&self) -> usize {
        size_of::<Self>()
    }
}
