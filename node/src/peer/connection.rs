//! Dials peers and reconnects after failures. This module also runs the dialling side of the heartbeat connection; the
//! Raft and bulk connections are in `raft`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::progress::{Keepalive, PING_TIMEOUT_DISABLED, Progress};
use flotilla_proto::internal::{self as wire, peer_client::PeerClient};
use flotilla_range::liveness::LivenessMessage;
use flotilla_security::tls::PeerProtocol;
use flotilla_types::{StoreId, nanoseconds};
use futures::stream;
use hyper_util::rt::TokioIo;
use rand::RngExt as _;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::either::Either;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::class::ConnectionClass;
use super::handshake::LocalNode;
use super::link::{HeartbeatItem, Link};
use super::{Peers, convert};
use crate::listener::{Dialer, Stream};

/// Target frame size: large enough to amortise a system call, and small enough to keep latency low. Each end of a
/// connection keeps a buffer as large as its largest frame.
pub(super) const FRAME_BYTES: usize = 128 << 10;
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Interval between application-level pings. They detect a middlebox that acknowledges data and discards it, which the
/// kernel cannot see. Failed peers are detected sooner, by store liveness.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(5);
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between measurements of the round-trip time. They use frames that are sent anyway, if there are any.
const ROUND_TRIP_INTERVAL: Duration = Duration::from_secs(2);

/// HTTP/2 flow-control window of a stream, in bytes.
pub(super) const STREAM_WINDOW: u32 = 8 << 20;

/// What a gRPC connection carries, which determines when it counts as dead.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Traffic {
    /// Heartbeats and RPCs, which are useless if they are late. A ping must be acknowledged in time.
    Control,
    /// A snapshot, behind which a ping may be queued for long. The connection must only make progress.
    Bulk,
}

/// Opens a new gRPC connection to `address`, without identifying the caller.
pub(crate) async fn connect(dialer: &Dialer, address: &str) -> Result<Channel, Status> {
    connect_as(dialer, address, address, "flotilla", Traffic::Control).await
}

/// Opens a new gRPC connection to `peer`, on which every RPC identifies this node. A gateway reuses its open one.
pub(super) async fn channel(peers: &Peers, peer: StoreId) -> Result<Channel, Status> {
    if let Some(shared) = peers.link(peer).and_then(|link| link.shared_channel.lock().clone()) {
        return Ok(shared);
    }
    open(peers, peer, None).await
}

/// Opens a new gRPC connection to `peer`. The `authority` of its requests defaults to the peer's address.
pub(super) async fn open(peers: &Peers, peer: StoreId, authority: Option<&str>) -> Result<Channel, Status> {
    let address = address(peers, peer)?;
    let user_agent = peers.local_node().map_or_else(|| "flotilla".to_owned(), LocalNode::user_agent);
    connect_as(&peers.dialer, &address, authority.unwrap_or(&address), &user_agent, Traffic::Control).await
}

/// Opens a new gRPC connection to `peer` for a snapshot or for backup files.
pub(super) async fn bulk_channel(peers: &Peers, local_node: &LocalNode, peer: StoreId) -> Result<Channel, Status> {
    let address = address(peers, peer)?;
    connect_as(&peers.dialer, &address, &address, &local_node.user_agent(), Traffic::Bulk).await
}

async fn connect_as(
    dialer: &Dialer,
    address: &str,
    authority: &str,
    user_agent: &str,
    traffic: Traffic,
) -> Result<Channel, Status> {
    let endpoint = Endpoint::from_shared(format!("http://{authority}")).and_then(|to| to.user_agent(user_agent));
    let endpoint = endpoint.map_err(|error| Status::invalid_argument(format!("{address}: {error}")))?;
    let endpoint = endpoint
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(if traffic == Traffic::Bulk { PING_TIMEOUT_DISABLED } else { PING_TIMEOUT })
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(16 << 20);
    let (dialer, target) = (dialer.clone(), address.to_owned());
    let connector = tower::service_fn(move |_| {
        let (dialer, target) = (dialer.clone(), target.clone());
        let wrap = move |stream| match traffic {
            Traffic::Control => Either::Left(stream),
            Traffic::Bulk => Either::Right(Keepalive::new(stream, Progress::default(), PING_INTERVAL + PING_TIMEOUT)),
        };
        async move { dialer.dial(&target, PeerProtocol::Grpc).await.map(wrap).map(TokioIo::new) }
    });
    endpoint.connect_with_connector(connector).await.map_err(|error| unreachable(address, &error))
}

