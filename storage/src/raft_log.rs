//! The on-disk Raft log: a [`LogStore`] on raft-engine (docs/design/durability.md, "Log").
//!
//! The data is spread over raft-engine's groups (its "regions") as follows:
//! - Group 0 holds the store-wide metadata and the sequence number of the last batch.
//! - Each range has a group for its entries. The group exists only while there are entries, because an empty group
//!   would use more memory than everything else that a sleeping replica needs.
//! - The rest of a range's log state is one record, the [`LogHead`]. All heads share 256 groups.
//!
//! To *clean* a group is to drop all of its contents with raft-engine's `Clean` command. A *purge* deletes old log
//! files, after copying the live data out of them.
//!
//! Heads and metadata are also cached in memory. Entries are read from raft-engine, but recent ones rarely, because
//! replicas keep their unapplied entries in memory.
//!
//! raft-engine recovers from a corrupt tail by truncating it, even if it had been synced. The sync mark, a separate
//! file that records the last synced batch, detects this when the log is opened. The caller must then fence the store
//! (keep it out of all Raft groups), because it may have forgotten votes and acknowledged entries.

mod files;
mod preflight;
mod sync_mark;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use files::Files;
use flotilla_types::{LogIndex, RangeId, RecordError, RecordReader, RecordWriter, ReplicaId, StoreId, StoreUuid, Term};
use parking_lot::{Mutex, MutexGuard};
use raft_engine::internals::LogQueue;
use raft_engine::{Command, Config, Error, LogBatch as EngineBatch, MessageExt, ReadableSize, RecoveryMode};
use raft_proto::eraftpb;
use smallvec::SmallVec;

use crate::log::{
    HardState, LeadSupport, LogBatch, LogEntry, LogFatal, LogHead, LogOp, LogPos, LogSeq, LogStore, MetaKey,
    ReadLogError, SplitOrigin,
};

/// raft-engine's error for the zeros that follow the last batch of a file that is being written.
const UNWRITTEN_SPACE: &str = "offset is smaller than log batch header length";
const STORE_GROUP: u64 = 0;
const SEQ: &[u8] = b"seq";
/// The first group id that holds heads. Range ids are always lower.
const FIRST_HEAD_GROUP: u64 = 1 << 63;
/// Number of groups that hold heads. A whole group is rewritten when one of its heads is removed and when old files are
/// purged, so each group should be small.
const HEAD_GROUPS: u64 = 256;
const HEAD_VERSION: u8 = 1;
const HEAD_BYTES: usize = 66;
const SPLIT_ORIGIN_BYTES: usize = 24;
const LEAD_SUPPORT_BYTES: usize = 32;
/// raft-engine 0.4.2 sometimes misses a file that a purge is rewriting (its pull requests 370 and 382). A retry finds
/// the entry.
const READ_ATTEMPTS: usize = 3;
/// Maximum number of groups that one batch cleans again after a purge. This adds little to the cost of a batch.
const RECLEAN_PER_BATCH: usize = 256;
const SIZES: Sizes = Sizes { file: 64 << 20, purge: 2 << 30, cleaned: 500_000 };

#[derive(Debug, Clone, Copy)]
struct Sizes {
    /// Target size of one log file in bytes.
    file: u64,
    /// Total log size in bytes above which old files are purged.
    purge: u64,
    /// Maximum number of empty groups to clean between two purges. The default briefly costs about 40 MiB in a purge.
    cleaned: usize,
}

/// The entry type for raft-engine, which needs to extract an entry's index.
struct Entries;

impl MessageExt for Entries {
    type Entry = eraftpb::Entry;

    fn index(entry: &eraftpb::Entry) -> u64 {
        entry.index
    }
}

/// The result of checking, at open, that the log still contains every batch that it synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tail {
    /// No loss is detectable from this disk alone.
    Intact,
    /// The log ends before a batch that was synced. The store may have forgotten votes and must be fenced.
    Lost {
        /// The last batch that recovery found.
        found: LogSeq,
        /// The last batch that was synced, according to the sync mark.
        synced: LogSeq,
    },
}

/// The new heads of the ranges that a batch changes. `None` means that the log is removed.
type StagedHeads = BTreeMap<RangeId, Option<LogHead>>;

