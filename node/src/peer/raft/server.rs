//! The accepting side of a Raft connection. It delivers messages to the store, executes forwarded requests, and sends
//! back acknowledgements and responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_proto::convert::required;
use flotilla_proto::internal as wire;
use flotilla_range::message::PeerMessage;
use flotilla_types::{RangeError, RangeId, RangeReply, RangeRequest, ReplicaId, Term};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, SinkExt as _, StreamExt as _};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::codec::{FramedRead, FramedWrite};
use tonic::Status;

use super::{Framing, PREFACE, only_reads};
use crate::peer::connection::FRAME_BYTES;
use crate::peer::handshake::{self, Caller};
use crate::peer::link::RETRY_AFTER;
use crate::peer::metrics::Lane;
use crate::peer::outbox::{Outbox, Weighed};
use crate::peer::service::HELLO_TIMEOUT;
use crate::peer::{Peers, clocks_apart, convert};
use crate::store::StoreHandle;

/// Maximum number of forwarded requests in flight from one peer, including those whose responses are still queued.
const REQUESTS_MAX: usize = 4096;
/// Limit on the size of the responses queued for one peer. Above it, new requests are rejected and the results of reads
/// in flight are replaced by a retryable error.
const ANSWERS_BYTES_MAX: usize = 64 << 20;
/// Maximum number of queued responses, including rejections. Only a peer that has stopped reading reaches it, and its
/// connection is then closed.
const ANSWERS_MAX: usize = 4 * REQUESTS_MAX;
/// Maximum frame size before the caller's handshake has been accepted.
const HELLO_BYTES_MAX: usize = 64 << 10;
/// How long an acknowledgement is delayed, so that one covers many frames.
const ACKNOWLEDGE_AFTER: Duration = Duration::from_millis(20);
/// A connection is closed after this long without a frame. The timeout is generous, because a client with a stalled log
/// disk sends nothing but still waits for responses.
const GONE_AFTER: Duration = Duration::from_secs(60);

type Frames<'a> = FramedRead<ReadHalf<'a>, Framing<wire::RaftFrame>>;
type Answers<'a> = FramedWrite<WriteHalf<'a>, Framing<wire::RaftFrameResponse>>;

/// Serves a Raft connection until it fails or the caller is rejected.
pub(in crate::peer) async fn raft(peers: Arc<Peers>, mut connection: TcpStream) {
    let (from, to) = connection.split();
    let mut frames = FramedRead::new(from, Framing::new(HELLO_BYTES_MAX));
    let mut answers = FramedWrite::new(to, Framing::new(usize::MAX));
    let refused = match admitted(&peers, &mut frames).await {
        Ok(listener) => {
            frames.decoder_mut().bytes_max = peers.message_bytes_max;
            tokio::select! {
                ended = listener.listen(&mut frames) => ended,
                () = listener.answer(&mut answers) => Ok(()),
            }
        }
        Err(refused) => Err(refused),
    };
    if let Err(refused) = refused {
        let last = wire::RaftFrameResponse {
            rejection: Some(handshake::told(&refused)),
            ..wire::RaftFrameResponse::default()
        };
        // Let the caller close the connection. Closing it here with unread data would send a TCP reset, which could
        // discard the rejection.
        let told = async {
            answers.send(&last).await?;
            answers.get_mut().shutdown().await?;
            tokio::io::copy(frames.get_mut(), &mut tokio::io::sink()).await
        };
        let _ = timeout(HELLO_TIMEOUT, told).await;
    }
}

/// Reads the preface and the handshake, and queues an immediate acknowledgement to confirm the connection to the
/// caller.
async fn admitted(peers: &Arc<Peers>, frames: &mut Frames<'_>) -> Result<Listener, Status> {
    let first = async {
        let mut preface = [0; PREFACE.len()];
        frames.get_mut().read_exact(&mut preface).await?;
        if &preface != PREFACE {
            return Err(Status::invalid_argument(
                "unknown protocol preface; the caller may run an incompatible version",
            ));
        }
        frames.next().await.transpose().map_err(Status::from)
    };
    let late = |_| Status::deadline_exceeded("timed out waiting for the caller's handshake");
    let first = timeout(HELLO_TIMEOUT, first).await.map_err(late)??;
    let caller = peers.admit(first.and_then(|frame| frame.handshake))?;
    let store = peers.serving_store()?;
    let answers = Outbox::new(ANSWERS_MAX, usize::MAX);
    let life = answers.open();
    answers.push([Part::Acknowledged { clock_ahead: false }]);
    let (taken, told) = (AtomicU64::new(0), AtomicU64::new(0));
    Ok(Listener { peers: Arc::clone(peers), store, caller, answers, life, taken, told })
}

