//! The Raft log on a disk: `LogStore` on raft-engine (docs/design/durability.md, "Log").
//!
//! One raft-engine group per range holds its entries, and is there only while there are any: an empty group would take more
//! memory than all else that a sleeping replica needs. What is not an entry is one record per range, its head, in one of 256
//! groups that many ranges share. Group 0 holds the store's own facts and the sequence of synced batches. Heads and facts are
//! also kept in memory; entries are read from the engine, and a recent one hardly ever, since replicas keep their unapplied
//! entries themselves.
//!
//! raft-engine recovers a damaged tail by cutting it, whether it was synced or not. `mark` and the doctor's checks at
//! opening find out; the caller then fences the store instead of letting it vote with a shorter memory.

mod files;
#[cfg(test)]
mod tests;
mod v1;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use files::Files;
use flotilla_types::{LogIndex, RangeId, RecordError, RecordReader, RecordWriter, ReplicaId, StoreId, StoreUuid, Term};
use raft_engine::internals::LogQueue;
use raft_engine::{Command, Config, Error, LogBatch as EngineBatch, MessageExt, ReadableSize, RecoveryMode};
use raft_proto::eraftpb;

use crate::log::{
    HardState, LeadSupport, LogBatch, LogEntry, LogFatal, LogHead, LogOp, LogPos, LogSeq, LogStore, MetaKey,
    ReadLogError, SplitOrigin,
};
use crate::{doctor, mark};

const STORE_GROUP: u64 = 0;
const SEQ: &[u8] = b"seq";
/// From here on groups hold heads. No range has such an id.
const HEADS: u64 = 1 << 63;
/// A group's records are written together when one of them goes, and when old files are cleared: so many groups keep that small.
const HEAD_GROUPS: u64 = 256;
const HEAD_VERSION: u8 = 1;
const HEAD_BYTES: usize = 66;
const BIRTH_BYTES: usize = 24;
const PROMISE_BYTES: usize = 32;
/// raft-engine 0.4.2 sometimes misses a file that a purge is rewriting (its pull requests 370 and 382); a fresh look-up
/// finds the entry.
const READ_ATTEMPTS: usize = 3;
/// Groups that a batch cleans again: a small part of what it costs anyway.
const AGAIN: usize = 256;
const SIZES: Sizes = Sizes { file: 64 << 20, purge: 2 << 30, cleaned: 500_000 };

#[derive(Debug, Clone, Copy)]
struct Sizes {
    /// Bytes of a file.
    file: u64,
    /// Old files are cleared once all take more than this.
    purge: u64,
    /// More groups are not cleaned between two clearings of old files: about 40 MiB for a moment.
    cleaned: usize,
}

/// Tells raft-engine where an entry keeps its index.
struct Entries;

impl MessageExt for Entries {
    type Entry = eraftpb::Entry;

    fn index(entry: &eraftpb::Entry) -> u64 {
        entry.index
    }
}

/// Whether a log still has all that it ever synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tail {
    /// As far as this disk can tell.
    Whole,
    /// The log ends before a batch that was synced: this store may have forgotten votes and must be fenced.
    Lost {
        /// The newest batch found.
        found: LogSeq,
        /// The newest batch that was synced.
        synced: LogSeq,
    },
}

/// The heads that a batch changes, as they will be; `None`: the range's log is removed. Boxed, since most batches hold few.
type StagedHeads = BTreeMap<RangeId, Option<Box<LogHead>>>;

#[derive(Debug, Default)]
struct Memory {
    /// Boxed, since half of the table's places may be free.
    heads: HashMap<RangeId, Box<LogHead>>,
    metas: BTreeMap<MetaKey, Bytes>,
    seq: LogSeq,
}

impl Memory {
    fn head(&self, range: RangeId) -> Option<LogHead> {
        self.heads.get(&range).map(|head| **head)
    }
}

/// Groups that were cleaned since old files were cleared last. raft-engine 0.4.2 remembers each time until then, and clearing the
/// files makes a memory table for each of them again.
#[derive(Debug, Default)]
struct Cleaned {
    times: usize,
    /// Groups that were there when old files had been cleared: the empty ones are to be cleaned once more.
    again: Vec<u64>,
}

type Engine = raft_engine::Engine<Files>;

/// The log of one store.
pub struct EngineLog {
    engine: Engine,
    cleaned: Mutex<Cleaned>,
    /// Held while old files are cleared, and by batches that make a log anew or replace entries: raft-engine 0.4.2 copies old entries
    /// to another file, and panics if others came below them meanwhile (`MemTable::rewrite`).
    clearing: Mutex<()>,
    memory: Mutex<Memory>,
    mark: Mutex<mark::SyncMark>,
    cleaned_max: usize,
}

