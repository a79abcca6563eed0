//! Conversions for bulk operations.

use flotilla_types::{BulkOp, BulkReply, SkipReason};

use super::restore::{rows_in, rows_out, span_in, span_out};
use super::{WireError, required};
use crate::internal as wire;
use crate::internal::bulk_reply::{self, Cleared, Loaded, Outcome, Skipped};
use crate::internal::bulk_step::{Clear, Load, Op};

impl From<&BulkOp> for wire::BulkStep {
    fn from(op: &BulkOp) -> Self {
        let op = match op {
            BulkOp::Load { rows, as_of } => Op::Load(Load { rows: rows_out(rows), as_of: Some((*as_of).into()) }),
            BulkOp::Clear { span, unused_since } => {
                Op::Clear(Clear { span: Some(span_out(span)), unused_since: Some((*unused_since).into()) })
            }
        };
        Self { op: Some(op) }
    }
}

impl TryFrom<wire::BulkStep> for BulkOp {
    type Error = WireError;

    fn try_from(step: wire::BulkStep) -> Result<Self, WireError> {
        Ok(match required(step.op, "a bulk operation")? {
            Op::Load(Load { rows, as_of }) => Self::Load {
                rows: rows_in(rows, |value, _| value)?.into(),
                as_of: required(as_of, "a load's timestamp")?.into(),
            },
            Op::Clear(Clear { span, unused_since }) => Self::Clear {
                span: span_in(required(span, "the span to clear")?)?,
                unused_since: required(unused_since, "the timestamp of the span to clear")?.into(),
            },
        })
    }
}

impl From<BulkReply> for wire::BulkReply {
    fn from(reply: BulkReply) -> Self {
        let outcome = match reply {
            BulkReply::Loaded { skipped, should_yield } => {
                Outcome::Loaded(Loaded { skipped: skipped.into_iter().map(skipped_out).collect(), should_yield })
            }
            BulkReply::Cleared => Outcome::Cleared(Cleared {}),
            BulkReply::NotCleared { due } => Outcome::Due(due.into()),
        };
        Self { outcome: Some(outcome) }
    }
}

impl TryFrom<wire::BulkReply> for BulkReply {
    type Error = WireError;

    fn try_from(reply: wire::BulkReply) -> Result<Self, WireError> {
        Ok(match required(reply.outcome, "the result of a bulk operation")? {
            Outcome::Loaded(Loaded { skipped, should_yield }) => {
                Self::Loaded { skipped: skipped.into_iter().map(skipped_in).collect::<Result<_, _>>()?, should_yield }
            }
            Outcome::Cleared(Cleared {}) => Self::Cleared,
            Outcome::Due(due) => Self::NotCleared { due: due.into() },
        })
    }
}

fn skipped_out((position, reason): (u32, SkipReason)) -> Skipped {
    let reason = match reason {
        SkipReason::Locked => bulk_reply::SkipReason::Locked,
        SkipReason::Superseded => bulk_reply::SkipReason::Superseded,
        SkipReason::SameValue => bulk_reply::SkipReason::SameValue,
        SkipReason::OtherValue => bulk_reply::SkipReason::OtherValue,
    };
    Skipped { position, reason: reason.into() }
}

fn skipped_in(skipped: Skipped) -> Result<(u32, SkipReason), WireError> {
    let reason = match skipped.reason() {
        bulk_reply::SkipReason::Locked => SkipReason::Locked,
        bulk_reply::SkipReason::Superseded => SkipReason::Superseded,
        bulk_reply::SkipReason::SameValue => SkipReason::SameValue,
        bulk_reply::SkipReason::OtherValue => SkipReason::OtherValue,
        bulk_reply::SkipReason::Unspecified => return Err(WireError::new("a skipped row has no reason")),
    };
    Ok((skipped.position, reason))
}
