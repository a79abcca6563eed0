//! Adapters around the Raft log: an observer that tracks the log writer's progress and failures and sends its
//! acknowledgements, and a reader for Raft groups.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_range::message::PeerMessage;
use flotilla_range::raft::LogRead;
use flotilla_storage::log::writer::LogObserver;
use flotilla_storage::log::{LogEntry, LogFatal, LogStore, ReadLogError};
use flotilla_types::{LogIndex, RangeId, StoreId};
use parking_lot::Mutex;

use super::fatal::OnFailure;
use super::metrics::LogMetrics;
use crate::ports::Network;

/// The time constant of the moving average of log write durations. A stall that causes no election must leave the
/// average well within ten seconds, after which the placement driver would move all leaders off this store.
const MEAN_TIME_CONSTANT: Duration = Duration::from_secs(1);

/// Times the writes of the Raft log, each of which includes a sync.
#[derive(Debug, Default)]
pub(crate) struct WriteTimer(Mutex<WriteTimes>);

#[derive(Debug, Default)]
struct WriteTimes {
    /// The start of the write in progress, if any.
    started: Option<Instant>,
    /// When the last write finished, and the moving average at that time.
    finished: Option<(Instant, Duration)>,
}

impl WriteTimes {
    /// Returns the moving average as if the write in progress finished at `now`. A write is weighted by the time since
    /// the previous one, so that one long stall is not hidden by the thousands of fast writes before it.
    fn mean(&self, now: Instant) -> Duration {
        let pending = self.started.map_or(Duration::ZERO, |started| now.saturating_duration_since(started));
        let Some((finished, mean)) = self.finished else { return pending };
        let interval = now.saturating_duration_since(finished);
        let weight = interval.div_duration_f64(interval + MEAN_TIME_CONSTANT);
        mean.mul_f64(1.0 - weight) + pending.mul_f64(weight)
    }
}

impl WriteTimer {
    fn start(&self, now: Instant) {
        self.0.lock().started = Some(now);
    }

    fn finish(&self, now: Instant) {
        let mut times = self.0.lock();
        *times = WriteTimes { started: None, finished: Some((now, times.mean(now))) };
    }

    /// Returns how long the current write has taken so far, or zero if the writer is idle.
    pub(crate) fn elapsed(&self) -> Duration {
        self.0.lock().started.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns the mean duration of recent writes, including the one in progress. It decays while there are none.
    pub(crate) fn recent_mean(&self, now: Instant) -> Duration {
        self.0.lock().mean(now)
    }
}

/// The acknowledgements of the appends in the batch that was just synced. They are sent together, so that a sync costs
/// one frame per leader's store however many appends it covers.
pub(crate) struct DurableAcks {
    network: Arc<dyn Network>,
    unsent: Mutex<Vec<(StoreId, PeerMessage)>>,
}

impl DurableAcks {
    pub(crate) fn new(network: Arc<dyn Network>) -> Self {
        Self { network, unsent: Mutex::default() }
    }

    /// Adds the acknowledgements of an append. Call this only from the append's callback, when it is durable.
    pub(crate) fn add(&self, acks: Vec<(StoreId, PeerMessage)>) {
        self.unsent.lock().extend(acks);
    }

    fn send(&self) {
        let acks = std::mem::take(&mut *self.unsent.lock());
        if !acks.is_empty() {
            self.network.send(acks);
        }
    }
}

/// Publishes the log writer's progress, records its metrics, and treats its errors as fatal.
pub(crate) struct Observer {
    pub(crate) metrics: LogMetrics,
    pub(crate) on_failure: OnFailure,
    pub(crate) log: Arc<dyn LogStore>,
    /// Sequence number of the latest synced batch. Peers record it to detect a rolled-back disk (`peer::directory`).
    pub(crate) synced: Arc<AtomicU64>,
    pub(crate) write_timer: Arc<WriteTimer>,
    pub(crate) acks: Arc<DurableAcks>,
}

impl LogObserver for Observer {
    fn write_started(&mut self, started: Instant) {
        self.write_timer.start(started);
    }

    fn synced(&mut self, submissions: usize, started: Instant) {
        self.write_timer.finish(Instant::now());
        self.synced.store(self.log.seq().0, Ordering::Release);
        self.metrics.syncs.increment(1);
        self.metrics.sync.record(started.elapsed());
        self.metrics.submissions.record(submissions as f64);
    }

    fn completed(&mut self) {
        self.acks.send();
    }

