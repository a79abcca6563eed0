//! Cancel requests.
//!
//! A cancel request is not authenticated, and its secret key has only 32 bits. As in CockroachDB, a semaphore limits
//! the requests in progress, and one that matches no session keeps its permit for another second. That bounds both the
//! rate at which keys can be guessed and the messages that guesses cause, but does not slow down valid requests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flotilla_sql_lite::{Engine, Signal, SignalOutcome};
use tokio::sync::{Semaphore, oneshot};

use crate::auth::audit;

/// Maximum number of cancel requests in progress, and so of failed ones per [`FAILURE_PENALTY`].
const REQUESTS_MAX: usize = 256;
const FAILURE_PENALTY: Duration = Duration::from_secs(1);
/// Time for which a request waits for a permit before it is dropped. The port's connection limit bounds the queue.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(3);

/// Limits the cancel requests that the clients of one process send.
pub(super) struct CancelLimiter(Arc<Semaphore>);

impl CancelLimiter {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(REQUESTS_MAX)))
    }

    /// Handles a cancel request. Returns when it has taken effect or has failed, because a client takes the end of the
    /// connection as the sign that it can safely send its next statement.
    pub(super) async fn cancel(&self, engine: Engine, process_id: i32, secret: i32, remote: SocketAddr) {
        let attempt = async move {
            let outcome = engine.signal(process_id, Signal::CancelRequest { secret }).await;
            if outcome == Ok(SignalOutcome::Denied) {
                audit::failed_login(None, remote, "a cancel request has a wrong secret key");
            }
            outcome == Ok(SignalOutcome::Delivered)
        };
        let result = match self.run(attempt).await {
            Some(true) => "delivered",
            Some(false) => "failed",
            None => "dropped",
        };
        metrics::counter!("flotilla_sql_cancel_requests_total", "result" => result).increment(1);
    }

    /// Runs `attempt` under a permit and returns whether it succeeded, or `None` if no permit became free in time.
    async fn run(&self, attempt: impl Future<Output = bool> + Send + 'static) -> Option<bool> {
        let permit = tokio::time::timeout(QUEUE_TIMEOUT, Arc::clone(&self.0).acquire_owned()).await.ok()?.ok()?;
        let (reply, result) = oneshot::channel();
        // A task of its own holds the permit. A client could otherwise avoid the penalty by having its connection
        // evicted, which drops this future.
        tokio::spawn(async move {
            let succeeded = attempt.await;
            let _ = reply.send(succeeded);
            if !succeeded {
                tokio::time::sleep(FAILURE_PENALTY).await;
            }
            drop(permit);
        });
        result.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::time::Instant;

    use super::*;

    #[tokio::test]
    async fn only_failed_requests_delay_later_ones() {
        let limiter = CancelLimiter::new();
        assert_eq!(limiter.run(ready(true)).await, Some(true));
        assert_eq!(limiter.0.available_permits(), REQUESTS_MAX);
        let start = Instant::now();
        for _ in 0..=REQUESTS_MAX {
            assert_ne!(limiter.run(ready(false)).await, Some(true));
        }
        assert!(start.elapsed() >= FAILURE_PENALTY, "the last request must wait for the permit of the first");
    }
}
