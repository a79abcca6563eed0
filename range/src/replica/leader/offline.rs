//! Applies the range's restore state to requests (docs/design/durability.md, "Offline ranges").
//!
//! A phase change latches all keys until it is applied. The state that a write sees during its evaluation is therefore
//! still the range's state when the write is applied.

use bytes::Bytes;
use flotilla_storage::mvcc::ReadWindow;
use flotilla_types::{
    BulkOp, Command as RangeCommand, KeySpan, RangeError, RangeId, RangeReply, Read, Reply, RestoreOp, RestorePhase,
    RestoreState, SequenceOp, TxnOp, Write,
};

use super::evaluator::Evaluator;
use super::metered_reader::MeteredReader;
use crate::codec::command::Command;
use crate::eval::{EvalError, Evaluated, restore};
use crate::replica::request::LeadershipProof;

/// Returns the error with which a range in `state` rejects `command`. Transactions that already hold locks in the range
/// must be able to finish, because the job waits for them.
pub(super) fn rejection(range: RangeId, state: RestoreState, command: &RangeCommand) -> Option<RangeError> {
    let writes = match command {
        RangeCommand::Read { read: Read::Protect { .. }, .. }
        | RangeCommand::Txn { op: TxnOp::QueryIntent { .. }, .. }
        | RangeCommand::Bulk(BulkOp::Clear { .. })
        | RangeCommand::Record(_)
        | RangeCommand::Resolve(_)
        | RangeCommand::Admin(_)
        | RangeCommand::Feed(_)
        | RangeCommand::Restore { .. } => return None,
        RangeCommand::Read { .. }
        | RangeCommand::Txn { op: TxnOp::Get { .. } | TxnOp::GetMany { .. }, .. }
        | RangeCommand::Write { write: Write::Sequence { op: SequenceOp::Advance { by: 0, .. }, .. }, .. } => false,
        RangeCommand::Txn { op, .. } => op.locks(),
        RangeCommand::Write { write: Write::ConditionalTxn(txn), .. } => !txn.is_read_only(),
        RangeCommand::Write { .. } | RangeCommand::Bulk(BulkOp::Load { .. }) => true,
    };
    match state.phase {
        RestorePhase::Loading | RestorePhase::Clearing => Some(RangeError::Offline { range, job: state.job }),
        RestorePhase::ReadOnly => writes.then_some(RangeError::ReadOnly { job: state.job }),
        RestorePhase::Ended => None,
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
        let current = self.core.state.restore_state();
        let (phase, step) = match op {
            RestoreOp::SetPhase { span, phase, step, .. } => {
                return self.set_restore_state(span, RestoreState { job, phase: *phase, step: *step });
            }
            RestoreOp::Load { step, .. } => (RestorePhase::Loading, *step),
            RestoreOp::FirstRow(_) => match current {
                Some(RestoreState {
                    phase: phase @ (RestorePhase::Loading | RestorePhase::ReadOnly), step, ..
                }) => (phase, step),
                _ => (RestorePhase::Loading, 0),
            },
            RestoreOp::Clear(_) => (RestorePhase::Clearing, 0),
        };
        let required = RestoreState { job, phase, step };
        if current != Some(required) {
            return Err(self.wrong_restore_state(required).into());
        }
        let may_have_locks = self.core.may_have_locks(self.ctx, self.engine)?;
        let (engine, floor) = (MeteredReader::new(self.engine), self.min_write_timestamp(span));
        let locks = self.caches.txns.locks(&engine, may_have_locks);
        if phase == RestorePhase::ReadOnly {
            return restore::await_intents(locks, span, floor);
        }
        let evaluated = restore::evaluate(locks, op, floor, self.caches.writes.newest(floor))?;
        if let Evaluated::Propose(Command::Write(versions), _) = &evaluated {
            let overwritten = match op {
                // A load reads nothing. After a standby's first load, each row is assumed to replace one of its size.
                RestoreOp::Load { rows, step: 2.. } => rows
                    .iter()
                    .map(|(key, value)| (key.as_bytes().len() + value.as_ref().map_or(0, Bytes::len)) as u64)
                    .sum(),
                _ => engine.scan_bytes(),
            };
            self.garbage.record_versions(versions, overwritten);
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

    fn wrong_restore_state(&self, RestoreState { job, phase, .. }: RestoreState) -> RangeError {
        let reason = match self.core.state.restore_state() {
            Some(current) if (current.job, current.phase) == (job, phase) => {
                format!("the range is in step {}", current.step)
            }
            Some(current) if current.job == job => format!("the job's phase in this range is '{}'", current.phase),
            Some(other) if other.is_offline() => {
                format!("the range is offline for job {}; wait until that job ends, or cancel it", other.job)
            }
            Some(other) if other.job > job => {
                format!("the later restore job {} has used the range; start a new restore", other.job)
            }
            _ => "the job has not taken the range offline".to_owned(),
        };
        RangeError::Invalid { message: format!("{} rejects {phase} by restore job {job}: {reason}", self.core.range()) }
    }
}
