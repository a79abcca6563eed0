//! The policies of a cluster, and the key spans to which they apply.

use std::cmp::Reverse;

use flotilla_types::{GcTtls, Key, KeySpan, keys};
use serde::{Deserialize, Serialize};

use super::{Policy, PolicyError};

/// The default policy and the policies of key spans. Spans may be nested, and the innermost one applies.
///
/// The ranges below the SQL keyspace, which hold addressing records and cluster metadata, follow a built-in policy.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicySet {
    /// The policy of all keys that no span covers.
    pub default: Policy,
    /// Ordered by start key. A span precedes the spans that it contains.
    spans: Vec<SpanPolicy>,
}

/// The policy of a key span.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpanPolicy {
    /// The keys to which the policy applies.
    pub span: KeySpan,
    /// The policy.
    pub policy: Policy,
}

impl PolicySet {
    /// Returns the policies of spans, ordered by start key. A span precedes the spans that it contains.
    #[must_use]
    pub fn spans(&self) -> &[SpanPolicy] {
        &self.spans
    }

    /// Returns the start and end keys of the spans in ascending order. Each has the position in [`Self::spans`] of the
    /// policy that applies from there on, or `None` for the default. Of several equal keys, the last counts.
    pub(crate) fn boundaries(&self) -> Vec<(Key, Option<usize>)> {
        flatten(self.spans.iter().map(|entry| &entry.span).zip(0..))
    }

    /// Returns the GC TTLs that the policies set.
    #[must_use]
    pub fn gc_ttls(&self) -> GcTtls {
        let ttl = |position: usize| self.spans[position].policy.gc_ttl;
        GcTtls::new(self.boundaries().into_iter().map(|(key, position)| (key, position.and_then(ttl))))
    }

    /// Sets the number of replicas of the default policy, and of the policies that only add a GC TTL to it.
    pub fn set_default_replicas(&mut self, replicas: u8) {
        for SpanPolicy { policy, .. } in &mut self.spans {
            if *policy == (Policy { gc_ttl: policy.gc_ttl, ..self.default.clone() }) {
                policy.replicas = replicas;
            }
        }
        self.default.replicas = replicas;
    }

    /// Sets the policy of `span`, replacing the policy of exactly this span if there is one.
    ///
    /// # Errors
    /// Fails if the span includes system keys, or overlaps another span without either containing the other.
    pub fn set(&mut self, span: KeySpan, policy: Policy) -> Result<(), PolicyError> {
        if span.start < keys::SQL_TABLES {
            return Err(PolicyError(format!(
                "the span {span} includes system keys, whose placement is built in: choose a span of application keys"
            )));
        }
        let crosses = |other: &KeySpan| other.overlaps(&span) && !other.covers(&span) && !span.covers(other);
        if let Some(other) = self.spans.iter().find(|other| crosses(&other.span)) {
            return Err(PolicyError(format!(
                "the span {span} partly overlaps {}, which has a policy: one span must contain the other",
                other.span
            )));
        }
        self.remove(&span);
        self.spans.push(SpanPolicy { span, policy });
        self.spans.sort_by_key(|entry| (entry.span.start.clone(), Reverse(entry.span.end.clone())));
        Ok(())
    }

    /// Removes the policy of exactly this span. Returns whether there was one.
    pub fn remove(&mut self, span: &KeySpan) -> bool {
        let before = self.spans.len();
        self.spans.retain(|entry| entry.span != *span);
        self.spans.len() < before
    }
}

/// Takes spans that are ordered by start key, outer ones first, each with a value. Returns their start and end keys in
/// ascending order, each with the value that applies from there on. Of several equal keys, the last counts.
pub(super) fn flatten<'a>(spans: impl Iterator<Item = (&'a KeySpan, usize)>) -> Vec<(Key, Option<usize>)> {
    let mut boundaries = Vec::new();
    // The ends of the spans that contain the current key, in descending order.
    let mut open: Vec<(&Key, usize)> = Vec::new();
    for next in spans.map(Some).chain([None]) {
        let key = next.map_or(Key::MAX, |(span, _)| span.start.clone());
        while let Some((end, _)) = open.pop_if(|(end, _)| **end <= key) {
            boundaries.push((end.clone(), open.last().map(|(_, outer)| *outer)));
        }
        if let Some((span, value)) = next {
            // The new span hides the rest of those that it overlaps only partly.
            while open.pop_if(|(end, _)| **end < span.end).is_some() {}
            open.push((&span.end, value));
            boundaries.push((key, Some(value)));
        }
    }
    boundaries
}
