//! The stores of the cluster: where they are, and in which state.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{Locality, PeerStatus, StoreHealth, StoreId};
use rustc_hash::FxHashMap;

use crate::topology::{Domain, Domains, Location, count_domains};
use crate::{FailureDomain, Member, Membership, StoreState};

/// The round trip that is assumed between two datacenters if none or a shorter one was measured.
const ROUND_TRIP_MIN: Duration = Duration::from_millis(1);

/// Thresholds of free space, as multiples of a store's watermark. Replicas start to move away below the first, so that
/// the store usually stays above the watermark, and stop at the second. An optional move must leave its target above
/// the third, or the replica would soon have to move again.
const SHED_BELOW: f64 = 1.5;
const SHED_UNTIL: f64 = 1.75;
const RECEIVE_ABOVE: f64 = 2.0;

/// A group of stores that may fail together. Successor lists are planned for the loss of each such group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FailoverUnit {
    /// A datacenter if the cluster has several, otherwise a rack if it has several, and otherwise a single store.
    Site(u64),
    /// A region, if the cluster has several and they are not just its datacenters.
    Region(Domain),
}

impl Default for FailoverUnit {
    fn default() -> Self {
        Self::Site(0)
    }
}

/// One store.
#[derive(Debug, Clone)]
pub(crate) struct Store {
    pub(crate) id: StoreId,
    pub(crate) location: Location,
    site: FailoverUnit,
    region: Option<FailoverUnit>,
    pub(crate) membership: Membership,
    pub(crate) state: StoreState,
    /// Whether the store has responded without a failure for a while. A flapping store gets no work for balance.
    pub(crate) is_stable: bool,
    /// Whether the store is live and so short of disk space that its replicas move away.
    pub(crate) sheds_replicas: bool,
    /// Whether the store's node has run out of CPU while another had some to spare, and has not recovered since.
    pub(crate) is_short_of_cpu: bool,
    /// Whether the store responds to polls, but its log or its raftstore is stalled, so that its replicas do nothing.
    pub(crate) is_stalled: bool,
    /// The stores that respond to polls, but that this one has been unable to reach for a while.
    pub(crate) unreachable: Vec<StoreId>,
    pub(crate) health: StoreHealth,
}

impl Store {
    fn unknown(id: StoreId) -> Self {
        Self {
            id,
            location: Location::default(),
            site: FailoverUnit::default(),
            region: None,
            membership: Membership::Active,
            state: StoreState::Suspect,
            is_stable: false,
            sheds_replicas: false,
            is_short_of_cpu: false,
            is_stalled: false,
            unreachable: Vec::new(),
            health: StoreHealth::default(),
        }
    }

    /// Returns the failover units that contain the store, the smaller one first.
    pub(crate) fn failover_units(&self) -> impl Iterator<Item = FailoverUnit> + use<> {
        [self.site].into_iter().chain(self.region)
    }

    /// Returns the store's failover unit of the same kind as `other`.
    pub(crate) fn unit_like(&self, other: FailoverUnit) -> FailoverUnit {
        match other {
            FailoverUnit::Site(_) => self.site,
            FailoverUnit::Region(_) => FailoverUnit::Region(self.location.region),
        }
    }

    /// Returns whether the store's replicas must be replaced.
    pub(crate) fn is_leaving(&self) -> bool {
        self.state == StoreState::Dead || !self.membership.stays()
    }

    pub(crate) fn accepts_snapshots(&self) -> bool {
        self.state.is_live() && !self.health.disk_full
    }

    /// Derives `sheds_replicas` from the store's state and its last report.
    pub(crate) fn update_shedding(&mut self) {
        let is_short = !self.stays_above(if self.sheds_replicas { SHED_UNTIL } else { SHED_BELOW }, 0);
        self.sheds_replicas = is_short && self.state.is_live() && !self.is_leaving();
    }

    /// Returns whether the store can take `bytes` more for a repair, which may fill it up to the watermark.
    pub(super) fn has_room_for_repair(&self, bytes: u64) -> bool {
        self.stays_above(1.0, bytes)
    }

    /// Returns whether the store can take `bytes` more without coming close to shedding replicas.
    pub(super) fn has_room(&self, bytes: u64) -> bool {
        self.stays_above(RECEIVE_ABOVE, bytes)
    }

    /// Returns whether `watermarks` times the watermark stays free after `bytes` more. A disk of unknown size has room.
    fn stays_above(&self, watermarks: f64, bytes: u64) -> bool {
        let StoreHealth { capacity_bytes, available_bytes, watermark_bytes, disk_full, .. } = self.health;
        let needed = bytes as f64 + watermarks * watermark_bytes as f64;
        !disk_full && (capacity_bytes == 0 || available_bytes as f64 >= needed)
    }

    /// Returns whether the store may receive replicas and leaders for the sake of balance.
    pub(crate) fn is_balance_target(&self) -> bool {
        self.state == StoreState::Up && self.is_stable && !self.health.is_damaged
    }

