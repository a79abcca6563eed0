//! Time-driven behaviour: leader heartbeats, elections, transfer timeouts, leaders that cannot commit, and the end of a
//! deposed leader's hold (the wait for its lease to expire).

use std::time::Duration;

use flotilla_types::{ReplicaId, StoreId, Term};
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, StateRole};

use super::elections::TRIES_WITH_SUPPORT;
use super::group::Group;
use super::support::Ctx;

/// Minimum time between two step-downs of a leader that cannot commit (docs/design/leases.md, 5.8).
const STUCK_PAUSE: Duration = Duration::from_secs(60);
/// The number of campaigns that a former leader may lose before it releases its followers.
const TRIES_BEFORE_RELEASE: u32 = 1;

impl Group {
    /// Schedules the first election after startup. A single voter campaigns immediately, and other voters wait as if
    /// they had just heard from a leader.
    pub(super) fn schedule_first_election(&mut self, mono: Duration) {
        if !self.promotable() {
            return;
        }
        if self.voters().len() == 1 {
            self.elections.campaign_at = Some(mono);
        } else {
            self.elections.schedule_after_timeout(mono, self.config.election_timeout);
        }
    }

    /// Runs the timers that are due. Call this at `next_wake`; an early call is harmless.
    pub fn tick(&mut self, ctx: &Ctx<'_>) {
        self.release_if_due(ctx);
        self.guard(ctx, |group| {
            if group.is_leader() {
                group.tick_leader(ctx);
            } else {
                group.tick_follower(ctx);
            }
        });
    }

