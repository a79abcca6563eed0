//! Decides when a store sends and accepts Raft snapshots (docs/design/durability.md, "Snapshots").
//!
//! An incoming snapshot is validated against the local replicas, stepped into raft-rs, and ingested once the replica's
//! term and vote are durable. `crate::snapshot` has the wire format and the state of individual transfers.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{Key, KeySpan, LogIndex, RangeId, ReplicaId, StoreId};

use super::shards::Registry;
use super::table::ReplicaTable;
use crate::event::{AppendSeq, Effect, ShardId};
use crate::iteration::IterationOutput;
use crate::message::{RaftHeartbeatResponse, SnapshotHeader, SnapshotId};
use crate::raft::Ctx;
use crate::replica::Replica;
use crate::snapshot::receiver::{cleared, cleared_by_merge};
use crate::snapshot::{IncomingSnapshots, LogSize, OutgoingSnapshots, Stage, Transfer};
use crate::util::shared_count::SharedCount;

/// A replica rejects snapshots for this long after a split created it. The delay is longer than the leader needs to
/// retry replication from its log.
const ACCEPT_DELAY_AFTER_SPLIT: Duration = Duration::from_secs(5);
/// For this long after a split, the new range's leader sends no snapshots to the replicas that the split creates.
/// Replicas that were added afterwards do not wait, because nothing but a snapshot can initialize them.
///
/// A lagging store creates the child itself when it applies the split, and likewise the children of later splits. A
/// snapshot would skip those later splits, and each of their children would then need a snapshot too.
const SEND_DELAY_AFTER_SPLIT: Duration = Duration::from_secs(10);
/// How often a blocked replica has the descriptor of its blocker looked up, which may turn out to be an orphan.
const BLOCKER_LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// The local replica of another range that has made a range's snapshot be rejected.
struct Blocker {
    range: RangeId,
    /// The start key of the blocked range. It never changes, so no snapshot fits while the blocker has that key.
    key: Key,
    next_lookup: Duration,
}

impl Blocker {
    /// Returns the blocker's span, if that still contains the key.
    fn span(&self, registry: &Registry) -> Option<KeySpan> {
        registry.span_of(self.range).filter(|span| span.contains(&self.key))
    }
}

/// The snapshots that a shard is sending and receiving.
pub(super) struct Snapshots {
    outgoing: OutgoingSnapshots,
    incoming: IncomingSnapshots,
    /// By the range that they block.
    blockers: BTreeMap<RangeId, Blocker>,
}

impl Snapshots {
    /// Creates the state of one shard. `transfers` counts the outgoing transfers of the whole store.
    pub(super) fn new(store: StoreId, boot: u32, shard: ShardId, transfers: SharedCount) -> Self {
        let outgoing = OutgoingSnapshots::new(store, boot, shard, transfers);
        Self { outgoing, incoming: IncomingSnapshots::default(), blockers: BTreeMap::new() }
    }

    /// Records the blocker of a range whose snapshot was rejected, if it has one.
    pub(super) fn record_rejection(&mut self, ctx: &Ctx<'_>, header: &SnapshotHeader, all: &Registry) {
        self.blockers.retain(|_, blocker| blocker.span(all).is_some());
        let (blocked, key) = (header.descriptor.range, header.descriptor.span.start.clone());
        if let Some(range) = all.range_with(&key).filter(|range| *range != blocked) {
            self.blockers.insert(blocked, Blocker { range, key, next_lookup: ctx.mono + BLOCKER_LOOKUP_INTERVAL });
        }
    }

    /// Returns whether another replica keeps that of `range` from accepting any snapshot. Also requests a lookup of
    /// that replica's descriptor, if one is due.
    pub(super) fn check_blocked(
        &mut self,
        ctx: &Ctx<'_>,
        range: RangeId,
        all: &Registry,
        out: &mut IterationOutput,
    ) -> bool {
        let Some(blocker) = self.blockers.get_mut(&range) else { return false };
        let Some(span) = blocker.span(all) else {
            self.blockers.remove(&range);
            return false;
        };
        if ctx.mono >= blocker.next_lookup {
            blocker.next_lookup = ctx.mono + BLOCKER_LOOKUP_INTERVAL;
            out.effects.push(Effect::LookupDescriptor { range: blocker.range, key: span.start });
        }
        true
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.outgoing.next_wake()
    }

    /// Records that the replica `to` needs a snapshot.
    pub(super) fn request(&mut self, range: RangeId, to: ReplicaId, mono: Duration) {
        self.outgoing.request(range, to, mono);
    }