impl EngineLog {
    /// Opens the log in a directory of its own, or makes a new one there.
    ///
    /// # Errors
    /// The disk failed or is full, or files are missing or damaged. A cut tail is no error: see [`Tail`].
    pub fn open(dir: &Path, store: StoreUuid) -> Result<(Self, Tail), LogFatal> {
        Self::open_with(dir, store, SIZES)
    }

    fn open_with(dir: &Path, store: StoreUuid, sizes: Sizes) -> Result<(Self, Tail), LogFatal> {
        let io = |error: std::io::Error| LogFatal::Io(error.to_string());
        std::fs::create_dir_all(dir).map_err(io)?;
        doctor::examine(dir)?;
        let engine = guarded("open the log", || Engine::open_with_file_system(config(dir, sizes), Arc::new(Files)))?;
        let memory = recover(&engine)?;
        let (mark, synced) = mark::SyncMark::open(&dir.join("sync.mark"), store).map_err(io)?;
        let found = memory.seq;
        let tail = if found < synced { Tail::Lost { found, synced } } else { Tail::Whole };
        let (memory, mark) = (Mutex::new(memory), Mutex::new(mark));
        let (cleaned, clearing) = Default::default();
        Ok((Self { engine, cleaned, clearing, memory, mark, cleaned_max: sizes.cleaned }, tail))
    }

    /// Writers replace whole values, so the content is good even if one panicked.
    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn cleaned(&self) -> MutexGuard<'_, Cleaned> {
        self.cleaned.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Once old files were cleared: cleans some groups of logs without entries that this batch does not touch. Only the writer may,
    /// since it alone knows that nothing is appended meanwhile.
    fn clean_again(&self, staged: &StagedHeads, out: &mut EngineBatch) -> Result<(), Error> {
        let mut cleaned = self.cleaned();
        let from = cleaned.again.len().saturating_sub(AGAIN);
        let groups = cleaned.again.split_off(from);
        for range in groups.into_iter().map(RangeId).filter(|range| !staged.contains_key(range)) {
            let head = self.memory().head(range);
            // Entries that could not be read when the store started may be whole on the disk.
            let is_empty = head.is_none_or(|head| head.is_empty() && head.last.index >= head.hard_last.index);
            if cleaned.times < self.cleaned_max && is_empty {
                cleaned.times += 1;
                out.add_command(range.0, Command::Clean);
                if let Some(head) = head {
                    // The first format held it in that group.
                    out.put(heads_of(range), range.0.to_be_bytes().to_vec(), encode_head(&head))?;
                }
            }
        }
        Ok(())
    }

    /// Takes the records of removed ranges out of their groups, by writing these anew: raft-engine 0.4.2 remembers that a group
    /// was cleaned, but not for long that one record was deleted (a TODO in its `engine.rs`), and that would be back some day.
    fn remove_heads(&self, staged: &StagedHeads, out: &mut EngineBatch) -> Result<(), Error> {
        let removed = staged.iter().filter(|(_, head)| head.is_none());
        let groups: BTreeSet<u64> = removed.map(|(range, _)| heads_of(*range)).collect();
        for group in groups {
            out.add_command(group, Command::Clean);
            let mut stay = Vec::new();
            self.engine.scan_raw_messages(group, None, None, false, |key, head| {
                stay.push((key.to_vec(), head.to_vec()));
                true
            })?;
            stay.retain(|(key, _)| !staged.contains_key(&range_of(key)));
            let changed = staged.iter().filter(|(range, _)| heads_of(**range) == group);
            stay.extend(
                changed.filter_map(|(range, head)| Some((range.0.to_be_bytes().to_vec(), encode_head(head.as_ref()?)))),
            );
            for (key, head) in stay {
                out.put(group, key, head)?;
            }
        }
        Ok(())
    }

