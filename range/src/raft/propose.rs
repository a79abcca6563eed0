//! Leader operations: proposals, membership changes, ending the lease, ReadIndex, and snapshots for followers.

use bytes::Bytes;
use flotilla_storage::log::LogPos;
use flotilla_types::{LogIndex, ReplicaId, StoreId, Term};
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, ConfState, Entry, EntryType, Message, MessageType, Snapshot};
use raft::{Changer, INVALID_ID, ProgressState, SnapshotStatus, StateRole, Storage as _};

use super::group::Group;
use super::support::Ctx;
use super::types::{AfterEnd, ProposeError};
use super::wire;
use crate::message::Envelope;

/// A replica that lags by at most this many entries counts as caught up, and may become leader or voter
/// (docs/design/leases.md, 5.3). The value exceeds the entries that many concurrent writers keep in flight over a few
/// milliseconds. Nothing is appended after `EndLease`, so a transferee closes the gap quickly.
pub(crate) const CAUGHT_UP_LAG: u64 = 1024;

impl Group {
    /// Appends one entry and returns its position.
    fn append(&mut self, ctx: &Ctx<'_>, kind: EntryType, data: Bytes, context: Bytes) -> Result<LogPos, ProposeError> {
        let appended = self.guard(ctx, |group| {
            // Nothing may follow `EndLease` in its term (docs/design/leases.md, 3.5).
            let (term, leader) = (group.term_now(), &group.leader);
            let is_open = leader.as_ref().is_some_and(|leader| leader.term == term && !leader.ending);
            assert!(is_open, "a proposal in {term} is made by a leadership that has ended: {leader:?}");
            let before = group.node.raft.raft_log.last_index();
            let mut entry = Entry::default();
            entry.set_entry_type(kind);
            (entry.data, entry.context) = (data, context);
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgPropose);
            message.from = group.me.0;
            message.set_entries(vec![entry].into());
            // raft-rs drops the proposal during a leadership transfer, or above the limit on uncommitted bytes.
            let result = group.node.raft.step(message);
            group.observe(ctx);
            let after = group.node.raft.raft_log.last_index();
            (result.is_ok() && after == before + 1).then(|| LogPos { index: LogIndex(after), term: group.term_now() })
        });
        appended.ok_or(if self.quarantined.is_some() { ProposeError::Quarantined } else { ProposeError::Full })
    }

    fn check_leads(&self) -> Result<(), ProposeError> {
        match (&self.quarantined, self.node.raft.state) {
            (Some(_), _) => Err(ProposeError::Quarantined),
            // raft-rs would forward the proposal to the leader.
            (None, role) if role != StateRole::Leader => Err(ProposeError::NotLeader),
            _ => Ok(()),
        }
    }

    fn check_usable(&self) -> Result<(), ProposeError> {
        self.check_leads()?;
        if self.usable() { Ok(()) } else { Err(ProposeError::NotUsable) }
    }

    /// Returns whether this replica is a leader that has not yet proposed `LeaseStart`, which must be its first
    /// proposal.
    #[must_use]
    pub fn needs_lease_start(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| !leader.start_proposed)
    }

    /// Proposes the `LeaseStart` of this term. There is only one per term (docs/design/leases.md, I8).
    ///
    /// # Errors
    /// This replica is not the leader, has already proposed it, or raft-rs dropped the proposal.
    pub fn propose_lease_start(&mut self, ctx: &Ctx<'_>, data: Bytes) -> Result<LogPos, ProposeError> {
        self.check_leads()?;
        if !self.needs_lease_start() {
            return Err(ProposeError::NotUsable);
        }
        self.restart_probes();
        let at = self.append(ctx, EntryType::EntryNormal, data, Bytes::new())?;
        if let Some(leader) = &mut self.leader {
            leader.start_proposed = true;
        }
        Ok(at)
    }

    /// Makes the next proposal probe the followers again, and drops the probes that have not left yet.
    ///
    /// raft-rs probes with the empty entry of the new term, and sends nothing more until a follower has responded.
    /// `LeaseStart` would thus commit two round trips after the election instead of one.
    fn restart_probes(&mut self) {
        let raft = &mut self.node.raft;
        let probed: Vec<u64> =
            raft.prs().iter().filter(|(_, progress)| progress.state == ProgressState::Probe).map(|it| *it.0).collect();
        raft.msgs.retain(|message| message.get_msg_type() != MessageType::MsgAppend || !probed.contains(&message.to));
        raft.mut_prs().iter_mut().for_each(|(_, progress)| progress.resume());
    }

    /// Sets whether followers learn of each commit immediately, instead of with the next heartbeat.
    pub fn set_eager_commit_broadcast(&mut self, eager: bool) {
        self.node.skip_bcast_commit(!eager);
        if let Some(leader) = &mut self.leader {
            leader.eager_commit = eager;
        }
    }

    /// Proposes an ordinary command and returns its log position.
    ///
    /// # Errors
    /// This replica has no usable lease, or raft-rs dropped the proposal.
    pub fn propose(&mut self, ctx: &Ctx<'_>, data: Bytes) -> Result<LogPos, ProposeError> {
        self.check_usable()?;
        self.append(ctx, EntryType::EntryNormal, data, Bytes::new())
    }

    /// Proposes the `Unfreeze` of a range that is frozen for a merge, and whose leader therefore has no lease.
    ///
    /// # Errors
    /// This replica is not the leader, has yet to propose its `LeaseStart` or is ending its term, or raft-rs dropped
    /// the proposal.
    pub(crate) fn propose_without_lease(&mut self, ctx: &Ctx<'_>, data: Bytes) -> Result<LogPos, ProposeError> {
        self.check_leads()?;
        if !self.leader.as_ref().is_some_and(|leader| leader.start_proposed && !leader.ending) {
            return Err(ProposeError::NotUsable);
        }
        self.append(ctx, EntryType::EntryNormal, data, Bytes::new())
    }

    /// Returns whether `replica` has all of this leader's log, or lacks only entries that are probably in flight.
    #[must_use]
    pub fn is_nearly_caught_up(&self, replica: ReplicaId) -> bool {
        let (last, truncated) = (self.last().index.0, self.truncated().index.0);
        // After a lost message or a snapshot, a replica stays in `Probe` until it acknowledges a new entry, even if it
        // has the whole log.
        self.node.raft.prs().get(replica.0).is_some_and(|progress| match progress.state {
            ProgressState::Replicate => progress.matched + CAUGHT_UP_LAG >= last && progress.matched >= truncated,
            ProgressState::Probe => progress.matched == last,
            ProgressState::Snapshot => false,
        })
    }

    /// Checks that leadership can be transferred to `to` (docs/design/leases.md, 5.3). The caller checks the
    /// transferee's applied index, which it knows from heartbeat responses.
    ///
    /// # Errors
    /// The lease is not usable, a configuration change is pending, or `to` is not a caught-up voter on a live store
    /// that is in service.
    pub fn can_transfer(&self, ctx: &Ctx<'_>, to: ReplicaId) -> Result<(), ProposeError> {
        self.check_usable()?;
        if self.has_pending_conf() {
            return Err(ProposeError::PendingConf);
        }
        let conf = self.conf();
        // In a joint configuration, only a leader that is being demoted transfers. Any other leader completes the
        // change first.
        let may_transfer = conf.voters_outgoing.is_empty() || !conf.voters.contains(&self.me.0);
        let voter = conf.voters.contains(&to.0) && may_transfer && to != self.me;
        let support = ctx.support;
        let is_fit =
            |store| support.is_supported_by(store) && support.supports(store) && !support.is_peer_out_of_service(store);
        let eligible = voter && self.is_nearly_caught_up(to) && self.stores.get(to).is_some_and(is_fit);
        if eligible { Ok(()) } else { Err(ProposeError::IneligibleTransferee) }
    }

    /// Proposes `EndLease`. On success the leader serves nothing more in this term, and `lead_support_until` stops
    /// advancing. Once the entry is applied (`note_applied_lease`), the group carries out `then`
    /// (docs/design/leases.md, 5.3 and 5.4).
    ///
    /// Before this call, fail the pending ReadIndex reads and put the highest served timestamp into the command.
    ///
    /// # Errors
    /// The lease is not usable, the transferee is ineligible, or raft-rs dropped the proposal. The term continues.
    pub fn propose_end(&mut self, ctx: &Ctx<'_>, data: Bytes, then: AfterEnd) -> Result<LogPos, ProposeError> {
        self.check_usable()?;
        if let AfterEnd::Transfer(to) = then {
            self.can_transfer(ctx, to)?;
        }
        let at = self.append(ctx, EntryType::EntryNormal, data, Bytes::new())?;
        if let Some(leader) = &mut self.leader {
            leader.end();
            leader.after_end = Some(then);
            leader.wants_catch_up = false;
        }
        Ok(at)
    }

    /// Checks that `change` is valid for the current configuration and keeps this leader a voter.
    fn check_change(&self, change: &ConfChangeV2) -> Result<(), ProposeError> {
        let mut changer = Changer::new(self.node.raft.prs());
        let next = if change.leave_joint() {
            changer.leave_joint()
        } else if let Some(auto_leave) = change.enter_joint() {
            // An automatic leave can be missed when leadership changes (etcd#12136).
            if auto_leave {
                return Err(ProposeError::BadConf);
            }
            changer.enter_joint(false, &change.changes)
        } else {
            changer.simple(&change.changes)
        };
        let (next, _) = next.map_err(|_| ProposeError::BadConf)?;
        // A removed leader would not step down (raft-rs#584), so it must transfer leadership first
        // (docs/design/leases.md, 5.6).
        if next.to_conf_state().voters.contains(&self.me.0) { Ok(()) } else { Err(ProposeError::BadConf) }
    }

    /// Proposes a membership change, with `data` as the entry's context.
    ///
    /// raft-rs silently replaces an unacceptable change with an empty entry, so the change is validated here first. The
    /// caller must still check that the entry committed at the returned position is this change.
    ///
    /// # Errors
    /// The lease is not usable or not fully supported, another change is pending, the change is invalid, or raft-rs
    /// dropped the proposal.
    pub fn propose_conf_change(
        &mut self,
        ctx: &Ctx<'_>,
        change: &ConfChangeV2,
        data: Bytes,
    ) -> Result<LogPos, ProposeError> {
        self.check_usable()?;
        if self.has_pending_conf() {
            return Err(ProposeError::PendingConf);
        }
        self.check_change(change)?;
        // Configurations that are two steps apart need not share a quorum, so the current one must support the whole
        // lease (docs/design/leases.md, 5.5).
        self.stop_renewals();
        if self.quorum_support_until(ctx) < self.lead_support_until(ctx) {
            return Err(ProposeError::Unsupported);
        }
        let bytes = change.write_to_bytes().map_err(|_| ProposeError::BadConf)?;
        self.append(ctx, EntryType::EntryConfChangeV2, bytes.into(), data)
    }

    /// Applies a committed configuration change to raft-rs. Call this in log order, before `advance_applied`.
    ///
    /// # Errors
    /// The replica is quarantined, or the change is invalid for the current configuration. An invalid change is a no-op
    /// on every replica.
    pub fn apply_conf_change(&mut self, ctx: &Ctx<'_>, change: &ConfChangeV2) -> Result<ConfState, String> {
        let applied = self.guard(ctx, |group| {
            // The previous configuration must not extend the lease any further.
            group.stop_renewals();
            let result = group.node.apply_conf_change(change).map_err(|e| e.to_string());
            if group.is_leader() && !group.node.raft.promotable() {
                // raft-rs would let a removed leader lead forever without committing (raft-rs#584;
                // docs/design/leases.md, 5.6).
                let term = group.node.raft.term;
                group.node.raft.become_follower(term, INVALID_ID);
            }
            group.observe(ctx);
            Some(result)
        });
        applied.unwrap_or_else(|| Err("the replica is quarantined".to_owned()))
    }

    /// Starts a ReadIndex round (docs/design/leases.md, 6.3). `id` must be unique. The round is dropped without notice
    /// if the term ends.
    ///
    /// # Errors
    /// This replica is not a leader with a usable lease.
    pub fn read_index(&mut self, ctx: &Ctx<'_>, id: u64) -> Result<(), ProposeError> {
        self.check_usable()?;
        // raft-rs silently drops a ReadIndex until the leader has committed an entry in its term (raft-rs#569).
        if !self.node.raft.commit_to_current_term() {
            return Err(ProposeError::NotUsable);
        }
        self.guard(ctx, |group| {
            group.node.read_index(id.to_be_bytes().to_vec());
            group.observe(ctx);
        });
        Ok(())
    }

    /// Returns the applied position and the `MsgSnapshot` for a snapshot at that position, or `None` if `to` no longer
    /// needs one. The engine snapshot must be taken at exactly that position.
    #[must_use]
    pub fn snapshot_envelope(&self, to: ReplicaId) -> Option<(LogPos, Envelope)> {
        if !self.is_leader() || self.node.raft.prs().get(to.0)?.state != ProgressState::Snapshot {
            return None;
        }
        let mut snapshot: Snapshot = self.view().snapshot(0, to.0).ok()?;
        snapshot.mut_metadata().set_conf_state(self.conf());
        let at = self.applied();
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgSnapshot);
        (message.from, message.to, message.term) = (self.me.0, to.0, self.node.raft.term);
        message.set_snapshot(snapshot);
        let message = wire::write(message);
        Some((at, Envelope { range: self.range, from: self.me, to, lead_epoch: 0, message }))
    }

    /// Reports the outcome of a snapshot transfer. Must be called for every element of `Outbox::wants_snapshot`.
    pub fn report_snapshot(&mut self, ctx: &Ctx<'_>, to: ReplicaId, delivered: bool) {
        let status = if delivered { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.guard(ctx, |group| {
            group.node.report_snapshot(to.0, status);
            group.observe(ctx);
        });
    }

    /// Reports to raft-rs that messages to `store` were lost.
    pub fn unreachable(&mut self, ctx: &Ctx<'_>, store: StoreId) {
        self.guard(ctx, |group| {
            let on_store = group.stores.iter().filter(|(_, at)| *at == store).map(|(replica, _)| replica.0);
            for replica in on_store.collect::<Vec<_>>() {
                group.node.report_unreachable(replica);
            }
            group.observe(ctx);
        });
    }

    /// Returns the current term. A command is valid only in the term in which it was evaluated (docs/design/leases.md,
    /// 3.5).
    #[must_use]
    pub fn term(&self) -> Term {
        self.role().term
    }
}
