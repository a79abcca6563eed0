//! The simulated I/O layer of one store.
//!
//! A [`Host`] drives the production `RaftStore` and `Liveness` state machines and executes their effects, in place of
//! the node's raftstore, liveness, log writer, flusher, read pool and I/O threads. It never accesses the world
//! directly: each call appends [`HostOutput`]s to an [`Env`], and the world handles them afterwards.
//!
//! Each shard of the raftstore has its own queue and its own schedule, so their iterations interleave at random.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_coordination::Coordinator;
use flotilla_etcd::EtcdConfig;
use flotilla_kv::{Router, RouterConfig, TxnConfig, WatchConfig};
use flotilla_range::check::hash;
use flotilla_range::event::{AppendSeq, CallerId, Effect, Event, FlushMark, Now, ReadClass, Readers, ShardId};
use flotilla_range::gc::GcConfig;
use flotilla_range::liveness::{
    Liveness, LivenessConfig, LivenessEffect, LivenessEvent, LivenessMessage, LivenessNow, LocalHealth, SupportView,
};
use flotilla_range::message::{PeerMessage, SnapshotHeader, SnapshotId};
use flotilla_range::raft::{GroupConfig, LogRead};
use flotilla_range::raftstore::{RaftStore, RaftStoreConfig, ShardSet, boot};
use flotilla_range::snapshot::frames::FrameWriter;
use flotilla_range::snapshot::receiver::{SnapshotReceiver, install};
use flotilla_range::stats::measure::measure;
use flotilla_storage::SstFile;
use flotilla_storage::engine::{Engine, Reader};
use flotilla_storage::keys;
use flotilla_storage::log::memory::MemoryLog;
use flotilla_storage::log::{LogEntry, LogOp, LogStore, ReadLogError};
use flotilla_types::{
    Change, CheckId, ClusterVersion, Key, Locality, LogIndex, PushTxn, RangeDescriptor, RangeError, RangeId,
    RangeReply, RangeSettings, ReplicaHash, SafetyRule, SafetySwitches, StoreHealth, StoreId, Timestamp, VersionRange,
};
use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::IteratorRandom;
use rand_chacha::ChaCha8Rng;

use crate::checks::versions::versions_in;
use crate::clock_monitor::ClockMonitor;
use crate::runtime::disk::{Disk, Submitter};
use crate::runtime::network::Packet;
use crate::runtime::read_pool::{Progress, ReadPool};
use crate::runtime::time::{NodeClock, Time, WallClock};
use crate::runtime::transport::{Outbox, SimTransport};
use crate::services::{EtcdNode, Services};

/// The time between two passes of the scrubber. Requests and snapshots often meet the damage first.
const SCRUB_INTERVAL: Duration = Duration::from_secs(8);

/// Store liveness timing. The bound is shorter than in production, so that more leases expire in a run.
pub(crate) const LIVENESS: LivenessConfig = LivenessConfig {
    bound_lead: Duration::from_millis(2500),
    bound_interval: Duration::from_millis(500),
    ..LivenessConfig::DEFAULT
};
/// Maximum time between raftstore iterations. An idle raftstore must still report progress to store liveness.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of steps in one iteration. A raftstore that needs more is considered to be livelocked.
const STEPS_MAX: usize = 10_000;
/// On a store with several shards, the probabilities that an iteration is followed by a handover, and by a pause.
const HANDOVER_RATE: f64 = 0.005;
const SHARD_PAUSE_RATE: f64 = 0.002;
/// The size that every store reports for its disk.
const CAPACITY_BYTES: u64 = 1 << 40;

/// An action that a host needs the world to perform.
#[derive(Debug)]
pub(crate) enum HostOutput {
    /// Sends a packet. `sent` is this store's HLC reading.
    Send {
        to: StoreId,
        sent: Timestamp,
        packet: Packet,
    },
    /// Responds to a request. `sent` is this store's HLC reading.
    Reply {
        caller: CallerId,
        sent: Timestamp,
        result: Result<RangeReply, RangeError>,
    },
    /// Writes the descriptor to the range's meta record.
    PublishDescriptor(RangeDescriptor),
    /// Looks up the current descriptor for the key, on behalf of this store's replica of the range.
    LookupDescriptor(RangeId, Key),
    /// Pushes a transaction. The raftstore matches the result to the push by `push_id`.
    Push {
        range: RangeId,
        push_id: u64,
        keys: Vec<Key>,
        push: Box<PushTxn>,
    },
    Quarantined {
        range: RangeId,
        reason: String,
    },
    Damaged {
        range: RangeId,
        reason: String,
    },
    /// Tells the transports that the store has withdrawn its support from this peer.
    SupportWithdrawn(StoreId),
    /// Adds a version that the store has written to the true history.
    Version(Change),
    /// Adds to the named counter.
    Count(&'static str, u64),
    /// Schedules work at an absolute virtual time.
    ScheduleAt(Duration, Work),
}

/// Work that a host schedules for itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Work {
    /// Runs the event loop of one shard of the raftstore once.
    Iteration(ShardId),
    /// Ticks store liveness.
    Liveness,
    /// Completes the Raft log's current fsync.
    Synced,
    Flush,
    Compact,
    /// Reports the replicas that cannot be read.
    Scrub,
    Ingest(SnapshotId),
    /// Reports the oldest finished measurement of a range.
    Measured,
    /// Advances the read pool's task with this id.
    Read(u64),
}

