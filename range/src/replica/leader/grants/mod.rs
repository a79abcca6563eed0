//! The leader's side of read leases (docs/design/read-leases.md).
//!
//! A read lease lets another replica, its *holder*, serve consistent reads. The leader gives it in messages called
//! *grants*. Each grant lists all *blocked* keys, which the holder must not serve because a write is in flight.
//!
//! A write first blocks its keys. It continues once each holder has acknowledged a grant that lists them, or that
//! holder's lease has expired. The write keeps its [`Block`] until it is applied or has failed.
//!
//! A write holds no latches while it waits for the holders. Writes to the same keys can therefore wait concurrently,
//! and the leader's own reads do not wait at all.
//!
//! | module | responsibility |
//! |---|---|
//! | this module | sending grants, and the writes that wait for their acknowledgements |
//! | `holder` | what the leader knows about one holder |
//! | `blocks` | the blocked keys |
//! | `requests` | the calls from the leader's request path |

mod blocks;
mod holder;
mod requests;

use std::collections::VecDeque;
use std::time::Duration;

use flotilla_types::{KeySpan, LogIndex, SafetyRule, StoreId, Timestamp, TxnId};

use self::blocks::Blocks;
use self::holder::Holder;
use crate::concurrency::timestamp_cache::TimestampCache;
use crate::event::Effect;
use crate::iteration::IterationOutput;
use crate::message::{Grant, GrantAck, GrantId, PeerMessage, ReadLeaseMessage};
use crate::raft::Ctx;
use crate::read_lease::Renewals;
use crate::replica::core::ReplicaCore;
use crate::replica::request::{Block, PendingRequest};

/// After revoking all grants, the leader gives no new ones for this long, so that it can propose `EndLease`.
const REVOKED_FOR: Duration = Duration::from_millis(500);
/// How long, beyond two round trips, the keys of a rejected write stay blocked for its transaction's next attempt.
const RETRY_TIME: Duration = Duration::from_millis(20);

/// A write that waits for the holders.
struct Waiting {
    pending: PendingRequest,
    /// The first grant that lists its keys.
    sequence: u64,
    /// The grants before `sequence`, which do not list its keys, have all expired at this timestamp.
    expiry: Timestamp,
    /// The monotonic time at which the wait began.
    since: Duration,
}

/// The parts of the leader that record its holders' reads, so that later writes land above them.
///
/// Here and below, `follows` is always true in production. The simulator omits rules to test its own checks.
struct ReadRecorder<'a> {
    core: &'a mut ReplicaCore,
    reads: &'a mut TimestampCache,
}

impl ReadRecorder<'_> {
    fn record(&mut self, span: &KeySpan, at: Timestamp, owner: Option<TxnId>) {
        if self.core.group.follows(SafetyRule::TimestampCache) {
            self.reads.read(span, at, owner);
            self.core.record_served(at);
        }
    }

    /// Accounts for a holder whose reads are unknown, except that they are not above `at`.
    fn record_unknown(&mut self, at: Timestamp) {
        if self.core.group.follows(SafetyRule::ExpiryFloor) {
            self.reads.raise_low_water(at);
            self.core.record_served(at);
        }
    }
}

/// The read leases of a range during one term.
pub(super) struct Grantor {
    /// The holders that the replicated state names, and former ones whose leases may not have ended yet.
    holders: Vec<Holder>,
    blocks: Blocks,
    /// In the order of their `sequence`.
    waiting: VecDeque<Waiting>,
    /// A lower bound for the deadlines of the waiting requests.
    earliest_deadline: Option<Duration>,
    /// The sequence number of the last grant. The grants of one raftstore iteration share a number.
    sequence: u64,
    /// The last log index from before the range had holders. The writes up to it have not blocked their keys, so no
    /// lease is granted until it is applied.
    index_at_start: LogIndex,
    /// Whether the leader waits for all leases to end.
    is_revoking: bool,
    /// No lease is granted before this monotonic time.
    paused_until: Duration,
    /// The monotonic time at which `send` must run again.
    wake_at: Option<Duration>,
}

impl Grantor {
    /// Returns the state of a leader that has no holders yet, or `None` if the range's state names no other store
    /// as a holder. `sequence` is the number of the last grant of this term.
    fn start(core: &ReplicaCore, sequence: u64) -> Option<Box<Self>> {
        holder::named(core).next()?;
        Some(Box::new(Self {
            holders: Vec::new(),
            blocks: Blocks::default(),
            waiting: VecDeque::new(),
            earliest_deadline: None,
            sequence,
            index_at_start: core.group.last().index,
            is_revoking: false,
            paused_until: Duration::ZERO,
            wake_at: None,
        }))
    }

