//! The tasks with which a leader passes requests to the read pool (docs/design/reads.md).
//!
//! Both kinds run the same functions of `eval` as the raftstore does.
//!
//! - A **read** is evaluated in the pool. It was checked against the lease and recorded in the timestamp cache while it
//!   held its latches, and its engine snapshot dates from that moment, so it no longer needs the latches.
//! - A **prefetch** is a dry run of any other request, whose result depends on more of the leader's state. It only
//!   loads the request's data into the caches, and keeps the lookups of a large request (see `lookups`). The raftstore
//!   then evaluates the request again, so no stale state can enter a command.
//!
//! The search for the locks that a span's resolution will latch is a read too.

use std::sync::Arc;

use flotilla_storage::engine::Reader;
use flotilla_storage::engine::sorted::SortedReader;
use flotilla_storage::mvcc::{ReadWindow, Scanner};
use flotilla_types::{
    BulkOp, Command as RangeCommand, RangeError, RangeId, ReadAt, ResolveTarget, Timestamp, TxnHeader, TxnOp,
};

use super::evaluator::LeaseCaches;
use super::large_spans::{LargeSpan, LargeSpans};
use super::lookups::{CachingReader, Lookups};
use crate::concurrency::latches::LatchId;
use crate::eval::recent_writes::WriteHint;
use crate::eval::request_index::RequestIndex;
use crate::eval::txn::conflicts::{self, PushedTxns};
use crate::eval::txn::lock_view::{AbortedTxns, LockView, UnreplicatedLocks};
use crate::eval::txn::ops::Evaluation;
use crate::eval::txn::record::RecordContext;
use crate::eval::txn::resolve::FoundLocks;
use crate::eval::txn::{one_phase, resolve, staging};
use crate::eval::{self, Blocker, EvalError, Evaluated, bulk, reads, restore};
use crate::event::{ReadClass, ReadHandle, ReadTask, Waiter};
use crate::replica::core::ReplicaCore;
use crate::replica::request::{PendingRequest, read_class};

type EvalResult = Result<Evaluated, EvalError>;

/// The result of a prefetch: its lookups, if the request has many keys.
pub(super) type Prefetched = Option<Lookups>;

/// The number of keys from which on a request tries to find them with cursors, which take a while to create.
const SORTED_KEYS_MIN: usize = 64;
/// The number of keys from which on a prefetch keeps its lookups.
const KEPT_KEYS_MIN: usize = 8;

/// Returns the number of keys that `command` looks up if it is a batch, and otherwise 0. `found` are the locks that the
/// resolution of a span has found.
fn batch_keys(command: &RangeCommand, found: Option<&FoundLocks>) -> usize {
    match command {
        RangeCommand::Txn { op: TxnOp::Batch { writes }, .. } => writes.len(),
        RangeCommand::Txn { op: TxnOp::GetMany { keys, .. }, .. } => keys.len(),
        _ => found.map_or(0, |found| found.locks.len()),
    }
}

/// Returns a faster reader for `command` if it looks up many keys, which are normally sorted.
pub(super) fn sorted_reader<'a>(
    reader: &'a dyn Reader,
    command: &RangeCommand,
    found: Option<&FoundLocks>,
) -> Option<SortedReader<'a>> {
    if batch_keys(command, found) < SORTED_KEYS_MIN { None } else { Some(SortedReader::new(reader, &command.span()?)) }
}

/// What a request gets back from the pool.
pub(super) enum PoolResult {
    /// The result of a non-locking read, with the scanner that it has used.
    Read(Box<EvalResult>, Scanner),
    /// The locks that the resolution of a span has found.
    Locks(Result<Arc<FoundLocks>, EvalError>),
}

impl PoolResult {
    fn bytes(&self) -> usize {
        match self {
            Self::Read(result, _) => match &**result {
                Ok(Evaluated::Respond(reply)) => reads::reply_bytes(reply),
                _ => 0,
            },
            Self::Locks(Ok(found)) => found.locks.iter().map(|lock| size_of_val(lock) + lock.0.as_bytes().len()).sum(),
            Self::Locks(Err(_)) => 0,
        }
    }
}

/// A copy of a request, and of the leader's state that its reads depend on.
pub(super) struct DetachedRequest {
    range: RangeId,
    command: RangeCommand,
    class: ReadClass,
    now: Timestamp,
    newest: Timestamp,
    may_have_locks: bool,
    pushed_txns: PushedTxns,
    aborted: AbortedTxns,
    /// Empty, so a dry run reads at least the versions that the leader's index lacks.
    requests: RequestIndex,
    /// A span whose check continues along with this refresh.
    large_span: Option<LargeSpan>,
    scanner: Scanner,
    found: Option<Arc<FoundLocks>>,
}

