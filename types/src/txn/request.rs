//! Transactional requests to ranges, and their results.
//!
//! A [`TxnOp`] reads or writes keys. A [`RecordOp`] goes to the range of the anchor key and acts on the transaction
//! record (docs/design/transactions.md, "The record"). [`Resolve`] cleans up locks after the transaction has ended.

use std::collections::BTreeMap;

use bytes::Bytes;
use thiserror::Error;

use super::{
    InFlightWrite, Isolation, LockOp, LockOptions, OnePhaseCommit, Outcome, Seq, SeqRange, Staged, Strength, TxnMeta,
    Wait,
};
use crate::{Key, KeySpan, Priority, Row, ScanMany, ScanResult, Scanned, Timestamp, TxnId};

/// Maximum number of spans of a scan that get their own latches and entries in the timestamp cache.
const SEPARATE_SPANS_MAX: usize = 256;

/// The transaction state that accompanies every [`TxnOp`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnHeader {
    /// The transaction's metadata.
    pub meta: TxnMeta,
    /// The read timestamp, which defines the transaction's snapshot.
    pub read: Timestamp,
    /// The write timestamp. Locks are acquired at or above it.
    pub write: Timestamp,
    /// The uncertainty limit. A version in (`read`, `limit`] may have been acknowledged before the transaction began.
    /// Invariant: `limit >= read`.
    pub limit: Timestamp,
    /// The operation's sequence number. A read sees the transaction's own writes with lower sequence numbers.
    pub seq: Seq,
    /// If set, a read does not see the transaction's own writes above this sequence number, and a locking read with
    /// `LockIf::Present` reports their keys as absent. A statement thus never finds the rows that it has written.
    pub read_seq: Option<Seq>,
    /// The sequence numbers of writes that were rolled back.
    pub ignored: Vec<SeqRange>,
    /// Below this sequence number, `ignored` may lack requests that were rolled back but have only taken locks. A lock
    /// that was last changed below it is acquired again, or a delayed `LockOp::Release` could still remove it.
    pub reacquire_below: Seq,
    /// Superseded values with lower sequence numbers can be dropped from a lock's history, because no savepoint or
    /// statement can see them.
    pub keep_from: Seq,
    /// The highest sequence numbers at which a savepoint or statement sees the writes, in ascending order. A superseded
    /// value above the first of them can be dropped unless it is the newest at one of the others.
    pub recent_views: Vec<Seq>,
    /// Whether the range may advance `read` instead of rejecting the operation, because the transaction has no earlier
    /// reads to refresh. A bounded-staleness read then uses the newest timestamp that the replica can serve.
    pub can_forward: bool,
    /// Whether this is a read-only transaction at a historical timestamp.
    pub historical: bool,
    /// The behaviour on encountering another transaction's lock.
    pub wait: Wait,
    /// Whether locks without a value are replicated, so that they survive a crash of the leader.
    pub durable: bool,
    /// The options of a locking read or a write.
    pub locking: LockOptions,
    /// The locks that a write, a commit or a validation relies on, and that may exist only in the leader's memory.
    /// Each key has the timestamp with which its lock was granted. Only for the levels below SERIALIZABLE.
    pub held: BTreeMap<Key, Timestamp>,
    /// For a one-phase commit, whether the transaction relies on unreplicated locks on the keys whose reads it
    /// refreshes.
    pub has_unreplicated_locks: bool,
    /// Whether the transaction is SERIALIZABLE and has reads that no lock protects, so that a higher commit timestamp
    /// may make it fail. This is only a hint, which makes watches leave such transactions time to commit.
    pub has_unlocked_reads: bool,
    /// Whether the transaction may have locks in the range, so that the holder of a read lease must not serve its read.
    pub needs_leader: bool,
    /// Makes a `Batch` or an `Increment` in the anchor's range also stage the record, in the same Raft command.
    pub staging: Option<Box<Staging>>,
}

/// The start of a parallel commit at the write timestamp of a [`TxnHeader`].
///
/// If a write that carries this succeeds, the record is staged, unless a reader has pushed the transaction above that
/// timestamp. The response's `locked` is then above it too, as if an intent had landed there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Staging {
    /// All writes that are sent concurrently, including those of this request.
    pub in_flight: Vec<InFlightWrite>,
    /// Spans that cover all the transaction's locks.
    pub lock_spans: Vec<KeySpan>,
}

