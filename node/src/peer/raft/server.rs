//! The accepting side of a Raft or bulk connection. It delivers messages to the store, executes or relays forwarded
//! requests, and sends back acknowledgements and responses.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_kv::SendError;
use flotilla_proto::convert::required;
use flotilla_proto::internal as wire;
use flotilla_range::message::{ClosedMessage, MergeMessage, PeerMessage, ReadLeaseMessage};
use flotilla_types::{RangeError, RangeId, RangeReply, RangeRequest, ReplicaId, StoreId, Term, Timestamp};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, SinkExt as _, StreamExt as _};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::codec::{FramedRead, FramedWrite};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::link::{PROGRESS_INTERVAL, RETRY_AFTER};
use super::{PREFACE, ProtoCodec, is_read_only};
use crate::listener::{self, Stream};
use crate::peer::class::ConnectionClass;
use crate::peer::connection::FRAME_BYTES;
use crate::peer::gateway::{ConnectedGateway, FrameClock};
use crate::peer::handshake::{self, Caller};
use crate::peer::metrics::PeerMetrics;
use crate::peer::outbox::{ByteSize, Outbox};
use crate::peer::{PeerNetwork, Peers, clock_offset_error, convert};
use crate::store::StoreHandle;

/// Maximum number of forwarded requests in flight on one connection, including those whose responses are still queued.
const REQUESTS_MAX: usize = 4096;
/// Maximum number of queued responses, including rejections. Only a peer that has stopped reading reaches it, and its
/// connection is then closed.
const RESPONSES_MAX: usize = 4 * REQUESTS_MAX;
/// Maximum frame size before the caller's handshake has been accepted.
const HANDSHAKE_BYTES_MAX: usize = 64 << 10;
/// How long an acknowledgement is delayed, so that one covers many frames. It only shows that the connection is not
/// stuck, which takes a support duration, and so at least a second, to have any effect.
const ACK_DELAY: Duration = Duration::from_millis(100);
/// A connection is closed after this long without any data. The timeout is generous, because a client with a stalled
/// log disk sends nothing but still waits for responses.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the open connection of a removed node is still served, so that the node can complete the requests of its
/// clients. Its Raft messages are harmless, because no range has it as a member.
const REMOVAL_GRACE: Duration = Duration::from_secs(10);
/// How long a rejected caller has to read the rejection and close the connection.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(5);

type FrameReader = FramedRead<ReadHalf<Stream>, ProtoCodec<wire::RaftFrame>>;
type ResponseWriter = FramedWrite<WriteHalf<Stream>, ProtoCodec<wire::RaftFrameResponse>>;

/// Serves a Raft connection until it fails or the caller is rejected.
pub(in crate::peer) async fn serve(peers: Arc<Peers>, connection: listener::Connection) {
    let (from, to) = tokio::io::split(connection.stream);
    let mut frames = FramedRead::new(from, ProtoCodec::new(HANDSHAKE_BYTES_MAX));
    let mut responses = FramedWrite::new(to, ProtoCodec::new(usize::MAX));
    let accepted = accept(&peers, &mut frames).await;
    connection.control.set_handshake_done();
    let status = match accepted {
        Ok(accepted) => {
            connection.control.info.set_authenticated();
            frames.decoder_mut().set_bytes_max(peers.message_bytes_max);
            tokio::select! {
                ended = accepted.receive_frames(&mut frames) => ended,
                () = accepted.send_responses(&mut responses) => Ok(()),
                rejection = accepted.reject_after_removal() => Err(rejection),
            }
        }
        Err(status) => Err(status),
    };
    if let Err(status) = status {
        let last = wire::RaftFrameResponse {
            rejection: Some(handshake::rejection_to_wire(&status)),
            ..wire::RaftFrameResponse::default()
        };
        // Let the caller close the connection. Closing it here with unread data would send a TCP reset, which could
        // discard the rejection.
        let notify = async {
            responses.send(&last).await?;
            responses.get_mut().shutdown().await?;
            tokio::io::copy(frames.get_mut(), &mut tokio::io::sink()).await
        };
        let _ = timeout(REJECTION_TIMEOUT, notify).await;
    }
}

