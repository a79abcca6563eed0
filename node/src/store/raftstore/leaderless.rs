//! Tracks how long replicas have been without a leader, to distinguish an outage from an election.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::RangeId;

/// A replica counts as leaderless after this long. An election takes a few round trips. The time is measured for each
/// range, because in a large cluster some range is between two leaders at almost any moment.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(3);
const EXAMPLES_MAX: usize = 8;

/// The replicas of a store that have had no leader for longer than an election takes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Leaderless {
    pub(crate) count: usize,
    /// The lowest few range ids, which include those of the system's own ranges.
    pub(crate) examples: Vec<RangeId>,
}

impl Leaderless {
    /// Combines the replicas of all shards.
    pub(super) fn combine(shards: &[Self]) -> Self {
        let mut examples: Vec<_> = shards.iter().flat_map(|shard| &shard.examples).copied().collect();
        examples.sort_unstable();
        examples.truncate(EXAMPLES_MAX);
        Self { count: shards.iter().map(|shard| shard.count).sum(), examples }
    }
}

/// For each range without a leader, the monotonic time at which that was first seen.
#[derive(Debug, Default)]
pub(super) struct LeaderlessTracker(BTreeMap<RangeId, Duration>);

impl LeaderlessTracker {
    /// Records that exactly `ranges` have no leader at the monotonic time `mono`.
    pub(super) fn update(&mut self, ranges: impl Iterator<Item = RangeId>, mono: Duration) -> Leaderless {
        self.0 = ranges.map(|range| (range, self.0.get(&range).copied().unwrap_or(mono))).collect();
        let overdue = self.0.iter().filter(|(_, since)| **since + ELECTION_TIME_MAX <= mono).map(|(range, _)| *range);
        Leaderless { count: overdue.clone().count(), examples: overdue.take(EXAMPLES_MAX).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_range_that_stays_without_a_leader_counts() {
        let mut tracker = LeaderlessTracker::default();
        let mut update =
            |ranges: &[u64], second| tracker.update(ranges.iter().copied().map(RangeId), Duration::from_secs(second));
        assert_eq!(update(&[1, 2], 0).count, 0);
        assert_eq!(update(&[1, 3], 2).count, 0);
        assert_eq!(update(&[1, 2, 3], 3), Leaderless { count: 1, examples: vec![RangeId(1)] });
        assert_eq!(update(&[], 4), Leaderless::default());
    }
}
