//! `to_number` (PostgreSQL manual, section 9.8), with the separators of the locale "C".
//!
//! Each pattern of the template consumes about one character of the input. A character that does not fit its pattern is
//! skipped, and whatever follows the end of the template is ignored. As in PostgreSQL, the pattern of a digit skips
//! only one byte of a multibyte character.

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{Datum, Numeric};

use crate::functions::Args;

/// The patterns of a template. One that starts with another comes before it.
const PATTERNS: [&str; 20] =
    ["9", "0", ".", "D", ",", "G", "L", "MI", "PL", "SG", "SP", "S", "PR", "TH", "FM", "B", "C", "V", "RN", "EEEE"];

/// Splits a template into patterns. Each other character becomes an empty one.
fn patterns(mut template: &str) -> Result<Vec<&'static str>> {
    super::format::check_template_length(template)?;
    let (mut patterns, mut is_quoted) = (Vec::new(), false);
    while let Some(first) = template.chars().next() {
        let is_next = |it: &&str| template.starts_with(it) || template.starts_with(&it.to_ascii_lowercase());
        let pattern = PATTERNS.into_iter().find(is_next).filter(|_| !is_quoted).unwrap_or_default();
        template = &template[pattern.len().max(first.len_utf8())..];
        match (first, pattern) {
            ('"', _) => is_quoted = !is_quoted,
            ('\\', _) if is_quoted || template.starts_with('"') => {
                template = template.strip_prefix(|_| true).unwrap_or(template);
                patterns.push("");
            }
            (_, "V" | "RN" | "EEEE") => {
                return Err(SqlError::unsupported(format_args!("the pattern \"{pattern}\" in to_number")));
            }
            (_, "D") => patterns.push("."),
            _ => patterns.push(pattern),
        }
    }
    check_signs(&patterns)?;
    Ok(patterns)
}

/// Fails if `S` is combined with another sign, or if `PR` follows a sign or precedes a digit.
fn check_signs(patterns: &[&str]) -> Result<()> {
    let is_sign = |pattern: &&&str| matches!(**pattern, "S" | "MI" | "PL" | "SG" | "PR");
    let signs: Vec<_> = patterns.iter().filter(is_sign).collect();
    let message = if signs.len() > 1 && signs.contains(&&"S") {
        "cannot use \"S\" and \"PL\"/\"MI\"/\"SG\"/\"PR\" together"
    } else if signs.windows(2).any(|pair| *pair[0] != "PR" && *pair[1] == "PR") {
        "cannot use \"PR\" and \"S\"/\"PL\"/\"MI\"/\"SG\" together"
    } else if patterns.iter().skip_while(|pattern| **pattern != "PR").any(|pattern| matches!(*pattern, "9" | "0")) {
        "\"9\" must be ahead of \"PR\""
    } else {
        return Ok(());
    };
    Err(error!(SYNTAX_ERROR, "{message}"))
}

/// Skips a character, or one byte if `text` starts within a character.
fn skip_character(text: &[u8]) -> &[u8] {
    let length = text.first().map_or(0, |byte| byte.leading_ones().max(1));
    text.get(length as usize..).unwrap_or_default()
}

/// Skips a character that cannot be a part of a number.
fn skip_other(text: &[u8]) -> &[u8] {
    if matches!(text, [b'0'..=b'9' | b'.' | b',' | b'+' | b'-', ..]) { text } else { skip_character(text) }
}

/// The number as far as it has been read.
#[derive(Default)]
struct Number {
    is_negative: Option<bool>,
    whole: String,
    /// `None` before the decimal point.
    fraction: Option<String>,
}

impl Number {
    fn has_digits(&self) -> bool {
        !self.whole.is_empty() || self.fraction.as_ref().is_some_and(|digits| !digits.is_empty())
    }

