//! Communication between nodes, over long-lived connections to a dedicated port (docs/design/cluster.md).
//!
//! ```text
//!  raftstore, liveness ──► Network ──► Outbox ══ raft | bulk | heartbeats ═══════► listener ──► StoreHandle
//!  router ──► Transport ──► forward ─────┘                                                           │
//!             response ◄── pending requests ◄════ responses on the same connection ◄─────────────────┘
//! ```
//!
//! A node opens three connections to each peer, one for each connection class, so that heartbeats never queue behind
//! Raft entries, nor Raft entries behind bulk transfers. Heartbeats also have a thread of their own. Snapshots and
//! other RPCs use separate connections. The module guarantees that:
//!
//! - Every frame carries the sender's HLC timestamp, and the receiver forwards its clock before it processes the frame.
//! - Sending never blocks. A message that does not fit in its queue is dropped and reported.
//! - A forwarded request that was never sent (`SendError::NotSent`) is distinguished from one whose outcome is
//!   ambiguous (`SendError::Lost`).
//! - Connections fail independently and are re-established with backoff.
//! - A store that was removed from the cluster is no longer dialled, and its connections and RPCs are rejected.
//! - The traffic between two idle nodes depends only on store liveness, and not on the number of ranges.

mod activity;
mod class;
mod connection;
pub(crate) mod convert;
pub mod directory;
mod failures;
mod gateway;
mod handshake;
mod heartbeat_thread;
mod link;
mod listener;
mod metrics;
mod outbox;
mod raft;
mod reachability;
mod relay;
mod reverse;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod samples;
mod service;
mod signals;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::pin;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dashmap::DashMap;
use flotilla_kv::{AttemptProgress, Clock as _, SendError, Tracer as _, error_class};
use flotilla_proto::internal as wire;
use flotilla_proto::v1;
use flotilla_range::liveness::LivenessMessage;
use flotilla_range::message::{PeerMessage, SnapshotHeader};
use flotilla_system::registry::Registry;
use flotilla_types::budget::MemoryTotal;
use flotilla_types::{
    ClusterId, ClusterVersion, Contact, GatewayId, Generation, Locality, PeerStatus, RangeDescriptor, RangeError,
    RangeId, RangeReply, RangeRequest, StoreId, Timestamp, VersionRange, rounded,
};
use futures::future::{BoxFuture, join_all, ready, select};
use futures::{FutureExt as _, TryFutureExt as _, stream};
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

use self::activity::Reports;
use self::class::ConnectionClass;
use self::directory::Directory;
use self::failures::Failures;
use self::handshake::{LocalNode, RejectionLog};
use self::link::{HeartbeatItem, Link};
pub use self::listener::serve;
use self::metrics::{LocalityMetrics, PeerMetrics};
#[cfg(any(test, feature = "fuzzing"))]
pub use self::raft::fuzz;
use self::raft::link::{FramedLink, RAFT_BYTES_DEFAULT, RaftItem};
use self::signals::Signals;
use crate::clock::NodeClock;
use crate::listener::Dialer;
use crate::ports::{Network, SnapshotSink};
use crate::scan_threads::ScanThreads;
use crate::store::{RangeMemory, ServiceTime, StoreHandle};
use crate::traces::Traces;

pub(crate) use self::connection::connect;
pub(crate) use self::handshake::{Fence, check_offset, malformed, rejection};
pub(crate) use self::reachability::Absence;
pub(crate) use self::signals::SqlInstance;

/// Timeout for a unary RPC to a peer.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for finding a newer meta1 descriptor when one is already known. It is short, because a peer or the local
/// store may hang.
const ROOT_REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// A batch of Raft messages for more peers than this is always queued, so that the store's threads make few system
/// calls. It covers the followers of one range with five replicas.
const DIRECT_PEERS_MAX: usize = 4;

/// Handles the requests of other nodes that concern the cluster rather than this node's store.
#[tonic::async_trait]
pub trait ClusterHandler: Send + Sync + 'static {
    /// Adds the requesting node to the cluster.
    async fn join(&self, request: wire::JoinRequest) -> Result<wire::JoinResponse, Status>;
    /// Returns how far the voters of a store have caught up, if this node runs the placement driver.
    async fn catch_up(&self, request: wire::CatchUpRequest) -> Result<wire::CatchUpResponse, Status>;
    /// Reads the memberships of all nodes, and acts on them.
    async fn refresh_memberships(&self) -> Result<(), Status>;
    /// Adopts the cluster version in the registry, and reports this node's versions.
    async fn version(&self) -> Result<wire::VersionResponse, Status>;
}