    fn failed(&mut self, error: LogFatal) {
        self.on_failure.report(error);
    }
}

/// Gives Raft groups read access to the log, for example to send old entries to a lagging follower.
pub(crate) struct LogReader(pub(crate) Arc<dyn LogStore>);

impl LogRead for LogReader {
    fn entries(
        &self,
        range: RangeId,
        from: LogIndex,
        to: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, ReadLogError> {
        self.0.entries(range, from, to, bytes_max)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use flotilla_range::liveness::LivenessMessage;
    use flotilla_range::message::SnapshotHeader;
    use flotilla_storage::log::memory::MemoryLog;
    use flotilla_storage::log::writer::{LogPriority, LogWriter, Submission};
    use flotilla_storage::log::{LogBatch, LogHead, LogSeq, MetaKey};

    use super::*;
    use crate::ports::SnapshotSink;
    use crate::store::Failure;

    /// A network that records the number of messages in each batch.
    #[derive(Default)]
    struct BatchSizes(Mutex<Vec<usize>>);

    impl Network for BatchSizes {
        fn send(&self, batch: Vec<(StoreId, PeerMessage)>) {
            self.0.lock().push(batch.len());
        }
        fn send_liveness(&self, _: StoreId, _: LivenessMessage) {}
        fn unacknowledged(&self) -> BTreeMap<StoreId, Duration> {
            BTreeMap::new()
        }
        fn reachable(&self) -> BTreeSet<StoreId> {
            BTreeSet::new()
        }
        fn support_withdrawn(&self, _: StoreId) {}
        fn open_snapshot(&self, _: StoreId, _: SnapshotHeader) -> Box<dyn SnapshotSink> {
            unreachable!("the log writer sends no snapshots")
        }
    }

    fn start_writer(log: Arc<dyn LogStore>, on_failure: OnFailure, acks: Arc<DurableAcks>) -> LogWriter {
        let (metrics, synced, write_timer) = (LogMetrics::new(), Arc::default(), Arc::default());
        let observer = Observer { metrics, on_failure, log: Arc::clone(&log), synced, write_timer, acks };
        LogWriter::spawn(log, LogPriority::Normal, 1, observer).unwrap()
    }

    /// A log on which every write fails.
    struct FailingLog(LogFatal);

    impl LogStore for FailingLog {
        fn write(&self, _: &LogBatch) -> Result<LogSeq, LogFatal> {
            Err(self.0.clone())
        }
        fn entries(&self, _: RangeId, from: LogIndex, _: LogIndex, _: usize) -> Result<Vec<LogEntry>, ReadLogError> {
            Err(ReadLogError::Truncated(from))
        }
        fn heads(&self) -> Vec<(RangeId, LogHead)> {
            Vec::new()
        }
        fn meta(&self, _: MetaKey) -> Option<bytes::Bytes> {
            None
        }
        fn metas(&self) -> Vec<(MetaKey, bytes::Bytes)> {
            Vec::new()
        }
        fn seq(&self) -> LogSeq {
            LogSeq(0)
        }
        fn purge(&self) -> Result<Vec<RangeId>, LogFatal> {
            Ok(Vec::new())
        }
        fn used_bytes(&self) -> u64 {
            0
        }
    }

    #[test]
    fn mean_write_time_includes_a_stall_and_decays_afterwards() {
        let (timer, start) = (WriteTimer::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        for write in 0..5000 {
            timer.start(at(write * 2));
            timer.finish(at(write * 2 + 2));
        }
        assert!((1900..2100).contains(&timer.recent_mean(at(10_000)).as_micros()));
        timer.start(at(10_000));
        assert!(timer.recent_mean(at(12_000)) > Duration::from_millis(500), "the pending write counts");
        timer.finish(at(12_000));
        assert!(timer.recent_mean(at(12_000)) > Duration::from_millis(500));
        for write in 1..=7 {
            timer.start(at(12_000 + write * 800));
            timer.finish(at(12_002 + write * 800));
        }
        assert!(timer.recent_mean(at(17_602)) < Duration::from_millis(50), "one stall does not make a store slow");
    }

    #[test]
    fn acknowledgements_of_one_sync_are_sent_together() {
        let network = Arc::new(BatchSizes::default());
        let acks = Arc::new(DurableAcks::new(Arc::<BatchSizes>::clone(&network)));
        let writer = start_writer(Arc::new(MemoryLog::default()), OnFailure::new(|_: Failure| {}), Arc::clone(&acks));
        // The first callback holds the writer until the other submissions are queued, so that they share a batch.
        let barrier = Arc::new(std::sync::Barrier::new(2));
        let held = Arc::clone(&barrier);
        let hold = Box::new(move |_| {
            held.wait();
            held.wait();
        });
        writer.submit(Submission { ops: Vec::new(), done: hold }).unwrap();
        barrier.wait();
        for _ in 0..3 {
            let acks = Arc::clone(&acks);
            let done = Box::new(move |_| acks.add(vec![(StoreId(2), PeerMessage::RaftHeartbeats(Vec::new()))]));
            writer.submit(Submission { ops: Vec::new(), done }).unwrap();
        }
        barrier.wait();
        drop(writer);
        assert_eq!(*network.0.lock(), [3]);
    }

    #[test]
    fn failed_sync_is_fatal_and_not_acknowledged() {
        for (error, code) in [(LogFatal::Io("fdatasync: EIO".to_owned()), 4), (LogFatal::DiskFull, 5)] {
            let (failure_tx, failures) = crossbeam::channel::bounded(1);
            let failure_tx = Mutex::new(failure_tx);
            let on_failure = OnFailure::new(move |failure: Failure| drop(failure_tx.lock().send(failure)));
            let acks = Arc::new(DurableAcks::new(Arc::new(BatchSizes::default())));
            let writer = start_writer(Arc::new(FailingLog(error)), on_failure, acks);
            let acknowledged = Arc::new(std::sync::atomic::AtomicBool::new(false));
            let flag = Arc::clone(&acknowledged);
            let done = Box::new(move |_| flag.store(true, Ordering::SeqCst));
            writer.submit(Submission { ops: Vec::new(), done }).unwrap();
            let failure = failures.recv_timeout(Duration::from_secs(10)).unwrap();
            assert_eq!(failure.exit_code(), code, "{failure}");
            drop(writer);
            assert!(!acknowledged.load(Ordering::SeqCst));
        }
    }
}
