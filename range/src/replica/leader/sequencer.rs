//! Orders the requests of a range before they are evaluated.
//!
//! A request declares the spans that it reads and writes, and is evaluated only when it holds latches on all of them.
//! The sequencer owns every request that has not been proposed yet, including those that have released their latches to
//! wait in [`LockWaits`], in [`ReadWaits`] or for the read pool, and the writes that wait for read lease holders.
//!
//! A non-transactional write shares the latch of the last write of its keys, if that one needs the same latches and has
//! not been evaluated yet. They form a *write group* (see `write_group`). The new write may thereby overtake reads and
//! other waiters, which is linearizable because none of them has received a response. It cannot starve them: they would
//! wait for that latch anyway, and a group accepts no further writes once its evaluation has begun.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use flotilla_types::{
    Command, Command as RangeCommand, EndTxn, Key, KeySpan, Outcome, QueryTxn, RecordOp, ResolveTarget, RestoreOp,
    TxnMeta, TxnOp, Write,
};
use smallvec::SmallVec;

use super::grants::Grantor;
use super::lock_waits::LockWaits;
use super::pool_tasks::{PoolResult, Prefetched};
use super::read_waits::ReadWaits;
use crate::concurrency::latches::{Access, LatchId, Latches};
use crate::eval::txn::lock_view::AbortedTxns;
use crate::event::{PoolFull, PooledReads, ReadHandle};
use crate::replica::request::PendingRequest;

/// The requests that share a latch, in arrival order. Boxed because they move between the queues.
pub(super) type Requests = SmallVec<Box<PendingRequest>, 2>;

/// Identifies a request by its latch, and by a number that orders the requests of that latch.
type Slot = (LatchId, u64);

/// A request that holds or waits for latches.
struct Latched {
    /// Boxed because a `BTreeMap` node allocates space for eleven values.
    pending: Box<PendingRequest>,
    /// Whether further writes may share the latch.
    is_open: bool,
}

/// The latches of a range and all requests that wait to be evaluated.
#[derive(Default)]
pub(super) struct Sequencer {
    latches: Latches,
    latched: BTreeMap<Slot, Latched>,
    last_number: u64,
    /// The deadlines of exactly the requests in `latched`.
    deadlines: BTreeSet<(Duration, Slot)>,
    /// The latches that were granted, in evaluation order. All requests of such a latch may have expired since.
    granted: VecDeque<LatchId>,
    /// The latches whose remaining requests wait for the next `release`.
    deferred: BTreeSet<LatchId>,
    /// The latches whose requests wait until the read pool has loaded their data into the caches.
    prefetches: BTreeMap<LatchId, ReadHandle<Prefetched>>,
    /// The outcomes of finished prefetches, whose latches are in `granted`.
    prefetched: BTreeMap<LatchId, Result<Prefetched, PoolFull>>,
    /// The granted latches whose requests wait for the shard's next round (see `raftstore::rounds`).
    held: Vec<LatchId>,
    has_new_waiter: bool,
    pub(super) lock_waits: LockWaits,
    pub(super) read_waits: ReadWaits,
    /// Reads that the read pool is evaluating. They hold no latches.
    pub(super) pooled: PooledReads<PendingRequest, PoolResult>,
    /// Present while the range has read leases. The writes that wait there hold no latches.
    pub(super) grants: Option<Box<Grantor>>,
}

impl Sequencer {
    /// Requests latches on `spans`. `is_held` applies only if the request gets them immediately.
    pub(super) fn enqueue(&mut self, spans: Vec<(KeySpan, Access)>, pending: PendingRequest, is_held: bool) {
        let is_open = can_share_latch(&pending.request.command);
        let last_writer = if is_open { self.latches.last_writer_with(&spans) } else { None };
        let shared = last_writer.filter(|latch| self.first_of(*latch).is_some_and(|(_, first)| first.is_open));
        let (latch, granted) = shared.map_or_else(|| self.latches.acquire(spans), |latch| (latch, false));
        self.lock_waits.on_latch_requested(latch, &pending);
        self.insert(latch, Latched { pending: Box::new(pending), is_open });
        if !granted {
            self.has_new_waiter |= shared.is_none();
        } else if is_held {
            self.held.push(latch);
        } else {
            self.granted.push_back(latch);
        }
    }

    fn insert(&mut self, latch: LatchId, request: Latched) {
        self.last_number += 1;
        let slot = (latch, self.last_number);
        self.deadlines.insert((request.pending.deadline, slot));
        self.latched.insert(slot, request);
        assert_eq!(self.latched.len(), self.deadlines.len(), "each latched request must have exactly one deadline");
    }

