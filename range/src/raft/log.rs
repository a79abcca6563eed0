//! The raft-rs `Storage` of one replica: an entry cache in front of the durable log.
//!
//! An entry appended since startup stays cached until it is both durable and applied, so only durable entries are ever
//! read from the disk. A leader also caches applied entries for lagging followers, within a byte budget. Entries below
//! the cache are read synchronously. The snapshot position is that of the applied state.

use std::collections::VecDeque;

use flotilla_storage::log::{HardState, LogEntry, LogPos, ReadLogError};
use flotilla_types::{LogIndex, RangeId, Term};
use raft::eraftpb::{ConfState, Entry, EntryType, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};

use super::types::Reader;

/// Estimated size of a cached entry without its payload, in bytes.
const ENTRY_OVERHEAD: usize = 96;

pub(crate) struct LogView {
    range: RangeId,
    reader: Reader,
    /// The initial state for raft-rs. Dropped once the node has started.
    start: Option<Box<RaftState>>,
    /// The last truncated entry.
    pub(crate) trunc: LogPos,
    /// The last entry, which may not be durable yet.
    pub(crate) last: LogPos,
    /// The last applied entry. Invariant: `trunc.index <= applied.index`, and `applied.index <= last.index`, except
    /// while a snapshot is being restored.
    pub(crate) applied: LogPos,
    /// Invariant: the entries are contiguous and end at `last`, or the cache is empty.
    cache: VecDeque<Entry>,
    cache_bytes: usize,
}

fn cached_size(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + ENTRY_OVERHEAD
}

pub(crate) fn position(entry: &Entry) -> LogPos {
    LogPos { index: LogIndex(entry.index), term: Term(entry.term) }
}

/// Converts a raft-rs entry to the log's entry type.
pub(crate) fn to_log(entry: Entry) -> LogEntry {
    let kind = match entry.get_entry_type() {
        EntryType::EntryNormal => 0,
        EntryType::EntryConfChange => 1,
        EntryType::EntryConfChangeV2 => 2,
    };
    LogEntry { pos: position(&entry), kind, data: entry.data, context: entry.context }
}

fn from_log(entry: LogEntry) -> Entry {
    let mut out = Entry::default();
    out.set_entry_type(match entry.kind {
        1 => EntryType::EntryConfChange,
        2 => EntryType::EntryConfChangeV2,
        _ => EntryType::EntryNormal,
    });
    out.index = entry.pos.index.0;
    out.term = entry.pos.term.0;
    out.data = entry.data;
    out.context = entry.context;
    out
}

impl LogView {
    pub(crate) fn new(
        range: RangeId,
        reader: Reader,
        hard: HardState,
        conf_state: ConfState,
        trunc: LogPos,
        last: LogPos,
        applied: LogPos,
    ) -> Self {
        let mut hard_state = raft::eraftpb::HardState::default();
        (hard_state.term, hard_state.vote, hard_state.commit) = (hard.term.0, hard.vote.0, hard.commit.0);
        let start = Some(Box::new(RaftState { hard_state, conf_state }));
        Self { range, reader, start, trunc, last, applied, cache: VecDeque::new(), cache_bytes: 0 }
    }

    /// Frees the initial state, which raft-rs reads only at startup.
    pub(crate) fn started(&mut self) {
        self.start = None;
    }

