//! The state machine of a transaction record (docs/design/transactions.md, "The record").
//!
//! The record is stored at the anchor key under the transaction id until the transaction has ended and its locks are
//! resolved. A smaller dedup record, which holds the outcome, then replaces it.
//!
//! The request of a *one-shot* transaction may be retried under a new transaction id. After a commit, the dedup record
//! is therefore stored under the request id (`TxnMeta::commit_id`), where the retry finds it. For any other
//! transaction, the two ids are equal.
//!
//! A garbage-collected record can never be recreated: a transaction may create its record only if it chose its anchor
//! after the dedup floor, and only records that ended before the floor are garbage-collected.

use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::keys;
use flotilla_types::{
    AbortCause, AbortedBy, EndKind, EndTxn, Isolation, KeySpan, Outcome, PushKind, PushResult, PushTxn, RangeError,
    RangeId, RangeReply, RecordOp, Reply, RequestId, SeqRange, Staged, Timestamp, TxnDedupRecord, TxnId, TxnMeta,
    TxnRecord, TxnRejection, TxnState, TxnStatus,
};

use super::expiry::{self, BLOCKING_MAX, EXPIRY, HEARTBEAT_DELAY_MAX, LONG_EXPIRY};
use super::resolve;
use crate::codec::edit::Edit;
use crate::eval::outcome::{EvalError, Evaluated};

/// After this many rejected commits, even historical reads and watches wait for the next one. The attempt before has
/// refreshed up to the current time, so the refresh takes longer than `TxnMeta::force_push_age`.
const REJECTED_COMMITS_MAX: u8 = 3;

/// The records stored for a transaction at its anchor.
#[derive(Debug)]
struct Records {
    /// The transaction record. It is PENDING, STAGING, or COMMITTED with locks that may be unresolved.
    open: Option<TxnRecord>,
    /// The dedup record with this transaction's outcome.
    own: Option<TxnDedupRecord>,
    /// The dedup record of its logical request, which another transaction may have written.
    request: Option<TxnDedupRecord>,
}

/// The inputs, besides the stored state, for evaluating an operation on a transaction record.
#[derive(Debug)]
pub(crate) struct RecordContext {
    pub(crate) range: RangeId,
    pub(crate) now: Timestamp,
    /// The dedup floor, in milliseconds since the Unix epoch. Records that ended before it may have been
    /// garbage-collected.
    pub(crate) floor_ms: u64,
    /// The transaction must commit strictly above this timestamp.
    pub(crate) min_commit_ts: Timestamp,
    /// The number of commits that were rejected as too low. After one, the coordinator refreshes for its next attempt.
    pub(crate) rejected_commits: u8,
    pub(crate) lease_start: Timestamp,
    /// For how long the transaction has blocked requests since its last heartbeat, if it is long.
    pub(crate) blocking_time: Duration,
    /// Since when the transaction's gateway counts as failed, if it does.
    pub(crate) gateway_failed_at: Option<Timestamp>,
}

/// The result of an operation on a transaction record.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "boxing would cost every request an allocation")]
pub(crate) enum Decision {
    /// An ordinary evaluation result.
    Evaluated(Evaluated),
    /// The pushing reader may proceed, and the transaction must commit above `min_commit_ts` from now on. The response
    /// counts as a read up to `up_to`, so the lease must cover that timestamp.
    Pass { min_commit_ts: Timestamp, up_to: Timestamp },
    /// The pusher must keep waiting. `is_staged` is set if the transaction's record is STAGING, and `is_timed` if
    /// the wait counts towards [`RecordContext::blocking_time`].
    Wait { is_staged: bool, is_timed: bool },
}

/// The state of a transaction that may be committing in one phase.
pub(super) enum OnePhaseState {
    Open { has_record: bool },
    Ended(Outcome),
}

impl RecordContext {
    fn floor(&self) -> Timestamp {
        Timestamp::from_wall(self.floor_ms.saturating_mul(1_000_000))
    }

