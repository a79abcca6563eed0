//! Transactions at a replica: evaluates what is granted, lets wait what meets a lock, and follows what was applied.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::locks;
use flotilla_storage::mvcc::ReadWindow;
use flotilla_types::{
    Command as RangeCommand, ConditionalTxn, EndTxn, Isolation, Key, KeySpan, LockRecord, LockedBy, Outcome,
    PushResult, PushTxn, QueryTxn, RangeError, RangeReply, RecordOp, Reply, Resolve, ResolveTarget, Timestamp,
    TxnHeader, TxnId, TxnOp, TxnOpResult, TxnRejection, Wait,
};

use super::gc::Hiding;
use super::lock_waits::Released;
use super::{OPEN_MAX, PendingRequest, RETRY_AFTER, Replica};
use crate::codec::command::{Command, Versions};
use crate::codec::edit::Edit;
use crate::concurrency::latches::Access;
use crate::eval::txn::lock_view::{AbortedTxns, LockView, UnreplicatedLocks};
use crate::eval::txn::ops::Evaluation;
use crate::eval::txn::record::{Decision, MinCommitTs, RecordContext};
use crate::eval::txn::{deadlock, resolve};
use crate::eval::{EvalError, Evaluated, check_issue_time};
use crate::event::Effect;
use crate::raft::{Ctx, Role};
use crate::replica::apply::TxnEffects;
use crate::util::lazy_box::ConstDefault;

/// How often an operation that may move its snapshot is redone at once.
const FORWARDED_MAX: u32 = 4;
/// How often it is looked whether a range has lost its last lock.
const PROBE_EVERY: Duration = Duration::from_secs(5);

/// What a leader remembers of transactions. All of it may be lost with the lease.
#[derive(Debug)]
pub(super) struct Transactions {
    pub(super) min_commit_ts: MinCommitTs,
    pub(super) waiting: deadlock::WaitGraph,
    /// They may not have heard of it, and would not see what they wrote.
    aborted: AbortedTxns,
    /// When the last look found no lock in the range, and none was laid since.
    pub(super) unlocked: bool,
    probe_at: Duration,
    /// Locks that are not in the state.
    pub(super) unreplicated: UnreplicatedLocks,
}

impl ConstDefault for Transactions {
    const NEW: Self = Self {
        min_commit_ts: MinCommitTs::NONE,
        waiting: deadlock::WaitGraph::NONE,
        aborted: AbortedTxns::NONE,
        unlocked: false,
        probe_at: Duration::ZERO,
        unreplicated: UnreplicatedLocks::NONE,
    };
    const NEW_REF: &'static Self = &Self::NEW;
}

impl Transactions {
    /// All locks; `replicated`: whether there may be any in the state.
    pub(super) fn locked<'a>(&'a self, reader: &'a dyn Reader, replicated: bool) -> LockView<'a> {
        LockView { reader, replicated, unreplicated: &self.unreplicated, aborted: &self.aborted }
    }
}

/// Latched beside the keys, above all of them: the record of a transaction, or of an intention.
fn record_latch(id: [u8; 16]) -> KeySpan {
    KeySpan::point(Key::new([&[0xff][..], &id].concat()))
}

/// All records of a range.
pub(super) fn all_records() -> KeySpan {
    KeySpan { start: Key::new(vec![0xff]), end: Key::new(vec![0xff; 18]) }
}

/// Whether a request is answered as soon as it is proposed.
pub(super) fn is_pipelined(command: &RangeCommand) -> bool {
    matches!(command, RangeCommand::Txn { header, op: TxnOp::Write { .. } } if header.pipelined)
}

