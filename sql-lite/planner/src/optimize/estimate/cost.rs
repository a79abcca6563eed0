//! The cost of each way to run a node. The unit is the time that a scan spends on one short row.
//!
//! The constants are rough ratios. They only have to rank plans whose costs differ by a large factor.

use crate::plan::{JoinKind, VirtualKey};

/// A request to another node and its response.
const ROUND_TRIP: f64 = 300.0;
/// Reading one key, or finding the start of a span, as a part of a batch. It searches every level of the LSM tree.
const SEEK: f64 = 16.0;
/// The number of keys or rows for which one round trip is needed.
const BATCH_ROWS: f64 = 4096.0;
/// The size of a row that doubles the cost of reading it, in bytes.
const ROW_BYTES: f64 = 500.0;
/// The further cost of a scan without a key range. It conflicts with every write to the table, and it suffers most if
/// the table has grown since it was analyzed.
const FULL_SCAN: f64 = 5.0 * ROUND_TRIP;
/// Passing a row through an operator, with its expressions.
const ROW: f64 = 0.25;
const HASH_BUILD: f64 = 1.5;
const HASH_PROBE: f64 = 0.75;
/// The number of rows above which a hash join probably spills, and the factor by which that raises its cost.
const SPILL_ROWS: f64 = 500_000.0;
const SPILL_FACTOR: f64 = 3.0;
/// The number of right rows from which a left, semi or anti join may build its table on the left side.
const SWAPPED_ROWS_MIN: f64 = 20_000.0;
/// One comparison of a sort.
const COMPARISON: f64 = 0.1;
/// Starting a subquery or the lateral side of a join.
const RESTART: f64 = 5.0;
/// The number of further runs that are counted for a scan without a key range that runs for each row. If there are
/// more rows than estimated, its time grows with the square of the sizes.
pub(super) const REPEAT_CAUTION: f64 = 3.0;
/// Building the rows of a virtual table about one relation, and about all. The second assumes a large catalog: a plan
/// must not depend on the number of relations, and one that uses keys is never much slower.
const RELATION_ROWS: f64 = 20.0;
const ALL_RELATIONS_ROWS: f64 = 1e6;
/// The same for the relations whose names start like a pattern, and for those that pass a filter. Either may be all of
/// them, so a lookup by the columns of another table is preferred.
const MATCHING_RELATIONS_ROWS: f64 = 4e3;
const FILTERED_RELATIONS_ROWS: f64 = 2e5;
/// The assumed number of schemas that have a relation of the same name, as with a schema for each tenant.
const SCHEMAS_WITH_NAME: f64 = 30.0;
/// The penalty for reading the rows about the same relations again for each row of a join.
pub(super) const REPEATED_RELATIONS: f64 = 1e4;
/// The rows that a `LIMIT` needs are assumed to be this many times as hard to find as the average row.
const LIMIT_CAUTION: f64 = 2.0;
/// These keep the products of many estimates finite.
const ROWS_MAX: f64 = 1e15;
const COST_MAX: f64 = 1e30;

/// The expected size and cost of one run of a plan.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Estimate {
    /// At least 1. An estimate of no rows would make everything above the plan look free.
    pub rows: f64,
    /// The cost up to the first row.
    pub startup: f64,
    /// The cost of all rows, including `startup`.
    pub total: f64,
}

/// What one start of a scan reads.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Read {
    /// The number of spans.
    pub(crate) seeks: f64,
    pub(crate) entries: f64,
    /// Whether the index is a secondary one.
    pub(crate) is_secondary: bool,
    /// Whether the row of each entry is fetched from the primary index.
    pub(crate) fetches: bool,
    pub(crate) is_full: bool,
    pub(crate) row_bytes: f64,
}

impl Read {
    /// Returns the cost of the round trips up to the first row.
    pub(crate) fn latency(&self) -> f64 {
        ROUND_TRIP * if self.fetches { 2.0 } else { 1.0 }
    }

    /// Returns the cost without that of the first round trips, which a batch of lookups shares.
    pub(crate) fn work(&self) -> f64 {
        let row = 1.0 + self.row_bytes / ROW_BYTES;
        let entry = if self.is_secondary { 1.0 } else { row } + if self.fetches { SEEK + row } else { 0.0 };
        // A narrower index replaces the table only if that saves more than a round trip.
        let full = if self.is_full { FULL_SCAN + if self.is_secondary { ROUND_TRIP } else { 0.0 } } else { 0.0 };
        let batches = self.seeks.max(self.entries) / BATCH_ROWS;
        self.seeks * SEEK + self.entries * entry + batches * self.latency() + full
    }

    pub(crate) fn estimate(&self) -> Estimate {
        Estimate::new(self.entries, self.latency(), self.work())
    }
}

impl Estimate {
    /// `running` is the cost after the first row.
    pub(crate) fn new(rows: f64, startup: f64, running: f64) -> Self {
        let startup = startup.min(COST_MAX);
        Self { rows: clamp_rows(rows), startup, total: (startup + running.max(0.0)).min(COST_MAX) }
    }

    /// Returns the estimate for rows that are in memory.
    pub(crate) fn of_rows(rows: f64) -> Self {
        Self::new(rows, 0.0, rows * ROW)
    }

