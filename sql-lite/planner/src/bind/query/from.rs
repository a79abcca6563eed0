//! The `FROM` clause and joins (PostgreSQL manual, section 7.2.1).
//!
//! Binding an entry returns its plan and appends its items to the current level, so the items of a join's input are
//! always a contiguous range.

use std::collections::BTreeSet;

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::Type;
use pg_query::NodeEnum;
use pg_query::protobuf::{Alias, JoinExpr, JoinType, Node, RangeSubselect};

use super::Lockable;
use crate::bind::columns::{Column, Variables, compute};
use crate::bind::deparse::Columns;
use crate::bind::scope::{Clause, Item, check_distinct_names, unqualified_columns};
use crate::bind::{Binder, ast};
use crate::plan::{self, Comparison, Expr, ExprKind, Join, JoinKind, JoinMethod, Plan, Var};

/// The result of `USING` or `NATURAL`.
#[derive(Default)]
struct Merged {
    conditions: Vec<Expr>,
    /// The merged columns that differ from both inputs.
    computed: Vec<(Var, Expr)>,
    columns: Vec<Column>,
}

impl Binder<'_> {
    /// Returns the cross join of the entries of a `FROM` clause, or `None` if there are none.
    pub(crate) fn join_all(&mut self, nodes: &[Node]) -> Result<Option<Plan>> {
        let mut plan = None;
        for node in nodes {
            let start = self.scope.current().items.len();
            let right = self.table_expression(ast::content(node)?)?;
            let (earlier, added) = self.scope.current().items.split_at(start);
            check_distinct_names(earlier, added)?;
            plan = Some(match plan {
                Some(left) => cross_join(left, right),
                None => right,
            });
        }
        Ok(plan)
    }

    fn table_expression(&mut self, node: &NodeEnum) -> Result<Plan> {
        if let NodeEnum::JoinExpr(join) = node {
            return self.nested(|binder| binder.join(join));
        }
        self.limits.add_operator()?;
        self.env.check_canceled()?;
        let ((plan, mut item), alias) = match node {
            NodeEnum::RangeVar(name) => (self.named_item(name).map_err(|error| error.at(name.location))?, &name.alias),
            NodeEnum::RangeSubselect(subquery) => (self.subquery_item(subquery)?, &subquery.alias),
            NodeEnum::RangeFunction(function) => (self.function_item(function)?, &function.alias),
            NodeEnum::RangeTableSample(_) => return Err(SqlError::unsupported("TABLESAMPLE")),
            _ => return Err(SqlError::unsupported("XMLTABLE or JSON_TABLE")),
        };
        self.trace_item(node, &plan, &item);
        if let Some(alias) = alias {
            apply_alias(&mut item, alias)?;
        }
        self.scope.current().items.push(item);
        Ok(plan)
    }

    fn subquery_item(&mut self, node: &RangeSubselect) -> Result<(Plan, Item)> {
        let level = self.scope.current();
        level.first_visible = if node.lateral { 0 } else { level.items.len() };
        let mut query = self.statement(ast::child(&node.subquery)?)?;
        self.scope.current().first_visible = 0;
        let lockable = std::mem::take(&mut query.lockable);
        let (plan, columns) = self.finish(query)?;
        Ok((plan, Item { columns, lockable, ..Item::default() }))
    }

    fn join(&mut self, node: &JoinExpr) -> Result<Plan> {
        let start = self.scope.current().items.len();
        let mut left = self.table_expression(ast::child(&node.larg)?)?;
        let middle = self.scope.current().items.len();
        let mut right = self.table_expression(ast::child(&node.rarg)?)?;
        let (left_items, right_items) = self.scope.current().items[start..].split_at_mut(middle - start);
        check_distinct_names(left_items, right_items)?;
        if matches!(node.jointype(), JoinType::JoinRight | JoinType::JoinFull) {
            check_independent(&right, left_items)?;
            left = make_nullable(left, left_items, &mut self.vars)?;
        }
        if matches!(node.jointype(), JoinType::JoinLeft | JoinType::JoinFull) {
            right = make_nullable(right, right_items, &mut self.vars)?;
        }

        let mut merged = self.merge_columns(node, start, middle)?;
        self.scope.current().first_visible = start;
        merged.conditions.extend(self.condition(Clause::Scalar("JOIN conditions"), &node.quals)?);
        self.scope.current().first_visible = 0;
        self.trace_columns(node, Columns::Merged, &merged.columns);
        let is_computed = |column: &&Column| merged.computed.iter().any(|(var, _)| *var == column.var);
        self.trace_columns(
            node,
            Columns::Computed,
            &merged.columns.iter().filter(is_computed).cloned().collect::<Vec<_>>(),
        );
        if !merged.columns.is_empty() || node.alias.is_some() {
            self.add_join_item(node, start, merged.columns)?;
        }

        let (kind, left, right) = match node.jointype() {
            JoinType::JoinLeft => (JoinKind::Left, left, right),
            JoinType::JoinRight => (JoinKind::Left, right, left),
            JoinType::JoinFull => (JoinKind::Full, left, right),
            _ => (JoinKind::Inner, left, right),
        };
        Ok(compute(join(kind, left, right, Expr::and(merged.conditions)), merged.computed))
    }

    /// Binds `USING` or `NATURAL`. The items of the left input begin at `start`, and those of the right at `middle`.
    fn merge_columns(&mut self, node: &JoinExpr, start: usize, middle: usize) -> Result<Merged> {
        let items = &self.scope.current().items;
        let (left, right) = (&items[start..middle], &items[middle..]);
        let names = if node.is_natural { common_names(left, right) } else { ast::strings(&node.using_clause) };
        let mut pairs = Vec::new();
        for (position, name) in names.iter().enumerate() {
            self.env.check_canceled()?;
            pairs.push(((*name).to_owned(), using_column(left, name, "left")?, using_column(right, name, "right")?));
            if names[..position].contains(name) {
                return Err(error!(DUPLICATE_COLUMN, "column name \"{name}\" appears more than once in USING clause"));
            }
        }
        let mut merged = Merged::default();
        for (name, left, right) in pairs {
            let depth = self.scope.depth();
            let (left, right) = (self.reference(left, depth, -1), self.reference(right, depth, -1));
            let (mut values, ty) = self.unify(vec![left.clone(), right.clone()], "JOIN/USING")?;
            let case_rules = self.vars.inherited_case_rules(&left).max(self.vars.inherited_case_rules(&right));
            merged.conditions.push(self.compare(Comparison::Equal, left, right)?);
            let value = match node.jointype() {
                JoinType::JoinFull => Expr::new(ExprKind::Coalesce(values), ty),
                JoinType::JoinRight => values.swap_remove(1),
                // As in PostgreSQL, an inner join prefers the column that needs no cast.
                JoinType::JoinInner
                    if matches!(
                        values[..],
                        [Expr { kind: ExprKind::Cast { .. }, .. }, Expr { kind: ExprKind::Var(_), .. }]
                    ) =>
                {
                    values.swap_remove(1)
                }
                _ => values.swap_remove(0),
            };
            let var = if let ExprKind::Var(var) = value.kind {
                var
            } else {
                let var = self.vars.add(&name, ty);
                self.vars.set_case_rules(var, case_rules);
                self.vars.set_domain(var, self.vars.domain_of(&value));
                merged.computed.push((var, value));
                var
            };
            merged.columns.push(Column { name, var });
        }
        Ok(merged)
    }

    /// Adds an item that has the merged columns, followed by the other columns of the inputs, which it hides.
    fn add_join_item(&mut self, node: &JoinExpr, start: usize, merged: Vec<Column>) -> Result<()> {
        let items = &mut self.scope.current().items;
        let names: BTreeSet<&str> = merged.iter().map(|column| column.name.as_str()).collect();
        let others = unqualified_columns(&items[start..]).filter(|column| !names.contains(column.name.as_str()));
        let mut item =
            Item { columns: merged.iter().chain(others).cloned().collect(), is_join: true, ..Item::default() };
        self.limits.add_columns(item.columns.len())?;
        if let Some(alias) = &node.join_using_alias {
            let item = Item { lockable: Lockable::Not("a join"), is_join: true, ..Item::new(&alias.aliasname, merged) };
            check_distinct_names(&items[start..], std::slice::from_ref(&item))?;
            items.push(item);
        }
        for input in &mut items[start..] {
            input.needs_qualifier = true;
            input.name.take_if(|_| node.alias.is_some());
        }
        if let Some(alias) = &node.alias {
            item.lockable = Lockable::Not("a join");
            apply_alias(&mut item, alias)?;
        }
        self.trace_columns(node, Columns::Join, &item.columns);
        self.scope.current().items.push(item);
        Ok(())
    }
}

