//! Spreads a given set of ranges evenly over the cluster, usually the empty ranges that a bulk load is about to fill.
//!
//! Balancing alone does not do that: it only needs the totals of the stores to be even, and may leave all the new
//! ranges on the stores of the range from which they were split.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_types::StoreId;

use super::leader::may_scatter_leader;
use super::replicas::{fit_after_swap, swapped};
use super::snapshots::{Budget, Priority};
use super::{Context, Obstacle, Plan, Step, check_operable};
use crate::Reason;
use crate::history::Aspect;
use crate::view::{Counters, Range, Slot, StoreList};

/// The number of consecutive failed operators after which a range is left where it is.
const FAILURES_MAX: u32 = 3;

/// The ranges that are being scattered.
#[derive(Debug, Default)]
pub(crate) struct Scatter {
    destinations: BTreeMap<Slot, Destination>,
    /// The ranges that their latest scatter skipped, because they were unavailable or their operators kept failing.
    skipped: BTreeSet<Slot>,
}

#[derive(Debug)]
struct Destination {
    /// The voters to move, in order, each from the first store to the second.
    moves: Vec<(StoreId, StoreId)>,
    leader: Option<StoreId>,
}

impl Scatter {
    pub(crate) fn contains(&self, slot: Slot) -> bool {
        self.destinations.contains_key(&slot)
    }

    pub(crate) fn slots(&self) -> impl Iterator<Item = Slot> {
        self.destinations.keys().copied()
    }

    pub(crate) fn skipped(&self) -> impl Iterator<Item = Slot> {
        self.skipped.iter().copied()
    }

    /// Forgets a range that was merged away.
    pub(crate) fn forget(&mut self, slot: Slot) {
        self.destinations.remove(&slot);
        self.skipped.remove(&slot);
    }

    /// Assigns each range the stores that have received the fewest of these ranges so far, among those that fit its
    /// policy at least as well as its present ones.
    pub(crate) fn add(&mut self, cx: &Context<'_>, slots: &[Slot]) {
        let view = cx.view;
        let (mut replicas, mut leaders, mut datacenters) =
            (Counters::default(), Counters::default(), Counters::default());
        for slot in slots {
            let range = view.range(*slot);
            let (rules, mut voters) = (view.rules(range), range.voters());
            // Moving the leader's replica first spreads the work of sending the other snapshots.
            voters.sort_by_key(|store| Some(*store) != range.leader);
            let mut moves = Vec::new();
            for at in 0..voters.len() {
                let (from, fit) = (voters[at], rules.fit(&view.locate(&voters)));
                let candidates = view.stores.iter().filter(|store| {
                    let mut next: StoreList = voters.clone();
                    next[at] = store.id;
                    let is_free = !range.is_on(store.id) && !voters.contains(&store.id) && store.is_balance_target();
                    let has_room = view.has_room(range, store.id);
                    store.id == from || (is_free && has_room && rules.fit(&view.locate(&next)) <= fit)
                });
                let best = candidates.min_by_key(|store| {
                    let share = ((replicas.get(store.id) + 1) as f64 / store.replica_weight()).to_bits();
                    (share, store.id != from, cx.tiebreak(*slot, store.id))
                });
                voters[at] = best.map_or(from, |store| store.id);
                replicas.add(voters[at], 1);
                moves.extend((voters[at] != from).then_some((from, voters[at])));
            }
            let datacenter = |store: StoreId| view.stores.get(store).location.datacenter;
            let may_lead = |store: &StoreId| Some(*store) == range.leader || may_scatter_leader(view, range, *store);
            let leader = voters.into_iter().filter(may_lead).min_by_key(|store| {
                (leaders.get(*store), datacenters.get(datacenter(*store)), cx.tiebreak(*slot, *store))
            });
            if let Some(leader) = leader {
                leaders.add(leader, 1);
                datacenters.add(datacenter(leader), 1);
            }
            self.skipped.remove(slot);
            self.destinations.insert(*slot, Destination { moves, leader });
        }
    }

    /// Plans the range's next operator. Returns `None` once the range has been scattered or skipped.
    pub(crate) fn plan(&mut self, cx: &Context<'_>, slot: Slot) -> Option<Result<Plan, Obstacle>> {
        let range = cx.view.range(slot);
        if cx.history.failures(slot, Aspect::of(Reason::Scatter)) >= FAILURES_MAX || !cx.view.is_available(range) {
            self.destinations.remove(&slot);
            self.skipped.insert(slot);
            return None;
        }
        let Some(step) = self.destinations.get(&slot).and_then(|to| to.next_step(cx, range)) else {
            self.destinations.remove(&slot);
            return None;
        };
        Some(check_operable(cx, slot, Reason::Scatter).and(step).map(|step| Plan {
            slot,
            reason: Reason::Scatter,
            steps: vec![step],
        }))
    }
}

impl Destination {
    /// Skips the moves that are done, and those that have become unsafe since they were chosen.
    fn next_step(&self, cx: &Context<'_>, range: &Range) -> Option<Result<Step, Obstacle>> {
        let (view, voters) = (cx.view, range.voters());
        // Ranges that were just split by hand are known only from the request, until the next poll.
        let Some(current) = range.leader else { return Some(Err(Obstacle::LeaderUnknown)) };
        let is_sound = !range.descriptor.is_joint() && voters.iter().all(|store| view.is_live(*store));
        let is_due = |(from, to): &&(StoreId, StoreId)| {
            voters.contains(from)
                && !range.is_on(*to)
                && view.stores.get(*to).is_balance_target()
                && view.has_room(range, *to)
                && fit_after_swap(view, range, *from, *to).0 <= fit_after_swap(view, range, *from, *from).0
        };
        if let Some((from, to)) = self.moves.iter().filter(|_| is_sound).find(is_due) {
            let has_budget = Budget::new(cx, range, Some(*from), Priority::Balance).admits(*to, &[]);
            let step = Step::ChangeReplicas(swapped(range, *from, *to));
            return Some(if has_budget { Ok(step) } else { Err(Obstacle::SnapshotBudget) });
        }
        let leader =
            self.leader.filter(|to| *to != current && voters.contains(to) && may_scatter_leader(view, range, *to));
        leader.map(|leader| Ok(Step::TransferLeader(leader)))
    }
}
