//! The raftstore: the replicas of one store, driven by one thread for each of its shards.
//!
//! [`RaftStore::step`] runs one iteration:
//!
//! 1. Dispatch the events. Messages are stepped into their Raft groups, and requests queue for their latches.
//!    A get that need not wait is evaluated here.
//! 2. Process each range that received an event or whose timer fired: evaluate the requests that hold their latches,
//!    propose, collect the group's log entries and messages, and apply committed entries. Evaluation sees all writes of
//!    earlier iterations.
//! 3. Return the effects of all ranges, combined into one engine write and one log append where possible.
//!
//! `RaftStore` only coordinates. This file has the iteration, `requests` has the dispatch of requests, and `lifecycle`
//! has the creation and destruction of replicas. The state belongs to these components, which take their collaborators
//! as arguments:
//!
//! | module | responsibility |
//! |---|---|
//! | `table`, `peers` | the replicas, and the stores that they share ranges with |
//! | `shards` | dividing the store's replicas among several threads |
//! | `scheduler` | the ready queue and the per-range timers |
//! | `rounds` | the requests that wait in order to share a round of consensus |
//! | `appends` | the log appends in flight |
//! | `health`, `admission` | suspension, drain, disk space and load, and the requests rejected because of them |
//! | `disk_quota`, `footprint` | the writes that a nearly full disk still admits, and their limits |
//! | `sleep`, `sleepers` | putting idle ranges to sleep and waking them |
//! | `closed` | the closed timestamps of ranges without writes |
//! | `read_leases` | the renewal of read leases, and the reads that wait at a holder |
//! | `snapshots` | sending, validating and ingesting snapshots |
//! | `splits` | split children that wait for their parent's replay after a crash |
//! | `merges` | the flush barrier of a merge, and removing the replica that it absorbs |
//! | `destroy` | deleting removed replicas |
//! | `verdicts` | storing the results of consistency checks |
//! | `truncate`, `cache_budget` | bounding the Raft logs on disk and in memory |
//! | `mvcc_gc` | garbage collection of old versions |
//! | `feeds` | the changes and resolved timestamps that gateways poll for their watches |
//! | `reporter` | the size and load of the leaders, and the reports for the placement driver |
//! | `stalls` | the ranges that serve no requests, and why |

mod admission;
mod appends;
pub mod boot;
mod cache_budget;
mod closed;
mod destroy;
mod disk_quota;
mod feeds;
mod footprint;
mod health;
mod lifecycle;
mod merges;
mod mvcc_gc;
mod peers;
mod read_leases;
mod reporter;
mod requests;
mod rounds;
mod scheduler;
mod shards;
mod sleep;
mod sleepers;
mod snapshots;
mod splits;
mod stalls;
mod status;
mod table;
mod truncate;
mod verdicts;

use std::sync::Arc;
use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::engine::nonblocking::NonBlocking;
use flotilla_storage::log::{LogEntry, LogOp};
use flotilla_types::{RangeId, ReplicaId, StoreId};

use crate::event::{AppendSeq, Effect, Event, FlushMark, Now, Readers};
use crate::flush::{FlushQueue, PostFlushAction};
use crate::gc::GcConfig;
use crate::iteration::{IterationOutput, KEPT_CAPACITY};
use crate::message::{Envelope, PeerMessage, RaftHeartbeat, RaftHeartbeatResponse};
use crate::raft::{Ctx, Group, GroupConfig, GroupReady, Outbox, QuarantineReason, Role, Support};
pub use crate::replica::LockStats;
use crate::replica::{MeteredReader, Replica, SpanChange};
use crate::stats::leader::SplitLimits;
use crate::stats::measure::MeasureError;
use appends::LogAppends;
use cache_budget::CacheBudget;
use closed::ClosedStreams;
use destroy::Destroyer;
use disk_quota::DiskQuotas;
use feeds::Feeds;
use health::StoreHealth;
use mvcc_gc::MvccGc;
use read_leases::{BlockedReads, ReadLeases};
pub use reporter::MEASUREMENTS_MAX;
use reporter::Reporter;
use requests::{Dispatched, FollowerReads};
use rounds::Rounds;
use scheduler::Scheduler;
use shards::Shard;
pub use shards::{Registry, ShardSet};
use sleep::SleepTracker;
use snapshots::Snapshots;
use splits::PendingSplits;
use stalls::StallTracker;
pub use status::{AppliedStatus, RangeStatus};
use table::ReplicaTable;
use truncate::LogTruncator;
use verdicts::Verdicts;

/// Bytes that one iteration may read from the caches, for all ranges together. Its replies exist at the same time, so
/// further reads go to the read pool, which limits the results that wait.
const ITERATION_READ_BYTES_MAX: u64 = 16 << 20;

/// The settings of a [`RaftStore`].
#[derive(Debug, Clone)]
pub struct RaftStoreConfig {
    /// The id of the store.
    pub store: StoreId,
    /// How many times the store has started. It makes snapshot ids unique across restarts.
    pub boot: u32,
    /// The number of shards, from 1 to [`ShardId::COUNT_MAX`](crate::event::ShardId::COUNT_MAX).
    pub shards: u8,
    /// The settings of every Raft group.
    pub group: Arc<GroupConfig>,
    /// The settings of MVCC garbage collection.
    pub gc: GcConfig,
}

