//! The mailbox of one raftstore thread, which holds all of its input in bounded memory.
//!
//! Requests and peers' messages each have a bounded queue. When the request queue is full, the caller receives a
//! retryable `Overloaded` error. When the message queue is full, the message is dropped and Raft resends it. Internal
//! events from the store's other threads are never dropped. They either coalesce into one slot, such as the latest
//! persisted append, or are bounded by the work that the raftstore has requested. The events that another thread
//! forwards after a handover were in that thread's bounded queues.
//!
//! The raftstore takes the whole content with one swap, so an event costs a single push. Producers signal the condition
//! variable only if the raftstore is waiting.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotilla_kv::SharedSpan;
use flotilla_range::event::{AppendSeq, Event, FlushMark};
use flotilla_range::message::PeerMessage;
use flotilla_range::raftstore::RangeStatus;
use flotilla_types::{
    GcTtls, LockWait, Protections, RangeDescriptor, RangeError, RangeId, RangeRequest, RangeSettings, ReplicaId,
    StoreId,
};
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::oneshot;

use super::queue_limit::QueueLimit;
use crate::responses::Responder;

/// Maximum number of queued requests.
const REQUESTS_MAX: usize = 16 << 10;
/// Maximum number of queued messages from peers.
const MESSAGES_MAX: usize = 64 << 10;
/// Maximum number of queued status queries.
const QUERIES_MAX: usize = 64;
/// Retry delay suggested to a rejected caller. It spans several iterations.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// A queued request, with its response channel and arrival time.
pub(crate) struct QueuedRequest {
    pub(crate) request: RangeRequest,
    pub(crate) gateway: StoreId,
    pub(crate) responder: Responder<RangeError>,
    /// Set if the request is sampled.
    pub(crate) span: Option<SharedSpan>,
    pub(crate) queued_at: Instant,
}

/// A status query or control request for one shard as a whole.
pub(crate) enum Query {
    All(oneshot::Sender<Vec<RangeStatus>>),
    One(RangeId, oneshot::Sender<Option<RangeStatus>>),
    /// Returns the number of replicas and the number of leaders.
    Counts(oneshot::Sender<(u64, u64)>),
    /// Returns up to this many lock waits.
    LockWaits(usize, oneshot::Sender<Vec<LockWait>>),
    /// Updates the reports of the leaders, and returns the unhealthy replicas.
    RefreshReports(oneshot::Sender<Vec<(RangeId, ReplicaId)>>),
    /// Returns the replicas whose ranges have diverged.
    Diverged(oneshot::Sender<Vec<RangeStatus>>),
    /// Responds when the verdicts of consistency checks that were queued before this query are durable.
    SyncVerdicts(oneshot::Sender<()>),
    /// Transfers all leaderships, and responds when none that can be transferred is left.
    Drain(oneshot::Sender<()>),
    /// Submits a task to the read pool.
    #[cfg(test)]
    Read(flotilla_range::event::ReadTask),
}

/// The contents of the mailbox. The fields are listed in the order in which the raftstore processes them.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) persisted: Option<AppendSeq>,
    pub(crate) flushed: Option<FlushMark>,
    /// The peers from which this store withdrew its support, each with the epoch that ended.
    pub(crate) support_withdrawn: Vec<(StoreId, u64)>,
    pub(crate) support_changed: bool,
    pub(crate) suspended: Option<bool>,
    pub(crate) disk_headroom: Option<Option<u64>>,
    pub(crate) unreachable: BTreeSet<StoreId>,
    pub(crate) descriptor_found: BTreeMap<RangeId, RangeDescriptor>,
    pub(crate) protections: Option<(Protections, GcTtls)>,
    pub(crate) settings: Option<RangeSettings>,
    /// Internal events that do not coalesce. Their number is bounded by the background work in flight.
    pub(crate) events: Vec<Event>,
    pub(crate) messages: Vec<(StoreId, PeerMessage)>,
    pub(crate) requests: Vec<QueuedRequest>,
    pub(crate) queries: Vec<Query>,
    message_bytes: usize,
    request_bytes: usize,
    /// Wakes the raftstore without an event, because the clock may be able to issue timestamps again.
    notified: bool,
}

