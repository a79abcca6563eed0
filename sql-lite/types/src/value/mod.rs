//! Types and values: their text and binary formats, casts and arithmetic, all as in PostgreSQL.

mod absent;
mod array;
mod binary;
mod bits;
mod cast;
pub mod datetime;
mod datum;
mod enums;
pub mod float;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
mod growth;
mod inet;
mod json;
mod modifier;
mod numeric;
mod sink;
mod style;
pub mod system;
#[cfg(test)]
mod tests;
mod text;
mod types;

pub use self::binary::{from_binary, set_binary_element_type, write_binary, write_element};
pub use self::cast::{CastContext, cast, cast_context, common_type, is_noop_cast, is_stable_cast, listed_context};
pub use self::datetime::{Interval, TimeWithZone, TimeZone};
pub(crate) use self::datum::canonical_float;
pub use self::datum::{Array, Datum, Field, ROW_BYTES_MAX, check_row_size, check_value_size, collect_row, row_bytes};
pub use self::enums::{EnumValue, enum_key_between, initial_enum_keys};
pub use self::growth::{push_display, push_text, push_value, reserve_items, reserve_text, reserve_value, text_value};
pub use self::inet::Inet;
pub use self::json::Json;
pub use self::modifier::with_modifiers;
pub use self::numeric::{Numeric, NumericSum, Rounding};
pub(crate) use self::sink::put_display;
pub use self::sink::{ByteSink, Limited, string_bytes};
pub use self::style::{DateFormat, DateOrder, IntervalStyle, TextStyle};
pub use self::text::{
    NAME_BYTES_MAX, decode_utf8, from_text, hex_digits, parse_bool, put_text, to_text, truncate, write_text,
};
pub use self::types::{BaseType, Category, Type};
use crate::error::Result;

/// The session state on which the text form of a value depends, and the memory in which values are built.
pub trait FormatContext {
    fn time_zone(&self) -> &TimeZone;
    /// Returns the setting `extra_float_digits`. Above zero, floats are written in their shortest exact form.
    fn extra_float_digits(&self) -> i32;
    fn style(&self) -> TextStyle;
    /// Returns the start of the transaction as a `timestamptz`, for inputs such as `'now'` and `'today'`.
    fn transaction_time(&self) -> i64;
    /// Returns the name of an object for output as the `reg` type `kind`, or `None` if there is no such object.
    fn object_name(&self, kind: BaseType, oid: u32) -> Option<String>;
    /// Returns the OID of the object that `name`, an input of the `reg` type `kind`, refers to.
    fn object_oid(&self, kind: BaseType, name: &str) -> Result<u32>;
    /// Reserves `bytes` that the caller is about to allocate, and will free or charge otherwise before it yields. The
    /// next call replaces the reservation with what has really been allocated, so there is nothing to release.
    ///
    /// Fails with SQLSTATE 53200, and then the statement's next check for cancellation fails too. A job may get
    /// 53000 instead, and retries its step. A context that belongs to neither accepts any amount.
    ///
    /// Building a large value takes long, so this also checks for cancellation, which can pause the thread. The caller
    /// must hold no lock that other sessions need.
    fn reserve_temporary(&self, _bytes: usize) -> Result<()> {
        Ok(())
    }
    /// Returns the text of a value of the enum with the OID `id`. Without a catalog, that is its stored form.
    fn enum_label<'a>(&'a self, _id: u32, value: &'a EnumValue) -> Result<&'a str> {
        Ok(value.as_stored())
    }
    /// Undoes [`Self::enum_label`].
    fn enum_value(&self, _id: u32, text: &str) -> Result<EnumValue> {
        EnumValue::from_stored(text.into())
    }
}

/// A context with the default settings and no objects, for stored values, which must not depend on the session.
pub struct DefaultFormat;

impl FormatContext for DefaultFormat {
    fn time_zone(&self) -> &TimeZone {
        TimeZone::utc()
    }

    fn style(&self) -> TextStyle {
        TextStyle::default()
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

/// Like [`DefaultFormat`], but builds values in the memory of another context.
pub struct DefaultFormatIn<'a>(pub &'a dyn FormatContext);

impl FormatContext for DefaultFormatIn<'_> {
    fn time_zone(&self) -> &TimeZone {
        DefaultFormat.time_zone()
    }

    fn style(&self) -> TextStyle {
        DefaultFormat.style()
    }

    fn extra_float_digits(&self) -> i32 {
        DefaultFormat.extra_float_digits()
    }

    fn transaction_time(&self) -> i64 {
        DefaultFormat.transaction_time()
    }

    fn object_name(&self, kind: BaseType, oid: u32) -> Option<String> {
        DefaultFormat.object_name(kind, oid)
    }

    fn object_oid(&self, kind: BaseType, name: &str) -> Result<u32> {
        DefaultFormat.object_oid(kind, name)
    }

    fn reserve_temporary(&self, bytes: usize) -> Result<()> {
        self.0.reserve_temporary(bytes)
    }
}
