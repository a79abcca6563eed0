//! The thread that hashes replicas for consistency checks. It hashes one replica at a time, within the store's rate
//! limit for these checks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use flotilla_range::check::hash_chunked;
use flotilla_range::event::Event;
use flotilla_storage::engine::Reader;
use flotilla_types::{CheckId, LogIndex, RangeDescriptor, ReplicaId};

use super::hash_results::HashResults;
use super::throttle::Throttle;
use crate::store::raftstore::mailbox::Mailbox;

/// Maximum number of queued jobs, each of which pins an engine snapshot. Further checks are skipped.
const QUEUE_MAX: usize = 16;
/// A job is abandoned if no caller has waited for it for this long, because its engine snapshot keeps obsolete data of
/// all ranges on disk. The consistency checker polls more often than this.
const UNAWAITED_MAX: Duration = Duration::from_secs(30);

/// A request to hash one replica as of an engine snapshot.
pub(crate) struct HashJob {
    pub(crate) descriptor: RangeDescriptor,
    pub(crate) replica: ReplicaId,
    pub(crate) check: CheckId,
    pub(crate) applied: LogIndex,
    pub(crate) snapshot: Box<dyn Reader + Send>,
    /// When the engine snapshot was taken.
    pub(crate) snapshot_at: Instant,
}

/// Submits jobs to the hasher thread. The thread exits when this value is dropped.
pub(crate) struct HashQueue {
    jobs: Sender<HashJob>,
    hashes: Arc<HashResults>,
}

impl HashQueue {
    pub(crate) fn add(&self, job: HashJob) {
        let (range, check) = (job.descriptor.range, job.check);
        self.hashes.set_pending(range, check, true);
        if self.jobs.try_send(job).is_err() {
            self.hashes.set_pending(range, check, false);
            tracing::warn!(%range, "skipped a consistency check: the hash queue is full");
        }
    }
}

/// The state and dependencies of the hasher thread.
pub(crate) struct Hasher {
    jobs: Receiver<HashJob>,
    limiter: Arc<Throttle>,
    hashes: Arc<HashResults>,
    mailbox: Arc<Mailbox>,
    /// Disconnects when the store stops.
    stop: Receiver<()>,
}

impl Hasher {
    pub(crate) fn new(
        limiter: Arc<Throttle>,
        hashes: Arc<HashResults>,
        mailbox: Arc<Mailbox>,
        stop: Receiver<()>,
    ) -> (HashQueue, Self) {
        let (queue, jobs) = bounded(QUEUE_MAX);
        (HashQueue { jobs: queue, hashes: Arc::clone(&hashes) }, Self { jobs, limiter, hashes, mailbox, stop })
    }

    pub(crate) fn run(self) {
        for job in &self.jobs {
            self.hash(&job);
            self.hashes.set_pending(job.descriptor.range, job.check, false);
        }
    }

    fn hash(&self, job: &HashJob) {
        let (range, check) = (job.descriptor.range, job.check);
        let mut last_awaited = job.snapshot_at;
        let mut should_continue = |bytes| {
            let now = Instant::now();
            if self.hashes.is_awaited(range, check) {
                last_awaited = now;
            }
            // The rate-limit sleep also aborts the job if the store is stopping.
            now.duration_since(last_awaited) < UNAWAITED_MAX
                && self.stop.recv_timeout(self.limiter.reserve(bytes)) == Err(RecvTimeoutError::Timeout)
        };
        // The job may have expired in the queue.
        if !should_continue(0) {
            return;
        }
        match hash_chunked(job.snapshot.as_ref(), &job.descriptor, job.replica, job.applied, &mut should_continue) {
            Ok(None) => {
                tracing::debug!(%range, "abandoned a replica hash: no caller is waiting, or the store is stopping")
            }
            Ok(Some(hash)) => self.hashes.put(range, check, hash),
            Err(error) => {
                let reason = format!("read failed during a consistency check: {error}");
                self.mailbox.push_event(Event::Damaged { range, replica: job.replica, reason });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::Engine as _;
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::{RangeId, StoreId};

    use super::*;
    use crate::fixture::range_on;
    use crate::store::workers::throttle::Rates;

    #[test]
    fn hash_without_a_waiter_is_abandoned() {
        let (hashes, mailbox, (_stop, stopped)) =
            (Arc::default(), Arc::new(Mailbox::new(StoreId(1), 160 << 20)), bounded(0));
        let (queue, hasher) = Hasher::new(Rates::idle().for_checks().into(), Arc::clone(&hashes), mailbox, stopped);
        let mut awaited = hashes.get(RangeId(7), CheckId(2));
        for check in [1, 2] {
            queue.add(HashJob {
                descriptor: range_on(1),
                replica: ReplicaId(1),
                check: CheckId(check),
                applied: LogIndex(9),
                snapshot: MemoryEngine::new().snapshot(),
                snapshot_at: Instant::now().checked_sub(UNAWAITED_MAX).unwrap(),
            });
        }
        drop(queue);
        assert!(hashes.is_available(RangeId(7), CheckId(1)), "a caller must keep waiting for a queued job");
        hasher.run();
        assert_eq!(awaited.try_recv().unwrap().hash.applied, LogIndex(9));
        assert!(hashes.get(RangeId(7), CheckId(1)).try_recv().is_err());
        assert_eq!([1, 2].map(|check| hashes.is_available(RangeId(7), CheckId(check))), [false, true]);
    }
}
