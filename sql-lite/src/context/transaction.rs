//! A session's handle to its KV transaction.
//!
//! It adds what SQL needs to [`Txn`]: shared use by several operators, PostgreSQL's timeouts, batches of any size, and
//! a check of the guards after every read.

use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{
    GetManyRequest, KeyWrite, KvError, Router, Savepoint, ScanChunk, ScanRequest, Trace, Txn, TxnOptions,
};
use flotilla_types::{Fence, Isolation, Key, KeySpan, Outcome, Purpose, Strength, Timestamp, Wait};
use futures::lock::Mutex as AsyncMutex;
use parking_lot::Mutex;

use super::MemoryBudget;
use crate::error::{Result, SqlError, error};

/// Time after which a request to an unavailable range fails. A wait for a lock is repeated instead.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of keys in one KV step.
const BATCH_KEYS: usize = 4096;
/// Maximum size of the rows that one batch of keys may have, in bytes.
const BATCH_RESULT_BYTES: u64 = 64 << 20;
const CHUNK_BYTES: u64 = 1 << 20;
/// Maximum size of an encoded index key, in bytes. PostgreSQL's limit is 2,704.
const KEY_BYTES_MAX: usize = 16 << 10;
/// Maximum size of an encoded row, in bytes.
const ROW_BYTES_MAX: usize = 8 << 20;

/// The time limits of a statement.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TimeLimits {
    /// When `statement_timeout` expires, on the monotonic clock.
    pub(crate) deadline: Option<Duration>,
    /// The setting `lock_timeout`.
    pub(crate) lock_timeout: Option<Duration>,
}

/// A KV transaction that the operators, portals and catalog of a session share. Clones refer to the same transaction,
/// and their calls run one at a time. Dropping the last clone rolls back. A future may be dropped at any point.
/// If it was waiting for a write or a lock, not even a rollback to a savepoint makes the transaction usable again.
#[derive(Clone)]
pub(crate) struct Transaction(Arc<Shared>);

struct Shared {
    router: Router,
    isolation: Isolation,
    began: Timestamp,
    limits: Mutex<TimeLimits>,
    round_trips: AtomicU64,
    /// The budget for large responses while they are received, if the transaction belongs to a session.
    memory: OnceLock<MemoryBudget>,
    state: AsyncMutex<State>,
}

struct State {
    /// `None` once the transaction has ended.
    txn: Option<Txn>,
}

impl State {
    fn txn(&mut self) -> Result<&mut Txn> {
        self.txn.as_mut().ok_or_else(|| error!(NO_ACTIVE_SQL_TRANSACTION, "the transaction has ended"))
    }
}

/// A step that may have to wait for a lock.
enum Step {
    Get(GetManyRequest),
    Scan(ScanRequest),
    Write(Vec<KeyWrite>),
    Flush,
}

enum Response {
    Values(Vec<Option<Bytes>>),
    /// The values exceed the limit of the request, which can be repeated with a higher one.
    TooLarge,
    Chunk(ScanChunk),
    /// The key that had to be absent but exists, if any.
    Written(Option<Key>),
}

impl Step {
    async fn send(&self, txn: &mut Txn, wait: Wait, deadline: Duration) -> Result<Response, KvError> {
        let response = match self {
            Self::Get(request) => {
                let rows = match (request.lock, wait) {
                    (None, Wait::Skip) => txn.get_candidates(request, deadline).await,
                    _ => txn.get_many(request.clone(), wait, deadline).await,
                };
                match rows {
                    Err(KvError::ResultTooLarge { .. }) if request.bytes_max < BATCH_RESULT_BYTES => Response::TooLarge,
                    rows => Response::Values(rows?.into_iter().map(|row| row.map(|row| row.value)).collect()),
                }
            }
            Self::Scan(request) if wait == Wait::Skip => {
                Response::Chunk(txn.scan_candidates(request.clone(), deadline).await?)
            }
            Self::Scan(request) => Response::Chunk(txn.scan(request.clone(), wait, deadline).await?),
            Self::Write(writes) => match txn.write_many(writes.clone(), wait, deadline).await {
                Ok(()) => return Ok(Response::Written(None)),
                Err(KvError::KeyExists { key }) => Response::Written(Some(key)),
                Err(error) => return Err(error),
            },
            Self::Flush => return txn.flush_writes(wait, deadline).await.map(|()| Response::Written(None)),
        };
        // The step may have moved the read timestamp past a schema change, which would make its result meaningless.
        txn.check_guards(deadline).await?;
        Ok(response)
    }
}

