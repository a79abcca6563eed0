//! The KV router and transaction coordinator, which nodes and gateways run alike.

use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{Router, RouterConfig, Tasks, TxnConfig, WatchConfig};
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::clock::NodeClock;
use crate::peer::{PeerNetwork, Peers};

/// Returns a router that sends its requests through `peers`, and the owner of its background work.
pub(super) fn start_router(
    peers: &Arc<Peers>,
    clock: &Arc<NodeClock>,
    txn: TxnConfig,
    watch: WatchConfig,
) -> (Router, Arc<BackgroundTasks>) {
    // The seed keeps the request ids and transaction ids of this process apart from those of all others.
    let config =
        RouterConfig { seed: rand::random(), txn, watch, memory: peers.memory().clone(), ..RouterConfig::default() };
    let (transport, background) = (Arc::new(PeerNetwork(Arc::clone(peers))), Arc::new(BackgroundTasks::default()));
    let router = Router::new(transport, Arc::clone(clock) as _, Arc::clone(&background) as _, config);
    if let Some(traces) = peers.traces() {
        router.set_tracer(Box::new(traces.clone()));
    }
    (router, background)
}

/// Runs the router's background work, such as lock resolution. All tasks are cancelled when the node stops.
#[derive(Default)]
pub(super) struct BackgroundTasks {
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl BackgroundTasks {
    /// Waits up to `timeout` for the tasks and cancels the rest. The newest tasks roll back the transactions
    /// that the shutdown interrupted. Locks that they leave behind block other transactions for a few seconds.
    pub(super) async fn shutdown(&self, timeout: Duration) {
        self.tasks.close();
        if tokio::time::timeout(timeout, self.tasks.wait()).await.is_err() {
            tracing::info!(
                tasks = self.tasks.len(),
                "shutting down with unresolved locks; other nodes will resolve them"
            );
        }
        self.stop.cancel();
    }
}

impl Tasks for BackgroundTasks {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move { stop.run_until_cancelled(task).await });
    }

    fn spawn_detached(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(task));
    }
}
