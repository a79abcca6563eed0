//! Decides how much memory a container may use before it spills.
//!
//! A container may hold `work_mem`, but no more than twice what is left of [`MemoryBudget::spare_bytes`]. So one
//! container alone gets much, concurrent ones converge on equal parts, and together they leave memory for whatever
//! cannot spill. Under pressure a container still gets a small minimum, with which it is slower but makes progress.

use std::sync::Arc;

use flotilla_sql_functions::context::{Environment, MemoryBudget, Reservation, Settings, SpillAccount, WorkMeter};

/// The size up to which a container does not check the budget.
const UNCHECKED_BYTES: usize = 16 << 10;
/// The memory of a container when none is spare, unless its budget is almost used up.
const PRESSURE_BYTES: usize = 128 << 10;
/// The growth after which a container checks the budget again.
const CHECK_INTERVAL_BYTES: usize = 64 << 10;
/// Maximum memory of a container, whatever `work_mem` is. It keeps positions within 32 bits.
const CONTAINER_BYTES_MAX: usize = 2 << 30;
/// The bounds of the size of a read or a write, unless a single record is larger.
const IO_BYTES: (usize, usize) = (8 << 10, 128 << 10);

/// The parts of its statement's [`Environment`] that a container uses. Cloning allocates nothing.
#[derive(Clone)]
pub(super) struct Workspace {
    pub(super) budget: MemoryBudget,
    pub(super) account: SpillAccount,
    pub(super) work: WorkMeter,
    pub(super) settings: Arc<Settings>,
}

impl Workspace {
    /// Returns the size up to which a container may grow now, in bytes.
    pub(super) fn limit(&self) -> usize {
        let minimum = PRESSURE_BYTES.min(self.budget.free_bytes() / 8).max(UNCHECKED_BYTES);
        self.budget.spare_bytes().saturating_mul(2).max(minimum).min(self.settings.work_mem).min(CONTAINER_BYTES_MAX)
    }

    /// Returns whether a test has set `flotilla.spill_rows`, so that a few rows must use every path.
    pub(super) fn is_testing(&self) -> bool {
        self.settings.spill_rows > 0
    }

    /// Returns the size of the next block of a file that has `written` bytes. It is `usual`, except in tests.
    pub(super) fn block_bytes(&self, usual: usize, written: usize) -> usize {
        if self.is_testing() { usual.min(32 + written / 4) } else { usual }
    }
}

/// Returns a size for reads or writes that is close to `wanted`. It is a number of pages, in which space is allocated.
pub(super) fn io_bytes(wanted: usize) -> usize {
    const PAGE_BYTES: usize = 4 << 10;
    wanted.clamp(IO_BYTES.0, IO_BYTES.1) / PAGE_BYTES * PAGE_BYTES
}

/// The memory of one container, and the decision when it is full.
pub(crate) struct Allowance {
    pub(super) workspace: Workspace,
    /// The container charges its contents to this, whether or not it is full.
    pub(crate) memory: Reservation,
    /// The size up to which the last check of the budget holds.
    granted: usize,
    /// The rows since the container last spilled, and those before.
    rows: usize,
    spilled_rows: usize,
}

impl Allowance {
    pub(crate) fn new(env: &Environment) -> Self {
        Self::of(Workspace {
            budget: env.statement_memory.clone(),
            account: env.spill.clone(),
            work: env.work.clone(),
            settings: Arc::clone(&env.settings),
        })
    }

    pub(super) fn of(workspace: Workspace) -> Self {
        Self { memory: workspace.budget.reserve(), workspace, granted: UNCHECKED_BYTES, rows: 0, spilled_rows: 0 }
    }

    /// Counts a row, with which the container has grown to `bytes`. Returns whether it must not grow further.
    pub(crate) fn is_full(&mut self, bytes: usize) -> bool {
        self.rows += 1;
        // The threshold of a test grows with the input, so that a large input does not take thousands of runs.
        if self.workspace.is_testing() && self.rows >= self.workspace.settings.spill_rows.max(self.spilled_rows / 2) {
            return true;
        }
        if bytes > self.granted {
            self.granted = self.workspace.limit().min(bytes + CHECK_INTERVAL_BYTES);
        }
        bytes > self.granted
    }

    /// Returns the size up to which a container may grow now, in bytes.
    pub(crate) fn limit(&self) -> usize {
        self.workspace.limit()
    }

    /// Releases the memory of a container that has written its contents to disk.
    pub(super) fn spilled(&mut self) {
        self.memory.clear();
        (self.granted, self.spilled_rows, self.rows) = (UNCHECKED_BYTES, self.spilled_rows + self.rows, 0);
    }

    /// Starts again for a container that has been emptied. A small reservation is kept for its next contents.
    pub(crate) fn reset(&mut self) {
        if self.memory.bytes() > UNCHECKED_BYTES {
            self.memory.clear();
        }
        self.memory.shrink(usize::MAX);
        (self.granted, self.spilled_rows, self.rows) = (UNCHECKED_BYTES, 0, 0);
    }
}
