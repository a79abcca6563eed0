//! Aggregation.
//!
//! An input whose groups are adjacent is aggregated one group at a time. Any other input goes to a hash table. When
//! that is full, the rows of further groups are sorted by group, and then aggregated one group at a time too. If the
//! states in the table keep growing, as those of `array_agg` do, all further rows are sorted. A *marker* in the sorter
//! then leads from a group to its states in the table, so a state is never written to disk.
//!
//! An aggregate with `DISTINCT` or `ORDER BY` has a sorter of its own, whose keys start with that of the group. Every
//! group in the table then gets a marker, so that the groups are finished in the order of those sorters.
//!
//! An ordered-set aggregate needs the number of its rows before the first one. Its sorter therefore also has records
//! with counts, which precede the rows of their group.

use flotilla_sql_functions::context::{ChargedBytes, Environment, Reservation};
use flotilla_sql_functions::functions::{Args, Body, States};
use flotilla_sql_planner::plan::{AggregateCall, Call, Expr, Plan, Var};
use flotilla_sql_types::codec::read_datum;
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::value::{ByteSink, Datum};

use super::encoder::{Encoder, decode_into};
use super::{Demand, Node, Operator, Runtime};
use crate::spill::{Allowance, ByteStrings, KeyTable, Sorted, Sorter};

/// The byte after the key of the group, in the sorter of groups and in that of an ordered-set aggregate.
const MARKER: u8 = 0;
const ROW: u8 = 1;
/// Maximum size of the table with which a `DISTINCT` aggregate drops duplicates before it sorts them, in bytes.
const SEEN_BYTES_MAX: usize = 512 << 10;
/// Maximum memory of a finished group that stays reserved for the next one, in bytes.
const KEPT_BYTES_MAX: usize = 16 << 10;
/// The mean size of the groups in a table, in bytes, from which they count [`LARGE_GROUP_FACTOR`] times. The table
/// stays in memory while such a group is completed and copied to its result, and must leave enough for that.
const LARGE_GROUP_BYTES: usize = 64 << 10;
const LARGE_GROUP_FACTOR: usize = 4;

/// Creates an empty list for the states of an aggregate.
pub(super) fn new_states(call: &Call) -> Result<Box<dyn States>> {
    match call.function.body {
        Body::Aggregate(create) => Ok(create()),
        _ => Err(SqlError::internal(format!("{} is not an aggregate", call.function.name))),
    }
}

/// Returns whether an aggregate ignores a row with the arguments `values`.
#[inline]
pub(super) fn is_ignored(call: &Call, values: &[Datum]) -> bool {
    call.function.is_strict && values.first().is_some_and(Datum::is_null)
}

/// Adds the arguments of one row to the state of `group`, and accounts for its growth in `memory`.
#[inline]
pub(super) fn accumulate(
    states: &mut dyn States,
    group: usize,
    call: &Call,
    values: &[Datum],
    env: &Environment,
    memory: &mut Reservation,
) -> Result<()> {
    if is_ignored(call, values) {
        return Ok(());
    }
    // One row can pass a large value to hundreds of aggregates.
    env.add_work(values.iter().map(Datum::work_steps).sum())?;
    states.add(group, Args { values, types: &call.types, env }, memory)
}

const fn is_ordered(aggregate: &AggregateCall) -> bool {
    aggregate.distinct || !aggregate.order_by.is_empty()
}

/// Replaces `values` with the first `count` of `bytes`, and removes those.
fn read_values(bytes: &mut &[u8], count: usize, values: &mut Vec<Datum>, env: &Environment) -> Result<()> {
    values.clear();
    (0..count).try_for_each(|_| read_datum(bytes, env).map(|value| values.push(value)))
}

/// One aggregate of the operator.
struct Column<'p> {
    var: Var,
    aggregate: &'p AggregateCall,
    states: Box<dyn States>,
    /// Set for `DISTINCT` and `ORDER BY`.
    ordered: Option<Box<OrderedArguments>>,
}

