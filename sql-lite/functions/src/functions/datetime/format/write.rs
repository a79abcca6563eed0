//! Formats a timestamp or an interval according to a template.

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::datetime::{
    Date, HOUR, JULIAN_DAY_OF_EPOCH, Local, MINUTE, MONTH_NAMES, SECOND, WEEKDAY_NAMES, is_finite_timestamp, zone_of,
};
use flotilla_sql_types::value::{BaseType, Datum};

use super::{Field, Item, Pattern, ROMAN_MONTHS, parse_template};
use crate::functions::Args;

/// The value to format. For an interval, `date` holds its years, months and days.
struct Subject {
    date: Date,
    time: i64,
    /// `None` for an interval.
    local: Option<Local>,
    offset: i64,
    zone_name: String,
}

pub(crate) fn to_char(args: Args<'_>) -> Result<Datum> {
    let (template, ty) = (args[1].as_str()?, args.types[0].base);
    let subject = match args[0] {
        _ if template.is_empty() => return Ok(Datum::Null),
        Datum::Timestamp(at) if !is_finite_timestamp(at) => return Ok(Datum::Null),
        Datum::Timestamp(at) => {
            let zone = zone_of(ty, args.env);
            let zone_name = if ty == BaseType::Timestamptz { zone.abbreviation(at) } else { String::new() };
            let local = zone.local(at);
            Subject { date: local.date(), time: local.time, local: Some(local), offset: zone.offset(at), zone_name }
        }
        _ => {
            let interval = args[0].as_interval()?;
            let months = i64::from(interval.months);
            let date = Date { year: months / 12, month: months % 12, day: interval.days.into() };
            Subject { date, time: interval.micros, local: None, offset: 0, zone_name: String::new() }
        }
    };
    let mut out = String::new();
    for item in parse_template(template)? {
        match item {
            Item::Literal(literal) | Item::Separator(literal) => out.push(literal),
            Item::Pattern(pattern) => subject.write(&pattern, &mut out)?,
        }
    }
    Ok(out.into())
}

impl Subject {
    fn write(&self, pattern: &Pattern<'_>, out: &mut String) -> Result<()> {
        let month_name = || self.local().map(|_| MONTH_NAMES[self.date.month as usize - 1]);
        let weekday_name = || self.local().map(|local| WEEKDAY_NAMES[local.weekday() as usize]);
        match pattern.field {
            Field::MonthName => write_name(month_name()?, pattern, out),
            Field::ShortMonthName => write_name(&month_name()?[..3], pattern, out),
            Field::WeekdayName => write_name(weekday_name()?, pattern, out),
            Field::ShortWeekdayName => write_name(&weekday_name()?[..3], pattern, out),
            Field::Meridiem => write_name(pattern.words()[usize::from(self.time / HOUR % 24 >= 12)], pattern, out),
            Field::Era => write_name(pattern.words()[usize::from(self.local()?.date().year <= 0)], pattern, out),
            Field::RomanMonth => self.write_roman_month(pattern, out),
            Field::ZoneName => self.local().map(|_| self.write_zone_name(pattern, out))?,
            Field::Offset | Field::OffsetHour => {
                self.local()?;
                let (sign, seconds) = (if self.offset < 0 { '-' } else { '+' }, self.offset.abs());
                let width = if pattern.is_padded || pattern.field == Field::OffsetHour { 2 } else { 0 };
                out.push_str(&format!("{sign}{:0width$}", seconds / 3600));
                if pattern.field == Field::Offset && seconds % 3600 != 0 {
                    out.push_str(&format!(":{:02}", seconds / 60 % 60));
                }
            }
            Field::Quarter if self.date.month == 0 => {}
            Field::IsoYear | Field::IsoWeek | Field::IsoDayOfYear | Field::Julian if self.local.is_none() => {
                return Err(SqlError::unsupported(format_args!("the pattern {} for an interval", pattern.spelling)));
            }
            Field::Hour12 if self.time <= -HOUR && self.time / HOUR % 12 == 0 => {
                // The twelve is padded as if it had a sign.
                write_number(12, &Pattern { width: 3, ..*pattern }, out);
            }
            Field::Exact => {}
            _ => write_number(self.number(pattern)?, pattern, out),
        }
        Ok(())
    }

    /// Whole years of an interval show as December, or as January if they are negative.
    fn write_roman_month(&self, pattern: &Pattern<'_>, out: &mut String) {
        let index = match (self.date.year.signum(), self.date.month) {
            (0, 0) => return,
            (-1, 0) => 0,
            (_, month @ 1..) => month - 1,
            (_, month) => (month + 12).min(11),
        };
        write_name(ROMAN_MONTHS[index as usize], pattern, out);
    }

