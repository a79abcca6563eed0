//! Paces the ingestion of snapshots, so that it does not raise the engine's backlog until writes are rejected.
//!
//! Even an empty snapshot can add five files to L0: one for each of its spans, and one for the preceding flush. The
//! rate limit counts only bytes, and many small snapshots pass the check at the start of their transfers before the
//! first is ingested. A waiting ingestion occupies an I/O thread, which also delays the transfers behind it.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// An ingestion waits at most this long, because its replica is stopped and no later write is reported as flushed.
const WAIT_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs ingestions one at a time, so that each sees the backlog that the previous one has caused.
#[derive(Debug, Default)]
pub(crate) struct IngestGate(Mutex<()>);

impl IngestGate {
    /// Blocks until no other ingestion runs and `is_backlogged` returns false or the wait times out. Then calls
    /// `ingest`, and returns its result.
    pub(crate) fn run<T>(&self, is_backlogged: impl Fn() -> bool, ingest: impl FnOnce() -> T) -> T {
        let _turn = self.0.lock();
        let started = Instant::now();
        while is_backlogged() && started.elapsed() < WAIT_MAX {
            // `ThreadWatch` would take a sleep for a hung file operation.
            std::thread::park_timeout(POLL_INTERVAL);
        }
        ingest()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[test]
    fn concurrent_ingestions_each_wait_for_the_backlog_of_the_previous_one() {
        let (gate, files) = (IngestGate::default(), AtomicU32::new(0));
        // A compaction removes one file during each poll.
        let compact = |files: u32| files.checked_sub(1);
        let is_backlogged = || files.try_update(Ordering::SeqCst, Ordering::SeqCst, compact).is_ok();
        let ingest = || assert_eq!(files.fetch_add(2, Ordering::SeqCst), 0);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| gate.run(is_backlogged, ingest));
            }
        });
    }
}
