//! The end of a lease before its time: hand-over to another replica, or to the next term of the same one (leases 5.3, 5.4).
//!
//! Once EndLease is in the log there is no way back: nothing of the term is served any more. It carries the highest
//! timestamp that the term served, so that the next leader writes above it without waiting.

use std::time::Duration;

use flotilla_types::{RangeError, ReplicaId, ReplicaKind, StoreId};

use super::Replica;
use super::changes::{Answer, RETRY_AFTER};
use crate::codec::command::Command;
use crate::event::CallerId;
use crate::message::RaftHeartbeatResponse;
use crate::raft::{AfterEnd, CAUGHT_UP_LAG, Ctx, ProposeError, QuarantineReason, Role};

/// How long a leader that is wrong tries to find an heir.
const HANDS_OVER: Duration = Duration::from_secs(5);

impl Replica {
    /// Makes the replica on another store the leader. An answer, unless EndLease went into the log.
    pub(super) fn transfer(&mut self, ctx: &Ctx<'_>, token: CallerId, to: StoreId) -> Option<Answer> {
        if let Err(error) = self.check_usable() {
            return Some(Err(error));
        }
        if to == self.store() {
            return Some(Ok(self.present(ctx)));
        }
        let heir = self.state.descriptor.on_store(to).filter(|replica| replica.kind == ReplicaKind::Voter);
        let Some(heir) = heir.map(|heir| heir.replica) else {
            let what = format!("{to} holds no voter of {}: it cannot lead", self.state.descriptor.range);
            return Some(Err(RangeError::Invalid { message: what }));
        };
        let fit = if self.is_ready(heir) {
            self.end_lease(ctx, AfterEnd::Transfer(heir), Some(token))
        } else {
            Err(ProposeError::IneligibleTransferee)
        };
        match fit {
            Ok(()) => None,
            Err(ProposeError::NotLeader | ProposeError::NotUsable | ProposeError::Quarantined) => {
                Some(Err(self.not_leaseholder()))
            }
            Err(_) => Some(Err(RangeError::Overloaded {
                queue: "what its next leader still has to receive".into(),
                retry_after: RETRY_AFTER,
            })),
        }
    }

    /// A follower says how far it has applied.
    pub(crate) fn heard_applied(&mut self, reply: &RaftHeartbeatResponse) {
        self.followers.record(reply.from, reply.applied);
    }

    /// Whether a replica would lead at once: one that lacks much of the log, or has much of it to apply, would serve nobody
    /// until it has (leases 5.3). One that did not say in this term how far it has applied is believed to be near.
    fn is_ready(&self, heir: ReplicaId) -> bool {
        let last = self.group.last().index.0;
        self.is_near(heir)
            && self.followers.get(heir).is_none_or(|applied| last.saturating_sub(applied.0) <= CAUGHT_UP_LAG)
    }

    /// Hands over to one of these that is fit. Says whether it was begun.
    pub(super) fn hand_over(&mut self, ctx: &Ctx<'_>, heirs: &[ReplicaId]) -> bool {
        // Each range begins with another one: else a single store would get all that this one leads.
        let (later, first) = heirs.split_at(self.state.descriptor.range.0 as usize % heirs.len().max(1));
        let fit = first.iter().chain(later).copied();
        let fit = fit.filter(|heir| self.is_ready(*heir)).find(|heir| self.group.can_transfer(ctx, *heir).is_ok());
        fit.is_some_and(|heir| self.end_lease(ctx, AfterEnd::Transfer(heir), None).is_ok())
    }

    /// The store stops: whoever else can lead, leads. Says whether the hand-over was begun.
    pub(crate) fn leave_to_others(&mut self, ctx: &Ctx<'_>) -> bool {
        if self.group.role().role != Role::Leader || !self.group.usable() {
            return false;
        }
        let voters = self.state.descriptor.voters_incoming().map(|voter| voter.replica);
        let heirs: Vec<_> = voters.filter(|voter| *voter != self.id()).collect();
        self.hand_over(ctx, &heirs)
    }

    /// A replica that a check found to be wrong is lost; if it leads, another does first.
    pub(crate) fn give_up_if_wrong(&mut self, ctx: &Ctx<'_>) {
        let Some((_, since)) = self.wrong.as_deref() else { return };
        let patient = ctx.mono.saturating_sub(*since) < HANDS_OVER;
        if self.group.role().role == Role::Leader && patient {
            self.leave_to_others(ctx);
        } else if let Some((why, _)) = self.wrong.take().map(|wrong| *wrong) {
            self.group.quarantine(ctx, QuarantineReason::Damaged(why));
        }
    }

    /// A peer is stranded at a higher term: the next term reaches it (leases 5.4).
    pub(crate) fn catch_up_term(&mut self, ctx: &Ctx<'_>) {
        if let Err(refused) = self.end_lease(ctx, AfterEnd::SelfTransfer, None) {
            tracing::debug!(range = %self.state.descriptor.range, %refused, "the term is not ended");
        }
    }

    fn end_lease(&mut self, ctx: &Ctx<'_>, then: AfterEnd, token: Option<CallerId>) -> Result<(), ProposeError> {
        let data = self.alone(&Command::EndLease { floor: self.max_served });
        let at = self.group.propose_end(ctx, data, then)?;
        self.work.changing.extend(token.map(|token| (at.index, (at.term, token))));
        if let AfterEnd::Transfer(heir) = then {
            self.work.heir = self.state.descriptor.replica(heir).map(|heir| heir.store);
        }
        // What waits for its latches is not served in this term any more; what is in the log lies before the end.
        self.succession_begins(ctx);
        for latch in self.work.open.keys().copied().collect::<Vec<_>>() {
            if let Some(open) = self.close(latch) {
                self.await_leader(*open);
            }
            self.release(latch);
        }
        for open in self.take_waiting_reads() {
            self.await_leader(open);
        }
        self.begin_nothing();
        Ok(())
    }
}