fn join(kind: JoinKind, left: Plan, right: Plan, condition: Option<Expr>) -> Plan {
    Plan::Join(Box::new(Join { kind, left, right, condition, method: JoinMethod::NestedLoop }))
}

pub(crate) fn cross_join(left: Plan, right: Plan) -> Plan {
    join(JoinKind::Inner, left, right, None)
}

fn apply_alias(item: &mut Item, alias: &Alias) -> Result<()> {
    (item.name, item.schema) = (Some(alias.aliasname.clone()), None);
    rename_columns(&mut item.columns, &alias.colnames, format_args!("table \"{}\"", alias.aliasname))
}

/// Gives the first columns of `owner` the names of an alias list.
pub(super) fn rename_columns(columns: &mut [Column], names: &[Node], owner: impl std::fmt::Display) -> Result<()> {
    let (available, specified) = (columns.len(), names.len());
    if specified > available {
        let message = format!("{owner} has {available} columns available but {specified} columns specified");
        return Err(error!(INVALID_COLUMN_REFERENCE, "{message}"));
    }
    for (column, name) in columns.iter_mut().zip(ast::strings(names)) {
        name.clone_into(&mut column.name);
    }
    Ok(())
}

fn common_names<'a>(left: &'a [Item], right: &[Item]) -> Vec<&'a str> {
    let right: BTreeSet<_> = unqualified_columns(right).map(|column| column.name.as_str()).collect();
    unqualified_columns(left).map(|column| column.name.as_str()).filter(|name| right.contains(name)).collect()
}

