//! The on-disk KV engine: RocksDB with a single column family and no write-ahead log.
//!
//! After a crash, the engine must be in a state that it had at some earlier instant (docs/design/durability.md, law 1).
//! That holds because there is a single sequence of memtables; two column families would flush independently and break
//! it. For the same reason, `unordered_write`, `pipelined_write` and `delete_file_in_range` are never used. No WAL is
//! needed because unflushed writes are replayed from the Raft log.

mod damage;
mod health;
mod lock_index;
mod point_reader;
mod skipped;
mod verifier;

use std::cell::RefCell;
use std::ffi::CStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BlockBasedTablePinningTier, BottommostLevelCompaction, Cache,
    CompactOptions, CompactionDecision, DB, DBCompressionType, DBRawIterator, FlushOptions, IngestExternalFileOptions,
    Options, ReadOptions, ReadTier, SliceTransform, Snapshot, SstFileWriter, WriteBatch as RocksBatch,
    WriteBufferManager, WriteOptions,
};
use self_cell::self_cell;

use crate::engine::{
    Change, Cursor, Engine, EngineError, EngineMemory, Reader, SST_BLOCK_BYTES, SstBuilder, WriteBatch,
};
use crate::gc::{Collector, GcThresholds, SnapshotGuard};
use crate::keys;
use crate::keys::PhysicalSpan;
use crate::os::open_files;

use damage::Damage;
use lock_index::{LockIndex, LockKeys};
pub use point_reader::PointReader;
use point_reader::SnapshotLookups;
use skipped::SkipCounter;
pub use skipped::Skipped;
pub use verifier::Verifier;

const MIB: usize = 1 << 20;
/// Number of L0 files at which RocksDB starts to stall writes.
const L0_SLOWDOWN_FILES: u16 = 36;
/// Pending compaction bytes at which RocksDB starts to stall writes. This is very high because RocksDB estimates them
/// from the target level sizes, so that a Raft snapshot ingested into an upper level counts about 15 times.
const PENDING_COMPACTION_SLOWDOWN_BYTES: u64 = 4 << 40;
/// Maximum size of one memtable. Inserts get slower as the skip list outgrows the CPU caches.
const MEMTABLE_BYTES_MAX: usize = 16 * MIB;
/// Minimum number of memtables, so that the backlog rises in steps that admission control can act on.
const MEMTABLES_MIN: usize = 8;
/// Maximum number of memtables that are merged into one L0 file by a flush.
const MEMTABLES_PER_FLUSH_MAX: u16 = 4;
/// Number of L0 files that triggers a compaction. Each L0 compaction rewrites the overlapping part of the base level,
/// so a higher value reduces write amplification, but every read has to check all L0 files.
const L0_COMPACTION_FILES: u16 = 12;
/// Number of L0 files that triggers a compaction under low write load.
const L0_COMPACTION_FILES_LOW_LOAD: u16 = 4;
/// Approximate size of the SSTs that a compaction reads in one second, for the small keys and values of SQL tables.
const COMPACTION_BYTES_PER_SECOND: f64 = (32 * MIB) as f64;
/// The name of the RocksDB option that sets the L0 compaction trigger.
const L0_TRIGGER_OPTION: &str = "level0_file_num_compaction_trigger";
/// The size of the header of a RocksDB write batch, in bytes. Its changes are no larger than those of a [`WriteBatch`].
const BATCH_HEADER_BYTES: usize = 12;

/// Options for [`RocksEngine::open`].
#[derive(Debug, Clone, Copy)]
pub struct RocksOptions {
    /// Size of the block cache in bytes.
    pub cache_bytes: usize,
    /// Total size of the memtables in bytes. RocksDB starts to stall writes when all but one are full.
    pub memtable_bytes: usize,
    /// Maximum number of concurrent flushes and compactions. At least two are used.
    pub background_jobs: i32,
}

impl RocksOptions {
    /// Returns options with the given block cache size, ample memtables and two background jobs.
    #[must_use]
    pub const fn with_cache(cache_bytes: usize) -> Self {
        Self { cache_bytes, memtable_bytes: 384 * MIB, background_jobs: 2 }
    }

