//! The policies that SQL derives from the localities of its tables.

use std::cmp::Reverse;

use flotilla_types::{Key, KeySpan};

use super::Policy;

/// A few policies, and the many spans to which they apply.
///
/// A derived policy decides the placement of its keys, whatever the [`PolicySet`](super::PolicySet) says. Only the GC
/// TTL still comes from there.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DerivedPolicies {
    policies: Vec<Policy>,
    /// The keys at which the policy changes, in ascending order, each with the position of the policy from there on.
    /// Adjacent spans with one policy have no boundary between them, so that small tables can share a range.
    boundaries: Vec<(Key, Option<usize>)>,
}

impl DerivedPolicies {
    /// Takes distinct policies, and spans with positions in that list. Where spans overlap, the one that starts last
    /// applies, and of those the shortest.
    ///
    /// # Panics
    /// Panics if a position is out of range.
    #[must_use]
    pub fn new(policies: Vec<Policy>, mut spans: Vec<(KeySpan, usize)>) -> Self {
        assert!(spans.iter().all(|(_, at)| *at < policies.len()), "a span names none of {} policies", policies.len());
        spans.sort_by(|(a, _), (b, _)| (&a.start, Reverse(&a.end)).cmp(&(&b.start, Reverse(&b.end))));
        let mut boundaries: Vec<(Key, Option<usize>)> = Vec::new();
        for (key, at) in super::set::flatten(spans.iter().map(|(span, at)| (span, *at))) {
            boundaries.pop_if(|(last, _)| *last == key);
            if boundaries.last().and_then(|(_, last)| *last) != at {
                boundaries.push((key, at));
            }
        }
        Self { policies, boundaries }
    }

    /// Returns the same spans with other `policies`, one for each of the present ones.
    pub(crate) fn with_policies(&self, policies: Vec<Policy>) -> Self {
        assert_eq!(policies.len(), self.policies.len());
        Self { policies, boundaries: self.boundaries.clone() }
    }

    /// Returns the distinct policies.
    #[must_use]
    pub fn policies(&self) -> &[Policy] {
        &self.policies
    }

    /// Returns the disjoint spans in key order, each with the position of its policy in [`Self::policies`].
    pub fn spans(&self) -> impl Iterator<Item = (KeySpan, usize)> {
        let pairs = self.boundaries.iter().zip(self.boundaries.iter().skip(1));
        pairs.filter_map(|((start, at), (end, _))| Some((KeySpan { start: start.clone(), end: end.clone() }, (*at)?)))
    }

    /// Returns each policy that applies to some key, with the first of its spans and their number, in key order.
    #[must_use]
    pub fn summary(&self) -> Vec<(&Policy, KeySpan, u64)> {
        let mut used = vec![None; self.policies.len()];
        for (span, at) in self.spans() {
            used[at].get_or_insert((&self.policies[at], span, 0)).2 += 1;
        }
        let mut used: Vec<_> = used.into_iter().flatten().collect();
        used.sort_by(|(_, a, _), (_, b, _)| a.cmp(b));
        used
    }

    /// Returns the policy of `key`, if it has one.
    #[must_use]
    pub fn at(&self, key: &Key) -> Option<&Policy> {
        self.position_at(key).map(|at| &self.policies[at])
    }

    /// Returns whether the policy changes at `key`.
    #[must_use]
    pub fn is_boundary(&self, key: &Key) -> bool {
        self.boundaries.binary_search_by(|(start, _)| start.cmp(key)).is_ok()
    }

    pub(crate) fn position_at(&self, key: &Key) -> Option<usize> {
        self.boundaries[..self.boundaries.partition_point(|(start, _)| start <= key)].last()?.1
    }

    pub(crate) fn boundaries(&self) -> impl Iterator<Item = &Key> {
        self.boundaries.iter().map(|(key, _)| key)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::keys;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_last_span_to_start_applies(bounds in prop::collection::vec((0..12_u8, 1..12_u8, 0..3_usize), 0..8)) {
            let key = |byte: u8| keys::user(&[byte]);
            let policies: Vec<_> = (0..3).map(|replicas| Policy { replicas, ..Policy::default() }).collect();
            let spans = bounds.iter().map(|(start, n, at)| (KeySpan { start: key(*start), end: key(start + n) }, *at));
            let derived = DerivedPolicies::new(policies, spans.collect());
            let expected = |byte: u8| {
                let containing = bounds.iter().filter(|(start, length, _)| (*start..start + length).contains(&byte));
                containing.max_by_key(|(start, length, _)| (*start, Reverse(*length))).map(|(.., at)| *at)
            };
            for byte in 0..24 {
                prop_assert_eq!(derived.position_at(&key(byte)), expected(byte));
                prop_assert_eq!(derived.is_boundary(&key(byte + 1)), expected(byte) != expected(byte + 1));
                let listed = derived.spans().find(|(span, _)| span.contains(&key(byte)));
                prop_assert_eq!(listed.map(|(_, at)| at), expected(byte));
            }
        }
    }
}
