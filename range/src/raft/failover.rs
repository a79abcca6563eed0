//! Decides which voter replaces a failed leader (docs/design/leases.md, section 8).
//!
//! Voters campaign in the range's election order, starting when a quorum has withdrawn its support for the old leader.
//! The election order is the range's successor list, followed by the voters that it does not name. A *hint* is another
//! store's report that it has withdrawn its support.
//!
//! Everything here only moves timers or drops messages. Whether a replica may campaign or vote is decided by `tick`,
//! `filter` and raft-rs, so a stale successor list or a wrong hint costs time but never safety.

use std::time::Duration;

use flotilla_storage::log::LeadSupport;
use flotilla_types::{ReplicaId, StoreId};
use raft::INVALID_ID;
use raft::eraftpb::{Message, MessageType};

use super::group::Group;
use super::support::Ctx;

/// How long a voter that has won out of order serves before it hands over. The requests that have waited for the
/// election reach it in this time, and would otherwise wait for the transfer as well.
const HANDOVER_DELAY: Duration = Duration::from_millis(200);
/// How long the old leader is ignored once an election can be won. It covers the campaigns of two successors, and is
/// limited because a leader without support is better than none.
const IGNORE_TIME: Duration = Duration::from_millis(1500);

impl Group {
    /// Handles this store's durable withdrawal of support for `peer` in `epoch`. This replica's promise not to campaign
    /// against a leader on that store ends with the epoch, so an election is scheduled.
    pub fn support_withdrawn(&mut self, ctx: &Ctx<'_>, peer: StoreId, epoch: u64) {
        self.guard(ctx, |group| {
            let Some(lead_support) = group.lead_support else { return };
            if lead_support.leader_store != peer || lead_support.epoch > epoch {
                return;
            }
            group.withdrawn_support = Some(Box::new(lead_support));
            group.elections.ignores_leader_until = None;
            group.forget_leader(ctx);
            group.elections.schedule_after_timeout(ctx.mono, group.config.election_timeout);
            group.schedule_if_winnable(ctx, &lead_support);
        });
    }

    /// Handles a change of support epochs or hints. It may have made an election winnable, or shown that a voter ranked
    /// before this one has failed too.
    pub fn support_changed(&mut self, ctx: &Ctx<'_>) {
        self.guard(ctx, |group| {
            if let Some(lead_support) = group.withdrawn_support.as_deref().copied() {
                group.schedule_if_winnable(ctx, &lead_support);
            }
        });
    }

    /// Schedules an early election once a quorum has withdrawn its support for the leader, judging by hints
    /// (docs/design/leases.md, 2.9). A flapping link therefore starts no election that cannot be won.
    fn schedule_if_winnable(&mut self, ctx: &Ctx<'_>, withdrawn: &LeadSupport) {
        if !self.is_winnable(ctx, withdrawn) {
            return;
        }
        if self.elections.ignores_leader_until.is_none() {
            self.elections.ignores_leader_until = Some(Box::new(ctx.mono + IGNORE_TIME));
            // A message since this store's own withdrawal may have made it the known leader again.
            self.forget_leader(ctx);
        }
        // Voters that still supported the old leader may have ignored the first pre-vote, so retry once without
        // backoff. Clearing `withdrawn_support` prevents further early retries.
        if self.elections.tries > 0 {
            self.withdrawn_support = None;
        }
        self.schedule_ranked_election(ctx, withdrawn.leader_replica);
    }

