//! A deterministic test cluster: several raftstores with store liveness, on in-memory engines and logs, driven by one
//! thread in virtual time.
//!
//! Messages are delivered within one tick unless the link is cut or has a latency. A crash loses all engine writes that
//! were not flushed. The client helpers retry with the same request id.

#![allow(unreachable_pub)]

pub mod corrupt;
mod counting;
mod on_disk;
pub mod read_pool;
mod shards;
pub mod txns;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_range::check::hash;
use flotilla_range::event::{CallerId, Effect, Event, FlushMark, Now, Readers, ShardId};
use flotilla_range::gc::GcConfig;
use flotilla_range::liveness::{
    Liveness, LivenessConfig, LivenessEffect, LivenessEvent, LivenessMessage, LivenessNow, SupportView,
};
use flotilla_range::message::{PeerMessage, SnapshotHeader};
use flotilla_range::raft::{GroupConfig, LogRead};
use flotilla_range::raftstore::boot::bootstrap;
use flotilla_range::raftstore::{RaftStore, RaftStoreConfig, ShardSet};
use flotilla_range::snapshot::frames::FrameWriter;
use flotilla_range::snapshot::receiver::{SnapshotReceiver, install};
use flotilla_range::stats::measure::measure;
use flotilla_storage::engine::nonblocking::NonBlocking;
use flotilla_storage::engine::{Cursor, Engine, EngineError, Reader, WriteBatch};
use flotilla_storage::keys::{PhysicalSpan, RangeRecord};
use flotilla_storage::log::memory::MemoryLog;
use flotilla_storage::log::{LogBatch, LogEntry, LogOp, LogStore, ReadLogError};
use flotilla_storage::memory::MemoryEngine;
use flotilla_storage::state::{Applied, LeaseState, encode_replica_id};
use flotilla_types::{
    Admin, CheckId, Command, ConfTarget, Generation, Hlc, Key, KeySpan, LogIndex, Origin, Protection, Protections,
    RangeDescriptor, RangeError, RangeId, RangeReply, RangeRequest, RangeSettings, Read, ReadAt, ReplicaDescriptor,
    ReplicaHash, ReplicaId, ReplicaKind, Reply, RequestId, SplitExpiry, StoreId, Timestamp, Write, WriteResult, keys,
};

use self::counting::Counting;
use self::on_disk::OnDisk;
use self::read_pool::ReadPool;
use self::shards::ShardInput;

pub const USER: RangeId = RangeId(5);
pub const START: Duration = Duration::from_secs(1_000_000);
const TICK: Duration = Duration::from_millis(5);
const TIMES: LivenessConfig = LivenessConfig::with_one_pace(Duration::from_millis(2500), Duration::from_millis(500));

struct SharedLog(Arc<MemoryLog>);

impl LogRead for SharedLog {
    fn entries(&self, range: RangeId, from: LogIndex, to: LogIndex, max: usize) -> Result<Vec<LogEntry>, ReadLogError> {
        self.0.entries(range, from, to, max)
    }
}

#[derive(Clone)]
enum Packet {
    Range(PeerMessage),
    Liveness(LivenessMessage),
    Snapshot(SnapshotHeader, Vec<Bytes>),
}

/// A point at which the receiver of a snapshot can be made to crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashPoint {
    /// The frames are verified, but the raftstore has not been notified.
    BeforeEvent,
    /// The term and vote are synced.
    BeforeIngest,
    /// The SSTs are ingested.
    AfterIngest,
    /// The log is about to be reset.
    BeforeReset,
    /// The log is reset, but the leader has not received the acknowledgement.
    AfterReset,
}

fn crashes_at(plan: &mut Option<(StoreId, CrashPoint)>, store: StoreId, point: CrashPoint) -> bool {
    let now = *plan == Some((store, point));
    if now {
        *plan = None;
    }
    now
}

pub struct Node {
    pub raftstore: ShardSet,
    liveness: Liveness,
    clock: Hlc,
    /// The events that have not been routed to the shards yet.
    pub(crate) events: Vec<Event>,
    shards: Vec<ShardInput>,
    /// The support view that was last reported to the raftstore.
    reported_view: Arc<SupportView>,
    boot: u32,
    pub down: bool,
    pub reads: ReadPool,
}

impl Node {
    /// Queues an event for the raftstore.
    pub fn push(&mut self, event: Event) {
        self.events.push(event);
    }

    pub fn leads(&self, range: RangeId) -> bool {
        !self.down && self.raftstore.status_of(range).is_some_and(|status| status.leads)
    }
}

/// An engine that fails every read.
struct Unreadable;

impl Reader for Unreadable {
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Err(EngineError::Io { action: "read", cause: "injected fault".to_owned() })
    }

    fn cursor<'a>(&'a self, _: &[u8], _: &[u8]) -> Box<dyn Cursor + 'a> {
        panic!("these tests open no cursor on an unreadable engine")
    }

    fn first_in_prefix(&self, _: &[u8], _: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        Err(EngineError::Io { action: "read", cause: "injected fault".to_owned() })
    }
}

