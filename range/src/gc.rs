//! MVCC garbage collection: the settings, the state of a range, and the rules that decide when work is worthwhile
//! (docs/design/durability.md, "MVCC garbage collection").
//!
//! ```text
//!  writes ─► AddGarbage ─► estimate ─► Gc ─► threshold ─► GC scan ─► flush ─► compaction
//!            └─────── leader, through the log ──────┘     └──────── each replica ───────┘
//! ```
//!
//! Only the leader decides to raise the threshold and to request a scan (`replica::leader::gc`). Each store then
//! removes the old versions from its disk independently (`raftstore::mvcc_gc` and `flotilla_storage::gc`).

mod estimate;
pub(crate) mod scan;

use std::time::Duration;

use flotilla_storage::engine::WriteBatch;
use flotilla_storage::keys::{self, RangeRecord};
use flotilla_types::{Protections, RangeId, RangeSettings, RecordError, Timestamp};

pub use self::estimate::GarbagePeriod;
pub(crate) use self::estimate::{Garbage, GarbageEstimate};
use self::scan::ScanProgress;

/// A GC scan leaves an MVCC tombstone in place after this many adjacent deleted entries. RocksDB steps over such a
/// run in a single call, so a scan can stop only between two runs.
pub const DELETED_RUN_MAX: u64 = 4096;
/// A background scan that has met this many deleted entries in a range has them compacted. They cost it about a tenth
/// of a second.
pub const COMPACT_DELETED_MIN: u64 = 512 << 10;
/// Less garbage than this many bytes, in a range and its neighbours, does not justify a compaction.
pub const COMPACT_GARBAGE_MIN: u64 = 4 << 20;
/// Less garbage than this many bytes justifies no scan. It keeps no two ranges from merging, even at the lowest
/// `range.max_size`.
const SCAN_GARBAGE_MIN: u64 = 512;
/// A scan needs another [`GcConfig::min_tombstones`] for each this many bytes of the range, which bounds its cost per
/// tombstone.
const BYTES_PER_MIN_TOMBSTONES: u64 = 4 << 20;

/// Settings for MVCC garbage collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GcConfig {
    /// How long a version stays readable after it was overwritten or deleted. `Event::Settings` replaces it with the
    /// cluster's TTL, and no threshold is raised before that.
    ///
    /// The TTL must exceed the maximum clock offset. It must also be at least four times the client retry window,
    /// because a retry is deduplicated by finding the version that the first attempt wrote.
    pub ttl: Duration,
    /// The smallest step by which garbage raises a range's threshold, and so the time between two such steps.
    pub interval: Duration,
    /// The estimated garbage, in bytes, at which raising the threshold is worthwhile in a range of any size.
    pub min_garbage_bytes: u64,
    /// The number of collectable MVCC tombstones at which every replica of a small range runs a GC scan.
    pub min_tombstones: u64,
}

impl GcConfig {
    /// The default TTL.
    pub const TTL: Duration = RangeSettings::DEFAULT.gc_ttl;
}

impl Default for GcConfig {
    fn default() -> Self {
        Self { ttl: Self::TTL, interval: Duration::from_secs(60), min_garbage_bytes: 1 << 20, min_tombstones: 4096 }
    }
}

/// Returns whether `garbage` is such a large part of `size` that reading or rewriting everything to remove it is
/// worthwhile: a fifth, or a 64th if a disk is nearly full.
#[must_use]
pub const fn is_dense(garbage: u64, size: u64, is_disk_full: bool) -> bool {
    garbage >= size / if is_disk_full { 64 } else { 5 }
}

/// What the store knows that decides about the garbage of one range.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GcRules<'a> {
    /// With the TTL of the range.
    pub(crate) config: GcConfig,
    pub(crate) protections: &'a Protections,
    /// Whether the disk of one of the range's replicas is nearly full.
    pub(crate) is_disk_full: bool,
}

impl GcRules<'_> {
    /// Returns whether a GC scan is worthwhile once the threshold is `threshold`. `size` is that of the range in bytes,
    /// if it is known.
    pub(crate) fn justifies_scan(&self, estimate: &GarbageEstimate, threshold: Timestamp, size: Option<u64>) -> bool {
        let Garbage { bytes, tombstones } = estimate.below(threshold).plus(estimate.unscanned());
        let parts = 1 + size.unwrap_or(0) / BYTES_PER_MIN_TOMBSTONES;
        tombstones >= self.config.min_tombstones.max(1).saturating_mul(parts)
            || (bytes >= SCAN_GARBAGE_MIN && size.is_some_and(|size| is_dense(bytes, size, self.is_disk_full)))
    }

    /// Returns whether raising the threshold to `threshold` is worthwhile.
    pub(crate) fn justifies_raise(&self, estimate: &GarbageEstimate, threshold: Timestamp, size: Option<u64>) -> bool {
        estimate.below(threshold).bytes >= self.config.min_garbage_bytes.max(1)
            || self.justifies_scan(estimate, threshold, size)
    }
}

