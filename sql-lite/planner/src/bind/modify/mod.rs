//! `INSERT`, `UPDATE` and `DELETE`.
//!
//! Each becomes a `Modify` node whose input yields the new rows, or the old rows after locking them. `RETURNING` is the
//! select list of the result, in which the table's name refers to the row as it was written.

mod assign;
mod conflict;
mod insert;

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_sql_functions::functions::Volatility;
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::schema::{Privilege, Relation, Table};
use flotilla_sql_types::value::Type;
use flotilla_types::{Strength, Wait};
use pg_query::protobuf::{DeleteStmt, Node, RangeVar, ReturningClause, UpdateStmt};

use self::assign::SetClause;
use super::columns::compute;
use super::query::{Query, cross_join, table_item};
use super::scope::{Clause, Item, unreachable_item};
use super::{Binder, ast, bind_table};
use crate::introspection::resolve_relation;
use crate::plan::{self, Action, BoundTable, Expr, ExprKind, LockTarget, Modify, Plan, Scan, Var};

/// The table that a statement modifies.
struct TargetTable<'n> {
    bound: Arc<BoundTable>,
    alias: Option<&'n str>,
}

impl TargetTable<'_> {
    fn table(&self) -> &Arc<Table> {
        &self.bound.table
    }

    fn name(&self) -> &str {
        self.alias.unwrap_or(&self.table().header.name)
    }

    fn item(&self, row: &[Var]) -> Result<Item> {
        table_item(self.table(), self.alias, row)
    }

    /// Returns a plan that locks the rows that `input` yields in the variables `row`.
    fn lock(&self, input: Plan, row: &[Var], strength: Strength, changes_key: Option<Expr>) -> Result<Plan> {
        let (table, mut key) = (Arc::clone(self.table()), self.item(row)?.key);
        key.extend(table.region_position().map(|position| row[position]));
        let target = LockTarget { table, key, strength, changes_key, wait: Wait::Block };
        Ok(Plan::Lock { input: Box::new(input), targets: vec![target] })
    }
}

/// Returns the `strength` and `changes_key` of the lock of an `UPDATE` whose old rows are in the variables `old`.
///
/// As in PostgreSQL, assigning a key column its current value needs no stronger lock. The lock is not simply upgraded
/// once the new row is known, because that can deadlock with a transaction that has inserted a child of the row.
fn update_lock(table: &Table, old: &[Var], set: &SetClause) -> (Strength, Option<Expr>) {
    let mut changes = Vec::new();
    for (position, value) in &set.assignments {
        if !table.key_positions().any(|key| key == *position) {
            continue;
        }
        let node = plan::Node::Expr(value);
        let used = node.free_vars();
        if node.volatility() == Volatility::Volatile
            || node.has_subquery()
            || set.subqueries.iter().any(|(var, _)| used.contains(var))
        {
            return (Strength::Removal, None);
        }
        let (left, right) = (Box::new(value.clone()), Box::new(Expr::var(old[*position], value.ty)));
        changes.push(Expr::new(ExprKind::IsDistinct { left, right }, Type::BOOL));
    }
    (Strength::NoKeyExclusive, (!changes.is_empty()).then(|| Expr::new(ExprKind::Or(changes), Type::BOOL)))
}

/// Returns the variables of `row` from which its index entries are computed. They include all columns that a foreign
/// key can refer to.
fn indexed_vars(target: &BoundTable, row: &[Var]) -> Result<Vec<Var>> {
    let mut positions = BTreeSet::from_iter(target.table.region_position());
    for (index, bound) in target.table.indexes.iter().zip(&target.indexes) {
        for column in index.key_columns().chain(index.include.iter().copied()) {
            positions.insert(target.table.position(column)?);
        }
        for expr in bound.keys.iter().chain(&bound.predicate) {
            positions.extend(plan::Node::Expr(expr).free_vars().into_iter().map(|var| var.0));
        }
    }
    Ok(positions.into_iter().filter_map(|position| row.get(position).copied()).collect())
}

