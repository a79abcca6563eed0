//! Replaces a correlated subquery in an expression with a join, if that is cheaper than running it for each row.
//!
//! A subquery that begins with a search in an index can become the right side of a lookup join as it is. Besides,
//! `summary` expresses the subquery through aggregates over matching rows. There are three ways to compute those:
//!
//! 1. If at most one row can match, a plain left join finds it.
//! 2. If the rows match by equalities, they are aggregated by those keys first and joined afterwards (Kim, 1982). An
//!    outer row without a group then needs a `count` of 0 instead of NULL.
//! 3. Otherwise, or if that is cheaper, the outer rows are numbered, joined, and grouped by their number (Dayal, 1987).
//!    That works for any condition, and can use batches of index lookups.
//!
//! Their result is still computed in the place of the subquery, so an error in it occurs only where it did before.
//! If a subquery in a branch of an `OR` or a `CASE` could fail, only the rows that take that branch are matched.
//! Below a `Lock`, a recheck must run the subqueries for the new version of a row, so a filter also keeps its original
//! form.

mod functions;
mod summary;

use flotilla_sql_functions::functions::Volatility;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Type;

use self::functions::FIRST;
use self::summary::{Summary, bind, case, is_null};
use super::access::Order;
use super::physical::{Needs, Planner, as_scan};
use super::rewrite::{copy_subquery, is_safe, is_safe_subquery, preserves_equality, rejects_null};
use super::{
    VarSet, as_var, equated, has_effects, has_subquery, is_single_row, is_volatile, outputs, plans_in, take, uses_any,
    visit_subqueries,
};
use crate::plan::{
    Action, AggregateCall, Expr, ExprKind, Frame, FrameBound, FrameUnit, Join, JoinKind, JoinMethod, Node, Plan,
    SortKey, SubqueryKind, Var, Window,
};

/// Maximum number of [`Outer::guards`] that are used, and the maximum size of each in bytes.
const GUARDS_MAX: usize = 16;
const GUARD_BYTES_MAX: usize = 8 << 10;

/// The outer side of the subqueries of a node, which is that node's input.
struct Outer {
    /// A finished plan.
    plan: Plan,
    /// The variables that get their values only after the input.
    later: VarSet,
    needs: Needs,
    has_joins: bool,
    /// The conditions under which a row evaluates the current expression, in the order in which it tests them. `None`
    /// stands for one that cannot be copied.
    guards: Vec<Option<Expr>>,
}

impl Outer {
    /// Adds the guard `test(operand)`.
    fn push_guard(&mut self, operand: &Expr, test: impl FnOnce(Expr) -> Expr) {
        let can_copy = self.guards.len() < GUARDS_MAX
            && Node::Expr(operand).size_bytes() <= GUARD_BYTES_MAX
            && !has_subquery(operand)
            && !is_volatile(operand);
        self.guards.push(can_copy.then(|| test(operand.clone())));
    }

    /// Returns the conjunction of the guards, if there are some and a join can evaluate them.
    fn guard(&self) -> Option<Expr> {
        let guards = self.guards.iter().cloned().collect::<Option<Vec<Expr>>>()?;
        Expr::and(guards).filter(|guard| !uses_any(guard, &self.later))
    }
}

/// How the operands of an expression decide whether the next one is evaluated.
#[derive(Clone, Copy)]
enum Branching {
    /// `AND` stops at false, and `OR` at true.
    StopsAt(bool),
    Coalesce,
    Case,
}

/// A plan that yields the outer rows with further variables, and the value of a subquery in terms of those.
struct Replacement {
    plan: Plan,
    value: Expr,
}