impl Staging {
    /// Returns the operation that stages the record on its own.
    #[must_use]
    pub fn record_op(&self, header: &TxnHeader) -> RecordOp {
        let kind = EndKind::Stage(Staged { at: header.write, in_flight: self.in_flight.clone() });
        let end = EndTxn::new(header.meta.clone(), kind, self.lock_spans.clone());
        RecordOp::End(EndTxn { ignored: header.ignored.clone(), ..end })
    }
}

/// A transactional operation on the keys of one range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TxnOp {
    /// Reads a key and optionally locks it.
    Get {
        /// The key to read.
        key: Key,
        /// The lock to acquire. `None` for a non-locking read.
        lock: Option<Strength>,
    },
    /// Reads several keys and optionally locks them. If a lock blocks one of them, none is read.
    ///
    /// With a lock and [`Wait::Skip`](crate::Wait::Skip), it neither reads nor locks. It returns an empty row for each
    /// key that a locking `Get` would skip because of an open transaction.
    GetMany {
        /// Distinct keys in ascending order. Must not be empty.
        keys: Vec<Key>,
        /// The lock to acquire on each key. `None` for a non-locking read.
        lock: Option<Strength>,
        /// The read stops after the row that brings the total size of keys and values to this many bytes.
        bytes_max: u64,
    },
    /// Reads the rows of a span in ascending or descending key order.
    Scan {
        /// The keys to scan.
        span: KeySpan,
        /// Whether to scan in descending key order.
        reverse: bool,
        /// Maximum number of rows, or 0 for no limit.
        rows_max: u64,
        /// The scan stops after the row that brings the total size of keys and values to this many bytes.
        bytes_max: u64,
    },
    /// Reads the rows of several spans.
    ScanMany(Box<ScanMany>),
    /// Sets or deletes a key unconditionally.
    Write {
        /// The key to write.
        key: Key,
        /// The new value. `None` deletes the key.
        value: Option<Bytes>,
        /// Whether the transaction has read the key. If so, a newer version means that the transaction cannot commit,
        /// and the range rejects the write instead of acquiring a useless lock.
        was_read: bool,
    },
    /// Sets or deletes several distinct keys, which are in ascending order. With `LockIf::Absent` in the header, does
    /// so only if none of them exists, and otherwise responds with `Compared`.
    Batch {
        /// The keys and their new values. `None` deletes the key.
        writes: Vec<(Key, Option<Bytes>)>,
    },
    /// Sets or deletes a key if its current value equals `expected`.
    CompareAndSet {
        /// The key to write.
        key: Key,
        /// The required current value. `None` requires that the key does not exist.
        expected: Option<Bytes>,
        /// The new value. `None` deletes the key.
        new: Option<Bytes>,
    },
    /// Adds to a counter.
    Increment(Increment),
    /// Deletes up to `keys_max` keys of a span, in key order.
    DeleteRange {
        /// The keys to delete.
        span: KeySpan,
        /// Maximum number of keys to delete. Must be at least 1.
        keys_max: u64,
    },
    /// Verifies that no other transaction wrote to any of the spans after it was read and up to `to`, so that the reads
    /// are still valid at `to`.
    Refresh {
        /// The earlier reads, which may overlap. Must not be empty.
        spans: Vec<RefreshSpan>,
        /// The new read timestamp.
        to: Timestamp,
    },
    /// Checks whether an in-flight write left its intent. If not, the range also prevents the write from succeeding
    /// later at or below `at`.
    QueryIntent {
        /// The key that was written.
        key: Key,
        /// The write's sequence number.
        seq: Seq,
        /// The intent must be at or below this timestamp.
        at: Timestamp,
    },
    /// Validates or releases the transaction's locks, or checks one of its waits.
    Locks {
        /// Distinct keys in ascending order. Must not be empty.
        keys: Vec<Key>,
        /// The operation.
        op: LockOp,
    },
    /// Lists the keys of a span on which the transaction's lock has a strength or a value that was rolled back. The
    /// response is `Rows` with empty values. One request examines a bounded number of locks.
    FindRolledBack {
        /// The keys to examine.
        span: KeySpan,
    },
    /// Writes versions and commits the transaction, at or above its write timestamp. The response is `Reply::Ended`.
    Commit(Box<OnePhaseCommit>),
}

