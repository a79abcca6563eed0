//! The components that run only once the node belongs to a cluster: the store, the KV router, the cluster's background
//! tasks, and the thread that persists the peer directory.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use flotilla_kv::{Clock, Router, RouterConfig, Tasks, Transport, TxnConfig};
use flotilla_placement::CheckerConfig;
use flotilla_storage::rocks::RocksOptions;
use flotilla_types::StoreId;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{NodeError, off_runtime};
use crate::clock::NodeClock;
use crate::cluster::{Cluster, ClusterConfig, Membership, RangeWorker};
use crate::config::NodeConfig;
use crate::peer::directory::Directory;
use crate::peer::member::Contact;
use crate::peer::{PeerNetwork, Peers};
use crate::ports::Ports;
use crate::store::{DirError, FreshDir, Store, StoreConfig, StoreDir, StoreHandle};

/// ID of the store that bootstraps a cluster. This store holds all ranges until other nodes join.
const FIRST: StoreId = StoreId(1);

/// Interval at which the peer directory is saved even if no address has changed.
const SAVE_EVERY: Duration = Duration::from_secs(30);
/// Maximum time that shutdown waits for open transactions to be rolled back.
const ROLLBACK_TIME: Duration = Duration::from_secs(1);

/// Creates the store in a fresh directory, either bootstrapping a cluster or joining one. Blocks on disk I/O.
pub(super) fn make_store(fresh: FreshDir, membership: Membership, directory: &Directory) -> Result<StoreDir, DirError> {
    // Save the peers first. After a crash, a store without them could not find its cluster, and it can never join
    // again.
    let failed = |source| DirError::Io { action: "write the list of peers in", path: fresh.path().to_owned(), source };
    directory.save().map_err(failed)?;
    match membership {
        Membership::Begins(cluster) => fresh.begin_cluster(cluster, &[FIRST], FIRST),
        Membership::Joins(cluster, store) => fresh.join_cluster(cluster, store),
    }
}

/// Owns the running components of a cluster member. [`Member::stop`] shuts them down in dependency order.
pub(super) struct Member {
    pub(super) store: StoreHandle,
    pub(super) router: Router,
    pub(super) cluster: Arc<Cluster>,
    owner: Store,
    tasks: JoinSet<()>,
    behind: Arc<Behind>,
    saver: JoinHandle<()>,
    stop_saver: CancellationToken,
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
        let keeper = RangeWorker::new(Arc::clone(directory));
        let network = PeerNetwork(Arc::clone(peers));
        let ports = Ports {
            network: Arc::new(network.clone()),
            keeper: Arc::clone(&keeper) as _,
            clock: Arc::clone(clock),
            runtime: Handle::current(),
        };
        let store_config = store_config(config);
        let (owner, store) = off_runtime("start-store", move || Store::start(dir, store_config, ports)).await??;
        peers.attach(store.clone(), contact.clone());
        // Cap transactions at half the GC TTL, so that their locks never hold back the GC threshold for longer than the
        // TTL.
        let txn = TxnConfig { age_max: config.txn.age_max.min(config.gc.ttl / 2), ..config.txn };
        let router_config = RouterConfig { seed: rand::random(), txn, ..RouterConfig::default() };
        let transport: Arc<dyn Transport> = Arc::new(network);
        let behind = Arc::new(Behind::default());
        let router =
            Router::new(transport, Arc::clone(clock) as Arc<dyn Clock>, Arc::clone(&behind) as _, router_config);
        let checker = CheckerConfig { seed: rand::random(), ..CheckerConfig::default() };
        let cluster_config = ClusterConfig {
            dead_after: config.dead_after,
            checker,
            consistency_check_interval: config.consistency_check_interval,
            gc_interval: config.gc.interval,
            join: config.join.clone(),
        };
        let (cluster, tasks) = Cluster::start(&store, contact.clone(), &router, peers, &keeper, cluster_config);
        let stop_saver = CancellationToken::new();
        let saver = spawn_saver(Arc::clone(directory), stop_saver.clone())?;
        Ok(Self { store, router, cluster, owner, tasks, behind, saver, stop_saver })
    }

    /// Stops the background tasks, then closes the store.
    pub(super) async fn stop(mut self) -> Result<(), NodeError> {
        self.behind.end().await;
        self.tasks.shutdown().await;
        self.stop_saver.cancel();
        off_runtime("close-store", move || {
            if self.saver.join().is_err() {
                tracing::error!("the thread that saves the list of peers panicked");
            }
            self.owner.close();
        })
        .await
    }
}