impl Batch {
    fn is_empty(&self) -> bool {
        self.persisted.is_none() && !self.needs_wakeup(false)
    }

    /// Returns whether the batch holds anything that justifies waking the raftstore.
    fn needs_wakeup(&self, awaits_log: bool) -> bool {
        let quiet = self.messages.is_empty() && self.requests.is_empty() && self.queries.is_empty() && !self.notified;
        !quiet || self.has_internal(awaits_log)
    }

    /// Returns whether the batch holds internal events. A persisted append counts only if `awaits_log` is set.
    fn has_internal(&self, awaits_log: bool) -> bool {
        (awaits_log && self.persisted.is_some())
            || self.flushed.is_some()
            || !self.support_withdrawn.is_empty()
            || self.support_changed
            || self.suspended.is_some()
            || self.disk_headroom.is_some()
            || !self.unreachable.is_empty()
            || !self.descriptor_found.is_empty()
            || self.protections.is_some()
            || self.settings.is_some()
            || !self.events.is_empty()
    }

    /// Moves the internal events into `events`, and leaves requests, messages and queries in place.
    pub(crate) fn take_internal(&mut self, events: &mut Vec<Event>) {
        if let Some(seq) = self.persisted.take() {
            events.push(Event::Persisted(seq));
        }
        if !self.has_internal(false) {
            return;
        }
        events.extend(self.flushed.take().map(Event::Flushed));
        events.extend(self.support_withdrawn.drain(..).map(|(peer, epoch)| Event::SupportWithdrawn { peer, epoch }));
        if std::mem::take(&mut self.support_changed) {
            events.push(Event::SupportChanged);
        }
        events.extend(self.suspended.take().map(Event::Suspended));
        events.extend(self.disk_headroom.take().map(Event::DiskHeadroom));
        events.extend(std::mem::take(&mut self.unreachable).into_iter().map(Event::Unreachable));
        let descriptor_found = std::mem::take(&mut self.descriptor_found).into_iter();
        events.extend(descriptor_found.map(|(range, current)| Event::DescriptorFound { range, current }));
        if let Some((protections, ttls)) = self.protections.take() {
            events.extend([Event::GcTtls(ttls), Event::Protections(protections)]);
        }
        events.extend(self.settings.take().map(Event::Settings));
        events.append(&mut self.events);
    }
}

/// The raftstore's input queue, with many producers and one consumer.
pub(crate) struct ShardMailbox {
    store: StoreId,
    request_limit: QueueLimit,
    message_limit: QueueLimit,
    state: Mutex<State>,
    filled: Condvar,
}

#[derive(Default)]
struct State {
    batch: Batch,
    /// Whether a persisted append must wake the raftstore.
    awaits_log: bool,
    /// Whether the raftstore thread is blocked on the condition variable.
    waiting: bool,
    closed: bool,
}

/// The mailbox is closed and has nothing more to take.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Closed;

impl ShardMailbox {
    /// Creates the mailboxes of `shards` shards, whose queues hold `bytes_max` together. Messages get the larger part,
    /// because they carry the writes of all other nodes.
    pub(crate) fn create_all(store: StoreId, shards: usize, bytes_max: usize) -> Box<[Self]> {
        let requests = QueueLimit::new(bytes_max / 5 * 2, shards);
        let messages = QueueLimit::new(bytes_max / 5 * 3, shards);
        let create = |_| Self {
            store,
            request_limit: requests.clone(),
            message_limit: messages.clone(),
            state: Mutex::default(),
            filled: Condvar::new(),
        };
        (0..shards).map(create).collect()
    }

