//! The implementation of [`NodeContext`], through which the gRPC services reach the rest of the node. It exists before
//! the store does, so that the services can report the node's state during startup and shutdown. A gateway uses
//! the same implementation, and never gets a store.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use flotilla_coordination::Coordinator;
use flotilla_etcd::Etcd;
use flotilla_kv::{KvError, Router};
use flotilla_placement::Membership;
use flotilla_range::raftstore::RangeStatus;
use flotilla_sql_lite::{ActivityQuery, ClusterActivity, Engine};
use flotilla_system::placement::PlacementHandle;
use flotilla_system::settings::Assignment;
use flotilla_system::versions::Versions;
use flotilla_types::{
    CheckId, ClusterId, LogIndex, NodeId, PeerStatus, RangeId, ReplicaHash, StoreId, Term, Timestamp,
};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tonic::Status;
use tonic::transport::Channel;

use crate::auth::Throttle;
use crate::backup::NodeBackups;
use crate::clock::NodeClock;
use crate::cluster::{Cluster, InitHandler, InitRejected, Recovery};
use crate::listener::CertificateStatus;
use crate::pg::remote::own_activity;
use crate::rpc::{ConfigSummary, InitError, NodeContext, NodeView, ReplicaView};
use crate::store::StoreHandle;
use crate::system::{CatalogCache, NodeLifecycle, System};

const NOT_INITIALIZED: &str = "node is not initialized";

/// The state of a node or gateway that is shared with its services. `components` is empty until a node's store is open,
/// or a gateway has found its cluster.
pub(super) struct NodeState {
    clock: Arc<NodeClock>,
    role: Role,
    /// Set as soon as the node belongs to a cluster, before its store is open.
    identity: OnceLock<(ClusterId, NodeId)>,
    components: ArcSwapOption<Components>,
    stopping: AtomicBool,
    /// Whether the threads of the SQL sessions have stopped running new tasks.
    pub(super) sql_is_stalled: AtomicBool,
    /// The last result of [`Engine::is_cut_off`].
    pub(super) is_cut_off: AtomicBool,
    catalog: Arc<CatalogCache>,
    login_throttle: Arc<Mutex<Throttle>>,
    certificate: CertificateStatus,
    config: ConfigSummary,
}

/// What kind of process this is.
pub(super) enum Role {
    /// A node, with its `--support-duration`.
    Node(Arc<InitHandler>, Duration),
    /// A gateway, with its advertised address.
    Gateway(String),
}

struct Components {
    store: Option<StoreHandle>,
    router: Router,
    cluster: Arc<Cluster>,
    sql: Engine,
    etcd: Etcd,
    backups: Option<NodeBackups>,
}

impl NodeState {
    pub(super) fn new(
        clock: Arc<NodeClock>,
        role: Role,
        certificate: CertificateStatus,
        config: ConfigSummary,
    ) -> Arc<Self> {
        let components = ArcSwapOption::empty();
        let (identity, stopping) = (OnceLock::new(), AtomicBool::new(false));
        let (catalog, login_throttle) = (CatalogCache::new(), Arc::default());
        Arc::new(Self {
            clock,
            role,
            identity,
            components,
            stopping,
            sql_is_stalled: AtomicBool::new(false),
            is_cut_off: AtomicBool::new(false),
            catalog,
            login_throttle,
            certificate,
            config,
        })
    }

    /// Records that the node belongs to a cluster, and rejects `init` from now on. Called before the store is opened.
    pub(super) fn set_identity(&self, cluster: ClusterId, node: NodeId) {
        // The identity never changes, so a repeated call has no effect.
        let _ = self.identity.set((cluster, node));
        if let Role::Node(init_handler, _) = &self.role {
            init_handler.close(cluster);
        }
    }

    /// Makes the open store, the router, the cluster, the SQL engine, etcd and backups available to the services.
    pub(super) fn set_components(
        &self,
        store: Option<&StoreHandle>,
        router: &Router,
        cluster: &Arc<Cluster>,
        sql: Engine,
        etcd: Etcd,
        backups: Option<NodeBackups>,
    ) {
        let components = Components {
            store: store.cloned(),
            router: router.clone(),
            cluster: Arc::clone(cluster),
            sql,
            etcd,
            backups,
        };
        self.components.store(Some(Arc::new(components)));
    }

