//! Both ends of the connections from a gateway to a node (docs/design/cluster.md, "Gateways").
//!
//! ```text
//!  gateway ══ Raft connection ══► node    forwarded requests only
//!          ══ bulk connection ══►         large requests and long scans
//!          ══ gRPC connection ══►         pings that sample the node's clock, and all other RPCs
//! ```
//!
//! The Raft connection uses the same framed protocol as between nodes, but a gateway sends no Raft messages on it.
//!
//! A gateway keeps exactly these three connections to each node, however many clients it has. A node never dials a
//! gateway, and takes no clock samples from it. It remembers only when the gateway's next ping is due (`failures`).

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_kv::Clock as _;
use flotilla_proto::internal::{self as wire, peer_client::PeerClient};
use flotilla_storage::log::LogSeq;
use flotilla_types::{
    ClusterId, Command, Contact, GatewayId, Locality, RangeRequest, StoreId, StoreUuid, Timestamp, nanoseconds,
};
use futures::{Stream, StreamExt as _, stream};
use metrics::{Gauge, gauge};
use parking_lot::Mutex;
use rand::seq::IndexedRandom as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::handshake::LocalNode;
use super::link::Link;
use super::metrics::{LocalityMetrics, PeerMetrics};
use super::{Peers, connection};
use crate::clock::NodeClock;
use crate::store::Identity;

/// The interval between pings, and the time after a ping at which the gateway counts as failed.
const SLOW_PINGS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(3));
/// The same while the gateway may hold locks, which expire when it has failed.
const FAST_PINGS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_millis(900));
/// How long the pings stay fast after a transactional request. An open transaction sends a heartbeat every second.
const FAST_PINGS_FOR: Duration = Duration::from_secs(8);

impl Peers {
    /// Starts connecting to the members of `cluster` as a gateway. Call this instead of [`Peers::attach`].
    pub fn attach_gateway(self: &Arc<Self>, cluster: ClusterId, contact: Contact) {
        let identity = Identity { cluster, uuid: StoreUuid(rand::random()), store: StoreId::GATEWAY };
        let max_offset = self.clock.max_offset();
        let local_node = LocalNode { identity, boot: 0, nonce: 0, recovered: LogSeq(0), contact, max_offset };
        self.set_cluster(Some(cluster));
        assert!(self.local_node.set(local_node).is_ok(), "the peer layer was attached twice");
        self.spawn(Arc::clone(self).follow_directory());
    }

    /// Returns the id that this process puts into its transactions.
    pub(super) fn gateway_id(&self) -> GatewayId {
        let Some(local) = self.local_node() else { return GatewayId::UNKNOWN };
        // A gateway chooses its UUID at random when it starts.
        let [.., a, b, c, d] = local.identity.uuid.0;
        let boot = if local.is_gateway() { u32::from_be_bytes([a, b, c, d]).max(1) } else { local.boot };
        GatewayId::new(local.identity.store, boot)
    }

    /// On a gateway, switches to fast pings if `request` may leave locks behind.
    pub(super) fn record_gateway_request(&self, request: &RangeRequest) {
        let may_lock = match &request.command {
            Command::Txn { op, .. } => op.locks(),
            command => matches!(command, Command::Record(_)),
        };
        if may_lock && self.is_gateway() {
            self.last_request_ns.store(nanoseconds(self.clock.mono()), Ordering::Relaxed);
        }
    }

    fn ping_pace(&self) -> (Duration, Duration) {
        let last = Duration::from_nanos(self.last_request_ns.load(Ordering::Relaxed));
        if !last.is_zero() && self.clock.mono() < last + FAST_PINGS_FOR { FAST_PINGS } else { SLOW_PINGS }
    }

    /// Returns whether this process is a gateway.
    pub(super) fn is_gateway(&self) -> bool {
        self.local_node().is_some_and(LocalNode::is_gateway)
    }
}

/// Connects to a node and pings it until the connection fails. Returns the cause.
pub(super) async fn ping(peers: Arc<Peers>, link: Arc<Link>) -> Status {
    let Err(cause) = ping_until_failure(&peers, &link).await;
    *link.shared_channel.lock() = None;
    link.reachability.lock().disconnected(peers.clock.mono());
    cause
}

