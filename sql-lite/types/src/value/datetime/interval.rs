//! The type `interval` and its arithmetic. A result that does not fit fails with SQLSTATE 22008.

use super::{DAY, Local, SECOND, TimeZone, Unit, checked_timestamp, is_finite_timestamp};
use crate::error::{Result, SqlError, error};

/// An `interval`. Months and days are kept apart, because their length depends on the date and the time zone.
#[derive(Debug, Clone, Copy, Default)]
pub struct Interval {
    pub months: i32,
    pub days: i32,
    pub micros: i64,
}

fn out_of_range() -> SqlError {
    error!(DATETIME_FIELD_OVERFLOW, "interval out of range")
}

#[allow(clippy::should_implement_trait, reason = "these operations can fail")]
impl Interval {
    pub const fn from_micros(micros: i64) -> Self {
        Self { months: 0, days: 0, micros }
    }

    pub fn checked(months: i128, days: i128, micros: i128) -> Result<Self> {
        match (months.try_into(), days.try_into(), micros.try_into()) {
            (Ok(months), Ok(days), Ok(micros)) => Ok(Self { months, days, micros }),
            _ => Err(out_of_range()),
        }
    }

    /// Returns the months, days and microseconds, in a type in which sums cannot overflow.
    pub fn parts(self) -> (i128, i128, i128) {
        (self.months.into(), self.days.into(), self.micros.into())
    }

    /// Returns the length by which intervals are compared, in which a month has 30 days and a day has 24 hours.
    pub fn total_micros(self) -> i128 {
        let (months, days, micros) = self.parts();
        (months * 30 + days) * i128::from(DAY) + micros
    }

    pub fn add(self, other: Self) -> Result<Self> {
        let (a, b) = (self.parts(), other.parts());
        Self::checked(a.0 + b.0, a.1 + b.1, a.2 + b.2)
    }

    pub fn sub(self, other: Self) -> Result<Self> {
        let (a, b) = (self.parts(), other.parts());
        Self::checked(a.0 - b.0, a.1 - b.1, a.2 - b.2)
    }

    pub fn neg(self) -> Result<Self> {
        Self::default().sub(self)
    }

    pub fn mul(self, factor: f64) -> Result<Self> {
        self.scale(|part| part * factor)
    }

    pub fn div(self, divisor: f64) -> Result<Self> {
        if divisor == 0.0 {
            return Err(error!(DIVISION_BY_ZERO, "division by zero"));
        }
        self.scale(|part| part / divisor)
    }

    /// Scales each part. A fraction of a month becomes days, and a fraction of a day becomes time.
    fn scale(self, scale: impl Fn(f64) -> f64) -> Result<Self> {
        // Without this rounding, a third of a month would be slightly less than ten days.
        let round = |value: f64| (value * 1e6).round_ties_even() / 1e6;
        let (months, days) = (scale(self.months.into()), scale(self.days.into()));
        let carried_days = round(months.fract() * 30.0);
        let carried_seconds = round((days.fract() + carried_days.fract()) * 86_400.0);
        let days = days.trunc() + carried_days.trunc() + (carried_seconds / 86_400.0).trunc();
        let micros = (scale(self.micros as f64) + carried_seconds % 86_400.0 * SECOND as f64).round_ties_even();
        if !(months + days + micros).is_finite() {
            return Err(out_of_range());
        }
        Self::checked(months as i128, days as i128, micros as i128)
    }

    /// Drops everything below `unit`. Returns `None` for weeks, which do not divide a month.
    pub fn truncate(self, unit: Unit) -> Option<Self> {
        Some(match unit {
            Unit::Week => return None,
            Unit::Day => Self { micros: 0, ..self },
            _ if unit < Unit::Day => Self { micros: self.micros - self.micros % unit.micros(), ..self },
            _ => Self { months: self.months - self.months % unit.months() as i32, days: 0, micros: 0 },
        })
    }

    /// Adds the interval to a timestamp: first the months and then the days in local time, and last the elapsed time.
    pub fn add_to(self, mut at: i64, zone: &TimeZone) -> Result<i64> {
        if !is_finite_timestamp(at) {
            return Ok(at);
        }
        if self.months != 0 {
            let local = zone.local(at);
            at = zone.timestamp(Local { days: local.date().add_months(self.months.into()).days(), ..local })?;
        }
        if self.days != 0 {
            let local = zone.local(at);
            at = zone.timestamp(Local { days: local.days + i64::from(self.days), ..local })?;
        }
        checked_timestamp(i128::from(at) + i128::from(self.micros))
    }
}
