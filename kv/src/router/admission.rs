//! Admits new client work, and probes the stores for whose queues it waits (see `state::admission`).
//!
//! Only the services that clients call use this. The cluster's own work, and every request of work that has been
//! admitted, goes to the stores at once.

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{
    CLOSED_TIMESTAMP_LAG, Command, Key, KeySpan, Origin, RangeDescriptor, RangeId, RangeRequest, Read, ReadAt, StoreId,
    Timestamp, keys,
};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{OptionFuture, join};

use super::Shared;
use crate::state::admission::{Adjusted, Entry, Flow, Permit, QueueId, TARGET_DELAY};
use crate::{AttemptProgress, KvError, Router, SendError, trace};

/// Work leaves its admission queue when this much time is left until its deadline, or half of its time if that is less.
/// If it began later, it would probably use the store without finishing.
pub const ADMISSION_MARGIN: Duration = Duration::from_secs(1);
/// How often waiting work checks whether its range has moved to another store, or is out of reach.
const REROUTE_INTERVAL: Duration = Duration::from_millis(250);
/// A probe must not wait in its range, for example for an election.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1);
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// What new work does first, which decides the store for which it waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirstAccess {
    /// A write or a lock.
    Write,
    /// A read without a lock, at the present or else at the given timestamp.
    Read(Option<Timestamp>),
}

impl Router {
    /// Waits until the store that serves `key` has capacity for a new request of a client. Hold the permit until the
    /// request has ended. For an interactive transaction, use [`Txn::admit`](crate::Txn::admit).
    ///
    /// # Errors
    /// Returns `Overloaded` if too little time would be left until `deadline`. With [`Self::failing_when_cut_off`],
    /// returns `Unavailable` if this node loses the quorum of the key's range during the wait.
    pub async fn admit(&self, key: &Key, access: FirstAccess, deadline: Duration) -> Result<Permit, KvError> {
        Ok(self.admit_and_report(key, access, deadline).await?.0)
    }

    /// Returns the key by which to admit a scan of `span`. A reverse scan may never reach the span's first range.
    #[must_use]
    pub fn first_key_of_scan(&self, span: &KeySpan, is_reverse: bool) -> Key {
        if !is_reverse {
            return span.start.clone();
        }
        let (cache, end) = (&self.shared.cache, &span.end);
        // If the last range is not cached, neither is that of the result, so the scan depends on no other range.
        let start = cache.owner_below(end).map_or_else(|| cache.end_at_or_below(end), |last| last.span.start.clone());
        start.max(span.start.clone())
    }

    /// Like [`Self::admit`], and also returns whether the work has had to wait.
    pub(crate) async fn admit_and_report(
        &self,
        key: &Key,
        access: FirstAccess,
        deadline: Duration,
    ) -> Result<(Permit, bool), KvError> {
        let now = self.shared.clock.mono();
        let (queue, flow) = self.select_queue(key, access, None, now);
        match self.enter(queue, flow, now) {
            Entry::Admitted(permit) => Ok((permit, false)),
            // Boxed, so that the wait does not enlarge the future of every request.
            Entry::Queued(granted) => Ok((Box::pin(self.wait(key, access, (queue, granted), deadline)).await?, true)),
        }
    }

    /// Returns a handle for the requests of the work that holds `permit`. Use it if they may go to several stores.
    #[must_use]
    pub fn admitted_with(&self, permit: &Permit) -> Self {
        Self { admitted: Some(permit.source()), ..self.clone() }
    }

    /// Records that `store` has served a request for `range` in `latency`. Lookups and reads of the catalog do not
    /// count, because all work makes some.
    pub(super) fn record_served(&self, store: StoreId, range: &RangeDescriptor, latency: Duration) {
        if let Some(source) = self.admitted.filter(|(first, _)| *first != store)
            && range.span.start >= keys::SQL_TABLES
        {
            self.shared.admission.record_other_store(source, (store, range.range), latency, self.shared.clock.mono());
        }
    }

    async fn wait(
        &self,
        key: &Key,
        access: FirstAccess,
        (mut queue, mut granted): (QueueId, oneshot::Receiver<Permit>),
        deadline: Duration,
    ) -> Result<Permit, KvError> {
        let clock = &self.shared.clock;
        let began = clock.mono();
        let give_up_at = deadline - (deadline.saturating_sub(began) / 2).min(ADMISSION_MARGIN);
        let admitted = loop {
            let permit = self.before(give_up_at.min(clock.mono() + REROUTE_INTERVAL), &mut granted).await;
            let now = clock.mono();
            let (mut current, flow) = self.select_queue(key, access, Some(queue.store), now);
            // A flow's use of other stores pauses while all of its work waits.
            current.is_multi_store |= queue.is_multi_store;
            match permit {
                Some(Ok(permit)) if current == queue => break Ok(permit),
                // A store that has just become unreachable looked slow, so its queue would drain at the lowest limit.
                _ if let Some(descriptor) = self.unreachable_range(key, access) => {
                    let range = descriptor.range;
                    self.find_again_in_background(descriptor);
                    let message = "this node cannot reach a quorum of its replicas".to_owned();
                    break Err(KvError::Unavailable { range: Some(range), message });
                }
                _ if now >= give_up_at => {
                    let queue = format!("the admission queue of {}", queue.store).into();
                    break Err(KvError::Overloaded { queue, retry_after: RETRY_AFTER });
                }
                None if current == queue => {}
                _ => match self.enter(current, flow, now) {
                    Entry::Admitted(permit) => break Ok(permit),
                    Entry::Queued(next) => (queue, granted) = (current, next),
                },
            }
        };
        let waited = clock.mono().saturating_sub(began);
        trace::record_backoff(waited);
        trace::times::record_pause(began, began + waited, |times| &mut times.admission);
        metrics::histogram!("flotilla_admission_wait_seconds").record(waited.as_secs_f64());
        admitted
    }

