//! Errors that a range returns to the gateway.

use std::borrow::Cow;
use std::time::Duration;

use thiserror::Error;

use crate::{Key, KeySpan, RangeDescriptor, RangeId, StoreId, Term, Timestamp, TxnRejection};

/// The error response to a [`RangeRequest`](crate::RangeRequest).
///
/// Except for [`Self::Ambiguous`], an error guarantees that this attempt had no effect and never will.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RangeError {
    /// This replica does not hold the lease. The router retries at another replica.
    #[error("not the leaseholder of {range}{}", .leader.map(|s| format!("; the leader is on {s}")).unwrap_or_default())]
    NotLeaseholder {
        /// The range that was addressed.
        range: RangeId,
        /// The store of the current leader, if this replica knows it.
        leader: Option<StoreId>,
        /// The highest term known to this replica. Lets the router ignore stale leader hints.
        term: Term,
    },
    /// The range has read leases, but this replica does not lead it and cannot serve the read: it is not a holder, its
    /// lease has expired, or a write blocks the keys. The router retries at the leader, or at a nearer holder.
    #[error("no read lease of {range} covers the read")]
    NoReadLease {
        /// The range that was addressed.
        range: RangeId,
        /// The store of the current leader, if this replica knows it.
        leader: Option<StoreId>,
        /// The highest term known to this replica.
        term: Term,
        /// The stores that are named as holders, in ascending order.
        holders: Vec<StoreId>,
    },
    /// This store has no replica of the range.
    #[error("{range} has no replica on {store}")]
    RangeNotFound {
        /// The range that was addressed.
        range: RangeId,
        /// The store that received the request.
        store: StoreId,
    },
    /// The range does not own all the requested keys, usually because it has split.
    #[error("{range} does not contain all of {span}")]
    RangeMismatch {
        /// The range that was addressed.
        range: RangeId,
        /// The requested keys.
        span: KeySpan,
        /// Descriptors known to this store that overlap `span`. The router uses them to update its cache.
        known: Vec<RangeDescriptor>,
    },
    /// The range has no quorum, or its proposals are not committing. An immediate retry will not help.
    #[error("{range} is unavailable: {reason}")]
    RangeUnavailable {
        /// The unavailable range.
        range: RangeId,
        /// The cause, for display.
        reason: String,
    },
    /// The store is temporarily not serving: it has just started, its clock is not trusted, or it is stalled.
    #[error("{store} is not serving: {reason}")]
    StoreNotServing {
        /// The store that received the request.
        store: StoreId,
        /// The cause, for display.
        reason: String,
    },
    /// A bounded queue is full. The caller should back off and retry.
    #[error("too many requests in {queue}; try again in {retry_after:?}")]
    Overloaded {
        /// The name of the full queue, for display.
        queue: Cow<'static, str>,
        /// How long the caller should wait before it retries.
        retry_after: Duration,
    },
    /// The range cannot run an admin command in its current state. The caller should retry shortly.
    #[error("{range} is not ready: {reason}")]
    NotReady {
        /// The range that was addressed.
        range: RangeId,
        /// What the command waits for, for display.
        reason: Cow<'static, str>,
    },
    /// The range depends on a disk that is nearly full. Reads still succeed.
    #[error("the disk of {store} is nearly full")]
    DiskFull {
        /// The store whose disk is nearly full.
        store: StoreId,
        /// Whether the write adds no data, and was rejected only because it exceeds its account's quota.
        over_quota: bool,
    },
    /// The read found a version in its uncertainty interval: above the read timestamp, but possibly acknowledged before
    /// the read began.
    #[error("the read at {read} found a version of {key} at {existing}, within its uncertainty interval")]
    Uncertain {
        /// The key of the uncertain version.
        key: Key,
        /// The read timestamp.
        read: Timestamp,
        /// The timestamp of the version. The read must restart at or above it.
        existing: Timestamp,
    },
    /// The read timestamp, or the issue time of a write's request id, is ahead of the local clock by more than the
    /// maximum clock offset.
    #[error("the timestamp {timestamp} is in the future")]
    FutureTimestamp {
        /// The rejected timestamp.
        timestamp: Timestamp,
    },
    /// The requested timestamp is too old: versions visible at it may have been garbage-collected.
    #[error("cannot read at {timestamp}: the timestamp must be above the GC threshold {threshold}")]
    BelowGcThreshold {
        /// The requested timestamp.
        timestamp: Timestamp,
        /// The range's GC threshold. Only timestamps above it can be read.
        threshold: Timestamp,
    },
    /// An admin command carries a stale generation: the range has changed, possibly through an earlier attempt of the
    /// same command.
    #[error("the command is based on a stale descriptor of {}", .current.range)]
    GenerationMismatch {
        /// The range's current descriptor.
        current: Box<RangeDescriptor>,
    },
    /// The deadline expired before the command was proposed, so the command had no effect.
    #[error("the deadline expired before {range} executed the request; it had no effect")]
    DeadlineExceeded {
        /// The range that was addressed.
        range: RangeId,
    },
    /// The command was proposed to Raft, and this replica does not know whether it will be applied.
    #[error("the outcome is unknown: {reason}")]
    Ambiguous {
        /// Why the outcome is unknown, for display.
        reason: String,
    },
    /// The request id is so old that the range can no longer determine whether an earlier attempt was applied.
    #[error("request id is too old: {range} cannot deduplicate requests issued before {floor}")]
    TooOld {
        /// The range that was addressed.
        range: RangeId,
        /// Requests issued before this time cannot be deduplicated.
        floor: Timestamp,
    },
    /// A consistency check found that the replicas differ and that no majority of them agrees.
    #[error("the replicas of {range} have diverged; an administrator must intervene")]
    Diverged {
        /// The diverged range.
        range: RangeId,
    },
    /// The request needs data that the leader cannot read, and no other voter is intact. A retry will fail too.
    #[error("{range} has no intact copy of the data: on {store}, {cause}")]
    DataLoss {
        /// The damaged range.
        range: RangeId,
        /// The store that received the request.
        store: StoreId,
        /// The read error, for display.
        cause: String,
    },
    /// The range is offline, because a restore job is loading or clearing it.
    #[error("{range} is offline for restore job {job}")]
    Offline {
        /// The offline range.
        range: RangeId,
        /// The id of the restore job.
        job: u64,
    },
    /// The range rejects writes, because the cluster was demoted in favour of its standby.
    #[error("the range is read-only for job {job}")]
    ReadOnly {
        /// The id of the job that has demoted the cluster.
        job: u64,
    },
    /// A transactional operation was rejected. The transaction coordinator handles this error.
    #[error(transparent)]
    Txn(#[from] TxnRejection),
    /// The request is invalid. A retry will fail in the same way.
    #[error("{message}")]
    Invalid {
        /// A description of the problem and how to correct it.
        message: String,
    },
}

impl RangeError {
    /// The queue of an `Overloaded` error while the engine is close to a write stall.
    pub const ENGINE_QUEUE: &str = "the engine's flushes and compactions";
    /// The queue of an `Overloaded` error while writes outrun the splits of their range.
    pub const SPLIT_QUEUE: &str = "the range's writes (it is far above the size limit and waits to be split)";
    /// The `queue` of `Overloaded` while the reserve for the requests of open transactions is in use.
    pub const COMMIT_QUEUE: &str = "this user's share of the memory for commits";
    /// The `queue` of `Overloaded` for a request, a result or a wait for a lock that a process has no memory for.
    pub const MEMORY_QUEUE: &str = "this user's share of --memory";
    /// The reason of a `NotReady` error while two ranges cannot reach the GC threshold that their merge requires.
    pub const THRESHOLDS_DIFFER: &str = "both ranges need the same GC threshold, which an old lock, a protected \
                                         timestamp, or a restore or recovery within gc.ttl can delay";
}
