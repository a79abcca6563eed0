//! Parses a date or a timestamp according to a template.
//!
//! As in PostgreSQL, the match is loose. Spaces around fields are skipped, a separator in the template matches any
//! separator or none, and fields that the text lacks keep their lowest value.

use super::{Field, Item, Pattern, parse_template};
use crate::error::{Result, SqlError, error};
use crate::functions::Args;
use crate::value::datetime::{
    Date, HOUR, JULIAN_DAY_OF_EPOCH, Local, MINUTE, MONTH_NAMES, SECOND, WEEKDAY_NAMES, checked_date,
};
use crate::value::{Datum, FormatContext, TimeZone};

pub(crate) fn to_date(args: Args<'_>) -> Result<Datum> {
    let text = args[0].as_str()?;
    let local = Fields::read(text, args[1].as_str()?)?.local(text)?;
    let days =
        checked_date(local.days).map_err(|_| error!(DATETIME_FIELD_OVERFLOW, "date out of range: \"{text}\""))?;
    Ok(Datum::Date(days))
}

pub(crate) fn to_timestamp(args: Args<'_>) -> Result<Datum> {
    let text = args[0].as_str()?;
    let fields = Fields::read(text, args[1].as_str()?)?;
    let (local, zone) = (fields.local(text)?, fields.zone(text)?);
    zone.as_ref().unwrap_or(args.env.time_zone()).timestamp(local).map(Datum::Timestamp)
}

/// The fields that have been read.
#[derive(Default)]
struct Fields {
    values: Vec<(Field, i64)>,
    is_west: bool,
}

impl Fields {
    fn read(mut text: &str, template: &str) -> Result<Self> {
        let items = parse_template(template)?;
        let mut fields = Self::default();
        for (position, item) in items.iter().enumerate() {
            let next = match items.get(position + 1) {
                Some(Item::Pattern(next)) => Some(next.field),
                _ => None,
            };
            match item {
                _ if text.is_empty() => break,
                Item::Pattern(pattern) => {
                    text = text.trim_ascii_start();
                    fields.read_field(&mut text, pattern, next)?;
                    text = text.trim_ascii_start();
                }
                Item::Literal(literal) => {
                    let is_sign = |c: char| next == Some(Field::OffsetHour) && matches!(c, '+' | '-');
                    let matches = |c: char| literal.is_alphanumeric() || !(c.is_alphanumeric() || is_sign(c));
                    // The spaces that a space in the template stands for may already have been skipped.
                    let is_skipped = *literal == ' ' && next.is_none();
                    text = text.strip_prefix(matches).filter(|_| !is_skipped).unwrap_or(text);
                }
            }
        }
        Ok(fields)
    }

    /// Reads one field. `next` is the field that follows without a separator, if any.
    fn read_field(&mut self, text: &mut &str, pattern: &Pattern<'_>, next: Option<Field>) -> Result<()> {
        use Field::*;
        let precedes_number = next.is_some_and(|next| {
            !matches!(next, MonthName | ShortMonthName | WeekdayName | ShortWeekdayName | Meridiem | Era)
        });
        let is_fixed = precedes_number && pattern.is_padded && pattern.ordinal.is_none();
        let (field, value) = match pattern.field {
            MonthName => (Month, read_name(text, pattern, &MONTH_NAMES)? + 1),
            ShortMonthName => (Month, read_name(text, pattern, &MONTH_NAMES.map(|name| &name[..3]))? + 1),
            WeekdayName => (Weekday, read_name(text, pattern, &WEEKDAY_NAMES)? + 1),
            ShortWeekdayName => (Weekday, read_name(text, pattern, &WEEKDAY_NAMES.map(|name| &name[..3]))? + 1),
            Meridiem | Era => (pattern.field, read_name(text, pattern, &pattern.words())?),
            Year => match read_number(text, pattern, is_fixed)? {
                // A short year is the one nearest to 2020.
                (year @ 0..100, ..4) if pattern.width < 4 => (Year, 1970 + (year + 30) % 100),
                (year @ 100..1000, ..4) if pattern.width < 4 => (Year, 1520 + (year + 480) % 1000),
                (year, _) => (Year, year),
            },
            Fraction => {
                let (value, digits) = read_number(text, pattern, is_fixed)?;
                (Fraction, value * 10_i64.pow(6 - digits.min(pattern.width) as u32))
            }
            OffsetHour => {
                self.is_west = text.starts_with('-');
                *text = text.strip_prefix(['+', '-']).unwrap_or(text);
                (OffsetHour, read_number(text, pattern, is_fixed)?.0)
            }
            Quarter | Month | Day | DayOfYear | Weekday | Julian | Hour24 | Hour12 | Minute | Second | SecondOfDay
            | OffsetMinute | IsoYear | IsoWeek | IsoWeekday => (pattern.field, read_number(text, pattern, is_fixed)?.0),
            _ => return Err(pattern.unsupported("to_date and to_timestamp")),
        };
        match self.get(field) {
            None => self.values.push((field, value)),
            Some(earlier) if earlier == value => {}
            Some(_) => {
                let name = pattern.spelling;
                return Err(error!(
                    INVALID_DATETIME_FORMAT,
                    "conflicting values for \"{name}\" field in formatting string"
                )
                .with_detail("This value contradicts a previous setting for the same field type."));
            }
        }
        Ok(())
    }

    fn get(&self, field: Field) -> Option<i64> {
        self.values.iter().find(|(known, _)| *known == field).map(|(_, value)| *value)
    }

