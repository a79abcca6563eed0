//! STUB
#![allow(unused_variables, unused_imports)]
use super::{Expr, Vars};
use crate::context::Environment;
use crate::error::Result;
use crate::schema::{StoredExpr, Table};
/// Formats an expression for `EXPLAIN`, as PostgreSQL would.
pub(crate) fn display_expr(expr: &Expr, vars: &Vars, env: &Environment) -> String {
    todo!()
}
/// Converts an expression in which `Var(i)` is the column at position `i` of `table`. Binding the result yields an
/// equivalent expression under any session settings. Top-level implicit casts are left out, as in PostgreSQL.
pub(crate) fn to_stored(expr: &Expr, table: &Table) -> Result<StoredExpr> {
    todo!()
}
