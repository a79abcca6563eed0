//! The dialling side of a Raft connection. It sends Raft messages and forwarded requests, and receives acknowledgements
//! and responses.

use std::sync::Arc;

use flotilla_kv::SendError;
use flotilla_proto::internal as wire;
use flotilla_types::{RangeError, RangeReply};
use futures::{SinkExt as _, StreamExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::time::timeout;
use tokio_util::codec::{FramedRead, FramedWrite};
use tonic::Status;

use super::{Framing, PREFACE, only_reads};
use crate::peer::connection::{FRAME_BYTES, PING_EVERY, PING_TIMEOUT, dial};
use crate::peer::link::{Link, RaftItem};
use crate::peer::metrics::Lane;
use crate::peer::{Peers, clocks_apart, convert, handshake};

/// Connects to the peer and runs the connection until it fails. Then fails all pending requests, and returns the cause.
pub(in crate::peer) async fn raft(peers: Arc<Peers>, link: Arc<Link>) -> Status {
    let broke = until_broken(&peers, &link).await;
    link.raft_broke(broke.message());
    if let Some(store) = peers.store() {
        store.unreachable(link.peer);
    }
    broke
}

async fn until_broken(peers: &Peers, link: &Link) -> Status {
    let mut connection = match dial(peers, link.peer).await {
        Ok(connection) => connection,
        Err(status) => return status,
    };
    let life = link.open_raft();
    let (from, to) = connection.split();
    tokio::select! {
        // Poll the reader first. When the peer rejects the connection both halves fail, but only the response has the
        // reason.
        biased;
        broke = hear(peers, link, from) => broke,
        broke = send(peers, link, life, to) => broke,
    }
}

async fn send(peers: &Peers, link: &Link, life: u64, to: WriteHalf<'_>) -> Status {
    let broke = |error: std::io::Error| Status::unavailable(format!("connection failed: {error}"));
    let Some(me) = peers.me() else { return Status::unavailable("this node is not a member yet") };
    let mut frames = FramedWrite::new(to, Framing::new(usize::MAX));
    frames.write_buffer_mut().extend_from_slice(PREFACE);
    // The handshake is sent immediately in a frame of its own. The peer's response confirms that the connection works.
    let mut frame = wire::RaftFrame { handshake: Some(me.hello(link.peer)), ..wire::RaftFrame::default() };
    loop {
        // Read the clock last, so that the timestamp is above everything in the frame (docs/design/leases.md, 1.2).
        // While the store is unready, wait for a timestamp: closing the connection would fail all requests in flight.
        frame.now = Some(peers.clock.reading().await.into());
        if frame.number > 0 {
            link.sent(life, frame.number, peers.clock.mono());
        }
        peers.meters(link.peer).lane(Lane::Raft).sent(&frame);
        if let Err(error) = frames.send(&frame).await {
            return broke(error);
        }
        frame = wire::RaftFrame { number: frame.number + 1, ..wire::RaftFrame::default() };
        match timeout(PING_EVERY, link.raft.take(life, FRAME_BYTES)).await {
            Ok(Some(items)) => items.into_iter().for_each(|item| put(&mut frame, item)),
            Ok(None) => return Status::cancelled("the send queue was closed"),
            // The queue is idle. Send an empty frame as a ping.
            Err(_) => {}
        }
    }
}

async fn hear(peers: &Peers, link: &Link, from: ReadHalf<'_>) -> Status {
    let mut answers = FramedRead::new(from, Framing::<wire::RaftFrameResponse>::new(peers.message_bytes_max));
    loop {
        match timeout(PING_EVERY + PING_TIMEOUT, answers.next()).await {
            Ok(Some(Ok(answer))) => match answer.rejection {
                Some(refusal) => return handshake::refused(refusal),
                None => take_answer(peers, link, answer),
            },
            Ok(Some(Err(error))) => return Status::unavailable(format!("connection failed: {error}")),
            Ok(None) => return Status::unavailable("the peer closed the connection"),
            // Frames were sent but not acknowledged. A middlebox may be accepting the bytes and discarding them.
            Err(_) if link.unacknowledged_for(peers.clock.mono()) >= PING_TIMEOUT => {
                return Status::unavailable("the peer does not acknowledge frames");
            }
            // No acknowledgement is overdue: this node has sent nothing, because its log disk is stalled.
            Err(_) => {}
        }
    }
}

fn put(frame: &mut wire::RaftFrame, item: RaftItem) {
    match item {
        RaftItem::Envelope(envelope) => frame.envelopes.push(convert::envelope_out(envelope)),
        RaftItem::Release { range, replica, term } => {
            frame.releases.push(wire::Release { range_id: range.0, replica_id: replica.0, term: term.0 });
        }
        RaftItem::Removed { range, next } => {
            frame.removed.push(wire::Removed { range_id: range.0, next_replica_id: next.0 });
        }
        RaftItem::Request(request) => frame.requests.push(*request),
    }
}

fn take_answer(peers: &Peers, link: &Link, answer: wire::RaftFrameResponse) {
    let mut in_step = true;
    if !peers.take_clock(link.peer, answer.now) {
        // If the peer's clock is too far ahead, its writes have still taken effect. Its read results are discarded,
        // because a read at a timestamp chosen by this node may miss writes that were acknowledged earlier.
        in_step = answer.now.is_some_and(|now| !peers.is_ahead(now.into()));
        tracing::debug!(peer = %link.peer, "could not forward the clock to a response's timestamp");
    }
    if answer.clock_ahead {
        peers.meters(link.peer).clock_ahead.increment(1);
    }
    link.acknowledged(answer.acknowledged);
    for reply in answer.replies {
        let result = result_in(reply.result);
        let refused = !in_step && result.as_ref().is_ok_and(only_reads);
        link.answer(reply.id, if refused { Err(clocks_apart(link.peer).into()) } else { result });
    }
}

fn result_in(result: Option<wire::forwarded_reply::Result>) -> Result<RangeReply, SendError> {
    use wire::forwarded_reply::Result as R;
    let malformed = |error: flotilla_proto::convert::WireError| SendError::Lost(error.to_string());
    match result {
        Some(R::Reply(reply)) => RangeReply::try_from(reply).map_err(malformed),
        Some(R::Error(error)) => Err(RangeError::try_from(error).map_or_else(malformed, SendError::Range)),
        None => Err(SendError::Lost("the response is empty".to_owned())),
    }
}
