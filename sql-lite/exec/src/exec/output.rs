//! The rows on their way from the task that runs a plan to its `Execution`.
//!
//! The task pauses when a batch is full. No waker is needed, because the `Execution` polls the task whenever it wants
//! more rows.
//!
//! A READ COMMITTED statement cannot be repeated once rows have left, but a read of an uncertain version can require
//! that. So its output is *held* at first, and the plan runs on beyond the rows that the client has asked for. Most
//! plans end during that time. The others wait until their snapshot is certain, and then release their rows. At
//! the other levels, the output is held from the moment at which a large scan goes on without waiting for that.

use std::collections::VecDeque;
use std::task::Poll;

use flotilla_sql_functions::context::{MemoryBudget, Reservation};
use flotilla_sql_types::value::{Datum, row_bytes};
use parking_lot::Mutex;

/// A batch ends when its rows have this size, so that it needs no memory reservation while it is filled.
const BATCH_BYTES: usize = 256 << 10;
/// Maximum size of the rows that are held. A scan of more than this waits until its snapshot is certain anyway.
const HELD_BYTES_MAX: usize = 1 << 20;
/// Maximum number of calls of operators for rows that the client has not asked for.
const STEPS_AHEAD_MAX: usize = 1 << 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// The task pauses when a batch is full.
    Open,
    /// No rows leave yet.
    Held,
    /// The plan runs until it is detached, or until it would have an effect.
    Detaching,
    /// Like `Open`, but the plan has read all its input, and only has rows left to lock. Later statements of the
    /// transaction cannot change which rows those are.
    Detached,
}

/// Rows of equal width, in one allocation.
#[derive(Default)]
pub struct RowBatch {
    values: Vec<Datum>,
    width: usize,
    len: usize,
    bytes: usize,
}

impl RowBatch {
    pub const fn len(&self) -> usize {
        self.len
    }

    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the sum of [`row_bytes`].
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    #[inline]
    pub fn row(&self, index: usize) -> &[Datum] {
        &self.values[index * self.width..][..self.width]
    }

    /// Returns the values of all rows.
    pub fn values(&self) -> &[Datum] {
        &self.values
    }

    #[inline]
    pub fn push(&mut self, row: impl Iterator<Item = Datum>) {
        let start = self.values.len();
        self.values.extend(row);
        (self.width, self.len) = (self.values.len() - start, self.len + 1);
        assert_eq!(self.values.len(), self.len * self.width, "a row has the wrong number of columns");
        self.bytes += row_bytes(&self.values[start..]);
    }

    pub fn into_rows(self) -> Vec<Vec<Datum>> {
        let (mut values, width) = (self.values.into_iter(), self.width);
        (0..self.len).map(|_| values.by_ref().take(width).collect()).collect()
    }
}

/// What the task does after it has added a row.
pub(super) enum AfterRow {
    /// It continues, with this result of [`Output::steps_ahead`].
    Continue(Option<usize>),
    /// It waits, because the batch is full.
    Wait,
    /// It stops holding the output, because the buffer is full.
    Release,
}

pub(super) struct Output(Mutex<State>);

struct State {
    mode: Mode,
    /// The values of the rows that have not been taken, the number of those rows, and the sum of their [`row_bytes`].
    values: VecDeque<Datum>,
    rows: usize,
    bytes: usize,
    /// The memory of held rows.
    memory: Reservation,
    /// The size of the current batch.
    rows_max: usize,
    /// The number of rows that the client has asked for and not received.
    wanted: usize,
    /// The count for the whole statement.
    row_count: u64,
    /// Whether a batch has been taken.
    has_left: bool,
}

impl State {
    fn is_full(&self) -> bool {
        self.rows >= self.rows_max || self.bytes >= BATCH_BYTES
    }

    fn is_ready(&self) -> bool {
        matches!(self.mode, Mode::Open | Mode::Detached) && self.is_full()
    }

