//! The types `date`, `time`, `timetz`, `timestamp`, `timestamptz` and `interval` (PostgreSQL manual, section 8.5).
//!
//! The formats are those of `DateStyle = 'ISO, MDY'` and `IntervalStyle = 'postgres'`. Computations use [`Local`] and
//! `i128` microseconds, which cannot overflow, and [`checked_timestamp`] and [`checked_date`] check the results.
//!
//! The functions here that take a `Datum` expect one of these types, and not NULL.

mod calendar;
mod input;
mod interval;
mod interval_input;
mod other_styles;
mod output;
mod parts;
mod time_with_zone;
mod tokens;
mod unit;
mod zone;

pub use self::calendar::{
    DAY, Date, HOUR, JULIAN_DAY_OF_EPOCH, Local, MINUTE, MONTH_NAMES, SECOND, WEEKDAY_NAMES, checked_date,
    checked_timestamp, is_finite_date, is_finite_timestamp,
};
pub use self::input::from_text;
pub use self::interval::Interval;
pub(crate) use self::output::write_offset;
pub use self::output::{write_iso, write_text};
pub use self::time_with_zone::TimeWithZone;
pub use self::unit::Unit;
pub use self::zone::TimeZone;
use super::{BaseType, Datum, FormatContext, Type};
use crate::error::{Result, SqlError, error};

/// 2000-01-01, from which the binary formats count, in days since 1970-01-01.
const BINARY_EPOCH_DAYS: i64 = 10_957;
pub const BINARY_EPOCH_MICROS: i64 = BINARY_EPOCH_DAYS * DAY;

fn not_temporal() -> SqlError {
    SqlError::internal("a date, time or interval was expected")
}

pub fn from_binary(bytes: &[u8], ty: BaseType) -> Result<Datum> {
    fn exactly<const N: usize>(bytes: &[u8]) -> Result<[u8; N]> {
        bytes.try_into().map_err(|_| error!(INVALID_BINARY_REPRESENTATION, "incorrect binary data format"))
    }
    Ok(match ty {
        BaseType::Date => Datum::Date(match i32::from_be_bytes(exactly(bytes)?) {
            days if is_finite_date(days) => checked_date(i64::from(days) + BINARY_EPOCH_DAYS)?,
            infinite => infinite,
        }),
        BaseType::Time => match i64::from_be_bytes(exactly(bytes)?) {
            time @ 0..=DAY => Datum::Time(time),
            _ => return Err(error!(DATETIME_FIELD_OVERFLOW, "time out of range")),
        },
        BaseType::Timetz => {
            let bytes: [u8; 12] = exactly(bytes)?;
            let time = from_binary(&bytes[..8], BaseType::Time)?.as_time()?;
            with_offset(time, -i64::from(i32::from_be_bytes(exactly(&bytes[8..])?)))?
        }
        BaseType::Timestamp | BaseType::Timestamptz => Datum::Timestamp(match i64::from_be_bytes(exactly(bytes)?) {
            micros if is_finite_timestamp(micros) => {
                checked_timestamp(i128::from(micros) + i128::from(BINARY_EPOCH_MICROS))?
            }
            infinite => infinite,
        }),
        BaseType::Interval => {
            let bytes: [u8; 16] = exactly(bytes)?;
            Datum::Interval(Interval {
                micros: i64::from_be_bytes(exactly(&bytes[..8])?),
                days: i32::from_be_bytes(exactly(&bytes[8..12])?),
                months: i32::from_be_bytes(exactly(&bytes[12..])?),
            })
        }
        _ => return Err(not_temporal()),
    })
}

/// Returns the `timetz` for a valid time and an offset in seconds east of UTC. Fails if the offset is too large.
pub fn with_offset(time: i64, offset: i64) -> Result<Datum> {
    TimeWithZone::checked(time, offset).map(Datum::from).ok_or_else(offset_out_of_range)
}

fn offset_out_of_range() -> SqlError {
    error!(INVALID_TIME_ZONE_DISPLACEMENT_VALUE, "time zone displacement out of range")
}

pub fn write_binary(value: &Datum, out: &mut Vec<u8>) -> Result<()> {
    match *value {
        Datum::Date(days) if is_finite_date(days) => out.extend((days - BINARY_EPOCH_DAYS as i32).to_be_bytes()),
        Datum::Date(infinite) => out.extend(infinite.to_be_bytes()),
        Datum::Timestamp(at) if is_finite_timestamp(at) => out.extend((at - BINARY_EPOCH_MICROS).to_be_bytes()),
        Datum::Timestamp(micros) | Datum::Time(micros) => out.extend(micros.to_be_bytes()),
        Datum::TimeWithZone(time) => {
            out.extend(time.micros.to_be_bytes());
            out.extend((-time.offset).to_be_bytes());
        }
        Datum::Interval(interval) => {
            out.extend(interval.micros.to_be_bytes());
            out.extend(interval.days.to_be_bytes());
            out.extend(interval.months.to_be_bytes());
        }
        _ => return Err(not_temporal()),
    }
    Ok(())
}

