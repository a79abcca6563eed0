//! The transaction coordinator, which runs at the gateway (docs/design/transactions.md).
//!
//! | module | responsibility |
//! |---|---|
//! | `operations` | sends single operations and scans of a [`Txn`], range by range |
//! | `get_many` | reads, and optionally locks, several keys with one request per range |
//! | `scan_many` | scans many spans with concurrent requests, and reads ahead |
//! | `skip_locked` | reads the candidates for `SKIP LOCKED`, without waiting and without validation |
//! | `statement` | limits the restarts of a READ COMMITTED statement, and finds what has changed since its snapshot |
//! | `uncertainty` | lowers the uncertainty limit by polling the clocks of all stores, or by asking the ranges |
//! | `writes` | keeps writes at the gateway until the commit, or sends them at once |
//! | `stream` | sends the writes of a large statement in the background, and hides them from its reads |
//! | `condense` | keeps the locks of a large transaction in bounded memory |
//! | `reads` | keeps the spans that were read, in bounded memory |
//! | `refresh` | moves the read timestamp forward if nothing that was read has changed |
//! | `compare` | finds out whether a newer version has changed the part of a value that was read |
//! | `locks` | tracks the locks, detects their loss, and releases them after a rollback to a savepoint |
//! | `guards` | validates reads that the caller made from a cache, and enforces the commit deadline |
//! | `fences` | makes the commit depend on locks that are still held |
//! | `heartbeat` | heartbeats the transaction record from the first write or lock on |
//! | `commit_state` | checks the transitions from the first operation to the outcome |
//! | `commit` | commits or rolls back |
//! | `cleanup`, `limiter` | make the commit explicit and resolve the locks, in the background |
//! | `collect` | replaces the records of committed transactions with dedup records, in batches |
//! | `parallel` | writes intents with one request per range, and stages the record along with them |
//! | `one_shot` | runs and retries transactions that are submitted as a whole |
//! | `push`, `deadlock` | push lock holders for waiting requests, recover staged transactions, break deadlocks |
//! | `reported_waits` | tells the deadlock detector about waits that no range sees |
//! | `metrics` | counts transactions and their outcomes |
//!
//! Beginning a transaction writes nothing, and a transaction that only reads needs no record. The coordinator lives
//! only as long as its [`Txn`]: dropping that without a commit rolls the transaction back. If the node dies, the
//! heartbeats stop, and a request that runs into the transaction's locks ends it.

mod cleanup;
mod collect;
mod commit;
mod commit_state;
mod compare;
mod condense;
mod deadlock;
mod fences;
mod get_many;
mod guards;
mod heartbeat;
mod limiter;
mod locks;
mod metrics;
mod one_shot;
mod operations;
mod parallel;
mod push;
mod reads;
mod refresh;
mod reported_waits;
mod scan_many;
mod skip_locked;
mod statement;
mod stream;
mod uncertainty;
mod writes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use commit_state::CommitState;
use flotilla_types::budget::Consumer;
use flotilla_types::{
    Fence, Isolation, Key, Priority, Purpose, RequestId, Seq, SeqRange, Timestamp, TxnId, TxnMeta, Wait, WorkClass,
};
use guards::Guards;
use locks::HeldLocks;
use reads::Reads;
use stream::WriteStream;

use crate::router::local_limit::LocalLimit;
use crate::state::txn::buffer::WriteBuffer;
use crate::state::txn::clock_polls::ClockPoll;
use crate::state::txn::heartbeat::Heartbeat;
use crate::state::txn::ignored::Ignored;
use crate::state::txn::memory::LockMemory;
use crate::{KvError, Router, ScanMeter, TxnHandle};

pub use commit::Committed;
pub use get_many::GetManyRequest;
pub use guards::GuardCache;
pub use one_shot::TxnResult;
pub use reads::{Projected, Projection};
pub use reported_waits::WaitHandle;
pub use writes::KeyWrite;

