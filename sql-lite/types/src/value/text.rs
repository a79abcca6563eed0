//! PostgreSQL's text format, in which literals, `COPY` and most clients exchange values.
//!
//! This module handles the simple types, and passes the others on to their modules.

use std::fmt::{Display, Write};
use std::num::IntErrorKind;

use super::{
    BaseType, ByteSink, Datum, Field, FormatContext, Inet, Json, Numeric, Type, array, check_value_size, datetime,
    float, modifier, push_display, push_text, put_display, reserve_text,
};
use crate::error::{Result, SqlError, error};

/// Maximum length of an identifier or a `name`, in bytes. Longer input is truncated.
pub const NAME_BYTES_MAX: usize = 63;

/// Parses PostgreSQL's text format, and applies the type's modifier as an assignment does.
pub fn from_text(text: &str, ty: Type, context: &dyn FormatContext) -> Result<Datum> {
    modifier::apply(parse(text, ty, context)?, ty, false, context)
}

/// Parses the text format. The caller applies the modifier, which here only gives the unit of a bare interval.
pub(super) fn parse(text: &str, ty: Type, context: &dyn FormatContext) -> Result<Datum> {
    use BaseType as B;
    Ok(match ty.base {
        _ if ty.is_array => array::parse(text, Type { is_array: false, ..ty }, context)?,
        B::Bool => parse_bool(trim_space(text)).ok_or_else(|| invalid_syntax(B::Bool, text))?.into(),
        B::Int2 | B::Int4 | B::Int8 => parse_int(text, ty.base)?.into(),
        B::Float4 | B::Float8 => float::parse(text, ty.base)?.into(),
        B::Numeric => parse_number(text, context)?.into(),
        B::Text | B::Varchar | B::Unknown => text.into(),
        B::Bpchar => Datum::Bpchar(text.into()),
        B::Name => truncate(text, NAME_BYTES_MAX).into(),
        B::Char => char_from_byte(char_to_byte(text))?,
        B::Bytea => Datum::Bytes(parse_bytea(text)?.into()),
        B::Date | B::Time | B::Timetz | B::Timestamp | B::Timestamptz | B::Interval => {
            datetime::from_text(text, ty, context)?
        }
        B::Inet | B::Cidr => Inet::parse(text, ty.base)?.into(),
        B::Uuid => Datum::Uuid(parse_uuid(text).ok_or_else(|| invalid_syntax(B::Uuid, text))?),
        B::Enum(id) => Datum::Enum(context.enum_value(id, text)?),
        B::Json => Json::validate(text).map(|()| text.into())?,
        B::Jsonb => Json::parse_in(text, context)?.into(),
        B::Oid => parse_oid(text)?.into(),
        B::Regclass | B::Regtype | B::Regproc | B::Regprocedure | B::Regnamespace | B::Regrole => {
            parse_reg(text, ty.base, context)?.into()
        }
        B::Regoper | B::Regoperator | B::Regcollation | B::Regconfig | B::Regdictionary => {
            parse_reg(text, ty.base, context)?.into()
        }
        B::Xid | B::Xid8 | B::Cid | B::Tid | B::PgLsn => super::system::parse(text, ty.base)?,
        B::Aclitem | B::PgNodeTree => text.into(),
        B::PgNdistinct | B::PgDependencies | B::PgMcvList | B::AnyArray => return Err(no_input(ty.base)),
        B::Absent(_) if ty.is_bit() => super::bits::parse(text, context)?,
        B::Absent(_) => return Err(ty.unsupported()),
        B::Int2Vector => array::parse_vector(text, Type::INT2, context)?,
        B::OidVector => array::parse_vector(text, Type::OID, context)?,
        B::Record => return Err(anonymous_record()),
        B::Void => "".into(),
    })
}

