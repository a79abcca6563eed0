//! Splits the text of a date, a time or an interval into tokens (PostgreSQL manual, appendix B.1).

use smallvec::SmallVec;

use super::input::{Invalid, Parsed};
use super::{HOUR, MINUTE, MONTH_NAMES, SECOND, WEEKDAY_NAMES};

const TOKENS_MAX: usize = 25;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Token<'a> {
    /// Digits, with at most one decimal point.
    Number(&'a str),
    /// Digits with colons.
    Clock(&'a str),
    /// Parts with separators between them: a date, the name of a zone, or a time such as `040506-08`.
    Compound(&'a str),
    /// A sign, which is 1 or -1, and digits that may contain `.`, `:` or `-`.
    Signed(i8, &'a str),
    Word(&'a str),
    /// A minus sign and `infinity`.
    NegativeInfinity,
}

/// The meaning of a word in a date or a time, other than a time zone.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keyword {
    /// Counts from 1.
    Month(i64),
    Weekday,
    /// Whether the time is in the afternoon.
    Meridiem(bool),
    /// Whether the year is before Christ.
    Era(bool),
    /// The number of days from today.
    Day(i64),
    Now,
    Epoch,
    Infinity,
    Midnight,
    /// Moves the preceding zone by an hour.
    DaylightSaving,
    /// The next token is a Julian day.
    JulianPrefix,
    /// The next token is a time.
    TimePrefix,
    /// A unit that can be joined to a number, as in `1h30m`.
    Unit,
    Ignored,
}

impl Keyword {
    pub(super) fn find(word: &str) -> Option<Self> {
        let position = |names: &[&str]| {
            names.iter().position(|name| word.eq_ignore_ascii_case(name) || word.eq_ignore_ascii_case(&name[..3]))
        };
        Some(match word {
            "t" => Self::TimePrefix,
            "j" | "jd" | "julian" => Self::JulianPrefix,
            "am" | "pm" => Self::Meridiem(word == "pm"),
            "ad" | "bc" => Self::Era(word == "bc"),
            "yesterday" => Self::Day(-1),
            "today" => Self::Day(0),
            "tomorrow" => Self::Day(1),
            "now" => Self::Now,
            "epoch" => Self::Epoch,
            "infinity" => Self::Infinity,
            "allballs" => Self::Midnight,
            "dst" => Self::DaylightSaving,
            "y" | "d" | "h" | "m" | "mm" | "s" => Self::Unit,
            "at" | "on" => Self::Ignored,
            "sept" => Self::Month(9),
            "tues" | "weds" | "thur" | "thurs" => Self::Weekday,
            _ => match position(&MONTH_NAMES) {
                Some(index) => Self::Month(index as i64 + 1),
                None => position(&WEEKDAY_NAMES).map(|_| Self::Weekday)?,
            },
        })
    }
}

/// Splits a text in lower case. Spaces and other punctuation only separate the tokens.
pub(super) fn tokenize(mut text: &str) -> Parsed<SmallVec<Token<'_>, 6>> {
    let is_space = |byte: u8| matches!(byte, b' ' | b'\t'..=b'\r');
    let mut tokens = SmallVec::new();
    loop {
        take(&mut text, |byte| is_space(byte) || (byte.is_ascii_punctuation() && !b"+-.".contains(&byte)));
        let token = match text.as_bytes().first() {
            None => return Ok(tokens),
            Some(_) if tokens.len() == TOKENS_MAX => return Err(Invalid::Syntax),
            Some(b'0'..=b'9' | b'.') => take_digits(&mut text),
            Some(b'a'..=b'z') => take_letters(&mut text),
            Some(sign @ (b'+' | b'-')) => {
                text = &text[1..];
                take(&mut text, is_space);
                if text.starts_with(|c: char| c.is_ascii_digit()) {
                    let digits = take(&mut text, |byte| byte.is_ascii_digit() || b".:-".contains(&byte));
                    Token::Signed(if *sign == b'-' { -1 } else { 1 }, digits)
                } else if *sign == b'-' && take(&mut text, |byte| byte.is_ascii_alphabetic()) == "infinity" {
                    Token::NegativeInfinity
                } else {
                    return Err(Invalid::Syntax);
                }
            }
            Some(_) => return Err(Invalid::Syntax),
        };
        tokens.push(token);
    }
}

/// Removes a token that starts with a digit or a point. What follows the first digits decides its kind.
fn take_digits<'a>(text: &mut &'a str) -> Token<'a> {
    let start = *text;
    let has_digits = !take(text, |byte| byte.is_ascii_digit()).is_empty();
    let kind = match *text.as_bytes() {
        [b':', ..] => {
            take(text, |byte| byte.is_ascii_digit() || byte == b':' || byte == b'.');
            Token::Clock
        }
        [separator @ (b'-' | b'/' | b'.'), ..] => {
            *text = &text[1..];
            let is_numeric = !take(text, |byte| byte.is_ascii_digit()).is_empty();
            let continues = has_digits && (!is_numeric || text.as_bytes().first() == Some(&separator));
            let belongs = |byte: u8| if is_numeric { byte.is_ascii_digit() } else { byte.is_ascii_alphanumeric() };
            take(text, |byte| continues && (byte == separator || belongs(byte)));
            if continues || separator != b'.' { Token::Compound } else { Token::Number }
        }
        _ => Token::Number,
    };
    kind(&start[..start.len() - text.len()])
}

