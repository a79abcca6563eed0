//! Schedules the snapshots that a store sends, and tracks how much Raft log each of them needs retained.
//!
//! Every snapshot that raft-rs requests must end in a status report, because raft-rs sends no entries to that replica
//! until then. Two transfers to the same replica are separated by a pause.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{LogIndex, RangeId, ReplicaId, StoreId};

use crate::event::ShardId;
use crate::message::SnapshotId;
use crate::raft::{CAUGHT_UP_LAG, Peer};
use crate::util::shared_count::SharedCount;

/// Maximum number of concurrent transfers per store.
const TRANSFERS_MAX: usize = 4;
/// Minimum pause between two transfers to the same replica.
const PAUSE: Duration = Duration::from_secs(1);

/// The log after a snapshot is retained while the replica catches up, unless it makes no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How many bytes the log may grow while a replica catches up before the leader stops retaining it for that replica.
pub(crate) const CATCH_UP_BYTES_MAX: u64 = 1 << 30;

/// The size of a leader's Raft log.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogSize {
    /// Estimated size in bytes.
    pub(crate) bytes: u64,
    /// Whether the log is small enough to be retained for every replica anyway.
    pub(crate) is_small: bool,
}

/// A transfer in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Transfer {
    pub(crate) range: RangeId,
    pub(crate) to: ReplicaId,
    /// The snapshot's applied index. The log must retain the entries after it.
    pub(crate) at: LogIndex,
}

/// A replica that has received a snapshot and is catching up from the log.
#[derive(Debug)]
struct CatchUp {
    /// The last index that the replica has, or will have once it installs the snapshot.
    at: LogIndex,
    /// When `at` last advanced, in monotonic time.
    since: Duration,
    /// The smallest size of the log since the transfer ended, from which its growth is measured.
    log_bytes: u64,
}

/// The requested, running and recently finished transfers of one shard.
#[derive(Debug)]
pub(crate) struct OutgoingSnapshots {
    store: StoreId,
    /// The number of the last transfer. Its upper 32 bits are the boot counter and its lowest bits the shard, so ids
    /// are unique across restarts and shards.
    last_number: u64,
    /// The transfers of all shards that are running or about to begin, and how many of them are this shard's.
    slots: SharedCount,
    own_slots: usize,
    running: BTreeMap<SnapshotId, Transfer>,
    /// Requested snapshots, with the earliest monotonic time at which each may start.
    requested: BTreeMap<(RangeId, ReplicaId), Duration>,
    /// Recently finished transfers, with the end of their pause.
    pauses: BTreeMap<(RangeId, ReplicaId), Duration>,
    catching_up: BTreeMap<(RangeId, ReplicaId), CatchUp>,
}

impl OutgoingSnapshots {
    pub(crate) fn new(store: StoreId, boot: u32, shard: ShardId, slots: SharedCount) -> Self {
        let last_number = (u64::from(boot) << 32) + u64::from(shard.0);
        let (running, requested, pauses, catching_up) = Default::default();
        Self { store, last_number, slots, own_slots: 0, running, requested, pauses, catching_up }
    }

    /// Queues a snapshot for replica `to`.
    pub(crate) fn request(&mut self, range: RangeId, to: ReplicaId, mono: Duration) {
        let from = self.pauses.get(&(range, to)).copied().unwrap_or_default().max(mono);
        self.requested.entry((range, to)).or_insert(from);
    }

    /// Removes the queued request for replica `to` if there is one and `is_needless` returns true. Returns whether it
    /// did.
    pub(crate) fn cancel_if(&mut self, range: RangeId, to: ReplicaId, is_needless: impl FnOnce() -> bool) -> bool {
        self.requested.contains_key(&(range, to)) && is_needless() && self.requested.remove(&(range, to)).is_some()
    }

    /// Dequeues the requests that may start now. A range has at most one transfer at a time. The caller must then call
    /// `begin` for those that it starts, and `release_unused`.
    pub(crate) fn due(&mut self, mono: Duration) -> Vec<(RangeId, ReplicaId)> {
        let mut due: Vec<(RangeId, ReplicaId)> = Vec::new();
        for (key, from) in &self.requested {
            let busy = self.running.values().any(|transfer| transfer.range == key.0)
                || due.iter().any(|other| other.0 == key.0);
            if *from <= mono && !busy && self.slots.try_increment(TRANSFERS_MAX) {
                self.own_slots += 1;
                due.push(*key);
            }
        }
        for key in &due {
            self.requested.remove(key);
        }
        due
    }

    /// Returns the slots that no running transfer occupies to the store, and whether there were any.
    pub(crate) fn release_unused(&mut self) -> bool {
        let unused = self.own_slots.saturating_sub(self.running.len());
        if unused > 0 {
            self.own_slots -= unused;
            self.slots.subtract(unused);
        }
        unused > 0
    }

