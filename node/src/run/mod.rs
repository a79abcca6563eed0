//! Startup and shutdown of a node. [`Node`] is used by `flotilla start`, by tests, and by programs that embed a node.
//!
//! ```text
//!  bind sockets ─► open the data directory ─┬─ fresh: wait for init, or join a cluster (--join)
//!                                           └─ existing store
//!               ─► start the store ─► attach peers ─► KV router ─► cluster tasks ─► serve data
//! ```
//!
//! All ports accept connections before the store is open. Until then, the gRPC services and `/readyz` report what the
//! node is waiting for, and the peer port reports the node's cluster, if it has one.
//!
//! [`Gateway`] runs the same services without a store.

mod adoptions;
mod context;
mod gateway;
mod member;
pub mod replacement;
mod routing;
mod servers;
pub mod single_node;
#[cfg(test)]
mod tests;
mod watchdog;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flotilla_etcd::KeyspaceName;
use flotilla_range::raft::GroupConfig;
use flotilla_system::settings::Assignment;
use flotilla_types::budget::MemoryTotal;
use flotilla_types::{ClusterId, Contact, NodeId, RangeId};
use futures::future::{BoxFuture, OptionFuture};
use metrics_exporter_prometheus::PrometheusHandle;
use thiserror::Error;
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use self::context::{NodeState, Role};
pub use self::gateway::Gateway;
use self::member::Member;
use self::servers::{Addresses, Listeners, Servers, listen};
pub use self::watchdog::{ProcessMemory, Watchdog};
use crate::backup::NodeBackups;
use crate::clock::{NodeClock, Unverified};
use crate::cluster::{InitHandler, InitRejected, InitRequest, Membership, become_member};
use crate::config::{ConfigError, MemoryBudget, NodeConfig};
use crate::etcd::EtcdPorts;
use crate::listener::{CertificateStatus, FileBudget, Port, Sockets, SocketsError, TooFewFiles, open_file_limit};
use crate::peer::directory::{Directory, DirectoryError, Removed};
use crate::peer::{self, Peers};
use crate::pg::{self, SpillFile, SqlConfig};
use crate::rpc::{self, ServeError};
use crate::sql_threads::SqlThreads;
use crate::store::{DirError, FaultError, Opened, RangeMemory, StartError, StoreDir};
use crate::system::{CatalogCache, System};
use crate::traces::{TraceConfig, TraceError, Traces};

/// Maximum time for transferring leaderships at shutdown. Ranges that were not transferred hold an election.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which shutdown checks whether this node is the last one running.
const LAST_NODE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Bytes allowed for framing on top of the largest Raft message.
const FRAME_OVERHEAD: usize = 1 << 20;

