//! STUB
#![allow(unused_variables, unused_imports)]
use crate::context::Environment;
use crate::error::Result;
use crate::plan::{BoundTable, Expr, Statement};
use crate::schema::{Oid, Table, ViewColumn, ViewSource};
use crate::value::Type;
use pg_query::NodeEnum;
use pg_query::protobuf::{RangeVar, TypeName};
use std::sync::Arc;
/// Binds a `SELECT`, `INSERT`, `UPDATE` or `DELETE`. `parameters` has the declared types, which may be too few or
/// unknown, and is `None` if the statement may not have parameters.
pub(crate) fn bind_statement(ast: &NodeEnum, parameters: Option<&[Type]>, env: &Environment) -> Result<Statement> {
    todo!()
}
/// Binds the query of a new view, and returns its columns and the relations that it names.
pub(crate) fn bind_view(query: &NodeEnum, env: &Environment) -> Result<(Vec<ViewColumn>, Vec<ViewSource>)> {
    todo!()
}
/// Binds an expression without subqueries, aggregates or parameters. `Var(i)` is the column at position `i` of `table`.
/// The result is cast to `target` as in an assignment, and is never unknown. `clause` names the place in errors.
pub(crate) fn bind_standalone(
    ast: &NodeEnum,
    table: Option<&Table>,
    target: Option<Type>,
    clause: &'static str,
    env: &Environment,
) -> Result<Expr> {
    todo!()
}
/// Binds the stored expressions of a table.
pub(crate) fn bind_table(table: &Arc<Table>, env: &Environment) -> Result<BoundTable> {
    todo!()
}
