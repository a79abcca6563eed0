//! The regular expression operators and functions, and `SIMILAR TO` (PostgreSQL manual, sections 9.7.2 and 9.7.3).

use std::ops::Range;

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{Datum, check_value_size, push_value, reserve_items, reserve_text};

use super::like::escape_character;
use super::regex::{Flags, Search};
use super::{char_count, clamp, text_or};
use crate::functions::declared::*;
use crate::functions::limit::{WorkLimit, append, checked, collect_values};
use crate::functions::{Args, Function, RowSet};

/// Lists each function with its variant for the collation "C". The body gets the default flags of the variant.
macro_rules! with_variants {
    ($($kind:ident $name:literal [$($parameter:ident)*] -> $result:ident = $body:ident;)*) => {
        &[
            $(
                Function::$kind($name, &[$($parameter),*], $result, |args| $body(args, Flags::new(false))),
                Function::$kind($name, &[$($parameter),*], $result, |args| $body(args, Flags::new(true))).for_ascii(),
            )*
            Function::scalar("similar_to_escape", &[TEXT], TEXT, similar_to_escape),
            Function::scalar("similar_to_escape", &[TEXT, TEXT], TEXT, similar_to_escape),
        ]
    };
}

pub(in crate::functions) const FUNCTIONS: &[Function] = with_variants! {
    scalar "~" [TEXT TEXT] -> BOOL = matches;
    scalar "~" [BPCHAR TEXT] -> BOOL = matches;
    scalar "~*" [TEXT TEXT] -> BOOL = matches_any_case;
    scalar "~*" [BPCHAR TEXT] -> BOOL = matches_any_case;
    scalar "!~" [TEXT TEXT] -> BOOL = differs;
    scalar "!~" [BPCHAR TEXT] -> BOOL = differs;
    scalar "!~*" [TEXT TEXT] -> BOOL = differs_any_case;
    scalar "!~*" [BPCHAR TEXT] -> BOOL = differs_any_case;
    scalar "regexp_like" [TEXT TEXT] -> BOOL = regexp_like;
    scalar "regexp_like" [TEXT TEXT TEXT] -> BOOL = regexp_like;
    scalar "regexp_count" [TEXT TEXT] -> INT4 = regexp_count;
    scalar "regexp_count" [TEXT TEXT INT4] -> INT4 = regexp_count;
    scalar "regexp_count" [TEXT TEXT INT4 TEXT] -> INT4 = regexp_count;
    scalar "regexp_instr" [TEXT TEXT] -> INT4 = regexp_instr;
    scalar "regexp_instr" [TEXT TEXT INT4] -> INT4 = regexp_instr;
    scalar "regexp_instr" [TEXT TEXT INT4 INT4] -> INT4 = regexp_instr;
    scalar "regexp_instr" [TEXT TEXT INT4 INT4 INT4] -> INT4 = regexp_instr;
    scalar "regexp_instr" [TEXT TEXT INT4 INT4 INT4 TEXT] -> INT4 = regexp_instr;
    scalar "regexp_instr" [TEXT TEXT INT4 INT4 INT4 TEXT INT4] -> INT4 = regexp_instr;
    scalar "regexp_substr" [TEXT TEXT] -> TEXT = regexp_substr;
    scalar "regexp_substr" [TEXT TEXT INT4] -> TEXT = regexp_substr;
    scalar "regexp_substr" [TEXT TEXT INT4 INT4] -> TEXT = regexp_substr;
    scalar "regexp_substr" [TEXT TEXT INT4 INT4 TEXT] -> TEXT = regexp_substr;
    scalar "regexp_substr" [TEXT TEXT INT4 INT4 TEXT INT4] -> TEXT = regexp_substr;
    scalar "regexp_match" [TEXT TEXT] -> TEXT_ARRAY = regexp_match;
    scalar "regexp_match" [TEXT TEXT TEXT] -> TEXT_ARRAY = regexp_match;
    set "regexp_matches" [TEXT TEXT] -> TEXT_ARRAY = regexp_matches;
    set "regexp_matches" [TEXT TEXT TEXT] -> TEXT_ARRAY = regexp_matches;
    scalar "regexp_replace" [TEXT TEXT TEXT] -> TEXT = regexp_replace;
    scalar "regexp_replace" [TEXT TEXT TEXT TEXT] -> TEXT = regexp_replace;
    scalar "regexp_replace" [TEXT TEXT TEXT INT4] -> TEXT = regexp_replace_from;
    scalar "regexp_replace" [TEXT TEXT TEXT INT4 INT4] -> TEXT = regexp_replace_from;
    scalar "regexp_replace" [TEXT TEXT TEXT INT4 INT4 TEXT] -> TEXT = regexp_replace_from;
    scalar "regexp_split_to_array" [TEXT TEXT] -> TEXT_ARRAY = split_to_array;
    scalar "regexp_split_to_array" [TEXT TEXT TEXT] -> TEXT_ARRAY = split_to_array;
    set "regexp_split_to_table" [TEXT TEXT] -> TEXT = split_to_table;
    set "regexp_split_to_table" [TEXT TEXT TEXT] -> TEXT = split_to_table;
    scalar "substring" [TEXT TEXT] -> TEXT = regexp_substring;
    scalar "substring" [TEXT TEXT TEXT] -> TEXT = similar_substring;
};