    fn put(&self, change: impl FnOnce(&mut Batch)) {
        let mut state = self.state.lock();
        change(&mut state.batch);
        self.wake(state);
    }

    fn wake(&self, mut state: MutexGuard<'_, State>) {
        let wake = std::mem::take(&mut state.waiting);
        drop(state);
        if wake {
            self.filled.notify_one();
        }
    }

    pub(crate) fn persisted(&self, seq: AppendSeq) {
        let mut state = self.state.lock();
        state.batch.persisted = state.batch.persisted.max(Some(seq));
        if state.awaits_log {
            self.wake(state);
        }
    }

    pub(crate) fn flushed(&self, mark: FlushMark) {
        self.put(|batch| batch.flushed = batch.flushed.max(Some(mark)));
    }

    /// Reports the peers and epochs from which support was withdrawn, and whether the support view changed.
    pub(crate) fn support(&self, withdrawn: Vec<(StoreId, u64)>, changed: bool) {
        self.put(|batch| {
            batch.support_withdrawn.extend(withdrawn);
            batch.support_changed |= changed;
        });
    }

    pub(crate) fn suspended(&self, suspended: bool) {
        self.put(|batch| batch.suspended = Some(suspended));
    }

    pub(crate) fn disk_headroom(&self, headroom: Option<u64>) {
        self.put(|batch| batch.disk_headroom = Some(headroom));
    }

    pub(crate) fn unreachable(&self, peer: StoreId) {
        self.put(|batch| {
            batch.unreachable.insert(peer);
        });
    }

    /// Queues an internal event that does not coalesce, such as the result of background work or a received snapshot.
    pub(crate) fn push_event(&self, event: Event) {
        self.put(|batch| batch.events.push(event));
    }

    /// Reports the result of `Effect::LookupDescriptor`. Only the latest result for each range is kept.
    pub(crate) fn descriptor_found(&self, range: RangeId, current: RangeDescriptor) {
        self.put(|batch| {
            batch.descriptor_found.insert(range, current);
        });
    }

    /// Reports the cluster's protected timestamps and GC TTLs. Only the latest report is kept.
    pub(crate) fn protections(&self, protections: Protections, ttls: GcTtls) {
        self.put(|batch| batch.protections = Some((protections, ttls)));
    }

    /// Reports the cluster settings. Only the latest report is kept.
    pub(crate) fn settings(&self, settings: RangeSettings) {
        self.put(|batch| batch.settings = Some(settings));
    }

    /// Wakes the raftstore without queuing an event.
    pub(crate) fn notify(&self) {
        self.put(|batch| batch.notified = true);
    }

    /// Queues as many of a peer's messages as fit, and returns the number dropped.
    pub(crate) fn messages(&self, from: StoreId, messages: Vec<PeerMessage>) -> usize {
        let mut state = self.state.lock();
        let mut dropped = 0;
        if state.closed {
            return messages.len();
        }
        for message in messages {
            let (batch, bytes) = (&mut state.batch, message_size(&message));
            if batch.messages.len() >= MESSAGES_MAX || !self.message_limit.try_add(&mut batch.message_bytes, bytes) {
                dropped += 1;
                continue;
            }
            batch.messages.push((from, message));
        }
        self.wake(state);
        dropped
    }

    /// Queues a request, or rejects it if the queue is full or the mailbox is closed.
    pub(crate) fn request(&self, queued: QueuedRequest) {
        let bytes = queued.request.approximate_bytes();
        let mut state = self.state.lock();
        if state.closed {
            queued.responder.send(Err(self.stopped()));
            return;
        }
        let batch = &mut state.batch;
        if batch.requests.len() >= REQUESTS_MAX || !self.request_limit.try_add(&mut batch.request_bytes, bytes) {
            let queue = "the store's request queue".into();
            queued.responder.send(Err(RangeError::Overloaded { queue, retry_after: RETRY_AFTER }));
            return;
        }
        batch.requests.push(queued);
        self.wake(state);
    }

