//! Charges a statement for temporary memory: allocations that it makes between two yields, and that no reservation
//! covers, such as the intermediate values of a function call or of planning.
//!
//! A statement that computes for long without yielding keeps its thread, and the runtime starts another one for the
//! other sessions. The number of worker threads therefore does not limit how many statements hold such memory at once.
//!
//! The memory is measured with the allocator's per-thread counters. That works only within one poll of the statement's
//! future: between polls the task can move to another thread, and other threads free the memory of its KV requests.
//!
//! A measurement alone comes too late, so code that multiplies a value or an expression first calls
//! `FormatContext::reserve_temporary`. The charge is then what has been measured plus what is about to be allocated.

use std::sync::Arc;

use flotilla_sql_functions::context::MemoryBudget;
use flotilla_types::budget::{Exhausted, Reservation};
use parking_lot::Mutex;

use super::engine::NodeState;

/// The temporary memory that each poll may hold without being charged, in bytes. Ordinary statements need less, so they
/// do not fail when the budget for temporary memory is exhausted.
const FREE_BYTES: usize = 128 << 10;

/// The temporary memory of one session.
pub(super) struct Temporaries {
    node: Arc<NodeState>,
    /// The budget with the session's explicit reservations. Their growth is subtracted, so that it is not charged
    /// twice.
    counted: MemoryBudget,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The reading from which growth is measured. `None` outside a poll.
    baseline: Option<Reading>,
    memory: Option<Reservation>,
}

#[derive(Clone, Copy)]
struct Reading {
    /// The bytes that the thread has allocated minus those that it has freed. This wraps, so only differences matter.
    thread_bytes: usize,
    /// The total of the session's explicit reservations.
    counted_bytes: usize,
}

/// A guard that ends the measurement of a poll and releases its charge when it is dropped, even by a panic.
pub(super) struct Measurement<'a>(&'a Temporaries);

impl Drop for Measurement<'_> {
    fn drop(&mut self) {
        *self.0.state.lock() = State::default();
    }
}

impl Temporaries {
    pub(super) fn new(node: Arc<NodeState>, counted: MemoryBudget) -> Self {
        Self { node, counted, state: Mutex::default() }
    }

    fn read(&self) -> Reading {
        Reading { thread_bytes: (self.node.thread_bytes)(), counted_bytes: self.counted.used_bytes() }
    }

    /// Begins to measure a poll. Returns `None` if an enclosing future has already done so.
    pub(super) fn begin_poll(&self) -> Option<Measurement<'_>> {
        let mut state = self.state.lock();
        if state.baseline.is_some() {
            return None;
        }
        state.baseline = Some(self.read());
        Some(Measurement(self))
    }

    /// Adjusts the charge to the temporary memory that the current poll holds, plus `upcoming` bytes. Fails if that
    /// exceeds the user's share. Does nothing outside a poll. Each check for cancellation calls this too.
    pub(super) fn charge(&self, upcoming: usize) -> Result<(), Exhausted> {
        let State { baseline: Some(baseline), memory } = &mut *self.state.lock() else { return Ok(()) };
        let bytes = baseline.uncounted_growth(self.read(), upcoming).saturating_sub(FREE_BYTES);
        if bytes == 0 {
            *memory = None;
            return Ok(());
        }
        let new = || self.node.memory.temporaries.share(&self.counted.consumer()).reservation();
        let memory = memory.get_or_insert_with(new);
        memory.shrink(memory.amount().saturating_sub(bytes));
        memory.try_grow(bytes - memory.amount())
    }

    pub(super) fn is_in_poll(&self) -> bool {
        self.state.lock().baseline.is_some()
    }

    /// Returns the latest charge, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.state.lock().memory.as_ref().map_or(0, Reservation::amount)
    }
}

impl Reading {
    /// Returns the growth of the thread's memory until `now`, plus `upcoming`, minus the growth of the reservations.
    ///
    /// If the thread's memory has shrunk, `now` becomes the baseline, so that freeing memory from before the poll does
    /// not hide later allocations.
    fn uncounted_growth(&mut self, now: Self, upcoming: usize) -> usize {
        let Ok(growth) = usize::try_from(now.thread_bytes.wrapping_sub(self.thread_bytes).cast_signed()) else {
            *self = now;
            return upcoming;
        };
        growth.saturating_add(upcoming).saturating_sub(now.counted_bytes.saturating_sub(self.counted_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_growth_that_no_reservation_covers_is_charged() {
        let mut baseline = Reading { thread_bytes: usize::MAX, counted_bytes: 50 };
        let readings = [(99, 50), (99, 120), (99, 500), (99, 0), (usize::MAX - 40, 10), (9, 10)];
        let growth =
            |(thread_bytes, counted_bytes)| baseline.uncounted_growth(Reading { thread_bytes, counted_bytes }, 0);
        assert_eq!(readings.map(growth), [100, 30, 0, 100, 0, 50]);
    }
}
