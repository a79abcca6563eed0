//! The part of a replica that exists in every Raft role and outlives leadership.

use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::engine::{EngineError, Reader};
use flotilla_storage::locks;
use flotilla_storage::mvcc::ReadWindow;
use flotilla_storage::os::open_files;
use flotilla_types::{
    CLOSED_TIMESTAMP_LAG, Command as RangeCommand, KeySpan, RangeDescriptor, RangeError, RangeId, RangeReply,
    ReplicaId, ReplyWaits, RequestId, StoreId, Timestamp,
};

use super::apply::{AppliedEntry, RangeState};
use super::clock_queue::ClockQueue;
use super::health::Health;
use super::leader_wait::LeaderWaitQueue;
use super::merge::FlushBarrier;
use super::request::{LeadershipProof, MAX_QUEUED_REQUESTS, PendingRequest, overloaded};
use super::sleep::SleepState;
use super::truncation::LogRetention;
use crate::codec::command::Command;
use crate::codec::entry::{EntryCommand, EntryCommands, Payload};
use crate::eval::EvalError;
use crate::event::{CallerId, Effect};
use crate::raft::{Ctx, Group, QuarantineReason, Role};
use crate::stats::size::{LockSize, SizeEstimate};
use crate::util::lazy_box::LazyBox;

/// The request id of commands that no client will retry, and that therefore need no deduplication.
pub(super) const NO_REQUEST_ID: RequestId = RequestId([0; 16]);

/// Maximum bytes of log that a replica may be missing when it becomes a voter or the leader.
const MAX_LAG_BYTES: u64 = 32 << 20;

/// Minimum time between two checks whether a range's last replicated lock is gone.
const LOCK_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Remembers that a range has no replicated locks, so that requests can skip the lock lookup. Most ranges have none.
#[derive(Debug, Default)]
struct LockProbe {
    /// The last check found no lock, and no entry has written one since.
    known_empty: bool,
    next_probe: Duration,
}

/// The Raft group and applied state of a replica, with the checks that every request path shares.
pub(super) struct ReplicaCore {
    pub(super) group: Group,
    pub(super) state: RangeState,
    pub(super) retention: LogRetention,
    pub(super) health: Health,
    pub(super) size: LazyBox<SizeEstimate>,
    pub(super) sleep: SleepState,
    pub(super) leader_wait: LeaderWaitQueue,
    pub(super) flush_barrier: FlushBarrier,
    /// Replies that are held until the clock reaches their timestamp (commit wait). They stay valid when leadership is
    /// lost.
    commit_waits: ClockQueue<(CallerId, RangeReply)>,
    /// The highest timestamp at which a read was served. Later leases start above it (docs/design/leases.md, 3.8).
    max_served: Timestamp,
    locks: LockProbe,
    /// The right-hand side of the latest split, returned as a hint to callers with a stale descriptor.
    split_off: Option<Box<RangeDescriptor>>,
}

impl ReplicaCore {
    pub(super) fn new(group: Group, state: RangeState) -> Self {
        Self {
            group,
            state,
            retention: LogRetention::default(),
            health: Health::default(),
            size: LazyBox::default(),
            sleep: SleepState::default(),
            leader_wait: LeaderWaitQueue::default(),
            flush_barrier: FlushBarrier::default(),
            commit_waits: ClockQueue::default(),
            max_served: Timestamp::ZERO,
            locks: LockProbe::default(),
            split_off: None,
        }
    }

    pub(super) const fn range(&self) -> RangeId {
        self.state.descriptor.range
    }

    pub(super) const fn span(&self) -> &KeySpan {
        &self.state.descriptor.span
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        let raft = self.group.next_wake().filter(|_| !self.sleep.is_asleep());
        [raft, self.leader_wait.next_wake(), self.commit_waits.next_wake()].into_iter().flatten().min()
    }

