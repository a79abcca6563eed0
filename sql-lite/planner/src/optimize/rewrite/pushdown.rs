//! Moves conditions towards the scans.
//!
//! The conditions of a group of inner joins end up in filters above its joins, unless they concern only one of its
//! inputs. The join planner distributes them. A volatile condition never moves, because that would change how often it
//! runs. Only a leakproof condition moves into a `security_barrier` view. As in PostgreSQL, a condition without a
//! subquery also moves below a locking clause, so the rows that it rejects are not locked.

use std::collections::BTreeMap;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::ColumnId;

use super::Rewriter;
use super::disjunctions::factored;
use super::equalities::implied_for;
use super::leakproof::{is_leakproof, is_safe, preserves_equality};
use super::rename::{Renaming, renamed};
use super::semi_joins::split_nested;
use crate::optimize::{
    VarSet, apply_conditions, as_var, for_each_subquery, has_subquery, is_volatile, outputs, plans_in, take, uses_any,
};
use crate::plan::{
    Expr, ExprKind, Join, JoinKind, Node, Plan, QuantifiedOp, SetOperator, SubqueryKind, Var, conjuncts,
};

/// Maximum total size of the copies of a condition in the inputs of a set operation, in bytes.
const COPIES_BYTES_MAX: usize = 4 << 20;
/// Maximum number of conditions of one filter that become joins. Each makes the plan one level deeper.
const SEMI_JOINS_MAX: usize = 64;
/// The same for a whole statement, whose filters can all be on top of each other.
const ALL_SEMI_JOINS_MAX: usize = 1000;

