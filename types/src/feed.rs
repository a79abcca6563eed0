//! The protocol with which gateways read changes from stores, in order to serve watches (docs/design/watch.md).
//!
//! A *feed* is the channel from one store to one gateway. It carries any number of *subscriptions*, one for each
//! distinct span that is watched at the gateway. The part of a subscription that lies in one range is a *segment*.
//!
//! A timestamp is *resolved* for a span if the span will never get another version at or below it.

use bytes::Bytes;

use crate::{Key, KeySpan, RangeId, RequestId, Timestamp};

/// Identifies a subscription among those of its gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubscriptionId(pub u64);

/// Identifies a segment within its subscription. A segment that has ended is replaced by one with a new id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentId(pub u64);

/// One committed MVCC version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The key that was written.
    pub key: Key,
    /// The new value, or `None` for a deletion.
    pub value: Option<Bytes>,
    /// The commit timestamp.
    pub timestamp: Timestamp,
    /// The id of the transaction or request that wrote the version.
    pub writer: RequestId,
}

impl Change {
    /// Estimates the memory that the change occupies in a collection, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        256 + self.key.as_bytes().len() + self.value.as_ref().map_or(0, Bytes::len)
    }

    /// Copies the change into its own allocations. A slice of a Raft entry or of a network message would keep all of
    /// that in memory.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self { key: self.key.detached(), value: self.value.as_deref().map(Bytes::copy_from_slice), ..*self }
    }
}

/// A request of the watch protocol.
///
/// `Update` and `Poll` address the store, which ignores the request's range id. A gateway has at most one of each in
/// flight per feed, and numbers each kind from zero. The first one to arrive creates the feed. Neither is ever retried:
/// after a failure, the gateway abandons the feed and creates another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FeedRequest {
    /// Reads stored changes from the leaseholder of one range.
    Changes(ChangesRequest),
    /// Changes the subscriptions of a feed. The store responds at once.
    Update {
        /// The id of the feed, unique in the cluster.
        feed: RequestId,
        /// The number of earlier `Update` requests of this feed.
        sequence: u64,
        /// The updates, in the order in which to apply them.
        updates: Vec<(SubscriptionId, FeedUpdate)>,
    },
    /// Takes the next messages of a feed. The store responds when there are some, or at the request's timeout.
    Poll {
        /// The id of the feed.
        feed: RequestId,
        /// The number of earlier `Poll` requests of this feed.
        sequence: u64,
    },
}

/// A request for one page of the versions of a span with timestamps in (`after`, `up_to`].
///
/// The caller must know that `up_to` is resolved. The result then cannot change, so the read takes no latches and
/// ignores locks. An empty interval reads nothing, and only confirms that the replica is the leaseholder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangesRequest {
    /// The keys to read.
    pub span: KeySpan,
    /// The exclusive lower bound. It must be above the GC threshold.
    pub after: Timestamp,
    /// The inclusive upper bound.
    pub up_to: Timestamp,
    /// A further upper bound for the start key alone, whose newer versions were in the previous page.
    pub start_up_to: Timestamp,
    /// The page ends with the change that brings the sum of [`Change::memory_bytes`] to this value.
    pub bytes_max: u64,
}

/// One page of stored changes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ChangesPage {
    /// The changes in key order, and newest first within a key. May be empty even if `resume` is set.
    pub changes: Vec<Change>,
    /// The start key and the `start_up_to` of the next page, or `None` at the end of the span.
    pub resume: Option<(Key, Timestamp)>,
    /// When a restore or a recovery last replaced the range's data, or zero if none has.
    pub history_start: Timestamp,
    /// When a recovery from a lost quorum last replaced the range, or zero if none has.
    pub recovered_at: Timestamp,
}

/// A change to one subscription of a feed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FeedUpdate {
    /// Adds a segment. The feed then carries `Started` for it, or `Ended` if the store cannot serve it.
    Add {
        /// The id of the new segment.
        segment: SegmentId,
        /// The range that contains `span`. The store must hold its lease.
        range: RangeId,
        /// The keys of the segment.
        span: KeySpan,
        /// Whether the subscription is resolved only once a second, [`PASSIVE_LAG`](crate::PASSIVE_LAG) behind the
        /// clock, and without any effect on transactions. The same for all of its segments. Needs cluster version 16.
        is_passive: bool,
    },
    /// Requests that the subscription's segments be resolved up to this timestamp as soon as possible.
    Resolve(Timestamp),
    /// Removes the subscription with all its segments.
    Remove,
}

/// A message about one subscription of a feed. Messages are delivered in order, and none is skipped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FeedMessage {
    /// From here on, the feed carries every version that is applied in the segment.
    Started {
        /// The segment.
        segment: SegmentId,
        /// No version that was applied earlier is above this timestamp.
        complete_above: Timestamp,
        /// When a restore or a recovery last replaced the range's data, or zero. A cursor below this timestamp belongs
        /// to a history that the range does not continue.
        history_start: Timestamp,
    },
    /// A version was applied. Changes do not arrive in timestamp order.
    Change(Change),
    /// This timestamp is resolved for all segments that have started on this feed and have not ended.
    Resolved(Timestamp),
    /// The store no longer serves the segment: its range has split, merged, lost the lease or entered a phase of a
    /// restore, or the feed's buffer was full.
    Ended(SegmentId),
}

/// The response to a [`FeedRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FeedReply {
    /// The result of `Changes`.
    Changes(ChangesPage),
    /// The result of `Poll`, or of `Update`, for which there are no messages.
    Messages {
        /// When the store created the feed. If this differs between two responses, a duplicated request has recreated
        /// the feed, and messages may have been lost.
        created_at: Timestamp,
        /// The messages, in order.
        messages: Vec<(SubscriptionId, FeedMessage)>,
    },
}
