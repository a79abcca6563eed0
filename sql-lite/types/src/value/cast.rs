//! Casts: which ones exist, where they may be applied, and what they do.
//!
//! The casts are those of PostgreSQL 15's `pg_cast` among the supported types. In addition, as there, an array is cast
//! element by element, and any type is cast to and from the string types through its text format.

use super::array::{check_name_count, map_elements};
use super::text::{self, char_from_byte, char_to_byte, to_text};
use super::{BaseType, Category, Datum, FormatContext, Json, Numeric, TimeZone, Type, datetime, float, modifier};
use crate::error::{Result, SqlError, error};

/// Where a cast may be applied. Each context allows the casts of those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CastContext {
    Implicit,
    Assignment,
    Explicit,
}

/// Returns the first context that allows the cast, or `None` if there is no such cast. Ignores modifiers.
pub fn cast_context(from: Type, to: Type) -> Option<CastContext> {
    if from.without_modifier() == to.without_modifier() || from == Type::UNKNOWN {
        return Some(CastContext::Implicit);
    }
    if let Some((from, to)) = element_types(from, to) {
        return cast_context(from, to);
    }
    if is_vector_of_oids(from, to) {
        return Some(CastContext::Explicit);
    }
    let listed = if from.is_array || to.is_array { None } else { listed_context(from.base, to.base) };
    listed.or(match (from.category(), to.category()) {
        (_, Category::String) => Some(CastContext::Assignment),
        (Category::String, _) => Some(CastContext::Explicit),
        // Most of these succeed only for NULL.
        _ if from.is_absent() || to.is_absent() => Some(CastContext::Explicit),
        _ => None,
    })
}

/// Returns whether the cast is `ARRAY[...]::oidvector`, with which clients search `pg_proc` by argument types.
fn is_vector_of_oids(from: Type, to: Type) -> bool {
    from.is_array && from.base.is_oid() && to == Type::OIDVECTOR
}

/// Returns the types of the elements if the cast converts one element at a time.
fn element_types(from: Type, to: Type) -> Option<(Type, Type)> {
    from.element().zip(to.element()).filter(|_| to.is_array)
}

/// Returns the context of a cast between two different types that has an entry in `pg_cast`.
pub fn listed_context(from: BaseType, to: BaseType) -> Option<CastContext> {
    use BaseType::*;
    use CastContext::{Assignment, Explicit, Implicit};
    if let (Some(from), Some(to)) = (number_rank(from), number_rank(to)) {
        return Some(if from < to { Implicit } else { Assignment });
    }
    Some(match (from, to) {
        (Int2 | Int4 | Int8 | Oid, _) if to.is_oid() => Implicit,
        (_, Oid) if from.is_reg() => Implicit,
        (_, Int4 | Int8) if from.is_oid() => Assignment,
        (Int4, Bool | Char) | (Bool | Char, Int4) => Explicit,
        (Text | Varchar | Bpchar, Text | Varchar | Bpchar | Name) | (Name | Char, Text) => Implicit,
        (Text | Varchar, Regclass) | (PgNodeTree, Text) => Implicit,
        (Xid8, Xid) => Explicit,
        (Regproc, Regprocedure) | (Regprocedure, Regproc) | (Regoper, Regoperator) | (Regoperator, Regoper) => Implicit,
        (Text | Varchar | Bpchar, Char) => Assignment,
        (Date, Timestamp | Timestamptz) | (Timestamp, Timestamptz) | (Time, Interval) => Implicit,
        (Timestamp | Timestamptz, Date | Time) | (Timestamptz, Timestamp) | (Interval, Time) => Assignment,
        (Json, Jsonb) | (Jsonb, Json) => Assignment,
        (Time, Timetz) | (Cidr, Inet) => Implicit,
        (Timestamptz, Timetz) | (Timetz, Time) | (Inet, Cidr) | (Inet | Cidr, Text | Varchar | Bpchar) => Assignment,
        (Jsonb, Bool | Int2 | Int4 | Int8 | Numeric | Float4 | Float8) => Explicit,
        _ => return None,
    })
}

/// Returns the position of a number type in the order of implicit casts.
fn number_rank(ty: BaseType) -> Option<usize> {
    use BaseType::{Float4, Float8, Int2, Int4, Int8, Numeric};
    [Int2, Int4, Int8, Numeric, Float4, Float8].iter().position(|number| *number == ty)
}

fn is_datetime(ty: BaseType) -> bool {
    matches!(ty.info().category, Category::DateTime | Category::Timespan)
}

fn is_textual(ty: Type) -> bool {
    matches!(ty.category(), Category::String | Category::Unknown)
}