/// One earlier read that a [`TxnOp::Refresh`] verifies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RefreshSpan {
    /// The keys that were read.
    pub span: KeySpan,
    /// The timestamp up to which the read is known to be valid.
    pub from: Timestamp,
    /// Whether the transaction relies on unreplicated locks in the span, which it held at `from`.
    pub has_unreplicated_locks: bool,
}

impl RefreshSpan {
    /// Creates the refresh of a read that relies on no unreplicated lock.
    #[must_use]
    pub const fn new(span: KeySpan, from: Timestamp) -> Self {
        Self { span, from, has_unreplicated_locks: false }
    }

    /// Returns whether a lease before the one that starts at `lease_start` may have granted the span's unreplicated
    /// locks. A lease starts above all earlier reads.
    #[must_use]
    pub fn may_have_lost_locks(&self, lease_start: Timestamp) -> bool {
        self.has_unreplicated_locks && self.from <= lease_start
    }
}

/// Adds to a counter, which is stored as an 8-byte big-endian signed integer. A missing key counts as 0.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Increment {
    /// The counter's key.
    pub key: Key,
    /// The amount to add. May be negative.
    pub by: i64,
}

/// The result of a [`TxnOp`]. `RangeReply::timestamp` is the read timestamp at which the result is valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TxnOpResult {
    /// The result of `Get`. `None` if the key does not exist.
    Row(Option<Row>),
    /// The result of `Scan` and `GetMany`. The resume key of `GetMany` is the first of its keys that was not read.
    Rows(ScanResult),
    /// The result of `ScanMany`.
    Scanned(Box<Scanned>),
    /// The result of `Write` and `Batch`, and of the validation or release of locks.
    Written,
    /// Like `Written`, for a `Batch` of streamed writes on a store that also serves many other requests. The statement
    /// should leave time for those.
    WrittenShouldYield,
    /// The result of a `Batch` that has written only the keys before this one. Their locks, which keep earlier values,
    /// fill a Raft command.
    WrittenUpTo(Key),
    /// The result of `CompareAndSet`, and of a `Batch` with a key that must be absent but exists.
    Compared {
        /// Whether the value matched and the key was written.
        swapped: bool,
        /// The current value if it did not match. `None` if the key does not exist.
        actual: Option<Bytes>,
    },
    /// The result of `Increment`: the counter's new value.
    Number(i64),
    /// The result of `DeleteRange`.
    Deleted {
        /// The deleted keys, on which the transaction now holds intents.
        keys: Vec<Key>,
        /// The key at which to continue, or `None` at the end of the span.
        resume: Option<Key>,
    },
    /// The result of `Refresh`.
    Refreshed {
        /// The number of spans, from the first on, that were verified entirely.
        done: usize,
        /// The key at which to continue in the next span, or `None` if all spans were verified.
        resume: Option<Key>,
    },
    /// The result of `QueryIntent`: whether the intent exists.
    IntentFound(bool),
    /// The result of `LockOp::QueryWait` and `LockOp::QueryQueue`: whether there is such a wait.
    Waiting(bool),
    /// The result of `LockOp::QueryWait` if `LockOp::CancelWait` may end the wait: the request that is waiting.
    CancellableWait(Seq),
}

/// An operation on a transaction record. Sent to the range that owns the transaction's anchor key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecordOp {
    /// Commits, stages or aborts the transaction. Sent by its coordinator.
    End(EndTxn),
    /// Reports that the coordinator is alive, so that the transaction does not expire.
    Heartbeat {
        /// The transaction to keep alive.
        meta: TxnMeta,
        /// Spans that cover the locks acquired so far.
        lock_spans: Vec<KeySpan>,
    },
    /// Pushes a transaction whose lock blocks another request.
    Push(PushTxn),
    /// Returns the transaction's state and the locks that it waits for.
    Query(QueryTxn),
    /// Commits or aborts a staging transaction after recovery has queried its in-flight writes.
    Recover {
        /// The transaction to recover.
        meta: TxnMeta,
        /// The provisional commit timestamp that recovery read from the staging record.
        at: Timestamp,
        /// Whether every in-flight write left its intent, in which case the transaction is committed.
        all_intents_found: bool,
    },
    /// Replaces the records of committed transactions with dedup records. Sent after all their locks have been
    /// resolved.
    Collect {
        /// The transactions, whose anchors are all in one range. Must not be empty.
        metas: Vec<TxnMeta>,
    },
}

