//! The components that run only once the node belongs to a cluster: the store, the KV router, the cluster's background
//! tasks, and the task that persists the peer directory.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_backup::Backups;
use flotilla_kv::{Clock, Router};
use flotilla_range::raft::GroupConfig;
use flotilla_sql_lite::Engine;
use flotilla_storage::rocks::RocksOptions;
use flotilla_system::jobs::{JobRunner, RunnerConfig};
use flotilla_system::nodes;
use flotilla_system::settings::{self, Assignment};
use flotilla_types::{Contact, Key, StoreId};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::routing::{BackgroundTasks, start_router};
use super::{NodeError, adoptions, run_blocking};
use crate::clock::NodeClock;
use crate::cluster::{Cluster, ClusterConfig, Membership, RangeWorker};
use crate::config::NodeConfig;
use crate::peer::directory::Directory;
use crate::peer::{PeerNetwork, Peers};
use crate::ports::Ports;
use crate::sql_threads::SqlThreads;
use crate::store::{DirError, FreshDir, ServiceTime, StartError, Store, StoreConfig, StoreDir, StoreHandle};

/// ID of the store that bootstraps a cluster. This store holds all ranges until other nodes join.
const FIRST_STORE: StoreId = StoreId(1);

/// Interval at which the peer directory is saved even if no address has changed.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the system records with which a new cluster starts.
pub(super) fn initial_records(settings: &[Assignment], clock: &dyn Clock) -> Vec<(Key, Bytes)> {
    settings::initial_records(settings, clock.physical().wall, FIRST_STORE.into())
}

/// Creates the store in a fresh directory, either bootstrapping a cluster that contains `records` or joining one.
/// Blocks on disk I/O.
pub(super) fn create_store(
    fresh: FreshDir,
    membership: Membership,
    records: &[(Key, Bytes)],
    directory: &Directory,
) -> Result<StoreDir, DirError> {
    // Save the peers first. After a crash, a store without them could not find its cluster, and it can never join
    // again.
    let failed = |source| DirError::Io { action: "save the peer directory in", path: fresh.path().to_owned(), source };
    directory.save().map_err(failed)?;
    match membership {
        Membership::Bootstrap(cluster) => fresh.begin_cluster(cluster, &[FIRST_STORE], FIRST_STORE, records),
        Membership::Join(cluster, store) => fresh.join_cluster(cluster, store),
    }
}

/// Owns the running components of a cluster member. [`Member::stop`] shuts them down in dependency order.
pub(super) struct Member {
    pub(super) store: StoreHandle,
    pub(super) router: Router,
    pub(super) cluster: Arc<Cluster>,
    /// Owns the store's threads. `store` is only a handle to it.
    owner: Store,
    /// The cluster's background tasks.
    pub(super) tasks: JoinSet<()>,
    background: Arc<BackgroundTasks>,
    rollback_timeout: Duration,
    saver: Saver,
    store_dir: PathBuf,
}

impl Member {
    pub(super) async fn start(
        dir: StoreDir,
        config: &NodeConfig,
        contact: &Contact,
        clock: &Arc<NodeClock>,
        directory: &Arc<Directory>,
        peers: &Arc<Peers>,
    ) -> Result<Self, NodeError> {
        let range_worker = RangeWorker::new(Arc::clone(directory));
        let ports = Ports {
            network: Arc::new(PeerNetwork(Arc::clone(peers))),
            range_tasks: Arc::clone(&range_worker) as _,
            clock: Arc::clone(clock),
        };
        peers.require_version(dir.version());
        let (store_config, markers) = (store_config(config, peers), config.fault_markers());
        let start = move || {
            let started = Store::start(dir, store_config, ports);
            if let Some(cause) = started.as_ref().err().and_then(StartError::disk_fault) {
                markers.record(&cause);
            }
            started
        };
        let (owner, store) = run_blocking("start-store", start).await??;
        peers.attach(store.clone(), contact.clone());
        let watches = config.gateway.admission.watch(config.gateway.memory.watches);
        let (router, background) = start_router(peers, clock, config.gateway.txn, watches);
        let cluster_config = ClusterConfig {
            gc_interval: config.gc.interval,
            join: config.gateway.join.clone(),
            store_dir: config.store.clone(),
        };
        let (cluster, tasks) = Cluster::start(&store, contact.clone(), &router, peers, &range_worker, cluster_config);
        let saver = Saver::start(Arc::clone(directory));
        let (store_dir, rollback_timeout) = (config.store.clone(), config.rollback_timeout);
        adoptions::load(&store_dir, &cluster.system().jobs).await;
        Ok(Self { store, router, cluster, owner, tasks, background, rollback_timeout, saver, store_dir })
    }

