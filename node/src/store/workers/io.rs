//! The IO threads: work that may wait for a disk for long and must not hold up a turn.

use crossbeam::channel::{Receiver, Sender, TrySendError, bounded, unbounded};
use crossbeam::select;

/// Threads: one more than what a flush before an ingest can block.
pub(crate) const THREADS: [&str; 2] = ["io-1", "io-2"];
/// Jobs that wait.
const QUEUE: usize = 64;

pub(crate) type Job = Box<dyn FnOnce() + Send>;

/// Gives jobs to the IO threads.
#[derive(Clone)]
pub(crate) struct IoQueue {
    any: Sender<Job>,
    /// Not bounded by itself: one for each range at most, a few names large. None may be refused, since its range could not go on.
    ingests: Sender<Job>,
}

/// What the IO threads take jobs from.
#[derive(Clone)]
pub(crate) struct Jobs {
    any: Receiver<Job>,
    ingests: Receiver<Job>,
}

/// There was no room, or the threads ended.
#[derive(Debug)]
pub(crate) struct NoRoom;

impl IoQueue {
    /// Gives a job without waiting.
    pub(crate) fn run(&self, job: impl FnOnce() + Send + 'static) -> Result<(), NoRoom> {
        give(&self.any, job)
    }

    /// Gives an ingest, which finds room however many wait.
    pub(crate) fn ingest(&self, job: impl FnOnce() + Send + 'static) -> Result<(), NoRoom> {
        give(&self.ingests, job)
    }
}

fn give(to: &Sender<Job>, job: impl FnOnce() + Send + 'static) -> Result<(), NoRoom> {
    to.try_send(Box::new(job)).map_err(|error| match error {
        TrySendError::Full(_) | TrySendError::Disconnected(_) => NoRoom,
    })
}

/// The jobs' two ends, for one [`run`] per name in [`THREADS`].
pub(crate) fn queue() -> (IoQueue, Jobs) {
    let ((to_any, any), (to_ingests, ingests)) = (bounded(QUEUE), unbounded());
    (IoQueue { any: to_any, ingests: to_ingests }, Jobs { any, ingests })
}

/// Runs jobs until the sender of `stop` is gone, whoever still holds a queue.
pub(crate) fn run(jobs: &Jobs, stop: &Receiver<()>) {
    loop {
        let job = select! {
            recv(jobs.any) -> job => job,
            recv(jobs.ingests) -> job => job,
            recv(stop) -> _ => return,
        };
        match job {
            Ok(job) => job(),
            Err(_) => return,
        }
    }
}
