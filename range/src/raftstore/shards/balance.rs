//! Chooses the replicas that a shard hands over, so that all shards of a store have about the same load.
//!
//! The load of a replica is the number of entries that it applies plus the number of reads that it serves. Every shard
//! reports its total at the end of each second. Half a second later, a shard that is well above the mean gives
//! replicas to those with the lowest load. A shard that has not reported may be stalled, and receives none.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::RangeId;
use parking_lot::Mutex;

use crate::event::ShardId;
use crate::util::hash::RangeMap;

/// How long a shard waits after reporting its load before it plans moves, so that the others have reported too.
const DECISION_DELAY: Duration = Duration::from_millis(500);
/// A shard keeps its replicas unless its load exceeds the mean by this share, so that noise moves none.
const TOLERANCE: f64 = 0.125;
/// Two shards whose loads differ by less than this per interval count as balanced.
const GAP_MIN: u64 = 32;
/// Maximum number of replicas that a shard hands over per interval.
const MOVES_MAX: usize = 64;

/// The load of one shard in the interval that ended at the monotonic time `until`.
#[derive(Debug, Clone, Copy, Default)]
struct Report {
    until: Duration,
    load: u64,
}

/// Measures the load of one shard's replicas. Its clones share the reports.
#[derive(Debug, Clone)]
pub(super) struct Balancer {
    /// The latest report of each shard, adjusted for the moves that were planned since.
    reports: Arc<Mutex<Vec<Report>>>,
    /// The start of the current interval.
    since: Duration,
    loads: RangeMap<u64>,
    /// The loads of the previous interval, and whether the decision about them is still due.
    previous: RangeMap<u64>,
    is_undecided: bool,
}

impl Balancer {
    pub(super) fn new(shards: usize, mono: Duration) -> Self {
        Self {
            reports: Arc::new(Mutex::new(vec![Report::default(); shards])),
            since: Duration::from_secs(mono.as_secs()),
            loads: RangeMap::default(),
            previous: RangeMap::default(),
            is_undecided: false,
        }
    }

    pub(super) fn add_load(&mut self, range: RangeId, load: u64) {
        *self.loads.entry(range).or_default() += load;
    }

    pub(super) fn take_load(&mut self, range: RangeId) -> u64 {
        self.loads.remove(&range).unwrap_or_default()
    }

    pub(super) fn next_wake(&self) -> Duration {
        self.since + if self.is_undecided { DECISION_DELAY } else { Duration::from_secs(1) }
    }

    /// Reports the load of `shard` if an interval has ended. Returns whether it is time to call `plan`.
    pub(super) fn advance(&mut self, shard: ShardId, mono: Duration) -> bool {
        if mono.as_secs() > self.since.as_secs() {
            (self.since, self.previous) = (Duration::from_secs(mono.as_secs()), std::mem::take(&mut self.loads));
            let load = self.previous.values().sum();
            self.reports.lock()[shard.index()] = Report { until: self.since, load };
            self.is_undecided = load >= GAP_MIN;
        }
        mono >= self.since + DECISION_DELAY && std::mem::take(&mut self.is_undecided)
    }

    /// Returns the replicas that `shard` should hand over, with their new owners.
    pub(super) fn plan(&self, shard: ShardId, can_move: impl Fn(RangeId) -> bool) -> Vec<(RangeId, ShardId)> {
        let mut candidates: Vec<_> = self.previous.iter().map(|(range, load)| (*load, *range)).collect();
        candidates.sort_unstable_by_key(|candidate| Reverse(*candidate));
        let mut reports = self.reports.lock();
        let current: Vec<_> = (0..reports.len()).filter(|index| reports[*index].until == self.since).collect();
        let mean = current.iter().map(|index| reports[*index].load).sum::<u64>() as f64 / current.len() as f64;
        let mut moves = Vec::new();
        for (load, range) in candidates {
            let own = reports[shard.index()].load;
            let Some(to) = current.iter().copied().min_by_key(|index| reports[*index].load) else { break };
            let gap = own.saturating_sub(reports[to].load);
            if own as f64 <= mean * (1.0 + TOLERANCE) || gap < GAP_MIN || load == 0 || moves.len() == MOVES_MAX {
                break;
            }
            // A replica that makes up most of the gap would only reverse the imbalance, and move back a second later.
            if load * 3 <= gap * 2 && can_move(range) {
                reports[shard.index()].load -= load;
                reports[to].load += load;
                moves.push((range, ShardId(to as u8)));
            }
        }
        moves
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the targets of the moves that shard 0 plans. A shard without a list of loads does not report.
    fn targets(loads: &[Option<&[u64]>]) -> Vec<u8> {
        let mut balancers = vec![Balancer::new(loads.len(), Duration::ZERO); loads.len()];
        for ((balancer, loads), shard) in balancers.iter_mut().zip(loads).zip(0..) {
            let Some(loads) = loads else { continue };
            loads.iter().zip(0..).for_each(|(load, range)| balancer.add_load(RangeId(range), *load));
            assert!(!balancer.advance(ShardId(shard), Duration::from_secs(1)));
        }
        assert!(balancers[0].advance(ShardId(0), Duration::from_millis(1500)));
        balancers[0].plan(ShardId(0), |_| true).into_iter().map(|(_, to)| to.0).collect()
    }

    #[test]
    fn equal_ranges_spread_evenly_in_one_interval() {
        assert_eq!(targets(&[Some(&[100; 8]), Some(&[]), Some(&[]), Some(&[])]), [1, 2, 3, 1, 2, 3]);
    }

    #[test]
    fn no_move_only_reverses_the_imbalance() {
        assert_eq!(targets(&[Some(&[1000]), Some(&[])]), [0; 0]);
        assert_eq!(targets(&[Some(&[100, 100]), Some(&[100])]), [0; 0]);
    }

    #[test]
    fn stalled_shard_receives_nothing() {
        assert_eq!(targets(&[Some(&[100; 4]), None, Some(&[])]), [2, 2]);
    }
}
