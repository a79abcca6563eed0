//! The policies of a cluster, and the key spans to which they apply.

use std::cmp::Reverse;

use flotilla_types::{KeySpan, keys};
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

    /// Sets the policy of `span`, replacing the policy of exactly this span if there is one.
    ///
    /// # Errors
    /// Fails if the span includes system keys, or overlaps another span without either containing the other.
    pub fn set(&mut self, span: KeySpan, policy: Policy) -> Result<(), PolicyError> {
        if span.start < keys::SQL {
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