    /// Returns the maximum size of the lock index in bytes.
    const fn lock_index_bytes(&self) -> usize {
        self.memtable_bytes / 4
    }

    /// Returns the maximum number of memtables.
    fn memtables(&self) -> u16 {
        u16::try_from(self.memtable_bytes.div_ceil(MEMTABLE_BYTES_MAX).max(MEMTABLES_MIN)).unwrap_or(u16::MAX)
    }

    /// Returns the size of one memtable in bytes.
    fn write_buffer_bytes(&self) -> usize {
        self.memtable_bytes / usize::from(self.memtables())
    }

    /// Returns the number of full memtables that start a flush. It must start long before the backlog makes the store
    /// reject writes.
    fn memtables_per_flush(&self) -> u16 {
        (self.memtables() / 4).min(MEMTABLES_PER_FLUSH_MAX)
    }

    /// Returns the size at which a compaction ends a file. It includes the uncompressed index, which is in memory until
    /// then.
    fn file_bytes(&self) -> u64 {
        (self.memtable_bytes / 6).min(64 * MIB) as u64
    }

    /// Returns the size limit of the base level in bytes, which is the size of a full L0.
    ///
    /// Every L0 file spans most of the key space, so an L0 compaction rewrites the whole base level, and a larger one
    /// would increase write amplification. With a smaller one, RocksDB would compact L0 on reaching that size.
    fn base_level_bytes(&self) -> u64 {
        self.write_buffer_bytes() as u64 * u64::from(self.memtables_per_flush() * L0_COMPACTION_FILES)
    }
}

/// The on-disk KV engine, backed by RocksDB.
pub struct RocksEngine {
    db: Arc<DB>,
    gc: Arc<GcThresholds>,
    locks: Arc<LockIndex>,
    /// Directory for SSTs awaiting ingestion. It is inside the engine's directory, so that ingestion can move the files
    /// instead of copying them.
    files: PathBuf,
    /// Options for writing those SSTs.
    options: Arc<Options>,
    /// Whether the L0 compaction trigger is currently set to its value for low write load.
    compacts_early: AtomicBool,
    /// Since when the write load has been low while L0 had enough files for an early compaction.
    early_due_since: Mutex<Option<Instant>>,
    config: RocksOptions,
    damage: Damage,
}

impl RocksEngine {
    /// Opens the engine in `dir`, or creates it there. The directory must not be used for anything else.
    ///
    /// # Errors
    /// Fails on an I/O error or corrupt data.
    pub fn open(dir: &Path, config: RocksOptions) -> Result<Self, EngineError> {
        let gc = Arc::new(GcThresholds::default());
        let mut table = table(config.cache_bytes);
        let mut options = options(config, &table, Arc::clone(&gc))?;
        let files = dir.join("snap");
        std::fs::create_dir_all(&files)
            .map_err(|error| EngineError::Io { action: "create the SST directory", cause: error.to_string() })?;
        let (db, damage) = damage::open(&options, dir)?;
        // Ingested SSTs can be large. Partition their filters, which RocksDB would otherwise load whole.
        table.set_partition_filters(true);
        options.set_block_based_table_factory(&table);
        Ok(Self {
            locks: Arc::new(LockIndex::open(&db, config.lock_index_bytes())),
            db: Arc::new(db),
            gc,
            files,
            options: Arc::new(options),
            compacts_early: AtomicBool::new(false),
            early_due_since: Mutex::new(None),
            config,
            damage,
        })
    }

    /// Creates a reader of the live state that never waits for the disk.
    #[must_use]
    pub fn point_reader(self: &Arc<Self>) -> PointReader {
        PointReader::new(Arc::clone(self))
    }

    fn property(&self, name: &str) -> u64 {
        self.db.property_int_value(name).ok().flatten().unwrap_or(0)
    }

    /// Returns the number of L0 files. RocksDB exposes this property only as a string.
    fn l0_files(&self) -> u64 {
        let text = self.db.property_value("rocksdb.num-files-at-level0").ok().flatten();
        text.and_then(|files| files.parse().ok()).unwrap_or(0)
    }

