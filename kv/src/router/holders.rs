//! Chooses the holder of a read lease that is nearer than the leader (docs/design/reads.md, "Reads at holders").
//!
//! Range descriptors do not name the holders. A router rarely rereads a descriptor unless a request fails, so it would
//! not learn that the placement policy has added one. If the leader is in another datacenter, a read instead *probes*
//! the nearest replica. That replica serves the read, or its rejection lists the holders. A probe is *wasted* if the
//! range has no holders. Like the cached leaders, the cached holders affect only latency.

use std::sync::Arc;
use std::time::Duration;

use dashmap::DashMap;
use flotilla_types::{Command, Key, RangeDescriptor, RangeError, RangeId, RateLimiter, StoreId};
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::replicas::HINTS_MAX;
use super::send::Target;
use super::{Router, Shared};

/// For how long a range without a near holder is not probed again.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// If the round trip to the leader is at least this long, a wasted probe costs too little to need a rate limit.
const DISTANT: Duration = Duration::from_millis(5);
/// Wasted probes are limited to one per this interval. Without a limit, reads that are spread over very many ranges
/// would all take an extra hop, in a cluster that may have no read leases at all.
const WASTE_INTERVAL: Duration = Duration::from_millis(50);
/// The wasted probes that the limit allows in this time may all be sent at once.
const WASTE_BURST: Duration = Duration::from_secs(1);
/// How often a descriptor that lists only distant replicas is reread while it is used for historical reads.
const REREAD_INTERVAL: Duration = Duration::from_secs(30);

/// What is known about the holders of one range.
#[derive(Debug, Clone, Default)]
struct RangeHolders {
    stores: SmallVec<StoreId, 3>,
    /// The monotonic time before which the range is not probed.
    probe_at: Duration,
}

/// The cached holders, shared by all requests of a router.
#[derive(Debug, Default)]
pub(crate) struct Holders {
    known: DashMap<RangeId, RangeHolders>,
    /// Each wasted probe costs `WASTE_INTERVAL`, and probes stop while the delay is `WASTE_BURST` or more.
    waste: Mutex<RateLimiter>,
    /// The monotonic time before which [`Router::find_near_replica`] does not reread the descriptor of a range.
    reread_at: DashMap<RangeId, Duration>,
}

impl Holders {
    fn get(&self, range: RangeId) -> RangeHolders {
        self.known.get(&range).map(|known| known.clone()).unwrap_or_default()
    }

    fn set(&self, range: RangeId, stores: &[StoreId], mono: Duration) {
        if self.known.len() >= HINTS_MAX {
            self.known.clear();
        }
        self.known.insert(range, RangeHolders { stores: stores.into(), probe_at: mono + PROBE_INTERVAL });
    }

    /// Records that `store` has served a read, although another store is believed to lead.
    pub(super) fn record_success(&self, range: RangeId, store: StoreId, mono: Duration) {
        if !self.known.get(&range).is_some_and(|known| known.stores.contains(&store)) {
            self.set(range, &[store], mono);
        }
    }

    /// Records the rejection of a read. `was_near` is set if [`Router::near_holder`] had chosen `store`. Returns
    /// whether the read may try another holder, instead of going to the leader.
    pub(super) fn record_rejection(
        &self,
        range: RangeId,
        store: StoreId,
        error: &RangeError,
        was_near: bool,
        mono: Duration,
    ) -> bool {
        match error {
            RangeError::NoReadLease { holders, .. } => {
                self.set(range, holders, mono);
                // A holder rejects a read only if it has no lease, or after waiting for a write that blocks the other
                // holders too.
                !holders.contains(&store)
            }
            // A range with holders would have responded with `NoReadLease`.
            RangeError::NotLeaseholder { .. } if was_near => {
                self.set(range, &[], mono);
                self.waste.lock().charge(WASTE_INTERVAL, Duration::ZERO, mono);
                false
            }
            RangeError::RangeMismatch { .. } | RangeError::RangeNotFound { .. } => true,
            _ => false,
        }
    }

    fn may_waste(&self, mono: Duration) -> bool {
        self.waste.lock().delay(mono) < WASTE_BURST
    }
}

impl Router {
    /// Returns the store to try before the leader, for a read that a holder may serve: a known holder, or one to probe.
    pub(super) fn near_holder(&self, descriptor: &RangeDescriptor, tried: &[StoreId]) -> Option<StoreId> {
        let mut candidates = self.holder_candidates(descriptor, tried).into_iter();
        candidates.find(|store| self.shared.replicas.admits(descriptor.range, *store, self.shared.clock.mono()))
    }

    /// Returns whether a read of `key`, whose descriptor is cached, would first be sent to a replica near this node.
    pub(crate) fn may_have_near_holder(&self, key: &Key) -> bool {
        let Shared { cache, replicas, transport, .. } = &*self.shared;
        let Some(descriptor) = cache.owner(key).filter(|found| self.may_be_remote(found, None)) else { return false };
        // A holder responds like the leader, so one that has served a read may be cached as the leader.
        let least = descriptor.replicas.iter().map(|replica| transport.distance(replica.store)).min();
        replicas.leader(descriptor.range).map(|leader| transport.distance(leader)) == least
            || !self.holder_candidates(&descriptor, &[]).is_empty()
    }