/// The in-memory copy of all heads and metadata, as of the last synced batch.
#[derive(Debug, Default)]
struct Memory {
    /// Heads are boxed because up to half of the hash table's slots are empty.
    heads: HashMap<RangeId, Box<LogHead>>,
    metas: BTreeMap<MetaKey, Bytes>,
    seq: LogSeq,
}

impl Memory {
    fn head(&self, range: RangeId) -> Option<LogHead> {
        self.heads.get(&range).map(|head| **head)
    }
}

/// Tracks the `Clean` commands, which drop a group, issued since the last purge.
///
/// raft-engine 0.4.2 remembers every such command until the next purge, and the purge then recreates an empty memtable
/// for each cleaned group. So their number is limited, and the groups are cleaned again afterwards.
#[derive(Debug, Default)]
struct Cleaned {
    /// The number of empty groups cleaned since the last purge.
    count: usize,
    /// Groups that existed after the last purge. The empty ones still have to be cleaned again.
    to_reclean: Vec<u64>,
}

type Engine = raft_engine::Engine<Files>;

/// The on-disk Raft log of one store.
pub struct EngineLog {
    engine: Engine,
    dir: PathBuf,
    cleaned: Mutex<Cleaned>,
    /// Held during a purge, and while writing a batch that resets a log or overwrites entries. A purge copies old
    /// entries to another file, and raft-engine 0.4.2 panics in `MemTable::rewrite` if lower indexes were written in
    /// the meantime.
    purge_lock: Mutex<()>,
    memory: Mutex<Memory>,
    mark: Mutex<sync_mark::SyncMark>,
    sizes: Sizes,
}

impl EngineLog {
    /// Opens the log in `dir`, or creates it there. The directory must not be used for anything else.
    ///
    /// # Errors
    /// Fails on an I/O error, a full disk, or missing or corrupt files. A lost tail is not an error; it is reported in
    /// the returned [`Tail`].
    pub fn open(dir: &Path, store: StoreUuid) -> Result<(Self, Tail), LogFatal> {
        Self::open_with(dir, store, SIZES)
    }

    /// Like [`EngineLog::open`], but purges old files once the log exceeds `purge_bytes`, which is clamped to between
    /// 256 MiB and the default of 2 GiB. Below that size, only [`LogStore::purge_early`] deletes files.
    ///
    /// # Errors
    /// See [`EngineLog::open`].
    pub fn open_with_purge_threshold(dir: &Path, store: StoreUuid, purge_bytes: u64) -> Result<(Self, Tail), LogFatal> {
        Self::open_with(dir, store, Sizes { purge: purge_bytes.clamp(4 * SIZES.file, SIZES.purge), ..SIZES })
    }

    fn open_with(dir: &Path, store: StoreUuid, sizes: Sizes) -> Result<(Self, Tail), LogFatal> {
        let io = |error: std::io::Error| LogFatal::Io(error.to_string());
        std::fs::create_dir_all(dir).map_err(io)?;
        preflight::check(dir)?;
        let engine =
            catch_fatal("open the log", || Engine::open_with_file_system(config(dir, sizes), Arc::new(Files)))?;
        let memory = recover(&engine)?;
        let (mark, synced) = sync_mark::SyncMark::open(&dir.join("sync.mark"), store).map_err(io)?;
        let found = memory.seq;
        let tail = if found < synced { Tail::Lost { found, synced } } else { Tail::Intact };
        let (memory, mark) = (Mutex::new(memory), Mutex::new(mark));
        let (cleaned, purge_lock) = Default::default();
        Ok((Self { engine, dir: dir.to_owned(), cleaned, purge_lock, memory, mark, sizes }, tail))
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock()
    }

