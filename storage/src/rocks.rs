//! The engine on a disk: RocksDB with one column family and without its write-ahead log (docs/design/durability.md).
//!
//! Why one family: law 1 holds because there is one memtable sequence; two families flush apart and break it at the
//! first crash. Why no write-ahead log: the Raft log is the log. `unordered_write`, `pipelined_write` and
//! `delete_file_in_range` are never used, for the same reason.

mod finder;

use std::ffi::CStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BottommostLevelCompaction, Cache, CompactOptions, CompactionDecision, DB,
    DBCompressionType, DBRawIterator, FlushOptions, IngestExternalFileOptions, Options, ReadOptions, ReadTier,
    SliceTransform, Snapshot, SstFileWriter, WriteBatch as RocksBatch, WriteBufferManager, WriteOptions,
};
use rustix::process::{Resource, getrlimit};
use self_cell::self_cell;

use crate::engine::{Change, Cursor, Engine, EngineError, EngineMemory, Reader, SstBuilder, WriteBatch};
use crate::gc::{Collector, GcThresholds, ViewGuard};
use crate::keys;
use crate::keys::PhysicalSpan;

pub use finder::PointReader;
use finder::Stopwatch;

const MIB: usize = 1 << 20;
/// Where RocksDB begins to slow writers down: files that wait for a first compaction, memtables that wait to be flushed (with
/// one less it begins), and bytes to compact. Those it guesses from how large levels should be, and a snapshot that enters above
/// them counts fifteen times.
const FILES_SLOW: u16 = 36;
const MEMTABLES_MAX: u16 = 24;
const COMPACTION_SLOW: u64 = 4 << 40;
/// Each put looks for its place in one, which takes longer the less of it a processor's caches hold.
const MEMTABLE_BYTES: usize = 16 * MIB;
/// So many are flushed to one file.
const MEMTABLES_MERGED: u16 = 4;
/// So many files are merged into the level below together, at the latest. All that lies below is merged with them each time, so that it
/// pays to wait; but whoever reads has to look through all that wait.
const FILES_MERGED: u16 = 12;
/// So many are enough while few writes come.
const FILES_MERGED_AT_LEISURE: u16 = 4;
/// RocksDB's name for it.
const MERGES_AT: &str = "level0_file_num_compaction_trigger";
/// As many files as hold four tebibytes.
const MANY_FILES: u64 = 65_536;
/// What RocksDB adds to each change of a batch, and to the whole, at most.
const CHANGE_BYTES: usize = 12;

/// How to open an engine.
#[derive(Debug, Clone, Copy)]
pub struct RocksOptions {
    /// Size of the block cache.
    pub cache_bytes: usize,
    /// Threads for flush and compaction.
    pub background_jobs: i32,
}

/// An engine on a disk.
pub struct RocksEngine {
    db: Arc<DB>,
    gc: Arc<GcThresholds>,
    /// Where sorted files wait to be ingested: in the engine's own directory, so that they can be moved, not copied.
    files: PathBuf,
    /// Of these files.
    options: Arc<Options>,
    /// What RocksDB was told last: to merge files as if at leisure.
    merges_soon: AtomicBool,
}

impl RocksEngine {
    /// Opens the engine in a directory of its own, or makes a new one there.
    ///
    /// # Errors
    /// The disk failed, or what lies there is damaged.
    pub fn open(dir: &Path, wanted: RocksOptions) -> Result<Self, EngineError> {
        let gc = Arc::new(GcThresholds::default());
        let mut table = table(wanted.cache_bytes);
        let mut options = options(wanted, &table, Arc::clone(&gc))?;
        let files = dir.join("snap");
        std::fs::create_dir_all(&files).map_err(|error| EngineError::Io {
            action: "make the directory for sorted files",
            cause: error.to_string(),
        })?;
        let db = DB::open(&options, dir).map_err(|error| failed("open the engine", &error))?;
        // Sorted files may be large, and so would be the index and the filter of one, which are read as a whole unless they
        // have parts.
        table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        table.set_partition_filters(true);
        options.set_block_based_table_factory(&table);
        Ok(Self { db: Arc::new(db), gc, files, options: Arc::new(options), merges_soon: AtomicBool::new(false) })
    }

    /// A reader of the live state for a thread that looks for single keys again and again.
    #[must_use]
    pub fn finder(self: &Arc<Self>) -> PointReader {
        PointReader::new(Arc::clone(self))
    }

    fn property(&self, name: &str) -> u64 {
        self.db.property_int_value(name).ok().flatten().unwrap_or(0)
    }