    /// Returns the monotonic time of the next `tick`, or `None` if no timer is set. A sleeping replica need not be
    /// ticked.
    #[must_use]
    pub fn next_wake(&self) -> Option<Duration> {
        let release = self.former.release.map(|release| release.2);
        if self.quarantined.is_some() {
            return release;
        }
        let own = match &self.leader {
            Some(leader) => Some(leader.tick_at.min(leader.transfer_deadline.unwrap_or(Duration::MAX))),
            None => self.elections.campaign_at,
        };
        match (own, release) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        }
    }

    fn tick_leader(&mut self, ctx: &Ctx<'_>) {
        if let Some(leader) = &mut self.leader
            && ctx.mono >= leader.tick_at
        {
            leader.tick_at = ctx.mono + self.config.heartbeat_interval;
            self.node.tick();
            self.observe(ctx);
            self.watch_progress(ctx);
        }
        if let Some(leader) = &mut self.leader
            && leader.transfer_deadline.is_some_and(|at| ctx.mono >= at)
        {
            // A pending transfer in raft-rs blocks only proposals, so it need not be aborted first.
            leader.transfer_deadline = Some(ctx.mono + self.config.heartbeat_interval / 2);
            self.self_transfer(ctx);
        }
    }

    /// Detects a stuck leader. If its oldest entry does not commit for two election timeouts, it stops extending its
    /// lease, waits for the lease to expire, and steps down (docs/design/leases.md, 5.8).
    fn watch_progress(&mut self, ctx: &Ctx<'_>) {
        let (committed, last) = (self.committed().0, self.last().index.0);
        let Some(leader) = &mut self.leader else { return };
        if leader.stuck {
            if ctx.now >= leader.lead_support_until {
                let term = self.node.raft.term;
                self.node.raft.become_follower(term, INVALID_ID);
                self.observe(ctx);
                // This replica could campaign again, but it has shown that it cannot commit. Let the followers go
                // first.
                self.release_followers(Term(term));
            }
            return;
        }
        leader.oldest_uncommitted = match leader.oldest_uncommitted {
            Some((index, since)) if index > committed => Some((index, since)),
            _ if last > committed => Some((committed + 1, ctx.mono)),
            _ => None,
        };
        let timeout = self.config.election_timeout * 2;
        let late = leader.oldest_uncommitted.is_some_and(|(_, since)| ctx.mono.saturating_sub(since) >= timeout);
        let paused_enough = self.former.stuck_at.is_none_or(|at| ctx.mono.saturating_sub(at) >= STUCK_PAUSE);
        if late && paused_enough {
            self.former.stuck_at = Some(ctx.mono);
            leader.stuck = true;
            leader.freeze();
        }
    }

    fn tick_follower(&mut self, ctx: &Ctx<'_>) {
        if self.elections.campaign_at.is_none_or(|at| ctx.mono < at) {
            return;
        }
        if self.can_still_win(ctx) && self.elections.try_repeat(ctx.mono) {
            self.repeat_vote_requests();
        } else {
            self.campaign(ctx);
        }
    }

    /// Returns whether this replica is a candidate, and the voters that are live and have not rejected it are a quorum.
    fn can_still_win(&self, ctx: &Ctx<'_>) -> bool {
        let raft = &self.node.raft;
        let is_live = |store: StoreId| ctx.support.supports(store) && ctx.support.is_supported_by(store);
        let may_grant = |id: ReplicaId| match raft.prs().votes().get(&id.0) {
            Some(granted) => *granted,
            None => self.stores.get(id).is_some_and(is_live),
        };
        raft.state == StateRole::Candidate && ctx.may_campaign && self.is_quorum(may_grant)
    }

    /// Repeats the vote requests of the current term (docs/design/leases.md, 8.4). A new campaign would discard the
    /// votes that are on their way, and overloaded stores would then never finish an election.
    fn repeat_vote_requests(&mut self) {
        let (voters, me) = (self.voters(), self.me);
        let raft = &mut self.node.raft;
        for voter in voters.into_iter().filter(|voter| *voter != me) {
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgRequestVote);
            (message.from, message.to, message.term) = (me.0, voter.0, raft.term);
            (message.index, message.log_term) = (raft.raft_log.last_index(), raft.raft_log.last_term());
            raft.msgs.push(message);
        }
    }

    /// Handles a vote request that `candidate` has repeated in `term`. If it has this replica's vote, this replica
    /// gives up its own pre-vote and waits, because that election is still running.
    pub(super) fn wait_for_candidate(&mut self, ctx: &Ctx<'_>, candidate: u64, term: u64) {
        let raft = &mut self.node.raft;
        if (raft.vote, raft.term) != (candidate, term) || candidate == INVALID_ID {
            return;
        }
        if raft.state == StateRole::PreCandidate {
            raft.become_follower(term, INVALID_ID);
        }
        self.elections.on_vote(ctx.mono);
    }

    /// Returns whether active lead support or an unexpired hold forbids this replica to campaign.
    pub(super) fn is_blocked(&self, ctx: &Ctx<'_>) -> bool {
        self.lead_support_is_active(ctx) || self.former.hold.is_some_and(|(_, until)| ctx.now < until)
    }

    /// Returns whether the chosen voters form a majority, in both halves of a joint configuration.
    pub(super) fn is_quorum(&self, chosen: impl Fn(ReplicaId) -> bool) -> bool {
        let majority = |voters: &[u64]| {
            let yes = voters.iter().filter(|id| chosen(ReplicaId(**id))).count();
            voters.is_empty() || yes * 2 > voters.len()
        };
        let conf = self.conf();
        majority(&conf.voters) && majority(&conf.voters_outgoing)
    }

    /// Returns whether a quorum supports this store, so that it could hold a lease if elected. Always true after
    /// `TRIES_WITH_SUPPORT` failed attempts.
    fn is_supported(&self, ctx: &Ctx<'_>) -> bool {
        let supported = |id| {
            let store = self.stores.get(id);
            id == self.me || store.is_some_and(|store| ctx.support.is_supported_by(store))
        };
        self.elections.tries >= TRIES_WITH_SUPPORT || self.is_quorum(supported)
    }

    /// Starts an election if this replica may, and schedules the next attempt. raft-rs itself declines to campaign
    /// while a committed configuration change is unapplied.
    fn campaign(&mut self, ctx: &Ctx<'_>) {
        if !self.promotable() || self.lead_support_is_active(ctx) {
            self.elections.campaign_at = None;
            return;
        }
        if let Some((_, until)) = self.former.hold.filter(|(_, until)| ctx.now < *until) {
            // Retry as soon as the hold ends.
            self.elections.campaign_at = Some(ctx.mono + until.since(ctx.now) + Duration::from_nanos(1));
            return;
        }
        // raft-rs asserts that the whole log is durable when it becomes leader, which a single voter does immediately.
        let durable = self.persisted_index() == self.last().index && self.restoring.is_none();
        let allowed = ctx.may_campaign && durable && self.is_supported(ctx);
        self.elections.on_attempt(ctx.mono);
        if allowed {
            self.elections.replacing = self.last_leader();
            // Stepping a local `MsgHup` cannot fail.
            let _ = self.node.campaign();
            self.observe(ctx);
        }
    }

    /// Campaigns at the next `tick`, if allowed, and retries quickly. Used by a split child on the store of its
    /// parent's leader (docs/design/leases.md, 5.7).
    pub fn campaign_eagerly(&mut self, ctx: &Ctx<'_>) {
        if self.promotable() && !self.is_leader() {
            self.elections.schedule_eagerly(ctx.mono);
        }
    }

    /// Campaigns at the next `tick`, if allowed.
    pub fn campaign_soon(&mut self, ctx: &Ctx<'_>) {
        if self.promotable() && !self.is_leader() {
            self.elections.campaign_at = Some(ctx.mono);
        }
    }

    /// Prepares a replica that wakes from sleep (docs/design/leases.md, 7.3). A leader restarts its timers. A follower
    /// without active lead support clears its known leader before any message is stepped.
    pub fn wake(&mut self, ctx: &Ctx<'_>) {
        self.guard(ctx, |group| {
            if let Some(leader) = &mut group.leader {
                leader.tick_at = ctx.mono + group.config.heartbeat_interval / 2;
                leader.oldest_uncommitted = None;
                // The check-quorum period of raft-rs continues where it paused. A quorum responded to the heartbeats
                // that preceded the sleep, so the next check passes unless those responses had already stopped.
                return;
            }
            if !group.lead_support_is_active(ctx) {
                group.forget_leader(ctx);
                // Schedule an election even for a non-voter: after a restart, applying its log may promote it in this
                // same iteration.
                if group.elections.campaign_at.is_none() {
                    group.elections.schedule_after_timeout(ctx.mono, group.config.election_timeout);
                }
            }
        });
    }

    /// Releases the followers of a former leader that cannot win an election itself. `Release` is sent every heartbeat
    /// interval, from the end of the lease until the leader of a later term is known (docs/design/leases.md, 5.2).
    fn release_if_due(&mut self, ctx: &Ctx<'_>) {
        let Some((term, until, at)) = self.former.release else { return };
        if self.quarantined.is_none() && self.term_leader.0 > term.0 {
            self.former.release = None;
            return;
        }
        if ctx.mono < at {
            return;
        }
        self.former.release = Some((term, until, ctx.mono + self.config.heartbeat_interval));
        // A follower's lead support lasts as long as it reaches this store, even if the store may not campaign, or has
        // lost its quorum in a partial partition. The other voters may need that follower's vote.
        let may_win = self.promotable()
            && ctx.may_campaign
            && self.elections.tries <= TRIES_BEFORE_RELEASE
            && self.is_supported(ctx);
        if ctx.now >= until && !may_win {
            self.release_followers(term);
        }
        if ctx.now >= until && self.quarantined.is_none() && self.node.raft.state != StateRole::Leader {
            self.former.hold = None;
        }
    }

    fn release_followers(&mut self, term: Term) {
        let others = self.stores.iter().filter(|(replica, _)| *replica != self.me);
        self.former.releases.extend(others.map(|(_, store)| (store, term)));
    }
}
