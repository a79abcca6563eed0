//! Rate limits for a store's background work: snapshots, consistency checks and garbage collection
//! (docs/design/durability.md, "Background work").
//!
//! A cluster setting gives the highest rate of each kind of work. [`StoreLoad::limit`] lowers it while the foreground
//! needs the disk or the CPU, and a [`flotilla_types::RateLimiter`] enforces the result.

use std::time::Duration;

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
pub const BURST: Duration = Duration::from_millis(100);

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_lowers_the_rate_but_never_stops_the_work() {
        let mebibytes = |backlog, has_many_requests| StoreLoad { backlog, has_many_requests }.limit(64 << 20) >> 20;
        assert_eq!([0, 35, 40, 50, 60, 70, 255].map(|backlog| mebibytes(backlog, false)), [64, 64, 32, 16, 8, 4, 4]);
        assert_eq!([0, 50, 70].map(|backlog| mebibytes(backlog, true)), [16, 16, 4]);
        let overloaded = StoreLoad { backlog: 100, has_many_requests: true };
        assert_eq!([2 << 20, 1000].map(|max_rate| overloaded.limit(max_rate)), [RATE_MIN, 1000]);
    }
}
