//! The regular expression operators and functions, and `SIMILAR TO` (PostgreSQL manual, sections 9.7.2 and 9.7.3).

use regex::Captures;

use super::like::escape_character;
use super::pattern::Search;
use super::regex_syntax::Flags;
use super::{clamp, split_at_char, text_or};
use crate::error::{Result, SqlError, error};
use crate::functions::declared::*;
use crate::functions::limit::{WorkLimit, append, collect_values};
use crate::functions::{Args, Function, RowSet};
use crate::value::{Datum, check_value_size};

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    Function::scalar("~", &[TEXT, TEXT], BOOL, |args| Ok(is_match(args, "c")?.into())),
    Function::scalar("~", &[BPCHAR, TEXT], BOOL, |args| Ok(is_match(args, "c")?.into())),
    Function::scalar("~*", &[TEXT, TEXT], BOOL, |args| Ok(is_match(args, "i")?.into())),
    Function::scalar("~*", &[BPCHAR, TEXT], BOOL, |args| Ok(is_match(args, "i")?.into())),
    Function::scalar("!~", &[TEXT, TEXT], BOOL, |args| Ok((!is_match(args, "c")?).into())),
    Function::scalar("!~", &[BPCHAR, TEXT], BOOL, |args| Ok((!is_match(args, "c")?).into())),
    Function::scalar("!~*", &[TEXT, TEXT], BOOL, |args| Ok((!is_match(args, "i")?).into())),
    Function::scalar("!~*", &[BPCHAR, TEXT], BOOL, |args| Ok((!is_match(args, "i")?).into())),
    Function::scalar("regexp_like", &[TEXT, TEXT], BOOL, regexp_like),
    Function::scalar("regexp_like", &[TEXT, TEXT, TEXT], BOOL, regexp_like),
    Function::scalar("regexp_count", &[TEXT, TEXT], INT4, regexp_count),
    Function::scalar("regexp_count", &[TEXT, TEXT, INT4], INT4, regexp_count),
    Function::scalar("regexp_count", &[TEXT, TEXT, INT4, TEXT], INT4, regexp_count),
    Function::scalar("regexp_match", &[TEXT, TEXT], TEXT_ARRAY, regexp_match),
    Function::scalar("regexp_match", &[TEXT, TEXT, TEXT], TEXT_ARRAY, regexp_match),
    Function::set("regexp_matches", &[TEXT, TEXT], TEXT_ARRAY, regexp_matches),
    Function::set("regexp_matches", &[TEXT, TEXT, TEXT], TEXT_ARRAY, regexp_matches),
    Function::scalar("regexp_replace", &[TEXT, TEXT, TEXT], TEXT, regexp_replace),
    Function::scalar("regexp_replace", &[TEXT, TEXT, TEXT, TEXT], TEXT, regexp_replace),
    Function::scalar("regexp_split_to_array", &[TEXT, TEXT], TEXT_ARRAY, split_to_array),
    Function::scalar("regexp_split_to_array", &[TEXT, TEXT, TEXT], TEXT_ARRAY, split_to_array),
    Function::set("regexp_split_to_table", &[TEXT, TEXT], TEXT, split_to_table),
    Function::set("regexp_split_to_table", &[TEXT, TEXT, TEXT], TEXT, split_to_table),
    Function::scalar("substring", &[TEXT, TEXT], TEXT, |args| substring(args, args[1].as_str()?)),
    Function::scalar("substring", &[TEXT, TEXT, TEXT], TEXT, similar_substring),
    Function::scalar("similar_to_escape", &[TEXT], TEXT, similar_to_escape),
    Function::scalar("similar_to_escape", &[TEXT, TEXT], TEXT, similar_to_escape),
];

