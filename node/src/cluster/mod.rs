//! Cluster membership, and the background work that spans nodes or ranges (docs/design/cluster.md).
//!
//! - `joining` bootstraps a cluster or joins one.
//! - `Registrar` maintains the [`Registry`], the authoritative list of nodes. Each node caches it in its peer
//!   directory, and rereads it periodically and when an unknown node connects.
//! - `gateway` finds the cluster and follows its members on behalf of a gateway, which runs none of the rest.
//! - `catch_up` decides when a node that has just started has caught up.
//! - `version_host` gives [`Versions`] access to the store directory and the peers.
//! - `range_worker` does the work that replicas cannot do through their own Raft log.
//! - `recovery` makes ranges available again that have lost their quorum for good.
//! - `monitor` logs faults, such as unreachable peers or a stalled Raft log.
//! - `protections` polls the protected timestamps.
//! - `driver` (placement) is active only on the node that leads the system range.
//! - `link_load` exports, on the same node, the load of the links between datacenters.
//! - `consistency` compares the replicas of the ranges that this node leads.

mod catch_up;
mod consistency;
mod driver;
mod gateway;
mod joining;
mod link_load;
mod monitor;
mod protections;
mod range_worker;
mod recovery;
#[cfg(test)]
mod tests;
mod version_host;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_kv::{KvError, Router};
use flotilla_proto::internal as wire;
use flotilla_range::check::ChunkedHash;
use flotilla_system::events::Event;
use flotilla_system::placement::{PlacementHandle, Runner};
use flotilla_system::registry::{Registry, VersionState};
use flotilla_system::versions::{VersionReport, Versions};
use flotilla_system::{RangeIds, SystemError};
use flotilla_types::{CheckId, ClusterId, Contact, Member, PeerStatus, RangeId, ReplicaId, StoreId, StoreUuid};
use tokio::task::JoinSet;
use tonic::transport::Channel;
use tonic::{Response, Status};

use self::catch_up::CatchUp;
use self::consistency::ConsistencyChecker;
use self::driver::NodeHost;
pub use self::gateway::find_cluster;
use self::joining::rediscover_peers;
pub use self::joining::{InitHandler, InitRejected, InitRequest, Membership, become_member};
pub use self::range_worker::RangeWorker;
pub use self::recovery::Recovery;
pub(crate) use self::recovery::RecoveryFailure;
use self::version_host::NodeVersionHost;
use crate::peer::convert::hash_from_wire;
use crate::peer::{ClusterHandler, Peers, check_offset, malformed, rejection};
use crate::store::StoreHandle;
use crate::system::{NodeLifecycle, System};

/// Interval at which the registry is reread if nothing else triggers a refresh.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum pause between registry reads, so that connections from unknown nodes cannot cause a flood of reads.
const REFRESH_PAUSE_MIN: Duration = Duration::from_millis(300);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A node's or a gateway's view of its cluster. Queries the nodes on behalf of the `Admin` service and the consistency
/// checker.
pub struct Cluster {
    id: ClusterId,
    router: Router,
    pub(crate) peers: Arc<Peers>,
    /// `None` on a gateway.
    store: Option<StoreHandle>,
    system: System,
    /// Allocator of range IDs.
    ids: Arc<RangeIds>,
    placement: PlacementHandle,
    lifecycle: Arc<NodeLifecycle>,
    /// Unused on a gateway.
    catch_up: Arc<CatchUp>,
    versions: Arc<Versions>,
    /// `None` on a gateway.
    recovery: Option<Arc<Recovery>>,
    /// On a node, whether it has recorded its current addresses in the registry since it started. On a gateway, whether
    /// its latest read of the registry succeeded.
    registry_current: AtomicBool,
}

/// Timeout of one request for a replica's hash. A peer responds after ten seconds even if the hash is not ready.
const HASH_POLL_TIMEOUT: Duration = Duration::from_secs(20);
const HASH_POLL_PAUSE: Duration = Duration::from_millis(10);

/// Maintains the registry on a member: registers the member itself, and the nodes that join through it.
struct Registrar {
    cluster: Arc<Cluster>,
    local: Member,
}

