//! Expressions outside a query: defaults, generated columns, check constraints and the parts of indexes.
//!
//! Their stored text has ids for the objects of users, and names only for built-in ones. It is bound without the
//! session's search path and formats, so it means the same to every writer (ADR 0106).

use std::sync::Arc;

use flotilla_sql_functions::context::{Environment, Reservation};
use flotilla_sql_functions::functions::{NEXT_IDENTITY, Volatility};
use flotilla_sql_functions::parse::{parse_expr, reserve_memory};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Column, ColumnDefault, Index, KeyPart, Oid, StoredExpr, Table};
use flotilla_sql_types::value::{BaseType, CastContext, Category, Datum, Type};
use pg_query::NodeEnum;

use super::Binder;
use super::deparse::to_stored_with_alias;
use super::objects::extension_schemas;
use super::query::table_item;
use super::scope::Clause;
use crate::introspection::type_name_by_oid;
use crate::plan::{BoundIndex, BoundTable, Call, Expr, ExprKind, Node, Var};

/// Binds an expression without subqueries, aggregates or parameters. `Var(i)` is the column at position `i` of `table`.
/// The result is cast to `target` as in an assignment, and is never unknown. `clause` names the place in errors.
pub fn bind_standalone(
    ast: &NodeEnum,
    table: Option<&Table>,
    target: Option<Type>,
    clause: &'static str,
    env: &Environment,
) -> Result<Expr> {
    let mut binder = Binder::new(None, env);
    binder.enter_table(table.map(|table| (table, None)))?;
    binder.standalone(ast, target, clause)
}

/// Like [`bind_standalone`], for a table that may have an alias. The result has the form that the expression would
/// have as a part of an index, so that the two can be compared.
pub(super) fn bind_as_stored(
    ast: &NodeEnum,
    (table, alias): (&Table, Option<&str>),
    target: Option<Type>,
    clause: &'static str,
    env: &Environment,
) -> Result<Expr> {
    let mut binder = Binder::new(None, env);
    binder.enter_table(Some((table, alias)))?;
    let expr = binder.standalone(ast, target, clause)?;
    // The stored form of `BETWEEN` and of some `IN` lists repeats the operand that a `Let` evaluates once.
    let is_let = |node: Node<'_>| matches!(node, Node::Expr(Expr { kind: ExprKind::Let { .. }, .. }));
    if !Node::Expr(&expr).descendants().any(is_let) {
        return Ok(expr);
    }
    let stored = to_stored_with_alias(ast, table, alias, expr.ty.into(), env)?;
    bind_stored(&stored, table, expr.ty, env, &mut env.memory.reserve())
}

impl Binder<'_> {
    /// Prepares a new binder for [`Self::standalone`], with the columns of a table that may have an alias.
    pub(super) fn enter_table(&mut self, table: Option<(&Table, Option<&str>)>) -> Result<()> {
        self.scope.enter();
        if let Some((table, alias)) = table {
            // These are the first variables, so their numbers are the positions of the columns.
            let row = self.row_vars(table);
            self.scope.current().items.push(table_item(table, alias, &row)?);
        }
        Ok(())
    }

    /// See [`bind_standalone`].
    pub(super) fn standalone(&mut self, ast: &NodeEnum, target: Option<Type>, clause: &'static str) -> Result<Expr> {
        let expr = self.expr_in(Clause::Standalone(clause), ast)?;
        let Some(target) = target else { return self.known(expr) };
        let ty = expr.ty;
        self.try_coerce(expr, target, CastContext::Assignment)?.ok_or_else(|| {
            let (target, ty) = (self.name_of(target), self.name_of(ty));
            error!(DATATYPE_MISMATCH, "argument of {clause} must be type {target}, not type {ty}")
        })
    }
}

