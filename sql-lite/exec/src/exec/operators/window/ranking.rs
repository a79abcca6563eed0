//! `row_number`, `rank` and `dense_rank`. They depend on no later row, so a window that has no other functions saves no
//! partition. Without `PARTITION BY` and `ORDER BY`, it saves no rows at all.

use flotilla_sql_functions::context::Reservation;
use flotilla_sql_functions::functions::{Body, WindowFunction};
use flotilla_sql_planner::plan::{AggregateCall, FrameBound, Plan, Var, Window};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;

use super::super::encoder::{Encoder, decode_into};
use super::super::{Demand, Node, Operator, Runtime};
use super::sort_input;
use crate::spill::Sorted;

pub(super) struct Ranking<'p> {
    window: &'p Window,
    input: Node<'p>,
    needs_sort: bool,
    /// The variables that are sorted with each row, and their memory.
    vars: Vec<Var>,
    _memory: Reservation,
    /// `None` before the first row and after the last.
    sorted: Option<Sorted>,
    /// Its key is that of the current partition, and its value the whole sort key of the last row.
    encoder: Encoder,
    /// Whether there is a function other than `row_number`.
    needs_peers: bool,
    /// The results for the last row.
    number: i64,
    rank: i64,
    dense_rank: i64,
}

fn is_row_number((_, call): &(Var, AggregateCall)) -> bool {
    matches!(call.call.function.body, Body::Window(WindowFunction::RowNumber))
}

impl<'p> Ranking<'p> {
    /// Returns whether this operator can compute `window`. The offsets of a frame would have to be checked.
    pub(super) fn supports(window: &Window) -> bool {
        use WindowFunction::{DenseRank, Rank, RowNumber};
        let is_ranking = |body: Body| matches!(body, Body::Window(RowNumber | Rank | DenseRank));
        let is_plain = |bound: &FrameBound| matches!(bound, FrameBound::Unbounded | FrameBound::CurrentRow);
        window.calls.iter().all(|(_, call)| is_ranking(call.call.function.body))
            && is_plain(&window.frame.start)
            && is_plain(&window.frame.end)
    }

    /// Creates the operator for `plan`, which is `window`.
    pub(super) fn new(plan: &Plan, window: &'p Window, runtime: &Runtime<'p>) -> Result<Self> {
        let mut vars = window.input.output_vars();
        vars.retain(|var| runtime.is_live(*var, plan) || window.partition_by.contains(var));
        Ok(Self {
            window,
            input: Node::new(&window.input, runtime)?,
            needs_sort: !window.partition_by.is_empty() || !window.order_by.is_empty(),
            _memory: runtime.reserve_vars(vars.len())?,
            vars,
            sorted: None,
            encoder: Encoder::new(runtime),
            needs_peers: !window.calls.iter().all(is_row_number),
            number: 0,
            rank: 1,
            dense_rank: 1,
        })
    }

    /// Counts the row in the slots, and writes its results.
    fn count_row(&mut self, runtime: &mut Runtime<'p>) {
        self.number += 1;
        for (var, call) in &self.window.calls {
            let result = match call.call.function.body {
                Body::Window(WindowFunction::Rank) => self.rank,
                Body::Window(WindowFunction::DenseRank) => self.dense_rank,
                _ => self.number,
            };
            runtime.put(*var, Datum::Int(result));
        }
    }

    /// Writes the next sorted row to the slots. Returns `None` if the caller must first sort or read.
    fn try_load(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        let Some(sorted) = self.sorted.as_mut().filter(|sorted| !sorted.is_stalled()) else { return Ok(None) };
        let Some((key, row)) = sorted.peek() else {
            self.sorted = None;
            return Ok(Some(false));
        };
        decode_into(row, &self.vars, runtime)?;
        if self.number == 0 || !key.starts_with(&self.encoder.key) {
            self.encoder.start(&self.window.partition_by, runtime)?;
            (self.number, self.dense_rank) = (0, 0);
        }
        if self.needs_peers && *key != *self.encoder.value {
            self.encoder.value.set(key)?;
            (self.rank, self.dense_rank) = (self.number + 1, self.dense_rank + 1);
        }
        sorted.step();
        Ok(Some(true))
    }
}

impl<'p> Operator<'p> for Ranking<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        (self.sorted, self.number) = (None, 0);
        self.input.open(runtime, if self.needs_sort { Demand::All } else { demand });
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if !self.needs_sort {
            let has_row = self.input.next(runtime).await?;
            if has_row {
                self.count_row(runtime);
            }
            return Ok(has_row);
        }
        match &mut self.sorted {
            Some(sorted) => sorted.fill().await?,
            None => self.sorted = Some(Box::pin(sort_input(self.window, &mut self.input, &self.vars, runtime)).await?),
        }
        Ok(self.try_next(runtime)? == Some(true))
    }

    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        let has_row = if self.needs_sort { self.try_load(runtime)? } else { self.input.try_next(runtime)? };
        if has_row == Some(true) {
            self.count_row(runtime);
        }
        Ok(has_row)
    }
}
