//! Startup and shutdown of a gateway: a process that serves clients like a node, but has no store
//! (docs/design/adr/0023-gateways.md).
//!
//! ```text
//!  bind sockets ─► find the cluster (--join) ─► connect to all nodes ─► verify the clock ─► serve data
//! ```
//!
//! Both ports accept connections from the start, and report what the gateway is waiting for.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flotilla_etcd::KeyspaceName;
use flotilla_kv::Router;
use flotilla_system::nodes::last_recovery;
use flotilla_types::{Contact, NodeId, VersionRange};
use futures::future::BoxFuture;
use metrics::gauge;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::context::{NodeState, Role};
use super::routing::start_router;
use super::servers::{Addresses, Listeners, Servers};
use super::{
    NodeError, ProcessMemory, Watchdog, finish_shutdown, first_panic, new_peers, start_traces, thread_error,
    wait_until_fenced,
};
use crate::clock::{NodeClock, Unverified, ticks};
use crate::cluster::{Cluster, find_cluster};
use crate::config::{GatewayConfig, ROLLBACK_TIMEOUT};
use crate::etcd::EtcdPorts;
use crate::listener::{FileBudget, open_file_limit};
use crate::peer::Peers;
use crate::peer::directory::Directory;
use crate::pg::{self, SpillFile, SqlConfig};
use crate::rpc::NodeContext;
use crate::sql_threads::SqlThreads;

const MONITOR_INTERVAL: Duration = Duration::from_secs(1);
/// How long the nodes may disagree with the clock before the gateway exits. The HLC never steps back, so only a restart
/// helps once a wall clock that was far ahead has been corrected.
const WRONG_CLOCK_MAX: Duration = Duration::from_secs(60);
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A running gateway. Call [`Gateway::stop`] to shut it down.
pub struct Gateway {
    addresses: Addresses,
    context: Arc<NodeState>,
    servers: Servers,
    /// The task that finds the cluster and then owns the background work until shutdown.
    lifecycle: JoinHandle<Result<(), NodeError>>,
    stop_lifecycle: CancellationToken,
    /// Cancelled when the gateway cannot continue.
    failed: CancellationToken,
    peers: Arc<Peers>,
    drain_wait: Duration,
}

