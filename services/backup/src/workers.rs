//! Bounds the memory of all backup, verification and restore jobs of one node.
//!
//! A *worker* handles the files of one span, one after the other, and so holds a bounded amount of data. The node has a
//! fixed number of them, which its jobs share.

use std::sync::Arc;
use std::time::Duration;

use flotilla_system::jobs::{JobContext, JobUpdate};
use parking_lot::Mutex;

use crate::Result;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The workers of one node.
pub(crate) struct WorkerPool {
    free: Arc<Mutex<usize>>,
    /// Leaves one worker to a second job, so that a long restore does not hold up a schedule.
    per_job_max: usize,
}

/// The workers of one job, at least one. Dropping them returns them to the pool.
pub(crate) struct Workers {
    free: Arc<Mutex<usize>>,
    count: usize,
}

impl WorkerPool {
    pub(crate) fn new(size: usize) -> Self {
        assert!(size > 0, "a node needs a worker for backups");
        Self { free: Arc::new(Mutex::new(size)), per_job_max: (size - 1).max(1) }
    }

    fn try_take(&self, wanted: usize) -> Option<Workers> {
        let mut free = self.free.lock();
        let count = wanted.clamp(1, self.per_job_max).min(*free);
        *free -= count;
        (count > 0).then(|| Workers { free: Arc::clone(&self.free), count })
    }

    /// Takes up to `wanted` workers. While there are none, waits and says so in the status of the job, which can still
    /// be paused or cancelled.
    pub(crate) async fn take(&self, context: &JobContext, wanted: usize) -> Result<Workers> {
        if let Some(workers) = self.try_take(wanted) {
            return Ok(workers);
        }
        let status = "waiting for memory that other backup jobs of this node use";
        context.update(JobUpdate::default().progress(context.job().progress.fraction, status)).await?;
        loop {
            context.router().clock().sleep(POLL_INTERVAL).await;
            if let Some(workers) = self.try_take(wanted) {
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
        *self.free.lock() += self.count;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_together_never_exceed_the_pool() {
        let pool = WorkerPool::new(4);
        let (first, second) = (pool.try_take(32).unwrap(), pool.try_take(32).unwrap());
        assert_eq!((first.count(), second.count()), (3, 1));
        assert!(pool.try_take(1).is_none());
        drop(first);
        assert_eq!(pool.try_take(2).unwrap().count(), 2);
        assert_eq!(WorkerPool::new(1).try_take(4).unwrap().count(), 1);
    }
}