    /// Returns the store of the Raft leader, if this replica knows it.
    pub(super) fn leader_store(&self) -> Option<StoreId> {
        // A replica that has slept since the store started has received no heartbeat, but its persisted lead support
        // names the leader.
        let supported =
            || self.group.lead_support().filter(|_| self.sleep.is_asleep()).map(|given| given.leader_replica);
        let leader = self.group.role().leader.or_else(supported)?;
        self.state.descriptor.replica(leader).map(|replica| replica.store)
    }

    /// Returns whether this replica can either serve a request or redirect it. A quarantined replica will never learn
    /// of a leader, so waiting for one is pointless there too.
    pub(super) fn leader_is_known(&self) -> bool {
        let role = self.group.role();
        self.group.quarantine_reason().is_some()
            || self.group.usable()
            || (role.role != Role::Leader && role.leader.is_some() && !self.leader_wait.expects_failover)
    }

    /// Returns whether requests should wait for a leadership change to finish. Opens `leader_wait` if this replica
    /// expects to replace a failed leader.
    pub(super) fn awaits_leader(&mut self, ctx: &Ctx<'_>) -> bool {
        let expires_in = self.group.succeeds_leader_in(ctx).filter(|_| self.group.quarantine_reason().is_none());
        match expires_in {
            // A store whose disk is stalled cannot withdraw its support, and must not hold requests for long.
            Some(left) if !left.is_zero() => self.leader_wait.open_for_expiry(ctx.mono + left),
            None if self.group.is_taking_over(ctx) => self.leader_wait.open(ctx.mono),
            _ => {}
        }
        self.leader_wait.expects_failover = expires_in.is_some();
        self.leader_wait.is_open(ctx.mono) && !self.leader_is_known()
    }

    /// Returns whether the follower `replica` is close to the end of the log, both in entries and in bytes. A few
    /// entries can be large.
    pub(super) fn has_caught_up(&self, replica: ReplicaId) -> bool {
        let group = &self.group;
        let lag_bytes = |matched| self.retention.bytes_above(matched, group.truncated().index, group.last().index);
        group.is_nearly_caught_up(replica)
            && group.peers().any(|peer| peer.replica == replica && lag_bytes(peer.matched) <= MAX_LAG_BYTES)
    }

    pub(super) fn not_leaseholder(&self) -> RangeError {
        self.redirect_to(None)
    }

    /// Returns a `NotLeaseholder` error that names `transferee` if there is one, and the Raft leader otherwise.
    /// Returns `DataLoss` if the range's only voter is quarantined, because there will never be a leader.
    pub(super) fn redirect_to(&self, transferee: Option<StoreId>) -> RangeError {
        if let Some(reason) = self.group.quarantine_reason().filter(|it| !matches!(it, QuarantineReason::Removed))
            && self.state.descriptor.is_quorum(|voter| voter.replica == self.group.me())
        {
            return RangeError::DataLoss { range: self.range(), store: self.group.store(), cause: reason.to_string() };
        }
        let leader = transferee.or_else(|| self.leader_store());
        RangeError::NotLeaseholder { range: self.range(), leader, term: self.group.term() }
    }

    /// Returns the error for a `span` that is not entirely within the range, with the descriptors that this replica
    /// knows.
    pub(super) fn range_mismatch(&self, span: KeySpan) -> RangeError {
        let split_off = self.split_off.as_deref().filter(|right| right.span.overlaps(&span)).cloned();
        let known = split_off.into_iter().chain([self.state.descriptor.clone()]).collect();
        RangeError::RangeMismatch { range: self.range(), span, known }
    }

    /// Checks that the keys of a read or write lie within this range, and that no consistency check has marked the
    /// range as diverged. Returns the keys' span.
    pub(super) fn validate(&self, command: &RangeCommand) -> Result<KeySpan, RangeError> {
        let Some(span) = command.span() else {
            return Err(RangeError::Invalid { message: "the request contains no keys".to_owned() });
        };
        if span.start >= span.end {
            return Err(RangeError::Invalid {
                message: format!("{span} is empty: its end must be greater than its start"),
            });
        }
        if !self.span().covers(&span) {
            return Err(self.range_mismatch(span));
        }
        if self.health.is_diverged() {
            return Err(RangeError::Diverged { range: self.range() });
        }
        Ok(span)
    }

