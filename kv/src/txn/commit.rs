//! Commit and rollback (docs/design/transactions.md, "Ways to commit").
//!
//! A SERIALIZABLE transaction must refresh its reads to the commit timestamp. The commit takes one of five paths:
//! - Read-only: the transaction has no record, so nothing is written.
//! - One-phase: the buffered writes and all locks are in the record's range. One request refreshes the reads there,
//!   writes versions, commits, and resolves the locks.
//! - Parallel: the record is staged while the buffered writes become intents.
//! - Local: all writes are intents in the record's range, and one request commits and resolves them.
//! - Explicit: the record is committed after all writes are known to be intents. That resolves those in its range.
//!   A large transaction, whose locks are condensed, always commits in this way and resolves nothing with it.
//!
//! Once a commit may have been sent, a failure is reported only after the record confirms the abort. If the record
//! cannot be reached, the result is `CommitUnknown`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{
    AbortCause, Command, EndKind, EndTxn, Isolation, KeySpan, LockIf, OnePhaseCommit, Outcome, RangeDescriptor,
    RecordOp, Reply, Timestamp, TxnMeta, TxnOp, TxnRejection, TxnState, Wait, WorkClass,
};
use futures::future::{BoxFuture, Either, ready};

use super::cleanup::divide_locks;
use super::metrics::CommitPath;
use super::parts::{Timestamps, Validation};
use super::read::refresh::refresh_failed;
use super::step::unexpected_reply;
use super::write::insert::needs_locks;
use super::write::parallel::{GROUP_MAX, Writes};
use super::{REQUEST_BYTES_MAX, Txn, metrics};
use crate::router::send::{Action, Failed, Target};
use crate::state::txn::buffer::Mutation;
use crate::state::txn::lock_set::{Locks, covering_spans};
use crate::{KvError, RetryReason, Router, TxnHandle};

/// Maximum number of commit attempts. Each push by a reader requires another attempt at a higher timestamp.
const COMMIT_ATTEMPTS_MAX: u32 = 10;
/// Maximum number of scanned spans that a one-phase commit refreshes. Each can take as long as a short read on the
/// raftstore thread.
const ONE_PHASE_SCANS_MAX: usize = 4;

/// Time limit for asking the record why the transaction was aborted. After it, the error is returned without details.
const EXPLAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// The result of a successful commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Committed {
    /// The commit timestamp, which all writes share. For a read-only transaction, this is the read timestamp.
    pub at: Timestamp,
}

impl Router {
    /// Performs the commit wait: waits until this node's HLC has reached `at` or, if `all` is set, until every clock in
    /// the cluster has. Returns `false` if the deadline passes first, or if the clock has stopped and this handle gives
    /// up on it. The client can then learn the outcome from another node.
    pub(super) async fn await_clocks(&self, at: Timestamp, all: bool, deadline: Duration) -> bool {
        let clock = &self.shared.clock;
        let mut since = None;
        loop {
            let (reading, target) = if all {
                (clock.physical(), at.plus(clock.max_offset()))
            } else {
                match clock.now() {
                    Ok(now) => (now, at),
                    Err(_) if self.has_lost_clock() => return false,
                    // The clock may recover soon, and the commit cannot be undone.
                    Err(_) => (Timestamp::ZERO, at),
                }
            };
            if reading >= target {
                if let Some(since) = since {
                    metrics::record_commit_wait(clock.mono().saturating_sub(since));
                }
                return true;
            }
            since.get_or_insert_with(|| clock.mono());
            if clock.mono() >= deadline {
                return false;
            }
            let wait = target.since(reading).clamp(Duration::from_millis(1), clock.max_offset());
            self.pause(wait, deadline).await;
        }
    }
}

impl Txn {
    /// Commits the transaction. If it has buffered writes, this waits for their locks until the deadline.
    ///
    /// # Errors
    /// After `CommitUnknown`, the transaction may have committed. After any other [`KvError`], it has no effects.
    pub fn commit(mut self, deadline: Duration) -> impl Future<Output = Result<Committed, KvError>> + Send + Unpin {
        let Some(at) = self.read_timestamp().filter(|read| self.has_nothing_to_await(*read)) else {
            return Either::Right(self.await_commit(deadline));
        };
        self.commit_read_only();
        Either::Left(ready(Ok(Committed { at })))
    }