/// Options for one transaction.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TxnOptions {
    /// The isolation level.
    pub isolation: Isolation,
    /// The priority in conflicts and deadlocks.
    pub priority: Priority,
    /// Whether to wait out the maximum clock offset before acknowledging the commit. Every transaction that starts
    /// afterwards, on any node, is then ordered after this one.
    pub strict: bool,
    /// A timestamp returned by an earlier operation. The transaction sees everything that the operation saw.
    pub causality_token: Option<Timestamp>,
    /// Makes this a read-only historical transaction.
    pub as_of: Option<AsOf>,
    /// Whether the locks of locking reads are replicated, so that they survive a crash, at the cost of one
    /// consensus round each. Without it, the failure of a leader may cause a restart.
    pub durable_locks: bool,
    /// Whether every write locks its key before its step returns, at the cost of one consensus round per step.
    ///
    /// By default the coordinator buffers writes and sends them with the commit, which may therefore wait for locks.
    /// Later steps see the buffered writes. Below SERIALIZABLE, a buffered write still locks its key in its step, in
    /// the leader's memory. At SERIALIZABLE, a write of an unlocked key is not buffered if it must not wait for locks.
    pub unbuffered: bool,
}

/// The timestamp of a historical transaction. All reads use that one timestamp and go to the nearest replica that has
/// closed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AsOf {
    /// Read at exactly this timestamp.
    At(Timestamp),
    /// Bounded staleness: read at a timestamp no older than this duration and not below the causality token. The
    /// replica that serves the first read chooses a recent timestamp that it can serve.
    MaxStaleness(Duration),
}

/// Maximum bytes that one request may write to a range. The Raft entry must fit in one message.
const REQUEST_BYTES_MAX: usize = 8 << 20;

/// The time that [`Txn::time_allowance`] grants for each key, which is many times what a refresh takes.
const TIME_PER_KEY: Duration = Duration::from_micros(50);

/// A transaction remembers one rollback of locks for this many bytes of `TxnConfig::exact_locks_bytes_max`, which makes
/// 64 by default.
const LOCK_BYTES_PER_ROLLBACK: usize = 128 << 10;

/// A point within a transaction that it can roll back to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Savepoint {
    /// The sequence number of the last operation before the savepoint.
    seq: Seq,
    /// The number of older savepoints. It distinguishes savepoints with the same sequence number.
    depth: usize,
}

/// An interactive transaction. Dropping it without a commit rolls it back.
///
/// # Cancellation
/// Dropping the future of a read that takes no locks leaves the transaction usable. Dropping that of a write or a
/// locking read while it waits does not: later steps and the commit then fail with `RetryTxn`
/// ([`crate::RetryReason::Interrupted`]), until a rollback to a savepoint has undone the step.
pub struct Txn {
    router: Router,
    options: TxnOptions,
    id: TxnId,
    /// The deduplication id; see [`TxnMeta::commit_id`].
    commit_id: RequestId,
    state: CommitState,
    /// The read and commit timestamps. `None` until the first operation, which also adds the transaction to the
    /// registry.
    timestamps: Option<Timestamps>,
    /// The poll that may lower the uncertainty limit. It must have been joined after that limit was set.
    clock_poll: Option<Arc<ClockPoll>>,
    /// A lower uncertainty limit for some keys. It too must have been requested after that limit was set.
    local_limit: Option<Arc<LocalLimit>>,
    /// Whether a scan of the current statement has not waited for the uncertainty limit, and should move there later.
    has_deferred_limit: bool,
    /// Whether [`Self::fix_snapshot`] has succeeded.
    has_fixed_snapshot: bool,
    /// The metadata that is stored with every lock. `None` until the first write or lock.
    meta: Option<TxnMeta>,
    /// The sequence number of the last operation.
    seq: Seq,
    /// The sequence number at each open savepoint, oldest first.
    savepoints: Vec<Seq>,
    ignored: Ignored,
    buffer: WriteBuffer,
    stream: WriteStream,
    /// `None` unless the transaction is charged to a user.
    lock_memory: Option<LockMemory>,
    /// The layers of the buffer, and the streamed writes, that were sent after a later savepoint, in that order.
    flushed: Vec<FlushedLayer>,
    reads: Reads,
    /// The part of each value that the current read uses. Set only while a [`Projected`] exists.
    projection: Option<Projection>,
    /// An estimate of the number of keys that a refresh has to examine.
    keys_read: u64,
    guards: Guards,
    fences: BTreeSet<Fence>,
    /// Whether the caller marks the start of each statement. Otherwise every step is a statement.
    has_explicit_statements: bool,
    /// The resume key of the last scan, if that scan is incomplete.
    scan_resume: Option<Key>,
    /// The work class of the handle that began the transaction.
    work_class: WorkClass,
    /// Counts what the current statement has scanned.
    scanned: ScanMeter,
    /// The total size of the locked keys and written values, which `TxnConfig::bytes_max` limits.
    bytes: usize,
    /// The number of times that writes were accepted. A suspended scan notices them by it.
    write_count: u64,
    /// The key of the transaction record, if it was chosen before `meta` was set. Unless it is set earlier, the first
    /// locking request sets it, even if that request fails.
    anchor: Option<Key>,
    heartbeat: Arc<Heartbeat>,
    held: HeldLocks,
    /// For a conditional transaction, whether all its comparisons were true, and hence which branch it runs. `None` if
    /// there are no comparisons. This is unrelated to whether the transaction commits.
    succeeded: Option<bool>,
    /// The purpose of the values written so far, with which the commit sends those that are buffered. `None` if there
    /// are none, and `Data` if any had that purpose.
    purpose_of_values: Option<Purpose>,
}

