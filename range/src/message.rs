//! The messages that stores exchange about their ranges, over the node's transport or the simulator's network.
//!
//! The transport adds the sender's HLC reading to every frame, and forwards the receiver's clock before it delivers the
//! content (docs/design/leases.md, 1.2).

mod closed;
mod merge;
mod read_lease;

use bytes::Bytes;
use flotilla_types::{LogIndex, RangeDescriptor, RangeId, ReplicaId, StoreId, Term};

pub use self::closed::{ClosedMessage, ClosedUpdate};
pub use self::merge::{MergeBody, MergeMessage, MergeRequest, MergeResponse};
pub use self::read_lease::{Grant, GrantAck, GrantId, ReadLeaseMessage, Renewal, RenewedGrant, ServedRead};

/// One Raft message of one range, sent on the Raft connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The range.
    pub range: RangeId,
    /// The sending replica.
    pub from: ReplicaId,
    /// The receiving replica. A store that holds a different replica of the range drops the message.
    pub to: ReplicaId,
    /// The support epoch of the sender's durable lead support for the receiver in this term, or 0 if there is none.
    /// Lead support is a follower's promise not to vote for another leader (docs/design/leases.md, 3.3).
    pub lead_epoch: u64,
    /// The raft-rs message, in Flotilla's own encoding.
    pub message: Bytes,
}

/// A leader's heartbeat to one follower. The heartbeats between two stores are coalesced (docs/design/leases.md, 7.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftHeartbeat {
    /// The range.
    pub range: RangeId,
    /// The leader.
    pub from: ReplicaId,
    /// The follower.
    pub to: ReplicaId,
    /// The leader's term.
    pub term: Term,
    /// The lower of the leader's commit index and the follower's match index. Coalescing must never raise it.
    pub commit: LogIndex,
    /// The leader's last log index if it offers to let the idle range sleep, or 0 if it does not
    /// (docs/design/leases.md, 7.2).
    pub sleep_at: LogIndex,
    /// No live replica needs the entries below this index, so the follower may truncate them once they are flushed.
    pub keep_from: LogIndex,
}

/// A follower's response to a [`RaftHeartbeat`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftHeartbeatResponse {
    /// The range.
    pub range: RangeId,
    /// The follower.
    pub from: ReplicaId,
    /// The leader.
    pub to: ReplicaId,
    /// The follower's term.
    pub term: Term,
    /// The follower's commit index.
    pub commit: LogIndex,
    /// The follower's applied index.
    pub applied: LogIndex,
    /// The running checksum of the commands applied up to `applied` (docs/design/durability.md, "Consistency checks").
    pub checksum: u64,
    /// The support epoch of the follower's durable lead support for this leader and term, or 0 if there is none.
    pub lead_epoch: u64,
    /// Whether the follower is now asleep.
    pub asleep: bool,
    /// Whether the follower cannot read some of its data (docs/design/durability.md, "Damaged data").
    pub damaged: bool,
}

/// A message from the replicas of one store to those of another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerMessage {
    /// A Raft message.
    Raft(Envelope),
    /// All Raft heartbeats to one store from one raftstore iteration.
    RaftHeartbeats(Vec<RaftHeartbeat>),
    /// All heartbeat responses to one store from one raftstore iteration.
    RaftHeartbeatResponses(Vec<RaftHeartbeatResponse>),
    /// A former leader releases its followers from their lead support (docs/design/leases.md, 5.2).
    Release {
        /// The range.
        range: RangeId,
        /// The former leader.
        replica: ReplicaId,
        /// The term in which it led.
        term: Term,
    },
    /// The receiver's replica was removed from the range, if its id is below `next`. Sent only by a replica that has
    /// applied the removal.
    Removed {
        /// The range.
        range: RangeId,
        /// The id of the removed replica, plus one.
        next: ReplicaId,
    },
    /// A step of a range merge.
    Merge(Box<MergeMessage>),
    /// A grant or a renewal of read leases, or the response to one.
    ReadLease(Box<ReadLeaseMessage>),
    /// Closed timestamps of the ranges without writes that one shard leads (docs/design/leases.md, 7.6).
    Closed(Box<ClosedMessage>),
}

/// Identifies one snapshot transfer in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotId {
    /// The sending store.
    pub from: StoreId,
    /// A counter of the sending store. The upper 32 bits count how many times that store has started.
    pub number: u64,
}

/// The header that precedes a snapshot's frames on the bulk connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotHeader {
    /// Identifies the transfer.
    pub id: SnapshotId,
    /// The descriptor at the snapshot's applied index. It determines the spans that the frames cover.
    pub descriptor: RangeDescriptor,
    /// The `MsgSnapshot` to pass to raft-rs once all frames are verified.
    pub envelope: Envelope,
}