/// A request to commit, stage or abort a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndTxn {
    /// The transaction to end.
    pub meta: TxnMeta,
    /// Whether to commit, stage or abort.
    pub kind: EndKind,
    /// Spans that cover all the transaction's locks, except those in `local`.
    pub lock_spans: Vec<KeySpan>,
    /// The sequence numbers of writes that were rolled back.
    pub ignored: Vec<SeqRange>,
    /// For a commit, keys in the anchor's range whose locks the same command resolves. It does so even if the
    /// transaction has committed before.
    pub local: Vec<Key>,
    /// For a conditional transaction, whether its comparisons were true.
    pub succeeded: Option<bool>,
    /// The highest timestamp to which the range may move a commit at a weaker isolation level. Above it, the commit is
    /// rejected with `Pushed`.
    pub commit_max: Option<Timestamp>,
}

impl EndTxn {
    /// Creates a request with no rolled-back writes. The locks are left to be resolved separately.
    #[must_use]
    pub const fn new(meta: TxnMeta, kind: EndKind, lock_spans: Vec<KeySpan>) -> Self {
        Self { meta, kind, lock_spans, ignored: Vec::new(), local: Vec::new(), succeeded: None, commit_max: None }
    }
}

/// The way in which an [`EndTxn`] ends the transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EndKind {
    /// Commits at this timestamp. If readers have pushed the transaction's minimum commit timestamp beyond it, a
    /// SERIALIZABLE commit is rejected with `Pushed`, and a commit at a weaker level moves to a higher timestamp.
    Commit(Timestamp),
    /// Starts a parallel commit: the transaction is committed if all its in-flight writes succeed.
    Stage(Staged),
    /// Aborts the transaction and discards its writes.
    Abort,
}

impl EndKind {
    /// A commit that is always rejected as too low, for SERIALIZABLE only. A coordinator sends it before a long
    /// refresh, so that no push can overtake the commit that follows.
    pub const ANNOUNCE: Self = Self::Commit(Timestamp::ZERO);
}

/// The condition that a pusher needs in order to get past the pushee's lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PushKind {
    /// A reader needs the pushee to commit above `above`, and not to have been acknowledged at or below `limit`.
    Timestamp {
        /// The reader's timestamp.
        above: Timestamp,
        /// The reader's uncertainty limit.
        limit: Timestamp,
    },
    /// A reader found the pushee's intent in its uncertainty interval. It needs to know whether the pushee may have
    /// been acknowledged before the read began.
    Uncertainty {
        /// The reader's uncertainty limit.
        limit: Timestamp,
    },
    /// A writer or locking reader needs the pushee to commit or abort.
    End,
}

/// A request to push a transaction whose lock blocks the pusher.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PushTxn {
    /// The transaction that holds the lock.
    pub pushee: TxnMeta,
    /// The condition that the pusher needs.
    pub kind: PushKind,
    /// The waiting transaction. `None` for non-transactional requests, which hold no locks, for requests that do not
    /// wait, and for historical reads that force their push.
    pub pusher: Option<TxnMeta>,
    /// The pusher's priority.
    pub priority: Priority,
    /// When the blocking lock was acquired. Counts as a heartbeat of the pushee. Zero if no request is blocked.
    pub lock_acquired_at: Timestamp,
    /// Whether the pushee loses the conflict regardless of its priority: it was chosen as a deadlock victim, or it has
    /// delayed a historical read for too long.
    pub force: bool,
}

/// An edge in the waits-for graph. The range of the waiter's record tracks these edges for deadlock detection.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct WaitsFor {
    /// The transaction that holds the blocking lock.
    pub holder: TxnMeta,
    /// The locked key.
    pub key: Key,
    /// The kind of push that would unblock the waiter.
    pub kind: PushKind,
}