/// Buffered writes that became intents under a new sequence number. A rollback to a savepoint between the two numbers
/// must keep them.
#[derive(Debug, Clone, Copy)]
struct FlushedLayer {
    /// The sequence number of the last step that wrote to the layer.
    written: Seq,
    /// The sequence number of the intents.
    sent: Seq,
}

/// The timestamps of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Timestamps {
    /// The initial read timestamp, from which the transaction's age is measured.
    started: Timestamp,
    /// The read timestamp.
    read: Timestamp,
    /// The lowest timestamp at which the transaction can commit.
    write: Timestamp,
    /// The uncertainty limit. All writes acknowledged before the transaction began are at or below it.
    limit: Timestamp,
}

impl Timestamps {
    /// Moves the read timestamp up to at least `to`. The other timestamps stay at or above it.
    fn forward_read(&mut self, to: Timestamp) {
        self.read = self.read.max(to);
        self.write = self.write.max(self.read);
        self.limit = self.limit.max(self.read);
    }
}

impl Router {
    /// Begins a transaction. Nothing is sent until its first operation.
    ///
    /// # Errors
    /// Fails if the clock is unavailable, or if the causality token or the historical timestamp is further ahead than
    /// the maximum clock offset.
    pub fn begin(&self, options: TxnOptions) -> Result<Txn, KvError> {
        self.begin_with_id(self.request_id()?, options)
    }

    /// Begins a transaction whose id is `id`, which must be unique and have the current time as its issue time.
    ///
    /// # Errors
    /// See [`Router::begin`].
    pub fn begin_with_id(&self, id: RequestId, options: TxnOptions) -> Result<Txn, KvError> {
        let upper_bound = self.max_cluster_time()?;
        if let Some(AsOf::At(timestamp)) = options.as_of
            && timestamp > upper_bound
        {
            return Err(KvError::FutureTimestamp { timestamp });
        }
        options.causality_token.map_or(Ok(()), |token| check_token(token, upper_bound))?;
        Ok(self.begin_as(id, options, id.into()))
    }

    /// Returns the current time plus the maximum clock offset. No node's clock can be ahead of that.
    fn max_cluster_time(&self) -> Result<Timestamp, KvError> {
        let clock = &self.shared.clock;
        Ok(clock.now()?.plus(clock.max_offset()))
    }

    /// Waits until this node's clock has passed a causality token, so that later requests through this gateway are
    /// ordered after the response that returned the token.
    ///
    /// # Errors
    /// Fails if the token is too far ahead to come from this cluster, the clock is unavailable, or the deadline passes.
    pub async fn wait_for_token(&self, token: Timestamp, deadline: Duration) -> Result<(), KvError> {
        check_token(token, self.max_cluster_time()?)?;
        self.wait_for(token, deadline).await
    }

