//! The memory of all entry caches of a store together: when it is over its budget, the largest caches give up what they
//! keep only to serve followers faster (docs/design/durability.md, "Log").

use std::collections::BTreeSet;

use flotilla_types::RangeId;

use crate::util::hash::RangeMap;

/// Bytes of entries that all groups of a store keep.
const BUDGET: usize = 256 << 20;

/// Less is not worth noting.
const GRAIN: usize = 4 << 10;

/// How much each group keeps.
#[derive(Debug, Default)]
pub(crate) struct CacheBudget {
    total: usize,
    sizes: BTreeSet<(usize, RangeId)>,
    of: RangeMap<usize>,
}

impl CacheBudget {
    /// A group keeps so much now; 0 when it is gone.
    pub(crate) fn note(&mut self, range: RangeId, bytes: usize) {
        let bytes = bytes / GRAIN * GRAIN;
        if self.of.get(&range).copied().unwrap_or(0) == bytes {
            return;
        }
        let before = if bytes == 0 { self.of.remove(&range) } else { self.of.insert(range, bytes) };
        self.sizes.remove(&(before.unwrap_or(0), range));
        self.total = self.total + bytes - before.unwrap_or(0);
        if bytes > 0 {
            self.sizes.insert((bytes, range));
        }
    }

    /// Who is to give up what it can, if all together keep too much. What it has to keep does not count before its next turn: else
    /// nobody smaller would ever be asked.
    pub(crate) fn next_to_shed(&mut self) -> Option<RangeId> {
        let range = self.sizes.last().filter(|_| self.total > BUDGET).map(|(_, range)| *range)?;
        self.note(range, 0);
        Some(range)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_gives_up_first() {
        let mut budget = CacheBudget::default();
        budget.note(RangeId(1), BUDGET / 2);
        budget.note(RangeId(2), BUDGET / 4);
        assert_eq!(budget.next_to_shed(), None);
        budget.note(RangeId(2), BUDGET / 2 + GRAIN);
        assert_eq!(budget.next_to_shed(), Some(RangeId(2)));
        assert_eq!(budget.next_to_shed(), None);
        assert_eq!(budget.total, BUDGET / 2);
    }

    #[test]
    fn after_one_that_can_give_nothing_up_the_next_is_asked() {
        let mut budget = CacheBudget::default();
        budget.note(RangeId(2), BUDGET / 2 + GRAIN);
        budget.note(RangeId(3), BUDGET / 2);
        for _ in 0..2 {
            // It keeps all that it has, turn after turn.
            budget.note(RangeId(1), BUDGET);
            assert_eq!(budget.next_to_shed(), Some(RangeId(1)));
        }
        assert_eq!(budget.next_to_shed(), Some(RangeId(2)));
        assert_eq!(budget.next_to_shed(), None);
    }
}
