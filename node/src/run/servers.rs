//! The servers of the client port, the HTTP port, the SQL port and the etcd ports, which nodes and gateways run alike.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_types::budget::MemoryTotal;
use futures::future::OptionFuture;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::NodeError;
use super::context::NodeState;
use crate::auth::{AllowedHosts, Authenticator};
use crate::config::{GatewayConfig, publish_memory_usage};
use crate::console::Console;
use crate::etcd::{self, EtcdListener, EtcdPort, EtcdPorts};
use crate::listener::{FileBudget, Listener, Port, Sockets};
use crate::observability::http;
use crate::pg;
use crate::rpc::{self, Buffers, NodeContext};

/// Maximum time that shutdown waits for each server to finish its requests in flight and open streams.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which the SQL threads are probed, and the number of intervals after which they count as stalled.
const SQL_PROBE_INTERVAL: Duration = Duration::from_secs(1);
const SQL_PROBE_MISSES: u32 = 3;
const MAJORITY_PROBE_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn listen(sockets: &Sockets, port: Port, address: &str) -> Result<Listener, NodeError> {
    let (purpose, option) = match port {
        Port::Client => ("clients", "listen"),
        Port::Peer => ("peers", "peer-listen"),
        Port::Http => ("HTTP", "http"),
        Port::Sql => ("SQL", "sql-listen"),
        Port::Etcd => ("the etcd API", "etcd-listen"),
    };
    let failed = |source| NodeError::Listen { purpose, option, address: address.to_owned(), source };
    sockets.bind(port, address).await.map_err(failed)
}

/// The bound addresses of the ports for clients, HTTP and SQL.
#[derive(Clone, Copy)]
pub(super) struct Addresses {
    pub(super) client: SocketAddr,
    pub(super) http: Option<SocketAddr>,
    pub(super) sql: Option<SocketAddr>,
}

/// The ports for clients, HTTP, SQL and etcd, bound but not served yet.
pub(super) struct Listeners {
    client: Listener,
    http: Option<Listener>,
    http_hosts: AllowedHosts,
    sql: Option<Listener>,
    etcd: Vec<EtcdListener>,
}

impl Listeners {
    /// Loads the certificates, and binds the ports of `config`.
    pub(super) async fn bind(
        config: &GatewayConfig,
        files: FileBudget,
        http_hosts: AllowedHosts,
    ) -> Result<(Self, Sockets), NodeError> {
        let files = files.within_memory(config.memory.total, config.connections);
        let sockets = Sockets::open(config.certs_dir.clone(), config.connections, files).await?;
        let client = listen(&sockets, Port::Client, &config.listen).await?;
        let (http, sql) = (config.http.as_deref(), config.sql_listen.as_deref());
        let http = OptionFuture::from(http.map(|address| listen(&sockets, Port::Http, address))).await.transpose()?;
        let sql = OptionFuture::from(sql.map(|address| listen(&sockets, Port::Sql, address))).await.transpose()?;
        let (advertise, mut etcd) = (config.advertise.as_ref().unwrap_or(&config.listen), Vec::new());
        for port in &config.etcd {
            let listener = listen(&sockets, Port::Etcd, &port.listen).await?;
            etcd.push(EtcdListener::new(port, listener, advertise, sockets.is_secure()));
        }
        Ok((Self { client, http, http_hosts, sql, etcd }, sockets))
    }

    pub(super) fn etcd_advertised(&self) -> impl Iterator<Item = &String> {
        self.etcd.iter().map(|port| &port.advertised)
    }

    pub(super) fn addresses(&self) -> Addresses {
        let (http, sql) = (self.http.as_ref().map(Listener::address), self.sql.as_ref().map(Listener::address));
        Addresses { client: self.client.address(), http, sql }
    }

    /// Starts serving. Also returns the services to which other processes forward requests, for a node's peer port.
    pub(super) async fn serve(
        self,
        state: Arc<NodeState>,
        config: &GatewayConfig,
        memory: &MemoryTotal,
        sql_server: &Arc<pg::Server>,
        metrics: Option<PrometheusHandle>,
    ) -> Result<(Servers, Routes), NodeError> {
        let stop = CancellationToken::new();
        let context: Arc<dyn NodeContext> = Arc::<NodeState>::clone(&state);
        let endpoints = endpoints(Arc::clone(&context), Arc::clone(sql_server), metrics, config.profiling);
        let metrics_source = endpoints.clone();
        let render_metrics = Box::new(move || metrics_source.render_metrics());
        let rpc::Services { clients, buffers, forwarded, shared } =
            rpc::services(Arc::clone(&context), config.admission, memory, render_metrics, stop.clone()).await?;
        let dispatch = move |request| clients.dispatch(request);
        let grpc = rpc::serve(dispatch, self.client, buffers.clone(), stop.clone().cancelled_owned());
        let mut tasks = vec![tokio::spawn(grpc), tokio::spawn(probe_majority(Arc::clone(&state), stop.clone()))];
        let sql = self.sql.map(|listener| sql_server.serve(listener, buffers.clone()));
        let sql = sql.transpose().map_err(NodeError::SqlThreads)?;
        if let Some(sql) = &sql {
            tasks.push(tokio::spawn(probe_sql(sql.runtime().clone(), state, stop.clone())));
        }
        let mut etcd = EtcdPorts { ports: Vec::new(), budget: buffers.request_budget() };
        for bound in self.etcd {
            let port = EtcdPort::new(&bound, &shared);
            etcd.ports.push(Arc::clone(&port));
            tasks.push(tokio::spawn(port.serve(bound.listener, stop.clone())));
        }
        let forwarded = forwarded.add_service(etcd::peer_service(Arc::clone(&context)));
        let console = Console::new(context, shared);
        let forwarded = console.add_peer_service(forwarded);
        tasks.push(tokio::spawn(Arc::clone(&console).run(endpoints.metrics.clone(), stop.clone())));
        for port in &etcd.ports {
            tasks.push(tokio::spawn(Arc::clone(port).follow_size(Arc::clone(&console), stop.clone())));
        }
        if let Some(listener) = self.http {
            let stopped = stop.clone().cancelled_owned();
            let served = http::serve(listener, self.http_hosts, endpoints, console.http_routes(), stopped);
            tasks.push(tokio::spawn(served));
        }
        Ok((Servers { tasks, sql, etcd, buffers, stop }, forwarded))
    }
}

