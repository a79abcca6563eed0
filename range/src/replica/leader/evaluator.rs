//! Evaluates a request that holds its latches on the leaseholder.
//!
//! The `eval` module computes a request's result from the engine. This module surrounds it with the rules that depend
//! on the lease and on the leader's memory:
//!
//! - A write is placed above the lease start, the closed timestamp, the GC threshold and every read of its keys.
//! - Anything that reveals the contents of keys is a read. It needs the lease or a ReadIndex round, and is recorded in
//!   the timestamp cache before the reply is sent (docs/design/leases.md, 3.8 and 6.1).
//! - A request is rejected if the versions or dedup records that would identify it as a retry may have been
//!   garbage-collected.
//! - Any read of the engine may fail with `WouldBlock`, after which the request is evaluated again. Until its last
//!   read, evaluation therefore changes the leader's state only in ways that are safe to repeat.
//!
//! A `ReadWindow` is a read timestamp with its uncertainty limit. A `LeadershipProof` is the result of a ReadIndex
//! round that the request has already waited for.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::mvcc::ReadWindow;
use flotilla_types::{
    BatchOp, Command as RangeCommand, ConditionalOp, EndKind, Isolation, Key, KeySpan, LockIf, Outcome, PushKind,
    PushResult, PushTxn, QueryTxn, RangeError, RangeReply, Read, ReadAt, RecordOp, Reply, RequestId, Resolve,
    ResolveTarget, SafetyRule, Timestamp, TxnHeader, TxnId, TxnOp, TxnOpResult, TxnRejection, Write,
};

use super::dedup_gc::{self, DedupGc};
use super::deleted_spans::DeletedSpanCache;
use super::gc::{self, GarbageTracker};
use super::large_spans::LargeSpans;
use super::lock_waits::LockWaits;
use super::metered_reader::MeteredReader;
use super::offline;
use super::refreshing_writers::RefreshingWriters;
use super::txn_state::TxnState;
use crate::codec::command::{Command, Versions};
use crate::codec::edit::Edit;
use crate::concurrency::timestamp_cache::TimestampCache;
use crate::eval::recent_writes::{RecentWrites, WriteHint};
use crate::eval::request_index::RequestIndex;
use crate::eval::sequence::{SequenceCounters, SequenceRequest};
use crate::eval::txn::conflicts::{self, PushedTxns};
use crate::eval::txn::ops::Evaluation;
use crate::eval::txn::record::{Decision, RecordContext};
use crate::eval::txn::resolve::FoundLocks;
use crate::eval::txn::{resolve, staging};
use crate::eval::{self, EvalError, Evaluated, reads};
use crate::event::Effect;
use crate::raft::Ctx;
use crate::replica::core::ReplicaCore;
use crate::replica::request::{LeadershipProof, PendingRequest};

/// Maximum number of times that a non-transactional read is retried at the timestamp of a version in its uncertainty
/// interval.
const MAX_UNCERTAINTY_RETRIES: u32 = 16;
/// Maximum number of times that a transaction's operation is retried at a newer timestamp. This requires `can_forward`:
/// the transaction has no earlier reads to refresh.
const MAX_FORWARD_RETRIES: u32 = 4;

/// The leader's memory of recent reads, writes and transactions. It is complete only from the start of the lease.
#[derive(Default)]
pub(super) struct LeaseCaches {
    pub(super) reads: TimestampCache,
    pub(super) writes: RecentWrites,
    pub(super) requests: RequestIndex,
    pub(super) sequences: SequenceCounters,
    pub(super) txns: TxnState,
    pub(super) refreshing_writers: RefreshingWriters,
    pub(super) large_spans: LargeSpans,
    pub(super) deleted: DeletedSpanCache,
}

impl LeaseCaches {
    /// Accounts for the reads, writes and pushes that earlier leaders may have served before `lease_start`.
    pub(super) fn on_lease_applied(&mut self, lease_start: Timestamp, max_offset: Duration) {
        self.reads.raise_low_water(lease_start);
        self.writes.reset(lease_start.plus(max_offset * 4));
        self.large_spans = LargeSpans::default();
        self.txns.min_commit_ts.raise_low_water(lease_start);
    }

