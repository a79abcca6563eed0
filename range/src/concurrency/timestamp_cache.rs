//! The timestamp cache: up to when each key was read, so that nobody writes at or below a read that was answered without
//! having seen that write (docs/design/leases.md, 3.8 and 6.4).
//!
//! Every read is entered, failing ones too, before it is answered. What is forgotten is forgotten upwards: the low-water
//! mark rises to the highest timestamp that was dropped, so that forgetting costs a write some of its time and never
//! its correctness. The mark starts at the lease's start, which lies above all reads of earlier leaseholders.
//!
//! Reads of one key are kept by the key's hash, in two generations. Spans are kept cut at each other's bounds, as a map from
//! the start of a piece to its timestamp; a piece reaches to the next start. What is older than `CLOSED_TIMESTAMP_LAG` need not be kept: leaders
//! write nothing there any more (docs/design/transactions.md, "Reads of the past"). So the room that all ranges need follows from how many reads
//! there are, not from how many ranges.

use std::collections::BTreeMap;
use std::hash::BuildHasherDefault;

use flotilla_types::{CLOSED_TIMESTAMP_LAG, Key, KeySpan, Timestamp, TxnId};

use crate::util::hash::{ByHash, hash};
use crate::util::lazy_box::ConstDefault;

/// A read timestamp, and who read there if it was one transaction alone: it may write at the very timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Piece {
    at: Timestamp,
    owner: Option<TxnId>,
}

impl Piece {
    fn raise(&mut self, at: Timestamp, owner: Option<TxnId>) {
        if at > self.at {
            *self = Self { at, owner };
        } else if at == self.at && owner != self.owner {
            self.owner = None;
        }
    }

    /// The lowest timestamp at which `writer` may write.
    fn floor(&self, writer: Option<TxnId>) -> Timestamp {
        if self.owner.is_some() && self.owner == writer { self.at } else { self.at.next() }
    }
}

/// Reads of single keys.
#[derive(Debug, Default)]
struct Points {
    /// Keys with one hash count as one.
    reads: ByHash<Piece>,
    newest: Timestamp,
}

impl Points {
    const NONE: Self = Self { reads: ByHash::with_hasher(BuildHasherDefault::new()), newest: Timestamp::ZERO };

    /// The lowest timestamp at which `writer` may write a key; of a span: above all that was read in the whole range.
    fn floor(&self, key: Option<u32>, writer: Option<TxnId>) -> Timestamp {
        match key {
            Some(key) => self.reads.get(&key).map_or(Timestamp::ZERO, |read| read.floor(writer)),
            None => self.newest.next(),
        }
    }
}

/// Read timestamps of one range, by key.
#[derive(Debug)]
pub struct TimestampCache {
    low_water: Timestamp,
    young: Points,
    old: Points,
    /// Start of a piece to the highest read in it, zero where nothing above the mark was read.
    pieces: BTreeMap<Key, Piece>,
    pieces_max: usize,
    /// When old reads were forgotten last.
    aged: Timestamp,
}

/// Pieces of a range's cache; at about 100 bytes each.
const PIECES: usize = 4096;

impl ConstDefault for TimestampCache {
    const NEW: Self = Self {
        low_water: Timestamp::ZERO,
        young: Points::NONE,
        old: Points::NONE,
        pieces: BTreeMap::new(),
        pieces_max: PIECES,
        aged: Timestamp::ZERO,
    };
    const NEW_REF: &'static Self = &Self::NEW;
}

impl TimestampCache {
    /// An empty cache: all keys count as read at `low_water`. Holds about `pieces_max` pieces, and twice as many single keys.
    #[must_use]
    pub fn new(low_water: Timestamp, pieces_max: usize) -> Self {
        Self { low_water, pieces_max, ..Self::NEW }
    }

    /// Enters a read of a span, by a transaction or by nobody in particular.
    pub fn read(&mut self, span: &KeySpan, at: Timestamp, owner: Option<TxnId>) {
        if at <= self.low_water {
            return;
        }
        if self.young.reads.len() >= self.pieces_max || at.since(self.aged) >= CLOSED_TIMESTAMP_LAG {
            self.age(at);
        }
        if span.is_point() {
            self.young.reads.entry(hash(span.start.as_bytes())).or_default().raise(at, owner);
            self.young.newest = self.young.newest.max(at);
            return;
        }
        self.cut(&span.start);
        self.cut(&span.end);
        for (_, read) in self.pieces.range_mut::<Key, _>(&span.start..&span.end) {
            read.raise(at, owner);
        }
        if self.pieces.len() > self.pieces_max {
            let mut reads: Vec<_> = self.pieces.values().map(|read| read.at).collect();
            reads.sort_unstable();
            self.forget(reads[reads.len() / 2]);
        }
    }

