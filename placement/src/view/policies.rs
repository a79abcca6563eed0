//! Finds the policy of a range.

use flotilla_types::{Key, KeySpan, keys};

use super::range::PolicyId;
use crate::feasibility::{check_satisfiable, system_policy};
use crate::layout::Rules;
use crate::topology::Location;
use crate::{PolicySet, UnsatisfiablePolicy};

/// The policies of the cluster, resolved for its current stores.
#[derive(Debug)]
pub(crate) struct Policies {
    set: PolicySet,
    /// The keys at which the policy changes, in ascending order, each with the policy from that key on.
    boundaries: Vec<(Key, PolicyId)>,
    /// Indexed by [`PolicyId`].
    rules: Vec<Rules>,
    unsatisfiable: Vec<UnsatisfiablePolicy>,
}

impl Policies {
    pub(super) fn new(set: PolicySet, stores: &[&Location]) -> Self {
        let mut boundaries = vec![(Key::MIN, PolicyId::SYSTEM), (keys::SQL_TABLES, PolicyId::DEFAULT)];
        let id = |position: usize| PolicyId(PolicyId::DEFAULT.0 + 1 + position as u32);
        boundaries.extend(set.boundaries().into_iter().map(|(key, at)| (key, at.map_or(PolicyId::DEFAULT, id))));
        let mut policies = Self { set, boundaries, rules: Vec::new(), unsatisfiable: Vec::new() };
        policies.resolve(stores);
        policies
    }

    /// Derives the rules of every policy for a cluster whose usable stores are at the given locations.
    pub(super) fn resolve(&mut self, stores: &[&Location]) {
        self.rules = vec![Rules::new(system_policy(&self.set.default, stores), stores)];
        self.unsatisfiable.clear();
        let spans = self.set.spans().iter().map(|entry| (Some(&entry.span), &entry.policy));
        for (span, policy) in [(None, &self.set.default)].into_iter().chain(spans) {
            // Many spans, such as the tables of one database, usually have the same policy.
            let known = self.rules.last().filter(|previous| previous.policy == *policy).cloned();
            let rules = known.unwrap_or_else(|| Rules::new(policy.clone(), stores));
            if let Err(reason) = check_satisfiable(&rules, stores) {
                self.unsatisfiable.push(UnsatisfiablePolicy { span: span.cloned(), reason });
            }
            self.rules.push(rules);
        }
    }

    pub(super) fn set(&self) -> &PolicySet {
        &self.set
    }

    pub(crate) fn get(&self, policy: PolicyId) -> &Rules {
        &self.rules[policy.0 as usize]
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (PolicyId, &Rules)> {
        (0..).map(PolicyId).zip(&self.rules)
    }

    pub(crate) fn unsatisfiable(&self) -> &[UnsatisfiablePolicy] {
        &self.unsatisfiable
    }

    /// Returns the policy that applies to `key`.
    pub(super) fn at(&self, key: &Key) -> PolicyId {
        // Of several boundaries at one key, the last one counts.
        self.boundaries[self.boundaries.partition_point(|(start, _)| start <= key) - 1].1
    }

    /// Returns the first key strictly inside `span` at which the policy changes.
    pub(crate) fn boundary_in(&self, span: &KeySpan) -> Option<&Key> {
        let (key, _) = self.boundaries.get(self.boundaries.partition_point(|(start, _)| *start <= span.start))?;
        (*key < span.end).then_some(key)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Policy;

    proptest! {
        #[test]
        fn innermost_span_applies(bounds in prop::collection::vec((0..12_u8, 1..12_u8), 0..8)) {
            let key = |byte: u8| keys::user(&[byte]);
            let mut set = PolicySet::default();
            for (start, length) in bounds {
                // Spans that partly overlap an earlier one are rejected.
                let _ = set.set(KeySpan { start: key(start), end: key(start + length) }, Policy::default());
            }
            let policies = Policies::new(set.clone(), &[]);
            for byte in 0..24 {
                let innermost = set.spans().iter().rposition(|entry| entry.span.contains(&key(byte)));
                let expected = innermost.map_or(PolicyId::DEFAULT, |at| PolicyId(at as u32 + 2));
                prop_assert_eq!(policies.at(&key(byte)), expected);
                let is_boundary = |bound: &Key| *bound == key(byte + 1);
                let expected = set.spans().iter().any(|e| is_boundary(&e.span.start) || is_boundary(&e.span.end));
                let around = KeySpan { start: key(byte), end: key(byte + 2) };
                prop_assert_eq!(policies.boundary_in(&around).is_some(), expected);
            }
            prop_assert_eq!(policies.at(&keys::META2), PolicyId::SYSTEM);
            prop_assert_eq!(policies.at(&keys::SQL_CATALOG), PolicyId::SYSTEM);
        }
    }
}
