//! Adaptive limit on the number of requests in flight.
//!
//! When clients send more than the CPUs can process, tokio's run queue grows and every request slows down. A fixed
//! limit cannot detect this, because a request in flight may just be waiting for a remote quorum, which costs no CPU.
//! The limiter therefore measures scheduling delay: a probe task sleeps and records how late it wakes up.
//!
//! While the delay exceeds `TARGET_DELAY`, the limit drops to the number of requests that would meet the target.
//! Otherwise it grows by an eighth per probe, up to the configured maximum. A request that gets no slot is rejected
//! before any work is done for it, which is much cheaper than executing it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_types::Priority;
use metrics::Gauge;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// Scheduling delay above which the limit is lowered.
const TARGET_DELAY: Duration = Duration::from_millis(100);
/// Lower bound of the adaptive limit. If the delay is high with this few requests, other work is using the CPUs, and
/// rejecting requests would not help.
const LIMIT_MIN: usize = 256;

/// Extra slots for keepalives, so that sessions do not expire because their node is overloaded.
const KEEP_ALIVE_SLOTS: usize = 256;
/// Extra slots for `Admin` RPCs, so that an operator can reach an overloaded node.
const ADMIN_SLOTS: usize = 64;

/// Counts the requests in flight against a limit that adapts to scheduling delay.
#[derive(Debug)]
pub(super) struct ConcurrencyLimiter {
    in_flight: AtomicUsize,
    /// The current limit. Never exceeds `max`.
    limit: AtomicUsize,
    max: usize,
    /// If false, `limit` stays at `max`.
    is_adaptive: bool,
    /// Wakes the idle probe task when a request arrives or the limiter is dropped.
    wake_probe: Arc<Notify>,
}

impl Drop for ConcurrencyLimiter {
    fn drop(&mut self) {
        self.wake_probe.notify_one();
    }
}

impl ConcurrencyLimiter {
    /// Creates a limiter and spawns its probe task, which ends when the limiter is dropped.
    pub(super) fn start(max: usize, is_adaptive: bool) -> Arc<Self> {
        let (in_flight, limit) = (AtomicUsize::new(0), AtomicUsize::new(max));
        let limiter = Arc::new(Self { in_flight, limit, max, is_adaptive, wake_probe: Arc::default() });
        tokio::spawn(probe(Arc::downgrade(&limiter), Arc::clone(&limiter.wake_probe)));
        limiter
    }

    /// Acquires up to `wanted` slots and returns the number acquired.
    pub(super) fn acquire(&self, wanted: usize, priority: Priority) -> usize {
        self.acquire_below(self.limit_for(priority), wanted)
    }

    /// Acquires a slot for a keepalive. Returns false if even the extra slots are in use.
    pub(super) fn acquire_keep_alive(&self) -> bool {
        self.acquire_below(self.max + KEEP_ALIVE_SLOTS, 1) == 1
    }

    /// Returns whether a request of `priority` would get a slot now.
    pub(super) fn has_free_slot(&self, priority: Priority) -> bool {
        self.in_flight.load(Ordering::Relaxed) < self.limit_for(priority)
    }

    /// Acquires a slot for an `Admin` RPC. Returns false if even the extra slots are in use.
    pub(super) fn acquire_admin(&self) -> bool {
        self.acquire_below(self.max + KEEP_ALIVE_SLOTS + ADMIN_SLOTS, 1) == 1
    }

    /// Returns the number of slots that can be taken before three quarters of the current limit are in use.
    pub(super) fn spare(&self) -> usize {
        (self.limit_for(Priority::Normal) / 4 * 3).saturating_sub(self.in_flight.load(Ordering::Relaxed))
    }

