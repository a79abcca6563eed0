//! The state of watches, and the values that they return.
//!
//! | module | responsibility |
//! |---|---|
//! | `subscription` | tracks the segments of one span, and computes its resolved timestamp |
//! | `registry` | all subscriptions and feeds of this gateway, and their memory |
//! | `buffer` | keeps changes in order, and divides them into batches |
//! | `backlog` | stored changes that a watcher has yet to receive |

pub(crate) mod backlog;
pub(crate) mod buffer;
pub(crate) mod registry;
pub(crate) mod subscription;

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{Change, Key, KeySpan, Timestamp};

/// A position in the history of the keyspace, which is ordered by timestamp and then by key. A cursor is valid on any
/// gateway, until its timestamp falls below the GC threshold, or a restore or a recovery replaces the watched keys.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatchCursor {
    /// All changes below this timestamp are before the cursor.
    pub timestamp: Timestamp,
    /// Of the changes at `timestamp`, those up to and including this key are before the cursor.
    pub key: Key,
}

impl WatchCursor {
    /// Returns the position after all changes at or below `timestamp`. A watch from there continues a read at
    /// `timestamp` without a gap.
    #[must_use]
    pub const fn after(timestamp: Timestamp) -> Self {
        Self { timestamp, key: Key::MAX }
    }

    /// Returns the position immediately after `change`.
    #[must_use]
    pub fn after_change(change: &Change) -> Self {
        Self { timestamp: change.timestamp, key: change.key.clone() }
    }

    /// Returns whether more changes with the cursor's timestamp may follow it.
    #[must_use]
    pub fn is_partial(&self) -> bool {
        self.key != Key::MAX
    }

    /// Returns the highest timestamp whose changes are all before the cursor.
    #[must_use]
    pub fn resolved(&self) -> Timestamp {
        if self.is_partial() { self.timestamp.prev() } else { self.timestamp }
    }
}

/// One change, as a watch returns it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchEvent {
    /// The new version.
    pub change: Change,
    /// The value before the change. `None` if the key did not exist, or if previous values were not requested.
    pub previous: Option<Bytes>,
}

/// The changes between two consecutive cursors of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchBatch {
    /// The changes, ordered by timestamp and key. Empty if only the resolved timestamp has advanced.
    pub events: Vec<WatchEvent>,
    /// The position after this batch. All changes of one timestamp, and hence of one transaction, are in one batch
    /// unless they are too large for it. The cursor is then [partial](WatchCursor::is_partial).
    pub cursor: WatchCursor,
}

/// The argument of [`Router::take_recent_changes`](crate::Router::take_recent_changes).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecentChanges {
    /// Distinguishes the readers of one span, each of which gets all changes.
    pub reader: u64,
    /// The keys.
    pub span: KeySpan,
    /// The exclusive lower bound, which is normally the `up_to` of the reader's previous request.
    pub after: Timestamp,
    /// The inclusive upper bound.
    pub up_to: Timestamp,
    /// For how long the gateway collects changes for the reader's next request.
    pub linger: Duration,
}

/// The resources that a gateway's watches use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WatchStats {
    /// The number of open watches.
    pub watchers: usize,
    /// The number of distinct spans to which the gateway subscribes.
    pub subscriptions: usize,
    /// The memory of all buffered changes, in bytes.
    pub memory_bytes: usize,
}