/// The stored GC state of a replica, apart from its threshold. Most ranges have none, so the parts are boxed.
///
/// The estimate is replicated. The progress of the scan describes the local data: a Raft snapshot carries it together
/// with that data, but consistency checks skip it. Both halves of a split inherit the whole state, because it is
/// unknown which of them holds the garbage. That costs the other half one scan.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct GcState {
    estimate: Option<Box<GarbageEstimate>>,
    scan: Option<Box<ScanProgress>>,
}

impl GcState {
    /// Decodes the values of [`RangeRecord::Garbage`] and [`RangeRecord::GcScan`], where they exist.
    pub(crate) fn decode(estimate: Option<&[u8]>, scan: Option<&[u8]>) -> Result<Self, RecordError> {
        let estimate = estimate.map(GarbageEstimate::decode).transpose()?.map(Box::new);
        Ok(Self { estimate, scan: scan.map(ScanProgress::decode).transpose()?.map(Box::new) })
    }

    /// Adds the records of a new range to `batch`.
    pub(crate) fn write_records(&self, range: RangeId, batch: &mut WriteBatch) {
        if let Some(estimate) = &self.estimate {
            batch.put(keys::range_record(range, RangeRecord::Garbage), estimate.encode());
        }
        if let Some(scan) = &self.scan {
            batch.put(keys::range_record(range, RangeRecord::GcScan), scan.encode());
        }
    }

    pub(crate) fn estimate(&self) -> &GarbageEstimate {
        self.estimate.as_deref().unwrap_or(GarbageEstimate::empty())
    }

    pub(crate) const fn has_garbage(&self) -> bool {
        self.estimate.is_some()
    }

    fn update<R>(
        &mut self,
        range: RangeId,
        batch: &mut WriteBatch,
        change: impl FnOnce(&mut GarbageEstimate) -> R,
    ) -> R {
        let mut estimate = self.estimate.take().unwrap_or_default();
        let (result, key) = (change(&mut estimate), keys::range_record(range, RangeRecord::Garbage));
        if estimate.is_empty() {
            batch.delete(key);
        } else {
            batch.put(key, estimate.encode());
            self.estimate = Some(estimate);
        }
        result
    }

    /// Applies a leader's report of new garbage.
    pub(crate) fn add(&mut self, range: RangeId, garbage: GarbagePeriod, batch: &mut WriteBatch) {
        self.update(range, batch, |estimate| estimate.add(garbage));
    }

    /// Applies a higher threshold, and requests a scan if `scan` is set. Returns the garbage that becomes collectable.
    pub(crate) fn raise(
        &mut self,
        range: RangeId,
        threshold: Timestamp,
        scan: bool,
        batch: &mut WriteBatch,
    ) -> Garbage {
        if scan {
            self.request_scan(range, batch);
        }
        self.update(range, batch, |estimate| estimate.raise(threshold, scan))
    }

    /// Applies a merge with the right neighbour, whose threshold is also `threshold` and which has the garbage `right`
    /// above it. The neighbour's scan may not have finished on this store, so the merged range is scanned.
    pub(crate) fn absorb(
        &mut self,
        range: RangeId,
        right: Option<GarbagePeriod>,
        threshold: Timestamp,
        batch: &mut WriteBatch,
    ) {
        if let Some(garbage) = right {
            self.add(range, garbage, batch);
        }
        if threshold > Timestamp::ZERO {
            self.request_scan(range, batch);
        }
    }

    /// Returns the progress of the scan, or `None` if none is requested.
    pub(crate) fn scan(&self) -> Option<&ScanProgress> {
        self.scan.as_deref()
    }

    fn request_scan(&mut self, range: RangeId, batch: &mut WriteBatch) {
        let progress = self.scan.take().map_or_else(ScanProgress::default, |mut running| {
            running.repeats = true;
            *running
        });
        self.set_scan(range, Some(progress), batch);
    }

    /// Records that a pass begins, which covers all requests so far. Its first page stores that.
    pub(crate) fn begin_pass(&mut self) {
        self.scan.iter_mut().for_each(|scan| scan.repeats = false);
    }

    pub(crate) fn set_scan(&mut self, range: RangeId, progress: Option<ScanProgress>, batch: &mut WriteBatch) {
        let key = keys::range_record(range, RangeRecord::GcScan);
        match &progress {
            Some(progress) => batch.put(key, progress.encode()),
            None => batch.delete(key),
        }
        self.scan = progress.map(Box::new);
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
    fn scan_needs_garbage_in_proportion_to_the_range() {
        let protections = Protections::default();
        let scans = |bytes, tombstones, size, is_disk_full| {
            let mut estimate = GarbageEstimate::default();
            estimate.add(GarbagePeriod::at(at(1), Garbage { bytes, tombstones }));
            let rules = GcRules { config: GcConfig::default(), protections: &protections, is_disk_full };
            rules.justifies_scan(&estimate, at(2), Some(size))
        };
        assert!(scans(60 << 20, 0, 256 << 20, false) && !scans(40 << 20, 0, 256 << 20, false));
        assert!(scans(5 << 20, 0, 256 << 20, true), "less is enough on a full disk");
        assert!(scans(0, 4096, 1 << 20, false) && !scans(0, 4096, 256 << 20, false));
        assert!(scans(8 << 10, 0, 8 << 10, false), "a small range must shrink, so that it can be merged");
        assert!(!scans(100, 1, 100, false));
    }
}
