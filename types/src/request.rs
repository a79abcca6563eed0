//! Requests from the router (`kv`) to a single range, and the range's responses.
//!
//! The router splits each request so that its keys fall in one range, according to its descriptor cache. The range
//! checks this again. Reads are served without going through the Raft log. Writes are acknowledged after they are
//! applied, and admin commands after they have taken effect.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    AbortedBy, BulkOp, BulkReply, ChangesRequest, ConditionalOp, ConditionalTxn, ConfTarget, FeedReply, FeedRequest,
    Generation, Increment, Key, KeySpan, LogIndex, Origin, Outcome, PushResult, RangeDescriptor, RangeId, RecordOp,
    ReplicaId, RequestId, Resolve, RestoreOp, Row, ScanResult, SplitExpiry, Staged, StoreId, Timestamp, TxnHeader,
    TxnId, TxnOp, TxnOpResult, TxnStatus, WaitsFor,
};

/// How far a leaseholder's closed timestamp trails its clock. Any replica can serve reads at or below the closed
/// timestamp. A transaction that runs for longer than this has its write timestamp pushed, and must refresh its reads.
pub const CLOSED_TIMESTAMP_LAG: Duration = Duration::from_secs(3);
/// How far a passive subscription trails the clock. That is below the closed timestamp, where nothing is written.
pub const PASSIVE_LAG: Duration = CLOSED_TIMESTAMP_LAG.saturating_add(Duration::from_millis(250));

/// A request to one range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeRequest {
    /// The range that owns the keys, according to the router.
    pub range: RangeId,
    /// The time left until the caller's deadline. When it expires, the range stops waiting, for example for latches or
    /// ReadIndex.
    pub timeout: Duration,
    /// For whom and why the request is sent.
    pub origin: Origin,
    /// The command to execute.
    pub command: Command,
}

/// The operation that a [`RangeRequest`] carries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// A non-transactional read, served from the replica's state without a Raft entry.
    Read {
        /// How the read timestamp is chosen.
        at: ReadAt,
        /// The read to perform.
        read: Read,
    },
    /// A write outside an interactive transaction. Replicated through Raft and applied at most once per `id`.
    Write {
        /// The deduplication id, identical on every retry.
        id: RequestId,
        /// The write to perform.
        write: Write,
    },
    /// An operation within a transaction. The range responds after the locks that it acquires have been applied. A
    /// retry with the same sequence number is idempotent.
    Txn {
        /// The transaction's identity, timestamps and options.
        header: Box<TxnHeader>,
        /// The operation to perform.
        op: TxnOp,
    },
    /// An operation on a transaction record.
    Record(Box<RecordOp>),
    /// Resolves the locks of a committed or aborted transaction.
    Resolve(Box<Resolve>),
    /// An admin command, which concerns the range as a whole.
    Admin(Admin),
    /// A request of the watch protocol.
    Feed(Box<FeedRequest>),
    /// An operation of a restore job.
    Restore {
        /// The id of the job.
        job: u64,
        /// The operation to perform.
        op: RestoreOp,
    },
    /// Loads or clears a part of a SQL index.
    Bulk(BulkOp),
}

/// Selects the timestamp of a non-transactional read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadAt {
    /// Reads at the leaseholder's clock when it admits the request. Linearizable within one range.
    Leaseholder,
    /// Reads at a timestamp chosen by the gateway. A version in `(timestamp, limit]` may have been acknowledged before
    /// the read began. Such a version fails the read with `RangeError::Uncertain`, and the caller retries at a higher
    /// timestamp.
    Timestamp {
        /// The read sees versions at or below this timestamp.
        timestamp: Timestamp,
        /// The uncertainty limit: `timestamp + max_offset` for a current read, or `timestamp` for a historical read.
        limit: Timestamp,
    },
}

