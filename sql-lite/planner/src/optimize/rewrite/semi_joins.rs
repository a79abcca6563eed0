//! Turns the conditions `EXISTS`, `NOT EXISTS`, `IN` and `NOT IN` into semi joins and anti joins.
//!
//! That is always done if it is possible. The join planner can still run the right side for each left row.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::Volatility;
use flotilla_sql_types::value::Type;

use super::Rewriter;
use super::disjunctions::factored;
use super::leakproof::{is_safe, is_safe_subquery};
use super::pushdown::rejects_null;
use crate::optimize::{
    VarSet, as_integer, as_var, equated, has_effects, has_subquery, is_volatile, outputs, parts, take, uses_any,
};
use crate::plan::{Comparison, Expr, ExprKind, Join, JoinKind, JoinMethod, Node, Plan, SubqueryKind, Var, conjuncts};

/// Maximum number of conditions of one filter that [`join_nested`] converts. Each makes the plan one level deeper.
const NESTED_MAX: usize = 4;

impl Rewriter<'_> {
    /// Converts a condition on the rows of `outer` into a join whose left side is still to be set.
    pub(super) fn semi_join(self, condition: &Expr, outer: &Plan) -> Option<Join> {
        let (kind, operand) = match &condition.kind {
            ExprKind::Not(operand) => (JoinKind::Anti, &**operand),
            _ => (JoinKind::Semi, condition),
        };
        let ExprKind::Subquery(subquery) = &operand.kind else { return None };
        // The input of a join runs again whenever the join is restarted. It may lock its rows again, but must not call
        // a function such as `random` again.
        if is_volatile(condition) || Node::Plan(&subquery.plan).descendants().any(is_volatile_call) {
            return None;
        }
        let outer_vars = outputs(outer);
        let depends = |plan: &Plan| !Node::Plan(plan).free_vars().is_disjoint(&outer_vars);
        let is_correlated = depends(&subquery.plan);
        let (mut right, test) = match &subquery.kind {
            SubqueryKind::Exists if is_correlated => (existence_test(&subquery.plan).try_clone(self.env).ok()?, None),
            SubqueryKind::Any(test) if has_subquery(test) => return None,
            SubqueryKind::Any(_) if self.is_rechecked && (is_correlated || kind == JoinKind::Anti) => return None,
            SubqueryKind::Any(test) => (subquery.plan.try_clone(self.env).ok()?, Some(test)),
            _ => return None,
        };
        let mut on = Vec::new();
        if is_correlated {
            if !self.is_rechecked {
                join_nested(&mut right, &outer_vars, self.env);
            }
            pull_up(&mut right, &|condition| uses_any(condition, &outer_vars), &mut on, self.env);
            if depends(&right) {
                return None;
            }
        }
        match test {
            None => {}
            Some(test) if kind == JoinKind::Semi || is_never_null(test, outer, &right) => on.push(simplified(test)),
            // `NOT IN` is true only if the test is false for every row, so NULL counts as a match.
            Some(test) if is_correlated => {
                let (left, right) = (Box::new(test.clone()), Box::new(Expr::constant(false, Type::BOOL)));
                on.push(Expr::new(ExprKind::IsDistinct { left, right }, Type::BOOL));
            }
            // The executor hashes such a subquery.
            Some(_) => return None,
        }
        Some(join(kind, right, Expr::and(on)))
    }
}

/// Turns `EXISTS (... WHERE p AND q)` into the conditions `EXISTS (... WHERE p)` and `q`, if `q` is a subquery that
/// refers only to rows further out. Each can then become a join.
pub(super) fn split_nested(mut condition: Expr) -> Vec<Expr> {
    fn extract(plan: &mut Plan) -> Vec<Expr> {
        let Plan::Filter { input, predicate } = plan else {
            return plan.inputs_mut().pop().map(extract).unwrap_or_default();
        };
        let own = outputs(input);
        let moves = |part: &Expr| {
            let operand = if let ExprKind::Not(operand) = &part.kind { &**operand } else { part };
            matches!(&operand.kind, ExprKind::Subquery(it) if it.is_correlated() && is_safe_subquery(it))
                && !uses_any(part, &own)
        };
        let all = conjuncts([std::mem::replace(predicate, Expr::constant(true, Type::BOOL))]);
        let (moved, rest): (Vec<_>, Vec<_>) = all.into_iter().flat_map(split_nested).partition(moves);
        *plan = take(input).filter(Expr::and(rest));
        moved
    }
    let mut conditions = Vec::new();
    if let ExprKind::Subquery(subquery) = &mut condition.kind
        && matches!(subquery.kind, SubqueryKind::Exists)
        && matches!(existence_test(&subquery.plan), Plan::Filter { predicate, .. } if has_subquery(predicate))
        && !has_effects(&subquery.plan)
    {
        conditions = extract(&mut subquery.plan);
    }
    conditions.push(condition);
    conditions
}

