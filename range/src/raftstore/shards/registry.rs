//! Records which shard of a store owns each range. A *shard* is one raftstore thread with the replicas that it drives,
//! and a *step* is one iteration of that thread's loop.
//!
//! **Range ids.** A shard owns a range id from the moment that it creates a replica, even an uninitialized one, until
//! that replica's log is removed. The child of a split can be created both by applying the split and by an early Raft
//! message, and ownership keeps two shards from doing one each. Events for an id without an owner go to its *home*
//! shard, which depends only on the id.
//!
//! **Spans.** The replicas of a store must not overlap. Each shard checks its own, and the registry checks across
//! shards. Splits and merges only redistribute keys that the shard already has, so only an incoming snapshot must
//! reserve its span in advance. A shard *publishes* every other change here after its engine write, and the previous
//! spans stay registered until then.
//!
//! **Handovers.** A replica that moves to another shard waits here, *in transit*, until that shard adopts it. Replicas
//! move to balance the load, and because a merge needs both of its replicas on the shard of the left one.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use flotilla_types::{Key, KeySpan, RangeChanges, RangeId, ReplicaId, ReportCursor, Stall, StallCause, Timestamp};
use parking_lot::{Mutex, MutexGuard, RwLock};

use super::handover::Arrival;
use crate::event::{Destination, Event, ShardId};
use crate::message::PeerMessage;
use crate::stats::changes::ChangeLog;
use crate::util::hash::RangeMap;

/// Maximum number of stalled ranges in a response to the placement driver.
const REPORTED_STALLS_MAX: usize = 10_000;
/// Maximum number of ranges whose leased reads a report lists.
const REPORTED_LEASED_READS_MAX: usize = 1000;

/// The owners of a store's ranges. Any thread may use it to route events. No method does I/O or waits for a shard.
pub struct Registry {
    /// The owners of the ranges that are not on their home shard. It has a lock of its own, so that routing does not
    /// wait for a search in `state`. It changes only while `state` is locked.
    routes: RwLock<RangeMap<ShardId>>,
    state: Mutex<State>,
    /// For each shard, whether it must adopt a replica, or give one up for a merge. The shard checks this in every step
    /// without locking `state`.
    has_work: Box<[AtomicBool]>,
    /// The number of replicas that have been put in transit.
    handovers: AtomicU64,
    /// The leaders' reports to the placement driver. All shards share one log, so the driver polls the store once.
    reports: Mutex<ChangeLog>,
    /// The stalled ranges of each shard, ordered by id.
    stalls: Mutex<BTreeMap<ShardId, Vec<Stall>>>,
    /// Each shard's part of [`RangeChanges::leased_reads`].
    leased_reads: Mutex<BTreeMap<ShardId, Vec<(RangeId, u32)>>>,
}

#[derive(Default)]
struct State {
    claims: RangeMap<Claim>,
    /// The right-hand range of each merge in progress, by its left-hand range.
    merges: BTreeMap<RangeId, RangeId>,
    in_transit: Vec<Transit>,
}

/// A replica that its new owner has not adopted yet.
struct Transit {
    to: ShardId,
    /// The sender's clock in the step that gave the replica up. See [`Registry::take_arrivals`].
    sent_at: Timestamp,
    arrival: Arrival,
}

/// The registry's entry for a range id: its owner, and what the owner has claimed or last published.
struct Claim {
    owner: ShardId,
    /// The lowest replica id that the store may still create for the range.
    lowest: ReplicaId,
    /// The span of the replica's data, if it has any.
    data: Option<KeySpan>,
    /// The span of the snapshot that the replica is installing.
    snapshot: Option<Box<KeySpan>>,
    /// Whether a replica is on its way to the owner, which must not create or destroy one in the meantime.
    awaits_arrival: bool,
}

impl Claim {
    const fn new(owner: ShardId) -> Self {
        Self { owner, lowest: ReplicaId(0), data: None, snapshot: None, awaits_arrival: false }
    }
}

/// The current state of a replica, as its shard passes it to [`Registry::publish`]. The replica may be initialized,
/// uninitialized, waiting for its parent's split, or being destroyed.
pub(super) struct Holding {
    /// The id of the replica, or the highest possible id while it is being destroyed.
    pub(super) lowest: ReplicaId,
    pub(super) data: Option<KeySpan>,
    pub(super) is_installing_snapshot: bool,
    /// The range that the replica is about to absorb.
    pub(super) merge_partner: Option<RangeId>,
}

/// Which shard starts the child of a split. The parent's shard writes its records, unless it is superseded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChildClaim {
    /// The parent's shard, which now owns the child's range id.
    Local,
    /// Another shard, which has an uninitialized replica of the child and now waits for the split.
    Foreign,
    /// No shard, because the store has a later replica of the child.
    Superseded,
}