impl Gateway {
    /// Starts a gateway and returns once its ports accept connections. It finds its cluster in the background; see
    /// [`Gateway::not_ready`]. To export metrics, install the recorder first and pass its handle.
    ///
    /// # Errors
    /// Fails if the configuration or the certificates are invalid, or an address cannot be bound.
    pub fn start(
        config: GatewayConfig,
        metrics: Option<PrometheusHandle>,
    ) -> BoxFuture<'static, Result<Self, NodeError>> {
        // An `async fn` is compiled again in each crate that awaits it. A boxed future is compiled only here.
        Box::pin(Self::start_unboxed(config, metrics))
    }

    async fn start_unboxed(config: GatewayConfig, metrics: Option<PrometheusHandle>) -> Result<Self, NodeError> {
        config.validate()?;
        let files = FileBudget::for_gateway(open_file_limit())?;
        let (listeners, sockets) = Listeners::bind(&config, files, config.http_hosts()).await?;
        sockets.log_warnings(config.advertise.iter().chain(listeners.etcd_advertised()));
        let addresses = listeners.addresses();
        let contact = contact(&config, addresses);
        let clock = Arc::new(NodeClock::for_gateway(config.max_offset));
        clock.set_skew_ns(config.clock_skew_ms.saturating_mul(1_000_000));
        let (peers, fenced) = new_peers(&Directory::in_memory(), &clock, &sockets, &config.memory);
        let context = NodeState::new(
            Arc::clone(&clock),
            Role::Gateway(contact.client_address.clone()),
            sockets.certificate_status(),
            config.summary(),
        );
        start_traces(config.traces.clone(), &contact, &context, &peers).await?;
        let spill = SpillFile::start(&config.spill, None).map_err(NodeError::SqlThreads)?;
        let (connection_wait, drain_timeout) = (config.drain_connection_wait, config.sql_drain_timeout);
        let sql_config = SqlConfig { memory: config.memory, spill, connection_wait, drain_timeout, store: None };
        let sql_server = pg::Server::new(Arc::clone(&context) as _, Arc::clone(&clock), sql_config);
        let (servers, _) = listeners.serve(Arc::clone(&context), &config, peers.memory(), &sql_server, metrics).await?;
        peers.start_heartbeat_thread().await.map_err(thread_error)?;
        let (stop_lifecycle, failed, drain_wait) =
            (CancellationToken::new(), CancellationToken::new(), config.drain_wait);
        let lifecycle = Lifecycle {
            config,
            contact,
            clock,
            context: Arc::clone(&context),
            peers: Arc::clone(&peers),
            sql_server,
            etcd: servers.etcd.clone(),
        };
        let lifecycle = tokio::spawn(lifecycle.run(fenced, failed.clone(), stop_lifecycle.clone()));
        Ok(Self { addresses, context, servers, lifecycle, stop_lifecycle, failed, peers, drain_wait })
    }

    /// Returns the bound address for clients.
    #[must_use]
    pub const fn client_address(&self) -> SocketAddr {
        self.addresses.client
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

    /// Returns the reason why the gateway is not ready, or `None` if it is. `/readyz` reports the same.
    #[must_use]
    pub fn not_ready(&self) -> Option<String> {
        self.context.not_serving()
    }

    /// Starts a thread that cancels the largest consumers of memory when the process nears its limit.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn watch_memory(&self, memory: ProcessMemory) -> Result<Watchdog, NodeError> {
        Watchdog::start(memory, Arc::clone(&self.context), self.servers.buffers.clone()).map_err(thread_error)
    }

    /// Waits until the gateway stops on its own because of an error. Call [`Gateway::stop`] next, which returns it.
    pub async fn ended(&self) {
        self.failed.cancelled().await;
    }

    /// Shuts down gracefully: reports that the gateway is not ready, keeps serving for [`GatewayConfig::drain_wait`],
    /// lets SQL clients leave, ends the remaining sessions, finishes the requests in flight, and rolls back the open
    /// transactions.
    ///
    /// # Errors
    /// Returns the error that stopped the gateway, if it had already failed.
    pub async fn stop(mut self) -> Result<(), NodeError> {
        self.context.set_stopping();
        if self.context.identity().is_some() {
            self.failed.run_until_cancelled(self.servers.drain(self.drain_wait)).await;
        }
        self.servers.close_sql().await;
        self.servers.stop().await;
        if let Some(system) = self.context.system() {
            system.shut_down().await;
        }
        self.stop_lifecycle.cancel();
        finish_shutdown(self.lifecycle, &self.peers).await
    }
}

/// The task that connects a gateway to its cluster, and keeps it running until shutdown.
struct Lifecycle {
    config: GatewayConfig,
    contact: Contact,
    clock: Arc<NodeClock>,
    context: Arc<NodeState>,
    peers: Arc<Peers>,
    sql_server: Arc<pg::Server>,
    etcd: EtcdPorts,
}