pub struct World {
    pub time: Duration,
    pub nodes: BTreeMap<StoreId, Node>,
    disks: BTreeMap<StoreId, (MemoryEngine, Arc<MemoryLog>)>,
    /// The engines that replace those in `disks`, after [`World::on_disk`].
    on_disk: BTreeMap<StoreId, OnDisk>,
    /// The spans whose compaction was requested, in order.
    pub compactions: Vec<PhysicalSpan>,
    network: VecDeque<(StoreId, StoreId, Timestamp, Packet)>,
    pub cut: BTreeSet<(StoreId, StoreId)>,
    /// Links that drop range messages but deliver liveness messages.
    pub cut_ranges: BTreeSet<(StoreId, StoreId)>,
    pub drops_merge_messages: bool,
    /// Links that drop liveness messages but deliver range messages.
    pub cut_liveness: BTreeSet<(StoreId, StoreId)>,
    /// The one-way delay of links, measured from the sender's clock reading.
    pub latency: BTreeMap<(StoreId, StoreId), Duration>,
    /// How far each store's wall clock is ahead of true time.
    pub ahead: BTreeMap<StoreId, Duration>,
    gc: GcConfig,
    /// The number of shards of a store. Applies from its next start.
    pub shards: u8,
    /// Whether every store hands a replica to another shard in every tick.
    pub rotates_replicas: bool,
    /// See `GroupConfig::deleted_keys_min`. Applies from a store's next start.
    pub deleted_keys_min: u64,
    /// The settings that a store receives when it starts, if any.
    pub settings: Option<RangeSettings>,
    /// The heartbeat interval and support duration, for both store liveness and Raft.
    times: LivenessConfig,
    /// The protected timestamps. Each store reads them once per second.
    pub protections: Vec<Protection>,
    /// Stores that cannot read the protected timestamps.
    pub without_protections: BTreeSet<StoreId>,
    /// The counters of all raftstores, summed.
    pub counts: BTreeMap<&'static str, u64>,
    /// The lookups and cursor movements of all raftstores in their engines.
    pub engine_reads: Cell<u64>,
    /// The number of times that a request has left a wait for a lock.
    pub lock_waits: u64,
    pub responses: BTreeMap<CallerId, Result<RangeReply, RangeError>>,
    /// The iteration in which each response was produced.
    pub responded_in: BTreeMap<CallerId, u32>,
    next_caller: u64,
    /// A store whose engine fails every read.
    pub unreadable: Option<StoreId>,
    /// A store, and the engine key at which its scans fail.
    pub corrupt_at: Option<(StoreId, Vec<u8>)>,
    /// A store that is allowed to quarantine replicas. A quarantine on any other store fails the test.
    pub may_quarantine: Option<StoreId>,
    /// A store that is allowed to report damaged replicas.
    pub may_damage: Option<StoreId>,
    /// The ranges whose replicas were reported as damaged, in order.
    pub damaged: Vec<RangeId>,
    /// The ranges that were quarantined, in order.
    pub quarantined: Vec<RangeId>,
    /// The reason for the latest quarantine on a running store.
    pub quarantine_reason: Option<String>,
    /// Makes a store crash at a given point while it receives a snapshot.
    pub crash_at: Option<(StoreId, CrashPoint)>,
    /// An event to deliver after the next snapshot is ingested, but before `Event::Ingested`.
    pub during_ingest: Option<Event>,
    /// Changes the contents of the next snapshot that is ingested, which must be one of the user range.
    pub alter_snapshot: Option<corrupt::AlterState>,
    /// Stores that requested a flush.
    flushes: Vec<StoreId>,
    /// Stores whose requested flushes are postponed.
    pub held_flushes: BTreeSet<StoreId>,
    /// Pending descriptor lookups, by requesting store and range.
    lookups: Vec<(StoreId, RangeId, Key)>,
    /// The results of measurements, by store and boot. They are delivered in the next tick unless `hold_measurements`.
    measured: Vec<(StoreId, u32, Event)>,
    pub hold_measurements: bool,
    /// The number of snapshots sent.
    pub snapshots: u32,
    /// The number of range messages sent, without those that are sent per store: closed timestamps and renewals.
    pub range_messages: u32,
    /// The number of those that were batches of heartbeats.
    pub heartbeat_messages: u32,
    /// The number of store liveness messages sent.
    pub liveness_messages: u32,
    /// The number of descriptor lookups that the stores have requested.
    pub descriptor_lookups: u32,
    /// The number of raftstore iterations, over all stores.
    pub iterations: u32,
    /// The hashes computed by consistency checks.
    pub hashes: BTreeMap<(StoreId, RangeId, CheckId), ReplicaHash>,
}

impl World {
    /// Creates three stores that each hold all ranges.
    pub fn new() -> Self {
        Self::with(&[1, 2, 3], 3)
    }

    /// Like `new`, with `ranges` additional ranges split off the user keyspace.
    pub fn with_ranges(ranges: u64) -> Self {
        Self::build(&[1, 2, 3], 3, ranges, GcConfig::default(), TIMES)
    }

    /// Creates `stores` stores that each hold all ranges, with `ranges` additional ones and a node's liveness timing.
    pub fn replicated_on(stores: u64, ranges: u64) -> Self {
        Self::build(&(1..=stores).collect::<Vec<_>>(), stores, ranges, GcConfig::default(), LivenessConfig::default())
    }

