//! The state that a replica has only while it leads, and the path of a request through it.
//!
//! ```text
//!  submit ──► admit ──► Sequencer ──► Evaluator ──► Proposals ──► Raft ──► on_applied ──► reply
//!               ▲       (latches)         │
//!               │                         ├──► reply              reads, and writes that change nothing
//!               ├────── Grantor ◄─────────┤                       holders of read leases still serve the keys
//!               ├────── LockWaits ◄───────┤                       a lock is in the way
//!               ├────── ReadWaits ◄───────┤                       the lease does not cover the read
//!               └────── read pool ◄───────┘                       the read is long, or needs the disk
//! ```
//!
//! A write holds its latches from before its evaluation until its entry is applied, so every evaluation sees the result
//! of all earlier writes to its keys. Writes that wait for the same keys share a latch and an entry (see
//! `write_group`). A request that waits for a lock, the clock or a ReadIndex round releases its latches and starts
//! again at admission, because the range may have split or changed leader in the meantime. A read releases its latches
//! when it enters the read pool, while other requests keep theirs until the pool has prefetched their data.
//!
//! The lease is *usable* once this term's `LeaseStart` is applied, and until the leader starts to end its term. That
//! does not include a test for expiry: each read checks separately that the lease covers its timestamp.
//!
//! Nothing here has to survive the term. The timestamp cache is dropped with it, because the next lease starts above
//! every timestamp that this one served, and the next leader's cache starts with that as its low-water mark.
//! Unreplicated locks are replicated if the leader gives up its lease, and are otherwise lost
//! (docs/design/transactions.md, "Lost locks").

mod abandoned_locks;
mod admin;
mod bulk;
mod change_tracker;
mod closed_timestamp;
mod dedup_gc;
mod deleted_spans;
mod evaluator;
mod gc;
mod grants;
mod holding;
mod immediate_read;
mod invariants;
mod large_spans;
mod lock_ops;
mod lock_waits;
mod lookups;
mod merge;
mod metered_reader;
mod offline;
mod one_phase;
mod pool_tasks;
mod progress;
mod proposals;
mod read_waits;
mod refreshing_writers;
mod sequencer;
mod split;
mod txn_state;
mod write_group;

pub use abandoned_locks::LockStats;
pub(crate) use change_tracker::ChangeTracker;
pub(crate) use metered_reader::MeteredReader;

use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::log::LogPos;
use flotilla_types::{
    Admin, CLOSED_TIMESTAMP_LAG, Command as RangeCommand, KeySpan, LockWait, LogIndex, Origin, PushResult, RangeError,
    RangeId, RangeReply, RangeRequest, ReplicaId, ReplyWaits, RequestId, SafetyRule, StoreId, Term, Timestamp, Write,
};

use self::abandoned_locks::AbandonedLocks;
use self::admin::RangeAdmin;
use self::closed_timestamp::ClosedTimestampState;
use self::dedup_gc::DedupGc;
use self::deleted_spans::DeletedSpanCache;
use self::evaluator::{Evaluator, LeaseCaches};
use self::gc::GarbageTracker;
use self::lock_waits::LockWaitOutcome;
use self::lookups::CachingReader;
use self::merge::MergeCoordinator;
use self::pool_tasks::{DetachedRequest, PoolResult};
use self::progress::Expiries;
use self::proposals::{EntryBuilder, Proposal, Proposals, ProposedEntry};
use self::sequencer::{Requests, Sequencer};
use self::write_group::WriteGroup;
use super::apply::AppliedEntry;
use super::core::{NO_REQUEST_ID, ReplicaCore};
use super::request::{PendingRequest, overloaded, read_class};
use super::sleep::{self, SleepOffer};
use crate::codec::command::Command;
use crate::codec::entry::EntryCommand;
use crate::concurrency::latches::{Access, LatchId};
use crate::eval::txn::lock_view::UnreplicatedLocks;
use crate::eval::{EvalError, Evaluated, RETRY_WINDOW};
use crate::event::{CallerId, Effect, Phase, ReadClass, Readers, Waiter};
use crate::gc::{GcConfig, GcRules};
use crate::iteration::IterationOutput;
use crate::message::RaftHeartbeatResponse;
use crate::raft::{Ctx, ProposeError};
use crate::stats::leader::LeaderStats;

/// Bytes that one range may read and propose in one iteration before the other ranges are served.
const MAX_ITERATION_BYTES: usize = 4 << 20;

/// An iteration starts no further bulk request, in any range, once it has evaluated this many of their keys.
/// Heartbeats, votes and small requests wait for the end of an iteration, and each key takes tens of microseconds.
const MAX_ITERATION_BULK_KEYS: usize = 1024;

/// Upper bound for the bytes that a Raft message adds to a command that fills an entry by itself.
const MESSAGE_OVERHEAD_BYTES: usize = 1 << 10;

/// The circuit breaker fails requests instead of queueing them once the lease has been unusable for this long, or the
/// oldest unapplied proposal is this old.
const BREAKER_TIMEOUT: Duration = Duration::from_secs(3);