impl Column<'_> {
    /// Takes the arguments of the current row, which are `None` if the filter rejects it. `key` is that of its group.
    #[inline]
    fn add(
        &mut self,
        values: Option<&[Datum]>,
        key: &[u8],
        target: &mut Target<'_>,
        memory: &mut Reservation,
        runtime: &Runtime<'_>,
    ) -> Result<()> {
        let (aggregate, call) = (self.aggregate, &self.aggregate.call);
        match (values.filter(|values| !is_ignored(call, values)), &mut self.ordered, target) {
            (Some(values), None, Target::Group(group)) => {
                accumulate(&mut *self.states, *group, call, values, runtime.current_env(), memory)
            }
            (Some(values), Some(ordered), _) => ordered.push(aggregate, key, values, runtime),
            (values, None, Target::Record(encoder)) => {
                encoder.add_value(&values.is_some().into())?;
                values.unwrap_or_default().iter().try_for_each(|value| encoder.add_value(value))
            }
            (None, ..) => Ok(()),
        }
    }
}

/// The arguments of an aggregate, by their group and then in the order in which they are to be added.
struct OrderedArguments {
    sorter: Sorter,
    /// The records of `sorter`, once the input of the groups has ended.
    sorted: Option<Sorted>,
    /// With `DISTINCT`, the first keys. If there are few distinct ones, this keeps most rows from being sorted.
    seen: KeyTable,
    is_seen_full: bool,
    allowance: Allowance,
    encoder: Encoder,
    /// For an ordered-set aggregate, the key of the last row's group, and its rows that no record counts yet.
    counted_group: ChargedBytes,
    uncounted_rows: i64,
}

impl OrderedArguments {
    fn new(runtime: &Runtime<'_>) -> Self {
        let (env, encoder) = (runtime.env(), Encoder::new(runtime));
        let (sorter, seen) = (Sorter::new(env), KeyTable::new(env.spill.hash_seed()));
        let (allowance, counted_group) = (Allowance::new(env), ChargedBytes::new(runtime.memory()));
        Self { sorter, sorted: None, seen, is_seen_full: false, allowance, encoder, counted_group, uncounted_rows: 0 }
    }

    /// Adds a record that counts the latest rows, which all belong to one group.
    fn push_count(&mut self) -> Result<()> {
        if self.uncounted_rows == 0 {
            return Ok(());
        }
        self.encoder.clear();
        self.encoder.key.put(&self.counted_group)?;
        self.encoder.key.put(&[MARKER])?;
        self.encoder.add_value(&Datum::Int(std::mem::take(&mut self.uncounted_rows)))?;
        self.sorter.push(&self.encoder.key, &self.encoder.value)
    }

    /// Adds the arguments `values` of the current row. As in PostgreSQL, `DISTINCT` also sorts by the arguments.
    fn push(&mut self, aggregate: &AggregateCall, group: &[u8], values: &[Datum], runtime: &Runtime<'_>) -> Result<()> {
        let is_ordered_set = aggregate.call.function.is_ordered_set;
        if is_ordered_set {
            if values.last().is_some_and(Datum::is_null) {
                return Ok(());
            }
            if *self.counted_group != *group {
                self.push_count()?;
                self.counted_group.set(group)?;
            }
            self.uncounted_rows += 1;
        }
        let encoder = &mut self.encoder;
        encoder.clear();
        encoder.key.put(group)?;
        encoder.key.put(is_ordered_set.then_some(ROW).as_slice())?;
        encoder.add_sort_keys(&aggregate.order_by, runtime)?;
        if aggregate.distinct {
            values.iter().try_for_each(|value| encoder.add_key(value))?;
            let key = &encoder.key;
            let is_new = if self.is_seen_full {
                self.seen.get(key).is_none()
            } else {
                self.seen.insert(key, &mut self.allowance.memory)?.1
            };
            if !is_new {
                return Ok(());
            }
            if !self.is_seen_full {
                let bytes = self.seen.size_bytes();
                self.allowance.memory.resize(bytes)?;
                self.is_seen_full = bytes > SEEN_BYTES_MAX || self.allowance.is_full(bytes);
            }
        }
        // A count only needs to know that its argument is not NULL.
        let is_counted = aggregate.distinct && aggregate.call.function.name == "count";
        values.iter().try_for_each(|value| encoder.add_value(if is_counted { &Datum::Int(0) } else { value }))?;
        self.sorter.push(&encoder.key, &encoder.value)
    }

    async fn sort(&mut self, env: &Environment) -> Result<()> {
        self.push_count()?;
        self.seen.clear();
        self.allowance.reset();
        self.is_seen_full = false;
        self.sorted = None;
        self.sorted = Some(std::mem::replace(&mut self.sorter, Sorter::new(env)).finish().await?);
        Ok(())
    }
}

