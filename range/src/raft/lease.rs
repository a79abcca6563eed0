//! Leader leases: the lead support that followers give, the lease that a leader derives from it, and the hold that
//! binds a former leader (docs/design/leases.md, section 3).

use std::time::Duration;

use flotilla_storage::log::LeadSupport;
use flotilla_storage::state::LeaseState;
use flotilla_types::{ReplicaId, StoreId, Term, Timestamp};
use raft::{INVALID_ID, StateRole};

use super::group::{Group, LeaderTerm, LeaseSeen};
use super::support::{Ctx, Support};
use super::types::AfterEnd;
use crate::message::GrantId;
use crate::read_lease::{Quorum, Renewals};

/// How long the transferee has to take over before the old leader campaigns for the next term (docs/design/leases.md,
/// 5.4).
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the highest timestamp that a majority of `values` has reached, or `Timestamp::MAX` if there are no values.
pub(crate) fn majority_value(mut values: Vec<Timestamp>) -> Timestamp {
    values.sort_unstable_by(|a, b| b.cmp(a));
    values.get(values.len() / 2).copied().unwrap_or(Timestamp::MAX)
}

/// Returns until when `quorum` supports a leader on the store `local` (docs/design/leases.md, 3.4).
pub(crate) fn support_until(quorum: &Quorum, local: StoreId, support: &dyn Support) -> Timestamp {
    let until = |(store, epoch): &(StoreId, u64)| match epoch {
        _ if *store == local => support.own_bound(),
        0 => Timestamp::ZERO,
        _ => support.received_until(*store, *epoch),
    };
    let majority = |voters: &[(StoreId, u64)]| majority_value(voters.iter().map(until).collect());
    // After a restart, supporters may confirm more than was requested. Cap the result at this store's HLC upper bound,
    // because the wait after a restart of this store covers only that.
    majority(&quorum.voters).min(majority(&quorum.outgoing)).min(support.own_bound())
}

impl Group {
    /// Returns whether this replica's lead support, durable or not, still binds it: its store still supports the
    /// leader's store in the same epoch.
    #[must_use]
    pub fn lead_support_is_active(&self, ctx: &Ctx<'_>) -> bool {
        self.lead_support.is_some_and(|lead_support| {
            let given = ctx.support.given(lead_support.leader_store);
            given.is_some_and(|given| given.active && given.epoch == lead_support.epoch)
        })
    }

    pub(super) fn set_lead_support(&mut self, lead_support: Option<LeadSupport>) {
        if self.lead_support == lead_support {
            return;
        }
        self.lead_support = lead_support;
        self.lead_support_dirty = true;
        // The durable value is now outdated and must no longer be reported to the leader.
        self.lead_support_durable = false;
    }

    /// Gives lead support to the leader whose message was just accepted, if this store supports the leader's store
    /// (docs/design/leases.md, 3.2).
    pub(super) fn support_leader(&mut self, ctx: &Ctx<'_>, from_store: StoreId) {
        let raft = &self.node.raft;
        let (term, leader) = (Term(raft.term), ReplicaId(raft.leader_id));
        if !self.initialised {
            return;
        }
        let ended = self.lease.ended_in(term);
        let given = ctx.support.given(from_store).filter(|given| given.active && !ended);
        if let Some(given) = given {
            self.withdrawn_support = None;
            let epoch = given.epoch;
            self.set_lead_support(Some(LeadSupport { term, leader_replica: leader, leader_store: from_store, epoch }));
        } else if self.lead_support.is_some_and(|lead_support| lead_support.term < term) {
            // The election of the new leader proves that the older lease has ended.
            self.withdrawn_support = None;
            self.set_lead_support(None);
        }
    }

    /// Returns the epoch to report to `to` in a response of `term`, or 0. Only durable lead support for that leader and
    /// term is reported (docs/design/leases.md, 3.3 and I4).
    pub(super) fn lead_epoch_for(&self, to: ReplicaId, term: u64) -> u64 {
        assert!(
            !(self.lead_support_durable && self.lead_support_dirty),
            "{}: {:?} counts as durable before it was submitted to the log",
            self.range,
            self.lead_support
        );
        let durable =
            self.lead_support.filter(|p| self.lead_support_durable && p.leader_replica == to && p.term.0 == term);
        durable.map_or(0, |lead_support| lead_support.epoch)
    }

