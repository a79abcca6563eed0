//! The leader of the left range drives a merge (docs/design/merges.md).
//!
//! | merge state | request to the stores of the right range | next step |
//! |---|---|---|
//! | none | `Probe` | `Begin`, once every store is eligible and the GC thresholds are equal |
//! | `Preparing` | `Freeze` | `Commit`, once every store has flushed both ranges; otherwise `Abort` |
//! | `Aborted` | `Unfreeze` | `Finish`, once the addressing records show a later generation |
//!
//! The applied merge state decides what happens next, so a new leader resumes an attempt without knowing anything else.
//! The probe is not needed for safety. It keeps the right range from being frozen for an attempt that cannot commit.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_storage::state::MergeState;
use flotilla_types::{Generation, LogIndex, RangeDescriptor, RangeError, RangeReply, Reply, StoreId, Timestamp, keys};

use super::Leader;
use super::admin::{self, retry_later};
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
/// How long a request waits for the probe. The ranges keep raising their GC thresholds afterwards, for the next
/// request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a leader waits for all stores to flush before it aborts. The right range is unavailable meanwhile.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// The queue names in the `Overloaded` errors that merges cause.
pub(super) const MERGE_QUEUE: &str = "the range's merges (one is in progress)";
const LEFT_QUEUE: &str = "the range's merges (it is offline, or one of its replicas is changing, behind or unhealthy)";
const RIGHT_QUEUE: &str = "the range's merges (its neighbour has changed, or is offline, unhealthy or merging)";
const STORE_QUEUE: &str = "the range's merges (a store of its neighbour does not respond)";
const GC_QUEUE: &str = "the range's merges (it does not have the same GC threshold as its neighbour yet)";
const ABORTED_QUEUE: &str = "the range's merges (the last attempt was aborted)";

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
    is_rejected: bool,
    started_at: Duration,
    /// When to send the step's request again.
    poll_at: Duration,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    /// The leader's generation when it accepted the request, and the highest GC threshold and start of the history that
    /// a replica of the right range has reported.
    Probing {
        generation: Generation,
        gc: Timestamp,
        history_start: Timestamp,
    },
    Freezing {
        attempt: LogIndex,
        frozen: Option<FrozenState>,
    },
    Unfreezing {
        attempt: LogIndex,
        has_moved_on: bool,
    },
}

