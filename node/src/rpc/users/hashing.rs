//! A bounded pool for hashing passwords.
//!
//! Hashing a password takes milliseconds of CPU time, and anybody who can connect can trigger it. It therefore runs off
//! the tokio runtime, on a small share of the cores, so that a flood of logins cannot delay Raft. Requests that do not
//! fit into their consumer's share of the queue are rejected with a retryable error.

use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::KvError;
use flotilla_types::budget::{self, Budget, Consumer};
use tokio::sync::Semaphore;
use tonic::Status;

use crate::rpc::status::{internal, kv_status};

/// Maximum number of requests of one consumer that wait or run: about a second of work for one thread.
const QUEUE_MAX: usize = 128;
const THREADS_MAX: usize = 4;
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Runs jobs on tokio's blocking threads, a few at a time and in the order of arrival.
pub(super) struct HashingPool {
    queue: Budget,
    threads: Arc<Semaphore>,
}

/// A place in the queue of a [`HashingPool`]. Dropping it frees the place.
pub(super) struct Reservation {
    place: budget::Reservation,
    threads: Arc<Semaphore>,
}

impl HashingPool {
    /// Returns a pool that uses up to a quarter of the cores, and at least one.
    pub(super) fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self::with_limits((cores / 4).clamp(1, THREADS_MAX), Budget::limit_for(QUEUE_MAX))
    }

    fn with_limits(threads: usize, queue: usize) -> Self {
        Self { queue: Budget::new(queue), threads: Arc::new(Semaphore::new(threads)) }
    }

    /// Takes a place in the queue, or fails with `OVERLOADED`.
    pub(super) fn reserve(&self, consumer: &Consumer) -> Result<Reservation, Status> {
        let full = |_| kv_status(&KvError::Overloaded { queue: "password hashing".into(), retry_after: RETRY_AFTER });
        let place = self.queue.share(consumer).try_reserve(1).map_err(full)?;
        Ok(Reservation { place, threads: Arc::clone(&self.threads) })
    }
}

impl Reservation {
    /// Waits for a thread and runs `job` on it.
    pub(super) async fn run<T: Send + 'static>(self, job: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
        let thread = self.threads.acquire_owned().await.expect("the semaphore is never closed");
        // The job owns the permits. Otherwise a client could exceed the limits by cancelling its requests.
        let permits = (self.place, thread);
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

    #[test]
    fn one_consumer_cannot_fill_the_queue() {
        let (pool, eve) = (HashingPool::new(), Consumer::user("eve", false));
        let places: Vec<_> = std::iter::from_fn(|| pool.reserve(&eve).ok()).collect();
        assert_eq!(places.len(), QUEUE_MAX);
        assert!(pool.reserve(&Consumer::user("ann", false)).is_ok());
    }
}