fn take_letters<'a>(text: &mut &'a str) -> Token<'a> {
    let start = *text;
    let word = take(text, |byte| byte.is_ascii_alphabetic());
    match text.as_bytes().first() {
        Some(b'-' | b'/' | b'.') => {}
        Some(b'+' | b'0'..=b'9') if Keyword::find(word).is_none() => {}
        _ => return Token::Word(word),
    }
    *text = start;
    Token::Compound(take(text, |byte| byte.is_ascii_alphanumeric() || b"+-/_.:".contains(&byte)))
}

/// Removes and returns the longest prefix whose bytes all satisfy `belongs`, which must hold only for ASCII.
pub(super) fn take<'a>(text: &mut &'a str, belongs: impl Fn(u8) -> bool) -> &'a str {
    let (prefix, rest) = text.split_at(text.bytes().take_while(|byte| belongs(*byte)).count());
    *text = rest;
    prefix
}

/// Parses unsigned digits. No digits count as zero.
pub(super) fn digits<T: std::str::FromStr + Default>(text: &str) -> Parsed<T> {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(Invalid::Syntax);
    }
    if text.is_empty() { Ok(T::default()) } else { text.parse().map_err(|_| Invalid::Field) }
}

/// Parses the digits of a field, which has 32 bits.
pub(super) fn integer(text: &str) -> Parsed<i64> {
    digits::<i32>(text).map(i64::from)
}

/// Splits unsigned digits at their optional decimal point, and parses the fraction.
pub(super) fn split_fraction(text: &str) -> Parsed<(&str, f64)> {
    let (whole, fraction) = text.split_at(text.find('.').unwrap_or(text.len()));
    match fraction {
        "" | "." => Ok((whole, 0.0)),
        _ if fraction[1..].bytes().all(|byte| byte.is_ascii_digit()) => {
            Ok((whole, fraction.parse().map_err(|_| Invalid::Syntax)?))
        }
        _ => Err(Invalid::Syntax),
    }
}

/// The fields of a time. The hours have no limit.
#[derive(Clone, Copy, Default)]
pub(super) struct Clock {
    pub(super) hours: i64,
    pub(super) minutes: i64,
    pub(super) seconds: i64,
    pub(super) micros: i64,
}

impl Clock {
    /// Parses `h:m:s` or `h:m`. Two parts are `m:s` if they have a fraction or `prefers_seconds` is set.
    pub(super) fn parse(text: &str, prefers_seconds: bool) -> Parsed<Self> {
        let (hours, minutes, seconds) = match text.split(':').collect::<SmallVec<_, 3>>()[..] {
            [minutes, seconds] if prefers_seconds || seconds.contains('.') => ("", minutes, seconds),
            [hours, minutes] => (hours, minutes, ""),
            [hours, minutes, seconds] => (hours, minutes, seconds),
            _ => return Err(Invalid::Syntax),
        };
        let (hours, minutes, (seconds, fraction)) = (digits(hours)?, integer(minutes)?, split_fraction(seconds)?);
        let clock = Self { hours, minutes, seconds: integer(seconds)?, micros: fraction_micros(fraction) };
        if clock.has_valid_fields() { Ok(clock) } else { Err(Invalid::Field) }
    }

    /// Returns whether the minutes and seconds are in range. There can be a leap second.
    pub(super) const fn has_valid_fields(self) -> bool {
        self.minutes < 60 && self.seconds <= 60
    }

    pub(super) fn total_micros(self) -> i128 {
        i128::from(self.hours) * i128::from(HOUR)
            + i128::from(self.minutes * MINUTE + self.seconds * SECOND + self.micros)
    }
}

/// Converts a fraction of a second.
pub(super) fn fraction_micros(fraction: f64) -> i64 {
    (fraction * SECOND as f64).round_ties_even() as i64
}
