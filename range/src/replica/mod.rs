//! One replica of a range: its Raft group, its applied state, and the requests that it serves.
//!
//! The state of a replica is divided by lifetime:
//!
//! ```text
//!  Replica
//!  ├── ReplicaCore     as long as the replica exists: Raft group, applied state, log retention, health
//!  └── Option<Leader>  for one term of leadership: latches, timestamp cache, proposals, lock waits, GC
//! ```
//!
//! [`Replica::role_changed`] creates and drops the [`Leader`], so nothing from one term can leak into the next.
//! `Replica` itself is the interface for the raftstore: it routes requests to the leader, serves follower reads, and
//! applies committed entries.
//!
//! Every request receives exactly one [`Effect::Reply`], whichever step it ends in. The [`leader`] module shows the
//! steps.

pub(crate) mod apply;
mod checksums;
mod clock_queue;
mod core;
mod follower_read;
mod gc_scan;
mod health;
mod leader;
mod leader_wait;
mod leased_read;
mod membership;
mod merge;
mod request;
mod sleep;
mod stored_changes;
#[cfg(test)]
mod tests;
pub(crate) mod truncation;

pub(crate) use follower_read::{FollowerRead, FollowerResult};
pub(crate) use gc_scan::PageStatus;
pub use leader::LockStats;
pub(crate) use leader::{ChangeTracker, MeteredReader};
pub(crate) use leased_read::LeasedRead;
pub(crate) use merge::FlushBarrier;
pub(crate) use request::is_bulk_work;
pub(crate) use sleep::Supporter;

use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::log::LogEntry;
use flotilla_types::{
    Admin, Command as RangeCommand, KeySpan, LockWait, LogIndex, PushResult, RangeDescriptor, RangeError, RangeId,
    RangeReport, RangeRequest, ReplicaId, StoreId, Timestamp, keys,
};

use self::apply::{AppliedEntry, RangeState, SplitChild};
use self::checksums::ApplyChecksums;
use self::core::ReplicaCore;
use self::gc_scan::PendingPage;
use self::leader::Leader;
use self::request::{PendingRequest, read_class};
use self::truncation::LogRetention;
use crate::concurrency::latches::LatchId;
use crate::eval::EvalError;
use crate::event::{CallerId, Effect, Readers};
use crate::flush::PostFlushAction;
use crate::gc::{GcConfig, GcRules};
use crate::iteration::IterationOutput;
use crate::message::{RaftHeartbeat, RaftHeartbeatResponse};
use crate::raft::{Ctx, Group, QuarantineReason, Role, RoleState};
use crate::read_lease::HeldLease;
use crate::stats::leader::{LeaderStats, SplitLimits};
use crate::stats::size::SizeEstimate;
use crate::util::lazy_box::LazyBox;

/// A replica that has not heard from a leader for this long looks up its descriptor, in case it was removed.
pub(crate) const ORPHAN_TIMEOUT: Duration = Duration::from_secs(60);

/// An initialized replica, in any Raft role.
pub(crate) struct Replica {
    core: ReplicaCore,
    /// Present from the `role_changed` that reports an election until the next `role_changed`.
    leader: Option<Box<Leader>>,
    /// Present once the replica has received or requested a read lease.
    held: Option<Box<HeldLease>>,
    checksums: LazyBox<ApplyChecksums>,
    /// Set if a split created this replica since the process started.
    split: Option<Box<CreatedBySplit>>,
    /// When this replica last looked up its descriptor in the addressing records.
    looked_up_at: Duration,
    /// The page of the GC scan that the read pool is reading.
    gc_page: Option<PendingPage>,
}

/// The split that created a range.
struct CreatedBySplit {
    /// When this store applied it, in monotonic time.
    at: Duration,
    /// The split created the replicas with ids below this one. Higher ids were added later.
    next_replica: ReplicaId,
}

/// An applied entry that the raftstore must complete before the next one is applied.
#[derive(Debug)]
pub(crate) enum SpanChange {
    /// The right-hand side of a split must be created.
    Split(Box<SplitChild>),
    /// The replica of the range that was absorbed must be removed.
    Merge(RangeId),
}

/// The volatile state that a split child takes over from its parent.
pub(crate) struct Inherited {
    /// The child holds the same data, so the results of the parent's consistency checks apply to it.
    health: health::Health,
    /// The size is unknown on both sides, and the parent's unflushed writes may belong to either.
    size: SizeEstimate,
}

// A store holds many thousands of replicas, and the allocator's next size class is 2,560 bytes.
const _: () = assert!(size_of::<Replica>() <= 2048);