    /// Starts the node's job runner and the automatic `ANALYZE` on `thread`, and the scheduler of backups.
    pub(super) fn run_jobs(&mut self, engine: &Engine, backups: &Backups, thread: &SqlThreads) {
        let system = self.cluster.system();
        let mut runner = JobRunner::new(system.jobs.clone(), RunnerConfig::default());
        nodes::register_jobs(&mut runner, &(Arc::clone(self.cluster.lifecycle()) as _));
        engine.register_jobs(&mut runner);
        backups.register_jobs(&mut runner);
        system.run_jobs(runner, &mut self.tasks, thread.handle());
        system.run_sql_tasks(engine, &mut self.tasks, thread.handle());
        self.tasks.spawn(system.clone().schedule_backups(self.store.clone(), backups.clone()));
    }

    /// Runs `task` until the member stops.
    pub(super) fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(task);
    }

    /// Stops the background tasks, then closes the store.
    pub(super) async fn stop(mut self) -> Result<(), NodeError> {
        self.background.shutdown(self.rollback_timeout).await;
        self.tasks.shutdown().await;
        adoptions::save(&self.store_dir, &self.cluster.system().jobs).await;
        self.saver.stop().await;
        run_blocking("close-store", move || self.owner.close()).await
    }
}

fn store_config(config: &NodeConfig, peers: &Peers) -> StoreConfig {
    let defaults = StoreConfig::default();
    let service_time = ServiceTime::new(config.service_time);
    peers.set_service_time(service_time.clone());
    let memory = &config.gateway.memory;
    StoreConfig {
        engine: RocksOptions { cache_bytes: memory.block_cache, memtable_bytes: memory.memtables, ..defaults.engine },
        group: GroupConfig {
            store_cache_bytes_max: memory.entry_cache,
            store_lock_bytes_max: memory.unreplicated_locks,
            store_feed_bytes_max: memory.feeds,
            store_intent_bytes_max: memory.watched_intents,
            ..GroupConfig::default()
        },
        raftstore_threads: config.raftstore_threads,
        mailbox_bytes: memory.mailbox,
        range_memory: peers.range_memory().clone(),
        read_pool: config.read_pool,
        on_failure: config.on_failure.clone(),
        liveness: config.liveness,
        gc: config.gc,
        log_priority: config.raft_log_priority,
        service_time,
        reserve_bytes: config.reserve_bytes,
        ..defaults
    }
}

/// The task that saves the peer directory whenever it changes.
pub(super) struct Saver {
    task: AbortOnDropHandle<()>,
    stop: CancellationToken,
}

impl Saver {
    pub(super) fn start(directory: Arc<Directory>) -> Self {
        let (stop, mut changed) = (CancellationToken::new(), directory.watch());
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            save(&directory).await;
            // Save periodically too, to persist the latest known log position of each peer.
            while stopped.run_until_cancelled(tokio::time::timeout(SAVE_INTERVAL, changed.changed())).await.is_some() {
                save(&directory).await;
            }
            save(&directory).await;
        });
        Self { task: AbortOnDropHandle::new(task), stop }
    }

    /// Saves the directory one last time.
    async fn stop(self) {
        self.stop.cancel();
        // The task cannot panic, because `save` handles the panics of its thread.
        let _ = self.task.await;
    }
}

/// A failure is not fatal, because each attempt writes a whole new file, and the old one stays valid until then.
async fn save(directory: &Arc<Directory>) {
    let directory = Arc::clone(directory);
    let saved = run_blocking("save-peers", move || directory.save()).await;
    if let Err(error) = saved.unwrap_or_else(|error| Err(std::io::Error::other(error))) {
        tracing::warn!(%error, "cannot save the peer directory; will retry");
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{ClusterId, StoreUuid};

    use super::*;
    use crate::peer::samples::local_contact;
    use crate::store::Opened;

    #[test]
    fn peers_are_saved_before_joined_store_is_created() {
        let dir = tempfile::tempdir().unwrap();
        let Opened::Fresh(fresh) = StoreDir::open(dir.path()).unwrap() else { panic!("not a fresh directory") };
        let first = flotilla_types::Member { store: FIRST_STORE, uuid: StoreUuid([1; 16]), contact: local_contact(1) };
        let directory = Directory::open(dir.path()).unwrap();
        directory.learn(vec![first.clone()]);
        drop(create_store(fresh, Membership::Join(ClusterId([7; 16]), StoreId(2)), &[], &directory).unwrap());
        // Simulate a crash here, before anything else is written.
        assert_eq!(Directory::open(dir.path()).unwrap().members(), [first]);
        assert!(matches!(StoreDir::open(dir.path()).unwrap(), Opened::Store(_)));
    }
}
