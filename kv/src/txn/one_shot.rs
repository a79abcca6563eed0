//! One-shot transactions, which are submitted as a whole: conditional transactions, atomic batches across ranges and
//! atomic `DeleteRange` requests. The caller sees no intermediate results, so the gateway retries them until the
//! deadline.
//!
//! Within one range, a one-shot is a single request that is evaluated without locks. Across ranges, it performs all
//! reads concurrently, then all writes concurrently with staging the record (parallel commit), in one round of
//! consensus.
//!
//! There are two exceptions. A transaction with comparisons writes its record after its writes: a duplicate request
//! might take the other branch, and only a committed record can tell it that the request is done. The same goes for a
//! transaction with fences. A branch that names a key twice runs its operations in order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{
    BatchOp, Command, ConditionalOp, ConditionalTxn, Fence, Increment, Key, KeySpan, Outcome, RangeDescriptor, Reply,
    RequestId, Row, Timestamp, TxnState, Wait, Write, WriteResult,
};
use futures::future::BoxFuture;

use super::commit::Committed;
use super::read::get_many::Batch;
use super::write::parallel::Writes;
use super::{Txn, TxnOptions};
use crate::backoff::Backoff;
use crate::error::not_empty;
use crate::router::send::{Action, Target};
use crate::{DeleteResult, KvError, Router, TxnHandle};

/// Number of attempts that send their writes concurrently. Later attempts take the locks in order, which works better
/// under contention.
const PARALLEL_ATTEMPTS: u32 = 2;

/// The result of a conditional transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnResult {
    /// Whether all comparisons succeeded.
    pub succeeded: bool,
    /// One entry per operation of the executed branch: the row for a get, the new value for an increment, and `None`
    /// for a write or an absent key. Empty if an earlier attempt with the same id had committed.
    pub rows: Vec<Option<Row>>,
    /// The commit timestamp.
    pub at: Timestamp,
}

/// The reads and writes of a branch whose keys are distinct, so that they can run concurrently.
struct Plan {
    reads: BTreeSet<Key>,
    writes: Writes,
}

impl Plan {
    fn new(branch: &[ConditionalOp]) -> Option<Self> {
        let (mut seen, mut plan) = (BTreeSet::new(), Self { reads: BTreeSet::new(), writes: Writes::default() });
        for step in branch {
            if !seen.insert(step.key()) {
                return None;
            }
            match step.clone() {
                ConditionalOp::Get(key) => drop(plan.reads.insert(key)),
                ConditionalOp::Write(key, value) => plan.writes.blind.push((key, value)),
                ConditionalOp::Increment(key, by) => plan.writes.increments.push(Increment { key, by }),
            }
        }
        Some(plan)
    }
}

impl Router {
    /// Applies a batch that spans several ranges atomically, and returns its commit timestamp.
    ///
    /// # Errors
    /// See [`KvError`].
    pub(crate) fn batch_over_ranges<'a>(
        &'a self,
        id: RequestId,
        ops: &'a [BatchOp],
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Timestamp, KvError>> {
        Box::pin(async move {
            let steps = ops.iter().map(|op| match op {
                BatchOp::Put { key, value } => ConditionalOp::Write(key.clone(), Some(value.clone())),
                BatchOp::Delete { key } => ConditionalOp::Write(key.clone(), None),
            });
            let conditional = ConditionalTxn { success: steps.collect(), ..ConditionalTxn::default() };
            Ok(self.over_ranges(id, &conditional, &[], deadline).await?.at)
        })
    }

