//! The coordinator's state machine: which steps a transaction may take, and whether it may have committed.
//!
//! ```text
//!            send_commit, send_staging                 commit
//!   Active ───────────────────────────► Committing ─────────────► Committed
//!    │  ▲                                │   │  │    confirm_abort
//!    │  │ recover                        │   │  └───────────────► Aborted
//!    │  │                                │   │       abandon
//!    │ fail      record_final_rejection  │   └──────────────────► Unknown
//!    ▼  │        (if only one was sent)  │
//!   Failed ◄─────────────────────────────┘
//! ```
//!
//! A *step* is one call by the client, and may send several requests. The *record* is the transaction record.
//!
//! In addition, `abandon` leads from `Active` and `Failed` to `Aborted`, and `commit_read_only` from `Active` to
//! `Committed`. Any other transition is a bug in the coordinator, and panics. A client that uses a transaction in the
//! wrong state gets an error from [`CommitState::check_active`] instead.
//!
//! A caller can cancel a step by dropping its future, which runs none of the step's error handling. So a write or a
//! locking read sets a flag before it first waits, and clears it when it has a result. The steps of a transaction never
//! overlap, so a later call that finds the flag set knows that the step was interrupted.

use flotilla_types::{Key, TxnMeta};

use crate::txn::metrics::Cause;
use crate::{KvError, RetryReason};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Active,
    /// An operation failed, so only a rollback, complete or to a savepoint, is allowed.
    Failed,
    /// A request to commit or stage the record was sent. A duplicate of it can succeed even after a rejection, so only
    /// the record knows the outcome.
    Committing,
    Committed,
    Aborted,
    /// The coordinator stopped committing without learning the outcome.
    Unknown,
}

/// The progress of a transaction towards its outcome, and the requests whose effects the coordinator does not know.
#[derive(Debug, Default)]
pub(crate) struct CommitState {
    phase: Phase,
    /// The error that prevents a commit, recorded in the abort metrics when the transaction ends.
    cause: Option<Cause>,
    /// The number of commit and staging requests that were sent, without those that can never succeed.
    commit_requests: u32,
    /// Whether one of these requests stages the record (parallel commit).
    staging_sent: bool,
    /// The metadata and first key of the locking request in flight, whose lock a rollback must also release.
    lock_in_flight: Option<(TxnMeta, Key)>,
    /// Whether a write or a locking read has started and not finished. It stays set if that step is interrupted.
    has_unfinished_write: bool,
}

impl CommitState {
    pub(crate) fn is_active(&self) -> bool {
        self.phase == Phase::Active && !self.has_unfinished_write
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.phase == Phase::Failed
    }