/// The node's peer layer. It maintains the connections to all other nodes, accepts theirs, and owns the tasks that
/// serve them.
pub struct Peers {
    /// The known members of the cluster.
    pub directory: Arc<Directory>,
    /// Opens the connections to other nodes.
    pub dialer: Dialer,
    /// The cluster that this node belongs to or is about to initialise.
    cluster: Mutex<Option<ClusterId>>,
    /// The oldest cluster version that a peer may run. Only increases.
    minimum_version: AtomicU32,
    clock: Arc<NodeClock>,
    links: DashMap<StoreId, Arc<Link>, FxBuildHasher>,
    metrics: DashMap<StoreId, Arc<PeerMetrics>, FxBuildHasher>,
    local_node: OnceLock<LocalNode>,
    store: OnceLock<StoreHandle>,
    cluster_handler: OnceLock<Arc<dyn ClusterHandler>>,
    on_fenced: Box<dyn Fn(&str) + Send + Sync>,
    /// Store id and advertised address of the latest caller that was not in the directory.
    unknown_caller: watch::Sender<(StoreId, String)>,
    rejections: RejectionLog,
    signals: Signals,
    reports: Reports,
    failures: Failures,
    /// On a gateway, when it last sent a request that takes locks, in nanoseconds of the monotonic clock.
    last_request_ns: AtomicU64,
    /// The latest lookup of the meta1 descriptor. The token is cancelled when all of its RPCs have finished.
    root_lookup: Mutex<Option<CancellationToken>>,
    runtime: Handle,
    heartbeat_runtime: OnceLock<Handle>,
    tasks: TaskTracker,
    /// Cancelled when a task of [`Peers::spawn`] panics.
    panicked: CancellationToken,
    /// Cancelled by [`Peers::announce_shutdown`].
    shutting_down: CancellationToken,
    stop: CancellationToken,
    /// Maximum size of a gRPC message or Raft frame.
    message_bytes_max: usize,
    /// Size limit of each queue of Raft messages, requests or responses to a peer.
    queue_bytes_max: AtomicUsize,
    /// Total size of the responses that are queued for all peers and gateways.
    queued_response_bytes: Arc<AtomicUsize>,
    range_memory: OnceLock<RangeMemory>,
    scan_threads: OnceLock<ScanThreads>,
    service_time: OnceLock<ServiceTime>,
    traces: OnceLock<Traces>,
}

