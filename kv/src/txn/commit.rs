//! Commit and rollback (docs/design/transactions.md, "Ways to commit").
//!
//! A SERIALIZABLE transaction first refreshes its reads to the commit timestamp. The commit then takes one of four
//! paths:
//! - Read-only: the transaction has no record, so nothing is written.
//! - Local: all locks are in the record's range, and one request commits and resolves them.
//! - Parallel: the record is staged while the pipelined writes are verified.
//! - Explicit: the record is committed after all writes are known to be applied.
//!
//! Once a commit may have been sent, a failure is reported only after the record confirms the abort. If the record
//! cannot be reached, the result is `CommitUnknown`.

use std::time::Duration;

use flotilla_types::{
    AbortCause, Command, EndKind, EndTxn, KeySpan, Outcome, RangeDescriptor, RecordOp, Reply, Timestamp, TxnMeta,
    TxnRejection, TxnState,
};

use super::heartbeat::spans;
use super::{Phase, STEP_BYTES, Txn, TxnHandle, meters};
use crate::send::{Cut, Failed, Place};
use crate::{KvError, RetryReason, Router};

/// Maximum number of commit attempts. Each push by a reader requires another attempt at a higher timestamp.
const PUSHED_MAX: u32 = 10;
/// Maximum number of locks that a local commit resolves.
const LOCAL_MAX: usize = 256;

/// Time limit for asking the record why the transaction was aborted. After it, the error is returned without details.
const ASKS_FOR: Duration = Duration::from_millis(500);

/// The result of a successful commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Committed {
    /// The commit timestamp, which all writes share. For a read-only transaction, this is the read timestamp.
    pub at: Timestamp,
}

