//! The record of a transaction, and what may happen to it (docs/design/transactions.md, "The record").
//!
//! A record stands at the anchor under the transaction's id while something is left to do, and then, shrunk, under the id of
//! the intention, so that a repetition by another transaction finds it. What was forgotten cannot come again: a record may be
//! made only by a transaction that chose its anchor after everything forgotten had ended.

use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::{keys, locks};
use flotilla_types::{
    AbortCause, AbortedBy, EndKind, EndTxn, Isolation, KeySpan, Outcome, PushKind, PushResult, PushTxn, RangeError,
    RangeId, RangeReply, RecordOp, Reply, RequestId, SeqRange, Staged, Timestamp, TxnDedupRecord, TxnId, TxnMeta,
    TxnRecord, TxnRejection, TxnState, TxnStatus,
};

use super::ops::proves;
use super::resolve;
use crate::codec::edit::Edit;
use crate::eval::{EvalError, Evaluated};

/// A coordinator that was not heard of for so long is taken for dead. Decides nothing about a commit: a living one learns of
/// it from its record.
pub(crate) const EXPIRY: Duration = Duration::from_secs(5);

/// What is known of a transaction at its anchor.
#[derive(Debug)]
struct Known {
    open: Option<TxnRecord>,
    /// What became of it.
    own: Option<TxnDedupRecord>,
    /// What became of its intention, perhaps by another transaction.
    intention: Option<TxnDedupRecord>,
}

/// What a decision rests on besides the state.
#[derive(Debug)]
pub(crate) struct RecordContext {
    pub(crate) range: RangeId,
    pub(crate) now: Timestamp,
    /// Records that ended at or below may be forgotten (ms since 1970).
    pub(crate) floor_ms: u64,
    /// The transaction commits above.
    pub(crate) min_commit_ts: Timestamp,
}

/// What a record decides.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "as Evaluated")]
pub(crate) enum Decision {
    /// As for any operation.
    Evaluated(Evaluated),
    /// A reader may pass: the transaction must commit above `min_commit_ts` from now on. An answer that is a promise up to `up_to`.
    Pass { min_commit_ts: Timestamp, up_to: Timestamp },
    /// The pusher has to wait on.
    Wait,
}

impl RecordContext {
    fn floor(&self) -> Timestamp {
        Timestamp::from_wall(self.floor_ms.saturating_mul(1_000_000))
    }

    fn load(&self, reader: &dyn Reader, meta: &TxnMeta) -> Result<Known, EvalError> {
        let open = reader.get(&keys::txn_record(&meta.anchor, meta.id))?;
        let open = open.map(|bytes| TxnRecord::decode(&bytes)).transpose()?;
        let finished = |id: RequestId| -> Result<Option<TxnDedupRecord>, EvalError> {
            let bytes = reader.get(&keys::dedup_record(&meta.anchor, id))?;
            Ok(bytes
                .filter(|bytes| TxnDedupRecord::has_version_tag(bytes))
                .map(|bytes| TxnDedupRecord::decode(&bytes))
                .transpose()?)
        };
        let intention = finished(meta.commit_id)?;
        let own = if meta.is_one_shot() { finished(meta.id.into())? } else { intention.clone() };
        Ok(Known { open, own, intention })
    }

    /// Whether a record may be made: nothing of the transaction was forgotten.
    fn creatable(&self, meta: &TxnMeta) -> bool {
        meta.anchored > self.floor()
    }

    fn reply(&self, reply: Reply) -> RangeReply {
        RangeReply { timestamp: self.now, reply }
    }

    fn answer(&self, reply: Reply) -> Result<Decision, EvalError> {
        Ok(Decision::Evaluated(Evaluated::Respond(self.reply(reply))))
    }

    fn propose(&self, edits: Vec<Edit>, reply: Reply) -> Result<Decision, EvalError> {
        Ok(Decision::Evaluated(Evaluated::edit(edits, self.reply(reply))))
    }

