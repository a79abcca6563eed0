//! The timestamp cache records the highest timestamp at which each key was read, so that no write lands at or below a
//! read that did not see it (docs/design/leases.md, 3.8 and 6.4).
//!
//! Every read, including one that fails, is recorded before its response is sent. Eviction is conservative: the
//! low-water mark rises to the highest evicted timestamp, which may push a write to a later timestamp but never lets it
//! go below a read. The mark begins at the lease start, which is above all reads served by earlier leaseholders. Each
//! SQL index has a further mark for its own evicted reads, so that many reads of one table push no writes to another.
//!
//! Point reads are keyed by a fingerprint of the key and kept in two generations. Span reads are split at each other's
//! bounds into segments, stored as a map from start key to timestamp. A segment extends to the next start key. Reads
//! older than `CLOSED_TIMESTAMP_LAG` are evicted, because leaders no longer write there (docs/design/transactions.md,
//! "Follower reads"). A store's memory use therefore depends on its read rate, not on its number of ranges.

use std::collections::BTreeMap;

use flotilla_types::{CLOSED_TIMESTAMP_LAG, Key, KeySpan, Timestamp, TxnId};
use rustc_hash::FxBuildHasher;

use crate::util::hash::{ByFingerprint, fingerprint};

/// A read timestamp. `owner` is set if exactly one transaction read at that timestamp. That transaction may write at
/// the same timestamp, while all others must write above it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct ReadStamp {
    at: Timestamp,
    owner: Option<TxnId>,
}

impl ReadStamp {
    fn raise(&mut self, at: Timestamp, owner: Option<TxnId>) {
        if at > self.at {
            *self = Self { at, owner };
        } else if at == self.at && owner != self.owner {
            self.owner = None;
        }
    }

    /// Returns the lowest timestamp at which `writer` may write.
    fn floor(&self, writer: Option<TxnId>) -> Timestamp {
        if self.owner.is_some() && self.owner == writer { self.at } else { self.at.next() }
    }
}

/// One generation of point reads.
#[derive(Debug, Default)]
struct Points {
    /// Keys with the same fingerprint share an entry.
    reads: ByFingerprint<ReadStamp>,
    /// The highest timestamp in `reads`.
    newest: Timestamp,
    /// The same for each SQL index, and for the other keys together.
    newest_by_index: Marks,
}

/// Timestamps by the fingerprint of an index prefix.
type Marks = ByFingerprint<Timestamp>;

/// Returns the key of the mark that applies to `key`. The keys outside the SQL indexes share one.
fn mark_of(key: &Key) -> u32 {
    key.index_prefix().map_or(0, fingerprint)
}

/// Returns the key of the mark that applies to all keys from `start` to `end`, if they are in one SQL index.
fn common_mark(start: &Key, end: &Key) -> Option<u32> {
    let prefix = start.index_prefix()?;
    let is_within = end.as_bytes().starts_with(prefix) || *end == Key::new(prefix.to_vec()).prefix_end();
    is_within.then(|| fingerprint(prefix))
}

fn raise_mark(marks: &mut Marks, index: u32, to: Timestamp) {
    let mark = marks.entry(index).or_default();
    *mark = to.max(*mark);
}

impl Points {
    const NONE: Self = Self {
        reads: ByFingerprint::with_hasher(FxBuildHasher),
        newest: Timestamp::ZERO,
        newest_by_index: ByFingerprint::with_hasher(FxBuildHasher),
    };

    /// Returns the newest read of the key with this fingerprint. For a span (`None`), returns the newest of any key.
    fn newest_read(&self, key: Option<u32>) -> ReadStamp {
        match key {
            Some(key) => self.reads.get(&key).copied().unwrap_or_default(),
            None => ReadStamp { at: self.newest, owner: None },
        }
    }
}

/// The read timestamps of one range, by key.
#[derive(Debug)]
pub struct TimestampCache {
    /// All keys count as read at this timestamp.
    low_water: Timestamp,
    /// The highest evicted read of each index, if it is above `low_water`.
    evicted: Marks,
    /// The generation that records new point reads.
    young: Points,
    /// The previous generation, which the next rotation evicts.
    old: Points,
    /// The highest span read of each segment, by start key. Zero if no read was above the low-water mark.
    segments: BTreeMap<Key, ReadStamp>,
    /// The total size of the keys of `segments`.
    key_bytes: usize,
    /// Maximum number of segments, and of point reads per generation.
    segments_max: usize,
    /// The read timestamp at which the generations were last rotated.
    rotated_at: Timestamp,
}