/// Routing.
impl Registry {
    /// Creates the registry of a store that has started `boot` times.
    #[must_use]
    pub fn new(shards: u8, boot: u32) -> Self {
        assert!((1..=ShardId::COUNT_MAX).contains(&shards), "a store cannot have {shards} shards");
        Self {
            routes: RwLock::default(),
            state: Mutex::default(),
            has_work: (0..shards).map(|_| AtomicBool::new(false)).collect(),
            handovers: AtomicU64::new(0),
            stalls: Mutex::default(),
            leased_reads: Mutex::default(),
            reports: Mutex::new(ChangeLog::new(boot)),
        }
    }

    /// Returns the number of shards.
    #[must_use]
    pub fn count(&self) -> usize {
        self.has_work.len()
    }

    /// Returns the ids of all shards, in ascending order.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.count() as u8).map(ShardId)
    }

    /// Returns the shard on which a replica of the range starts. Consecutive ids go to different shards.
    pub(crate) fn home(&self, range: RangeId) -> ShardId {
        ShardId((range.0 % self.count() as u64) as u8)
    }

    /// Returns the shard that handles the range's events. The result may be stale by the time that an event arrives
    /// there, in which case that shard forwards it.
    #[must_use]
    pub fn owner(&self, range: RangeId) -> ShardId {
        if self.count() == 1 {
            return ShardId(0);
        }
        self.routes.read().get(&range).copied().unwrap_or_else(|| self.home(range))
    }

    /// Calls `deliver` for each shard that must handle `event` or a part of it.
    ///
    /// # Panics
    /// Panics for [`Event::Persisted`] and [`Event::Flushed`], which the I/O layer must address to a shard itself.
    pub fn route(&self, event: Event, mut deliver: impl FnMut(ShardId, Event)) {
        if let Event::Message { from, message } = event {
            return self.route_message(message, |shard, message| deliver(shard, Event::Message { from, message }));
        }
        match event.destination() {
            Destination::Owner(range) => deliver(self.owner(range), event),
            Destination::Shard(shard) => deliver(shard, event),
            Destination::All => self.shards().for_each(|shard| deliver(shard, event.clone())),
            Destination::Addressee => panic!("{event:?} has no shard"),
        }
    }

    /// Calls `deliver` for the shard that must handle `message`. A batch of heartbeats is divided among the shards.
    pub fn route_message(&self, message: PeerMessage, mut deliver: impl FnMut(ShardId, PeerMessage)) {
        match message {
            message if self.count() == 1 => deliver(ShardId(0), message),
            PeerMessage::RaftHeartbeats(all) => {
                for (shard, part) in self.divide(all, |heartbeat| heartbeat.range) {
                    deliver(shard, PeerMessage::RaftHeartbeats(part));
                }
            }
            PeerMessage::RaftHeartbeatResponses(all) => {
                for (shard, part) in self.divide(all, |response| response.range) {
                    deliver(shard, PeerMessage::RaftHeartbeatResponses(part));
                }
            }
            // Any shard can store an update, but a response is for the shard that has sent the update.
            PeerMessage::Closed(closed) => {
                deliver(ShardId(closed.shard % self.count() as u8), PeerMessage::Closed(closed));
            }
            PeerMessage::ReadLease(message) if message.range().is_none() => {
                deliver(ShardId(0), PeerMessage::ReadLease(message));
            }
            message => deliver(self.owner(message.range().expect("only batches have no range")), message),
        }
    }

    fn divide<T>(&self, items: Vec<T>, range_of: impl Fn(&T) -> RangeId) -> BTreeMap<ShardId, Vec<T>> {
        let mut parts = BTreeMap::<_, Vec<_>>::new();
        items.into_iter().for_each(|item| parts.entry(self.owner(range_of(&item))).or_default().push(item));
        parts
    }

    /// Returns the number of handovers so far. A caller that queries the shards one after the other has seen every
    /// replica exactly once if this number has not changed in the meantime, provided that each shard includes the
    /// replicas in transit to it.
    #[must_use]
    pub fn handovers(&self) -> u64 {
        self.handovers.load(Ordering::SeqCst)
    }

    /// Answers a poll of the placement driver: returns one page of the ranges that this store leads and that changed
    /// after `cursor`. First call `RaftStore::refresh_reports` on every shard. Those calls also return the replicas
    /// that must be replaced, which the caller passes as `unhealthy`.
    #[must_use]
    pub fn range_changes(&self, cursor: ReportCursor, unhealthy: Vec<(RangeId, ReplicaId)>) -> RangeChanges {
        let mut stalls = self.stalls();
        // The driver notices most lost quorums by itself.
        stalls.sort_by_key(|stall| stall.cause == StallCause::NoLeader);
        stalls.truncate(REPORTED_STALLS_MAX);
        let mut leased_reads: Vec<_> = self.leased_reads.lock().values().flatten().copied().collect();
        leased_reads.sort_unstable_by_key(|(range, rate)| (std::cmp::Reverse(*rate), *range));
        leased_reads.truncate(REPORTED_LEASED_READS_MAX);
        RangeChanges { unhealthy, stalls, leased_reads, ..self.reports.lock().after(cursor) }
    }

    /// Returns the ranges that this store's replicas have been unable to serve for several seconds, ordered by id.
    #[must_use]
    pub fn stalls(&self) -> Vec<Stall> {
        let mut stalls: Vec<Stall> = self.stalls.lock().values().flatten().copied().collect();
        stalls.sort_by_key(|stall| stall.range);
        stalls
    }

    pub(crate) fn set_leased_reads(&self, shard: ShardId, rates: Vec<(RangeId, u32)>) {
        self.leased_reads.lock().insert(shard, rates);
    }

    pub(crate) fn set_stalls(&self, shard: ShardId, stalls: Vec<Stall>) {
        self.stalls.lock().insert(shard, stalls);
    }

    /// Drops the replicas in transit, which keep the Raft log open. Call it when all shards have stopped.
    pub fn close(&self) {
        self.state.lock().in_transit.clear();
    }

    pub(crate) fn reports(&self) -> MutexGuard<'_, ChangeLog> {
        self.reports.lock()
    }

    fn set_route(&self, range: RangeId, owner: ShardId) {
        let mut routes = self.routes.write();
        if owner == self.home(range) {
            routes.remove(&range);
        } else {
            routes.insert(range, owner);
        }
    }
}