/// Appends a value, which must not be NULL, in PostgreSQL's text format.
pub fn write_text(value: &Datum, ty: Type, context: &dyn FormatContext, out: &mut String) -> Result<()> {
    match value {
        Datum::Null => return Err(SqlError::internal("NULL has no text format")),
        Datum::Bool(value) => out.push(if *value { 't' } else { 'f' }),
        Datum::Int(0) if ty.base.is_reg() => out.push_str(null_reference(ty.base)),
        Datum::Int(value) if ty.base.is_system_number() => out.push_str(&super::system::to_text(*value, ty.base)),
        Datum::Int(oid) if ty.base.is_reg() => match context.object_name(ty.base, *oid as u32) {
            Some(name) => out.push_str(&name),
            None => append(oid, out),
        },
        Datum::Int(value) => out.push_str(itoa::Buffer::new().format(*value)),
        Datum::Float(value) => float::write(*value, ty.base, context.extra_float_digits(), out),
        Datum::Numeric(value) => append(value, out),
        Datum::Text(value) | Datum::Bpchar(value) => push_text(out, value, context)?,
        Datum::Bytes(bytes) if context.style().is_bytea_escaped => write_escaped_bytea(bytes, out, context)?,
        Datum::Bytes(bytes) => write_bytea(bytes, out, context)?,
        Datum::Date(_) | Datum::Time(_) | Datum::TimeWithZone(_) | Datum::Timestamp(_) | Datum::Interval(_) => {
            datetime::write_text(value, ty.base, context, out)?;
        }
        Datum::Uuid(bytes) => append(uuid::Uuid::from_bytes(*bytes), out),
        Datum::Inet(value) => out.push_str(&value.to_text(ty.base)),
        Datum::Enum(value) => out.push_str(context.enum_label(ty.oid(), value)?),
        Datum::Jsonb(value) => push_display(out, value, context)?,
        Datum::Array(value) => array::write(value, ty, context, out)?,
        Datum::Record(fields) => write_record(fields, context, out)?,
    }
    Ok(())
}

/// Like [`write_text`], for a sink. Only values whose text has a maximum size pass through `scratch` as a whole.
#[inline]
pub fn put_text(
    value: &Datum,
    ty: Type,
    context: &dyn FormatContext,
    scratch: &mut String,
    out: &mut impl ByteSink,
) -> Result<()> {
    const STEP_BYTES: usize = 2 << 10;
    match value {
        Datum::Text(text) | Datum::Bpchar(text) => out.put(text.as_bytes()),
        Datum::Int(value) if ty.is_integer() => out.put(itoa::Buffer::new().format(*value).as_bytes()),
        Datum::Jsonb(json) => put_display(json, out),
        Datum::Bytes(bytes) => {
            let is_escaped = context.style().is_bytea_escaped;
            if !is_escaped {
                out.reserve_for(2 * bytes.len())?.extend(b"\\x");
            }
            bytes.chunks(STEP_BYTES).try_for_each(|step| {
                scratch.clear();
                if is_escaped {
                    write_escaped_bytea(step, scratch, context)?;
                } else {
                    scratch.extend(hex_digits(step));
                }
                out.put(scratch.as_bytes())
            })
        }
        _ => {
            scratch.clear();
            write_text(value, ty, context, scratch)?;
            out.put(scratch.as_bytes())
        }
    }
}

/// Returns what [`write_text`] appends.
pub fn to_text(value: &Datum, ty: Type, context: &dyn FormatContext) -> Result<String> {
    let mut text = String::new();
    write_text(value, ty, context, &mut text)?;
    Ok(text)
}

fn append(value: impl Display, out: &mut String) {
    // Writing to a string cannot fail.
    let _ = write!(out, "{value}");
}

pub(super) fn invalid_syntax(ty: BaseType, text: &str) -> SqlError {
    error!(INVALID_TEXT_REPRESENTATION, "invalid input syntax for type {}: \"{text}\"", ty.info().sql_name)
}

/// Returns the error for a type whose values only the catalogs can have.
pub(super) fn no_input(ty: BaseType) -> SqlError {
    error!(FEATURE_NOT_SUPPORTED, "cannot accept a value of type {}", ty.info().name)
}

/// Returns how a `reg` type shows the OID 0. For operators, `-` would be a name.
const fn null_reference(ty: BaseType) -> &'static str {
    if matches!(ty, BaseType::Regoper | BaseType::Regoperator) { "0" } else { "-" }
}

/// Parses the name or the OID of an object.
fn parse_reg(text: &str, ty: BaseType, context: &dyn FormatContext) -> Result<u32> {
    match text {
        _ if text == null_reference(ty) => Ok(0),
        _ if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) => parse_oid(text),
        _ => context.object_oid(ty, text),
    }
}

pub(super) fn anonymous_record() -> SqlError {
    error!(FEATURE_NOT_SUPPORTED, "input of anonymous composite types is not implemented")
}

/// Returns whether C's `isspace` accepts `c`. Unlike `char::is_ascii_whitespace`, it includes the vertical tab.
pub(super) const fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\t'..='\r')
}

