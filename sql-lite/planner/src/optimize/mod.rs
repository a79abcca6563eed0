//! A cost-based optimizer (docs/design/sql.md, "The optimizer").
//!
//! The passes run in this order:
//!
//! 1. `rewrite` makes the changes that need no estimates. It inlines CTEs, moves each condition as far down as it can
//!    go, turns `EXISTS` and `IN` into joins, and removes the columns that nothing uses.
//! 2. `physical` makes the choices that depend on costs: the index of each scan (`access`, `virtual_keys`), the order
//!    and the methods of joins (`joins`), and whether a correlated subquery becomes a join (`decorrelate`). All numbers
//!    come from `estimate`.
//! 3. `rewrite::fold_constants` marks the expressions that need to be computed only once.
//! 4. `gather` moves work to the leaseholders.
//!
//! Every pass keeps the results, whatever the estimates are, so `SET enable_optimizer = off` gives a reference to
//! compare with.
//!
//! The passes cannot yield, and many of their loops are quadratic or worse. Each such loop calls
//! [`Environment::check_canceled`].

mod access;
mod decorrelate;
mod estimate;
mod gather;
mod joins;
mod min_max;
mod physical;
mod rewrite;
mod top_n;
mod virtual_keys;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::{Body, Volatility};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::is_noop_cast;

use self::estimate::Estimator;
pub use self::estimate::{Arguments, Assumptions, Estimate, Estimates};
use self::physical::Planner;
use self::rewrite::Rewriter;
pub use self::rewrite::is_safe;
use crate::plan::{Comparison, Expr, ExprKind, JoinKind, Node, Plan, Statement, Var};

/// Optimizes a statement that has no literals, and whose parameters are not known.
pub fn optimize(statement: Statement, env: &Environment) -> Result<Statement> {
    Ok(optimize_for(statement, Arguments::default(), env)?.0)
}

/// Rewrites the plan so that it runs faster with `arguments`. It is valid for all values of stable functions, so it can
/// be cached, but it may be used only with arguments for which the assumptions hold.
pub fn optimize_for(
    mut statement: Statement,
    arguments: Arguments<'_>,
    env: &Environment,
) -> Result<(Statement, Assumptions)> {
    let (vars, estimator) = (RefCell::new(std::mem::take(&mut statement.vars)), Estimator::new(arguments, env));
    let mut plan = take(&mut statement.plan);
    rewrite::inline_ctes(&mut plan, env)?;
    let rewriter = Rewriter { env, vars: &vars, semi_joins: &Cell::new(0), is_rechecked: false, is_joined: false };
    plan = rewriter.push_down(plan, Vec::new())?;
    rewrite::prune(&mut plan, statement.output.iter().flatten().map(|column| column.var), env)?;
    plan = Planner::new(&vars, &estimator, env).plan(plan)?;
    let assumptions = estimator.assumptions(&plan)?;
    rewrite::fold_constants(&mut plan, env)?;
    (statement.plan, statement.vars) = (plan, vars.into_inner());
    gather::distribute(&mut statement, &estimator, env)?;
    statement.operators = plans_in(&statement.plan).count();
    Ok((statement, assumptions))
}

type VarSet = BTreeSet<Var>;

fn take(plan: &mut Plan) -> Plan {
    std::mem::replace(plan, Plan::one_row())
}

fn outputs(plan: &Plan) -> VarSet {
    plan.output_vars().into_iter().collect()
}

