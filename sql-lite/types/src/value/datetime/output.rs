//! The text output of dates, times and intervals. Writing to a `String` cannot fail, so those results are ignored.

use std::fmt::Write;

use super::{Date, HOUR, Interval, Local, MINUTE, SECOND, not_temporal, other_styles};
use crate::error::Result;
use crate::value::{BaseType, DateFormat, Datum, FormatContext, IntervalStyle};

pub fn write_text(value: &Datum, ty: BaseType, context: &dyn FormatContext, out: &mut String) -> Result<()> {
    write_value(value, ty, context, false, out)
}

/// Appends the ISO 8601 form that JSON uses, without quotes.
pub fn write_iso(value: &Datum, ty: BaseType, context: &dyn FormatContext, out: &mut String) -> Result<()> {
    write_value(value, ty, context, true, out)
}

fn write_value(value: &Datum, ty: BaseType, context: &dyn FormatContext, iso: bool, out: &mut String) -> Result<()> {
    let style = context.style();
    let has_other_format = !iso && style.date_format != DateFormat::Iso;
    match *value {
        Datum::Date(i32::MIN) | Datum::Timestamp(i64::MIN) => out.push_str("-infinity"),
        Datum::Date(i32::MAX) | Datum::Timestamp(i64::MAX) => out.push_str("infinity"),
        Datum::Date(days) if has_other_format => other_styles::write_date(Date::from_days(days.into()), style, out),
        Datum::Timestamp(at) if has_other_format => {
            other_styles::write_timestamp(at, (ty == BaseType::Timestamptz).then(|| context.time_zone()), style, out);
        }
        Datum::Date(days) => write_date(Date::from_days(days.into()), out, |_| {}),
        Datum::Time(time) => write_time(time, out),
        Datum::TimeWithZone(time) => {
            write_time(time.micros, out);
            write_offset(time.offset.into(), false, out);
        }
        Datum::Timestamp(at) => {
            let offset = (ty == BaseType::Timestamptz).then(|| context.time_zone().offset(at));
            let local = Local::at(at, offset.unwrap_or(0));
            write_date(local.date(), out, |out| {
                out.push(if iso { 'T' } else { ' ' });
                write_time(local.time, out);
                if let Some(offset) = offset {
                    write_offset(offset, iso, out);
                }
            });
        }
        Datum::Interval(interval) => match style.interval {
            IntervalStyle::Postgres => write_interval(interval, out),
            IntervalStyle::PostgresVerbose => other_styles::write_verbose_interval(interval, out),
            IntervalStyle::SqlStandard => other_styles::write_standard_interval(interval, out),
            IntervalStyle::Iso8601 => write_iso_interval(interval, out),
        },
        _ => return Err(not_temporal()),
    }
    Ok(())
}

/// Appends a date, with whatever `time` appends before the era.
fn write_date(date: Date, out: &mut String, time: impl FnOnce(&mut String)) {
    let _ = write!(out, "{:04}-{:02}-{:02}", date.year_of_era(), date.month, date.day);
    time(out);
    if date.year <= 0 {
        out.push_str(" BC");
    }
}

/// Appends a time without its sign.
pub(super) fn write_time(micros: i64, out: &mut String) {
    let [hours, minutes, seconds, fraction] =
        [micros / HOUR, micros / MINUTE % 60, micros / SECOND % 60, micros % SECOND].map(i64::abs);
    let _ = write!(out, "{hours:02}:{minutes:02}:{seconds:02}");
    if fraction != 0 {
        let _ = write!(out, ".{fraction:06}");
        out.truncate(out.trim_end_matches('0').len());
    }
}

/// Appends an offset that is given in seconds east of UTC. Zero minutes are left out, unless `with_minutes` is set.
pub(crate) fn write_offset(offset: i64, with_minutes: bool, out: &mut String) {
    let seconds = offset.abs();
    let _ = write!(out, "{}{:02}", if offset < 0 { '-' } else { '+' }, seconds / 3600);
    if with_minutes || seconds % 3600 != 0 {
        let _ = write!(out, ":{:02}", seconds / 60 % 60);
    }
    if seconds % 60 != 0 {
        let _ = write!(out, ":{:02}", seconds % 60);
    }
}

/// Appends the parts that are not zero. A positive part that follows a negative one has an explicit sign.
fn write_interval(interval: Interval, out: &mut String) {
    let separator = |previous: i32, is_positive: bool| match previous {
        0 => "",
        ..0 if is_positive => " +",
        _ => " ",
    };
    let mut previous = 0;
    for (count, unit) in [(interval.months / 12, "year"), (interval.months % 12, "mon"), (interval.days, "day")] {
        if count != 0 {
            let _ =
                write!(out, "{}{count} {unit}{}", separator(previous, count > 0), if count == 1 { "" } else { "s" });
            previous = count;
        }
    }
    if interval.micros != 0 || previous == 0 {
        out.push_str(separator(previous, interval.micros > 0));
        if interval.micros < 0 {
            out.push('-');
        }
        write_time(interval.micros, out);
    }
}

/// Appends ISO 8601's "format with designators", such as `P1Y2DT3.5S`. Each part has its own sign.
fn write_iso_interval(Interval { months, days, micros }: Interval, out: &mut String) {
    let write_parts = |parts: &[(i64, char)], out: &mut String| {
        out.extend(parts.iter().filter(|(count, _)| *count != 0).map(|(count, unit)| format!("{count}{unit}")));
    };
    out.push('P');
    write_parts(&[((months / 12).into(), 'Y'), ((months % 12).into(), 'M'), (days.into(), 'D')], out);
    if micros == 0 && (months, days) != (0, 0) {
        return;
    }
    out.push('T');
    let (minutes, rest) = (micros / 60_000_000, micros % 60_000_000);
    write_parts(&[(minutes / 60, 'H'), (minutes % 60, 'M')], out);
    if rest != 0 || minutes == 0 {
        // A number with eight digits is printed exactly.
        let _ = write!(out, "{}S", rest as f64 / 1e6);
    }
}