    fn load(&self, reader: &dyn Reader, meta: &TxnMeta) -> Result<Records, EvalError> {
        let open = reader.get(&keys::txn_record(&meta.anchor, meta.id))?;
        let open = open.map(|bytes| TxnRecord::decode(&bytes)).transpose()?;
        let finished = |id: RequestId| -> Result<Option<TxnDedupRecord>, EvalError> {
            let bytes = reader.get(&keys::dedup_record(&meta.anchor, id))?;
            Ok(bytes
                .filter(|bytes| TxnDedupRecord::is_txn_dedup_record(bytes))
                .map(|bytes| TxnDedupRecord::decode(&bytes))
                .transpose()?)
        };
        let request = finished(meta.commit_id)?;
        let own = if meta.is_one_shot() { finished(meta.id.into())? } else { request.clone() };
        Ok(Records { open, own, request })
    }

    /// Returns whether the record may be created, which requires that no earlier record of the transaction can have
    /// been garbage-collected.
    fn creatable(&self, meta: &TxnMeta) -> bool {
        meta.anchored_at > self.floor()
    }

    fn reply(&self, reply: Reply) -> RangeReply {
        RangeReply::new(self.now, reply)
    }

    fn respond(&self, reply: Reply) -> Result<Decision, EvalError> {
        Ok(Decision::Evaluated(Evaluated::Respond(self.reply(reply))))
    }

    fn propose(&self, edits: Vec<Edit>, reply: Reply) -> Result<Decision, EvalError> {
        Ok(Decision::Evaluated(Evaluated::edit(edits, self.reply(reply))))
    }

    pub(crate) fn decide(&self, reader: &dyn Reader, op: &RecordOp) -> Result<Decision, EvalError> {
        let load = || self.load(reader, op.meta());
        match op {
            RecordOp::End(end) => self.end(reader, end, load()?),
            RecordOp::Heartbeat { meta, lock_spans } => self.heartbeat(meta, lock_spans, load()?),
            RecordOp::Push(push) => self.push(push, load()?),
            RecordOp::Query(query) => {
                let records = load()?;
                let state = self.state(&query.meta, &records);
                match state {
                    Some(TxnState::Open { .. }) if query.abort_if_open => {
                        let edits = self.abort(&query.meta, &records, None);
                        let status = TxnState::Ended { outcome: Outcome::Aborted, succeeded: None, aborted_by: None };
                        self.propose(edits, Reply::Queried { status: Some(status), waits_for: Vec::new() })
                    }
                    status => self.respond(Reply::Queried { status, waits_for: Vec::new() }),
                }
            }
            RecordOp::Recover { meta, at, all_intents_found } => self.recover(meta, *at, *all_intents_found, load()?),
            RecordOp::Collect { metas } => self.collect(reader, metas),
        }
    }

    /// Returns the transaction's state, or `None` if it has no record and can no longer create one.
    fn state(&self, meta: &TxnMeta, records: &Records) -> Option<TxnState> {
        let finished = records.request.as_ref().or(records.own.as_ref());
        match (&records.open, finished) {
            (_, Some(TxnDedupRecord { outcome, succeeded, aborted_by, .. })) => {
                Some(TxnState::Ended { outcome: *outcome, succeeded: *succeeded, aborted_by: *aborted_by })
            }
            (Some(open), None) => Some(open.status.clone().into()),
            (None, None) => self.creatable(meta).then_some(TxnState::Open { recorded: false }),
        }
    }

    /// Returns the outcome, rolled-back writes and lock spans of this transaction, if it has ended.
    fn ended(&self, meta: &TxnMeta, records: &Records) -> Option<(Outcome, Vec<SeqRange>, Vec<KeySpan>)> {
        if let Some(TxnRecord { status: TxnStatus::Committed(at), ignored, lock_spans, .. }) = &records.open {
            return Some((Outcome::Committed { at: *at }, ignored.clone(), lock_spans.clone()));
        }
        let mut finished = records.own.iter().chain(&records.request);
        let finished = finished.find(|finished| finished.txn == meta.id)?;
        Some((finished.outcome, finished.ignored.clone(), Vec::new()))
    }

