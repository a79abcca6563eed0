//! Types and values: their text and binary formats, casts and arithmetic, all as in PostgreSQL.

mod array;
mod binary;
mod cast;
pub(crate) mod datetime;
mod datum;
pub(crate) mod float;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod json;
mod modifier;
mod numeric;
#[cfg(test)]
mod tests;
mod text;
mod types;

pub(crate) use self::binary::{from_binary, write_binary};
pub(crate) use self::cast::{
    CastContext, cast, cast_context, common_type, is_noop_cast, is_stable_cast, listed_context,
};
pub(crate) use self::datetime::{Interval, TimeZone};
pub(crate) use self::datum::{
    Array, Datum, Field, ROW_BYTES_MAX, canonical_float, check_row_size, check_value_size, collect_row, row_bytes,
};
pub(crate) use self::json::Json;
pub(crate) use self::modifier::with_modifiers;
pub(crate) use self::numeric::{Numeric, NumericSum, Rounding};
pub(crate) use self::text::{
    NAME_BYTES_MAX, decode_utf8, from_text, hex_digits, parse_bool, to_text, truncate, write_text,
};
pub(crate) use self::types::{BaseType, Category, Type};
use crate::error::Result;

/// The session state on which the text form of a value depends.
pub(crate) trait FormatContext {
    fn time_zone(&self) -> &TimeZone;
    /// Returns the setting `extra_float_digits`. Above zero, floats are written in their shortest exact form.
    fn extra_float_digits(&self) -> i32;
    /// Returns whether the setting `IntervalStyle` is `iso_8601`.
    fn has_iso_intervals(&self) -> bool;
    /// Returns the start of the transaction as a `timestamptz`, for inputs such as `'now'` and `'today'`.
    fn transaction_time(&self) -> i64;
    /// Returns the name of an object for output as the `reg` type `kind`, or `None` if there is no such object.
    fn object_name(&self, kind: BaseType, oid: u32) -> Option<String>;
    /// Returns the OID of the object that `name`, an input of the `reg` type `kind`, refers to.
    fn object_oid(&self, kind: BaseType, name: &str) -> Result<u32>;
}

/// A context with the default settings and no objects, for stored values, which must not depend on the session.
pub(crate) struct DefaultFormat;

impl FormatContext for DefaultFormat {
    fn time_zone(&self) -> &TimeZone {
        TimeZone::utc()
    }

    fn has_iso_intervals(&self) -> bool {
        false
    }

    fn extra_float_digits(&self) -> i32 {
        1
    }

    fn transaction_time(&self) -> i64 {
        0
    }

    fn object_name(&self, _: BaseType, _: u32) -> Option<String> {
        None
    }

    fn object_oid(&self, _: BaseType, name: &str) -> Result<u32> {
        Err(crate::error::error!(UNDEFINED_OBJECT, "object \"{name}\" does not exist"))
    }
}
