//! The flusher thread. It makes engine changes durable, reports the durable flush mark to the raftstore, and purges log
//! files that are no longer needed. It also detects periods of low write load, in which the engine runs deferred
//! compactions.
//!
//! The engine has no write-ahead log, so a change is durable only after a memtable flush. While there are unflushed
//! changes, the flusher writes a flush mark (the number of completed changes) into the engine about once a second. When
//! a mark appears in the SSTs, RocksDB has flushed on its own. The flusher forces a flush when the raftstore requests
//! one, when the log has grown too much, when changes have been unflushed for too long, and when writes stop. A restart
//! then has little to replay, and idle ranges keep no log entries.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use flotilla_range::event::Event;
use flotilla_storage::engine::{Engine, EngineError};
use flotilla_storage::flush_mark;
use flotilla_storage::log::LogStore;

use super::flush_marks::FlushMarks;
use super::reclaim::Reclaim;
use crate::store::disk::LowSpace;
use crate::store::fatal::{Failure, OnFailure};
use crate::store::log::WriteTimer;
use crate::store::metrics::FlushMetrics;
use crate::store::raftstore::mailbox::Mailbox;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Polling interval while all changes are durable.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Polling interval under high write load. It is short, so that compactions can use brief pauses in the writes.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(150);
/// How long the write load still counts as high after a stall, because the stalled writes are expected to return. A
/// compaction would compete with them for a disk that is already behind, and with elections for the CPU.
const STALL_RECOVERY: Duration = Duration::from_secs(10);
/// After this long without high write load, stalls no longer defer compactions.
const STALL_MAX: Duration = Duration::from_secs(60);
/// Write rate, in bytes per second per CPU, above which the load counts as high. At this rate, compactions would use a
/// large share of the CPU.
const HIGH_RATE_PER_CPU: f64 = (512 << 10) as f64;
/// Changes are flushed after this long without a new one. While writes continue, RocksDB flushes them in bulk. Each
/// flush creates an L0 file, and a few L0 files, however small, trigger the rewrite of a whole level.
const IDLE_FLUSH_DELAY: Duration = Duration::from_secs(30);
/// Longest time that a change stays unflushed under a steady trickle of writes. MVCC garbage collection and log
/// truncation both wait for a flush.
const DIRTY_MAX: Duration = Duration::from_secs(120);
const PURGE_INTERVAL: Duration = Duration::from_secs(10);
/// How often old log files are deleted although the log is still small, under low and under high write load. They may
/// hold data that has since been deleted. Each such purge deletes about two thirds of the files.
const EARLY_PURGE_INTERVAL: Duration = Duration::from_secs(60);
const BUSY_EARLY_PURGE_INTERVAL: Duration = Duration::from_secs(180);
/// Shortest time between two calls of `Engine::maintain`. During a large transaction, each reads hundreds of blocks.
const MAINTAIN_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum log growth between two flushes: a quarter of raft-engine's purge threshold. Entries cannot be truncated
/// until the applied state is flushed.
const LOG_GROWTH_MAX: u64 = 512 << 20;
/// Minimum time between two flushes. Requests within it are coalesced, because each flush creates an SST.
const FLUSH_GAP: Duration = Duration::from_millis(50);

/// Requests flushes from the flusher thread. Pending requests are coalesced.
#[derive(Clone)]
pub(crate) struct FlushRequests(Sender<()>);

impl FlushRequests {
    pub(crate) fn request(&self) {
        // If the channel is full, a flush is already pending. If it is disconnected, the flusher has stopped.
        let _ = self.0.try_send(());
    }
}

/// Creates the channel for flush requests. The flusher stops when the last sender is dropped.
pub(crate) fn requests() -> (FlushRequests, Receiver<()>) {
    let (sender, receiver) = bounded(1);
    (FlushRequests(sender), receiver)
}

/// The dependencies of the flusher thread.
pub(crate) struct Flusher {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) log: Arc<dyn LogStore>,
    /// Used to detect a stalled log disk.
    pub(crate) write_timer: Arc<WriteTimer>,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) marks: Arc<FlushMarks>,
    pub(crate) low_space: Arc<LowSpace>,
    pub(crate) boot: u32,
    pub(crate) on_failure: OnFailure,
    pub(crate) metrics: FlushMetrics,
    pub(crate) reclaim: Arc<Reclaim>,
    pub(crate) requests: Receiver<()>,
}

