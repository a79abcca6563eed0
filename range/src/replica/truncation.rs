//! Decides how much of its Raft log a replica may truncate (docs/design/durability.md, "Log truncation").
//!
//! Entries are never truncated before they are applied and flushed. After that, a leader keeps them only so that
//! followers can catch up without a snapshot, and the larger the log grows, the fewer followers it waits for:
//!
//! | size of the log | entries are kept for |
//! |---|---|
//! | up to 16 MiB | every follower |
//! | up to 64 MiB | live followers, and those whose store is restarting |
//! | up to 1 GiB | followers whose store is restarting |
//!
//! A follower truncates to the point that its leader announces in heartbeats.

use std::collections::VecDeque;

use flotilla_storage::log::LogEntry;
use flotilla_types::LogIndex;

use crate::event::FlushMark;
use crate::snapshot::CATCH_UP_BYTES_MAX;

/// Bytes of log that are kept for a follower that is down.
const KEEP_BYTES_DOWN: u64 = 16 << 20;
/// Bytes of log that are kept for a follower that is live but slow.
const KEEP_BYTES_LIVE: u64 = 64 << 20;
/// Bytes of log that are kept for a follower that is catching up after a restart of its store.
const KEEP_BYTES_RESTARTING: u64 = CATCH_UP_BYTES_MAX;
/// Minimum number of entries that justify a truncation.
const MIN_TRUNCATION: u64 = 64;
/// Approximate bytes that an entry takes in addition to its data.
const ENTRY_OVERHEAD: u64 = 48;

/// Number of flush marks that are remembered. Remembering fewer only delays truncation slightly.
const MAX_MARKS: usize = 16;

/// The inputs to the truncation decision for one replica's log.
#[derive(Debug, Clone, Default)]
pub(crate) struct LogRetention {
    /// The highest index that is applied and flushed.
    pub(crate) flushed: LogIndex,
    /// The applied index as of each flush mark (a count of engine writes) that is not known to be flushed yet, in
    /// ascending order.
    marks: VecDeque<(FlushMark, LogIndex)>,
    /// The log prevents old log files from being deleted, so it is truncated as far as possible.
    pub(crate) urgent: bool,
    /// The first index that the leader still needs for some follower. Heartbeats carry it to the followers.
    pub(crate) keep_from: LogIndex,
    /// Estimated size of the log. It is too low after a restart, because it counts only entries appended since then.
    pub(crate) bytes: u64,
}

/// A follower's replication progress, as its leader sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FollowerProgress {
    pub(crate) matched: LogIndex,
    pub(crate) live: bool,
    /// The follower's store went down recently, and may be back or about to return.
    pub(crate) restarting: bool,
    /// The follower is being sent a snapshot, for which entries are retained separately.
    pub(crate) in_snapshot: bool,
}

impl LogRetention {
    /// Records that the engine writes up to `mark` include the entries up to `applied`. Returns `true` if no earlier
    /// mark is outstanding, in which case the caller must wait for this one to be flushed.
    pub(crate) fn applied(&mut self, mark: FlushMark, applied: LogIndex) -> bool {
        let latest = self.marks.back().map(|(latest, _)| *latest);
        assert!(latest <= Some(mark), "entry {applied} is applied at {mark:?}, before {latest:?}");
        let first = self.marks.is_empty();
        if self.marks.len() == MAX_MARKS {
            let mut even = false;
            self.marks.retain(|_| {
                even = !even;
                even
            });
        }
        self.marks.push_back((mark, applied));
        first
    }

    /// Records that the engine is flushed up to `through`. Returns the next mark to wait for, if any.
    pub(crate) fn flushed_through(&mut self, through: FlushMark) -> Option<FlushMark> {
        while let Some((_, applied)) = self.marks.front().copied().filter(|(mark, _)| *mark <= through) {
            self.flushed = self.flushed.max(applied);
            self.marks.pop_front();
        }
        self.marks.front().map(|(mark, _)| *mark)
    }