impl Transaction {
    /// Begins a transaction. Nothing is sent, and no timestamp is chosen, before the first statement.
    pub(crate) fn begin(router: &Router, options: TxnOptions) -> Result<Self> {
        Ok(Self(Arc::new(Shared {
            router: router.clone(),
            isolation: options.isolation,
            began: router.clock().now().map_err(KvError::from)?,
            limits: Mutex::default(),
            round_trips: AtomicU64::new(0),
            memory: OnceLock::new(),
            state: AsyncMutex::new(State { txn: Some(router.begin(options)?) }),
        })))
    }

    /// Charges the transaction's locks, buffered writes and large reads to the owner of `budget`. Call this before the
    /// first write.
    pub(crate) async fn charge_to(&self, budget: &MemoryBudget) -> Result<()> {
        self.0.memory.get_or_init(|| budget.clone());
        self.0.state.lock().await.txn().map(|txn| txn.charge_to(&budget.consumer()))
    }

    /// Returns whether the transaction belongs to an administrator or to the node itself.
    pub(crate) fn is_privileged(&self) -> bool {
        self.0.memory.get().is_none_or(|budget| budget.consumer().is_privileged())
    }

    pub(crate) fn router(&self) -> &Router {
        &self.0.router
    }

    pub(crate) fn isolation(&self) -> Isolation {
        self.0.isolation
    }

    /// Returns a timestamp below everything that the transaction has caused. Unlike the read timestamp, it never moves.
    pub(crate) fn began(&self) -> Timestamp {
        self.0.began
    }

    /// Sets the limits for all later calls.
    pub(crate) fn set_limits(&self, limits: TimeLimits) {
        *self.0.limits.lock() = limits;
    }

    pub(crate) fn limits(&self) -> TimeLimits {
        *self.0.limits.lock()
    }

    /// Returns the deadline for one KV request outside this transaction that starts now. It ignores
    /// `statement_timeout`, at which the session drops the request. The request would fail with another SQLSTATE.
    pub(crate) fn deadline(&self) -> Duration {
        self.now() + REQUEST_TIMEOUT
    }

    /// Returns the deadline for a request that must end by `statement_timeout`, because dropping it would hide whether
    /// it took effect.
    pub(crate) fn limited_deadline(&self) -> Duration {
        (self.now() + REQUEST_TIMEOUT).min(self.limits().deadline.unwrap_or(Duration::MAX))
    }

    fn now(&self) -> Duration {
        self.0.router.clock().mono()
    }

    /// Starts a statement. Under READ COMMITTED this takes a new snapshot, which all reads share until the next call. A
    /// conflict with a newer write is then a retryable error, after which `rollback_to` and a new attempt can follow.
    pub(crate) async fn begin_statement(&self) -> Result<()> {
        Ok(self.0.state.lock().await.txn()?.begin_statement()?)
    }

    /// Moves the read timestamp, and so the commit timestamp, up to at least `to`. That refreshes the earlier reads.
    pub(crate) async fn forward_to(&self, to: Timestamp) -> Result<()> {
        let mut state = self.0.state.lock().await;
        let request = pin!(state.txn()?.forward_to(to, self.limited_deadline()));
        self.counted(request).await.map_err(|error| self.convert(error))
    }

