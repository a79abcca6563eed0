//! The transaction coordinator, which runs at the gateway (docs/design/transactions.md).
//!
//! # An example
//!
//! A SERIALIZABLE transaction T copies the value of `a` to `b`, which lies in another range. Its writes are
//! [unbuffered](TxnOptions::unbuffered), so that each call sends a request.
//!
//! ```text
//!                                                                  T reads at   T can commit at
//! 1. read      T takes its timestamps from the clock, and reads a.     10             10
//!              The read set now holds a.
//! 2. write     T writes an intent on b, which becomes the anchor of    10             10
//!              its record. The heartbeats start.
//! 3. push      R reads b at 20 and finds the intent. It pushes T's     10             10
//!              record above 20, and reads the older value.
//! 4. commit    T tries to commit at 10. The record reports the push.   10             21
//! 5. refresh   The range of a has no version of it in (10, 21], and    21             21
//!              from now on accepts none.
//! 6. commit    The record commits at 21, and the intent becomes a version at 21.
//! ```
//!
//! The serial order is R, T, although T began first. If another transaction had written `a` at 15, the refresh would
//! fail, and T would return `RetryTxn`: it has read a value that is out of date at every timestamp at which it can
//! commit. Below SERIALIZABLE, T skips the refresh and commits.
//!
//! # Modules
//!
//! The state of a [`Txn`] is divided among the types in `parts`, which send nothing. The other modules send the
//! requests, and report the results to those types.
//!
//! | module | responsibility |
//! |---|---|
//! | `admission` | makes a client's transaction wait before its first step while the store is overloaded |
//! | `step` | builds headers, sends a single operation, and records failures |
//! | `retry` | repeats a step above the uncertain or newer versions that it has found |
//! | `statement` | begins and repeats statements, and takes the snapshots of READ COMMITTED |
//! | `read` | gets and scans, refreshes what they have read, and lowers the uncertainty limit |
//! | `write` | buffers writes, sends them as intents, or streams them |
//! | `locks` | detects the loss of locks, condenses them, and releases them after a rollback to a savepoint |
//! | `validate` | checks the guards, fences and other conditions at the commit timestamp |
//! | `heartbeat` | heartbeats the transaction record from the first write or lock on |
//! | `commit` | commits or rolls back |
//! | `cleanup` | makes the commit explicit, resolves the locks and collects the record, in the background |
//! | `one_shot` | runs and retries transactions that are submitted as a whole |
//! | `conflict` | pushes lock holders for waiting requests, recovers staged transactions, and breaks deadlocks |
//! | `metrics` | counts transactions and their outcomes |
//!
//! Beginning a transaction writes nothing, and a transaction that only reads needs no record. The coordinator lives
//! only as long as its [`Txn`]: dropping that without a commit rolls the transaction back. If the node dies, the
//! heartbeats stop, and a request that runs into the transaction's locks ends it.

mod admission;
mod cleanup;
mod commit;
mod conflict;
mod heartbeat;
mod locks;
mod metrics;
mod one_shot;
mod parts;
mod read;
mod retry;
mod statement;
mod step;
mod validate;
mod write;

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::budget::Consumer;
use flotilla_types::{Isolation, Key, Priority, Purpose, RequestId, SeqRange, Timestamp, TxnId};
use parts::{CommitState, Conditions, HeldLocks, ReadSet, Record, Statement, Timestamps, TxnTimestamps, WriteSet};

use crate::{KvError, Permit, Router, TxnHandle};

pub use commit::Committed;
pub use conflict::reported_waits::WaitHandle;
pub use one_shot::TxnResult;
pub use parts::{Condition, ConditionCache, KeyWrite, LockGrant, OnRollback, Owner, Projection, Savepoint};
pub use read::Projected;
pub use read::get_many::GetManyRequest;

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
    /// Whether the transaction has no maximum age, from cluster version 16 on. It must run at READ COMMITTED and write
    /// nothing, because it would otherwise hold back garbage collection.
    pub long_lived: bool,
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

/// An interactive transaction. Dropping it without a commit rolls it back.
///
/// # Cancellation
/// Dropping the future of a read that takes no locks leaves the transaction usable. Dropping that of a write or a
/// locking read while it waits does not: later steps and the commit then fail with `RetryTxn`
/// ([`crate::RetryReason::Interrupted`]), until a rollback to a savepoint has undone the step.
pub struct Txn {
    router: Router,
    options: TxnOptions,
    state: CommitState,
    timestamps: TxnTimestamps,
    record: Record,
    statement: Statement,
    reads: ReadSet,
    writes: WriteSet,
    held: HeldLocks,
    conditions: Conditions,
    /// See [`Txn::admit`].
    permit: Option<Permit>,
}

