//! Sums over the ranges of each store, kept up to date as ranges change, so that no round has to visit all ranges.
//!
//! A range is subtracted before it changes and added again afterwards. All sums are integers, so they do not drift.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use flotilla_types::StoreId;
use rustc_hash::FxHashMap;

use super::range::{PolicyId, Range, Slot, StoreList};
use super::stores::{FailoverUnit, Stores};
use crate::Totals;
use crate::topology::Domain;

/// Request rates are summed in thousandths, so that many nearly idle ranges add up.
const REQUEST_SCALE: f64 = 1000.0;

/// What a store holds and serves.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sums {
    pub(crate) replicas: i64,
    pub(crate) bytes: i64,
    pub(crate) leaders: i64,
    scaled_requests: i64,
    /// The reads per second under read leases, which no transfer of a leader moves.
    pub(crate) leased_reads: i64,
    outgoing_bytes: i64,
    read_leases: i64,
}

impl Sums {
    /// Returns the requests per second that the store serves, as a leader or under read leases.
    pub(crate) fn requests(&self) -> f64 {
        self.scaled_requests as f64 / REQUEST_SCALE + self.leased_reads as f64
    }

    /// Returns the bytes per second that the store's leaders send.
    pub(crate) fn outgoing_bytes(&self) -> f64 {
        self.outgoing_bytes as f64
    }

    pub(crate) fn totals(&self) -> Totals {
        Totals {
            replicas: self.replicas as u64,
            bytes: self.bytes as u64,
            leaders: self.leaders as u64,
            requests: self.requests(),
            outgoing_bytes: self.outgoing_bytes(),
            read_leases: self.read_leases as u64,
        }
    }

    fn add_replica(&mut self, range: &Range, sign: i64) {
        self.replicas += sign;
        self.bytes += sign * range.size_bytes as i64;
    }

    fn add_leader(&mut self, range: &Range, sign: i64) {
        self.leaders += sign;
        self.scaled_requests += sign * (f64::from(range.load.requests) * REQUEST_SCALE) as i64;
        self.outgoing_bytes += sign * range.outgoing_bytes() as i64;
    }
}

/// Counters by key. A counter that returns to zero is removed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Counters<K>(BTreeMap<K, i64>);

impl<K> Default for Counters<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Copy> Counters<K> {
    pub(crate) fn get(&self, key: K) -> i64 {
        self.0.get(&key).copied().unwrap_or(0)
    }

    /// Iterates over counters that hold request rates, in requests per second.
    pub(crate) fn rates(&self) -> impl Iterator<Item = (K, f64)> {
        self.0.iter().map(|(key, scaled)| (*key, *scaled as f64 / REQUEST_SCALE))
    }

    pub(crate) fn add(&mut self, key: K, amount: i64) {
        let counter = self.0.entry(key).or_default();
        *counter += amount;
        if *counter == 0 {
            self.0.remove(&key);
        }
    }
}

/// A set of ranges from which balancing draws its candidates.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RangeSet(BTreeSet<(PolicyId, Slot)>);

impl RangeSet {
    /// Iterates over the ranges of one policy, or of all, starting at `pivot` and wrapping around.
    pub(super) fn cycle(&self, policy: Option<PolicyId>, pivot: (PolicyId, Slot)) -> impl Iterator<Item = Slot> {
        let pivot = (policy.unwrap_or(pivot.0), pivot.1);
        let first = policy.map_or(Bound::Unbounded, |policy| Bound::Included((policy, Slot(0))));
        let last = policy.map_or(Bound::Unbounded, |policy| Bound::Included((policy, Slot(u32::MAX))));
        let (tail, head) =
            (self.0.range((Bound::Included(pivot), last)), self.0.range((first, Bound::Excluded(pivot))));
        tail.chain(head).map(|(_, slot)| *slot)
    }
}

/// The sums of one store. *Planned* figures assume that all running operators succeed, so that two rounds never
/// correct the same imbalance twice.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) actual: Sums,
    pub(crate) planned: Sums,
    /// The planned replicas and leaders of each span policy.
    replicas_by_policy: Counters<PolicyId>,
    leaders_by_policy: Counters<PolicyId>,
    /// Snapshots in flight or about to be.
    pub(crate) snapshots_sent: i64,
    pub(crate) snapshots_received: i64,
    /// Where this store's planned leaders go if its failover unit of the same kind is lost.
    pub(crate) fails_over_to: Counters<FailoverUnit>,
    /// How many leaders this store takes over if a failover unit is lost.
    pub(crate) takes_over_from: Counters<FailoverUnit>,
    /// The ranges that have a replica on this store now, and those that it leads.
    pub(crate) held: RangeSet,
    pub(crate) led: RangeSet,
}

impl Tally {
    /// Returns the planned number of replicas of one span policy, or of all ranges.
    pub(crate) fn replicas(&self, policy: Option<PolicyId>) -> f64 {
        policy.map_or(self.planned.replicas, |policy| self.replicas_by_policy.get(policy)) as f64
    }

    /// Returns the planned number of leaders of one span policy, or of all ranges.
    pub(crate) fn leaders(&self, policy: Option<PolicyId>) -> f64 {
        policy.map_or(self.planned.leaders, |policy| self.leaders_by_policy.get(policy)) as f64
    }
}