    /// Forgets the flush marks, because the replica moves to a shard that counts its own.
    pub(crate) fn forget_marks(&mut self) {
        self.marks.clear();
    }

    /// Adds appended entries to the size estimate.
    pub(crate) fn appended(&mut self, entries: &[LogEntry]) {
        let weight = |entry: &LogEntry| (entry.data.len() + entry.context.len()) as u64 + ENTRY_OVERHEAD;
        self.bytes += entries.iter().map(weight).sum::<u64>();
    }

    /// Returns whether the log is small enough to be kept for every follower.
    pub(crate) const fn is_small(&self) -> bool {
        self.bytes <= KEEP_BYTES_DOWN && !self.urgent
    }

    /// Returns whether the log is too large to be kept even for a follower that is restarting.
    pub(crate) const fn is_too_large(&self) -> bool {
        self.bytes > KEEP_BYTES_RESTARTING
    }

    /// Returns the highest index that this leader need not keep for any follower. `snapshot_index` is the lowest index
    /// that the receiver of a snapshot still needs. The caller must still limit the result to flushed entries.
    pub(crate) fn leader_limit(
        &self,
        followers: impl IntoIterator<Item = FollowerProgress>,
        snapshot_index: Option<LogIndex>,
        last: LogIndex,
    ) -> LogIndex {
        let small = self.is_small();
        let is_retained_for = |follower: &FollowerProgress| {
            let slow = follower.live && self.bytes <= KEEP_BYTES_LIVE;
            let may_return = follower.restarting && !self.is_too_large() && !self.urgent;
            (small || slow || may_return) && !follower.in_snapshot
        };
        let matched =
            followers.into_iter().filter(is_retained_for).map(|follower| follower.matched).min().unwrap_or(last);
        // Keep the entry at `snapshot_index` too: the next append to the receiver carries its term as the previous log
        // term.
        matched.min(snapshot_index.map_or(last, |at| LogIndex(at.0.saturating_sub(1))))
    }

    /// Returns the highest index that this follower may truncate: the leader's truncation point, or `u64::MAX` if the
    /// log is too large or truncation is urgent.
    pub(crate) fn follower_limit(&self) -> LogIndex {
        if self.urgent || self.is_too_large() {
            return LogIndex(u64::MAX);
        }
        LogIndex(self.keep_from.0.saturating_sub(1))
    }

    /// Returns the index to truncate through, or `None` if that would remove too few entries. The minimum does not
    /// apply if truncation is urgent, or if the range is asleep, because an empty log takes no memory.
    pub(crate) fn truncation_point(&self, limit: LogIndex, truncated: LogIndex, asleep: bool) -> Option<LogIndex> {
        let through = limit.min(self.flushed);
        let step = if self.urgent || asleep { 1 } else { MIN_TRUNCATION };
        (through.0 >= truncated.0.saturating_add(step)).then_some(through)
    }

    /// Records that the truncated index moved from `from` to `through`.
    pub(crate) fn truncated(&mut self, from: LogIndex, through: LogIndex, last: LogIndex) {
        self.bytes = self.bytes_above(through, from, last);
        self.urgent = false;
    }

    /// Estimates the bytes of the entries above `index`, assuming that all entries have the same size.
    pub(crate) fn bytes_above(&self, index: LogIndex, truncated: LogIndex, last: LogIndex) -> u64 {
        let (all, above) = (last.0.saturating_sub(truncated.0).max(1), last.0.saturating_sub(index.0));
        (u128::from(self.bytes) * u128::from(above.min(all)) / u128::from(all)) as u64
    }

