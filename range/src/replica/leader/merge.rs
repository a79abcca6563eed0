//! Coordinates a range merge on the leader of the left range, which absorbs the right one (docs/design/merges.md).
//!
//! A merge is a two-phase commit, and the left range's Raft log records the decision. In each step, the leader repeats
//! one request to every store of the right range, until it can propose the command that ends the step:
//!
//! | left range's merge state | request | command that the leader proposes |
//! |---|---|---|
//! | none | `Probe` | `Begin`, once all replicas are healthy and both GC thresholds are equal |
//! | `Preparing` | `Freeze` | `Commit`, once all stores have flushed; `Abort` on a rejection or a timeout |
//! | `Aborted` | `Unfreeze` | `Finish`, once meta2 shows that the right range's generation has increased |
//!
//! The right range's leader proposes `Freeze` and `Unfreeze` to its own log, and serves nothing in between. Each store
//! must flush `Begin` and `Freeze` before the commit, because the engine has no write-ahead log (`raftstore::merges`).
//!
//! The applied merge state decides what happens next, so a new leader resumes an attempt without knowing anything else.
//! The probe is not needed for safety. It keeps the right range from being frozen for an attempt that cannot commit.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_storage::state::MergeState;
use flotilla_types::{
    Generation, LogIndex, RangeDescriptor, RangeError, RangeReply, Reply, SafetyRule, StoreId, Timestamp, keys,
};

use super::Leader;
use super::admin::{self, MEMBERSHIP_CHANGING, not_ready};
use crate::codec::command::Command;
use crate::codec::merge::{FrozenState, MergeCommand};
use crate::event::{CallerId, Effect};
use crate::iteration::IterationOutput;
use crate::message::{MergeBody, MergeMessage, MergeRequest, MergeResponse};
use crate::raft::Ctx;
use crate::replica::apply::AppliedEntry;
use crate::replica::core::ReplicaCore;
use crate::replica::merge::apply::common_gc_threshold;

/// How often `Probe` and `Freeze` are repeated. The right range is unavailable for a few of these intervals.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How often `Unfreeze` is repeated. That goes on for as long as the right range has no quorum.
const UNFREEZE_INTERVAL: Duration = Duration::from_millis(200);
/// How long the probe may take before `Admin::Merge` fails. The range with the lower GC threshold keeps trying to raise
/// it afterwards, so a retry may succeed.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a leader waits for all stores to flush before it aborts. The right range is unavailable meanwhile.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason of the `NotReady` error for a command that must wait until the range's merge has ended.
pub(super) const MERGE_IN_PROGRESS: &str = "a merge is in progress";

/// What the leader has learned in the current step of a merge.
pub(super) struct MergeCoordinator {
    right: RangeDescriptor,
    step: Step,
    /// The caller of `Admin::Merge`, until it has its reply.
    caller: Option<CallerId>,
    /// The index of the command that ends the step, once that is proposed.
    proposed: Option<LogIndex>,
    /// The stores that have responded to the step's request.
    responded: BTreeSet<StoreId>,
    /// Whether a replica of the right range has rejected the step's request.
    is_rejected: bool,
    started_at: Duration,
    /// When to send the step's request again.
    poll_at: Duration,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    /// Checks that the right range can take part. Nothing is replicated yet.
    Probing {
        /// The left range's generation when the leader accepted the request.
        generation: Generation,
        /// The highest GC threshold that a replica of the right range has reported.
        gc: Timestamp,
        /// The latest time at which a restore or a recovery replaced the right range's data, or zero.
        history_start: Timestamp,
    },
    /// Waits until every store reports that the right range is durably frozen.
    Freezing {
        /// The log index of the `Begin`, which identifies the attempt.
        attempt: LogIndex,
        /// The right range's final state, once a store has reported it.
        frozen: Option<FrozenState>,
    },
    /// Waits, after an abort, until the right range has been unfrozen.
    Unfreezing {
        attempt: LogIndex,
        /// See [`Leader::on_descriptor_found`].
        is_unfrozen: bool,
    },
}

/// What the leader does next.
enum Next {
    /// Stays in the step, and sends the request again at `poll_at`.
    Wait(MergeRequest),
    Propose(MergeCommand),
    /// Gives up before an attempt has begun.
    Reject(RangeError),
}

impl MergeCoordinator {
    fn new(right: RangeDescriptor, step: Step, caller: Option<CallerId>, mono: Duration) -> Box<Self> {
        let responded = BTreeSet::new();
        Box::new(Self {
            right,
            step,
            caller,
            proposed: None,
            responded,
            is_rejected: false,
            started_at: mono,
            poll_at: mono,
        })
    }

