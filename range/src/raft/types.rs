//! The inputs, outputs and errors of a Raft group.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::log::{LogEntry, LogHead, LogOp, LogPos, ReadLogError};
use flotilla_storage::state::LeaseState;
use flotilla_types::{LogIndex, RangeDescriptor, RangeId, ReplicaId, SafetySwitches, StoreId, Term};
use raft::eraftpb::ConfState;
use smallvec::SmallVec;
use thiserror::Error;

use crate::message::{Envelope, RaftHeartbeat, RaftHeartbeatResponse};

/// Reads log entries that are not in the group's entry cache.
pub trait LogRead: Send + Sync {
    /// Returns the entries in `[from, to)`, all of which are durable. Returns fewer only to stay within `bytes_max`,
    /// and always at least one.
    ///
    /// # Errors
    /// The entries were truncated or cannot be read.
    fn entries(
        &self,
        range: RangeId,
        from: LogIndex,
        to: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, ReadLogError>;
}

/// Settings that are shared by all Raft groups of a store.
#[derive(Debug, Clone)]
pub struct GroupConfig {
    /// How often a leader ticks raft-rs and sends heartbeats.
    pub heartbeat_interval: Duration,
    /// The base election timeout of a replica without lead support. It is the longest support of store liveness.
    pub election_timeout: Duration,
    /// The maximum offset between the clocks of two stores.
    pub max_offset: Duration,
    /// How much later each voter campaigns than the voter ranked before it. The first voter does not wait, so
    /// this delays a failover only if that voter cannot win.
    pub rank_delay: Duration,
    /// Seeds the jitter of election delays, together with the range and replica ids.
    pub seed: u64,
    /// The protections that a test has turned off.
    pub safety: SafetySwitches,
    /// Maximum bytes of the unreplicated locks of all ranges of a store. Further locks are replicated.
    pub store_lock_bytes_max: usize,
    /// The bytes that those locks occupy. Clones of this configuration share the counter.
    pub store_lock_bytes: Arc<AtomicUsize>,
    /// Maximum bytes of the changes that a store queues for the watches of all gateways.
    pub store_feed_bytes_max: usize,
    /// Maximum bytes with which a store tracks the intents of all watched ranges.
    pub store_intent_bytes_max: usize,
    /// The bytes that it uses for that. Clones of this configuration share the counter.
    pub store_intent_bytes: Arc<AtomicUsize>,
    /// The number of adjacent deleted keys from which a leader remembers their span. A scan jumps over it with a new
    /// iterator, which costs about as much as stepping over the default number of keys.
    pub deleted_keys_min: u64,
    /// Maximum number of spans in which the leader of a watched range tracks one transaction's intents. At least two.
    pub intent_spans_max: usize,
    /// Size in bytes of the largest message that is accepted. Must exceed any append that a leader sends.
    pub message_bytes_max: usize,
    /// Maximum bytes of entries in one append, unless it has a single entry.
    pub append_bytes_max: u64,
    /// Maximum number of appends in flight to one follower.
    pub inflight_max: usize,
    /// Maximum bytes of committed entries in one ready.
    pub committed_bytes_max: u64,
    /// Maximum bytes of uncommitted proposals on a leader.
    pub uncommitted_bytes_max: u64,
    /// Maximum bytes of entries that a leader caches for lagging followers.
    pub cache_bytes_max: usize,
    /// Maximum bytes of entries that all groups of a store cache together.
    pub store_cache_bytes_max: usize,
}

impl Default for GroupConfig {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(500),
            election_timeout: Duration::from_millis(2500),
            max_offset: Duration::from_millis(250),
            rank_delay: Duration::from_millis(300),
            seed: 0,
            safety: SafetySwitches::default(),
            store_lock_bytes_max: 64 << 20,
            store_feed_bytes_max: 64 << 20,
            store_lock_bytes: Arc::default(),
            store_intent_bytes_max: 32 << 20,
            store_intent_bytes: Arc::default(),
            deleted_keys_min: 16,
            intent_spans_max: 32,
            // Fits the largest command (a 16 MiB request) in one entry, with a margin for its batch and envelope.
            message_bytes_max: 48 << 20,
            append_bytes_max: 512 << 10,
            inflight_max: 128,
            committed_bytes_max: 4 << 20,
            uncommitted_bytes_max: 32 << 20,
            cache_bytes_max: 4 << 20,
            store_cache_bytes_max: 256 << 20,
        }
    }
}

