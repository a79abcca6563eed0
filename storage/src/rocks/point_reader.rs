//! The raftstore's reader: it reads only from memory, and reuses one RocksDB iterator for point lookups. So does an
//! engine snapshot that has many lookups.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rocksdb::{DB, DBRawIterator, ReadOptions, ReadTier, Snapshot};
use self_cell::self_cell;

use super::{RocksCursor, RocksEngine, engine_error, prefix_options, range_options, seek_first};
use crate::engine::{Cursor, EngineError, Reader};

/// A lookup that takes this long and finds nothing has probably skipped over many range tombstones.
const SLOW_LOOKUP: Duration = Duration::from_millis(1);
/// How long lookups use bounded iterators after a slow one. Compactions eventually remove the range tombstones.
const BOUNDED_FOR: Duration = Duration::from_secs(1);
/// Maximum number of deleted or overwritten entries that one move of a cursor steps over.
const SKIPPED_ENTRIES_MAX: u64 = 1024;
/// An engine snapshot keeps an iterator after this many lookups. Most snapshots have only a few.
const LOOKUPS_BEFORE_REUSE: u32 = 8;

self_cell!(
    struct CachedIterator {
        owner: Arc<DB>,
        #[not_covariant]
        dependent: DBRawIterator,
    }
);

/// A single-threaded reader of the live state, optimised for point lookups.
///
/// It uses only the memtables and the block cache. A read that needs anything else fails with
/// [`EngineError::WouldBlock`], and so does a cursor that would have to step over many deleted entries.
///
/// Creating an iterator costs more than a seek, so the reader caches one and refreshes it for each lookup. The cached
/// iterator pins obsolete memtables and SSTs until the next lookup or until [`PointReader::release_if_idle`] drops it.
///
/// HAZARD: an iterator's bounds cannot be changed, so the cached one has none. A seek for a missing key then skips over
/// all following range tombstones, and a store has many after replicas have moved away. After a slow lookup, the reader
/// therefore falls back to bounded iterators for a while.
pub struct PointReader {
    engine: Arc<RocksEngine>,
    cached: RefCell<Option<CachedIterator>>,
    /// Whether the cached iterator was used since the last call to `release_if_idle`.
    used: Cell<bool>,
    /// After a slow lookup, the time until which lookups use bounded iterators.
    bounded_until: Cell<Option<Instant>>,
}

/// Restricts `options` to the memtables and the block cache.
fn cache_only(mut options: ReadOptions) -> ReadOptions {
    options.set_read_tier(ReadTier::BlockCache);
    options
}

impl PointReader {
    pub(super) const fn new(engine: Arc<RocksEngine>) -> Self {
        Self { engine, cached: RefCell::new(None), used: Cell::new(false), bounded_until: Cell::new(None) }
    }

    /// Drops the cached iterator unless it was used since the previous call. Call this periodically.
    pub fn release_if_idle(&self) {
        if !self.used.replace(false) {
            self.cached.take();
        }
    }

    fn seek_cached(&self, seek: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.used.set(true);
        let mut slot = self.cached.borrow_mut();
        // The iterator is put back only on success, so one that hit an error is not reused.
        let mut cached = match slot.take() {
            Some(mut cached) => {
                let refreshed = cached.with_dependent_mut(|_, iterator| iterator.refresh());
                refreshed.map_err(|error| engine_error("refresh an iterator", &error))?;
                cached
            }
            None => CachedIterator::new(Arc::clone(&self.engine.db), |db| {
                let mut options = cache_only(ReadOptions::default());
                options.set_prefix_same_as_start(true);
                // Free obsolete memtables and SSTs in the background instead of on the reader's thread.
                options.set_background_purge_on_iterator_cleanup(true);
                db.raw_iterator_opt(options)
            }),
        };
        let found = cached.with_dependent_mut(|_, iterator| seek_first(iterator, seek))?;
        *slot = Some(cached);
        Ok(found)
    }