/// The reason why a node or a gateway could not start or had to stop.
#[derive(Debug, Error)]
pub enum NodeError {
    /// The configuration is invalid. Exit code 2.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The limit on open files is too low. Exit code 2.
    #[error(transparent)]
    OpenFiles(#[from] TooFewFiles),
    /// The exporter of traces could not be created. Exit code 2.
    #[error(transparent)]
    Traces(#[from] TraceError),
    /// TLS could not be set up. Exit code 2 if the certificates are the cause, and 1 otherwise.
    #[error(transparent)]
    Sockets(#[from] SocketsError),
    /// The threads for SQL sessions or for jobs could not be started. Exit code 1.
    #[error("cannot start the SQL threads: {0}")]
    SqlThreads(io::Error),
    /// A listen address could not be bound. Exit code 1.
    #[error(
        "cannot listen on {address} for {purpose}: {source}; {}choose another address with --{option}",
        if source.kind() == io::ErrorKind::AddrInUse { "stop the program that uses the port, or " } else { "" }
    )]
    Listen {
        /// The kind of traffic that the listener is for.
        purpose: &'static str,
        /// Name of the option that sets the address, without the leading dashes.
        option: &'static str,
        /// The address that could not be bound.
        address: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The data directory cannot be used. Exit code 3.
    #[error(transparent)]
    Dir(#[from] DirError),
    /// A single node was started on this store, whose cluster has other nodes. Exit code 3.
    #[error(
        "{0} belongs to a cluster with other nodes; start it with `flotilla start` (docs/guides/getting-started.md, \
         \"Grow into a cluster\"), or choose another directory with --store"
    )]
    NotSingle(PathBuf),
    /// The node stopped for a disk fault earlier. The exit code is that of the [`FaultError`].
    #[error(transparent)]
    Fault(#[from] FaultError),
    /// The saved peer directory is corrupt. Exit code 3.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The store failed to start. The exit code is that of the [`StartError`].
    #[error(transparent)]
    Store(#[from] StartError),
    /// A peer reported that another process runs, or ran, on a newer copy of this data directory, or that this binary
    /// is too old for the cluster. Exit code 3.
    #[error("{0}")]
    Fenced(String),
    /// The node was removed from its cluster, by a decommission or a recovery. Exit code 7.
    #[error("{0}")]
    Removed(String),
    /// The node has staged a recovery plan, and applies it when it is started again; or a gateway has noticed a
    /// recovery, and must discard its caches. `flotilla start` and `flotilla gateway` restart by themselves.
    #[error("the node must restart to apply a recovery plan")]
    Restart,
    /// A gateway's clock has disagreed with the nodes for too long. Exit code 6.
    #[error(transparent)]
    Clock(Unverified),
    /// The gRPC services could not be set up. Exit code 1.
    #[error(transparent)]
    Serve(#[from] ServeError),
    /// A background task panicked. Exit code 1.
    #[error("a background task failed; this is a bug, please report it: {0}")]
    Task(String),
    /// A thread could not be spawned, or panicked. Exit code 1.
    #[error("thread failed: {0}")]
    Thread(String),
}

impl NodeError {
    /// Returns whether the store's files are damaged, so that [`replacement::instructions`] apply.
    #[must_use]
    pub const fn is_damage(&self) -> bool {
        match self {
            Self::Dir(error) => error.is_damage(),
            Self::Store(error) => error.is_damage(),
            _ => false,
        }
    }

    /// Returns the process exit code for this error.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Config(_) | Self::OpenFiles(_) | Self::Sockets(SocketsError::Certificates(_)) => 2,
            Self::Traces(_) => 2,
            Self::Dir(_) | Self::Directory(_) | Self::Fenced(_) | Self::NotSingle(_) => 3,
            Self::Fault(error) => error.exit_code(),
            Self::Store(error) => u8::try_from(error.exit_code()).unwrap_or(3),
            Self::Listen { .. } | Self::Sockets(_) | Self::Serve(_) | Self::Task(_) => 1,
            Self::Thread(_) | Self::SqlThreads(_) | Self::Restart => 1,
            Self::Clock(_) => 6,
            Self::Removed(_) => 7,
        }
    }
}

/// The lifecycle stage of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// The node has no open store yet. It is opening one, or waiting to initialize or join a cluster.
    Fresh,
    /// The node is a member of this cluster and its store is open.
    Member(ClusterId),
    /// The node cannot continue, for the given reason.
    Ended(String),
}

/// A running node. Call [`Node::stop`] to shut it down. A dropped node keeps running until its runtime ends.
pub struct Node {
    addresses: Addresses,
    peer_address: SocketAddr,
    context: Arc<NodeState>,
    init_handler: Arc<InitHandler>,
    progress: watch::Receiver<Progress>,
    /// The task that makes the node a member and then owns the store until shutdown.
    lifecycle: JoinHandle<Result<(), NodeError>>,
    stop_lifecycle: CancellationToken,
    servers: Servers,
    peers: Arc<Peers>,
    drain_wait: Duration,
    certificates: CertificateStatus,
}

impl Node {
    /// Starts a node and returns once its ports accept connections. The store opens in the background; see
    /// [`Node::progress`]. To export metrics, install the recorder first and pass its handle.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, an address cannot be bound, the data directory cannot be used, a disk
    /// fault has not been cleared, or the node knows that it was removed from its cluster.
    pub fn start(config: NodeConfig, metrics: Option<PrometheusHandle>) -> BoxFuture<'static, Result<Self, NodeError>> {
        // An `async fn` is compiled again in each crate that awaits it. A boxed future is compiled only here.
        Box::pin(Self::start_unboxed(config, metrics))
    }