    /// Asserts that the transaction's state may change: an outcome is final, and a garbage-collected record is never
    /// recreated.
    fn assert_open(&self, meta: &TxnMeta, records: &Records) {
        let (txn, outcome) = (meta.id, self.ended(meta, records).map(|(outcome, ..)| outcome));
        assert!(outcome.is_none(), "the record of {txn} changes after its outcome {outcome:?}");
        assert!(
            records.open.is_some() || self.creatable(meta),
            "{txn}, anchored at {}, creates a record at or below the dedup floor {}",
            meta.anchored_at,
            self.floor()
        );
    }

    /// Returns `AlreadyCommitted` if another transaction has committed the same logical request.
    fn committed_by_another(meta: &TxnMeta, records: &Records) -> Option<TxnRejection> {
        match &records.request {
            Some(TxnDedupRecord { outcome: Outcome::Committed { at }, txn, succeeded, .. }) if *txn != meta.id => {
                Some(TxnRejection::AlreadyCommitted { at: *at, succeeded: *succeeded })
            }
            _ => None,
        }
    }

    /// Returns the edit that stores the outcome in a dedup record under `id`.
    pub(super) fn dedup_edit(
        &self,
        meta: &TxnMeta,
        id: RequestId,
        outcome: Outcome,
        ignored: &[SeqRange],
        succeeded: Option<bool>,
    ) -> Edit {
        let ignored = ignored.to_vec();
        let record = TxnDedupRecord { outcome, txn: meta.id, end: self.now, ignored, succeeded, aborted_by: None };
        Edit::Finish { anchor: meta.anchor.clone(), id, record: record.encode() }
    }

    /// Returns the edits that replace the transaction record, if there is one, with an aborted dedup record.
    fn abort(&self, meta: &TxnMeta, records: &Records, aborted_by: Option<AbortedBy>) -> Vec<Edit> {
        self.assert_open(meta, records);
        let drop = Edit::DropRecord { anchor: meta.anchor.clone(), txn: meta.id };
        let drop = records.open.is_some().then_some(drop);
        let (outcome, end) = (Outcome::Aborted, self.now);
        let record = TxnDedupRecord { outcome, txn: meta.id, end, ignored: Vec::new(), succeeded: None, aborted_by };
        let finish = Edit::Finish { anchor: meta.anchor.clone(), id: meta.id.into(), record: record.encode() };
        drop.into_iter().chain([finish]).collect()
    }

    fn end(&self, reader: &dyn Reader, end: &EndTxn, records: Records) -> Result<Decision, EvalError> {
        let meta = &end.meta;
        if let Some((outcome, ignored, _)) = self.ended(meta, &records) {
            // A recovery may have committed the record, and the coordinator relies on this request for the local locks.
            let local = if matches!(outcome, Outcome::Committed { .. }) { &end.local[..] } else { &[] };
            return self.propose(resolve::keys(reader, meta.id, outcome, &ignored, local)?, Reply::Ended(outcome));
        }
        let creatable = records.open.is_some() || self.creatable(meta);
        let mut commit_at = match &end.kind {
            EndKind::Commit(at) | EndKind::Stage(Staged { at, .. }) => *at,
            // The transaction may have committed, and its record may have been garbage-collected.
            EndKind::Abort if !creatable => {
                return Err(EvalError::Rejected(RangeError::TooOld { range: self.range, floor: self.floor() }));
            }
            EndKind::Abort => return self.propose(self.abort(meta, &records, None), Reply::Ended(Outcome::Aborted)),
        };
        if let Some(rejection) = Self::committed_by_another(meta, &records) {
            return Err(EvalError::Rejected(RangeError::Txn(rejection)));
        }
        let request_tracked = !meta.is_one_shot() || meta.commit_id.issued_ms() > self.floor_ms;
        if !creatable || !request_tracked {
            return Err(EvalError::Rejected(RangeError::TooOld { range: self.range, floor: self.floor() }));
        }
        let staged = records.open.as_ref().and_then(|open| staged(open)).map(|staged| staged.at);
        // The staged timestamp passed this check when it was staged, and pushes since then have not raised the minimum.
        if commit_at <= self.min_commit_ts && staged != Some(commit_at) {
            let exceeds_max = end.commit_max.is_some_and(|max| self.min_commit_ts >= max);
            if meta.isolation == Isolation::Serializable || matches!(end.kind, EndKind::Stage(_)) || exceeds_max {
                return Err(EvalError::Rejected(RangeError::Txn(TxnRejection::Pushed { above: self.min_commit_ts })));
            }
            // Weaker isolation levels need no refresh at the later timestamp. If the commit had to retry instead,
            // readers could push it again each time.
            commit_at = self.min_commit_ts.next();
        }
        match &end.kind {
            // A transaction stages at most once, so this request is a duplicate.
            EndKind::Stage(_) if staged.is_some() => self.respond(Reply::Staged),
            EndKind::Stage(staged) => {
                let status = TxnStatus::Staging(staged.clone());
                let record = self.record(meta, &records, status, &end.ignored, &end.lock_spans);
                self.propose(vec![record], Reply::Staged)
            }
            _ => self.commit(reader, end, &records, commit_at),
        }
    }