/// Returns `plan` and all plan nodes below it, including those in subqueries.
fn plans_in(plan: &Plan) -> impl Iterator<Item = &Plan> {
    Node::Plan(plan).descendants().filter_map(|node| if let Node::Plan(plan) = node { Some(plan) } else { None })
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

/// Returns whether `plan` locks or writes rows, or calls a volatile function.
fn has_effects(plan: &Plan) -> bool {
    Node::Plan(plan).volatility() == Volatility::Volatile
}

/// Returns whether `expr` has one value throughout an execution, which can be computed without the executor.
fn is_invariant(expr: &Expr) -> bool {
    keeps_invariance(expr) && expr.operands().into_iter().all(is_invariant)
}

/// Returns whether `expr` is invariant if its operands are.
fn keeps_invariance(expr: &Expr) -> bool {
    match &expr.kind {
        ExprKind::Var(_) | ExprKind::Subquery(_) => false,
        ExprKind::Call(call) => {
            call.function.volatility != Volatility::Volatile && matches!(call.function.body, Body::Scalar(_))
        }
        _ => true,
    }
}

/// Removes the casts that change no value, such as from `varchar` to `text`.
fn without_noop_casts(mut expr: &Expr) -> &Expr {
    while let ExprKind::Cast { input, .. } = &expr.kind
        && is_noop_cast(input.ty, expr.ty)
    {
        expr = input;
    }
    expr
}

/// Returns the variable that `expr` is, apart from casts that change no value.
fn as_var(expr: &Expr) -> Option<Var> {
    if let ExprKind::Var(var) = without_noop_casts(expr).kind { Some(var) } else { None }
}

/// Returns the value of `expr` if it is an integer constant.
fn as_integer(expr: &Expr) -> Option<i64> {
    without_noop_casts(expr).constant_value()?.as_int().ok()
}

/// Returns the operands of an equality in both orders, and nothing for any other condition.
fn equated(condition: &Expr) -> impl Iterator<Item = (&Expr, &Expr)> {
    let orders = match &condition.kind {
        ExprKind::Compare { op: Comparison::Equal, left, right } => Some([(&**left, &**right), (&**right, &**left)]),
        _ => None,
    };
    orders.into_iter().flatten()
}

/// Returns the operator that holds for swapped operands.
const fn mirrored(op: Comparison) -> Comparison {
    match op {
        Comparison::Less => Comparison::Greater,
        Comparison::LessOrEqual => Comparison::GreaterOrEqual,
        Comparison::Greater => Comparison::Less,
        Comparison::GreaterOrEqual => Comparison::LessOrEqual,
        Comparison::Equal | Comparison::NotEqual => op,
    }
}

/// Splits a condition at its `AND`s, without copying it.
fn parts(condition: &Expr) -> Vec<&Expr> {
    match &condition.kind {
        ExprKind::And(args) => args.iter().flat_map(parts).collect(),
        _ => vec![condition],
    }
}

fn has_subquery(expr: &Expr) -> bool {
    Node::Expr(expr).has_subquery()
}

/// Returns whether a subquery in `expr` depends on one of `vars`, and so runs again for each row that has them.
fn has_subquery_on(expr: &Expr, vars: &VarSet) -> bool {
    let is_correlated = match &expr.kind {
        ExprKind::Subquery(subquery) => !Node::Plan(&subquery.plan).free_vars().is_disjoint(vars),
        _ => false,
    };
    is_correlated || expr.operands().into_iter().any(|operand| has_subquery_on(operand, vars))
}

/// Returns true only if the finished plan `plan` has at most one row.
fn is_single_row(plan: &Plan) -> bool {
    match plan {
        Plan::Values { rows, .. } => rows.len() <= 1,
        Plan::Scan(scan) => access::is_one_row(&scan.table.indexes[scan.index], &scan.ranges),
        Plan::Aggregate { group_by, .. } if group_by.is_empty() => true,
        Plan::VirtualScan { .. }
        | Plan::CteScan { .. }
        | Plan::ProjectSet { .. }
        | Plan::Expand(_)
        | Plan::SetOperation { .. }
        | Plan::Recursive(_) => false,
        Plan::Join(join) if join.kind == JoinKind::Full => false,
        _ => plan.inputs().into_iter().all(is_single_row),
    }
}

/// Adds a filter, unless there are no conditions. Subqueries are expensive, so they are tested last.
fn apply_conditions(input: Plan, mut conditions: Vec<Expr>) -> Plan {
    conditions.sort_by_cached_key(has_subquery);
    input.filter(Expr::and(conditions))
}

/// Calls `change` for the plan of each subquery in the expressions of `plan` itself, up to the first error.
fn for_each_subquery(plan: &mut Plan, change: &mut impl FnMut(&mut Plan) -> Result<()>) -> Result<()> {
    plan.exprs_mut().into_iter().try_for_each(|expr| visit_subqueries(expr, change))
}

/// Like [`for_each_subquery`], for one expression.
fn visit_subqueries(expr: &mut Expr, change: &mut impl FnMut(&mut Plan) -> Result<()>) -> Result<()> {
    if let ExprKind::Subquery(subquery) = &mut expr.kind {
        change(&mut subquery.plan)?;
    }
    expr.operands_mut().into_iter().try_for_each(|operand| visit_subqueries(operand, change))
}
