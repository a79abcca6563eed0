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
use super::metrics::LogMeters;
use crate::lock::lock;

/// Start time of the log write in progress, if any.
#[derive(Debug, Default)]
pub(crate) struct Writing(Mutex<Option<Instant>>);

impl Writing {
    /// Returns how long the current write has taken so far, or zero if the writer is idle.
    pub(crate) fn lasts(&self) -> Duration {
        lock(&self.0).map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// Publishes the log writer's progress, records its metrics, and treats its errors as fatal.
pub(crate) struct Observer {
    pub(crate) meters: LogMeters,
    pub(crate) on_failure: OnFailure,
    pub(crate) log: Arc<dyn LogStore>,
    /// Sequence number of the latest synced batch. Peers record it to detect a rolled-back disk (`peer::directory`).
    pub(crate) synced: Arc<AtomicU64>,
    pub(crate) writing: Arc<Writing>,
}

impl LogObserver for Observer {
    fn write_started(&mut self, started: Instant) {
        *lock(&self.writing.0) = Some(started);
    }

    fn synced(&mut self, submissions: usize, started: Instant) {
        *lock(&self.writing.0) = None;
        self.synced.store(self.log.seq().0, Ordering::Release);
        self.meters.syncs.increment(1);
        self.meters.sync.record(started.elapsed());
        self.meters.submissions.record(submissions as f64);
    }

    fn failed(&mut self, error: LogFatal) {
        self.on_failure.meet(error);
    }
}

/// Gives Raft groups read access to the log, for example to send old entries to a lagging follower.
pub(crate) struct LogReads(pub(crate) Arc<dyn LogStore>);

impl LogRead for LogReads {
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
    struct Broken(LogFatal);

    impl LogStore for Broken {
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
            let (met, meets) = crossbeam::channel::bounded(1);
            let met = Mutex::new(met);
            let on_failure = OnFailure::new(move |failure: Failure| drop(met.lock().unwrap().send(failure)));
            let log: Arc<dyn LogStore> = Arc::new(Broken(error));
            let (meters, synced) = (LogMeters::new(), Arc::default());
            let observer = Observer { meters, on_failure, log: Arc::clone(&log), synced, writing: Arc::default() };
            let writer = LogWriter::spawn(log, LogPriority::Normal, observer).unwrap();
            let acknowledged = Arc::new(std::sync::atomic::AtomicBool::new(false));
            let told = Arc::clone(&acknowledged);
            let done = Box::new(move |_| told.store(true, Ordering::SeqCst));
            writer.submit(Submission { ops: Vec::new(), done }).unwrap();
            let failure = meets.recv_timeout(Duration::from_secs(10)).unwrap();
            assert_eq!(failure.exit_code(), code, "{failure}");
            drop(writer);
            assert!(!acknowledged.load(Ordering::SeqCst));
        }
    }
}
