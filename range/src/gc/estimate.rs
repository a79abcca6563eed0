//! The replicated estimate of a range's MVCC garbage, by age.
//!
//! The leader adds to its Raft entries how much garbage their writes create, and every replica sums that up alike.
//! The estimate therefore survives elections, restarts and snapshots, like the `GCBytesAge` of CockroachDB. It only
//! decides when work is worthwhile, so an error delays the collection or wastes a scan, and never loses data.

use bytes::Bytes;
use flotilla_types::{RecordError, RecordReader, RecordWriter, Timestamp};

const FORMAT_VERSION: u8 = 1;
/// The maximum number of periods in an estimate. The record is rewritten with every report, so it must stay small.
const PERIODS_MAX: usize = 8;

/// An amount of garbage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Garbage {
    /// The size of the overwritten versions and the MVCC tombstones, before compression.
    pub(crate) bytes: u64,
    /// The number of MVCC tombstones.
    pub(crate) tombstones: u64,
}

impl Garbage {
    const NONE: Self = Self { bytes: 0, tombstones: 0 };

    pub(crate) const fn plus(self, other: Self) -> Self {
        let tombstones = self.tombstones.saturating_add(other.tombstones);
        Self { bytes: self.bytes.saturating_add(other.bytes), tombstones }
    }

    pub(crate) const fn minus(self, other: Self) -> Self {
        let tombstones = self.tombstones.saturating_sub(other.tombstones);
        Self { bytes: self.bytes.saturating_sub(other.bytes), tombstones }
    }
}

/// Garbage that is assumed to have been created at an even rate between two wall times, in nanoseconds. A version
/// becomes garbage when the next one is written, and an MVCC tombstone is garbage from the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GarbagePeriod {
    pub(crate) first: u64,
    /// At or above `first`.
    pub(crate) last: u64,
    pub(crate) amount: Garbage,
}

impl GarbagePeriod {
    pub(crate) const fn at(timestamp: Timestamp, amount: Garbage) -> Self {
        Self { first: timestamp.wall, last: timestamp.wall, amount }
    }

    /// Returns the period that covers both `self` and `other`.
    pub(crate) fn join(self, other: Option<Self>) -> Self {
        let Some(Self { first, last, amount }) = other else { return self };
        Self { first: self.first.min(first), last: self.last.max(last), amount: self.amount.plus(amount) }
    }

    /// Returns the part that was created before the wall time `wall`.
    fn before(&self, wall: u64) -> Garbage {
        let length = u128::from(self.last - self.first) + 1;
        let elapsed = u128::from(wall.saturating_sub(self.first)).min(length);
        let share = |amount: u64| (u128::from(amount) * elapsed / length) as u64;
        Garbage { bytes: share(self.amount.bytes), tombstones: share(self.amount.tombstones) }
    }

    /// Returns the period's bytes times its length, which measures how imprecisely it records their age.
    fn uncertainty(&self) -> u128 {
        u128::from(self.amount.bytes) * u128::from(self.last - self.first)
    }

    pub(crate) fn write(&self, record: RecordWriter) -> RecordWriter {
        record.u64(self.first).u64(self.last).u64(self.amount.bytes).u64(self.amount.tombstones)
    }

    pub(crate) fn write_optional(period: Option<Self>, record: RecordWriter) -> RecordWriter {
        period.iter().fold(record.u8(u8::from(period.is_some())), |record, period| period.write(record))
    }

    pub(crate) fn read_optional(record: &mut RecordReader<'_>) -> Result<Option<Self>, RecordError> {
        record.flag()?.then(|| Self::read(record)).transpose()
    }

    pub(crate) fn read(record: &mut RecordReader<'_>) -> Result<Self, RecordError> {
        let (first, last) = (record.u64()?, record.u64()?);
        if last < first {
            return record.reject("a period of garbage ends before it begins");
        }
        Ok(Self { first, last, amount: Garbage { bytes: record.u64()?, tombstones: record.u64()? } })
    }
}

/// The garbage of one range. All arithmetic is on integers, because every replica must compute the same record.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct GarbageEstimate {
    /// The garbage above the GC threshold, ordered by `last`.
    periods: Vec<GarbagePeriod>,
    /// The garbage that has become collectable since the last GC scan was requested.
    unscanned: Garbage,
}

