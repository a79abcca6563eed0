//! Derives `b = 1` from `a = b` and `a = 1`, for each side of a join.
//!
//! That also determines which rows are locked. Without it, `t JOIN (SELECT id FROM t FOR UPDATE) x USING (id) WHERE
//! t.id = 1` would lock the whole table, and PostgreSQL locks one row.

use std::collections::BTreeMap;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::Result;

use crate::optimize::{VarSet, as_var, equated, is_invariant, outputs, parts};
use crate::plan::{Comparison, Expr, JoinKind, Plan, Var};

/// Returns further conditions for the join input `side`. `other` is the other input, and `conditions` hold for each
/// pair of rows that matches.
pub(super) fn implied_for<'a>(
    side: &'a Plan,
    other: &'a Plan,
    conditions: impl Iterator<Item = &'a Expr>,
    env: &Environment,
) -> Result<Vec<Expr>> {
    let mut known: Vec<&Expr> = conditions.flat_map(parts).collect();
    append_conditions(side, &mut known);
    append_conditions(other, &mut known);
    let mut equal_vars: BTreeMap<Var, Vec<&Expr>> = BTreeMap::new();
    let mut pending: Vec<(Var, &Expr)> = Vec::new();
    for (first, second) in known.into_iter().flat_map(equated) {
        match as_var(first) {
            Some(var) if as_var(second).is_some() => equal_vars.entry(var).or_default().push(second),
            Some(var) if is_invariant(second) => pending.push((var, second)),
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
                implied.push(Expr::compare(Comparison::Equal, expr.clone(), value.try_clone(env)?));
            }
        }
    }
    Ok(implied)
}

/// Returns the variables that a condition in `plan` equates with a constant.
pub(crate) fn fixed_vars(plan: &Plan) -> VarSet {
    let mut known = Vec::new();
    append_conditions(plan, &mut known);
    let fixed = known.into_iter().flat_map(equated).filter(|(_, value)| is_invariant(value));
    fixed.filter_map(|(operand, _)| as_var(operand)).collect()
}

/// Appends conditions that hold for every row of `plan`.
fn append_conditions<'a>(plan: &'a Plan, conditions: &mut Vec<&'a Expr>) {
    match plan {
        Plan::Filter { input, predicate } => {
            conditions.extend(parts(predicate));
            append_conditions(input, conditions);
        }
        Plan::Compute { input, .. } | Plan::Gather { input, .. } => append_conditions(input, conditions),
        Plan::Join(join) if join.kind != JoinKind::Full => {
            append_conditions(&join.left, conditions);
            if join.kind == JoinKind::Inner {
                conditions.extend(join.condition.iter().flat_map(parts));
                append_conditions(&join.right, conditions);
            }
        }
        _ => {}
    }
}