    /// Estimates how long a compaction of L0 and the base level takes.
    fn l0_compaction_time(&self) -> Duration {
        let bytes = self.property("rocksdb.live-sst-files-size").min(2 * self.config.base_level_bytes());
        Duration::from_secs_f64(bytes as f64 / COMPACTION_BYTES_PER_SECOND)
    }

    fn compact(&self, start: &[u8], end: &[u8], options: &CompactOptions) {
        if !self.has_damaged_file() {
            self.db.compact_range_opt(Some(start), Some(end), options);
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.files.join(format!("{name}.sst"))
    }
}

impl Drop for RocksEngine {
    fn drop(&mut self) {
        self.db.cancel_all_background_work(true);
    }
}

fn table(cache_bytes: usize) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    let cache = Cache::new_hyper_clock_cache(cache_bytes, 0);
    table.set_block_cache(&cache);
    table.set_block_size(SST_BLOCK_BYTES);
    table.set_bloom_filter(10.0, false);
    table.set_whole_key_filtering(false);
    table.set_cache_index_and_filter_blocks(true);
    table.set_cache_index_and_filter_blocks_with_high_priority(true);
    // With long keys, the index of a file is as large as its uncompressed data. Each reader would load all of it, so it
    // has partitions, each with several of the longest keys. Only small blocks of the few L0 files are never evicted.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_metadata_block_size(128 << 10);
    table.set_partition_pinning_tier(BlockBasedTablePinningTier::None);
    table.set_top_level_index_pinning_tier(BlockBasedTablePinningTier::FlushAndSimilar);
    table.set_unpartitioned_pinning_tier(BlockBasedTablePinningTier::FlushAndSimilar);
    table
}

fn options(config: RocksOptions, table: &BlockBasedOptions, gc: Arc<GcThresholds>) -> Result<Options, EngineError> {
    // The rocksdb crate has no setters for these options. They must be set first, because the options returned by
    // `get_options_from_string` do not keep a previously configured block cache alive.
    let mut options = Options::default()
        .get_options_from_string("strict_bytes_per_sync=true;target_file_size_is_upper_bound=true")
        .map_err(|error| engine_error("configure the engine", &error))?;
    // Flushes and compactions write back 1 MiB at a time, and wait for it. On a slow disk, every Raft log fsync and
    // every read would otherwise queue behind whole SSTs.
    options.set_bytes_per_sync(MIB as u64);
    options.create_if_missing(true);
    options.set_block_based_table_factory(table);
    options.set_prefix_extractor(SliceTransform::create("flotilla.key", keys::filter_prefix, None));
    // This gives at least ten bits per version, unless versions are very small. Every put updates the filter, so it
    // should fit in the CPU cache.
    options.set_memtable_prefix_bloom_ratio(0.02);
    options.set_write_buffer_size(config.write_buffer_bytes());
    // An idle node's memtables are nearly empty, so they should not allocate 1 MiB arena blocks.
    options.set_arena_block_size(128 << 10);
    options.set_max_write_buffer_number(i32::from(config.memtables()));
    options.set_min_write_buffer_number_to_merge(i32::from(config.memtables_per_flush()));
    options.set_write_buffer_manager(&WriteBufferManager::new_write_buffer_manager(config.memtable_bytes, false));
    options.set_level_zero_file_num_compaction_trigger(i32::from(L0_COMPACTION_FILES));
    options.set_level_zero_slowdown_writes_trigger(i32::from(L0_SLOWDOWN_FILES));
    options.set_soft_pending_compaction_bytes_limit(PENDING_COMPACTION_SLOWDOWN_BYTES as usize);
    // Pending compaction bytes alone never stop writes.
    options.set_hard_pending_compaction_bytes_limit(0);
    options.set_level_zero_stop_writes_trigger(48);
    options.set_max_bytes_for_level_base(config.base_level_bytes());
    options.set_target_file_size_base(config.file_bytes());
    options.set_level_compaction_dynamic_level_bytes(true);
    let (none, lz4) = (DBCompressionType::None, DBCompressionType::Lz4);
    options.set_compression_per_level(&[none, none, lz4, lz4, lz4, lz4, lz4]);
    // Most data is in the bottommost level, and in a small store L0 compacts directly into it. Zstandard saves a little
    // space there but needs several times the CPU: a fifth of a node's CPU time under heavy writes.
    options.set_bottommost_compression_type(lz4);
    options.set_max_open_files(open_files::table_cache_files(open_files::limit()));
    options.set_paranoid_checks(true);
    options.set_write_dbid_to_manifest(true);
    options.set_periodic_compaction_seconds(7 * 24 * 3600);
    options.set_max_background_jobs(config.background_jobs.max(2));
    options.set_keep_log_file_num(4);
    options.set_max_log_file_size(32 * MIB);
    options.set_compaction_filter_factory(GcFilterFactory(gc));
    // Each subcompaction has its own compaction filter, and their boundary could fall between two versions of a key.
    options.set_max_subcompactions(1);
    Ok(options)
}

