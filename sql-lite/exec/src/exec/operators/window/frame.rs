//! The edges of frames (PostgreSQL manual, section 4.2.8).

use flotilla_sql_planner::plan::{FrameBound, FrameUnit, SortKey};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::Datum;

use super::super::Runtime;
use super::partition::Partition;
use super::range::RangeOffset;
use crate::spill::RowReader;

/// The start or the exclusive end of a frame.
pub(super) struct Edge {
    distance: Distance,
    is_end: bool,
    /// With `Distance::Value`, the first group after the edge of the previous row.
    group: usize,
    reader: RowReader,
}

/// How far an edge is from the current row. Counts are negative for `PRECEDING`.
enum Distance {
    Unbounded,
    Rows(isize),
    Groups(isize),
    Value(RangeOffset),
}

impl Edge {
    /// Evaluates and checks the offset of a bound. `key` is the first sort key.
    pub(super) async fn new<'p>(
        unit: FrameUnit,
        bound: &'p FrameBound,
        key: Option<&SortKey>,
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
            FrameBound::Offset { preceding, count } if unit == FrameUnit::Range => {
                let key = *key.ok_or_else(|| SqlError::internal("a RANGE frame with an offset has no sort key"))?;
                let size = not_null(runtime.eval(count).await?)?;
                Distance::Value(RangeOffset::new(size, *preceding, is_end, key, runtime.vars.get(key.var).ty.base))
            }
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
        };
        Ok(Self { distance, is_end, group: 0, reader: RowReader::default() })
    }

    /// Returns the position of the edge for the current row, which is in the slots.
    pub(super) async fn locate(&mut self, partition: &Partition, runtime: &mut Runtime<'_>) -> Result<usize> {
        let is_end = self.is_end;
        let moved = |from: usize, by: isize| (from + usize::from(is_end)).saturating_add_signed(by);
        let group = match self.distance {
            Distance::Unbounded => return Ok(if is_end { partition.rows.len() } else { 0 }),
            Distance::Rows(count) => return Ok(moved(partition.position, count).min(partition.rows.len())),
            Distance::Groups(0) => return Ok(if is_end { partition.peers.end } else { partition.peers.start }),
            Distance::Groups(count) => moved(partition.group, count),
            Distance::Value(_) => Box::pin(self.search(partition, runtime)).await?,
        };
        partition.group_start(group, &mut self.reader).await
    }

    /// Returns the first group after an edge that depends on the value of the sort key.
    ///
    /// The search continues from the previous row's edge. As in PostgreSQL, an edge thus never moves back, although
    /// January 30 at 23:00 plus a month is later than January 31 at 01:00 plus a month.
    async fn search(&mut self, partition: &Partition, runtime: &mut Runtime<'_>) -> Result<usize> {
        let Distance::Value(offset) = &self.distance else { return Ok(self.group) };
        let limit = offset.limit(runtime.get(offset.key.var), runtime.current_env())?;
        if partition.position == 0 {
            self.group = 0;
        }
        while self.group < partition.groups.len()
            && offset.is_before_edge(&partition.groups.get(self.group, &mut self.reader).await?[1], &limit)
        {
            self.group += 1;
            runtime.tick().await;
        }
        Ok(self.group)
    }
}