    /// Drops the queued requests, and with them their responders.
    pub(crate) fn fail_requests(&self) {
        let mut state = self.state.lock();
        state.batch.requests.clear();
        self.request_limit.clear(&mut state.batch.request_bytes);
    }

    /// Queues a query. If the queue is full or closed, the query is dropped, which closes its response channel.
    pub(crate) fn query(&self, query: Query) {
        let mut state = self.state.lock();
        if !state.closed && state.batch.queries.len() < QUERIES_MAX {
            state.batch.queries.push(query);
            self.wake(state);
        }
    }

    /// Queues a query, and returns the receiver of its response.
    pub(crate) fn ask<T, Q: FnOnce(oneshot::Sender<T>) -> Query>(&self, query: Q) -> oneshot::Receiver<T> {
        let (sender, response) = oneshot::channel();
        self.query(query(sender));
        response
    }

    /// Returns the error for a request to a stopped store.
    pub(crate) fn stopped(&self) -> RangeError {
        RangeError::StoreNotServing { store: self.store, reason: "the store is stopping".to_owned() }
    }

    /// Rejects further requests, messages and queries. The raftstore thread exits after processing the queued input.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        self.wake(state);
    }

    /// Waits for input or until `until`, and swaps the mailbox's contents with `batch`, which must be empty. A
    /// persisted append ends the wait early only if `awaits_log` is set.
    ///
    /// # Errors
    /// The mailbox is closed and empty.
    pub(crate) fn take(&self, until: Instant, awaits_log: bool, batch: &mut Batch) -> Result<(), Closed> {
        assert!(batch.is_empty(), "the previous batch was not drained: its input would be queued again");
        self.wait_for(until, awaits_log, |waiting, last_attempt| {
            if waiting.is_empty() || !(last_attempt || waiting.needs_wakeup(awaits_log)) {
                return false;
            }
            std::mem::swap(waiting, batch);
            // The caller passes the batch in again once it is drained.
            batch.notified = false;
            self.request_limit.clear(&mut batch.request_bytes);
            self.message_limit.clear(&mut batch.message_bytes);
            true
        })
    }

    /// Like [`ShardMailbox::take`], but takes only internal events. Requests, messages and queries stay queued.
    ///
    /// # Errors
    /// The mailbox is closed.
    pub(crate) fn take_internal(&self, until: Instant, events: &mut Vec<Event>) -> Result<(), Closed> {
        self.wait_for(until, true, |waiting, _| {
            let any = waiting.has_internal(true);
            if any {
                waiting.take_internal(events);
            }
            any
        })
    }

    /// Waits until `take` returns true or `until` passes. The second argument of `take` is true on the last attempt.
    fn wait_for(
        &self,
        until: Instant,
        awaits_log: bool,
        mut take: impl FnMut(&mut Batch, bool) -> bool,
    ) -> Result<(), Closed> {
        let mut state = self.state.lock();
        state.awaits_log = awaits_log;
        let mut is_over = false;
        loop {
            let last_attempt = state.closed || is_over;
            if take(&mut state.batch, last_attempt) {
                return Ok(());
            }
            if state.closed {
                return Err(Closed);
            }
            if is_over {
                return Ok(());
            }
            state.waiting = true;
            is_over = self.filled.wait_until(&mut state, until).timed_out();
            state.waiting = false;
        }
    }
}

fn message_size(message: &PeerMessage) -> usize {
    match message {
        PeerMessage::Raft(envelope) => 64 + envelope.message.len(),
        PeerMessage::RaftHeartbeats(heartbeats) => 64 * heartbeats.len(),
        PeerMessage::RaftHeartbeatResponses(replies) => 72 * replies.len(),
        PeerMessage::ReadLease(message) => message.approximate_bytes(),
        _ => 64,
    }
}

