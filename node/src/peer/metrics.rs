//! Metrics for each peer and connection class, and for each pair of datacenters. Handles are resolved once per peer, so
//! that counting a frame needs no registry lookup.

use flotilla_proto::internal as wire;
use flotilla_types::{Locality, StoreId};
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use prost::Message;

/// The kinds of long-lived connection between two nodes. Each snapshot uses an additional connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionClass {
    Raft,
    Heartbeats,
}

impl ConnectionClass {
    /// Returns the name used in metric labels and logs.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::Heartbeats => "heartbeats",
        }
    }
}

/// The metrics of one peer.
pub(super) struct PeerMetrics {
    raft: ClassMetrics,
    heartbeats: ClassMetrics,
    /// Bytes of snapshot data sent.
    snapshot_bytes: Counter,
    pub(super) locality: LocalityMetrics,
    /// Frames dropped, by either node, because the sender's clock was too far ahead.
    pub(super) clock_ahead: Counter,
    /// The peer's timestamp minus the local wall clock when its last frame arrived, in seconds. Network delay lowers
    /// the value.
    pub(super) clock_offset: Gauge,
}

/// The metrics of one connection class to and from one peer.
pub(super) struct ClassMetrics {
    sent: Counter,
    bytes_sent: Counter,
    pub(super) received: Counter,
    /// Messages dropped because the queue was full or there was no connection.
    pub(super) dropped: Counter,
}

/// The metrics of the traffic from this node's datacenter to a peer's. All peers in one datacenter share the series.
pub(super) struct LocalityMetrics {
    /// The peer's datacenter.
    pub(super) to: Locality,
    raft_bytes: Counter,
    heartbeat_bytes: Counter,
    snapshot_bytes: Counter,
    /// Bytes of forwarded requests, and of responses to the peer's forwarded requests.
    request_bytes: Counter,
    requests: Counter,
    pub(super) round_trip: Histogram,
}

impl LocalityMetrics {
    /// Registers the series for the traffic from the datacenter of locality `from` to that of `to`.
    pub(super) fn new(from: &Locality, to: &Locality) -> Self {
        let to = to.datacenter();
        let (source, target) = (from.datacenter().to_string(), to.to_string());
        let bytes_sent = |class| {
            let (from, to) = (source.clone(), target.clone());
            counter!("flotilla_locality_bytes_sent_total", "from" => from, "to" => to, "class" => class)
        };
        let labels = [("from", source.clone()), ("to", target.clone())];
        Self {
            to,
            raft_bytes: bytes_sent("raft"),
            heartbeat_bytes: bytes_sent("heartbeats"),
            snapshot_bytes: bytes_sent("snapshot"),
            request_bytes: bytes_sent("requests"),
            requests: counter!("flotilla_locality_requests_forwarded_total", &labels),
            round_trip: histogram!("flotilla_locality_round_trip_seconds", &labels),
        }
    }
}

impl PeerMetrics {
    pub(super) fn new(peer: StoreId, locality: LocalityMetrics) -> Self {
        let peer = if peer == StoreId::GATEWAY { "gateway".to_owned() } else { peer.0.to_string() };
        let bytes_sent = |class| counter!("flotilla_peer_bytes_sent_total", "class" => class, "peer" => peer.clone());
        let class = |class: ConnectionClass| ClassMetrics {
            sent: counter!("flotilla_peer_frames_sent_total", "class" => class.name(), "peer" => peer.clone()),
            bytes_sent: bytes_sent(class.name()),
            received: counter!("flotilla_peer_frames_received_total", "class" => class.name(), "peer" => peer.clone()),
            dropped: counter!("flotilla_peer_messages_dropped_total", "class" => class.name(), "peer" => peer.clone()),
        };
        Self {
            raft: class(ConnectionClass::Raft),
            heartbeats: class(ConnectionClass::Heartbeats),
            snapshot_bytes: bytes_sent("snapshot"),
            locality,
            clock_ahead: counter!("flotilla_peer_clock_ahead_total", "peer" => peer.clone()),
            clock_offset: gauge!("flotilla_peer_clock_offset_seconds", "peer" => peer.clone()),
        }
    }

    pub(super) const fn class(&self, class: ConnectionClass) -> &ClassMetrics {
        match class {
            ConnectionClass::Raft => &self.raft,
            ConnectionClass::Heartbeats => &self.heartbeats,
        }
    }

    pub(super) fn raft_frame_sent(&self, frame: &wire::RaftFrame) {
        let request_bytes = encoded_bytes(&frame.requests);
        self.locality.raft_bytes.increment(self.raft.sent(frame) - request_bytes);
        self.locality.request_bytes.increment(request_bytes);
        self.locality.requests.increment(frame.requests.len() as u64);
    }

    /// Counts the responses to forwarded requests that were sent back on the peer's Raft connection.
    pub(super) fn raft_response_sent(&self, response: &wire::RaftFrameResponse) {
        self.locality.request_bytes.increment(encoded_bytes(&response.replies));
    }

    pub(super) fn heartbeat_frame_sent(&self, frame: &wire::HeartbeatFrame) {
        self.locality.heartbeat_bytes.increment(self.heartbeats.sent(frame));
    }

    pub(super) fn snapshot_frame_sent(&self, bytes: usize) {
        self.snapshot_bytes.increment(bytes as u64);
        self.locality.snapshot_bytes.increment(bytes as u64);
    }
}

impl ClassMetrics {
    /// Counts a sent frame, and returns its size in bytes.
    fn sent(&self, frame: &impl Message) -> u64 {
        let bytes = frame.encoded_len() as u64;
        self.sent.increment(1);
        self.bytes_sent.increment(bytes);
        bytes
    }
}

fn encoded_bytes(messages: &[impl Message]) -> u64 {
    messages.iter().map(|message| message.encoded_len() as u64).sum()
}
