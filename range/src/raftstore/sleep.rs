//! Ranges that fall asleep, and wake (docs/design/leases.md, section 7). `sleepers` knows who rests on whom; `replica::sleep`, who
//! may sleep.

use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_types::{Command, RangeId, RangeRequest, StoreId};

use super::RaftStore;
use super::tombstone_gc::PAGE_EVERY;
use crate::iteration::IterationOutput;
use crate::message::{RaftHeartbeat, RaftHeartbeatResponse};
use crate::raft::{Ctx, Outbox, Role};
use crate::replica::Replica;

/// A range is idle after so many heartbeat intervals without a proposal.
const IDLE_INTERVALS: u32 = 10;

impl RaftStore {
    fn idle(&self) -> Duration {
        self.config.group.heartbeat_interval * IDLE_INTERVALS
    }

    /// After a start all replicas sleep. Those without an active promise wake one after the other (leases 7.5).
    pub(super) fn start_asleep(&mut self, ctx: &Ctx<'_>) {
        for (range, replica) in &mut self.replicas {
            replica.slumber.asleep = true;
            match replica.group.lead_support().filter(|_| replica.group.lead_support_is_active(ctx)) {
                Some(promise) => {
                    let voters = replica.voter_stores();
                    self.sleepers.follows(*range, promise.leader_store, voters, replica.is_users());
                }
                None => self.sleepers.starts(*range, replica.is_users()),
            }
        }
    }

    /// Wakes those whose turn it is, and looks at the sets that rest on what changed.
    pub(super) fn wake_sleepers(&mut self, ctx: &Ctx<'_>) {
        if std::mem::take(&mut self.support_changed) {
            self.sleepers.look(ctx.now, ctx.support);
        }
        while let Some(range) = self.sleepers.next_due(ctx.mono) {
            // A leader whose quorum stands has a heartbeat to give and nothing else.
            self.wake(ctx, range, true);
        }
    }

    /// Looked at once a turn. On a full disk the leaders, also those that sleep, find out how much they can let go, in turns of a
    /// page. Who knows of enough wakes, and stays awake until it may go.
    pub(super) fn seek_room(&mut self, ctx: &Ctx<'_>, engine: &dyn Reader) {
        self.seeks_room = self.disk_full || ctx.support.full_disks().iter().any(|peer| ctx.support.supports(*peer));
        if !self.seeks_room || self.seek_at > ctx.mono {
            return;
        }
        self.seek_at = ctx.mono + PAGE_EVERY;
        let Some(range) = self.seekers.pop_front() else { return self.seekers.extend(&self.leaders) };
        let replica = self.replicas.get_mut(&range).filter(|replica| replica.lacks_room(ctx, self.disk_full));
        let Some(replica) = replica else { return };
        if replica.looks_further(&self.config.gc, engine) {
            self.seekers.push_back(range);
        }
        if replica.ripens(&self.config.gc) {
            self.wake(ctx, range, false);
        }
    }

    /// Wakes a range, if it sleeps.
    pub(super) fn wake(&mut self, ctx: &Ctx<'_>, range: RangeId, soon: bool) {
        if !self.sleepers.woke(range) {
            return;
        }
        let idle = self.idle();
        if let Some(replica) = self.replicas.get_mut(&range) {
            replica.wake(ctx, idle, soon);
            self.awake.insert(range);
            self.touched.insert(range);
        }
    }

    /// What is asked of a sleeping range wakes it, but for reads under its lease. A follower is woken only if it could
    /// not name a leader.
    pub(super) fn wake_for(&mut self, ctx: &Ctx<'_>, request: &RangeRequest) {
        let Some(replica) = self.replicas.get_mut(&request.range).filter(|replica| replica.slumber.asleep) else {
            return;
        };
        let wanted = if replica.group.role().role == Role::Leader {
            !matches!(request.command, Command::Read { .. }) || !replica.covers_present(ctx)
        } else {
            self.sleepers.is_restless(request.range)
        };
        if wanted {
            self.wake(ctx, request.range, false);
        }
    }