    async fn start_unboxed(config: NodeConfig, metrics: Option<PrometheusHandle>) -> Result<Self, NodeError> {
        config.validate()?;
        let files = FileBudget::for_node(open_file_limit())?;
        let (listeners, sockets) = Listeners::bind(&config.gateway, files, config.http_hosts()).await?;
        let peer_listener = listen(&sockets, Port::Peer, &config.peer_listen).await?;
        let (store_path, drain_wait) = (config.store.clone(), config.gateway.drain_wait);
        let (markers, clear_fault) = (config.fault_markers(), config.fault.clear_fault.clone());
        let (opened, directory) = run_blocking("open-store", move || -> Result<_, NodeError> {
            markers.check(clear_fault.as_deref())?;
            let opened = StoreDir::open(&store_path)?;
            Ok((opened, Directory::open(&store_path)?))
        })
        .await??;
        if let Opened::Store(dir) = &opened {
            dir.check_version(config.versions)?;
        }
        if let Opened::Store(dir) = &opened
            && directory.is_removed(dir.identity().store)
        {
            return Err(NodeError::Removed(Removed(dir.identity().store).to_string()));
        }

        let (addresses, peer_address) = (listeners.addresses(), peer_listener.address());
        let contact = contact(&config, addresses, peer_address);
        let advertised = [&contact.client_address, &contact.peer_address];
        sockets.log_warnings(advertised.into_iter().chain(&config.http_advertise).chain(listeners.etcd_advertised()));
        let clock = Arc::new(NodeClock::new(config.gateway.max_offset));
        clock.set_skew_ns(config.gateway.clock_skew_ms.saturating_mul(1_000_000));
        let (progress_tx, progress) = watch::channel(Progress::Fresh);
        let stop_lifecycle = CancellationToken::new();
        let (peers, fenced) = new_peers(&directory, &clock, &sockets, &config.gateway.memory);
        let (init_handler, init_requests) = InitHandler::new();
        if config.single_node {
            single_node::prepare(&config.store, &opened, &directory, &init_handler)?;
        }
        let init_handler = Arc::new(init_handler);
        let context = NodeState::new(
            Arc::clone(&clock),
            Role::Node(Arc::clone(&init_handler), config.liveness.support_duration),
            sockets.certificate_status(),
            config.summary(),
        );
        if let Opened::Store(dir) = &opened {
            // Set the identity before the servers start, so that a member never reports that it has no cluster.
            context.set_identity(dir.identity().cluster, dir.identity().store.into());
            peers.set_cluster(Some(dir.identity().cluster));
        }

        start_traces(config.gateway.traces.clone(), &contact, &context, &peers).await?;
        let job_thread = SqlThreads::start("jobs", 1).map_err(NodeError::SqlThreads)?;
        let spill = SpillFile::start(&config.gateway.spill, Some((config.store.as_path(), config.reserve_bytes)));
        let spill = spill.map_err(NodeError::SqlThreads)?;
        let store = Some((config.store.clone(), config.gateway.memory.block_cache));
        let (connection_wait, drain_timeout) = (config.gateway.drain_connection_wait, config.gateway.sql_drain_timeout);
        let sql_config = SqlConfig { memory: config.gateway.memory, spill, connection_wait, drain_timeout, store };
        let sql_server = pg::Server::new(Arc::clone(&context) as _, Arc::clone(&clock), sql_config);
        let (servers, forwarded) =
            listeners.serve(Arc::clone(&context), &config.gateway, peers.memory(), &sql_server, metrics).await?;
        let peer_listener = peers.start_heartbeat_thread().await.and_then(|runtime| peer_listener.move_to(runtime));
        peer::serve(&peers, peer_listener.map_err(thread_error)?, forwarded, servers.stop.clone());
        let lifecycle = Lifecycle {
            config,
            contact,
            clock,
            directory,
            context: Arc::clone(&context),
            init_handler: Arc::clone(&init_handler),
            peers: Arc::clone(&peers),
            sql_server,
            etcd: servers.etcd.clone(),
            job_thread,
        };
        let lifecycle = tokio::spawn(lifecycle.run(opened, init_requests, progress_tx, fenced, stop_lifecycle.clone()));
        Ok(Self {
            addresses,
            peer_address,
            context,
            init_handler,
            progress,
            lifecycle,
            stop_lifecycle,
            servers,
            peers,
            drain_wait,
            certificates: sockets.certificate_status(),
        })
    }

