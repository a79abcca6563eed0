//! Decides whether a partial index has all rows that satisfy a condition, by the simplest rules of PostgreSQL's
//! `predtest.c`.

use super::ranges::is_key;
use crate::optimize::estimate::Estimator;
use crate::optimize::{mirrored, without_noop_casts};
use crate::plan::{Comparison, Expr, ExprKind, QuantifiedOp};

/// Returns true only if `needed`, a part of an index's predicate, holds wherever `given` does. If that depends on
/// literals or parameters, the plan is tied to the answer.
pub(super) fn implies(given: &Expr, needed: &Expr, estimator: &Estimator<'_>) -> bool {
    if needed.matches(given) {
        return true;
    }
    match (&given.kind, &needed.kind) {
        (ExprKind::Or(branches), _) => branches.iter().all(|branch| implies(branch, needed, estimator)),
        (ExprKind::And(parts), _) => parts.iter().any(|part| implies(part, needed, estimator)),
        (_, ExprKind::Or(branches)) => branches.iter().any(|branch| implies(given, branch, estimator)),
        (_, ExprKind::Not(test)) => matches!(&test.kind, ExprKind::IsNull(key) if excludes_null(given, key)),
        (_, ExprKind::Compare { left: key, .. } | ExprKind::Quantified { left: key, .. }) => {
            let follows = |op: Comparison, value: &Expr| {
                value_test(op, value, needed).is_some_and(|test| estimator.fixed_truth(&test) == Some(true))
            };
            match &given.kind {
                ExprKind::Compare { op, left, right } if is_key(key, left) => follows(*op, right),
                ExprKind::Compare { op, left, right } if is_key(key, right) => follows(mirrored(*op), left),
                ExprKind::Quantified { op: QuantifiedOp::Compare(op), all: false, left, array } => {
                    let ExprKind::Array(values) = &without_noop_casts(array).kind else { return false };
                    is_key(key, left) && values.iter().all(|value| follows(*op, value))
                }
                _ => false,
            }
        }
        _ => false,
    }
}

/// Returns whether `given` cannot be true if `key` is NULL.
fn excludes_null(given: &Expr, key: &Expr) -> bool {
    match &given.kind {
        ExprKind::Compare { left, right, .. } => is_key(key, left) || is_key(key, right),
        ExprKind::Quantified { op: QuantifiedOp::Compare(_), all: false, left, .. } => is_key(key, left),
        ExprKind::Call(call) => call.function.is_strict && call.args.iter().any(|arg| is_key(key, arg)),
        _ => false,
    }
}

/// Returns a condition on `value` under which `key op value` implies `needed`, whose left operand is that key.
fn value_test(op: Comparison, value: &Expr, needed: &Expr) -> Option<Expr> {
    use Comparison::{Equal, Greater, GreaterOrEqual, Less, LessOrEqual, NotEqual};
    match &needed.kind {
        ExprKind::Compare { op: needed_op, right, .. } => {
            let op = match (op, *needed_op) {
                // The caller has compared these already, which costs nothing when the plan is used again.
                (Equal, Equal) if value.is_constant() && right.is_constant() && !right.ty.has_several_forms() => {
                    return None;
                }
                (NotEqual, NotEqual) if right.ty.has_several_forms() => Equal,
                (Equal, _) | (GreaterOrEqual, Greater | GreaterOrEqual) | (LessOrEqual, Less | LessOrEqual) => {
                    *needed_op
                }
                (Greater, Greater | GreaterOrEqual) => GreaterOrEqual,
                (Less, Less | LessOrEqual) => LessOrEqual,
                _ => return None,
            };
            Some(Expr::compare(op, value.clone(), Expr::clone(right)))
        }
        ExprKind::Quantified { op: list_op @ QuantifiedOp::Compare(_), all, array, .. } if op == Equal => {
            let (left, array) = (Box::new(value.clone()), array.clone());
            Some(Expr::new(ExprKind::Quantified { op: *list_op, all: *all, left, array }, needed.ty))
        }
        _ => None,
    }
}
