//! Expressions outside a query: defaults, generated columns, check constraints and the parts of indexes.

use std::sync::Arc;

use pg_query::NodeEnum;

use super::Binder;
use super::query::table_item;
use super::scope::Clause;
use crate::context::{Environment, Reservation};
use crate::error::{Result, error};
use crate::functions::NEXT_IDENTITY;
use crate::parse::{parse_expr, reserve_memory};
use crate::plan::{BoundIndex, BoundTable, Call, Expr, ExprKind, Node, Var};
use crate::schema::{Column, ColumnDefault, Index, KeyPart, StoredExpr, Table};
use crate::value::{CastContext, Datum, Type};

/// Binds an expression without subqueries, aggregates or parameters. `Var(i)` is the column at position `i` of `table`.
/// The result is cast to `target` as in an assignment, and is never unknown. `clause` names the place in errors.
pub(crate) fn bind_standalone(
    ast: &NodeEnum,
    table: Option<&Table>,
    target: Option<Type>,
    clause: &'static str,
    env: &Environment,
) -> Result<Expr> {
    bind_with_alias(ast, table.map(|table| (table, None)), target, clause, env)
}

/// Like [`bind_standalone`], for a table that may have an alias.
pub(super) fn bind_with_alias(
    ast: &NodeEnum,
    table: Option<(&Table, Option<&str>)>,
    target: Option<Type>,
    clause: &'static str,
    env: &Environment,
) -> Result<Expr> {
    let mut binder = Binder::new(None, env);
    binder.scope.enter();
    if let Some((table, alias)) = table {
        // These are the first variables, so their numbers are the positions of the columns.
        let row = binder.row_vars(table);
        binder.scope.current().items.push(table_item(table, alias, &row)?);
    }
    let expr = binder.expr_in(Clause::Standalone(clause), ast)?;
    let Some(target) = target else { return binder.known(expr) };
    let ty = expr.ty.without_modifier();
    binder.try_coerce(expr, target, CastContext::Assignment)?.ok_or_else(|| {
        error!(DATATYPE_MISMATCH, "argument of {clause} must be type {}, not type {ty}", target.without_modifier())
    })
}

/// Binds the stored expressions of a table.
pub(crate) fn bind_table(table: &Arc<Table>, env: &Environment) -> Result<BoundTable> {
    let mut memory = env.memory.reserve_bytes(table.columns.len() * size_of::<Expr>())?;
    let mut generated = Vec::new();
    for (position, column) in table.columns.iter().enumerate() {
        if let Some(ColumnDefault::Generated(expr)) = &column.default {
            generated.push((position, bind_stored(expr, table, column.ty, env, &mut memory)?));
        }
    }
    let defaults = table.columns.iter().map(|column| bind_default(column, table, env, &mut memory));
    let defaults = defaults.collect::<Result<_>>()?;
    let checks = table.checks.iter().map(|check| bind_stored(&check.expr, table, Type::BOOL, env, &mut memory));
    let checks = checks.collect::<Result<_>>()?;
    let indexes =
        table.indexes.iter().map(|index| bind_index(index, table, env, &mut memory)).collect::<Result<_>>()?;
    Ok(BoundTable {
        table: Arc::clone(table),
        defaults,
        generated,
        checks,
        indexes,
        random_columns: Vec::new(),
        memory,
    })
}

fn bind_default(column: &Column, table: &Table, env: &Environment, memory: &mut Reservation) -> Result<Expr> {
    match &column.default {
        Some(ColumnDefault::Expression(expr)) => bind_stored(expr, table, column.ty, env, memory),
        Some(ColumnDefault::Identity { sequence, .. }) => {
            let call = Call::new(NEXT_IDENTITY, vec![Expr::constant(*sequence, Type::REGCLASS)]);
            Binder::new(None, env).coerce(
                Expr::new(ExprKind::Call(call), Type::INT8),
                column.ty,
                CastContext::Assignment,
            )
        }
        Some(ColumnDefault::Generated(_)) | None => Ok(Expr::constant(Datum::Null, column.ty)),
    }
}

fn bind_index(index: &Index, table: &Table, env: &Environment, memory: &mut Reservation) -> Result<BoundIndex> {
    let keys = index.keys.iter().map(|key| match &key.part {
        KeyPart::Column(id) => Ok(Expr::var(Var(table.position(*id)?), table.column(*id)?.ty)),
        KeyPart::Expression(expr, ty) => bind_stored(expr, table, *ty, env, memory),
    });
    let keys = keys.collect::<Result<_>>()?;
    let predicate = index.predicate.as_ref().map(|predicate| bind_stored(predicate, table, Type::BOOL, env, memory));
    Ok(BoundIndex { keys, predicate: predicate.transpose()? })
}

/// Parses a stored expression of `table`. Returns its syntax tree, and the reservation to keep for as long as that.
pub(crate) fn parse_stored(expr: &StoredExpr, table: &Table, env: &Environment) -> Result<(NodeEnum, Reservation)> {
    let sql = expr.to_sql(table, |relation| relation.to_string())?;
    let memory = reserve_memory(&sql, &env.memory)?;
    Ok((parse_expr(&sql)?, memory))
}

fn bind_stored(
    expr: &StoredExpr,
    table: &Table,
    ty: Type,
    env: &Environment,
    memory: &mut Reservation,
) -> Result<Expr> {
    let (ast, _tree_memory) = parse_stored(expr, table, env)?;
    // An offset would point into the stored text, which the client has not sent.
    let bound = bind_standalone(&ast, Some(table), Some(ty), "stored expressions", env)
        .map_err(|error| error.with(|fields| fields.offset = None))?;
    memory.grow(Node::Expr(&bound).size_bytes()).map(|()| bound)
}
