//! Covers any number of keys with spans of bounded size, by closing the narrowest gaps between them.
//!
//! A gap counts as narrower if its bounds have a longer common prefix. The gaps between tables and indexes are
//! therefore the last to be closed. [`widen`] bounds the bytes of a list, and [`CondensedSpans`] the number of spans in
//! a set that is also searched.

use std::iter::zip;

use bytes::Bytes;

use crate::{Key, KeySpan};

/// Length to which [`widen`] cuts keys if merging spans does not save enough. It exceeds that of every index prefix.
pub const SHORT_KEY_BYTES: usize = 64;

/// Returns the size of the two keys of `span`, in bytes.
#[must_use]
pub fn key_bytes(span: &KeySpan) -> usize {
    span.start.as_bytes().len() + span.end.as_bytes().len()
}

/// Sorts `spans`, and merges those that overlap or touch. They cover the same keys as before.
pub fn merge_overlaps(spans: &mut Vec<KeySpan>) {
    spans.sort();
    join(spans, |end, start| start <= end);
}

/// Merges adjacent spans, which must be sorted, if `joins` accepts the end of one and the start of the next.
fn join(spans: &mut Vec<KeySpan>, mut joins: impl FnMut(&Key, &Key) -> bool) {
    spans.dedup_by(|next, last| {
        let is_joined = joins(&last.end, &next.start);
        if is_joined && next.end > last.end {
            last.end = next.end.clone();
        }
        is_joined
    });
}

/// Closes the gaps between sorted and disjoint spans, narrowest first, until `closes` rejects one. Its arguments are
/// the length of the common prefix of a gap's bounds, and their total size in bytes.
fn close_gaps(spans: &mut Vec<KeySpan>, mut closes: impl FnMut(usize, usize) -> bool) {
    let gap = |(position, pair): (usize, &[KeySpan])| {
        let (end, start) = (pair[0].end.as_bytes(), pair[1].start.as_bytes());
        (zip(end, start).take_while(|(a, b)| a == b).count(), position, end.len() + start.len())
    };
    let mut gaps: Vec<_> = spans.windows(2).enumerate().map(gap).collect();
    gaps.sort_unstable();
    let mut is_closed = vec![false; gaps.len()];
    for (_, position, _) in gaps.into_iter().rev().take_while(|(prefix, _, bytes)| closes(*prefix, *bytes)) {
        is_closed[position] = true;
    }
    let mut is_closed = is_closed.into_iter();
    join(spans, |_, _| is_closed.next() == Some(true));
}

/// Sorts and merges `spans` until their keys fit into `bytes_max`, and shortens the keys if that is not enough. Gaps of
/// equal width are closed together. One between keyspaces stays open, because it may contain whole tables.
pub fn widen(spans: &mut Vec<KeySpan>, bytes_max: usize) {
    merge_overlaps(spans);
    let (mut bytes, mut prefix_min) = (spans.iter().map(key_bytes).sum::<usize>(), usize::MAX);
    if bytes > bytes_max {
        close_gaps(spans, |prefix, saved| {
            let closes = prefix > 0 && (bytes > bytes_max || prefix == prefix_min);
            if closes {
                (bytes, prefix_min) = (bytes - saved, prefix);
            }
            closes
        });
    }
    if bytes > bytes_max {
        let shorten =
            |key: &Key| key.as_bytes().get(..SHORT_KEY_BYTES).map(|short| Key::new(Bytes::copy_from_slice(short)));
        for span in spans.iter_mut() {
            if let Some(start) = shorten(&span.start) {
                span.start = start;
            }
            if let Some(end) = shorten(&span.end).filter(|short| *short != span.end) {
                span.end = end.prefix_end();
            }
        }
        merge_overlaps(spans);
    }
    spans.shrink_to_fit();
}

/// Disjoint spans that contain everything that was inserted, and possibly more.
///
/// Above a maximum number of spans, half of them are merged with a neighbour.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CondensedSpans {
    /// In ascending order. The keys have allocations of their own.
    spans: Vec<KeySpan>,
    spans_max: usize,
    is_exact: bool,
}

