//! The functions and operators for dates and times (PostgreSQL manual, sections 9.8 and 9.9).
//!
//! The overloads for `timestamp` and `timestamptz` share their code, and differ in the zone that [`zone`] returns.

mod arithmetic;
mod construct;
mod fields;
mod format;
pub(super) mod time_with_zone;

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::datetime::{self, SECOND, is_finite_date, is_finite_timestamp};
use flotilla_sql_types::value::{BaseType, Datum, Interval, TimeZone, Type};

use self::arithmetic::{
    add_days, add_interval, add_time, add_to_time, age, age_today, date_bin, date_difference, justify_days,
    justify_hours, justify_interval, overlaps, series, subtract_interval, timestamp_difference,
};
use self::construct::{from_epoch, make_date, make_interval, make_time, make_timestamp, make_timestamptz};
use self::fields::{date_part, date_trunc, extract};
use super::declared::{BOOL, DATE, FLOAT8, INT4, INTERVAL, NUMERIC, TEXT, TIME, TIMESTAMP, TIMESTAMPTZ};
use super::{Args, Declared, Function};

#[rustfmt::skip]
pub(super) const FUNCTIONS: &[Function] = &[
    Function::scalar("+", &[DATE, INT4], DATE, |a| add_days(&a[0], a[1].as_int()?)),
    Function::scalar("+", &[INT4, DATE], DATE, |a| add_days(&a[1], a[0].as_int()?)),
    Function::scalar("+", &[DATE, TIME], TIMESTAMP, |a| add_time(&a[0], &a[1])),
    Function::scalar("+", &[TIME, DATE], TIMESTAMP, |a| add_time(&a[1], &a[0])),
    Function::scalar("+", &[DATE, INTERVAL], TIMESTAMP, |a| add_interval(a, 0, 1)),
    Function::scalar("+", &[INTERVAL, DATE], TIMESTAMP, |a| add_interval(a, 1, 0)),
    Function::scalar("+", &[TIMESTAMP, INTERVAL], TIMESTAMP, |a| add_interval(a, 0, 1)),
    Function::scalar("+", &[INTERVAL, TIMESTAMP], TIMESTAMP, |a| add_interval(a, 1, 0)),
    Function::scalar("+", &[TIMESTAMPTZ, INTERVAL], TIMESTAMPTZ, |a| add_interval(a, 0, 1)).stable(),
    Function::scalar("+", &[INTERVAL, TIMESTAMPTZ], TIMESTAMPTZ, |a| add_interval(a, 1, 0)).stable(),
    Function::scalar("+", &[TIME, INTERVAL], TIME, |a| add_to_time(&a[0], &a[1], 1)),
    Function::scalar("+", &[INTERVAL, TIME], TIME, |a| add_to_time(&a[1], &a[0], 1)),
    Function::scalar("+", &[INTERVAL, INTERVAL], INTERVAL, |a| combine(a, Interval::add)),
    Function::scalar("-", &[DATE, INT4], DATE, |a| add_days(&a[0], -a[1].as_int()?)),
    Function::scalar("-", &[DATE, DATE], INT4, date_difference),
    Function::scalar("-", &[DATE, INTERVAL], TIMESTAMP, subtract_interval),
    Function::scalar("-", &[TIMESTAMP, INTERVAL], TIMESTAMP, subtract_interval),
    Function::scalar("-", &[TIMESTAMPTZ, INTERVAL], TIMESTAMPTZ, subtract_interval).stable(),
    Function::scalar("-", &[TIMESTAMP, TIMESTAMP], INTERVAL, timestamp_difference),
    Function::scalar("-", &[TIMESTAMPTZ, TIMESTAMPTZ], INTERVAL, timestamp_difference),
    Function::scalar("-", &[TIME, INTERVAL], TIME, |a| add_to_time(&a[0], &a[1], -1)),
    Function::scalar("-", &[TIME, TIME], INTERVAL, time_difference),
    Function::scalar("-", &[INTERVAL, INTERVAL], INTERVAL, |a| combine(a, Interval::sub)),
    Function::scalar("-", &[INTERVAL], INTERVAL, |a| Ok(a[0].as_interval()?.neg()?.into())),
    Function::scalar("*", &[INTERVAL, FLOAT8], INTERVAL, |a| Ok(a[0].as_interval()?.mul(a[1].as_float()?)?.into())),
    Function::scalar("*", &[FLOAT8, INTERVAL], INTERVAL, |a| Ok(a[1].as_interval()?.mul(a[0].as_float()?)?.into())),
    Function::scalar("/", &[INTERVAL, FLOAT8], INTERVAL, |a| Ok(a[0].as_interval()?.div(a[1].as_float()?)?.into())),

    Function::scalar("now", &[], TIMESTAMPTZ, now).stable(),
    Function::scalar("transaction_timestamp", &[], TIMESTAMPTZ, now).stable(),
    Function::scalar("statement_timestamp", &[], TIMESTAMPTZ, |a| Ok(Datum::Timestamp(a.env.statement_time))).stable(),
    Function::scalar("clock_timestamp", &[], TIMESTAMPTZ, clock_timestamp).volatile(),
    Function::scalar("timeofday", &[], TEXT, time_of_day).volatile(),

    Function::scalar("extract", &[TEXT, DATE], NUMERIC, extract),
    Function::scalar("extract", &[TEXT, TIME], NUMERIC, extract),
    Function::scalar("extract", &[TEXT, TIMESTAMP], NUMERIC, extract),
    Function::scalar("extract", &[TEXT, TIMESTAMPTZ], NUMERIC, extract).stable(),
    Function::scalar("extract", &[TEXT, INTERVAL], NUMERIC, extract),
    Function::scalar("date_part", &[TEXT, DATE], FLOAT8, date_part),
    Function::scalar("date_part", &[TEXT, TIME], FLOAT8, date_part),
    Function::scalar("date_part", &[TEXT, TIMESTAMP], FLOAT8, date_part),
    Function::scalar("date_part", &[TEXT, TIMESTAMPTZ], FLOAT8, date_part).stable(),
    Function::scalar("date_part", &[TEXT, INTERVAL], FLOAT8, date_part),
    Function::scalar("date_trunc", &[TEXT, TIMESTAMP], TIMESTAMP, date_trunc),
    Function::scalar("date_trunc", &[TEXT, TIMESTAMPTZ], TIMESTAMPTZ, date_trunc).stable(),
    Function::scalar("date_trunc", &[TEXT, TIMESTAMPTZ, TEXT], TIMESTAMPTZ, date_trunc).stable(),
    Function::scalar("date_trunc", &[TEXT, INTERVAL], INTERVAL, date_trunc),
    Function::scalar("date_bin", &[INTERVAL, TIMESTAMP, TIMESTAMP], TIMESTAMP, date_bin),
    Function::scalar("date_bin", &[INTERVAL, TIMESTAMPTZ, TIMESTAMPTZ], TIMESTAMPTZ, date_bin),
    Function::scalar("age", &[TIMESTAMP, TIMESTAMP], INTERVAL, age),
    Function::scalar("age", &[TIMESTAMPTZ, TIMESTAMPTZ], INTERVAL, age).stable(),
    Function::scalar("age", &[TIMESTAMP], INTERVAL, age_today).stable(),
    Function::scalar("age", &[TIMESTAMPTZ], INTERVAL, age_today).stable(),
    Function::scalar("timezone", &[TEXT, TIMESTAMP], TIMESTAMPTZ, at_time_zone),
    Function::scalar("timezone", &[TEXT, TIMESTAMPTZ], TIMESTAMP, at_time_zone),
    Function::scalar("timezone", &[INTERVAL, TIMESTAMP], TIMESTAMPTZ, at_time_zone),
    Function::scalar("timezone", &[INTERVAL, TIMESTAMPTZ], TIMESTAMP, at_time_zone),
    Function::scalar("justify_days", &[INTERVAL], INTERVAL, |a| Ok(justify_days(a[0].as_interval()?)?.into())),
    Function::scalar("justify_hours", &[INTERVAL], INTERVAL, |a| Ok(justify_hours(a[0].as_interval()?)?.into())),
    Function::scalar("justify_interval", &[INTERVAL], INTERVAL, |a| Ok(justify_interval(a[0].as_interval()?)?.into())),
    Function::scalar("isfinite", &[DATE], BOOL, |a| Ok(is_finite_date(a[0].as_date()?).into())),
    Function::scalar("isfinite", &[TIMESTAMP], BOOL, |a| Ok(is_finite_timestamp(a[0].as_timestamp()?).into())),
    Function::scalar("isfinite", &[TIMESTAMPTZ], BOOL, |a| Ok(is_finite_timestamp(a[0].as_timestamp()?).into())),
    Function::scalar("isfinite", &[INTERVAL], BOOL, |_| Ok(true.into())),
    Function::set("generate_series", &[TIMESTAMP, TIMESTAMP, INTERVAL], TIMESTAMP, series),
    Function::set("generate_series", &[TIMESTAMPTZ, TIMESTAMPTZ, INTERVAL], TIMESTAMPTZ, series).stable(),

    overlaps_for(&[TIME, TIME, TIME, TIME]),
    overlaps_for(&[TIME, INTERVAL, TIME, TIME]),
    overlaps_for(&[TIME, TIME, TIME, INTERVAL]),
    overlaps_for(&[TIME, INTERVAL, TIME, INTERVAL]),
    overlaps_for(&[TIMESTAMP, TIMESTAMP, TIMESTAMP, TIMESTAMP]),
    overlaps_for(&[TIMESTAMP, INTERVAL, TIMESTAMP, TIMESTAMP]),
    overlaps_for(&[TIMESTAMP, TIMESTAMP, TIMESTAMP, INTERVAL]),
    overlaps_for(&[TIMESTAMP, INTERVAL, TIMESTAMP, INTERVAL]),
    overlaps_for(&[TIMESTAMPTZ, TIMESTAMPTZ, TIMESTAMPTZ, TIMESTAMPTZ]),
    overlaps_for(&[TIMESTAMPTZ, INTERVAL, TIMESTAMPTZ, TIMESTAMPTZ]).stable(),
    overlaps_for(&[TIMESTAMPTZ, TIMESTAMPTZ, TIMESTAMPTZ, INTERVAL]).stable(),
    overlaps_for(&[TIMESTAMPTZ, INTERVAL, TIMESTAMPTZ, INTERVAL]).stable(),

    Function::scalar("make_date", &[INT4, INT4, INT4], DATE, make_date),
    Function::scalar("make_time", &[INT4, INT4, FLOAT8], TIME, make_time),
    Function::scalar("make_timestamp", &[INT4, INT4, INT4, INT4, INT4, FLOAT8], TIMESTAMP, make_timestamp),
    make_timestamptz_for(&[INT4, INT4, INT4, INT4, INT4, FLOAT8]),
    make_timestamptz_for(&[INT4, INT4, INT4, INT4, INT4, FLOAT8, TEXT]),
    Function::scalar("make_interval", &[], INTERVAL, make_interval),
    Function::scalar("make_interval", &[INT4], INTERVAL, make_interval),
    Function::scalar("make_interval", &[INT4; 2], INTERVAL, make_interval),
    Function::scalar("make_interval", &[INT4; 3], INTERVAL, make_interval),
    Function::scalar("make_interval", &[INT4; 4], INTERVAL, make_interval),
    Function::scalar("make_interval", &[INT4; 5], INTERVAL, make_interval),
    Function::scalar("make_interval", &[INT4; 6], INTERVAL, make_interval),
    Function::scalar("make_interval", &[INT4, INT4, INT4, INT4, INT4, INT4, FLOAT8], INTERVAL, make_interval),
    Function::scalar("to_timestamp", &[FLOAT8], TIMESTAMPTZ, from_epoch),

    Function::scalar("to_char", &[TIMESTAMP, TEXT], TEXT, format::to_char).stable(),
    Function::scalar("to_char", &[TIMESTAMPTZ, TEXT], TEXT, format::to_char).stable(),
    Function::scalar("to_char", &[INTERVAL, TEXT], TEXT, format::to_char).stable(),
    Function::scalar("to_date", &[TEXT, TEXT], DATE, format::to_date).stable(),
    Function::scalar("to_timestamp", &[TEXT, TEXT], TIMESTAMPTZ, format::to_timestamp).stable(),
];