    pub(crate) const fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Committed | Phase::Aborted | Phase::Unknown)
    }

    /// Returns whether the transaction has committed, or may have. If so, it must not be reported as failed.
    pub(crate) const fn may_have_committed(&self) -> bool {
        matches!(self.phase, Phase::Committing | Phase::Committed | Phase::Unknown)
    }

    /// Returns whether a commit or staging request may have created the transaction record.
    pub(crate) const fn has_sent_commit(&self) -> bool {
        self.commit_requests > 0
    }

    pub(crate) const fn lock_in_flight(&self) -> Option<&(TxnMeta, Key)> {
        self.lock_in_flight.as_ref()
    }

    pub(crate) const fn cause(&self) -> Option<Cause> {
        self.cause
    }

    /// Returns an error unless the transaction can take another step.
    pub(crate) fn check_active(&self) -> Result<(), KvError> {
        self.check_not_interrupted()?;
        match self.phase {
            Phase::Active => Ok(()),
            Phase::Failed => Err(KvError::TxnFailed),
            _ => Err(KvError::Invalid { message: "the transaction has ended".to_owned() }),
        }
    }

    /// Returns `RetryTxn` if the future of a write or a locking read was dropped.
    ///
    /// Any subset of that step's requests may take effect, even later, so a commit could apply a part of the step,
    /// unless a rollback to a savepoint has undone it.
    pub(crate) fn check_not_interrupted(&self) -> Result<(), KvError> {
        if !self.has_unfinished_write {
            return Ok(());
        }
        let message = "a write or a locking read was cancelled, and may have taken effect in part".to_owned();
        Err(KvError::RetryTxn { reason: RetryReason::Interrupted, message, key: None, other: None })
    }

    /// Records that a write or a locking read is about to send requests. The transaction counts as interrupted until
    /// [`Self::finish_write`], which must follow on every path, including errors.
    pub(crate) fn start_write(&mut self) {
        assert!(self.is_active(), "a transaction cannot start a write in state {self:?}");
        self.has_unfinished_write = true;
    }

    /// Ends an interrupted step, if there is one, whose effects the caller is about to roll back. Returns the lock that
    /// it may have acquired without tracking it.
    pub(crate) fn undo_interruption(&mut self) -> Option<(TxnMeta, Key)> {
        self.has_unfinished_write = false;
        self.lock_in_flight.take()
    }

    /// Records that the step has a result, which may be an error. May be called without [`Self::start_write`].
    pub(crate) fn finish_write(&mut self) {
        self.has_unfinished_write = false;
    }

    /// Records that an operation is about to be sent. `lock` is `None` if it locks nothing.
    pub(crate) fn send_op(&mut self, lock: Option<(TxnMeta, Key)>) {
        self.transition("send an operation", &[Phase::Active], Phase::Active);
        self.lock_in_flight = lock;
    }

    /// Records that the operation has a result. The caller tracks its lock from here on.
    pub(crate) fn finish_op(&mut self) {
        self.lock_in_flight = None;
    }

    /// Records `error` as the cause of the abort, for metrics.
    pub(crate) fn record_cause(&mut self, error: &KvError) {
        // `TxnFailed` only follows from an earlier error, which is the real cause.
        if *error != KvError::TxnFailed {
            self.cause = Some(error.into());
        }
    }

    /// Records an error after which only a rollback is allowed. No error can revoke a commit that has been sent.
    pub(crate) fn fail(&mut self, error: &KvError) {
        if self.phase != Phase::Committing {
            self.transition("fail", &[Phase::Active, Phase::Failed], Phase::Failed);
        }
        self.record_cause(error);
    }

    /// Makes the transaction usable again, after the effects of any failed operation have been undone.
    pub(crate) fn recover(&mut self) {
        self.transition("recover", &[Phase::Active, Phase::Failed], Phase::Active);
        self.cause = None;
    }

    /// Records that a commit request is about to be sent.
    pub(crate) fn send_commit(&mut self) {
        self.transition("send a commit", &[Phase::Active, Phase::Committing], Phase::Committing);
        self.commit_requests += 1;
    }

    /// Records that a staging request is about to be sent. There can be only one: a node that recovers the transaction
    /// decides by the writes that the record lists, so that list must not change.
    pub(crate) fn send_staging(&mut self) {
        assert!(!self.staging_sent, "a transaction cannot stage its record twice");
        self.send_commit();
        self.staging_sent = true;
    }

    /// Records that the range rejected the last commit request for a reason that cannot go away, such as a newer
    /// version of a key that the transaction has read. No delayed duplicate of that request can commit either.
    ///
    /// If it was the only commit request, the transaction has certainly not committed. It becomes `Failed`, and the
    /// error can be reported without asking the record. Otherwise it stays `Committing`, because a duplicate of an
    /// earlier request may still succeed.
    pub(crate) fn record_final_rejection(&mut self) {
        let next = if self.commit_requests > 1 { Phase::Committing } else { Phase::Failed };
        self.transition("have its commit rejected", &[Phase::Committing], next);
        self.commit_requests -= 1;
    }

    /// Ends a transaction whose record is committed, explicitly or implicitly.
    pub(crate) fn commit(&mut self) {
        self.transition("commit", &[Phase::Committing], Phase::Committed);
    }

    /// Ends a transaction that has no record, and therefore commits without a request.
    pub(crate) fn commit_read_only(&mut self) {
        self.transition("commit without a record", &[Phase::Active], Phase::Committed);
    }

    /// Ends a transaction whose record was found to be aborted after a commit had been sent.
    pub(crate) fn confirm_abort(&mut self) {
        self.transition("confirm an abort", &[Phase::Committing], Phase::Aborted);
    }

    /// Ends the transaction without a response from its record. That is an abort only if no commit has been sent.
    pub(crate) fn abandon(&mut self) {
        let next = if self.may_have_committed() { Phase::Unknown } else { Phase::Aborted };
        self.transition("be abandoned", &[Phase::Active, Phase::Failed, Phase::Committing], next);
    }

    fn transition(&mut self, action: &str, from: &[Phase], to: Phase) {
        let phase = self.phase;
        assert!(from.contains(&phase), "a transaction cannot {action} in phase {phase:?}, only in {from:?}");
        self.phase = to;
    }
}

#[cfg(test)]
mod tests {
    use super::CommitState as State;
    use super::*;

    type Step = fn(&mut State);

    const FAIL: Step = |state| state.fail(&KvError::TxnFailed);

    fn after(steps: &[Step]) -> State {
        let mut state = State::default();
        steps.iter().for_each(|step| step(&mut state));
        state
    }

    #[test]
    fn sent_commit_may_succeed_until_the_record_is_aborted() {
        for send in [State::send_commit, State::send_staging] {
            assert!(after(&[send, FAIL]).may_have_committed());
            assert!(after(&[send, State::abandon]).may_have_committed());
            assert!(after(&[send, State::send_commit, State::record_final_rejection]).may_have_committed());
            assert!(!after(&[send, State::confirm_abort]).may_have_committed());
        }
        assert!(!after(&[State::send_commit, State::record_final_rejection, State::abandon]).may_have_committed());
    }

    #[test]
    fn illegal_transitions_panic() {
        let cases: &[(&[Step], Step)] = &[
            (&[], State::commit),
            (&[], State::record_final_rejection),
            (&[FAIL], State::send_commit),
            (&[FAIL], State::commit_read_only),
            (&[State::send_staging], State::send_staging),
            (&[State::send_staging], |state| state.send_op(None)),
            (&[State::send_commit, FAIL], State::recover),
            (&[State::send_commit, State::commit], State::abandon),
            (&[State::send_commit, State::confirm_abort], State::commit),
            (&[State::abandon], State::send_commit),
        ];
        for (index, (legal, illegal)) in cases.iter().enumerate() {
            let mut state = after(legal);
            assert!(std::panic::catch_unwind(move || illegal(&mut state)).is_err(), "case {index} did not panic");
        }
    }
}
