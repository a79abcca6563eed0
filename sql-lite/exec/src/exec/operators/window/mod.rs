//! Window functions.
//!
//! The input is sorted. Each partition is then saved with the arguments of its rows, on disk if it is large, and the
//! results are computed as the rows are pulled. An aggregate continues from the previous row's state if the frame has
//! only grown at its end, as the default frame does, or if it can also remove the rows that have left the frame.
//! Otherwise it is computed again for each row. A window that only numbers or ranks its rows has a simpler operator.

mod frame;
mod function;
mod partition;
mod range;
mod ranking;

use flotilla_sql_functions::context::Reservation;
use flotilla_sql_planner::plan::{FrameBound, FrameUnit, Plan, Var, Window};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;

use self::frame::Edge;
use self::function::FunctionState;
use self::partition::Partition;
use self::ranking::Ranking;
use super::batch::Batched;
use super::encoder::{Encoder, decode_into};
use super::{BoxedOperator, Demand, Node, Operator, Runtime};
use crate::spill::{RowReader, Sorted, Sorter};

/// Returns the operator for `plan`, which is `window`.
pub(super) fn build<'p>(plan: &'p Plan, window: &'p Window, runtime: &Runtime<'p>) -> Result<BoxedOperator<'p>> {
    if Ranking::supports(window) {
        return Ok(Box::new(Ranking::new(plan, window, runtime)?));
    }
    Ok(Box::new(Batched::new(WindowFunctions::new(window, runtime)?, plan, runtime)?))
}

/// Reads the input of `window`, and returns the values of `vars` by partition and then in the window's order.
async fn sort_input<'p>(
    window: &Window,
    input: &mut Node<'p>,
    vars: &[Var],
    runtime: &mut Runtime<'p>,
) -> Result<Sorted> {
    let (mut sorter, mut encoder) = (Sorter::new(runtime.env()), Encoder::new(runtime));
    while input.next(runtime).await? {
        encoder.start(&window.partition_by, runtime)?;
        encoder.add_sort_keys(&window.order_by, runtime)?;
        encoder.add_values(vars, runtime)?;
        sorter.push(&encoder.key, &encoder.value)?;
        sorter.flush().await?;
    }
    sorter.finish().await
}

struct WindowFunctions<'p> {
    window: &'p Window,
    input: Node<'p>,
    /// The variables that are saved with each row, and their memory.
    vars: Vec<Var>,
    _memory: Reservation,
    /// `None` before the first row and after the last.
    state: Option<Box<State<'p>>>,
}

struct State<'p> {
    /// The rows after the current partition.
    remaining: Sorted,
    partition: Partition,
    reader: RowReader,
    /// The start and the end of the frame, unless no function depends on it.
    edges: Option<(Edge, Edge)>,
    functions: Vec<FunctionState<'p>>,
    needs_groups: bool,
    /// The sort key whose values the edges of the frame search, if they do.
    searched: Option<Var>,
    /// Its key is that of the current partition, and its value the whole sort key of the last group.
    encoder: Encoder,
}

impl<'p> WindowFunctions<'p> {
    fn new(window: &'p Window, runtime: &Runtime<'p>) -> Result<Self> {
        let vars = runtime.live_vars(&window.input);
        let _memory = runtime.reserve_vars(vars.len())?;
        Ok(Self { window, input: Node::new(&window.input, runtime)?, vars, _memory, state: None })
    }

    /// Reads and sorts the input.
    async fn start(&mut self, runtime: &mut Runtime<'p>) -> Result<Box<State<'p>>> {
        let Window { order_by, frame, calls, .. } = self.window;
        let start = Edge::new(frame.unit, &frame.start, order_by.first(), false, runtime).await?;
        let end = Edge::new(frame.unit, &frame.end, order_by.first(), true, runtime).await?;
        let remaining = sort_input(self.window, &mut self.input, &self.vars, runtime).await?;

        let functions: Vec<_> = calls.iter().map(|(_, call)| FunctionState::new(call, runtime)).collect();
        let edges = functions.iter().any(FunctionState::needs_frame).then_some((start, end));
        let bounds = [&frame.start, &frame.end];
        let is_bounded = bounds.iter().any(|bound| !matches!(bound, FrameBound::Unbounded));
        let frame_needs_groups = edges.is_some() && is_bounded && frame.unit != FrameUnit::Rows;
        let has_offset = bounds.iter().any(|bound| matches!(bound, FrameBound::Offset { .. }));
        let is_searched = has_offset && frame.unit == FrameUnit::Range;
        Ok(Box::new(State {
            remaining,
            partition: Partition::new(self.vars.len(), runtime.env()),
            reader: RowReader::default(),
            edges,
            needs_groups: frame_needs_groups || functions.iter().any(FunctionState::needs_groups),
            functions,
            searched: order_by.first().filter(|_| is_searched).map(|key| key.var),
            encoder: Encoder::new(runtime),
        }))
    }
}

impl<'p> State<'p> {
    /// Moves to the next partition, which is empty at the end of the input.
    async fn next_partition(&mut self, window: &Window, vars: &[Var], runtime: &mut Runtime<'p>) -> Result<()> {
        let Self { remaining, partition, functions, encoder, .. } = self;
        partition.clear();
        functions.iter_mut().for_each(FunctionState::clear);
        while let Some((key, row)) = remaining.peek() {
            let is_first = partition.rows.is_empty();
            if !is_first && !key.starts_with(&encoder.key) {
                break;
            }
            decode_into(row, vars, runtime)?;
            if is_first {
                encoder.start(&window.partition_by, runtime)?;
            }
            if self.needs_groups && (is_first || *key != *encoder.value) {
                encoder.value.set(key)?;
                partition.start_group(self.searched.map_or(Datum::Null, |var| runtime.get(var).clone()))?;
                partition.groups.flush().await?;
            }
            partition.rows.push(runtime.values(vars))?;
            partition.rows.flush().await?;
            for function in functions.iter_mut() {
                function.add_row(runtime).await?;
            }
            remaining.advance().await?;
        }
        Ok(())
    }

    /// Writes the current row of the partition and its results to the slots.
    async fn next_row(&mut self, window: &Window, vars: &[Var], runtime: &mut Runtime<'p>) -> Result<()> {
        let partition = &mut self.partition;
        let row = partition.rows.get(partition.position, &mut self.reader).await?;
        runtime.load(vars, row);
        partition.find_peers().await?;
        let mut frame = 0..0;
        if let Some((start, end)) = &mut self.edges {
            frame.start = start.locate(partition, runtime).await?;
            frame.end = end.locate(partition, runtime).await?.max(frame.start);
        }
        for (index, function) in self.functions.iter_mut().enumerate() {
            let value = function.compute(partition, frame.clone(), runtime).await?;
            runtime.set(window.calls[index].0, value)?;
        }
        partition.position += 1;
        Ok(())
    }
}

impl<'p> Operator<'p> for WindowFunctions<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, _: Demand) {
        self.state = None;
        self.input.open(runtime, Demand::All);
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        let mut state = match self.state.take() {
            Some(state) => state,
            None => Box::pin(self.start(runtime)).await?,
        };
        if state.partition.position == state.partition.rows.len() {
            Box::pin(state.next_partition(self.window, &self.vars, runtime)).await?;
        }
        if state.partition.rows.is_empty() {
            return Ok(false);
        }
        state.next_row(self.window, &self.vars, runtime).await?;
        self.state = Some(state);
        Ok(true)
    }
}
