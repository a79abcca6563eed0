//! Decides whether the first scan of a correlated plan can be prefetched: read in one round trip for a batch of left
//! rows, before the plan runs for each of them. The plan then becomes the right side of a lookup join.

use std::ops::Bound;

use flotilla_types::Wait;

use crate::optimize::physical::Planner;
use crate::optimize::{VarSet, has_subquery, uses_any};
use crate::plan::{Expr, KeyRange, Plan, Wanted};

/// From this many estimated entries for each left row, the round trip is negligible, and pushing the scan down to the
/// leaseholders saves more. A prefetched scan is not pushed down.
const ENTRIES_MAX: f64 = 1000.0;

impl Planner<'_> {
    /// Returns the cost that prefetching saves for each left row, or `None` if the first scan of `right` is not
    /// suitable. That cost is the scan's first round trips, in the unit of `estimate::cost`. The indexes and join
    /// methods of `right` must have been chosen.
    pub(in crate::optimize) fn prefetch_saving(&self, right: &Plan, left_vars: &VarSet) -> Option<f64> {
        let leading = right.leading_scan()?;
        let (scan, read) = (leading.scan, self.estimator.read_of(leading.scan));
        let key_exprs = || scan.ranges.iter().flat_map(KeyRange::exprs);
        let varies = |bound: &Bound<Expr>| match bound {
            Bound::Included(value) | Bound::Excluded(value) => uses_any(value, left_vars),
            Bound::Unbounded => false,
        };
        let limit = match leading.wanted {
            Wanted::Requested | Wanted::All => None,
            Wanted::First => Some(1.0),
            Wanted::Limit { offset, count } => Some(self.estimator.rows_wanted(offset, Some(count))),
        };
        // Bounds that depend on the left row can give overlapping spans, and a request cannot limit each of those.
        let may_overlap = scan.ranges.iter().any(|range| varies(&range.lower) || varies(&range.upper));
        let can_batch = match limit {
            Some(limit) => !may_overlap && limit.min(read.entries) < ENTRIES_MAX,
            None => read.entries < ENTRIES_MAX,
        };
        // Prefetching may read rows that are never used, so it must not lock them, or fail or skip because of a lock.
        let is_plain_read = scan.lock.is_none() && scan.early_lock.is_none() && scan.wait == Wait::Block;
        let is_correlated = key_exprs().any(|expr| uses_any(expr, left_vars));
        // A subquery in a key would take its own round trip for each left row.
        (can_batch && is_plain_read && is_correlated && !key_exprs().any(has_subquery)).then(|| read.latency())
    }
}