    fn acquire_below(&self, limit: usize, wanted: usize) -> usize {
        let free = |in_flight: usize| wanted.min(limit.saturating_sub(in_flight));
        let before = self
            .in_flight
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |in_flight| Some(in_flight + free(in_flight)));
        let before = before.unwrap_or_else(|in_flight| in_flight);
        if before == 0 {
            self.wake_probe.notify_one();
        }
        free(before)
    }

    pub(super) fn release(&self, count: usize) {
        self.in_flight.fetch_sub(count, Ordering::Relaxed);
    }

    /// Returns whether a request that already holds a slot would also have been admitted at `priority`.
    pub(super) fn would_admit(&self, priority: Priority) -> bool {
        self.in_flight.load(Ordering::Relaxed) <= self.limit_for(priority)
    }

    /// Returns the limit for `priority`. High priority ignores the adaptive limit, and low priority gets half of it.
    fn limit_for(&self, priority: Priority) -> usize {
        let limit = self.limit.load(Ordering::Relaxed);
        match priority {
            Priority::High => self.max,
            Priority::Normal => limit,
            Priority::Low => limit / 2,
        }
    }

    /// Returns whether probing can pause: no request is in flight and the limit is at its maximum.
    fn is_idle(&self) -> bool {
        self.in_flight.load(Ordering::Relaxed) == 0 && self.limit.load(Ordering::Relaxed) == self.max
    }

    /// Updates the limit from a measured scheduling delay.
    fn adjust(&self, delay: Duration) {
        if !self.is_adaptive {
            return;
        }
        let (in_flight, limit) = (self.in_flight.load(Ordering::Relaxed), self.limit.load(Ordering::Relaxed));
        self.limit.store(next_limit(limit, in_flight, delay).min(self.max), Ordering::Relaxed);
    }
}

/// Computes the next limit from the scheduling delay that was measured with `in_flight` requests.
fn next_limit(limit: usize, in_flight: usize, delay: Duration) -> usize {
    if delay <= TARGET_DELAY {
        return limit + limit / 8 + 1;
    }
    // Each task waits for those ahead of it, so the delay is proportional to the number of requests.
    let fit = in_flight as f64 * TARGET_DELAY.div_duration_f64(delay);
    (fit as usize).clamp(LIMIT_MIN.min(limit), limit)
}

async fn probe(limiter: Weak<ConcurrencyLimiter>, wake_probe: Arc<Notify>) {
    let gauge: Gauge = metrics::gauge!("flotilla_requests_in_flight_limit");
    loop {
        let due = Instant::now() + PROBE_INTERVAL;
        sleep_until(due).await;
        let Some(limiter) = limiter.upgrade() else { return };
        limiter.adjust(Instant::now().saturating_duration_since(due));
        gauge.set(limiter.limit.load(Ordering::Relaxed) as f64);
        if limiter.is_idle() {
            drop(limiter);
            wake_probe.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn limit_drops_while_runtime_is_blocked_and_then_recovers() {
        let limiter = ConcurrencyLimiter::start(1_000, true);
        assert_eq!(limiter.acquire(2_000, Priority::Normal), 1_000);
        while limiter.would_admit(Priority::Normal) {
            std::thread::sleep(TARGET_DELAY * 2);
            tokio::task::yield_now().await;
        }
        assert!(limiter.would_admit(Priority::High));
        while !limiter.would_admit(Priority::Normal) {
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    #[test]
    fn limit_scales_with_delay_within_bounds() {
        assert_eq!(next_limit(4_096, 2_000, TARGET_DELAY * 4), 500);
        assert_eq!(next_limit(4_096, 300, TARGET_DELAY * 4), LIMIT_MIN);
        assert_eq!(next_limit(40, 40, TARGET_DELAY * 4), 40, "a configured maximum below LIMIT_MIN is kept");
        assert_eq!(next_limit(300, 2_000, TARGET_DELAY * 2), 300, "a high delay never raises the limit");
        let probes = std::iter::successors(Some(LIMIT_MIN), |limit| Some(next_limit(*limit, 0, TARGET_DELAY)))
            .take_while(|limit| *limit < 4_096);
        assert!(probes.count() < 50, "the limit recovers within a second");
    }

    #[test]
    fn higher_priority_gets_more_slots() {
        let limiter = ConcurrencyLimiter {
            in_flight: AtomicUsize::new(0),
            limit: AtomicUsize::new(10),
            max: 12,
            is_adaptive: true,
            wake_probe: Arc::default(),
        };
        assert_eq!(limiter.acquire(9, Priority::Low), 5);
        assert_eq!(limiter.acquire(9, Priority::Low), 0);
        assert_eq!(limiter.acquire(9, Priority::Normal), 5);
        assert_eq!(limiter.acquire(9, Priority::Normal), 0);
        assert_eq!(limiter.acquire(9, Priority::High), 2);
        assert!(limiter.acquire_admin() && limiter.spare() == 0);
        limiter.release(9);
        assert_eq!(limiter.acquire(9, Priority::Low), 1);
    }
}
