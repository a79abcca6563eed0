//! Window functions.
//!
//! The input is sorted in memory. For each partition, the arguments of all rows are evaluated first, and the results
//! are computed as the rows are pulled. An aggregate continues from the previous row's state while the frame only grows
//! at its end, as the default frame does. Otherwise it is computed again for each row.

mod frame;
mod function;

use std::ops::Range;

use self::frame::{Edge, Partition};
use self::function::FunctionState;
use super::rows::Buffer;
use super::sort::{SortColumn, column_of, compare_rows, sorted_order};
use super::{Demand, Operator, Runtime};
use crate::error::Result;
use crate::plan::Window;

pub(super) struct WindowFunctions<'p> {
    window: &'p Window,
    input: Buffer<'p>,
    /// The partition keys, followed by the sort keys.
    keys: Vec<SortColumn>,
    /// The start and end of the frame, or `None` before the first row.
    edges: Option<[Edge<'p>; 2]>,
    /// The sorted rows after the current partition.
    remaining: std::vec::IntoIter<usize>,
    partition: Partition,
    functions: Vec<FunctionState<'p>>,
    /// The position of the next row in its partition.
    position: usize,
}

impl<'p> WindowFunctions<'p> {
    pub(super) fn new(window: &'p Window, runtime: &Runtime<'p>) -> Result<Self> {
        let mut vars = window.input.output_vars();
        let mut keys: Vec<_> =
            window.partition_by.iter().map(|var| SortColumn::ascending(column_of(*var, &mut vars))).collect();
        keys.extend(window.order_by.iter().map(|key| SortColumn::new(column_of(key.var, &mut vars), key)));
        Ok(Self {
            window,
            input: Buffer::with_vars(&window.input, vars, runtime)?,
            keys,
            edges: None,
            remaining: Vec::new().into_iter(),
            partition: Partition::default(),
            functions: Vec::new(),
            position: 0,
        })
    }

    async fn start(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let frame = &self.window.frame;
        let start = Edge::new(frame.unit, &frame.start, false, runtime).await?;
        self.edges = Some([start, Edge::new(frame.unit, &frame.end, true, runtime).await?]);
        self.input.fill(usize::MAX, runtime).await?;
        self.remaining = sorted_order(&self.input.rows, &self.keys, runtime).await.into_iter();
        Ok(())
    }

    /// Moves to the next partition, which is empty at the end of the input.
    async fn next_partition(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        if self.edges.is_none() {
            self.start(runtime).await?;
        }
        (self.partition, self.position) = (Partition::default(), 0);
        self.functions = self.window.calls.iter().map(|(_, call)| FunctionState::new(call, runtime)).collect();
        let (partition_keys, sort_keys) = self.keys.split_at(self.window.partition_by.len());
        while let Some(&row) = self.remaining.as_slice().first() {
            let (rows, previous) = (&self.input.rows, self.partition.rows.last().copied());
            let differs = |keys| previous.map(|previous| compare_rows(keys, rows.get(previous), rows.get(row)).is_ne());
            if differs(partition_keys) == Some(true) {
                break;
            }
            self.partition.push(row, differs(sort_keys) == Some(false));
            self.remaining.next();
            self.input.load(row, runtime);
            for function in &mut self.functions {
                function.add_row(runtime).await?;
            }
            runtime.tick().await;
        }
        Ok(())
    }

    /// Returns the frame of the current row, which is in the slots.
    async fn frame(&mut self, runtime: &mut Runtime<'p>) -> Result<Range<usize>> {
        let key = self.keys.get(self.window.partition_by.len()).copied();
        let mut positions = [0; 2];
        for (position, edge) in positions.iter_mut().zip(self.edges.iter().flatten()) {
            *position = edge.locate(&self.partition, self.position, &self.input.rows, key, runtime).await?;
        }
        Ok(positions[0]..positions[1].max(positions[0]))
    }
}

impl<'p> Operator<'p> for WindowFunctions<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, _: Demand) {
        (self.edges, self.partition, self.position) = (None, Partition::default(), 0);
        self.remaining = Vec::new().into_iter();
        self.input.open(runtime, Demand::All);
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if self.position == self.partition.rows.len() {
            Box::pin(self.next_partition(runtime)).await?;
        }
        let Some(&row) = self.partition.rows.get(self.position) else {
            self.remaining = Vec::new().into_iter();
            self.input.discard(runtime);
            return Ok(false);
        };
        self.input.load(row, runtime);
        let frame = self.frame(runtime).await?;
        for ((var, _), function) in self.window.calls.iter().zip(&mut self.functions) {
            let value = function.compute(&self.partition, self.position, frame.clone(), runtime).await?;
            runtime.set(*var, value);
        }
        self.position += 1;
        Ok(true)
    }
}
