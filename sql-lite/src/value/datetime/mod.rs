//! STUB
#![allow(unused_variables, unused_imports)]
use super::{BaseType, Datum, FormatContext, Type};
use crate::error::Result;
/// An `interval`. Months and days are kept apart, because their length depends on the date and the time zone.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Interval {
    pub(crate) months: i32,
    pub(crate) days: i32,
    pub(crate) micros: i64,
}
impl Interval {
    /// Returns the length by which intervals are compared, in which a month has 30 days and a day has 24 hours.
    pub(crate) fn total_micros(self) -> i128 {
        (i128::from(self.months) * 30 + i128::from(self.days)) * 86_400_000_000 + i128::from(self.micros)
    }
    pub(crate) fn add(self, other: Self) -> Result<Self> {
        todo!()
    }
    pub(crate) fn div(self, divisor: f64) -> Result<Self> {
        todo!()
    }
}
/// A time zone. Cloning is cheap.
#[derive(Debug, Clone)]
pub(crate) struct TimeZone {}
impl TimeZone {
    pub(crate) fn utc() -> &'static Self {
        &Self {}
    }
    /// Parses a value of the setting `TimeZone`.
    pub(crate) fn parse(name: &str) -> Result<Self> {
        todo!()
    }
    /// Returns the name that `SHOW TimeZone` prints.
    pub(crate) fn name(&self) -> &str {
        "UTC"
    }
}
// In all of these, the types are among date, time, timestamp, timestamptz and interval, and values are not NULL.
pub(crate) fn from_text(text: &str, ty: Type, context: &dyn FormatContext) -> Result<Datum> {
    todo!()
}
pub(crate) fn write_text(value: &Datum, ty: BaseType, context: &dyn FormatContext, out: &mut String) -> Result<()> {
    todo!()
}
/// Appends the ISO 8601 form that JSON uses, without quotes.
pub(crate) fn write_iso(value: &Datum, ty: BaseType, context: &dyn FormatContext, out: &mut String) -> Result<()> {
    todo!()
}
pub(crate) fn from_binary(bytes: &[u8], ty: BaseType) -> Result<Datum> {
    todo!()
}
pub(crate) fn write_binary(value: &Datum, out: &mut Vec<u8>) -> Result<()> {
    todo!()
}
/// Converts between two of the types, without applying a modifier.
pub(crate) fn cast(value: &Datum, from: BaseType, to: BaseType, context: &dyn FormatContext) -> Result<Datum> {
    todo!()
}
/// Rounds to the precision, and for intervals truncates to the fields, that the modifier of `ty` gives.
pub(crate) fn apply_modifier(value: Datum, ty: Type) -> Result<Datum> {
    todo!()
}
