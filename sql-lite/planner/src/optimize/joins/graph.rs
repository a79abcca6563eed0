//! The inputs of a group of joins with their estimates, and the conditions between them.

use std::collections::BTreeMap;

use flotilla_sql_types::error::Result;

use super::group::Member;
use crate::optimize::access::Order;
use crate::optimize::estimate::Estimate;
use crate::optimize::physical::{Planned, Planner, as_scan};
use crate::optimize::rewrite::{fixed_vars, restriction};
use crate::optimize::virtual_keys::{KeyedTable, has_keys};
use crate::optimize::{
    VarSet, as_var, equated, has_effects, has_subquery, has_subquery_on, is_single_row, is_volatile, outputs, plans_in,
    take, uses_any,
};
use crate::plan::{Comparison, Expr, ExprKind, JoinKind, Node, Plan, Scan, Var};

/// Some inputs of a graph, as one bit for the position of each.
pub(super) type Set = u128;

/// Maximum number of equal variables between all of which equalities are derived.
const CLASS_MAX: usize = 12;

pub(super) struct Graph {
    pub(super) inputs: Vec<Input>,
    /// The derived conditions come last.
    pub(super) conditions: Vec<Condition>,
    /// The conditions with correlated subqueries, each with the inputs that it needs. They are expensive, so they are
    /// applied wherever the fewest rows are.
    pub(super) deferred: Vec<(Set, Expr)>,
    /// The variables that a condition of an input equates with a constant.
    pub(super) fixed: VarSet,
}

pub(super) struct Input {
    /// Finished, unless this is a table.
    pub(super) plan: Plan,
    /// The scan and the conditions of a table, which can also be read by lookups.
    pub(super) table: Option<(Scan, Vec<Expr>)>,
    /// The same for a virtual table that has keys.
    pub(super) keyed: Option<KeyedTable>,
    pub(super) outputs: VarSet,
    pub(super) kind: Option<JoinKind>,
    /// The inputs that must be joined before this one.
    pub(super) needs: Set,
    /// Whether the plan itself uses their variables.
    pub(super) is_lateral: bool,
    /// The cost of the round trips that the runs of a lateral input share in a lookup join. It is 0 without one.
    pub(super) saving: f64,
    pub(super) is_single_row: bool,
    /// The estimate for the cheapest way to read all rows.
    pub(super) estimate: Estimate,
    /// The estimate for the best way to read the first rows in the wanted order, if there is one without a sort.
    pub(super) streaming: Option<Estimate>,
    pub(super) repeated: Option<Repeated>,
}

/// A finished plan for an input that runs for each left row, with the conditions of the join inside.
pub(super) struct Repeated {
    pub(super) plan: Plan,
    pub(super) needs: Set,
    pub(super) estimate: Estimate,
    /// See [`Input::saving`].
    pub(super) saving: f64,
    /// The cost that is added once, in case there are more left rows than estimated.
    pub(super) risk: f64,
}

pub(super) struct Condition {
    pub(super) expr: Expr,
    /// The inputs whose variables it uses.
    set: Set,
    /// The same for each operand, if the condition can be a key of a hash join.
    sides: Option<(Set, Set)>,
    /// The position of the attached input to whose join the condition belongs.
    pub(super) owner: Option<usize>,
    /// Identifies the equalities between variables that are all equal in the result.
    class: Option<usize>,
    is_derived: bool,
}

impl Condition {
    /// Returns the left and the right operand, if the condition is a key for a hash join of `left` and `right`.
    pub(super) fn hash_key(&self, left: Set, right: Set) -> Option<(&Expr, &Expr)> {
        let (first, second) = self.sides?;
        let is_within = |a: Set, b: Set| a & !left == 0 && b & !right == 0;
        let orders = [is_within(first, second), is_within(second, first)];
        equated(&self.expr).zip(orders).find_map(|(operands, fits)| fits.then_some(operands))
    }
}

/// Returns whether the right side of a join may test `condition` in addition to the join itself.
pub(super) fn can_repeat(condition: &Expr) -> bool {
    !has_subquery(condition) && !is_volatile(condition)
}

/// Returns the positions in `set`, in ascending order.
pub(super) fn positions(mut set: Set) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let position = (set != 0).then(|| set.trailing_zeros() as usize)?;
        set &= set - 1;
        Some(position)
    })
}

/// The input that produces each variable.
struct Producers(BTreeMap<Var, usize>);

