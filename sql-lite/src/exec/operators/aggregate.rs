//! Hash aggregation. Groups are yielded in the order of their first rows.

use super::rows::KeyTable;
use super::sort::{SortColumn, sorted_order};
use super::{Demand, Node, Operator, Rows, Runtime};
use crate::context::{Environment, Reservation};
use crate::error::{Result, SqlError};
use crate::functions::{Accumulator, Args, Body};
use crate::plan::{AggregateCall, Call, Var};
use crate::value::Datum;

/// Creates the state of an aggregate, and accounts for it in `memory`.
pub(super) fn new_accumulator(call: &Call, memory: &mut Reservation) -> Result<Box<dyn Accumulator>> {
    let Body::Aggregate(create) = call.function.body else {
        return Err(SqlError::internal(format!("{} is not an aggregate", call.function.name)));
    };
    let accumulator = create(&call.types);
    memory.grow(size_of::<Box<dyn Accumulator>>() + accumulator.size_bytes())?;
    Ok(accumulator)
}

/// Adds the arguments of one row to an aggregate, and accounts for its growth in `memory`.
pub(super) fn accumulate(
    accumulator: &mut dyn Accumulator,
    call: &Call,
    values: &[Datum],
    env: &Environment,
    memory: &mut Reservation,
) -> Result<()> {
    if call.function.is_strict && values.first().is_some_and(Datum::is_null) {
        return Ok(());
    }
    let before = accumulator.size_bytes();
    env.work.add_values(values);
    accumulator.add(Args { values, types: &call.types, env })?;
    let after = accumulator.size_bytes();
    memory.shrink(before.saturating_sub(after));
    memory.grow(after.saturating_sub(before))
}

/// The state of one aggregate for all groups.
struct Column<'p> {
    aggregate: &'p AggregateCall,
    accumulators: Vec<Box<dyn Accumulator>>,
    memory: Reservation,
    /// With `DISTINCT`, the combinations of arguments and group that have occurred.
    seen: KeyTable,
    /// With `DISTINCT` or `ORDER BY`, the rows that wait to be sorted: the arguments, the group and the sort keys.
    pending: Rows,
}

impl<'p> Column<'p> {
    fn new(aggregate: &'p AggregateCall, runtime: &Runtime<'p>) -> Self {
        let (budget, width) = (runtime.memory(), aggregate.call.args.len() + 1 + aggregate.order_by.len());
        let (seen, pending) = (KeyTable::new(budget), Rows::new(width, budget));
        Self { aggregate, accumulators: Vec::new(), memory: budget.reserve(), seen, pending }
    }

    fn add_group(&mut self) -> Result<()> {
        self.accumulators.push(new_accumulator(&self.aggregate.call, &mut self.memory)?);
        Ok(())
    }

    /// Adds the current row to a group. `values` is scratch space.
    async fn add_row(&mut self, group: usize, values: &mut Vec<Datum>, runtime: &mut Runtime<'p>) -> Result<()> {
        let AggregateCall { call, distinct, order_by, filter } = self.aggregate;
        if !runtime.holds(filter.as_ref()).await? {
            return Ok(());
        }
        runtime.eval_into(&call.args, values).await?;
        if !distinct && order_by.is_empty() {
            return accumulate(&mut *self.accumulators[group], call, values, runtime.env(), &mut self.memory);
        }
        values.push(Datum::Int(group as i64));
        if *distinct && !self.seen.insert(values)?.1 {
            return Ok(());
        }
        self.pending.push(values.drain(..).chain(order_by.iter().map(|key| runtime.get(key.var).clone())))
    }

    /// Adds the pending rows in their order. As in PostgreSQL, `DISTINCT` also sorts by the arguments.
    async fn add_pending(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let AggregateCall { call, distinct, order_by, .. } = self.aggregate;
        let arity = call.args.len();
        let mut keys: Vec<_> = (arity + 1..).zip(order_by).map(|(column, key)| SortColumn::new(column, key)).collect();
        if *distinct {
            keys.extend((0..arity).map(SortColumn::ascending));
        }
        self.seen.clear();
        for index in sorted_order(&self.pending, &keys, runtime).await {
            let row = self.pending.get(index);
            let accumulator = &mut *self.accumulators[row[arity].as_int()? as usize];
            accumulate(accumulator, call, &row[..arity], runtime.env(), &mut self.memory)?;
            runtime.tick().await;
        }
        self.pending.clear();
        Ok(())
    }
}

struct Groups<'p> {
    keys: Rows,
    columns: Vec<Column<'p>>,
}

impl Groups<'_> {
    fn add(&mut self, key: &[Datum]) -> Result<()> {
        self.keys.push(key.iter().cloned())?;
        self.columns.iter_mut().try_for_each(Column::add_group)
    }
}

pub(super) struct Aggregate<'p> {
    input: Node<'p>,
    group_by: &'p [Var],
    aggregates: &'p [(Var, AggregateCall)],
    /// `None` before the first row.
    groups: Option<Groups<'p>>,
    position: usize,
}

impl<'p> Aggregate<'p> {
    pub(super) const fn new(input: Node<'p>, group_by: &'p [Var], aggregates: &'p [(Var, AggregateCall)]) -> Self {
        Self { input, group_by, aggregates, groups: None, position: 0 }
    }

    async fn read_input(&mut self, runtime: &mut Runtime<'p>) -> Result<Groups<'p>> {
        let columns = self.aggregates.iter().map(|(_, aggregate)| Column::new(aggregate, runtime)).collect();
        let mut groups = Groups { keys: Rows::new(self.group_by.len(), runtime.memory()), columns };
        let (mut table, mut values) = (KeyTable::new(runtime.memory()), Vec::new());
        if self.group_by.is_empty() {
            groups.add(&[])?;
        }
        while self.input.next(runtime).await? {
            values.clear();
            values.extend(runtime.values(self.group_by));
            let (group, is_new) = if values.is_empty() { (0, false) } else { table.insert(&values)? };
            if is_new {
                groups.add(&values)?;
            }
            for column in &mut groups.columns {
                column.add_row(group, &mut values, runtime).await?;
            }
        }
        for column in &mut groups.columns {
            column.add_pending(runtime).await?;
        }
        Ok(groups)
    }
}

impl<'p> Operator<'p> for Aggregate<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, _: Demand) {
        (self.groups, self.position) = (None, 0);
        self.input.open(runtime, Demand::All);
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if self.groups.is_none() {
            self.groups = Some(Box::pin(self.read_input(runtime)).await?);
        }
        self.groups.take_if(|groups| self.position >= groups.keys.len());
        let Some(groups) = &self.groups else { return Ok(false) };
        runtime.load(self.group_by, groups.keys.get(self.position));
        for ((var, _), column) in self.aggregates.iter().zip(&groups.columns) {
            runtime.set(*var, column.accumulators[self.position].result(runtime.env())?);
        }
        self.position += 1;
        Ok(true)
    }
}
