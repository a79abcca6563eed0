//! Filters and pages a list of ranges. A page takes time linear in the number of ranges, and copies only its own.

use std::collections::BTreeSet;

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
    /// Disjoint spans in key order. Each gets a summary of the matching ranges that overlap it.
    pub summarized: Vec<KeySpan>,
}

/// The totals of the ranges that overlap a span.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SpanSummary {
    /// The number of ranges.
    pub ranges: u64,
    /// The number of those that have a problem.
    pub ranges_with_problems: u64,
    /// The size of the ranges that are entirely within the span.
    pub own_bytes: u64,
    /// The size of the other ranges, of which an unknown part belongs to the span.
    pub shared_bytes: u64,
    /// The stores that have a replica.
    pub stores: BTreeSet<StoreId>,
    /// The stores that have a leader.
    pub leaders: BTreeSet<StoreId>,
}

impl SpanSummary {
    fn add(&mut self, span: &KeySpan, range: &ListedRange) {
        self.ranges += 1;
        self.ranges_with_problems += u64::from(range.problems != Problems::default());
        let bytes = if span.covers(&range.descriptor.span) { &mut self.own_bytes } else { &mut self.shared_bytes };
        *bytes += range.size_bytes.unwrap_or(0);
        self.stores.extend(range.descriptor.replicas.iter().map(|replica| replica.store));
        self.leaders.extend(range.leader);
    }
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
    /// The summary of each span of [`RangeQuery::summarized`].
    pub summaries: Vec<SpanSummary>,
}

impl RangeQuery {
    /// Selects the page from `ranges`, which may be in any order.
    #[must_use]
    pub fn page_of(&self, ranges: &[ListedRange]) -> RangePage {
        self.select(ranges.iter().map(|range| (&range.descriptor, range.problems, range)), |range, _| range.clone())
    }

    /// Selects the page, and calls `describe` only for the ranges on it or in a summary.
    pub(crate) fn select<'a, T: Copy>(
        &self,
        ranges: impl Iterator<Item = (&'a RangeDescriptor, Problems, T)>,
        describe: impl Fn(T, Problems) -> ListedRange,
    ) -> RangePage {
        let mut found: Vec<_> =
            ranges.filter(|(descriptor, problems, _)| self.matches(descriptor, *problems)).collect();
        let mut summaries = vec![SpanSummary::default(); self.summarized.len()];
        for &(descriptor, problems, range) in &found {
            let (first, mut described) = (self.summarized.partition_point(|it| it.end <= descriptor.span.start), None);
            let spans = self.summarized[first..].iter().take_while(|span| span.start < descriptor.span.end);
            for (span, summary) in spans.zip(&mut summaries[first..]) {
                summary.add(span, described.get_or_insert_with(|| describe(range, problems)));
            }
        }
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
        RangePage { matching, ranges: page.collect(), summaries }
    }

    fn matches(&self, descriptor: &RangeDescriptor, problems: Problems) -> bool {
        (!self.problems_only || problems != Problems::default())
            && self.range.is_none_or(|range| range == descriptor.range)
            && self.store.is_none_or(|store| descriptor.on_store(store).is_some())
            && self.span.overlaps(&descriptor.span)
    }
}
