//! The accepting side of a Raft or bulk connection. It delivers messages to the store, executes or relays forwarded
//! requests, and sends back acknowledgements and responses.

use std::collections::HashMap;
use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use flotilla_kv::SendError;
use flotilla_proto::convert::required;
use flotilla_proto::internal as wire;
use flotilla_range::message::{ClosedMessage, MergeMessage, PeerMessage, ReadLeaseMessage};
use flotilla_types::{Account, RangeError, RangeId, RangeReply, RangeRequest, ReplicaId, StoreId, Term, Timestamp};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, SinkExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::codec::{FramedRead, FramedWrite};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::link::{PROGRESS_INTERVAL, RETRY_AFTER};
use super::responses::{Outgoing, ResponseQueue, share_used_error};
use super::{HEADER_BYTES, PREFACE, ProtoCodec};
use crate::listener::{self, Stream};
use crate::peer::class::ConnectionClass;
use crate::peer::gateway::{ConnectedGateway, FrameClock};
use crate::peer::handshake::{self, Caller};
use crate::peer::metrics::PeerMetrics;
use crate::peer::outbox::ByteSize as _;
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

/// The id, the account and the result of a forwarded request.
type Completed = (u64, Account, Result<RangeReply, SendError>);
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
                // A response is sent in the poll that queues it, even if receiving has used up the task's budget.
                biased;
                rejection = accepted.reject_after_removal() => Err(rejection),
                ended = accepted.receive_frames(&mut frames) => ended,
                () = unconstrained(accepted.send_responses(&mut responses)) => Ok(()),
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
    let responses =
        ResponseQueue::new(RESPONSES_MAX, peers.queue_bytes_max(), Arc::clone(&peers.queued_response_bytes));
    responses.push(Outgoing::Acknowledged { clock_ahead: false })?;
    let (last_received, last_acknowledged) = (AtomicU64::new(0), AtomicU64::new(0));
    Ok(Connection {
        peers: Arc::clone(peers),
        store,
        caller,
        class: if is_bulk { ConnectionClass::Bulk } else { ConnectionClass::Raft },
        gateway,
        responses,
        last_received,
        last_acknowledged,
        programs: Programs::default(),
    })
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
    responses: ResponseQueue,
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
        // The set wakes its own task whenever it has polled all of its futures, unless it has one that stays idle.
        requests.push(pending::<Completed>().left_future());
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
                        self.responses.push(Outgoing::Receiving)?;
                    } else if silence > IDLE_TIMEOUT {
                        return Ok(());
                    }
                    continue;
                }
                Some(first) = requests.next() => {
                    // One raftstore iteration completes many requests, so collect all that are ready.
                    let others = std::iter::from_fn(|| requests.next().now_or_never().flatten());
                    for (id, account, result) in std::iter::once(first).chain(others) {
                        self.responses.push_result(id, account, result)?;
                    }
                    continue;
                }
                () = &mut acknowledge, if ack_pending => {
                    ack_pending = false;
                    if self.last_acknowledged.load(Ordering::Relaxed) < self.last_received.load(Ordering::Relaxed) {
                        self.responses.push(Outgoing::Acknowledged { clock_ahead: false })?;
                    }
                    continue;
                }
            };
            // If the connection was closed, the client needs no notification.
            let Some(frame) = frame.transpose()? else { return Ok(()) };
            (silence, buffered) = (Duration::ZERO, 0);
            self.peers.check_not_superseded(self.caller)?;
            let (source, clock) = self.source_of(&frame);
            // A gateway's clock rarely makes its requests wait, and is otherwise forwarded once for all of them.
            let must_wait = |clock: &FrameClock| clock.forward(&self.peers.clock).now_or_never() != Some(true);
            let clock = clock.filter(|clock| !frame.requests.is_empty() && must_wait(clock));
            let start = |admitted| requests.push(self.execute(source, clock, admitted).right_future());
            self.handle_frame(frame, requests.len() - 1, start)?;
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

    /// Sends queued responses until the connection fails. Only [`Self::receive_frames`] queues them, and this must be
    /// polled after it, so waiting for the queue needs no waker.
    async fn send_responses(&self, to: &mut ResponseWriter) {
        loop {
            let items = poll_fn(|_| self.responses.take().map_or(Poll::Pending, Poll::Ready)).await;
            let acknowledged = self.last_received.load(Ordering::Relaxed);
            let mut response =
                wire::RaftFrameResponse { now: self.peers.now(), acknowledged, ..wire::RaftFrameResponse::default() };
            to.write_buffer_mut().reserve(HEADER_BYTES + items.iter().map(Outgoing::byte_size).sum::<usize>());
            response.replies.reserve_exact(items.len());
            let mut reply_bytes = 0;
            for item in items {
                match item {
                    Outgoing::Acknowledged { clock_ahead } => response.clock_ahead |= clock_ahead,
                    Outgoing::Receiving => response.receiving = true,
                    Outgoing::Reply(reply, queued) => {
                        response.replies.push(*reply);
                        reply_bytes += queued.encoded();
                    }
                }
            }
            self.metrics().raft_response_sent(self.class, response.replies.len(), reply_bytes);
            if to.send(&response).await.is_err() {
                return;
            }
            self.last_acknowledged.store(acknowledged, Ordering::Relaxed);
        }
    }

    /// Delivers a frame's messages to the store, and calls `start` for each request that it admits. `in_flight` is
    /// the number of this peer's requests that are already executing.
    fn handle_frame(
        &self,
        frame: wire::RaftFrame,
        in_flight: usize,
        mut start: impl FnMut(Admitted),
    ) -> Result<(), Status> {
        self.metrics().class(self.class).received.increment(1);
        // A gateway's frame holds only requests, and the clock is forwarded before they are executed.
        let clock_ok = self.gateway.is_some() || self.peers.forward_clock(self.caller.store, frame.now);
        self.last_received.store(frame.number, Ordering::Relaxed);
        if !clock_ok {
            self.responses.push(Outgoing::Acknowledged { clock_ahead: true })?;
            for request in frame.requests {
                self.responses.reject(request.id, clock_offset_error(self.store.store()))?;
            }
            return Ok(());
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
        let mut capacity = REQUESTS_MAX.saturating_sub(in_flight + self.responses.queued().0);
        for wire::ForwardedRequest { id, request, relay_to } in frame.requests {
            if capacity == 0 {
                let queue = "the node's forwarded request queue".into();
                self.responses.reject(id, RangeError::Overloaded { queue, retry_after: RETRY_AFTER })?;
                continue;
            }
            match required(request, "a forwarded request").and_then(RangeRequest::try_from) {
                Ok(request) if !self.responses.admits(request.origin.account) => {
                    self.responses.reject(id, share_used_error())?;
                }
                Ok(request) => {
                    let cancellation = request.needs_processing().then(|| self.programs.add(id));
                    let relay_to = (relay_to != 0).then_some(StoreId(relay_to));
                    capacity -= 1;
                    start(Admitted { id, request, relay_to, cancellation });
                }
                Err(error) => self.responses.reject(id, RangeError::Invalid { message: error.to_string() })?,
            }
        }
        frame.cancelled.into_iter().for_each(|id| self.programs.cancel(id));
        Ok(())
    }

    /// Returns the store to which the requests of `frame` are attributed, and its clock readings if a gateway sent it.
    fn source_of(&self, frame: &wire::RaftFrame) -> (StoreId, Option<FrameClock>) {
        let Some(gateway) = &self.gateway else { return (self.caller.store, None) };
        // A frame without a timestamp is rejected as too far ahead.
        let (now, physical) = (frame.now.map_or(Timestamp::MAX, Into::into), Timestamp::from_wall(frame.physical_ns));
        (gateway.nearest_member(&self.peers), Some(FrameClock { now, physical }))
    }

    fn execute(
        &self,
        source: StoreId,
        clock: Option<FrameClock>,
        Admitted { id, request, relay_to, cancellation }: Admitted,
    ) -> impl Future<Output = Completed> {
        let account = request.origin.account;
        let result = if let Some(cancellation) = cancellation {
            self.programs.run(id, cancellation, self.respond(source, clock, request, relay_to)).boxed().left_future()
        } else if clock.is_some() || relay_to.is_some() {
            self.respond(source, clock, request, relay_to).boxed().left_future()
        } else {
            self.peers.execute(&self.store, source, request).right_future()
        };
        result.map(move |result| (id, account, result))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cancellation_ends_only_its_own_program() {
        let programs = Programs::default();
        let [mut first, mut second] = [1, 2].map(|id| Box::pin(programs.run(id, programs.add(id), pending())));
        assert!((&mut first).now_or_never().is_none());
        [1, 3].into_iter().for_each(|id| programs.cancel(id));
        assert!(matches!(first.now_or_never(), Some(Err(SendError::Lost(_)))));
        assert!((&mut second).now_or_never().is_none());
        assert_eq!(programs.0.lock().len(), 1);
    }
}
