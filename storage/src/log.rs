//! The interface of the Raft log store (docs/design/durability.md, "Log").
//!
//! One log store holds the entries, hard state, lead support and split origin of every replica on a store, plus some
//! store-wide metadata. Both implementations, [`crate::raft_log`] and [`crate::log::memory`], guarantee the following:
//! - A [`LogBatch`] is atomic.
//! - When [`LogStore::write`] returns, the batch survives a power loss.
//!
//! Only the log writer thread calls `write`, one batch at a time. A write error is fatal and is never retried.

pub mod memory;
pub mod writer;

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{LogIndex, RangeId, ReplicaId, StoreId, Term, Timestamp};
use thiserror::Error;

/// The position of an entry in a Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct LogPos {
    /// The entry's index.
    pub index: LogIndex,
    /// The term in which the entry was proposed.
    pub term: Term,
}

/// Raft's persistent term, vote and commit index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HardState {
    /// The highest term that the replica has seen.
    pub term: Term,
    /// The replica that received this replica's vote in `term`, or 0 if it has not voted.
    pub vote: ReplicaId,
    /// A committed index. It may lag behind the true commit index.
    pub commit: LogIndex,
}

impl HardState {
    /// Asserts that a replica of `range` may replace this state with `next`.
    ///
    /// # Panics
    /// Panics if the term decreases or a vote changes within its term. Either would allow two leaders in one term.
    pub fn assert_precedes(self, range: RangeId, next: Self) {
        let Self { term, vote, .. } = self;
        assert!(next.term >= term, "{range}: the term decreases from {term} to {}", next.term);
        let may_vote = next.term > term || vote == ReplicaId(0);
        assert!(may_vote || next.vote == vote, "{range}: the vote in {term} changes from {vote} to {}", next.vote);
    }
}

/// A follower's durable commitment to the leader of `term`: it neither campaigns nor votes for another replica while
/// its store supports the leader's store in `epoch` (docs/design/leases.md, 3.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeadSupport {
    /// The leader's term.
    pub term: Term,
    /// The leader's replica id.
    pub leader_replica: ReplicaId,
    /// The leader's store.
    pub leader_store: StoreId,
    /// The store liveness epoch that the lead support depends on.
    pub epoch: u64,
}

/// Identifies the split that created a replica, so that recovery can wait for the parent to reapply an unflushed split.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SplitOrigin {
    /// The range that was split.
    pub parent: RangeId,
    /// This store's replica of the parent range.
    pub parent_replica: ReplicaId,
    /// The index of the split in the parent's log.
    pub at: LogIndex,
}

/// The metadata of one replica's log, available without reading entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogHead {
    /// The replica that owns the log. A range that returns to a store gets a new replica id.
    pub replica: ReplicaId,
    /// The split that created this replica. Cleared once that split is flushed in the KV engine.
    pub split_origin: Option<SplitOrigin>,
    /// Raft's term, vote and commit index.
    pub hard: HardState,
    /// The position of the last entry when `hard` was written. A log that ends before it has lost data.
    pub hard_last: LogPos,
    /// The last recorded lead support. It may have expired since.
    pub lead_support: Option<LeadSupport>,
    /// The truncation point. Entries at or below it were truncated or never existed here.
    pub trunc: LogPos,
    /// The position of the last entry, or `trunc` if the log is empty.
    pub last: LogPos,
}

