//! Background threads, which keep slow disk work off the raftstore thread: reads, flushes, snapshot ingestion,
//! compactions, size measurements and consistency checks. They report results to the raftstore through its mailbox.

pub(super) mod background;
pub(super) mod flush_marks;
pub(super) mod flusher;
pub(super) mod hash_results;
pub(super) mod hasher;
pub(super) mod ingest_gate;
pub(super) mod io;
pub(super) mod measurer;
pub(super) mod read_pool;
pub(super) mod reclaim;
pub(super) mod scrubber;
pub(super) mod thread_watch;
pub(super) mod threads;
pub(super) mod throttle;

use flotilla_storage::engine::Engine;

/// Engine backlog, in percent, at or above which optional background work is deferred.
const BACKLOG_LIMIT: u8 = 50;

/// Returns whether the engine is too far behind on flushes and compactions to take optional work.
pub(crate) fn is_backlogged(engine: &dyn Engine) -> bool {
    engine.backlog() >= BACKLOG_LIMIT
}
