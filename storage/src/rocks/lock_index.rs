//! An in-memory index of the live lock keys, so that reading locks does not get slower as locks are released
//! (docs/design/adr/0030-deleted-entries.md).
//!
//! Each transaction writes its own engine key for a lock, and deletes it soon afterwards. RocksDB keeps a tombstone of
//! that key until a compaction reaches the bottommost level, and an iterator steps over every one of them. A cursor
//! over locks therefore takes the keys from this index and reads each with a point lookup, which no tombstone slows
//! down.
//!
//! Invariant: every live lock key is in the index or in an *unindexed span*. Reads that overlap an unindexed span use a
//! RocksDB iterator. A span is unindexed while it is being loaded, if it has locks of a large transaction, and if its
//! keys did not fit into the index. A large transaction thus takes neither the index's memory nor its CPU time, and an
//! iterator is the faster way to read its locks (docs/design/adr/0064-many-intents.md).
//!
//! The index may also hold keys that are not live. A write adds its keys before it changes the database and removes
//! keys afterwards, so no mutex is held while RocksDB writes, and the raftstore's threads write concurrently. They must
//! not write the same keys at the same time.
//!
//! The index is a copy-on-write tree, so an engine snapshot copies it in constant time. It is never stored on disk.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_types::{CondensedSpans, Key, KeySpan, TxnId};
use parking_lot::{Mutex, RwLock};
use rocksdb::{DB, ReadOptions};
use rpds::RedBlackTreeSetSync;

use super::Skipped;
use crate::engine::{Change, Cursor, EngineError, Reader, WriteBatch};
use crate::keys::{self, PhysicalSpan};

/// Approximate memory of one key's tree node and allocations, in addition to the key.
const ENTRY_OVERHEAD_BYTES: usize = 112;
/// A transaction is large once it has written this many locks on the store.
const LARGE_TXN_LOCKS: u32 = 16 << 10;
/// Maximum number of unindexed spans.
const UNINDEXED_SPANS_MAX: usize = 256;
/// One call of `load_unindexed` starts no further span after it has stepped over this many tombstones.
const LOAD_DELETED_MAX: u64 = 256 << 10;

type KeySet = RedBlackTreeSetSync<Box<[u8]>>;

/// The lock keys of the live engine or of one engine snapshot.
#[derive(Clone)]
pub(super) struct LockKeys {
    keys: KeySet,
    /// The approximate memory of `keys`, and its limit.
    bytes: usize,
    bytes_max: usize,
    /// Physical spans that cover the keys of large transactions, and those that did not fit or could not be read.
    unindexed: Arc<CondensedSpans>,
    /// The unindexed spans that are being loaded.
    loading: Vec<PhysicalSpan>,
}

/// Finds the large transactions in constant memory. Transactions share counters, and each lock of another transaction
/// takes one from the count of a counter's owner (Misra and Gries, "Finding Repeated Elements", 1982).
struct LockCounts(Box<[(TxnId, u32); 256]>);

impl LockCounts {
    /// Counts the lock with this key, and returns whether its transaction is large.
    fn add(&mut self, key: &[u8]) -> bool {
        let Some(txn) = keys::lock_owner(key) else { return false };
        let slot = txn.0.iter().fold(0_u8, |hash, byte| hash.wrapping_mul(31).wrapping_add(*byte));
        let (owner, count) = &mut self.0[usize::from(slot)];
        if *owner != txn && *count > 0 {
            *count -= 1;
            return false;
        }
        (*owner, *count) = (txn, (*count + 1).min(2 * LARGE_TXN_LOCKS));
        *count > LARGE_TXN_LOCKS
    }
}