/// Prepares to search the first argument for the second.
fn search(args: Args<'_>, flags: Flags) -> Result<Search<'_>> {
    Search::new(args.values[0].as_str()?, args[1].as_str()?, flags, args.env)
}

fn matches(args: Args<'_>, base: Flags) -> Result<Datum> {
    Ok(search(args, base)?.has_match()?.into())
}

fn matches_any_case(args: Args<'_>, base: Flags) -> Result<Datum> {
    matches(args, base.with("i")?)
}

fn differs(args: Args<'_>, base: Flags) -> Result<Datum> {
    Ok((!search(args, base)?.has_match()?).into())
}

fn differs_any_case(args: Args<'_>, base: Flags) -> Result<Datum> {
    differs(args, base.with("i")?)
}

/// Prepares a search with the optional flags at `flags_at`, for a function that rejects the flag `g`.
fn search_of<'a>(function: &str, args: Args<'a>, base: Flags, flags_at: usize) -> Result<Search<'a>> {
    let flags = base.with(text_or(args, flags_at, "")?)?;
    if flags.is_global {
        return Err(error!(INVALID_PARAMETER_VALUE, "{function}() does not support the \"global\" option"));
    }
    search(args, flags)
}

/// Returns the optional integer at `position`, which is at least `least`, and has that value by default.
fn parameter(args: Args<'_>, position: usize, name: &str, least: i64) -> Result<usize> {
    let value = args.values.get(position).map_or(Ok(least), Datum::as_int)?;
    if value < least { Err(invalid_parameter(name, value)) } else { Ok(clamp(value)) }
}

fn invalid_parameter(name: &str, value: impl std::fmt::Display) -> SqlError {
    error!(INVALID_PARAMETER_VALUE, "invalid value for parameter \"{name}\": {value}")
}

/// Returns the `count`th of the remaining matches.
fn nth_match(search: &mut Search<'_>, count: usize) -> Result<Option<Range<usize>>> {
    for _ in 1..count {
        if search.next_match()?.is_none() {
            break;
        }
    }
    search.next_match()
}

/// Returns a group of the `count`th match, or the whole match for group 0. In a pattern without groups, that is also
/// group 1.
fn nth_group(search: &mut Search<'_>, count: usize, group: usize) -> Result<Option<Range<usize>>> {
    match nth_match(search, count)? {
        Some(found) if group > usize::from(search.group_count() == 0) => {
            Ok(search.groups(found)?.get(group).cloned().flatten())
        }
        found => Ok(found),
    }
}

/// Returns an array with the text of each group of the next match, or with the match if the pattern has no groups.
fn next_groups(search: &mut Search<'_>, text: &str, args: Args<'_>) -> Result<Option<Datum>> {
    let Some(found) = search.next_match()? else { return Ok(None) };
    let groups = search.groups(found)?.into_iter().skip(usize::from(search.group_count() > 0));
    Ok(Some(Datum::array(collect_values(groups.map(|group| group.map(|span| &text[span]).into()), args.env)?)))
}

fn regexp_like(args: Args<'_>, base: Flags) -> Result<Datum> {
    Ok(search_of("regexp_like", args, base, 2)?.has_match()?.into())
}

