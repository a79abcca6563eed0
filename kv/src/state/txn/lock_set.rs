//! The keys that a transaction has, or may have, locked (docs/design/transactions.md, "Large transactions").
//!
//! A small transaction knows each key. A large one *condenses* its keys into a bounded number of spans, which also
//! cover keys that it has not locked. That costs no conflict: the spans only tell the cleanup where to search.

use std::collections::BTreeSet;

use flotilla_types::condensed::{key_bytes, widen};
use flotilla_types::{Key, KeySpan};

/// Approximate memory that the coordinator needs for one lock or span in addition to its keys, in bytes.
const OVERHEAD_BYTES: usize = 160;
/// Maximum number of spans with which a transaction record covers the keys that are not condensed.
const SPANS_MAX: usize = 64;
/// Size of the keys to which the condensed spans, and the spans in a transaction record, are reduced, in bytes.
const SPAN_BYTES_MAX: usize = 16 << 10;

/// The locked keys of one transaction.
#[derive(Debug, Default)]
pub(crate) struct LockSet {
    keys: BTreeSet<Key>,
    key_bytes: usize,
    /// Sorted and disjoint spans that cover the other locks.
    spans: Vec<KeySpan>,
    /// The number of locks that were added to `spans`. A key may have been counted more than once.
    condensed: usize,
}

/// The locks that a cleanup has to resolve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Locks {
    Keys(Vec<Key>),
    Spans(Vec<KeySpan>),
}

/// Returns the memory that the coordinator needs for an exactly known lock on `key`, in bytes.
pub(crate) fn lock_bytes(key: &Key) -> usize {
    OVERHEAD_BYTES + key.as_bytes().len()
}

/// Adds `more` to `spans`, which then are sorted, disjoint and of bounded size.
pub(crate) fn cover(spans: &mut Vec<KeySpan>, more: impl IntoIterator<Item = KeySpan>) {
    spans.extend(more);
    widen(spans, SPAN_BYTES_MAX);
}

/// Covers `keys` with at most `SPANS_MAX` spans: one per key if possible, otherwise one per run of keys.
pub(crate) fn covering_spans(keys: &BTreeSet<Key>) -> Vec<KeySpan> {
    let run = keys.len().div_ceil(SPANS_MAX).max(1);
    let keys: Vec<&Key> = keys.iter().collect();
    let of_run = |run: &[&Key]| Some(KeySpan { start: (*run.first()?).clone(), end: run.last()?.next() });
    let mut spans: Vec<KeySpan> = keys.chunks(run).filter_map(of_run).collect();
    if spans.iter().map(key_bytes).sum::<usize>() > SPAN_BYTES_MAX {
        widen(&mut spans, SPAN_BYTES_MAX);
    }
    spans
}

impl LockSet {
    /// Returns the keys that are not condensed.
    pub(crate) const fn keys(&self) -> &BTreeSet<Key> {
        &self.keys
    }

    pub(crate) const fn is_condensed(&self) -> bool {
        !self.spans.is_empty()
    }

    /// Returns the number of locks, which is an upper bound once they are condensed.
    pub(crate) fn count(&self) -> usize {
        self.keys.len() + self.condensed
    }

    /// Returns the memory for the keys that are not condensed, in bytes.
    pub(crate) fn exact_bytes(&self) -> usize {
        self.keys.len() * OVERHEAD_BYTES + self.key_bytes
    }

    /// Returns the memory for all locks, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.exact_bytes() + self.spans.iter().map(|span| OVERHEAD_BYTES + key_bytes(span)).sum::<usize>()
    }

    /// Returns whether a key in `span` may be locked.
    pub(crate) fn overlaps(&self, span: &KeySpan) -> bool {
        let condensed = self.spans.get(self.spans.partition_point(|other| other.end <= span.start));
        self.keys.range::<Key, _>(&span.start..).next().is_some_and(|key| *key < span.end)
            || condensed.is_some_and(|other| other.overlaps(span))
    }

    pub(crate) fn insert(&mut self, key: Key) {
        let bytes = key.as_bytes().len();
        if self.keys.insert(key) {
            self.key_bytes += bytes;
        }
    }

    /// Adds `count` locks that lie in `spans`.
    pub(crate) fn insert_spans(&mut self, spans: impl IntoIterator<Item = KeySpan>, count: usize) {
        cover(&mut self.spans, spans);
        self.condensed += count;
    }

    /// Condenses all keys except those that `stays_exact` accepts.
    pub(crate) fn condense(&mut self, stays_exact: impl Fn(&Key) -> bool) {
        let (exact, others): (Vec<Key>, Vec<Key>) = std::mem::take(&mut self.keys).into_iter().partition(stays_exact);
        self.key_bytes = exact.iter().map(|key| key.as_bytes().len()).sum();
        self.keys = exact.into_iter().collect();
        if !others.is_empty() {
            self.insert_spans(KeySpan::points(others.iter()), others.len());
            // A slice would keep all keys, or the request that it came from, in memory.
            self.spans.iter_mut().for_each(KeySpan::detach);
        }
    }

    /// Returns a bounded number of spans that cover all locks, for the transaction record.
    pub(crate) fn spans(&self) -> Vec<KeySpan> {
        let mut spans = covering_spans(&self.keys);
        if self.is_condensed() {
            cover(&mut spans, self.spans.iter().cloned());
        }
        spans
    }

    /// Returns all locks in the form in which they are resolved.
    pub(crate) fn to_resolve(&self) -> Locks {
        if self.is_condensed() { Locks::Spans(self.spans()) } else { Locks::Keys(self.keys.iter().cloned().collect()) }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::keys;

    use super::*;

    #[test]
    fn condensed_locks_cover_every_key_in_bounded_memory() {
        for (count, padding) in [(6000_u32, 0_usize), (200, 4000)] {
            let key =
                |n: u32| keys::user(&[&n.wrapping_mul(2_654_435_761).to_be_bytes()[..], &vec![7; padding]].concat());
            let mut locks = LockSet::default();
            for n in 0..count {
                locks.insert(key(n));
                if locks.exact_bytes() > 128 << 10 {
                    locks.condense(|other| *other == key(0));
                }
            }
            assert!(locks.is_condensed() && locks.keys().contains(&key(0)));
            assert_eq!(locks.count(), count as usize);
            let spans = locks.spans();
            assert!(spans.iter().map(key_bytes).sum::<usize>() <= 2 * SPAN_BYTES_MAX);
            assert!((0..count).step_by(7).map(key).all(|key| spans.iter().any(|span| span.contains(&key))));
        }
    }
}
