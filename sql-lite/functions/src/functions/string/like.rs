//! `LIKE` and `ILIKE` (PostgreSQL manual, section 9.7.1).
//!
//! The operators take a backslash as the escape character. For an `ESCAPE` clause, the parser first passes the pattern
//! to `like_escape`.

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::{Datum, reserve_text};

use super::case::lowercase;
use crate::context::Environment;
use crate::functions::aggregate::content;
use crate::functions::declared::*;
use crate::functions::limit::{WorkLimit, checked};
use crate::functions::{Args, Function};

macro_rules! operators {
    ($($ty:ident)*) => {
        &[
            $(
                Function::scalar("~~", &[$ty, TEXT], BOOL, |args| Ok(like(args, Mode::Text)?.into())),
                Function::scalar("!~~", &[$ty, TEXT], BOOL, |args| Ok((!like(args, Mode::Text)?).into())),
                Function::scalar("~~*", &[$ty, TEXT], BOOL, |args| Ok(ilike(args)?.into())),
                Function::scalar("!~~*", &[$ty, TEXT], BOOL, |args| Ok((!ilike(args)?).into())),
                Function::scalar("~~*", &[$ty, TEXT], BOOL, |args| Ok(like(args, Mode::AsciiCase)?.into())).for_ascii(),
                Function::scalar("!~~*", &[$ty, TEXT], BOOL, |args| Ok((!like(args, Mode::AsciiCase)?).into()))
                    .for_ascii(),
            )*
            Function::scalar("~~", &[BYTEA, BYTEA], BOOL, |args| Ok(like(args, Mode::Bytes)?.into())),
            Function::scalar("!~~", &[BYTEA, BYTEA], BOOL, |args| Ok((!like(args, Mode::Bytes)?).into())),
            Function::scalar("like_escape", &[TEXT, TEXT], TEXT, like_escape),
        ]
    };
}

pub(in crate::functions) const FUNCTIONS: &[Function] = operators!(TEXT BPCHAR);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Text,
    /// Ignores the case of ASCII letters.
    AsciiCase,
    Bytes,
}

impl Mode {
    /// Returns `input`, which is not empty, without its first character.
    fn skip_character(self, input: &[u8]) -> &[u8] {
        let length = if self == Self::Bytes { 1 } else { input[0].leading_ones().max(1) };
        input.get(length as usize..).unwrap_or_default()
    }

    fn equal(self, a: u8, b: u8) -> bool {
        a == b || (self == Self::AsciiCase && a.eq_ignore_ascii_case(&b))
    }

    /// Returns the number of bytes at the start of `input` at which no match of `pattern` can begin.
    fn mismatches(self, input: &[u8], pattern: &[u8]) -> usize {
        match pattern {
            [] | [b'%' | b'_' | b'\\', ..] => 0,
            [first, ..] => input.iter().position(|byte| self.equal(*byte, *first)).unwrap_or(input.len()),
        }
    }
}

fn like(args: Args<'_>, mode: Mode) -> Result<bool> {
    matches(content(&args[0])?, content(&args[1])?, mode, args.env)
}

fn ilike(args: Args<'_>) -> Result<bool> {
    let (input, pattern) = (args[0].as_str()?, args[1].as_str()?);
    if input.is_ascii() && pattern.is_ascii() {
        return like(args, Mode::AsciiCase);
    }
    matches(lowercase(input, args.env).as_bytes(), lowercase(pattern, args.env).as_bytes(), Mode::Text, args.env)
}

/// Matches without recursion. After a mismatch only the last `%` needs to take more input, because it can absorb
/// whatever an earlier one could.
fn matches(mut input: &[u8], mut pattern: &[u8], mode: Mode, env: &Environment) -> Result<bool> {
    let mut limit = WorkLimit::new("the LIKE pattern", env);
    let mut after_wildcard = None;
    loop {
        limit.add(1)?;
        (input, pattern) = match (input, pattern) {
            ([], rest) => return Ok(rest.iter().all(|byte| *byte == b'%')),
            (_, [b'%']) => return Ok(true),
            (_, [b'%', rest @ ..]) => *after_wildcard.insert((input, rest)),
            (_, [b'_', rest @ ..]) => (mode.skip_character(input), rest),
            (_, [b'\\']) => {
                return Err(error!(INVALID_ESCAPE_SEQUENCE, "LIKE pattern must not end with escape character"));
            }
            ([actual, tail @ ..], [b'\\', byte, rest @ ..]) if mode.equal(*actual, *byte) => (tail, rest),
            ([actual, tail @ ..], [byte, rest @ ..]) if *byte != b'\\' && mode.equal(*actual, *byte) => (tail, rest),
            _ => match after_wildcard {
                Some((start, rest)) => {
                    let start = mode.skip_character(start);
                    let skipped = mode.mismatches(start, rest);
                    limit.add(skipped)?;
                    *after_wildcard.insert((&start[skipped..], rest))
                }
                None => return Ok(false),
            },
        };
    }
}

/// Returns the character of an `ESCAPE` clause, or `None` if the clause turns escaping off.
pub(super) fn escape_character(text: &str) -> Result<Option<char>> {
    if text.chars().nth(1).is_some() {
        return Err(error!(INVALID_ESCAPE_SEQUENCE, "invalid escape string")
            .with_hint("Escape string must be empty or one character."));
    }
    Ok(text.chars().next())
}

/// Rewrites a pattern so that its escape character is the backslash.
fn like_escape(args: Args<'_>) -> Result<Datum> {
    let escape = escape_character(args[1].as_str()?)?;
    let (mut out, mut characters) = (String::new(), args[0].as_str()?.chars());
    while let Some(c) = characters.next() {
        reserve_text(&mut out, 2 * size_of::<char>(), args.env)?;
        match c {
            _ if Some(c) == escape => out.extend(std::iter::once('\\').chain(characters.next())),
            '\\' => out.push_str(r"\\"),
            _ => out.push(c),
        }
    }
    checked(&out, args.env)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn reference(input: &[char], pattern: &[char]) -> bool {
        match pattern {
            [] => input.is_empty(),
            ['%', rest @ ..] => (0..=input.len()).any(|skipped| reference(&input[skipped..], rest)),
            ['_', rest @ ..] => !input.is_empty() && reference(&input[1..], rest),
            ['\\', c, rest @ ..] | [c, rest @ ..] => input.first() == Some(c) && reference(&input[1..], rest),
        }
    }

    proptest! {
        #[test]
        fn agrees_with_exhaustive_search(input in "[aéè%]{0,6}", pattern in r"([aéè]|%|%|_|\\[%a]){0,5}") {
            let expected = reference(&Vec::from_iter(input.chars()), &Vec::from_iter(pattern.chars()));
            let env = Environment::for_test();
            prop_assert_eq!(matches(input.as_bytes(), pattern.as_bytes(), Mode::Text, &env), Ok(expected));
        }
    }
}
