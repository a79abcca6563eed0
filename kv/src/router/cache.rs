//! The range descriptor cache.
//!
//! Cached descriptors never overlap: a newer generation replaces the older descriptors that it overlaps. Entries are
//! hints, and the router evicts those that a range reports as stale.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use flotilla_types::{Generation, Key, RangeDescriptor, RangeId};
use parking_lot::RwLock;

/// Maximum number of cached descriptors, about 300 bytes each.
const RANGES_MAX: usize = 200_000;

#[derive(Debug)]
struct Entry {
    descriptor: Arc<RangeDescriptor>,
    /// Whether the entry was used since [`Ranges::hand`] last passed it.
    is_used: AtomicBool,
}

impl Entry {
    fn use_descriptor(&self) -> Arc<RangeDescriptor> {
        // Many threads use one entry, and an unconditional write would make them contend for its cache line.
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
        }
        Arc::clone(&self.descriptor)
    }
}

/// Non-overlapping descriptors, indexed by end key and by range id.
#[derive(Debug, Default)]
struct Ranges {
    by_end: BTreeMap<Key, Entry>,
    by_id: HashMap<RangeId, Arc<RangeDescriptor>>,
    /// The end key of the entry that was last evicted for lack of space.
    hand: Option<Key>,
}

impl Ranges {
    fn insert(&mut self, descriptor: Arc<RangeDescriptor>) {
        // A range has only one entry, even if its old and new spans do not overlap.
        if let Some(before) = self.by_id.insert(descriptor.range, Arc::clone(&descriptor)) {
            self.by_end.remove(&before.span.end);
        }
        self.by_end.insert(descriptor.span.end.clone(), Entry { descriptor, is_used: AtomicBool::new(false) });
    }

    fn remove(&mut self, end: &Key) {
        if let Some(removed) = self.by_end.remove(end) {
            self.by_id.remove(&removed.descriptor.range);
        }
    }

    /// Removes the next entry that was not used recently, by the CLOCK algorithm (Corbató, 1968). Unlike an LRU list,
    /// it needs no exclusive lock for a hit.
    fn evict_unused(&mut self) {
        let from = self.hand.take().unwrap_or(Key::MIN);
        let mut entries = self.by_end.range(from..).chain(&self.by_end).chain(&self.by_end);
        let unused = entries.find(|(_, entry)| !entry.is_used.swap(false, Ordering::Relaxed));
        if let Some(end) = unused.map(|(end, _)| end.clone()) {
            self.remove(&end);
            self.hand = Some(end);
        }
    }
}

/// A thread-safe cache of range descriptors.
#[derive(Debug, Default)]
pub(crate) struct RangeCache {
    ranges: RwLock<Ranges>,
    /// The highest generation of the first range that was suspected of being stale, or 0 if none was.
    stale_root: AtomicU64,
}

impl RangeCache {
    /// Returns the cached descriptor that contains `key`.
    pub(crate) fn owner(&self, key: &Key) -> Option<Arc<RangeDescriptor>> {
        let ranges = self.ranges.read();
        let (_, found) = ranges.by_end.range((Bound::Excluded(key), Bound::Unbounded)).next()?;
        found.descriptor.span.contains(key).then(|| found.use_descriptor())
    }

    /// Returns the cached descriptor that contains the keys just below `end`.
    pub(crate) fn owner_below(&self, end: &Key) -> Option<Arc<RangeDescriptor>> {
        let ranges = self.ranges.read();
        let (_, found) = ranges.by_end.range((Bound::Included(end), Bound::Unbounded)).next()?;
        (found.descriptor.span.start < *end).then(|| found.use_descriptor())
    }

    /// Returns the highest end key of a cached descriptor that is at most `key`, or else `Key::MIN`.
    pub(crate) fn end_at_or_below(&self, key: &Key) -> Key {
        self.ranges.read().by_end.range(..=key).next_back().map_or(Key::MIN, |(end, _)| end.clone())
    }

    /// Returns the cached descriptor of `range`.
    pub(crate) fn by_id(&self, range: RangeId) -> Option<Arc<RangeDescriptor>> {
        let ranges = self.ranges.read();
        ranges.by_id.get(&range).map(Arc::clone)
    }

    /// Caches a descriptor and removes the older ones that it overlaps. Does nothing if a newer one overlaps it or has
    /// the same range id. Returns the given descriptor in either case.
    ///
    /// Generations of ranges that ever shared a key are comparable, because both halves of a split get the parent's
    /// generation plus one.
    pub(crate) fn insert(&self, descriptor: RangeDescriptor) -> Arc<RangeDescriptor> {
        let descriptor = Arc::new(descriptor);
        let mut ranges = self.ranges.write();
        let from = (Bound::Excluded(&descriptor.span.start), Bound::Unbounded);
        let following = ranges.by_end.range(from).map(|(end, entry)| (end, &entry.descriptor));
        let overlapping = following.take_while(|(_, other)| other.span.start < descriptor.span.end);
        let overlapping: Vec<_> = overlapping.map(|(end, other)| (end.clone(), other.generation)).collect();
        let same_id = ranges.by_id.get(&descriptor.range);
        let known =
            overlapping.iter().map(|(_, generation)| *generation).chain(same_id.map(|cached| cached.generation));
        if known.max().is_some_and(|known| known > descriptor.generation) {
            return descriptor;
        }
        for (end, _) in overlapping {
            ranges.remove(&end);
        }
        if ranges.by_end.len() >= RANGES_MAX {
            ranges.evict_unused();
        }
        ranges.insert(Arc::clone(&descriptor));
        descriptor
    }

