//! `to_char`, `to_date` and `to_timestamp` with a template (PostgreSQL manual, section 9.8).
//!
//! This module splits a template into items, `write` formats a value with them, and `read` parses a text with them.

mod read;
mod write;

use flotilla_sql_types::error::{Result, error};

pub(super) use self::read::{to_date, to_timestamp};
pub(super) use self::write::to_char;

/// The length of the longest template.
const TEMPLATE_BYTES_MAX: usize = 64 << 10;

const ROMAN_MONTHS: [&str; 12] = ["I", "II", "III", "IV", "V", "VI", "VII", "VIII", "IX", "X", "XI", "XII"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Field {
    Year,
    /// The year with a comma after its thousands.
    GroupedYear,
    IsoYear,
    Century,
    Quarter,
    Month,
    MonthName,
    ShortMonthName,
    RomanMonth,
    WeekOfYear,
    WeekOfMonth,
    IsoWeek,
    Day,
    DayOfYear,
    IsoDayOfYear,
    Weekday,
    IsoWeekday,
    WeekdayName,
    ShortWeekdayName,
    Julian,
    Hour24,
    Hour12,
    Minute,
    Second,
    SecondOfDay,
    Millisecond,
    Microsecond,
    Fraction,
    Meridiem,
    Era,
    ZoneName,
    Offset,
    OffsetHour,
    OffsetMinute,
    /// `FX`, which is not a field but changes how the rest of a text is read.
    Exact,
}

impl Field {
    /// Returns whether the text of the field starts with a digit.
    const fn is_number(self) -> bool {
        use Field::*;
        let is_name = matches!(self, MonthName | ShortMonthName | RomanMonth | WeekdayName | ShortWeekdayName);
        !(is_name || matches!(self, Meridiem | Era | ZoneName | Offset | OffsetHour | Exact))
    }

    /// Returns whether the suffix `TH` has an effect.
    const fn has_ordinal(self) -> bool {
        self.is_number() && !matches!(self, Self::OffsetMinute)
    }
}

/// The patterns, their fields and their widths. A pattern comes before those that are its prefixes.
#[rustfmt::skip]
const PATTERNS: &[(&str, Field, usize)] = {
    use Field::*;
    &[
        ("Y,YYY", GroupedYear, 4), ("YYYY", Year, 4), ("YYY", Year, 3), ("YY", Year, 2), ("Y", Year, 1),
        ("IYYY", IsoYear, 4), ("IYY", IsoYear, 3), ("IY", IsoYear, 2), ("IW", IsoWeek, 2), ("IDDD", IsoDayOfYear, 3),
        ("ID", IsoWeekday, 1), ("I", IsoYear, 1), ("CC", Century, 2), ("Q", Quarter, 1), ("J", Julian, 1),
        ("MONTH", MonthName, 9), ("MON", ShortMonthName, 3), ("MM", Month, 2), ("RM", RomanMonth, 4),
        ("WW", WeekOfYear, 2), ("W", WeekOfMonth, 1),
        ("DAY", WeekdayName, 9), ("DY", ShortWeekdayName, 3), ("DDD", DayOfYear, 3), ("DD", Day, 2), ("D", Weekday, 1),
        ("HH24", Hour24, 2), ("HH12", Hour12, 2), ("HH", Hour12, 2), ("MI", Minute, 2),
        ("SSSSS", SecondOfDay, 5), ("SSSS", SecondOfDay, 4), ("SS", Second, 2),
        ("MS", Millisecond, 3), ("US", Microsecond, 6),
        ("FF1", Fraction, 1), ("FF2", Fraction, 2), ("FF3", Fraction, 3), ("FF4", Fraction, 4), ("FF5", Fraction, 5),
        ("FF6", Fraction, 6),
        ("AM", Meridiem, 2), ("PM", Meridiem, 2), ("A.M.", Meridiem, 4), ("P.M.", Meridiem, 4),
        ("AD", Era, 2), ("BC", Era, 2), ("A.D.", Era, 4), ("B.C.", Era, 4),
        ("TZH", OffsetHour, 2), ("TZM", OffsetMinute, 2), ("TZ", ZoneName, 0), ("OF", Offset, 0),
        ("FX", Exact, 0),
    ]
};

/// An occurrence of a pattern in a template.
#[derive(Clone, Copy)]
struct Pattern<'a> {
    field: Field,
    /// The pattern as it is written. Its case decides that of a name.
    spelling: &'a str,
    width: usize,
    /// False after the prefix `FM`.
    is_padded: bool,
    /// True after the prefix `TM`. The locale's names are the English ones, but they are not padded.
    is_localized: bool,
    /// The suffix `TH` or `th`, which makes a number an ordinal.
    ordinal: Option<&'a str>,
}