fn regexp_count(args: Args<'_>, base: Flags) -> Result<Datum> {
    let start = parameter(args, 2, "start", 1)?;
    let (mut search, mut count) = (search_of("regexp_count", args, base, 3)?, 0);
    search.skip_characters(start - 1);
    while search.next_match()?.is_some() {
        count += 1;
    }
    Ok(Datum::Int(count))
}

fn regexp_instr(args: Args<'_>, base: Flags) -> Result<Datum> {
    let (start, count) = (parameter(args, 2, "start", 1)?, parameter(args, 3, "n", 1)?);
    let wants_end = match parameter(args, 4, "endoption", 0)? {
        option @ 2.. => return Err(invalid_parameter("endoption", option)),
        option => option == 1,
    };
    let group = parameter(args, 6, "subexpr", 0)?;
    let (text, mut search) = (args[0].as_str()?, search_of("regexp_instr", args, base, 5)?);
    search.skip_characters(start - 1);
    let offset = nth_group(&mut search, count, group)?.map(|span| if wants_end { span.end } else { span.start });
    Ok(Datum::Int(offset.map_or(0, |offset| char_count(&text[..offset]) + 1)))
}

fn regexp_substr(args: Args<'_>, base: Flags) -> Result<Datum> {
    let (start, count) = (parameter(args, 2, "start", 1)?, parameter(args, 3, "n", 1)?);
    let group = parameter(args, 5, "subexpr", 0)?;
    let (text, mut search) = (args[0].as_str()?, search_of("regexp_substr", args, base, 4)?);
    search.skip_characters(start - 1);
    Ok(nth_group(&mut search, count, group)?.map(|span| &text[span]).into())
}

fn regexp_match(args: Args<'_>, base: Flags) -> Result<Datum> {
    next_groups(&mut search_of("regexp_match", args, base, 2)?, args[0].as_str()?, args).map(Datum::from)
}

fn regexp_matches(args: Args<'_>, base: Flags) -> Result<RowSet> {
    let flags = base.with(text_or(args, 2, "")?)?;
    let (mut search, mut rows, mut bytes) = (search(args, flags)?, Vec::new(), 0);
    while (flags.is_global || rows.is_empty())
        && let Some(row) = next_groups(&mut search, args[0].as_str()?, args)?
    {
        bytes += row.size_bytes();
        check_value_size(bytes)?;
        push_value(&mut rows, row, args.env)?;
    }
    Ok(Box::new(rows.into_iter().map(Ok)))
}

fn regexp_replace(args: Args<'_>, base: Flags) -> Result<Datum> {
    let flags = base.with(text_or(args, 3, "")?)?;
    replace(args, search(args, flags)?, usize::from(!flags.is_global))
}

/// Implements the forms that have a start position.
fn regexp_replace_from(args: Args<'_>, base: Flags) -> Result<Datum> {
    let start = parameter(args, 3, "start", 1)?;
    let count = if args.values.len() > 4 { parameter(args, 4, "n", 0)? } else { 1 };
    let mut search = search(args, base.with(text_or(args, 5, "")?)?)?;
    search.skip_characters(start - 1);
    replace(args, search, count)
}

/// Replaces the `count`th match, or all matches if that is 0.
fn replace(args: Args<'_>, mut search: Search<'_>, count: usize) -> Result<Datum> {
    let (text, template) = (args[0].as_str()?, args[2].as_str()?);
    let uses_groups = template.as_bytes().windows(2).any(|pair| matches!(pair, [b'\\', b'1'..=b'9']));
    let (mut out, mut copied) = (String::new(), 0);
    let mut limit = WorkLimit::new("regexp_replace", args.env);
    while let Some(found) = nth_match(&mut search, count)? {
        append(&mut out, &text[copied..found.start], args.env)?;
        copied = found.end;
        let groups = if uses_groups { &search.groups(found)?[..] } else { &[Some(found)] };
        let group = |number: u8| groups.get(usize::from(number)).cloned().flatten().map_or("", |span| &text[span]);
        expand(template, group, &mut out, &mut limit)?;
        if count > 0 {
            break;
        }
    }
    append(&mut out, &text[copied..], args.env)?;
    checked(&out, args.env)
}