/// The result of a [`PushTxn`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PushResult {
    /// The pusher may ignore the lock: the pushee will commit above the pusher's timestamp, or was not acknowledged at
    /// or below its uncertainty limit. The result is valid only for this pusher.
    Passed,
    /// The pushee has committed or aborted, so its locks can be resolved.
    Final {
        /// The pushee's outcome.
        outcome: Outcome,
        /// The sequence numbers of writes that were rolled back.
        ignored: Vec<SeqRange>,
        /// Spans that may contain unresolved locks of the pushee.
        lock_spans: Vec<KeySpan>,
    },
    /// The pushee is still in progress, and the pusher must keep waiting.
    Waiting {
        /// The locks that the pushee itself is known to be waiting for.
        waits_for: Vec<WaitsFor>,
        /// Whether the pushee's record is staged, so that its client may already have been told of the commit.
        is_staged: bool,
    },
    /// The pusher itself has been aborted and must stop waiting.
    PusherAborted,
    /// The pushee is staging, and has expired or lost the conflict. The pusher must query its in-flight writes and
    /// then send `RecordOp::Recover`.
    Indeterminate(Staged),
}

/// A request for the state of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueryTxn {
    /// The transaction to query. Only `id`, `anchor`, `anchored_at` and `commit_id` are used.
    pub meta: TxnMeta,
    /// Whether to abort the transaction if it is still in progress, so that the result is final.
    pub abort_if_open: bool,
    /// A lock that the transaction is waiting for, to be registered for deadlock detection.
    pub waits_for: Option<WaitsFor>,
}

/// The keys to which a [`Resolve`] applies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResolveTarget {
    /// A list of individual keys.
    Keys(Vec<Key>),
    /// All the transaction's locks in a span. One request examines a bounded number of keys and returns a resume key.
    Span(KeySpan),
}

/// A request to resolve the locks of a finished transaction. Committed intents become versions, and all other locks are
/// removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolve {
    /// The transaction that holds the locks.
    pub meta: TxnMeta,
    /// The outcome according to the transaction record.
    pub outcome: Outcome,
    /// The sequence numbers of writes that were rolled back.
    pub ignored: Vec<SeqRange>,
    /// The keys to resolve.
    pub target: ResolveTarget,
}

/// A locked key and the holder of the lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockedBy {
    /// The locked key.
    pub key: Key,
    /// The transaction that holds the lock.
    pub holder: TxnId,
}

/// The reason why a range rejected a transactional operation. The operation had no effect.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TxnRejection {
    /// The key has a committed version above the transaction's read timestamp. For a one-phase commit, the key exists
    /// although it must be absent.
    #[error("{key} was written at {existing}, after this transaction's snapshot")]
    WriteTooOld {
        /// The conflicting key.
        key: Key,
        /// The timestamp of the newer version.
        existing: Timestamp,
        /// The id of the transaction or request that wrote the version, if known.
        other: Option<TxnId>,
    },
    /// The transaction's commit timestamp has been pushed.
    #[error("the transaction was pushed and must commit above {above}")]
    Pushed {
        /// The transaction must refresh its reads and commit above this timestamp.
        above: Timestamp,
    },
    /// A key that the transaction read has been written since.
    #[error("{key} has changed since this transaction read it")]
    RefreshFailed {
        /// The key that changed.
        key: Key,
        /// The id of the transaction or request that changed the key, if known.
        other: Option<TxnId>,
    },
    /// The request depends on unreplicated locks that an earlier lease has granted. A SERIALIZABLE transaction must
    /// acquire them again, as replicated locks. Any other transaction has lost one, and must restart.
    #[error("the transaction may have lost its locks when the leader of a range failed")]
    LocksLost,
    /// The transaction has been aborted, according to its record.
    #[error("the transaction was aborted by a conflicting transaction or because its heartbeat expired")]
    Aborted,
    /// Another transaction holds a conflicting lock, and the wait policy forbids waiting.
    #[error("{} is locked by transaction {}", .0.key, .0.holder)]
    LockHeld(LockedBy),
    /// The deadline expired while the request was waiting for a lock.
    #[error("timed out waiting for {}, which is locked by transaction {}", .0.key, .0.holder)]
    LockTimeout(LockedBy),
    /// The request's wait for a lock was cancelled to break a deadlock. The transaction keeps its locks.
    #[error("deadlock while waiting for {}, which is locked by transaction {}", .0.key, .0.holder)]
    Deadlock(LockedBy),
    /// The request is a delayed duplicate: the transaction has since written the key with a higher sequence number. No
    /// caller is waiting for this response.
    #[error("stale write: a later step of the same transaction has already written {key}")]
    StaleWrite {
        /// The key of the stale write.
        key: Key,
    },
    /// Another transaction with the same `commit_id`, that is, another attempt of the same request, has already
    /// committed.
    #[error("the request was already committed at {at}")]
    AlreadyCommitted {
        /// The commit timestamp of that transaction.
        at: Timestamp,
        /// For a conditional transaction, whether its comparisons were true, if known.
        succeeded: Option<bool>,
    },
}