impl Rewriter<'_> {
    /// Returns a plan that yields the rows of `plan` that satisfy `conditions`, none of which is volatile.
    pub(crate) fn push_down(self, mut plan: Plan, mut conditions: Vec<Expr>) -> Result<Plan> {
        self.env.check_canceled()?;
        match plan {
            Plan::Filter { input, predicate } => {
                let (volatile, mut movable): (Vec<_>, Vec<_>) =
                    factored([predicate]).into_iter().partition(is_volatile);
                if !self.is_rechecked {
                    movable = movable.into_iter().flat_map(split_nested).collect();
                }
                if volatile.is_empty() {
                    return self.push_down(*input, movable.into_iter().chain(conditions).collect());
                }
                return self.finish(self.finish(self.push_down(*input, movable)?, volatile)?, conditions);
            }
            Plan::Join(join) => return self.push_into_join(*join, conditions),
            Plan::SetOperation { .. } => return self.push_into_set_operation(plan, conditions),
            _ => {}
        }
        self.push_into_subqueries(&mut plan)?;
        let (mut below, mut inner) = (Vec::new(), Self { is_joined: false, ..self });
        if matches!(plan, Plan::Barrier { .. }) {
            (below, conditions) = conditions.into_iter().partition(is_leakproof);
        } else if matches!(plan, Plan::Lock { .. }) {
            (conditions, below) = conditions.into_iter().partition(has_subquery);
            inner.is_rechecked = true;
        } else if !conditions.is_empty()
            && let Some(blocked) = blocked_vars(&plan)
        {
            if let Plan::Compute { exprs, .. } = &plan {
                let computed: BTreeMap<Var, &Expr> = exprs.iter().map(|(var, expr)| (*var, expr)).collect();
                conditions.iter_mut().try_for_each(|condition| inline_copies(condition, &computed, self.env))?;
            }
            let merged = merged_keys(&plan);
            let moves = |condition: &Expr| {
                !uses_any(condition, &blocked)
                    && match &plan {
                        Plan::Distinct { .. } | Plan::Window(_) => is_safe(condition) && preserves_equality(condition),
                        Plan::Aggregate { .. } => !uses_any(condition, &merged) || preserves_equality(condition),
                        _ => true,
                    }
            };
            (below, conditions) = conditions.into_iter().partition(moves);
        }
        // The conditions belong to the last input. The others are the bodies of CTEs, or there are no conditions.
        for input in plan.inputs_mut().into_iter().rev() {
            *input = inner.push_down(take(input), std::mem::take(&mut below))?;
        }
        self.finish(plan, conditions)
    }

    fn push_into_subqueries(self, plan: &mut Plan) -> Result<()> {
        for_each_subquery(plan, &mut |subquery| {
            *subquery = Self { is_rechecked: false, is_joined: false, ..self }.push_down(take(subquery), Vec::new())?;
            Ok(())
        })
    }

    /// Gives each input of the set operation `plan` a copy of the conditions.
    fn push_into_set_operation(self, mut plan: Plan, conditions: Vec<Expr>) -> Result<Plan> {
        let is_append = matches!(plan, Plan::SetOperation { op: SetOperator::Union, all: true, .. });
        let copies_max = if conditions.is_empty() { 0 } else { plans_in(&plan).count() };
        let (below, above): (Vec<_>, Vec<_>) = conditions.into_iter().partition(|condition| {
            (if is_append { !has_subquery(condition) } else { is_safe(condition) && preserves_equality(condition) })
                && Node::Expr(condition).size_bytes().saturating_mul(copies_max) <= COPIES_BYTES_MAX
        });
        if let Plan::SetOperation { inputs, vars, .. } = &mut plan {
            for input in inputs {
                let renaming: Renaming = vars.iter().copied().zip(input.columns.iter().copied()).collect();
                let copies =
                    below.iter().map(|condition| renamed(condition, &renaming, self.env)).collect::<Result<_>>()?;
                input.plan = self.push_down(take(&mut input.plan), copies)?;
            }
        }
        self.finish(plan, above)
    }

    fn push_into_join(self, mut join: Join, mut conditions: Vec<Expr>) -> Result<Plan> {
        reduce_outer_join(&mut join, &conditions);
        let left_vars = outputs(&join.left);
        if let Some(plan) = self.decorrelate_lateral(&mut join, &left_vars) {
            return self.push_down(plan, conditions);
        }
        // The join's condition may now use further variables of the right side.
        let right_vars = outputs(&join.right);
        let (mut left, mut right, mut above) = (Vec::new(), Vec::new(), Vec::new());
        let (mut on, movable): (Vec<_>, Vec<_>) = factored(join.condition.take()).into_iter().partition(is_volatile);
        for condition in movable {
            match join.kind {
                JoinKind::Inner => conditions.push(condition),
                JoinKind::Left | JoinKind::Semi | JoinKind::Anti if !uses_any(&condition, &left_vars) => {
                    right.push(condition)
                }
                _ => on.push(condition),
            }
        }
        for condition in conditions {
            match join.kind {
                JoinKind::Full => above.push(condition),
                _ if !uses_any(&condition, &right_vars) => left.push(condition),
                JoinKind::Inner if !uses_any(&condition, &left_vars) => right.push(condition),
                _ => above.push(condition),
            }
        }
        if join.kind != JoinKind::Full {
            let is_inner = join.kind == JoinKind::Inner;
            let known = || left.iter().chain(&right).chain(&on).chain(above.iter().filter(|_| is_inner));
            let for_left = if is_inner { implied_for(&join.left, &join.right, known(), self.env)? } else { Vec::new() };
            let for_right = implied_for(&join.right, &join.left, known(), self.env)?;
            left.extend(for_left);
            right.extend(for_right);
            // The conditions that stay here can still make outer joins below unnecessary.
            reduce_outer_joins(&mut join.left, &above);
            reduce_outer_joins(&mut join.right, if is_inner { &above } else { &on });
        }
        let inner = Self { is_joined: self.is_joined || join.kind == JoinKind::Inner, ..self };
        let (left, right) = (inner.push_down(join.left, left)?, inner.push_down(join.right, right)?);
        let mut plan = Plan::Join(Box::new(Join { left, right, condition: Expr::and(on), ..join }));
        self.push_into_subqueries(&mut plan)?;
        self.finish(plan, above)
    }

    /// Applies conditions that cannot move below `plan`, whose own conditions have been moved.
    fn finish(self, plan: Plan, conditions: Vec<Expr>) -> Result<Plan> {
        let (mut rest, mut joins) = (Vec::new(), Vec::new());
        for condition in conditions {
            self.env.check_canceled()?;
            let may_join = joins.len() < SEMI_JOINS_MAX && self.semi_joins.get() + joins.len() < ALL_SEMI_JOINS_MAX;
            match may_join.then(|| self.semi_join(&condition, &plan)).flatten() {
                Some(join) => joins.push(join),
                None => rest.push(condition),
            }
        }
        self.semi_joins.set(self.semi_joins.get() + joins.len());
        let is_filtered = !rest.is_empty();
        let mut plan = apply_conditions(plan, rest);
        if is_filtered {
            self.push_into_subqueries(&mut plan)?;
        }
        for join in joins {
            let left_vars = outputs(&plan);
            let (on, mut own): (Vec<_>, Vec<_>) =
                conjuncts(join.condition).into_iter().partition(|condition| uses_any(condition, &left_vars));
            own.extend(implied_for(&join.right, &plan, on.iter().chain(&own), self.env)?);
            let right = self.push_down(join.right, own)?;
            plan = Plan::Join(Box::new(Join { left: plan, right, condition: Expr::and(on), ..join }));
        }
        Ok(plan)
    }
}

/// Keeps `join` from adding rows with NULLs that `conditions` on its result would remove.
fn reduce_outer_join(join: &mut Join, conditions: &[Expr]) {
    let is_required = |side: &Plan| {
        let vars = outputs(side);
        conditions.iter().any(|condition| rejects_null(condition, &vars))
    };
    if join.kind == JoinKind::Full {
        if is_required(&join.right) {
            std::mem::swap(&mut join.left, &mut join.right);
        }
        if is_required(&join.left) {
            join.kind = JoinKind::Left;
        }
    }
    if join.kind == JoinKind::Left && is_required(&join.right) {
        join.kind = JoinKind::Inner;
    }
}