    /// Returns the read timestamp, or `None` before the first statement.
    pub(crate) async fn read_timestamp(&self) -> Option<Timestamp> {
        self.0.state.lock().await.txn.as_ref()?.read_timestamp()
    }

    /// Declares that the transaction depends on the contents of `span`, which the caller knows to be unchanged up to
    /// `valid_until`. At every isolation level, a read or commit above that timestamp first checks that nothing was
    /// written since, and fails with a retryable error otherwise. Guarding the same span again raises its timestamp.
    pub(crate) async fn guard(&self, span: KeySpan, valid_until: Timestamp) -> Result<()> {
        self.0.state.lock().await.txn().map(|txn| txn.guard(span, valid_until))
    }

    /// Makes the commit fail with SQLSTATE 55000 unless `fence` holds at the commit timestamp.
    pub(crate) async fn fence(&self, fence: Fence) -> Result<()> {
        check_size("lock name", fence.key.as_bytes().len(), KEY_BYTES_MAX)?;
        Ok(self.0.state.lock().await.txn()?.fence(fence)?)
    }

    /// Sets the purpose of the following writes; see [`Txn::set_purpose`].
    pub(crate) async fn set_purpose(&self, purpose: Purpose) -> Result<()> {
        self.0.state.lock().await.txn().map(|txn| txn.set_purpose(purpose))
    }

    /// Removes the guard on exactly `span`.
    pub(crate) async fn remove_guard(&self, span: &KeySpan) -> Result<()> {
        self.0.state.lock().await.txn().map(|txn| txn.remove_guard(span))
    }

    /// Fails with a retryable error if a guarded span has changed before the read timestamp.
    pub(crate) async fn check_guards(&self) -> Result<()> {
        let mut state = self.0.state.lock().await;
        let request = pin!(state.txn()?.check_guards(self.limited_deadline()));
        self.counted(request).await.map_err(|error| self.convert(error))
    }

    /// Returns a key in `span` on which another transaction has an intent that would fail a guard on the span.
    pub(crate) async fn find_intent(&self, span: KeySpan) -> Result<Option<Key>> {
        let mut state = self.0.state.lock().await;
        let request = pin!(state.txn()?.find_intent(span, self.limited_deadline()));
        self.counted(request).await.map_err(|error| self.convert(error))
    }

    /// Makes the commit fail with a retryable error instead of using a timestamp above `deadline`.
    pub(crate) async fn set_commit_deadline(&self, deadline: Timestamp) -> Result<()> {
        self.0.state.lock().await.txn().map(|txn| txn.set_commit_deadline(deadline))
    }

    /// Reads, and optionally locks, any number of keys. With `Wait::Skip`, a locked key is reported as absent,
    /// and a read without a lock is not validated (see [`Txn::get_candidates`]).
    pub(crate) async fn get_many(
        &self,
        keys: Vec<Key>,
        lock: Option<Strength>,
        wait: Wait,
    ) -> Result<Vec<Option<Bytes>>> {
        let (mut values, mut received_bytes) = (Vec::with_capacity(keys.len()), 0);
        let mut memory = self.0.memory.get().map(MemoryBudget::reserve);
        for keys in keys.chunks(BATCH_KEYS) {
            keys.iter().try_for_each(check_key_size)?;
            // The size of the rows is unknown. Up to a chunk or one row is read without a reservation, as in a scan.
            let mut bytes_max = if keys.len() > 1 && memory.is_some() { CHUNK_BYTES } else { BATCH_RESULT_BYTES };
            let found = loop {
                match self.run(Step::Get(GetManyRequest { keys: keys.to_vec(), lock, bytes_max }), wait).await? {
                    Response::Values(found) => break found,
                    Response::TooLarge => bytes_max *= 4,
                    _ => return Err(mismatch()),
                }
                memory.iter_mut().try_for_each(|memory| memory.resize(received_bytes + bytes_max as usize))?;
            };
            received_bytes += found.iter().flatten().map(Bytes::len).sum::<usize>();
            if received_bytes as u64 > CHUNK_BYTES {
                memory.iter_mut().try_for_each(|memory| memory.resize(received_bytes))?;
            }
            values.extend(found);
        }
        Ok(values)
    }

