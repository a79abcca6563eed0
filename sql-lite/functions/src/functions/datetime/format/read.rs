//! Parses a date or a timestamp according to a template.
//!
//! As in PostgreSQL, the match is loose. Spaces around fields are skipped, and a separator in the template matches any
//! separator or none. After `FX`, each character of the template stands for exactly one of the text. The text may be
//! shorter or longer than the template, and a field that is zero counts as missing.

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::datetime::{
    Date, HOUR, JULIAN_DAY_OF_EPOCH, Local, MINUTE, MONTH_NAMES, SECOND, WEEKDAY_NAMES, apply_modifier, checked_date,
};
use flotilla_sql_types::value::{Datum, FormatContext, TimeZone, Type};

use super::{Field, Item, Pattern, ROMAN_MONTHS, is_space, parse_template};
use crate::functions::Args;

pub(crate) fn to_date(args: Args<'_>) -> Result<Datum> {
    let text = args[0].as_str()?;
    let (local, _) = Fields::read(text, args[1].as_str()?)?.combine(text)?;
    let days =
        checked_date(local.days).map_err(|_| error!(DATETIME_FIELD_OVERFLOW, "date out of range: \"{text}\""))?;
    Ok(Datum::Date(days))
}

pub(crate) fn to_timestamp(args: Args<'_>) -> Result<Datum> {
    let text = args[0].as_str()?;
    let fields = Fields::read(text, args[1].as_str()?)?;
    let (local, zone) = fields.combine(text)?;
    let at = zone.as_ref().unwrap_or(args.env.time_zone()).timestamp(local)?;
    apply_modifier(Datum::Timestamp(at), Type { modifier: fields.precision.unwrap_or(-1), ..Type::TIMESTAMPTZ })
}

/// The fields that have been read.
#[derive(Default)]
struct Fields {
    values: Vec<(Field, i64)>,
    /// Whether the date is an ISO 8601 week date, once a pattern has decided that.
    is_iso: Option<bool>,
    has_12_hour_clock: bool,
    /// The width of the last pattern for the year.
    year_width: usize,
    /// The number of fractional digits to which the seconds are rounded.
    precision: Option<i32>,
    /// The sign of the offset from UTC, if there is one.
    offset_sign: Option<i64>,
}

/// The text and the position in it.
struct Reader<'a> {
    whole: &'a str,
    rest: &'a str,
    /// The number of spaces and separators since the last field, less the number of those in the template.
    surplus: isize,
}

impl Fields {
    fn read(text: &str, template: &str) -> Result<Self> {
        let items = parse_template(template)?;
        let (mut fields, mut reader) = (Self::default(), Reader { whole: text, rest: text, surplus: 0 });
        let mut is_exact = false;
        for (position, item) in items.iter().enumerate() {
            if reader.rest.is_empty() {
                break;
            }
            match item {
                Item::Pattern(Pattern { field: Field::Exact, .. }) => is_exact = true,
                Item::Pattern(pattern) if is_exact => {
                    fields.read_field(&mut reader, pattern, items.get(position + 1))?
                }
                Item::Pattern(pattern) => {
                    reader.skip_spaces();
                    fields.read_field(&mut reader, pattern, items.get(position + 1))?;
                    reader.surplus = 0;
                    reader.skip_spaces();
                }
                Item::Separator(_) | Item::Literal(_) if is_exact => reader.skip(1),
                Item::Separator(_) | Item::Literal(_) => {
                    if position == 0 {
                        reader.skip_spaces();
                    }
                    reader.skip_loosely(item);
                }
            }
        }
        Ok(fields)
    }