impl LockKeys {
    /// Returns a cursor over [lower, upper) that reads its values from `reader`, or `None` if that span extends beyond
    /// the lock keyspace or overlaps an unindexed span.
    pub(super) fn cursor<'a>(&self, reader: &'a dyn Reader, lower: &[u8], upper: &[u8]) -> Option<LockCursor<'a>> {
        let overlaps = |(start, end): &PhysicalSpan| start[..] < *upper && *lower < end[..];
        let is_indexed = keys::holds_only_locks(lower, upper)
            && self.unindexed.overlapping(lower, upper).is_empty()
            && !self.loading.iter().any(overlaps);
        is_indexed.then(|| {
            let (lower, upper) = (lower.to_vec(), upper.to_vec());
            LockCursor { reader, keys: self.keys.clone(), lower, upper, current: None }
        })
    }

    /// Adds a key. Returns `false` if it does not fit.
    fn try_insert(&mut self, key: &[u8]) -> bool {
        if !self.keys.contains(key) {
            let bytes = self.bytes + key.len() + ENTRY_OVERHEAD_BYTES;
            if bytes > self.bytes_max {
                return false;
            }
            self.keys.insert_mut(key.into());
            self.bytes = bytes;
        }
        true
    }

    fn remove(&mut self, key: &[u8]) {
        if self.keys.remove_mut(key) {
            self.bytes -= key.len() + ENTRY_OVERHEAD_BYTES;
        }
    }

    fn remove_span(&mut self, start: &[u8], end: &[u8]) {
        between(&self.keys.clone(), start, end).for_each(|key| self.remove(key));
    }

    /// Covers a key that is not indexed.
    fn leave_out(&mut self, key: &[u8]) {
        if !self.unindexed.contains(key) {
            self.add_unindexed(key.to_vec(), successor(key));
        }
    }

    fn add_unindexed(&mut self, start: Vec<u8>, end: Vec<u8>) {
        Arc::make_mut(&mut self.unindexed).insert(KeySpan { start: Key::new(start), end: Key::new(end) });
    }
}

/// The lock keys of the live state, with the sizes of their transactions.
struct LiveLocks {
    index: LockKeys,
    counts: LockCounts,
}

impl LiveLocks {
    /// Indexes a key. Returns `false` if it does not fit or belongs to a large transaction.
    fn try_insert(&mut self, key: &[u8]) -> bool {
        !self.counts.add(key) && self.index.try_insert(key)
    }

    /// Covers the keys that are about to be written. Those that a large transaction writes to one SQL index in
    /// ascending order get a single span, because spans of their own would soon be merged anyway.
    fn add<'k>(&mut self, written: impl Iterator<Item = &'k [u8]>) {
        let mut written = written.peekable();
        while let Some(first) = written.next() {
            let is_large = self.counts.add(first);
            if let Some(end) = is_large.then(|| end_of_index(first)).flatten() {
                let (mut last, owner) = (first, keys::lock_owner(first));
                while let Some(key) =
                    written.next_if(|key| last < *key && **key < end[..] && keys::lock_owner(key) == owner)
                {
                    self.counts.add(key);
                    last = key;
                }
                self.index.add_unindexed(first.to_vec(), successor(last));
            } else if is_large || !self.index.try_insert(first) {
                self.index.leave_out(first);
            }
        }
    }

    /// Repeats a change that is now in the database. A put matters only if its batch has deleted the key before.
    fn apply(&mut self, change: Change<'_>) {
        match change {
            Change::Put(key, _) => {
                if !self.index.unindexed.contains(key) && !self.index.try_insert(key) {
                    self.index.leave_out(key);
                }
            }
            // Removing a key copies and rebalances its path in the tree, even if the key is absent.
            Change::Delete(key) if self.index.unindexed.contains(key) && !self.index.keys.contains(key) => {}
            Change::Delete(key) => self.index.remove(key),
            Change::DeleteRange(start, end) => self.index.remove_span(start, end),
        }
    }
}

/// The lock keys of the engine's live state.
pub(super) struct LockIndex {
    live: Mutex<LiveLocks>,
    /// Shared during each write of locks. A load excludes those writes whenever it needs the database to have caught up
    /// with `live`. It is locked before `live`.
    writes: RwLock<()>,
    /// The span of each finished SST that awaits ingestion, by name.
    files: Mutex<BTreeMap<String, PhysicalSpan>>,
}