impl GarbageEstimate {
    pub(super) fn empty() -> &'static Self {
        static EMPTY: GarbageEstimate = GarbageEstimate { periods: Vec::new(), unscanned: Garbage::NONE };
        &EMPTY
    }

    pub(crate) fn is_empty(&self) -> bool {
        self == Self::empty()
    }

    /// Adds garbage. If that makes too many periods, joins the two neighbours that lose the least precision, so a large
    /// deletion keeps its time among many small ones.
    pub(super) fn add(&mut self, new: GarbagePeriod) {
        self.periods.insert(self.periods.partition_point(|period| period.last <= new.last), new);
        if self.periods.len() <= PERIODS_MAX {
            return;
        }
        let loss = |right: &usize| {
            let (left, right) = (self.periods[right - 1], self.periods[*right]);
            left.join(Some(right)).uncertainty().saturating_sub(left.uncertainty()).saturating_sub(right.uncertainty())
        };
        if let Some(right) = (1..self.periods.len()).min_by_key(loss) {
            let removed = self.periods.remove(right);
            self.periods[right - 1] = removed.join(Some(self.periods[right - 1]));
        }
    }

    /// Returns one period that covers all garbage above the GC threshold, if there is any.
    pub(crate) fn summary(&self) -> Option<GarbagePeriod> {
        self.periods.iter().fold(None, |sum, period| Some(period.join(sum)))
    }

    /// Returns the garbage that raising the GC threshold to `threshold` would make collectable.
    pub(crate) fn below(&self, threshold: Timestamp) -> Garbage {
        self.periods.iter().fold(Garbage::NONE, |sum, period| sum.plus(period.before(threshold.wall)))
    }

    /// Returns the garbage that is collectable already, but that no GC scan has been requested for.
    pub(crate) const fn unscanned(&self) -> Garbage {
        self.unscanned
    }

    /// Records that the GC threshold has risen to `threshold`, and whether a scan follows. Returns the garbage that has
    /// become collectable.
    pub(super) fn raise(&mut self, threshold: Timestamp, is_scanned: bool) -> Garbage {
        let collectable = self.below(threshold);
        self.periods.retain(|period| period.last >= threshold.wall);
        for period in &mut self.periods {
            period.amount = period.amount.minus(period.before(threshold.wall));
            period.first = period.first.max(threshold.wall);
        }
        self.unscanned = if is_scanned { Garbage::NONE } else { self.unscanned.plus(collectable) };
        collectable
    }

    pub(super) fn encode(&self) -> Bytes {
        let record = RecordWriter::new(FORMAT_VERSION).u64(self.unscanned.bytes).u64(self.unscanned.tombstones);
        let record = record.u8(self.periods.len() as u8);
        self.periods.iter().fold(record, |record, period| period.write(record)).finish().into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("garbage estimate", FORMAT_VERSION, bytes)?;
        let unscanned = Garbage { bytes: record.u64()?, tombstones: record.u64()? };
        let periods = (0..record.u8()?).map(|_| GarbagePeriod::read(&mut record)).collect::<Result<Vec<_>, _>>()?;
        if periods.len() > PERIODS_MAX {
            return record.reject("too many periods");
        }
        record.end()?;
        Ok(Self { periods, unscanned })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn at(wall: u64) -> Timestamp {
        Timestamp::from_wall(wall)
    }

    const fn bytes_at(wall: u64, bytes: u64) -> GarbagePeriod {
        GarbagePeriod::at(at(wall), Garbage { bytes, tombstones: 0 })
    }

    #[test]
    fn large_deletion_keeps_its_time_among_many_small_ones() {
        let mut estimate = GarbageEstimate::default();
        (0..10_000).for_each(|wall| estimate.add(bytes_at(wall, if wall == 3000 { 1 << 30 } else { 100 })));
        assert_eq!(estimate.periods.len(), PERIODS_MAX);
        assert_eq!([3000, 3001].map(|wall| estimate.below(at(wall)).bytes >> 30), [0, 1]);
        assert!(estimate.below(at(2000)).bytes.abs_diff(200_000) < 1000, "{estimate:?}");
    }

    proptest! {
        #[test]
        fn all_garbage_becomes_collectable_exactly_once(
            steps in prop::collection::vec((0u64..1000, 0u64..100_000, any::<bool>()), 1..60)
        ) {
            let (mut estimate, mut added, mut collected) = (GarbageEstimate::default(), 0, 0);
            for (wall, bytes, raises) in steps {
                estimate.add(bytes_at(wall, bytes));
                added += bytes;
                collected += if raises { estimate.raise(at(wall / 2), false).bytes } else { 0 };
                prop_assert_eq!(GarbageEstimate::decode(&estimate.encode()), Ok(estimate.clone()));
            }
            prop_assert_eq!(estimate.unscanned().bytes, collected);
            prop_assert_eq!(collected + estimate.raise(at(1000), true).bytes, added);
            prop_assert!(estimate.is_empty());
        }
    }
}
