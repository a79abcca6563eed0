//! The operators that keep no rows.

use flotilla_sql_functions::context::Reservation;
use flotilla_sql_functions::functions::{Args, Body, RowSet};
use flotilla_sql_planner::plan::{Call, Cell, Expr, ExprKind, ValueRows, Var};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{Datum, reserve_items};

use super::{Demand, Node, Operator, Runtime};

pub(super) struct Values<'p> {
    vars: &'p [Var],
    rows: &'p ValueRows,
    position: usize,
    /// The memory of the current row's values.
    memory: Reservation,
}

impl<'p> Values<'p> {
    pub(super) fn new(vars: &'p [Var], rows: &'p ValueRows, runtime: &Runtime<'p>) -> Self {
        Self { vars, rows, position: 0, memory: runtime.memory().reserve() }
    }

    async fn next_packed(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        let (rows, position) = (self.rows, self.position);
        self.position += 1;
        self.memory.shrink(usize::MAX);
        for (var, cell) in self.vars.iter().zip(rows.unpack(position)?) {
            let value = match cell {
                Cell::Constant(value, _) => value,
                Cell::Expr(expr) => runtime.eval(expr).await?,
            };
            runtime.env().work.add(value.work_steps());
            self.memory.hold_shared(&value)?;
            runtime.set(*var, value)?;
        }
        Ok(true)
    }
}

impl<'p> Operator<'p> for Values<'p> {
    fn open(&mut self, _: &mut Runtime<'p>, _: Demand) {
        self.position = 0;
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        let Some(row) = self.rows.plain().get(self.position) else {
            return Ok(self.position < self.rows.len() && Box::pin(self.next_packed(runtime)).await?);
        };
        self.position += 1;
        self.memory.shrink(usize::MAX);
        for (var, expr) in self.vars.iter().zip(row) {
            let value = runtime.eval(expr).await?;
            self.memory.hold_shared(&value)?;
            runtime.set(*var, value)?;
        }
        Ok(true)
    }

    fn try_next(&mut self, _: &mut Runtime<'p>) -> Result<Option<bool>> {
        Ok((self.position == self.rows.len()).then_some(false))
    }
}

/// Passes its input through. A barrier restricts only the optimizer.
pub(super) struct Barrier<'p>(pub(super) Node<'p>);

impl<'p> Operator<'p> for Barrier<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.0.open(runtime, demand);
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        self.0.next(runtime).await
    }

    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        self.0.try_next(runtime)
    }
}

pub(super) struct Filter<'p> {
    input: Node<'p>,
    /// `None` if all rows of the input satisfy it.
    predicate: Option<&'p Expr>,
    is_immediate: bool,
}

impl<'p> Filter<'p> {
    pub(super) fn new(input: Node<'p>, predicate: Option<&'p Expr>) -> Self {
        Self { input, predicate, is_immediate: predicate.is_none_or(Expr::is_immediate) }
    }
}

impl<'p> Operator<'p> for Filter<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.input.open(runtime, demand.loosened());
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        while self.input.next(runtime).await? {
            if runtime.holds(self.predicate).await? {
                return Ok(true);
            }
            if let Some(has_row) = self.try_next(runtime)? {
                return Ok(has_row);
            }
        }
        Ok(false)
    }

    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        if !self.is_immediate {
            return Ok(None);
        }
        loop {
            let has_row = self.input.try_next(runtime)?;
            if has_row != Some(true) || runtime.holds_now(self.predicate)? {
                return Ok(has_row);
            }
        }
    }
}

pub(super) struct Compute<'p> {
    input: Node<'p>,
    exprs: &'p [(Var, Expr)],
    is_immediate: bool,
    /// The expressions that remain for the current row, if `try_next` has stopped to yield.
    remaining: &'p [(Var, Expr)],
    /// The memory of the current row's values. Created for the first row.
    memory: Option<Reservation>,
}

impl<'p> Compute<'p> {
    pub(super) fn new(input: Node<'p>, exprs: &'p [(Var, Expr)]) -> Self {
        let is_immediate = exprs.iter().all(|(_, expr)| expr.is_immediate());
        Self { input, exprs, is_immediate, remaining: &[], memory: None }
    }

    fn start_row(&mut self) {
        self.remaining = self.exprs;
        self.memory.iter_mut().for_each(|memory| memory.shrink(usize::MAX));
    }

