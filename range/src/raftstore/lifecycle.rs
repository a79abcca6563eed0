//! The [`RaftStore`] operations that create and destroy replicas.
//!
//! ```text
//!  message to an unknown replica ─► uninitialized ── snapshot or split ──┐
//!  startup, log only ─► pending split child ── parent replays the split ─┼─► initialized ─ removal ─► destroying
//!  startup, or a split ──────────────────────────────────────────────────┘
//! ```
//!
//! A replica id is never reused, and a store holds at most one replica of a range. A higher id for the same range on
//! this store therefore proves that the lower one was removed.
//!
//! A shard claims a range id in the registry before it creates, replaces or destroys a replica without data. A split on
//! another shard may be about to initialize that replica.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::log::{HardState, LogHead, LogOp, LogPos, SplitOrigin};
use flotilla_storage::state::{ALL_REPLICAS, ReplicaTombstone};
use flotilla_types::{KeySpan, RangeDescriptor, RangeId, ReplicaDescriptor, ReplicaId, Timestamp};

use super::appends::LogAppends;
use super::boot::{self, BootError, Found};
use super::cache_budget::CacheBudget;
use super::closed::{ClosedStreams, ReceivedStreams};
use super::destroy::{self, Destroyer};
use super::disk_quota::DiskQuotas;
use super::feeds::{Feeds, SharedOutboxes};
use super::health::{RequestCount, StoreHealth};
use super::mvcc_gc::{self, MvccGc};
use super::peers::Peers;
use super::read_leases::{BlockedReads, ReadLeases};
use super::reporter::Reporter;
use super::requests::FollowerReads;
use super::rounds::Rounds;
use super::scheduler::Scheduler;
use super::shards::{ChildClaim, NewChild, Registry, Shard};
use super::sleep::SleepTracker;
use super::snapshots::Snapshots;
use super::splits::PendingSplits;
use super::stalls::StallTracker;
use super::table::{ReplicaTable, Unstartable};
use super::truncate::LogTruncator;
use super::verdicts::Verdicts;
use super::{RaftStore, RaftStoreConfig};
use crate::event::{Effect, Readers};
use crate::flush::{FlushQueue, PostFlushAction};
use crate::iteration::IterationOutput;
use crate::message::{PeerMessage, RaftHeartbeatResponse, SnapshotHeader, SnapshotId};
use crate::raft::{Ctx, LogRead, QuarantineReason, Role};
use crate::replica::Replica;
use crate::replica::apply::{INITIAL, RangeState, SplitChild};
use crate::util::shared_count::SharedCount;

impl RaftStore {
    /// Loads the store's replicas from the engine and from `heads`, the heads of all Raft logs. Returns the shards in
    /// order of id, each with the effects to execute before its first [`step`](Self::step).
    ///
    /// A replica whose log does not match its state, or that was found inconsistent, is quarantined. It does not
    /// prevent the start.
    ///
    /// # Errors
    /// Fails if the engine cannot be read or is inconsistent. The store must not start then.
    pub fn boot(
        config: &RaftStoreConfig,
        engine: &dyn Reader,
        log: &Arc<dyn LogRead>,
        heads: &[(RangeId, LogHead)],
        mono: Duration,
    ) -> Result<Vec<(Self, Vec<Effect>)>, BootError> {
        let mut found = boot::find(engine, log.as_ref(), heads)?;
        let without_state: Vec<_> = heads.iter().filter(|(range, _)| !found.contains_key(range)).copied().collect();
        let companions = companions(&found, &without_state);
        let mut shards = Vec::new();
        for mut store in Self::create_shards(config, log, mono) {
            let (registry, id) = (Arc::clone(store.registry()), store.shard.id());
            let is_here = |range: RangeId| registry.home(last_companion(&companions, range)) == id;
            let here: BTreeMap<_, _>;
            (here, found) = found.into_iter().partition(|(range, _)| is_here(*range));
            store.verdicts = Verdicts::load(engine, here.keys().copied())?;
            let logs = without_state.iter().copied().filter(|(range, _)| is_here(*range));
            let effects = store.start_replicas(engine, logs, here, mono);
            shards.push((store, effects));
        }
        let (first, effects) = &mut shards[0];
        effects.push(first.replicas.peers_mut().announce());
        Ok(shards)
    }