    /// Returns the bound address for clients.
    #[must_use]
    pub const fn client_address(&self) -> SocketAddr {
        self.addresses.client
    }

    /// Returns the bound address for other nodes.
    #[must_use]
    pub const fn peer_address(&self) -> SocketAddr {
        self.peer_address
    }

    /// Returns the bound address of the HTTP server, or `None` if the server is disabled.
    #[must_use]
    pub const fn http_address(&self) -> Option<SocketAddr> {
        self.addresses.http
    }

    /// Returns the bound address of the SQL server, if it is enabled.
    #[must_use]
    pub const fn sql_address(&self) -> Option<SocketAddr> {
        self.addresses.sql
    }

    /// Returns the keyspace and the bound address of each etcd port.
    #[must_use]
    pub fn etcd_addresses(&self) -> Vec<(KeyspaceName, SocketAddr)> {
        self.servers.etcd.addresses()
    }

    /// Returns whether the node belongs to a cluster. Its store may still be opening.
    #[must_use]
    pub fn is_initialized(&self) -> bool {
        rpc::NodeContext::identity(self.context.as_ref()).is_some()
    }

    /// Returns the reason why the node is not ready, or `None` if it is. `/readyz` reports the same.
    #[must_use]
    pub fn not_ready(&self) -> Option<String> {
        rpc::NodeContext::not_serving(self.context.as_ref())
    }

    /// Makes the periodic checks for expired certificates use a time that is `ahead` of the wall clock. For tests.
    pub fn skew_certificate_clock(&self, ahead: Duration) {
        self.certificates.skew_clock(ahead);
    }

    /// Starts a thread that cancels the largest consumers of memory when the process nears its limit.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn watch_memory(&self, memory: ProcessMemory) -> Result<Watchdog, NodeError> {
        Watchdog::start(memory, Arc::clone(&self.context), self.servers.buffers.clone()).map_err(thread_error)
    }

    /// Returns a receiver that tracks the node's lifecycle stage.
    #[must_use]
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.progress.clone()
    }

    /// Bootstraps a new cluster with this node as its first member.
    ///
    /// # Errors
    /// Fails if the node already belongs to a cluster or is joining one, or if the store cannot be created.
    pub async fn init(&self) -> Result<ClusterId, InitRejected> {
        self.init_with(&[]).await
    }

    /// Bootstraps a new cluster with cluster settings such as `("range.max_size", "64KiB")` in effect from the start.
    ///
    /// # Errors
    /// Fails if a setting is invalid, and for the same reasons as [`Node::init`].
    pub async fn init_with(&self, settings: &[(&str, &str)]) -> Result<ClusterId, InitRejected> {
        let settings: Result<_, _> = settings.iter().map(|(name, value)| Assignment::set(name, value)).collect();
        let settings = settings.map_err(|error| InitRejected::Failed(error.to_string()))?;
        self.init_handler.init(settings, Duration::MAX).await
    }

    /// Returns the node's access to the cluster's settings, events and jobs, or `None` until it is a member.
    #[must_use]
    pub fn system(&self) -> Option<System> {
        rpc::NodeContext::system(self.context.as_ref())
    }

    /// Returns the node's copy of the users, roles and grants.
    #[must_use]
    pub fn catalog(&self) -> &Arc<CatalogCache> {
        rpc::NodeContext::catalog(self.context.as_ref())
    }

    /// Waits until the node stops on its own, because of an error, its removal from the cluster or a recovery. Call
    /// [`Node::stop`] next, which returns the reason.
    pub async fn ended(&mut self) {
        let has_ended = |progress: &Progress| matches!(progress, Progress::Ended(_));
        // An error means that the sender was dropped, so the lifecycle task has ended too.
        let _ = self.progress.wait_for(has_ended).await;
    }

    /// Shuts down gracefully: reports that the node is not ready, keeps serving for the configured `drain_wait`, lets
    /// SQL clients leave, transfers leaderships while the remaining sessions end, finishes the requests in flight, then
    /// flushes and closes the store.
    ///
    /// # Errors
    /// Returns the error that stopped the node, if it had already failed.
    pub async fn stop(mut self) -> Result<(), NodeError> {
        self.context.set_stopping();
        // A node that has no store never had clients, and one that has failed must not continue to serve them.
        let is_member = matches!(*self.progress.borrow(), Progress::Member(_));
        if let Some(store) = self.context.store().filter(|_| is_member && !self.lifecycle.is_finished()) {
            store.announce_stop();
            tokio::select! {
                () = self.servers.drain(self.drain_wait) => {}
                _ = self.progress.wait_for(|progress| matches!(progress, Progress::Ended(_))) => {}
            }
        }
        self.peers.announce_shutdown();
        // The SQL sessions end before the event log closes, because their schema changes record events.
        tokio::join!(transfer_leaderships(&self.context, &self.peers), self.servers.close_sql());
        // This needs the connections to other nodes, so it precedes stopping the servers.
        if let Some(system) = self.system() {
            tokio::select! {
                // `shut_down` must start, because it stops the jobs, even if the other branch is ready.
                biased;
                () = system.shut_down() => {}
                () = wait_until_system_range_has_no_quorum(&self.context, &self.peers) => {}
            }
        }
        self.servers.stop().await;
        self.stop_lifecycle.cancel();
        finish_shutdown(self.lifecycle, &self.peers).await
    }
}

