//! Functions that read `json` and `jsonb` values (PostgreSQL manual, section 9.16). [`build`] creates such values, and
//! [`modify`] changes them.

pub(super) mod build;
pub(super) mod modify;
pub(super) mod record;
mod view;

use std::collections::HashSet;

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::{Datum, Field, Json, Type, check_value_size, push_value};

use self::view::{Kind, View, find_key};
use super::declared::*;
use super::limit::WorkLimit;
use super::{Args, Function, RowSet};

/// Declares the functions that exist for both types.
macro_rules! readers {
    ($($prefix:literal $ty:ident)*) => {
        &[$(
            Function::scalar("->", &[$ty, TEXT], $ty, |args| extract(member(args)?, Type::$ty, args)),
            Function::scalar("->", &[$ty, INT4], $ty, |args| extract(element(args)?, Type::$ty, args)),
            Function::scalar("->>", &[$ty, TEXT], TEXT, |args| extract(member(args)?, Type::TEXT, args)),
            Function::scalar("->>", &[$ty, INT4], TEXT, |args| extract(element(args)?, Type::TEXT, args)),
            Function::scalar("#>", &[$ty, TEXT_ARRAY], $ty, |args| extract(follow(args)?, Type::$ty, args)),
            Function::scalar("#>>", &[$ty, TEXT_ARRAY], TEXT, |args| extract(follow(args)?, Type::TEXT, args)),
            Function::scalar(concat!($prefix, "_extract_path"), &[$ty, TEXT], $ty, |args| {
                extract(follow(args)?, Type::$ty, args)
            })
            .variadic(),
            Function::scalar(concat!($prefix, "_extract_path_text"), &[$ty, TEXT], TEXT, |args| {
                extract(follow(args)?, Type::TEXT, args)
            })
            .variadic(),
            Function::scalar(concat!($prefix, "_typeof"), &[$ty], TEXT, type_name),
            Function::scalar(concat!($prefix, "_array_length"), &[$ty], INT4, array_length),
            Function::set(concat!($prefix, "_object_keys"), &[$ty], TEXT, object_keys),
            Function::set(concat!($prefix, "_each"), &[$ty], RECORD, |args| each(args, Type::$ty))
                .with_columns(&[("key", TEXT), ("value", $ty)]),
            Function::set(concat!($prefix, "_each_text"), &[$ty], RECORD, |args| each(args, Type::TEXT))
                .with_columns(&[("key", TEXT), ("value", TEXT)]),
            Function::set(concat!($prefix, "_array_elements"), &[$ty], $ty, |args| array_elements(args, Type::$ty))
                .with_columns(&[("value", $ty)]),
            Function::set(concat!($prefix, "_array_elements_text"), &[$ty], TEXT, |args| {
                array_elements(args, Type::TEXT)
            })
            .with_columns(&[("value", TEXT)]),
        )*]
    };
}

pub(super) const FUNCTIONS: &[Function] = readers!("json" JSON "jsonb" JSONB);

pub(super) const PREDICATES: &[Function] = &[
    Function::scalar("@>", &[JSONB, JSONB], BOOL, |args| contains(args, 0, 1)),
    Function::scalar("<@", &[JSONB, JSONB], BOOL, |args| contains(args, 1, 0)),
    Function::scalar("?", &[JSONB, TEXT], BOOL, has_key),
    Function::scalar("?|", &[JSONB, TEXT_ARRAY], BOOL, has_any_key),
    Function::scalar("?&", &[JSONB, TEXT_ARRAY], BOOL, has_all_keys),
];

fn extract(part: Option<View<'_>>, ty: Type, args: Args<'_>) -> Result<Datum> {
    part.map_or(Ok(Datum::Null), |part| convert(part, ty, args))
}

