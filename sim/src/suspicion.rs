//! Decides when a simulated store suspends itself because its clock is unreliable (docs/design/leases.md, 1.4).
//!
//! A store suspends itself if its wall clock jumps by more than half the maximum offset, or if so many peers differ
//! from it by more than 0.8 of the maximum offset that the rest are not a majority. It resumes when a majority is
//! within half the maximum offset.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::StoreId;

use crate::time::MAX_OFFSET;

/// Compares one store's wall clock with its monotonic clock and with its peers' clocks.
#[derive(Debug)]
pub(crate) struct Suspicion {
    wall: Duration,
    mono: Duration,
    suspended: bool,
    /// Each peer's latest clock offset in milliseconds. Cleared when the local clock jumps.
    offsets: BTreeMap<StoreId, i64>,
    /// Number of peer stores, excluding this store.
    pub(crate) peers: usize,
}

impl Suspicion {
    pub(crate) const fn new(wall: Duration, mono: Duration) -> Self {
        Self { wall, mono, suspended: false, offsets: BTreeMap::new(), peers: 0 }
    }

    /// Records the measured offset of a peer's clock.
    pub(crate) fn measured(&mut self, peer: StoreId, offset_ms: i64) {
        self.offsets.insert(peer, offset_ms);
    }

    /// Checks the clock before a raftstore step. Returns `Some(true)` if the store must suspend itself, `Some(false)`
    /// if it may resume, and `None` if nothing changed.
    pub(crate) fn look(&mut self, wall: Duration, mono: Duration) -> Option<bool> {
        let (passed, true_passed) = (wall.saturating_sub(self.wall), mono.saturating_sub(self.mono));
        let parted = passed.abs_diff(true_passed) > MAX_OFFSET / 2 || wall + MAX_OFFSET / 2 < self.wall;
        (self.wall, self.mono) = (wall, mono);
        if parted {
            self.offsets.clear();
        }
        let limit = |part: f64| i64::try_from(MAX_OFFSET.mul_f64(part).as_millis()).unwrap_or(i64::MAX);
        let most = |count: usize| (count + 1) * 2 > self.peers + 1;
        let near = self.offsets.values().filter(|offset| offset.abs() < limit(0.5)).count();
        let far = self.offsets.values().filter(|offset| offset.abs() > limit(0.8)).count();
        let suspended = match self.suspended {
            false => parted || (far > 0 && !most(self.peers.saturating_sub(far))),
            true => parted || !most(near),
        };
        (suspended != self.suspended).then(|| {
            self.suspended = suspended;
            suspended
        })
    }
}
