//! Walks a plan and makes the choices that determine how it runs.

use std::cell::RefCell;

use flotilla_types::Wait;

use super::access::{self, Order, is_point};
use super::joins::{cross_join, is_join_group};
use super::{apply_conditions, for_each_subquery, has_subquery, is_volatile, outputs, take, uses_any};
use crate::context::Environment;
use crate::error::Result;
use crate::plan::{Expr, ExprKind, KeyValues, LockTarget, Plan, Scan, SortKey, Vars, conjuncts};

pub(super) struct Planner<'a> {
    pub(super) env: &'a Environment,
    pub(super) vars: RefCell<&'a mut Vars>,
}

/// A finished plan.
pub(super) struct Planned {
    pub(super) plan: Plan,
    /// Whether its rows have the requested order without a sort.
    pub(super) is_ordered: bool,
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
        Ok(self.plan_ordered(plan, Order::default())?.plan)
    }

    /// Plans `plan`, and prefers the indexes and join methods that yield its rows in `order`.
    pub(super) fn plan_ordered(&self, plan: Plan, order: Order<'_>) -> Result<Planned> {
        self.env.check_canceled()?;
        if let Some((scan, conditions)) = as_scan(&plan) {
            let path = access::choose(scan, &conditions, order, self.env)?;
            return Ok(Planned { plan: self.filtered_scan(path.scan, conditions)?, is_ordered: path.is_ordered });
        }
        match plan {
            plan if is_join_group(&plan) => self.plan_join_group(plan, order),
            Plan::Join(join) => self.plan_single_join(*join, order),
            Plan::Filter { input, predicate } => {
                let Planned { plan, is_ordered } = self.plan_ordered(*input, order)?;
                Ok(Planned { plan: self.filtered(plan, vec![predicate])?, is_ordered })
            }
            Plan::Barrier { input, view } => {
                let Planned { plan, is_ordered } = self.plan_ordered(*input, order)?;
                Ok(Planned { plan: Plan::Barrier { input: Box::new(plan), view }, is_ordered })
            }
            Plan::Compute { input, exprs } => {
                let source = |key: &SortKey| match exprs.iter().find(|(var, _)| *var == key.var) {
                    Some((_, Expr { kind: ExprKind::Var(var), .. })) => SortKey { var: *var, ..*key },
                    _ => *key,
                };
                let keys: Vec<_> = order.keys.iter().map(source).collect();
                let Planned { plan, is_ordered } = self.plan_ordered(*input, Order { keys: &keys, ..order })?;
                Ok(Planned { plan: self.plan_subqueries(Plan::Compute { input: Box::new(plan), exprs })?, is_ordered })
            }
            // If an order is requested, a sort above this node will read all rows before the `LIMIT` applies.
            plan => Ok(Planned {
                plan: self.plan_other(plan, order.is_limited && order.keys.is_empty())?,
                is_ordered: false,
            }),
        }
    }

    /// Plans a node that passes no requested order on to its inputs. `is_limited` is set if a `LIMIT` may stop reading
    /// its rows early.
    fn plan_other(&self, plan: Plan, is_limited: bool) -> Result<Plan> {
        if let Some(plan) = self.plan_min_max(&plan)? {
            return Ok(plan);
        }
        match plan {
            Plan::Sort { input, keys } => {
                let Planned { plan, is_ordered } = self.plan_ordered(*input, Order { keys: &keys, is_limited })?;
                Ok(if is_ordered { plan } else { Plan::Sort { input: Box::new(plan), keys } })
            }
            Plan::Lock { input, targets } => {
                Ok(lock(self.plan_ordered(*input, Order { keys: &[], is_limited })?.plan, targets, is_limited))
            }
            mut plan => {
                let order = Order { keys: &[], is_limited: matches!(plan, Plan::Limit { .. }) };
                for input in plan.inputs_mut() {
                    *input = self.plan_ordered(take(input), order)?.plan;
                }
                self.plan_subqueries(plan)
            }
        }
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

    /// Finishes a scan whose key ranges were derived from `conditions`.
    pub(super) fn filtered_scan(&self, scan: Scan, mut conditions: Vec<Expr>) -> Result<Plan> {
        let mut scan = Plan::Scan(Box::new(scan));
        if !scan.exprs().into_iter().any(has_subquery) {
            return self.filtered(scan, conditions);
        }
        // A condition that does not depend on the row may be there to keep a subquery from running and failing.
        let columns = outputs(&scan);
        let constant = conditions.extract_if(.., |condition| !uses_any(condition, &columns) && !is_volatile(condition));
        let outer = self.filtered(Plan::one_row(), constant.collect())?;
        let values = self.extract_subqueries(outer, &mut scan, &mut conditions)?;
        Ok(cross_join(values, self.filtered(scan, conditions)?))
    }

    /// Replaces each value with a subquery in the key ranges of `scan`, and its original in `conditions`, with a new
    /// variable. Returns `outer` with those variables added. The subquery would otherwise run twice, and one with
    /// `SKIP LOCKED` could return two different rows.
    pub(super) fn extract_subqueries(&self, outer: Plan, scan: &mut Plan, conditions: &mut [Expr]) -> Result<Plan> {
        fn replace(expr: &mut Expr, old: &Expr, new: &Expr) {
            if expr == old {
                *expr = new.clone();
            }
            expr.operands_mut().into_iter().for_each(|operand| replace(operand, old, new));
        }
        let mut exprs = Vec::new();
        while let Some(value) = scan.exprs().into_iter().find(|value| has_subquery(value)).cloned() {
            self.env.check_canceled()?;
            let var = self.vars.borrow_mut().add("subquery", value.ty);
            for expr in scan.exprs_mut().into_iter().chain(&mut *conditions) {
                replace(expr, &value, &Expr::var(var, value.ty));
            }
            exprs.push((var, value));
        }
        if exprs.is_empty() { Ok(outer) } else { self.plan_subqueries(Plan::Compute { input: Box::new(outer), exprs }) }
    }
}