    /// Creates the shards of a store, without replicas.
    fn create_shards(config: &RaftStoreConfig, log: &Arc<dyn LogRead>, mono: Duration) -> Vec<Self> {
        let RaftStoreConfig { store, boot, shards, ref group, gc } = *config;
        let registry = Arc::new(Registry::new(shards, boot));
        let peers = Peers::new(store);
        let outboxes = Arc::new(SharedOutboxes::new(registry.count(), group.store_feed_bytes_max));
        let (requests, disk_quotas) = (Arc::new(RequestCount::default()), DiskQuotas::default());
        let (transfers, measurements) = (SharedCount::default(), SharedCount::default());
        let gc_limiter = Arc::default();
        let read_leases = ReadLeases::new(store, boot);
        let received = ReceivedStreams::default();
        let create = |shard: Shard| Self {
            sleep: SleepTracker::new(store, group.heartbeat_interval),
            closed: ClosedStreams::new(shard.id().0, group.heartbeat_interval, received.clone()),
            cache_budget: CacheBudget::new(group.store_cache_bytes_max / shard.count()),
            replicas: ReplicaTable::new(store, Arc::clone(group), Arc::clone(log), peers.clone()),
            scheduler: Scheduler::default(),
            rounds: Rounds::new(),
            appends: LogAppends::default(),
            flushes: FlushQueue::default(),
            health: StoreHealth::new(Arc::clone(&requests)),
            disk_quotas: disk_quotas.clone(),
            snapshots: Snapshots::new(store, boot, shard.id(), transfers.clone()),
            pending_splits: PendingSplits::default(),
            destroyer: Destroyer::new(mono),
            truncator: LogTruncator::default(),
            gc: MvccGc::new(gc, Arc::clone(&gc_limiter), mono),
            reporter: Reporter::new(shard.id(), Arc::clone(&registry), measurements.clone(), mono),
            stalls: StallTracker::default(),
            follower_reads: FollowerReads::default(),
            read_leases: read_leases.clone(),
            blocked_reads: BlockedReads::default(),
            feeds: Feeds::new(shard.id(), Arc::clone(&registry), Arc::clone(&outboxes)),
            verdicts: Verdicts::default(),
            spare_output: None,
            shard,
        };
        Shard::create_all(&registry, group.heartbeat_interval, mono).into_iter().map(create).collect()
    }

    /// Starts this shard's replicas: those that have only a log, and those that were found in the engine.
    fn start_replicas(
        &mut self,
        engine: &dyn Reader,
        without_state: impl Iterator<Item = (RangeId, LogHead)>,
        found: BTreeMap<RangeId, Found>,
        mono: Duration,
    ) -> Vec<Effect> {
        let (mut effects, mut repairs, mut destroyed) = (Vec::new(), Vec::new(), Vec::new());
        for (range, head) in without_state {
            self.replicas.note_change(range);
            if destroy::is_tombstoned(engine, range, head.replica) {
                repairs.push(LogOp::Remove { range });
                destroyed.push(range);
            } else if head.split_origin.is_some() {
                self.pending_splits.insert(range, head);
            } else {
                self.replicas.start_uninit(range, head, mono);
            }
        }
        for (range, found) in found {
            self.start_found(range, found, mono, &mut repairs, &mut effects);
        }
        self.pending_splits.report_orphans(None, &self.replicas, &mut effects);
        if !repairs.is_empty() {
            // The repairs take the first sequence number, so they reach the log before anything that a group appends.
            effects.insert(0, Effect::Append { seq: self.appends.allocate(), ops: repairs, acks: Vec::new() });
        }
        // No shard has stepped yet, so none needs to be notified.
        self.publish_changes(Timestamp::ZERO, &mut Vec::new());
        for range in destroyed {
            // No other shard may create a log for the range before the removal of this one has been submitted.
            self.claim(range, ALL_REPLICAS);
        }
        effects
    }