impl TxnRejection {
    /// Returns the key that caused the rejection, if there is one.
    #[must_use]
    pub const fn key(&self) -> Option<&Key> {
        match self {
            Self::WriteTooOld { key, .. } | Self::RefreshFailed { key, .. } | Self::StaleWrite { key } => Some(key),
            Self::LockHeld(by) | Self::LockTimeout(by) | Self::Deadlock(by) => Some(&by.key),
            Self::Pushed { .. } | Self::LocksLost | Self::Aborted | Self::AlreadyCommitted { .. } => None,
        }
    }

    /// Returns the conflicting transaction, if it is known.
    #[must_use]
    pub const fn other(&self) -> Option<TxnId> {
        match self {
            Self::WriteTooOld { other, .. } | Self::RefreshFailed { other, .. } => *other,
            Self::LockHeld(by) | Self::LockTimeout(by) | Self::Deadlock(by) => Some(by.holder),
            _ => None,
        }
    }
}

impl TxnHeader {
    /// Creates a header that reads and writes at the fixed timestamp `at`, has no uncertainty interval, and waits for
    /// conflicting locks.
    #[must_use]
    pub fn new(meta: TxnMeta, at: Timestamp, seq: Seq) -> Self {
        Self {
            meta,
            read: at,
            write: at,
            limit: at,
            seq,
            read_seq: None,
            ignored: Vec::new(),
            reacquire_below: Seq::default(),
            keep_from: seq,
            recent_views: Vec::new(),
            can_forward: false,
            historical: false,
            wait: Wait::default(),
            durable: false,
            locking: LockOptions::default(),
            held: BTreeMap::new(),
            staging: None,
            has_unreplicated_locks: false,
            has_unlocked_reads: false,
            needs_leader: false,
        }
    }

    /// Returns whether the transaction is SERIALIZABLE, so that its reads must still be valid at its commit timestamp.
    #[must_use]
    pub fn is_serializable(&self) -> bool {
        self.meta.isolation == Isolation::Serializable
    }

    /// Returns whether the transaction may have had unreplicated locks under a lease before the one that starts at
    /// `lease_start`. It has read the locked keys at its read timestamp, and a lease starts above all earlier reads.
    #[must_use]
    pub fn may_have_lost_locks(&self, lease_start: Timestamp) -> bool {
        self.has_unreplicated_locks && self.read <= lease_start
    }
}

impl TxnOp {
    /// Returns the smallest span that covers the keys that the operation accesses.
    #[must_use]
    pub fn span(&self) -> KeySpan {
        match self {
            Self::Get { key, .. }
            | Self::Write { key, .. }
            | Self::CompareAndSet { key, .. }
            | Self::Increment(Increment { key, .. })
            | Self::QueryIntent { key, .. } => KeySpan::point(key.clone()),
            Self::GetMany { keys, .. } | Self::Locks { keys, .. } => covering(keys.iter()),
            Self::Batch { writes } => covering(writes.iter().map(|(key, _)| key)),
            Self::Commit(commit) => {
                commit.read_spans().iter().fold(covering(commit.keys()), |all, read| all.hull(read))
            }
            Self::Refresh { spans, .. } => {
                let hull = spans.iter().map(|read| read.span.clone()).reduce(|all, span| all.hull(&span));
                hull.unwrap_or(KeySpan { start: Key::MIN, end: Key::MIN })
            }
            Self::ScanMany(scan) => scan.hull(),
            Self::Scan { span, .. } | Self::DeleteRange { span, .. } | Self::FindRolledBack { span } => span.clone(),
        }
    }