/// Reads the preface and the handshake, and queues an immediate acknowledgement to confirm the connection to the
/// caller. The listener limits the time for this.
async fn accept(peers: &Arc<Peers>, frames: &mut FrameReader) -> Result<Connection, Status> {
    let mut preface = [0; PREFACE.len()];
    frames.get_mut().read_exact(&mut preface).await?;
    if &preface != PREFACE {
        return Err(Status::invalid_argument("unknown protocol preface; the caller may run an incompatible version"));
    }
    let handshake = frames.next().await.transpose()?.and_then(|frame| frame.handshake);
    let caller = peers.admit(handshake.clone())?;
    let store = peers.serving_store()?;
    let is_bulk = handshake.as_ref().is_some_and(|handshake| handshake.bulk);
    let gateway = handshake.and_then(|handshake| ConnectedGateway::of(peers, handshake));
    let responses = Outbox::new(RESPONSES_MAX, usize::MAX);
    let incarnation = responses.open();
    responses.push([Outgoing::Acknowledged { clock_ahead: false }]);
    let (last_received, last_acknowledged) = (AtomicU64::new(0), AtomicU64::new(0));
    Ok(Connection {
        peers: Arc::clone(peers),
        store,
        caller,
        class: if is_bulk { ConnectionClass::Bulk } else { ConnectionClass::Raft },
        gateway,
        responses,
        incarnation,
        last_received,
        last_acknowledged,
        programs: Programs::default(),
    })
}

/// An item queued for sending to the caller.
enum Outgoing {
    /// An acknowledgement. `clock_ahead` reports that a frame was dropped because of its timestamp.
    Acknowledged {
        clock_ahead: bool,
    },
    /// A report that more of an incomplete frame has arrived.
    Receiving,
    Reply(Box<wire::ForwardedReply>, QueuedBytes),
}

/// The size of a queued response, which counts towards the total of all connections until it is dropped.
struct QueuedBytes {
    bytes: usize,
    total: Arc<AtomicUsize>,
}

impl Drop for QueuedBytes {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl ByteSize for Outgoing {
    fn byte_size(&self) -> usize {
        match self {
            Self::Reply(_, queued) => queued.bytes,
            Self::Acknowledged { .. } | Self::Receiving => 48,
        }
    }
}

/// A forwarded request that was admitted.
struct Admitted {
    id: u64,
    request: RangeRequest,
    /// The store to which the request is passed on, if it is not for this one.
    relay_to: Option<StoreId>,
    /// Set for a request with a program.
    cancellation: Option<CancellationToken>,
}

/// The requests with a program that are in flight, by their id. Only these can run for long enough to be cancelled.
#[derive(Default)]
struct Programs(Mutex<HashMap<u64, CancellationToken>>);

impl Programs {
    fn add(&self, id: u64) -> CancellationToken {
        self.0.lock().entry(id).or_default().clone()
    }

    /// Makes [`Self::run`] drop the work of a request, unless that has ended.
    fn cancel(&self, id: u64) {
        if let Some(cancellation) = self.0.lock().get(&id) {
            cancellation.cancel();
        }
    }