/// Everything that a replica keeps for one term of leadership.
pub(super) struct Leader {
    term: Term,
    /// Requests that have not been proposed yet.
    sequencer: Sequencer,
    /// Requests whose commands are in the log.
    proposals: Proposals,
    admin: RangeAdmin,
    /// Present while this range tries to absorb its right neighbour.
    merge: Option<Box<MergeCoordinator>>,
    /// The sequence number of the last grant of a read lease. It continues if the range loses and regains its holders.
    last_grant: u64,
    caches: LeaseCaches,
    closed: ClosedTimestampState,
    pub(super) garbage: GarbageTracker,
    dedup: DedupGc,
    abandoned_locks: AbandonedLocks,
    sleep: SleepOffer,
    pub(super) stats: LeaderStats,
    /// Present while the range is watched. A split removes it.
    pub(super) changes: Option<Box<ChangeTracker>>,
    /// The monotonic time since which the lease has been unusable, or `None` while it is usable.
    unusable_since: Option<Duration>,
    expiries: Expiries,
    /// One bit for each of the latest clean-ups: whether one of its keys had been written shortly before.
    repeated_writes: u8,
}

impl Leader {
    pub(super) fn new(core: &ReplicaCore, term: Term, mono: Duration) -> Self {
        let (mut caches, (lock_bytes, lock_bytes_max)) = (LeaseCaches::default(), core.group.lock_memory());
        caches.txns.unreplicated = UnreplicatedLocks::of_store(lock_bytes, lock_bytes_max);
        caches.deleted = DeletedSpanCache::new(core.group.deleted_keys_min());
        Self {
            term,
            sequencer: Sequencer::default(),
            proposals: Proposals::default(),
            admin: RangeAdmin::default(),
            merge: None,
            last_grant: 0,
            caches,
            closed: ClosedTimestampState::new(mono),
            garbage: GarbageTracker::new(mono),
            dedup: DedupGc::new(mono),
            abandoned_locks: AbandonedLocks::default(),
            sleep: SleepOffer::new(LogIndex(0), mono),
            stats: LeaderStats::new(mono),
            changes: None,
            unusable_since: Some(mono),
            expiries: Expiries::default(),
            repeated_writes: u8::MAX,
        }
    }

    /// Ends the term. Commands in the log may still commit under the next leader, so their outcome is ambiguous. All
    /// other requests have had no effect and are redirected.
    pub(super) fn step_down(mut self, core: &ReplicaCore, effects: &mut Vec<Effect>) {
        let reason = "leadership changed after the command was proposed".to_owned();
        let ambiguous = RangeError::Ambiguous { reason };
        let merging = self.merge.and_then(|merge| merge.caller());
        let proposed = self.proposals.into_callers().chain(self.admin.into_callers()).chain(merging);
        effects.extend(proposed.map(|caller| Effect::Reply { caller, result: Err(ambiguous.clone()) }));
        effects.extend(self.sequencer.take_all().into_iter().map(|pending| pending.reject(core.not_leaseholder())));
    }

    /// Returns the store to which leadership is being transferred.
    pub(super) const fn transferee(&self) -> Option<StoreId> {
        self.admin.transferee()
    }

    /// Returns the number of requests that count against the range's queue limit.
    pub(super) fn queued(&self) -> usize {
        self.sequencer.queued() + self.proposals.len()
    }

    pub(super) fn has_unproposed(&self) -> bool {
        !self.sequencer.is_empty()
    }

    /// Removes all requests that have not been proposed. The caller must reply to them.
    pub(super) fn take_unproposed(&mut self) -> Vec<PendingRequest> {
        self.sequencer.take_all()
    }

    pub(super) fn has_work(&self) -> bool {
        self.sequencer.has_work() || self.changes.as_ref().is_some_and(|changes| changes.needs_check())
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        let merge = self.merge.as_ref().map(|merge| merge.next_wake());
        self.sequencer.next_wake().into_iter().chain(self.proposals.next_deadline()).chain(merge).min()
    }

    // Admission.

    /// Admits a request and queues it for its latches, or replies with the reason for rejecting it.
    pub(super) fn submit(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        mut pending: PendingRequest,
        effects: &mut Vec<Effect>,
    ) {
        // The shard would not know of a request that is held after another wait, and would never release it.
        let is_held = std::mem::take(&mut pending.is_held);
        match self.admit(core, ctx, &pending) {
            Ok(spans) => {
                let Some(pending) = self.block_keys(core, ctx, pending, &spans) else { return };
                self.sequencer.enqueue(spans, pending, is_held);
            }
            Err(error) => {
                self.sequencer.lock_waits.on_rejected(&pending);
                effects.push(pending.reject(error));
            }
        }
    }

    /// Checks that this leader can serve the request and returns the spans that it must latch. The only admin command
    /// that arrives here is a split; the others take no latches and go to `run_admin`. `can_read_now` makes the same
    /// checks for a get.
    fn admit(
        &self,
        core: &ReplicaCore,
        ctx: &Ctx<'_>,
        pending: &PendingRequest,
    ) -> Result<Vec<(KeySpan, Access)>, RangeError> {
        let command = &pending.request.command;
        if let RangeCommand::Admin(admin) = command {
            self.admin.check_lease(core)?;
            let (_, right) = split::plan(core, admin)?;
            return Ok(sequencer::split_spans(right.span));
        }
        let span = core.validate(command)?;
        self.check_breaker(core, ctx, matches!(command, RangeCommand::Read { .. }))?;
        self.admin.check_lease(core)?;
        if !pending.lock_wait.has_waited() {
            core.check_capacity(self.queued())?;
        }
        Ok(sequencer::latch_spans(pending, span, self.caches.txns.aborted()))
    }