    /// Creates `stores` stores, with all ranges initially on those listed in `first`.
    pub fn with(first: &[u64], stores: u64) -> Self {
        Self::build(first, stores, 0, GcConfig::default(), TIMES)
    }

    /// Like `new`, with the given GC settings.
    pub fn with_gc(gc: GcConfig) -> Self {
        Self::build(&[1, 2, 3], 3, 0, gc, TIMES)
    }

    /// Like `with`, with the given GC settings.
    pub fn build_with(first: &[u64], stores: u64, gc: GcConfig) -> Self {
        Self::build(first, stores, 0, gc, TIMES)
    }

    /// Like `new`, with the given liveness timing.
    pub fn with_times(times: LivenessConfig) -> Self {
        Self::build(&[1, 2, 3], 3, 0, GcConfig::default(), times)
    }

    fn build(first: &[u64], stores: u64, extra: u64, gc: GcConfig, times: LivenessConfig) -> Self {
        let mut world = Self {
            time: START,
            nodes: BTreeMap::new(),
            disks: BTreeMap::new(),
            on_disk: BTreeMap::new(),
            compactions: Vec::new(),
            network: VecDeque::new(),
            cut: BTreeSet::new(),
            cut_ranges: BTreeSet::new(),
            drops_merge_messages: false,
            cut_liveness: BTreeSet::new(),
            latency: BTreeMap::new(),
            ahead: BTreeMap::new(),
            gc,
            shards: 1,
            rotates_replicas: false,
            deleted_keys_min: GroupConfig::default().deleted_keys_min,
            settings: Some(RangeSettings { gc_ttl: gc.ttl, ..RangeSettings::DEFAULT }),
            times,
            protections: Vec::new(),
            without_protections: BTreeSet::new(),
            counts: BTreeMap::new(),
            engine_reads: Cell::new(0),
            lock_waits: 0,
            responses: BTreeMap::new(),
            responded_in: BTreeMap::new(),
            next_caller: 0,
            unreadable: None,
            corrupt_at: None,
            may_quarantine: None,
            may_damage: None,
            damaged: Vec::new(),
            quarantined: Vec::new(),
            quarantine_reason: None,
            crash_at: None,
            during_ingest: None,
            alter_snapshot: None,
            flushes: Vec::new(),
            held_flushes: BTreeSet::new(),
            lookups: Vec::new(),
            descriptor_lookups: 0,
            measured: Vec::new(),
            hold_measurements: false,
            snapshots: 0,
            range_messages: 0,
            heartbeat_messages: 0,
            liveness_messages: 0,
            iterations: 0,
            hashes: BTreeMap::new(),
        };
        let first: Vec<_> = first.iter().map(|store| StoreId(*store)).collect();
        for store in (1..=stores).map(StoreId) {
            let (engine, log) = (MemoryEngine::new(), Arc::new(MemoryLog::new()));
            let (mut batch, mut ops) =
                if first.contains(&store) { bootstrap(&first, store) } else { Default::default() };
            if extra > 0 {
                presplit(&mut batch, &mut ops, &first, store, extra);
            }
            engine.write(&batch).unwrap();
            engine.flush().unwrap();
            log.write(&LogBatch { ops }).unwrap();
            world.disks.insert(store, (engine, log));
            world.boot(store, 1);
        }
        world
    }

    fn boot(&mut self, store: StoreId, boot: u32) {
        self.reopen_engine(store);
        let (engine, log) = (&*self.engine(store), &self.disks[&store].1);
        let LivenessConfig { bound_lead: election_timeout, bound_interval: heartbeat_interval, .. } = self.times;
        let (seed, deleted_keys_min) = (store.0, self.deleted_keys_min);
        let group =
            GroupConfig { seed, heartbeat_interval, election_timeout, deleted_keys_min, ..GroupConfig::default() };
        let config = RaftStoreConfig { store, boot, shards: self.shards, group: Arc::new(group), gc: self.gc };
        let reader: Arc<dyn LogRead> = Arc::new(SharedLog(Arc::clone(log)));
        let booted = RaftStore::boot(&config, engine, &reader, &log.heads(), self.time).unwrap();
        let (shards, effects): (Vec<_>, Vec<_>) = booted.into_iter().unzip();
        let now = LivenessNow { hlc: Timestamp::ZERO, mono: self.time };
        let phase = Duration::from_millis(store.0 * 30);
        let liveness = Liveness::restore(self.times, boot, phase, &log.metas(), now).unwrap();
        let clock = Hlc::starting_at(liveness.bound(), Duration::from_millis(250));
        engine.discard_ssts("").unwrap();
        let node = Node {
            shards: shards.iter().map(|_| ShardInput::default()).collect(),
            raftstore: ShardSet::new(shards),
            liveness,
            clock,
            events: self.settings.map(Event::Settings).into_iter().collect(),
            reported_view: Arc::default(),
            boot,
            down: false,
            reads: ReadPool::default(),
        };
        self.nodes.insert(store, node);
        let of_shard = |(effects, shard): (Vec<Effect>, u8)| effects.into_iter().map(move |it| (ShardId(shard), it));
        for (shard, effect) in effects.into_iter().zip(0..).flat_map(of_shard) {
            match effect {
                Effect::Peers(peers) => self.liveness(store, LivenessEvent::Peers(peers)),
                Effect::Append { seq, ops, .. } => {
                    self.disks[&store].1.write(&LogBatch { ops }).unwrap();
                    self.nodes.get_mut(&store).unwrap().push_to(shard, Event::Persisted(seq));
                }
                Effect::Quarantined { range, .. } if self.may_quarantine == Some(store) => self.quarantined.push(range),
                Effect::PublishGc { span, threshold } => engine.gc().publish(&span, threshold),
                Effect::Quarantined { range, reason } => panic!("{range} is quarantined at boot: {reason}"),
                other => panic!("not expected at boot: {other:?}"),
            }
        }
    }

