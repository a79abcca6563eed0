//! Exponential backoff with jitter. The jitter is seeded, so that simulations are reproducible.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_types::nanoseconds;

/// A seeded, lock-free random number generator for jitter, shared by all tasks.
#[derive(Debug)]
pub(crate) struct JitterRng(AtomicU64);

impl JitterRng {
    pub(crate) const fn new(seed: u64) -> Self {
        Self(AtomicU64::new(seed))
    }

    /// Returns the next SplitMix64 output (Steele, Lea, Flood: "Fast splittable pseudorandom number generators", 2014).
    fn next_u64(&self) -> u64 {
        let mut z = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed).wrapping_add(0x9e37_79b9_7f4a_7c15);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random duration between `time / 2` and `time`, so that callers that failed together do not retry
    /// together.
    pub(crate) fn jitter(&self, time: Duration) -> Duration {
        let half = time / 2;
        let spread = nanoseconds(half).max(1);
        half + Duration::from_nanos(self.next_u64() % spread)
    }
}

/// The backoff state of one retry loop. See [`crate::Router::back_off`].
#[derive(Debug, Clone)]
pub struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    /// Returns a backoff whose delay starts at `min` and doubles up to `max`.
    #[must_use]
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { next: min, max }
    }

    /// Returns the next delay, with jitter, and doubles the following one up to the maximum.
    pub(crate) fn next_delay(&mut self, rng: &JitterRng) -> Duration {
        let pause = rng.jitter(self.next);
        self.next = (self.next * 2).min(self.max);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_is_bounded_and_deterministic() {
        let run = |seed| {
            let (rng, mut backoff) =
                (JitterRng::new(seed), Backoff::new(Duration::from_millis(10), Duration::from_millis(80)));
            (0..8).map(|_| backoff.next_delay(&rng)).collect::<Vec<_>>()
        };
        let pauses = run(7);
        assert_eq!(pauses, run(7));
        assert_ne!(pauses, run(8));
        assert!(pauses[0] >= Duration::from_millis(5) && pauses[0] <= Duration::from_millis(10));
        assert!(pauses.iter().all(|pause| *pause <= Duration::from_millis(80)));
        assert!(pauses[7] >= Duration::from_millis(40));
    }
}