    /// Fails a request immediately if the lease has been unusable, or a proposal has stayed unapplied, for
    /// `BREAKER_TIMEOUT` (docs/design/leases.md, 6.5). Non-transactional reads need only the lease, so a stuck proposal
    /// does not fail them.
    fn check_breaker(&self, core: &ReplicaCore, ctx: &Ctx<'_>, is_read: bool) -> Result<(), RangeError> {
        let tripped = |since: Option<Duration>| since.is_some_and(|at| ctx.mono.saturating_sub(at) >= BREAKER_TIMEOUT);
        let reason = if tripped(self.unusable_since) {
            "its leader has had no usable lease for several seconds"
        } else if !is_read && tripped(self.proposals.oldest_proposed_at()) {
            "its leader has not applied a proposal made several seconds ago; a quorum of replicas may be unreachable"
        } else {
            return Ok(());
        };
        Err(RangeError::RangeUnavailable { range: core.range(), reason: reason.to_owned() })
    }

    /// Tracks for how long the lease has been unusable. Called once per iteration.
    pub(super) fn update_breaker(&mut self, core: &ReplicaCore, ctx: &Ctx<'_>) {
        self.unusable_since = if core.group.usable() { None } else { self.unusable_since.or(Some(ctx.mono)) };
    }

    // Evaluation and proposal.

    /// Evaluates the requests that hold their latches and proposes their commands, many to an entry. Requests beyond
    /// the iteration's budget of bytes stay queued.
    pub(super) fn evaluate(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        gc: &GcConfig,
        engine: Readers<'_>,
        out: &mut IterationOutput,
    ) {
        if core.group.usable() {
            assert_eq!(self.term, core.group.term(), "{} would serve with leader state of another term", core.range());
            invariants::assert_covers_lease(&core.state, &self.caches);
            self.closed.advance(ctx.now);
        }
        self.caches.requests.clear_if_older(ctx.now.minus(RETRY_WINDOW));
        let (cached, blocking) = (MeteredReader::new(engine.cached), MeteredReader::new(engine.blocking));
        let mut entry = EntryBuilder::default();
        let has_budget =
            |entry: &EntryBuilder| entry.total_bytes() + cached.cost() + blocking.cost() < MAX_ITERATION_BYTES;
        // Requests that are granted their latches during this loop wait for the next iteration.
        let mut remaining = self.sequencer.granted_len();
        while has_budget(&entry) {
            if !entry.is_empty() {
                remaining += self.sequencer.release_held();
            }
            if remaining == 0 {
                break;
            }
            remaining -= 1;
            let Some((latch, requests)) = self.sequencer.pop_granted() else { continue };
            let bulk_keys = requests[0].bulk_keys();
            if bulk_keys > 0 {
                if out.bulk_keys >= MAX_ITERATION_BULK_KEYS {
                    self.sequencer.postpone(latch, requests);
                    continue;
                }
                (out.bulk_keys, out.last_bulk_range) = (out.bulk_keys + bulk_keys, Some(core.range()));
            }
            let prefetched;
            let engine: &dyn Reader = match self.sequencer.take_prefetch(latch) {
                None => &cached,
                // The data has just been read, so it is in the block cache or at least in the page cache. Requiring a
                // block cache hit could repeat the prefetch without end.
                Some(Ok(None)) => &blocking,
                Some(Ok(Some(lookups))) => {
                    prefetched = CachingReader::new(&blocking, lookups);
                    &prefetched
                }
                Some(Err(full)) => {
                    out.effects.extend(requests.into_iter().map(|pending| pending.reject(full.into())));
                    self.sequencer.release(latch);
                    continue;
                }
            };
            let (mut group, mut proposed_split) = (WriteGroup::new(engine, requests), false);
            while let Some(pending) = group.next_request(&entry) {
                let effects = &mut out.effects;
                if matches!(pending.request.command, RangeCommand::Admin(_)) {
                    proposed_split = self.propose_split(core, ctx, latch, *pending, effects);
                } else if let Some(write) = self.evaluate_request(core, ctx, gc, &mut group, pending, effects) {
                    self.add_to_entry(core, ctx, &mut entry, &mut group, latch, write, effects);
                }
                if !has_budget(&entry) {
                    break;
                }
            }
            let commands = group.commands();
            if commands == 0 && group.would_block() {
                self.prefetch(core, ctx, latch, group.into_remaining(), &mut out.effects);
                continue;
            }
            if commands > 1 {
                out.effects.push(Effect::Count("flotilla_grouped_writes_total", commands - 1));
            }
            self.sequencer.defer(latch, group.into_remaining());
            if commands == 0 && !proposed_split {
                self.sequencer.release(latch);
            }
        }
        self.caches.deleted.maintain(self.sequencer.pooled.is_empty(), &mut out.effects);
        if let Some(changes) = &mut self.changes {
            changes.start_check(core.range(), &mut out.effects);
        }
        self.stats.record_proposed(entry.total_bytes() as u64);
        if is_active(core)
            && let Some(report) = self.garbage.take_report(core, gc)
        {
            entry.push_internal(report);
        }
        if !entry.is_empty() {
            self.propose(core, ctx, &mut entry, &mut out.effects);
        }
    }

