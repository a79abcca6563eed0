//! Runs a program on the rows of a local scan, with the evaluator and the aggregates that the operators use.
//!
//! A request has no state beyond its response. It can end after any row, and its output is then complete for the rows
//! up to that one: their results, the states of their groups, or the first of them in the sort order.

use flotilla_kv::LocalScan;
use flotilla_sql_functions::context::{ChargedBytes, Environment, LARGE_BYTES, Reservation};
use flotilla_sql_functions::functions::States;
use flotilla_sql_planner::plan::{InLists, Inputs, SortKey, Var};
use flotilla_sql_types::codec::{write_row, write_sort_key};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::{ByteSink, Datum, Limited};
use flotilla_types::{RangeError, RangeReply, RowPacker};

use super::super::aggregate::{accumulate, new_states};
use super::super::runtime::borrow_or_evaluate;
use super::program::{Columns, PartialAggregate, Program, Sink, Step};
use crate::spill::KeyTable;

/// A request is declined if the node's spare memory does not allow chunks of this size, in bytes.
const CHUNK_BYTES_MIN: usize = 16 << 10;
/// Maximum size of an output, which must fit in a message, in bytes. Only a single large row comes close to it.
/// The limit applies to the key of a row too.
const OUTPUT_BYTES_MAX: usize = 10 << 20;
/// The work of one row, apart from its expressions.
const ROW_STEPS: usize = 512;
/// The memory of groups may be this many times the limit on the output, in which they are much smaller.
const GROUP_MEMORY_FACTOR: usize = 3;
/// The memory of a row of a top-n sort without its contents, in bytes.
const TOP_ROW_BYTES: usize = 96;

/// Runs the program of `scan`, and returns the response. After an error of the outer result, the caller must decline
/// the request.
pub async fn run_program(mut scan: LocalScan, env: &Environment) -> Result<Result<RangeReply, RangeError>> {
    let chunk_bytes = env.statement_memory.spare_bytes() / 16;
    if chunk_bytes < CHUNK_BYTES_MIN {
        return Err(error!(OUT_OF_MEMORY, "the node has no spare memory for a program"));
    }
    let (rows_max, bytes_max) = scan.output_limits();
    let bytes_max = chunk_bytes.min(bytes_max as usize).max(1);
    // This covers the chunk that is being read, and the output that will be built from the one before.
    let mut memory = env.statement_memory.reserve_bytes(2 * bytes_max)?;
    let program = Program::decode(scan.program(), &mut memory)?;
    // The budget only tracks the large values in the slots.
    memory.grow(program.slots * LARGE_BYTES)?;
    let mut worker = Worker::new(&program, env)?;
    let (mut growth, mut rows_read) = (None, 0);
    loop {
        let rows = match scan.next(bytes_max as u64).await {
            Ok(Some(rows)) => rows,
            Ok(None) => break,
            Err(error) => return Ok(Err(error)),
        };
        let _rows_memory = env.statement_memory.reserve_bytes(rows.size_bytes())?;
        env.check_canceled()?;
        // A chunk for whose output there is no room would be read again by the next request.
        let before = worker.size_bytes();
        let reads_ahead = rows_max == 0 && growth.is_some_and(|growth: usize| before + 2 * growth < bytes_max);
        if reads_ahead {
            scan.read_ahead(bytes_max as u64);
        }
        let mut offset = 0;
        while let Some((key, value)) = rows.next_row(&mut offset) {
            let has_passed = worker.add(key, value)?;
            rows_read += 1;
            let mut is_last = worker.is_full(rows_max, bytes_max);
            if env.work.is_due() {
                env.work.yield_if_due().await;
                is_last |= scan.is_due();
            }
            // This entry tells the merge how far the region has been read. It could otherwise yield nothing until every
            // region had a row that passes.
            if !has_passed && (is_last || offset == rows.size_bytes()) && matches!(program.sink, Sink::Entries) {
                worker.write_entry(key, value)?;
            }
            if is_last {
                // After a whole chunk, the scan knows better where the next row is, or that there is none.
                let last_key = (offset < rows.size_bytes()).then_some(key);
                return Ok(Ok(scan.finish(worker.finish()?, rows_read, last_key)));
            }
        }
        let added = *growth.insert(worker.size_bytes().saturating_sub(before));
        if !reads_ahead && worker.size_bytes() + added > bytes_max {
            break;
        }
    }
    Ok(Ok(scan.finish(worker.finish()?, rows_read, None)))
}

