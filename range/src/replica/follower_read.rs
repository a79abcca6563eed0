//! Follower reads: historical reads that any replica serves without the leaseholder (docs/design/transactions.md).
//!
//! The leader writes into the log a closed timestamp at or below which it will accept no further writes. A replica that
//! has applied that entry holds every version up to that timestamp, except for the intents of open transactions.

use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::locks;
use flotilla_storage::mvcc::{ReadWindow, SCAN_BUDGET_BYTES};
use flotilla_types::{Command as RangeCommand, KeySpan, RangeError, RangeReply, Strength, Timestamp};

use super::core::ReplicaCore;
use crate::eval::request_index::RequestIndex;
use crate::eval::txn::lock_view::LockView;
use crate::eval::txn::ops::Evaluation;
use crate::eval::{self, EvalError, Evaluated};
use crate::raft::Ctx;

/// How often a leader that is writing continuously advances the closed timestamp. Each advance costs 34 bytes of log.
pub(super) const CLOSE_INTERVAL: Duration = Duration::from_millis(200);

/// The outcome of an attempted follower read.
pub(super) enum FollowerRead {
    Served(Result<RangeReply, RangeError>),
    /// The read needs this timestamp to be closed, and it is not closed yet.
    NotClosed(Timestamp),
    /// The request is not a historical read, an intent is in the way, or this replica is unhealthy.
    NeedsLeaseholder,
}

/// Serves `command` if it is a historical read whose result can no longer change.
pub(super) fn serve(
    core: &mut ReplicaCore,
    ctx: &Ctx<'_>,
    engine: &dyn Reader,
    command: &RangeCommand,
) -> FollowerRead {
    let Some(oldest) = command.historical_timestamp() else { return FollowerRead::NeedsLeaseholder };
    let Ok(span) = core.validate(command) else { return FollowerRead::NeedsLeaseholder };
    if core.group.quarantine_reason().is_some() || core.health.is_inconsistent() {
        return FollowerRead::NeedsLeaseholder;
    }
    let oldest = match command {
        // A bounded-staleness read accepts any later timestamp, so it moves above the GC threshold instead of failing.
        RangeCommand::Txn { header, .. } if header.can_forward => oldest.max(core.state.thresholds.gc.next()),
        _ => oldest,
    };
    if oldest > core.state.applied.closed {
        return FollowerRead::NotClosed(oldest);
    }
    match evaluate(core, ctx, engine, command, &span, oldest) {
        Ok(Some(reply)) => FollowerRead::Served(Ok(reply)),
        Ok(None) => FollowerRead::NeedsLeaseholder,
        Err(failure) => FollowerRead::Served(Err(core.handle_failure(ctx, failure))),
    }
}

/// Evaluates the read at `oldest`, or later if the request allows it. Returns `None` if only the leaseholder can serve
/// or reject it.
fn evaluate(
    core: &mut ReplicaCore,
    ctx: &Ctx<'_>,
    engine: &dyn Reader,
    command: &RangeCommand,
    span: &KeySpan,
    oldest: Timestamp,
) -> Result<Option<RangeReply>, EvalError> {
    let resolved = resolved_timestamp(core, ctx, engine, span, oldest)?;
    if resolved < oldest || core.state.check_gc_threshold(oldest).is_err() {
        return Ok(None);
    }
    match command {
        RangeCommand::Read { read, .. } => eval::read(engine, read, ReadWindow::exactly(oldest)).map(Some),
        RangeCommand::Txn { header, op } => {
            // The transaction will read other ranges at the same timestamp. Stay far enough behind that their
            // followers, which learn of commits through heartbeats, have closed it too.
            let latest = resolved.minus(CLOSE_INTERVAL * 2 + core.group.heartbeat_interval());
            let read = if header.can_forward { latest.max(oldest) } else { oldest };
            // Below the resolved timestamp no lock matters, and a historical transaction holds none of its own.
            let (pushed_txns, unreplicated, aborted) = Default::default();
            let locks = LockView { reader: engine, replicated: false, unreplicated: &unreplicated, aborted: &aborted };
            let (now, floor, pushed_txns) = (ctx.now, Timestamp::ZERO, &pushed_txns);
            let requests = &RequestIndex::default();
            let evaluation = Evaluation { reader: engine, header, read, now, floor, pushed_txns, locks, requests };
            Ok(if let Evaluated::Respond(reply) = evaluation.run(op)? { Some(reply) } else { None })
        }
        _ => Ok(None),
    }
}

/// Returns the highest timestamp that is closed and below every intent in `span`. The scan stops as soon as the result
/// is below `oldest`. Returns zero if there are too many locks to scan; the leaseholder pages through them.
fn resolved_timestamp(
    core: &mut ReplicaCore,
    ctx: &Ctx<'_>,
    engine: &dyn Reader,
    span: &KeySpan,
    oldest: Timestamp,
) -> Result<Timestamp, EvalError> {
    let mut resolved = core.state.applied.closed;
    if core.may_have_locks(ctx, engine)? {
        let reverse = false;
        let unscanned = locks::walk(engine, span, reverse, SCAN_BUDGET_BYTES, |_, lock| {
            if lock.strength == Strength::Intent && lock.ts <= resolved {
                resolved = lock.ts.minus(Duration::from_nanos(1));
            }
            resolved >= oldest
        })?;
        if unscanned.is_some() {
            return Ok(Timestamp::ZERO);
        }
    }
    Ok(resolved)
}
