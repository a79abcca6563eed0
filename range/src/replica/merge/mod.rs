//! A replica's part in a range merge (docs/design/merges.md).
//!
//! | module | responsibility |
//! |---|---|
//! | `codec::merge`, `apply` | the commands, and their effect on the replicated state |
//! | `leader::merge` | the leader of the left range, which drives an attempt |
//! | this module | the replicas of the right range, which respond to that leader |
//! | `raftstore::merges` | everything that involves both replicas of a store |
//!
//! A frozen range elects leaders but starts no lease. Every way of serving needs a usable lease, so the range serves
//! no request and advances neither its closed nor its resolved timestamp. Only follower reads continue.

pub(super) mod apply;

use flotilla_types::{RangeDescriptor, RangeError, RangeId, StoreId};

use super::Replica;
use super::core::internal;
use crate::codec::command::Command;
use crate::codec::merge::MergeCommand;
use crate::event::Effect;
use crate::message::{MergeRequest, MergeResponse};
use crate::raft::{Ctx, QuarantineReason, Role};

/// How far a store is in making the `Begin` and the `Freeze` of the current attempt durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum FlushBarrier {
    #[default]
    NotRequested,
    Flushing,
    Passed,
}

impl Replica {
    /// Returns the range whose local replica this one absorbs if its merge commits. Both must be on the same thread.
    pub(crate) fn merge_partner(&self) -> Option<RangeId> {
        self.state().merge_partner()
    }

    /// Returns whether the replica is neither quarantined nor damaged, and has failed no consistency check.
    pub(crate) fn is_trusted(&self) -> bool {
        let health = &self.core.health;
        self.group().quarantine_reason().is_none()
            && !health.is_inconsistent()
            && !health.is_diverged()
            && !health.is_damaged()
    }

    /// Returns the barrier of this frozen replica. It is reset whenever the merge state may have changed.
    pub(crate) const fn flush_barrier_mut(&mut self) -> &mut FlushBarrier {
        &mut self.core.flush_barrier
    }

    /// Handles a request of the range `left`, which expects this range to have the descriptor `named`. Returns the
    /// response, if there is one. The raftstore itself responds once the range is frozen.
    pub(crate) fn on_merge_request(
        &mut self,
        ctx: &Ctx<'_>,
        left: RangeId,
        named: &RangeDescriptor,
        request: MergeRequest,
    ) -> Option<MergeResponse> {
        let (state, generation) = (&self.core.state, named.generation);
        if state.descriptor.generation < generation {
            return None;
        }
        let is_as_named = state.descriptor == *named;
        let is_eligible = is_as_named && state.can_join_merge() && self.is_trusted();
        match request {
            // A store that is out of service may be unable to flush, which would keep the range frozen until the abort.
            MergeRequest::Probe { gc } if is_eligible && !ctx.support.is_out_of_service() => {
                let (own, history_start) = (state.thresholds.gc, state.replacements().history_start);
                if let Some(leader) = self.leader.as_mut().filter(|_| own < gc) {
                    leader.request_gc_threshold(gc, ctx.mono);
                }
                Some(MergeResponse::Eligible { gc: own, history_start })
            }
            MergeRequest::Freeze { attempt } if is_eligible => {
                if let Some((leader, core)) = self.leading() {
                    leader.end_lease_with(core, ctx, MergeCommand::Freeze { left, attempt, generation });
                }
                None
            }
            MergeRequest::Freeze { attempt } if state.frozen_for() == Some((left, attempt)) => None,
            MergeRequest::Probe { .. } | MergeRequest::Freeze { .. } => Some(MergeResponse::Rejected),
            MergeRequest::Unfreeze { attempt } => {
                if is_as_named && self.leader.is_some() {
                    self.propose_unfreeze(ctx, MergeCommand::Unfreeze { left, attempt, generation });
                }
                None
            }
        }
    }

    /// Returns the leader's store if this replica is a follower that must pass on an `Unfreeze` for the descriptor
    /// `named`. The left range's leader may not reach that store, but the quorums of the two leaders have a store in
    /// common. A message cannot loop: if its receiver no longer leads, it knows only the leader of a later term.
    pub(crate) fn forwards_unfreeze_to(&self, named: &RangeDescriptor) -> Option<StoreId> {
        let is_follower = self.group().role().role == Role::Follower;
        self.core.leader_store().filter(|_| is_follower && self.core.state.descriptor == *named)
    }

    /// Proposes `unfreeze` together with a `LeaseStart`, because a frozen range has rejected the first one of this
    /// term. If the term has a lease after all, the second one is rejected instead.
    fn propose_unfreeze(&mut self, ctx: &Ctx<'_>, unfreeze: MergeCommand) {
        let commands = [Command::Merge(Box::new(unfreeze)), self.core.lease_start(ctx)];
        let data = self.core.encode_entry(commands.iter().map(internal).collect());
        if let Err(error) = self.core.group.propose_without_lease(ctx, data) {
            tracing::debug!(range = %self.core.range(), %error, "could not propose Unfreeze; will retry");
        }
    }

    /// Passes the response of the store `from` to the leader that drives this range's merge with `right`.
    pub(crate) fn on_merge_response(&mut self, from: StoreId, right: &RangeDescriptor, response: MergeResponse) {
        if let Some(leader) = &mut self.leader {
            leader.on_merge_response(from, right, response);
        }
    }

    /// Passes a descriptor from a consistent read of the addressing records to the leader that drives a merge.
    pub(crate) fn on_descriptor_found(&mut self, current: &RangeDescriptor) {
        if let Some(leader) = &mut self.leader {
            leader.on_descriptor_found(current);
        }
    }

    /// Stops this frozen replica, because its range was merged into `merged`. The requests that waited for the next
    /// lease are redirected there.
    pub(crate) fn stop_merged(&mut self, ctx: &Ctx<'_>, merged: &RangeDescriptor, effects: &mut Vec<Effect>) {
        let range = self.core.range();
        for pending in self.core.leader_wait.take_all() {
            let span = pending.request.command.span().unwrap_or_else(|| self.core.span().clone());
            effects.push(pending.reject(RangeError::RangeMismatch { range, span, known: vec![merged.clone()] }));
        }
        self.shut_down(ctx, effects);
        // The replica is not damaged, so its quarantine is not reported.
        self.core.health.report_quarantine();
    }

    /// Returns whether the replica is quarantined for another reason than [`Self::stop_merged`].
    pub(crate) fn is_quarantined(&self) -> bool {
        self.group().quarantine_reason().is_some_and(|reason| !matches!(reason, QuarantineReason::Removed))
    }
}
