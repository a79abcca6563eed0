//! A rate limit that computes delays, and leaves waiting or rejecting to its callers.

use std::time::Duration;

/// A token bucket that counts in time: work costs as long as it takes at the allowed rate. The rate may therefore
/// change between calls. Every `mono` is a reading of the same monotonic clock.
///
/// Work may be charged before or after it is done, and may exceed the burst. The excess delays later work.
#[derive(Debug, Default)]
pub struct RateLimiter {
    ready_at: Duration,
}

impl RateLimiter {
    /// Returns a limiter that has been idle only since `mono`. The default has been idle since the clock read zero.
    #[must_use]
    pub const fn starting_at(mono: Duration) -> Self {
        Self { ready_at: mono }
    }

    /// Returns the cost of `units` of work. A rate of zero counts as one.
    #[must_use]
    pub fn cost(units: u64, per_second: u64) -> Duration {
        Duration::from_secs_f64(units as f64 / per_second.max(1) as f64)
    }

    /// Charges `cost`, less up to `burst` of earlier idle time. Returns the new [`delay`](Self::delay).
    pub fn charge(&mut self, cost: Duration, burst: Duration, mono: Duration) -> Duration {
        self.ready_at = self.ready_at.max(mono.saturating_sub(burst)).saturating_add(cost);
        self.delay(mono)
    }

    /// Returns the time from which the rate allows more work.
    #[must_use]
    pub const fn ready_at(&self) -> Duration {
        self.ready_at
    }

    /// Returns how long it takes until the rate allows more work.
    #[must_use]
    pub const fn delay(&self, mono: Duration) -> Duration {
        self.ready_at.saturating_sub(mono)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BURST: Duration = Duration::from_millis(100);
    const START: Duration = Duration::from_secs(1);

    #[test]
    fn rate_is_enforced_after_a_burst() {
        let mut limiter = RateLimiter::default();
        let mut charge = |per_second, mono| limiter.charge(RateLimiter::cost(100, per_second), BURST, mono);
        assert_eq!(charge(1000, START), Duration::ZERO);
        let wait = (0..10).map(|_| charge(1000, START)).max().unwrap();
        assert_eq!(wait.as_millis(), 1000);
        assert_eq!(charge(100, START).as_millis(), 2000, "a new rate applies to the next work");
        assert_eq!(charge(1000, START * 60), Duration::ZERO, "idle time refills the bucket");
    }

    #[test]
    fn time_before_the_start_allows_no_burst() {
        assert_eq!(RateLimiter::starting_at(START).charge(BURST, BURST, START), BURST);
    }
}