    /// Evaluates one request of `group`. If it writes, returns the command, the reply to send once that is applied, and
    /// the request. Otherwise the request has been replied to or is waiting.
    fn evaluate_request(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        gc: &GcConfig,
        group: &mut WriteGroup<'_>,
        mut pending: Box<PendingRequest>,
        effects: &mut Vec<Effect>,
    ) -> Option<(Command, RangeReply, Box<PendingRequest>)> {
        let engine: &dyn Reader = group;
        let lock_waits = &mut self.sequencer.lock_waits;
        let may_have_locks = !core.has_no_replicated_locks();
        // An offline range rejects a client without making it wait for a lock first.
        if core.state.offline_job().is_none()
            && let Some(key) = lock_waits.must_queue_for(&pending, self.caches.txns.locks(engine, may_have_locks))
        {
            lock_waits.wait_in_queue(*pending, &key, ctx.mono, effects);
            return None;
        }
        // Only the non-blocking reader limits the deleted entries that a cursor steps over.
        let sorted = pool_tasks::sorted_reader(engine, &pending.request.command, pending.pool.found.as_deref())
            .filter(|_| !pending.pool.was_prefetched);
        let mut evaluator = Evaluator {
            core,
            ctx,
            engine: if let Some(sorted) = &sorted { sorted } else { engine },
            caches: &mut self.caches,
            garbage: &mut self.garbage,
            dedup: &mut self.dedup,
            lock_waits,
            closed: self.closed.closed(),
            gc_ttl: gc.ttl,
        };
        let result = evaluator.evaluate(&mut pending, effects);
        drop(sorted);
        let Some(result) = group.bind(result) else {
            group.defer(pending);
            return None;
        };
        if !matches!(result, Ok(Evaluated::NeedsPool(_) | Evaluated::NeedsReadIndex(_)) | Err(EvalError::WouldBlock)) {
            self.expiries.clear();
        }
        match result {
            Ok(Evaluated::Propose(command, reply)) => return Some((command, reply, pending)),
            Ok(Evaluated::Respond(reply)) => core.reply_to(ctx, &pending, reply, effects),
            Ok(Evaluated::UnreplicatedLocks(locks, reply)) => {
                locks.into_iter().for_each(|(key, lock)| self.caches.txns.unreplicated.insert(&key, lock));
                core.reply_to(ctx, &pending, reply, effects);
            }
            Ok(Evaluated::Blocked(blockers)) => lock_waits.wait_for_locks(*pending, blockers, ctx, effects),
            Ok(Evaluated::NeedsReadIndex(window)) => self.sequencer.read_waits.wait(ctx, window.at, *pending, effects),
            Ok(Evaluated::NeedsPool(window)) => {
                let request = DetachedRequest::new(core, &self.caches, ctx.now, &pending);
                let request = request.checking(&self.caches.large_spans);
                // A resolution reads only locks, so the keys that are written meanwhile need not be recorded.
                let is_resolution = matches!(pending.request.command, RangeCommand::Resolve(_));
                let is_scan = !is_resolution && read_class(&pending.request) != ReadClass::Point;
                pending.pool.writes_before = is_scan.then(|| self.caches.deleted.start_pooled_scan());
                let (task, handle) = request.into_read(Waiter::Read(pending.caller), window);
                self.sequencer.pooled.insert(pending.caller, pending.deadline, pending, handle);
                effects.push(Effect::Read(task));
            }
            Err(EvalError::WouldBlock) => group.stop_at(pending),
            Err(failure) => {
                if let Some(((grants, txn), block)) =
                    self.sequencer.grants.as_mut().zip(pending.txn()).zip(pending.block.take())
                {
                    grants.retain(txn, block, ctx.mono);
                }
                effects.push(pending.reject(core.handle_failure(failure)));
            }
        }
        None
    }

    /// Starts a task in the read pool that loads the data of the requests that hold `latch`. They all have the same
    /// keys.
    fn prefetch(
        &mut self,
        core: &ReplicaCore,
        ctx: &Ctx<'_>,
        latch: LatchId,
        requests: Requests,
        effects: &mut Vec<Effect>,
    ) {
        let (task, handle) = DetachedRequest::new(core, &self.caches, ctx.now, &requests[0]).into_prefetch(latch);
        self.sequencer.wait_for_prefetch(latch, requests, handle);
        effects.extend([Effect::Read(task), Effect::Count("flotilla_prefetches_total", 1)]);
    }

    pub(super) fn on_prefetched(&mut self, latch: LatchId) {
        self.sequencer.on_prefetched(latch);
    }

