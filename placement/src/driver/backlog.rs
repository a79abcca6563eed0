//! The ranges that need an operator, by reason and by what holds them up.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crate::plan::{Obstacle, Problems};
use crate::view::{Slot, View};
use crate::{Blocked, Outage, RangeCounts, Reason};

/// The number of ranges that [`Blocked::examples`] and [`Outage::examples`] name.
const EXAMPLES: usize = 5;

/// Identifies one queue. Queues are ordered by the priority of their reason.
pub(super) type QueueId = (Reason, Obstacle);

/// The result of the last diagnosis of every range.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    queues: BTreeMap<QueueId, Queue>,
    /// Indexed by slot.
    problems: Vec<Problems>,
    counts: RangeCounts,
}

#[derive(Debug, Default)]
struct Queue {
    ranges: BTreeSet<Slot>,
    /// The last range that was tried. The next round continues after it, so that stuck ranges starve no others.
    cursor: Slot,
}

impl Backlog {
    /// Replaces what is recorded about a range.
    pub(super) fn set(&mut self, slot: Slot, problems: Problems, needs: &[Reason]) {
        let at = slot.0 as usize;
        if self.problems.len() <= at {
            self.problems.resize(at + 1, Problems::default());
        }
        let before = std::mem::replace(&mut self.problems[at], problems);
        let adjust =
            |count: &mut u64, before: bool, after: bool| *count = *count + u64::from(after) - u64::from(before);
        adjust(&mut self.counts.unavailable, before.unavailable, problems.unavailable);
        adjust(&mut self.counts.under_replicated, before.under_replicated, problems.under_replicated);
        adjust(&mut self.counts.over_replicated, before.over_replicated, problems.over_replicated);
        adjust(&mut self.counts.violating, before.violating, problems.violating);
        self.remove(slot);
        for reason in needs {
            self.queues.entry((*reason, Obstacle::Queued)).or_default().ranges.insert(slot);
        }
    }

    /// Returns the problems of a range. A range that has not been diagnosed yet has none.
    pub(super) fn problems(&self, slot: Slot) -> Problems {
        self.problems.get(slot.0 as usize).copied().unwrap_or_default()
    }

    /// Removes a range from all queues.
    pub(super) fn remove(&mut self, slot: Slot) {
        self.queues.retain(|_, queue| !(queue.ranges.remove(&slot) && queue.ranges.is_empty()));
    }

    /// Moves a range to the queue of another obstacle, or removes it from its queue if there is none.
    pub(super) fn requeue(&mut self, slot: Slot, from: QueueId, obstacle: Option<Obstacle>) {
        let Some(queue) = self.queues.get_mut(&from) else { return };
        queue.cursor = slot;
        if obstacle == Some(from.1) {
            return;
        }
        if queue.ranges.remove(&slot) && queue.ranges.is_empty() {
            self.queues.remove(&from);
        }
        if let Some(obstacle) = obstacle {
            self.queues.entry((from.0, obstacle)).or_default().ranges.insert(slot);
        }
    }

    /// Returns up to `limit` ranges of each queue that is worth trying, most urgent first.
    pub(super) fn due(&self, limit: usize, include_stuck: bool) -> Vec<(QueueId, Slot)> {
        let queues = self.queues.iter().filter(|((_, obstacle), _)| include_stuck || obstacle.is_temporary());
        let ranges = queues.flat_map(|(id, queue)| {
            let after = queue.ranges.range((Bound::Excluded(queue.cursor), Bound::Unbounded));
            after.chain(queue.ranges.range(..=queue.cursor)).take(limit).map(|slot| (*id, *slot))
        });
        ranges.collect()
    }

    /// Returns whether some range will get an operator without anything else having to change.
    pub(super) fn has_pending_work(&self) -> bool {
        self.queues.keys().any(|(_, obstacle)| obstacle.is_temporary())
    }

    /// Returns whether a repair is waiting for snapshots to finish.
    pub(super) fn repair_awaits_snapshots(&self) -> bool {
        let mut waiting = self.queues.keys().filter(|(_, obstacle)| *obstacle == Obstacle::SnapshotBudget);
        waiting.any(|(reason, _)| *reason < Reason::Diversity)
    }

    pub(super) fn counts(&self) -> RangeCounts {
        self.counts
    }

    pub(super) fn outages(&self, view: &View) -> Vec<Outage> {
        let mut outages = BTreeMap::new();
        let unavailable = view.ranges().filter(|(slot, _)| self.problems(*slot).unavailable);
        for (_, range) in unavailable.take(self.counts.unavailable as usize) {
            let Some(cause) = view.outage(range) else { continue };
            let outage = outages.entry(cause).or_insert(Outage { cause, ranges: 0, examples: Vec::new() });
            outage.ranges += 1;
            if outage.examples.len() < EXAMPLES {
                outage.examples.push(range.descriptor.range);
            }
        }
        outages.into_values().collect()
    }

    pub(super) fn blocked(&self, view: &View) -> Vec<Blocked> {
        let describe = |((reason, obstacle), queue): (&QueueId, &Queue)| Blocked {
            reason: *reason,
            cause: obstacle.describe(),
            ranges: queue.ranges.len() as u64,
            examples: queue.ranges.iter().take(EXAMPLES).map(|slot| view.range(*slot).descriptor.range).collect(),
        };
        self.queues.iter().map(describe).collect()
    }
}