    pub(crate) fn leader_weight(&self) -> f64 {
        f64::from(self.health.cpus.max(1))
    }

    pub(crate) fn replica_weight(&self) -> f64 {
        self.health.capacity_bytes.max(1) as f64
    }
}

/// All members of the cluster.
#[derive(Debug)]
pub(crate) struct Stores {
    /// Ordered by id.
    list: Vec<Store>,
    positions: FxHashMap<StoreId, usize>,
    /// Stands in for a store that a descriptor names before the driver has learned of it.
    unknown: Store,
    domains: Domains,
    /// The smoothed round-trip time from one datacenter to another.
    round_trips: BTreeMap<(Domain, Domain), Duration>,
}

impl Default for Stores {
    fn default() -> Self {
        Self {
            list: Vec::new(),
            positions: FxHashMap::default(),
            unknown: Store::unknown(StoreId(0)),
            domains: Domains::default(),
            round_trips: BTreeMap::new(),
        }
    }
}

impl Stores {
    pub(crate) fn get(&self, store: StoreId) -> &Store {
        self.positions.get(&store).map_or(&self.unknown, |at| &self.list[*at])
    }

    pub(crate) fn get_mut(&mut self, store: StoreId) -> Option<&mut Store> {
        self.positions.get(&store).map(|at| &mut self.list[*at])
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Store> + Clone {
        self.list.iter()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Store> {
        self.list.iter_mut()
    }

    pub(crate) fn locality(&self, domain: Domain) -> &Locality {
        self.domains.locality(domain)
    }

    /// Replaces the list of members. Returns the stores whose location or failover unit changed.
    pub(super) fn set_members(&mut self, members: &[Member]) -> Vec<StoreId> {
        let mut list = Vec::with_capacity(members.len());
        for member in members {
            let location = self.domains.locate(&member.locality);
            let known = self.get(member.store).clone();
            list.push(Store { id: member.store, location, membership: member.membership, ..known });
        }
        list.sort_by_key(|store| store.id);
        let staying = list.iter().filter(|store| store.membership.stays());
        let staying: Vec<_> = staying.map(|store| &store.location).collect();
        let kinds = [FailureDomain::Datacenter, FailureDomain::Rack];
        let kind = kinds.into_iter().find(|kind| count_domains(&staying, *kind) > 1);
        let regions = count_domains(&staying, FailureDomain::Region);
        let plans_regions = regions > 1 && regions < count_domains(&staying, FailureDomain::Datacenter);
        for store in &mut list {
            store.region = plans_regions.then_some(FailoverUnit::Region(store.location.region));
            store.site = FailoverUnit::Site(match kind {
                Some(FailureDomain::Datacenter) => store.location.datacenter.0.into(),
                Some(_) => store.location.rack.0.into(),
                None => store.id.0,
            });
        }
        let moved = list.iter().filter(|store| {
            let known = self.get(store.id);
            known.location != store.location || (known.site, known.region) != (store.site, store.region)
        });
        let dropped = self.list.iter().filter(|old| list.binary_search_by_key(&old.id, |store| store.id).is_err());
        let moved = moved.chain(dropped).map(|store| store.id).collect();
        self.positions = list.iter().enumerate().map(|(at, store)| (store.id, at)).collect();
        self.list = list;
        moved
    }

    /// Folds the round trips that `store` has measured into those between datacenters.
    pub(crate) fn record_round_trips(&mut self, store: StoreId, peers: &[PeerStatus]) {
        // The fastest peer of a datacenter says the most about the network, and the least about a busy CPU.
        let mut fastest: BTreeMap<Domain, Duration> = BTreeMap::new();
        for peer in peers.iter().filter(|peer| self.positions.contains_key(&peer.store)) {
            if let Some(measured) = peer.round_trip {
                let known = fastest.entry(self.get(peer.store).location.datacenter).or_insert(measured);
                *known = measured.min(*known);
            }
        }
        let from = self.get(store).location.datacenter;
        for (to, measured) in fastest {
            let smoothed = self.round_trips.entry((from, to)).or_insert(measured);
            *smoothed = smoothed.saturating_mul(3).saturating_add(measured) / 4;
        }
    }

    pub(crate) fn round_trips(&self) -> BTreeMap<(Locality, Locality), Duration> {
        let named = |(from, to): &(Domain, Domain)| (self.locality(*from).clone(), self.locality(*to).clone());
        self.round_trips.iter().map(|(link, time)| (named(link), *time)).collect()
    }

    /// Returns the round trip between the datacenters of two stores, or zero if they are in the same one.
    pub(crate) fn distance(&self, from: StoreId, to: StoreId) -> Duration {
        let link = (self.get(from).location.datacenter, self.get(to).location.datacenter);
        if link.0 == link.1 {
            return Duration::ZERO;
        }
        self.round_trips.get(&link).map_or(ROUND_TRIP_MIN, |measured| ROUND_TRIP_MIN.max(*measured))
    }
}