    fn first_of(&self, latch: LatchId) -> Option<(&Slot, &Latched)> {
        self.latched.range((latch, 0)..).next().filter(|((other, _), _)| *other == latch)
    }

    pub(super) fn granted_len(&self) -> usize {
        self.granted.len()
    }

    /// Removes the requests to evaluate next: a write group, or a single request. Their latch stays held until
    /// `release`. Returns `None` if they have all expired in the meantime.
    pub(super) fn pop_granted(&mut self) -> Option<(LatchId, Requests)> {
        let latch = self.granted.pop_front()?;
        let mut requests = Requests::new();
        while let Some((&slot, _)) = self.first_of(latch)
            && let Some(Latched { pending, .. }) = self.latched.remove(&slot)
        {
            self.deadlines.remove(&(pending.deadline, slot));
            requests.push(pending);
        }
        let caller = requests.first()?.caller;
        assert!(self.latches.is_granted(latch), "{caller:?} is evaluated without holding {latch:?}");
        assert!(!self.deferred.contains(&latch), "{caller:?} is evaluated while a command of {latch:?} is unapplied");
        Some((latch, requests))
    }

    pub(super) const fn latches(&self) -> &Latches {
        &self.latches
    }

    /// Takes back requests that `pop_granted` returned. They keep their latch, and the next `release` grants it to them
    /// again.
    pub(super) fn defer(&mut self, latch: LatchId, requests: Requests) {
        for pending in requests {
            self.deferred.insert(latch);
            self.insert(latch, Latched { pending, is_open: false });
        }
    }

    /// Takes back requests that `pop_granted` returned. They are evaluated after the others that hold their latches.
    pub(super) fn postpone(&mut self, latch: LatchId, requests: Requests) {
        requests.into_iter().for_each(|pending| self.insert(latch, Latched { pending, is_open: false }));
        self.granted.push_back(latch);
    }

    /// Takes back requests that `pop_granted` returned. They keep their latch until `prefetch` has finished.
    pub(super) fn wait_for_prefetch(&mut self, latch: LatchId, requests: Requests, prefetch: ReadHandle<Prefetched>) {
        self.prefetches.insert(latch, prefetch);
        for mut pending in requests {
            pending.pool.was_prefetched = true;
            self.insert(latch, Latched { pending, is_open: false });
        }
    }

    /// Grants `latch` to its requests again if their prefetch has finished. It does so only once, because an event from
    /// an earlier term may name the same latch.
    pub(super) fn on_prefetched(&mut self, latch: LatchId) {
        if let Some(outcome) = self.prefetches.get(&latch).and_then(ReadHandle::take) {
            self.prefetches.remove(&latch);
            self.prefetched.insert(latch, outcome);
            self.granted.push_back(latch);
        }
    }

    /// Removes and returns the outcome of the prefetch that the requests of `latch` have waited for, if any.
    pub(super) fn take_prefetch(&mut self, latch: LatchId) -> Option<Result<Prefetched, PoolFull>> {
        self.prefetched.remove(&latch)
    }

    /// Grants a latch to its deferred requests, or releases it if it has no requests left. Each command of a write
    /// group calls this, and only the first call has an effect.
    pub(super) fn release(&mut self, latch: LatchId) {
        let was_deferred = self.deferred.remove(&latch);
        if self.first_of(latch).is_none() {
            self.prefetches.remove(&latch);
            self.prefetched.remove(&latch);
            self.lock_waits.on_latch_released(latch);
            self.granted.extend(self.latches.release(latch));
        } else if was_deferred {
            self.granted.push_back(latch);
        }
    }

    /// Releases the latch of a request that leaves without being evaluated, unless a proposed command or another
    /// request needs it.
    fn abandon(&mut self, latch: LatchId) {
        if !self.deferred.contains(&latch) {
            self.release(latch);
        }
    }

    /// Returns whether a request has had to wait for a latch since the last call.
    pub(super) fn take_has_new_waiter(&mut self) -> bool {
        std::mem::take(&mut self.has_new_waiter)
    }

    pub(super) const fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    /// Makes the held requests the next ones to be evaluated, and returns their number.
    pub(super) fn release_held(&mut self) -> usize {
        let count = self.held.len();
        while let Some(latch) = self.held.pop() {
            self.granted.push_front(latch);
        }
        count
    }

