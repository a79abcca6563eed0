//! The ports of the etcd v3 API (docs/design/etcd.md). The semantics are in [`flotilla_etcd`].
//!
//! ```text
//!  gRPC ────────────┬─► authenticate, route ─► admit ──────────────► Session ─► sequencer, on this or another node
//!  JSON ─► json/ ───┘   router.rs              call.rs, streams.rs              peer.rs
//! ```
//!
//! A port serves one keyspace and no other service of Flotilla. It shares the limits on connections, requests and
//! memory with the client port, and has its own rules in [`crate::auth`]. It leaves connections waiting while the
//! process starts. If that takes long, or the node has no cluster, it returns `UNAVAILABLE` until the process serves.

mod call;
pub(crate) mod json;
mod peer;
mod router;
mod status;
mod streams;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_etcd::protocol::StatusResponse;
use flotilla_etcd::{Endpoint, Etcd, EtcdConfig, EtcdError, KeyspaceName};
use flotilla_kv::Router;
use flotilla_types::budget::Budget;
use flotilla_types::{NodeId, StoreId};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::peer::PeerClient;
pub(crate) use self::peer::peer_service;
use crate::auth::Authenticator;
use crate::config::{EtcdPortConfig, MemoryBudget};
use crate::console::Console;
use crate::listener::Listener;
use crate::peer::Peers;
use crate::rpc::{Admission, AuthService, SharedServices};

/// For how long a new endpoint lets requests that require a leader wait for its first heartbeat.
const STARTUP_GRACE: Duration = Duration::from_secs(5);
/// For how long a starting process leaves connections waiting. gRPC clients give up on a connection after 20 s.
const ACCEPT_DELAY_MAX: Duration = Duration::from_secs(15);
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The interval at which a port asks the placement driver for the size of its keyspace.
const SIZE_INTERVAL: Duration = Duration::from_secs(10);

/// A port that is bound but not served yet.
pub(crate) struct EtcdListener {
    pub(crate) keyspace: KeyspaceName,
    pub(crate) listener: Listener,
    /// The `host:port` in the member list.
    pub(crate) advertised: String,
    is_secure: bool,
}

impl EtcdListener {
    /// Describes a bound port. `client_address` is the value of `--advertise`, or else of `--listen`.
    pub(crate) fn new(config: &EtcdPortConfig, listener: Listener, client_address: &str, is_secure: bool) -> Self {
        let advertised =
            config.advertise.clone().unwrap_or_else(|| default_address(listener.address(), client_address));
        if advertised.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_unspecified()) {
            tracing::warn!(
                keyspace = %config.keyspace,
                address = advertised,
                "the etcd member list has a wildcard address, to which clients such as Patroni cannot connect; set \
                 --etcd-advertise"
            );
        }
        Self { keyspace: config.keyspace.clone(), listener, advertised, is_secure }
    }
}

fn default_address(bound: SocketAddr, client_address: &str) -> String {
    match client_address.rsplit_once(':') {
        Some((host, _)) if bound.ip().is_unspecified() => format!("{host}:{}", bound.port()),
        _ => bound.to_string(),
    }
}

/// The state of one port.
pub(crate) struct EtcdPort {
    pub(crate) keyspace: KeyspaceName,
    /// The bound address.
    pub(crate) address: SocketAddr,
    client_url: String,
    authenticator: Authenticator,
    admission: Admission,
    auth: Arc<AuthService>,
    /// The endpoint and the monotonic time of its start. Set once the process has a KV router.
    endpoint: OnceLock<(Endpoint, Duration)>,
    /// The last known size of the keyspace.
    size_bytes: AtomicI64,
}

impl EtcdPort {
    pub(crate) fn new(bound: &EtcdListener, shared: &SharedServices) -> Arc<Self> {
        Arc::new(Self {
            keyspace: bound.keyspace.clone(),
            address: bound.listener.address(),
            client_url: format!("{}://{}", if bound.is_secure { "https" } else { "http" }, bound.advertised),
            authenticator: Authenticator::new(shared.admission.context.catalog()),
            admission: shared.admission.clone(),
            auth: Arc::clone(&shared.auth),
            endpoint: OnceLock::new(),
            size_bytes: AtomicI64::new(0),
        })
    }

    /// Serves `listener` until `stop` is cancelled, then waits for the requests in flight.
    pub(crate) async fn serve(self: Arc<Self>, listener: Listener, stop: CancellationToken) {
        let _ = stop.run_until_cancelled(tokio::time::timeout(ACCEPT_DELAY_MAX, self.wait_for_startup())).await;
        let (buffers, port) = (self.admission.buffers.clone(), Arc::clone(&self));
        let health = Arc::new(move || port.check_health());
        json::serve(listener, buffers, move |request| self.dispatch(request), health, stop.cancelled_owned()).await;
    }