/// What a request of a transaction latches.
pub(super) fn latches(command: &RangeCommand, span: KeySpan) -> Vec<(KeySpan, Access)> {
    match command {
        RangeCommand::Txn { op, .. } => {
            if let TxnOp::Batch { writes } = op {
                return writes.iter().map(|(key, _)| (KeySpan::point(key.clone()), Access::Write)).collect();
            }
            vec![(span, if op.locks() { Access::Write } else { Access::Read })]
        }
        RangeCommand::Record(op) => {
            let meta = op.meta();
            let mut spans = vec![(record_latch(meta.id.0), Access::Write)];
            if meta.is_one_shot() {
                spans.push((record_latch(meta.commit_id.0), Access::Write));
            }
            if let RecordOp::End(EndTxn { local, unverified_writes: proofs, .. }) = &**op {
                let proofs = proofs.iter().map(|claim| &claim.key).filter(|key| !local.contains(key));
                spans.extend(local.iter().chain(proofs).map(|key| (KeySpan::point(key.clone()), Access::Write)));
            }
            spans
        }
        RangeCommand::Resolve(resolve) => match &resolve.target {
            ResolveTarget::Keys(keys) => keys.iter().map(|key| (KeySpan::point(key.clone()), Access::Write)).collect(),
            // The locks themselves keep everybody but readers away, and those meet the locks.
            ResolveTarget::Span(_) => vec![(span, Access::Read)],
        },
        RangeCommand::Read { .. } | RangeCommand::Write { .. } | RangeCommand::Admin(_) => Vec::new(),
    }
}

impl Replica {
    /// Whether there may be a lock in the range. Most ranges have none, most of the time.
    pub(super) fn may_be_locked(&mut self, ctx: &Ctx<'_>, engine: &dyn Reader) -> Result<bool, EvalError> {
        let txns = &mut *self.transactions;
        if !txns.unlocked && ctx.mono >= txns.probe_at {
            txns.probe_at = ctx.mono + PROBE_EVERY;
            txns.unlocked = !locks::any(engine, &self.state.descriptor.span)?;
        }
        Ok(!txns.unlocked)
    }