/// The aggregates, and their states.
struct Aggregates<'p> {
    columns: Vec<Column<'p>>,
    /// Whether all arguments and filters can be evaluated without waiting.
    is_immediate: bool,
    /// Whether an aggregate sorts its arguments.
    has_ordered: bool,
    /// The memory of the states.
    memory: Reservation,
    /// The arguments of the aggregate that was last evaluated.
    values: Vec<Datum>,
}

impl<'p> Aggregates<'p> {
    /// Gives `group` states without rows. It must be an existing group, or the one after the last.
    fn start_group(&mut self, group: usize) -> Result<()> {
        let before = self.memory.bytes();
        for column in &mut self.columns {
            column.states.start(group, &mut self.memory)?;
        }
        let after = self.memory.bytes();
        if before > after + KEPT_BYTES_MAX { self.memory.resize_exactly(after) } else { Ok(()) }
    }

    fn clear_groups(&mut self) {
        self.columns.iter_mut().for_each(|column| column.states.clear());
        self.memory.clear();
    }

    /// Passes the current row, whose group has the key `key`, to each aggregate. `target` takes the arguments of those
    /// that do not sort them.
    async fn add_row(&mut self, key: &[u8], mut target: Target<'_>, runtime: &mut Runtime<'p>) -> Result<()> {
        if self.is_immediate {
            self.add_row_now(key, target, runtime)?;
        } else {
            for column in &mut self.columns {
                let aggregate = column.aggregate;
                let passes = runtime.holds(aggregate.filter.as_ref()).await?;
                if passes {
                    runtime.eval_into(&aggregate.call.args, &mut self.values).await?;
                }
                column.add(passes.then_some(&self.values[..]), key, &mut target, &mut self.memory, runtime)?;
            }
        }
        if self.has_ordered {
            for column in &mut self.columns {
                if let Some(ordered) = &mut column.ordered {
                    ordered.sorter.flush().await?;
                }
            }
        }
        Ok(())
    }

    /// Like [`Self::add_row`] for immediate aggregates, but does not flush their sorters.
    fn add_row_now(&mut self, key: &[u8], mut target: Target<'_>, runtime: &Runtime<'p>) -> Result<()> {
        for column in &mut self.columns {
            let AggregateCall { call, filter, .. } = column.aggregate;
            let passes = runtime.holds_now(filter.as_ref())?;
            let values = if passes { Some(runtime.borrow_now(&call.args, &mut self.values)?) } else { None };
            column.add(values, key, &mut target, &mut self.memory, runtime)?;
        }
        Ok(())
    }

    /// Adds the arguments that [`Target::Record`] has encoded to `group`.
    fn add_record(&mut self, group: usize, mut bytes: &[u8], env: &Environment) -> Result<()> {
        for column in &mut self.columns {
            if column.ordered.is_none() && read_datum(&mut bytes, env)?.is_true() {
                let call = &column.aggregate.call;
                read_values(&mut bytes, call.args.len(), &mut self.values, env)?;
                accumulate(&mut *column.states, group, call, &self.values, env, &mut self.memory)?;
            }
        }
        Ok(())
    }

    /// Ends the input of the aggregates that sort their arguments.
    async fn sort_arguments(&mut self, env: &Environment) -> Result<()> {
        for column in &mut self.columns {
            if let Some(ordered) = &mut column.ordered {
                Box::pin(ordered.sort(env)).await?;
            }
        }
        Ok(())
    }

    /// Adds the sorted arguments of `group`, which has the key `group_key`.
    async fn add_sorted(&mut self, group: usize, group_key: &[u8], env: &Environment) -> Result<()> {
        for column in &mut self.columns {
            let AggregateCall { call, distinct, .. } = column.aggregate;
            if let Some(OrderedArguments { sorted: Some(sorted), encoder, .. }) = column.ordered.as_deref_mut() {
                let previous = &mut encoder.key;
                previous.clear();
                while let Some((key, mut bytes)) = sorted.peek()
                    && key.starts_with(group_key)
                {
                    if call.function.is_ordered_set && key.get(group_key.len()) == Some(&MARKER) {
                        column.states.get(group).expect_rows(read_datum(&mut bytes, env)?.as_int()?.cast_unsigned());
                    } else if !distinct || *key != **previous {
                        previous.set(key)?;
                        read_values(&mut bytes, call.args.len(), &mut self.values, env)?;
                        accumulate(&mut *column.states, group, call, &self.values, env, &mut self.memory)?;
                    }
                    sorted.advance().await?;
                }
            }
        }
        Ok(())
    }