    /// Removes and returns the latched and pooled requests whose deadline has passed.
    pub(super) fn poll(&mut self, mono: Duration) -> Vec<PendingRequest> {
        let mut expired = Vec::new();
        while let Some(&(deadline, slot)) = self.deadlines.first()
            && deadline <= mono
        {
            self.deadlines.pop_first();
            expired.extend(self.latched.remove(&slot).map(|request| *request.pending));
            self.abandon(slot.0);
        }
        expired.extend(std::iter::from_fn(|| self.pooled.pop_expired(mono)));
        expired
    }

    /// Removes all requests. The latches of proposed commands stay held.
    pub(super) fn take_all(&mut self) -> Vec<PendingRequest> {
        let mut requests = Vec::new();
        for ((latch, _), request) in std::mem::take(&mut self.latched) {
            self.abandon(latch);
            requests.push(*request.pending);
        }
        self.deadlines.clear();
        self.granted.clear();
        self.held.clear();
        requests.extend(self.pooled.take_all());
        requests.extend(self.read_waits.take_all());
        requests.extend(self.lock_waits.take_all());
        requests.extend(self.grants.iter_mut().flat_map(|grants| grants.take_all()));
        requests
    }

    /// Returns the number of its requests that count against the range's queue limit. Lock waiters have a limit of
    /// their own, because they must not keep out the requests that release their locks.
    pub(super) fn queued(&self) -> usize {
        self.latched.len() + self.read_waits.len() + self.pooled.len() + self.awaiting_holders()
    }

    fn awaiting_holders(&self) -> usize {
        self.grants.as_ref().map_or(0, |grants| grants.len())
    }

    /// Releases the memory of the empty queues.
    pub(super) fn shrink(&mut self) {
        *self = Self { grants: self.grants.take(), ..Self::default() };
        self.grants.iter_mut().for_each(|grants| grants.shrink());
    }

    /// Revokes all read leases, and returns whether they have ended. See [`Grantor::revoke_all`].
    pub(super) fn revoke_read_leases(&mut self, mono: Duration) -> bool {
        self.grants.as_mut().is_none_or(|grants| grants.revoke_all(mono))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queued() == 0 && self.read_waits.is_empty() && self.lock_waits.is_empty()
    }

    /// Returns whether all requests, if any, are non-transactional reads that wait for nothing but their evaluation.
    pub(super) fn has_only_reads(&self) -> bool {
        let is_read = |command: &Command| matches!(command, Command::Read { .. });
        self.latched.values().all(|latched| is_read(&latched.pending.request.command))
            && self.pooled.requests().all(|pending| is_read(&pending.request.command))
            && self.read_waits.is_empty()
            && self.lock_waits.is_empty()
            && self.awaiting_holders() == 0
    }

    pub(super) fn has_work(&self) -> bool {
        !self.granted.is_empty() || self.lock_waits.has_work() || self.grants.as_ref().is_some_and(|it| it.has_work())
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        let deadline = self.deadlines.first().map(|(at, _)| *at);
        let waits = [deadline, self.read_waits.next_wake(), self.lock_waits.next_wake(), self.pooled.next_wake()];
        let grants = self.grants.as_ref().and_then(|grants| grants.next_wake());
        waits.into_iter().chain([grants]).flatten().min()
    }
}

/// Returns whether `command` can be part of a write group. That needs a write that reads and writes only the newest
/// versions of the keys that it names.
const fn can_share_latch(command: &RangeCommand) -> bool {
    use Write::{Batch, CompareAndSwap, ConditionalTxn, Delete, Increment, Put, Sequence};
    matches!(
        command,
        RangeCommand::Write {
            write: Put { .. }
                | Delete { .. }
                | CompareAndSwap { .. }
                | Increment(_)
                | Sequence { .. }
                | Batch { .. }
                | ConditionalTxn(_),
            ..
        }
    )
}

/// Transaction and dedup records are latched under this prefix followed by their id, which sorts above all real keys.
const RECORD_PREFIX: u8 = 0xff;

fn write_latch(key: &Key) -> (KeySpan, Access) {
    (KeySpan::point(key.clone()), Access::Write)
}

fn write_latches<'a>(keys: impl Iterator<Item = &'a Key> + Clone) -> impl Iterator<Item = (KeySpan, Access)> {
    KeySpan::points(keys).into_iter().map(|span| (span, Access::Write))
}

fn record_latch(id: [u8; 16]) -> (KeySpan, Access) {
    write_latch(&Key::new([&[RECORD_PREFIX][..], &id].concat()))
}

