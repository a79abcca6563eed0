//! Moves conditions towards the scans.
//!
//! The conditions of a group of inner joins end up in one filter above it, unless they concern only one of its inputs.
//! The join planner distributes them. A volatile condition never moves, because that would change how often it runs.
//! Only a leakproof condition moves into a `security_barrier` view. As in PostgreSQL, a condition without a subquery
//! also moves below a locking clause, so the rows that it rejects are not locked.

use std::collections::BTreeMap;

use super::equalities::implied_for_locks;
use super::leakproof::is_leakproof;
use super::{
    VarSet, apply_conditions, as_integer, as_var, for_each_subquery, has_subquery, is_volatile, outputs, take, uses_any,
};
use crate::context::Environment;
use crate::error::Result;
use crate::functions::Volatility;
use crate::plan::{Expr, ExprKind, Join, JoinKind, JoinMethod, Node, Plan, QuantifiedOp, SubqueryKind, Var, conjuncts};

/// Returns a plan that yields the rows of `plan` that satisfy `conditions`, none of which is volatile.
pub(super) fn push_down(mut plan: Plan, mut conditions: Vec<Expr>, env: &Environment) -> Result<Plan> {
    env.check_canceled()?;
    match plan {
        Plan::Filter { input, predicate } => {
            let (volatile, movable): (Vec<_>, _) = conjuncts([predicate]).into_iter().partition(is_volatile);
            if volatile.is_empty() {
                return push_down(*input, movable.into_iter().chain(conditions).collect(), env);
            }
            return finish(finish(push_down(*input, movable, env)?, volatile, env)?, conditions, env);
        }
        Plan::Join(join) => return push_into_join(*join, conditions, env),
        _ => {}
    }
    push_into_subqueries(&mut plan, env)?;
    let mut below = Vec::new();
    if matches!(plan, Plan::Barrier { .. }) {
        (below, conditions) = conditions.into_iter().partition(is_leakproof);
    } else if matches!(plan, Plan::Lock { .. }) {
        (conditions, below) = conditions.into_iter().partition(has_subquery);
    } else if let Some(blocked) = blocked_vars(&plan) {
        if let Plan::Compute { exprs, .. } = &plan
            && !conditions.is_empty()
        {
            let computed: BTreeMap<Var, &Expr> = exprs.iter().map(|(var, expr)| (*var, expr)).collect();
            conditions.iter_mut().for_each(|condition| inline_copies(condition, &computed));
        }
        (conditions, below) = conditions.into_iter().partition(|condition| uses_any(condition, &blocked));
    }
    // The conditions belong to the last input. The others are the bodies of CTEs, or there are no conditions.
    for input in plan.inputs_mut().into_iter().rev() {
        *input = push_down(take(input), std::mem::take(&mut below), env)?;
    }
    finish(plan, conditions, env)
}

fn push_into_subqueries(plan: &mut Plan, env: &Environment) -> Result<()> {
    for_each_subquery(plan, &mut |subquery| {
        *subquery = push_down(take(subquery), Vec::new(), env)?;
        Ok(())
    })
}

/// Returns the variables that a condition must not use if it is to move below `plan`, or `None` if none may move.
fn blocked_vars(plan: &Plan) -> Option<VarSet> {
    match plan {
        Plan::Compute { exprs, .. } if exprs.iter().any(|(_, expr)| is_volatile(expr)) => None,
        Plan::Aggregate { group_by, .. } if group_by.is_empty() => None,
        Plan::Compute { .. } | Plan::Aggregate { .. } | Plan::Sort { .. } | Plan::With { .. } => {
            Some(plan.produced_vars().into_iter().collect())
        }
        _ => None,
    }
}

/// Replaces the variables that only copy another one.
fn inline_copies(expr: &mut Expr, computed: &BTreeMap<Var, &Expr>) {
    if let ExprKind::Var(var) = expr.kind
        && let Some(source) = computed.get(&var)
        && matches!(source.kind, ExprKind::Var(_))
    {
        expr.kind = source.kind.clone();
    }
    expr.operands_mut().into_iter().for_each(|operand| inline_copies(operand, computed));
}

fn push_into_join(mut join: Join, conditions: Vec<Expr>, env: &Environment) -> Result<Plan> {
    let (left_vars, right_vars) = (outputs(&join.left), outputs(&join.right));
    if join.kind == JoinKind::Left && conditions.iter().any(|condition| rejects_null(condition, &right_vars)) {
        join.kind = JoinKind::Inner;
    }
    let (mut left, mut right, mut above) = (Vec::new(), Vec::new(), Vec::new());
    let (mut on, movable): (Vec<_>, Vec<_>) = conjuncts(join.condition.take()).into_iter().partition(is_volatile);
    let mut conditions = conditions;
    for condition in movable {
        match join.kind {
            JoinKind::Inner => conditions.push(condition),
            JoinKind::Left | JoinKind::Semi | JoinKind::Anti if !uses_any(&condition, &left_vars) => {
                right.push(condition)
            }
            _ => on.push(condition),
        }
    }
    for condition in conditions {
        match join.kind {
            JoinKind::Full => above.push(condition),
            _ if !uses_any(&condition, &right_vars) => left.push(condition),
            JoinKind::Inner if !uses_any(&condition, &left_vars) => right.push(condition),
            _ => above.push(condition),
        }
    }
    if join.kind != JoinKind::Full {
        let is_inner = join.kind == JoinKind::Inner;
        let known = || left.iter().chain(&right).chain(&on).chain(above.iter().filter(|_| is_inner));
        let for_left = if is_inner { implied_for_locks(&join.left, &join.right, known()) } else { Vec::new() };
        let for_right = implied_for_locks(&join.right, &join.left, known());
        left.extend(for_left);
        right.extend(for_right);
    }
    let (left, right) = (push_down(join.left, left, env)?, push_down(join.right, right, env)?);
    let mut plan = Plan::Join(Box::new(Join { left, right, condition: Expr::and(on), ..join }));
    push_into_subqueries(&mut plan, env)?;
    finish(plan, above, env)
}

