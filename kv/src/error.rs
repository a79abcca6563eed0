//! The errors that the router and the transaction coordinator return.

use std::borrow::Cow;
use std::time::Duration;

use flotilla_types::{
    ClockError, Key, KeySpan, LockedBy, RangeDescriptor, RangeId, RequestId, StoreId, Timestamp, TxnId,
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
    AnswerLost,
    /// A pipelined write was acknowledged but never applied.
    WriteLost,
}

impl RetryReason {
    /// Returns the value of the `reason` label in metrics.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::RefreshFailed => "refresh_failed",
            Self::Uncertain => "uncertain",
            Self::WriteTooOld => "write_too_old",
            Self::Pushed => "pushed",
            Self::AnswerLost => "answer_lost",
            Self::WriteLost => "write_lost",
        }
    }
}

/// Rejects an empty span.
pub(crate) fn not_empty(span: &KeySpan) -> Result<(), KvError> {
    if span.start < span.end {
        return Ok(());
    }
    Err(KvError::Invalid { what: format!("{span} is empty: its end must lie above its start") })
}

/// A failed request.
///
/// Except after `Ambiguous` and `CommitUnknown`, the request had no effect and never will. For
/// [`crate::Router::delete_range`], which is not atomic, this applies only to the piece that failed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum KvError {
    /// The request may or may not take effect. A retry with the same request id is safe and applies it at most once.
    #[error("the outcome is unknown: {why}")]
    Ambiguous {
        /// The reason the outcome is unknown.
        why: String,
    },
    /// No replica could serve the request, because the range has no quorum or is unreachable. Retry later.
    #[error("unavailable: {why}")]
    Unavailable {
        /// The range, if the lookup succeeded.
        range: Option<RangeId>,
        /// The failure of the last attempt.
        why: String,
    },
    /// The deadline passed before the request took effect.
    #[error("the deadline passed and nothing was done: {why}")]
    DeadlineExceeded {
        /// A description of the step that ran out of time.
        why: String,
    },
    /// A queue stayed full over several attempts. Retry later.
    #[error("overloaded: too many requests in {queue}; try again in {retry_after:?}")]
    Overloaded {
        /// The name of the queue.
        queue: Cow<'static, str>,
        /// The suggested delay before a retry.
        retry_after: Duration,
    },
    /// The request is invalid, and a retry would fail too.
    #[error("{what}")]
    Invalid {
        /// A description of the problem and how to fix it.
        what: String,
    },
    /// A write that must lie within one range spans several.
    #[error(
        "the batch has keys on both sides of {boundary}, where one range ends and another begins: a batch is atomic only \
         within one range"
    )]
    CrossesRanges {
        /// The start key of the next range.
        boundary: Key,
    },
    /// A store's disk is nearly full. Reads and deletions still work.
    #[error("the disk of {store} is nearly full: delete data or add disk; reads and deletes still work")]
    DiskFull {
        /// The affected store.
        store: StoreId,
    },
    /// The read timestamp, or the issue time of a write's request id, is ahead of the cluster's clocks.
    #[error("the timestamp {timestamp} lies in the future")]
    FutureTimestamp {
        /// The rejected timestamp.
        timestamp: Timestamp,
    },
    /// The read timestamp is at or below the range's GC threshold.
    #[error("versions at {timestamp} were already collected; the oldest readable timestamp is {threshold}")]
    BelowGcThreshold {
        /// The rejected timestamp.
        timestamp: Timestamp,
        /// The GC threshold. Only timestamps above it can be read.
        threshold: Timestamp,
    },
    /// The range's descriptor kept changing while an admin command was retried.
    #[error("{} changed meanwhile", .current.range)]
    GenerationMismatch {
        /// The current descriptor.
        current: Box<RangeDescriptor>,
    },
    /// The range's replicas are inconsistent, and no majority of them agrees.
    #[error("the replicas of {range} have diverged; a person must decide")]
    Diverged {
        /// The affected range.
        range: RangeId,
    },
    /// The transaction cannot continue, usually because of a conflict. It has no effects and should be restarted.
    #[error("the transaction must be tried again: {why}")]
    RetryTxn {
        /// The category of the failure.
        reason: RetryReason,
        /// A description of the failure.
        why: String,
        /// The conflicting key, if there is one.
        key: Option<Key>,
        /// The conflicting transaction, if known.
        other: Option<TxnId>,
    },
    /// The transaction was aborted by a conflicting one or because its heartbeats expired. It should be restarted.
    #[error("the transaction was aborted: {why}")]
    TxnAborted {
        /// The reason for the abort.
        why: String,
        /// The transaction that aborted this one, if known.
        other: Option<TxnId>,
    },
    /// Another transaction holds a conflicting lock, and the wait policy or the deadline ended the wait.
    #[error("{} is locked by transaction {}", .0.key, .0.holder)]
    Locked(LockedBy),
    /// Another transaction has already committed the same logical request.
    #[error("it was done already, at {at}")]
    AlreadyCommitted {
        /// The commit timestamp.
        at: Timestamp,
        /// For a conditional transaction, whether its comparisons succeeded, if known.
        held: Option<bool>,
    },
    /// An earlier operation of the transaction failed, so it can only be rolled back.
    #[error("an earlier step of the transaction failed: roll back, to a savepoint or wholly")]
    TxnFailed,
    /// The transaction exceeded its limit on locks or written bytes.
    #[error("the transaction is too large: {what}")]
    TxnTooLarge {
        /// The exceeded limit and the flag that controls it.
        what: String,
    },
    /// The transaction exceeded the maximum age and has no effects.
    #[error(
        "the transaction is older than {max:?} and was rolled back: make it shorter, or raise --txn-age-max (which counts up to \
         half of --gc-ttl)"
    )]
    TxnTooOld {
        /// The maximum age.
        max: Duration,
    },
    /// The commit may or may not have succeeded. Pass the handle to [`crate::Router::outcome`] to find out.
    #[error("whether transaction {} was committed is not known: {why}", .handle.id)]
    CommitUnknown {
        /// Identifies the transaction's record.
        handle: Box<TxnHandle>,
        /// The reason the outcome is unknown.
        why: String,
    },
    /// The cluster has reached its limit on protected timestamps.
    #[error("{there} timestamps are protected, and there is no room for more: release some, or wait until they expire")]
    TooManyProtections {
        /// The number of existing protections.
        there: usize,
    },
    /// No protection has this id.
    #[error("there is no protection {id}: it was released, or has expired")]
    NoSuchProtection {
        /// The requested id.
        id: RequestId,
    },
    /// No range has this id.
    #[error("there is no range {range}")]
    NoSuchRange {
        /// The requested id.
        range: RangeId,
    },
    /// This node's clock is temporarily unavailable.
    #[error("this node's clock cannot be used now: {0}")]
    Clock(#[from] ClockError),
}
