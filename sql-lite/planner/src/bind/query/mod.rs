//! `SELECT`, `VALUES` and set operations.
//!
//! The clauses of a query become plan nodes in this order, each reading from the one before it:
//!
//! ```text
//! FROM ─► WHERE ─► GROUP BY ─► HAVING ─► windows ─► set-returning functions
//!      ─► DISTINCT and ORDER BY ─► FOR UPDATE ─► LIMIT ─► the rest of the select list
//! ```
//!
//! The select list comes last so that a volatile function in it runs only for the rows of the result, in their order.
//! As in PostgreSQL, set-returning functions come after `DISTINCT ON` and `ORDER BY` if the query has the latter, and no
//! key of any clause uses one. One that is a key of `GROUP BY` or of a window comes before that clause.

mod cte;
mod from;
mod function;
mod grouping;
mod grouping_sets;
mod locking;
mod ordering;
mod relation;
mod set_operation;
mod window;

use std::collections::BTreeSet;

use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::CaseRules;
use pg_query::NodeEnum;
use pg_query::protobuf::{Node, SelectStmt};

pub(super) use self::cte::Ctes;
pub(super) use self::from::cross_join;
pub(super) use self::function::is_multiple_unnest;
use self::grouping::Aggregate;
use self::grouping_sets::GroupingCall;
pub(super) use self::locking::Lockable;
pub(super) use self::relation::{Relations, table_item};
use self::window::WindowGroup;
pub(super) use self::window::option as frame_option;
use super::Binder;
use super::ast::{self, expect_node};
use super::columns::{Column, Projection};
use super::deparse::Columns;
use super::expr::is_star;
use super::limits::check_list_length;
use super::scope::{Clause, Item};
use crate::plan::{Call, Cte, Expr, ExprKind, Plan, SubqueryKind, Var};

/// A bound query or modification whose output columns have not been computed yet. Their types may still be unknown, so
/// that a `UNION` or an `INSERT` can decide them.
pub(crate) struct Query {
    pub(super) plan: Plan,
    pub(super) targets: Vec<Target>,
    /// The CTEs that `plan` and `targets` may read.
    ctes: Vec<Cte>,
    lockable: Lockable,
}

impl Query {
    pub(super) fn new(plan: Plan, targets: Vec<Target>) -> Self {
        Self { plan, targets, ctes: Vec::new(), lockable: Lockable::default() }
    }
}

/// An entry of a select list.
pub(crate) struct Target {
    pub(super) name: String,
    pub(super) expr: Expr,
    /// The rules of its collation.
    pub(super) case_rules: CaseRules,
}

/// The calls in a query's expressions that need plan nodes of their own. The expressions use variables in their place.
#[derive(Default)]
pub(crate) struct Deferred {
    aggregates: Vec<(Var, Aggregate)>,
    groupings: Vec<(Var, GroupingCall)>,
    windows: Vec<WindowGroup>,
    /// A call comes after those in its arguments.
    pub(super) sets: Vec<(Var, Call)>,
}

impl Deferred {
    fn has_aggregate(&self, vars: &BTreeSet<Var>) -> bool {
        self.aggregates.iter().any(|(var, _)| vars.contains(var))
            || self.groupings.iter().any(|(var, _)| vars.contains(var))
    }

    fn has_window(&self, vars: &BTreeSet<Var>) -> bool {
        self.windows.iter().flat_map(|window| &window.calls).any(|(var, _)| vars.contains(var))
    }

    pub(super) fn has_set(&self, vars: &BTreeSet<Var>) -> bool {
        self.sets.iter().any(|(var, _)| vars.contains(var))
    }
}

