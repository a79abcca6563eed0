//! String functions (PostgreSQL manual, section 9.4).
//!
//! Positions and lengths count characters, starting at 1.

pub(super) mod binary;
pub(super) mod case;
pub(super) mod format;
pub(super) mod hash;
pub(super) mod like;
pub(super) mod regex;
pub(super) mod regexp;
mod unicode;

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{BaseType, Datum, Type, cast, check_value_size, reserve_text, reserve_value};

use super::aggregate::content;
use super::declared::*;
use super::limit::{append, checked, collect_values};
use super::{Args, Function, RowSet};

pub(super) const FUNCTIONS: &[Function] = &[
    Function::scalar("||", &[TEXT, TEXT], TEXT, |args| join(&[args[0].as_str()?, args[1].as_str()?], args)),
    Function::scalar("||", &[TEXT, NON_ARRAY], TEXT, concatenate_casts).stable(),
    Function::scalar("||", &[NON_ARRAY, TEXT], TEXT, concatenate_casts).stable(),
    Function::scalar("length", &[TEXT], INT4, length),
    Function::scalar("length", &[BPCHAR], INT4, length),
    Function::scalar("char_length", &[TEXT], INT4, length),
    Function::scalar("char_length", &[BPCHAR], INT4, length),
    Function::scalar("character_length", &[TEXT], INT4, length),
    Function::scalar("character_length", &[BPCHAR], INT4, length),
    Function::scalar("octet_length", &[TEXT], INT4, octet_length),
    Function::scalar("octet_length", &[BPCHAR], INT4, octet_length),
    Function::scalar("bit_length", &[TEXT], INT4, bit_length),
    Function::scalar("substr", &[TEXT, INT4], TEXT, substring),
    Function::scalar("substr", &[TEXT, INT4, INT4], TEXT, substring),
    Function::scalar("substring", &[TEXT, INT4], TEXT, substring),
    Function::scalar("substring", &[TEXT, INT4, INT4], TEXT, substring),
    Function::scalar("position", &[TEXT, TEXT], INT4, position),
    Function::scalar("strpos", &[TEXT, TEXT], INT4, position),
    Function::scalar("overlay", &[TEXT, TEXT, INT4], TEXT, overlay),
    Function::scalar("overlay", &[TEXT, TEXT, INT4, INT4], TEXT, overlay),
    Function::scalar("btrim", &[TEXT], TEXT, |args| trim(args, &[Side::Left, Side::Right])),
    Function::scalar("btrim", &[TEXT, TEXT], TEXT, |args| trim(args, &[Side::Left, Side::Right])),
    Function::scalar("ltrim", &[TEXT], TEXT, |args| trim(args, &[Side::Left])),
    Function::scalar("ltrim", &[TEXT, TEXT], TEXT, |args| trim(args, &[Side::Left])),
    Function::scalar("rtrim", &[TEXT], TEXT, |args| trim(args, &[Side::Right])),
    Function::scalar("rtrim", &[TEXT, TEXT], TEXT, |args| trim(args, &[Side::Right])),
    Function::scalar("lpad", &[TEXT, INT4], TEXT, |args| pad(args, Side::Left)),
    Function::scalar("lpad", &[TEXT, INT4, TEXT], TEXT, |args| pad(args, Side::Left)),
    Function::scalar("rpad", &[TEXT, INT4], TEXT, |args| pad(args, Side::Right)),
    Function::scalar("rpad", &[TEXT, INT4, TEXT], TEXT, |args| pad(args, Side::Right)),
    Function::scalar("left", &[TEXT, INT4], TEXT, left),
    Function::scalar("right", &[TEXT, INT4], TEXT, right),
    Function::scalar("replace", &[TEXT, TEXT, TEXT], TEXT, replace),
    Function::scalar("translate", &[TEXT, TEXT, TEXT], TEXT, translate),
    Function::scalar("repeat", &[TEXT, INT4], TEXT, repeat),
    Function::scalar("reverse", &[TEXT], TEXT, |args| Ok(args[0].as_str()?.chars().rev().collect::<String>().into())),
    Function::scalar("split_part", &[TEXT, TEXT, INT4], TEXT, split_part),
    Function::scalar("starts_with", &[TEXT, TEXT], BOOL, starts_with),
    Function::scalar("^@", &[TEXT, TEXT], BOOL, starts_with),
    Function::scalar("ascii", &[TEXT], INT4, |args| Ok(args[0].as_str()?.chars().next().map_or(0, u32::from).into())),
    Function::scalar("chr", &[INT4], TEXT, chr),
    Function::scalar("to_hex", &[INT4], TEXT, |args| Ok(format!("{:x}", args[0].as_int()? as u32).into())),
    Function::scalar("to_hex", &[INT8], TEXT, |args| Ok(format!("{:x}", args[0].as_int()?).into())),
    Function::scalar("string_to_array", &[TEXT, TEXT], TEXT_ARRAY, string_to_array).called_on_null(),
    Function::scalar("string_to_array", &[TEXT, TEXT, TEXT], TEXT_ARRAY, string_to_array).called_on_null(),
    Function::set("string_to_table", &[TEXT, TEXT], TEXT, string_to_table).called_on_null(),
    Function::set("string_to_table", &[TEXT, TEXT, TEXT], TEXT, string_to_table).called_on_null(),
];

