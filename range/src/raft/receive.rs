//! Handles messages from other stores: validates them, filters them, and steps raft-rs.

use bytes::Bytes;
use flotilla_types::{RangeId, ReplicaId, StoreId, Term};
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{INVALID_ID, StateRole};

use super::filter::{FilterState, Verdict, always_passes};
use super::group::Group;
use super::support::Ctx;
use super::types::QuarantineReason;
use super::wire;
use crate::codec::entry::verify;
use crate::message::{Envelope, RaftHeartbeat, RaftHeartbeatResponse};

/// Returns whether an entry's checksum is valid. The empty entry of a new leader has no checksum.
fn has_valid_checksum(range: RangeId, entry: &Entry) -> bool {
    match entry.get_entry_type() {
        EntryType::EntryNormal => entry.data.is_empty() || verify(range, &entry.data).is_ok(),
        // A configuration change carries its command in the context, because raft-rs owns the data field.
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => verify(range, &entry.context).is_ok(),
    }
}

/// Returns whether an append's entries follow its previous index without a gap. raft-rs does not check this, and would
/// acknowledge entries that it never received.
pub(super) fn is_contiguous(message: &Message) -> bool {
    message.get_msg_type() != MessageType::MsgAppend
        || message.entries.iter().zip(1..).all(|(entry, offset)| message.index.checked_add(offset) == Some(entry.index))
}

impl Group {
    /// Handles a Raft message. `MsgSnapshot` is ignored here and must go through `receive_snapshot`.
    pub fn receive(&mut self, ctx: &Ctx<'_>, from: StoreId, envelope: &Envelope) {
        self.receive_kind(ctx, from, envelope, false);
    }

    /// Handles a `MsgSnapshot` whose frames have all been verified.
    pub fn receive_snapshot(&mut self, ctx: &Ctx<'_>, from: StoreId, envelope: &Envelope) {
        self.receive_kind(ctx, from, envelope, true);
    }

    fn receive_kind(&mut self, ctx: &Ctx<'_>, from: StoreId, envelope: &Envelope, snapshot: bool) {
        if envelope.range != self.range || envelope.to != self.me {
            return;
        }
        self.guard(ctx, |group| {
            let Some(message) = wire::parse(&envelope.message, group.config.message_bytes_max) else { return };
            let expected = (message.get_msg_type() == MessageType::MsgSnapshot) == snapshot;
            if group.config.safety.verifies_entries()
                && !message.entries.iter().all(|entry| has_valid_checksum(group.range, entry))
            {
                // Keep entries that were corrupted in transit out of the log. The leader resends them.
                tracing::warn!(range = %group.range, %from, "dropping a Raft message with an entry checksum mismatch");
                return;
            }
            if expected && is_contiguous(&message) && message.from == envelope.from.0 && message.to == envelope.to.0 {
                group.filter_and_step(ctx, from, message, envelope.lead_epoch);
            }
        });
    }