    /// Resets the state after a snapshot at index `at` has replaced the log and the range's data.
    pub(crate) fn reset(&mut self, at: LogIndex) {
        // Ingestion has made the snapshot durable, so it counts as flushed.
        let marks = std::mem::take(&mut self.marks);
        *self = Self { flushed: at, marks, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use flotilla_storage::log::LogPos;

    use super::*;

    fn grown(bytes: usize) -> LogRetention {
        let entry = LogEntry { pos: LogPos::default(), kind: 0, data: vec![0; bytes].into(), context: Bytes::new() };
        let mut retention = LogRetention { flushed: LogIndex(900), ..LogRetention::default() };
        retention.appended(&[entry]);
        retention
    }

    fn follower(matched: u64, live: bool) -> FollowerProgress {
        FollowerProgress { matched: LogIndex(matched), live, restarting: false, in_snapshot: false }
    }

    #[test]
    fn leader_waits_for_fewer_followers_as_the_log_grows() {
        let followers = [follower(100, false), follower(500, true)];
        let leader_limit = |retention: LogRetention| retention.leader_limit(followers, None, LogIndex(1000)).0;
        assert_eq!(leader_limit(grown(1 << 20)), 100);
        assert_eq!(leader_limit(grown(20 << 20)), 500);
        assert_eq!(leader_limit(grown(70 << 20)), 1000);
        assert_eq!(leader_limit(LogRetention { urgent: true, ..grown(1 << 20) }), 500);
    }

    #[test]
    fn entries_are_kept_for_a_restarting_store() {
        for live in [false, true] {
            let followers = [FollowerProgress { restarting: true, ..follower(100, live) }, follower(500, true)];
            let leader_limit = |retention: LogRetention| retention.leader_limit(followers, None, LogIndex(1000)).0;
            assert_eq!(leader_limit(grown(70 << 20)), 100);
            assert_eq!(
                leader_limit(LogRetention { urgent: true, ..grown(70 << 20) }),
                1000,
                "urgent truncation overrides the restart"
            );
        }
    }

    #[test]
    fn snapshot_index_replaces_the_matched_index_of_its_receiver() {
        let receiver = FollowerProgress { in_snapshot: true, ..follower(0, true) };
        let retention = grown(1 << 20);
        assert_eq!(retention.leader_limit([receiver, follower(990, true)], Some(LogIndex(700)), LogIndex(1000)).0, 699);
        assert_eq!(retention.leader_limit([receiver, follower(990, true)], None, LogIndex(1000)).0, 990);
    }

    #[test]
    fn truncates_only_flushed_entries_and_only_in_large_steps() {
        let retention = grown(1 << 20);
        assert_eq!(retention.truncation_point(LogIndex(2000), LogIndex(100), false), Some(LogIndex(900)));
        assert_eq!(retention.truncation_point(LogIndex(150), LogIndex(100), false), None);
        assert_eq!(
            LogRetention { urgent: true, ..retention.clone() }.truncation_point(LogIndex(101), LogIndex(100), false),
            Some(LogIndex(101))
        );
        assert_eq!(retention.truncation_point(LogIndex(50), LogIndex(100), false), None);
    }

    #[test]
    fn flush_covers_the_latest_applied_index_before_its_mark() {
        let mut retention = LogRetention::default();
        assert!(retention.applied(FlushMark(1), LogIndex(11)));
        for n in 2..=100 {
            assert!(!retention.applied(FlushMark(n), LogIndex(10 + n)));
        }
        let next = retention.flushed_through(FlushMark(99)).unwrap();
        assert!(retention.flushed > LogIndex(90) && retention.flushed <= LogIndex(109), "{}", retention.flushed);
        assert!(next > FlushMark(99));
        assert_eq!((retention.flushed_through(FlushMark(100)), retention.flushed), (None, LogIndex(110)));
    }

    #[test]
    fn follower_uses_the_leaders_truncation_point_unless_its_log_is_too_large() {
        let announced = LogRetention { keep_from: LogIndex(301), ..grown(1 << 20) };
        assert_eq!(announced.truncation_point(announced.follower_limit(), LogIndex(10), false), Some(LogIndex(300)));
        let large = LogRetention { bytes: 2 << 30, ..grown(0) };
        assert_eq!(large.truncation_point(large.follower_limit(), LogIndex(10), false), Some(LogIndex(900)));
        let mut truncated_log = large.clone();
        truncated_log.truncated(LogIndex(0), LogIndex(900), LogIndex(1000));
        assert!(truncated_log.bytes < large.bytes / 9);
    }
}
