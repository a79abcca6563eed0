//! Walks a plan and makes the choices that determine how it runs.

use flotilla_types::Wait;

use super::access::{self, Order, is_point};
use super::{apply_conditions, for_each_subquery, is_volatile, take};
use crate::context::Environment;
use crate::error::Result;
use crate::plan::{Comparison, Expr, ExprKind, JoinKind, KeyValues, LockTarget, Plan, Scan, SortKey, conjuncts};

pub(super) struct Planner<'a> {
    pub(super) env: &'a Environment,
}

/// Returns the scan and its conditions, if `plan` is a scan with at most a filter above it.
pub(super) fn as_scan(plan: &Plan) -> Option<(&Scan, Vec<Expr>)> {
    match plan {
        Plan::Scan(scan) => Some((scan, Vec::new())),
        Plan::Filter { input, predicate } => match &**input {
            Plan::Scan(scan) => Some((scan, conjuncts([predicate.clone()]))),
            _ => None,
        },
        _ => None,
    }
}

impl Planner<'_> {
    pub(super) fn plan(&self, plan: Plan) -> Result<Plan> {
        self.plan_limited(plan, false)
    }

    /// `is_limited` is set if a `LIMIT` may stop reading early.
    fn plan_limited(&self, mut plan: Plan, is_limited: bool) -> Result<Plan> {
        self.env.check_canceled()?;
        if as_scan(&plan).is_some() {
            return self.plan_ordered(plan, Order::default()).map(|(plan, _)| plan);
        }
        let is_inner_join = |plan: &Plan| matches!(plan, Plan::Join(join) if join.kind == JoinKind::Inner);
        plan = match plan {
            Plan::Filter { ref input, .. } if is_inner_join(input) => return self.plan_joins(plan),
            Plan::Join(_) => return self.plan_joins(plan),
            Plan::Sort { input, keys } => {
                let (input, is_ordered) = self.plan_ordered(*input, Order { keys: &keys, is_limited })?;
                return Ok(if is_ordered { input } else { Plan::Sort { input: Box::new(input), keys } });
            }
            Plan::Lock { input, targets } => {
                return Ok(lock(self.plan_limited(*input, is_limited)?, targets, is_limited));
            }
            plan => plan,
        };
        let is_limited = matches!(plan, Plan::Limit { .. }) || (is_limited && matches!(plan, Plan::Compute { .. }));
        for input in plan.inputs_mut() {
            *input = self.plan_limited(take(input), is_limited)?;
        }
        self.plan_subqueries(plan)
    }

    /// Plans the subqueries in the expressions of `plan` itself.
    pub(super) fn plan_subqueries(&self, mut plan: Plan) -> Result<Plan> {
        for_each_subquery(&mut plan, &mut |subquery| {
            *subquery = self.plan(take(subquery))?;
            Ok(())
        })?;
        Ok(plan)
    }

    /// Adds a filter to a finished plan.
    pub(super) fn filtered(&self, plan: Plan, conditions: Vec<Expr>) -> Result<Plan> {
        if conditions.is_empty() { Ok(plan) } else { self.plan_subqueries(apply_conditions(plan, conditions)) }
    }

    /// Plans `plan`, and returns whether its rows then have `order` without a sort.
    fn plan_ordered(&self, plan: Plan, order: Order<'_>) -> Result<(Plan, bool)> {
        self.env.check_canceled()?;
        if let Some((scan, conditions)) = as_scan(&plan) {
            let access = access::choose(scan, &conditions, order, self.env)?;
            return Ok((self.filtered(Plan::Scan(Box::new(access.scan)), conditions)?, access.is_ordered));
        }
        let Plan::Compute { input, exprs } = plan else { return Ok((self.plan(plan)?, false)) };
        let source = |key: &SortKey| match exprs.iter().find(|(var, _)| *var == key.var) {
            Some((_, Expr { kind: ExprKind::Var(var), .. })) => SortKey { var: *var, ..*key },
            _ => *key,
        };
        let keys: Vec<_> = order.keys.iter().map(source).collect();
        let (input, is_ordered) = self.plan_ordered(*input, Order { keys: &keys, ..order })?;
        Ok((self.plan_subqueries(Plan::Compute { input: Box::new(input), exprs })?, is_ordered))
    }
}

/// Adds a `Lock`, or lets a lookup by primary key take the lock itself. That saves a round trip, and a transaction that
/// waits for the row reads its latest version instead of restarting.
///
/// Such a scan also locks the rows that its filter rejects, and absent ones. So a filter other than on the key, or a
/// `LIMIT`, allows it only for a single row.
fn lock(mut input: Plan, targets: Vec<LockTarget>, is_limited: bool) -> Plan {
    let mut source = &mut input;
    let mut is_exact = !is_limited;
    loop {
        match source {
            Plan::Compute { exprs, .. } if exprs.iter().any(|(_, expr)| is_volatile(expr)) => break,
            Plan::Compute { input, .. } => source = input,
            Plan::Filter { input, predicate } => {
                is_exact &= matches!(
                    predicate.kind,
                    ExprKind::Quantified { .. } | ExprKind::Compare { op: Comparison::Equal, .. }
                );
                source = input;
            }
            Plan::Scan(scan) => {
                let ([target], [range]) = (&targets[..], &scan.ranges[..]) else { break };
                let is_one_row = range.prefix.iter().all(|values| matches!(values, KeyValues::Equal(_)));
                let is_lookup = scan.index == 0 && is_point(scan.table.primary_index(), range);
                if !is_lookup || !(is_exact || is_one_row) || (target.wait != Wait::Block && !is_exact) {
                    break;
                }
                (scan.lock, scan.wait) = (Some(target.strength), target.wait);
                return input;
            }
            _ => break,
        }
    }
    Plan::Lock { input: Box::new(input), targets }
}
