//! The store's metrics, as handles: looked up once per thread, so that a turn pays for no name.
//!
//! A recorder has to be installed before the store starts. The steps of a write are sampled, one write per turn at
//! most: at a hundred thousand writes a second the turn's write tells as much as all of them.

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

/// Of the fleet's thread.
pub(crate) struct FleetMeters {
    pub(crate) turn: Histogram,
    pub(crate) events: Histogram,
    /// From the mailbox into the turn that proposed it.
    pub(crate) queue: Histogram,
    /// That turn, until the log writer had its entry.
    pub(crate) evaluate: Histogram,
    /// From the log writer's queue to durable here.
    pub(crate) log_sync: Histogram,
    /// From durable here to committed by a quorum and applied.
    pub(crate) quorum: Histogram,
    /// One write of the engine: everything that a turn applied.
    pub(crate) apply: Histogram,
    /// All of it.
    pub(crate) write: Histogram,
    pub(crate) applied_bytes: Counter,
    pub(crate) mute_turns: Counter,
    pub(crate) mute_dropped: Counter,
    pub(crate) replicas: Gauge,
    pub(crate) leaders: Gauge,
    pub(crate) asleep: Gauge,
    /// Voters elsewhere that lack much of what is led here.
    pub(crate) behind: Gauge,
    /// How near the engine is to making writers wait, in percent.
    pub(crate) backlog: Gauge,
    /// Old versions that compactions dropped.
    pub(crate) collected: Counter,
    pub(crate) collected_bytes: Counter,
    /// Of the oldest threshold in force.
    pub(crate) gc_age: Gauge,
    /// Locks in ranges that are led here, and the age of the oldest.
    pub(crate) locks: Gauge,
    pub(crate) lock_age: Gauge,
    /// How far back the closed timestamps of awake ranges lie that are led here; of the one that lies furthest.
    pub(crate) closed_age: Gauge,
}

impl FleetMeters {
    pub(crate) fn new() -> Self {
        let step = |step| histogram!("flotilla_write_step_seconds", "step" => step);
        Self {
            turn: histogram!("flotilla_raftstore_iteration_seconds"),
            events: histogram!("flotilla_raftstore_iteration_events"),
            queue: step("queue"),
            evaluate: step("evaluate"),
            log_sync: step("log_sync"),
            quorum: step("quorum"),
            apply: step("apply"),
            write: step("total"),
            applied_bytes: counter!("flotilla_engine_written_bytes_total"),
            mute_turns: counter!("flotilla_raftstore_unready_iterations_total"),
            mute_dropped: dropped("mute"),
            replicas: gauge!("flotilla_replicas"),
            leaders: gauge!("flotilla_leaders"),
            asleep: gauge!("flotilla_replicas_asleep"),
            behind: gauge!("flotilla_replicas_behind"),
            backlog: gauge!("flotilla_engine_backlog_percent"),
            collected: counter!("flotilla_gc_versions_collected_total"),
            collected_bytes: counter!("flotilla_gc_bytes_collected_total"),
            gc_age: gauge!("flotilla_gc_threshold_age_seconds"),
            locks: gauge!("flotilla_locks"),
            lock_age: gauge!("flotilla_lock_age_seconds"),
            closed_age: gauge!("flotilla_closed_timestamp_age_seconds"),
        }
    }
}

/// Of the log writer.
pub(crate) struct LogMeters {
    pub(crate) sync: Histogram,
    pub(crate) submissions: Histogram,
    pub(crate) syncs: Counter,
}

impl LogMeters {
    pub(crate) fn new() -> Self {
        Self {
            sync: histogram!("flotilla_log_sync_seconds"),
            submissions: histogram!("flotilla_log_batch_submissions"),
            syncs: counter!("flotilla_fsyncs_total"),
        }
    }
}

/// Of the flusher.
pub(crate) struct FlushMeters {
    pub(crate) flush: Histogram,
    pub(crate) log_bytes: Gauge,
    pub(crate) engine_bytes: Gauge,
    pub(crate) cache_bytes: Gauge,
    pub(crate) memtable_bytes: Gauge,
}

impl FlushMeters {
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

/// Messages that found no room.
pub(crate) fn dropped(queue: &'static str) -> Counter {
    counter!("flotilla_messages_dropped_total", "queue" => queue)
}

/// Bytes of snapshots, one way.
pub(crate) fn snapshot_bytes(direction: &'static str) -> Counter {
    counter!("flotilla_snapshot_bytes_total", "direction" => direction)
}

/// Ends of snapshots, one way.
pub(crate) fn snapshots(direction: &'static str, outcome: &'static str) -> Counter {
    counter!("flotilla_snapshots_total", "direction" => direction, "outcome" => outcome)
}
