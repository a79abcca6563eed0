//! The dialling side of a Raft or bulk connection. It sends Raft messages and forwarded requests, and receives
//! acknowledgements and responses.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::SendError;
use flotilla_proto::internal as wire;
use flotilla_types::{RangeError, RangeReply};
use futures::StreamExt as _;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};
use tokio_util::codec::FramedRead;
use tonic::Status;

use super::link::{FramedLink, PROGRESS_INTERVAL};
use super::writer::{Frame, FrameWriter, frame_of};
use super::{ProtoCodec, is_read_only};
use crate::listener::Stream;
use crate::peer::class::ConnectionClass;
use crate::peer::connection::{FRAME_BYTES, PING_INTERVAL, PING_TIMEOUT, dial};
use crate::peer::{Peers, clock_offset_error, handshake};
use crate::responses::Wakeups;

/// Connects to the peer and runs the connection until it fails. Then fails all pending requests, and returns the cause.
pub(in crate::peer) async fn run(peers: Arc<Peers>, link: Arc<FramedLink>) -> Status {
    let cause = run_until_failure(&peers, &link).await;
    link.on_failure(cause.message());
    if link.class == ConnectionClass::Raft
        && let Some(store) = peers.store()
    {
        store.unreachable(link.peer);
    }
    cause
}

async fn run_until_failure(peers: &Arc<Peers>, link: &FramedLink) -> Status {
    let connection = match dial(peers, link.peer).await {
        Ok(connection) => connection,
        Err(status) => return status,
    };
    let incarnation = link.open();
    let (from, to) = tokio::io::split(connection);
    tokio::select! {
        // Poll the reader first. When the peer rejects the connection both halves fail, but only the response has the
        // reason.
        biased;
        cause = receive(peers, link, from) => cause,
        cause = send(peers, link, incarnation, to) => cause,
    }
}

async fn send(peers: &Arc<Peers>, link: &FramedLink, incarnation: u64, to: WriteHalf<Stream>) -> Status {
    let Some(local_node) = peers.local_node() else { return Status::unavailable("this node is not a member yet") };
    let mut writer = FrameWriter::new(Arc::clone(peers), incarnation, to);
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The handshake is sent immediately in a frame of its own. The peer's response confirms that the connection works.
    let handshake = wire::Handshake { bulk: link.class == ConnectionClass::Bulk, ..local_node.handshake(link.peer) };
    let mut frame = Frame::default();
    frame.message.handshake = Some(handshake);
    let mut is_batch = false;
    loop {
        // If the clock cannot issue a timestamp, wait for one: closing the connection would fail all requests in
        // flight.
        let now = peers.clock.wait_for_now().await;
        let written = writer.write(link, &mut frame, now);
        drop(frame);
        if let Err(error) = written.await {
            return Status::unavailable(format!("connection failed: {error}"));
        }
        let next_frame_is_due = async {
            tokio::select! {
                biased;
                () = link.queue.wait_while_drained(incarnation) => {}
                _ = pings.tick() => {}
            }
        };
        if is_batch {
            next_frame_is_due.await;
        } else {
            writer = link.idle_writer.lend(writer, next_frame_is_due).await;
        }
        // An empty frame serves as a ping.
        let Some(items) = link.queue.take_now(incarnation, FRAME_BYTES) else {
            return Status::cancelled("the send queue was closed");
        };
        is_batch = items.len() > 1;
        frame = frame_of(items);
    }
}

async fn receive(peers: &Peers, link: &FramedLink, from: ReadHalf<Stream>) -> Status {
    let mut responses = FramedRead::new(from, ProtoCodec::<wire::RaftFrameResponse>::new(peers.message_bytes_max));
    // How long nothing has arrived, and how much of the next response had arrived at the last check.
    let (mut silence, mut buffered) = (Duration::ZERO, 0);
    // The timer is moved only when it fires, which is cheaper than doing so for each response.
    let (mut check, mut check_at) = (pin!(sleep(PROGRESS_INTERVAL)), Duration::ZERO);
    let mut wakeups = Wakeups::of_task();
    loop {
        let received = tokio::select! {
            biased;
            received = responses.next() => Some(received),
            () = &mut check => None,
        };
        let mono = peers.clock.mono();
        if received.is_none() {
            let is_early = mono < check_at;
            let next = if is_early { check_at } else { mono + PROGRESS_INTERVAL };
            check.as_mut().reset(peers.clock.instant_of(next).into());
            if is_early {
                continue;
            }
        }
        match received {
            Some(Some(Ok(response))) => {
                if let Some(rejection) = response.rejection {
                    return handshake::rejection_from_wire(rejection);
                }
                handle_response(peers, link, response, mono, &mut wakeups);
                (silence, buffered, check_at) = (Duration::ZERO, 0, mono + PROGRESS_INTERVAL);
            }
            Some(Some(Err(error))) => return Status::unavailable(format!("connection failed: {error}")),
            Some(None) => return Status::unavailable("the peer closed the connection"),
            None if responses.read_buffer().len() > buffered => {
                let before = buffered;
                (silence, buffered) = (Duration::ZERO, responses.read_buffer().len());
                link.silence.record_response(mono);
                // The incomplete response may be for any request, or ahead of its response.
                link.made_progress(mono, 0);
                // In the first interval, the response may only just have begun.
                if before > 0 {
                    link.limit_scans(((buffered - before) / 2) as u64, mono);
                }
            }
            None => {
                silence += PROGRESS_INTERVAL;
                // A middlebox may be accepting the bytes and discarding them. If no acknowledgement is overdue, this
                // node has sent nothing, because its log disk is stalled.
                let is_overdue = link.unacknowledged_for(mono) >= PING_TIMEOUT;
                if is_overdue && silence >= PING_INTERVAL + PING_TIMEOUT {
                    return Status::unavailable("the peer does not acknowledge frames");
                }
            }
        }
    }
}

fn handle_response(
    peers: &Peers,
    link: &FramedLink,
    response: wire::RaftFrameResponse,
    mono: Duration,
    wakeups: &mut Wakeups,
) {
    let mut clock_ok = true;
    let is_forwarded = peers.forward_clock(link.peer, response.now);
    if !is_forwarded {
        // If the peer's clock is too far ahead, its writes have still taken effect. Its read results are discarded,
        // because a read at a timestamp chosen by this node may miss writes that were acknowledged earlier.
        clock_ok = response.now.is_some_and(|now| !peers.is_ahead(now.into()));
        tracing::debug!(peer = %link.peer, "could not forward the clock to a response's timestamp");
    }
    if response.clock_ahead {
        peers.metrics(link.peer).clock_ahead.increment(1);
    }
    link.silence.record_response(mono);
    link.acknowledged(response.acknowledged);
    if response.receiving {
        // The incomplete frame does not delay the requests that have already arrived.
        link.made_progress(mono, response.acknowledged);
    }
    for reply in response.replies {
        let result = result_from_wire(reply.result);
        // A clock poll takes this response to a probe as proof that the clock is now above the peer's.
        let may_be_probe = matches!(result, Err(SendError::Range(RangeError::RangeNotFound { .. })));
        let discard = (!clock_ok && result.as_ref().is_ok_and(is_read_only)) || (!is_forwarded && may_be_probe);
        let result = if discard { Err(clock_offset_error(link.peer).into()) } else { result };
        if let Some(wakeup) = link.complete(reply.id, result, peers.range_memory()) {
            wakeups.push(wakeup);
        }
    }
    wakeups.flush();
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