/// Prepares to search the first argument for the second.
fn search(args: Args<'_>, flags: Flags) -> Result<Search<'_>> {
    Search::new(args.values[0].as_str()?, args[1].as_str()?, flags, args.env)
}

fn is_match(args: Args<'_>, letters: &str) -> Result<bool> {
    search(args, Flags::default().with(letters)?)?.has_match()
}

/// Prepares a search with the optional flags at `flags_at`, for a function that rejects the flag `g`.
fn search_of<'a>(function: &str, args: Args<'a>, flags_at: usize) -> Result<Search<'a>> {
    let flags = Flags::default().with(text_or(args, flags_at, "")?)?;
    if flags.is_global {
        return Err(error!(INVALID_PARAMETER_VALUE, "{function}() does not support the \"global\" option"));
    }
    search(args, flags)
}

/// Returns the first match, or all of them if the optional flags at `flags_at` include `g`.
fn selected_matches(args: Args<'_>, flags_at: usize) -> Result<impl Iterator<Item = Result<Captures<'_>>>> {
    let flags = Flags::default().with(text_or(args, flags_at, "")?)?;
    Ok(search(args, flags)?.matches(0).take(if flags.is_global { usize::MAX } else { 1 }))
}

/// Returns the text of each group, or of the whole match if the pattern has no groups.
fn groups<'a>(captures: &'a Captures<'a>) -> impl Iterator<Item = Datum> {
    captures.iter().skip(usize::from(captures.len() > 1)).map(|group| group.map(|group| group.as_str()).into())
}

fn group_array(captures: &Captures<'_>) -> Result<Datum> {
    collect_values(groups(captures)).map(Datum::array)
}

fn regexp_like(args: Args<'_>) -> Result<Datum> {
    Ok(search_of("regexp_like", args, 2)?.has_match()?.into())
}

fn regexp_count(args: Args<'_>) -> Result<Datum> {
    let (text, start) = (args[0].as_str()?, args.values.get(2).map_or(Ok(1), Datum::as_int)?);
    if start < 1 {
        return Err(error!(INVALID_PARAMETER_VALUE, "invalid value for parameter \"start\": {start}"));
    }
    let search = search_of("regexp_count", args, 3)?;
    let (skipped, _) = split_at_char(text, clamp(start - 1));
    let is_beyond_end = skipped.chars().count() < clamp(start - 1);
    let mut matches = search.matches(skipped.len()).take(if is_beyond_end { 0 } else { usize::MAX });
    matches.try_fold(0, |count, found| found.map(|_| count + 1)).map(Datum::Int)
}

fn regexp_match(args: Args<'_>) -> Result<Datum> {
    search_of("regexp_match", args, 2)?.matches(0).next().map_or(Ok(Datum::Null), |found| group_array(&found?))
}

fn regexp_matches(args: Args<'_>) -> Result<RowSet> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    for captures in selected_matches(args, 2)? {
        let row = group_array(&captures?)?;
        bytes += row.size_bytes();
        check_value_size(bytes)?;
        rows.push(row);
    }
    Ok(Box::new(rows.into_iter().map(Ok)))
}

fn regexp_replace(args: Args<'_>) -> Result<Datum> {
    let text = args[0].as_str()?;
    let (mut out, mut copied) = (String::new(), 0);
    let mut limit = WorkLimit::new("regexp_replace", args.env);
    for captures in selected_matches(args, 3)? {
        let captures = captures?;
        append(&mut out, &text[copied..captures.get_match().start()])?;
        expand(args[2].as_str()?, &captures, &mut out, &mut limit)?;
        copied = captures.get_match().end();
    }
    append(&mut out, &text[copied..])?;
    Ok(out.into())
}

