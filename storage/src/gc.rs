//! MVCC garbage collection in compaction filters (docs/design/durability.md, "MVCC garbage collection").
//!
//! Each range has a GC threshold, which is raised through its Raft log. Reads at or below the threshold are rejected.
//! Of a key's versions at or below the threshold, the remaining reads can see only the newest, and not even that if it
//! is an MVCC tombstone. A compaction filter drops the invisible versions while RocksDB rewrites files anyway. Each
//! replica does so independently and without any writes.
//!
//! A threshold passes through these stages before it takes effect:
//!
//! ```text
//! Gc applied ─► flushed ─► publish ─► incoming ─► sealed ─(older snapshots closed)─► active ─► new filters
//! ```
//!
//! Two rules make this safe:
//! - *A threshold is published only after it is flushed.* A filter's deletions are permanent, while an unflushed
//!   threshold can be lost in a crash. The replica would then serve reads of versions that no longer exist.
//! - *A threshold becomes active only after all older engine snapshots are closed.* RocksDB snapshots do not protect
//!   data from compaction filters. A consistency check, an outgoing Raft snapshot or a read in the read pool uses the
//!   threshold in its engine snapshot, and would miss versions above that threshold.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_types::{KeySpan, Timestamp};
use parking_lot::{Mutex, MutexGuard};

use crate::keys;
use crate::version_flags::FLAG_DELETE;

/// The GC thresholds that one engine's compaction filters use. They are held in memory only, and the store publishes
/// them again at startup.
#[derive(Debug, Default)]
pub struct GcThresholds {
    state: Mutex<State>,
    /// The number of versions that finished compactions have dropped.
    versions: AtomicU64,
    /// The total size of the dropped versions, in bytes.
    bytes: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    /// The thresholds that new compaction filters use.
    active: Arc<Thresholds>,
    /// The lowest of them, if it was computed since they changed. A metric polls it, and a store has many ranges.
    oldest: OnceCell<Option<Timestamp>>,
    /// Thresholds that wait for older engine snapshots to close, with the value of `epoch` when they began to wait.
    sealed: Option<(u64, Thresholds)>,
    /// Thresholds published while `sealed` is occupied. Keeping them separate means that the sealed thresholds never
    /// wait for newer snapshots, and that two pending sets suffice.
    incoming: Thresholds,
    /// A counter that increases each time thresholds are sealed. It orders snapshots relative to sealed thresholds.
    epoch: u64,
    /// The number of open engine snapshots, keyed by the value that `epoch` had when they were taken. Sealed thresholds
    /// wait for the entries below their own epoch.
    snapshots: BTreeMap<u64, usize>,
}

impl GcThresholds {
    /// Allows compactions to drop the versions in `span` that no read above `threshold` can see. This takes effect once
    /// the currently open engine snapshots are closed. Publishing never lowers a threshold.
    ///
    /// The caller guarantees that the threshold is flushed for the whole span, and that reads at or below it are
    /// rejected.
    pub fn publish(&self, span: &KeySpan, threshold: Timestamp) {
        let mut state = self.state();
        state.incoming.raise(keys::version_span(span), threshold);
        state.advance();
    }

    /// Withdraws all thresholds published for `span`. Compactions that are already running still use them.
    pub fn withdraw(&self, span: &KeySpan) {
        let span = keys::version_span(span);
        let mut state = self.state();
        state.active_mut().remove_span(&span);
        state.incoming.remove_span(&span);
        if let Some((_, sealed)) = &mut state.sealed {
            sealed.remove_span(&span);
        }
    }

    /// Registers an engine snapshot. Call this before taking the snapshot, and keep the guard as long as the snapshot.
    #[must_use]
    pub fn register_snapshot(self: &Arc<Self>) -> SnapshotGuard {
        let mut state = self.state();
        let epoch = state.epoch;
        *state.snapshots.entry(epoch).or_default() += 1;
        SnapshotGuard { thresholds: Arc::clone(self), epoch }
    }