/// Turns the `EXISTS` conditions at the top of `plan` into inner joins, if they refer both to its rows and to
/// `outer_vars`, so that [`pull_up`] reaches their conditions. That repeats rows, which a semi join ignores.
fn join_nested(plan: &mut Plan, outer_vars: &VarSet, env: &Environment) {
    match plan {
        Plan::Compute { input, .. } => join_nested(input, outer_vars, env),
        Plan::Filter { input, predicate } if has_subquery(predicate) => {
            let (own, mut rest, mut joins) = (outputs(input), Vec::new(), 0);
            for condition in conjuncts([std::mem::replace(predicate, Expr::constant(true, Type::BOOL))]) {
                let is_joined = joins < NESTED_MAX && uses_any(&condition, outer_vars) && uses_any(&condition, &own);
                match &condition.kind {
                    ExprKind::Subquery(nested) if is_joined && matches!(nested.kind, SubqueryKind::Exists) => {
                        let Ok(mut right) = existence_test(&nested.plan).try_clone(env) else {
                            rest.push(condition);
                            continue;
                        };
                        join_nested(&mut right, outer_vars, env);
                        let left = take(input);
                        **input = Plan::Join(Box::new(Join { left, ..join(JoinKind::Inner, right, None) }));
                        joins += 1;
                    }
                    _ => rest.push(condition),
                }
            }
            *plan = take(input).filter(Expr::and(rest));
        }
        _ => {}
    }
}

fn join(kind: JoinKind, right: Plan, condition: Option<Expr>) -> Join {
    Join { kind, left: Plan::one_row(), right, condition, method: JoinMethod::NestedLoop }
}

fn is_volatile_call(node: Node<'_>) -> bool {
    let Node::Expr(Expr { kind: ExprKind::Call(call), .. }) = node else { return false };
    call.function.volatility == Volatility::Volatile
}

/// Turns `NOT (a <> b)`, which is the test of `<> ALL`, into an equality.
fn simplified(test: &Expr) -> Expr {
    if let ExprKind::Not(operand) = &test.kind
        && let ExprKind::Compare { op: Comparison::NotEqual, left, right } = &operand.kind
    {
        return Expr::compare(Comparison::Equal, (**left).clone(), (**right).clone());
    }
    test.clone()
}

/// Returns true only if `test` is true or false for every pair of rows of `outer` and `inner`.
fn is_never_null(test: &Expr, outer: &Plan, inner: &Plan) -> bool {
    let is_set = |operand: &Expr| as_var(operand).is_some_and(|var| is_not_null(outer, var) || is_not_null(inner, var));
    match &test.kind {
        ExprKind::Compare { left, right, .. } => is_set(left) && is_set(right),
        ExprKind::Not(operand) => is_never_null(operand, outer, inner),
        ExprKind::And(args) => args.iter().all(|arg| is_never_null(arg, outer, inner)),
        _ => false,
    }
}

/// Returns true only if `var` is NULL in no row of `plan`.
fn is_not_null(plan: &Plan, var: Var) -> bool {
    match plan {
        Plan::Scan(scan) => scan.columns.iter().any(|(at, own)| *own == var && scan.table.columns[*at].is_never_null()),
        Plan::Filter { input, predicate } => {
            let vars = VarSet::from([var]);
            parts(predicate).into_iter().any(|part| rejects_null(part, &vars)) || is_not_null(input, var)
        }
        Plan::Join(join) if join.kind != JoinKind::Full => {
            is_not_null(&join.left, var) || (join.kind == JoinKind::Inner && is_not_null(&join.right, var))
        }
        Plan::Compute { input, .. }
        | Plan::Aggregate { input, .. }
        | Plan::Distinct { input, .. }
        | Plan::Sort { input, .. }
        | Plan::Limit { input, .. } => is_not_null(input, var),
        _ => false,
    }
}

