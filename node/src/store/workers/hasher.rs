//! The thread that hashes replicas, one after the other and slowly: a check costs the disk a known share.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use flotilla_range::check::hash_chunked;
use flotilla_range::event::Event;
use flotilla_storage::engine::Reader;
use flotilla_types::{CheckId, LogIndex, RangeDescriptor, ReplicaId};

use super::hash_results::Hashes;
use super::rate_limiter::Bucket;
use crate::store::raftstore::mailbox::Inbox;

/// Checks that wait, each with an engine snapshot; past it one is skipped, and whoever asks for it asks in vain.
const QUEUE: usize = 16;
/// A hash that nobody has waited for in this time ends: its snapshot keeps the old versions of all ranges on the disk.
/// Peers ask again and again, with less time in between.
const UNAWAITED_MAX: Duration = Duration::from_secs(30);

/// One replica to be hashed, as a snapshot shows it.
pub(crate) struct HashJob {
    pub(crate) descriptor: RangeDescriptor,
    pub(crate) replica: ReplicaId,
    pub(crate) check: CheckId,
    pub(crate) applied: LogIndex,
    pub(crate) snapshot: Box<dyn Reader + Send>,
    /// When the snapshot was taken.
    pub(crate) since: Instant,
}

/// Gives jobs to the thread, which ends when this is gone.
pub(crate) struct HashQueue(Sender<HashJob>);

impl HashQueue {
    pub(crate) fn add(&self, job: HashJob) {
        if let Err(refused) = self.0.try_send(job) {
            let range = refused.into_inner().descriptor.range;
            tracing::warn!(%range, "a check was skipped: too many wait already");
        }
    }
}

/// What the thread works with.
pub(crate) struct Hasher {
    jobs: Receiver<HashJob>,
    bucket: Bucket,
    hashes: Arc<Hashes>,
    inbox: Arc<Inbox>,
    /// Disconnected: the store stops.
    stop: Receiver<()>,
}

impl Hasher {
    pub(crate) fn new(bucket: Bucket, hashes: Arc<Hashes>, inbox: Arc<Inbox>, stop: Receiver<()>) -> (HashQueue, Self) {
        let (queue, jobs) = bounded(QUEUE);
        (HashQueue(queue), Self { jobs, bucket, hashes, inbox, stop })
    }

    pub(crate) fn run(self) {
        for job in &self.jobs {
            self.hash(&job);
        }
    }

    fn hash(&self, job: &HashJob) {
        let (range, check) = (job.descriptor.range, job.check);
        let mut awaited = job.since;
        let mut goes_on = |bytes| {
            let now = Instant::now();
            if self.hashes.is_awaited(range, check) {
                awaited = now;
            }
            // A store that stops ends it, too.
            now.duration_since(awaited) < UNAWAITED_MAX
                && self.stop.recv_timeout(self.bucket.take(bytes, now)) == Err(RecvTimeoutError::Timeout)
        };
        // It may have waited for long.
        if !goes_on(0) {
            return;
        }
        match hash_chunked(job.snapshot.as_ref(), &job.descriptor, job.replica, job.applied, &mut goes_on) {
            Ok(None) => tracing::debug!(%range, "a hash was ended: nobody waits for it"),
            Ok(Some(survey)) => self.hashes.put(range, check, survey),
            Err(error) => {
                let why = format!("hash it: {error}");
                self.inbox.rare(Event::Damaged { range, replica: job.replica, reason: why });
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

    #[test]
    fn a_hash_that_nobody_waits_for_is_not_made() {
        let (hashes, inbox, (_stop, stopped)) = (Arc::default(), Arc::new(Inbox::new(StoreId(1))), bounded(0));
        let (queue, hasher) = Hasher::new(Bucket::new(u64::MAX), Arc::clone(&hashes), inbox, stopped);
        let mut awaited = hashes.get(RangeId(7), CheckId(2));
        for check in [1, 2] {
            queue.add(HashJob {
                descriptor: range_on(1),
                replica: ReplicaId(1),
                check: CheckId(check),
                applied: LogIndex(9),
                snapshot: MemoryEngine::new().snapshot(),
                since: Instant::now().checked_sub(UNAWAITED_MAX).unwrap(),
            });
        }
        drop(queue);
        hasher.run();
        assert_eq!(awaited.try_recv().unwrap().hash.applied, LogIndex(9));
        assert!(hashes.get(RangeId(7), CheckId(1)).try_recv().is_err());
    }
}
