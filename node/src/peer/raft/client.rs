//! The dialling side of a Raft connection. It sends Raft messages and forwarded requests, and receives acknowledgements
//! and responses.

use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{Clock as _, SendError};
use flotilla_proto::internal as wire;
use flotilla_types::{RangeError, RangeReply};
use futures::{SinkExt as _, StreamExt as _};
use tokio::io::{ReadHalf, WriteHalf};
use tokio::time::timeout;
use tokio_util::codec::{FramedRead, FramedWrite};
use tonic::Status;

use super::{PREFACE, ProtoCodec, is_read_only};
use crate::listener::Stream;
use crate::peer::connection::{FRAME_BYTES, PING_INTERVAL, PING_TIMEOUT, dial};
use crate::peer::link::{Link, PROGRESS_INTERVAL, RaftItem};
use crate::peer::{Peers, clock_offset_error, convert, handshake};

/// Connects to the peer and runs the connection until it fails. Then fails all pending requests, and returns the cause.
pub(in crate::peer) async fn run(peers: Arc<Peers>, link: Arc<Link>) -> Status {
    let cause = run_until_failure(&peers, &link).await;
    link.on_raft_failure(cause.message());
    if let Some(store) = peers.store() {
        store.unreachable(link.peer);
    }
    cause
}

async fn run_until_failure(peers: &Peers, link: &Link) -> Status {
    let connection = match dial(peers, link.peer).await {
        Ok(connection) => connection,
        Err(status) => return status,
    };
    let incarnation = link.open_raft();
    let (from, to) = tokio::io::split(connection);
    tokio::select! {
        // Poll the reader first. When the peer rejects the connection both halves fail, but only the response has the
        // reason.
        biased;
        cause = receive(peers, link, from) => cause,
        cause = send(peers, link, incarnation, to) => cause,
    }
}

async fn send(peers: &Peers, link: &Link, incarnation: u64, to: WriteHalf<Stream>) -> Status {
    let failed = |error: std::io::Error| Status::unavailable(format!("connection failed: {error}"));
    let Some(local_node) = peers.local_node() else { return Status::unavailable("this node is not a member yet") };
    let mut frames = FramedWrite::new(to, ProtoCodec::new(usize::MAX));
    frames.write_buffer_mut().extend_from_slice(PREFACE);
    // The handshake is sent immediately in a frame of its own. The peer's response confirms that the connection works.
    let mut frame = wire::RaftFrame { handshake: Some(local_node.handshake(link.peer)), ..wire::RaftFrame::default() };
    loop {
        // Read the clock last, so that the timestamp is above everything in the frame (docs/design/leases.md, 1.2).
        // If the clock cannot issue a timestamp, wait for one: closing the connection would fail all requests in
        // flight.
        frame.now = Some(peers.clock.wait_for_now().await.into());
        if local_node.is_gateway() {
            frame.physical_ns = peers.clock.physical().wall;
        }
        if frame.number > 0 {
            link.sent(incarnation, frame.number, peers.clock.mono());
            link.sent_requests(frame.number, &frame.requests);
        }
        peers.metrics(link.peer).raft_frame_sent(&frame);
        // `send` also flushes, so no part of the frame stays in the TLS buffer.
        if let Err(error) = frames.send(&frame).await {
            return failed(error);
        }
        frame = wire::RaftFrame { number: frame.number + 1, ..wire::RaftFrame::default() };
        match timeout(PING_INTERVAL, link.raft.take(incarnation, FRAME_BYTES)).await {
            Ok(Some(items)) => items.into_iter().for_each(|item| add_to_frame(&mut frame, item)),
            Ok(None) => return Status::cancelled("the send queue was closed"),
            // The queue is idle. Send an empty frame as a ping.
            Err(_) => {}
        }
    }
}