/// Opens a new connection to `peer` for the Raft protocol.
pub(super) async fn dial(peers: &Peers, peer: StoreId) -> Result<Stream, Status> {
    let address = address(peers, peer)?;
    peers.dialer.dial(&address, PeerProtocol::Raft).await.map_err(|error| unreachable(&address, &error))
}

fn unreachable(address: &str, error: &dyn std::error::Error) -> Status {
    Status::unavailable(format!("{address}: {}", error_chain(error)))
}

fn address(peers: &Peers, peer: StoreId) -> Result<String, Status> {
    let contact = peers.directory.contact(peer).ok_or_else(|| Status::not_found("the peer is not in the directory"))?;
    Ok(contact.peer_address)
}

/// Formats an error with its chain of causes, because tonic's own message is only "transport error".
fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        // A wrapper may have the same message as its cause.
        if !text.ends_with(&cause.to_string()) {
            text = format!("{text}: {cause}");
        }
        source = cause.source();
    }
    text
}

pub(super) async fn client(peers: &Peers, peer: StoreId) -> Result<PeerClient<Channel>, Status> {
    Ok(client_on(peers, channel(peers, peer).await?))
}

pub(super) fn client_on(peers: &Peers, channel: Channel) -> PeerClient<Channel> {
    let bytes_max = peers.message_bytes_max;
    PeerClient::new(channel).max_decoding_message_size(bytes_max).max_encoding_message_size(bytes_max)
}

/// Runs a connection until the node stops, and reconnects with exponential backoff whenever it fails.
pub(super) async fn maintain<F>(
    peers: Arc<Peers>,
    link: Arc<Link>,
    class: ConnectionClass,
    run: impl Fn(Arc<Peers>, Arc<Link>) -> F,
) where
    F: Future<Output = Status>,
{
    let mut pause = BACKOFF_MIN;
    let mut last_reason: Option<String> = None;
    let mut peer_connected = link.peer_connected.subscribe();
    loop {
        peer_connected.mark_unchanged();
        let started_at = peers.clock.mono();
        let cause = run(Arc::clone(&peers), Arc::clone(&link)).await;
        if peers.stopping() {
            return;
        }
        peers.on_rejection(&cause);
        // Log only when the reason changes, and not on every attempt.
        if last_reason.as_deref() != Some(cause.message()) {
            tracing::info!(peer = %link.peer, class = class.name(), reason = cause.message(), "not connected to peer");
            last_reason = Some(cause.message().to_owned());
        }
        let lasted = peers.clock.mono().saturating_sub(started_at);
        pause = if lasted > BACKOFF_MAX { BACKOFF_MIN } else { (pause * 2).min(BACKOFF_MAX) };
        let jittered = pause.mul_f64(rand::rng().random_range(0.5..1.0));
        tokio::select! {
            () = back_off(jittered, &mut peer_connected) => {}
            () = peers.stop.cancelled() => return,
        }
    }
}

/// Waits before reconnecting. An incoming connection from the peer cuts the wait short, because the peer is back and
/// its replicas need this node's messages.
async fn back_off(pause: Duration, peer_connected: &mut watch::Receiver<()>) {
    tokio::time::sleep(BACKOFF_MIN.min(pause)).await;
    let _ = timeout(pause.saturating_sub(BACKOFF_MIN), peer_connected.changed()).await;
}

/// Connects to the peer and runs the heartbeat connection until it fails. Returns the cause.
pub(super) async fn heartbeats(peers: Arc<Peers>, link: Arc<Link>) -> Status {
    let cause = heartbeats_until_failure(&peers, &link).await;
    link.reachability.lock().disconnected(peers.clock.mono());
    link.heartbeats.shut();
    link.liveness.shut();
    cause
}