impl LogHead {
    /// Returns whether the log contains no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.trunc.index == self.last.index
    }

    // Both log stores change a head through these methods, so the simulator runs the same assertions as a node.

    /// Returns the head after [`LogOp::Hard`].
    pub(crate) fn after_hard(self, range: RangeId, hard: HardState) -> Self {
        self.hard.assert_precedes(range, hard);
        let (commit, last) = (hard.commit, self.last.index);
        assert!(commit <= last, "{range}: commit index {commit} is after the end of the log at {last}");
        Self { hard, hard_last: self.last, ..self }
    }

    /// Returns the head after [`LogOp::Append`].
    ///
    /// # Errors
    /// The first entry would leave a gap, or is at or below the truncation point.
    pub(crate) fn after_append(self, range: RangeId, entries: &[LogEntry]) -> Result<Self, String> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(self) };
        let (first, trunc, end) = (first.pos.index, self.trunc.index, self.last.index);
        if first <= trunc || first > end.next() {
            return Err(format!("{range}: cannot append at {first} to a log that covers ({trunc}, {end}]"));
        }
        for pair in entries.windows(2) {
            let (previous, index) = (pair[0].pos.index, pair[1].pos.index);
            assert!(index == previous.next(), "{range}: appended entry {index} does not follow entry {previous}");
        }
        Ok(Self { last: last.pos, ..self })
    }

    /// Returns the head after [`LogOp::Truncate`].
    pub(crate) fn after_truncate(self, range: RangeId, through: LogPos) -> Self {
        let (index, trunc, last) = (through.index, self.trunc.index, self.last.index);
        assert!((trunc..=last).contains(&index), "{range}: truncation at {index} is outside the log ({trunc}, {last}]");
        Self { trunc: through, ..self }
    }

    /// Returns the head after [`LogOp::Reset`].
    pub(crate) fn after_reset(self, range: RangeId, at: LogPos, hard: HardState) -> Self {
        self.hard.assert_precedes(range, hard);
        let (index, trunc) = (at.index, self.trunc.index);
        assert!(index >= trunc, "{range}: a snapshot at {index} is below the truncation point {trunc}");
        Self { hard, hard_last: at, trunc: at, last: at, ..self }
    }
}

/// One Raft log entry, with the same fields as raft-rs's `Entry`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    /// The entry's index and term.
    pub pos: LogPos,
    /// raft-rs's `EntryType`: 0 for a normal entry, 1 for `ConfChange`, 2 for `ConfChangeV2`.
    pub kind: u8,
    /// The proposed command or configuration change.
    pub data: Bytes,
    /// The context that was proposed with the entry.
    pub context: Bytes,
}

/// The key of a store-wide metadata record in the log store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MetaKey {
    /// The store's identity: cluster id, store UUID and store id.
    Identity,
    /// The boot counter, which each start of the store increments.
    Boot,
    /// The store's HLC upper bound and support duration (docs/design/leases.md, 2.3).
    HlcUpperBound,
    /// The store liveness support that this store has granted to the given peer.
    Support(StoreId),
}

/// One operation of a [`LogBatch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogOp {
    /// Creates an empty log for a new replica, replacing any existing log of the range.
    Create {
        /// The replica's range.
        range: RangeId,
        /// The id of the new replica.
        replica: ReplicaId,
        /// Set if the replica is created by a split.
        split_origin: Option<SplitOrigin>,
        /// The position after which the log starts: the fixed initial position for the child of a split, or zero for an
        /// uninitialised replica.
        trunc: LogPos,
        /// The initial hard state. It keeps the term and vote of an uninitialised replica with the same id.
        hard: HardState,
    },
    /// Appends entries. Existing entries at or above the first new index are discarded first.
    Append {
        /// The range whose log is appended to.
        range: RangeId,
        /// The entries, with consecutive indexes.
        entries: Vec<LogEntry>,
    },
    /// Writes the hard state.
    Hard {
        /// The range whose hard state is written.
        range: RangeId,
        /// The new term, vote and commit index.
        hard: HardState,
    },
    /// Discards a prefix of the log. Allowed only after the effects of those entries are flushed in the KV engine.
    Truncate {
        /// The range whose log is truncated.
        range: RangeId,
        /// The position of the last entry to discard.
        through: LogPos,
    },
    /// Sets or clears the lead support.
    LeadSupport {
        /// The range whose lead support is written.
        range: RangeId,
        /// The new lead support, or `None` to clear it.
        lead_support: Option<LeadSupport>,
    },
    /// Empties the log after a Raft snapshot. The replica id, split origin and lead support are kept.
    Reset {
        /// The range whose log is reset.
        range: RangeId,
        /// The snapshot's position, after which the log restarts.
        at: LogPos,
        /// The new term, vote and commit index.
        hard: HardState,
    },
    /// Clears the split origin. Allowed only after the split is flushed in the KV engine.
    ClearSplitOrigin {
        /// The range that the split created.
        range: RangeId,
    },
    /// Removes a replica's log. Allowed only after the replica's tombstone is flushed in the KV engine.
    Remove {
        /// The range whose log is removed.
        range: RangeId,
    },
    /// Sets a store-wide metadata record.
    Meta {
        /// The record's key.
        key: MetaKey,
        /// The encoded record, starting with a version byte.
        value: Bytes,
    },
}

