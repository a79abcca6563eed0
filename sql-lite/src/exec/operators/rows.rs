//! Containers of rows that count against the statement's memory budget.

use std::collections::HashMap;

use super::{Demand, Node, Runtime};
use crate::context::{MemoryBudget, Reservation};
use crate::error::Result;
use crate::plan::{Plan, Var};
use crate::value::Datum;

/// A list of rows of equal width, in one allocation.
pub(in crate::exec) struct Rows {
    width: usize,
    len: usize,
    values: Vec<Datum>,
    memory: Reservation,
}

impl Rows {
    pub(in crate::exec) fn new(width: usize, budget: &MemoryBudget) -> Self {
        Self { width, len: 0, values: Vec::new(), memory: budget.reserve() }
    }

    pub(in crate::exec) const fn len(&self) -> usize {
        self.len
    }

    pub(in crate::exec) fn get(&self, index: usize) -> &[Datum] {
        &self.values[index * self.width..][..self.width]
    }

    pub(in crate::exec) fn push(&mut self, row: impl IntoIterator<Item = Datum>) -> Result<()> {
        self.values.extend(row);
        self.len += 1;
        assert_eq!(self.values.len(), self.len * self.width, "a row has the wrong number of columns");
        self.memory.hold(&self.values[(self.len - 1) * self.width..])?;
        // The extra bytes pay for what operators keep for each row, such as its place in a sort order.
        self.memory.grow(if self.width > 0 { 2 * size_of::<usize>() } else { 0 })
    }

    pub(super) fn clear(&mut self) {
        (self.len, self.values) = (0, Vec::new());
        self.memory.clear();
    }
}

/// Numbers distinct keys from 0, in the order of their insertion. NULL equals NULL.
pub(super) struct KeyTable {
    numbers: HashMap<Box<[Datum]>, usize>,
    memory: Reservation,
}

impl KeyTable {
    /// An estimate for an entry of the map with its unused capacity, and for a counter or link that belongs to it.
    const ENTRY_BYTES: usize = 56;

    pub(super) fn new(budget: &MemoryBudget) -> Self {
        Self { numbers: HashMap::new(), memory: budget.reserve() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    pub(super) fn get(&self, key: &[Datum]) -> Option<usize> {
        self.numbers.get(key).copied()
    }

    /// Returns the number of `key`, and whether the key is new.
    pub(super) fn insert(&mut self, key: &[Datum]) -> Result<(usize, bool)> {
        if let Some(number) = self.get(key) {
            return Ok((number, false));
        }
        self.memory.hold(key)?;
        self.memory.grow(Self::ENTRY_BYTES)?;
        let number = self.numbers.len();
        self.numbers.insert(key.into(), number);
        Ok((number, true))
    }

    /// Inserts the current values of `vars`, and returns whether they are new.
    pub(super) fn insert_current(&mut self, vars: &[Var], runtime: &Runtime<'_>) -> Result<bool> {
        Ok(self.insert(&runtime.values(vars).collect::<smallvec::SmallVec<[Datum; 4]>>())?.1)
    }

    pub(super) fn clear(&mut self) {
        self.numbers = HashMap::new();
        self.memory.clear();
    }
}

/// An input whose rows are saved as they are pulled, so that they can be written to the slots again.
pub(super) struct Buffer<'p> {
    pub(super) input: Node<'p>,
    pub(super) vars: Vec<Var>,
    pub(super) rows: Rows,
    /// Whether the slots may hold something other than the input's last row.
    is_overwritten: bool,
    /// The memory of `vars`.
    _memory: Reservation,
}

impl<'p> Buffer<'p> {
    pub(super) fn new(plan: &'p Plan, runtime: &Runtime<'p>) -> Result<Self> {
        Self::with_vars(plan, plan.output_vars(), runtime)
    }

    /// `vars` must include all variables of the plan's rows.
    pub(super) fn with_vars(plan: &'p Plan, vars: Vec<Var>, runtime: &Runtime<'p>) -> Result<Self> {
        let (rows, _memory) = (Rows::new(vars.len(), runtime.memory()), runtime.reserve_vars(vars.len())?);
        Ok(Self { input: Node::new(plan, runtime)?, vars, rows, is_overwritten: false, _memory })
    }

    pub(super) const fn len(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.rows.clear();
        self.is_overwritten = false;
        self.input.open(runtime, demand);
    }

    /// Pulls and saves the next row of the input. Returns false at its end.
    pub(super) async fn pull(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        self.restore(runtime);
        let has_row = self.input.next(runtime).await?;
        if has_row {
            self.rows.push(runtime.values(&self.vars))?;
        }
        Ok(has_row)
    }

    /// Pulls rows until there are `count`, or the input ends.
    pub(super) async fn fill(&mut self, count: usize, runtime: &mut Runtime<'p>) -> Result<()> {
        while self.len() < count && self.pull(runtime).await? {}
        Ok(())
    }

    /// Writes a saved row to the slots.
    pub(super) fn load(&mut self, index: usize, runtime: &mut Runtime<'p>) {
        self.is_overwritten = index + 1 < self.len();
        runtime.load(&self.vars, self.rows.get(index));
    }

    /// Records that the caller changes the slots of the saved row that it has loaded.
    pub(super) const fn mark_overwritten(&mut self) {
        self.is_overwritten = true;
    }

    /// Forgets the saved rows. The input can then continue.
    pub(super) fn discard(&mut self, runtime: &mut Runtime<'p>) {
        self.restore(runtime);
        self.rows.clear();
    }

    fn restore(&mut self, runtime: &mut Runtime<'p>) {
        if self.is_overwritten {
            self.load(self.len() - 1, runtime);
        }
    }
}