    fn write_zone_name(&self, pattern: &Pattern<'_>, out: &mut String) {
        out.push_str(&if pattern.spelling == "tz" { self.zone_name.to_lowercase() } else { self.zone_name.clone() });
    }

    /// Returns the local time, for a pattern that needs a calendar date.
    fn local(&self) -> Result<Local> {
        self.local.ok_or_else(|| {
            error!(INVALID_DATETIME_FORMAT, "invalid format specification for an interval value")
                .with_hint("Intervals are not tied to specific calendar dates.")
        })
    }

    fn number(&self, pattern: &Pattern<'_>) -> Result<i64> {
        let Self { date, time, .. } = *self;
        let last_digits = |year: i64| if pattern.width < 4 { year % 10_i64.pow(pattern.width as u32) } else { year };
        let day_of_year =
            || if self.local.is_some() { date.day_of_year() } else { (date.year * 12 + date.month) * 30 + date.day };
        Ok(match pattern.field {
            Field::Year | Field::GroupedYear => {
                last_digits(if self.local.is_some() { date.year_of_era() } else { date.year })
            }
            Field::IsoYear => last_digits(Date::new_year(self.local()?.iso_week().0).year_of_era()),
            Field::Century if self.local.is_some() => date.period(100),
            Field::Century => date.year / 100,
            Field::Quarter => (date.month - 1) / 3 + 1,
            Field::Month => date.month,
            Field::WeekOfYear => (day_of_year() - 1) / 7 + 1,
            Field::WeekOfMonth => (date.day - 1) / 7 + 1,
            Field::IsoWeek => self.local()?.iso_week().1,
            Field::Day => date.day,
            Field::DayOfYear => day_of_year(),
            Field::IsoDayOfYear => (self.local()?.iso_week().1 - 1) * 7 + self.local()?.iso_weekday(),
            Field::Weekday => self.local()?.weekday() + 1,
            Field::IsoWeekday => self.local()?.iso_weekday(),
            Field::Julian => self.local()?.days + JULIAN_DAY_OF_EPOCH,
            Field::Hour24 => time / HOUR,
            Field::Hour12 if time / HOUR % 12 == 0 => 12,
            Field::Hour12 => time / HOUR % 12,
            Field::Minute => time / MINUTE % 60,
            Field::Second => time / SECOND % 60,
            Field::SecondOfDay => time / SECOND,
            Field::Millisecond | Field::Microsecond | Field::Fraction => {
                time % SECOND / 10_i64.pow(6 - pattern.width as u32)
            }
            Field::OffsetMinute => self.local().map(|_| self.offset.abs() / 60 % 60)?,
            _ => return Err(SqlError::internal(format_args!("the pattern {} is not a number", pattern.spelling))),
        })
    }
}

/// Appends `word` in the case of `model`. If that has both cases, so has the result.
fn write_in_case(word: &str, model: &str, out: &mut String) {
    let start = out.len();
    out.push_str(word);
    if !model.contains(|c: char| c.is_ascii_lowercase()) {
        out[start..].make_ascii_uppercase();
    } else if !model.contains(|c: char| c.is_ascii_uppercase()) {
        out[start..].make_ascii_lowercase();
    }
}

fn write_name(name: &str, pattern: &Pattern<'_>, out: &mut String) {
    write_in_case(name, pattern.spelling, out);
    if pattern.is_padded && !(pattern.is_localized && pattern.field != Field::RomanMonth) {
        out.extend(std::iter::repeat_n(' ', pattern.width.saturating_sub(name.len())));
    }
}

fn write_number(number: i64, pattern: &Pattern<'_>, out: &mut String) {
    let width = match pattern.field {
        // The leading zeros of a fraction are significant.
        Field::Millisecond | Field::Microsecond | Field::Fraction | Field::OffsetMinute => pattern.width,
        Field::SecondOfDay => 0,
        _ if !pattern.is_padded => 0,
        // In these fields, a minus sign takes the place of a digit.
        Field::Day | Field::DayOfYear | Field::WeekOfYear => pattern.width,
        _ => pattern.width + usize::from(number < 0),
    };
    out.push_str(&match pattern.field {
        Field::GroupedYear => format!("{},{:03}", number / 1000, number % 1000),
        _ => format!("{number:0width$}"),
    });
    if let Some(model) = pattern.ordinal.filter(|_| pattern.field.has_ordinal()) {
        let suffix = match (number.abs() % 100, number.abs() % 10) {
            (11..=13, _) | (_, 0 | 4..) => "th",
            (_, 1) => "st",
            (_, 2) => "nd",
            _ => "rd",
        };
        write_in_case(suffix, model, out);
    }
}
