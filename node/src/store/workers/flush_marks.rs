//! Counts the engine changes made since startup, so that a flush can report which of them are durable.
//!
//! The raftstore and this module number changes in the same way: each `Effect::Write` and `Effect::Ingest` takes the
//! next number, in effect order. A write is complete when it is counted. An ingest runs on an I/O thread, and holds
//! back the count of completed changes until it finishes.
//!
//! Each shard counts only its own changes, while the flusher works with one count for the store. A *checkpoint* records
//! how the one translates into the others.

use std::collections::BTreeMap;

use flotilla_range::event::{FlushMark, ShardId};
use parking_lot::{Mutex, MutexGuard};

/// Thread-safe counters of started and completed engine changes.
#[derive(Debug, Default)]
pub(crate) struct FlushMarks(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Number of changes started so far, which is also the number of the latest one.
    started: u64,
    /// The same for each shard that has made a change.
    started_by: BTreeMap<ShardId, u64>,
    /// The ingests that have not finished, by number, each with its shard and its number there.
    running: BTreeMap<u64, (ShardId, u64)>,
    /// The completed changes of each shard, by the store's count at the checkpoint.
    checkpoints: BTreeMap<u64, Vec<(ShardId, FlushMark)>>,
    /// Total size of all writes.
    bytes: u64,
}

impl State {
    /// Counts a change, and returns its number among those of `shard`.
    fn start(&mut self, shard: ShardId) -> u64 {
        self.started += 1;
        let own = self.started_by.entry(shard).or_default();
        *own += 1;
        *own
    }

    fn done(&self) -> u64 {
        self.running.first_key_value().map_or(self.started, |(number, _)| number - 1)
    }
}

impl FlushMarks {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Records a completed write of `bytes` bytes.
    pub(crate) fn written(&self, shard: ShardId, bytes: usize) {
        let mut state = self.state();
        state.start(shard);
        state.bytes += bytes as u64;
    }

    /// Returns the total size of all writes so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.state().bytes
    }

    /// Records the start of an ingest. Returns the number to pass to [`FlushMarks::ingest_ended`].
    pub(crate) fn ingest_begins(&self, shard: ShardId) -> u64 {
        let mut state = self.state();
        let own = state.start(shard);
        let number = state.started;
        state.running.insert(number, (shard, own));
        number
    }

    /// Records the end of an ingest.
    pub(crate) fn ingest_ended(&self, number: u64) {
        let was_running = self.state().running.remove(&number).is_some();
        assert!(was_running, "ingest {number} ended but was not running");
    }

    /// Returns the number of the latest change, which may not be complete.
    pub(crate) fn started(&self) -> u64 {
        self.state().started
    }

    /// Returns the length of the longest prefix of changes that are complete. A flush that starts now makes them
    /// durable.
    pub(crate) fn done(&self) -> u64 {
        self.state().done()
    }

    /// Like [`FlushMarks::done`], but the result may later be passed to [`FlushMarks::flushed`].
    pub(crate) fn checkpoint(&self) -> u64 {
        let mut state = self.state();
        let marks = state.started_by.iter().map(|(shard, started)| {
            let first_running = state.running.values().find(|(of, _)| of == shard);
            (*shard, FlushMark(first_running.map_or(*started, |(_, own)| own - 1)))
        });
        let (done, marks) = (state.done(), marks.collect());
        // A flush may have started between an earlier checkpoint with the same count and this one.
        state.checkpoints.entry(done).or_insert(marks);
        done
    }

    /// Returns the flush mark of each shard, now that the changes up to a checkpoint are durable.
    pub(crate) fn flushed(&self, checkpoint: u64) -> Vec<(ShardId, FlushMark)> {
        let mut state = self.state();
        let later = state.checkpoints.split_off(&(checkpoint + 1));
        std::mem::replace(&mut state.checkpoints, later).into_values().next_back().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_ingest_holds_back_the_completed_count() {
        let marks = FlushMarks::default();
        marks.written(ShardId(0), 1);
        let ingest = marks.ingest_begins(ShardId(0));
        marks.written(ShardId(0), 1);
        assert_eq!(marks.done(), 1);
        marks.ingest_ended(ingest);
        assert_eq!(marks.done(), 3);
    }

    #[test]
    fn each_shard_learns_only_of_its_changes_before_the_checkpoint() {
        let (marks, a, b) = (FlushMarks::default(), ShardId(0), ShardId(1));
        [a, b, a].into_iter().for_each(|shard| marks.written(shard, 1));
        let ingest = marks.ingest_begins(b);
        let first = marks.checkpoint();
        marks.written(a, 1);
        assert_eq!(marks.checkpoint(), first);
        marks.ingest_ended(ingest);
        let second = marks.checkpoint();
        assert_eq!(marks.flushed(first), [(a, FlushMark(2)), (b, FlushMark(1))]);
        assert_eq!(marks.flushed(second), [(a, FlushMark(3)), (b, FlushMark(2))]);
    }
}
