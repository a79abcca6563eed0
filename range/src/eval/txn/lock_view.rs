//! A combined view of a range's replicated locks and of the unreplicated locks in its leader's memory.
//!
//! The lock of a locking read needs no round of consensus. The leader replicates it before a split or a transfer, but
//! it is lost in a crash, which its owner detects before it commits (docs/design/transactions.md, "Lost locks").

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use flotilla_storage::engine::{EngineError, Reader};
use flotilla_storage::locks;
use flotilla_storage::mvcc::SCAN_BUDGET_BYTES;
use flotilla_types::{Key, KeySpan, LockRecord, ScanResult, Timestamp, TxnId, TxnMeta};
use smallvec::SmallVec;

/// Maximum number of unreplicated locks per range, a few megabytes. Further locks are replicated.
const UNREPLICATED_MAX: usize = 16 << 10;
/// Maximum size of their keys and anchors, in bytes.
const UNREPLICATED_KEY_BYTES_MAX: usize = 4 << 20;
/// A request for at most this many locks may use those limits in full.
const SMALL_REQUEST_LOCKS: usize = 64;
/// Approximate memory of one unreplicated lock without those keys, in bytes: its record and its entries in both maps.
const LOCK_OVERHEAD_BYTES: usize = size_of::<LockRecord>() + 256;
/// Maximum number of aborted transactions that a leader remembers per range.
const ABORTED_MAX: usize = 4096;

/// Locks that exist only in the leader's memory. They never carry values.
#[derive(Debug, Default)]
pub(crate) struct UnreplicatedLocks {
    /// The keys that one request has locked usually share a record.
    by_key: BTreeMap<Key, SmallVec<Arc<LockRecord>, 1>>,
    /// Transaction ids begin with their issue time, so the oldest transaction sorts first.
    by_txn: BTreeSet<(TxnId, Key)>,
    /// The total of [`key_bytes`].
    key_bytes: usize,
    /// The memory of the unreplicated locks of all ranges of the store, and its limit, in bytes.
    store: Option<(Arc<AtomicUsize>, usize)>,
    /// This range's part of that memory.
    charged: usize,
}

impl Drop for UnreplicatedLocks {
    fn drop(&mut self) {
        self.charge(0);
    }
}

/// Returns the size of a lock's key and of its transaction's anchor.
fn key_bytes(key: &Key, lock: &LockRecord) -> usize {
    key.as_bytes().len() + lock.txn.anchor.as_bytes().len()
}

impl UnreplicatedLocks {
    pub(crate) const NONE: Self =
        Self { by_key: BTreeMap::new(), by_txn: BTreeSet::new(), key_bytes: 0, store: None, charged: 0 };

    /// Creates an empty table that counts its memory in `store_bytes`, and is full once that reaches `bytes_max`.
    pub(crate) fn of_store(store_bytes: Arc<AtomicUsize>, bytes_max: usize) -> Self {
        let store = Some((store_bytes, bytes_max));
        Self { by_key: BTreeMap::new(), by_txn: BTreeSet::new(), key_bytes: 0, store, charged: 0 }
    }

