//! `INSERT`.
//!
//! The values are converted to the types of their columns directly, without first finding a common type for each column
//! of `VALUES`. Defaults are added for the columns that the statement omits.

use std::sync::Arc;

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{ColumnDefault, Privilege, Table};
use pg_query::NodeEnum;
use pg_query::protobuf::{InsertStmt, Node, OverridingKind, SelectStmt};

use super::TargetTable;
use super::assign::{Value, column_position, generated_always};
use crate::bind::ast::{self, expect_node};
use crate::bind::columns::{compute, vars_of};
use crate::bind::query::{Query, Target};
use crate::bind::scope::Clause;
use crate::bind::{Binder, uneven_values};
use crate::plan::{Action, Expr, Plan, ValueRows, Var};

/// The columns for which an `INSERT` gives values.
struct Destination<'a> {
    target: &'a TargetTable<'a>,
    positions: Vec<usize>,
    /// Whether the statement lists the columns. If not, it may give fewer values.
    is_listed: bool,
    overriding: OverridingKind,
}

impl Destination<'_> {
    /// Computes `BoundTable::random_columns` for a statement that gives `width` columns. `values` is its `VALUES` list.
    fn random_columns(&self, values: Option<&Plan>, width: usize) -> Vec<usize> {
        let (bound, given) = (&self.target.bound, &self.positions[..width]);
        let is_random = |position: &usize| match (given.iter().position(|other| other == position), values) {
            (None, _) => bound.defaults[*position].is_random_uuid(),
            (Some(column), Some(Plan::Values { rows, .. })) => rows.has_only(column, Expr::is_random_uuid),
            (Some(_), _) => false,
        };
        (0..bound.defaults.len()).filter(|position| bound.table.homing.is_some() && is_random(position)).collect()
    }

    fn check_width(&self, width: usize) -> Result<()> {
        if width > self.positions.len() {
            Err(error!(SYNTAX_ERROR, "INSERT has more expressions than target columns"))
        } else if self.is_listed && width < self.positions.len() {
            Err(error!(SYNTAX_ERROR, "INSERT has more target columns than expressions"))
        } else {
            Ok(())
        }
    }
}