/// Returns the zone in which values of `ty` are read and shown. A type without a time zone behaves as if in UTC.
pub fn zone_of(ty: BaseType, context: &dyn FormatContext) -> &TimeZone {
    if ty == BaseType::Timestamptz { context.time_zone() } else { TimeZone::utc() }
}

/// Converts between two of the types, without applying a modifier.
pub fn cast(value: &Datum, from: BaseType, to: BaseType, context: &dyn FormatContext) -> Result<Datum> {
    let (source, target) = (zone_of(from, context), zone_of(to, context));
    Ok(match (value, to) {
        _ if from == to => value.clone(),
        (&Datum::Date(days), BaseType::Timestamp | BaseType::Timestamptz) => Datum::Timestamp(midnight(days, target)?),
        (&Datum::Timestamp(at), BaseType::Timestamp | BaseType::Timestamptz) => {
            Datum::Timestamp(source.reinterpret(at, target)?)
        }
        (Datum::Timestamp(i64::MIN), BaseType::Date) => Datum::Date(i32::MIN),
        (Datum::Timestamp(i64::MAX), BaseType::Date) => Datum::Date(i32::MAX),
        (&Datum::Timestamp(at), BaseType::Date) => Datum::Date(checked_date(source.local(at).days)?),
        (Datum::Timestamp(i64::MIN | i64::MAX), BaseType::Time | BaseType::Timetz) => Datum::Null,
        (&Datum::Timestamp(at), BaseType::Time) => Datum::Time(source.local(at).time),
        (&Datum::Timestamp(at), BaseType::Timetz) => with_offset(source.local(at).time, source.offset(at))?,
        (&Datum::Time(micros), BaseType::Timetz) => {
            let today = context.time_zone().local(context.transaction_time()).days;
            TimeWithZone::in_zone(micros, today, context.time_zone()).ok_or_else(offset_out_of_range)?.into()
        }
        (Datum::TimeWithZone(time), BaseType::Time) => Datum::Time(time.micros),
        (&Datum::Time(micros), BaseType::Interval) => Datum::Interval(Interval::from_micros(micros)),
        (Datum::Interval(interval), BaseType::Time) => Datum::Time(interval.micros.rem_euclid(DAY)),
        _ => return Err(not_temporal()),
    })
}

/// Returns the timestamp at which a date, which may be infinite, starts in `zone`.
pub fn midnight(days: i32, zone: &TimeZone) -> Result<i64> {
    match days {
        i32::MIN => Ok(i64::MIN),
        i32::MAX => Ok(i64::MAX),
        _ => zone
            .timestamp(Local { days: days.into(), time: 0 })
            .map_err(|_| error!(DATETIME_FIELD_OVERFLOW, "date out of range for timestamp")),
    }
}

/// Rounds to the precision, and for intervals truncates to the fields, that the modifier of `ty` gives.
pub fn apply_modifier(value: Datum, ty: Type) -> Result<Datum> {
    if ty.modifier < 0 {
        return Ok(value);
    }
    let precision = ty.modifier & 0xFFFF;
    Ok(match value {
        Datum::Time(time) => Datum::Time(round(time.into(), precision) as i64),
        Datum::TimeWithZone(time) => {
            TimeWithZone { micros: round(time.micros.into(), precision) as i64, ..time }.into()
        }
        Datum::Timestamp(at) if is_finite_timestamp(at) => {
            // PostgreSQL rounds halves away from its own epoch.
            let epoch = i128::from(BINARY_EPOCH_MICROS);
            Datum::Timestamp(checked_timestamp(round(i128::from(at) - epoch, precision) + epoch)?)
        }
        Datum::Interval(interval) => {
            let Interval { months, days, micros } = match last_field(ty.modifier) {
                Unit::Second => interval,
                unit => interval.truncate(unit).unwrap_or(interval),
            };
            Datum::Interval(Interval::checked(months.into(), days.into(), round(micros.into(), precision))?)
        }
        other => other,
    })
}

/// Rounds microseconds to `precision` fractional digits of a second, and halves away from zero.
fn round(micros: i128, precision: i32) -> i128 {
    let step = 10_i128.pow(6 - precision.clamp(0, 6).unsigned_abs());
    (micros + micros.signum() * (step / 2)) / step * step
}

/// The bits of an interval's modifier that stand for its fields, from the smallest field to the largest.
const FIELD_BITS: [(Unit, i32); 6] = [
    (Unit::Second, 1 << 28),
    (Unit::Minute, 1 << 27),
    (Unit::Hour, 1 << 26),
    (Unit::Day, 1 << 19),
    (Unit::Month, 1 << 17),
    (Unit::Year, 1 << 18),
];

/// Returns the fields that the modifier of an interval allows, from the smallest to the largest.
fn fields(modifier: i32) -> impl Iterator<Item = Unit> {
    FIELD_BITS.into_iter().filter(move |(_, bit)| modifier & bit != 0).map(|(unit, _)| unit)
}

/// Returns the smallest field of an interval type, such as the minute for `interval day to minute`.
fn last_field(modifier: i32) -> Unit {
    fields(modifier).next().unwrap_or(Unit::Second)
}

#[cfg(test)]
mod tests;
