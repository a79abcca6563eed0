//! Orders inner joins greedily, and chooses the method of each join.
//!
//! The order starts with the input that is estimated to be smallest. It then always adds the smallest input that a
//! condition connects to those already joined, and resorts to a cross join only if there is none.
//!
//! Under `ORDER BY` with `LIMIT`, an input whose index has that order counts as smaller. Lookup joins keep its order,
//! so that such a query reads only the rows that it returns.

use super::access::{self, AccessPath, LIMITED_ORDER_GAIN, Order, TABLE_ROWS};
use super::physical::{Planned, Planner, as_scan};
use super::{VarSet, as_integer, as_var, has_subquery, is_volatile, outputs, uses_any};
use crate::context::Environment;
use crate::error::{Result, SqlError};
use crate::functions::Volatility;
use crate::plan::{Comparison, Expr, ExprKind, Join, JoinKind, JoinMethod, Node, Plan, Var, conjuncts};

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

/// The finished left side of a join.
struct Left {
    planned: Planned,
    /// The estimated number of rows.
    rows: f64,
}

/// A way to find the right rows of a join through an index.
struct Lookup {
    path: AccessPath,
    /// The conditions of the join and of its right side.
    conditions: Vec<Expr>,
    /// The number of left rows up to which the lookups are cheaper than reading the right side once.
    left_rows_max: f64,
}

impl Planner<'_> {
    /// Plans a join that does not belong to a group of inner joins.
    pub(super) fn plan_single_join(&self, join: Join, order: Order<'_>) -> Result<Planned> {
        if join.kind == JoinKind::Semi {
            let rows = self.estimate(&join.right)?;
            if let Some((keys, _)) = self.reverse_semi_join(&join, rows)? {
                let plan = Plan::Distinct { input: Box::new(self.plan(join.right)?), on: keys };
                let left = Left { planned: Planned { plan, is_ordered: false }, rows };
                return self.join(JoinKind::Inner, left, join.left, conjuncts(join.condition), order);
            }
        }
        let Join { kind, left, right, condition, .. } = join;
        let order = if kind == JoinKind::Full { Order::default() } else { order };
        let left = Left { rows: self.estimate(&left)?, planned: self.plan_ordered(left, order)? };
        self.join(kind, left, right, conjuncts(condition), order)
    }

    /// Decides whether a semi join, such as `id IN (SELECT ...)`, should read its right side first and look up the left
    /// rows. If so, returns the right side's join keys, whose duplicates must be removed so that no left row is yielded
    /// twice, and the estimated number of result rows.
    fn reverse_semi_join(&self, join: &Join, right_rows: f64) -> Result<Option<(Vec<Var>, f64)>> {
        let (right_vars, on) = (outputs(&join.right), conjuncts(join.condition.clone()));
        let key = |condition: &Expr| {
            let ExprKind::Compare { op: Comparison::Equal, left, right } = &condition.kind else { return None };
            let (key, other) = if uses_any(left, &right_vars) { (left, right) } else { (right, left) };
            as_var(key).filter(|var| right_vars.contains(var) && !uses_any(other, &right_vars))
        };
        let Some(keys) = on.iter().map(key).collect::<Option<Vec<_>>>() else { return Ok(None) };
        let lookup = self.lookup(&right_vars, &join.left, &on)?.filter(|lookup| right_rows <= lookup.left_rows_max);
        Ok(lookup.map(|lookup| (keys, right_rows * lookup.path.rows)))
    }

    /// Plans a group of inner joins, for which [`is_join_group`] holds.
    pub(super) fn plan_join_group(&self, plan: Plan, order: Order<'_>) -> Result<Planned> {
        let (mut plans, mut conditions) = (Vec::new(), Vec::new());
        flatten(plan, &mut plans, &mut conditions, self.env)?;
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
                let ends_early = joined.is_none() && order.is_limited && self.can_yield(&input.plan, order)?;
                let gain = if ends_early { LIMITED_ORDER_GAIN } else { 1.0 };
                ranked.push((position, !is_connected(input), input.rows / gain));
            }
            let best = ranked.into_iter().min_by(|a, b| a.1.cmp(&b.1).then(a.2.total_cmp(&b.2)));
            let (position, is_cross, _) = best.ok_or_else(|| SqlError::internal("lateral references form a cycle"))?;
            let input = inputs.remove(position);
            let on = conditions.extract_if(.., |(used, _)| applies(used, &input)).map(|(_, expr)| expr).collect();
            joined = Some(match joined {
                None => {
                    let Planned { plan, is_ordered } = self.plan_ordered(input.plan, order)?;
                    Planned { plan: self.filtered(plan, on)?, is_ordered }
                }
                Some(planned) => self.join(JoinKind::Inner, Left { planned, rows }, input.plan, on, order)?,
            });
            // Most joins follow a foreign key, which keeps the number of rows or multiplies it by a little.
            rows = if is_cross || vars.is_empty() { rows * input.rows } else { rows * 2.0 };
            vars.extend(input.outputs);
        }
        joined.ok_or_else(|| SqlError::internal("a join has no inputs"))
    }

    /// Returns whether `plan`, which has not been planned yet, can start with a scan that has `order`.
    fn can_yield(&self, plan: &Plan, order: Order<'_>) -> Result<bool> {
        if let Some((scan, conditions)) = as_scan(plan) {
            return Ok(access::choose(scan, &conditions, order, self.env)?.is_ordered);
        }
        match plan {
            Plan::Join(join) if join.kind != JoinKind::Full => self.can_yield(&join.left, order),
            Plan::Filter { input, .. } => self.can_yield(input, order),
            _ => Ok(false),
        }
    }

    /// Returns a lookup in `right` by the variables of the left side, if `right` is a table with a suitable index.
    fn lookup(&self, left_vars: &VarSet, right: &Plan, on: &[Expr]) -> Result<Option<Lookup>> {
        let Some((scan, own)) = as_scan(right).filter(|(_, own)| !own.iter().any(is_volatile)) else { return Ok(None) };
        let conditions = [on, &own].concat();
        let path = access::choose(scan, &conditions, Order::default(), self.env)?;
        if Node::Plan(&Plan::Scan(Box::new(path.scan.clone()))).free_vars().is_disjoint(left_vars) {
            return Ok(None);
        }
        let left_rows_max = access::choose(scan, &own, Order::default(), self.env)?.rows / path.rows.max(LOOKUP_COST);
        Ok(Some(Lookup { path, conditions, left_rows_max }))
    }

    /// Joins a finished plan to one that has not been planned yet.
    fn join(&self, kind: JoinKind, left: Left, right: Plan, mut on: Vec<Expr>, order: Order<'_>) -> Result<Planned> {
        let Left { planned: Planned { plan: left, is_ordered }, rows } = left;
        let (left_vars, right_vars) = (outputs(&left), outputs(&right));
        let finish = |left, right, on, method| {
            let is_ordered = is_ordered && !matches!(method, JoinMethod::Hash { .. });
            let join = Plan::Join(Box::new(Join { kind, left, right, condition: Expr::and(on), method }));
            Ok(Planned { plan: self.plan_subqueries(join)?, is_ordered })
        };
        if kind != JoinKind::Full
            && let Some(Lookup { path, mut conditions, left_rows_max }) = self.lookup(&left_vars, &right, &on)?
        {
            // Under a `LIMIT`, prefer lookups, but only of unique keys. Those are batched, so they stay cheap even if
            // all left rows are read after all. Other lookups would cost a round trip for each row.
            let ends_early = order.is_limited && (is_ordered || order.keys.is_empty());
            // Without an equality there is no hash join, and the alternative compares all pairs of rows.
            let has_equality = on.iter().any(|it| matches!(it.kind, ExprKind::Compare { op: Comparison::Equal, .. }));
            if rows <= left_rows_max || (ends_early && path.is_point()) || (!has_equality && rows <= UNKNOWN_ROWS) {
                let mut right = Plan::Scan(Box::new(path.scan));
                let left = self.extract_subqueries(left, &mut right, &mut conditions)?;
                return finish(left, right, conditions, JoinMethod::Lookup);
            }
        }
        let right = self.plan(right)?;
        if !Node::Plan(&right).free_vars().is_disjoint(&left_vars) {
            return finish(left, right, on, JoinMethod::NestedLoop);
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
        let method =
            if left_keys.is_empty() { JoinMethod::NestedLoop } else { JoinMethod::Hash { left_keys, right_keys } };
        finish(left, right, on, method)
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
            Plan::Limit { count: Some(count), .. } => {
                largest.min(as_integer(count).map_or(UNKNOWN_ROWS, |count| (count as f64).clamp(1.0, UNKNOWN_ROWS)))
            }
            Plan::Join(join) if join.kind == JoinKind::Semi => {
                self.reverse_semi_join(join, inputs[1])?.map_or(inputs[0], |(_, rows)| rows)
            }
            Plan::Join(join) if join.kind == JoinKind::Inner => inputs.iter().copied().fold(largest, f64::min) * 2.0,
            Plan::Join(join) if join.kind != JoinKind::Full => inputs[0],
            _ => largest,
        })
    }
}

