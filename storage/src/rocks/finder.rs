//! Point lookups that reuse one RocksDB iterator.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rocksdb::{DB, DBRawIterator, ReadOptions};
use self_cell::self_cell;

use super::{RocksCursor, RocksEngine, failed, first_of, walk};
use crate::engine::{Cursor, EngineError, Reader};

/// A lookup that takes this long and finds nothing has probably skipped over many range tombstones.
const SLOW: Duration = Duration::from_millis(1);
/// How long lookups use bounded iterators after a slow one. Compactions eventually remove the range tombstones.
const WARY: Duration = Duration::from_secs(1);

self_cell!(
    struct Kept {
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
    kept: RefCell<Option<Kept>>,
    /// Whether the cached iterator was used since the last call to `release_if_idle`.
    used: Cell<bool>,
    /// After a slow lookup, the time until which lookups use bounded iterators.
    wary_until: Cell<Option<Instant>>,
    /// The value of `Reader::time_spent`. Only a `Stopwatch` adds to it.
    spent: Cell<Duration>,
}

/// A guard that adds its own lifetime to `spent` when it is dropped.
pub(super) struct Stopwatch<'a> {
    began: Instant,
    spent: &'a Cell<Duration>,
}

impl Drop for Stopwatch<'_> {
    fn drop(&mut self) {
        self.spent.set(self.spent.get() + self.began.elapsed());
    }
}

impl PointReader {
    pub(super) const fn new(engine: Arc<RocksEngine>) -> Self {
        let spent = Cell::new(Duration::ZERO);
        Self { engine, kept: RefCell::new(None), used: Cell::new(false), wary_until: Cell::new(None), spent }
    }

    fn stopwatch(&self) -> Stopwatch<'_> {
        Stopwatch { began: Instant::now(), spent: &self.spent }
    }

    /// Drops the cached iterator unless it was used since the previous call. Call this periodically.
    pub fn rest(&self) {
        if !self.used.replace(false) {
            self.kept.take();
        }
    }

    fn look(&self, seek: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.used.set(true);
        let mut place = self.kept.borrow_mut();
        // The iterator is put back only on success, so one that hit an error is not reused.
        let mut kept = match place.take() {
            Some(mut kept) => {
                let renewed = kept.with_dependent_mut(|_, iterator| iterator.refresh());
                renewed.map_err(|error| failed("renew a view", &error))?;
                kept
            }
            None => Kept::new(Arc::clone(&self.engine.db), |db| {
                let mut options = ReadOptions::default();
                options.set_prefix_same_as_start(true);
                // Free obsolete memtables and SSTs in the background instead of on the reader's thread.
                options.set_background_purge_on_iterator_cleanup(true);
                db.raw_iterator_opt(options)
            }),
        };
        let found = kept.with_dependent_mut(|_, iterator| first_of(iterator, seek))?;
        *place = Some(kept);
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
        Box::new(RocksCursor { iterator: self.engine.db.raw_iterator_opt(walk(lower, upper)), _stopwatch: stopwatch })
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let stopwatch = self.stopwatch();
        let began = stopwatch.began;
        if self.wary_until.get().is_none_or(|until| until <= began) {
            let found = self.look(seek);
            if let Ok(Some((key, value))) = found {
                return Ok((key[..] < *upper).then_some((key, value)));
            }
            let now = Instant::now();
            if found.is_err() || now.duration_since(began) >= SLOW {
                self.wary_until.set(Some(now + WARY));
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
    fn who_is_wary_finds_the_same() {
        let dir = tempfile::tempdir().unwrap();
        let options = RocksOptions { cache_bytes: 1 << 20, background_jobs: 2 };
        let engine = Arc::new(RocksEngine::open(dir.path(), options).unwrap());
        let mut batch = WriteBatch::default();
        let key = |name: u8| Key::new(vec![name]);
        for name in [b'a', b'c'] {
            mvcc::write(&mut batch, &key(name), Timestamp::from_wall(name.into()), Some(b"v"), None);
        }
        engine.write(&batch).unwrap();
        let finder = engine.finder();
        let found =
            || [b'a', b'b', b'c'].map(|name| mvcc::newest(&finder, &key(name)).unwrap().map(|v| v.timestamp.wall));
        assert_eq!(found(), [Some(97), None, Some(99)]);
        finder.rest();
        finder.rest();
        assert!(finder.kept.borrow().is_none(), "nobody used it in between");
        finder.wary_until.set(Some(Instant::now() + Duration::from_secs(3600)));
        assert_eq!(found(), [Some(97), None, Some(99)]);
        assert!(finder.kept.borrow().is_none(), "each look had an iterator of its own");
    }

    #[test]
    fn every_kind_of_read_adds_to_the_time_spent() {
        let dir = tempfile::tempdir().unwrap();
        let options = RocksOptions { cache_bytes: 1 << 20, background_jobs: 2 };
        let finder = Arc::new(RocksEngine::open(dir.path(), options).unwrap()).finder();
        let reads: [&dyn Fn() -> bool; 3] =
            [&|| finder.get(b"a").is_ok(), &|| finder.cursor(b"a", b"b").seek(b"a").is_ok(), &|| {
                mvcc::newest(&finder, &Key::new(vec![b'a'])).is_ok()
            }];
        for read in reads {
            let before = finder.time_spent();
            assert!(read() && finder.time_spent() > before);
        }
    }
}
