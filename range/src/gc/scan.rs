//! The GC scan: one pass of a replica over the versions of its range (docs/design/durability.md, "The GC scan").
//!
//! Here a *tombstone* is an MVCC version that marks a key as deleted, and is ordinary data to RocksDB. A *deleted
//! entry* is what a RocksDB delete leaves behind until it is compacted.
//!
//! The compaction filter (`storage/src/gc.rs`) removes most garbage. But it may drop a tombstone only in a compaction
//! of all SSTs, or an older version in another file would reappear, and that rarely happens on a large store. The scan
//! therefore deletes each tombstone at or below the GC threshold together with all older versions of its key. The
//! deletes share one batch, so a crash cannot bring a deleted value back. Overwritten versions of other keys are only
//! counted, because the compaction that follows the scan drops them without a write.
//!
//! A RocksDB iterator steps over a whole *run* of adjacent deleted entries in one call, so a long run would stall later
//! reads. After every [`DELETED_RUN_MAX`] of them, the scan therefore keeps one tombstone, at which a read can stop and
//! return a resume key. A later scan removes it if compactions have removed the entries before it by then.
//!
//! The scan changes no data that a read can see or that a consistency check hashes.

use bytes::Bytes;
use flotilla_storage::engine::{EngineError, Reader, WriteBatch};
use flotilla_storage::{keys, mvcc};
use flotilla_types::{KeySpan, RecordError, RecordReader, RecordWriter, Timestamp};

use super::DELETED_RUN_MAX;
use super::estimate::{Garbage, GarbagePeriod};

const FORMAT_VERSION: u8 = 1;
/// The number of versions per page. The raftstore thread writes a page's deletes, which takes a millisecond or two.
const PAGE_VERSIONS: u64 = 2048;
/// The fixed cost of a version, which is charged to the store's GC rate limit in addition to its size. For small
/// versions, moving the iterator and deleting take longer than reading the bytes.
const VERSION_COST_BYTES: u64 = 64;
/// A tombstone and the older versions that it shadows must be deleted in one batch. If they exceed this number or size,
/// the scan leaves the key alone, and compactions remove the shadowed versions first.
const SHADOWED_VERSIONS_MAX: usize = 4096;
const SHADOWED_BYTES_MAX: u64 = 32 << 20;

/// How far a pass has got, and what it has found. Sizes are in bytes before compression.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ScanProgress {
    /// The engine key at which the next page starts. Empty before the first page and after the last one.
    key: Vec<u8>,
    /// The number of deleted entries before `key`, whether or not this pass deleted them.
    pub(crate) deleted: u64,
    /// The number of deleted entries since the last version that remains.
    run: u64,
    /// The size of all versions before `key`.
    pub(crate) scanned: u64,
    /// The size of those that became garbage at or below the GC threshold.
    pub(crate) collectable: u64,
    /// The garbage that cannot be collected yet, because it became garbage above the GC threshold.
    pub(crate) recent: Option<GarbagePeriod>,
    /// Whether another pass was requested after this one had begun.
    pub(crate) repeats: bool,
}

/// The result of reading one page.
#[derive(Debug, Default)]
pub(crate) struct Page {
    deletes: Vec<Vec<u8>>,
    /// The tombstones that end a run of deleted entries, with their values.
    kept: Vec<(Vec<u8>, Vec<u8>)>,
    pub(crate) progress: ScanProgress,
    /// The size of the versions that were read.
    pub(crate) bytes: u64,
    /// The bytes that the page counts against the rate limit.
    pub(crate) cost: u64,
}

impl Page {
    /// Moves the page's changes to `batch`, and returns the number of deleted versions.
    pub(crate) fn move_changes(&mut self, batch: &mut WriteBatch) -> u64 {
        let deleted = self.deletes.len() as u64;
        self.deletes.drain(..).for_each(|key| batch.delete(key));
        // The kept tombstones are written again. A compaction of all SSTs could otherwise drop them while the deletes
        // around them are still in a memtable, which would join the runs. Rewriting an old tombstone changes no read.
        self.kept.drain(..).for_each(|(key, value)| batch.put(key, value));
        deleted
    }

    /// Returns whether the page has reached the end of the range.
    pub(crate) const fn is_last(&self) -> bool {
        self.progress.key.is_empty()
    }
}

impl ScanProgress {
    pub(crate) const fn is_at_start(&self) -> bool {
        self.key.is_empty()
    }

    const fn count_deleted(&mut self, entries: u64) {
        self.deleted += entries;
        self.run += entries;
    }