/// A non-transactional read within one range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Read {
    /// Reads the value of one key.
    Get {
        /// The key to read.
        key: Key,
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
    /// Requests a protection acknowledgement, and returns no data. The leaseholder confirms that `span` is still
    /// readable at `timestamp`. It also guarantees that the GC threshold will be raised only by a leader that knows
    /// every protection recorded up to this request's read timestamp (docs/design/durability.md, "Protected
    /// timestamps").
    Protect {
        /// The keys to protect.
        span: KeySpan,
        /// The protected timestamp.
        timestamp: Timestamp,
    },
    /// Requests a timestamp at or above all writes to `span` that were acknowledged before this request, and returns no
    /// data (docs/design/transactions.md, "Local limits"). Send it with [`ReadAt::Leaseholder`].
    LocalLimit {
        /// The keys that the caller is going to read.
        span: KeySpan,
        /// The caller's transaction, whose intents are ignored.
        reader: Option<TxnId>,
    },
}

/// A write within one range, outside an interactive transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write {
    /// Sets the value of a key.
    Put {
        /// The key to write.
        key: Key,
        /// The new value.
        value: Bytes,
    },
    /// Deletes a key. Deleting a key that does not exist succeeds.
    Delete {
        /// The key to delete.
        key: Key,
    },
    /// Sets or deletes a key if its current value equals `expected`.
    CompareAndSwap {
        /// The key to write.
        key: Key,
        /// The required current value. `None` requires that the key does not exist.
        expected: Option<Bytes>,
        /// The new value. `None` deletes the key.
        new: Option<Bytes>,
    },
    /// Applies several blind writes atomically at one timestamp.
    Batch {
        /// The writes. Their keys must be distinct.
        ops: Vec<BatchOp>,
    },
    /// Deletes up to `keys_max` keys of a span, in key order.
    DeleteRange {
        /// The keys to delete.
        span: KeySpan,
        /// Maximum number of keys to delete. Must be at least 1.
        keys_max: u64,
    },
    /// Adds to a counter.
    Increment(Increment),
    /// Reads or changes the counter of a SQL sequence. Its stored value, which other requests see, may be further
    /// along. Any other write of the key replaces both.
    Sequence {
        /// The key of the counter.
        key: Key,
        /// The operation to perform.
        op: SequenceOp,
    },
    /// Executes a conditional transaction whose keys are all in this range, as a one-phase commit.
    ConditionalTxn(Box<ConditionalTxn>),
    /// Writes an addressing record, unless the existing record has a newer generation. Idempotent.
    PutMeta {
        /// The record's key in meta1 or meta2.
        key: Key,
        /// The descriptor to store.
        descriptor: RangeDescriptor,
    },
}

/// The operation of a [`Write::Sequence`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SequenceOp {
    /// Adds to the counter, and returns its new value. Unlike other writes, this is not deduplicated. A retry, a
    /// duplicate or a leader change can therefore skip values, but no two requests get the same.
    Advance {
        /// The amount to add. Zero only reads the counter.
        by: i64,
        /// How much more the leaseholder may reserve, to serve later requests from memory. It has the sign of `by`.
        ahead: i64,
        /// Whether the leaseholder reserves values even for a rarely used counter, because its writes cross regions.
        always_reserves: bool,
        /// If set, the leaseholder may write the counter in the past, at or above this timestamp (ADR 0105).
        not_before: Option<Timestamp>,
    },
    /// Stores a new value if the counter has the expected one, and ends any reservation.
    Swap {
        /// The required current value.
        expected: i64,
        /// The new value.
        new: i64,
    },
}

/// One blind write in a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BatchOp {
    /// Sets the value of a key.
    Put {
        /// The key to write.
        key: Key,
        /// The new value.
        value: Bytes,
    },
    /// Deletes a key.
    Delete {
        /// The key to delete.
        key: Key,
    },
}

impl BatchOp {
    /// Returns the key that the operation writes.
    #[must_use]
    pub const fn key(&self) -> &Key {
        match self {
            Self::Put { key, .. } | Self::Delete { key } => key,
        }
    }
}

/// Identifies one consistency check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CheckId(pub u64);

