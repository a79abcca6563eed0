//! Spans in which all keys are deleted, so that scans need not step over their MVCC tombstones
//! (docs/design/adr/0065-queue-tables.md).
//!
//! The head of a queue table consists of the tombstones of all jobs that were finished within the GC TTL, and every
//! poll starts there. A [`super::Scanner`] finds such spans. The owner of a [`DeletedSpans`] keeps it true by reporting
//! every key that is written afterwards.
//!
//! ```text
//!  keys:    x x x x x x x x x x x x │ x x x │ x │ job │ x x │ job  job  job
//!  spans:   deleted 1 min ago       │ 1 s   │ 5 ms      5 ms
//! ```
//!
//! A span helps only the reads at or above its newest tombstone. Adjacent spans therefore stay apart for as long as
//! their ages differ much, so that a slightly older snapshot can still jump over nearly all keys.

use std::sync::Arc;

use flotilla_types::{Key, KeySpan, Timestamp};

/// Maximum memory of one set, in bytes. That is about 300 spans with short keys.
const BYTES_MAX: usize = 48 << 10;
/// Scans fill a set only up to this size. The rest is for the spans that writes divide.
const FOUND_BYTES_MAX: usize = 32 << 10;
/// The size to which the set of an idle range is reduced.
const IDLE_BYTES_MAX: usize = 4 << 10;
/// The age of a snapshot that half of all reads are assumed to exceed, in seconds.
const MEDIAN_READ_AGE: f64 = 0.01;
/// Adjacent spans are merged without need if that adds less than this many steps to the average scan.
const NEGLIGIBLE_STEPS: f64 = 0.25;
/// Key order says little about the distribution of keys, so each part of a divided span keeps at least this share.
const SHARE_MIN: f64 = 1.0 / 16.0;

/// A span in which the newest version of every key is an MVCC tombstone.
#[derive(Debug, Clone, PartialEq)]
pub struct DeletedSpan {
    pub(super) span: KeySpan,
    /// No version in the span is above this timestamp.
    pub(super) newest: Timestamp,
    /// An estimate of the number of deleted keys.
    pub(super) keys: f64,
}

/// A part of a scan's span that it has to read.
pub(super) struct Gap {
    pub(super) span: KeySpan,
    pub(super) starts_at_known: bool,
    pub(super) ends_at_known: bool,
}

/// A bounded set of deleted spans. It is copy-on-write, because every scan takes a copy.
#[derive(Debug, Clone, Default)]
pub struct DeletedSpans {
    /// Disjoint and in ascending order. `None` until a span is found, which is never in most ranges.
    spans: Option<Arc<Vec<DeletedSpan>>>,
    bytes: usize,
}

impl DeletedSpan {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.span.start.as_bytes().len() + self.span.end.as_bytes().len()
    }

    /// Estimates the share of the span's keys that lie below `key`, which the span contains.
    fn share_below(&self, key: &Key) -> f64 {
        let KeySpan { start, end } = &self.span;
        let common = start.as_bytes().iter().zip(end.as_bytes()).take_while(|(a, b)| a == b).count();
        let position = |key: &Key| {
            let digits = key.as_bytes().iter().skip(common).chain(&[0; 8]).take(8);
            digits.fold(0.0, |position: f64, digit| position * 256.0 + f64::from(*digit))
        };
        let share = (position(key) - position(start)) / (position(end) - position(start)).max(1.0);
        share.clamp(SHARE_MIN, 1.0 - SHARE_MIN)
    }
}

impl DeletedSpans {
    fn all(&self) -> &[DeletedSpan] {
        self.spans.as_deref().map(Vec::as_slice).unwrap_or_default()
    }

    fn first_ending_above(&self, key: &Key) -> usize {
        self.all().partition_point(|known| known.span.end <= *key)
    }

    /// Returns the parts of `span` that a read at `at` cannot jump over, in ascending order. Returns `None` if that is
    /// all of it.
    pub(super) fn gaps(&self, span: &KeySpan, at: Timestamp) -> Option<Vec<Gap>> {
        let overlapping = self.all()[self.first_ending_above(&span.start)..].iter();
        let usable = overlapping.take_while(|known| known.span.start < span.end).filter(|known| known.newest <= at);
        let (mut gaps, mut start, mut starts_at_known) = (Vec::new(), &span.start, false);
        for known in usable {
            if *start < known.span.start {
                let span = KeySpan { start: start.clone(), end: known.span.start.clone() };
                gaps.push(Gap { span, starts_at_known, ends_at_known: true });
            }
            (start, starts_at_known) = (&known.span.end, true);
        }
        if starts_at_known && *start < span.end {
            let span = KeySpan { start: start.clone(), end: span.end.clone() };
            gaps.push(Gap { span, starts_at_known, ends_at_known: false });
        }
        starts_at_known.then_some(gaps)
    }