    /// Counts a version of `bytes`. `since` is when it became garbage: its own timestamp for a tombstone, that of the
    /// next newer version for a value, and `None` for a value that is still current.
    fn count(&mut self, bytes: u64, is_tombstone: bool, since: Option<Timestamp>, threshold: Timestamp) {
        self.scanned += bytes;
        match since {
            Some(since) if since <= threshold => self.collectable += bytes,
            Some(since) => {
                let garbage = GarbagePeriod::at(since, Garbage { bytes, tombstones: u64::from(is_tombstone) });
                self.recent = Some(garbage.join(self.recent));
            }
            None => {}
        }
    }

    /// Reads the next page of `span`. A split or a merge may have changed the span since the last page.
    pub(crate) fn read_page(
        mut self,
        engine: &dyn Reader,
        span: &KeySpan,
        threshold: Timestamp,
    ) -> Result<Page, EngineError> {
        let (start, end) = keys::version_span(span);
        let mut cursor = engine.cursor(&start, &end);
        let from = std::mem::take(&mut self.key).max(start);
        let mut valid = from < end && cursor.seek(&from)?;
        let (mut deletes, mut kept, mut current_key) = (Vec::new(), Vec::new(), Vec::new());
        // The versions of a key come newest first, and `newer` is the timestamp of the one before the cursor. Once the
        // key is being deleted, `delete_start` holds `deletes.len()` and `bytes` as they were at its tombstone.
        let (mut delete_start, mut newer) = (None, None::<Timestamp>);
        // The number and size of this page's versions, and the deleted entries that the cursor has stepped over.
        let (mut seen, mut bytes, mut skipped) = (0, 0, 0);
        loop {
            let skipped_before = std::mem::replace(&mut skipped, cursor.deleted_skipped());
            self.count_deleted(skipped - skipped_before);
            let Some((prefix, at)) = valid.then(|| keys::split_version(cursor.key())).flatten() else { break };
            let full = seen >= PAGE_VERSIONS
                || bytes >= mvcc::SCAN_BUDGET_BYTES as u64
                || (seen > 0 && skipped >= mvcc::SCAN_BUDGET_DELETED);
            // A page never ends within a key that is being deleted, but may end within another. The next page then does
            // not know the newer versions, and may delete a tombstone that one of them shadows. That is safe, because
            // it deletes all older versions too.
            if full && (prefix != current_key || delete_start.is_none()) {
                self.key = cursor.key().to_vec();
                break;
            }
            if prefix != current_key {
                prefix.clone_into(&mut current_key);
                (delete_start, newer) = (None, None);
            }
            let (size, is_tombstone) =
                ((cursor.key().len() + cursor.value().len()) as u64, mvcc::is_deletion(cursor.value())?);
            self.count(size, is_tombstone, if is_tombstone { Some(at) } else { newer }, threshold);
            let is_collectable_tombstone = is_tombstone && at <= threshold && newer.is_none_or(|it| it > threshold);
            if is_collectable_tombstone {
                delete_start = Some((deletes.len(), bytes));
            }
            match delete_start {
                // Keep this tombstone to end the run. The versions that it shadows are still deleted.
                Some(_) if is_collectable_tombstone && self.run >= DELETED_RUN_MAX => {
                    kept.push((cursor.key().to_vec(), cursor.value().to_vec()));
                    self.run = 0;
                }
                Some((begin, bytes_before)) => {
                    deletes.push(cursor.key().to_vec());
                    self.count_deleted(1);
                    if deletes.len() - begin > SHADOWED_VERSIONS_MAX || bytes - bytes_before > SHADOWED_BYTES_MAX {
                        // Too large for one batch: undo the deletes of this key.
                        self.deleted -= deletes.drain(begin..).len() as u64;
                        (self.run, delete_start) = (0, None);
                    }
                }
                None => self.run = 0,
            }
            (newer, seen, bytes) = (Some(at), seen + 1, bytes + size);
            valid = cursor.next()?;
        }
        Ok(Page { deletes, kept, progress: self, bytes, cost: bytes + (seen + skipped) * VERSION_COST_BYTES })
    }

