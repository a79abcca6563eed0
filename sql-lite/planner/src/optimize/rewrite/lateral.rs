//! Removes the dependence of a `LATERAL` subquery on the left row, so that it need not run for each one.

use flotilla_sql_types::value::{Datum, Type};

use super::Rewriter;
use super::semi_joins::pull_up;
use crate::optimize::{VarSet, has_effects, take, uses_any};
use crate::plan::{Expr, ExprKind, Join, JoinKind, Node, Plan, Subquery, SubqueryKind, Var, Vars};

impl Rewriter<'_> {
    /// Moves the conditions of the right side that use `left_vars` into the join, if nothing else there uses them.
    ///
    /// If the right side is an aggregation with one row, returns a plan that replaces the join instead. It has a scalar
    /// subquery, which can be decorrelated later.
    pub(super) fn decorrelate_lateral(self, join: &mut Join, left_vars: &VarSet) -> Option<Plan> {
        let depends = |plan: &Plan| !Node::Plan(plan).free_vars().is_disjoint(left_vars);
        let is_eligible = matches!(join.kind, JoinKind::Inner | JoinKind::Left) && !self.is_rechecked;
        if !is_eligible || !depends(&join.right) || has_effects(&join.right) {
            return None;
        }
        let is_true = |condition: &Expr| matches!(condition.kind, ExprKind::Constant(Datum::Bool(true)));
        let pads_no_row = join.kind == JoinKind::Inner || join.condition.iter().all(is_true);
        if pads_no_row && !self.is_joined && is_one_aggregate_row(&join.right) {
            let plan = on_top_of(take(&mut join.left), take(&mut join.right), &mut self.vars.borrow_mut());
            return Some(plan.filter(join.condition.take().filter(|condition| !is_true(condition))));
        }
        let (mut right, mut conditions) = (join.right.try_clone(self.env).ok()?, Vec::new());
        pull_up(&mut right, &|condition| uses_any(condition, left_vars), &mut conditions, self.env);
        if !depends(&right) {
            conditions.extend(join.condition.take());
            (join.right, join.condition) = (right, Expr::and(conditions));
        }
        None
    }
}

fn is_one_aggregate_row(plan: &Plan) -> bool {
    match plan {
        Plan::Compute { input, .. } => is_one_aggregate_row(input),
        Plan::Aggregate { group_by, .. } => group_by.is_empty(),
        _ => false,
    }
}

/// Returns a plan that adds the variables of `right`, for which [`is_one_aggregate_row`] holds, to each row of `left`.
fn on_top_of(left: Plan, mut right: Plan, vars: &mut Vars) -> Plan {
    if let Plan::Compute { input, .. } = &mut right {
        **input = on_top_of(left, take(input), vars);
        return right;
    }
    // The subquery returns the aggregates as one record, and their old variables get its fields.
    let (inner, outer) = (vars.add("row", Type::RECORD), vars.add("row", Type::RECORD));
    let (mut fields, mut exprs) = (Vec::<(String, Expr)>::new(), Vec::<(Var, Expr)>::new());
    if let Plan::Aggregate { aggregates, .. } = &mut right {
        for (position, (var, _)) in aggregates.iter_mut().enumerate() {
            let (info, record) = (vars.get(*var).clone(), Box::new(Expr::var(outer, Type::RECORD)));
            exprs.push((*var, Expr::new(ExprKind::Field { record, position }, info.ty)));
            *var = vars.add(info.name.clone(), info.ty);
            fields.push((info.name, Expr::var(*var, info.ty)));
        }
    }
    let record = Expr::new(ExprKind::Record(fields), Type::RECORD);
    let plan = Plan::Compute { input: Box::new(right), exprs: vec![(inner, record)] };
    let subquery = Box::new(Subquery { kind: SubqueryKind::Scalar(inner), plan });
    exprs.insert(0, (outer, Expr::new(ExprKind::Subquery(subquery), Type::RECORD)));
    Plan::Compute { input: Box::new(left), exprs }
}
