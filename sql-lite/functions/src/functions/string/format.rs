//! Functions that write values of any type into a string: `concat`, `format` and the quoting functions.

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::quote_identifier;
use flotilla_sql_types::value::{Datum, FormatContext, Type, cast, check_value_size, from_text, reserve_text, to_text};

use crate::functions::declared::*;
use crate::functions::limit::{WorkLimit, append, checked};
use crate::functions::{Args, Function};

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    Function::scalar("concat", &[ANY, ANY], TEXT, |args| concat(args, 0, "")).variadic().stable().called_on_null(),
    Function::scalar("concat_ws", &[TEXT, ANY, ANY], TEXT, concat_with_separator).variadic().stable().called_on_null(),
    Function::scalar("format", &[TEXT, ANY], TEXT, format).variadic().stable().called_on_null(),
    Function::scalar("quote_ident", &[TEXT], TEXT, |args| checked(&identifier(args[0].as_str()?, args)?, args.env)),
    Function::scalar("quote_literal", &[TEXT], TEXT, quote_nullable),
    Function::scalar("quote_literal", &[ANY], TEXT, quote_nullable).stable(),
    Function::scalar("quote_nullable", &[TEXT], TEXT, quote_nullable).called_on_null(),
    Function::scalar("quote_nullable", &[ANY], TEXT, quote_nullable).stable().called_on_null(),
];

/// Returns the output format of an argument, or `None` for NULL.
fn output(args: Args<'_>, position: usize) -> Result<Option<String>> {
    (!args[position].is_null()).then(|| to_text(&args[position], args.types[position], args.env)).transpose()
}

fn concat(args: Args<'_>, first: usize, separator: &str) -> Result<Datum> {
    let mut out = String::new();
    for (count, text) in (first..args.values.len()).filter_map(|at| output(args, at).transpose()).enumerate() {
        append(&mut out, if count == 0 { "" } else { separator }, args.env)?;
        append(&mut out, &text?, args.env)?;
    }
    checked(&out, args.env)
}

fn concat_with_separator(args: Args<'_>) -> Result<Datum> {
    if args[0].is_null() { Ok(Datum::Null) } else { concat(args, 1, args[0].as_str()?) }
}

/// Returns a constant that means the same with either value of `standard_conforming_strings`.
fn literal(text: Option<&str>, args: Args<'_>) -> Result<String> {
    let Some(text) = text else { return Ok("NULL".to_owned()) };
    let (mut out, escapes) = (String::new(), text.bytes().filter(|byte| matches!(byte, b'\'' | b'\\')).count());
    reserve_text(&mut out, text.len() + escapes + "E''".len(), args.env)?;
    out.push_str(if text.contains('\\') { "E'" } else { "'" });
    for c in text.chars() {
        if matches!(c, '\'' | '\\') {
            out.push(c);
        }
        out.push(c);
    }
    out.push('\'');
    Ok(out)
}

fn identifier(name: &str, args: Args<'_>) -> Result<String> {
    // Quoting copies the name once to double its quotes, and once more to enclose it.
    args.env.reserve_temporary(2 * (name.len() + name.matches('"').count()))?;
    Ok(quote_identifier(name).into_owned())
}

fn quote_nullable(args: Args<'_>) -> Result<Datum> {
    let text = cast(args[0].clone(), args.types[0], Type::TEXT, true, args.env)?;
    checked(&literal((!text.is_null()).then(|| text.as_str()).transpose()?, args)?, args.env)
}

fn format(args: Args<'_>) -> Result<Datum> {
    if args[0].is_null() {
        return Ok(Datum::Null);
    }
    let limit = WorkLimit::new("format", args.env);
    let mut formatter = Formatter { args, limit, rest: args[0].as_str()?, next_argument: 1, out: String::new() };
    while let Some((plain, rest)) = formatter.rest.split_once('%') {
        formatter.rest = rest;
        append(&mut formatter.out, plain, args.env)?;
        formatter.specifier()?;
    }
    append(&mut formatter.out, formatter.rest, args.env)?;
    checked(&formatter.out, args.env)
}