    fn cleaned(&self) -> MutexGuard<'_, Cleaned> {
        self.cleaned.lock()
    }

    /// Cleans some of the empty groups that the last purge recreated, skipping ranges that this batch changes. This
    /// must run on the writer thread, because only there can no append happen concurrently.
    fn reclean(&self, staged: &StagedHeads, out: &mut EngineBatch) -> Result<(), Error> {
        let mut cleaned = self.cleaned();
        let from = cleaned.to_reclean.len().saturating_sub(RECLEAN_PER_BATCH);
        let groups = cleaned.to_reclean.split_off(from);
        for range in groups.into_iter().map(RangeId).filter(|range| !staged.contains_key(range)) {
            let head = self.memory().head(range);
            // Keep entries that were unreadable at startup (see `recover`): they may still be intact on disk.
            let is_empty = head.is_none_or(|head| head.is_empty() && head.last.index >= head.hard_last.index);
            if cleaned.count < self.sizes.cleaned && is_empty {
                cleaned.count += 1;
                out.add_command(range.0, Command::Clean);
            }
        }
        Ok(())
    }

    /// Removes the heads of removed ranges by cleaning their groups and rewriting the remaining heads.
    ///
    /// raft-engine 0.4.2 durably remembers that a group was cleaned, but it can forget that a single key was deleted
    /// (see the TODO in its `engine.rs`), and the deleted head would then reappear.
    fn remove_heads(&self, staged: &StagedHeads, out: &mut EngineBatch) -> Result<(), Error> {
        let removed = staged.iter().filter(|(_, head)| head.is_none());
        let groups: BTreeSet<u64> = removed.map(|(range, _)| head_group(*range)).collect();
        for group in groups {
            out.add_command(group, Command::Clean);
            let mut remaining = Vec::new();
            self.engine.scan_raw_messages(group, None, None, false, |key, head| {
                remaining.push((key.to_vec(), head.to_vec()));
                true
            })?;
            remaining.retain(|(key, _)| !staged.contains_key(&range_of(key)));
            let changed = staged.iter().filter(|(range, _)| head_group(**range) == group);
            remaining.extend(
                changed.filter_map(|(range, head)| Some((range.0.to_be_bytes().to_vec(), encode_head(head.as_ref()?)))),
            );
            for (key, head) in remaining {
                out.put(group, key, head)?;
            }
        }
        Ok(())
    }

    /// Purges old files if those of the append queue exceed `bytes`, and returns the ranges that pin others.
    fn purge_above(&self, bytes: u64) -> Result<Vec<RangeId>, LogFatal> {
        let _no_purge = self.purge_lock.lock();
        let (first, last) = self.engine.file_span(LogQueue::Append);
        let mut pinning = Vec::new();
        if (last - first + 1) * self.sizes.file > bytes {
            pinning = catch_fatal("purge the log", || self.engine.purge_expired_files())?;
        }
        if self.engine.file_span(LogQueue::Append).0 != first {
            let mut to_reclean = self.engine.raft_groups();
            to_reclean.retain(is_range);
            *self.cleaned() = Cleaned { count: 0, to_reclean };
        }
        self.check_files()?;
        Ok(pinning.into_iter().filter(is_range).map(RangeId).collect())
    }

    /// Fails if a log file was deleted by another process. raft-engine would keep using it through its descriptor, and
    /// lose its entries at the next start. The caller holds `purge_lock`, so raft-engine deletes no file meanwhile.
    fn check_files(&self) -> Result<(), LogFatal> {
        for (path, _) in self.files() {
            path.metadata().map_err(|error| LogFatal::Io(format!("check {}: {error}", path.display())))?;
        }
        Ok(())
    }

    /// Returns the path of each log file, and whether it is still being written.
    fn files(&self) -> impl Iterator<Item = (PathBuf, bool)> {
        [(LogQueue::Append, "raftlog"), (LogQueue::Rewrite, "rewrite")].into_iter().flat_map(
            move |(queue, extension)| {
                let (first, last) = self.engine.file_span(queue);
                (first..=last).map(move |number| (self.dir.join(format!("{number:016}.{extension}")), number == last))
            },
        )
    }

    fn fetch(&self, range: RangeId, from: LogIndex, to: LogIndex, bytes_max: usize) -> Result<Vec<LogEntry>, String> {
        let mut found: Vec<eraftpb::Entry> = Vec::new();
        let fetched = catch_unwind(AssertUnwindSafe(|| {
            self.engine.fetch_entries_to::<Entries>(range.0, from.0, to.0, Some(bytes_max), &mut found)
        }));
        match fetched {
            Ok(Ok(_)) => Ok(found.into_iter().map(entry_from_raft).collect()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("raft-engine panicked".to_owned()),
        }
    }
}

fn config(dir: &Path, sizes: Sizes) -> Config {
    Config {
        dir: dir.to_string_lossy().into_owned(),
        recovery_mode: RecoveryMode::TolerateTailCorruption,
        batch_compression_threshold: ReadableSize(0),
        target_file_size: ReadableSize(sizes.file),
        // This threshold cannot change later, so it is the lowest possible, and `purge_above` applies the real one.
        purge_threshold: ReadableSize(sizes.file),
        // raft-engine also waits until most of these files is garbage.
        purge_rewrite_threshold: Some(ReadableSize(sizes.file)),
        enable_log_recycle: false,
        prefill_for_recycle: false,
        ..Config::default()
    }
}

