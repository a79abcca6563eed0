//! The driver's view of the cluster: stores, ranges, policies, and sums over the ranges of each store.
//!
//! The view is built from reports and may be out of date. That is safe, because a range rejects a split or a replica
//! change that is based on an old descriptor. Ranges change only through [`View::update`], which keeps the sums in step
//! and remembers the range for the next round.
//!
//! Nobody reports that a range has been merged away. The view infers it: a range never changes its start key, and the
//! generation of a key's owner only rises. A range is therefore gone once another one holds its start key at a higher
//! generation. The same rule rejects a late report of it.

mod gateways;
mod policies;
mod range;
mod stores;
mod tallies;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{Key, RangeDescriptor, RangeId, RangeLoad, RangeReport, StallCause, StoreId, Timestamp};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

pub(crate) use self::gateways::MainGateways;
use self::policies::Policies;
pub(crate) use self::range::{Intent, PolicyId, Range, Slot, StoreList};
pub(crate) use self::stores::{FailoverUnit, Store, Stores};
use self::tallies::Listing;
pub(crate) use self::tallies::{Counters, RangeSet, Tallies, failover_target};
use crate::layout::Rules;
use crate::topology::Location;
use crate::{DerivedPolicies, LeaderPolicy, Member, PolicySet};

/// The locations of a short list of stores.
pub(crate) type Locations<'a> = SmallVec<&'a Location, 5>;

/// Everything that the driver knows about the cluster.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) stores: Stores,
    pub(crate) policies: Policies,
    pub(crate) tallies: Tallies,
    pub(crate) main_gateways: MainGateways,
    /// The last reading of the wall clock.
    pub(crate) wall: Timestamp,
    ranges: Vec<Range>,
    slots: FxHashMap<RangeId, Slot>,
    by_start: BTreeMap<Key, Slot>,
    /// The slots of merged ranges to which others may still refer, and those that can be used again.
    gone: Vec<Slot>,
    free: Vec<Slot>,
    /// The ranges that changed since they were last examined.
    changed: BTreeSet<Slot>,
}

impl Default for View {
    fn default() -> Self {
        Self {
            stores: Stores::default(),
            policies: Policies::new(PolicySet::default(), Arc::default(), &[]),
            tallies: Tallies::default(),
            main_gateways: MainGateways::default(),
            wall: Timestamp::ZERO,
            ranges: Vec::new(),
            slots: FxHashMap::default(),
            by_start: BTreeMap::new(),
            gone: Vec::new(),
            free: Vec::new(),
            changed: BTreeSet::new(),
        }
    }
}

impl View {
    pub(crate) fn range(&self, slot: Slot) -> &Range {
        &self.ranges[slot.0 as usize]
    }