/// The deterministic state machine that drives the replicas of one shard of a store.
///
/// Create it with [`boot`](Self::boot), then call [`step`](Self::step) in a loop as [`crate::event`] describes.
pub struct RaftStore {
    shard: Shard,
    replicas: ReplicaTable,
    scheduler: Scheduler,
    rounds: Rounds,
    appends: LogAppends,
    flushes: FlushQueue,
    health: StoreHealth,
    disk_quotas: DiskQuotas,
    sleep: SleepTracker,
    closed: ClosedStreams,
    snapshots: Snapshots,
    pending_splits: PendingSplits,
    destroyer: Destroyer,
    truncator: LogTruncator,
    cache_budget: CacheBudget,
    gc: MvccGc,
    reporter: Reporter,
    stalls: StallTracker,
    follower_reads: FollowerReads,
    read_leases: ReadLeases,
    blocked_reads: BlockedReads<Dispatched>,
    feeds: Feeds,
    verdicts: Verdicts,
    /// The emptied output of the last iteration.
    spare_output: Option<Box<IterationOutput>>,
}

/// The iteration.
impl RaftStore {
    /// Runs one iteration, which drains `events` and appends the effects to execute, in order, to `effects`.
    ///
    /// `engine` must reflect all [`Effect::Write`]s of earlier iterations. `support` is the current view of store
    /// liveness.
    pub fn step(
        &mut self,
        events: &mut Vec<Event>,
        now: Now,
        engine: Readers<'_>,
        support: &dyn Support,
        effects: &mut Vec<Effect>,
    ) {
        let may_campaign = self.health.may_campaign();
        let has_many_requests = self.health.has_many_requests(now.mono);
        let ctx = &Ctx { now: now.hlc, mono: now.mono, support, may_campaign, has_many_requests };
        let metered = MeteredReader::new(engine.cached);
        let limited = NonBlocking::new(&metered, |_: &[u8]| metered.bytes() < ITERATION_READ_BYTES_MAX);
        let engine = Readers { cached: &limited, blocking: engine.blocking };
        let mut out = self.spare_output.take().unwrap_or_default();
        self.release_replicas(ctx, &mut out);
        self.replay_splits(ctx, engine, &mut out);
        self.sleep.start_once(ctx, &mut self.replicas);
        self.adopt_replicas(ctx, &mut out);
        self.feeds.run_tasks(ctx, &mut self.replicas, &mut out.effects);
        self.forward_foreign(events, &mut out);
        for event in events.drain(..) {
            self.handle_event(ctx, event, engine, &mut out);
        }
        events.shrink_to(KEPT_CAPACITY);
        effects.shrink_to(KEPT_CAPACITY);
        self.retry_blocked_reads(ctx, engine.cached, &mut out);
        self.run_store_timers(ctx, &mut out);
        for range in self.scheduler.take_ready(ctx.mono) {
            self.run_range(ctx, range, engine, &mut out);
        }
        self.release_held(ctx, engine, &mut out);
        self.scheduler.start_after(out.last_bulk_range);
        self.read_leases.renew_if_due(ctx, self.shard.id(), &mut out);
        self.closed.send_if_due(ctx, &mut self.sleep, &mut self.replicas, self.health.is_suspended(), &mut out);
        self.feeds.finish_iteration(ctx, &mut self.replicas, &mut out);
        self.evict_entry_caches(&mut out);
        if self.snapshots.send_due(ctx, &mut self.replicas, &mut out) {
            self.shard.notify_siblings(&mut out);
        }
        self.reporter.update_if_due(&mut self.replicas, ctx.mono);
        self.reporter.start_measurements(&mut self.replicas, ctx.mono, &mut out);
        self.check_stalls(ctx);
        self.health.finish_iteration(ctx.mono);
        self.coordinate_shards(ctx, &mut out);
        self.finish(&mut out, effects);
        self.spare_output = Some(out);
    }

    /// Returns the registry that all shards of the store share.
    #[must_use]
    pub const fn registry(&self) -> &Arc<Registry> {
        self.shard.registry()
    }