const fn overlaps_for(parameters: &'static [Declared]) -> Function {
    Function::scalar("overlaps", parameters, BOOL, overlaps).called_on_null()
}

const fn make_timestamptz_for(parameters: &'static [Declared]) -> Function {
    Function::scalar("make_timestamptz", parameters, TIMESTAMPTZ, make_timestamptz).stable()
}

/// Returns the session's zone if the argument at `position` is a `timestamptz`, and UTC otherwise.
fn zone(args: Args<'_>, position: usize) -> &TimeZone {
    datetime::zone_of(args.types[position].base, args.env)
}

fn now(args: Args<'_>) -> Result<Datum> {
    Ok(Datum::Timestamp(args.env.transaction_time))
}

fn clock_timestamp(args: Args<'_>) -> Result<Datum> {
    Ok(Datum::Timestamp((args.env.clock.physical().wall / 1000) as i64))
}

fn time_of_day(args: Args<'_>) -> Result<Datum> {
    let values = [clock_timestamp(args)?, "Dy Mon DD HH24:MI:SS.US YYYY TZ".into()];
    format::to_char(Args { values: &values, types: &[Type::TIMESTAMPTZ, Type::TEXT], ..args })
}

fn combine(args: Args<'_>, operation: fn(Interval, Interval) -> Result<Interval>) -> Result<Datum> {
    operation(args[0].as_interval()?, args[1].as_interval()?).map(Datum::Interval)
}