    /// Creates the filter for one compaction. `full` means that the compaction includes all of the engine's SSTs.
    #[must_use]
    pub fn collector(self: &Arc<Self>, full: bool) -> Collector {
        let active = Arc::clone(&self.state().active);
        let (thresholds, current) = (Arc::clone(self), Vec::new());
        Collector { thresholds, active, full, current, threshold: None, seen_newest: false, versions: 0, bytes: 0 }
    }

    /// Returns the active threshold for `key`, if there is one.
    #[must_use]
    pub fn active_for(&self, key: &flotilla_types::Key) -> Option<Timestamp> {
        self.state().active.of(&keys::version_prefix(key))
    }

    /// Returns the lowest active threshold, or `None` if none is active.
    #[must_use]
    pub fn oldest(&self) -> Option<Timestamp> {
        let state = self.state();
        *state.oldest.get_or_init(|| state.active.by_start.values().map(|(_, threshold)| *threshold).min())
    }

    /// Returns the number of versions dropped since the engine was opened, and their total size in bytes.
    #[must_use]
    pub fn collected(&self) -> (u64, u64) {
        (self.versions.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }

    /// Discards all thresholds, to simulate a process crash.
    pub(crate) fn crash(&self) {
        let mut state = self.state();
        (state.active, state.oldest, state.sealed, state.incoming) = Default::default();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn active_mut(&mut self) -> &mut Thresholds {
        self.oldest.take();
        Arc::make_mut(&mut self.active)
    }

    /// Seals the incoming thresholds, and activates sealed ones whose older snapshots are all closed.
    fn advance(&mut self) {
        loop {
            if self.sealed.is_none() && !self.incoming.by_start.is_empty() {
                self.epoch += 1;
                self.sealed = Some((self.epoch, std::mem::take(&mut self.incoming)));
            }
            let oldest = self.snapshots.first_key_value().map_or(u64::MAX, |(epoch, _)| *epoch);
            let Some((_, sealed)) = self.sealed.take_if(|(epoch, _)| oldest >= *epoch) else { return };
            let active = self.active_mut();
            for (start, (end, threshold)) in sealed.by_start {
                active.raise((start, end), threshold);
            }
        }
    }
}

/// A guard for one open engine snapshot. Thresholds published after its creation stay inactive until it is dropped.
#[derive(Debug)]
pub struct SnapshotGuard {
    thresholds: Arc<GcThresholds>,
    epoch: u64,
}

impl Drop for SnapshotGuard {
    fn drop(&mut self) {
        let mut state = self.thresholds.state();
        if let Some(open) = state.snapshots.get_mut(&self.epoch) {
            *open -= 1;
            if *open == 0 {
                state.snapshots.remove(&self.epoch);
            }
        }
        state.advance();
    }
}

/// A map from non-overlapping spans of physical keys to thresholds. All span bounds are current or former range bounds,
/// which limits the size of the map.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Thresholds {
    /// Maps the start key of each span to its end key and threshold.
    by_start: BTreeMap<Vec<u8>, (Vec<u8>, Timestamp)>,
}

impl Thresholds {
    fn of(&self, key: &[u8]) -> Option<Timestamp> {
        let (_, (end, threshold)) = self.by_start.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        (key < &end[..]).then_some(*threshold)
    }

    fn raise(&mut self, (start, end): keys::PhysicalSpan, threshold: Timestamp) {
        let before = self.remove_span(&(start.clone(), end.clone()));
        let mut at = start;
        for (piece, until, known) in before {
            self.add(at, piece.clone(), threshold);
            self.add(piece, until.clone(), known.max(threshold));
            at = until;
        }
        self.add(at, end, threshold);
    }

    /// Inserts a span that overlaps no other, merging it into an adjacent left neighbour that has the same threshold.
    fn add(&mut self, start: Vec<u8>, end: Vec<u8>, threshold: Timestamp) {
        if start >= end {
            return;
        }
        if let Some((other, (until, _))) = self.by_start.range::<Vec<u8>, _>(..&end).next_back() {
            assert!(*until <= start, "GC thresholds overlap: [{start:x?}, {end:x?}) and [{other:x?}, {until:x?})");
        }
        match self.by_start.range_mut(..start.clone()).next_back() {
            Some((_, (until, known))) if *until == start && *known == threshold => *until = end,
            _ => {
                self.by_start.insert(start, (end, threshold));
            }
        }
    }