    /// Records the versions that `command` will write if it commits.
    pub(super) fn record_writes(&mut self, id: RequestId, command: &Command, mono: Duration) {
        match command {
            Command::Write(versions) => {
                for (key, value) in &versions.changes {
                    self.writes.record(id, key, value.as_ref(), versions.timestamp, mono);
                    self.large_spans.record_write(key, versions.timestamp);
                    self.deleted.record_write(key);
                }
            }
            Command::Edit(edits) => {
                for edit in edits {
                    if let Edit::Version { key, timestamp, value, request } = edit {
                        self.writes.record(*request, key, value.as_ref(), *timestamp, mono);
                        self.large_spans.record_write(key, *timestamp);
                        self.deleted.record_write(key);
                    }
                }
            }
            _ => {}
        }
    }

    /// Starts to follow the writes to a span if its refresh in the read pool needs another request.
    pub(super) fn on_pooled_read(&mut self, command: &RangeCommand, reply: &RangeReply) {
        if let RangeCommand::Txn { op: TxnOp::Refresh { spans, .. }, .. } = command
            && let Reply::Txn { result: TxnOpResult::Refreshed { done, resume: Some(_) }, .. } = &reply.reply
            && let Some((read, newest)) = spans.get(*done).zip(self.writes.newest(Timestamp::MAX))
        {
            self.large_spans.insert(&read.span, newest);
        }
    }

    /// Releases memory by replacing the per-key entries with conservative bounds.
    pub(super) fn shrink(&mut self) {
        self.writes.shrink();
        self.reads.shrink();
        self.txns.shrink();
        self.deleted.shrink();
        self.requests = RequestIndex::default();
        self.large_spans = LargeSpans::default();
    }
}

/// Borrows the parts of a leader that the evaluation of one request needs.
pub(super) struct Evaluator<'a> {
    pub(super) core: &'a mut ReplicaCore,
    pub(super) ctx: &'a Ctx<'a>,
    pub(super) engine: &'a dyn Reader,
    pub(super) caches: &'a mut LeaseCaches,
    pub(super) garbage: &'a mut GarbageTracker,
    pub(super) dedup: &'a mut DedupGc,
    pub(super) lock_waits: &'a mut LockWaits,
    /// The leader's closed timestamp.
    pub(super) closed: Timestamp,
    pub(super) gc_ttl: Duration,
}

