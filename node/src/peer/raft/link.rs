//! The outgoing state of a Raft or bulk connection: its send queue, the forwarded requests that await a response, and
//! the frames that await an acknowledgement.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_kv::{AttemptProgress, SendError};
use flotilla_proto::internal::ForwardedRequest;
use flotilla_range::message::Envelope;
use flotilla_types::{Command, RangeError, RangeId, RangeReply, RangeRequest, Read, ReplicaId, StoreId, Term, TxnOp};
use parking_lot::Mutex;
use prost::Message;
use rustc_hash::FxHashMap;

use super::writer::IdleWriter;
use crate::peer::class::ConnectionClass;
use crate::peer::failures::Silence;
use crate::peer::outbox::{ByteSize, Outbox};
use crate::responses::{self, Responder, Response, Wakeup};
use crate::store::{RangeMemory, ResultOwner};

/// Maximum number of items queued for a connection: several rounds of messages from all ranges of a busy store.
/// Raft resends dropped messages.
const RAFT_ITEMS_MAX: usize = 16 << 10;
/// Default size limit of that queue, which bounds the memory that a slow peer can tie up.
pub(in crate::peer) const RAFT_BYTES_DEFAULT: usize = 64 << 20;
/// Retry delay suggested for a request that is rejected as overloaded.
pub(in crate::peer) const RETRY_AFTER: Duration = Duration::from_millis(50);
/// A link is *stuck* if its connections complete their handshakes but their frames are never acknowledged. It stops
/// counting as stuck after this long without a sent frame, because a link that is really stuck reconnects and sends
/// again within seconds.
const STUCK_EXPIRY: Duration = Duration::from_secs(60);
/// Interval at which each end of a connection checks whether more of an incomplete message has arrived.
pub(in crate::peer) const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The lowest size limit of scan responses on a slow link, and the interval at which such a limit doubles.
const SCAN_BYTES_MIN: u64 = 16 << 10;
const SCAN_LIMIT_DOUBLING: Duration = Duration::from_secs(5);

/// An item queued for sending. `Flush` has no content, and makes the connection's task complete a write.
pub(in crate::peer) enum RaftItem {
    Envelope(Envelope),
    Release { range: RangeId, replica: ReplicaId, term: Term },
    Removed { range: RangeId, next: ReplicaId },
    Merge(bytes::Bytes),
    ReadLease(bytes::Bytes),
    Closed(bytes::Bytes),
    Request { request: Box<ForwardedRequest>, encoded_bytes: usize },
    Cancel { request: u64 },
    Flush,
}

impl ByteSize for RaftItem {
    fn byte_size(&self) -> usize {
        match self {
            Self::Envelope(envelope) => 48 + envelope.message.len(),
            Self::Release { .. } | Self::Removed { .. } | Self::Cancel { .. } | Self::Flush => 48,
            Self::Merge(message) | Self::ReadLease(message) | Self::Closed(message) => 48 + message.len(),
            Self::Request { encoded_bytes, .. } => 48 + encoded_bytes,
        }
    }
}

/// A forwarded request that awaits its response.
struct Waiting {
    response: Responder<SendError>,
    owner: ResultOwner,
    progress: AttemptProgress,
    /// The number of the frame that carries the request, or `None` while the request is queued.
    frame: Option<u64>,
}

/// The numbers and send times of the frames that the peer has not acknowledged.
#[derive(Default)]
struct Unacknowledged {
    /// The incarnation of the connection, or 0 while it is down. Each incarnation restarts frame numbering, and
    /// the sender of an earlier one may still be running.
    incarnation: u64,
    /// Whether the peer has responded on the current connection.
    responded: bool,
    /// The number and monotonic send time of each unacknowledged frame on the current connection, oldest first.
    frames: VecDeque<(u64, Duration)>,
    /// Send times of the first and last frames that earlier connections left unacknowledged. On a path that drops large
    /// packets, each new connection completes its handshake and then gets stuck, so the wait must be measured across
    /// connections.
    stuck: Option<(Duration, Duration)>,
    /// When part of a large message last crossed the current connection. Acknowledgements wait behind such a message.
    progress_at: Duration,
}

impl Unacknowledged {
    /// Returns the monotonic time since which an acknowledgement has been outstanding, if one is.
    fn since(&self) -> Option<Duration> {
        let stuck = self.stuck.map(|(first, _)| first);
        if self.incarnation == 0 {
            return stuck;
        }
        let (_, oldest) = self.frames.front()?;
        // Until the peer responds on this connection it may simply have been down, so earlier connections do not count.
        stuck.filter(|_| self.responded).or(Some(self.progress_at.max(*oldest)))
    }
}