    /// Starts a replica that was found in the engine at startup, or quarantines it.
    ///
    /// Everything in the engine at startup is flushed, so the post-flush actions for this state run immediately.
    fn start_found(
        &mut self,
        range: RangeId,
        Found { me, state, head, repair }: Found,
        mono: Duration,
        repairs: &mut Vec<LogOp>,
        effects: &mut Vec<Effect>,
    ) {
        repairs.extend(repair);
        let verdict = self.verdicts.get(range);
        let head = verdict.inconsistency.map_or_else(|| head.map_err(str::to_owned), Err);
        let group = head.and_then(|head| {
            if head.split_origin.is_some() {
                repairs.push(LogOp::ClearSplitOrigin { range });
            }
            let committed = self.pending_splits.proven_commit(range, me);
            self.replicas.start_group(&state, me, head, committed, mono).map_err(|reason| reason.to_string())
        });
        match group {
            Ok(group) => {
                effects.extend(mvcc_gc::publish(&state.descriptor, state.thresholds.gc));
                let mut replica = Replica::new(group, state);
                replica.set_diverged(verdict.diverged);
                replica.retention_mut().flushed = replica.state().applied.pos.index;
                // `boot` reports the peers once, after all replicas have started.
                let _ = self.replicas.insert(replica);
                self.scheduler.enqueue(range);
            }
            Err(reason) => {
                self.replicas.insert_unstartable(Unstartable { id: me, descriptor: state.descriptor });
                effects.push(Effect::Quarantined { range, reason });
            }
        }
    }

    /// Prepares for a message addressed to the replica `to`. Creates it uninitialized if the store has no replica of
    /// the range, and destroys the local replica if that is older.
    pub(super) fn ensure_replica(
        &mut self,
        ctx: &Ctx<'_>,
        range: RangeId,
        to: ReplicaId,
        engine: &dyn Reader,
        out: &mut IterationOutput,
    ) {
        let local = self.replicas.with_data(range).map(|(id, _)| id);
        if local.is_some_and(|id| id < to) && destroy::is_from_pending_recovery(engine, to.0) {
            return;
        }
        if local.is_some() || self.pending_splits.contains(range) {
            // An unstartable replica or a pending split child must not start afresh under the same id: it would forget
            // the votes and entries that it has acknowledged.
            return self.destroy_if_older(ctx, range, to, out);
        }
        let vacant = self.replicas.uninit_id(range).is_none_or(|id| id < to && !self.snapshots.is_receiving(range));
        if !vacant || to == ReplicaId(0) || self.destroyer.is_destroying(range) || !self.claim(range, to) {
            return;
        }
        // An unreadable tombstone also prevents creation. Dropping the message is always safe.
        let Some(tombstone) = destroy::read_tombstone(engine, range).filter(|it| !it.covers(to)) else { return };
        self.appends.forget_range(range, out);
        let (trunc, hard) = (LogPos::default(), tombstone.hard_state(to));
        let head =
            LogHead { replica: to, split_origin: None, hard, hard_last: trunc, lead_support: None, trunc, last: trunc };
        if self.replicas.start_uninit(range, head, ctx.mono) {
            // The replica's first response waits for its first term to be synced, which is logged after this operation.
            out.log_ops.push(LogOp::Create { range, replica: to, split_origin: None, trunc, hard });
        }
    }

    /// Removes an uninitialized replica and its log, now that `tombstone` is durable. Does nothing if the replica has
    /// changed or heard from a leader since the tombstone was written.
    pub(super) fn unload_uninit(
        &mut self,
        ctx: &Ctx<'_>,
        range: RangeId,
        tombstone: ReplicaTombstone,
        out: &mut IterationOutput,
    ) {
        let is_unchanged = destroy::tombstone_if_idle(&self.replicas, range, ctx.mono) == Some(tombstone);
        if is_unchanged && !self.snapshots.is_receiving(range) && self.claim(range, tombstone.next) {
            self.replicas.remove_uninit(range);
            self.appends.forget_range(range, out);
            out.log_ops.push(LogOp::Remove { range });
        }
    }

    /// Claims a range whose replicas with ids below `lowest` were removed. The next step releases the range again if
    /// the shard has no replica of it then.
    fn claim(&mut self, range: RangeId, lowest: ReplicaId) -> bool {
        self.replicas.note_change(range);
        self.shard.claim(range, lowest)
    }

