//! The read set: the spans that a transaction must refresh before it moves its read timestamp.
//!
//! The spans are grouped by their SQL index and by the [`Projection`] through which they were read. A set that grows
//! too large is widened, which can only make a refresh fail more often. Spans are widened within their group, so a
//! transaction never conflicts with a write to an index that it has not read.
//!
//! In a transaction with many writes, an intent replaces the read of its key, which cannot change any more. The keys
//! that it reads and then writes are therefore never widened over their neighbours.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_types::condensed::{key_bytes, merge_overlaps, widen};
use flotilla_types::{Key, KeySpan, Seq};
use smallvec::SmallVec;

use super::{Savepoint, WriteSet};
use crate::state::txn::buffer::Mutation;
use crate::state::txn::memory::MemoryCharge;

/// Size of the spans' keys, in bytes, above which the spans are condensed.
const KEY_BYTES_MAX: usize = 256 << 10;
/// The same size for a transaction with many writes. It covers the reads of all keys that are buffered or in flight.
const REPLACEABLE_KEY_BYTES_MAX: usize = 2 << 20;
/// Size, in bytes, to which the spans' keys are reduced if the spans have to be widened.
const WIDENED_KEY_BYTES: usize = KEY_BYTES_MAX / 4;
/// The same size for a transaction whose user has no memory left for reads.
const MINIMAL_KEY_BYTES: usize = 256;
/// Maximum memory of the groups that have a projection, without their spans. Further reads count as whole.
const PROJECTION_BYTES_MAX: usize = 64 << 10;
/// Approximate memory of a span, or of a group, in addition to its keys and its projection, in bytes.
const OVERHEAD_BYTES: usize = 192;
/// Number of most recent read spans that an unbuffered write searches for its key, to recognise a read-modify-write.
/// The range rejects such a write at once if the key has changed since the read. Missing an older read is safe: it only
/// delays the detection of the conflict.
const RECENT_READS: usize = 64;

/// The part of each value that a read uses, such as some columns of a row. The read stays valid for as long as the same
/// keys exist and that part of their values is the same, whatever else is written.
#[derive(Debug, Clone)]
pub struct Projection {
    /// Describes the part, in a format that only `is_same` knows. Projections with equal descriptions must be equal.
    pub description: Bytes,
    /// Returns whether two values have the same part. Its arguments are the description and the values. It may get any
    /// value from the same index, and must return false for one that it cannot parse.
    pub is_same: fn(&[u8], &[u8], &[u8]) -> bool,
}

impl Ord for Projection {
    fn cmp(&self, other: &Self) -> Ordering {
        self.description.cmp(&other.description)
    }
}

impl PartialOrd for Projection {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Projection {
    fn eq(&self, other: &Self) -> bool {
        self.description == other.description
    }
}

impl Eq for Projection {}

/// The prefix of a SQL index, padded with zeros. All zeros stand for the keys outside the indexes.
type Index = [u8; Key::INDEX_PREFIX_MAX];

fn index_of(key: &Key) -> Index {
    let (mut index, prefix) = (Index::default(), key.index_prefix().unwrap_or_default());
    index[..prefix.len()].copy_from_slice(prefix);
    index
}

/// The index of a span's start key, and its projection, which is `None` for whole values.
type Group = (Index, Option<Projection>);
type Spans = SmallVec<KeySpan, 1>;

/// The spans that a transaction has read.
#[derive(Debug, Default)]
pub(crate) struct ReadSet {
    /// Sorted by group. Most statements make one read, which needs no allocation.
    groups: SmallVec<(Group, Spans), 1>,
    span_count: usize,
    key_bytes: usize,
    /// The value of `key_bytes` after the spans were last condensed.
    condensed_bytes: usize,
    projection_bytes: usize,
    /// Whether the transaction has so many writes that its intents replace its reads.
    is_replaceable: bool,
    /// Spans that cover the reads that intents have replaced, while a savepoint can still undo those, each with the
    /// sequence number of the intents.
    replaced: Vec<(Seq, KeySpan)>,
    /// The part of each value that the current read uses. Set only while a [`crate::Projected`] exists.
    projection: Option<Projection>,
    key_count: u64,
    memory: MemoryCharge,
}

impl ReadSet {
    pub(crate) fn charge_to(&mut self, memory: MemoryCharge) {
        self.memory = memory;
    }