    fn fetch(&self, range: RangeId, from: LogIndex, to: LogIndex, bytes_max: usize) -> Result<Vec<LogEntry>, String> {
        let mut found: Vec<eraftpb::Entry> = Vec::new();
        let fetched = catch_unwind(AssertUnwindSafe(|| {
            self.engine.fetch_entries_to::<Entries>(range.0, from.0, to.0, Some(bytes_max), &mut found)
        }));
        match fetched {
            Ok(Ok(_)) => Ok(found.into_iter().map(entry_from_raft).collect()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("the log engine panicked".to_owned()),
        }
    }
}

fn config(dir: &Path, sizes: Sizes) -> Config {
    Config {
        dir: dir.to_string_lossy().into_owned(),
        recovery_mode: RecoveryMode::TolerateTailCorruption,
        batch_compression_threshold: ReadableSize(0),
        target_file_size: ReadableSize(sizes.file),
        purge_threshold: ReadableSize(sizes.purge),
        enable_log_recycle: false,
        prefill_for_recycle: false,
        ..Config::default()
    }
}

/// Runs a call into raft-engine, which panics on some failures of the disk.
fn guarded<T>(action: &str, call: impl FnOnce() -> Result<T, Error>) -> Result<T, LogFatal> {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => Err(sort(action, &error)),
        Err(_) => Err(LogFatal::Io(format!("{action}: the log engine panicked"))),
    }
}

fn sort(action: &str, error: &Error) -> LogFatal {
    match error {
        Error::Io(io) if io.kind() == std::io::ErrorKind::StorageFull => LogFatal::DiskFull,
        Error::Io(_) => LogFatal::Io(format!("{action}: {error}")),
        // raft-engine says so only of a disk that is full.
        Error::TryAgain(_) => LogFatal::DiskFull,
        _ => LogFatal::Damaged(format!("{action}: {error}")),
    }
}