/// Creates the GC filter for each compaction. Flushes are not filtered.
///
/// HAZARD: the rocksdb crate passes `&mut self` to concurrent compactions, so any mutable state here must be behind a
/// lock.
struct GcFilterFactory(Arc<GcThresholds>);

impl CompactionFilterFactory for GcFilterFactory {
    type Filter = Filter;

    fn create(&mut self, context: CompactionFilterContext) -> Filter {
        Filter(self.0.collector(context.is_full_compaction))
    }

    fn name(&self) -> &CStr {
        c"flotilla.gc"
    }
}

/// The compaction filter that drops old versions (see [`crate::gc`]). It must not panic, which would abort the process.
struct Filter(Collector);

impl CompactionFilter for Filter {
    fn filter(&mut self, _: u32, key: &[u8], value: &[u8]) -> CompactionDecision {
        if self.0.drops(key, value) { CompactionDecision::Remove } else { CompactionDecision::Keep }
    }

    fn name(&self) -> &CStr {
        c"flotilla.gc"
    }
}

/// Converts a RocksDB error into an [`EngineError`].
fn engine_error(action: &'static str, error: &rocksdb::Error) -> EngineError {
    if error.kind() == rocksdb::ErrorKind::Incomplete {
        return EngineError::WouldBlock;
    }
    let cause = error.to_string();
    if cause.contains("No space left") {
        EngineError::DiskFull
    } else if error.kind() == rocksdb::ErrorKind::Corruption {
        EngineError::Corrupt { action, cause }
    } else {
        EngineError::Io { action, cause }
    }
}

/// Returns read options for iterating over [lower, upper) across key prefixes.
fn range_options(lower: &[u8], upper: &[u8]) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(lower);
    options.set_iterate_upper_bound(upper);
    options.set_total_order_seek(true);
    options
}

/// Returns read options for a seek within one key prefix, which can use the bloom filters.
fn prefix_options(upper: &[u8]) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_upper_bound(upper);
    options.set_prefix_same_as_start(true);
    options
}

fn seek_first(iterator: &mut DBRawIterator<'_>, seek: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
    iterator.seek(seek);
    iterator.status().map_err(|error| engine_error("read a version", &error))?;
    Ok(iterator.item().map(|(key, value)| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))))
}

impl Reader for RocksEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let found = self.db.get(key).map_err(|error| engine_error("read a key", &error))?;
        Ok(found.map(Bytes::from))
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        if let Some(cursor) = self.locks.cursor(self, lower, upper) {
            return Box::new(cursor);
        }
        Box::new(RocksCursor::new(self.db.raw_iterator_opt(range_options(lower, upper))))
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        if let Some(cursor) = self.locks.cursor(self, seek, upper) {
            return cursor.first_in_prefix(seek);
        }
        seek_first(&mut self.db.raw_iterator_opt(prefix_options(upper)), seek)
    }
}

impl Engine for RocksEngine {
    fn snapshot(&self) -> Box<dyn Reader + Send> {
        let guard = self.gc.register_snapshot();
        let (cell, locks) = self.locks.snapshot(|| SnapshotCell::new(Arc::clone(&self.db), |db| db.snapshot()));
        Box::new(RocksSnapshot { lookups: RefCell::default(), cell, locks, _guard: guard })
    }

