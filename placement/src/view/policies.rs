//! Finds the policy of a range.

use std::sync::Arc;

use flotilla_types::{Key, KeySpan, keys};

use super::range::PolicyId;
use crate::feasibility::{check_satisfiable, system_policy};
use crate::layout::Rules;
use crate::topology::Location;
use crate::{DerivedPolicies, PolicySet, UnsatisfiablePolicy};

/// The policies of the cluster, resolved for its current stores.
#[derive(Debug)]
pub(crate) struct Policies {
    set: PolicySet,
    derived: Arc<DerivedPolicies>,
    /// The keys at which the policy changes, in ascending order, each with the policy from that key on.
    boundaries: Vec<(Key, PolicyId)>,
    /// Indexed by [`PolicyId`]. The derived policies come last, each once, however many spans it has.
    rules: Vec<Rules>,
    unsatisfiable: Vec<UnsatisfiablePolicy>,
}

impl Policies {
    pub(super) fn new(set: PolicySet, derived: Arc<DerivedPolicies>, stores: &[&Location]) -> Self {
        let mut boundaries = vec![(Key::MIN, PolicyId::SYSTEM), (keys::SQL_TABLES, PolicyId::DEFAULT)];
        let id = |position: usize| PolicyId(PolicyId::DEFAULT.0 + 1 + position as u32);
        boundaries.extend(set.boundaries().into_iter().map(|(key, at)| (key, at.map_or(PolicyId::DEFAULT, id))));
        // The boundaries of the set stay even under a derived policy, because they may separate GC TTLs.
        let inner: Vec<_> = derived.boundaries().map(|key| (key.clone(), policy_at(&boundaries, key))).collect();
        boundaries.extend(inner);
        // The sort is stable, so the last of several equal keys still has the policy from there on.
        boundaries.sort_by(|(a, _), (b, _)| a.cmp(b));
        for (key, policy) in &mut boundaries {
            *policy = derived.position_at(key).map_or(*policy, |at| id(set.spans().len() + at));
        }
        let mut policies = Self { set, derived, boundaries, rules: Vec::new(), unsatisfiable: Vec::new() };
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
        let used = self.derived.summary();
        for policy in self.derived.policies() {
            let rules = Rules::new(policy.clone(), stores);
            if let Some((_, first, _)) = used.iter().find(|(other, ..)| *other == policy)
                && let Err(reason) = check_satisfiable(&rules, stores)
            {
                self.unsatisfiable.push(UnsatisfiablePolicy { span: Some(first.clone()), reason });
            }
            self.rules.push(rules);
        }
    }

    pub(super) fn are(&self, set: &PolicySet, derived: &Arc<DerivedPolicies>) -> bool {
        self.set == *set && self.derived == *derived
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
        policy_at(&self.boundaries, key)
    }

    /// Returns the median of the keys strictly inside `span` at which the policy changes. Splitting there lets both
    /// halves continue in parallel, so that n boundaries take log2(n) rounds of splits.
    pub(crate) fn boundary_in(&self, span: &KeySpan) -> Option<&Key> {
        let after = &self.boundaries[self.boundaries.partition_point(|(start, _)| *start <= span.start)..];
        after.first().filter(|(key, _)| *key < span.end)?;
        Some(&after[after.partition_point(|(key, _)| *key < span.end) / 2].0)
    }
}

fn policy_at(boundaries: &[(Key, PolicyId)], key: &Key) -> PolicyId {
    // Of several boundaries at one key, the last one counts.
    boundaries[boundaries.partition_point(|(start, _)| start <= key) - 1].1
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
            let policies = Policies::new(set.clone(), Arc::default(), &[]);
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
