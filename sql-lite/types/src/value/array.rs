//! The text format of arrays, such as `{1,NULL,"a b"}` (PostgreSQL manual, section 8.15.6), and that of `int2vector`
//! and `oidvector`, such as `1 2`.

use std::sync::Arc;

use super::text::{self, is_space, trim_space, write_quoted};
use super::{Array, Datum, FormatContext, ROW_BYTES_MAX, Type, check_value_size, push_text, push_value};
use crate::error::{Result, SqlError, error};

/// Maximum number of elements. An element takes many times more memory than its text.
const ELEMENTS_MAX: usize = 1 << 20;

/// Maximum number of object names in an array, each of which is searched for in the catalog.
const NAMES_MAX: usize = 16 << 10;

/// Collects the elements of an array, and bounds their memory and the work of building them.
#[derive(Default)]
pub(super) struct ArrayBuilder {
    elements: Vec<Datum>,
    /// The work for the contents of the elements, which is at least their size in bytes.
    steps: usize,
}

impl ArrayBuilder {
    pub(super) fn push(&mut self, element: Datum, context: &dyn FormatContext) -> Result<()> {
        self.steps += element.work_steps() - size_of::<Datum>();
        if self.elements.len() == ELEMENTS_MAX || self.steps > ROW_BYTES_MAX {
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "array size exceeds the maximum allowed"));
        }
        push_value(&mut self.elements, element, context)
    }

    pub(super) fn finish(self, lower_bound: i32) -> Result<Datum> {
        if !matches!(lower_bound, 0 | 1) {
            return Err(SqlError::unsupported("an array with a lower bound other than 0 or 1"));
        }
        Ok(Datum::Array(Arc::new(Array { elements: self.elements, lower_bound })))
    }
}

/// Fails if `count` strings are too many to be converted to the type `element`.
pub(super) fn check_name_count(count: usize, element: Type) -> Result<()> {
    if element.base.is_reg() && count > NAMES_MAX {
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "an array can have at most {NAMES_MAX} names of objects"));
    }
    Ok(())
}

/// Converts each element, and keeps the subscripts.
pub(super) fn map_elements(
    array: &Array,
    context: &dyn FormatContext,
    mut convert: impl FnMut(Datum) -> Result<Datum>,
) -> Result<Datum> {
    let mut builder = ArrayBuilder::default();
    for element in &array.elements {
        builder.push(convert(element.clone())?, context)?;
    }
    Ok(Datum::Array(Arc::new(Array { elements: builder.elements, lower_bound: array.lower_bound })))
}

pub(super) fn multidimensional() -> SqlError {
    SqlError::unsupported("a multidimensional array")
}

/// Parses an array with elements of type `element`, without applying its modifier.
pub(super) fn parse(text: &str, element: Type, context: &dyn FormatContext) -> Result<Datum> {
    let mut parser = Parser { text, rest: text };
    let bounds = parser.bounds()?;
    if !parser.accept('{') {
        return Err(parser.malformed("Array value must start with \"{\" or dimension information."));
    }
    let mut builder = ArrayBuilder::default();
    let mut is_closed = parser.accept('}');
    while !is_closed {
        if builder.elements.is_empty() && parser.accept('{') {
            return Err(multidimensional());
        }
        check_name_count(builder.elements.len() + 1, element)?;
        let item = parser.element()?;
        is_closed = parser.accept('}');
        if !is_closed && !parser.accept(',') {
            return Err(parser.unexpected());
        }
        builder.push(item.map_or(Ok(Datum::Null), |item| text::parse(&item, element, context))?, context)?;
    }
    if !trim_space(parser.rest).is_empty() {
        return Err(parser.malformed("Junk after closing right brace."));
    }
    if bounds.is_some_and(|(lower, upper)| i64::from(upper) - i64::from(lower) + 1 != builder.elements.len() as i64) {
        return Err(parser.malformed("Specified array dimensions do not match array contents."));
    }
    builder.finish(bounds.map_or(1, |(lower, _)| lower))
}

pub(super) fn parse_vector(text: &str, element: Type, context: &dyn FormatContext) -> Result<Datum> {
    let mut builder = ArrayBuilder::default();
    for item in text.split_ascii_whitespace() {
        builder.push(text::parse(item, element, context)?, context)?;
    }
    builder.finish(0)
}

struct Parser<'a> {
    text: &'a str,
    rest: &'a str,
}

