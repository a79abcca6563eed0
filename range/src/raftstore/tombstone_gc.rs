//! Removes MVCC tombstones of keys that are never written again (docs/design/durability.md, "MVCC garbage collection").
//!
//! A compaction may drop a tombstone only if it includes all SSTs, which rarely happens on a large store. When the
//! leader has counted enough tombstones below a new GC threshold, each store therefore scans the range once, one page
//! at a time, in the read pool. It deletes each tombstone at or below the threshold together with all older versions of
//! the key. The deletes share one batch, so a crash cannot bring a deleted value back.
//!
//! RocksDB steps over any number of adjacent deleted entries in one call, which a scan cannot interrupt. One tombstone
//! is therefore left in place after every [`DELETED_RUN_MAX`] of them. A later scan removes it if compactions have
//! removed the entries before it by then.
//!
//! The scan needs neither the Raft log nor a lease, and does not wake the range. It changes no data that a read can see
//! or that a consistency check hashes.

use std::collections::VecDeque;
use std::time::Duration;

use flotilla_storage::engine::{EngineError, Reader, WriteBatch};
use flotilla_storage::{keys, mvcc};
use flotilla_types::{Generation, KeySpan, RangeId, Timestamp};

use super::snapshots::Snapshots;
use super::table::ReplicaTable;
use crate::event::{Effect, ReadHandle, ReadTask};
use crate::gc::{COMPACT_DELETED_MIN, DELETED_RUN_MAX};
use crate::iteration::IterationOutput;
use crate::raft::Ctx;

/// The number of versions per page, and the pause between pages. Both bound the load on the disk.
const PAGE_VERSIONS: usize = 256;
pub(super) const PAGE_INTERVAL: Duration = Duration::from_millis(20);
/// A key is skipped if the versions below its tombstone exceed this number or size. Compactions will remove most of
/// them first.
const SHADOWED_VERSIONS_MAX: usize = 4096;
const SHADOWED_BYTES_MAX: usize = 32 << 20;

/// The scans in progress, at most one per range. They are served round-robin, one page at a time.
#[derive(Debug, Default)]
pub(super) struct TombstoneGc {
    queue: VecDeque<(RangeId, Scan)>,
    next_page_at: Duration,
    /// The page of the first scan in `queue` that the read pool is reading.
    page: Option<ReadHandle<Result<Page, EngineError>>>,
}

/// The result of reading one page.
struct Page {
    /// The generation of the range's descriptor when the page was started.
    generation: Generation,
    changes: Changes,
    /// The new value of [`Scan::position`].
    position: Position,
}

/// The engine changes for one page.
#[derive(Debug, Default, PartialEq, Eq)]
struct Changes {
    deletes: Vec<Vec<u8>>,
    /// The tombstones that end a run of deleted entries, with their values.
    kept: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Changes {
    fn add_to(self, batch: &mut WriteBatch) {
        self.deletes.into_iter().for_each(|key| batch.delete(key));
        // They are written again, because a full compaction would drop the old copies while the deletes are still in a
        // memtable. A tombstone that reappears below a newer version changes no read.
        self.kept.into_iter().for_each(|(key, value)| batch.put(key, value));
    }
}

/// How far a scan has got.
#[derive(Debug, Clone, Default)]
struct Position {
    /// The key at which the next page starts, or `None` at the start of the range.
    key: Option<Vec<u8>>,
    /// The number of deleted entries before `key`, whether or not this scan deleted them. `run` counts only those since
    /// the last live entry.
    deleted: u64,
    run: u64,
}

impl Position {
    const fn pass_deleted(&mut self, entries: u64) {
        self.deleted += entries;
        self.run += entries;
    }
}

#[derive(Debug, Clone)]
struct Scan {
    threshold: Timestamp,
    position: Position,
    /// Whether the threshold rose during the scan, so that the keys already passed need a second scan.
    rescan: bool,
}

impl TombstoneGc {
    /// Schedules a scan of a range below a durable GC threshold. A scan in progress continues with the higher threshold
    /// and then restarts.
    pub(super) fn add(&mut self, range: RangeId, threshold: Timestamp) {
        let is_being_read = self.is_being_read(range);
        match self.queue.iter_mut().find(|(queued, _)| *queued == range) {
            Some((_, scan)) if scan.threshold < threshold => {
                scan.threshold = threshold;
                scan.rescan = scan.position.key.is_some() || is_being_read;
            }
            Some(_) => {}
            None => self.queue.push_back((range, Scan { threshold, position: Position::default(), rescan: false })),
        }
    }

