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
use super::{Phase, REQUEST_BYTES_MAX, Txn, TxnHandle, metrics};
use crate::send::{Action, Failed, Target};
use crate::{KvError, RetryReason, Router};

/// Maximum number of commit attempts. Each push by a reader requires another attempt at a higher timestamp.
const COMMIT_ATTEMPTS_MAX: u32 = 10;
/// Maximum number of locks that a local commit resolves.
const LOCAL_MAX: usize = 256;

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
    /// Commits the transaction.
    ///
    /// # Errors
    /// After `CommitUnknown`, the transaction may have committed. After any other [`KvError`], it has no effects.
    pub async fn commit(mut self, deadline: Duration) -> Result<Committed, KvError> {
        match self.commit_now(deadline).await {
            Err(error) => {
                self.record_cause(&error);
                Err(self.explain_abort(error).await)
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
                metrics::count_commit("read_only");
                self.timestamps()?.read
            }
            Some(meta) => match self.commit_record(&meta, deadline).await {
                Err(error) if !matches!(error, KvError::CommitUnknown { .. }) => {
                    self.abort_or_confirm_commit(error, deadline).await?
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
        self.abort("rollback");
    }

    /// Delays the acknowledgement until this node's clock has reached `at`, or all clocks for a strict transaction.
    pub(super) async fn await_clock(&self, at: Timestamp, deadline: Duration) -> Result<(), KvError> {
        if self.router.await_clocks(at, self.options.strict, deadline).await {
            return Ok(());
        }
        let message = format!("the transaction committed at {at}, but the commit wait timed out");
        Err(match self.handle() {
            Some(handle) => KvError::CommitUnknown { handle: Box::new(handle), message },
            None => KvError::DeadlineExceeded { message: "timed out waiting for this node's clock".to_owned() },
        })
    }

    async fn commit_record(&mut self, meta: &TxnMeta, deadline: Duration) -> Result<Timestamp, KvError> {
        for attempt in 0..COMMIT_ATTEMPTS_MAX {
            if self.heartbeat.is_aborted() {
                return Err(self.aborted());
            }
            let timestamps = self.timestamps()?;
            let at = timestamps.write.max(timestamps.read);
            self.check_age(at)?;
            if self.is_serializable() {
                self.refresh_to(at, deadline).await?;
            }
            if !self.in_flight.is_empty() && !self.can_commit_locally(deadline).await? {
                let committed = self.commit_in_parallel(meta, at, deadline).await?;
                if let Some(at) = committed {
                    self.finish_parallel_commit(at);
                    metrics::count_commit("parallel");
                    return Ok(at);
                }
                continue;
            }
            self.commit_sent = true;
            match self.end(meta, EndKind::Commit(at), deadline).await {
                Err(Failed::Kv(KvError::CrossesRanges { .. })) => {
                    // The range has split since the check, so the in-flight writes must be verified separately.
                    self.verify_writes_in(&KeySpan::ALL, deadline).await?;
                }
                Ok(Outcome::Committed { at }) => {
                    self.heartbeat.stop();
                    return Ok(at);
                }
                Ok(Outcome::Aborted) => return Err(self.aborted()),
                Err(Failed::Rejected(TxnRejection::Pushed { above })) => {
                    // A stream of historical reads keeps raising the minimum. They push only at timestamps that are a
                    // second old, so the current time overtakes them. It is not tried first, because a refresh over a
                    // longer interval fails more often.
                    let ahead = self.router.clock().now().ok().filter(|_| attempt > 0).unwrap_or_default();
                    if let Some(timestamps) = &mut self.timestamps {
                        timestamps.write = timestamps.write.max(above.next()).max(ahead);
                    }
                }
                Err(Failed::Kv(KvError::Ambiguous { message }) | Failed::TooOld(message)) => {
                    self.phase = Phase::Ended;
                    return Err(self.commit_unknown(meta, message));
                }
                Err(failed) => return Err(failed.into()),
            }
        }
        let message = "readers repeatedly pushed its commit timestamp".to_owned();
        Err(KvError::RetryTxn { reason: RetryReason::Pushed, message, key: None, other: None })
    }

    /// Commits or aborts the record. A local commit also resolves the locks. After any other commit, they are resolved
    /// in the background.
    pub(super) async fn end(&mut self, meta: &TxnMeta, kind: EndKind, deadline: Duration) -> Result<Outcome, Failed> {
        let locks: Vec<_> = self.heartbeat.locks().iter().cloned().collect();
        let lock_spans = spans(&self.heartbeat.locks());
        let covering = locks.first().zip(locks.last());
        let covering = covering.map(|(first, last)| KeySpan { start: first.clone(), end: last.next() });
        let (may_be_local, mut local) = (self.may_be_local(), false);
        let unverified = if matches!(kind, EndKind::Commit(_)) { self.in_flight_writes() } else { Vec::new() };
        let build = |owner: &RangeDescriptor| {
            local = may_be_local && covering.as_ref().is_some_and(|span| owner.span.covers(span));
            if !local && !unverified.is_empty() {
                return Action::Reject(KvError::CrossesRanges { boundary: owner.span.end.clone() });
            }
            let end = EndTxn {
                unverified_writes: unverified.clone(),
                succeeded: self.succeeded,
                ignored: self.ignored.clone(),
                local: if local { locks.clone() } else { Vec::new() },
                ..EndTxn::new(meta.clone(), kind.clone(), lock_spans.clone())
            };
            Action::Send(Command::Record(Box::new(RecordOp::End(end))))
        };
        let (reply, _) = self.router.send(&Target::Key(meta.anchor.clone()), deadline, build).await?;
        let Reply::Ended(outcome) = reply.reply else { return Err(self.unexpected_reply().into()) };
        if matches!(outcome, Outcome::Committed { .. }) {
            metrics::count_commit(if local { "local" } else { "explicit" });
            if !local {
                self.router.clean_up(meta.clone(), outcome, self.ignored.clone(), locks);
            }
        }
        Ok(outcome)
    }

    /// Returns whether local commits are enabled and the transaction is small enough for one.
    pub(super) fn may_be_local(&self) -> bool {
        let is_small = self.heartbeat.locks().len() <= LOCAL_MAX && self.bytes <= REQUEST_BYTES_MAX;
        is_small && self.router.shared.config.txn.local_commit
    }

    /// Returns whether a local commit is possible, which also verifies the in-flight writes in the same request.
    async fn can_commit_locally(&self, deadline: Duration) -> Result<bool, KvError> {
        let may_be_local = self.may_be_local();
        let covering = {
            let locks = self.heartbeat.locks();
            let (Some(first), Some(last)) = (locks.first(), locks.last()) else { return Ok(true) };
            may_be_local.then(|| KeySpan { start: first.clone(), end: last.next() })
        };
        match covering {
            Some(covering) => self.router.is_one_range(&covering, deadline).await,
            None => Ok(false),
        }
    }

    /// Returns the error for a commit with an unknown outcome, and starts a background task that settles the record.
    pub(super) fn commit_unknown(&self, meta: &TxnMeta, message: String) -> KvError {
        metrics::count_abort(None, "unknown");
        self.abandon();
        KvError::CommitUnknown { handle: Box::new(TxnHandle::from(meta)), message }
    }

    /// Records `error` as the cause of the abort, for metrics. A rollback to a savepoint clears it.
    pub(super) fn record_cause(&mut self, error: &KvError) {
        // `TxnFailed` only follows from an earlier error, which is the real cause.
        if *error != KvError::TxnFailed {
            self.cause = Some(error.into());
        }
    }

    /// Adds the cause from the record to a `TxnAborted` error, and passes other errors through. Also releases the
    /// aborted transaction's locks immediately, because the client may be slow to roll back.
    pub(super) async fn explain_abort(&self, error: KvError) -> KvError {
        let (KvError::TxnAborted { .. }, Some(meta)) = (&error, &self.meta) else { return error };
        self.heartbeat.mark_aborted();
        self.abandon();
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
                KvError::TxnAborted { message, other: by.pusher }
            }
            _ => error,
        }
    }

    /// Counts the abort and rolls back in the background. `default_reason` is the metric label if there was no error.
    pub(super) fn abort(&self, default_reason: &'static str) {
        if self.timestamps.is_some() {
            metrics::count_abort(self.cause, default_reason);
        }
        self.abandon();
    }

    /// Stops the heartbeats and aborts the record in the background. Does nothing if they were already stopped.
    fn abandon(&self) {
        if self.heartbeat.stop() {
            return;
        }
        let sending = self.sending.as_ref();
        if let Some(meta) = self.meta.as_ref().or(sending.map(|(meta, _)| meta)) {
            let locks = self.heartbeat.locks().iter().chain(sending.map(|(_, key)| key)).cloned().collect();
            self.router.abandon(meta.clone(), self.ignored.clone(), locks);
        }
    }
}
