//! The log writer: the one thread of a store that writes and syncs its log.
//!
//! It takes everything that was submitted while the last sync ran, makes one batch of it, writes and syncs once, and
//! tells the submitters in order. There is no timer: under load batches grow by themselves. There are never two
//! unsynced batches, since recovery checks the entries of the last one only. What is urgent goes with the next batch,
//! however much waits.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use crossbeam::channel::{Receiver, Sender, TrySendError, bounded};
use crossbeam::select;

use crate::log::{LogBatch, LogFatal, LogOp, LogSeq, LogStore};
use crate::scheduling;

/// Submissions that may wait. A fleet makes one per turn, so that this is far more than a healthy disk lets gather.
const QUEUE: usize = 1024;
/// A batch is closed once it holds this much: reading one entry later reads its whole block.
const BATCH_BYTES: usize = 256 << 10;

/// What becomes durable together, and who wants to know.
pub struct Submission {
    /// What to write.
    pub ops: Vec<LogOp>,
    /// Called on the writer's thread once it is durable. Must not block.
    pub done: Box<dyn FnOnce(LogSeq) + Send>,
}

/// Why a submission was not taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// The queue is full: the disk is stalled.
    #[error("the log writer's queue is full")]
    Full,
    /// The writer ended, after a fatal error or because it was stopped.
    #[error("the log writer has ended")]
    Ended,
}

/// How urgent the writer's thread is to the scheduler. On busy processors it interrupts others in any case, if these take turns
/// (`scheduling`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogPriority {
    /// Above all other threads of the process; a warning if the system does not allow it.
    Raised,
    /// That of the process.
    #[default]
    Normal,
}

/// The nice value of a raised writer.
const RAISED_NICE: i32 = -15;

/// Hears of every batch; called on the writer's thread.
pub trait LogObserver: Send + 'static {
    /// A batch is about to be written.
    fn begins(&mut self, _started: Instant) {}
    /// A batch was synced.
    fn synced(&mut self, submissions: usize, started: Instant);
    /// The log cannot be written any more. Nothing is completed from now on: the process must stop.
    fn failed(&mut self, error: LogFatal);
}

/// The handle of the writer's thread. Dropping it ends the thread after what was submitted is written.
pub struct LogWriter {
    queue: Option<Sender<Submission>>,
    urgent: Option<Sender<Submission>>,
    thread: Option<JoinHandle<()>>,
}

impl LogWriter {
    /// Starts the writer of a log.
    ///
    /// # Errors
    /// The thread could not be started.
    pub fn spawn(log: Arc<dyn LogStore>, priority: LogPriority, observer: impl LogObserver) -> std::io::Result<Self> {
        let ((queue, submissions), (urgent, urgent_ones)) = (bounded(QUEUE), bounded(QUEUE));
        let run = move || {
            // A system that does not allow it lets writes wait a little longer.
            let _ = scheduling::interrupt_others();
            if priority == LogPriority::Raised {
                raise_priority();
            }
            run(log.as_ref(), &urgent_ones, &submissions, observer);
        };
        let thread = std::thread::Builder::new().name("log-writer".to_owned()).spawn(run)?;
        Ok(Self { queue: Some(queue), urgent: Some(urgent), thread: Some(thread) })
    }

    /// Submits without waiting.
    ///
    /// # Errors
    /// The queue is full, or the writer ended; the submission was dropped.
    pub fn submit(&self, submission: Submission) -> Result<(), SubmitError> {
        send(self.queue.as_ref(), submission)
    }

    /// The same for what must not wait behind others' data: something small that may become durable before what was
    /// submitted earlier. Urgent submissions keep their order among themselves.
    ///
    /// # Errors
    /// As `submit`.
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

/// On Linux a nice value belongs to one thread, and "the caller" names this one.
fn raise_priority() {
    if let Err(error) = rustix::process::setpriority_process(None, RAISED_NICE) {
        tracing::warn!(
            %error,
            "the log writer runs at normal priority, so that writes wait longer on busy cores: allow it to raise its \
             priority (CAP_SYS_NICE, or LimitNICE={RAISED_NICE} in the unit), or say --raft-log-priority normal"
        );
    }
}

fn run(
    log: &dyn LogStore,
    urgent: &Receiver<Submission>,
    submissions: &Receiver<Submission>,
    mut observer: impl LogObserver,
) {
    let mut left_over = None;
    while let Some(first) = left_over.take().or_else(|| wait(urgent, submissions)) {
        let (batch, done);
        (batch, done, left_over) = gather(first, urgent, submissions);
        let started = Instant::now();
        observer.begins(started);
        let told = guarded(|| log.write(&batch)).and_then(|seq| {
            observer.synced(done.len(), started);
            guarded(|| {
                done.into_iter().for_each(|done| done(seq));
                Ok(())
            })
        });
        if let Err(error) = told {
            return observer.failed(error);
        }
    }
}

/// Waits for a submission; `None` once both queues are closed and empty.
fn wait(urgent: &Receiver<Submission>, submissions: &Receiver<Submission>) -> Option<Submission> {
    select! {
        recv(urgent) -> first => first.or_else(|_| submissions.recv()).ok(),
        recv(submissions) -> first => first.or_else(|_| urgent.recv()).ok(),
    }
}

/// A thread that panicked would end without a word, and the store go on without a log.
fn guarded<T>(work: impl FnOnce() -> Result<T, LogFatal>) -> Result<T, LogFatal> {
    catch_unwind(AssertUnwindSafe(work))
        .unwrap_or_else(|panic| Err(LogFatal::Io(format!("a bug, please report it: {}", panic_message(&*panic)))))
}

/// What a thread said when it panicked.
#[must_use]
pub fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref().copied()).unwrap_or("it said nothing")
}

type Done = Vec<Box<dyn FnOnce(LogSeq) + Send>>;

/// Makes one batch of all that is urgent and of what else waits; what would make it too large is left over.
fn gather(
    first: Submission,
    urgent: &Receiver<Submission>,
    submissions: &Receiver<Submission>,
) -> (LogBatch, Done, Option<Submission>) {
    let mut bytes = weight(&first.ops);
    let mut batch = LogBatch { ops: first.ops };
    let mut done = vec![first.done];
    for next in urgent.try_iter() {
        batch.ops.extend(next.ops);
        done.push(next.done);
    }
    while let Ok(next) = submissions.try_recv() {
        bytes += weight(&next.ops);
        if bytes > BATCH_BYTES {
            return (batch, done, Some(next));
        }
        batch.ops.extend(next.ops);
        done.push(next.done);
    }
    (batch, done, None)
}

fn weight(ops: &[LogOp]) -> usize {
    let of_entries = |op: &LogOp| match op {
        LogOp::Append { entries, .. } => entries.iter().map(|entry| entry.data.len() + entry.context.len() + 32).sum(),
        _ => 64,
    };
    ops.iter().map(of_entries).sum()
}