/// Claims.
impl Registry {
    /// Returns the claim of a range, after giving the range to `shard` if it had no owner.
    fn claim_of<'a>(&self, state: &'a mut State, shard: ShardId, range: RangeId) -> &'a mut Claim {
        state.claims.entry(range).or_insert_with(|| {
            self.set_route(range, shard);
            Claim::new(shard)
        })
    }

    /// Makes `shard` the owner of `range` if it has none, and rules out the replica ids below `lowest`. Returns
    /// `false`, and changes nothing, if another shard owns the range or a replica of it is in transit.
    pub(super) fn claim(&self, shard: ShardId, range: RangeId, lowest: ReplicaId) -> bool {
        let mut state = self.state.lock();
        let claim = self.claim_of(&mut state, shard, range);
        let is_granted = claim.owner == shard && !claim.awaits_arrival;
        if is_granted {
            claim.lowest = claim.lowest.max(lowest);
        }
        is_granted
    }

    /// Decides who creates the replica `me` of a range that a split on `shard` has produced.
    pub(crate) fn claim_child(&self, shard: ShardId, range: RangeId, me: ReplicaId) -> ChildClaim {
        let mut state = self.state.lock();
        let claim = self.claim_of(&mut state, shard, range);
        // A range never changes its start key, so a replica with data would have overlapped the parent.
        assert!(
            claim.data.is_none() && !claim.awaits_arrival,
            "a split creates {me} of {range}, which shard {} already holds with the span {:?}",
            claim.owner,
            claim.data
        );
        if claim.owner == shard {
            ChildClaim::Local
        } else if claim.lowest > me {
            ChildClaim::Superseded
        } else {
            claim.awaits_arrival = true;
            ChildClaim::Foreign
        }
    }

    /// Cancels a [`ChildClaim::Foreign`] when the child will not be sent, because this replica of it was removed.
    pub(crate) fn abandon_child(&self, range: RangeId) {
        self.state.lock().claims.get_mut(&range).expect("an awaited range keeps its claim").awaits_arrival = false;
    }

    /// Reserves `span` for a snapshot of `range`, until `shard` publishes that it is no longer installing one.
    ///
    /// # Errors
    /// Returns a range on another shard or in transit that overlaps `span`, or `range` itself if it is there.
    pub(super) fn reserve(&self, shard: ShardId, range: RangeId, span: &KeySpan) -> Result<(), RangeId> {
        let mut state = self.state.lock();
        // A replica in transit is not in its owner's table yet, so the owner has not checked it.
        let mut unchecked = state.claims.iter().filter(|(_, claim)| claim.owner != shard || claim.awaits_arrival);
        let conflict = unchecked.find(|(other, claim)| {
            **other == range || claim.data.iter().chain(claim.snapshot.as_deref()).any(|held| held.overlaps(span))
        });
        if let Some((other, _)) = conflict {
            return Err(*other);
        }
        self.claim_of(&mut state, shard, range).snapshot = Some(Box::new(span.clone()));
        Ok(())
    }

    /// Returns the span of a range's data, as its owner has last published it.
    pub(crate) fn span_of(&self, range: RangeId) -> Option<KeySpan> {
        self.state.lock().claims.get(&range)?.data.clone()
    }

    /// Returns the range whose published data contains `key`. Takes time in proportion to the number of replicas.
    pub(crate) fn range_with(&self, key: &Key) -> Option<RangeId> {
        let state = self.state.lock();
        let holder = state.claims.iter().find(|(_, claim)| claim.data.as_ref().is_some_and(|span| span.contains(key)));
        holder.map(|(range, _)| *range)
    }

    /// Records the current state of the replicas of `shard` that have changed. `None` means that the replica is gone,
    /// and releases its range id. Also puts the split `children` that other shards own in transit. That is atomic with
    /// the shrinking of their parents, so no snapshot can reserve their keys in between.
    ///
    /// Returns the ranges that were skipped because a replica is on its way, which the shard must publish again, and
    /// the shards to wake because they must adopt a child or give up the right replica of a merge.
    pub(super) fn publish(
        &self,
        shard: ShardId,
        holdings: Vec<(RangeId, Option<Holding>)>,
        children: Vec<Arrival>,
        now: Timestamp,
    ) -> (Vec<RangeId>, Vec<ShardId>) {
        let (mut postponed, mut notified) = (Vec::new(), Vec::new());
        let mut guard = self.state.lock();
        let state = &mut *guard;
        for (range, holding) in holdings {
            let claim = self.claim_of(state, shard, range);
            if claim.owner != shard {
                assert!(holding.is_none(), "shard {shard} holds {range}, which belongs to shard {}", claim.owner);
                continue;
            }
            if claim.awaits_arrival {
                postponed.push(range);
                continue;
            }
            let Some(Holding { lowest, data, is_installing_snapshot, merge_partner }) = holding else {
                state.claims.remove(&range);
                state.merges.remove(&range);
                self.set_route(range, self.home(range));
                continue;
            };
            (claim.lowest, claim.data) = (lowest, data);
            claim.snapshot.take_if(|_| !is_installing_snapshot);
            match merge_partner {
                Some(right) if state.merges.insert(range, right) != Some(right) => notified.push(self.owner(right)),
                Some(_) => {}
                None => drop(state.merges.remove(&range)),
            }
        }
        for child in children {
            let descriptor = child.descriptor();
            let claim = state.claims.get_mut(&descriptor.range).expect("an awaited range keeps its claim");
            claim.data = Some(descriptor.span.clone());
            notified.push(claim.owner);
            state.in_transit.push(Transit { to: claim.owner, sent_at: now, arrival: child });
            self.handovers.fetch_add(1, Ordering::SeqCst);
        }
        notified.retain(|other| *other != shard);
        notified.iter().for_each(|other| self.has_work[other.index()].store(true, Ordering::SeqCst));
        (postponed, notified)
    }
}

