//! Aggregates, `GROUP BY` and `HAVING`.
//!
//! All expressions of a query are first bound against its `FROM` clause. If the query is grouped, each occurrence of a
//! grouping expression is then replaced by its variable, and no other use of an input column may remain.

use std::collections::BTreeSet;

use pg_query::NodeEnum;
use pg_query::protobuf::{CoercionForm, FuncCall, Node};

use super::function::{plan_sets, take_needed};
use super::ordering::Direction;
use super::{Deferred, Target, WindowGroup};
use crate::bind::columns::{Projection, free_vars, is_same, is_same_call};
use crate::bind::expr::{check_comparable, is_repeatable};
use crate::bind::limits::check_list_length;
use crate::bind::scope::{Clause, Item, Level};
use crate::bind::{Binder, ast};
use crate::context::Environment;
use crate::error::{Result, SqlError, error};
use crate::plan::{self, AggregateCall, Call, Expr, ExprKind, Plan, Var};
use crate::value::Type;

/// An aggregate whose sort keys have no variables yet.
#[derive(PartialEq)]
pub(super) struct Aggregate {
    call: Call,
    distinct: bool,
    order_by: Vec<(Expr, Direction)>,
    filter: Option<Expr>,
}

impl Aggregate {
    fn exprs(&self) -> impl Iterator<Item = &Expr> {
        self.call.args.iter().chain(self.order_by.iter().map(|(key, _)| key)).chain(&self.filter)
    }

    fn check_distinct(&self) -> Result<()> {
        if !self.order_by.iter().all(|(key, _)| self.call.args.iter().any(|arg| is_conversion_of(arg, key))) {
            let message = "in an aggregate with DISTINCT, ORDER BY expressions must appear in argument list";
            return Err(error!(INVALID_COLUMN_REFERENCE, "{message}"));
        }
        self.call.args.iter().try_for_each(|arg| check_comparable(arg.ty, "equality"))
    }
}

fn is_conversion_of(expr: &Expr, original: &Expr) -> bool {
    expr == original || matches!(&expr.kind, ExprKind::Cast { input, explicit: false } if **input == *original)
}