/// Settings of the cluster's background tasks.
#[derive(Debug, Clone)]
pub struct ClusterConfig {
    /// Interval at which leaders check for MVCC garbage.
    pub gc_interval: Duration,
    /// Peer addresses from `--join`, used to find the cluster again if no known peer is reachable.
    pub join: Vec<String>,
    /// The store directory, in which the minimum cluster version is saved.
    pub store_dir: PathBuf,
}

impl Cluster {
    /// Starts accepting join requests and spawns the background tasks listed in the module documentation. The tasks are
    /// aborted when the returned set is dropped.
    pub fn start(
        store: &StoreHandle,
        contact: Contact,
        router: &Router,
        peers: &Arc<Peers>,
        range_worker: &Arc<RangeWorker>,
        config: ClusterConfig,
    ) -> (Arc<Self>, JoinSet<()>) {
        let identity = store.identity();
        let local = Member { store: identity.store, uuid: identity.uuid, contact };
        let (node, locality) = (local.store.0.to_string(), local.contact.locality.to_string());
        metrics::gauge!("flotilla_node_info", "node" => node, "locality" => locality).set(1.0);
        let mut tasks = JoinSet::new();
        let (cluster, runner) = Self::new(identity.cluster, Some((store, config.store_dir)), router, peers, &mut tasks);
        let (system, lifecycle) = (cluster.system.clone(), Arc::clone(&cluster.lifecycle));
        let Contact { client_address, version, .. } = &local.contact;
        let message = format!("node {} started at {client_address}, version {version}", local.store.0);
        system.events.record(Event::new("node.started", message).with_store(local.store));
        let registrar = Arc::new(Registrar { cluster: Arc::clone(&cluster), local });
        peers.set_cluster_handler(Arc::clone(&registrar) as Arc<dyn ClusterHandler>);
        tasks.spawn(Arc::clone(range_worker).run(router.clone(), store.clone(), system.events.clone()));
        tasks.spawn(Arc::clone(range_worker).run_lookups(router.clone(), store.clone()));
        tasks.spawn(Arc::clone(range_worker).run_pushes(router.clone(), store.clone()));
        tasks.spawn(Arc::clone(&registrar).follow_registry());
        tasks.spawn(rediscover_peers(registrar, config.join));
        tasks.spawn(protections::poll(router.clone(), store.clone(), config.gc_interval));
        tasks.spawn(driver::run(runner, cluster.placement.clone(), Arc::clone(range_worker)));
        tasks.spawn(link_load::run(system, cluster.placement.clone()));
        let checker = ConsistencyChecker {
            cluster: Arc::clone(&cluster),
            router: router.clone(),
            store: store.clone(),
            interval: Duration::ZERO,
        };
        tasks.spawn(checker.clone().recheck_diverged());
        tasks.spawn(checker.run());
        tasks.spawn(Arc::clone(&cluster.catch_up).run(identity.store, lifecycle));
        (cluster, tasks)
    }

    /// Creates the parts that nodes and gateways share, and spawns their background tasks into `tasks`.
    fn new(
        id: ClusterId,
        store: Option<(&StoreHandle, PathBuf)>,
        router: &Router,
        peers: &Arc<Peers>,
        tasks: &mut JoinSet<()>,
    ) -> (Arc<Self>, Runner) {
        let (store, store_dir) = store.unzip();
        let version_host =
            NodeVersionHost { peers: Arc::clone(peers), store: store.map(StoreHandle::store).zip(store_dir) };
        let versions = Arc::new(Versions::new(router.clone(), Arc::new(version_host)));
        let system = System::start(router, store, tasks);
        let host = Arc::new(NodeHost::new(id, store.cloned(), Arc::clone(peers)));
        let ids = Arc::new(RangeIds::default());
        let (runner, placement) =
            Runner::new(host, router.clone(), system.events.clone(), Arc::clone(&ids), rand::random());
        let lifecycle = NodeLifecycle::new(&system, &placement, peers);
        tasks.spawn(Arc::clone(&lifecycle).run());
        tasks.spawn(Arc::clone(peers).propagate_panic());
        tasks.spawn(monitor::run(store.cloned(), Arc::clone(peers)));
        let recovery = store.map(|store| Recovery::new(store, peers, router, lifecycle.nodes()));
        if let Some(recovery) = &recovery {
            tasks.spawn(Arc::clone(recovery).finish());
        }
        let catch_up = CatchUp::new(router, peers, &placement);
        let (router, peers, store) = (router.clone(), Arc::clone(peers), store.cloned());
        let registry_current = AtomicBool::new(false);
        let cluster = Self {
            id,
            router,
            peers,
            store,
            system,
            ids,
            placement,
            lifecycle,
            catch_up,
            versions,
            recovery,
            registry_current,
        };
        (Arc::new(cluster), runner)
    }