    /// Checks the record of a transaction that is about to commit in one phase.
    pub(super) fn check_one_phase(&self, reader: &dyn Reader, meta: &TxnMeta) -> Result<OnePhaseState, EvalError> {
        let records = self.load(reader, meta)?;
        if let Some((outcome, ..)) = self.ended(meta, &records) {
            return Ok(OnePhaseState::Ended(outcome));
        }
        if let Some(rejection) = Self::committed_by_another(meta, &records) {
            return Err(RangeError::Txn(rejection).into());
        }
        match &records.open {
            _ if meta.is_one_shot() && meta.commit_id.issued_ms() <= self.floor_ms => {
                Err(EvalError::TooOld(self.floor()))
            }
            None if !self.creatable(meta) => Err(EvalError::TooOld(self.floor())),
            // The coordinator has moved on to a parallel commit, so this request is a delayed duplicate.
            Some(open) if staged(open).is_some() => {
                Err(RangeError::Txn(TxnRejection::StaleWrite { key: meta.anchor.clone() }).into())
            }
            open => Ok(OnePhaseState::Open { has_record: open.is_some() }),
        }
    }

    /// Returns the edit that replaces the transaction record in `records`, or creates it.
    fn record(
        &self,
        meta: &TxnMeta,
        records: &Records,
        status: TxnStatus,
        ignored: &[SeqRange],
        lock_spans: &[KeySpan],
    ) -> Edit {
        self.assert_open(meta, records);
        // A staged transaction may be implicitly committed, so it neither returns to PENDING nor stages again.
        if let Some(TxnRecord { status: old @ TxnStatus::Staging(_), .. }) = &records.open {
            let is_legal = status == *old || matches!(status, TxnStatus::Committed(_));
            assert!(is_legal, "the record of {} changes from {old:?} to {status:?}", meta.id);
        }
        let (ignored, lock_spans) = (ignored.to_vec(), lock_spans.to_vec());
        let record = TxnRecord { status, meta: meta.clone(), heartbeat: self.now, ignored, lock_spans };
        Edit::Record { anchor: meta.anchor.clone(), txn: meta.id, record: record.encode() }
    }

    /// Commits at `at`, and resolves the local locks in the same command. If there are no others, that leaves only a
    /// dedup record. Otherwise a COMMITTED record remains until `collect`.
    fn commit(
        &self,
        reader: &dyn Reader,
        end: &EndTxn,
        records: &Records,
        at: Timestamp,
    ) -> Result<Decision, EvalError> {
        let (meta, outcome) = (&end.meta, Outcome::Committed { at });
        self.assert_open(meta, records);
        let (txn, minimum, other) = (meta.id, self.min_commit_ts.next(), Self::committed_by_another(meta, records));
        assert!(other.is_none(), "{txn} commits a request for the second time: {other:?}");
        let was_staged = records.open.as_ref().and_then(staged).is_some_and(|staged| staged.at == at);
        assert!(was_staged || at >= minimum, "{txn} commits at {at}, but was pushed to {minimum}");
        let mut edits = resolve::keys(reader, meta.id, outcome, &end.ignored, &end.local)?;
        let all_local = end.lock_spans.is_empty();
        if all_local {
            // As in a one-phase commit, only this edit makes the leader drop a one-shot's unreplicated locks.
            if records.open.is_some() || (meta.is_one_shot() && !end.local.is_empty()) {
                edits.push(Edit::DropRecord { anchor: meta.anchor.clone(), txn: meta.id });
            }
        } else {
            edits.push(self.record(meta, records, TxnStatus::Committed(at), &end.ignored, &end.lock_spans));
        }
        if all_local || meta.is_one_shot() {
            edits.push(self.dedup_edit(meta, meta.commit_id, outcome, &end.ignored, end.succeeded));
        }
        self.propose(edits, Reply::Ended(outcome))
    }

