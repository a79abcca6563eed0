//! Connects the placement driver's runner ([`flotilla_system::placement`]) to this node's store and its peers.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::internal::{self as wire, peer_client::PeerClient};
use flotilla_system::placement::{Host, PlacementHandle, Runner};
use flotilla_types::{ClusterId, Locality, RangeDescriptor, RangeId, ReportCursor, StoreId, StoreReport, Term};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;

use super::range_worker::RangeWorker;
use crate::peer::Peers;
use crate::store::StoreHandle;

/// Pause before a driver that has panicked is replaced.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// This node, as the runner sees it.
#[derive(Clone)]
pub(super) struct NodeHost {
    cluster: ClusterId,
    /// `None` on a gateway, which never hosts the driver.
    store: Option<StoreHandle>,
    peers: Arc<Peers>,
    /// The connections of earlier polls. A poll takes its connection out and returns it only if it succeeds, so a
    /// connection that hangs or leads to an old address is not used again.
    connections: Arc<Mutex<BTreeMap<StoreId, Connection>>>,
}

/// A connection for polls, with its relay.
type Connection = (Option<StoreId>, PeerClient<Channel>);

impl NodeHost {
    pub(super) fn new(cluster: ClusterId, store: Option<StoreHandle>, peers: Arc<Peers>) -> Self {
        Self { cluster, store, peers, connections: Arc::default() }
    }

    async fn report(&self, store: StoreId, via: Option<StoreId>, cursor: ReportCursor) -> Result<StoreReport, Status> {
        if self.store.as_ref().is_some_and(|local| local.store() == store) {
            return self.peers.report(cursor).await;
        }
        let open = self.connections.lock().remove(&store);
        let mut client = match open {
            Some((relay, client)) if relay == via => client,
            _ => self.peers.client_via(store, via).await?,
        };
        let cluster_id = self.cluster.0.to_vec().into();
        let request = wire::ReportRequest { cluster_id, store_id: store.0, cursor: Some(cursor.into()) };
        let report = StoreReport::try_from(client.report(request).await?.into_inner());
        self.connections.lock().insert(store, (via, client));
        report.map_err(|error| Status::internal(error.to_string()))
    }
}

impl Host for NodeHost {
    fn leadership(&self) -> BoxFuture<'static, Option<Term>> {
        let host = self.clone();
        Box::pin(async move {
            let leading = host.store.as_ref()?.inspect_range(RangeId::SYSTEM).await.filter(|status| status.leads);
            if leading.is_none() {
                host.connections.lock().clear();
            }
            leading.map(|status| status.term)
        })
    }

    fn members(&self) -> Vec<(StoreId, Locality)> {
        self.peers.directory.members().into_iter().map(|member| (member.store, member.contact.locality)).collect()
    }

    fn poll(
        &self,
        store: StoreId,
        via: Option<StoreId>,
        cursor: ReportCursor,
    ) -> BoxFuture<'static, Result<StoreReport, String>> {
        let host = self.clone();
        Box::pin(async move { host.report(store, via, cursor).await.map_err(|status| status.message().to_owned()) })
    }

    fn learn_root(&self, descriptor: RangeDescriptor) {
        self.peers.directory.learn_root(descriptor);
    }
}

/// Runs `runner` until this task is aborted. It gets a thread of its own, because a long step of the driver would
/// otherwise delay the client requests that share a thread with it.
pub(super) async fn run(mut runner: Runner, handle: PlacementHandle, range_worker: Arc<RangeWorker>) {
    let (runtime, stop) = (Handle::current(), CancellationToken::new());
    let _stop_on_abort = stop.clone().drop_guard();
    let thread = tokio::task::spawn_blocking(move || {
        runtime.block_on(async {
            tokio::select! {
                // Timers panic once the runtime is shutting down, so the runner must not be polled after the stop.
                biased;
                () = stop.cancelled() => {}
                () = restart_after_panics(&mut runner) => {}
            }
        });
    });
    let wake_on_leadership = async {
        loop {
            range_worker.system_range_published.notified().await;
            handle.wake();
        }
    };
    tokio::select! {
        _ = thread => {}
        () = wake_on_leadership => {}
    }
}

/// A bug in the driver must neither stop a node that serves data, nor leave the cluster without repairs. The driver has
/// no durable state, so a new one can take over as it does after a failover.
async fn restart_after_panics(runner: &mut Runner) {
    while AssertUnwindSafe(runner.run()).catch_unwind().await.is_err() {
        tracing::error!("the placement driver panicked; it restarts in {RESTART_DELAY:?}; please report this");
        tokio::time::sleep(RESTART_DELAY).await;
    }
}