/// Default capacity in segments. A segment takes about 100 bytes.
const SEGMENTS_MAX: usize = 4096;
/// Maximum size of the segments' keys, in bytes.
const KEY_BYTES_MAX: usize = 1 << 20;
/// Maximum number of indexes that have a mark for their evicted reads.
const MARKS_MAX: usize = 1024;

impl Default for TimestampCache {
    fn default() -> Self {
        Self {
            low_water: Timestamp::ZERO,
            evicted: Marks::default(),
            young: Points::NONE,
            old: Points::NONE,
            segments: BTreeMap::new(),
            key_bytes: 0,
            segments_max: SEGMENTS_MAX,
            rotated_at: Timestamp::ZERO,
        }
    }
}

impl TimestampCache {
    /// Creates an empty cache in which all keys count as read at `low_water`. The cache holds about `segments_max`
    /// segments and twice as many point reads.
    #[must_use]
    pub fn new(low_water: Timestamp, segments_max: usize) -> Self {
        Self { low_water, segments_max, ..Self::default() }
    }

    /// Records a read of `span`. `owner` is the reading transaction, or `None` for a non-transactional read.
    pub fn read(&mut self, span: &KeySpan, at: Timestamp, owner: Option<TxnId>) {
        if at <= self.low_water {
            return;
        }
        if self.young.reads.len().max(self.young.newest_by_index.len()) >= self.segments_max
            || at.since(self.rotated_at) >= CLOSED_TIMESTAMP_LAG
        {
            self.rotate(at);
        }
        if span.is_point() {
            self.young.reads.entry(fingerprint(span.start.as_bytes())).or_default().raise(at, owner);
            self.young.newest = self.young.newest.max(at);
            raise_mark(&mut self.young.newest_by_index, mark_of(&span.start), at);
            return;
        }
        self.split_at(&span.start);
        self.split_at(&span.end);
        for (_, read) in self.segments.range_mut::<Key, _>(&span.start..&span.end) {
            read.raise(at, owner);
        }
        if self.segments.len() > self.segments_max {
            self.evict_oldest(self.segments.len() / 2);
        }
        // Up to half of the segments are gaps between reads, and sort first.
        while self.key_bytes > KEY_BYTES_MAX {
            self.evict_oldest(self.segments.len() * 3 / 4);
        }
    }

    /// Evicts the oldest segments, up to the one at position `last` in the order of their timestamps.
    fn evict_oldest(&mut self, last: usize) {
        let mut reads: Vec<_> = self.segments.values().map(|read| read.at).collect();
        reads.sort_unstable();
        self.evict(reads[last]);
    }

    /// Returns the lowest timestamp at which `writer` may write to `span`: above all reads by others, and at or above
    /// its own.
    #[must_use]
    pub fn floor(&self, span: &KeySpan, writer: Option<TxnId>) -> Timestamp {
        let (at, owner) = self.newest_read(span);
        ReadStamp { at, owner }.floor(writer)
    }

    /// Returns a timestamp at or above all reads of `span`, and the reader if only one transaction has read at it.
    #[must_use]
    pub fn newest_read(&self, span: &KeySpan) -> (Timestamp, Option<TxnId>) {
        let first = self.segments.range::<Key, _>(..=&span.start).next_back();
        let inside = self.segments.range::<Key, _>(&span.start..&span.end);
        let spans = first.into_iter().chain(inside).map(|(_, read)| *read);
        let point = span.is_point().then(|| fingerprint(span.start.as_bytes()));
        let points = [self.young.newest_read(point), self.old.newest_read(point)];
        let index = if span.is_point() { Some(mark_of(&span.start)) } else { common_mark(&span.start, &span.end) };
        let evicted = index.map_or_else(|| self.evicted.values().max(), |index| self.evicted.get(&index));
        let low_water = evicted.map_or(self.low_water, |mark| self.low_water.max(*mark));
        let mut newest = ReadStamp { at: low_water, owner: None };
        spans.chain(points).for_each(|read| newest.raise(read.at, read.owner));
        (newest.at, newest.owner)
    }

    /// Frees all entries and raises the low-water mark to the newest read.
    pub fn shrink(&mut self) {
        let segments = self.segments.values().map(|read| read.at).chain(self.evicted.values().copied());
        let newest = segments.fold(self.young.newest.max(self.old.newest), Timestamp::max);
        *self = Self::new(self.low_water.max(newest), self.segments_max);
    }