impl Peers {
    /// Creates the peer layer with no connections. Must be called within a tokio runtime.
    ///
    /// `on_fenced` is called if a peer reports that this store's directory is a copy or was rolled back. The process
    /// must then exit. If a peer reports that this store was removed, that is recorded in `directory` instead.
    #[must_use]
    pub fn new(
        directory: Arc<Directory>,
        clock: Arc<NodeClock>,
        dialer: Dialer,
        message_bytes_max: usize,
        on_fenced: impl Fn(&str) + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            directory,
            dialer,
            cluster: Mutex::default(),
            minimum_version: AtomicU32::new(ClusterVersion::INITIAL.0),
            clock,
            links: DashMap::default(),
            metrics: DashMap::default(),
            local_node: OnceLock::new(),
            store: OnceLock::new(),
            cluster_handler: OnceLock::new(),
            on_fenced: Box::new(on_fenced),
            unknown_caller: watch::Sender::default(),
            rejections: RejectionLog::default(),
            signals: Signals::default(),
            reports: Reports::default(),
            failures: Failures::default(),
            last_request_ns: AtomicU64::new(0),
            root_lookup: Mutex::default(),
            runtime: Handle::current(),
            heartbeat_runtime: OnceLock::new(),
            tasks: TaskTracker::new(),
            panicked: CancellationToken::new(),
            shutting_down: CancellationToken::new(),
            stop: CancellationToken::new(),
            message_bytes_max,
            queue_bytes_max: AtomicUsize::new(RAFT_BYTES_DEFAULT),
            queued_response_bytes: Arc::default(),
            range_memory: OnceLock::new(),
            scan_threads: OnceLock::new(),
            service_time: OnceLock::new(),
            traces: OnceLock::new(),
        })
    }

    /// Limits each send queue and response queue to `bytes`. Call it before any connection is made.
    pub fn set_queue_bytes(&self, bytes: usize) {
        self.queue_bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// Sets the budgets to which the results from peers are charged. Call it before any connection is made.
    pub fn set_range_memory(&self, memory: RangeMemory) {
        let _ = self.range_memory.set(memory);
    }

    /// Charges `service_time` for each request that this node's router sends.
    pub(crate) fn set_service_time(&self, service_time: ServiceTime) {
        let _ = self.service_time.set(service_time);
    }

    /// Makes the scans of this node's ranges run their programs. Until then, they return their rows.
    pub(crate) fn set_scan_threads(&self, threads: ScanThreads) {
        let _ = self.scan_threads.set(threads);
    }

    /// Makes this process record the spans of sampled requests. Call it before the router is started.
    pub(crate) fn set_traces(&self, traces: Traces) {
        let _ = self.traces.set(traces);
    }

    /// Returns the tracer, or `None` if this process exports no traces.
    pub(crate) fn traces(&self) -> Option<&Traces> {
        self.traces.get()
    }

    /// Executes a request from `gateway` on this node's `store`.
    fn execute(
        self: &Arc<Self>,
        store: &StoreHandle,
        gateway: StoreId,
        request: RangeRequest,
    ) -> impl Future<Output = Result<RangeReply, SendError>> + Send + use<> {
        if request.origin.trace.is_none() && !request.needs_processing() {
            return store.request_from(gateway, request, None).map_err(SendError::Range).left_future();
        }
        let (peers, store) = (Arc::clone(self), store.clone());
        async move { peers.trace_and_process(&store, gateway, request).await }.boxed().right_future()
    }

    /// Executes a request that is sampled or has a program.
    async fn trace_and_process(
        &self,
        store: &StoreHandle,
        gateway: StoreId,
        request: RangeRequest,
    ) -> Result<RangeReply, SendError> {
        let span = request.origin.trace.and_then(|parent| self.traces()?.resume("range.request", parent));
        if let Some(span) = &span {
            span.set_number("flotilla.range.id", request.range.0);
        }
        let result = match self.scan_threads.get().filter(|_| request.needs_processing()) {
            Some(threads) => threads.process(store, gateway, request, span.clone(), self.range_memory()).await,
            None => store.request_from(gateway, request, span.clone()).await,
        };
        if let Some(span) = span {
            span.finish(result.as_ref().err().map(error_class));
        }
        result.map_err(SendError::Range)
    }

    /// Returns the budgets for range requests and their results, which the node's store shares.
    pub(crate) fn range_memory(&self) -> &RangeMemory {
        self.range_memory.get_or_init(RangeMemory::default)
    }

    /// Returns the parent of the process's memory budgets.
    pub(crate) fn memory(&self) -> &MemoryTotal {
        self.range_memory().total()
    }

    fn queue_bytes_max(&self) -> usize {
        self.queue_bytes_max.load(Ordering::Relaxed)
    }

    /// Sets the cluster id that this node reports to others: the cluster that it belongs to or is about to initialise.
    pub fn set_cluster(&self, cluster: Option<ClusterId>) {
        *self.cluster.lock() = cluster;
    }

    /// Rejects peers whose binaries do not support `version`, from now on and also on established connections.
    pub fn require_version(&self, version: ClusterVersion) {
        self.minimum_version.fetch_max(version.0, Ordering::AcqRel);
    }

    /// Returns the oldest cluster version that a peer may run.
    #[must_use]
    pub fn minimum_version(&self) -> ClusterVersion {
        ClusterVersion(self.minimum_version.load(Ordering::Acquire))
    }

    /// Returns the cluster versions that this process advertises.
    #[must_use]
    pub fn supported_versions(&self) -> VersionRange {
        self.local_node().map_or(VersionRange::BINARY, |local| local.contact.versions)
    }

    fn cluster(&self) -> Option<ClusterId> {
        *self.cluster.lock()
    }

    /// Attaches the node's running store, and starts connecting to peers and accepting their handshakes.
    pub fn attach(self: &Arc<Self>, store: StoreHandle, contact: Contact) {
        let local_node = LocalNode {
            identity: store.identity(),
            boot: store.boot(),
            nonce: rand::random(),
            recovered: store.recovered(),
            contact,
            max_offset: self.clock.max_offset(),
        };
        self.directory.learn(vec![local_node.member()]);
        // A node has one store, so only the first call sets these.
        let _ = self.local_node.set(local_node);
        let _ = self.store.set(store);
        self.spawn(Arc::clone(self).follow_directory());
    }

    /// Installs the handler for join requests.
    pub fn set_cluster_handler(&self, cluster_handler: Arc<dyn ClusterHandler>) {
        let _ = self.cluster_handler.set(cluster_handler);
    }

    /// Notifies the peers that this node is shutting down on purpose, so that they do not warn about its absence.
    pub fn announce_shutdown(&self) {
        self.shutting_down.cancel();
    }

    /// Closes all connections and waits for their tasks to exit.
    pub async fn close(&self) {
        self.stop.cancel();
        self.links.iter().for_each(|link| link.close("this node is stopping"));
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Returns whether the heartbeat connection to `peer` is established.
    #[must_use]
    pub fn is_up(&self, peer: StoreId) -> bool {
        self.links.get(&peer).is_some_and(|link| link.is_up())
    }

    /// Returns the other stores to which a heartbeat connection is established.
    #[must_use]
    pub fn reachable(&self) -> BTreeSet<StoreId> {
        self.links.iter().filter(|link| link.is_up()).map(|link| link.peer).collect()
    }

    /// Returns whether the cluster has other members, and all of them have shut down gracefully. A member that is
    /// merely unreachable does not count, because it may reconnect at any time.
    pub(crate) fn all_have_shut_down(&self) -> bool {
        !self.links.is_empty() && self.links.iter().all(|link| link.reachability.lock().has_shut_down())
    }

    /// Returns the state of the connection to every other member, ordered by store id.
    ///
    /// A peer without a heartbeat connection counts as unreachable since this process began to wait for its
    /// response. The round-trip time is known about two seconds after connecting.
    #[must_use]
    pub fn statuses(&self) -> Vec<PeerStatus> {
        let mono = self.clock.mono();
        let links = self.directory.members().into_iter().filter_map(|member| self.link(member.store));
        links.map(|link| link.reachability.lock().status(link.peer, mono)).collect()
    }

    /// Returns the members to which no heartbeat connection is established, ordered by store id.
    pub(crate) fn absences(&self) -> Vec<Absence> {
        let mono = self.clock.mono();
        let absences = self.links.iter().filter_map(|link| link.reachability.lock().absence(link.peer, mono));
        let mut absences: Vec<_> = absences.collect();
        absences.sort_unstable_by_key(|absence| absence.peer);
        absences
    }

    /// Subscribes to the store ids and addresses of callers that are not in the directory.
    #[must_use]
    pub fn unknown_callers(&self) -> watch::Receiver<(StoreId, String)> {
        self.unknown_caller.subscribe()
    }

    /// Performs a handshake with an unknown caller, to find out whether this node is fenced (must exit).
    ///
    /// A node restored from an image taken before it had peers connects to no other node, so this is its only way to
    /// learn that its directory has since been started again. A node that reaches any peer would learn that from the
    /// peer, so it skips the handshake and does not trust the unknown caller.
    pub async fn handshake_with(&self, caller: StoreId, address: &str) {
        let Some(local_node) = self.local_node().filter(|_| self.reachable().is_empty()) else { return };
        let frame =
            wire::HeartbeatFrame { handshake: Some(local_node.handshake(caller)), ..wire::HeartbeatFrame::default() };
        let handshake = async {
            let mut client = wire::peer_client::PeerClient::new(connect(&self.dialer, address).await?);
            client.heartbeats(stream::iter([frame])).await
        };
        if let Ok(Err(status)) = tokio::time::timeout(RPC_TIMEOUT, handshake).await {
            self.on_rejection(&status);
        }
    }

    /// Opens a new gRPC connection to the peer port of `peer`, for the services other than `Peer` that it offers.
    ///
    /// # Errors
    /// The peer is unreachable.
    pub async fn channel(&self, peer: StoreId) -> Result<tonic::transport::Channel, Status> {
        // These services have no handshake. The heartbeat connection shows that the address still belongs to `peer`.
        if !self.is_up(peer) {
            return Err(Status::unavailable("not connected"));
        }
        connection::channel(self, peer).await
    }

    /// Like [`Self::channel`], but for large messages, behind which a ping may be queued for long.
    pub(crate) async fn bulk_channel(&self, peer: StoreId) -> Result<tonic::transport::Channel, Status> {
        let local_node = self.local_node().filter(|_| self.is_up(peer));
        let local_node = local_node.ok_or_else(|| Status::unavailable("not connected"))?;
        connection::bulk_channel(self, local_node, peer).await
    }

    /// Opens a new gRPC connection to `peer`, for a caller that sends it many RPCs.
    ///
    /// # Errors
    /// The peer is unreachable.
    pub async fn client(
        &self,
        peer: StoreId,
    ) -> Result<wire::peer_client::PeerClient<tonic::transport::Channel>, Status> {
        connection::client(self, peer).await
    }

    /// Runs `rpc` against `peer` on a new gRPC connection.
    ///
    /// # Errors
    /// The peer is unreachable, returns an error, or does not respond within `timeout`.
    pub async fn call<T, F>(
        &self,
        peer: StoreId,
        timeout: Duration,
        rpc: impl FnOnce(wire::peer_client::PeerClient<tonic::transport::Channel>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let response = async { rpc(self.client(peer).await?).await };
        let timed_out = |_| Status::deadline_exceeded(format!("{peer} did not respond within {:?}", rounded(timeout)));
        tokio::time::timeout(timeout, response).await.map_err(timed_out)?
    }

    /// Returns the maximum clock offset with which this node is configured.
    #[must_use]
    pub fn max_offset(&self) -> Duration {
        self.clock.max_offset()
    }

    fn local_node(&self) -> Option<&LocalNode> {
        self.local_node.get()
    }

    pub(crate) fn store(&self) -> Option<StoreHandle> {
        self.store.get().cloned()
    }

    fn cluster_handler(&self) -> Result<Arc<dyn ClusterHandler>, Status> {
        let reason = "this node belongs to no cluster yet; to create one, run 'flotilla init' once on one node";
        self.cluster_handler.get().cloned().ok_or_else(|| Status::failed_precondition(reason))
    }

    fn stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Acts on a peer's rejection of this node, if it is one after which this process must exit.
    fn on_rejection(&self, status: &Status) {
        match Fence::of(status) {
            Some(Fence::WrongDirectory) => (self.on_fenced)(status.message()),
            Some(Fence::Removed) => self.directory.learn_removed(self.local_node().map(|local| local.identity.store)),
            None => {}
        }
    }

    /// Spawns a task that is cancelled when the peer layer closes.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on(task, &self.runtime);
    }

    fn spawn_on(&self, task: impl Future<Output = ()> + Send + 'static, runtime: &Handle) {
        let (stop, panicked) = (self.stop.clone(), self.panicked.clone());
        self.tasks.spawn_on(
            async move {
                tokio::select! {
                    ended = AssertUnwindSafe(task).catch_unwind() => ended.unwrap_or_else(|_| panicked.cancel()),
                    () = stop.cancelled() => {}
                }
            },
            runtime,
        );
    }

    /// Panics when a task of [`Peers::spawn`] has panicked, so that the owner of this future stops the process. A peer
    /// whose link has ended would otherwise stay unreachable permanently.
    pub(crate) async fn propagate_panic(self: Arc<Self>) {
        self.panicked.cancelled().await;
        resume_unwind(Box::new("a task of the peer layer panicked"));
    }

    /// Returns the timestamp for a response, or `None` while the clock cannot issue one.
    fn now(&self) -> Option<v1::Timestamp> {
        self.clock.now().ok().map(Into::into)
    }

    /// Forwards the clock to a frame's timestamp (docs/design/leases.md, 1.2). Returns false if the frame must be
    /// dropped.
    fn forward_clock(&self, peer: StoreId, now: Option<v1::Timestamp>) -> bool {
        let Some(now) = now else { return false };
        match self.clock.forward(now.into()) {
            Ok(()) => true,
            Err(error) => {
                tracing::debug!(%peer, %error, "dropped a frame because of its timestamp");
                self.metrics(peer).clock_ahead.increment(1);
                false
            }
        }
    }

    /// Like [`Self::forward_clock`], for the heartbeat connection, whose frames also show the clock offset.
    fn compare_and_forward_clock(&self, peer: StoreId, now: Option<v1::Timestamp>) -> bool {
        if let Some(now) = now.map(Timestamp::from) {
            let offset = Duration::from_nanos(now.wall).as_secs_f64() - self.clock.readings().wall.as_secs_f64();
            self.metrics(peer).clock_offset.set(offset);
        }
        self.forward_clock(peer, now)
    }

    /// Returns whether `reading` is ahead of this node's clock by more than the maximum offset. If a frame was dropped
    /// and this is false, the cause was this node's own HLC upper bound.
    fn is_ahead(&self, reading: Timestamp) -> bool {
        reading.since(self.clock.physical()) > self.clock.max_offset()
    }

    /// Connects to every member of the directory, including those that are added later.
    async fn follow_directory(self: Arc<Self>) {
        let mut changed = self.directory.watch();
        loop {
            changed.mark_unchanged();
            for member in self.directory.members() {
                // A node may restart with another locality. Its metrics are then registered again with new labels.
                let datacenter = member.contact.locality.datacenter();
                self.metrics.remove_if(&member.store, |_, metrics| metrics.locality.to != datacenter);
                self.link_to(member.store);
            }
            if changed.changed().await.is_err() {
                return;
            }
        }
    }

    /// Keeps connections to `peer` open until it is removed from the cluster.
    fn link_to(self: &Arc<Self>, peer: StoreId) {
        if self.local_node().is_none_or(|local| local.identity.store == peer) || self.links.contains_key(&peer) {
            return;
        }
        let link = Arc::new(Link::new(peer, self.queue_bytes_max(), self.clock.mono()));
        self.links.insert(peer, Arc::clone(&link));
        for framed in [&link.raft, &link.bulk].map(Arc::clone) {
            let class = framed.class;
            let run = move |peers, _| raft::client::run(peers, Arc::clone(&framed));
            let maintained = connection::maintain(Arc::clone(self), Arc::clone(&link), class, run);
            self.spawn_until_removed(peer, maintained, &self.runtime);
        }
        let run = |peers: Arc<Self>, link| async move {
            if peers.is_gateway() {
                gateway::ping(peers, link).await
            } else {
                connection::heartbeats(peers, link).await
            }
        };
        let heartbeats = connection::maintain(Arc::clone(self), Arc::clone(&link), ConnectionClass::Heartbeats, run);
        self.spawn_until_removed(peer, heartbeats, self.heartbeat_runtime());
        let peers = Arc::clone(self);
        self.spawn(async move {
            peers.directory.wait_for_removal(peer).await;
            peers.links.remove(&peer);
            link.close("the node was removed from the cluster");
            tracing::info!(%peer, "peer was removed from the cluster");
        });
    }

    fn spawn_until_removed(&self, peer: StoreId, task: impl Future<Output = ()> + Send + 'static, runtime: &Handle) {
        let directory = Arc::clone(&self.directory);
        let until_removed = async move {
            tokio::select! {
                () = task => {}
                _ = directory.wait_for_removal(peer) => {}
            }
        };
        self.spawn_on(until_removed, runtime);
    }

    fn metrics(&self, peer: StoreId) -> Arc<PeerMetrics> {
        if let Some(known) = self.metrics.get(&peer) {
            return Arc::clone(&known);
        }
        let (Some(local), Some(contact)) = (self.local_node(), self.directory.contact(peer)) else {
            // Not cached, because the labels will differ once both localities are known.
            let unknown = Locality::default();
            return Arc::new(PeerMetrics::new(peer, LocalityMetrics::new(&unknown, &unknown)));
        };
        let locality = LocalityMetrics::new(&local.contact.locality, &contact.locality);
        Arc::clone(&self.metrics.entry(peer).or_insert_with(|| Arc::new(PeerMetrics::new(peer, locality))))
    }

    fn link(&self, peer: StoreId) -> Option<Arc<Link>> {
        self.links.get(&peer).map(|link| Arc::clone(&link))
    }

    /// Sends a request to `peer` and returns its response. With `relay_to`, the peer passes it on to that store.
    fn forward(
        &self,
        peer: StoreId,
        mut request: RangeRequest,
        relay_to: Option<StoreId>,
        progress: AttemptProgress,
    ) -> BoxFuture<'static, Result<RangeReply, SendError>> {
        let link = match self.link_for(peer, &request) {
            Ok(link) => link,
            Err(error) => return Box::pin(ready(Err(error))),
        };
        link.fit_scan(&mut request.command, || self.clock.mono());
        let (pending, response) = link.forward(request, relay_to, progress);
        Box::pin(response.map(move |result| {
            drop(pending);
            result.unwrap_or_else(|| Err(SendError::Lost("this node is stopping".to_owned())))
        }))
    }

    /// Returns the connection on which to send `request`, or the reason for not sending it.
    fn link_for(&self, peer: StoreId, request: &RangeRequest) -> Result<Arc<FramedLink>, SendError> {
        // Admission checks a gateway's clock too, but not for each step of a transaction or scan that is open.
        self.clock.verify().map_err(|unverified| SendError::NotSent(unverified.to_string()))?;
        let link = self.link(peer).ok_or_else(|| SendError::NotSent(format!("{peer} is not a known peer")))?;
        if link.raft.silence.is_silent() {
            return Err(SendError::NotSent(format!("{peer} has lost its store liveness support and does not respond")));
        }
        self.record_gateway_request(request);
        let link = link.for_request(request);
        if !link.has_responded() {
            return Err(SendError::NotSent(format!("{peer}: not connected")));
        }
        Ok(Arc::clone(link))
    }

    /// Counts dropped messages. For the Raft connection, also reports the peer as unreachable, so that leaders probe it
    /// instead of streaming entries to it.
    fn dropped(&self, class: ConnectionClass, peer: StoreId, count: usize) {
        self.metrics(peer).class(class).dropped.increment(count as u64);
        if class == ConnectionClass::Raft
            && self.link(peer).is_none_or(|link| link.report_due(self.clock.mono()))
            && let Some(store) = self.store()
        {
            store.unreachable(peer);
        }
    }

    /// Returns the newest meta1 descriptor that this node knows, from its own replica or from the directory.
    pub async fn local_root(&self) -> Option<RangeDescriptor> {
        let replica = match self.store() {
            // A store with a stalled disk does not respond, hence the timeout.
            Some(store) => {
                tokio::time::timeout(ROOT_REFRESH_TIMEOUT, store.inspect_range(RangeId::META1)).await.ok().flatten()
            }
            None => None,
        };
        let replica = replica.map(|status| status.descriptor);
        if let Some(descriptor) = replica {
            self.directory.learn_root(descriptor);
        }
        self.directory.root()
    }

    /// Returns the meta1 descriptor, and first asks the other members if none is known or the known one is no newer
    /// than generation `stale`. The result may still be stale.
    async fn find_root(self: Arc<Self>, stale: Option<Generation>) -> Result<RangeDescriptor, String> {
        let newer = |root: &RangeDescriptor| stale.is_none_or(|stale| root.generation > stale);
        if let Some(root) = self.local_root().await.filter(newer) {
            return Ok(root);
        }
        let mut changes = self.directory.watch();
        let lookup = Arc::clone(&self).look_up_root();
        let timeout = if self.directory.root().is_some() { ROOT_REFRESH_TIMEOUT } else { RPC_TIMEOUT };
        let found = async {
            while !self.directory.root().is_some_and(|root| newer(&root)) && changes.changed().await.is_ok() {}
        };
        let _ = tokio::time::timeout(timeout, select(pin!(found), pin!(lookup.cancelled()))).await;
        self.directory.root().ok_or_else(|| "no reachable node knows the meta1 descriptor".to_owned())
    }

    /// Requests the meta1 descriptor from all other members, and returns a token that is cancelled when all RPCs have
    /// finished. The lookup continues if its caller stops waiting, so a slow response still updates the directory.
    /// Concurrent callers share one lookup, because it opens a connection to every member.
    fn look_up_root(self: Arc<Self>) -> CancellationToken {
        let done = {
            let mut current = self.root_lookup.lock();
            if let Some(in_flight) = current.as_ref().filter(|done| !done.is_cancelled()) {
                return in_flight.clone();
            }
            current.insert(CancellationToken::new()).clone()
        };
        let done_guard = done.clone().drop_guard();
        let peers = Arc::clone(&self);
        self.spawn(async move {
            let peers = &peers;
            let local_store = peers.local_node().map(|local| local.identity.store);
            let others = peers.directory.members().into_iter().map(|member| member.store);
            let rpcs = others.filter(|store| Some(*store) != local_store).map(|peer| async move {
                let rpc = |mut client: wire::peer_client::PeerClient<_>| async move {
                    client.root(wire::RootRequest {}).await
                };
                let response = peers.call(peer, RPC_TIMEOUT, rpc).await.ok()?.into_inner();
                // A node of another cluster may have taken over a member's address.
                peers.cluster().filter(|cluster| response.cluster_id == cluster.0[..])?;
                peers.directory.learn_root(RangeDescriptor::try_from(response.descriptor?).ok()?);
                Some(())
            });
            join_all(rpcs.collect::<Vec<_>>()).await;
            drop(done_guard);
        });
        done
    }
}

