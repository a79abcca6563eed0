//! Conflict detection: finds the locks that block a request (docs/design/transactions.md, "Locks").

use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::engine::EngineError;
use flotilla_storage::mvcc::ReadWindow;
use flotilla_types::{Increment, Key, KeySpan, LockRecord, PushKind, ScanResult, Strength, Timestamp, TxnId, Write};

use super::lock_view::LockView;
use crate::eval::outcome::Blocker;

/// Number of blockers after which the search stops. The request waits for these and finds any others when it retries.
pub(super) const BLOCKERS_MAX: usize = 8;

/// The transactions that one request has pushed successfully, so that it may read past their intents. Each maps to the
/// highest push timestamp and the highest uncertainty limit of those pushes.
///
/// The results must not be shared between requests: a reader that began later cannot rely on them, because the
/// transaction may have committed and been acknowledged in the meantime.
#[derive(Debug, Clone, Default)]
pub(crate) struct PushedTxns {
    passed: BTreeMap<TxnId, (Timestamp, Timestamp)>,
    /// The transactions that a search for locked keys has found to be still open.
    pub(crate) open: BTreeSet<TxnId>,
}

impl PushedTxns {
    /// Records a successful push: `txn` commits above the push timestamp, if there is one, and was not acknowledged
    /// before the reader with this uncertainty limit began.
    pub(crate) fn insert(&mut self, txn: TxnId, kind: PushKind) {
        let (above, limit) = match kind {
            PushKind::Timestamp { above, limit } => (above, limit),
            PushKind::Uncertainty { limit } => (Timestamp::ZERO, limit),
            PushKind::End => return,
        };
        let known = self.passed.entry(txn).or_default();
        *known = (known.0.max(above), known.1.max(limit));
    }

    /// Returns whether earlier pushes of `txn` make a push of this kind unnecessary.
    fn allow(&self, txn: TxnId, kind: PushKind) -> bool {
        let Some((above, limit)) = self.passed.get(&txn) else { return false };
        match kind {
            PushKind::Timestamp { above: wanted, limit: wanted_limit } => wanted <= *above && wanted_limit <= *limit,
            PushKind::Uncertainty { limit: wanted_limit } => wanted_limit <= *limit,
            PushKind::End => false,
        }
    }
}

fn blocker(key: &Key, lock: &LockRecord, kind: PushKind) -> Blocker {
    Blocker {
        key: key.detached(),
        txn: lock.txn.clone(),
        strength: lock.strength(),
        acquired_at: lock.acquired_at,
        kind,
    }
}

/// Returns the blocker if `lock` blocks a non-locking read in `window`. Only intents at or below the uncertainty limit
/// can block such a read.
pub(crate) fn blocking_read(
    locks: LockView<'_>,
    key: &Key,
    lock: &LockRecord,
    window: ReadWindow,
    reader: Option<TxnId>,
    pushed_txns: &PushedTxns,
) -> Option<Blocker> {
    let kind = if lock.ts <= window.at {
        PushKind::Timestamp { above: window.at, limit: window.limit }
    } else {
        PushKind::Uncertainty { limit: window.limit }
    };
    let blocks = Some(lock.txn.id) != reader
        && lock.is_intent()
        && lock.ts <= window.limit
        && locks.may_block_reads(lock)
        && !pushed_txns.allow(lock.txn.id, kind);
    blocks.then(|| blocker(key, lock, kind))
}

/// Returns the blocker if `lock` blocks a request of `writer` that writes or locks `key` with the strength `wanted`.
pub(crate) fn blocking_lock(key: &Key, lock: &LockRecord, writer: Option<TxnId>, wanted: Strength) -> Option<Blocker> {
    let blocks = Some(lock.txn.id) != writer && wanted.conflicts_with(lock.strength());
    blocks.then(|| blocker(key, lock, PushKind::End))
}

/// Returns the blockers that `conflict` finds among the locks on `key`.
pub(crate) fn on_key(
    locks: LockView<'_>,
    key: &Key,
    conflict: impl Fn(&Key, &LockRecord) -> Option<Blocker>,
) -> Result<Vec<Blocker>, EngineError> {
    Ok(locks.on_key(key)?.iter().filter_map(|lock| conflict(key, lock)).take(BLOCKERS_MAX).collect())
}

/// Returns the blockers in the part of `span` that `scan` has covered. Truncates `scan` if that part has too many locks
/// for one chunk.
pub(crate) fn in_span(
    locks: LockView<'_>,
    span: &KeySpan,
    reverse: bool,
    scan: &mut ScanResult,
    conflict: impl Fn(&Key, &LockRecord) -> Option<Blocker>,
) -> Result<Vec<Blocker>, EngineError> {
    // A point lookup usually needs no cursor.
    if span.is_point() {
        return on_key(locks, &span.start, conflict);
    }
    let mut blockers = Vec::new();
    locks.each(span, reverse, scan, |key, lock| {
        if blockers.len() < BLOCKERS_MAX {
            blockers.extend(conflict(key, lock));
        }
        blockers.len() < BLOCKERS_MAX
    })?;
    Ok(blockers)
}

/// Returns the locks that block a non-transactional write of all keys in `span`. Every lock does, so the first ones
/// found are enough and truncating the search cannot hide a conflict.
pub(crate) fn for_span_write(locks: LockView<'_>, span: &KeySpan) -> Result<Vec<Blocker>, EngineError> {
    let conflict = |key: &Key, lock: &LockRecord| blocking_lock(key, lock, None, Strength::Exclusive);
    in_span(locks, span, false, &mut ScanResult::default(), conflict)
}

/// Returns the locks that block a non-transactional write.
pub(crate) fn for_write(locks: LockView<'_>, write: &Write) -> Result<Vec<Blocker>, EngineError> {
    let conflict = |key: &Key, lock: &LockRecord| blocking_lock(key, lock, None, Strength::Exclusive);
    match write {
        Write::Put { key, .. }
        | Write::Delete { key }
        | Write::CompareAndSwap { key, .. }
        | Write::Increment(Increment { key, .. })
        | Write::Sequence { key, .. }
        | Write::PutMeta { key, .. } => on_key(locks, key, conflict),
        Write::DeleteRange { span, .. } => for_span_write(locks, span),
        Write::ConditionalTxn(conditional) => {
            let mut blockers = Vec::new();
            for (key, writes) in conditional.accessed_keys() {
                // On a key that is only read, only intents block.
                blockers.extend(on_key(locks, key, |key, lock| {
                    conflict(key, lock).filter(|_| writes || lock.is_intent())
                })?);
                if blockers.len() >= BLOCKERS_MAX {
                    break;
                }
            }
            Ok(blockers)
        }
        Write::Batch { ops } => {
            let mut blockers = Vec::new();
            for op in ops {
                blockers.extend(on_key(locks, op.key(), conflict)?);
                if blockers.len() >= BLOCKERS_MAX {
                    break;
                }
            }
            Ok(blockers)
        }
    }
}