    fn steps_ahead(&self) -> Option<usize> {
        match self.mode {
            Mode::Held if self.rows >= self.wanted => Some(STEPS_AHEAD_MAX),
            Mode::Detaching => Some(usize::MAX),
            Mode::Open | Mode::Held | Mode::Detached => None,
        }
    }
}

impl Output {
    pub(super) fn new(mode: Mode, budget: &MemoryBudget) -> Self {
        Self(Mutex::new(State {
            mode,
            values: VecDeque::new(),
            rows: 0,
            bytes: 0,
            memory: budget.reserve(),
            rows_max: 0,
            wanted: 0,
            row_count: 0,
            has_left: false,
        }))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().rows == 0
    }

    pub(super) fn mode(&self) -> Mode {
        self.0.lock().mode
    }

    pub(super) fn set_mode(&self, mode: Mode) {
        self.0.lock().mode = mode;
    }

    /// Returns whether the client may have received rows, or has been told that it can fetch them.
    pub(super) fn has_left(&self) -> bool {
        self.0.lock().has_left
    }

    pub(super) fn row_count(&self) -> u64 {
        self.0.lock().row_count
    }

    pub(super) fn set_row_count(&self, count: u64) {
        self.0.lock().row_count = count;
    }

    /// Starts a batch of at most `rows_max` of the `wanted` rows that the client is waiting for.
    pub(super) fn request(&self, rows_max: usize, wanted: usize) {
        let mut state = self.0.lock();
        (state.rows_max, state.wanted) = (rows_max.min(wanted), wanted);
    }

    /// Returns whether the task is paused, or is about to pause.
    pub(super) fn is_ready(&self) -> bool {
        self.0.lock().is_ready()
    }

    /// Removes the rows of the current batch.
    pub(super) fn take(&self) -> RowBatch {
        let state = &mut *self.0.lock();
        state.has_left = true;
        let mut batch = RowBatch { width: state.values.len() / state.rows.max(1), ..RowBatch::default() };
        if state.rows <= state.rows_max {
            state.memory.clear();
            (batch.values, batch.len, batch.bytes) =
                (std::mem::take(&mut state.values).into(), state.rows, state.bytes);
        } else {
            (batch.values, batch.len) = (state.values.drain(..state.rows_max * batch.width).collect(), state.rows_max);
            batch.bytes = (0..batch.len).map(|index| row_bytes(batch.row(index))).sum();
        }
        (state.rows, state.bytes) = (state.rows - batch.len, state.bytes - batch.bytes);
        batch
    }

    /// Adds a row.
    #[inline]
    pub(super) fn push(&self, row: impl ExactSizeIterator<Item = Datum>) -> AfterRow {
        let state = &mut *self.0.lock();
        let had_room = state.bytes < HELD_BYTES_MAX;
        state.values.reserve(row.len());
        state.bytes += row_bytes(&[]);
        for value in row {
            state.bytes += value.size_bytes();
            state.values.push_back(value);
        }
        state.rows += 1;
        state.row_count += 1;
        if state.is_ready() {
            AfterRow::Wait
        } else if state.mode != Mode::Held || !state.is_full() || (had_room && state.memory.resize(state.bytes).is_ok())
        {
            AfterRow::Continue(state.steps_ahead())
        } else {
            AfterRow::Release
        }
    }

    /// Pauses the task until more rows are requested, if there are enough for now.
    pub(super) async fn wait(&self) {
        std::future::poll_fn(|_| if self.is_ready() { Poll::Pending } else { Poll::Ready(()) }).await;
    }

    /// Returns the number of further rows that the client is waiting for.
    pub(super) fn rows_wanted(&self) -> usize {
        let state = self.0.lock();
        state.wanted.saturating_sub(state.rows)
    }

    /// Returns how many calls of operators are allowed, if the plan runs although no row is wanted.
    pub(super) fn steps_ahead(&self) -> Option<usize> {
        self.0.lock().steps_ahead()
    }
}
