//! Finds the cheapest tree of joins for a graph.
//!
//! Up to [`EXHAUSTIVE_INPUTS_MAX`] inputs, dynamic programming finds the best tree for each subset (Selinger et al.,
//! 1979, with bushy trees). Larger graphs are joined greedily, one input at a time. Two sides without a condition
//! between them are joined only if there is no other way, because an estimate that is too low makes that very costly.
//!
//! If the rows are wanted in an order or up to a limit, the greedy search also tries to begin with an input that yields
//! them so, and to keep that order.

use std::collections::BTreeMap;
use std::rc::Rc;

use flotilla_sql_types::error::{Result, SqlError};

use super::graph::{Graph, Set, positions};
use crate::optimize::access::Order;
use crate::optimize::estimate::{Estimate, Read, clamp_rows, join_rows, lateral_cost, share_of};
use crate::optimize::is_volatile;
use crate::optimize::physical::Planner;
use crate::plan::{Expr, JoinKind};

/// The work for `n` inputs grows as 3 to the power of `n`.
const EXHAUSTIVE_INPUTS_MAX: usize = 10;
/// The number of first inputs that the greedy search tries, times the number of inputs.
const GREEDY_STARTS_BUDGET: usize = 64;
/// The greedy search assumes that each row of a partial result causes this much cost in later joins.
const LATER_ROW_COST: f64 = 10.0;

pub(super) struct Tree {
    pub(super) set: Set,
    pub(super) estimate: Estimate,
    /// The number of joins without a condition.
    cross_joins: usize,
    pub(super) shape: Shape,
}

pub(super) enum Shape {
    /// `is_streaming` is set if the input is read in the wanted order and up to the limit.
    Input { position: usize, is_streaming: bool },
    /// `conditions` are positions in `Graph::conditions`.
    Join { left: Rc<Tree>, right: Rc<Tree>, method: Method, conditions: Vec<usize> },
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Method {
    Hash,
    /// Also for a lateral input. This and `Repeated` become a lookup join if the right side has a suitable first scan.
    NestedLoop,
    Lookup,
    /// Runs `Input::repeated` for each left row.
    Repeated,
    /// A semi join that removes the duplicates of its right side, and looks up the left rows.
    Reversed,
}

/// What the consumer of the joins reads.
#[derive(Clone, Copy)]
struct Goal {
    /// The share of the rows.
    share: f64,
    /// Whether the first input must stay the leftmost one, because it is read only in part.
    is_streaming: bool,
    keeps_order: bool,
}

impl Goal {
    const ALL_ROWS: Self = Self { share: 1.0, is_streaming: false, keeps_order: false };
}

impl Tree {
    fn is_better(&self, other: &Self, goal: Goal) -> bool {
        let rank = |tree: &Self| (tree.cross_joins, tree.estimate.cost_of_share(goal.share));
        rank(self) < rank(other)
    }
}

/// Returns the best tree, and whether it yields its rows in `order`.
pub(super) fn best_tree(planner: &Planner<'_>, graph: &Graph, order: Order<'_>) -> Result<(Rc<Tree>, bool)> {
    let count = graph.inputs.len();
    let leaves = graph.inputs.iter().enumerate().map(|(position, input)| leaf(position, input.estimate, false));
    let mut search = Search { planner, graph, leaves: leaves.collect(), rows: BTreeMap::new(), reads: BTreeMap::new() };
    let best = if count <= 2 || (count <= EXHAUSTIVE_INPUTS_MAX && planner.spend(3_usize.pow(count as u32))) {
        match search.exhaustive(false)? {
            None => search.exhaustive(true)?,
            connected => connected,
        }
    } else {
        let starts = search.leaves.iter().filter(|leaf| !graph.is_dependent(leaf.set)).cloned().collect();
        search.greedy_from_each(starts, Goal::ALL_ROWS)?
    };
    let best = best.ok_or_else(|| SqlError::internal("lateral references form a cycle"))?;

    let keeps_order = !order.keys.is_empty();
    let goal = Goal { share: share_of(order.limit, best.estimate.rows), is_streaming: true, keeps_order };
    let streaming = graph.inputs.iter().enumerate().filter_map(|(at, input)| Some(leaf(at, input.streaming?, true)));
    Ok(match search.greedy_from_each(streaming.collect(), goal)? {
        Some(tree)
            if tree.cross_joins <= best.cross_joins
                && order.cost(tree.estimate, keeps_order) < order.cost(best.estimate, false) =>
        {
            (tree, keeps_order)
        }
        _ => (best, false),
    })
}

fn leaf(position: usize, estimate: Estimate, is_streaming: bool) -> Rc<Tree> {
    Rc::new(Tree { set: 1 << position, estimate, cross_joins: 0, shape: Shape::Input { position, is_streaming } })
}

struct Search<'a> {
    planner: &'a Planner<'a>,
    graph: &'a Graph,
    /// The tree that reads all rows of each input.
    leaves: Vec<Rc<Tree>>,
    /// The number of rows of each set. All trees for one set must agree on it.
    rows: BTreeMap<Set, f64>,
    /// What a lookup in an input reads, by its position and the conditions of the join.
    reads: BTreeMap<(usize, Vec<usize>), Option<Read>>,
}