    /// A leader's heartbeat. One that only repeats the offer at which the follower fell asleep does not wake it.
    pub(super) fn beat(&mut self, ctx: &Ctx<'_>, from: StoreId, beat: &RaftHeartbeat) {
        if !self.replicas.get(&beat.range).is_some_and(|replica| replica.sleeps_through(ctx, beat)) {
            self.wake(ctx, beat.range, false);
        }
        if let Some(group) = self.group(beat.range) {
            group.receive_heartbeat(ctx, from, beat);
        }
        if let Some(replica) = self.replicas.get_mut(&beat.range).filter(|replica| replica.id() == beat.to) {
            replica.heard_beat(beat);
        }
    }

    /// A follower's answer. It does not wake a leader: nothing is asked of it.
    pub(super) fn beat_reply(&mut self, ctx: &Ctx<'_>, from: StoreId, reply: &RaftHeartbeatResponse) {
        self.visit(reply.range, |group| group.receive_heartbeat_response(ctx, from, reply));
        if let Some(replica) = self.replicas.get_mut(&reply.range).filter(|_| reply.asleep) {
            // Perhaps all do now.
            replica.heard_asleep(reply);
            self.touched.insert(reply.range);
        }
    }

    /// Fills in what heartbeats and their answers say about sleep. A follower that may sleep does, before it says so.
    pub(super) fn tell_sleep(&mut self, ctx: &Ctx<'_>, range: RangeId, sends: &mut Outbox) {
        let Some(replica) = self.replicas.get_mut(&range) else { return };
        sends.heartbeats.iter_mut().for_each(|(_, beat)| beat.sleep_at = replica.slumber.offered);
        if sends.heartbeat_responses.is_empty() {
            return;
        }
        if !replica.slumber.asleep
            && replica.may_doze(ctx)
            && let Some(promise) = replica.group.lead_support()
        {
            replica.fall_asleep();
            self.awake.remove(&range);
            self.sleepers.follows(range, promise.leader_store, replica.voter_stores(), replica.is_users());
        }
        let asleep = replica.slumber.asleep && replica.may_doze(ctx);
        sends.heartbeat_responses.iter_mut().for_each(|(_, reply)| reply.asleep = asleep);
    }

    /// What time brings to an awake replica.
    pub(super) fn tick(&mut self, ctx: &Ctx<'_>, range: RangeId) {
        let (idle, sends_snapshot) = (self.idle(), self.outgoing.retained_index(range).is_some());
        let Some(replica) = self.replicas.get_mut(&range).filter(|replica| !replica.slumber.asleep) else { return };
        if replica.group.role().role == Role::Leader {
            replica.offer_sleep(ctx, idle, sends_snapshot);
        }
        replica.group.tick(ctx);
    }

    /// The end of a range's turn: a leader whose followers all sleep follows them; a sleeper that cannot sleep on wakes.
    pub(super) fn settle(&mut self, ctx: &Ctx<'_>, range: RangeId, turn: &mut IterationOutput) {
        let Some(replica) = self.replicas.get_mut(&range) else {
            self.leaders.remove(&range);
            self.awake.remove(&range);
            self.sleepers.woke(range);
            return;
        };
        let leads = replica.group.role().role == Role::Leader;
        if leads {
            self.leaders.insert(range);
        } else {
            self.leaders.remove(&range);
        }
        if replica.slumber.asleep {
            let disturbed = replica.group.quarantine_reason().is_some()
                || if leads { !replica.group.usable() || !replica.group.is_quiescent() } else { !follows(replica) };
            if disturbed {
                self.wake(ctx, range, false);
            }
        } else if leads
            && replica.all_sleep(ctx)
            && !(replica.lacks_room(ctx, self.disk_full) && replica.ripens(&self.config.gc))
        {
            replica.fall_asleep();
            self.sleepers.leads(range, replica.crew(ctx), replica.is_users());
            self.awake.remove(&range);
            self.truncate(ctx, range, turn);
        } else {
            self.awake.insert(range);
        }
    }
}

fn follows(replica: &Replica) -> bool {
    replica.group.role().role == Role::Follower
}