impl Evaluator<'_> {
    /// Evaluates any request except an admin command.
    pub(super) fn evaluate(
        &mut self,
        pending: &mut PendingRequest,
        effects: &mut Vec<Effect>,
    ) -> Result<Evaluated, EvalError> {
        let PendingRequest { request, window, proof, lock_wait, pool, .. } = pending;
        let (proof, pushed_txns) = (*proof, &lock_wait.pushed_txns);
        let Some(span) = request.command.span() else { unreachable!("admission rejects requests without keys") };
        // The lease may have ended, or the range may have split, while the request waited for its latches.
        if !self.core.group.usable() {
            return Err(self.core.not_leaseholder().into());
        }
        if !self.core.span().covers(&span) {
            return Err(self.core.range_mismatch(span).into());
        }
        if let Some(state) = self.core.state.restore_state()
            && let Some(offline) = offline::rejection(self.core.range(), state, &request.command)
        {
            return self.confirm_restore_state(window, proof).ok_or_else(|| offline.into());
        }
        match &request.command {
            RangeCommand::Read { at, read } => {
                if let (Some(window), Some(uncertain)) = (window.as_mut(), pool.uncertain) {
                    window.at = window.at.max(self.above_uncertain(uncertain, window.limit));
                }
                self.read(&span, *at, read, window, proof, pushed_txns)
            }
            RangeCommand::Write { id, write } => self.write(&span, *id, write, proof, &mut pool.sample),
            RangeCommand::Txn { header, op: TxnOp::Locks { keys, op } } => {
                self.lock_op(header, keys, *op, proof, effects)
            }
            RangeCommand::Txn { header, op: TxnOp::Commit(commit) } => self.one_phase_commit(header, commit, proof),
            RangeCommand::Txn { header, op } if header.staging.is_some() => {
                let (record, engine) = (self.record_context(header.meta.id), self.engine);
                let write = || self.txn_op(&op.span(), header, op, proof, pushed_txns, None);
                staging::evaluate(&record, engine, header, write)
            }
            RangeCommand::Txn { header, op } => self.txn_op(&span, header, op, proof, pushed_txns, pool.uncertain),
            RangeCommand::Record(op) => self.record_op(op, proof, effects),
            RangeCommand::Resolve(resolve) => self.resolve(resolve, pool.found.as_deref(), proof),
            RangeCommand::Restore { job, op } => match self.confirm_restore_state(window, proof) {
                Some(wait) => Ok(wait),
                None => self.restore_op(&span, *job, op),
            },
            RangeCommand::Bulk(op) => self.bulk_op(&span, op),
            RangeCommand::Admin(_) | RangeCommand::Feed(_) => {
                unreachable!("admin commands and feed requests are not evaluated")
            }
        }
    }

    /// Records a read in the timestamp cache, so that no write is placed at or below it. Writes of the transaction
    /// `owner` are exempt.
    pub(super) fn record_read(&mut self, span: &KeySpan, at: Timestamp, owner: Option<TxnId>) {
        self.caches.reads.read(span, at, owner);
        self.core.record_served(at);
    }

    /// Returns the timestamp at which to repeat a read that found the version `uncertain` in the read pool. Writes have
    /// continued since then, and would be uncertain too, so the read moves up to the current time.
    fn above_uncertain(&self, uncertain: Timestamp, limit: Timestamp) -> Timestamp {
        uncertain.max(self.ctx.now.min(limit))
    }

    /// Rejects a timestamp that no correct clock can have produced yet.
    pub(super) fn check_not_in_future(&self, timestamp: Timestamp) -> Result<(), RangeError> {
        let limit = self.ctx.now.plus(self.core.group.max_offset()).max(self.core.state.lease.start);
        if timestamp > limit { Err(RangeError::FutureTimestamp { timestamp }) } else { Ok(()) }
    }

    /// Evaluates a non-transactional read. If the read has to wait, its window is kept in `saved` for the next attempt.
    fn read(
        &mut self,
        span: &KeySpan,
        at: ReadAt,
        read: &Read,
        saved: &mut Option<ReadWindow>,
        proof: Option<LeadershipProof>,
        pushed_txns: &PushedTxns,
    ) -> Result<Evaluated, EvalError> {
        let (ctx, engine) = (self.ctx, self.engine);
        let mut window = match at {
            ReadAt::Timestamp { timestamp, limit } => ReadWindow { at: timestamp, limit: limit.max(timestamp) },
            ReadAt::Leaseholder => saved.unwrap_or_else(|| self.core.current_window(ctx)),
        };
        self.check_not_in_future(window.at)?;
        self.core.state.check_gc_threshold(window.at)?;
        let is_local_limit = matches!(read, Read::LocalLimit { .. });
        let checks_locks = !is_local_limit || self.core.group.follows(SafetyRule::AwaitIntents);
        let may_have_locks = checks_locks && self.core.may_have_locks(ctx, engine)?;
        let short = reads::if_short(engine);
        let mut retries = 0;
        loop {
            if !self.core.can_serve(ctx, window, proof) {
                *saved = Some(window);
                return Ok(Evaluated::NeedsReadIndex(window));
            }
            if let Read::Protect { timestamp, .. } = read {
                self.garbage.protect(&self.core.state, *timestamp, window.at)?;
            }
            let (locks, scanner) = (self.caches.txns.locks(&short, may_have_locks), self.caches.deleted.scanner());
            let result =
                reads::unless_blocked(locks, &scanner, read, window, self.core.newest_timestamp(), pushed_txns);
            self.caches.deleted.finish_scan(scanner);
            if matches!(result, Ok(Evaluated::Blocked(_))) {
                *saved = Some(window);
                return result;
            }
            // A failed read is recorded too, because its error reveals something about the keys.
            if !is_local_limit {
                self.record_read(span, window.at, None);
            }
            match result {
                // Retry at the uncertain version's timestamp: a leader whose clock was ahead may have acknowledged it
                // before this read began.
                Err(EvalError::Rejected(RangeError::Uncertain { existing, .. }))
                    if matches!(at, ReadAt::Leaseholder) && retries < MAX_UNCERTAINTY_RETRIES =>
                {
                    retries += 1;
                    window.at = existing;
                }
                Err(EvalError::WouldBlock) => {
                    *saved = Some(window);
                    return Ok(Evaluated::NeedsPool(window));
                }
                result => return result,
            }
        }
    }

    /// Evaluates a non-transactional write, or a conditional transaction that lies within this range.
    fn write(
        &mut self,
        span: &KeySpan,
        id: RequestId,
        write: &Write,
        proof: Option<LeadershipProof>,
        sample: &mut Option<u64>,
    ) -> Result<Evaluated, EvalError> {
        let ctx = self.ctx;
        gc::check_request_age(&self.core.state, id)?;
        let may_have_locks = self.core.may_have_locks(ctx, self.engine)?;
        let blockers = conflicts::for_write(self.caches.txns.locks(self.engine, may_have_locks), write)?;
        if !blockers.is_empty() {
            return Ok(Evaluated::Blocked(blockers));
        }
        let state = &self.core.state;
        let floor = self.min_write_timestamp(span);
        // These writes may leave no version behind, so only a dedup record identifies a retry, and records expire.
        let needs_dedup_record = match write {
            Write::DeleteRange { .. } => true,
            Write::ConditionalTxn(txn) => !txn.compares.is_empty(),
            _ => false,
        };
        if needs_dedup_record {
            dedup_gc::check_request_age(state, id)?;
        }
        let (recent, since) = (&mut self.caches.writes, floor.min(eval::attempts_lower_bound(id)));
        let hint = match write {
            Write::Put { key, .. } => recent.hint(id, std::iter::once(key), since),
            // A deletion always reads its key. Samples are taken by the bytes written, so they would miss that a few
            // small tombstones have turned large values into garbage, and that garbage would never be collected.
            Write::Batch { ops } if ops.iter().all(|op| matches!(op, BatchOp::Put { .. })) => {
                recent.hint(id, ops.iter().map(BatchOp::key), since)
            }
            Write::ConditionalTxn(txn)
                if txn.is_blind() && !txn.success.iter().any(|op| matches!(op, ConditionalOp::Write(_, None))) =>
            {
                recent.hint(id, txn.keys(), since)
            }
            _ if !needs_dedup_record && recent.is_first_attempt(id, since) => WriteHint::FirstAttempt,
            _ => WriteHint::Unknown,
        };
        // A sampled write must stay sampled when it is evaluated again after a cache miss. Otherwise the estimate would
        // ignore the garbage that is on disk.
        if let WriteHint::Sampled(writes) = hint {
            *sample = Some(writes);
        }
        let hint = if let (WriteHint::SkipRead(_), Some(writes)) = (hint, *sample) {
            WriteHint::Sampled(writes)
        } else {
            hint
        };
        let engine = MeteredReader::new(self.engine);
        let (evaluated, floor) = if let Write::Sequence { key, op } = write {
            let (requests, past_floor) = (&self.caches.requests, self.min_past_write_timestamp(span, None));
            let request = SequenceRequest { reader: &engine, requests, id, key, floor, past_floor, hint };
            (self.caches.sequences.evaluate(&request, *op, ctx.mono)?, past_floor)
        } else {
            (eval::write(&engine, &self.caches.requests, id, write, floor, ctx.now, hint)?, floor)
        };
        if let Evaluated::Propose(Command::Write(versions), _) = &evaluated {
            assert!(versions.timestamp >= floor, "{id} writes at {}, below the minimum {floor}", versions.timestamp);
            if let Some(window) = self.record_reads_of(write, versions, proof) {
                return Ok(Evaluated::NeedsReadIndex(window));
            }
            self.garbage.record_write(&engine, write, versions, hint);
            if let Some((anchor, result)) = &versions.dedup_record {
                self.dedup.reserve(anchor.as_bytes().len() + result.len())?;
            }
        }
        Ok(match evaluated {
            Evaluated::Respond(reply) => self.finish_no_op_write(span, reply),
            evaluated => evaluated,
        })
    }

    /// Returns the lowest timestamp at which the keys in `span` may be written outside a transaction.
    pub(super) fn min_write_timestamp(&self, span: &KeySpan) -> Timestamp {
        let state = &self.core.state;
        self.ctx.now.max(state.lease.start).max(self.caches.reads.floor(span, None)).max(state.thresholds.gc.next())
    }

    /// Finishes a write that changes nothing, such as a failed compare-and-swap. Its reply reveals the current value,
    /// so it counts as a read.
    fn finish_no_op_write(&mut self, span: &KeySpan, reply: RangeReply) -> Evaluated {
        let at = self.core.current_window(self.ctx).at.max(reply.timestamp);
        if self.core.can_serve(self.ctx, ReadWindow { at, limit: at.plus(self.core.group.max_offset()) }, None) {
            self.record_read(span, at, None);
            return Evaluated::Respond(reply);
        }
        if reply.timestamp > self.ctx.now {
            return Evaluated::NeedsReadIndex(ReadWindow::exactly(reply.timestamp));
        }
        // The lease does not cover the read, so prove leadership by committing an empty command before replying.
        self.record_read(span, reply.timestamp, None);
        Evaluated::empty_write(reply)
    }

    /// Records a read at the commit timestamp for the keys that a write reads without writing them. Returns the window
    /// to wait for if leadership has to be confirmed first.
    fn record_reads_of(
        &mut self,
        write: &Write,
        versions: &Versions,
        proof: Option<LeadershipProof>,
    ) -> Option<ReadWindow> {
        let read: Vec<KeySpan> = match write {
            Write::ConditionalTxn(txn) => {
                let written: BTreeSet<&Key> = versions.changes.iter().map(|(key, _)| key).collect();
                txn.accessed_keys()
                    .into_keys()
                    .filter(|key| !written.contains(key))
                    .cloned()
                    .map(KeySpan::point)
                    .collect()
            }
            // Absent keys get no tombstone. A transaction could otherwise insert one below the deletion, and that key
            // would survive it.
            Write::DeleteRange { span, .. } => vec![span.clone()],
            _ => return None,
        };
        let window = ReadWindow::exactly(versions.timestamp);
        // A timestamp at or below the current time needs no lease: committing the proposal carries this store's clock
        // to a quorum, so any later lease starts above it.
        if !read.is_empty() && window.at > self.ctx.now && !self.core.can_serve(self.ctx, window, proof) {
            return Some(window);
        }
        read.iter().for_each(|span| self.record_read(span, window.at, None));
        None
    }

    /// Evaluates one operation of a transaction.
    fn txn_op(
        &mut self,
        span: &KeySpan,
        header: &TxnHeader,
        op: &TxnOp,
        proof: Option<LeadershipProof>,
        pushed_txns: &PushedTxns,
        uncertain: Option<Timestamp>,
    ) -> Result<Evaluated, EvalError> {
        let (ctx, txn, state) = (self.ctx, header.meta.id, &self.core.state);
        let is_query_intent = matches!(op, TxnOp::QueryIntent { .. });
        if self.caches.txns.aborted().contains(txn) && !is_query_intent {
            return Err(RangeError::Txn(TxnRejection::Aborted).into());
        }
        if op.locks() && self.caches.txns.precedes_release(header) {
            return Err(RangeError::Txn(TxnRejection::StaleWrite { key: span.start.clone() }).into());
        }
        let mut read = header.read;
        if header.historical && header.can_forward && state.check_gc_threshold(read).is_err() {
            // Move a bounded-staleness read up to the closed timestamp, which is also well above the GC thresholds of
            // the other ranges that it may read.
            read = self.closed.next();
        }
        let (oldest, latest) = match op {
            TxnOp::Refresh { spans, to } => (spans.iter().map(|read| read.from).min().unwrap_or(*to), *to),
            // QueryIntent reads no versions, so the GC threshold does not apply.
            TxnOp::QueryIntent { at, .. } => (Timestamp::MAX, *at),
            _ => (read, read),
        };
        state.check_gc_threshold(oldest)?;
        let refreshed = if let TxnOp::Refresh { spans, .. } = op { &spans[..] } else { &[] };
        let start = state.lease.start;
        if header.may_have_lost_locks(start) || refreshed.iter().any(|read| read.may_have_lost_locks(start)) {
            return Err(RangeError::Txn(TxnRejection::LocksLost).into());
        }
        if op.locks() && header.meta.is_one_shot() {
            eval::check_issue_time(header.meta.commit_id, header.write.min(ctx.now))?;
            gc::check_request_age(state, header.meta.commit_id)?;
        }
        self.check_not_in_future(latest)?;
        if let TxnOp::Batch { writes } = op {
            self.check_held(header, writes.iter().map(|(key, _)| key))?;
        }
        if let Some(uncertain) = uncertain {
            read = read.max(self.above_uncertain(uncertain, header.limit));
        }
        let batch = op.batch_spans();
        let spans = batch.as_deref().unwrap_or(std::slice::from_ref(span));
        let locked = if op.locks() { spans } else { &[] };
        let floor = locked.iter().map(|span| self.min_past_write_timestamp(span, Some(txn))).max().unwrap_or_default();
        if op.locks() {
            self.caches.refreshing_writers.record_all(header, spans, ctx.now);
        }
        let short = reads::if_short_op(self.engine, op);
        let engine = MeteredReader::new(if op.locks() { self.engine } else { &short });
        let may_have_locks = self.core.may_have_locks(ctx, self.engine)?;
        let counts_as_read = op.reads() || !header.is_serializable();
        // A transaction must see its own intents at any timestamp. If a later leader has written one, the response has
        // advanced the gateway's clock beyond this lease, and this request has brought that reading here.
        let ignores_own_writes = header.historical || matches!(op, TxnOp::Refresh { .. } | TxnOp::QueryIntent { .. });
        let own_writes_until = if ignores_own_writes { Timestamp::ZERO } else { ctx.now };
        let mut retries = 0;
        loop {
            let window = match op {
                TxnOp::Refresh { to: at, .. } | TxnOp::QueryIntent { at, .. } => ReadWindow::exactly(*at),
                // Even if this lock is lost, the key must stay absent up to the transaction's earlier locks
                // (docs/design/transactions.md, "Best-effort locks").
                TxnOp::Get { .. } | TxnOp::GetMany { .. }
                    if header.locking.condition == LockIf::Absent
                        && !header.is_serializable()
                        && self.core.group.follows(SafetyRule::AbsentUpToWrite) =>
                {
                    let at = read.max(header.write);
                    ReadWindow { at, limit: header.limit.max(at) }
                }
                _ => ReadWindow { at: read, limit: header.limit.max(read) },
            };
            let covered = ReadWindow { limit: window.limit.max(own_writes_until), ..window };
            if counts_as_read && !self.core.can_serve(ctx, covered, proof) {
                return Ok(Evaluated::NeedsReadIndex(window));
            }
            let (locks, requests) = (self.caches.txns.locks(&engine, may_have_locks), &self.caches.requests);
            let shortened = self.caches.large_spans.shorten(op);
            let (reader, now, scanner) = (&engine, ctx.now, self.caches.deleted.scanner());
            let result =
                Evaluation { reader, header, read, now, floor, pushed_txns, locks, requests, scanner: &scanner }
                    .run(shortened.as_ref().unwrap_or(op));
            self.caches.deleted.finish_scan(scanner);
            if let Err(EvalError::Rejected(
                RangeError::Uncertain { existing, .. } | RangeError::Txn(TxnRejection::WriteTooOld { existing, .. }),
            )) = &result
                && header.can_forward
                && retries < MAX_FORWARD_RETRIES
            {
                (read, retries) = (*existing, retries + 1);
                continue;
            }
            let mut result = match result {
                Err(EvalError::WouldBlock) if op.locks() => return result,
                Err(EvalError::WouldBlock) => Ok(Evaluated::NeedsPool(window)),
                result => result,
            };
            if let Ok(Evaluated::Respond(reply) | Evaluated::UnreplicatedLocks(_, reply)) = &result
                && let Reply::Txn { locked: Some(granted_at), .. } = reply.reply
                && !header.is_serializable()
            {
                // Every later lease must start above the lock, so that `check_held` can tell it from a later one.
                if !self.core.can_serve(ctx, ReadWindow::exactly(granted_at), proof) {
                    return Ok(Evaluated::NeedsReadIndex(ReadWindow::exactly(granted_at)));
                }
                self.core.record_served(granted_at);
            }
            if counts_as_read && !matches!(result, Ok(Evaluated::Blocked(_))) {
                // A failed read is recorded too, because its error reveals something about the keys. An intent that
                // QueryIntent found missing must never be written later, not even by its own transaction.
                spans.iter().for_each(|span| self.record_read(span, window.at, (!is_query_intent).then_some(txn)));
            }
            if let Ok(Evaluated::Propose(Command::Edit(edits), reply)) = &mut result {
                self.garbage.record_txn_writes(&engine, edits, ctx.now);
                if header.read_seq.is_some()
                    && matches!(op, TxnOp::Batch { .. })
                    && self.should_yield()
                    && let Reply::Txn { result: written @ TxnOpResult::Written, .. } = &mut reply.reply
                {
                    *written = TxnOpResult::WrittenShouldYield;
                }
            }
            return result;
        }
    }

    /// Returns the lowest timestamp at which the keys in `span` may be locked or written, by `txn` or by a request that
    /// need not write at the current time.
    pub(super) fn min_past_write_timestamp(&self, span: &KeySpan, txn: Option<TxnId>) -> Timestamp {
        let above_reads = self.caches.reads.floor(span, txn);
        // A GC threshold that is proposed before this lock is applied cannot take the lock into account. Thresholds are
        // a full TTL old, so a lock that is at most half a TTL old stays above them.
        let above_gc = self.ctx.now.minus(self.gc_ttl / 2).max(self.core.state.thresholds.gc.next());
        above_reads.max(above_gc).max(self.core.state.lease.start).max(self.closed.next())
    }

    /// Returns the inputs for evaluating an operation on the record of `txn`.
    pub(super) fn record_context(&self, txn: TxnId) -> RecordContext {
        RecordContext {
            range: self.core.range(),
            now: self.ctx.now,
            floor_ms: self.core.state.thresholds.dedup_floor_ms,
            min_commit_ts: self.caches.txns.min_commit_ts.get(txn, self.ctx.now),
            rejected_commits: self.caches.txns.min_commit_ts.rejected_commits(txn),
            lease_start: self.core.state.lease.start,
            blocking_time: self.caches.txns.blocking_times.blocked_for(txn),
            gateway_failed_at: None,
        }
    }

    /// Evaluates an operation on a transaction record.
    fn record_op(
        &mut self,
        op: &RecordOp,
        proof: Option<LeadershipProof>,
        effects: &mut Vec<Effect>,
    ) -> Result<Evaluated, EvalError> {
        let gateway_failed_at = self.ctx.support.failed_at(op.meta().gateway);
        let rules = RecordContext { gateway_failed_at, ..self.record_context(op.meta().id) };
        let (ctx, meta, txns) = (self.ctx, op.meta(), &mut self.caches.txns);
        let pushed = |result| Evaluated::Respond(RangeReply::new(ctx.now, Reply::Pushed(result)));
        if matches!(op, RecordOp::Heartbeat { .. }) {
            txns.blocking_times.remove(meta.id);
        }
        let decision = rules.decide(self.engine, op);
        // Only an explicit commit is sure to have all its intents, so that its retry waits for no idle transaction.
        if matches!(decision, Err(EvalError::Rejected(RangeError::Txn(TxnRejection::Pushed { .. }))))
            && let RecordOp::End(end) = op
            && matches!(end.kind, EndKind::Commit(_))
        {
            txns.min_commit_ts.on_commit_rejected(meta.id, &end.kind, ctx.now);
        }
        match decision? {
            Decision::Pass { min_commit_ts, up_to } => {
                // The minimum commit timestamp is kept only in memory, so like a read it must be covered by the lease.
                let window = ReadWindow { at: min_commit_ts, limit: up_to.max(min_commit_ts) };
                if !self.core.can_serve(ctx, window, proof) {
                    return Ok(Evaluated::NeedsReadIndex(window));
                }
                txns.min_commit_ts.raise(meta.id, min_commit_ts, up_to, ctx.now);
                self.core.record_served(min_commit_ts);
                Ok(pushed(PushResult::Passed))
            }
            Decision::Wait { is_staged, is_timed } => {
                if is_timed {
                    txns.blocking_times.record_wait(meta.id, ctx.now);
                }
                Ok(pushed(PushResult::Waiting { waits_for: txns.wait_graph.waits_of(meta.id, ctx.mono), is_staged }))
            }
            Decision::Evaluated(Evaluated::Respond(RangeReply {
                timestamp,
                reply: Reply::Queried { status, .. },
                ..
            })) => {
                let is_open = status.as_ref().is_some_and(|status| !status.has_ended());
                if is_open && let RecordOp::Query(QueryTxn { waits_for: Some(edge), .. }) = op {
                    txns.wait_graph.insert(meta.id, edge, ctx.mono);
                }
                let waits_for = if is_open { txns.wait_graph.waits_of(meta.id, ctx.mono) } else { Vec::new() };
                Ok(Evaluated::Respond(RangeReply::new(timestamp, Reply::Queried { status, waits_for })))
            }
            Decision::Evaluated(Evaluated::Propose(Command::Edit(edits), reply)) => {
                if let Reply::Ended(Outcome::Committed { at }) = reply.reply
                    && let Some(window) = self.record_released_locks(meta.isolation, at, &edits, proof)
                {
                    return Ok(Evaluated::NeedsReadIndex(window));
                }
                if matches!(op, RecordOp::Push(PushTxn { force: true, kind: PushKind::End, .. })) {
                    effects.push(Effect::Count("flotilla_txn_deadlocks_total", 1));
                }
                Ok(Evaluated::Propose(Command::Edit(edits), reply))
            }
            Decision::Evaluated(evaluated) => Ok(evaluated),
        }
    }

    /// Resolves the locks of a transaction that has ended. For a span, the read pool must have `found` them first.
    fn resolve(
        &mut self,
        resolve: &Resolve,
        found: Option<&FoundLocks>,
        proof: Option<LeadershipProof>,
    ) -> Result<Evaluated, EvalError> {
        let (txn, txns) = (resolve.meta.id, &mut self.caches.txns);
        if resolve.outcome == Outcome::Aborted {
            txns.mark_aborted(txn);
        }
        if !txns.unreplicated.is_empty() {
            let keys = match &resolve.target {
                ResolveTarget::Keys(keys) => keys.clone(),
                ResolveTarget::Span(span) => txns.unreplicated.keys_of(txn, span),
            };
            txns.release_unreplicated(txn, keys).iter().for_each(|key| self.lock_waits.on_key_unlocked(key));
        }
        if matches!(resolve.target, ResolveTarget::Span(_)) && found.is_none() && !self.core.has_no_replicated_locks() {
            return Ok(Evaluated::NeedsPool(ReadWindow::exactly(self.ctx.now)));
        }
        let should_yield = found.is_some() && self.should_yield();
        let evaluated = resolve::evaluate(self.engine, resolve, found, self.ctx.now, should_yield)?;
        let Outcome::Committed { at } = resolve.outcome else { return Ok(evaluated) };
        if let Evaluated::Propose(Command::Edit(edits), _) = &evaluated
            && let Some(window) = self.record_released_locks(resolve.meta.isolation, at, edits, proof)
        {
            return Ok(Evaluated::NeedsReadIndex(window));
        }
        Ok(match evaluated {
            // If the reply reports no intents, the caller lets the transaction record be deleted. Without a lease, a
            // newer leader could hold such intents, so an empty command has to prove leadership first.
            Evaluated::Respond(reply) if !self.core.can_serve_current_reads(self.ctx) => {
                Evaluated::Propose(Command::Edit(Vec::new()), reply)
            }
            evaluated => evaluated,
        })
    }

    /// Records a read at the commit timestamp for each lock that is released without writing a version. Transactions
    /// below SERIALIZABLE do not refresh their reads, and rely on such a key being unchanged up to their commit.
    /// Returns the window to wait for if leadership has to be confirmed first.
    pub(super) fn record_released_locks(
        &mut self,
        isolation: Isolation,
        commit: Timestamp,
        edits: &[Edit],
        proof: Option<LeadershipProof>,
    ) -> Option<ReadWindow> {
        if isolation == Isolation::Serializable {
            return None;
        }
        let (mut released, mut last_written) = (BTreeSet::<&Key>::new(), None);
        for edit in edits {
            match edit {
                Edit::Version { key, .. } => last_written = Some(key),
                // A release usually follows the version of its key, and then need not pass through the set.
                Edit::Release { key, .. } if last_written != Some(key) => released.extend([key]),
                _ => {}
            }
        }
        for edit in edits {
            if let Edit::Version { key, .. } = edit {
                released.remove(key);
            }
        }
        let window = ReadWindow::exactly(commit);
        if !released.is_empty() && !self.core.can_serve(self.ctx, window, proof) {
            return Some(window);
        }
        released.into_iter().for_each(|key| self.record_read(&KeySpan::point(key.clone()), commit, None));
        None
    }
}