    /// Files that wait for their first compaction. RocksDB tells this one as a text alone.
    fn new_files(&self) -> u64 {
        let told = self.db.property_value("rocksdb.num-files-at-level0").ok().flatten();
        told.and_then(|files| files.parse().ok()).unwrap_or(0)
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
    table.set_block_size(8 << 10);
    table.set_bloom_filter(10.0, false);
    table.set_whole_key_filtering(false);
    table.set_cache_index_and_filter_blocks(true);
    table.set_cache_index_and_filter_blocks_with_high_priority(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table
}

/// Flushes and compactions give the disk a mebibyte at a time, and wait for it before they give it the next. Else RocksDB hands over all as
/// fast as it is made, and on a disk that is slower each sync of the log, and each read, waits behind whole files.
fn in_step_with_the_disk() -> Result<Options, EngineError> {
    // The crate has no call for it. This comes first, since what it returns does not keep a cache alive that was set before.
    let strict = Options::default().get_options_from_string("strict_bytes_per_sync=true");
    let mut options = strict.map_err(|error| failed("set up the engine", &error))?;
    options.set_bytes_per_sync(MIB as u64);
    Ok(options)
}

fn options(wanted: RocksOptions, table: &BlockBasedOptions, gc: Arc<GcThresholds>) -> Result<Options, EngineError> {
    let mut options = in_step_with_the_disk()?;
    options.create_if_missing(true);
    options.set_block_based_table_factory(table);
    options.set_prefix_extractor(SliceTransform::create("flotilla.key", keys::filter_prefix, None));
    // Ten bits and more for each version, unless they are very short. Each put touches it, so that it should fit a processor's cache.
    options.set_memtable_prefix_bloom_ratio(0.02);
    options.set_write_buffer_size(MEMTABLE_BYTES);
    // An idle node's memtables hold next to nothing: a block of theirs should not take a mebibyte.
    options.set_arena_block_size(128 << 10);
    options.set_max_write_buffer_number(i32::from(MEMTABLES_MAX));
    options.set_min_write_buffer_number_to_merge(i32::from(MEMTABLES_MERGED));
    options.set_write_buffer_manager(&WriteBufferManager::new_write_buffer_manager(384 * MIB, false));
    options.set_level_zero_file_num_compaction_trigger(i32::from(FILES_MERGED));
    options.set_level_zero_slowdown_writes_trigger(i32::from(FILES_SLOW));
    options.set_soft_pending_compaction_bytes_limit(COMPACTION_SLOW as usize);
    // They alone stop nobody.
    options.set_hard_pending_compaction_bytes_limit(0);
    options.set_level_zero_stop_writes_trigger(48);
    // No less than those files: they are merged as soon as they hold as much as the level below may.
    options.set_max_bytes_for_level_base(1 << 30);
    options.set_target_file_size_base(64 * MIB as u64);
    options.set_level_compaction_dynamic_level_bytes(true);
    let (none, lz4) = (DBCompressionType::None, DBCompressionType::Lz4);
    options.set_compression_per_level(&[none, none, lz4, lz4, lz4, lz4, lz4]);
    // Most data lies at the bottom, and a small store has no other level below the first. Zstandard takes a little less room there and
    // several times the processor: a fifth of what nodes did under many writes.
    options.set_bottommost_compression_type(lz4);
    options.set_max_open_files(open_files());
    options.set_paranoid_checks(true);
    options.set_write_dbid_to_manifest(true);
    options.set_periodic_compaction_seconds(7 * 24 * 3600);
    options.set_max_background_jobs(wanted.background_jobs.max(2));
    options.set_keep_log_file_num(4);
    options.set_max_log_file_size(32 * MIB);
    options.set_compaction_filter_factory(Filters(gc));
    // A compaction that is done in parts has a filter for each, and the parts may meet between two versions of a key.
    options.set_max_subcompactions(1);
    Ok(options)
}

/// How many files the engine keeps open: all, where the system allows this process very many, and else half of what it allows. Connections
/// and the log need the others.
fn open_files() -> i32 {
    match getrlimit(Resource::Nofile).current {
        Some(allowed) if allowed < MANY_FILES => i32::try_from(allowed / 2).unwrap_or(-1),
        _ => -1,
    }
}

/// Makes the filter of each compaction. HAZARD: the crate hands out `&mut self` to several compactions at a time, so
/// nothing here may be changed but behind a lock. Flushes have no filter.
struct Filters(Arc<GcThresholds>);

impl CompactionFilterFactory for Filters {
    type Filter = Filter;

    fn create(&mut self, context: CompactionFilterContext) -> Filter {
        Filter(self.0.collector(context.is_full_compaction))
    }

    fn name(&self) -> &CStr {
        c"flotilla.gc"
    }
}

/// See `gc`. A panic here would end the process, so there is none.
struct Filter(Collector);

impl CompactionFilter for Filter {
    fn filter(&mut self, _: u32, key: &[u8], value: &[u8]) -> CompactionDecision {
        if self.0.drops(key, value) { CompactionDecision::Remove } else { CompactionDecision::Keep }
    }

    fn name(&self) -> &CStr {
        c"flotilla.gc"
    }
}

/// Sorts RocksDB's errors into ours.
fn failed(action: &'static str, error: &rocksdb::Error) -> EngineError {
    let cause = error.to_string();
    if cause.contains("No space left") {
        EngineError::DiskFull
    } else if error.kind() == rocksdb::ErrorKind::Corruption {
        EngineError::Corrupt { action, cause }
    } else {
        EngineError::Io { action, cause }
    }
}

/// Options of a walk over [lower, upper) that may cross prefixes.
fn walk(lower: &[u8], upper: &[u8]) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(lower);
    options.set_iterate_upper_bound(upper);
    options.set_total_order_seek(true);
    options
}

/// Options of a look at the keys of one prefix.
fn within_prefix(upper: &[u8]) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_upper_bound(upper);
    options.set_prefix_same_as_start(true);
    options
}

