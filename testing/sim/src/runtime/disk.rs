//! A store's simulated disk: the in-memory engine, the Raft log, and a log writer with group commit and fsync latency.
//!
//! ```text
//!  submit ──► waiting ──(writer idle)──► writing ──(fsync completes)──► log; submitters are notified
//!                │                          │
//!              crash: lost                crash: written atomically or lost; no notification
//! ```

use std::sync::Arc;
use std::time::Duration;

use flotilla_range::event::{AppendSeq, ShardId};
use flotilla_range::liveness::LogWriteSeq;
use flotilla_range::message::PeerMessage;
use flotilla_storage::log::memory::MemoryLog;
use flotilla_storage::log::{LogBatch, LogFatal, LogOp, LogSeq, LogStore};
use flotilla_storage::memory::MemoryEngine;
use flotilla_types::{RangeId, StoreId};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

/// The component to notify when a log write is durable.
#[derive(Debug)]
pub(crate) enum Submitter {
    /// A shard of the raftstore, with the acknowledgements that the log writer sends to peers after the fsync.
    RaftStore(ShardId, AppendSeq, Vec<(StoreId, PeerMessage)>),
    Liveness(LogWriteSeq),
}

/// File operations that never complete, while the Raft log keeps working.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hang {
    /// Flushes, compactions and ingestions, as when the syncs of SSTs hang.
    Syncs,
    /// The reads of the read pool, and measurements.
    Reads,
    /// Like `Syncs`, once the memtables are full and block the raftstore.
    WriteStall,
}

#[derive(Debug, Default)]
struct Batch {
    ops: Vec<LogOp>,
    submitters: Vec<Submitter>,
}

/// A store's persistent state, its unsynced log writes, and its injected disk faults.
pub(crate) struct Disk {
    pub(crate) engine: MemoryEngine,
    pub(crate) log: Arc<MemoryLog>,
    waiting: Batch,
    writing: Option<Batch>,
    /// No fsync completes before this time.
    pub(crate) stalled_until: Duration,
    pub(crate) hang: Option<Hang>,
    /// Upper bound on the latency of an fsync.
    pub(crate) sync_max: Duration,
    /// Whether many engine reads miss the cache and take long.
    pub(crate) has_slow_reads: bool,
    /// Moving average of the latency of recent fsyncs.
    pub(crate) sync_mean: Duration,
    /// Sequence number of the last synced batch. Models the `log.mark` file, which detects a lost log tail
    /// (docs/design/durability.md, "Log").
    pub(crate) last_synced: LogSeq,
    /// Earlier image of the log, which `lose_tail` restores.
    saved: Option<MemoryLog>,
    /// Number of times the store has started.
    pub(crate) boot: u32,
}

impl Disk {
    /// Minimum fsync latency. Setting `sync_max` to this value makes the latency constant.
    pub(crate) const SYNC_MIN: Duration = Duration::from_micros(100);
    /// Maximum fsync latency of a healthy disk.
    const SYNC_MAX: Duration = Duration::from_millis(2);

    pub(crate) fn new() -> Self {
        Self {
            engine: MemoryEngine::new(),
            log: Arc::new(MemoryLog::new()),
            waiting: Batch::default(),
            writing: None,
            stalled_until: Duration::ZERO,
            hang: None,
            sync_max: Self::SYNC_MAX,
            has_slow_reads: false,
            sync_mean: Duration::ZERO,
            last_synced: LogSeq(0),
            saved: None,
            boot: 0,
        }
    }

    /// Makes fsyncs and engine reads slow, or restores their normal latency.
    pub(crate) fn set_slow(&mut self, slow: bool) {
        self.sync_max = if slow { Duration::from_millis(700) } else { Self::SYNC_MAX };
        self.has_slow_reads = slow;
    }

    /// Queues a log write. If the writer was idle, starts an fsync and returns its completion time.
    pub(crate) fn submit(
        &mut self,
        ops: Vec<LogOp>,
        submitter: Submitter,
        time: Duration,
        random: &mut ChaCha8Rng,
    ) -> Option<Duration> {
        self.waiting.ops.extend(ops);
        self.waiting.submitters.push(submitter);
        if self.writing.is_some() { None } else { self.begin(time, random) }
    }

    fn begin(&mut self, time: Duration, random: &mut ChaCha8Rng) -> Option<Duration> {
        if self.waiting.submitters.is_empty() {
            return None;
        }
        self.writing = Some(std::mem::take(&mut self.waiting));
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let (shortest, longest) = (micros(Self::SYNC_MIN), micros(self.sync_max));
        let took = random.random_range(shortest..longest.max(shortest + 1));
        let done = (time + Duration::from_micros(took)).max(self.stalled_until);
        self.sync_mean = (self.sync_mean * 3 + (done - time)) / 4;
        Some(done)
    }

    /// Completes the current fsync. Returns the submitters to notify and, if more writes were queued, the completion
    /// time of the next fsync.
    pub(crate) fn synced(
        &mut self,
        time: Duration,
        random: &mut ChaCha8Rng,
    ) -> Result<(Vec<Submitter>, Option<Duration>), LogFatal> {
        let Some(batch) = self.writing.take() else { return Ok((Vec::new(), None)) };
        self.last_synced = self.log.write(&LogBatch { ops: batch.ops })?;
        Ok((batch.submitters, self.begin(time, random)))
    }

    /// Saves an image of the log for `lose_tail`.
    pub(crate) fn save(&mut self) {
        self.saved = Some(self.log.image());
    }

    /// Discards everything that was synced since `save`. The store must be down.
    pub(crate) fn lose_tail(&mut self) {
        if let Some(saved) = self.saved.take() {
            self.log = Arc::new(saved);
        }
    }

    /// Corrupts the last log entry of the range `only`, or of any. Returns that range, or `None` if it has no entry.
    pub(crate) fn corrupt_entry(&self, only: Option<RangeId>) -> Option<RangeId> {
        let mut heads = self.log.heads();
        heads.retain(|(range, _)| only.is_none_or(|only| only == *range));
        let corrupted = heads.iter().rev().find(|(range, head)| self.log.damage(*range, head.last.index));
        corrupted.map(|(range, _)| *range)
    }

    /// Simulates a power loss. The batch being synced survives entirely or not at all, queued writes are lost, and the
    /// engine keeps only flushed data. Returns whether any log write was lost.
    pub(crate) fn crash(&mut self, random: &mut ChaCha8Rng) -> bool {
        let lost = !self.waiting.submitters.is_empty();
        self.waiting = Batch::default();
        self.engine.crash();
        let Some(batch) = self.writing.take() else { return lost };
        if random.random_bool(0.5) {
            return true;
        }
        // The batch reached the disk before the crash, but its submitters were not notified.
        if let Ok(seq) = self.log.write(&LogBatch { ops: batch.ops }) {
            self.last_synced = seq;
        }
        lost
    }
}
