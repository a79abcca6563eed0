//! Combines the progress and the statistics of the raftstore's threads into those of the store.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use flotilla_range::event::ShardId;
use flotilla_range::raftstore::{LockStats, RaftStore};
use flotilla_types::{CLOSED_TIMESTAMP_LAG, Timestamp};
use parking_lot::Mutex;

use crate::store::metrics::RaftStoreMetrics;

/// The latest figures of every shard.
pub(crate) struct Totals {
    /// One bit for each shard that has iterated since `rounds` last rose.
    iterated: AtomicU64,
    all_shards: u64,
    rounds: AtomicU64,
    /// See [`RaftStore::last_client_request`].
    last_client_request: Mutex<Option<Duration>>,
    /// The engine's backlog. Reading it from the engine takes a lock, which the liveness thread must not wait for.
    backlog: AtomicU8,
    stats: Mutex<Vec<ShardStats>>,
}

#[derive(Clone, Default)]
struct ShardStats {
    replicas: usize,
    leaders: usize,
    asleep: usize,
    lagging_voters: usize,
    pending_gc_scans: usize,
    locks: LockStats,
    closed_timestamp_stall: Duration,
}

impl Totals {
    pub(crate) fn new(shards: usize) -> Self {
        Self {
            iterated: AtomicU64::new(0),
            all_shards: (1 << shards) - 1,
            rounds: AtomicU64::new(0),
            last_client_request: Mutex::default(),
            backlog: AtomicU8::new(0),
            stats: Mutex::new(vec![ShardStats::default(); shards]),
        }
    }

    pub(super) fn count_iteration(&self, shard: ShardId) {
        let bit = 1 << shard.0;
        let is_new = self.iterated.load(Ordering::SeqCst) & bit == 0;
        if is_new && (self.iterated.fetch_or(bit, Ordering::SeqCst) | bit) == self.all_shards {
            self.iterated.store(0, Ordering::SeqCst);
            self.rounds.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns a number that rises each time that every shard has iterated, and so stops if any thread is stuck.
    pub(crate) fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }

    pub(super) fn set_last_client_request(&self, at: Option<Duration>) {
        *self.last_client_request.lock() = at;
    }

    pub(crate) fn last_client_request(&self) -> Option<Duration> {
        *self.last_client_request.lock()
    }

    pub(super) fn set_backlog(&self, percent: u8) {
        self.backlog.store(percent, Ordering::Relaxed);
    }

    pub(crate) fn backlog(&self) -> u8 {
        self.backlog.load(Ordering::Relaxed)
    }

    /// Records the current figures of one shard, and sets the store's gauges.
    pub(super) fn update_gauges(
        &self,
        shard: ShardId,
        raftstore: &RaftStore,
        (now, mono): (Timestamp, Duration),
        metrics: &RaftStoreMetrics,
    ) {
        let own = ShardStats {
            replicas: raftstore.replica_count(),
            leaders: raftstore.leader_count(),
            asleep: raftstore.asleep_count(),
            lagging_voters: raftstore.lagging_voters(),
            pending_gc_scans: raftstore.pending_gc_scans(),
            locks: raftstore.lock_stats(),
            closed_timestamp_stall: raftstore.max_closed_timestamp_stall(mono),
        };
        let mut all = self.stats.lock();
        all[shard.index()] = own;
        let sum = |field: fn(&ShardStats) -> usize| all.iter().map(field).sum::<usize>() as f64;
        metrics.replicas.set(sum(|stats| stats.replicas));
        metrics.leaders.set(sum(|stats| stats.leaders));
        metrics.asleep.set(sum(|stats| stats.asleep));
        metrics.lagging_voters.set(sum(|stats| stats.lagging_voters));
        metrics.gc_scans.set(sum(|stats| stats.pending_gc_scans));
        let locks = all.iter().map(|stats| stats.locks).fold(LockStats::default(), LockStats::merge);
        metrics.locks.set(locks.count as f64);
        metrics.lock_age.set(locks.oldest.map_or(Duration::ZERO, |oldest| now.since(oldest)).as_secs_f64());
        let stall = all.iter().map(|stats| stats.closed_timestamp_stall).max().unwrap_or_default();
        metrics.closed_age.set((CLOSED_TIMESTAMP_LAG + stall).as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_stuck_shard_stops_the_rounds() {
        let totals = Totals::new(3);
        [0, 1, 1, 2].into_iter().for_each(|shard| totals.count_iteration(ShardId(shard)));
        assert_eq!(totals.rounds(), 1);
        [0, 2, 0, 2].into_iter().for_each(|shard| totals.count_iteration(ShardId(shard)));
        assert_eq!(totals.rounds(), 1);
    }
}