/// Returns whether the cast never fails and returns every `Datum` unchanged, as from `integer` to `bigint`.
pub fn is_noop_cast(from: Type, to: Type) -> bool {
    from == to || (to.modifier < 0 && keeps_datum(from, to))
}

/// Returns whether the cast changes nothing, apart from applying the modifier.
fn keeps_datum(from: Type, to: Type) -> bool {
    use BaseType::*;
    if let Some((from, to)) = element_types(from, to) {
        return keeps_datum(from, to);
    }
    match (from.base, to.base) {
        _ if from.is_array || to.is_array => false,
        (Int2, Int4 | Int8) | (Int4, Int8) | (Float4, Float8) | (Cidr, Inet) => true,
        (Text | Varchar | Name | Char | Json | Unknown, Text | Varchar) => true,
        (from, to) => from == to || (from.is_oid() && (to.is_oid() || to == Int8)),
    }
}

/// Returns whether the result depends on the session, as from `timestamp` to `timestamptz`.
pub fn is_stable_cast(from: Type, to: Type) -> bool {
    if let Some((from, to)) = element_types(from, to) {
        return is_stable_cast(from, to);
    }
    let has_stable_format =
        |ty: BaseType| is_datetime(ty) || ty.is_reg() || matches!(ty, BaseType::Record | BaseType::Enum(_));
    if is_textual(from) || is_textual(to) {
        return has_stable_format(from.base) || has_stable_format(to.base);
    }
    (from.base == BaseType::Timestamptz) != (to.base == BaseType::Timestamptz)
        || (from.base, to.base) == (BaseType::Time, BaseType::Timetz)
}

/// Converts a value and applies the modifier of `to`. NULL stays NULL. Only an explicit cast may truncate a string.
pub fn cast(value: Datum, from: Type, to: Type, explicit: bool, context: &dyn FormatContext) -> Result<Datum> {
    // Comparisons and arithmetic often make these casts for each row.
    match (&value, to) {
        (Datum::Date(days), Type::TIMESTAMP) => datetime::midnight(*days, TimeZone::utc()).map(Datum::Timestamp),
        (Datum::Int(number), Type::NUMERIC) if from.is_integer() => Ok(Numeric::from(i128::from(*number)).into()),
        _ => modifier::apply(convert(value, from, to, context)?, to, explicit, context),
    }
}

fn convert(value: Datum, from: Type, to: Type, context: &dyn FormatContext) -> Result<Datum> {
    use BaseType as B;
    if value.is_null() || keeps_datum(from, to) {
        return Ok(value);
    }
    if let Some((from, to)) = element_types(from, to) {
        if is_textual(from) {
            check_name_count(value.as_array()?.elements.len(), to)?;
        }
        return map_elements(value.as_array()?, context, |element| convert(element, from, to, context));
    }
    match (&value, to.base) {
        _ if super::bits::has_cast(from, to) => super::bits::cast(&value, from, to, context),
        (_, B::Absent(_)) if !to.is_bit() => Err(to.unsupported()),
        (Datum::Array(array), _) if is_vector_of_oids(from, to) => {
            if array.elements.iter().any(Datum::is_null) {
                return Err(error!(DATATYPE_MISMATCH, "array is not a valid oidvector"));
            }
            Ok(Datum::Array(super::Array { elements: array.elements.clone(), lower_bound: 0 }.into()))
        }
        (Datum::Bool(value), B::Text | B::Varchar | B::Bpchar) => text::parse(&value.to_string(), to, context),
        (Datum::Inet(value), B::Text | B::Varchar | B::Bpchar) => text::parse(&value.to_string(), to, context),
        (Datum::Inet(value), B::Cidr) => Ok(value.network().into()),
        // Only a literal is read in the unit of the last field of its type.
        (Datum::Text(text) | Datum::Bpchar(text), B::Interval) => text::parse(text, to.without_modifier(), context),
        (Datum::Bpchar(text), _) if is_textual(to) => text::parse(text.trim_end_matches(' '), to, context),
        (Datum::Text(text), B::Int4) if from.base == B::Char => Ok(i64::from(char_to_byte(text)).into()),
        (Datum::Text(text) | Datum::Bpchar(text), _) => text::parse(text, to, context),
        _ if is_textual(to) => {
            let text = to_text(&value, from, context)?;
            context.reserve_temporary(text.len())?;
            text::parse(&text, to, context)
        }
        (Datum::Jsonb(_), B::Json) => super::text_value(&to_text(&value, from, context)?, context),
        (Datum::Bool(value), B::Int4) => Ok(i64::from(*value).into()),
        (Datum::Int(value), _) => convert_int(*value, from.base, to.base),
        (Datum::Float(value), _) => convert_float(*value, from.base, to.base),
        (Datum::Numeric(value), _) => convert_numeric(value, to.base),
        (Datum::Jsonb(value), _) => convert_jsonb(value, to.base),
        _ if is_datetime(from.base) && is_datetime(to.base) => datetime::cast(&value, from.base, to.base, context),
        _ => Err(no_cast(from.base, to.base)),
    }
}

