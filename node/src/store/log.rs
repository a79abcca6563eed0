//! Adapters around the Raft log: an observer that tracks the log writer's progress and failures, and a reader for Raft
//! groups.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_range::raft::LogRead;
use flotilla_storage::log::writer::LogObserver;
use flotilla_storage::log::{LogEntry, LogFatal, LogStore, ReadLogError};
use flotilla_types::{LogIndex, RangeId};
use parking_lot::Mutex;

use super::fatal::OnFailure;
use super::metrics::LogMetrics;

/// The time constant of the moving average of log write durations.
const MEAN_TIME_CONSTANT: Duration = Duration::from_secs(5);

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

/// Publishes the log writer's progress, records its metrics, and treats its errors as fatal.
pub(crate) struct Observer {
    pub(crate) metrics: LogMetrics,
    pub(crate) on_failure: OnFailure,
    pub(crate) log: Arc<dyn LogStore>,
    /// Sequence number of the latest synced batch. Peers record it to detect a rolled-back disk (`peer::directory`).
    pub(crate) synced: Arc<AtomicU64>,
    pub(crate) write_timer: Arc<WriteTimer>,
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
    use flotilla_storage::log::writer::{LogPriority, LogWriter, Submission};
    use flotilla_storage::log::{LogBatch, LogHead, LogSeq, MetaKey};

    use super::*;
    use crate::store::Failure;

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
        assert!(timer.recent_mean(at(72_000)) < Duration::from_millis(50));
    }

    #[test]
    fn failed_sync_is_fatal_and_not_acknowledged() {
        for (error, code) in [(LogFatal::Io("fdatasync: EIO".to_owned()), 4), (LogFatal::DiskFull, 5)] {
            let (failure_tx, failures) = crossbeam::channel::bounded(1);
            let failure_tx = Mutex::new(failure_tx);
            let on_failure = OnFailure::new(move |failure: Failure| drop(failure_tx.lock().send(failure)));
            let log: Arc<dyn LogStore> = Arc::new(FailingLog(error));
            let (metrics, synced) = (LogMetrics::new(), Arc::default());
            let observer = Observer { metrics, on_failure, log: Arc::clone(&log), synced, write_timer: Arc::default() };
            let writer = LogWriter::spawn(log, LogPriority::Normal, observer).unwrap();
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