impl<'a> Search<'a> {
    fn exhaustive(&mut self, allows_cross_joins: bool) -> Result<Option<Rc<Tree>>> {
        let mut best: Vec<Option<Rc<Tree>>> = vec![None; 1 << self.leaves.len()];
        for (position, leaf) in self.leaves.iter().enumerate() {
            best[1 << position] = Some(Rc::clone(leaf));
        }
        for set in 1..best.len() {
            self.planner.env.check_canceled()?;
            // Descending order makes the order of the `FROM` clause win a tie.
            let mut right = (set - 1) & set;
            while right != 0 {
                if let (Some(a), Some(b)) = (&best[set ^ right], &best[right])
                    && let Some(tree) = self.join(a, b, Goal::ALL_ROWS, allows_cross_joins)?
                    && best[set].as_ref().is_none_or(|other| tree.is_better(other, Goal::ALL_ROWS))
                {
                    best[set] = Some(Rc::new(tree));
                }
                right = (right - 1) & set;
            }
        }
        Ok(best.pop().flatten())
    }

    /// Runs the greedy search from the smallest of `starts`, and returns the best result.
    fn greedy_from_each(&mut self, mut starts: Vec<Rc<Tree>>, goal: Goal) -> Result<Option<Rc<Tree>>> {
        starts.sort_by(|a, b| a.estimate.rows.total_cmp(&b.estimate.rows));
        starts.truncate(GREEDY_STARTS_BUDGET.div_ceil(self.leaves.len()));
        let mut best: Option<Rc<Tree>> = None;
        for start in starts {
            if let Some(tree) = self.greedy(start, goal)?
                && best.as_ref().is_none_or(|other| tree.is_better(other, goal))
            {
                best = Some(tree);
            }
        }
        Ok(best)
    }

    fn greedy(&mut self, mut joined: Rc<Tree>, goal: Goal) -> Result<Option<Rc<Tree>>> {
        for _ in 1..self.leaves.len() {
            let mut next = self.best_step(&joined, goal, false)?;
            if next.is_none() {
                next = self.best_step(&joined, goal, true)?;
            }
            let Some(next) = next else { return Ok(None) };
            joined = Rc::new(next);
        }
        Ok(Some(joined))
    }

    /// Returns the join of `joined` with the input that it is best to add next.
    fn best_step(&mut self, joined: &Rc<Tree>, goal: Goal, allows_cross_joins: bool) -> Result<Option<Tree>> {
        let score =
            |tree: &Tree| tree.estimate.plus(0.0, tree.estimate.rows * LATER_ROW_COST).cost_of_share(goal.share);
        let all: Set = Set::MAX >> (Set::BITS as usize - self.leaves.len());
        let mut best: Option<Tree> = None;
        for position in positions(all & !joined.set) {
            self.planner.env.check_canceled()?;
            let input = Rc::clone(&self.leaves[position]);
            let swapped = if goal.is_streaming { None } else { self.join(&input, joined, goal, allows_cross_joins)? };
            for tree in self.join(joined, &input, goal, allows_cross_joins)?.into_iter().chain(swapped) {
                if best.as_ref().is_none_or(|other| score(&tree) < score(other)) {
                    best = Some(tree);
                }
            }
        }
        Ok(best)
    }

