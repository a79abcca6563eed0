//! Turns a parse tree into a typed plan: resolves names, chooses overloads, inserts casts and infers parameter types.
//!
//! The binder decides what a statement means and reports the errors that PostgreSQL reports before execution. Its plans
//! use full scans and nested loops, and can be executed as they are. Access paths are left to `optimize`, and the
//! privileges in [`Statement::accesses`] are checked by each execution.
//!
//! `expr` binds scalar expressions, `query` binds `SELECT` and `VALUES`, `modify` binds `INSERT`, `UPDATE` and
//! `DELETE`, and `stored` binds the expressions in descriptors. All of them look names up in a [`Scope`].
//! `deparse` writes what they have bound as SQL again.

mod ast;
mod collation;
mod columns;
mod deparse;
mod expr;
mod limits;
mod literals;
mod modify;
mod objects;
mod parameters;
mod query;
mod scope;
mod stored;
#[cfg(test)]
mod tests;
mod types;

use std::collections::BTreeSet;

use flotilla_sql_functions::context::{ActivityQuery, Environment};
use flotilla_sql_functions::parse::LongLists;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Oid, ViewColumn, ViewLiterals, ViewSource, ViewType};
use flotilla_sql_types::value::Type;
use pg_query::NodeEnum;
use pg_query::protobuf::Node as TreeNode;

pub use self::ast::column_name;
use self::collation::Collations;
use self::columns::Variables;
use self::deparse::Trace;
pub use self::deparse::{check_view, to_stored, view_definition};
use self::limits::Limits;
pub use self::literals::Literals;
use self::parameters::Parameters;
use self::query::{Ctes, Relations};
use self::scope::Scope;
pub(crate) use self::stored::bind_readable_index;
pub use self::stored::{ParsedExpr, bind_standalone, bind_table, parse_stored};
use self::types::UserTypes;
pub use self::types::bind_domain;
use crate::introspection::VirtualTable;
use crate::plan::{Command, Expr, ExprKind, Node, OutputColumn, Plan, Statement, ValueRows};

/// The state of binding one statement or one standalone expression. It is not used again after an error.
struct Binder<'a> {
    env: &'a Environment,
    vars: Variables,
    parameters: Parameters,
    scope: Scope,
    ctes: Ctes,
    relations: Relations,
    types: UserTypes,
    limits: Limits,
    collations: Collations,
    /// The extensions whose functions the statement's own text calls.
    extensions: BTreeSet<Oid>,
    /// Whether the plan modifies or locks rows.
    writes: bool,
    /// Collects the literals that depend on the session, if the statement is the query of a new view.
    view_literals: Option<ViewLiterals>,
    /// Collects what the deparser needs, if it runs afterwards.
    trace: Option<Trace>,
    /// The lists for which the syntax tree has placeholders.
    lists: Option<&'a LongLists>,
    /// The literals, if the plan may be shared.
    literals: Option<&'a Literals<'a>>,
}

impl<'a> Binder<'a> {
    fn new(parameters: Option<&[Type]>, env: &'a Environment) -> Self {
        Self {
            env,
            vars: Variables::default(),
            parameters: Parameters::new(parameters),
            scope: Scope::default(),
            ctes: Ctes::default(),
            relations: Relations::default(),
            types: UserTypes::default(),
            limits: Limits::new(&env.memory),
            collations: Collations::default(),
            extensions: BTreeSet::new(),
            writes: false,
            view_literals: None,
            trace: None,
            lists: None,
            literals: None,
        }
    }

    /// Runs `bind` one level of nesting deeper. Every recursion over the parse tree passes through here.
    fn nested<T>(&mut self, bind: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.limits.descend()?;
        self.env.check_canceled()?;
        let bound = bind(self)?;
        self.limits.ascend();
        self.limits.set_variables(self.vars.count())?;
        // Each enclosing level may now make a pass over the result.
        self.env.check_canceled().map(|()| bound)
    }

    /// Binds each item of a list, in which a placeholder may stand for many.
    fn items<T>(
        &mut self,
        items: &[TreeNode],
        mut bind: impl FnMut(&mut Self, &TreeNode) -> Result<T>,
    ) -> Result<Vec<T>> {
        let mut bound = Vec::with_capacity(items.len());
        self.for_each_item(items, &mut |binder, item| bind(binder, item).map(|item| bound.push(item)))?;
        Ok(bound)
    }

    /// Calls `visit` for each item of a list, in which a placeholder may stand for many.
    fn for_each_item(
        &mut self,
        items: &[TreeNode],
        visit: &mut dyn FnMut(&mut Self, &TreeNode) -> Result<()>,
    ) -> Result<()> {
        for item in items {
            let Some(parts) = self.lists.and_then(|lists| lists.parts_of(item)) else {
                visit(self, item)?;
                continue;
            };
            // The locations in a part are relative to it, so a bit string there could be mistaken for a placeholder.
            let (env, lists) = (self.env, self.lists.take());
            let visited = parts.iter().try_for_each(|part| {
                part.with_items(&env.memory, |items| items.iter().try_for_each(|item| visit(self, item)))
            });
            self.lists = lists;
            visited?;
        }
        Ok(())
    }

