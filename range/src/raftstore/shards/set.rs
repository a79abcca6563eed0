//! All shards of a store in one value, for the simulator and for tests, which drive them from one thread.

use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{LockWait, RangeChanges, RangeId, ReplicaId, ReportCursor};

use super::Registry;
use crate::event::ShardId;
use crate::raftstore::{RaftStore, RangeStatus};

/// The shards of a store, indexed by id. Its methods combine those of [`RaftStore`] with the same names.
pub struct ShardSet(Vec<RaftStore>);

impl ShardSet {
    /// Combines the shards that [`RaftStore::boot`] returned, in the same order.
    #[must_use]
    pub const fn new(shards: Vec<RaftStore>) -> Self {
        Self(shards)
    }

    /// Returns the registry, which routes events to the shards.
    #[must_use]
    pub fn registry(&self) -> &Arc<Registry> {
        self.0[0].registry()
    }

    /// Returns all shards, in order of id.
    pub fn iter(&self) -> impl Iterator<Item = &RaftStore> {
        self.0.iter()
    }

    /// Returns the status of every initialized replica, ordered by range id.
    #[must_use]
    pub fn status(&self) -> Vec<RangeStatus> {
        let mut status: Vec<_> = self.iter().flat_map(RaftStore::status).collect();
        status.sort_by_key(|range| range.descriptor.range);
        status
    }

    /// Returns the status of a range, or `None` if the store has no initialized replica of it.
    #[must_use]
    pub fn status_of(&self, range: RangeId) -> Option<RangeStatus> {
        self[self.registry().owner(range)].status_of(range)
    }

    /// Answers a poll of the placement driver. See [`Registry::range_changes`].
    pub fn range_changes(&mut self, cursor: ReportCursor, mono: Duration) -> RangeChanges {
        let unhealthy = self.0.iter_mut().flat_map(|shard| shard.refresh_reports(mono)).collect();
        self.registry().range_changes(cursor, unhealthy)
    }

    /// Returns the lock waits at the store's leaders. See [`RaftStore::lock_waits`].
    #[must_use]
    pub fn lock_waits(&self, mono: Duration) -> Vec<LockWait> {
        self.iter().flat_map(|shard| shard.lock_waits(usize::MAX, mono)).collect()
    }

    /// Returns the replicas that must be replaced although their stores are live.
    #[must_use]
    pub fn unhealthy_replicas(&self) -> Vec<(RangeId, ReplicaId)> {
        self.iter().flat_map(RaftStore::unhealthy_replicas).collect()
    }

    /// Returns the sum of [`RaftStore::replica_count`].
    #[must_use]
    pub fn replica_count(&self) -> usize {
        self.iter().map(RaftStore::replica_count).sum()
    }

    /// Returns the sum of [`RaftStore::leader_count`].
    #[must_use]
    pub fn leader_count(&self) -> usize {
        self.iter().map(RaftStore::leader_count).sum()
    }

    /// Returns the sum of [`RaftStore::active_leader_count`].
    #[must_use]
    pub fn active_leader_count(&self) -> usize {
        self.iter().map(RaftStore::active_leader_count).sum()
    }

    /// Returns the sum of [`RaftStore::asleep_count`].
    #[must_use]
    pub fn asleep_count(&self) -> usize {
        self.iter().map(RaftStore::asleep_count).sum()
    }

    /// Returns the sum of [`RaftStore::lagging_voters`].
    #[must_use]
    pub fn lagging_voters(&self) -> usize {
        self.iter().map(RaftStore::lagging_voters).sum()
    }

    /// Returns the sum of [`RaftStore::transferable_leaders`].
    #[must_use]
    pub fn transferable_leaders(&self) -> usize {
        self.iter().map(RaftStore::transferable_leaders).sum()
    }

    /// Returns the status of the replicas whose ranges have diverged.
    #[must_use]
    pub fn diverged_ranges(&self) -> Vec<RangeStatus> {
        self.iter().flat_map(RaftStore::diverged_ranges).collect()
    }

    /// Returns whether all verdicts of consistency checks would survive a crash.
    #[must_use]
    pub fn verdicts_are_durable(&self) -> bool {
        self.iter().all(RaftStore::verdicts_are_durable)
    }
}

impl Index<ShardId> for ShardSet {
    type Output = RaftStore;

    fn index(&self, shard: ShardId) -> &RaftStore {
        &self.0[shard.index()]
    }
}

impl IndexMut<ShardId> for ShardSet {
    fn index_mut(&mut self, shard: ShardId) -> &mut RaftStore {
        &mut self.0[shard.index()]
    }
}