    /// Creates the child of a split that `parent` has just applied. The child's records go into the same engine batch
    /// as the parent's new descriptor.
    pub(super) fn create_split_child(
        &mut self,
        ctx: &Ctx<'_>,
        parent: RangeId,
        SplitChild { at, state }: SplitChild,
        engine: &dyn Reader,
        out: &mut IterationOutput,
    ) {
        let Some(replica) = self.replicas.get(parent) else { return };
        let origin = SplitOrigin { parent, parent_replica: replica.id(), at };
        let parent_leads = replica.group().role().role == Role::Leader;
        let range = state.descriptor.range;
        let Some(me) = state.descriptor.on_store(self.replicas.store()).map(|replica| replica.replica) else { return };
        let inherited = replica.inherited();
        // The claim comes first, because another shard may write a tombstone until then.
        let claim = self.registry().claim_child(self.shard.id(), range, me);
        self.replicas.note_change(range);
        let tombstone = destroy::read_tombstone(engine, range).unwrap_or_default();
        if claim == ChildClaim::Superseded || tombstone.covers(me) || self.is_superseded(range, me) {
            if claim == ChildClaim::Foreign {
                self.registry().abandon_child(range);
            }
            // This replica of the child was already removed, and any successor gets a snapshot. Nothing owns the data
            // that the parent held for the child's span.
            return destroy::delete_spans(&state.descriptor, out);
        }
        state.write_records(me, &mut out.batch);
        self.verdicts.inherit(parent, range, out);
        let (unloaded, verdict) = (tombstone.hard_state(me), self.verdicts.detach(range));
        let child = NewChild { me, state, origin, unloaded, inherited, verdict, parent_leads };
        if claim == ChildClaim::Foreign {
            return self.shard.send_child(child);
        }
        self.start_split_child(ctx, child, out);
        // All tables descend from one range, so its shard would otherwise get all of their ranges.
        self.shard.request_move(range, self.registry().home(range));
    }

    /// Creates the log and the Raft group of a split child whose records are in the engine or in `out`.
    pub(super) fn start_split_child(&mut self, ctx: &Ctx<'_>, child: NewChild, out: &mut IterationOutput) {
        let NewChild { me, state, origin, unloaded, inherited, verdict, parent_leads } = child;
        let range = state.descriptor.range;
        self.verdicts.attach(range, verdict);
        self.announce_split_child(me, &state, out);
        let pending = self.pending_splits.take(range, me);
        let head = pending.unwrap_or_else(|| self.create_child_log(range, me, origin, unloaded, out));
        out.post_flush.push(PostFlushAction::ClearSplitOrigin { range });
        match self.replicas.start_group(&state, me, head, self.pending_splits.proven_commit(range, me), ctx.mono) {
            Ok(mut group) => {
                if parent_leads {
                    group.campaign_eagerly(ctx);
                }
                out.effects.extend(self.replicas.insert(Replica::new_child(group, state, inherited, ctx.mono)));
                self.scheduler.enqueue(range);
            }
            Err(reason) => {
                self.replicas.insert_unstartable(Unstartable { id: me, descriptor: state.descriptor });
                out.effects.push(Effect::Quarantined { range, reason: reason.to_string() });
            }
        }
    }

    /// Sends a heartbeat response for the new split child `me` if a leader has reached it while it was uninitialized.
    ///
    /// That leader has stopped sending entries until its next heartbeat. The entries may contain the child's own split,
    /// so a store that is behind a chain of splits would otherwise advance by only one split per heartbeat interval.
    fn announce_split_child(&mut self, me: ReplicaId, state: &RangeState, out: &mut IterationOutput) {
        let (range, applied) = (state.descriptor.range, state.applied);
        let uninit = self.replicas.uninit_mut(range).filter(|group| group.me() == me);
        let Some(role) = uninit.map(|group| group.role()) else { return };
        let Some(leader) = role.leader.and_then(|leader| state.descriptor.replica(leader)) else { return };
        out.heartbeat_responses.entry(leader.store).or_default().push(RaftHeartbeatResponse {
            range,
            from: me,
            to: leader.replica,
            term: role.term,
            commit: applied.pos.index,
            applied: applied.pos.index,
            checksum: applied.checksum,
            lead_epoch: 0,
            asleep: false,
            damaged: false,
        });
    }