    /// Reads one field. `next` is the item that follows it.
    fn read_field(&mut self, reader: &mut Reader<'_>, pattern: &Pattern<'_>, next: Option<&Item<'_>>) -> Result<()> {
        use Field::*;
        self.check_convention(pattern.field)?;
        let precedes_digit = match next {
            Some(Item::Pattern(next)) => next.field.is_number(),
            Some(Item::Literal(literal)) => literal.is_ascii_digit(),
            Some(Item::Separator(_)) | None => false,
        };
        let is_fixed = precedes_digit && pattern.is_padded && pattern.ordinal.is_none();
        self.has_12_hour_clock |= matches!(pattern.field, Hour12 | Meridiem);
        let (field, value) = match pattern.field {
            MonthName => (Month, reader.name(pattern, &MONTH_NAMES)? + 1),
            ShortMonthName => (Month, reader.name(pattern, &MONTH_NAMES.map(|name| &name[..3]))? + 1),
            RomanMonth => (Month, reader.name(pattern, &ROMAN_MONTHS)? + 1),
            WeekdayName => (Weekday, reader.name(pattern, &WEEKDAY_NAMES)? + 1),
            ShortWeekdayName => (Weekday, reader.name(pattern, &WEEKDAY_NAMES.map(|name| &name[..3]))? + 1),
            Meridiem | Era => (pattern.field, reader.name(pattern, &pattern.words())?),
            GroupedYear => (Year, reader.grouped_year()?),
            OffsetHour => {
                self.offset_sign = Some(reader.offset_sign());
                (OffsetHour, reader.number(pattern, is_fixed)?.0)
            }
            ZoneName | Offset => {
                let name = pattern.spelling;
                return Err(error!(FEATURE_NOT_SUPPORTED, "formatting field \"{name}\" is only supported in to_char"));
            }
            field => {
                let (value, length) = reader.number(pattern, is_fixed)?;
                // The digits of a fraction are its first ones.
                let scaled = |digits: usize| value * 10_i64.pow(digits.saturating_sub(length) as u32);
                match field {
                    Year | IsoYear if pattern.width < 4 && length < 4 => {
                        // The digits themselves must agree with an earlier year.
                        self.set(Year, value, pattern)?;
                        self.values.retain(|(known, _)| *known != Year);
                        (Year, year_near_2020(value))
                    }
                    IsoYear => (Year, value),
                    IsoWeek => (WeekOfYear, value),
                    IsoDayOfYear => (DayOfYear, value),
                    IsoWeekday => (Weekday, if value >= 7 { 1 } else { value + 1 }),
                    Hour12 => (Hour24, value),
                    Millisecond => (field, scaled(3)),
                    Microsecond | Fraction => (Microsecond, scaled(6)),
                    _ => (field, value),
                }
            }
        };
        match pattern.field {
            Year | IsoYear | GroupedYear => self.year_width = pattern.width,
            Fraction => self.precision = Some(pattern.width as i32),
            OffsetMinute => self.offset_sign = self.offset_sign.or(Some(1)),
            _ => {}
        }
        if pattern.ordinal.is_some() && pattern.field.has_ordinal() {
            reader.skip(2);
        }
        self.set(field, value, pattern)
    }

    /// Fails if the template has fields of both a Gregorian date and an ISO 8601 week date.
    fn check_convention(&mut self, field: Field) -> Result<()> {
        use Field::*;
        let is_iso = match field {
            IsoYear | IsoWeek | IsoDayOfYear | IsoWeekday => true,
            Year | GroupedYear | Month | MonthName | ShortMonthName | RomanMonth | WeekOfYear | WeekOfMonth => false,
            Day | DayOfYear | Weekday => false,
            _ => return Ok(()),
        };
        if *self.is_iso.get_or_insert(is_iso) != is_iso {
            return Err(error!(INVALID_DATETIME_FORMAT, "invalid combination of date conventions")
                .with_hint("Do not mix Gregorian and ISO week date conventions in a formatting template."));
        }
        Ok(())
    }

    fn set(&mut self, field: Field, value: i64, pattern: &Pattern<'_>) -> Result<()> {
        match self.get(field) {
            // A quarter does not determine a date, and is ignored.
            None if value != 0 && field != Field::Quarter => self.values.push((field, value)),
            Some(earlier) if earlier != value => {
                let name = pattern.spelling;
                let message = format!("conflicting values for \"{name}\" field in formatting string");
                return Err(error!(INVALID_DATETIME_FORMAT, "{message}")
                    .with_detail("This value contradicts a previous setting for the same field type."));
            }
            _ => {}
        }
        Ok(())
    }

    fn get(&self, field: Field) -> Option<i64> {
        self.values.iter().find(|(known, _)| *known == field).map(|(_, value)| *value)
    }

    /// Returns the local time, and the zone if the text has one.
    fn combine(&self, text: &str) -> Result<(Local, Option<TimeZone>)> {
        let (time, days) = (self.time()?, self.days()?);
        let out_of_range = || error!(DATETIME_FIELD_OVERFLOW, "date/time field value out of range: \"{text}\"");
        let (days, time) = days.zip(time).ok_or_else(out_of_range)?;
        let [hours, minutes] = [Field::OffsetHour, Field::OffsetMinute].map(|field| self.get(field).unwrap_or(0));
        if !((0..16).contains(&hours) && (0..60).contains(&minutes)) {
            let message = format!("time zone displacement out of range: \"{text}\"");
            return Err(error!(INVALID_TIME_ZONE_DISPLACEMENT_VALUE, "{message}"));
        }
        Ok((Local { days, time }, self.offset_sign.map(|sign| TimeZone::fixed(sign * (hours * 60 + minutes) * 60))))
    }