    /// Waits until the process serves requests, unless it is a node without a cluster.
    ///
    /// etcd's clients spread requests over all ports that have accepted a connection, and do not repeat a write after
    /// `UNAVAILABLE`. If a port accepted connections earlier, every restart would make some of their writes fail.
    async fn wait_for_startup(&self) {
        let context = &self.admission.context;
        let expects_cluster = context.identity().is_some() || context.gateway_address().is_some();
        // A client that syncs its endpoints with the member list would otherwise forget the other ports.
        let knows_members = || self.endpoint.get().is_some_and(|(endpoint, _)| endpoint.knows_members());
        while expects_cluster && (context.not_serving().is_some() || !knows_members()) {
            tokio::time::sleep(STARTUP_POLL_INTERVAL).await;
        }
    }

    /// Keeps the size of the keyspace up to date, until `stop` is cancelled.
    pub(crate) async fn follow_size(self: Arc<Self>, console: Arc<Console>, stop: CancellationToken) {
        let follow = async {
            loop {
                tokio::time::sleep(SIZE_INTERVAL).await;
                if let Ok(bytes) = console.span_bytes(self.keyspace.span()).await {
                    self.size_bytes.store(i64::try_from(bytes).unwrap_or(i64::MAX), Ordering::Relaxed);
                }
            }
        };
        let _: Option<()> = stop.run_until_cancelled(follow).await;
    }

    fn status(&self, endpoint: &Endpoint) -> StatusResponse {
        // etcdctl 3.6 divides by the size.
        let bytes = self.size_bytes.load(Ordering::Relaxed).max(1);
        StatusResponse { db_size: bytes, db_size_in_use: bytes, ..endpoint.status() }
    }

    /// Returns the reason why clients should not use this port, if there is one.
    fn check_health(&self) -> Result<(), String> {
        self.admission.context.not_serving().map_or(Ok(()), Err)?;
        self.endpoint(false).and_then(Endpoint::check_health).map_err(|error| error.to_string())
    }

    /// Returns the endpoint if it has started. With `requires_leader`, also fails if it cannot reach its sequencer.
    fn endpoint(&self, requires_leader: bool) -> Result<&Endpoint, EtcdError> {
        let Some((endpoint, started_at)) = self.endpoint.get() else {
            let reason = self.admission.context.not_serving();
            return Err(EtcdError::Unavailable(reason.unwrap_or_else(|| "node is starting".to_owned())));
        };
        if requires_leader && endpoint.check_health().is_err() && endpoint.mono() >= *started_at + STARTUP_GRACE {
            return Err(EtcdError::NO_LEADER);
        }
        Ok(endpoint)
    }
}

/// The etcd ports of a process, of which there may be none.
#[derive(Clone)]
pub(crate) struct EtcdPorts {
    pub(crate) ports: Vec<Arc<EtcdPort>>,
    /// The memory for results and watchers.
    pub(crate) budget: Budget,
}

impl EtcdPorts {
    /// Creates the process's [`Etcd`], and runs an endpoint for each port in `tasks`. `store` is `None` on a gateway.
    pub(crate) fn start(
        &self,
        router: &Router,
        peers: &Arc<Peers>,
        store: Option<StoreId>,
        memory: &MemoryBudget,
        tasks: &mut JoinSet<()>,
    ) -> Etcd {
        let (peers, config) = (
            PeerClient::new(Arc::clone(peers), store),
            EtcdConfig::for_memory(memory.etcd_keyspace(), memory.etcd_keyspaces()),
        );
        let etcd = Etcd::new(router.clone(), Arc::new(peers), self.budget.clone(), config);
        let (service, mut endpoints) = (etcd.clone(), Vec::new());
        for port in &self.ports {
            let name = store.map_or_else(|| "gateway".to_owned(), |store| NodeId::from(store).to_string());
            let start = || (etcd.endpoint(&port.keyspace, name, port.client_url.clone()), router.clock().mono());
            let endpoint = port.endpoint.get_or_init(start).0.clone();
            endpoints.push(endpoint.clone());
            tasks.spawn(async move { match endpoint.run().await {} });
        }
        tasks.spawn(async move { service.follow_members(&endpoints).await });
        etcd
    }

    /// Returns the keyspace and the bound address of each port.
    pub(crate) fn addresses(&self) -> Vec<(KeyspaceName, SocketAddr)> {
        self.ports.iter().map(|port| (port.keyspace.clone(), port.address)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_is_replaced_by_the_advertised_host() {
        let derive = |bound: &str, client| default_address(bound.parse().unwrap(), client);
        assert_eq!(derive("0.0.0.0:2379", "n1.example:26257"), "n1.example:2379");
        assert_eq!(derive("[::]:2379", "[2001:db8::1]:26257"), "[2001:db8::1]:2379");
        assert_eq!(derive("127.0.0.1:2379", "n1.example:26257"), "127.0.0.1:2379");
        assert_eq!(derive("0.0.0.0:2379", "0.0.0.0:26257"), "0.0.0.0:2379");
    }
}