/// Expands specifiers of the form `%[position$][-][width]type` (PostgreSQL manual, section 9.4.1).
struct Formatter<'a> {
    args: Args<'a>,
    /// An argument can be read any number of times, and as a width it adds nothing to the result.
    limit: WorkLimit<'a>,
    /// The part of the format string that has not been read.
    rest: &'a str,
    next_argument: usize,
    out: String,
}

impl Formatter<'_> {
    /// Expands the specifier whose `%` has just been read.
    fn specifier(&mut self) -> Result<()> {
        if self.skip('%') {
            return append(&mut self.out, "%", self.args.env);
        }
        let position = self.position()?;
        let mut is_left_aligned = false;
        while self.skip('-') {
            is_left_aligned = true;
        }
        let width = self.width()?;
        let text = self.convert(position)?;
        let padding = (width.unsigned_abs() as usize).saturating_sub(text.chars().count());
        check_value_size(padding)?;
        self.args.env.reserve_temporary(padding)?;
        let padding = " ".repeat(padding);
        let parts = if is_left_aligned || width < 0 { [text, padding] } else { [padding, text] };
        parts.iter().try_for_each(|part| append(&mut self.out, part, self.args.env))
    }

    fn skip(&mut self, expected: char) -> bool {
        self.rest.strip_prefix(expected).map(|rest| self.rest = rest).is_some()
    }

    fn number(&mut self) -> Result<Option<i32>> {
        let digits;
        (digits, self.rest) = self.rest.split_at(self.rest.bytes().take_while(u8::is_ascii_digit).count());
        let number = (!digits.is_empty()).then(|| digits.parse()).transpose();
        number.map_err(|_| error!(NUMERIC_VALUE_OUT_OF_RANGE, "number is out of range"))
    }

    /// Reads `n$` if that comes next.
    fn position(&mut self) -> Result<Option<usize>> {
        let start = self.rest;
        match self.number()?.filter(|_| self.skip('$')) {
            Some(0) => {
                Err(error!(INVALID_PARAMETER_VALUE, "format specifies argument 0, but arguments are numbered from 1"))
            }
            Some(position) => Ok(Some(position as usize)),
            None => {
                self.rest = start;
                Ok(None)
            }
        }
    }

    fn width(&mut self) -> Result<i64> {
        if !self.skip('*') {
            return Ok(self.number()?.unwrap_or(0).into());
        }
        let position = self.position()?;
        let Some(text) = self.argument(position)? else { return Ok(0) };
        from_text(&text, Type::INT4, self.args.env)?.as_int()
    }

    /// Returns the argument at `position`, or the one after the last that was used.
    fn argument(&mut self, position: Option<usize>) -> Result<Option<String>> {
        let position = position.unwrap_or(self.next_argument);
        if position >= self.args.values.len() {
            return Err(error!(INVALID_PARAMETER_VALUE, "too few arguments for format()"));
        }
        self.next_argument = position + 1;
        self.limit.add(self.args[position].work_steps())?;
        output(self.args, position)
    }

    /// Reads the type, and returns the argument in that form.
    fn convert(&mut self, position: Option<usize>) -> Result<String> {
        if self.skip('s') {
            Ok(self.argument(position)?.unwrap_or_default())
        } else if self.skip('L') {
            literal(self.argument(position)?.as_deref(), self.args)
        } else if self.skip('I') {
            let name = self.argument(position)?;
            name.map(|name| identifier(&name, self.args))
                .ok_or_else(|| error!(NULL_VALUE_NOT_ALLOWED, "null values cannot be formatted as an SQL identifier"))?
        } else {
            let error = match self.rest.chars().next() {
                Some(c) => error!(INVALID_PARAMETER_VALUE, "unrecognized format() type specifier \"{c}\""),
                None => error!(INVALID_PARAMETER_VALUE, "unterminated format() type specifier"),
            };
            Err(error.with_hint("For a single \"%\" use \"%%\"."))
        }
    }
}