/// Calls into raft-engine and converts both errors and panics to [`LogFatal`]. raft-engine panics on some I/O errors.
fn catch_fatal<T>(action: &str, call: impl FnOnce() -> Result<T, Error>) -> Result<T, LogFatal> {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => Err(to_fatal(action, &error)),
        Err(_) => Err(LogFatal::Io(format!("{action}: raft-engine panicked"))),
    }
}

fn to_fatal(action: &str, error: &Error) -> LogFatal {
    match error {
        Error::Io(io) if io.kind() == std::io::ErrorKind::StorageFull => LogFatal::DiskFull,
        Error::Io(_) => LogFatal::Io(format!("{action}: {error}")),
        // raft-engine returns `TryAgain` only when the disk is full.
        Error::TryAgain(_) => LogFatal::DiskFull,
        _ => LogFatal::Damaged(format!("{action}: {error}")),
    }
}

/// Reads all heads and metadata, and finds the last entry of each log.
fn recover(engine: &Engine) -> Result<Memory, LogFatal> {
    let damaged = |range: RangeId, message: &str| LogFatal::Damaged(format!("the log of {range}: {message}"));
    let read_error = |error| to_fatal("read log heads and store metadata", &error);
    let mut memory = Memory::default();
    let groups = engine.raft_groups();
    for group in groups.iter().filter(|group| **group >= FIRST_HEAD_GROUP) {
        let mut failure = None;
        let scanned = engine.scan_raw_messages(*group, None, None, false, |key, value| {
            let range = range_of(key);
            match decode_head(value) {
                Ok(head) => drop(memory.heads.insert(range, Box::new(head))),
                Err(error) => failure = Some(damaged(range, &error.to_string())),
            }
            failure.is_none()
        });
        scanned.map_err(read_error)?;
        failure.map_or(Ok(()), Err)?;
    }
    let mut ranges = groups.into_iter().filter(is_range).map(RangeId);
    if let Some(range) = ranges.find(|range| !memory.heads.contains_key(range)) {
        return Err(damaged(range, "its head is missing"));
    }
    for (range, head) in &mut memory.heads {
        // raft-engine may forget a truncation and resurrect entries from an older file. Ignore them: they end at or
        // below the truncation point or, if they had been overwritten by a shorter tail, have an older term.
        let Some(last) = engine.last_index(range.0).filter(|index| *index > head.trunc.index.0) else { continue };
        match engine.get_entry::<Entries>(range.0, last) {
            Ok(Some(entry)) if entry.term >= head.trunc.term.0 => {
                head.last = LogPos { index: LogIndex(entry.index), term: Term(entry.term) };
            }
            Ok(_) => {}
            // With an empty log, the replica would vote for candidates that lack entries it has acknowledged. Raising
            // `hard_last` marks the log as incomplete, so that the replica is quarantined at boot and replaced.
            Err(error) => {
                tracing::error!(%range, %error, "cannot read the last Raft log entry; the replica will be quarantined");
                head.hard_last.index = LogIndex(last);
            }
        }
    }
    let scanned = engine.scan_raw_messages(STORE_GROUP, None, None, false, |key, value| {
        if key == SEQ {
            memory.seq = LogSeq(value.try_into().map_or(0, u64::from_be_bytes));
        } else if let Some(key) = decode_meta(key) {
            memory.metas.insert(key, Bytes::copy_from_slice(value));
        }
        true
    });
    scanned.map_err(read_error)?;
    Ok(memory)
}