#[derive(Clone, Copy)]
enum Side {
    Left,
    Right,
}

/// Returns an optional string argument.
fn text_or<'a>(args: Args<'a>, position: usize, default: &'a str) -> Result<&'a str> {
    args.values.get(position).map_or(Ok(default), Datum::as_str)
}

/// Converts a count, of which negative values mean zero.
fn clamp(count: i64) -> usize {
    usize::try_from(count).unwrap_or(0)
}

fn char_count(text: &str) -> i64 {
    text.chars().count() as i64
}

/// Splits after `count` characters, or at the end if there are fewer.
fn split_at_char(text: &str, count: usize) -> (&str, &str) {
    text.split_at(text.char_indices().nth(count).map_or(text.len(), |(offset, _)| offset))
}

fn join(parts: &[&str], args: Args<'_>) -> Result<Datum> {
    reserve_value(parts.iter().map(|part| part.len()).sum(), args.env)?;
    Ok(parts.concat().into())
}

/// Concatenates the casts to text, which differ from the output format: `true` instead of `t`.
fn concatenate_casts(args: Args<'_>) -> Result<Datum> {
    let text = |position: usize| cast(args[position].clone(), args.types[position], Type::TEXT, true, args.env);
    join(&[text(0)?.as_str()?, text(1)?.as_str()?], args)
}

fn length(args: Args<'_>) -> Result<Datum> {
    Ok(match &args[0] {
        Datum::Bpchar(padded) => char_count(padded.trim_end_matches(' ')).into(),
        text => char_count(text.as_str()?).into(),
    })
}

fn octet_length(args: Args<'_>) -> Result<Datum> {
    Ok(Datum::Int(content(&args[0])?.len() as i64))
}

fn bit_length(args: Args<'_>) -> Result<Datum> {
    Ok(Datum::Int(8 * content(&args[0])?.len() as i64))
}

/// Returns the positions, from 0, that `substring(_, start [, count])` selects. They may extend beyond the string.
fn substring_range(args: Args<'_>) -> Result<Range<usize>> {
    let start = args[1].as_int()? - 1;
    match args.values.get(2).map(Datum::as_int).transpose()? {
        None => Ok(clamp(start)..usize::MAX),
        Some(..0) => Err(error!(SUBSTRING_ERROR, "negative substring length not allowed")),
        Some(count) => Ok(clamp(start)..clamp(start + count)),
    }
}

fn substring(args: Args<'_>) -> Result<Datum> {
    let range = substring_range(args)?;
    let (_, rest) = split_at_char(args[0].as_str()?, range.start);
    Ok(split_at_char(rest, range.len()).0.into())
}

fn position(args: Args<'_>) -> Result<Datum> {
    let text = args[0].as_str()?;
    Ok(text.find(args[1].as_str()?).map_or(0, |offset| char_count(&text[..offset]) + 1).into())
}

/// Returns the length of the prefix that `overlay(_, _, start [, count])` keeps, and the start of the suffix.
fn overlay_bounds(args: Args<'_>, default_count: i64) -> Result<(usize, usize)> {
    let start = args[2].as_int()? - 1;
    if start < 0 {
        return Err(error!(SUBSTRING_ERROR, "negative substring length not allowed"));
    }
    let end = start + args.values.get(3).map_or(Ok(default_count), Datum::as_int)?;
    BaseType::Int4.check_range(Some(end + 1))?;
    Ok((clamp(start), clamp(end)))
}

fn overlay(args: Args<'_>) -> Result<Datum> {
    let (text, inserted) = (args[0].as_str()?, args[1].as_str()?);
    let (prefix, suffix) = overlay_bounds(args, char_count(inserted))?;
    join(&[split_at_char(text, prefix).0, inserted, split_at_char(text, suffix).1], args)
}

/// Accounts for a function that looks up each character of its arguments in a hash table.
fn add_lookup_work(args: Args<'_>) {
    args.env.work.add(8 * args.values.iter().map(Datum::work_steps).sum::<usize>());
}

fn trim(args: Args<'_>, sides: &[Side]) -> Result<Datum> {
    add_lookup_work(args);
    let characters: HashSet<char> = text_or(args, 1, " ")?.chars().collect();
    let trimmed = sides.iter().fold(args[0].as_str()?, |text, side| match side {
        Side::Left => text.trim_start_matches(|c| characters.contains(&c)),
        Side::Right => text.trim_end_matches(|c| characters.contains(&c)),
    });
    Ok(trimmed.into())
}