    /// The locks of the range.
    pub(super) fn locked<'a>(&'a mut self, ctx: &Ctx<'_>, reader: &'a dyn Reader) -> Result<LockView<'a>, EvalError> {
        let replicated = self.may_be_locked(ctx, reader)?;
        Ok(self.transactions.locked(reader, replicated))
    }

    /// A lock was granted that is not worth a round of consensus.
    pub(super) fn remember_lock(&mut self, (key, lock): (Key, LockRecord)) {
        self.transactions.unreplicated.insert(&key, lock);
    }

    /// An operation of a transaction.
    pub(super) fn evaluate_txn(
        &mut self,
        ctx: &Ctx<'_>,
        engine: &dyn Reader,
        open: &PendingRequest,
        header: &TxnHeader,
        op: &TxnOp,
    ) -> Result<Evaluated, EvalError> {
        let span = op.span();
        self.check_still_here(&span).map_err(EvalError::Rejected)?;
        if self.transactions.aborted.contains(header.meta.id) && !matches!(op, TxnOp::QueryIntent { .. }) {
            return Err(EvalError::Rejected(RangeError::Txn(TxnRejection::Aborted)));
        }
        let ahead = ctx.now.plus(self.group.max_offset()).max(self.state.lease.start);
        let (me, mut read) = (header.meta.id, header.read);
        if header.historical && header.can_forward && self.check_threshold(read).is_err() {
            // It takes what past there is: some that is not about to be collected in other ranges either.
            read = self.closing.floor();
        }
        let (oldest, latest) = match op {
            TxnOp::Refresh { from, to, .. } => (*from, *to),
            // Looks at no version.
            TxnOp::QueryIntent { at, .. } => (Timestamp::MAX, *at),
            _ => (read, read),
        };
        self.check_threshold(oldest).map_err(EvalError::Rejected)?;
        if op.locks() && header.meta.is_one_shot() {
            check_issue_time(header.meta.commit_id, header.write.min(ctx.now))?;
            self.check_known(header.meta.commit_id).map_err(EvalError::Rejected)?;
        }
        if latest > ahead {
            return Err(EvalError::Rejected(RangeError::FutureTimestamp { timestamp: latest }));
        }
        let floor = self.state.lease.start.max(self.read_floor(op, &span, me)).max(self.lock_floor(ctx));
        let floor = floor.max(self.closing.floor());
        let hiding = Hiding::new(engine);
        let replicated = self.may_be_locked(ctx, engine)?;
        for redone in 0.. {
            let window = match op {
                TxnOp::Refresh { to: at, .. } | TxnOp::QueryIntent { at, .. } => ReadWindow::exactly(*at),
                _ => ReadWindow { at: read, limit: header.limit.max(read) },
            };
            let tells = op.reads() || !header.is_serializable();
            if tells && !self.may_serve(ctx, window, open.proof) {
                return Ok(Evaluated::NeedsReadIndex(window));
            }
            let (now, pushed_txns) = (ctx.now, &open.story.pushed_txns);
            let locked = self.transactions.locked(&hiding, replicated);
            let evaluation = Evaluation { reader: &hiding, header, read, now, floor, pushed_txns, locks: locked };
            let result = evaluation.run(op);
            let newer = match &result {
                Err(EvalError::Rejected(
                    RangeError::Uncertain { existing, .. }
                    | RangeError::Txn(TxnRejection::WriteTooOld { existing, .. }),
                )) => Some(*existing),
                _ => None,
            };
            if let Some(newer) = newer.filter(|_| header.can_forward && redone < FORWARDED_MAX) {
                read = newer;
                continue;
            }
            if tells && !matches!(result, Ok(Evaluated::Blocked(_))) {
                // Entered before it is answered, and also if it fails: an error tells something too. A write that is missing
                // must not come any more, not even from its own transaction.
                let owner = if matches!(op, TxnOp::QueryIntent { .. }) { None } else { Some(me) };
                self.entered(&span, window.at, owner);
            }
            if let Ok(Evaluated::Propose(Command::Edit(edits), _)) = &result {
                self.note_laid(&hiding, edits, now);
            }
            return result;
        }
        Err(EvalError::Rejected(self.not_leaseholder()))
    }

    /// The operation's keys were read by others below.
    fn read_floor(&self, op: &TxnOp, span: &KeySpan, me: TxnId) -> Timestamp {
        let TxnOp::Batch { writes } = op else { return self.cache.floor(span, Some(me)) };
        let floors = writes.iter().map(|(key, _)| self.cache.floor(&KeySpan::point(key.clone()), Some(me)));
        floors.max().unwrap_or_default()
    }

    /// A request to a transaction's record.
    pub(super) fn evaluate_record(
        &mut self,
        ctx: &Ctx<'_>,
        engine: &dyn Reader,
        open: &PendingRequest,
        op: &RecordOp,
        effects: &mut Vec<Effect>,
    ) -> Result<Evaluated, EvalError> {
        self.check_still_here(&op.span()).map_err(EvalError::Rejected)?;
        let meta = op.meta();
        let rules = RecordContext {
            range: self.state.descriptor.range,
            now: ctx.now,
            floor_ms: self.state.thresholds.dedup_floor_ms,
            min_commit_ts: self.transactions.min_commit_ts.get(meta.id),
        };
        let evaluated = match rules.decide(engine, op)? {
            Decision::Evaluated(evaluated) => evaluated,
            Decision::Pass { min_commit_ts, up_to } => {
                let window = ReadWindow { at: min_commit_ts, limit: up_to.max(min_commit_ts) };
                if !self.may_serve(ctx, window, open.proof) {
                    return Ok(Evaluated::NeedsReadIndex(window));
                }
                self.transactions.min_commit_ts.raise(meta.id, min_commit_ts);
                self.max_served = self.max_served.max(min_commit_ts);
                told(ctx, PushResult::Passed)
            }
            Decision::Wait => {
                told(ctx, PushResult::Waiting { waits_for: self.transactions.waiting.waits_of(meta.id, ctx.mono) })
            }
        };
        Ok(match evaluated {
            Evaluated::Respond(RangeReply { timestamp, reply: Reply::Queried { status, .. } }) => {
                let lives = status.as_ref().is_some_and(|status| !status.has_ended());
                if let RecordOp::Query(QueryTxn { waits_for: Some(wait), .. }) = op
                    && lives
                {
                    self.transactions.waiting.insert(meta.id, wait, ctx.mono);
                }
                let on = if lives { self.transactions.waiting.waits_of(meta.id, ctx.mono) } else { Vec::new() };
                Evaluated::Respond(RangeReply { timestamp, reply: Reply::Queried { status, waits_for: on } })
            }
            Evaluated::Propose(Command::Edit(edits), reply) => {
                if let Reply::Ended(Outcome::Committed { at }) = reply.reply
                    && let Some(window) = self.keep_off(ctx, open, meta.isolation, at, &edits)
                {
                    return Ok(Evaluated::NeedsReadIndex(window));
                }
                if matches!(op, RecordOp::Push(PushTxn { victim: true, .. })) {
                    effects.push(Effect::Count("flotilla_txn_deadlocks_total", 1));
                }
                Evaluated::Propose(Command::Edit(edits), reply)
            }
            evaluated => evaluated,
        })
    }

    /// Clears locks.
    pub(super) fn evaluate_resolve(
        &mut self,
        ctx: &Ctx<'_>,
        engine: &dyn Reader,
        open: &PendingRequest,
        resolve: &Resolve,
    ) -> Result<Evaluated, EvalError> {
        if let Some(span) = resolve.span() {
            self.check_still_here(&span).map_err(EvalError::Rejected)?;
        }
        if resolve.outcome == Outcome::Aborted {
            self.transactions.aborted.insert(resolve.meta.id);
        }
        if !self.transactions.unreplicated.is_empty() {
            let released = match &resolve.target {
                ResolveTarget::Keys(keys) => keys.clone(),
                ResolveTarget::Span(span) => self.transactions.unreplicated.keys_of(resolve.meta.id, span),
            };
            self.forget_locks(resolve.meta.id, &released);
        }
        let evaluated = resolve::evaluate(engine, resolve, ctx.now)?;
        if let (Evaluated::Propose(Command::Edit(edits), _), Outcome::Committed { at }) = (&evaluated, resolve.outcome)
            && let Some(window) = self.keep_off(ctx, open, resolve.meta.isolation, at, edits)
        {
            return Ok(Evaluated::NeedsReadIndex(window));
        }
        if let (Evaluated::Respond(reply), Outcome::Committed { .. }) = (&evaluated, resolve.outcome)
            && !self.covers_present(ctx)
        {
            // Another may lead by now and hold such locks. Whoever is told that there are none has the record forgotten.
            return Ok(Evaluated::Propose(Command::Edit(Vec::new()), reply.clone()));
        }
        Ok(evaluated)
    }

    /// Locks of an ended transaction that are not in the state.
    fn forget_locks(&mut self, txn: TxnId, keys: &[Key]) {
        for key in keys {
            if self.transactions.unreplicated.release(txn, key)
                && let Some(waits) = self.lock_waits.allocated_mut()
            {
                waits.came_free(key);
            }
        }
    }

    /// A committed lock without a value goes: under the weak levels somebody relied on it up to the commit, so nobody may write
    /// below. That is a promise, and may need a proof first.
    fn keep_off(
        &mut self,
        ctx: &Ctx<'_>,
        open: &PendingRequest,
        isolation: Isolation,
        at: Timestamp,
        edits: &[Edit],
    ) -> Option<ReadWindow> {
        if isolation == Isolation::Serializable {
            return None;
        }
        let mut released: Vec<&Key> = edits
            .iter()
            .filter_map(|edit| if let Edit::Release { key, .. } = edit { Some(key) } else { None })
            .collect();
        released.retain(|key| {
            !edits.iter().any(|edit| matches!(edit, Edit::Version { key: written, .. } if written == *key))
        });
        if released.is_empty() {
            return None;
        }
        let window = ReadWindow::exactly(at);
        if !self.may_serve(ctx, window, open.proof) {
            return Some(window);
        }
        for key in released {
            self.entered(&KeySpan::point(key.clone()), at, None);
        }
        None
    }

    /// A transaction of one step also rests on keys that it does not write: nobody may write them below. That is a promise, and
    /// may need a proof first.
    pub(super) fn keep_off_read(
        &mut self,
        ctx: &Ctx<'_>,
        open: &PendingRequest,
        whole: &ConditionalTxn,
        written: &Versions,
    ) -> Option<ReadWindow> {
        let at = written.timestamp;
        let writes: BTreeSet<&Key> = written.changes.iter().map(|(key, _)| key).collect();
        let read: Vec<&Key> = whole.accessed_keys().into_keys().filter(|key| !writes.contains(key)).collect();
        if read.is_empty() {
            return None;
        }
        let window = ReadWindow::exactly(at);
        // What is proposed now proves leadership when it is applied: whoever leads later has taken in this clock, and begins above.
        if at > ctx.now && !self.may_serve(ctx, window, open.proof) {
            return Some(window);
        }
        for key in read {
            self.entered(&KeySpan::point(key.clone()), at, None);
        }
        None
    }

    /// The key for which a request has to stand in line behind others, although it may be free just now. Requests of several keys
    /// do not: they would wait for all of them at once.
    pub(super) fn stands_behind(&self, engine: &dyn Reader, open: &PendingRequest) -> Option<Key> {
        if !self.lock_waits.has_lines() {
            return None;
        }
        let KeySpan { start: key, end } = open.request.command.span()?;
        if end != key.next() || !self.lock_waits.is_behind(open, &key) {
            return None;
        }
        let RangeCommand::Txn { header, .. } = &open.request.command else { return Some(key) };
        // Those in line wait for who has it locked already.
        let locked = self.transactions.locked(engine, true);
        let own = locked.on_key(&key).is_ok_and(|locks| locks.iter().any(|lock| lock.txn.id == header.meta.id));
        (!own).then_some(key)
    }

    /// Whether a request may wait for locks.
    pub(super) fn check_lock_waits(&self, open: &PendingRequest) -> Result<(), RangeError> {
        if self.lock_waits.len() >= OPEN_MAX && !open.story.has_waited() {
            let queue = "the range's requests that wait for locks".into();
            return Err(RangeError::Overloaded { queue, retry_after: RETRY_AFTER });
        }
        Ok(())
    }

    /// A request met foreign locks.
    pub(super) fn wait_for_locks(
        &mut self,
        ctx: &Ctx<'_>,
        open: PendingRequest,
        blockers: Vec<crate::eval::Blocker>,
        effects: &mut Vec<Effect>,
    ) {
        if let Err(error) = self.check_lock_waits(&open) {
            return effects.push(Effect::Reply { caller: open.token, result: Err(error) });
        }
        effects.push(Effect::Count("flotilla_txn_lock_waits_total", 1));
        self.lock_waits.wait(open, blockers, ctx.mono);
    }

    /// What an applied entry did to transactions.
    pub(super) fn txns_applied(&mut self, ctx: &Ctx<'_>, txns: &TxnEffects, effects: &mut Vec<Effect>) {
        if let Some(transactions) = self.transactions.allocated_mut().filter(|_| txns.laid) {
            transactions.unlocked = false;
        }
        if self.group.role().role != Role::Leader {
            return;
        }
        if txns.recorded {
            self.forgetting.comes(FINISHED_BYTES);
        }
        for (key, txn) in &txns.released {
            self.transactions.unreplicated.release(*txn, key);
        }
        for txn in &txns.finished {
            let remembered = self.transactions.unreplicated.keys_of(*txn, &self.state.descriptor.span);
            self.forget_locks(*txn, &remembered);
            self.transactions.waiting.remove(*txn);
            self.transactions.min_commit_ts.remove(*txn);
            self.forgetting.comes(FINISHED_BYTES);
        }
        let waits = self.lock_waits.allocated_mut();
        let released = waits.map(|waits| waits.released(&txns.released, &self.transactions.aborted));
        for open in released.into_iter().flatten() {
            effects.push(waited(ctx, &open));
            self.again(ctx, open, effects);
        }
    }

    /// A push was answered, or given up.
    pub(crate) fn pushed(
        &mut self,
        ctx: &Ctx<'_>,
        number: u64,
        result: Option<&PushResult>,
        effects: &mut Vec<Effect>,
    ) {
        match self.lock_waits.pushed(number, result) {
            Some(Released::Again(open)) => {
                effects.push(waited(ctx, &open));
                self.again(ctx, open, effects);
            }
            Some(Released::Aborted(open)) => {
                effects.push(waited(ctx, &open));
                let result = Err(RangeError::Txn(TxnRejection::Aborted));
                effects.push(Effect::Reply { caller: open.token, result });
            }
            Some(Released::Unwilling(open, by)) => {
                effects.push(waited(ctx, &open));
                let result = unwilling(ctx, &open, by);
                effects.push(Effect::Reply { caller: open.token, result });
            }
            None => {}
        }
    }

    /// Looked at once a turn: who may try, whose time is over, and who pushes.
    pub(super) fn look_at_lock_waits(&mut self, ctx: &Ctx<'_>, effects: &mut Vec<Effect>) {
        let Some(waits) = self.lock_waits.allocated_mut() else { return };
        for open in waits.firsts() {
            effects.push(waited(ctx, &open));
            self.again(ctx, open, effects);
        }
        if self.lock_waits.is_empty() {
            return;
        }
        let range = self.state.descriptor.range;
        for (open, by) in self.lock_waits.late(ctx.mono) {
            effects.push(waited(ctx, &open));
            let late = RangeError::DeadlineExceeded { range };
            let error = by.map_or(late, |by| RangeError::Txn(TxnRejection::LockTimeout(by)));
            effects.push(Effect::Reply { caller: open.token, result: Err(error) });
        }
        for due in self.lock_waits.due(ctx.mono) {
            effects.push(Effect::Count("flotilla_txn_pushes_total", 1));
            effects.push(Effect::Push { range, number: due.number, keys: due.keys, push: Box::new(due.push) });
        }
    }

    /// All who wait for locks.
    pub(super) fn take_lock_waits(&mut self) -> Vec<PendingRequest> {
        self.lock_waits.allocated_mut().map(|waits| waits.take()).unwrap_or_default()
    }

    /// All who wait for locks start again: they may have to wait elsewhere.
    pub(super) fn disturb_lock_waits(&mut self, ctx: &Ctx<'_>, effects: &mut Vec<Effect>) {
        for open in self.take_lock_waits() {
            effects.push(waited(ctx, &open));
            self.again(ctx, open, effects);
        }
    }
}

/// About what a finished record weighs.
const FINISHED_BYTES: usize = 128;

/// It does not wait any longer for the locks that it met: one that meets others waits anew.
fn waited(ctx: &Ctx<'_>, open: &PendingRequest) -> Effect {
    Effect::Timing("flotilla_txn_lock_wait_seconds", open.story.waited(ctx.mono))
}

fn told(ctx: &Ctx<'_>, result: PushResult) -> Evaluated {
    Evaluated::Respond(RangeReply { timestamp: ctx.now, reply: Reply::Pushed(result) })
}

/// The answer to a request that does not wait: a key that is to be skipped counts as absent.
fn unwilling(ctx: &Ctx<'_>, open: &PendingRequest, by: LockedBy) -> Result<RangeReply, RangeError> {
    match &open.request.command {
        RangeCommand::Txn { header, op: TxnOp::Get { lock: Some(_), .. } } if header.wait == Wait::Skip => {
            let reply = Reply::Txn { result: TxnOpResult::Row(None), locked: None };
            Ok(RangeReply { timestamp: header.read.min(ctx.now), reply })
        }
        _ => Err(RangeError::Txn(TxnRejection::LockHeld(by))),
    }
}
