//! MVCC garbage collection policy: the settings, the upper limit for a range's GC threshold, and the garbage estimate.
//!
//! Only the leader decides to raise the threshold (`replica::leader::gc`), based on its clock and its estimate of the
//! garbage. The new threshold takes effect on each replica when that replica applies the command. Each store then
//! removes the old versions from disk independently (`flotilla_storage::gc`).

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{RangeSettings, Timestamp, nanoseconds};

/// The number of buckets per TTL in a [`GarbageByAge`], and the maximum number of buckets that it keeps.
const BUCKETS_PER_TTL: u64 = 32;
const MAX_BUCKETS: usize = 128;

/// Tombstone GC leaves an MVCC tombstone in place after this many adjacent deleted entries. RocksDB steps over such a
/// run in a single call, so a scan can stop only between two runs.
pub const DELETED_RUN_MAX: u64 = 4096;
/// A background scan that has met this many deleted entries in a range has them compacted. They cost it about a tenth
/// of a second.
pub const COMPACT_DELETED_MIN: u64 = 512 << 10;

/// Settings for MVCC garbage collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GcConfig {
    /// How long a version stays readable after it was overwritten or deleted. `Event::Settings` replaces it with the
    /// cluster's TTL, and no threshold is raised before that.
    ///
    /// The TTL must exceed the maximum clock offset. It must also be at least four times the client retry window,
    /// because a retry is deduplicated by finding the version that the first attempt wrote.
    pub ttl: Duration,
    /// How often a leader checks whether raising the threshold is worthwhile.
    pub interval: Duration,
    /// The estimated garbage, in bytes, at which raising the threshold is worthwhile.
    pub min_garbage_bytes: u64,
    /// The number of collectable MVCC tombstones at which every replica of the range runs tombstone GC.
    pub min_tombstones: u64,
}

impl GcConfig {
    /// The default TTL.
    pub const TTL: Duration = RangeSettings::DEFAULT.gc_ttl;
}

impl Default for GcConfig {
    fn default() -> Self {
        Self { ttl: Self::TTL, interval: Duration::from_secs(600), min_garbage_bytes: 1 << 20, min_tombstones: 4096 }
    }
}

/// Returns the highest GC threshold that a range may have (docs/design/durability.md, "MVCC garbage collection").
///
/// The result is at most `now - ttl`, where `now` is the current time or the time at which the protected timestamps
/// were read. It is also below `protected`, the lowest protected timestamp in the range, and below `lock`, the
/// timestamp of the range's oldest lock, whose transaction may still read and commit there.
pub(crate) fn max_threshold(
    now: Timestamp,
    ttl: Duration,
    protected: Option<Timestamp>,
    lock: Option<Timestamp>,
) -> Timestamp {
    let below = [protected, lock].into_iter().flatten().map(before);
    below.fold(now.minus(ttl), Timestamp::min)
}

/// Returns the timestamp immediately before `timestamp`, saturating at zero.
fn before(timestamp: Timestamp) -> Timestamp {
    match (timestamp.logical.checked_sub(1), timestamp.wall.checked_sub(1)) {
        (Some(logical), _) => Timestamp { wall: timestamp.wall, logical },
        (None, Some(wall)) => Timestamp { wall, logical: u32::MAX },
        (None, None) => Timestamp::ZERO,
    }
}

/// A histogram of garbage (bytes or MVCC tombstones) by the time at which it became garbage, which is when the newer
/// version was written. Each key is the wall time, in nanoseconds, at which a bucket ends. The histogram is an estimate
/// and has a bounded size.
#[derive(Debug, Default)]
pub(crate) struct GarbageByAge(BTreeMap<u64, u64>);

impl GarbageByAge {
    pub(crate) const NONE: Self = Self(BTreeMap::new());

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records garbage that was created at `at`. The time is rounded up to the end of its bucket, so garbage never
    /// counts as collectable too early.
    pub(crate) fn add(&mut self, ttl: Duration, at: Timestamp, amount: u64) {
        if amount == 0 {
            return;
        }
        let width = (nanoseconds(ttl) / BUCKETS_PER_TTL).max(1);
        *self.0.entry((at.wall / width).saturating_add(1).saturating_mul(width)).or_default() += amount;
        while self.0.len() > MAX_BUCKETS
            && let Some((_, oldest)) = self.0.pop_first()
            && let Some(mut next) = self.0.first_entry()
        {
            *next.get_mut() += oldest;
        }
    }

    /// Undoes the rounding to times after `now`, which is large if the garbage was recorded under a long TTL.
    pub(crate) fn limit_to(&mut self, now: Timestamp) {
        let later: u64 = self.0.split_off(&now.wall).into_values().sum();
        if later > 0 {
            self.0.insert(now.wall, later);
        }
    }

    /// Returns the amount of garbage that `threshold` would make collectable.
    pub(crate) fn up_to(&self, threshold: Timestamp) -> u64 {
        self.0.range(..=threshold.wall).map(|(_, amount)| amount).sum()
    }

    /// Removes the garbage that `threshold` has made collectable.
    pub(crate) fn forget(&mut self, threshold: Timestamp) {
        self.0 = self.0.split_off(&threshold.wall.saturating_add(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(wall: u64) -> Timestamp {
        Timestamp::from_wall(wall)
    }

    #[test]
    fn threshold_stays_below_protections_and_locks() {
        let (now, ttl) = (at(1000), Duration::from_nanos(100));
        assert_eq!(max_threshold(now, ttl, None, None), at(900));
        assert_eq!(max_threshold(now, ttl, Some(at(950)), Some(at(990))), at(900));
        assert_eq!(max_threshold(now, ttl, None, Some(at(900))), Timestamp { wall: 899, logical: u32::MAX });
        assert_eq!(
            max_threshold(now, ttl, Some(Timestamp { wall: 7, logical: 3 }), Some(at(900))),
            Timestamp { wall: 7, logical: 2 }
        );
        assert_eq!(max_threshold(now, ttl, Some(Timestamp::ZERO), None), Timestamp::ZERO);
        assert_eq!(max_threshold(at(5), ttl, None, None), Timestamp::ZERO);
    }

    #[test]
    fn garbage_counts_from_its_bucket_until_collected() {
        let ttl = Duration::from_nanos(320);
        let mut ages = GarbageByAge::default();
        ages.add(ttl, at(1005), 7);
        ages.add(ttl, at(1007), 1);
        ages.add(ttl, at(1100), 2);
        assert_eq!((ages.up_to(at(1009)), ages.up_to(at(1010)), ages.up_to(at(1200))), (0, 8, 10));
        ages.forget(at(1050));
        assert_eq!((ages.up_to(at(1050)), ages.up_to(at(2000))), (0, 2));
        ages.forget(at(2000));
        assert!(ages.is_empty());
    }

    #[test]
    fn histogram_stays_bounded_and_keeps_its_total() {
        let ttl = Duration::from_nanos(320);
        let mut ages = GarbageByAge::default();
        (0..10_000).for_each(|n| ages.add(ttl, at(n * 10), 1));
        assert!(ages.0.len() <= MAX_BUCKETS);
        assert_eq!(ages.up_to(Timestamp::MAX), 10_000);
    }
}