/// Returns the latches on a transaction's record and, for a one-shot transaction, on its request's dedup record.
fn record_latches(meta: &TxnMeta) -> impl Iterator<Item = (KeySpan, Access)> {
    [meta.id.0].into_iter().chain(meta.is_one_shot().then_some(meta.commit_id.0)).map(record_latch)
}

/// Returns the latches of a split. They cover the right-hand side and all transaction and dedup records, since any
/// record may move there.
pub(super) fn split_spans(right: KeySpan) -> Vec<(KeySpan, Access)> {
    let records = KeySpan { start: Key::new(vec![RECORD_PREFIX]), end: Key::new(vec![RECORD_PREFIX; 18]) };
    vec![(right, Access::Write), (records, Access::Write)]
}

/// Returns whether `op` only registers a wait. Its sender asks only whether the transaction has ended, which is final.
const fn registers_wait(op: &RecordOp) -> bool {
    matches!(op, RecordOp::Query(QueryTxn { abort_if_open: false, waits_for: Some(_), .. }))
}

/// Returns a latch that conflicts only with a split.
fn split_latch() -> (KeySpan, Access) {
    (KeySpan::point(Key::new(vec![RECORD_PREFIX])), Access::Read)
}

/// Returns the latches that a request needs. `span` covers all of its keys.
pub(super) fn latch_spans(pending: &PendingRequest, span: KeySpan, aborted: &AbortedTxns) -> Vec<(KeySpan, Access)> {
    let command = &pending.request.command;
    let access = |writes| if writes { Access::Write } else { Access::Read };
    match command {
        RangeCommand::Read { .. } | RangeCommand::Admin(_) | RangeCommand::Feed(_) => vec![(span, Access::Read)],
        RangeCommand::Write { write: Write::Batch { ops }, .. } => ops.iter().map(|op| write_latch(op.key())).collect(),
        RangeCommand::Write { write: Write::ConditionalTxn(txn), .. } => {
            txn.accessed_keys().into_iter().map(|(key, writes)| (KeySpan::point(key.clone()), access(writes))).collect()
        }
        // No write or split may be in flight between the evaluation of a phase change and its application.
        RangeCommand::Restore { op: RestoreOp::SetPhase { .. }, .. } => vec![(KeySpan::ALL, Access::Write)],
        RangeCommand::Write { .. } | RangeCommand::Restore { .. } | RangeCommand::Bulk(_) => {
            vec![(span, Access::Write)]
        }
        RangeCommand::Txn { header, op: TxnOp::Commit(commit) } => {
            let reads = commit.read_spans().iter().map(|span| (span.clone(), Access::Read));
            commit.keys().map(write_latch).chain(reads).chain(record_latches(&header.meta)).collect()
        }
        RangeCommand::Txn { header, op } if header.staging.is_some() => {
            let written = op.batch_spans().unwrap_or_else(|| vec![op.span()]);
            written.into_iter().map(|span| (span, Access::Write)).chain(record_latches(&header.meta)).collect()
        }
        RangeCommand::Txn { op: TxnOp::Locks { keys, .. }, .. } => write_latches(keys.iter()).collect(),
        RangeCommand::Txn { op, .. } => match op.batch_spans() {
            Some(spans) => spans.into_iter().map(|span| (span, access(op.locks()))).collect(),
            None => vec![(span, access(op.locks()))],
        },
        // A wait is registered in memory, so it waits only for a split. The record's latch may be held for two rounds
        // of consensus by the write that stages it, which would delay the waiter's push.
        RangeCommand::Record(op) if registers_wait(op) => vec![split_latch()],
        RangeCommand::Record(op) => {
            let mut spans: Vec<_> = op.metas().iter().flat_map(record_latches).collect();
            if let RecordOp::End(EndTxn { local, .. }) = &**op {
                spans.extend(local.iter().map(write_latch));
            }
            spans
        }
        RangeCommand::Resolve(resolve) => match &resolve.target {
            ResolveTarget::Keys(keys) => write_latches(keys.iter()).collect(),
            ResolveTarget::Span(_) => match &pending.pool.found {
                Some(found) => write_latches(found.locks.iter().map(|(key, _)| key)).chain([split_latch()]).collect(),
                // An aborted transaction may have writes in flight, which the search must find. The range rejects its
                // later ones, so only the first request has to wait.
                None if resolve.outcome == Outcome::Aborted && !aborted.contains(resolve.meta.id) => {
                    vec![(span, Access::Read)]
                }
                None => vec![split_latch()],
            },
        },
    }
}