async fn ping_until_failure(peers: &Arc<Peers>, link: &Arc<Link>) -> Result<std::convert::Infallible, Status> {
    let channel = connection::channel(peers, link.peer).await?;
    let handshake = peers.local_node().map(|local_node| local_node.handshake(link.peer));
    let pings =
        stream::unfold((Arc::clone(peers), handshake, Duration::ZERO), |(peers, handshake, pause)| async move {
            tokio::time::sleep(pause).await;
            let ((interval, expiry), sent_ns) = (peers.ping_pace(), nanoseconds(peers.clock.mono()));
            let (boot, expires_after_ns) = (peers.gateway_id().boot, nanoseconds(expiry));
            Some((wire::GatewayPing { handshake, sent_ns, boot, expires_after_ns }, (peers, None, interval)))
        });
    let pinged = Arc::clone(link);
    let pings = pings.inspect(move |ping| pinged.reachability.lock().pinged(Duration::from_nanos(ping.sent_ns)));
    // hyper polls the pings from a task of its own, which would keep the connection open after this future is dropped.
    let ended = CancellationToken::new();
    let pings = pings.take_until(ended.clone().cancelled_owned());
    let _end_pings = ended.drop_guard();
    let mut responses = PeerClient::new(channel.clone()).ping(pings).await?.into_inner();
    let mut signals = pin!(peers.receive_signals(PeerClient::new(channel.clone())));
    *link.shared_channel.lock() = Some(channel);
    // The node is reachable again, so the Raft connection need not wait for its backoff.
    link.peer_connected.send_replace(());
    loop {
        let response = tokio::select! {
            response = responses.message() => response?,
            never = &mut signals => match never {},
        };
        let response = response.ok_or_else(|| Status::unavailable("the peer closed the stream"))?;
        if response.shutting_down {
            link.on_shutdown_notice();
            continue;
        }
        if response.withdrawn_store_id != 0 {
            peers.on_notice(StoreId(response.withdrawn_store_id));
            continue;
        }
        let (sent_at, now) = (Duration::from_nanos(response.sent_ns), peers.clock.readings());
        let round_trip = now.mono.saturating_sub(sent_at);
        link.reachability.lock().responded(Some(round_trip));
        let metrics = peers.metrics(link.peer);
        metrics.locality.round_trip.record(round_trip);
        if let Some(wall) = response.wall_ns.map(Duration::from_nanos) {
            metrics.clock_offset.set((wall + round_trip / 2).as_secs_f64() - now.wall.as_secs_f64());
            peers.clock.record_sample(link.peer, sent_at, wall);
        }
    }
}

/// Returns the responses to a gateway's pings. The caller has already read the `first` ping.
pub(super) fn respond_to_pings(
    peers: Arc<Peers>,
    first: wire::GatewayPing,
    rest: Streaming<wire::GatewayPing>,
) -> impl Stream<Item = Result<wire::GatewayPingResponse, Status>> {
    let stop = peers.stop.clone().cancelled_owned();
    stream::iter([Ok(first)]).chain(rest).take_until(stop).map(move |ping| {
        let wire::GatewayPing { sent_ns, boot, expires_after_ns, .. } = ping?;
        if boot != 0 {
            peers.failures.record_ping(boot, peers.clock.mono() + Duration::from_nanos(expires_after_ns));
        }
        // A store that cannot issue timestamps serves no requests, so it must not appear up.
        peers.now().ok_or_else(|| Status::unavailable(peers.clock.unready_reason()))?;
        let wall_ns = peers.clock.is_trusted().then(|| nanoseconds(peers.clock.readings().wall));
        Ok(wire::GatewayPingResponse { sent_ns, wall_ns, ..Default::default() })
    })
}

/// A node's state for the Raft or bulk connection of one gateway.
pub(super) struct ConnectedGateway {
    pub(super) metrics: Arc<PeerMetrics>,
    locality: Locality,
    /// The members that are nearest to the gateway, and a receiver that signals when the list of members changes.
    nearest: Mutex<(Vec<StoreId>, watch::Receiver<u64>)>,
    /// Counts the gateway. `None` on its bulk connection, so that it is counted once.
    connected: Option<Gauge>,
}

impl ConnectedGateway {
    /// Creates the state for an accepted `handshake`. Returns `None` if it did not come from a gateway.
    pub(super) fn of(peers: &Peers, handshake: wire::Handshake) -> Option<Self> {
        let contact = handshake.contact.filter(|_| handshake.gateway)?;
        let locality = Contact::try_from(contact).ok()?.locality;
        let traffic = LocalityMetrics::new(&peers.local_node()?.contact.locality, &locality);
        let mut changes = peers.directory.watch();
        changes.mark_changed();
        let connected = (!handshake.bulk).then(|| gauge!("flotilla_gateways_connected"));
        connected.iter().for_each(|connected| connected.increment(1));
        let metrics = Arc::new(PeerMetrics::new(StoreId::GATEWAY, traffic));
        Some(Self { metrics, locality, nearest: Mutex::new((Vec::new(), changes)), connected })
    }