    /// Replaces `count` spans, from `position` on, by `new`.
    fn replace(&mut self, position: usize, count: usize, new: impl IntoIterator<Item = DeletedSpan>) {
        let spans = Arc::make_mut(self.spans.get_or_insert_default());
        self.bytes -= spans.drain(position..position + count).map(|old| old.bytes()).sum::<usize>();
        for (position, span) in (position..).zip(new) {
            self.bytes += span.bytes();
            spans.insert(position, span);
        }
    }

    /// Adds the spans that a scanner has found. The caller must then [`Self::remove`] the keys that were written since
    /// the state that the scanner has read.
    pub fn insert_found(&mut self, found: Vec<DeletedSpan>) {
        if found.is_empty() {
            return;
        }
        for new in found {
            // Concurrent scans find the same keys.
            let parts = match self.gaps(&new.span, Timestamp::MAX) {
                Some(gaps) => gaps.into_iter().map(|gap| gap.span).collect(),
                None => vec![new.span],
            };
            let keys = new.keys / parts.len().max(1) as f64;
            for span in parts {
                self.replace(self.first_ending_above(&span.start), 0, [DeletedSpan { span, newest: new.newest, keys }]);
            }
        }
        self.reduce_to(FOUND_BYTES_MAX);
    }

    /// Records that a version of `key` is written.
    pub fn remove(&mut self, key: &Key) {
        let position = self.first_ending_above(key);
        let Some(old) = self.all().get(position).filter(|old| old.span.start <= *key) else { return };
        let part = |start: Key, end: Key, share: f64| {
            KeySpan::new(start, end).ok().map(|span| DeletedSpan { span, newest: old.newest, keys: old.keys * share })
        };
        let share = old.share_below(key);
        let below = part(old.span.start.clone(), key.detached(), share);
        let above = part(key.next(), old.span.end.clone(), 1.0 - share);
        // A load into a deleted span divides it once for each key. Once the set is full, the larger part stays.
        let mut free_bytes = BYTES_MAX - (self.bytes - old.bytes());
        let mut if_fits = |part: Option<DeletedSpan>| {
            let part = part.filter(|part| part.bytes() <= free_bytes)?;
            free_bytes -= part.bytes();
            Some(part)
        };
        let (below, above) = if share >= 0.5 {
            (if_fits(below), if_fits(above))
        } else {
            let above = if_fits(above);
            (if_fits(below), above)
        };
        self.replace(position, 1, below.into_iter().chain(above));
    }

    /// Keeps only the most useful spans, because the range has become idle.
    pub fn shrink(&mut self) {
        self.reduce_to(IDLE_BYTES_MAX);
        if let Some(spans) = self.spans.as_mut().and_then(Arc::get_mut) {
            spans.shrink_to_fit();
        }
    }

    /// Merges adjacent spans and drops others until the set fits into `bytes_max`. Each step is the one that adds the
    /// fewest steps to the average scan.
    fn reduce_to(&mut self, bytes_max: usize) {
        let now = self.all().iter().map(|known| known.newest).max().unwrap_or_default();
        let older_reads = |known: &DeletedSpan| 1.0 / (1.0 + now.since(known.newest).as_secs_f64() / MEDIAN_READ_AGE);
        // The reads between the two timestamps lose the older span.
        let merge_cost = |a: &DeletedSpan, b: &DeletedSpan| {
            (older_reads(a) - older_reads(b)).abs() * if a.newest < b.newest { a.keys } else { b.keys }
        };
        let by_cost = |a: &(usize, f64), b: &(usize, f64)| a.1.total_cmp(&b.1);
        loop {
            let (spans, is_full) = (self.all(), self.bytes > bytes_max);
            let adjacent = spans.windows(2).enumerate().filter(|(_, pair)| pair[0].span.end == pair[1].span.start);
            let merge = adjacent.map(|(position, pair)| (position, merge_cost(&pair[0], &pair[1]))).min_by(by_cost);
            let smallest = spans.iter().map(|known| known.keys).enumerate().min_by(by_cost).filter(|_| is_full);
            let cost_max = smallest.map_or(NEGLIGIBLE_STEPS, |(_, keys)| keys.max(NEGLIGIBLE_STEPS));
            if let Some((position, _)) = merge.filter(|(_, cost)| *cost <= cost_max) {
                let (a, b) = (&spans[position], &spans[position + 1]);
                let (span, newest, keys) = (a.span.hull(&b.span), a.newest.max(b.newest), a.keys + b.keys);
                self.replace(position, 2, [DeletedSpan { span, newest, keys }]);
            } else if let Some((position, _)) = smallest {
                self.replace(position, 1, None);
            } else {
                return;
            }
        }
    }
}