/// Calls [`reduce_outer_join`] for the tree of joins at `plan`.
fn reduce_outer_joins(plan: &mut Plan, conditions: &[Expr]) {
    match plan {
        _ if conditions.is_empty() => {}
        Plan::Filter { input, predicate } if !is_volatile(predicate) => reduce_outer_joins(input, conditions),
        Plan::Compute { input, exprs } if !exprs.iter().any(|(_, expr)| is_volatile(expr)) => {
            reduce_outer_joins(input, conditions);
        }
        Plan::Join(join) => {
            reduce_outer_join(join, conditions);
            reduce_outer_joins(&mut join.left, conditions);
            reduce_outer_joins(&mut join.right, conditions);
        }
        _ => {}
    }
}

/// Returns the variables that a condition must not use if it is to move below `plan`, or `None` if none may move.
fn blocked_vars(plan: &Plan) -> Option<VarSet> {
    let all_except = |keys: &[Var]| Some(plan.output_vars().into_iter().filter(|var| !keys.contains(var)).collect());
    match plan {
        Plan::Compute { exprs, .. } if exprs.iter().any(|(_, expr)| is_volatile(expr)) => None,
        Plan::Aggregate { group_by, .. } if group_by.is_empty() => None,
        Plan::Compute { .. } | Plan::Aggregate { .. } | Plan::Sort { .. } | Plan::With { .. } => {
            Some(plan.produced_vars().into_iter().collect())
        }
        // Without rows, the node would yield the row for an empty set, to which the condition must apply too.
        Plan::Expand(expand) if !expand.has_empty_set() => Some(plan.produced_vars().into_iter().collect()),
        Plan::Distinct { on, .. } => all_except(on),
        Plan::Window(window) => all_except(&window.partition_by),
        _ => None,
    }
}

/// Returns the keys of an aggregation whose values in one group can come from different rows of a table. Those of a
/// table whose whole primary key is among the keys cannot.
fn merged_keys(plan: &Plan) -> VarSet {
    let Plan::Aggregate { input, group_by, .. } = plan else { return VarSet::new() };
    let mut merged: VarSet = group_by.iter().copied().collect();
    for plan in plans_in(input) {
        let Plan::Scan(scan) = plan else { continue };
        let is_grouped = |id: ColumnId| {
            scan.columns.iter().any(|(at, var)| scan.table.columns[*at].id == id && group_by.contains(var))
        };
        if scan.table.primary_index().key_columns().all(is_grouped) {
            for (_, var) in &scan.columns {
                merged.remove(var);
            }
        }
    }
    merged
}

/// Replaces the variables that copy another one, or are a function of one such as `lower`, which an index may have.
fn inline_copies(expr: &mut Expr, computed: &BTreeMap<Var, &Expr>, env: &Environment) -> Result<()> {
    let is_simple = |source: &Expr| match &source.kind {
        ExprKind::Var(_) => true,
        ExprKind::Call(call) => matches!(&call.args[..], [arg] if as_var(arg).is_some()) && is_safe(source),
        _ => false,
    };
    if let ExprKind::Var(var) = expr.kind
        && let Some(source) = computed.get(&var)
        && is_simple(source)
    {
        expr.kind = source.try_clone(env)?.kind;
    }
    expr.operands_mut().into_iter().try_for_each(|operand| inline_copies(operand, computed, env))
}

/// Returns whether `condition` cannot be true when all of `vars` are NULL. It then removes the rows that an outer join
/// adds, so an inner join has the same result, and that can start with either side.
pub(crate) fn rejects_null(condition: &Expr, vars: &VarSet) -> bool {
    match &condition.kind {
        ExprKind::And(parts) => parts.iter().any(|part| rejects_null(part, vars)),
        ExprKind::Or(branches) => branches.iter().all(|branch| rejects_null(branch, vars)),
        ExprKind::Quantified { op: QuantifiedOp::Compare(_), all: false, left, .. } => is_null(left, vars),
        ExprKind::Subquery(subquery) => matches!(&subquery.kind, SubqueryKind::Any(test) if rejects_null(test, vars)),
        ExprKind::Not(test) => match &test.kind {
            ExprKind::IsNull(operand) => is_null(operand, vars),
            _ => is_null(test, vars),
        },
        _ => is_null(condition, vars),
    }
}

/// Returns true only if `expr` is NULL when all of `vars` are.
fn is_null(expr: &Expr, vars: &VarSet) -> bool {
    match &expr.kind {
        ExprKind::Var(var) => vars.contains(var),
        ExprKind::Cast { input, .. } => is_null(input, vars),
        ExprKind::Compare { left, right, .. } => is_null(left, vars) || is_null(right, vars),
        ExprKind::Call(call) => call.function.is_strict && call.args.iter().any(|arg| is_null(arg, vars)),
        _ => false,
    }
}