impl LockIndex {
    /// Indexes the locks in `db`, using about `bytes_max` of memory at most. This iterates once over the tombstones of
    /// all released locks.
    pub(super) fn open(db: &DB, bytes_max: usize) -> Self {
        let (unindexed, loading) = (Arc::new(CondensedSpans::new(UNINDEXED_SPANS_MAX)), vec![keys::all_locks()]);
        let live = LiveLocks {
            index: LockKeys { keys: KeySet::default(), bytes: 0, bytes_max, unindexed, loading },
            counts: LockCounts(Box::new([(TxnId([0; 16]), 0); 256])),
        };
        let index = Self { live: Mutex::new(live), writes: RwLock::default(), files: Mutex::default() };
        index.load(db, &keys::all_locks());
        index
    }

    /// Like [`LockKeys::cursor`], for a reader of the live state.
    pub(super) fn cursor<'a>(&self, reader: &'a dyn Reader, lower: &[u8], upper: &[u8]) -> Option<LockCursor<'a>> {
        // Reads of other keys do not take the mutex.
        keys::holds_only_locks(lower, upper).then(|| self.live.lock().index.cursor(reader, lower, upper))?
    }

    /// Calls `snapshot`, which takes a snapshot of the database, and returns it with its lock keys.
    pub(super) fn snapshot<T>(&self, snapshot: impl FnOnce() -> T) -> (T, LockKeys) {
        let live = self.live.lock();
        (snapshot(), live.index.clone())
    }

    /// Calls `write`, which writes `batch` to the database, and updates the index.
    pub(super) fn write<E>(&self, batch: &WriteBatch, write: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let affects_locks = |change: &Change<'_>| match change {
            Change::Put(key, _) | Change::Delete(key) => keys::is_lock(key),
            Change::DeleteRange(..) => true,
        };
        let mut changes = batch.changes().filter(affects_locks).peekable();
        if changes.peek().is_none() {
            return write();
        }
        let _writing = self.writes.read();
        let written = changes.clone().filter_map(|it| if let Change::Put(key, _) = it { Some(key) } else { None });
        self.live.lock().add(written);
        write()?;
        let mut from_first_delete = changes.skip_while(|change| matches!(change, Change::Put(..))).peekable();
        if from_first_delete.peek().is_some() {
            let mut live = self.live.lock();
            from_first_delete.for_each(|change| live.apply(change));
        }
        Ok(())
    }

    /// Records the span that the SST called `name` will replace.
    pub(super) fn add_file(&self, name: String, span: PhysicalSpan) {
        self.files.lock().insert(name, span);
    }

    /// Removes the recorded spans of the SSTs whose name starts with `prefix`.
    pub(super) fn discard_files(&self, prefix: &str) {
        self.files.lock().retain(|name, _| !name.starts_with(prefix));
    }

    /// Calls `ingest`, which ingests the named SSTs into `db`, and indexes the locks in their spans again.
    pub(super) fn ingest<T>(&self, db: &DB, names: &[String], ingest: impl FnOnce() -> T) -> T {
        let locks_in = |name: &String| {
            let (first, last) = keys::all_locks();
            // A file from before a restart has no recorded span, and may hold any keys.
            let (start, end) = self.files.lock().remove(name).unwrap_or_else(keys::all_locks);
            Some((start.max(first), end.min(last))).filter(|(start, end)| start < end)
        };
        let spans: Vec<_> = names.iter().filter_map(locks_in).collect();
        self.live.lock().index.loading.extend(spans.iter().cloned());
        let result = ingest();
        for span in &spans {
            self.live.lock().index.remove_span(&span.0, &span.1);
            self.load(db, span);
        }
        result
    }

    /// Indexes the unindexed spans, as far as large transactions have left them and half of the index is free.
    pub(super) fn load_unindexed(&self, db: &DB) {
        let (spans, mut deleted) = (Arc::clone(&self.live.lock().index.unindexed), 0);
        for known in spans.spans() {
            let mut live = self.live.lock();
            if deleted >= LOAD_DELETED_MAX || live.index.bytes > live.index.bytes_max / 2 {
                return;
            }
            // Writes may have merged the span with others since.
            let current = Arc::make_mut(&mut live.index.unindexed).remove_containing(known.start.as_bytes());
            let Some(KeySpan { start, end }) = current else { continue };
            let span: PhysicalSpan = (start.into(), end.into());
            live.index.loading.push(span.clone());
            drop(live);
            deleted += Skipped::during(|| self.load(db, &span)).1.deleted;
        }
    }

    /// Adds the live keys of `span`, which must be listed in `loading`, and takes it off that list. Writes continue
    /// meanwhile, and index their own keys.
    fn load(&self, db: &DB, span: &PhysicalSpan) {
        // A write in progress may have relied on the span being unindexed, so the iterator must see its keys.
        drop(self.writes.write());
        let mut start = span.0.clone();
        while start < span.1
            && let Err(unloaded) = self.insert_from(db, &start, &span.1)
        {
            // The next SQL index may belong to a table that the large transaction has not touched.
            start = end_of_index(&unloaded).filter(|end| *end < span.1).unwrap_or_else(|| span.1.clone());
            self.live.lock().index.add_unindexed(unloaded, start.clone());
        }
        let mut live = self.live.lock();
        let position = live.index.loading.iter().position(|loading| loading == span);
        live.index.loading.swap_remove(position.expect("only the load of a span takes it off the list"));
    }

    /// Adds the live keys in [start, end). If one is not indexed or a read fails, returns the key from which the span
    /// is incomplete. A read error is not reported here. That part of the span stays unindexed, so a later read of it
    /// gets the same error, and reports the affected replica.
    fn insert_from(&self, db: &DB, start: &[u8], end: &[u8]) -> Result<(), Vec<u8>> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(end);
        options.set_total_order_seek(true);
        options.fill_cache(false);
        let (mut iterator, mut position) = (db.raw_iterator_opt(options), start.to_vec());
        let is_deleted = |key: &[u8]| matches!(db.get_pinned(key), Ok(None));
        iterator.seek(start);
        while let Some(key) = iterator.key() {
            key.clone_into(&mut position);
            if !self.live.lock().try_insert(key) {
                return Err(position);
            }
            // A write may have deleted the key after the iterator was created. Check without a lock first, so that
            // live keys do not block writes. Check again between writes, because the key may have been rewritten.
            if is_deleted(key) {
                let _no_writes = self.writes.write();
                if is_deleted(key) {
                    self.live.lock().index.remove(key);
                }
            }
            iterator.next();
        }
        iterator.status().map_err(|_| position)
    }
}

