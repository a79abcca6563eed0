//! Point lookups that reuse one RocksDB iterator.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rocksdb::{DB, DBRawIterator, ReadOptions};
use self_cell::self_cell;

use super::{RocksCursor, RocksEngine, engine_error, range_options, seek_first};
use crate::engine::{Cursor, EngineError, Reader};

/// A lookup that takes this long and finds nothing has probably skipped over many range tombstones.
const SLOW_LOOKUP: Duration = Duration::from_millis(1);
/// How long lookups use bounded iterators after a slow one. Compactions eventually remove the range tombstones.
const BOUNDED_FOR: Duration = Duration::from_secs(1);

self_cell!(
    struct CachedIterator {
        owner: Arc<DB>,
        #[not_covariant]
        dependent: DBRawIterator,
    }
);

/// A single-threaded reader of the live state, optimised for point lookups.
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
    /// The value of `Reader::time_spent`. Only a `Stopwatch` adds to it.
    spent: Cell<Duration>,
}

/// A guard that adds its own lifetime to `spent` when it is dropped.
pub(super) struct Stopwatch<'a> {
    started: Instant,
    spent: &'a Cell<Duration>,
}

impl Drop for Stopwatch<'_> {
    fn drop(&mut self) {
        self.spent.set(self.spent.get() + self.started.elapsed());
    }
}

impl PointReader {
    pub(super) const fn new(engine: Arc<RocksEngine>) -> Self {
        let spent = Cell::new(Duration::ZERO);
        Self { engine, cached: RefCell::new(None), used: Cell::new(false), bounded_until: Cell::new(None), spent }
    }

    fn stopwatch(&self) -> Stopwatch<'_> {
        Stopwatch { started: Instant::now(), spent: &self.spent }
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
                let mut options = ReadOptions::default();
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
}

impl Reader for PointReader {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let _stopwatch = self.stopwatch();
        self.engine.get(key)
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        let stopwatch = Some(self.stopwatch());
        Box::new(RocksCursor {
            iterator: self.engine.db.raw_iterator_opt(range_options(lower, upper)),
            _stopwatch: stopwatch,
        })
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let stopwatch = self.stopwatch();
        let started = stopwatch.started;
        if self.bounded_until.get().is_none_or(|until| until <= started) {
            let found = self.seek_cached(seek);
            if let Ok(Some((key, value))) = found {
                return Ok((key[..] < *upper).then_some((key, value)));
            }
            let now = Instant::now();
            if found.is_err() || now.duration_since(started) >= SLOW_LOOKUP {
                self.bounded_until.set(Some(now + BOUNDED_FOR));
            }
            if found.is_ok() {
                return Ok(None);
            }
            // The error may come from a block beyond `upper`, which is irrelevant here. Retry with a bounded iterator.
        }
        self.engine.first_in_prefix(seek, upper)
    }

    fn time_spent(&self) -> Duration {
        self.spent.get()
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
        for name in [b'a', b'c'] {
            mvcc::write(&mut batch, &key(name), Timestamp::from_wall(name.into()), Some(b"v"), None);
        }
        engine.write(&batch).unwrap();
        let point_reader = engine.point_reader();
        let found = || {
            [b'a', b'b', b'c'].map(|name| mvcc::newest(&point_reader, &key(name)).unwrap().map(|v| v.timestamp.wall))
        };
        assert_eq!(found(), [Some(97), None, Some(99)]);
        point_reader.release_if_idle();
        point_reader.release_if_idle();
        assert!(point_reader.cached.borrow().is_none(), "an idle iterator is released");
        point_reader.bounded_until.set(Some(Instant::now() + Duration::from_secs(3600)));
        assert_eq!(found(), [Some(97), None, Some(99)]);
        assert!(point_reader.cached.borrow().is_none(), "bounded lookups do not cache an iterator");
    }

    #[test]
    fn every_kind_of_read_adds_to_the_time_spent() {
        let dir = tempfile::tempdir().unwrap();
        let options = RocksOptions::with_cache(1 << 20);
        let point_reader = Arc::new(RocksEngine::open(dir.path(), options).unwrap()).point_reader();
        let reads: [&dyn Fn() -> bool; 3] =
            [&|| point_reader.get(b"a").is_ok(), &|| point_reader.cursor(b"a", b"b").seek(b"a").is_ok(), &|| {
                mvcc::newest(&point_reader, &Key::new(vec![b'a'])).is_ok()
            }];
        for read in reads {
            let before = point_reader.time_spent();
            assert!(read() && point_reader.time_spent() > before);
        }
    }
}