    pub(crate) fn set_projection(&mut self, projection: Option<Projection>) {
        self.projection = projection;
    }

    /// Records that `span` was read. Makes the set less precise if the user's share of memory does not cover it.
    pub(crate) fn record(&mut self, span: KeySpan) {
        self.key_count += 1;
        self.insert(span, self.projection.clone());
        if self.is_replaceable && self.memory.try_set(self.memory_bytes()).is_err() {
            self.widen(WIDENED_KEY_BYTES);
        }
        if self.memory.try_set(self.memory_bytes()).is_err() {
            self.widen(MINIMAL_KEY_BYTES);
            if self.memory.try_set(self.memory_bytes()).is_err() {
                self.drop_projections();
                self.widen(MINIMAL_KEY_BYTES);
                // About one short span is left for each index, which is much smaller than the index's descriptor.
                self.memory.set(self.memory_bytes());
            }
        }
    }

    /// Counts the keys that were found in a recorded span.
    pub(crate) const fn count_keys(&mut self, keys: u64) {
        self.key_count += keys;
    }

    /// Returns an estimate of the number of keys that a refresh has to examine.
    pub(crate) const fn key_count(&self) -> u64 {
        self.key_count
    }

    /// Returns a copy of the spans for [`Self::restore`].
    pub(crate) fn save(&self) -> Self {
        let (groups, replaced) = (self.groups.clone(), self.replaced.clone());
        Self { groups, replaced, projection: None, memory: MemoryCharge::default(), ..*self }
    }

    /// Replaces the spans with the `saved` ones.
    pub(crate) fn restore(&mut self, saved: Self) {
        let Self { projection, key_count, memory, .. } = std::mem::take(self);
        *self = Self { projection, key_count, memory, ..saved };
    }

    /// Forgets all spans, so that the read timestamp can move without a refresh.
    pub(crate) fn clear(&mut self) {
        self.is_replaceable = false;
        // All other fields that `restore` replaces describe the groups.
        if !self.is_empty() {
            self.restore(Self::default());
        }
    }

    /// Estimates whether another transaction could invalidate a read, because none of `locks` protects it.
    pub(crate) fn has_unlocked(&self, locks: &BTreeSet<Key>) -> bool {
        self.span_count > locks.len()
            || self.spans().take(RECENT_READS).any(|span| !span.is_point() || !locks.contains(&span.start))
    }

    /// Forgets the point reads of the keys of the sorted `intents`. Request `seq` must have written those, and have
    /// found no version above a timestamp at which the reads were valid.
    pub(crate) fn replace(&mut self, intents: &[Mutation], seq: Seq, writes: &WriteSet) {
        let removed = self.remove_points(intents);
        self.replaced.extend(removed.map(|span| (seq, span)));
        self.replaced.retain(|(seq, _)| writes.savepoints().first().is_some_and(|oldest| seq > oldest));
    }

    pub(crate) const fn allow_replacement(&mut self) {
        self.is_replaceable = true;
    }

    /// Returns whether there are reads that intents should replace.
    pub(crate) fn are_replaceable(&self) -> bool {
        self.is_replaceable && self.span_count > 0
    }

    /// Records again the reads whose intents a rollback to `savepoint` undoes. All other reads stay.
    pub(crate) fn roll_back(&mut self, savepoint: Savepoint) {
        let undone: Vec<_> = self.replaced.extract_if(.., |(seq, _)| *seq > savepoint.seq).collect();
        for (_, span) in undone {
            self.insert(span, None);
        }
    }