/// The send queue and the pending requests of one connection class to one peer. It outlives the individual connections.
pub(in crate::peer) struct FramedLink {
    pub(in crate::peer) peer: StoreId,
    pub(in crate::peer) class: ConnectionClass,
    pub(in crate::peer) queue: Outbox<RaftItem>,
    pub(in crate::peer) silence: Silence,
    pub(super) idle_writer: IdleWriter,
    /// Size of `queue` above which requests are no longer forwarded. The remainder is reserved for Raft messages.
    requests_bytes_max: usize,
    next_request: AtomicU64,
    /// The forwarded requests that are queued or sent, by request id.
    waiting: Mutex<FxHashMap<u64, Waiting>>,
    unacknowledged: Mutex<Unacknowledged>,
    /// The arguments of the last call of [`FramedLink::limit_scans`].
    scan_limit: Mutex<Option<(u64, Duration)>>,
}

impl FramedLink {
    /// Creates the state of the connections of `class` to `peer`, with a send queue of at most `bytes_max`.
    pub(in crate::peer) fn new(peer: StoreId, class: ConnectionClass, bytes_max: usize) -> Self {
        Self {
            peer,
            class,
            queue: Outbox::new(RAFT_ITEMS_MAX, bytes_max),
            silence: Silence::default(),
            idle_writer: IdleWriter::default(),
            requests_bytes_max: bytes_max / 2,
            next_request: AtomicU64::new(1),
            waiting: Mutex::default(),
            unacknowledged: Mutex::default(),
            scan_limit: Mutex::default(),
        }
    }

    /// Returns whether the peer has responded on the current connection. The kernel of a stopped process accepts a
    /// connection too.
    pub(in crate::peer) fn has_responded(&self) -> bool {
        self.unacknowledged.lock().responded
    }

    /// Sends items without blocking, and returns how many were rejected because the connection is down or
    /// its queue is full. The calling thread may write a single item itself. It does not while several requests are in
    /// flight, because their callers are likely to send more, which the connection's task can combine.
    pub(in crate::peer) fn send(
        &self,
        items: impl IntoIterator<Item = RaftItem, IntoIter: ExactSizeIterator>,
    ) -> usize {
        let mut items = items.into_iter();
        let is_alone = items.len() == 1 && self.waiting.lock().len() <= 1;
        let first = if is_alone { items.next().and_then(|item| self.idle_writer.try_write(self, item)) } else { None };
        self.queue.push(first.into_iter().chain(items)).len()
    }

    /// Queues a request for the peer. The returned channel yields the response, or an error if the request cannot be
    /// queued or the connection fails. With `relay_to`, the peer passes the request on to that store.
    pub(in crate::peer) fn forward(
        self: &Arc<Self>,
        request: RangeRequest,
        relay_to: Option<StoreId>,
        progress: AttemptProgress,
    ) -> (Pending, Response<SendError>) {
        let id = self.next_request.fetch_add(1, Ordering::Relaxed);
        let (response, outcome) = responses::channel();
        let (owner, has_program) = (ResultOwner::of(&request), request.needs_processing());
        self.waiting.lock().insert(id, Waiting { response, owner, progress, frame: None });
        let relay_to = relay_to.map_or(0, |to| to.0);
        let request = Box::new(ForwardedRequest { id, request: Some((&request).into()), relay_to });
        if self.queue.queued().1 > self.requests_bytes_max {
            let error =
                RangeError::Overloaded { queue: "the send queue to the leaseholder".into(), retry_after: RETRY_AFTER };
            self.fail(id, SendError::Range(error));
        } else if self.send([RaftItem::Request { encoded_bytes: request.encoded_len(), request }]) > 0 {
            let reason = if self.queue.is_open() { "the send queue is full" } else { "not connected" };
            self.fail(id, SendError::NotSent(format!("{}: {reason}", self.peer)));
        }
        (Pending { link: Arc::clone(self), id, has_program }, outcome)
    }

    /// Records that the link is so slow that a response should have at most `bytes`. A larger one could outlast the
    /// deadline of its request, and would delay all responses behind it.
    pub(in crate::peer) fn limit_scans(&self, bytes: u64, mono: Duration) {
        *self.scan_limit.lock() = Some((bytes.max(SCAN_BYTES_MIN), mono));
    }