/// Returns whether `condition` cannot be true when all of `vars` are NULL. It then removes the rows that an outer join
/// adds, so an inner join has the same result, and that can start with either side.
fn rejects_null(condition: &Expr, vars: &VarSet) -> bool {
    let is_null = |expr: &Expr| as_var(expr).is_some_and(|var| vars.contains(&var));
    match &condition.kind {
        ExprKind::Compare { left, right, .. } => is_null(left) || is_null(right),
        ExprKind::Quantified { op: QuantifiedOp::Compare(_), all: false, left, .. } => is_null(left),
        _ => is_null(condition),
    }
}

/// Applies conditions that cannot move below `plan`, whose own conditions have been moved.
fn finish(plan: Plan, conditions: Vec<Expr>, env: &Environment) -> Result<Plan> {
    let (mut rest, mut joins) = (Vec::new(), Vec::new());
    for condition in conditions {
        env.check_canceled()?;
        match semi_join(&condition, &plan) {
            Some(join) => joins.push(join),
            None => rest.push(condition),
        }
    }
    let is_filtered = !rest.is_empty();
    let mut plan = apply_conditions(plan, rest);
    if is_filtered {
        push_into_subqueries(&mut plan, env)?;
    }
    for (join, mut own) in joins {
        own.extend(implied_for_locks(&join.right, &plan, join.condition.iter()));
        let right = push_down(join.right, own, env)?;
        plan = Plan::Join(Box::new(Join { left: plan, right, ..join }));
    }
    Ok(plan)
}

/// Converts `EXISTS`, `NOT EXISTS` or `IN` into a join whose left side is still to be set. That is possible if only the
/// subquery's own filter refers to `outer`. `NOT IN` is not converted, because a NULL makes its result unknown.
/// Also returns the conditions that are still to be applied to the right side.
fn semi_join(condition: &Expr, outer: &Plan) -> Option<(Join, Vec<Expr>)> {
    let (kind, subquery) = match &condition.kind {
        ExprKind::Subquery(subquery) => (JoinKind::Semi, subquery),
        ExprKind::Not(operand) => match &operand.kind {
            ExprKind::Subquery(subquery) if subquery.kind == SubqueryKind::Exists => (JoinKind::Anti, subquery),
            _ => return None,
        },
        _ => return None,
    };
    let outer_vars = outputs(outer);
    let is_correlated = |plan: &Plan| !Node::Plan(plan).free_vars().is_disjoint(&outer_vars);
    // The input of a join runs again whenever the join is restarted. It may lock its rows again, but must not call a
    // function such as `random` again.
    let is_volatile_call = |node| matches!(node, Node::Expr(Expr { kind: ExprKind::Call(call), .. }) if call.function.volatility == Volatility::Volatile);
    if is_volatile(condition) || Node::Plan(&subquery.plan).descendants().any(is_volatile_call) {
        return None;
    }
    let (right, on) = match &subquery.kind {
        SubqueryKind::Any(test) if !is_correlated(&subquery.plan) => (&subquery.plan, vec![test.clone()]),
        SubqueryKind::Exists if is_correlated(&subquery.plan) => {
            let Plan::Filter { input, predicate } = existence_test(&subquery.plan) else { return None };
            (&**input, conjuncts([predicate.clone()]))
        }
        _ => return None,
    };
    if is_correlated(right) || on.iter().any(has_subquery) {
        return None;
    }
    let (on, own): (Vec<_>, _) = on.into_iter().partition(|condition| uses_any(condition, &outer_vars));
    let (left, right) = (Plan::one_row(), right.clone());
    Some((Join { kind, left, right, condition: Expr::and(on), method: JoinMethod::NestedLoop }, own))
}

/// Skips the nodes at the top of `plan` that do not affect whether it has a row. ORMs add `LIMIT 1` inside `EXISTS`.
fn existence_test(plan: &Plan) -> &Plan {
    match plan {
        Plan::Compute { input, .. } | Plan::Sort { input, .. } | Plan::Distinct { input, .. } => existence_test(input),
        Plan::Limit { input, offset: None, count: Some(count), .. } if as_integer(count) > Some(0) => {
            existence_test(input)
        }
        plan => plan,
    }
}