impl Planner<'_> {
    /// Plans the subqueries of a node whose inputs are finished.
    pub(super) fn finish_node(&self, mut plan: Plan, needs: Needs) -> Result<Plan> {
        if !self.may_decorrelate(&plan, needs) {
            return self.plan_subqueries(plan);
        }
        let later = plan.produced_vars().into_iter().collect();
        let input = take(plan.inputs_mut().remove(0));
        let mut outer = Outer { plan: input, later, needs, has_joins: false, guards: Vec::new() };
        let original = match &plan {
            Plan::Filter { predicate, .. } if self.rewriter().is_rechecked => Some(predicate.clone()),
            _ => None,
        };
        if matches!(&plan, Plan::Aggregate { aggregates, .. } if aggregates.iter().any(|(_, it)| it.filter.is_some())) {
            outer.guards.push(None);
        }
        for expr in plan.exprs_mut() {
            self.visit(expr, &mut outer)?;
        }
        *plan.inputs_mut().remove(0) = outer.plan;
        if let (Plan::Filter { predicate, .. }, Some(mut original)) = (&mut plan, original.filter(|_| outer.has_joins))
        {
            visit_subqueries(&mut original, &mut |subquery| self.plan_subquery(subquery))?;
            let (value, original) = (Box::new(predicate.clone()), Box::new(original));
            predicate.kind = ExprKind::Decorrelated { value, original };
        }
        Ok(plan)
    }

    fn may_decorrelate(&self, plan: &Plan, needs: Needs) -> bool {
        let (input, reads_all) = match plan {
            Plan::Filter { input, .. } | Plan::Compute { input, .. } => (&**input, false),
            Plan::Aggregate { input, .. } => (&**input, true),
            Plan::Modify(modify) if matches!(modify.action, Action::Update { .. }) => (&modify.input, true),
            _ => return false,
        };
        // A join may read its input ahead, which must neither lock more rows nor run into an endless recursion.
        let is_endless = |plan: &Plan| matches!(plan, Plan::CteScan { .. } | Plan::Recursive(_));
        let is_lazy = || has_effects(input) || (needs.limit.is_some() && plans_in(input).any(is_endless));
        let can_recheck = || match plan {
            Plan::Filter { predicate, .. } => Node::Expr(predicate).volatility() != Volatility::Volatile,
            _ => false,
        };
        plan.exprs().into_iter().any(has_subquery)
            && (!self.rewriter().is_rechecked || can_recheck())
            && !is_single_row(input)
            && (reads_all || !is_lazy())
    }

    /// Plans the subqueries in `expr`.
    fn visit(&self, expr: &mut Expr, outer: &mut Outer) -> Result<()> {
        if !has_subquery(expr) {
            return Ok(());
        }
        let depth = outer.guards.len();
        let branching = match &expr.kind {
            ExprKind::And(_) => Some(Branching::StopsAt(false)),
            ExprKind::Or(_) => Some(Branching::StopsAt(true)),
            ExprKind::Coalesce(_) => Some(Branching::Coalesce),
            ExprKind::Case { .. } => Some(Branching::Case),
            ExprKind::Subquery(subquery) => {
                outer.later.extend(subquery.plan.output_vars());
                // The test of an `ANY` runs only if the subquery has rows.
                outer.guards.push(None);
                None
            }
            ExprKind::Let { var, .. } => {
                outer.later.insert(*var);
                None
            }
            _ => None,
        };
        for (position, operand) in expr.operands_mut().into_iter().enumerate() {
            self.visit(operand, outer)?;
            match branching {
                None => {}
                Some(Branching::StopsAt(value)) => outer.push_guard(operand, |it| is_not(it, value)),
                Some(Branching::Coalesce) => outer.push_guard(operand, is_null),
                // A result needs its condition to be true, and the later branches need the opposite.
                Some(Branching::Case) if position % 2 == 1 => {
                    let is_taken = outer.guards.pop().flatten();
                    outer.guards.push(is_taken.map(Expr::negate));
                }
                Some(Branching::Case) => outer.push_guard(operand, |it| is_not(it, true).negate()),
            }
        }
        outer.guards.truncate(depth);
        let is_conditional = depth > 0;
        let is_candidate = self.is_candidate(expr, outer);
        let ExprKind::Subquery(subquery) = &mut expr.kind else { return Ok(()) };
        if !is_candidate {
            return self.plan_subquery(&mut subquery.plan);
        }
        // A recheck runs the original while the join keeps its next row in the slots, so they share no variable.
        let copy = copy_subquery(subquery, &mut self.vars.borrow_mut());
        let summary = self.summarize(&copy, &outputs(&outer.plan), is_conditional, outer.guard())?;
        self.plan_subquery(&mut subquery.plan)?;

        let (rows, limit) = (self.estimator.estimate(&outer.plan)?, outer.needs.limit);
        let cost = self.estimator.subquery_cost(&subquery.kind, &subquery.plan)?;
        let risk = self.estimator.repeat_risk(&subquery.plan);
        let mut replacements = Vec::new();
        if let Some(summary) = summary {
            let is_exists = matches!(subquery.kind, SubqueryKind::Exists);
            replacements.extend(self.replacements(summary, is_exists, outer)?.into_iter().map(|it| (it, 0.0)));
        }
        if !is_conditional || is_safe_subquery(subquery) {
            replacements.extend(self.batched(expr, outer).map(|it| (it, risk)));
        }
        // One more run is counted, because this way suffers most if there are more outer rows than estimated.
        let (mut least, mut best) = (rows.for_each_row(cost, rows.rows).cost_of_first(limit) + cost + risk, None);
        for (replacement, risk) in replacements {
            let cost = self.estimator.estimate(&replacement.plan)?.cost_of_first(limit) + risk;
            if cost < least {
                (least, best) = (cost, Some(replacement));
            }
        }
        if let Some(Replacement { plan, value }) = best {
            (outer.plan, outer.has_joins, expr.kind) = (plan, true, value.kind);
        }
        Ok(())
    }

    /// Returns whether `expr` is an unfinished subquery that may become a join with `outer`.
    fn is_candidate(&self, expr: &Expr, outer: &Outer) -> bool {
        let ExprKind::Subquery(subquery) = &expr.kind else { return false };
        let outer_vars = outputs(&outer.plan);
        // A condition may have been copied with the variables of its subquery. Each replacement copies both plans.
        !Node::Plan(&subquery.plan).free_vars().is_disjoint(&outer_vars)
            && !uses_any(expr, &outer.later)
            && !plans_in(&subquery.plan).flat_map(Plan::produced_vars).any(|var| outer_vars.contains(&var))
            && Node::Expr(expr).volatility() != Volatility::Volatile
            && [&subquery.plan, &subquery.plan, &outer.plan, &outer.plan].into_iter().all(|it| self.spend_on_copy(it))
    }

    /// Returns a lookup join whose right side computes the finished subquery `expr`, if that has a leading scan.
    fn batched(&self, expr: &Expr, outer: &Outer) -> Option<Replacement> {
        let var = self.vars.borrow_mut().add("subquery", expr.ty);
        let right =
            Plan::Compute { input: Box::new(Plan::one_row()), exprs: vec![(var, expr.try_clone(self.env).ok()?)] };
        self.prefetch_saving(&right, &outputs(&outer.plan))?;
        let left = outer.plan.try_clone(self.env).ok()?;
        let join = Join { kind: JoinKind::Inner, left, right, condition: None, method: JoinMethod::Lookup };
        Some(Replacement { plan: Plan::Join(Box::new(join)), value: Expr::var(var, expr.ty) })
    }

    fn replacements(&self, summary: Summary, is_exists: bool, outer: &Outer) -> Result<Vec<Replacement>> {
        if self.has_one_match(&summary)? {
            return Ok(vec![self.plain_join(summary, outer)?]);
        }
        let mut replacements = Vec::from_iter(self.aggregate_then_join(&summary, outer)?);
        // `EXISTS` needs one match. Counting all of them is quadratic if the keys repeat more than estimated.
        if !is_exists || replacements.is_empty() {
            replacements.push(self.join_then_aggregate(summary, outer)?);
        }
        Ok(replacements)
    }

    /// Returns whether an outer row matches at most one row, from which the aggregates follow directly.
    fn has_one_match(&self, summary: &Summary) -> Result<bool> {
        let is_simple = |call: &AggregateCall| is_first(call) || (is_count(call) && call.call.args.is_empty());
        let are_simple = summary.aggregates.iter().all(|(_, call)| is_simple(call) && call.filter.is_none());
        let Some((scan, own)) = as_scan(&summary.source, self.env).filter(|_| are_simple) else { return Ok(false) };
        Ok(self.access_path(scan, &[&summary.on[..], &own].concat(), Order::default())?.is_one_row)
    }

    fn plain_join(&self, mut summary: Summary, outer: &Outer) -> Result<Replacement> {
        let has_match = self.match_test(&mut summary);
        let mut value = summary.result;
        for (var, aggregate) in summary.aggregates {
            if is_first(&aggregate) {
                unbind(&mut value, var);
            } else {
                let count = case(vec![(has_match.clone(), Expr::constant(1_i64, Type::INT8))], Type::INT8);
                value = bind(var, or_zero(count), value);
            }
        }
        Ok(Replacement { plan: self.join_in_order(outer, summary.source, summary.on)?, value })
    }

    /// Returns `None` unless the rows match by equal keys. This also aggregates the groups that no outer row needs, so
    /// the aggregates and their arguments must not be able to fail.
    fn aggregate_then_join(&self, summary: &Summary, outer: &Outer) -> Result<Option<Replacement>> {
        let (inner_vars, outer_vars) = (outputs(&summary.source), outputs(&outer.plan));
        let operands = summary.on.iter().flat_map(equated).filter(|(_, other)| !uses_any(other, &inner_vars));
        let keys: VarSet = operands.filter_map(|(key, _)| as_var(key)).filter(|var| inner_vars.contains(var)).collect();
        let others = &inner_vars - &keys;
        if summary.on.iter().any(|condition| uses_any(condition, &others) || !is_safe_on(condition, &keys))
            || summary.aggregated_exprs().any(|expr| uses_any(expr, &outer_vars) || !is_safe(expr))
            || summary.has_fallible_aggregate()
        {
            return Ok(None);
        }
        let (mut aggregates, mut value) = (summary.aggregates.clone(), summary.result.clone());
        for (var, _) in aggregates.iter_mut().filter(|(_, aggregate)| is_count(aggregate)) {
            let count = std::mem::replace(var, self.var_like(*var));
            value = bind(count, or_zero(self.var_expr(*var)), value);
        }
        let (input, group_by) = (Box::new(summary.source.try_clone(self.env)?), keys.into_iter().collect());
        let groups = Plan::Aggregate { input, group_by, aggregates };
        Ok(Some(Replacement { plan: self.join_in_order(outer, groups, summary.on.clone())?, value }))
    }

    fn join_then_aggregate(&self, mut summary: Summary, outer: &Outer) -> Result<Replacement> {
        let has_match = self.match_test(&mut summary);
        let Summary { source, on, mut aggregates, result } = summary;
        for (_, aggregate) in &mut aggregates {
            // Unlike `AND`, this does not evaluate the filter for the NULLs of an outer row without a match.
            let filter = aggregate.filter.take().map(|filter| case(vec![(has_match.clone(), filter)], Type::BOOL));
            aggregate.filter = Some(filter.unwrap_or_else(|| has_match.clone()));
        }
        let (numbered, number) = self.numbered(outer.plan.try_clone(self.env)?)?;
        let group_by = std::iter::once(number).chain(outputs(&outer.plan)).collect();
        let input = Box::new(self.left_join(numbered, source, on, None)?);
        let plan = Plan::Aggregate { input, group_by, aggregates };
        Ok(Replacement { plan: if outer.needs.keeps_order { sorted_by(plan, number) } else { plan }, value: result })
    }

    /// Returns a condition that says whether the left join with the source of `summary` has found a row.
    fn match_test(&self, summary: &mut Summary) -> Expr {
        let is_compared = |var: &Var| summary.on.iter().any(|condition| rejects_null(condition, &VarSet::from([*var])));
        let var = summary.source.output_vars().into_iter().find(is_compared).unwrap_or_else(|| {
            let var = self.vars.borrow_mut().add("matched", Type::BOOL);
            let exprs = vec![(var, Expr::constant(true, Type::BOOL))];
            summary.source = Plan::Compute { input: Box::new(take(&mut summary.source)), exprs };
            var
        });
        is_null(self.var_expr(var)).negate()
    }

    /// Returns the left join of the outer rows with `right`, in their order if that is needed.
    fn join_in_order(&self, outer: &Outer, right: Plan, on: Vec<Expr>) -> Result<Plan> {
        let mut plan = self.left_join(outer.plan.try_clone(self.env)?, right, on, outer.needs.limit)?;
        if let Plan::Join(join) = &mut plan
            && matches!(join.method, JoinMethod::Hash { .. })
            && outer.needs.keeps_order
        {
            let (numbered, number) = self.numbered(take(&mut join.left))?;
            join.left = numbered;
            return Ok(sorted_by(plan, number));
        }
        Ok(plan)
    }

    /// Adds a variable with the number of each row.
    fn numbered(&self, input: Plan) -> Result<(Plan, Var)> {
        let call = self.counter("row_number", None)?;
        let frame = Frame { unit: FrameUnit::Rows, start: FrameBound::Unbounded, end: FrameBound::CurrentRow };
        let (number, calls) = (call.0, vec![call]);
        let window = Window { input, partition_by: Vec::new(), order_by: Vec::new(), frame, calls };
        Ok((Plan::Window(Box::new(window)), number))
    }
}