impl Replica {
    /// Creates a follower from a started Raft group and the state that it has applied.
    pub(crate) fn new(group: Group, state: RangeState) -> Self {
        let core = ReplicaCore::new(group, state);
        Self {
            core,
            leader: None,
            held: None,
            checksums: LazyBox::default(),
            split: None,
            looked_up_at: Duration::ZERO,
            gc_page: None,
        }
    }

    /// Returns what the right-hand side of the split that this replica has just applied takes over from it.
    pub(crate) fn inherited(&self) -> Inherited {
        Inherited { health: self.core.health.inherit(), size: *self.core.size }
    }

    /// Creates the right-hand side of a split.
    pub(crate) fn new_child(group: Group, state: RangeState, inherited: Inherited, mono: Duration) -> Self {
        let split = CreatedBySplit { at: mono, next_replica: state.descriptor.next_replica };
        let mut child = Self { split: Some(Box::new(split)), ..Self::new(group, state) };
        (child.core.health, *child.core.size) = (inherited.health, inherited.size);
        child
    }

    pub(crate) const fn id(&self) -> ReplicaId {
        self.core.group.me()
    }

    pub(crate) const fn group(&self) -> &Group {
        &self.core.group
    }

    pub(crate) const fn group_mut(&mut self) -> &mut Group {
        &mut self.core.group
    }

    pub(crate) const fn state(&self) -> &RangeState {
        &self.core.state
    }

    pub(crate) const fn descriptor(&self) -> &RangeDescriptor {
        &self.core.state.descriptor
    }

    /// Returns the applied successor list. See [`RangeDescriptor::election_order`].
    pub(crate) fn successors(&self) -> &[StoreId] {
        &self.core.state.successors
    }

    pub(crate) const fn retention(&self) -> &LogRetention {
        &self.core.retention
    }

    pub(crate) const fn retention_mut(&mut self) -> &mut LogRetention {
        &mut self.core.retention
    }

    /// Returns whether the range holds application keys rather than system or SQL keys.
    pub(crate) fn is_user_range(&self) -> bool {
        self.descriptor().span.start >= keys::USER
    }

    /// Returns whether the range's replica `id` comes from a split that this store applied less than `age` ago.
    pub(crate) fn split_within(&self, id: ReplicaId, age: Duration, mono: Duration) -> bool {
        self.split.as_ref().is_some_and(|split| id < split.next_replica && mono.saturating_sub(split.at) < age)
    }

    /// Returns the stores of the voters in ascending order.
    pub(crate) fn voter_stores(&self) -> Vec<StoreId> {
        let mut stores: Vec<_> = self.descriptor().voters_incoming().map(|voter| voter.store).collect();
        stores.sort_unstable();
        stores
    }

    /// Returns the store that leads the range, or is about to, as far as this replica knows.
    pub(crate) fn leader_store(&self) -> Option<StoreId> {
        self.leader.as_ref().and_then(|leader| leader.transferee()).or_else(|| self.core.leader_store())
    }

    /// Returns whether the lease covers a read at the current time, including its uncertainty interval.
    pub(crate) fn can_serve_current_reads(&mut self, ctx: &Ctx<'_>) -> bool {
        self.core.can_serve_current_reads(ctx)
    }

    /// Returns the leader's state together with the core that its methods work on.
    fn leading(&mut self) -> Option<(&mut Leader, &mut ReplicaCore)> {
        Some((self.leader.as_deref_mut()?, &mut self.core))
    }

    // Timers.

