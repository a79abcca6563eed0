//! Derives `b = 1` from `a = b` and `a = 1`, for the side of a join that locks rows.
//!
//! The result of the join does not depend on that condition, but the locks do. Without it, `t JOIN (SELECT id FROM t
//! FOR UPDATE) x USING (id) WHERE t.id = 1` would lock the whole table, and PostgreSQL locks one row.

use std::collections::BTreeMap;

use super::{VarSet, as_var, has_subquery, is_volatile, outputs};
use crate::plan::{Comparison, Expr, ExprKind, JoinKind, Node, Plan, Var};

/// Returns further conditions for the join input `side`, or none if it locks no rows. `other` is the other input, and
/// `conditions` hold for each pair of rows that matches.
pub(super) fn implied_for_locks<'a>(
    side: &Plan,
    other: &'a Plan,
    conditions: impl Iterator<Item = &'a Expr>,
) -> Vec<Expr> {
    if !Node::Plan(side).descendants().any(|node| matches!(node, Node::Plan(Plan::Lock { .. }))) {
        return Vec::new();
    }
    let mut known: Vec<&Expr> = conditions.collect();
    append_conditions(other, &mut known);
    let mut equal_vars: BTreeMap<Var, Vec<&Expr>> = BTreeMap::new();
    let mut pending: Vec<(Var, &Expr)> = Vec::new();
    while let Some(condition) = known.pop() {
        match &condition.kind {
            ExprKind::And(args) => known.extend(args),
            ExprKind::Compare { op: Comparison::Equal, left, right } => {
                for (first, second) in [(&**left, &**right), (&**right, &**left)] {
                    match as_var(first) {
                        Some(var) if as_var(second).is_some() => equal_vars.entry(var).or_default().push(second),
                        Some(var) if is_constant(second) => pending.push((var, second)),
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }

    let (own, mut implied) = (outputs(side), Vec::new());
    let mut seen: VarSet = pending.iter().map(|(var, _)| *var).collect();
    while let Some((var, value)) = pending.pop() {
        for expr in equal_vars.remove(&var).unwrap_or_default() {
            let Some(equal) = as_var(expr).filter(|equal| seen.insert(*equal)) else { continue };
            pending.push((equal, value));
            if own.contains(&equal) {
                implied.push(Expr::compare(Comparison::Equal, expr.clone(), value.clone()));
            }
        }
    }
    implied
}

/// Appends conditions that hold for every row of `plan`.
fn append_conditions<'a>(plan: &'a Plan, conditions: &mut Vec<&'a Expr>) {
    match plan {
        Plan::Filter { input, predicate } => {
            conditions.push(predicate);
            append_conditions(input, conditions);
        }
        Plan::Join(join) if join.kind != JoinKind::Full => {
            append_conditions(&join.left, conditions);
            if join.kind == JoinKind::Inner {
                conditions.extend(&join.condition);
                append_conditions(&join.right, conditions);
            }
        }
        _ => {}
    }
}

/// Returns whether `expr` has the same value throughout a statement.
fn is_constant(expr: &Expr) -> bool {
    !has_subquery(expr) && !is_volatile(expr) && Node::Expr(expr).free_vars().is_empty()
}
