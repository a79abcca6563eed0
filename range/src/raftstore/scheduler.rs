//! Decides which ranges an iteration processes: those that received an event, and those whose timer has fired.
//!
//! All other ranges are skipped, so the cost of an iteration does not grow with the number of idle ranges.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_types::RangeId;

use crate::util::hash::RangeMap;

/// The ready queue, and one timer per range.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    ready: BTreeSet<RangeId>,
    /// The range after which the next iteration starts, if not with the lowest id.
    start_after: Option<RangeId>,
    /// The timers, ordered by time and indexed by range. Both hold the same pairs.
    timers: BTreeSet<(Duration, RangeId)>,
    timer_of: RangeMap<Duration>,
}

impl Scheduler {
    pub(super) fn enqueue(&mut self, range: RangeId) {
        self.ready.insert(range);
    }

    pub(super) fn enqueue_all(&mut self, ranges: impl Iterator<Item = RangeId>) {
        self.ready.extend(ranges);
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Makes the next iteration start after `range`, so that the ranges take turns at a budget that they share.
    pub(super) const fn start_after(&mut self, range: Option<RangeId>) {
        self.start_after = range;
    }

    /// Fires the timers that are due and drains the ready queue, in cyclic id order.
    pub(super) fn take_ready(&mut self, mono: Duration) -> impl Iterator<Item = RangeId> + use<> {
        while let Some((at, range)) = self.timers.first().copied()
            && at <= mono
        {
            self.cancel_timer(range);
            self.ready.insert(range);
        }
        let first = self.start_after.map(|range| self.ready.split_off(&range.next())).unwrap_or_default();
        first.into_iter().chain(std::mem::take(&mut self.ready))
    }

    pub(super) fn has_timer(&self, range: RangeId) -> bool {
        self.timer_of.contains_key(&range)
    }

    /// Returns whether the range's timer fires at or before `at`.
    pub(super) fn fires_by(&self, range: RangeId, at: Duration) -> bool {
        self.timer_of.get(&range).is_some_and(|timer| *timer <= at)
    }

    /// Makes the range's timer fire no later than `at`.
    ///
    /// A timer is never postponed. Processing a range too early now and then is cheaper than moving its timer on every
    /// heartbeat and every completed request.
    pub(super) fn wake_by(&mut self, range: RangeId, at: Duration) {
        if self.fires_by(range, at) {
            return;
        }
        if let Some(previous) = self.timer_of.insert(range, at) {
            self.timers.remove(&(previous, range));
        }
        self.timers.insert((at, range));
    }

    pub(super) fn cancel_timer(&mut self, range: RangeId) {
        if let Some(at) = self.timer_of.remove(&range) {
            self.timers.remove(&(at, range));
        }
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.timers.first().map(|(at, _)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_ready(scheduler: &mut Scheduler, secs: u64) -> Vec<u64> {
        scheduler.take_ready(Duration::from_secs(secs)).map(|range| range.0).collect()
    }

    #[test]
    fn ranges_take_turns_at_being_first() {
        let mut scheduler = Scheduler::default();
        for (after, order) in [(Some(RangeId(2)), [3, 1, 2]), (None, [1, 2, 3])] {
            scheduler.enqueue_all((1..=3).map(RangeId));
            scheduler.start_after(after);
            assert_eq!(take_ready(&mut scheduler, 0), order);
        }
    }

    #[test]
    fn timer_only_moves_earlier_and_fires_once() {
        let mut scheduler = Scheduler::default();
        for secs in [5, 3, 9] {
            scheduler.wake_by(RangeId(1), Duration::from_secs(secs));
        }
        assert_eq!(scheduler.next_wake(), Some(Duration::from_secs(3)));
        assert_eq!(take_ready(&mut scheduler, 2), [0; 0]);
        assert_eq!(take_ready(&mut scheduler, 3), [1]);
        assert_eq!((scheduler.has_timer(RangeId(1)), scheduler.next_wake()), (false, None));
    }
}