/// A command that concerns the range as a whole.
///
/// Commands that change the descriptor carry the generation that they are based on. A retry of a command that was
/// already applied therefore fails with `RangeError::GenerationMismatch` instead of being applied twice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Admin {
    /// Splits the range at `key`. The left half keeps the range id.
    Split {
        /// The expected generation of the range's descriptor.
        generation: Generation,
        /// The start key of the right half.
        key: Key,
        /// An unused range id for the right half.
        right: RangeId,
        /// The split expiry of the right half.
        expiry: SplitExpiry,
    },
    /// Replaces the range's [`RangeDescriptor::split_expiry`], and increments its generation. A merge that was decided
    /// under the previous expiry therefore fails.
    SetSplitExpiry {
        /// The expected generation of the range's descriptor.
        generation: Generation,
        /// The new expiry.
        expiry: SplitExpiry,
    },
    /// Merges the range with its right neighbour, which ceases to exist (docs/design/merges.md). The range responds
    /// with its new descriptor once it has applied the merge. `RangeError::NotReady` means that this command has
    /// merged nothing and may be sent again; an aborted attempt increments the generation of the neighbour.
    Merge {
        /// The expected generation of the range's descriptor.
        generation: Generation,
        /// The expected descriptor of the neighbour, which must be [colocated](RangeDescriptor::is_colocated_with).
        right: Box<RangeDescriptor>,
    },
    /// Transfers Raft leadership, and with it the lease, to another replica.
    TransferLeader {
        /// The store of the new leader.
        to: StoreId,
    },
    /// Performs one step of a membership change: adds a learner, enters or leaves a joint configuration, or removes a
    /// learner. The range picks the next step towards `target` and responds once that step is applied. The caller
    /// repeats the command until the descriptor matches the target.
    ChangeReplicas {
        /// The expected generation of the range's descriptor.
        generation: Generation,
        /// The desired replica set.
        target: ConfTarget,
    },
    /// Starts a consistency check: every replica hashes its state at the same applied index (docs/design/durability.md,
    /// "Consistency checks").
    Check {
        /// The id under which the caller collects the hashes.
        check: CheckId,
    },
    /// Replaces the range's successor list, which decides the order in which its voters campaign (see
    /// [`RangeDescriptor::election_order`]). The descriptor and its generation do not change, and setting the current
    /// list again has no effect.
    SetSuccessors {
        /// At most [`RangeDescriptor::SUCCESSORS_MAX`] distinct stores, most preferred first. They need not be voters.
        stores: Vec<StoreId>,
    },
    /// Names the stores whose replicas hold read leases (docs/design/read-leases.md). The descriptor and its generation
    /// do not change, and setting the current list again has no effect.
    SetReadLeaseHolders {
        /// At most [`RangeDescriptor::READ_LEASE_HOLDERS_MAX`] stores in ascending order. A store gets no read lease
        /// while it leads the range or has no replica of it.
        stores: Vec<StoreId>,
    },
}

/// The result of a [`Write`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteResult {
    /// The write was applied.
    Done,
    /// A compare-and-swap found an unexpected value and wrote nothing.
    ConditionFailed {
        /// The current value, or `None` if the key does not exist.
        actual: Option<Bytes>,
    },
    /// The value of the counter after an increment.
    Number(i64),
    /// The result of a conditional transaction.
    ConditionalTxn {
        /// Whether all comparisons were true, and hence which branch ran. `None` if there were no comparisons, or if
        /// the result is no longer known.
        succeeded: Option<bool>,
        /// One result per operation of the branch. `None` if an earlier attempt of the same request committed.
        rows: Option<Vec<Option<Row>>>,
    },
    /// The result of `Write::DeleteRange`.
    Deleted {
        /// The number of keys deleted.
        keys: u64,
        /// The key at which to continue, or `None` at the end of the span. Set if `keys_max` was reached, or if this is
        /// a retry of a request that covered less of the span.
        resume: Option<Key>,
    },
}

/// One replica's result of a consistency check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaHash {
    /// The replica that computed the hash.
    pub replica: ReplicaId,
    /// The applied index at which the state was hashed.
    pub applied: LogIndex,
    /// The hash of the replicated state.
    pub hash: u64,
    /// The number of key-value pairs hashed.
    pub pairs: u64,
}

/// The successful response to a [`RangeRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeReply {
    /// The timestamp at which the command read or wrote.
    pub timestamp: Timestamp,
    /// The command's result.
    pub reply: Reply,
    /// What the command has waited for at the replica. For monitoring only.
    pub waits: ReplyWaits,
}