    /// Reads the next chunk, at most about 1 MiB, of a span that is not empty. `rows_max` is 0 for no limit. Continue
    /// at `resume` until that is `None`, even if the chunk is empty. For `Wait::Skip`, see [`Txn::scan_candidates`].
    pub(crate) async fn scan(&self, span: KeySpan, reverse: bool, rows_max: u64, wait: Wait) -> Result<ScanChunk> {
        [&span.start, &span.end].into_iter().try_for_each(check_key_size)?;
        let request = ScanRequest { span: span.clone(), reverse, rows_max, bytes_max: CHUNK_BYTES, at: None };
        let Response::Chunk(mut chunk) = self.run(Step::Scan(request), wait).await? else { return Err(mismatch()) };
        chunk.resume.take_if(|resume| if reverse { *resume <= span.start } else { *resume >= span.end });
        Ok(chunk)
    }

    /// Applies any number of writes in order. Returns a key that had to be absent but exists. Some of the writes may
    /// then have been made, so the statement must fail. Checks the size limits of keys and rows (SQLSTATE 54000).
    pub(crate) async fn write_many(&self, writes: Vec<KeyWrite>) -> Result<Option<Key>> {
        for KeyWrite { key, value, .. } in &writes {
            check_key_size(key)?;
            check_size("row", value.as_ref().map_or(0, Bytes::len), ROW_BYTES_MAX)?;
        }
        for writes in writes.chunks(BATCH_KEYS) {
            if let Response::Written(Some(key)) = self.run(Step::Write(writes.to_vec()), Wait::Block).await? {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    /// Sends the buffered writes, which makes other transactions wait for their keys.
    pub(crate) async fn flush(&self) -> Result<()> {
        self.run(Step::Flush, Wait::Block).await.map(drop)
    }

    /// Runs a step, and waits for locks as long as the policy and the time limits allow.
    async fn run(&self, step: Step, wait: Wait) -> Result<Response> {
        let lock_timeout = self.limits().lock_timeout.filter(|_| wait == Wait::Block);
        // `lock_timeout` must not limit a step that is slow for another reason. So the first attempt does not wait,
        // and the timeout starts when that has found a lock.
        let (mut policy, mut lock_deadline) = (if lock_timeout.is_some() { Wait::Error } else { wait }, Duration::MAX);
        let mut state = self.0.state.lock().await;
        loop {
            let txn = state.txn()?;
            let deadline = self.limited_deadline().min(lock_deadline);
            let result = self.counted(pin!(step.send(txn, policy, deadline))).await;
            match result {
                Ok(response) => return Ok(response),
                Err(KvError::Locked(by)) if wait != Wait::Block => {
                    return Err(error!(LOCK_NOT_AVAILABLE, "could not obtain lock on row")
                        .with_detail(format!("Transaction {} holds the lock.", by.holder)));
                }
                Err(KvError::Locked(_)) if policy == Wait::Error => {
                    (policy, lock_deadline) = (Wait::Block, self.now() + lock_timeout.unwrap_or_default());
                }
                // A range ends a wait shortly before the deadline. Another attempt would have no time for its response.
                Err(KvError::Locked(_)) if deadline == lock_deadline => return Err(lock_timed_out()),
                Err(KvError::Locked(_)) if Some(deadline) == self.limits().deadline => return Err(statement_timeout()),
                Err(KvError::Locked(_)) => {}
                Err(_) if self.now() >= lock_deadline => return Err(lock_timed_out()),
                Err(error) => return Err(self.convert(error)),
            }
        }
    }

    fn has_timed_out(&self) -> bool {
        self.limits().deadline.is_some_and(|deadline| self.now() >= deadline)
    }

    /// Converts an error of a step, which may be the result of the statement's timeout.
    fn convert(&self, error: KvError) -> SqlError {
        if self.has_timed_out() { statement_timeout() } else { error.into() }
    }

    /// Runs `request`, and counts it if it sends anything.
    async fn counted<T>(&self, request: Pin<&mut impl Future<Output = T>>) -> T {
        let (result, trace) = Trace::collect(request).await;
        self.0.round_trips.fetch_add(u64::from(trace.attempts > 0), Ordering::Relaxed);
        result
    }

    pub(crate) async fn savepoint(&self) -> Result<Savepoint> {
        Ok(self.0.state.lock().await.txn()?.savepoint()?)
    }

    /// Undoes the writes since `savepoint`, which is kept. Fails if the transaction cannot continue.
    pub(crate) async fn rollback_to(&self, savepoint: Savepoint) -> Result<()> {
        Ok(self.0.state.lock().await.txn()?.rollback_to(savepoint)?)
    }

    pub(crate) async fn release(&self, savepoint: Savepoint) {
        if let Some(txn) = &mut self.0.state.lock().await.txn {
            txn.release(savepoint);
        }
    }

    /// Commits, and returns the timestamp. If the response is lost, looks up the outcome. Only if that fails too is the
    /// error SQLSTATE 40003. Later calls on any clone fail. The time limits do not apply, and the caller must not drop
    /// this future because of a cancel request, since either would turn a known outcome into an unknown one.
    pub(crate) async fn commit(&self) -> Result<Timestamp> {
        let mut state = self.0.state.lock().await;
        state.txn()?;
        let txn = state.txn.take().ok_or_else(mismatch)?;
        let result = self.counted(pin!(txn.commit(self.now() + REQUEST_TIMEOUT))).await;
        match result {
            Ok(committed) => Ok(committed.at),
            Err(KvError::CommitUnknown { handle, message }) => {
                match self.0.router.outcome(&handle, self.now() + REQUEST_TIMEOUT).await {
                    Ok(Some(Outcome::Committed { at })) => {
                        // The client's next statement must see the writes, so this node's clock has to pass them.
                        let _ = self.0.router.wait_for_token(at, self.now() + REQUEST_TIMEOUT).await;
                        Ok(at)
                    }
                    Ok(Some(Outcome::Aborted)) => Err(KvError::TxnAborted { message, other: None }.into()),
                    Ok(None) | Err(_) => Err(KvError::CommitUnknown { handle, message }.into()),
                }
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Rolls back. Later calls on any clone fail.
    pub(crate) async fn rollback(&self) {
        let txn = self.0.state.lock().await.txn.take();
        if let Some(txn) = txn {
            txn.rollback().await;
        }
    }

    /// Returns the number of calls so far that had to wait for a range.
    pub(crate) fn round_trips(&self) -> u64 {
        self.0.round_trips.load(Ordering::Relaxed)
    }
}

/// Returns the error for a statement that has exceeded `statement_timeout`.
pub(crate) fn statement_timeout() -> SqlError {
    error!(QUERY_CANCELED, "canceling statement due to statement timeout")
}

fn lock_timed_out() -> SqlError {
    error!(LOCK_NOT_AVAILABLE, "canceling statement due to lock timeout")
}

fn check_key_size(key: &Key) -> Result<()> {
    check_size("index key", key.as_bytes().len(), KEY_BYTES_MAX)
}

fn check_size(what: &str, bytes: usize, max: usize) -> Result<()> {
    if bytes <= max { Ok(()) } else { Err(error!(PROGRAM_LIMIT_EXCEEDED, "{what} size {bytes} exceeds maximum {max}")) }
}

fn mismatch() -> SqlError {
    SqlError::internal("a transaction step had an unexpected result")
}
