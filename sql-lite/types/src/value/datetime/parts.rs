//! Interprets the tokens of a date, a time or a timestamp (PostgreSQL manual, appendix B.1).
//!
//! The tokens can come in almost any order. Each gives some parts of the value, and no part may be given twice. Which
//! part a number gives depends on its length and on the parts before it.

use smallvec::SmallVec;

use super::input::{Invalid, Parsed};
use super::tokens::{Clock, Keyword, Token, fraction_micros, integer, split_fraction, take};
use super::{DAY, Date, JULIAN_DAY_OF_EPOCH, Local, TimeZone};
use crate::value::{DateOrder, FormatContext};

/// The bits of [`Parts::given`].
mod part {
    pub(super) const YEAR: u16 = 1;
    pub(super) const MONTH: u16 = 1 << 1;
    pub(super) const DAY: u16 = 1 << 2;
    pub(super) const DATE: u16 = YEAR | MONTH | DAY;
    pub(super) const TIME: u16 = 1 << 3;
    pub(super) const ZONE: u16 = 1 << 4;
    pub(super) const DAYLIGHT_SAVING: u16 = 1 << 5;
    pub(super) const MERIDIEM: u16 = 1 << 6;
    pub(super) const ERA: u16 = 1 << 7;
    pub(super) const WEEKDAY: u16 = 1 << 8;
    pub(super) const SPECIAL: u16 = 1 << 9;
}

/// A value that makes all other parts irrelevant.
#[derive(Clone, Copy)]
pub(super) enum Special {
    Epoch,
    Infinity,
    NegativeInfinity,
}

/// How the year has been given.
#[derive(Clone, Copy, PartialEq, Eq)]
enum YearForm {
    /// With one or two digits, which stand for a year from 1970 to 2069.
    Short,
    Full,
    /// As part of a Julian day, to which no era applies.
    Julian,
}

pub(super) struct Parts<'a> {
    context: &'a dyn FormatContext,
    /// Whether the type is `time` or `timetz`, so that digits are a time even if the date is incomplete.
    is_time_only: bool,
    given: u16,
    date: Date,
    year_form: YearForm,
    has_named_month: bool,
    day_of_year: Option<i64>,
    is_bc: bool,
    clock: Clock,
    is_pm: Option<bool>,
    /// The keyword that says what the next number is.
    prefix: Option<Keyword>,
    pub(super) zone: Option<TimeZone>,
    /// Whether the zone is a name such as `Europe/Berlin`, and not an offset or an abbreviation.
    pub(super) is_zone_named: bool,
    pub(super) special: Option<Special>,
}