    /// Continues a read that the read pool has evaluated. Its result stays valid even if the lease has expired or the
    /// range has split since: the read is recorded, and later leases start above it.
    pub(super) fn on_read_finished(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        caller: CallerId,
        engine: &dyn Reader,
        effects: &mut Vec<Effect>,
    ) {
        let Some((mut pending, result)) = self.sequencer.pooled.take_finished(caller) else { return };
        self.expiries.clear();
        let result = match result {
            Ok(PoolResult::Read(result, scanner)) => {
                if let Some(writes_before) = pending.pool.writes_before {
                    self.caches.deleted.finish_pooled_scan(scanner, writes_before);
                }
                *result
            }
            Ok(PoolResult::Locks(Ok(found))) => {
                pending.pool.found = Some(found);
                return self.submit(core, ctx, pending, effects);
            }
            Ok(PoolResult::Locks(Err(failure))) => Err(failure),
            Err(full) => Err(EvalError::Rejected(full.into())),
        };
        match result {
            Ok(Evaluated::Respond(reply)) => {
                self.caches.on_pooled_read(&pending.request.command, &reply);
                core.reply_to(ctx, &pending, reply, effects);
            }
            Ok(Evaluated::Blocked(mut blockers)) => {
                let locks = self.caches.txns.locks(engine, !core.has_no_replicated_locks());
                blockers.retain(|blocker| pool_tasks::still_blocks(core, locks, blocker));
                if blockers.is_empty() {
                    self.submit(core, ctx, pending, effects);
                } else {
                    self.sequencer.lock_waits.wait_for_locks(pending, blockers, ctx, effects);
                }
            }
            Ok(other) => unreachable!("a non-locking read evaluated to {other:?}"),
            Err(failure) => match pool_tasks::retry_above(&pending.request.command, &failure) {
                Some(uncertain) => {
                    pending.pool.uncertain = Some(uncertain);
                    self.submit(core, ctx, pending, effects);
                }
                None => effects.push(pending.reject(core.handle_failure(failure))),
            },
        }
    }

    /// Adds a command of `group` to the entry being built, or rejects its request if it is too large. If the entry is
    /// full, proposes it first, unless that would divide the group's commands between two entries.
    #[expect(clippy::too_many_arguments)]
    fn add_to_entry(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        entry: &mut EntryBuilder,
        group: &mut WriteGroup<'_>,
        latch: LatchId,
        (command, reply, pending): (Command, RangeReply, Box<PendingRequest>),
        effects: &mut Vec<Effect>,
    ) {
        let is_empty = matches!(&command, Command::Write(versions) if versions.changes.is_empty());
        if !is_empty && self.lacks_block(core, &pending) {
            return self.submit(core, ctx, PendingRequest { is_known_to_write: true, ..*pending }, effects);
        }
        invariants::assert_may_propose(&core.state, self.closed.closed(), self.sequencer.latches(), latch, &command);
        let body = command.encode();
        // An entry that followers cannot receive would never commit, and would block all entries behind it.
        let limit = core.group.message_bytes_max().saturating_sub(MESSAGE_OVERHEAD_BYTES);
        if body.len() > limit {
            let message =
                format!("the request writes {} bytes, above the limit of {limit}: write less at a time", body.len());
            return effects.push(pending.reject(RangeError::Invalid { message }));
        }
        if !entry.fits(body.len()) {
            if group.commands() > 0 {
                return group.defer(pending);
            }
            self.propose(core, ctx, entry, effects);
        }
        let (is_sampled, reply) = (pending.is_sampled(), pending.with_waits(reply));
        effects.extend(pending.begin_phase(Phase::Consensus, None));
        let PendingRequest { caller, request, deadline, block, .. } = *pending;
        let _block = block.filter(|_| core.group.follows(SafetyRule::BlockedUntilApplied));
        let id = if let RangeCommand::Write { id, .. } = request.command { id } else { NO_REQUEST_ID };
        self.caches.record_writes(id, &command, ctx.mono);
        self.caches.txns.on_evaluated(&command);
        self.garbage.record_commit(&command);
        group.record(id, &command);
        if let Some(changes) = &mut self.changes {
            changes.on_evaluated(&command);
        }
        entry.push(
            EntryCommand { request: id, body },
            Proposal { caller: Some(caller), latch, reply, deadline, is_sampled, _block },
        );
    }

    /// Proposes the commands collected in `entry`, together with the closed timestamp if it has advanced.
    fn propose(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>, entry: &mut EntryBuilder, effects: &mut Vec<Effect>) {
        let (mut commands, proposals) = entry.take();
        commands.extend(self.closed.unproposed());
        let proposed = core.group.propose(ctx, core.encode_entry(commands));
        self.caches.txns.on_proposed(proposed.is_ok());
        if let Some(changes) = &mut self.changes {
            changes.on_proposed(proposed.as_ref().ok().map(|pos| pos.index));
        }
        match proposed {
            Ok(pos) => {
                self.closed.mark_proposed();
                effects.push(Effect::Count("flotilla_proposed_commands_total", proposals.len() as u64));
                self.proposals.insert(pos, ctx.mono, proposals);
                effects.push(Effect::Count("flotilla_proposals_total", 1));
            }
            // Nothing was appended, so the requests are safe to retry.
            Err(rejection) => {
                let error = match rejection {
                    ProposeError::Full => overloaded("the range's queue of uncommitted proposals"),
                    _ => self.admin.not_leaseholder(core),
                };
                for Proposal { caller, latch, .. } in proposals {
                    effects.extend(caller.map(|caller| Effect::Reply { caller, result: Err(error.clone()) }));
                    self.sequencer.release(latch);
                }
            }
        }
    }

