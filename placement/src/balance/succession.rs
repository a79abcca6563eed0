//! Assigns successor lists, so that the leaders of a lost region, datacenter, rack or node land evenly on the others
//! at election time, without waiting for the driver.
//!
//! The default election order is pseudo-random, and so is roughly even already. Only the lists that correct the
//! remainder are written, because each takes a Raft entry and wakes its range. Three distributions are evened out for
//! the loss of each [`FailoverUnit`]:
//!
//! 1. the unit's leaders over the other units;
//! 2. the unit's leaders over the stores of the other units;
//! 3. the leaders of each of its stores over the other units, in case only that store or its rack is lost.
//!
//! A list is changed only if that lowers the weighted sum of the squared deviations, so the process ends. The
//! sum covers both kinds of unit, because one list decides who takes over from a datacenter and from its region.

use std::collections::BTreeMap;

use flotilla_types::{StoreId, stable_hash};

use super::level::{Band, Level, Pool};
use crate::Reason;
use crate::plan::{Context, Plan, Step, successors_with};
use crate::view::{FailoverUnit, Range, View, failover_target};

/// The band and the weight of each of the three distributions.
const DISTRIBUTIONS: [(Band, f64); 3] = [
    (Band { fraction: 0.02, minimum: 1.0 }, 4.0),
    (Band { fraction: 0.1, minimum: 1.0 }, 1.0),
    (Band { fraction: 0.1, minimum: 1.0 }, 1.0),
];
/// The number of a store's leaders that one search examines.
const RANGES_EXAMINED: usize = 64;
/// The least gain that is not a rounding error.
const GAIN_MIN: f64 = 0.01;

/// The planned leaders and the weight of each failover unit.
#[derive(Debug, Default)]
pub(super) struct Units {
    pools: BTreeMap<FailoverUnit, Pool>,
    weight: f64,
}

impl Units {
    /// Stores that are down for a short time keep their weight. Elections skip them anyway, and rewriting the lists
    /// twice would wake many ranges for nothing.
    pub(super) fn new(view: &View) -> Self {
        let mut units = Self::default();
        for store in view.stores.iter().filter(|store| !store.is_leaving()) {
            let leaders = view.tallies.get(store.id).leaders(None);
            for unit in store.failover_units() {
                units.pools.entry(unit).or_default().add(leaders, store.leader_weight());
            }
            units.weight += store.leader_weight();
        }
        units
    }

    /// Returns the levels of `successor` in the three distributions that concern the leaders on `leader`, if its unit
    /// is `lost`.
    fn levels(&self, view: &View, leader: StoreId, lost: FailoverUnit, successor: StoreId) -> [Level; 3] {
        let pool = |unit| self.pools.get(&unit).copied().unwrap_or_default();
        let store = view.stores.get(successor);
        let (tallies, unit) = (&view.tallies, store.unit_like(lost));
        let of_unit = Pool { value: pool(lost).value, weight: self.weight - pool(lost).weight };
        let of_store = Pool { value: tallies.get(leader).leaders(None), ..of_unit };
        [
            of_unit.level(tallies.failovers.get((lost, unit)) as f64, pool(unit).weight),
            of_unit.level(tallies.get(successor).takes_over_from.get(lost) as f64, store.leader_weight()),
            of_store.level(tallies.get(leader).fails_over_to.get(unit) as f64, pool(unit).weight),
        ]
    }

    /// Returns by how much it helps to give `range` the successor list `list`, if some distribution needs that.
    fn gain(&self, view: &View, leader: StoreId, range: &Range, list: &[StoreId]) -> Option<f64> {
        let (mut is_needed, mut gain) = (false, 0.0);
        for lost in view.stores.get(leader).failover_units() {
            let target = |list: &[StoreId]| failover_target(&view.stores, range, lost, list);
            let Some((from, to)) = target(&range.successors).zip(target(list)).filter(|(from, to)| from != to) else {
                continue;
            };
            let same_unit = view.stores.get(from).unit_like(lost) == view.stores.get(to).unit_like(lost);
            let (from, to) = (self.levels(view, leader, lost, from), self.levels(view, leader, lost, to));
            for (at, (band, weight)) in DISTRIBUTIONS.iter().enumerate().filter(|(at, _)| !same_unit || *at == 1) {
                is_needed |= band.should_move(from[at], to[at], 1.0);
                gain += weight * (from[at].surplus() - to[at].surplus() - 1.0);
            }
        }
        (is_needed && gain > GAIN_MIN).then_some(gain)
    }

    /// Finds the best change to the successor list of a range that `leader` leads.
    pub(super) fn find(&self, cx: &Context<'_>, leader: StoreId) -> Option<Plan> {
        let view = cx.view;
        let mut best: Option<(f64, Plan)> = None;
        let ranges = view.sample(&view.tallies.get(leader).led, None, stable_hash(cx.seed, leader.0));
        for (slot, range) in ranges.take(RANGES_EXAMINED).filter(|(slot, range)| cx.has_no_pending_change(*slot, range))
        {
            if !range.voters().iter().all(|voter| view.stores.get(*voter).is_balance_target()) {
                continue;
            }
            for list in candidate_lists(view, leader, range) {
                let gain = self.gain(view, leader, range, &list);
                if let Some(gain) = gain.filter(|gain| best.as_ref().is_none_or(|(best, _)| gain > best)) {
                    best =
                        Some((gain, Plan { slot, reason: Reason::Succession, steps: vec![Step::SetSuccessors(list)] }));
                }
            }
        }
        best.map(|(_, plan)| plan)
    }
}

/// Returns the lists that give `range` another successor for the loss of one unit, as far as its pins allow that. A
/// list for the loss of the region keeps a first successor that is inside the region.
fn candidate_lists(view: &View, leader: StoreId, range: &Range) -> Vec<Vec<StoreId>> {
    let (mut lists, mut kept) = (Vec::new(), None);
    for lost in view.stores.get(leader).failover_units() {
        let is_outside = |store: &StoreId| view.stores.get(*store).unit_like(lost) != lost;
        let from = failover_target(&view.stores, range, lost, &range.successors);
        for to in range.voters().into_iter().filter(|to| Some(*to) != from && is_outside(to)) {
            let first: Vec<_> = kept.filter(|kept| !is_outside(kept)).into_iter().chain([to]).collect();
            lists.push(successors_with(view, range, &first));
        }
        kept = from;
    }
    lists
}