    /// Returns the keys of a batch or the spans of a refresh, or `None` for any other operation. The keys in between
    /// are not accessed.
    #[must_use]
    pub fn batch_spans(&self) -> Option<Vec<KeySpan>> {
        match self {
            // A longer list is treated as one span, like a scan, so that it does not keep the raftstore busy.
            Self::ScanMany(scan) if scan.spans.len() <= SEPARATE_SPANS_MAX => Some(scan.spans.clone()),
            Self::GetMany { keys, .. } | Self::Locks { keys, .. } => Some(KeySpan::points(keys.iter())),
            Self::Batch { writes } => Some(KeySpan::points(writes.iter().map(|(key, _)| key))),
            Self::Refresh { spans, .. } => Some(spans.iter().map(|read| read.span.clone()).collect()),
            _ => None,
        }
    }

    /// Returns whether the operation acquires locks, or writes and so waits for the locks of others.
    #[must_use]
    pub const fn locks(&self) -> bool {
        match self {
            Self::Get { lock, .. } | Self::GetMany { lock, .. } => lock.is_some(),
            Self::Scan { .. }
            | Self::ScanMany(_)
            | Self::Refresh { .. }
            | Self::QueryIntent { .. }
            | Self::Locks { .. }
            | Self::FindRolledBack { .. } => false,
            Self::Write { .. }
            | Self::Batch { .. }
            | Self::CompareAndSet { .. }
            | Self::Increment(_)
            | Self::DeleteRange { .. }
            | Self::Commit(_) => true,
        }
    }

    /// Returns the strength with which the operation locks `key`, one of its keys. `None` if it locks nothing.
    #[must_use]
    pub fn strength_on(&self, key: &Key) -> Option<Strength> {
        let among = |writes: &[(Key, Option<Bytes>)]| {
            let write = writes.iter().find(|(written, _)| written == key);
            write.map(|(_, value)| Strength::of_write(value.as_ref()))
        };
        match self {
            Self::Get { lock, .. } | Self::GetMany { lock, .. } => *lock,
            Self::Write { value, .. } | Self::CompareAndSet { new: value, .. } => {
                Some(Strength::of_write(value.as_ref()))
            }
            Self::Increment(_) => Some(Strength::NoKeyExclusive),
            Self::Batch { writes } => among(writes),
            Self::Commit(commit) => among(&commit.writes),
            _ => self.locks().then_some(Strength::Exclusive),
        }
    }

    /// Returns whether the operation's result depends on existing data, that is, whether it is not a blind write.
    #[must_use]
    pub const fn reads(&self) -> bool {
        !matches!(self, Self::Write { was_read: false, .. } | Self::Batch { .. })
    }
}

/// Returns the smallest span that covers `keys`. It is empty if there are none.
fn covering<'a>(keys: impl Iterator<Item = &'a Key> + Clone) -> KeySpan {
    KeySpan {
        start: keys.clone().min().cloned().unwrap_or_default(),
        end: keys.max().map(Key::next).unwrap_or_default(),
    }
}

impl RecordOp {
    /// Returns the transactions whose records the operation addresses. Only `Collect` can have more than one.
    #[must_use]
    pub fn metas(&self) -> &[TxnMeta] {
        std::slice::from_ref(match self {
            Self::End(end) => &end.meta,
            Self::Heartbeat { meta, .. } | Self::Recover { meta, .. } => meta,
            Self::Push(push) => &push.pushee,
            Self::Query(query) => &query.meta,
            Self::Collect { metas } => return metas,
        })
    }

    /// Returns the first of [`Self::metas`].
    #[must_use]
    pub fn meta(&self) -> &TxnMeta {
        &self.metas()[0]
    }

    /// Returns the smallest span that covers the anchors and any keys that are resolved in the same request.
    #[must_use]
    pub fn span(&self) -> KeySpan {
        let local = if let Self::End(end) = self { &end.local[..] } else { &[] };
        covering(self.metas().iter().map(|meta| &meta.anchor).chain(local))
    }
}

impl Resolve {
    /// Returns the smallest span that covers the keys to resolve, or `None` if the key list is empty.
    #[must_use]
    pub fn span(&self) -> Option<KeySpan> {
        match &self.target {
            ResolveTarget::Span(span) => Some(span.clone()),
            ResolveTarget::Keys(keys) => {
                Some(KeySpan { start: keys.iter().min()?.clone(), end: keys.iter().max()?.next() })
            }
        }
    }
}
