//! Changes in the order in which watches return them.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};

use flotilla_types::{Change, Timestamp};

use super::{WatchBatch, WatchCursor, WatchEvent};

/// A set of changes, ordered by timestamp and key, that knows its size.
#[derive(Debug, Default)]
pub(crate) struct ChangeBuffer {
    changes: BTreeMap<WatchCursor, Change>,
    bytes: usize,
}

impl ChangeBuffer {
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a copy of a change, unless the buffer has it. A change may arrive both from a feed and from storage.
    pub(crate) fn insert(&mut self, change: &Change) {
        let change = change.detached();
        self.changes.entry(WatchCursor::after_change(&change)).or_insert_with(|| {
            self.bytes += change.memory_bytes();
            change
        });
    }

    pub(crate) fn into_changes(self) -> Vec<Change> {
        self.changes.into_values().collect()
    }

    pub(crate) fn oldest(&self) -> Option<Timestamp> {
        self.changes.first_key_value().map(|(position, _)| position.timestamp)
    }

    /// Returns whether there is a change above `after` and at or below `up_to`.
    pub(crate) fn has_any_in(&self, after: Timestamp, up_to: Timestamp) -> bool {
        let mut later = self.changes.range(WatchCursor::after(after)..);
        later.next().is_some_and(|(position, _)| position.timestamp <= up_to)
    }

    /// Removes the oldest change, if it is at or below `timestamp`.
    pub(crate) fn pop_oldest(&mut self, timestamp: Timestamp) -> Option<Change> {
        let change = self.changes.first_entry().filter(|first| first.key().timestamp <= timestamp)?.remove();
        self.bytes -= change.memory_bytes();
        Some(change)
    }

    /// Removes the changes at or below `timestamp`.
    pub(crate) fn remove_through(&mut self, timestamp: Timestamp) {
        while self.pop_oldest(timestamp).is_some() {}
        if self.changes.is_empty() {
            assert_eq!(self.bytes, 0, "an empty change buffer still accounts for memory");
            // An emptied map keeps its last node allocated.
            self.changes = BTreeMap::new();
        }
    }

    /// Moves the newest changes to `removed` until the rest fit into `bytes_max`, but keeps at least one. If it moved
    /// any, returns a cursor between them and the rest. That cursor is partial only if a single timestamp remains.
    pub(crate) fn truncate(&mut self, bytes_max: usize, removed: &mut Self) -> Option<WatchCursor> {
        let mut removed_at = None;
        while self.bytes > bytes_max && self.changes.len() > 1 {
            removed_at = self.move_newest(removed);
        }
        let removed_at = removed_at?;
        if self.oldest()? == removed_at {
            return self.changes.keys().next_back().cloned();
        }
        while self.changes.keys().next_back()?.timestamp == removed_at {
            self.move_newest(removed);
        }
        Some(WatchCursor::after(removed_at.prev()))
    }

    /// Moves the newest change to `other`, which must not have it, and returns its timestamp.
    fn move_newest(&mut self, other: &mut Self) -> Option<Timestamp> {
        let (position, change) = self.changes.pop_last()?;
        let (timestamp, bytes) = (change.timestamp, change.memory_bytes());
        self.bytes -= bytes;
        other.bytes += bytes;
        other.changes.insert(position, change);
        Some(timestamp)
    }

    /// Returns a batch of about `bytes_max` that starts at `after`. The buffer must have all changes from there to
    /// `up_to`, which must be greater.
    pub(crate) fn batch(&self, after: &WatchCursor, up_to: WatchCursor, bytes_max: usize) -> WatchBatch {
        let (mut batch, mut bytes) = (WatchBatch { events: Vec::new(), cursor: up_to.clone() }, 0);
        for (_, change) in self.changes.range((Excluded(after), Included(&up_to))) {
            batch.events.push(WatchEvent { change: change.clone(), previous: None });
            if bytes >= bytes_max.max(1) {
                batch.shorten(batch.events.len() - 1);
                break;
            }
            bytes += change.memory_bytes();
        }
        batch
    }
}

impl WatchBatch {
    /// Keeps at most `count` events, which must be at least one and fewer than there are. Divides the events of one
    /// timestamp only if there would be none left otherwise.
    pub(crate) fn shorten(&mut self, count: usize) {
        let next = self.events[count].change.timestamp;
        let whole = self.events.partition_point(|event| event.change.timestamp < next);
        self.events.truncate(if whole > 0 { whole } else { count });
        let last = &self.events[self.events.len() - 1].change;
        self.cursor = if whole > 0 { WatchCursor::after(last.timestamp) } else { WatchCursor::after_change(last) };
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{RequestId, keys};
    use proptest::prelude::*;

    use super::*;

    fn change((wall, key): (u64, u8)) -> Change {
        Change {
            key: keys::user(&[key]),
            value: None,
            timestamp: Timestamp::from_wall(wall),
            writer: RequestId([0; 16]),
        }
    }

    proptest! {
        #[test]
        fn batches_return_each_change_once_and_divide_only_large_transactions(
            positions in prop::collection::btree_set((1..8_u64, 0..8_u8), 0..40),
            batch_len in 1..10_usize,
        ) {
            let all: Vec<Change> = positions.into_iter().map(change).collect();
            let mut buffer = ChangeBuffer::default();
            all.iter().chain(&all).for_each(|change| buffer.insert(change));
            let size = change((0, 0)).memory_bytes();
            prop_assert_eq!(buffer.bytes(), all.len() * size);
            let (mut cursor, end) = (WatchCursor::after(Timestamp::ZERO), WatchCursor::after(Timestamp::from_wall(9)));
            let mut seen = Vec::new();
            while cursor < end {
                let batch = buffer.batch(&cursor, end.clone(), batch_len * size);
                prop_assert!(batch.events.len() <= batch_len);
                cursor = batch.cursor;
                let at_cursor = all.iter().filter(|change| change.timestamp == cursor.timestamp).count();
                prop_assert!(!cursor.is_partial() || at_cursor > batch_len);
                seen.extend(batch.events.into_iter().map(|event| event.change));
            }
            prop_assert_eq!(&seen, &all);

            let mut removed = ChangeBuffer::default();
            let end = buffer.truncate(batch_len * size, &mut removed).unwrap_or(end);
            prop_assert!(buffer.changes.values().chain(removed.changes.values()).eq(&all));
            prop_assert_eq!(buffer.bytes() + removed.bytes(), all.len() * size);
            let before_end = all.iter().filter(|change| WatchCursor::after_change(change) <= end);
            prop_assert!(buffer.changes.values().eq(before_end));
            prop_assert!(buffer.bytes() <= batch_len * size && (buffer.bytes() > 0 || all.is_empty()));
        }
    }
}