    fn is_being_read(&self, range: RangeId) -> bool {
        self.page.is_some() && self.queue.front().is_some_and(|(first, _)| *first == range)
    }

    /// Restarts the scan of a range whose data a Raft snapshot has replaced. The snapshot may hold older versions than
    /// the scan has seen, and deleting the tombstones that hide them would bring them back.
    pub(super) fn on_restored(&mut self, range: RangeId) {
        if self.is_being_read(range) {
            self.page = None;
        }
        self.queue
            .iter_mut()
            .filter(|(queued, _)| *queued == range)
            .for_each(|(_, scan)| scan.position = Position::default());
    }

    /// Adds the deletes of a page that has been read to the iteration's batch, and starts the next page if it is due.
    /// The error names the range that could not be read.
    pub(super) fn run(
        &mut self,
        ctx: &Ctx<'_>,
        replicas: &ReplicaTable,
        snapshots: &Snapshots,
        out: &mut IterationOutput,
    ) -> Result<(), (RangeId, EngineError)> {
        let finished = ReadHandle::take_from(&mut self.page);
        if finished.is_none() && self.next_wake().is_none_or(|at| at > ctx.mono) {
            return Ok(());
        }
        self.next_page_at = ctx.mono + PAGE_INTERVAL;
        let Some((range, mut scan)) = self.queue.pop_front() else { return Ok(()) };
        let Some(descriptor) = replicas.get_healthy(range).map(|replica| replica.descriptor()) else { return Ok(()) };
        let generation = descriptor.generation;
        match finished {
            // The snapshot could be ingested before the deletes are written.
            _ if snapshots.is_receiving(range) => self.queue.push_back((range, scan)),
            None => {
                let (span, mut copy) = (descriptor.span.clone(), scan.clone());
                let (task, page) = ReadTask::background(range, move |snapshot| -> Result<Page, EngineError> {
                    let changes = copy.next_page(snapshot, &span)?;
                    Ok(Page { generation, changes, position: copy.position })
                });
                self.page = Some(page);
                self.queue.push_front((range, scan));
                out.effects.push(Effect::Read(task));
            }
            Some(Ok(Ok(page))) if page.generation == generation => {
                let swept = page.changes.deletes.len() as u64;
                if swept > 0 {
                    out.effects.push(Effect::Count("flotilla_gc_versions_swept_total", swept));
                }
                page.changes.add_to(&mut out.batch);
                scan.position = page.position;
                if scan.position.key.is_none() && std::mem::take(&mut scan.position).deleted >= COMPACT_DELETED_MIN {
                    out.effects.push(Effect::Compact(keys::version_span(&descriptor.span)));
                }
                self.requeue(range, scan);
            }
            Some(Ok(Err(error))) => return Err((range, error)),
            // The pool was full, or a split may have given some of the keys to another range. Repeat the page.
            Some(Err(_) | Ok(Ok(_))) => self.queue.push_back((range, scan)),
        }
        Ok(())
    }

