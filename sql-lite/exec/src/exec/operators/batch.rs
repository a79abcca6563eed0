//! Computes the rows of an operator in small batches, so that the operators above it need no future for each row.

use flotilla_sql_functions::context::Reservation;
use flotilla_sql_planner::plan::{Plan, Var};
use flotilla_sql_types::error::Result;

use super::{Demand, Operator, Rows, Runtime};

/// A batch ends when it has this many rows or bytes.
const ROWS_MAX: usize = 128;
const BYTES_MAX: usize = 16 << 10;

/// The wrapped operator must have read all its input before its first row, and must write all its slots for each row.
pub(super) struct Batched<I> {
    input: I,
    /// The variables that are saved with each row, and their memory.
    vars: Vec<Var>,
    _memory: Reservation,
    rows: Rows,
    /// The number of `rows` that have been yielded.
    position: usize,
    /// The size of the next batch. It starts at one row, because the consumer may want no more.
    rows_max: usize,
    /// The end or the error that follows `rows`.
    end: Option<Result<()>>,
}

impl<I> Batched<I> {
    /// Wraps the operator of `plan`.
    pub(super) fn new(input: I, plan: &Plan, runtime: &Runtime<'_>) -> Result<Self> {
        let vars = runtime.live_vars(plan);
        let (rows, _memory) = (Rows::new(vars.len(), runtime.memory()), runtime.reserve_vars(vars.len())?);
        Ok(Self { input, vars, _memory, rows, position: 0, rows_max: 1, end: None })
    }
}

impl<'p, I: Operator<'p>> Operator<'p> for Batched<I> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.rows.clear();
        (self.position, self.rows_max, self.end) = (0, 1, None);
        self.input.open(runtime, demand);
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if self.position == self.rows.len() {
            self.rows.clear();
            self.position = 0;
            while self.end.is_none() && self.rows.len() < self.rows_max && self.rows.bytes() < BYTES_MAX {
                match self.input.next(runtime).await {
                    Ok(true) => self.rows.push(runtime.values(&self.vars))?,
                    Ok(false) => self.end = Some(Ok(())),
                    // An error in the data counts only if the consumer reaches its row.
                    Err(error) if error.state.code().starts_with("22") => self.end = Some(Err(error)),
                    Err(error) => return Err(error),
                }
                runtime.tick().await;
            }
            self.rows_max = ROWS_MAX.min(2 * self.rows_max);
        }
        if self.position < self.rows.len() {
            return Ok(self.try_next(runtime)? == Some(true));
        }
        self.end.take().unwrap_or(Ok(())).map(|()| false)
    }

    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        if self.position < self.rows.len() {
            runtime.load(&self.vars, self.rows.get(self.position));
            self.position += 1;
            return Ok(Some(true));
        }
        if self.end.is_some() { Ok(None) } else { self.input.try_next(runtime) }
    }
}
