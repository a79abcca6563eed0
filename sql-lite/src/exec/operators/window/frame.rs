//! Partitions, peer groups and frames (PostgreSQL manual, section 4.2.8).

use std::ops::Range;

use super::super::sort::SortColumn;
use super::super::{Rows, Runtime};
use crate::error::{Result, SqlError, error};
use crate::plan::{Expr, FrameBound, FrameUnit};
use crate::value::{Datum, Numeric};

/// The rows of one partition in their order. Rows with equal sort keys are *peers*, and form a *group*.
#[derive(Default)]
pub(super) struct Partition {
    /// The index in the input of the row at each position.
    pub(super) rows: Vec<usize>,
    /// The position at which each group starts.
    group_starts: Vec<usize>,
}

impl Partition {
    pub(super) fn push(&mut self, row: usize, is_peer_of_previous: bool) {
        if !is_peer_of_previous {
            self.group_starts.push(self.rows.len());
        }
        self.rows.push(row);
    }

    /// Returns the number of the group that contains `position`.
    pub(super) fn group(&self, position: usize) -> usize {
        self.group_starts.partition_point(|start| *start <= position) - 1
    }

    pub(super) fn peers(&self, position: usize) -> Range<usize> {
        let group = self.group(position);
        self.group_start(group)..self.group_start(group + 1)
    }

    fn group_start(&self, group: usize) -> usize {
        self.group_starts.get(group).copied().unwrap_or(self.rows.len())
    }
}

/// The start or the exclusive end of a frame.
pub(super) struct Edge<'p> {
    distance: Distance<'p>,
    is_end: bool,
}

/// How far an edge is from the current row. Counts are negative for `PRECEDING`.
enum Distance<'p> {
    Unbounded,
    Rows(isize),
    Groups(isize),
    /// The edge is where the sort key has the value of this expression.
    Value(&'p Expr),
}

impl<'p> Edge<'p> {
    /// Evaluates and checks the offset of a bound.
    pub(super) async fn new(
        unit: FrameUnit,
        bound: &'p FrameBound,
        is_end: bool,
        runtime: &mut Runtime<'p>,
    ) -> Result<Self> {
        let which = if is_end { "ending" } else { "starting" };
        let not_null = |offset| match offset {
            Datum::Null => Err(error!(NULL_VALUE_NOT_ALLOWED, "frame {which} offset must not be null")),
            offset => Ok(offset),
        };
        let counted = if unit == FrameUnit::Rows { Distance::Rows } else { Distance::Groups };
        let distance = match bound {
            FrameBound::Unbounded => Distance::Unbounded,
            FrameBound::CurrentRow => counted(0),
            FrameBound::Offset { preceding, count } => {
                let count = not_null(runtime.eval(count).await?)?.as_int()?;
                if count < 0 {
                    return Err(error!(
                        INVALID_PRECEDING_OR_FOLLOWING_SIZE,
                        "frame {which} offset must not be negative"
                    ));
                }
                let count = isize::try_from(count).unwrap_or(isize::MAX);
                counted(if *preceding { -count } else { count })
            }
            FrameBound::Value { offset, value } => {
                check_range_offset(&not_null(runtime.eval(offset).await?)?)?;
                Distance::Value(value)
            }
        };
        Ok(Self { distance, is_end })
    }

    /// Returns the position of the edge for the row at `position`, which is in the slots. `key` is the first sort key.
    pub(super) async fn locate(
        &self,
        partition: &Partition,
        position: usize,
        rows: &Rows,
        key: Option<SortColumn>,
        runtime: &mut Runtime<'p>,
    ) -> Result<usize> {
        let moved = |from: usize, by: isize| (from + usize::from(self.is_end)).saturating_add_signed(by);
        Ok(match self.distance {
            Distance::Unbounded if self.is_end => partition.rows.len(),
            Distance::Unbounded => 0,
            Distance::Rows(count) => moved(position, count).min(partition.rows.len()),
            Distance::Groups(count) => partition.group_start(moved(partition.group(position), count)),
            Distance::Value(value) => {
                let key = key.ok_or_else(|| SqlError::internal("a RANGE frame with an offset has no sort key"))?;
                // The value is NULL if the key is, so the frame of such a row ends with its peers.
                let value = runtime.eval(value).await?;
                partition.rows.partition_point(|row| {
                    let order = key.compare(&rows.get(*row)[key.column], &value);
                    if self.is_end { order.is_le() } else { order.is_lt() }
                })
            }
        })
    }
}

fn check_range_offset(offset: &Datum) -> Result<()> {
    let is_invalid = match offset {
        Datum::Int(offset) => *offset < 0,
        Datum::Float(offset) => offset.is_nan() || *offset < 0.0,
        Datum::Numeric(offset) => **offset == Numeric::NaN || **offset < Numeric::from(0_i128),
        Datum::Interval(offset) => offset.total_micros() < 0,
        _ => false,
    };
    if is_invalid {
        return Err(error!(
            INVALID_PRECEDING_OR_FOLLOWING_SIZE,
            "invalid preceding or following size in window function"
        ));
    }
    Ok(())
}
