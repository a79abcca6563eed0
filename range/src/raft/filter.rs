//! The message filter in front of raft-rs, as a pure function. Rules F1 to F5 and exceptions X1 to X3 are defined in
//! docs/design/leases.md, section 4.
//!
//! On its own, raft-rs would vote for any candidate with an up-to-date log, obey `MsgTimeoutNow` from any peer in its
//! term, and step down on any response with a higher term. The filter drops such messages when they would violate:
//! - *lead support*: a follower's commitment to vote for no other candidate while its store supports the leader's
//!   store;
//! - a *hold*: a deposed leader neither votes nor campaigns until its lease has expired;
//! - the leader's own lease.

use flotilla_storage::log::LeadSupport;
use flotilla_types::{LogIndex, Term, Timestamp};
use raft::eraftpb::{Message, MessageType};
use raft::{CAMPAIGN_TRANSFER, StateRole};

/// The replica state on which the filter decides.
pub(crate) struct FilterState {
    /// Whether the replica has a descriptor and data, as opposed to waiting for its first snapshot.
    pub(crate) initialised: bool,
    pub(crate) role: StateRole,
    pub(crate) term: u64,
    /// The replica id of the leader that raft-rs knows, or 0.
    pub(crate) leader: u64,
    /// The leader of the current term, even if `leader` was cleared.
    pub(crate) term_leader: u64,
    /// The index of the last log entry.
    pub(crate) last: u64,
    pub(crate) now: Timestamp,
    /// The replica's lead support, whether or not it is active.
    pub(crate) lead_support: Option<LeadSupport>,
    /// Whether the lead support still binds: this store still supports the store of that leader in the same epoch.
    pub(crate) lead_support_active: bool,
    /// A former leader's hold, or a current leader's term and `lead_support_until`.
    pub(crate) hold: Option<(Term, Timestamp)>,
    /// Whether a leader's message was accepted without active lead support within the last support duration.
    pub(crate) leader_heard: bool,
    /// Whether this replica is the leader and its lease has not expired.
    pub(crate) leased_leader: bool,
}

/// The filter's decision about a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Pass the message to raft-rs. If `forget_leader` is set, clear the known leader first.
    Step { forget_leader: bool },
    /// Drop the message. The string names the rule.
    Drop(&'static str),
    /// A peer is stranded at a higher term. End the lease through the log and campaign for the next term.
    CatchUp,
    /// The leader's commit index shows that this replica has lost entries that it acknowledged.
    LostTail { commit: LogIndex },
}

/// Returns whether the message passes the filter in any state. That holds for appends and append responses of the
/// current term, which are most of the traffic.
pub(crate) fn always_passes(m: &Message, term: u64) -> bool {
    m.term == term && term != 0 && matches!(m.get_msg_type(), MessageType::MsgAppend | MessageType::MsgAppendResponse)
}

impl FilterState {
    /// Returns the term of the hold, unless it has expired.
    fn active_hold(&self) -> Option<Term> {
        self.hold.and_then(|(term, until)| (self.now < until).then_some(term))
    }

    /// Returns whether lead support or a hold forbids this replica to vote or campaign.
    fn blocked(&self) -> bool {
        self.lead_support_active || self.active_hold().is_some()
    }

    /// Returns whether a vote request proves that the supported leader's lease has ended: the candidate is that leader
    /// (X1), is its transferee (X2), or has an entry of a later term (X3).
    fn is_overridden(&self, lead_support: &LeadSupport, m: &Message) -> bool {
        let leader_itself = m.from == lead_support.leader_replica.0 && m.term > lead_support.term.0;
        let transferred = m.context == CAMPAIGN_TRANSFER && m.term == lead_support.term.0 + 1;
        // The last comparison must be strict: every follower of the supported leader has entries of its term.
        leader_itself || transferred || m.log_term > lead_support.term.0
    }