    /// Reads one of `signs` at the start of `input`. Returns the rest, or `None` if there is no such sign.
    fn read_sign<'a>(&mut self, input: &'a [u8], signs: &[u8]) -> Option<&'a [u8]> {
        let (sign, rest) = input.split_first().filter(|(sign, _)| signs.contains(sign))?;
        self.is_negative = Some(*sign != b'+');
        Some(rest)
    }

    /// Reads the input for a digit or the point of the template `patterns`, which has `decimals` digits after its
    /// point, if it has one. Returns the rest.
    fn read<'a>(&mut self, input: &'a [u8], is_digit: bool, patterns: &[&str], decimals: Option<usize>) -> &'a [u8] {
        let mut input = input.strip_prefix(b" ").unwrap_or(input);
        if is_digit && self.is_negative.is_none() && !self.has_digits() {
            let signs: &[u8] = if patterns.contains(&"PR") { b"-+<" } else { b"-+" };
            input = self.read_sign(input, signs).unwrap_or(input);
        }
        let (rest, mut is_read) = (input.get(1..).unwrap_or_default(), true);
        match (input.first().copied().map(char::from), &mut self.fraction) {
            (Some('0'..='9'), Some(fraction)) if Some(fraction.len()) == decimals => return rest,
            (Some(digit @ '0'..='9'), fraction) => fraction.as_mut().unwrap_or(&mut self.whole).push(digit),
            (Some('.'), None) if decimals.is_some() => self.fraction = Some(String::new()),
            _ => is_read = false,
        }
        let has_fixed_sign = ["MI", "PL", "SG"].iter().any(|sign| patterns.contains(sign));
        let signed = match (is_read, patterns.contains(&"S")) {
            _ if self.is_negative.is_some() || !self.has_digits() => None,
            (true, true) => self.read_sign(rest, b"-+"),
            (false, false) if has_fixed_sign => self.read_sign(input, b"-+"),
            _ => None,
        };
        signed.unwrap_or(rest)
    }
}

pub(super) fn to_number(args: Args<'_>) -> Result<Datum> {
    let (mut input, template) = (args[0].as_str()?.as_bytes(), args[1].as_str()?);
    if template.is_empty() {
        return Ok(Datum::Null);
    }
    let patterns = patterns(template)?;
    let count_digits = |part: &[&str]| part.iter().filter(|pattern| matches!(**pattern, "9" | "0")).count();
    let (width, decimals) = match patterns.split(|pattern| *pattern == ".").map(count_digits).collect::<Vec<_>>()[..] {
        [width] => (width, None),
        [width, decimals] => (width, Some(decimals)),
        _ => return Err(error!(SYNTAX_ERROR, "multiple decimal points")),
    };
    args.env.work.add(patterns.len() * patterns.len());
    let mut number = Number::default();
    for pattern in &patterns {
        input = match *pattern {
            "9" | "0" | "." => number.read(input, *pattern != ".", &patterns, decimals),
            "," | "G" => input.strip_prefix(b",").unwrap_or(input),
            "L" => skip_other(input),
            "TH" if decimals.is_none() && number.is_negative != Some(true) => skip_other(skip_other(input)),
            "MI" => number.read_sign(input, b"-").unwrap_or_else(|| skip_other(input)),
            "PL" => number.read_sign(input, b"+").unwrap_or_else(|| skip_other(input)),
            "SG" => number.read_sign(input, b"-+").unwrap_or_else(|| skip_other(input)),
            "" => skip_character(input),
            _ => input,
        };
    }
    if number.whole.trim_start_matches('0').len() > width {
        return Err(error!(NUMERIC_VALUE_OUT_OF_RANGE, "numeric field overflow"));
    }
    let sign = if number.is_negative == Some(true) { "-" } else { " " };
    let fraction = number.fraction.filter(|digits| !digits.is_empty()).map(|digits| format!(".{digits}"));
    Numeric::parse(&format!("{sign}{}{}", number.whole, fraction.unwrap_or_default())).map(Datum::from)
}
