//! A set of keys, represented by spans.

use flotilla_types::{Key, KeySpan, keys};
use serde::{Deserialize, Serialize};

/// A set of keys. Its spans are sorted and neither overlap nor touch, so a span is in the set exactly if one of them
/// covers it. Lookups are binary searches.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "Vec<KeySpan>")]
pub struct SpanSet(Vec<KeySpan>);

impl From<Vec<KeySpan>> for SpanSet {
    /// Returns the union of `spans`.
    fn from(mut spans: Vec<KeySpan>) -> Self {
        spans.retain(|span| span.start < span.end);
        spans.sort();
        spans.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches && next.end > kept.end {
                kept.end = next.end.clone();
            }
            touches
        });
        Self(spans)
    }
}

impl SpanSet {
    /// Returns the spans, in key order.
    #[must_use]
    pub fn spans(&self) -> &[KeySpan] {
        &self.0
    }

    /// Returns whether `key` is in the set.
    #[must_use]
    pub fn contains(&self, key: &Key) -> bool {
        self.span_of(key).is_some()
    }

    /// Returns whether all keys of `span` are in the set.
    #[must_use]
    pub fn covers(&self, span: &KeySpan) -> bool {
        self.span_of(&span.start).is_some_and(|found| found.covers(span))
    }

    /// Returns the span that contains the application key `body`, if any. Does not allocate.
    #[must_use]
    pub fn span_of_user_key(&self, body: &[u8]) -> Option<&KeySpan> {
        let is_at_or_below = |bound: &Key| keys::cmp_with_user(bound, body).is_le();
        self.0.get(self.0.partition_point(|span| is_at_or_below(&span.end))).filter(|span| is_at_or_below(&span.start))
    }

    fn span_of(&self, key: &Key) -> Option<&KeySpan> {
        self.0.get(self.0.partition_point(|span| span.end <= *key)).filter(|span| span.contains(key))
    }

    /// Adds the keys of `span`, and returns whether the set changed.
    pub(super) fn insert(&mut self, span: &KeySpan) -> bool {
        let changed = !self.covers(span);
        self.0.push(span.clone());
        *self = std::mem::take(&mut self.0).into();
        changed
    }

    /// Removes the keys of `span`, and returns whether the set changed.
    pub fn remove(&mut self, span: &KeySpan) -> bool {
        let changed = self.0.iter().any(|held| held.overlaps(span));
        let outside =
            [KeySpan { start: Key::MIN, end: span.start.clone() }, KeySpan { start: span.end.clone(), end: Key::MAX }];
        self.0 = self.0.iter().flat_map(|held| outside.iter().filter_map(|part| held.intersection(part))).collect();
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares every sequence of three changes over six keys with a bit set.
    #[test]
    fn behaves_like_a_set_of_keys() {
        let span = |start: u8, end: u8| KeySpan { start: keys::user(&[start]), end: keys::user(&[end]) };
        let spans: Vec<(KeySpan, u8)> = (0..6)
            .flat_map(|start| (start + 1..=6).map(move |end| (span(start, end), (1 << end) - (1 << start))))
            .collect();
        let mut states = vec![(SpanSet::default(), 0_u8)];
        for _ in 0..3 {
            let mut next = Vec::new();
            for (set, bits) in &states {
                for (span, mask) in &spans {
                    let (mut larger, mut smaller) = (set.clone(), set.clone());
                    assert_eq!(larger.insert(span), bits & mask != *mask);
                    assert_eq!(smaller.remove(span), bits & mask != 0);
                    next.extend([(larger, bits | mask), (smaller, bits & !mask)]);
                }
            }
            next.sort_by_key(|(_, bits)| *bits);
            next.dedup();
            for (set, bits) in &next {
                assert!(spans.iter().all(|(span, mask)| set.covers(span) == (bits & mask == *mask)), "{set:?}");
                assert!((0..7).all(|key| set.contains(&keys::user(&[key])) == (bits >> key & 1 == 1)), "{set:?}");
                assert!((0..7).all(|key| set.span_of_user_key(&[key]) == set.span_of(&keys::user(&[key]))), "{set:?}");
            }
            states = next;
        }
        assert_eq!(states.len(), 64, "each set of keys has exactly one representation");
    }
}