struct Worker<'a> {
    program: &'a Program,
    env: &'a Environment,
    slots: Vec<Datum>,
    in_lists: InLists,
    /// The number of rows that have passed each step.
    passed: Vec<u64>,
    output: ChargedBytes,
    output_rows: u64,
    entries: RowPacker,
    /// Numbers the groups. `group_values` has the keys of each in turn, and `states` a list for each aggregate.
    groups: KeyTable,
    group_values: Vec<Datum>,
    states: Vec<Box<dyn States>>,
    /// The sort keys and the output of the rows that may be among the first.
    top: Vec<(Vec<u8>, Vec<u8>)>,
    /// Whether `top` begins with as many sorted rows as are wanted, the last of which other rows have to beat.
    has_cutoff: bool,
    /// The memory of `entries`, the groups or `top`.
    memory: Reservation,
    key: ChargedBytes,
    arguments: Vec<Datum>,
}

impl<'a> Worker<'a> {
    fn new(program: &'a Program, env: &'a Environment) -> Result<Self> {
        let mut worker = Self {
            program,
            env,
            slots: vec![Datum::Null; program.slots],
            in_lists: InLists::default(),
            passed: vec![0; program.steps.len()],
            output: ChargedBytes::new(&env.statement_memory),
            output_rows: 0,
            entries: RowPacker::default(),
            groups: KeyTable::new(env.spill.hash_seed()),
            group_values: Vec::new(),
            states: Vec::new(),
            top: Vec::new(),
            has_cutoff: false,
            memory: env.statement_memory.reserve(),
            key: ChargedBytes::new(&env.statement_memory),
            arguments: Vec::new(),
        };
        if let Sink::Groups { group_by, aggregates } = &program.sink {
            worker.states = aggregates.iter().map(|aggregate| new_states(&aggregate.call)).collect::<Result<_>>()?;
            if group_by.is_empty() {
                worker.group(group_by)?;
            }
        }
        Ok(worker)
    }

    /// Estimates the size of the output so far, in bytes.
    fn size_bytes(&self) -> usize {
        match &self.program.sink {
            // A single group does not grow with its rows.
            Sink::Groups { group_by, .. } if group_by.is_empty() => 0,
            Sink::Groups { .. } => self.memory.bytes() / GROUP_MEMORY_FACTOR,
            Sink::Rows => self.output.len(),
            Sink::Top { .. } | Sink::Entries => self.memory.bytes(),
        }
    }

    fn is_full(&self, rows_max: u64, bytes_max: usize) -> bool {
        self.size_bytes() >= bytes_max || (rows_max > 0 && self.output_rows >= rows_max)
    }