impl LogStore for EngineLog {
    fn write(&self, batch: &LogBatch) -> Result<LogSeq, LogFatal> {
        let mut out = EngineBatch::with_capacity(batch.ops.len() + 1);
        let (mut heads, mut metas, mut overwrites) = (BTreeMap::new(), BTreeMap::new(), false);
        let failure = |error| to_fatal("stage a log batch", &error);
        for op in &batch.ops {
            let mut staged =
                Staged { log: self, heads: &mut heads, metas: &mut metas, overwrites: &mut overwrites, out: &mut out };
            staged.stage(op).map_err(failure)?;
        }
        self.remove_heads(&heads, &mut out).map_err(failure)?;
        self.reclean(&heads, &mut out).map_err(failure)?;
        let seq = LogSeq(self.memory().seq.0 + 1);
        out.put(STORE_GROUP, SEQ.to_vec(), seq.0.to_be_bytes().to_vec()).map_err(failure)?;
        {
            let _no_purge = overwrites.then(|| self.purge_lock.lock());
            catch_fatal("write and sync the log", || self.engine.write(&mut out, true))?;
        }
        let marked = self.mark.lock().record(seq);
        marked.map_err(|error| LogFatal::Io(format!("write the sync mark: {error}")))?;
        let mut memory = self.memory();
        memory.seq = seq;
        memory.metas.append(&mut metas);
        for (range, head) in heads {
            match head {
                Some(head) => **memory.heads.entry(range).or_insert_with(|| Box::new(head)) = head,
                None => drop(memory.heads.remove(&range)),
            }
        }
        Ok(seq)
    }

