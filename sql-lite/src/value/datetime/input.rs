//! The text input of dates, times and timestamps (PostgreSQL manual, section 8.5.1 and appendix B.1).
//!
//! The text is a sequence of tokens in almost any order. Each token fills in a part of [`Fields`], and no part may be
//! given twice. The numbers of the date are interpreted last, since a named month changes their meaning.

use smallvec::SmallVec;

use super::zone::parse_offset;
use super::{
    DAY, Date, HOUR, JULIAN_DAY_OF_EPOCH, Local, MINUTE, MONTH_NAMES, SECOND, TimeZone, WEEKDAY_NAMES, apply_modifier,
    checked_date, interval_input,
};
use crate::error::{Result, SqlError, error};
use crate::value::{BaseType, Datum, FormatContext, Type};

/// Why a text is not a valid value.
pub(super) enum Invalid {
    Syntax,
    /// A field is out of range.
    Field,
    /// The month or the day is out of range for every date, so they may have been swapped.
    FieldOrder,
    Offset,
    /// The fields are valid, but the type cannot hold the value.
    Range,
    Other(SqlError),
}

pub(super) type Parsed<T> = Result<T, Invalid>;

impl Invalid {
    fn into_error(self, text: &str, ty: BaseType) -> SqlError {
        let name = if ty == BaseType::Timestamptz { ty.info().sql_name } else { ty.info().name };
        match self {
            Self::Syntax => error!(INVALID_DATETIME_FORMAT, "invalid input syntax for type {name}: \"{text}\""),
            Self::Field if ty == BaseType::Interval => {
                error!(INTERVAL_FIELD_OVERFLOW, "interval field value out of range: \"{text}\"")
            }
            Self::Field => error!(DATETIME_FIELD_OVERFLOW, "date/time field value out of range: \"{text}\""),
            Self::FieldOrder => {
                Self::Field.into_error(text, ty).with_hint("Perhaps you need a different \"datestyle\" setting.")
            }
            Self::Offset => {
                error!(INVALID_TIME_ZONE_DISPLACEMENT_VALUE, "time zone displacement out of range: \"{text}\"")
            }
            Self::Range if ty == BaseType::Date => error!(DATETIME_FIELD_OVERFLOW, "date out of range: \"{text}\""),
            Self::Range => error!(DATETIME_FIELD_OVERFLOW, "timestamp out of range: \"{text}\""),
            Self::Other(error) => error,
        }
    }
}

/// The length of the longest input, without surrounding spaces.
const INPUT_BYTES_MAX: usize = 256;

/// Parses a value and applies the modifier of `ty`.
pub(crate) fn from_text(text: &str, ty: Type, context: &dyn FormatContext) -> Result<Datum> {
    let parsed = match text.trim_ascii() {
        text if text.len() > INPUT_BYTES_MAX => Err(Invalid::Syntax),
        text if ty.base == BaseType::Interval => interval_input::parse(text, ty.modifier).map(Datum::Interval),
        text if text.bytes().any(|byte| byte.is_ascii_uppercase()) => {
            parse(&text.to_ascii_lowercase(), ty.base, context)
        }
        text => parse(text, ty.base, context),
    };
    apply_modifier(parsed.map_err(|invalid| invalid.into_error(text, ty.base))?, ty)
}

fn parse(text: &str, ty: BaseType, context: &dyn FormatContext) -> Parsed<Datum> {
    let now = || context.time_zone().local(context.transaction_time());
    let (local, zone) = match (text, ty) {
        ("infinity", BaseType::Date) => return Ok(Datum::Date(i32::MAX)),
        ("-infinity", BaseType::Date) => return Ok(Datum::Date(i32::MIN)),
        ("infinity" | "-infinity" | "epoch", BaseType::Time) => return Err(Invalid::Syntax),
        ("infinity", _) => return Ok(Datum::Timestamp(i64::MAX)),
        ("-infinity", _) => return Ok(Datum::Timestamp(i64::MIN)),
        ("epoch", _) => (Local { days: 0, time: 0 }, Some(TimeZone::utc().clone())),
        ("now" | "now()", BaseType::Timestamptz) => return Ok(Datum::Timestamp(context.transaction_time())),
        ("now" | "now()", _) => (now(), None),
        _ => {
            let mut fields = Fields { expects_time: ty == BaseType::Time, ..Fields::default() };
            fields.read(text, &|| now().days)?;
            (fields.local(ty)?, fields.zone)
        }
    };
    let value = match ty {
        BaseType::Time => Ok(Datum::Time(local.time)),
        BaseType::Date => checked_date(local.days).map(Datum::Date),
        BaseType::Timestamp => TimeZone::utc().timestamp(local).map(Datum::Timestamp),
        _ => zone.as_ref().unwrap_or(context.time_zone()).timestamp(local).map(Datum::Timestamp),
    };
    value.map_err(|_| Invalid::Range)
}

