//! Decides when a simulated store suspends itself because its clock is unreliable (docs/design/leases.md, 1.4).
//!
//! A store suspends itself if its wall clock jumps by more than half the maximum offset, or if so many peers differ
//! from it by more than 0.8 of the maximum offset that the rest are not a majority. It resumes when a majority is
//! within half the maximum offset.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_types::StoreId;

use crate::runtime::time::MAX_OFFSET;

/// Compares one store's wall clock with its monotonic clock and with its peers' clocks.
#[derive(Debug)]
pub(crate) struct ClockMonitor {
    /// Wall clock reading at the previous check.
    wall: Duration,
    /// Monotonic clock reading at the previous check.
    mono: Duration,
    suspended: bool,
    /// Each sender's clock minus this store's clock, in milliseconds, as last measured. Cleared when this store's clock
    /// jumps.
    offsets: BTreeMap<StoreId, i64>,
    /// The other stores that share a range with this one. Only their offsets count.
    pub(crate) peers: BTreeSet<StoreId>,
}

impl ClockMonitor {
    pub(crate) const fn new(wall: Duration, mono: Duration) -> Self {
        Self { wall, mono, suspended: false, offsets: BTreeMap::new(), peers: BTreeSet::new() }
    }

    /// Records the measured offset of a peer's clock, which is positive if the peer is ahead.
    pub(crate) fn record_offset(&mut self, peer: StoreId, offset_ms: i64) {
        self.offsets.insert(peer, offset_ms);
    }

    /// Checks the clock before a raftstore step. Returns `Some(true)` if the store must suspend itself, `Some(false)`
    /// if it may resume, and `None` if nothing changed.
    pub(crate) fn check(&mut self, wall: Duration, mono: Duration) -> Option<bool> {
        let (wall_elapsed, mono_elapsed) = (wall.saturating_sub(self.wall), mono.saturating_sub(self.mono));
        let jumped = wall_elapsed.abs_diff(mono_elapsed) > MAX_OFFSET / 2 || wall + MAX_OFFSET / 2 < self.wall;
        (self.wall, self.mono) = (wall, mono);
        if jumped {
            self.offsets.clear();
        }
        let limit = |part: f64| i64::try_from(MAX_OFFSET.mul_f64(part).as_millis()).unwrap_or(i64::MAX);
        let is_majority = |count: usize| (count + 1) * 2 > self.peers.len() + 1;
        let offsets = || self.peers.iter().filter_map(|peer| self.offsets.get(peer));
        let near = offsets().filter(|offset| offset.abs() < limit(0.5)).count();
        let far = offsets().filter(|offset| offset.abs() > limit(0.8)).count();
        let suspended = match self.suspended {
            false => jumped || (far > 0 && !is_majority(self.peers.len() - far)),
            true => jumped || !is_majority(near),
        };
        (suspended != self.suspended).then(|| {
            self.suspended = suspended;
            suspended
        })
    }
}
