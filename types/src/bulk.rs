//! The operations that fill and clear the key span of a SQL index without transactions (docs/design/sql.md, "Bulk
//! operations").
//!
//! Both are idempotent, and so need no request id. Neither waits for a lock.

use std::sync::Arc;

use bytes::Bytes;

use crate::{Key, KeySpan, Timestamp};

/// A bulk operation on one range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BulkOp {
    /// Writes rows at a current timestamp above `as_of`. Skips each key that is locked, has a version above `as_of`, or
    /// has a value. A delayed copy of the request therefore overwrites nothing. Fails with `BelowGcThreshold` once the
    /// GC threshold has reached `as_of`. The response is [`BulkReply::Loaded`].
    Load {
        /// The rows. Their keys must be sorted and distinct.
        rows: Arc<[(Key, Bytes)]>,
        /// The timestamp at which the rows were correct.
        as_of: Timestamp,
    },
    /// Removes all versions of a span, without MVCC tombstones, if the GC threshold has reached `unused_since`.
    /// Otherwise asks the leader to raise the threshold as soon as it may.
    Clear {
        /// The keys to remove.
        span: KeySpan,
        /// The timestamp above which nothing reads the span, and above which no load has its `as_of`.
        unused_since: Timestamp,
    },
}

impl BulkOp {
    /// Returns the keys that the range must own, or `None` if there are no rows to load.
    #[must_use]
    pub fn span(&self) -> Option<KeySpan> {
        match self {
            Self::Load { rows, .. } => Some(KeySpan { start: rows.first()?.0.clone(), end: rows.last()?.0.next() }),
            Self::Clear { span, .. } => Some(span.clone()),
        }
    }
}

/// The reason why a load has not written a row. None is reported if the key's newest version is above `as_of` and has
/// the row's value, as after an earlier attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SkipReason {
    /// A transaction has a lock on the key.
    Locked,
    /// The key was deleted or given another value above `as_of`.
    Superseded,
    /// The key has had the same value since `as_of` or earlier.
    SameValue,
    /// The key has had another value since `as_of` or earlier.
    OtherValue,
}

/// The result of a [`BulkOp`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BulkReply {
    /// The load was applied. The timestamp of the response is at or above the newest versions of the rows' keys.
    Loaded {
        /// The positions of the rows that were not written, in ascending order.
        skipped: Vec<(u32, SkipReason)>,
        /// Whether a store of the range also serves many other requests, so that the load should slow down.
        should_yield: bool,
    },
    /// The span was cleared.
    Cleared,
    /// The span was not cleared, because the GC threshold is too low.
    NotCleared {
        /// When the range's GC TTL will have passed. A protected timestamp or a lock can hold the threshold for longer.
        due: Timestamp,
    },
}
