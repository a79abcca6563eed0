//! Metrics for each peer and connection class. Handles are resolved once per peer, so that counting a frame needs no
//! registry lookup.

use flotilla_types::StoreId;
use metrics::{Counter, Gauge, counter, gauge};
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
    pub(super) snapshot_bytes: Counter,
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

impl PeerMetrics {
    pub(super) fn new(peer: StoreId) -> Self {
        let peer = peer.0.to_string();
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
}

impl ClassMetrics {
    /// Counts a sent frame and its size.
    pub(super) fn sent(&self, frame: &impl Message) {
        self.sent.increment(1);
        self.bytes_sent.increment(frame.encoded_len() as u64);
    }
}