/// Derives the MVCC garbage collection settings from the seed. Two thirds of the seeds use a short TTL, so that old
/// versions are removed during the run, often while clients still try to read them.
pub(crate) const fn gc_config(seed: u64) -> GcConfig {
    // The number of stores depends on `seed % 3`. Dividing first makes the TTL independent of it.
    let ttl = match seed / 3 % 3 {
        0 => GcConfig::TTL,
        1 => Duration::from_secs(8),
        _ => Duration::from_secs(20),
    };
    let min_tombstones = if seed.is_multiple_of(2) { 3 } else { u64::MAX };
    GcConfig { ttl, interval: Duration::from_millis(500 + seed % 7 * 500), min_garbage_bytes: 1, min_tombstones }
}

/// Returns the event that applies `settings` to a store. The GC TTL is the seed's, because the cluster setting cannot
/// be shorter than a run.
pub(crate) const fn settings_event(seed: u64, settings: RangeSettings) -> Event {
    Event::Settings(RangeSettings { gc_ttl: gc_config(seed).ttl, ..settings })
}

/// Returns `config` with the GC TTL that the stores of `seed` apply.
pub(crate) const fn etcd_config(seed: u64, config: EtcdConfig) -> EtcdConfig {
    EtcdConfig { gc_ttl: Some(gc_config(seed).ttl), ..config }
}

/// Gives the raftstore read access to the in-memory Raft log.
struct SharedLog(Arc<MemoryLog>);

impl LogRead for SharedLog {
    fn entries(&self, range: RangeId, from: LogIndex, to: LogIndex, max: usize) -> Result<Vec<LogEntry>, ReadLogError> {
        self.0.entries(range, from, to, max)
    }
}

/// The state of one shard's event loop.
#[derive(Default)]
struct ShardLoop {
    /// Events queued for the next step.
    events: Vec<Event>,
    /// Number of engine changes (writes and ingestions) that the shard has issued since this boot.
    written: u64,
    /// Time of the next scheduled iteration.
    iteration_at: Option<Duration>,
    /// The shard does not iterate before this time, as if its thread had no CPU.
    paused_until: Duration,
    /// The replies of a step whose service time has not passed yet.
    delayed_replies: Vec<HostOutput>,
    /// Whether the shard has iterated since store liveness was last told of progress.
    has_progressed: bool,
}

impl ShardLoop {
    /// Occupies the shard for `unit` per request and per engine change of a step. Returns whether that is any time.
    fn occupy(&mut self, unit: Duration, requests: usize, effects: &[Effect], now: Duration) -> bool {
        if unit.is_zero() {
            return false;
        }
        let changes = |effect: &Effect| if let Effect::Write(batch) = effect { batch.changes().count() } else { 0 };
        self.paused_until = now + unit * (requests + effects.iter().map(changes).sum::<usize>()) as u32;
        self.paused_until > now
    }
}

/// An unfinished snapshot ingestion.
struct Ingestion {
    shard: ShardId,
    /// Its number among the shard's engine changes.
    number: u64,
    files: Vec<String>,
    /// The files that clear old data.
    cleared: Vec<SstFile>,
}

/// The volatile state of a running store. A crash drops it.
pub(crate) struct Node {
    pub(crate) raftstore: ShardSet,
    pub(crate) liveness: Liveness,
    pub(crate) clock: Arc<NodeClock>,
    pub(crate) router: Router,
    pub(crate) coordinator: Coordinator,
    pub(crate) etcd: EtcdNode,
    /// `None` in a cluster without a placement driver.
    pub(crate) services: Option<Services>,
    /// `None` unless the node runs a SQL engine.
    pub(crate) sql: Option<flotilla_sql_lite::Engine>,
    shards: Vec<ShardLoop>,
    pub(crate) hashes: BTreeMap<(RangeId, CheckId), ReplicaHash>,
    /// The newest descriptor of each range whose meta record this node still has to write.
    pub(crate) unpublished: Arc<Mutex<BTreeMap<RangeId, RangeDescriptor>>>,
    pub(crate) clock_monitor: ClockMonitor,
    /// The latest store liveness state, from which the raftstore derives its leases.
    pub(crate) view: Arc<SupportView>,
    ingesting: BTreeMap<SnapshotId, Ingestion>,
    /// The results of measurements that have not been reported to the raftstore yet.
    measured: VecDeque<Event>,
    pub(crate) reads: ReadPool,
    /// The work that waits for a hung file operation, oldest first, each with the time at which it began.
    pub(crate) hung: Vec<(Duration, Work)>,
    /// Time of the next scheduled tick of store liveness, and of the next flush.
    liveness_at: Option<Duration>,
    flush_at: Option<Duration>,
}

