//! Replaces variables with others.

use std::collections::BTreeMap;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::Result;

use crate::optimize::plans_in;
use crate::plan::{AggregateCall, Expr, ExprKind, Plan, Subquery, SubqueryKind, Var, Vars};

/// The new variable for each old one. Other variables stay as they are.
pub(super) type Renaming = BTreeMap<Var, Var>;

/// Returns a copy of an unfinished subquery without effects that produces new variables, so that the original can run
/// while the copy is in progress.
pub(crate) fn copy_subquery(subquery: &Subquery, vars: &mut Vars) -> Subquery {
    let mut renaming = Renaming::new();
    for var in plans_in(&subquery.plan).flat_map(Plan::produced_vars) {
        let info = vars.get(var).clone();
        renaming.insert(var, vars.add(info.name, info.ty));
    }
    let mut copy = subquery.clone();
    match &mut copy.kind {
        SubqueryKind::Scalar(var) | SubqueryKind::Array(var) => rename(var, &renaming),
        SubqueryKind::Any(test) => rename_expr(test, &renaming),
        SubqueryKind::Exists => {}
    }
    rename_plan(&mut copy.plan, &renaming);
    copy
}

/// Returns a copy of `expr` that uses the new variables.
pub(super) fn renamed(expr: &Expr, renaming: &Renaming, env: &Environment) -> Result<Expr> {
    let mut copy = expr.try_clone(env)?;
    rename_expr(&mut copy, renaming);
    Ok(copy)
}

/// Renames the variables that `plan` produces or uses. It must be unfinished, and neither lock nor modify rows.
pub(super) fn rename_plan(plan: &mut Plan, renaming: &Renaming) {
    own_vars(plan).into_iter().for_each(|var| rename(var, renaming));
    plan.exprs_mut().into_iter().for_each(|expr| rename_expr(expr, renaming));
    plan.inputs_mut().into_iter().for_each(|input| rename_plan(input, renaming));
}

fn rename_expr(expr: &mut Expr, renaming: &Renaming) {
    match &mut expr.kind {
        ExprKind::Var(var) => rename(var, renaming),
        ExprKind::Subquery(subquery) => {
            if let SubqueryKind::Scalar(var) | SubqueryKind::Array(var) = &mut subquery.kind {
                rename(var, renaming);
            }
            rename_plan(&mut subquery.plan, renaming);
        }
        _ => {}
    }
    expr.operands_mut().into_iter().for_each(|operand| rename_expr(operand, renaming));
}

fn rename(var: &mut Var, renaming: &Renaming) {
    if let Some(new) = renaming.get(var) {
        *var = *new;
    }
}

/// Returns the variables that `plan` itself lists outside its expressions.
fn own_vars(plan: &mut Plan) -> Vec<&mut Var> {
    fn of_calls(calls: &mut [(Var, AggregateCall)]) -> Vec<&mut Var> {
        let mut vars = Vec::new();
        for (var, call) in calls {
            vars.push(var);
            vars.extend(call.order_by.iter_mut().map(|key| &mut key.var));
        }
        vars
    }
    match plan {
        Plan::Values { vars, .. }
        | Plan::CteScan { vars, .. }
        | Plan::Distinct { on: vars, .. }
        | Plan::Limit { ties: vars, .. } => vars.iter_mut().collect(),
        Plan::Scan(scan) => scan.columns.iter_mut().map(|(_, var)| var).collect(),
        Plan::VirtualScan { columns, .. } => columns.iter_mut().map(|(_, var)| var).collect(),
        Plan::Compute { exprs, .. } => exprs.iter_mut().map(|(var, _)| var).collect(),
        Plan::ProjectSet { calls, ordinality, .. } => calls.iter_mut().map(|(var, _)| var).chain(ordinality).collect(),
        Plan::Aggregate { group_by, aggregates, .. } => group_by.iter_mut().chain(of_calls(aggregates)).collect(),
        Plan::Expand(expand) => {
            let expand = &mut **expand;
            let keys = expand.keys.iter_mut().flat_map(|(var, source)| [var, source]);
            keys.chain(&mut expand.shared).chain([&mut expand.number]).collect()
        }
        Plan::Window(window) => {
            let window = &mut **window;
            let sorted = window.order_by.iter_mut().map(|key| &mut key.var);
            window.partition_by.iter_mut().chain(sorted).chain(of_calls(&mut window.calls)).collect()
        }
        Plan::Sort { keys, .. } => keys.iter_mut().map(|key| &mut key.var).collect(),
        Plan::SetOperation { inputs, vars, .. } => {
            inputs.iter_mut().flat_map(|input| &mut input.columns).chain(vars).collect()
        }
        Plan::With { ctes, .. } => ctes.iter_mut().flat_map(|cte| &mut cte.body.columns).collect(),
        Plan::Recursive(union) => {
            let union = &mut **union;
            union.vars.iter_mut().chain(&mut union.initial.columns).chain(&mut union.step.columns).collect()
        }
        Plan::Filter { .. } | Plan::Join(_) | Plan::Barrier { .. } => Vec::new(),
        Plan::Gather { .. } | Plan::Lock { .. } | Plan::Modify(_) => {
            unreachable!("only an unfinished plan without effects is renamed")
        }
    }
}