    /// Removes a descriptor that proved stale, unless a newer one has already replaced it.
    pub(crate) fn evict(&self, stale: &RangeDescriptor) {
        let mut ranges = self.ranges.write();
        let same = |found: &Arc<RangeDescriptor>| (found.range, found.generation) == (stale.range, stale.generation);
        if ranges.by_end.get(&stale.span.end).is_some_and(|entry| same(&entry.descriptor)) {
            ranges.remove(&stale.span.end);
        }
        self.mark_suspect(stale);
    }

    /// Notes that a descriptor may be stale. This matters only for the first range: it has no addressing record, so the
    /// next lookup must ask peers for a newer generation.
    pub(crate) fn mark_suspect(&self, suspect: &RangeDescriptor) {
        if suspect.span.start == Key::MIN {
            self.stale_root.fetch_max(suspect.generation.0, Ordering::Relaxed);
        }
    }

    /// Returns the highest generation of the first range that is suspected of being stale.
    pub(crate) fn stale_root(&self) -> Option<Generation> {
        Some(Generation(self.stale_root.load(Ordering::Relaxed))).filter(|generation| generation.0 > 0)
    }

    /// Returns whether the cached descriptor that contains `key` is newer than `generation`.
    pub(crate) fn knows_newer(&self, key: &Key, generation: Generation) -> bool {
        self.owner(key).is_some_and(|found| found.generation > generation)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{KeySpan, ReplicaDescriptor, ReplicaId, ReplicaKind, SplitExpiry, StoreId, keys};
    use proptest::prelude::*;

    use super::*;

    fn range(id: u64, start: &[u8], end: &[u8], generation: u64) -> RangeDescriptor {
        let replica = ReplicaDescriptor { replica: ReplicaId(1), store: StoreId(1), kind: ReplicaKind::Voter };
        RangeDescriptor {
            range: RangeId(id),
            span: KeySpan::new(keys::user(start), keys::user(end)).unwrap(),
            generation: Generation(generation),
            replicas: [replica].into_iter().collect(),
            next_replica: ReplicaId(2),
            split_expiry: SplitExpiry::NONE,
        }
    }

    #[test]
    fn newer_generation_wins() {
        let cache = RangeCache::default();
        cache.insert(range(1, b"a", b"z", 1));
        cache.insert(range(2, b"m", b"z", 2));
        assert!(cache.owner(&keys::user(b"b")).is_none(), "the left half is not known yet");
        cache.insert(range(1, b"a", b"z", 1));
        assert_eq!(cache.owner(&keys::user(b"n")).unwrap().range, RangeId(2));
        cache.insert(range(1, b"a", b"m", 2));
        assert_eq!(cache.owner(&keys::user(b"b")).unwrap().range, RangeId(1));
        assert_eq!(cache.owner_below(&keys::user(b"m")).unwrap().range, RangeId(1));
        assert_eq!(cache.owner(&keys::user(b"m")).unwrap().range, RangeId(2));
    }

    #[test]
    fn evicting_an_old_descriptor_keeps_its_replacement() {
        let cache = RangeCache::default();
        let old = cache.insert(range(1, b"a", b"z", 1));
        cache.insert(range(1, b"a", b"z", 2));
        cache.evict(&old);
        assert!(cache.owner(&keys::user(b"b")).is_some());
    }

    #[test]
    fn a_full_cache_evicts_single_entries_that_were_not_used() {
        let cache = RangeCache::default();
        (0..4_u8).for_each(|at| drop(cache.insert(range(u64::from(at) + 1, &[at], &[at + 1], 1))));
        let evict_after_using = |used: &[u8]| {
            used.iter().for_each(|at| assert!(cache.owner(&keys::user(&[*at])).is_some()));
            cache.ranges.write().evict_unused();
            (0..4).filter(|at| cache.by_id(RangeId(at + 1)).is_some()).collect::<Vec<_>>()
        };
        assert_eq!(evict_after_using(&[0, 2]), [0, 2, 3]);
        assert_eq!(evict_after_using(&[0]), [0, 2]);
        assert_eq!(evict_after_using(&[0, 2]), [2]);
    }

    proptest! {
        #[test]
        fn descriptors_never_overlap_and_both_indexes_agree(
            inserts in proptest::collection::vec((0u8..20, 1u8..20, 0u64..6), 1..60)
        ) {
            let cache = RangeCache::default();
            // Reuse range ids with different spans.
            for (id, (start, length, generation)) in (1..10).cycle().zip(inserts) {
                cache.insert(range(id, &[start], &[start + length], generation));
                let ranges = cache.ranges.read();
                let all: Vec<_> = ranges.by_end.values().map(|entry| &entry.descriptor).collect();
                prop_assert!(all.windows(2).all(|pair| pair[0].span.end <= pair[1].span.start));
                prop_assert_eq!(ranges.by_id.len(), all.len());
                prop_assert!(all.iter().all(|found| ranges.by_id.get(&found.range) == Some(*found)));
            }
        }
    }
}