    /// Returns the time of day, or `None` if a field is out of range.
    fn time(&self) -> Result<Option<i64>> {
        let or_zero = |field| self.get(field).unwrap_or(0);
        let of_day = or_zero(Field::SecondOfDay);
        let mut hour = self.get(Field::Hour24).unwrap_or(of_day / 3600);
        if self.has_12_hour_clock {
            if !(1..=12).contains(&hour) {
                return Err(error!(INVALID_DATETIME_FORMAT, "hour \"{hour}\" is invalid for the 12-hour clock")
                    .with_hint("Use the 24-hour clock, or give an hour between 1 and 12."));
            }
            hour = hour % 12 + 12 * or_zero(Field::Meridiem);
        }
        let parts = [
            (hour, 24, HOUR),
            (self.get(Field::Minute).unwrap_or(of_day / 60 % 60), 60, MINUTE),
            (self.get(Field::Second).unwrap_or(of_day % 60), 60, SECOND),
            (or_zero(Field::Millisecond) * 1000 + or_zero(Field::Microsecond), SECOND, 1),
        ];
        Ok(parts.into_iter().map(|(count, limit, unit)| (0..limit).contains(&count).then(|| count * unit)).sum())
    }

    /// Returns the year, in which 0 is 1 BC. A year of one or two digits lies within the century, if there is one.
    fn year(&self) -> Option<i64> {
        let sign = if self.get(Field::Era).is_some() { -1 } else { 1 };
        let written = match (self.get(Field::Year), self.get(Field::Century).map(|century| century * sign)) {
            (None, None) => return None,
            (None, Some(century)) => century * 100 - if century > 0 { 99 } else { 0 },
            (Some(year), Some(century)) if self.year_width <= 2 => match year % 100 {
                0 => century * 100,
                year => (century - century.signum()) * 100 + year * century.signum(),
            },
            (Some(year), _) => year * sign,
        };
        Some(written + i64::from(written < 0))
    }

    /// Returns the date, or `None` if a field is out of range. Later steps override the results of earlier ones.
    fn days(&self) -> Result<Option<i64>> {
        let (year, is_iso) = (self.year(), self.is_iso == Some(true));
        let first_day_of = |week: i64| (week - 1) * 7 + 1;
        let mut whole = self.get(Field::Julian).map(|julian| Date::from_days(julian - JULIAN_DAY_OF_EPOCH));
        let current = |whole: Option<Date>| whole.unwrap_or(Date::new_year(year.unwrap_or(0)));
        let mut day_of_year = self.get(Field::DayOfYear);
        match self.get(Field::WeekOfYear) {
            Some(week) if is_iso => {
                let weekday = self.get(Field::Weekday).map_or(0, |day| if day > 1 { day - 2 } else { 6 });
                whole = Some(iso_date(current(whole).year, first_day_of(week) + weekday));
            }
            Some(week) => day_of_year = Some(first_day_of(week)),
            None => {}
        }
        let day = self.get(Field::WeekOfMonth).map(first_day_of).or(self.get(Field::Day));
        let mut date = current(whole);
        (date.month, date.day) = (self.get(Field::Month).unwrap_or(date.month), day.unwrap_or(date.day));
        let mut has_month = self.get(Field::Month).is_some();
        if let Some(ordinal) = day_of_year.filter(|_| date.month <= 1 || date.day <= 1) {
            if date.year == 0 && self.get(Field::Era).is_none() {
                return Err(error!(INVALID_DATETIME_FORMAT, "cannot calculate day of year without year information"));
            }
            if is_iso {
                return Ok(Some(iso_date(date.year, ordinal).days()));
            }
            let days_before = |month| Date { month, day: 0, ..date }.day_of_year();
            let month = (2..=13).rfind(|month| days_before(*month) < ordinal).unwrap_or(1);
            let day = if date.day <= 1 { ordinal - days_before(month) } else { date.day };
            date = Date { month: if date.month <= 1 { month } else { date.month }, day, ..date };
            has_month = true;
        }
        // Without a year, the days beyond the end of a month belong to the next one.
        let is_complete = whole.is_some() || (year.is_some() && has_month);
        let is_valid = Date { day: 1, ..date }.is_valid() && (1..=31).contains(&date.day);
        Ok((is_valid && (!is_complete || date.is_valid())).then(|| date.days()))
    }
}

/// Completes a year of up to three digits to the one that is nearest to 2020.
const fn year_near_2020(year: i64) -> i64 {
    match year {
        70..100 => year + 1900,
        520.. => year + 1000,
        _ => year + 2000,
    }
}

/// Returns a day of an ISO 8601 year, counted from 1. January 4 is always in the first week.
fn iso_date(year: i64, day: i64) -> Date {
    let anchor = Local { days: Date { year, month: 1, day: 4 }.days(), time: 0 };
    Date::from_days(anchor.days - anchor.iso_weekday() + day)
}

fn invalid_value(value: &str, pattern: &Pattern<'_>) -> SqlError {
    error!(INVALID_DATETIME_FORMAT, "invalid value \"{value}\" for \"{}\"", pattern.spelling)
}