    /// Returns this process's access to the cluster version.
    #[must_use]
    pub const fn versions(&self) -> &Arc<Versions> {
        &self.versions
    }

    /// Returns this node's part in the recovery from a lost quorum, or `None` on a gateway.
    #[must_use]
    pub const fn recovery(&self) -> Option<&Arc<Recovery>> {
        self.recovery.as_ref()
    }

    /// Returns this node's store if its id is `store`.
    #[must_use]
    pub fn local(&self, store: StoreId) -> Option<&StoreHandle> {
        self.store.as_ref().filter(|local| local.store() == store)
    }

    /// Returns this node's access to the cluster's settings, events and jobs.
    #[must_use]
    pub const fn system(&self) -> &System {
        &self.system
    }

    /// Returns the handle of this node's placement runner.
    #[must_use]
    pub const fn placement(&self) -> &PlacementHandle {
        &self.placement
    }

    /// Returns this node's access to the memberships of all nodes.
    #[must_use]
    pub const fn lifecycle(&self) -> &Arc<NodeLifecycle> {
        &self.lifecycle
    }

    /// Returns what this node's replicas wait for after its start, or `None` once they have caught up.
    #[must_use]
    pub fn catching_up(&self) -> Option<String> {
        self.catch_up.waiting_for()
    }