/// A simulated machine: its disk, its wall clock, its injected faults, and the node process if it is running.
pub(crate) struct Host {
    pub(crate) store: StoreId,
    pub(crate) locality: Locality,
    /// Whether the node runs the placement driver and the other system services.
    pub(crate) runs_services: bool,
    /// The number of shards of the raftstore.
    pub(crate) shards: u8,
    /// Whether the store starts as CPU-bound.
    pub(crate) is_busy: bool,
    pub(crate) disk: Disk,
    pub(crate) wall: Arc<Mutex<WallClock>>,
    pub(crate) node: Option<Node>,
    /// The process is paused until this time.
    pub(crate) paused_until: Duration,
    /// If set, the process runs only for the first time in each period of the second.
    pub(crate) starvation: Option<(Duration, Duration)>,
    /// If set, the raftstore iterates only at multiples of this time, like that of an overloaded store.
    pub(crate) iteration_time: Option<Duration>,
    /// For how long each request and each change of the engine keeps a shard busy.
    pub(crate) service_time: Duration,
    /// The headroom of the disk in bytes, if it is nearly full.
    pub(crate) disk_headroom: Option<u64>,
    /// Whether the log reports that every range keeps old log files from being deleted, which forces log truncation.
    pub(crate) is_pinned: bool,
    /// Whether the node has learned of its removal from the cluster, and so never starts again.
    pub(crate) is_removed: bool,
    /// If set, the reason that the store must never start again under this id.
    pub(crate) fenced: Option<String>,
    /// The router's transaction configuration. If `None`, each start chooses one at random.
    pub(crate) txn: Option<TxnConfig>,
    /// The router's limits on watches.
    pub(crate) watch: WatchConfig,
    pub(crate) etcd: EtcdConfig,
    /// Whether splits and transfers keep the unreplicated locks.
    pub(crate) hands_over_locks: bool,
    /// Whether the random transaction configuration has a tiny limit for the locks that are known exactly.
    pub(crate) condenses_locks: bool,
    /// Whether the router uses local limits instead of clock polls, however near the other datacenters are.
    pub(crate) avoids_clock_polls: bool,
    /// Whether reads miss the cache and are delayed at random. Most scripted tests choose their own faults instead.
    pub(crate) has_read_faults: bool,
    /// Whether the node expires sessions while it leads the system range.
    pub(crate) expires_sessions: bool,
    /// The first key whose versions the store adds to the true history, or `None` if it adds none.
    pub(crate) history_from: Option<Key>,
    pub(crate) liveness: LivenessConfig,
    /// A safety rule that the node does not follow.
    pub(crate) omitted_rule: Option<SafetyRule>,
    /// The active cluster version, as far as the node knows.
    pub(crate) version: ClusterVersion,
}

/// The context of one call into a host: the true time, the random number generator, and the outputs produced.
pub(crate) struct Env<'a> {
    pub(crate) time: Duration,
    pub(crate) random: &'a mut ChaCha8Rng,
    pub(crate) outputs: Vec<HostOutput>,
}

impl Env<'_> {
    fn schedule_at(&mut self, at: Duration, work: Work) {
        self.outputs.push(HostOutput::ScheduleAt(at, work));
    }
}

impl Host {
    pub(crate) fn new(store: StoreId, locality: Locality, runs_services: bool) -> Self {
        let wall = Arc::new(Mutex::new(WallClock::default()));
        Self {
            store,
            locality,
            runs_services,
            shards: 1,
            is_busy: false,
            disk: Disk::new(),
            wall,
            node: None,
            paused_until: Duration::ZERO,
            starvation: None,
            iteration_time: None,
            service_time: Duration::ZERO,
            disk_headroom: None,
            is_pinned: false,
            is_removed: false,
            fenced: None,
            txn: None,
            watch: WatchConfig::default(),
            etcd: EtcdConfig::default(),
            hands_over_locks: true,
            condenses_locks: false,
            avoids_clock_polls: false,
            has_read_faults: runs_services,
            expires_sessions: runs_services,
            history_from: runs_services.then_some(flotilla_types::keys::COORDINATION),
            liveness: LIVENESS,
            omitted_rule: None,
            version: VersionRange::BINARY.max,
        }
    }

    pub(crate) fn health(&self) -> StoreHealth {
        let verdict = self.node.as_ref().map(|node| node.view.health()).unwrap_or_default();
        StoreHealth {
            cpus: 4,
            spare_cpu_percent: None,
            capacity_bytes: CAPACITY_BYTES,
            available_bytes: if self.disk_headroom.is_some() { 0 } else { CAPACITY_BYTES },
            watermark_bytes: CAPACITY_BYTES / 128,
            disk_full: self.disk_headroom.is_some(),
            log_sync: self.disk.sync_mean,
            declines_leadership: verdict.is_out_of_service
                || self.node.as_ref().is_some_and(|node| node.clock.is_suspended()),
            problem: verdict.problem,
            is_out_of_service: verdict.is_out_of_service,
            is_damaged: false,
        }
    }

    /// Reads the HLC upper bound that the store has persisted. The wall clock must reach it before the store starts
    /// (docs/design/leases.md, 2.7).
    pub(crate) fn hlc_upper_bound(&self) -> Result<Timestamp, String> {
        let now = LivenessNow { hlc: Timestamp::ZERO, mono: Duration::ZERO };
        let restored = Liveness::restore(self.liveness, 0, Duration::ZERO, &self.disk.log.metas(), now);
        restored.map(|liveness| liveness.bound()).map_err(|error| error.to_string())
    }

