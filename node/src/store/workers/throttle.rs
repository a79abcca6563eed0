//! Applies the cluster's rate limits, and the store's load, to the work of the background threads
//! (`flotilla_range::rate`).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use flotilla_range::rate::{BURST, StoreLoad};
use flotilla_storage::engine::Engine;
use flotilla_types::{RangeSettings, RateLimiter};
use parking_lot::Mutex;

/// The inputs of a store's rate limits.
pub(crate) struct Rates {
    /// The defaults, until the node has read the cluster settings.
    settings: Mutex<RangeSettings>,
    /// Weak, so that a store's handle does not keep the engine open.
    engine: Weak<dyn Engine>,
    has_many_requests: Arc<AtomicBool>,
}

impl Rates {
    pub(crate) fn new(engine: &Arc<dyn Engine>, has_many_requests: Arc<AtomicBool>) -> Arc<Self> {
        Arc::new(Self { settings: Mutex::default(), engine: Arc::downgrade(engine), has_many_requests })
    }

    /// Returns the default rates of a store without load.
    #[cfg(test)]
    pub(crate) fn idle() -> Arc<Self> {
        let engine: Arc<dyn Engine> = Arc::new(flotilla_storage::memory::MemoryEngine::new());
        Self::new(&engine, Arc::default())
    }

    /// Changes the rates, including those of the work in progress.
    pub(crate) fn set(&self, settings: RangeSettings) {
        *self.settings.lock() = settings;
    }

    pub(crate) fn settings(&self) -> RangeSettings {
        *self.settings.lock()
    }

    pub(crate) fn load(&self) -> StoreLoad {
        let backlog = self.engine.upgrade().map_or(0, |engine| engine.backlog());
        StoreLoad { backlog, has_many_requests: self.has_many_requests.load(Ordering::Relaxed) }
    }

    /// Returns a new limiter for one direction of snapshot transfers.
    pub(crate) fn for_snapshots(self: &Arc<Self>) -> Throttle {
        self.throttle(|settings| settings.snapshot_bytes_per_second)
    }

    /// Returns a new limiter for the reads of consistency checks.
    pub(crate) fn for_checks(self: &Arc<Self>) -> Throttle {
        self.throttle(|settings| settings.check_bytes_per_second)
    }

    fn throttle(self: &Arc<Self>, max_rate: fn(&RangeSettings) -> u64) -> Throttle {
        Throttle { rates: Arc::clone(self), max_rate, limiter: Mutex::default(), created_at: Instant::now() }
    }
}

/// The rate limit of one kind of work, which all threads that do it share.
pub(crate) struct Throttle {
    rates: Arc<Rates>,
    max_rate: fn(&RangeSettings) -> u64,
    limiter: Mutex<RateLimiter>,
    created_at: Instant,
}

impl Throttle {
    /// Reserves `bytes`, and returns how long the caller must wait before using them.
    pub(crate) fn reserve(&self, bytes: usize) -> Duration {
        let rate = self.rates.load().limit((self.max_rate)(&self.rates.settings()));
        self.limiter.lock().charge(RateLimiter::cost(bytes as u64, rate), BURST, self.created_at.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_and_load_apply_to_work_in_progress() {
        let rates = Rates::idle();
        let (snapshots, checks) = (rates.for_snapshots(), rates.for_checks());
        // The limiters compute waits of hours, which the duration of the test does not change.
        let hours = |throttle: &Throttle| (throttle.reserve(3600 * (128 << 20)).as_secs() + 1800) / 3600;
        assert_eq!([hours(&snapshots), hours(&checks)], [1, 4]);
        rates.set(RangeSettings { snapshot_bytes_per_second: 64 << 20, ..RangeSettings::DEFAULT });
        assert_eq!(hours(&snapshots), 1 + 2);
        rates.has_many_requests.store(true, Ordering::Relaxed);
        assert_eq!(hours(&snapshots), 1 + 2 + 8);
    }
}
