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

pub(super) struct Output(Mutex<State>);

struct State {
    mode: Mode,
    rows: VecDeque<Vec<Datum>>,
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
        self.rows.len() >= self.rows_max || self.bytes >= BATCH_BYTES
    }
}

impl Output {
    pub(super) fn new(mode: Mode, budget: &MemoryBudget) -> Self {
        let (rows, memory) = (VecDeque::new(), budget.reserve());
        Self(Mutex::new(State { mode, rows, bytes: 0, memory, rows_max: 0, wanted: 0, row_count: 0, has_left: false }))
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
        let state = self.0.lock();
        matches!(state.mode, Mode::Open | Mode::Detached) && state.is_full()
    }

    /// Removes the rows of the current batch.
    pub(super) fn take(&self) -> Vec<Vec<Datum>> {
        let state = &mut *self.0.lock();
        state.has_left = true;
        if state.rows.len() <= state.rows_max {
            state.bytes = 0;
            state.memory.clear();
            return std::mem::take(&mut state.rows).into();
        }
        let rows: Vec<_> = state.rows.drain(..state.rows_max).collect();
        state.bytes -= rows.iter().map(|row| row_bytes(row)).sum::<usize>();
        rows
    }

    /// Adds a row. Returns false if the output is held and its buffer is full.
    pub(super) fn push(&self, row: Vec<Datum>) -> bool {
        let state = &mut *self.0.lock();
        let had_room = state.bytes < HELD_BYTES_MAX;
        state.bytes += row_bytes(&row);
        state.rows.push_back(row);
        state.row_count += 1;
        state.mode != Mode::Held || !state.is_full() || (had_room && state.memory.resize(state.bytes).is_ok())
    }

    /// Pauses the task until more rows are requested, if there are enough for now.
    pub(super) async fn wait(&self) {
        std::future::poll_fn(|_| if self.is_ready() { Poll::Pending } else { Poll::Ready(()) }).await;
    }

    /// Returns the number of further rows that the client is waiting for.
    pub(super) fn rows_wanted(&self) -> usize {
        let state = self.0.lock();
        state.wanted.saturating_sub(state.rows.len())
    }

    /// Returns how many calls of operators are allowed, if the plan runs although no row is wanted.
    pub(super) fn steps_ahead(&self) -> Option<usize> {
        let state = self.0.lock();
        match state.mode {
            Mode::Held if state.rows.len() >= state.wanted => Some(STEPS_AHEAD_MAX),
            Mode::Detaching => Some(usize::MAX),
            Mode::Open | Mode::Held | Mode::Detached => None,
        }
    }
}
