//! Rate limits for a store's background work: snapshots, consistency checks and garbage collection
//! (docs/design/durability.md, "Background work").
//!
//! A cluster setting gives the highest rate of each kind of work. [`StoreLoad::limit`] lowers it while the foreground
//! needs the disk or the CPU, and a [`RateLimiter`] enforces the result.

use std::time::Duration;

use parking_lot::Mutex;

/// The engine backlog, in percent, above which background work slows down. L0 files alone take the backlog to
/// about 33 % between two ordinary compactions.
const BACKLOG_NORMAL: u8 = 35;
/// Each further step of this many percentage points halves the rate, up to `HALVINGS_MAX` times.
const BACKLOG_STEP: u8 = 10;
const HALVINGS_MAX: u8 = 4;
/// How often the rate is halved while the store serves many foreground requests.
const BUSY_HALVINGS: u8 = 2;
/// Load lowers no rate below this many bytes per second, so that repairs finish and transfers do not time out.
const RATE_MIN: u64 = 1 << 20;
/// Burst size after an idle period, as a duration at the current rate. It amortises a thread wake-up.
const BURST: Duration = Duration::from_millis(100);

/// The foreground load of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StoreLoad {
    /// The engine's backlog, in percent of the level at which it stalls writes.
    pub backlog: u8,
    /// Whether the store serves many foreground requests.
    pub has_many_requests: bool,
}

impl StoreLoad {
    /// Returns the factor by which background work slows down, from 1 to 16.
    #[must_use]
    pub fn slowdown(self) -> u32 {
        let for_backlog = self.backlog.saturating_sub(BACKLOG_NORMAL).div_ceil(BACKLOG_STEP).min(HALVINGS_MAX);
        1 << for_backlog.max(if self.has_many_requests { BUSY_HALVINGS } else { 0 })
    }

    /// Returns the bytes per second that remain of `max_rate` under this load.
    #[must_use]
    pub fn limit(self, max_rate: u64) -> u64 {
        (max_rate / u64::from(self.slowdown())).max(RATE_MIN.min(max_rate))
    }
}

/// A thread-safe token bucket whose rate may change between calls. It computes delays and leaves the waiting to its
/// callers.
#[derive(Debug, Default)]
pub struct RateLimiter {
    /// The monotonic time at which all bytes reserved so far will have been paid for.
    paid_until: Mutex<Duration>,
}

impl RateLimiter {
    /// Reserves `bytes` at the monotonic time `mono`, and returns how long the caller must wait before it continues.
    #[must_use]
    pub fn reserve(&self, bytes: u64, bytes_per_second: u64, mono: Duration) -> Duration {
        let cost = Duration::from_secs_f64(bytes as f64 / bytes_per_second.max(1) as f64);
        let mut paid = self.paid_until.lock();
        *paid = (*paid).max(mono.saturating_sub(BURST)) + cost;
        paid.saturating_sub(mono)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_enforced_after_a_burst() {
        let (limiter, start) = (RateLimiter::default(), Duration::from_secs(1));
        assert_eq!(limiter.reserve(100, 1000, start), Duration::ZERO);
        let wait = (0..10).map(|_| limiter.reserve(100, 1000, start)).max().unwrap();
        assert_eq!(wait.as_millis(), 1000);
        assert_eq!(limiter.reserve(100, 100, start).as_millis(), 2000, "a new rate applies to the next bytes");
        assert_eq!(limiter.reserve(100, 1000, start * 60), Duration::ZERO, "idle time refills the bucket");
    }

    #[test]
    fn load_lowers_the_rate_but_never_stops_the_work() {
        let mebibytes = |backlog, has_many_requests| StoreLoad { backlog, has_many_requests }.limit(64 << 20) >> 20;
        assert_eq!([0, 35, 40, 50, 60, 70, 255].map(|backlog| mebibytes(backlog, false)), [64, 64, 32, 16, 8, 4, 4]);
        assert_eq!([0, 50, 70].map(|backlog| mebibytes(backlog, true)), [16, 16, 4]);
        let overloaded = StoreLoad { backlog: 100, has_many_requests: true };
        assert_eq!([2 << 20, 1000].map(|max_rate| overloaded.limit(max_rate)), [RATE_MIN, 1000]);
    }
}