    /// Removes the parts of the map that lie within the given span, and returns them in key order.
    fn remove_span(&mut self, (start, end): &keys::PhysicalSpan) -> Vec<(Vec<u8>, Vec<u8>, Timestamp)> {
        let mut inside = Vec::new();
        while let Some((piece, (until, threshold))) = self.by_start.range::<Vec<u8>, _>(..end).next_back()
            && until > start
        {
            let (piece, until, threshold) = (piece.clone(), until.clone(), *threshold);
            self.by_start.remove(&piece);
            if until > *end {
                self.by_start.insert(end.clone(), (until.clone(), threshold));
            }
            inside.push((piece.clone().max(start.clone()), until.min(end.clone()), threshold));
            if piece < *start {
                self.by_start.insert(piece, (start.clone(), threshold));
                break;
            }
        }
        inside.reverse();
        inside
    }
}

/// The GC filter of one compaction. It sees keys in order, and so the versions of each key from newest to oldest.
///
/// A version is dropped only if *this* compaction has seen a newer version at or below the threshold. A newer version
/// seen by another compaction is no evidence, because it may have been dropped since. If the newest version at or below
/// the threshold is an MVCC tombstone, it is dropped only by a full compaction. Otherwise an older version in a file
/// outside the compaction would reappear.
///
/// The filter never writes, and decides from keys and values alone. It also sees versions that `DeleteRange` hides,
/// as after a replica was destroyed. Such a version can still justify dropping older ones, because it is part of the
/// key's true history.
///
/// HAZARD: that is false if the destroyed replica had diverged. The thresholds of a destroyed replica's span are
/// therefore withdrawn until a new one is published there.
#[derive(Debug)]
pub struct Collector {
    thresholds: Arc<GcThresholds>,
    active: Arc<Thresholds>,
    /// Whether the compaction includes all SSTs.
    full: bool,
    /// The version prefix of the current key, to which `threshold` applies.
    current: Vec<u8>,
    threshold: Option<Timestamp>,
    /// Whether the current key's newest version at or below the threshold has been seen.
    seen_newest: bool,
    /// The number of versions dropped so far.
    versions: u64,
    /// The total size of the dropped versions, in bytes.
    bytes: u64,
}

impl Collector {
    /// Returns whether the compaction should drop this key-value pair. Must be called in key order.
    pub fn drops(&mut self, key: &[u8], value: &[u8]) -> bool {
        if self.active.by_start.is_empty() {
            return false;
        }
        let Some((prefix, timestamp)) = keys::split_version(key) else { return false };
        if prefix != self.current {
            self.current.clear();
            self.current.extend_from_slice(prefix);
            self.threshold = self.active.of(prefix);
            self.seen_newest = false;
        }
        if self.threshold.is_none_or(|threshold| timestamp > threshold) {
            return false;
        }
        let is_garbage = self.seen_newest || (self.full && value.first().is_some_and(|flags| flags & FLAG_DELETE != 0));
        self.seen_newest = true;
        if is_garbage {
            self.versions += 1;
            self.bytes += (key.len() + value.len()) as u64;
        }
        is_garbage
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.thresholds.versions.fetch_add(self.versions, Ordering::Relaxed);
        self.thresholds.bytes.fetch_add(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::Key;
    use proptest::prelude::*;

    use super::*;

    const fn at(wall: u64) -> Timestamp {
        Timestamp::from_wall(wall)
    }

    fn key(n: u8) -> Key {
        Key::new(vec![0x10, n])
    }

    fn span(start: u8, end: u8) -> KeySpan {
        KeySpan { start: key(start), end: key(end) }
    }

    proptest! {
        #[test]
        fn each_key_has_its_highest_published_threshold(
            steps in prop::collection::vec((0u8..12, 1u8..12, 1u64..6, any::<bool>()), 1..24)
        ) {
            let thresholds = Arc::new(GcThresholds::default());
            let mut model = [None; 24];
            for (start, length, threshold, withdraws) in steps {
                let span = span(start, start + length);
                let covered = &mut model[usize::from(start)..usize::from(start + length)];
                if withdraws && threshold == 1 {
                    thresholds.withdraw(&span);
                    covered.fill(None);
                } else {
                    thresholds.publish(&span, at(threshold));
                    covered.iter_mut().for_each(|known| *known = (*known).max(Some(at(threshold))));
                }
                for (n, known) in (0..).zip(model) {
                    prop_assert_eq!(thresholds.active_for(&key(n)), known);
                }
            }
        }
    }

    #[test]
    fn threshold_waits_only_for_older_snapshots() {
        let thresholds = Arc::new(GcThresholds::default());
        let active_threshold = |n| thresholds.active_for(&key(n));
        let first = thresholds.register_snapshot();
        thresholds.publish(&span(0, 9), at(1));
        assert_eq!(active_threshold(1), None);
        let second = thresholds.register_snapshot();
        thresholds.publish(&span(0, 9), at(2));
        drop(first);
        assert_eq!(active_threshold(1), Some(at(1)), "the second snapshot is newer than this threshold");
        let third = thresholds.register_snapshot();
        thresholds.publish(&span(0, 5), at(3));
        drop(second);
        assert_eq!(active_threshold(1), Some(at(2)));
        assert_eq!(thresholds.oldest(), Some(at(2)));
        drop(third);
        assert_eq!((active_threshold(1), active_threshold(7)), (Some(at(3)), Some(at(2))));
        thresholds.withdraw(&span(5, 9));
        assert_eq!(thresholds.oldest(), Some(at(3)));
    }

    fn dropped(full: bool, versions: &[(u8, u64, bool)]) -> Vec<(u8, u64)> {
        let thresholds = Arc::new(GcThresholds::default());
        thresholds.publish(&span(0, 4), at(10));
        let mut collector = thresholds.collector(full);
        let is_garbage = |(n, wall, deleted): &&(u8, u64, bool)| {
            collector.drops(&keys::version(&key(*n), at(*wall)), &[u8::from(*deleted)])
        };
        versions.iter().filter(is_garbage).map(|(n, wall, _)| (*n, *wall)).collect()
    }

    #[test]
    fn only_shadowed_versions_below_the_threshold_are_dropped() {
        let input = [(1, 12, false), (1, 11, false), (1, 10, false), (1, 9, false), (1, 8, true), (2, 9, false)];
        assert_eq!(dropped(false, &input), [(1, 9), (1, 8)]);
        assert_eq!(dropped(true, &input), [(1, 9), (1, 8)]);
        assert_eq!(dropped(true, &[(7, 9, false), (7, 8, false)]), [], "the key has no threshold");
        assert_eq!(
            dropped(true, &[(1, 9, false), (2, 8, false), (1, 7, false)]),
            [],
            "the versions of key 1 are not adjacent"
        );
    }

    #[test]
    fn newest_tombstone_is_dropped_only_by_a_full_compaction() {
        let input = [(1, 11, true), (1, 10, true), (1, 9, false), (2, 3, true), (3, 3, false)];
        assert_eq!(dropped(false, &input), [(1, 9)]);
        assert_eq!(dropped(true, &input), [(1, 10), (1, 9), (2, 3)]);
    }

    #[test]
    fn other_regions_are_never_touched() {
        let thresholds = Arc::new(GcThresholds::default());
        thresholds.publish(&KeySpan::ALL, Timestamp::MAX);
        let mut collector = thresholds.collector(true);
        for region in 0..=u8::MAX {
            let mut physical = keys::version(&key(1), at(1));
            physical[0] = region;
            assert_eq!(collector.drops(&physical, &[1]), region == 5, "region {region}");
        }
        assert!(!collector.drops(&[5], &[1]) && !collector.drops(&[], &[]), "malformed keys are kept");
    }
}
