//! Replica selection, based on cached leaders and circuit breakers.
//!
//! A replica that fails to respond gets a circuit breaker. While the breaker is open, requests skip the replica, except
//! for one probe after each pause. The pause doubles with each failure. Any response, even an error, closes the
//! breaker. A store on which a request times out is also marked unresponsive as a whole.
//!
//! A store that then responds to a probe is slow and has not failed. Its mark is cleared, and its requests get more
//! time for a while (see [`Replicas::delay`]).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use dashmap::DashMap;
use flotilla_types::{RangeDescriptor, RangeId, StoreId, Term, nanoseconds};
use rustc_hash::FxBuildHasher;

/// A breaker's initial pause. It is short because a broken connection may recover at once, with its replica still
/// leading.
const PROBE_MIN: Duration = Duration::from_millis(100);
/// A breaker's maximum pause. It bounds the delay in noticing that a replica has recovered.
const PROBE_MAX: Duration = Duration::from_secs(3);
/// Interval between probes of an unresponsive store. A probe may time out, so only one request at a time takes that
/// risk.
const STORE_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Upper limit on the delay of a slow store, and so on the time that is lost if that store then fails.
const DELAY_MAX: Duration = Duration::from_secs(2);
/// How long a measured delay applies.
const DELAY_TTL: Duration = Duration::from_secs(20);
/// Maximum number of leader hints, and of breakers. A full map is cleared; relearning an entry costs one extra hop.
pub(super) const HINTS_MAX: usize = 200_000;

/// The cached leader of a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Hint {
    store: StoreId,
    term: Term,
}

/// An open circuit breaker.
#[derive(Debug, Clone, Copy)]
struct Breaker {
    /// The monotonic time at which the next probe is allowed.
    probe_at: Duration,
    /// The pause that follows the next probe.
    pause: Duration,
}

/// Leader hints and circuit breakers, shared by all requests of a router.
#[derive(Debug, Default)]
pub(crate) struct Replicas {
    leaders: DashMap<RangeId, Hint, FxBuildHasher>,
    breakers: DashMap<(RangeId, StoreId), Breaker, FxBuildHasher>,
    /// Stores that let a request time out and have not responded since, with the time of their next probe. A hung store
    /// leads many ranges, and tracking it as a whole avoids paying one timeout per range.
    unresponsive: DashMap<StoreId, Duration>,
    /// Whether `unresponsive` is non-empty. Lets the hot path skip the map lookup.
    any_unresponsive: AtomicBool,
    /// The delay of each slow store, and the monotonic time until which it applies.
    delays: DashMap<StoreId, (Duration, Duration)>,
    /// The latest of those times, in nanoseconds. Lets the hot path skip the map lookup.
    delays_until: AtomicU64,
}

impl Replicas {
    /// Chooses the next store to try: the cached leader first, then voters, then other replicas.
    ///
    /// Skips stores in `tried` and replicas with an open breaker. An unresponsive store is chosen only as a last resort
    /// and as a probe, because the other replicas can name the new leader immediately.
    pub(crate) fn choose(&self, descriptor: &RangeDescriptor, tried: &[StoreId], mono: Duration) -> Option<StoreId> {
        let leader = self.leader(descriptor.range);
        let leader = leader.filter(|store| descriptor.on_store(*store).is_some());
        let voters = descriptor.replicas.iter().filter(|replica| replica.kind.votes_incoming());
        let others = descriptor.replicas.iter().filter(|replica| !replica.kind.votes_incoming());
        let candidates = leader.into_iter().chain(voters.chain(others).map(|replica| replica.store));
        let untried = candidates.filter(|store| !tried.contains(store));
        let breaker_allows = |store: &StoreId| self.breaker_allows(descriptor.range, *store, mono);
        let responsive = untried.clone().filter(|store| !self.is_unresponsive(*store)).find(breaker_allows);
        responsive.or_else(|| untried.clone().find(|store| self.claim_probe(*store, mono)))
    }

    /// Returns the cached leader of `range`.
    pub(crate) fn leader(&self, range: RangeId) -> Option<StoreId> {
        self.leaders.get(&range).map(|hint| hint.store)
    }

