//! Batched reads: several keys at one timestamp, with concurrent requests to their ranges.
//!
//! A range may find a version above the read timestamp. It then either rejects the request or, if the transaction has
//! read nothing before, responds at a later timestamp. In both cases the transaction moves its read timestamp forward,
//! and the keys that were read at a lower timestamp are read again. Only the reads of earlier steps need a refresh, so
//! a batch never restarts a transaction because of its own keys.
//!
//! There is one request per key instead of one per range with `Wait::Skip`, which decides for each key whether to skip
//! it.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use flotilla_types::{
    Command, Key, KeySpan, LockIf, LockOptions, RangeDescriptor, RangeReply, Row, ScanResult, Strength, Timestamp,
    TxnHeader, TxnOp, TxnOpResult, Wait,
};
use futures::future::{BoxFuture, join_all};
use smallvec::SmallVec;

use crate::router::send::{Action, Failed, Target};
use crate::txn::Txn;
use crate::txn::retry::Retries;
use crate::txn::step::{more_severe, unexpected_reply};
use crate::txn::write::parallel::GROUP_MAX;
use crate::{KvError, Router};

/// Maximum number of concurrent requests of one batch.
pub(super) const CONCURRENT_READS: usize = 64;
/// Maximum size of the rows in one range response, in bytes, unless a single row is larger.
pub(crate) const RESPONSE_BYTES_MAX: u64 = 4 << 20;

/// A request to read several keys in a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetManyRequest {
    /// The keys, in any order. A key may be repeated.
    pub keys: Vec<Key>,
    /// The lock to acquire on the keys. `None` for no lock.
    pub lock: Option<Strength>,
    /// Maximum total size of the keys and values in the result, in bytes.
    pub bytes_max: u64,
}

/// The result for one key.
pub(crate) enum KeyRead {
    Row(Row),
    Absent,
    /// Another transaction has locked the key, and the wait policy is `Skip`.
    Skipped,
}

/// The result for each key of a batch that has one, and the timestamp at which it is valid.
pub(crate) type Results = SmallVec<Option<(Timestamp, KeyRead)>, 1>;

/// The reply to one request, and the number of its keys.
type Response = Result<(RangeReply, usize), Failed>;

/// The options that all requests of a batch share.
#[derive(Clone, Copy)]
pub(crate) struct Batch {
    pub(crate) lock: Option<Strength>,
    pub(crate) locking: LockOptions,
    /// Whether the transaction does not rely on the locks, and only releases them.
    pub(crate) is_best_effort: bool,
    /// Whether the transaction does not rely on the rows that it finds, so that no refresh has to cover them.
    pub(crate) rereads_rows: bool,
    /// The batch stops early once the rows found exceed this size.
    pub(crate) bytes_max: u64,
    pub(crate) wait: Wait,
    pub(crate) deadline: Duration,
}

/// The results of a read on which the transaction relies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reliance {
    All,
    /// See [`Batch::is_best_effort`].
    NotOnLocks,
    /// See [`Batch::rereads_rows`].
    NotOnRows,
}

impl Batch {
    pub(crate) fn new(lock: Option<Strength>, bytes_max: u64, wait: Wait, deadline: Duration) -> Self {
        Self {
            lock,
            locking: LockOptions::default(),
            is_best_effort: false,
            rereads_rows: false,
            bytes_max,
            wait,
            deadline,
        }
    }

    /// Returns the options for one of several concurrent `requests`, which share the size limit.
    pub(super) fn share(&self, requests: usize) -> Self {
        Self { bytes_max: (self.bytes_max / requests as u64).min(RESPONSE_BYTES_MAX), ..*self }
    }

    /// Returns whether the results depend on the read timestamp, so that a refresh must cover them. Those of a read of
    /// the newest versions do not, and the locks for blind writes reveal nothing.
    fn is_snapshot_read(&self) -> bool {
        let is_blind = self.locking.omit_values && self.locking.condition == LockIf::Always;
        !self.locking.newest && !is_blind
    }
}