/// The parts of a value that have been read so far.
#[derive(Default)]
struct Fields<'a> {
    /// The digits of the year, the day and, unless it is named, the month, in the order of the text.
    numbers: SmallVec<[&'a str; 3]>,
    named_month: Option<i64>,
    /// A date that was given as a whole, such as `today`, in days since 1970-01-01.
    days: Option<i64>,
    time: Option<i64>,
    is_pm: Option<bool>,
    is_bc: Option<bool>,
    zone: Option<TimeZone>,
    /// Whether digits without separators are a time even if the date is incomplete.
    expects_time: bool,
}

impl<'a> Fields<'a> {
    fn read(&mut self, mut text: &'a str, today: &dyn Fn() -> i64) -> Parsed<()> {
        loop {
            text = text.trim_start_matches(|c: char| c.is_ascii_whitespace() || c == ',');
            match text.bytes().next() {
                None => return Ok(()),
                Some(b'0'..=b'9') => self.read_digits(&mut text)?,
                Some(b'a'..=b'z') => self.read_word(&mut text, today)?,
                Some(b'+' | b'-') => self.read_offset(&mut text)?,
                Some(_) => return Err(Invalid::Syntax),
            }
        }
    }

    fn read_digits(&mut self, text: &mut &'a str) -> Parsed<()> {
        let has_date = self.days.is_some() || self.numbers.len() + usize::from(self.named_month.is_some()) >= 3;
        let digits = take(&mut { *text }, |c| c.is_ascii_digit());
        let is_compact_time = matches!(digits.len(), 4 | 6) && (has_date || self.expects_time);
        match text[digits.len()..].chars().next() {
            Some(':') => {
                let clock = take(text, |c| c.is_ascii_digit() || c == ':' || c == '.');
                set(&mut self.time, parse_clock(clock, false)?.try_into().map_err(|_| Invalid::Field)?)
            }
            Some(separator @ ('-' | '/')) if !has_date => self.read_date(text, separator),
            _ if is_compact_time => {
                let token = take(text, |c| c.is_ascii_digit() || c == '.');
                let seconds = if token.len() == 4 { "0" } else { &token[4..] };
                set(&mut self.time, clock_micros(&token[..2], &token[2..4], seconds)? as i64)
            }
            Some('.') => self.read_date(text, '.'),
            _ => {
                *text = &text[digits.len()..];
                if digits.len() >= 6 && self.numbers.is_empty() && self.named_month.is_none() {
                    let (year, rest) = digits.split_at(digits.len() - 4);
                    let year = full_year(year, false)?;
                    return set(&mut self.days, valid_days(year, integer(&rest[..2])?, integer(&rest[2..])?)?);
                }
                self.numbers.push(digits);
                Ok(())
            }
        }
    }

    /// Reads numbers and a month name that are joined by `separator`.
    fn read_date(&mut self, text: &mut &'a str, separator: char) -> Parsed<()> {
        loop {
            match take(text, |c| c.is_ascii_digit()) {
                "" => {
                    let month = month_number(take(text, |c| c.is_ascii_alphabetic()));
                    set(&mut self.named_month, month.ok_or(Invalid::Syntax)?)?;
                }
                digits => self.numbers.push(digits),
            }
            match text.strip_prefix(separator) {
                Some(rest) => *text = rest,
                None => return Ok(()),
            }
        }
    }

