//! Decides which voter replaces a failed leader (docs/design/leases.md, section 8).
//!
//! Voters campaign in the range's election order, starting when a quorum has withdrawn its support for the old leader.
//! The election order is the range's successor list, followed by the voters that it does not name. A *hint* is another
//! store's report that it has withdrawn its support.
//!
//! Everything here only moves timers. Whether a replica may campaign or vote is decided by `tick`, `filter` and
//! raft-rs, so a stale successor list or a wrong hint costs time but never safety.

use flotilla_storage::log::LeadSupport;
use flotilla_types::{ReplicaId, StoreId};
use raft::INVALID_ID;
use raft::eraftpb::Message;

use super::group::Group;
use super::support::Ctx;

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
            group.forget_leader(ctx);
            group.elections.schedule_after_timeout(ctx.mono, group.config.support_duration);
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
        let has_withdrawn = |id| {
            let store = self.stores.get(id);
            let hinted = |store| ctx.support.hinted_withdrawn(store, withdrawn.leader_store, withdrawn.epoch);
            id == self.me || store.is_some_and(hinted)
        };
        if !self.is_quorum(has_withdrawn) {
            return;
        }
        // Voters that still supported the old leader may have ignored the first pre-vote, so retry once without
        // backoff. Clearing `withdrawn_support` prevents further early retries.
        if self.elections.tries > 0 {
            self.withdrawn_support = None;
        }
        self.schedule_ranked_election(ctx, withdrawn.leader_replica);
    }

    /// Schedules an election with a delay by rank.
    pub(super) fn schedule_ranked_election(&mut self, ctx: &Ctx<'_>, old_leader: ReplicaId) {
        if self.promotable() && !self.is_leader() && !self.is_blocked(ctx) {
            self.elections.schedule_ranked(ctx.mono, self.rank(ctx, old_leader), self.config.rank_delay);
        }
    }

    /// Postpones this replica's first campaign if it is about to grant `pre_vote`, because that candidate is a round
    /// trip ahead. This happens once per failover, so a candidate that cannot win does not hold up the others for long.
    pub(super) fn give_way_to_candidate(&mut self, ctx: &Ctx<'_>, pre_vote: &Message) {
        let raft = &self.node.raft;
        let grants = pre_vote.term > raft.term && raft.raft_log.is_up_to_date(pre_vote.index, pre_vote.log_term);
        if grants
            && self.elections.tries == 0
            && let Some(withdrawn) = self.withdrawn_support.take()
        {
            let rank = self.rank(ctx, withdrawn.leader_replica);
            self.elections.schedule_after_candidate(ctx.mono, rank, self.config.rank_delay);
        }
    }

    /// Returns the live voters that precede this replica in the election order, other than `old_leader`.
    fn voters_ahead(&self, ctx: &Ctx<'_>, old_leader: ReplicaId) -> impl Iterator<Item = (ReplicaId, StoreId)> {
        let voters = self.voters();
        let ahead = self.stores.iter().take_while(|(id, _)| *id != self.me);
        ahead.filter(move |(id, store)| *id != old_leader && voters.contains(id) && ctx.support.supports(*store))
    }

    fn rank(&self, ctx: &Ctx<'_>, old_leader: ReplicaId) -> u32 {
        u32::try_from(self.voters_ahead(ctx, old_leader).count()).unwrap_or(u32::MAX)
    }

    /// Returns the last known Raft leader, or else the last leaseholder, which is replica 0 if there has been none.
    pub(super) fn last_leader(&self) -> ReplicaId {
        let (_, leader) = self.term_leader;
        if leader == INVALID_ID { self.lease.replica } else { ReplicaId(leader) }
    }

    /// Returns the voter that should have won instead, if a failover has just elected this replica out of order. If
    /// there is none, or the election was too long ago, also ends the failover.
    pub(crate) fn passed_over_voter(&mut self, ctx: &Ctx<'_>) -> Option<(ReplicaId, StoreId)> {
        let (old_leader, until) = self.leader.as_ref()?.failover?;
        let first = self.voters_ahead(ctx, old_leader).next().filter(|_| ctx.mono < until);
        if first.is_none() {
            self.end_failover();
        }
        first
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
