//! STUB
#![allow(unused_variables, unused_imports)]
use super::{Datum, FormatContext, Type};
use crate::error::Result;
/// Where a cast may be applied. Each context allows the casts of those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CastContext {
    Implicit,
    Assignment,
    Explicit,
}
/// Returns the first context that allows the cast, or `None` if there is no such cast. Ignores modifiers.
pub(crate) fn cast_context(from: Type, to: Type) -> Option<CastContext> {
    todo!()
}
/// Returns whether the cast never fails and returns every `Datum` unchanged, as from `integer` to `bigint`.
pub(crate) fn is_noop_cast(from: Type, to: Type) -> bool {
    todo!()
}
/// Returns whether the result depends on the session, as from `timestamp` to `timestamptz`.
pub(crate) fn is_stable_cast(from: Type, to: Type) -> bool {
    todo!()
}
/// Converts a value and applies the modifier of `to`. NULL stays NULL. Only an explicit cast may truncate a string.
pub(crate) fn cast(value: Datum, from: Type, to: Type, explicit: bool, context: &dyn FormatContext) -> Result<Datum> {
    todo!()
}
/// Returns the type to which the branches of a `construct` such as `CASE` or `UNION` are converted (PostgreSQL manual,
/// section 10.5). It is `text` if all are unknown, and keeps a modifier that all share.
pub(crate) fn common_type(types: &[Type], construct: &str) -> Result<Type> {
    todo!()
}