    /// Executes a conditional transaction atomically: the `success` branch if all comparisons succeed, and the
    /// `failure` branch otherwise. It takes effect at most once per `id`.
    ///
    /// # Errors
    /// See [`KvError`].
    pub fn transact<'a>(
        &'a self,
        id: RequestId,
        conditional: &'a ConditionalTxn,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<TxnResult, KvError>> {
        Box::pin(async move {
            let write = Write::ConditionalTxn(Box::new(conditional.clone()));
            let Some(span) = write.span() else {
                return Err(KvError::Invalid {
                    message: "the transaction is empty: include at least one key".to_owned(),
                });
            };
            // Only the leader evaluates a request as a whole, while a holder can serve the reads of its steps.
            let prefers_holder = || conditional.is_read_only() && self.may_have_near_holder(&span.start);
            if self.shared.config.txn.one_phase && self.is_one_range(&span, deadline).await? && !prefers_holder() {
                match self.in_one_range(id, write, &span, deadline).await {
                    Err(KvError::CrossesRanges { .. }) => {}
                    done => return done,
                }
            }
            self.over_ranges(id, conditional, &[], deadline).await
        })
    }

    /// Executes a conditional transaction like [`Self::transact`], but only if all `fences` hold when it commits.
    ///
    /// # Errors
    /// Returns `Fenced` if one does not, unless an earlier attempt of the request has committed. See [`KvError`] for
    /// the rest.
    pub fn transact_fenced<'a>(
        &'a self,
        id: RequestId,
        conditional: &'a ConditionalTxn,
        fences: &'a [Fence],
        deadline: Duration,
    ) -> BoxFuture<'a, Result<TxnResult, KvError>> {
        Box::pin(async move {
            if fences.is_empty() {
                return self.transact(id, conditional, deadline).await;
            }
            self.over_ranges(id, conditional, fences, deadline).await
        })
    }

    /// Begins one attempt of the request `id`, as a SERIALIZABLE transaction. At most one of the attempts with the same
    /// `id` and `anchor` commits, even if they write different keys. The others fail with `AlreadyCommitted`.
    ///
    /// # Errors
    /// Fails if the clock is unavailable.
    pub fn begin_once(&self, id: RequestId, anchor: Key) -> Result<Txn, KvError> {
        let mut txn = self.begin_as(id, TxnOptions::default(), self.request_id()?.into());
        txn.record.anchor_at(&anchor);
        Ok(txn)
    }

    /// Returns the commit timestamp of the attempt from [`Self::begin_once`] that has committed, if there is one yet.
    ///
    /// # Errors
    /// Returns `Ambiguous` if the request id is too old to tell. See [`KvError`] for the rest.
    pub async fn committed_at(
        &self,
        id: RequestId,
        anchor: &Key,
        deadline: Duration,
    ) -> Result<Option<Timestamp>, KvError> {
        Ok(self.committed_result(id, anchor, deadline).await?.map(|(at, _)| at))
    }

    /// Returns the commit timestamp like [`Self::committed_at`], together with `false` if the attempt has called
    /// [`Txn::fail_condition`].
    ///
    /// # Errors
    /// See [`Self::committed_at`].
    pub async fn committed_result(
        &self,
        id: RequestId,
        anchor: &Key,
        deadline: Duration,
    ) -> Result<Option<(Timestamp, bool)>, KvError> {
        let Some((at, succeeded)) = self.peek(id, anchor, deadline).await? else { return Ok(None) };
        self.await_commit(at, deadline).await.map(|()| Some((at, succeeded.unwrap_or(true))))
    }

    /// Returns whether `span` lies in one range according to the cache. After a merge, a `false` may be out of date,
    /// and the attempts of one request may take both paths in either order. Both find the other's commit by the request
    /// id.
    pub(crate) async fn is_one_range(&self, span: &KeySpan, deadline: Duration) -> Result<bool, KvError> {
        Ok(self.find(&Target::Key(span.start.clone()), deadline).await?.span.covers(span))
    }

    async fn in_one_range(
        &self,
        id: RequestId,
        write: Write,
        span: &KeySpan,
        deadline: Duration,
    ) -> Result<TxnResult, KvError> {
        let build = |owner: &RangeDescriptor| {
            if owner.span.covers(span) {
                Action::Send(Command::Write { id, write: write.clone() })
            } else {
                Action::Reject(KvError::CrossesRanges { boundary: owner.span.end.clone() })
            }
        };
        let (reply, _) = self.send(&Target::Key(span.start.clone()), deadline, build).await?;
        let Reply::Write(WriteResult::ConditionalTxn { succeeded, rows }) = reply.reply else {
            return Err(KvError::Ambiguous { message: "unexpected reply type for a transaction".to_owned() });
        };
        super::metrics::count_commit(self, super::metrics::CommitPath::OnePhase);
        Ok(TxnResult { succeeded: succeeded.unwrap_or(true), rows: rows.unwrap_or_default(), at: reply.timestamp })
    }

    fn over_ranges<'a>(
        &'a self,
        id: RequestId,
        conditional: &'a ConditionalTxn,
        fences: &'a [Fence],
        deadline: Duration,
    ) -> BoxFuture<'a, Result<TxnResult, KvError>> {
        Box::pin(async move {
            let Some(anchor) = conditional.keys().min() else {
                return Err(KvError::Invalid {
                    message: "the transaction is empty: include at least one key".to_owned(),
                });
            };
            let mut backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(100));
            for attempt in 1.. {
                let attempt_id = self.request_id()?;
                let mut txn = self.begin_as(id, one_shot_options(), attempt_id.into());
                txn.record.anchor_at(anchor);
                fences.iter().try_for_each(|fence| txn.fence(fence.clone()))?;
                let done = txn.run_conditional(conditional, attempt <= PARALLEL_ATTEMPTS, deadline).await;
                if let Err(error) = &done {
                    txn.state.record_cause(error);
                }
                let error = match done {
                    Err(error @ (KvError::RetryTxn { .. } | KvError::TxnAborted { .. })) => error,
                    Err(KvError::CommitUnknown { message, .. }) => return Err(KvError::Ambiguous { message }),
                    Err(KvError::AlreadyCommitted { at, succeeded }) => {
                        return self.duplicate_result(id, anchor, conditional, at, succeeded, deadline).await;
                    }
                    // The lock may have moved on after an earlier attempt committed.
                    Err(fenced @ KvError::Fenced(_)) => {
                        let Some((at, succeeded)) = self.peek(id, anchor, deadline).await? else { return Err(fenced) };
                        return self.duplicate_result(id, anchor, conditional, at, succeeded, deadline).await;
                    }
                    done => return done,
                };
                drop(txn);
                if self.shared.clock.mono() >= deadline {
                    return Err(error);
                }
                metrics::counter!("flotilla_txn_auto_retries_total").increment(1);
                self.pause(backoff.next_delay(&self.shared.rng), deadline).await;
            }
            Err(KvError::DeadlineExceeded { message: "too many attempts".to_owned() })
        })
    }

    /// Atomically deletes up to `keys_max` keys (0 for no limit) in `span`, if all `fences` hold.
    ///
    /// # Errors
    /// Returns `TxnTooLarge` if that exceeds a transaction's size limit. See [`KvError`] for the rest.
    pub fn delete_range_atomically<'a>(
        &'a self,
        id: RequestId,
        span: KeySpan,
        keys_max: u64,
        fences: &'a [Fence],
        deadline: Duration,
    ) -> BoxFuture<'a, Result<DeleteResult, KvError>> {
        Box::pin(async move {
            not_empty(&span)?;
            let mut backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(100));
            loop {
                let error = match self.try_to_delete(id, &span, keys_max, fences, deadline).await {
                    Err(error @ (KvError::RetryTxn { .. } | KvError::TxnAborted { .. })) => error,
                    Err(KvError::CommitUnknown { message, .. }) => return Err(KvError::Ambiguous { message }),
                    // The record shows that an earlier attempt committed, but not how far it got. With a key limit, the
                    // caller resumes from the start of the span.
                    Err(KvError::AlreadyCommitted { at, .. }) => {
                        self.await_commit(at, deadline).await?;
                        let resume = (keys_max > 0).then_some(span.start);
                        return Ok(DeleteResult { keys: None, resume, timestamp: at });
                    }
                    done => return done,
                };
                if self.shared.clock.mono() >= deadline {
                    return Err(error);
                }
                metrics::counter!("flotilla_txn_auto_retries_total").increment(1);
                self.pause(backoff.next_delay(&self.shared.rng), deadline).await;
            }
        })
    }

    async fn try_to_delete(
        &self,
        id: RequestId,
        span: &KeySpan,
        keys_max: u64,
        fences: &[Fence],
        deadline: Duration,
    ) -> Result<DeleteResult, KvError> {
        if let Some((at, succeeded)) = self.peek(id, &span.start, deadline).await? {
            return Err(KvError::AlreadyCommitted { at, succeeded });
        }
        let mut txn = self.begin_as(id, one_shot_options(), self.request_id()?.into());
        txn.record.anchor_at(&span.start);
        fences.iter().try_for_each(|fence| txn.fence(fence.clone()))?;
        let (keys, resume) = txn.delete_range(span.clone(), keys_max, Wait::Block, deadline).await?;
        if keys == 0 {
            // Write a record anyway, or a delayed duplicate could delete keys that are written later.
            txn.require_record(&span.start)?;
        }
        let Committed { at: timestamp } = txn.commit(deadline).await?;
        Ok(DeleteResult { keys: Some(keys), resume, timestamp })
    }

    /// Builds the result for a request that an earlier attempt committed, which requires knowing the branch it took.
    async fn duplicate_result(
        &self,
        id: RequestId,
        anchor: &Key,
        conditional: &ConditionalTxn,
        at: Timestamp,
        succeeded: Option<bool>,
        deadline: Duration,
    ) -> Result<TxnResult, KvError> {
        let succeeded = if conditional.compares.is_empty() { Some(true) } else { succeeded };
        let succeeded = match succeeded {
            Some(succeeded) => succeeded,
            None => match self.peek(id, anchor, deadline).await? {
                Some((_, Some(succeeded))) => succeeded,
                _ => {
                    let message = format!("an earlier attempt committed at {at}, but its branch is no longer recorded");
                    return Err(KvError::Ambiguous { message });
                }
            },
        };
        self.await_commit(at, deadline).await?;
        Ok(TxnResult { succeeded, rows: Vec::new(), at })
    }

    /// Waits until this node's clock has passed an earlier attempt's commit timestamp, before that commit is reported.
    ///
    /// # Errors
    /// Returns `Ambiguous` if the clock is unavailable or the deadline passes.
    pub async fn await_commit(&self, at: Timestamp, deadline: Duration) -> Result<(), KvError> {
        let mut done = self.wait_for_token(at, deadline).await;
        if done.is_ok() && !self.await_store_clock(at, deadline).await {
            done = Err(KvError::DeadlineExceeded { message: "no store has responded".to_owned() });
        }
        done.map_err(|error| KvError::Ambiguous {
            message: format!("the request committed at {at}, but the commit wait failed: {error}"),
        })
    }

    /// Checks, without side effects, whether any attempt of request `id` has committed. Returns the commit timestamp
    /// and, if recorded, whether the comparisons were true.
    async fn peek(
        &self,
        id: RequestId,
        anchor: &Key,
        deadline: Duration,
    ) -> Result<Option<(Timestamp, Option<bool>)>, KvError> {
        let issued = Timestamp::from_wall(id.issued_ms().saturating_mul(1_000_000));
        let handle = TxnHandle { id: id.into(), anchor: anchor.clone(), anchored_at: issued, commit_id: id };
        Ok(match self.peek_outcome(&handle, deadline).await? {
            Some(TxnState::Ended { outcome: Outcome::Committed { at }, succeeded, .. }) => Some((at, succeeded)),
            // The request may have committed so long ago that its record was removed.
            None => {
                let message = "the request id is too old: its dedup record may have been removed".to_owned();
                return Err(KvError::Ambiguous { message });
            }
            _ => None,
        })
    }
}