#[cfg(test)]
mod tests {
    use flotilla_range::message::Envelope;

    use super::*;

    fn only_mailbox() -> ShardMailbox {
        ShardMailbox::create_all(StoreId(1), 1, 160 << 20).into_vec().remove(0)
    }

    fn soon() -> Instant {
        Instant::now() + Duration::from_millis(20)
    }

    #[test]
    fn internal_events_coalesce() {
        let mailbox = only_mailbox();
        mailbox.persisted(AppendSeq(4));
        mailbox.persisted(AppendSeq(3));
        mailbox.support(vec![(StoreId(2), 7)], true);
        mailbox.support(Vec::new(), true);
        mailbox.unreachable(StoreId(2));
        mailbox.unreachable(StoreId(2));
        let (mut batch, mut events) = (Batch::default(), Vec::new());
        mailbox.take(soon(), true, &mut batch).unwrap();
        batch.take_internal(&mut events);
        let printed: Vec<_> = events.iter().map(|event| format!("{event:?}")).collect();
        let expected =
            ["Persisted(AppendSeq(4))", "SupportWithdrawn { peer: s2, epoch: 7 }", "SupportChanged", "Unreachable(s2)"];
        assert_eq!(printed, expected);
        assert!(batch.is_empty());
    }

    #[test]
    fn messages_over_the_limit_are_dropped_and_counted() {
        let mailbox = only_mailbox();
        let many = vec![PeerMessage::RaftHeartbeats(Vec::new()); MESSAGES_MAX + 3];
        assert_eq!(mailbox.messages(StoreId(2), many), 3);
        let mut batch = Batch::default();
        mailbox.take(soon(), true, &mut batch).unwrap();
        assert_eq!(batch.messages.len(), MESSAGES_MAX);
        assert_eq!(
            mailbox.messages(StoreId(2), vec![PeerMessage::RaftHeartbeats(Vec::new())]),
            0,
            "taking empties the queue"
        );
    }

    #[test]
    fn one_shard_may_use_most_of_the_bytes_but_not_the_reserves_of_the_others() {
        // Messages get 768 KiB: a reserve of 12 KiB for each shard, and a pool of 576 KiB.
        let shards = ShardMailbox::create_all(StoreId(1), 16, 1280 << 10);
        let (range, from, to) = (RangeId(1), ReplicaId(1), ReplicaId(2));
        let envelope = Envelope { range, from, to, lead_epoch: 0, message: vec![0_u8; 960].into() };
        let message = PeerMessage::Raft(envelope);
        assert_eq!(message_size(&message), 1 << 10);
        let accepted = |shard: usize| 1000 - shards[shard].messages(StoreId(2), vec![message.clone(); 1000]);
        assert_eq!([accepted(0), accepted(1)], [588, 12]);
        shards[0].take(soon(), true, &mut Batch::default()).unwrap();
        assert_eq!([accepted(1), accepted(0)], [576, 12], "taking returns the borrowed bytes");
    }

    #[test]
    fn closed_mailbox_drains_before_reporting_closed() {
        let mailbox = only_mailbox();
        mailbox.notify();
        mailbox.close();
        let mut batch = Batch::default();
        assert_eq!(mailbox.take(soon(), true, &mut batch), Ok(()));
        let mut batch = Batch::default();
        assert_eq!(mailbox.take(soon(), true, &mut batch), Err(Closed));
        assert_eq!(mailbox.messages(StoreId(2), vec![PeerMessage::RaftHeartbeats(Vec::new())]), 1);
    }

    #[test]
    fn waiting_thread_is_woken() {
        let mailbox = only_mailbox();
        std::thread::scope(|scope| {
            scope.spawn(|| mailbox.notify());
            let started = Instant::now();
            let mut batch = Batch::default();
            mailbox.take(started + Duration::from_secs(60), true, &mut batch).unwrap();
            assert!(started.elapsed() < Duration::from_secs(30));
        });
    }
}