    /// Returns whether the shard already holds the split child `me` or a later replica of its range, or is destroying
    /// one.
    fn is_superseded(&self, range: RangeId, me: ReplicaId) -> bool {
        self.replicas.uninit_id(range).is_some_and(|id| id > me) || self.destroyer.is_destroying(range)
    }

    /// Creates the log of a split child. If the child has existed uninitialized, its term and vote are preserved.
    fn create_child_log(
        &mut self,
        range: RangeId,
        me: ReplicaId,
        origin: SplitOrigin,
        unloaded: HardState,
        out: &mut IterationOutput,
    ) -> LogHead {
        self.snapshots.cancel(range, out);
        let uninit = self.replicas.remove_uninit(range).filter(|group| group.me() == me);
        let voted = Some(uninit.map_or(unloaded, |group| group.hard())).filter(|hard| hard.term >= INITIAL.term);
        let (term, vote) = voted.map_or((INITIAL.term, ReplicaId(0)), |hard| (hard.term, hard.vote));
        let (hard, split_origin) = (HardState { term, vote, commit: INITIAL.index }, Some(origin));
        self.appends.forget_range(range, out);
        out.log_ops.push(LogOp::Create { range, replica: me, split_origin, trunc: INITIAL, hard });
        LogHead {
            replica: me,
            split_origin,
            hard,
            hard_last: INITIAL,
            lead_support: None,
            trunc: INITIAL,
            last: INITIAL,
        }
    }

    /// Makes the parents of pending split children replay their splits. This must precede the first message after a
    /// restart, which could otherwise destroy a parent before it has recreated its child.
    pub(super) fn replay_splits(&mut self, ctx: &Ctx<'_>, engine: Readers<'_>, out: &mut IterationOutput) {
        // A recreated child may itself be the parent of a pending child, so repeat until no parent makes progress.
        loop {
            let parents = self.pending_splits.replaying_parents(&self.replicas);
            let applied = |replicas: &ReplicaTable| -> Vec<_> {
                parents.iter().map(|parent| replicas.get(*parent).map(|replica| replica.state().applied.pos)).collect()
            };
            let before = applied(&self.replicas);
            for parent in &parents {
                self.process_range(ctx, *parent, engine, out);
            }
            if applied(&self.replicas) == before {
                return;
            }
        }
    }

    /// Validates a fully received snapshot and steps it into its Raft group, or discards it.
    pub(super) fn snapshot_received(
        &mut self,
        ctx: &Ctx<'_>,
        header: SnapshotHeader,
        files: Vec<String>,
        out: &mut IterationOutput,
    ) {
        let range = header.descriptor.range;
        if let Err(reason) = self.snapshots.validate(ctx, &header, &self.replicas) {
            tracing::info!(%range, reason, "rejected a snapshot");
            self.snapshots.record_rejection(ctx, &header, self.shard.registry());
            if let Some(overlapping) = self.replicas.overlapping(&header.descriptor) {
                self.look_up_now(ctx, overlapping, out);
            }
            return out.effects.push(Effect::Discard { files });
        }
        if let Err(overlapping) = self.shard.reserve(range, &header.descriptor.span) {
            tracing::info!(%range, %overlapping, "rejected a snapshot that overlaps a replica on another shard");
            self.snapshots.record_rejection(ctx, &header, self.shard.registry());
            let lookup = |span: KeySpan| Effect::LookupDescriptor { range: overlapping, key: span.start };
            out.effects.extend(self.registry().span_of(overlapping).map(lookup));
            return out.effects.push(Effect::Discard { files });
        }
        self.stop_absorbed(ctx, &header.descriptor, out);
        let (from, envelope) = (header.id.from, header.envelope.clone());
        self.snapshots.accept(header, files);
        if let Some(group) = self.schedule_group(range) {
            group.receive_snapshot(ctx, from, &envelope);
        }
    }

