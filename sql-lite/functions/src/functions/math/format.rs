//! `to_char` for numbers (PostgreSQL manual, section 9.8), with the separators of the locale "C".

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{Datum, Numeric, Rounding, Type};

use crate::functions::Args;

const TEMPLATE_BYTES_MAX: usize = 1024;
const UNSUPPORTED_PATTERNS: [&str; 11] = ["B", "C", "EEEE", "L", "PL", "PR", "RN", "SG", "SP", "TH", "V"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Token {
    /// `9`: a digit that is dropped if it is an insignificant zero.
    Digit,
    /// `0`: a digit that is always written.
    PaddedDigit,
    Point,
    Separator,
    /// `S`: a plus or minus sign next to the number.
    Sign,
    /// `MI`: a minus sign at a fixed position.
    Minus,
    /// `FM`: suppresses padding and trailing zeros.
    FillMode,
    Literal(char),
}

pub(super) fn to_char(args: Args<'_>) -> Result<Datum> {
    let tokens = parse(args[1].as_str()?)?;
    let is_digit = |token: &Token| matches!(token, Token::Digit | Token::PaddedDigit);
    let point = tokens.iter().position(|token| *token == Token::Point).unwrap_or(tokens.len());
    let [before, after] = [&tokens[..point], &tokens[point..]].map(|part| part.iter().copied().filter(is_digit));
    let is_compact = tokens.contains(&Token::FillMode);
    let text = rounded(args, after.clone().count())?;
    check_decimals(&text, &tokens[point..], before.clone().count(), is_compact)?;
    let number = Digits::new(&text, before.collect(), after.collect(), is_compact);
    let (padding, mut out) = (if is_compact { "" } else { " " }, String::new());

    let is_number = |token: &Token| is_digit(token) || *token == Token::Point;
    let (first, last) = (tokens.iter().position(is_number), tokens.iter().rposition(is_number));
    let (minus, sign) = if number.is_negative { ("-", "-") } else { (padding, "+") };
    let (leading, trailing) = match tokens.iter().position(|token| *token == Token::Sign) {
        None if tokens.contains(&Token::Minus) => ("", ""),
        None => (minus, ""),
        position if position < first && first != Some(point) => (sign, ""),
        // As in PostgreSQL, a sign without digits between it and the point follows the number.
        position if position < first || position > last => ("", sign),
        Some(_) => return Err(SqlError::unsupported("the pattern \"S\" between digits in to_char")),
    };

    let (mut digits, mut has_started) = (number.digits.chars(), false);
    for (position, token) in tokens.iter().enumerate() {
        match token {
            Token::Digit | Token::PaddedDigit | Token::Point => match digits.next() {
                Some(' ') => out.push_str(padding),
                Some(digit) => {
                    out.push_str(if has_started { "" } else { leading });
                    out.push(digit);
                    has_started = true;
                }
                None => {}
            },
            Token::Separator => out.push_str(if has_started { "," } else { padding }),
            Token::Minus => out.push_str(minus),
            Token::Literal(character) => out.push(*character),
            Token::Sign | Token::FillMode => {}
        }
        out.push_str(if Some(position) == last { trailing } else { "" });
    }
    Ok(out.into())
}

/// Rejects the cases in which PostgreSQL's result ends early, because `number` has no digit for a position after the
/// point. `tail` is the template from its point on, and `width` the number of its digits before that.
fn check_decimals(number: &str, tail: &[Token], width: usize, is_compact: bool) -> Result<()> {
    let magnitude = number.trim_start_matches('-');
    let (whole, fraction) = magnitude.split_once('.').unwrap_or((magnitude, ""));
    let is_digit = |token: &&Token| matches!(token, Token::Digit | Token::PaddedDigit);
    let has_no_fraction = !tail.is_empty() && fraction.is_empty();
    let mut unfilled = tail.iter().filter(is_digit).skip(fraction.len());
    let ends_early = has_no_fraction || unfilled.any(|token| !is_compact || *token == Token::PaddedDigit);
    let has_suffix = tail.iter().any(|token| !is_digit(&token) && !matches!(token, Token::Point | Token::FillMode));
    if (ends_early && has_suffix) || (has_no_fraction && whole.len() > width) {
        return Err(SqlError::unsupported("a to_char template with decimals that the number lacks"));
    }
    Ok(())
}

/// A number that has been fitted to the digit positions of a template.
struct Digits {
    /// One character for each position, including the decimal point. Dropped zeros are spaces at the start, and are
    /// missing at the end.
    digits: String,
    is_negative: bool,
}

impl Digits {
    /// `before` and `after` are the template's digits on each side of its decimal point.
    fn new(number: &str, before: Vec<Token>, after: Vec<Token>, is_compact: bool) -> Self {
        let (is_negative, magnitude, width) = (number.starts_with('-'), number.trim_start_matches('-'), before.len());
        let (mut whole, mut fraction) = magnitude.split_once('.').unwrap_or((magnitude, ""));
        let point = if fraction.is_empty() { "" } else { "." };
        if whole.len() > width {
            return Self { digits: format!("{}{point}{}", "#".repeat(width), "#".repeat(fraction.len())), is_negative };
        }
        if is_compact {
            let padded = after.iter().rposition(|token| *token == Token::PaddedDigit).map_or(0, |last| last + 1);
            fraction = &fraction[..fraction.trim_end_matches('0').len().max(padded).min(fraction.len())];
        }
        if whole == "0" && !fraction.is_empty() {
            whole = "";
        }
        let padded = before.iter().skip_while(|token| **token == Token::Digit).count();
        Self { digits: format!("{:>width$}{point}{fraction}", format!("{whole:0>padded$}")), is_negative }
    }
}

/// Returns the first argument as text with `decimals` digits after the point. A float has fewer if they would exceed
/// its precision.
fn rounded(args: Args<'_>, decimals: usize) -> Result<String> {
    let exact = |value: &Numeric| value.round(decimals as i64, Rounding::Nearest).map(|value| value.to_string());
    match &args[0] {
        Datum::Int(value) => exact(&i128::from(*value).into()),
        Datum::Float(value) if value.is_finite() => {
            let precision = if args.types[0] == Type::FLOAT4 { f32::DIGITS } else { f64::DIGITS } as usize;
            let decimals = decimals.min(precision.saturating_sub(format!("{:.0}", value.abs()).len()));
            Ok(format!("{value:.decimals$}"))
        }
        value => match value.as_numeric() {
            Ok(value) if value.is_finite() => exact(value),
            _ => Err(SqlError::unsupported("to_char of NaN or infinity")),
        },
    }
}

pub(super) fn check_template_length(template: &str) -> Result<()> {
    if template.len() > TEMPLATE_BYTES_MAX {
        return Err(error!(
            PROGRAM_LIMIT_EXCEEDED,
            "a number template cannot be longer than {TEMPLATE_BYTES_MAX} bytes"
        ));
    }
    Ok(())
}

fn parse(template: &str) -> Result<Vec<Token>> {
    check_template_length(template)?;
    let (mut tokens, mut rest, mut is_quoted) = (Vec::new(), template, false);
    while let Some(character) = rest.chars().next() {
        let starts_with = |pattern: &str| rest.starts_with(pattern) || rest.starts_with(&pattern.to_ascii_lowercase());
        if !is_quoted && let Some(pattern) = UNSUPPORTED_PATTERNS.into_iter().find(|pattern| starts_with(pattern)) {
            return Err(SqlError::unsupported(format_args!("the pattern \"{pattern}\" in to_char")));
        }
        let (token, bytes) = match (character.to_ascii_uppercase(), rest.chars().nth(1)) {
            ('"', _) => {
                (is_quoted, rest) = (!is_quoted, &rest[1..]);
                continue;
            }
            ('\\', Some(escaped)) if is_quoted || escaped == '"' => (Token::Literal(escaped), 1 + escaped.len_utf8()),
            _ if is_quoted => (Token::Literal(character), character.len_utf8()),
            ('9', _) => (Token::Digit, 1),
            ('0', _) => (Token::PaddedDigit, 1),
            ('.' | 'D', _) => (Token::Point, 1),
            (',' | 'G', _) => (Token::Separator, 1),
            ('S', _) => (Token::Sign, 1),
            _ if starts_with("MI") => (Token::Minus, 2),
            _ if starts_with("FM") => (Token::FillMode, 2),
            _ => (Token::Literal(character), character.len_utf8()),
        };
        tokens.push(token);
        rest = &rest[bytes..];
    }
    if tokens.windows(2).any(|pair| pair == [Token::Separator, Token::Point]) {
        return Err(SqlError::unsupported("a group separator directly before the decimal point in to_char"));
    }
    let count = |wanted| tokens.iter().filter(|token| **token == wanted).count();
    match (count(Token::Point), count(Token::Sign), count(Token::Minus)) {
        (2.., _, _) => Err(error!(SYNTAX_ERROR, "multiple decimal points")),
        (_, 2.., _) => Err(error!(SYNTAX_ERROR, "cannot use \"S\" twice")),
        (_, 1, 1..) => Err(error!(SYNTAX_ERROR, "cannot use \"S\" and \"MI\" together")),
        _ => Ok(tokens),
    }
}