    /// Runs the request `id`, for which [`Self::add`] has returned `cancellation`.
    async fn run(
        &self,
        id: u64,
        cancellation: CancellationToken,
        work: impl Future<Output = Result<RangeReply, SendError>>,
    ) -> Result<RangeReply, SendError> {
        let result = cancellation.run_until_cancelled(work).await;
        self.0.lock().remove(&id);
        result.unwrap_or_else(|| Err(SendError::Lost("the request was cancelled".to_owned())))
    }
}

/// The server's state for one accepted connection.
struct Connection {
    peers: Arc<Peers>,
    store: StoreHandle,
    caller: Caller,
    class: ConnectionClass,
    /// Set if the caller is a gateway.
    gateway: Option<ConnectedGateway>,
    responses: Outbox<Outgoing>,
    /// The incarnation of `responses`.
    incarnation: u64,
    /// Number of the latest frame received. Every outgoing response carries it, so that an acknowledgement never waits
    /// behind a backlog of responses and makes this node look unresponsive.
    last_received: AtomicU64,
    /// Number of the latest frame whose acknowledgement has been sent.
    last_acknowledged: AtomicU64,
    programs: Programs,
}

impl Connection {
    /// Processes incoming frames until the connection fails or the caller is rejected.
    async fn receive_frames(&self, frames: &mut FrameReader) -> Result<(), Status> {
        let mut requests = FuturesUnordered::new();
        let mut acknowledge = std::pin::pin!(sleep(Duration::ZERO));
        let mut ack_pending = false;
        let mut check_progress = std::pin::pin!(sleep(PROGRESS_INTERVAL));
        // How long nothing has arrived, and how much of the next frame had arrived at the last check.
        let (mut silence, mut buffered) = (Duration::ZERO, 0);
        loop {
            let frame = tokio::select! {
                frame = frames.next() => frame,
                () = &mut check_progress => {
                    check_progress.as_mut().reset(Instant::now() + PROGRESS_INTERVAL);
                    silence += PROGRESS_INTERVAL;
                    if frames.read_buffer().len() > buffered {
                        (silence, buffered) = (Duration::ZERO, frames.read_buffer().len());
                        self.enqueue([Outgoing::Receiving])?;
                    } else if silence > IDLE_TIMEOUT {
                        return Ok(());
                    }
                    continue;
                }
                Some(first) = requests.next() => {
                    // One raftstore iteration completes many requests, so collect all that are ready.
                    let others = std::iter::from_fn(|| requests.next().now_or_never().flatten());
                    self.enqueue_results(std::iter::once(first).chain(others))?;
                    continue;
                }
                () = &mut acknowledge, if ack_pending => {
                    ack_pending = false;
                    if self.last_acknowledged.load(Ordering::Relaxed) < self.last_received.load(Ordering::Relaxed) {
                        self.enqueue([Outgoing::Acknowledged { clock_ahead: false }])?;
                    }
                    continue;
                }
            };
            // If the connection was closed, the client needs no notification.
            let Some(frame) = frame.transpose()? else { return Ok(()) };
            (silence, buffered) = (Duration::ZERO, 0);
            self.peers.check_not_superseded(self.caller)?;
            let (source, clock) = self.source_of(&frame);
            let admitted = self.handle_frame(frame, requests.len())?.into_iter();
            requests.extend(admitted.map(|admitted| self.execute(source, clock, admitted)));
            if !ack_pending {
                ack_pending = true;
                acknowledge.as_mut().reset(Instant::now() + ACK_DELAY);
            }
        }
    }

    /// Waits until the caller was removed from the cluster and its grace period has ended.
    async fn reject_after_removal(&self) -> Status {
        let removed = self.peers.directory.wait_for_removal(self.caller.store).await;
        sleep(REMOVAL_GRACE).await;
        handshake::rejection(&removed.into())
    }

    /// Sends queued responses until the connection fails.
    async fn send_responses(&self, to: &mut ResponseWriter) {
        while let Some(items) = self.responses.take(self.incarnation, FRAME_BYTES).await {
            let acknowledged = self.last_received.load(Ordering::Relaxed);
            let mut response =
                wire::RaftFrameResponse { now: self.peers.now(), acknowledged, ..wire::RaftFrameResponse::default() };
            for item in items {
                match item {
                    Outgoing::Acknowledged { clock_ahead } => response.clock_ahead |= clock_ahead,
                    Outgoing::Receiving => response.receiving = true,
                    Outgoing::Reply(reply, _) => response.replies.push(*reply),
                }
            }
            self.metrics().raft_response_sent(self.class, &response);
            if to.send(&response).await.is_err() {
                return;
            }
            self.last_acknowledged.store(acknowledged, Ordering::Relaxed);
        }
    }

    /// Queues items for sending. A response must not be dropped silently, because a request is waiting for it. If the
    /// queue is full this returns an error that closes the connection, and the client fails its pending requests.
    fn enqueue(&self, items: impl IntoIterator<Item = Outgoing>) -> Result<(), Status> {
        if self.responses.push(items).is_empty() {
            return Ok(());
        }
        Err(Status::resource_exhausted("the response queue is full: the caller is not reading"))
    }

    /// Queues the results of requests. While the queue is full, the results of reads are replaced by a retryable error.
    fn enqueue_results(
        &self,
        results: impl Iterator<Item = (u64, Result<RangeReply, SendError>)>,
    ) -> Result<(), Status> {
        let (mut queued, limit) = (self.responses.queued().1, self.peers.queue_bytes_max());
        let total = &self.peers.queued_response_bytes;
        self.enqueue(results.map(|(id, result)| {
            let full = is_full(queued, total.load(Ordering::Relaxed), limit);
            let item = reply(id, shed_if_full(result, full), total);
            queued += item.byte_size();
            item
        }))
    }