    pub(super) fn set_stopping(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    pub(super) fn store(&self) -> Option<StoreHandle> {
        self.components.load().as_ref().and_then(|components| components.store.clone())
    }

    /// Returns what this process needs from the other nodes before it can serve clients, if anything.
    fn waiting_for_cluster(&self, components: &Components) -> Option<String> {
        // The router notices the end of a partition before the next check does.
        if self.is_cut_off.load(Ordering::Relaxed) && components.router.is_cut_off() {
            return Some("cut off from the majority of the nodes".to_owned());
        }
        if !self.catalog.current().is_loaded() {
            return Some("waiting to read the users and roles".to_owned());
        }
        (!components.cluster.versions().is_known()).then(|| "waiting to read the cluster version".to_owned())
    }

    /// Returns the reason why clients should not use this gateway, or `None` if they should.
    fn gateway_not_serving(&self) -> Option<String> {
        if self.is_stopping() {
            return Some("gateway is shutting down".to_owned());
        }
        let Some(components) = self.components.load_full() else {
            let advice = "start the nodes in --join, and run `flotilla init` on one of them if the cluster is new";
            return Some(format!("gateway has not found a cluster: {advice}"));
        };
        match self.clock.verify() {
            Ok(()) => components.cluster.cannot_route().or_else(|| self.waiting_for_cluster(&components)),
            Err(unverified) => Some(format!("gateway is not serving: {unverified}")),
        }
    }

    fn not_initialized<T: Send + 'static>() -> BoxFuture<'static, Result<T, String>> {
        Box::pin(async { Err(NOT_INITIALIZED.to_owned()) })
    }
}

fn unavailable(message: String) -> KvError {
    KvError::Unavailable { range: None, message }
}

impl NodeContext for NodeState {
    fn identity(&self) -> Option<(ClusterId, NodeId)> {
        self.identity.get().copied()
    }

    fn gateway_address(&self) -> Option<&str> {
        match &self.role {
            Role::Node(..) => None,
            Role::Gateway(address) => Some(address),
        }
    }

    /// Also returns `None` while the clock is not trusted: a transaction with a timestamp in the past would miss
    /// acknowledged writes.
    fn router(&self) -> Option<Router> {
        if !self.clock.is_trusted() {
            return None;
        }
        self.components.load().as_ref().map(|components| components.router.clone())
    }

    fn support_duration(&self) -> Option<Duration> {
        match self.role {
            Role::Node(_, duration) => Some(duration),
            Role::Gateway(_) => None,
        }
    }

    fn system(&self) -> Option<System> {
        self.components.load().as_ref().map(|components| components.cluster.system().clone())
    }

    fn coordinator(&self) -> Option<Coordinator> {
        self.components.load().as_ref().map(|components| components.cluster.system().coordinator.clone())
    }

    fn sql_engine(&self) -> Option<Engine> {
        self.components.load().as_ref().map(|components| components.sql.clone())
    }

    fn own_activity(&self, query: ActivityQuery) -> BoxFuture<'static, ClusterActivity> {
        let components = self.components.load_full();
        Box::pin(async move {
            let Some(components) = components else { return ClusterActivity::default() };
            own_activity(&components.sql, &components.cluster.peers, query).await
        })
    }

    fn etcd(&self) -> Option<Etcd> {
        self.components.load().as_ref().map(|components| components.etcd.clone())
    }

    fn backups(&self) -> Option<NodeBackups> {
        self.components.load().as_ref()?.backups.clone()
    }

    fn catalog(&self) -> &Arc<CatalogCache> {
        &self.catalog
    }

    fn login_throttle(&self) -> &Arc<Mutex<Throttle>> {
        &self.login_throttle
    }

    fn recovery(&self) -> Option<Arc<Recovery>> {
        self.components.load().as_ref()?.cluster.recovery().cloned()
    }