impl Producers {
    fn set_of(&self, node: Node<'_>) -> Set {
        node.free_vars().iter().filter_map(|var| self.0.get(var)).fold(0, |set, position| set | (1 << *position))
    }

    /// Returns [`Input::saving`] for the plan `right`.
    fn saving(&self, planner: &Planner<'_>, right: &Plan) -> f64 {
        planner.prefetch_saving(right, &self.0.keys().copied().collect()).unwrap_or(0.0)
    }

    fn condition(&self, expr: Expr, owner: Option<usize>) -> Condition {
        let operands = equated(&expr).next().filter(|_| !is_volatile(&expr) && !has_subquery(&expr));
        let sides = operands.map(|(a, b)| (self.set_of(Node::Expr(a)), self.set_of(Node::Expr(b))));
        let (set, sides) = (self.set_of(Node::Expr(&expr)), sides.filter(|(a, b)| *a != 0 && *b != 0));
        Condition { expr, set, sides, owner, class: None, is_derived: false }
    }
}

impl Graph {
    /// `conditions` hold for the result. It is wanted in `order`.
    pub(super) fn new(
        planner: &Planner<'_>,
        mut members: Vec<Member>,
        conditions: Vec<Expr>,
        order: Order<'_>,
    ) -> Result<Self> {
        let mut producers = Producers(BTreeMap::new());
        for (position, member) in members.iter().enumerate() {
            producers.0.extend(member.plan.output_vars().into_iter().map(|var| (var, position)));
        }
        let mut graph = Self { inputs: Vec::new(), conditions: Vec::new(), deferred: Vec::new(), fixed: VarSet::new() };
        for (position, member) in members.iter_mut().enumerate() {
            graph.conditions.extend(member.on.drain(..).map(|expr| producers.condition(expr, Some(position))));
        }
        graph.distribute(planner, conditions, &mut members, &producers)?;
        graph.derive_equalities(planner, &members, &producers)?;
        // A limit applies to an input only if no join drops its rows.
        let keeps_rows = members[1..].iter().all(|member| member.kind == Some(JoinKind::Left));
        for member in members {
            graph.add_input(planner, member, &producers, order, keeps_rows)?;
        }
        Ok(graph)
    }

    /// Moves each of `conditions` to an input, to `self.conditions` or to `self.deferred`.
    fn distribute(
        &mut self,
        planner: &Planner<'_>,
        conditions: Vec<Expr>,
        members: &mut [Member],
        producers: &Producers,
    ) -> Result<()> {
        let all: VarSet = if conditions.is_empty() { VarSet::new() } else { producers.0.keys().copied().collect() };
        let mut own = vec![Vec::new(); members.len()];
        for expr in conditions {
            planner.env.check_canceled()?;
            let condition = producers.condition(expr, None);
            let first = positions(condition.set).next().unwrap_or(0);
            if has_subquery_on(&condition.expr, &all) && !is_lookup_key(planner, &condition, members, &all)? {
                self.deferred.push((condition.set, condition.expr));
            } else if condition.set.count_ones() <= 1 && members[first].kind.is_none() {
                own[first].push(condition.expr);
            } else {
                if matches!(condition.expr.kind, ExprKind::Or(_)) {
                    for position in positions(condition.set).filter(|position| members[*position].kind.is_none()) {
                        own[position].extend(restriction(&condition.expr, &outputs(&members[position].plan)));
                    }
                }
                self.conditions.push(condition);
            }
        }
        for (member, own) in members.iter_mut().zip(own).filter(|(_, own)| !own.is_empty()) {
            member.plan = planner.rewriter().push_down(take(&mut member.plan), own)?;
        }
        Ok(())
    }

