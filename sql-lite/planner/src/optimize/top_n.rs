//! Plans for `ORDER BY ... LIMIT` that read only a part of their input, although no index yields the result directly.

use flotilla_sql_functions::functions::{self, Declared};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::KeyPart;
use flotilla_sql_types::value::Type;

use super::access::Order;
use super::estimate::Estimate;
use super::physical::{Planned, Planner};
use super::{has_effects, has_subquery, is_invariant, plans_in, take};
use crate::plan::{Branch, Call, Expr, ExprKind, Node, Plan, Scan, SetOperator, SortKey, Var};

/// The factor by which reading a part must be cheaper, since it rests on the sizes of groups and takes more requests.
const GAIN_MIN: f64 = 2.0;
/// Maximum number of leading sort keys for which an index is sought.
const PREFIX_MAX: usize = 2;
/// Maximum number of inputs of a union that each get a sort.
const BRANCHES_MAX: usize = 64;

impl Planner<'_> {
    /// If the unfinished `plan` is a limit above a sort, limits the input of the sort too:
    ///
    /// - Each input of a `UNION ALL` yields only its own first rows.
    /// - If an index yields the order of the first keys, the input ends with the ties of the last wanted row in those.
    pub(super) fn limit_sort_input(&self, plan: &mut Plan) -> Result<()> {
        let Plan::Limit { input, offset, count: Some(count), ties } = plan else { return Ok(()) };
        let mut below = &mut **input;
        while let Plan::Compute { input, .. } = below {
            below = &mut **input;
        }
        let Plan::Sort { input, keys } = below else { return Ok(()) };
        if !offset.iter().chain([&*count]).all(is_invariant) || !self.may_read_in_part(input) {
            return Ok(());
        }
        let Some(rows) = rows_before_end(count, offset.as_ref()) else { return Ok(()) };
        let first_rows = |input: Plan, keys: Vec<SortKey>, ties: Vec<Var>| {
            let input = Box::new(Plan::Sort { input: Box::new(input), keys });
            Plan::Limit { input, offset: None, count: Some(rows.clone()), ties }
        };
        if let Plan::SetOperation { op: SetOperator::Union, all: true, inputs, vars } = &mut **input {
            if !ties.is_empty() || inputs.len() > BRANCHES_MAX {
                return Ok(());
            }
            for Branch { plan, columns } in inputs {
                let own = |key: &SortKey| {
                    vars.iter().position(|var| *var == key.var).map(|at| SortKey { var: columns[at], ..*key })
                };
                let has_scan = plans_in(plan).any(|node| matches!(node, Plan::Scan(_)));
                if let Some(keys) = keys.iter().map(own).collect::<Option<Vec<_>>>().filter(|_| has_scan) {
                    *plan = first_rows(take(plan), keys, Vec::new());
                }
            }
            return Ok(());
        }
        let limit = self.estimator.rows_wanted(offset.as_ref(), Some(&*count));
        if let Some(prefix) = self.ordered_prefix(input, keys, limit)? {
            **input = first_rows(take(input), prefix.to_vec(), prefix.iter().map(|key| key.var).collect());
        }
        Ok(())
    }

    /// Returns a finished plan that yields the first groups of the aggregation `plan` in `order`, each as soon as its
    /// rows have been read. Returns `None` if there is none, or if it is not cheaper.
    pub(super) fn plan_first_groups(&self, plan: &Plan, order: Order<'_>) -> Result<Option<Plan>> {
        let Plan::Aggregate { input, group_by, aggregates } = plan else { return Ok(None) };
        let (Some(limit), Some(first)) = (order.limit, order.keys.first()) else { return Ok(None) };
        let is_candidate = order.keys.iter().all(|key| group_by.contains(&key.var))
            && is_indexed(input, first.var)
            && !plan.exprs().into_iter().any(has_subquery)
            && self.may_read_in_part(plan)
            && self.spend_on_copy(input);
        if !is_candidate {
            return Ok(None);
        }
        let all = self.estimator.estimate(&self.plan(Plan::clone(input))?)?;
        let rows = limit * all.rows / self.estimator.groups(group_by, all.rows);
        let ordered = self.plan_first_rows(input, order.keys, rows, all)?.filter(|it| it.is_grouped_by(group_by));
        Ok(ordered.map(|input| Plan::Aggregate {
            input: Box::new(input),
            group_by: group_by.clone(),
            aggregates: aggregates.clone(),
        }))
    }

    /// A correlated plan is left alone, because reading beyond its prefetched rows takes a round trip for each run.
    fn may_read_in_part(&self, plan: &Plan) -> bool {
        !self.rewriter().is_rechecked && !has_effects(plan) && Node::Plan(plan).free_vars().is_empty()
    }

    /// Returns the leading `keys` in whose order the first `limit` rows of `input` are cheap, unless that is all keys.
    fn ordered_prefix<'k>(&self, input: &Plan, keys: &'k [SortKey], limit: f64) -> Result<Option<&'k [SortKey]>> {
        if keys.len() < 2 || !is_indexed(input, keys[0].var) || !self.spend_on_copy(input) {
            return Ok(None);
        }
        let Planned { plan, is_ordered } = self.plan_ordered(input.clone(), Order::new(keys, Some(limit)))?;
        if is_ordered {
            return Ok(None);
        }
        let all = self.estimator.estimate(&plan)?;
        for length in (1..=PREFIX_MAX.min(keys.len() - 1)).rev() {
            let vars: Vec<Var> = keys[..length].iter().map(|key| key.var).collect();
            let ties = all.rows / self.estimator.groups(&vars, all.rows);
            if self.plan_first_rows(input, &keys[..length], limit + ties, all)?.is_some() {
                return Ok(Some(&keys[..length]));
            }
        }
        Ok(None)
    }

    /// Returns a finished copy of `input` in the order of `keys`, if its first `rows` rows cost much less than `all`.
    fn plan_first_rows(&self, input: &Plan, keys: &[SortKey], rows: f64, all: Estimate) -> Result<Option<Plan>> {
        if !self.spend_on_copy(input) {
            return Ok(None);
        }
        let Planned { plan, is_ordered } = self.plan_ordered(input.clone(), Order::new(keys, Some(rows)))?;
        let is_cheap = is_ordered && GAIN_MIN * self.estimator.estimate(&plan)?.cost_of_first(Some(rows)) < all.total;
        Ok(is_cheap.then_some(plan))
    }
}

