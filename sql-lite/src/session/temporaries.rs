//! Charges the memory that a statement holds while it cannot yield, and that no reservation covers.
//!
//! Such a statement pauses on a thread of its own, so any number of them can be in the middle of a function call or of
//! planning. Within one poll a statement stays on its thread, and the allocator's counters for that thread show what it
//! has allocated. They say nothing across polls, because other threads free the memory of KV requests.

use std::sync::Arc;

use flotilla_types::budget::{Exhausted, Reservation};
use parking_lot::Mutex;

use super::engine::NodeState;
use crate::context::MemoryBudget;

/// The memory that is not charged, in bytes. Ordinary statements need less, so they never fail for lack of it.
const FREE_BYTES: usize = 128 << 10;

/// The temporary memory of one session.
pub(super) struct Temporaries {
    node: Arc<NodeState>,
    /// Everything else that the session holds.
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
    thread_bytes: usize,
    counted_bytes: usize,
}

/// Ends the measurement of a poll when it is dropped, also after a panic.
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

    /// Charges what the current poll holds now. Fails if that exceeds the user's share of the temporary memory.
    pub(super) fn charge(&self) -> Result<(), Exhausted> {
        let State { baseline: Some(baseline), memory } = &mut *self.state.lock() else { return Ok(()) };
        let bytes = baseline.uncounted_growth(self.read()).saturating_sub(FREE_BYTES);
        if bytes == 0 {
            *memory = None;
            return Ok(());
        }
        let new = || self.node.memory.temporaries.share(&self.counted.consumer()).reservation();
        let memory = memory.get_or_insert_with(new);
        memory.shrink(memory.amount().saturating_sub(bytes));
        memory.try_grow(bytes - memory.amount())
    }

    /// Returns the latest charge, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.state.lock().memory.as_ref().map_or(0, Reservation::amount)
    }
}

impl Reading {
    /// Returns by how much more the thread's memory has grown up to `now` than the session's reservations. If it has
    /// shrunk, `now` replaces this reading, so that freeing older memory does not hide later allocations.
    fn uncounted_growth(&mut self, now: Self) -> usize {
        let Ok(growth) = usize::try_from(now.thread_bytes.wrapping_sub(self.thread_bytes).cast_signed()) else {
            *self = now;
            return 0;
        };
        growth.saturating_sub(now.counted_bytes.saturating_sub(self.counted_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_growth_that_no_reservation_covers_is_charged() {
        let mut baseline = Reading { thread_bytes: usize::MAX, counted_bytes: 50 };
        let readings = [(99, 50), (99, 120), (99, 500), (99, 0), (usize::MAX - 40, 10), (9, 10)];
        let growth = |(thread_bytes, counted_bytes)| baseline.uncounted_growth(Reading { thread_bytes, counted_bytes });
        assert_eq!(readings.map(growth), [100, 30, 0, 100, 0, 50]);
    }
}