enum Item<'a> {
    Pattern(Pattern<'a>),
    /// A space or an ASCII punctuation character outside of quotes.
    Separator(char),
    Literal(char),
}

impl Pattern<'_> {
    /// Returns the two words of a `Meridiem` or `Era` pattern. The second one is for the afternoon, or before Christ.
    fn words(&self) -> [&'static str; 2] {
        match (self.field, self.spelling.contains('.')) {
            (Field::Era, false) => ["AD", "BC"],
            (Field::Era, true) => ["A.D.", "B.C."],
            (_, false) => ["AM", "PM"],
            (_, true) => ["A.M.", "P.M."],
        }
    }
}

fn parse_template(mut template: &str) -> Result<Vec<Item<'_>>> {
    if template.len() > TEMPLATE_BYTES_MAX {
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "the template exceeds the limit of {TEMPLATE_BYTES_MAX} bytes"));
    }
    let mut items = Vec::new();
    let mut is_quoted = false;
    loop {
        if !is_quoted && let Some(pattern) = take_pattern(&mut template) {
            items.push(Item::Pattern(pattern));
            continue;
        }
        let mut chars = template.chars();
        match chars.next() {
            None => return Ok(items),
            Some('"') => is_quoted = !is_quoted,
            Some('\\') if is_quoted && !chars.as_str().is_empty() => items.extend(chars.next().map(Item::Literal)),
            Some('\\') if chars.as_str().starts_with('"') => items.extend(chars.next().map(Item::Separator)),
            Some(c) if !is_quoted && (is_space(c) || c.is_ascii_punctuation()) => items.push(Item::Separator(c)),
            Some(literal) => items.push(Item::Literal(literal)),
        }
        template = chars.as_str();
    }
}

const fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\t'..='\r')
}

/// Removes a pattern with its prefix and suffix from the start of `template`. A prefix is removed even without one.
fn take_pattern<'a>(template: &mut &'a str) -> Option<Pattern<'a>> {
    let is_padded = take_keyword(template, "FM", false).is_none();
    let is_localized = is_padded && take_keyword(template, "TM", false).is_some();
    let (spelling, field, width) = PATTERNS.iter().find_map(|&(keyword, field, width)| {
        let is_name = matches!(keyword, "MONTH" | "MON" | "DAY" | "DY");
        Some((take_keyword(template, keyword, is_name)?, field, width))
    })?;
    let ordinal = take_keyword(template, "TH", false);
    if ordinal.is_none() {
        // PostgreSQL accepts and ignores the suffix for spelling out a number.
        *template = template.strip_prefix("SP").unwrap_or(template);
    }
    Some(Pattern { field, spelling, width, is_padded, is_localized, ordinal })
}

/// Removes `keyword` if `text` starts with it in upper case, lower case or, if allowed, capitalized.
fn take_keyword<'a>(text: &mut &'a str, keyword: &str, may_be_capitalized: bool) -> Option<&'a str> {
    let (word, rest) = text.split_at_checked(keyword.len()).filter(|(word, _)| word.eq_ignore_ascii_case(keyword))?;
    let is_lower = word.bytes().skip(may_be_capitalized.into()).all(|byte| !byte.is_ascii_uppercase());
    (word == keyword || is_lower).then(|| {
        *text = rest;
        word
    })
}
