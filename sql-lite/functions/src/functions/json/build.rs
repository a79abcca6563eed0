//! Functions and aggregates that turn SQL values into JSON.
//!
//! All of them write text, with the whitespace that PostgreSQL's `json` functions write. The `jsonb` variants parse
//! that text, which sorts the keys, drops duplicates and enforces the limit on nesting.

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::{
    BaseType, Datum, FormatContext, Json, Type, check_value_size, datetime, push_display, push_text, text_value,
    to_text,
};

use crate::context::Environment;
use crate::functions::aggregate::{aggregate, check_result_size};
use crate::functions::declared::*;
use crate::functions::limit::append;
use crate::functions::{Accumulator, Args, Body, Function};

macro_rules! builders {
    ($($prefix:literal $ty:ident)*) => {
        &[
            $(
                Function::scalar(concat!("to_", $prefix), &[ANY], $ty, |args| {
                    finish(&convert(args)?, Type::$ty, args.env)
                })
                .stable(),
                Function::scalar(concat!($prefix, "_build_array"), &[ANY], $ty, |args| build_array(args, Type::$ty))
                    .variadic()
                    .stable()
                    .called_on_null(),
                Function::scalar(concat!($prefix, "_build_object"), &[ANY], $ty, |args| build_object(args, Type::$ty))
                    .variadic()
                    .stable()
                    .called_on_null(),
                aggregate!(concat!($prefix, "_agg"), [ANY], $ty, Collector::new(Type::$ty, "[", "]"))
                    .stable()
                    .called_on_null(),
                aggregate!(concat!($prefix, "_object_agg"), [ANY, ANY], $ty, Collector::new(Type::$ty, "{ ", " }"))
                    .stable()
                    .called_on_null(),
            )*
            Function::scalar("row_to_json", &[RECORD], JSON, |args| text_value(&convert(args)?, args.env)).stable(),
            Function::scalar("array_to_json", &[ARRAY], JSON, |args| text_value(&convert(args)?, args.env)).stable(),
        ]
    };
}

pub(in crate::functions) const FUNCTIONS: &[Function] = builders!("json" JSON "jsonb" JSONB);

pub(super) fn finish(text: &str, ty: Type, env: &Environment) -> Result<Datum> {
    let value = from_text(text, ty, env)?;
    match &value {
        Datum::Jsonb(json) => json.check_size()?,
        other => check_value_size(other.size_bytes())?,
    }
    Ok(value)
}

fn from_text(text: &str, ty: Type, env: &Environment) -> Result<Datum> {
    if ty == Type::JSONB { Json::parse_in(text, env).map(Datum::from) } else { text_value(text, env) }
}

/// Appends `text` as a JSON string.
pub fn write_string(text: &str, out: &mut String, env: &dyn FormatContext) -> Result<()> {
    // Most strings have nothing to escape, and then need no copies. A table watch writes several for each row.
    if text.bytes().all(|byte| byte >= b' ' && byte != b'"' && byte != b'\\') {
        return ["\"", text, "\""].into_iter().try_for_each(|part| append(out, part, env));
    }
    write_json(&Json::String(text.to_owned()), out, env)
}

pub(super) fn write_json(json: &Json, out: &mut String, env: &dyn FormatContext) -> Result<()> {
    push_display(out, json, env)?;
    check_value_size(out.len())
}

/// Appends `value` as `to_json` returns it.
pub fn write_value(value: &Datum, ty: Type, env: &dyn FormatContext, out: &mut String) -> Result<()> {
    use BaseType::{Date, Int2, Int4, Int8, Timestamp, Timestamptz};
    match value {
        Datum::Null => append(out, "null", env),
        Datum::Bool(value) => append(out, if *value { "true" } else { "false" }, env),
        Datum::Int(value) if matches!(ty.base, Int2 | Int4 | Int8) => append(out, &value.to_string(), env),
        Datum::Float(number) if number.is_finite() => append(out, &to_text(value, ty, env)?, env),
        Datum::Numeric(number) if number.is_finite() => append(out, &number.to_string(), env),
        Datum::Text(text) if ty.base == BaseType::Json => append(out, text, env),
        Datum::Jsonb(json) => write_json(json, out, env),
        Datum::Array(array) => {
            append(out, "[", env)?;
            for (position, element) in array.elements.iter().enumerate() {
                append(out, if position == 0 { "" } else { "," }, env)?;
                write_value(element, ty.element().unwrap_or(ty), env, out)?;
            }
            append(out, "]", env)
        }
        Datum::Record(fields) => {
            append(out, "{", env)?;
            for (position, field) in fields.iter().enumerate() {
                append(out, if position == 0 { "" } else { "," }, env)?;
                write_string(&field.name, out, env)?;
                append(out, ":", env)?;
                write_value(&field.value, field.ty, env, out)?;
            }
            append(out, "}", env)
        }
        _ if matches!(ty.base, Date | Timestamp | Timestamptz) => {
            let mut text = String::new();
            datetime::write_iso(value, ty.base, env, &mut text)?;
            write_string(&text, out, env)
        }
        _ => write_string(&to_text(value, ty, env)?, out, env),
    }
}