    /// Returns a node whose locality is nearest to the gateway's. Load statistics count the gateway's requests as
    /// coming from that node, because the placement driver moves leaders towards their load but knows no gateways.
    /// The choice among equals is random: a fixed node would attract all leaders, although it saves no forwarding.
    pub(super) fn nearest_member(&self, peers: &Peers) -> StoreId {
        let (nearest, changes) = &mut *self.nearest.lock();
        if changes.has_changed().unwrap_or(false) {
            changes.mark_unchanged();
            let members = peers.directory.members().into_iter();
            let distances = members.map(|member| (member.contact.locality.diversity(&self.locality), member.store));
            *nearest = nearest_stores(distances.collect());
        }
        nearest.choose(&mut rand::rng()).copied().unwrap_or(StoreId::GATEWAY)
    }
}

/// Returns up to three of the stores with the least distance. A range counts the requests of only a few gateways.
fn nearest_stores(distances: Vec<(usize, StoreId)>) -> Vec<StoreId> {
    let least = distances.iter().map(|(distance, _)| *distance).min();
    distances.into_iter().filter(|(distance, _)| Some(*distance) == least).map(|(_, store)| store).take(3).collect()
}

impl Drop for ConnectedGateway {
    fn drop(&mut self) {
        self.connected.iter().for_each(|connected| connected.decrement(1));
    }
}

/// The HLC (`now`) and the physical clock of a gateway when it sent a frame of requests.
///
/// A node must advance its HLC to the sender's before it executes a request. A gateway whose clock runs fast could
/// thereby push the node's HLC so far ahead that other nodes drop the node's messages and its store suspends itself.
/// The node therefore first waits until its own physical clock has nearly reached the gateway's (docs/design/leases.md,
/// 1.7). If the gateway's HLC is further ahead than that, it received that value from a node, so it is safe to adopt.
#[derive(Debug, Clone, Copy)]
pub(super) struct FrameClock {
    pub(super) now: Timestamp,
    pub(super) physical: Timestamp,
}

impl FrameClock {
    /// Waits until the physical time of `clock` has nearly reached the gateway's, and then advances its HLC. Returns
    /// false if the frame's requests must be rejected.
    pub(super) async fn forward(self, clock: &NodeClock) -> bool {
        let (ahead, max_offset) = (self.physical.since(clock.physical()), clock.max_offset());
        if ahead > max_offset {
            return false;
        }
        // Well synchronized clocks differ by less than this allowance, so their requests never wait.
        let wait = ahead.saturating_sub(max_offset / 50);
        if !wait.is_zero() {
            Box::pin(tokio::time::sleep(wait)).await;
        }
        clock.forward(self.now).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::ClusterVersion;

    use super::*;
    use crate::peer::directory::Directory;

    const MAX_OFFSET: Duration = Duration::from_millis(250);

    #[test]
    fn load_of_a_gateway_is_divided_among_equally_near_nodes() {
        let nearest = |distances: &[usize]| nearest_stores(distances.iter().copied().zip((1..).map(StoreId)).collect());
        assert_eq!(nearest(&[1, 0, 1]), [StoreId(2)]);
        assert_eq!(nearest(&[2, 1, 1, 1, 1]), [StoreId(2), StoreId(3), StoreId(4)]);
        assert!(nearest(&[]).is_empty());
    }

    #[test]
    fn handshake_of_a_gateway_is_checked_but_not_recorded() {
        let (node, directory) = (LocalNode::local(1, 1), Directory::in_memory());
        let admit = |handshake| node.admit(Some(handshake), ClusterVersion::INITIAL, &directory);
        let valid = LocalNode::local(0, 2).handshake(StoreId(1));
        assert_eq!(admit(valid.clone()).unwrap().store, StoreId::GATEWAY);
        assert!(directory.all_members().is_empty());
        for (invalid, reason) in [
            (wire::Handshake { cluster_id: vec![2; 16].into(), ..valid.clone() }, "belongs to cluster"),
            (wire::Handshake { max_offset_ns: 1, ..valid.clone() }, "--max-offset"),
            (wire::Handshake { called_store_id: 2, ..valid }, "this address now belongs to"),
        ] {
            let status = admit(invalid).unwrap_err();
            assert!(status.message().contains(reason), "{status}");
        }
    }

    #[tokio::test]
    async fn fast_gateway_does_not_push_the_clock_of_a_node_ahead() {
        let clock = NodeClock::new(MAX_OFFSET);
        clock.raise_bound(Timestamp::MAX);
        let ahead_by = |time| {
            let physical = clock.physical().plus(time);
            FrameClock { now: physical, physical }
        };
        let frame = ahead_by(MAX_OFFSET / 2);
        assert!(frame.forward(&clock).await);
        assert!(!ahead_by(Duration::from_secs(3600)).forward(&clock).await);
        let now = clock.now().unwrap();
        assert!(now > frame.now, "the request must execute above the gateway's timestamp");
        assert!(now.since(clock.physical()) <= MAX_OFFSET / 50);
    }
}