    #[inline]
    fn inputs(&self) -> Inputs<'_> {
        Inputs { slots: &self.slots, parameters: &[], env: self.env, in_lists: Some(&self.in_lists) }
    }

    #[inline]
    fn decode(&mut self, Columns { vars, decoder }: &Columns, key: &[u8], value: &[u8]) -> Result<()> {
        if vars.is_empty() {
            return Ok(());
        }
        decoder.decode_into(key, value, &self.env.statement_memory, &mut self.slots, |column| vars[column].0)?;
        vars.iter().try_for_each(|var| self.env.statement_memory.track(&self.slots[var.0]))
    }

    /// Passes one stored row through the program. Returns whether it has passed all steps.
    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<bool> {
        let Program { columns: [early, late], steps, sink, .. } = self.program;
        self.env.work.add(ROW_STEPS + value.len());
        self.decode(if steps.is_empty() { late } else { early }, key, value)?;
        for (number, step) in steps.iter().enumerate() {
            match step {
                Step::Filter(predicate) => {
                    if !predicate.holds_now(self.inputs())? {
                        return Ok(false);
                    }
                }
                Step::Compute(exprs) => {
                    for (var, expr) in exprs {
                        self.slots[var.0] = expr.evaluate_now(self.inputs())?;
                    }
                }
            }
            self.passed[number] += 1;
            if number == 0 {
                self.decode(late, key, value)?;
            }
        }
        match sink {
            Sink::Rows => self.write_row()?,
            Sink::Groups { group_by, aggregates } => self.aggregate(group_by, aggregates)?,
            Sink::Top { keys, count } => self.sort(keys, *count)?,
            Sink::Entries => {
                self.output_rows += 1;
                self.write_entry(key, value)?;
            }
        }
        Ok(true)
    }

    fn write_entry(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.memory.grow(size_of::<u64>() + key.len() + value.len())?;
        self.entries.push(key, value);
        Ok(())
    }

    fn write_row(&mut self) -> Result<()> {
        self.output_rows += 1;
        self.encode_row()
    }

    fn encode_row(&mut self) -> Result<()> {
        let values = self.program.output.iter().map(|var| &self.slots[var.0]);
        write_row(values, &mut Limited::new(&mut self.output, check_output_size))
    }

    /// Replaces `key` by that of the current row.
    fn encode_key(&mut self, keys: impl Iterator<Item = (Var, bool, bool)>) -> Result<()> {
        self.key.clear();
        let mut out = Limited::new(&mut self.key, check_output_size);
        for (var, descending, nulls_first) in keys {
            write_sort_key(&self.slots[var.0], descending, nulls_first, &mut out)?;
        }
        self.env.work.add(self.key.len());
        Ok(())
    }

    /// Returns the number of the current row's group, which is created if it is new.
    fn group(&mut self, group_by: &[Var]) -> Result<usize> {
        self.encode_key(group_by.iter().map(|var| (*var, false, false)))?;
        let (number, is_new) = self.groups.insert(&self.key, &mut self.memory)?;
        if is_new {
            self.group_values.extend(group_by.iter().map(|var| self.slots[var.0].clone()));
            let values = &self.group_values[number * group_by.len()..];
            self.memory.grow(size_of::<Datum>() + values.iter().map(Datum::size_bytes).sum::<usize>())?;
            for states in &mut self.states {
                states.start(number, &mut self.memory)?;
            }
        }
        Ok(number)
    }

    fn aggregate(&mut self, group_by: &[Var], aggregates: &[PartialAggregate]) -> Result<()> {
        let group = if group_by.is_empty() { 0 } else { self.group(group_by)? };
        let inputs = Inputs { slots: &self.slots, parameters: &[], env: self.env, in_lists: Some(&self.in_lists) };
        for (aggregate, states) in aggregates.iter().zip(&mut self.states) {
            if let Some(filter) = &aggregate.filter
                && !filter.holds_now(inputs)?
            {
                continue;
            }
            let arguments = borrow_or_evaluate(&aggregate.call.args, inputs, &mut self.arguments)?;
            accumulate(&mut **states, group, &aggregate.call, arguments, self.env, &mut self.memory)?;
        }
        Ok(())
    }

    /// Keeps the current row if it may be among the first `count`. Of equal rows the earlier wins, as in a stable sort.
    fn sort(&mut self, keys: &[SortKey], count: usize) -> Result<()> {
        self.encode_key(keys.iter().map(|key| (key.var, key.descending, key.nulls_first)))?;
        if self.has_cutoff && *self.key >= *self.top[count - 1].0 {
            return Ok(());
        }
        self.encode_row()?;
        self.memory.grow(TOP_ROW_BYTES + self.key.len() + self.output.len())?;
        self.top.push((self.key.to_vec(), self.output.to_vec()));
        self.output.clear();
        if self.top.len() >= 2 * count {
            self.truncate_top(count);
        }
        Ok(())
    }

    fn truncate_top(&mut self, count: usize) {
        self.top.sort_by(|(a, _), (b, _)| a.cmp(b));
        for (key, row) in self.top.drain(count.min(self.top.len())..) {
            self.memory.shrink(TOP_ROW_BYTES + key.len() + row.len());
        }
        self.has_cutoff = self.top.len() == count;
    }

    /// Returns the output: its rows, the number of rows that have passed each step, and the number of its rows.
    /// That of [`Sink::Entries`] has no such numbers.
    fn finish(mut self) -> Result<Vec<u8>> {
        match &self.program.sink {
            Sink::Rows => {}
            Sink::Entries => {
                let output = Vec::from(self.entries.finish().into_bytes());
                return check_output_size(output.len()).map(|()| output);
            }
            Sink::Groups { group_by, aggregates } => {
                let mut values = std::mem::take(&mut self.group_values).into_iter();
                for group in 0..self.groups.len() {
                    group_by.iter().zip(&mut values).for_each(|(var, value)| self.slots[var.0] = value);
                    for (aggregate, states) in aggregates.iter().zip(&mut self.states) {
                        self.slots[aggregate.var.0] = states.get(group).result(self.env)?;
                    }
                    self.write_row()?;
                    check_output_size(self.output.len())?;
                }
            }
            Sink::Top { count, .. } => {
                self.truncate_top(*count);
                self.output_rows = self.top.len() as u64;
                self.top.iter().try_for_each(|(_, row)| self.output.put(row))?;
            }
        }
        self.passed.iter().chain([&self.output_rows]).try_for_each(|count| self.output.put(&count.to_le_bytes()))?;
        check_output_size(self.output.len()).map(|()| self.output.into_vec())
    }
}

fn check_output_size(bytes: usize) -> Result<()> {
    if bytes > OUTPUT_BYTES_MAX {
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "the output of a program exceeds {OUTPUT_BYTES_MAX} bytes"));
    }
    Ok(())
}
