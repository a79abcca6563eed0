//! Walks a plan and makes the choices that determine how it runs. A plan for which they are made is *finished*.

use std::cell::{Cell, RefCell};

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::FormatContext;
use flotilla_types::Wait;

use super::access::{AccessPath, Order};
use super::estimate::Estimator;
use super::joins::{cross_join, is_join_group};
use super::rewrite::Rewriter;
use super::virtual_keys::KeyedTable;
use super::{apply_conditions, for_each_subquery, has_subquery, has_subquery_on, is_volatile, outputs, take, uses_any};
use crate::plan::{Expr, ExprKind, KeyValues, LockTarget, Node, Plan, Scan, SortKey, Var, Vars, conjuncts};

/// The work that a statement may spend on optional alternatives, in nodes that are planned a further time or in pairs
/// of inputs that are joined. Without a limit it would be exponential in the depth of subqueries.
const EFFORT_MAX: usize = 200_000;
/// The share of that work for a node that is copied and planned again.
const NODE_EFFORT: usize = 8;
/// Maximum number of conditions on one input that get filters of their own.
const SEPARATE_FILTERS_MAX: usize = 8;

pub(super) struct Planner<'a> {
    pub(super) env: &'a Environment,
    pub(super) vars: &'a RefCell<Vars>,
    pub(super) estimator: &'a Estimator<'a>,
    /// See [`Rewriter::is_rechecked`].
    is_rechecked: Cell<bool>,
    /// See [`Rewriter::semi_joins`].
    semi_joins: Cell<usize>,
    remaining_effort: Cell<usize>,
}

/// A finished plan.
pub(super) struct Planned {
    pub(super) plan: Plan,
    /// Whether its rows have the requested order without a sort.
    pub(super) is_ordered: bool,
}

/// What the consumer of a finished plan needs from the nodes that are added to it.
#[derive(Clone, Copy, Default)]
pub(super) struct Needs {
    pub(super) keeps_order: bool,
    /// The number of rows after which the consumer stops.
    pub(super) limit: Option<f64>,
}

impl Needs {
    /// `is_ordered` says whether the plan has `order`. Otherwise a sort will read all of its rows.
    pub(super) fn new(order: Order<'_>, is_ordered: bool) -> Self {
        Self { keeps_order: is_ordered, limit: order.limit.filter(|_| is_ordered || order.keys.is_empty()) }
    }

    /// Also keeps the order that an unfinished plan has from an `ORDER BY`, if `is_sorted` is set.
    const fn or_sorted(self, is_sorted: bool) -> Self {
        Self { keeps_order: self.keeps_order || is_sorted, ..self }
    }
}

/// Returns the scan and its conditions, if `plan` is a scan with at most a filter above it.
pub(super) fn as_scan<'p>(plan: &'p Plan, env: &Environment) -> Option<(&'p Scan, Vec<Expr>)> {
    match plan {
        Plan::Scan(scan) => Some((scan, Vec::new())),
        Plan::Filter { input, predicate } => match &**input {
            Plan::Scan(scan) => Some((scan, conjuncts([predicate.try_clone(env).ok()?]))),
            _ => None,
        },
        _ => None,
    }
}

/// Returns whether the rows of an unfinished plan come from a sort.
fn is_sorted(plan: &Plan) -> bool {
    match plan {
        Plan::Sort { .. } | Plan::Window(_) => true,
        Plan::Join(_) | Plan::Aggregate { .. } => false,
        _ => plan.inputs().into_iter().any(is_sorted),
    }
}

/// Returns whether `keys` sort by all of `vars`, and by nothing else.
fn is_order_of(keys: &[SortKey], vars: &[Var]) -> bool {
    !keys.is_empty()
        && keys.iter().all(|key| vars.contains(&key.var))
        && vars.iter().all(|var| keys.iter().any(|key| key.var == *var))
}

impl<'a> Planner<'a> {
    pub(super) const fn new(vars: &'a RefCell<Vars>, estimator: &'a Estimator<'a>, env: &'a Environment) -> Self {
        Self {
            env,
            vars,
            estimator,
            is_rechecked: Cell::new(false),
            semi_joins: Cell::new(0),
            remaining_effort: Cell::new(EFFORT_MAX),
        }
    }