    /// Writes the results of `group` to the slots. Its states must not be used afterwards.
    fn write_results(&mut self, group: usize, runtime: &mut Runtime<'p>) -> Result<()> {
        for column in &mut self.columns {
            let result = column.states.get(group).result(runtime.current_env())?;
            // A large state is freed before its result is charged, so that the budget need not hold both.
            if column.states.get(group).size_bytes() > KEPT_BYTES_MAX {
                column.states.start(group, &mut self.memory)?;
                self.memory.resize_exactly(self.memory.bytes())?;
            }
            runtime.set(column.var, result)?;
        }
        Ok(())
    }
}

/// Where the arguments of a row go.
enum Target<'a> {
    /// To the states of the group with this number.
    Group(usize),
    /// To the value of a record, each after a Boolean that says whether they are present.
    Record(&'a mut Encoder),
}

/// The groups in the hash table. Their numbers are also those of their states.
struct Table {
    keys: KeyTable,
    /// The values of the grouping columns in the first row of each group. Equal keys can have different ones.
    values: ByteStrings,
    allowance: Allowance,
}

/// The progress through an input whose groups are adjacent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Start,
    /// The rows so far have been added to the group whose grouping columns are in `Aggregate::key`.
    InGroup,
    /// The first row of the next group is in the slots, apart from its grouping columns, which are in `Aggregate::key`.
    BeforeGroup,
    End,
}

/// The groups of an input that has been read.
struct Groups {
    /// `None` once its groups have been yielded.
    table: Option<Table>,
    /// Whether the groups of the table are reached through markers. Otherwise they come first.
    has_markers: bool,
    /// The number of the next group of the table.
    position: usize,
    /// The value of a row starts with the grouping columns, and that of a marker is the number of the group.
    sorted: Option<Sorted>,
    /// The key of the current group.
    key: ChargedBytes,
}

pub(super) struct Aggregate<'p> {
    input: Node<'p>,
    group_by: &'p [Var],
    aggregates: Aggregates<'p>,
    is_grouped: bool,
    /// These two are only used with `is_grouped`.
    phase: Phase,
    key: Vec<Datum>,
    /// Without `is_grouped`: `None` before the first row and after the last.
    groups: Option<Box<Groups>>,
}

impl<'p> Aggregate<'p> {
    pub(super) fn new(
        input: &'p Plan,
        group_by: &'p [Var],
        calls: &'p [(Var, AggregateCall)],
        runtime: &Runtime<'p>,
    ) -> Result<Self> {
        let mut columns = Vec::with_capacity(calls.len());
        for (var, aggregate) in calls {
            columns.push(Column { var: *var, aggregate, states: new_states(&aggregate.call)?, ordered: None });
        }
        let is_immediate = calls.iter().all(|(_, it)| it.call.args.iter().chain(&it.filter).all(Expr::is_immediate));
        let (has_ordered, memory) = (calls.iter().any(|(_, it)| is_ordered(it)), runtime.memory().reserve());
        Ok(Self {
            input: Node::new(input, runtime)?,
            group_by,
            aggregates: Aggregates { columns, is_immediate, has_ordered, memory, values: Vec::new() },
            is_grouped: input.is_grouped_by(group_by),
            phase: Phase::Start,
            key: Vec::new(),
            groups: None,
        })
    }

    /// Returns whether the groups of the input are adjacent, so that it is only read as far as the rows are pulled.
    pub(super) const fn is_grouped(&self) -> bool {
        self.is_grouped
    }

    /// Aggregates the next group of an input whose groups are adjacent. Only the states of group 0 are used.
    async fn next_adjacent(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        let mut has_row = self.phase == Phase::BeforeGroup || self.input.next(runtime).await?;
        match self.phase {
            Phase::Start if has_row || self.group_by.is_empty() => {
                self.key.clear();
                self.key.extend(runtime.values(self.group_by));
                self.start_adjacent(runtime)?;
            }
            Phase::Start | Phase::End => return Ok(false),
            Phase::BeforeGroup => self.start_adjacent(runtime)?,
            Phase::InGroup => {}
        }
        while has_row && self.is_in_group(runtime) {
            self.aggregates.add_row(&[], Target::Group(0), runtime).await?;
            has_row = self.input.next(runtime).await?;
        }
        self.aggregates.sort_arguments(runtime.env()).await?;
        self.aggregates.add_sorted(0, &[], &runtime.current_env().clone()).await?;
        self.finish_adjacent(has_row, runtime).map(|()| true)
    }