    /// Returns the estimate for a scan of a virtual table whose rows are about relations.
    pub(crate) fn of_relations(rows: f64, keys: &[VirtualKey], has_filter: bool) -> Self {
        let cost_of = |key: &VirtualKey| {
            let in_one_schema = if key.test.is_pattern() { MATCHING_RELATIONS_ROWS } else { RELATION_ROWS };
            if key.searches_all_schemas { in_one_schema * SCHEMAS_WITH_NAME } else { in_one_schema }
        };
        let cost = match keys {
            [] if has_filter => FILTERED_RELATIONS_ROWS,
            [] => ALL_RELATIONS_ROWS,
            _ => keys.iter().map(cost_of).sum::<f64>().min(FILTERED_RELATIONS_ROWS),
        };
        Self::new(rows, 0.0, cost)
    }

    pub(crate) fn running(self) -> f64 {
        self.total - self.startup
    }

    /// Returns the cost of reading this share of the rows.
    pub(crate) fn cost_of_share(self, share: f64) -> f64 {
        self.startup + self.running() * share.min(1.0)
    }

    /// Returns the cost of the first `limit` rows, or of all.
    pub(crate) fn cost_of_first(self, limit: Option<f64>) -> f64 {
        self.cost_of_share(share_of(limit, self.rows))
    }

    /// Returns the estimate with further work before and after the first row.
    pub(crate) fn plus(self, startup: f64, running: f64) -> Self {
        Self::new(self.rows, self.startup + startup, self.running() + running)
    }

    /// Returns the estimate for an operator that handles each row as it arrives, and yields `rows`.
    pub(crate) fn streamed(self, rows: f64) -> Self {
        Self::new(rows, self.startup, self.running() + self.rows.max(rows) * ROW)
    }

    pub(crate) fn sorted(self) -> Self {
        let work = self.rows * (HASH_BUILD + COMPARISON * self.rows.log2());
        Self::new(self.rows, self.total + work, self.rows * ROW)
    }

    /// Returns the estimate for an aggregation with `functions` aggregates that yields `groups` rows.
    pub(crate) fn grouped(self, groups: f64, functions: usize) -> Self {
        let work = self.rows * (HASH_PROBE + functions as f64 * ROW) + groups * HASH_BUILD;
        Self::new(groups, self.total + work, groups * ROW)
    }

    pub(crate) fn deduplicated(self, groups: f64) -> Self {
        Self::new(groups, self.startup, self.running() + self.rows * HASH_PROBE + groups * HASH_BUILD)
    }

    pub(crate) fn limited(self, offset: f64, count: f64) -> Self {
        let rows = (self.rows - offset).clamp(0.0, count.max(0.0));
        Self::new(rows, self.startup, self.running() * share_of(Some(offset + rows), self.rows))
    }

    /// Returns the estimate for locking or writing each row.
    pub(crate) fn written(self) -> Self {
        self.plus(ROUND_TRIP, self.rows * (SEEK + ROUND_TRIP / BATCH_ROWS))
    }

    /// Returns the estimate for the rows of this plan followed by those of `next`.
    pub(crate) fn followed_by(self, next: Self) -> Self {
        Self::new(self.rows + next.rows, self.startup, self.running() + next.total)
    }

    /// Returns whether a hash join whose sides cannot be exchanged should build its table on this one, the left.
    pub(crate) fn builds_left(self, kind: JoinKind, right: Self) -> bool {
        matches!(kind, JoinKind::Left | JoinKind::Semi | JoinKind::Anti)
            && right.rows >= SWAPPED_ROWS_MIN.max(2.0 * self.rows)
    }

    /// Returns the estimate for a hash join with `right` that yields `rows`.
    pub(crate) fn hash_join(self, kind: JoinKind, right: Self, rows: f64) -> Self {
        let (probe, build) = if self.builds_left(kind, right) { (right, self) } else { (self, right) };
        let factor = if build.rows > SPILL_ROWS { SPILL_FACTOR } else { 1.0 };
        let startup = probe.startup + build.total + build.rows * HASH_BUILD * factor;
        Self::new(rows, startup, probe.running() + probe.rows * HASH_PROBE * factor + rows * ROW)
    }

    /// Returns the estimate for a join that reads `right` once, and compares all pairs of rows.
    pub(crate) fn nested_loop(self, right: Self, rows: f64) -> Self {
        let startup = self.startup + right.total + right.rows * ROW;
        Self::new(rows, startup, self.running() + (self.rows * right.rows + rows) * ROW)
    }

    /// Returns the estimate for work of `cost` that is restarted for each row, and yields `rows` in total.
    pub(crate) fn for_each_row(self, cost: f64, rows: f64) -> Self {
        Self::new(rows, self.startup, self.running() + self.rows * (RESTART + cost) + rows * ROW)
    }

    /// Like [`Self::for_each_row`], if the rows share the round trips whose cost is `saving`.
    pub(crate) fn for_each_in_batch(self, cost: f64, saving: f64, rows: f64) -> Self {
        self.for_each_row((cost - saving).max(0.0), rows).plus(saving, 0.0)
    }

    /// Returns the estimate for a join that does `read` for each row, in batches.
    pub(crate) fn lookup_join(self, read: &Read, rows: f64) -> Self {
        let work = self.rows * (HASH_PROBE + read.work() + read.entries * ROW) + rows * ROW;
        Self::new(rows, self.startup + read.latency(), self.running() + work)
    }
}

pub(crate) fn clamp_rows(rows: f64) -> f64 {
    if rows.is_nan() { 1.0 } else { rows.clamp(1.0, ROWS_MAX) }
}

/// Returns the share of `rows` that is assumed to be read for the first `limit` of them.
pub(crate) fn share_of(limit: Option<f64>, rows: f64) -> f64 {
    limit.map_or(1.0, |limit| (LIMIT_CAUTION * limit / rows).min(1.0))
}
