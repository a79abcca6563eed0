//! Stable sorting. If only the first n rows are wanted, at most twice as many are kept.

use flotilla_sql_functions::context::Reservation;
use flotilla_sql_planner::plan::{Plan, SortKey, Var};
use flotilla_sql_types::error::Result;

use super::encoder::{Encoder, decode_into};
use super::{Demand, Node, Operator, Runtime};
use crate::spill::{Sorted, Sorter};

/// The least number of rows at which those that cannot be among the first n are dropped.
const TOP_ROWS_MIN: u64 = 256;

/// Writes the values of the next record of `sorted` to the slots of `vars`. Returns false at the end, and `None` if
/// the caller must first wait for [`Sorted::fill`].
pub(super) fn try_load_next(sorted: &mut Sorted, vars: &[Var], runtime: &mut Runtime<'_>) -> Result<Option<bool>> {
    if sorted.is_stalled() {
        return Ok(None);
    }
    let Some((_, row)) = sorted.peek() else { return Ok(Some(false)) };
    decode_into(row, vars, runtime)?;
    sorted.step();
    Ok(Some(true))
}

pub(super) struct Sort<'p> {
    input: Node<'p>,
    keys: &'p [SortKey],
    /// The variables that are saved with each row, and their memory.
    vars: Vec<Var>,
    _memory: Reservation,
    /// The most rows that will be pulled.
    limit: u64,
    /// `None` before the first row and after the last.
    sorted: Option<Sorted>,
}

impl<'p> Sort<'p> {
    pub(super) fn new(plan: &'p Plan, input: &'p Plan, keys: &'p [SortKey], runtime: &Runtime<'p>) -> Result<Self> {
        let vars = runtime.live_vars(plan);
        let _memory = runtime.reserve_vars(vars.len())?;
        Ok(Self { input: Node::new(input, runtime)?, keys, vars, _memory, limit: u64::MAX, sorted: None })
    }

    async fn sort(&mut self, runtime: &mut Runtime<'p>) -> Result<Sorted> {
        let (mut sorter, mut encoder) = (Sorter::new(runtime.env()), Encoder::new(runtime));
        // The key of the last wanted row so far. A later row with the same key would follow that one.
        let (mut bound, mut bound_memory) = (None::<Vec<u8>>, runtime.memory().reserve());
        while self.input.next(runtime).await? {
            encoder.clear();
            encoder.add_sort_keys(self.keys, runtime)?;
            if bound.as_ref().is_some_and(|bound| *encoder.key >= **bound) {
                continue;
            }
            encoder.add_values(&self.vars, runtime)?;
            sorter.push(&encoder.key, &encoder.value)?;
            // Dropping rows can make a spill unnecessary.
            let rows_min = if sorter.is_flush_due() { 0 } else { TOP_ROWS_MIN };
            if sorter.len() >= self.limit.saturating_mul(2).max(rows_min) {
                let mut sorted = std::mem::replace(&mut sorter, Sorter::new(runtime.env())).finish().await?;
                while sorter.len() < self.limit
                    && let Some((key, row)) = sorted.peek()
                {
                    sorter.push(key, row)?;
                    if sorter.len() == self.limit {
                        bound_memory.resize(key.len())?;
                        bound = Some(key.to_vec());
                    }
                    sorter.flush().await?;
                    sorted.advance().await?;
                }
            }
            sorter.flush().await?;
        }
        sorter.finish().await
    }
}

impl<'p> Operator<'p> for Sort<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.limit = if let Demand::AtMost(rows) = demand { rows as u64 } else { u64::MAX };
        self.sorted = None;
        self.input.open(runtime, Demand::All);
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        match &mut self.sorted {
            Some(sorted) => sorted.fill().await?,
            None => self.sorted = Some(Box::pin(self.sort(runtime)).await?),
        }
        Ok(self.try_next(runtime)? == Some(true))
    }

    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        let Some(sorted) = &mut self.sorted else { return Ok(None) };
        let has_row = try_load_next(sorted, &self.vars, runtime)?;
        if has_row == Some(false) {
            self.sorted = None;
        }
        Ok(has_row)
    }
}