    /// The lowest timestamp at which `writer` may write the keys of a span: above all reads of others, and not below its own.
    #[must_use]
    pub fn floor(&self, span: &KeySpan, writer: Option<TxnId>) -> Timestamp {
        let first = self.pieces.range::<Key, _>(..=&span.start).next_back();
        let inside = self.pieces.range::<Key, _>(&span.start..&span.end);
        let floors = first.into_iter().chain(inside).map(|(_, read)| read.floor(writer));
        let point = span.is_point().then(|| hash(span.start.as_bytes()));
        let points = self.young.floor(point, writer).max(self.old.floor(point, writer));
        floors.fold(self.low_water.next().max(points), Timestamp::max)
    }

    /// Counts all keys as read when the last one was, for the room.
    pub fn shrink(&mut self) {
        let pieces = self.pieces.values().map(|read| read.at);
        let newest = pieces.fold(self.young.newest.max(self.old.newest), Timestamp::max);
        *self = Self::new(self.low_water.max(newest), self.pieces_max);
    }

    /// Counts all keys as read at this timestamp.
    pub fn raise_low_water(&mut self, to: Timestamp) {
        self.low_water = self.low_water.max(to);
    }

    /// Forgets the older generation of single keys, and spans that were read before anything that leaders may still write.
    fn age(&mut self, now: Timestamp) {
        self.aged = now;
        self.low_water = self.low_water.max(self.old.newest);
        self.old = std::mem::take(&mut self.young);
        self.forget(now.minus(CLOSED_TIMESTAMP_LAG));
    }

    /// Makes a piece begin at this key.
    fn cut(&mut self, key: &Key) {
        let before = self.pieces.range::<Key, _>(..=key).next_back();
        let read = before.map_or_else(Piece::default, |(_, read)| *read);
        self.pieces.entry(key.detached()).or_insert(read);
    }

    /// Drops the reads of spans at or below a timestamp, and joins what is equal then.
    fn forget(&mut self, through: Timestamp) {
        self.low_water = self.low_water.max(through);
        let mut before = Piece::default();
        let mark = self.low_water;
        self.pieces.retain(|_, read| {
            *read = if read.at <= mark { Piece::default() } else { *read };
            let keep = *read != before;
            before = *read;
            keep
        });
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
    fn a_read_protects_its_span_and_nothing_else() {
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
    fn what_has_shrunk_says_no_less() {
        let mut cache = TimestampCache::new(at(10), 100);
        cache.read(&point(3), at(20), None);
        cache.read(&span(5, 6), at(15), None);
        cache.shrink();
        assert_eq!(cache.floor(&point(3), None), at(20).next());
        assert_eq!(cache.floor(&point(9), None), at(20).next());
    }

    #[test]
    fn what_leaders_have_closed_takes_no_room() {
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
            assert!(cache.young.reads.len() + cache.old.reads.len() <= 20 && cache.pieces.len() <= 42);
        }
    }

    #[test]
    fn an_own_read_exempts_from_itself_and_from_nothing_that_it_covers() {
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
        /// The dumb twin keeps all reads of each key and forgets nothing. With room enough both agree; without, the
        /// cache may only say more.
        #[test]
        fn it_never_says_less_than_was_read(
            reads in prop::collection::vec((0u8..30, 0u8..8, 1u64..60, 0u8..3), 1..80),
            room in prop::sample::select(vec![4usize, 1000]),
        ) {
            let mut cache = TimestampCache::new(at(5), room);
            let mut twin: Vec<Vec<(Timestamp, Option<TxnId>)>> = vec![vec![(at(5), None)]; 40];
            for (start, length, wall, owner) in reads {
                let owner = (owner > 0).then_some(TxnId([owner; 16]));
                let read = if length == 0 { point(start) } else { span(start, start + length) };
                cache.read(&read, at(wall), owner);
                for reads in &mut twin[usize::from(start)..usize::from(start + length.max(1))] {
                    reads.push((at(wall), owner));
                }
                for (key, writer) in (0..39u8).zip([None, Some(TxnId([1; 16])), Some(TxnId([2; 16]))].into_iter().cycle()) {
                    let newest = twin[usize::from(key)].iter().map(|(at, _)| *at).max().unwrap();
                    let mut owners = twin[usize::from(key)].iter().filter(|(at, _)| *at == newest).map(|(_, owner)| *owner);
                    let alone = writer.is_some() && owners.all(|owner| owner == writer);
                    let (said, may) = (cache.floor(&point(key), writer), if alone { newest } else { newest.next() });
                    prop_assert!(said >= may);
                    prop_assert!(room < 1000 || said == may);
                    prop_assert!(cache.floor(&span(key, key + 1), writer) >= may);
                }
                prop_assert!(cache.pieces.len() <= room.max(4) + 2);
            }
        }
    }
}
