//! Finds the spans that may contain a key, without testing all of them.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_types::{Key, KeySpan};

/// Values indexed by a prefix that all keys of their span share. Nearly all watches are on one key or one prefix, for
/// which a lookup has few false candidates.
#[derive(Debug)]
pub(super) struct SpanIndex<T> {
    /// The values by the length of their prefix, and then by the prefix.
    by_length: BTreeMap<usize, BTreeMap<Vec<u8>, BTreeSet<T>>>,
}

impl<T> Default for SpanIndex<T> {
    fn default() -> Self {
        Self { by_length: BTreeMap::new() }
    }
}

impl<T: Ord + Copy> SpanIndex<T> {
    pub(super) fn insert(&mut self, span: &KeySpan, value: T) {
        let prefix = shared_prefix(span);
        self.by_length.entry(prefix.len()).or_default().entry(prefix.to_vec()).or_default().insert(value);
    }

    pub(super) fn remove(&mut self, span: &KeySpan, value: T) {
        let prefix = shared_prefix(span);
        let Some(prefixes) = self.by_length.get_mut(&prefix.len()) else { return };
        if prefixes.get_mut(prefix).is_some_and(|values| values.remove(&value) && values.is_empty()) {
            prefixes.remove(prefix);
        }
        if prefixes.is_empty() {
            self.by_length.remove(&prefix.len());
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_length.is_empty()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = T> {
        self.by_length.values().flat_map(BTreeMap::values).flatten().copied()
    }

    /// Returns the values of all spans that contain `key`, and possibly others.
    pub(super) fn candidates(&self, key: &Key) -> impl Iterator<Item = T> {
        let key = key.as_bytes();
        let lengths = self.by_length.range(..=key.len());
        lengths.filter_map(|(length, prefixes)| prefixes.get(&key[..*length])).flatten().copied()
    }
}

fn shared_prefix(span: &KeySpan) -> &[u8] {
    let (start, end) = (span.start.as_bytes(), span.end.as_bytes());
    if span.end <= span.start.prefix_end() {
        return start;
    }
    &start[..start.iter().zip(end).take_while(|(a, b)| a == b).count()]
}

#[cfg(test)]
mod tests {
    use flotilla_types::keys;

    use super::*;

    #[test]
    fn candidates_include_every_span_that_contains_the_key() {
        let bytes = [0, 1, 2, 0xff];
        let pairs = bytes.iter().flat_map(|a| bytes.iter().map(|b| keys::user(&[*a, *b])));
        let keys: Vec<Key> = pairs.chain(bytes.map(|a| keys::user(&[a]))).chain([Key::MIN, Key::MAX]).collect();
        let spans = keys.iter().flat_map(|a| keys.iter().filter_map(|b| KeySpan::new(a.clone(), b.clone()).ok()));
        let spans: Vec<KeySpan> = spans.collect();
        let mut index = SpanIndex::default();
        spans.iter().enumerate().for_each(|(number, span)| index.insert(span, number));
        for key in &keys {
            let found: BTreeSet<usize> = index.candidates(key).collect();
            for (number, span) in spans.iter().enumerate() {
                assert!(!span.contains(key) || found.contains(&number), "{span} was not found for {key}");
            }
        }
        spans.iter().enumerate().for_each(|(number, span)| index.remove(span, number));
        assert!(index.is_empty());
    }

    #[test]
    fn prefix_has_no_candidates_among_its_siblings() {
        let mut index = SpanIndex::default();
        for byte in 0..=u8::MAX {
            let start = keys::user(&[1, byte]);
            index.insert(&KeySpan { end: start.prefix_end(), start }, byte);
        }
        assert_eq!(index.candidates(&keys::user(&[1, 7, 3])).collect::<Vec<_>>(), [7]);
    }
}