impl Txn {
    /// Reads several keys from one snapshot, and optionally locks them, whether they exist or not. Returns one entry
    /// for each key of the request, in the same order. With `Wait::Skip`, a locking read reports each key with a
    /// conflicting lock as absent.
    ///
    /// The locks in different ranges are acquired concurrently, so the order of the keys does not prevent deadlocks. If
    /// the step fails, the locks that it has acquired are kept.
    ///
    /// # Errors
    /// Returns `ResultTooLarge` if the rows exceed `bytes_max`, and `Locked` if the wait policy or the deadline ends
    /// the wait for a lock. Both leave the transaction usable. See [`KvError`] for the rest.
    pub async fn get_many(
        &mut self,
        request: GetManyRequest,
        wait: Wait,
        deadline: Duration,
    ) -> Result<Vec<Option<Row>>, KvError> {
        self.get_many_with(request, LockOptions::default(), Reliance::All, wait, deadline).await
    }

    /// Locks rows as PostgreSQL does. This differs from [`Self::get_many`] in five ways:
    ///
    /// - An absent key is not locked, and its read does not wait for the locks of others.
    /// - The request does not queue behind other waiters if no holder of the key blocks it.
    /// - At READ COMMITTED it returns the newest committed versions, even above the snapshot, which stays as it is.
    /// - If the transaction is the victim of a deadlock, only the request fails.
    /// - A key with a write that [`Self::stream_writes`] hides is reported as absent.
    ///
    /// # Errors
    /// Returns `Deadlock` in that case, which leaves the transaction usable. See [`Self::get_many`] for the rest.
    pub async fn lock_rows(
        &mut self,
        request: GetManyRequest,
        wait: Wait,
        deadline: Duration,
    ) -> Result<Vec<Option<Row>>, KvError> {
        let locking = self.held.lock_if(LockIf::Present);
        self.get_many_with(request, locking, Reliance::All, wait, deadline).await
    }

    /// Locks the absent keys, as for an insert into a unique index, and returns the rows of the others without locking
    /// them. For those it waits only for an intent or a lock of [`Strength::Removal`]. Otherwise it works like
    /// [`Self::lock_rows`].
    ///
    /// # Errors
    /// See [`Self::lock_rows`].
    pub async fn lock_absent(
        &mut self,
        request: GetManyRequest,
        wait: Wait,
        deadline: Duration,
    ) -> Result<Vec<Option<Row>>, KvError> {
        let locking = self.held.lock_if(LockIf::Absent);
        self.get_many_with(request, locking, Reliance::All, wait, deadline).await
    }

    /// Like [`Self::lock_absent`], for a caller that goes on with [`Self::lock_rows`] for the keys that exist, and uses
    /// nothing else of their rows. These do not count as read. The wait for the lock of a contended row would otherwise
    /// end with a refresh, during which the next waiter changes the row again.
    ///
    /// # Errors
    /// See [`Self::lock_rows`].
    pub async fn lock_absent_before_rows(
        &mut self,
        request: GetManyRequest,
        wait: Wait,
        deadline: Duration,
    ) -> Result<Vec<Option<Row>>, KvError> {
        let locking = self.held.lock_if(LockIf::Absent);
        self.get_many_with(request, locking, Reliance::NotOnRows, wait, deadline).await
    }

    /// Like [`Self::lock_absent`], but below SERIALIZABLE the commit does not validate the locks, which saves it a
    /// round trip. If one is lost, its key is only sure to be absent up to the timestamps of the transaction's earlier
    /// locks. See docs/design/transactions.md, "Best-effort locks".
    ///
    /// # Errors
    /// See [`Self::lock_rows`].
    pub async fn lock_absent_best_effort(
        &mut self,
        request: GetManyRequest,
        wait: Wait,
        deadline: Duration,
    ) -> Result<Vec<Option<Row>>, KvError> {
        let reliance = if self.is_serializable() { Reliance::All } else { Reliance::NotOnLocks };
        self.get_many_with(request, self.held.lock_if(LockIf::Absent), reliance, wait, deadline).await
    }