    /// Returns the range of `key` if `access` would fail there at once. A historical read needs no quorum.
    fn unreachable_range(&self, key: &Key, access: FirstAccess) -> Option<Arc<RangeDescriptor>> {
        let fails_early = self.fails_when_cut_off && !matches!(access, FirstAccess::Read(Some(_)));
        self.shared.cache.owner(key).filter(|range| fails_early && self.cannot_reach(range))
    }

    fn select_queue(&self, key: &Key, access: FirstAccess, current: Option<StoreId>, now: Duration) -> (QueueId, Flow) {
        let (store, range) = self.destination(key, access, current);
        let flow = (self.origin.account, range);
        (self.shared.admission.select(store, flow, now), flow)
    }

    /// Returns the store that is expected to serve `key`, and its range. While the leader is unknown, work stays in the
    /// queue of `current`, because an idle store would admit all of it at once.
    fn destination(&self, key: &Key, access: FirstAccess, current: Option<StoreId>) -> (StoreId, RangeId) {
        let Shared { cache, clock, replicas, transport, .. } = &*self.shared;
        let or_local = |store: Option<StoreId>| store.unwrap_or_else(|| self.gateway_id().store());
        let Some(descriptor) = cache.owner(key) else { return (or_local(current), RangeId(0)) };
        let needs_leader = |leader: &StoreId| match access {
            FirstAccess::Write => true,
            FirstAccess::Read(Some(at)) if at <= clock.physical().minus(CLOSED_TIMESTAMP_LAG) => false,
            FirstAccess::Read(_) => !self.has_holder_nearer_than(descriptor.range, *leader),
        };
        let stores = descriptor.replicas.iter().map(|replica| replica.store);
        let leader = replicas.leader(descriptor.range);
        let nearest = || stores.min_by_key(|store| (transport.distance(*store), Some(*store) != leader));
        let store = leader.map_or(current, |leader| Some(leader).filter(needs_leader));
        (or_local(store.or_else(nearest)), descriptor.range)
    }

    fn enter(&self, queue: QueueId, flow @ (_, range): Flow, now: Duration) -> Entry {
        let Shared { admission, tasks, .. } = &*self.shared;
        let (entry, needs_probes) = admission.enter(queue, flow, now, |store| self.network_time(store));
        if needs_probes {
            tasks.spawn_detached(self.clone().probe_while_work_waits(queue, range).boxed());
        }
        entry
    }

    async fn probe_while_work_waits(self, queue: QueueId, mut range: RangeId) {
        let Shared { admission, clock, .. } = &*self.shared;
        let labels = [("peer", queue.store.0.to_string()), ("multi_store", queue.is_multi_store.to_string())];
        loop {
            clock.sleep_until(admission.next_probe(queue, clock.mono())).await;
            let other = admission.other_store(queue).map(|(store, range)| self.measure_delay(store, range));
            let (own, other) = join(self.measure_delay(queue.store, range), OptionFuture::from(other)).await;
            let delay = own.max(other.unwrap_or_default());
            let Adjusted { limit, waiting, longest } = admission.adjust(queue, delay, clock.mono());
            metrics::gauge!("flotilla_admission_limit", &labels).set(limit as f64);
            metrics::gauge!("flotilla_admission_queued", &labels).set(waiting as f64);
            let Some(longest) = longest else { return };
            range = longest;
        }
    }

    /// Returns how long a request waits on its way to the raftstore thread of `range` on `store` and back, beyond the
    /// network's round trip. The probe reads a key of the system range, so a client's range rejects it at once.
    async fn measure_delay(&self, store: StoreId, range: RangeId) -> Duration {
        let Shared { clock, routes, transport, .. } = &*self.shared;
        let route = routes.get(store);
        let due = clock.mono() + route.map_or_else(|| self.network_time(store), |route| route.round_trip);
        let command = Command::Read { at: ReadAt::Leaseholder, read: Read::Get { key: keys::SYSTEM } };
        let request = RangeRequest { range, timeout: PROBE_TIMEOUT, origin: Origin::default(), command };
        let response = self.dispatch(store, route, request, AttemptProgress::default());
        // A longer delay would not lower the limit any faster.
        match self.before(due + TARGET_DELAY * 2, response).await {
            // The work for a store that has failed must go on to find the new leaders.
            Some(Err(SendError::NotSent(_) | SendError::Lost(_))) => Duration::ZERO,
            None if !transport.is_live(store) => Duration::ZERO,
            _ => clock.mono().saturating_sub(due),
        }
    }
}
