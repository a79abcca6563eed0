//! The offsets of `RANGE` frames (PostgreSQL manual, section 4.2.8).
//!
//! The edge of such a frame is where the sort key has the current row's value, moved by the offset. The operators `+`
//! and `-` cannot compute that: a sum may overflow, a time must not wrap around, and infinity minus infinity is no NaN.

use std::cmp::Ordering;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_planner::plan::SortKey;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::datetime::{DAY, TimeWithZone, zone_of};
use flotilla_sql_types::value::{BaseType, Datum, Numeric};

pub(super) struct RangeOffset {
    pub(super) key: SortKey,
    key_type: BaseType,
    size: Datum,
    subtracts: bool,
    is_end: bool,
}

/// The value of the sort key at the edge of a frame.
pub(super) enum Limit {
    /// It is NULL if the current row's key is, so that the frame of such a row ends with its peers.
    Value(Datum),
    /// Less than all values.
    Below,
    /// Greater than all values other than NULL.
    Above,
}

impl RangeOffset {
    pub(super) const fn new(size: Datum, preceding: bool, is_end: bool, key: SortKey, key_type: BaseType) -> Self {
        Self { key, key_type, size, subtracts: preceding != key.descending, is_end }
    }

    /// Returns the limit for a row whose sort key is `current`. Fails with SQLSTATE 22013 if the offset is negative or
    /// NaN, with 22008 if a timestamp or an interval is out of range, and with 0A000 if adding to a time overflows.
    pub(super) fn limit(&self, current: &Datum, env: &Environment) -> Result<Limit> {
        if current.is_null() {
            return Ok(Limit::Value(Datum::Null));
        }
        self.check_size(current)?;
        let subtracts = self.subtracts;
        let moved = |value: i64, by: i64| if subtracts { value.checked_sub(by) } else { value.checked_add(by) };
        // An infinite offset from an infinite value towards the other values includes them all.
        let widest = if self.is_end == self.key.descending { f64::NEG_INFINITY } else { f64::INFINITY };
        let value = match (current, &self.size) {
            (Datum::Int(value), Datum::Int(size)) => moved(*value, *size).map(Datum::Int),
            (Datum::Float(value), Datum::Float(size)) => {
                let sum = if subtracts { value - size } else { value + size };
                Some(Datum::Float(if sum.is_nan() && !value.is_nan() { widest } else { sum }))
            }
            (Datum::Numeric(value), Datum::Numeric(size)) => {
                let sum = if subtracts { value.sub(size) } else { value.add(size) };
                let widest = if widest < 0.0 { Numeric::NegativeInfinity } else { Numeric::Infinity };
                sum.ok().map(|sum| if sum == Numeric::NaN && *value != Numeric::NaN { widest } else { sum }.into())
            }
            // PostgreSQL does not notice this overflow, and returns the wrong rows.
            (Datum::Time(_) | Datum::TimeWithZone(_), Datum::Interval(size)) if size.micros > i64::MAX - 2 * DAY => {
                return Err(SqlError::unsupported("a RANGE offset of more than 292,000 years for a time of day"));
            }
            (Datum::Time(time), Datum::Interval(size)) => moved(*time, size.micros).map(Datum::Time),
            (Datum::TimeWithZone(time), Datum::Interval(size)) => {
                // Offsets from UTC are less than a day, so three days reach every value.
                moved(time.micros, size.micros.min(3 * DAY)).map(|micros| TimeWithZone { micros, ..*time }.into())
            }
            (Datum::Timestamp(at), Datum::Interval(size)) => {
                let size = if subtracts { size.neg()? } else { *size };
                Some(Datum::Timestamp(size.add_to(*at, zone_of(self.key_type, env))?))
            }
            (Datum::Interval(value), Datum::Interval(size)) => {
                Some(if subtracts { value.sub(*size) } else { value.add(*size) }?.into())
            }
            _ => return Err(SqlError::internal("the offset of a RANGE frame does not fit its sort key")),
        };
        Ok(value.map_or(if subtracts { Limit::Below } else { Limit::Above }, Limit::Value))
    }

    fn check_size(&self, current: &Datum) -> Result<()> {
        let is_invalid = match (&self.size, current) {
            (Datum::Int(size), _) => *size < 0,
            (Datum::Float(size), _) => size.is_nan() || *size < 0.0,
            (Datum::Numeric(size), _) => *size == Numeric::NaN || *size < Numeric::from(0_i128),
            // Months and days do not move a time of day.
            (Datum::Interval(size), Datum::Time(_) | Datum::TimeWithZone(_)) => size.micros < 0,
            (Datum::Interval(size), _) => size.total_micros() < 0,
            _ => false,
        };
        if is_invalid {
            let message = "invalid preceding or following size in window function";
            return Err(error!(INVALID_PRECEDING_OR_FOLLOWING_SIZE, "{message}"));
        }
        Ok(())
    }

    /// Returns whether the rows whose sort key is `value` come before the edge at `limit`.
    pub(super) fn is_before_edge(&self, value: &Datum, limit: &Limit) -> bool {
        let (order, has_null) = match limit {
            Limit::Value(limit) => (value.cmp(limit), value.is_null() || limit.is_null()),
            _ if value.is_null() => (Ordering::Greater, true),
            Limit::Below => (Ordering::Greater, false),
            Limit::Above => (Ordering::Less, false),
        };
        let is_reversed = if has_null { self.key.nulls_first } else { self.key.descending };
        let order = if is_reversed { order.reverse() } else { order };
        if self.is_end { order.is_le() } else { order.is_lt() }
    }
}