fn no_cast(from: BaseType, to: BaseType) -> SqlError {
    error!(CANNOT_COERCE, "cannot cast type {} to {}", Type::new(from), Type::new(to))
}

fn convert_int(value: i64, from: BaseType, to: BaseType) -> Result<Datum> {
    use BaseType as B;
    let out_of_range = |name| error!(NUMERIC_VALUE_OUT_OF_RANGE, "{name} out of range");
    Ok(match to {
        // Between `integer` and `oid`, the 32 bits are reinterpreted.
        B::Int4 if from.is_oid() => (value as i32).into(),
        B::Xid => (value as u32).into(),
        _ if to.is_oid() && from != B::Int8 => (value as u32).into(),
        _ if to.is_oid() => u32::try_from(value).map_err(|_| out_of_range("OID"))?.into(),
        B::Int2 | B::Int4 | B::Int8 => to.check_range(Some(value))?.into(),
        B::Float4 => f64::from(value as f32).into(),
        B::Float8 => (value as f64).into(),
        B::Numeric => Numeric::from(i128::from(value)).into(),
        B::Bool => (value != 0).into(),
        B::Char => char_from_byte(i8::try_from(value).map_err(|_| out_of_range("\"char\""))?.cast_unsigned())?,
        _ => return Err(no_cast(from, to)),
    })
}

fn convert_float(value: f64, from: BaseType, to: BaseType) -> Result<Datum> {
    match to {
        BaseType::Int2 | BaseType::Int4 | BaseType::Int8 => float::to_int(value, to).map(Datum::Int),
        BaseType::Float4 => float::check_range(value, to, value.is_infinite(), value == 0.0).map(Datum::Float),
        BaseType::Numeric => Numeric::from_float(value, from).map(Datum::from),
        _ => Err(no_cast(from, to)),
    }
}

fn convert_numeric(value: &Numeric, to: BaseType) -> Result<Datum> {
    match to {
        BaseType::Int2 | BaseType::Int4 | BaseType::Int8 => value.to_int(to).map(Datum::Int),
        BaseType::Float4 => float::parse(&value.to_string(), to).map(Datum::Float),
        BaseType::Float8 => value.to_f64().map(Datum::Float),
        BaseType::Numeric => Ok(value.clone().into()),
        _ => Err(no_cast(BaseType::Numeric, to)),
    }
}

fn convert_jsonb(value: &Json, to: BaseType) -> Result<Datum> {
    let kind = match (value, to) {
        (Json::Bool(value), BaseType::Bool) => return Ok((*value).into()),
        (Json::Number(_), BaseType::Bool) => "numeric",
        (Json::Number(value), _) => return convert_numeric(value, to),
        (Json::Null, _) => "null",
        (Json::String(_), _) => "string",
        (Json::Bool(_), _) => "boolean",
        (Json::Array(_), _) => "array",
        (Json::Object(_), _) => "object",
    };
    Err(error!(INVALID_PARAMETER_VALUE, "cannot cast jsonb {kind} to type {}", Type::new(to)))
}

/// Returns the type to which the branches of a `construct` such as `CASE` or `UNION` are converted (PostgreSQL manual,
/// section 10.5). It is `text` if all are unknown, and keeps a modifier that all share.
pub fn common_type(types: &[Type], construct: &str, context: &dyn FormatContext) -> Result<Type> {
    let known = || types.iter().filter(|ty| **ty != Type::UNKNOWN).map(|ty| ty.without_modifier());
    let Some(mut common) = known().next() else { return Ok(Type::TEXT) };
    if types.iter().all(|ty| *ty == types[0]) {
        return Ok(types[0]);
    }
    let is_implicit = |from, to| cast_context(from, to) == Some(CastContext::Implicit);
    for ty in known() {
        if ty.category() != common.category() {
            let (common, ty) = (common.name(context), ty.name(context));
            return Err(error!(DATATYPE_MISMATCH, "{construct} types {common} and {ty} cannot be matched"));
        }
        if !common.is_preferred() && is_implicit(common, ty) && !is_implicit(ty, common) {
            common = ty;
        }
    }
    match known().find(|ty| !is_implicit(*ty, common)) {
        Some(ty) => {
            let (common, ty) = (common.name(context), ty.name(context));
            Err(error!(CANNOT_COERCE, "{construct} could not convert type {ty} to {common}"))
        }
        None => Ok(common),
    }
}