/// Starts the export of traces if `config` is set, and gives the tracer to `peers`.
async fn start_traces(
    config: Option<TraceConfig>,
    contact: &Contact,
    context: &Arc<NodeState>,
    peers: &Peers,
) -> Result<(), NodeError> {
    let Some(config) = config else { return Ok(()) };
    // The context owns the router, which owns the tracer.
    let (contact, context) = (contact.clone(), Arc::downgrade(context));
    let node_id = Box::new(move || {
        let (_, node) = rpc::NodeContext::identity(context.upgrade()?.as_ref())?;
        Some(node).filter(|node| *node != NodeId::GATEWAY)
    });
    peers.set_traces(run_blocking("start-traces", move || Traces::start(&config, &contact, node_id)).await??);
    Ok(())
}

async fn transfer_leaderships(context: &NodeState, peers: &Peers) {
    let Some(store) = context.store() else { return };
    let deadline = store.clock().mono() + DRAIN_TIMEOUT;
    tokio::select! {
        // `drain` must start, because it makes the store decline leadership, even if the other branch is ready.
        biased;
        is_drained = store.drain(deadline) => {
            if !is_drained {
                tracing::warn!("timed out transferring leaderships; the remaining ranges will hold elections");
            }
        }
        // No node is left to take over, so the drain would only wait for this store's leases to expire.
        () = wait_until_last_node(peers) => {}
    }
}

/// Waits until all other nodes have shut down. Never completes in a cluster of one node.
async fn wait_until_last_node(peers: &Peers) {
    while !peers.all_have_shut_down() {
        tokio::time::sleep(LAST_NODE_POLL_INTERVAL).await;
    }
}

/// Waits until the system range has lost its quorum because all other nodes have shut down. Never completes if this
/// store is the range's only voter.
async fn wait_until_system_range_has_no_quorum(context: &NodeState, peers: &Peers) {
    wait_until_last_node(peers).await;
    let Some(store) = context.store() else { return };
    let status = store.inspect_range(RangeId::SYSTEM).await;
    if status.is_some_and(|status| status.descriptor.voters_incoming().all(|voter| voter.store == store.store())) {
        std::future::pending::<()>().await;
    }
}