    /// Caches the entries of a ready, replacing a conflicting tail.
    pub(crate) fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first().map(|entry| entry.index) else { return };
        let (trunc, last) = (self.trunc.index.0, self.last.index.0);
        assert!(
            first > trunc && first <= last + 1,
            "append at {first} is not contiguous with the log ({trunc}, {last}]"
        );
        let applied = self.applied.index.0;
        assert!(first > applied, "append at {first} overwrites entries that are applied through {applied}");
        while self.cache.back().is_some_and(|entry| entry.index >= first) {
            self.cache_bytes -= self.cache.pop_back().map_or(0, |entry| cached_size(&entry));
        }
        for entry in entries {
            let expected = self.cache.back().map_or(first, |previous| previous.index + 1);
            assert!(entry.index == expected, "the entry cache expects entry {expected}, but got {}", entry.index);
            self.cache_bytes += cached_size(&entry);
            self.last = position(&entry);
            self.cache.push_back(entry);
        }
    }

    /// Evicts entries at or below `needed_above`, and then further entries until the cache fits `budget` bytes. Never
    /// evicts entries above `evictable_through`.
    pub(crate) fn evict(&mut self, needed_above: u64, evictable_through: u64, budget: usize) {
        while let Some(front) = self.cache.front() {
            let needless = front.index <= needed_above;
            if front.index > evictable_through || !(needless || self.cache_bytes > budget) {
                break;
            }
            self.cache_bytes -= self.cache.pop_front().map_or(0, |entry| cached_size(&entry));
        }
    }

    /// Returns the size of the cache in bytes.
    pub(crate) const fn cached_bytes(&self) -> usize {
        self.cache_bytes
    }

    /// Frees the cache's unused capacity.
    pub(crate) fn shrink(&mut self) {
        self.cache.shrink_to_fit();
    }

    /// Empties the log and restarts it at the position of a snapshot.
    pub(crate) fn reset(&mut self, at: LogPos) {
        assert!(at.index >= self.applied.index, "a snapshot at {at:?} precedes the applied entry {:?}", self.applied);
        self.cache.clear();
        self.cache_bytes = 0;
        self.trunc = at;
        self.last = at;
    }

    /// Truncates through `through`, but not beyond the applied index. Returns the new truncated position, if it
    /// advanced.
    pub(crate) fn truncate(&mut self, through: LogIndex) -> Option<LogPos> {
        let through = through.min(self.applied.index);
        if through <= self.trunc.index {
            return None;
        }
        let term = self.term(through.0).ok()?;
        self.trunc = LogPos { index: through, term: Term(term) };
        self.evict(through.0, through.0, usize::MAX);
        Some(self.trunc)
    }

    fn read(&self, low: u64, high: u64, bytes_max: usize) -> Result<Vec<Entry>> {
        match self.reader.entries(self.range, LogIndex(low), LogIndex(high), bytes_max) {
            Ok(entries) if entries.first().is_some_and(|first| first.pos.index.0 == low) => {
                Ok(entries.into_iter().map(from_log).collect())
            }
            Ok(_) => Err(Error::Store(StorageError::Unavailable)),
            Err(ReadLogError::Truncated(_)) => Err(Error::Store(StorageError::Compacted)),
            Err(ReadLogError::Damaged(_)) => Err(Error::Store(StorageError::Unavailable)),
        }
    }

    fn cached(&self, index: u64) -> Option<&Entry> {
        let first = self.cache.front()?.index;
        self.cache.get(usize::try_from(index.checked_sub(first)?).ok()?)
    }

    /// Returns the term that the log holds at `index`, without consulting the applied state.
    pub(crate) fn logged_term(&self, index: u64) -> Result<u64> {
        if index == self.last.index.0 {
            return Ok(self.last.term.0);
        }
        Ok(self.read(index, index + 1, 0)?[0].term)
    }
}

impl Storage for LogView {
    fn initial_state(&self) -> Result<RaftState> {
        self.start.as_deref().cloned().ok_or(Error::Store(StorageError::Unavailable))
    }

    /// Returns the entries in `[low, high)`, from the disk and then from the cache.
    ///
    /// HAZARD: only `max_size` may shorten the result. Before a campaign, raft-rs reads all unapplied entries without a
    /// limit to look for configuration changes, and it would not notice that some are missing.
    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        if low <= self.trunc.index.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        let bytes_max = max_size.into().map_or(usize::MAX, |max| usize::try_from(max).unwrap_or(usize::MAX));
        let cached_from = self.cache.front().map_or(high, |entry| entry.index.min(high)).max(low);
        let mut out = if low < cached_from { self.read(low, cached_from, bytes_max)? } else { Vec::new() };
        let read_to = low + out.len() as u64;
        if read_to < cached_from {
            assert!(bytes_max < usize::MAX, "an unlimited log read of [{low}, {cached_from}) stopped at {read_to}");
            return Ok(out);
        }
        let mut bytes: usize = out.iter().map(cached_size).sum();
        for index in cached_from..high {
            let Some(entry) = self.cached(index) else { return Err(Error::Store(StorageError::Unavailable)) };
            bytes = bytes.saturating_add(cached_size(entry));
            if bytes > bytes_max && !out.is_empty() {
                break;
            }
            out.push(entry.clone());
        }
        Ok(out)
    }

    fn term(&self, index: u64) -> Result<u64> {
        if index < self.trunc.index.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        if index > self.last.index.0 {
            return Err(Error::Store(StorageError::Unavailable));
        }
        let known = [self.trunc, self.applied, self.last];
        if let Some(known) = known.iter().find(|known| known.index.0 == index) {
            return Ok(known.term.0);
        }
        // Terms never decrease along the log, so all entries between two positions of one term have that term.
        if let Some(around) = known.windows(2).find(|pair| (pair[0].index.0..pair[1].index.0).contains(&index))
            && around[0].term == around[1].term
        {
            return Ok(around[0].term.0);
        }
        match self.cached(index) {
            Some(entry) => Ok(entry.term),
            None => Ok(self.read(index, index + 1, 0)?[0].term),
        }
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.trunc.index.0 + 1)
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last.index.0)
    }

    /// Returns a snapshot that holds only the applied position. raft-rs uses it to request a transfer, and
    /// `Group::snapshot_envelope` builds the message that is actually sent.
    fn snapshot(&self, request_index: u64, _to: u64) -> Result<Snapshot> {
        if self.applied.index.0 < request_index.max(1) {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (self.applied.index.0, self.applied.term.0);
        Ok(snapshot)
    }
}
