//! Crash recovery for splits (docs/design/durability.md, "Splits").
//!
//! One engine batch narrows the parent and creates the child. The same iteration's log append creates the child's log
//! with a [`SplitOrigin`], before the child can vote or acknowledge anything.
//!
//! The log is synced long before the engine is flushed. After a crash the engine may therefore predate the split, while
//! the child's log holds votes and entries. Such a child is *pending*: it ignores all messages until its parent has
//! applied the split again, and then continues with its log. The origin proves that the parent's log is committed
//! through the split, so the parent can replay it without a leader.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::log::{LogHead, SplitOrigin};
use flotilla_types::{LogIndex, RangeId, ReplicaId};

use super::table::ReplicaTable;
use crate::event::Effect;

/// The split children that have a log but no state in the engine.
///
/// A child is *orphaned* if its parent can no longer replay the split. It is then quarantined until it is replaced.
#[derive(Debug, Default)]
pub(super) struct PendingSplits {
    children: BTreeMap<RangeId, LogHead>,
}

impl PendingSplits {
    pub(super) fn insert(&mut self, range: RangeId, head: LogHead) {
        assert!(head.split_origin.is_some(), "the log of {range}, {}, has no split origin", head.replica);
        self.children.insert(range, head);
    }

    pub(super) fn contains(&self, range: RangeId) -> bool {
        self.children.contains_key(&range)
    }

    /// Returns the replica id of a pending child.
    pub(super) fn id(&self, range: RangeId) -> Option<ReplicaId> {
        self.children.get(&range).map(|head| head.replica)
    }

    /// Removes a child whose split was replayed. Returns its log head if the log belongs to the replica `me`.
    pub(super) fn take(&mut self, range: RangeId, me: ReplicaId) -> Option<LogHead> {
        self.children.remove(&range).filter(|head| head.replica == me)
    }

    /// Returns the index through which the pending children of a replica prove its log committed, or 0 without any.
    pub(super) fn proven_commit(&self, parent: RangeId, replica: ReplicaId) -> LogIndex {
        let own = self.origins().filter(|origin| origin.parent == parent && origin.parent_replica == replica);
        own.map(|origin| origin.at).max().unwrap_or_default()
    }

    /// Returns the running parents that have yet to replay a split.
    pub(super) fn replaying_parents(&self, replicas: &ReplicaTable) -> BTreeSet<RangeId> {
        self.origins().filter(|origin| will_replay(origin, replicas)).map(|origin| origin.parent).collect()
    }

    /// Returns the orphaned children and their log heads.
    pub(super) fn orphans(&self, replicas: &ReplicaTable) -> impl Iterator<Item = (RangeId, &LogHead)> {
        let children = self.children.iter().map(|(range, head)| (*range, head));
        children.filter(move |(_, head)| !self.is_recoverable(head, replicas))
    }

    /// Reports the orphaned children of `parent` as quarantined, or all orphaned children if `parent` is `None`.
    pub(super) fn report_orphans(&self, parent: Option<RangeId>, replicas: &ReplicaTable, effects: &mut Vec<Effect>) {
        for (range, head) in self.orphans(replicas) {
            if parent.is_none() || head.split_origin.map(|origin| origin.parent) == parent {
                let reason = "the replica has a Raft log, but the split that created it cannot be replayed".to_owned();
                effects.push(Effect::Quarantined { range, reason });
            }
        }
    }

    /// Removes a child if it is orphaned and its replica id is below `next`. Returns whether it did.
    pub(super) fn remove_orphan(&mut self, range: RangeId, next: ReplicaId, replicas: &ReplicaTable) -> bool {
        let head = self.children.get(&range);
        head.is_some_and(|head| head.replica < next && !self.is_recoverable(head, replicas))
            && self.children.remove(&range).is_some()
    }

    fn origins(&self) -> impl Iterator<Item = SplitOrigin> {
        self.children.values().filter_map(|head| head.split_origin)
    }

    /// Returns whether the child's parent will replay the split. The parent may itself be a recoverable pending child.
    fn is_recoverable(&self, head: &LogHead, replicas: &ReplicaTable) -> bool {
        let Some(origin) = head.split_origin else { return false };
        let pending_parent = self.children.get(&origin.parent).filter(|parent| parent.replica == origin.parent_replica);
        will_replay(&origin, replicas) || pending_parent.is_some_and(|parent| self.is_recoverable(parent, replicas))
    }
}

/// Returns whether the parent replica is running and has not applied the split yet.
fn will_replay(origin: &SplitOrigin, replicas: &ReplicaTable) -> bool {
    let parent = replicas.get_healthy(origin.parent);
    parent.is_some_and(|parent| parent.id() == origin.parent_replica && parent.state().applied.pos.index < origin.at)
}