/// Binds the stored expressions of a table.
pub fn bind_table(table: &Arc<Table>, env: &Environment) -> Result<BoundTable> {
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
    let indexes: Vec<_> =
        table.indexes.iter().map(|index| bind_index(index, table, env, &mut memory)).collect::<Result<_>>()?;
    let (mut binder, mut domains) = (Binder::new(None, env), Vec::new());
    for (position, column) in table.columns.iter().enumerate() {
        domains.extend(column.domain.map(|used| binder.domain(used)).transpose()?.map(|domain| (position, domain)));
    }
    memory.grow(binder.limits.bytes())?;
    let of_columns = generated.iter().flat_map(|(_, expr)| Node::Expr(expr).descendants());
    let uses_formats = of_columns.chain(indexes.iter().flat_map(computed_nodes)).any(may_use_formats);
    Ok(BoundTable {
        domains,
        table: Arc::clone(table),
        defaults,
        generated,
        checks,
        indexes,
        random_columns: Vec::new(),
        uses_formats,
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
        Some(ColumnDefault::Generated(_)) => Ok(Expr::constant(Datum::Null, column.ty)),
        None => {
            let domain = column.domain.filter(|used| !used.is_array).map(|used| env.user_type(used.id)).transpose()?;
            match domain.and_then(|domain| domain.domain()?.default.as_ref()) {
                Some(expr) => bind_stored(expr, table, column.ty, env, memory),
                None => Ok(Expr::constant(Datum::Null, column.ty)),
            }
        }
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

/// Returns the nodes of the predicate and the keys of an index, except for plain columns.
fn computed_nodes(index: &BoundIndex) -> impl Iterator<Item = Node<'_>> {
    let computed = index.keys.iter().chain(&index.predicate).filter(|it| !matches!(it.kind, ExprKind::Var(_)));
    computed.flat_map(|expr| Node::Expr(expr).descendants())
}

/// Returns whether `node` converts a value to text whose type satisfies `test`. For floats and `bytea`, that counts as
/// immutable, as in PostgreSQL. For all other types with formats, it is stable.
fn converts_to_text(node: Node<'_>, test: impl Fn(&Type) -> bool) -> bool {
    match node {
        Node::Expr(expr) if expr.ty.base.info().category == Category::String => match &expr.kind {
            ExprKind::Cast { input, .. } => test(&input.ty),
            ExprKind::Call(call) => call.function.name == "||" && call.types.iter().any(test),
            _ => false,
        },
        _ => false,
    }
}

/// The checks of a domain need not be immutable, and neither does a generated column whose type 0.1 has changed.
fn may_use_formats(node: Node<'_>) -> bool {
    matches!(node, Node::Expr(Expr { kind: ExprKind::Domain { .. }, .. }))
        || node.own_volatility() != Volatility::Immutable
        || converts_to_text(node, |ty| matches!(ty.base, BaseType::Float4 | BaseType::Float8 | BaseType::Bytea))
}

/// Binds an index for a query. Returns `None` if the query must not read it: the session would compute other values
/// than its entries have, or an earlier release has stored a definition that is no longer valid.
pub(crate) fn bind_readable_index(
    index: &Index,
    table: &Table,
    env: &Environment,
    memory: &mut Reservation,
) -> Result<Option<BoundIndex>> {
    let has_other_format = |ty: &Type| match ty.base {
        BaseType::Float4 | BaseType::Float8 => env.settings.extra_float_digits <= 0,
        BaseType::Bytea => env.settings.style.is_bytea_escaped,
        _ => false,
    };
    let is_usable = |bound: &BoundIndex| !computed_nodes(bound).any(|node| converts_to_text(node, has_other_format));
    match bind_index(index, table, env, memory) {
        Err(error) if is_invalid_definition(&error) => Ok(None),
        bound => Ok(Some(bound?).filter(is_usable)),
    }
}

/// Returns whether stored text has failed to bind because of what it says, and not for lack of time or memory.
pub(super) fn is_invalid_definition(error: &SqlError) -> bool {
    matches!(&error.state.code()[..2], "0A" | "22" | "3F" | "42" | "54")
}

/// The syntax tree of a stored expression.
pub struct ParsedExpr {
    pub ast: NodeEnum,
    /// The environment in which `ast` must be bound.
    pub env: Environment,
    _memory: Reservation,
}

/// Returns the environment in which stored expressions are bound. No schema in its path can hide a built-in name.
pub(super) fn stored_environment(env: &Environment) -> Environment {
    // Release 0.1 stored `regproc` constants without the schema of their extension. Error messages need not qualify the
    // types in `public`.
    env.for_stored_text(&extension_schemas(env).chain(["public"]).collect::<Vec<_>>())
}

/// Parses a stored expression of `table`.
pub fn parse_stored(expr: &StoredExpr, table: &Table, env: &Environment) -> Result<ParsedExpr> {
    let name = |kind, id: Oid| match kind {
        BaseType::Regtype if env.snapshot.user_type(id).is_some() => type_name_by_oid(id),
        _ => id.to_string(),
    };
    let sql = expr.to_sql(table, &env.snapshot, env, name)?;
    let memory = reserve_memory(&sql, &env.memory)?;
    Ok(ParsedExpr { ast: parse_expr(&sql)?, env: stored_environment(env), _memory: memory })
}

pub(super) fn bind_stored(
    expr: &StoredExpr,
    table: &Table,
    ty: Type,
    env: &Environment,
    memory: &mut Reservation,
) -> Result<Expr> {
    let parsed = parse_stored(expr, table, env)?;
    // An offset would point into the stored text, which the client has not sent.
    let bound = bind_standalone(&parsed.ast, Some(table), Some(ty), "stored expressions", &parsed.env)
        .map_err(|error| error.with(|fields| fields.offset = None))?;
    memory.grow(Node::Expr(&bound).size_bytes()).map(|()| bound)
}