    /// Sets this range's part of the store's memory for locks to `bytes`.
    fn charge(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.charged, bytes);
        if let Some((store_bytes, _)) = &self.store {
            store_bytes.fetch_add(bytes, Ordering::Relaxed);
            store_bytes.fetch_sub(before, Ordering::Relaxed);
        }
    }

    fn update_charge(&mut self) {
        self.charge(self.by_txn.len() * LOCK_OVERHEAD_BYTES + self.key_bytes);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_txn.is_empty()
    }

    /// Returns whether the range or the store has reached its limit, so that further locks must be replicated.
    pub(crate) fn is_full(&self) -> bool {
        let is_store_full = self.store.as_ref().is_some_and(|(bytes, max)| bytes.load(Ordering::Relaxed) >= *max);
        is_store_full || self.by_txn.len() >= UNREPLICATED_MAX || self.key_bytes >= UNREPLICATED_KEY_BYTES_MAX
    }

    /// Returns whether a request for `count` locks is large, and would leave less than a quarter of a limit free. It
    /// must then replicate its locks, so that a large transaction does not make the small ones replicate theirs.
    pub(crate) fn is_reserved_from(&self, count: usize) -> bool {
        let exceeds = |used: usize, max: usize| used > max / 4 * 3;
        let store = self.store.as_ref().map(|(bytes, max)| (bytes.load(Ordering::Relaxed), *max));
        count > SMALL_REQUEST_LOCKS
            && (store.is_some_and(|(bytes, max)| exceeds(bytes + count * LOCK_OVERHEAD_BYTES, max))
                || exceeds(self.by_txn.len() + count, UNREPLICATED_MAX)
                || exceeds(self.key_bytes, UNREPLICATED_KEY_BYTES_MAX))
    }

    /// Adds a lock, replacing the transaction's previous lock on `key`. Its anchor must be [`Key::detached`].
    pub(crate) fn insert(&mut self, key: &Key, lock: impl Into<Arc<LockRecord>>) {
        let lock: Arc<LockRecord> = lock.into();
        self.release(lock.txn.id, key);
        // A slice of a forwarded request would keep its whole frame in memory.
        let key = key.detached();
        self.key_bytes += key_bytes(&key, &lock);
        let locks = self.by_key.entry(key.clone()).or_default();
        let conflict = locks.iter().find(|other| other.strength().conflicts_with(lock.strength()));
        assert!(conflict.is_none(), "two transactions hold conflicting locks on {key}: {conflict:?} and {lock:?}");
        self.by_txn.insert((lock.txn.id, key));
        locks.push(lock);
        self.update_charge();
    }

    /// Removes the lock of `txn` on `key`. Returns whether it existed.
    pub(crate) fn release(&mut self, txn: TxnId, key: &Key) -> bool {
        let Some(locks) = self.by_key.get_mut(key) else { return false };
        let Some(position) = locks.iter().position(|lock| lock.txn.id == txn) else { return false };
        self.key_bytes -= key_bytes(key, &locks.remove(position));
        if locks.is_empty() {
            self.by_key.remove(key);
        }
        let was_indexed = self.by_txn.remove(&(txn, key.clone()));
        assert!(was_indexed, "the lock of {txn} on {key} is not indexed");
        self.update_charge();
        true
    }

    /// Returns the keys in `span` that `txn` has locked.
    pub(crate) fn keys_of(&self, txn: TxnId, span: &KeySpan) -> Vec<Key> {
        let of_txn = self.by_txn.range((txn, span.start.clone())..);
        of_txn.take_while(|(id, key)| *id == txn && *key < span.end).map(|(_, key)| key.clone()).collect()
    }

    /// Returns the lock of `txn` on `key`.
    pub(crate) fn get(&self, txn: TxnId, key: &Key) -> Option<&Arc<LockRecord>> {
        self.by_key.get(key)?.iter().find(|lock| lock.txn.id == txn)
    }

    /// Returns the locks in `span`, in key order.
    pub(crate) fn in_span(&self, span: &KeySpan) -> impl Iterator<Item = (&Key, &LockRecord)> {
        let by_key = self.by_key.range(span.start.clone()..span.end.clone());
        by_key.flat_map(|(key, locks)| locks.iter().map(move |lock| (key, &**lock)))
    }

    /// Drops the locks outside `span`, which a split has replicated.
    pub(crate) fn retain_span(&mut self, span: &KeySpan) {
        self.by_key.retain(|key, _| span.contains(key));
        self.by_txn.retain(|(_, key)| span.contains(key));
        let sizes = self.by_key.iter().flat_map(|(key, locks)| locks.iter().map(move |lock| key_bytes(key, lock)));
        self.key_bytes = sizes.sum();
        self.update_charge();
    }

    /// Examines the first `max` locks, oldest transaction first, and returns those acquired before `time`, grouped by
    /// transaction.
    pub(crate) fn acquired_before(&self, time: Timestamp, max: usize) -> BTreeMap<TxnId, (TxnMeta, Vec<Key>)> {
        let mut old: BTreeMap<TxnId, (TxnMeta, Vec<Key>)> = BTreeMap::new();
        for (txn, key) in self.by_txn.iter().take(max) {
            if let Some(lock) = self.get(*txn, key).filter(|lock| lock.acquired_at < time) {
                old.entry(*txn).or_insert_with(|| (lock.txn.clone(), Vec::new())).1.push(key.clone());
            }
        }
        old
    }
}

/// The most recent transactions whose locks were resolved in this range because they aborted. A transaction that is
/// evicted from the set learns of its abort from its next heartbeat. The set is copy-on-write, because every task in
/// the read pool takes a copy.
#[derive(Debug, Clone, Default)]
pub(crate) struct AbortedTxns(Option<Arc<BTreeSet<TxnId>>>);

impl AbortedTxns {
    pub(crate) const NONE: Self = Self(None);