    /// Proposes a split that holds its latches. Returns `false`, after replying, if it was not proposed.
    fn propose_split(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        latch: LatchId,
        pending: PendingRequest,
        effects: &mut Vec<Effect>,
    ) -> bool {
        if self.lacks_block(core, &pending) {
            self.submit(core, ctx, pending, effects);
            return false;
        }
        let RangeCommand::Admin(admin) = &pending.request.command else {
            unreachable!("the caller checked the command")
        };
        match self.admin.check_lease(core).and_then(|()| split::propose(core, &mut self.caches.txns, ctx, admin)) {
            Ok((pos, reply)) => {
                let PendingRequest { caller, deadline, block: _block, .. } = pending;
                let proposal = Proposal { caller: Some(caller), latch, reply, deadline, is_sampled: false, _block };
                self.proposals.insert(pos, ctx.mono, vec![proposal]);
                if let Some(changes) = &mut self.changes {
                    changes.on_split_proposed(pos.index);
                }
                effects.push(Effect::Count("flotilla_proposals_total", 1));
                true
            }
            Err(error) => {
                effects.push(pending.reject(error));
                false
            }
        }
    }

    /// Updates the leader's state for the entry at `pos`, and replies to the requests that it carried.
    pub(super) fn on_applied(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        pos: LogPos,
        applied: &AppliedEntry,
        replies: &mut Vec<Effect>,
    ) {
        if applied.lease_changed {
            self.caches.on_lease_applied(core.state.lease.start, core.group.max_offset());
        }
        if applied.closed_advanced {
            self.closed.reset_stall(ctx.mono);
        }
        if let (Some(changes), Some(commands)) = (&mut self.changes, &applied.commands) {
            changes.on_applied(pos.index, commands);
        }
        if applied.history_reset {
            // This ends the range's segments. Their successors report the new start of the history to the gateways.
            self.changes = None;
        }
        self.stats.on_written(applied.version_bytes, applied.locks, applied.txns.released.len() as u64);
        if applied.collected.is_some() {
            self.garbage.on_threshold_applied(core.state.thresholds.gc);
            self.stats.on_collected();
        }
        self.dedup.on_txns_applied(&applied.txns);
        self.abandoned_locks.on_txns_applied(&applied.txns);
        for key in self.caches.txns.on_applied(&applied.txns, core.span()) {
            self.sequencer.lock_waits.on_key_unlocked(&key);
        }
        let unblocked = self.sequencer.lock_waits.on_locks_released(&applied.txns.released, self.caches.txns.aborted());
        self.end_lock_waits(core, ctx, unblocked, replies);
        self.finish_proposals(core, ctx, pos, applied.accepted && !applied.split_rejected, replies);
        self.admin.on_applied(core, ctx, pos, applied.accepted, replies);
        self.merge_applied(core, ctx, pos.index, applied, replies);
        if applied.split.is_some() || applied.absorbed.is_some() {
            // A measurement of the former span may still be running.
            self.stats = LeaderStats::new(ctx.mono);
        }
        if applied.split.is_some() {
            self.changes = None;
            // Some waiters now belong to the right-hand side, and admission redirects them.
            let waiting = self.sequencer.lock_waits.take_all();
            self.end_lock_waits(core, ctx, waiting, replies);
        }
    }

    fn finish_proposals(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        pos: LogPos,
        accepted: bool,
        replies: &mut Vec<Effect>,
    ) {
        let Some(ProposedEntry { term, proposed_at, proposals }) = self.proposals.remove(pos.index) else { return };
        if term == pos.term {
            replies.push(Effect::Count("flotilla_proposals_committed_total", 1));
            replies.push(Effect::Timing("flotilla_proposal_commit_seconds", ctx.mono.saturating_sub(proposed_at)));
        }
        for Proposal { caller, latch, mut reply, deadline, is_sampled, .. } in proposals {
            reply.waits.consensus_micros = ReplyWaits::micros(ctx.mono.saturating_sub(proposed_at));
            match caller {
                Some(caller) if term == pos.term && accepted => {
                    replies.extend(is_sampled.then(|| Effect::PhaseEnded { caller, phase: Phase::Consensus }));
                    core.reply(ctx, caller, reply, deadline, replies);
                }
                // Another entry replaced this one, or the lease had ended. The command has no effect and never will.
                Some(caller) => replies.push(Effect::Reply { caller, result: Err(self.admin.not_leaseholder(core)) }),
                None => {}
            }
            self.sequencer.release(latch);
        }
    }

    // Waiting requests.

    /// Fails the requests whose deadline has passed, resubmits those whose wait is over, and sends the pushes that are
    /// due.
    pub(super) fn poll_requests(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>, effects: &mut Vec<Effect>) {
        let range = core.range();
        for caller in self.proposals.take_expired(ctx.mono) {
            let reason = "the command was proposed but did not commit before the deadline".to_owned();
            effects.push(Effect::Reply { caller, result: Err(RangeError::Ambiguous { reason }) });
        }
        for pending in self.sequencer.poll(ctx.mono) {
            self.expiries.record(&pending, ctx.mono);
            effects.push(pending.expire(range));
        }

        self.poll_blocked_writes(core, ctx, effects);
        self.admin.resume_ending(core, (&mut self.sequencer, &self.caches.txns), ctx, effects);

        let reads = self.sequencer.read_waits.take_due(ctx);
        for pending in reads.reached {
            self.submit(core, ctx, pending, effects);
        }
        effects.extend(reads.expired.into_iter().map(|pending| pending.reject(self.admin.not_leaseholder(core))));

        let heads = self.sequencer.lock_waits.take_queue_heads();
        self.end_lock_waits(core, ctx, heads, effects);
        self.sequencer.lock_waits.poll(range, ctx, effects);
    }

