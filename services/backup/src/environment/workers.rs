//! Bounds the memory of all backup, verification and restore jobs of one node.
//!
//! A *worker* handles the files of one span, one after the other, and so holds a bounded amount of data. The node has a
//! fixed number of them, which its jobs share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_system::jobs::{JobContext, JobId, JobUpdate};
use parking_lot::Mutex;

use crate::Result;

/// The workers of one node.
pub(crate) struct WorkerPool {
    /// The number of workers that each job holds.
    held: Arc<Mutex<BTreeMap<JobId, usize>>>,
    size: usize,
}

/// Workers that a job holds, at least one. Dropping them returns them to the pool.
pub(crate) struct Workers {
    held: Arc<Mutex<BTreeMap<JobId, usize>>>,
    job: JobId,
    count: usize,
}

impl WorkerPool {
    /// The interval between attempts to get a worker.
    pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);

    pub(super) fn new(size: usize) -> Self {
        assert!(size > 0, "a node needs a worker for backups");
        Self { held: Arc::default(), size }
    }

    /// Takes up to `wanted` workers for `job`, or returns `None` if it can have none now.
    pub(crate) fn try_take(&self, job: JobId, wanted: usize) -> Option<Workers> {
        let mut held = self.held.lock();
        // One worker is left to a second job, so that a long restore does not hold up a scheduled backup.
        let allowed = (self.size - 1).max(1) - held.get(&job).unwrap_or(&0);
        let count = wanted.max(1).min(allowed).min(self.size - held.values().sum::<usize>());
        (count > 0).then(|| {
            *held.entry(job).or_default() += count;
            Workers { held: Arc::clone(&self.held), job, count }
        })
    }

    /// Takes up to `wanted` workers. While there are none, waits and says so in the status of the job, which can still
    /// be paused or cancelled.
    pub(crate) async fn take(&self, context: &JobContext, wanted: usize) -> Result<Workers> {
        if let Some(workers) = self.try_take(context.job().id, wanted) {
            return Ok(workers);
        }
        let status = "waiting for memory that other backup jobs of this node use";
        context.update(JobUpdate::default().progress(context.job().progress.fraction, status)).await?;
        loop {
            context.router().clock().sleep(Self::POLL_INTERVAL).await;
            if let Some(workers) = self.try_take(context.job().id, wanted) {
                return Ok(workers);
            }
        }
    }
}

impl Workers {
    pub(crate) const fn count(&self) -> usize {
        self.count
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.held.lock().retain(|job, count| {
            *count -= if *job == self.job { self.count } else { 0 };
            *count > 0
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_together_never_exceed_the_pool() {
        let pool = WorkerPool::new(4);
        let (first, second) = (pool.try_take(JobId(1), 2).unwrap(), pool.try_take(JobId(1), 32).unwrap());
        assert_eq!((first.count(), second.count()), (2, 1));
        assert!(pool.try_take(JobId(1), 1).is_none(), "the tasks of one job leave a worker to another job");
        let other = pool.try_take(JobId(2), 32).unwrap();
        assert!(other.count() == 1 && pool.try_take(JobId(3), 1).is_none());
        drop(first);
        assert_eq!(pool.try_take(JobId(3), 32).unwrap().count(), 2);
        assert_eq!(WorkerPool::new(1).try_take(JobId(1), 4).unwrap().count(), 1);
    }
}