    /// Lowers the size limit of a scan to what the link can carry. The router continues at the response's resume key.
    /// The limit grows with time, so that the link's recovery is noticed.
    pub(in crate::peer) fn fit_scan(&self, command: &mut Command, mono: impl FnOnce() -> Duration) {
        let bytes_max = match command {
            Command::Read { read: Read::Scan { bytes_max, .. }, .. }
            | Command::Txn { op: TxnOp::Scan { bytes_max, .. }, .. } => bytes_max,
            Command::Txn { op: TxnOp::ScanMany(scan), .. } => &mut scan.bytes_max,
            _ => return,
        };
        if let Some((bytes, measured_at)) = *self.scan_limit.lock() {
            let doublings = mono().saturating_sub(measured_at).as_secs() / SCAN_LIMIT_DOUBLING.as_secs();
            *bytes_max = bytes.saturating_mul(1 << doublings.min(32)).min(*bytes_max);
        }
    }

    /// Completes the pending request `id`, and charges its result to `memory`. Does nothing if the request is no longer
    /// pending.
    pub(in crate::peer) fn complete(
        &self,
        id: u64,
        result: Result<RangeReply, SendError>,
        memory: &RangeMemory,
    ) -> Option<Wakeup> {
        let Waiting { response, owner, .. } = self.waiting.lock().remove(&id)?;
        Some(response.send(result.and_then(|reply| memory.charge_result(owner, reply).map_err(SendError::Range))))
    }

    fn fail(&self, id: u64, error: SendError) {
        let waiting = self.waiting.lock().remove(&id);
        if let Some(waiting) = waiting {
            waiting.response.send(Err(error));
        }
    }

    /// Handles a failure of the connection. Queued requests fail as not sent, and sent requests fail as ambiguous.
    pub(in crate::peer) fn on_failure(&self, reason: &str) {
        for item in self.queue.shut() {
            if let RaftItem::Request { request, .. } = item {
                self.fail(request.id, SendError::NotSent(format!("{}: {reason}", self.peer)));
            }
        }
        self.fail_pending(reason);
        let mut unacknowledged = self.unacknowledged.lock();
        let last = unacknowledged.frames.back().map(|(_, sent_at)| *sent_at);
        // A peer that never responded on this connection is down and not stuck, so it starts afresh when it returns.
        let stuck = unacknowledged.since().zip(last).filter(|_| unacknowledged.responded);
        *unacknowledged = Unacknowledged { stuck, ..Unacknowledged::default() };
    }

    /// Fails all pending requests as ambiguous: the peer may or may not execute them.
    pub(in crate::peer) fn fail_pending(&self, reason: &str) {
        let lost: Vec<_> = std::mem::take(&mut *self.waiting.lock()).into_values().collect();
        for waiting in lost {
            waiting.response.send(Err(SendError::Lost(format!("{}: {reason}", self.peer))));
        }
    }

    /// Opens the queue for a new connection, and returns the incarnation that its sender must use.
    pub(in crate::peer) fn open(&self) -> u64 {
        let incarnation = self.queue.open();
        self.unacknowledged.lock().incarnation = incarnation;
        incarnation
    }

    /// Records that frame `number` was sent. Frames of earlier incarnations are ignored.
    pub(in crate::peer) fn sent(&self, incarnation: u64, number: u64, mono: Duration) {
        let mut unacknowledged = self.unacknowledged.lock();
        if unacknowledged.incarnation == incarnation {
            let stuck = unacknowledged.stuck.filter(|(_, last)| mono.saturating_sub(*last) < STUCK_EXPIRY);
            unacknowledged.stuck = stuck;
            unacknowledged.frames.push_back((number, mono));
        }
    }

    /// Records that frame `number` carries `requests`.
    pub(in crate::peer) fn sent_requests(&self, number: u64, requests: &[ForwardedRequest]) {
        let mut waiting = self.waiting.lock();
        for request in requests {
            if let Some(waiting) = waiting.get_mut(&request.id) {
                waiting.frame = Some(number);
            }
        }
    }

    /// Records the peer's acknowledgement of all frames up to and including `number`.
    pub(in crate::peer) fn acknowledged(&self, number: u64) {
        let mut unacknowledged = self.unacknowledged.lock();
        unacknowledged.responded = true;
        while unacknowledged.frames.front().is_some_and(|(sent, _)| *sent <= number) {
            unacknowledged.frames.pop_front();
            unacknowledged.stuck = None;
        }
    }

    /// Records that part of a large message has crossed the connection, in either direction. The message delays
    /// the requests that are queued or were sent after frame `after_frame`. They count as moving until the next check.
    pub(in crate::peer) fn made_progress(&self, mono: Duration, after_frame: u64) {
        self.unacknowledged.lock().progress_at = mono;
        for waiting in self.waiting.lock().values() {
            if waiting.frame.is_none_or(|frame| frame > after_frame) {
                waiting.progress.record(mono + PROGRESS_INTERVAL);
            }
        }
    }