    /// Starts the node process from the state on disk. The caller has already waited for the HLC upper bound.
    pub(crate) fn start(
        &mut self,
        env: &mut Env<'_>,
        time: &Arc<Time>,
        outbox: &Outbox,
        seed: u64,
    ) -> Result<(), String> {
        self.disk.boot += 1;
        let boot = self.disk.boot;
        self.schedule_scrub(env);
        let (engine, log) = (&self.disk.engine, &self.disk.log);
        engine.discard_ssts("").map_err(|error| error.to_string())?;
        for (range, _) in log.heads().iter().filter(|(_, head)| head.split_origin.is_some()) {
            let record = keys::range_record(*range, keys::RangeRecord::Descriptor);
            if engine.get(&record).is_ok_and(|found| found.is_none()) {
                env.outputs.push(HostOutput::Count("splits replayed", 1));
            }
        }
        let reader: Arc<dyn LogRead> = Arc::new(SharedLog(Arc::clone(log)));
        let boot_seed = seed ^ self.store.0 << 32 ^ u64::from(boot);
        let safety = SafetySwitches {
            omitted_rule: self.omitted_rule,
            drops_locks: !self.hands_over_locks,
            skips_checksums: false,
        };
        let mut group = GroupConfig { seed: boot_seed, safety, ..GroupConfig::default() };
        // The workloads have few keys. Half of the seeds treat them like a long queue and like large transactions.
        if seed / 9 % 2 == 1 {
            (group.deleted_keys_min, group.intent_spans_max) = (1, 2);
        }
        let group = Arc::new(group);
        let config = RaftStoreConfig { store: self.store, boot, shards: self.shards, group, gc: gc_config(seed) };
        let booted = RaftStore::boot(&config, engine, &reader, &log.heads(), env.time);
        let (shards, effects): (Vec<_>, Vec<_>) = booted.map_err(|error| error.to_string())?.into_iter().unzip();
        // The services read the settings from the system range.
        let settings = (!self.runs_services).then(|| settings_event(seed, RangeSettings::DEFAULT));
        let new_loop = |_| ShardLoop { events: settings.clone().into_iter().collect(), ..ShardLoop::default() };
        let now = LivenessNow { hlc: Timestamp::ZERO, mono: env.time };
        let phase = Duration::from_millis(env.random.random_range(0..500));
        let liveness =
            Liveness::restore(self.liveness, boot, phase, &log.metas(), now).map_err(|error| error.to_string())?;
        let clock = Arc::new(NodeClock::new(Arc::clone(time), Arc::clone(&self.wall), liveness.bound()));
        outbox.set_boot(self.store, boot);
        let transport = Arc::new(SimTransport { gateway: self.store, outbox: outbox.clone() });
        let kv_clock: Arc<dyn flotilla_kv::Clock> = clock.clone();
        // Enable each commit optimisation independently, so that all combinations are tested.
        let drawn = TxnConfig {
            one_phase: env.random.random_bool(0.7),
            parallel_commit: env.random.random_bool(0.7),
            // A buffer of 400 bytes holds one or two writes.
            buffer_bytes_max: [0, 400, 1 << 20, 1 << 20, 1 << 20][env.random.random_range(0..5)],
            buffer_memory_max: if env.random.random_bool(0.2) { 1000 } else { 64 << 20 },
            local_commit: env.random.random_bool(0.7),
            exact_locks_bytes_max: if self.condenses_locks { 300 } else { TxnConfig::default().exact_locks_bytes_max },
            ..TxnConfig::default()
        };
        let txn = self.txn.unwrap_or(drawn);
        let mut config = RouterConfig { seed: env.random.random(), txn, watch: self.watch, ..RouterConfig::default() };
        config.safety = safety;
        if self.avoids_clock_polls {
            config.wan_round_trip = Duration::ZERO;
        }
        let router = Router::new(Arc::clone(&transport) as _, kv_clock, transport, config);
        router.raise_cluster_version(self.version);
        let clock_monitor = ClockMonitor::new(clock.physical(), env.time);
        let view = liveness.view(Timestamp::ZERO);
        self.node = Some(Node {
            shards: (0..self.shards).map(new_loop).collect(),
            raftstore: ShardSet::new(shards),
            liveness,
            clock,
            coordinator: Coordinator::new(router.clone()),
            etcd: EtcdNode::new(self.store, router.clone(), outbox.clone(), etcd_config(seed, self.etcd)),
            router,
            services: None,
            sql: None,
            hashes: BTreeMap::new(),
            unpublished: Arc::default(),
            clock_monitor,
            view,
            ingesting: BTreeMap::new(),
            measured: VecDeque::new(),
            reads: ReadPool::new(boot_seed, self.has_read_faults),
            hung: Vec::new(),
            liveness_at: None,
            flush_at: None,
        });
        for (shard, effects) in self.shard_ids().zip(effects) {
            if let Some(peers) = self.execute_effects(env, shard, effects, Timestamp::ZERO) {
                self.step_liveness(env, LivenessEvent::Peers(peers));
            }
        }
        if self.is_busy {
            self.send_event(env, Event::Busy(true));
        }
        if self.disk_headroom.is_some() {
            self.send_event(env, Event::DiskHeadroom(self.disk_headroom));
        }
        self.wake_shards(env);
        self.step_liveness(env, LivenessEvent::Tick);
        Ok(())
    }