    /// Rejects a new request if the range has reached `MAX_QUEUED_REQUESTS`. The limit covers the leader's queues,
    /// whose length is `queued_at_leader`, the commit waits, and the requests that wait for a leader.
    pub(super) fn check_capacity(&self, queued_at_leader: usize) -> Result<(), RangeError> {
        if queued_at_leader + self.commit_waits.len() + self.leader_wait.len() >= MAX_QUEUED_REQUESTS {
            return Err(overloaded("the range's latch queue"));
        }
        Ok(())
    }

    /// Converts an evaluation failure into the error for the caller. An engine error marks the replica as damaged.
    pub(super) fn handle_failure(&mut self, failure: EvalError) -> RangeError {
        match failure {
            EvalError::Rejected(error) => error,
            EvalError::TooOld(floor) => RangeError::TooOld { range: self.range(), floor },
            EvalError::WouldBlock => unreachable!("{} did not pass a read to the read pool", self.range()),
            EvalError::Engine(cause) if open_files::is_exhausted(&cause) => overloaded("the node's open files"),
            EvalError::Engine(cause) => {
                self.health.mark_damaged(cause.clone());
                let (range, store) = (self.range(), self.group.store());
                if !self.group.usable() {
                    self.not_leaseholder()
                } else if self.has_intact_peer() {
                    let reason = format!("no intact replica has taken over from the damaged one on {store}: {cause}");
                    RangeError::RangeUnavailable { range, reason }
                } else {
                    RangeError::DataLoss { range, store, cause }
                }
            }
        }
    }

    /// Returns whether the range has another voter that has not reported damage.
    fn has_intact_peer(&self) -> bool {
        self.health.intact_voters(&self.state.descriptor, self.group.me()).next().is_some()
    }

    /// Returns the timestamp and uncertainty limit of a read at the current time.
    pub(super) fn current_window(&self, ctx: &Ctx<'_>) -> ReadWindow {
        let at = ctx.now.max(self.state.lease.start);
        ReadWindow { at, limit: at.plus(self.group.max_offset()) }
    }

    /// Returns a timestamp that is at or above all applied versions, and at which the range can be read.
    pub(super) fn newest_timestamp(&self) -> Timestamp {
        self.state.applied.newest_version.max(self.state.thresholds.gc.next())
    }

    /// Returns whether the lease, or a ReadIndex round of this term, allows serving a read (docs/design/leases.md,
    /// 6.1).
    ///
    /// The lease must cover the uncertainty limit and not only the read timestamp: a successor whose clock is ahead may
    /// already have acknowledged a write at a timestamp that the local clock has not reached.
    pub(super) fn can_serve(&mut self, ctx: &Ctx<'_>, window: ReadWindow, proof: Option<LeadershipProof>) -> bool {
        let term = self.group.term();
        self.group.lease_covers(ctx, window.limit)
            || proof.is_some_and(|proof| proof.term == term && window.at < proof.before)
    }

    pub(super) fn can_serve_current_reads(&mut self, ctx: &Ctx<'_>) -> bool {
        self.can_serve(ctx, self.current_window(ctx), None)
    }

    pub(super) const fn max_served(&self) -> Timestamp {
        self.max_served
    }

    /// Records that a read was served at `at`, so that no later lease allows a write at or below it.
    pub(super) fn record_served(&mut self, at: Timestamp) {
        self.max_served = self.max_served.max(at);
    }