    /// Returns the store of the nearest replica of any kind, or `None` if requests to it are currently blocked. Ties go
    /// to the cached leader, which can serve every request.
    pub(crate) fn nearest(
        &self,
        descriptor: &RangeDescriptor,
        mono: Duration,
        distance: impl Fn(StoreId) -> usize,
    ) -> Option<StoreId> {
        let leader = self.leader(descriptor.range);
        let stores = descriptor.replicas.iter().map(|replica| replica.store);
        let nearest = stores.min_by_key(|store| (distance(*store), Some(*store) != leader))?;
        // Without this check, a historical scan would wait for an unresponsive store once per range.
        self.admits(descriptor.range, nearest, mono).then_some(nearest)
    }

    /// Returns whether a request may be sent to a replica that has an alternative. It may become the replica's probe.
    pub(super) fn admits(&self, range: RangeId, store: StoreId, mono: Duration) -> bool {
        if self.is_unresponsive(store) {
            self.claim_probe(store, mono)
        } else {
            self.breaker_allows(range, store, mono)
        }
    }

    /// Returns whether the replica's breaker allows a request now. If a probe is due, this request becomes the probe.
    fn breaker_allows(&self, range: RangeId, store: StoreId, mono: Duration) -> bool {
        // Check first, because `get_mut` takes the shard's write lock and this runs for every request.
        if !self.breakers.contains_key(&(range, store)) {
            return true;
        }
        let Some(mut breaker) = self.breakers.get_mut(&(range, store)) else { return true };
        if mono < breaker.probe_at {
            return false;
        }
        breaker.probe_at = mono + breaker.pause;
        true
    }

    /// Returns whether the store is marked unresponsive, in which case attempts use a short timeout.
    pub(crate) fn is_unresponsive(&self, store: StoreId) -> bool {
        self.any_unresponsive.load(Ordering::Relaxed) && self.unresponsive.contains_key(&store)
    }

    /// Claims the probe of an unresponsive store. Returns `false` if no probe is due.
    fn claim_probe(&self, store: StoreId, mono: Duration) -> bool {
        let Some(mut probe_at) = self.unresponsive.get_mut(&store).filter(|probe_at| **probe_at <= mono) else {
            return false;
        };
        *probe_at = mono + STORE_PROBE_INTERVAL;
        true
    }

    /// Marks a store as unresponsive after a request to it timed out.
    pub(crate) fn mark_unresponsive(&self, store: StoreId, mono: Duration) {
        self.unresponsive.insert(store, mono + STORE_PROBE_INTERVAL);
        self.any_unresponsive.store(true, Ordering::Relaxed);
    }

    /// Records any response from a replica: closes its breaker and clears its store's unresponsive mark.
    pub(crate) fn record_response(&self, range: RangeId, store: StoreId) {
        if self.is_unresponsive(store) {
            self.unresponsive.remove(&store);
            self.any_unresponsive.store(!self.unresponsive.is_empty(), Ordering::Relaxed);
        }
        // Check first, because `remove` takes the shard's write lock and this runs for every request.
        if self.breakers.contains_key(&(range, store)) {
            self.breakers.remove(&(range, store));
        }
    }

    /// Returns about how late each step of a request is on `store`, judging by recent probes and expired attempts. It
    /// is zero unless the store is slow.
    pub(crate) fn delay(&self, store: StoreId, mono: Duration) -> Duration {
        if nanoseconds(mono) >= self.delays_until.load(Ordering::Relaxed) {
            return Duration::ZERO;
        }
        let known = self.delays.get(&store).map(|known| *known);
        known.filter(|(_, until)| mono < *until).map_or(Duration::ZERO, |(delay, _)| delay)
    }

    /// Records a measurement for [`Self::delay`], unless a higher one still applies.
    pub(crate) fn record_delay(&self, store: StoreId, delay: Duration, mono: Duration) {
        let (delay, until) = (delay.min(DELAY_MAX), mono + DELAY_TTL);
        if delay >= self.delay(store, mono) {
            self.delays.insert(store, (delay, until));
            self.delays_until.fetch_max(nanoseconds(until), Ordering::Relaxed);
        }
    }