fn first_of(found: &mut DBRawIterator<'_>, seek: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
    found.seek(seek);
    found.status().map_err(|error| failed("read a version", &error))?;
    Ok(found.item().map(|(key, value)| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))))
}

impl Reader for RocksEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let found = self.db.get(key).map_err(|error| failed("read a key", &error))?;
        Ok(found.map(Bytes::from))
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        Box::new(RocksCursor { iterator: self.db.raw_iterator_opt(walk(lower, upper)), _stopwatch: None })
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        first_of(&mut self.db.raw_iterator_opt(within_prefix(upper)), seek)
    }
}

impl Engine for RocksEngine {
    fn snapshot(&self) -> Box<dyn Reader + Send> {
        let held = self.gc.view();
        Box::new(RocksSnapshot(SnapshotCell::new(Arc::clone(&self.db), |db| db.snapshot()), held))
    }

    fn write(&self, batch: &WriteBatch) -> Result<(), EngineError> {
        let room = batch.bytes + CHANGE_BYTES * (batch.changes.len() + 1);
        let mut changes = RocksBatch::with_capacity_bytes(room);
        for change in &batch.changes {
            match change {
                Change::Put(key, value) => changes.put(key, value),
                Change::Delete(key) => changes.delete(key),
                Change::DeleteRange(start, end) if start < end => changes.delete_range(start, end),
                Change::DeleteRange(..) => {}
            }
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db.write_opt(changes, &options).map_err(|error| failed("write a batch", &error))
    }

    fn flush(&self) -> Result<(), EngineError> {
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.db.flush_opt(&options).map_err(|error| failed("flush", &error))
    }

    fn get_flushed(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        let found = self.db.get_opt(key, &options).map_err(|error| failed("read a flushed key", &error))?;
        Ok(found.map(Bytes::from))
    }

    fn reclaim(&self, (start, end): &PhysicalSpan) {
        let mut options = CompactOptions::default();
        // Beside the automatic ones, and down to where the deleted lies.
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Skip);
        self.db.compact_range_opt(Some(start), Some(end), &options);
    }

    fn gc(&self) -> &Arc<GcThresholds> {
        &self.gc
    }

    fn collect(&self, (start, end): &PhysicalSpan) {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        // The lowest level, too, since most of the garbage lies there; but not what this compaction just wrote.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        self.db.compact_range_opt(Some(start), Some(end), &options);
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
        Ok(Box::new(RocksSst(writer.map_err(|error| failed("begin a sorted file", &error))?)))
    }

    fn ingest(&self, names: &[String]) -> Result<(), EngineError> {
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        // The caller has flushed; yet the end of a file's range delete counts as its last key, so that a neighbour which is destroyed
        // meanwhile asks for another flush.
        options.set_allow_blocking_flush(true);
        let paths: Vec<_> = names.iter().map(|name| self.path(name)).collect();
        let ingested = self.db.ingest_external_file_opts(&options, paths);
        ingested.map_err(|error| failed("ingest sorted files", &error))
    }