    /// Handles a coalesced heartbeat from a leader.
    pub fn receive_heartbeat(&mut self, ctx: &Ctx<'_>, from: StoreId, heartbeat: &RaftHeartbeat) {
        if heartbeat.range != self.range || heartbeat.to != self.me {
            return;
        }
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgHeartbeat);
        (message.from, message.to, message.term) = (heartbeat.from.0, heartbeat.to.0, heartbeat.term.0);
        message.commit = heartbeat.commit.0;
        self.guard(ctx, |group| group.filter_and_step(ctx, from, message, 0));
    }

    /// Handles a coalesced heartbeat response from a follower.
    pub fn receive_heartbeat_response(&mut self, ctx: &Ctx<'_>, from: StoreId, response: &RaftHeartbeatResponse) {
        if response.range != self.range || response.to != self.me {
            return;
        }
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgHeartbeatResponse);
        (message.from, message.to, message.term) = (response.from.0, response.to.0, response.term.0);
        (message.commit, message.context) = (response.commit.0, Bytes::new());
        self.guard(ctx, |group| group.filter_and_step(ctx, from, message, response.lead_epoch));
    }

    /// Handles a `Release` from the former leader `replica`, which ends the lead support given to it
    /// (docs/design/leases.md, 5.2).
    pub fn receive_release(&mut self, ctx: &Ctx<'_>, replica: ReplicaId, term: Term) {
        self.guard(ctx, |group| {
            let supported = group.lead_support.is_some_and(|p| p.leader_replica == replica && p.term <= term);
            if supported {
                group.set_lead_support(None);
            }
            let followed = group.node.raft.leader_id == replica.0 && group.term_now() <= term;
            if supported || followed {
                group.forget_leader(ctx);
                group.schedule_ranked_election(ctx, replica);
            }
        });
    }

    fn filter_state(&mut self, ctx: &Ctx<'_>) -> FilterState {
        let mut until = self.lead_support_until(ctx);
        if until <= ctx.now {
            // Another shard may have renewed read leases with a later view of store liveness.
            until = self.stop_renewals();
        }
        // An applied `EndLease` frees the leader as well as its followers (docs/design/leases.md, 3.7).
        let ended = self.lease.ended_in(self.term_now());
        let raft = &self.node.raft;
        let silent = ctx.mono.saturating_sub(self.elections.last_leader_contact) >= self.config.election_timeout;
        FilterState {
            initialised: self.initialised,
            role: raft.state,
            term: raft.term,
            leader: raft.leader_id,
            term_leader: if self.term_leader.0 == raft.term { self.term_leader.1 } else { INVALID_ID },
            last: raft.raft_log.last_index(),
            now: ctx.now,
            lead_support: self.lead_support,
            lead_support_active: self.lead_support_is_active(ctx),
            hold: match &self.leader {
                Some(leader) => (!ended).then_some((leader.term, until)),
                None => self.former.hold,
            },
            leader_heard: self.elections.heard_without_support && !silent,
            leased_leader: self.is_leader() && !ended && ctx.now < until,
        }
    }

    pub(super) fn filter_and_step(&mut self, ctx: &Ctx<'_>, from: StoreId, message: Message, lead_epoch: u64) {
        if self.ignores_old_leader(ctx, from, &message) {
            return;
        }
        if always_passes(&message, self.node.raft.term) {
            return self.step(ctx, from, message, lead_epoch);
        }
        match self.filter_state(ctx).decide(&message) {
            Verdict::Drop(_) => {}
            Verdict::CatchUp => {
                if let Some(leader) = &mut self.leader {
                    leader.wants_catch_up |= !leader.ending;
                }
            }
            Verdict::LostTail { commit } => {
                let last = self.last().index;
                self.quarantine(ctx, QuarantineReason::LostTail { commit, last });
            }
            Verdict::Step { forget_leader } => {
                if forget_leader {
                    self.forget_leader(ctx);
                }
                self.step(ctx, from, message, lead_epoch);
            }
        }
    }

    /// Passes a message to raft-rs. `lead_epoch` is the epoch of the lead support that a response reports, or 0.
    fn step(&mut self, ctx: &Ctx<'_>, from: StoreId, message: Message, lead_epoch: u64) {
        use MessageType::{MsgAppend, MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse, MsgSnapshot};
        let (kind, sender, term) = (message.get_msg_type(), message.from, message.term);
        // Record the sender's store, so that a replica without a current descriptor can respond.
        self.stores.learn(ReplicaId(sender), from);
        if matches!(kind, MsgAppendResponse | MsgHeartbeatResponse) {
            self.fortify(ReplicaId(sender), term, lead_epoch);
        }
        if kind == MessageType::MsgRequestPreVote {
            self.on_pre_vote(ctx, &message);
        } else if kind == MessageType::MsgRequestVote {
            self.wait_for_candidate(ctx, sender, term);
        }
        // An error means that raft-rs dropped the message, for example because the sender is not in the configuration.
        let _ = self.node.step(message);
        self.observe(ctx);
        let raft = &self.node.raft;
        let accepted = raft.state == StateRole::Follower && raft.leader_id == sender && raft.term == term;
        if matches!(kind, MsgAppend | MsgHeartbeat | MsgSnapshot) && accepted {
            self.support_leader(ctx, from);
            let supported = self.lead_support_is_active(ctx);
            self.elections.on_leader_message(ctx.mono, self.config.election_timeout, supported);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::entry::Payload;

    #[test]
    fn corrupt_or_foreign_entry_is_detected() {
        let data = Payload { term: Term(6), commands: Default::default() }.encode(RangeId(7));
        let mut entry = Entry { data: data.clone(), ..Entry::default() };
        assert!(has_valid_checksum(RangeId(7), &entry));
        assert!(!has_valid_checksum(RangeId(8), &entry));
        let mut flipped = data.to_vec();
        flipped[9] ^= 4;
        entry.data = flipped.into();
        assert!(!has_valid_checksum(RangeId(7), &entry));
        assert!(has_valid_checksum(RangeId(7), &Entry::default()), "a new leader's empty entry");
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        entry.context = data;
        assert!(has_valid_checksum(RangeId(7), &entry));
        entry.context = Bytes::new();
        assert!(!has_valid_checksum(RangeId(7), &entry));
    }

    /// Regression test: append batching in raft-rs merged an earlier entry into an empty append. In the simulator, a
    /// follower whose log ended at 127 acknowledged index 128, and the leader committed it.
    #[test]
    fn append_with_non_contiguous_entries_is_rejected() {
        let append = |index: u64, entries: &[u64]| {
            let entries = entries.iter().map(|index| Entry { index: *index, ..Entry::default() });
            let mut message = Message { index, entries: entries.collect(), ..Message::default() };
            message.set_msg_type(MessageType::MsgAppend);
            message
        };
        assert!(is_contiguous(&append(127, &[])) && is_contiguous(&append(126, &[127, 128])));
        assert!(!is_contiguous(&append(127, &[127])), "begins below");
        assert!(!is_contiguous(&append(126, &[128])), "begins above");
        assert!(!is_contiguous(&append(126, &[127, 129])), "a gap");
        assert!(!is_contiguous(&append(u64::MAX - 1, &[u64::MAX, 0])), "the index wraps around");
    }
}