/// Measurements that distinguish a stall from a real pause in the writes.
#[derive(Debug, Clone, Copy, Default)]
struct Delays {
    /// How long the current log write has been running.
    log: Duration,
    /// How late the flusher woke up. A large value means that the whole process was stalled.
    wake: Duration,
}

/// State that the flusher carries between polls.
struct Progress {
    /// The latest flush mark written into the engine.
    marked: u64,
    /// The latest flush mark reported to the raftstore as durable.
    reported: u64,
    /// The number of the latest change that had started when a flush was last requested.
    requested: u64,
    /// The number of the latest completed change, and when the flusher first saw it.
    newest: (u64, Instant),
    /// Since when there have been changes that are not known to be durable.
    dirty_since: Option<Instant>,
    purged_at: Instant,
    purged_early_at: Instant,
    maintained_at: Instant,
    flushed_at: Instant,
    /// Total bytes written as of the last poll, and the time of that poll.
    written: (u64, Instant),
    /// The threshold for high write load on this machine, in bytes per second.
    high_rate: f64,
    /// When high write load was last measured.
    high_at: Option<Instant>,
    /// The write load counts as high until this time, regardless of measurements. `None` under low write load.
    busy_until: Option<Instant>,
    /// Log size at the last flush, or the smallest size seen since then.
    log_bytes: u64,
}

impl Progress {
    fn new(now: Instant) -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            marked: 0,
            reported: 0,
            requested: 0,
            newest: (0, now),
            dirty_since: None,
            purged_at: now,
            purged_early_at: now,
            maintained_at: now,
            flushed_at: now.checked_sub(FLUSH_GAP).unwrap_or(now),
            written: (0, now),
            high_rate: HIGH_RATE_PER_CPU * cpus as f64,
            high_at: None,
            busy_until: None,
            log_bytes: 0,
        }
    }

    /// Returns whether unflushed changes need a forced flush, because they are old or retain too much of the log. Only
    /// log growth counts, not log size: a large log stays large for a while, and flushing it repeatedly would create
    /// enough L0 files to stall writes.
    fn is_due(&mut self, log_bytes: u64, now: Instant) -> bool {
        self.log_bytes = self.log_bytes.min(log_bytes);
        let grown = log_bytes - self.log_bytes;
        let older_than = |since: Instant, limit: Duration| now.saturating_duration_since(since) >= limit;
        self.dirty_since.is_some_and(|since| {
            grown >= LOG_GROWTH_MAX || older_than(self.newest.1, IDLE_FLUSH_DELAY) || older_than(since, DIRTY_MAX)
        })
    }

    /// Returns whether the log of `log_bytes` should be purged below its size limit, and if so starts the next
    /// interval. `headroom` is that of a nearly full disk.
    fn take_early_purge(&mut self, log_bytes: u64, headroom: Option<u64>, now: Instant) -> bool {
        let interval = if self.busy_until.is_some() { BUSY_EARLY_PURGE_INTERVAL } else { EARLY_PURGE_INTERVAL };
        let is_old = now.saturating_duration_since(self.purged_early_at) >= interval;
        // The purge may have to copy the whole log, and running out of space in it would be fatal.
        let is_due = headroom.map_or(is_old, |headroom| headroom >= log_bytes);
        if is_due {
            self.purged_early_at = now;
        }
        is_due
    }

    /// Returns whether the write load is high, or is expected to be high again after a stall. `written` is the total
    /// number of bytes written so far. A single poll with few writes does not end a period of high load.
    fn is_busy(&mut self, written: u64, delays: Delays, now: Instant) -> bool {
        let (before, since) = std::mem::replace(&mut self.written, (written, now));
        let high = (written - before) as f64 > self.high_rate * now.saturating_duration_since(since).as_secs_f64();
        // A slow sync is not a stall while throughput stays high. A late wake-up always is, because the writes may have
        // happened just before the process stalled.
        let stalled = delays.wake >= POLL_INTERVAL || (delays.log >= BUSY_POLL_INTERVAL && !high);
        // A permanently slow disk must not defer compactions forever.
        let recently_high = self.high_at.is_some_and(|at| since.saturating_duration_since(at) < STALL_MAX);
        if stalled && recently_high && self.busy_until.is_some() {
            self.busy_until = Some(now + STALL_RECOVERY);
        }
        if high {
            self.high_at = Some(now);
            self.busy_until = self.busy_until.max(Some(now + 2 * BUSY_POLL_INTERVAL));
        }
        self.busy_until = self.busy_until.filter(|until| now < *until);
        self.busy_until.is_some()
    }
}