impl Binder<'_> {
    pub(super) fn update(&mut self, node: &UpdateStmt) -> Result<Query> {
        let target = self.target_table(&node.relation, Privilege::Update)?;
        let (input, old) = self.matching_rows(&target, &node.from_clause, &node.where_clause)?;
        let set = self.set_clause(&target, &node.target_list)?;
        self.require_on_positions(&target, Privilege::Update, set.assignments.iter().map(|(position, _)| *position));
        let (strength, changes_key) = update_lock(target.table(), &old, &set);
        let input = target.lock(input, &old, strength, changes_key)?;
        let action = Action::Update { old, assignments: set.assignments };
        self.modification(target, compute(input, set.subqueries), action, &node.returning_clause)
    }

    pub(super) fn delete(&mut self, node: &DeleteStmt) -> Result<Query> {
        let target = self.target_table(&node.relation, Privilege::Delete)?;
        let (input, old) = self.matching_rows(&target, &node.using_clause, &node.where_clause)?;
        let input = target.lock(input, &old, Strength::Removal, None)?;
        let needed = if node.returning_clause.is_some() { old.clone() } else { indexed_vars(&target.bound, &old)? };
        self.modification(target, input, Action::Delete { old, needed }, &node.returning_clause)
    }

    fn target_table<'n>(&mut self, name: &'n Option<RangeVar>, privilege: Privilege) -> Result<TargetTable<'n>> {
        let name = name.as_ref().ok_or_else(ast::malformed)?;
        let id = resolve_relation(name, self.env).map_err(|error| error.at(name.location))?;
        let relation = &name.relname;
        let table = match self.env.snapshot.relation(id) {
            Some(Relation::Table(table)) => table,
            Some(Relation::View(_)) => return Err(SqlError::unsupported("modifying a view")),
            Some(Relation::Sequence(_)) => {
                return Err(error!(WRONG_OBJECT_TYPE, "cannot change sequence \"{relation}\""));
            }
            Some(Relation::Index(..)) => return Err(error!(WRONG_OBJECT_TYPE, "\"{relation}\" is an index")),
            None => return Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied for table {relation}")),
        };
        self.relations.require(id, privilege);
        self.writes = true;
        let alias = name.alias.as_ref().map(|alias| alias.aliasname.as_str());
        Ok(TargetTable { bound: Arc::new(bind_table(table, self.env)?), alias })
    }

    /// Requires a privilege on the target, or on its columns at `positions`.
    fn require_on_positions(
        &mut self,
        target: &TargetTable<'_>,
        privilege: Privilege,
        positions: impl Iterator<Item = usize>,
    ) {
        let table = target.table();
        self.relations.require_on(table.header.id, privilege, positions.map(|at| table.columns[at].id).collect());
    }

    /// Enters a level whose first item is the target. Returns the plan that finds its rows, and their variables.
    fn matching_rows(
        &mut self,
        target: &TargetTable<'_>,
        others: &[Node],
        condition: &Option<Box<Node>>,
    ) -> Result<(Plan, Vec<Var>)> {
        let (table, row) = (target.table(), self.row_vars(target.table()));
        let item = target.item(&row)?;
        self.scope.enter();
        self.scope.current().items.push(item);
        let scan = Scan::full(Arc::clone(table), target.name().to_owned(), row.iter().copied().enumerate().collect());
        let mut plan = Plan::Scan(Box::new(Scan { is_target: true, ..scan }));
        if let Some(others) = self.join_all(others)? {
            let used = plan::Node::Plan(&others).free_vars();
            if row.iter().any(|var| used.contains(var)) {
                let error = unreachable_item(target.name());
                return Err(error.with(|fields| fields.state = SqlState::INVALID_COLUMN_REFERENCE));
            }
            plan = cross_join(plan, others);
        }
        Ok((plan.filter(self.condition(Clause::Scalar("WHERE"), condition)?), row))
    }

    /// Binds `RETURNING` and leaves the statement's level, whose first item must be the target.
    fn modification(
        &mut self,
        target: TargetTable<'_>,
        input: Plan,
        action: Action,
        returning: &Option<ReturningClause>,
    ) -> Result<Query> {
        let result = self.row_vars(target.table());
        let before = std::mem::replace(&mut self.scope.current().items[0], target.item(&result)?);
        let targets = match returning {
            Some(clause) if !clause.options.is_empty() => return Err(SqlError::unsupported("RETURNING WITH")),
            Some(clause) => self.targets(Clause::Scalar("RETURNING"), &clause.exprs)?,
            None => Vec::new(),
        };
        if returning.is_some() && targets.is_empty() {
            return Err(error!(SYNTAX_ERROR, "RETURNING must have at least one column"));
        }
        self.scope.leave();
        let old = target.table().visible_columns().map(|(position, _)| position).zip(&before.columns);
        let vars = old.map(|(position, column)| (position, column.var)).chain(result.iter().copied().enumerate());
        let read: Vec<_> = vars.filter(|(_, var)| self.scope.is_referenced(*var)).map(|(at, _)| at).collect();
        if !read.is_empty() {
            self.require_on_positions(&target, Privilege::Select, read.into_iter());
        }
        Ok(Query::new(Plan::Modify(Box::new(Modify { target: target.bound, input, action, result })), targets))
    }
}
