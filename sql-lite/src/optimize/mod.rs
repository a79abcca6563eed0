//! A rule-based optimizer. There are no table statistics, so choices rest on the shape of conditions and indexes.
//!
//! The passes run in this order:
//!
//! 1. `pushdown` moves each condition as far down as it can go, and turns `EXISTS` and `IN` into semi joins.
//! 2. `prune` removes the columns that nothing uses.
//! 3. `physical` orders the joins and chooses their methods (`joins`), and chooses an index for each scan (`access`).
//!
//! Every pass keeps the results, so `SET enable_optimizer = off` gives a reference to compare with.
//!
//! The passes cannot yield, and many of their loops are quadratic or worse. Each such loop calls
//! [`Environment::check_canceled`].

mod access;
mod equalities;
mod joins;
mod leakproof;
mod min_max;
mod physical;
mod prune;
mod pushdown;

use std::cell::RefCell;
use std::collections::BTreeSet;

use crate::context::Environment;
use crate::error::Result;
use crate::functions::Volatility;
use crate::plan::{Expr, ExprKind, Node, Plan, Statement, Var};

/// Rewrites the plan so that it runs faster. The result does not depend on the values of parameters or of stable
/// functions, so it can be cached.
pub(crate) fn optimize(mut statement: Statement, env: &Environment) -> Result<Statement> {
    let mut plan = pushdown::push_down(statement.plan, Vec::new(), env)?;
    prune::prune(&mut plan, statement.output.iter().flatten().map(|column| column.var), env)?;
    statement.plan = physical::Planner { env, vars: RefCell::new(&mut statement.vars) }.plan(plan)?;
    Ok(statement)
}

type VarSet = BTreeSet<Var>;

fn take(plan: &mut Plan) -> Plan {
    std::mem::replace(plan, Plan::one_row())
}

fn outputs(plan: &Plan) -> VarSet {
    plan.output_vars().into_iter().collect()
}

fn uses_any(expr: &Expr, vars: &VarSet) -> bool {
    !Node::Expr(expr).free_vars().is_disjoint(vars)
}

/// Returns whether it matters how often `expr` is evaluated. An uncorrelated subquery is never volatile in this sense,
/// even if it locks rows, because the executor runs it once and keeps its result.
fn is_volatile(expr: &Expr) -> bool {
    let volatility = match &expr.kind {
        ExprKind::Call(call) => call.function.volatility,
        ExprKind::Subquery(subquery) if subquery.is_correlated() => Node::Plan(&subquery.plan).volatility(),
        _ => Volatility::Stable,
    };
    volatility == Volatility::Volatile || expr.operands().into_iter().any(is_volatile)
}

/// Returns the variable that `expr` is, apart from casts that change no value.
fn as_var(expr: &Expr) -> Option<Var> {
    if let ExprKind::Var(var) = access::without_noop_casts(expr).kind { Some(var) } else { None }
}

/// Returns the value of `expr` if it is an integer constant.
fn as_integer(expr: &Expr) -> Option<i64> {
    access::without_noop_casts(expr).constant_value()?.as_int().ok()
}

fn has_subquery(expr: &Expr) -> bool {
    Node::Expr(expr).descendants().any(|node| matches!(node, Node::Plan(_)))
}

/// Adds a filter, unless there are no conditions. Subqueries are expensive, so they are tested last.
fn apply_conditions(input: Plan, mut conditions: Vec<Expr>) -> Plan {
    conditions.sort_by_cached_key(has_subquery);
    input.filter(Expr::and(conditions))
}

/// Calls `change` for the plan of each subquery in the expressions of `plan` itself, up to the first error.
fn for_each_subquery(plan: &mut Plan, change: &mut impl FnMut(&mut Plan) -> Result<()>) -> Result<()> {
    fn visit(expr: &mut Expr, change: &mut impl FnMut(&mut Plan) -> Result<()>) -> Result<()> {
        if let ExprKind::Subquery(subquery) = &mut expr.kind {
            change(&mut subquery.plan)?;
        }
        expr.operands_mut().into_iter().try_for_each(|operand| visit(operand, change))
    }
    plan.exprs_mut().into_iter().try_for_each(|expr| visit(expr, change))
}