    /// Looks up the descriptor of a replica that blocks a snapshot. It may have been removed while it was asleep.
    fn look_up_now(&mut self, ctx: &Ctx<'_>, range: RangeId, out: &mut IterationOutput) {
        self.wake(ctx, range);
        if let Some(replica) = self.replicas.get_mut(range) {
            replica.record_descriptor_lookup(ctx.mono);
        }
        out.effects.extend(self.replicas.with_data(range).map(|(_, descriptor)| destroy::lookup(descriptor)));
    }

    /// Loads a replica's state from an ingested snapshot and resets its log.
    pub(super) fn snapshot_ingested(
        &mut self,
        ctx: &Ctx<'_>,
        id: SnapshotId,
        engine: &dyn Reader,
        out: &mut IterationOutput,
    ) {
        let Some(range) = self.snapshots.finish_ingest(id) else { return };
        let state = match boot::load_state(engine, range) {
            Ok(state) => state,
            Err(error) => {
                if let Some(group) = self.schedule_group(range) {
                    group.quarantine(ctx, QuarantineReason::Damaged(error.to_string()));
                }
                return;
            }
        };
        let (descriptor, successors, lease) = (state.descriptor.clone(), state.successors.clone(), state.lease);
        let applied = state.applied.pos;
        if let Some(right) = self.replicas.absorbed_by(&descriptor).map(|right| right.range) {
            self.remove_absorbed(ctx, right, &descriptor, out);
        }
        // The replaced data takes space until a compaction, and an idle store starts none by itself. A new replica
        // replaces at most the remains of a destroyed one, which justify a second compaction only on a full disk.
        let replaced = self.replicas.get_healthy(range).map(|old| old.descriptor().span.hull(&descriptor.span));
        let reclaim = replaced.or_else(|| self.health.is_disk_full().then(|| descriptor.span.clone()));
        out.effects.extend(reclaim.map(|span| Effect::Reclaim { span }));
        out.effects.extend(self.replicas.restore(range, state));
        if let Some(group) = self.schedule_group(range) {
            out.append(range, &mut group.restored(ctx, &descriptor, &successors, &lease));
            let announced = group.applied();
            if applied != announced || lease.term > applied.term {
                let reason = format!("the snapshot at {announced:?} contains the state at {applied:?} with {lease:?}");
                group.quarantine(ctx, QuarantineReason::Contradiction(reason));
            }
        }
    }

    /// Acts on a descriptor that a replica has just applied. `before` lists the replicas of the previous descriptor.
    pub(super) fn descriptor_applied(
        &mut self,
        ctx: &Ctx<'_>,
        range: RangeId,
        before: &[ReplicaDescriptor],
        out: &mut IterationOutput,
    ) {
        out.effects.extend(self.replicas.descriptor_changed(range, before));
        let Some(replica) = self.replicas.get(range) else { return };
        let (me, after) = (replica.id(), replica.descriptor());
        if replica.group().role().role == Role::Leader {
            out.effects.push(Effect::PublishDescriptor { descriptor: Box::new(after.clone()) });
            // Removed replicas no longer receive the log, so they may never apply their own removal.
            for removed in before.iter().filter(|replica| after.replica(replica.replica).is_none()) {
                out.messages.push((removed.store, PeerMessage::Removed { range, next: removed.replica.next() }));
            }
        }
        if after.replica(me).is_none() {
            self.destroy_initialized(ctx, range, me.next(), out);
        }
    }

    /// Destroys the local replica if `current`, from a consistent read of the addressing records, proves its removal.
    pub(super) fn descriptor_found(
        &mut self,
        ctx: &Ctx<'_>,
        range: RangeId,
        current: &RangeDescriptor,
        engine: &dyn Reader,
        out: &mut IterationOutput,
    ) {
        if let Some(replica) = self.replicas.get_mut(range).filter(|replica| replica.state().merge.is_some()) {
            replica.on_descriptor_found(current);
            self.scheduler.enqueue(range);
        }
        let Some((me, local)) = self.replicas.with_data(range) else { return };
        if destroy::is_from_pending_recovery(engine, current.generation.0) {
            return;
        }
        // Only a merge takes its start key from a range.
        if current.range != range && current.generation > local.generation && current.span.contains(&local.span.start) {
            // A left replica that has yet to learn of the merge needs the data.
            if self.replicas.left_of_frozen(range).is_none() {
                self.destroy_if_older(ctx, range, ALL_REPLICAS, out);
            }
        } else if current.range == range && current.generation >= local.generation && current.replica(me).is_none() {
            self.destroy_if_older(ctx, range, me.next(), out);
        }
    }

