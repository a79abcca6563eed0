//! Cleans up the locks of transactions whose coordinator has died.
//!
//! A request that is blocked by a lock pushes its transaction. This module covers the locks that block no request: the
//! leader scans its range page by page and pushes the owners of old locks. The transaction's record decides the
//! outcome, as for any push. A range with replicated locks does not sleep, so the scan always finishes.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_storage::engine::{EngineError, Reader};
use flotilla_storage::locks;
use flotilla_types::{Key, KeySpan, Priority, PushKind, PushTxn, RangeId, Timestamp, TxnId, TxnMeta};

use super::txn_state::TxnState;
use crate::event::Effect;
use crate::raft::Ctx;
use crate::replica::core::ReplicaCore;

const PAGE_INTERVAL: Duration = Duration::from_secs(5);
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
    /// When the oldest lock was acquired, or `None` if there are no locks.
    pub oldest: Option<Timestamp>,
}

impl LockStats {
    /// Returns the summary of both sets of locks.
    pub(crate) fn merge(self, other: Self) -> Self {
        Self { count: self.count + other.count, oldest: self.oldest.into_iter().chain(other.oldest).min() }
    }
}

/// The leader's repeated scan of the locks in its range.
#[derive(Debug, Default)]
pub(super) struct AbandonedLocks {
    run_at: Duration,
    /// The key at which the current pass continues, or `None` between passes.
    resume_key: Option<Key>,
    current_pass: LockStats,
    last_pass: LockStats,
}

impl AbandonedLocks {
    /// Returns the locks found by the last complete pass.
    pub(super) const fn stats(&self) -> LockStats {
        self.last_pass
    }

    /// Returns when `run` is due, or `None` if the range has no locks.
    pub(super) fn next_wake(&self, core: &ReplicaCore, txns: &TxnState) -> Option<Duration> {
        (!core.has_no_replicated_locks() || !txns.unreplicated.is_empty()).then_some(self.run_at)
    }

    /// Scans one page of locks and pushes the owners of the old ones. Does nothing before `next_wake`.
    pub(super) fn run(
        &mut self,
        core: &mut ReplicaCore,
        txns: &TxnState,
        ctx: &Ctx<'_>,
        engine: &dyn Reader,
        effects: &mut Vec<Effect>,
    ) {
        if self.next_wake(core, txns).is_none_or(|at| ctx.mono < at) {
            return;
        }
        self.run_at = ctx.mono + PAGE_INTERVAL;
        match self.scan_page(core, ctx.now, engine) {
            Ok(replicated) => {
                let unreplicated = txns.unreplicated.acquired_before(ctx.now.minus(ABANDONED_AFTER), PAGE_LOCKS);
                for (txn, keys) in replicated.into_values().chain(unreplicated.into_values()) {
                    push_abandoned(core.range(), txn, keys, effects);
                }
            }
            Err(error) => tracing::warn!(range = %core.range(), %error, "could not scan locks"),
        }
    }

    /// Returns the keys of the old locks in the next page, by transaction.
    fn scan_page(
        &mut self,
        core: &mut ReplicaCore,
        now: Timestamp,
        engine: &dyn Reader,
    ) -> Result<BTreeMap<TxnId, (TxnMeta, Vec<Key>)>, EngineError> {
        // A split may have moved the resume key out of the range.
        let resume_key = self.resume_key.take().filter(|key| core.span().contains(key));
        let is_first_page = resume_key.is_none();
        let span =
            KeySpan { start: resume_key.unwrap_or_else(|| core.span().start.clone()), end: core.span().end.clone() };
        let mut old: BTreeMap<TxnId, (TxnMeta, Vec<Key>)> = BTreeMap::new();
        let mut page = LockStats::default();
        self.resume_key = locks::each(engine, &span, |key, lock| {
            page = page.merge(LockStats { count: 1, oldest: Some(lock.acquired_at) });
            if now.since(lock.acquired_at) > ABANDONED_AFTER {
                old.entry(lock.txn.id).or_insert_with(|| (lock.txn, Vec::new())).1.push(key);
            }
            page.count < PAGE_LOCKS as u64
        })?;
        self.current_pass = if is_first_page { page } else { self.current_pass.merge(page) };
        if self.resume_key.is_none() {
            self.last_pass = self.current_pass;
        }
        if is_first_page && page.count == 0 {
            core.mark_no_replicated_locks();
        }
        Ok(old)
    }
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
        victim: false,
    };
    effects.push(Effect::Count("flotilla_txn_abandoned_total", 1));
    effects.push(Effect::Push { range, number: UNAWAITED_PUSH, keys, push: Box::new(push) });
}
