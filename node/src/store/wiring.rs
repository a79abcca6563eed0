//! Creates the state that a store's threads share, and assembles each thread's dependencies from it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use arc_swap::{ArcSwap, ArcSwapOption};
use crossbeam::channel::{Receiver, Sender};
use flotilla_range::event::{Effect, ShardId};
use flotilla_range::liveness::{ClockWatch, Liveness, LivenessNow, SupportView};
use flotilla_range::raft::{GroupConfig, LogRead};
use flotilla_range::raftstore::{RaftStore, RaftStoreConfig, Registry};
use flotilla_storage::engine::Engine;
use flotilla_storage::log::writer::LogWriter;
use flotilla_storage::log::{LogSeq, LogStore};
use flotilla_storage::rocks::PointReader;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::config::StoreConfig;
use super::disk::{LowSpace, Space};
use super::handle::Shared;
use super::liveness::{LivenessLoop, LivenessMailbox};
use super::log::{DurableAcks, LogReader, WriteTimer};
use super::metrics;
use super::raftstore::callers::Callers;
use super::raftstore::event_loop::RaftStoreLoop;
use super::raftstore::mailbox::Mailbox;
use super::raftstore::totals::Totals;
use super::snapshot::receive::ReceiveManager;
use super::startup::boot::{Booted, StartError};
use super::startup::identity::Identity;
use super::workers::background::Background;
use super::workers::flush_marks::FlushMarks;
use super::workers::flusher::{FlushRequests, Flusher};
use super::workers::hash_results::HashResults;
use super::workers::io::IoQueue;
use super::workers::reclaim::Reclaim;
use super::workers::scrubber::DamageFlag;
use super::workers::throttle::Rates;
use crate::ports::Ports;
use crate::responses::Wakeups;

/// The state shared between a store's threads.
pub(crate) struct Wiring {
    pub(crate) identity: Identity,
    pub(crate) boot: u32,
    pub(crate) recovered: LogSeq,
    /// Sequence number of the latest synced log batch.
    pub(crate) synced: Arc<AtomicU64>,
    pub(crate) write_timer: Arc<WriteTimer>,
    pub(crate) acks: Arc<DurableAcks>,
    pub(crate) config: StoreConfig,
    pub(crate) ports: Ports,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) log: Arc<dyn LogStore>,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) liveness: Arc<LivenessMailbox>,
    pub(crate) view: Arc<ArcSwap<SupportView>>,
    pub(crate) hashes: Arc<HashResults>,
    pub(crate) marks: Arc<FlushMarks>,
    /// The progress of the raftstore threads. The liveness thread uses it to detect a stuck one.
    totals: Arc<Totals>,
    callers: Arc<Callers>,
    /// Whether the raftstore serves many foreground requests. The liveness thread reports it to the peers.
    pub(crate) has_many_requests: Arc<AtomicBool>,
    pub(crate) rates: Arc<Rates>,
    pub(crate) protections_wanted: Arc<Notify>,
    /// Whether free disk space is below the watermark.
    pub(crate) low_space: Arc<LowSpace>,
    /// The disk space at the latest check, and its watermark in bytes.
    space: Arc<Mutex<(Space, u64)>>,
    /// Whether the store is suspended because its clock is not trusted.
    suspended: Arc<AtomicBool>,
    /// The latest result of [`Liveness::is_stalled`].
    stalled: Arc<AtomicBool>,
    /// Whether the node is ready for clients. The liveness thread reports it to the peers.
    is_ready: Arc<AtomicBool>,
}

/// Recovers the raftstore from the engine and the log. Returns its shards with their initial effects.
pub(crate) fn boot_raftstore(
    identity: Identity,
    booted: &Booted,
    config: &StoreConfig,
    ports: &Ports,
) -> Result<Vec<(RaftStore, Vec<Effect>)>, StartError> {
    let group = Arc::new(GroupConfig {
        heartbeat_interval: config.liveness.bound_interval,
        election_timeout: config.liveness.bound_lead,
        max_offset: ports.clock.max_offset(),
        seed: if config.group.seed == 0 { rand::random() } else { config.group.seed },
        ..config.group.clone()
    });
    let shards = config.raftstore_threads;
    let config = RaftStoreConfig { store: identity.store, boot: booted.boot, shards, group, gc: config.gc };
    let log: Arc<dyn LogRead> = Arc::new(LogReader(Arc::clone(&booted.log)));
    Ok(RaftStore::boot(&config, booted.engine.as_ref(), &log, &booted.log.heads(), ports.clock.mono())?)
}

impl Wiring {
    /// Restores store liveness from the log, initialises the node's clock from the recovered HLC upper bound, and
    /// creates the shared state.
    pub(crate) fn new(
        identity: Identity,
        booted: &Booted,
        registry: &Arc<Registry>,
        config: StoreConfig,
        ports: Ports,
    ) -> Result<(Self, Liveness), StartError> {
        let now = LivenessNow { hlc: ports.clock.peek(), mono: ports.clock.mono() };
        let phase = config.liveness.bound_interval.mul_f64(rand::random::<f64>());
        let liveness = Liveness::restore(config.liveness, booted.boot, phase, &booted.log.metas(), now)?;
        ports.clock.start_at(liveness.bound());
        let has_many_requests = Arc::<AtomicBool>::default();
        let wiring = Self {
            identity,
            boot: booted.boot,
            recovered: booted.recovered,
            synced: Arc::new(AtomicU64::new(booted.log.seq().0)),
            write_timer: Arc::default(),
            acks: Arc::new(DurableAcks::new(Arc::clone(&ports.network))),
            mailbox: Arc::new(Mailbox::with_registry(identity.store, Arc::clone(registry), config.mailbox_bytes)),
            config,
            ports,
            engine: Arc::clone(&booted.engine),
            log: Arc::clone(&booted.log),
            liveness: Arc::default(),
            view: Arc::new(ArcSwap::new(liveness.view(now.hlc))),
            hashes: Arc::default(),
            marks: Arc::default(),
            totals: Arc::new(Totals::new(registry.count())),
            callers: Arc::new(Callers::new(registry.count())),
            protections_wanted: Arc::default(),
            rates: Rates::new(&booted.engine, Arc::clone(&has_many_requests)),
            has_many_requests,
            low_space: Arc::default(),
            space: Arc::clone(&booted.disk.latest),
            suspended: Arc::default(),
            stalled: Arc::default(),
            is_ready: Arc::default(),
        };
        Ok((wiring, liveness))
    }

