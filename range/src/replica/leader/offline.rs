//! Applies the range's restore state to requests (docs/design/durability.md, "Offline ranges").
//!
//! A phase change latches all keys until it is applied. The state that a write sees during its evaluation is therefore
//! still the range's state when the write is applied.

use flotilla_storage::mvcc::ReadWindow;
use flotilla_types::{
    Command as RangeCommand, KeySpan, RangeError, RangeReply, Read, Reply, RestoreOp, RestorePhase, RestoreState, TxnOp,
};

use super::evaluator::Evaluator;
use super::metered_reader::MeteredReader;
use crate::codec::command::Command;
use crate::eval::{EvalError, Evaluated, restore};
use crate::replica::request::LeadershipProof;

/// Returns whether an offline range rejects `command`. Transactions that already hold locks in the range must be able
/// to finish, because the restore job waits for them.
pub(super) const fn rejects(command: &RangeCommand) -> bool {
    match command {
        RangeCommand::Read { read, .. } => !matches!(read, Read::Protect { .. }),
        RangeCommand::Txn { op, .. } => !matches!(op, TxnOp::QueryIntent { .. }),
        RangeCommand::Write { .. } | RangeCommand::Bulk(_) => true,
        RangeCommand::Record(_)
        | RangeCommand::Resolve(_)
        | RangeCommand::Admin(_)
        | RangeCommand::Feed(_)
        | RangeCommand::Restore { .. } => false,
    }
}

impl Evaluator<'_> {
    /// Returns the wait that confirms leadership, unless the restore state is known to be current. The router does not
    /// retry a rejection that is based on this state, so a deposed leader must not send one.
    pub(super) fn confirm_restore_state(
        &mut self,
        saved: &mut Option<ReadWindow>,
        proof: Option<LeadershipProof>,
    ) -> Option<Evaluated> {
        let window = *saved.get_or_insert_with(|| self.core.current_window(self.ctx));
        (!self.core.can_serve(self.ctx, window, proof)).then_some(Evaluated::NeedsReadIndex(window))
    }

    /// Evaluates an operation of the restore job `job`, whose keys lie in `span`.
    pub(super) fn restore_op(&mut self, span: &KeySpan, job: u64, op: &RestoreOp) -> Result<Evaluated, EvalError> {
        let phase = match op {
            RestoreOp::SetPhase { span, phase, .. } => {
                return self.set_restore_state(span, RestoreState { job, phase: *phase });
            }
            RestoreOp::Load(_) | RestoreOp::FirstRow(_) => RestorePhase::Loading,
            RestoreOp::Clear(_) => RestorePhase::Clearing,
        };
        let required = RestoreState { job, phase };
        if self.core.state.restore_state() != Some(required) {
            return Err(self.wrong_restore_state(required).into());
        }
        let may_have_locks = self.core.may_have_locks(self.ctx, self.engine)?;
        let (engine, floor) = (MeteredReader::new(self.engine), self.min_write_timestamp(span));
        let locks = self.caches.txns.locks(&engine, may_have_locks);
        let evaluated = restore::evaluate(locks, op, floor, self.caches.writes.newest(floor))?;
        if let (RestoreOp::Clear(_), Evaluated::Propose(Command::Write(versions), _)) = (op, &evaluated) {
            self.garbage.record_versions(versions, engine.scan_bytes());
        }
        Ok(evaluated)
    }

    /// Evaluates a phase change of the job that restores `span`. Ending a job succeeds in every state, so that the job
    /// need not remember which ranges it has taken offline.
    fn set_restore_state(&self, span: &KeySpan, state: RestoreState) -> Result<Evaluated, EvalError> {
        let (descriptor, current) = (&self.core.state.descriptor, self.core.state.restore_state());
        let reply = RangeReply::new(self.ctx.now, Reply::Admin(vec![descriptor.clone()]));
        let is_inside = span.covers(&descriptor.span);
        if !is_inside && state.is_offline() {
            let message = format!("{} extends beyond the restored span {span}: split it first", descriptor.range);
            Err(RangeError::Invalid { message }.into())
        } else if is_inside && state.may_follow(current) {
            let at = self.min_write_timestamp(&descriptor.span);
            Ok(Evaluated::Propose(Command::SetRestoreState { state, at }, reply))
        } else if current == Some(state) || !state.is_offline() {
            Ok(Evaluated::Respond(reply))
        } else {
            Err(self.wrong_restore_state(state).into())
        }
    }

    fn wrong_restore_state(&self, RestoreState { job, phase }: RestoreState) -> RangeError {
        let reason = match self.core.state.restore_state() {
            Some(current) if current.job == job => format!("the job's phase in this range is '{}'", current.phase),
            Some(other) if other.is_offline() => {
                format!("the range is offline for restore job {}; wait until that job ends, or cancel it", other.job)
            }
            Some(other) if other.job > job => {
                format!("the later restore job {} has used the range; start a new restore", other.job)
            }
            _ => "the job has not taken the range offline".to_owned(),
        };
        RangeError::Invalid { message: format!("{} rejects {phase} by restore job {job}: {reason}", self.core.range()) }
    }
}