impl RangeReply {
    /// Returns the reply to a command that has not waited.
    #[must_use]
    pub const fn new(timestamp: Timestamp, reply: Reply) -> Self {
        Self { timestamp, reply, waits: ReplyWaits { lock_micros: 0, consensus_micros: 0 } }
    }
}

/// The parts of a command's time at a replica, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReplyWaits {
    /// The waits for the locks of transactions.
    pub lock_micros: u32,
    /// The time from the proposal until the reply, which includes a commit wait.
    pub consensus_micros: u32,
}

impl ReplyWaits {
    /// Converts a duration to the unit of the fields. It saturates after about an hour.
    #[must_use]
    pub fn micros(time: Duration) -> u32 {
        u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
    }
}

/// The result of a [`Command`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The result of `Read::Get`. `None` if the key does not exist.
    Get(Option<Row>),
    /// The result of `Read::Scan`.
    Scan(ScanResult),
    /// The result of `Read::Protect`: the protection acknowledgement.
    Protected,
    /// The result of `Read::LocalLimit`.
    LocalLimit {
        /// An uncertainty limit for the keys before `resume`. It may be ahead of the replica's clock.
        limit: Timestamp,
        /// The key at which to continue if the span has too many locks for one request.
        resume: Option<Key>,
    },
    /// The result of `Command::Write`.
    Write(WriteResult),
    /// The result of `Command::Txn`.
    Txn {
        /// The operation's result.
        result: TxnOpResult,
        /// The timestamp of the locks that the operation acquired, if any. The transaction must commit at or above it.
        locked: Option<Timestamp>,
    },
    /// The transaction's final outcome, according to its record. Returned for `RecordOp::End`, `RecordOp::Recover` and
    /// `TxnOp::Commit`, including retries that arrive after the transaction has ended. Also returned for a write that
    /// would stage the record of a committed transaction.
    Ended(Outcome),
    /// The result of `EndKind::Stage`: the staging record was written.
    Staged,
    /// The result of `RecordOp::Heartbeat`: the transaction has not been aborted.
    Alive,
    /// The result of `RecordOp::Push`.
    Pushed(PushResult),
    /// The result of `RecordOp::Query`.
    Queried {
        /// The transaction's state. `None` if there is no record and none can be created any more, so that the outcome
        /// is unknown.
        status: Option<TxnState>,
        /// The locks that the transaction is known to be waiting for.
        waits_for: Vec<WaitsFor>,
    },
    /// The result of `RecordOp::Collect`.
    Collected,
    /// The result of `Command::Resolve`.
    Resolved {
        /// The first key that was not examined, or `None` if resolution is complete.
        resume: Option<Key>,
        /// Whether the resolution of a span should pause, because the range's stores have many other requests.
        should_yield: bool,
    },
    /// The result of `Command::Admin`: the resulting descriptors. After a split, the left one comes first.
    Admin(Vec<RangeDescriptor>),
    /// The result of `Command::Feed`.
    Feed(Box<FeedReply>),
    /// The result of `Command::Bulk`.
    Bulk(BulkReply),
}

/// The state of a transaction, as reported by the range that holds its record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TxnState {
    /// The transaction is still in progress.
    Open {
        /// Whether its record has been written yet.
        recorded: bool,
    },
    /// The transaction is in a parallel commit. It is committed if all its in-flight writes succeeded.
    Staging(Staged),
    /// The transaction has committed or aborted.
    Ended {
        /// The final outcome.
        outcome: Outcome,
        /// For a conditional transaction, whether its comparisons were true, if known.
        succeeded: Option<bool>,
        /// If another request aborted the transaction, the cause, if known.
        aborted_by: Option<AbortedBy>,
    },
}

impl TxnState {
    /// Returns whether the state is final.
    #[must_use]
    pub const fn has_ended(&self) -> bool {
        matches!(self, Self::Ended { .. })
    }
}

impl From<TxnStatus> for TxnState {
    fn from(status: TxnStatus) -> Self {
        match status {
            TxnStatus::Pending => Self::Open { recorded: true },
            TxnStatus::Staging(staged) => Self::Staging(staged),
            TxnStatus::Committed(at) => {
                Self::Ended { outcome: Outcome::Committed { at }, succeeded: None, aborted_by: None }
            }
        }
    }
}

