//! The errors that the router and the transaction coordinator return.

use std::borrow::Cow;
use std::time::Duration;

use flotilla_types::budget::Exhausted;
use flotilla_types::{
    AbortCause, ClockError, Fence, Key, KeySpan, LockedBy, RangeDescriptor, RangeId, RequestId, StoreId, Timestamp,
    TxnId, keys,
};
use thiserror::Error;

use crate::TxnHandle;

/// The reason a transaction must be restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryReason {
    /// The commit timestamp is above the read timestamp, and a key that the transaction read was written in between.
    RefreshFailed,
    /// The transaction repeatedly found versions within its uncertainty interval.
    Uncertain,
    /// A key that the transaction locks or writes has a version above its read timestamp.
    WriteTooOld,
    /// Readers repeatedly pushed the transaction's commit timestamp.
    Pushed,
    /// The response to one of the transaction's operations was lost.
    ResponseLost,
    /// The caller dropped the future of a write or a locking read before it had finished.
    Interrupted,
    /// A lock that the transaction relies on was lost when the leader of its range failed.
    LocksLost,
}

impl RetryReason {
    /// Returns the value of the `reason` label in metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::RefreshFailed => "refresh_failed",
            Self::Uncertain => "uncertain",
            Self::WriteTooOld => "write_too_old",
            Self::Pushed => "pushed",
            Self::ResponseLost => "response_lost",
            Self::Interrupted => "interrupted",
            Self::LocksLost => "locks_lost",
        }
    }
}

/// Rejects an empty span.
pub(crate) fn not_empty(span: &KeySpan) -> Result<(), KvError> {
    if span.start < span.end {
        return Ok(());
    }
    Err(KvError::Invalid { message: format!("the span {span} is empty: its end must be greater than its start") })
}

fn describe_fenced(Fence { key, token }: &Fence) -> String {
    match keys::lock_name(key) {
        Some(name) => format!("lock '{name}' is not held with the fencing token {token}: acquire the lock again"),
        None => format!("{key} has changed since {token}"),
    }
}