    /// Returns whether the caller should step again immediately.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.scheduler.has_ready() || self.blocked_reads.has_work() || self.has_work_for_siblings()
    }

    /// Returns whether the store has received many foreground requests shortly before the monotonic time `mono`.
    #[must_use]
    pub fn has_many_requests(&self, mono: Duration) -> bool {
        self.health.has_many_requests(mono)
    }

    /// Returns the monotonic time at which any shard last received a request from a client. The cluster's own polling
    /// does not count.
    #[must_use]
    pub fn last_client_request(&self) -> Option<Duration> {
        self.health.last_client_request()
    }

    /// Returns the value of the last [`Event::Backlog`].
    #[must_use]
    pub const fn engine_backlog(&self) -> u8 {
        self.health.backlog()
    }

    /// Returns whether the caller should step as soon as another log append is durable. Otherwise the
    /// [`Event::Persisted`] can wait for the next iteration.
    #[must_use]
    pub fn awaits_log(&self) -> bool {
        self.appends.is_awaited()
    }

    /// Returns the monotonic time at which the caller must step even without events, or `None` if no timer is set.
    #[must_use]
    pub fn next_wake(&self) -> Option<Duration> {
        let timers = [
            self.scheduler.next_wake(),
            self.rounds.next_wake(),
            self.follower_reads.next_wake(),
            self.read_leases.next_wake(),
            self.blocked_reads.next_wake(),
            self.feeds.next_wake(),
            self.snapshots.next_wake(),
            self.sleep.next_wake(),
            self.closed.next_wake(),
            self.gc.next_wake(),
            self.reporter.next_wake(),
            self.health.next_wake(),
            self.shard.next_wake(),
            self.destroyer.next_wake(&self.sleep, &self.replicas),
        ];
        timers.into_iter().flatten().min()
    }

    fn handle_event(&mut self, ctx: &Ctx<'_>, event: Event, engine: Readers<'_>, out: &mut IterationOutput) {
        match event {
            Event::Message { from, message } => self.handle_message(ctx, from, message, engine.blocking, out),
            Event::Request { caller, gateway, request } => {
                self.handle_request(ctx, caller, gateway, request, engine.cached, out)
            }
            Event::ReadFinished(read) => self.read_finished(ctx, read, engine.cached, out),
            Event::Persisted(through) => self.log_persisted(ctx, through, out),
            Event::Flushed(through) => self.engine_flushed(ctx, through, out),
            Event::Pinned(ranges) => self.truncate_pinned(ctx, ranges, out),
            Event::SupportWithdrawn { peer, epoch } => {
                self.truncator.support_withdrawn(peer, ctx.mono);
                self.sleep.support_withdrawn(peer, epoch);
                self.notify_awake(|group| group.support_withdrawn(ctx, peer, epoch));
            }
            Event::SupportChanged => {
                self.sleep.support_changed();
                self.notify_awake(|group| group.support_changed(ctx));
                if self.health.set_out_of_service(ctx.support.is_out_of_service()) {
                    self.sleep.wake_leaders();
                    self.scheduler.enqueue_all(self.sleep.awake());
                }
            }
            Event::Unreachable(store) => self.notify_awake(|group| group.unreachable(ctx, store)),
            Event::SnapshotReceived { header, files } => self.snapshot_received(ctx, header, files, out),
            Event::Ingested(id) => self.snapshot_ingested(ctx, id, engine.blocking, out),
            Event::SnapshotSent { id, delivered } => {
                let Some(transfer) = self.snapshots.finish_send(id, delivered, ctx.mono) else { return };
                self.shard.notify_siblings(out);
                if let Some(group) = self.schedule_group(transfer.range) {
                    group.report_snapshot(ctx, transfer.to, delivered);
                }
            }
            Event::Measured { range, number, result } => {
                if let Err(MeasureError::Unreadable { replica, error }) = &result {
                    self.mark_damaged(ctx, range, *replica, error.to_string());
                }
                self.reporter.on_measured(self.replicas.get_mut(range), number, result.ok(), ctx.mono, out);
            }
            Event::Damaged { range, replica, reason } => self.mark_damaged(ctx, range, replica, reason),
            Event::Inconsistent { range, replica: id, reason } => {
                self.wake(ctx, range);
                if let Some(replica) = self.replicas.get_mut(range).filter(|replica| replica.id() == id) {
                    self.verdicts.set_inconsistent(range, reason.clone(), out);
                    replica.mark_inconsistent(reason, ctx.mono);
                    self.scheduler.enqueue(range);
                }
            }
            Event::Diverged { range, diverged } => {
                if let Some(replica) = self.replicas.get_mut(range) {
                    self.verdicts.set_diverged(range, diverged, out);
                    replica.set_diverged(diverged);
                    self.reporter.activate(range, ctx.mono);
                }
            }
            Event::DescriptorFound { range, current } => {
                self.descriptor_found(ctx, range, &current, engine.blocking, out);
            }
            Event::Pushed { range, number: push_id, result } => {
                if let Some(replica) = self.replicas.get_mut(range) {
                    self.feeds.on_push_result(replica, push_id, result.as_ref());
                    replica.on_push_result(ctx, push_id, result.as_ref(), &mut out.effects);
                    self.scheduler.enqueue(range);
                }
            }
            Event::Suspended(suspended) => {
                self.health.set_suspended(suspended, ctx.mono);
                if suspended {
                    self.feeds.remove_all(&mut self.replicas, &mut out.effects);
                    self.replicas.iter_mut().for_each(|replica| replica.reject_waiting(&mut out.effects));
                    self.scheduler.enqueue_all(self.replicas.ranges());
                }
            }
            Event::Drain => {
                self.health.start_draining();
                let boot = self.read_leases.boot();
                out.messages.extend(self.replicas.iter_mut().filter_map(|it| it.resign_read_lease(ctx, boot)));
                self.sleep.wake_leaders();
                self.scheduler.enqueue_all(self.replicas.ranges());
            }
            Event::Protections(protections) => self.gc.set_protections(protections),
            Event::GcTtls(ttls) => self.gc.set_span_ttls(ttls),
            Event::Settings(settings) => {
                self.gc.set_settings(&settings);
                self.reporter.set_limits(SplitLimits::of(&settings), &mut self.replicas, ctx.mono);
            }
            Event::DiskHeadroom(headroom) => self.health.set_disk_headroom(headroom),
            Event::Backlog(percent) => self.health.set_backlog(percent),
            Event::FilesIntact => self.replicas.iter_mut().for_each(Replica::forget_damage),
            Event::HandOver { range, to } => self.shard.request_move(range, to),
            Event::Busy(busy) => self.rounds.set_busy(busy),
        }
    }

    fn handle_message(
        &mut self,
        ctx: &Ctx<'_>,
        from: StoreId,
        message: PeerMessage,
        engine: &dyn Reader,
        out: &mut IterationOutput,
    ) {
        // A blocked replica cannot help to commit, but its responses would keep a leader that has no quorum without it.
        let is_blocked = |store: &mut Self, range, out: &mut IterationOutput| {
            store.snapshots.check_blocked(ctx, range, store.shard.registry(), out)
                && store.replicas.with_data(range).is_none()
        };
        match message {
            PeerMessage::Raft(envelope) if is_blocked(self, envelope.range, out) => {}
            PeerMessage::Raft(envelope) => {
                self.ensure_replica(ctx, envelope.range, envelope.to, engine, out);
                self.notify_if_removed(from, &envelope, out);
                self.wake(ctx, envelope.range);
                self.update_group(envelope.range, |group| group.receive(ctx, from, &envelope));
            }
            PeerMessage::RaftHeartbeats(heartbeats) => {
                for heartbeat in &heartbeats {
                    if is_blocked(self, heartbeat.range, out) {
                        continue;
                    }
                    self.ensure_replica(ctx, heartbeat.range, heartbeat.to, engine, out);
                    self.handle_heartbeat(ctx, from, heartbeat);
                }
            }
            PeerMessage::RaftHeartbeatResponses(responses) => {
                responses.iter().for_each(|response| self.handle_heartbeat_response(ctx, from, response, out));
            }
            PeerMessage::Release { range, replica, term } => {
                self.wake(ctx, range);
                if let Some(group) = self.schedule_group(range) {
                    group.receive_release(ctx, replica, term);
                }
            }
            PeerMessage::ReadLease(message) => {
                message.range().into_iter().for_each(|range| self.blocked_reads.on_changed(range));
                self.read_leases.receive(ctx, from, *message, &mut self.replicas, &mut self.scheduler, out);
            }
            PeerMessage::Merge(message) => self.handle_merge_message(ctx, from, *message, out),
            PeerMessage::Closed(message) => self.closed.receive(ctx, from, *message, out),
            PeerMessage::Removed { range, next } => self.destroy_if_older(ctx, range, next, out),
        }
    }

    /// Notifies the sender of a message if the applied descriptor shows that it was removed, which it must have missed.
    fn notify_if_removed(&self, store: StoreId, envelope: &Envelope, out: &mut IterationOutput) {
        let Some(replica) = self.replicas.get(envelope.range) else { return };
        let (sender, descriptor) = (envelope.from, replica.descriptor());
        // A replica from before a quorum recovery must keep its data until its store applies the plan.
        let removable = destroy::recovery_base(descriptor.next_replica)..descriptor.next_replica;
        if removable.contains(&sender) && descriptor.replica(sender).is_none() {
            out.messages.push((store, PeerMessage::Removed { range: envelope.range, next: sender.next() }));
        }
    }

    /// Handles a leader's heartbeat. A follower stays asleep if the heartbeat only repeats the sleep offer that it
    /// accepted.
    fn handle_heartbeat(&mut self, ctx: &Ctx<'_>, from: StoreId, heartbeat: &RaftHeartbeat) {
        let range = heartbeat.range;
        if let Some(replica) = self.replicas.get_mut(range).filter(|replica| !replica.sleeps_through(ctx, heartbeat)) {
            self.sleep.wake(ctx, replica, &mut self.scheduler);
        }
        if let Some(group) = self.schedule_group(range) {
            group.receive_heartbeat(ctx, from, heartbeat);
        }
        if let Some(replica) = self.replicas.get_mut(range).filter(|replica| replica.id() == heartbeat.to) {
            replica.on_heartbeat(heartbeat);
        }
    }

    /// Handles a follower's heartbeat response and compares its apply checksum. Only damage wakes the leader.
    fn handle_heartbeat_response(
        &mut self,
        ctx: &Ctx<'_>,
        from: StoreId,
        response: &RaftHeartbeatResponse,
        out: &mut IterationOutput,
    ) {
        self.snapshots.cancel_if_log_suffices(ctx, response, &mut self.replicas);
        self.update_group(response.range, |group| group.receive_heartbeat_response(ctx, from, response));
        let Some(replica) = self.replicas.get_mut(response.range) else { return };
        if response.asleep {
            // If this was the last live follower awake, the leader can now sleep.
            replica.on_follower_asleep(response);
            self.scheduler.enqueue(response.range);
        }
        let role = replica.group().role();
        if role.role != Role::Leader || role.term != response.term {
            return;
        }
        let has_diverged = replica.on_follower_applied(response);
        if replica.is_damaged() {
            // The follower may be the intact replica that this leader waits for.
            self.scheduler.enqueue(response.range);
        }
        if response.damaged && replica.can_repair_peer() {
            self.sleep.wake(ctx, replica, &mut self.scheduler);
            self.scheduler.enqueue(response.range);
        }
        if response.damaged {
            self.replicas.mark_suspect(response.range);
        }
        if has_diverged {
            tracing::error!(
                range = %response.range, replica = %response.from, index = %response.applied,
                "a follower's apply checksum differs from the leader's; the follower must be replaced"
            );
            out.effects.push(Effect::Count("flotilla_replicas_diverged_total", 1));
            self.replicas.mark_suspect(response.range);
        }
    }

    /// Tells the groups that their readies are durable, and sends the messages that waited for that.
    fn log_persisted(&mut self, ctx: &Ctx<'_>, through: AppendSeq, out: &mut IterationOutput) {
        while let Some(readies) = self.appends.pop_durable(through) {
            for (range, number) in readies {
                if self.replicas.get_mut(range).is_some_and(|replica| replica.group_mut().try_defer_persisted(number)) {
                    continue;
                }
                if let Some(outbox) = self.update_group(range, |group| group.persisted(ctx, number)) {
                    self.send(ctx, range, outbox, out);
                }
            }
        }
        self.snapshots.log_persisted(through, &self.replicas, out);
    }

    /// Runs the actions that waited for this flush (docs/design/durability.md, "Apply").
    fn engine_flushed(&mut self, ctx: &Ctx<'_>, through: FlushMark, out: &mut IterationOutput) {
        for action in self.flushes.take_due(through) {
            match action {
                PostFlushAction::MayTruncate { range } => {
                    let Some(replica) = self.replicas.get_mut(range) else { continue };
                    let next_mark = replica.retention_mut().flushed_through(through);
                    if replica.size().unflushed() > 0 {
                        replica.size_mut().on_flushed(next_mark.is_none());
                    }
                    if let Some(next_mark) = next_mark {
                        self.flushes.push_at(next_mark, action);
                    }
                    self.truncator.truncate(ctx, replica, &mut self.snapshots, out);
                }
                PostFlushAction::AcknowledgeVerdict => self.verdicts.flushed(),
                PostFlushAction::MergeBarrier { range, attempt, leader } => {
                    self.barrier_flushed(range, attempt, leader, out);
                }
                PostFlushAction::RemoveLog { range } => {
                    self.destroyer.flushed(range, &self.replicas, out);
                    self.replicas.note_change(range);
                }
                PostFlushAction::Unload { range, tombstone } => self.unload_uninit(ctx, range, tombstone, out),
                PostFlushAction::ClearSplitOrigin { range } => {
                    if self.replicas.get(range).is_some() {
                        out.log_ops.push(LogOp::ClearSplitOrigin { range });
                    }
                }
                PostFlushAction::PublishGc { range, threshold } => {
                    // A quarantined replica is skipped, because its versions may not be the keys' true history.
                    // Keys that a merge has added since have a flushed threshold that is at least as high.
                    let descriptor = self.replicas.get_healthy(range).map(Replica::descriptor);
                    out.effects.extend(descriptor.and_then(|it| mvcc_gc::publish(it, threshold)));
                }
            }
        }
    }

    /// Truncates the logs that pin old log files as far as possible, and requests a flush if that would allow more.
    fn truncate_pinned(&mut self, ctx: &Ctx<'_>, ranges: Vec<RangeId>, out: &mut IterationOutput) {
        let mut unflushed = false;
        for range in ranges {
            let Some(replica) = self.replicas.get_mut(range) else { continue };
            replica.retention_mut().urgent = true;
            unflushed |= replica.retention().flushed < replica.state().applied.pos.index;
            self.truncator.truncate(ctx, replica, &mut self.snapshots, out);
        }
        if unflushed {
            out.effects.push(Effect::Flush);
        }
    }

    /// Runs the store-wide timers. They may wake ranges, which this iteration then processes.
    fn run_store_timers(&mut self, ctx: &Ctx<'_>, out: &mut IterationOutput) {
        self.expire_follower_reads(ctx, out);
        if self.health.take_leader_wakeup(ctx.mono) {
            self.sleep.wake_leaders();
        }
        self.destroyer.look_up_unstartable(ctx.mono, &self.replicas, out);
        self.destroyer.look_up_sleeping(ctx.mono, &self.sleep, &self.closed, &self.replicas, out);
        self.destroyer.start_unloading(ctx.mono, &self.replicas, out);
        self.sleep.wake_slowly(self.gc.check_sleeping_leaders(ctx, self.health.is_disk_full(), &self.replicas));
        self.sleep.wake_queued(ctx, &mut self.replicas, &mut self.scheduler);
        if let Some(range) = self.gc.scan(ctx, &self.health, &mut self.replicas, &self.snapshots, out) {
            if self.replicas.get(range).is_some_and(Replica::has_unreported_garbage) {
                self.wake(ctx, range);
            }
            self.scheduler.enqueue(range);
        }
    }

    /// Processes one range and updates its feeds.
    fn run_range(&mut self, ctx: &Ctx<'_>, range: RangeId, engine: Readers<'_>, out: &mut IterationOutput) {
        self.feeds.before_processing(range, &mut self.replicas);
        self.process_range(ctx, range, engine, out);
        self.feeds.after_processing(range, &mut self.replicas, &mut out.effects);
    }

    /// Adds the held requests to the round that this iteration has started, or lets them start one if that is due.
    fn release_held(&mut self, ctx: &Ctx<'_>, engine: Readers<'_>, out: &mut IterationOutput) {
        let (ranges, can_evaluate) = self.rounds.take_due(&out.applied, ctx.mono);
        for range in ranges {
            let Some(replica) = self.replicas.get_mut(range) else { continue };
            replica.release_held();
            if can_evaluate && replica.group().usable() {
                self.run_range(ctx, range, engine, out);
            } else {
                self.scheduler.enqueue(range);
            }
        }
        self.rounds.finish_iteration(ctx.mono);
    }

    /// Processes one range: ticks it, evaluates its requests, handles its Raft readies, and schedules its next run.
    fn process_range(&mut self, ctx: &Ctx<'_>, range: RangeId, engine: Readers<'_>, out: &mut IterationOutput) {
        let Some(replica) = self.replicas.get_mut(range) else { return self.process_uninit(ctx, range, out) };
        // Periodic work is skipped while the range's timer is pending. It runs when the timer fires, and sets it again.
        let periodic = !self.scheduler.has_timer(range);
        self.sleep.tick(ctx, replica, self.snapshots.is_sending(range));
        replica.poll_requests(ctx, &mut out.effects);
        replica.evaluate(ctx, &self.gc.config_of(replica), engine, out);
        if periodic {
            self.gc.run_maintenance(ctx, replica, out);
        }
        replica.leave_joint(ctx);
        replica.quarantine_if_inconsistent(ctx);
        replica.handle_damage(ctx);
        // A suspended store serves nothing, so it returns at once a leadership that it was given as a successor.
        let is_unwanted = !ctx.may_campaign && replica.group().was_elected_while_declining();
        if is_unwanted || self.health.must_transfer_leadership(ctx.mono) {
            replica.transfer_away(ctx);
        }
        replica.transfer_to_successor(ctx);
        // Applying entries may destroy the replica, so it is looked up again for each ready.
        while let Some(replica) = self.replicas.get_mut(range)
            && let Some(ready) = replica.group_mut().ready(ctx)
        {
            let has_snapshot = ready.snapshot.is_some();
            self.handle_ready(ctx, range, ready, engine.blocking, out);
            if has_snapshot {
                break;
            }
        }
        self.finish_range(ctx, range, out);
        self.reschedule(range, periodic);
    }

    /// Handles the readies of an uninitialized replica, which only votes and receives snapshots.
    fn process_uninit(&mut self, ctx: &Ctx<'_>, range: RangeId, out: &mut IterationOutput) {
        while let Some(group) = self.replicas.uninit_mut(range)
            && let Some(mut ready) = group.ready(ctx)
        {
            let has_snapshot = ready.snapshot.is_some();
            self.persist_ready(range, &mut ready, out);
            self.send(ctx, range, ready.sends, out);
            if has_snapshot {
                break;
            }
        }
        out.awaits_log |= self.replicas.uninit_mut(range).is_some_and(|group| group.awaits_log());
        self.snapshots.discard_if_rejected(range, out);
    }

    /// Adds a ready's log operations to the iteration's append, and schedules the ingestion of its snapshot, if any.
    fn persist_ready(&mut self, range: RangeId, ready: &mut GroupReady, out: &mut IterationOutput) {
        if ready.snapshot.is_some() {
            let barrier = self.appends.barrier(ready, out);
            self.snapshots.ingest_after(range, barrier, &self.replicas, out);
        }
        if let Some(replica) = self.replicas.get_mut(range) {
            for op in &ready.log_ops {
                if let LogOp::Append { entries, .. } = op {
                    replica.retention_mut().appended(entries);
                }
            }
        }
        out.append(range, ready);
    }

    /// Handles one ready of an initialized replica.
    fn handle_ready(
        &mut self,
        ctx: &Ctx<'_>,
        range: RangeId,
        mut ready: GroupReady,
        engine: &dyn Reader,
        out: &mut IterationOutput,
    ) {
        self.persist_ready(range, &mut ready, out);
        let Some(replica) = self.replicas.get_mut(range) else { return };
        for (to, term) in ready.releases {
            out.messages.push((to, PeerMessage::Release { range, replica: replica.id(), term }));
        }
        if ready.wants_catch_up {
            replica.end_lease_and_campaign(ctx);
        }
        if let Some(role) = ready.role {
            replica.role_changed(ctx, role, &mut out.effects);
            if role.role == Role::Leader {
                out.effects.push(Effect::Count("flotilla_leader_changes_total", 1));
                out.effects.push(Effect::PublishDescriptor { descriptor: Box::new(replica.descriptor().clone()) });
            }
        }
        replica.on_read_index(&ready.reads);
        self.apply(ctx, range, &ready.committed, engine, out);
        self.send(ctx, range, ready.sends, out);
    }

    /// Applies committed entries. The replica pauses after a split or a merge, so that the other replica is created or
    /// removed before later entries are applied. An entry that cannot be applied quarantines the replica.
    fn apply(
        &mut self,
        ctx: &Ctx<'_>,
        range: RangeId,
        mut entries: &[LogEntry],
        engine: &dyn Reader,
        out: &mut IterationOutput,
    ) {
        while !entries.is_empty() {
            let holds_partner = self.holds_merge_partner(range);
            let Some(replica) = self.replicas.get_mut(range) else { return };
            let (descriptor, partner) = (replica.descriptor(), replica.merge_partner());
            let (generation, replicas_before) = (descriptor.generation, descriptor.replicas.clone());
            let (count, change) = replica.apply_committed(ctx, entries, holds_partner, out).unwrap_or_else(|reason| {
                replica.group_mut().quarantine(ctx, QuarantineReason::Damaged(reason));
                (entries.len(), None)
            });
            entries = &entries[count..];
            out.entries_applied += count as u64;
            self.shard.count_applied(range, count);
            let descriptor_changed = replica.descriptor().generation != generation;
            let partner_changed = replica.merge_partner() != partner;
            match change {
                Some(SpanChange::Split(child)) => self.create_split_child(ctx, range, *child, engine, out),
                Some(SpanChange::Merge(right)) => {
                    let merged = replica.descriptor().clone();
                    self.remove_absorbed(ctx, right, &merged, out);
                }
                None => {}
            }
            if partner_changed {
                self.replicas.note_change(range);
            }
            if descriptor_changed {
                self.descriptor_applied(ctx, range, &replicas_before, out);
            }
            out.applied.push(range);
            self.blocked_reads.on_changed(range);
        }
    }

    /// Queues a group's outgoing messages, after filling in the heartbeat fields that the group does not know.
    fn send(&mut self, ctx: &Ctx<'_>, range: RangeId, mut outbox: Outbox, out: &mut IterationOutput) {
        let has_heartbeats = !outbox.heartbeats.is_empty() || !outbox.heartbeat_responses.is_empty();
        if has_heartbeats {
            let replica = self.replicas.get_mut(range);
            // A replica that is uninitialized or has just been destroyed reports zeros, which the leader does not
            // compare.
            let applied = replica.as_ref().map(|replica| replica.state().applied).unwrap_or_default();
            for (_, response) in &mut outbox.heartbeat_responses {
                (response.applied, response.checksum) = (applied.pos.index, applied.checksum);
                response.damaged = replica.as_ref().is_some_and(|replica| replica.is_damaged());
            }
            if let Some(replica) = replica {
                self.sleep.fill_heartbeats(ctx, replica, &mut outbox);
                self.truncator.truncate(ctx, replica, &mut self.snapshots, out);
                outbox
                    .heartbeats
                    .iter_mut()
                    .for_each(|(_, heartbeat)| heartbeat.keep_from = replica.retention().keep_from);
            }
        }
        for (to, _) in std::mem::take(&mut outbox.wants_snapshot) {
            self.snapshots.request(range, to, ctx.mono);
        }
        out.send(outbox);
    }

    /// Updates the store's bookkeeping for a range whose readies have all been handled.
    fn finish_range(&mut self, ctx: &Ctx<'_>, range: RangeId, out: &mut IterationOutput) {
        if self.replicas.refresh_role(range) {
            self.reporter.activate(range, ctx.mono);
        }
        let Some(replica) = self.replicas.get_mut(range) else { return self.cache_budget.record(range, 0) };
        replica.resume_confirmed_reads(ctx, &mut out.effects);
        replica.send_grants(ctx, &self.read_leases.sent, out);
        self.rounds.observe(range, replica, ctx.mono);
        self.snapshots.discard_if_rejected(range, out);
        destroy::look_up_if_leaderless(ctx, replica, out);
        let keep_awake = |replica: &Replica| self.gc.keeps_awake(ctx, replica) || replica.can_repair_peer();
        if self.sleep.update(ctx, replica, keep_awake, &mut self.scheduler) {
            // An empty log takes no memory, and a sleeping range has no heartbeats that would trigger a truncation.
            self.truncator.truncate(ctx, replica, &mut self.snapshots, out);
        }
        self.gc.observe(ctx, replica);
        self.cache_budget.record(range, replica.group().cached_bytes());
        out.awaits_log |= replica.group().awaits_log();
        if let Some(reason) = replica.take_new_damage() {
            out.effects.push(Effect::Damaged { range, replica: replica.id(), reason });
            // A sleeping leader sends no heartbeats. If this message is lost, the next check of the files repeats it.
            if let Some((to, response)) = replica.group().unsolicited_response() {
                let (checksum, damaged) = (replica.state().applied.checksum, true);
                let response =
                    RaftHeartbeatResponse { applied: replica.state().applied.pos.index, checksum, damaged, ..response };
                out.heartbeat_responses.entry(to).or_default().push(response);
            }
        }
        if let Some(reason) = replica.take_new_quarantine() {
            out.effects.push(Effect::Quarantined { range, reason });
            replica.role_changed(ctx, replica.group().role(), &mut out.effects);
            self.replicas.mark_suspect(range);
            self.pending_splits.report_orphans(Some(range), &self.replicas, &mut out.effects);
        }
    }

    /// Schedules a range's next run. `periodic` says whether this run included the periodic work.
    fn reschedule(&mut self, range: RangeId, periodic: bool) {
        let Some(replica) = self.replicas.get(range) else { return };
        // A new leader, and requests whose latches were just granted, continue in the next iteration, when the engine
        // reflects this iteration's writes.
        if replica.has_work() || replica.group().needs_lease_start() {
            self.scheduler.enqueue(range);
        }
        let next_periodic = if periodic { replica.next_maintenance() } else { None };
        if let Some(at) = replica.next_wake().into_iter().chain(next_periodic).min() {
            self.scheduler.wake_by(range, at);
        }
    }

    fn evict_entry_caches(&mut self, out: &mut IterationOutput) {
        while let Some(range) = self.cache_budget.next_to_evict() {
            if let Some(replica) = self.replicas.get_mut(range) {
                replica.group_mut().evict_cache();
            }
            out.effects.push(Effect::Count("flotilla_entry_cache_evictions_total", 1));
        }
    }

    /// Orders the iteration's output, and records which flush will make the newly applied entries truncatable.
    fn finish(&mut self, out: &mut IterationOutput, effects: &mut Vec<Effect>) {
        let append = self.appends.submit(out);
        out.finish(append, &mut self.flushes, effects);
        let mark = self.flushes.current_mark();
        for range in out.applied.drain(..) {
            let Some(replica) = self.replicas.get_mut(range) else { continue };
            let index = replica.state().applied.pos.index;
            if replica.retention_mut().applied(mark, index) {
                self.flushes.push_at(mark, PostFlushAction::MayTruncate { range });
            }
        }
    }

    /// Wakes the range's replica if it is asleep.
    fn wake(&mut self, ctx: &Ctx<'_>, range: RangeId) {
        if let Some(replica) = self.replicas.get_mut(range) {
            self.sleep.wake(ctx, replica, &mut self.scheduler);
        }
    }

    /// Returns the Raft group of an initialized or uninitialized replica, and schedules the range for processing.
    fn schedule_group(&mut self, range: RangeId) -> Option<&mut Group> {
        let group = self.replicas.group_mut(range)?;
        self.scheduler.enqueue(range);
        Some(group)
    }

    /// Marks a replica that another thread could not read, unless the store now holds a different one.
    fn mark_damaged(&mut self, ctx: &Ctx<'_>, range: RangeId, id: ReplicaId, reason: String) {
        if let Some(replica) = self.replicas.get_mut(range).filter(|replica| replica.id() == id) {
            replica.mark_damaged(reason);
            self.sleep.wake(ctx, replica, &mut self.scheduler);
            self.scheduler.enqueue(range);
        }
    }

    /// Calls `update` on a range's Raft group, and schedules the range only if that left work to do.
    ///
    /// Use it for frequent inputs that usually just advance an index, such as an acknowledgement of entries that are
    /// already committed.
    fn update_group<R>(&mut self, range: RangeId, update: impl FnOnce(&mut Group) -> R) -> Option<R> {
        let Some(replica) = self.replicas.get_mut(range) else { return self.schedule_group(range).map(update) };
        let result = update(replica.group_mut());
        let group = replica.group();
        let needs_earlier_timer = || group.next_wake().is_some_and(|at| !self.scheduler.fires_by(range, at));
        if group.has_output() || group.quarantine_reason().is_some() || needs_earlier_timer() {
            self.scheduler.enqueue(range);
        }
        if group.awaits_log() {
            self.appends.await_submitted();
        }
        Some(result)
    }

    /// Calls `notify` on the Raft group of every awake replica, and schedules those ranges.
    fn notify_awake(&mut self, mut notify: impl FnMut(&mut Group)) {
        for range in self.sleep.awake() {
            if let Some(replica) = self.replicas.get_mut(range) {
                notify(replica.group_mut());
                self.scheduler.enqueue(range);
            }
        }
    }
}