/// The durable state from which a group starts.
pub struct GroupBoot<'a> {
    /// The range.
    pub range: RangeId,
    /// This replica.
    pub me: ReplicaId,
    /// This replica's store.
    pub store: StoreId,
    /// The applied descriptor, or `None` for an uninitialised replica, which can only vote and receive a snapshot.
    pub descriptor: Option<&'a RangeDescriptor>,
    /// The applied successor list.
    pub successors: &'a [StoreId],
    /// The metadata of the replica's Raft log.
    pub head: LogHead,
    /// The last entry applied to the engine, or the zero position if the replica is uninitialised.
    pub applied: LogPos,
    /// The applied lease.
    pub lease: LeaseState,
    /// An index that is known to be committed: that of the latest split of this range for which a child's log still has
    /// a `SplitOrigin` (docs/design/durability.md, "Splits").
    pub commit_at_least: LogIndex,
    /// The monotonic time of the start.
    pub mono: Duration,
}

/// The reason why a replica is quarantined. It then neither votes nor serves, and waits to be replaced by a replica
/// with a new id.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum QuarantineReason {
    /// The Raft log and the applied state contradict each other.
    #[error("the Raft log contradicts the applied state: {0}")]
    Contradiction(String),
    /// The log has lost entries that this replica acknowledged.
    #[error("acknowledged entries were lost: the leader's commit index is {commit}, but the log ends at {last}")]
    LostTail {
        /// The heartbeat's commit index.
        commit: LogIndex,
        /// The last index of the local log.
        last: LogIndex,
    },
    /// The replica's state is inconsistent, or an entry cannot be applied.
    #[error("the replica's data is damaged: {0}")]
    Damaged(String),
    /// The replica was removed from the range.
    #[error("the replica was removed from its range")]
    Removed,
    /// raft-rs panicked, so its in-memory state cannot be trusted.
    #[error("raft-rs panicked: {0}")]
    Panic(String),
}

/// The reason why a group rejected a proposal. Nothing was appended to the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ProposeError {
    /// This replica is not the leader.
    #[error("this replica is not the leader")]
    NotLeader,
    /// The leader has not applied its `LeaseStart`, or is ending its term.
    #[error("the lease is not usable")]
    NotUsable,
    /// The limit on uncommitted bytes is reached, or a leadership transfer is in progress.
    #[error("too many proposals are in flight")]
    Full,
    /// Another configuration change is in progress.
    #[error("a configuration change is pending")]
    PendingConf,
    /// The change would remove or demote the leader, or is invalid for the current configuration.
    #[error("the configuration change is invalid or would remove the leader")]
    BadConf,
    /// A quorum of the current configuration does not yet support the whole lease (docs/design/leases.md, 5.5).
    #[error("a quorum does not yet support the whole lease")]
    Unsupported,
    /// The transferee is not a live voter with a nearly complete log (docs/design/leases.md, 5.3).
    #[error("the transferee is not a live, caught-up voter")]
    IneligibleTransferee,
    /// The lease cannot end before the read leases that rest on it (docs/design/read-leases.md, R6).
    #[error("read leases are being revoked")]
    RevokingReadLeases,
    /// The replica is quarantined.
    #[error("the replica is quarantined")]
    Quarantined,
}

/// The leader's next step once its `EndLease` is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterEnd {
    /// Transfer leadership to this replica. If it does not take over in time, campaign for the next term
    /// (docs/design/leases.md, 5.3).
    Transfer(ReplicaId),
    /// Campaign for the next term (docs/design/leases.md, 5.4).
    SelfTransfer,
}

/// A replica's Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Role {
    /// A follower, which may not know a leader.
    #[default]
    Follower,
    /// A candidate or pre-candidate.
    Candidate,
    /// The leader.
    Leader,
}

/// A replica's role, term and leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RoleState {
    /// The role.
    pub role: Role,
    /// The current term.
    pub term: Term,
    /// The leader, if one is known.
    pub leader: Option<ReplicaId>,
}