/// Returns the end of the locks in the SQL index that has the lock with this key, or `None` outside an index.
fn end_of_index(physical: &[u8]) -> Option<Vec<u8>> {
    let (key, _) = keys::decode_lock(physical).ok()?;
    Some(keys::lock_span(&KeySpan::prefix(Key::new(key.index_prefix()?.to_vec()))).1)
}

/// A cursor over locks that steps through the index instead of the database.
pub(super) struct LockCursor<'a> {
    reader: &'a dyn Reader,
    keys: KeySet,
    lower: Vec<u8>,
    upper: Vec<u8>,
    current: Option<(Bytes, Bytes)>,
}

impl LockCursor<'_> {
    /// Implements [`Reader::first_in_prefix`] for a cursor that starts at `seek`.
    pub(super) fn first_in_prefix(mut self, seek: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.seek(seek)?;
        Ok(self.current.filter(|(key, _)| keys::filter_prefix(key) == keys::filter_prefix(seek)))
    }
}

impl Cursor for LockCursor<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        self.current = first_live(self.reader, between(&self.keys, key.max(&self.lower), &self.upper))?;
        Ok(self.current.is_some())
    }

    fn seek_before(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        self.current = first_live(self.reader, between(&self.keys, &self.lower, key.min(&self.upper)).rev())?;
        Ok(self.current.is_some())
    }

    fn next(&mut self) -> Result<bool, EngineError> {
        self.current.take().map_or(Ok(false), |(key, _)| self.seek(&successor(&key)))
    }

    fn prev(&mut self) -> Result<bool, EngineError> {
        self.current.take().map_or(Ok(false), |(key, _)| self.seek_before(&key))
    }

    fn key(&self) -> &[u8] {
        self.current.as_ref().map_or(&[], |(key, _)| key)
    }

    fn value(&self) -> &[u8] {
        self.current.as_ref().map_or(&[], |(_, value)| value)
    }
}