pub(super) fn trim_space(text: &str) -> &str {
    text.trim_matches(is_space)
}

/// Validates UTF-8, in which PostgreSQL does not allow the character zero. Fails with SQLSTATE 22021.
pub fn decode_utf8(bytes: &[u8]) -> Result<&str> {
    let invalid =
        |byte: u8| error!(CHARACTER_NOT_IN_REPERTOIRE, "invalid byte sequence for encoding \"UTF8\": {byte:#04x}");
    let text = str::from_utf8(bytes).map_err(|error| invalid(bytes[error.valid_up_to()]))?;
    if text.contains('\0') { Err(invalid(0)) } else { Ok(text) }
}

/// Returns the longest prefix of `text` that has at most `bytes_max` bytes and ends between two characters.
pub fn truncate(text: &str, bytes_max: usize) -> &str {
    (0..=bytes_max.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

/// Parses any unambiguous prefix of the words for true and false. Spaces are not skipped, because PostgreSQL allows
/// them in a `boolean` value but not in a setting.
pub fn parse_bool(prefix: &str) -> Option<bool> {
    const WORDS: [[&str; 4]; 2] = [["false", "no", "off", "0"], ["true", "yes", "on", "1"]];
    let has_prefix = |word: &&str| word.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix));
    let [is_false, is_true] = WORDS.map(|words| words.iter().any(has_prefix));
    (is_false != is_true).then_some(is_true)
}

fn parse_int(text: &str, ty: BaseType) -> Result<i64> {
    let value = match trim_space(text).parse::<i64>() {
        Ok(value) => Some(value),
        Err(error) if matches!(error.kind(), IntErrorKind::PosOverflow | IntErrorKind::NegOverflow) => None,
        // As in PostgreSQL, an overflow in the leading digits is noticed before what follows them.
        Err(_) if ty.check_range(Some(-leading_digits(text))).is_err() => None,
        Err(_) => return Err(invalid_syntax(ty, text)),
    };
    ty.check_range(value).map_err(|_| out_of_range(ty, text))
}

fn leading_digits(text: &str) -> i64 {
    let text = trim_space(text);
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    unsigned[..unsigned.bytes().take_while(u8::is_ascii_digit).count()].parse().unwrap_or(0)
}

/// Accepts signed and unsigned 32-bit numbers. Negative ones wrap around.
fn parse_oid(text: &str) -> Result<u32> {
    let value = parse_int(text, BaseType::Oid)?;
    u32::try_from(value)
        .or_else(|_| i32::try_from(value).map(i32::cast_unsigned))
        .map_err(|_| out_of_range(BaseType::Oid, text))
}

fn out_of_range(ty: BaseType, text: &str) -> SqlError {
    error!(NUMERIC_VALUE_OUT_OF_RANGE, "value \"{text}\" is out of range for type {}", ty.info().sql_name)
}

/// Returns the `"char"` for a byte. Zero is empty. A byte beyond ASCII is no valid text, and fails with SQLSTATE 0A000.
pub(super) fn char_from_byte(byte: u8) -> Result<Datum> {
    match byte {
        0 => Ok("".into()),
        1..=127 => Ok(char::from(byte).to_string().into()),
        _ => Err(SqlError::unsupported("a \"char\" value beyond ASCII")),
    }
}

pub(super) fn char_to_byte(text: &str) -> u8 {
    let escaped = text.as_bytes().strip_prefix(b"\\").and_then(parse_octal);
    escaped.or(text.bytes().next()).unwrap_or(0)
}

