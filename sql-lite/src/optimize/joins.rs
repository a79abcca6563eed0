//! Orders inner joins greedily, and chooses the method of each join.
//!
//! The order starts with the input that is estimated to be smallest. It then always adds the smallest input that a
//! condition connects to those already joined, and resorts to a cross join only if there is none.

use super::access::{self, Order, TABLE_ROWS};
use super::physical::{Planner, as_scan};
use super::{VarSet, has_subquery, is_volatile, outputs, uses_any};
use crate::context::Environment;
use crate::error::{Result, SqlError};
use crate::functions::Volatility;
use crate::plan::{Comparison, Expr, ExprKind, Join, JoinKind, JoinMethod, Node, Plan, conjuncts};

/// The assumed share of rows that pass a condition which no index serves.
const FILTER_SELECTIVITY: f64 = 0.3;
/// The assumed number of rows of a function or a CTE.
const UNKNOWN_ROWS: f64 = 100.0;
/// A lookup costs this many times as much as scanning one row.
const LOOKUP_COST: f64 = 4.0;

/// An input of a group of inner joins, which has not been planned yet.
struct Input {
    plan: Plan,
    outputs: VarSet,
    /// The variables of other inputs that it uses, as with `LATERAL`.
    needs: VarSet,
    rows: f64,
}

