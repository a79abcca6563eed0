//! Connects the path of a request through the leader with the range's read leases.

use flotilla_types::{Command as RangeCommand, KeySpan, SafetyRule, StoreId, Write};

use super::blocks::changes_reads;
use super::{Grantor, ReadRecorder};
use crate::concurrency::latches::Access;
use crate::event::Effect;
use crate::iteration::IterationOutput;
use crate::message::GrantAck;
use crate::raft::Ctx;
use crate::read_lease::Renewals;
use crate::replica::core::ReplicaCore;
use crate::replica::leader::Leader;
use crate::replica::request::PendingRequest;

impl Leader {
    /// Returns whether `pending` may change what holders read, but has not blocked its keys.
    pub(in crate::replica::leader) fn lacks_block(&self, core: &ReplicaCore, pending: &PendingRequest) -> bool {
        let Some(grants) = &self.sequencer.grants else { return false };
        let command = &pending.request.command;
        changes_reads(command)
            && !grants.owns_block_of(pending)
            && (!matches!(command, RangeCommand::Admin(_)) || core.group.follows(SafetyRule::RevokeSplit))
    }

    /// Blocks the keys that an admitted request latches for writing, if necessary. Returns the request unless it
    /// has to wait for the holders.
    pub(in crate::replica::leader) fn block_keys(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        pending: PendingRequest,
        latches: &[(KeySpan, Access)],
    ) -> Option<PendingRequest> {
        if !self.lacks_block(core, &pending) {
            return Some(pending);
        }
        // Most requests to a sequence are served from memory. The others return here after their evaluation.
        let is_sequence = matches!(pending.request.command, RangeCommand::Write { write: Write::Sequence { .. }, .. });
        let Some(grants) = self.sequencer.grants.as_mut().filter(|_| !is_sequence || pending.is_known_to_write) else {
            return Some(pending);
        };
        let written = latches.iter().filter(|(span, access)| *access == Access::Write && span.overlaps(core.span()));
        let spans = written.map(|(span, _)| span.clone()).collect();
        grants.block(&mut ReadRecorder { core, reads: &mut self.caches.reads }, ctx, pending, spans)
    }

    /// Resubmits the writes that no longer wait for a holder, and fails those whose deadline has passed.
    pub(in crate::replica::leader) fn poll_blocked_writes(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(grants) = &mut self.sequencer.grants else { return };
        let ready = grants.take_ready(&mut ReadRecorder { core, reads: &mut self.caches.reads }, ctx, effects);
        for pending in grants.take_expired(ctx.mono) {
            self.sequencer.lock_waits.on_rejected(&pending);
            effects.push(pending.expire(core.range()));
        }
        for pending in ready {
            self.submit(core, ctx, pending, effects);
        }
    }

    pub(in crate::replica) fn on_grant_ack(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        from: StoreId,
        ack: &GrantAck,
    ) {
        if let Some(grants) = &mut self.sequencer.grants
            && core.group.usable()
            && (ack.id.term, core.group.term()) == (self.term, self.term)
        {
            grants.on_ack(&mut ReadRecorder { core, reads: &mut self.caches.reads }, ctx, from, ack);
        }
    }

    /// Sends the grants that are due. Sends none once the leader's lease is ending, so that no holder gets a new lease
    /// and no key is unblocked.
    pub(in crate::replica) fn send_grants(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        renewals: &Renewals,
        out: &mut IterationOutput,
    ) {
        let grants = &mut self.sequencer.grants;
        if !core.group.usable() || core.group.term() != self.term {
            return grants.iter_mut().for_each(|grants| grants.stop());
        }
        if grants.is_none() {
            *grants = Grantor::start(core, self.last_grant);
        }
        let Some(grantor) = grants else { return };
        // A holder serves a written key again only when it has learned of the commit.
        core.group.set_eager_commit_broadcast(true);
        grantor.send(&mut ReadRecorder { core, reads: &mut self.caches.reads }, ctx, renewals, out);
        self.last_grant = grantor.sequence;
        grants.take_if(|grants| grants.is_unused());
    }
}