/// The task that takes a node from an opened directory to a running member, and keeps it running until shutdown.
struct Lifecycle {
    config: NodeConfig,
    contact: Contact,
    clock: Arc<NodeClock>,
    directory: Arc<Directory>,
    context: Arc<NodeState>,
    init_handler: Arc<InitHandler>,
    peers: Arc<Peers>,
    sql_server: Arc<pg::Server>,
    etcd: EtcdPorts,
    /// A dedicated thread, so that jobs do not block network I/O and SQL statements do not block jobs.
    job_thread: SqlThreads,
}

type InitRequests = tokio::sync::mpsc::Receiver<InitRequest>;

impl Lifecycle {
    async fn run(
        self,
        opened: Opened,
        init_requests: InitRequests,
        progress: watch::Sender<Progress>,
        fenced: watch::Receiver<Option<String>>,
        stop: CancellationToken,
    ) -> Result<(), NodeError> {
        let result = self.run_member(opened, init_requests, &progress, fenced, stop).await;
        if let Err(error) = &result {
            if !matches!(error, NodeError::Removed(_) | NodeError::Restart) {
                tracing::error!(%error, "node is stopping because of an error");
            }
            progress.send_replace(Progress::Ended(error.to_string()));
        }
        result
    }

    async fn run_member(
        &self,
        opened: Opened,
        init_requests: InitRequests,
        progress: &watch::Sender<Progress>,
        fenced: watch::Receiver<Option<String>>,
        stop: CancellationToken,
    ) -> Result<(), NodeError> {
        let (dir, init_reply) = match opened {
            Opened::Store(dir) => (dir, None),
            Opened::Fresh(fresh) => {
                let Lifecycle { config, contact, directory, init_handler, peers, .. } = self;
                let member = become_member(&fresh, contact, &config.gateway.join, peers, init_handler, init_requests);
                let (membership, init) = tokio::select! {
                    member = member => member.map_err(NodeError::Removed)?,
                    () = stop.cancelled() => return Ok(()),
                };
                let directory = Arc::clone(directory);
                let (settings, init_reply) = init.map(|init| (init.settings, init.reply)).unzip();
                let records = member::initial_records(&settings.unwrap_or_default(), self.clock.as_ref());
                let fresh = fresh.with_version(match membership {
                    Membership::Bootstrap(_) => config.versions.max,
                    Membership::Join(..) => peers.minimum_version(),
                });
                let make = move || member::create_store(fresh, membership, &records, &directory);
                (run_blocking("make-store", make).await??, init_reply)
            }
        };
        let cluster = dir.identity().cluster;
        self.context.set_identity(cluster, dir.identity().store.into());
        let member = Member::start(dir, &self.config, &self.contact, &self.clock, &self.directory, &self.peers).await;
        if let Some(init_reply) = init_reply {
            let result = member.as_ref().map(|_| cluster).map_err(|error| InitRejected::Failed(error.to_string()));
            // The caller of `init` may have disconnected.
            let _ = init_reply.send(result);
        }
        let mut member = member?;
        member.spawn(Arc::clone(rpc::NodeContext::catalog(self.context.as_ref())).follow(member.router.clone()));
        let plan = OptionFuture::from(member.cluster.recovery().map(|recovery| recovery.last_applied_plan())).await;
        let engine = self.sql_server.start_engine(&member.cluster, &self.peers, plan.flatten());
        let job_runtime = self.job_thread.handle().clone();
        let memory = self.config.gateway.memory.backups;
        let (system, placement) = (member.cluster.system(), member.cluster.placement());
        let backups = NodeBackups::new(cluster, system, placement, &engine, &self.peers, memory, job_runtime);
        member.run_jobs(&engine, &backups.service, &self.job_thread);
        let is_draining = member.cluster.lifecycle().watch_draining();
        member.spawn(Arc::clone(&self.sql_server).follow_drain(is_draining, self.config.gateway.drain_wait));
        let store = Some(member.store.store());
        let etcd = self.etcd.start(&member.router, &self.peers, store, &self.config.gateway.memory, &mut member.tasks);
        self.context.set_components(Some(&member.store), &member.router, &member.cluster, engine, etcd, Some(backups));
        progress.send_replace(Progress::Member(cluster));
        let restart = OptionFuture::from(member.cluster.recovery().map(|recovery| recovery.restart_requested()));
        let result = tokio::select! {
            () = stop.cancelled() => Ok(()),
            Some(()) = restart => {
                tracing::warn!("restarting to apply a recovery plan");
                progress.send_replace(Progress::Ended(NodeError::Restart.to_string()));
                stop.cancelled().await;
                Err(NodeError::Restart)
            }
            error = wait_until_fenced(fenced) => Err(error),
            error = first_panic(&mut member.tasks) => Err(error),
            removed = self.directory.wait_for_removal(member.store.store()) => {
                tracing::info!("node was removed from the cluster; finishing the requests in flight");
                progress.send_replace(Progress::Ended(removed.to_string()));
                // `Node::stop` lets the clients' requests finish first, and they need the router.
                stop.cancelled().await;
                Err(NodeError::Removed(removed.to_string()))
            }
        };
        // The reason for stopping decides the exit code, so it takes precedence over a failure to close the store.
        let stopped = member.stop().await;
        result.and(stopped)
    }
}

