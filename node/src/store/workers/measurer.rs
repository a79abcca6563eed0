//! The thread that measures the size of ranges and finds their split keys. It scans one range at a time, under a rate
//! limit that bounds the load on the disk.

use std::sync::Arc;
use std::time::Instant;

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use flotilla_range::event::Event;
use flotilla_range::raftstore::MEASUREMENTS_MAX;
use flotilla_range::rate::BURST;
use flotilla_range::stats::measure::{MeasureJob, measure};
use flotilla_storage::engine::{Engine, Reader};
use flotilla_types::RateLimiter;

use crate::store::raftstore::mailbox::Mailbox;

/// The rate limit, in bytes before compression. A range is scanned before and after it splits, so this must be several
/// times the rate of a bulk load.
const BYTES_PER_SECOND: u64 = 256 << 20;

/// A job, and the engine snapshot that was taken when the raftstore issued it.
pub(crate) type QueuedJob = (Box<MeasureJob>, Box<dyn Reader + Send>);

/// The state and dependencies of the measurer thread.
pub(crate) struct Measurer {
    jobs: Receiver<QueuedJob>,
    engine: Arc<dyn Engine>,
    mailbox: Arc<Mailbox>,
    /// Disconnects when the store stops.
    stop: Receiver<()>,
}

impl Measurer {
    /// Creates the measurer and its queue, which has room for all jobs that the raftstore issues at a time.
    pub(crate) fn new(engine: Arc<dyn Engine>, mailbox: Arc<Mailbox>, stop: Receiver<()>) -> (Sender<QueuedJob>, Self) {
        let (queue, jobs) = bounded(MEASUREMENTS_MAX);
        (queue, Self { jobs, engine, mailbox, stop })
    }

    /// Runs jobs until the sending end of the queue is dropped.
    pub(crate) fn run(self) {
        let (mut limiter, started) = (RateLimiter::default(), Instant::now());
        // The rate-limit sleep also abandons the job if the store is stopping.
        let mut pace = |bytes: usize| {
            let pause = limiter.charge(RateLimiter::cost(bytes as u64, BYTES_PER_SECOND), BURST, started.elapsed());
            self.stop.recv_timeout(pause) == Err(RecvTimeoutError::Timeout)
        };
        for (job, snapshot) in &self.jobs {
            let result = measure(&job, snapshot.as_ref(), self.engine.as_ref(), &mut pace);
            self.mailbox.push_event(Event::Measured { range: job.range, number: job.number, result });
        }
    }
}
