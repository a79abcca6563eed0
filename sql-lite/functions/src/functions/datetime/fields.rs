//! `extract`, `date_part` and `date_trunc` (PostgreSQL manual, sections 9.9.1 and 9.9.2).

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::datetime::{
    DAY, Date, HOUR, JULIAN_DAY_OF_EPOCH, Local, MINUTE, Unit, checked_timestamp, is_finite_date, is_finite_timestamp,
    midnight,
};
use flotilla_sql_types::value::{BaseType, Datum, Interval, Numeric, TimeZone};

use super::zone;
use crate::functions::Args;

/// What `extract` can return.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Field {
    Unit(Unit),
    Epoch,
    Julian,
    DayOfWeek,
    DayOfYear,
    IsoDayOfWeek,
    IsoYear,
    Offset,
    OffsetHour,
    OffsetMinute,
}

impl Field {
    fn parse(name: &str, ty: BaseType) -> Result<Self> {
        let name = name.to_ascii_lowercase();
        Ok(match Unit::significant_part(&name) {
            "epoch" => Self::Epoch,
            "julian" | "j" => Self::Julian,
            "dow" => Self::DayOfWeek,
            "doy" => Self::DayOfYear,
            "isodow" => Self::IsoDayOfWeek,
            "isoyear" => Self::IsoYear,
            "timezone" => Self::Offset,
            "timezone_h" => Self::OffsetHour,
            "timezone_m" => Self::OffsetMinute,
            _ => Self::Unit(Unit::parse(&name).ok_or_else(|| unrecognized(&name, ty))?),
        })
    }

    /// Returns whether the field never decreases over time, and so is infinite for an infinite value.
    fn is_monotonic(self) -> bool {
        matches!(self, Self::Epoch | Self::Julian | Self::IsoYear)
            || matches!(self, Self::Unit(unit) if unit >= Unit::Year)
    }
}

fn unrecognized(name: &str, ty: BaseType) -> SqlError {
    error!(INVALID_PARAMETER_VALUE, "unit \"{}\" not recognized for type {}", name.to_lowercase(), ty.info().sql_name)
}

fn unsupported(name: &str, ty: BaseType) -> SqlError {
    error!(FEATURE_NOT_SUPPORTED, "unit \"{}\" not supported for type {}", name.to_lowercase(), ty.info().sql_name)
}

/// Returns `digits` with a decimal point before the last `scale` of them.
fn decimal(digits: impl Into<i128>, scale: i64) -> Numeric {
    Numeric::scaled(digits.into(), scale)
}

pub(super) fn extract(args: Args<'_>) -> Result<Datum> {
    field(args[0].as_str()?, &args[1], args.types[1].base, zone(args, 1)).map(Datum::from)
}

pub(super) fn date_part(args: Args<'_>) -> Result<Datum> {
    let (value, ty) = match &args[1] {
        Datum::Date(days) => (Datum::Timestamp(midnight(*days, TimeZone::utc())?), BaseType::Timestamp),
        other => (other.clone(), args.types[1].base),
    };
    let number = field(args[0].as_str()?, &value, ty, zone(args, 1))?;
    Ok(number.map(|number| number.to_f64()).transpose()?.into())
}

/// Returns a field of a value, or `None` if the value is infinite and the field repeats.
fn field(name: &str, value: &Datum, ty: BaseType, zone: &TimeZone) -> Result<Option<Numeric>> {
    let field = Field::parse(name, ty)?;
    let infinite = |is_negative| {
        Ok(field.is_monotonic().then_some(if is_negative { Numeric::NegativeInfinity } else { Numeric::Infinity }))
    };
    let number = match *value {
        Datum::Date(days) if !is_finite_date(days) => match date_field(field, Local { days: 0, time: 0 }) {
            Some(_) => return infinite(days < 0),
            None => None,
        },
        Datum::Timestamp(at) if !is_finite_timestamp(at) => return infinite(at < 0),
        Datum::Date(days) => date_field(field, Local { days: days.into(), time: 0 }),
        Datum::Time(time) => time_field(field, time),
        Datum::TimeWithZone(time) if field == Field::Epoch => Some(decimal(time.utc_micros(), 6)),
        Datum::TimeWithZone(time) => offset_field(field, time.offset.into()).or_else(|| time_field(field, time.micros)),
        Datum::Timestamp(at) => timestamp_field(field, at, (ty == BaseType::Timestamptz).then(|| zone.offset(at)))?,
        _ => interval_field(field, value.as_interval()?),
    };
    number.map(Some).ok_or_else(|| unsupported(name, ty))
}