    /// Returns whether a commit at the read timestamp `read` needs no record, no validation and no commit wait.
    fn has_nothing_to_await(&self, read: Timestamp) -> bool {
        self.state.is_active()
            && self.record.meta().is_none()
            && self.conditions.fences().next().is_none()
            && self.conditions.expired(Validation::ReadOnlyCommit, read).next().is_none()
            && !self.options.strict
            && self.timestamps.last_reading() >= Some(read)
            && self.router.shared.clock.unusable_for().is_none()
    }

    fn commit_read_only(&mut self) {
        assert!(self.writes.buffer().is_empty(), "transaction {} has buffered writes but no record", self.record.id());
        self.state.commit_read_only();
        metrics::count_commit(&self.router, CommitPath::ReadOnly);
    }

    fn await_commit(mut self, deadline: Duration) -> BoxFuture<'static, Result<Committed, KvError>> {
        Box::pin(async move {
            // A commit makes no read that could be uncertain.
            self.statement.take_wants_poll();
            self.timestamps.leave_poll();
            // A commit frees memory. It locks only the keys of writes whose memory is reserved already.
            self.held.exempt_from_share();
            if let Some(purpose) = self.writes.purpose_of_values() {
                self.set_purpose(purpose);
            }
            let committed = match self.read_fences(deadline).await {
                Ok(()) => self.commit_now(deadline).await,
                Err(error) => Err(error),
            };
            match committed {
                Err(error) => {
                    let is_definite = self.record.meta().is_some() && !matches!(error, KvError::CommitUnknown { .. });
                    assert!(
                        !(is_definite && self.state.may_have_committed()),
                        "{:?} was reported as {error}",
                        self.state
                    );
                    let error = self.explain_fence_conflict(error, deadline).await;
                    self.state.record_cause(&error);
                    Err(self.explain_abort(error).await)
                }
                done => done,
            }
        })
    }

    /// Commits like [`Self::commit`], and looks up the outcome if the response is lost.
    ///
    /// # Errors
    /// Returns `Ambiguous` instead of `CommitUnknown`, if the lookup fails too.
    pub async fn commit_and_confirm(self, deadline: Duration) -> Result<Committed, KvError> {
        let router = self.router.clone();
        match self.commit(deadline).await {
            Err(KvError::CommitUnknown { handle, message }) => match router.outcome(&handle, deadline).await {
                // The outcome is that of the request, which another of its attempts may have committed.
                Ok(Some(Outcome::Committed { at })) if handle.commit_id != handle.id.into() => {
                    Err(KvError::AlreadyCommitted { at, succeeded: None })
                }
                Ok(Some(Outcome::Committed { at })) => Ok(Committed { at }),
                Ok(Some(Outcome::Aborted)) => Err(KvError::TxnAborted { message, other: None, cause: None }),
                Ok(None) | Err(_) => Err(KvError::Ambiguous { message }),
            },
            result => result,
        }
    }

    /// Commits a transaction whose fences have been read. [`Self::has_nothing_to_await`] must cover every check that
    /// this makes without a record.
    pub(super) fn commit_now(&mut self, deadline: Duration) -> BoxFuture<'_, Result<Committed, KvError>> {
        Box::pin(async move {
            self.state.check_not_interrupted()?;
            if self.state.has_failed() {
                return Err(KvError::TxnFailed);
            }
            let at = match self.record.meta().cloned() {
                None => {
                    let read = self.timestamps()?.read;
                    self.validate(Validation::ReadOnlyCommit, read, deadline).await?;
                    self.commit_read_only();
                    read
                }
                Some(meta) => match self.commit_record(&meta, deadline).await {
                    Err(error) if !matches!(error, KvError::CommitUnknown { .. }) => {
                        self.abort_or_confirm_commit(error, deadline).await?
                    }
                    done => done?,
                },
            };
            self.await_clock(at, deadline).await?;
            Ok(Committed { at })
        })
    }

    /// Rolls the transaction back. Its locks are released in the background.
    pub async fn rollback(mut self) {
        self.state.abandon();
        self.abort("rollback");
    }

    /// Like [`Self::rollback`], but if the transaction holds a lock, waits until its record is aborted or `deadline`
    /// passes. After that, a request with `Wait::Error` or `Wait::Skip` no longer finds the locks held.
    pub fn rollback_and_confirm(self, deadline: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (router, meta) =
                (self.router.clone(), self.record.meta().filter(|_| self.held.holds_any_lock()).cloned());
            self.rollback().await;
            // This repeats the request of the background task, which finishes the work even if this future is dropped.
            if let Some(meta) = meta {
                let abort = RecordOp::End(EndTxn::new(meta, EndKind::Abort, Vec::new()));
                drop(router.send_to_record(abort, deadline).await);
            }
        })
    }

    /// Delays the acknowledgement until this node's clock has reached `at`, or all clocks for a strict transaction.
    pub(super) async fn await_clock(&self, at: Timestamp, deadline: Duration) -> Result<(), KvError> {
        // Without a record there are only reads, and a store responds to a read only after its clock has reached it.
        if self.router.await_clocks(at, self.options.strict, deadline).await
            && (self.record.meta().is_none() || self.router.await_store_clock(at, deadline).await)
        {
            return Ok(());
        }
        let message = format!("the transaction committed at {at}, but this node could not finish the commit wait");
        Err(match self.handle() {
            Some(handle) => KvError::CommitUnknown { handle: Box::new(handle), message },
            None => KvError::DeadlineExceeded { message: "timed out waiting for this node's clock".to_owned() },
        })
    }

    /// Returns the timestamp at which to attempt the commit, after validating the reads or the locks up to it.
    async fn prepare_commit(&mut self, deadline: Duration) -> Result<Timestamp, KvError> {
        if self.record.heartbeat().is_aborted() {
            return Err(self.aborted());
        }
        let at = loop {
            let at = self.timestamps()?.write;
            self.check_age(at)?;
            if self.is_serializable() {
                self.refresh_to(at, deadline).await?;
            } else {
                self.validate_locks(at, deadline).await?;
            }
            // A refresh that replaces lost locks raises the write timestamp. That happens at most once.
            if self.timestamps()?.write == at {
                break at;
            }
        };
        self.validate(Validation::Commit, at, deadline).await?;
        Ok(at)
    }

    /// Asserts the conditions for committing or staging the record at `at`, which its range cannot check.
    pub(super) fn assert_may_commit_at(&self, at: Timestamp) {
        let Timestamps { read, write, .. } = self.timestamps.get().expect("a transaction with a record has timestamps");
        assert!(write <= at, "a commit at {at} would be below an intent or a push at {write}");
        if self.is_serializable() && !self.reads.is_empty() {
            assert_eq!(read, at, "serializable reads must be refreshed to the commit timestamp");
        }
        if let Some(max) = self.commit_max() {
            assert!(at <= max, "a commit at {at} would be above a condition or a lock that is valid up to {max}");
        }
    }

    /// Sends the buffered writes together with the commit. Returns the commit timestamp, or `None` if there were no
    /// such writes, or if they are now intents and the record must be committed explicitly.
    async fn commit_with_buffer(&mut self, meta: &TxnMeta, deadline: Duration) -> Result<Option<Timestamp>, KvError> {
        self.writes.release_all();
        let Some(layer) = self.writes.oldest_layer() else { return Ok(None) };
        self.check_usable(true)?;
        // At SERIALIZABLE, a write waits for any other holder of its key and lands above it, as a new lock would.
        layer.writes.iter().for_each(|(key, _)| self.held.forget_unreplicated(key));
        if !self.is_serializable() || self.reads.is_empty() {
            // A later timestamp costs no refresh, and is less likely to be below another transaction's read.
            self.raise_write_timestamp_to_now()?;
        }
        if let Some(at) = self.commit_in_one_phase(meta, &layer.writes, deadline).await? {
            self.mark_committed();
            metrics::count_commit(&self.router, CommitPath::OnePhase);
            return Ok(Some(at));
        }
        self.prepare_commit(deadline).await?;
        let writes = Writes { blind: layer.writes, ..Writes::default() };
        // Two attempts from `begin_once` may write different keys, so both could be implicitly committed.
        let stage = self.router.shared.config.txn.parallel_commit && writes.may_stage() && !meta.is_one_shot();
        let committed = self.write_parallel(writes, stage, Wait::Block, deadline).await?.committed;
        Ok(committed.inspect(|at| self.finish_parallel_commit(*at)))
    }

    /// Attempts a one-phase commit of the last `writes`. Returns `None` if they must become intents instead.
    ///
    /// If the range cannot refresh the reads itself, or conditions have expired, the coordinator refreshes them and
    /// tries once more. After that, intents keep readers from pushing the commit any further.
    async fn commit_in_one_phase(
        &mut self,
        meta: &TxnMeta,
        writes: &[Mutation],
        deadline: Duration,
    ) -> Result<Option<Timestamp>, KvError> {
        let Some(mut commit) = self.one_phase_request(meta, writes, deadline).await else { return Ok(None) };
        for _ in 0..2 {
            if commit.reads.is_none() {
                self.prepare_commit(deadline).await?;
            }
            let timestamps = self.timestamps()?;
            self.validate(Validation::Commit, timestamps.write, deadline).await?;
            commit.commit_max = self.conditions.commit_max();
            self.state.send_commit();
            match self.send_one_phase(meta, commit.clone(), deadline).await {
                Ok(Outcome::Committed { at }) => return Ok(Some(at)),
                Ok(Outcome::Aborted) => return Err(self.aborted()),
                Err(Failed::Rejected(TxnRejection::RefreshFailed { key, other })) => {
                    // Every duplicate of the request fails too, so the record need not confirm this.
                    self.state.record_final_rejection();
                    if self.reads.has_whole_value(&key) {
                        metrics::count_refresh(false);
                        return Err(refresh_failed(key, other));
                    }
                    // Only the coordinator can tell whether the part that was read has changed.
                    if self.state.has_failed() {
                        self.state.recover();
                    }
                    let now = self.router.shared.clock.now()?;
                    self.timestamps.forward_write(now);
                    commit.reads = None;
                }
                Err(Failed::Rejected(TxnRejection::Pushed { above })) => {
                    let now = self.router.shared.clock.now()?;
                    self.timestamps.forward_write(above.next().max(now));
                    // The range checks the limit before the reads, so it may still be able to refresh those.
                    if commit.commit_max.is_none_or(|max| above <= max) {
                        commit.reads = None;
                    }
                }
                // Only unchecked inserts get these two. A duplicate may still succeed, so the caller aborts the record.
                Err(Failed::Rejected(TxnRejection::WriteTooOld { key, existing, .. })) => {
                    // A later read could still miss a version at a future timestamp.
                    let is_visible = existing <= self.router.shared.clock.now()?;
                    return Err(if is_visible { KvError::KeyExists { key } } else { needs_locks() });
                }
                Err(Failed::Rejected(TxnRejection::LockHeld(_))) => return Err(needs_locks()),
                Err(Failed::Kv(KvError::CrossesRanges { .. })) => break,
                // The caller reports this only if it succeeds in aborting the record.
                Err(Failed::Kv(KvError::Ambiguous { message })) => {
                    return Err(KvError::RetryTxn {
                        reason: RetryReason::ResponseLost,
                        message,
                        key: None,
                        other: None,
                    });
                }
                Err(failed) => return Err(failed.into()),
            }
        }
        metrics::count_one_phase_fallback();
        Ok(None)
    }

    /// Builds a one-phase commit, unless the transaction is too large for one or does not lie in the record's range.
    async fn one_phase_request(
        &self,
        meta: &TxnMeta,
        writes: &[Mutation],
        deadline: Duration,
    ) -> Option<OnePhaseCommit> {
        let router = &self.router;
        let commit_max = self.conditions.commit_max();
        let is_small =
            writes.len().max(self.held.all().count()) <= GROUP_MAX && self.writes.bytes() <= REQUEST_BYTES_MAX;
        if !router.shared.config.txn.one_phase || !is_small {
            return None;
        }
        let owner = router.find(&Target::Key(meta.anchor.clone()), deadline).await.ok()?;
        let locks = self.held.all().keys().iter().filter(|key| !self.writes.buffer().contains(key)).cloned().collect();
        let count_max = if self.is_serializable() { GROUP_MAX + 1 } else { 0 };
        let reads: Vec<&KeySpan> = self.reads.spans().take(count_max).collect();
        let is_refreshable = reads.len() <= GROUP_MAX
            && reads.iter().filter(|span| !span.is_point()).count() <= ONE_PHASE_SCANS_MAX
            && reads.iter().all(|span| owner.span.covers(span));
        let reads = is_refreshable.then(|| reads.into_iter().filter(|span| span.start < span.end).cloned().collect());
        let commit = OnePhaseCommit { writes: writes.to_vec(), locks, reads, commit_max };
        let is_local = commit.keys().all(|key| owner.span.contains(key));
        is_local.then_some(commit)
    }

    async fn send_one_phase(
        &mut self,
        meta: &TxnMeta,
        commit: OnePhaseCommit,
        deadline: Duration,
    ) -> Result<Outcome, Failed> {
        let seq = self.writes.next_seq();
        let mut header = Box::new(self.header(&meta.anchor, seq, Wait::Block)?);
        header.has_unreplicated_locks = self.held.has_unreplicated(&KeySpan::ALL);
        self.held.rely_on(&mut header, commit.keys(), &self.writes);
        if self.writes.has_unchecked_inserts() {
            // A client cannot cancel a commit, so a wait for an idle transaction is left to the retry.
            (header.locking.condition, header.wait) = (LockIf::Absent, Wait::Error);
        }
        let command = Command::Txn { header, op: TxnOp::Commit(Box::new(commit)) };
        let build = |owner: &RangeDescriptor| {
            if command.span().is_some_and(|span| owner.span.covers(&span)) {
                Action::Send(command.clone())
            } else {
                Action::Reject(KvError::CrossesRanges { boundary: owner.span.end.clone() })
            }
        };
        let (target, heartbeat) = (Target::Key(meta.anchor.clone()), Arc::clone(self.record.heartbeat()));
        heartbeat.mark_committing();
        let Some(sent) = heartbeat.unless_aborted(self.router.send(&target, deadline, build)).await else {
            return Err(self.aborted().into());
        };
        let Reply::Ended(outcome) = sent?.0.reply else { return Err(unexpected_reply().into()) };
        Ok(outcome)
    }

    fn raise_write_timestamp_to_now(&mut self) -> Result<(), KvError> {
        let now = self.router.shared.clock.now()?;
        // Fences have just been checked, and a commit above that check would have to repeat it.
        let checked_at = self.conditions.fences().map(|(.., valid_until)| valid_until).min();
        self.timestamps.forward_write(checked_at.map_or(now, |checked_at| checked_at.min(now)));
        Ok(())
    }

    /// Turns the writes that a large transaction has streamed or buffered into intents.
    fn write_remaining(&mut self, deadline: Duration) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            self.writes.release_all();
            if let Some(write) = self.finish_writes(Wait::Block, deadline).await?.pop() {
                return Err(KvError::KeyExists { key: write.key });
            }
            self.flush("commit", Wait::Block, deadline).await
        })
    }

    /// Makes readers and watches wait for the next commit instead of pushing it, and learns how far they have pushed.
    /// The refresh of a large transaction takes so long that it would otherwise be overtaken and repeated.
    fn announce_commit<'a>(&'a mut self, meta: &'a TxnMeta, deadline: Duration) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let announce = RecordOp::End(EndTxn::new(meta.clone(), EndKind::ANNOUNCE, Vec::new()));
            // The commit itself meets any other result again.
            let sent = self.router.send_to_record(announce, deadline).await;
            if let Err(Failed::Rejected(TxnRejection::Pushed { above })) = sent {
                self.timestamps.forward_write(above.next());
            }
        })
    }

    async fn commit_record(&mut self, meta: &TxnMeta, deadline: Duration) -> Result<Timestamp, KvError> {
        // A leader takes a commit in the background class for one that has been acknowledged, and may delay it.
        self.router.origin.class = WorkClass::Foreground;
        let is_large = self.held.are_condensed();
        if is_large {
            self.write_remaining(deadline).await?;
        }
        let is_flushed = self.writes.buffer().is_empty() && (is_large || self.held.has_intents(self.writes.ignored()));
        if is_flushed && self.options.isolation == Isolation::ReadCommitted && self.statement.is_explicit() {
            // At the timestamp of its intents, the commit would be uncertain for the statements that wait for it.
            self.raise_write_timestamp_to_now()?;
        }
        if let Some(at) = self.commit_with_buffer(meta, deadline).await? {
            return Ok(at);
        }
        for attempt in 0..COMMIT_ATTEMPTS_MAX {
            if is_large && self.is_serializable() && !self.reads.is_empty() {
                self.announce_commit(meta, deadline).await;
            }
            let at = self.prepare_commit(deadline).await?;
            self.assert_may_commit_at(at);
            self.state.send_commit();
            match self.end(meta, EndKind::Commit(at), deadline).await {
                Ok(Outcome::Committed { at }) => {
                    self.mark_committed();
                    return Ok(at);
                }
                Ok(Outcome::Aborted) => return Err(self.aborted()),
                Err(Failed::Rejected(TxnRejection::Pushed { above })) => {
                    // A stream of historical reads keeps raising the minimum commit timestamp. They push only at
                    // timestamps that are a second old, so a commit at the current time is above them. The first retry
                    // does not use the current time, because a refresh over a longer interval fails more often.
                    let ahead = self.router.clock().now().ok().filter(|_| attempt > 0).unwrap_or_default();
                    self.timestamps.forward_write(above.next().max(ahead));
                }
                Err(Failed::Kv(KvError::Ambiguous { message }) | Failed::TooOld(message)) => {
                    return Err(self.commit_unknown(meta, message));
                }
                Err(failed) => return Err(failed.into()),
            }
        }
        let message = "readers repeatedly pushed its commit timestamp".to_owned();
        Err(KvError::RetryTxn { reason: RetryReason::Pushed, message, key: None, other: None })
    }

    /// Commits or aborts the record. A commit also resolves the locks in the record's range, and has the others
    /// resolved in the background.
    pub(super) fn end<'a>(
        &'a mut self,
        meta: &'a TxnMeta,
        kind: EndKind,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Outcome, Failed>> {
        Box::pin(async move {
            let (locks, condensed) = match self.held.all() {
                locks if locks.is_condensed() => (BTreeSet::new(), Some(locks.spans())),
                locks => (locks.keys().clone(), None),
            };
            let may_be_local = self.may_be_local() && matches!(kind, EndKind::Commit(_));
            let mut remaining = BTreeSet::new();
            let build = |owner: &RangeDescriptor| {
                let (local, others) = divide_locks(&locks, owner, may_be_local);
                remaining = others;
                let lock_spans = condensed.clone().unwrap_or_else(|| covering_spans(&remaining));
                let end = EndTxn {
                    succeeded: self.record.succeeded(),
                    commit_max: self.commit_max(),
                    ignored: self.writes.ignored().to_vec(),
                    local,
                    ..EndTxn::new(meta.clone(), kind.clone(), lock_spans)
                };
                Action::Send(Command::Record(Box::new(RecordOp::End(end))))
            };
            let (reply, _) = self.router.send(&Target::Key(meta.anchor.clone()), deadline, build).await?;
            let Reply::Ended(outcome) = reply.reply else { return Err(unexpected_reply().into()) };
            if matches!(outcome, Outcome::Committed { .. }) {
                let is_local = remaining.is_empty() && !locks.is_empty();
                metrics::count_commit(&self.router, if is_local { CommitPath::Local } else { CommitPath::Explicit });
                if condensed.is_some() || !remaining.is_empty() {
                    let locks = condensed.map_or_else(|| Locks::Keys(remaining.into_iter().collect()), Locks::Spans);
                    self.router.clean_up(meta.clone(), outcome, self.writes.ignored().to_vec(), locks);
                }
            }
            Ok(outcome)
        })
    }

    /// Returns whether the commit request may resolve locks: that is enabled, and all values would fit in one command.
    pub(super) fn may_be_local(&self) -> bool {
        self.writes.bytes() <= REQUEST_BYTES_MAX && self.router.shared.config.txn.local_commit
    }

    /// Returns the error for a commit with an unknown outcome, and starts a background task that settles the record.
    pub(super) fn commit_unknown(&mut self, meta: &TxnMeta, message: String) -> KvError {
        self.state.abandon();
        metrics::count_abort(None, "unknown");
        self.abort_in_background();
        KvError::CommitUnknown { handle: Box::new(TxnHandle::from(meta)), message }
    }

    /// Ends a transaction whose record is committed, explicitly or implicitly.
    pub(super) fn mark_committed(&mut self) {
        self.state.commit();
        self.record.heartbeat().stop();
    }

    /// Adds the cause from the record to a `TxnAborted` error, and passes other errors through. Also releases the
    /// aborted transaction's locks immediately, because the client may be slow to roll back.
    pub(super) fn explain_abort(&self, error: KvError) -> BoxFuture<'_, KvError> {
        Box::pin(async move {
            let (KvError::TxnAborted { .. }, Some(meta)) = (&error, self.record.meta()) else { return error };
            self.record.heartbeat().mark_aborted();
            self.abort_in_background();
            if meta.is_one_shot() {
                // A one-shot is retried automatically, so the details are not needed.
                return error;
            }
            let deadline = self.router.shared.clock.mono() + EXPLAIN_TIMEOUT;
            match self.router.peek_outcome(&TxnHandle::from(meta), deadline).await {
                Ok(Some(TxnState::Ended { aborted_by: Some(by), .. })) => {
                    let aborter = by.pusher.map(|pusher| format!(" (aborted by {pusher})")).unwrap_or_default();
                    let message = match by.cause {
                        AbortCause::HeartbeatExpired => format!("its heartbeats expired{aborter}"),
                        AbortCause::Deadlock => format!("it was chosen as a deadlock victim{aborter}"),
                        AbortCause::Priority => format!("a higher-priority request needed its locks{aborter}"),
                    };
                    KvError::TxnAborted { message, other: by.pusher, cause: Some(by.cause) }
                }
                _ => error,
            }
        })
    }

    /// Counts the abort and rolls back in the background. `default_reason` is the metric label if there was no error.
    pub(super) fn abort(&self, default_reason: &'static str) {
        if self.timestamps.get().is_some() {
            metrics::count_abort(self.state.cause(), default_reason);
        }
        self.abort_in_background();
    }

    /// Stops the heartbeats and aborts the record in the background. Does nothing if they were already stopped.
    fn abort_in_background(&self) {
        if self.record.heartbeat().stop() {
            return;
        }
        let in_flight = self.state.lock_in_flight();
        if let Some(meta) = self.record.meta().or(in_flight.map(|(meta, _)| meta)) {
            let mut locks = self.held.all();
            if let Some((_, key)) = in_flight {
                locks.insert(key.clone());
            }
            let (count, unresolved) = (locks.count(), locks.to_resolve());
            drop(locks);
            // A short transaction that has only buffered writes has left nothing in any range.
            if count > 0 || self.state.has_sent_commit() || self.record.heartbeat().was_sent() {
                self.router.abandon(meta.clone(), self.writes.ignored().to_vec(), unresolved);
            }
        }
    }
}