/// Adds a `Lock`, or lets a lookup by primary key take the lock itself. That saves a round trip, and a transaction that
/// waits for the row reads its latest version instead of restarting.
///
/// Such a scan also locks the rows that its filter rejects, and those that are newer than the statement. So it replaces
/// the `Lock` only if it reads one key and has no other condition. Otherwise it gets a `Scan::early_lock`, if it reads
/// one key, or if it has neither another condition nor a `LIMIT`.
fn lock(mut input: Plan, targets: Vec<LockTarget>, is_limited: bool) -> Plan {
    let (mut source, mut conditions) = (&mut input, 0);
    loop {
        match source {
            Plan::Compute { exprs, .. } if exprs.iter().any(|(_, expr)| is_volatile(expr)) => break,
            Plan::Compute { input, .. } => source = input,
            Plan::Filter { input, predicate } => {
                conditions += if let ExprKind::And(args) = &predicate.kind { args.len() } else { 1 };
                source = input;
            }
            Plan::Scan(scan) => {
                let ([target], [range]) = (&targets[..], &scan.ranges[..]) else { break };
                if scan.index != 0 || scan.lock.is_some() || !is_point(scan.table.primary_index(), range) {
                    break;
                }
                let is_one_row = range.prefix.iter().all(|values| matches!(values, KeyValues::Equal(_)));
                // Each column of the key comes from a condition of its own.
                let is_exact = conditions == range.prefix.len();
                if is_one_row && is_exact && target.changes_key.is_none() {
                    (scan.lock, scan.wait) = (Some(target.strength), target.wait);
                    return input;
                }
                if target.wait == Wait::Block && (is_one_row || (is_exact && !is_limited)) {
                    scan.early_lock = Some(target.strength);
                }
                break;
            }
            _ => break,
        }
    }
    Plan::Lock { input: Box::new(input), targets }
}
