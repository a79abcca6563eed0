//! The steps of a merge that involve both of a store's replicas (docs/design/merges.md).
//!
//! The keys of the right range stay where they are, so every replica of the left range needs a complete replica of the
//! right one on its store. The *flush barrier* ensures that: a store reports the right range as frozen only when it has
//! applied and flushed the commands of both ranges. The engine has no write-ahead log, and after the merge no peer is
//! left from which the right replica could learn what it has lost in a crash.
//!
//! After the barrier, the right replica is removed in one of three ways:
//!
//! | the left replica | the right replica |
//! |---|---|
//! | applies the `Commit` | has its metadata deleted in the same engine batch; its data stays |
//! | receives a snapshot that overlaps it | stops, and is deleted by the same ingestion |
//! | is removed, or receives a snapshot without overlap | is destroyed once the addressing records show the merge |

use flotilla_storage::keys::{self, RangeRecord};
use flotilla_types::{LogIndex, RangeDescriptor, RangeId, StoreId};

use super::RaftStore;
use crate::event::Effect;
use crate::flush::PostFlushAction;
use crate::iteration::IterationOutput;
use crate::message::{MergeBody, MergeMessage, MergeRequest, MergeResponse};
use crate::raft::Ctx;
use crate::replica::{FlushBarrier, Replica};

/// Identifies an attempt by the left range and the index of its `Begin`.
type Attempt = (RangeId, LogIndex);

impl RaftStore {
    /// Passes a request to the replica of the right range, or a response to that of the left range.
    pub(super) fn handle_merge_message(
        &mut self,
        ctx: &Ctx<'_>,
        from: StoreId,
        message: MergeMessage,
        out: &mut IterationOutput,
    ) {
        let (range, store) = (message.range(), self.replicas.store());
        self.wake(ctx, range);
        let Some(replica) = self.replicas.get_mut(range) else { return };
        self.scheduler.enqueue(range);
        let request = match message.body {
            MergeBody::Request(request) => request,
            MergeBody::Response(response) => return replica.on_merge_response(from, &message.right, response),
        };
        if matches!(request, MergeRequest::Unfreeze { .. })
            && let Some(leader) = replica.forwards_unfreeze_to(&message.right).filter(|to| ![store, from].contains(to))
        {
            return out.send_merge(store, leader, message);
        }
        if let Some(response) = replica.on_merge_request(ctx, message.left, &message.right, request) {
            out.send_merge(store, from, MergeMessage { body: MergeBody::Response(response), ..message });
        } else if let MergeRequest::Freeze { attempt } = request {
            self.pass_barrier(range, (message.left, attempt), from, out);
        }
        if matches!(request, MergeRequest::Probe { .. }) {
            // Without a timer, the range runs its periodic work, which raises the GC threshold.
            self.scheduler.cancel_timer(range);
        }
    }

    /// Returns whether this store could apply the `Commit` of `attempt`, which has frozen the range `right`.
    fn is_ready_to_merge(&self, right: RangeId, attempt: Attempt) -> bool {
        let Some(frozen) = self.replicas.get(right) else { return false };
        self.replicas.left_of_frozen(right).is_some_and(Replica::is_trusted)
            && frozen.state().frozen_for() == Some(attempt)
            && frozen.is_trusted()
            && !self.snapshots.is_receiving(right)
    }

    /// Tells the store `leader` that `right` is frozen if that is durable, and otherwise requests the flush.
    fn pass_barrier(&mut self, right: RangeId, attempt: Attempt, leader: StoreId, out: &mut IterationOutput) {
        let (is_ready, store) = (self.is_ready_to_merge(right, attempt), self.replicas.store());
        let Some(replica) = self.replicas.get_mut(right).filter(|_| is_ready) else { return };
        let barrier = *replica.flush_barrier_mut();
        let state = replica.state();
        let Some(merge) = &state.merge else { return };
        match barrier {
            FlushBarrier::NotRequested => {
                // A flush is reported only if it covers a new change, and an earlier one may have covered the freeze.
                out.batch.put(keys::range_record(right, RangeRecord::Merge), merge.encode());
                out.post_flush.push(PostFlushAction::MergeBarrier { range: right, attempt, leader });
                out.effects.push(Effect::Flush);
                *replica.flush_barrier_mut() = FlushBarrier::Flushing;
            }
            FlushBarrier::Flushing => {}
            FlushBarrier::Passed => {
                let (left, attempt) = attempt;
                let body = MergeBody::Response(MergeResponse::Frozen { attempt, state: state.frozen_state() });
                out.send_merge(store, leader, MergeMessage { left, right: state.descriptor.clone(), body });
            }
        }
    }

    /// Records that the freeze of `right` for `attempt` is durable, and reports that to the store `leader`.
    pub(super) fn barrier_flushed(
        &mut self,
        right: RangeId,
        attempt: Attempt,
        leader: StoreId,
        out: &mut IterationOutput,
    ) {
        let Some(replica) = self.replicas.get_mut(right) else { return };
        if replica.state().frozen_for() == Some(attempt) {
            *replica.flush_barrier_mut() = FlushBarrier::Passed;
            self.pass_barrier(right, attempt, leader, out);
        }
    }

    /// Returns whether the store has the data that the replica of `left` takes over if its merge commits.
    pub(super) fn holds_merge_partner(&self, left: RangeId) -> bool {
        let Some(state) = self.replicas.get(left).map(Replica::state) else { return false };
        let Some(right) = state.merge_partner().and_then(|right| self.replicas.get(right)) else { return false };
        state.has_frozen(right.state())
            && !right.is_quarantined()
            && self.verdicts.get(right.descriptor().range).inconsistency.is_none()
    }

    /// Stops the replica that a validated snapshot with the descriptor `merged` will overwrite, if any. The snapshot
    /// proves that the merge has committed. A later write of that replica would bring back one of its records.
    pub(super) fn stop_absorbed(&mut self, ctx: &Ctx<'_>, merged: &RangeDescriptor, out: &mut IterationOutput) {
        let right = self.replicas.absorbed_by(merged).map(|right| right.range);
        if let Some(replica) = right.and_then(|right| self.replicas.get_mut(right)) {
            replica.stop_merged(ctx, merged, &mut out.effects);
        }
    }

    /// Removes the replica of `right`, whose keys now belong to the replica with the descriptor `merged`.
    pub(super) fn remove_absorbed(
        &mut self,
        ctx: &Ctx<'_>,
        right: RangeId,
        merged: &RangeDescriptor,
        out: &mut IterationOutput,
    ) {
        let Some(replica) = self.replicas.get_mut(right) else { return };
        out.effects.extend(replica.collect_scanned_garbage());
        replica.stop_merged(ctx, merged, &mut out.effects);
        // A consistency check may have finished since the barrier.
        if replica.is_diverged()
            && let Some(left) = self.replicas.get_mut(merged.range)
        {
            left.set_diverged(true);
            self.verdicts.set_diverged(merged.range, true, out);
        }
        self.remove_initialized(ctx, right, out);
        self.destroyer.destroy_merged(right, out);
    }
}