impl DetachedRequest {
    pub(super) fn new(core: &ReplicaCore, caches: &LeaseCaches, now: Timestamp, pending: &PendingRequest) -> Self {
        Self {
            range: core.range(),
            command: pending.request.command.clone(),
            // Point reads must not queue behind the prefetches of a large statement.
            class: if pending.bulk_keys() > 0 { ReadClass::Scan } else { read_class(&pending.request) },
            now,
            newest: core.newest_timestamp(),
            may_have_locks: !core.has_no_replicated_locks(),
            pushed_txns: pending.lock_wait.pushed_txns.clone(),
            aborted: caches.txns.aborted().clone(),
            requests: RequestIndex::default(),
            large_span: None,
            scanner: caches.deleted.scanner(),
            found: pending.pool.found.clone(),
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
    pub(super) fn into_read(self, waiter: Waiter, window: ReadWindow) -> (ReadTask, ReadHandle<PoolResult>) {
        let (range, class) = (self.range, self.class);
        let run = move |snapshot: &dyn Reader| {
            if let RangeCommand::Resolve(request) = &self.command
                && let ResolveTarget::Span(span) = &request.target
            {
                return PoolResult::Locks(resolve::find(snapshot, request.meta.id, span).map(Arc::new));
            }
            let result = Box::new(self.read(snapshot, window));
            PoolResult::Read(result, self.scanner)
        };
        let (task, handle) = ReadTask::new(range, class, run, PoolResult::bytes);
        (task.awaited_by(waiter), handle)
    }

    /// Returns the task that prefetches the data of this request, which holds `latch`.
    pub(super) fn into_prefetch(self, latch: LatchId) -> (ReadTask, ReadHandle<Prefetched>) {
        let (range, class) = (self.range, self.class);
        let run = move |snapshot: &dyn Reader| -> Prefetched {
            if batch_keys(&self.command, self.found.as_deref()) < KEPT_KEYS_MIN {
                self.dry_run(snapshot);
                return None;
            }
            let sorted = sorted_reader(snapshot, &self.command, self.found.as_deref());
            let reader: &dyn Reader = if let Some(sorted) = &sorted { sorted } else { snapshot };
            let reader = CachingReader::new(reader, Lookups::default());
            self.dry_run(&reader);
            Some(reader.into_lookups())
        };
        let bytes = |lookups: &Prefetched| lookups.as_ref().map_or(0, Lookups::bytes);
        let (task, handle) = ReadTask::new(range, class, run, bytes);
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
            scanner: &self.scanner,
        }
    }

    fn read(&self, reader: &dyn Reader, window: ReadWindow) -> EvalResult {
        if let Some(span) = &self.large_span {
            span.check(reader);
        }
        let sorted = sorted_reader(reader, &self.command, None);
        let reader: &dyn Reader = if let Some(sorted) = &sorted { sorted } else { reader };
        match &self.command {
            RangeCommand::Read { read, .. } => {
                reads::unless_blocked(self.locks(reader), &self.scanner, read, window, self.newest, &self.pushed_txns)
            }
            RangeCommand::Txn { header, op } if !op.locks() => self.evaluation(reader, header, window.at).run(op),
            command => unreachable!("{command:?} is not a non-locking read"),
        }
    }

    /// Reads what the evaluation of the request will read. Errors are ignored, because that evaluation meets them too.
    fn dry_run(&self, reader: &dyn Reader) {
        let now = self.now;
        let (range, min_commit_ts) = (self.range, Timestamp::ZERO);
        let rules = RecordContext {
            range,
            now,
            floor_ms: 0,
            min_commit_ts,
            rejected_commits: 0,
            lease_start: Timestamp::ZERO,
            blocking_time: std::time::Duration::ZERO,
            gateway_failed_at: None,
        };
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
            RangeCommand::Resolve(request) => {
                drop(resolve::evaluate(reader, request, self.found.as_deref(), now, false));
            }
            RangeCommand::Restore { op, .. } => drop(restore::evaluate(self.locks(reader), op, now, None)),
            RangeCommand::Bulk(op) => {
                if let (BulkOp::Load { rows, as_of }, Some(span)) = (op, op.span()) {
                    drop(bulk::load(self.locks(reader), &span, rows, *as_of, now, false));
                }
            }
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