    /// Moves a scan to the back of the queue after a page, unless it is complete.
    fn requeue(&mut self, range: RangeId, mut scan: Scan) {
        if scan.position.key.is_some() || std::mem::take(&mut scan.rescan) {
            self.queue.push_back((range, scan));
        }
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        (!self.queue.is_empty() && self.page.is_none()).then_some(self.next_page_at)
    }
}

impl Scan {
    /// Reads one page and returns its changes. Leaves `position` at the start of the next page, or without a key at the
    /// end of the span.
    fn next_page(&mut self, engine: &dyn Reader, span: &KeySpan) -> Result<Changes, EngineError> {
        let ((start, end), position) = (keys::version_span(span), &mut self.position);
        let mut cursor = engine.cursor(&start, &end);
        let from = position.key.take().filter(|from| *from > start).unwrap_or(start);
        let mut valid = cursor.seek(&from)?;
        let (mut deletes, mut kept, mut current) = (Vec::new(), Vec::new(), Vec::new());
        // For the current key: where its deletion began (index into `deletes`, bytes read), if it is being deleted, and
        // whether its newest version at or below the threshold has been seen.
        let (mut delete_start, mut newest_seen) = (None, false);
        let (mut seen, mut bytes_read, mut skipped) = (0, 0, 0);
        loop {
            let skipped_before = std::mem::replace(&mut skipped, cursor.deleted_skipped());
            position.pass_deleted(skipped - skipped_before);
            let Some((prefix, at)) = valid.then(|| keys::split_version(cursor.key())).flatten() else { break };
            let full = seen >= PAGE_VERSIONS
                || bytes_read >= mvcc::SCAN_BUDGET_BYTES
                || (seen > 0 && skipped >= mvcc::SCAN_BUDGET_DELETED);
            // The page may end in the middle of a key that is not being deleted. Its remaining versions are either
            // above the threshold or shadowed, so the next page may safely treat a shadowed tombstone as the newest and
            // delete it.
            if full && (prefix != current || delete_start.is_none()) {
                position.key = Some(cursor.key().to_vec());
                break;
            }
            if prefix != current {
                (current, delete_start, newest_seen) = (prefix.to_vec(), None, false);
            }
            let is_collectable_tombstone = at <= self.threshold && !newest_seen && mvcc::is_deletion(cursor.value())?;
            newest_seen |= at <= self.threshold;
            if is_collectable_tombstone {
                delete_start = Some((deletes.len(), bytes_read));
            }
            match delete_start {
                Some(_) if is_collectable_tombstone && position.run >= DELETED_RUN_MAX => {
                    kept.push((cursor.key().to_vec(), cursor.value().to_vec()));
                    position.run = 0;
                }
                Some((begin, bytes_before)) => {
                    deletes.push(cursor.key().to_vec());
                    position.pass_deleted(1);
                    if deletes.len() - begin > SHADOWED_VERSIONS_MAX || bytes_read - bytes_before > SHADOWED_BYTES_MAX {
                        position.deleted -= deletes.drain(begin..).len() as u64;
                        (position.run, delete_start) = (0, None);
                    }
                }
                None => position.run = 0,
            }
            seen += 1;
            bytes_read += cursor.key().len() + cursor.value().len();
            valid = cursor.next()?;
        }
        Ok(Changes { deletes, kept })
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

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn scan_removes_all_tombstones_without_changing_reads(
            writes in prop::collection::vec((0..KEYS, prop::bool::weighted(0.4)), 0..1500),
            threshold in 0u64..1600,
        ) {
            let engine = MemoryEngine::new();
            let mut batch = WriteBatch::default();
            for ((n, deletes), wall) in writes.iter().zip(1u64..) {
                let value = (!deletes).then_some(&b"v"[..]);
                mvcc::write(&mut batch, &key(*n), Timestamp::from_wall(wall), value, None);
            }
            engine.write(&batch).unwrap();
            let walls = [threshold + 1, threshold + 2, threshold + 40, u64::MAX];
            let reads = || (0..KEYS).flat_map(|n| walls.map(|wall| get(&engine, n, wall))).collect::<Vec<_>>();
            let before = reads();
            let position = Position::default();
            let mut scan = Scan { threshold: Timestamp::from_wall(threshold), position, rescan: false };
            loop {
                let mut batch = WriteBatch::default();
                scan.next_page(&engine, &KeySpan::ALL).unwrap().add_to(&mut batch);
                engine.write(&batch).unwrap();
                prop_assert_eq!(reads(), before.clone(), "after every page");
                if scan.position.key.is_none() {
                    break;
                }
            }
            for n in 0..KEYS {
                let newest = mvcc::newest_at(&engine, &key(n), Timestamp::from_wall(threshold)).unwrap();
                prop_assert!(newest.is_none_or(|version| version.value.is_some()), "a tombstone remains");
            }
        }
    }