    /// Like [`Self::next_adjacent`], but returns `None` where that would have to wait.
    fn try_next_adjacent(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        match self.phase {
            Phase::End => return Ok(Some(false)),
            Phase::BeforeGroup if self.aggregates.is_immediate && !self.aggregates.has_ordered => {}
            _ => return Ok(None),
        }
        self.start_adjacent(runtime)?;
        loop {
            self.aggregates.add_row_now(&[], Target::Group(0), runtime)?;
            let Some(has_row) = self.input.try_next(runtime)? else { return Ok(None) };
            if !has_row || !self.is_in_group(runtime) {
                return self.finish_adjacent(has_row, runtime).map(|()| Some(true));
            }
        }
    }

    fn start_adjacent(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        self.phase = Phase::InGroup;
        runtime.load(self.group_by, &self.key);
        self.aggregates.start_group(0)
    }

    /// Returns whether the row in the slots belongs to the current group.
    fn is_in_group(&self, runtime: &Runtime<'p>) -> bool {
        runtime.env().work.add_values(&self.key);
        self.group_by.iter().zip(&self.key).all(|(var, key)| runtime.get(*var) == key)
    }

    /// Writes the current group to the slots. `has_row` says whether they have the first row of another one.
    fn finish_adjacent(&mut self, has_row: bool, runtime: &mut Runtime<'p>) -> Result<()> {
        self.aggregates.write_results(0, runtime)?;
        // All next values are read before a slot is written, because a variable can be listed twice.
        let width = self.key.len();
        self.key.extend(runtime.values(self.group_by));
        runtime.load(self.group_by, &self.key[..width]);
        self.key.drain(..width);
        self.phase = if has_row { Phase::BeforeGroup } else { Phase::End };
        if !has_row {
            self.release();
        }
        Ok(())
    }

    async fn read_groups(&mut self, runtime: &mut Runtime<'p>) -> Result<Box<Groups>> {
        let env = &runtime.current_env().clone();
        let mut table = Table {
            keys: KeyTable::new(env.spill.hash_seed()),
            values: ByteStrings::default(),
            allowance: Allowance::new(env),
        };
        let (mut overflow, mut encoder, mut key) =
            (Sorter::new(env), Encoder::new(runtime), ChargedBytes::new(runtime.memory()));
        // A full table takes no further groups, and a closed one no further rows.
        let (mut is_full, mut is_closed, mut checked_bytes) = (false, false, 0);
        while self.input.next(runtime).await? {
            encoder.start(self.group_by, runtime)?;
            let found = match (is_closed, is_full) {
                (true, _) => None,
                (false, true) => table.keys.get(&encoder.key).map(|group| (group, false)),
                (false, false) => Some(table.keys.insert(&encoder.key, &mut table.allowance.memory)?),
            };
            let Some((group, is_new)) = found else {
                encoder.add_values(self.group_by, runtime)?;
                // Only the aggregates that sort their arguments use the key.
                if self.aggregates.has_ordered {
                    key.set(&encoder.key)?;
                }
                self.aggregates.add_row(&key, Target::Record(&mut encoder), runtime).await?;
                encoder.key.put(&[ROW])?;
                overflow.push(&encoder.key, &encoder.value)?;
                overflow.flush().await?;
                continue;
            };
            if is_new {
                encoder.add_values(self.group_by, runtime)?;
                table.values.push(&encoder.value, &mut table.allowance.memory)?;
                self.aggregates.start_group(group)?;
            }
            self.aggregates.add_row(&encoder.key, Target::Group(group), runtime).await?;
            let state_bytes = self.aggregates.memory.bytes();
            if is_new || state_bytes > checked_bytes + checked_bytes / 8 + (1 << 10) {
                let key_bytes = table.keys.size_bytes() + table.values.size_bytes();
                table.allowance.memory.resize(key_bytes)?;
                checked_bytes = state_bytes;
                let factor = if state_bytes > table.keys.len() * LARGE_GROUP_BYTES { LARGE_GROUP_FACTOR } else { 1 };
                if table.allowance.is_full(key_bytes + factor * state_bytes) {
                    (is_full, is_closed) = (true, !is_new);
                }
            }
        }

        let has_markers = is_closed || self.aggregates.has_ordered;
        let marker_count = if has_markers { table.keys.len() } else { 0 };
        for group in 0..marker_count {
            encoder.clear();
            encoder.key.put(table.keys.key(group))?;
            encoder.key.put(&[MARKER])?;
            encoder.add_value(&Datum::Int(group as i64))?;
            overflow.push(&encoder.key, &encoder.value)?;
            overflow.flush().await?;
        }
        drop(encoder);
        table.keys.clear();
        table.allowance.memory.resize_exactly(table.values.size_bytes())?;
        let sorted = if overflow.is_empty() { None } else { Some(overflow.finish().await?) };
        self.aggregates.sort_arguments(env).await?;
        Ok(Box::new(Groups { table: Some(table), has_markers, position: 0, sorted, key }))
    }