    /// Delivers a frame's messages to the store, and returns the forwarded requests that were admitted. `in_flight` is
    /// the number of this peer's requests that are already executing.
    fn handle_frame(&self, frame: wire::RaftFrame, in_flight: usize) -> Result<Vec<Admitted>, Status> {
        self.metrics().class(self.class).received.increment(1);
        // A gateway's frame holds only requests, and `execute` forwards the clock for each of them.
        let clock_ok = self.gateway.is_some() || self.peers.forward_clock(self.caller.store, frame.now);
        self.last_received.store(frame.number, Ordering::Relaxed);
        if !clock_ok {
            self.enqueue([Outgoing::Acknowledged { clock_ahead: true }])?;
            for request in frame.requests {
                self.reject(request.id, clock_offset_error(self.store.store()))?;
            }
            return Ok(Vec::new());
        }
        let mut messages: Vec<_> = frame
            .envelopes
            .into_iter()
            .map(|envelope| PeerMessage::Raft(convert::envelope_from_wire(envelope)))
            .collect();
        messages.extend(frame.releases.into_iter().map(|release| PeerMessage::Release {
            range: RangeId(release.range_id),
            replica: ReplicaId(release.replica_id),
            term: Term(release.term),
        }));
        messages.extend(frame.removed.into_iter().map(|removed| PeerMessage::Removed {
            range: RangeId(removed.range_id),
            next: ReplicaId(removed.next_replica_id),
        }));
        for bytes in frame.closed_timestamps {
            let message = ClosedMessage::decode(&bytes).map_err(|error| Status::invalid_argument(error.to_string()))?;
            messages.push(PeerMessage::Closed(Box::new(message)));
        }
        for bytes in frame.read_leases {
            let message =
                ReadLeaseMessage::decode(&bytes).map_err(|error| Status::invalid_argument(error.to_string()))?;
            messages.push(PeerMessage::ReadLease(Box::new(message)));
        }
        for bytes in frame.merges {
            let message = MergeMessage::decode(&bytes).map_err(|error| Status::invalid_argument(error.to_string()))?;
            messages.push(PeerMessage::Merge(Box::new(message)));
        }
        if !messages.is_empty() {
            self.store.deliver(self.caller.store, messages);
        }
        let (unsent, unsent_bytes) = self.responses.queued();
        let capacity = if unsent_bytes < self.peers.queue_bytes_max() {
            REQUESTS_MAX.saturating_sub(in_flight + unsent)
        } else {
            0
        };
        let mut admitted = Vec::with_capacity(frame.requests.len());
        for wire::ForwardedRequest { id, request, relay_to } in frame.requests {
            if admitted.len() >= capacity {
                let queue = "the node's forwarded request queue".into();
                self.reject(id, RangeError::Overloaded { queue, retry_after: RETRY_AFTER })?;
                continue;
            }
            match required(request, "a forwarded request").and_then(RangeRequest::try_from) {
                Ok(request) => {
                    let cancellation = request.needs_processing().then(|| self.programs.add(id));
                    let relay_to = (relay_to != 0).then_some(StoreId(relay_to));
                    admitted.push(Admitted { id, request, relay_to, cancellation });
                }
                Err(error) => self.reject(id, RangeError::Invalid { message: error.to_string() })?,
            }
        }
        frame.cancelled.into_iter().for_each(|id| self.programs.cancel(id));
        Ok(admitted)
    }

    fn reject(&self, id: u64, error: RangeError) -> Result<(), Status> {
        self.enqueue([reply(id, Err(error.into()), &self.peers.queued_response_bytes)])
    }

    /// Returns the store to which the requests of `frame` are attributed, and its clock readings if a gateway sent it.
    fn source_of(&self, frame: &wire::RaftFrame) -> (StoreId, Option<FrameClock>) {
        let Some(gateway) = &self.gateway else { return (self.caller.store, None) };
        // A frame without a timestamp is rejected as too far ahead.
        let (now, physical) = (frame.now.map_or(Timestamp::MAX, Into::into), Timestamp::from_wall(frame.physical_ns));
        (gateway.nearest_member(&self.peers), Some(FrameClock { now, physical }))
    }

    async fn execute(
        &self,
        source: StoreId,
        clock: Option<FrameClock>,
        Admitted { id, request, relay_to, cancellation }: Admitted,
    ) -> (u64, Result<RangeReply, SendError>) {
        let Some(cancellation) = cancellation else {
            return (id, self.respond(source, clock, request, relay_to).await);
        };
        (id, Box::pin(self.programs.run(id, cancellation, self.respond(source, clock, request, relay_to))).await)
    }

    async fn respond(
        &self,
        source: StoreId,
        clock: Option<FrameClock>,
        request: RangeRequest,
        relay_to: Option<StoreId>,
    ) -> Result<RangeReply, SendError> {
        if let Some(clock) = clock
            && !clock.forward(&self.peers.clock).await
        {
            return Err(clock_offset_error(self.store.store()).into());
        }
        if let Some(to) = relay_to {
            let network = PeerNetwork(Arc::clone(&self.peers));
            return Box::pin(flotilla_kv::relay(&network, &*self.peers.clock, to, request)).await;
        }
        self.peers.execute(&self.store, source, request).await
    }

