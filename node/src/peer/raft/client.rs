//! The dialler's side: messages and forwarded requests out, answers in.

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

/// One life of the raft lane.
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
        // First: of a peer that refuses, both break, and only its answer says why.
        biased;
        broke = hear(peers, link, from) => broke,
        broke = send(peers, link, life, to) => broke,
    }
}

async fn send(peers: &Peers, link: &Link, life: u64, to: WriteHalf<'_>) -> Status {
    let broke = |error: std::io::Error| Status::unavailable(format!("the connection broke: {error}"));
    let Some(me) = peers.me() else { return Status::unavailable("this node is not a member yet") };
    let mut frames = FramedWrite::new(to, Framing::new(usize::MAX));
    frames.write_buffer_mut().extend_from_slice(PREFACE);
    // Goes alone and at once: the peer answers it, and so the lane is known to stand.
    let mut frame = wire::RaftFrame { handshake: Some(me.hello(link.peer)), ..wire::RaftFrame::default() };
    loop {
        // Taken last, so that the receiver's clock is moved above everything that the frame tells (leases 1.2). A store whose disk stalls
        // has none for a while, and the frame waits: without this lane all requests on it would be lost.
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
            Ok(None) => return Status::cancelled("the lane was closed"),
            // Nothing to send: it goes empty, and its acknowledgement shows that the lane still stands.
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
            Ok(Some(Err(error))) => return Status::unavailable(format!("the connection broke: {error}")),
            Ok(None) => return Status::unavailable("the peer ended the connection"),
            // Something between the nodes takes everything and passes nothing on, perhaps.
            Err(_) if link.unacknowledged_for(peers.clock.mono()) >= PING_TIMEOUT => {
                return Status::unavailable("it takes what it is sent, and does not answer");
            }
            // This node has sent nothing: its log's disk stalls.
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
        // What was done is done all the same. But a read at a time that this node chose may miss what was acknowledged long before.
        in_step = answer.now.is_some_and(|now| !peers.is_ahead(now.into()));
        tracing::debug!(peer = %link.peer, "its clock could not be taken in");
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
        None => Err(SendError::Lost("the answer is empty".to_owned())),
    }
}