    fn get_many_with(
        &mut self,
        GetManyRequest { keys, lock, bytes_max }: GetManyRequest,
        locking: LockOptions,
        reliance: Reliance,
        wait: Wait,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Vec<Option<Row>>, KvError>> {
        let locking = if lock.is_some() { locking } else { LockOptions::default() };
        let (is_best_effort, rereads_rows) = (reliance == Reliance::NotOnLocks, reliance == Reliance::NotOnRows);
        let batch = Batch { lock, locking, is_best_effort, rereads_rows, bytes_max, wait, deadline };
        crate::pin_in_place(move || async move {
            let mut sorted = Cow::Borrowed(&keys[..]);
            if !keys.is_sorted_by(|a, b| a < b) {
                sorted.to_mut().sort_unstable();
                sorted.to_mut().dedup();
            }
            let mut rows = match self.read_sorted(&sorted, &batch).await {
                Ok(rows) => rows,
                failed => return self.end_step(failed).await,
            };
            if let Cow::Owned(sorted) = sorted {
                rows = keys.iter().map(|key| rows[sorted.partition_point(|other| other < key)].clone()).collect();
            }
            if rows.iter().flatten().map(Row::size_bytes).sum::<u64>() > bytes_max {
                return Err(KvError::ResultTooLarge { max: bytes_max });
            }
            Ok(rows)
        })
    }

    /// Returns the rows that exist among `keys`, including the transaction's own writes. The result may be incomplete
    /// if it exceeds the batch's `bytes_max`.
    pub(crate) fn read_keys(
        &mut self,
        keys: BTreeSet<Key>,
        batch: Batch,
    ) -> BoxFuture<'_, Result<BTreeMap<Key, Row>, KvError>> {
        Box::pin(async move {
            let keys: Vec<Key> = keys.into_iter().collect();
            self.read_sorted(&keys, &batch).await.map(by_key)
        })
    }

    /// Like [`Self::read_keys`], for sorted and distinct keys. Returns one entry for each.
    async fn read_sorted(&mut self, keys: &[Key], batch: &Batch) -> Result<Vec<Option<Row>>, KvError> {
        self.check_usable(batch.lock.is_some())?;
        self.prepare_for_keys(keys, batch.lock.is_some(), batch.wait, batch.deadline).await?;
        self.start_statement()?;
        self.read_rows(keys, batch).await
    }

    /// Implements [`Self::read_keys`] for sorted and distinct keys, of which none has a streamed write in flight.
    pub(crate) async fn read_prepared(&mut self, keys: Vec<Key>, batch: Batch) -> Result<BTreeMap<Key, Row>, KvError> {
        self.read_rows(&keys, &batch).await.map(by_key)
    }

    /// Like [`Self::read_prepared`], with one entry for each key.
    async fn read_rows(&mut self, keys: &[Key], batch: &Batch) -> Result<Vec<Option<Row>>, KvError> {
        let stored = select_keys(keys, |index| !self.held.buffer_serves(&keys[index], batch.lock, &self.writes));
        let (at, mut results) = (self.timestamps()?.write, Results::new());
        if let Some(first) = stored.first() {
            self.writes.next_seq();
            let is_first_lock =
                batch.lock.is_some() && stored.len() == 1 && self.held.would_be_first(first, &self.writes);
            let _wait = is_first_lock.then(|| self.record.heartbeat().begin_first_lock_wait());
            if batch.lock.is_some() {
                // Track the keys before sending, because a lock may be acquired even if the response is lost.
                self.require_record(first)?;
                self.track_locks(stored.iter().cloned())?;
                self.count_bytes(stored.iter().map(|key| key.as_bytes().len()).sum())?;
                self.state.start_write();
            }
            let done = self.read_at_one_timestamp(&stored, batch, &mut results).await;
            self.state.finish_write();
            done?;
        }
        let mut results = stored.iter().zip(&mut results).peekable();
        let row = |key: &Key| {
            let Some((_, result)) = results.next_if(|(stored, _)| *stored == key) else {
                return self.writes.buffer().row(key, at).flatten();
            };
            let row = match result.take()?.1 {
                KeyRead::Row(row) => Some(row),
                KeyRead::Absent => None,
                KeyRead::Skipped => return None,
            };
            if batch.is_snapshot_read() && !(batch.rereads_rows && row.is_some()) {
                self.reads.record(KeySpan::point(key.clone()));
            }
            row
        };
        Ok(keys.iter().map(row).collect())
    }

