//! The leaseholder's rules for bulk operations (docs/design/sql.md, "Bulk operations").
//!
//! The GC threshold fences a cleared span. A span is cleared only when the threshold has reached the time since which
//! it is unused, and each of its loads has an earlier `as_of`. A load that was evaluated before holds its latch until
//! it is applied, so the clearing removes its rows. Any later one is rejected.

use flotilla_types::{BulkOp, BulkReply, KeySpan, RangeReply, Reply};

use super::evaluator::Evaluator;
use crate::codec::command::Command;
use crate::eval::{EvalError, Evaluated, bulk};

impl Evaluator<'_> {
    /// Returns whether loads, streamed writes and their resolution should leave time for other requests. The stores of
    /// the followers count too, because they do most of the leader's work.
    pub(super) fn should_yield(&self) -> bool {
        let replicas = &self.core.state.descriptor.replicas;
        self.ctx.has_many_requests || replicas.iter().any(|it| self.ctx.support.has_many_requests(it.store))
    }

    /// Evaluates a bulk operation whose keys lie in `span`.
    pub(super) fn bulk_op(&mut self, span: &KeySpan, op: &BulkOp) -> Result<Evaluated, EvalError> {
        let ctx = self.ctx;
        let reply = |reply| RangeReply::new(ctx.now, Reply::Bulk(reply));
        match op {
            BulkOp::Load { rows, as_of } => {
                self.check_not_in_future(*as_of)?;
                self.core.state.check_gc_threshold(*as_of)?;
                let may_have_locks = self.core.may_have_locks(ctx, self.engine)?;
                let locks = self.caches.txns.locks(self.engine, may_have_locks);
                bulk::load(locks, span, rows, *as_of, self.min_write_timestamp(span), self.should_yield())
            }
            BulkOp::Clear { unused_since, .. } if *unused_since <= self.core.state.thresholds.gc => {
                Ok(Evaluated::Propose(Command::ClearVersions { span: span.clone() }, reply(BulkReply::Cleared)))
            }
            BulkOp::Clear { unused_since, .. } => {
                let due = unused_since.plus(self.gc_ttl);
                if due <= ctx.now {
                    self.garbage.request_threshold(*unused_since, ctx.mono);
                }
                Ok(Evaluated::Respond(reply(BulkReply::NotCleared { due })))
            }
        }
    }
}