    /// Begins transaction `id` with the deduplication id `commit_id`. All attempts of a one-shot transaction share that
    /// id, so that at most one of them commits.
    fn begin_as(&self, commit_id: RequestId, options: TxnOptions, id: TxnId) -> Txn {
        let (mut router, heartbeat) = (self.clone(), Arc::<Heartbeat>::default());
        router.txn = Some(Arc::clone(&heartbeat));
        let mut txn = Txn {
            router,
            options,
            id,
            commit_id,
            state: CommitState::default(),
            timestamps: None,
            clock_poll: None,
            local_limit: None,
            has_deferred_limit: false,
            has_fixed_snapshot: false,
            meta: None,
            seq: Seq::default(),
            savepoints: Vec::new(),
            ignored: Ignored::default(),
            buffer: self.shared.txn_memory.node_buffer(),
            stream: WriteStream::default(),
            lock_memory: None,
            flushed: Vec::new(),
            reads: Reads::default(),
            projection: None,
            keys_read: 0,
            guards: Guards::default(),
            fences: BTreeSet::new(),
            has_explicit_statements: false,
            scan_resume: None,
            work_class: self.origin.class,
            scanned: ScanMeter::default(),
            bytes: 0,
            write_count: 0,
            anchor: None,
            heartbeat,
            held: HeldLocks::default(),
            succeeded: None,
            purpose_of_values: None,
        };
        if let Some(consumer) = &self.consumer {
            txn.charge_to(consumer);
        }
        txn
    }
}

impl Txn {
    /// Returns the transaction id.
    #[must_use]
    pub const fn id(&self) -> TxnId {
        self.id
    }

    /// Charges the memory of the write buffer and of the locks to `consumer`. A step whose own keys exceed what is
    /// left of the consumer's share of the memory for locks then fails with `OutOfMemory`.
    ///
    /// # Panics
    /// Panics if the transaction has buffered a write.
    pub fn charge_to(&mut self, consumer: &Consumer) {
        assert!(self.buffer.is_empty(), "transaction {} is charged to a user after its first write", self.id);
        let (buffer, lock_memory) = self.router.shared.txn_memory.for_consumer(consumer);
        (self.buffer, self.lock_memory) = (buffer, Some(lock_memory));
    }

    /// Returns the handle for querying the transaction's outcome, or `None` if it has not written or locked a key.
    #[must_use]
    pub fn handle(&self) -> Option<TxnHandle> {
        self.meta.as_ref().map(TxnHandle::from)
    }

    /// Returns the read timestamp, or `None` before the first operation.
    #[must_use]
    pub fn read_timestamp(&self) -> Option<Timestamp> {
        self.timestamps.map(|timestamps| timestamps.read)
    }