/// Parses exactly three octal digits.
fn parse_octal(digits: &[u8]) -> Option<u8> {
    match digits {
        [a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7'] => Some((a - b'0') << 6 | (b - b'0') << 3 | (c - b'0')),
        _ => None,
    }
}

/// Parses the hex format or the escape format (PostgreSQL manual, section 8.4).
fn parse_bytea(text: &str) -> Result<Vec<u8>> {
    if let Some(digits) = text.strip_prefix("\\x") {
        return parse_hex(digits);
    }
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    loop {
        let (byte, length) = match rest {
            [] => return Ok(bytes),
            [b'\\', b'\\', ..] => (Some(b'\\'), 2),
            [b'\\', digits @ ..] => (digits.get(..3).and_then(parse_octal), 4),
            [byte, ..] => (Some(*byte), 1),
        };
        bytes.push(byte.ok_or_else(|| error!(INVALID_TEXT_REPRESENTATION, "invalid input syntax for type bytea"))?);
        rest = &rest[length..];
    }
}

fn parse_hex(text: &str) -> Result<Vec<u8>> {
    let digit =
        |c: char| c.to_digit(16).ok_or_else(|| error!(INVALID_PARAMETER_VALUE, "invalid hexadecimal digit: \"{c}\""));
    let odd_length = || error!(INVALID_PARAMETER_VALUE, "invalid hexadecimal data: odd number of digits");
    let mut bytes = Vec::with_capacity(text.len() / 2);
    let mut chars = text.chars();
    while let Some(high) = chars.find(|c| !c.is_ascii_whitespace()) {
        bytes.push((digit(high)? << 4 | digit(chars.next().ok_or_else(odd_length)?)?) as u8);
    }
    Ok(bytes)
}

fn write_bytea(bytes: &[u8], out: &mut String, context: &dyn FormatContext) -> Result<()> {
    reserve_text(out, 2 + 2 * bytes.len(), context)?;
    out.push_str("\\x");
    out.extend(hex_digits(bytes));
    Ok(())
}

fn write_escaped_bytea(bytes: &[u8], out: &mut String, context: &dyn FormatContext) -> Result<()> {
    for byte in bytes {
        reserve_text(out, 4, context)?;
        match byte {
            b'\\' => out.push_str("\\\\"),
            b' '..=b'~' => out.push(char::from(*byte)),
            _ => append(format_args!("\\{byte:03o}"), out),
        }
    }
    Ok(())
}

/// Returns two lowercase hexadecimal digits for each byte.
pub fn hex_digits(bytes: &[u8]) -> impl Iterator<Item = char> {
    let digit = |nibble: u8| char::from(b"0123456789abcdef"[usize::from(nibble)]);
    bytes.iter().flat_map(move |byte| [digit(byte >> 4), digit(byte & 15)])
}

/// Accepts 32 hex digits, optionally in braces, with an optional hyphen between any two groups of four.
fn parse_uuid(text: &str) -> Option<[u8; 16]> {
    let mut rest = text.strip_prefix('{').and_then(|inner| inner.strip_suffix('}')).unwrap_or(text);
    let mut value = 0_u128;
    for position in 0..32 {
        if position > 0 && position % 4 == 0 {
            rest = rest.strip_prefix('-').unwrap_or(rest);
        }
        value = value << 4 | u128::from(rest.chars().next()?.to_digit(16)?);
        rest = &rest[1..];
    }
    rest.is_empty().then_some(value.to_be_bytes())
}

/// Writes `(a,"b c",)`, in which NULL is empty.
fn write_record(fields: &[Field], context: &dyn FormatContext, out: &mut String) -> Result<()> {
    let start = out.len();
    out.push('(');
    for (position, field) in fields.iter().enumerate() {
        if position > 0 {
            push_text(out, ",", context)?;
        }
        if field.value.is_null() {
            continue;
        }
        let text = to_text(&field.value, field.ty, context)?;
        if text.is_empty() || text.contains(|c| is_space(c) || matches!(c, '"' | '\\' | '(' | ')' | ',')) {
            write_quoted(&text, |special| special, out, context)?;
        } else {
            push_text(out, &text, context)?;
        }
        // Each level of nesting doubles the quotes, so a small value can have a very long text.
        check_value_size(out.len() - start)?;
    }
    push_text(out, ")", context)
}

/// Writes `text` in double quotes. `escape` returns the character that precedes a quote or a backslash.
pub(super) fn write_quoted(
    text: &str,
    escape: fn(char) -> char,
    out: &mut String,
    context: &dyn FormatContext,
) -> Result<()> {
    let escapes = text.bytes().filter(|byte| matches!(byte, b'"' | b'\\')).count();
    reserve_text(out, text.len() + escapes + 2, context)?;
    out.push('"');
    for c in text.chars() {
        if matches!(c, '"' | '\\') {
            out.push(escape(c));
        }
        out.push(c);
    }
    out.push('"');
    Ok(())
}

/// Parses a number, and reserves the memory for another like it. A list of numbers such as `1e100000` is short.
pub(super) fn parse_number(text: &str, context: &dyn FormatContext) -> Result<Numeric> {
    let number = Numeric::parse(text)?;
    context.reserve_temporary(number.heap_bytes()).map(|()| number)
}
