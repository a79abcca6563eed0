//! The operator that repeats each row for each grouping set.

use flotilla_sql_planner::plan;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;

use super::{Demand, Node, Operator, Runtime};

pub(super) struct Expand<'p> {
    input: Node<'p>,
    plan: &'p plan::Expand,
    /// The position of the next set for the current row. It is past the last set if the next row is needed.
    position: usize,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Start,
    HasRows,
    /// The input has no rows, and its variables are NULL.
    Padding,
}

impl<'p> Expand<'p> {
    pub(super) const fn new(input: Node<'p>, plan: &'p plan::Expand) -> Self {
        Self { input, plan, position: usize::MAX, state: State::Start }
    }

    /// Continues after the input has yielded a row or has ended. Returns whether a row has been written.
    fn start_row(&mut self, has_row: bool, runtime: &mut Runtime<'p>) -> bool {
        if has_row {
            (self.state, self.position) = (State::HasRows, 0);
        } else if self.state == State::Start && self.plan.has_empty_set() {
            runtime.set_null(&self.plan.input.output_vars());
            (self.state, self.position) = (State::Padding, 0);
        }
        self.write_next_set(runtime)
    }

    /// Writes the keys of the next set for the current row, or returns false if there is none.
    fn write_next_set(&mut self, runtime: &mut Runtime<'p>) -> bool {
        let plan = self.plan;
        let mut remaining = plan.sets.iter().enumerate().skip(self.position);
        let Some((position, set)) = remaining.find(|(_, set)| self.state != State::Padding || set.is_empty()) else {
            return false;
        };
        self.position = position + 1;
        runtime.env().work.add(plan.keys.len());
        let mut members = set.iter().copied().peekable();
        for (key, (var, source)) in plan.keys.iter().enumerate() {
            let value = if members.next_if_eq(&key).is_some() { runtime.get(*source).clone() } else { Datum::Null };
            runtime.put(*var, value);
        }
        runtime.put(plan.number, Datum::Int(self.position as i64));
        true
    }
}

impl<'p> Operator<'p> for Expand<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, _: Demand) {
        (self.state, self.position) = (State::Start, usize::MAX);
        self.input.open(runtime, Demand::All);
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if self.write_next_set(runtime) {
            return Ok(true);
        }
        let has_row = self.input.next(runtime).await?;
        Ok(self.start_row(has_row, runtime))
    }

    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        if self.write_next_set(runtime) {
            return Ok(Some(true));
        }
        Ok(self.input.try_next(runtime)?.map(|has_row| self.start_row(has_row, runtime)))
    }
}