impl Command {
    /// Returns the smallest span that covers the keys that the command accesses. Returns `None` for admin commands and
    /// for commands without keys.
    #[must_use]
    pub fn span(&self) -> Option<KeySpan> {
        match self {
            Self::Read { read: Read::Get { key }, .. } => Some(KeySpan::point(key.clone())),
            Self::Read {
                read: Read::Scan { span, .. } | Read::Protect { span, .. } | Read::LocalLimit { span, .. },
                ..
            } => Some(span.clone()),
            Self::Write { write, .. } => write.span(),
            Self::Txn { header, op } if header.staging.is_some() || matches!(op, TxnOp::Commit(_)) => {
                Some(op.span().hull(&KeySpan::point(header.meta.anchor.clone())))
            }
            Self::Txn { op, .. } => Some(op.span()),
            Self::Record(op) => Some(op.span()),
            Self::Resolve(resolve) => resolve.span(),
            Self::Feed(_) => self.as_changes().map(|changes| changes.span.clone()),
            Self::Restore { op, .. } => op.span(),
            Self::Bulk(op) => op.span(),
            Self::Admin(_) => None,
        }
    }

    /// Returns the request if this command reads stored changes.
    #[must_use]
    pub fn as_changes(&self) -> Option<&ChangesRequest> {
        let Self::Feed(request) = self else { return None };
        if let FeedRequest::Changes(changes) = &**request { Some(changes) } else { None }
    }

    /// Returns whether the holder of a read lease may serve the command: a get, scan or refresh that takes no lock and
    /// relies on none that exists only in the leader's memory.
    #[must_use]
    pub fn suits_read_lease(&self) -> bool {
        match self {
            Self::Read { read, .. } => !matches!(read, Read::Protect { .. }),
            Self::Txn { header, .. } if header.needs_leader => false,
            Self::Txn { header, .. } if header.has_unreplicated_locks || !header.held.is_empty() => false,
            Self::Txn { op: TxnOp::Refresh { spans, .. }, .. } => !spans.iter().any(|read| read.has_unreplicated_locks),
            Self::Txn { op, .. } => matches!(
                op,
                TxnOp::Get { lock: None, .. }
                    | TxnOp::GetMany { lock: None, .. }
                    | TxnOp::Scan { .. }
                    | TxnOp::ScanMany(_)
            ),
            _ => false,
        }
    }

    /// Returns the timestamp of a historical read (for bounded staleness, the oldest acceptable one), or `None` for any
    /// other command.
    ///
    /// A historical read has no uncertainty interval and no writes of its own, so any replica that has closed the
    /// timestamp may serve it.
    #[must_use]
    pub fn historical_timestamp(&self) -> Option<Timestamp> {
        match self {
            // These need a lease, regardless of the timestamp.
            Self::Read { read: Read::Protect { .. } | Read::LocalLimit { .. }, .. } => None,
            Self::Read { at: ReadAt::Timestamp { timestamp, limit }, .. } if timestamp == limit => Some(*timestamp),
            Self::Txn {
                header,
                op: TxnOp::Get { lock: None, .. } | TxnOp::GetMany { lock: None, .. } | TxnOp::Scan { .. },
            } if header.historical => Some(header.read),
            Self::Txn { header, op: TxnOp::ScanMany(_) } if header.historical => Some(header.read),
            _ => None,
        }
    }
}

impl Write {
    /// Returns the smallest span that covers the keys that the write accesses, or `None` if it has no keys.
    #[must_use]
    pub fn span(&self) -> Option<KeySpan> {
        match self {
            Self::Put { key, .. }
            | Self::Delete { key }
            | Self::CompareAndSwap { key, .. }
            | Self::Increment(Increment { key, .. })
            | Self::Sequence { key, .. }
            | Self::PutMeta { key, .. } => Some(KeySpan::point(key.clone())),
            Self::DeleteRange { span, .. } => Some(span.clone()),
            Self::Batch { ops } => covering_span(ops.iter().map(BatchOp::key)),
            Self::ConditionalTxn(txn) => covering_span(txn.keys()),
        }
    }
}