async fn heartbeats_until_failure(peers: &Arc<Peers>, link: &Arc<Link>) -> Status {
    // The handshake needs a timestamp, which a store that is starting cannot issue yet.
    peers.clock.wait_for_now().await;
    let mut client = match client(peers, link.peer).await {
        Ok(client) => client,
        Err(status) => return status,
    };
    let incarnations = (link.liveness.open(), link.heartbeats.open());
    let sender = HeartbeatSender {
        peers: Arc::clone(peers),
        link: Arc::clone(link),
        incarnations,
        first: true,
        ping_at: Duration::ZERO,
    };
    let frames = stream::unfold(sender, HeartbeatSender::next);
    let call = tokio::select! {
        call = client.heartbeats(frames) => call,
        () = peers.stop.cancelled() => return Status::cancelled("this node is stopping"),
    };
    let mut responses = match call {
        Ok(responses) => responses.into_inner(),
        Err(status) => return status,
    };
    let mut signals = pin!(peers.receive_signals(client));
    loop {
        let response = tokio::select! {
            response = responses.message() => response,
            never = &mut signals => match never {},
            () = peers.stop.cancelled() => return Status::cancelled("this node is stopping"),
        };
        match response {
            Ok(Some(response)) if response.shutting_down => link.on_shutdown_notice(),
            Ok(Some(response)) if response.withdrawn_store_id != 0 => {
                peers.on_notice(StoreId(response.withdrawn_store_id));
            }
            Ok(Some(response)) => {
                let mono = peers.clock.mono();
                let sent_at = (response.ping_sent_ns != 0).then(|| Duration::from_nanos(response.ping_sent_ns));
                let round_trip = sent_at.and_then(|sent_at| mono.checked_sub(sent_at));
                link.reachability.lock().responded(round_trip);
                if let Some(round_trip) = round_trip {
                    peers.metrics(link.peer).locality.round_trip.record(round_trip);
                }
                peers.compare_and_forward_clock(link.peer, response.now);
                if response.clock_ahead {
                    peers.metrics(link.peer).clock_ahead.increment(1);
                    peers.store().into_iter().for_each(|store| store.clock_rejected_by(link.peer));
                }
            }
            Ok(None) => return Status::unavailable("the peer closed the stream"),
            Err(status) => return status,
        }
    }
}

/// Produces the frames of one heartbeat connection.
struct HeartbeatSender {
    peers: Arc<Peers>,
    link: Arc<Link>,
    /// The incarnations of the liveness outbox and the Raft heartbeat outbox.
    incarnations: (u64, u64),
    /// Whether the next frame is the first, which carries only the handshake.
    first: bool,
    /// The monotonic time from which the next frame measures the round-trip time.
    ping_at: Duration,
}

impl HeartbeatSender {
    async fn next(mut self) -> Option<(wire::HeartbeatFrame, Self)> {
        let mut frame = wire::HeartbeatFrame::default();
        if std::mem::take(&mut self.first) {
            frame.handshake = Some(self.peers.local_node()?.handshake(self.link.peer));
        } else {
            let items = tokio::select! {
                biased;
                items = self.link.liveness.take(self.incarnations.0, FRAME_BYTES) => items,
                items = self.link.heartbeats.take(self.incarnations.1, FRAME_BYTES) => items,
                () = tokio::time::sleep(ROUND_TRIP_INTERVAL) => Some(Vec::new()),
            };
            for item in items? {
                put_heartbeat(&mut frame, item);
            }
            let mono = self.peers.clock.mono();
            if mono >= self.ping_at {
                frame.ping_sent_ns = nanoseconds(mono);
                self.ping_at = mono + ROUND_TRIP_INTERVAL;
                self.link.reachability.lock().pinged(mono);
            }
        }
        frame.synced = self.peers.store().map_or(0, |store| store.synced().0);
        frame.now = Some(self.peers.clock.now().ok()?.into());
        self.peers.metrics(self.link.peer).heartbeat_frame_sent(&frame);
        Some((frame, self))
    }
}

fn put_heartbeat(frame: &mut wire::HeartbeatFrame, item: HeartbeatItem) {
    match item {
        HeartbeatItem::Liveness(LivenessMessage::Heartbeat(heartbeat)) => {
            frame.heartbeats.push(convert::liveness_heartbeat_to_wire(&heartbeat));
        }
        HeartbeatItem::Liveness(LivenessMessage::Response(reply)) => {
            frame.replies.push(convert::liveness_response_to_wire(reply))
        }
        HeartbeatItem::RaftHeartbeats(heartbeats) => {
            frame.raft_heartbeats.extend(heartbeats.into_iter().map(convert::raft_heartbeat_to_wire))
        }
        HeartbeatItem::RaftHeartbeatResponses(replies) => {
            frame.raft_heartbeat_responses.extend(replies.into_iter().map(convert::raft_heartbeat_response_to_wire));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn incoming_connection_cuts_the_backoff_short() {
        let caller = watch::Sender::default();
        let mut peer_connected = caller.subscribe();
        caller.send_replace(());
        let waited = timeout(Duration::from_secs(60), back_off(Duration::from_secs(3600), &mut peer_connected));
        assert!(waited.await.is_ok());
    }
}