    /// Stores the value of the first remaining expression.
    fn store(&mut self, value: Datum, runtime: &mut Runtime<'p>) -> Result<()> {
        let memory = match &mut self.memory {
            Some(memory) => memory,
            // A reservation that begins empty takes 4 KiB, and a union can have thousands of inputs with one short row.
            none => none.insert(runtime.memory().reserve_bytes(1)?),
        };
        memory.hold_shared(&value)?;
        runtime.set(self.remaining[0].0, value)?;
        self.remaining = &self.remaining[1..];
        Ok(())
    }
}

impl<'p> Operator<'p> for Compute<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.remaining = &[];
        self.input.open(runtime, demand);
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if self.remaining.is_empty() {
            if !self.input.next(runtime).await? {
                return Ok(false);
            }
            self.start_row();
        }
        while let Some((_, expr)) = self.remaining.first() {
            let value = runtime.eval(expr).await?;
            self.store(value, runtime)?;
        }
        Ok(true)
    }

    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        if !self.is_immediate || !self.remaining.is_empty() {
            return Ok(None);
        }
        let has_row = self.input.try_next(runtime)?;
        if has_row == Some(true) {
            self.start_row();
            while let Some((_, expr)) = self.remaining.first() {
                if runtime.env().work.is_due() {
                    return Ok(None);
                }
                self.store(runtime.eval_now(expr)?, runtime)?;
            }
        }
        Ok(has_row)
    }
}

pub(super) struct ProjectSet<'p> {
    input: Node<'p>,
    calls: &'p [(Var, Call)],
    ordinality: Option<Var>,
    /// The remaining rows of each call for the current input row.
    sets: Vec<std::iter::Fuse<RowSet>>,
    /// The memory of `sets`.
    memory: Reservation,
    /// The work for each row, apart from its values: a series compares each value with its `numeric` bounds.
    row_steps: usize,
    count: i64,
}

impl<'p> ProjectSet<'p> {
    pub(super) fn new(
        input: Node<'p>,
        calls: &'p [(Var, Call)],
        ordinality: Option<Var>,
        runtime: &Runtime<'p>,
    ) -> Self {
        Self { input, calls, ordinality, sets: Vec::new(), memory: runtime.memory().reserve(), row_steps: 0, count: 0 }
    }

    /// Writes the next row for the current input row to the slots, if there is one.
    fn next_of_sets(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        let mut has_row = false;
        for ((var, _), set) in self.calls.iter().zip(&mut self.sets) {
            let value = set.next().transpose()?;
            has_row |= value.is_some();
            runtime.env().work.add_values(value.as_slice());
            runtime.set(*var, value.unwrap_or_default())?;
        }
        if has_row {
            runtime.env().work.add(self.row_steps);
            self.count += 1;
            if let Some(var) = self.ordinality {
                runtime.put(var, self.count.into());
            }
        }
        Ok(has_row)
    }

    async fn start_calls(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        self.sets.clear();
        self.memory.shrink(usize::MAX);
        (self.row_steps, self.count) = (0, 0);
        let mut values = Vec::new();
        for (_, call) in self.calls {
            runtime.eval_into(&call.args, &mut values).await?;
            let numbers = values.iter().filter(|value| matches!(value, Datum::Numeric(_)));
            self.row_steps += numbers.map(Datum::work_steps).sum::<usize>();
            let args = Args { values: &values, types: &call.types, env: runtime.current_env() };
            let is_skipped = call.function.is_strict && values.iter().any(Datum::is_null);
            let mut set: RowSet = match call.function.body {
                Body::Set(_) if is_skipped => Box::new(std::iter::empty()),
                Body::Set(body) => body(args)?,
                // A scalar function in `FROM` yields exactly one row.
                Body::Scalar(_) | Body::Effect(_) if is_skipped => Box::new(std::iter::once(Ok(Datum::Null))),
                Body::Scalar(body) => {
                    let value = body(args)?;
                    runtime.memory().track(&value)?;
                    Box::new(std::iter::once(Ok(value)))
                }
                Body::Effect(effect) => Box::new(std::iter::once(runtime.call_effect(effect, values.clone()).await)),
                _ => return Err(SqlError::internal(format!("{} does not return a set", call.function.name))),
            };
            // A set that knows its length has computed its rows in advance, and they can be much larger than its
            // arguments. Any other set keeps its arguments or their parts.
            if set.size_hint().0 > 0 {
                let mut rows: Vec<Datum> = Vec::new();
                reserve_items(&mut rows, set.size_hint().0, runtime.env())?;
                for row in set {
                    rows.push(row?);
                }
                self.memory.hold(&rows)?;
                set = Box::new(rows.into_iter().map(Ok));
            } else {
                // A parameter is charged to its portal.
                for (arg, value) in call.args.iter().zip(&values) {
                    if !matches!(arg.kind, ExprKind::Parameter(_)) {
                        self.memory.hold(std::slice::from_ref(value))?;
                    }
                }
            }
            self.sets.push(set.fuse());
        }
        Ok(())
    }
}