    /// Reads `keys`, which are sorted and distinct, into `done`, until all of them have been read at the transaction's
    /// read timestamp, or their rows exceed the size limit.
    async fn read_at_one_timestamp(&mut self, keys: &[Key], batch: &Batch, done: &mut Results) -> Result<(), KvError> {
        done.resize_with(keys.len(), || None);
        let mut retries = Retries::new(batch.lock.is_some());
        while done.iter().any(Option::is_none) {
            let Some(bytes_max) = batch.bytes_max.checked_sub(size_bytes(done)) else { break };
            let rest = select_keys(keys, |index| done[index].is_none());
            let header = self.batch_header(&rest, batch, retries.is_first_attempt() && rest.len() == keys.len())?;
            let results = self.read_concurrently(&header, &rest, Batch { bytes_max, ..*batch }, &mut retries).await?;
            for (missing, result) in done.iter_mut().filter(|result| result.is_none()).zip(results) {
                *missing = result;
            }
            if retries.must_move_from(header.read) {
                retries.begin_next(self, || keys.iter().cloned().map(KeySpan::point).collect(), batch.deadline).await?;
            }
            let read = self.timestamps()?.read;
            for result in done.iter_mut() {
                result.take_if(|(at, _)| *at != read);
            }
        }
        Ok(())
    }

    /// Builds the header for a round of requests for `keys`, of which there must be one.
    pub(super) fn batch_header(
        &mut self,
        keys: &[Key],
        batch: &Batch,
        is_first_round: bool,
    ) -> Result<TxnHeader, KvError> {
        let mut header = if is_first_round && batch.lock.is_none() && self.reads.is_empty() {
            self.first_read_header(&keys[0], self.writes.seq(), batch.wait)
        } else {
            self.header(&keys[0], self.writes.seq(), batch.wait)
        }?;
        header.locking = batch.locking;
        if batch.lock.is_some() && batch.locking.condition != LockIf::Present {
            header.read_seq = None;
        }
        self.timestamps.lower_limit(&mut header, keys.iter().cloned().map(KeySpan::point));
        if batch.locking.newest {
            // An earlier lock may have shown a commit above the limit. Its other writes can still be intents, which the
            // range would ignore, so a row that it has moved would be at neither of its keys.
            header.limit = header.limit.max(header.write);
        }
        // With bounded staleness, replicas would otherwise choose a later timestamp every time.
        header.can_forward &= !header.historical || is_first_round;
        Ok(header)
    }

    /// Sends one round of concurrent requests for some of `keys`. Returns the results of the successful ones at the
    /// positions of their keys, and records the conflicts in `retries`.
    pub(crate) async fn read_concurrently(
        &mut self,
        header: &TxnHeader,
        keys: &[Key],
        batch: Batch,
        retries: &mut Retries,
    ) -> Result<Results, KvError> {
        let responses = {
            let requests = pin!(read_groups(&self.router, header, keys, &batch));
            self.record.heartbeat().unless_aborted(requests).await
        };
        let Some(responses) = responses else { return Err(self.aborted()) };
        let (mut results, mut failure) = (Results::new(), None);
        for (start, response) in responses {
            match response {
                Ok((reply, sent)) => {
                    let at = reply.timestamp.max(header.read);
                    retries.record_response(at);
                    results.resize_with(start, || None);
                    self.handle_rows(reply, &keys[start..][..sent], batch, |read| results.push(Some((at, read))))?;
                }
                Err(failed) => {
                    if let Err(error) = retries.record_failure(self, failed, &keys[start]) {
                        failure = Some(more_severe(failure, error));
                    }
                }
            }
        }
        failure.map_or(Ok(results), Err)
    }