/// Returns the error for a forwarded request when the offset between the two nodes' clocks exceeds the maximum.
fn clock_offset_error(store: StoreId) -> RangeError {
    RangeError::StoreNotServing { store, reason: "the clock offset between the nodes exceeds --max-offset".to_owned() }
}

impl Network for PeerNetwork {
    fn send(&self, batch: Vec<(StoreId, PeerMessage)>) {
        let mut raft = Vec::with_capacity(batch.len());
        for (to, message) in batch {
            let item = match message {
                PeerMessage::Raft(envelope) => RaftItem::Envelope(envelope),
                PeerMessage::Release { range, replica, term } => RaftItem::Release { range, replica, term },
                PeerMessage::Removed { range, next } => RaftItem::Removed { range, next },
                PeerMessage::Closed(message) => RaftItem::Closed(message.encode()),
                PeerMessage::ReadLease(message) => RaftItem::ReadLease(message.encode()),
                PeerMessage::Merge(message) => RaftItem::Merge(message.encode()),
                PeerMessage::RaftHeartbeats(heartbeats) => {
                    self.heartbeat(to, HeartbeatItem::RaftHeartbeats(heartbeats));
                    continue;
                }
                PeerMessage::RaftHeartbeatResponses(replies) => {
                    self.heartbeat(to, HeartbeatItem::RaftHeartbeatResponses(replies));
                    continue;
                }
            };
            raft.push((to, item));
        }
        // The sort is stable, so each peer's messages stay in order.
        raft.sort_by_key(|(to, _)| *to);
        let has_few_peers = raft.chunk_by(|a, b| a.0 == b.0).count() <= DIRECT_PEERS_MAX;
        while let Some(&(to, _)) = raft.last() {
            let first = raft.partition_point(|(other, _)| *other < to);
            let items = raft.drain(first..).map(|(_, item)| item);
            let count = items.len();
            let send =
                |link: Arc<Link>| if has_few_peers { link.raft.send(items) } else { link.raft.queue.push(items).len() };
            let dropped = self.0.link(to).map_or(count, send);
            if dropped > 0 {
                self.0.dropped(ConnectionClass::Raft, to, dropped);
            }
        }
    }

