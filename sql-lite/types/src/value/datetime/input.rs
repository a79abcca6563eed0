//! The text input of dates, times and timestamps (PostgreSQL manual, section 8.5.1 and appendix B.1).

use super::parts::{Parts, Special};
use super::tokens::tokenize;
use super::{Local, TimeWithZone, TimeZone, apply_modifier, checked_date, interval_input};
use crate::error::{Result, SqlError, error};
use crate::value::{BaseType, Datum, FormatContext, IntervalStyle, Type};

/// Why a text is not a valid value.
pub(super) enum Invalid {
    Syntax,
    /// A field is out of range.
    Field,
    /// The month or the day is out of range for every date, so they may have been swapped.
    FieldOrder,
    Offset,
    /// The fields are valid, but the type cannot hold the value.
    Range,
    Other(SqlError),
}

pub(super) type Parsed<T> = Result<T, Invalid>;

impl Invalid {
    fn into_error(self, text: &str, ty: BaseType) -> SqlError {
        let name =
            if matches!(ty, BaseType::Timestamptz | BaseType::Timetz) { ty.info().sql_name } else { ty.info().name };
        match self {
            Self::Syntax => error!(INVALID_DATETIME_FORMAT, "invalid input syntax for type {name}: \"{text}\""),
            Self::Field if ty == BaseType::Interval => {
                error!(INTERVAL_FIELD_OVERFLOW, "interval field value out of range: \"{text}\"")
            }
            Self::Field => error!(DATETIME_FIELD_OVERFLOW, "date/time field value out of range: \"{text}\""),
            Self::FieldOrder => {
                Self::Field.into_error(text, ty).with_hint("Perhaps you need a different \"datestyle\" setting.")
            }
            Self::Offset => {
                error!(INVALID_TIME_ZONE_DISPLACEMENT_VALUE, "time zone displacement out of range: \"{text}\"")
            }
            Self::Range if ty == BaseType::Date => error!(DATETIME_FIELD_OVERFLOW, "date out of range: \"{text}\""),
            Self::Range => error!(DATETIME_FIELD_OVERFLOW, "timestamp out of range: \"{text}\""),
            Self::Other(error) => error,
        }
    }
}

/// The length of the longest input, without surrounding spaces.
const INPUT_BYTES_MAX: usize = 256;

/// Parses a value and applies the modifier of `ty`.
pub fn from_text(text: &str, ty: Type, context: &dyn FormatContext) -> Result<Datum> {
    let parsed = match text.trim_ascii() {
        text if text.len() > INPUT_BYTES_MAX => Err(Invalid::Syntax),
        _ if ty.base == BaseType::Interval => {
            let has_one_sign = context.style().interval == IntervalStyle::SqlStandard;
            interval_input::parse(text, ty.modifier, has_one_sign).map(Datum::Interval)
        }
        text if text.bytes().any(|byte| byte.is_ascii_uppercase()) => {
            parse(&text.to_ascii_lowercase(), ty.base, context)
        }
        text => parse(text, ty.base, context),
    };
    apply_modifier(parsed.map_err(|invalid| invalid.into_error(text, ty.base))?, ty)
}

fn parse(text: &str, ty: BaseType, context: &dyn FormatContext) -> Parsed<Datum> {
    let is_time_only = matches!(ty, BaseType::Time | BaseType::Timetz);
    let parts = Parts::read(&tokenize(text)?, is_time_only, context)?;
    let zone = parts.zone.as_ref().unwrap_or(context.time_zone());
    if is_time_only {
        // A named zone whose offset varies needs a date, unlike that of the session.
        if parts.is_zone_named && parts.days().is_none() && zone.varies() {
            return Err(Invalid::Syntax);
        }
        if ty == BaseType::Time {
            return Ok(Datum::Time(parts.time()));
        }
        let days = parts.days().unwrap_or_else(|| context.time_zone().local(context.transaction_time()).days);
        // PostgreSQL ignores the zone for such a date, and returns an offset of zero.
        if zone.varies() && checked_date(days).is_err() {
            return Err(Invalid::Field);
        }
        return TimeWithZone::in_zone(parts.time(), days, zone).map(Datum::from).ok_or(Invalid::Offset);
    }
    let (local, zone) = match (parts.special, ty) {
        (Some(Special::Infinity), BaseType::Date) => return Ok(Datum::Date(i32::MAX)),
        (Some(Special::NegativeInfinity), BaseType::Date) => return Ok(Datum::Date(i32::MIN)),
        (Some(Special::Infinity), _) => return Ok(Datum::Timestamp(i64::MAX)),
        (Some(Special::NegativeInfinity), _) => return Ok(Datum::Timestamp(i64::MIN)),
        (Some(Special::Epoch), _) => (Local { days: 0, time: 0 }, TimeZone::utc()),
        (None, _) => (Local { days: parts.days().ok_or(Invalid::Syntax)?, time: parts.time() }, zone),
    };
    let value = match ty {
        BaseType::Date => checked_date(local.days).map(Datum::Date),
        BaseType::Timestamp => TimeZone::utc().timestamp(local).map(Datum::Timestamp),
        _ => zone.timestamp(local).map(Datum::Timestamp),
    };
    value.map_err(|_| Invalid::Range)
}
