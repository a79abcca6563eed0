//! Closed timestamps, and the reads that any replica answers by them (docs/design/transactions.md, "Reads of the past").
//!
//! A leader says in its log up to when it will write nothing any more. A replica that has applied that shows, up to there,
//! all that there will ever be, but for what open transactions have locked: it answers without the leader, whoever leads by
//! now.

use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::locks;
use flotilla_storage::mvcc::{ReadWindow, SCAN_BUDGET_BYTES};
use flotilla_types::{
    CLOSED_TIMESTAMP_LAG, Command as RangeCommand, KeySpan, RangeReply, RangeRequest, Strength, Timestamp,
};

use super::{NOBODY, Replica};
use crate::codec::command::Command;
use crate::codec::entry::EntryCommand;
use crate::eval::txn::lock_view::LockView;
use crate::eval::txn::ops::Evaluation;
use crate::eval::{self, EvalError, Evaluated};
use crate::event::{CallerId, Effect};
use crate::raft::Ctx;

/// A leader that writes all the time says so often how far it has closed: 34 bytes in one entry.
const TELLS_EVERY: Duration = Duration::from_millis(200);
/// A leader that is kept awake and writes nothing says it after so many heartbeat intervals. Twice as long as ranges are idle
/// before they fall asleep: one that is on its way there, or woke for a heartbeat, writes nothing.
const IDLE_TELLS_INTERVALS: u32 = 20;

/// What a leader has closed.
#[derive(Debug, Default)]
pub(super) struct ClosedTimestampState {
    /// Nothing is evaluated at or below. Invariant: it rises before a turn evaluates, and not while it does, so that all that is
    /// proposed behind a `Close` lies above it. Later leaders write above what is closed in their log (leases 3.5).
    at: Timestamp,
    /// The log says so.
    told: bool,
    /// Somebody read here what any replica could have answered, had it been closed.
    wanted: bool,
    /// When the state last showed a higher one, or the range woke.
    pub(super) rose: Duration,
}

impl ClosedTimestampState {
    /// The lowest timestamp at which anything is written.
    pub(super) const fn floor(&self) -> Timestamp {
        self.at.next()
    }
}

pub(super) fn close(at: Timestamp) -> EntryCommand {
    EntryCommand { request: NOBODY, body: Command::Close { at }.encode() }
}

impl Replica {
    /// Before a leader's turn evaluates anything.
    pub(super) fn raise_closed(&mut self, ctx: &Ctx<'_>) {
        let target = ctx.now.minus(CLOSED_TIMESTAMP_LAG);
        if self.group.usable() && target.since(self.closing.at) >= TELLS_EVERY {
            (self.closing.at, self.closing.told) = (target, false);
        }
    }

    /// What the next entry says of it, if that is new.
    pub(super) fn untold_close(&self) -> Option<EntryCommand> {
        (!self.closing.told).then(|| close(self.closing.at))
    }

    /// An entry that said so is in the log.
    pub(super) const fn told_close(&mut self) {
        self.closing.told = true;
    }

    /// Whether it is worth an entry of its own. A sleeping range is not woken for that.
    pub(super) fn closes_alone(&mut self, ctx: &Ctx<'_>) -> bool {
        let patience = self.group.heartbeat_interval() * IDLE_TELLS_INTERVALS;
        let idle = ctx.mono.saturating_sub(self.closing.rose) >= patience;
        let may = !self.closing.told && !self.slumber.asleep && self.group.usable() && self.work.proposed.is_empty();
        may && (std::mem::take(&mut self.closing.wanted) || idle)
    }

    /// For how long the leader of an awake range has closed nothing.
    pub(crate) fn closed_nothing_for(&self, mono: Duration) -> Duration {
        mono.saturating_sub(self.closing.rose)
    }