/// Moves the conditions for which `is_pulled` holds from `plan` to `pulled`, as far as they can be applied to its rows
/// afterwards with the same result. Conditions with subqueries stay. `plan` must have no volatile expressions.
pub(crate) fn pull_up(plan: &mut Plan, is_pulled: &dyn Fn(&Expr) -> bool, pulled: &mut Vec<Expr>, env: &Environment) {
    let remaining = |condition: Option<Expr>, pulled: &mut Vec<Expr>| {
        let mut conditions = factored(condition);
        pulled.extend(conditions.extract_if(.., |condition| !has_subquery(condition) && is_pulled(condition)));
        Expr::and(conditions)
    };
    match plan {
        Plan::Filter { input, predicate } => {
            pull_up(input, is_pulled, pulled, env);
            let predicate = remaining(Some(std::mem::replace(predicate, Expr::constant(true, Type::BOOL))), pulled);
            *plan = take(input).filter(predicate);
        }
        // The expressions are then computed for more rows.
        Plan::Compute { input, exprs } if exprs.iter().all(|(_, expr)| is_safe(expr)) => {
            pull_up(input, is_pulled, pulled, env);
        }
        Plan::Distinct { input, on } => pull_through_groups(input, on, is_pulled, pulled, env),
        // An aggregation without keys has a row even if its input has none. One that collects values, and so has no
        // stages, could fail for a group that is not needed.
        Plan::Aggregate { input, group_by, aggregates }
            if !group_by.is_empty()
                && aggregates.iter().all(|(_, it)| it.call.function.stages.is_some())
                && aggregates.iter().all(|(_, it)| it.call.args.iter().chain(&it.filter).all(is_safe)) =>
        {
            pull_through_groups(input, group_by, is_pulled, pulled, env);
        }
        Plan::Join(join) if join.kind != JoinKind::Full => {
            pull_up(&mut join.left, is_pulled, pulled, env);
            if join.kind == JoinKind::Inner {
                pull_up(&mut join.right, is_pulled, pulled, env);
                join.condition = remaining(join.condition.take(), pulled);
            }
        }
        _ => {}
    }
}

/// Calls [`pull_up`] for the input of a node that groups by `keys`. That is possible if the conditions use the rows
/// only to equate their variables with other values. Those variables become further keys (Kim, 1982).
fn pull_through_groups(
    input: &mut Plan,
    keys: &mut Vec<Var>,
    is_pulled: &dyn Fn(&Expr) -> bool,
    pulled: &mut Vec<Expr>,
    env: &Environment,
) {
    let Ok(mut rest) = input.try_clone(env) else { return };
    let mut conditions = Vec::new();
    pull_up(&mut rest, is_pulled, &mut conditions, env);
    let own = outputs(&rest);
    let key =
        |condition: &Expr| equated(condition).find(|(_, other)| !uses_any(other, &own)).and_then(|it| as_var(it.0));
    let added: Option<VarSet> = conditions.iter().filter(|condition| uses_any(condition, &own)).map(key).collect();
    if let Some(mut added) = added {
        added.retain(|var| !keys.contains(var));
        keys.extend(added);
        pulled.append(&mut conditions);
        *input = rest;
    }
}

/// Skips the nodes at the top of `plan` that do not affect whether it has a row. ORMs add `LIMIT 1` inside `EXISTS`.
pub(crate) fn existence_test(plan: &Plan) -> &Plan {
    match plan {
        Plan::Compute { input, .. } | Plan::Sort { input, .. } | Plan::Distinct { input, .. } => existence_test(input),
        Plan::Limit { input, offset: None, count: Some(count), .. } if as_integer(count) > Some(0) => {
            existence_test(input)
        }
        plan => plan,
    }
}
