//! STUB
#![allow(unused_variables, unused_imports)]
use super::{Datum, Type};
use crate::error::Result;
/// Decodes PostgreSQL's binary format. Does not apply the type's modifier.
pub(crate) fn from_binary(bytes: &[u8], ty: Type) -> Result<Datum> {
    todo!()
}
/// Appends a value, which must not be NULL, in PostgreSQL's binary format.
pub(crate) fn write_binary(value: &Datum, ty: Type, out: &mut Vec<u8>) -> Result<()> {
    todo!()
}
