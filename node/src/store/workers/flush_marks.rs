//! Counts the engine changes made since startup, so that a flush can report which of them are durable.
//!
//! The raftstore and this module number changes in the same way: each `Effect::Write` and `Effect::Ingest` takes the
//! next number, in effect order. A write is complete when it is counted. An ingest runs on an I/O thread, and holds
//! back the count of completed changes until it finishes.

use std::collections::BTreeSet;

use parking_lot::{Mutex, MutexGuard};

/// Thread-safe counters of started and completed engine changes.
#[derive(Debug, Default)]
pub(crate) struct FlushMarks(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Number of changes started so far, which is also the number of the latest one.
    started: u64,
    /// The numbers of the ingests that have not finished.
    running: BTreeSet<u64>,
    /// Total size of all writes.
    bytes: u64,
}

impl FlushMarks {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Records a completed write of `bytes` bytes.
    pub(crate) fn written(&self, bytes: usize) {
        let mut state = self.state();
        state.started += 1;
        state.bytes += bytes as u64;
    }

    /// Returns the total size of all writes so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.state().bytes
    }

    /// Records the start of an ingest. Returns the number to pass to [`FlushMarks::ingest_ended`].
    pub(crate) fn ingest_begins(&self) -> u64 {
        let mut state = self.state();
        state.started += 1;
        let number = state.started;
        state.running.insert(number);
        number
    }

    /// Records the end of an ingest.
    pub(crate) fn ingest_ended(&self, number: u64) {
        let was_running = self.state().running.remove(&number);
        assert!(was_running, "ingest {number} ended but was not running");
    }

    /// Returns the number of the latest change, which may not be complete.
    pub(crate) fn started(&self) -> u64 {
        self.state().started
    }

    /// Returns the length of the longest prefix of changes that are complete. A flush that starts now makes them
    /// durable.
    pub(crate) fn done(&self) -> u64 {
        let state = self.state();
        state.running.first().map_or(state.started, |number| number - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_ingest_holds_back_the_completed_count() {
        let marks = FlushMarks::default();
        marks.written(1);
        let ingest = marks.ingest_begins();
        marks.written(1);
        assert_eq!(marks.done(), 1);
        marks.ingest_ended(ingest);
        assert_eq!(marks.done(), 3);
    }
}