    /// Adds `a = c` for `a = b` and `b = c`, so that the inputs of `a` and `c` can be joined first.
    fn derive_equalities(&mut self, planner: &Planner<'_>, members: &[Member], producers: &Producers) -> Result<()> {
        let free_var = |expr: &Expr| {
            as_var(expr).filter(|var| producers.0.get(var).is_some_and(|position| members[*position].kind.is_none()))
        };
        // The variables that are equal, each with the operand as which it is compared.
        let mut classes: Vec<BTreeMap<Var, Expr>> = Vec::new();
        let mut class_of: BTreeMap<Var, usize> = BTreeMap::new();
        let mut given = BTreeMap::new();
        for (position, condition) in self.conditions.iter().enumerate().filter(|(_, it)| it.owner.is_none()) {
            let Some((left, right)) = equated(&condition.expr).next() else { continue };
            let Some((a, b)) = free_var(left).zip(free_var(right)) else { continue };
            given.insert((a.min(b), a.max(b)), position);
            let [first, second] = [(a, left), (b, right)].map(|(var, operand)| {
                *class_of.entry(var).or_insert_with(|| {
                    classes.push(BTreeMap::from([(var, operand.clone())]));
                    classes.len() - 1
                })
            });
            if first != second {
                let moved = std::mem::take(&mut classes[second]);
                class_of.extend(moved.keys().map(|var| (*var, first)));
                classes[first].extend(moved);
            }
        }
        for (class, operands) in classes.iter().enumerate().filter(|(_, operands)| operands.len() <= CLASS_MAX) {
            for (skipped, (a, left)) in operands.iter().enumerate() {
                for (b, right) in operands.iter().skip(skipped + 1) {
                    if let Some(position) = given.get(&(*a, *b)) {
                        self.conditions[*position].class = Some(class);
                    } else if producers.0[a] != producers.0[b] {
                        let (left, right) = (left.try_clone(planner.env)?, right.try_clone(planner.env)?);
                        let derived = producers.condition(Expr::compare(Comparison::Equal, left, right), None);
                        self.conditions.push(Condition { class: Some(class), is_derived: true, ..derived });
                    }
                }
            }
        }
        Ok(())
    }

    fn add_input(
        &mut self,
        planner: &Planner<'_>,
        member: Member,
        producers: &Producers,
        order: Order<'_>,
        keeps_rows: bool,
    ) -> Result<()> {
        let (position, outputs) = (self.inputs.len(), outputs(&member.plan));
        let own: Set = 1 << position;
        let lateral = producers.set_of(Node::Plan(&member.plan));
        let on = self.conditions.iter().filter(|condition| condition.owner == Some(position));
        let needs = on.fold(lateral, |needs, condition| needs | condition.set) & !own;
        let keyed = KeyedTable::of(&member.plan).filter(|_| !member.is_finished && planner.spend_on_copy(&member.plan));
        let may_repeat = lateral == 0 && keyed.is_none();
        let repeated = if may_repeat { self.repeated(planner, &member, position, producers)? } else { None };
        if member.kind.is_none() {
            self.fixed.extend(fixed_vars(&member.plan));
        }
        let may_stream = member.kind.is_none()
            && needs == 0
            && (order.limit.is_some() || !order.keys.is_empty())
            && order.keys.iter().all(|key| outputs.contains(&key.var));

        let table =
            as_scan(&member.plan, planner.env).filter(|_| !member.is_finished).map(|(scan, own)| (scan.clone(), own));
        let (mut plan, mut streaming) = (member.plan, None);
        let (estimate, is_single_row) = if let Some((scan, conditions)) = &table {
            if may_stream {
                let path = planner.access_path(scan, conditions, order)?;
                streaming = (order.keys.is_empty() || path.is_ordered()).then_some(path.estimate);
            }
            let path = planner.access_path(scan, conditions, Order::default())?;
            (path.estimate, path.is_one_row)
        } else {
            let mut is_ordered = false;
            if !member.is_finished {
                let order = Order { limit: order.limit.filter(|_| keeps_rows), ..order };
                Planned { plan, is_ordered } =
                    planner.plan_ordered(plan, if may_stream { order } else { Order::default() })?;
            }
            let estimate = planner.estimator.estimate(&plan)?;
            streaming = (may_stream && (order.keys.is_empty() || is_ordered)).then_some(estimate);
            (estimate, is_single_row(&plan))
        };
        let (kind, is_lateral) = (member.kind, lateral != 0);
        let saving = if is_lateral { producers.saving(planner, &plan) } else { 0.0 };
        self.inputs.push(Input {
            plan,
            table,
            keyed,
            outputs,
            kind,
            needs,
            is_lateral,
            saving,
            is_single_row,
            estimate,
            streaming,
            repeated,
        });
        Ok(())
    }