    fn versions(&self) -> Option<Arc<Versions>> {
        self.components.load().as_ref().map(|components| Arc::clone(components.cluster.versions()))
    }

    fn lifecycle(&self) -> Option<Arc<NodeLifecycle>> {
        self.components.load().as_ref().map(|components| Arc::clone(components.cluster.lifecycle()))
    }

    fn not_serving(&self) -> Option<String> {
        if let Some(problem) = self.certificate.problem() {
            return Some(problem.to_owned());
        }
        if self.sql_is_stalled.load(Ordering::Relaxed) {
            return Some("the SQL threads do not respond".to_owned());
        }
        if matches!(self.role, Role::Gateway(_)) {
            return self.gateway_not_serving();
        }
        if self.is_stopping() {
            return Some("node is shutting down".to_owned());
        }
        if self.identity.get().is_none() {
            let advice = "for a new cluster, run `flotilla init` once; to join an existing one, check that --join has \
                          peer addresses, and see this node's log";
            return Some(format!("{NOT_INITIALIZED}: {advice}"));
        }
        let Some(components) = self.components.load_full() else {
            return Some("store is still opening; retry shortly".to_owned());
        };
        if !self.clock.is_trusted() {
            return Some("clock cannot be trusted until it agrees with a majority of the nodes".to_owned());
        }
        if self.clock.now().is_err() {
            return Some(self.clock.unready_reason().to_owned());
        }
        let store = components.store.as_ref()?;
        let health = store.support().health();
        if let Some(problem) = health.problem.filter(|_| health.is_out_of_service) {
            return Some(format!("node is unhealthy: {problem}"));
        }
        match components.cluster.lifecycle().membership(store.store()) {
            Membership::Active => components.cluster.catching_up().or_else(|| self.waiting_for_cluster(&components)),
            Membership::Draining => Some("node is draining".to_owned()),
            Membership::Decommissioning { .. } => Some("node is being decommissioned".to_owned()),
            Membership::Removed => Some("node was removed from the cluster".to_owned()),
        }
    }

    fn cut_off(&self) -> Option<String> {
        match self.role {
            Role::Node(..) => self.clock.is_stalled().then(|| self.clock.unready_reason().to_owned()),
            Role::Gateway(_) => self.components.load().as_ref()?.cluster.cut_off(),
        }
    }

