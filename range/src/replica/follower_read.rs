//! Follower reads: historical reads that any replica serves without the leaseholder (docs/design/transactions.md).
//!
//! The leader writes into the log a closed timestamp at or below which it will accept no further writes. A replica that
//! has applied that entry holds every version up to that timestamp, except for the intents of open transactions. A
//! range without writes is closed by its store instead (`raftstore::closed`).
//!
//! A read that is long or misses the caches runs in the read pool. Its engine snapshot matches the closed timestamp and
//! the GC threshold that were checked here, so its result is valid whatever happens to the replica afterwards.

use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::locks;
use flotilla_storage::mvcc::{ReadWindow, SCAN_BUDGET_BYTES, Scanner};
use flotilla_types::{Command as RangeCommand, KeySpan, RangeReply, RangeRequest, Timestamp};

use super::core::ReplicaCore;
use super::request::read_class;
use crate::eval::request_index::RequestIndex;
use crate::eval::txn::lock_view::LockView;
use crate::eval::txn::ops::Evaluation;
use crate::eval::{self, EvalError, Evaluated, reads};
use crate::event::{ReadHandle, ReadTask};
use crate::raft::Ctx;

/// How often a leader that is writing continuously advances the closed timestamp. Each advance costs 34 bytes of log.
pub(super) const CLOSE_INTERVAL: Duration = Duration::from_millis(200);

/// The result of evaluating a follower read. `None` means that only the leaseholder can serve or reject it.
pub(crate) type FollowerResult = Result<Option<RangeReply>, EvalError>;

/// The outcome of an attempted follower read.
pub(crate) enum FollowerRead {
    Evaluated(FollowerResult),
    /// The read has to be evaluated by this task.
    NeedsPool(ReadTask, ReadHandle<FollowerResult>),
    /// The request is not a read between the GC threshold and the closed timestamp, or this replica is unhealthy or
    /// offline.
    NeedsLeaseholder,
}

/// Evaluates `request` if it is a historical read whose result can no longer change. `engine` must not block.
/// `streamed` is the timestamp that has been closed outside the log, or zero.
pub(super) fn serve(
    core: &mut ReplicaCore,
    ctx: &Ctx<'_>,
    engine: &dyn Reader,
    request: &RangeRequest,
    streamed: Timestamp,
) -> FollowerRead {
    let command = &request.command;
    let Some(oldest) = command.historical_timestamp() else { return FollowerRead::NeedsLeaseholder };
    let Ok(span) = core.validate(command) else { return FollowerRead::NeedsLeaseholder };
    let is_unhealthy = core.health.is_inconsistent() || core.health.is_damaged();
    if core.group.quarantine_reason().is_some() || is_unhealthy || core.state.offline_job().is_some() {
        return FollowerRead::NeedsLeaseholder;
    }
    let oldest = match command {
        // A bounded-staleness read accepts any later timestamp, so it moves above the GC threshold instead of failing.
        RangeCommand::Txn { header, .. } if header.can_forward => oldest.max(core.state.thresholds.gc.next()),
        _ => oldest,
    };
    let closed = core.state.applied.closed.max(streamed);
    if oldest > closed || core.state.check_gc_threshold(oldest).is_err() {
        return FollowerRead::NeedsLeaseholder;
    }
    let may_have_locks = match core.may_have_locks(ctx, engine) {
        Ok(may_have_locks) => may_have_locks,
        Err(error) => return FollowerRead::Evaluated(Err(error.into())),
    };
    let lag = CLOSE_INTERVAL * 2 + core.group.heartbeat_interval();
    let read = ClosedRead { span, oldest, closed, lag, now: ctx.now, may_have_locks };
    let result = read.evaluate(&reads::if_short(engine), command);
    if !matches!(result, Err(EvalError::WouldBlock)) {
        return FollowerRead::Evaluated(result);
    }
    let (class, command) = (read_class(request), command.clone());
    let size = |result: &FollowerResult| result.iter().flatten().map(reads::reply_bytes).sum();
    let (task, handle) = ReadTask::new(core.range(), class, move |snapshot| read.evaluate(snapshot, &command), size);
    FollowerRead::NeedsPool(task, handle)
}

/// What a follower read needs to know about its replica.
struct ClosedRead {
    span: KeySpan,
    /// The oldest timestamp that the request accepts. It is closed, and above the GC threshold.
    oldest: Timestamp,
    closed: Timestamp,
    /// How far a bounded-staleness read stays behind the latest timestamp that this replica can serve. Its transaction
    /// will read other ranges at the same timestamp, and their followers learn of commits through heartbeats.
    lag: Duration,
    now: Timestamp,
    may_have_locks: bool,
}

impl ClosedRead {
    /// Evaluates the read at `oldest`, or later if the request allows it.
    fn evaluate(&self, reader: &dyn Reader, command: &RangeCommand) -> FollowerResult {
        let resolved = self.resolved_timestamp(reader)?;
        if resolved < self.oldest {
            return Ok(None);
        }
        let scanner = &Scanner::default();
        match command {
            RangeCommand::Read { read, .. } => {
                eval::read(reader, scanner, read, ReadWindow::exactly(self.oldest)).map(Some)
            }
            RangeCommand::Txn { header, op } => {
                let read = if header.can_forward { resolved.minus(self.lag).max(self.oldest) } else { self.oldest };
                assert!(read <= self.closed, "a follower reads at {read}, above its closed timestamp {}", self.closed);
                // Below the resolved timestamp no lock matters, and a historical transaction holds none of its own.
                let (pushed_txns, unreplicated, aborted) = Default::default();
                let locks = LockView { reader, replicated: false, unreplicated: &unreplicated, aborted: &aborted };
                let (now, floor, pushed_txns) = (self.now, Timestamp::ZERO, &pushed_txns);
                let requests = &RequestIndex::default();
                let evaluation = Evaluation { reader, header, read, now, floor, pushed_txns, locks, requests, scanner };
                Ok(if let Evaluated::Respond(reply) = evaluation.run(op)? { Some(reply) } else { None })
            }
            _ => Ok(None),
        }
    }

    /// Returns the highest timestamp that is closed and below every intent in the span. The scan stops as soon as the
    /// result is below `oldest`. Returns zero if there are too many locks to scan; the leaseholder pages through them.
    fn resolved_timestamp(&self, reader: &dyn Reader) -> Result<Timestamp, EvalError> {
        let mut resolved = self.closed;
        if self.may_have_locks {
            let reverse = false;
            let unscanned = locks::walk(reader, &self.span, reverse, SCAN_BUDGET_BYTES, |_, lock| {
                if lock.is_intent() && lock.ts <= resolved {
                    resolved = lock.ts.minus(Duration::from_nanos(1));
                }
                resolved >= self.oldest
            })?;
            if unscanned.is_some() {
                return Ok(Timestamp::ZERO);
            }
        }
        Ok(resolved)
    }
}