    /// Destroys the local replica, in any form, if its id is below `next`. The caller has proof that all those ids were
    /// removed from this store.
    pub(super) fn destroy_if_older(
        &mut self,
        ctx: &Ctx<'_>,
        range: RangeId,
        next: ReplicaId,
        out: &mut IterationOutput,
    ) {
        if self.replicas.get(range).is_some_and(|replica| replica.id() < next) {
            self.destroy_initialized(ctx, range, next, out);
        } else if let Some(replica) = self.replicas.remove_unstartable(range, next) {
            self.destroyer.destroy_data(&replica.descriptor, next, out);
            self.verdicts.remove(range, out);
        } else if self.replicas.uninit_id(range).is_some_and(|id| id < next) && !self.snapshots.is_receiving(range) {
            if self.claim(range, next) {
                self.replicas.remove_uninit(range);
                self.destroyer.destroy_empty(range, next, out);
            }
        } else if self.pending_splits.contains(range)
            && self.claim(range, next)
            && self.pending_splits.remove_orphan(range, next, &self.replicas)
        {
            self.destroyer.destroy_empty(range, next, out);
        }
    }

    /// Destroys an initialized replica and fails its pending requests.
    fn destroy_initialized(&mut self, ctx: &Ctx<'_>, range: RangeId, next: ReplicaId, out: &mut IterationOutput) {
        if self.snapshots.is_ingesting(range) {
            // The ingestion could bring the data back after the delete. The removal will be proven again later.
            return;
        }
        let Some(replica) = self.replicas.get(range) else { return };
        let descriptor = replica.descriptor().clone();
        self.remove_initialized(ctx, range, out);
        self.destroyer.destroy_data(&descriptor, next, out);
    }

    /// Removes an initialized replica from memory and fails its pending requests. The caller must write its tombstone.
    pub(super) fn remove_initialized(&mut self, ctx: &Ctx<'_>, range: RangeId, out: &mut IterationOutput) {
        self.snapshots.cancel(range, out);
        let Some((mut replica, peers)) = self.replicas.remove(range) else { return };
        self.sleep.remove(range);
        self.reporter.activate(range, ctx.mono);
        self.scheduler.cancel_timer(range);
        self.cache_budget.record(range, 0);
        replica.shut_down(ctx, &mut out.effects);
        out.effects.extend(peers);
        self.verdicts.remove(range, out);
        self.pending_splits.report_orphans(Some(range), &self.replicas, &mut out.effects);
    }
}

/// Returns, for each range that must start on the shard of another one, that other range. A pending split child belongs
/// with its parent, and the right-hand range of a merge with the left-hand one.
fn companions(found: &BTreeMap<RangeId, Found>, without_state: &[(RangeId, LogHead)]) -> BTreeMap<RangeId, RangeId> {
    let merges = found.iter().filter_map(|(left, found)| Some((found.state.merge_partner()?, *left)));
    let splits = without_state.iter().filter_map(|(child, head)| Some((*child, head.split_origin?.parent)));
    merges.chain(splits).collect()
}

/// Follows `companions` from `range` to a range that has none.
fn last_companion(companions: &BTreeMap<RangeId, RangeId>, range: RangeId) -> RangeId {
    let chain = std::iter::successors(Some(range), |range| companions.get(range).copied());
    // Each companion starts at a lower key, so only corrupt records could form a cycle.
    chain.take(companions.len() + 1).last().unwrap_or(range)
}

#[cfg(test)]
mod tests {

    use flotilla_storage::engine::Engine;
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::{StoreId, Term};
    use raft::eraftpb::{Message, MessageType};