/// The tallies of all stores, and those that concern pairs of locations.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Tallies {
    by_store: FxHashMap<StoreId, Tally>,
    empty: Tally,
    /// The number of ranges of each policy.
    pub(crate) ranges: Counters<PolicyId>,
    /// Snapshots in flight from one datacenter to another.
    pub(crate) snapshots: Counters<(Domain, Domain)>,
    /// The number of leaders that pass to the second failover unit if the first is lost.
    pub(crate) failovers: Counters<(FailoverUnit, FailoverUnit)>,
    /// The requests that each gateway sends to the ranges of each policy.
    pub(crate) sent: Counters<(PolicyId, StoreId)>,
    /// The part of `sent` that a range's main gateway forwards although it has a voter, by whether the range is quiet.
    pub(crate) forwarded: Counters<(PolicyId, StoreId, bool)>,
}

/// The sets of [`Tally`] in which a range is listed.
#[derive(PartialEq, Eq)]
pub(super) struct Listing {
    policy: PolicyId,
    leader: Option<StoreId>,
    stores: StoreList,
}

impl Listing {
    pub(super) fn of(range: &Range) -> Self {
        Self { policy: range.policy, leader: range.leader, stores: range.stores().collect() }
    }
}

impl Tallies {
    pub(crate) fn get(&self, store: StoreId) -> &Tally {
        self.by_store.get(&store).unwrap_or(&self.empty)
    }

    fn edit(&mut self, store: StoreId) -> &mut Tally {
        self.by_store.entry(store).or_default()
    }

    pub(super) fn list(&mut self, slot: Slot, listing: &Listing) {
        for store in &listing.stores {
            self.edit(*store).held.0.insert((listing.policy, slot));
        }
        if let Some(leader) = listing.leader {
            self.edit(leader).led.0.insert((listing.policy, slot));
        }
    }

    pub(super) fn unlist(&mut self, slot: Slot, listing: &Listing) {
        for store in &listing.stores {
            let tally = self.edit(*store);
            tally.held.0.remove(&(listing.policy, slot));
            tally.led.0.remove(&(listing.policy, slot));
        }
    }

    /// Adds a range to the sums if `sign` is 1, and subtracts it if `sign` is -1.
    pub(super) fn count(&mut self, stores: &Stores, range: &Range, sign: i64) {
        self.ranges.add(range.policy, sign);
        self.count_gateways(range, sign);
        range.stores().for_each(|store| self.edit(store).actual.add_replica(range, sign));
        range.details().holders.iter().for_each(|store| self.edit(*store).actual.read_leases += sign);
        for (store, rate) in range.leased_reads() {
            let tally = self.edit(store);
            tally.actual.leased_reads += sign * rate as i64;
            tally.planned.leased_reads += sign * rate as i64;
        }
        if let Some(leader) = range.leader {
            self.edit(leader).actual.add_leader(range, sign);
        }
        let intent = range.details().intent.as_ref();
        let planned: StoreList = match intent.and_then(|intent| intent.replicas.as_ref()) {
            Some(target) => target.voters.iter().chain(&target.learners).copied().collect(),
            None => range.stores().collect(),
        };
        for store in &planned {
            let tally = self.edit(*store);
            tally.planned.add_replica(range, sign);
            if range.policy.belongs_to_span() {
                tally.replicas_by_policy.add(range.policy, sign);
            }
        }
        let added = planned.iter().filter(|store| !range.is_on(**store));
        for receiver in added.chain(range.details().initializing.iter().filter(|_| !range.details().snapshots_paused)) {
            let mut senders = range.snapshot_senders(|store| planned.contains(&store));
            senders.extend(intent.filter(|intent| intent.replicas.is_none()).and_then(|intent| intent.leader));
            self.count_snapshot(stores, &senders, *receiver, sign);
        }
        let Some(leader) = range.planned_leader() else { return };
        let tally = self.edit(leader);
        tally.planned.add_leader(range, sign);
        if range.policy.belongs_to_span() {
            tally.leaders_by_policy.add(range.policy, sign);
        }
        let successors = intent.and_then(|intent| intent.successors.as_deref()).unwrap_or(&range.successors);
        for from in stores.get(leader).failover_units() {
            let Some(successor) = failover_target(stores, range, from, successors) else { continue };
            let to = stores.get(successor).unit_like(from);
            self.edit(leader).fails_over_to.add(to, sign);
            self.edit(successor).takes_over_from.add(from, sign);
            self.failovers.add((from, to), sign);
        }
    }

    fn count_gateways(&mut self, range: &Range, sign: i64) {
        let forwarding =
            range.main_gateway().filter(|main| range.leader != Some(*main) && range.voters().contains(main));
        for (gateway, requests) in range.details().gateways.iter().copied() {
            let scaled = sign * (f64::from(requests) * REQUEST_SCALE) as i64;
            self.sent.add((range.policy, gateway), scaled);
            if forwarding == Some(gateway) {
                self.forwarded.add((range.policy, gateway, range.is_quiet()), scaled);
            }
        }
    }

    fn count_snapshot(&mut self, stores: &Stores, senders: &[StoreId], receiver: StoreId, sign: i64) {
        self.edit(receiver).snapshots_received += sign;
        for sender in senders.iter().copied() {
            self.edit(sender).snapshots_sent += sign;
            let link = (stores.get(sender).location.datacenter, stores.get(receiver).location.datacenter);
            self.snapshots.add(link, sign);
        }
    }
}

/// Returns the store that takes over if the failover unit `lost`, which contains the leader, is lost as a whole.
pub(crate) fn failover_target(stores: &Stores, range: &Range, lost: FailoverUnit, list: &[StoreId]) -> Option<StoreId> {
    range.descriptor.election_order(list).into_iter().find(|store| stores.get(*store).unit_like(lost) != lost)
}