    /// Records the lead support that a follower reported in a response. Responses from other terms are ignored.
    pub(super) fn fortify(&mut self, replica: ReplicaId, term: u64, epoch: u64) {
        if let Some(leader) = &mut self.leader
            && epoch != 0
            && term == leader.term.0
        {
            if leader.fortified.get(replica) < Some(epoch) {
                leader.renewals.on_quorum_changed();
            }
            leader.fortified.record(replica, epoch);
        }
    }

    /// Returns until when a quorum of the applied configuration supports this leader (docs/design/leases.md, 3.4), or
    /// zero if this replica is not the leader. Learners do not count. Unlike `lead_support_until`, this does not extend
    /// the lease.
    #[must_use]
    pub fn quorum_support_until(&self, ctx: &Ctx<'_>) -> Timestamp {
        self.quorum().map_or(Timestamp::ZERO, |quorum| support_until(&quorum, self.store, ctx.support))
    }

    /// Returns the voters of the applied configuration with their lead support, or `None` unless this replica leads.
    fn quorum(&self) -> Option<Quorum> {
        let leader = self.leader.as_ref()?;
        let supporter = |id: &u64| {
            let replica = ReplicaId(*id);
            let store = if replica == self.me { Some(self.store) } else { self.stores.get(replica) };
            (store.unwrap_or_default(), leader.fortified.get(replica).unwrap_or_default())
        };
        let sorted = |ids: &[u64]| {
            let mut supporters: Vec<_> = ids.iter().map(supporter).collect();
            supporters.sort_unstable();
            supporters
        };
        let conf = self.conf();
        Some(Quorum { voters: sorted(&conf.voters), outgoing: sorted(&conf.voters_outgoing) })
    }

    /// Lets the store extend the grant `id` of the holder on `store` for as long as a quorum supports this leader. Does
    /// nothing if the lease may no longer be extended.
    pub(crate) fn start_renewing(&mut self, renewals: &Renewals, store: StoreId, id: GrantId) {
        if let Some(quorum) = self.quorum()
            && let Some(leader) = self.leader.as_mut().filter(|leader| !leader.frozen)
        {
            leader.renewals.start(renewals, store, self.range, id, quorum);
        }
    }