    /// Returns the timestamp at which all keys count as read.
    pub(crate) const fn low_water(&self) -> Timestamp {
        self.low_water
    }

    /// Treats all keys as read at `to`.
    pub fn raise_low_water(&mut self, to: Timestamp) {
        self.low_water = self.low_water.max(to);
    }

    /// Evicts the older generation of point reads, and span reads that are at least `CLOSED_TIMESTAMP_LAG`
    /// older than `now`.
    fn rotate(&mut self, now: Timestamp) {
        self.rotated_at = now;
        let oldest = std::mem::replace(&mut self.old, std::mem::take(&mut self.young));
        for (index, newest) in oldest.newest_by_index {
            raise_mark(&mut self.evicted, index, newest);
        }
        self.raise_low_water(now.minus(CLOSED_TIMESTAMP_LAG));
        self.evict(now.minus(CLOSED_TIMESTAMP_LAG));
    }

    /// Splits the segment that contains `key`, so that a segment starts there.
    fn split_at(&mut self, key: &Key) {
        let before = self.segments.range::<Key, _>(..=key).next_back();
        let read = before.map_or_else(ReadStamp::default, |(_, read)| *read);
        if before.is_none_or(|(start, _)| start != key) {
            self.key_bytes += key.as_bytes().len();
            self.segments.insert(key.detached(), read);
        }
    }