/// Operations that become durable atomically.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogBatch {
    /// The operations, in the order in which they take effect.
    pub ops: Vec<LogOp>,
}

/// The sequence number of a synced batch. It increases by one per batch and continues across restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Hash)]
pub struct LogSeq(pub u64);

/// An error from reading a range's log entries.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ReadLogError {
    /// The requested entries were truncated. Holds the first index after the truncation point.
    #[error("the Raft log is truncated and starts at {0}")]
    Truncated(LogIndex),
    /// The entries should exist but cannot be read. The replica must be quarantined.
    #[error("cannot read Raft log entries: {0}")]
    Damaged(String),
}

/// The log cannot be opened or written. The process must exit.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum LogFatal {
    /// An I/O operation, such as a write or an fsync, failed.
    #[error("Raft log I/O error: {0}")]
    Io(String),
    /// The disk is full.
    #[error("the disk that holds the Raft log is full")]
    DiskFull,
    /// The log's files are corrupt or incomplete.
    #[error("the Raft log is damaged: {0}")]
    Damaged(String),
}

/// The Raft log store of one store, shared by all of its threads. Writes are atomic and durable on return.
pub trait LogStore: Send + Sync + 'static {
    /// Writes and syncs a batch, and returns its sequence number. Only the log writer thread may call this.
    ///
    /// # Errors
    /// Any error is fatal, and the store must stop.
    fn write(&self, batch: &LogBatch) -> Result<LogSeq, LogFatal>;
    /// Returns the entries in [from, to), limited to `bytes_max` bytes but at least one entry. May read from disk.
    ///
    /// # Errors
    /// Fails if `from` has been truncated, or if the entries are missing or corrupt.
    fn entries(
        &self,
        range: RangeId,
        from: LogIndex,
        to: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, ReadLogError>;
    /// Returns the head of every log, sorted by range id.
    fn heads(&self) -> Vec<(RangeId, LogHead)>;
    /// Returns a store-wide metadata record, without reading from disk.
    fn meta(&self, key: MetaKey) -> Option<Bytes>;
    /// Returns all store-wide metadata records, sorted by key.
    fn metas(&self) -> Vec<(MetaKey, Bytes)>;
    /// Returns the sequence number of the last synced batch.
    fn seq(&self) -> LogSeq;
    /// Deletes obsolete log files, and returns the ranges whose old entries keep other files from being deleted. A
    /// background thread calls this periodically.
    ///
    /// # Errors
    /// Any error is fatal, and the store must stop. A log file that has gone missing is an error too.
    fn purge(&self) -> Result<Vec<RangeId>, LogFatal>;
    /// Deletes old log files that [`Self::purge`] would keep because the log is still small. Their live entries are
    /// copied first, which may briefly take as much space as the log has. Does nothing for a log without files.
    ///
    /// # Errors
    /// See [`Self::purge`].
    fn purge_early(&self) -> Result<(), LogFatal> {
        Ok(())
    }
    /// Reads what the next start would read of the log's files, which is everything but the contents of entries. `pace`
    /// gets the size of each file before it is read, and returns whether to go on.
    ///
    /// # Errors
    /// Describes the first damage. A concurrent write or purge can look like damage, but not twice in the same way.
    fn verify_files(&self, _pace: &mut dyn FnMut(usize) -> bool) -> Result<(), String> {
        Ok(())
    }
    /// Returns the log's size on disk in bytes.
    fn used_bytes(&self) -> u64;
}

/// The record stored under [`MetaKey::HlcUpperBound`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HlcUpperBound {
    /// An upper bound on every HLC timestamp that the store has ever exposed.
    pub bound: Timestamp,
    /// How long one grant of store liveness support lasts, as configured on this store.
    pub support_duration: Duration,
}