    pub(crate) fn handle(&self, io: IoQueue, file_checks: Sender<()>) -> Arc<Shared> {
        let incoming = Arc::new(ReceiveManager {
            store: self.identity.store,
            engine: Arc::clone(&self.engine),
            mailbox: Arc::clone(&self.mailbox),
            io,
            limiter: self.rates.for_snapshots(),
            in_flight: AtomicUsize::new(0),
            low_space: Arc::clone(&self.low_space),
            on_failure: self.config.on_failure.clone(),
        });
        Arc::new(Shared {
            identity: self.identity,
            boot: self.boot,
            recovered: self.recovered,
            synced: Arc::clone(&self.synced),
            clock: Arc::clone(&self.ports.clock),
            mailbox: Arc::clone(&self.mailbox),
            liveness: Arc::clone(&self.liveness),
            view: Arc::clone(&self.view),
            engines: (Arc::downgrade(&self.engine), Arc::downgrade(&self.log)),
            hashes: Arc::clone(&self.hashes),
            file_checks,
            rates: Arc::clone(&self.rates),
            protections_wanted: Arc::clone(&self.protections_wanted),
            cpus: std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32),
            space: Arc::clone(&self.space),
            write_timer: Arc::clone(&self.write_timer),
            suspended: Arc::clone(&self.suspended),
            stalled: Arc::clone(&self.stalled),
            damage_flag: DamageFlag::default(),
            is_ready: Arc::clone(&self.is_ready),
            totals: Arc::clone(&self.totals),
            draining: AtomicBool::new(false),
            incoming: ArcSwapOption::new(Some(incoming)),
            dropped: metrics::dropped("raftstore"),
            dropped_liveness: metrics::dropped("liveness"),
        })
    }

    pub(crate) fn flusher(&self, requests: Receiver<()>, reclaim: Arc<Reclaim>) -> Flusher {
        Flusher {
            engine: Arc::clone(&self.engine),
            log: Arc::clone(&self.log),
            write_timer: Arc::clone(&self.write_timer),
            mailbox: Arc::clone(&self.mailbox),
            marks: Arc::clone(&self.marks),
            low_space: Arc::clone(&self.low_space),
            boot: self.boot,
            on_failure: self.config.on_failure.clone(),
            metrics: metrics::FlushMetrics::new(),
            reclaim,
            requests,
        }
    }

    pub(crate) fn raftstore_loop(
        &self,
        shard: ShardId,
        raftstore: RaftStore,
        point_reader: PointReader,
        log: Arc<LogWriter>,
        background: Arc<Background>,
        flush: FlushRequests,
    ) -> RaftStoreLoop {
        RaftStoreLoop {
            store: self.identity.store,
            shard,
            raftstore,
            callers: Arc::clone(&self.callers),
            engine: Arc::clone(&self.engine),
            point_reader,
            mailbox: Arc::clone(&self.mailbox),
            clock: Arc::clone(&self.ports.clock),
            view: Arc::clone(&self.view),
            log,
            acks: Arc::clone(&self.acks),
            network: Arc::clone(&self.ports.network),
            range_tasks: Arc::clone(&self.ports.range_tasks),
            liveness: Arc::clone(&self.liveness),
            marks: Arc::clone(&self.marks),
            background,
            flush,
            totals: Arc::clone(&self.totals),
            has_many_requests: Arc::clone(&self.has_many_requests),
            on_failure: self.config.on_failure.clone(),
            metrics: metrics::RaftStoreMetrics::new(shard),
            memory: self.config.range_memory.clone(),
            service_time: self.config.service_time.clone(),
            wakeups: Wakeups::default(),
        }
    }

    pub(crate) fn liveness_loop(&self, liveness: Liveness, log: Arc<LogWriter>) -> LivenessLoop {
        LivenessLoop {
            liveness,
            mailbox: Arc::clone(&self.liveness),
            raftstore: Arc::clone(&self.mailbox),
            callers: Arc::clone(&self.callers),
            clock: Arc::clone(&self.ports.clock),
            log,
            network: Arc::clone(&self.ports.network),
            view: Arc::clone(&self.view),
            totals: Arc::clone(&self.totals),
            has_many_requests: Arc::clone(&self.has_many_requests),
            low_space: Arc::clone(&self.low_space),
            watch: ClockWatch::new(self.ports.clock.max_offset()),
            suspended: Arc::clone(&self.suspended),
            stalled: Arc::clone(&self.stalled),
            is_ready: Arc::clone(&self.is_ready),
            on_failure: self.config.on_failure.clone(),
        }
    }
}