    /// Records the locks in the response to a read of `keys`. Passes the result of each covered key to `accept`.
    pub(super) fn handle_rows(
        &mut self,
        reply: RangeReply,
        keys: &[Key],
        batch: Batch,
        mut accept: impl FnMut(KeyRead),
    ) -> Result<(), KvError> {
        let (row, ScanResult { rows, resume, .. }, locked) = match self.handle_reply(reply)? {
            (TxnOpResult::Row(row), locked) => (row, ScanResult::default(), locked),
            (TxnOpResult::Rows(found), locked) => (None, found, locked),
            _ => return Err(unexpected_reply()),
        };
        let keys = &keys[..resume.map_or(keys.len(), |resume| keys.partition_point(|key| *key < resume))];
        // A row that exists only in the buffer gets the same response as a skipped one.
        let is_own_row =
            batch.locking.condition == LockIf::Present && keys.iter().any(|key| self.writes.buffer().contains(key));
        let is_empty = locked.is_none() && row.is_none() && rows.is_empty();
        if batch.lock.is_some() && batch.wait == Wait::Skip && is_empty && !is_own_row {
            keys.iter().for_each(|_| accept(KeyRead::Skipped));
            return Ok(());
        }
        let (mut rows, at) = (row.into_iter().chain(rows).peekable(), self.timestamps()?.write);
        for key in keys {
            let stored = rows.next_if(|row| row.key == *key);
            let is_locked = match batch.locking.condition {
                LockIf::Always => true,
                LockIf::Present => stored.is_some(),
                LockIf::Absent => stored.is_none(),
            };
            let is_relied_on = is_locked && !batch.is_best_effort;
            if let (Some(strength), Some(granted_at), true) = (batch.lock, locked, is_relied_on) {
                self.held.confirm_lock(key, strength, granted_at, &self.writes);
            }
            accept(self.writes.buffer().row(key, at).unwrap_or(stored).map_or(KeyRead::Absent, KeyRead::Row));
        }
        Ok(())
    }
}

/// Returns the keys at the positions that `is_selected` accepts.
fn select_keys(keys: &[Key], is_selected: impl Fn(usize) -> bool) -> Cow<'_, [Key]> {
    if (0..keys.len()).all(&is_selected) {
        return Cow::Borrowed(keys);
    }
    (0..keys.len()).filter(|index| is_selected(*index)).map(|index| keys[index].clone()).collect()
}

fn size_bytes(results: &Results) -> u64 {
    results.iter().map(|result| if let Some((_, KeyRead::Row(row))) = result { row.size_bytes() } else { 0 }).sum()
}

fn by_key(rows: Vec<Option<Row>>) -> BTreeMap<Key, Row> {
    rows.into_iter().flatten().map(|row| (row.key.clone(), row)).collect()
}

/// Divides `keys` into requests, and sends the first of those concurrently. Returns their responses in order, each with
/// the position of its first key.
async fn read_groups(
    router: &Router,
    header: &TxnHeader,
    keys: &[Key],
    batch: &Batch,
) -> SmallVec<(usize, Response), 1> {
    if keys.len() == 1 {
        return SmallVec::from([(0, read_group(router, header, keys, *batch).await)]);
    }
    let skips = batch.lock.is_some() && batch.wait == Wait::Skip;
    let keys_max = if skips { 1 } else { GROUP_MAX };
    let sizes: Vec<_> = keys.iter().map(|key| (key, key.as_bytes().len())).collect();
    let mut groups = router.group_by_range(header, &sizes, keys_max, batch.deadline).await;
    groups.truncate(CONCURRENT_READS);
    let each = batch.share(groups.len());
    let requests: Vec<_> = groups.iter().map(|group| read_group(router, header, &keys[group.clone()], each)).collect();
    let responses = join_all(requests).await;
    groups.iter().map(|group| group.start).zip(responses).collect()
}

/// Reads keys that lay in one range at lookup time. Returns the response and the number of keys in the request, which
/// is lower if the range has split since.
pub(super) async fn read_group(
    router: &Router,
    header: &TxnHeader,
    keys: &[Key],
    Batch { lock, bytes_max, deadline, .. }: Batch,
) -> Response {
    let mut sent = 1;
    let build = |owner: &RangeDescriptor| {
        sent = keys.iter().take_while(|key| owner.span.contains(key)).count().max(1);
        let op = match &keys[..sent] {
            [key] => TxnOp::Get { key: key.clone(), lock },
            keys => TxnOp::GetMany { keys: keys.to_vec(), lock, bytes_max },
        };
        Action::Send(Command::Txn { header: Box::new(header.clone()), op })
    };
    let (reply, _) = router.send(&Target::Key(keys[0].clone()), deadline, build).await?;
    Ok((reply, sent))
}
