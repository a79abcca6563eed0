//! A session's handle to its KV transaction.
//!
//! It adds what SQL needs to [`Txn`]: shared use by several operators, PostgreSQL's timeouts, batches of any size, and
//! a check of the guards after every read.

use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{
    ADMISSION_MARGIN, Condition, ConditionCache, KeyWrite, KvError, LockGrant, Owner, Projection, RetryReason, Router,
    Savepoint, ScanChunk, ScanRequest, Trace, Txn, TxnOptions, WaitHandle,
};
use flotilla_kv::{ChunkLimits, SpanScan};
use flotilla_sql_functions::context::{MemoryBudget, Reservation};
use flotilla_sql_types::codec::{KEY_BYTES_MAX, check_entry_size, check_size, storage_of};
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::schema::{Oid, StorageId};
use flotilla_system::policies::derived;
use flotilla_types::budget::Consumer;
use flotilla_types::{Fence, Isolation, Key, KeySpan, Outcome, Purpose, Row, ScanOutput, Strength, Timestamp, Wait};
use futures::future::{BoxFuture, Either, join_all, select};
use futures::lock::Mutex as AsyncMutex;
use parking_lot::Mutex;

use super::KeyLock;
use super::step::{Response, Step};

/// Time after which a request to an unavailable range fails. A wait for a lock is repeated instead.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The additional time of a streamed write. A store that is behind rejects it until a compaction has finished.
const STREAM_TIME: Duration = Duration::from_secs(300);
/// A range gives up on a request up to 250 ms before its deadline, so that it can still report that the request had no
/// effect. This is the time before a deadline in which a failure is taken for that.
const EARLY_TIMEOUT_MAX: Duration = Duration::from_millis(500);
/// The least time that `statement_timeout` leaves for a commit, and for looking up its outcome. Without it, a statement
/// that ends just in time would have an unknown outcome in a healthy cluster.
const COMMIT_TIME_MIN: Duration = Duration::from_secs(1);
/// Time for which a rollback waits for the transaction's record. It then continues in the background.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between two reports that other transactions wait for a step. A report lasts for a second.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of keys in one KV step.
const BATCH_KEYS: usize = 4096;
/// Maximum number of writes without locks in one KV step, which should fit in the write buffer.
const COVERED_KEYS: usize = 256;
/// Maximum size of the rows that one step reads, in bytes, unless it reads only one.
pub(super) const CHUNK_BYTES: u64 = 1 << 20;

/// The time limits of a statement.
#[derive(Debug, Clone, Copy, Default)]
pub struct TimeLimits {
    /// When `statement_timeout` expires, on the monotonic clock.
    pub deadline: Option<Duration>,
    /// The setting `lock_timeout`.
    pub lock_timeout: Option<Duration>,
}

/// The totals of a transaction's requests to ranges; see [`Trace`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Traffic {
    pub(crate) requests: u64,
    pub(crate) bytes_received: u64,
    pub(crate) keys_skipped: u64,
}

/// A KV transaction that the operators, portals and catalog of a session share. Clones refer to the same transaction,
/// and their calls run one at a time. Dropping the last clone rolls back. A future may be dropped at any point.
/// If it was waiting for a write or a lock, the transaction is usable again only after a rollback to a savepoint.
#[derive(Clone)]
pub struct Transaction(Arc<Shared>, Option<Projection>);

struct Shared {
    router: Router,
    isolation: Isolation,
    began: Timestamp,
    wait_handle: WaitHandle,
    /// The other transactions of the session, which cannot end while this one waits for a lock.
    dependents: Mutex<Vec<WaitHandle>>,
    delegate: Mutex<Option<WaitHandle>>,
    limits: Mutex<TimeLimits>,
    round_trips: AtomicU64,
    traffic: Mutex<Traffic>,
    /// Whether a step has found a lock lost, which only giving up that lock can repair.
    has_lost_lock: AtomicBool,
    has_streamed: AtomicBool,
    /// The physical time at which the running step began, if that may wait for a lock. Otherwise zero.
    locking_since: AtomicU64,
    /// The budget for large responses while they are received, if the transaction belongs to a session.
    memory: OnceLock<MemoryBudget>,
    /// The number of keys to read in one step, for the indexes in which [`BATCH_KEYS`] rows have been too large.
    key_limits: Mutex<Vec<(IndexOfKey, usize)>>,
    state: AsyncMutex<State>,
}

/// Sets [`Shared::locking_since`] until it is dropped.
struct Locking<'a>(&'a AtomicU64);

impl<'a> Locking<'a> {
    fn begin(shared: &'a Shared) -> Self {
        shared.locking_since.store(shared.router.clock().physical().wall, Ordering::Relaxed);
        Self(&shared.locking_since)
    }
}

