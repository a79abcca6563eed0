//! Aggregates, `GROUP BY` and `HAVING`.
//!
//! All expressions of a query are first bound against its `FROM` clause. If the query is grouped, each occurrence of a
//! grouping expression is then replaced by its variable, and no other use of an input column may remain.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::{Datum, Type};
use pg_query::protobuf::FuncCall;

use super::function::{plan_sets, take_needed};
use super::grouping_sets::{GroupBy, expand, replace_vars};
use super::ordering::Direction;
use super::{Deferred, Target, WindowGroup};
use crate::bind::Binder;
use crate::bind::columns::{Projection, compute, free_vars};
use crate::bind::expr::{check_comparable, is_repeatable};
use crate::bind::limits::check_list_length;
use crate::bind::scope::{Clause, Item, Level};
use crate::plan::{self, AggregateCall, Call, Expr, ExprKind, Plan, Var};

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
    pub(crate) fn aggregate_call(&mut self, call: Call, ty: Type, node: &FuncCall) -> Result<Expr> {
        let mut order_by = self.sort_exprs(&node.agg_order)?;
        // As in PostgreSQL, a key that repeats an argument is converted like that argument.
        for (key, _) in &mut order_by {
            let arg = call.args.iter().find(|arg| is_conversion_of(arg, key));
            if let Some(arg) = arg.filter(|arg| arg.without_relabeling().ty != key.without_relabeling().ty) {
                *key = arg.try_clone(self.env)?;
            }
        }
        self.add_aggregate(call, ty, order_by, node)
    }

    /// Binds a call with `WITHIN GROUP`. The last arguments of `call` are its sort keys, which have `directions`.
    pub(crate) fn ordered_set_call(
        &mut self,
        call: Call,
        ty: Type,
        directions: &[Direction],
        node: &FuncCall,
    ) -> Result<Expr> {
        let name = call.function.name;
        let (true, Some(key), [direction]) = (call.function.is_ordered_set, call.args.last(), directions) else {
            let message = format!("{name} is not an ordered-set aggregate, so it cannot have WITHIN GROUP");
            return Err(error!(WRONG_OBJECT_TYPE, "{message}"));
        };
        if node.over.is_some() {
            return Err(error!(FEATURE_NOT_SUPPORTED, "OVER is not supported for ordered-set aggregate {name}"));
        }
        let order_by = vec![(key.try_clone(self.env)?, *direction)];
        self.add_aggregate(call, ty, order_by, node)
    }

    /// Hands an aggregate to the query that it belongs to: the innermost one whose columns it uses.
    fn add_aggregate(
        &mut self,
        call: Call,
        ty: Type,
        order_by: Vec<(Expr, Direction)>,
        node: &FuncCall,
    ) -> Result<Expr> {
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
        let known = aggregates.iter().find(|(_, other)| *other == aggregate);
        let var = match known {
            Some((var, _)) if aggregate.exprs().all(is_repeatable) => *var,
            _ => {
                check_list_length(aggregates.len() + 1, "lists of aggregates")?;
                let var = self.vars.add(aggregate.call.function.name, ty);
                self.vars.set_domain(var, self.vars.result_domain(&aggregate.call));
                aggregates.push((var, aggregate));
                var
            }
        };
        Ok(self.reference(var, depth, node.location))
    }

    /// Adds the nodes for aggregation and `HAVING`, and rewrites the expressions that are evaluated after them.
    pub(super) fn plan_grouping(
        &mut self,
        input: Plan,
        clause: &GroupBy,
        mut having: Option<Expr>,
        targets: &mut [Target],
        level: &mut Level,
    ) -> Result<Plan> {
        let Deferred { aggregates, groupings, windows, sets } = &mut level.deferred;
        if !(aggregates.is_empty() && groupings.is_empty()) && level.items.iter().any(|item| item.is_working_table) {
            let message = "aggregate functions are not allowed in a recursive query's recursive term";
            return Err(error!(INVALID_RECURSION, "{message}"));
        }
        let input = plan_sets(input, take_needed(sets, free_vars(clause.keys.iter().map(|key| &targets[*key].expr))));
        let inputs: BTreeSet<Var> = input.output_vars().into_iter().collect();
        let mut projection = Projection::new(input);
        let number = (clause.sets.len() > 1).then(|| self.vars.add("grouping_set", Type::INT4));

        // A key that some sets lack gets a new variable, which is NULL in their groups.
        let (mut keys, mut sources, mut shared, mut copies) = (Vec::new(), Vec::new(), Vec::new(), BTreeMap::new());
        for (key, position) in clause.keys.iter().enumerate() {
            let Target { name, expr, .. } = &mut targets[*position];
            let source = projection.var_for(name, expr.try_clone(self.env)?, &mut self.vars);
            let is_shared = clause.sets.iter().all(|set| set.contains(&key));
            let var = if is_shared { source } else { self.vars.add_for(name, expr) };
            copies.entry(source).or_insert(var);
            shared.extend(is_shared.then_some(var));
            sources.push(source);
            keys.push((var, expr.try_clone(self.env)?));
            if number.is_some() {
                expr.kind = ExprKind::Var(var);
            }
        }
        let outputs: Vec<Var> = keys.iter().map(|(var, _)| *var).collect();
        let mut group_by: Vec<Var> = number.iter().chain(&outputs).copied().collect();

        let is_replaced = |position: usize| number.is_some() && clause.keys.contains(&position);
        let remaining = targets.iter_mut().enumerate().filter(|(position, _)| !is_replaced(*position));
        let later = (remaining.map(|(_, target)| &mut target.expr))
            .chain(&mut having)
            .chain(windows.iter_mut().flat_map(WindowGroup::exprs_mut))
            .chain(sets.iter_mut().flat_map(|(_, call)| &mut call.args));
        for expr in later {
            replace_keys(expr, &keys, self.env)?;
            if number.is_some() {
                replace_vars(expr, &copies);
            }
            for var in free_vars([&*expr]).intersection(&inputs) {
                self.env.check_canceled()?;
                if !group_by.contains(var) {
                    self.check_dependent(*var, expr, &shared, &level.items)?;
                    self.relations.functionally_dependent.insert(*var);
                    group_by.push(*var);
                }
            }
        }

        let mut calls = Vec::with_capacity(aggregates.len());
        let has_empty_set = number.is_some() && clause.sets.iter().any(BTreeSet::is_empty);
        let marker =
            has_empty_set.then(|| projection.var_for("is_row", Expr::constant(true, Type::BOOL), &mut self.vars));
        for (var, Aggregate { mut call, distinct, mut order_by, filter }) in aggregates.drain(..) {
            if let (true, [direct @ .., sorted], [(key, _)]) =
                (call.function.is_ordered_set, &mut call.args[..], &mut order_by[..])
            {
                for argument in direct {
                    replace_keys(argument, &keys, self.env)?;
                    replace_vars(argument, &copies);
                    for var in free_vars([&*argument]).intersection(&inputs).filter(|var| !outputs.contains(var)) {
                        self.check_dependent(*var, argument, &shared, &level.items)?;
                        self.relations.functionally_dependent.insert(*var);
                    }
                }
                // The value is computed once, and only for the rows that the filter accepts.
                let is_column = matches!(key.without_relabeling().kind, ExprKind::Var(_));
                if let Some(filter) = filter.clone().filter(|_| !is_column) {
                    let (branches, null) =
                        (vec![(filter, key.try_clone(self.env)?)], Expr::constant(Datum::Null, key.ty));
                    key.kind = ExprKind::Case { branches, otherwise: Box::new(null) };
                }
                key.kind = ExprKind::Var(projection.var_for("key", key.try_clone(self.env)?, &mut self.vars));
                sorted.clone_from(key);
            }
            let sort_key =
                |(key, direction): (_, Direction)| direction.key(projection.var_for("key", key, &mut self.vars));
            let order_by = order_by.into_iter().map(sort_key).collect();
            let mut call = AggregateCall { call, distinct, order_by, filter };
            if number.is_some() {
                self.compute_arguments(&mut call, marker, &mut projection);
            }
            calls.push((var, call));
        }
        let mut input = projection.into_plan();
        if let Some(number) = number {
            input = expand(input, &sources, &outputs, &clause.sets, number);
        }
        let mut values = Vec::with_capacity(groupings.len());
        for (var, call) in &*groupings {
            values.push((*var, self.grouping_value(call, &keys, &clause.sets, number)?));
        }
        Ok(compute(Plan::Aggregate { input: Box::new(input), group_by, aggregates: calls }, values).filter(having))
    }

    /// Checks that `var`, which `expr` uses, has one value in each group because its table's primary key is among
    /// `group_by`, the keys that all grouping sets have.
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
pub(super) fn check_grouping_key(deferred: &Deferred, key: &Expr) -> Result<()> {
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
    match keys.iter().find(|(_, key)| *key == *expr) {
        // A constant keeps its value even in a grouping set that lacks it as a key.
        Some(_) if free_vars([&*expr]).is_empty() && is_repeatable(expr) => {}
        Some((var, _)) => expr.kind = ExprKind::Var(*var),
        None => {
            replace_leading_key(expr, keys);
            expr.operands_mut().into_iter().try_for_each(|operand| replace_keys(operand, keys, env))?;
        }
    }
    Ok(())
}