    /// Returns whether a snapshot of the range is requested or running, or its receiver is still catching up.
    pub(crate) fn is_in_use(&self, range: RangeId) -> bool {
        let mut requested = self.requested.range((range, ReplicaId(0))..=(range, ReplicaId(u64::MAX)));
        requested.next().is_some() || self.retained_index(range).is_some()
    }

    /// Returns the earliest monotonic time at which a queued request may start, or `None` if none can until a transfer
    /// ends.
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        if self.requested.is_empty() || self.slots.get() >= TRANSFERS_MAX {
            return None;
        }
        let free = self
            .requested
            .iter()
            .filter(|((range, _), _)| !self.running.values().any(|transfer| transfer.range == *range));
        free.map(|(_, from)| *from).min()
    }

    /// Registers a transfer and returns its id.
    pub(crate) fn begin(&mut self, transfer: Transfer) -> SnapshotId {
        self.last_number += u64::from(ShardId::COUNT_MAX);
        let id = SnapshotId { from: self.store, number: self.last_number };
        self.running.insert(id, transfer);
        id
    }

    /// Records the end of a transfer. Returns `None` if the id is unknown.
    pub(crate) fn finish(&mut self, id: SnapshotId, delivered: bool, mono: Duration) -> Option<Transfer> {
        let transfer = self.running.remove(&id)?;
        self.release_unused();
        if delivered {
            self.catching_up
                .insert((transfer.range, transfer.to), CatchUp { at: transfer.at, since: mono, log_bytes: u64::MAX });
        }
        self.pauses.retain(|_, until| *until > mono);
        self.pauses.insert((transfer.range, transfer.to), mono + PAUSE);
        Some(transfer)
    }

    /// Returns the lowest index after which a transfer or a catching-up replica of the range needs the log.
    pub(crate) fn retained_index(&self, range: RangeId) -> Option<LogIndex> {
        let running = self.running.values().filter(|transfer| transfer.range == range).map(|transfer| transfer.at);
        running.chain(self.catching_up_in(range).map(|(_, catching_up)| catching_up.at)).min()
    }

    fn catching_up_in(&self, range: RangeId) -> impl Iterator<Item = (&(RangeId, ReplicaId), &CatchUp)> {
        self.catching_up.range((range, ReplicaId(0))..=(range, ReplicaId(u64::MAX)))
    }

    /// Returns whether a replica of the range is catching up after a snapshot.
    pub(crate) fn is_catching_up(&self, range: RangeId) -> bool {
        self.catching_up_in(range).next().is_some()
    }

    /// Updates the progress of the range's catching-up replicas, and stops retaining the log for those that have caught
    /// up, stalled or fallen too far behind.
    ///
    /// `peers` is empty if this store no longer leads the range. A small log is retained for all replicas anyway, so in
    /// that case a replica that is nearly caught up counts as done.
    pub(crate) fn track_catch_up(
        &mut self,
        range: RangeId,
        peers: &[Peer],
        last: LogIndex,
        log: LogSize,
        mono: Duration,
    ) {
        self.catching_up.retain(|(of, to), catching_up| {
            if *of != range {
                return true;
            }
            let Some(peer) = peers.iter().find(|peer| peer.replica == *to) else { return false };
            if peer.matched > catching_up.at {
                (catching_up.at, catching_up.since) = (peer.matched, mono);
            }
            catching_up.log_bytes = catching_up.log_bytes.min(log.bytes);
            let slack = if log.is_small { CAUGHT_UP_LAG } else { 0 };
            let outgrown = log.bytes.saturating_sub(catching_up.log_bytes) > CATCH_UP_BYTES_MAX;
            let give_up = outgrown || mono.saturating_sub(catching_up.since) >= STALL_TIMEOUT;
            catching_up.at.0 + slack < last.0 && !give_up
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_are_limited_per_store_range_and_replica() {
        let (start, second) = (Duration::from_secs(9), Duration::from_secs(1));
        let mut outgoing = OutgoingSnapshots::new(StoreId(1), 3, ShardId(0), SharedCount::default());
        for range in 1..=6 {
            outgoing.request(RangeId(range), ReplicaId(4), start);
        }
        outgoing.request(RangeId(1), ReplicaId(5), start);
        let due = outgoing.due(start);
        assert_eq!(due, (1..=4).map(|range| (RangeId(range), ReplicaId(4))).collect::<Vec<_>>());
        let begin = |(range, to)| Transfer { range, to, at: LogIndex(range.0 * 10) };
        let ids: Vec<_> = due.into_iter().map(|due| outgoing.begin(begin(due))).collect();
        assert_eq!((outgoing.due(start), outgoing.next_wake()), (vec![], None), "the store is at its transfer limit");
        assert_eq!(outgoing.retained_index(RangeId(1)), Some(LogIndex(10)));
        assert_eq!(outgoing.finish(ids[0], false, start).map(|transfer| transfer.range), Some(RangeId(1)));
        assert_eq!((outgoing.retained_index(RangeId(1)), outgoing.finish(ids[0], false, start)), (None, None));
        outgoing.request(RangeId(1), ReplicaId(4), start);
        assert_eq!(outgoing.due(start), [(RangeId(1), ReplicaId(5))], "the pause applies only to the same replica");
        let other = outgoing.begin(begin((RangeId(1), ReplicaId(5))));
        outgoing.finish(ids[1], true, start);
        assert_eq!(outgoing.due(start), [(RangeId(5), ReplicaId(4))]);
        assert!(outgoing.release_unused(), "that transfer did not begin");
        assert_eq!(outgoing.next_wake(), Some(start), "range 6 is still queued");
        outgoing.finish(other, true, start);
        assert_eq!(outgoing.due(start + second), [(RangeId(1), ReplicaId(4)), (RangeId(6), ReplicaId(4))]);
    }

    #[test]
    fn shards_share_the_limit_and_use_distinct_ids() {
        let slots = SharedCount::default();
        let mut shards = [0, 1].map(|shard| OutgoingSnapshots::new(StoreId(1), 3, ShardId(shard), slots.clone()));
        let ids = shards.each_mut().map(|outgoing| {
            (1..=3).for_each(|range| outgoing.request(RangeId(range), ReplicaId(4), Duration::ZERO));
            let due = outgoing.due(Duration::ZERO).into_iter();
            due.map(|(range, to)| outgoing.begin(Transfer { range, to, at: LogIndex(1) })).collect::<Vec<_>>()
        });
        assert_eq!((ids[0].len(), ids[1].len(), shards[1].next_wake()), (3, 1, None));
        assert_eq!(shards[1].finish(ids[0][0], true, Duration::ZERO), None);
        shards[0].finish(ids[0][0], true, Duration::ZERO).unwrap();
        assert_eq!(shards[1].due(Duration::ZERO).len(), 1);
    }

    /// Returns the state after a snapshot at index `at` was delivered at time 1 s.
    fn deliver(at: u64) -> OutgoingSnapshots {
        let mut outgoing = OutgoingSnapshots::new(StoreId(1), 3, ShardId(0), SharedCount::default());
        let id = outgoing.begin(Transfer { range: RangeId(1), to: ReplicaId(4), at: LogIndex(at) });
        assert!(outgoing.finish(id, true, Duration::from_secs(1)).is_some());
        outgoing
    }

    fn peer(matched: u64) -> [Peer; 1] {
        [Peer { replica: ReplicaId(4), matched: LogIndex(matched), in_snapshot: false }]
    }

    fn log(bytes: u64) -> LogSize {
        LogSize { bytes, is_small: bytes <= 16 << 20 }
    }

    #[test]
    fn large_log_is_retained_after_a_snapshot_unless_it_keeps_growing() {
        let (range, last, gib, second) = (RangeId(1), LogIndex(90_000), 1 << 30, Duration::from_secs(1));
        let mut outgoing = deliver(100);
        for (bytes, held) in [(9 * gib, Some(100)), (10 * gib, Some(100)), (5 * gib, Some(100)), (6 * gib + 1, None)] {
            outgoing.track_catch_up(range, &peer(0), last, log(bytes), second * 2);
            assert_eq!(outgoing.retained_index(range), held.map(LogIndex), "{bytes}");
        }
    }

    #[test]
    fn log_is_retained_until_the_replica_catches_up_or_stalls() {
        let (range, second) = (RangeId(1), Duration::from_secs(1));
        let (small, large) = (log(1 << 20), log(64 << 20));
        let (mut outgoing, last) = (deliver(100), LogIndex(90_000));
        // The replica is still installing the snapshot and has acknowledged nothing.
        outgoing.track_catch_up(range, &peer(0), last, small, second * 30);
        assert_eq!(outgoing.retained_index(range), Some(LogIndex(100)));
        outgoing.track_catch_up(range, &peer(50_000), last, small, second * 59);
        outgoing.track_catch_up(range, &peer(50_000), last, small, second * 100);
        assert_eq!(outgoing.retained_index(range), Some(LogIndex(50_000)));
        outgoing.track_catch_up(range, &peer(89_990), last, large, second * 101);
        assert_eq!(
            outgoing.retained_index(range),
            Some(LogIndex(89_990)),
            "a large log is retained even for a small lag"
        );
        outgoing.track_catch_up(range, &peer(89_990), last, small, second * 102);
        assert!(!outgoing.is_catching_up(range));
        let mut stalled = deliver(100);
        stalled.track_catch_up(range, &peer(0), last, small, second * 61);
        assert_eq!(stalled.retained_index(range), None);
        let mut deposed = deliver(100);
        deposed.track_catch_up(range, &[], last, small, second);
        assert_eq!(deposed.retained_index(range), None);
    }
}
