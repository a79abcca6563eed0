//! The log writer: the only thread of a store that writes and syncs the Raft log (group commit).
//!
//! The writer merges the submissions that arrived during the previous sync into one batch, writes and syncs it, and
//! runs their callbacks in order. There is no timer; batches grow naturally under load. At most one batch is unsynced
//! at any time, because recovery verifies the entries of the last batch only. Urgent submissions bypass the regular
//! queue and join the next batch.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use crossbeam::channel::{Receiver, Sender, TrySendError, bounded};
use crossbeam::select;

use crate::log::{LogBatch, LogFatal, LogOp, LogSeq, LogStore};
use crate::os::scheduling;

/// Capacity of a submission queue for each submitting thread. A raftstore thread submits once per iteration, so only a
/// stalled disk fills it.
const QUEUE_CAPACITY: usize = 1024;
/// Target size of a batch in bytes for each submitting thread, and in total. Batches are limited because reading one
/// entry later reads its whole block.
const BATCH_BYTES: usize = 256 << 10;
const BATCH_BYTES_MAX: usize = 2 << 20;

/// Log operations that become durable atomically, with a completion callback.
pub struct Submission {
    /// The operations to write.
    pub ops: Vec<LogOp>,
    /// Called on the writer thread once the operations are durable. Must not block.
    pub done: Box<dyn FnOnce(LogSeq) + Send>,
}

/// The reason a submission was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// The queue is full, which means that the disk is stalled.
    #[error("the log writer's queue is full")]
    Full,
    /// The writer has stopped, after a fatal error or a shutdown.
    #[error("the log writer has stopped")]
    Ended,
}

/// The CPU priority (nice value) of the writer thread. With either value, the thread opts out of `SCHED_BATCH` (see
/// [`crate::os::scheduling`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogPriority {
    /// A higher priority than the process's other threads. Logs a warning if the system does not permit it.
    Raised,
    /// The same priority as the rest of the process.
    #[default]
    Normal,
}

/// The nice value for [`LogPriority::Raised`].
const RAISED_NICE: i32 = -15;

/// Receives notifications about each batch. All methods are called on the writer thread.
pub trait LogObserver: Send + 'static {
    /// Called before a batch is written.
    fn write_started(&mut self, _started: Instant) {}
    /// Called after a batch has been synced, before the callbacks of its submissions.
    fn synced(&mut self, submissions: usize, started: Instant);
    /// Called after the callbacks of a batch, to finish any work that they have collected. Must not block.
    fn completed(&mut self) {}
    /// Called when the log can no longer be written. No further submission completes, and the process must exit.
    fn failed(&mut self, error: LogFatal);
}

/// A handle to the writer thread. Dropping it waits until all submissions are written and the thread has exited.
pub struct LogWriter {
    queue: Option<Sender<Submission>>,
    urgent: Option<Sender<Submission>>,
    thread: Option<JoinHandle<()>>,
}

impl LogWriter {
    /// Starts the writer thread for `log`. Its queue and its batches grow with `submitters`, the number of threads that
    /// call [`submit`](Self::submit).
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn spawn(
        log: Arc<dyn LogStore>,
        priority: LogPriority,
        submitters: usize,
        mut observer: impl LogObserver,
    ) -> std::io::Result<Self> {
        let (queue, submissions) = bounded(QUEUE_CAPACITY * submitters);
        let (urgent, urgent_submissions) = bounded(QUEUE_CAPACITY);
        let batch_bytes = (BATCH_BYTES * submitters).min(BATCH_BYTES_MAX);
        let run = move || {
            // A failure here only adds some write latency.
            let _ = scheduling::use_normal_policy();
            if priority == LogPriority::Raised {
                raise_priority();
            }
            let write_all = || run(log.as_ref(), &urgent_submissions, &submissions, batch_bytes, &mut observer);
            if let Err(error) = catch_fatal(write_all) {
                observer.failed(error);
            }
        };
        let thread = std::thread::Builder::new().name("log-writer".to_owned()).spawn(run)?;
        Ok(Self { queue: Some(queue), urgent: Some(urgent), thread: Some(thread) })
    }

    /// Queues a submission without blocking.
    ///
    /// # Errors
    /// Fails if the queue is full or the writer has stopped. The submission is then dropped.
    pub fn submit(&self, submission: Submission) -> Result<(), SubmitError> {
        send(self.queue.as_ref(), submission)
    }

    /// Queues a small submission that must not wait behind other writes. It may become durable before regular
    /// submissions that were queued earlier. Urgent submissions stay in order among themselves.
    ///
    /// # Errors
    /// Fails if the urgent queue is full or the writer has stopped. The submission is then dropped.
    pub fn submit_urgent(&self, submission: Submission) -> Result<(), SubmitError> {
        send(self.urgent.as_ref(), submission)
    }
}