impl<'p> Operator<'p> for ProjectSet<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.sets.clear();
        self.input.open(runtime, demand.loosened());
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        while !self.next_of_sets(runtime)? {
            if !self.input.next(runtime).await? {
                return Ok(false);
            }
            self.start_calls(runtime).await?;
        }
        Ok(true)
    }

    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        Ok(self.next_of_sets(runtime)?.then_some(true))
    }
}

pub(super) struct Limit<'p> {
    input: Node<'p>,
    offset: Option<&'p Expr>,
    count: Option<&'p Expr>,
    ties: &'p [Var],
    demand: Demand,
    /// The number of rows left before the limit, or `None` before the first row.
    remaining: Option<usize>,
    /// The values of `ties` in the row that reached the limit.
    last: Option<Vec<Datum>>,
}

impl<'p> Limit<'p> {
    pub(super) const fn new(
        input: Node<'p>,
        offset: Option<&'p Expr>,
        count: Option<&'p Expr>,
        ties: &'p [Var],
    ) -> Self {
        Self { input, offset, count, ties, demand: Demand::All, remaining: None, last: None }
    }

    /// Opens the input and skips the offset. Returns the limit.
    async fn start(&mut self, runtime: &mut Runtime<'p>) -> Result<usize> {
        let negative_offset = || error!(INVALID_ROW_COUNT_IN_RESULT_OFFSET_CLAUSE, "OFFSET must not be negative");
        let negative_count = || error!(INVALID_ROW_COUNT_IN_LIMIT_CLAUSE, "LIMIT must not be negative");
        let offset = row_count(self.offset, negative_offset, runtime).await?.unwrap_or(0);
        let count = row_count(self.count, negative_count, runtime).await?;
        let demand = match (count, self.demand.rows()) {
            (Some(0), _) => return Ok(0),
            (Some(count), _) if self.ties.is_empty() => Demand::AtMost(count.saturating_add(offset)),
            (Some(rows), _) | (None, Some(rows)) => Demand::About(rows.saturating_add(offset)),
            (None, None) => Demand::All,
        };
        self.input.open(runtime, demand);
        for _ in 0..offset {
            if !self.input.next(runtime).await? {
                break;
            }
        }
        Ok(count.unwrap_or(usize::MAX))
    }
}

async fn row_count<'p>(
    expr: Option<&'p Expr>,
    negative: fn() -> SqlError,
    runtime: &mut Runtime<'p>,
) -> Result<Option<usize>> {
    let Some(expr) = expr else { return Ok(None) };
    match runtime.eval(expr).await? {
        Datum::Null => Ok(None),
        value => usize::try_from(value.as_int()?).map(Some).map_err(|_| negative()),
    }
}

impl<'p> Operator<'p> for Limit<'p> {
    fn open(&mut self, _: &mut Runtime<'p>, demand: Demand) {
        (self.demand, self.remaining, self.last) = (demand, None, None);
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        let remaining = match self.remaining {
            Some(remaining) => remaining,
            None => self.start(runtime).await?,
        };
        if remaining == 0 {
            let Some(last) = &self.last else { return Ok(false) };
            return Ok(self.input.next(runtime).await? && runtime.values(self.ties).eq(last.iter().cloned()));
        }
        self.remaining = Some(remaining - 1);
        let has_row = self.input.next(runtime).await?;
        if remaining == 1 && !self.ties.is_empty() {
            self.last = Some(runtime.values(self.ties).collect());
        }
        Ok(has_row)
    }

    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        let Some(remaining @ 2..) = self.remaining else {
            return Ok((self.remaining == Some(0) && self.last.is_none()).then_some(false));
        };
        let has_row = self.input.try_next(runtime)?;
        self.remaining = Some(remaining - usize::from(has_row.is_some()));
        Ok(has_row)
    }
}
