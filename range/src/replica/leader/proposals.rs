//! Commands that are in the Raft log and not applied yet, with the callers that wait for them.
//!
//! A proposed command can take effect after its caller has timed out. The caller therefore receives an ambiguous result
//! at its deadline, and the command keeps its latches until its entry is applied (docs/design/leases.md, 6.5).

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_storage::log::LogPos;
use flotilla_types::{LogIndex, RangeReply, Term};

use crate::codec::entry::{EntryCommand, EntryCommands};
use crate::concurrency::latches::LatchId;
use crate::event::CallerId;
use crate::replica::request::Block;

/// Maximum bytes of commands in one entry. A single larger command gets an entry of its own.
const MAX_ENTRY_BYTES: usize = 1 << 20;

/// One proposed command.
pub(super) struct Proposal {
    /// `None` if the caller already has its reply, because it timed out.
    pub(super) caller: Option<CallerId>,
    pub(super) latch: LatchId,
    /// The reply to send if the command takes effect.
    pub(super) reply: RangeReply,
    pub(super) deadline: Duration,
    /// Whether the beginning of `Phase::Consensus` was reported.
    pub(super) is_sampled: bool,
    /// Keeps the holders of read leases from serving the written keys until the command is applied.
    pub(super) _block: Option<Block>,
}

/// Collects the commands for the next Raft entry.
#[derive(Default)]
pub(super) struct EntryBuilder {
    commands: EntryCommands,
    proposals: Vec<Proposal>,
    entry_bytes: usize,
    total_bytes: usize,
}

impl EntryBuilder {
    pub(super) fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Returns the bytes of all commands pushed so far, including those of entries already taken.
    pub(super) const fn total_bytes(&self) -> usize {
        self.total_bytes
    }

    /// Returns whether a command of `bytes` can join the current entry.
    pub(super) fn fits(&self, bytes: usize) -> bool {
        self.is_empty() || self.entry_bytes + bytes <= MAX_ENTRY_BYTES
    }

    pub(super) fn push(&mut self, command: EntryCommand, proposal: Proposal) {
        self.entry_bytes += command.body.len();
        self.total_bytes += command.body.len();
        self.commands.push(command);
        self.proposals.push(proposal);
    }

    /// Adds a small command that no caller waits for.
    pub(super) fn push_internal(&mut self, command: EntryCommand) {
        self.commands.push(command);
    }

    /// Removes the contents of the current entry and starts the next one.
    pub(super) fn take(&mut self) -> (EntryCommands, Vec<Proposal>) {
        self.entry_bytes = 0;
        (std::mem::take(&mut self.commands), std::mem::take(&mut self.proposals))
    }
}

/// The commands of one Raft entry, with the term and the monotonic time at which they were proposed.
pub(super) struct ProposedEntry {
    pub(super) term: Term,
    pub(super) proposed_at: Duration,
    pub(super) proposals: Vec<Proposal>,
}

/// The proposed commands, by the index of their entry.
#[derive(Default)]
pub(super) struct Proposals {
    entries: BTreeMap<LogIndex, ProposedEntry>,
    /// The number of proposals in `entries`.
    commands: usize,
    /// A lower bound for the deadlines of the waiting callers. It is recomputed when it passes, not when entries apply.
    earliest_deadline: Option<Duration>,
    has_new: bool,
}

fn earliest_deadline<'a>(proposals: impl IntoIterator<Item = &'a Proposal>) -> Option<Duration> {
    proposals.into_iter().filter(|proposal| proposal.caller.is_some()).map(|proposal| proposal.deadline).min()
}

impl Proposals {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the number of proposed commands.
    pub(super) const fn len(&self) -> usize {
        self.commands
    }

    pub(super) fn insert(&mut self, pos: LogPos, mono: Duration, proposals: Vec<Proposal>) {
        self.commands += proposals.len();
        self.has_new = true;
        self.earliest_deadline = self.earliest_deadline.into_iter().chain(earliest_deadline(&proposals)).min();
        let latest = self.entries.last_key_value().map(|(index, _)| *index);
        assert!(latest < Some(pos.index), "an entry is proposed at {pos:?}, which is not after {latest:?}");
        self.entries.insert(pos.index, ProposedEntry { term: pos.term, proposed_at: mono, proposals });
    }

    /// Removes and returns the commands proposed at `index`.
    pub(super) fn remove(&mut self, index: LogIndex) -> Option<ProposedEntry> {
        // A skipped proposal would keep its latches for the rest of the term.
        let oldest = self.entries.first_key_value().map_or(index, |(oldest, _)| *oldest);
        assert!(oldest >= index, "entry {index} is applied before the proposal at {oldest}");
        self.entries.remove(&index).inspect(|entry| self.commands -= entry.proposals.len())
    }

    /// Returns all callers that still wait for a reply.
    pub(super) fn into_callers(self) -> impl Iterator<Item = CallerId> {
        self.entries.into_values().flat_map(|entry| entry.proposals).filter_map(|proposal| proposal.caller)
    }

    /// Detaches and returns the callers whose deadline has passed. Their commands stay.
    pub(super) fn take_expired(&mut self, mono: Duration) -> Vec<CallerId> {
        if self.earliest_deadline.is_none_or(|earliest| mono < earliest) {
            return Vec::new();
        }
        let proposals = self.entries.values_mut().flat_map(|entry| &mut entry.proposals);
        let expired = proposals.filter(|proposal| proposal.deadline <= mono);
        let callers = expired.filter_map(|proposal| proposal.caller.take()).collect();
        self.earliest_deadline = earliest_deadline(self.entries.values().flat_map(|entry| &entry.proposals));
        callers
    }

    pub(super) const fn next_deadline(&self) -> Option<Duration> {
        self.earliest_deadline
    }

    /// Returns whether an entry was inserted since the last call.
    pub(super) fn take_has_new(&mut self) -> bool {
        std::mem::take(&mut self.has_new)
    }

    /// Returns when the oldest unapplied entry was proposed.
    pub(super) fn oldest_proposed_at(&self) -> Option<Duration> {
        self.entries.first_key_value().map(|(_, entry)| entry.proposed_at)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Reply, Timestamp};

    use super::*;
    use crate::concurrency::latches::Latches;

    #[test]
    fn callers_expire_at_their_deadlines_after_an_earlier_entry_is_applied() {
        let mut latches = Latches::default();
        let mut due_at = |second| {
            let reply = RangeReply::new(Timestamp::ZERO, Reply::Protected);
            let (latch, _) = latches.acquire(Vec::new());
            Proposal {
                caller: Some(CallerId(second)),
                latch,
                reply,
                deadline: Duration::from_secs(second),
                is_sampled: false,
                _block: None,
            }
        };
        let at = |index| LogPos { index: LogIndex(index), term: Term(1) };
        let mut proposals = Proposals::default();
        proposals.insert(at(1), Duration::ZERO, vec![due_at(3)]);
        proposals.insert(at(2), Duration::ZERO, vec![due_at(9), due_at(5)]);
        assert!(proposals.remove(LogIndex(1)).is_some());
        let mut expired = |second| proposals.take_expired(Duration::from_secs(second));
        assert_eq!([expired(2), expired(4), expired(5), expired(8)], [vec![], vec![], vec![CallerId(5)], vec![]]);
        assert_eq!(proposals.next_deadline(), Some(Duration::from_secs(9)));
        assert_eq!(proposals.take_expired(Duration::from_secs(10)), [CallerId(9)]);
        assert_eq!(proposals.next_deadline(), None);
    }
}
