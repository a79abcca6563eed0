//! The results of window functions, and of aggregates over frames (PostgreSQL manual, section 9.22).

use std::ops::Range;

use super::super::aggregate::{accumulate, new_accumulator};
use super::super::{Rows, Runtime};
use super::frame::Partition;
use crate::context::Reservation;
use crate::error::{Result, error};
use crate::functions::{Accumulator, Body, WindowFunction};
use crate::plan::AggregateCall;
use crate::value::Datum;

/// One call, for one partition.
pub(super) struct FunctionState<'p> {
    function: &'p AggregateCall,
    /// The arguments for each position, followed by whether the row passes the `FILTER` clause.
    arguments: Rows,
    /// An aggregate's state, and the positions that have been added to it.
    accumulated: Option<(Box<dyn Accumulator>, Range<usize>)>,
    /// The result of `accumulated`, which peers share.
    result: Datum,
    memory: Reservation,
}

impl<'p> FunctionState<'p> {
    pub(super) fn new(function: &'p AggregateCall, runtime: &Runtime<'p>) -> Self {
        let arguments = Rows::new(function.call.args.len() + 1, runtime.memory());
        Self { function, arguments, accumulated: None, result: Datum::Null, memory: runtime.memory().reserve() }
    }

    /// Evaluates the arguments for the next row of the partition, which is in the slots.
    pub(super) async fn add_row(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let args = &self.function.call.args;
        let mut values = vec![Datum::Null; args.len()];
        let passes = runtime.holds(self.function.filter.as_ref()).await?;
        if passes {
            runtime.eval_into(args, &mut values).await?;
        }
        self.arguments.push(values.into_iter().chain([passes.into()]))
    }

    /// Returns the result for the row at `position`.
    pub(super) async fn compute(
        &mut self,
        partition: &Partition,
        position: usize,
        mut frame: Range<usize>,
        runtime: &mut Runtime<'p>,
    ) -> Result<Datum> {
        let Body::Window(function) = self.function.call.function.body else {
            return self.aggregate(frame, runtime).await;
        };
        let ordinal = |index: usize| Datum::Int(index as i64 + 1);
        let fraction = |part: usize, whole: usize| Datum::Float(part as f64 / whole.max(1) as f64);
        let count = partition.rows.len();
        Ok(match function {
            WindowFunction::RowNumber => ordinal(position),
            WindowFunction::Rank => ordinal(partition.peers(position).start),
            WindowFunction::DenseRank => ordinal(partition.group(position)),
            WindowFunction::PercentRank => fraction(partition.peers(position).start, count - 1),
            WindowFunction::CumeDist => fraction(partition.peers(position).end, count),
            WindowFunction::Ntile => match self.arguments(0)[0] {
                Datum::Int(buckets @ 1..) => ordinal(bucket(position, count, buckets as usize)),
                Datum::Null => Datum::Null,
                _ => return Err(error!(INVALID_ARGUMENT_FOR_NTILE, "argument of ntile must be greater than zero")),
            },
            WindowFunction::Lag => self.shifted(position, -1)?,
            WindowFunction::Lead => self.shifted(position, 1)?,
            WindowFunction::FirstValue => self.value_at(frame.next()),
            WindowFunction::LastValue => self.value_at(frame.next_back()),
            WindowFunction::NthValue => match self.arguments(position)[1] {
                Datum::Int(nth @ 1..) => self.value_at(frame.nth(nth as usize - 1)),
                Datum::Null => Datum::Null,
                _ => {
                    return Err(error!(
                        INVALID_ARGUMENT_FOR_NTH_VALUE,
                        "argument of nth_value must be greater than zero"
                    ));
                }
            },
        })
    }

    fn arguments(&self, position: usize) -> &[Datum] {
        &self.arguments.get(position)[..self.function.call.args.len()]
    }

    fn value_at(&self, position: Option<usize>) -> Datum {
        position.map_or(Datum::Null, |position| self.arguments(position)[0].clone())
    }

    /// Computes `lead` if `direction` is 1, and `lag` if it is -1.
    fn shifted(&self, position: usize, direction: isize) -> Result<Datum> {
        let arguments = self.arguments(position);
        let offset = match arguments.get(1) {
            None => 1,
            Some(Datum::Null) => return Ok(Datum::Null),
            Some(offset) => offset.as_int()? as isize,
        };
        Ok(match position.checked_add_signed(offset.saturating_mul(direction)) {
            Some(target) if target < self.arguments.len() => self.value_at(Some(target)),
            _ => arguments.get(2).cloned().unwrap_or_default(),
        })
    }

    async fn aggregate(&mut self, frame: Range<usize>, runtime: &mut Runtime<'p>) -> Result<Datum> {
        if self.accumulated.as_ref().is_some_and(|(_, added)| *added == frame) {
            return Ok(self.result.clone());
        }
        let call = &self.function.call;
        let (mut accumulator, from) = match self.accumulated.take() {
            Some((accumulator, added)) if added.start == frame.start && added.end < frame.end => {
                (accumulator, added.end)
            }
            _ => {
                self.memory.clear();
                (new_accumulator(call, &mut self.memory)?, frame.start)
            }
        };
        for position in from..frame.end {
            if let Some((Datum::Bool(true), values)) = self.arguments.get(position).split_last() {
                accumulate(&mut *accumulator, call, values, runtime.env(), &mut self.memory)?;
            }
            runtime.tick().await;
        }
        self.result = accumulator.result(runtime.env())?;
        runtime.env().work.add(self.result.work_steps());
        self.accumulated = Some((accumulator, frame));
        Ok(self.result.clone())
    }
}

/// Returns the bucket, from 0, of the row at `position` out of `count`. The first buckets hold the extra rows.
const fn bucket(position: usize, count: usize, buckets: usize) -> usize {
    let (size, larger_buckets) = (count / buckets, count % buckets);
    if position < larger_buckets * (size + 1) { position / (size + 1) } else { (position - larger_buckets) / size }
}