impl Binder<'_> {
    pub(crate) fn insert(&mut self, node: &InsertStmt) -> Result<Query> {
        let mut target = self.target_table(&node.relation, Privilege::Insert)?;
        let positions = listed_positions(target.table(), &node.cols)?;
        let destination =
            Destination { target: &target, positions, is_listed: !node.cols.is_empty(), overriding: node.r#override() };
        let (source, given) = match ast::optional(&node.select_stmt) {
            None => (Plan::one_row(), Vec::new()),
            Some(NodeEnum::SelectStmt(select)) if is_plain_values(select) => {
                self.inserted_values(&destination, &select.values_lists)?
            }
            Some(query) => self.inserted_query(&destination, query)?,
        };
        let query = ast::optional(&node.select_stmt);
        let is_values = matches!(query, Some(NodeEnum::SelectStmt(select)) if is_plain_values(select));
        let random_columns = destination.random_columns(is_values.then_some(&source), given.len());
        self.require_on_positions(&target, Privilege::Insert, destination.positions.iter().copied().take(given.len()));
        let (input, new) = self.add_defaults(&destination, source, &given)?;
        if let Some(bound) = Arc::get_mut(&mut target.bound) {
            bound.random_columns = random_columns;
        }

        let existing = self.row_vars(target.table());
        self.scope.enter();
        self.scope.current().items.push(target.item(&existing)?);
        let on_conflict =
            node.on_conflict_clause.as_ref().map(|clause| self.on_conflict(&target, clause, existing, &new));
        let action = Action::Insert { on_conflict: on_conflict.transpose()?, new };
        self.modification(target, input, action, &node.returning_clause)
    }

    fn inserted_values(&mut self, destination: &Destination<'_>, lists: &[Node]) -> Result<(Plan, Vec<Var>)> {
        self.scope.enter();
        self.scope.current().clause = Clause::Scalar("VALUES");
        let mut rows = ValueRows::default();
        self.for_each_row(lists, &mut |binder, list| {
            let width = (!rows.is_empty()).then(|| rows.width());
            binder.add_row(&mut rows, |binder| {
                let values = binder.value_list(&expect_node!(list, List)?.items)?;
                if width.is_some_and(|width| width != values.len()) {
                    return Err(uneven_values());
                }
                binder.inserted_row(destination, values)
            })
        })?;
        rows.shrink_to_fit();
        self.scope.leave();
        let given = destination.positions.iter().take(rows.width());
        let columns = given.map(|position| &destination.target.table().columns[*position]);
        let vars: Vec<_> = columns.map(|column| self.vars.add(&column.name, column.ty)).collect();
        Ok((Plan::Values { vars: vars.clone(), rows }, vars))
    }

    fn inserted_query(&mut self, destination: &Destination<'_>, node: &NodeEnum) -> Result<(Plan, Vec<Var>)> {
        let mut query = self.statement(node)?;
        let split = |Target { name, expr, .. }| (name, Value { expr: Some(expr), location: -1 });
        let (names, values): (Vec<_>, Vec<_>) = query.targets.into_iter().map(split).unzip();
        let row = self.inserted_row(destination, values)?;
        query.targets = names.into_iter().zip(row).map(|(name, expr)| self.target(name, expr)).collect();
        let (plan, columns) = self.finish(query)?;
        Ok((plan, vars_of(&columns)))
    }

    fn inserted_row(&mut self, destination: &Destination<'_>, values: Vec<Value>) -> Result<Vec<Expr>> {
        destination.check_width(values.len())?;
        let row = values.into_iter().zip(&destination.positions);
        row.map(|(value, position)| self.inserted_value(destination, *position, value)).collect()
    }

    fn inserted_value(&mut self, destination: &Destination<'_>, position: usize, value: Value) -> Result<Expr> {
        let (target, is_default) = (destination.target, value.expr.is_none());
        let column = &target.table().columns[position];
        let is_identity = matches!(column.default, Some(ColumnDefault::Identity { .. }));
        let stored = self.stored_value(target, position, value)?;
        match (destination.overriding, generated_always(column)) {
            _ if is_default => Ok(stored),
            (OverridingKind::OverridingUserValue, _) if is_identity => self.default_value(target, position),
            (OverridingKind::OverridingSystemValue, _) if is_identity => Ok(stored),
            (_, None) => Ok(stored),
            (_, Some(detail)) => {
                let error =
                    error!(GENERATED_ALWAYS, "cannot insert a non-DEFAULT value into column \"{}\"", column.name);
                let hint = is_identity.then(|| "Use OVERRIDING SYSTEM VALUE to override.".to_owned());
                Err(error.with_detail(detail).with(|fields| fields.hint = hint))
            }
        }
    }

    /// Returns a plan that yields complete rows, and their variables.
    fn add_defaults(&mut self, destination: &Destination<'_>, source: Plan, given: &[Var]) -> Result<(Plan, Vec<Var>)> {
        let columns = &destination.target.table().columns;
        let mut row = vec![None; columns.len()];
        for (position, var) in destination.positions.iter().zip(given) {
            row[*position] = Some(*var);
        }
        let mut defaults = Vec::new();
        for (position, column) in columns.iter().enumerate() {
            if row[position].is_none() {
                let var = *row[position].insert(self.vars.add(&column.name, column.ty));
                defaults.push((var, self.default_value(destination.target, position)?));
            }
        }
        Ok((compute(source, defaults), row.into_iter().flatten().collect()))
    }
}

fn listed_positions(table: &Table, nodes: &[Node]) -> Result<Vec<usize>> {
    if nodes.is_empty() {
        return Ok(table.visible_columns().map(|(position, _)| position).collect());
    }
    let mut positions = Vec::with_capacity(nodes.len());
    for node in nodes {
        let node = expect_node!(node, ResTarget)?;
        let position = column_position(table, node)?;
        if positions.contains(&position) {
            return Err(error!(DUPLICATE_COLUMN, "column \"{}\" specified more than once", node.name).at(node.location));
        }
        positions.push(position);
    }
    Ok(positions)
}

/// `VALUES` with any other clause is an ordinary query.
fn is_plain_values(select: &SelectStmt) -> bool {
    !select.values_lists.is_empty()
        && select.sort_clause.is_empty()
        && select.limit_offset.is_none()
        && select.limit_count.is_none()
        && select.locking_clause.is_empty()
        && select.with_clause.is_none()
}