/// Replaces the first operands of `AND` or `OR` if they make up a key, and are not valid otherwise. The grammar turns
/// `(a AND b) AND c` into one list, and that is how the definition of a view writes `x BETWEEN 1 AND 2 AND c`.
fn replace_leading_key(expr: &mut Expr, keys: &[(Var, Expr)]) {
    fn is_grouped(expr: &Expr, keys: &[(Var, Expr)]) -> bool {
        keys.iter().any(|(_, key)| key == expr)
            || (!matches!(expr.kind, ExprKind::Var(_)) && expr.operands().into_iter().all(|it| is_grouped(it, keys)))
    }
    let is_and = matches!(expr.kind, ExprKind::And(_));
    let (ExprKind::And(operands) | ExprKind::Or(operands)) = &mut expr.kind else { return };
    let candidates = keys.iter().filter_map(|(var, key)| match (&key.kind, is_and) {
        (ExprKind::And(parts), true) | (ExprKind::Or(parts), false) if operands.starts_with(parts) => {
            Some((parts.len(), *var))
        }
        _ => None,
    });
    let longest = candidates.max();
    if let Some((count, var)) = longest.filter(|(count, _)| !operands[..*count].iter().all(|it| is_grouped(it, keys))) {
        operands.splice(..count, [Expr::var(var, Type::BOOL)]);
    }
}