impl Drop for Locking<'_> {
    fn drop(&mut self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

/// The table and the storage of a key, or `None` outside the SQL keyspace.
type IndexOfKey = Option<(Oid, StorageId)>;

struct State {
    /// `None` once the transaction has ended. A `Txn` is large, and would otherwise be copied with each enclosing type.
    txn: Option<Box<Txn>>,
    /// Whether the next statement is another attempt of the last one.
    is_repeating: bool,
    /// See [`Transaction::require_admission`].
    guards: Option<Weak<dyn ConditionCache>>,
}

impl State {
    fn txn(&mut self) -> Result<&mut Txn> {
        self.txn.as_deref_mut().ok_or_else(|| error!(NO_ACTIVE_SQL_TRANSACTION, "the transaction has ended"))
    }
}

impl Transaction {
    /// Begins a transaction. Nothing is sent, and no timestamp is chosen, before the first statement.
    pub fn begin(router: &Router, options: TxnOptions) -> Result<Self> {
        let (isolation, began) = (options.isolation, router.clock().now().map_err(KvError::from)?);
        let router = router.waiting_for_storage();
        let txn = router.begin(options).map(Box::new)?;
        let shared = Shared {
            router,
            isolation,
            began,
            wait_handle: txn.wait_handle(),
            dependents: Mutex::default(),
            delegate: Mutex::default(),
            limits: Mutex::default(),
            round_trips: AtomicU64::new(0),
            traffic: Mutex::default(),
            has_lost_lock: AtomicBool::new(false),
            has_streamed: AtomicBool::new(false),
            locking_since: AtomicU64::new(0),
            memory: OnceLock::new(),
            key_limits: Mutex::default(),
            state: AsyncMutex::new(State { txn: Some(txn), is_repeating: false, guards: None }),
        };
        Ok(Self(Arc::new(shared), None))
    }

    /// Returns a handle for reads that use only `projection` of each row, or all of it for `None`. Writes to the other
    /// columns do not invalidate those reads, so these columns must not be used. See [`Txn::projected`].
    pub(crate) fn projected(&self, projection: Option<Projection>) -> Self {
        Self(Arc::clone(&self.0), projection)
    }

    /// Charges the transaction's locks, buffered writes and large reads to the owner of `budget`. Call this before the
    /// first write.
    pub async fn charge_to(&self, budget: &MemoryBudget) -> Result<()> {
        self.0.memory.get_or_init(|| budget.clone());
        self.0.state.lock().await.txn().map(|txn| txn.charge_to(&budget.consumer()))
    }

    /// Makes the first read or write wait while its store is overloaded; see [`Txn::admit`]. The guards expire during
    /// that wait, and `guards` renews them.
    pub(crate) async fn require_admission(&self, guards: Weak<dyn ConditionCache>) {
        self.0.state.lock().await.guards = Some(guards);
    }

    /// Implements [`Self::require_admission`] for a step with this first key, and whether it locks.
    async fn admit(&self, state: &mut State, first: Option<(&Key, bool)>) -> Result<()> {
        let (Some((key, locks)), Some(guards), Some(txn)) = (first, &state.guards, state.txn.as_deref_mut()) else {
            return Ok(());
        };
        if !txn.needs_admission() {
            return Ok(());
        }
        match txn.admit(key, locks, self.limited_deadline()).await {
            Ok(false) => Ok(()),
            Ok(true) => Box::pin(self.renew_guards(txn, guards.upgrade())).await,
            Err(error) => Err(Box::pin(self.not_admitted(error)).await),
        }
    }

    /// Admits the transaction before a write to `key` that is not part of it, such as that of a sequence.
    pub(crate) async fn admit_write(&self, key: &Key) -> Result<()> {
        self.admit(&mut *self.0.state.lock().await, Some((key, true))).await
    }

    async fn renew_guards(&self, txn: &mut Txn, guards: Option<Arc<dyn ConditionCache>>) -> Result<()> {
        if let Some((guards, read)) = guards.zip(txn.read_timestamp()) {
            for (owner, condition, valid_until) in guards.valid_at(read).await {
                txn.renew(owner, condition, valid_until);
            }
        }
        self.limited(pin!(txn.check_guards(self.limited_deadline()))).await
    }

    /// Converts the error of a wait for admission, which ends early if `statement_timeout` is about to expire.
    pub(crate) async fn not_admitted(&self, error: KvError) -> SqlError {
        let Some(limit) = self.limits().deadline.filter(|limit| *limit <= self.now() + ADMISSION_MARGIN) else {
            return error.into();
        };
        self.0.router.clock().sleep_until(limit).await;
        statement_timeout()
    }

    /// Returns the owner of the budget of [`Self::charge_to`], or else the node.
    pub(crate) fn consumer(&self) -> Consumer {
        self.0.memory.get().map(MemoryBudget::consumer).unwrap_or_default()
    }

    /// Returns whether the transaction belongs to an administrator or to the node itself.
    pub(crate) fn is_privileged(&self) -> bool {
        self.0.memory.get().is_none_or(|budget| budget.consumer().is_privileged())
    }

    /// Reserves memory from the budget of [`Self::charge_to`], if there is one.
    pub(crate) fn reserve_bytes(&self, bytes: usize) -> Result<Option<Reservation>> {
        self.0.memory.get().map(|budget| budget.reserve_bytes(bytes)).transpose()
    }

    /// Returns the handle for [`Router::report_wait`].
    pub(crate) fn wait_handle(&self) -> WaitHandle {
        self.0.wait_handle.clone()
    }

    /// Returns the transaction that may be waiting for a lock on behalf of the running statement, if any.
    pub(crate) fn waiter(&self) -> Option<WaitHandle> {
        let is_busy = self.0.state.try_lock().is_none();
        if is_busy { Some(self.wait_handle()) } else { self.0.delegate.lock().clone() }
    }

    /// Returns the physical time at which the running step began, if that may wait for a lock.
    pub(crate) fn locking_since(&self) -> Option<Timestamp> {
        Some(self.0.locking_since.load(Ordering::Relaxed)).filter(|wall| *wall > 0).map(Timestamp::from_wall)
    }

    /// Declares that the running statement waits in another transaction, or with `None` that it no longer does.
    pub(crate) fn set_delegate(&self, delegate: Option<WaitHandle>) {
        *self.0.delegate.lock() = delegate;
    }

    pub fn dependents(&self) -> Vec<WaitHandle> {
        self.0.dependents.lock().clone()
    }

    pub fn router(&self) -> &Router {
        &self.0.router
    }

    pub fn isolation(&self) -> Isolation {
        self.0.isolation
    }

    /// Returns a timestamp below everything that the transaction has caused. Unlike the read timestamp, it never moves.
    pub(crate) fn began(&self) -> Timestamp {
        self.0.began
    }

    /// Sets the limits for all later calls.
    pub fn set_limits(&self, limits: TimeLimits) {
        *self.0.limits.lock() = limits;
    }

    /// Declares the transactions that cannot end while this one waits, so that deadlocks through them are detected.
    pub fn set_dependents(&self, dependents: Vec<WaitHandle>) {
        *self.0.dependents.lock() = dependents;
    }

    pub fn limits(&self) -> TimeLimits {
        *self.0.limits.lock()
    }

    /// Returns the deadline for one KV request outside this transaction that starts now. It ignores
    /// `statement_timeout`, at which the session drops the request. The request would fail with another SQLSTATE.
    pub fn deadline(&self) -> Duration {
        self.now() + REQUEST_TIMEOUT
    }

    /// Returns the deadline for a request that must end by `statement_timeout`, because dropping it would hide whether
    /// it took effect. Pass the request's error to [`Self::convert`].
    pub fn limited_deadline(&self) -> Duration {
        (self.now() + REQUEST_TIMEOUT).min(self.limits().deadline.unwrap_or(Duration::MAX))
    }

    /// Like [`Self::limited_deadline`], for a step of `txn`. Any step may have to refresh all that it has read.
    fn step_deadline(&self, txn: &Txn) -> Duration {
        (self.deadline() + txn.time_allowance()).min(self.limits().deadline.unwrap_or(Duration::MAX))
    }

    fn now(&self) -> Duration {
        self.0.router.clock().mono()
    }

    /// Starts a statement. Under READ COMMITTED this takes a new snapshot, which all reads share until the next call. A
    /// read of an uncertain version can then be a retryable error, after which `rollback_to` and a new attempt can
    /// follow.
    pub async fn begin_statement(&self) -> Result<()> {
        let mut state = self.0.state.lock().await;
        let is_repeating = std::mem::take(&mut state.is_repeating);
        let txn = state.txn()?;
        let begun = if is_repeating { txn.continue_statement() } else { txn.begin_statement() };
        Ok(begun?)
    }

    /// Returns whether a step has found a lock lost. Repeating the statement would then fail in the same way.
    pub fn has_lost_lock(&self) -> bool {
        self.0.has_lost_lock.load(Ordering::Relaxed)
    }

    /// Sets [`Self::has_lost_lock`] for a table lock, and returns the error of the statement.
    pub(crate) fn report_lost_table_lock(&self) -> SqlError {
        self.0.has_lost_lock.store(true, Ordering::Relaxed);
        error!(SERIALIZATION_FAILURE, "could not serialize access: the transaction has lost a table lock")
    }

    /// Returns whether a statement has written more than one batch, with [`Self::stream_writes`].
    pub fn has_streamed(&self) -> bool {
        self.0.has_streamed.load(Ordering::Relaxed)
    }

    /// Starts a clock poll in the background, after which concurrent commits are no longer uncertain.
    pub async fn start_clock_poll(&self) {
        if let Some(txn) = &mut self.0.state.lock().await.txn {
            txn.start_clock_poll();
        }
    }

    /// Makes the next [`Self::begin_statement`] start another attempt of the current statement.
    pub async fn repeat_statement(&self) {
        self.0.state.lock().await.is_repeating = true;
    }

    /// Takes a new snapshot for the rest of a READ COMMITTED statement. Does nothing at the other levels.
    pub(crate) async fn renew_snapshot(&self) -> Result<()> {
        if self.isolation() != Isolation::ReadCommitted {
            return Ok(());
        }
        Ok(self.0.state.lock().await.txn()?.continue_statement()?)
    }

    /// Returns [`Txn::has_reads`].
    pub(crate) async fn has_reads(&self) -> bool {
        self.0.state.lock().await.txn.as_deref().is_some_and(Txn::has_reads)
    }

    /// Returns [`Txn::uses_local_limits`].
    pub(crate) async fn uses_local_limits(&self) -> bool {
        self.0.state.lock().await.txn.as_deref().is_some_and(Txn::uses_local_limits)
    }

    /// Returns whether the next scan is the first read of the snapshot, and would wait for a local limit if it is long.
    pub(crate) async fn may_await_local_limit(&self) -> bool {
        self.0.state.lock().await.txn.as_deref().is_some_and(|txn| !txn.has_reads() && txn.uses_local_limits())
    }

    /// Waits until no later read of `spans` by the statement can fail because of a concurrent write; see
    /// [`Txn::end_uncertainty`].
    pub(crate) async fn end_uncertainty(&self, spans: Vec<KeySpan>) -> Result<()> {
        let mut state = self.0.state.lock().await;
        let txn = state.txn()?;
        let request = pin!(txn.end_uncertainty(spans, self.deadline() + txn.time_allowance()));
        self.limited(request).await
    }

    /// Waits until no read can conflict or move the snapshot, and returns its timestamp; see [`Txn::fix_snapshot`].
    pub async fn fix_snapshot(&self) -> Result<Timestamp> {
        let mut state = self.0.state.lock().await;
        let txn = state.txn()?;
        let request = pin!(txn.fix_snapshot(self.deadline() + txn.time_allowance()));
        self.limited(request).await
    }

    /// Returns [`Txn::can_poll_quickly`].
    pub(crate) async fn can_poll_quickly(&self) -> bool {
        self.0.state.lock().await.txn.as_deref().is_some_and(Txn::can_poll_quickly)
    }

    /// Calls [`Txn::poll_before_reading`]. If the poll fails although no store is down, as it does while one joins the
    /// cluster, waits for up to the maximum clock offset instead.
    pub async fn poll_before_reading(&self) -> Result<()> {
        let mut state = self.0.state.lock().await;
        let txn = state.txn()?;
        self.limited(pin!(txn.poll_before_reading(self.deadline()))).await?;
        if txn.has_reads() || !txn.can_poll_quickly() {
            return Ok(());
        }
        drop(state);
        self.end_uncertainty(vec![KeySpan::ALL]).await
    }

    /// Calls [`Txn::serialize_at_snapshot`].
    pub async fn serialize_at_snapshot(&self) -> Result<()> {
        self.0.state.lock().await.txn().map(Txn::serialize_at_snapshot)
    }

    /// Returns a key in `spans` that was written or deleted after `since`; see [`Txn::find_write`].
    pub(crate) async fn find_write(&self, spans: Vec<KeySpan>, since: Timestamp) -> Result<Option<Key>> {
        let mut state = self.0.state.lock().await;
        let request = pin!(state.txn()?.find_write(spans, since, self.limited_deadline()));
        self.limited(request).await
    }

    /// Moves the read timestamp, and so the commit timestamp, up to at least `to`. That refreshes the earlier reads.
    pub async fn forward_to(&self, to: Timestamp) -> Result<()> {
        let mut state = self.0.state.lock().await;
        let txn = state.txn()?;
        let request = pin!(txn.forward_to(to, self.step_deadline(txn)));
        self.limited(request).await
    }

    /// Calls [`Txn::forget_reads`].
    pub(crate) async fn forget_reads(&self) -> Result<()> {
        self.0.state.lock().await.txn().map(Txn::forget_reads)
    }

    /// Calls [`Txn::exclude_uncertainty`].
    pub(crate) async fn exclude_uncertainty(&self, spans: Vec<KeySpan>) -> Result<()> {
        self.0.state.lock().await.txn().map(|txn| txn.exclude_uncertainty(spans))
    }

    /// Returns the read timestamp, or `None` before the first statement.
    pub async fn read_timestamp(&self) -> Option<Timestamp> {
        self.0.state.lock().await.txn.as_deref()?.read_timestamp()
    }

    /// Makes the transaction depend on a condition that is known to hold up to `valid_until`; see [`Txn::rely_on`].
    pub(crate) async fn rely_on(&self, owner: Owner, condition: Condition, valid_until: Timestamp) -> Result<()> {
        self.0.state.lock().await.txn().map(|txn| txn.rely_on(owner, condition, valid_until))
    }

    /// Calls [`Self::rely_on`] with a [`Condition::Guard`].
    pub(crate) async fn guard(&self, owner: Owner, span: KeySpan, valid_until: Timestamp) -> Result<()> {
        self.rely_on(owner, Condition::Guard(span), valid_until).await
    }

    /// Like [`Self::guard`], for a span that has never changed up to `valid_until`; see [`Txn::renew`].
    pub(crate) async fn renew_guard(&self, owner: Owner, span: KeySpan, valid_until: Timestamp) -> Result<()> {
        self.0.state.lock().await.txn().map(|txn| txn.renew(owner, Condition::Guard(span), valid_until))
    }

    /// Calls [`Txn::set_condition_cache`].
    pub(crate) async fn set_condition_cache(&self, cache: Arc<dyn ConditionCache>) -> Result<()> {
        self.0.state.lock().await.txn().map(|txn| txn.set_condition_cache(cache))
    }

    /// Calls [`Txn::rely_on_rows`].
    pub(crate) async fn rely_on_rows(&self, owner: Owner, keys: &[Key]) -> Result<bool> {
        self.0.state.lock().await.txn().map(|txn| txn.rely_on_rows(owner, keys))
    }

    /// Calls [`Txn::await_grant`].
    pub(crate) async fn await_grant(&self, key: Key) -> Result<LockGrant> {
        Ok(self.0.state.lock().await.txn()?.await_grant(key, self.deadline()).await?)
    }

    /// Returns whether the transaction has written or locked a key.
    pub async fn has_record(&self) -> bool {
        self.0.state.lock().await.txn.as_deref().is_some_and(|txn| txn.handle().is_some())
    }

    /// Makes the commit fail with SQLSTATE 55000 unless `fence` holds at the commit timestamp.
    pub async fn fence(&self, fence: Fence) -> Result<()> {
        check_size("lock name", fence.key.as_bytes().len(), KEY_BYTES_MAX)?;
        Ok(self.0.state.lock().await.txn()?.fence(fence)?)
    }

    /// Sets the purpose of the following writes; see [`Txn::set_purpose`].
    pub(crate) async fn set_purpose(&self, purpose: Purpose) -> Result<()> {
        self.0.state.lock().await.txn().map(|txn| txn.set_purpose(purpose))
    }

    /// Calls [`Txn::remove_conditions`].
    pub(crate) async fn remove_conditions(&self, owner: Owner) -> Result<()> {
        self.0.state.lock().await.txn().map(|txn| txn.remove_conditions(owner))
    }

    /// Fails with a retryable error if a guarded span has changed before the read timestamp.
    pub async fn check_guards(&self) -> Result<()> {
        let mut state = self.0.state.lock().await;
        let txn = state.txn()?;
        let request = pin!(txn.check_guards(self.step_deadline(txn)));
        self.limited(request).await
    }

    /// Returns a key in `span` on which another transaction has an intent that would fail a guard on the span.
    pub(crate) async fn find_intent(&self, span: KeySpan) -> Result<Option<Key>> {
        let mut state = self.0.state.lock().await;
        let request = pin!(state.txn()?.find_intent(span, self.limited_deadline()));
        self.limited(request).await
    }

    /// Returns whether the transaction can go on without a rollback.
    pub(crate) async fn is_usable(&self) -> bool {
        self.0.state.lock().await.txn.as_deref().is_some_and(Txn::is_usable)
    }

    /// Keeps the commit timestamp at or above `at`, without moving the read timestamp.
    pub async fn commit_at_or_above(&self, at: Timestamp) -> Result<()> {
        Ok(self.0.state.lock().await.txn()?.commit_at_or_above(at)?)
    }

    /// Makes the commit fail with a retryable error instead of using a timestamp above `deadline`.
    pub(crate) async fn set_commit_deadline(&self, deadline: Timestamp) -> Result<()> {
        self.0.state.lock().await.txn().map(|txn| txn.set_commit_deadline(deadline))
    }

    /// Reads, and optionally locks, any number of keys. With `Wait::Skip`, a locked key is reported as absent,
    /// and a read without a lock is not validated (see [`Txn::get_candidates`]).
    pub async fn get_many(&self, keys: Vec<Key>, lock: Option<Strength>, wait: Wait) -> Result<Vec<Option<Bytes>>> {
        Ok(self.read_keys(keys, lock, None, wait).await?.into_iter().map(|row| row.map(|row| row.value)).collect())
    }

    /// Returns some of the sorted and distinct `keys` that `SKIP LOCKED` would skip; see [`Txn::find_locked`].
    pub(crate) async fn find_locked(&self, keys: &[Key], strength: Strength) -> Result<Vec<Key>> {
        let Response::Locked(locked) = self.run(Step::FindLocked(keys, strength), Wait::Skip).await? else {
            return Err(mismatch());
        };
        Ok(locked)
    }

    /// Reads any number of keys, and locks those that `lock` selects, in no particular order.
    pub(crate) async fn lock_keys(&self, keys: Vec<Key>, lock: KeyLock, wait: Wait) -> Result<Vec<Option<Row>>> {
        self.read_keys(keys, Some(lock.strength()), Some(lock), wait).await
    }

    /// Reads as many of the first `keys` as have about 1 MiB of rows, and at least one. Returns one element for each.
    pub(crate) async fn get_some(&self, keys: &[Key], wait: Wait) -> Result<Vec<Option<Row>>> {
        self.read_some(keys, None, None, wait).await
    }

    /// Like [`Self::get_some`], for whole sets of `set_size` keys of which at most one exists; see [`Txn::get_any`].
    pub(crate) async fn get_any(&self, keys: &[Key], set_size: usize, wait: Wait) -> Result<Vec<Option<Row>>> {
        loop {
            let keys = &keys[..self.keys_per_step(keys).next_multiple_of(set_size)];
            let response = self.run(Step::GetAny(keys, set_size), wait).await?;
            if let Some(rows) = self.adapt_keys_per_step(keys, response)? {
                return Ok(rows);
            }
        }
    }

    /// Returns an empty reservation for rows that are being received, if the transaction belongs to a session.
    pub(super) fn reserve(&self) -> Option<Reservation> {
        self.0.memory.get().map(MemoryBudget::reserve)
    }

    async fn read_keys(
        &self,
        keys: Vec<Key>,
        lock: Option<Strength>,
        only: Option<KeyLock>,
        wait: Wait,
    ) -> Result<Vec<Option<Row>>> {
        let (mut rows, mut bytes, mut memory) = (Vec::new(), 0, self.reserve());
        while rows.len() < keys.len() {
            let found = self.read_some(&keys[rows.len()..], lock, only, wait).await?;
            if found.len() == keys.len() {
                return Ok(found);
            }
            // As in a scan, the first chunk needs no reservation.
            bytes += size_of_rows(&found);
            if bytes > CHUNK_BYTES {
                memory.iter_mut().try_for_each(|memory| memory.resize(bytes as usize))?;
            }
            rows.extend(found);
        }
        Ok(rows)
    }

    /// Implements [`Self::get_some`]. With `lock`, later keys than those of the result may have been locked too.
    pub(super) async fn read_some(
        &self,
        keys: &[Key],
        lock: Option<Strength>,
        only: Option<KeyLock>,
        wait: Wait,
    ) -> Result<Vec<Option<Row>>> {
        loop {
            if let Some(rows) = self.try_read(&keys[..self.keys_per_step(keys)], lock, only, wait).await? {
                return Ok(rows);
            }
        }
    }

    /// Returns how many of the first `keys` to read in one step. The size of their rows is unknown, so this assumes
    /// that they resemble those that were last read from their index.
    pub(super) fn keys_per_step(&self, keys: &[Key]) -> usize {
        let limits = self.0.key_limits.lock();
        let limit = keys.first().and_then(|first| limits.iter().find(|(index, _)| *index == storage_of(first)));
        limit.map_or(BATCH_KEYS, |(_, limit)| *limit).min(keys.len())
    }

    /// Reads `keys` in one step. If there are several and their rows exceed [`CHUNK_BYTES`], returns `None`, and lowers
    /// [`Self::keys_per_step`].
    pub(super) async fn try_read(
        &self,
        keys: &[Key],
        lock: Option<Strength>,
        only: Option<KeyLock>,
        wait: Wait,
    ) -> Result<Option<Vec<Option<Row>>>> {
        if keys.is_empty() {
            return Ok(Some(Vec::new()));
        }
        let response = self.run(Step::Get(keys, lock, only), wait).await?;
        self.adapt_keys_per_step(keys, response)
    }

    /// Returns the rows in the `response` to a read of `keys`, or `None` if they were too large.
    fn adapt_keys_per_step(&self, keys: &[Key], response: Response) -> Result<Option<Vec<Option<Row>>>> {
        let rows = match response {
            Response::Rows(rows) => Some(rows),
            Response::TooLarge => None,
            _ => return Err(mismatch()),
        };
        let (first, mut limits) = (&keys[0], self.0.key_limits.lock());
        match (&rows, limits.iter().position(|(index, _)| *index == storage_of(first))) {
            (None, None) => limits.push((storage_of(first), keys.len().div_ceil(4))),
            (None, Some(at)) => limits[at].1 = keys.len().div_ceil(4),
            (Some(rows), Some(at)) => {
                let fitting = keys.len() as u64 * (CHUNK_BYTES / 4 * 3) / size_of_rows(rows).max(1);
                limits[at].1 = (fitting as usize).clamp(1, BATCH_KEYS.min(2 * limits[at].1));
            }
            (Some(_), None) => {}
        }
        Ok(rows)
    }

    /// Reads the next chunk, at most about 1 MiB, of a span that is not empty. `rows_max` is 0 for no limit. Continue
    /// at `resume` until that is `None`, even if the chunk is empty. For `Wait::Skip`, see [`Txn::scan_candidates`].
    pub async fn scan(&self, span: KeySpan, reverse: bool, rows_max: u64, wait: Wait) -> Result<ScanChunk> {
        Ok(self.scan_in_statement(span, reverse, rows_max, false, wait).await?.0)
    }

    /// Like [`Self::scan`], and also returns [`Txn::has_deferred_limit`] if the statement `is_restartable`.
    pub(crate) async fn scan_in_statement(
        &self,
        span: KeySpan,
        reverse: bool,
        rows_max: u64,
        is_restartable: bool,
        wait: Wait,
    ) -> Result<(ScanChunk, bool)> {
        let request = ScanRequest { span: span.clone(), reverse, rows_max, bytes_max: CHUNK_BYTES, at: None };
        let Response::Chunk(mut chunk, is_deferred) = self.run(Step::Scan(request, is_restartable), wait).await? else {
            return Err(mismatch());
        };
        chunk.resume.take_if(|resume| if reverse { *resume <= span.start } else { *resume >= span.end });
        Ok((chunk, is_deferred))
    }

    /// Returns the next result of `scan`, or `None` at its end; see [`Txn::next_chunk`].
    pub async fn next_chunk(&self, scan: &mut SpanScan, limits: ChunkLimits, wait: Wait) -> Result<Option<ScanOutput>> {
        let Response::Output(output) = self.run(Step::NextChunk(scan, limits, None), wait).await? else {
            return Err(mismatch());
        };
        Ok(output)
    }

    /// Requests the next result of `scan` without waiting for it; see [`Txn::request_chunk`].
    pub(crate) async fn request_chunk(&self, scan: &mut SpanScan, limits: ChunkLimits, wait: Wait) -> Result<()> {
        let mut state = self.0.state.lock().await;
        self.admit(&mut state, scan.next_start().map(|key| (key, false))).await?;
        let txn = state.txn()?;
        let deadline = self.step_deadline(txn);
        self.limited(pin!(txn.request_chunk(scan, limits, wait, deadline))).await
    }

    /// Places the transaction record at `key` if it has no place yet; see [`Txn::prefer_anchor`].
    pub(crate) async fn prefer_anchor(&self, key: &Key) -> Result<()> {
        self.0.state.lock().await.txn().map(|txn| txn.prefer_anchor(key))
    }

    /// Applies any number of writes in order. Returns a key that had to be absent but exists. Some of the writes may
    /// then have been made, so the statement must fail. Checks the size limits of keys and rows (SQLSTATE 54000).
    pub async fn write_many(&self, writes: Vec<KeyWrite>) -> Result<Option<Key>> {
        writes.iter().try_for_each(|write| check_write_size(&write.key, write.value.as_ref()))?;
        for writes in writes.chunks(BATCH_KEYS) {
            if let Response::Written(Some(key)) = self.run(Step::Write(writes), Wait::Block).await? {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    /// Applies writes that need no lock of their own, in order; see [`Txn::write_covered`]. Checks the size limits.
    pub async fn write_covered(&self, writes: &[(Key, Option<Bytes>)]) -> Result<()> {
        writes.iter().try_for_each(|(key, value)| check_write_size(key, value.as_ref()))?;
        for writes in writes.chunks(COVERED_KEYS) {
            self.run(Step::WriteCovered(writes), Wait::Block).await?;
        }
        Ok(())
    }

    /// Calls [`Txn::insert_at_commit`]. Checks the size limits.
    pub(crate) async fn insert_at_commit(&self, writes: Vec<(Key, Option<Bytes>)>) -> Result<bool> {
        writes.iter().try_for_each(|(key, value)| check_write_size(key, value.as_ref()))?;
        let mut state = self.0.state.lock().await;
        self.admit(&mut state, writes.first().map(|(key, _)| (key, true))).await?;
        Ok(state.txn()?.insert_at_commit(writes)?)
    }

    /// Starts to send writes as intents; see [`Txn::stream_writes`]. Reads do not see them until [`Self::show_writes`].
    /// Returns the writes, also of earlier calls, whose keys had to be absent but exist. Checks the size limits.
    pub(crate) async fn stream_writes(&self, writes: Vec<KeyWrite>) -> Result<Vec<KeyWrite>> {
        writes.iter().try_for_each(|write| check_write_size(&write.key, write.value.as_ref()))?;
        self.0.has_streamed.store(true, Ordering::Relaxed);
        self.run_stream(Step::Stream(writes)).await
    }

    /// Waits for all writes of [`Self::stream_writes`], and returns the rest of those whose keys exist.
    pub(crate) async fn finish_writes(&self) -> Result<Vec<KeyWrite>> {
        self.run_stream(Step::FinishStream).await
    }

    fn run_stream(&self, step: Step<'static>) -> BoxFuture<'_, Result<Vec<KeyWrite>>> {
        Box::pin(async move {
            let Response::Collisions(writes) = self.run(step, Wait::Block).await? else { return Err(mismatch()) };
            Ok(writes)
        })
    }

    /// Lets later reads see the writes of [`Self::stream_writes`].
    pub(crate) async fn show_writes(&self) -> Result<()> {
        self.0.state.lock().await.txn().map(Txn::show_writes)
    }

    /// Writes derived placement policies; see [`derived::set_in`].
    pub(crate) async fn set_policies(&self, owners: &[derived::OwnerSpans]) -> Result<()> {
        let mut state = self.0.state.lock().await;
        Ok(derived::set_in(state.txn()?, owners, self.deadline()).await?)
    }

    /// Sends the buffered writes, which makes other transactions wait for their keys.
    pub async fn flush(&self) -> Result<()> {
        self.run(Step::Flush, Wait::Block).await.map(drop)
    }

    /// Runs a step, and waits for locks as long as the policy and the time limits allow.
    async fn run(&self, mut step: Step<'_>, wait: Wait) -> Result<Response> {
        // A plain read waits only for a commit in progress. In PostgreSQL it would not wait, and so not time out.
        let is_plain_read =
            matches!(step, Step::Scan(..) | Step::NextChunk(..) | Step::Get(_, None, _) | Step::GetAny(..));
        let limits = self.limits();
        let lock_timeout = limits.lock_timeout.filter(|_| wait == Wait::Block && !is_plain_read);
        // `lock_timeout` must not limit a step that is slow for another reason. So the first attempt does not wait,
        // and the timeout starts when that has found a lock.
        let (mut policy, mut lock_deadline) = (if lock_timeout.is_some() { Wait::Error } else { wait }, Duration::MAX);
        let mut state = self.0.state.lock().await;
        self.admit(&mut state, step.first_access()).await?;
        let _locking = (wait == Wait::Block && !is_plain_read).then(|| Locking::begin(&self.0));
        loop {
            let mut txn = state.txn()?.projected(self.1.clone());
            let extra = if matches!(step, Step::Stream(_) | Step::FinishStream) { STREAM_TIME } else { Duration::ZERO };
            let limit = limits.deadline.unwrap_or(Duration::MAX).min(lock_deadline);
            let deadline = (self.deadline() + txn.time_allowance() + extra).min(limit);
            let result = self.reported(pin!(step.send(&mut txn, policy, deadline))).await;
            match result {
                Ok(response) => return Ok(response),
                Err(KvError::Locked(by)) if wait != Wait::Block => {
                    return Err(error!(LOCK_NOT_AVAILABLE, "could not obtain lock on row")
                        .with_detail(format!("Transaction {} holds the lock.", by.holder)));
                }
                Err(KvError::Locked(_)) if policy == Wait::Error => {
                    (policy, lock_deadline) = (Wait::Block, self.now() + lock_timeout.unwrap_or_default());
                }
                Err(error) => {
                    if matches!(error, KvError::RetryTxn { reason: RetryReason::LocksLost, .. }) {
                        self.0.has_lost_lock.store(true, Ordering::Relaxed);
                    }
                    let is_lost = matches!(error, KvError::RetryTxn { reason: RetryReason::ResponseLost, .. });
                    let is_overloaded = matches!(error, KvError::Overloaded { .. });
                    let (is_locked, error) = (matches!(error, KvError::Locked(_)), SqlError::from(error));
                    if self.has_expired(limit, is_lost || is_overloaded || may_be_timeout(&error)).await {
                        return Err(if limit == lock_deadline { lock_timed_out() } else { statement_timeout() });
                    }
                    // A wait for a lock is repeated when it reaches `REQUEST_TIMEOUT`.
                    if !is_locked {
                        return Err(error);
                    }
                }
            }
        }
    }

    /// Returns whether `limit` has ended a request that has just failed. `may_be_early` says whether the request's
    /// error is one with which a range gives up shortly before the limit. This then waits for the rest of the time,
    /// because another attempt would have no time for its response, and PostgreSQL never reports a timeout early.
    async fn has_expired(&self, limit: Duration, may_be_early: bool) -> bool {
        let left = limit.saturating_sub(self.now());
        if left.is_zero() {
            return true;
        }
        let is_early = may_be_early && left <= EARLY_TIMEOUT_MAX;
        if is_early {
            self.0.router.clock().sleep(left).await;
        }
        is_early
    }

    /// Converts the error of a request that had the [`Self::limited_deadline`]. Returns SQLSTATE 57014 if that deadline
    /// has ended the request, unless the request may have committed something.
    pub async fn convert(&self, error: impl Into<SqlError>) -> SqlError {
        let (error, limit): (SqlError, _) = (error.into(), self.limits().deadline.unwrap_or(Duration::MAX));
        let has_failed = error.state != SqlState::STATEMENT_COMPLETION_UNKNOWN;
        if has_failed && self.has_expired(limit, may_be_timeout(&error)).await { statement_timeout() } else { error }
    }

    /// Runs `request`, which has the [`Self::limited_deadline`].
    async fn limited<T>(&self, request: Pin<&mut impl Future<Output = Result<T, KvError>>>) -> Result<T> {
        let error = match self.counted(request).await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        Err(self.convert(error).await)
    }

    /// Like [`Self::counted`], for a request that may wait for a lock. Meanwhile tells the deadlock detector that the
    /// dependent transactions wait for this one.
    async fn reported<T>(&self, request: Pin<&mut impl Future<Output = T>>) -> T {
        let request = pin!(self.counted(request));
        let dependents = self.dependents();
        if dependents.is_empty() {
            return request.await;
        }
        let (router, own) = (&self.0.router, &self.0.wait_handle);
        let reports = Box::pin(async move {
            loop {
                router.clock().sleep(REPORT_INTERVAL).await;
                let (deadline, mut reports) = (self.now() + 2 * REPORT_INTERVAL, Vec::new());
                for waiter in &dependents {
                    reports.push(router.report_wait(waiter, own, deadline));
                }
                join_all(reports).await;
            }
        });
        match select(request, reports).await {
            Either::Left((result, _)) => result,
            Either::Right((never, _)) => never,
        }
    }

    /// Runs `request`, and counts it if it sends anything.
    async fn counted<T>(&self, request: Pin<&mut impl Future<Output = T>>) -> T {
        let (result, trace) = Trace::collect(request).await;
        self.0.round_trips.fetch_add(u64::from(trace.attempts > 0), Ordering::Relaxed);
        let traffic = &mut *self.0.traffic.lock();
        traffic.requests += u64::from(trace.attempts);
        traffic.bytes_received += trace.bytes_received;
        traffic.keys_skipped += trace.keys_skipped;
        result
    }

    pub async fn savepoint(&self) -> Result<Savepoint> {
        Ok(self.0.state.lock().await.txn()?.savepoint()?)
    }

    /// Weakens the transaction's only lock; see [`Txn::weaken_lock`]. The time limits do not apply.
    pub(crate) async fn weaken_lock(&self, key: Key, strength: Strength) -> Result<()> {
        Ok(self.0.state.lock().await.txn()?.weaken_lock(key, strength, self.deadline()).await?)
    }

    /// Returns whether another transaction waits for a conflicting lock on `key`; see [`Txn::is_awaited`].
    pub(crate) async fn is_awaited(&self, key: Key, strength: Strength) -> Result<bool> {
        Ok(self.0.state.lock().await.txn()?.is_awaited(key, strength, self.deadline()).await?)
    }

    /// Like [`Self::rollback_to`], but also releases the locks that were taken since. The time limits do not apply.
    pub async fn rollback_and_unlock(&self, savepoint: Savepoint) -> Result<()> {
        let mut state = self.0.state.lock().await;
        state.is_repeating = false;
        self.0.has_lost_lock.store(false, Ordering::Relaxed);
        let txn = state.txn()?;
        let request = pin!(txn.rollback_and_unlock(savepoint, self.deadline() + txn.time_allowance()));
        Ok(self.counted(request).await?)
    }

    /// Undoes the writes since `savepoint`, which is kept, as are all locks. Fails if the transaction cannot continue.
    pub async fn rollback_to(&self, savepoint: Savepoint) -> Result<()> {
        Ok(self.0.state.lock().await.txn()?.rollback_to(savepoint)?)
    }

    pub async fn release(&self, savepoint: Savepoint) {
        if let Some(txn) = &mut self.0.state.lock().await.txn {
            txn.release(savepoint);
        }
    }

    /// Commits, and returns the timestamp. If the response is lost, looks up the outcome. Only if that fails too is the
    /// error SQLSTATE 40003. Later calls on any clone fail. `statement_timeout` applies, but leaves the commit the time
    /// that its size needs. The caller must not drop this future, which would turn a known outcome into an unknown one.
    pub(crate) async fn commit(&self) -> Result<Timestamp> {
        let mut state = self.0.state.lock().await;
        let deadline = self.commit_step_deadline() + state.txn()?.time_allowance();
        let mut request = state.txn.take().ok_or_else(mismatch)?.commit(deadline);
        let error = match self.counted(Pin::new(&mut request)).await {
            Ok(committed) => return Ok(committed.at),
            Err(error) => error,
        };
        Box::pin(self.find_outcome(error)).await
    }

    fn commit_step_deadline(&self) -> Duration {
        self.limited_deadline().max(self.now() + COMMIT_TIME_MIN)
    }

    /// Returns the result of a commit whose request has failed with `error`.
    async fn find_outcome(&self, error: KvError) -> Result<Timestamp> {
        let KvError::CommitUnknown { handle, message } = error else {
            let error = SqlError::from(error);
            // An overloaded store rejects the commit until its deadline.
            let may_be_late = may_be_timeout(&error) || error.state == SqlState::INSUFFICIENT_RESOURCES;
            return Err(if may_be_late { self.convert(error).await } else { error });
        };
        // The lookup includes a commit wait.
        let deadline = self.commit_step_deadline() + self.0.router.clock().max_offset();
        match self.0.router.outcome(&handle, deadline).await {
            Ok(Some(Outcome::Committed { at })) => {
                // The client's next statement must see the writes, so this node's clock has to pass them.
                let _ = self.0.router.wait_for_token(at, self.now() + REQUEST_TIMEOUT).await;
                Ok(at)
            }
            Ok(Some(Outcome::Aborted)) => Err(KvError::TxnAborted { message, other: None, cause: None }.into()),
            Ok(None) | Err(_) => Err(KvError::CommitUnknown { handle, message }.into()),
        }
    }

    /// Rolls back, and waits until `NOWAIT` would no longer find its locks held. Later calls on any clone fail.
    pub(crate) async fn rollback(&self) {
        let roll_back = |txn: Box<Txn>| txn.rollback_and_confirm(self.now() + ROLLBACK_TIMEOUT);
        let request = self.0.state.lock().await.txn.take().map(roll_back);
        if let Some(request) = request {
            request.await;
        }
    }

    pub(crate) fn traffic(&self) -> Traffic {
        *self.0.traffic.lock()
    }

    /// Returns the number of calls so far that had to wait for a range.
    pub fn round_trips(&self) -> u64 {
        self.0.round_trips.load(Ordering::Relaxed)
    }
}

pub(super) fn size_of_rows(rows: &[Option<Row>]) -> u64 {
    rows.iter().flatten().map(Row::size_bytes).sum()
}

/// Returns the error for a statement that has exceeded `statement_timeout`.
pub fn statement_timeout() -> SqlError {
    error!(QUERY_CANCELED, "canceling statement due to statement timeout")
}

/// Returns whether a KV request fails with `error` when it runs out of time while it waits for a lock or anything else.
fn may_be_timeout(error: &SqlError) -> bool {
    matches!(error.state, SqlState::SYSTEM_ERROR | SqlState::LOCK_NOT_AVAILABLE)
}

/// Returns the error for a wait that has exceeded `lock_timeout`.
pub fn lock_timed_out() -> SqlError {
    error!(LOCK_NOT_AVAILABLE, "canceling statement due to lock timeout")
}

/// Fails with SQLSTATE 54000 if the key or the value of an entry is too large to be stored.
fn check_write_size(key: &Key, value: Option<&Bytes>) -> Result<()> {
    check_entry_size(key.as_bytes().len(), value.map_or(0, Bytes::len))
}

fn mismatch() -> SqlError {
    SqlError::internal("a transaction step had an unexpected result")
}