    /// Gives back the values that idle sequences have reserved. A request that fails only leaves a gap.
    pub(super) fn poll_sequences(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>, effects: &mut Vec<Effect>) {
        let served = self.caches.sequences.take_served();
        if served > 0 {
            effects.push(Effect::Count("flotilla_sequence_requests_from_memory_total", served));
        }
        // These requests bypass the store's admission, which a suspended store would fail.
        if !is_active(core) || !ctx.may_campaign {
            return;
        }
        for (key, op) in self.caches.sequences.take_idle(ctx.mono) {
            let id = RequestId::new(ctx.now.wall / 1_000_000, 0, 0);
            let (command, origin) = (RangeCommand::Write { id, write: Write::Sequence { key, op } }, Origin::default());
            let request = RangeRequest { range: core.range(), timeout: BREAKER_TIMEOUT, origin, command };
            self.submit(core, ctx, PendingRequest::new(CallerId::NONE, request, ctx.mono), effects);
        }
    }

    /// Resubmits requests that have left the lock wait queues.
    fn end_lock_waits(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        requests: Vec<PendingRequest>,
        effects: &mut Vec<Effect>,
    ) {
        for mut pending in requests {
            effects.push(lock_waits::wait_time(&pending, ctx.mono));
            pending.lock_wait.waited += ctx.mono.saturating_sub(pending.lock_wait.since);
            let (caller, phase) = (pending.caller, Phase::LockWait);
            effects.extend(pending.is_sampled().then(|| Effect::PhaseEnded { caller, phase }));
            self.submit(core, ctx, pending, effects);
        }
    }

    pub(super) fn on_push_result(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        push_id: u64,
        result: Option<&PushResult>,
        effects: &mut Vec<Effect>,
    ) {
        match self.sequencer.lock_waits.on_push_result(push_id, result, ctx) {
            Some(LockWaitOutcome::Retry(pending)) => self.end_lock_waits(core, ctx, vec![pending], effects),
            Some(LockWaitOutcome::Finished(pending, result)) => {
                effects.push(lock_waits::wait_time(&pending, ctx.mono));
                effects.push(Effect::Reply { caller: pending.caller, result });
            }
            None => {}
        }
    }

    pub(super) fn start_read_index(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>) {
        self.sequencer.read_waits.start_round(&mut core.group, ctx);
    }

    pub(super) fn on_read_index(&mut self, rounds: &[(u64, LogIndex)]) {
        rounds.iter().for_each(|(id, index)| self.sequencer.read_waits.confirm_round(*id, *index));
    }

    pub(super) fn resume_confirmed_reads(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>, effects: &mut Vec<Effect>) {
        for pending in self.sequencer.read_waits.take_confirmed(core.state.applied.pos.index) {
            self.submit(core, ctx, pending, effects);
        }
    }

    // Watches.

    pub(super) fn start_tracking_changes(&mut self, core: &ReplicaCore, effects: &mut Vec<Effect>) {
        self.changes.get_or_insert_with(|| Box::new(ChangeTracker::start(core, effects)));
    }

    pub(super) fn refreshing_writers_until(&self, span: &KeySpan) -> Timestamp {
        self.caches.refreshing_writers.expected_until(span)
    }

    pub(super) fn record_read(&mut self, span: &KeySpan, timestamp: Timestamp) {
        self.caches.reads.read(span, timestamp, None);
    }

    // Membership and leadership changes.

    /// Runs an admin command other than a split. The reply follows when the command is applied, or now if it is
    /// rejected.
    pub(super) fn run_admin(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        caller: CallerId,
        admin: &Admin,
        effects: &mut Vec<Effect>,
    ) {
        let result = match admin {
            Admin::Merge { generation, right } => {
                self.start_merge(core, ctx, caller, *generation, right).map(|()| None)
            }
            _ => self.admin.run(core, (&mut self.sequencer, &self.caches.txns), ctx, caller, admin),
        };
        if let Some(result) = result.transpose() {
            effects.push(Effect::Reply { caller, result });
        }
    }

    pub(super) fn transfer_away(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>) {
        self.admin.transfer_away(core, (&mut self.sequencer, &self.caches.txns), ctx);
    }

    pub(super) fn transfer_to_intact(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>) {
        self.admin.transfer_to_intact(core, (&mut self.sequencer, &self.caches.txns), ctx);
    }

    pub(super) fn transfer_to_successor(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>) {
        self.admin.transfer_to_successor(core, (&mut self.sequencer, &self.caches.txns), ctx);
    }

    /// Ends the lease and campaigns in a higher term, because a follower's term is ahead of this leader's.
    pub(super) fn end_lease_and_campaign(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>) {
        self.admin.end_lease_and_campaign(core, (&mut self.sequencer, &self.caches.txns), ctx);
    }

    pub(super) fn leave_joint(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>) {
        self.admin.leave_joint(core, ctx);
    }

    pub(super) fn record_follower_applied(&mut self, follower: ReplicaId, applied: LogIndex) {
        self.admin.record_follower_applied(follower, applied);
    }

    // Background work.

