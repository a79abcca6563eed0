//! The outgoing state for one peer, for all connection classes.

use std::sync::Arc;
use std::time::Duration;

use flotilla_range::liveness::LivenessMessage;
use flotilla_range::message::{RaftHeartbeat, RaftHeartbeatResponse};
use flotilla_types::{RangeRequest, StoreId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::transport::Channel;

use super::class::{ConnectionClass, is_bulk};
use super::outbox::{ByteSize, Outbox};
use super::raft::link::FramedLink;
use super::reachability::Reachability;

/// Maximum number of queued heartbeat batches: enough for two rounds from all awake ranges.
const HEARTBEAT_ITEMS_MAX: usize = 64 << 10;
const HEARTBEAT_BYTES_MAX: usize = 8 << 20;
/// Minimum interval between reports that a peer is unreachable while its messages are being dropped.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// An item queued for the heartbeat connection.
pub(super) enum HeartbeatItem {
    Liveness(LivenessMessage),
    RaftHeartbeats(Vec<RaftHeartbeat>),
    RaftHeartbeatResponses(Vec<RaftHeartbeatResponse>),
}

impl ByteSize for HeartbeatItem {
    fn byte_size(&self) -> usize {
        match self {
            Self::Liveness(_) => 256,
            Self::RaftHeartbeats(heartbeats) => 64 * heartbeats.len(),
            Self::RaftHeartbeatResponses(replies) => 64 * replies.len(),
        }
    }
}

/// The send queues and pending requests for one peer. A link outlives the individual connections to the peer.
pub(super) struct Link {
    pub(super) peer: StoreId,
    pub(super) raft: Arc<FramedLink>,
    pub(super) bulk: Arc<FramedLink>,
    pub(super) heartbeats: Outbox<HeartbeatItem>,
    /// Store liveness messages, which are sent ahead of Raft heartbeats.
    pub(super) liveness: Outbox<HeartbeatItem>,
    pub(super) reachability: Mutex<Reachability>,
    /// Notified when the peer connects to this node, which cuts the reconnect backoff short.
    pub(super) peer_connected: watch::Sender<()>,
    /// On a gateway, the connection that carries its pings, while it is up. All other RPCs use it too.
    pub(super) shared_channel: Mutex<Option<Channel>>,
    /// Monotonic time at which the peer was last reported as unreachable.
    reported_at: Mutex<Option<Duration>>,
}

impl Link {
    /// Creates the link to a peer that became known at the monotonic time `mono`. `queue_bytes_max` limits the queues
    /// of the Raft and bulk connections.
    pub(super) fn new(peer: StoreId, queue_bytes_max: usize, mono: Duration) -> Self {
        Self {
            peer,
            raft: Arc::new(FramedLink::new(peer, ConnectionClass::Raft, queue_bytes_max)),
            bulk: Arc::new(FramedLink::new(peer, ConnectionClass::Bulk, queue_bytes_max)),
            heartbeats: Outbox::new(HEARTBEAT_ITEMS_MAX, HEARTBEAT_BYTES_MAX),
            liveness: Outbox::new(64, HEARTBEAT_BYTES_MAX),
            reachability: Mutex::new(Reachability::new(mono)),
            peer_connected: watch::Sender::default(),
            shared_channel: Mutex::default(),
            reported_at: Mutex::default(),
        }
    }

    /// Returns the connection that carries `request` and its response.
    pub(super) fn for_request(&self, request: &RangeRequest) -> &Arc<FramedLink> {
        if is_bulk(request) { &self.bulk } else { &self.raft }
    }

    /// Returns whether the heartbeat connection is established.
    pub(super) fn is_up(&self) -> bool {
        self.reachability.lock().is_up()
    }

    /// Records that the peer has announced a graceful shutdown.
    pub(super) fn on_shutdown_notice(&self) {
        tracing::info!(peer = %self.peer, "peer is shutting down");
        let mut reachability = self.reachability.lock();
        reachability.responded(None);
        reachability.expect_absence();
    }

    /// Returns whether the peer should be reported as unreachable now, and if so records the report.
    pub(super) fn report_due(&self, mono: Duration) -> bool {
        let mut reported_at = self.reported_at.lock();
        let due = reported_at.is_none_or(|at| mono.saturating_sub(at) >= REPORT_INTERVAL);
        if due {
            *reported_at = Some(mono);
        }
        due
    }

    /// Fails all pending requests as ambiguous: the peer may or may not execute them.
    pub(super) fn fail_pending(&self, reason: &str) {
        self.raft.fail_pending(reason);
        self.bulk.fail_pending(reason);
    }

    /// Fails all pending requests and closes the queues permanently.
    pub(super) fn close(&self, reason: &str) {
        self.raft.close(reason);
        self.bulk.close(reason);
        self.heartbeats.close();
        self.liveness.close();
    }
}
