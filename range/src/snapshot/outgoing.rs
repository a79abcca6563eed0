//! Snapshots on their way out: which are wanted, which are open, and what they hold back.
//!
//! Every want of the library ends in a report: a replica that waits for a snapshot hears nothing
//! else. A transfer that failed is not begun again at once.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{LogIndex, RangeId, ReplicaId, StoreId};

use crate::message::SnapshotId;
use crate::raft::{CAUGHT_UP_LAG, Peer};

/// Transfers that a store sends at once.
const OPEN_MAX: usize = 4;
/// How long a replica rests after a transfer before it gets another.
const REST: Duration = Duration::from_secs(1);

/// The log that follows a snapshot is kept while its replica catches up, unless it makes no progress for so long.
const STALLED: Duration = Duration::from_secs(60);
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

/// A transfer under way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Transfer {
    pub(crate) range: RangeId,
    pub(crate) to: ReplicaId,
    /// The applied index that it shows: the log keeps what follows.
    pub(crate) at: LogIndex,
}

/// A replica that was sent a snapshot and goes on by the log.
#[derive(Debug)]
struct Landed {
    /// It holds this, or will soon.
    at: LogIndex,
    /// Since when that has not grown.
    since: Duration,
    /// The least that the log has held since the transfer ended: much, if that was long.
    log_bytes: u64,
}

/// All of a store.
#[derive(Debug)]
pub(crate) struct OutgoingSnapshots {
    store: StoreId,
    next: u64,
    open: BTreeMap<SnapshotId, Transfer>,
    /// Wanted, and from when on.
    wanted: BTreeMap<(RangeId, ReplicaId), Duration>,
    /// Ended lately.
    rests: BTreeMap<(RangeId, ReplicaId), Duration>,
    landed: BTreeMap<(RangeId, ReplicaId), Landed>,
}

impl OutgoingSnapshots {
    pub(crate) fn new(store: StoreId, boot: u32) -> Self {
        let next = u64::from(boot) << 32;
        let (open, wanted, rests, landed) = Default::default();
        Self { store, next, open, wanted, rests, landed }
    }

    /// A replica waits for a snapshot.
    pub(crate) fn request(&mut self, range: RangeId, to: ReplicaId, mono: Duration) {
        let from = self.rests.get(&(range, to)).copied().unwrap_or_default().max(mono);
        self.wanted.entry((range, to)).or_insert(from);
    }

    /// What may be begun now, one transfer of a range at a time.
    pub(crate) fn due(&mut self, mono: Duration) -> Vec<(RangeId, ReplicaId)> {
        let mut due: Vec<(RangeId, ReplicaId)> = Vec::new();
        for (key, from) in &self.wanted {
            let busy = self.open.values().any(|open| open.range == key.0) || due.iter().any(|other| other.0 == key.0);
            if self.open.len() + due.len() < OPEN_MAX && *from <= mono && !busy {
                due.push(*key);
            }
        }
        for key in &due {
            self.wanted.remove(key);
        }
        due
    }

