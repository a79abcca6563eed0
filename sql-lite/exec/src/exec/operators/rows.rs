//! Saved rows. [`Rows`] and [`Buffer`] stay in memory, so they are for batches of bounded size. A [`Spool`] can spill.

use flotilla_sql_functions::context::{MemoryBudget, Reservation};
use flotilla_sql_planner::plan::{Plan, Var};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;

use super::{Demand, Node, Runtime};
use crate::spill::{RowReader, RowStore};

/// A list of rows of equal width, in one allocation.
pub(in crate::exec) struct Rows {
    width: usize,
    len: usize,
    values: Vec<Datum>,
    bytes: usize,
    memory: Reservation,
}

impl Rows {
    pub(in crate::exec) fn new(width: usize, budget: &MemoryBudget) -> Self {
        Self { width, len: 0, values: Vec::new(), bytes: 0, memory: budget.reserve() }
    }

    pub(in crate::exec) const fn len(&self) -> usize {
        self.len
    }

    /// Returns the size of the rows, including that of values that are shared.
    pub(in crate::exec) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(in crate::exec) fn get(&self, index: usize) -> &[Datum] {
        &self.values[index * self.width..][..self.width]
    }

    pub(in crate::exec) fn push(&mut self, row: impl IntoIterator<Item = Datum>) -> Result<()> {
        if self.values.capacity() - self.values.len() < self.width && self.values.len() > 1024 {
            // Doubling would leave up to half of the memory unused, and that part is not charged.
            self.values.reserve_exact(self.values.len() / 4 + self.width);
        }
        self.values.extend(row);
        self.len += 1;
        assert_eq!(self.values.len(), self.len * self.width, "a row has the wrong number of columns");
        let row = &self.values[(self.len - 1) * self.width..];
        self.bytes += row.iter().map(Datum::size_bytes).sum::<usize>();
        self.memory.hold(row)
    }

    pub(super) fn clear(&mut self) {
        (self.len, self.values, self.bytes) = (0, Vec::new(), 0);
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
        Self::with_vars(plan, runtime.live_vars(plan), runtime)
    }

    /// Like [`Self::new`], but saves only `vars`.
    pub(super) fn with_vars(plan: &'p Plan, vars: Vec<Var>, runtime: &Runtime<'p>) -> Result<Self> {
        let (rows, _memory) = (Rows::new(vars.len(), runtime.memory()), runtime.reserve_vars(vars.len())?);
        Ok(Self { input: Node::new(plan, runtime)?, vars, rows, is_overwritten: false, _memory })
    }

    pub(super) const fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns the size of the saved rows.
    pub(super) const fn bytes(&self) -> usize {
        self.rows.bytes()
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

    /// Writes a saved row to the slots.
    pub(super) fn load(&mut self, index: usize, runtime: &mut Runtime<'p>) {
        self.is_overwritten = index + 1 < self.len();
        runtime.load(&self.vars, self.rows.get(index));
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

/// Like [`Buffer`], for any number of rows.
pub(super) struct Spool<'p> {
    pub(super) input: Node<'p>,
    pub(super) vars: Vec<Var>,
    rows: RowStore,
    reader: RowReader,
    /// The input's last row, and whether the slots may hold something else.
    last: Vec<Datum>,
    is_overwritten: bool,
    /// The memory of `vars`.
    _memory: Reservation,
}

impl<'p> Spool<'p> {
    pub(super) fn new(plan: &'p Plan, runtime: &Runtime<'p>) -> Result<Self> {
        let vars = runtime.live_vars(plan);
        Ok(Self {
            input: Node::new(plan, runtime)?,
            rows: RowStore::new(vars.len(), runtime.env()),
            reader: RowReader::default(),
            last: Vec::new(),
            is_overwritten: false,
            _memory: runtime.reserve_vars(vars.len())?,
            vars,
        })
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
            self.last.clear();
            self.last.extend(runtime.values(&self.vars));
            self.rows.push(self.last.iter().cloned())?;
            self.rows.flush().await?;
        }
        Ok(has_row)
    }

    /// Pulls rows until there are `count`, or the input ends.
    pub(super) async fn fill(&mut self, count: usize, runtime: &mut Runtime<'p>) -> Result<()> {
        while self.len() < count && self.pull(runtime).await? {}
        Ok(())
    }

    /// Writes a saved row to the slots.
    pub(super) async fn load(&mut self, index: usize, runtime: &mut Runtime<'p>) -> Result<()> {
        if !self.try_load(index, runtime)? {
            let row = self.rows.get(index, &mut self.reader).await?;
            runtime.load(&self.vars, row);
        }
        Ok(())
    }

    /// Like [`Self::load`], but returns false if the row would have to be read from disk.
    pub(super) fn try_load(&mut self, index: usize, runtime: &mut Runtime<'p>) -> Result<bool> {
        self.is_overwritten = true;
        let is_cached = self.rows.is_cached(index, &self.reader);
        if is_cached {
            runtime.load(&self.vars, self.rows.cached(index, &mut self.reader)?);
        }
        Ok(is_cached)
    }

    /// Records that the caller changes the slots of the row that it has pulled.
    pub(super) const fn mark_overwritten(&mut self) {
        self.is_overwritten = true;
    }

    /// Forgets the saved rows. The input can then continue.
    pub(super) fn discard(&mut self, runtime: &mut Runtime<'p>) {
        self.restore(runtime);
        self.rows.clear();
    }

    fn restore(&mut self, runtime: &mut Runtime<'p>) {
        if std::mem::take(&mut self.is_overwritten) {
            runtime.load(&self.vars, &self.last);
        }
    }
}