    fn metrics(&self) -> Arc<PeerMetrics> {
        let of_gateway = self.gateway.as_ref().map(|gateway| Arc::clone(&gateway.metrics));
        of_gateway.unwrap_or_else(|| self.peers.metrics(self.caller.store))
    }
}

/// Replaces the result of a read by a retryable error if the response queue is over its size limit. Results of writes
/// are always kept, because the writes have taken effect.
fn shed_if_full(result: Result<RangeReply, SendError>, full: bool) -> Result<RangeReply, SendError> {
    if !full || !result.as_ref().is_ok_and(is_read_only) {
        return result;
    }
    Err(RangeError::Overloaded { queue: "the node's response queue".into(), retry_after: RETRY_AFTER }.into())
}

/// Builds a response, and adds its size to `total` until it is dropped.
fn reply(id: u64, result: Result<RangeReply, SendError>, total: &Arc<AtomicUsize>) -> Outgoing {
    use wire::forwarded_reply::Result as R;
    let result = match result {
        Ok(reply) => R::Reply(reply.into()),
        Err(SendError::Range(error)) => R::Error(error.into()),
        Err(SendError::NotSent(reason)) => R::NotSent(reason),
        Err(SendError::Lost(reason)) => R::Lost(reason),
    };
    let reply = Box::new(wire::ForwardedReply { id, result: Some(result) });
    let (bytes, total) = (48 + reply.encoded_len(), Arc::clone(total));
    total.fetch_add(bytes, Ordering::Relaxed);
    Outgoing::Reply(reply, QueuedBytes { bytes, total })
}

/// Returns whether a queue of `queued` bytes is full, if all queues together hold `total` and each may hold `limit`.
/// The memory budget covers two full queues. Beyond that, a peer that keeps reading is still served.
const fn is_full(queued: usize, total: usize, limit: usize) -> bool {
    queued >= limit || (queued >= FRAME_BYTES && total >= limit.saturating_mul(2))
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Reply, Timestamp, TxnOpResult, WriteResult};

    use super::*;

    #[test]
    fn gateway_learns_whether_its_relay_has_sent_a_request() {
        for error in [SendError::NotSent("down".to_owned()), SendError::Lost("reset".to_owned())] {
            let Outgoing::Reply(sent, _) = reply(1, Err(error.clone()), &Arc::default()) else { panic!("not a reply") };
            assert_eq!(super::super::client::result_from_wire(sent.result), Err(error));
        }
    }

    #[test]
    fn a_cancellation_ends_only_its_own_program() {
        let programs = Programs::default();
        let [mut first, mut second] =
            [1, 2].map(|id| Box::pin(programs.run(id, programs.add(id), std::future::pending())));
        assert!((&mut first).now_or_never().is_none());
        [1, 3].into_iter().for_each(|id| programs.cancel(id));
        assert!(matches!(first.now_or_never(), Some(Err(SendError::Lost(_)))));
        assert!((&mut second).now_or_never().is_none());
        assert_eq!(programs.0.lock().len(), 1);
    }

    #[test]
    fn queues_of_stalled_peers_share_one_limit() {
        let (limit, mut total) = (8 << 20, 0);
        for _ in 0..100 {
            let mut queued = 0;
            while !is_full(queued, total, limit) {
                (queued, total) = (queued + 1024, total + 1024);
            }
        }
        assert_eq!(total, 2 * limit + 98 * FRAME_BYTES);
        assert!(!is_full(0, total, limit));
    }

    #[test]
    fn only_read_results_are_shed_when_the_queue_is_full() {
        let response = |reply| Ok(RangeReply { timestamp: Timestamp::ZERO, reply });
        let (read, locked) = (TxnOpResult::Row(None), Some(Timestamp::ZERO));
        let reads = [Reply::Get(None), Reply::Txn { result: read.clone(), locked: None }].map(response);
        let writes = [Reply::Write(WriteResult::Done), Reply::Txn { result: read, locked }].map(response);
        assert!(reads.iter().all(|response| shed_if_full(response.clone(), false) == *response
            && shed_if_full(response.clone(), true).is_err()));
        assert!(writes.iter().all(|response| shed_if_full(response.clone(), true) == *response));
    }
}