    /// Returns the cheapest join of `left` and `right` in this order, or `None` if there is none.
    fn join(
        &mut self,
        left: &Rc<Tree>,
        right: &Rc<Tree>,
        goal: Goal,
        allows_cross_joins: bool,
    ) -> Result<Option<Tree>> {
        let (graph, set) = (self.graph, left.set | right.set);
        let only = graph.only(right.set);
        if graph.is_dependent(left.set) || only.is_some_and(|(_, input)| input.needs & !left.set != 0) {
            return Ok(None);
        }
        let conditions = graph.between(left.set, right.set);
        let is_single_row = |set: Set| positions(set).all(|position| graph.inputs[position].is_single_row);
        let is_cross = conditions.is_empty() && !graph.is_dependent(right.set) && !is_single_row(set);
        if is_cross && !allows_cross_joins {
            return Ok(None);
        }
        let attached = only.and_then(|(_, input)| input.kind);
        let kind = attached.unwrap_or(JoinKind::Inner);
        // The other conditions are applied to the result of an outer join.
        let is_on = |at: &usize| attached.is_none() || graph.conditions[*at].owner.is_some();
        let (on, after): (Vec<usize>, Vec<usize>) = conditions.iter().copied().partition(is_on);
        let rows = self.rows(left, right, kind, &on, &after);
        let (a, b) = (left.estimate, right.estimate);

        let mut methods = Vec::new();
        if let Some((_, input)) = only.filter(|(_, input)| input.is_lateral) {
            methods.push((Method::NestedLoop, a.for_each_in_batch(lateral_cost(kind, b), input.saving, rows)));
        } else {
            let has_key = on.iter().any(|at| graph.conditions[*at].hash_key(left.set, right.set).is_some());
            if has_key && !goal.keeps_order {
                methods.push((Method::Hash, a.hash_join(kind, b, rows)));
            }
            // If both sides are larger than estimated, comparing all pairs is far worse than hashing.
            if !has_key || (goal.keeps_order && is_single_row(right.set)) {
                methods.push((Method::NestedLoop, a.nested_loop(b, rows)));
            }
        }
        if let Some((position, input)) = only.filter(|_| kind != JoinKind::Full) {
            if let Some(estimate) = self.lookup_join(a, left.set, position, &on, rows)? {
                methods.push((Method::Lookup, estimate));
            }
            if let Some(repeated) = input.repeated.as_ref().filter(|repeated| repeated.needs & !left.set == 0) {
                let runs = a.for_each_in_batch(lateral_cost(kind, repeated.estimate), repeated.saving, rows);
                let risk = if is_single_row(left.set) { 0.0 } else { repeated.risk };
                methods.push((Method::Repeated, runs.plus(risk, 0.0)));
            }
            if let Some((table, _)) = graph.only(left.set).filter(|_| kind == JoinKind::Semi && !goal.is_streaming)
                && let Some(keys) = graph.semi_join_keys(position)
                && let distinct = b.deduplicated(self.planner.estimator.groups(&keys, b.rows))
                && let Some(estimate) = self.lookup_join(distinct, right.set, table, &on, rows)?
            {
                methods.push((Method::Reversed, estimate));
            }
        }
        let cost = |(_, estimate): &(Method, Estimate)| estimate.cost_of_share(goal.share);
        Ok(methods.into_iter().min_by(|x, y| cost(x).total_cmp(&cost(y))).map(|(method, estimate)| Tree {
            set,
            estimate,
            cross_joins: left.cross_joins + right.cross_joins + usize::from(is_cross),
            shape: Shape::Join { left: Rc::clone(left), right: Rc::clone(right), method, conditions },
        }))
    }

    fn exprs(&self, conditions: &[usize]) -> Vec<&'a Expr> {
        let graph = self.graph;
        conditions.iter().map(|at| &graph.conditions[*at].expr).collect()
    }

    /// Estimates the rows of a join with the conditions `on`, which then pass the conditions `after`.
    fn rows(&mut self, left: &Tree, right: &Tree, kind: JoinKind, on: &[usize], after: &[usize]) -> f64 {
        if let Some(rows) = self.rows.get(&(left.set | right.set)) {
            return *rows;
        }
        let (estimator, fixed, on) = (self.planner.estimator, &self.graph.fixed, self.exprs(on));
        let mut candidates = right.estimate.rows;
        if matches!(kind, JoinKind::Semi | JoinKind::Anti) {
            candidates = estimator.distinct_matches(&on, &self.graph.outputs(right.set), candidates);
        }
        let matches = candidates * estimator.selectivity(&on, fixed);
        let rows = join_rows(kind, left.estimate.rows, right.estimate.rows, matches);
        let rows = clamp_rows(rows * estimator.selectivity(&self.exprs(after), fixed));
        self.rows.insert(left.set | right.set, rows);
        rows
    }

    /// Estimates a join that yields `rows` by a lookup in the input at `position` for each row of the inputs `left`,
    /// whose estimate is `outer`. Returns `None` if the conditions `on` give no key for that.
    fn lookup_join(
        &mut self,
        outer: Estimate,
        left: Set,
        position: usize,
        on: &[usize],
        rows: f64,
    ) -> Result<Option<Estimate>> {
        let Some(table) = &self.graph.inputs[position].keyed else {
            return Ok(self.lookup(position, left, on)?.map(|read| outer.lookup_join(&read, rows)));
        };
        let conditions: Vec<&Expr> = self.exprs(on).into_iter().filter(|condition| !is_volatile(condition)).collect();
        let keys = table.lookup_keys(&conditions);
        Ok(keys.map(|keys| outer.for_each_row(Estimate::of_relations(1.0, &keys, false).total, rows)))
    }

    /// Returns what one lookup in the input at `position` reads for a row of `left`, if it is a table with an index.
    fn lookup(&mut self, position: usize, left: Set, on: &[usize]) -> Result<Option<Read>> {
        let graph = self.graph;
        let Some((scan, own)) = &graph.inputs[position].table else { return Ok(None) };
        let key = (position, on.to_vec());
        if let Some(read) = self.reads.get(&key) {
            return Ok(*read);
        }
        let mut read = None;
        if !own.iter().any(is_volatile) {
            let conditions = self.exprs(on).into_iter().chain(own).collect();
            read = self.planner.lookup_path(scan, conditions, &graph.outputs(left))?.and_then(|path| path.read);
        }
        self.reads.insert(key, read);
        Ok(read)
    }
}