/// A failed request.
///
/// Except after `Ambiguous` and `CommitUnknown`, the request had no effect and never will. For calls that take several
/// steps, such as [`crate::Router::delete_range`], this applies only to the step that failed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum KvError {
    /// The request may or may not take effect. A retry with the same request id is safe and applies it at most once.
    #[error("the outcome is unknown: {message}")]
    Ambiguous {
        /// The reason the outcome is unknown.
        message: String,
    },
    /// No replica could serve the request, because the range has no quorum or is unreachable. Retry later.
    #[error("unavailable: {message}")]
    Unavailable {
        /// The range, if the lookup succeeded.
        range: Option<RangeId>,
        /// The failure of the last attempt.
        message: String,
    },
    /// The deadline passed before the request took effect.
    #[error("the deadline passed and the request had no effect: {message}")]
    DeadlineExceeded {
        /// A description of the step that ran out of time.
        message: String,
    },
    /// A queue stayed full over several attempts. Retry later.
    #[error("overloaded: too many requests in {queue}; try again in {retry_after:?}")]
    Overloaded {
        /// The name of the queue.
        queue: Cow<'static, str>,
        /// The suggested delay before a retry.
        retry_after: Duration,
    },
    /// The range cannot run an admin command in its current state. Retry later.
    #[error("{range} is not ready: {reason}")]
    NotReady {
        /// The affected range.
        range: RangeId,
        /// What the command waits for.
        reason: Cow<'static, str>,
    },
    /// The request is invalid, and a retry would fail too.
    #[error("{message}")]
    Invalid {
        /// A description of the problem and how to fix it.
        message: String,
    },
    /// A write that must lie within one range spans several.
    #[error("the batch crosses the range boundary at {boundary}, but this operation must stay within one range")]
    CrossesRanges {
        /// The start key of the next range.
        boundary: Key,
    },
    /// A store's disk is nearly full. Reads still work.
    #[error("the disk of {store} is nearly full{}", disk_full_remedy(*.over_quota))]
    DiskFull {
        /// The affected store.
        store: StoreId,
        /// Whether the write adds no data, and was rejected only because it exceeds its user's quota.
        over_quota: bool,
    },
    /// The read timestamp, or the issue time of a write's request id, is ahead of the cluster's clocks.
    #[error("the timestamp {timestamp} is in the future")]
    FutureTimestamp {
        /// The rejected timestamp.
        timestamp: Timestamp,
    },
    /// The read timestamp is at or below the range's GC threshold.
    #[error("cannot read at {timestamp}: the timestamp must be above the GC threshold {threshold}")]
    BelowGcThreshold {
        /// The rejected timestamp.
        timestamp: Timestamp,
        /// The GC threshold. Only timestamps above it can be read.
        threshold: Timestamp,
    },
    /// A restore or a recovery from a lost quorum has replaced some of the watched keys since the watch's cursor.
    #[error(
        "a restore or a recovery has replaced the watched data at {at}, after the cursor {cursor}: discard what was \
         derived from the changes, read the data again, and watch from the timestamp of that read"
    )]
    HistoryReset {
        /// The timestamp up to which the watch is complete.
        cursor: Timestamp,
        /// The lowest timestamp from which the keys can be watched.
        at: Timestamp,
    },
    /// The range's descriptor kept changing while an admin command was retried.
    #[error("the descriptor of {} changed concurrently: try again", .current.range)]
    GenerationMismatch {
        /// The current descriptor.
        current: Box<RangeDescriptor>,
    },
    /// The range's replicas are inconsistent, and no majority of them agrees.
    #[error("the replicas of {range} have diverged and no majority agrees: an operator must intervene")]
    Diverged {
        /// The affected range.
        range: RangeId,
    },
    /// The request needs data that no replica can read. A retry will fail in the same way.
    #[error("{range} has no intact copy of the data: on {store}, {cause}; restore the data from a backup")]
    DataLoss {
        /// The damaged range.
        range: RangeId,
        /// The store of its leader.
        store: StoreId,
        /// The read error.
        cause: String,
    },
    /// A restore job has taken the range offline. Retry when the job has ended.
    #[error("{range} is offline for restore job {job}: try again when the job has ended; see `flotilla jobs ls`")]
    Offline {
        /// The affected range.
        range: RangeId,
        /// The id of the restore job.
        job: u64,
    },
    /// The cluster was demoted in favour of its standby, and rejects writes.
    #[error("the cluster is read-only, because job {job} has demoted it: connect to the cluster that was its standby")]
    ReadOnly {
        /// The id of the job.
        job: u64,
    },
    /// The transaction cannot continue, usually because of a conflict. It has no effects and should be restarted.
    #[error("the transaction must be retried: {message}")]
    RetryTxn {
        /// The category of the failure.
        reason: RetryReason,
        /// A description of the failure.
        message: String,
        /// The conflicting key, if there is one.
        key: Option<Key>,
        /// The conflicting transaction, if known.
        other: Option<TxnId>,
    },
    /// The transaction was aborted by a conflicting one or because its heartbeats expired. It should be restarted.
    #[error("the transaction was aborted: {message}")]
    TxnAborted {
        /// The reason for the abort.
        message: String,
        /// The transaction that aborted this one, if known.
        other: Option<TxnId>,
        /// Why it was aborted, if known.
        cause: Option<AbortCause>,
    },
    /// Another transaction holds a conflicting lock, and the wait policy or the deadline ended the wait.
    #[error("{} is locked by transaction {}", .0.key, .0.holder)]
    Locked(LockedBy),
    /// A wait of [`crate::Txn::lock_rows`] or [`crate::Txn::lock_absent`] was cancelled to break a deadlock. The
    /// transaction is usable and keeps its locks, so the others wait until the caller releases them.
    #[error("deadlock while waiting for {}, which is locked by transaction {}", .0.key, .0.holder)]
    Deadlock(LockedBy),
    /// A fence of the write or transaction no longer holds. A retry would fail too.
    #[error("{}", describe_fenced(.0))]
    Fenced(Fence),
    /// A write required that its key does not exist, but it does.
    #[error("{key} already exists")]
    KeyExists {
        /// The key that exists.
        key: Key,
    },
    /// The rows of a batched read exceed its size limit.
    #[error("the keys and values found exceed the limit of {max} bytes: read fewer keys at a time")]
    ResultTooLarge {
        /// The limit, in bytes.
        max: u64,
    },
    /// An earlier attempt with the same request id has already committed, under another transaction id.
    #[error("an earlier attempt of this request committed at {at}")]
    AlreadyCommitted {
        /// The commit timestamp.
        at: Timestamp,
        /// For a conditional transaction, whether its comparisons succeeded, if known.
        succeeded: Option<bool>,
    },
    /// An earlier operation of the transaction failed, so it can only be rolled back.
    #[error("an earlier operation failed: roll back the transaction, or roll back to a savepoint")]
    TxnFailed,
    /// The transaction exceeded its limit on locks or written bytes.
    #[error("the transaction is too large: {message}")]
    TxnTooLarge {
        /// The exceeded limit and the flag that controls it.
        message: String,
    },
    /// The gateway has no memory for more locks of this user's transactions.
    #[error("the node has no memory for the transaction's locks, because {cause}: lock fewer keys, or retry later")]
    OutOfMemory {
        /// The limit that was reached.
        cause: Exhausted,
    },
    /// The transaction exceeded the maximum age and has no effects.
    #[error(
        "the transaction is older than {max:?} and was rolled back: shorten it, or raise --txn-age-max \
         (which is capped at half of the setting gc.ttl)"
    )]
    TxnTooOld {
        /// The maximum age.
        max: Duration,
    },
    /// The commit may or may not have succeeded. Pass the handle to [`crate::Router::outcome`] to find out.
    #[error("the commit outcome of transaction {} is unknown: {message}", .handle.id)]
    CommitUnknown {
        /// Identifies the transaction's record.
        handle: Box<TxnHandle>,
        /// The reason the outcome is unknown.
        message: String,
    },
    /// The cluster has reached its limit on protected timestamps.
    #[error("too many protected timestamps ({count}): release some, or wait until they expire")]
    TooManyProtections {
        /// The number of existing protections.
        count: usize,
    },
    /// No protection has this id.
    #[error("protection {id} does not exist: it may have been released or have expired")]
    NoSuchProtection {
        /// The requested id.
        id: RequestId,
    },
    /// No range has this id.
    #[error("range {range} does not exist")]
    NoSuchRange {
        /// The requested id.
        range: RangeId,
    },
    /// This node's clock is temporarily unavailable.
    #[error("this node's clock is temporarily unavailable: {0}")]
    Clock(#[from] ClockError),
}

const fn disk_full_remedy(over_quota: bool) -> &'static str {
    if over_quota {
        ", and this user's quota for deletes and keepalives is used up: lower the setting gc.ttl and retry later, or \
         add disk space"
    } else {
        ", so no data can be added: add disk space or nodes, or drop or delete data and lower the setting gc.ttl"
    }
}
