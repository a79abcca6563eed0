//! `DISTINCT` and `DISTINCT ON`, which keep the first row for each key, in the order of the input.
//!
//! A row whose key is new to the hash table is yielded at once. When the table is full, the rows that it does not have
//! are deferred: they are sorted by key, which finds the first of each, and those are sorted by their input position.

use flotilla_sql_functions::context::{Environment, Reservation};
use flotilla_sql_planner::plan::{Plan, Var};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::ByteSink;

use super::encoder::Encoder;
use super::sort::try_load_next;
use super::{Demand, Node, Operator, Runtime};
use crate::spill::{Allowance, KeyTable, Sorted, Sorter};

/// The size of the input position with which the value of a deferred row starts.
const POSITION_BYTES: usize = size_of::<u64>();

/// A plan node as the input of [`Distinct`], which a set operation also uses on top of its own operator.
pub(super) struct Input<'p>(Node<'p>);

impl<'p> Operator<'p> for Input<'p> {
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

pub(super) struct Distinct<'p, I> {
    input: I,
    on: &'p [Var],
    /// The variables that are saved with a deferred row, and their memory.
    vars: Vec<Var>,
    _memory: Reservation,
    /// Whether the input has equal keys next to each other, so that `seen` only needs the last one.
    is_grouped: bool,
    encoder: Encoder,
    seen: KeyTable,
    allowance: Allowance,
    /// Set once `seen` is full.
    deferred: Option<Box<Sorter>>,
    has_input_ended: bool,
    /// The deferred rows that are to be yielded.
    sorted: Option<Box<Sorted>>,
    /// With `is_grouped`, the key of the last row.
    previous: Option<Vec<u8>>,
}

impl<'p> Distinct<'p, Input<'p>> {
    pub(super) fn of_plan(plan: &'p Plan, input: &'p Plan, on: &'p [Var], runtime: &Runtime<'p>) -> Result<Self> {
        let distinct = Self::new(Input(Node::new(input, runtime)?), on, runtime.live_vars(plan), runtime)?;
        Ok(Self { is_grouped: input.is_grouped_by(on), ..distinct })
    }
}

impl<'p, I: Operator<'p>> Distinct<'p, I> {
    /// Creates the operator for an input whose rows consist of `vars`.
    pub(super) fn new(input: I, on: &'p [Var], vars: Vec<Var>, runtime: &Runtime<'p>) -> Result<Self> {
        Ok(Self {
            input,
            on,
            _memory: runtime.reserve_vars(vars.len())?,
            vars,
            is_grouped: false,
            encoder: Encoder::new(runtime),
            seen: KeyTable::new(runtime.env().spill.hash_seed()),
            allowance: Allowance::new(runtime.env()),
            deferred: None,
            has_input_ended: false,
            sorted: None,
            previous: None,
        })
    }

    /// Takes the result of pulling the input. Returns whether there is a row to yield now.
    fn accept(&mut self, has_row: bool, runtime: &Runtime<'p>) -> Result<bool> {
        if !has_row {
            self.has_input_ended = true;
            self.forget();
            return Ok(false);
        }
        self.encoder.start(self.on, runtime)?;
        let key = &*self.encoder.key;
        if self.is_grouped {
            let is_new = self.previous.as_deref() != Some(key);
            if is_new {
                self.allowance.memory.resize(key.len())?;
                key.clone_into(self.previous.get_or_insert_default());
            }
            return Ok(is_new);
        }
        if let Some(deferred) = &mut self.deferred {
            if self.seen.get(key).is_none() {
                self.encoder.value.put(&deferred.len().to_be_bytes())?;
                self.encoder.add_values(&self.vars, runtime)?;
                deferred.push(&self.encoder.key, &self.encoder.value)?;
            }
            return Ok(false);
        }
        let (_, is_new) = self.seen.insert(key, &mut self.allowance.memory)?;
        if is_new {
            let bytes = self.seen.size_bytes();
            self.allowance.memory.resize(bytes)?;
            self.deferred = self.allowance.is_full(bytes).then(|| Box::new(Sorter::new(runtime.env())));
        }
        Ok(is_new)
    }

    fn forget(&mut self) {
        self.previous = None;
        self.seen.clear();
        self.allowance.reset();
        self.encoder.release();
    }
}

/// Returns the first row for each key of `deferred`, in the order of the input.
async fn first_rows(deferred: Sorter, env: &Environment) -> Result<Sorted> {
    let (mut by_key, mut by_position, mut previous) = (deferred.finish().await?, Sorter::new(env), None::<Vec<u8>>);
    let mut memory = env.statement_memory.reserve();
    while let Some((key, value)) = by_key.peek() {
        if previous.as_deref() != Some(key) {
            memory.resize(key.len())?;
            key.clone_into(previous.get_or_insert_default());
            let (position, row) = value.split_at(POSITION_BYTES);
            by_position.push(position, row)?;
            by_position.flush().await?;
        }
        by_key.advance().await?;
    }
    drop((by_key, previous, memory));
    by_position.finish().await
}

impl<'p, I: Operator<'p>> Operator<'p> for Distinct<'p, I> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.forget();
        (self.deferred, self.has_input_ended, self.sorted) = (None, false, None);
        self.input.open(runtime, demand.loosened());
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        while !self.has_input_ended {
            if let Some(deferred) = &mut self.deferred {
                deferred.flush().await?;
            }
            let has_row = self.input.next(runtime).await?;
            if self.accept(has_row, runtime)? {
                return Ok(true);
            }
        }
        if let Some(deferred) = self.deferred.take() {
            let env = runtime.env();
            self.sorted = Some(Box::new(Box::pin(first_rows(*deferred, env)).await?));
        }
        if let Some(sorted) = &mut self.sorted {
            sorted.fill().await?;
        }
        Ok(self.try_next(runtime)? == Some(true))
    }

    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        while !self.has_input_ended && self.deferred.is_none() {
            let Some(has_row) = self.input.try_next(runtime)? else { return Ok(None) };
            if self.accept(has_row, runtime)? {
                return Ok(Some(true));
            }
        }
        let has_row = match &mut self.sorted {
            Some(sorted) => try_load_next(sorted, &self.vars, runtime)?,
            None => self.deferred.is_none().then_some(false),
        };
        if has_row == Some(false) {
            self.sorted = None;
        }
        Ok(has_row)
    }
}