    /// Returns whether a request can make progress in the next iteration without any further event.
    pub(crate) fn has_work(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.has_work())
            || (self.has_requests_awaiting_leader() && self.core.leader_is_known())
    }

    /// Returns the monotonic time of the next deadline or Raft timer.
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        let leader = self.leader.as_ref().and_then(|leader| leader.next_wake());
        let gc = self.leader.as_ref().and_then(|leader| leader.garbage.next_requested_run(&self.core));
        [leader, gc, self.core.next_wake(), self.next_descriptor_lookup()].into_iter().flatten().min()
    }

    /// Returns when `run_maintenance` next has work. Returns `None` while it would do nothing, because a timer that is
    /// due and changes nothing would fire again immediately.
    pub(crate) fn next_maintenance(&self) -> Option<Duration> {
        self.leader.as_ref()?.next_maintenance(&self.core)
    }

    /// Returns when this replica should look up its descriptor: it may have been removed from the range without being
    /// notified. Returns `None` on the leader and on sleeping followers that know it, unless the range is frozen.
    pub(crate) fn next_descriptor_lookup(&self) -> Option<Duration> {
        if self.core.state.frozen_for().is_some() {
            // The replicas that have missed the merge of their range can be a quorum, and have a leader.
            return Some(self.looked_up_at + ORPHAN_TIMEOUT);
        }
        // A sleeping follower receives no heartbeats, so silence from its leader is normal. The raftstore checks these
        // together, in `Destroyer::look_up_sleeping`.
        if self.is_asleep() && self.group().role().leader.is_some() {
            return None;
        }
        let at = self.group().last_leader_contact()?.max(self.looked_up_at) + ORPHAN_TIMEOUT;
        // Rounding up to a second lets ranges that are due at about the same time share one iteration.
        Some(Duration::from_secs(at.as_secs() + 1))
    }

    /// Restarts the timer of `next_descriptor_lookup`.
    pub(crate) const fn record_descriptor_lookup(&mut self, mono: Duration) {
        self.looked_up_at = mono;
    }

    // Requests.

    /// Attempts a historical read at or below the closed timestamp, which any replica can serve, or a read of stored
    /// changes. `engine` must contain everything that this replica has applied. `streamed` is the timestamp that has
    /// been closed outside the log, or zero.
    pub(crate) fn try_follower_read(
        &mut self,
        ctx: &Ctx<'_>,
        engine: &dyn Reader,
        request: &RangeRequest,
        streamed: Timestamp,
    ) -> FollowerRead {
        let command = &request.command;
        if let Some(changes) = command.as_changes() {
            return match self.core.validate(command) {
                Ok(_) => stored_changes::serve(&mut self.core, ctx, engine, changes, read_class(request)),
                Err(error) => FollowerRead::Evaluated(Err(error.into())),
            };
        }
        follower_read::serve(&mut self.core, ctx, engine, request, streamed)
    }

    /// Closes `at` without a log entry, if this replica leads, its lease covers `at`, and no command is in flight.
    /// Returns the index that a follower must have applied in order to serve reads up to `at`.
    pub(crate) fn close_if_idle(&mut self, ctx: &Ctx<'_>, at: Timestamp) -> Option<LogIndex> {
        let (leader, core) = self.leading()?;
        leader.close_if_idle(core, ctx, at)
    }

    /// Converts the failure of a follower read into the error for the caller. An engine error is damage.
    pub(crate) fn handle_failure(&mut self, failure: EvalError) -> RangeError {
        self.core.handle_failure(failure)
    }

    /// Continues the read of `caller` if the read pool has finished it. `engine` must not block.
    pub(crate) fn on_read_finished(
        &mut self,
        ctx: &Ctx<'_>,
        caller: CallerId,
        engine: &dyn Reader,
        effects: &mut Vec<Effect>,
    ) {
        if let Some((leader, core)) = self.leading() {
            leader.on_read_finished(core, ctx, caller, engine, effects);
        }
    }

    /// Lets the request that holds `latch` be evaluated again if the read pool has prefetched its data.
    pub(crate) fn on_prefetched(&mut self, latch: LatchId) {
        if let Some(leader) = &mut self.leader {
            leader.on_prefetched(latch);
        }
    }

    /// Accepts a request. If it can be answered at once, the reply is pushed to `effects`; otherwise a later call emits
    /// it. With `is_held`, it may wait until `release_held` is called.
    pub(crate) fn request(
        &mut self,
        ctx: &Ctx<'_>,
        caller: CallerId,
        gateway: StoreId,
        request: RangeRequest,
        is_held: bool,
        effects: &mut Vec<Effect>,
    ) {
        // A read of stored changes gets here only if `try_follower_read` could not serve it.
        if matches!(request.command, RangeCommand::Feed(_)) {
            return effects.push(Effect::Reply { caller, result: Err(self.core.redirect_to(self.leader_store())) });
        }
        // A split needs latches and takes the ordinary path. The other admin commands touch no keys.
        if let RangeCommand::Admin(admin) = &request.command
            && !matches!(admin, Admin::Split { .. })
        {
            match self.leading() {
                Some((leader, core)) => leader.run_admin(core, ctx, caller, admin, effects),
                None => effects.push(Effect::Reply { caller, result: Err(self.core.not_leaseholder()) }),
            }
            return;
        }
        if let Some(leader) = &mut self.leader {
            leader.stats.record_request(self.core.span(), gateway, &request.command);
        }
        let mut pending = PendingRequest::new(caller, request, ctx.mono);
        let queued_at_leader = self.leader.as_ref().map_or(0, |leader| leader.queued());
        if self.core.awaits_leader(ctx) && self.core.check_capacity(queued_at_leader).is_ok() {
            self.core.leader_wait.push(pending);
        } else {
            pending.is_held = is_held;
            self.submit(ctx, pending, effects);
        }
    }

    fn submit(&mut self, ctx: &Ctx<'_>, pending: PendingRequest, effects: &mut Vec<Effect>) {
        if let Some((leader, core)) = self.leading() {
            return leader.submit(core, ctx, pending, effects);
        }
        // If the request is invalid or its keys are outside the range, that error is more useful than a redirect to the
        // leader.
        let error = match &pending.request.command {
            RangeCommand::Admin(_) => None,
            command => self.core.validate(command).err(),
        };
        let error = error.unwrap_or_else(|| self.redirect(&pending.request.command));
        effects.push(pending.reject(error));
    }

    /// Returns whether requests are waiting for a leadership change to finish.
    pub(crate) fn has_requests_awaiting_leader(&self) -> bool {
        !self.core.leader_wait.is_empty()
    }

    /// Resumes the requests whose wait is over and fails those whose deadline has passed. Called once per iteration.
    pub(crate) fn poll_requests(&mut self, ctx: &Ctx<'_>, effects: &mut Vec<Effect>) {
        if let Some((leader, core)) = self.leading() {
            leader.update_breaker(core, ctx);
        }
        let keeps_waiting = self.core.awaits_leader(ctx);
        for pending in self.core.leader_wait.take_due(keeps_waiting, ctx.mono) {
            self.submit(ctx, pending, effects);
        }
        self.core.poll_commit_waits(ctx, effects);
        if let Some((leader, core)) = self.leading() {
            leader.poll_requests(core, ctx, effects);
            leader.poll_sequences(core, ctx, effects);
        }
    }

    /// Evaluates the requests that hold their latches, proposes their writes, and starts a ReadIndex round for the
    /// reads that the lease does not cover.
    pub(crate) fn evaluate(&mut self, ctx: &Ctx<'_>, gc: &GcConfig, engine: Readers<'_>, out: &mut IterationOutput) {
        self.core.propose_lease_start(ctx);
        if let Some((leader, core)) = self.leading() {
            leader.evaluate(core, ctx, gc, engine, out);
            leader.start_read_index(core, ctx);
            leader.drive_merge(core, ctx, out);
        }
    }

    /// Records the ReadIndex rounds that a quorum has confirmed, as pairs of round id and commit index.
    pub(crate) fn on_read_index(&mut self, rounds: &[(u64, LogIndex)]) {
        if let Some(leader) = &mut self.leader {
            leader.on_read_index(rounds);
        }
    }

    /// Resubmits the reads of a confirmed ReadIndex round once its index is applied.
    pub(crate) fn resume_confirmed_reads(&mut self, ctx: &Ctx<'_>, effects: &mut Vec<Effect>) {
        if let Some((leader, core)) = self.leading() {
            leader.resume_confirmed_reads(core, ctx, effects);
        }
    }

    /// Handles the outcome of an [`Effect::Push`]. `result` is `None` if the push timed out.
    pub(crate) fn on_push_result(
        &mut self,
        ctx: &Ctx<'_>,
        push_id: u64,
        result: Option<&PushResult>,
        effects: &mut Vec<Effect>,
    ) {
        if let Some((leader, core)) = self.leading() {
            leader.on_push_result(core, ctx, push_id, result, effects);
        }
    }

    /// Rejects every request that has not been proposed, because the store is suspended (docs/design/leases.md, 1.4).
    pub(crate) fn reject_waiting(&mut self, effects: &mut Vec<Effect>) {
        let reason = "its clock or disk is currently not trusted".to_owned();
        let error = RangeError::StoreNotServing { store: self.group().store(), reason };
        let at_leader = self.leader.as_mut().map(|leader| leader.take_unproposed()).unwrap_or_default();
        let waiting = at_leader.into_iter().chain(self.core.leader_wait.take_all());
        effects.extend(waiting.map(|pending| pending.reject(error.clone())));
    }

    /// Stops the Raft group and replies to every remaining request, because the replica is being destroyed.
    pub(crate) fn shut_down(&mut self, ctx: &Ctx<'_>, effects: &mut Vec<Effect>) {
        self.core.group.quarantine(ctx, QuarantineReason::Removed);
        self.role_changed(ctx, self.group().role(), effects);
        self.core.fail_waiting(effects);
    }

    // Watches. `raftstore::feeds` describes how these methods are used.

    /// Starts tracking the range's changes, if that has not been done in this term. Returns a timestamp that is at or
    /// above all versions applied so far, or `None` unless this replica is the leaseholder for all of `span`.
    pub(crate) fn start_tracking_changes(
        &mut self,
        ctx: &Ctx<'_>,
        span: &KeySpan,
        effects: &mut Vec<Effect>,
    ) -> Option<Timestamp> {
        let (leader, core) = self.leading()?;
        let holds_lease = core.group.usable() && core.can_serve_current_reads(ctx);
        if !holds_lease || !core.span().covers(span) || core.health.is_diverged() {
            return None;
        }
        leader.start_tracking_changes(core, effects);
        // A watch from below the GC threshold must attempt to catch up, so that it gets the error.
        Some(core.newest_timestamp())
    }

    /// Returns when a restore or a recovery last replaced the range's data, or zero if none has.
    pub(crate) fn history_start(&self) -> Timestamp {
        self.core.state.replacements().history_start
    }

    pub(crate) fn stop_tracking_changes(&mut self) {
        if let Some(leader) = &mut self.leader {
            leader.changes = None;
        }
    }

    /// Returns the tracker of the range's changes. Returns `None` if the range has split or the lease has become
    /// unusable since `start_tracking_changes`.
    pub(crate) fn change_tracker(&mut self) -> Option<&mut ChangeTracker> {
        let (leader, core) = self.leading()?;
        leader.changes.as_deref_mut().filter(|_| core.group.usable() && !core.health.is_diverged())
    }

    /// Extends the lease and returns its end, if `change_tracker` returns a tracker.
    pub(crate) fn tracked_lease_until(&mut self, ctx: &Ctx<'_>) -> Option<Timestamp> {
        self.change_tracker()?;
        Some(self.core.group.lead_support_until(ctx))
    }

    /// Returns the time until which to expect writes to `span` by transactions whose refresh can fail, or zero.
    pub(crate) fn refreshing_writers_until(&self, span: &KeySpan) -> Timestamp {
        self.leader.as_ref().map_or(Timestamp::ZERO, |leader| leader.refreshing_writers_until(span))
    }

    /// Keeps all writes to `span` that are evaluated from now on above `timestamp`, as a read at that timestamp would.
    pub(crate) fn record_read(&mut self, span: &KeySpan, timestamp: Timestamp) {
        self.core.record_served(timestamp);
        if let Some(leader) = &mut self.leader {
            leader.record_read(span, timestamp);
        }
    }

    // Leadership.

    /// Ends the previous leadership, if any, and begins a new one if `role` is that of a leader.
    pub(crate) fn role_changed(&mut self, ctx: &Ctx<'_>, role: RoleState, effects: &mut Vec<Effect>) {
        if let Some(leader) = self.leader.take() {
            leader.step_down(&self.core, effects);
        }
        if role.role == Role::Leader {
            self.leader = Some(Box::new(Leader::new(&self.core, role.term, ctx.mono)));
            // The new leader cannot serve until its lease is applied.
            self.core.leader_wait.open(ctx.mono);
        }
    }

    /// Transfers leadership to any voter that is ready for it. Does nothing if there is none, or on a follower.
    pub(crate) fn transfer_away(&mut self, ctx: &Ctx<'_>) {
        if let Some((leader, core)) = self.leading() {
            leader.transfer_away(core, ctx);
        }
    }

    /// Transfers leadership to the range's first live successor, if a failover has just elected this replica instead.
    pub(crate) fn transfer_to_successor(&mut self, ctx: &Ctx<'_>) {
        if let Some((leader, core)) = self.leading() {
            leader.transfer_to_successor(core, ctx);
        }
    }

    /// Ends the lease and campaigns in a new term, to reach a follower whose term is ahead (docs/design/leases.md,
    /// 5.4).
    pub(crate) fn end_lease_and_campaign(&mut self, ctx: &Ctx<'_>) {
        if let Some((leader, core)) = self.leading() {
            leader.end_lease_and_campaign(core, ctx);
        }
    }

    /// Proposes leaving the joint configuration, if this replica leads and the range is in one.
    pub(crate) fn leave_joint(&mut self, ctx: &Ctx<'_>) {
        if let Some((leader, core)) = self.leading() {
            leader.leave_joint(core, ctx);
        }
    }

    // Applying entries.

    /// Applies committed entries to the iteration's write batch, stopping after the first split or merge. Returns the
    /// number of entries applied, and that split or merge. Replies are queued behind the batch.
    ///
    /// # Errors
    /// An entry cannot be decoded, is out of order, or contradicts the Raft configuration. Or it commits a merge, and
    /// the caller has not confirmed with `holds_partner` that the store has the data of the right range. The caller
    /// must quarantine the replica.
    pub(crate) fn apply_committed(
        &mut self,
        ctx: &Ctx<'_>,
        entries: &[LogEntry],
        holds_partner: bool,
        out: &mut IterationOutput,
    ) -> Result<(usize, Option<SpanChange>), String> {
        // The writes are staged in a separate batch, so that a corrupt entry leaves no data in the engine without the
        // matching applied index (docs/design/durability.md, "Apply").
        let mut batch = std::mem::take(&mut out.scratch_batch);
        let (mut count, mut change) = (0, None);
        for entry in entries {
            let previous = self.core.state.applied.pos;
            if entry.pos.index != previous.index.next() || entry.pos.term < previous.term {
                return Err(format!("entry {:?} does not follow the applied entry {previous:?}", entry.pos));
            }
            let is_watched = self.leader.as_ref().is_some_and(|leader| leader.changes.is_some());
            let before = (!holds_partner && self.merge_partner().is_some()).then(|| Box::new(self.core.state.clone()));
            let applied = self.core.state.apply(entry, &mut batch, is_watched)?;
            if let Some((right, before)) = applied.absorbed.zip(before) {
                // Even a quarantined replica must not own keys that belong to another one.
                self.core.state = *before;
                return Err(format!("the range has absorbed {right}, but this store has no intact replica of it"));
            }
            count += 1;
            self.checksums.record(&self.core.state.applied);
            self.core.on_applied(ctx, &applied)?;
            if applied.merge_advanced {
                // A range that was just frozen is no orphan yet.
                self.looked_up_at = ctx.mono;
            }
            let AppliedEntry { collected, check, .. } = applied;
            if collected.is_some() {
                let (range, threshold) = (self.core.range(), self.core.state.thresholds.gc);
                out.post_flush.push(PostFlushAction::PublishGc { range, threshold });
            }
            if !applied.cleared.is_empty() {
                self.cancel_gc_page();
            }
            out.replies.extend(applied.cleared.iter().map(|span| Effect::Reclaim { span: span.clone() }));
            if let Some(check) = check {
                // The hash must see the engine exactly as of this entry.
                self.core.state.write_applied(&mut batch);
                out.batch.append(&mut batch);
                let (descriptor, applied) = (Box::new(self.descriptor().clone()), entry.pos.index);
                out.push_engine_read(Effect::Hash { descriptor, replica: self.id(), check, applied });
            }
            if let Some((leader, core)) = self.leading() {
                leader.on_applied(core, ctx, entry.pos, &applied, &mut out.replies);
            }
            change = applied.split.map(SpanChange::Split).or(applied.absorbed.map(SpanChange::Merge));
            if change.is_some() {
                break;
            }
        }
        self.core.state.write_applied(&mut batch);
        out.batch.append(&mut batch);
        out.scratch_batch = batch;
        self.core.group.advance_applied(ctx, self.core.state.applied.pos);
        Ok((count, change))
    }

    /// Replaces the applied state with that of an ingested snapshot.
    pub(crate) fn restore(&mut self, state: RangeState) {
        self.checksums.take();
        self.cancel_gc_page();
        self.core.restore(state);
    }

    // Health.

    /// Records a follower's applied index and damage, and compares its checksum with the leader's. Returns `true` the
    /// first time that the follower is found to differ. The caller has checked that the response is for this term.
    pub(crate) fn on_follower_applied(&mut self, response: &RaftHeartbeatResponse) -> bool {
        if let Some(leader) = &mut self.leader {
            leader.record_follower_applied(response.from, response.applied);
        }
        self.core.health.set_peer_damaged(response.from, response.damaged, &self.core.state.descriptor);
        self.checksums.differs(&self.core.state.applied, response) && self.checksums.mark_diverged(response.from)
    }

    /// Returns the followers whose apply checksum has differed from this replica's.
    pub(crate) fn diverged_followers(&self) -> Vec<ReplicaId> {
        self.checksums.diverged()
    }

    /// Returns whether this leader's follower `replica` is close to the end of the log.
    pub(crate) fn has_caught_up(&self, replica: ReplicaId) -> bool {
        self.core.has_caught_up(replica)
    }

    /// Returns whether a read of this replica's data has failed. The replica still votes and applies entries, which
    /// needs no reads.
    pub(crate) fn is_damaged(&self) -> bool {
        self.core.health.is_damaged()
    }

    /// Records that a check could not read the replica. That is reported even if the damage is known.
    pub(crate) fn mark_damaged(&mut self, cause: String) {
        self.core.health.mark_damaged(cause);
        self.core.health.report_damage_again();
    }

    pub(crate) fn forget_damage(&mut self) {
        self.core.health.forget_damage();
    }

    /// Returns the cause of the replica's damage, once.
    pub(crate) fn take_new_damage(&mut self) -> Option<String> {
        self.core.health.take_new_damage()
    }

    /// Returns the damaged follower that this leader wants replaced next.
    pub(crate) fn damaged_follower(&self) -> Option<ReplicaId> {
        self.core.health.peer_to_replace()
    }

    /// Returns whether this replica has a damaged peer to repair. A leader then stays awake, and follows liveness.
    pub(crate) fn can_repair_peer(&self) -> bool {
        self.core.health.can_repair_peer(self.descriptor())
    }

    /// Lets a damaged leader transfer leadership to an intact replica, and an intact one choose whom to replace.
    pub(crate) fn handle_damage(&mut self, ctx: &Ctx<'_>) {
        let Some((leader, core)) = self.leading() else { return };
        let own = core.group.store();
        let is_live = |store: StoreId| store == own || ctx.support.supports(store);
        core.health.choose_peer_to_replace(&core.state.descriptor, is_live);
        if core.health.is_damaged() {
            leader.transfer_to_intact(core, ctx);
        }
    }

    /// Records that a consistency check found this replica to differ from the majority.
    pub(crate) fn mark_inconsistent(&mut self, reason: String, mono: Duration) {
        self.core.health.mark_inconsistent(reason, mono);
    }

    /// Records whether the range's replicas differ with no majority. A diverged range serves nothing.
    pub(crate) const fn set_diverged(&mut self, diverged: bool) {
        self.core.health.set_diverged(diverged);
    }

    pub(crate) const fn is_diverged(&self) -> bool {
        self.core.health.is_diverged()
    }

    /// Quarantines the replica if it is marked inconsistent. A leader first gets some time to transfer leadership.
    pub(crate) fn quarantine_if_inconsistent(&mut self, ctx: &Ctx<'_>) {
        if self.group().role().role == Role::Leader && self.core.health.in_transfer_grace(ctx.mono) {
            self.transfer_away(ctx);
        } else if let Some(reason) = self.core.health.take_inconsistency() {
            self.core.group.quarantine(ctx, QuarantineReason::Damaged(reason));
        }
    }

    /// Returns the reason for the group's quarantine, once. Any call into raft-rs can cause a quarantine, and the group
    /// reports no role change for it.
    pub(crate) fn take_new_quarantine(&mut self) -> Option<String> {
        let reason = self.core.group.quarantine_reason()?;
        self.core.health.report_quarantine().then(|| reason.to_string())
    }

    // Statistics.

    pub(crate) fn size(&self) -> &SizeEstimate {
        &self.core.size
    }

    pub(crate) fn size_mut(&mut self) -> &mut SizeEstimate {
        &mut self.core.size
    }

    /// Returns the leader's statistics together with the size estimate, or `None` on a follower.
    pub(crate) fn stats_mut(&mut self) -> Option<(&mut LeaderStats, &SizeEstimate)> {
        Some((&mut self.leader.as_mut()?.stats, &*self.core.size))
    }

    /// Returns the range's report for the placement driver, or `None` unless this replica has a usable lease.
    pub(crate) fn report(&self, limits: SplitLimits) -> Option<RangeReport> {
        let stats = &self.leader.as_ref().filter(|_| self.group().usable())?.stats;
        let followers = self.descriptor().replicas.iter().filter(|replica| replica.replica != self.id());
        let lagging = followers.filter(|follower| !self.has_caught_up(follower.replica));
        Some(RangeReport {
            descriptor: self.descriptor().clone(),
            term: self.group().term(),
            size_bytes: self.size().bytes(),
            load: stats.load(),
            gateways: stats.gateways(),
            successors: self.successors().to_vec(),
            read_lease_holders: self.core.state.read_lease_holders.to_vec(),
            lagging: lagging.map(|follower| follower.store).collect(),
            split: stats.advice(self.size(), limits).cloned(),
            is_diverged: self.core.health.is_diverged(),
            is_offline: self.core.state.offline_job().is_some(),
        })
    }

    // Background work of the leader.

    /// Runs the leader's periodic work that is due: dedup record expiry, abandoned lock cleanup and MVCC garbage
    /// collection.
    pub(crate) fn run_maintenance(&mut self, ctx: &Ctx<'_>, gc: &GcRules<'_>, effects: &mut Vec<Effect>) {
        if let Some((leader, core)) = self.leading() {
            leader.run_maintenance(core, ctx, gc, effects);
        }
    }

    /// Returns whether this replica leads, and its MVCC garbage of any age may justify raising the GC threshold.
    pub(crate) fn has_enough_garbage(&self, gc: &GcRules<'_>) -> bool {
        let size = self.size().bytes().unwrap_or(0);
        self.leader.is_some() && gc.justifies_raise(self.core.state.gc.estimate(), Timestamp::MAX, Some(size))
    }

    /// Returns whether this leader should raise its GC threshold now, unless locks prevent that.
    pub(crate) fn is_gc_due(&self, ctx: &Ctx<'_>, gc: &GcRules<'_>) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.garbage.is_due(&self.core, ctx, gc))
    }

    /// Returns whether this leader has found garbage that it must be awake to report.
    pub(crate) fn has_unreported_garbage(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.garbage.has_unreported())
    }

    /// Returns whether this store, or a live store with a replica of the range, has a nearly full disk. Followers count
    /// because they regain space only when their leader raises the GC threshold.
    pub(crate) fn has_full_disk(&self, ctx: &Ctx<'_>, local_disk_full: bool) -> bool {
        let is_full = |store: StoreId| ctx.support.full_disks().contains_key(&store) && ctx.support.supports(store);
        local_disk_full || self.descriptor().replicas.iter().any(|replica| is_full(replica.store))
    }

    /// Returns the transactions that wait for locks at this leader, in the order of their arrival.
    pub(crate) fn lock_waits(&self, mono: Duration) -> Vec<LockWait> {
        self.leader.as_ref().map(|leader| leader.lock_waits(mono)).unwrap_or_default()
    }

    /// Returns the locks that the leader found in its last complete scan of the range.
    pub(crate) fn lock_stats(&self) -> LockStats {
        self.leader.as_ref().map(|leader| leader.lock_stats(&self.core)).unwrap_or_default()
    }

    /// Returns for how long the closed timestamp of this awake leader has not advanced.
    pub(crate) fn closed_timestamp_stall(&self, mono: Duration) -> Duration {
        self.leader.as_ref().map(|leader| leader.closed_timestamp_stall(mono)).unwrap_or_default()
    }

    // Sleep (CockroachDB: quiescence, TiKV: hibernation). The `sleep` module describes the protocol.

    pub(crate) const fn is_asleep(&self) -> bool {
        self.core.sleep.is_asleep()
    }

    /// Returns the log index at which this leader offers to sleep, or 0 if it makes no offer.
    pub(crate) fn sleep_offer(&self) -> LogIndex {
        self.leader.as_ref().map_or(LogIndex(0), |leader| leader.sleep_offer())
    }

    /// Decides whether the leader's next heartbeats offer sleep, which requires `idle_after` without activity. Called
    /// once per iteration, before the group ticks.
    pub(crate) fn update_sleep_offer(&mut self, ctx: &Ctx<'_>, idle_after: Duration, sending_snapshot: bool) {
        if let Some((leader, core)) = self.leading() {
            leader.update_sleep_offer(core, ctx, idle_after, sending_snapshot);
        }
    }

    /// Records a follower's response that it fell asleep.
    pub(crate) fn on_follower_asleep(&mut self, response: &RaftHeartbeatResponse) {
        if let Some(leader) = &mut self.leader {
            leader.on_follower_asleep(response);
        }
    }

    /// Returns whether this replica leads, is still idle, and every live follower has accepted its offer to sleep.
    pub(crate) fn leader_can_sleep(&self, ctx: &Ctx<'_>) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.can_sleep(&self.core, ctx))
    }

    /// Records the sleep offer and the log truncation point in a heartbeat, if it came from the current leader.
    pub(crate) fn on_heartbeat(&mut self, heartbeat: &RaftHeartbeat) {
        if sleep::is_from_leader(&self.core.group, heartbeat) {
            self.core.sleep.set_leader_offer(heartbeat.sleep_at);
            self.core.retention.keep_from = heartbeat.keep_from;
        } else {
            self.core.sleep.set_leader_offer(LogIndex(0));
        }
    }

    /// Returns whether a heartbeat only repeats the offer that this sleeping follower has accepted.
    pub(crate) fn sleeps_through(&self, ctx: &Ctx<'_>, heartbeat: &RaftHeartbeat) -> bool {
        self.core.sleep.is_repeated_offer(&self.core.group, ctx, heartbeat)
    }

    /// Returns whether this follower can accept its leader's offer to sleep.
    pub(crate) fn follower_can_sleep(&self, ctx: &Ctx<'_>) -> bool {
        self.core.sleep.can_accept_offer(&self.core.group, ctx)
            && !self.core.has_commit_waits()
            && self.leader.as_ref().is_none_or(|leader| !leader.has_unproposed())
    }

    /// Puts the replica to sleep and releases the memory that an idle replica does not need.
    pub(crate) fn fall_asleep(&mut self) {
        self.core.fall_asleep();
        self.held.iter_mut().for_each(|held| held.shrink(self.core.state.applied.pos.index));
        if let Some(leader) = &mut self.leader {
            leader.shrink();
        }
        // Followers that were found to differ must still be reported.
        if self.checksums.diverged().is_empty() {
            self.checksums.take();
        } else {
            self.checksums.shrink();
        }
    }

    /// Returns the replicas on whose support this sleeping leader depends, ordered by store.
    pub(crate) fn supporters(&self, ctx: &Ctx<'_>) -> Vec<Supporter> {
        sleep::supporters(&self.core.group, self.descriptor(), ctx)
    }

    /// Wakes the replica. With `briefly`, only a heartbeat is due, and the leader offers sleep again without waiting
    /// for `idle_after` to pass.
    pub(crate) fn wake(&mut self, ctx: &Ctx<'_>, idle_after: Duration, briefly: bool) {
        if let Some((leader, core)) = self.leading() {
            let idle_since = if briefly { ctx.mono.saturating_sub(idle_after) } else { ctx.mono };
            leader.wake(core, ctx, idle_since);
        }
        self.core.wake(ctx);
    }
}