impl CondensedSpans {
    /// Creates an empty set that keeps at most `spans_max` spans.
    ///
    /// # Panics
    /// If `spans_max` is below two.
    #[must_use]
    pub fn new(spans_max: usize) -> Self {
        assert!(spans_max >= 2, "a set of at most {spans_max} spans cannot be halved");
        Self { spans: Vec::new(), spans_max, is_exact: true }
    }

    /// Returns the spans in ascending order.
    #[must_use]
    pub fn spans(&self) -> &[KeySpan] {
        &self.spans
    }

    /// Returns whether no gap between two spans has ever been closed.
    #[must_use]
    pub const fn is_exact(&self) -> bool {
        self.is_exact
    }

    /// Returns the spans that overlap [start, end).
    #[must_use]
    pub fn overlapping(&self, start: &[u8], end: &[u8]) -> &[KeySpan] {
        let rest = &self.spans[self.first_ending_above(start)..];
        &rest[..rest.partition_point(|span| span.start.as_bytes() < end)]
    }

    /// Returns whether a span contains `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.spans.get(self.first_ending_above(key)).is_some_and(|span| span.start.as_bytes() <= key)
    }

    fn first_ending_above(&self, key: &[u8]) -> usize {
        self.spans.partition_point(|span| span.end.as_bytes() <= key)
    }

    /// Adds one key.
    pub fn insert_key(&mut self, key: &[u8]) {
        if !self.contains(key) {
            self.insert(KeySpan::point(Key::new(key.to_vec())));
        }
    }

    /// Adds a span that is not empty, and whose keys are not slices of a larger allocation.
    pub fn insert(&mut self, span: KeySpan) {
        let first = self.first_ending_above(span.start.as_bytes());
        let count = self.overlapping(span.start.as_bytes(), span.end.as_bytes()).len();
        let merged = self.spans.drain(first..first + count).fold(span, |merged, other| merged.hull(&other));
        self.spans.insert(first, merged);
        if self.spans.len() > self.spans_max {
            self.halve();
        }
    }

    fn halve(&mut self) {
        let mut excess = 0..self.spans.len() - self.spans_max / 2;
        close_gaps(&mut self.spans, |_, _| excess.next().is_some());
        self.is_exact = false;
    }

    /// Removes and returns the whole span that contains `key`, if there is one.
    pub fn remove_containing(&mut self, key: &[u8]) -> Option<KeySpan> {
        let position = self.first_ending_above(key);
        self.contains(key).then(|| self.spans.remove(position))
    }

    /// Removes all keys below `key`.
    pub fn remove_below(&mut self, key: &Key) {
        let below = self.first_ending_above(key.as_bytes());
        self.spans.drain(..below);
        if let Some(first) = self.spans.first_mut().filter(|first| first.start < *key) {
            first.start = key.detached();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_keys_stay_covered_and_the_gap_between_tables_stays_open() {
        let mut set = CondensedSpans::new(8);
        let key = |n: u32| format!("{}/{:06}", if n.is_multiple_of(2) { "a" } else { "c" }, n * 7919 % 10_000);
        for n in 0..2000 {
            set.insert_key(key(n).as_bytes());
            assert_eq!(set.is_exact(), n < 8);
            assert!(set.spans().len() <= 8 && set.spans().is_sorted_by(|a, b| a.end <= b.start));
        }
        assert!((0..2000).all(|n| set.contains(key(n).as_bytes())));
        assert!(set.overlapping(b"b", b"c").is_empty());

        set.remove_below(&Key::new("c/005000"));
        assert!((0..2000).all(|n| key(n).as_str() < "c/005000" || set.contains(key(n).as_bytes())));
        assert!(set.overlapping(b"", b"c/005000").is_empty());
        set.insert(KeySpan::prefix(Key::new("c")));
        assert_eq!(set.remove_containing(b"c/1"), Some(KeySpan::prefix(Key::new("c"))));
        assert!(set.spans().is_empty());
    }
}