impl Planner<'_> {
    /// Plans a join, or a filter above an inner join.
    pub(super) fn plan_joins(&self, plan: Plan) -> Result<Plan> {
        match plan {
            Plan::Join(join) if !is_reorderable(&join) => {
                let Join { kind, left, right, condition, .. } = *join;
                let rows = self.estimate(&left)?;
                self.join(kind, self.plan(left)?, rows, right, conjuncts(condition))
            }
            Plan::Filter { input, predicate }
                if !matches!(&*input, Plan::Join(join) if is_reorderable(join)) || is_volatile(&predicate) =>
            {
                self.filtered(self.plan(*input)?, vec![predicate])
            }
            plan => {
                let (mut inputs, mut conditions) = (Vec::new(), Vec::new());
                flatten(plan, &mut inputs, &mut conditions, self.env)?;
                self.order(inputs, conditions)
            }
        }
    }

    fn order(&self, plans: Vec<Plan>, conditions: Vec<Expr>) -> Result<Plan> {
        let all: VarSet = plans.iter().flat_map(Plan::output_vars).collect();
        let within = |node: Node<'_>| -> VarSet { &node.free_vars() & &all };
        let input = |plan: Plan| {
            Ok(Input { outputs: outputs(&plan), needs: within(Node::Plan(&plan)), rows: self.estimate(&plan)?, plan })
        };
        let mut inputs = plans.into_iter().map(input).collect::<Result<Vec<_>>>()?;
        let mut conditions: Vec<_> = conditions.into_iter().map(|expr| (within(Node::Expr(&expr)), expr)).collect();
        let (mut joined, mut vars, mut rows) = (None, VarSet::new(), 1.0_f64);
        while !inputs.is_empty() {
            let applies =
                |used: &VarSet, input: &Input| used.iter().all(|var| vars.contains(var) || input.outputs.contains(var));
            let is_connected =
                |input: &Input| !input.needs.is_empty() || conditions.iter().any(|(used, _)| applies(used, input));
            let candidates = inputs.iter().enumerate().filter(|(_, input)| input.needs.is_subset(&vars));
            let mut ranked = Vec::new();
            for (position, input) in candidates {
                self.env.check_canceled()?;
                ranked.push((position, !is_connected(input), input.rows));
            }
            let best = ranked.into_iter().min_by(|a, b| a.1.cmp(&b.1).then(a.2.total_cmp(&b.2)));
            let (position, is_cross, _) = best.ok_or_else(|| SqlError::internal("lateral references form a cycle"))?;
            let input = inputs.remove(position);
            let on = conditions.extract_if(.., |(used, _)| applies(used, &input)).map(|(_, expr)| expr).collect();
            joined = Some(match joined {
                None => self.filtered(self.plan(input.plan)?, on)?,
                Some(left) => self.join(JoinKind::Inner, left, rows, input.plan, on)?,
            });
            // Most joins follow a foreign key, which keeps the number of rows or multiplies it by a little.
            rows = if is_cross || vars.is_empty() { rows * input.rows } else { rows * 2.0 };
            vars.extend(input.outputs);
        }
        joined.ok_or_else(|| SqlError::internal("a join has no inputs"))
    }

    /// Joins a finished plan with an estimated `left_rows` to one that has not been planned yet.
    fn join(&self, kind: JoinKind, left: Plan, left_rows: f64, right: Plan, mut on: Vec<Expr>) -> Result<Plan> {
        let (left_vars, right_vars) = (outputs(&left), outputs(&right));
        let finish = |right, on, method| {
            self.plan_subqueries(Plan::Join(Box::new(Join { kind, left, right, condition: Expr::and(on), method })))
        };
        if let Some((scan, own)) = as_scan(&right).filter(|_| kind != JoinKind::Full) {
            let all = [&on[..], &own].concat();
            let lookup = access::choose(scan, &all, Order::default(), self.env)?;
            let alone = access::choose(scan, &own, Order::default(), self.env)?;
            let lookup_plan = Plan::Scan(Box::new(lookup.scan));
            let is_lookup = !Node::Plan(&lookup_plan).free_vars().is_disjoint(&left_vars);
            if is_lookup && !own.iter().any(is_volatile) && left_rows * lookup.rows.max(LOOKUP_COST) <= alone.rows {
                return finish(lookup_plan, all, JoinMethod::Lookup);
            }
        }
        let right = self.plan(right)?;
        if !Node::Plan(&right).free_vars().is_disjoint(&left_vars) {
            return finish(right, on, JoinMethod::NestedLoop);
        }
        let (mut left_keys, mut right_keys) = (Vec::new(), Vec::new());
        on.retain(|condition| {
            let ExprKind::Compare { op: Comparison::Equal, left: a, right: b } = &condition.kind else { return true };
            let is_key = |expr: &Expr, own, other| uses_any(expr, own) && !uses_any(expr, other);
            let is_pair =
                |(l, r): &(&Expr, &Expr)| is_key(l, &left_vars, &right_vars) && is_key(r, &right_vars, &left_vars);
            match [(&**a, &**b), (&**b, &**a)].into_iter().find(is_pair) {
                Some((left_key, right_key)) if !is_volatile(condition) && !has_subquery(condition) => {
                    left_keys.push(left_key.clone());
                    right_keys.push(right_key.clone());
                    false
                }
                _ => true,
            }
        });
        finish(
            right,
            on,
            if left_keys.is_empty() { JoinMethod::NestedLoop } else { JoinMethod::Hash { left_keys, right_keys } },
        )
    }

    /// Estimates the number of rows of a plan that has not been planned yet.
    fn estimate(&self, plan: &Plan) -> Result<f64> {
        self.env.check_canceled()?;
        if let Some((scan, conditions)) = as_scan(plan) {
            let rows = access::choose(scan, &conditions, Order::default(), self.env)?.rows;
            return Ok(if rows < TABLE_ROWS || conditions.is_empty() { rows } else { rows * FILTER_SELECTIVITY });
        }
        let inputs = plan.inputs().into_iter().map(|input| self.estimate(input)).collect::<Result<Vec<_>>>()?;
        let largest = inputs.iter().copied().fold(1.0, f64::max);
        Ok(match plan {
            Plan::Values { rows, .. } => rows.len() as f64,
            Plan::VirtualScan { .. } | Plan::CteScan { .. } => UNKNOWN_ROWS,
            Plan::ProjectSet { .. } => largest * UNKNOWN_ROWS,
            Plan::Filter { .. } => (largest * FILTER_SELECTIVITY).max(1.0),
            Plan::Aggregate { group_by, .. } if group_by.is_empty() => 1.0,
            Plan::Limit { count: Some(_), .. } => largest.min(UNKNOWN_ROWS),
            Plan::Join(join) if join.kind == JoinKind::Inner => inputs.iter().copied().fold(largest, f64::min) * 2.0,
            Plan::Join(join) if join.kind != JoinKind::Full => inputs[0],
            _ => largest,
        })
    }
}

/// Returns whether the inputs of `join` may be joined in any order.
fn is_reorderable(join: &Join) -> bool {
    let is_stable = |plan| Node::Plan(plan).volatility() != Volatility::Volatile;
    join.kind == JoinKind::Inner && !join.condition.iter().any(is_volatile) && is_stable(&join.right)
}

/// Collects the inputs and conditions of a group of inner joins.
fn flatten(plan: Plan, inputs: &mut Vec<Plan>, conditions: &mut Vec<Expr>, env: &Environment) -> Result<()> {
    env.check_canceled()?;
    let is_group = |plan: &Plan| matches!(plan, Plan::Join(join) if is_reorderable(join));
    match plan {
        Plan::Filter { input, predicate } if is_group(&input) && !is_volatile(&predicate) => {
            conditions.extend(conjuncts([predicate]));
            flatten(*input, inputs, conditions, env)?;
        }
        Plan::Join(join) if is_reorderable(&join) => {
            conditions.extend(conjuncts(join.condition));
            flatten(join.left, inputs, conditions, env)?;
            flatten(join.right, inputs, conditions, env)?;
        }
        plan => inputs.push(plan),
    }
    Ok(())
}
