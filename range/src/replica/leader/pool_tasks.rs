//! The tasks with which a leader passes requests to the read pool (docs/design/reads.md).
//!
//! Both kinds run the same functions of `eval` as the raftstore does.
//!
//! - A **read** is evaluated in the pool. It was checked against the lease and recorded in the timestamp cache while it
//!   held its latches, and its engine snapshot dates from that moment, so it no longer needs the latches.
//! - A **prefetch** is a dry run of any other request, whose result depends on more of the leader's state. It only
//!   loads the request's data into the caches. The raftstore then evaluates the request again, so no stale data can
//!   enter a command.

use flotilla_storage::engine::Reader;
use flotilla_storage::mvcc::ReadWindow;
use flotilla_types::{Command as RangeCommand, RangeError, RangeId, ReadAt, Timestamp, TxnHeader, TxnOp};

use super::large_spans::{LargeSpan, LargeSpans};
use super::txn_state::TxnState;
use crate::concurrency::latches::LatchId;
use crate::eval::recent_writes::WriteHint;
use crate::eval::request_index::RequestIndex;
use crate::eval::txn::conflicts::{self, PushedTxns};
use crate::eval::txn::lock_view::{AbortedTxns, LockView, UnreplicatedLocks};
use crate::eval::txn::ops::Evaluation;
use crate::eval::txn::record::RecordContext;
use crate::eval::txn::{one_phase, resolve, staging};
use crate::eval::{self, Blocker, EvalError, Evaluated, reads, restore};
use crate::event::{ReadClass, ReadHandle, ReadTask, Waiter};
use crate::replica::core::ReplicaCore;
use crate::replica::request::{PendingRequest, read_class};

type EvalResult = Result<Evaluated, EvalError>;

/// A copy of a request, and of the leader's state that its reads depend on.
pub(super) struct DetachedRequest {
    range: RangeId,
    command: RangeCommand,
    class: ReadClass,
    now: Timestamp,
    may_have_locks: bool,
    pushed_txns: PushedTxns,
    aborted: AbortedTxns,
    /// Empty, so a dry run reads at least the versions that the leader's index lacks.
    requests: RequestIndex,
    /// A span whose check continues along with this refresh.
    large_span: Option<LargeSpan>,
}

impl DetachedRequest {
    pub(super) fn new(core: &ReplicaCore, txns: &TxnState, now: Timestamp, pending: &PendingRequest) -> Self {
        Self {
            range: core.range(),
            command: pending.request.command.clone(),
            class: read_class(&pending.request),
            now,
            may_have_locks: !core.has_no_replicated_locks(),
            pushed_txns: pending.lock_wait.pushed_txns.clone(),
            aborted: txns.aborted().clone(),
            requests: RequestIndex::default(),
            large_span: None,
        }
    }

    /// Makes a refresh also continue the check of one of `spans`.
    pub(super) fn checking(mut self, spans: &LargeSpans) -> Self {
        if let RangeCommand::Txn { op, .. } = &self.command {
            self.large_span = spans.needing_check(op);
        }
        self
    }

    /// Returns the task that evaluates this non-locking read in `window`.
    pub(super) fn into_read(self, waiter: Waiter, window: ReadWindow) -> (ReadTask, ReadHandle<EvalResult>) {
        let (range, class) = (self.range, self.class);
        let size = |result: &EvalResult| {
            if let Ok(Evaluated::Respond(reply)) = result { reads::reply_bytes(reply) } else { 0 }
        };
        let (task, handle) = ReadTask::new(range, class, move |snapshot| self.read(snapshot, window), size);
        (task.awaited_by(waiter), handle)
    }

    /// Returns the task that prefetches the data of this request, which holds `latch`.
    pub(super) fn into_prefetch(self, latch: LatchId) -> (ReadTask, ReadHandle<()>) {
        let (range, class) = (self.range, self.class);
        let (task, handle) = ReadTask::new(range, class, move |snapshot| self.dry_run(snapshot), |()| 0);
        (task.awaited_by(Waiter::Prefetch(latch)), handle)
    }

