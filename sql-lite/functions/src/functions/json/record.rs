//! Functions that convert JSON to rows and to other JSON texts: `json_to_record`, `json_object` and their relatives.
//!
//! The types of the columns of `json_to_record` come from a column definition list. The function itself therefore only
//! checks its argument, and returns a record whose one field is the object. The binder reads each column from that with
//! [`SCALAR_MEMBER`] or [`ARRAY_MEMBER`], and casts the text to the column's type.

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{Datum, Field, Type, check_row_size, from_text, push_value};

use super::build::write_string;
use super::rows;
use super::view::{Kind, View, json_text};
use crate::functions::declared::*;
use crate::functions::limit::append;
use crate::functions::{Args, Function, RowSet};

macro_rules! functions {
    ($($prefix:literal $ty:ident)*) => {
        &[
            $(
                Function::scalar(concat!($prefix, "_to_record"), &[$ty], RECORD, to_record).stable(),
                Function::set(concat!($prefix, "_to_recordset"), &[$ty], RECORD, to_recordset).stable(),
                Function::scalar(concat!($prefix, "_object"), &[TEXT_ARRAY], $ty, |args| object(args, Type::$ty)),
                Function::scalar(concat!($prefix, "_object"), &[TEXT_ARRAY; 2], $ty, |args| object(args, Type::$ty)),
            )*
            Function::scalar("json_strip_nulls", &[JSON], JSON, strip_nulls),
        ]
    };
}

pub(in crate::functions) const FUNCTIONS: &[Function] = functions!("json" JSON "jsonb" JSONB);

/// These take a result of `json_to_record`, a key, and whether strings keep their quotes. No statement can call them.
pub const SCALAR_MEMBER: &Function = &Function::scalar("json_member", &[RECORD, TEXT, BOOL], TEXT, scalar_member);
pub const ARRAY_MEMBER: &Function =
    &Function::scalar("json_array_member", &[RECORD, TEXT, BOOL], TEXT_ARRAY, array_member);

/// Returns whether the columns of `function` are those of a column definition list.
pub fn needs_column_definitions(function: &Function) -> bool {
    function.result == RECORD && FUNCTIONS.contains(function)
}

fn record(object: Datum, ty: Type) -> Datum {
    Datum::Record([Field { name: "object".into(), ty, value: object }].into())
}

fn wrong_kind(function: &str, args: Args<'_>, kind: Kind) -> SqlError {
    let actual = match kind {
        Kind::Array => "an array",
        Kind::Object => "an object",
        _ => "a scalar",
    };
    error!(INVALID_PARAMETER_VALUE, "cannot call {}_{function} on {actual}", args.types[0])
}

fn to_record(args: Args<'_>) -> Result<Datum> {
    match View::of(&args[0])?.kind() {
        Kind::Object => Ok(record(args[0].clone(), args.types[0])),
        kind => Err(wrong_kind("to_record", args, kind)),
    }
}

fn to_recordset(args: Args<'_>) -> Result<RowSet> {
    let (view, ty) = (View::of(&args[0])?, args.types[0]);
    if view.kind() != Kind::Array {
        return Err(wrong_kind("to_recordset", args, view.kind()));
    }
    rows(
        view.elements().map(|element| match element.kind() {
            Kind::Object => Ok(record(element.to_json()?, ty)),
            _ => Err(error!(INVALID_PARAMETER_VALUE, "argument of {ty}_to_recordset must be an array of objects")),
        }),
        args,
    )
}