    /// Returns the monotonic time since which an acknowledgement has been outstanding without progress, if one is.
    pub(in crate::peer) fn unacknowledged_since(&self) -> Option<Duration> {
        self.unacknowledged.lock().since()
    }

    /// Returns how long an acknowledgement has been outstanding, or zero if none is.
    pub(in crate::peer) fn unacknowledged_for(&self, mono: Duration) -> Duration {
        self.unacknowledged_since().map_or(Duration::ZERO, |since| mono.saturating_sub(since))
    }

    /// Fails all pending requests and closes the queue permanently.
    pub(in crate::peer) fn close(&self, reason: &str) {
        self.on_failure(reason);
        self.queue.close();
    }
}

/// A guard that removes a pending request from its link when dropped, and makes the peer stop its program.
pub(in crate::peer) struct Pending {
    link: Arc<FramedLink>,
    id: u64,
    has_program: bool,
}

impl Drop for Pending {
    fn drop(&mut self) {
        let was_waiting = self.link.waiting.lock().remove(&self.id).is_some();
        if was_waiting && self.has_program {
            // If the queue is full, the program ends with its timeout. If it is shut, it ends with the connection.
            self.link.queue.push([RaftItem::Cancel { request: self.id }]);
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Key, KeySpan, ReadAt, RequestId, Write};

    use super::*;

    fn link() -> Arc<FramedLink> {
        Arc::new(FramedLink::new(StoreId(2), ConnectionClass::Raft, RAFT_BYTES_DEFAULT))
    }

    fn request() -> RangeRequest {
        let read = Read::Get { key: Key::new(&b"\x10k"[..]) };
        RangeRequest {
            range: RangeId(1),
            timeout: Duration::from_secs(1),
            origin: Default::default(),
            command: Command::Read { at: ReadAt::Leaseholder, read },
        }
    }

    #[tokio::test]
    async fn unsent_and_ambiguous_requests_fail_differently() {
        let link = link();
        let (_pending, outcome) = link.forward(request(), None, AttemptProgress::default());
        assert!(matches!(outcome.await.unwrap(), Err(SendError::NotSent(_))), "no connection");
        let incarnation = link.open();
        let (_first, sent) = link.forward(request(), None, AttemptProgress::default());
        let taken = link.queue.take(incarnation, 1).await.unwrap();
        assert_eq!(taken.len(), 1);
        let (_second, queued) = link.forward(request(), None, AttemptProgress::default());
        link.on_failure("reset");
        assert!(matches!(sent.await.unwrap(), Err(SendError::Lost(_))));
        assert!(matches!(queued.await.unwrap(), Err(SendError::NotSent(_))));
    }

    #[tokio::test]
    async fn response_completes_its_request_and_late_response_is_ignored() {
        let link = link();
        link.open();
        let (pending, outcome) = link.forward(request(), None, AttemptProgress::default());
        let error = RangeError::DeadlineExceeded { range: RangeId(1) };
        link.complete(1, Err(error.clone().into()), &RangeMemory::default());
        assert_eq!(outcome.await.unwrap(), Err(SendError::Range(error)));
        drop(pending);
        let (pending, _outcome) = link.forward(request(), None, AttemptProgress::default());
        drop(pending);
        assert!(link.waiting.lock().is_empty());
        link.complete(2, Err(SendError::Lost(String::new())), &RangeMemory::default());
    }

    #[test]
    fn only_a_program_without_a_response_is_cancelled() {
        let link = link();
        let incarnation = link.open();
        let pending = [false, true, true].map(|has_program| {
            let (mut pending, _) = link.forward(request(), None, AttemptProgress::default());
            pending.has_program = has_program;
            pending
        });
        link.complete(2, Err(SendError::Lost(String::new())), &RangeMemory::default());
        drop(pending);
        let items = link.queue.take_now(incarnation, usize::MAX).unwrap();
        assert!(matches!(items[3..], [RaftItem::Cancel { request: 3 }]));
    }

    #[tokio::test]
    async fn failing_pending_requests_keeps_the_connection_open() {
        let link = link();
        link.open();
        let (_first, outcome) = link.forward(request(), None, AttemptProgress::default());
        link.fail_pending("silent");
        assert!(matches!(outcome.await.unwrap(), Err(SendError::Lost(_))));
        let (_second, outcome) = link.forward(request(), None, AttemptProgress::default());
        link.complete(2, Err(SendError::Lost("response".to_owned())), &RangeMemory::default());
        assert_eq!(outcome.await.unwrap(), Err(SendError::Lost("response".to_owned())));
    }

    #[test]
    fn wait_is_measured_from_the_oldest_unacknowledged_frame() {
        let link = link();
        let at = Duration::from_millis;
        let incarnation = link.open();
        (1..=3).for_each(|n| link.sent(incarnation, n, at(n * 10)));
        link.acknowledged(1);
        assert_eq!(link.unacknowledged_since(), Some(at(20)));
        link.made_progress(at(900), 1);
        assert_eq!(link.unacknowledged_since(), Some(at(900)), "a slow connection is not stuck");
        link.acknowledged(3);
        assert_eq!(link.unacknowledged_since(), None);
    }

    #[test]
    fn upload_is_progress_only_for_requests_that_have_not_arrived() {
        let (link, at) = (link(), Duration::from_secs);
        link.open();
        // The first request has arrived, the second is in transit, and the third is queued.
        let progress = [(); 3].map(|()| AttemptProgress::default());
        let _pending = progress.clone().map(|progress| link.forward(request(), None, progress));
        for id in [1, 2] {
            link.sent_requests(id, &[ForwardedRequest { id, ..ForwardedRequest::default() }]);
        }
        link.made_progress(at(10), 1);
        assert_eq!(progress.each_ref().map(AttemptProgress::until), [None, Some(at(11)), Some(at(11))]);
        link.made_progress(at(20), 0);
        assert_eq!(progress.each_ref().map(AttemptProgress::until), [Some(at(21)); 3], "a response delays all");
    }

    #[test]
    fn scans_are_limited_on_a_slow_link_and_recover() {
        let link = link();
        let scan = |bytes_max| {
            let read = Read::Scan { span: KeySpan::ALL, reverse: false, rows_max: 0, bytes_max };
            Command::Read { at: ReadAt::Leaseholder, read }
        };
        link.limit_scans(32 << 10, Duration::ZERO);
        for (seconds, expected) in [(0, 32 << 10), (10, 128 << 10), (100_000, 1 << 20)] {
            let mut command = scan(1 << 20);
            link.fit_scan(&mut command, || Duration::from_secs(seconds));
            assert_eq!(command, scan(expected));
        }
    }

    #[test]
    fn wait_carries_over_connections_that_get_stuck() {
        let (link, at) = (link(), Duration::from_secs);
        let send_at = |seconds| {
            let incarnation = link.open();
            link.acknowledged(0);
            link.sent(incarnation, 1, at(seconds));
        };
        for seconds in [10, 14, 18] {
            send_at(seconds);
            assert_eq!(link.unacknowledged_since(), Some(at(10)));
            link.on_failure("timed out");
            assert_eq!(link.unacknowledged_since(), Some(at(10)), "while reconnecting");
        }
        send_at(22);
        link.acknowledged(1);
        assert_eq!(link.unacknowledged_since(), None, "the network has recovered");
        link.on_failure("reset");
        send_at(30);
        link.on_failure("reset");
        link.on_failure("connection refused");
        assert_eq!(link.unacknowledged_since(), None, "the peer is down");
        send_at(60);
        assert_eq!(link.unacknowledged_since(), Some(at(60)));
        link.on_failure("reset");
        send_at(3600);
        assert_eq!(link.unacknowledged_since(), Some(at(3600)), "nothing was sent for an hour");
    }

    #[test]
    fn frames_of_an_earlier_connection_are_ignored() {
        let link = link();
        let previous = link.open();
        link.on_failure("reset");
        link.sent(previous, 5_000_000, Duration::ZERO);
        assert_eq!(link.unacknowledged_since(), None);
        let incarnation = link.open();
        link.sent(previous, 5_000_001, Duration::ZERO);
        link.sent(incarnation, 1, Duration::ZERO);
        link.acknowledged(1);
        assert_eq!(link.unacknowledged_since(), None);
    }

    #[tokio::test]
    async fn frame_takes_requests_up_to_its_size_limit() {
        let link = link();
        let incarnation = link.open();
        let put = |value: usize| {
            let write = Write::Put { key: Key::new(&b"\x10k"[..]), value: vec![0; value].into() };
            let command = Command::Write { id: RequestId::new(1, 1, 1), write };
            RangeRequest { range: RangeId(1), timeout: Duration::from_secs(1), origin: Default::default(), command }
        };
        let _waiting: Vec<_> = (0..3).map(|_| link.forward(put(1 << 20), None, AttemptProgress::default())).collect();
        assert_eq!(link.queue.take(incarnation, 1 << 20).await.unwrap().len(), 1, "one item always fits");
        assert_eq!(link.queue.take(incarnation, 3 << 20).await.unwrap().len(), 2);
    }
}
