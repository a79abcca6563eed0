//! The store's metrics. Each thread resolves its handles once, so that recording a value needs no registry lookup.
//!
//! The recorder must be installed before the store starts. The steps of a write are timed for at most one write per
//! iteration, which is representative because the writes of an iteration are processed together.

use flotilla_range::event::ShardId;
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

/// Metrics of a raftstore thread. All threads share them, unless they have the label `thread`.
pub(crate) struct RaftStoreMetrics {
    pub(crate) iteration: Histogram,
    /// Number of events per iteration.
    pub(crate) events: Histogram,
    /// Time from entering the mailbox to the start of the iteration that proposes the write.
    pub(crate) queue: Histogram,
    /// Time from the start of that iteration until the entry is submitted to the log writer.
    pub(crate) evaluate: Histogram,
    /// Time from submission until the entry is durable locally.
    pub(crate) log_sync: Histogram,
    /// Time from local durability until the entry is committed and applied.
    pub(crate) quorum: Histogram,
    /// Duration of one engine write, which holds everything that an iteration applied.
    pub(crate) apply: Histogram,
    /// Total time from entering the mailbox to the response.
    pub(crate) write: Histogram,
    pub(crate) applied_bytes: Counter,
    /// Number of entries that this thread has applied.
    pub(crate) applied_entries: Counter,
    /// Size of the entries submitted to the Raft log.
    pub(crate) appended_bytes: Counter,
    /// Number of iterations skipped because the store was unready: its clock could not issue a timestamp.
    pub(crate) unready_iterations: Counter,
    /// Number of peers' messages dropped in such iterations.
    pub(crate) unready_dropped: Counter,
    pub(crate) replicas: Gauge,
    pub(crate) leaders: Gauge,
    pub(crate) asleep: Gauge,
    /// Number of remote voters that lag far behind in ranges led by this store.
    pub(crate) lagging_voters: Gauge,
    /// How close the engine is to a write stall, in percent.
    pub(crate) backlog: Gauge,
    /// Number of MVCC versions that compactions have garbage-collected.
    pub(crate) gc_versions: Counter,
    pub(crate) gc_bytes: Counter,
    pub(crate) gc_scans: Gauge,
    /// Age of the oldest published GC threshold.
    pub(crate) gc_age: Gauge,
    /// Number of locks in ranges led by this store.
    pub(crate) locks: Gauge,
    /// Age of the oldest lock in ranges led by this store.
    pub(crate) lock_age: Gauge,
    /// Age of the oldest closed timestamp among the awake ranges led by this store.
    pub(crate) closed_age: Gauge,
}

impl RaftStoreMetrics {
    pub(crate) fn new(shard: ShardId) -> Self {
        let step = |step| histogram!("flotilla_write_step_seconds", "step" => step);
        Self {
            iteration: histogram!("flotilla_raftstore_iteration_seconds"),
            events: histogram!("flotilla_raftstore_iteration_events"),
            queue: step("queue"),
            evaluate: step("evaluate"),
            log_sync: step("log_sync"),
            quorum: step("quorum"),
            apply: step("apply"),
            write: step("total"),
            applied_bytes: counter!("flotilla_engine_written_bytes_total"),
            applied_entries: counter!("flotilla_raftstore_entries_applied_total", "thread" => shard.to_string()),
            appended_bytes: counter!("flotilla_log_appended_bytes_total"),
            unready_iterations: counter!("flotilla_raftstore_unready_iterations_total"),
            unready_dropped: dropped("unready"),
            replicas: gauge!("flotilla_replicas"),
            leaders: gauge!("flotilla_leaders"),
            asleep: gauge!("flotilla_replicas_asleep"),
            lagging_voters: gauge!("flotilla_replicas_behind"),
            backlog: gauge!("flotilla_engine_backlog_percent"),
            gc_versions: counter!("flotilla_gc_versions_collected_total"),
            gc_bytes: counter!("flotilla_gc_bytes_collected_total"),
            gc_scans: gauge!("flotilla_gc_scans_pending"),
            gc_age: gauge!("flotilla_gc_threshold_age_seconds"),
            locks: gauge!("flotilla_locks"),
            lock_age: gauge!("flotilla_gc_lock_age_seconds"),
            closed_age: gauge!("flotilla_closed_timestamp_age_seconds"),
        }
    }
}

/// Metrics of the log writer.
pub(crate) struct LogMetrics {
    pub(crate) sync: Histogram,
    /// Number of submissions that one sync covers.
    pub(crate) submissions: Histogram,
    pub(crate) syncs: Counter,
}

impl LogMetrics {
    pub(crate) fn new() -> Self {
        Self {
            sync: histogram!("flotilla_log_sync_seconds"),
            submissions: histogram!("flotilla_log_batch_submissions"),
            syncs: counter!("flotilla_fsyncs_total"),
        }
    }
}

/// Metrics of the flusher.
pub(crate) struct FlushMetrics {
    pub(crate) flush: Histogram,
    pub(crate) log_bytes: Gauge,
    pub(crate) engine_bytes: Gauge,
    pub(crate) cache_bytes: Gauge,
    pub(crate) memtable_bytes: Gauge,
}

impl FlushMetrics {
    pub(crate) fn new() -> Self {
        Self {
            flush: histogram!("flotilla_flush_seconds"),
            log_bytes: gauge!("flotilla_log_bytes"),
            engine_bytes: gauge!("flotilla_engine_bytes"),
            cache_bytes: gauge!("flotilla_engine_cache_bytes"),
            memtable_bytes: gauge!("flotilla_engine_memtable_bytes"),
        }
    }
}

/// Returns the counter of dropped incoming messages. `queue` names the full queue, or is `unready`.
pub(crate) fn dropped(queue: &'static str) -> Counter {
    counter!("flotilla_messages_dropped_total", "queue" => queue)
}

/// Returns the counter of snapshot bytes transferred in `direction` (`in` or `out`).
pub(crate) fn snapshot_bytes(direction: &'static str) -> Counter {
    counter!("flotilla_snapshot_bytes_total", "direction" => direction)
}

/// Returns the counter of finished snapshot transfers with this direction and outcome.
pub(crate) fn snapshots(direction: &'static str, outcome: &'static str) -> Counter {
    counter!("flotilla_snapshots_total", "direction" => direction, "outcome" => outcome)
}