fn date_field(field: Field, local: Local) -> Option<Numeric> {
    let date = local.date();
    let number = match field {
        Field::Unit(Unit::Day) => date.day,
        Field::Unit(Unit::Week) => local.iso_week().1,
        Field::Unit(Unit::Month) => date.month,
        Field::Unit(Unit::Quarter) => (date.month + 2) / 3,
        Field::Unit(Unit::Decade) => date.year.div_euclid(10),
        Field::Unit(unit) if unit >= Unit::Year => date.period(unit.months() / 12),
        Field::Epoch => local.days * 86_400,
        Field::Julian => local.days + JULIAN_DAY_OF_EPOCH,
        Field::DayOfWeek => local.weekday(),
        Field::DayOfYear => date.day_of_year(),
        Field::IsoDayOfWeek => local.iso_weekday(),
        Field::IsoYear => Date::new_year(local.iso_week().0).period(1),
        _ => return None,
    };
    Some(decimal(number, 0))
}

fn time_field(field: Field, micros: i64) -> Option<Numeric> {
    Some(match field {
        Field::Unit(Unit::Microsecond) => decimal(micros % MINUTE, 0),
        Field::Unit(Unit::Millisecond) => decimal(micros % MINUTE, 3),
        Field::Unit(Unit::Second) => decimal(micros % MINUTE, 6),
        Field::Unit(Unit::Minute) => decimal(micros / MINUTE % 60, 0),
        Field::Unit(Unit::Hour) => decimal(micros / HOUR, 0),
        Field::Epoch => decimal(micros, 6),
        _ => return None,
    })
}

fn offset_field(field: Field, seconds: i64) -> Option<Numeric> {
    match field {
        Field::Offset => Some(decimal(seconds, 0)),
        Field::OffsetHour => Some(decimal(seconds / 3600, 0)),
        Field::OffsetMinute => Some(decimal(seconds / 60 % 60, 0)),
        _ => None,
    }
}

fn timestamp_field(field: Field, at: i64, offset: Option<i64>) -> Result<Option<Numeric>> {
    let local = Local::at(at, offset.unwrap_or(0));
    Ok(match field {
        Field::Epoch => Some(decimal(at, 6)),
        Field::Julian => {
            let fraction = decimal(local.time, 0).div(&decimal(DAY, 0))?;
            Some(decimal(local.days + JULIAN_DAY_OF_EPOCH, 0).add(&fraction)?)
        }
        Field::Offset | Field::OffsetHour | Field::OffsetMinute => offset.and_then(|it| offset_field(field, it)),
        _ => time_field(field, local.time).or_else(|| date_field(field, local)),
    })
}

fn interval_field(field: Field, interval: Interval) -> Option<Numeric> {
    let months = i64::from(interval.months);
    Some(match field {
        Field::Unit(Unit::Day) => decimal(interval.days, 0),
        Field::Unit(Unit::Month) => decimal(months % 12, 0),
        Field::Unit(Unit::Quarter) => decimal(months % 12 / 3 + 1, 0),
        Field::Unit(unit) if unit >= Unit::Year => decimal(months / unit.months(), 0),
        // A whole year counts as 365.25 days, which is 126 hours more than twelve months of 30 days.
        Field::Epoch => decimal(interval.total_micros() + i128::from(months / 12) * i128::from(126 * HOUR), 6),
        _ => return time_field(field, interval.micros),
    })
}

pub(super) fn date_trunc(args: Args<'_>) -> Result<Datum> {
    let (name, ty) = (args[0].as_str()?, args.types[1].base);
    let zone_name = args.values.get(2).map(Datum::as_str).transpose()?;
    if matches!(args[1], Datum::Timestamp(at) if !is_finite_timestamp(at)) {
        return Ok(args[1].clone());
    }
    let unit = Unit::parse(&name.to_ascii_lowercase()).ok_or_else(|| unrecognized(name, ty))?;
    match (&args[1], zone_name) {
        (Datum::Interval(interval), _) => interval.truncate(unit).map(Datum::from).ok_or_else(|| unsupported(name, ty)),
        (at, Some(zone)) => {
            truncate(at.as_timestamp()?, unit, &TimeZone::lookup(zone)?.with_full_rules()).map(Datum::Timestamp)
        }
        (at, None) => truncate(at.as_timestamp()?, unit, zone(args, 1)).map(Datum::Timestamp),
    }
}

fn truncate(at: i64, unit: Unit, zone: &TimeZone) -> Result<i64> {
    let local = zone.local(at);
    let date @ Date { year, month, .. } = local.date();
    let days = match unit {
        // The offset is kept, so that a time in a repeated hour stays in that hour.
        _ if unit < Unit::Day => return checked_timestamp(i128::from(at) - i128::from(local.time % unit.micros())),
        Unit::Day => local.days,
        Unit::Week => local.days + 1 - local.iso_weekday(),
        Unit::Month | Unit::Quarter | Unit::Year => {
            Date { month: month - (month - 1) % unit.months(), day: 1, ..date }.days()
        }
        Unit::Decade => Date::new_year(year - year.rem_euclid(10)).days(),
        // Centuries and millennia start with a year that ends in 1.
        _ => Date::new_year(year - (year - 1).rem_euclid(unit.months() / 12)).days(),
    };
    zone.timestamp(Local { days, time: 0 })
}