    pub(super) fn encode(&self) -> Bytes {
        let record = RecordWriter::new(FORMAT_VERSION).bytes(&self.key).u64(self.deleted).u64(self.run);
        let record = record.u64(self.scanned).u64(self.collectable).u8(u8::from(self.repeats));
        GarbagePeriod::write_optional(self.recent, record).finish().into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("GC scan", FORMAT_VERSION, bytes)?;
        let progress = Self {
            key: record.bytes()?.to_vec(),
            deleted: record.u64()?,
            run: record.u64()?,
            scanned: record.u64()?,
            collectable: record.u64()?,
            repeats: record.flag()?,
            recent: GarbagePeriod::read_optional(&mut record)?,
        };
        record.end()?;
        Ok(progress)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::Engine;
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::Key;
    use proptest::prelude::*;

    use super::*;

    const KEYS: u16 = 40;

    fn key(n: u16) -> Key {
        flotilla_types::keys::user(&n.to_be_bytes())
    }

    fn get(engine: &dyn Reader, n: u16, wall: u64) -> Option<Timestamp> {
        let window = mvcc::ReadWindow::exactly(Timestamp::from_wall(wall));
        mvcc::get(engine, &key(n), window).unwrap().map(|row| row.timestamp)
    }

    /// Runs one pass, and calls `after_page` whenever it has written the changes of a page.
    fn scan(engine: &MemoryEngine, threshold: u64, after_page: impl Fn()) -> ScanProgress {
        let mut progress = ScanProgress::default();
        loop {
            let mut page = progress.read_page(engine, &KeySpan::ALL, Timestamp::from_wall(threshold)).unwrap();
            let mut batch = WriteBatch::default();
            page.move_changes(&mut batch);
            engine.write(&batch).unwrap();
            after_page();
            progress = ScanProgress::decode(&page.progress.encode()).unwrap();
            assert_eq!(progress, page.progress);
            if page.is_last() {
                return progress;
            }
        }
    }

    /// Writes versions, given as key, wall time and value, and returns their size.
    fn write<'a>(engine: &MemoryEngine, versions: impl IntoIterator<Item = (u16, u64, Option<&'a [u8]>)>) -> u64 {
        let mut batch = WriteBatch::default();
        for (n, wall, value) in versions {
            mvcc::write(&mut batch, &key(n), Timestamp::from_wall(wall), value, None);
        }
        engine.write(&batch).unwrap();
        batch.bytes as u64
    }

    const VALUE: Option<&[u8]> = Some(b"v");

    proptest! {
        #![proptest_config(ProptestConfig { cases: 16, ..ProptestConfig::default() })]

        #[test]
        fn scan_removes_all_tombstones_without_changing_reads(
            deletes in prop::collection::vec((0..KEYS, prop::bool::weighted(0.4)), 1500..6000),
            threshold in 0u64..6200,
        ) {
            let engine = MemoryEngine::new();
            write(&engine, deletes.iter().zip(1..).map(|((n, deletes), wall)| (*n, wall, VALUE.filter(|_| !deletes))));
            let walls = [threshold + 1, threshold + 2, threshold + 40, u64::MAX];
            let reads = || (0..KEYS).flat_map(|n| walls.map(|wall| get(&engine, n, wall))).collect::<Vec<_>>();
            let before = reads();
            scan(&engine, threshold, || assert_eq!(reads(), before));
            for n in 0..KEYS {
                let newest = mvcc::newest_at(&engine, &key(n), Timestamp::from_wall(threshold)).unwrap();
                prop_assert!(newest.is_none_or(|version| version.value.is_some()), "a tombstone remains");
            }
        }
    }

    #[test]
    fn garbage_is_measured_on_both_sides_of_the_threshold() {
        let engine = MemoryEngine::new();
        let live = write(&engine, [(1, 9, VALUE), (3, 30, VALUE)]);
        let collectable = write(&engine, [(1, 5, VALUE), (2, 10, None), (2, 4, VALUE)]);
        let recent = write(&engine, [(3, 2, VALUE), (4, 20, None), (4, 3, VALUE)]);
        let found = scan(&engine, 10, || {});
        assert_eq!((found.scanned, found.collectable, found.deleted), (live + collectable + recent, collectable, 2));
        let amount = Garbage { bytes: recent, tombstones: 1 };
        assert_eq!(found.recent, Some(GarbagePeriod { first: 20, last: 30, amount }));
    }

    #[test]
    fn page_size_is_bounded_in_bytes() {
        let (engine, value) = (MemoryEngine::new(), vec![7; 1 << 20]);
        write(&engine, (0..20).map(|n| (n, 1, Some(&value[..]))));
        let page = ScanProgress::default().read_page(&engine, &KeySpan::ALL, Timestamp::from_wall(1)).unwrap();
        assert!(page.deletes.is_empty() && !page.is_last(), "20 MiB must take several pages");
    }

    #[test]
    fn tombstone_ends_each_run_of_deleted_entries_until_they_are_compacted() {
        let engine = MemoryEngine::new();
        write(&engine, (0..5000).flat_map(|n| [(n, 1, VALUE), (n, 2, None)]));
        let remaining = || {
            scan(&engine, 2, || {});
            assert!((0..5000).all(|n| get(&engine, n, 1).is_none()), "a value remains");
            (0..5000).filter(|n| mvcc::newest(&engine, &key(*n)).unwrap().is_some()).collect::<Vec<_>>()
        };
        assert_eq!(remaining(), [2048, 4097]);
        // The in-memory engine keeps no deleted entries.
        assert_eq!(remaining(), Vec::<u16>::new());
    }
}
