//! STUB
#![allow(unused_variables, unused_imports)]
use super::{Datum, FormatContext, Type};
use crate::error::Result;
/// Parses PostgreSQL's text format, and applies the type's modifier as an assignment does.
pub(crate) fn from_text(text: &str, ty: Type, context: &dyn FormatContext) -> Result<Datum> {
    todo!()
}
/// Appends a value, which must not be NULL, in PostgreSQL's text format.
pub(crate) fn write_text(value: &Datum, ty: Type, context: &dyn FormatContext, out: &mut String) -> Result<()> {
    todo!()
}
/// Returns what [`write_text`] appends.
pub(crate) fn to_text(value: &Datum, ty: Type, context: &dyn FormatContext) -> Result<String> {
    todo!()
}