    /// Returns whether the store renews a grant of the holder on `store`, based on the current quorum.
    pub(crate) fn is_renewing(&self, store: StoreId) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.renewals.is_current(store))
    }

    /// Stops the renewals for the holder on `store`, and returns the highest `until` that they have carried.
    pub(crate) fn stop_renewing(&mut self, store: StoreId) -> Timestamp {
        self.leader.as_mut().map_or(Timestamp::ZERO, |leader| leader.renewals.stop(store))
    }

    /// Stops the renewals for all holders, and returns the end of the lease including them. Must precede every decision
    /// that relies on the lease ending by some time.
    pub(super) fn stop_renewals(&mut self) -> Timestamp {
        self.leader.as_mut().map_or(Timestamp::ZERO, |leader| leader.stop_renewals())
    }

    /// Extends the lease as far as current support allows and returns its end, or zero if this replica is not the
    /// leader. A usable leader may serve timestamps below the result (docs/design/leases.md, 3.4).
    ///
    /// The lease is extended only here. Every request served under the lease must be checked against this value, so
    /// that the hold of a former leader covers everything that it served.
    pub fn lead_support_until(&mut self, ctx: &Ctx<'_>) -> Timestamp {
        let supported = self.quorum_support_until(ctx);
        let Some(leader) = &mut self.leader else { return Timestamp::ZERO };
        if !leader.frozen {
            leader.lead_support_until = leader.lead_support_until.max(supported);
        }
        leader.lead_support_until
    }

    /// Returns whether `timestamp` is below `lead_support_until`. The lease is extended only if that is necessary.
    pub(crate) fn lease_covers(&mut self, ctx: &Ctx<'_>, timestamp: Timestamp) -> bool {
        self.leader.as_ref().is_some_and(|leader| timestamp < leader.lead_support_until)
            || timestamp < self.lead_support_until(ctx)
    }

    /// Returns whether this replica is the leader, has applied its `LeaseStart`, and is not ending its term
    /// (docs/design/leases.md, 3.6).
    #[must_use]
    pub fn usable(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| !leader.ending)
            && self.lease.term == self.term_now()
            && self.lease.replica == self.me
            && !self.lease.ended
    }

    /// Returns the hold of a former leader: its term and its last `lead_support_until` (docs/design/leases.md, 3.7).
    #[must_use]
    pub fn hold(&self) -> Option<(Term, Timestamp)> {
        self.former.hold
    }

    /// Returns this replica's lead support, which may not be durable yet.
    #[must_use]
    pub const fn lead_support(&self) -> Option<LeadSupport> {
        self.lead_support
    }

    /// Returns whether this replica has durable, active lead support for the current leader and term. A follower may
    /// sleep only then (docs/design/leases.md, 7.2).
    #[must_use]
    pub fn supports_current_leader(&self, ctx: &Ctx<'_>) -> bool {
        let raft = &self.node.raft;
        let leader = ReplicaId(raft.leader_id);
        self.quarantined.is_none()
            && raft.state == StateRole::Follower
            && leader.0 != INVALID_ID
            && self.lead_epoch_for(leader, raft.term) != 0
            && self.lead_support_is_active(ctx)
    }

    /// Returns the epoch of the lead support that `replica` reported in this term, or 0 if it reported none or this
    /// replica is not the leader (docs/design/leases.md, 3.3).
    #[must_use]
    pub fn lead_epoch_of(&self, replica: ReplicaId) -> u64 {
        self.leader.as_ref().and_then(|leader| leader.fortified.get(replica)).unwrap_or_default()
    }

    /// Returns whether `replica` has reported lead support to this leader in this term.
    #[must_use]
    pub fn is_fortified(&self, replica: ReplicaId) -> bool {
        self.lead_epoch_of(replica) != 0
    }

    /// Clears the known leader but keeps term and vote. raft-rs rejects votes until an election timeout has passed
    /// since the last leader message, and that would never happen here, because followers are not ticked.
    pub(super) fn forget_leader(&mut self, ctx: &Ctx<'_>) {
        if self.node.raft.state == StateRole::Leader || self.node.raft.leader_id == INVALID_ID {
            return;
        }
        let term = self.node.raft.term;
        self.node.raft.become_follower(term, INVALID_ID);
        self.elections.heard_without_support = false;
        self.observe(ctx);
    }

    /// Reacts to changes of role, term, leader or vote. Must follow every call into raft-rs that can change them.
    pub(super) fn observe(&mut self, ctx: &Ctx<'_>) {
        let raft = &mut self.node.raft;
        let current = (raft.state, raft.term, raft.leader_id, raft.vote);
        if current == self.seen {
            return;
        }
        let (role, term, leader, vote) = current;
        let (old_role, old_term, _, old_vote) = std::mem::replace(&mut self.seen, current);
        // raft-rs has drawn a new timeout from the thread's random generator. Override it to stay deterministic.
        raft.set_randomized_election_timeout(Self::fixed_timeout());
        if leader != INVALID_ID {
            self.term_leader = (term, leader);
        }
        let voted = vote != INVALID_ID && (old_term, old_vote) != (term, vote);
        if voted {
            // A vote, including one for itself, clears the replica's lead support in the same log batch.
            self.set_lead_support(None);
            self.withdrawn_support = None;
            self.elections.on_vote(ctx.mono);
        }
        if role == StateRole::Candidate && self.elections.campaign_at.is_none() {
            // A transferee campaigns without a schedule. Schedule a retry in case the election fails.
            self.elections.on_attempt(ctx.mono);
        }
        if voted && self.elections.campaign_at.is_none() {
            // The candidate may die before it sends anything, and no lead support remains whose withdrawal would
            // trigger an election.
            self.elections.schedule_after_timeout(ctx.mono, self.config.election_timeout);
        }
        let (led, leads) = (old_role == StateRole::Leader, role == StateRole::Leader);
        if led && (!leads || old_term != term) {
            self.on_stepped_down(ctx, term);
        }
        if leads && (!led || old_term != term) {
            self.on_became_leader(ctx);
        }
    }

    fn on_became_leader(&mut self, ctx: &Ctx<'_>) {
        // Replacing the state of an earlier term would skip the step-down that records its hold.
        assert!(self.leader.is_none(), "elected in {} with the state of {:?}", self.term_now(), self.leader);
        let tick_at = ctx.mono + self.config.heartbeat_interval / 2;
        // A follower that receives two membership changes must learn with them that the first is committed. Otherwise
        // it could win an election with the votes of removed replicas.
        let announced_commit = self.committed();
        let replaced = Some(self.elections.replacing).filter(|old| old.0 != INVALID_ID && *old != self.me);
        // Within one election timeout, every voter that failed together with the old leader has lost its support.
        let failover = replaced.map(|old| (old, ctx.mono + self.config.election_timeout));
        let term = LeaderTerm::new(self.term_now(), tick_at, announced_commit);
        self.leader = Some(Box::new(LeaderTerm { failover, unwanted: !ctx.may_campaign, ..term }));
        // An earlier term may have ended during a split, with eager commit broadcasts still enabled.
        self.node.skip_bcast_commit(true);
        self.clear_former_leader();
        self.withdrawn_support = None;
        self.elections.on_elected();
    }

    /// Clears the hold and the pending release of an earlier leadership.
    fn clear_former_leader(&mut self) {
        if let Some(former) = self.former.allocated_mut() {
            (former.hold, former.release) = (None, None);
        }
    }

    /// Drops the leader state. Unless its `EndLease` was applied, the replica is held until its lease expires. `term`
    /// is the replica's term after stepping down.
    fn on_stepped_down(&mut self, ctx: &Ctx<'_>, term: u64) {
        self.stop_renewals();
        let Some(leader) = self.leader.take() else { return };
        let ended = self.lease.ended_in(leader.term);
        if !ended && leader.lead_support_until > Timestamp::ZERO {
            self.former.hold = Some((leader.term, leader.lead_support_until));
        }
        // After a transfer or a vote request, an election is running, which a release would disturb. But it may fail.
        let is_electing = ended || term > leader.term.0;
        let check_at = ctx.mono + if is_electing { self.config.heartbeat_interval } else { Duration::ZERO };
        self.former.release = Some((leader.term, leader.lead_support_until, check_at));
        self.elections.schedule_after_timeout(ctx.mono, self.config.election_timeout);
    }

    /// Handles an applied `LeaseStart` or `EndLease`. An `EndLease` clears the hold and the lead support of its term
    /// and earlier terms, and starts the transfer for which it was proposed.
    pub fn note_applied_lease(&mut self, ctx: &Ctx<'_>, lease: &LeaseState) {
        self.guard(ctx, |group| {
            group.lease = LeaseSeen::of(lease);
            if lease.ended {
                group.on_lease_ended(ctx, lease.term);
            }
        });
    }

    fn on_lease_ended(&mut self, ctx: &Ctx<'_>, term: Term) {
        if self.former.hold.is_some_and(|(held, _)| held <= term) {
            self.clear_former_leader();
        }
        if self.lead_support.is_some_and(|lead_support| lead_support.term <= term) {
            self.set_lead_support(None);
        }
        if self.term_now() != term {
            return;
        }
        let Some(leader) = &mut self.leader else {
            self.forget_leader(ctx);
            self.elections.schedule_after_timeout(ctx.mono, self.config.election_timeout);
            return;
        };
        leader.end();
        match leader.after_end.take() {
            Some(AfterEnd::Transfer(to)) => {
                leader.transfer_deadline = Some(ctx.mono + TRANSFER_TIMEOUT);
                self.node.transfer_leader(to.0);
            }
            Some(AfterEnd::SelfTransfer) | None => leader.transfer_deadline = Some(ctx.mono),
        }
    }

    /// Campaigns for the next term after this leader's `EndLease` was applied (docs/design/leases.md, 5.4).
    pub(super) fn self_transfer(&mut self, ctx: &Ctx<'_>) {
        if self.persisted_index() != self.last().index || !self.promotable() || self.has_pending_conf() {
            return;
        }
        let term = self.node.raft.term;
        self.node.raft.become_follower(term, INVALID_ID);
        self.observe(ctx);
        self.node.raft.campaign(raft::CAMPAIGN_TRANSFER);
        self.elections.on_attempt(ctx.mono);
        self.observe(ctx);
    }
}
