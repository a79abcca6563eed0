//! The locks of a range: those in its state, and those that only its leader remembers.
//!
//! A SERIALIZABLE transaction that reads a key for update or share relies on its refresh, and the lock only spares it a restart. So
//! its lock costs no round of consensus, and may be lost with the lease (transactions.md, "Locks").

use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::engine::{EngineError, Reader};
use flotilla_storage::locks;
use flotilla_storage::mvcc::SCAN_BUDGET_BYTES;
use flotilla_types::{Key, KeySpan, LockRecord, ScanResult, Timestamp, TxnId, TxnMeta};

/// Locks that a leader remembers in one range, some megabytes. Beyond, they are written into the state.
const REMEMBERED_MAX: usize = 16 << 10;
/// Aborted transactions that a leader remembers in one range.
const ABORTED_MAX: usize = 4096;

/// Locks that only the leader knows. They have no values.
#[derive(Debug, Default)]
pub(crate) struct UnreplicatedLocks {
    by_key: BTreeMap<Key, Vec<LockRecord>>,
    /// Ids begin with their birth: the oldest first.
    by_txn: BTreeSet<(TxnId, Key)>,
}

impl UnreplicatedLocks {
    pub(crate) const NONE: Self = Self { by_key: BTreeMap::new(), by_txn: BTreeSet::new() };

    pub(crate) fn is_empty(&self) -> bool {
        self.by_txn.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.by_txn.len() >= REMEMBERED_MAX
    }

    /// A transaction has one lock on a key: the last one.
    pub(crate) fn insert(&mut self, key: &Key, lock: LockRecord) {
        let there = self.by_key.entry(key.clone()).or_default();
        there.retain(|other| other.txn.id != lock.txn.id);
        self.by_txn.insert((lock.txn.id, key.clone()));
        there.push(lock);
    }

    /// Returns whether it was there.
    pub(crate) fn release(&mut self, txn: TxnId, key: &Key) -> bool {
        if !self.by_txn.remove(&(txn, key.clone())) {
            return false;
        }
        if let Some(there) = self.by_key.get_mut(key) {
            there.retain(|lock| lock.txn.id != txn);
            if there.is_empty() {
                self.by_key.remove(key);
            }
        }
        true
    }

    /// The keys of a span that a transaction has locked.
    pub(crate) fn keys_of(&self, txn: TxnId, span: &KeySpan) -> Vec<Key> {
        let mine = self.by_txn.range((txn, span.start.clone())..);
        mine.take_while(|(id, key)| *id == txn && *key < span.end).map(|(_, key)| key.clone()).collect()
    }

    /// The range has only this span from now on.
    pub(crate) fn retain_span(&mut self, span: &KeySpan) {
        self.by_key.retain(|key, _| span.contains(key));
        self.by_txn.retain(|(_, key)| span.contains(key));
    }

    /// The oldest transactions whose locks were laid before a time, and some of their keys.
    pub(crate) fn acquired_before(&self, time: Timestamp, max: usize) -> BTreeMap<TxnId, (TxnMeta, Vec<Key>)> {
        let mut old: BTreeMap<TxnId, (TxnMeta, Vec<Key>)> = BTreeMap::new();
        for (txn, key) in self.by_txn.iter().take(max) {
            let lock = self.by_key.get(key).and_then(|locks| locks.iter().find(|lock| lock.txn.id == *txn));
            if let Some(lock) = lock.filter(|lock| lock.acquired_at < time) {
                old.entry(*txn).or_insert_with(|| (lock.txn.clone(), Vec::new())).1.push(key.clone());
            }
        }
        old
    }
}

/// Transactions whose locks are cleared here because they were aborted: the last ones. Who is forgotten learns of it from its
/// next heartbeat.
#[derive(Debug, Default)]
pub(crate) struct AbortedTxns(BTreeSet<TxnId>);

impl AbortedTxns {
    pub(crate) const NONE: Self = Self(BTreeSet::new());

    pub(crate) fn insert(&mut self, txn: TxnId) {
        self.0.insert(txn);
        if self.0.len() > ABORTED_MAX {
            // Ids begin with their birth: the oldest goes.
            self.0.pop_first();
        }
    }

    pub(crate) fn contains(&self, txn: TxnId) -> bool {
        self.0.contains(&txn)
    }
}

/// All locks, as one request meets them.
#[derive(Clone, Copy)]
pub(crate) struct LockView<'a> {
    pub(crate) reader: &'a dyn Reader,
    /// Whether there may be any in the state.
    pub(crate) replicated: bool,
    pub(crate) unreplicated: &'a UnreplicatedLocks,
    pub(crate) aborted: &'a AbortedTxns,
}

impl LockView<'_> {
    /// Whether a read has to mind a lock. One of an aborted transaction will never be a version, and large ones take seconds to
    /// clear; who writes waits for that, since a key has one intent.
    pub(crate) fn minds(&self, lock: &LockRecord) -> bool {
        !self.aborted.contains(lock.txn.id)
    }

    /// Those on a key; of one transaction that has both kinds, the one in the state first.
    pub(crate) fn of_key(&self, key: &Key) -> Result<Vec<LockRecord>, EngineError> {
        let mut found = if self.replicated { locks::of_key(self.reader, key)? } else { Vec::new() };
        if !self.unreplicated.is_empty() {
            found.extend(self.unreplicated.by_key.get(key).into_iter().flatten().cloned());
        }
        Ok(found)
    }

    /// Shows those on the keys that a scan has seen of its span, until `look` has seen enough keys or the walk has had its share of the
    /// thread. From there on the scan has seen nothing: its result is cut to what lies before.
    pub(crate) fn each(
        &self,
        span: &KeySpan,
        reverse: bool,
        scan: &mut ScanResult,
        mut look: impl FnMut(Key, LockRecord) -> bool,
    ) -> Result<(), EngineError> {
        let mut seen = covered(span, reverse, scan.resume.as_ref());
        if self.replicated
            && let Some(next) = locks::walk(self.reader, &seen, reverse, SCAN_BUDGET_BYTES, &mut look)?
        {
            scan.rows.retain(|row| (row.key < next) != reverse);
            seen = covered(span, reverse, Some(&next));
            scan.resume = Some(next);
        }
        // All of them, whatever `look` says: they are few, and lie on keys that count as seen.
        if seen.start < seen.end {
            for (key, locks) in self.unreplicated.by_key.range(seen.start..seen.end) {
                for lock in locks {
                    look(key.clone(), lock.clone());
                }
            }
        }
        Ok(())
    }
}

/// What a scan has looked at: all of its span, or up to where it goes on.
fn covered(span: &KeySpan, reverse: bool, resume: Option<&Key>) -> KeySpan {
    match resume {
        None => span.clone(),
        Some(key) if reverse => KeySpan { start: key.clone(), end: span.end.clone() },
        Some(key) => KeySpan { start: span.start.clone(), end: key.clone() },
    }
}