    /// Appends the row that `bind` returns to `rows`. If it is packed, only that form stays charged to the session.
    fn add_row(&mut self, rows: &mut ValueRows, bind: impl FnOnce(&mut Self) -> Result<Vec<Expr>>) -> Result<()> {
        let (bytes, variables) = (self.limits.bytes(), self.vars.count());
        let row = bind(self)?;
        if !rows.is_empty() && row.len() != rows.width() {
            return Err(uneven_values());
        }
        let Some(packed_bytes) = rows.push(row, self.env) else { return Ok(()) };
        let kept_bytes = if variables == self.vars.count() { bytes } else { self.limits.bytes() };
        self.limits.resize(kept_bytes + packed_bytes)
    }
}

fn uneven_values() -> SqlError {
    error!(SYNTAX_ERROR, "VALUES lists must all be the same length")
}

/// Binds a `SELECT`, `INSERT`, `UPDATE` or `DELETE`. `parameters` has the declared types, which may be too few or
/// unknown, and is `None` if the statement may not have parameters.
pub fn bind_statement(ast: &NodeEnum, parameters: Option<&[Type]>, env: &Environment) -> Result<Statement> {
    bind_with_lists(ast, &LongLists::default(), None, parameters, env)
}

/// Like [`bind_statement`], for a tree that has placeholders for `lists`. The plan leaves `literals` open.
pub fn bind_with_lists(
    ast: &NodeEnum,
    lists: &LongLists,
    literals: Option<&Literals<'_>>,
    parameters: Option<&[Type]>,
    env: &Environment,
) -> Result<Statement> {
    let command = match ast {
        NodeEnum::InsertStmt(_) => Command::Insert,
        NodeEnum::UpdateStmt(_) => Command::Update,
        NodeEnum::DeleteStmt(_) => Command::Delete,
        _ => Command::Select,
    };
    let mut binder = Binder { lists: Some(lists), literals, ..Binder::new(parameters, env) };
    let query = binder.statement(ast).map_err(|error| error.with(|it| it.relations = binder.relations.ids()))?;
    let (mut plan, columns) = binder.finish(query)?;
    binder.limits.check_depth(Node::Plan(&plan))?;
    let has_output = command == Command::Select || !columns.is_empty();
    let output = columns.into_iter().map(|column| OutputColumn {
        name: column.name,
        var: column.var,
        ty: binder.vars.ty(column.var),
        domain: binder.vars.domain(column.var),
        collation: binder.column_collation(column.var),
        source: binder.vars.source(column.var),
    });
    let (mut operators, mut activity) = (0, ActivityQuery::default());
    for node in Node::Plan(&plan).descendants() {
        operators += usize::from(matches!(node, Node::Plan(_)));
        match node {
            Node::Plan(Plan::VirtualScan { table, .. }) => {
                VirtualTable::by_id(*table).into_iter().for_each(|table| activity.add_for(table.name));
            }
            Node::Plan(Plan::ProjectSet { calls, .. }) => {
                calls.iter().for_each(|(_, it)| activity.add_for(it.function.name))
            }
            Node::Expr(Expr { kind: ExprKind::Call(call), .. }) => activity.add_for(call.function.name),
            _ => {}
        }
    }
    Ok(Statement {
        command,
        output: has_output.then(|| output.collect()),
        parameters: binder.parameters.finish(&mut plan)?,
        operators,
        activity,
        plan,
        vars: binder.vars.into_vars(),
        accesses: binder.relations.into_accesses(&binder.scope),
        writes: binder.writes,
        uses: Default::default(),
        memory: binder.limits.into_memory(),
    })
}

/// The fields of a `View` that follow from its query.
pub struct BoundView {
    pub columns: Vec<ViewColumn>,
    pub sources: Vec<ViewSource>,
    pub literals: ViewLiterals,
    pub types: Vec<ViewType>,
    pub extensions: BTreeSet<Oid>,
}

/// Binds the query of a new view.
pub fn bind_view(query: &NodeEnum, env: &Environment) -> Result<BoundView> {
    let mut binder =
        Binder { view_literals: Some(ViewLiterals::new()), types: UserTypes::for_view(), ..Binder::new(None, env) };
    let query = binder.statement(query)?;
    let (plan, columns) = binder.finish(query)?;
    binder.limits.check_depth(Node::Plan(&plan))?;
    if Node::Plan(&plan).descendants().any(|node| matches!(node, Node::Plan(Plan::Modify(_)))) {
        return Err(error!(FEATURE_NOT_SUPPORTED, "views must not contain data-modifying statements in WITH"));
    }
    let columns = columns.into_iter().map(|column| ViewColumn {
        comment: None,
        collation: binder.column_collation(column.var),
        name: column.name,
        ty: binder.vars.ty(column.var),
        domain: binder.vars.domain(column.var),
    });
    let columns = columns.collect();
    let used: BTreeSet<_> = binder.scope.referenced_vars().collect();
    let types = binder.types.of_view.unwrap_or_default().into_values().collect();
    let (sources, literals) = (binder.relations.view_sources(&used), binder.view_literals.unwrap_or_default());
    Ok(BoundView { columns, sources, literals, types, extensions: binder.extensions })
}
