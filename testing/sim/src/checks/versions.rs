//! The true history: every MVCC version that any store wrote to its engine.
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

/// Returns the versions in `batch` whose keys are at or above `from`. The batch must just have been written to
/// `engine`.
pub(crate) fn versions_in(batch: &WriteBatch, engine: &dyn Reader, from: &Key) -> Vec<Change> {
    let version = |change: engine::Change<'_>| {
        let engine::Change::Put(physical, _) = change else { return None };
        let (key, timestamp) = decode_version(physical).ok().filter(|(key, _)| key >= from)?;
        let stored = mvcc::newest_at(engine, &key, timestamp).ok()?.filter(|stored| stored.timestamp == timestamp)?;
        Some(Change { key, value: stored.value, timestamp, writer: stored.request.unwrap_or(RequestId([0; 16])) })
    };
    batch.changes().filter_map(version).collect()
}

/// A version of a key.
#[derive(Debug)]
pub(crate) struct Version {
    /// `None` for a deletion.
    pub(crate) value: Option<Bytes>,
    pub(crate) writer: RequestId,
    /// The true time at which the first store wrote it.
    pub(crate) written_at: Duration,
}

/// All versions written so far, and the positions up to which watches have reported that no more will be written.
#[derive(Debug, Default)]
pub(crate) struct Versions {
    /// The versions of the user and coordination keyspaces, which the workloads watch.
    by_position: BTreeMap<WatchCursor, Change>,
    by_key: BTreeMap<Key, BTreeMap<Timestamp, Version>>,
    resolved: BTreeMap<KeySpan, WatchCursor>,
    largest_bytes: usize,
}

impl Versions {
    /// Adds a version that a store wrote at the true time `now`. Fails if it contradicts an earlier write, or if it is
    /// new and a watch has already passed it.
    pub(crate) fn record(&mut self, change: Change, now: Duration) -> Result<(), String> {
        let version = Version { value: change.value.clone(), writer: change.writer, written_at: now };
        self.by_key.entry(change.key.clone()).or_default().entry(change.timestamp).or_insert(version);
        if change.key < keys::COORDINATION {
            return Ok(());
        }
        let position = WatchCursor::after_change(&change);
        if let Some(known) = self.by_position.get(&position) {
            return if *known == change { Ok(()) } else { Err(format!("{change:?} overwrites {known:?}")) };
        }
        let has_passed = |(span, cursor): &(&KeySpan, &WatchCursor)| position <= **cursor && span.contains(&change.key);
        if let Some((span, cursor)) = self.resolved.iter().find(has_passed) {
            return Err(format!("W1: {position:?} was written after a watch of {span} had reached {cursor:?}"));
        }
        self.largest_bytes = self.largest_bytes.max(change.memory_bytes());
        self.by_position.insert(position, change);
        Ok(())
    }

    /// Returns whether a store has written this version before.
    pub(crate) fn contains(&self, change: &Change) -> bool {
        self.by_key.get(&change.key).is_some_and(|history| history.contains_key(&change.timestamp))
    }

    /// Returns the keys of `span` that were ever written, each with its versions.
    pub(crate) fn of_span(&self, span: &KeySpan) -> impl Iterator<Item = (&Key, &BTreeMap<Timestamp, Version>)> {
        self.by_key.range::<Key, _>(&span.start..&span.end)
    }

    /// Records that a watch of `span` has reached `cursor`.
    pub(crate) fn mark_resolved(&mut self, span: &KeySpan, cursor: &WatchCursor) {
        if self.resolved.get(span).is_none_or(|known| known < cursor) {
            self.resolved.insert(span.clone(), cursor.clone());
        }
    }

    /// Returns the versions of `span` in (`after`, `up_to`], ordered by timestamp and key.
    pub(crate) fn between(&self, span: &KeySpan, after: &WatchCursor, up_to: &WatchCursor) -> Vec<&Change> {
        let changes = self.by_position.range((Excluded(after), Included(up_to))).map(|(_, change)| change);
        changes.filter(|change| span.contains(&change.key)).collect()
    }

    /// Returns the positions of the versions of `span`, newest first.
    pub(crate) fn newest_first(&self, span: &KeySpan) -> impl Iterator<Item = &WatchCursor> {
        self.by_position.keys().rev().filter(|position| span.contains(&position.key))
    }

    /// Returns the versions of `key`, oldest first. The value of a deletion is `None`.
    pub(crate) fn of_key(&self, key: &Key) -> Vec<(Timestamp, Option<&Bytes>)> {
        self.by_key.get(key).into_iter().flatten().map(|(at, version)| (*at, version.value.as_ref())).collect()
    }

    /// Returns the timestamp and the value of the row that a read of `key` at `at` must return.
    pub(crate) fn row_at(&self, key: &Key, at: Timestamp) -> Option<(Timestamp, &Bytes)> {
        let (written_at, version) = self.by_key.get(key)?.range(..=at).next_back()?;
        Some((*written_at, version.value.as_ref()?))
    }

    /// Returns the keys and timestamps of the rows that a scan of `span` at `at` must return.
    pub(crate) fn rows_at(&self, span: &KeySpan, at: Timestamp) -> Vec<(Key, Timestamp)> {
        self.of_span(span).filter_map(|(key, _)| Some((key.clone(), self.row_at(key, at)?.0))).collect()
    }

    /// Returns the timestamp of the first deletion of `key`, and the true time at which a store wrote it.
    pub(crate) fn deletion(&self, key: &Key) -> Option<(Timestamp, Duration)> {
        let (timestamp, version) = self.by_key.get(key)?.iter().find(|(_, version)| version.value.is_none())?;
        Some((*timestamp, version.written_at))
    }

    /// Returns the memory that the largest version takes in the buffer of a watch.
    pub(crate) const fn largest_bytes(&self) -> usize {
        self.largest_bytes
    }
}
