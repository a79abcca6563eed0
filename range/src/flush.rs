//! Actions that must wait until the engine has been flushed (docs/design/durability.md, "Apply").
//!
//! The engine has no write-ahead log, so the Raft log may drop information only after the engine state that replaces it
//! is durable. Each [`PostFlushAction`] is queued with the number of engine changes that it depends on, and runs when
//! `Event::Flushed` reports that mark. The raftstore and the I/O layer count changes in the same way: every
//! `Effect::Write` and `Effect::Ingest` of a shard since startup, in execution order.

use std::collections::VecDeque;

use flotilla_storage::state::ReplicaTombstone;
use flotilla_types::{LogIndex, RangeId, StoreId, Timestamp};

use crate::event::FlushMark;

/// An action that is safe only after a flush. No other code may perform these actions while the store runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PostFlushAction {
    /// More of the range's applied state is durable, so its log may be truncated further.
    MayTruncate { range: RangeId },
    /// The destruction of the replica is durable, so its log may be removed.
    RemoveLog { range: RangeId },
    /// The term and vote of an uninitialized replica are durable in `tombstone`, so the replica may be unloaded.
    Unload { range: RangeId, tombstone: ReplicaTombstone },
    /// A raised GC threshold is durable, so compactions may remove the versions below it.
    PublishGc { range: RangeId, threshold: Timestamp },
    /// The split that created the range is durable, so its log no longer needs the split origin.
    ClearSplitOrigin { range: RangeId },
    /// The freeze of `range` for a merge attempt is durable, so the store `leader` of the left range may commit it.
    MergeBarrier { range: RangeId, attempt: (RangeId, LogIndex), leader: StoreId },
    /// A change to the verdict of a consistency check is durable, so it may be acknowledged.
    AcknowledgeVerdict,
}

impl PostFlushAction {
    /// Returns whether the action belongs to the replica of `range`, and moves with it to another shard.
    fn follows(&self, range: RangeId) -> bool {
        match *self {
            Self::MayTruncate { range: of }
            | Self::PublishGc { range: of, .. }
            | Self::ClearSplitOrigin { range: of }
            | Self::MergeBarrier { range: of, .. } => of == range,
            Self::RemoveLog { .. } | Self::Unload { .. } | Self::AcknowledgeVerdict => false,
        }
    }

    /// Returns whether the action requests a flush when it is queued, instead of waiting for the next one.
    pub(crate) const fn is_urgent(&self) -> bool {
        matches!(
            self,
            Self::RemoveLog { .. } | Self::Unload { .. } | Self::AcknowledgeVerdict | Self::MergeBarrier { .. }
        )
    }
}

/// The capacity that the queue retains when it shrinks.
const RETAINED_CAPACITY: usize = 64;

/// Queues actions by the flush mark that they wait for.
#[derive(Debug, Default)]
pub(crate) struct FlushQueue {
    /// The number of engine changes emitted since the store started.
    current_mark: FlushMark,
    /// Sorted by mark.
    waiting: VecDeque<(FlushMark, Vec<PostFlushAction>)>,
}

impl FlushQueue {
    /// Counts one engine change.
    pub(crate) fn count_change(&mut self) {
        self.current_mark.0 += 1;
    }

    /// Returns the mark that covers all engine changes emitted so far.
    pub(crate) const fn current_mark(&self) -> FlushMark {
        self.current_mark
    }

    /// Queues actions that depend on all engine changes emitted so far.
    pub(crate) fn push(&mut self, actions: Vec<PostFlushAction>) {
        for action in actions {
            self.push_at(self.current_mark, action);
        }
    }

    /// Queues an action that depends on the engine changes up to `mark`.
    pub(crate) fn push_at(&mut self, mark: FlushMark, action: PostFlushAction) {
        assert!(mark <= self.current_mark, "{action:?} waits for {mark:?}, beyond {:?}", self.current_mark);
        let at = self.waiting.partition_point(|(other, _)| *other < mark);
        match self.waiting.get_mut(at) {
            Some((other, actions)) if *other == mark => actions.push(action),
            _ => self.waiting.insert(at, (mark, vec![action])),
        }
    }

    /// Removes the actions of a replica that leaves the shard, and returns those that its new shard must queue. That
    /// shard derives `MayTruncate` from the replica's applied index.
    pub(crate) fn take_range(&mut self, range: RangeId) -> Vec<PostFlushAction> {
        let own = self.waiting.iter_mut().flat_map(|(_, all)| all.extract_if(.., move |action| action.follows(range)));
        own.filter(|action| !matches!(action, PostFlushAction::MayTruncate { .. })).collect()
    }

    /// Removes and returns the actions that are safe now that the engine is durable through the given mark.
    pub(crate) fn take_due(&mut self, through: FlushMark) -> Vec<PostFlushAction> {
        let mut due = Vec::new();
        while self.waiting.front().is_some_and(|(mark, _)| *mark <= through) {
            due.extend(self.waiting.pop_front().map(|(_, actions)| actions).unwrap_or_default());
        }
        self.waiting.shrink_to(RETAINED_CAPACITY);
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn action_waits_for_all_earlier_changes() {
        let action = |n| PostFlushAction::ClearSplitOrigin { range: RangeId(n) };
        let mut queue = FlushQueue::default();
        queue.count_change();
        queue.push(vec![action(1)]);
        queue.count_change();
        queue.count_change();
        queue.push(vec![action(2)]);
        queue.push(vec![action(3)]);
        assert_eq!(queue.take_due(FlushMark(0)), []);
        assert_eq!(queue.take_due(FlushMark(2)), [action(1)]);
        assert_eq!(queue.take_due(FlushMark(3)), [action(2), action(3)]);
        assert_eq!(queue.take_due(FlushMark(9)), []);
    }
}