/// Joins two finished plans without a condition. `right` may use the variables of `left`.
pub(super) fn cross_join(left: Plan, right: Plan) -> Plan {
    Plan::Join(Box::new(Join { kind: JoinKind::Inner, left, right, condition: None, method: JoinMethod::NestedLoop }))
}

/// Returns whether `plan` is an inner join whose inputs may be joined in any order, or a filter above one. The order
/// determines how often conditions and lateral inputs run, so those must not be volatile.
pub(super) fn is_join_group(plan: &Plan) -> bool {
    match plan {
        Plan::Filter { input, predicate } => !is_volatile(predicate) && is_join_group(input),
        Plan::Join(join) if join.kind == JoinKind::Inner && !join.condition.iter().any(is_volatile) => {
            let right = Node::Plan(&join.right);
            right.volatility() != Volatility::Volatile || right.free_vars().is_empty()
        }
        _ => false,
    }
}

/// Collects the inputs and conditions of a group of inner joins.
fn flatten(plan: Plan, inputs: &mut Vec<Plan>, conditions: &mut Vec<Expr>, env: &Environment) -> Result<()> {
    env.check_canceled()?;
    let is_group = is_join_group(&plan);
    match plan {
        Plan::Filter { input, predicate } if is_group => {
            conditions.extend(conjuncts([predicate]));
            flatten(*input, inputs, conditions, env)?;
        }
        Plan::Join(join) if is_group => {
            conditions.extend(conjuncts(join.condition));
            flatten(join.left, inputs, conditions, env)?;
            flatten(join.right, inputs, conditions, env)?;
        }
        plan => inputs.push(plan),
    }
    Ok(())
}