/// Returns whether `var` is a column that `plan` scans, and a key of some index.
fn is_indexed(plan: &Plan, var: Var) -> bool {
    let has_key = |scan: &Scan| {
        let Some((position, _)) = scan.columns.iter().find(|(_, own)| *own == var) else { return false };
        let part = KeyPart::Column(scan.table.columns[*position].id);
        scan.table.indexes.iter().flat_map(|index| &index.keys).any(|key| key.part == part)
    };
    plans_in(plan).any(|plan| matches!(plan, Plan::Scan(scan) if has_key(scan)))
}

/// Returns an expression for at least `count + offset` rows that cannot fail. A NULL counts as very many.
pub(super) fn rows_before_end(count: &Expr, offset: Option<&Expr>) -> Option<Expr> {
    let Some(offset) = offset else { return Some(count.clone()) };
    let add = functions::all().find(|it| it.name == "+" && it.parameters == [Declared::Exact(Type::INT8); 2])?;
    let bounded = |rows: &Expr| {
        let args = vec![rows.clone(), Expr::constant(i64::MAX / 2, Type::INT8)];
        Expr::new(ExprKind::Extreme { greatest: false, args }, Type::INT8)
    };
    Some(Expr::new(ExprKind::Call(Call::new(add, vec![bounded(count), bounded(offset)])), Type::INT8))
}
