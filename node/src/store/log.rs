//! Adapters around the Raft log: an observer that tracks the log writer's progress and failures, and a reader for Raft
//! groups.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use flotilla_range::raft::LogRead;
use flotilla_storage::log::{LogEntry, LogFatal, LogStore, ReadLogError};
use flotilla_storage::writer::LogObserver;
use flotilla_types::{LogIndex, RangeId};

use super::fatal::OnFailure;
use super::metrics::LogMetrics;
use crate::lock::lock;

/// Start time of the log write in progress, if any.
#[derive(Debug, Default)]
pub(crate) struct WriteTimer(Mutex<Option<Instant>>);

impl WriteTimer {
    /// Returns how long the current write has taken so far, or zero if the writer is idle.
    pub(crate) fn elapsed(&self) -> Duration {
        lock(&self.0).map_or(Duration::ZERO, |since| since.elapsed())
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
        *lock(&self.write_timer.0) = Some(started);
    }

    fn synced(&mut self, submissions: usize, started: Instant) {
        *lock(&self.write_timer.0) = None;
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
    use flotilla_storage::log::{LogBatch, LogHead, LogSeq, MetaKey};
    use flotilla_storage::writer::{LogPriority, LogWriter, Submission};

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
    fn failed_sync_is_fatal_and_not_acknowledged() {
        for (error, code) in [(LogFatal::Io("fdatasync: EIO".to_owned()), 4), (LogFatal::DiskFull, 5)] {
            let (failure_tx, failures) = crossbeam::channel::bounded(1);
            let failure_tx = Mutex::new(failure_tx);
            let on_failure = OnFailure::new(move |failure: Failure| drop(failure_tx.lock().unwrap().send(failure)));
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