    /// Returns whether the transaction can take another step without a rollback.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        self.state.is_active()
    }

    /// Returns the time to add to the deadline of a step that may have to examine all keys that the transaction has
    /// read or locked: a commit, a rollback that releases locks, or any step that may refresh.
    #[must_use]
    pub fn time_allowance(&self) -> Duration {
        let keys = self.keys_read + (self.heartbeat.locks().count() + self.bytes / 1024) as u64;
        TIME_PER_KEY * u32::try_from(keys).unwrap_or(u32::MAX)
    }

    /// Sets the purpose of the following steps (see [`Router::for_purpose`]). Does nothing if the transaction has
    /// written a value as [`Purpose::Data`], because that may still be buffered and would be admitted along with them.
    pub fn set_purpose(&mut self, purpose: Purpose) {
        if self.purpose_of_values != Some(Purpose::Data) {
            self.router.origin.purpose = purpose;
        }
    }

    /// Records that a transaction from [`Router::begin_once`] has found its condition to be false, which
    /// [`Router::committed_result`] then reports. The transaction must have locked a key, and must write nothing.
    pub fn fail_condition(&mut self) {
        assert!(self.meta.is_some() && self.buffer.is_empty(), "the record of {} would not store the result", self.id);
        self.succeeded = Some(false);
    }

    /// Creates a savepoint.
    ///
    /// # Errors
    /// Fails if an earlier operation failed. That operation may have written after all, so it must be rolled back
    /// first.
    pub fn savepoint(&mut self) -> Result<Savepoint, KvError> {
        self.state.check_active()?;
        self.savepoints.push(self.seq);
        Ok(Savepoint { seq: self.seq, depth: self.savepoints.len() - 1 })
    }

    fn has_savepoint(&self, savepoint: Savepoint) -> bool {
        self.savepoints.get(savepoint.depth) == Some(&savepoint.seq)
    }

    /// Undoes all writes since `savepoint`. The savepoint and all locks are kept. A failed transaction becomes usable
    /// again. [`Self::rollback_and_unlock`] also releases the locks. A lock that is kept here is released by a later
    /// call of that function if the transaction has locked or written the same key again since that call's savepoint.
    ///
    /// # Errors
    /// Returns `Invalid` if the savepoint is unknown, was released, or was discarded by a rollback to an earlier one.
    /// Returns `TxnAborted` if the transaction was aborted.
    pub fn rollback_to(&mut self, savepoint: Savepoint) -> Result<(), KvError> {
        if !self.has_savepoint(savepoint) {
            return Err(KvError::Invalid { message: "the transaction has no such savepoint".to_owned() });
        }
        if self.heartbeat.is_aborted() {
            return Err(self.aborted());
        }
        if let Some((meta, key)) = self.state.undo_interruption() {
            self.track_possible_lock(&meta, &key);
        }
        self.savepoints.truncate(savepoint.depth + 1);
        self.buffer.remove(|seq| seq > savepoint.seq);
        self.stream.roll_back(savepoint.seq);
        self.reads.restore_replaced(savepoint.seq);
        self.flushed.retain(|layer| layer.written <= savepoint.seq);
        // Roll back all sequence numbers since the savepoint, except those under which older writes were flushed.
        let kept: Vec<Seq> = self.flushed.iter().map(|layer| layer.sent).filter(|sent| *sent > savepoint.seq).collect();
        let mut from = savepoint.seq.next();
        for end in kept.into_iter().chain([self.seq.next()]) {
            if from < end {
                self.ignore(SeqRange { from, to: Seq(end.0 - 1) });
            }
            from = end.next();
        }
        self.state.recover();
        Ok(())
    }

    /// Records that the buffered writes up to `written` have become intents with the current sequence number.
    fn record_flushed_layer(&mut self, written: Seq) {
        assert!(written < self.seq, "writes up to {written:?} were flushed under the older {:?}", self.seq);
        self.flushed.push(FlushedLayer { written, sent: self.seq });
        let savepoints = &self.savepoints;
        self.flushed.retain(|layer| {
            let next = savepoints.partition_point(|savepoint| *savepoint < layer.written);
            savepoints.get(next).is_some_and(|savepoint| *savepoint < layer.sent)
        });
    }

    /// Returns [`flotilla_types::TxnHeader::recent_views`]. A rollback can also end at a layer that it keeps.
    fn recent_views(&self) -> Vec<Seq> {
        const VIEWS_MAX: usize = 16;
        let savepoints = self.savepoints.iter().rev().take(VIEWS_MAX).copied();
        let layers = self.flushed.iter().rev().take(VIEWS_MAX).map(|layer| layer.sent);
        let mut views: Vec<Seq> = savepoints.chain(layers).chain(self.stream.read_seq()).collect();
        views.sort_unstable();
        views.drain(..views.len().saturating_sub(VIEWS_MAX));
        views
    }

    /// Marks a range of sequence numbers as rolled back.
    fn ignore(&mut self, rolled_back: SeqRange) {
        let lock_only_max = self.router.shared.config.txn.exact_locks_bytes_max / LOCK_BYTES_PER_ROLLBACK;
        let forgotten = self.ignored.insert(rolled_back, self.seq, lock_only_max.max(1));
        if !forgotten.is_empty() {
            self.held.remove_grants(&forgotten);
        }
    }

    /// Releases `savepoint` and all later savepoints. The writes made since are kept.
    pub fn release(&mut self, savepoint: Savepoint) {
        if self.has_savepoint(savepoint) {
            self.savepoints.truncate(savepoint.depth);
        }
    }

    /// Returns the transaction's timestamps. The first call reads the clock and registers the transaction.
    fn timestamps(&mut self) -> Result<Timestamps, KvError> {
        if let Some(polled) = self.polled_limit()
            && let Some(timestamps) = &mut self.timestamps
        {
            timestamps.limit = timestamps.limit.min(polled).max(timestamps.read);
        }
        if let Some(timestamps @ Timestamps { started, read, write, limit }) = self.timestamps {
            assert!(started <= read && read <= write.min(limit), "timestamps are out of order: {timestamps:?}");
            return Ok(timestamps);
        }
        let (now, limit) = (self.router.shared.clock.now()?, self.router.max_cluster_time()?);
        let floor = self.options.causality_token.map_or(now, |token| now.max(token.next()));
        // A historical read has no uncertainty interval.
        let as_of = |at| Timestamps { started: at, read: at, write: at, limit: at };
        let timestamps = match self.options.as_of {
            Some(AsOf::At(at)) => as_of(at),
            Some(AsOf::MaxStaleness(bound)) => {
                as_of(now.minus(bound).max(self.options.causality_token.unwrap_or_default()))
            }
            None => Timestamps { started: floor, read: floor, write: floor, limit: limit.max(floor) },
        };
        self.timestamps = Some(timestamps);
        let (shared, options) = (&self.router.shared, &self.options);
        shared.registry.insert(self.id, options.isolation, options.priority, &self.heartbeat, shared.clock.mono());
        Ok(timestamps)
    }

    /// Fails if the transaction exceeds the maximum age, either now or at timestamp `at`. Historical transactions are
    /// exempt: they block nothing, and can run until GC reaches their timestamp. So are those that only read a fixed
    /// snapshot.
    fn check_age(&self, at: Timestamp) -> Result<(), KvError> {
        let max = self.router.txn_age_max();
        let is_exempt = self.options.as_of.is_some() || (self.has_fixed_snapshot && self.meta.is_none());
        let Some(timestamps) = self.timestamps.filter(|_| !is_exempt) else { return Ok(()) };
        let now = self.router.shared.clock.now().unwrap_or_default();
        if now.max(at) <= timestamps.started.plus(max) { Ok(()) } else { Err(KvError::TxnTooOld { max }) }
    }

    /// Returns the error for a transaction whose record is aborted: `TxnTooOld` if that applies, else `TxnAborted`.
    fn aborted(&self) -> KvError {
        let message = "another transaction needed its locks, or its heartbeats expired".to_owned();
        self.check_age(Timestamp::ZERO).err().unwrap_or(KvError::TxnAborted { message, other: None, cause: None })
    }

    /// Places the transaction record at `key`, unless its place has been chosen. Use this before a batch whose lowest
    /// key may be far from the keys that the transaction writes.
    pub fn prefer_anchor(&mut self, key: &Key) {
        if self.meta.is_none() {
            self.anchor.get_or_insert_with(|| key.clone());
        }
    }

    /// Sets the key of the transaction record, which otherwise defaults to the first key locked.
    fn anchor_at(&mut self, key: Key) {
        let chosen = self.anchor.get_or_insert_with(|| key.clone());
        assert_eq!(*chosen, key, "the anchor of transaction {} must not change", self.id);
    }

    fn is_serializable(&self) -> bool {
        self.options.isolation == Isolation::Serializable
    }
}

/// Rejects a causality token that is too far in the future to have come from this cluster.
fn check_token(token: Timestamp, upper_bound: Timestamp) -> Result<(), KvError> {
    if token <= upper_bound {
        return Ok(());
    }
    let message = format!("the causality token {token} is too far in the future to come from this cluster");
    Err(KvError::Invalid { message })
}

/// Options for executing one operation of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Call {
    wait: Wait,
    /// The deadline, on the router's monotonic clock.
    deadline: Duration,
    /// Whether the operation may acquire locks.
    locks: bool,
    /// Whether it may also write.
    writes: bool,
    /// Whether READ COMMITTED keeps its current snapshot instead of taking a new one. Set for the per-range requests of
    /// a scan, which together form one statement.
    keeps_snapshot: bool,
}

impl Call {
    const fn new(wait: Wait, deadline: Duration) -> Self {
        Self { wait, deadline, locks: false, writes: false, keeps_snapshot: false }
    }
}

impl Drop for Txn {
    fn drop(&mut self) {
        if !self.state.has_ended() {
            self.state.abandon();
            self.abort("dropped");
        }
        if self.timestamps.is_some() {
            self.router.shared.registry.remove(self.id);
        }
    }
}
