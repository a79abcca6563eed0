//! The memory budget shared by all Raft entry caches of a shard (docs/design/durability.md, "Log").
//!
//! The shards have equal parts of the store's budget. When one is exceeded, the largest caches evict the entries that
//! they keep only to serve followers faster.

use std::collections::BTreeSet;

use flotilla_types::RangeId;

use crate::util::hash::RangeMap;

/// Sizes are rounded down to a multiple of this, so that small changes do not update the index.
const GRANULARITY: usize = 4 << 10;

/// Tracks the size of each group's entry cache.
#[derive(Debug)]
pub(super) struct CacheBudget {
    /// The limit on `total`.
    budget: usize,
    /// The sum of all recorded sizes, in bytes.
    total: usize,
    sizes: BTreeSet<(usize, RangeId)>,
    by_range: RangeMap<usize>,
}

impl CacheBudget {
    /// Creates a budget of `budget` bytes for all caches together.
    pub(super) fn new(budget: usize) -> Self {
        Self { budget, total: 0, sizes: BTreeSet::new(), by_range: RangeMap::default() }
    }

    /// Records the size of a group's cache. Pass 0 when the group is destroyed.
    pub(super) fn record(&mut self, range: RangeId, bytes: usize) {
        let bytes = bytes / GRANULARITY * GRANULARITY;
        if self.by_range.get(&range).copied().unwrap_or(0) == bytes {
            return;
        }
        let before = if bytes == 0 { self.by_range.remove(&range) } else { self.by_range.insert(range, bytes) };
        self.sizes.remove(&(before.unwrap_or(0), range));
        self.total = self.total + bytes - before.unwrap_or(0);
        if bytes > 0 {
            self.sizes.insert((bytes, range));
        }
    }

    /// Returns the largest cache if the budget is exceeded, and stops counting it until its size is recorded again.
    ///
    /// A cache may be unable to evict anything. If it still counted, it would be chosen forever and smaller caches
    /// never would.
    pub(super) fn next_to_evict(&mut self) -> Option<RangeId> {
        let range = self.sizes.last().filter(|_| self.total > self.budget).map(|(_, range)| *range)?;
        self.record(range, 0);
        Some(range)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: usize = 256 << 20;

    #[test]
    fn largest_cache_is_evicted_first() {
        let mut budget = CacheBudget::new(BUDGET);
        budget.record(RangeId(1), BUDGET / 2);
        budget.record(RangeId(2), BUDGET / 4);
        assert_eq!(budget.next_to_evict(), None);
        budget.record(RangeId(2), BUDGET / 2 + GRANULARITY);
        assert_eq!(budget.next_to_evict(), Some(RangeId(2)));
        assert_eq!(budget.next_to_evict(), None);
        assert_eq!(budget.total, BUDGET / 2);
    }

    #[test]
    fn cache_that_cannot_evict_does_not_shield_others() {
        let mut budget = CacheBudget::new(BUDGET);
        budget.record(RangeId(2), BUDGET / 2 + GRANULARITY);
        budget.record(RangeId(3), BUDGET / 2);
        for _ in 0..2 {
            // Range 1 cannot evict anything and reports the same size in every iteration.
            budget.record(RangeId(1), BUDGET);
            assert_eq!(budget.next_to_evict(), Some(RangeId(1)));
        }
        assert_eq!(budget.next_to_evict(), Some(RangeId(2)));
        assert_eq!(budget.next_to_evict(), None);
    }
}