    fn send_liveness(&self, to: StoreId, message: LivenessMessage) {
        let Some(link) = self.0.link(to) else { return self.0.dropped(ConnectionClass::Heartbeats, to, 1) };
        let dropped = link.liveness.push([HeartbeatItem::Liveness(message)]).len();
        if dropped > 0 {
            self.0.dropped(ConnectionClass::Heartbeats, to, dropped);
        }
    }

    fn unacknowledged(&self) -> BTreeMap<StoreId, Duration> {
        self.0.links.iter().filter_map(|link| Some((link.peer, link.raft.unacknowledged_since()?))).collect()
    }

    fn reachable(&self) -> BTreeSet<StoreId> {
        self.0.reachable()
    }

    fn support_withdrawn(&self, peer: StoreId) {
        self.0.on_support_withdrawn(peer);
    }

    fn failed_gateways(&self) -> BTreeMap<u32, Timestamp> {
        self.0.failures.failed_gateways(self.0.clock.peek(), self.0.clock.mono())
    }

    fn open_snapshot(&self, to: StoreId, header: SnapshotHeader) -> Box<dyn SnapshotSink> {
        Box::new(snapshot::SnapshotSender::open(&self.0, to, header))
    }
}

/// Adapts [`Peers`] to the store's [`Network`] trait and the router's `Transport` trait.
#[derive(Clone)]
pub struct PeerNetwork(pub Arc<Peers>);