    /// Clears all failures of `store`, which has responded to a probe.
    pub(crate) fn reset(&self, store: StoreId) {
        self.unresponsive.remove(&store);
        self.any_unresponsive.store(!self.unresponsive.is_empty(), Ordering::Relaxed);
        self.breakers.retain(|(_, failed), _| *failed != store);
    }

    /// Opens the replica's breaker, or lengthens its pause, after a failure to respond.
    pub(crate) fn open_breaker(&self, range: RangeId, store: StoreId, mono: Duration) {
        let first = Breaker { probe_at: mono + PROBE_MIN, pause: PROBE_MIN * 2 };
        let lengthen = |breaker: &mut Breaker| {
            breaker.probe_at = mono + breaker.pause;
            breaker.pause = (breaker.pause * 2).min(PROBE_MAX);
        };
        // Otherwise the breakers of permanently removed stores would accumulate.
        if self.breakers.len() >= HINTS_MAX {
            self.breakers.clear();
        }
        self.breakers.entry((range, store)).and_modify(lengthen).or_insert(first);
    }

    /// Records that `store` served a request that only the leader can serve.
    pub(crate) fn record_leader(&self, range: RangeId, store: StoreId) {
        if self.leaders.get(&range).is_some_and(|hint| hint.store == store) {
            return;
        }
        let term = self.leaders.get(&range).map_or(Term(0), |hint| hint.term);
        self.remember(range, Hint { store, term });
    }

    /// Records the leader hint that store `from` returned. Hints from a term older than the cached one are ignored.
    pub(crate) fn record_hint(&self, range: RangeId, from: StoreId, leader: Option<StoreId>, term: Term) {
        let known = self.leaders.get(&range).map(|hint| *hint);
        if let Some(store) = leader.filter(|_| known.is_some_and(|known| term > known.term)) {
            // The store won a newer election, so it must be reachable again.
            self.breakers.remove(&(range, store));
        }
        match (known, leader) {
            (Some(known), Some(store)) if term >= known.term => self.remember(range, Hint { store, term }),
            (None, Some(store)) => self.remember(range, Hint { store, term }),
            (Some(known), None) if known.store == from => {
                self.leaders.remove(&range);
            }
            _ => {}
        }
    }

    fn remember(&self, range: RangeId, hint: Hint) {
        if self.leaders.len() >= HINTS_MAX {
            self.leaders.clear();
        }
        self.leaders.insert(range, hint);
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Generation, KeySpan, ReplicaDescriptor, ReplicaId, ReplicaKind, SplitExpiry};

    use super::*;

    const RANGE: RangeId = RangeId(7);
    const S: [StoreId; 3] = [StoreId(1), StoreId(2), StoreId(3)];

    fn three() -> RangeDescriptor {
        let replica = |n: u64| ReplicaDescriptor { replica: ReplicaId(n), store: StoreId(n), kind: ReplicaKind::Voter };
        RangeDescriptor {
            range: RANGE,
            span: KeySpan::ALL,
            generation: Generation(1),
            replicas: (1..=3).map(replica).collect(),
            next_replica: ReplicaId(4),
            split_expiry: SplitExpiry::NONE,
        }
    }

    #[test]
    fn learner_is_chosen_first_only_if_it_is_nearest() {
        let (replicas, mut range) = (Replicas::default(), three());
        range.replicas[0].kind = ReplicaKind::Learner;
        assert_eq!(replicas.choose(&range, &[], Duration::ZERO), Some(S[1]));
        assert_eq!(replicas.nearest(&range, Duration::ZERO, |store| usize::from(store != S[0])), Some(S[0]));
    }

    #[test]
    fn open_breaker_allows_one_probe_at_a_time() {
        let (replicas, range) = (Replicas::default(), three());
        replicas.record_leader(RANGE, S[1]);
        assert_eq!(replicas.choose(&range, &[], Duration::ZERO), Some(S[1]));
        replicas.open_breaker(RANGE, S[1], Duration::ZERO);
        assert_eq!(
            replicas.choose(&range, &[], Duration::ZERO),
            Some(S[0]),
            "the cached leader is skipped while its breaker is open"
        );
        assert_eq!(replicas.choose(&range, &[], PROBE_MIN), Some(S[1]), "the probe");
        assert_eq!(replicas.choose(&range, &[], PROBE_MIN), Some(S[0]), "one at a time");
        replicas.record_response(RANGE, S[1]);
        assert_eq!(replicas.choose(&range, &[], PROBE_MIN), Some(S[1]));
    }

