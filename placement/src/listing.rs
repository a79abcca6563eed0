//! Filters and pages a list of ranges. A page takes time linear in the number of ranges, and copies only its own.

use flotilla_types::{KeySpan, RangeDescriptor, RangeId, StoreId};

use crate::Problems;

/// Selects one page of the ranges that match all filters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeQuery {
    /// The keys that a range must overlap.
    pub span: KeySpan,
    /// The id that a range must have.
    pub range: Option<RangeId>,
    /// A store on which a range must have a replica.
    pub store: Option<StoreId>,
    /// Whether to omit the ranges without a problem. Unavailable ranges then come first.
    pub problems_only: bool,
    /// The number of matching ranges to skip.
    pub offset: usize,
    /// The maximum number of ranges on the page.
    pub limit: usize,
}

/// One range of a [`RangePage`].
#[derive(Debug, Clone, PartialEq)]
pub struct ListedRange {
    /// The range's span and replicas.
    pub descriptor: RangeDescriptor,
    /// The store of the leader, if it is known and live.
    pub leader: Option<StoreId>,
    /// The stores that are named as holders of read leases.
    pub holders: Vec<StoreId>,
    /// The estimated size in bytes, if known.
    pub size_bytes: Option<u64>,
    /// The requests per second, if known.
    pub requests: Option<f32>,
    /// What is wrong with the range.
    pub problems: Problems,
}

/// The result of a [`RangeQuery`].
#[derive(Debug, Clone, PartialEq)]
pub struct RangePage {
    /// The number of matching ranges on all pages.
    pub matching: usize,
    /// The ranges on this page, in key order.
    pub ranges: Vec<ListedRange>,
}

impl RangeQuery {
    /// Selects the page from `ranges`, which may be in any order.
    #[must_use]
    pub fn page_of(&self, ranges: &[ListedRange]) -> RangePage {
        self.select(ranges.iter().map(|range| (&range.descriptor, range.problems, range)), |range, _| range.clone())
    }

    /// Selects the page, and calls `describe` only for the ranges on it.
    pub(crate) fn select<'a, T>(
        &self,
        ranges: impl Iterator<Item = (&'a RangeDescriptor, Problems, T)>,
        describe: impl Fn(T, Problems) -> ListedRange,
    ) -> RangePage {
        let mut found: Vec<_> =
            ranges.filter(|(descriptor, problems, _)| self.matches(descriptor, *problems)).collect();
        let order = |&(descriptor, problems, _): &(&'a RangeDescriptor, Problems, T)| {
            (self.problems_only && !problems.unavailable, &descriptor.span.start)
        };
        let (matching, end) = (found.len(), self.offset.saturating_add(self.limit));
        if end < matching {
            found.select_nth_unstable_by_key(end, order);
            found.truncate(end);
        }
        if self.offset < found.len() {
            found.select_nth_unstable_by_key(self.offset, order);
            found[self.offset..].sort_unstable_by_key(order);
        }
        let page = found.into_iter().skip(self.offset).map(|(_, problems, range)| describe(range, problems));
        RangePage { matching, ranges: page.collect() }
    }

    fn matches(&self, descriptor: &RangeDescriptor, problems: Problems) -> bool {
        (!self.problems_only || problems != Problems::default())
            && self.range.is_none_or(|range| range == descriptor.range)
            && self.store.is_none_or(|store| descriptor.on_store(store).is_some())
            && self.span.overlaps(&descriptor.span)
    }
}