    fn read_offset(&mut self, text: &mut &'a str) -> Parsed<()> {
        let sign = if text.starts_with('-') { -1 } else { 1 };
        *text = text[1..].trim_ascii_start();
        let seconds = match take(text, |c| c.is_ascii_digit() || c == ':') {
            "" => return Err(Invalid::Syntax),
            digits if digits.len() > 2 && !digits.contains(':') => {
                let (hours, minutes) = digits.split_at(digits.len() - 2);
                parse_offset(&format!("{hours}:{minutes}"))
            }
            digits => parse_offset(digits),
        };
        let seconds = seconds.filter(|seconds| *seconds < 16 * 3600).ok_or(Invalid::Offset)?;
        set(&mut self.zone, TimeZone::fixed(sign * seconds))
    }

    fn read_word(&mut self, text: &mut &'a str, today: &dyn Fn() -> i64) -> Parsed<()> {
        let start = *text;
        let word = take(text, |c| c.is_ascii_alphabetic());
        match (word, month_number(word)) {
            (_, Some(month)) => {
                set(&mut self.named_month, month)?;
                let Some(separator) = text.chars().next().filter(|c| matches!(c, '-' | '/')) else { return Ok(()) };
                *text = &text[1..];
                self.read_date(text, separator)
            }
            ("t", _) if text.starts_with(|c: char| c.is_ascii_digit()) => {
                self.expects_time = true;
                Ok(())
            }
            ("j", _) => set(&mut self.days, integer(take(text, |c| c.is_ascii_digit()))? - JULIAN_DAY_OF_EPOCH),
            ("am" | "pm", _) => set(&mut self.is_pm, word == "pm"),
            ("ad" | "bc", _) => set(&mut self.is_bc, word == "bc"),
            ("yesterday", _) => set(&mut self.days, today() - 1),
            ("today", _) => set(&mut self.days, today()),
            ("tomorrow", _) => set(&mut self.days, today() + 1),
            ("allballs", _) => set(&mut self.time, 0),
            ("at" | "on" | "tues" | "weds" | "thur" | "thurs", _) => Ok(()),
            _ if position_of_name(word, &WEEKDAY_NAMES).is_some() => Ok(()),
            _ => {
                *text = start;
                let name = take(text, |c| c.is_ascii_alphanumeric() || "/_+-:".contains(c));
                let invalid = |error| if name == word { Invalid::Syntax } else { Invalid::Other(error) };
                set(&mut self.zone, TimeZone::lookup(name).map_err(invalid)?)
            }
        }
    }

    /// Combines the fields. A `time` needs no date, and the other types need no time.
    fn local(&self, ty: BaseType) -> Parsed<Local> {
        let time = match (self.time.unwrap_or(0), self.is_pm) {
            (time, None) if time <= DAY => time,
            (time, Some(is_pm)) if time < 13 * HOUR => time % (12 * HOUR) + i64::from(is_pm) * 12 * HOUR,
            _ => return Err(Invalid::Field),
        };
        let days = match (self.days()?, ty) {
            (_, BaseType::Time) => self.time.and(Some(0)),
            (days, _) => days,
        };
        Ok(Local { days: days.ok_or(Invalid::Syntax)?, time })
    }

    /// Interprets the date. The year comes first if it has more than two digits, and last otherwise.
    fn days(&self) -> Parsed<Option<i64>> {
        let year = |digits| full_year(digits, self.is_bc == Some(true));
        let days = match (&self.numbers[..], self.named_month) {
            ([], None) => return Ok(self.days),
            _ if self.days.is_some() => Err(Invalid::Syntax),
            ([y, m, d], None) if y.len() > 2 => valid_days(year(y)?, integer(m)?, integer(d)?),
            ([m, d, y], None) => valid_days(year(y)?, integer(m)?, integer(d)?),
            ([y, d], Some(month)) if y.len() > 2 => valid_days(year(y)?, month, integer(d)?),
            ([d, y], Some(month)) => valid_days(year(y)?, month, integer(d)?),
            ([y, ordinal], None) if y.len() > 2 && ordinal.len() == 3 && ("001"..="366").contains(ordinal) => {
                Ok(Date::new_year(year(y)?).days() + integer(ordinal)? - 1)
            }
            _ => Err(Invalid::Syntax),
        };
        days.map(Some)
    }
}