async fn receive(peers: &Peers, link: &Link, from: ReadHalf<Stream>) -> Status {
    let mut responses = FramedRead::new(from, ProtoCodec::<wire::RaftFrameResponse>::new(peers.message_bytes_max));
    // How long nothing has arrived, and how much of the next response had arrived at the last check.
    let (mut silence, mut buffered) = (Duration::ZERO, 0);
    loop {
        match timeout(PROGRESS_INTERVAL, responses.next()).await {
            Ok(Some(Ok(response))) => {
                if let Some(rejection) = response.rejection {
                    return handshake::rejection_from_wire(rejection);
                }
                handle_response(peers, link, response);
                (silence, buffered) = (Duration::ZERO, 0);
            }
            Ok(Some(Err(error))) => return Status::unavailable(format!("connection failed: {error}")),
            Ok(None) => return Status::unavailable("the peer closed the connection"),
            Err(_) if responses.read_buffer().len() > buffered => {
                let (mono, before) = (peers.clock.mono(), buffered);
                (silence, buffered) = (Duration::ZERO, responses.read_buffer().len());
                // The incomplete response may be for any request, or ahead of its response.
                link.made_progress(mono, 0);
                // In the first interval, the response may only just have begun.
                if before > 0 {
                    link.limit_scans(((buffered - before) / 2) as u64, mono);
                }
            }
            Err(_) => {
                silence += PROGRESS_INTERVAL;
                // A middlebox may be accepting the bytes and discarding them. If no acknowledgement is overdue, this
                // node has sent nothing, because its log disk is stalled.
                let is_overdue = link.unacknowledged_for(peers.clock.mono()) >= PING_TIMEOUT;
                if is_overdue && silence >= PING_INTERVAL + PING_TIMEOUT {
                    return Status::unavailable("the peer does not acknowledge frames");
                }
            }
        }
    }
}

fn add_to_frame(frame: &mut wire::RaftFrame, item: RaftItem) {
    match item {
        RaftItem::Envelope(envelope) => frame.envelopes.push(convert::envelope_to_wire(envelope)),
        RaftItem::Release { range, replica, term } => {
            frame.releases.push(wire::Release { range_id: range.0, replica_id: replica.0, term: term.0 });
        }
        RaftItem::Removed { range, next } => {
            frame.removed.push(wire::Removed { range_id: range.0, next_replica_id: next.0 });
        }
        RaftItem::Request(request) => frame.requests.push(*request),
    }
}

fn handle_response(peers: &Peers, link: &Link, response: wire::RaftFrameResponse) {
    let mut clock_ok = true;
    if !peers.forward_clock(link.peer, response.now) {
        // If the peer's clock is too far ahead, its writes have still taken effect. Its read results are discarded,
        // because a read at a timestamp chosen by this node may miss writes that were acknowledged earlier.
        clock_ok = response.now.is_some_and(|now| !peers.is_ahead(now.into()));
        tracing::debug!(peer = %link.peer, "could not forward the clock to a response's timestamp");
    }
    if response.clock_ahead {
        peers.metrics(link.peer).clock_ahead.increment(1);
    }
    link.acknowledged(response.acknowledged);
    if response.receiving {
        // The incomplete frame does not delay the requests that have already arrived.
        link.made_progress(peers.clock.mono(), response.acknowledged);
    }
    for reply in response.replies {
        let result = result_from_wire(reply.result);
        let discard = !clock_ok && result.as_ref().is_ok_and(is_read_only);
        let result = if discard { Err(clock_offset_error(link.peer).into()) } else { result };
        link.complete(reply.id, result, peers.range_memory());
    }
}

pub(super) fn result_from_wire(result: Option<wire::forwarded_reply::Result>) -> Result<RangeReply, SendError> {
    use wire::forwarded_reply::Result as R;
    let malformed = |error: flotilla_proto::convert::WireError| SendError::Lost(error.to_string());
    match result {
        Some(R::Reply(reply)) => RangeReply::try_from(reply).map_err(malformed),
        Some(R::Error(error)) => Err(RangeError::try_from(error).map_or_else(malformed, SendError::Range)),
        Some(R::NotSent(reason)) => Err(SendError::NotSent(reason)),
        Some(R::Lost(reason)) => Err(SendError::Lost(reason)),
        None => Err(SendError::Lost("the response is empty".to_owned())),
    }
}