fn pad(args: Args<'_>, side: Side) -> Result<Datum> {
    let width = clamp(args[1].as_int()?);
    check_value_size(width)?;
    let (text, _) = split_at_char(args[0].as_str()?, width);
    let (fill, missing) = (text_or(args, 2, " ")?, width - text.chars().count());
    let fill_length = fill.chars().count().max(1);
    let (copies, (rest, _)) = (missing / fill_length, split_at_char(fill, missing % fill_length));
    reserve_value(text.len() + copies * fill.len() + rest.len(), args.env)?;
    let padded = match side {
        Side::Left => [fill.repeat(copies).as_str(), rest, text].concat(),
        Side::Right => [text, fill.repeat(copies).as_str(), rest].concat(),
    };
    Ok(padded.into())
}

fn left(args: Args<'_>) -> Result<Datum> {
    let (text, count) = (args[0].as_str()?, args[1].as_int()?);
    Ok(split_at_char(text, clamp(if count < 0 { char_count(text) + count } else { count })).0.into())
}

fn right(args: Args<'_>) -> Result<Datum> {
    let (text, count) = (args[0].as_str()?, args[1].as_int()?);
    // PostgreSQL overflows when it negates this count, and returns the whole text.
    if count == i64::from(i32::MIN) {
        return Err(SqlError::unsupported(format_args!("the length {count} in the function right")));
    }
    Ok(split_at_char(text, clamp(if count < 0 { -count } else { char_count(text) - count })).1.into())
}

/// Splits at each occurrence of `delimiter`. An empty delimiter occurs nowhere.
fn fields<'a>(text: &'a str, delimiter: &'a str) -> impl Iterator<Item = &'a str> {
    text.splitn(if delimiter.is_empty() { 1 } else { usize::MAX }, delimiter)
}

fn replace(args: Args<'_>) -> Result<Datum> {
    let mut out = String::new();
    for (position, field) in fields(args[0].as_str()?, args[1].as_str()?).enumerate() {
        if position > 0 {
            append(&mut out, args[2].as_str()?, args.env)?;
        }
        append(&mut out, field, args.env)?;
    }
    checked(&out, args.env)
}

fn translate(args: Args<'_>) -> Result<Datum> {
    add_lookup_work(args);
    let (mut replacements, mut targets) = (HashMap::new(), args[2].as_str()?.chars());
    for source in args[1].as_str()?.chars() {
        replacements.entry(source).or_insert(targets.next());
    }
    let mut out = String::new();
    for c in args[0].as_str()?.chars().filter_map(|c| *replacements.get(&c).unwrap_or(&Some(c))) {
        reserve_text(&mut out, c.len_utf8(), args.env)?;
        out.push(c);
    }
    checked(&out, args.env)
}

fn repeat(args: Args<'_>) -> Result<Datum> {
    let (text, count) = (args[0].as_str()?, clamp(args[1].as_int()?));
    reserve_value(text.len().saturating_mul(count), args.env)?;
    Ok(text.repeat(count).into())
}

fn split_part(args: Args<'_>) -> Result<Datum> {
    let (text, delimiter) = (args[0].as_str()?, args[1].as_str()?);
    let position = match args[2].as_int()? {
        0 => return Err(error!(INVALID_PARAMETER_VALUE, "field position must not be zero")),
        from_end @ ..0 => fields(text, delimiter).count() as i64 + from_end,
        from_start => from_start - 1,
    };
    let field = usize::try_from(position).ok().and_then(|position| fields(text, delimiter).nth(position));
    Ok(field.unwrap_or("").into())
}

fn starts_with(args: Args<'_>) -> Result<Datum> {
    Ok(args[0].as_str()?.starts_with(args[1].as_str()?).into())
}

fn chr(args: Args<'_>) -> Result<Datum> {
    match args[0].as_int()? {
        ..0 => Err(error!(INVALID_PARAMETER_VALUE, "character number must be positive")),
        0 => Err(error!(PROGRAM_LIMIT_EXCEEDED, "null character not permitted")),
        code @ 0x11_0000.. => Err(error!(PROGRAM_LIMIT_EXCEEDED, "requested character too large for encoding: {code}")),
        code => char::from_u32(code as u32)
            .map(|c| c.to_string().into())
            .ok_or_else(|| error!(PROGRAM_LIMIT_EXCEEDED, "requested character not valid for encoding: {code}")),
    }
}

/// Splits at a delimiter, or into characters if that is NULL. Fields that equal the third argument become NULL.
fn split(args: Args<'_>) -> Result<Vec<Datum>> {
    let null_text = args.values.get(2).filter(|value| !value.is_null()).map(Datum::as_str).transpose()?;
    let field = |text: &str| if Some(text) == null_text { Datum::Null } else { text.into() };
    match if args[0].is_null() { "" } else { args[0].as_str()? } {
        "" => Ok(Vec::new()),
        text if args[1].is_null() => collect_values(text.split_inclusive(|_| true).map(field), args.env),
        text => collect_values(fields(text, args[1].as_str()?).map(field), args.env),
    }
}

fn string_to_array(args: Args<'_>) -> Result<Datum> {
    Ok(if args[0].is_null() { Datum::Null } else { Datum::array(split(args)?) })
}

fn string_to_table(args: Args<'_>) -> Result<RowSet> {
    Ok(Box::new(split(args)?.into_iter().map(Ok)))
}