    /// Repeats a slow lookup, and returns whether it is slow again. On a busy machine, the first one has usually just
    /// been preempted, which would otherwise keep the reader on bounded iterators.
    fn is_slow_again(&self, seek: &[u8]) -> bool {
        let started = Instant::now();
        self.seek_cached(seek).is_err() || started.elapsed() >= SLOW_LOOKUP
    }
}

impl Reader for PointReader {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let found = self.engine.db.get_opt(key, &cache_only(ReadOptions::default()));
        Ok(found.map_err(|error| engine_error("read a key", &error))?.map(Bytes::from))
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        if let Some(cursor) = self.engine.locks.cursor(self, lower, upper) {
            return Box::new(cursor);
        }
        let mut options = cache_only(range_options(lower, upper));
        options.set_max_skippable_internal_keys(SKIPPED_ENTRIES_MAX);
        Box::new(RocksCursor::new(self.engine.db.raw_iterator_opt(options)))
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        if let Some(cursor) = self.engine.locks.cursor(self, seek, upper) {
            return cursor.first_in_prefix(seek);
        }
        let started = Instant::now();
        if self.bounded_until.get().is_none_or(|until| until <= started) {
            let found = self.seek_cached(seek);
            if let Ok(Some((key, value))) = found {
                return Ok((key[..] < *upper).then_some((key, value)));
            }
            let now = Instant::now();
            let has_failed = found.as_ref().is_err_and(|error| *error != EngineError::WouldBlock);
            if has_failed || (now.duration_since(started) >= SLOW_LOOKUP && self.is_slow_again(seek)) {
                self.bounded_until.set(Some(now + BOUNDED_FOR));
            }
            if found.is_ok() {
                return Ok(None);
            }
            // The error may come from a block beyond `upper`, which is irrelevant here. Retry with a bounded iterator.
        }
        seek_first(&mut self.engine.db.raw_iterator_opt(cache_only(prefix_options(upper))), seek)
    }
}

/// The point lookups of one engine snapshot. The hazard of [`PointReader`] applies, so a slow lookup ends the reuse.
#[derive(Default)]
pub(super) struct SnapshotLookups {
    count: u32,
    cached: Option<CachedIterator>,
    is_bounded: bool,
}