/// Waits until one of `tasks` panics. The process must then stop, because it would otherwise keep serving without, for
/// example, ever seeing a revoked grant.
async fn first_panic(tasks: &mut JoinSet<()>) -> NodeError {
    while let Some(ended) = tasks.join_next().await {
        if let Err(error) = ended {
            return NodeError::Task(error.to_string());
        }
    }
    std::future::pending().await
}

/// Waits until a peer fences this process. `fenced` comes from [`new_peers`].
async fn wait_until_fenced(mut fenced: watch::Receiver<Option<String>>) -> NodeError {
    let reason = fenced.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
    NodeError::Fenced(reason.unwrap_or_default())
}

/// Returns the result of the cancelled `lifecycle` task, after closing the peer connections and the export of traces.
async fn finish_shutdown(lifecycle: JoinHandle<Result<(), NodeError>>, peers: &Arc<Peers>) -> Result<(), NodeError> {
    let result = lifecycle.await.unwrap_or_else(|error| Err(NodeError::Thread(error.to_string())));
    peers.close().await;
    OptionFuture::from(peers.traces().cloned().map(Traces::shut_down)).await;
    result
}

fn thread_error(error: io::Error) -> NodeError {
    NodeError::Thread(error.to_string())
}

/// Runs blocking disk I/O on a new thread and waits for the result.
async fn run_blocking<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NodeError> {
    let (done, outcome) = oneshot::channel();
    let run = move || {
        // The receiver is gone if the waiting task was cancelled.
        let _ = done.send(work());
    };
    std::thread::Builder::new().name(name.to_owned()).spawn(run).map_err(thread_error)?;
    outcome.await.map_err(|_| NodeError::Thread(format!("'{name}' panicked")))
}

/// Creates the peer layer and the total of memory. The receiver yields the reason if a peer fences this process.
fn new_peers(
    directory: &Arc<Directory>,
    clock: &Arc<NodeClock>,
    sockets: &Sockets,
    memory: &MemoryBudget,
) -> (Arc<Peers>, watch::Receiver<Option<String>>) {
    let (fenced_tx, fenced) = watch::channel(None);
    let message_bytes_max = GroupConfig::default().message_bytes_max + FRAME_OVERHEAD;
    let on_fenced = move |reason: &str| {
        fenced_tx.send_replace(Some(reason.to_owned()));
    };
    let peers = Peers::new(Arc::clone(directory), Arc::clone(clock), sockets.dialer(), message_bytes_max, on_fenced);
    peers.set_queue_bytes(memory.peer_queue);
    let total = MemoryTotal::new(memory.shared());
    peers.set_range_memory(RangeMemory::new(total, memory.range_messages(), memory.commits));
    (peers, fenced)
}

fn contact(config: &NodeConfig, addresses: Addresses, peer: SocketAddr) -> Contact {
    let contact = gateway::contact(&config.gateway, addresses);
    Contact {
        peer_address: config.peer_advertise.clone().unwrap_or_else(|| peer.to_string()),
        http_address: config.http_advertise.clone().unwrap_or(contact.http_address),
        versions: config.versions,
        ..contact
    }
}