/// Makes the process unready while `threads` do not run a task. gRPC needs no probe: `/readyz` runs on its threads.
/// Counting timeouts, and not the elapsed time, keeps a pause of the whole process from looking like a stall.
async fn probe_sql(threads: Handle, state: Arc<NodeState>, stop: CancellationToken) {
    let probe = async {
        loop {
            tokio::time::sleep(SQL_PROBE_INTERVAL).await;
            let (mut task, mut misses) = (threads.spawn(async {}), 0);
            while tokio::time::timeout(SQL_PROBE_INTERVAL, &mut task).await.is_err() {
                misses += 1;
                state.sql_is_stalled.store(misses >= SQL_PROBE_MISSES, Ordering::Relaxed);
            }
            state.sql_is_stalled.store(false, Ordering::Relaxed);
        }
    };
    let _: Option<()> = stop.run_until_cancelled(probe).await;
}

/// Makes the process unready while it is cut off, by the rule that also sends its SQL clients elsewhere. That rule may
/// have to read the catalog, for which a health check must not wait. Also passes the readiness on to the store.
async fn probe_majority(state: Arc<NodeState>, stop: CancellationToken) {
    let probe = async {
        let mut ticks = crate::clock::ticks(MAJORITY_PROBE_INTERVAL);
        loop {
            ticks.tick().await;
            if let Some(store) = state.store() {
                store.set_ready(state.not_serving().is_none());
            }
            if let Some(engine) = state.sql_engine() {
                state.is_cut_off.store(engine.is_cut_off().await, Ordering::Relaxed);
            }
        }
    };
    let _: Option<()> = stop.run_until_cancelled(probe).await;
}

fn endpoints(
    context: Arc<dyn NodeContext>,
    sql_server: Arc<pg::Server>,
    metrics: Option<PrometheusHandle>,
    profiling: bool,
) -> http::Endpoints {
    let authenticator = Authenticator::new(context.catalog());
    let health_check: http::HealthCheck = {
        let context = Arc::clone(&context);
        Arc::new(move || context.not_serving())
    };
    let update_gauges: http::UpdateGauges = Arc::new(move || {
        if let Some(router) = context.router() {
            router.update_gauges();
            publish_memory_usage(router.memory());
        }
        sql_server.update_gauges();
    });
    http::Endpoints { authenticator, metrics, health_check, update_gauges, profiling }
}

/// The running servers. They own the SQL threads, so drop them only after the KV router has shut down.
pub(super) struct Servers {
    tasks: Vec<JoinHandle<()>>,
    pub(super) sql: Option<pg::OpenPort>,
    pub(super) etcd: EtcdPorts,
    pub(super) buffers: Buffers,
    /// Cancelled by [`Servers::stop`].
    pub(super) stop: CancellationToken,
}

impl Servers {
    /// Keeps serving for `wait`, so that load balancers notice that the process is not ready. Then rejects new SQL
    /// sessions, and waits for clients to close theirs.
    pub(super) async fn drain(&self, wait: Duration) {
        tokio::time::sleep(wait).await;
        OptionFuture::from(self.sql.as_ref().map(pg::OpenPort::drain)).await;
    }

    /// Closes the SQL port, and waits until its sessions have ended. Call this once, before [`Servers::stop`].
    pub(super) async fn close_sql(&mut self) {
        if let Some(sql) = &mut self.sql {
            sql.close().await;
        }
    }

    /// Stops accepting connections on the other ports, and waits for the requests in flight.
    pub(super) async fn stop(&mut self) {
        self.stop.cancel();
        for mut task in self.tasks.drain(..) {
            if tokio::time::timeout(CLOSE_TIMEOUT, &mut task).await.is_err() {
                task.abort();
                tracing::warn!("timed out waiting for a server to shut down");
            }
        }
    }
}
