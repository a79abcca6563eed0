//! STUB
#![allow(unused_variables, unused_imports)]
use super::Type;
use crate::error::Result;
use std::fmt;
/// Returns `ty` with the modifiers of its declaration, such as `[8, 2]` for `numeric(8, 2)`, as the parser gives them.
pub(crate) fn with_modifiers(ty: Type, modifiers: &[i32]) -> Result<Type> {
    todo!()
}
pub(super) fn write_name(ty: Type, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    f.write_str(ty.base.info().sql_name)
}