    /// Crashes a store. Unflushed engine writes are lost.
    pub fn kill(&mut self, store: StoreId) {
        self.nodes.get_mut(&store).unwrap().down = true;
        self.disks[&store].0.crash();
    }

    /// Restarts a store, after waiting for its clock to pass its previous HLC upper bound (docs/design/leases.md, 2.7).
    pub fn restart(&mut self, store: StoreId) {
        let node = &self.nodes[&store];
        let (bound, boot) = (node.clock.bound(), node.boot + 1);
        while Timestamp::from_wall(self.wall(store).as_nanos() as u64) < bound {
            self.tick();
        }
        self.boot(store, boot);
    }

    /// Returns a store's wall clock reading.
    pub fn wall(&self, store: StoreId) -> Duration {
        self.time + self.ahead.get(&store).copied().unwrap_or_default()
    }

    /// Adds all links to and from `alone` to the set of cut `links`.
    pub fn isolate(stores: &[u64], alone: StoreId, links: &mut BTreeSet<(StoreId, StoreId)>) {
        for other in stores.iter().map(|store| StoreId(*store)).filter(|store| *store != alone) {
            links.extend([(alone, other), (other, alone)]);
        }
    }

    /// Cuts all liveness traffic and waits for support to expire. Raft keeps working, but no leader has a lease.
    pub fn end_support(&mut self) {
        let stores: Vec<_> = self.nodes.keys().map(|store| store.0).collect();
        for store in &stores {
            Self::isolate(&stores, StoreId(*store), &mut self.cut_liveness);
        }
        self.run_for(Duration::from_secs(5));
    }

    /// Returns the ranges that `store` reports as having no leader.
    pub fn leaderless(&mut self, store: StoreId) -> BTreeSet<RangeId> {
        let wall = self.wall(store);
        let node = self.nodes.get_mut(&store).unwrap();
        let view = node.liveness.view(node.clock.peek(wall));
        node.raftstore.iter().flat_map(|shard| shard.leaderless(view.as_ref())).collect()
    }

