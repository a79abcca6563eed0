//! The results of window functions, and of aggregates over frames (PostgreSQL manual, section 9.22).

use std::ops::Range;

use flotilla_sql_functions::context::Reservation;
use flotilla_sql_functions::functions::{Args, Body, States, WindowFunction};
use flotilla_sql_planner::plan::{AggregateCall, Expr};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::Datum;

use super::super::Runtime;
use super::super::aggregate::{accumulate, is_ignored, new_states};
use super::partition::Partition;
use crate::spill::{RowReader, RowStore};

/// One call, for the current partition.
pub(super) struct FunctionState<'p> {
    function: &'p AggregateCall,
    /// Whether the arguments and the filter can be evaluated without waiting.
    is_immediate: bool,
    /// The arguments for each position. With a `FILTER` clause, they are followed by whether the row passes it.
    arguments: RowStore,
    /// The readers for the current row or the start of the frame, and for the row whose value is taken or added.
    readers: (RowReader, RowReader),
    /// Scratch space for the arguments of one row.
    values: Vec<Datum>,
    /// The position of the row whose argument `ntile` uses, which is the first one that is not NULL.
    first_tiled: usize,
    /// An aggregate's state as the only group of a list, and the positions that it covers.
    states: Option<Box<dyn States>>,
    added: Option<Range<usize>>,
    /// The result for `added`, which peers share.
    result: Datum,
    memory: Reservation,
}

impl<'p> FunctionState<'p> {
    pub(super) fn new(function: &'p AggregateCall, runtime: &Runtime<'p>) -> Self {
        let width = function.call.args.len() + usize::from(function.filter.is_some());
        Self {
            function,
            is_immediate: function.call.args.iter().chain(&function.filter).all(Expr::is_immediate),
            arguments: RowStore::new(width, runtime.env()),
            readers: Default::default(),
            values: Vec::new(),
            first_tiled: 0,
            states: None,
            added: None,
            result: Datum::Null,
            memory: runtime.memory().reserve(),
        }
    }

    pub(super) fn needs_frame(&self) -> bool {
        use WindowFunction::{FirstValue, LastValue, NthValue};
        matches!(self.function.call.function.body, Body::Aggregate(_) | Body::Window(FirstValue | LastValue | NthValue))
    }

    pub(super) fn needs_groups(&self) -> bool {
        use WindowFunction::{CumeDist, DenseRank, PercentRank, Rank};
        matches!(self.function.call.function.body, Body::Window(Rank | DenseRank | PercentRank | CumeDist))
    }

    /// Prepares for the next partition.
    pub(super) fn clear(&mut self) {
        self.arguments.clear();
        (self.added, self.first_tiled) = (None, 0);
    }

    /// Evaluates the arguments for the next row of the partition, which is in the slots.
    pub(super) async fn add_row(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let (args, filter) = (&self.function.call.args, self.function.filter.as_ref());
        let passes = if self.is_immediate { runtime.holds_now(filter)? } else { runtime.holds(filter).await? };
        if !passes {
            self.values.resize(args.len(), Datum::Null);
        } else if self.is_immediate {
            runtime.eval_into_now(args, &mut self.values)?;
        } else {
            runtime.eval_into(args, &mut self.values).await?;
        }
        self.arguments.push(self.values.drain(..).chain(filter.map(|_| Datum::Bool(passes))))?;
        self.arguments.flush().await
    }

