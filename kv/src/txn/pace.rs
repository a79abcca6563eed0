//! What goes on behind the callers' backs does not take the stores from those who wait: how many clean-ups run at once, and how fast
//! the locks of large transactions are cleared.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_types::nanoseconds;
use futures::FutureExt;

use crate::Router;

/// Clean-ups that run at once. What is beyond is left to whoever meets it: a range that is gone for a minute must not fill the memory
/// of all gateways.
const BEHIND_MAX: usize = 16 << 10;
/// From so many on no transaction is given up here: such a range must not keep commits from being finished, either.
const ABANDONED_MAX: usize = BEHIND_MAX / 2;

/// Shared by all clean-ups of a gateway.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// One reference for each clean-up that runs, besides this one.
    running: Arc<()>,
    /// When the next locks may be cleared, in nanoseconds of monotonic time.
    next: AtomicU64,
}

impl Pace {
    /// A place for one more clean-up, if no more than so many are taken.
    fn place(&self, max: usize) -> Option<Arc<()>> {
        let place = Arc::clone(&self.running);
        (Arc::strong_count(&place) <= max).then_some(place)
    }

    /// Books a time for so many locks, and returns how long to wait for it.
    fn book(&self, locks: usize, per_second: u32, mono: Duration) -> Duration {
        let cost = (locks as u64).saturating_mul(1_000_000_000) / u64::from(per_second.max(1));
        let next = |next: u64| Some(next.max(nanoseconds(mono)).saturating_add(cost));
        let booked = self.next.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
        Duration::from_nanos(booked.unwrap_or_default()).saturating_sub(mono)
    }
}

impl Router {
    /// Carries out a clean-up behind everybody's back.
    pub(super) fn behind(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.run_in(self.shared.pace.place(BEHIND_MAX), task);
    }

    /// The same for a transaction that is given up: those that committed go first.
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

    /// Before more locks of a large transaction are cleared.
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
