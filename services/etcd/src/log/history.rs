//! Reads of older revisions and their events.

use std::sync::Arc;
use std::time::Duration;

use super::view::end_of;
use super::{Current, Log};
use crate::records::Entry;
use crate::snapshot::{Overlay, Snapshot};
use crate::{EtcdError, Result};

/// Maximum number of retained snapshots, and how long they are kept.
const RETAINED_MAX: usize = 64;
const RETAINED_TIME: Duration = Duration::from_secs(60);

impl Log {
    /// Returns the entries of the view that have a revision above `after`: about `bytes_max`, and at least one if there
    /// is any. Returns `None` if the view starts later, or belongs to another log than `current`.
    pub(crate) fn recent_entries(&self, current: &Current, after: i64, bytes_max: usize) -> Option<Vec<Arc<Entry>>> {
        let memory = self.0.memory.lock();
        let view = memory.view.as_ref()?;
        if !view.current().head.has_same_log(&current.head) || !view.covers(after + 1) {
            return None;
        }
        let mut bytes = 0;
        let fits = |entry: &&Arc<Entry>| {
            let fits = bytes < bytes_max && entry.after < current.head.revision;
            bytes += entry.memory_bytes();
            fits
        };
        Some(view.entries_after(after).take_while(fits).cloned().collect())
    }

    /// Returns a page of consecutive entries, of which the first contains `revision`. That must be above the start of
    /// the log, and not above the revision of `current`.
    ///
    /// # Errors
    /// Returns `COMPACTED` if the entry was deleted.
    pub(crate) async fn entries_from(
        &self,
        current: &Current,
        revision: i64,
        deadline: Duration,
    ) -> Result<Vec<Arc<Entry>>> {
        let (position, page_bytes) = (current.position(), self.config().page_bytes);
        if let Some(entries) = self.recent_entries(current, revision - 1, page_bytes) {
            return Ok(entries);
        }
        let mut page =
            self.stored().entries(&position, (revision - 1, current.head.revision), page_bytes, deadline).await?;
        if page.first().is_none_or(|first| first.after >= revision) {
            page.insert(0, self.stored().entry_with(&position, revision, deadline).await?.ok_or(EtcdError::COMPACTED)?);
        }
        // Old entries are deleted one range at a time, so a page can have a gap.
        let consecutive =
            1 + page.windows(2).take_while(|pair| end_of(pair[0].last_revision(), &pair[1..]).is_some()).count();
        page.truncate(consecutive);
        Ok(page)
    }

    /// Returns the keys as of `revision`, which must be between the compact revision and the revision of `current`.
    ///
    /// # Errors
    /// Returns `COMPACTED` if a compaction has passed the revision meanwhile.
    pub(crate) async fn snapshot_at(&self, current: &Current, revision: i64, deadline: Duration) -> Result<Snapshot> {
        if revision == current.head.revision {
            return Ok(current.snapshot.clone());
        }
        if let Some(snapshot) = self.retained(current, revision) {
            return Ok(snapshot);
        }
        // The entry that has replaced the revision names the last checkpoint before it, even after a long idle period.
        let checkpoint = match self.recent_entries(current, revision, 1) {
            Some(entries) => entries.into_iter().next(),
            None => self.stored().entry_with(&current.position(), revision + 1, deadline).await?,
        };
        let checkpoint = checkpoint.ok_or(EtcdError::COMPACTED)?.checkpoint;
        let (mut overlay, mut reached) = (Overlay::default(), checkpoint.revision);
        while reached < revision {
            let entries = self.entries_from(current, reached + 1, deadline).await?;
            for (number, changes) in entries.iter().flat_map(|entry| entry.numbered()) {
                if number == reached + 1 && number <= revision {
                    overlay.apply(changes);
                    reached = number;
                }
            }
        }
        let snapshot = Snapshot { revision, data: Arc::new(current.snapshot.data.at(checkpoint)), overlay };
        self.retain(current, &snapshot);
        Ok(snapshot)
    }

    fn retained(&self, current: &Current, revision: i64) -> Option<Snapshot> {
        let memory = self.0.memory.lock();
        memory.view.as_ref().filter(|view| view.current().head.has_same_log(&current.head))?;
        memory.retained.iter().map(|(snapshot, _)| snapshot).find(|snapshot| snapshot.revision == revision).cloned()
    }

    /// Keeps a snapshot of the log of `current` for a while, so that the next page of a list finds its cached count.
    pub(crate) fn retain(&self, current: &Current, snapshot: &Snapshot) {
        let (now, memory) = (self.mono(), &mut *self.0.memory.lock());
        let is_same_log = memory.view.as_ref().is_some_and(|view| view.current().head.has_same_log(&current.head));
        if !is_same_log || memory.retained.iter().any(|(retained, _)| retained.revision == snapshot.revision) {
            return;
        }
        memory.retained.push_back((snapshot.clone(), now));
        let bytes = |(snapshot, _): &(Snapshot, Duration)| snapshot.overlay.memory_bytes();
        while memory.retained.len() > RETAINED_MAX
            || (memory.retained.len() > 1 && memory.retained.iter().map(bytes).sum::<usize>() > self.config().log_bytes)
        {
            memory.retained.pop_front();
        }
    }

    /// Drops the retained snapshots that are too old. Their timestamps would eventually fall below the GC threshold.
    pub(crate) fn release_old_snapshots(&self) {
        let now = self.mono();
        self.0.memory.lock().retained.retain(|(_, created_at)| now.saturating_sub(*created_at) < RETAINED_TIME);
    }
}
