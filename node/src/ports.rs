//! Interfaces through which a store reaches the rest of the node. The `peer` and `cluster` modules implement them;
//! tests substitute in-memory implementations.
//!
//! The methods are called on the store's own threads, which drive every replica, so they must not block. The exceptions
//! are [`Network::open_snapshot`] and [`SnapshotSink`], which run on a thread dedicated to the transfer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_range::liveness::LivenessMessage;
use flotilla_range::message::{PeerMessage, SnapshotHeader};
use flotilla_types::{Key, PushTxn, RangeDescriptor, RangeId, StoreId, Timestamp};
use thiserror::Error;

use crate::clock::NodeClock;

/// Sends messages to other stores. Every outgoing frame carries this store's HLC timestamp (docs/design/leases.md,
/// 1.2).
pub trait Network: Send + Sync + 'static {
    /// Sends the messages of one raftstore iteration or one log write, batched by peer and connection class. Messages
    /// that do not fit in the send queue are dropped and reported through `StoreHandle::unreachable`.
    fn send(&self, batch: Vec<(StoreId, PeerMessage)>);
    /// Sends a store liveness message on the heartbeat connection, ahead of any queued Raft heartbeats.
    fn send_liveness(&self, to: StoreId, message: LivenessMessage);
    /// Returns the peers that have not acknowledged a frame on the Raft connection, each with the monotonic time since
    /// which the acknowledgement has been outstanding.
    fn unacknowledged(&self) -> BTreeMap<StoreId, Duration>;
    /// Returns the other stores that are currently reachable.
    fn reachable(&self) -> BTreeSet<StoreId>;
    /// Reports that this store has withdrawn its support from `peer` after receiving no heartbeat from it for too long.
    /// The peer's ranges may elect new leaders, so requests forwarded to it should stop waiting for a response.
    fn support_withdrawn(&self, peer: StoreId);
    /// Returns the dedicated gateways whose pings are overdue, by their `GatewayId::boot`, each with the time at which
    /// that began.
    fn failed_gateways(&self) -> BTreeMap<u32, Timestamp> {
        BTreeMap::new()
    }
    /// Opens a snapshot transfer on a dedicated connection. The calling thread may block.
    fn open_snapshot(&self, to: StoreId, header: SnapshotHeader) -> Box<dyn SnapshotSink>;
}

/// The destination of an outgoing snapshot's frames.
pub trait SnapshotSink: Send {
    /// Sends one frame. Blocks, up to a deadline, while the receiver applies backpressure.
    ///
    /// # Errors
    /// The transfer has failed, and no more frames may be sent.
    fn frame(&mut self, frame: Bytes) -> Result<(), TransferError>;
    /// Ends the transfer and waits, up to a deadline, for the response. Returns true if the receiver verified all
    /// frames.
    fn finish(self: Box<Self>) -> bool;
}

/// A snapshot transfer failed. Transfers are restarted and never resumed, because ranges are small.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("snapshot transfer failed: {0}")]
pub struct TransferError(pub String);

/// Asynchronous work that ranges need done outside their Raft logs. Implementations bound their queues: they keep
/// only the latest descriptor and lookup for each range, and may drop pushes.
pub trait RangeTasks: Send + Sync + 'static {
    /// Updates the range's addressing records. Called when this store becomes the leader, and when the descriptor of a
    /// range that it leads changes.
    fn publish_descriptor(&self, descriptor: RangeDescriptor);
    /// Reads the addressing record of the range that owns `key`, and reports it through
    /// `StoreHandle::descriptor_found`.
    fn lookup_descriptor(&self, range: RangeId, key: Key);
    /// Pushes a transaction that blocks a request on this store, and reports the result through `StoreHandle::pushed`.
    /// The push may be dropped, because the range retries it.
    fn push(&self, push: Push);
    /// Reports that this store's replica of `range` is quarantined and must be replaced.
    fn quarantined(&self, range: RangeId, reason: &str);
    /// Reports that data on this store cannot be read: that of the replica of `range`, or with `None` a file.
    fn damaged(&self, range: Option<RangeId>, reason: &str);
}

/// A request to push a conflicting transaction; the payload of `Effect::Push`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Push {
    /// The range on which a request is blocked.
    pub range: RangeId,
    /// Identifies the push, so that the range can match the result to it.
    pub number: u64,
    /// The keys on which the conflicting transaction holds locks.
    pub keys: Vec<Key>,
    /// The request to send to the range that holds the transaction record.
    pub push: Box<PushTxn>,
}

/// The external dependencies of a store.
#[derive(Clone)]
pub struct Ports {
    /// Transport to other stores.
    pub network: Arc<dyn Network>,
    /// Runs the tasks that ranges request: addressing updates and transaction pushes.
    pub range_tasks: Arc<dyn RangeTasks>,
    /// The node's clock. The store initialises it from the durable HLC upper bound; until then it issues no timestamps.
    pub clock: Arc<NodeClock>,
}