/// Returns the smallest span that covers `keys`, or `None` if there are no keys.
fn covering_span<'a>(keys: impl Iterator<Item = &'a Key> + Clone) -> Option<KeySpan> {
    let (first, last) = (keys.clone().min()?, keys.max()?);
    Some(KeySpan { start: first.clone(), end: last.next() })
}

impl RangeRequest {
    /// Returns whether the receiving node must pass the request to its SQL layer, instead of directly to its store.
    #[must_use]
    pub fn needs_processing(&self) -> bool {
        matches!(&self.command, Command::Txn { op: TxnOp::ScanMany(scan), .. } if scan.processing.is_some())
    }

    /// Estimates the memory that the request occupies, in bytes. A single key is limited at admission, so only values
    /// and lists of keys are measured.
    #[must_use]
    pub fn approximate_bytes(&self) -> usize {
        let values = match &self.command {
            Command::Write { write, .. } => write_size(write),
            Command::Restore { op: RestoreOp::Load { rows, .. }, .. } => writes_size(rows),
            Command::Bulk(BulkOp::Load { rows, .. }) => rows_size(rows),
            Command::Txn { op: TxnOp::Write { value, .. }, .. } => length(value),
            Command::Txn { op: TxnOp::GetMany { keys, .. } | TxnOp::Locks { keys, .. }, .. } => {
                keys.iter().map(key_size).sum()
            }
            Command::Txn { op: TxnOp::Batch { writes }, .. } => writes_size(writes),
            Command::Txn { op: TxnOp::ScanMany(scan), .. } => scan.size_bytes(),
            Command::Txn { op: TxnOp::Refresh { spans, .. }, .. } => {
                spans.iter().map(|read| key_size(&read.span.start) + key_size(&read.span.end)).sum()
            }
            Command::Txn { op: TxnOp::Commit(commit), .. } => {
                writes_size(&commit.writes) + 64 * (commit.locks.len() + commit.read_spans().len())
            }
            Command::Txn { op: TxnOp::CompareAndSet { expected, new, .. }, .. } => length(expected) + length(new),
            _ => 0,
        };
        let listed_keys = match &self.command {
            Command::Txn { header, .. } => header.staging.as_ref().map_or(0, |staging| staging.in_flight.len()),
            Command::Record(op) => op.metas().len() - 1,
            _ => 0,
        };
        let held: usize = match &self.command {
            Command::Txn { header, .. } => header.held.keys().map(key_size).sum(),
            _ => 0,
        };
        256 + values + held + 128 * listed_keys
    }
}

/// Returns the memory of a key in a list. The minimum covers the list's element.
fn key_size(key: &Key) -> usize {
    key.as_bytes().len().max(64)
}

fn writes_size(writes: &[(Key, Option<Bytes>)]) -> usize {
    writes.iter().map(|(key, value)| key_size(key) + length(value)).sum()
}

fn rows_size(rows: &[(Key, Bytes)]) -> usize {
    rows.iter().map(|(key, value)| key_size(key) + value.len()).sum()
}

fn write_size(write: &Write) -> usize {
    let batch_op_size = |op: &BatchOp| match op {
        BatchOp::Put { key, value } => key_size(key) + value.len(),
        BatchOp::Delete { key } => key_size(key),
    };
    let conditional_op_size = |step: &ConditionalOp| match step {
        ConditionalOp::Write(key, value) => key_size(key) + length(value),
        ConditionalOp::Get(key) | ConditionalOp::Increment(key, _) => key_size(key),
    };
    match write {
        Write::Put { value, .. } => value.len(),
        Write::CompareAndSwap { expected, new, .. } => length(expected) + length(new),
        Write::Batch { ops } => ops.iter().map(batch_op_size).sum(),
        Write::ConditionalTxn(txn) => {
            let compares = txn.compares.iter().map(|compare| key_size(&compare.key) + length(&compare.expected));
            compares.chain(txn.success.iter().chain(&txn.failure).map(conditional_op_size)).sum()
        }
        _ => 0,
    }
}

fn length(value: &Option<Bytes>) -> usize {
    value.as_ref().map_or(0, Bytes::len)
}