    pub(crate) fn decide(&self, reader: &dyn Reader, op: &RecordOp) -> Result<Decision, EvalError> {
        let known = self.load(reader, op.meta())?;
        match op {
            RecordOp::End(end) => self.end(reader, end, known),
            RecordOp::Heartbeat { meta, lock_spans } => self.heartbeat(meta, lock_spans, known),
            RecordOp::Push(push) => self.push(push, known),
            RecordOp::Query(query) => {
                let state = self.state(&query.meta, &known);
                match state {
                    Some(TxnState::Open { .. }) if query.abort_if_open => {
                        let edits = self.abort(&query.meta, &known, None);
                        let status = TxnState::Ended { outcome: Outcome::Aborted, succeeded: None, aborted_by: None };
                        self.propose(edits, Reply::Queried { status: Some(status), waits_for: Vec::new() })
                    }
                    status => self.answer(Reply::Queried { status, waits_for: Vec::new() }),
                }
            }
            RecordOp::Recover { meta, at, all_intents_found: proven } => self.recover(meta, *at, *proven, known),
            RecordOp::Collect { meta } => self.collect(meta, known),
        }
    }

    /// What the record says; `None`: nothing, and nothing can come any more.
    fn state(&self, meta: &TxnMeta, known: &Known) -> Option<TxnState> {
        let finished = known.intention.as_ref().or(known.own.as_ref());
        match (&known.open, finished) {
            (_, Some(TxnDedupRecord { outcome, succeeded: held, aborted_by, .. })) => {
                Some(TxnState::Ended { outcome: *outcome, succeeded: *held, aborted_by: *aborted_by })
            }
            (Some(open), None) => Some(open.status.clone().into()),
            (None, None) => self.creatable(meta).then_some(TxnState::Open { recorded: false }),
        }
    }

    /// What became of this very transaction, if it has ended.
    fn ended(&self, meta: &TxnMeta, known: &Known) -> Option<(Outcome, Vec<SeqRange>, Vec<KeySpan>)> {
        if let Some(TxnRecord { status: TxnStatus::Committed(at), ignored, lock_spans, .. }) = &known.open {
            return Some((Outcome::Committed { at: *at }, ignored.clone(), lock_spans.clone()));
        }
        let mut finished = known.own.iter().chain(&known.intention);
        let finished = finished.find(|finished| finished.txn == meta.id)?;
        Some((finished.outcome, finished.ignored.clone(), Vec::new()))
    }

    /// When another transaction has done the same intention.
    fn done_by_another(meta: &TxnMeta, known: &Known) -> Option<TxnRejection> {
        match &known.intention {
            Some(TxnDedupRecord { outcome: Outcome::Committed { at }, txn, succeeded: held, .. })
                if *txn != meta.id =>
            {
                Some(TxnRejection::AlreadyCommitted { at: *at, succeeded: *held })
            }
            _ => None,
        }
    }

    fn finish(
        &self,
        meta: &TxnMeta,
        id: RequestId,
        outcome: Outcome,
        ignored: &[SeqRange],
        held: Option<bool>,
    ) -> Edit {
        let ignored = ignored.to_vec();
        let record =
            TxnDedupRecord { outcome, txn: meta.id, end: self.now, ignored, succeeded: held, aborted_by: None };
        Edit::Finish { anchor: meta.anchor.clone(), id, record: record.encode() }
    }

    fn abort(&self, meta: &TxnMeta, known: &Known, aborted_by: Option<AbortedBy>) -> Vec<Edit> {
        let drop = Edit::DropRecord { anchor: meta.anchor.clone(), txn: meta.id };
        let drop = known.open.is_some().then_some(drop);
        let (outcome, end) = (Outcome::Aborted, self.now);
        let record = TxnDedupRecord { outcome, txn: meta.id, end, ignored: Vec::new(), succeeded: None, aborted_by };
        let finish = Edit::Finish { anchor: meta.anchor.clone(), id: meta.id.into(), record: record.encode() };
        drop.into_iter().chain([finish]).collect()
    }

