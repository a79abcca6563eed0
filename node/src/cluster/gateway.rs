//! How a gateway finds its cluster and follows the members. It only reads: the cluster keeps no record of gateways.
//!
//! Nodes announce themselves to each other by connecting. Nothing connects to a gateway, so it polls the registry
//! instead. While it cannot read the registry, for example because the replicas of the system range have new addresses,
//! it requests the addresses from the nodes in `--join` and from those that it still reaches.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_proto::internal::{self as wire, peer_client::PeerClient};
use flotilla_system::registry::Registry;
use flotilla_types::{ClusterId, StoreId};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::task::JoinSet;
use tonic::Status;

use super::Cluster;
use super::joining::{request_root, trusted_members};
use crate::peer::Peers;

/// Interval between reads of the registry. A node that joins needs about as long to receive its first replica.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout for reading the registry, and for a round of requests to other nodes.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Waits until a node in `join` belongs to a cluster. Adds its members to the directory, and returns its id.
pub async fn find_cluster(join: &[String], peers: &Peers) -> ClusterId {
    let mut last_errors = BTreeMap::new();
    loop {
        let request = |address| async move { (address, request_members(address, peers).await) };
        let mut responses: FuturesUnordered<_> = join.iter().map(String::as_str).map(request).collect();
        while let Some((address, response)) = responses.next().await {
            let found = response.and_then(|response| {
                let cluster = ClusterId::try_from(&response.cluster_id[..]).ok();
                // A node that is only about to create a cluster has no members yet, and may still lose to a concurrent
                // `init`.
                let cluster = cluster.filter(|_| !response.members.is_empty());
                let cluster = cluster.ok_or_else(|| Status::unavailable("the node belongs to no cluster yet"))?;
                learn_members(response, cluster, peers).map(|()| cluster)
            });
            let reason = match found {
                Ok(cluster) => return cluster,
                Err(status) => status.message().to_owned(),
            };
            if last_errors.insert(address, reason.clone()).as_ref() != Some(&reason) {
                tracing::info!(address, reason, "cannot find a cluster yet; retrying");
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn request_members(address: &str, peers: &Peers) -> Result<wire::RootResponse, Status> {
    let response = tokio::time::timeout(TIMEOUT, request_root(&peers.dialer, address)).await;
    response.unwrap_or_else(|_| Err(Status::unavailable("request timed out")))
}

fn learn_members(response: wire::RootResponse, cluster: ClusterId, peers: &Peers) -> Result<(), Status> {
    let mut members = trusted_members(response, cluster, StoreId::GATEWAY, &peers.directory)?;
    // Keep the addresses of connected members: the responding node may be partitioned and have outdated ones.
    members.retain(|member| !peers.is_up(member.store));
    peers.directory.learn(members);
    Ok(())
}

impl Cluster {
    /// Starts a gateway's view of cluster `id`. It follows the members, their memberships and the settings, and runs no
    /// jobs and no placement driver. The tasks are aborted when the returned set is dropped.
    pub fn start_gateway(
        id: ClusterId,
        router: &Router,
        peers: &Arc<Peers>,
        join: Vec<String>,
    ) -> (Arc<Self>, JoinSet<()>) {
        let mut tasks = JoinSet::new();
        // Without its runner, the placement handle responds that the driver is elsewhere.
        let (cluster, _runner) = Self::new(id, None, router, peers, &mut tasks);
        tasks.spawn(Arc::clone(&cluster).poll_registry(join));
        (cluster, tasks)
    }

    /// Returns the reason why a gateway cannot route requests, or `None` if it can.
    ///
    /// Either the system range or a majority of the nodes suffices. Requiring the first would take all gateways out of
    /// service together with one range. Requiring the second would do so in a cluster that has recovered from losing
    /// half of its nodes. With `sql.cut_off_period`, any node suffices, because a region is meant to work on its own.
    #[must_use]
    pub fn cannot_route(&self) -> Option<String> {
        let Some(period) = self.system.settings().borrow().map(|settings| settings.cut_off_period) else {
            return Some("gateway has not read the cluster settings yet".to_owned());
        };
        let (reachable, members) = (self.peers.reachable().len(), self.peers.directory.members().len());
        let needs_only_one = self.registry_current.load(Ordering::Relaxed) || !period.is_zero();
        let routes = reachable * 2 > members || (reachable > 0 && needs_only_one);
        (!routes).then(|| format!("gateway reaches only {reachable} of {members} nodes, and not the system range"))
    }

    /// Like [`Self::cannot_route`], but costs only an atomic load while the system range is available.
    #[must_use]
    pub fn cut_off(&self) -> Option<String> {
        if self.registry_current.load(Ordering::Relaxed) { None } else { self.cannot_route() }
    }

    async fn poll_registry(self: Arc<Self>, join: Vec<String>) {
        loop {
            let read = Registry::read(&self.router, self.router.clock().mono() + TIMEOUT).await;
            let read = match read {
                Ok(registry) => self.versions.adopt(registry.versions).await.map(|()| registry),
                Err(error) => Err(error),
            };
            self.registry_current.store(read.is_ok(), Ordering::Relaxed);
            match read {
                Ok(registry) => {
                    self.peers.directory.learn(registry.members);
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot read the node registry; requesting the members from the nodes");
                    self.request_addresses(&join).await;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn request_addresses(&self, join: &[String]) {
        let peers = self.peers.as_ref();
        let root = |mut client: PeerClient<_>| async move { client.root(wire::RootRequest {}).await };
        let request = |store| async move { peers.call(store, TIMEOUT, root).await.map(tonic::Response::into_inner) };
        let connected: FuturesUnordered<_> = peers.reachable().into_iter().map(request).collect();
        let listed: FuturesUnordered<_> = join.iter().map(|address| request_members(address, peers)).collect();
        let mut responses = futures::stream::select(connected, listed);
        while let Some(response) = responses.next().await {
            if let Err(status) = response.and_then(|response| learn_members(response, self.id, peers)) {
                tracing::debug!(reason = status.message(), "cannot fetch member addresses; retrying");
            }
        }
    }
}