/// Returns the integer at the start of `text`, which may have a sign, with the spaces before it.
fn integer_prefix(text: &str) -> Option<&str> {
    let signed = text.trim_start_matches(is_space);
    let unsigned = signed.strip_prefix(['+', '-']).unwrap_or(signed);
    let rest = unsigned.trim_start_matches(|c: char| c.is_ascii_digit());
    (rest.len() < unsigned.len()).then(|| &text[..text.len() - rest.len()])
}

fn first_characters(text: &str, count: usize) -> &str {
    &text[..text.char_indices().nth(count).map_or(text.len(), |(offset, _)| offset)]
}

fn parse_integer(text: &str, name: &str) -> Result<i64> {
    let value = text.trim_start().parse::<i32>().map(i64::from);
    value.map_err(|_| error!(DATETIME_FIELD_OVERFLOW, "value for \"{name}\" in source string is out of range"))
}

impl Reader<'_> {
    fn skip(&mut self, count: usize) {
        self.rest = &self.rest[first_characters(self.rest, count).len()..];
    }

    fn skip_spaces(&mut self) {
        let rest = self.rest.trim_start_matches(is_space);
        self.surplus += (self.rest.len() - rest.len()).cast_signed();
        self.rest = rest;
    }

    /// Skips what a separator or a literal character stands for. That can be a space which was skipped earlier.
    fn skip_loosely(&mut self, item: &Item<'_>) {
        let skips = match item {
            Item::Separator(_) => self.rest.starts_with(|c: char| is_space(c) || c.is_ascii_punctuation()),
            _ => self.surplus <= 0,
        };
        if skips { self.skip(1) } else { self.surplus -= 1 }
    }

    /// Reads the sign of an offset from UTC, which may already have been skipped as a separator.
    fn offset_sign(&mut self) -> i64 {
        let is_negative = if self.rest.starts_with(['+', '-', ' ']) {
            self.rest.starts_with('-')
        } else {
            self.surplus > 0 && self.whole[..self.whole.len() - self.rest.len()].ends_with('-')
        };
        self.rest = self.rest.strip_prefix(['+', '-', ' ']).unwrap_or(self.rest);
        if is_negative { -1 } else { 1 }
    }

    /// Reads the longest of `names` that comes next, in any case, and returns its position.
    fn name(&mut self, pattern: &Pattern<'_>, names: &[&str]) -> Result<i64> {
        let is_next = |name: &str| self.rest.get(..name.len()).is_some_and(|word| word.eq_ignore_ascii_case(name));
        let found = (0..).zip(names).filter(|(_, name)| is_next(name)).max_by_key(|(_, name)| name.len());
        let Some((position, name)) = found else {
            return Err(invalid_value(self.rest.split(is_space).next().unwrap_or(self.rest), pattern)
                .with_detail("The given value did not match any of the allowed values for this field."));
        };
        self.rest = &self.rest[name.len()..];
        Ok(position)
    }

    /// Reads an integer, of exactly the pattern's width if `is_fixed`. Returns its value and the length of its text.
    fn number(&mut self, pattern: &Pattern<'_>, is_fixed: bool) -> Result<(i64, usize)> {
        let (name, width) = (pattern.spelling, pattern.width);
        let start = self.rest.trim_start_matches(is_space);
        let spaces = self.rest.len() - start.len();
        if is_fixed && start.len() < width {
            return Err(error!(INVALID_DATETIME_FORMAT, "source string too short for \"{name}\" formatting field"));
        }
        let field = first_characters(start, width);
        let text = match integer_prefix(if is_fixed { field } else { start }) {
            Some(text) if !is_fixed || text.len() == width => text,
            None if is_fixed && spaces > 0 => "",
            _ => return Err(invalid_value(field, pattern).with_detail("Value must be an integer.")),
        };
        self.rest = &start[text.len()..];
        Ok((if text.is_empty() { 0 } else { parse_integer(text, name)? }, spaces + text.len()))
    }

    /// Reads the thousands of a year, a comma, and up to three more digits.
    fn grouped_year(&mut self) -> Result<i64> {
        let invalid = || error!(INVALID_DATETIME_FORMAT, "invalid input string for \"Y,YYY\"");
        let thousands = integer_prefix(self.rest).ok_or_else(invalid)?;
        let rest = self.rest[thousands.len()..].strip_prefix(',').ok_or_else(invalid)?.trim_start_matches(is_space);
        let units = integer_prefix(first_characters(rest, 3)).ok_or_else(invalid)?;
        self.rest = &rest[units.len()..];
        Ok(parse_integer(thousands, "Y,YYY")? * 1000 + parse_integer(units, "Y,YYY")?)
    }
}