/// Runs the router's background work, such as lock resolution. Each task finishes in bounded time, and all are
/// cancelled when the node stops.
#[derive(Default)]
struct Behind {
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Behind {
    /// Waits up to `ROLLBACK_TIMEOUT` for the tasks and cancels the rest. The newest tasks roll back the transactions
    /// that the shutdown interrupted. Locks that they leave behind block other transactions for a few seconds.
    async fn end(&self) {
        self.tasks.close();
        if tokio::time::timeout(ROLLBACK_TIME, self.tasks.wait()).await.is_err() {
            tracing::info!(tasks = self.tasks.len(), "not all transactions were cleared away; others will do it");
        }
        self.stop.cancel();
    }
}

impl Tasks for Behind {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move { stop.run_until_cancelled(task).await });
    }
}

fn store_config(config: &NodeConfig) -> StoreConfig {
    let defaults = StoreConfig::default();
    let cache_bytes = usize::try_from(config.cache_bytes).unwrap_or(usize::MAX);
    StoreConfig {
        engine: RocksOptions { cache_bytes, ..defaults.engine },
        liveness: config.liveness,
        gc: config.gc,
        log_priority: config.raft_log_priority,
        reserve_bytes: config.reserve_bytes,
        ..defaults
    }
}

/// Spawns a thread that saves the peer directory whenever it changes. Saving calls fsync, so it must not run on the
/// tokio runtime.
fn spawn_saver(directory: Arc<Directory>, stop: CancellationToken) -> Result<JoinHandle<()>, NodeError> {
    let (runtime, mut changed) = (Handle::current(), directory.watch());
    let save = move || {
        if let Err(error) = directory.save() {
            tracing::warn!(%error, "the list of peers could not be written; the next change tries again");
        }
    };
    let run = move || {
        save();
        loop {
            let again = runtime.block_on(async {
                tokio::select! {
                    changed = changed.changed() => changed.is_ok(),
                    // Save periodically too, to persist the latest known log position of each peer.
                    () = tokio::time::sleep(SAVE_EVERY) => true,
                    () = stop.cancelled() => false,
                }
            });
            save();
            if !again {
                return;
            }
        }
    };
    let spawned = std::thread::Builder::new().name("save-peers".to_owned()).spawn(run);
    spawned.map_err(|error| NodeError::Thread(error.to_string()))
}

#[cfg(test)]
mod tests {
    use flotilla_types::{ClusterId, StoreUuid};

    use super::*;
    use crate::peer::member::Member as Peer;
    use crate::store::Opened;

    #[test]
    fn a_store_that_joined_knows_its_cluster_from_the_beginning() {
        let dir = tempfile::tempdir().unwrap();
        let Opened::Fresh(fresh) = StoreDir::open(dir.path()).unwrap() else { panic!("not a fresh directory") };
        let first = Peer { store: FIRST, uuid: StoreUuid([1; 16]), contact: Contact::local(1) };
        let directory = Directory::open(dir.path()).unwrap();
        directory.learn(vec![first.clone()]);
        drop(make_store(fresh, Membership::Joins(ClusterId([7; 16]), StoreId(2)), &directory).unwrap());
        // Simulate a crash here, before anything else is written.
        assert_eq!(Directory::open(dir.path()).unwrap().members(), [first]);
        assert!(matches!(StoreDir::open(dir.path()).unwrap(), Opened::Store(_)));
    }
}