fn set<T>(field: &mut Option<T>, value: T) -> Parsed<()> {
    field.replace(value).map_or(Ok(()), |_| Err(Invalid::Syntax))
}

/// Removes and returns the longest prefix whose characters all satisfy `belongs`.
pub(super) fn take<'a>(text: &mut &'a str, belongs: impl Fn(char) -> bool) -> &'a str {
    let (prefix, rest) = text.split_at(text.find(|c| !belongs(c)).unwrap_or(text.len()));
    *text = rest;
    prefix
}

/// Parses unsigned digits.
pub(super) fn digits<T: std::str::FromStr>(text: &str) -> Parsed<T> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(Invalid::Syntax);
    }
    text.parse().map_err(|_| Invalid::Field)
}

fn integer(text: &str) -> Parsed<i64> {
    digits::<i32>(text).map(i64::from)
}

/// Parses unsigned digits with an optional decimal point, and returns the whole part and the fraction.
pub(super) fn decimal(text: &str) -> Parsed<(i64, f64)> {
    let (whole, fraction) = text.split_at(text.find('.').unwrap_or(text.len()));
    let whole = if whole.is_empty() && fraction.len() > 1 { 0 } else { digits(whole)? };
    let fraction = match fraction {
        "" | "." => 0.0,
        _ if fraction[1..].bytes().all(|byte| byte.is_ascii_digit()) => {
            fraction.parse().map_err(|_| Invalid::Syntax)?
        }
        _ => return Err(Invalid::Syntax),
    };
    Ok((whole, fraction))
}

/// Parses `h:m:s` or `h:m` into microseconds. Two parts are `m:s` if they have a fraction or `prefers_seconds` is set.
pub(super) fn parse_clock(text: &str, prefers_seconds: bool) -> Parsed<i128> {
    match text.split(':').collect::<SmallVec<[_; 3]>>()[..] {
        [minutes, seconds] if prefers_seconds || seconds.contains('.') => clock_micros("0", minutes, seconds),
        [hours, minutes] => clock_micros(hours, minutes, "0"),
        [hours, minutes, seconds] => clock_micros(hours, minutes, seconds),
        _ => Err(Invalid::Syntax),
    }
}

fn clock_micros(hours: &str, minutes: &str, seconds: &str) -> Parsed<i128> {
    let (hours, minutes, (seconds, fraction)) = (digits::<i64>(hours)?, integer(minutes)?, decimal(seconds)?);
    if minutes > 59 || seconds > 60 {
        return Err(Invalid::Field);
    }
    let within_hour = minutes * MINUTE + seconds * SECOND + (fraction * 1e6).round_ties_even() as i64;
    Ok(i128::from(hours) * i128::from(HOUR) + i128::from(within_hour))
}

/// Finds a name or its first three letters.
fn position_of_name(word: &str, names: &[&str]) -> Option<usize> {
    names.iter().position(|name| word.eq_ignore_ascii_case(name) || word.eq_ignore_ascii_case(&name[..3]))
}

fn month_number(word: &str) -> Option<i64> {
    position_of_name(if word == "sept" { "sep" } else { word }, &MONTH_NAMES).map(|position| position as i64 + 1)
}

/// Interprets the digits of a year. One or two digits stand for a year from 1970 to 2069.
fn full_year(digits: &str, is_bc: bool) -> Parsed<i64> {
    match integer(digits)? {
        year if digits.len() <= 2 && !is_bc => Ok(1970 + (year + 30) % 100),
        0 => Err(Invalid::Field),
        year => Ok(if is_bc { 1 - year } else { year }),
    }
}

fn valid_days(year: i64, month: i64, day: i64) -> Parsed<i64> {
    let date = Date { year, month, day };
    match (month, day) {
        _ if date.is_valid() => Ok(date.days()),
        (1..=12, 1..=31) => Err(Invalid::Field),
        _ => Err(Invalid::FieldOrder),
    }
}