    fn liveness(&mut self, store: StoreId, event: LivenessEvent) {
        let wall = self.wall(store);
        let node = self.nodes.get_mut(&store).unwrap();
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let now = LivenessNow { hlc: node.clock.peek(wall), mono: self.time };
            node.liveness.set_last_client_request(node.raftstore[ShardId(0)].last_client_request());
            for effect in node.liveness.step(event, now) {
                match effect {
                    LivenessEffect::WriteLog(seq, ops) => {
                        self.disks[&store].1.write(&LogBatch { ops }).unwrap();
                        events.push_back(LivenessEvent::Durable(seq));
                    }
                    LivenessEffect::RaiseBound(bound) => node.clock.raise_bound(bound),
                    LivenessEffect::Send(to, message) => {
                        if let Ok(sent) = node.clock.now(wall) {
                            self.liveness_messages += 1;
                            self.network.push_back((store, to, sent, Packet::Liveness(message)));
                        }
                    }
                    LivenessEffect::SupportWithdrawn(peer, epoch) => {
                        node.events.push(Event::SupportWithdrawn { peer, epoch });
                    }
                    LivenessEffect::ViewChanged => {}
                }
            }
        }
    }

    fn step_shard(&mut self, store: StoreId, shard: ShardId) {
        let (wall, engine) = (self.wall(store), &*self.engine(store));
        let node = self.nodes.get_mut(&store).unwrap();
        let mut peers = None;
        loop {
            let Ok(hlc) = node.clock.now(wall) else { return };
            let log = &self.disks[&store].1;
            let view = node.liveness.view(hlc);
            let now = Now { hlc, mono: self.time };
            let key = self.corrupt_at.as_ref().filter(|(on, _)| *on == store).map(|(_, key)| &key[..]);
            let (unreadable, readable) = (Unreadable, corrupt::CorruptAt { engine, key });
            let reader: &dyn Reader = if self.unreadable == Some(store) { &unreadable } else { &readable };
            let reader = &Counting { inner: reader, reads: &self.engine_reads };
            self.iterations += 1;
            node.route_events();
            let (mut events, mut effects) = (std::mem::take(&mut node.shards[shard.index()].events), Vec::new());
            {
                let cached = NonBlocking::new(reader, |key: &[u8]| node.reads.is_cached(key));
                let readers = Readers { cached: &cached, blocking: reader };
                node.raftstore[shard].step(&mut events, now, readers, view.as_ref(), &mut effects);
            }
            for effect in effects {
                match effect {
                    Effect::Read(task) => node.events.extend(node.reads.submit(task, engine.snapshot(), key)),
                    Effect::Write(batch) => {
                        engine.write(&batch).unwrap();
                        node.shards[shard.index()].written += 1;
                    }
                    Effect::Append { seq, ops, acks } => {
                        let resets = ops.iter().any(|op| matches!(op, LogOp::Reset { .. }));
                        if resets && crashes_at(&mut self.crash_at, store, CrashPoint::BeforeReset) {
                            return self.kill(store);
                        }
                        log.write(&LogBatch { ops }).unwrap();
                        if resets && crashes_at(&mut self.crash_at, store, CrashPoint::AfterReset) {
                            return self.kill(store);
                        }
                        if !node.shards[shard.index()].misses_syncs {
                            node.push_to(shard, Event::Persisted(seq));
                        }
                        self.range_messages += acks.len() as u32;
                        let acks = acks.into_iter().map(|(to, message)| (store, to, hlc, Packet::Range(message)));
                        self.network.extend(acks);
                    }
                    Effect::Send { to, message } => {
                        self.range_messages += u32::from(match &message {
                            PeerMessage::ReadLease(message) => message.range().is_some(),
                            message => !matches!(message, PeerMessage::Closed(_)),
                        });
                        self.heartbeat_messages += u32::from(matches!(message, PeerMessage::RaftHeartbeats(_)));
                        self.network.push_back((store, to, hlc, Packet::Range(message)));
                    }
                    Effect::Reply { caller, result } => {
                        assert!(self.responses.insert(caller, result).is_none(), "two responses for: {caller:?}");
                        self.responded_in.insert(caller, self.iterations);
                    }
                    Effect::SendSnapshot { to, header } => {
                        let view = engine.snapshot();
                        let spans = flotilla_storage::keys::spans(header.descriptor.range, &header.descriptor.span);
                        let mut writer = FrameWriter::new(view.as_ref(), header.id, spans);
                        let frames = std::iter::from_fn(|| writer.next_frame().unwrap()).collect();
                        self.network.push_back((store, to, hlc, Packet::Snapshot(*header, frames)));
                        self.snapshots += 1;
                    }
                    Effect::Ingest { id, files, cleared } => {
                        node.shards[shard.index()].written += 1;
                        if crashes_at(&mut self.crash_at, store, CrashPoint::BeforeIngest) {
                            return self.kill(store);
                        }
                        install(engine, id, &files, &cleared).unwrap();
                        if let Some(alter) = self.alter_snapshot.take() {
                            corrupt::alter_state(engine, USER, alter);
                        }
                        if crashes_at(&mut self.crash_at, store, CrashPoint::AfterIngest) {
                            return self.kill(store);
                        }
                        node.events.extend(self.during_ingest.take());
                        node.events.push(Event::Ingested(id));
                    }
                    Effect::PublishGc { span, threshold } => engine.gc().publish(&span, threshold),
                    Effect::WithdrawGc { span } => engine.gc().withdraw(&span),
                    Effect::Reclaim { .. } => *self.counts.entry("reclaimed spans").or_default() += 1,
                    Effect::CollectGarbage { bytes, .. } => {
                        *self.counts.entry("garbage to compact").or_default() += bytes
                    }
                    Effect::Compact(span) => self.compactions.push(span),
                    Effect::Peers(stores) => peers = Some(stores),
                    Effect::ReadProtections => {
                        *self.counts.entry("requested reads of the protections").or_default() += 1
                    }
                    Effect::Flush => self.flushes.push(store),
                    Effect::LookupDescriptor { range, key } => self.lookups.push((store, range, key)),
                    Effect::Discard { files } => {
                        files.iter().for_each(|file| engine.discard_ssts(file).unwrap());
                    }
                    Effect::Measure(job) => {
                        let result = measure(&job, &readable, engine, &mut |_| true);
                        let event = Event::Measured { range: job.range, number: job.number, result };
                        self.measured.push((store, node.boot, event));
                    }
                    Effect::Hash { descriptor, replica, check, applied } => {
                        let hash = hash(engine.snapshot().as_ref(), &descriptor, replica, applied).unwrap();
                        self.hashes.insert((store, descriptor.range, check), hash);
                    }
                    Effect::Damaged { range, reason, .. } => {
                        let is_injected = self.unreadable == Some(store) || self.may_damage == Some(store);
                        assert!(is_injected, "{range} is damaged on {store}: {reason}");
                        self.damaged.push(range);
                    }
                    Effect::Quarantined { range, reason } if self.may_quarantine == Some(store) => {
                        self.quarantine_reason = Some(reason);
                        self.quarantined.push(range);
                    }
                    Effect::Quarantined { range, reason } => panic!("{range} is quarantined on {store}: {reason}"),
                    Effect::Forward(event) => node.events.push(*event),
                    Effect::Count(what, by) => {
                        *self.counts.entry(what).or_default() += by;
                        node.shards[shard.index()].applied += by * u64::from(what == "flotilla_entries_applied_total");
                    }
                    Effect::Timing("flotilla_txn_lock_wait_seconds", _) => self.lock_waits += 1,
                    _ => {}
                }
            }
            node.route_events();
            let input = &mut node.shards[shard.index()];
            if std::mem::take(&mut input.steps_once) || (input.events.is_empty() && !node.raftstore[shard].has_work()) {
                break;
            }
        }
        if let Some(peers) = peers {
            self.liveness(store, LivenessEvent::Peers(peers));
        }
    }

    /// Writes a snapshot's frames to SSTs, as the receiver's I/O thread would. Returns false if the receiver crashed.
    fn receive(&mut self, to: StoreId, header: SnapshotHeader, frames: &[Bytes]) -> bool {
        let engine = &*self.engine(to);
        let mut receiver = SnapshotReceiver::new(&header);
        for frame in frames {
            receiver.accept(engine, frame).unwrap();
        }
        let files = receiver.finish().unwrap();
        if crashes_at(&mut self.crash_at, to, CrashPoint::BeforeEvent) {
            self.kill(to);
            return false;
        }
        self.nodes.get_mut(&to).unwrap().events.push(Event::SnapshotReceived { header, files });
        true
    }

    /// Flushes a store's engine and notifies its raftstore.
    pub fn flush(&mut self, store: StoreId) {
        self.engine(store).flush().unwrap();
        let node = self.nodes.get_mut(&store).unwrap();
        for shard in node.raftstore.registry().shards() {
            node.push_to(shard, Event::Flushed(FlushMark(node.shards[shard.index()].written)));
        }
    }

    /// Marks a store's disk as full or not full. Other stores learn of it within a second.
    pub fn fill(&mut self, store: StoreId, full: bool) {
        let node = self.nodes.get_mut(&store).unwrap();
        let headroom = full.then_some(1 << 30);
        node.liveness.set_disk_headroom(headroom);
        node.push(Event::DiskHeadroom(headroom));
    }

    /// Changes the cluster settings on all stores.
    pub fn change_settings(&mut self, change: impl FnOnce(&mut RangeSettings)) {
        let settings = self.settings.get_or_insert_default();
        change(settings);
        self.nodes.values_mut().for_each(|node| node.push(Event::Settings(*settings)));
    }

    /// Returns a store's engine and log.
    pub fn disk(&self, store: StoreId) -> &(MemoryEngine, Arc<MemoryLog>) {
        &self.disks[&store]
    }

    pub fn tick(&mut self) {
        self.time += TICK;
        if self.rotates_replicas {
            self.rotate_replicas();
        }
        let up: Vec<_> = self.nodes.iter().filter(|(_, node)| !node.down).map(|(store, _)| *store).collect();
        if self.time.subsec_nanos() == 0 {
            let as_of = Timestamp::from_wall(self.time.as_nanos() as u64);
            let record = Protections { as_of, list: self.protections.clone() }.encode();
            for store in up.iter().filter(|store| !self.without_protections.contains(store)) {
                let read = Protections::decode(&record, as_of).unwrap();
                self.nodes.get_mut(store).unwrap().events.push(Event::Protections(read));
            }
        }
        for store in &up {
            self.liveness(*store, LivenessEvent::RaftStoreProgressed);
            self.liveness(*store, LivenessEvent::Tick);
            let wall = self.wall(*store);
            let node = self.nodes.get_mut(store).unwrap();
            let view = node.liveness.view(node.clock.peek(wall));
            if !view.is_equivalent(&node.reported_view) {
                node.events.push(Event::SupportChanged);
                node.reported_view = view;
            }
            self.step_raftstore(*store);
        }
        for store in std::mem::take(&mut self.flushes) {
            if self.held_flushes.contains(&store) {
                self.flushes.push(store);
            } else if !self.nodes[&store].down {
                self.flush(store);
            }
        }
        for (store, boot, event) in self.measured.extract_if(.., |_| !self.hold_measurements) {
            if let Some(node) = self.nodes.get_mut(&store).filter(|node| node.boot == boot) {
                node.push(event);
            }
        }
        for (store, range, key) in std::mem::take(&mut self.lookups) {
            self.descriptor_lookups += 1;
            let own = self.descriptor_of(range).filter(|descriptor| descriptor.span.contains(&key));
            if let Some(current) = own.or_else(|| self.owner_of(&key)) {
                self.nodes.get_mut(&store).unwrap().events.push(Event::DescriptorFound { range, current });
            }
        }
        for _ in 0..self.network.len() {
            let (from, to, sent, packet) = self.network.pop_front().unwrap();
            if self.latency.get(&(from, to)).is_some_and(|delay| self.time < Duration::from_nanos(sent.wall) + *delay) {
                self.network.push_back((from, to, sent, packet));
                continue;
            }
            let wall = self.wall(to);
            let node = self.nodes.get_mut(&to).unwrap();
            if node.down || self.cut.contains(&(from, to)) || node.clock.forward(sent, wall).is_err() {
                if let Packet::Snapshot(header, _) = packet {
                    let failed = Event::SnapshotSent { id: header.id, delivered: false };
                    self.nodes.get_mut(&from).unwrap().events.push(failed);
                }
                continue;
            }
            match packet {
                Packet::Snapshot(header, frames) => {
                    let (id, delivered) = (header.id, self.receive(to, header, &frames));
                    self.nodes.get_mut(&from).unwrap().events.push(Event::SnapshotSent { id, delivered });
                }
                Packet::Range(_) if self.cut_ranges.contains(&(from, to)) => {}
                Packet::Range(PeerMessage::Merge(_)) if self.drops_merge_messages => {}
                Packet::Range(message) => node.events.push(Event::Message { from, message }),
                Packet::Liveness(_) if self.cut_liveness.contains(&(from, to)) => {}
                Packet::Liveness(message) => self.liveness(to, LivenessEvent::Message { from, sent, message }),
            }
        }
    }

    /// Advances virtual time.
    pub fn run_for(&mut self, time: Duration) {
        let until = self.time + time;
        while self.time < until {
            self.tick();
        }
    }

    /// Advances virtual time while writing a new key every second, so that the user range stays awake.
    pub fn run_busy_for(&mut self, time: Duration) {
        let until = self.time + time;
        while self.time < until {
            let n = self.time.as_millis() as u32;
            self.write(n, put(&format!("busy {n}"), "x")).unwrap();
            self.run_for(Duration::from_secs(1));
        }
    }

    pub fn leader(&self, range: RangeId) -> Option<StoreId> {
        self.nodes.iter().find(|(_, node)| node.leads(range)).map(|(store, _)| *store)
    }

    /// Returns a store that does not lead the user range.
    pub fn follower(&self) -> StoreId {
        let leader = self.leader(USER).unwrap();
        self.nodes.keys().copied().find(|store| *store != leader).unwrap()
    }

    pub fn run_until(&mut self, what: &str, mut holds: impl FnMut(&Self) -> bool) {
        let limit = self.time + Duration::from_secs(60);
        while !holds(self) {
            assert!(self.time < limit, "timed out waiting for: {what}");
            self.tick();
        }
    }

    pub fn submit(&mut self, store: StoreId, command: Command) -> CallerId {
        self.submit_to(store, USER, command)
    }

    pub fn submit_to(&mut self, store: StoreId, range: RangeId, command: Command) -> CallerId {
        self.submit_from(
            store,
            store,
            RangeRequest { range, timeout: Duration::from_secs(3), origin: Origin::default(), command },
        )
    }

    pub fn submit_from(&mut self, gateway: StoreId, store: StoreId, request: RangeRequest) -> CallerId {
        self.next_caller += 1;
        let caller = CallerId(self.next_caller);
        self.nodes.get_mut(&store).unwrap().events.push(Event::Request { caller, gateway, request });
        caller
    }

    /// Sends a command for the user range to one store and waits for the response, without retries.
    pub fn request(&mut self, store: StoreId, command: Command) -> Result<RangeReply, RangeError> {
        self.request_to(store, USER, command)
    }

    pub fn request_to(&mut self, store: StoreId, range: RangeId, command: Command) -> Result<RangeReply, RangeError> {
        let caller = self.submit_to(store, range, command);
        self.run_until("a response", |world| world.responses.contains_key(&caller));
        self.responses[&caller].clone()
    }

    /// Sends a command to the user range's leader and retries with the same id until the outcome is known, as the
    /// router does.
    pub fn call(&mut self, command: &Command) -> Result<Reply, RangeError> {
        self.call_of(USER, command)
    }

    pub fn call_of(&mut self, range: RangeId, command: &Command) -> Result<Reply, RangeError> {
        for _ in 0..100 {
            self.run_until("a leader", |world| world.leader(range).is_some());
            let leader = self.leader(range).unwrap();
            let caller = self.submit_to(leader, range, command.clone());
            let mut waited = 0;
            while !self.responses.contains_key(&caller) && !self.nodes[&leader].down && waited < 2000 {
                self.tick();
                waited += 1;
            }
            match self.responses.get(&caller) {
                Some(Ok(reply)) => return Ok(reply.reply.clone()),
                Some(Err(
                    error @ (RangeError::Invalid { .. }
                    | RangeError::RangeMismatch { .. }
                    | RangeError::GenerationMismatch { .. }),
                )) => {
                    return Err(error.clone());
                }
                _ => self.tick(),
            }
        }
        panic!("no final response to: {command:?}");
    }

    pub fn write(&mut self, n: u32, write: Write) -> Result<WriteResult, RangeError> {
        let id = RequestId::new(self.time.as_millis() as u64, 1, n);
        match self.call(&Command::Write { id, write })? {
            Reply::Write(result) => Ok(result),
            other => panic!("a write returned {other:?}"),
        }
    }

    /// Returns the leader's descriptor of the user range.
    pub fn descriptor(&self) -> Option<RangeDescriptor> {
        self.descriptor_of(USER)
    }

    fn descriptor_of(&self, range: RangeId) -> Option<RangeDescriptor> {
        let leader = self.leader(range)?;
        self.nodes[&leader].raftstore.status_of(range).map(|status| status.descriptor)
    }

    /// Returns the latest descriptor with which any leader owns `key`.
    fn owner_of(&self, key: &Key) -> Option<RangeDescriptor> {
        let all = self.nodes.values().filter(|node| !node.down).flat_map(|node| node.raftstore.status());
        let owners = all.filter(|status| status.leads && status.descriptor.span.contains(key));
        owners.map(|status| status.descriptor).max_by_key(|descriptor| descriptor.generation)
    }

    /// Requests one membership change step towards the given voters. Returns `None` without a leader or a response.
    pub fn step_towards(&mut self, voters: &[u64]) -> Option<Result<RangeReply, RangeError>> {
        let (descriptor, leader) = (self.descriptor()?, self.leader(USER)?);
        let voters = voters.iter().map(|store| StoreId(*store)).collect();
        let target = ConfTarget { voters, learners: Default::default() };
        let admin = Admin::ChangeReplicas { generation: descriptor.generation, target };
        let caller = self.submit(leader, Command::Admin(admin));
        for _ in 0..1000 {
            if self.responses.contains_key(&caller) || self.nodes[&leader].down {
                break;
            }
            self.tick();
        }
        self.responses.get(&caller).cloned()
    }

    /// Changes membership until the user range consists of exactly these voters.
    pub fn move_to(&mut self, voters: &[u64]) {
        for _ in 0..300 {
            let done = self.descriptor().is_some_and(|descriptor| {
                let mut stores: Vec<_> = descriptor.replicas.iter().map(|replica| replica.store.0).collect();
                stores.sort_unstable();
                let full = descriptor.replicas.iter().all(|r| r.kind == ReplicaKind::Voter);
                full && stores == voters
            });
            if done {
                return;
            }
            self.step_towards(voters);
            (0..20).for_each(|_| self.tick());
        }
        panic!("never reached {voters:?}: {:?}", self.descriptor());
    }

    /// Changes the membership of `range` until it has exactly these voters and learners.
    pub fn configure(&mut self, range: RangeId, voters: &[u64], learners: &[u64]) {
        let stores = |stores: &[u64]| stores.iter().map(|store| StoreId(*store)).collect();
        let target = ConfTarget { voters: stores(voters), learners: stores(learners) };
        let limit = self.time + Duration::from_secs(60);
        loop {
            assert!(self.time < limit, "never reached {target:?}: {:?}", self.descriptor_of(range));
            self.run_until("a leader", |world| world.leader(range).is_some());
            let (leader, before) = (self.leader(range).unwrap(), self.descriptor_of(range).unwrap());
            let admin = Admin::ChangeReplicas { generation: before.generation, target: target.clone() };
            // A step that succeeds without changing the descriptor had nothing left to do.
            if self
                .request_to(leader, range, Command::Admin(admin))
                .is_ok_and(|r| r.reply == Reply::Admin(vec![before]))
            {
                return;
            }
        }
    }

    /// Returns whether all replicas on running stores are asleep.
    pub fn all_asleep(&self) -> bool {
        let mut up = self.nodes.values().filter(|node| !node.down);
        up.all(|node| node.raftstore.asleep_count() == node.raftstore.replica_count())
    }

    pub fn get(&mut self, key: &str) -> Option<Bytes> {
        match self.call(&get(key)) {
            Ok(Reply::Get(row)) => row.map(|row| row.value),
            other => panic!("a get returned {other:?}"),
        }
    }
}