impl PeerNetwork {
    fn heartbeat(&self, to: StoreId, item: HeartbeatItem) {
        let dropped = self.0.link(to).map_or(1, |link| link.heartbeats.push([item]).len());
        if dropped > 0 {
            self.0.dropped(ConnectionClass::Heartbeats, to, dropped);
        }
    }
}

impl flotilla_kv::Transport for PeerNetwork {
    fn send(
        &self,
        to: StoreId,
        request: RangeRequest,
        progress: AttemptProgress,
    ) -> BoxFuture<'static, Result<RangeReply, SendError>> {
        if let Some(service_time) = self.0.service_time.get() {
            service_time.record_sent_request();
        }
        match self.0.store.get().filter(|store| store.store() == to) {
            Some(store) => Box::pin(self.0.execute(store, to, request)),
            None => self.0.forward(to, request, None, progress),
        }
    }

    fn relay(
        &self,
        via: StoreId,
        to: StoreId,
        request: RangeRequest,
        progress: AttemptProgress,
    ) -> BoxFuture<'static, Result<RangeReply, SendError>> {
        self.0.forward(via, request, Some(to), progress)
    }

    fn peers(&self) -> Vec<PeerStatus> {
        // A connection notices a partition only after up to seven seconds, but a peer counts as silent after one.
        let (mono, mut statuses) = (self.0.clock.mono(), self.0.statuses());
        for status in statuses.iter_mut().filter(|status| status.unreachable_for.is_none()) {
            status.unreachable_for = self.0.link(status.store).and_then(|link| link.raft.silence.duration(mono));
        }
        statuses
    }

    fn other_stores(&self, registry: Option<&[u8]>) -> Option<Vec<StoreId>> {
        let registry = registry.map(Registry::decode).transpose().ok()?.unwrap_or_default();
        let local = self.0.store().map(|store| store.store());
        let stores = registry.members.iter().map(|member| member.store);
        Some(stores.filter(|store| Some(*store) != local && !self.0.directory.is_removed(*store)).collect())
    }

    fn round_trip(&self, to: StoreId) -> Option<Duration> {
        let link = self.0.link(to)?;
        link.reachability.lock().status(to, self.0.clock.mono()).round_trip
    }

    fn is_silent(&self, to: StoreId) -> bool {
        self.0.link(to).is_some_and(|link| link.raft.silence.is_silent())
    }

    fn is_live(&self, to: StoreId) -> bool {
        self.0.is_live(to)
    }

    fn gateway_id(&self) -> GatewayId {
        self.0.gateway_id()
    }

    fn distance(&self, to: StoreId) -> usize {
        let Some(local_node) = self.0.local_node() else { return usize::MAX };
        if local_node.identity.store == to {
            return 0;
        }
        self.0.directory.diversity(to, &local_node.contact.locality).map_or(usize::MAX, |diversity| 1 + diversity)
    }

    fn is_remote(&self, to: StoreId) -> bool {
        let Some(local_node) = self.0.local_node() else { return false };
        let locality = &local_node.contact.locality;
        // This runs for every read, and most need not lock the directory.
        local_node.identity.store != to && !locality.tiers.is_empty() && self.0.directory.is_remote(to, locality)
    }

    fn root(&self, stale: Option<Generation>) -> BoxFuture<'static, Result<RangeDescriptor, String>> {
        Box::pin(Arc::clone(&self.0).find_root(stale))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn request_is_relayed_only_by_a_peer_that_has_responded() {
        use flotilla_kv::Transport as _;
        use flotilla_types::{Command, Read, ReadAt, keys};

        let clock = Arc::new(NodeClock::new(Duration::ZERO));
        let peers = Peers::new(Directory::in_memory(), clock, Dialer::insecure(), 0, |_| {});
        peers.directory.learn(vec![LocalNode::local(2, 2).member()]);
        let link = Arc::new(Link::new(StoreId(2), 1 << 20, Duration::ZERO));
        link.raft.open();
        peers.links.insert(StoreId(2), link);
        let command = Command::Read { at: ReadAt::Leaseholder, read: Read::Get { key: keys::SYSTEM } };
        let request = RangeRequest { range: RangeId(1), timeout: RPC_TIMEOUT, origin: Default::default(), command };
        let relayed = PeerNetwork(peers).relay(StoreId(2), StoreId(3), request, AttemptProgress::default());
        let result = futures::FutureExt::now_or_never(relayed);
        assert!(matches!(&result, Some(Err(SendError::NotSent(text))) if text.contains("not connected")), "{result:?}");
    }

    #[tokio::test]
    async fn concurrent_root_lookups_are_shared() {
        let dir = tempfile::tempdir().unwrap();
        let clock = Arc::new(NodeClock::new(Duration::ZERO));
        let peers = Peers::new(Directory::open(dir.path()).unwrap(), clock, Dialer::insecure(), 0, |_| {});
        let lookup: Vec<_> = (0..3).map(|_| Arc::clone(&peers).look_up_root()).collect();
        assert_eq!(peers.tasks.len(), 1);
        join_all(lookup.iter().map(CancellationToken::cancelled)).await;
        assert!(!Arc::clone(&peers).look_up_root().is_cancelled(), "a later caller starts a new lookup");
    }
}