    /// Removes the point reads of the keys of the sorted `writes`. Returns a span that covers them, if there were any.
    /// Their groups stay, because the read timestamp must still not move without a refresh.
    fn remove_points(&mut self, writes: &[Mutation]) -> Option<KeySpan> {
        let (first, last) = (&writes.first()?.0, &writes.last()?.0);
        let indexes = index_of(first)..=index_of(last);
        let position = |span: &KeySpan| {
            let is_near = (first..=last).contains(&&span.start) && span.is_point();
            is_near.then(|| writes.binary_search_by(|(key, _)| key.cmp(&span.start)).ok()).flatten()
        };
        let (mut lowest, mut highest) = (usize::MAX, 0);
        for (_, spans) in self.groups.iter_mut().filter(|((index, _), _)| indexes.contains(index)) {
            spans.retain(|span| {
                let Some(position) = position(span) else { return true };
                (lowest, highest) = (lowest.min(position), highest.max(position));
                self.span_count -= 1;
                self.key_bytes -= key_bytes(span);
                false
            });
        }
        Some(KeySpan { start: writes.get(lowest)?.0.detached(), end: writes[highest].0.next() })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Returns all spans. They are not sorted, and may overlap or be empty.
    pub(crate) fn spans(&self) -> impl Iterator<Item = &KeySpan> + Clone {
        self.groups.iter().flat_map(|(_, spans)| spans.iter())
    }

    /// Returns the spans of each group with their projection, which is `None` if whole values were read.
    pub(crate) fn groups(&self) -> impl Iterator<Item = (Option<&Projection>, &[KeySpan])> {
        self.groups.iter().map(|((_, projection), spans)| (projection.as_ref(), &spans[..]))
    }

    /// Returns whether any new version of `key` invalidates the reads.
    pub(crate) fn has_whole_value(&self, key: &Key) -> bool {
        self.groups().any(|(projection, spans)| projection.is_none() && spans.iter().any(|span| span.contains(key)))
    }

    /// Returns whether the whole value of `key` is in one of the most recently read spans of its index.
    pub(crate) fn recently_read(&self, key: &Key) -> bool {
        let Ok(position) = self.search(&(index_of(key), None)) else { return false };
        self.groups[position].1.iter().rev().take(RECENT_READS).any(|span| span.contains(key))
    }

    fn search(&self, group: &Group) -> Result<usize, usize> {
        self.groups.binary_search_by(|(other, _)| other.cmp(group))
    }

    /// Returns the position of `group`, which is added if it is new.
    fn find_or_add(&mut self, group: Group) -> usize {
        self.search(&group).unwrap_or_else(|position| {
            self.groups.insert(position, (group, Spans::new()));
            position
        })
    }

    fn memory_bytes(&self) -> usize {
        (self.span_count + self.groups.len()) * OVERHEAD_BYTES + self.key_bytes + self.projection_bytes
    }

    fn insert(&mut self, span: KeySpan, projection: Option<Projection>) {
        let mut group = (index_of(&span.start), projection);
        if let Some(projection) = group.1.as_ref().filter(|_| self.search(&group).is_err()) {
            let bytes = self.projection_bytes + OVERHEAD_BYTES + projection.description.len();
            if bytes <= PROJECTION_BYTES_MAX {
                self.projection_bytes = bytes;
            } else {
                group.1 = None;
            }
        }
        let position = self.find_or_add(group);
        let spans = &mut self.groups[position].1;
        if spans.last() == Some(&span) {
            return;
        }
        self.span_count += 1;
        self.key_bytes += key_bytes(&span);
        spans.push(span);
        // The spans of very many indexes stay above the limit, and must not be condensed for every read.
        let bytes_max = if self.is_replaceable { REPLACEABLE_KEY_BYTES_MAX } else { KEY_BYTES_MAX };
        if self.key_bytes > bytes_max.max(2 * self.condensed_bytes) {
            self.merge_overlaps();
            if self.key_bytes > bytes_max / 2 {
                self.widen(WIDENED_KEY_BYTES);
            }
        }
    }

    /// Sorts the spans of each group, and merges those that overlap. The set covers the same keys as before.
    pub(crate) fn merge_overlaps(&mut self) {
        self.condense(merge_overlaps);
    }

    /// Widens the spans of each group whose keys exceed an equal part of `bytes_max`.
    fn widen(&mut self, bytes_max: usize) {
        let each = bytes_max / self.groups.len().max(1);
        self.condense(|spans| widen(spans, each));
    }

    /// Makes all reads count as reads of whole values.
    fn drop_projections(&mut self) {
        for ((index, _), spans) in std::mem::take(&mut self.groups) {
            let position = self.find_or_add((index, None));
            self.groups[position].1.extend(spans);
        }
        self.projection_bytes = 0;
    }

    /// Applies `change` to the spans of each group, and measures the result.
    fn condense(&mut self, change: impl Fn(&mut Vec<KeySpan>)) {
        for (_, spans) in &mut self.groups {
            let mut list = std::mem::take(spans).into_vec();
            change(&mut list);
            *spans = Spans::from_vec(list);
        }
        self.span_count = self.spans().count();
        self.key_bytes = self.spans().map(key_bytes).sum();
        self.condensed_bytes = self.key_bytes;
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::condensed::SHORT_KEY_BYTES;
    use proptest::prelude::*;

    use super::*;

    /// Returns the key of a row in the first index of `table`, with `padding` bytes after its number.
    fn row(table: u16, number: u32, padding: usize) -> Key {
        let mut key = vec![0x08, 0x2a];
        key.extend(table.to_be_bytes().into_iter().chain([0x29, 1]).chain(number.to_be_bytes()));
        key.resize(key.len() + padding, 7);
        Key::new(key)
    }

    #[test]
    fn widened_reads_cover_every_read_and_no_other_index() {
        for (tables, rows, padding) in [(2_u16, 20_000_u32, 0_usize), (2, 30, 16_000), (400, 3, 1000)] {
            let key = move |table: u16, n: u32| row(2 * table, n * 7919, padding);
            let keys = || (0..rows).flat_map(move |n| (1..=tables).map(move |table| key(table, n)));
            let mut reads = ReadSet::default();
            for key in keys() {
                reads.insert(KeySpan::point(key), None);
                assert!(reads.key_bytes <= KEY_BYTES_MAX, "{} bytes for {tables} tables", reads.key_bytes);
            }
            for bytes_max in [WIDENED_KEY_BYTES, MINIMAL_KEY_BYTES] {
                reads.widen(bytes_max);
                assert!(keys().step_by(97).all(|key| reads.has_whole_value(&key)));
                assert!((0..=tables).all(|table| !reads.has_whole_value(&row(2 * table + 1, 0, 0))));
            }
            assert!(reads.key_bytes <= MINIMAL_KEY_BYTES + usize::from(tables) * 2 * SHORT_KEY_BYTES);
        }
    }

    #[test]
    fn a_read_counts_as_whole_if_its_projection_is_not_kept() {
        let projection = |bytes| Projection { description: vec![0; bytes].into(), is_same: |_, _, _| true };
        let mut reads = ReadSet::default();
        reads.insert(KeySpan::point(row(1, 1, 0)), Some(projection(1)));
        reads.insert(KeySpan::point(row(1, 2, 0)), Some(projection(PROJECTION_BYTES_MAX)));
        assert_eq!([1, 2].map(|n| reads.has_whole_value(&row(1, n, 0))), [false, true]);
        reads.drop_projections();
        assert_eq!([1, 2].map(|n| reads.has_whole_value(&row(1, n, 0))), [true, true]);
    }

    proptest! {
        /// Each key must stay in a span with its own projection, or in one of whole values.
        #[test]
        fn condensing_loses_no_key(steps in prop::collection::vec((0u8..8, 1u16..4, 0u32..600, 0usize..200), 0..60)) {
            let (mut reads, mut model) = (ReadSet::default(), Vec::new());
            for (kind, table, first, size) in steps {
                match kind {
                    0 => reads.merge_overlaps(),
                    1 => reads.widen(size * 8),
                    2 => reads.drop_projections(),
                    _ => {
                        let description = Bytes::from(vec![kind]);
                        let part = (kind > 5).then_some(Projection { description, is_same: |_, _, _| true });
                        let keys: Vec<_> = (first..=first + first % 3).map(|n| row(table, n, size)).collect();
                        reads.set_projection(part.clone());
                        reads.record(KeySpan { start: keys[0].clone(), end: keys.last().unwrap().next() });
                        model.extend(keys.into_iter().map(|key| (key, part.clone())));
                    }
                }
                for (key, part) in &model {
                    let mut groups = reads.groups().filter(|(kept, _)| kept.is_none() || *kept == part.as_ref());
                    prop_assert!(groups.any(|(_, spans)| spans.iter().any(|span| span.contains(key))), "lost {}", key);
                }
            }
        }
    }
}
