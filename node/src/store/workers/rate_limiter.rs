//! A token bucket that limits a byte rate.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Burst size after an idle period, as a duration at the configured rate. It is large enough to amortise a thread
/// wake-up.
const BURST: Duration = Duration::from_millis(100);

/// A thread-safe token bucket. It computes delays and leaves the sleeping to its callers.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    bytes_per_second: f64,
    /// The time at which all bytes reserved so far will have been paid for.
    paid_until: Mutex<Instant>,
}

impl RateLimiter {
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: bytes_per_second.max(1) as f64, paid_until: Mutex::new(Instant::now()) }
    }

    /// Reserves `bytes`, and returns how long the caller must wait before using them.
    pub(crate) fn reserve(&self, bytes: usize, now: Instant) -> Duration {
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second);
        let mut paid = self.paid_until.lock();
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        *paid = (*paid).max(earliest) + cost;
        paid.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_enforced_after_a_burst() {
        let limiter = RateLimiter::new(1000);
        let start = Instant::now() + Duration::from_secs(1);
        assert_eq!(limiter.reserve(100, start), Duration::ZERO);
        let waits = (0..10).map(|_| limiter.reserve(100, start)).max().unwrap();
        assert_eq!(waits.as_millis(), 1000);
        assert_eq!(
            limiter.reserve(100, start + Duration::from_secs(60)),
            Duration::ZERO,
            "idle time refills the bucket"
        );
    }
}