impl Txn {
    /// Makes one attempt to execute a conditional transaction.
    async fn run_conditional(
        &mut self,
        conditional: &ConditionalTxn,
        parallel: bool,
        deadline: Duration,
    ) -> Result<TxnResult, KvError> {
        // The timestamps are chosen first, so that the check of the fences usually covers the commit timestamp.
        self.timestamps()?;
        self.read_fences(deadline).await?;
        let compared: BTreeSet<Key> = conditional.compares.iter().map(|compare| compare.key.clone()).collect();
        let found = self.read_all(compared, deadline).await?;
        let value = |key: &Key| found.get(key).map(|row| &row.value);
        let succeeded = conditional.compares.iter().all(|compare| value(&compare.key) == compare.expected.as_ref());
        if !conditional.compares.is_empty() {
            self.record.set_succeeded(succeeded);
        }
        // The writes may wait for locks, and must not keep the compared values meanwhile.
        drop(found);
        let branch = conditional.branch(succeeded);
        if self.record.succeeded().is_some() && !branch.iter().any(ConditionalOp::writes) && !conditional.is_read_only()
        {
            // Another attempt may take the other branch, before or after this one. The record decides which counts.
            self.require_record(&conditional.keys().min().cloned().unwrap_or_default())?;
        }
        match Plan::new(branch) {
            Some(plan) if parallel => self.run_parallel(plan, branch, succeeded, deadline).await,
            _ => self.run_in_order(branch, succeeded, deadline).await,
        }
    }

