//! Bounds the memory of all backup, verification and restore jobs of one node.
//!
//! A *worker* handles the files of one span, one after the other, and so holds a bounded amount of data. The node has a
//! fixed number of them, which its jobs share. Fewer are available while the node's memory is short.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_system::jobs::{JobContext, JobId, JobUpdate};
use flotilla_types::budget::{Budget, Consumer, MemoryTotal, Reservation, Share};
use parking_lot::Mutex;

use crate::Result;

/// An estimate of a worker's memory: a file in its several encodings, or the files and rows that a restore merges.
pub(super) const WORKER_BYTES: usize = 32 << 20;
/// The number of jobs whose first worker reserves nothing, and uses the node's headroom. A user who holds much memory
/// could otherwise prevent all backups, and a backup would take half of what a small node has for its clients.
const GUARANTEED_JOBS: usize = 2;

/// The workers of one node.
pub(crate) struct WorkerPool {
    /// The number of workers that each job holds.
    held: Arc<Mutex<BTreeMap<JobId, usize>>>,
    size: usize,
    memory: Share,
}

/// Workers that a job holds, at least one. Dropping them returns them to the pool.
pub(crate) struct Workers {
    held: Arc<Mutex<BTreeMap<JobId, usize>>>,
    job: JobId,
    count: usize,
    _memory: Reservation,
}

impl WorkerPool {
    /// The interval between attempts to get a worker.
    pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);

    pub(super) fn new(size: usize, total: &MemoryTotal) -> Self {
        assert!(size > 0, "a node needs a worker for backups");
        let memory = total.child("backup_workers", Budget::limit_for(size * WORKER_BYTES)).share(&Consumer::Node);
        Self { held: Arc::default(), size, memory }
    }

    /// Takes up to `wanted` workers for `job`, or returns `None` if it can have none now.
    pub(crate) fn try_take(&self, job: JobId, wanted: usize) -> Option<Workers> {
        let mut held = self.held.lock();
        // One worker is left to a second job, so that a long restore does not hold up a scheduled backup.
        let allowed = (self.size - 1).max(1) - held.get(&job).unwrap_or(&0);
        let count = wanted.max(1).min(allowed).min(self.size - held.values().sum::<usize>());
        let guaranteed = usize::from(held.len() < GUARANTEED_JOBS && !held.contains_key(&job));
        let count = count.min(guaranteed + self.memory.spare() / WORKER_BYTES);
        (count > 0).then(|| {
            let mut memory = self.memory.reservation();
            memory.resize((count - guaranteed) * WORKER_BYTES);
            *held.entry(job).or_default() += count;
            Workers { held: Arc::clone(&self.held), job, count, _memory: memory }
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
        let pool = WorkerPool::new(4, &MemoryTotal::default());
        let (first, second) = (pool.try_take(JobId(1), 2).unwrap(), pool.try_take(JobId(1), 32).unwrap());
        assert_eq!((first.count(), second.count()), (2, 1));
        assert!(pool.try_take(JobId(1), 1).is_none(), "the tasks of one job leave a worker to another job");
        let other = pool.try_take(JobId(2), 32).unwrap();
        assert!(other.count() == 1 && pool.try_take(JobId(3), 1).is_none());
        drop(first);
        assert_eq!(pool.try_take(JobId(3), 32).unwrap().count(), 2);
        assert_eq!(WorkerPool::new(1, &MemoryTotal::default()).try_take(JobId(1), 4).unwrap().count(), 1);
    }

    #[test]
    fn two_jobs_always_run_and_further_workers_leave_half_of_the_memory() {
        for (total_workers, further) in [(0, 0), (2, 0), (4, 1), (8, 3)] {
            let total = MemoryTotal::new(total_workers * WORKER_BYTES);
            let pool = WorkerPool::new(8, &total);
            let jobs = [1, 1, 2, 3].map(|job| pool.try_take(JobId(job), 8));
            let counts = jobs.each_ref().map(|workers| workers.as_ref().map_or(0, Workers::count));
            assert_eq!((counts, total.used()), ([1 + further, 0, 1, 0], further * WORKER_BYTES));
        }
    }
}