    fn write(&self, batch: &WriteBatch) -> Result<(), EngineError> {
        let mut changes = RocksBatch::with_capacity_bytes(BATCH_HEADER_BYTES + batch.encoded_bytes());
        for change in batch.changes() {
            match change {
                Change::Put(key, value) => changes.put(key, value),
                Change::Delete(key) => changes.delete(key),
                Change::DeleteRange(start, end) if start < end => changes.delete_range(start, end),
                Change::DeleteRange(..) => {}
            }
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        let written = self.locks.write(batch, || self.db.write_opt(changes, &options));
        written.map_err(|error| self.write_error("write a batch", &error))
    }

    fn flush(&self) -> Result<(), EngineError> {
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.db.flush_opt(&options).map_err(|error| self.write_error("flush the memtables", &error))
    }

    fn get_flushed(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        let found = self.db.get_opt(key, &options).map_err(|error| engine_error("read a flushed key", &error))?;
        Ok(found.map(Bytes::from))
    }

    fn reclaim(&self, (start, end): &PhysicalSpan) {
        let mut options = CompactOptions::default();
        // Run alongside automatic compactions, and push the deletions down to the level that holds the deleted data.
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Skip);
        self.compact(start, end, &options);
    }

    fn gc(&self) -> &Arc<GcThresholds> {
        &self.gc
    }

    fn collect(&self, (start, end): &PhysicalSpan) {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        // Include the bottommost level, which holds most of the garbage, but skip files that this compaction wrote.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        self.compact(start, end, &options);
    }

    fn approximate_bytes(&self, spans: &[PhysicalSpan]) -> Vec<u64> {
        let ranges: Vec<_> = spans.iter().map(|(start, end)| rocksdb::Range::new(start, end)).collect();
        self.db.get_approximate_sizes(&ranges)
    }

    fn begin_sst(&self, name: &str) -> Result<Box<dyn SstBuilder>, EngineError> {
        let writer = WriterCell::try_new(Arc::clone(&self.options), |options| {
            let writer = SstFileWriter::create(options);
            writer.open(self.path(name)).map(|()| writer)
        });
        let writer = writer.map_err(|error| engine_error("create an SST", &error))?;
        Ok(Box::new(RocksSst { writer, name: name.to_owned(), locks: Arc::clone(&self.locks) }))
    }

    fn ingest(&self, names: &[String]) -> Result<(), EngineError> {
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        // The caller has flushed, but RocksDB treats the exclusive end of a file's range tombstone as its last key. If
        // the adjacent replica was destroyed since the flush, its range tombstone overlaps that key and RocksDB must
        // flush again.
        options.set_allow_blocking_flush(true);
        let paths: Vec<_> = names.iter().map(|name| self.path(name)).collect();
        let ingested = self.locks.ingest(&self.db, names, || self.db.ingest_external_file_opts(&options, paths));
        ingested.map_err(|error| self.write_error("ingest SSTs", &error))
    }

    fn discard_ssts(&self, prefix: &str) -> Result<(), EngineError> {
        let io = |error: std::io::Error| EngineError::Io { action: "delete SSTs", cause: error.to_string() };
        self.locks.discard_files(prefix);
        for entry in std::fs::read_dir(&self.files).map_err(io)? {
            let entry = entry.map_err(io)?;
            if entry.file_name().to_string_lossy().starts_with(prefix) {
                std::fs::remove_file(entry.path()).map_err(io)?;
            }
        }
        Ok(())
    }

    fn backlog(&self) -> u8 {
        let percent = |value: u64, limit: u64| value.saturating_mul(100) / limit;
        let files = percent(self.l0_files(), L0_SLOWDOWN_FILES.into());
        let memtables =
            percent(self.property("rocksdb.num-immutable-mem-table"), u64::from(self.config.memtables()) - 1);
        let bytes =
            percent(self.property("rocksdb.estimate-pending-compaction-bytes"), PENDING_COMPACTION_SLOWDOWN_BYTES);
        // Without compactions, RocksDB stalls writes only for flushes.
        let compactions = if self.has_damaged_file() { 0 } else { files.max(bytes) };
        u8::try_from(memtables.max(compactions)).unwrap_or(u8::MAX)
    }