/// An item queued for sending to the caller.
enum Part {
    Acknowledged { clock_ahead: bool },
    Reply(Box<wire::ForwardedReply>),
}

impl Weighed for Part {
    fn weight(&self) -> usize {
        match self {
            Self::Reply(reply) => 48 + reply.encoded_len(),
            Self::Acknowledged { .. } => 48,
        }
    }
}

/// The server's state for one accepted connection.
struct Listener {
    peers: Arc<Peers>,
    store: StoreHandle,
    caller: Caller,
    answers: Outbox<Part>,
    /// The incarnation of `responses`.
    life: u64,
    /// Number of the latest frame received. Every outgoing response carries it, so that an acknowledgement never waits
    /// behind a backlog of responses and makes this node look unresponsive.
    taken: AtomicU64,
    /// Number of the latest frame whose acknowledgement has been sent.
    told: AtomicU64,
}

impl Listener {
    /// Processes incoming frames until the connection fails or the caller is rejected.
    async fn listen(&self, frames: &mut Frames<'_>) -> Result<(), Status> {
        let mut requests = FuturesUnordered::new();
        let mut acknowledge = std::pin::pin!(sleep(Duration::ZERO));
        let mut owes = false;
        loop {
            let frame = tokio::select! {
                frame = timeout(GONE_AFTER, frames.next()) => frame,
                Some(first) = requests.next() => {
                    // One raftstore iteration completes many requests, so collect all that are ready.
                    let others = std::iter::from_fn(|| requests.next().now_or_never().flatten());
                    let room = self.answers.waiting().1 < ANSWERS_BYTES_MAX;
                    self.tell(std::iter::once(first).chain(others).map(|(id, result)| reply(id, kept(result, room))))?;
                    continue;
                }
                () = &mut acknowledge, if owes => {
                    owes = false;
                    if self.told.load(Ordering::Relaxed) < self.taken.load(Ordering::Relaxed) {
                        self.tell([Part::Acknowledged { clock_ahead: false }])?;
                    }
                    continue;
                }
            };
            let frame = match frame {
                Ok(Some(frame)) => frame?,
                // The connection was closed or has timed out. The client needs no notification.
                Ok(None) | Err(_) => return Ok(()),
            };
            self.peers.still_newest(self.caller)?;
            let admitted = self.take(frame, requests.len())?.into_iter();
            requests.extend(admitted.map(|(id, request)| answer(self.store.clone(), id, request)));
            if !owes {
                owes = true;
                acknowledge.as_mut().reset(Instant::now() + ACKNOWLEDGE_AFTER);
            }
        }
    }

    /// Sends queued responses until the connection fails.
    async fn answer(&self, to: &mut Answers<'_>) {
        while let Some(parts) = self.answers.take(self.life, FRAME_BYTES).await {
            let acknowledged = self.taken.load(Ordering::Relaxed);
            let mut answer =
                wire::RaftFrameResponse { now: self.peers.now(), acknowledged, ..wire::RaftFrameResponse::default() };
            for part in parts {
                match part {
                    Part::Acknowledged { clock_ahead } => answer.clock_ahead |= clock_ahead,
                    Part::Reply(reply) => answer.replies.push(*reply),
                }
            }
            if to.send(&answer).await.is_err() {
                return;
            }
            self.told.store(acknowledged, Ordering::Relaxed);
        }
    }

    /// Queues items for sending. A response must not be dropped silently, because a request is waiting for it. If the
    /// queue is full this returns an error that closes the connection, and the client fails its pending requests.
    fn tell(&self, parts: impl IntoIterator<Item = Part>) -> Result<(), Status> {
        if self.answers.push(parts).is_empty() {
            return Ok(());
        }
        Err(Status::resource_exhausted("the response queue is full: the caller is not reading"))
    }

