//! The store: a directory with a KV engine and a Raft log, and the threads that drive its replicas.
//!
//! ```text
//!              StoreHandle (any thread, including tokio's)
//!                 │ requests, messages      ▲ responses
//!                 ▼                         │
//!   liveness ─► mailbox ───────► raftstore ─┴──► Network, RangeTasks
//!     │           ▲  ▲  ▲            │
//!     │ records   │  │  └─ flusher ◄─┤ flush requests          disk: reserve and watermark
//!     ▼           │  │               │
//!   log-writer ───┘  └─── workers ◄──┘ read pool, io-N, snapshot-out, hasher, measurer, reclaimer
//! ```
//!
//! The store has one raftstore thread, with a mailbox of its own, for each shard of its replicas.
//!
//! All protocol decisions are made in `flotilla_range`. This module is the I/O layer that executes the resulting
//! effects on the disk and the network. Once the store has started, it never blocks a tokio thread. Every queue is
//! bounded, and [`Store`] owns every thread and joins it on close.

mod command;
mod config;
mod cpu;
mod disk;
mod fatal;
mod fault_marker;
mod handle;
mod liveness;
mod log;
mod metrics;
mod raftstore;
mod range_memory;
mod snapshot;
mod startup;
mod wiring;
mod workers;

use std::sync::Arc;
use std::thread::JoinHandle;

use flotilla_storage::log::writer::LogWriter;

pub use command::StoreCommand;
pub use config::StoreConfig;
pub(crate) use disk::watermark;
pub use disk::{RealSpace, Space, SpaceProbe, default_reserve};
pub use fatal::{Failure, OnFailure, restart_process};
pub use fault_marker::{Fault, FaultError, FaultMarkers};
pub use handle::StoreHandle;
pub(crate) use handle::StoreProgress;
pub use raftstore::service_time::ServiceTime;
pub use range_memory::RangeMemory;
pub(crate) use range_memory::ResultOwner;
pub use snapshot::receive::{IncomingSnapshot, IncomingSnapshotError};
pub use startup::boot::StartError;
pub use startup::dir::{DirError, Opened, StoreDir};
pub(crate) use startup::dir::{read_description, save_version};
pub use startup::fresh::FreshDir;
pub use startup::identity::Identity;
pub use workers::read_pool::ReadPoolConfig;

use crate::ports::Ports;
use handle::Shared;
use snapshot::send::SendManager;
use startup::boot;
use wiring::{Wiring, boot_raftstore};
use workers::background::Background;
use workers::hasher::Hasher;
use workers::measurer::Measurer;
use workers::read_pool::ReadPool;
use workers::reclaim::{Reclaim, Reclaimer};
use workers::scrubber::{DamageResponse, Scrubber};
use workers::threads::{self, Workers};
use workers::{flusher, io};

/// A running store. It owns the store's threads and directory lock; dropping it shuts the store down.
pub struct Store {
    shared: Arc<Shared>,
    outgoing: Arc<SendManager>,
    /// Stopped after the raftstore threads, which submit their jobs.
    workers: Workers,
    flush: Option<flusher::FlushRequests>,
    log: Option<Arc<LogWriter>>,
    raftstore: Vec<JoinHandle<()>>,
    liveness: Option<JoinHandle<()>>,
    flusher: Option<JoinHandle<()>>,
    /// Keeps the directory locked until everything else is closed.
    _dir: StoreDir,
}

