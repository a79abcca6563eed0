//! A queue of items that wait until the hybrid logical clock reaches a timestamp, each with a monotonic deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_types::Timestamp;

use crate::raft::Ctx;

/// Shortest time between two checks of the clock.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// An item's timestamp, and a sequence number that keeps equal timestamps in arrival order.
type Slot = (Timestamp, u64);

/// Items ordered by the timestamp that they wait for.
pub(super) struct ClockQueue<T> {
    last_seq: u64,
    /// Each item with its deadline. Boxed because a `BTreeMap` node allocates space for eleven values, and most queues
    /// hold one.
    items: BTreeMap<Slot, (Duration, Box<T>)>,
    deadlines: BTreeSet<(Duration, Slot)>,
    /// Monotonic time at which the clock is expected to reach the first timestamp. `None` if the queue is empty.
    poll_at: Option<Duration>,
}

/// The items that have left a [`ClockQueue`].
pub(super) struct Due<T> {
    /// The clock has reached their timestamp.
    pub(super) reached: Vec<T>,
    /// Their deadline passed first.
    pub(super) expired: Vec<T>,
}

impl<T> Default for ClockQueue<T> {
    fn default() -> Self {
        Self { last_seq: 0, items: BTreeMap::new(), deadlines: BTreeSet::new(), poll_at: None }
    }
}

impl<T> ClockQueue<T> {
    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub(super) fn push(&mut self, ctx: &Ctx<'_>, timestamp: Timestamp, deadline: Duration, item: T) {
        self.last_seq += 1;
        let slot = (timestamp, self.last_seq);
        self.deadlines.insert((deadline, slot));
        self.items.insert(slot, (deadline, Box::new(item)));
        self.schedule_poll(ctx);
    }

    /// Removes the items whose timestamp or deadline has been reached.
    pub(super) fn take_due(&mut self, ctx: &Ctx<'_>) -> Due<T> {
        let mut due = Due { reached: Vec::new(), expired: Vec::new() };
        while let Some(first) = self.items.first_entry()
            && first.key().0 <= ctx.now
        {
            let (slot, (deadline, item)) = first.remove_entry();
            self.deadlines.remove(&(deadline, slot));
            due.reached.push(*item);
        }
        while let Some(&(deadline, slot)) = self.deadlines.first()
            && deadline <= ctx.mono
        {
            self.deadlines.pop_first();
            due.expired.extend(self.items.remove(&slot).map(|(_, item)| *item));
        }
        self.schedule_poll(ctx);
        due
    }

    /// Removes all items, in timestamp order.
    pub(super) fn take_all(&mut self) -> Vec<T> {
        std::mem::take(self).items.into_values().map(|(_, item)| *item).collect()
    }

    /// Returns the monotonic time at which `take_due` should be called next.
    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.deadlines.first().map(|(deadline, _)| *deadline).into_iter().chain(self.poll_at).min()
    }

    fn schedule_poll(&mut self, ctx: &Ctx<'_>) {
        // HAZARD: an HLC that is ahead of physical time does not advance with it, so this is only an estimate.
        let first = self.items.first_key_value().map(|((timestamp, _), _)| *timestamp);
        self.poll_at = first.map(|timestamp| ctx.mono + timestamp.since(ctx.now).max(MIN_POLL_INTERVAL));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::liveness::SupportView;

    const STEP: Duration = Duration::from_millis(10);

    fn ctx(support: &SupportView, clock_steps: u32, mono_steps: u32) -> Ctx<'_> {
        let now = Timestamp::from_wall(1 << 60).plus(STEP * clock_steps);
        Ctx { now, mono: STEP * mono_steps, support, may_campaign: true, has_many_requests: false }
    }

    #[test]
    fn wakes_for_the_earliest_timestamp_and_not_at_all_when_empty() {
        let support = SupportView::default();
        let start = ctx(&support, 0, 0);
        let mut queue = ClockQueue::default();
        for steps in [2, 1, 3] {
            queue.push(&start, start.now.plus(STEP * steps), STEP * 100, steps);
        }
        assert_eq!(queue.next_wake(), Some(STEP));
        assert_eq!(queue.take_all(), [1, 2, 3]);
        assert_eq!(queue.next_wake(), None);
    }

    #[test]
    fn items_expire_when_the_clock_stands_still() {
        let support = SupportView::default();
        let start = ctx(&support, 0, 0);
        let mut queue = ClockQueue::default();
        queue.push(&start, start.now.plus(STEP), STEP * 5, "reached");
        queue.push(&start, start.now.plus(STEP * 2), STEP * 5, "expired");
        queue.push(&start, start.now.plus(STEP * 2), STEP * 9, "waiting");
        let due = queue.take_due(&ctx(&support, 1, 5));
        assert_eq!((due.reached, due.expired, queue.len()), (vec!["reached"], vec!["expired"], 1));
    }
}