    /// Delivers a frame's messages to the store, and returns the forwarded requests that were admitted. `in_flight` is
    /// the number of this peer's requests that are already executing.
    fn take(&self, frame: wire::RaftFrame, under_way: usize) -> Result<Vec<(u64, RangeRequest)>, Status> {
        self.peers.meters(self.caller.store).lane(Lane::Raft).received.increment(1);
        let in_step = self.peers.take_clock(self.caller.store, frame.now);
        self.taken.store(frame.number, Ordering::Relaxed);
        if !in_step {
            self.tell([Part::Acknowledged { clock_ahead: true }])?;
            for request in frame.requests {
                self.refuse(request.id, clocks_apart(self.store.store()))?;
            }
            return Ok(Vec::new());
        }
        let mut messages: Vec<_> =
            frame.envelopes.into_iter().map(|envelope| PeerMessage::Raft(convert::envelope_in(envelope))).collect();
        messages.extend(frame.releases.into_iter().map(|release| PeerMessage::Release {
            range: RangeId(release.range_id),
            replica: ReplicaId(release.replica_id),
            term: Term(release.term),
        }));
        messages.extend(frame.removed.into_iter().map(|removed| PeerMessage::Removed {
            range: RangeId(removed.range_id),
            next: ReplicaId(removed.next_replica_id),
        }));
        if !messages.is_empty() {
            self.store.deliver(self.caller.store, messages);
        }
        let (unsent, unsent_bytes) = self.answers.waiting();
        let room = if unsent_bytes < ANSWERS_BYTES_MAX { REQUESTS_MAX.saturating_sub(under_way + unsent) } else { 0 };
        let mut admitted = Vec::with_capacity(frame.requests.len());
        for wire::ForwardedRequest { id, request } in frame.requests {
            if admitted.len() >= room {
                let queue = "the node's forwarded request queue".into();
                self.refuse(id, RangeError::Overloaded { queue, retry_after: RETRY_AFTER })?;
                continue;
            }
            match required(request, "a forwarded request").and_then(RangeRequest::try_from) {
                Ok(request) => admitted.push((id, request)),
                Err(error) => self.refuse(id, RangeError::Invalid { message: error.to_string() })?,
            }
        }
        Ok(admitted)
    }

    fn refuse(&self, id: u64, error: RangeError) -> Result<(), Status> {
        self.tell([reply(id, Err(error))])
    }
}

async fn answer(store: StoreHandle, id: u64, request: RangeRequest) -> (u64, Result<RangeReply, RangeError>) {
    (id, store.request(request).await)
}

/// Replaces the result of a read by a retryable error if the response queue is over its size limit. Results of writes
/// are always kept, because the writes have taken effect.
fn kept(result: Result<RangeReply, RangeError>, room: bool) -> Result<RangeReply, RangeError> {
    if room || !result.as_ref().is_ok_and(only_reads) {
        return result;
    }
    Err(RangeError::Overloaded { queue: "the node's response queue".into(), retry_after: RETRY_AFTER })
}

fn reply(id: u64, result: Result<RangeReply, RangeError>) -> Part {
    use wire::forwarded_reply::Result as R;
    let result = result.map_or_else(|error| R::Error(error.into()), |reply| R::Reply(reply.into()));
    Part::Reply(Box::new(wire::ForwardedReply { id, result: Some(result) }))
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Reply, Timestamp, TxnOpResult, WriteResult};

    use super::*;

    #[test]
    fn only_read_results_are_shed_when_the_queue_is_full() {
        let answer = |reply| Ok(RangeReply { timestamp: Timestamp::ZERO, reply });
        let (read, locked) = (TxnOpResult::Row(None), Some(Timestamp::ZERO));
        let again = [Reply::Get(None), Reply::Txn { result: read.clone(), locked: None }].map(answer);
        let told = [Reply::Write(WriteResult::Done), Reply::Txn { result: read, locked }].map(answer);
        assert!(
            again.iter().all(|answer| kept(answer.clone(), true) == *answer && kept(answer.clone(), false).is_err())
        );
        assert!(told.iter().all(|answer| kept(answer.clone(), false) == *answer));
    }
}