impl Binder<'_> {
    /// Binds a query or a modification. The latter has no targets unless it has `RETURNING`.
    pub(super) fn statement(&mut self, node: &NodeEnum) -> Result<Query> {
        match node {
            NodeEnum::SelectStmt(select) => self.query(select),
            NodeEnum::InsertStmt(insert) => self.with_ctes(&insert.with_clause, |binder| binder.insert(insert)),
            NodeEnum::UpdateStmt(update) => self.with_ctes(&update.with_clause, |binder| binder.update(update)),
            NodeEnum::DeleteStmt(delete) => self.with_ctes(&delete.with_clause, |binder| binder.delete(delete)),
            NodeEnum::MergeStmt(_) => Err(SqlError::unsupported("MERGE")),
            _ => Err(SqlError::unsupported("this kind of statement in a query")),
        }
    }

    pub(super) fn subquery(&mut self, node: &NodeEnum) -> Result<(Plan, Vec<Column>)> {
        let query = self.statement(node)?;
        let (plan, columns) = self.finish(query)?;
        self.trace_columns(node, Columns::Subquery, &columns);
        Ok((plan, columns))
    }

    /// Computes the output columns, each in a variable of its own. Those that are still unknown become `text`.
    pub(super) fn finish(&mut self, query: Query) -> Result<(Plan, Vec<Column>)> {
        let mut projection = Projection::new(query.plan);
        let mut columns = Vec::with_capacity(query.targets.len());
        for Target { name, expr, case_rules } in query.targets {
            let expr = self.known(expr)?;
            if let ExprKind::Var(var) = expr.kind
                && self.vars.case_rules(var) != case_rules
            {
                projection.withhold(var);
            }
            let var = projection.distinct_var_for(&name, expr, &mut self.vars);
            self.vars.set_case_rules(var, case_rules);
            columns.push(Column { name, var });
        }
        let plan = projection.into_plan();
        Ok((if query.ctes.is_empty() { plan } else { Plan::With { ctes: query.ctes, input: Box::new(plan) } }, columns))
    }

    fn query(&mut self, select: &SelectStmt) -> Result<Query> {
        if select.into_clause.is_some() {
            return Err(SqlError::unsupported("SELECT INTO").with_hint("Use CREATE TABLE AS."));
        }
        self.with_ctes(&select.with_clause, |binder| {
            if select.larg.is_some() {
                let (plan, columns) = binder.set_operation(select)?;
                return binder.select_all(select, plan, Item { columns, ..Item::default() });
            }
            binder.scope.enter();
            if !select.values_lists.is_empty() {
                let (plan, columns) = binder.values(&select.values_lists)?;
                binder.scope.leave();
                return binder.select_all(select, plan, Item::new("*VALUES*", columns));
            }
            let input = binder.join_all(&select.from_clause)?.unwrap_or_else(Plan::one_row);
            binder.define_windows(&select.window_clause)?;
            let targets = binder.targets(Clause::Select, &select.target_list)?;
            binder.remaining_clauses(select, input, targets)
        })
    }

    /// Applies `ORDER BY` and `LIMIT` to the result of `VALUES` or of a set operation.
    fn select_all(&mut self, select: &SelectStmt, input: Plan, item: Item) -> Result<Query> {
        self.trace_columns(select, Columns::Result, &item.columns);
        let targets = self.targets_for(&item.columns);
        self.scope.enter();
        self.scope.current().items.push(item);
        self.remaining_clauses(select, input, targets)
    }

    fn targets_for(&self, columns: &[Column]) -> Vec<Target> {
        columns.iter().map(|column| self.target(column.name.clone(), self.vars.expr(column.var))).collect()
    }

    /// Returns a target that has no syntax of its own.
    pub(super) fn target(&self, name: String, expr: Expr) -> Target {
        Target { name, case_rules: self.vars.inherited_case_rules(&expr), expr }
    }

    /// Binds the clauses after the select list, leaves the query's level, and builds its plan.
    fn remaining_clauses(&mut self, select: &SelectStmt, input: Plan, mut targets: Vec<Target>) -> Result<Query> {
        let width = targets.len();
        let mut plan = input.filter(self.condition(Clause::Scalar("WHERE"), &select.where_clause)?);
        let having = self.condition(Clause::Having, &select.having_clause)?;
        let ordering = self.ordering(select, &mut targets, width)?;
        let group_by = self.group_by(select, &mut targets, width)?;
        let limit = self.limit(select)?;
        let mut level = self.scope.leave();
        let markers = level.items.iter().filter_map(|item| item.marker);
        from::remove_markers(&mut plan, &mut markers.filter(|marker| !self.scope.is_referenced(*marker)).collect());
        let lockable = locking::lockable(select, &level);
        let locks = self.locks(select, &level)?;
        let set_count = level.deferred.sets.len();
        let has_aggregates = !level.deferred.aggregates.is_empty() || !level.deferred.groupings.is_empty();
        if !select.group_clause.is_empty() || having.is_some() || has_aggregates {
            plan = self.plan_grouping(plan, &group_by, having, &mut targets, &mut level)?;
        }
        plan = self.plan_windows(plan, std::mem::take(&mut level.deferred.windows), &mut level.deferred.sets)?;
        let are_sets_late = set_count > 0
            && level.deferred.sets.len() == set_count
            && ordering.is_independent_of_sets(&targets, &level.deferred);
        if !are_sets_late {
            plan = function::plan_sets(plan, std::mem::take(&mut level.deferred.sets));
        }
        let (plan, keys) = self.plan_ordering(plan, &ordering, &mut targets);
        let plan = function::plan_sets(plan, level.deferred.sets);
        targets.truncate(width);
        self.trace_output(select, targets.iter().map(|target| target.expr.ty));
        let plan = self.plan_limit(locking::lock(plan, locks), limit, &keys, &mut targets);
        Ok(Query { plan, targets, ctes: Vec::new(), lockable })
    }

    /// Binds a select list or `RETURNING`.
    pub(super) fn targets(&mut self, clause: Clause, nodes: &[Node]) -> Result<Vec<Target>> {
        self.scope.current().clause = clause;
        let mut targets = Vec::with_capacity(nodes.len());
        for node in nodes {
            let target = expect_node!(node, ResTarget)?;
            let value = ast::child(&target.val)?;
            if is_star(value) {
                let expanded = self.expand_star(value)?;
                targets.extend(expanded.into_iter().map(|(name, expr)| self.target(name, expr)));
            } else {
                let expr = self.expr(value)?;
                let name = if target.name.is_empty() { self.target_name(value, &expr) } else { &target.name };
                targets.push(Target { name: name.to_owned(), expr, case_rules: self.collations.last });
            }
            check_list_length(targets.len(), "target lists")?;
        }
        Ok(targets)
    }

    fn target_name<'n>(&'n self, node: &'n NodeEnum, expr: &Expr) -> &'n str {
        match (ast::column_name(node), &expr.kind) {
            // The name of `(SELECT * FROM t)` is not in the parse tree.
            (unnamed @ "?column?", ExprKind::Subquery(subquery)) => match subquery.kind {
                SubqueryKind::Scalar(var) => self.vars.name(var),
                _ => unnamed,
            },
            (name, _) => name,
        }
    }
}
