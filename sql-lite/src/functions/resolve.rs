//! STUB
#![allow(unused_variables, unused_imports)]
use super::Function;
use crate::error::Result;
use crate::value::Type;
/// The syntax of a call, which affects the rules for unknown literals and the wording of errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    Function,
    Operator,
}
/// The overload that a call refers to.
#[derive(Debug)]
pub(crate) struct Resolved {
    pub(crate) function: &'static Function,
    /// The type to which each argument must be cast. Never unknown: an unknown argument for `Any` becomes text.
    pub(crate) arguments: Vec<Type>,
    pub(crate) result: Type,
    /// The names and actual types of `Function::columns`.
    pub(crate) columns: Vec<(&'static str, Type)>,
}
/// Chooses the overload (PostgreSQL manual, sections 10.2 and 10.3). Fails with 42883 or 42725, or with 0A000 for a
/// well-known PostgreSQL function that Flotilla lacks. `count(*)` is `count` with no arguments.
pub(crate) fn resolve(name: &str, arguments: &[Type], kind: CallKind) -> Result<Resolved> {
    todo!()
}