    /// Opens a gRPC connection to the peer port of the node that hosts `store`, through a relay if necessary.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    pub async fn connect(&self, store: StoreId) -> Result<Channel, Status> {
        self.peers.channel_via(store, self.router.relay_for(store).await).await
    }

    /// Returns all known nodes in order of id, including the removed ones, each with whether it is reachable from this
    /// one.
    #[must_use]
    pub fn nodes(&self) -> Vec<(Member, bool)> {
        let live = |member: &Member| self.local(member.store).is_some() || self.peers.is_up(member.store);
        self.peers.directory.all_members().into_iter().map(|member| (member.clone(), live(&member))).collect()
    }

    /// Returns the reachability and the round-trip time of every other member.
    #[must_use]
    pub fn peer_statuses(&self) -> Vec<PeerStatus> {
        self.peers.statuses()
    }

    /// Returns the client address of the node that hosts `store`, if known.
    #[must_use]
    pub fn client_address(&self, store: StoreId) -> Option<String> {
        self.peers.directory.contact(store).map(|contact| contact.client_address)
    }

    /// Returns this process's allocator of range IDs.
    #[must_use]
    pub const fn range_ids(&self) -> &Arc<RangeIds> {
        &self.ids
    }

    /// Allocates an unused range ID.
    ///
    /// # Errors
    /// Fails if a new block of IDs is needed and the system range is unavailable.
    pub async fn next_range_id(&self, deadline: Duration) -> Result<RangeId, KvError> {
        self.ids.next(&self.router, deadline).await
    }

    /// Waits for the hash that the replica of `range` on `store` computes for `check`. Both deadlines are monotonic
    /// times.
    ///
    /// # Errors
    /// Fails if the node is unreachable, if it is not working on the hash after `start_deadline`, or if the hash is not
    /// ready by `deadline`.
    pub async fn replica_hash(
        &self,
        store: StoreId,
        range: RangeId,
        check: CheckId,
        start_deadline: Duration,
        deadline: Duration,
    ) -> Result<ChunkedHash, String> {
        let (request, clock) = (wire::HashRequest { range_id: range.0, check_id: check.0 }, self.router.clock());
        let mut is_pending = true;
        while clock.mono() < if is_pending { deadline } else { start_deadline } {
            let timeout = deadline.saturating_sub(clock.mono()).min(HASH_POLL_TIMEOUT);
            if let Some(local) = self.local(store) {
                match local.hash(range, check, clock.mono() + timeout).await {
                    Some(chunked) => return Ok((*chunked).clone()),
                    None => is_pending = local.has_hash(range, check),
                }
                // The store returns at once if too many callers wait.
                tokio::time::sleep(HASH_POLL_PAUSE).await;
                continue;
            }
            let call = |mut client: wire::peer_client::PeerClient<_>| async move {
                client.hash(request).await.map(Response::into_inner)
            };
            let response = self.peers.call(store, timeout, call).await.map_err(|status| status.message().to_owned())?;
            is_pending = response.is_pending;
            if let Some(chunked) = hash_from_wire(response) {
                return Ok(chunked);
            }
        }
        Err(format!("timed out waiting for the hash of {range} on {store}"))
    }

    /// Reports the result of a consistency check to `store`. If `inconsistent` names a replica and a reason, the store
    /// quarantines that replica. Otherwise it records whether the range has `diverged`, meaning that no majority of its
    /// replicas agrees.
    ///
    /// # Errors
    /// Fails if the node is unreachable, or cannot make the result durable.
    async fn report_check(
        &self,
        store: StoreId,
        range: RangeId,
        inconsistent: Option<(ReplicaId, String)>,
        diverged: bool,
    ) -> Result<(), String> {
        if let Some(local) = self.local(store) {
            return local.report_check(range, inconsistent, diverged).await;
        }
        let (replica, message) = inconsistent.unwrap_or_default();
        let request = wire::ReportCheckRequest { range_id: range.0, replica_id: replica.0, message, diverged };
        let call =
            |mut client: wire::peer_client::PeerClient<_>| async move { client.report_check(request).await.map(drop) };
        self.peers.call(store, REQUEST_TIMEOUT, call).await.map_err(|status| status.message().to_owned())
    }

    /// Fetches the number of replicas and of leaders on another node.
    ///
    /// # Errors
    /// Fails if the node does not respond within `timeout`.
    pub async fn counts(&self, store: StoreId, timeout: Duration) -> Result<(u64, u64), String> {
        let call =
            |mut client: wire::peer_client::PeerClient<_>| async move { client.counts(wire::CountsRequest {}).await };
        let counts =
            self.peers.call(store, timeout, call).await.map_err(|status| status.message().to_owned())?.into_inner();
        Ok((counts.replicas, counts.leaders))
    }

    /// Fetches the status of all replicas on another node.
    ///
    /// # Errors
    /// Fails if the node does not respond by `deadline`.
    pub async fn replicas(&self, store: StoreId, deadline: Duration) -> Result<Vec<wire::Replica>, String> {
        let remaining = deadline.saturating_sub(self.router.clock().mono());
        let call = |mut client: wire::peer_client::PeerClient<_>| async move {
            let mut pages = client.replicas(wire::ReplicasRequest {}).await?.into_inner();
            let mut replicas = Vec::new();
            while let Some(page) = pages.message().await? {
                replicas.extend(page.replicas);
            }
            Ok(replicas)
        };
        self.peers.call(store, remaining, call).await.map_err(|status| status.message().to_owned())
    }
}