    /// Aggregates the next group in the sorter.
    async fn next_sorted(&mut self, groups: &mut Groups, runtime: &mut Runtime<'p>) -> Result<bool> {
        let (Some(sorted), group_key) = (&mut groups.sorted, &mut groups.key) else { return Ok(false) };
        let Some((key, mut bytes)) = sorted.peek() else { return Ok(false) };
        let (aggregates, env) = (&mut self.aggregates, &runtime.current_env().clone());
        group_key.set(&key[..key.len() - 1])?;
        // The results of the last group may be large, and would stay in memory beside those of this one.
        for column in &aggregates.columns {
            runtime.put(column.var, Datum::Null);
        }
        // All groups that are not in the table reuse the first number after those of the table.
        let mut group = groups.table.as_ref().map_or(0, |table| table.values.len());
        if let Some(table) = groups.table.as_ref().filter(|_| key.last() == Some(&MARKER)) {
            group = read_datum(&mut bytes, env)?.as_int()? as usize;
            decode_into(table.values.get(group), self.group_by, runtime)?;
            sorted.advance().await?;
        } else {
            aggregates.start_group(group)?;
            decode_into(bytes, self.group_by, runtime)?;
        }
        while let Some((key, mut bytes)) = sorted.peek()
            && key.starts_with(group_key)
        {
            self.group_by.iter().try_for_each(|_| read_datum(&mut bytes, env).map(drop))?;
            aggregates.add_record(group, bytes, env)?;
            sorted.advance().await?;
        }
        if aggregates.has_ordered {
            aggregates.add_sorted(group, group_key, env).await?;
        }
        aggregates.write_results(group, runtime)?;
        // The states of a group in the table would otherwise keep what they have gained until the end.
        if groups.has_markers {
            aggregates.start_group(group)?;
        }
        Ok(true)
    }

    /// Frees the memory and the disk space of the aggregates.
    fn release(&mut self) {
        self.groups = None;
        self.aggregates.clear_groups();
        self.aggregates.columns.iter_mut().for_each(|column| column.ordered = None);
    }
}

impl<'p> Operator<'p> for Aggregate<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.release();
        self.phase = Phase::Start;
        for column in &mut self.aggregates.columns {
            column.ordered = is_ordered(column.aggregate).then(|| Box::new(OrderedArguments::new(runtime)));
        }
        let is_streamed = self.is_grouped && !self.group_by.is_empty();
        // A group ends with the first row of the next one.
        let rows = demand.rows().filter(|_| is_streamed).map(|groups| groups.saturating_mul(2));
        self.input.open(runtime, rows.map_or(Demand::All, Demand::About));
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if self.is_grouped {
            return self.next_adjacent(runtime).await;
        }
        if self.groups.is_none() {
            self.groups = Some(Box::pin(self.read_groups(runtime)).await?);
        }
        if let Some(has_row) = self.try_next(runtime)? {
            return Ok(has_row);
        }
        let Some(mut groups) = self.groups.take() else { return Ok(false) };
        let has_row = self.next_sorted(&mut groups, runtime).await?;
        self.groups = Some(groups);
        if !has_row {
            self.release();
        }
        Ok(has_row)
    }

    /// Yields the next adjacent group, or the next group of a table without markers.
    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        if self.is_grouped {
            return self.try_next_adjacent(runtime);
        }
        let Some(groups) = self.groups.as_mut().filter(|groups| !groups.has_markers) else { return Ok(None) };
        let position = groups.position;
        if groups.table.take_if(|table| position == table.values.len()).is_some() {
            self.aggregates.clear_groups();
        }
        let Some(table) = &groups.table else { return Ok(None) };
        decode_into(table.values.get(position), self.group_by, runtime)?;
        self.aggregates.write_results(position, runtime)?;
        groups.position += 1;
        Ok(Some(true))
    }
}
