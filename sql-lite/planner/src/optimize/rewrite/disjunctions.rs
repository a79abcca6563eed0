//! Extracts from an `OR` the conditions that can be applied without it, as PostgreSQL's `prepqual.c` and `orclauses.c`
//! do. The work is linear in the number of branches, of which an ORM can generate many thousands.

use flotilla_sql_types::value::Type;

use super::leakproof::is_safe;
use crate::optimize::{VarSet, has_subquery, is_volatile, parts};
use crate::plan::{Expr, ExprKind, Node, conjuncts};

/// Maximum number of conditions of the first branch that are looked for in the others.
const COMMON_MAX: usize = 32;

/// Splits conditions at their `AND`s, after turning each `(a AND b) OR (a AND c)` into `a AND (b OR c)`.
pub(super) fn factored(conditions: impl IntoIterator<Item = Expr>) -> Vec<Expr> {
    conjuncts(conditions).into_iter().flat_map(factor).collect()
}

fn factor(condition: Expr) -> Vec<Expr> {
    if !matches!(condition.kind, ExprKind::Or(_)) || is_volatile(&condition) {
        return vec![condition];
    }
    let mut branches = Vec::new();
    append_branches(condition, &mut branches);
    let is_common = |part: &&Expr| {
        !has_subquery(part) && branches[1..].iter().all(|other| parts(other).into_iter().any(|it| it == *part))
    };
    let candidates = branches.first().map(parts).unwrap_or_default();
    let mut common: Vec<Expr> = candidates.into_iter().take(COMMON_MAX).filter(is_common).cloned().collect();
    if common.is_empty() {
        return vec![or(branches)];
    }
    let without_common = |branch: Expr| {
        let mut rest = conjuncts([branch]);
        rest.retain(|part| !common.contains(part));
        Expr::and(rest)
    };
    // If nothing remains of a branch, the common conditions alone make the `OR` true.
    let rest: Option<Vec<Expr>> = branches.into_iter().map(without_common).collect();
    if let Some(rest) = rest {
        let mut branches = Vec::new();
        append_branches(or(rest), &mut branches);
        common.push(or(branches));
    }
    common
}

fn append_branches(expr: Expr, branches: &mut Vec<Expr>) {
    match expr.kind {
        ExprKind::Or(args) => args.into_iter().for_each(|arg| append_branches(arg, branches)),
        _ => branches.push(expr),
    }
}

const fn or(branches: Vec<Expr>) -> Expr {
    Expr::new(ExprKind::Or(branches), Type::BOOL)
}

/// Returns a condition on `vars` alone that follows from `condition`, if that is an `OR` and each branch has one. For
/// `(a = 1 AND b = 2) OR (a = 3 AND b = 4)` and `a`, it is `a = 1 OR a = 3`.
pub(crate) fn restriction(condition: &Expr, vars: &VarSet) -> Option<Expr> {
    let ExprKind::Or(branches) = &condition.kind else { return None };
    // The other parts of a branch may be there to keep this one from failing.
    let is_own = |part: &&Expr| {
        let used = Node::Expr(part).free_vars();
        !used.is_empty() && used.is_subset(vars) && is_safe(part)
    };
    let restrict = |branch: &Expr| Expr::and(parts(branch).into_iter().filter(is_own).cloned().collect());
    branches.iter().map(restrict).collect::<Option<_>>().map(or)
}