impl Registrar {
    /// Registers this node's addresses, then keeps the peer directory in sync with the registry.
    async fn follow_registry(self: Arc<Self>) {
        let mut unknown = self.cluster.peers.unknown_callers();
        loop {
            match self.refresh().await {
                Ok(()) => self.cluster.registry_current.store(true, Ordering::Relaxed),
                Err(error) => tracing::info!(%error, "cannot reach the node registry; retrying"),
            }
            if !self.cluster.registry_current.load(Ordering::Relaxed) {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            tokio::select! {
                () = tokio::time::sleep(REFRESH_INTERVAL) => {}
                Ok(()) = unknown.changed() => {
                    let (caller, address) = unknown.borrow_and_update().clone();
                    self.cluster.peers.handshake_with(caller, &address).await;
                }
            }
            tokio::time::sleep(REFRESH_PAUSE_MIN).await;
        }
    }

    async fn refresh(&self) -> Result<(), SystemError> {
        let deadline = self.cluster.router.clock().mono() + REQUEST_TIMEOUT;
        let registry = if self.cluster.registry_current.load(Ordering::Relaxed) {
            Registry::read(&self.cluster.router, deadline).await?
        } else {
            let register = |registry: &mut Registry| self.register_local(registry);
            let (registry, store) = Registry::update(&self.cluster.router, deadline, register).await?;
            if store != self.local.store {
                tracing::error!(
                    registered = %store, local = %self.local.store,
                    "the node registry has a different ID for this store"
                );
            }
            registry
        };
        self.cluster.peers.directory.learn(registry.members);
        self.cluster.versions.adopt(registry.versions).await
    }

    /// Registers this node. If the registry is empty, this node has created the cluster, and decides its version.
    fn register_local(&self, registry: &mut Registry) -> StoreId {
        if registry.members.is_empty() {
            registry.versions = VersionState::at(self.cluster.peers.minimum_version());
        }
        self.restore(registry);
        registry.register(self.local.uuid, &self.local.contact)
    }

    /// Adds what this node knows and the registry has lost in a recovery, before any store ID is assigned.
    fn restore(&self, registry: &mut Registry) {
        let peers = &self.cluster.peers;
        registry.restore(peers.directory.all_members(), &peers.directory.removed(), peers.minimum_version());
    }
}

#[tonic::async_trait]
impl ClusterHandler for Registrar {
    async fn catch_up(&self, request: wire::CatchUpRequest) -> Result<wire::CatchUpResponse, Status> {
        self.cluster.catch_up.respond(request).await.map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn refresh_memberships(&self) -> Result<(), Status> {
        let deadline = self.cluster.router.clock().mono() + REQUEST_TIMEOUT;
        self.cluster.lifecycle.refresh(deadline).await.map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn join(&self, request: wire::JoinRequest) -> Result<wire::JoinResponse, Status> {
        let uuid = StoreUuid::try_from(&request.store_uuid[..]).map_err(|error| malformed(&error))?;
        let contact = request.contact.ok_or_else(|| Status::invalid_argument("join request has no contact"))?;
        let contact = Contact::try_from(contact).map_err(|error| malformed(&error))?;
        check_offset(request.max_offset_ns, self.cluster.peers.max_offset())?;
        self.cluster.peers.directory.check_not_removed(uuid).map_err(|removed| rejection(&removed.into()))?;
        // A node never asks to join once it has created its store, so this request comes from a copy of the directory.
        // Accepting it would replace the member with an empty store that has forgotten its Raft votes.
        if uuid == self.local.uuid || self.cluster.peers.directory.has_started(uuid) {
            return Err(Status::failed_precondition(format!(
                "store directory {uuid} already belongs to a member: the joining node's directory is a copy, or was \
                 restored from an older image or snapshot; start the node with an empty directory"
            )));
        }
        let deadline = self.cluster.router.clock().mono() + REQUEST_TIMEOUT;
        // If the registry is empty, this node bootstrapped the cluster and has not registered yet. Register it first,
        // so that the joining node does not get its store ID.
        let mut is_new = false;
        let register = |registry: &mut Registry| {
            is_new |= registry.members.iter().all(|member| member.uuid != uuid);
            if registry.members.is_empty() {
                self.register_local(registry);
            }
            self.restore(registry);
            registry.join(uuid, &contact)
        };
        let (registry, store) = Registry::update(&self.cluster.router, deadline, register)
            .await
            .map_err(|error| Status::unavailable(format!("cannot update the node registry: {error}")))?;
        let store = store.map_err(Status::failed_precondition)?;
        tracing::info!(%store, %uuid, address = contact.peer_address, "node joined the cluster");
        // A node repeats its request if the response was lost.
        if is_new {
            let message = format!("node {} joined the cluster from {}", store.0, contact.peer_address);
            self.cluster.system.events.record(Event::new("node.joined", message).with_store(store));
        }
        self.cluster.peers.directory.learn(registry.members.clone());
        Ok(wire::JoinResponse {
            cluster_id: self.cluster.id.0.to_vec().into(),
            store_id: store.0,
            members: registry.members.iter().map(Into::into).collect(),
            removed: self.cluster.peers.directory.removed().iter().map(|store| store.0).collect(),
            minimum_version: registry.versions.minimum.0,
        })
    }

    async fn version(&self) -> Result<wire::VersionResponse, Status> {
        let report = self.cluster.versions.report().await;
        let VersionReport { supported, saved } = report.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(wire::VersionResponse { version_min: supported.min.0, version_max: supported.max.0, saved: saved.0 })
    }
}
