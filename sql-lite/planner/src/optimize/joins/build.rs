//! Makes the plan for a tree of joins.

use flotilla_sql_types::error::{Result, SqlError};

use super::graph::{Graph, Set, can_repeat};
use super::search::{Method, Shape, Tree};
use crate::optimize::access::Order;
use crate::optimize::physical::{Needs, Planned, Planner};
use crate::optimize::{has_effects, is_single_row, is_volatile, outputs, take};
use crate::plan::{Expr, Join, JoinKind, JoinMethod, Plan};

/// Returns the finished plan. `is_ordered` says whether `tree` yields its rows in `order`.
pub(super) fn build(
    planner: &Planner<'_>,
    mut graph: Graph,
    tree: &Tree,
    order: Order<'_>,
    is_ordered: bool,
) -> Result<Plan> {
    let mut deferred = std::mem::take(&mut graph.deferred);
    for (set, _) in &mut deferred {
        *set = fewest_rows(&graph, tree, *set).map_or(tree.set, |subtree| subtree.set);
    }
    Builder { planner, graph, order, deferred }.plan(tree, Needs::new(order, is_ordered))
}

/// Returns the part of `tree` with the fewest rows among those that have the inputs `set` and can take a filter.
fn fewest_rows<'t>(graph: &Graph, tree: &'t Tree, set: Set) -> Option<&'t Tree> {
    if set & !tree.set != 0 || graph.is_dependent(tree.set) {
        return None;
    }
    let below = match &tree.shape {
        Shape::Input { .. } | Shape::Join { method: Method::Reversed, .. } => None,
        Shape::Join { left, method: Method::Lookup | Method::Repeated, .. } => fewest_rows(graph, left, set),
        Shape::Join { left, right, .. } => fewest_rows(graph, left, set).or_else(|| fewest_rows(graph, right, set)),
    };
    Some(below.filter(|below| below.estimate.rows <= tree.estimate.rows).unwrap_or(tree))
}

struct Builder<'a> {
    planner: &'a Planner<'a>,
    graph: Graph,
    order: Order<'a>,
    /// The conditions with correlated subqueries, each with the set of the subtree after which it is applied.
    deferred: Vec<(Set, Expr)>,
}