    fn set_low_write_load(&self, low: bool) -> Result<(), EngineError> {
        let (now, is_due) = (Instant::now(), low && self.l0_files() >= L0_COMPACTION_FILES_LOW_LOAD.into());
        let due_since = {
            let mut slot = self.early_due_since.lock();
            let since = is_due.then_some(slot.unwrap_or(now));
            *slot = since;
            since
        };
        // A large statement writes in bursts. Compacting in each of its pauses would rewrite the base level three times
        // as often, so a pause must first have lasted as long as the compaction will take.
        let early = due_since.is_some_and(|since| now.duration_since(since) > self.l0_compaction_time());
        if self.compacts_early.swap(early, Ordering::Relaxed) == early {
            return Ok(());
        }
        let files = if early { L0_COMPACTION_FILES_LOW_LOAD } else { L0_COMPACTION_FILES }.to_string();
        self.db
            .set_options(&[(L0_TRIGGER_OPTION, &files)])
            .map_err(|error| engine_error("set the L0 compaction trigger", &error))
    }

    fn maintain(&self) {
        self.locks.load_unindexed(&self.db);
    }

    fn check_health(&self) -> Result<(), EngineError> {
        health::check(self)
    }

    fn used_bytes(&self) -> u64 {
        self.property("rocksdb.live-sst-files-size") + self.property("rocksdb.cur-size-all-mem-tables")
    }

    fn memory(&self) -> EngineMemory {
        EngineMemory {
            cache: self.property("rocksdb.block-cache-usage"),
            memtables: self.property("rocksdb.size-all-mem-tables"),
        }
    }
}

self_cell!(
    struct WriterCell {
        owner: Arc<Options>,
        #[not_covariant]
        dependent: SstFileWriter,
    }
);

struct RocksSst {
    writer: WriterCell,
    name: String,
    locks: Arc<LockIndex>,
}

impl SstBuilder for RocksSst {
    fn add(&mut self, pairs: &[(Vec<u8>, Bytes)]) -> Result<(), EngineError> {
        let added = self
            .writer
            .with_dependent_mut(|_, writer| pairs.iter().try_for_each(|(key, value)| writer.put(key, value)));
        added.map_err(|error| match error.kind() {
            // The keys are out of order, which is not a disk failure.
            rocksdb::ErrorKind::InvalidArgument => EngineError::Corrupt { action: "write an SST", cause: error.into() },
            _ => engine_error("write an SST", &error),
        })
    }

    fn finish(mut self: Box<Self>, start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        self.locks.add_file(std::mem::take(&mut self.name), (start.to_vec(), end.to_vec()));
        // The range tombstone has the same sequence number as the file's keys, so it hides only older data.
        let finished =
            self.writer.with_dependent_mut(|_, writer| writer.delete_range(start, end).and_then(|()| writer.finish()));
        finished.map_err(|error| engine_error("write an SST", &error))
    }
}

self_cell!(
    struct SnapshotCell {
        owner: Arc<DB>,
        #[not_covariant]
        dependent: Snapshot,
    }
);

/// An engine snapshot. It keeps the database open and delays GC thresholds that are published after it was taken.
struct RocksSnapshot {
    /// Declared first, so that its iterator is dropped before the snapshot.
    lookups: RefCell<SnapshotLookups>,
    cell: SnapshotCell,
    locks: LockKeys,
    _guard: SnapshotGuard,
}

impl Reader for RocksSnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let found = self.cell.with_dependent(|_, snapshot| snapshot.get(key));
        Ok(found.map_err(|error| engine_error("read a key", &error))?.map(Bytes::from))
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        if let Some(cursor) = self.locks.cursor(self, lower, upper) {
            return Box::new(cursor);
        }
        let options = range_options(lower, upper);
        self.cell.with_dependent(|_, snapshot| -> Box<dyn Cursor + 'a> {
            Box::new(RocksCursor::new(snapshot.raw_iterator_opt(options)))
        })
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        if let Some(cursor) = self.locks.cursor(self, seek, upper) {
            return cursor.first_in_prefix(seek);
        }
        self.cell.with_dependent(|db, snapshot| self.lookups.borrow_mut().first_in_prefix(db, snapshot, seek, upper))
    }
}

struct RocksCursor<'a> {
    iterator: DBRawIterator<'a>,
    /// A copy of the current key. The wrappers of a cursor read it several times for each move, and each read from
    /// the iterator takes two calls into RocksDB.
    key: Vec<u8>,
    counter: SkipCounter,
}