    use super::*;
    use crate::event::{AppendSeq, Event, FlushMark, Now};
    use crate::gc::GcConfig;
    use crate::liveness::SupportView;
    use crate::message::Envelope;
    use crate::raft::{GroupConfig, wire};
    use crate::raftstore::boot::tests::NoLog;

    const RANGE: RangeId = RangeId(9);

    /// Returns a vote request from replica 1 to replica `to`.
    fn vote_request(to: u64, term: u64) -> Event {
        let mut message = Message::default();
        (message.from, message.to, message.term, message.index, message.log_term) = (1, to, term, 10, 5);
        message.set_msg_type(MessageType::MsgRequestVote);
        let (from, to) = (ReplicaId(1), ReplicaId(to));
        let envelope = Envelope { range: RANGE, from, to, lead_epoch: 0, message: wire::write(message) };
        Event::Message { from: StoreId(1), message: PeerMessage::Raft(envelope) }
    }

    fn boot_empty(engine: &MemoryEngine) -> RaftStore {
        let group = Arc::new(GroupConfig::default());
        let config = RaftStoreConfig { store: StoreId(3), boot: 1, shards: 1, group, gc: GcConfig::default() };
        let log: Arc<dyn LogRead> = Arc::new(NoLog);
        RaftStore::boot(&config, engine, &log, &[], Duration::ZERO).unwrap().remove(0).0
    }

    #[test]
    fn replacement_replica_votes_only_after_its_own_log_is_durable() {
        let engine = MemoryEngine::new();
        let mut store = boot_empty(&engine);
        let now = Now { hlc: Timestamp::from_wall(1_000), mono: Duration::ZERO };
        let mut step = |event| {
            let (readers, mut effects) = (Readers { cached: &engine, blocking: &engine }, Vec::new());
            store.step(&mut vec![event], now, readers, &SupportView::default(), &mut effects);
            effects
        };
        let votes = |effects: &[Effect]| effects.iter().any(|effect| matches!(effect, Effect::Send { .. }));
        let mut logged = |event| {
            let effects = step(event);
            assert!(!votes(&effects), "voted before the vote was durable: {effects:?}");
            let seq = |effect: &Effect| if let Effect::Append { seq, .. } = effect { Some(*seq) } else { None };
            effects.iter().find_map(seq)
        };
        let (older, newer): (Option<AppendSeq>, Option<AppendSeq>) =
            (logged(vote_request(7, 6)), logged(vote_request(8, 7)));
        assert_eq!(logged(Event::Persisted(older.unwrap())), None);
        assert!(votes(&step(Event::Persisted(newer.unwrap()))));
    }

    #[test]
    fn uninitialized_replica_is_unloaded_only_after_its_latest_vote_is_flushed() {
        let engine = MemoryEngine::new();
        let mut store = boot_empty(&engine);
        // Returns the log operations of one step.
        let mut step = |secs, mut events: Vec<Event>| {
            let now = Now { hlc: Timestamp::from_wall(1_000), mono: Duration::from_secs(secs) };
            let readers = Readers { cached: &engine, blocking: &engine };
            let (mut effects, mut logged) = (Vec::new(), Vec::new());
            store.step(&mut events, now, readers, &SupportView::default(), &mut effects);
            for effect in effects {
                match effect {
                    Effect::Write(batch) => engine.write(&batch).unwrap(),
                    Effect::Append { ops, .. } => logged.extend(ops),
                    _ => {}
                }
            }
            logged
        };
        step(0, vec![vote_request(7, 6)]);
        assert!(step(30, Vec::new()).is_empty());
        step(31, vec![vote_request(7, 7)]);
        assert!(step(32, vec![Event::Flushed(FlushMark(1))]).is_empty(), "the tombstone has the earlier vote");
        assert!(step(60, Vec::new()).is_empty());
        assert_eq!(step(61, vec![Event::Flushed(FlushMark(2))]), [LogOp::Remove { range: RANGE }]);

        let hard = HardState { term: Term(7), vote: ReplicaId(1), ..HardState::default() };
        let (replica, trunc) = (ReplicaId(7), LogPos::default());
        let create = LogOp::Create { range: RANGE, replica, split_origin: None, trunc, hard };
        assert_eq!(step(62, vec![vote_request(7, 6)]), [create]);
    }
}