    fn shard_ids(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.shards).map(ShardId)
    }

    /// Queues an event for the shards that must handle it, and schedules their iterations. Does nothing if the store is
    /// down.
    pub(crate) fn send_event(&mut self, env: &mut Env<'_>, event: Event) {
        let Some(node) = &self.node else { return };
        Arc::clone(node.raftstore.registry()).route(event, |shard, event| self.send_to_shard(env, shard, Some(event)));
    }

    /// Schedules an iteration of one shard, with or without a new event.
    fn send_to_shard(&mut self, env: &mut Env<'_>, shard: ShardId, event: Option<Event>) {
        let Some(node) = &mut self.node else { return };
        node.shards[shard.index()].events.extend(event);
        let soon = Duration::from_micros(env.random.random_range(10..80));
        self.schedule_iteration(env, shard, soon);
    }

    fn wake_shards(&mut self, env: &mut Env<'_>) {
        self.shard_ids().for_each(|shard| self.schedule_iteration(env, shard, Duration::ZERO));
    }

    fn schedule_iteration(&mut self, env: &mut Env<'_>, shard: ShardId, after: Duration) {
        let Some(state) = self.node.as_mut().map(|node| &mut node.shards[shard.index()]) else { return };
        let mut at = (env.time + after).max(state.paused_until);
        if let Some(time) = self.iteration_time {
            at = time * u32::try_from(at.as_nanos().div_ceil(time.as_nanos())).unwrap_or(u32::MAX);
        }
        if state.iteration_at.is_none_or(|planned| at < planned) {
            state.iteration_at = Some(at);
            env.schedule_at(at, Work::Iteration(shard));
        }
    }

    /// Performs scheduled work. Timers that were superseded by an earlier one are ignored.
    pub(crate) fn work(&mut self, env: &mut Env<'_>, work: Work) -> Result<(), String> {
        let Some(node) = &mut self.node else { return Ok(()) };
        match work {
            Work::Iteration(shard) if node.shards[shard.index()].iteration_at.is_some_and(|at| at <= env.time) => {
                node.shards[shard.index()].iteration_at = None;
                return self.iterate(env, shard);
            }
            Work::Liveness if node.liveness_at.is_some_and(|at| at <= env.time) => {
                node.liveness_at = None;
                self.step_liveness(env, LivenessEvent::Tick);
            }
            Work::Flush if node.flush_at.is_some_and(|at| at <= env.time) => {
                node.flush_at = None;
                return self.flush(env);
            }
            Work::Measured => {
                if let Some(event) = node.measured.pop_front() {
                    self.send_event(env, event);
                }
            }
            Work::Read(id) => match node.reads.advance(id) {
                Some(Progress::After(delay)) => env.schedule_at(env.time + delay, work),
                Some(Progress::Finished(read)) => self.send_event(env, Event::ReadFinished(read)),
                None => {}
            },
            Work::Compact => self.compact(env),
            Work::Scrub => self.scrub(env),
            Work::Synced => return self.synced(env),
            Work::Ingest(id) => return self.ingest(env, id),
            Work::Iteration(_) | Work::Liveness | Work::Flush => {}
        }
        Ok(())
    }

    /// Runs one iteration of a shard's event loop and schedules the next.
    fn iterate(&mut self, env: &mut Env<'_>, shard: ShardId) -> Result<(), String> {
        let mut peers = None;
        if let Some(node) = &mut self.node {
            env.outputs.append(&mut node.shards[shard.index()].delayed_replies);
        }
        for step in 0.. {
            if step == STEPS_MAX {
                return Err(format!("the raftstore of {} still has work after {STEPS_MAX} steps", self.store));
            }
            let Some(node) = &mut self.node else { return Ok(()) };
            if let Some(suspended) = node.clock_monitor.check(node.clock.physical(), env.time) {
                node.clock.suspend(suspended);
                env.outputs.push(HostOutput::Count(if suspended { "stores suspended" } else { "stores resumed" }, 1));
                self.send_event(env, Event::Suspended(suspended));
            }
            let Some(node) = &mut self.node else { return Ok(()) };
            // A store must not use a clock reading above its durable HLC upper bound (docs/design/leases.md, 1.3).
            // Raising the bound schedules another iteration.
            let Ok(hlc) = node.clock.reading() else {
                env.outputs.push(HostOutput::Count("iterations blocked by the HLC upper bound", 1));
                return Ok(());
            };
            let now = Now { hlc, mono: env.time };
            let (mut events, mut effects) = (std::mem::take(&mut node.shards[shard.index()].events), Vec::new());
            let requests = events.iter().filter(|event| matches!(event, Event::Request { .. })).count();
            {
                let cached = node.reads.cached(&self.disk.engine, self.disk.has_slow_reads);
                let readers = Readers { cached: &cached, blocking: &self.disk.engine };
                node.raftstore[shard].step(&mut events, now, readers, node.view.as_ref(), &mut effects);
            }
            let is_occupied = node.shards[shard.index()].occupy(self.service_time, requests, &effects, env.time);
            let earlier_outputs = env.outputs.len();
            peers = self.execute_effects(env, shard, effects, hlc).or(peers);
            let Some(node) = &mut self.node else { return Ok(()) };
            if is_occupied {
                let replies = env.outputs.extract_if(earlier_outputs.., |it| matches!(it, HostOutput::Reply { .. }));
                node.shards[shard.index()].delayed_replies.extend(replies);
                self.send_to_shard(env, shard, None);
                break;
            }
            if node.shards[shard.index()].events.is_empty() && !node.raftstore[shard].has_work() {
                break;
            }
            // Let the other shards act between two steps of this one, before it has published its changes.
            if self.shards > 1 && env.random.random_bool(0.5) {
                self.send_to_shard(env, shard, None);
                break;
            }
        }
        if let Some(peers) = peers {
            self.step_liveness(env, LivenessEvent::Peers(peers));
        }
        let Some(node) = &mut self.node else { return Ok(()) };
        let wake = node.raftstore[shard].next_wake().map_or(IDLE_INTERVAL, |at| at.saturating_sub(env.time));
        node.shards[shard.index()].has_progressed = true;
        if node.shards.iter().all(|state| state.has_progressed) {
            node.shards.iter_mut().for_each(|state| state.has_progressed = false);
            self.step_liveness(env, LivenessEvent::RaftStoreProgressed);
        }
        self.disturb_shard(env, shard);
        self.schedule_iteration(env, shard, wake.clamp(Duration::from_micros(50), IDLE_INTERVAL));
        Ok(())
    }

    /// On a store with several shards, sometimes pauses this one, or moves one of its awake replicas to another.
    fn disturb_shard(&mut self, env: &mut Env<'_>, shard: ShardId) {
        let Some(node) = self.node.as_mut().filter(|_| self.shards > 1) else { return };
        if env.random.random_bool(SHARD_PAUSE_RATE) {
            node.shards[shard.index()].paused_until = env.time + Duration::from_millis(env.random.random_range(1..50));
        }
        if env.random.random_bool(HANDOVER_RATE)
            && let Some(status) = node.raftstore[shard].status().into_iter().filter(|it| !it.asleep).choose(env.random)
        {
            let to = ShardId(env.random.random_range(0..self.shards));
            self.send_event(env, Event::HandOver { range: status.descriptor.range, to });
        }
    }

    /// Executes the raftstore's effects in order. Outgoing messages carry the HLC reading `sent`. Returns the new set
    /// of peer stores for store liveness, if it changed.
    fn execute_effects(
        &mut self,
        env: &mut Env<'_>,
        shard: ShardId,
        effects: Vec<Effect>,
        sent: Timestamp,
    ) -> Option<BTreeSet<StoreId>> {
        let mut peers = None;
        for effect in effects {
            match effect {
                Effect::Append { seq, ops, acks } => self.submit(env, ops, Submitter::RaftStore(shard, seq, acks)),
                Effect::Forward(event) => self.send_event(env, *event),
                Effect::Notify(other) => self.send_to_shard(env, other, None),
                Effect::Peers(stores) => {
                    if let Some(node) = &mut self.node {
                        node.clock_monitor.peers.clone_from(&stores);
                    }
                    peers = Some(stores);
                }
                Effect::Send { to, message } => {
                    env.outputs.push(HostOutput::Send { to, sent, packet: Packet::Range(message) });
                }
                Effect::Reply { caller: CallerId::NONE, .. } => {}
                Effect::Reply { caller, result } => env.outputs.push(HostOutput::Reply { caller, sent, result }),
                Effect::PublishDescriptor { descriptor } => {
                    env.outputs.push(HostOutput::PublishDescriptor(*descriptor))
                }
                Effect::LookupDescriptor { range, key } => env.outputs.push(HostOutput::LookupDescriptor(range, key)),
                Effect::Push { range, number: push_id, keys, push } => {
                    env.outputs.push(HostOutput::Push { range, push_id, keys, push });
                }
                Effect::Quarantined { range, reason } => env.outputs.push(HostOutput::Quarantined { range, reason }),
                Effect::Damaged { range, reason, .. } => env.outputs.push(HostOutput::Damaged { range, reason }),
                Effect::Count(name, by) => env.outputs.push(HostOutput::Count(name, by)),
                // The protections are polled every few seconds.
                Effect::ReadProtections => {}
                Effect::Flush => {
                    let soon = Duration::from_millis(env.random.random_range(2..40));
                    self.schedule_flush(env, soon);
                }
                other => self.execute_engine_effect(env, shard, other, sent),
            }
        }
        peers
    }

    /// Executes an effect that writes or reads the engine.
    fn execute_engine_effect(&mut self, env: &mut Env<'_>, shard: ShardId, effect: Effect, sent: Timestamp) {
        let engine = &self.disk.engine;
        let Some(node) = &mut self.node else { return };
        match effect {
            Effect::Read(task) => {
                let counter = match task.class() {
                    ReadClass::Point => "point reads in the read pool",
                    ReadClass::Scan => "scans in the read pool",
                    ReadClass::Bulk => "bulk scans in the read pool",
                    ReadClass::Background => "background pages in the read pool",
                };
                env.outputs.push(HostOutput::Count(counter, 1));
                let (id, delay) = node.reads.submit(task, engine.snapshot(), self.disk.has_slow_reads);
                env.schedule_at(env.time + delay, Work::Read(id));
            }
            Effect::Write(batch) => {
                // Writes to the in-memory engine do not fail.
                if engine.write(&batch).is_ok() {
                    node.shards[shard.index()].written += 1;
                }
                if let Some(from) = &self.history_from {
                    env.outputs.extend(versions_in(&batch, engine, from).into_iter().map(HostOutput::Version));
                }
                let soon = Duration::from_millis(env.random.random_range(300..3000));
                self.schedule_flush(env, soon);
            }
            Effect::SendSnapshot { to, header } => {
                let snapshot = engine.snapshot();
                let spans = keys::spans(header.descriptor.range, &header.descriptor.span);
                let mut writer = FrameWriter::new(snapshot.as_ref(), header.id, spans);
                let mut frames = Vec::new();
                let read = std::iter::from_fn(|| writer.next_frame().transpose())
                    .try_for_each(|frame| frame.map(|frame| frames.push(frame)));
                if let Err(error) = read {
                    let (range, replica) = (header.descriptor.range, header.envelope.from);
                    self.send_event(env, Event::Damaged { range, replica, reason: error.to_string() });
                    return self.send_event(env, Event::SnapshotSent { id: header.id, delivered: false });
                }
                env.outputs.push(HostOutput::Count("snapshots sent", 1));
                env.outputs.push(HostOutput::Send { to, sent, packet: Packet::Snapshot(*header, frames) });
            }
            Effect::Ingest { id, files, cleared } => {
                let written = &mut node.shards[shard.index()].written;
                *written += 1;
                node.ingesting.insert(id, Ingestion { shard, number: *written, files, cleared });
                let at = env.time + Duration::from_millis(env.random.random_range(1..60));
                env.schedule_at(at, Work::Ingest(id));
            }
            Effect::PublishGc { span, threshold } => {
                engine.gc().publish(&span, threshold);
                env.outputs.push(HostOutput::Count("GC thresholds published", 1));
                let at = env.time + Duration::from_millis(env.random.random_range(0..3000));
                env.schedule_at(at, Work::Compact);
            }
            Effect::WithdrawGc { span } => engine.gc().withdraw(&span),
            Effect::Discard { files } => {
                let discarded: Result<Vec<()>, _> = files.iter().map(|file| engine.discard_ssts(file)).collect();
                assert!(discarded.is_ok(), "failed to discard {files:?}: {discarded:?}");
            }
            Effect::Measure(job) => {
                let result = measure(&job, engine.snapshot().as_ref(), engine, &mut |_| true);
                node.measured.push_back(Event::Measured { range: job.range, number: job.number, result });
                let at = env.time + Duration::from_millis(env.random.random_range(1..200));
                env.schedule_at(at, Work::Measured);
            }
            Effect::Hash { descriptor, replica, check, applied } => {
                let range = descriptor.range;
                match hash(engine.snapshot().as_ref(), &descriptor, replica, applied) {
                    Ok(hash) => drop(node.hashes.insert((range, check), hash)),
                    Err(error) => self.send_event(env, Event::Damaged { range, replica, reason: error.to_string() }),
                }
            }
            _ => {}
        }
    }

    /// Schedules a pass of the scrubber. It runs only while the engine has damage, because it would find nothing else.
    pub(crate) fn schedule_scrub(&self, env: &mut Env<'_>) {
        if self.disk.engine.is_damaged() {
            env.schedule_at(env.time + SCRUB_INTERVAL, Work::Scrub);
        }
    }

    fn scrub(&mut self, env: &mut Env<'_>) {
        for (descriptor, replica) in boot::replicas(&self.disk.engine) {
            if let Err(error) = hash(&self.disk.engine, &descriptor, replica, LogIndex(0)) {
                self.send_event(env, Event::Damaged { range: descriptor.range, replica, reason: error.to_string() });
            }
        }
        self.schedule_scrub(env);
    }

    /// Flushes the engine and ingests a snapshot's files, as the node's I/O thread does.
    fn ingest(&mut self, env: &mut Env<'_>, id: SnapshotId) -> Result<(), String> {
        let Some(node) = &mut self.node else { return Ok(()) };
        let Some(Ingestion { files, cleared, .. }) = node.ingesting.remove(&id) else { return Ok(()) };
        install(&self.disk.engine, id, &files, &cleared).map_err(|error| error.to_string())?;
        env.outputs.push(HostOutput::Count("snapshots ingested", 1));
        self.report_pinned_ranges(env);
        self.send_event(env, Event::Ingested(id));
        Ok(())
    }

    fn schedule_flush(&mut self, env: &mut Env<'_>, after: Duration) {
        let Some(node) = &mut self.node else { return };
        let at = env.time + after;
        if node.flush_at.is_none_or(|planned| at < planned) {
            node.flush_at = Some(at);
            env.schedule_at(at, Work::Flush);
        }
    }

    fn flush(&mut self, env: &mut Env<'_>) -> Result<(), String> {
        self.disk.engine.flush().map_err(|error| error.to_string())?;
        self.compact(env);
        for shard in self.shard_ids() {
            let Some(node) = &self.node else { return Ok(()) };
            // The flush mark reports to a shard that all its engine changes up to that number are durable. An
            // unfinished ingestion already has a number but is not durable, so the mark must stay below the first one.
            let ingestions = node.ingesting.values().filter(|ingestion| ingestion.shard == shard);
            let before_first_ingestion = ingestions.map(|ingestion| ingestion.number - 1).min();
            let mark = FlushMark(before_first_ingestion.unwrap_or(node.shards[shard.index()].written));
            self.send_to_shard(env, shard, Some(Event::Flushed(mark)));
        }
        self.report_pinned_ranges(env);
        Ok(())
    }

    /// Reports to the raftstore that every range keeps old log files from being deleted, if that fault is active. As in
    /// the node, the report can arrive at any time relative to flushes and ingestions.
    fn report_pinned_ranges(&mut self, env: &mut Env<'_>) {
        if self.is_pinned {
            let ranges = self.disk.log.heads().into_iter().map(|(range, _)| range).collect();
            self.send_event(env, Event::Pinned(ranges));
        }
    }

    /// Compacts all of the engine, a random part of it, or nothing.
    fn compact(&self, env: &mut Env<'_>) {
        let engine = &self.disk.engine;
        let before = engine.gc().collected().0;
        let salt: u64 = env.random.random();
        match salt % 4 {
            0 => engine.compact_all(),
            1 | 2 => engine.compact_part(&mut |key| {
                let mix = |mixed: u64, byte: &u8| mixed.wrapping_mul(0x100_0000_01b3) ^ u64::from(*byte);
                key.iter().fold(salt, mix).count_ones() % 2 == 0
            }),
            _ => {}
        }
        match engine.gc().collected().0 - before {
            0 => {}
            removed => env.outputs.push(HostOutput::Count("versions garbage-collected", removed)),
        }
    }

    fn submit(&mut self, env: &mut Env<'_>, ops: Vec<LogOp>, submitter: Submitter) {
        for op in &ops {
            if let LogOp::Append { entries, .. } = op {
                let bytes = entries.iter().map(|entry| entry.data.len() as u64).sum();
                env.outputs.push(HostOutput::Count("bytes appended to Raft logs", bytes));
            }
        }
        if let Some(at) = self.disk.submit(ops, submitter, env.time, env.random) {
            env.schedule_at(at, Work::Synced);
        }
    }

    /// Completes the log writer's fsync, unless the disk is stalled, and notifies the submitters.
    fn synced(&mut self, env: &mut Env<'_>) -> Result<(), String> {
        if env.time < self.disk.stalled_until {
            let until = self.disk.stalled_until;
            env.schedule_at(until, Work::Synced);
            return Ok(());
        }
        let (submitters, next) = self.disk.synced(env.time, env.random).map_err(|error| error.to_string())?;
        env.outputs.push(HostOutput::Count("log syncs", 1));
        if let Some(at) = next {
            env.schedule_at(at, Work::Synced);
        }
        for submitter in submitters {
            match submitter {
                Submitter::RaftStore(shard, seq, acks) => self.persisted(env, shard, seq, acks),
                Submitter::Liveness(seq) => self.step_liveness(env, LivenessEvent::Durable(seq)),
            }
        }
        Ok(())
    }

    /// Sends the acknowledgements for a durable append directly to the peers, then queues the event for the raftstore.
    /// The raftstore is woken only if it is waiting for the log.
    fn persisted(&mut self, env: &mut Env<'_>, shard: ShardId, seq: AppendSeq, acks: Vec<(StoreId, PeerMessage)>) {
        let Some(node) = &mut self.node else { return };
        // Every message must carry a clock reading. Without one the acknowledgements are dropped.
        if let Ok(sent) = node.clock.reading() {
            env.outputs.extend(acks.into_iter().map(|(to, message)| HostOutput::Send {
                to,
                sent,
                packet: Packet::Range(message),
            }));
        }
        if node.raftstore[shard].awaits_log() {
            return self.send_to_shard(env, shard, Some(Event::Persisted(seq)));
        }
        node.shards[shard.index()].events.push(Event::Persisted(seq));
    }

    /// Passes an event to store liveness and executes the resulting effects.
    pub(crate) fn step_liveness(&mut self, env: &mut Env<'_>, event: LivenessEvent) {
        let mut events = VecDeque::from([event]);
        let mut changed = false;
        while let Some(event) = events.pop_front() {
            let Some(node) = &mut self.node else { return };
            let now = LivenessNow { hlc: node.clock.peek(), mono: env.time };
            node.liveness.set_disk_headroom(self.disk_headroom);
            node.liveness.set_local_health(LocalHealth {
                file_delay: node.hung.first().map_or(Duration::ZERO, |(since, _)| env.time - *since),
                run_queue_delay: Duration::ZERO,
                backlog: node.raftstore[ShardId(0)].engine_backlog(),
                is_ready: !node.view.health().is_out_of_service,
            });
            node.liveness.set_has_many_requests(node.raftstore[ShardId(0)].has_many_requests(env.time));
            node.liveness.set_last_client_request(node.raftstore[ShardId(0)].last_client_request());
            for effect in node.liveness.step(event, now) {
                match effect {
                    LivenessEffect::WriteLog(seq, ops) => self.submit(env, ops, Submitter::Liveness(seq)),
                    LivenessEffect::RaiseBound(bound) => {
                        let Some(node) = &self.node else { return };
                        node.clock.raise_bound(bound);
                        self.wake_shards(env);
                    }
                    LivenessEffect::Send(to, message) => self.send_liveness(env, to, message),
                    LivenessEffect::SupportWithdrawn(peer, epoch) => {
                        env.outputs.push(HostOutput::SupportWithdrawn(peer));
                        self.send_event(env, Event::SupportWithdrawn { peer, epoch });
                    }
                    LivenessEffect::ViewChanged => changed = true,
                }
            }
        }
        let Some(node) = &mut self.node else { return };
        let now = LivenessNow { hlc: node.clock.peek(), mono: env.time };
        node.clock.set_stalled_since(node.liveness.log_stalled_since(now));
        if changed {
            let previous = std::mem::replace(&mut node.view, node.liveness.view(now.hlc));
            if node.view.health().is_out_of_service && !previous.health().is_out_of_service {
                env.outputs.push(HostOutput::Count("stores out of service", 1));
            }
            if !node.view.is_equivalent(&previous) {
                self.send_event(env, Event::SupportChanged);
            }
        }
        let Some(node) = &mut self.node else { return };
        let at = node.liveness.next_wake(now).max(env.time + Duration::from_millis(1));
        if node.liveness_at.is_none_or(|planned| at < planned || planned <= env.time) {
            node.liveness_at = Some(at);
            env.schedule_at(at, Work::Liveness);
        }
    }

    fn send_liveness(&mut self, env: &mut Env<'_>, to: StoreId, message: LivenessMessage) {
        let Some(node) = &self.node else { return };
        if let Ok(sent) = node.clock.reading() {
            env.outputs.push(HostOutput::Send { to, sent, packet: Packet::Liveness(message) });
        }
    }

    /// Builds SSTs from a snapshot's frames and passes them to the raftstore. Returns whether the snapshot was complete
    /// and valid.
    pub(crate) fn receive_snapshot(&mut self, env: &mut Env<'_>, header: SnapshotHeader, frames: &[Bytes]) -> bool {
        let mut receiver = SnapshotReceiver::new(&header);
        let accepted = frames.iter().all(|frame| receiver.accept(&self.disk.engine, frame).is_ok());
        match receiver.finish().filter(|_| accepted) {
            Some(files) => {
                self.send_event(env, Event::SnapshotReceived { header, files });
                true
            }
            None => false,
        }
    }

    /// Crashes the machine. Returns whether any unsynced log write was lost.
    pub(crate) fn crash(&mut self, random: &mut ChaCha8Rng) -> bool {
        self.node = None;
        self.disk.crash(random)
    }

    pub(crate) fn wall(&self) -> WallClock {
        *self.wall.lock()
    }
}