/// Handovers and merges.
impl Registry {
    /// Makes `to` the owner of a replica that has left its shard.
    pub(super) fn hand_over(&self, arrival: Arrival, to: ShardId, now: Timestamp) {
        let range = arrival.descriptor().range;
        let mut state = self.state.lock();
        let claim = state.claims.get_mut(&range).expect("a replica has a claim");
        (claim.owner, claim.awaits_arrival) = (to, true);
        state.in_transit.push(Transit { to, sent_at: now, arrival });
        self.has_work[to.index()].store(true, Ordering::SeqCst);
        self.set_route(range, to);
        // A thread that has seen the new count must also see the new route.
        self.handovers.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn has_work(&self, shard: ShardId) -> bool {
        self.has_work[shard.index()].load(Ordering::SeqCst)
    }

    /// Removes and returns the replicas that `shard` must adopt in a step with the clock reading `now`.
    ///
    /// A thread may be descheduled between reading the clock and stepping. A replica that left later waits for the next
    /// step, because it must never see an older clock or older store liveness than it has already acted on.
    pub(super) fn take_arrivals(&self, shard: ShardId, now: Timestamp) -> Vec<Arrival> {
        let mut state = self.state.lock();
        let due = state.in_transit.extract_if(.., |transit| transit.to == shard && transit.sent_at <= now);
        let arrivals: Vec<_> = due.map(|transit| transit.arrival).collect();
        self.has_work[shard.index()]
            .store(state.in_transit.iter().any(|transit| transit.to == shard), Ordering::SeqCst);
        for arrival in &arrivals {
            let claim = state.claims.get_mut(&arrival.descriptor().range).expect("an awaited range keeps its claim");
            claim.awaits_arrival = false;
        }
        arrivals
    }

    /// Returns whether the range's events are routed to `shard`, and its replica is not in transit.
    pub(super) fn is_settled_on(&self, shard: ShardId, range: RangeId) -> bool {
        let state = self.state.lock();
        self.owner(range) == shard && state.in_transit.iter().all(|transit| transit.arrival.descriptor().range != range)
    }

    /// Returns the results of `visit` for the replicas that `shard` has yet to adopt.
    pub(super) fn in_transit<T>(&self, shard: ShardId, visit: impl Fn(&Arrival) -> Option<T>) -> Vec<T> {
        let state = self.state.lock();
        state.in_transit.iter().filter(|transit| transit.to == shard).filter_map(|it| visit(&it.arrival)).collect()
    }

    /// Returns the range whose local replica is about to absorb `right`.
    pub(super) fn absorbing_range(&self, right: RangeId) -> Option<RangeId> {
        self.state.lock().merges.iter().find(|(_, other)| **other == right).map(|(left, _)| *left)
    }

    /// Returns the right replicas of merges that `shard` must hand over, each with the shard of its left replica.
    pub(super) fn needed_elsewhere(&self, shard: ShardId) -> Vec<(RangeId, ShardId)> {
        let state = self.state.lock();
        let is_here = |range: &RangeId| state.claims.get(range).is_some_and(|claim| claim.owner == shard);
        let separated = state.merges.iter().filter(|(left, right)| is_here(right) && !is_here(left));
        separated.map(|(left, right)| (*right, self.owner(*left))).collect()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::keys::user;

    use super::*;

    const RANGE: RangeId = RangeId(8);
    const HOME: ShardId = ShardId(0);
    const OTHER: ShardId = ShardId(1);

    fn span(start: &[u8], end: &[u8]) -> KeySpan {
        KeySpan { start: user(start), end: user(end) }
    }

    fn holding(data: Option<KeySpan>) -> Option<Holding> {
        Some(Holding { lowest: ReplicaId(2), data, is_installing_snapshot: false, merge_partner: None })
    }

    #[test]
    fn split_and_message_agree_on_one_owner_in_either_order() {
        let registry = Registry::new(2, 1);
        assert_eq!(registry.claim_child(OTHER, RANGE, ReplicaId(2)), ChildClaim::Local);
        assert!(!registry.claim(HOME, RANGE, ReplicaId(2)));
        assert_eq!(registry.owner(RANGE), OTHER);

        let registry = Registry::new(2, 1);
        assert!(registry.claim(HOME, RANGE, ReplicaId(2)));
        assert_eq!(registry.claim_child(OTHER, RANGE, ReplicaId(2)), ChildClaim::Foreign);
        assert!(!registry.claim(HOME, RANGE, ReplicaId(3)), "the child's records are already in the parent's batch");
        assert_eq!(registry.publish(HOME, vec![(RANGE, None)], Vec::new(), Timestamp::ZERO).0, [RANGE]);
    }

    #[test]
    fn later_replica_on_another_shard_supersedes_a_split_child() {
        let registry = Registry::new(2, 1);
        assert!(registry.claim(HOME, RANGE, ReplicaId(5)));
        assert_eq!(registry.claim_child(OTHER, RANGE, ReplicaId(2)), ChildClaim::Superseded);
    }

    #[test]
    fn span_stays_taken_until_its_owner_publishes_the_change() {
        let (registry, new) = (Registry::new(2, 1), RangeId(9));
        registry.publish(HOME, vec![(RANGE, holding(Some(span(b"a", b"m"))))], Vec::new(), Timestamp::ZERO);
        assert_eq!(registry.reserve(OTHER, new, &span(b"k", b"z")), Err(RANGE));
        registry.publish(HOME, vec![(RANGE, holding(Some(span(b"a", b"k"))))], Vec::new(), Timestamp::ZERO);
        assert_eq!(registry.reserve(OTHER, new, &span(b"k", b"z")), Ok(()));
        assert_eq!(registry.reserve(HOME, RangeId(10), &span(b"x", b"y")), Err(new));
        registry.publish(OTHER, vec![(new, holding(None))], Vec::new(), Timestamp::ZERO);
        assert_eq!(registry.reserve(HOME, RangeId(10), &span(b"x", b"y")), Ok(()), "the snapshot was discarded");
    }
}