fn recover(engine: &Engine) -> Result<Memory, LogFatal> {
    let damaged = |range: RangeId, what: &str| LogFatal::Damaged(format!("the log of {range}: {what}"));
    let unread = |error| sort("read the store's facts", &error);
    let mut memory = Memory::default();
    let groups = engine.raft_groups();
    for group in groups.iter().filter(|group| **group >= HEADS) {
        let mut refused = None;
        let scanned = engine.scan_raw_messages(*group, None, None, false, |key, value| {
            let range = range_of(key);
            match decode_head(value) {
                Ok(head) => drop(memory.heads.insert(range, Box::new(head))),
                Err(error) => refused = Some(damaged(range, &error.to_string())),
            }
            refused.is_none()
        });
        scanned.map_err(unread)?;
        refused.map_or(Ok(()), Err)?;
    }
    for range in groups.into_iter().filter(is_range).map(RangeId) {
        if let Entry::Vacant(missing) = memory.heads.entry(range) {
            let head = v1::head(engine, range).map_err(|error| damaged(range, &error.to_string()))?;
            missing.insert(Box::new(head));
        }
    }
    for (range, head) in &mut memory.heads {
        // raft-engine may forget that entries were truncated, and bring them back from a file that it wrote before. They end below
        // that place, or, if they had been replaced by fewer, have an older term.
        let Some(last) = engine.last_index(range.0).filter(|index| *index > head.trunc.index.0) else { continue };
        match engine.get_entry::<Entries>(range.0, last) {
            Ok(Some(entry)) if entry.term >= head.trunc.term.0 => {
                head.last = LogPos { index: LogIndex(entry.index), term: Term(entry.term) };
            }
            Ok(_) => {}
            // With an empty log the replica would vote for leaders that lack what it has acknowledged. So it has lost a part that was
            // there, and is replaced (`flotilla_range::raftstore::boot`).
            Err(error) => {
                tracing::error!(%range, %error, "the end of a log cannot be read");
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
    scanned.map_err(unread)?;
    Ok(memory)
}

impl LogStore for EngineLog {
    fn write(&self, batch: &LogBatch) -> Result<LogSeq, LogFatal> {
        let mut out = EngineBatch::with_capacity(batch.ops.len() + 1);
        let (mut heads, mut metas, mut replaces) = (BTreeMap::new(), BTreeMap::new(), false);
        let refused = |error| sort("stage a log batch", &error);
        for op in &batch.ops {
            let mut staged =
                Staged { log: self, heads: &mut heads, metas: &mut metas, replaces: &mut replaces, out: &mut out };
            staged.stage(op).map_err(refused)?;
        }
        self.remove_heads(&heads, &mut out).map_err(refused)?;
        self.clean_again(&heads, &mut out).map_err(refused)?;
        let seq = LogSeq(self.memory().seq.0 + 1);
        out.put(STORE_GROUP, SEQ.to_vec(), seq.0.to_be_bytes().to_vec()).map_err(refused)?;
        {
            let _alone = replaces.then(|| self.clearing.lock().unwrap_or_else(PoisonError::into_inner));
            guarded("write and sync the log", || self.engine.write(&mut out, true))?;
        }
        let marked = self.mark.lock().unwrap_or_else(PoisonError::into_inner).note(seq);
        marked.map_err(|error| LogFatal::Io(format!("write the log's mark: {error}")))?;
        let mut memory = self.memory();
        memory.seq = seq;
        memory.metas.append(&mut metas);
        for (range, head) in heads {
            match head {
                Some(head) => drop(memory.heads.insert(range, head)),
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
        let head = head.ok_or_else(|| ReadLogError::Damaged(format!("{range} has no log here")))?;
        if from <= head.trunc.index {
            return Err(ReadLogError::Gone(head.trunc.index.next()));
        }
        let mut refused = String::new();
        for _ in 0..READ_ATTEMPTS {
            match self.fetch(range, from, to, bytes_max) {
                Ok(entries) => return Ok(entries),
                Err(error) => refused = error,
            }
        }
        Err(ReadLogError::Damaged(refused))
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
        let oldest = || self.engine.file_span(LogQueue::Append).0;
        let _alone = self.clearing.lock().unwrap_or_else(PoisonError::into_inner);
        let before = oldest();
        let pinning = guarded("purge the log", || self.engine.purge_expired_files())?;
        if oldest() != before {
            let mut again = self.engine.raft_groups();
            again.retain(is_range);
            *self.cleaned() = Cleaned { times: 0, again };
        }
        Ok(pinning.into_iter().filter(is_range).map(RangeId).collect())
    }

    fn used_bytes(&self) -> u64 {
        self.engine.get_used_size() as u64
    }
}

/// Turns operations into raft-engine's, and keeps the heads as they will be.
struct Staged<'a> {
    log: &'a EngineLog,
    heads: &'a mut StagedHeads,
    metas: &'a mut BTreeMap<MetaKey, Bytes>,
    /// The batch may put entries where older ones are, or were.
    replaces: &'a mut bool,
    out: &'a mut EngineBatch,
}

impl Staged<'_> {
    fn stage(&mut self, op: &LogOp) -> Result<(), Error> {
        match op {
            LogOp::Create { range, replica, birth, trunc, hard } => {
                self.out.add_command(range.0, Command::Clean);
                let (replica, birth, hard, trunc) = (*replica, *birth, *hard, *trunc);
                self.put(*range, LogHead { replica, birth, hard, hard_last: trunc, promise: None, trunc, last: trunc })
            }
            // Also what begins a log anew: a child of a split never had one here, and all other replicas start with a snapshot.
            LogOp::Reset { range, at, hard } => {
                *self.replaces = true;
                self.out.add_command(range.0, Command::Clean);
                let head = self.head(*range)?;
                self.put(*range, LogHead { hard: *hard, hard_last: *at, trunc: *at, last: *at, ..head })
            }
            LogOp::Append { range, entries } => self.append(*range, entries),
            LogOp::Hard { range, hard } => {
                let head = self.head(*range)?;
                self.put(*range, LogHead { hard: *hard, hard_last: head.last, ..head })
            }
            LogOp::Truncate { range, through } => {
                let head = self.head(*range)?;
                let mut cleaned = self.log.cleaned();
                let empties = through.index >= head.last.index && cleaned.times < self.log.cleaned_max;
                cleaned.times += usize::from(empties);
                let compact = Command::Compact { index: through.index.0 + 1 };
                self.out.add_command(range.0, if empties { Command::Clean } else { compact });
                self.put(*range, LogHead { trunc: *through, last: head.last.max(*through), ..head })
            }
            LogOp::LeadSupport { range, promise } => {
                let head = self.head(*range)?;
                self.put(*range, LogHead { promise: *promise, ..head })
            }
            LogOp::DropBirth { range } => {
                let head = self.head(*range)?;
                self.put(*range, LogHead { birth: None, ..head })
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
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(()) };
        let gap = first.pos.index <= head.trunc.index || first.pos.index > head.last.index.next();
        if gap {
            let what = format!(
                "{range}: append at {} to a log of ({}, {}]",
                first.pos.index, head.trunc.index, head.last.index
            );
            return Err(Error::InvalidArgument(what));
        }
        // What came back of an empty log (see `recover`) would be in the way.
        if head.is_empty() && self.log.engine.last_index(range.0).is_some() {
            *self.replaces = true;
            self.out.add_command(range.0, Command::Clean);
            self.put(range, head)?;
        }
        *self.replaces |= first.pos.index <= head.last.index;
        let entries: Vec<_> = entries.iter().map(entry_to_raft).collect();
        self.out.add_entries::<Entries>(range.0, &entries)?;
        // The record does not hold where the log ends.
        self.heads.insert(range, Some(Box::new(LogHead { last: last.pos, ..head })));
        Ok(())
    }

    fn head(&self, range: RangeId) -> Result<LogHead, Error> {
        let staged = self.heads.get(&range).map(|head| head.as_deref().copied());
        let head = staged.unwrap_or_else(|| self.log.memory().head(range));
        head.ok_or_else(|| Error::InvalidArgument(format!("{range} has no log here: create it first")))
    }

    fn put(&mut self, range: RangeId, head: LogHead) -> Result<(), Error> {
        self.out.put(heads_of(range), range.0.to_be_bytes().to_vec(), encode_head(&head))?;
        self.heads.insert(range, Some(Box::new(head)));
        Ok(())
    }
}

/// Whether a group holds the entries of a range.
const fn is_range(group: &u64) -> bool {
    *group != STORE_GROUP && *group < HEADS
}

/// The group that holds a range's head.
const fn heads_of(range: RangeId) -> u64 {
    HEADS + range.0 % HEAD_GROUPS
}

/// The range whose head lies under a key.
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
    let LogHead { replica, birth, hard, hard_last, promise, trunc, last: _ } = head;
    // The engine keeps it as it is, in memory, too.
    let room =
        HEAD_BYTES + if birth.is_some() { BIRTH_BYTES } else { 0 } + if promise.is_some() { PROMISE_BYTES } else { 0 };
    let mut record = RecordWriter::with_room(HEAD_VERSION, room).u64(replica.0);
    record = record.u64(trunc.index.0).u64(trunc.term.0).u64(hard.term.0).u64(hard.vote.0).u64(hard.commit.0);
    record =
        record.u64(hard_last.index.0).u64(hard_last.term.0).u8(birth.is_some().into()).u8(promise.is_some().into());
    if let Some(birth) = birth {
        record = record.u64(birth.parent.0).u64(birth.parent_replica.0).u64(birth.at.0);
    }
    if let Some(promise) = promise {
        record = record.u64(promise.term.0).u64(promise.leader_replica.0);
        record = record.u64(promise.leader_store.0).u64(promise.epoch);
    }
    record.finish()
}

/// The end of the log is not in the record: it is the newest entry's.
fn decode_head(bytes: &[u8]) -> Result<LogHead, RecordError> {
    let mut record = RecordReader::new("log head", HEAD_VERSION, bytes)?;
    let replica = ReplicaId(record.u64()?);
    let trunc = LogPos { index: LogIndex(record.u64()?), term: Term(record.u64()?) };
    let hard = HardState { term: Term(record.u64()?), vote: ReplicaId(record.u64()?), commit: LogIndex(record.u64()?) };
    let hard_last = LogPos { index: LogIndex(record.u64()?), term: Term(record.u64()?) };
    let (is_born, is_promised) = (record.flag()?, record.flag()?);
    let birth = if is_born { Some(read_birth(&mut record)?) } else { None };
    let promise = if is_promised { Some(read_promise(&mut record)?) } else { None };
    record.end()?;
    Ok(LogHead { replica, birth, hard, hard_last, promise, trunc, last: trunc })
}

fn read_birth(record: &mut RecordReader<'_>) -> Result<SplitOrigin, RecordError> {
    let (parent, parent_replica) = (RangeId(record.u64()?), ReplicaId(record.u64()?));
    Ok(SplitOrigin { parent, parent_replica, at: LogIndex(record.u64()?) })
}

fn read_promise(record: &mut RecordReader<'_>) -> Result<LeadSupport, RecordError> {
    let (term, leader_replica) = (Term(record.u64()?), ReplicaId(record.u64()?));
    Ok(LeadSupport { term, leader_replica, leader_store: StoreId(record.u64()?), epoch: record.u64()? })
}

fn encode_meta(key: MetaKey) -> Vec<u8> {
    match key {
        MetaKey::Identity => b"identity".to_vec(),
        MetaKey::Boot => b"boot".to_vec(),
        MetaKey::Bound => b"bound".to_vec(),
        MetaKey::Support(store) => [&b"S"[..], &store.0.to_be_bytes()].concat(),
    }
}

fn decode_meta(key: &[u8]) -> Option<MetaKey> {
    match key {
        b"identity" => Some(MetaKey::Identity),
        b"boot" => Some(MetaKey::Boot),
        b"bound" => Some(MetaKey::Bound),
        [b'S', store @ ..] => Some(MetaKey::Support(StoreId(u64::from_be_bytes(store.try_into().ok()?)))),
        _ => None,
    }
}