    fn discard_ssts(&self, prefix: &str) -> Result<(), EngineError> {
        let io = |error: std::io::Error| EngineError::Io { action: "delete sorted files", cause: error.to_string() };
        for entry in std::fs::read_dir(&self.files).map_err(io)? {
            let entry = entry.map_err(io)?;
            if entry.file_name().to_string_lossy().starts_with(prefix) {
                std::fs::remove_file(entry.path()).map_err(io)?;
            }
        }
        Ok(())
    }

    fn backlog(&self) -> u8 {
        let share = |has: u64, slow: u64| has.saturating_mul(100) / slow;
        let files = share(self.new_files(), FILES_SLOW.into());
        let memtables = share(self.property("rocksdb.num-immutable-mem-table"), u64::from(MEMTABLES_MAX) - 1);
        let bytes = share(self.property("rocksdb.estimate-pending-compaction-bytes"), COMPACTION_SLOW);
        u8::try_from(files.max(memtables).max(bytes)).unwrap_or(u8::MAX)
    }

    fn at_leisure(&self, leisure: bool) -> Result<(), EngineError> {
        let merge = leisure && self.new_files() >= FILES_MERGED_AT_LEISURE.into();
        if self.merges_soon.swap(merge, Ordering::Relaxed) == merge {
            return Ok(());
        }
        let files = if merge { FILES_MERGED_AT_LEISURE } else { FILES_MERGED }.to_string();
        self.db.set_options(&[(MERGES_AT, &files)]).map_err(|error| failed("set when files are merged", &error))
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

struct RocksSst(WriterCell);

impl SstBuilder for RocksSst {
    fn add(&mut self, pairs: &[(Vec<u8>, Bytes)]) -> Result<(), EngineError> {
        let added =
            self.0.with_dependent_mut(|_, writer| pairs.iter().try_for_each(|(key, value)| writer.put(key, value)));
        added.map_err(|error| failed("build a sorted file", &error))
    }

    fn finish(mut self: Box<Self>, start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        // At equal sequence numbers the range delete hides only what is older than the file.
        let finished =
            self.0.with_dependent_mut(|_, writer| writer.delete_range(start, end).and_then(|()| writer.finish()));
        finished.map_err(|error| failed("build a sorted file", &error))
    }
}

self_cell!(
    struct SnapshotCell {
        owner: Arc<DB>,
        #[not_covariant]
        dependent: Snapshot,
    }
);

/// A frozen view that keeps its engine open, with what it holds back.
struct RocksSnapshot(SnapshotCell, #[allow(dead_code, reason = "held, not read")] ViewGuard);

impl Reader for RocksSnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let found = self.0.with_dependent(|_, snapshot| snapshot.get(key));
        Ok(found.map_err(|error| failed("read a key", &error))?.map(Bytes::from))
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        let options = walk(lower, upper);
        self.0.with_dependent(|_, snapshot| -> Box<dyn Cursor + 'a> {
            Box::new(RocksCursor { iterator: snapshot.raw_iterator_opt(options), _stopwatch: None })
        })
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.0.with_dependent(|_, snapshot| first_of(&mut snapshot.raw_iterator_opt(within_prefix(upper)), seek))
    }
}

struct RocksCursor<'a> {
    iterator: DBRawIterator<'a>,
    /// Of a `PointReader`, to which the cursor's whole life counts: a clock for each step would cost more than the step.
    _stopwatch: Option<Stopwatch<'a>>,
}

impl RocksCursor<'_> {
    /// An iterator that ends may have ended early on a damaged block: only its status tells.
    fn stands(&self) -> Result<bool, EngineError> {
        if self.iterator.valid() {
            return Ok(true);
        }
        self.iterator.status().map_err(|error| failed("walk over keys", &error))?;
        Ok(false)
    }
}

impl Cursor for RocksCursor<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        self.iterator.seek(key);
        self.stands()
    }

    fn seek_before(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        self.iterator.seek_for_prev(key);
        // `seek_for_prev` also stops at the key itself.
        if self.iterator.valid() && self.iterator.key() == Some(key) {
            self.iterator.prev();
        }
        self.stands()
    }

    fn next(&mut self) -> Result<bool, EngineError> {
        if self.iterator.valid() {
            self.iterator.next();
        }
        self.stands()
    }

    fn prev(&mut self) -> Result<bool, EngineError> {
        if self.iterator.valid() {
            self.iterator.prev();
        }
        self.stands()
    }

    fn key(&self) -> &[u8] {
        self.iterator.key().unwrap_or_default()
    }

    fn value(&self) -> &[u8] {
        self.iterator.value().unwrap_or_default()
    }
}