    /// Returns the replicas that are nearer than the leader and may hold a read lease, best first.
    fn holder_candidates(&self, descriptor: &RangeDescriptor, tried: &[StoreId]) -> SmallVec<StoreId, 3> {
        let Shared { clock, holders, replicas, transport, .. } = &*self.shared;
        let (range, stores) = (descriptor.range, descriptor.replicas.iter().map(|replica| replica.store));
        let leader = replicas.leader(range).filter(|leader| descriptor.on_store(*leader).is_some());
        if !self.may_be_remote(descriptor, leader) {
            return SmallVec::new();
        }
        let (mono, known) = (clock.mono(), holders.get(range));
        let is_distant = |leader| transport.round_trip(leader).is_some_and(|time| time >= DISTANT);
        let may_probe = mono >= known.probe_at && (holders.may_waste(mono) || leader.is_none_or(is_distant));
        if known.stores.is_empty() && !may_probe {
            return SmallVec::new();
        }
        let limit = leader.map_or(usize::MAX, |leader| transport.distance(leader));
        let untried = stores.filter(|store| !tried.contains(store) && !transport.is_silent(*store));
        let mut nearer: SmallVec<_, 5> = untried.map(|store| (transport.distance(store), store)).collect();
        nearer.retain(|(distance, _)| *distance < limit);
        nearer.sort_unstable();
        let (mut listed, others): (SmallVec<_, 3>, SmallVec<_, 3>) =
            nearer.iter().map(|(_, store)| *store).partition(|store| known.stores.contains(store));
        listed.extend(others.into_iter().filter(|_| may_probe));
        listed
    }

    /// Rereads `descriptor` in the background if the rejection from `store`, which is not a holder, lists a holder that
    /// the descriptor lacks. Nothing else would correct the descriptor while its leader keeps responding.
    pub(super) fn find_new_holders(&self, descriptor: &Arc<RangeDescriptor>, store: StoreId, error: &RangeError) {
        let RangeError::NoReadLease { holders, .. } = error else { return };
        if holders.contains(&store) || holders.iter().all(|holder| descriptor.on_store(*holder).is_some()) {
            return;
        }
        self.reread(descriptor);
    }

    /// Occasionally rereads `descriptor` in the background if all its replicas are distant. Call this after a
    /// historical read, which a new replica in this region could have served.
    pub(super) fn find_near_replica(&self, descriptor: &Arc<RangeDescriptor>) {
        let Shared { clock, holders, transport, .. } = &*self.shared;
        if !descriptor.replicas.iter().all(|it| transport.round_trip(it.store).is_some_and(|time| time >= DISTANT)) {
            return;
        }
        let mono = clock.mono();
        if holders.reread_at.get(&descriptor.range).is_some_and(|at| mono < *at) {
            return;
        }
        if holders.reread_at.len() >= HINTS_MAX {
            holders.reread_at.clear();
        }
        holders.reread_at.insert(descriptor.range, mono + REREAD_INTERVAL);
        self.reread(descriptor);
    }

    fn reread(&self, descriptor: &Arc<RangeDescriptor>) {
        let (router, suspect) = (self.clone(), Arc::clone(descriptor));
        let (target, deadline) = (Target::Key(suspect.span.start.clone()), self.shared.clock.mono() + PROBE_INTERVAL);
        self.tasks().spawn(Box::pin(async move { drop(router.find_again(&target, suspect, deadline).await) }));
    }

    /// Returns whether `leader` is in another datacenter, or, if it is unknown, whether any replica is.
    pub(super) fn may_be_remote(&self, descriptor: &RangeDescriptor, leader: Option<StoreId>) -> bool {
        let is_remote = |store| self.shared.transport.is_remote(store);
        leader.map_or_else(|| descriptor.replicas.iter().any(|replica| is_remote(replica.store)), is_remote)
    }

    /// Returns whether a holder may serve `command`. If its transaction has locks in the range, sets `needs_leader`,
    /// which makes holders reject it. They can still receive it while the leader is unknown.
    ///
    /// Only the leader knows the unreplicated locks, and can detect that the transaction has lost one.
    pub(super) fn prepare_for_holder(&self, descriptor: &RangeDescriptor, command: &mut Command) -> bool {
        if !command.suits_read_lease() {
            return false;
        }
        let (Command::Txn { header, .. }, Some(txn)) = (command, &self.txn) else { return true };
        header.needs_leader = txn.locks().overlaps(&descriptor.span);
        !header.needs_leader
    }

    /// Returns whether a replica that is nearer than the leader is known to serve the reads of `key`. Sends no request.
    #[must_use]
    pub fn has_near_holder(&self, key: &Key) -> bool {
        self.cached_leader(key)
            .is_some_and(|(descriptor, leader)| self.has_holder_nearer_than(descriptor.range, leader))
    }

    pub(super) fn has_holder_nearer_than(&self, range: RangeId, leader: StoreId) -> bool {
        let Shared { holders, transport, .. } = &*self.shared;
        let is_nearer = |store: &StoreId| transport.distance(*store) < transport.distance(leader);
        transport.is_remote(leader) && holders.get(range).stores.iter().any(is_nearer)
    }
}