fn write_argument(args: Args<'_>, position: usize, out: &mut String) -> Result<()> {
    write_value(&args[position], args.types[position], args.env, out)
}

/// Writes the argument at `position`, which is not NULL, as a key, and the next argument as its value.
fn write_member(args: Args<'_>, position: usize, out: &mut String) -> Result<()> {
    let ty = args.types[position];
    if ty.element().is_some() || matches!(ty.base, BaseType::Record | BaseType::Json | BaseType::Jsonb) {
        return Err(error!(INVALID_PARAMETER_VALUE, "key value must be scalar, not array, composite, or json"));
    }
    let mut key = String::new();
    write_argument(args, position, &mut key)?;
    if key.starts_with('"') {
        append(out, &key, args.env)?
    } else {
        write_string(&key, out, args.env)?
    }
    append(out, " : ", args.env)?;
    write_argument(args, position + 1, out)
}

fn convert(args: Args<'_>) -> Result<String> {
    let mut out = String::new();
    write_argument(args, 0, &mut out)?;
    Ok(out)
}

fn build_array(args: Args<'_>, ty: Type) -> Result<Datum> {
    let mut out = String::from("[");
    for position in 0..args.values.len() {
        append(&mut out, if position == 0 { "" } else { ", " }, args.env)?;
        write_argument(args, position, &mut out)?;
    }
    append(&mut out, "]", args.env)?;
    finish(&out, ty, args.env)
}

fn build_object(args: Args<'_>, ty: Type) -> Result<Datum> {
    if !args.values.len().is_multiple_of(2) {
        return Err(error!(INVALID_PARAMETER_VALUE, "argument list must have even number of elements")
            .with_hint(format!("The arguments of {ty}_build_object() must consist of alternating keys and values.")));
    }
    let mut out = String::from("{");
    for position in (0..args.values.len()).step_by(2) {
        if args[position].is_null() {
            return Err(match ty {
                Type::JSONB => error!(INVALID_PARAMETER_VALUE, "argument {}: key must not be null", position + 1),
                _ => error!(INVALID_PARAMETER_VALUE, "argument {} cannot be null", position + 1)
                    .with_hint("Object keys should be text."),
            });
        }
        append(&mut out, if position == 0 { "" } else { ", " }, args.env)?;
        write_member(args, position, &mut out)?;
    }
    append(&mut out, "}", args.env)?;
    finish(&out, ty, args.env)
}

/// Collects the elements of an array from rows with one argument, or the members of an object from rows with two.
struct Collector {
    ty: Type,
    opening: &'static str,
    closing: &'static str,
    content: String,
}

impl Collector {
    const fn new(ty: Type, opening: &'static str, closing: &'static str) -> Self {
        Self { ty, opening, closing, content: String::new() }
    }
}

impl Accumulator for Collector {
    fn add(&mut self, args: Args<'_>) -> Result<()> {
        // Each element has the size limit of a value, and the result has that of an aggregate.
        let mut element = String::new();
        if !self.content.is_empty() {
            let starts_line = matches!(args.values, [Datum::Array(_) | Datum::Record(_)]);
            element.push_str(if starts_line { ", \n " } else { ", " });
        }
        match args.values {
            [_] => write_argument(args, 0, &mut element)?,
            [Datum::Null, _] => return Err(error!(INVALID_PARAMETER_VALUE, "field name must not be null")),
            _ => write_member(args, 0, &mut element)?,
        }
        check_result_size(self.content.len() + element.len())?;
        push_text(&mut self.content, &element, args.env)
    }

    fn result(&self, env: &Environment) -> Result<Datum> {
        if self.content.is_empty() {
            return Ok(Datum::Null);
        }
        env.reserve_temporary(self.content.len())?;
        let value = from_text(&[self.opening, &self.content, self.closing].concat(), self.ty, env)?;
        check_result_size(value.size_bytes())?;
        Ok(value)
    }

    fn size_bytes(&self) -> usize {
        size_of::<Self>() + self.content.capacity()
    }
}