    /// Cancels the queued snapshot for a follower whose `response` shows that it can catch up from the log, usually
    /// because a split has initialized it since. raft-rs would send it no entries until the snapshot was reported.
    pub(super) fn cancel_if_log_suffices(
        &mut self,
        ctx: &Ctx<'_>,
        response: &RaftHeartbeatResponse,
        replicas: &mut ReplicaTable,
    ) {
        let (range, follower) = (response.range, response.from);
        let log_suffices = || replicas.get(range).is_some_and(|it| response.applied >= it.group().truncated().index);
        if self.outgoing.cancel_if(range, follower, log_suffices)
            && let Some(replica) = replicas.get_mut(range)
        {
            // As in `send_due`, only a success makes raft-rs probe the follower's log.
            replica.group_mut().report_snapshot(ctx, follower, true);
        }
    }

    /// Starts the transfers that are due. Call it after the iteration has applied all entries, so that the engine
    /// snapshot matches the applied index in the header. Returns whether other shards may now start more transfers.
    pub(super) fn send_due(&mut self, ctx: &Ctx<'_>, replicas: &mut ReplicaTable, out: &mut IterationOutput) -> bool {
        for (range, to) in self.outgoing.due(ctx.mono) {
            let Some(replica) = replicas.get_mut(range) else { continue };
            if replica.is_damaged() {
                // The snapshot could not be read. raft-rs asks again after the next heartbeat, which costs no I/O.
                replica.group_mut().report_snapshot(ctx, to, false);
                continue;
            }
            if replica.split_within(to, SEND_DELAY_AFTER_SPLIT, ctx.mono) {
                // Report success without sending. After the next heartbeat raft-rs then probes the follower's log above
                // the snapshot index, and finds out whether the child exists there by now. After a reported failure it
                // would request another snapshot without probing.
                replica.group_mut().report_snapshot(ctx, to, true);
                continue;
            }
            // Without an envelope raft-rs no longer waits for this snapshot, and needs no report.
            let Some((at, envelope)) = replica.group().snapshot_envelope(to) else { continue };
            assert_eq!(at, replica.state().applied.pos, "{range}: a snapshot must be taken at the applied position");
            let descriptor = replica.descriptor().clone();
            let Some(store) = descriptor.replica(to).map(|replica| replica.store) else { continue };
            let id = self.outgoing.begin(Transfer { range, to, at: at.index });
            let header = Box::new(SnapshotHeader { id, descriptor, envelope });
            out.push_engine_read(Effect::SendSnapshot { to: store, header });
        }
        self.outgoing.release_unused()
    }

    /// Ends an outgoing transfer and returns it. The caller must report the outcome to the Raft group.
    pub(super) fn finish_send(&mut self, id: SnapshotId, delivered: bool, mono: Duration) -> Option<Transfer> {
        self.outgoing.finish(id, delivered, mono)
    }

    /// Returns whether a snapshot of the range is being sent, or its receiver is still catching up.
    pub(super) fn is_sending(&self, range: RangeId) -> bool {
        self.outgoing.retained_index(range).is_some()
    }

    /// Updates the progress of the range's snapshot receivers, and returns the lowest log index that one of them needs.
    pub(super) fn retained_index(&mut self, replica: &Replica, mono: Duration) -> Option<LogIndex> {
        let range = replica.descriptor().range;
        if self.outgoing.is_catching_up(range) {
            let peers: Vec<_> = replica.group().peers().collect();
            let log = LogSize { bytes: replica.retention().bytes, is_small: replica.retention().is_small() };
            self.outgoing.track_catch_up(range, &peers, replica.group().last().index, log, mono);
        }
        self.outgoing.retained_index(range)
    }