impl Builder<'_> {
    fn plan(&mut self, tree: &Tree, needs: Needs) -> Result<Plan> {
        let (plan, mut filters) = match &tree.shape {
            Shape::Input { position, is_streaming } => (self.input(*position, *is_streaming)?, Vec::new()),
            Shape::Join { left, right, method, conditions } => {
                let attached = self.graph.only(right.set).and_then(|(_, input)| input.kind);
                let is_on = |at: &usize| attached.is_none() || self.graph.conditions[*at].owner.is_some();
                let (on, after): (Vec<usize>, Vec<usize>) = conditions.iter().copied().partition(is_on);
                let kind = attached.unwrap_or(JoinKind::Inner);
                let join = match method {
                    Method::Hash => self.hash_join(kind, left, right, &on)?,
                    Method::NestedLoop | Method::Repeated => {
                        self.nested_loop(kind, left, right, *method, &on, needs)?
                    }
                    Method::Lookup => {
                        let outer = self.plan(left, needs)?;
                        self.lookup_join(kind, outer, left.set, right.set, &on, needs)?
                    }
                    Method::Reversed => {
                        let keys = self.graph.only(right.set).and_then(|(at, _)| self.graph.semi_join_keys(at));
                        let keys = keys.ok_or_else(|| SqlError::internal("a semi join cannot be reversed"))?;
                        let outer = Plan::Distinct { input: Box::new(self.plan(right, Needs::default())?), on: keys };
                        self.lookup_join(JoinKind::Inner, outer, right.set, left.set, &on, needs)?
                    }
                };
                (self.planner.plan_subqueries(Plan::Join(Box::new(join)))?, self.exprs(&after))
            }
        };
        filters.extend(self.deferred.extract_if(.., |(set, _)| *set == tree.set).map(|(_, condition)| condition));
        self.planner.filtered(plan, filters, needs)
    }

    fn input(&mut self, position: usize, is_streaming: bool) -> Result<Plan> {
        let input = &mut self.graph.inputs[position];
        let plan = take(&mut input.plan);
        if input.table.is_none() {
            return Ok(plan);
        }
        let order = if is_streaming { self.order } else { Order::default() };
        let Planned { plan, is_ordered } = self.planner.plan_ordered(plan, order)?;
        // The search has found this path ordered. The result must not depend on both estimating alike.
        let is_done = is_ordered || order.keys.is_empty();
        Ok(if is_done { plan } else { Plan::Sort { input: Box::new(plan), keys: order.keys.to_vec() } })
    }

    fn exprs(&self, conditions: &[usize]) -> Vec<Expr> {
        conditions.iter().map(|at| self.graph.conditions[*at].expr.clone()).collect()
    }

    fn hash_join(&mut self, kind: JoinKind, left: &Tree, right: &Tree, on: &[usize]) -> Result<Join> {
        // A full join builds its table on the right side.
        let builds_left = left.estimate.builds_left(kind, right.estimate);
        let is_swapped = kind == JoinKind::Full && right.estimate.rows > left.estimate.rows;
        let (left, right) = if is_swapped { (right, left) } else { (left, right) };
        let (mut left_keys, mut right_keys, mut rest) = (Vec::new(), Vec::new(), Vec::new());
        for condition in on.iter().map(|at| &self.graph.conditions[*at]) {
            match condition.hash_key(left.set, right.set) {
                Some((left_key, right_key)) => {
                    left_keys.push(left_key.clone());
                    right_keys.push(right_key.clone());
                }
                None => rest.push(condition.expr.clone()),
            }
        }
        let (left, right) = (self.plan(left, Needs::default())?, self.plan(right, Needs::default())?);
        let method = JoinMethod::Hash { left_keys, right_keys, builds_left };
        Ok(Join { kind, left, right, condition: Expr::and(rest), method })
    }

    /// The join repeats the conditions that a repeated input has inside, because a recheck may not reach those.
    fn nested_loop(
        &mut self,
        kind: JoinKind,
        left: &Tree,
        right: &Tree,
        method: Method,
        on: &[usize],
        needs: Needs,
    ) -> Result<Join> {
        let left = self.plan(left, needs)?;
        let repeated = match right.shape {
            Shape::Input { position, .. } if method == Method::Repeated => self.graph.inputs[position].repeated.take(),
            _ => None,
        };
        let right = match repeated {
            Some(repeated) => repeated.plan,
            None => self.plan(right, Needs::default())?,
        };
        // A batch reads the left side ahead, which must not lock more rows.
        let is_batched = kind != JoinKind::Full
            && !is_single_row(&left)
            && self.planner.prefetch_saving(&right, &outputs(&left)).is_some()
            && !has_effects(&left);
        let method = if is_batched { JoinMethod::Lookup } else { JoinMethod::NestedLoop };
        Ok(Join { kind, left, right, condition: Expr::and(self.exprs(on)), method })
    }

    /// Joins `outer`, the finished plan for `outer_set`, with the only input of `table`.
    fn lookup_join(
        &self,
        kind: JoinKind,
        outer: Plan,
        outer_set: Set,
        table: Set,
        on: &[usize],
        needs: Needs,
    ) -> Result<Join> {
        if let Some(mut keyed) = self.graph.only(table).and_then(|(_, input)| input.keyed.clone()) {
            let mut conditions = self.exprs(on);
            let keys = keyed.exact_keys(conditions.iter().filter(|condition| !is_volatile(condition)));
            let mut scan = keyed.scan_by(keys.unwrap_or_default());
            let left = self.planner.extract_subqueries(outer, &mut scan, &mut conditions, needs)?;
            keyed.add_conditions(conditions.iter().filter(|condition| can_repeat(condition)).cloned());
            let right = self.planner.plan_keyed_table(keyed, Needs::default())?;
            // A virtual table needs no round trips, so the lookups are not batched.
            return Ok(Join { kind, left, right, condition: Expr::and(conditions), method: JoinMethod::NestedLoop });
        }
        let missing = || SqlError::internal("a lookup join has no index");
        let (scan, own) = self.graph.only(table).and_then(|(_, input)| input.table.as_ref()).ok_or_else(missing)?;
        let mut conditions = self.exprs(on);
        for condition in own {
            conditions.push(condition.try_clone(self.planner.env)?);
        }
        let path = self.planner.lookup_path(scan, conditions.iter().collect(), &self.graph.outputs(outer_set))?;
        let mut right = self.planner.read_by(scan, path.ok_or_else(missing)?)?;
        let left = self.planner.extract_subqueries(outer, &mut right, &mut conditions, needs)?;
        Ok(Join { kind, left, right, condition: Expr::and(conditions), method: JoinMethod::Lookup })
    }
}