    #[test]
    fn unresponsive_store_is_probed_periodically() {
        let (replicas, range) = (Replicas::default(), three());
        replicas.record_leader(RANGE, S[1]);
        replicas.mark_unresponsive(S[1], Duration::ZERO);
        assert_eq!(replicas.choose(&range, &[], STORE_PROBE_INTERVAL), Some(S[0]), "responsive stores are preferred");
        let others = [S[0], S[2]];
        assert_eq!(replicas.choose(&range, &others, Duration::ZERO), None, "no probe is due yet");
        assert_eq!(replicas.choose(&range, &others, STORE_PROBE_INTERVAL), Some(S[1]), "the probe");
        assert_eq!(replicas.choose(&range, &others, STORE_PROBE_INTERVAL), None, "only one probe per interval");
        // The breaker of one range must not block the store-wide probe.
        replicas.open_breaker(RANGE, S[1], STORE_PROBE_INTERVAL * 2);
        assert_eq!(replicas.choose(&range, &others, STORE_PROBE_INTERVAL * 2), Some(S[1]), "the next probe");
        replicas.record_response(RANGE, S[1]);
        assert_eq!(replicas.choose(&range, &[], STORE_PROBE_INTERVAL), Some(S[1]));
    }

    #[test]
    fn follower_reads_skip_an_unresponsive_store() {
        let (replicas, range) = (Replicas::default(), three());
        let nearest = |mono| replicas.nearest(&range, mono, |store| usize::from(store != S[1]));
        assert_eq!(nearest(Duration::ZERO), Some(S[1]));
        replicas.mark_unresponsive(S[1], Duration::ZERO);
        assert_eq!([Duration::ZERO, STORE_PROBE_INTERVAL, STORE_PROBE_INTERVAL].map(nearest), [None, Some(S[1]), None]);
    }

    #[test]
    fn the_highest_recent_delay_applies() {
        let (replicas, ms) = (Replicas::default(), Duration::from_millis);
        replicas.record_delay(S[0], ms(400), ms(0));
        replicas.record_delay(S[0], ms(100), ms(1));
        replicas.record_delay(S[1], DELAY_MAX * 2, ms(1));
        assert_eq!(S.map(|store| replicas.delay(store, ms(2))), [ms(400), DELAY_MAX, ms(0)]);
        assert_eq!(S.map(|store| replicas.delay(store, DELAY_TTL)), [ms(0), DELAY_MAX, ms(0)]);
    }

    #[test]
    fn reelection_closes_the_breaker() {
        let (replicas, range) = (Replicas::default(), three());
        replicas.record_hint(RANGE, S[0], Some(S[1]), Term(7));
        replicas.open_breaker(RANGE, S[1], Duration::ZERO);
        replicas.record_hint(RANGE, S[0], Some(S[1]), Term(7));
        assert_eq!(
            replicas.choose(&range, &[], Duration::ZERO),
            Some(S[0]),
            "a hint from the same term keeps the breaker open"
        );
        replicas.record_hint(RANGE, S[0], Some(S[0]), Term(8));
        replicas.record_hint(RANGE, S[0], Some(S[1]), Term(9));
        assert_eq!(replicas.choose(&range, &[], Duration::ZERO), Some(S[1]));
    }

    #[test]
    fn hints_from_older_terms_are_ignored() {
        let (replicas, range) = (Replicas::default(), three());
        replicas.record_hint(RANGE, S[0], Some(S[2]), Term(7));
        replicas.record_hint(RANGE, S[0], Some(S[0]), Term(6));
        assert_eq!(replicas.choose(&range, &[], Duration::ZERO), Some(S[2]));
        replicas.record_hint(RANGE, S[2], None, Term(7));
        assert_eq!(
            replicas.choose(&range, &[], Duration::ZERO),
            Some(S[0]),
            "the cached leader reported that it no longer leads"
        );
    }
}
