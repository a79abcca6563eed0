//! Metrics for each peer and connection class, and for each pair of datacenters. Handles are resolved once per peer, so
//! that counting a frame needs no registry lookup.

use flotilla_proto::internal as wire;
use flotilla_types::{Locality, StoreId};
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use prost::Message;

use super::class::ConnectionClass;

/// The metrics of one peer.
pub(super) struct PeerMetrics {
    raft: ClassMetrics,
    bulk: ClassMetrics,
    heartbeats: ClassMetrics,
    /// Bytes of snapshot data sent.
    snapshot_bytes: Counter,
    pub(super) locality: LocalityMetrics,
    /// Frames dropped, by either node, because the sender's clock was too far ahead.
    pub(super) clock_ahead: Counter,
    /// The peer's timestamp minus the local wall clock when its last heartbeat frame arrived, in seconds. Network
    /// delay lowers the value.
    pub(super) clock_offset: Gauge,
}

/// The metrics of one connection class to and from one peer.
pub(super) struct ClassMetrics {
    sent: Counter,
    messages_sent: Counter,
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
        let labels = |class: ConnectionClass| [("class", class.name().to_owned()), ("peer", peer.clone())];
        let class = |class: ConnectionClass| ClassMetrics {
            sent: counter!("flotilla_peer_frames_sent_total", &labels(class)),
            messages_sent: counter!("flotilla_peer_messages_sent_total", &labels(class)),
            bytes_sent: bytes_sent(class.name()),
            received: counter!("flotilla_peer_frames_received_total", &labels(class)),
            dropped: counter!("flotilla_peer_messages_dropped_total", &labels(class)),
        };
        Self {
            raft: class(ConnectionClass::Raft),
            bulk: class(ConnectionClass::Bulk),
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
            ConnectionClass::Bulk => &self.bulk,
            ConnectionClass::Heartbeats => &self.heartbeats,
        }
    }

    /// Counts a frame of `bytes`, of which its forwarded requests take `request_bytes`.
    pub(super) fn raft_frame_sent(
        &self,
        class: ConnectionClass,
        frame: &wire::RaftFrame,
        bytes: usize,
        request_bytes: usize,
    ) {
        self.class(class).sent(bytes);
        self.locality.raft_bytes.increment((bytes - request_bytes) as u64);
        self.class(class).messages_sent.increment((frame.envelopes.len() + frame.requests.len()) as u64);
        self.locality.request_bytes.increment(request_bytes as u64);
        self.locality.requests.increment(frame.requests.len() as u64);
    }

    /// Counts the responses to forwarded requests that were sent back on the peer's connection of `class`.
    pub(super) fn raft_response_sent(&self, class: ConnectionClass, replies: usize, bytes: usize) {
        self.class(class).messages_sent.increment(replies as u64);
        self.locality.request_bytes.increment(bytes as u64);
    }

    pub(super) fn heartbeat_frame_sent(&self, frame: &wire::HeartbeatFrame) {
        let bytes = frame.encoded_len();
        self.heartbeats.sent(bytes);
        self.locality.heartbeat_bytes.increment(bytes as u64);
        // The coalesced Raft heartbeats of a frame count as one message, and so do their responses.
        let coalesced = [frame.raft_heartbeats.len(), frame.raft_heartbeat_responses.len()].map(|count| count.min(1));
        let messages = frame.heartbeats.len() + frame.replies.len() + coalesced.iter().sum::<usize>();
        self.heartbeats.messages_sent.increment(messages as u64);
    }

    pub(super) fn snapshot_frame_sent(&self, bytes: usize) {
        self.snapshot_bytes.increment(bytes as u64);
        self.locality.snapshot_bytes.increment(bytes as u64);
    }
}

impl ClassMetrics {
    fn sent(&self, frame_bytes: usize) {
        self.sent.increment(1);
        self.bytes_sent.increment(frame_bytes as u64);
    }
}