    fn heartbeat(&self, meta: &TxnMeta, lock_spans: &[KeySpan], records: Records) -> Result<Decision, EvalError> {
        if let Some((outcome, ..)) = self.ended(meta, &records) {
            return self.respond(Reply::Ended(outcome));
        }
        if records.open.is_none() && !self.creatable(meta) {
            return self.respond(Reply::Ended(Outcome::Aborted));
        }
        let record = match &records.open {
            // A heartbeat must not turn a STAGING record back into PENDING.
            Some(open) if staged(open).is_some() => {
                self.record(meta, &records, open.status.clone(), &open.ignored, &open.lock_spans)
            }
            _ => self.record(meta, &records, TxnStatus::Pending, &[], lock_spans),
        };
        self.propose(vec![record], Reply::Alive)
    }

    /// Decides a push. The pushee is aborted if its heartbeat has expired or its gateway has failed, or if the pusher
    /// needs it to end and it has a lower priority or is a deadlock victim. A staged pushee needs recovery instead.
    fn push(&self, push: &PushTxn, records: Records) -> Result<Decision, EvalError> {
        let pushee = &push.pushee;
        let final_result =
            |outcome, ignored, lock_spans| Reply::Pushed(PushResult::Final { outcome, ignored, lock_spans });
        if let Some((outcome, ignored, spans)) = self.ended(pushee, &records) {
            return self.respond(final_result(outcome, ignored, spans));
        }
        if records.open.is_none() && !self.creatable(pushee) {
            // The transaction ended long ago. Any remaining locks come from duplicated requests and must be removed.
            return self.respond(final_result(Outcome::Aborted, Vec::new(), Vec::new()));
        }
        let staged = records.open.as_ref().and_then(staged);
        let heartbeat = records.open.as_ref().map_or(Timestamp::ZERO, |record| record.heartbeat);
        // A lock is no sign of life here: its request may have been waiting since before the failure.
        let alive_at = heartbeat.minus(HEARTBEAT_DELAY_MAX).max(pushee.anchored_at);
        let has_failed = self.gateway_failed_at.is_some_and(|failed_at| alive_at < failed_at);
        let last_active = heartbeat.max(pushee.anchored_at).max(push.lock_acquired_at);
        let wins = push.priority > pushee.priority || push.force;
        // A stream of readers would overtake every attempt to commit, so they wait for the second one. Only a forced
        // push that names its pusher breaks a deadlock.
        let is_forced = push.force && (push.pusher.is_some() || self.rejected_commits < REJECTED_COMMITS_MAX);
        let yields = self.rejected_commits == 0 || is_forced;
        // A gateway may come back after a pause, so its transactions end early only if they block a request.
        let is_blocking = push.lock_acquired_at != Timestamp::ZERO;
        let expired = self.now.since(last_active) > EXPIRY || (has_failed && is_blocking);
        if let Some(staged) = staged {
            // A staged transaction may already be implicitly committed, at the staged timestamp or above.
            return match push.kind {
                PushKind::Timestamp { above, limit } if !expired && staged.at > limit.max(above) => {
                    Ok(Decision::Pass { min_commit_ts: Timestamp::ZERO, up_to: limit.max(above) })
                }
                PushKind::Uncertainty { limit } if !expired && staged.at > limit => {
                    Ok(Decision::Pass { min_commit_ts: Timestamp::ZERO, up_to: limit })
                }
                // Recovery may abort the transaction, so a reader starts it only if it cannot pass.
                _ if expired || wins => self.respond(Reply::Pushed(PushResult::Indeterminate(staged.clone()))),
                _ => Ok(Decision::Wait { is_staged: true, is_timed: false }),
            };
        }
        // A reader can pass the transaction, so it has no reason to discard a long one.
        let has_waiter = is_blocking && matches!(push.kind, PushKind::End);
        let needs_grace = if has_failed && has_waiter { expiry::is_costly } else { expiry::is_long };
        let has_grace = records.open.as_ref().is_some_and(needs_grace);
        let is_overdue = self.now.since(last_active.max(self.lease_start)) > LONG_EXPIRY;
        let is_timed = has_grace && is_blocking;
        let expired = expired && (!has_grace || is_overdue || self.blocking_time >= BLOCKING_MAX);
        match push.kind {
            _ if expired => self.abort_for(push, AbortCause::HeartbeatExpired, records),
            PushKind::End if push.force => self.abort_for(push, AbortCause::Deadlock, records),
            PushKind::End if wins => self.abort_for(push, AbortCause::Priority, records),
            // The pushee yields, or it must already commit above the reader.
            PushKind::Timestamp { above, limit } if yields || above <= self.min_commit_ts => {
                Ok(Decision::Pass { min_commit_ts: above, up_to: above.max(limit) })
            }
            // The pushee has not ended, so it was not acknowledged before the reader began.
            PushKind::Uncertainty { limit } => Ok(Decision::Pass { min_commit_ts: Timestamp::ZERO, up_to: limit }),
            PushKind::End | PushKind::Timestamp { .. } => Ok(Decision::Wait { is_staged: false, is_timed }),
        }
    }

