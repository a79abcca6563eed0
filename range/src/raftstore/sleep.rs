//! Puts idle ranges to sleep (CockroachDB: quiescence, TiKV: hibernation) and wakes them. See docs/design/leases.md,
//! section 7.
//!
//! A sleeping range is not ticked and sends no heartbeats. Its lease stays valid through store liveness, in which
//! stores give each other time-bounded *support*. `replica::sleep` decides whether one replica may sleep. This module
//! performs the transitions, and keeps sleeping ranges in [`Sleepers`] so that a change in support wakes only those
//! that it affects.

use std::time::Duration;

use flotilla_types::{Command, RangeId, RangeRequest, StoreId, Timestamp};

use super::scheduler::Scheduler;
use super::sleepers::Sleepers;
use super::table::ReplicaTable;
use crate::raft::{Ctx, Outbox, Role};
use crate::replica::Replica;
use crate::util::hash::RangeSet;

/// A leader offers sleep after this many heartbeat intervals without activity.
const IDLE_INTERVALS: u32 = 10;

/// Tracks which of a store's replicas are awake and which are asleep.
#[derive(Debug)]
pub(super) struct SleepTracker {
    idle_after: Duration,
    awake: RangeSet,
    /// The ranges that have fallen asleep or left the shard since the last `take_active`.
    recently_awake: RangeSet,
    sleepers: Sleepers,
    /// Whether support changed since the sleeping ranges were last checked against it.
    support_changed: bool,
    /// Whether `start_once` has run.
    started: bool,
}

impl SleepTracker {
    pub(super) fn new(store: StoreId, heartbeat_interval: Duration) -> Self {
        Self {
            idle_after: heartbeat_interval * IDLE_INTERVALS,
            awake: RangeSet::default(),
            recently_awake: RangeSet::default(),
            sleepers: Sleepers::new(store),
            support_changed: false,
            started: false,
        }
    }

    /// Puts all replicas to sleep on the first call, and does nothing on later calls. Replicas without active lead
    /// support are then woken gradually, so that a restart causes no election storm (docs/design/leases.md, 7.5).
    pub(super) fn start_once(&mut self, ctx: &Ctx<'_>, replicas: &mut ReplicaTable) {
        if std::mem::replace(&mut self.started, true) {
            return;
        }
        for replica in replicas.iter_mut() {
            replica.fall_asleep();
            match replica.group().lead_support().filter(|_| replica.group().lead_support_is_active(ctx)) {
                Some(support) => self.add_follower(replica, support.leader_store),
                None => self.sleepers.add_at_startup(replica.descriptor().range, replica.is_user_range()),
            }
        }
    }

    fn add_follower(&mut self, replica: &Replica, leader: StoreId) {
        self.sleepers.add_follower(replica.descriptor().range, leader, replica.voter_stores(), replica.is_user_range());
    }

    /// Wakes a replica if it is asleep. A leader then stays awake for at least the idle period.
    pub(super) fn wake(&mut self, ctx: &Ctx<'_>, replica: &mut Replica, scheduler: &mut Scheduler) {
        let briefly = false;
        self.wake_with(ctx, replica, briefly, scheduler);
    }

    /// Wakes a replica if it is asleep. With `briefly`, a leader offers sleep again in its next heartbeat.
    fn wake_with(&mut self, ctx: &Ctx<'_>, replica: &mut Replica, briefly: bool, scheduler: &mut Scheduler) {
        let range = replica.descriptor().range;
        if self.sleepers.remove(range) {
            replica.wake(ctx, self.idle_after, briefly);
            self.awake.insert(range);
            scheduler.enqueue(range);
        }
    }

    /// Wakes a sleeping replica if it cannot handle `request` while asleep. A sleeping leader can serve reads that its
    /// lease covers, and a sleeping follower can redirect the caller if it knows the leader.
    pub(super) fn wake_for_request(
        &mut self,
        ctx: &Ctx<'_>,
        replica: &mut Replica,
        request: &RangeRequest,
        scheduler: &mut Scheduler,
    ) {
        if !replica.is_asleep() {
            return;
        }
        let must_wake = if replica.group().role().role == Role::Leader {
            !matches!(request.command, Command::Read { .. } | Command::Feed(_)) || !replica.can_serve_current_reads(ctx)
        } else {
            self.sleepers.is_leaderless(request.range) || replica.group().succeeds_leader_in(ctx).is_some()
        };
        if must_wake {
            self.wake(ctx, replica, scheduler);
        }
    }

    /// Queues the ranges that a change in support affects, and wakes as many queued ranges as the rate limits allow.
    pub(super) fn wake_queued(&mut self, ctx: &Ctx<'_>, replicas: &mut ReplicaTable, scheduler: &mut Scheduler) {
        if std::mem::take(&mut self.support_changed) {
            self.sleepers.queue_affected(ctx.now, ctx.support);
        }
        while let Some(range) = self.sleepers.next_due(ctx.mono) {
            if let Some(replica) = replicas.get_mut(range) {
                // A leader that still has its quorum only needs to send one heartbeat.
                let briefly = true;
                self.wake_with(ctx, replica, briefly, scheduler);
            }
        }
    }

    /// Queues all sleeping leaders to be woken, so that they can transfer leadership.
    pub(super) fn wake_leaders(&mut self) {
        self.sleepers.wake_leaders();
    }

    /// Queues sleeping leaders to be woken at a low rate.
    pub(super) fn wake_slowly(&mut self, leaders: Vec<RangeId>) {
        leaders.into_iter().for_each(|range| self.sleepers.wake_slowly(range));
    }

    pub(super) fn support_withdrawn(&mut self, peer: StoreId, epoch: u64) {
        self.sleepers.support_withdrawn(peer, epoch);
        self.support_changed = true;
    }