/// Appends `template`, in which `\1` to `\9` stand for the groups and `\&` for the whole match.
fn expand<'a>(
    mut template: &'a str,
    group: impl Fn(u8) -> &'a str,
    out: &mut String,
    limit: &mut WorkLimit<'_>,
) -> Result<()> {
    while let Some((plain, rest)) = template.split_once('\\') {
        limit.add(1)?;
        let expansion;
        (expansion, template) = match rest.bytes().next() {
            Some(digit @ b'1'..=b'9') => (group(digit - b'0'), &rest[1..]),
            Some(b'&') => (group(0), &rest[1..]),
            Some(b'\\') => ("\\", &rest[1..]),
            _ => ("\\", rest),
        };
        append(out, plain, limit.env)?;
        append(out, expansion, limit.env)?;
    }
    append(out, template, limit.env)
}

/// Splits at the matches, except for empty ones at either end of the string or directly after another match.
fn split(function: &str, args: Args<'_>, base: Flags) -> Result<Vec<Datum>> {
    let (text, mut fields, mut start) = (args[0].as_str()?, Vec::new(), 0);
    let mut search = search_of(function, args, base, 2)?;
    while let Some(found) = search.next_match()? {
        if found.end > start && found.start < text.len() {
            reserve_items(&mut fields, 1, args.env)?;
            fields.push(&text[std::mem::replace(&mut start, found.end)..found.start]);
            check_value_size(fields.len() * size_of::<Datum>())?;
        }
    }
    collect_values(fields.into_iter().chain([&text[start..]]).map(Datum::from), args.env)
}

fn split_to_array(args: Args<'_>, base: Flags) -> Result<Datum> {
    split("regexp_split_to_array", args, base).map(Datum::array)
}

fn split_to_table(args: Args<'_>, base: Flags) -> Result<RowSet> {
    Ok(Box::new(split("regexp_split_to_table", args, base)?.into_iter().map(Ok)))
}

fn regexp_substring(args: Args<'_>, base: Flags) -> Result<Datum> {
    substring(args, args[1].as_str()?, base)
}

fn substring(args: Args<'_>, pattern: &str, flags: Flags) -> Result<Datum> {
    let text = args[0].as_str()?;
    let mut search = Search::new(text, pattern, flags, args.env)?;
    Ok(nth_group(&mut search, 1, 1)?.map(|span| &text[span]).into())
}

fn similar_substring(args: Args<'_>, base: Flags) -> Result<Datum> {
    substring(args, &similar_to_regex(args[1].as_str()?, args[2].as_str()?, args)?, base)
}

fn similar_to_escape(args: Args<'_>) -> Result<Datum> {
    checked(&similar_to_regex(args[0].as_str()?, text_or(args, 1, "\\")?, args)?, args.env)
}

/// Converts a pattern of `SIMILAR TO`. An escaped double quote starts or ends the only capturing group. The part before
/// that group matches as little as possible, and the group as much as possible.
fn similar_to_regex(pattern: &str, escape: &str, args: Args<'_>) -> Result<String> {
    let escape = escape_character(escape)?;
    let (mut out, mut characters) = (String::from("^(?:"), pattern.chars());
    let (mut separators, mut open_brackets) = (0, 0_usize);
    // The length of `out` after the outermost `[`. A `]` there or after a `^` is a member of the set.
    let mut set_start = 0;
    while let Some(c) = characters.next() {
        reserve_text(&mut out, "){1,1}(?:".len(), args.env)?;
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
            '[' => {
                out.push(c);
                set_start = if open_brackets == 0 { out.len() } else { set_start };
                open_brackets += 1;
            }
            _ if open_brackets > 0 => {
                open_brackets -= usize::from(c == ']' && !matches!(&out[set_start..], "" | "^"));
                out.push(c);
            }
            '%' => out.push_str(".*"),
            '_' => out.push('.'),
            '(' => out.push_str("(?:"),
            '.' | '^' | '$' => out.extend(['\\', c]),
            _ => out.push(c),
        }
    }
    append(&mut out, ")$", args.env)?;
    Ok(out)
}

fn too_many_separators() -> SqlError {
    error!(
        INVALID_USE_OF_ESCAPE_CHARACTER,
        "SQL regular expression may not contain more than two escape-double-quote separators"
    )
}