/// What the leader does next.
enum Next {
    /// Repeats a request when that is due.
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
                (right, Step::Unfreezing { attempt: *attempt, has_moved_on: false })
            }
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

    fn next(&self, core: &ReplicaCore, mono: Duration) -> Next {
        let all_responded = self.right.replicas.iter().all(|replica| self.responded.contains(&replica.store));
        let elapsed = mono.saturating_sub(self.started_at);
        match self.step {
            Step::Probing { generation, gc, history_start } => {
                let own = core.state.thresholds.gc;
                let common = common_gc_threshold((own, core.state.replacements().history_start), (gc, history_start));
                if self.is_rejected {
                    Next::Reject(retry_later(RIGHT_QUEUE))
                } else if all_responded && own == common && gc == common {
                    Next::Propose(MergeCommand::Begin { generation, right: self.right.clone() })
                } else if elapsed >= PROBE_TIMEOUT {
                    Next::Reject(retry_later(if all_responded { GC_QUEUE } else { STORE_QUEUE }))
                } else {
                    // Until a replica has responded, it is unknown whether the histories differ.
                    Next::Wait(MergeRequest::Probe { gc: if self.responded.is_empty() { own } else { common } })
                }
            }
            Step::Freezing { attempt, frozen } => match frozen {
                Some(right) if !core.state.can_absorb(&right) => Next::Propose(MergeCommand::Abort { attempt }),
                Some(right) if all_responded => Next::Propose(MergeCommand::Commit { attempt, right }),
                _ if self.is_rejected || elapsed >= BARRIER_TIMEOUT => Next::Propose(MergeCommand::Abort { attempt }),
                _ => Next::Wait(MergeRequest::Freeze { attempt }),
            },
            Step::Unfreezing { attempt, has_moved_on: true } => Next::Propose(MergeCommand::Finish { attempt }),
            Step::Unfreezing { attempt, has_moved_on: false } => Next::Wait(MergeRequest::Unfreeze { attempt }),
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
        if self.merge.is_some() {
            return Err(retry_later(MERGE_QUEUE));
        }
        if current.is_joint() || core.group.has_pending_conf() {
            return Err(retry_later(LEFT_QUEUE));
        }
        check_neighbours(current, right)?;
        let mut followers = current.replicas.iter().filter(|replica| replica.replica != core.group.me());
        let is_healthy = !core.health.is_inconsistent() && !core.health.is_diverged();
        if !core.state.can_join_merge() || !is_healthy || !followers.all(|other| core.has_caught_up(other.replica)) {
            return Err(retry_later(LEFT_QUEUE));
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
                    // The right range may have left these stores, or may no longer exist.
                    MergeRequest::Unfreeze { .. } => {
                        out.effects.push(Effect::LookupDescriptor { range: left, key: right.span.start.clone() });
                    }
                    _ => {}
                }
            }
            // The lease ends even if the command is rejected. The next leader then aborts the attempt.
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

    /// Moves on to the next step once the entry at `index` has ended the current one, or has started this term's lease.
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
            let reply = RangeReply { timestamp: ctx.now, reply: Reply::Admin(vec![core.state.descriptor.clone()]) };
            let caller = self.merge.take().and_then(|merge| merge.caller);
            return replies.extend(caller.map(|caller| Effect::Reply { caller, result: Ok(reply) }));
        }
        if self.merge.is_none() && applied.lease_changed && core.group.usable() {
            self.merge = MergeCoordinator::resume(core, None, ctx.mono);
        }
        let Some(ended) = self.merge.take_if(|merge| merge.proposed == Some(index)) else { return };
        if core.state.preparing().is_some() {
            self.merge = MergeCoordinator::resume(core, ended.caller, ctx.mono);
            return;
        }
        core.group.set_eager_commit_broadcast(false);
        self.merge = MergeCoordinator::resume(core, None, ctx.mono);
        let was_aborted = matches!(ended.step, Step::Freezing { .. });
        if was_aborted {
            tracing::info!(range = %core.range(), right = %ended.right.range, "aborted a merge");
            replies.push(Effect::Count("flotilla_range_merges_aborted_total", 1));
        }
        let error = retry_later(if was_aborted { ABORTED_QUEUE } else { LEFT_QUEUE });
        replies.extend(ended.caller.map(|caller| Effect::Reply { caller, result: Err(error) }));
    }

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

    /// Records whether `current` proves that the right range of an aborted attempt is not frozen for it, and never will
    /// be. The generation of a key's owner only increases, whichever range that is.
    pub(in crate::replica) fn on_descriptor_found(&mut self, current: &RangeDescriptor) {
        if let Some(MergeCoordinator { right, step: Step::Unfreezing { has_moved_on, .. }, .. }) =
            self.merge.as_deref_mut()
        {
            *has_moved_on |= current.span.contains(&right.span.start) && current.generation > right.generation;
        }
    }

    /// Proposes a `Freeze` or a `Commit`, and ends the lease in the same entry. Does nothing if that is not possible
    /// now; the caller is run again.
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

/// Rejects a merge that no retry can make possible.
fn check_neighbours(left: &RangeDescriptor, right: &RangeDescriptor) -> Result<(), RangeError> {
    let problem = if left.span.end != right.span.start || left.range == right.range {
        "it is not the right neighbour"
    } else if keys::INITIAL_BOUNDARIES.contains(&right.span.start) {
        "their boundary separates two parts of the keyspace"
    } else if !left.is_colocated_with(right) {
        "their replicas differ; move the voters and the learners of both to the same stores first"
    } else {
        return Ok(());
    };
    Err(RangeError::Invalid { message: format!("cannot merge {} into {}: {problem}", right.range, left.range) })
}