impl Router {
    /// Performs the commit wait: waits until this node's HLC has reached `at` or, if `all` is set, until every clock in
    /// the cluster has. Returns `false` if the deadline passes first.
    pub(super) async fn await_clocks(&self, at: Timestamp, all: bool, deadline: Duration) -> bool {
        let clock = &self.shared.clock;
        let mut since = None;
        loop {
            let (reading, target) = if all {
                (clock.physical(), at.plus(clock.max_offset()))
            } else {
                // Keep waiting if the clock is unavailable: it may recover soon, and the commit cannot be undone.
                (clock.now().unwrap_or_default(), at)
            };
            if reading >= target {
                if let Some(since) = since {
                    meters::waited_for_clock(clock.mono().saturating_sub(since));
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
    /// Commits the transaction.
    ///
    /// # Errors
    /// After `CommitUnknown`, the transaction may have committed. After any other [`KvError`], it has no effects.
    pub async fn commit(mut self, deadline: Duration) -> Result<Committed, KvError> {
        match self.commit_now(deadline).await {
            Err(error) => {
                self.fails_by(&error);
                Err(self.explain(error).await)
            }
            done => done,
        }
    }

    pub(super) async fn commit_now(&mut self, deadline: Duration) -> Result<Committed, KvError> {
        if self.phase == Phase::Failed {
            return Err(KvError::TxnFailed);
        }
        let at = match self.meta.clone() {
            None => {
                super::count_commit("read_only");
                self.stamps()?.read
            }
            Some(meta) => match self.commit_record(&meta, deadline).await {
                Err(error) if !matches!(error, KvError::CommitUnknown { .. }) => {
                    self.give_up_staged(error, deadline).await?
                }
                done => done?,
            },
        };
        self.phase = Phase::Ended;
        self.await_clock(at, deadline).await?;
        Ok(Committed { at })
    }

    /// Rolls the transaction back. Its locks are released in the background.
    pub async fn rollback(mut self) {
        self.phase = Phase::Ended;
        self.give_up("rollback");
    }

    /// Delays the acknowledgement until this node's clock has reached `at`, or all clocks for a strict transaction.
    pub(super) async fn await_clock(&self, at: Timestamp, deadline: Duration) -> Result<(), KvError> {
        if self.router.await_clocks(at, self.options.strict, deadline).await {
            return Ok(());
        }
        let why = format!("it is committed at {at}, which this node's clock has not reached in time");
        Err(match self.handle() {
            Some(handle) => KvError::CommitUnknown { handle: Box::new(handle), why },
            None => KvError::DeadlineExceeded { why: "waiting for the clock".to_owned() },
        })
    }

    async fn commit_record(&mut self, meta: &TxnMeta, deadline: Duration) -> Result<Timestamp, KvError> {
        for _ in 0..PUSHED_MAX {
            if self.beating.is_aborted() {
                return Err(self.aborted());
            }
            let stamps = self.stamps()?;
            let at = stamps.write.max(stamps.read);
            self.check_age(at)?;
            if self.is_serializable() {
                self.refresh_to(at, deadline).await?;
            }
            if !self.in_flight.is_empty() && !self.is_in_one_range(deadline).await? {
                let committed = self.commit_in_parallel(meta, at, deadline).await?;
                if let Some(at) = committed {
                    self.committed_by_stage(at);
                    super::count_commit("parallel");
                    return Ok(at);
                }
                continue;
            }
            self.commit_sent = true;
            match self.end(meta, EndKind::Commit(at), deadline).await {
                Err(Failed::Kv(KvError::CrossesRanges { .. })) => {
                    // The range has split since the check, so the in-flight writes must be verified separately.
                    self.prove_in(&KeySpan::ALL, deadline).await?;
                }
                Ok(Outcome::Committed { at }) => {
                    self.beating.stop();
                    return Ok(at);
                }
                Ok(Outcome::Aborted) => return Err(self.aborted()),
                Err(Failed::Refused(TxnRejection::Pushed { above })) => {
                    if let Some(clock) = &mut self.clock {
                        clock.write = clock.write.max(above.next());
                    }
                }
                Err(Failed::Kv(KvError::Ambiguous { why }) | Failed::TooOld(why)) => {
                    self.phase = Phase::Ended;
                    return Err(self.settle(meta, why));
                }
                Err(failed) => return Err(failed.into()),
            }
        }
        let why = "others of higher priority read what it writes, at ever later timestamps".to_owned();
        Err(KvError::RetryTxn { reason: RetryReason::Pushed, why, key: None, other: None })
    }

    /// Commits or aborts the record. A commit resolves the locks in the same request if it is local, and in the
    /// background otherwise.
    pub(super) async fn end(&mut self, meta: &TxnMeta, kind: EndKind, deadline: Duration) -> Result<Outcome, Failed> {
        let locks: Vec<_> = self.beating.locks().iter().cloned().collect();
        let lock_spans = spans(&self.beating.locks());
        let all = locks.first().zip(locks.last());
        let all = all.map(|(first, last)| KeySpan { start: first.clone(), end: last.next() });
        let (few, mut local) = (self.may_be_local(), false);
        let proofs = if matches!(kind, EndKind::Commit(_)) { self.claims() } else { Vec::new() };
        let cut = |owner: &RangeDescriptor| {
            local = few && all.as_ref().is_some_and(|all| owner.span.covers(all));
            if !local && !proofs.is_empty() {
                return Cut::Refuse(KvError::CrossesRanges { boundary: owner.span.end.clone() });
            }
            let end = EndTxn {
                unverified_writes: proofs.clone(),
                succeeded: self.held,
                ignored: self.ignored.clone(),
                local: if local { locks.clone() } else { Vec::new() },
                ..EndTxn::new(meta.clone(), kind.clone(), lock_spans.clone())
            };
            Cut::Ask(Command::Record(Box::new(RecordOp::End(end))))
        };
        let (reply, _) = self.router.send(&Place::Of(meta.anchor.clone()), deadline, cut).await?;
        let Reply::Ended(outcome) = reply.reply else { return Err(self.strange().into()) };
        if matches!(outcome, Outcome::Committed { .. }) {
            super::count_commit(if local { "local" } else { "explicit" });
            if !local {
                self.router.clean_up(meta.clone(), outcome, self.ignored.clone(), locks);
            }
        }
        Ok(outcome)
    }

    /// Returns whether local commits are enabled and the transaction is small enough for one.
    pub(super) fn may_be_local(&self) -> bool {
        let few = self.beating.locks().len() <= LOCAL_MAX && self.bytes <= STEP_BYTES;
        few && self.router.shared.config.txn.local
    }

    /// Returns whether a local commit is possible, which also verifies the in-flight writes in the same request.
    async fn is_in_one_range(&self, deadline: Duration) -> Result<bool, KvError> {
        let few = self.may_be_local();
        let hull = {
            let locks = self.beating.locks();
            let (Some(first), Some(last)) = (locks.first(), locks.last()) else { return Ok(true) };
            few.then(|| KeySpan { start: first.clone(), end: last.next() })
        };
        match hull {
            Some(hull) => self.router.is_one_range(&hull, deadline).await,
            None => Ok(false),
        }
    }

    /// Returns the error for a commit with an unknown outcome, and starts a background task that settles the record.
    pub(super) fn settle(&self, meta: &TxnMeta, why: String) -> KvError {
        meters::count_abort(None, "unknown");
        self.abandon();
        KvError::CommitUnknown { handle: Box::new(TxnHandle::from(meta)), why }
    }

    /// Records `error` as the cause of the abort, for metrics. A rollback to a savepoint clears it.
    pub(super) fn fails_by(&mut self, error: &KvError) {
        // `TxnFailed` only follows from an earlier error, which is the real cause.
        if *error != KvError::TxnFailed {
            self.cause = Some(error.into());
        }
    }

    /// Adds the cause from the record to a `TxnAborted` error, and passes other errors through. Also releases the
    /// aborted transaction's locks immediately, because the client may be slow to roll back.
    pub(super) async fn explain(&self, error: KvError) -> KvError {
        let (KvError::TxnAborted { .. }, Some(meta)) = (&error, &self.meta) else { return error };
        self.beating.tell_aborted();
        self.abandon();
        if meta.is_one_shot() {
            // A one-shot is retried automatically, so the details are not needed.
            return error;
        }
        let deadline = self.router.shared.clock.mono() + ASKS_FOR;
        match self.router.peek_outcome(&TxnHandle::from(meta), deadline).await {
            Ok(Some(TxnState::Ended { aborted_by: Some(by), .. })) => {
                let by_whom = by.other.map(|other| format!(" by {other}")).unwrap_or_default();
                let why = match by.cause {
                    AbortCause::HeartbeatExpired => {
                        format!("its heartbeats did not arrive, and it was given up{by_whom}")
                    }
                    AbortCause::Deadlock => {
                        format!("it was one of several that waited for each other, and was chosen to give way{by_whom}")
                    }
                    AbortCause::Priority => format!("somebody more urgent needed its locks, and took them{by_whom}"),
                };
                KvError::TxnAborted { why, other: by.other }
            }
            _ => error,
        }
    }

    /// Counts the abort and rolls back in the background. `default_reason` is the metric label if there was no error.
    pub(super) fn give_up(&self, otherwise: &'static str) {
        if self.clock.is_some() {
            meters::count_abort(self.cause, otherwise);
        }
        self.abandon();
    }

    fn abandon(&self) {
        if self.beating.stop() {
            return;
        }
        let sending = self.sending.as_ref();
        if let Some(meta) = self.meta.as_ref().or(sending.map(|(meta, _)| meta)) {
            let locks = self.beating.locks().iter().chain(sending.map(|(_, key)| key)).cloned().collect();
            self.router.abandon(meta.clone(), self.ignored.clone(), locks);
        }
    }
}
