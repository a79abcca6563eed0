//! Reads the engine's files from the disk, so that RocksDB verifies their checksums.
//!
//! The running database has its manifest, footers and hot blocks in memory, and would not notice their damage before
//! the next start. A verifier therefore opens a second, read-only instance with an empty cache. It sees only flushed
//! data. It misses the damage of an unpartitioned bloom filter, because RocksDB then does without the filter.

use std::path::Path;

use rocksdb::{BlockBasedOptions, Cache, DB, Options};

use super::{RocksEngine, engine_error, range_options};
use crate::engine::EngineError;
use crate::keys::PhysicalSpan;

const ACTION: &str = "verify the engine's files";
/// Bytes of keys and values between two calls of `pace`.
const STEP_BYTES: usize = 1 << 20;
/// The instance is opened again after this many steps, because it keeps deleted files on the disk.
const STEPS_PER_INSTANCE: usize = 1024;
/// An error counts when this many instances in a row have met it at one key. A compaction that deletes a file also
/// fails the instance that has listed the file.
const ATTEMPTS: usize = 3;

/// Verifies spans of a [`RocksEngine`].
pub struct Verifier<'a> {
    dir: &'a Path,
    instance: Option<DB>,
    steps: usize,
}

impl RocksEngine {
    /// Returns a verifier that sees at least what is flushed now.
    #[must_use]
    pub fn verifier(&self) -> Verifier<'_> {
        Verifier { dir: self.db.path(), instance: None, steps: 0 }
    }
}

impl Verifier<'_> {
    /// Reads the manifest and all data in the SSTs, as compactions would. `pace` gets the bytes that have been read
    /// since its last call, and returns whether to go on. Returns whether the end was reached.
    ///
    /// # Errors
    /// Returns the first lasting read error.
    pub fn verify_all(&mut self, pace: &mut dyn FnMut(usize) -> bool) -> Result<bool, EngineError> {
        self.verify(&(Vec::new(), vec![u8::MAX]), true, pace)
    }

    /// Like [`Self::verify_all`], but reads only what a scan of `span` needs.
    ///
    /// # Errors
    /// Returns the first lasting read error.
    pub fn verify_span(
        &mut self,
        span: &PhysicalSpan,
        pace: &mut dyn FnMut(usize) -> bool,
    ) -> Result<bool, EngineError> {
        self.verify(span, false, pace)
    }

    fn verify(
        &mut self,
        (start, end): &PhysicalSpan,
        reads_deleted: bool,
        pace: &mut dyn FnMut(usize) -> bool,
    ) -> Result<bool, EngineError> {
        let (mut position, mut failures) = (start.clone(), 0);
        loop {
            match self.step(&position, end, reads_deleted) {
                Ok((bytes, _)) if !pace(bytes) => return Ok(false),
                Ok((_, None)) => return Ok(true),
                Ok((_, Some(next))) => (position, failures) = (next, 0),
                Err(error) if failures + 1 == ATTEMPTS => return Err(engine_error(ACTION, &error)),
                Err(_) => (self.instance, failures) = (None, failures + 1),
            }
        }
    }

    /// Reads about `STEP_BYTES` of [start, end). Returns the bytes read, and the key at which to continue.
    fn step(
        &mut self,
        start: &[u8],
        end: &[u8],
        reads_deleted: bool,
    ) -> Result<(usize, Option<Vec<u8>>), rocksdb::Error> {
        self.steps += 1;
        let db = match self.instance.take().filter(|_| !self.steps.is_multiple_of(STEPS_PER_INSTANCE)) {
            Some(db) => self.instance.insert(db),
            None => self.instance.insert(open(self.dir)?),
        };
        let mut options = range_options(start, end);
        options.fill_cache(false);
        #[expect(deprecated, reason = "nothing else reads the blocks that a range tombstone hides")]
        options.set_ignore_range_deletions(reads_deleted);
        let (mut iterator, mut bytes) = (db.raw_iterator_opt(options), 0);
        iterator.seek(start);
        while let Some((key, value)) = iterator.item() {
            if bytes >= STEP_BYTES {
                return Ok((bytes, Some(key.to_vec())));
            }
            bytes += key.len() + value.len();
            iterator.next();
        }
        iterator.status().map(|()| (bytes, None))
    }
}

fn open(dir: &Path) -> Result<DB, rocksdb::Error> {
    let (mut options, mut table) = (Options::default(), BlockBasedOptions::default());
    // RocksDB reads the partitions of a filter when it opens their file, but only into a cache.
    table.set_block_cache(&Cache::new_lru_cache(8 << 20));
    table.set_cache_index_and_filter_blocks(true);
    table.set_bloom_filter(10.0, false);
    options.set_block_based_table_factory(&table);
    options.set_max_open_files(32);
    options.set_skip_stats_update_on_db_open(true);
    // A damaged SST must fail only the spans that need it.
    options.set_paranoid_checks(false);
    // The iterator would otherwise seek past blocks that hold only overwritten values.
    options.set_max_sequential_skip_in_iterations(u64::MAX);
    DB::open_for_read_only(&options, dir, false)
}