    /// Evicts span reads at or below `through`, and merges adjacent segments that become equal.
    fn evict(&mut self, through: Timestamp) {
        for ((start, read), end) in self.segments.iter().zip(self.segments.keys().skip(1)) {
            if self.low_water < read.at && read.at <= through {
                match common_mark(start, end) {
                    Some(index) => raise_mark(&mut self.evicted, index, read.at),
                    None => self.low_water = read.at,
                }
            }
        }
        if self.evicted.len() > MARKS_MAX {
            self.low_water = self.evicted.values().copied().fold(self.low_water, Timestamp::max);
        }
        let low_water = self.low_water;
        self.evicted.retain(|_, mark| *mark > low_water);
        let mut before = ReadStamp::default();
        let mark = low_water.max(through);
        self.segments.retain(|_, read| {
            *read = if read.at <= mark { ReadStamp::default() } else { *read };
            let keep = *read != before;
            before = *read;
            keep
        });
        self.key_bytes = self.segments.keys().map(|key| key.as_bytes().len()).sum();
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::keys;
    use proptest::prelude::*;

    use super::*;

    fn span(start: u8, end: u8) -> KeySpan {
        KeySpan::new(keys::user(&[start]), keys::user(&[end])).unwrap()
    }

    fn point(key: u8) -> KeySpan {
        KeySpan::point(keys::user(&[key]))
    }

    fn at(wall: u64) -> Timestamp {
        Timestamp::from_wall(wall)
    }

    #[test]
    fn read_protects_only_its_span() {
        let mut cache = TimestampCache::new(at(10), 100);
        cache.read(&span(3, 6), at(20), None);
        cache.read(&span(5, 8), at(15), None);
        assert_eq!(cache.floor(&span(2, 3), None), at(10).next());
        assert_eq!(cache.floor(&span(5, 6), None), at(20).next());
        assert_eq!(cache.floor(&span(6, 7), None), at(15).next());
        assert_eq!(cache.floor(&span(8, 9), None), at(10).next());
        cache.raise_low_water(at(17));
        assert_eq!(cache.floor(&span(6, 7), None), at(17).next());
    }

    #[test]
    fn shrinking_never_lowers_the_floor() {
        let mut cache = TimestampCache::new(at(10), 100);
        cache.read(&point(3), at(20), None);
        cache.read(&span(5, 6), at(15), None);
        cache.shrink();
        assert_eq!(cache.floor(&point(3), None), at(20).next());
        assert_eq!(cache.floor(&point(9), None), at(20).next());
    }

    #[test]
    fn reads_below_the_closed_timestamp_are_evicted() {
        let mut cache = TimestampCache::new(Timestamp::ZERO, 1_000);
        let begin = at(1 << 60);
        for step in 0..1_000_u16 {
            let [high, low] = step.to_be_bytes();
            let key = keys::user(&[high, low]);
            let now = begin.plus(CLOSED_TIMESTAMP_LAG / 10 * u32::from(step));
            cache.read(&KeySpan::point(key.clone()), now, None);
            cache.read(&KeySpan::new(key.clone(), key.next()).unwrap(), now, None);
            assert_eq!(cache.floor(&KeySpan::point(key), None), now.next());
            assert!(cache.low_water <= now.minus(CLOSED_TIMESTAMP_LAG));
            assert!(cache.young.reads.len() + cache.old.reads.len() <= 20 && cache.segments.len() <= 42);
        }
    }

    #[test]
    fn long_keys_are_evicted_early() {
        let mut cache = TimestampCache::default();
        for n in 1..200_u8 {
            let span = KeySpan::prefix(keys::user(&[n; 16 << 10]));
            cache.read(&span, at(n.into()), None);
            assert_eq!(cache.floor(&span, None), at(n.into()).next());
            assert!(cache.segments.keys().map(|key| key.as_bytes().len()).sum::<usize>() <= KEY_BYTES_MAX);
        }
    }

    #[test]
    fn evicted_reads_of_one_index_push_no_writes_to_another() {
        let row = |table: u8, n: u8| Key::new(vec![0x08, 0x29, table, 0x29, 1, n]);
        let reads: [fn(Key) -> KeySpan; 2] = [KeySpan::point, KeySpan::prefix];
        for read in reads {
            let mut cache = TimestampCache::new(at(10), 8);
            for n in 0..100 {
                cache.read(&read(row(1, 2 * n)), at(20 + u64::from(n)), None);
            }
            for n in 0..100 {
                let (key, next) = (row(1, 2 * n), row(1, 2 * n + 1));
                for end in [key.next(), next, row(2, 0)] {
                    assert!(cache.floor(&KeySpan { start: key.clone(), end }, None) > at(20 + u64::from(n)));
                }
            }
            assert_eq!(cache.floor(&KeySpan::point(row(2, 0)), None), at(10).next());
            cache.shrink();
            assert_eq!(cache.floor(&KeySpan::point(row(1, 198)), None), at(119).next());
        }
    }

    #[test]
    fn writer_is_exempt_only_from_its_own_reads() {
        let (mine, other) = (Some(TxnId([1; 16])), Some(TxnId([2; 16])));
        let mut cache = TimestampCache::new(at(10), 100);
        cache.read(&span(3, 6), at(20), mine);
        assert_eq!(cache.floor(&span(3, 6), mine), at(20));
        assert_eq!(cache.floor(&span(3, 6), other), at(20).next());
        cache.read(&span(5, 6), at(20), other);
        assert_eq!(cache.floor(&span(4, 5), mine), at(20));
        assert_eq!(cache.floor(&span(4, 6), mine), at(20).next());
        cache.read(&span(3, 4), at(30), other);
        cache.read(&span(3, 4), at(25), mine);
        assert_eq!(cache.floor(&span(3, 4), mine), at(30).next());
    }

    proptest! {
        /// Compares the cache with a reference model that keeps every read. With enough capacity both agree. After
        /// evictions, the cache may only return higher timestamps.
        #[test]
        fn floor_is_never_below_a_recorded_read(
            reads in prop::collection::vec((0u8..30, 0u8..8, 1u64..60, 0u8..3), 1..80),
            capacity in prop::sample::select(vec![4usize, 1000]),
        ) {
            let mut cache = TimestampCache::new(at(5), capacity);
            let mut model: Vec<Vec<(Timestamp, Option<TxnId>)>> = vec![vec![(at(5), None)]; 40];
            for (start, length, wall, owner) in reads {
                let owner = (owner > 0).then_some(TxnId([owner; 16]));
                let read = if length == 0 { point(start) } else { span(start, start + length) };
                cache.read(&read, at(wall), owner);
                for reads in &mut model[usize::from(start)..usize::from(start + length.max(1))] {
                    reads.push((at(wall), owner));
                }
                let writers = [None, Some(TxnId([1; 16])), Some(TxnId([2; 16]))];
                for (key, writer) in (0..39u8).zip(writers.into_iter().cycle()) {
                    let reads = &model[usize::from(key)];
                    let newest = reads.iter().map(|(at, _)| *at).max().unwrap();
                    let mut owners = reads.iter().filter(|(at, _)| *at == newest).map(|(_, owner)| *owner);
                    let alone = writer.is_some() && owners.all(|owner| owner == writer);
                    let actual = cache.floor(&point(key), writer);
                    let expected = if alone { newest } else { newest.next() };
                    prop_assert!(actual >= expected);
                    prop_assert!(capacity < 1000 || actual == expected);
                    prop_assert!(cache.floor(&span(key, key + 1), writer) >= expected);
                }
                prop_assert!(cache.segments.len() <= capacity.max(4) + 2);
            }
        }
    }
}