/// Returns whether `condition` has one result for all rows of a group by `keys`. A cast to text, for example, tells 1.0
/// from 1.00.
fn is_safe_on(condition: &Expr, keys: &VarSet) -> bool {
    let is_key_test = |(key, other): (&Expr, &Expr)| as_var(key).is_some() && !uses_any(other, keys);
    !uses_any(condition, keys)
        || (is_safe(condition) && preserves_equality(condition))
        || equated(condition).any(is_key_test)
}

fn is_first(aggregate: &AggregateCall) -> bool {
    aggregate.call.function.name == FIRST.name
}

/// Returns whether the aggregate is 0 for no rows. All others are NULL then.
fn is_count(aggregate: &AggregateCall) -> bool {
    aggregate.call.function.name.ends_with("count")
}

/// Returns `operand IS NOT TRUE` or `operand IS NOT FALSE`.
fn is_not(operand: Expr, value: bool) -> Expr {
    let (left, right) = (Box::new(operand), Box::new(Expr::constant(value, Type::BOOL)));
    Expr::new(ExprKind::IsDistinct { left, right }, Type::BOOL)
}

fn or_zero(count: Expr) -> Expr {
    Expr::new(ExprKind::Coalesce(vec![count, Expr::constant(0_i64, Type::INT8)]), Type::INT8)
}

fn sorted_by(plan: Plan, var: Var) -> Plan {
    Plan::Sort { input: Box::new(plan), keys: vec![SortKey { var, descending: false, nulls_first: false }] }
}

/// Removes the `Let` that gives a variable of the source the value of its aggregate `first`, so that `expr` reads the
/// variable itself. A variable that is bound anywhere in an expression does not count as free in it.
fn unbind(expr: &mut Expr, first: Var) {
    if let ExprKind::Let { value, body, .. } = &expr.kind
        && as_var(value) == Some(first)
    {
        *expr = Expr::clone(body);
    } else {
        expr.operands_mut().into_iter().for_each(|operand| unbind(operand, first));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variables_of_a_single_match_are_free_in_its_value() {
        let [a, b, first_a, first_b] = [0, 1, 2, 3].map(Var);
        let var = |var| Expr::var(var, Type::BOOL);
        let mut value = bind(a, var(first_a), bind(b, var(first_b), case(vec![(var(a), var(b))], Type::BOOL)));
        unbind(&mut value, first_b);
        unbind(&mut value, first_a);
        assert_eq!(Node::Expr(&value).free_vars(), VarSet::from([a, b]));
    }
}
