//! Evaluates a get when it is dispatched (docs/design/adr/0116-fewer-hand-offs-per-read.md).
//!
//! If no write has latched its key, the get would be granted its latch at once. Nothing else happens to the range
//! until the evaluation ends and would release that latch, so it need not be recorded. The evaluation itself is the
//! same as for a request from the sequencer, including the lease check, the timestamp cache and every kind of wait.

use flotilla_storage::engine::Reader;
use flotilla_types::{Command, Key, RangeId, RangeRequest, Read, StoreId, TxnOp};

use super::metered_reader::MeteredReader;
use super::write_group::WriteGroup;
use crate::event::{CallerId, Effect};
use crate::gc::GcConfig;
use crate::iteration::IterationOutput;
use crate::raft::Ctx;
use crate::replica::Replica;
use crate::replica::request::PendingRequest;

/// Bytes that the immediate reads of one iteration may return. Further gets count against the budgets of their ranges.
const ITERATION_BYTES_MAX: u64 = 256 << 10;

/// Returns the key of a get that takes no lock and that cannot be served at the closed timestamp.
fn key_of_plain_get(command: &Command) -> Option<&Key> {
    let key = match command {
        Command::Read { read: Read::Get { key }, .. } => key,
        Command::Txn { header, op: TxnOp::Get { key, lock: None } } if header.staging.is_none() => key,
        _ => return None,
    };
    command.historical_timestamp().is_none().then_some(key)
}

impl Replica {
    /// Returns whether `request` is a get that this replica would admit as the leader and grant its latch at once.
    pub(crate) fn can_read_now(&self, ctx: &Ctx<'_>, request: &RangeRequest, out: &IterationOutput) -> bool {
        let (Some(leader), Some(key)) = (&self.leader, key_of_plain_get(&request.command)) else { return false };
        let core = &self.core;
        // An applied write has released its latch before it is in the engine.
        out.engine_is_current()
            && out.immediate_bytes < ITERATION_BYTES_MAX
            && core.group.usable()
            && leader.term == core.group.term()
            && leader.unusable_since.is_none()
            && leader.check_breaker(core, ctx, matches!(request.command, Command::Read { .. })).is_ok()
            && !request.timeout.is_zero()
            && core.span().contains(key)
            && !core.health.is_diverged()
            && core.check_capacity(leader.queued()).is_ok()
            && !leader.sequencer.latches().has_writer(key)
    }

    /// Evaluates a get for which [`Self::can_read_now`] holds. Returns whether it has succeeded. Otherwise the range
    /// must be processed, which sets the timers of a wait and reports damage.
    pub(crate) fn read_now(
        &mut self,
        ctx: &Ctx<'_>,
        (caller, gateway): (CallerId, StoreId),
        request: RangeRequest,
        gc: &GcConfig,
        engine: &dyn Reader,
        out: &mut IterationOutput,
    ) -> bool {
        let Some((leader, core)) = self.leading() else { unreachable!("only a leader reads immediately") };
        leader.stats.record_request(core.span(), gateway, &request.command);
        // `update_sleep_offer` sees only the requests in the sequencer.
        let is_poll = core.range() == RangeId::SYSTEM && matches!(request.command, Command::Read { .. });
        if !is_poll && !core.sleep.is_asleep() {
            leader.sleep.idle_time(core.group.last().index, true, ctx.mono);
            leader.sleep.set_offered(false);
        }
        let (engine, before) = (MeteredReader::new(engine), out.effects.len());
        let mut group = WriteGroup::new(&engine, Default::default());
        let pending = Box::new(PendingRequest::new(caller, request, ctx.mono));
        let write = leader.evaluate_request(core, ctx, gc, &mut group, pending, &mut out.effects);
        assert!(write.is_none(), "a get in {} was evaluated to a write", core.range());
        out.immediate_bytes += engine.bytes();
        if matches!(out.effects[before..], [Effect::Reply { result: Ok(_), .. }]) {
            return true;
        }
        group.into_remaining().into_iter().for_each(|pending| leader.submit(core, ctx, *pending, &mut out.effects));
        false
    }
}