fn member(args: Args<'_>) -> Result<Option<View<'_>>> {
    let object = args.values[0].as_record()?.first().ok_or_else(|| SqlError::internal("a record has no object"))?;
    View::of(&object.value)?.member(args[1].as_str()?)
}

/// Returns the text from which a value of the column's type is parsed.
fn input_text(part: View<'_>, keeps_quotes: bool, args: Args<'_>) -> Result<Datum> {
    match part {
        _ if part.kind() != Kind::String || !keeps_quotes => part.to_text(args.env),
        View::Text(text) => Ok(text.into()),
        View::Binary(json) => json_text(json, args.env),
    }
}

fn scalar_member(args: Args<'_>) -> Result<Datum> {
    member(args)?.map_or(Ok(Datum::Null), |part| input_text(part, args[2].is_true(), args))
}

fn array_member(args: Args<'_>) -> Result<Datum> {
    let Some(part) = member(args)? else { return Ok(Datum::Null) };
    match part.kind() {
        Kind::Null => Ok(Datum::Null),
        Kind::String => from_text(part.to_text(args.env)?.as_str()?, Type::TEXT.array(), args.env),
        Kind::Array if part.element(0).is_some_and(|first| first.kind() == Kind::Array) => {
            Err(SqlError::unsupported("a multidimensional array"))
        }
        Kind::Array => {
            let (mut texts, mut bytes) = (Vec::new(), 0);
            for element in part.elements() {
                let text = input_text(element, args[2].is_true(), args)?;
                bytes += text.work_steps();
                check_row_size(bytes)?;
                push_value(&mut texts, text, args.env)?;
            }
            Ok(Datum::array(texts))
        }
        _ => Err(error!(INVALID_TEXT_REPRESENTATION, "expected JSON array")
            .with_hint(format!("See the value of key \"{}\".", args[1].as_str()?))),
    }
}

/// Builds an object from one array of alternating keys and values, or from an array of each.
fn object(args: Args<'_>, ty: Type) -> Result<Datum> {
    let first = &args[0].as_array()?.elements;
    let pairs: Vec<_> = match args.values.get(1).map(Datum::as_array).transpose()? {
        None if first.len().is_multiple_of(2) => first.iter().zip(first.iter().skip(1)).step_by(2).collect(),
        None => return Err(error!(ARRAY_SUBSCRIPT_ERROR, "array must have even number of elements")),
        Some(values) if values.elements.len() == first.len() => first.iter().zip(&values.elements).collect(),
        Some(_) => return Err(error!(ARRAY_SUBSCRIPT_ERROR, "mismatched array dimensions")),
    };
    let mut out = String::from("{");
    for (position, (key, value)) in pairs.into_iter().enumerate() {
        if key.is_null() {
            return Err(error!(NULL_VALUE_NOT_ALLOWED, "null value not allowed for object key"));
        }
        append(&mut out, if position == 0 { "" } else { ", " }, args.env)?;
        write_string(key.as_str()?, &mut out, args.env)?;
        append(&mut out, " : ", args.env)?;
        if value.is_null() {
            append(&mut out, "null", args.env)
        } else {
            write_string(value.as_str()?, &mut out, args.env)
        }?;
    }
    append(&mut out, "}", args.env)?;
    super::build::finish(&out, ty, args.env)
}

/// Removes the whitespace and the members that are null. Keeps the order of the keys and the spelling of numbers.
fn strip_nulls(args: Args<'_>) -> Result<Datum> {
    let (mut rest, mut out) = (args[0].as_str()?, String::new());
    // The length of `out` before the last string and its comma. That string is the key if a colon follows.
    let mut member_start = 0;
    loop {
        rest = rest.trim_ascii_start();
        let Some(first) = rest.chars().next() else { return Ok(out.into()) };
        let mut length = first.len_utf8();
        match first {
            '"' => {
                length = string_length(rest);
                member_start = out.strip_suffix(',').unwrap_or(&out).len();
                write_string(View::Text(&rest[..length]).to_text(args.env)?.as_str()?, &mut out, args.env)?;
            }
            ':' if rest[1..].trim_ascii_start().starts_with("null") => {
                out.truncate(member_start);
                length = rest.len() - rest[1..].trim_ascii_start().len() + "null".len();
            }
            ',' if out.ends_with('{') => {}
            _ => out.push(first),
        }
        rest = &rest[length..];
    }
}

/// Returns the length of the string at the start of `text`, with its quotes.
fn string_length(text: &str) -> usize {
    let mut bytes = text.bytes().enumerate().skip(1);
    while let Some((offset, byte)) = bytes.next() {
        match byte {
            b'"' => return offset + 1,
            b'\\' => _ = bytes.next(),
            _ => {}
        }
    }
    text.len()
}
