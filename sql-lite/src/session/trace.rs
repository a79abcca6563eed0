//! The spans of a session's messages (docs/guides/traces.md).
//!
//! Drivers add no comment to the `COMMIT` that they send for an application, although that is where a transaction
//! writes. A statement without a `traceparent` therefore inherits the last one of its transaction.

use flotilla_kv::SharedSpan;
use flotilla_sql_types::error::Result;
use flotilla_types::TraceParent;

use super::Session;

impl Session {
    /// Starts the span of a message if it is sampled. `find_parent` returns the `traceparent` of its statement.
    pub(super) fn begin_span(
        &mut self,
        name: &'static str,
        find_parent: impl FnOnce(&Self) -> Option<TraceParent>,
    ) -> Option<SharedSpan> {
        let tracer = self.shared.node.router.tracer()?;
        let inherited = self.traceparent.filter(|_| self.runner.txn.is_some());
        self.traceparent = find_parent(self).or(inherited);
        let span = tracer.sample(name, self.traceparent)?;
        span.set_text("db.system.name", "flotilla");
        span.set_text("user.name", &self.shared.user);
        Some(span)
    }
}

/// Ends the span of a message. The text of an error may quote values, so only its SQLSTATE is recorded.
pub(super) fn finish_span(span: Option<SharedSpan>, result: &Result<()>) {
    if let Some(span) = span {
        span.finish(result.as_ref().err().map(|error| error.state.code()));
    }
}