    /// Returns the coordinator for the step that the applied state calls for, if any.
    fn resume(core: &ReplicaCore, caller: Option<CallerId>, mono: Duration) -> Option<Box<Self>> {
        let (right, step) = match core.state.merge.as_deref()? {
            MergeState::Preparing { attempt, right } => (right, Step::Freezing { attempt: *attempt, frozen: None }),
            MergeState::Aborted { attempt, right } => {
                (right, Step::Unfreezing { attempt: *attempt, is_unfrozen: false })
            }
            // This is the right range of a merge, which its left neighbour coordinates.
            MergeState::Frozen { .. } => return None,
        };
        Some(Self::new(right.clone(), step, caller, mono))
    }

    pub(super) const fn next_wake(&self) -> Duration {
        self.poll_at
    }

    pub(super) const fn caller(&self) -> Option<CallerId> {
        self.caller
    }

    /// Describes what the current step waits for.
    fn obstacle(&self) -> String {
        let right = self.right.range;
        let silent = self.right.replicas.iter().find(|replica| !self.responded.contains(&replica.store));
        match (self.step, silent.map(|replica| replica.store.0)) {
            (Step::Unfreezing { .. }, _) => format!("an aborted merge waits for {right} to serve again"),
            _ if self.is_rejected => format!("its neighbour {right} has changed, or is offline, unhealthy or merging"),
            (Step::Probing { .. }, Some(node)) => {
                format!("a merge needs all replicas, but that of {right} on node {node} is behind or does not respond")
            }
            (Step::Probing { .. }, None) if self.proposed.is_none() => RangeError::THRESHOLDS_DIFFER.to_owned(),
            (Step::Freezing { .. }, Some(node)) => format!("node {node} has yet to flush the freeze of {right}"),
            _ => MERGE_IN_PROGRESS.to_owned(),
        }
    }

    fn next(&self, core: &ReplicaCore, mono: Duration) -> Next {
        let all_responded = self.right.replicas.iter().all(|replica| self.responded.contains(&replica.store));
        let elapsed = mono.saturating_sub(self.started_at);
        match self.step {
            Step::Probing { generation, gc, history_start } => {
                let own = core.state.thresholds.gc;
                let common = common_gc_threshold((own, core.state.replacements().history_start), (gc, history_start));
                if self.is_rejected {
                    Next::Reject(not_ready(core, self.obstacle()))
                } else if all_responded && own == common && gc == common {
                    Next::Propose(MergeCommand::Begin { generation, right: self.right.clone() })
                } else if elapsed >= PROBE_TIMEOUT {
                    Next::Reject(not_ready(core, self.obstacle()))
                } else {
                    // `common` depends on the right range's `history_start`, which is unknown until a response.
                    Next::Wait(MergeRequest::Probe { gc: if self.responded.is_empty() { own } else { common } })
                }
            }
            Step::Freezing { attempt, frozen } => match frozen {
                // Garbage collection or a restore has changed one of the ranges since the probe.
                Some(right) if !core.state.can_absorb(&right) => Next::Propose(MergeCommand::Abort { attempt }),
                Some(right) if all_responded => Next::Propose(MergeCommand::Commit { attempt, right }),
                _ if self.is_rejected || elapsed >= FREEZE_TIMEOUT => Next::Propose(MergeCommand::Abort { attempt }),
                _ => Next::Wait(MergeRequest::Freeze { attempt }),
            },
            Step::Unfreezing { attempt, is_unfrozen: true } => Next::Propose(MergeCommand::Finish { attempt }),
            Step::Unfreezing { attempt, is_unfrozen: false } => Next::Wait(MergeRequest::Unfreeze { attempt }),
        }
    }
}