impl Router {
    /// Begins a transaction. Nothing is sent until its first operation.
    ///
    /// # Errors
    /// Fails if the clock is unavailable, or if the causality token or the historical timestamp is further ahead than
    /// the maximum clock offset.
    pub fn begin(&self, options: TxnOptions) -> Result<Txn, KvError> {
        let id = self.request_id()?;
        self.check_timestamps_of(&options)?;
        Ok(self.begin_as(id, options, id.into()))
    }

    /// Begins a transaction whose id is `id`, which must be unique and have the current time as its issue time.
    ///
    /// # Errors
    /// See [`Router::begin`].
    pub fn begin_with_id(&self, id: RequestId, options: TxnOptions) -> Result<Txn, KvError> {
        self.shared.clock.now()?;
        self.check_timestamps_of(&options)?;
        Ok(self.begin_as(id, options, id.into()))
    }

    /// Rejects a historical timestamp or a causality token that is ahead of every node's clock.
    fn check_timestamps_of(&self, options: &TxnOptions) -> Result<(), KvError> {
        if let Some(AsOf::At(timestamp)) = options.as_of
            && timestamp > self.max_cluster_time()?
        {
            return Err(KvError::FutureTimestamp { timestamp });
        }
        options.causality_token.map_or(Ok(()), |token| check_token(token, self.max_cluster_time()?))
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
        let (mut router, record) = (self.clone(), Record::new(id, commit_id));
        if options.long_lived {
            assert_eq!(options.isolation, Isolation::ReadCommitted, "a long-lived transaction cannot keep a snapshot");
            record.heartbeat().mark_long_lived();
        }
        router.txn = Some(Arc::clone(record.heartbeat()));
        let writes = WriteSet::new(self.shared.txn_memory.node_buffer(), &options, &self.shared.config.txn);
        let mut txn = Txn {
            state: CommitState::default(),
            timestamps: TxnTimestamps::default(),
            statement: Statement::new(&options, self.origin.class),
            reads: ReadSet::default(),
            held: HeldLocks::new(&options, &writes, Arc::clone(record.heartbeat())),
            conditions: Conditions::default(),
            permit: None,
            router,
            options,
            record,
            writes,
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
        self.record.id()
    }

    /// Charges the memory of the write buffer and of the locks to `consumer`. A step whose own keys exceed what is
    /// left of the consumer's share of the memory for locks then fails with `OutOfMemory`.
    ///
    /// # Panics
    /// Panics if the transaction has buffered a write.
    pub fn charge_to(&mut self, consumer: &Consumer) {
        let (buffer, lock_memory, read_memory) = self.router.shared.txn_memory.for_consumer(consumer);
        self.writes.replace_buffer(buffer);
        self.held.charge_to(lock_memory);
        self.reads.charge_to(read_memory);
    }

    /// Returns the handle for querying the transaction's outcome, or `None` if it has not written or locked a key.
    #[must_use]
    pub fn handle(&self) -> Option<TxnHandle> {
        self.record.meta().map(TxnHandle::from)
    }

    /// Returns the read timestamp, or `None` before the first operation.
    #[must_use]
    pub fn read_timestamp(&self) -> Option<Timestamp> {
        self.timestamps.get().map(|timestamps| timestamps.read)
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
        let keys = self.reads.key_count() + (self.held.all().count() + self.writes.bytes() / 1024) as u64;
        TIME_PER_KEY * u32::try_from(keys).unwrap_or(u32::MAX)
    }

    /// Sets the purpose of the following steps (see [`Router::for_purpose`]). Does nothing if the transaction has
    /// written a value as [`Purpose::Data`], because that may still be buffered and would be admitted along with them.
    pub fn set_purpose(&mut self, purpose: Purpose) {
        if self.writes.purpose_of_values() != Some(Purpose::Data) {
            self.router.origin.purpose = purpose;
        }
    }

    /// Records that a transaction from [`Router::begin_once`] has found its condition to be false, which
    /// [`Router::committed_result`] then reports. The transaction must have locked a key, and must write nothing.
    pub fn fail_condition(&mut self) {
        assert!(
            self.record.meta().is_some() && self.writes.buffer().is_empty(),
            "the record of {} would not store the result",
            self.record.id()
        );
        self.record.set_succeeded(false);
    }

    /// Creates a savepoint.
    ///
    /// # Errors
    /// Fails if an earlier operation failed. That operation may have written after all, so it must be rolled back
    /// first.
    pub fn savepoint(&mut self) -> Result<Savepoint, KvError> {
        self.state.check_active()?;
        Ok(self.conditions.mark(self.writes.savepoint()))
    }

    /// Undoes all writes since `savepoint`. The savepoint and all locks are kept. A failed transaction becomes usable
    /// again. [`Self::rollback_and_unlock`] also releases the locks. A lock that is kept here is released by a later
    /// call of that function if the transaction has locked or written the same key again since that call's savepoint.
    ///
    /// # Errors
    /// Returns `Invalid` if the savepoint is unknown, was released, or was discarded by a rollback to an earlier one.
    /// Returns `TxnAborted` if the transaction was aborted.
    pub fn rollback_to(&mut self, savepoint: Savepoint) -> Result<(), KvError> {
        if !self.writes.has_savepoint(savepoint) {
            return Err(KvError::Invalid { message: "the transaction has no such savepoint".to_owned() });
        }
        if self.record.heartbeat().is_aborted() {
            return Err(self.aborted());
        }
        if let Some((meta, key)) = self.state.undo_interruption() {
            self.track_possible_lock(&meta, &key);
        }
        self.writes.roll_back(savepoint, |forgotten| self.held.remove_grants(forgotten));
        self.reads.roll_back(savepoint);
        self.conditions.roll_back(savepoint);
        self.state.recover();
        Ok(())
    }

    /// Marks a range of sequence numbers as rolled back.
    fn ignore(&mut self, rolled_back: SeqRange) {
        self.held.remove_grants(&self.writes.ignore(rolled_back));
    }

    /// Releases `savepoint` and all later savepoints. The writes made since are kept.
    pub fn release(&mut self, savepoint: Savepoint) {
        self.writes.release(savepoint);
    }

    /// Returns the transaction's timestamps. The first call reads the clock and registers the transaction.
    fn timestamps(&mut self) -> Result<Timestamps, KvError> {
        if let Some(timestamps) = self.timestamps.apply_poll() {
            return Ok(timestamps);
        }
        let now = self.read_clock()?;
        let (shared, options) = (&self.router.shared, &self.options);
        let owner = (self.router.origin.account, self.router.owner);
        shared.registry.insert(
            self.record.id(),
            (options.isolation, options.priority),
            owner,
            self.record.heartbeat(),
            now,
        );
        Ok(self.timestamps.start(options, now, now.plus(shared.clock.max_offset())))
    }

    fn read_clock(&mut self) -> Result<Timestamp, KvError> {
        self.timestamps.read_clock(&*self.router.shared.clock)
    }

    /// Returns the clock reading that [`Self::check_usable`] has taken, or a later one.
    fn last_reading(&mut self) -> Result<Timestamp, KvError> {
        self.timestamps.last_reading().map_or_else(|| self.read_clock(), Ok)
    }

    /// Fails if the transaction exceeds the maximum age, either now or at timestamp `at`.
    fn check_age(&self, at: Timestamp) -> Result<(), KvError> {
        self.check_age_at(at.max(self.router.shared.clock.now().unwrap_or_default()))
    }

    /// Fails if the transaction exceeds the maximum age at timestamp `at`. Historical transactions are exempt: they
    /// block nothing, and can run until GC reaches their timestamp. So are those that only read a fixed snapshot.
    fn check_age_at(&self, at: Timestamp) -> Result<(), KvError> {
        let Some(max) = self.record.heartbeat().age_max(&self.router) else { return Ok(()) };
        let is_exempt =
            self.options.as_of.is_some() || (self.timestamps.has_fixed_snapshot() && self.record.meta().is_none());
        let Some(timestamps) = self.timestamps.get().filter(|_| !is_exempt) else { return Ok(()) };
        if at <= timestamps.started.plus(max) { Ok(()) } else { Err(KvError::TxnTooOld { max }) }
    }

    /// Returns the error for a transaction whose record is aborted: `TxnTooOld` if that applies, else `TxnAborted`.
    fn aborted(&self) -> KvError {
        let message = "another transaction needed its locks, or its heartbeats expired".to_owned();
        self.check_age(Timestamp::ZERO).err().unwrap_or(KvError::TxnAborted { message, other: None, cause: None })
    }

    /// Places the transaction record at `key`, unless its place has been chosen. Use this before a batch whose lowest
    /// key may be far from the keys that the transaction writes.
    pub fn prefer_anchor(&mut self, key: &Key) {
        self.record.prefer_anchor(key);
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

impl Drop for Txn {
    fn drop(&mut self) {
        if !self.state.has_ended() {
            self.state.abandon();
            self.abort("dropped");
        }
        if self.timestamps.get().is_some() {
            self.router.shared.registry.remove(self.record.id());
        }
    }
}