    fn abort_for(&self, push: &PushTxn, cause: AbortCause, records: Records) -> Result<Decision, EvalError> {
        let by = AbortedBy { cause, pusher: push.pusher.as_ref().map(|pusher| pusher.id) };
        let edits = self.abort(&push.pushee, &records, Some(by));
        let lock_spans = records.open.map(|record| record.lock_spans).unwrap_or_default();
        let result = PushResult::Final { outcome: Outcome::Aborted, ignored: Vec::new(), lock_spans };
        self.propose(edits, Reply::Pushed(result))
    }

    /// Completes the recovery of a transaction staged at `at`: commits it if the caller found the intents of all its
    /// in-flight writes, and aborts it otherwise.
    fn recover(
        &self,
        meta: &TxnMeta,
        at: Timestamp,
        all_intents_found: bool,
        records: Records,
    ) -> Result<Decision, EvalError> {
        if let Some((outcome, ..)) = self.ended(meta, &records) {
            return self.respond(Reply::Ended(outcome));
        }
        let Some(open) = records.open.as_ref().filter(|open| staged(open).is_some_and(|staged| staged.at == at)) else {
            return if records.open.is_none() && !self.creatable(meta) {
                self.respond(Reply::Ended(Outcome::Aborted))
            } else {
                // The transaction is not staged at `at`, so the result of the check is irrelevant.
                self.respond(Reply::Alive)
            };
        };
        // Also abort if another transaction has committed the same logical request.
        if !all_intents_found || Self::committed_by_another(meta, &records).is_some() {
            return self.propose(self.abort(meta, &records, None), Reply::Ended(Outcome::Aborted));
        }
        let outcome = Outcome::Committed { at };
        let mut edits = vec![self.record(meta, &records, TxnStatus::Committed(at), &open.ignored, &open.lock_spans)];
        if meta.is_one_shot() {
            edits.push(self.dedup_edit(meta, meta.commit_id, outcome, &open.ignored, None));
        }
        self.propose(edits, Reply::Ended(outcome))
    }

    /// Replaces COMMITTED records with dedup records, once all locks of their transactions are resolved.
    fn collect(&self, reader: &dyn Reader, metas: &[TxnMeta]) -> Result<Decision, EvalError> {
        let mut edits = Vec::new();
        for meta in metas {
            let open = self.load(reader, meta)?.open;
            let Some(TxnRecord { status: TxnStatus::Committed(at), ignored, .. }) = open else { continue };
            // A one-shot transaction wrote its dedup record when it committed.
            if !meta.is_one_shot() {
                edits.push(self.dedup_edit(meta, meta.commit_id, Outcome::Committed { at }, &ignored, None));
            }
            edits.push(Edit::DropRecord { anchor: meta.anchor.clone(), txn: meta.id });
        }
        self.propose(edits, Reply::Collected)
    }
}

