//! The end of a transaction.

use std::time::Duration;

use flotilla_types::{
    AbortCause, Command, EndKind, EndTxn, KeySpan, Outcome, RangeDescriptor, RecordOp, Reply, Timestamp, TxnMeta,
    TxnRejection, TxnState,
};

use super::heartbeat::spans;
use super::{Phase, STEP_BYTES, Txn, TxnHandle, meters};
use crate::send::{Cut, Failed, Place};
use crate::{KvError, RetryReason, Router};

/// How often a commit is moved up.
const PUSHED_MAX: u32 = 10;
/// Locks that are resolved in the step that commits, if all lie in the record's range.
const LOCAL_MAX: usize = 256;

/// How long a record is asked who aborted its transaction: the error does not wait longer for its explanation.
const ASKS_FOR: Duration = Duration::from_millis(500);

/// The answer to a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Committed {
    /// When: all its writes have this timestamp. For a transaction that only read, what it read.
    pub at: Timestamp,
}

impl Router {
    /// Waits until this node's clock has reached a commit, or until `all` clocks of the cluster have passed it. Says whether that came
    /// before the deadline.
    pub(super) async fn await_clocks(&self, at: Timestamp, all: bool, deadline: Duration) -> bool {
        let clock = &self.shared.clock;
        let mut since = None;
        loop {
            let (reading, target) = if all {
                (clock.physical(), at.plus(clock.max_offset()))
            } else {
                // A clock that may not be read now may be read again soon; what is committed stays so.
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
    /// Commits. An error other than `CommitUnknown` means that nothing of it remains.
    ///
    /// # Errors
    /// See `KvError`.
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

    /// Rolls back. What it had locked is free soon after.
    pub async fn rollback(mut self) {
        self.phase = Phase::Ended;
        self.give_up("rollback");
    }

    /// Nobody is told of a timestamp that his clock has not reached; strictly, that not all clocks have passed.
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
                    // It was cut meanwhile.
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

    /// Ends the record. Clears the locks with it or behind it.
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

    /// Whether it is small enough for its locks to be resolved in the step that commits.
    pub(super) fn may_be_local(&self) -> bool {
        let few = self.beating.locks().len() <= LOCAL_MAX && self.bytes <= STEP_BYTES;
        few && self.router.shared.config.txn.local
    }

    /// Whether all its locks can be resolved with the record, and what is under way be proven there.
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

    /// A commit was sent and no answer came: somebody finds out behind the caller's back.
    pub(super) fn settle(&self, meta: &TxnMeta, why: String) -> KvError {
        meters::count_abort(None, "unknown");
        self.abandon();
        KvError::CommitUnknown { handle: Box::new(TxnHandle::from(meta)), why }
    }

    /// It cannot be committed because of this, unless it goes back to a savepoint.
    pub(super) fn fails_by(&mut self, error: &KvError) {
        // An error that follows from an earlier one tells nothing.
        if *error != KvError::TxnFailed {
            self.cause = Some(error.into());
        }
    }

    /// If others have aborted it: gives its locks up at once, since its client may take its time, and asks the record who it was.
    pub(super) async fn explain(&self, error: KvError) -> KvError {
        let (KvError::TxnAborted { .. }, Some(meta)) = (&error, &self.meta) else { return error };
        self.beating.tell_aborted();
        self.abandon();
        if meta.is_one_shot() {
            // It is begun again, and nobody is told.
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

    /// Gives the transaction up, behind the caller's back; `otherwise` names the reason if there was no error.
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
