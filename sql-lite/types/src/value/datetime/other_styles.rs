//! The rarer output formats that `DateStyle` and `IntervalStyle` select (PostgreSQL manual, sections 8.5.2 and 8.5.5).
//! Writing to a `String` cannot fail, so those results are ignored.

use std::fmt::Write;

use super::output::write_time;
use super::{Date, HOUR, Interval, Local, MINUTE, MONTH_NAMES, SECOND, TimeZone, WEEKDAY_NAMES};
use crate::value::{DateFormat, DateOrder, TextStyle};

/// Appends a date in a format other than ISO's.
pub(super) fn write_date(date: Date, style: TextStyle, out: &mut String) {
    write_numbers(date, style, out);
    write_era(date, out);
}

/// Appends a finite timestamp in a format other than ISO's. `zone` is `None` for a type without a time zone.
pub(super) fn write_timestamp(at: i64, zone: Option<&TimeZone>, style: TextStyle, out: &mut String) {
    let local = Local::at(at, zone.map_or(0, |zone| zone.offset(at)));
    let date = local.date();
    if style.date_format == DateFormat::Postgres {
        let weekday = &WEEKDAY_NAMES[local.weekday() as usize][..3];
        let (month, day) = (&MONTH_NAMES[date.month as usize - 1][..3], date.day);
        let _ = match style.date_order {
            DateOrder::Dmy => write!(out, "{weekday} {day:02} {month} "),
            DateOrder::Mdy | DateOrder::Ymd => write!(out, "{weekday} {month} {day:02} "),
        };
        write_time(local.time, out);
        let _ = write!(out, " {:04}", date.year_of_era());
    } else {
        write_numbers(date, style, out);
        out.push(' ');
        write_time(local.time, out);
    }
    if let Some(zone) = zone {
        let _ = write!(out, " {}", zone.abbreviation(at));
    }
    write_era(date, out);
}

fn write_numbers(date: Date, style: TextStyle, out: &mut String) {
    let separator = match style.date_format {
        DateFormat::German => '.',
        DateFormat::Sql => '/',
        DateFormat::Postgres | DateFormat::Iso => '-',
    };
    let is_day_first = style.date_order == DateOrder::Dmy || style.date_format == DateFormat::German;
    let (first, second) = if is_day_first { (date.day, date.month) } else { (date.month, date.day) };
    let _ = write!(out, "{first:02}{separator}{second:02}{separator}{:04}", date.year_of_era());
}

fn write_era(date: Date, out: &mut String) {
    if date.year <= 0 {
        out.push_str(" BC");
    }
}

/// Appends the style `postgres_verbose`. If the first part is negative, all are negated and `ago` follows.
pub(super) fn write_verbose_interval(Interval { months, days, micros }: Interval, out: &mut String) {
    let (months, days) = (i64::from(months), i64::from(days));
    let Some(sign) = [months, days, micros].into_iter().map(i64::signum).find(|sign| *sign != 0) else {
        return out.push_str("@ 0");
    };
    out.push('@');
    let (hours, minutes) = (micros / HOUR, micros / MINUTE % 60);
    for (count, unit) in [(months / 12, "year"), (months % 12, "mon"), (days, "day"), (hours, "hour"), (minutes, "min")]
    {
        if count != 0 {
            let _ = write!(out, " {} {unit}{}", count * sign, if count * sign == 1 { "" } else { "s" });
        }
    }
    let rest = micros % MINUTE * sign;
    if rest != 0 {
        // A number with eight digits is printed exactly.
        let _ = write!(out, " {} sec{}", rest as f64 / 1e6, if rest.abs() == SECOND { "" } else { "s" });
    }
    if sign < 0 {
        out.push_str(" ago");
    }
}

/// Appends the style `sql_standard`. The standard has only intervals of months, and intervals of days and time, each
/// with one sign. Any other value has all three parts, each with its own sign.
pub(super) fn write_standard_interval(Interval { months, days, micros }: Interval, out: &mut String) {
    let (months, days) = (i64::from(months), i64::from(days));
    let write_months = |out: &mut String| {
        let _ = write!(out, "{}-{}", months.abs() / 12, months.abs() % 12);
    };
    let write_clock = |out: &mut String| {
        let start = out.len();
        write_time(micros, out);
        if out[start..].starts_with('0') {
            out.remove(start);
        }
    };
    if (months != 0 && (days, micros) != (0, 0)) || days.signum() * micros.signum() < 0 {
        out.push(if months < 0 { '-' } else { '+' });
        write_months(out);
        let _ = write!(out, " {days:+} {}", if micros < 0 { '-' } else { '+' });
        return write_clock(out);
    }
    if months < 0 || days < 0 || micros < 0 {
        out.push('-');
    }
    match (months, days, micros) {
        (0, 0, 0) => out.push('0'),
        (0, 0, _) => write_clock(out),
        (0, _, _) => {
            let _ = write!(out, "{} ", days.abs());
            write_clock(out);
        }
        _ => write_months(out),
    }
}