impl Flusher {
    /// Runs until all [`FlushRequests`] are dropped, and then flushes one last time.
    pub(crate) fn run(self) {
        let mut progress = Progress::new(Instant::now());
        loop {
            let pause = match self.marks.done() > progress.reported {
                _ if progress.busy_until.is_some() || progress.requested > progress.reported => BUSY_POLL_INTERVAL,
                true => POLL_INTERVAL,
                false => IDLE_POLL_INTERVAL,
            };
            let due = Instant::now() + pause;
            let requested = match self.requests.recv_timeout(pause) {
                Ok(()) => true,
                Err(RecvTimeoutError::Timeout) => false,
                Err(RecvTimeoutError::Disconnected) => break,
            };
            if let Err(failure) = self.poll(&mut progress, requested, due.elapsed()) {
                return self.on_failure.report(failure);
            }
        }
        // The log has everything that this flush writes. But after a failed sync, a restart is not safe.
        if let Err(error) = self.engine.flush() {
            self.on_failure.report(error);
        }
    }

    fn poll(&self, progress: &mut Progress, requested: bool, wake_delay: Duration) -> Result<(), Failure> {
        if requested {
            progress.requested = self.marks.started();
        }
        let done = self.marks.checkpoint();
        // The flush that makes the end of a GC scan durable must include the compaction that the scan has requested.
        self.reclaim.save(self.engine.as_ref())?;
        // A flush that runs during an ingest covers none of the changes that follow the ingest, so it is repeated when
        // the ingest has ended. A destroyed replica could otherwise not be replaced until the next flush, minutes
        // later.
        let is_request_unfinished = progress.reported < progress.requested && progress.requested <= done;
        if done != progress.newest.0 {
            progress.newest = (done, Instant::now());
        }
        if done == progress.reported {
            progress.dirty_since = None;
        } else {
            progress.dirty_since.get_or_insert_with(Instant::now);
        }
        if progress.is_due(self.log.used_bytes(), Instant::now()) || requested || is_request_unfinished {
            self.flush(progress)?;
        } else if done > progress.marked {
            flush_mark::put(self.engine.as_ref(), self.boot, done)?;
            progress.marked = done;
        }
        if progress.marked > progress.reported {
            self.report_durable(progress, flush_mark::flushed(self.engine.as_ref(), self.boot)?);
        }
        if progress.purged_at.elapsed() >= PURGE_INTERVAL {
            self.purge(progress)?;
        }
        let busy = progress.is_busy(
            self.marks.bytes(),
            Delays { log: self.write_timer.elapsed(), wake: wake_delay },
            Instant::now(),
        );
        // Not fatal: this only rewrites RocksDB's OPTIONS file, which is never read.
        if let Err(error) = self.engine.set_low_write_load(!busy) {
            tracing::warn!(%error, "failed to adjust the compaction trigger to the write load");
        }
        if progress.maintained_at.elapsed() >= MAINTAIN_INTERVAL {
            self.engine.maintain();
            progress.maintained_at = Instant::now();
        }
        let memory = self.engine.memory();
        self.metrics.cache_bytes.set(memory.cache as f64);
        self.metrics.memtable_bytes.set(memory.memtables as f64);
        Ok(())
    }

    fn flush(&self, progress: &mut Progress) -> Result<(), EngineError> {
        // `ThreadWatch` would take frequent sleeps for a hung file operation.
        std::thread::park_timeout(FLUSH_GAP.saturating_sub(progress.flushed_at.elapsed()));
        // Read the count before the flush starts, because later changes may not be included in it.
        let done = self.marks.checkpoint();
        let started = Instant::now();
        self.engine.flush()?;
        self.metrics.flush.record(started.elapsed());
        progress.flushed_at = Instant::now();
        progress.log_bytes = self.log.used_bytes();
        self.report_durable(progress, done);
        Ok(())
    }

    fn report_durable(&self, progress: &mut Progress, durable: u64) {
        if durable > progress.reported {
            progress.reported = durable;
            progress.dirty_since = None;
            self.marks.flushed(durable).into_iter().for_each(|(shard, mark)| self.mailbox.shard(shard).flushed(mark));
        }
    }

