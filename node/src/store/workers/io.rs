//! A small thread pool for jobs that may block on the disk for a long time.

use crossbeam::channel::{Receiver, Sender, TrySendError, bounded, unbounded};
use crossbeam::select;

/// Names of the pool's threads. There are two, so that one stays available while the other is blocked in a flush.
pub(crate) const THREADS: [&str; 2] = ["io-1", "io-2"];
/// Maximum number of queued jobs, not counting ingests.
const QUEUE_MAX: usize = 64;

pub(crate) type Job = Box<dyn FnOnce() + Send>;

/// Submits jobs to the I/O threads.
#[derive(Clone)]
pub(crate) struct IoQueue {
    general: Sender<Job>,
    /// Unbounded, because a range cannot make progress if its ingest is rejected. Each range has at most one ingest
    /// queued, and the job holds little more than file names.
    ingests: Sender<Job>,
}

/// The receiving ends of the job queues.
#[derive(Clone)]
pub(crate) struct Jobs {
    general: Receiver<Job>,
    ingests: Receiver<Job>,
}

/// The queue is full, or the I/O threads have exited.
#[derive(Debug)]
pub(crate) struct SubmitError;

impl IoQueue {
    /// Submits a job without blocking.
    pub(crate) fn run(&self, job: impl FnOnce() + Send + 'static) -> Result<(), SubmitError> {
        submit(&self.general, job)
    }

    /// Submits an ingest. Fails only if the I/O threads have exited.
    pub(crate) fn ingest(&self, job: impl FnOnce() + Send + 'static) -> Result<(), SubmitError> {
        submit(&self.ingests, job)
    }
}

fn submit(to: &Sender<Job>, job: impl FnOnce() + Send + 'static) -> Result<(), SubmitError> {
    to.try_send(Box::new(job)).map_err(|error| match error {
        TrySendError::Full(_) | TrySendError::Disconnected(_) => SubmitError,
    })
}

/// Creates the job queues. Call [`run`] with the receiving ends on one thread for each name in [`THREADS`].
pub(crate) fn queue() -> (IoQueue, Jobs) {
    let ((to_general, general), (to_ingests, ingests)) = (bounded(QUEUE_MAX), unbounded());
    (IoQueue { general: to_general, ingests: to_ingests }, Jobs { general, ingests })
}

/// Runs jobs until `stop` disconnects, even if an [`IoQueue`] still exists.
pub(crate) fn run(jobs: &Jobs, stop: &Receiver<()>) {
    loop {
        let job = select! {
            recv(jobs.general) -> job => job,
            recv(jobs.ingests) -> job => job,
            recv(stop) -> _ => return,
        };
        match job {
            Ok(job) => job(),
            Err(_) => return,
        }
    }
}