    fn end(&self, reader: &dyn Reader, end: &EndTxn, known: Known) -> Result<Decision, EvalError> {
        let meta = &end.meta;
        if let Some((outcome, ..)) = self.ended(meta, &known) {
            return self.answer(Reply::Ended(outcome));
        }
        let creatable = known.open.is_some() || self.creatable(meta);
        let mut commit_at = match &end.kind {
            EndKind::Commit(at) | EndKind::Stage(Staged { at, .. }) => *at,
            // It may have been committed, and forgotten.
            EndKind::Abort if !creatable => {
                return Err(EvalError::Rejected(RangeError::TooOld { range: self.range, floor: self.floor() }));
            }
            EndKind::Abort => {
                let mut edits = resolve::keys(reader, meta.id, Outcome::Aborted, &[], &end.local)?;
                edits.extend(self.abort(meta, &known, None));
                return self.propose(edits, Reply::Ended(Outcome::Aborted));
            }
        };
        if let Some(refusal) = Self::done_by_another(meta, &known) {
            return Err(EvalError::Rejected(RangeError::Txn(refusal)));
        }
        let intention_known = !meta.is_one_shot() || meta.commit_id.issued_ms() > self.floor_ms;
        if !creatable || !intention_known {
            return Err(EvalError::Rejected(RangeError::TooOld { range: self.range, floor: self.floor() }));
        }
        let staged = known.open.as_ref().and_then(|open| staged(open)).map(|staged| staged.at);
        // What was staged has passed the marker, and nobody who met it since went below.
        if commit_at <= self.min_commit_ts && staged != Some(commit_at) {
            if meta.isolation == Isolation::Serializable || matches!(end.kind, EndKind::Stage(_)) {
                return Err(EvalError::Rejected(RangeError::Txn(TxnRejection::Pushed { above: self.min_commit_ts })));
            }
            // It needs no refresh up there; and if it had to come again, the marker might have risen by then, each time.
            commit_at = self.min_commit_ts.next();
        }
        for claim in &end.unverified_writes {
            let there = locks::of_key(reader, &claim.key)?
                .into_iter()
                .any(|lock| lock.txn.id == meta.id && proves(&lock, claim.seq, commit_at));
            if !there {
                let key = claim.key.clone();
                return Err(EvalError::Rejected(RangeError::Txn(TxnRejection::IntentMissing { key })));
            }
        }
        match &end.kind {
            // At most one per transaction: this is a copy.
            EndKind::Stage(_) if staged.is_some() => self.answer(Reply::Staged),
            EndKind::Stage(staged) => {
                let status = TxnStatus::Staging(staged.clone());
                let record = self.record(meta, status, &end.ignored, &end.lock_spans);
                self.propose(vec![record], Reply::Staged)
            }
            _ => self.commit(reader, end, &known, commit_at),
        }
    }

    fn record(&self, meta: &TxnMeta, status: TxnStatus, ignored: &[SeqRange], lock_spans: &[KeySpan]) -> Edit {
        let (ignored, lock_spans) = (ignored.to_vec(), lock_spans.to_vec());
        let record = TxnRecord { status, meta: meta.clone(), heartbeat: self.now, ignored, lock_spans };
        Edit::Record { anchor: meta.anchor.clone(), txn: meta.id, record: record.encode() }
    }

    fn commit(&self, reader: &dyn Reader, end: &EndTxn, known: &Known, at: Timestamp) -> Result<Decision, EvalError> {
        let (meta, outcome) = (&end.meta, Outcome::Committed { at });
        let mut edits = resolve::keys(reader, meta.id, outcome, &end.ignored, &end.local)?;
        let all_local = !end.local.is_empty() || end.lock_spans.is_empty();
        if all_local {
            if known.open.is_some() {
                edits.push(Edit::DropRecord { anchor: meta.anchor.clone(), txn: meta.id });
            }
        } else {
            edits.push(self.record(meta, TxnStatus::Committed(at), &end.ignored, &end.lock_spans));
        }
        if all_local || meta.is_one_shot() {
            edits.push(self.finish(meta, meta.commit_id, outcome, &end.ignored, end.succeeded));
        }
        self.propose(edits, Reply::Ended(outcome))
    }

