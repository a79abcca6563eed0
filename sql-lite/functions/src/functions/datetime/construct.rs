//! The functions that build dates and times from numbers.

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::datetime::{
    BINARY_EPOCH_MICROS, DAY, Date, HOUR, Local, MINUTE, SECOND, checked_date, checked_timestamp,
};
use flotilla_sql_types::value::{Datum, FormatContext, Interval, TimeZone};

use crate::functions::Args;

/// Returns the date of the first three arguments. A negative year is before Christ.
fn date(args: Args<'_>) -> Result<Date> {
    let (year, month, day) = (args[0].as_int()?, args[1].as_int()?, args[2].as_int()?);
    let date = Date { year: if year < 0 { year + 1 } else { year }, month, day };
    if year == 0 || !date.is_valid() {
        return Err(error!(
            DATETIME_FIELD_OVERFLOW,
            "date field value out of range: {}-{month:02}-{day:02}", date.year
        ));
    }
    Ok(date)
}

/// Returns the time of the three arguments from `first` on.
fn time(args: Args<'_>, first: usize) -> Result<i64> {
    let (hour, minute, second) = (args[first].as_int()?, args[first + 1].as_int()?, args[first + 2].as_float()?);
    let is_valid = (0..=24).contains(&hour) && (0..60).contains(&minute) && (0.0..=60.0).contains(&second);
    let time = is_valid.then(|| hour * HOUR + minute * MINUTE + (second * 1e6).round_ties_even() as i64);
    time.filter(|time| *time <= DAY)
        .ok_or_else(|| error!(DATETIME_FIELD_OVERFLOW, "time field value out of range: {hour}:{minute:02}:{second:02}"))
}

pub(super) fn make_date(args: Args<'_>) -> Result<Datum> {
    let date @ Date { year, month, day } = date(args)?;
    let days = checked_date(date.days());
    days.map(Datum::Date).map_err(|_| error!(DATETIME_FIELD_OVERFLOW, "date out of range: {year}-{month:02}-{day:02}"))
}

pub(super) fn make_time(args: Args<'_>) -> Result<Datum> {
    time(args, 0).map(Datum::Time)
}

pub(super) fn make_timestamp(args: Args<'_>) -> Result<Datum> {
    timestamp(args, TimeZone::utc())
}

pub(super) fn make_timestamptz(args: Args<'_>) -> Result<Datum> {
    let Some(name) = args.values.get(6) else { return timestamp(args, args.env.time_zone()) };
    let name = name.as_str()?;
    if name.starts_with(|c: char| c.is_ascii_digit()) {
        return Err(error!(INVALID_PARAMETER_VALUE, "invalid input syntax for type numeric time zone: \"{name}\"")
            .with_hint("Numeric time zones must have \"-\" or \"+\" as first character."));
    }
    // A bare offset counts east of UTC here, as in a literal, and not west, as in a POSIX rule.
    timestamp(args, &TimeZone::from_offset(name).unwrap_or_else(|| TimeZone::lookup(name))?)
}

fn timestamp(args: Args<'_>, zone: &TimeZone) -> Result<Datum> {
    zone.timestamp(Local { days: date(args)?.days(), time: time(args, 3)? }).map(Datum::Timestamp)
}

/// Takes years, months, weeks, days, hours, minutes and seconds. Those that are left out are zero.
pub(super) fn make_interval(args: Args<'_>) -> Result<Datum> {
    let count = |position: usize| args.values.get(position).map_or(Ok(0), Datum::as_int).map(i128::from);
    let seconds = Interval::from_micros(SECOND).mul(args.values.get(6).map_or(Ok(0.0), Datum::as_float)?)?;
    let micros = (count(4)? * 60 + count(5)?) * i128::from(MINUTE) + i128::from(seconds.micros);
    Ok(Interval::checked(count(0)? * 12 + count(1)?, count(2)? * 7 + count(3)?, micros)?.into())
}

/// Converts seconds since 1970-01-01 00:00 UTC.
pub(super) fn from_epoch(args: Args<'_>) -> Result<Datum> {
    Ok(Datum::Timestamp(match args[0].as_float()? {
        f64::INFINITY => i64::MAX,
        f64::NEG_INFINITY => i64::MIN,
        seconds if seconds.is_nan() => return Err(error!(DATETIME_FIELD_OVERFLOW, "timestamp cannot be NaN")),
        seconds => {
            // PostgreSQL scales the seconds since its own epoch, which decides the last digit.
            let micros = ((seconds - (BINARY_EPOCH_MICROS / SECOND) as f64) * 1e6).round_ties_even() as i128;
            checked_timestamp(micros.saturating_add(BINARY_EPOCH_MICROS.into()))
                .map_err(|_| error!(DATETIME_FIELD_OVERFLOW, "timestamp out of range: \"{seconds}\""))?
        }
    }))
}