fn using_column(items: &[Item], name: &str, side: &str) -> Result<Var> {
    let mut matching = unqualified_columns(items).filter(|column| column.name == name);
    match (matching.next(), matching.next()) {
        (Some(column), None) => Ok(column.var),
        (None, _) => {
            Err(error!(UNDEFINED_COLUMN, "column \"{name}\" specified in USING clause does not exist in {side} table"))
        }
        _ => Err(error!(AMBIGUOUS_COLUMN, "common column name \"{name}\" appears more than once in {side} table")),
    }
}

/// Checks that the right input of a right or full join has no lateral reference to the left one.
fn check_independent(right: &Plan, left: &[Item]) -> Result<()> {
    let used = plan::Node::Plan(right).free_vars();
    let Some(item) = left.iter().find(|item| item.columns.iter().any(|column| used.contains(&column.var))) else {
        return Ok(());
    };
    let name = item.name.as_deref().unwrap_or("unnamed_join");
    Err(error!(INVALID_COLUMN_REFERENCE, "invalid reference to FROM-clause entry for table \"{name}\"")
        .with_detail("The combining JOIN type must be INNER or LEFT for a LATERAL reference."))
}

/// Prepares the input of an outer join for being replaced by NULLs, and adds a marker for its items that need one.
fn make_nullable(input: Plan, items: &mut [Item], vars: &mut Variables) -> Result<Plan> {
    let mut marker = None;
    for item in items {
        if let (true, Some(name)) = (item.is_working_table, &item.name) {
            let message = format!("recursive reference to query \"{name}\" must not appear within an outer join");
            return Err(error!(INVALID_RECURSION, "{message}"));
        }
        item.is_nullable = true;
        if item.key.is_empty() && item.marker.is_none() && !item.is_join {
            item.marker = Some(*marker.get_or_insert_with(|| vars.add("matched", Type::BOOL)));
        }
    }
    Ok(compute(input, marker.map(|marker| (marker, Expr::constant(true, Type::BOOL))).into_iter().collect()))
}

/// Removes from the plan of a `FROM` clause the nodes that compute `unused` markers. They would hinder the optimizer.
pub(super) fn remove_markers(plan: &mut Plan, unused: &mut BTreeSet<Var>) {
    match plan {
        _ if unused.is_empty() => {}
        Plan::Join(join) => {
            remove_markers(&mut join.right, unused);
            remove_markers(&mut join.left, unused);
        }
        Plan::Filter { input, .. } => remove_markers(input, unused),
        Plan::Compute { input, exprs } => {
            let is_unused = matches!(exprs[..], [(var, _)] if unused.remove(&var));
            remove_markers(input, unused);
            if is_unused {
                *plan = std::mem::replace(input, Plan::one_row());
            }
        }
        _ => {}
    }
}