    pub(super) fn next_maintenance(&self, core: &ReplicaCore) -> Option<Duration> {
        let locks = self.abandoned_locks.next_wake(core, &self.caches.txns);
        let next = [self.dedup.next_wake(), self.garbage.next_wake(core), locks].into_iter().flatten().min();
        next.filter(|_| may_run_maintenance(core))
    }

    pub(super) fn run_maintenance(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        gc: &GcRules<'_>,
        effects: &mut Vec<Effect>,
    ) {
        if may_run_maintenance(core) {
            self.dedup.run(core, ctx, effects);
            self.abandoned_locks.run(core, &self.caches.txns, ctx, effects);
            self.garbage.run(core, ctx, gc, effects);
        }
    }

    pub(super) fn lock_waits(&self, mono: Duration) -> Vec<LockWait> {
        self.sequencer.lock_waits.list(mono)
    }

    pub(super) fn lock_stats(&self, core: &ReplicaCore) -> LockStats {
        if core.has_no_replicated_locks() { LockStats::default() } else { self.abandoned_locks.stats() }
    }

    /// Closes `at` without a log entry, if the lease covers it and no command is in flight. Returns the applied index.
    pub(super) fn close_if_idle(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>, at: Timestamp) -> Option<LogIndex> {
        let applied = core.state.applied.pos.index;
        let is_idle = core.group.usable() && self.proposals.is_empty() && core.group.last().index == applied;
        (is_idle && core.group.lease_covers(ctx, at)).then(|| {
            self.closed.close(at, ctx.mono);
            applied
        })
    }

    pub(super) fn closed_timestamp_stall(&self, mono: Duration) -> Duration {
        self.closed.stall(mono)
    }

    // Sleep (CockroachDB: quiescence, TiKV: hibernation). `replica::sleep` describes the protocol.

    pub(super) const fn sleep_offer(&self) -> LogIndex {
        self.sleep.offer()
    }

    /// Returns whether nothing is in flight. A range with locks is not idle, because the leader must clean up abandoned
    /// ones.
    fn is_idle(&self, core: &ReplicaCore) -> bool {
        self.sequencer.is_empty() && self.is_idle_except_for_queued_requests(core)
    }

    fn is_idle_except_for_queued_requests(&self, core: &ReplicaCore) -> bool {
        let has_no_locks = core.has_no_replicated_locks() && self.caches.txns.unreplicated.is_empty();
        let has_no_commands = self.proposals.is_empty() && self.admin.is_idle() && self.merge.is_none();
        has_no_commands && !core.has_commit_waits() && has_no_locks
    }

    /// Offers sleep to the followers if the range has been idle for `idle_after`, and withdraws the offer otherwise.
    pub(super) fn update_sleep_offer(
        &mut self,
        core: &ReplicaCore,
        ctx: &Ctx<'_>,
        idle_after: Duration,
        sending_snapshot: bool,
    ) {
        // Every node polls the system range, which would never sleep if reads counted as activity.
        let is_only_polled = core.state.descriptor.range == RangeId::SYSTEM && self.sequencer.has_only_reads();
        let is_idle = (is_only_polled || self.sequencer.is_empty()) && self.is_idle_except_for_queued_requests(core);
        let idle_time = self.sleep.idle_time(core.group.last().index, !is_idle, ctx.mono);
        let offer = idle_time >= idle_after && !sending_snapshot;
        self.sleep.set_offered(offer && sleep::is_ready_to_sleep(&core.group, &core.state.descriptor, ctx));
    }

    pub(super) fn on_follower_asleep(&mut self, response: &RaftHeartbeatResponse) {
        if response.term == self.term {
            self.sleep.accept(response.from, response.applied);
        }
    }

    pub(super) fn can_sleep(&self, core: &ReplicaCore, ctx: &Ctx<'_>) -> bool {
        self.sleep.is_accepted(core.group.me(), &core.state.descriptor, ctx)
            && self.is_idle(core)
            && sleep::is_ready_to_sleep(&core.group, &core.state.descriptor, ctx)
    }

    /// Releases memory before the range sleeps. The queues are empty, but an emptied map keeps its last node allocated.
    pub(super) fn shrink(&mut self) {
        assert!(self.sequencer.is_empty(), "a leader fell asleep with requests that were not evaluated");
        assert!(self.proposals.is_empty() && self.admin.is_idle(), "a leader fell asleep with commands in flight");
        self.sequencer.shrink();
        self.proposals = Proposals::default();
        self.abandoned_locks = AbandonedLocks::default();
        self.admin.shrink();
        self.caches.shrink();
        self.sleep.shrink();
    }

    pub(super) fn wake(&mut self, core: &ReplicaCore, ctx: &Ctx<'_>, idle_since: Duration) {
        self.sleep = SleepOffer::new(core.group.last().index, idle_since);
        // The store has closed timestamps up to this one while the range slept (docs/design/leases.md, 7.6).
        self.closed.close(ctx.now.minus(CLOSED_TIMESTAMP_LAG), ctx.mono);
    }
}

fn may_run_maintenance(core: &ReplicaCore) -> bool {
    is_active(core) && core.health.allows_maintenance()
}

/// Returns whether the leader may do background work: it is awake and its lease is usable.
fn is_active(core: &ReplicaCore) -> bool {
    core.group.usable() && !core.sleep.is_asleep()
}