impl Leader {
    /// Starts a merge with `right` for `caller`, whose reply follows when the merge has committed or failed.
    pub(super) fn start_merge(
        &mut self,
        core: &ReplicaCore,
        ctx: &Ctx<'_>,
        caller: CallerId,
        generation: Generation,
        right: &RangeDescriptor,
    ) -> Result<(), RangeError> {
        self.admin.check_lease(core)?;
        let current = &core.state.descriptor;
        if generation != current.generation {
            return Err(RangeError::GenerationMismatch { current: Box::new(current.clone()) });
        }
        if let Some(merge) = &self.merge {
            return Err(not_ready(core, merge.obstacle()));
        }
        if current.is_joint() || core.group.has_pending_conf() {
            return Err(not_ready(core, MEMBERSHIP_CHANGING));
        }
        check_neighbours(current, right)?;
        let mut followers = current.replicas.iter().filter(|replica| replica.replica != core.group.me());
        if let Some(node) = followers.find(|other| !core.has_caught_up(other.replica)).map(|other| other.store.0) {
            let reason = format!("a merge needs all replicas, but that on node {node} is behind or does not respond");
            return Err(not_ready(core, reason));
        }
        if core.health.is_inconsistent() || core.health.is_diverged() {
            return Err(not_ready(core, "it has failed a consistency check"));
        }
        if core.health.is_damaged() {
            return Err(not_ready(core, "its data is damaged"));
        }
        // A joint configuration and another merge were ruled out above.
        if !core.state.can_join_merge() {
            return Err(not_ready(core, "it is offline for a restore"));
        }
        let step = Step::Probing { generation, gc: Timestamp::ZERO, history_start: Timestamp::ZERO };
        self.merge = Some(MergeCoordinator::new(right.clone(), step, Some(caller), ctx.mono));
        Ok(())
    }

    /// Takes the next step of the range's merge, or repeats the request of the current one if that is due.
    pub(in crate::replica) fn drive_merge(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>, out: &mut IterationOutput) {
        let Some(merge) = &mut self.merge else { return };
        let is_due = ctx.mono >= merge.poll_at;
        if is_due {
            let interval =
                if matches!(merge.step, Step::Unfreezing { .. }) { UNFREEZE_INTERVAL } else { POLL_INTERVAL };
            merge.poll_at = ctx.mono + interval;
        }
        if merge.proposed.is_some() || !core.group.usable() {
            return;
        }
        match merge.next(core, ctx.mono) {
            Next::Wait(_) if !is_due => {}
            Next::Wait(request) => {
                let (left, right) = (core.range(), &merge.right);
                let message = MergeMessage { left, right: right.clone(), body: MergeBody::Request(request) };
                for replica in &right.replicas {
                    out.send_merge(core.group.store(), replica.store, message.clone());
                }
                match request {
                    MergeRequest::Probe { gc } if gc > core.state.thresholds.gc => {
                        self.request_gc_threshold(gc, ctx.mono)
                    }
                    // The merge can commit only after the read leases have ended. Revoking them now keeps the right
                    // range from staying frozen for another round trip.
                    MergeRequest::Freeze { .. } if core.group.follows(SafetyRule::RevokeMerge) => {
                        self.sequencer.revoke_read_leases(ctx.mono);
                    }
                    // The right range may have left these stores, or may no longer exist.
                    MergeRequest::Unfreeze { .. } => {
                        out.effects.push(Effect::LookupDescriptor { range: left, key: right.span.start.clone() });
                    }
                    _ => {}
                }
            }
            // The merged range needs a new lease, which starts above the reads of both ranges. This term proposes
            // nothing more, so `proposed` is not set. If the `Commit` fails to apply, the next leader aborts.
            Next::Propose(commit @ MergeCommand::Commit { .. }) => self.end_lease_with(core, ctx, commit),
            Next::Propose(command) => {
                // Followers would otherwise learn only from the next heartbeat that they must flush.
                core.group.set_eager_commit_broadcast(true);
                // If the proposal is dropped, the next call repeats it.
                merge.proposed =
                    admin::propose(core, ctx, &Command::Merge(Box::new(command))).ok().map(|pos| pos.index);
            }
            Next::Reject(error) => {
                out.effects.extend(merge.caller.map(|caller| Effect::Reply { caller, result: Err(error) }));
                self.merge = None;
            }
        }
    }