    /// When something wanted has rested enough.
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        if self.open.len() >= OPEN_MAX {
            return None;
        }
        let free = self.wanted.iter().filter(|((range, _), _)| !self.open.values().any(|open| open.range == *range));
        free.map(|(_, from)| *from).min()
    }

    /// A transfer begins.
    pub(crate) fn begin(&mut self, open: Transfer) -> SnapshotId {
        self.next += 1;
        let id = SnapshotId { from: self.store, number: self.next };
        self.open.insert(id, open);
        id
    }

    /// A transfer is over, one way or the other.
    pub(crate) fn finish(&mut self, id: SnapshotId, delivered: bool, mono: Duration) -> Option<Transfer> {
        let open = self.open.remove(&id)?;
        if delivered {
            self.landed.insert((open.range, open.to), Landed { at: open.at, since: mono, log_bytes: u64::MAX });
        }
        self.rests.retain(|_, until| *until > mono);
        self.rests.insert((open.range, open.to), mono + REST);
        Some(open)
    }

    /// The lowest index that an open transfer of the range shows, or that a replica goes on from which got one.
    pub(crate) fn retained_index(&self, range: RangeId) -> Option<LogIndex> {
        let open = self.open.values().filter(|open| open.range == range).map(|open| open.at);
        open.chain(self.landed_in(range).map(|(_, landed)| landed.at)).min()
    }

    fn landed_in(&self, range: RangeId) -> impl Iterator<Item = (&(RangeId, ReplicaId), &Landed)> {
        self.landed.range((range, ReplicaId(0))..=(range, ReplicaId(u64::MAX)))
    }

    /// Whether replicas of the range go on by the log after a snapshot.
    pub(crate) fn is_catching_up(&self, range: RangeId) -> bool {
        self.landed_in(range).next().is_some()
    }

    /// How far the range's replicas hold its log by now; nothing if it is led elsewhere. A small log is kept for all of them, so that
    /// who is near needs no hold of its own.
    pub(crate) fn track_catch_up(
        &mut self,
        range: RangeId,
        peers: &[Peer],
        last: LogIndex,
        log: LogSize,
        mono: Duration,
    ) {
        self.landed.retain(|(of, to), landed| {
            if *of != range {
                return true;
            }
            let Some(peer) = peers.iter().find(|peer| peer.replica == *to) else { return false };
            if peer.matched > landed.at {
                (landed.at, landed.since) = (peer.matched, mono);
            }
            landed.log_bytes = landed.log_bytes.min(log.bytes);
            let near = if log.is_small { CAUGHT_UP_LAG } else { 0 };
            let outgrown = log.bytes.saturating_sub(landed.log_bytes) > CATCH_UP_BYTES_MAX;
            let in_vain = outgrown || mono.saturating_sub(landed.since) >= STALLED;
            landed.at.0 + near < last.0 && !in_vain
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_at_once_one_a_range_and_a_rest_between_two_to_the_same_replica() {
        let (start, second) = (Duration::from_secs(9), Duration::from_secs(1));
        let mut outgoing = OutgoingSnapshots::new(StoreId(1), 3);
        for range in 1..=6 {
            outgoing.request(RangeId(range), ReplicaId(4), start);
        }
        outgoing.request(RangeId(1), ReplicaId(5), start);
        let due = outgoing.due(start);
        assert_eq!(due, (1..=4).map(|range| (RangeId(range), ReplicaId(4))).collect::<Vec<_>>());
        let begin = |(range, to)| Transfer { range, to, at: LogIndex(range.0 * 10) };
        let ids: Vec<_> = due.into_iter().map(|due| outgoing.begin(begin(due))).collect();
        assert_eq!((outgoing.due(start), outgoing.next_wake()), (vec![], None), "all places are taken");
        assert_eq!(outgoing.retained_index(RangeId(1)), Some(LogIndex(10)));
        assert_eq!(outgoing.finish(ids[0], false, start).map(|open| open.range), Some(RangeId(1)));
        assert_eq!((outgoing.retained_index(RangeId(1)), outgoing.finish(ids[0], false, start)), (None, None));
        outgoing.request(RangeId(1), ReplicaId(4), start);
        assert_eq!(outgoing.due(start), [(RangeId(1), ReplicaId(5))], "another replica need not rest");
        let other = outgoing.begin(begin((RangeId(1), ReplicaId(5))));
        outgoing.finish(ids[1], true, start);
        assert_eq!(outgoing.due(start), [(RangeId(5), ReplicaId(4))]);
        assert_eq!(outgoing.next_wake(), Some(start), "the sixth");
        outgoing.finish(other, true, start);
        assert_eq!(outgoing.due(start + second), [(RangeId(1), ReplicaId(4)), (RangeId(6), ReplicaId(4))]);
    }

    /// One that has delivered a snapshot after a second.
    fn deliver(at: u64) -> OutgoingSnapshots {
        let mut outgoing = OutgoingSnapshots::new(StoreId(1), 3);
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
    fn a_log_that_grew_large_while_a_snapshot_was_sent_is_kept_unless_it_goes_on_to_grow() {
        let (range, last, gib, second) = (RangeId(1), LogIndex(90_000), 1 << 30, Duration::from_secs(1));
        let mut outgoing = deliver(100);
        for (bytes, held) in [(9 * gib, Some(100)), (10 * gib, Some(100)), (5 * gib, Some(100)), (6 * gib + 1, None)] {
            outgoing.track_catch_up(range, &peer(0), last, log(bytes), second * 2);
            assert_eq!(outgoing.retained_index(range), held.map(LogIndex), "{bytes}");
        }
    }

    #[test]
    fn what_follows_a_snapshot_is_kept_until_its_replica_has_caught_up_or_stalls() {
        let (range, second) = (RangeId(1), Duration::from_secs(1));
        let (small, large) = (log(1 << 20), log(64 << 20));
        let (mut outgoing, last) = (deliver(100), LogIndex(90_000));
        // It still installs the snapshot, and has acknowledged nothing.
        outgoing.track_catch_up(range, &peer(0), last, small, second * 30);
        assert_eq!(outgoing.retained_index(range), Some(LogIndex(100)));
        outgoing.track_catch_up(range, &peer(50_000), last, small, second * 59);
        outgoing.track_catch_up(range, &peer(50_000), last, small, second * 100);
        assert_eq!(outgoing.retained_index(range), Some(LogIndex(50_000)));
        outgoing.track_catch_up(range, &peer(89_990), last, large, second * 101);
        assert_eq!(outgoing.retained_index(range), Some(LogIndex(89_990)), "few entries may be large");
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