/// Adds `pieces` ranges to a bootstrap batch by splitting the user range.
fn presplit(batch: &mut WriteBatch, ops: &mut Vec<LogOp>, stores: &[StoreId], here: StoreId, pieces: u64) {
    let replicas: Vec<_> = stores
        .iter()
        .zip(1..)
        .map(|(store, id)| ReplicaDescriptor { replica: ReplicaId(id), store: *store, kind: ReplicaKind::Voter })
        .collect();
    let me = replicas.iter().find(|replica| replica.store == here).unwrap().replica;
    let LogOp::Create { trunc, hard, .. } = ops[0].clone() else { panic!("a bootstrap creates ranges") };
    let bound = |n: u64| if n > pieces { Key::MAX } else { user(&format!("{n:08}")) };
    for n in 0..=pieces {
        let range = if n == 0 { USER } else { RangeId(1000 + n) };
        let start = if n == 0 { keys::USER } else { bound(n) };
        let descriptor = RangeDescriptor {
            range,
            span: KeySpan { start, end: bound(n + 1) },
            generation: Generation(1),
            replicas: replicas.iter().copied().collect(),
            next_replica: ReplicaId(replicas.len() as u64 + 1),
            split_expiry: SplitExpiry::NONE,
        };
        let record = |record| flotilla_storage::keys::range_record(range, record);
        batch.put(record(RangeRecord::Descriptor), descriptor.encode());
        batch.put(record(RangeRecord::Applied), Applied { pos: trunc, ..Applied::default() }.encode());
        batch.put(record(RangeRecord::Lease), LeaseState::default().encode());
        batch.put(record(RangeRecord::ReplicaId), encode_replica_id(me));
        if n > 0 {
            ops.push(LogOp::Create { range, replica: me, split_origin: None, trunc, hard });
        }
    }
}

pub fn user(key: &str) -> Key {
    keys::user(key.as_bytes())
}

/// Builds a read of a key's current value.
pub fn get(key: &str) -> Command {
    Command::Read { at: ReadAt::Leaseholder, read: Read::Get { key: user(key) } }
}

pub fn put(key: &str, value: &str) -> Write {
    Write::Put { key: user(key), value: Bytes::copy_from_slice(value.as_bytes()) }
}

pub fn text(value: Option<Bytes>) -> Option<String> {
    value.map(|value| String::from_utf8(value.to_vec()).unwrap())
}
