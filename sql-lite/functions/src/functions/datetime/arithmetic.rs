//! Sums, differences and series of dates and times.

use std::cmp::Ordering;

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::datetime::{
    DAY, Local, checked_date, checked_timestamp, is_finite_date, is_finite_timestamp, midnight,
};
use flotilla_sql_types::value::{Datum, FormatContext, Interval, TimeZone};

use super::zone;
use crate::functions::{Args, RowSet};

const WIDE_DAY: i128 = DAY as i128;

pub(super) fn add_days(date: &Datum, days: i64) -> Result<Datum> {
    let date = date.as_date()?;
    Ok(Datum::Date(if is_finite_date(date) { checked_date(i64::from(date) + days)? } else { date }))
}

pub(super) fn add_time(date: &Datum, time: &Datum) -> Result<Datum> {
    shift(date, Interval::from_micros(time.as_time()?), TimeZone::utc())
}

/// Adds the arguments at the positions `point` and `interval`.
pub(super) fn add_interval(args: Args<'_>, point: usize, interval: usize) -> Result<Datum> {
    shift(&args[point], args[interval].as_interval()?, zone(args, point))
}

pub(super) fn subtract_interval(args: Args<'_>) -> Result<Datum> {
    shift(&args[0], args[1].as_interval()?.neg()?, zone(args, 0))
}

/// Adds an interval to a date or a timestamp.
fn shift(point: &Datum, interval: Interval, zone: &TimeZone) -> Result<Datum> {
    let at = if let Datum::Date(days) = point { midnight(*days, zone)? } else { point.as_timestamp()? };
    interval.add_to(at, zone).map(Datum::Timestamp)
}

/// Adds `sign` times an interval to a time, which wraps around at midnight.
pub(super) fn add_to_time(time: &Datum, interval: &Datum, sign: i64) -> Result<Datum> {
    Ok(Datum::Time((time.as_time()? + sign * (interval.as_interval()?.micros % DAY)).rem_euclid(DAY)))
}

pub(super) fn date_difference(args: Args<'_>) -> Result<Datum> {
    let (a, b) = (args[0].as_date()?, args[1].as_date()?);
    if !(is_finite_date(a) && is_finite_date(b)) {
        return Err(error!(DATETIME_FIELD_OVERFLOW, "cannot subtract infinite dates"));
    }
    Ok(Datum::Int(i64::from(a) - i64::from(b)))
}

pub(super) fn timestamp_difference(args: Args<'_>) -> Result<Datum> {
    let (a, b) = (args[0].as_timestamp()?, args[1].as_timestamp()?);
    if !(is_finite_timestamp(a) && is_finite_timestamp(b)) {
        return Err(error!(DATETIME_FIELD_OVERFLOW, "cannot subtract infinite timestamps"));
    }
    // PostgreSQL 15 returns a meaningless interval after this overflow. Later versions fail with the same error.
    let micros = i128::from(a.checked_sub(b).ok_or_else(|| error!(DATETIME_FIELD_OVERFLOW, "interval out of range"))?);
    Ok(Interval::checked(0, micros / WIDE_DAY, micros % WIDE_DAY)?.into())
}

pub(super) fn age(args: Args<'_>) -> Result<Datum> {
    calendar_difference(args[0].as_timestamp()?, args[1].as_timestamp()?, zone(args, 0))
}

pub(super) fn age_today(args: Args<'_>) -> Result<Datum> {
    let today = Local { time: 0, ..args.env.time_zone().local(args.env.transaction_time) };
    let zone = zone(args, 0);
    calendar_difference(zone.timestamp(today)?, args[0].as_timestamp()?, zone)
}

/// Subtracts field by field. A borrowed month has as many days as the month of the earlier timestamp.
fn calendar_difference(a: i64, b: i64, zone: &TimeZone) -> Result<Datum> {
    let later = zone.local(checked_timestamp(a.max(b).into())?);
    let earlier = zone.local(checked_timestamp(a.min(b).into())?);
    let (to, from) = (later.date(), earlier.date());
    let micros = later.time - earlier.time;
    let days = to.day - from.day + micros.div_euclid(DAY);
    let months = (to.year - from.year) * 12 + to.month - from.month + days.div_euclid(from.month_length());
    let age =
        Interval::checked(months.into(), days.rem_euclid(from.month_length()).into(), micros.rem_euclid(DAY).into())?;
    Ok(if a < b { age.neg()? } else { age }.into())
}