impl Store {
    /// Opens both engines, verifies that they belong to this store, and starts the store's threads.
    ///
    /// The store rejects requests with `StoreNotServing` until its clock passes the HLC upper bound of the previous run
    /// (docs/design/leases.md, 2.7). This function blocks on disk I/O, so do not call it on a tokio thread. Install the
    /// metrics recorder first.
    ///
    /// # Errors
    /// See [`StartError`]. On error, the store has sent no messages.
    pub fn start(dir: StoreDir, config: StoreConfig, ports: Ports) -> Result<(Self, StoreHandle), StartError> {
        let booted = boot::open(&dir, &config)?;
        let shards = boot_raftstore(dir.identity(), &booted, &config, &ports)?;
        let registry = Arc::clone(shards[0].0.registry());
        let (wiring, liveness) = Wiring::new(dir.identity(), &booted, &registry, config, ports)?;
        let (config, on_failure) = (&wiring.config, wiring.config.on_failure.clone());

        let observer = log::Observer {
            metrics: metrics::LogMetrics::new(),
            on_failure: on_failure.clone(),
            log: Arc::clone(&wiring.log),
            synced: Arc::clone(&wiring.synced),
            write_timer: Arc::clone(&wiring.write_timer),
            acks: Arc::clone(&wiring.acks),
        };
        let writer = LogWriter::spawn(Arc::clone(&wiring.log), config.log_priority, registry.count(), observer);
        let writer = Arc::new(writer.map_err(|source| StartError::System { action: "cannot spawn a thread", source })?);
        let (flush, flush_requests) = flusher::requests();
        let (io, io_jobs) = io::queue();
        let (network, mailbox) = (Arc::clone(&wiring.ports.network), Arc::clone(&wiring.mailbox));
        let outgoing = Arc::new(SendManager::new(network, mailbox, wiring.rates.for_snapshots(), on_failure.clone()));
        let (file_checks, passes) = crossbeam::channel::bounded(1);
        let shared = wiring.handle(io.clone(), file_checks.clone());
        let path = dir.path().to_owned();
        let mut store = Self {
            shared: Arc::clone(&shared),
            outgoing: Arc::clone(&outgoing),
            workers: Workers::new(on_failure.clone()),
            flush: Some(flush.clone()),
            log: Some(Arc::clone(&writer)),
            raftstore: Vec::new(),
            liveness: None,
            flusher: None,
            _dir: dir,
        };

        // From here on, an early return drops `store`, which stops the threads started so far.
        let workers = &mut store.workers;
        for name in io::THREADS {
            let (jobs, stop) = (io_jobs.clone(), workers.stop_signal());
            workers.spawn(name, move || io::run(&jobs, &stop))?;
        }
        let limiter = Arc::new(wiring.rates.for_checks());
        let scrubber = Scrubber {
            dir: path,
            engine: Arc::clone(&booted.rocks),
            log: Arc::clone(&wiring.log),
            limiter: Arc::clone(&limiter),
            mailbox: Arc::clone(&wiring.mailbox),
            range_tasks: Arc::clone(&wiring.ports.range_tasks),
            passes,
            flag: shared.damage_flag.clone(),
            stop: workers.stop_signal(),
        };
        let failure = on_failure.clone();
        workers.spawn("scrubber", move || scrubber.run().unwrap_or_else(|error| failure.report(error)))?;
        let (hashes, hasher) =
            Hasher::new(limiter, Arc::clone(&wiring.hashes), Arc::clone(&wiring.mailbox), workers.stop_signal());
        workers.spawn("hasher", move || hasher.run())?;
        let (measurements, measurer) =
            Measurer::new(Arc::clone(&wiring.engine), Arc::clone(&wiring.mailbox), workers.stop_signal());
        workers.spawn("measurer", move || measurer.run())?;
        let reclaim = Arc::new(Reclaim::load(wiring.engine.as_ref()));
        let reclaimer = Reclaimer::new(&reclaim, &wiring.engine, &wiring.rates, &wiring.low_space);
        let (stop, failure) = (workers.stop_signal(), on_failure.clone());
        workers.spawn("reclaimer", move || reclaimer.run(&stop).unwrap_or_else(|error| failure.report(error)))?;
        let (disk, watch, stop, failure) = (booted.disk, booted.watch, workers.stop_signal(), on_failure.clone());
        let (mailbox, low_space) = (Arc::clone(&wiring.mailbox), Arc::clone(&wiring.low_space));
        workers.spawn("disk", move || disk.run(|| watch.check(), &stop, &mailbox, &low_space, &failure))?;
        let reads =
            ReadPool::start(config.read_pool, Arc::clone(&wiring.engine), Arc::clone(&wiring.mailbox), workers)?;

        let flusher = wiring.flusher(flush_requests, Arc::clone(&reclaim));
        store.flusher = Some(threads::spawn("flusher", &on_failure, move || flusher.run())?);
        let background = Background {
            engine: Arc::clone(&wiring.engine),
            mailbox: Arc::clone(&wiring.mailbox),
            marks: Arc::clone(&wiring.marks),
            io,
            ingests: Arc::default(),
            outgoing,
            reclaim,
            hashes,
            damage: Arc::new(DamageResponse::new(booted.rocks, file_checks, shared.damage_flag.clone())),
            measurements,
            reads,
            protections_wanted: Arc::clone(&wiring.protections_wanted),
            on_failure: on_failure.clone(),
        };
        let background = Arc::new(background);
        for ((shard, reader), (raftstore, effects)) in registry.shards().zip(booted.point_readers).zip(shards) {
            let (log, background) = (Arc::clone(&writer), Arc::clone(&background));
            let raftstore = wiring.raftstore_loop(shard, raftstore, reader, log, background, flush.clone());
            store.raftstore.push(threads::spawn("raftstore", &on_failure, move || raftstore.run(effects))?);
        }
        let liveness = wiring.liveness_loop(liveness, writer);
        store.liveness = Some(threads::spawn("liveness", &on_failure, move || liveness.run())?);
        let Identity { store: store_id, uuid, cluster } = wiring.identity;
        tracing::info!(store = %store_id, %uuid, %cluster, boot = wiring.boot, "store started");
        Ok((store, StoreHandle { shared }))
    }

    /// Stops and joins all threads, and flushes the engine so that the next start has no log to replay. Transfer
    /// leadership first with [`StoreHandle::drain`]. This function blocks, so do not call it on a tokio thread.
    pub fn close(self) {
        drop(self);
    }

    fn stop(&mut self) {
        // Stop accepting work, and abort snapshot transfers.
        self.shared.mailbox.close();
        self.shared.incoming.store(None);
        self.outgoing.close();
        // Stop liveness before the raftstore, so that the store never requests support for replicas that have stopped.
        self.shared.liveness.close();
        threads::join("liveness", self.liveness.take());
        self.raftstore.drain(..).for_each(|thread| threads::join("raftstore", Some(thread)));
        self.shared.mailbox.registry().close();
        // The raftstore threads have exited, so no more background jobs are submitted.
        self.workers.shutdown();
        // Dropping the log writer waits until all submissions are synced.
        self.log = None;
        self.flush = None;
        threads::join("flusher", self.flusher.take());
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.stop();
    }
}