fn staged(record: &TxnRecord) -> Option<&Staged> {
    if let TxnStatus::Staging(staged) = &record.status { Some(staged) } else { None }
}

/// Exclusive lower bounds for the commit timestamps of pushed transactions, kept in the memory of the anchor's leader.
///
/// As in the timestamp cache, eviction raises a low-water mark that applies to all transactions. A new lease starts
/// above all bounds set under earlier leases.
#[derive(Debug, Default)]
pub(crate) struct MinCommitTs {
    /// The bound that applies to every transaction.
    low_water: Timestamp,
    by_txn: std::collections::BTreeMap<TxnId, Pushes>,
}

/// The effect of the successful pushes of one transaction.
#[derive(Debug, Default)]
struct Pushes {
    above: Timestamp,
    /// The highest uncertainty limit of the readers. A commit at or below it would make them refresh when they read the
    /// same keys again, and fail. It counts only once the clock has passed it, so that no commit has to wait for it.
    limit: Timestamp,
    rejected_commits: u8,
}

impl Pushes {
    fn bound(&self, now: Timestamp) -> Timestamp {
        if self.limit <= now { self.above.max(self.limit) } else { self.above }
    }
}

/// Maximum number of transactions tracked per range.
const TRACKED_TXNS_MAX: usize = 16 << 10;

impl MinCommitTs {
    pub(crate) const NONE: Self = Self { low_water: Timestamp::ZERO, by_txn: std::collections::BTreeMap::new() };

    /// Returns the timestamp above which `txn` must commit.
    pub(crate) fn get(&self, txn: TxnId, now: Timestamp) -> Timestamp {
        self.by_txn.get(&txn).map_or(Timestamp::ZERO, |pushes| pushes.bound(now)).max(self.low_water)
    }

    /// Records a push above the timestamp `to`, by a reader with the uncertainty limit `limit`.
    pub(crate) fn raise(&mut self, txn: TxnId, to: Timestamp, limit: Timestamp, now: Timestamp) {
        if to <= self.low_water {
            return;
        }
        let pushes = self.entry(txn, now);
        pushes.above = pushes.bound(now).max(to);
        if pushes.rejected_commits == 0 {
            pushes.limit = pushes.limit.max(limit);
        }
    }

    /// Records that a commit of `txn` was rejected as too low. From now on, only forced pushes raise its bound.
    pub(crate) fn on_commit_rejected(&mut self, txn: TxnId, kind: &EndKind, now: Timestamp) {
        let pushes = self.entry(txn, now);
        let rejected_commits =
            if *kind == EndKind::ANNOUNCE { REJECTED_COMMITS_MAX } else { pushes.rejected_commits.saturating_add(1) };
        *pushes = Pushes { above: pushes.bound(now), limit: Timestamp::ZERO, rejected_commits };
    }

    pub(crate) fn rejected_commits(&self, txn: TxnId) -> u8 {
        self.by_txn.get(&txn).map_or(0, |pushes| pushes.rejected_commits)
    }

    fn entry(&mut self, txn: TxnId, now: Timestamp) -> &mut Pushes {
        if self.by_txn.len() >= TRACKED_TXNS_MAX {
            // Ids begin with their issue time, so this evicts the oldest transaction.
            if let Some((_, evicted)) = self.by_txn.pop_first() {
                self.low_water = self.low_water.max(evicted.bound(now));
            }
        }
        self.by_txn.entry(txn).or_default()
    }

    /// Returns the bound that applies to every transaction.
    pub(crate) const fn low_water(&self) -> Timestamp {
        self.low_water
    }

    /// Prevents all transactions from committing at or below `to`.
    pub(crate) fn raise_low_water(&mut self, to: Timestamp) {
        self.low_water = self.low_water.max(to);
    }

    /// Removes the bound of a transaction that has ended.
    pub(crate) fn remove(&mut self, txn: TxnId) {
        self.by_txn.remove(&txn);
    }
}
