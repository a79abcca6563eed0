//! Limits on background transaction cleanup, so that it does not crowd out foreground requests. Both the number of
//! concurrent tasks and the rate of lock resolution for large transactions are bounded.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_types::nanoseconds;
use futures::FutureExt;

use crate::Router;

/// Maximum number of concurrent cleanup tasks, so that an unavailable range cannot exhaust the memory of every gateway.
/// Further cleanups are skipped and left to the requests that run into their locks.
const BEHIND_MAX: usize = 16 << 10;
/// Rollbacks start only while fewer tasks than this are running. The remaining slots are reserved for other cleanups,
/// mainly those of committed transactions.
const ABANDONED_MAX: usize = BEHIND_MAX / 2;

/// The concurrency and rate limits that all cleanup tasks of a gateway share.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// Each running task holds a clone, so the reference count is the number of tasks plus one.
    running: Arc<()>,
    /// The monotonic time, in nanoseconds, at which the next batch of locks may be resolved.
    next: AtomicU64,
}

impl Pace {
    /// Returns a permit for one task, or `None` if `max` permits are already taken.
    fn place(&self, max: usize) -> Option<Arc<()>> {
        let place = Arc::clone(&self.running);
        (Arc::strong_count(&place) <= max).then_some(place)
    }

    /// Reserves rate budget for resolving `locks` locks, and returns how long to wait before starting.
    fn book(&self, locks: usize, per_second: u32, mono: Duration) -> Duration {
        let cost = (locks as u64).saturating_mul(1_000_000_000) / u64::from(per_second.max(1));
        let next = |next: u64| Some(next.max(nanoseconds(mono)).saturating_add(cost));
        let booked = self.next.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
        Duration::from_nanos(booked.unwrap_or_default()).saturating_sub(mono)
    }
}

impl Router {
    /// Runs a cleanup task in the background, or skips it if too many are running.
    pub(super) fn behind(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.run_in(self.shared.pace.place(BEHIND_MAX), task);
    }

    /// Runs a rollback in the background, with a lower concurrency limit than other cleanups.
    pub(super) fn behind_commits(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.run_in(self.shared.pace.place(ABANDONED_MAX), task);
    }

    fn run_in(&self, place: Option<Arc<()>>, task: impl Future<Output = ()> + Send + 'static) {
        let Some(place) = place else {
            metrics::counter!("flotilla_txn_cleanups_skipped_total").increment(1);
            return;
        };
        let task = async move {
            task.await;
            drop(place);
        };
        self.shared.tasks.spawn(task.boxed());
    }

    /// Waits until the rate limit allows resolving another `locks` locks of a large transaction.
    pub(super) async fn keep_pace(&self, locks: usize, deadline: Duration) {
        let wait = self.shared.pace.book(locks, self.shared.config.txn.resolved_per_second, self.shared.clock.mono());
        if !wait.is_zero() {
            self.pause(wait, deadline).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transactions_that_are_given_up_leave_half_of_the_places_to_those_that_committed() {
        let pace = Pace::default();
        let abandoned: Vec<_> = std::iter::from_fn(|| pace.place(ABANDONED_MAX)).collect();
        let committed: Vec<_> = std::iter::from_fn(|| pace.place(BEHIND_MAX)).collect();
        assert_eq!(committed.len(), BEHIND_MAX / 2);
        drop(abandoned);
        assert!(pace.place(ABANDONED_MAX).is_none(), "all places count");
    }

    #[test]
    fn all_clean_ups_together_keep_the_pace_and_time_that_was_not_used_is_not_saved_up() {
        let (pace, ms) = (Pace::default(), Duration::from_millis);
        assert_eq!(pace.book(100, 1000, ms(5000)), ms(0));
        assert_eq!(pace.book(100, 1000, ms(5000)), ms(100));
        assert_eq!(pace.book(100, 1000, ms(5050)), ms(150));
        assert_eq!(pace.book(100, 1000, ms(9000)), ms(0));
        assert_eq!(pace.book(100, 1000, ms(9000)), ms(100));
    }
}
