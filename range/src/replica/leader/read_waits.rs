//! Reads that the lease does not cover (docs/design/leases.md, 6.2 and 6.3).
//!
//! Such a read first waits for the clock if its timestamp is in the future. It then waits for a ReadIndex round
//! (Ongaro's thesis, section 6.4), which proves that this replica still led after the read arrived. The round's
//! heartbeats carry this store's clock to a quorum, so every later leader writes above the read.

use std::time::Duration;

use flotilla_types::{LogIndex, Timestamp, nanoseconds};

use crate::event::Effect;
use crate::raft::{Ctx, Group};
use crate::replica::clock_queue::{ClockQueue, Due};
use crate::replica::request::{LeadershipProof, PendingRequest};

/// A ReadIndex round in flight. raft-rs repeats it with every heartbeat until a quorum responds or the term ends.
struct Round {
    id: u64,
    proof: LeadershipProof,
    /// The commit index of the round, once a quorum has confirmed it. The reads continue when it is applied.
    index: Option<LogIndex>,
    reads: Vec<PendingRequest>,
}

/// Requests that wait for the clock or for a ReadIndex round. They hold no latches.
#[derive(Default)]
pub(super) struct ReadWaits {
    future_reads: ClockQueue<PendingRequest>,
    /// Reads that arrived after the current round began.
    next_round: Vec<PendingRequest>,
    round: Option<Round>,
    last_round_id: u64,
}

impl ReadWaits {
    pub(super) fn is_empty(&self) -> bool {
        self.future_reads.is_empty() && self.next_round.is_empty() && self.round.is_none()
    }

    pub(super) fn len(&self) -> usize {
        self.future_reads.len() + self.next_round.len() + self.round.as_ref().map_or(0, |round| round.reads.len())
    }

    /// Queues a request that has to read at `at`.
    pub(super) fn wait(&mut self, ctx: &Ctx<'_>, at: Timestamp, pending: PendingRequest, effects: &mut Vec<Effect>) {
        if at > ctx.now {
            effects.push(Effect::Count("flotilla_reads_awaiting_clock_total", 1));
            self.future_reads.push(ctx, at, pending.deadline, pending);
        } else {
            effects.push(Effect::Count("flotilla_read_index_total", 1));
            self.next_round.push(pending);
        }
    }

    /// Removes the reads whose timestamp the clock has reached, and all reads whose deadline has passed.
    pub(super) fn take_due(&mut self, ctx: &Ctx<'_>) -> Due<PendingRequest> {
        let mut due = self.future_reads.take_due(ctx);
        let is_expired = |pending: &mut PendingRequest| pending.deadline <= ctx.mono;
        due.expired.extend(self.next_round.extract_if(.., is_expired));
        if let Some(round) = &mut self.round {
            due.expired.extend(round.reads.extract_if(.., is_expired));
        }
        due
    }

    /// Starts one round for all reads that need one, unless a round is already in flight.
    pub(super) fn start_round(&mut self, group: &mut Group, ctx: &Ctx<'_>) {
        let term = group.term();
        if let Some(obsolete) = self.round.take_if(|round| round.proof.term != term || round.reads.is_empty()) {
            self.next_round.extend(obsolete.reads);
        }
        if self.round.is_some() || self.next_round.is_empty() {
            return;
        }
        // Deriving the id from the time keeps it unique in this process even when this queue is recreated.
        self.last_round_id = (self.last_round_id + 1).max(nanoseconds(ctx.mono));
        // Every message sent from now on carries a later clock reading, which a follower observes before it responds.
        let proof = LeadershipProof { term, before: ctx.now.next() };
        match group.read_index(ctx, self.last_round_id) {
            Ok(()) => {
                let reads = std::mem::take(&mut self.next_round);
                self.round = Some(Round { id: self.last_round_id, proof, index: None, reads });
            }
            Err(error) => tracing::debug!(%error, "could not start a ReadIndex round; retrying on the next tick"),
        }
    }

    /// Records that a quorum confirmed round `id` at commit index `index`.
    pub(super) fn confirm_round(&mut self, id: u64, index: LogIndex) {
        if let Some(round) = self.round.as_mut().filter(|round| round.id == id) {
            round.index = Some(index);
        }
    }

    /// Removes the reads of the current round, with its proof attached, if it is confirmed and its index is applied.
    pub(super) fn take_confirmed(&mut self, applied: LogIndex) -> Vec<PendingRequest> {
        let is_complete = |round: &mut Round| round.index.is_some_and(|index| index <= applied);
        let Some(round) = self.round.take_if(is_complete) else { return Vec::new() };
        round.reads.into_iter().map(|pending| PendingRequest { proof: Some(round.proof), ..pending }).collect()
    }

    pub(super) fn take_all(&mut self) -> Vec<PendingRequest> {
        let mut reads = std::mem::take(&mut self.next_round);
        reads.extend(self.round.take().into_iter().flat_map(|round| round.reads));
        reads.extend(self.future_reads.take_all());
        reads
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        let reads = self.round.iter().flat_map(|round| &round.reads).chain(&self.next_round);
        reads.map(|pending| pending.deadline).chain(self.future_reads.next_wake()).min()
    }
}