    /// Returns the replicated locks. The unreplicated ones neither block a non-locking read nor hold values.
    fn locks<'a>(&'a self, reader: &'a dyn Reader) -> LockView<'a> {
        static NONE: UnreplicatedLocks = UnreplicatedLocks::NONE;
        LockView { reader, replicated: self.may_have_locks, unreplicated: &NONE, aborted: &self.aborted }
    }

    fn evaluation<'a>(&'a self, reader: &'a dyn Reader, header: &'a TxnHeader, read: Timestamp) -> Evaluation<'a> {
        let (now, pushed_txns) = (self.now, &self.pushed_txns);
        Evaluation {
            reader,
            header,
            read,
            now,
            floor: now,
            pushed_txns,
            locks: self.locks(reader),
            requests: &self.requests,
        }
    }

    fn read(&self, reader: &dyn Reader, window: ReadWindow) -> EvalResult {
        if let Some(span) = &self.large_span {
            span.check(reader);
        }
        match &self.command {
            RangeCommand::Read { read, .. } => {
                reads::unless_blocked(self.locks(reader), read, window, &self.pushed_txns)
            }
            RangeCommand::Txn { header, op } if !op.locks() => self.evaluation(reader, header, window.at).run(op),
            command => unreachable!("{command:?} is not a non-locking read"),
        }
    }

    /// Reads what the evaluation of the request will read. Errors are ignored, because that evaluation meets them too.
    fn dry_run(&self, reader: &dyn Reader) {
        let now = self.now;
        let (range, min_commit_ts) = (self.range, Timestamp::ZERO);
        let rules = RecordContext { range, now, floor_ms: 0, min_commit_ts, is_retrying_commit: false };
        match &self.command {
            RangeCommand::Txn { header, op: TxnOp::Commit(commit) } => {
                drop(one_phase::evaluate(&rules, self.locks(reader), header, commit, now));
            }
            RangeCommand::Txn { op: TxnOp::Locks { keys, .. }, .. } => {
                keys.iter().for_each(|key| drop(self.locks(reader).on_key(key)));
            }
            // At an older timestamp, the dry run could stop at a version that the real evaluation moves above.
            RangeCommand::Txn { header, op } => {
                let run = || self.evaluation(reader, header, now.max(header.limit)).run(op);
                drop(staging::evaluate(&rules, reader, header, run));
            }
            RangeCommand::Write { id, write } => {
                drop(conflicts::for_write(self.locks(reader), write));
                drop(eval::write(reader, &self.requests, *id, write, now, now, WriteHint::Unknown));
            }
            RangeCommand::Record(op) => drop(rules.decide(reader, op)),
            RangeCommand::Resolve(request) => drop(resolve::evaluate(reader, request, now)),
            RangeCommand::Restore { op, .. } => drop(restore::evaluate(self.locks(reader), op, now, None)),
            command @ (RangeCommand::Read { .. } | RangeCommand::Admin(_) | RangeCommand::Feed(_)) => {
                unreachable!("{command:?} needs no prefetch")
            }
        }
    }
}

/// Returns the uncertain version that made a read fail, if the leaseholder may repeat the read above it.
pub(super) fn retry_above(command: &RangeCommand, failure: &EvalError) -> Option<Timestamp> {
    let may_move = match command {
        RangeCommand::Read { at, .. } => matches!(at, ReadAt::Leaseholder),
        RangeCommand::Txn { header, .. } => header.can_forward,
        _ => false,
    };
    match failure {
        EvalError::Rejected(RangeError::Uncertain { existing, .. }) if may_move => Some(*existing),
        _ => None,
    }
}

/// Returns whether a lock that a read found in its engine snapshot may still block it. A wait for a lock that has been
/// released since would last until the first push. A lock that cannot be read now is assumed to be held, and may cause
/// such a wait.
pub(super) fn still_blocks(core: &ReplicaCore, locks: LockView<'_>, blocker: &Blocker) -> bool {
    let is_held =
        || locks.on_key(&blocker.key).map_or(true, |found| found.iter().any(|lock| lock.txn.id == blocker.txn.id));
    core.span().contains(&blocker.key) && !locks.aborted.contains(blocker.txn.id) && is_held()
}