    /// Returns whether there is no holder left, and nothing that waits for one.
    fn is_unused(&self) -> bool {
        self.holders.is_empty() && self.waiting.is_empty()
    }

    /// Returns the number of waiting writes.
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Returns whether all holders have acknowledged the block of the oldest waiting write.
    pub(super) fn has_work(&self) -> bool {
        self.waiting.front().is_some_and(|oldest| self.is_acknowledged(oldest.sequence))
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.wake_at.into_iter().chain(self.earliest_deadline).min()
    }

    fn is_acknowledged(&self, sequence: u64) -> bool {
        self.holders.iter().all(|holder| holder.has_blocked(sequence))
    }

    /// Returns the round-trip time to the farthest holder.
    fn round_trip(&self) -> Duration {
        self.holders.iter().filter_map(Holder::round_trip).max().unwrap_or_default()
    }

    /// Returns whether `pending` has a block from this leader, for which it has already waited.
    fn owns_block_of(&self, pending: &PendingRequest) -> bool {
        pending.block.as_ref().is_some_and(|block| self.blocks.owns(block))
    }

    /// Blocks `spans` for a write. Returns the write if it need not wait, and otherwise keeps it for `take_ready`.
    fn block(
        &mut self,
        leader: &mut ReadRecorder<'_>,
        ctx: &Ctx<'_>,
        mut pending: PendingRequest,
        spans: Vec<KeySpan>,
    ) -> Option<PendingRequest> {
        pending.block = pending.txn().and_then(|txn| self.blocks.take_retained(txn, &spans));
        if pending.block.is_some() {
            return Some(pending);
        }
        pending.block = Some(self.blocks.insert(spans));
        // Renewals would keep extending the grants that do not list these keys.
        self.holders.iter_mut().for_each(|holder| holder.stop_renewing(leader, ctx));
        let (sequence, expiry) = (self.sequence + 1, self.holders.iter().map(Holder::until).max().unwrap_or_default());
        // Zero means that no holder has a lease.
        if expiry == Timestamp::ZERO || !leader.core.group.follows(SafetyRule::WaitForHolders) {
            return Some(pending);
        }
        self.earliest_deadline = Some(self.earliest_deadline.map_or(pending.deadline, |at| at.min(pending.deadline)));
        self.waiting.push_back(Waiting { pending, sequence, expiry, since: ctx.mono });
        None
    }

    /// Briefly keeps the block of a rejected write, so that the transaction's next attempt need not wait for the
    /// holders. Otherwise their reads during each wait could push the transaction's timestamp again and again.
    pub(super) fn retain(&mut self, txn: TxnId, block: Block, mono: Duration) {
        self.blocks.retain(txn, block, mono + self.round_trip() * 2 + RETRY_TIME);
    }

    /// Removes the writes that no longer wait for any holder.
    fn take_ready(
        &mut self,
        leader: &mut ReadRecorder<'_>,
        ctx: &Ctx<'_>,
        effects: &mut Vec<Effect>,
    ) -> Vec<PendingRequest> {
        let mut ready = Vec::new();
        while let Some(&Waiting { sequence, expiry, since, .. }) = self.waiting.front() {
            for holder in self.holders.iter_mut().filter(|holder| !holder.has_blocked(sequence)) {
                // The holder's grants from `sequence` on may last longer, but they block the write's keys.
                let end = expiry.min(holder.until());
                if ctx.now < end {
                    return ready;
                }
                leader.record_unknown(end);
                holder.on_overdue(leader.core, ctx.mono);
                holder.stop_renewing(leader, ctx);
            }
            effects.push(Effect::Timing("flotilla_read_lease_write_wait_seconds", ctx.mono.saturating_sub(since)));
            ready.extend(self.waiting.pop_front().map(|waiting| waiting.pending));
        }
        self.earliest_deadline = None;
        ready
    }