    fn counts(&self) -> BoxFuture<'static, (u64, u64)> {
        let store = self.store();
        Box::pin(async move {
            match store {
                Some(store) => store.counts().await,
                None => (0, 0),
            }
        })
    }

    fn timestamp(&self) -> Option<Timestamp> {
        // Clients base their request ids on this.
        self.clock.verify().ok().and_then(|()| self.clock.now().ok())
    }

    fn init(&self, settings: Vec<Assignment>, timeout: Duration) -> BoxFuture<'static, Result<ClusterId, InitError>> {
        let Role::Node(init_handler, _) = &self.role else {
            let error = match self.identity.get() {
                Some((cluster, _)) => InitError::Already(format!("this gateway already serves cluster {cluster}")),
                None => InitError::Gateway("a gateway cannot create a cluster; run `flotilla init` on a node".into()),
            };
            return Box::pin(async { Err(error) });
        };
        let init_handler = Arc::clone(init_handler);
        Box::pin(async move {
            init_handler.init(settings, timeout).await.map_err(|error| match error {
                InitRejected::Member(_) | InitRejected::Joining => InitError::Already(error.to_string()),
                InitRejected::Failed(_) => InitError::Failed(error.to_string()),
            })
        })
    }

    fn members(&self) -> Vec<NodeView> {
        let Some(components) = self.components.load_full() else { return Vec::new() };
        let views = components.cluster.nodes().into_iter().map(|(member, live)| NodeView {
            node: member.store.into(),
            address: member.contact.client_address,
            locality: member.contact.locality,
            live,
            membership: components.cluster.lifecycle().membership(member.store),
            version: Some(member.contact.version),
            counts: None,
        });
        views.collect()
    }

    fn nodes(&self, deadline: Duration) -> BoxFuture<'static, Result<Vec<NodeView>, KvError>> {
        let (timeout, components) = (deadline.saturating_sub(self.clock.mono()), self.components.load_full());
        let members = self.members();
        Box::pin(async move {
            let components = &components.ok_or_else(|| unavailable(NOT_INITIALIZED.to_owned()))?;
            let views = members.into_iter().map(|view| async move {
                let counts = if view.live { counts(components, view.node.into(), timeout).await } else { None };
                NodeView { counts, ..view }
            });
            Ok(futures::future::join_all(views).await)
        })
    }

    fn client_address(&self, node: NodeId) -> Option<String> {
        self.components.load().as_ref()?.cluster.client_address(node.into())
    }

    fn placement(&self) -> Option<PlacementHandle> {
        self.components.load().as_ref().map(|components| components.cluster.placement().clone())
    }

    fn connect(&self, node: NodeId) -> BoxFuture<'static, Result<Channel, Status>> {
        let components = self.components.load_full();
        Box::pin(async move {
            components.ok_or_else(|| Status::unavailable(NOT_INITIALIZED))?.cluster.connect(node.into()).await
        })
    }

    fn config(&self) -> &ConfigSummary {
        &self.config
    }

    fn peer_statuses(&self) -> Vec<PeerStatus> {
        self.components.load().as_ref().map(|components| components.cluster.peer_statuses()).unwrap_or_default()
    }

    fn replica_statuses(&self) -> BoxFuture<'static, Vec<RangeStatus>> {
        let Some(store) = self.store() else { return Box::pin(async { Vec::new() }) };
        Box::pin(async move { store.inspect().await })
    }

    fn next_range_id(&self, deadline: Duration) -> BoxFuture<'static, Result<RangeId, KvError>> {
        let components = self.components.load_full();
        Box::pin(async move {
            let components = components.ok_or_else(|| unavailable(NOT_INITIALIZED.to_owned()))?;
            components.cluster.next_range_id(deadline).await
        })
    }

    fn replicas(&self, node: NodeId, deadline: Duration) -> BoxFuture<'static, Result<Vec<ReplicaView>, String>> {
        let Some(components) = self.components.load_full() else { return Self::not_initialized() };
        Box::pin(async move { replicas(&components, node.into(), deadline).await })
    }

    fn hash(
        &self,
        store: StoreId,
        range: RangeId,
        check: CheckId,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<ReplicaHash, String>> {
        let Some(components) = self.components.load_full() else { return Self::not_initialized() };
        Box::pin(async move {
            components.cluster.replica_hash(store, range, check, deadline, deadline).await.map(|chunked| chunked.hash)
        })
    }
}

/// Returns the number of replicas and of leaders on `store`, or `None` if it does not respond within `timeout`.
async fn counts(components: &Components, store: StoreId, timeout: Duration) -> Option<(u64, u64)> {
    if let Some(local) = components.cluster.local(store) {
        return tokio::time::timeout(timeout, local.counts()).await.ok();
    }
    components.cluster.counts(store, timeout).await.ok()
}

async fn replicas(components: &Components, store: StoreId, deadline: Duration) -> Result<Vec<ReplicaView>, String> {
    if let Some(local) = components.cluster.local(store) {
        let local = local.inspect().await.into_iter();
        return Ok(local
            .map(|status| ReplicaView {
                range: status.descriptor.range,
                leads: status.leads,
                applied: status.applied,
                term: status.term,
                bytes: status.size_bytes,
                read_lease_holders: status.read_lease_holders,
            })
            .collect());
    }
    let remote = components.cluster.replicas(store, deadline).await?.into_iter();
    Ok(remote
        .map(|replica| ReplicaView {
            range: RangeId(replica.range_id),
            leads: replica.leads,
            applied: LogIndex(replica.applied_index),
            term: Term(replica.term),
            bytes: replica.bytes,
            read_lease_holders: replica.read_lease_holders.into_iter().map(StoreId).collect(),
        })
        .collect())
}
