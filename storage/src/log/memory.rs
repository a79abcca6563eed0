//! The in-memory Raft log store, for tests and the simulator.
//!
//! Every completed write survives a simulated crash, because `write` models a write plus fsync. The simulator itself
//! models disk stalls and the loss of unsynced writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_types::{LogIndex, RangeId};
use parking_lot::Mutex;

use crate::log::{LogBatch, LogEntry, LogFatal, LogHead, LogOp, LogPos, LogSeq, LogStore, MetaKey, ReadLogError};

#[derive(Debug, Clone)]
struct RangeLog {
    head: LogHead,
    entries: BTreeMap<LogIndex, LogEntry>,
    /// The index of an entry that reads as corrupt, for fault injection.
    damaged: Option<LogIndex>,
}

#[derive(Debug, Clone, Default)]
struct Inner {
    ranges: BTreeMap<RangeId, RangeLog>,
    metas: BTreeMap<MetaKey, Bytes>,
    seq: LogSeq,
}

/// An in-memory Raft log store.
#[derive(Debug, Default)]
pub struct MemoryLog {
    inner: Mutex<Inner>,
}

impl MemoryLog {
    /// Creates an empty log store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns an independent copy of the current contents, like a disk image.
    #[must_use]
    pub fn image(&self) -> Self {
        Self { inner: Mutex::new(self.inner.lock().clone()) }
    }

    /// Injects corruption: reads that include this entry will fail. Returns `false` if the entry does not exist.
    pub fn damage(&self, range: RangeId, index: LogIndex) -> bool {
        let mut inner = self.inner.lock();
        let Some(log) = inner.ranges.get_mut(&range).filter(|log| log.entries.contains_key(&index)) else {
            return false;
        };
        log.damaged = Some(index);
        true
    }
}

impl Inner {
    fn range(&mut self, range: RangeId) -> Result<&mut RangeLog, LogFatal> {
        let missing = || LogFatal::Damaged(format!("{range} has no log on this store: LogOp::Create must come first"));
        self.ranges.get_mut(&range).ok_or_else(missing)
    }

    fn apply(&mut self, op: &LogOp) -> Result<(), LogFatal> {
        match op {
            LogOp::Create { range, replica, split_origin, trunc, hard } => {
                let (replica, split_origin, hard) = (*replica, *split_origin, *hard);
                let head = LogHead {
                    replica,
                    split_origin,
                    hard,
                    hard_last: *trunc,
                    lead_support: None,
                    trunc: *trunc,
                    last: *trunc,
                };
                self.ranges.insert(*range, RangeLog { head, entries: BTreeMap::new(), damaged: None });
            }
            LogOp::Append { range, entries } => return self.range(*range)?.append(*range, entries),
            LogOp::Hard { range, hard } => {
                let head = &mut self.range(*range)?.head;
                *head = head.after_hard(*range, *hard);
            }
            LogOp::Truncate { range, through } => self.range(*range)?.truncate(*range, *through),
            LogOp::LeadSupport { range, lead_support } => self.range(*range)?.head.lead_support = *lead_support,
            LogOp::Reset { range, at, hard } => {
                let log = self.range(*range)?;
                log.entries.clear();
                log.head = log.head.after_reset(*range, *at, *hard);
            }
            LogOp::ClearSplitOrigin { range } => self.range(*range)?.head.split_origin = None,
            LogOp::Remove { range } => {
                self.ranges.remove(range);
            }
            LogOp::Meta { key, value } => {
                self.metas.insert(*key, value.clone());
            }
        }
        Ok(())
    }
}

impl RangeLog {
    fn append(&mut self, range: RangeId, entries: &[LogEntry]) -> Result<(), LogFatal> {
        let Some(first) = entries.first() else { return Ok(()) };
        self.head = self.head.after_append(range, entries).map_err(LogFatal::Damaged)?;
        self.entries.split_off(&first.pos.index);
        self.entries.extend(entries.iter().map(|entry| (entry.pos.index, entry.clone())));
        Ok(())
    }

    fn truncate(&mut self, range: RangeId, through: LogPos) {
        self.entries = self.entries.split_off(&through.index.next());
        self.head = self.head.after_truncate(range, through);
    }
}

impl LogStore for MemoryLog {
    fn write(&self, batch: &LogBatch) -> Result<LogSeq, LogFatal> {
        let mut inner = self.inner.lock();
        batch.ops.iter().try_for_each(|op| inner.apply(op))?;
        inner.seq.0 += 1;
        Ok(inner.seq)
    }

    fn entries(
        &self,
        range: RangeId,
        from: LogIndex,
        to: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, ReadLogError> {
        let inner = self.inner.lock();
        let missing = || ReadLogError::Damaged(format!("{range} has no log on this store"));
        let log = inner.ranges.get(&range).ok_or_else(missing)?;
        if from <= log.head.trunc.index {
            return Err(ReadLogError::Truncated(log.head.trunc.index.next()));
        }
        if to > log.head.last.index.next() {
            return Err(ReadLogError::Damaged(format!(
                "{range}: cannot read entries up to {to}: the log ends at {}",
                log.head.last.index
            )));
        }
        if let Some(index) =
            log.damaged.filter(|index| from <= *index && *index < to && log.entries.contains_key(index))
        {
            return Err(ReadLogError::Damaged(format!("{range}: the checksum of entry {index} does not match")));
        }
        let mut bytes = 0;
        let fits = |entry: &&LogEntry| {
            let first = bytes == 0;
            bytes += entry.data.len() + 32;
            first || bytes <= bytes_max
        };
        Ok(log.entries.range(from..to.max(from)).map(|(_, entry)| entry).take_while(fits).cloned().collect())
    }

    fn heads(&self) -> Vec<(RangeId, LogHead)> {
        self.inner.lock().ranges.iter().map(|(range, log)| (*range, log.head)).collect()
    }

    fn meta(&self, key: MetaKey) -> Option<Bytes> {
        self.inner.lock().metas.get(&key).cloned()
    }

    fn metas(&self) -> Vec<(MetaKey, Bytes)> {
        self.inner.lock().metas.iter().map(|(key, value)| (*key, value.clone())).collect()
    }

    fn seq(&self) -> LogSeq {
        self.inner.lock().seq
    }

    fn purge(&self) -> Result<Vec<RangeId>, LogFatal> {
        Ok(Vec::new())
    }

    fn used_bytes(&self) -> u64 {
        let inner = self.inner.lock();
        inner.ranges.values().flat_map(|log| log.entries.values()).map(|entry| entry.data.len() as u64).sum()
    }
}