    /// Returns the result for the current row.
    pub(super) async fn compute(
        &mut self,
        partition: &Partition,
        mut frame: Range<usize>,
        runtime: &mut Runtime<'p>,
    ) -> Result<Datum> {
        let Body::Window(function) = self.function.call.function.body else {
            return self.aggregate(frame, runtime).await;
        };
        let ordinal = |index: usize| Ok(Datum::Int(index as i64 + 1));
        let fraction = |part: usize, whole: usize| Ok(Datum::Float(part as f64 / whole.max(1) as f64));
        let (position, count) = (partition.position, partition.rows.len());
        let own = if function == WindowFunction::Ntile { self.first_tiled } else { position };
        let arguments = self.arguments.get(own, &mut self.readers.0).await?;
        // The remaining functions return the first argument of another row.
        let target = match function {
            WindowFunction::RowNumber => return ordinal(position),
            WindowFunction::Rank => return ordinal(partition.peers.start),
            WindowFunction::DenseRank => return ordinal(partition.group),
            WindowFunction::PercentRank => return fraction(partition.peers.start, count - 1),
            WindowFunction::CumeDist => return fraction(partition.peers.end, count),
            WindowFunction::Ntile => match arguments[0] {
                Datum::Int(buckets @ 1..) => return ordinal(bucket(position - own, count, buckets as usize)),
                Datum::Null => {
                    self.first_tiled += 1;
                    None
                }
                _ => return Err(error!(INVALID_ARGUMENT_FOR_NTILE, "argument of ntile must be greater than zero")),
            },
            WindowFunction::Lag | WindowFunction::Lead => {
                let offset = match arguments.get(1) {
                    None => 1,
                    Some(Datum::Null) => return Ok(Datum::Null),
                    Some(offset) => offset.as_int()? as isize,
                };
                let offset = if function == WindowFunction::Lag { offset.saturating_neg() } else { offset };
                match position.checked_add_signed(offset) {
                    Some(target) if target < count => Some(target),
                    _ => return Ok(arguments.get(2).cloned().unwrap_or_default()),
                }
            }
            WindowFunction::FirstValue => frame.next(),
            WindowFunction::LastValue => frame.next_back(),
            WindowFunction::NthValue => match arguments[1] {
                Datum::Int(nth @ 1..) => frame.nth(nth as usize - 1),
                Datum::Null => None,
                _ => {
                    return Err(error!(
                        INVALID_ARGUMENT_FOR_NTH_VALUE,
                        "argument of nth_value must be greater than zero"
                    ));
                }
            },
        };
        let Some(target) = target else { return Ok(Datum::Null) };
        Ok(self.arguments.get(target, &mut self.readers.1).await?[0].clone())
    }

    async fn aggregate(&mut self, frame: Range<usize>, runtime: &mut Runtime<'p>) -> Result<Datum> {
        if self.added.as_ref() == Some(&frame) {
            return Ok(self.result.clone());
        }
        let (function, env) = (self.function, &runtime.current_env().clone());
        let states = match &mut self.states {
            Some(states) => states,
            none => none.insert(new_states(&function.call)?),
        };
        let mut previous = self.added.take().filter(|added| added.contains(&frame.start) && added.end <= frame.end);
        while let Some(added) = &mut previous
            && added.start < frame.start
        {
            let row = self.arguments.get(added.start, &mut self.readers.0).await?;
            added.start += 1;
            if let Some(values) = added_values(function, row)
                && !states.get(0).remove(Args { values, types: &function.call.types, env })?
            {
                previous = None;
            }
            runtime.tick().await;
        }
        if previous.is_none() {
            states.start(0, &mut self.memory)?;
            if frame.start > 0 {
                states.get(0).expect_removals();
            }
        }
        for position in previous.map_or(frame.start, |added| added.end)..frame.end {
            if let Some(values) = added_values(function, self.arguments.get(position, &mut self.readers.1).await?) {
                accumulate(&mut **states, 0, &function.call, values, env, &mut self.memory)?;
            }
            runtime.tick().await;
        }
        self.memory.resize(states.get(0).size_bytes())?;
        self.result = states.get(0).result(env)?;
        env.work.add(self.result.work_steps());
        self.added = Some(frame);
        Ok(self.result.clone())
    }
}

/// Returns the arguments in a saved row of an aggregate, unless the aggregate skips that row.
fn added_values<'a>(function: &AggregateCall, row: &'a [Datum]) -> Option<&'a [Datum]> {
    let (values, passes) = row.split_at(function.call.args.len());
    (passes.iter().all(Datum::is_true) && !is_ignored(&function.call, values)).then_some(values)
}

/// Returns the bucket, from 0, of the row at `position` out of `count`. The first buckets hold the extra rows.
const fn bucket(position: usize, count: usize, buckets: usize) -> usize {
    let (size, larger_buckets) = (count / buckets, count % buckets);
    if position < larger_buckets * (size + 1) { position / (size + 1) } else { (position - larger_buckets) / size }
}