    /// Returns whether the range may contain a replicated lock. `false` is certain; `true` may be a few seconds stale.
    pub(super) fn may_have_locks(&mut self, ctx: &Ctx<'_>, engine: &dyn Reader) -> Result<bool, EngineError> {
        if !self.locks.known_empty && ctx.mono >= self.locks.next_probe {
            self.locks.next_probe = ctx.mono + LOCK_PROBE_INTERVAL;
            match locks::any(engine, self.span()) {
                Ok(false) => self.mark_no_replicated_locks(),
                // Assume that there are locks, until the leader's scan for abandoned locks finds none.
                Ok(true) | Err(EngineError::WouldBlock) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(!self.locks.known_empty)
    }

    /// Returns whether the range is known to contain no replicated lock, without reading the engine.
    pub(super) const fn has_no_replicated_locks(&self) -> bool {
        self.locks.known_empty
    }

    /// Records that a scan of the whole range found no replicated lock.
    pub(super) fn mark_no_replicated_locks(&mut self) {
        self.locks.known_empty = true;
        if self.size.has_locks() {
            self.size.on_locks_changed(LockSize::default(), u64::MAX);
        }
    }

    /// Sends a successful reply once the clock has reached its timestamp (docs/design/leases.md, 6.4). If it were sent
    /// earlier, a later read on another node could be assigned a lower timestamp and miss the write.
    pub(super) fn reply(
        &mut self,
        ctx: &Ctx<'_>,
        caller: CallerId,
        mut reply: RangeReply,
        deadline: Duration,
        effects: &mut Vec<Effect>,
    ) {
        if reply.timestamp <= ctx.now {
            return effects.push(Effect::Reply { caller, result: Ok(reply) });
        }
        effects.push(Effect::Count("flotilla_commit_waits_total", 1));
        let wait = ReplyWaits::micros(reply.timestamp.since(ctx.now));
        reply.waits.consensus_micros = reply.waits.consensus_micros.saturating_add(wait);
        self.commit_waits.push(ctx, reply.timestamp, deadline, (caller, reply));
    }

    /// Calls [`Self::reply`] for a request that has not been proposed.
    pub(super) fn reply_to(
        &mut self,
        ctx: &Ctx<'_>,
        to: &PendingRequest,
        reply: RangeReply,
        effects: &mut Vec<Effect>,
    ) {
        self.reply(ctx, to.caller, to.with_waits(reply), to.deadline, effects);
    }

    pub(super) fn has_commit_waits(&self) -> bool {
        !self.commit_waits.is_empty()
    }

    /// Sends the held replies whose timestamp the clock has reached, and fails those whose deadline has passed.
    pub(super) fn poll_commit_waits(&mut self, ctx: &Ctx<'_>, effects: &mut Vec<Effect>) {
        let due = self.commit_waits.take_due(ctx);
        effects.extend(due.reached.into_iter().map(|(caller, reply)| Effect::Reply { caller, result: Ok(reply) }));
        effects.extend(due.expired.into_iter().map(abandon_commit_wait));
    }

    /// Fails the requests that wait for a leader and the replies that wait for the clock.
    pub(super) fn fail_waiting(&mut self, effects: &mut Vec<Effect>) {
        let error = self.not_leaseholder();
        effects.extend(self.leader_wait.take_all().into_iter().map(|pending| pending.reject(error.clone())));
        effects.extend(self.commit_waits.take_all().into_iter().map(abandon_commit_wait));
    }

    /// Encodes the data of a Raft entry for the current term.
    pub(super) fn encode_entry(&self, commands: EntryCommands) -> Bytes {
        Payload { term: self.group.term(), commands }.encode(self.range())
    }

    /// Encodes the data of a Raft entry that holds one internal command.
    pub(super) fn encode_command(&self, command: &Command) -> Bytes {
        self.encode_entry([internal(command)].into())
    }

    /// Returns the command that gives this replica the lease.
    pub(super) fn lease_start(&self, ctx: &Ctx<'_>) -> Command {
        let start = ctx.now.max(self.max_served.next());
        Command::LeaseStart { replica: self.group.me(), store: self.group.store(), start }
    }

    /// Proposes the `LeaseStart` of a newly elected leader. It must be the first command of the term.
    pub(super) fn propose_lease_start(&mut self, ctx: &Ctx<'_>) {
        if !self.group.needs_lease_start() {
            return;
        }
        let close = Command::Close { at: ctx.now.minus(CLOSED_TIMESTAMP_LAG) };
        let data = self.encode_entry([internal(&self.lease_start(ctx)), internal(&close)].into());
        if let Err(error) = self.group.propose_lease_start(ctx, data) {
            tracing::debug!(range = %self.range(), %error, "could not propose LeaseStart; will retry");
        }
    }

    /// Updates the Raft group and the in-memory state for an entry that was just applied.
    ///
    /// # Errors
    /// The configuration in raft-rs disagrees with the applied descriptor.
    pub(super) fn on_applied(&mut self, ctx: &Ctx<'_>, applied: &AppliedEntry) -> Result<(), String> {
        if applied.lease_changed {
            self.group.note_applied_lease(ctx, &self.state.lease);
        }
        if applied.conf_change.is_some() || applied.successors_changed {
            self.group.set_descriptor(&self.state.descriptor, &self.state.successors);
        }
        if let Some(change) = &applied.conf_change {
            self.group.apply_conf_change(ctx, change)?;
            if !self.group.conf_matches(&self.state.descriptor) {
                return Err("the Raft configuration does not match the applied descriptor".to_owned());
            }
        }
        if applied.txns.wrote_lock {
            self.locks.known_empty = false;
        }
        if applied.version_bytes > 0 {
            self.size.on_written(applied.version_bytes);
        }
        if applied.txns.wrote_lock || self.size.has_locks() {
            self.size.on_locks_changed(applied.locks, applied.txns.released.len() as u64);
        }
        if let Some(garbage) = applied.collected {
            self.size.on_collected(garbage);
        }
        if !applied.cleared.is_empty() {
            self.size.on_cleared();
            self.health.forget_damage();
        }
        if applied.merge_advanced {
            self.flush_barrier = FlushBarrier::default();
        }
        if applied.absorbed.is_some() {
            // With the old probe, requests would ignore the intents of the right half.
            self.locks = LockProbe::default();
            self.size.on_resized();
            self.split_off = None;
        }
        if let Some(child) = &applied.split {
            self.size.on_resized();
            self.health.forget_damage();
            self.split_off = Some(Box::new(child.state.descriptor.clone()));
            self.group.set_eager_commit_broadcast(false);
        }
        Ok(())
    }

    /// Replaces the applied state with that of an ingested snapshot.
    pub(super) fn restore(&mut self, state: RangeState) {
        self.locks = LockProbe::default();
        self.size = LazyBox::default();
        self.health.forget_damage();
        self.flush_barrier = FlushBarrier::default();
        self.retention.reset(state.applied.pos.index);
        self.state = state;
    }

    pub(super) fn fall_asleep(&mut self) {
        assert!(
            self.commit_waits.is_empty(),
            "{} fell asleep with {} held replies",
            self.range(),
            self.commit_waits.len()
        );
        self.sleep.fall_asleep();
        self.group.shrink();
        // An emptied map keeps its last node allocated.
        self.commit_waits = ClockQueue::default();
        self.split_off = None;
    }

    pub(super) fn wake(&mut self, ctx: &Ctx<'_>) {
        self.sleep = SleepState::default();
        self.group.wake(ctx);
        if let Some(support) = self.group.lead_support().filter(|_| !self.group.lead_support_is_active(ctx)) {
            // This store withdrew its support for the leader's store while the replica slept. Awake followers scheduled
            // an election then; this one does so now.
            self.group.support_withdrawn(ctx, support.leader_store, support.epoch);
        }
    }
}

/// Encodes a command that has no client request behind it.
pub(super) fn internal(command: &Command) -> EntryCommand {
    EntryCommand { request: NO_REQUEST_ID, body: command.encode() }
}

/// Fails a held reply as ambiguous. The request took effect, so the caller must not conclude that it failed.
fn abandon_commit_wait((caller, reply): (CallerId, RangeReply)) -> Effect {
    let reason =
        format!("the request took effect at {}, but this store's clock did not reach that time", reply.timestamp);
    Effect::Reply { caller, result: Err(RangeError::Ambiguous { reason }) }
}