    /// Purges the log. Also verifies that both engines can still keep their data, which an idle store would otherwise
    /// not notice.
    fn purge(&self, progress: &mut Progress) -> Result<(), Failure> {
        progress.purged_at = Instant::now();
        self.engine.check_health()?;
        let pinned = self.log.purge()?;
        // A long purge would delay the flush that the raftstore is waiting for.
        let is_flush_awaited = progress.requested > progress.reported || !self.requests.is_empty();
        if !is_flush_awaited
            && progress.take_early_purge(self.log.used_bytes(), self.low_space.headroom(), Instant::now())
        {
            self.log.purge_early()?;
        }
        self.metrics.log_bytes.set(self.log.used_bytes() as f64);
        self.metrics.engine_bytes.set(self.engine.used_bytes() as f64);
        if !pinned.is_empty() {
            self.flush(progress)?;
            self.mailbox.push_event(Event::Pinned(pinned));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write as _;
    use std::path::Path;

    use flotilla_range::event::ShardId;
    use flotilla_storage::log::memory::MemoryLog;
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_storage::rocks::{RocksEngine, RocksOptions};
    use flotilla_types::{KeySpan, StoreId, Timestamp};

    use super::*;

    fn flusher(engine: Arc<dyn Engine>) -> Flusher {
        Flusher {
            engine,
            log: Arc::new(MemoryLog::default()),
            write_timer: Arc::default(),
            mailbox: Arc::new(Mailbox::new(StoreId(1), 160 << 20)),
            marks: Arc::default(),
            low_space: Arc::default(),
            boot: 1,
            on_failure: OnFailure::default(),
            metrics: FlushMetrics::new(),
            reclaim: Arc::default(),
            requests: requests().1,
        }
    }

    /// Calls `damage` with an idle engine and the path of its file whose name contains `part`, and returns the failure
    /// that the flusher then finds.
    fn failure_after(part: &str, damage: impl FnOnce(&dyn Engine, &Path)) -> String {
        let dir = tempfile::tempdir().unwrap();
        let flusher = flusher(Arc::new(RocksEngine::open(dir.path(), RocksOptions::with_cache(8 << 20)).unwrap()));
        flush_mark::put(flusher.engine.as_ref(), 1, 1).unwrap();
        flusher.engine.flush().unwrap();
        let mut progress = Progress::new(Instant::now());
        flusher.purge(&mut progress).unwrap();
        let mut names = dir.path().read_dir().unwrap().map(|entry| entry.unwrap().file_name());
        let name = names.find(|name| name.to_str().unwrap().contains(part)).unwrap();
        damage(flusher.engine.as_ref(), &dir.path().join(name));
        flusher.purge(&mut progress).unwrap_err().to_string()
    }

    #[test]
    fn failed_compaction_of_an_idle_engine_is_fatal() {
        let failure = failure_after(".sst", |engine, sst| {
            File::options().write(true).open(sst).unwrap().write_all(b"corrupt").unwrap();
            engine.collect(&(vec![0], vec![0xff]));
        });
        assert!(failure.contains("checksum"), "{failure}");
    }

    #[test]
    fn small_log_is_purged_periodically_and_at_once_on_a_full_disk() {
        let began = Instant::now();
        let mut progress = Progress::new(began);
        let mut is_due =
            |seconds, headroom| progress.take_early_purge(100, headroom, began + Duration::from_secs(seconds));
        assert_eq!([50, 60, 70, 120].map(|seconds| is_due(seconds, None)), [false, true, false, true]);
        assert_eq!([is_due(121, Some(100)), is_due(500, Some(99))], [true, false]);
    }

    #[test]
    fn flush_includes_the_pending_compactions() {
        let engine = MemoryEngine::new();
        let flusher = flusher(Arc::new(engine.clone()));
        flusher.reclaim.add_garbage(KeySpan::ALL, Timestamp::from_wall(1), 7);
        flusher.poll(&mut Progress::new(Instant::now()), true, Duration::ZERO).unwrap();
        engine.crash();
        assert_eq!(Reclaim::load(&engine).garbage_in(&KeySpan::ALL), 7);
    }

    #[test]
    fn deleted_engine_file_is_fatal() {
        for part in [".sst", "MANIFEST", "CURRENT"] {
            assert!(failure_after(part, |_, path| std::fs::remove_file(path).unwrap()).contains(part));
        }
    }

    #[test]
    fn flush_that_is_requested_during_an_ingest_is_repeated_after_it() {
        let flusher = flusher(Arc::new(MemoryEngine::new()));
        let mut progress = Progress::new(Instant::now());
        let mut poll = |requested| {
            flusher.poll(&mut progress, requested, Duration::ZERO).unwrap();
            progress.reported
        };
        let ingest = flusher.marks.ingest_begins(ShardId(0));
        flusher.marks.written(ShardId(0), 1);
        assert_eq!(poll(true), 0);
        flusher.marks.ingest_ended(ingest);
        assert_eq!(poll(false), 2);
        flusher.marks.written(ShardId(0), 1);
        assert_eq!(poll(false), 2, "the request has been satisfied");
    }

    #[test]
    fn flush_is_due_when_writes_stop_or_changes_get_old() {
        let began = Instant::now();
        let mut progress = Progress::new(began);
        assert!(!progress.is_due(0, began + DIRTY_MAX), "there are no changes");
        progress.dirty_since = Some(began);
        assert!(!progress.is_due(0, began + IDLE_FLUSH_DELAY / 2));
        assert!(progress.is_due(0, began + IDLE_FLUSH_DELAY), "writes have stopped");
        progress.newest.1 = began + DIRTY_MAX - IDLE_FLUSH_DELAY / 2;
        assert!(!progress.is_due(0, began + DIRTY_MAX - IDLE_FLUSH_DELAY / 4), "writes continue");
        assert!(progress.is_due(0, began + DIRTY_MAX), "changes have been unflushed for too long");
    }

    #[test]
    fn flush_is_triggered_by_log_growth_not_log_size() {
        let now = Instant::now();
        let mut progress = Progress::new(now);
        assert!(!progress.is_due(LOG_GROWTH_MAX, now), "everything is flushed");
        progress.dirty_since = Some(now);
        assert!(!progress.is_due(LOG_GROWTH_MAX - 1, now));
        assert!(progress.is_due(LOG_GROWTH_MAX, now));
        progress.log_bytes = 3 * LOG_GROWTH_MAX;
        assert!(!progress.is_due(3 * LOG_GROWTH_MAX + 1, now), "the log has hardly grown since the flush");
        assert!(!progress.is_due(LOG_GROWTH_MAX, now), "log files were purged");
        assert!(progress.is_due(2 * LOG_GROWTH_MAX, now), "the log has grown again");
    }

    #[test]
    fn write_load_is_measured_as_a_rate() {
        let began = Instant::now();
        let mut progress = Progress::new(began);
        let high = 2 * progress.high_rate as u64;
        assert!(!progress.is_busy(high, Delays::default(), began + Duration::from_secs(5)));
        assert!(progress.is_busy(2 * high, Delays::default(), began + Duration::from_secs(6)));
        assert!(
            progress.is_busy(2 * high, Delays::default(), began + Duration::from_secs(6) + BUSY_POLL_INTERVAL),
            "one idle poll"
        );
        assert!(!progress.is_busy(
            2 * high,
            Delays::default(),
            began + Duration::from_secs(6) + 2 * BUSY_POLL_INTERVAL
        ));
    }

    /// Returns the time until the write load counts as low. The first poll sees high load, the second sees `more` times
    /// as many bytes with `delays`, and all following polls see the `later` delays.
    fn time_to_low_load(more: u64, delays: Delays, later: Delays) -> Duration {
        let began = Instant::now();
        let mut progress = Progress::new(began);
        let high = progress.high_rate as u64;
        assert!(progress.is_busy(high, Delays::default(), began + BUSY_POLL_INTERVAL));
        let stalled_at = began + 2 * BUSY_POLL_INTERVAL + delays.wake;
        assert!(progress.is_busy(high + more * high, delays, stalled_at));
        // The writes that were in flight complete in the first of these polls, and no more follow.
        let is_low_load = |on: &Duration| !progress.is_busy(2 * high + more * high, later, stalled_at + *on);
        (1..1_000).map(|polls| BUSY_POLL_INTERVAL * polls).find(is_low_load).unwrap()
    }

    #[test]
    fn stall_does_not_count_as_low_write_load() {
        let none = Delays::default();
        let (disk, process) = (Delays { log: BUSY_POLL_INTERVAL, ..none }, Delays { wake: 4 * POLL_INTERVAL, ..none });
        let recovered = STALL_RECOVERY..STALL_RECOVERY + BUSY_POLL_INTERVAL;
        assert!(time_to_low_load(0, none, none) < POLL_INTERVAL);
        assert!(time_to_low_load(1, disk, none) < POLL_INTERVAL, "one slow sync under high load");
        assert!(recovered.contains(&time_to_low_load(0, disk, none)));
        assert!(recovered.contains(&time_to_low_load(0, process, none)));
        assert!(recovered.contains(&time_to_low_load(10, process, none)), "high load just before the stall");
        assert!(
            (STALL_MAX..STALL_MAX + 2 * STALL_RECOVERY).contains(&time_to_low_load(0, disk, disk)),
            "the disk stays slow"
        );
    }
}