fn send(queue: Option<&Sender<Submission>>, submission: Submission) -> Result<(), SubmitError> {
    let queue = queue.ok_or(SubmitError::Ended)?;
    queue.try_send(submission).map_err(|error| match error {
        TrySendError::Full(_) => SubmitError::Full,
        TrySendError::Disconnected(_) => SubmitError::Ended,
    })
}

impl Drop for LogWriter {
    fn drop(&mut self) {
        (self.queue, self.urgent) = (None, None);
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the log writer panicked");
        }
    }
}

/// Raises the calling thread's priority. On Linux, nice values are per thread, so other threads are not affected.
fn raise_priority() {
    if let Err(error) = rustix::process::setpriority_process(None, RAISED_NICE) {
        tracing::warn!(
            %error,
            "cannot raise the log writer's priority, so writes may be slower when CPUs are busy: grant \
             CAP_SYS_NICE, set LimitNICE={RAISED_NICE} in the systemd unit, or pass --raft-log-priority normal"
        );
    }
}

fn run(
    log: &dyn LogStore,
    urgent: &Receiver<Submission>,
    submissions: &Receiver<Submission>,
    batch_bytes: usize,
    observer: &mut impl LogObserver,
) -> Result<(), LogFatal> {
    let mut left_over = None;
    while let Some(first) = left_over.take().or_else(|| wait(urgent, submissions)) {
        let (batch, done);
        (batch, done, left_over) = build_batch(first, urgent, submissions, batch_bytes);
        let started = Instant::now();
        observer.write_started(started);
        let seq = log.write(&batch)?;
        observer.synced(done.len(), started);
        done.into_iter().for_each(|done| done(seq));
        observer.completed();
    }
    Ok(())
}

/// Blocks until a submission arrives. Returns `None` once both queues are closed and empty.
fn wait(urgent: &Receiver<Submission>, submissions: &Receiver<Submission>) -> Option<Submission> {
    select! {
        recv(urgent) -> first => first.or_else(|_| submissions.recv()).ok(),
        recv(submissions) -> first => first.or_else(|_| urgent.recv()).ok(),
    }
}

/// Converts a panic into a fatal error. Otherwise the thread would die silently and the store would run without a log.
fn catch_fatal<T>(work: impl FnOnce() -> Result<T, LogFatal>) -> Result<T, LogFatal> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        Err(LogFatal::Io(format!("log writer panicked (please report this bug): {}", panic_message(&*panic))))
    })
}

/// Extracts the message from a panic payload.
#[must_use]
pub fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref().copied()).unwrap_or("no panic message")
}

type Callbacks = Vec<Box<dyn FnOnce(LogSeq) + Send>>;

/// Merges `first`, all urgent submissions and queued regular submissions into one batch. Returns the batch, its
/// callbacks, and the submission that would have exceeded `batch_bytes`, if any.
fn build_batch(
    first: Submission,
    urgent: &Receiver<Submission>,
    submissions: &Receiver<Submission>,
    batch_bytes: usize,
) -> (LogBatch, Callbacks, Option<Submission>) {
    let mut bytes = estimated_bytes(&first.ops);
    let mut batch = LogBatch { ops: first.ops };
    let mut done = vec![first.done];
    for next in urgent.try_iter() {
        batch.ops.extend(next.ops);
        done.push(next.done);
    }
    while let Ok(next) = submissions.try_recv() {
        bytes += estimated_bytes(&next.ops);
        if bytes > batch_bytes {
            return (batch, done, Some(next));
        }
        batch.ops.extend(next.ops);
        done.push(next.done);
    }
    (batch, done, None)
}

fn estimated_bytes(ops: &[LogOp]) -> usize {
    let of_entries = |op: &LogOp| match op {
        LogOp::Append { entries, .. } => entries.iter().map(|entry| entry.data.len() + entry.context.len() + 32).sum(),
        _ => 64,
    };
    ops.iter().map(of_entries).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::memory::MemoryLog;

    struct PanickingObserver(Sender<LogFatal>);

    impl LogObserver for PanickingObserver {
        fn synced(&mut self, _: usize, _: Instant) {
            panic!("injected bug");
        }

        fn failed(&mut self, error: LogFatal) {
            self.0.send(error).unwrap();
        }
    }

    #[test]
    fn any_panic_of_the_writer_thread_is_reported() {
        let (sender, failures) = bounded(1);
        let log = Arc::new(MemoryLog::default());
        let writer = LogWriter::spawn(log, LogPriority::Normal, 1, PanickingObserver(sender)).unwrap();
        writer.submit(Submission { ops: Vec::new(), done: Box::new(|_| {}) }).unwrap();
        assert!(failures.recv().unwrap().to_string().contains("injected bug"));
    }
}