    /// Reads keys concurrently and returns the rows that exist.
    async fn read_all(&mut self, keys: BTreeSet<Key>, deadline: Duration) -> Result<BTreeMap<Key, Row>, KvError> {
        let max = ConditionalTxn::READ_BYTES_MAX as u64;
        let found = self.read_keys(keys, Batch::new(None, max, Wait::Block, deadline)).await?;
        if found.values().map(Row::size_bytes).sum::<u64>() > max {
            return Err(KvError::ResultTooLarge { max });
        }
        Ok(found)
    }

    async fn run_parallel(
        &mut self,
        plan: Plan,
        branch: &[ConditionalOp],
        succeeded: bool,
        deadline: Duration,
    ) -> Result<TxnResult, KvError> {
        let found = self.read_all(plan.reads, deadline).await?;
        self.count_bytes(plan.writes.size())?;
        // A retry that is fenced must learn from the dedup record whether the request has committed. A staged record
        // would not show that.
        let needs_record = self.record.succeeded().is_some() || self.conditions.fences().next().is_some();
        let stage = self.router.shared.config.txn.parallel_commit && !needs_record && plan.writes.may_stage();
        let outcome = match self.write_parallel(plan.writes, stage, Wait::Block, deadline).await {
            Ok(outcome) => outcome,
            Err(error) => {
                let at = self.abort_or_confirm_commit(error, deadline).await?;
                return Ok(TxnResult { succeeded, rows: Vec::new(), at });
            }
        };
        let at = match outcome.committed {
            Some(at) => {
                self.finish_parallel_commit(at);
                self.await_clock(at, deadline).await?;
                at
            }
            None => self.commit_now(deadline).await?.at,
        };
        let rows = branch.iter().map(|step| match step {
            ConditionalOp::Get(key) => found.get(key).cloned(),
            ConditionalOp::Write(..) => None,
            ConditionalOp::Increment(key, _) => outcome.numbers.get(key).map(|value| counter(key, *value, at)),
        });
        Ok(TxnResult { succeeded, rows: rows.collect(), at })
    }