/// A snapshot that raft-rs has accepted and that must be installed. See [`GroupReady::snapshot`].
#[derive(Debug, Clone, PartialEq)]
pub struct SnapshotIn {
    /// The position of the last entry that the snapshot includes.
    pub pos: LogPos,
    /// The configuration at that position.
    pub conf: ConfState,
    /// The data field of the raft-rs snapshot. The range's data travels separately, in frames.
    pub data: Bytes,
}

/// Messages that may be sent now, each with its destination store.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Outbox {
    /// Messages for the Raft connection.
    pub messages: SmallVec<(StoreId, Envelope), 2>,
    /// Heartbeats, to be coalesced per store (docs/design/leases.md, 7.1). The raftstore fills in `sleep_at` and
    /// `keep_from`.
    pub heartbeats: Vec<(StoreId, RaftHeartbeat)>,
    /// Heartbeat responses, to be coalesced per store. The raftstore fills in `checksum` and `asleep`.
    pub heartbeat_responses: Vec<(StoreId, RaftHeartbeatResponse)>,
    /// Replicas that need a snapshot. Build it from the applied state with `Group::snapshot_envelope`, and call
    /// `Group::report_snapshot` whatever the outcome.
    pub wants_snapshot: Vec<(ReplicaId, StoreId)>,
}

impl Outbox {
    /// Returns whether there is nothing to send.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
            && self.heartbeats.is_empty()
            && self.heartbeat_responses.is_empty()
            && self.wants_snapshot.is_empty()
    }

    pub(crate) fn append(&mut self, mut other: Self) {
        self.messages.append(&mut other.messages);
        self.heartbeats.append(&mut other.heartbeats);
        self.heartbeat_responses.append(&mut other.heartbeat_responses);
        self.wants_snapshot.append(&mut other.wants_snapshot);
    }
}

/// The output of a group. The raftstore must carry it out in the order of the fields.
#[derive(Debug, Default)]
pub struct GroupReady {
    /// The number to pass to `Group::persisted` once `log_ops` are durable, or `None` if no such call is needed.
    pub number: Option<u64>,
    /// The operations to write to the log, in one batch.
    pub log_ops: SmallVec<LogOp, 1>,
    /// Messages to send immediately.
    pub sends: Outbox,
    /// Append responses to send as soon as `log_ops` are durable, without another call into the group.
    pub acks: SmallVec<(StoreId, Envelope), 2>,
    /// Stores to which a `PeerMessage::Release` for the given term must be sent (docs/design/leases.md, 5.2).
    pub releases: Vec<(StoreId, Term)>,
    /// Entries to apply, in order. Call `Group::apply_conf_change` for each configuration change, and
    /// `Group::advance_applied` at the end.
    pub committed: Vec<LogEntry>,
    /// A snapshot to install after `log_ops` are submitted. The group produces no further ready until `Group::restored`
    /// is called. Never set together with `committed`.
    pub snapshot: Option<SnapshotIn>,
    /// Confirmed ReadIndex rounds, as (id, index). Their reads may be served once that index is applied
    /// (docs/design/leases.md, 6.3).
    pub reads: Vec<(u64, LogIndex)>,
    /// The new role, term and leader, if any of them changed.
    pub role: Option<RoleState>,
    /// Whether a peer is stranded at a higher term. The caller should then end the lease with `AfterEnd::SelfTransfer`
    /// (docs/design/leases.md, 5.4).
    pub wants_catch_up: bool,
}

impl GroupReady {
    /// Returns whether there is nothing to do.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.number.is_none()
            && self.log_ops.is_empty()
            && self.sends.is_empty()
            && self.releases.is_empty()
            && self.committed.is_empty()
            && self.snapshot.is_none()
            && self.reads.is_empty()
            && self.role.is_none()
            && !self.wants_catch_up
    }
}

/// The leader's view of another replica's replication progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    /// The replica.
    pub replica: ReplicaId,
    /// The last index that the replica is known to have.
    pub matched: LogIndex,
    /// Whether the replica is waiting for a snapshot.
    pub in_snapshot: bool,
}

/// A shared handle for reading the Raft log.
pub type Reader = Arc<dyn LogRead>;