impl<'a> Parts<'a> {
    pub(super) fn read(tokens: &[Token<'_>], is_time_only: bool, context: &'a dyn FormatContext) -> Parsed<Self> {
        let mut parts = Self {
            context,
            is_time_only,
            given: 0,
            date: Date::new_year(0),
            year_form: YearForm::Full,
            has_named_month: false,
            day_of_year: None,
            is_bc: false,
            clock: Clock::default(),
            is_pm: None,
            prefix: None,
            zone: None,
            is_zone_named: false,
            special: None,
        };
        let mut rest = tokens;
        // A time can have a date only as its first token, and only before a time with colons or a named zone.
        let date = match tokens {
            [Token::Compound(date), Token::Clock(_), ..] | [Token::Compound(date), .., Token::Compound(_)] => {
                Some(date)
            }
            [Token::Number(date), .., Token::Compound(_)] if date.contains('.') => Some(date),
            _ => None,
        };
        if let Some(date) = date.filter(|_| is_time_only) {
            parts.read_date(date)?;
            rest = &tokens[1..];
        }
        for (position, token) in rest.iter().enumerate() {
            match *token {
                Token::Number(number) => parts.read_number(number)?,
                Token::Clock(clock) => parts.read_clock(clock)?,
                Token::Compound(text) => parts.read_compound(text)?,
                Token::Signed(sign, offset) => parts.read_offset(sign, offset)?,
                Token::Word(word) => parts.read_word(word, rest.get(position + 1))?,
                Token::NegativeInfinity => parts.set_special(Special::NegativeInfinity)?,
            }
        }
        parts.complete_date()?;
        parts.complete_time()?;
        Ok(parts)
    }

    /// Returns the date in days since 1970-01-01, or `None` if it is missing or incomplete.
    pub(super) fn days(&self) -> Option<i64> {
        self.has(part::DATE).then(|| self.date.days())
    }

    /// Returns the time in microseconds, which can exceed a day in a timestamp.
    pub(super) fn time(&self) -> i64 {
        self.clock.total_micros() as i64
    }

    const fn has(&self, parts: u16) -> bool {
        self.given & parts == parts
    }

    /// Fails if one of `parts` has been given before.
    const fn claim(&mut self, parts: u16) -> Parsed<()> {
        if self.given & parts != 0 {
            return Err(Invalid::Syntax);
        }
        self.given |= parts;
        Ok(())
    }

    fn set_special(&mut self, special: Special) -> Parsed<()> {
        self.special = Some(special);
        if self.is_time_only { Err(Invalid::Syntax) } else { self.claim(part::SPECIAL) }
    }

    fn set_zone(&mut self, zone: TimeZone) -> Parsed<()> {
        self.zone = Some(zone);
        self.claim(part::ZONE)
    }

    fn set_time(&mut self, micros: i64) -> Parsed<()> {
        self.clock = Clock { hours: micros / super::HOUR, micros: micros % super::HOUR, ..Clock::default() };
        self.claim(part::TIME)
    }

    fn read_clock(&mut self, text: &str) -> Parsed<()> {
        if self.prefix.take() == Some(Keyword::JulianPrefix) {
            return Err(Invalid::Syntax);
        }
        self.clock = Clock::parse(text, false)?;
        // A time without a date is checked at the end, after AM or PM.
        let is_too_late = !self.is_time_only && self.clock.total_micros() > DAY.into();
        if is_too_late { Err(Invalid::Field) } else { self.claim(part::TIME) }
    }

    /// Reads `hours`, `hours:minutes[:seconds]` or `hhmm`.
    fn read_offset(&mut self, sign: i8, mut text: &str) -> Parsed<()> {
        let is_compact = text.len() > 2 && text.bytes().all(|byte| byte.is_ascii_digit());
        let mut fields = [0; 3];
        for (position, field) in fields.iter_mut().enumerate() {
            let Some(rest) = text.strip_prefix(if position == 0 { "" } else { ":" }) else { break };
            text = rest;
            *field = integer(take(&mut text, |byte| byte.is_ascii_digit())).map_err(|_| Invalid::Offset)?;
        }
        match if is_compact { [fields[0] / 100, fields[0] % 100, 0] } else { fields } {
            [hours @ ..16, minutes @ ..60, seconds @ ..60] if text.is_empty() => {
                self.set_zone(TimeZone::fixed(i64::from(sign) * (hours * 3600 + minutes * 60 + seconds)))
            }
            [..16, ..60, ..60] => Err(Invalid::Syntax),
            _ => Err(Invalid::Offset),
        }
    }

    fn read_compound(&mut self, text: &str) -> Parsed<()> {
        let prefix = self.prefix.take();
        if prefix.is_none() && !self.is_time_only && !self.has(part::MONTH | part::DAY) {
            return self.read_date(text);
        }
        if prefix.is_none() && text.starts_with(|c: char| c.is_ascii_alphabetic()) {
            self.is_zone_named = true;
            return self.set_zone(TimeZone::named(text).map_err(Invalid::Other)?);
        }
        let (digits, offset) = text.split_once('-').filter(|_| !self.has(part::TIME)).ok_or(Invalid::Syntax)?;
        self.read_offset(-1, offset)?;
        if prefix == Some(Keyword::JulianPrefix) && !self.is_time_only {
            self.read_julian_day(digits)?;
            return self.claim(part::TIME);
        }
        self.read_compact(digits, self.is_time_only)
    }

    /// Reads a whole date whose parts have separators.
    fn read_date(&mut self, mut text: &str) -> Parsed<()> {
        let mut runs = SmallVec::<&str, 3>::new();
        while !text.is_empty() {
            take(&mut text, |byte| !byte.is_ascii_alphanumeric());
            let is_number = text.bytes().next().ok_or(Invalid::Syntax)?.is_ascii_digit();
            runs.push(take(&mut text, |byte| byte.is_ascii_alphanumeric() && byte.is_ascii_digit() == is_number));
            // As in PostgreSQL, any character can be the separator.
            text = text.get(1..).unwrap_or_default();
        }
        let parts = || runs.iter().copied();
        let is_name = |part: &&str| part.starts_with(|c: char| c.is_ascii_alphabetic());
        for name in parts().filter(is_name) {
            let Some(Keyword::Month(month)) = Keyword::find(name) else { return Err(Invalid::Syntax) };
            (self.date.month, self.has_named_month) = (month, true);
            self.claim(part::MONTH)?;
        }
        parts().filter(|part| !is_name(part)).try_for_each(|number| self.read_field(number))?;
        if self.given & !part::ZONE == part::DATE { Ok(()) } else { Err(Invalid::Syntax) }
    }

    fn read_number(&mut self, text: &str) -> Parsed<()> {
        let point = text.find('.');
        match self.prefix.take() {
            Some(Keyword::JulianPrefix) => self.read_julian_day(text),
            Some(_) => self.read_compact(text, true),
            None if self.is_time_only => self.read_compact(text, true),
            None if point.is_some() && self.given & part::DATE == 0 => self.read_date(text),
            None if point > Some(2) || (text.len() >= 6 && (self.given & part::DATE == 0 || !self.has(part::TIME))) => {
                self.read_compact(text, false)
            }
            None => self.read_field(text),
        }
    }

    fn read_julian_day(&mut self, text: &str) -> Parsed<()> {
        let (day, fraction) = split_fraction(text)?;
        (self.date, self.year_form) = (Date::from_days(integer(day)? - JULIAN_DAY_OF_EPOCH), YearForm::Julian);
        self.claim(part::DATE)?;
        if day.len() < text.len() { self.set_time((fraction * DAY as f64) as i64) } else { Ok(()) }
    }

    /// Reads `yyyymmdd` or `yymmdd` if the date is incomplete and `is_time` is not set, and else `hhmmss` or `hhmm`.
    fn read_compact(&mut self, text: &str, is_time: bool) -> Parsed<()> {
        let (digits, fraction) = split_fraction(text)?;
        if !is_time && !self.has(part::DATE) && digits.len() == text.len() && digits.len() >= 6 {
            self.claim(part::DATE)?;
            let (year, rest) = digits.split_at(digits.len() - 4);
            self.date = Date { year: integer(year)?, month: integer(&rest[..2])?, day: integer(&rest[2..])? };
            self.year_form = if year.len() == 2 { YearForm::Short } else { YearForm::Full };
            return Ok(());
        }
        if !matches!(digits.len(), 4 | 6) {
            return Err(Invalid::Syntax);
        }
        let (hours, minutes, seconds) = (integer(&digits[..2])?, integer(&digits[2..4])?, integer(&digits[4..])?);
        self.clock = Clock { hours, minutes, seconds, micros: fraction_micros(fraction) };
        self.claim(part::TIME)
    }

    /// Reads the next field of the date, or the time if the date is complete.
    fn read_field(&mut self, text: &str) -> Parsed<()> {
        use part::{DATE, DAY, MONTH, YEAR};
        let (digits, fraction) = split_fraction(text)?;
        let (value, order, is_long) = (integer(digits)?, self.context.style().date_order, text.len() > 2);
        if digits.is_empty() {
            return Err(Invalid::Syntax);
        }
        if digits.len() < text.len() {
            self.clock.micros = fraction_micros(fraction);
        }
        let may_be_year = is_long || order == DateOrder::Ymd;
        let next = match self.given & DATE {
            DATE => return self.read_compact(text, true),
            YEAR if text.len() == 3 && (1..=366).contains(&value) => {
                self.day_of_year = Some(value);
                return self.claim(MONTH | DAY);
            }
            0 if may_be_year => YEAR,
            0 if order == DateOrder::Dmy => DAY,
            0 | YEAR | DAY => MONTH,
            MONTH if self.has_named_month && may_be_year => YEAR,
            MONTH => DAY,
            given if given == MONTH | DAY => YEAR,
            given if given != YEAR | MONTH => return Err(Invalid::Syntax),
            // In `08-Jan-1999`, the first number has turned out to be the day.
            _ if self.has_named_month && is_long && self.year_form == YearForm::Short => {
                (self.date.day, self.date.year, self.year_form) = (self.date.year, value, YearForm::Full);
                return self.claim(DAY);
            }
            _ => DAY,
        };
        match next {
            YEAR => (self.date.year, self.year_form) = (value, if is_long { YearForm::Full } else { YearForm::Short }),
            MONTH => self.date.month = value,
            _ => self.date.day = value,
        }
        self.claim(next)
    }

    fn read_word(&mut self, word: &str, next: Option<&Token<'_>>) -> Parsed<()> {
        let Some(keyword) = Keyword::find(word) else {
            let abbreviation = TimeZone::abbreviated(word);
            self.is_zone_named = abbreviation.is_none();
            return self.set_zone(abbreviation.or_else(|| TimeZone::named(word).ok()).ok_or(Invalid::Syntax)?);
        };
        let (zone, now) = (self.context.time_zone(), self.context.transaction_time());
        match keyword {
            Keyword::Ignored => Ok(()),
            Keyword::Meridiem(is_pm) => self.claim(part::MERIDIEM).map(|()| self.is_pm = Some(is_pm)),
            Keyword::Era(is_bc) => self.claim(part::ERA).map(|()| self.is_bc = is_bc),
            Keyword::Epoch => self.set_special(Special::Epoch),
            Keyword::Infinity => self.set_special(Special::Infinity),
            Keyword::Midnight => {
                self.special = None;
                self.set_time(0)?;
                self.set_zone(TimeZone::utc().clone())
            }
            Keyword::Now if self.is_time_only => self.set_time(zone.local(now).time),
            Keyword::Now => {
                let local = zone.local(now);
                self.date = local.date();
                self.claim(part::DATE)?;
                self.set_time(local.time)?;
                self.set_zone(TimeZone::fixed(zone.offset(now)))
            }
            Keyword::DaylightSaving => {
                let standard = self.zone.as_ref().filter(|zone| !self.is_zone_named && zone.is_fixed());
                self.zone = Some(TimeZone::fixed(standard.ok_or(Invalid::Syntax)?.offset(now) + 3600));
                self.claim(part::DAYLIGHT_SAVING)
            }
            Keyword::JulianPrefix | Keyword::TimePrefix => {
                let is_followed = matches!(next, Some(Token::Number(_) | Token::Clock(_) | Token::Compound(_)));
                let may_have_time = self.is_time_only || self.has(part::DATE);
                self.prefix = Some(keyword);
                if is_followed && (may_have_time || keyword != Keyword::TimePrefix) {
                    Ok(())
                } else {
                    Err(Invalid::Syntax)
                }
            }
            Keyword::Weekday if !self.is_time_only => self.claim(part::WEEKDAY),
            Keyword::Day(days) if !self.is_time_only => {
                self.date = Date::from_days(zone.local(now).days + days);
                self.claim(part::DATE)
            }
            Keyword::Month(month) if !self.is_time_only => {
                // In `8 January`, the first number has turned out to be the day.
                let was_day = self.has(part::MONTH) && !self.has_named_month && (1..=31).contains(&self.date.month);
                let day = if was_day { self.date.month } else { self.date.day };
                (self.date.month, self.date.day, self.has_named_month) = (month, day, true);
                self.claim(if was_day { part::DAY } else { part::MONTH })
            }
            Keyword::Unit | Keyword::Weekday | Keyword::Day(_) | Keyword::Month(_) => Err(Invalid::Syntax),
        }
    }

    /// Applies the era, and checks the fields of the date that have been given.
    fn complete_date(&mut self) -> Parsed<()> {
        self.date.year = match (self.date.year, self.year_form) {
            (year, form) if form == YearForm::Julian || !self.has(part::YEAR) => year,
            (year, YearForm::Short) if !self.is_bc => 1970 + (year + 30) % 100,
            (..=0, _) => return Err(Invalid::Field),
            (year, _) if self.is_bc => 1 - year,
            (year, _) => year,
        };
        if let Some(day) = self.day_of_year {
            self.date = Local { days: Date::new_year(self.date.year).days() + day - 1, time: 0 }.date();
        }
        match (self.date.month, self.date.day) {
            (1..=12, 1..=31) if self.has(part::DATE) && !self.date.is_valid() => Err(Invalid::Field),
            (1..=12, 1..=31) => Ok(()),
            _ => Err(Invalid::FieldOrder),
        }
    }

    fn complete_time(&mut self) -> Parsed<()> {
        match self.is_pm {
            Some(_) if self.clock.hours > 12 => return Err(Invalid::Field),
            Some(is_pm) => self.clock.hours = self.clock.hours % 12 + 12 * i64::from(is_pm),
            None => {}
        }
        match self.is_time_only {
            true if !self.clock.has_valid_fields() || self.clock.total_micros() > DAY.into() => Err(Invalid::Field),
            true if !self.has(part::TIME) => Err(Invalid::Syntax),
            _ => Ok(()),
        }
    }
}