    /// Returns whether `message` comes from the leader that is being replaced, and must be dropped
    /// (docs/design/leases.md, 8.8). It would cancel this replica's campaign, and make it reject those of others.
    pub(super) fn ignores_old_leader(&self, ctx: &Ctx<'_>, from: StoreId, message: &Message) -> bool {
        self.elections.ignores_leader_until.as_deref().is_some_and(|until| ctx.mono < *until)
            && matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat)
            && self.lead_support.is_some_and(|old| old.leader_store == from && old.term.0 == message.term)
            && !ctx.support.supports(from)
    }

    fn is_winnable(&self, ctx: &Ctx<'_>, withdrawn: &LeadSupport) -> bool {
        let hinted = |store| ctx.support.hinted_withdrawn(store, withdrawn.leader_store, withdrawn.epoch);
        self.is_quorum(|id| id == self.me || self.stores.get(id).is_some_and(hinted))
    }

    /// Returns the time that is left of the leader's support, if that is about to expire and this replica is the first
    /// live successor (docs/design/leases.md, 8.7).
    pub(crate) fn succeeds_leader_in(&self, ctx: &Ctx<'_>) -> Option<Duration> {
        let supported = self.lead_support?;
        let left = if self.lead_support_is_active(ctx) {
            ctx.support.expires_in(supported.leader_store, ctx.now)?
        } else {
            // The view can show a withdrawal before `support_withdrawn` is called and forgets the leader.
            (self.node.raft.leader_id == supported.leader_replica.0).then_some(Duration::ZERO)?
        };
        self.is_first_successor(ctx, supported.leader_replica).then_some(left)
    }

    /// Returns whether this replica is the first live successor of a failed leader, and is starting an election that
    /// can be won.
    pub(crate) fn is_taking_over(&self, ctx: &Ctx<'_>) -> bool {
        self.withdrawn_support.as_deref().is_some_and(|withdrawn| {
            self.elections.tries <= 1
                && self.is_first_successor(ctx, withdrawn.leader_replica)
                && self.is_winnable(ctx, withdrawn)
        })
    }

    fn is_first_successor(&self, ctx: &Ctx<'_>, old_leader: ReplicaId) -> bool {
        ctx.may_campaign && self.promotable() && !self.is_leader() && self.rank(ctx, old_leader) == 0
    }

    /// Schedules an election with a delay by rank.
    pub(super) fn schedule_ranked_election(&mut self, ctx: &Ctx<'_>, old_leader: ReplicaId) {
        if self.promotable() && !self.is_leader() && !self.is_blocked(ctx) {
            self.elections.schedule_ranked(ctx.mono, self.rank(ctx, old_leader), self.config.rank_delay);
        }
    }

    /// Moves this replica's first campaign when another voter requests a pre-vote (docs/design/leases.md, 8.3 and 8.4).
    ///
    /// A candidate whose pre-vote is about to be granted is a round trip ahead, so this replica waits for it. That
    /// happens once per failover, so a candidate that cannot win does not hold up the others for long. A candidate
    /// with a shorter log is unlikely to win, so it no longer counts in this replica's rank.
    pub(super) fn on_pre_vote(&mut self, ctx: &Ctx<'_>, pre_vote: &Message) {
        let raft = &self.node.raft;
        let Some(withdrawn) = self.withdrawn_support.as_deref().copied() else { return };
        if self.elections.tries > 0 || pre_vote.term <= raft.term {
            return;
        }
        if raft.raft_log.is_up_to_date(pre_vote.index, pre_vote.log_term) {
            self.withdrawn_support = None;
            let rank = self.rank(ctx, withdrawn.leader_replica);
            self.elections.schedule_after_candidate(ctx.mono, rank, self.config.rank_delay);
        } else if self.promotable() && self.is_winnable(ctx, &withdrawn) {
            let others = self.voters_ahead(ctx, withdrawn.leader_replica).filter(|(id, _)| id.0 != pre_vote.from);
            let rank = u32::try_from(others.count()).unwrap_or(u32::MAX);
            self.elections.schedule_ranked(ctx.mono, rank, self.config.rank_delay);
        }
    }

    /// Returns the live voters that precede this replica in the election order, other than `old_leader`. The voters on
    /// stores that are out of service come last.
    fn voters_ahead(&self, ctx: &Ctx<'_>, old_leader: ReplicaId) -> impl Iterator<Item = (ReplicaId, StoreId)> {
        let voters = self.voters();
        let ahead = self.stores.iter().take_while(|(id, _)| *id != self.me || ctx.support.is_out_of_service());
        let is_fit = |store| ctx.support.supports(store) && !ctx.support.is_peer_out_of_service(store);
        ahead.filter(move |(id, store)| ![old_leader, self.me].contains(id) && voters.contains(id) && is_fit(*store))
    }

    fn rank(&self, ctx: &Ctx<'_>, old_leader: ReplicaId) -> u32 {
        u32::try_from(self.voters_ahead(ctx, old_leader).count()).unwrap_or(u32::MAX)
    }

    /// Returns the last known Raft leader, or else the last leaseholder, which is replica 0 if there has been none.
    pub(super) fn last_leader(&self) -> ReplicaId {
        let (_, leader) = self.term_leader;
        if leader == INVALID_ID { self.lease.replica } else { ReplicaId(leader) }
    }

    /// Returns the voter that should have won instead, if a failover has elected this replica out of order a moment
    /// ago. If there is none, or the election was too long ago, also ends the failover.
    pub(crate) fn passed_over_voter(&mut self, ctx: &Ctx<'_>) -> Option<(ReplicaId, StoreId)> {
        let (old_leader, until) = self.leader.as_ref()?.failover?;
        let first = self.voters_ahead(ctx, old_leader).next().filter(|_| ctx.mono < until);
        if first.is_none() {
            self.end_failover();
        }
        first.filter(|_| ctx.mono + self.config.election_timeout >= until + HANDOVER_DELAY)
    }

    /// Makes this leader keep its leadership, even if another voter precedes it in the election order.
    pub(crate) fn end_failover(&mut self) {
        if let Some(leader) = &mut self.leader {
            leader.failover = None;
        }
    }

    /// Returns whether this leader was elected although its store was shutting down or distrusted its clock.
    pub(crate) fn was_elected_while_declining(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.unwanted)
    }
}