    fn local(&self, text: &str) -> Result<Local> {
        let local = self.days().zip(self.time(self.hour()?)).map(|(days, time)| Local { days, time });
        local.ok_or_else(|| out_of_range(text))
    }

    /// Returns the date, or `None` if a field is out of range.
    fn days(&self) -> Option<i64> {
        let or_first = |field| self.get(field).filter(|value| *value != 0).unwrap_or(1);
        let year = self.get(Field::Year).or(self.get(Field::IsoYear)).unwrap_or(0);
        let year = if self.get(Field::Era) == Some(1) { 1 - year } else { year };
        if let Some(julian) = self.get(Field::Julian) {
            return Some(julian - JULIAN_DAY_OF_EPOCH);
        }
        if let Some(week) = self.get(Field::IsoWeek) {
            // January 4 is always in the first week.
            let anchor = Local { days: Date { year, month: 1, day: 4 }.days(), time: 0 };
            let weekday = self.get(Field::Weekday).map_or(or_first(Field::IsoWeekday), |day| (day + 5) % 7 + 1);
            return Some(anchor.days - anchor.iso_weekday() + (week - 1) * 7 + weekday);
        }
        if let Some(ordinal) = self.get(Field::DayOfYear) {
            let days = Date::new_year(year).days() + ordinal - 1;
            return (Date::from_days(days).year == year).then_some(days);
        }
        let date = Date { year, month: or_first(Field::Month), day: or_first(Field::Day) };
        date.is_valid().then(|| date.days())
    }

    fn hour(&self) -> Result<i64> {
        let hour = self.get(Field::Hour12).or(self.get(Field::Hour24));
        match (hour.unwrap_or(0), self.get(Field::Meridiem)) {
            (hour, None) if self.get(Field::Hour12).is_none() => Ok(hour),
            (hour @ 1..=12, meridiem) => Ok(hour % 12 + 12 * meridiem.unwrap_or(0)),
            (hour, _) => Err(error!(INVALID_DATETIME_FORMAT, "hour \"{hour}\" is invalid for the 12-hour clock")
                .with_hint("Use the 24-hour clock, or give an hour between 1 and 12.")),
        }
    }

    /// Returns the time of day, or `None` if a field is out of range.
    fn time(&self, hour: i64) -> Option<i64> {
        let below = |field, limit| Some(self.get(field).unwrap_or(0)).filter(|value| *value < limit);
        let clock =
            (hour < 24).then(|| hour * HOUR)? + below(Field::Minute, 60)? * MINUTE + below(Field::Second, 60)? * SECOND;
        let whole = if clock == 0 { below(Field::SecondOfDay, 86_400)? * SECOND } else { clock };
        Some(whole + below(Field::Fraction, SECOND)?)
    }

    fn zone(&self, text: &str) -> Result<Option<TimeZone>> {
        let (hours, minutes) = match (self.get(Field::OffsetHour), self.get(Field::OffsetMinute)) {
            (None, None) => return Ok(None),
            (hours, minutes) => (hours.unwrap_or(0), minutes.unwrap_or(0)),
        };
        if hours > 15 || minutes > 59 {
            return Err(error!(
                INVALID_TIME_ZONE_DISPLACEMENT_VALUE,
                "time zone displacement out of range: \"{text}\""
            ));
        }
        Ok(Some(TimeZone::fixed((hours * 60 + minutes) * if self.is_west { -60 } else { 60 })))
    }
}

fn out_of_range(text: &str) -> SqlError {
    error!(DATETIME_FIELD_OVERFLOW, "date/time field value out of range: \"{text}\"")
}

fn invalid_value(value: &str, pattern: &Pattern<'_>) -> SqlError {
    error!(INVALID_DATETIME_FORMAT, "invalid value \"{value}\" for \"{}\"", pattern.spelling)
}

/// Reads one of `names`, in any case, and returns its position.
fn read_name(text: &mut &str, pattern: &Pattern<'_>, names: &[&str]) -> Result<i64> {
    let is_next = |name: &&str| text.get(..name.len()).is_some_and(|word| word.eq_ignore_ascii_case(name));
    let Some(position) = names.iter().position(is_next) else {
        return Err(invalid_value(text.split(' ').next().unwrap_or(text), pattern)
            .with_detail("The given value did not match any of the allowed values for this field."));
    };
    *text = &text[names[position].len()..];
    Ok(position as i64)
}

/// Reads digits, but no more than the pattern's width if `is_fixed`. Returns their value and their number.
fn read_number(text: &mut &str, pattern: &Pattern<'_>, is_fixed: bool) -> Result<(i64, usize)> {
    let name = pattern.spelling;
    let limit = if is_fixed { pattern.width } else { usize::MAX };
    let (digits, rest) = text.split_at(text.bytes().take(limit).take_while(u8::is_ascii_digit).count());
    if is_fixed && text.len() < pattern.width {
        return Err(error!(INVALID_DATETIME_FORMAT, "source string too short for \"{name}\" formatting field"));
    }
    if digits.is_empty() || (is_fixed && digits.len() < pattern.width) {
        let value: String = text.chars().take(pattern.width).collect();
        return Err(invalid_value(&value, pattern).with_detail("Value must be an integer."));
    }
    let value: i32 = digits
        .parse()
        .map_err(|_| error!(DATETIME_FIELD_OVERFLOW, "value for \"{name}\" in source string is out of range"))?;
    *text = if pattern.ordinal.is_some() { rest.get(2..).unwrap_or("") } else { rest };
    Ok((value.into(), digits.len()))
}