    pub(super) fn rewriter(&self) -> Rewriter<'_> {
        Rewriter {
            env: self.env,
            vars: self.vars,
            semi_joins: &self.semi_joins,
            is_rechecked: self.is_rechecked.get(),
            is_joined: true,
        }
    }

    /// Returns whether the statement can afford this much optional work, and then counts it.
    pub(super) fn spend(&self, effort: usize) -> bool {
        let remaining = self.remaining_effort.get().checked_sub(effort);
        remaining.inspect(|remaining| self.remaining_effort.set(*remaining)).is_some()
    }

    /// Like [`Self::spend`], for planning a copy of `plan`.
    pub(super) fn spend_on_copy(&self, plan: &Plan) -> bool {
        let affordable = self.remaining_effort.get() / NODE_EFFORT;
        self.spend(Node::Plan(plan).descendants().take(affordable + 1).count() * NODE_EFFORT)
            && self.env.reserve_temporary(Node::Plan(plan).copy_bytes()).is_ok()
    }

    pub(super) fn plan(&self, plan: Plan) -> Result<Plan> {
        Ok(self.plan_ordered(plan, Order::default())?.plan)
    }

    /// Plans `plan`, and counts a sort against the choices that do not yield its rows in `order`.
    pub(super) fn plan_ordered(&self, plan: Plan, order: Order<'_>) -> Result<Planned> {
        self.env.check_canceled()?;
        if let Some((scan, conditions)) = as_scan(&plan, self.env) {
            let path = self.access_path(scan, &conditions, order)?;
            let is_ordered = path.is_ordered();
            let plan = self.filtered_scan(scan, path, conditions, Needs::new(order, is_ordered))?;
            return Ok(Planned { plan, is_ordered });
        }
        if let Some(table) = KeyedTable::of(&plan) {
            return Ok(Planned { plan: self.plan_keyed_table(table, Needs::new(order, false))?, is_ordered: false });
        }
        if let Some(plan) = self.plan_first_groups(&plan, order)? {
            return Ok(Planned { plan, is_ordered: true });
        }
        match plan {
            plan if is_join_group(&plan) => self.plan_join_group(plan, order),
            Plan::Join(join) => self.plan_single_join(*join, order),
            Plan::Filter { input, predicate } => {
                let is_sorted = is_sorted(&input);
                // `HAVING` may reject any number of groups.
                let limit = order.limit.filter(|_| !matches!(*input, Plan::Aggregate { .. }));
                let Planned { plan, is_ordered } = self.plan_ordered(*input, Order { limit, ..order })?;
                let needs = Needs::new(order, is_ordered).or_sorted(is_sorted);
                Ok(Planned { plan: self.filtered(plan, conjuncts([predicate]), needs)?, is_ordered })
            }
            Plan::Barrier { input, view } => {
                let Planned { plan, is_ordered } = self.plan_ordered(*input, order)?;
                Ok(Planned { plan: Plan::Barrier { input: Box::new(plan), view }, is_ordered })
            }
            // The limit counts distinct rows, which says nothing about how much of the input is read.
            Plan::Distinct { input, on } if is_order_of(order.keys, &on) => {
                let Planned { plan, is_ordered } = self.plan_ordered(*input, Order { limit: None, ..order })?;
                Ok(Planned { plan: Plan::Distinct { input: Box::new(plan), on }, is_ordered })
            }
            Plan::Compute { input, exprs } => {
                let source = |key: &SortKey| match exprs.iter().find(|(var, _)| *var == key.var) {
                    Some((_, Expr { kind: ExprKind::Var(var), .. })) => SortKey { var: *var, ..*key },
                    _ => *key,
                };
                let (keys, is_sorted): (Vec<_>, _) = (order.keys.iter().map(source).collect(), is_sorted(&input));
                let input_order = Order { keys: &keys, computed: &exprs, limit: order.limit };
                let Planned { plan, is_ordered } = self.plan_ordered(*input, input_order)?;
                let needs = Needs::new(order, is_ordered).or_sorted(is_sorted);
                Ok(Planned {
                    plan: self.finish_node(Plan::Compute { input: Box::new(plan), exprs }, needs)?,
                    is_ordered,
                })
            }
            Plan::With { mut ctes, input } => {
                for cte in &mut ctes {
                    cte.body.plan = self.plan(take(&mut cte.body.plan))?;
                    self.estimator.define_cte(cte.id, &cte.body)?;
                }
                let Planned { plan, is_ordered } = self.plan_ordered(*input, order)?;
                Ok(Planned { plan: Plan::With { ctes, input: Box::new(plan) }, is_ordered })
            }
            plan => Ok(Planned { plan: self.plan_other(plan, Needs::new(order, false).limit)?, is_ordered: false }),
        }
    }

    /// Plans a node that passes no requested order on to its inputs. A `LIMIT` may stop reading after `limit` rows.
    fn plan_other(&self, plan: Plan, limit: Option<f64>) -> Result<Plan> {
        if let Some(plan) = self.plan_min_max(&plan)? {
            return Ok(plan);
        }
        match plan {
            Plan::Sort { input, keys } => {
                let Planned { plan, is_ordered } = self.plan_ordered(*input, Order::new(&keys, limit))?;
                Ok(if is_ordered { plan } else { Plan::Sort { input: Box::new(plan), keys } })
            }
            Plan::Lock { input, targets } => {
                let was_rechecked = self.is_rechecked.replace(true);
                let input = self.plan_ordered(*input, Order::new(&[], limit))?.plan;
                self.is_rechecked.set(was_rechecked);
                Ok(lock(input, targets, limit.is_some()))
            }
            Plan::Recursive(mut union) => {
                union.initial.plan = self.plan(take(&mut union.initial.plan))?;
                self.estimator.define_cte(union.working_table, &union.initial)?;
                union.step.plan = self.plan(take(&mut union.step.plan))?;
                Ok(Plan::Recursive(union))
            }
            mut plan => {
                self.limit_sort_input(&mut plan)?;
                let limit = match &plan {
                    Plan::Limit { offset, count, .. } => {
                        Some(self.estimator.rows_wanted(offset.as_ref(), count.as_ref()))
                    }
                    _ => None,
                };
                let needs = Needs::default().or_sorted(plan.inputs().into_iter().any(is_sorted));
                for input in plan.inputs_mut() {
                    *input = self.plan_ordered(take(input), Order::new(&[], limit))?.plan;
                }
                self.finish_node(plan, needs)
            }
        }
    }

    /// Plans a subquery that runs for each evaluation of its expression.
    pub(super) fn plan_subquery(&self, subquery: &mut Plan) -> Result<()> {
        let was_rechecked = self.is_rechecked.replace(false);
        *subquery = self.plan(take(subquery))?;
        self.is_rechecked.set(was_rechecked);
        Ok(())
    }

    /// Calls [`Self::plan_subquery`] for the subqueries in the expressions of `plan` itself.
    pub(super) fn plan_subqueries(&self, mut plan: Plan) -> Result<Plan> {
        for_each_subquery(&mut plan, &mut |subquery| self.plan_subquery(subquery))?;
        Ok(plan)
    }

    /// Adds filters to a finished plan. Each condition with a correlated subquery gets its own, after the others, so
    /// that it sees few rows even if it becomes a join.
    pub(super) fn filtered(&self, mut plan: Plan, mut conditions: Vec<Expr>, needs: Needs) -> Result<Plan> {
        let mut correlated = Vec::new();
        if conditions.iter().any(has_subquery) {
            let vars = outputs(&plan);
            correlated.extend(conditions.extract_if(.., |condition| has_subquery_on(condition, &vars)));
        }
        if !conditions.is_empty() {
            plan = self.plan_subqueries(apply_conditions(plan, conditions))?;
        }
        // A very long list would make the plan too deep.
        let rest = correlated.split_off(correlated.len().min(SEPARATE_FILTERS_MAX));
        for condition in correlated.into_iter().chain(Expr::and(rest)) {
            plan = self.finish_node(plan.filter(Some(condition)), needs)?;
        }
        Ok(plan)
    }

    /// Finishes a scan with a path that was derived from `conditions`.
    pub(super) fn filtered_scan(
        &self,
        scan: &Scan,
        path: AccessPath,
        conditions: Vec<Expr>,
        needs: Needs,
    ) -> Result<Plan> {
        self.filtered_read(self.read_by(scan, path)?, conditions, needs)
    }

    /// Finishes `read`, a plan whose scans have keys that were derived from `conditions`.
    pub(super) fn filtered_read(&self, mut read: Plan, mut conditions: Vec<Expr>, needs: Needs) -> Result<Plan> {
        if !Node::Plan(&read).has_subquery() {
            return self.filtered(read, conditions, needs);
        }
        // A condition that does not depend on the row may be there to keep a subquery from running and failing.
        let columns = outputs(&read);
        let constant = conditions.extract_if(.., |condition| !uses_any(condition, &columns) && !is_volatile(condition));
        let outer = self.filtered(Plan::one_row(), constant.collect(), Needs::default())?;
        let values = self.extract_subqueries(outer, &mut read, &mut conditions, Needs::default())?;
        Ok(cross_join(values, self.filtered(read, conditions, needs)?))
    }

    /// Replaces each value with a subquery in the key ranges of `read`, and its original in `conditions`, with a new
    /// variable. Returns `outer` with those variables added. The subquery would otherwise run twice, and one with
    /// `SKIP LOCKED` could return two different rows.
    pub(super) fn extract_subqueries(
        &self,
        outer: Plan,
        read: &mut Plan,
        conditions: &mut [Expr],
        needs: Needs,
    ) -> Result<Plan> {
        fn key_values(plan: &mut Plan) -> Vec<&mut Expr> {
            if matches!(plan, Plan::Scan(_) | Plan::VirtualScan { .. }) {
                return plan.exprs_mut();
            }
            plan.inputs_mut().into_iter().flat_map(key_values).collect()
        }
        fn first_subquery(plan: &mut Plan) -> Option<Expr> {
            key_values(plan).into_iter().find(|value| has_subquery(value)).cloned()
        }
        fn replace(expr: &mut Expr, old: &Expr, new: &Expr) {
            if expr == old {
                *expr = new.clone();
            }
            expr.operands_mut().into_iter().for_each(|operand| replace(operand, old, new));
        }
        let mut exprs = Vec::new();
        while let Some(value) = first_subquery(read) {
            self.env.check_canceled()?;
            let var = self.vars.borrow_mut().add("subquery", value.ty);
            for expr in key_values(read).into_iter().chain(&mut *conditions) {
                replace(expr, &value, &Expr::var(var, value.ty));
            }
            exprs.push((var, value));
        }
        if exprs.is_empty() {
            Ok(outer)
        } else {
            self.finish_node(Plan::Compute { input: Box::new(outer), exprs }, needs)
        }
    }
}

/// Adds a `Lock`, or lets a lookup by primary key take the lock itself. That saves a round trip, and a transaction that
/// waits for the row reads its latest version instead of restarting.
///
/// Such a scan also locks the rows that its filter rejects, and those that are newer than the statement. So it replaces
/// the `Lock` only if it reads one key and has no other condition. Otherwise it gets a `Scan::early_lock`, if it reads
/// one key, or if it has neither another condition nor a `LIMIT`. In a table that is homed by row, READ COMMITTED
/// needs the `Lock` to follow a row that moves to another region.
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
                if scan.index != 0 || scan.lock.is_some() || !range.is_point(scan.table.primary_index()) {
                    break;
                }
                let is_one_row = range.prefix.iter().all(|values| matches!(values, KeyValues::Equal(_)));
                // Each column of the key comes from a condition of its own.
                let is_exact = conditions == range.prefix.len();
                if is_one_row && is_exact && target.changes_key.is_none() && scan.table.homing.is_none() {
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