impl Binder<'_> {
    /// Hands an aggregate to the query that it belongs to: the innermost one whose columns it uses.
    pub(crate) fn aggregate_call(&mut self, call: Call, ty: Type, node: &FuncCall) -> Result<Expr> {
        let order_by = self.sort_exprs(&node.agg_order)?;
        let filter = self.condition(Clause::Scalar("FILTER"), &node.agg_filter)?;
        let aggregate = Aggregate { call, distinct: node.agg_distinct, order_by, filter };
        if aggregate.distinct {
            aggregate.check_distinct()?;
        }
        let used = free_vars(aggregate.exprs());
        let depth = self.scope.innermost_level(&used).unwrap_or(self.scope.depth());
        check_aggregate_arguments(&self.scope.current().deferred, &used)?;
        let level = &mut self.scope.levels[depth];
        check_aggregate_arguments(&level.deferred, &used)?;
        if !level.clause.allows_aggregates() {
            return Err(error!(GROUPING_ERROR, "aggregate functions are not allowed in {}", level.clause.name()));
        }
        let aggregates = &mut level.deferred.aggregates;
        let known =
            aggregates.iter().find(|(_, other)| *other == aggregate && is_same_call(&other.call, &aggregate.call));
        let var = match known {
            Some((var, _)) if aggregate.exprs().all(is_repeatable) => *var,
            _ => {
                check_list_length(aggregates.len() + 1, "lists of aggregates")?;
                let var = self.vars.add(aggregate.call.function.name, ty);
                aggregates.push((var, aggregate));
                var
            }
        };
        Ok(self.reference(var, depth, node.location))
    }

    /// Returns the grouping expressions with their names.
    pub(super) fn group_by(&mut self, nodes: &[Node], targets: &mut Vec<Target>, width: usize) -> Result<Vec<Target>> {
        let mut keys: Vec<Target> = Vec::new();
        let mut pending: Vec<_> = nodes.iter().rev().collect();
        while let Some(node) = pending.pop() {
            match ast::content(node)? {
                NodeEnum::GroupingSet(_) => return Err(SqlError::unsupported("GROUPING SETS, ROLLUP or CUBE")),
                NodeEnum::RowExpr(row) if row.row_format() == CoercionForm::CoerceImplicitCast => {
                    pending.extend(row.args.iter().rev());
                }
                node => {
                    let position = self.key_target(Clause::GroupBy, node, targets, width)?;
                    let Target { name, expr } = &targets[position];
                    check_grouping_key(&self.scope.current().deferred, expr).map_err(|e| e.at(ast::location(node)))?;
                    if !keys.iter().any(|key| is_same(&key.expr, expr)) {
                        keys.push(Target { name: name.clone(), expr: expr.clone() });
                    }
                }
            }
        }
        Ok(keys)
    }

    /// Adds the nodes for aggregation and `HAVING`, and rewrites the expressions that are evaluated after them.
    pub(super) fn plan_grouping(
        &mut self,
        input: Plan,
        keys: Vec<Target>,
        mut having: Option<Expr>,
        targets: &mut [Target],
        level: &mut Level,
    ) -> Result<Plan> {
        let Deferred { aggregates, windows, sets } = &mut level.deferred;
        if !aggregates.is_empty() && level.items.iter().any(|item| item.is_working_table) {
            let message = "aggregate functions are not allowed in a recursive query's recursive term";
            return Err(error!(INVALID_RECURSION, "{message}"));
        }
        let input = plan_sets(input, take_needed(sets, free_vars(keys.iter().map(|key| &key.expr))));
        let inputs: BTreeSet<Var> = input.output_vars().into_iter().collect();
        let mut projection = Projection::new(input);
        let add_key = |key: Target| (projection.var_for(&key.name, key.expr.clone(), &mut self.vars), key.expr);
        let keys: Vec<_> = keys.into_iter().map(add_key).collect();
        let mut group_by: Vec<Var> = keys.iter().map(|(var, _)| *var).collect();

        let later = (targets.iter_mut().map(|target| &mut target.expr))
            .chain(&mut having)
            .chain(windows.iter_mut().flat_map(WindowGroup::exprs_mut))
            .chain(sets.iter_mut().flat_map(|(_, call)| &mut call.args));
        for expr in later {
            replace_keys(expr, &keys, self.env)?;
            for var in free_vars([&*expr]).intersection(&inputs) {
                self.env.check_canceled()?;
                if !group_by.contains(var) {
                    self.check_dependent(*var, expr, &group_by, &level.items)?;
                    group_by.push(*var);
                }
            }
        }

        let aggregates = aggregates.drain(..).map(|(var, Aggregate { call, distinct, order_by, filter })| {
            let sort_key =
                |(key, direction): (_, Direction)| direction.key(projection.var_for("key", key, &mut self.vars));
            (var, AggregateCall { call, distinct, order_by: order_by.into_iter().map(sort_key).collect(), filter })
        });
        let aggregates = aggregates.collect();
        Ok(Plan::Aggregate { input: Box::new(projection.into_plan()), group_by, aggregates }.filter(having))
    }

    /// Checks that `var`, which `expr` uses, has one value in each group because its table's primary key is grouped.
    fn check_dependent(&self, var: Var, expr: &Expr, group_by: &[Var], items: &[Item]) -> Result<()> {
        let has_var = |item: &&Item| item.key.contains(&var) || item.columns.iter().any(|column| column.var == var);
        let item = items.iter().find(has_var);
        if item.is_some_and(|item| !item.key.is_empty() && item.key.iter().all(|key| group_by.contains(key))) {
            return Ok(());
        }
        let table = item.and_then(|item| item.name.as_deref()).unwrap_or("unnamed_join");
        let column = item.and_then(|item| item.columns.iter().find(|column| column.var == var));
        let name = format!("{table}.{}", column.map_or("*", |column| &column.name));
        let is_in_subquery = plan::Node::Expr(expr)
            .descendants()
            .any(|node| matches!(node, plan::Node::Plan(_)) && node.free_vars().contains(&var));
        let message = if is_in_subquery {
            format!("subquery uses ungrouped column \"{name}\" from outer query")
        } else {
            format!("column \"{name}\" must appear in the GROUP BY clause or be used in an aggregate function")
        };
        Err(error!(GROUPING_ERROR, "{message}").at(self.scope.location_of(var)))
    }
}

fn check_aggregate_arguments(deferred: &Deferred, used: &BTreeSet<Var>) -> Result<()> {
    if deferred.has_aggregate(used) {
        Err(error!(GROUPING_ERROR, "aggregate function calls cannot be nested"))
    } else if deferred.has_window(used) {
        Err(error!(GROUPING_ERROR, "aggregate function calls cannot contain window function calls"))
    } else if deferred.has_set(used) {
        Err(error!(FEATURE_NOT_SUPPORTED, "aggregate function calls cannot contain set-returning function calls"))
    } else {
        Ok(())
    }
}

/// A key that refers to the select list was bound under the rules of that list, so it is checked again.
fn check_grouping_key(deferred: &Deferred, key: &Expr) -> Result<()> {
    let used = free_vars([key]);
    if deferred.has_aggregate(&used) {
        Err(error!(GROUPING_ERROR, "aggregate functions are not allowed in GROUP BY"))
    } else if deferred.has_window(&used) {
        Err(error!(WINDOWING_ERROR, "window functions are not allowed in GROUP BY"))
    } else {
        Ok(())
    }
}

/// Replaces the outermost occurrences of grouping expressions. As in PostgreSQL, it does not look into subqueries.
fn replace_keys(expr: &mut Expr, keys: &[(Var, Expr)], env: &Environment) -> Result<()> {
    env.check_canceled()?;
    match keys.iter().find(|(_, key)| is_same(key, expr)) {
        Some(_) if expr.is_constant() || matches!(expr.kind, ExprKind::Parameter(_)) => {}
        Some((var, _)) => expr.kind = ExprKind::Var(*var),
        None => expr.operands_mut().into_iter().try_for_each(|operand| replace_keys(operand, keys, env))?,
    }
    Ok(())
}
