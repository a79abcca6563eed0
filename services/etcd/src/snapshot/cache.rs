//! The recently used rows of the newest checkpoint.

use bytes::Bytes;
use flotilla_types::budget::{Reservation, Share};
use hashlink::LinkedHashMap;

use crate::records::{Change, Record};

/// The memory of a cached row, without its key and its value.
const ROW_OVERHEAD_BYTES: usize = 224;

struct CachedRow {
    /// `None` if the key does not exist.
    record: Option<Record>,
    /// The row is the same in all checkpoints from this revision to that of the cache.
    since: i64,
}

impl CachedRow {
    fn memory_bytes(&self, key: &[u8]) -> usize {
        ROW_OVERHEAD_BYTES + key.len() + self.record.as_ref().map_or(0, Record::loaded_bytes)
    }
}

/// An LRU cache that is updated from the log, and so never has to be validated.
pub(crate) struct RowCache {
    /// The revision of the newest checkpoint.
    revision: i64,
    /// Ordered from the least recently used.
    rows: LinkedHashMap<Bytes, CachedRow>,
    bytes: usize,
    bytes_max: usize,
    memory: Reservation,
}

impl RowCache {
    pub(crate) fn new(revision: i64, bytes_max: usize, share: &Share) -> Self {
        Self { revision, rows: LinkedHashMap::new(), bytes: 0, bytes_max, memory: share.reservation() }
    }

    /// Looks up `key` in the checkpoint at `revision`. The inner `None` means that the key does not exist.
    pub(crate) fn get(&mut self, key: &Bytes, revision: i64) -> Option<Option<Record>> {
        let row = self.rows.to_back(key)?;
        (row.since..=self.revision).contains(&revision).then(|| row.record.clone())
    }

    /// Returns the value that `key` got at `mod_revision`, if it is cached.
    pub(crate) fn value(&mut self, key: &Bytes, mod_revision: i64) -> Option<Bytes> {
        self.rows.to_back(key)?.record.as_ref().filter(|record| record.mod_revision == mod_revision)?.value.clone()
    }

    /// Adds a row that was read from the checkpoint at `revision`, unless a later checkpoint may have changed it.
    pub(crate) fn fill(&mut self, key: &[u8], record: Option<&Record>, revision: i64) {
        if revision == self.revision {
            self.insert(key, record);
        }
    }

    /// Moves the cache to the checkpoint at `revision`, which has applied `changes` in this order.
    pub(crate) fn advance(&mut self, revision: i64, changes: &[&Change]) {
        assert!(revision >= self.revision, "a cache at revision {} was moved to {revision}", self.revision);
        self.revision = revision;
        changes.iter().for_each(|change| self.insert(&change.key, change.current.as_ref()));
    }

    fn insert(&mut self, key: &[u8], record: Option<&Record>) {
        // A slice would keep a whole log entry or scan result in memory.
        let copy = |record: &Record| Record { value: record.value.as_deref().map(Bytes::copy_from_slice), ..*record };
        let row = CachedRow { since: record.map_or(self.revision, |it| it.mod_revision), record: record.map(copy) };
        self.bytes += row.memory_bytes(key);
        if let Some(replaced) = self.rows.insert(Bytes::copy_from_slice(key), row) {
            self.bytes -= replaced.memory_bytes(key);
        }
        // Releasing first makes the cache shrink if other consumers have reduced its share.
        self.memory.resize(0);
        let bytes_max = self.bytes_max.min(self.memory.share().spare());
        while self.bytes > bytes_max
            && let Some((key, row)) = self.rows.pop_front()
        {
            self.bytes -= row.memory_bytes(&key);
        }
        self.memory.resize(self.bytes);
    }
}