    pub(crate) fn insert(&mut self, txn: TxnId) {
        let txns = Arc::make_mut(self.0.get_or_insert_default());
        txns.insert(txn);
        if txns.len() > ABORTED_MAX {
            // Ids begin with their issue time, so this evicts the oldest transaction.
            txns.pop_first();
        }
    }

    pub(crate) fn contains(&self, txn: TxnId) -> bool {
        self.0.as_ref().is_some_and(|txns| txns.contains(&txn))
    }
}

/// Read access to all locks of a range, replicated and unreplicated.
#[derive(Clone, Copy)]
pub(crate) struct LockView<'a> {
    pub(crate) reader: &'a dyn Reader,
    /// Whether the range may have replicated locks. If not, the engine is not searched for them.
    pub(crate) replicated: bool,
    pub(crate) unreplicated: &'a UnreplicatedLocks,
    pub(crate) aborted: &'a AbortedTxns,
}

/// The locks on one key.
pub(crate) struct KeyLocks<'a> {
    replicated: Vec<LockRecord>,
    unreplicated: &'a [Arc<LockRecord>],
}

impl KeyLocks<'_> {
    /// Returns the replicated locks, followed by the unreplicated ones.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &LockRecord> {
        self.replicated.iter().chain(self.unreplicated.iter().map(|lock| &**lock))
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.replicated.is_empty() && self.unreplicated.is_empty()
    }

    /// Frees the replicated locks of all transactions except `txn`. A key can have any number of shared ones.
    pub(crate) fn free_others(&mut self, txn: TxnId) {
        self.replicated.retain(|lock| lock.txn.id == txn);
        self.replicated.shrink_to_fit();
    }

    /// Returns whether `txn` has a replicated lock.
    pub(crate) fn has_replicated(&self, txn: TxnId) -> bool {
        self.replicated.iter().any(|lock| lock.txn.id == txn)
    }
}

impl<'a> LockView<'a> {
    /// Returns whether a read must consider `lock`. An aborted transaction's intent never becomes a version, and
    /// resolving a large transaction takes seconds, so reads ignore it. Writers still wait, because a key can have only
    /// one intent.
    pub(crate) fn may_block_reads(&self, lock: &LockRecord) -> bool {
        !self.aborted.contains(lock.txn.id)
    }

    /// Returns the replicated locks on `key`.
    pub(crate) fn replicated_on_key(&self, key: &Key) -> Result<Vec<LockRecord>, EngineError> {
        if self.replicated { locks::of_key(self.reader, key) } else { Ok(Vec::new()) }
    }

    /// Returns the locks on `key`.
    pub(crate) fn on_key(&self, key: &Key) -> Result<KeyLocks<'a>, EngineError> {
        let unreplicated = self.unreplicated.by_key.get(key).map_or(&[][..], |locks| &locks[..]);
        Ok(KeyLocks { replicated: self.replicated_on_key(key)?, unreplicated })
    }

    /// Calls `visit` for the locks in the part of `span` that `scan` has covered. The walk over replicated locks stops
    /// when `visit` returns false or the work limit is reached. `scan` is then truncated to the keys whose locks were
    /// visited.
    pub(crate) fn each(
        &self,
        span: &KeySpan,
        reverse: bool,
        scan: &mut ScanResult,
        mut visit: impl FnMut(&Key, &LockRecord) -> bool,
    ) -> Result<(), EngineError> {
        let mut covered_span = covered(span, reverse, scan.resume.as_ref());
        if self.replicated
            && let Some(next) = locks::walk(self.reader, &covered_span, reverse, SCAN_BUDGET_BYTES, &mut visit)?
        {
            scan.rows.retain(|row| (row.key < next) != reverse);
            covered_span = covered(span, reverse, Some(&next));
            scan.resume = Some(next);
        }
        // Visit all unreplicated locks, whatever `visit` returns: they are few, and their keys count as covered.
        if covered_span.start < covered_span.end {
            for (key, locks) in self.unreplicated.by_key.range(covered_span.start..covered_span.end) {
                for lock in locks {
                    visit(key, lock);
                }
            }
        }
        Ok(())
    }
}

/// Returns the part of `span` that a scan has covered, given its resume key.
fn covered(span: &KeySpan, reverse: bool, resume: Option<&Key>) -> KeySpan {
    match resume {
        None => span.clone(),
        Some(key) if reverse => KeySpan { start: key.clone(), end: span.end.clone() },
        Some(key) => KeySpan { start: span.start.clone(), end: key.clone() },
    }
}
