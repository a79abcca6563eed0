//! Limits on background transaction cleanup, so that it does not crowd out foreground requests. Both the number of
//! concurrent tasks and the rate of lock resolution for large transactions are bounded.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{Key, RateLimiter, TxnId};
use parking_lot::Mutex;

/// Maximum number of concurrent cleanup tasks, so that an unavailable range cannot exhaust the memory of every gateway.
/// Further cleanups are skipped and left to the requests that run into their locks.
pub(crate) const CLEANUPS_MAX: usize = 16 << 10;
/// Rollbacks start only while fewer tasks than this are running. The remaining slots are reserved for other cleanups,
/// mainly those of committed transactions.
pub(crate) const ROLLBACKS_MAX: usize = CLEANUPS_MAX / 2;

/// The concurrency and rate limits that all cleanup tasks of a gateway share.
#[derive(Debug, Default)]
pub(crate) struct CleanupLimiter {
    /// Each running task holds a clone, so the reference count is the number of tasks plus one.
    running: Arc<()>,
    /// Limits the rate at which locks are resolved.
    rate: Mutex<RateLimiter>,
    /// The transaction and the scope of each running [`SpanCleanup`].
    span_cleanups: Arc<Mutex<BTreeSet<(TxnId, Key)>>>,
}

/// Marks a search for the locks of one transaction as running, until it is dropped.
#[derive(Debug)]
pub(crate) struct SpanCleanup {
    running: Arc<Mutex<BTreeSet<(TxnId, Key)>>>,
    id: (TxnId, Key),
}

impl Drop for SpanCleanup {
    fn drop(&mut self) {
        self.running.lock().remove(&self.id);
    }
}

impl CleanupLimiter {
    /// Registers a search for the locks of `txn` in the range that ends at `scope`, or in all ranges for `Key::MIN`.
    /// Returns `None` if one is running already.
    pub(crate) fn start_span_cleanup(&self, txn: TxnId, scope: Key) -> Option<SpanCleanup> {
        let id = (txn, scope);
        let is_new = self.span_cleanups.lock().insert(id.clone());
        is_new.then(|| SpanCleanup { running: Arc::clone(&self.span_cleanups), id })
    }

    /// Returns the number of running searches for locks.
    pub(crate) fn span_cleanups(&self) -> usize {
        self.span_cleanups.lock().len()
    }

    /// Returns a permit for one task, or `None` if `max` permits are already taken.
    pub(crate) fn try_acquire(&self, max: usize) -> Option<Arc<()>> {
        let permit = Arc::clone(&self.running);
        (Arc::strong_count(&permit) <= max).then_some(permit)
    }

    /// Reserves rate budget for resolving `locks` locks, and returns how long to wait before starting.
    pub(crate) fn reserve(&self, locks: usize, per_second: u32, mono: Duration) -> Duration {
        self.reserve_time(RateLimiter::cost(locks as u64, per_second.into()), mono)
    }

    /// Delays all later reservations by `time`, and returns how long the earlier ones still last.
    pub(crate) fn reserve_time(&self, time: Duration, mono: Duration) -> Duration {
        self.rate.lock().charge(time, Duration::ZERO, mono).saturating_sub(time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollbacks_use_at_most_half_of_the_permits() {
        let cleanup_limiter = CleanupLimiter::default();
        let abandoned: Vec<_> = std::iter::from_fn(|| cleanup_limiter.try_acquire(ROLLBACKS_MAX)).collect();
        let committed: Vec<_> = std::iter::from_fn(|| cleanup_limiter.try_acquire(CLEANUPS_MAX)).collect();
        assert_eq!(committed.len(), CLEANUPS_MAX / 2);
        drop(abandoned);
        assert!(
            cleanup_limiter.try_acquire(ROLLBACKS_MAX).is_none(),
            "every running task counts against the rollback limit"
        );
    }

    #[test]
    fn the_same_spans_of_a_transaction_are_cleaned_up_by_one_task_at_a_time() {
        let cleanup_limiter = CleanupLimiter::default();
        let start = |txn: u8, key: u8| cleanup_limiter.start_span_cleanup(TxnId([txn; 16]), Key::new(vec![key]));
        let first = start(1, 1).unwrap();
        let others = [(1, 1), (1, 1), (2, 1), (1, 2)].map(|(txn, key)| start(txn, key).is_some());
        assert_eq!(others, [false, false, true, true]);
        drop(first);
        assert!(start(1, 1).is_some());
    }

    #[test]
    fn rate_limit_is_shared_and_allows_no_burst_after_idling() {
        let (cleanup_limiter, ms) = (CleanupLimiter::default(), Duration::from_millis);
        assert_eq!(cleanup_limiter.reserve(100, 1000, ms(5000)), ms(0));
        assert_eq!(cleanup_limiter.reserve(100, 1000, ms(5000)), ms(100));
        assert_eq!(cleanup_limiter.reserve(100, 1000, ms(5050)), ms(150));
        assert_eq!(cleanup_limiter.reserve(100, 1000, ms(9000)), ms(0));
        assert_eq!(cleanup_limiter.reserve(100, 1000, ms(9000)), ms(100));
        assert_eq!(cleanup_limiter.reserve_time(ms(30), ms(9500)), ms(0));
        assert_eq!(cleanup_limiter.reserve(100, 1000, ms(9500)), ms(30));
    }
}