    /// Checks whether a received snapshot may be installed, and returns the reason if not. In particular, the spans of
    /// a store's replicas must never overlap.
    pub(super) fn validate(
        &self,
        ctx: &Ctx<'_>,
        header: &SnapshotHeader,
        replicas: &ReplicaTable,
    ) -> Result<(), &'static str> {
        let (descriptor, to) = (&header.descriptor, header.envelope.to);
        let range = descriptor.range;
        let replica = replicas.get(range);
        let local = replica.map(Replica::id).or_else(|| replicas.uninit_id(range));
        if local.ok_or("the store has no running replica of the range")? != to || header.envelope.range != range {
            return Err("the snapshot is addressed to a different replica");
        }
        let is_member = descriptor.replica(to).is_some_and(|replica| replica.store == replicas.store());
        if !is_member || descriptor.validate().is_err() {
            return Err("the descriptor is invalid or does not contain this replica");
        }
        if self.incoming.is_receiving(range) {
            return Err("another snapshot of the range is being installed");
        }
        // The snapshot was meant for the uninitialized replica that preceded the split. Replaying the log also creates
        // the children of later splits. The snapshot would skip those splits and leave their children without data.
        if replica.is_some_and(|replica| replica.split_within(to, ACCEPT_DELAY_AFTER_SPLIT, ctx.mono)) {
            return Err("a split just created the replica, which can catch up from the log");
        }
        // The ingestion could bring the replica back after the merge. A later generation shows that it was aborted.
        if replicas.left_of_frozen(range).is_some()
            && replica.is_some_and(|frozen| descriptor.generation <= frozen.descriptor().generation)
        {
            return Err("the replica is frozen, and may be merged at any time");
        }
        if self.incoming.overlapping(descriptor).is_some() || replicas.overlapping(descriptor).is_some() {
            return Err("the span overlaps another replica on this store");
        }
        Ok(())
    }

    /// Registers a validated snapshot. The caller must then step it into the Raft group.
    pub(super) fn accept(&mut self, header: SnapshotHeader, files: Vec<String>) {
        let range = header.descriptor.range;
        assert!(!self.is_receiving(range), "{range} accepts {:?} while it installs another snapshot", header.id);
        self.incoming.begin(header, files);
    }

    /// Ingests a snapshot that raft-rs accepted as soon as the append `barrier` is durable, or immediately without one.
    ///
    /// The term and vote must be durable first, and so must the creation of the log: the engine must never hold a
    /// replica that has no log.
    pub(super) fn ingest_after(
        &mut self,
        range: RangeId,
        barrier: Option<AppendSeq>,
        replicas: &ReplicaTable,
        out: &mut IterationOutput,
    ) {
        let Some(seq) = barrier else { return self.ingest(range, replicas, out) };
        if let Some(snapshot) = self.incoming.get_mut(range) {
            snapshot.stage = Stage::Logging(seq);
        }
    }

    /// Ingests the snapshots that waited for appends up to `through`.
    pub(super) fn log_persisted(&mut self, through: AppendSeq, replicas: &ReplicaTable, out: &mut IterationOutput) {
        for range in self.incoming.logged(through) {
            self.ingest(range, replicas, out);
        }
    }

    fn ingest(&mut self, range: RangeId, replicas: &ReplicaTable, out: &mut IterationOutput) {
        let Some(snapshot) = self.incoming.get_mut(range) else { return };
        let SnapshotHeader { id, descriptor, .. } = &snapshot.header;
        assert!(snapshot.stage != Stage::Ingesting, "{range} ingests {id:?} twice");
        // Since `validate`, other replicas can only have taken keys from each other, or installed snapshots that do not
        // overlap this one.
        let other = replicas.overlapping(descriptor);
        assert!(other.is_none(), "a snapshot of {range} in {} would overwrite {other:?}", descriptor.span);
        snapshot.stage = Stage::Ingesting;
        let old = replicas.get(range).map(|replica| replica.descriptor());
        let cleared = match (old, replicas.absorbed_by(descriptor)) {
            (Some(left), Some(right)) => cleared_by_merge(left, right, descriptor),
            (Some(old), None) => cleared(range, old, descriptor),
            (None, _) => Vec::new(),
        };
        let files = std::mem::take(&mut snapshot.files);
        out.effects.push(Effect::Ingest { id: snapshot.header.id, files, cleared });
    }

    /// Ends an incoming snapshot whose SSTs were ingested, and returns its range.
    pub(super) fn finish_ingest(&mut self, id: SnapshotId) -> Option<RangeId> {
        self.incoming.ingested(id).map(|snapshot| snapshot.header.descriptor.range)
    }

    /// Discards the range's snapshot if raft-rs ignored it, because the replica already has that state or follows a
    /// different leader. Call it after the group's readies have been handled.
    pub(super) fn discard_if_rejected(&mut self, range: RangeId, out: &mut IterationOutput) {
        out.effects
            .extend(self.incoming.take_rejected(range).map(|snapshot| Effect::Discard { files: snapshot.files }));
    }

    /// Discards the range's incoming snapshot, unless its ingestion has started.
    pub(super) fn cancel(&mut self, range: RangeId, out: &mut IterationOutput) {
        out.effects.extend(self.incoming.cancel(range).map(|snapshot| Effect::Discard { files: snapshot.files }));
    }

    /// Returns whether the range has state here, which ties its replica to this shard.
    pub(super) fn is_in_use(&self, range: RangeId) -> bool {
        self.is_receiving(range) || self.outgoing.is_in_use(range)
    }

    /// Returns whether the range has an incoming snapshot at any stage.
    pub(super) fn is_receiving(&self, range: RangeId) -> bool {
        self.incoming.is_receiving(range)
    }

    pub(super) fn is_ingesting(&self, range: RangeId) -> bool {
        self.incoming.is_ingesting(range)
    }
}