    fn vote_request(&self, m: &Message) -> Verdict {
        if !self.initialised && m.log_term == 0 {
            // Neither replica has any entries, so the candidate knows nothing about earlier leases and reads.
            return Verdict::Drop("F1: uninitialised");
        }
        let mut forget = !self.lead_support_active && !self.leader_heard;
        if let Some(lead_support) = self.lead_support.as_ref().filter(|_| self.lead_support_active) {
            if !self.is_overridden(lead_support, m) {
                return Verdict::Drop("F1: lead support");
            }
            forget = true;
        }
        if self.active_hold().is_some_and(|hold_term| m.log_term <= hold_term.0) {
            return Verdict::Drop("F1: held");
        }
        // Never make a leader forget that it leads: raft-rs then rejects the vote request itself.
        Verdict::Step { forget_leader: forget && self.role != StateRole::Leader && self.leader != 0 }
    }

    fn timeout_now(&self, m: &Message) -> Verdict {
        let from_leader = m.term == self.term && m.from == self.term_leader;
        let lead_support_allows = !self.lead_support_active
            || self.lead_support.is_some_and(|lead_support| lead_support.leader_replica.0 == m.from);
        // The hold is checked in addition to rule F2: a message must not make a former leader campaign when it may not
        // do so on its own.
        if !self.initialised || !from_leader || !lead_support_allows || self.active_hold().is_some() {
            return Verdict::Drop("F2");
        }
        Verdict::Step { forget_leader: false }
    }

    fn other(&self, m: &Message, kind: MessageType) -> Verdict {
        use MessageType::{MsgAppend, MsgHeartbeat, MsgSnapshot};
        let from_leader = matches!(kind, MsgAppend | MsgHeartbeat | MsgSnapshot);
        if m.term > self.term && !from_leader {
            return match self.role {
                StateRole::Leader if self.leased_leader => Verdict::CatchUp,
                StateRole::Follower if self.blocked() => Verdict::Drop("F3: blocked"),
                _ => Verdict::Step { forget_leader: false },
            };
        }
        if kind == MsgHeartbeat && m.term >= self.term && m.commit > self.last {
            return Verdict::LostTail { commit: LogIndex(m.commit) };
        }
        Verdict::Step { forget_leader: false }
    }

    /// Applies the rules to a message. The caller has checked the range and replica ids.
    pub(crate) fn decide(&self, m: &Message) -> Verdict {
        use MessageType as T;
        let kind = m.get_msg_type();
        match kind {
            T::MsgRequestVote | T::MsgRequestPreVote => self.vote_request(m),
            T::MsgTimeoutNow => self.timeout_now(m),
            T::MsgPropose | T::MsgReadIndex | T::MsgTransferLeader | T::MsgReadIndexResp => Verdict::Drop("F4"),
            T::MsgHup | T::MsgBeat | T::MsgUnreachable | T::MsgSnapStatus | T::MsgCheckQuorum => {
                Verdict::Drop("F4: local")
            }
            _ if m.term == 0 => Verdict::Drop("F4: a message without a term"),
            _ => self.other(m, kind),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_of_the_current_term_pass_in_every_state() {
        let mut message = Message { term: 6, ..Message::default() };
        for kind in [MessageType::MsgAppend, MessageType::MsgAppendResponse] {
            message.set_msg_type(kind);
            assert!(always_passes(&message, 6) && !always_passes(&message, 5) && !always_passes(&message, 7));
            for role in [StateRole::Follower, StateRole::PreCandidate, StateRole::Candidate, StateRole::Leader] {
                for yes in [false, true] {
                    let view = FilterState {
                        initialised: yes,
                        role,
                        term: 6,
                        leader: 0,
                        term_leader: 0,
                        last: 9,
                        now: Timestamp::ZERO,
                        lead_support: None,
                        lead_support_active: yes,
                        hold: yes.then_some((Term(6), Timestamp::MAX)),
                        leader_heard: yes,
                        leased_leader: yes,
                    };
                    assert_eq!(view.decide(&message), Verdict::Step { forget_leader: false });
                }
            }
        }
    }
}