impl Parser<'_> {
    /// Skips white space, and then `expected` if it comes next.
    fn accept(&mut self, expected: char) -> bool {
        self.rest = self.rest.trim_start_matches(is_space);
        self.rest.strip_prefix(expected).map(|rest| self.rest = rest).is_some()
    }

    fn next(&mut self) -> Result<char> {
        let c = self.rest.chars().next().ok_or_else(|| self.unexpected())?;
        self.rest = &self.rest[c.len_utf8()..];
        Ok(c)
    }

    /// Reads the optional prefix `[lower:upper]=`.
    fn bounds(&mut self) -> Result<Option<(i32, i32)>> {
        if !self.accept('[') {
            return Ok(None);
        }
        let invalid = self.malformed("\"[\" must introduce explicitly-specified array dimensions.");
        let Some((range, rest)) = self.rest.split_once(']') else { return Err(invalid) };
        let (lower, upper) = range.split_once(':').unwrap_or(("1", range));
        let (Ok(lower), Ok(upper)) = (lower.parse::<i32>(), upper.parse()) else { return Err(invalid) };
        if upper < lower {
            return Err(error!(ARRAY_SUBSCRIPT_ERROR, "upper bound cannot be less than lower bound"));
        }
        self.rest = rest;
        if self.accept('[') {
            return Err(multidimensional());
        }
        if !self.accept('=') {
            return Err(self.malformed("Missing \"=\" after array dimensions."));
        }
        Ok(Some((lower, upper)))
    }

    /// Reads one element, and removes its quotes and escapes. Returns `None` for NULL.
    fn element(&mut self) -> Result<Option<String>> {
        let mut item = String::new();
        if self.accept('"') {
            loop {
                match self.next()? {
                    '"' => return Ok(Some(item)),
                    '\\' => item.push(self.next()?),
                    c => item.push(c),
                }
            }
        }
        // White space at the end is dropped, unless it is escaped.
        let (mut length, mut has_escape) = (0, false);
        while !self.rest.starts_with([',', '{', '}', '"']) {
            let c = self.next()?;
            has_escape |= c == '\\';
            item.push(if c == '\\' { self.next()? } else { c });
            if !is_space(c) {
                length = item.len();
            }
        }
        item.truncate(length);
        if item.is_empty() {
            return Err(self.unexpected());
        }
        Ok((has_escape || !item.eq_ignore_ascii_case("null")).then_some(item))
    }

    fn unexpected(&self) -> SqlError {
        match self.rest.chars().next() {
            None => self.malformed("Unexpected end of input."),
            Some(c @ (',' | '{' | '}')) => self.malformed(&format!("Unexpected \"{c}\" character.")),
            Some(_) => self.malformed("Unexpected array element."),
        }
    }

    fn malformed(&self, detail: &str) -> SqlError {
        error!(INVALID_TEXT_REPRESENTATION, "malformed array literal: \"{}\"", self.text).with_detail(detail)
    }
}

/// Appends an array or a vector of type `ty`.
pub(super) fn write(array: &Array, ty: Type, context: &dyn FormatContext, out: &mut String) -> Result<()> {
    let element = ty.element().ok_or_else(|| SqlError::internal(format!("an array has the type {ty}")))?;
    if !ty.is_array && ty != Type::ANYARRAY {
        return write_elements(array, element, " ", context, out);
    }
    if array.lower_bound != 1 && !array.elements.is_empty() {
        let upper_bound = i64::from(array.lower_bound) + array.elements.len() as i64 - 1;
        out.push_str(&format!("[{}:{upper_bound}]=", array.lower_bound));
    }
    out.push('{');
    write_elements(array, element, ",", context, out)?;
    push_text(out, "}", context)
}

fn write_elements(
    array: &Array,
    element: Type,
    separator: &str,
    context: &dyn FormatContext,
    out: &mut String,
) -> Result<()> {
    let start = out.len();
    let mut item = String::new();
    for (position, value) in array.elements.iter().enumerate() {
        if position > 0 {
            push_text(out, separator, context)?;
        }
        if value.is_null() {
            push_text(out, "NULL", context)?;
            continue;
        }
        item.clear();
        text::write_text(value, element, context, &mut item)?;
        let is_special = |c| is_space(c) || matches!(c, '"' | '\\' | '{' | '}' | ',');
        if item.is_empty() || item.eq_ignore_ascii_case("null") || item.contains(is_special) {
            write_quoted(&item, |_| '\\', out, context)?;
        } else {
            push_text(out, &item, context)?;
        }
        check_value_size(out.len() - start)?;
    }
    Ok(())
}
