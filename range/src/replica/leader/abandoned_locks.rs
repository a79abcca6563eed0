//! Cleans up the locks of transactions whose coordinator has died.
//!
//! A request that is blocked by a lock pushes its transaction. This module covers the locks that block no request: the
//! leader scans its range page by page, in the read pool, and pushes the owners of old locks. The transaction's record
//! decides the outcome, as for any push. A range with replicated locks does not sleep, so the scan always finishes.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_storage::engine::{EngineError, Reader};
use flotilla_storage::locks;
use flotilla_storage::mvcc::SCAN_BUDGET_BYTES;
use flotilla_types::{Key, KeySpan, Priority, PushKind, PushTxn, RangeId, Timestamp, TxnId, TxnMeta};

use super::gc::holds_back_gc;
use super::txn_state::TxnState;
use crate::event::{Effect, ReadHandle, ReadTask};
use crate::raft::Ctx;
use crate::replica::apply::TxnChanges;
use crate::replica::core::ReplicaCore;

/// The pauses before the first page of a pass, and before each further one unless one transaction has filled the last.
const PASS_INTERVAL: Duration = Duration::from_secs(5);
const PAGE_INTERVAL: Duration = Duration::from_secs(1);
const PAGE_LOCKS: usize = 256;
/// Locks and transaction heartbeats older than this are suspected of being abandoned.
pub(super) const ABANDONED_AFTER: Duration = Duration::from_secs(10);
/// The id of a push whose result no request waits for. Lock waiters never use this id.
const UNAWAITED_PUSH: u64 = 0;

/// A summary of the replicated locks in one or more ranges.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LockStats {
    /// Number of locks.
    pub count: u64,
    /// When the oldest lock that holds back garbage collection was acquired, or `None` if there is none.
    pub oldest: Option<Timestamp>,
}

impl LockStats {
    /// Returns the summary of both sets of locks.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self { count: self.count + other.count, oldest: self.oldest.into_iter().chain(other.oldest).min() }
    }
}

/// The findings of one page of the scan.
#[derive(Default)]
struct Page {
    /// The keys of the old locks, by transaction.
    old: BTreeMap<TxnId, (TxnMeta, Vec<Key>)>,
    stats: LockStats,
    resume_key: Option<Key>,
}

/// The leader's repeated scan of the locks in its range.
#[derive(Debug, Default)]
pub(super) struct AbandonedLocks {
    run_at: Duration,
    /// The key at which the current pass continues, or `None` between passes.
    resume_key: Option<Key>,
    /// The page that the read pool is scanning.
    page: Option<ReadHandle<Result<Page, EngineError>>>,
    /// Whether a lock was written since the engine snapshot of that page was taken.
    lock_written: bool,
    current_pass: LockStats,
    last_pass: LockStats,
}

impl AbandonedLocks {
    /// Returns the locks found by the last complete pass, or by the current one if it has found more. A pass over the
    /// locks of a large transaction takes longer than the transaction.
    pub(super) const fn stats(&self) -> LockStats {
        if self.current_pass.count > self.last_pass.count { self.current_pass } else { self.last_pass }
    }

    /// Returns when `run` is due, or `None` if the range has no locks.
    pub(super) fn next_wake(&self, core: &ReplicaCore, txns: &TxnState) -> Option<Duration> {
        (!core.has_no_replicated_locks() || !txns.unreplicated.is_empty()).then_some(self.run_at)
    }

    pub(super) const fn on_txns_applied(&mut self, changes: &TxnChanges) {
        self.lock_written |= changes.wrote_lock;
    }

    /// Pushes the owners of the old locks in a page that has been scanned, and starts the next page if it is due.
    pub(super) fn run(&mut self, core: &mut ReplicaCore, txns: &TxnState, ctx: &Ctx<'_>, effects: &mut Vec<Effect>) {
        match ReadHandle::take_from(&mut self.page) {
            Some(Ok(Ok(page))) => self.finish_page(core, page, ctx.mono, effects),
            Some(Ok(Err(error))) => return core.health.fail_maintenance(error.to_string()),
            // A page that the pool has rejected is repeated after the interval.
            Some(Err(_)) | None => {}
        }
        if self.next_wake(core, txns).is_none_or(|at| ctx.mono < at) {
            return;
        }
        self.run_at = ctx.mono + PASS_INTERVAL;
        for (txn, keys) in txns.unreplicated.acquired_before(ctx.now.minus(ABANDONED_AFTER), PAGE_LOCKS).into_values() {
            push_abandoned(core.range(), txn, keys, effects);
        }
        if self.page.is_none() {
            // A split may have moved the resume key out of the range.
            self.resume_key.take_if(|key| !core.span().contains(key));
            let start = self.resume_key.clone().unwrap_or_else(|| core.span().start.clone());
            let (span, now) = (KeySpan { start, end: core.span().end.clone() }, ctx.now);
            let (task, page) = ReadTask::background(core.range(), move |snapshot| scan_page(snapshot, &span, now));
            (self.page, self.lock_written) = (Some(page), false);
            effects.push(Effect::Read(task));
        }
    }

    fn finish_page(&mut self, core: &mut ReplicaCore, page: Page, mono: Duration, effects: &mut Vec<Effect>) {
        let is_first_page = std::mem::replace(&mut self.resume_key, page.resume_key).is_none();
        self.current_pass = if is_first_page { page.stats } else { self.current_pass.merge(page.stats) };
        // The next page would probably repeat this push, in each of the hundreds of ranges of a large transaction. If
        // that has ended, one push is enough to have all its locks resolved.
        let is_one_txn = page.old.values().any(|(_, keys)| keys.len() > PAGE_LOCKS / 2);
        if self.resume_key.is_none() {
            self.last_pass = self.current_pass;
        } else if !is_one_txn {
            self.run_at = self.run_at.min(mono + PAGE_INTERVAL);
        }
        // If a lock was written after the engine snapshot, marking the range would make requests miss that lock.
        if is_first_page && page.stats.count == 0 && !self.lock_written {
            core.mark_no_replicated_locks();
        }
        for (txn, keys) in page.old.into_values() {
            push_abandoned(core.range(), txn, keys, effects);
        }
    }
}

/// Reads the first page of the locks in `span`.
fn scan_page(reader: &dyn Reader, span: &KeySpan, now: Timestamp) -> Result<Page, EngineError> {
    let mut page = Page::default();
    page.resume_key = locks::walk(reader, span, false, SCAN_BUDGET_BYTES, |key, lock| {
        page.stats = page.stats.merge(LockStats { count: 1, oldest: holds_back_gc(lock).then_some(lock.acquired_at) });
        if now.since(lock.acquired_at) > ABANDONED_AFTER {
            page.old.entry(lock.txn.id).or_insert_with(|| (lock.txn.clone(), Vec::new())).1.push(key.detached());
        }
        page.stats.count < PAGE_LOCKS as u64
    })?;
    Ok(page)
}

/// Pushes a transaction that looks abandoned. If it has ended or its heartbeat has expired, its locks on `keys` are
/// resolved.
pub(super) fn push_abandoned(range: RangeId, pushee: TxnMeta, keys: Vec<Key>, effects: &mut Vec<Effect>) {
    let push = PushTxn {
        pushee,
        kind: PushKind::End,
        pusher: None,
        priority: Priority::Low,
        lock_acquired_at: Timestamp::ZERO,
        force: false,
    };
    effects.push(Effect::Count("flotilla_txn_abandoned_total", 1));
    effects.push(Effect::Push { range, number: UNAWAITED_PUSH, keys, push: Box::new(push) });
}