    async fn run_in_order(
        &mut self,
        branch: &[ConditionalOp],
        succeeded: bool,
        deadline: Duration,
    ) -> Result<TxnResult, KvError> {
        let (mut rows, mut unsent, mut read_bytes) = (Vec::new(), BTreeMap::new(), 0);
        for step in branch {
            if !matches!(step, ConditionalOp::Write(..)) {
                self.write_in_order(std::mem::take(&mut unsent), deadline).await?;
            }
            rows.push(match step.clone() {
                ConditionalOp::Get(key) => {
                    let row = self.get(key, Wait::Block, deadline).await?;
                    read_bytes += row.as_ref().map_or(0, |row| row.value.len());
                    if read_bytes > ConditionalTxn::READ_BYTES_MAX {
                        return Err(KvError::ResultTooLarge { max: ConditionalTxn::READ_BYTES_MAX as u64 });
                    }
                    row
                }
                ConditionalOp::Write(key, value) => {
                    unsent.insert(key, value);
                    None
                }
                ConditionalOp::Increment(key, by) => {
                    let value = self.increment(key.clone(), by, Wait::Block, deadline).await?;
                    Some(counter(&key, value, self.read_timestamp().unwrap_or_default()))
                }
            });
        }
        self.write_in_order(unsent, deadline).await?;
        let at = self.commit_now(deadline).await?.at;
        Ok(TxnResult { succeeded, rows, at })
    }

    /// Writes to one range after another in key order, so that two such batches cannot deadlock.
    async fn write_in_order(
        &mut self,
        mut writes: BTreeMap<Key, Option<Bytes>>,
        deadline: Duration,
    ) -> Result<(), KvError> {
        while let Some((first, _)) = writes.first_key_value() {
            let owner = self.router.find(&Target::Key(first.clone()), deadline).await?;
            let rest = writes.split_off(&owner.span.end);
            self.write_keys(std::mem::replace(&mut writes, rest).into_iter().collect(), Wait::Block, deadline).await?;
        }
        Ok(())
    }
}

/// Returns the options of a one-shot. It already has all its writes, and decides itself how to batch them.
fn one_shot_options() -> TxnOptions {
    TxnOptions { unbuffered: true, ..TxnOptions::default() }
}

fn counter(key: &Key, value: i64, timestamp: Timestamp) -> Row {
    Row { key: key.clone(), value: Bytes::copy_from_slice(&value.to_be_bytes()), timestamp }
}
