//! Runs background cleanup within the limits of the gateway.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use crate::Router;
use crate::state::txn::limiter::{CLEANUPS_MAX, ROLLBACKS_MAX};

/// Longest time that one yielding request reserves, so that resolution still ends if the replicas are far apart.
const YIELD_MAX: Duration = Duration::from_millis(250);

impl Router {
    /// Runs a cleanup task in the background, or skips it if too many are running.
    pub(crate) fn spawn_cleanup(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_with(self.shared.cleanup_limiter.try_acquire(CLEANUPS_MAX), task);
    }

    /// Runs a rollback in the background, with a lower concurrency limit than other cleanups.
    pub(super) fn spawn_rollback(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_with(self.shared.cleanup_limiter.try_acquire(ROLLBACKS_MAX), task);
    }

    fn spawn_with(&self, permit: Option<Arc<()>>, task: impl Future<Output = ()> + Send + 'static) {
        let Some(permit) = permit else {
            metrics::counter!("flotilla_txn_cleanups_skipped_total").increment(1);
            return;
        };
        let task = async move {
            task.await;
            drop(permit);
        };
        self.shared.tasks.spawn(task.boxed());
    }

    /// Lowers the rate limit after a request that has `worked` for so long and was asked to yield, so that the gateway
    /// has such a request in flight for at most 40 % of the time.
    pub(super) fn yield_after(&self, worked: Duration) {
        self.shared.cleanup_limiter.reserve_time((worked * 5 / 2).min(YIELD_MAX), self.shared.clock.mono());
    }

    /// Waits until the rate limit allows resolving another `locks` locks of a large transaction.
    pub(super) async fn throttle(&self, locks: usize, deadline: Duration) {
        let shared = &self.shared;
        let wait = shared.cleanup_limiter.reserve(locks, shared.config.txn.resolved_per_second, shared.clock.mono());
        if !wait.is_zero() {
            self.pause(wait, deadline).await;
        }
    }
}