/// Returns the first of `keys` that exists, with its value. The live state may have changed since the keys were copied.
fn first_live<'k>(
    reader: &dyn Reader,
    keys: impl Iterator<Item = &'k [u8]>,
) -> Result<Option<(Bytes, Bytes)>, EngineError> {
    for key in keys {
        if let Some(value) = reader.get(key)? {
            return Ok(Some((Bytes::copy_from_slice(key), value)));
        }
    }
    Ok(None)
}

/// Returns the keys in [start, end), or none if `start >= end`.
fn between<'k>(keys: &'k KeySet, start: &'k [u8], end: &'k [u8]) -> impl DoubleEndedIterator<Item = &'k [u8]> {
    let found = (start < end).then(|| keys.range::<[u8], _>((Included(start), Excluded(end))));
    found.into_iter().flatten().map(|key| &**key)
}

fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use flotilla_types::Strength;

    use super::*;
    use crate::engine::Engine;
    use crate::rocks::{RocksEngine, RocksOptions};

    fn lock_key(n: u16) -> Vec<u8> {
        keys::lock(&Key::new(format!("{n:05}")), Strength::Exclusive, TxnId([1; 16]))
    }

    /// Opens an engine whose index holds at most `locks` keys.
    fn open(dir: &std::path::Path, locks: usize) -> RocksEngine {
        let mut engine = RocksEngine::open(dir, RocksOptions::with_cache(1 << 20)).unwrap();
        engine.locks = Arc::new(LockIndex::open(&engine.db, locks * (lock_key(0).len() + ENTRY_OVERHEAD_BYTES)));
        engine
    }

    fn write(engine: &RocksEngine, locks: std::ops::Range<u16>, held: bool) {
        let mut batch = WriteBatch::default();
        for key in locks.map(lock_key) {
            if held { batch.put(key, "lock") } else { batch.delete(key) }
        }
        engine.write(&batch).unwrap();
    }

    /// Returns the number of locks in a span, and the deleted entries that were skipped to count them.
    fn count(reader: &dyn Reader, locks: std::ops::Range<u16>) -> (usize, u64) {
        let (lower, upper) = (lock_key(locks.start), lock_key(locks.end));
        let mut cursor = reader.cursor(&lower, &upper);
        let (mut count, mut valid) = (0, cursor.seek(&lower).unwrap());
        while valid {
            (count, valid) = (count + 1, cursor.next().unwrap());
        }
        (count, cursor.deleted_skipped())
    }

    #[test]
    fn locks_that_do_not_fit_are_read_from_the_database_until_they_are_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), 100);
        write(&engine, 0..300, true);
        assert_eq!(engine.locks.live.lock().index.keys.size(), 100);
        write(&engine, 0..10, false);
        write(&engine, 100..290, false);
        engine.maintain();
        assert_eq!(count(&engine, 0..100), (90, 0), "the other spans stay indexed");
        assert_eq!(count(&engine, 100..300), (10, 190), "the index is still more than half full");
        write(&engine, 10..90, false);
        let before = engine.snapshot();
        engine.maintain();
        assert_eq!(count(&engine, 0..300), (20, 0));
        assert_eq!(count(before.as_ref(), 0..300), (20, 280));
    }

    #[test]
    fn loading_concurrently_with_writes_neither_misses_nor_leaks_keys() {
        let dir = tempfile::tempdir().unwrap();
        let (engine, done) = (open(dir.path(), 100), AtomicBool::new(false));
        let counts = std::thread::scope(|scope| {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    engine.maintain();
                    std::thread::yield_now();
                }
            });
            let round = |_| {
                write(&engine, 0..140, true);
                write(&engine, 0..100, false);
                let count = count(engine.snapshot().as_ref(), 0..140).0;
                (100..140).rev().for_each(|n| write(&engine, n..n + 1, false));
                count
            };
            let counts: Vec<_> = (0..50).map(round).collect();
            done.store(true, Ordering::Relaxed);
            counts
        });
        assert_eq!(counts, [40; 50]);
        engine.maintain();
        let live = engine.locks.live.lock();
        assert_eq!((live.index.bytes, live.index.unindexed.spans().len(), live.index.loading.len()), (0, 0, 0));
    }

    #[test]
    fn a_write_in_progress_blocks_neither_other_writes_nor_snapshots() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), 100);
        write(&engine, 0..1, true);
        let mut batch = WriteBatch::default();
        batch.delete(lock_key(0));
        let concurrent = || {
            write(&engine, 1..3, true);
            count(engine.snapshot().as_ref(), 0..3).0
        };
        let slow_write = || {
            assert_eq!(std::thread::scope(|scope| scope.spawn(concurrent).join().unwrap()), 3);
            let mut options = rocksdb::WriteOptions::default();
            options.disable_wal(true);
            engine.db.delete_opt(lock_key(0), &options)
        };
        engine.locks.write(&batch, slow_write).unwrap();
        assert_eq!(count(&engine, 0..3), (2, 0));
    }

    #[test]
    fn a_key_that_one_batch_deletes_and_writes_again_stays_indexed() {
        let dir = tempfile::tempdir().unwrap();
        let (engine, mut batch) = (open(dir.path(), 100), WriteBatch::default());
        batch.delete(lock_key(0));
        batch.put(lock_key(0), "lock");
        engine.write(&batch).unwrap();
        assert_eq!(count(&engine, 0..1), (1, 0));
    }

    #[test]
    fn a_large_transaction_leaves_the_index_to_the_others() {
        const LARGE: u16 = LARGE_TXN_LOCKS as u16;
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), 2 * usize::from(LARGE) + 2);
        let indexed = || engine.locks.live.lock().index.keys.size();
        write(&engine, 0..LARGE + 2000, true);
        write(&engine, 50_000..60_000, true);
        assert_eq!(indexed(), usize::from(LARGE));

        // A key between the two parts of the large transaction is locked again and again.
        let mut batch = WriteBatch::default();
        for txn in 2..100 {
            let key = keys::lock(&Key::new("30000"), Strength::Exclusive, TxnId([txn; 16]));
            batch.put(key.clone(), "lock");
            batch.delete(key);
        }
        engine.write(&batch).unwrap();
        assert_eq!(count(&engine, 29_999..30_001), (0, 0));

        write(&engine, 0..LARGE + 2000, false);
        write(&engine, 50_000..55_000, false);
        engine.maintain();
        assert_eq!(indexed(), 0, "the remaining locks are not loaded");
        assert_eq!(count(&engine, 0..54_999), (0, 0), "the resolved part is indexed again");
        assert_eq!(count(&engine, 55_000..60_000).0, 5000);
    }

    #[test]
    fn a_large_write_takes_one_span_for_each_ascending_run_in_a_sql_index() {
        let dir = tempfile::tempdir().unwrap();
        let (engine, mut batch) = (open(dir.path(), 2 * LARGE_TXN_LOCKS as usize), WriteBatch::default());
        write(&engine, 0..LARGE_TXN_LOCKS as u16, true);
        let key = |index: u8, row: u8| Key::new(vec![0x08, 0x29, 1, 0x29, index, row]);
        let written = [key(1, 5), key(1, 6), key(1, 9), key(3, 7), key(3, 8), key(3, 1), key(3, 2)];
        written.iter().for_each(|key| batch.put(keys::lock(key, Strength::Exclusive, TxnId([1; 16])), "lock"));
        engine.write(&batch).unwrap();
        assert_eq!(engine.locks.live.lock().index.unindexed.spans().len(), 3);
        assert!(written.into_iter().all(|key| crate::locks::any(&engine, &KeySpan::point(key)).unwrap()));
    }
}
