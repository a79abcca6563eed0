//! The true history of the user and coordination keyspaces: every MVCC version that any store wrote to its engine.
//!
//! Stores apply only committed Raft entries, and intents are not versions, so all of these writes are committed. The
//! history does not depend on the code of watches, and garbage collection removes nothing from it. A transaction's
//! write appears when its intent is resolved, which may be long after the commit.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::WatchCursor;
use flotilla_storage::engine::{self, Reader, WriteBatch};
use flotilla_storage::keys::decode_version;
use flotilla_storage::mvcc;
use flotilla_types::{Change, Key, KeySpan, RequestId, Timestamp, keys};

/// Returns the versions in `batch` that belong in the history. The batch must just have been written to `engine`.
pub(crate) fn versions_in(batch: &WriteBatch, engine: &dyn Reader) -> Vec<Change> {
    let version = |change: &engine::Change| {
        let engine::Change::Put(physical, _) = change else { return None };
        let (key, timestamp) = decode_version(physical).ok().filter(|(key, _)| *key >= keys::COORDINATION)?;
        let stored = mvcc::newest_at(engine, &key, timestamp).ok()?.filter(|stored| stored.timestamp == timestamp)?;
        Some(Change { key, value: stored.value, timestamp, writer: stored.request.unwrap_or(RequestId([0; 16])) })
    };
    batch.changes.iter().filter_map(version).collect()
}

/// All versions written so far, and the positions up to which watches have reported that no more will be written.
#[derive(Debug, Default)]
pub(crate) struct Versions {
    /// Each version, with the true time at which the first store wrote it.
    by_position: BTreeMap<WatchCursor, (Change, Duration)>,
    by_key: BTreeMap<Key, BTreeMap<Timestamp, Option<Bytes>>>,
    resolved: BTreeMap<KeySpan, WatchCursor>,
    largest_bytes: usize,
}

impl Versions {
    /// Adds a version that a store wrote at the true time `now`. Fails if it contradicts an earlier write, or if it is
    /// new and a watch has already passed it.
    pub(crate) fn record(&mut self, change: Change, now: Duration) -> Result<(), String> {
        let position = WatchCursor::after_change(&change);
        if let Some((known, _)) = self.by_position.get(&position) {
            return if *known == change { Ok(()) } else { Err(format!("{change:?} overwrites {known:?}")) };
        }
        let has_passed = |(span, cursor): &(&KeySpan, &WatchCursor)| position <= **cursor && span.contains(&change.key);
        if let Some((span, cursor)) = self.resolved.iter().find(has_passed) {
            return Err(format!("W1: {position:?} was written after a watch of {span} had reached {cursor:?}"));
        }
        self.largest_bytes = self.largest_bytes.max(change.memory_bytes());
        self.by_key.entry(change.key.clone()).or_default().insert(change.timestamp, change.value.clone());
        self.by_position.insert(position, (change, now));
        Ok(())
    }

    /// Records that a watch of `span` has reached `cursor`.
    pub(crate) fn mark_resolved(&mut self, span: &KeySpan, cursor: &WatchCursor) {
        if self.resolved.get(span).is_none_or(|known| known < cursor) {
            self.resolved.insert(span.clone(), cursor.clone());
        }
    }

    /// Returns the versions of `span` in (`after`, `up_to`], ordered by timestamp and key.
    pub(crate) fn between(&self, span: &KeySpan, after: &WatchCursor, up_to: &WatchCursor) -> Vec<&Change> {
        let changes = self.by_position.range((Excluded(after), Included(up_to))).map(|(_, (change, _))| change);
        changes.filter(|change| span.contains(&change.key)).collect()
    }

    /// Returns the positions of the versions of `span`, newest first.
    pub(crate) fn newest_first(&self, span: &KeySpan) -> impl Iterator<Item = &WatchCursor> {
        self.by_position.keys().rev().filter(|position| span.contains(&position.key))
    }

    /// Returns the versions of `key`, oldest first. The value of a deletion is `None`.
    pub(crate) fn of_key(&self, key: &Key) -> Vec<(Timestamp, Option<&Bytes>)> {
        self.by_key.get(key).into_iter().flatten().map(|(at, value)| (*at, value.as_ref())).collect()
    }

    /// Returns the timestamp and the value of the row that a read of `key` at `at` must return.
    pub(crate) fn row_at(&self, key: &Key, at: Timestamp) -> Option<(Timestamp, &Bytes)> {
        let (written_at, value) = self.by_key.get(key)?.range(..=at).next_back()?;
        Some((*written_at, value.as_ref()?))
    }

    /// Returns the keys and timestamps of the rows that a scan of `span` at `at` must return.
    pub(crate) fn rows_at(&self, span: &KeySpan, at: Timestamp) -> Vec<(Key, Timestamp)> {
        let keys = self.by_key.range::<Key, _>(&span.start..&span.end).map(|(key, _)| key);
        keys.filter_map(|key| Some((key.clone(), self.row_at(key, at)?.0))).collect()
    }

    /// Returns the timestamp of the first deletion of `key`, and the true time at which a store wrote it.
    pub(crate) fn deletion(&self, key: &Key) -> Option<(Timestamp, Duration)> {
        let (timestamp, _) = self.of_key(key).into_iter().find(|(_, value)| value.is_none())?;
        Some((timestamp, self.by_position[&WatchCursor { timestamp, key: key.clone() }].1))
    }

    /// Returns the memory that the largest version takes in the buffer of a watch.
    pub(crate) const fn largest_bytes(&self) -> usize {
        self.largest_bytes
    }
}