fn member(args: Args<'_>) -> Result<Option<View<'_>>> {
    View::of(&args.values[0])?.member(args[1].as_str()?)
}

fn element(args: Args<'_>) -> Result<Option<View<'_>>> {
    let (view, index) = (View::of(&args.values[0])?, args[1].as_int()?);
    Ok(match (view, view.kind()) {
        (View::Text(_), _) | (_, Kind::Array | Kind::Object) => view.element(index),
        // PostgreSQL treats a `jsonb` scalar as an array of one element here.
        _ => matches!(index, 0 | -1).then_some(view),
    })
}

/// Follows a path, which is either one array or all remaining arguments.
fn follow(args: Args<'_>) -> Result<Option<View<'_>>> {
    let path = if let Some(Datum::Array(path)) = args.values.get(1) { &path.elements } else { &args.values[1..] };
    let mut view = View::of(&args.values[0])?;
    let mut limit = WorkLimit::new("the path into a json value", args.env);
    for step in path {
        // Each step scans the rest of a `json` value again.
        limit.add(if let View::Text(text) = view { text.len() } else { 1 })?;
        let next = match view.kind() {
            _ if step.is_null() => None,
            Kind::Array => parse_index(step.as_str()?).and_then(|index| view.element(index)),
            _ => view.member(step.as_str()?)?,
        };
        let Some(next) = next else { return Ok(None) };
        view = next;
    }
    Ok(Some(match (view, view.kind()) {
        // PostgreSQL keeps the whitespace before a whole `json` value that is a scalar.
        (View::Text(_), Kind::Number | Kind::Boolean | Kind::String | Kind::Null) if path.is_empty() => {
            View::Text(args.values[0].as_str()?.trim_ascii_end())
        }
        _ => view,
    }))
}

fn parse_index(step: &str) -> Option<i64> {
    step.trim_ascii_start().parse::<i32>().ok().map(i64::from)
}

fn type_name(args: Args<'_>) -> Result<Datum> {
    Ok(View::of(&args[0])?.kind().name().into())
}

fn array_length(args: Args<'_>) -> Result<Datum> {
    let view = View::of(&args[0])?;
    match view.kind() {
        Kind::Array => Ok(Datum::Int(view.elements().count() as i64)),
        Kind::Object => Err(error!(INVALID_PARAMETER_VALUE, "cannot get array length of a non-array")),
        _ => Err(error!(INVALID_PARAMETER_VALUE, "cannot get array length of a scalar")),
    }
}

/// Collects the rows that the parts of one value turn into. Each row has a fixed overhead, so many small parts need
/// much more memory than the value did.
fn rows(rows: impl Iterator<Item = Result<Datum>>, args: Args<'_>) -> Result<RowSet> {
    let mut list: Vec<Datum> = Vec::new();
    for row in rows {
        check_value_size(size_of_val(&list[..]))?;
        push_value(&mut list, row?, args.env)?;
    }
    Ok(Box::new(list.into_iter().map(Ok)))
}

fn convert(part: View<'_>, ty: Type, args: Args<'_>) -> Result<Datum> {
    if ty == Type::TEXT { part.to_text(args.env) } else { part.to_json() }
}

/// Returns the end of the name of a function whose values have type `ty`.
fn suffix(ty: Type) -> &'static str {
    if ty == Type::TEXT { "_text" } else { "" }
}

fn object_keys(args: Args<'_>) -> Result<RowSet> {
    let view = View::of(&args[0])?;
    let actual = match view.kind() {
        Kind::Object => return rows(view.members().map(|member| Ok(Datum::text(member?.0))), args),
        Kind::Array => "an array",
        _ => "a scalar",
    };
    Err(error!(INVALID_PARAMETER_VALUE, "cannot call {}_object_keys on {actual}", args.types[0]))
}

fn each(args: Args<'_>, ty: Type) -> Result<RowSet> {
    let view = View::of(&args[0])?;
    match (view, view.kind()) {
        (_, Kind::Object) => rows(
            view.members().map(|member| {
                let (key, value) = member?;
                let key = Field { name: "key".into(), ty: Type::TEXT, value: Datum::text(key) };
                Ok(Datum::Record([key, Field { name: "value".into(), ty, value: convert(value, ty, args)? }].into()))
            }),
            args,
        ),
        (View::Binary(_), _) => {
            Err(error!(INVALID_PARAMETER_VALUE, "cannot call jsonb_each{} on a non-object", suffix(ty)))
        }
        (_, Kind::Array) => Err(error!(INVALID_PARAMETER_VALUE, "cannot deconstruct an array as an object")),
        _ => Err(error!(INVALID_PARAMETER_VALUE, "cannot deconstruct a scalar")),
    }
}

fn array_elements(args: Args<'_>, ty: Type) -> Result<RowSet> {
    let view = View::of(&args[0])?;
    let action = match (view, view.kind()) {
        (_, Kind::Array) => return rows(view.elements().map(|element| convert(element, ty, args)), args),
        (View::Binary(_), Kind::Object) => "extract elements from an object".to_owned(),
        (View::Binary(_), _) => "extract elements from a scalar".to_owned(),
        (_, Kind::Object) => format!("call json_array_elements{} on a non-array", suffix(ty)),
        _ => format!("call json_array_elements{} on a scalar", suffix(ty)),
    };
    Err(error!(INVALID_PARAMETER_VALUE, "cannot {action}"))
}

const fn is_scalar(json: &Json) -> bool {
    !matches!(json, Json::Array(_) | Json::Object(_))
}

/// Tests containment (PostgreSQL manual, section 8.14.3). Only at the top level does an array contain a bare scalar.
fn contains(args: Args<'_>, outer: usize, inner: usize) -> Result<Datum> {
    let (outer, inner) = (args[outer].as_jsonb()?, args[inner].as_jsonb()?);
    Ok(match outer {
        Json::Array(elements) if is_scalar(inner) => elements.contains(inner).into(),
        _ => contains_nested(outer, inner, &mut WorkLimit::new("the jsonb containment test", args.env))?.into(),
    })
}

fn contains_nested(outer: &Json, inner: &Json, limit: &mut WorkLimit<'_>) -> Result<bool> {
    limit.add(1)?;
    match (outer, inner) {
        (Json::Object(members), Json::Object(wanted)) => {
            for (key, value) in wanted {
                let Ok(position) = find_key(members, key) else { return Ok(false) };
                if !contains_nested(&members[position].1, value, limit)? {
                    return Ok(false);
                }
            }
            Ok(true)
        }
        (Json::Array(elements), Json::Array(wanted)) => {
            'wanted: for value in wanted {
                for element in elements {
                    if contains_nested(element, value, limit)? {
                        continue 'wanted;
                    }
                }
                return Ok(false);
            }
            Ok(true)
        }
        _ if is_scalar(inner) => limit.add(inner.work_steps() / 16).map(|()| outer == inner),
        _ => Ok(false),
    }
}

fn as_string(json: &Json) -> Option<&str> {
    if let Json::String(text) = json { Some(text) } else { None }
}

/// Returns what the operator `?` finds: the keys of an object, the strings in an array, or a string itself.
fn keys(value: &Datum) -> Result<HashSet<&str>> {
    Ok(match value.as_jsonb()? {
        Json::Object(members) => members.iter().map(|(key, _)| key.as_str()).collect(),
        Json::Array(elements) => elements.iter().filter_map(as_string).collect(),
        scalar => as_string(scalar).into_iter().collect(),
    })
}

/// Returns the strings of a `text[]`, without its NULLs, or a single `text`.
fn strings(value: &Datum) -> Result<HashSet<&str>> {
    let values = if let Datum::Array(array) = value { &array.elements } else { std::slice::from_ref(value) };
    values.iter().filter(|value| !value.is_null()).map(Datum::as_str).collect()
}

fn has_any_key(args: Args<'_>) -> Result<Datum> {
    Ok((!keys(&args[0])?.is_disjoint(&strings(&args[1])?)).into())
}

fn has_all_keys(args: Args<'_>) -> Result<Datum> {
    Ok(keys(&args[0])?.is_superset(&strings(&args[1])?).into())
}

fn has_key(args: Args<'_>) -> Result<Datum> {
    Ok(match args[0].as_jsonb()? {
        Json::Object(members) => find_key(members, args[1].as_str()?).is_ok().into(),
        _ => keys(&args[0])?.contains(args[1].as_str()?).into(),
    })
}