impl Lifecycle {
    async fn run(
        self,
        fenced: watch::Receiver<Option<String>>,
        failed: CancellationToken,
        stop: CancellationToken,
    ) -> Result<(), NodeError> {
        // The guard also covers a panic.
        let _failed = failed.drop_guard();
        let Some(id) = stop.run_until_cancelled(find_cluster(&self.config.join, &self.peers)).await else {
            return Ok(());
        };
        tracing::info!(cluster = %id, "gateway has found its cluster");
        let analyze_thread = SqlThreads::start("analyze", 1).map_err(NodeError::SqlThreads)?;
        self.peers.attach_gateway(id, self.contact.clone());
        let watch = self.config.admission.watch(self.config.memory.watches);
        let (router, background) = start_router(&self.peers, &self.clock, self.config.txn, watch);
        let (cluster, mut tasks) = Cluster::start_gateway(id, &router, &self.peers, self.config.join.clone());
        tasks.spawn(Arc::clone(self.context.catalog()).follow(router.clone()));
        let engine = self.sql_server.start_engine(&cluster, &self.peers, None);
        cluster.system().run_sql_tasks(&engine, &mut tasks, analyze_thread.handle());
        let etcd = self.etcd.start(&router, &self.peers, None, &self.config.memory, &mut tasks);
        self.context.set_components(None, &router, &cluster, engine, etcd, None);
        self.context.set_identity(id, NodeId::GATEWAY);
        let result = tokio::select! {
            () = stop.cancelled() => Ok(()),
            error = wait_until_fenced(fenced) => Err(error),
            error = first_panic(&mut tasks) => Err(error),
            () = recovery_recorded(&router) => Err(NodeError::Restart),
            wrong = self.monitor() => Err(NodeError::Clock(wrong)),
        };
        match &result {
            Ok(()) => {}
            Err(NodeError::Restart) => {
                tracing::warn!("restarting, because the cluster has recovered from a lost quorum")
            }
            Err(error) => tracing::error!(%error, "gateway is stopping because of an error"),
        }
        background.shutdown(ROLLBACK_TIMEOUT).await;
        tasks.shutdown().await;
        result
    }

    /// Updates the gateway's gauges and logs changes of its readiness. Returns if the clock stays wrong for too long.
    async fn monitor(&self) -> Unverified {
        let (mut interval, mut was_ready, mut wrong_since) = (ticks(MONITOR_INTERVAL), false, None);
        loop {
            interval.tick().await;
            let (verified, not_ready) = (self.clock.verify(), self.context.not_serving());
            gauge!("flotilla_gateway_clock_verified").set(u8::from(verified.is_ok()));
            gauge!("flotilla_gateway_nodes_connected").set(self.peers.reachable().len() as f64);
            let wrong = verified.err().filter(|reason| matches!(reason, Unverified::Offset(_)));
            let has_failed = was_ready || (wrong.is_some() && wrong_since.is_none());
            match &not_ready {
                None if !was_ready => tracing::info!("gateway is ready"),
                Some(reason) if has_failed && !self.context.is_stopping() => {
                    tracing::warn!(reason, "gateway is not ready");
                }
                _ => {}
            }
            was_ready = not_ready.is_none();
            wrong_since = wrong.map(|_| wrong_since.unwrap_or_else(|| self.clock.mono()));
            if let Some((wrong, since)) = wrong.zip(wrong_since)
                && self.clock.mono() >= since + WRONG_CLOCK_MAX
            {
                return wrong;
            }
        }
    }
}

/// Waits until the cluster has recorded another recovery from a lost quorum. That may have rolled back the users, the
/// settings and the SQL catalog, whose caches never accept an older version.
async fn recovery_recorded(router: &Router) {
    let (mut interval, mut first) = (ticks(RECOVERY_POLL_INTERVAL), None);
    loop {
        interval.tick().await;
        if let Ok(last) = last_recovery(router, router.clock().mono() + RECOVERY_POLL_INTERVAL).await
            && *first.get_or_insert(last) != last
        {
            return;
        }
    }
}

pub(super) fn contact(config: &GatewayConfig, Addresses { client, http, .. }: Addresses) -> Contact {
    let client_address = config.advertise.clone().unwrap_or_else(|| client.to_string());
    Contact {
        // Both fields are mandatory, so the client port takes the place of a port that the process lacks.
        peer_address: client_address.clone(),
        http_address: http.unwrap_or(client).to_string(),
        client_address,
        locality: config.locality.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        versions: VersionRange::BINARY,
    }
}
