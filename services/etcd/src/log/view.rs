//! The end of the log in memory.

use std::collections::VecDeque;
use std::sync::Arc;

use flotilla_types::Timestamp;
use flotilla_types::budget::{Reservation, Share};

use super::{LogPosition, StoredHead, WatcherRegistry};
use crate::EtcdConfig;
use crate::records::{Entry, Head};
use crate::snapshot::{CheckpointData, Overlay, Snapshot};

/// A head, with the keys as of its revision. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct Current {
    pub(crate) head: Head,
    pub(crate) snapshot: Snapshot,
    /// A recent timestamp at which the store has all entries up to the head, unless they were compacted.
    pub(crate) read_at: Timestamp,
}

impl Current {
    pub(crate) const fn position(&self) -> LogPosition {
        LogPosition { id: self.head.id, at: self.read_at }
    }
}

pub(super) struct View {
    current: Current,
    head_timestamp: Timestamp,
    /// Consecutive entries up to the head, with their memory. They include all after the head's checkpoint.
    entries: VecDeque<(Arc<Entry>, usize)>,
    entries_bytes: usize,
    memory: Reservation,
}

impl View {
    /// Creates a view from the entries after the head's checkpoint. Returns `None` if `entries` lacks any of them.
    pub(super) fn new(
        data: CheckpointData,
        stored: StoredHead,
        entries: &[Arc<Entry>],
        config: &EtcdConfig,
        share: &Share,
    ) -> Option<Self> {
        let (data, revision) = (Arc::new(data.with_cache(config.cache_bytes, share)), stored.head.checkpoint.revision);
        let snapshot = Snapshot { revision, data, overlay: Overlay::default() };
        let current = Current { head: stored.head, snapshot, read_at: stored.timestamp };
        let mut view = Self {
            current,
            head_timestamp: stored.timestamp,
            entries: VecDeque::new(),
            entries_bytes: 0,
            memory: share.reservation(),
        };
        view.extend(stored, entries, config, &mut WatcherRegistry::default()).then_some(view)
    }

    pub(super) const fn current(&self) -> &Current {
        &self.current
    }

    pub(super) fn has_seen(&self, stored: &StoredHead) -> bool {
        stored.timestamp <= self.head_timestamp
    }

    pub(super) fn record_read(&mut self, at: Timestamp) {
        self.current.read_at = self.current.read_at.max(at);
    }

    /// Advances to a later head. Returns `false`, and changes nothing, if `entries` does not lead there from this one.
    pub(super) fn extend(
        &mut self,
        stored: StoredHead,
        entries: &[Arc<Entry>],
        config: &EtcdConfig,
        watchers: &mut WatcherRegistry,
    ) -> bool {
        let (head, revision) = (stored.head, self.current.snapshot.revision);
        let entries = &entries[entries.partition_point(|entry| entry.after < revision)..];
        let continues =
            head.has_same_log(&self.current.head) && head.checkpoint.revision >= self.current.head.checkpoint.revision;
        if !continues || end_of(revision, entries) != Some(head.revision) {
            return false;
        }
        for entry in entries {
            let (snapshot, bytes) = (&mut self.current.snapshot, entry.memory_bytes());
            entry.revisions.iter().for_each(|revision| snapshot.overlay.apply(revision));
            watchers.notify(entry);
            self.entries.push_back((Arc::clone(entry), bytes));
            self.entries_bytes += bytes;
        }
        (self.current.head, self.current.snapshot.revision) = (head, head.revision);
        self.head_timestamp = stored.timestamp;
        self.record_read(stored.timestamp);
        if head.checkpoint != self.current.snapshot.data.checkpoint() {
            self.move_to_checkpoint(config);
        }
        let unapplied_bytes = self.current.snapshot.overlay.memory_bytes();
        // Releasing first makes the log shrink if other consumers have reduced its share.
        self.memory.resize(0);
        let bytes_max = (config.log_bytes + unapplied_bytes).min(self.memory.share().spare());
        while self.entries_bytes > bytes_max
            && let Some((entry, bytes)) = self.entries.front()
            && entry.after < head.checkpoint.revision
        {
            self.entries_bytes -= bytes;
            self.entries.pop_front();
        }
        // The entries after the checkpoint must stay, but not at the expense of users. `backlog_bytes` limits them.
        self.memory.resize(self.entries_bytes.min(bytes_max));
        true
    }

    fn move_to_checkpoint(&mut self, config: &EtcdConfig) {
        let (checkpoint, old) = (self.current.head.checkpoint, &self.current.snapshot);
        // A bulk deletion is applied in steps, during which the rows change and the checkpoint's revision does not.
        let data = if old.overlay.bulk_deletes().is_empty() {
            let entries = self.entries_after(old.data.checkpoint().revision);
            let applied = entries.take_while(|entry| entry.after < checkpoint.revision);
            old.data.advance(checkpoint, applied.flat_map(|entry| entry.changes()).collect())
        } else {
            old.data.at(checkpoint).with_cache(config.cache_bytes, self.memory.share())
        };
        let overlay = Overlay::of(self.entries_after(checkpoint.revision).flat_map(|entry| &entry.revisions));
        self.current.snapshot = Snapshot { revision: old.revision, data: Arc::new(data), overlay };
    }

    /// Returns whether the view has the entry that contains `revision`, or will have it.
    pub(super) fn covers(&self, revision: i64) -> bool {
        revision > self.entries.front().map_or(self.current.head.revision, |(entry, _)| entry.after)
    }

    /// Returns the entries that have a revision above `after`.
    pub(super) fn entries_after(&self, after: i64) -> impl Iterator<Item = &Arc<Entry>> {
        let first = self.entries.partition_point(|(entry, _)| entry.last_revision() <= after);
        self.entries.range(first..).map(|(entry, _)| entry)
    }
}

/// Returns the last revision of `entries`, or `None` unless they follow `after` and each other without a gap.
pub(super) fn end_of(after: i64, entries: &[Arc<Entry>]) -> Option<i64> {
    entries.iter().try_fold(after, |end, entry| (entry.after == end).then(|| entry.last_revision()))
}
