//! Limits on rates. They leave waiting or rejecting to their callers.

use std::ops::Add;
use std::time::{Duration, Instant};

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

/// Counts events, such as log lines that clients can cause, in fixed windows of time. `T` is a reading of a monotonic
/// clock.
#[derive(Debug)]
pub struct RateLimit<T = Instant> {
    events_max: u32,
    window: Duration,
    window_start: Option<T>,
    events: u32,
    suppressed: u64,
}

impl<T: Copy + Ord + Add<Duration, Output = T>> RateLimit<T> {
    /// Returns a limit of `events_max` events per `window`.
    #[must_use]
    pub const fn new(events_max: u32, window: Duration) -> Self {
        Self { events_max, window, window_start: None, events: 0, suppressed: 0 }
    }

    /// Returns `None` if an event must be suppressed, and otherwise the number suppressed since the previous one.
    pub fn admit(&mut self, now: T) -> Option<u64> {
        if self.window_start.is_none_or(|start| now >= start + self.window) {
            (self.window_start, self.events) = (Some(now), 0);
        }
        if self.events == self.events_max {
            self.suppressed += 1;
            return None;
        }
        self.events += 1;
        Some(std::mem::take(&mut self.suppressed))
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
    fn events_over_the_limit_are_counted_in_the_next_window() {
        let window = Duration::from_secs(10);
        let mut limit = RateLimit::new(3, window);
        assert_eq!((0..10).filter_map(|_| limit.admit(START)).count(), 3);
        assert_eq!(limit.admit(START + window / 2), None);
        assert_eq!([limit.admit(START + window), limit.admit(START + window)], [Some(8), Some(0)]);
    }

    #[test]
    fn time_before_the_start_allows_no_burst() {
        assert_eq!(RateLimiter::starting_at(START).charge(BURST, BURST, START), BURST);
    }
}