    /// Scans one page of the next range and applies the deletes.
    fn scan_page(gc: &mut TombstoneGc, engine: &MemoryEngine) -> Option<RangeId> {
        let (range, mut scan) = gc.queue.pop_front()?;
        let mut batch = WriteBatch::default();
        scan.next_page(engine, &KeySpan::ALL).unwrap().add_to(&mut batch);
        engine.write(&batch).unwrap();
        gc.requeue(range, scan);
        Some(range)
    }

    /// Returns an engine with tombstones for 1,000 keys, alternating between timestamps 1 and 2.
    fn tombstones() -> MemoryEngine {
        let engine = MemoryEngine::new();
        let mut batch = WriteBatch::default();
        for n in 0..1000 {
            mvcc::write(&mut batch, &key(n), Timestamp::from_wall(1 + u64::from(n % 2)), None, None);
        }
        engine.write(&batch).unwrap();
        engine
    }

    #[test]
    fn threshold_raised_during_scan_causes_rescan() {
        let (engine, mut gc) = (tombstones(), TombstoneGc::default());
        gc.add(RangeId(1), Timestamp::from_wall(1));
        scan_page(&mut gc, &engine);
        gc.add(RangeId(1), Timestamp::from_wall(2));
        while scan_page(&mut gc, &engine).is_some() {}
        let (start, end) = keys::version_span(&KeySpan::ALL);
        assert!(!engine.cursor(&start, &end).seek(&start).unwrap(), "a tombstone remains");
    }

    #[test]
    fn page_size_is_bounded_in_bytes() {
        let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
        for n in 0..20 {
            mvcc::write(&mut batch, &key(n), Timestamp::from_wall(1), Some(&[7; 1 << 20]), None);
        }
        engine.write(&batch).unwrap();
        let mut scan = Scan { threshold: Timestamp::from_wall(1), position: Position::default(), rescan: false };
        assert_eq!(scan.next_page(&engine, &KeySpan::ALL).unwrap(), Changes::default());
        assert!(scan.position.key.is_some(), "20 MiB must take several pages");
    }

    #[test]
    fn tombstone_ends_each_run_of_deleted_entries_until_they_are_compacted() {
        let (engine, mut gc, mut batch) = (MemoryEngine::new(), TombstoneGc::default(), WriteBatch::default());
        for n in 0..5000 {
            mvcc::write(&mut batch, &key(n), Timestamp::from_wall(1), Some(b"v"), None);
            mvcc::write(&mut batch, &key(n), Timestamp::from_wall(2), None, None);
        }
        engine.write(&batch).unwrap();
        let mut remaining = || {
            gc.add(RangeId(1), Timestamp::from_wall(2));
            while scan_page(&mut gc, &engine).is_some() {}
            assert!((0..5000).all(|n| get(&engine, n, 1).is_none()), "a value remains");
            (0..5000).filter(|n| mvcc::newest(&engine, &key(*n)).unwrap().is_some()).collect::<Vec<_>>()
        };
        assert_eq!(remaining(), [2048, 4097]);
        // The in-memory engine keeps no deleted entries.
        assert_eq!(remaining(), Vec::<u16>::new());
    }

    #[test]
    fn ranges_are_scanned_round_robin() {
        let (engine, mut gc) = (tombstones(), TombstoneGc::default());
        [3, 1, 2].into_iter().for_each(|range| gc.add(RangeId(range), Timestamp::ZERO));
        let requeue: Vec<_> = (0..6).map(|_| scan_page(&mut gc, &engine).unwrap().0).collect();
        assert_eq!(requeue, [3, 1, 2, 3, 1, 2]);
    }
}