    fn heartbeat(&self, meta: &TxnMeta, lock_spans: &[KeySpan], known: Known) -> Result<Decision, EvalError> {
        if let Some((outcome, ..)) = self.ended(meta, &known) {
            return self.answer(Reply::Ended(outcome));
        }
        if known.open.is_none() && !self.creatable(meta) {
            return self.answer(Reply::Ended(Outcome::Aborted));
        }
        let record = match known.open {
            // What was staged stays so.
            Some(open) if staged(&open).is_some() => self.record(meta, open.status, &open.ignored, &open.lock_spans),
            _ => self.record(meta, TxnStatus::Pending, &[], lock_spans),
        };
        self.propose(vec![record], Reply::Alive)
    }

    fn push(&self, push: &PushTxn, known: Known) -> Result<Decision, EvalError> {
        let pushee = &push.pushee;
        let says = |outcome, ignored, lock_spans| Reply::Pushed(PushResult::Final { outcome, ignored, lock_spans });
        if let Some((outcome, ignored, spans)) = self.ended(pushee, &known) {
            return self.answer(says(outcome, ignored, spans));
        }
        if known.open.is_none() && !self.creatable(pushee) {
            // Long over: what is met of it are stray copies, and they must go.
            return self.answer(says(Outcome::Aborted, Vec::new(), Vec::new()));
        }
        let staged = known.open.as_ref().and_then(staged);
        let heard = known.open.as_ref().map_or(Timestamp::ZERO, |record| record.heartbeat);
        let heard = heard.max(pushee.anchored).max(push.lock_acquired_at);
        let wins = push.priority > pushee.priority || push.victim;
        let gives_way = pushee.isolation != Isolation::Serializable || wins;
        let expired = self.now.since(heard) > EXPIRY;
        if let Some(staged) = staged {
            // It may be committed, at this timestamp or above.
            return match push.kind {
                _ if expired || wins => self.answer(Reply::Pushed(PushResult::Indeterminate(staged.clone()))),
                PushKind::Timestamp { above, limit } if staged.at > limit.max(above) => {
                    Ok(Decision::Pass { min_commit_ts: Timestamp::ZERO, up_to: limit.max(above) })
                }
                PushKind::Uncertainty { limit } if staged.at > limit => {
                    Ok(Decision::Pass { min_commit_ts: Timestamp::ZERO, up_to: limit })
                }
                _ => Ok(Decision::Wait),
            };
        }
        match push.kind {
            _ if expired => self.abort_for(push, AbortCause::HeartbeatExpired, known),
            PushKind::End if push.victim => self.abort_for(push, AbortCause::Deadlock, known),
            PushKind::End if wins => self.abort_for(push, AbortCause::Priority, known),
            // It has to commit above already, or gives way.
            PushKind::Timestamp { above, limit } if gives_way || above <= self.min_commit_ts => {
                Ok(Decision::Pass { min_commit_ts: above, up_to: above.max(limit) })
            }
            // It has not ended: nothing of it was acknowledged before the asking read began.
            PushKind::Uncertainty { limit } => Ok(Decision::Pass { min_commit_ts: Timestamp::ZERO, up_to: limit }),
            PushKind::End | PushKind::Timestamp { .. } => Ok(Decision::Wait),
        }
    }

    fn abort_for(&self, push: &PushTxn, cause: AbortCause, known: Known) -> Result<Decision, EvalError> {
        let by = AbortedBy { cause, other: push.pusher.as_ref().map(|pusher| pusher.id) };
        let edits = self.abort(&push.pushee, &known, Some(by));
        let lock_spans = known.open.map(|record| record.lock_spans).unwrap_or_default();
        let result = PushResult::Final { outcome: Outcome::Aborted, ignored: Vec::new(), lock_spans };
        self.propose(edits, Reply::Pushed(result))
    }

