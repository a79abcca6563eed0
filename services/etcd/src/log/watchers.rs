//! Tells each watch stream which of its watchers may have new events, so that a write costs nothing for the others.
//!
//! A watcher is *pending* from some revision on, or else has no unsent events up to the revision of the view.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Waker;

use bytes::Bytes;

use crate::KeyRange;
use crate::records::Entry;

/// The id of a stream in this process, and that of a watcher in the stream.
pub(crate) type WatcherId = (u64, i64);

#[derive(Default)]
struct Inbox {
    /// For each pending watcher, the first revision that may have unsent events.
    pending: BTreeMap<i64, i64>,
    waker: Option<Waker>,
}

#[derive(Default)]
pub(crate) struct WatcherRegistry {
    keys: BTreeMap<Bytes, BTreeSet<WatcherId>>,
    /// The ranges that are not single keys. An entry costs one lookup for each.
    ranges: BTreeMap<KeyRange, BTreeSet<WatcherId>>,
    inboxes: BTreeMap<u64, Inbox>,
    last_stream: u64,
    watchers: usize,
    /// Woken when the first watcher is added.
    follower: Option<Waker>,
}

impl WatcherRegistry {
    pub(crate) fn open_stream(&mut self) -> u64 {
        self.last_stream += 1;
        self.inboxes.insert(self.last_stream, Inbox::default());
        self.last_stream
    }

    /// Removes a stream whose watchers are removed.
    pub(crate) fn close_stream(&mut self, stream: u64) {
        self.inboxes.remove(&stream);
    }

    pub(crate) fn add(&mut self, id: WatcherId, range: &KeyRange) {
        let watchers = if range.is_point() {
            self.keys.entry(range.start.clone()).or_default()
        } else {
            self.ranges.entry(range.clone()).or_default()
        };
        watchers.insert(id);
        self.watchers += 1;
        if let Some(follower) = self.follower.take() {
            follower.wake();
        }
    }

    pub(crate) fn remove(&mut self, id: WatcherId, range: &KeyRange) {
        fn remove_from<K: Ord>(map: &mut BTreeMap<K, BTreeSet<WatcherId>>, key: &K, id: WatcherId) {
            if map.get_mut(key).is_some_and(|watchers| watchers.remove(&id) && watchers.is_empty()) {
                map.remove(key);
            }
        }
        if range.is_point() {
            remove_from(&mut self.keys, &range.start, id);
        } else {
            remove_from(&mut self.ranges, range, id);
        }
        self.watchers -= 1;
        self.set_pending(id, None);
    }

    pub(crate) const fn count(&self) -> usize {
        self.watchers
    }

    pub(crate) fn wake_on_first_watcher(&mut self, waker: &Waker) {
        self.follower = Some(waker.clone());
    }

    pub(crate) fn set_pending(&mut self, (stream, watcher): WatcherId, from: Option<i64>) {
        let Some(inbox) = self.inboxes.get_mut(&stream) else { return };
        match from {
            Some(revision) => inbox.pending.insert(watcher, revision),
            None => inbox.pending.remove(&watcher),
        };
    }

    pub(crate) fn is_pending(&self, (stream, watcher): WatcherId) -> bool {
        self.inboxes.get(&stream).is_some_and(|inbox| inbox.pending.contains_key(&watcher))
    }

    /// Returns the lowest revision from which a watcher of `stream` is pending.
    pub(crate) fn first_pending_revision(&self, stream: u64) -> Option<i64> {
        self.inboxes.get(&stream)?.pending.values().copied().min()
    }

    /// Returns the pending watcher that follows `last` in a round robin, with its revision.
    pub(crate) fn next_pending(&self, stream: u64, last: i64) -> Option<(i64, i64)> {
        let pending = &self.inboxes.get(&stream)?.pending;
        let next = pending.range(last..).find(|(watcher, _)| **watcher > last).or_else(|| pending.first_key_value());
        next.map(|(watcher, from)| (*watcher, *from))
    }

    pub(crate) fn wake_when_pending(&mut self, stream: u64, waker: &Waker) {
        if let Some(inbox) = self.inboxes.get_mut(&stream) {
            inbox.waker = Some(waker.clone());
        }
    }

    /// Makes the watchers pending that `entry` may concern.
    pub(super) fn notify(&mut self, entry: &Entry) {
        if self.watchers == 0 {
            return;
        }
        if entry.bulk_deletes().next().is_some() {
            return self.notify_all(entry.after + 1);
        }
        let mut changed: Vec<&Bytes> = entry.changes().map(|change| &change.key).collect();
        changed.sort_unstable();
        let has_changed = |range: &KeyRange| {
            changed.get(changed.partition_point(|key| **key < range.start)).is_some_and(|key| range.contains(key))
        };
        let of_ranges = self.ranges.iter().filter(|(range, _)| has_changed(range)).map(|(_, watchers)| watchers);
        let of_keys = changed.iter().filter_map(|key| self.keys.get(*key));
        mark(&mut self.inboxes, of_ranges.chain(of_keys), entry.after + 1);
    }

    pub(super) fn notify_all(&mut self, from: i64) {
        mark(&mut self.inboxes, self.ranges.values().chain(self.keys.values()), from);
    }
}

fn mark<'a>(inboxes: &mut BTreeMap<u64, Inbox>, watchers: impl Iterator<Item = &'a BTreeSet<WatcherId>>, from: i64) {
    for (stream, watcher) in watchers.flatten() {
        let Some(inbox) = inboxes.get_mut(stream) else { continue };
        inbox.pending.entry(*watcher).or_insert(from);
        if let Some(waker) = inbox.waker.take() {
            waker.wake();
        }
    }
}
