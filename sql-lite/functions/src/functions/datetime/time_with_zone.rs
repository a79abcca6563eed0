//! The functions and operators for `timetz`.

use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::datetime::{DAY, SECOND, checked_timestamp, is_finite_date, midnight, with_offset};
use flotilla_sql_types::value::{Datum, TimeWithZone, TimeZone};

use super::fields::{date_part, extract};
use super::{add_to_time, overlaps_for, zone_argument};
use crate::functions::declared::*;
use crate::functions::{Args, Function};

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    Function::scalar("+", &[DATE, TIMETZ], TIMESTAMPTZ, |args| on_date(&args[1], &args[0])),
    Function::scalar("+", &[TIMETZ, DATE], TIMESTAMPTZ, |args| on_date(&args[0], &args[1])),
    Function::scalar("+", &[TIMETZ, INTERVAL], TIMETZ, |args| add(&args[0], &args[1], 1)),
    Function::scalar("+", &[INTERVAL, TIMETZ], TIMETZ, |args| add(&args[1], &args[0], 1)),
    Function::scalar("-", &[TIMETZ, INTERVAL], TIMETZ, |args| add(&args[0], &args[1], -1)),
    Function::scalar("extract", &[TEXT, TIMETZ], NUMERIC, extract),
    Function::scalar("date_part", &[TEXT, TIMETZ], FLOAT8, date_part),
    Function::scalar("timezone", &[TEXT, TIMETZ], TIMETZ, at_time_zone).stable(),
    Function::scalar("timezone", &[INTERVAL, TIMETZ], TIMETZ, at_time_zone),
    overlaps_for(&[TIMETZ, TIMETZ, TIMETZ, TIMETZ]),
];

fn on_date(time: &Datum, date: &Datum) -> Result<Datum> {
    let (time, days) = (time.as_time_with_zone()?, date.as_date()?);
    if !is_finite_date(days) {
        return midnight(days, TimeZone::utc()).map(Datum::Timestamp);
    }
    checked_timestamp(i128::from(days) * i128::from(DAY) + i128::from(time.utc_micros())).map(Datum::Timestamp)
}

/// Adds `sign` times an interval, and keeps the offset.
fn add(time: &Datum, interval: &Datum, sign: i64) -> Result<Datum> {
    let time = time.as_time_with_zone()?;
    Ok(TimeWithZone { micros: add_to_time(&Datum::Time(time.micros), interval, sign)?.as_time()?, ..time }.into())
}

/// Converts to the offset that a zone has at the start of the transaction.
fn at_time_zone(args: Args<'_>) -> Result<Datum> {
    let offset = zone_argument(args)?.offset(args.env.transaction_time);
    with_offset((args[1].as_time_with_zone()?.utc_micros() + offset * SECOND).rem_euclid(DAY), offset)
}
