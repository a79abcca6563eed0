//! Stable sorting in memory. It is a merge sort over runs, so that a large sort can yield and be cancelled.

use std::cmp::Ordering;

use super::rows::Buffer;
use super::{Demand, Operator, Rows, Runtime};
use crate::error::Result;
use crate::plan::{Plan, SortKey, Var};
use crate::value::Datum;

/// The number of rows that are sorted without yielding.
const RUN_ROWS: usize = 1024;

/// A sort key that refers to a column of [`Rows`].
#[derive(Debug, Clone, Copy)]
pub(super) struct SortColumn {
    pub(super) column: usize,
    descending: bool,
    nulls_first: bool,
}

impl SortColumn {
    pub(super) const fn new(column: usize, key: &SortKey) -> Self {
        Self { column, descending: key.descending, nulls_first: key.nulls_first }
    }

    pub(super) const fn ascending(column: usize) -> Self {
        Self { column, descending: false, nulls_first: false }
    }

    pub(super) fn compare(self, left: &Datum, right: &Datum) -> Ordering {
        let is_reversed = if left.is_null() || right.is_null() { self.nulls_first } else { self.descending };
        if is_reversed { right.cmp(left) } else { left.cmp(right) }
    }
}

/// Returns the position of `var` in `vars`, to which it is added if it belongs to an enclosing plan.
pub(super) fn column_of(var: Var, vars: &mut Vec<Var>) -> usize {
    vars.iter().position(|other| *other == var).unwrap_or_else(|| {
        vars.push(var);
        vars.len() - 1
    })
}

pub(super) fn compare_rows(keys: &[SortColumn], left: &[Datum], right: &[Datum]) -> Ordering {
    let mut orders = keys.iter().map(|key| key.compare(&left[key.column], &right[key.column]));
    orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
}

/// Returns the indexes of `rows` in sorted order.
pub(super) async fn sorted_order(rows: &Rows, keys: &[SortColumn], runtime: &mut Runtime<'_>) -> Vec<usize> {
    let compare = |left: usize, right: usize| compare_rows(keys, rows.get(left), rows.get(right));
    let mut order: Vec<usize> = (0..rows.len()).collect();
    for run in order.chunks_mut(RUN_ROWS) {
        run.sort_by(|left, right| compare(*left, *right));
        if run.len() == RUN_ROWS {
            runtime.env().work.yield_after_batch().await;
        }
    }
    let mut width = RUN_ROWS;
    while width < order.len() {
        let mut merged = Vec::with_capacity(order.len());
        for pair in order.chunks(2 * width) {
            let (mut left, mut right) = pair.split_at(width.min(pair.len()));
            while let (Some(a), Some(b)) = (left.first(), right.first()) {
                let source = if compare(*a, *b).is_le() { &mut left } else { &mut right };
                merged.extend(source.split_off_first());
                runtime.tick().await;
            }
            merged.extend(left.iter().chain(right));
        }
        (order, width) = (merged, 2 * width);
    }
    order
}

pub(super) struct Sort<'p> {
    input: Buffer<'p>,
    keys: Vec<SortColumn>,
    /// The most rows that will be pulled. The others need not be kept.
    limit: usize,
    /// The rows that remain to be yielded, or `None` before the first one.
    order: Option<std::vec::IntoIter<usize>>,
}

impl<'p> Sort<'p> {
    pub(super) fn new(input: &'p Plan, keys: &[SortKey], runtime: &Runtime<'p>) -> Result<Self> {
        let mut vars = input.output_vars();
        let keys = keys.iter().map(|key| SortColumn::new(column_of(key.var, &mut vars), key)).collect();
        Ok(Self { input: Buffer::with_vars(input, vars, runtime)?, keys, limit: usize::MAX, order: None })
    }

    async fn sort(&mut self, runtime: &mut Runtime<'p>) -> Result<Vec<usize>> {
        let capacity = self.limit.saturating_mul(2).max(RUN_ROWS / 4);
        loop {
            self.input.fill(capacity, runtime).await?;
            let order = sorted_order(&self.input.rows, &self.keys, runtime).await;
            if order.len() < capacity {
                return Ok(order);
            }
            let mut kept = Rows::new(self.input.vars.len(), runtime.memory());
            for index in &order[..self.limit] {
                kept.push(self.input.rows.get(*index).iter().cloned())?;
            }
            self.input.rows = kept;
        }
    }
}

impl<'p> Operator<'p> for Sort<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.limit = if let Demand::AtMost(rows) = demand { rows } else { usize::MAX };
        self.order = None;
        self.input.open(runtime, Demand::All);
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if self.order.is_none() {
            self.order = Some(Box::pin(self.sort(runtime)).await?.into_iter());
        }
        let Some(index) = self.order.as_mut().and_then(Iterator::next) else {
            self.order = Some(Vec::new().into_iter());
            self.input.discard(runtime);
            return Ok(false);
        };
        self.input.load(index, runtime);
        Ok(true)
    }
}