    pub(super) fn support_changed(&mut self) {
        self.support_changed = true;
    }

    /// Ticks a replica's Raft group unless it is asleep. A leader first decides whether its heartbeats offer sleep.
    pub(super) fn tick(&self, ctx: &Ctx<'_>, replica: &mut Replica, sending_snapshot: bool) {
        if replica.is_asleep() {
            return;
        }
        if replica.group().role().role == Role::Leader {
            replica.update_sleep_offer(ctx, self.idle_after, sending_snapshot);
        }
        replica.group_mut().tick(ctx);
    }

    /// Fills in the sleep fields of outgoing heartbeats and their responses. A follower that accepts its leader's offer
    /// falls asleep here, before its response reports that.
    pub(super) fn fill_heartbeats(&mut self, ctx: &Ctx<'_>, replica: &mut Replica, outbox: &mut Outbox) {
        outbox.heartbeats.iter_mut().for_each(|(_, heartbeat)| heartbeat.sleep_at = replica.sleep_offer());
        if outbox.heartbeat_responses.is_empty() {
            return;
        }
        if !replica.is_asleep()
            && replica.follower_can_sleep(ctx)
            && let Some(support) = replica.group().lead_support()
        {
            replica.fall_asleep();
            self.remove_awake(replica.descriptor().range);
            self.add_follower(replica, support.leader_store);
        }
        let asleep = replica.is_asleep() && replica.follower_can_sleep(ctx);
        outbox.heartbeat_responses.iter_mut().for_each(|(_, response)| response.asleep = asleep);
    }

    /// Updates a replica's sleep state after it was processed, and returns whether it fell asleep.
    ///
    /// A sleeping replica wakes if it can no longer sleep in its role. A leader falls asleep once all its live
    /// followers sleep, unless `keep_awake` returns true.
    pub(super) fn update(
        &mut self,
        ctx: &Ctx<'_>,
        replica: &mut Replica,
        keep_awake: impl FnOnce(&Replica) -> bool,
        scheduler: &mut Scheduler,
    ) -> bool {
        let (range, role) = (replica.descriptor().range, replica.group().role().role);
        if replica.is_asleep() {
            let group = replica.group();
            let at_rest = role == Role::Follower || (role == Role::Leader && group.usable() && group.is_quiescent());
            if !at_rest || group.quarantine_reason().is_some() {
                self.wake(ctx, replica, scheduler);
            }
            false
        } else if role == Role::Leader && replica.leader_can_sleep(ctx) && !keep_awake(replica) {
            replica.fall_asleep();
            self.sleepers.add_leader(range, replica.supporters(ctx), replica.is_user_range());
            self.remove_awake(range);
            true
        } else {
            self.awake.insert(range);
            false
        }
    }

    /// Starts tracking a replica from another shard, and lets it catch up on changes in support. Only a follower of a
    /// supported leader stays asleep.
    pub(super) fn adopt(&mut self, ctx: &Ctx<'_>, replica: &mut Replica) {
        let group = replica.group();
        let (is_active, is_follower) = (group.lead_support_is_active(ctx), group.role().role == Role::Follower);
        match (replica.is_asleep(), group.lead_support()) {
            (true, Some(support)) if is_active && is_follower => {
                return self.add_follower(replica, support.leader_store);
            }
            (true, _) => {
                let briefly = true;
                replica.wake(ctx, self.idle_after, briefly);
            }
            // A follower that knows no leader, or a later one, has nothing to learn from the withdrawal.
            (false, Some(support))
                if !is_active && group.role().leader == Some(support.leader_replica) && is_follower =>
            {
                replica.group_mut().support_withdrawn(ctx, support.leader_store, support.epoch);
            }
            (false, _) => replica.group_mut().support_changed(ctx),
        }
        self.awake.insert(replica.descriptor().range);
    }

    /// Stops tracking a replica that is destroyed or leaves the shard.
    pub(super) fn remove(&mut self, range: RangeId) {
        self.sleepers.remove(range);
        self.remove_awake(range);
    }

    fn remove_awake(&mut self, range: RangeId) {
        self.awake.remove(&range);
        self.recently_awake.insert(range);
    }

    /// Returns every range that has been awake, or has left the shard, since the last call.
    pub(super) fn take_active(&mut self) -> impl Iterator<Item = RangeId> {
        std::mem::take(&mut self.recently_awake).into_iter().chain(self.awake.iter().copied())
    }

    /// Returns whether [`Self::take_active`] would return a range.
    pub(super) fn has_active(&self) -> bool {
        !self.awake.is_empty() || !self.recently_awake.is_empty()
    }

    /// Returns the time until which the leases of all sleeping leaders last.
    pub(super) fn leases_until(&self, ctx: &Ctx<'_>) -> Timestamp {
        self.sleepers.leases_until(ctx.support)
    }

    pub(super) fn awake(&self) -> impl Iterator<Item = RangeId> {
        self.awake.iter().copied()
    }

    /// Returns the followers that have lost their leader, and sleep on because they could not win an election.
    pub(super) fn awaiting_election(&self) -> impl Iterator<Item = RangeId> {
        self.sleepers.awaiting_election()
    }

    /// Returns the sleeping followers, each with the store of its last known leader.
    pub(super) fn followers(&self) -> impl Iterator<Item = (RangeId, StoreId)> {
        self.sleepers.followers()
    }

    pub(super) fn asleep_count(&self) -> usize {
        self.sleepers.len()
    }

    /// Returns the number of voters that were missing log entries when their leaders on this store fell asleep.
    pub(super) fn lagging_voters(&self) -> usize {
        self.sleepers.lagging_voters()
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.sleepers.next_wake()
    }
}
