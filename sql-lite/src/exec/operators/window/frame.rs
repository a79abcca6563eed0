//! The edges of frames (PostgreSQL manual, section 4.2.8).

use super::super::Runtime;
use super::partition::Partition;
use crate::error::{Result, SqlError, error};
use crate::plan::{Expr, FrameBound, FrameUnit, SortKey};
use crate::spill::RowReader;
use crate::value::{Datum, Numeric};

/// The start or the exclusive end of a frame.
pub(super) struct Edge<'p> {
    distance: Distance<'p>,
    is_end: bool,
    /// With `Distance::Value`, the first group after the edge of the previous row.
    group: usize,
    /// For the groups before and after the edge, which can be in different blocks.
    readers: (RowReader, RowReader),
}

/// How far an edge is from the current row. Counts are negative for `PRECEDING`.
enum Distance<'p> {
    Unbounded,
    Rows(isize),
    Groups(isize),
    /// The edge is where the sort key has the value of this expression.
    Value(&'p Expr, &'p SortKey),
}

impl<'p> Edge<'p> {
    /// Evaluates and checks the offset of a bound. `key` is the first sort key.
    pub(super) async fn new(
        unit: FrameUnit,
        bound: &'p FrameBound,
        key: Option<&'p SortKey>,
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
                let no_key = || SqlError::internal("a RANGE frame with an offset has no sort key");
                Distance::Value(value, key.ok_or_else(no_key)?)
            }
        };
        Ok(Self { distance, is_end, group: 0, readers: Default::default() })
    }

    /// Returns the position of the edge for the current row, which is in the slots.
    pub(super) async fn locate(&mut self, partition: &Partition, runtime: &mut Runtime<'p>) -> Result<usize> {
        let is_end = self.is_end;
        let moved = |from: usize, by: isize| (from + usize::from(is_end)).saturating_add_signed(by);
        let group = match self.distance {
            Distance::Unbounded => return Ok(if is_end { partition.rows.len() } else { 0 }),
            Distance::Rows(count) => return Ok(moved(partition.position, count).min(partition.rows.len())),
            Distance::Groups(0) => return Ok(if is_end { partition.peers.end } else { partition.peers.start }),
            Distance::Groups(count) => moved(partition.group, count),
            Distance::Value(value, key) => Box::pin(self.search(value, key, partition, runtime)).await?,
        };
        partition.group_start(group, &mut self.readers.1).await
    }

    /// Returns the first group after the edge, which is where `key` has the value `value`.
    ///
    /// The search starts at the previous row's edge, because a binary search would read many blocks for each row. The
    /// edge can also move back: January 30 at 23:00 plus a month is later than January 31 at 01:00 plus a month.
    async fn search(
        &mut self,
        value: &'p Expr,
        key: &SortKey,
        partition: &Partition,
        runtime: &mut Runtime<'p>,
    ) -> Result<usize> {
        // The value is NULL if the key is, so the frame of such a row ends with its peers.
        let (value, is_end, groups) = (runtime.eval(value).await?, self.is_end, &partition.groups);
        let is_before_edge = |group: &[Datum]| {
            let is_reversed = if group[1].is_null() || value.is_null() { key.nulls_first } else { key.descending };
            let order = if is_reversed { value.cmp(&group[1]) } else { group[1].cmp(&value) };
            if is_end { order.is_le() } else { order.is_lt() }
        };
        if partition.position == 0 {
            self.group = 0;
        }
        while self.group > 0 && !is_before_edge(groups.get(self.group - 1, &mut self.readers.0).await?) {
            self.group -= 1;
            runtime.tick().await;
        }
        while self.group < groups.len() && is_before_edge(groups.get(self.group, &mut self.readers.1).await?) {
            self.group += 1;
            runtime.tick().await;
        }
        Ok(self.group)
    }
}

fn check_range_offset(offset: &Datum) -> Result<()> {
    let is_invalid = match offset {
        Datum::Int(offset) => *offset < 0,
        Datum::Float(offset) => offset.is_nan() || *offset < 0.0,
        Datum::Numeric(offset) => *offset == Numeric::NaN || *offset < Numeric::from(0_i128),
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
