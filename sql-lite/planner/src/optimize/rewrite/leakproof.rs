//! Decides which conditions may be evaluated on the rows that a `security_barrier` view hides.
//!
//! A condition is *leakproof* if nothing but its result depends on the row. PostgreSQL requires that only of the
//! functions that receive a column. Here no part may be able to fail, because in `secret = 'x' AND 1 / $1 = 0` the mere
//! occurrence of the error reveals the value.
//!
//! A weaker property lets other rewrites evaluate an expression on more rows than the query does: see [`is_safe`].

use flotilla_sql_types::value::{BaseType, Datum, Type, is_noop_cast};

use crate::optimize::{as_integer, is_invariant, is_single_row, plans_in};
use crate::plan::{Expr, ExprKind, Node, Plan, QuantifiedOp, Subquery, SubqueryKind};

/// The functions without arguments that cannot fail, and whose result is the same for all rows.
const SESSION_FUNCTIONS: [&str; 3] = ["current_user", "session_user", "now"];
/// Maximum size of the elements of an `IN` list, in bytes. Building a much larger array could fail.
const LIST_BYTES_MAX: usize = 256 << 10;

/// Returns whether `expr` has no side effect, and cannot fail for any row or parameter.
pub(super) fn is_leakproof(expr: &Expr) -> bool {
    cannot_fail(expr) && expr.operands().into_iter().all(is_leakproof)
}

/// Returns whether `expr` has no side effect, and in practice fails either for all rows or for none.
pub fn is_safe(expr: &Expr) -> bool {
    if is_invariant(expr) {
        return true;
    }
    let is_safe_node = match &expr.kind {
        ExprKind::Cast { input, .. } if input.ty == Type::DATE => {
            [Type::TIMESTAMP, Type::TIMESTAMPTZ].contains(&expr.ty)
        }
        ExprKind::Call(call) => match (call.function.name, &call.args[..]) {
            ("~~" | "!~~" | "~~*" | "!~~*", [_, pattern]) => is_invariant(pattern),
            ("lower" | "upper" | "length", [text]) => text.ty.without_modifier() == Type::TEXT,
            ("+" | "-" | "*", _) => expr.ty.without_modifier() == Type::NUMERIC,
            _ => false,
        },
        ExprKind::Case { .. } | ExprKind::Coalesce(_) => true,
        _ => cannot_fail(expr),
    };
    is_safe_node && expr.operands().into_iter().all(is_safe)
}

/// Returns whether a subquery may run for the outer rows that do not need it.
pub(crate) fn is_safe_subquery(subquery: &Subquery) -> bool {
    fn has_one_row_at_most(plan: &Plan) -> bool {
        match plan {
            Plan::Compute { input, .. } => has_one_row_at_most(input),
            Plan::Limit { count: Some(count), ties, .. } if ties.is_empty() && as_integer(count) == Some(1) => true,
            _ => is_single_row(plan),
        }
    }
    let is_safe_node = |plan: &Plan| match plan {
        Plan::Aggregate { aggregates, .. } if aggregates.iter().any(|(_, it)| it.call.function.stages.is_none()) => {
            false
        }
        Plan::Window(_) | Plan::ProjectSet { .. } | Plan::CteScan { .. } => false,
        // A count or an offset from an outer row can be negative.
        Plan::Limit { .. } => plan.exprs().into_iter().all(is_invariant),
        _ => plan.exprs().into_iter().all(is_safe),
    };
    let has_result = match &subquery.kind {
        SubqueryKind::Exists => true,
        SubqueryKind::Any(test) => is_safe(test),
        SubqueryKind::Scalar(_) => has_one_row_at_most(&subquery.plan),
        SubqueryKind::Array(_) => false,
    };
    has_result && plans_in(&subquery.plan).all(is_safe_node)
}

/// Returns true only if `expr` has equal results for equal rows, so that it may be evaluated before they are grouped
/// instead of afterwards. A cast to text, for example, tells 1.0 from 1.00, and `LIKE` sees the padding of a `bpchar`.
pub(crate) fn preserves_equality(expr: &Expr) -> bool {
    let ignores_form = match &expr.kind {
        ExprKind::Subquery(subquery) => {
            let plan = Node::Plan(&subquery.plan);
            let outer = plan.free_vars();
            let sees_form = |node: Node<'_>| match node {
                Node::Expr(Expr { kind: ExprKind::Var(var), ty }) => ty.has_several_forms() && outer.contains(var),
                _ => false,
            };
            !plan.descendants().any(sees_form)
        }
        ExprKind::Cast { input, .. } => is_noop_cast(input.ty, expr.ty),
        ExprKind::Call(call) => matches!(call.function.name, "+" | "-" | "*") && expr.ty.base == BaseType::Numeric,
        ExprKind::Domain { .. } | ExprKind::Quantified { op: QuantifiedOp::Call(_), .. } => false,
        // The other nodes only compare their operands, or pass them on.
        _ => true,
    };
    expr.operands().into_iter().all(|operand| match ignores_form || !operand.ty.has_several_forms() {
        true => preserves_equality(operand),
        false => is_invariant(operand),
    })
}

/// Returns whether `expr` can fail only if one of its operands does.
fn cannot_fail(expr: &Expr) -> bool {
    match &expr.kind {
        ExprKind::Constant(_)
        | ExprKind::Literal(_)
        | ExprKind::Parameter(_)
        | ExprKind::Var(_)
        | ExprKind::Compare { .. }
        | ExprKind::IsDistinct { .. }
        | ExprKind::IsNull(_)
        | ExprKind::Not(_)
        | ExprKind::And(_)
        | ExprKind::Or(_)
        | ExprKind::Let { .. }
        | ExprKind::Quantified { op: QuantifiedOp::Compare(_), .. } => true,
        ExprKind::Cast { input, .. } => is_noop_cast(input.ty, expr.ty) || widens_integer(input.ty, expr.ty),
        ExprKind::Call(call) => call.args.is_empty() && SESSION_FUNCTIONS.contains(&call.function.name),
        ExprKind::Array(elements) => {
            elements.iter().map(size_max).sum::<Option<usize>>().is_some_and(|bytes| bytes <= LIST_BYTES_MAX)
        }
        _ => false,
    }
}

fn widens_integer(from: Type, to: Type) -> bool {
    from.is_integer() && [BaseType::Numeric, BaseType::Float8].into_iter().any(|base| to == Type::new(base))
}

/// Returns the maximum size of the value of `expr` in bytes, if it is known.
fn size_max(expr: &Expr) -> Option<usize> {
    match &expr.kind {
        ExprKind::Constant(value) => Some(value.size_bytes()),
        _ if !expr.ty.is_array && expr.ty.base.info().length > 0 => Some(size_of::<Datum>()),
        _ => expr.constant_value().map(|value| value.size_bytes()),
    }
}