    /// Iterates over all ranges in slot order.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = (Slot, &Range)> {
        self.ranges.iter().zip(0..).filter(|(range, _)| !range.is_gone).map(|(range, slot)| (Slot(slot), range))
    }

    pub(crate) fn range_count(&self) -> usize {
        self.slots.len()
    }

    /// Returns the numbers of all slots, including those that hold no range.
    pub(crate) fn slot_numbers(&self) -> std::ops::Range<u32> {
        0..self.ranges.len() as u32
    }

    pub(crate) fn holds_range(&self, slot: Slot) -> bool {
        !self.range(slot).is_gone
    }

    /// Iterates in key order over the ranges that start at or after `key`.
    pub(crate) fn ranges_from(&self, key: &Key) -> impl Iterator<Item = Slot> {
        self.by_start.range::<Key, _>(key..).map(|(_, slot)| *slot)
    }

    pub(crate) fn starting_at(&self, key: &Key) -> Option<&Range> {
        self.by_start.get(key).map(|slot| self.range(*slot))
    }

    pub(crate) fn slot(&self, range: RangeId) -> Option<Slot> {
        self.slots.get(&range).copied()
    }

    pub(crate) fn rules(&self, range: &Range) -> &Rules {
        self.policies.get(range.policy)
    }

    pub(crate) fn locate<'a>(&self, stores: impl IntoIterator<Item = &'a StoreId>) -> Locations<'_> {
        stores.into_iter().map(|store| &self.stores.get(*store).location).collect()
    }

    pub(crate) fn is_live(&self, store: StoreId) -> bool {
        self.stores.get(store).state.is_live()
    }

    /// Returns whether `store` has the disk space for a new replica of the range that is not a repair.
    pub(crate) fn has_room(&self, range: &Range, store: StoreId) -> bool {
        self.stores.get(store).has_room(self.incoming_bytes(range, store))
    }

    /// Returns whether `store` has the disk space for a new replica of the range that is a repair.
    pub(crate) fn has_room_for_repair(&self, range: &Range, store: StoreId) -> bool {
        self.stores.get(store).has_room_for_repair(self.incoming_bytes(range, store))
    }

    /// Estimates the size of the range plus that of the snapshots in flight to `store`, which its last report omits.
    fn incoming_bytes(&self, range: &Range, store: StoreId) -> u64 {
        range.size_bytes.saturating_mul(1 + self.tallies.get(store).snapshots_received as u64)
    }

    /// Returns the range's leader, unless it is unknown or its store has failed.
    pub(crate) fn live_leader(&self, range: &Range) -> Option<StoreId> {
        range.leader.filter(|leader| self.is_live(*leader))
    }

    /// Returns whether the range's healthy replicas on live stores are a quorum.
    pub(crate) fn has_quorum(&self, range: &Range) -> bool {
        range.descriptor.is_quorum(|replica| self.is_live(replica.store) && !range.is_unhealthy_on(replica.store))
    }

    /// Returns why the range serves no requests, or `None` if nothing is known to keep it from that.
    pub(crate) fn outage(&self, range: &Range) -> Option<&'static str> {
        if !self.has_quorum(range) {
            let are_live = range.descriptor.is_quorum(|replica| self.is_live(replica.store));
            return Some(if are_live { "too many voters are quarantined" } else { "the live voters are not a quorum" });
        }
        let details = range.details();
        if details.is_diverged {
            return Some("the replicas have diverged");
        }
        let runs = |store: StoreId| self.is_live(store) && !self.stores.get(store).is_stalled;
        if !range.descriptor.is_quorum(|replica| runs(replica.store) && !range.is_unhealthy_on(replica.store)) {
            return Some("too many voters have a stalled disk or raftstore");
        }
        let stalls = || details.stalls.iter().filter(|(store, _)| runs(*store));
        let mut of_leaders = stalls().filter(|(_, it)| it.cause != StallCause::NoLeader && it.term >= range.term);
        if let Some((_, stall)) = of_leaders.next() {
            return Some(stall.cause.describe());
        }
        // A follower that is cut off has no leader either.
        let has_leader = |store: StoreId| {
            let is_leaderless = stalls().any(|(other, it)| *other == store && it.cause == StallCause::NoLeader);
            runs(store) && !range.is_unhealthy_on(store) && !is_leaderless
        };
        let is_leaderless = !details.stalls.is_empty() && !range.descriptor.is_quorum(|it| has_leader(it.store));
        is_leaderless.then(|| StallCause::NoLeader.describe())
    }

    /// Returns whether the range can execute an operator: it has a quorum, and its replicas have not diverged.
    pub(crate) fn is_available(&self, range: &Range) -> bool {
        self.has_quorum(range) && !range.details().is_diverged
    }

    /// Iterates over the ranges in `set` that have the given policy, or over all of them. `random` selects the first.
    pub(crate) fn sample<'a>(
        &'a self,
        set: &'a RangeSet,
        policy: Option<PolicyId>,
        random: u64,
    ) -> impl Iterator<Item = (Slot, &'a Range)> {
        let pivot = Slot((random % self.ranges.len().max(1) as u64) as u32);
        let pivot_policy = self.ranges.get(pivot.0 as usize).map_or(PolicyId::DEFAULT, |range| range.policy);
        set.cycle(policy, (pivot_policy, pivot)).map(|slot| (slot, self.range(slot)))
    }

    /// Returns a range that changed since it was last returned.
    pub(crate) fn pop_changed(&mut self) -> Option<Slot> {
        self.changed.pop_first()
    }

    pub(crate) fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Returns the slot of a range that was merged away. The caller must drop all references to it before the view
    /// learns another range, which may get the slot.
    pub(crate) fn pop_gone(&mut self) -> Option<Slot> {
        self.gone.pop().inspect(|slot| self.free.push(*slot))
    }

    /// Changes a range, unless it has been merged away.
    pub(crate) fn update(&mut self, slot: Slot, change: impl FnOnce(&mut Range)) {
        let range = &mut self.ranges[slot.0 as usize];
        if range.is_gone {
            return;
        }
        let before = Listing::of(range);
        self.tallies.count(&self.stores, range, -1);
        change(range);
        self.tallies.count(&self.stores, range, 1);
        let after = Listing::of(range);
        if before != after {
            self.tallies.unlist(slot, &before);
            self.tallies.list(slot, &after);
        }
        self.changed.insert(slot);
    }

    /// Adds a range, or adopts its descriptor if it is newer than the known one. Returns `None` if the range is known
    /// to have been merged away.
    pub(crate) fn learn(&mut self, descriptor: RangeDescriptor, now: Duration) -> Option<Slot> {
        if let Some(slot) = self.slot(descriptor.range) {
            if descriptor.generation > self.range(slot).descriptor.generation {
                let absorbed = self.remove_absorbed(&descriptor);
                self.update(slot, |range| {
                    range.learn(descriptor, now);
                    // The new leader reports the size seconds before the load. With only the load of its left half, the
                    // range would keep absorbing neighbours meanwhile, until it had to be split again.
                    range.load.requests += absorbed.requests;
                    range.load.written_bytes += absorbed.written_bytes;
                });
            }
            return Some(slot);
        }
        let start = &descriptor.span.start;
        let before = self.by_start.range::<Key, _>(..=start).next_back().map(|(_, slot)| &self.range(*slot).descriptor);
        if before.is_some_and(|other| other.span.contains(start) && other.generation >= descriptor.generation) {
            return None;
        }
        self.remove_absorbed(&descriptor);
        let policy = self.policies.at(start);
        let range = Range::new(descriptor, policy, now);
        let slot = self.free.pop().unwrap_or(Slot(self.ranges.len() as u32));
        self.slots.insert(range.descriptor.range, slot);
        self.by_start.insert(range.descriptor.span.start.clone(), slot);
        self.tallies.count(&self.stores, &range, 1);
        self.tallies.list(slot, &Listing::of(&range));
        match self.ranges.get_mut(slot.0 as usize) {
            Some(vacant) => *vacant = range,
            None => self.ranges.push(range),
        }
        self.changed.insert(slot);
        Some(slot)
    }

    /// Removes the other ranges whose start key `owner` holds at a higher generation. Returns their total load.
    fn remove_absorbed(&mut self, owner: &RangeDescriptor) -> RangeLoad {
        let inside = self.by_start.range::<Key, _>(&owner.span.start..&owner.span.end).map(|(_, slot)| *slot);
        let is_absorbed = |other: &RangeDescriptor| other.range != owner.range && other.generation < owner.generation;
        let absorbed: Vec<_> = inside.filter(|slot| is_absorbed(&self.range(*slot).descriptor)).collect();
        let mut load = RangeLoad::default();
        for slot in absorbed {
            let range = &mut self.ranges[slot.0 as usize];
            load.requests += range.load.requests;
            load.written_bytes += range.load.written_bytes;
            self.tallies.count(&self.stores, range, -1);
            self.tallies.unlist(slot, &Listing::of(range));
            self.slots.remove(&range.descriptor.range);
            self.by_start.remove(&range.descriptor.span.start);
            self.changed.remove(&slot);
            self.gone.push(slot);
            range.is_gone = true;
        }
        load
    }

    /// Records a split. Until the halves report, each is assumed to have the leader and half of the size and load.
    pub(crate) fn learn_split(&mut self, left: RangeDescriptor, right: RangeDescriptor, now: Duration) {
        let parent = self.slot(left.range).filter(|slot| self.range(*slot).descriptor.generation < left.generation);
        let is_new = self.slot(right.range).is_none();
        let (_, child) = (self.learn(left, now), self.learn(right, now));
        let Some(parent) = parent else { return };
        self.update(parent, |range| {
            range.size_bytes /= 2;
            range.load =
                RangeLoad { requests: range.load.requests / 2.0, written_bytes: range.load.written_bytes / 2.0 };
            range.edit_details(|details| details.gateways.iter_mut().for_each(|(_, requests)| *requests /= 2.0));
        });
        if let Some(child) = child.filter(|_| is_new) {
            let Range { leader, size_bytes, load, ref successors, .. } = *self.range(parent);
            // A replica that lags has not applied the split, so it lacks the right half as well.
            let (successors, lagging) = (successors.clone(), self.range(parent).details().lagging.clone());
            let holders = self.range(parent).details().holders.clone();
            let gateways = self.range(parent).details().gateways.clone();
            self.update(child, |range| {
                (range.size_bytes, range.load, range.successors) = (size_bytes, load, successors);
                range.leader = leader.filter(|leader| range.is_on(*leader));
                range.edit_details(|details| {
                    (details.is_unmeasured, details.lagging, details.holders) = (true, lagging, holders);
                    details.gateways = gateways;
                });
            });
        }
    }

    /// Applies a report, in which a range is busy from `busy_requests` per second. Returns `None` if the range has been
    /// merged away.
    pub(crate) fn apply_report(
        &mut self,
        store: StoreId,
        report: RangeReport,
        busy_requests: f32,
        now: Duration,
    ) -> Option<Slot> {
        let known = self.slot(report.descriptor.range);
        let is_known = |slot: &Slot| self.range(*slot).descriptor.generation >= report.descriptor.generation;
        let slot = known.filter(is_known).or_else(|| self.learn(report.descriptor.clone(), now))?;
        self.update(slot, |range| range.apply_report(store, report, busy_requests, now));
        Some(slot)
    }

    /// Applies new members and policies. Takes time in proportion to the number of ranges if the policies changed, or
    /// the location of a store that has replicas.
    pub(crate) fn configure(&mut self, members: &[Member], policies: PolicySet, derived: Arc<DerivedPolicies>) {
        let moved = self.stores.set_members(members);
        let is_used = |store: &StoreId| {
            let tally = self.tallies.get(*store);
            tally.actual.replicas > 0 || tally.planned.replicas > 0
        };
        let mut recount = moved.iter().any(is_used);
        if self.policies.are(&policies, &derived) {
            self.resolve_policies();
        } else {
            self.policies = Policies::new(policies, derived, &usable_locations(&self.stores));
            // The ids of the policies may have changed.
            self.main_gateways = MainGateways::default();
            for range in &mut self.ranges {
                let policy = self.policies.at(&range.descriptor.span.start);
                recount |= std::mem::replace(&mut range.policy, policy) != policy;
            }
        }
        if recount {
            self.tallies = Tallies::default();
            for (range, slot) in self.ranges.iter().zip(0..).filter(|(range, _)| !range.is_gone) {
                self.tallies.count(&self.stores, range, 1);
                self.tallies.list(Slot(slot), &Listing::of(range));
            }
        }
    }

    /// Updates the main gateways of the policies. Returns whether leaders may have to move because of that.
    pub(crate) fn update_main_gateways(&mut self, now: Duration) -> bool {
        let changed = self.main_gateways.update(&self.tallies, now);
        changed.into_iter().any(|policy| self.policies.get(policy).policy.leaders == LeaderPolicy::FollowLoad)
    }

    /// Derives the rules of the policies again, after the set of usable stores may have changed.
    pub(crate) fn resolve_policies(&mut self) {
        self.policies.resolve(&usable_locations(&self.stores));
    }
}

fn usable_locations(stores: &Stores) -> Vec<&Location> {
    stores.iter().filter(|store| !store.is_leaving()).map(|store| &store.location).collect()
}