    /// Somebody has looked at the writes of a staged transaction.
    fn recover(&self, meta: &TxnMeta, at: Timestamp, proven: bool, known: Known) -> Result<Decision, EvalError> {
        if let Some((outcome, ..)) = self.ended(meta, &known) {
            return self.answer(Reply::Ended(outcome));
        }
        let Some(open) = known.open.as_ref().filter(|open| staged(open).is_some_and(|staged| staged.at == at)) else {
            return if known.open.is_none() && !self.creatable(meta) {
                self.answer(Reply::Ended(Outcome::Aborted))
            } else {
                // It is not staged: nothing that was looked at decides anything.
                self.answer(Reply::Alive)
            };
        };
        // Its intention was done by another transaction: this one must not be.
        if !proven || Self::done_by_another(meta, &known).is_some() {
            return self.propose(self.abort(meta, &known, None), Reply::Ended(Outcome::Aborted));
        }
        let outcome = Outcome::Committed { at };
        let mut edits = vec![self.record(meta, TxnStatus::Committed(at), &open.ignored, &open.lock_spans)];
        if meta.is_one_shot() {
            edits.push(self.finish(meta, meta.commit_id, outcome, &open.ignored, None));
        }
        self.propose(edits, Reply::Ended(outcome))
    }

    fn collect(&self, meta: &TxnMeta, known: Known) -> Result<Decision, EvalError> {
        let Some(TxnRecord { status: TxnStatus::Committed(at), ignored, .. }) = known.open else {
            return self.answer(Reply::Collected);
        };
        let drop = Edit::DropRecord { anchor: meta.anchor.clone(), txn: meta.id };
        // That of an intention was written with the commit.
        let finish =
            (!meta.is_one_shot()).then(|| self.finish(meta, meta.commit_id, Outcome::Committed { at }, &ignored, None));
        self.propose(finish.into_iter().chain([drop]).collect(), Reply::Collected)
    }
}

fn staged(record: &TxnRecord) -> Option<&Staged> {
    if let TxnStatus::Staging(staged) = &record.status { Some(staged) } else { None }
}

/// Lower bounds of commit timestamps, by transaction, at the leader of their anchor. What is forgotten is forgotten upwards, as
/// in the timestamp cache; a new lease begins above all promises of earlier ones.
#[derive(Debug, Default)]
pub(crate) struct MinCommitTs {
    low: Timestamp,
    by_txn: std::collections::BTreeMap<TxnId, Timestamp>,
}

/// Markers that a range remembers.
const MARKERS_MAX: usize = 16 << 10;

impl MinCommitTs {
    pub(crate) const NONE: Self = Self { low: Timestamp::ZERO, by_txn: std::collections::BTreeMap::new() };

    pub(crate) fn get(&self, txn: TxnId) -> Timestamp {
        self.by_txn.get(&txn).copied().unwrap_or_default().max(self.low)
    }

    pub(crate) fn raise(&mut self, txn: TxnId, to: Timestamp) {
        if to <= self.low {
            return;
        }
        if self.by_txn.len() >= MARKERS_MAX {
            // Ids begin with their birth: the oldest goes.
            if let Some((_, forgotten)) = self.by_txn.pop_first() {
                self.low = self.low.max(forgotten);
            }
        }
        let min_commit_ts = self.by_txn.entry(txn).or_default();
        *min_commit_ts = to.max(*min_commit_ts);
    }

    /// Nothing commits at or below.
    pub(crate) fn raise_low_water(&mut self, to: Timestamp) {
        self.low = self.low.max(to);
    }

    /// The transaction has ended.
    pub(crate) fn remove(&mut self, txn: TxnId) {
        self.by_txn.remove(&txn);
    }
}