impl SnapshotLookups {
    /// Implements [`Reader::first_in_prefix`] for `snapshot`, which must be the same one of `db` in every call.
    pub(super) fn first_in_prefix(
        &mut self,
        db: &Arc<DB>,
        snapshot: &Snapshot<'_>,
        seek: &[u8],
        upper: &[u8],
    ) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.count = self.count.saturating_add(1);
        if self.count > LOOKUPS_BEFORE_REUSE && !self.is_bounded {
            let cached = self.cached.get_or_insert_with(|| {
                let mut options = ReadOptions::default();
                options.set_snapshot(snapshot);
                options.set_prefix_same_as_start(true);
                CachedIterator::new(Arc::clone(db), |db| db.raw_iterator_opt(options))
            });
            let mut timed_seek = || {
                let started = Instant::now();
                let found = cached.with_dependent_mut(|_, iterator| seek_first(iterator, seek));
                (found, started.elapsed() >= SLOW_LOOKUP)
            };
            if let (Ok(found), is_slow) = timed_seek() {
                // A lookup that has only waited for the disk or the CPU is fast the second time.
                self.is_bounded = found.is_none() && is_slow && timed_seek().1;
                return Ok(found.filter(|(key, _)| key[..] < *upper));
            }
            // The error may come from a block beyond `upper`, which is irrelevant here.
            self.is_bounded = true;
        }
        seek_first(&mut snapshot.raw_iterator_opt(prefix_options(upper)), seek)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Key, Timestamp};

    use super::*;
    use crate::engine::{Engine, WriteBatch};
    use crate::mvcc;
    use crate::rocks::RocksOptions;

    #[test]
    fn bounded_lookups_return_the_same_results() {
        let dir = tempfile::tempdir().unwrap();
        let options = RocksOptions::with_cache(1 << 20);
        let engine = Arc::new(RocksEngine::open(dir.path(), options).unwrap());
        let mut batch = WriteBatch::default();
        let key = |name: u8| Key::new(vec![name]);
        for name in *b"ac" {
            mvcc::write(&mut batch, &key(name), Timestamp::from_wall(name.into()), Some(b"v"), None);
        }
        engine.write(&batch).unwrap();
        let point_reader = engine.point_reader();
        let found = || b"abc".map(|name| mvcc::newest(&point_reader, &key(name)).unwrap().map(|v| v.timestamp.wall));
        assert_eq!(found(), [Some(97), None, Some(99)]);
        point_reader.release_if_idle();
        point_reader.release_if_idle();
        assert!(point_reader.cached.borrow().is_none(), "an idle iterator is released");
        point_reader.bounded_until.set(Some(Instant::now() + Duration::from_secs(3600)));
        assert_eq!(found(), [Some(97), None, Some(99)]);
        assert!(point_reader.cached.borrow().is_none(), "bounded lookups do not cache an iterator");
    }

    #[test]
    fn the_reused_iterator_of_a_snapshot_sees_no_later_write() {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(dir.path(), RocksOptions::with_cache(1 << 20)).unwrap();
        let write = |wall, step| {
            let mut batch = WriteBatch::default();
            for name in (0..40_u8).step_by(step) {
                mvcc::write(&mut batch, &Key::new(vec![name]), Timestamp::from_wall(wall), Some(b"v"), None);
            }
            engine.write(&batch).unwrap();
        };
        write(1, 2);
        let snapshot = engine.snapshot();
        write(2, 1);
        for name in (0..40_u8).rev() {
            let newest = mvcc::newest(snapshot.as_ref(), &Key::new(vec![name])).unwrap();
            assert_eq!(newest.map(|version| version.timestamp.wall), name.is_multiple_of(2).then_some(1), "{name}");
        }
    }

    /// Earlier RocksDB versions reported some cache misses as an empty value, which would be a wrong result here.
    #[test]
    fn uncached_data_would_block_until_another_reader_has_read_it() {
        let key = Key::new("k");
        let physical = crate::keys::version(&key, Timestamp::from_wall(1));
        type Read<'a> = &'a dyn Fn(&dyn Reader) -> Result<bool, EngineError>;
        let reads: [Read<'_>; 3] = [
            &|reader| Ok(reader.get(&physical)?.is_some()),
            &|reader| reader.cursor(&physical, &[0xff]).seek(&physical),
            &|reader| Ok(mvcc::newest(reader, &key)?.is_some()),
        ];
        for read in reads {
            let dir = tempfile::tempdir().unwrap();
            let engine = Arc::new(RocksEngine::open(dir.path(), RocksOptions::with_cache(8 << 20)).unwrap());
            let mut batch = WriteBatch::default();
            mvcc::write(&mut batch, &key, Timestamp::from_wall(1), Some(b"v"), None);
            engine.write(&batch).unwrap();
            let point_reader = engine.point_reader();
            assert_eq!(read(&point_reader), Ok(true), "from the memtable");
            engine.flush().unwrap();
            assert_eq!(read(&point_reader), Err(EngineError::WouldBlock));
            assert_eq!(read(engine.snapshot().as_ref()), Ok(true));
            assert_eq!(read(&point_reader), Ok(true), "from the block cache");
        }
    }

    #[test]
    fn cursor_would_block_behind_many_deleted_entries() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Arc::new(RocksEngine::open(dir.path(), RocksOptions::with_cache(8 << 20)).unwrap());
        let mut batch = WriteBatch::default();
        (0..2 * SKIPPED_ENTRIES_MAX).for_each(|n| batch.delete(n.to_be_bytes().to_vec()));
        engine.write(&batch).unwrap();
        assert_eq!(engine.point_reader().cursor(&[0], &[1]).seek(&[0]), Err(EngineError::WouldBlock));
        assert_eq!(engine.cursor(&[0], &[1]).seek(&[0]), Ok(false));
    }
}