    fn entries(
        &self,
        range: RangeId,
        from: LogIndex,
        to: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, ReadLogError> {
        let head = self.memory().head(range);
        let head = head.ok_or_else(|| ReadLogError::Damaged(format!("{range} has no log on this store")))?;
        if from <= head.trunc.index {
            return Err(ReadLogError::Truncated(head.trunc.index.next()));
        }
        let mut failure = String::new();
        for _ in 0..READ_ATTEMPTS {
            match self.fetch(range, from, to, bytes_max) {
                Ok(entries) => return Ok(entries),
                Err(error) => failure = error,
            }
        }
        Err(ReadLogError::Damaged(failure))
    }

    fn heads(&self) -> Vec<(RangeId, LogHead)> {
        let mut heads: Vec<_> = self.memory().heads.iter().map(|(range, head)| (*range, **head)).collect();
        heads.sort_unstable_by_key(|(range, _)| *range);
        heads
    }

    fn meta(&self, key: MetaKey) -> Option<Bytes> {
        self.memory().metas.get(&key).cloned()
    }

    fn metas(&self) -> Vec<(MetaKey, Bytes)> {
        self.memory().metas.iter().map(|(key, value)| (*key, value.clone())).collect()
    }

    fn seq(&self) -> LogSeq {
        self.memory().seq
    }

    fn purge(&self) -> Result<Vec<RangeId>, LogFatal> {
        self.purge_above(self.sizes.purge)
    }

    fn purge_early(&self) -> Result<(), LogFatal> {
        // Pinning ranges are not reported. They would truncate entries that a follower still needs, and a follower with
        // a full disk cannot receive a snapshot instead.
        self.purge_above(self.sizes.file).map(drop)
    }

    fn verify_files(&self, pace: &mut dyn FnMut(usize) -> bool) -> Result<(), String> {
        for (path, is_active) in self.files() {
            // A purge may have deleted the file. Otherwise `check_files` reports it.
            let Ok(metadata) = path.metadata() else { continue };
            if !pace(metadata.len() as usize) {
                break;
            }
            let mut intact = 0;
            let read = || raft_engine::Engine::dump(&path)?.try_for_each(|item| item.map(|_| intact += 1));
            match catch_fatal("verify a file", read).map_err(|error| error.to_string()) {
                Err(error) if path.exists() && !(is_active && error.contains(UNWRITTEN_SPACE)) => {
                    return Err(format!("{}, after {intact} records: {error}", path.display()));
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn used_bytes(&self) -> u64 {
        self.engine.get_used_size() as u64
    }
}

/// Translates [`LogOp`]s into a raft-engine batch and tracks the resulting heads and metadata.
struct Staged<'a> {
    log: &'a EngineLog,
    heads: &'a mut StagedHeads,
    metas: &'a mut BTreeMap<MetaKey, Bytes>,
    /// Set if the batch may write entries at indexes that were used before. Such a batch must not overlap with a purge.
    overwrites: &'a mut bool,
    out: &'a mut EngineBatch,
}

impl Staged<'_> {
    fn stage(&mut self, op: &LogOp) -> Result<(), Error> {
        match op {
            LogOp::Create { range, replica, split_origin, trunc, hard } => {
                self.out.add_command(range.0, Command::Clean);
                let (replica, split_origin, hard, trunc) = (*replica, *split_origin, *hard, *trunc);
                self.put(
                    *range,
                    LogHead { replica, split_origin, hard, hard_last: trunc, lead_support: None, trunc, last: trunc },
                )
            }
            // Every log that restarts passes through here, so `Create` need not set `overwrites`: the child of a split
            // never had a log on this store, and all other replicas start with a snapshot.
            LogOp::Reset { range, at, hard } => {
                *self.overwrites = true;
                self.out.add_command(range.0, Command::Clean);
                let head = self.head(*range)?;
                self.put(*range, head.after_reset(*range, *at, *hard))
            }
            LogOp::Append { range, entries } => self.append(*range, entries),
            LogOp::Hard { range, hard } => {
                let head = self.head(*range)?;
                self.put(*range, head.after_hard(*range, *hard))
            }
            LogOp::Truncate { range, through } => {
                let head = self.head(*range)?;
                let mut cleaned = self.log.cleaned();
                let empties = through.index >= head.last.index && cleaned.count < self.log.sizes.cleaned;
                cleaned.count += usize::from(empties);
                let compact = Command::Compact { index: through.index.0 + 1 };
                self.out.add_command(range.0, if empties { Command::Clean } else { compact });
                self.put(*range, head.after_truncate(*range, *through))
            }
            LogOp::LeadSupport { range, lead_support } => {
                let head = self.head(*range)?;
                self.put(*range, LogHead { lead_support: *lead_support, ..head })
            }
            LogOp::ClearSplitOrigin { range } => {
                let head = self.head(*range)?;
                self.put(*range, LogHead { split_origin: None, ..head })
            }
            LogOp::Remove { range } => {
                self.out.add_command(range.0, Command::Clean);
                self.heads.insert(*range, None);
                Ok(())
            }
            LogOp::Meta { key, value } => {
                self.out.put(STORE_GROUP, encode_meta(*key), value.to_vec())?;
                self.metas.insert(*key, value.clone());
                Ok(())
            }
        }
    }

    fn append(&mut self, range: RangeId, entries: &[LogEntry]) -> Result<(), Error> {
        let head = self.head(range)?;
        let Some(first) = entries.first() else { return Ok(()) };
        let appended = head.after_append(range, entries).map_err(Error::InvalidArgument)?;
        // Entries that raft-engine resurrected in an empty log (see `recover`) would conflict with the append.
        if head.is_empty() && self.log.engine.last_index(range.0).is_some() {
            *self.overwrites = true;
            self.out.add_command(range.0, Command::Clean);
            self.put(range, head)?;
        }
        *self.overwrites |= first.pos.index <= head.last.index;
        let entries: SmallVec<_, 2> = entries.iter().map(entry_to_raft).collect();
        self.out.add_entries::<Entries>(range.0, &entries)?;
        // The stored head does not include the last position, so only the in-memory head changes.
        self.heads.insert(range, Some(appended));
        Ok(())
    }

    fn head(&self, range: RangeId) -> Result<LogHead, Error> {
        let staged = self.heads.get(&range).copied();
        let head = staged.unwrap_or_else(|| self.log.memory().head(range));
        head.ok_or_else(|| {
            Error::InvalidArgument(format!("{range} has no log on this store: LogOp::Create must come first"))
        })
    }

    fn put(&mut self, range: RangeId, head: LogHead) -> Result<(), Error> {
        self.out.put(head_group(range), range.0.to_be_bytes().to_vec(), encode_head(&head))?;
        self.heads.insert(range, Some(head));
        Ok(())
    }
}

/// Returns whether `group` holds a range's entries, as opposed to heads or metadata.
const fn is_range(group: &u64) -> bool {
    *group != STORE_GROUP && *group < FIRST_HEAD_GROUP
}

/// Returns the group that holds the head of `range`.
const fn head_group(range: RangeId) -> u64 {
    FIRST_HEAD_GROUP + range.0 % HEAD_GROUPS
}

/// Decodes the key of a head record into its range id.
fn range_of(key: &[u8]) -> RangeId {
    RangeId(key.try_into().map_or(0, u64::from_be_bytes))
}

fn entry_to_raft(entry: &LogEntry) -> eraftpb::Entry {
    let mut raft = eraftpb::Entry { index: entry.pos.index.0, term: entry.pos.term.0, ..Default::default() };
    raft.set_entry_type(match entry.kind {
        1 => eraftpb::EntryType::EntryConfChange,
        2 => eraftpb::EntryType::EntryConfChangeV2,
        _ => eraftpb::EntryType::EntryNormal,
    });
    raft.data = entry.data.clone();
    raft.context = entry.context.clone();
    raft
}

fn entry_from_raft(raft: eraftpb::Entry) -> LogEntry {
    let kind = match raft.get_entry_type() {
        eraftpb::EntryType::EntryNormal => 0,
        eraftpb::EntryType::EntryConfChange => 1,
        eraftpb::EntryType::EntryConfChangeV2 => 2,
    };
    let pos = LogPos { index: LogIndex(raft.index), term: Term(raft.term) };
    LogEntry { pos, kind, data: raft.data, context: raft.context }
}

fn encode_head(head: &LogHead) -> Vec<u8> {
    let LogHead { replica, split_origin, hard, hard_last, lead_support, trunc, last: _ } = head;
    // Allocate the exact size, because raft-engine keeps this buffer in memory.
    let capacity = HEAD_BYTES
        + if split_origin.is_some() { SPLIT_ORIGIN_BYTES } else { 0 }
        + if lead_support.is_some() { LEAD_SUPPORT_BYTES } else { 0 };
    let mut record = RecordWriter::with_capacity(HEAD_VERSION, capacity).u64(replica.0);
    record = record.u64(trunc.index.0).u64(trunc.term.0).u64(hard.term.0).u64(hard.vote.0).u64(hard.commit.0);
    record = record
        .u64(hard_last.index.0)
        .u64(hard_last.term.0)
        .u8(split_origin.is_some().into())
        .u8(lead_support.is_some().into());
    if let Some(split_origin) = split_origin {
        record = record.u64(split_origin.parent.0).u64(split_origin.parent_replica.0).u64(split_origin.at.0);
    }
    if let Some(lead_support) = lead_support {
        record = record.u64(lead_support.term.0).u64(lead_support.leader_replica.0);
        record = record.u64(lead_support.leader_store.0).u64(lead_support.epoch);
    }
    record.finish()
}

/// Decodes a head record. The record does not store `last`, so the caller must set it from the last entry.
fn decode_head(bytes: &[u8]) -> Result<LogHead, RecordError> {
    let mut record = RecordReader::new("log head", HEAD_VERSION, bytes)?;
    let replica = ReplicaId(record.u64()?);
    let trunc = LogPos { index: LogIndex(record.u64()?), term: Term(record.u64()?) };
    let hard = HardState { term: Term(record.u64()?), vote: ReplicaId(record.u64()?), commit: LogIndex(record.u64()?) };
    let hard_last = LogPos { index: LogIndex(record.u64()?), term: Term(record.u64()?) };
    let (has_split_origin, has_lead_support) = (record.flag()?, record.flag()?);
    let split_origin = if has_split_origin { Some(read_split_origin(&mut record)?) } else { None };
    let lead_support = if has_lead_support { Some(read_lead_support(&mut record)?) } else { None };
    record.end()?;
    Ok(LogHead { replica, split_origin, hard, hard_last, lead_support, trunc, last: trunc })
}

fn read_split_origin(record: &mut RecordReader<'_>) -> Result<SplitOrigin, RecordError> {
    let (parent, parent_replica) = (RangeId(record.u64()?), ReplicaId(record.u64()?));
    Ok(SplitOrigin { parent, parent_replica, at: LogIndex(record.u64()?) })
}

fn read_lead_support(record: &mut RecordReader<'_>) -> Result<LeadSupport, RecordError> {
    let (term, leader_replica) = (Term(record.u64()?), ReplicaId(record.u64()?));
    Ok(LeadSupport { term, leader_replica, leader_store: StoreId(record.u64()?), epoch: record.u64()? })
}

fn encode_meta(key: MetaKey) -> Vec<u8> {
    match key {
        MetaKey::Identity => b"identity".to_vec(),
        MetaKey::Boot => b"boot".to_vec(),
        MetaKey::HlcUpperBound => b"bound".to_vec(),
        MetaKey::Support(store) => [&b"S"[..], &store.0.to_be_bytes()].concat(),
    }
}

fn decode_meta(key: &[u8]) -> Option<MetaKey> {
    match key {
        b"identity" => Some(MetaKey::Identity),
        b"boot" => Some(MetaKey::Boot),
        b"bound" => Some(MetaKey::HlcUpperBound),
        [b'S', store @ ..] => Some(MetaKey::Support(StoreId(u64::from_be_bytes(store.try_into().ok()?)))),
        _ => None,
    }
}