    /// Removes the waiting writes whose deadline has passed.
    fn take_expired(&mut self, mono: Duration) -> Vec<PendingRequest> {
        if self.earliest_deadline.is_none_or(|earliest| mono < earliest) {
            return Vec::new();
        }
        let (expired, waiting): (VecDeque<_>, _) = self.waiting.drain(..).partition(|it| it.pending.deadline <= mono);
        self.waiting = waiting;
        self.earliest_deadline = self.waiting.iter().map(|waiting| waiting.pending.deadline).min();
        expired.into_iter().map(|waiting| waiting.pending).collect()
    }

    /// Removes all waiting writes. Holders may still serve their keys, so they must not be evaluated in this term.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = PendingRequest> {
        self.earliest_deadline = None;
        self.waiting.drain(..).map(|waiting| waiting.pending)
    }

    /// Revokes all grants, and returns whether no holder can serve any longer. All their reads are then recorded. The
    /// caller repeats this until it succeeds.
    pub(super) fn revoke_all(&mut self, mono: Duration) -> bool {
        self.is_revoking = self.holders.iter().any(|holder| holder.until() > Timestamp::ZERO);
        self.paused_until = mono + REVOKED_FOR;
        !self.is_revoking
    }

    /// Returns whether a holder that has no lease may get one now.
    fn may_grant(&self, core: &ReplicaCore, mono: Duration) -> bool {
        !self.is_revoking && mono >= self.paused_until && core.state.applied.pos.index >= self.index_at_start
    }

    /// Handles an acknowledgement of the current term from the store `from`.
    fn on_ack(&mut self, leader: &mut ReadRecorder<'_>, ctx: &Ctx<'_>, from: StoreId, ack: &GrantAck) {
        let may_grant = self.may_grant(leader.core, ctx.mono);
        if let Some(holder) = self.holders.iter_mut().find(|holder| (holder.store, holder.replica) == (from, ack.from))
            && holder.on_ack(leader, ctx, ack)
            && may_grant
        {
            holder.grant(leader.core, ctx, self.sequence);
        }
    }

    /// Ends the leases that have expired, sends the grants that are due, and registers the acknowledged ones with
    /// `renewals`, which extends them periodically. Called at the end of each iteration, while the leader's lease is
    /// usable.
    fn send(&mut self, leader: &mut ReadRecorder<'_>, ctx: &Ctx<'_>, renewals: &Renewals, out: &mut IterationOutput) {
        holder::update_list(&mut self.holders, leader.core);
        let (has_changed, round_trip) = (self.blocks.take_changed(ctx.mono), self.round_trip());
        let id = GrantId { term: leader.core.group.term(), sequence: self.sequence + 1 };
        let mut blocked = None;
        for holder in &mut self.holders {
            if self.is_revoking || !holder.is_named {
                holder.revoke(leader.core);
            }
            if holder.take_due_grant(leader, ctx, has_changed, id.sequence) {
                let (until, blocked) = match holder.is_granted() {
                    true => (holder.until(), blocked.get_or_insert_with(|| self.blocks.spans()).clone()),
                    // A revocation.
                    false => (Timestamp::ZERO, vec![KeySpan::ALL]),
                };
                let (range, index) = (leader.core.range(), leader.core.state.applied.pos.index);
                let grant =
                    Grant { range, to: holder.replica, boot: holder.boot(), id, index, until, blocked, round_trip };
                out.messages.push((holder.store, PeerMessage::ReadLease(Box::new(ReadLeaseMessage::Grant(grant)))));
                out.effects.push(Effect::Count("flotilla_read_lease_grants_total", 1));
                self.sequence = id.sequence;
            }
            holder.start_renewing(leader.core, renewals);
            if holder.take_timed_out() {
                out.effects.push(Effect::Count("flotilla_read_lease_timeouts_total", 1));
            }
        }
        // Once the last lease has ended, the command that waits for that must be retried at once.
        let is_revoked = self.is_revoking && self.revoke_all(ctx.mono);
        let expiry = self.waiting.front().map(|oldest| holder::monotonic(oldest.expiry, ctx));
        let holders = self.holders.iter().filter_map(|holder| holder.next_wake(ctx));
        self.wake_at = holders.chain(expiry).chain(self.blocks.next_wake()).chain(is_revoked.then_some(ctx.mono)).min();
    }

    /// Cancels the timers, because the term is ending and no more grants are sent.
    const fn stop(&mut self) {
        self.wake_at = None;
    }

    /// Releases memory before the range sleeps.
    pub(super) fn shrink(&mut self) {
        self.waiting.shrink_to_fit();
    }
}