    /// Plans `member` with the conditions that link it to other inputs, so that it can use their variables in its key
    /// ranges. A table needs that only for an `OR`, because a lookup join does the same in batches.
    fn repeated(
        &self,
        planner: &Planner<'_>,
        member: &Member,
        position: usize,
        producers: &Producers,
    ) -> Result<Option<Repeated>> {
        let own: Set = 1 << position;
        let links = |condition: &&Condition| {
            condition.owner == member.kind.map(|_| position)
                && condition.set & own != 0
                && !condition.is_derived
                && can_repeat(&condition.expr)
        };
        let conditions: Vec<&Condition> = self.conditions.iter().filter(links).collect();
        let needs = conditions.iter().fold(0, |needs, condition| needs | condition.set) & !own;
        let has_or = conditions.iter().any(|condition| matches!(condition.expr.kind, ExprKind::Or(_)));
        let is_useful = member.may_repeat
            && !member.is_finished
            && member.kind != Some(JoinKind::Full)
            && needs != 0
            && (has_or || as_scan(&member.plan, planner.env).is_none())
            && plans_in(&member.plan).any(|plan| matches!(plan, Plan::Scan(_)) || has_keys(plan))
            && !has_effects(&member.plan);
        if !is_useful || !planner.spend_on_copy(&member.plan) {
            return Ok(None);
        }
        let conditions = conditions.into_iter().map(|condition| condition.expr.clone()).collect();
        let plan = planner.plan(planner.rewriter().push_down(member.plan.clone(), conditions)?)?;
        let (estimate, risk) = (planner.estimator.estimate(&plan)?, planner.estimator.repeat_risk(&plan));
        Ok(Some(Repeated { needs, estimate, saving: producers.saving(planner, &plan), risk, plan }))
    }

    /// Returns the position and the input, if `set` has only one.
    pub(super) fn only(&self, set: Set) -> Option<(usize, &Input)> {
        let position = set.trailing_zeros() as usize;
        set.is_power_of_two().then(|| (position, &self.inputs[position]))
    }

    /// Returns whether `set` is an input that can only be the right side of a join.
    pub(super) fn is_dependent(&self, set: Set) -> bool {
        self.only(set).is_some_and(|(_, input)| input.kind.is_some() || input.needs != 0)
    }

    pub(super) fn outputs(&self, set: Set) -> VarSet {
        positions(set).flat_map(|position| &self.inputs[position].outputs).copied().collect()
    }

    /// Returns the positions of the conditions that are applied when `left` and `right` are joined.
    pub(super) fn between(&self, left: Set, right: Set) -> Vec<usize> {
        let attached = self.only(right).filter(|(_, input)| input.kind.is_some()).map(|(position, _)| position);
        let mut applied: Vec<usize> = Vec::new();
        for (position, condition) in self.conditions.iter().enumerate() {
            let set = condition.set;
            let applies = match condition.owner {
                Some(_) => condition.owner == attached,
                None => set & !(left | right) == 0 && set & right != 0 && (set & left != 0 || attached.is_some()),
            };
            // Every given condition is applied somewhere, so a derived one is needed only to link the two sides.
            let is_linked = || applied.iter().any(|other| self.conditions[*other].class == condition.class);
            if applies && !(condition.is_derived && is_linked()) {
                applied.push(position);
            }
        }
        applied
    }

    /// Returns the variables of the semi join's right side at `position` that its conditions equate with the left side,
    /// if it has no other conditions. An inner join with the distinct values of those is then equivalent.
    pub(super) fn semi_join_keys(&self, position: usize) -> Option<Vec<Var>> {
        let input = Some(&self.inputs[position]).filter(|it| it.kind == Some(JoinKind::Semi) && !it.is_lateral)?;
        let key = |condition: &Condition| {
            let keys = equated(&condition.expr).filter(|(_, other)| !uses_any(other, &input.outputs));
            keys.filter_map(|(key, _)| as_var(key)).find(|var| input.outputs.contains(var))
        };
        self.conditions.iter().filter(|condition| condition.owner == Some(position)).map(key).collect()
    }
}

/// Returns whether `condition` lets a table be looked up by the variables of other inputs.
fn is_lookup_key(planner: &Planner<'_>, condition: &Condition, members: &[Member], all: &VarSet) -> Result<bool> {
    for member in positions(condition.set).map(|position| &members[position]).filter(|it| it.kind.is_none()) {
        if let Some((scan, _)) = as_scan(&member.plan, planner.env)
            && planner.lookup_path(scan, vec![&condition.expr], all)?.is_some()
        {
            return Ok(true);
        }
        if KeyedTable::of(&member.plan).is_some_and(|table| table.exact_keys([&condition.expr].into_iter()).is_some()) {
            return Ok(true);
        }
    }
    Ok(false)
}