impl<'a> RocksCursor<'a> {
    fn new(iterator: DBRawIterator<'a>) -> Self {
        Self { iterator, key: Vec::new(), counter: SkipCounter::start() }
    }

    /// Completes a move, and returns whether the iterator is on a key. An iterator also becomes invalid when it hits a
    /// corrupt block, and only its status distinguishes that from the end of the data.
    fn finish_move(&mut self) -> Result<bool, EngineError> {
        self.key.clear();
        if let Some(key) = self.iterator.key() {
            self.key.extend_from_slice(key);
            return Ok(true);
        }
        self.iterator.status().map_err(|error| engine_error("iterate over keys", &error))?;
        Ok(false)
    }
}

impl Cursor for RocksCursor<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        self.iterator.seek(key);
        self.finish_move()
    }

    fn seek_before(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        self.iterator.seek_for_prev(key);
        // `seek_for_prev` is inclusive, so step back if it landed on `key` itself.
        if self.iterator.valid() && self.iterator.key() == Some(key) {
            self.iterator.prev();
        }
        self.finish_move()
    }

    fn next(&mut self) -> Result<bool, EngineError> {
        // The call does nothing if the iterator is not on a key.
        self.iterator.next();
        self.finish_move()
    }

    fn prev(&mut self) -> Result<bool, EngineError> {
        if self.iterator.valid() {
            self.iterator.prev();
        }
        self.finish_move()
    }

    fn key(&self) -> &[u8] {
        &self.key
    }

    fn value(&self) -> &[u8] {
        self.iterator.value().unwrap_or_default()
    }

    fn deleted_skipped(&self) -> u64 {
        self.counter.deleted()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_base_level_is_as_large_as_a_full_l0() {
        let base_level_mib = |mib: usize| {
            RocksOptions { memtable_bytes: mib * MIB, ..RocksOptions::with_cache(MIB) }.base_level_bytes() >> 20
        };
        assert_eq!([32, 128, 384].map(base_level_mib), [96, 384, 768]);
    }

    #[test]
    fn long_keys_make_no_large_index() {
        let dir = tempfile::tempdir().unwrap();
        let config = RocksOptions { memtable_bytes: 24 * MIB, ..RocksOptions::with_cache(8 * MIB) };
        let engine = RocksEngine::open(dir.path(), config).unwrap();
        let key = |number: u32| [&[b'x'; 16_000][..], &number.to_be_bytes()].concat();
        for number in 0..2000 {
            let mut batch = WriteBatch::default();
            batch.put(key(number), "value");
            engine.write(&batch).unwrap();
        }
        engine.flush().unwrap();
        engine.collect(&(key(0), key(2000)));
        let keys_max = engine.db.live_files().unwrap().iter().map(|file| file.num_entries).max().unwrap();
        assert!(keys_max * 16_000 <= 2 * config.file_bytes(), "a file has {keys_max} keys");
        let mut reader = engine.db.raw_iterator();
        reader.seek(key(1000));
        assert!(reader.valid());
        let pinned = engine.property("rocksdb.block-cache-pinned-usage");
        assert!(pinned <= config.file_bytes() / 4, "a reader holds {pinned} bytes");
    }

    #[test]
    fn a_brief_pause_in_the_writes_starts_no_compaction() {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(dir.path(), RocksOptions::with_cache(MIB)).unwrap();
        for _ in 0..L0_COMPACTION_FILES_LOW_LOAD {
            let mut batch = WriteBatch::default();
            batch.put(b"key".to_vec(), "value");
            engine.write(&batch).unwrap();
            engine.flush().unwrap();
        }
        let compacts_early = |low| {
            engine.set_low_write_load(low).unwrap();
            engine.compacts_early.load(Ordering::Relaxed)
        };
        let extend_pause = || {
            *engine.early_due_since.lock() = Instant::now().checked_sub(Duration::from_secs(1));
        };
        assert!(!compacts_early(true));
        extend_pause();
        assert!(!compacts_early(false));
        assert!(!compacts_early(true), "the writes have ended the first pause");
        extend_pause();
        assert!(compacts_early(true));
    }
}
