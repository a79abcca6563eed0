//! A bounded pool for hashing passwords.
//!
//! Hashing a password takes milliseconds of CPU time, and anybody who can connect can trigger it. It therefore runs off
//! the tokio runtime, on a small share of the cores, so that a flood of logins cannot delay Raft. Consumers take turns,
//! so that a flood of one delays another by a single job for each thread. Many clients do not repeat a login, so only
//! one that exceeds its consumer's share of the queue, or has waited for [`QUEUE_TIMEOUT`], is rejected.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_kv::KvError;
use flotilla_types::budget::{self, Budget, Consumer};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::rpc::QUEUE_TIMEOUT;
use crate::rpc::buffers::shared_by_consumer;
use crate::rpc::status::{internal, kv_status};

/// Maximum number of requests of one consumer that wait or run. It is twice the number of connections that may be
/// unauthenticated.
const QUEUE_MAX: usize = 1024;
const THREADS_MAX: usize = 4;
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Runs jobs on tokio's blocking threads, a few at a time. Those of one consumer start in the order of arrival.
pub(super) struct HashingPool {
    queue: Budget,
    threads: Arc<Semaphore>,
    thread_count: usize,
    /// Limits the jobs of each consumer that run or wait for `threads`.
    turns: Mutex<HashMap<Consumer, Weak<Semaphore>>>,
}

/// A place in the queue of a [`HashingPool`]. Dropping it frees the place.
pub(super) struct Reservation {
    place: budget::Reservation,
    turns: Arc<Semaphore>,
    threads: Arc<Semaphore>,
}

impl HashingPool {
    /// Returns a pool that uses up to a quarter of the cores, and at least one.
    pub(super) fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self::with_limits((cores / 4).clamp(1, THREADS_MAX), Budget::limit_for(QUEUE_MAX))
    }

    fn with_limits(threads: usize, queue: usize) -> Self {
        let (queue, turns) = (Budget::new(queue), Mutex::default());
        Self { queue, threads: Arc::new(Semaphore::new(threads)), thread_count: threads, turns }
    }

    /// Takes a place in the queue, or fails with `OVERLOADED`.
    pub(super) fn reserve(&self, consumer: &Consumer) -> Result<Reservation, Status> {
        let place = self.queue.share(consumer).try_reserve(1).map_err(|_| overloaded())?;
        let turns = shared_by_consumer(&self.turns, consumer, || Semaphore::new(self.thread_count));
        Ok(Reservation { place, turns, threads: Arc::clone(&self.threads) })
    }
}

fn overloaded() -> Status {
    kv_status(&KvError::Overloaded { queue: "password hashing".into(), retry_after: RETRY_AFTER })
}

impl Reservation {
    /// Waits for a thread and runs `job` on it.
    pub(super) async fn run<T: Send + 'static>(self, job: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
        let acquire = async { (self.turns.acquire_owned().await, self.threads.acquire_owned().await) };
        let acquired = tokio::time::timeout(QUEUE_TIMEOUT, acquire).await.map_err(|_| overloaded())?;
        // The job owns the permits. Otherwise a client could exceed the limits by cancelling its requests.
        let permits = (self.place, acquired);
        let result = tokio::task::spawn_blocking(move || {
            let _permits = permits;
            job()
        });
        result.await.map_err(|error| internal(&format!("cannot hash a password: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn a_cancelled_job_counts_until_it_ends() {
        let pool = HashingPool::with_limits(1, 2);
        let ((started, has_started), (finish, may_finish)) =
            (tokio::sync::oneshot::channel(), std::sync::mpsc::channel());
        let first = tokio::spawn(pool.reserve(&Consumer::Node).unwrap().run(move || {
            started.send(()).unwrap();
            may_finish.recv().unwrap()
        }));
        has_started.await.unwrap();
        first.abort();
        assert!(first.await.unwrap_err().is_cancelled());

        let second = pool.reserve(&Consumer::Node).unwrap();
        let rejected = pool.reserve(&Consumer::Node).err();
        assert_eq!(rejected.map(|status| status.code()), Some(Code::ResourceExhausted));
        assert_eq!(pool.threads.available_permits(), 0);
        finish.send(()).unwrap();
        assert_eq!(second.run(|| 7).await.unwrap(), 7);
        assert_eq!(pool.queue.used(), 0);
    }

    #[tokio::test]
    async fn consumers_take_turns() {
        let (pool, order) = (HashingPool::with_limits(1, 16), Arc::new(Mutex::new(String::new())));
        // All jobs are queued before the first may start.
        let (busy, mut jobs) = (pool.threads.acquire().await.unwrap(), Vec::new());
        for name in ["e", "e", "e", "e", "a"] {
            let (place, order) = (pool.reserve(&Consumer::user(name, false)).unwrap(), Arc::clone(&order));
            jobs.push(Box::pin(place.run(move || order.lock().push_str(name))));
            assert!(futures::poll!(jobs.last_mut().unwrap()).is_pending());
        }
        drop(busy);
        futures::future::try_join_all(jobs).await.unwrap();
        assert_eq!(*order.lock(), "eaeee");
    }

    #[test]
    fn one_consumer_cannot_fill_the_queue() {
        let (pool, eve) = (HashingPool::new(), Consumer::user("eve", false));
        let places: Vec<_> = std::iter::from_fn(|| pool.reserve(&eve).ok()).collect();
        assert_eq!(places.len(), QUEUE_MAX);
        assert!(pool.reserve(&Consumer::user("ann", false)).is_ok());
    }
}