fn time_difference(args: Args<'_>) -> Result<Datum> {
    Ok(Interval::from_micros(args[0].as_time()? - args[1].as_time()?).into())
}

/// Returns the zone that the first argument names, or gives as an interval.
fn zone_argument(args: Args<'_>) -> Result<TimeZone> {
    Ok(match &args[0] {
        Datum::Interval(Interval { months: 0, days: 0, micros }) => {
            let seconds = i32::try_from(micros / SECOND);
            TimeZone::fixed(seconds.map_err(|_| error!(DATETIME_FIELD_OVERFLOW, "timestamp out of range"))?.into())
        }
        offset @ Datum::Interval(_) => {
            let mut text = String::new();
            datetime::write_text(offset, BaseType::Interval, args.env, &mut text)?;
            return Err(error!(
                INVALID_PARAMETER_VALUE,
                "interval time zone \"{text}\" must not include months or days"
            ));
        }
        name => TimeZone::lookup(name.as_str()?)?,
    })
}

/// Computes `args[1] AT TIME ZONE args[0]`.
fn at_time_zone(args: Args<'_>) -> Result<Datum> {
    if !is_finite_timestamp(args[1].as_timestamp()?) {
        return Ok(args[1].clone());
    }
    let (zone, utc) = (zone_argument(args)?, TimeZone::utc());
    let (from, to) = if args.types[1].base == BaseType::Timestamptz { (&zone, utc) } else { (utc, &zone) };
    from.reinterpret(args[1].as_timestamp()?, to).map(Datum::Timestamp)
}