    /// Answers a read of the past if this replica shows all that there will ever be to it. Says whether it did; if not, the
    /// leaseholder can. The engine must show what was applied.
    pub(crate) fn read_closed(
        &mut self,
        ctx: &Ctx<'_>,
        engine: &dyn Reader,
        token: CallerId,
        request: &RangeRequest,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let Some(oldest) = request.command.historical_timestamp() else { return false };
        let Some(span) = request.command.span() else { return false };
        let in_order = self.group.quarantine_reason().is_none() && self.wrong.is_none() && !self.diverged;
        if !in_order || span.start >= span.end || !self.state.descriptor.span.covers(&span) {
            return false;
        }
        let oldest = match &request.command {
            // Who takes what is at hand is not refused for what was collected.
            RangeCommand::Txn { header, .. } if header.can_forward => oldest.max(self.state.thresholds.gc.next()),
            _ => oldest,
        };
        let leads = self.group.usable();
        if oldest > self.state.applied.closed {
            self.closing.wanted |= leads && oldest <= ctx.now.minus(CLOSED_TIMESTAMP_LAG);
            return false;
        }
        let result = match self.evaluate_closed(ctx, engine, request, &span, oldest) {
            Ok(Some(reply)) => Ok(reply),
            Ok(None) => return false,
            Err(failed) => Err(self.failed(ctx, failed)),
        };
        if !leads {
            effects.push(Effect::Count("flotilla_follower_reads_total", 1));
        }
        effects.push(Effect::Reply { caller: token, result });
        true
    }

    fn evaluate_closed(
        &mut self,
        ctx: &Ctx<'_>,
        engine: &dyn Reader,
        request: &RangeRequest,
        span: &KeySpan,
        oldest: Timestamp,
    ) -> Result<Option<RangeReply>, EvalError> {
        let resolved = self.resolved(ctx, engine, span, oldest)?;
        if resolved < oldest || self.check_threshold(oldest).is_err() {
            return Ok(None);
        }
        match &request.command {
            RangeCommand::Read { read, .. } => eval::read(engine, read, ReadWindow::exactly(oldest)).map(Some),
            RangeCommand::Txn { header, op } => {
                // Not quite the latest, so that replicas of other ranges have closed it, too: all that follows is read there. They hear
                // of what is committed with their leaders' heartbeats.
                let latest = resolved.minus(TELLS_EVERY * 2 + self.group.heartbeat_interval());
                let at = if header.can_forward { latest.max(oldest) } else { oldest };
                // No lock is in the way, and none is its own.
                let (pushed_txns, unreplicated, aborted) = Default::default();
                let locked =
                    LockView { reader: engine, replicated: false, unreplicated: &unreplicated, aborted: &aborted };
                let (read, now, floor, pushed_txns) = (at, ctx.now, Timestamp::ZERO, &pushed_txns);
                let evaluation = Evaluation { reader: engine, header, read, now, floor, pushed_txns, locks: locked };
                Ok(if let Evaluated::Respond(reply) = evaluation.run(op)? { Some(reply) } else { None })
            }
            _ => Ok(None),
        }
    }

    /// Up to when this replica shows all that will ever be in a span: what is closed, and below every value that may still be
    /// committed. Looks no further once that is below `oldest`. Nothing, if there are too many locks to tell: the leaseholder goes over
    /// them piece by piece.
    fn resolved(
        &mut self,
        ctx: &Ctx<'_>,
        engine: &dyn Reader,
        span: &KeySpan,
        oldest: Timestamp,
    ) -> Result<Timestamp, EvalError> {
        let mut resolved = self.state.applied.closed;
        if self.may_be_locked(ctx, engine)? {
            let rest = locks::walk(engine, span, false, SCAN_BUDGET_BYTES, |_, lock| {
                if lock.strength == Strength::Intent && lock.ts <= resolved {
                    resolved = lock.ts.minus(Duration::from_nanos(1));
                }
                resolved >= oldest
            })?;
            if rest.is_some() {
                return Ok(Timestamp::ZERO);
            }
        }
        Ok(resolved)
    }
}