pub(super) fn justify_hours(interval: Interval) -> Result<Interval> {
    let (months, days, micros) = interval.parts();
    let total = days * WIDE_DAY + micros;
    Interval::checked(months, total / WIDE_DAY, total % WIDE_DAY)
}

pub(super) fn justify_days(interval: Interval) -> Result<Interval> {
    let (months, days, micros) = interval.parts();
    let total = months * 30 + days;
    Interval::checked(total / 30, total % 30, micros)
}

pub(super) fn justify_interval(interval: Interval) -> Result<Interval> {
    let total = interval.total_micros();
    Interval::checked(total / WIDE_DAY / 30, total / WIDE_DAY % 30, total % WIDE_DAY)
}

pub(super) fn date_bin(args: Args<'_>) -> Result<Datum> {
    let (stride, at, origin) = (args[0].as_interval()?, args[1].as_timestamp()?, args[2].as_timestamp()?);
    if !is_finite_timestamp(at) {
        return Ok(Datum::Timestamp(at));
    }
    if !is_finite_timestamp(origin) {
        return Err(error!(DATETIME_FIELD_OVERFLOW, "origin out of range"));
    }
    if stride.months != 0 {
        return Err(error!(
            FEATURE_NOT_SUPPORTED,
            "timestamps cannot be binned into intervals containing months or years"
        ));
    }
    if stride.total_micros() <= 0 {
        return Err(error!(DATETIME_FIELD_OVERFLOW, "stride must be greater than zero"));
    }
    let excess = (i128::from(at) - i128::from(origin)).rem_euclid(stride.total_micros());
    checked_timestamp(i128::from(at) - excess).map(Datum::Timestamp)
}

/// Computes `(a, b) OVERLAPS (c, d)`. A period includes its start and excludes its end, unless they are equal.
pub(super) fn overlaps(args: Args<'_>) -> Result<Datum> {
    let (a, b) = (period(args, 0)?, period(args, 2)?);
    let ((first_start, first_end), (second_start, second_end)) = if a.0 <= b.0 { (a, b) } else { (b, a) };
    Ok(if first_end.is_null() || second_start.is_null() {
        Datum::Null
    } else if first_start < second_start && second_start < first_end {
        true.into()
    } else if second_end.is_null() {
        Datum::Null
    } else {
        (first_start == second_start).into()
    })
}

/// Returns the ends of the period whose arguments start at `position`, in order. NULL sorts last.
fn period(args: Args<'_>, position: usize) -> Result<(Datum, Datum)> {
    let start = args[position].clone();
    let end = match (&start, &args[position + 1]) {
        (Datum::Null, Datum::Interval(_)) => Datum::Null,
        (Datum::Time(_), length @ Datum::Interval(_)) => add_to_time(&start, length, 1)?,
        (_, Datum::Interval(length)) => shift(&start, *length, zone(args, position))?,
        (_, end) => end.clone(),
    };
    Ok(if start <= end { (start, end) } else { (end, start) })
}

pub(super) fn series(args: Args<'_>) -> Result<RowSet> {
    let (start, stop, step) = (args[0].as_timestamp()?, args[1].as_timestamp()?, args[2].as_interval()?);
    let direction = step.total_micros().cmp(&0);
    if direction == Ordering::Equal {
        return Err(error!(INVALID_PARAMETER_VALUE, "step size cannot equal zero"));
    }
    let zone = zone(args, 0).clone();
    let all = std::iter::successors(Some(Ok(start)), move |at| at.as_ref().ok().map(|at| step.add_to(*at, &zone)));
    let within = all.take_while(move |at| !at.as_ref().is_ok_and(|at| at.cmp(&stop) == direction));
    Ok(Box::new(within.map(|at| at.map(Datum::Timestamp))))
}