    /// Updates the coordinator after the entry at `index` was applied, and replies to the caller if the merge has
    /// committed or failed.
    pub(super) fn merge_applied(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        index: LogIndex,
        applied: &AppliedEntry,
        replies: &mut Vec<Effect>,
    ) {
        if applied.absorbed.is_some() {
            replies.push(Effect::Count("flotilla_range_merges_total", 1));
            let reply = RangeReply::new(ctx.now, Reply::Admin(vec![core.state.descriptor.clone()]));
            let caller = self.merge.take().and_then(|merge| merge.caller);
            return replies.extend(caller.map(|caller| Effect::Reply { caller, result: Ok(reply) }));
        }
        // A new leader resumes the attempt of an earlier one once its lease has started.
        if self.merge.is_none() && applied.lease_changed && core.group.usable() {
            self.merge = MergeCoordinator::resume(core, None, ctx.mono);
        }
        let Some(ended) = self.merge.take_if(|merge| merge.proposed == Some(index)) else { return };
        // `Begin` took effect, so the caller keeps waiting.
        if core.state.preparing().is_some() {
            self.merge = MergeCoordinator::resume(core, ended.caller, ctx.mono);
            return;
        }
        // The entry was an `Abort`, a `Finish` or a rejected `Begin`. The caller does not wait for the unfreezing.
        core.group.set_eager_commit_broadcast(false);
        self.merge = MergeCoordinator::resume(core, None, ctx.mono);
        let was_aborted = matches!(ended.step, Step::Freezing { .. });
        if was_aborted {
            tracing::info!(range = %core.range(), right = %ended.right.range, "aborted a merge");
            replies.push(Effect::Count("flotilla_range_merges_aborted_total", 1));
        }
        let is_waiting = ended.is_rejected || ended.responded.len() < ended.right.replicas.len();
        let reason = match (was_aborted, is_waiting) {
            (true, true) => format!("the merge was aborted: {}", ended.obstacle()),
            (true, false) => "the merge was aborted: garbage collection or a restore has changed a range".to_owned(),
            (false, _) => "it has changed since the merge was requested".to_owned(),
        };
        let error = not_ready(core, reason);
        replies.extend(ended.caller.map(|caller| Effect::Reply { caller, result: Err(error) }));
    }

    /// Records the response of the store `from`. The next call of `drive_merge` acts on it.
    pub(in crate::replica) fn on_merge_response(
        &mut self,
        from: StoreId,
        right: &RangeDescriptor,
        response: MergeResponse,
    ) {
        let Some(merge) = self.merge.as_deref_mut().filter(|merge| merge.right == *right) else { return };
        match (&mut merge.step, response) {
            (Step::Probing { gc, history_start, .. }, MergeResponse::Eligible { gc: other, history_start: start }) => {
                (*gc, *history_start) = (other.max(*gc), start.max(*history_start));
                merge.responded.insert(from);
            }
            // A response to an earlier attempt says nothing about this one: the right range may be serving again.
            (Step::Freezing { attempt, frozen }, MergeResponse::Frozen { attempt: of, state }) if of == *attempt => {
                *frozen = Some(state);
                merge.responded.insert(from);
            }
            (_, MergeResponse::Rejected) => merge.is_rejected = true,
            _ => {}
        }
    }

    /// Handles the result of looking up the right range's start key after an abort.
    ///
    /// `Freeze` applies only at the generation that `Begin` named, and `Unfreeze` increments it. A later generation in
    /// `current` therefore proves that the range is not frozen for this attempt, and that a delayed `Freeze` will fail.
    /// That also holds if the key now belongs to another range, because splits and merges increase the generation too.
    pub(in crate::replica) fn on_descriptor_found(&mut self, current: &RangeDescriptor) {
        if let Some(MergeCoordinator { right, step: Step::Unfreezing { is_unfrozen, .. }, .. }) =
            self.merge.as_deref_mut()
        {
            *is_unfrozen |= current.span.contains(&right.span.start) && current.generation > right.generation;
        }
    }

    /// Proposes `Freeze` in the right range or `Commit` in the left one, and ends the lease in the same entry. Does
    /// nothing if that is not possible now, because the coordinator repeats both.
    pub(in crate::replica) fn end_lease_with(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>, command: MergeCommand) {
        if !core.group.usable() {
            return;
        }
        let handover = (&mut self.sequencer, &self.caches.txns);
        if let Err(error) = self.admin.end_lease_with(core, handover, ctx, &Command::Merge(Box::new(command))) {
            tracing::debug!(range = %core.range(), %error, "could not end the lease for a merge");
        }
    }

    /// Raises the GC threshold to exactly `threshold`, as soon as the TTL, the protections and the locks allow it.
    pub(in crate::replica) fn request_gc_threshold(&mut self, threshold: Timestamp, mono: Duration) {
        self.garbage.request_exact_threshold(threshold, mono);
    }
}

/// Rejects a merge for the reasons that waiting does not remove, with an error that is not retried.
fn check_neighbours(left: &RangeDescriptor, right: &RangeDescriptor) -> Result<(), RangeError> {
    let problem = if left.span.end != right.span.start || left.range == right.range {
        "it is not the right neighbour"
    } else if !keys::is_mergeable(&right.span.start) {
        "their boundary is permanent"
    } else if !left.is_colocated_with(right) {
        "their replicas differ; move the voters and the learners of both to the same stores first"
    } else {
        return Ok(());
    };
    Err(RangeError::Invalid { message: format!("cannot merge {} into {}: {problem}", right.range, left.range) })
}