/// Appends `template`, in which `\1` to `\9` stand for the groups and `\&` for the whole match.
fn expand(mut template: &str, captures: &Captures<'_>, out: &mut String, limit: &mut WorkLimit<'_>) -> Result<()> {
    let group = |number: u8| captures.get(number.into()).map_or("", |group| group.as_str());
    while let Some((plain, rest)) = template.split_once('\\') {
        limit.add(1)?;
        let expansion;
        (expansion, template) = match rest.bytes().next() {
            Some(digit @ b'1'..=b'9') => (group(digit - b'0'), &rest[1..]),
            Some(b'&') => (group(0), &rest[1..]),
            Some(b'\\') => ("\\", &rest[1..]),
            _ => ("\\", rest),
        };
        append(out, plain)?;
        append(out, expansion)?;
    }
    append(out, template)
}

/// Splits at the matches, except for empty ones at either end of the string or directly after another match.
fn split(function: &str, args: Args<'_>) -> Result<Vec<Datum>> {
    let (text, mut fields, mut start) = (args[0].as_str()?, Vec::new(), 0);
    for captures in search_of(function, args, 2)?.matches(0) {
        let found = captures?.get_match();
        if found.end() > start && found.start() < text.len() {
            fields.push(&text[std::mem::replace(&mut start, found.end())..found.start()]);
            check_value_size(fields.len() * size_of::<Datum>())?;
        }
    }
    collect_values(fields.into_iter().chain([&text[start..]]).map(Datum::from))
}

fn split_to_array(args: Args<'_>) -> Result<Datum> {
    split("regexp_split_to_array", args).map(Datum::array)
}

fn split_to_table(args: Args<'_>) -> Result<RowSet> {
    Ok(Box::new(split("regexp_split_to_table", args)?.into_iter().map(Ok)))
}

fn substring(args: Args<'_>, pattern: &str) -> Result<Datum> {
    let found = Search::new(args[0].as_str()?, pattern, Flags::default(), args.env)?.matches(0).next();
    Ok(found.transpose()?.and_then(|captures| groups(&captures).next()).into())
}

fn similar_substring(args: Args<'_>) -> Result<Datum> {
    // The part before the first separator must match as little as possible.
    substring(args, &similar_to_regex(args[1].as_str()?, args[2].as_str()?, ".*?")?)
}

fn similar_to_escape(args: Args<'_>) -> Result<Datum> {
    Ok(similar_to_regex(args[0].as_str()?, text_or(args, 1, "\\")?, ".*")?.into())
}

/// Converts a pattern of `SIMILAR TO`. An escaped double quote starts or ends the only capturing group, before which
/// `%` becomes `leading_wildcard`.
fn similar_to_regex(pattern: &str, escape: &str, leading_wildcard: &str) -> Result<String> {
    let escape = escape_character(escape)?;
    let (mut out, mut characters) = (String::from("^(?:"), pattern.chars());
    let (mut separators, mut open_brackets) = (0, 0_usize);
    while let Some(c) = characters.next() {
        match c {
            _ if Some(c) == escape => match characters.next() {
                Some('"') if open_brackets == 0 => {
                    out.push_str(["){1,1}?(", "){1,1}(?:"].get(separators).ok_or_else(too_many_separators)?);
                    separators += 1;
                }
                Some(escaped) => out.extend(['\\', escaped]),
                None => {}
            },
            '\\' => out.push_str(r"\\"),
            '[' | ']' => {
                let opens = c == '[' && (open_brackets == 0 || characters.as_str().starts_with(':'));
                open_brackets = (open_brackets + usize::from(opens)).saturating_sub(usize::from(c == ']'));
                out.push(c);
            }
            _ if open_brackets > 0 => out.push(c),
            '%' => out.push_str(if separators == 0 { leading_wildcard } else { ".*" }),
            '_' => out.push('.'),
            '(' => out.push_str("(?:"),
            '.' | '^' | '$' => out.extend(['\\', c]),
            _ => out.push(c),
        }
    }
    append(&mut out, ")$")?;
    Ok(out)
}

fn too_many_separators() -> SqlError {
    error!(
        INVALID_USE_OF_ESCAPE_CHARACTER,
        "SQL regular expression may not contain more than two escape-double-quote separators"
    )
}
