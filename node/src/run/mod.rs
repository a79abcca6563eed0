//! Startup and shutdown of a node. [`Node`] is used by `flotilla start`, by tests, and by programs that embed a node.
//!
//! ```text
//!  bind sockets ─► open the data directory ─┬─ fresh: wait for init, or join a cluster (--join)
//!                                           └─ existing store
//!               ─► start the store ─► attach peers ─► KV router ─► cluster tasks ─► serve data
//! ```
//!
//! All ports accept connections before the store is open. Until then, the gRPC services and `/healthz` report what the
//! node is waiting for, and the peer port reports the node's cluster, if it has one.

mod context;
mod member;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flotilla_range::raft::GroupConfig;
use flotilla_types::ClusterId;
use metrics_exporter_prometheus::PrometheusHandle;
use thiserror::Error;
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::context::NodeSite;
use self::member::Member;
use crate::clock::NodeClock;
use crate::cluster::{InitHandler, InitRefused, become_member};
use crate::config::{ConfigError, NodeConfig};
use crate::observability::http;
use crate::peer::directory::{Directory, DirectoryError};
use crate::peer::member::Contact;
use crate::peer::{self, Peers};
use crate::rpc::{self, ServeError};
use crate::store::{DirError, Opened, StartError, StoreDir};

/// Maximum time for transferring leaderships at shutdown. Ranges that were not transferred hold an election.
const DRAIN_TIME: Duration = Duration::from_secs(10);
/// Maximum time that shutdown waits for each server to finish its requests in flight and open streams.
const CLOSE_TIME: Duration = Duration::from_secs(5);
/// Bytes allowed for framing on top of the largest Raft message.
const FRAME_EXTRA: usize = 1 << 20;

/// The reason why a node could not start or had to stop.
#[derive(Debug, Error)]
pub enum NodeError {
    /// The configuration is invalid. Exit code 2.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A listen address could not be bound. Exit code 1.
    #[error("listen on {address} for {what}: {source}")]
    Listen {
        /// The kind of traffic that the listener is for.
        what: &'static str,
        /// The address that could not be bound.
        address: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The data directory cannot be used. Exit code 3.
    #[error(transparent)]
    Dir(#[from] DirError),
    /// The saved peer directory is corrupt. Exit code 3.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The store failed to start. The exit code is that of the [`StartError`].
    #[error(transparent)]
    Store(#[from] StartError),
    /// A peer reported that another process runs, or ran, on a newer copy of this data directory. Exit code 3.
    #[error("{0}")]
    Fenced(String),
    /// The gRPC services could not be set up. Exit code 1.
    #[error(transparent)]
    Serve(#[from] ServeError),
    /// A thread could not be spawned, or panicked. Exit code 1.
    #[error("start a thread: {0}")]
    Thread(String),
}

impl NodeError {
    /// Returns the process exit code for this error.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Config(_) => 2,
            Self::Dir(_) | Self::Directory(_) | Self::Fenced(_) => 3,
            Self::Store(error) => u8::try_from(error.exit_code()).unwrap_or(3),
            Self::Listen { .. } | Self::Serve(_) | Self::Thread(_) => 1,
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
    /// The node stopped because of the given error.
    Ended(String),
}

/// A running node. Call [`Node::stop`] to shut it down; dropping it does not transfer leaderships.
pub struct Node {
    addresses: [SocketAddr; 2],
    http: Option<SocketAddr>,
    site: Arc<NodeSite>,
    progress: watch::Receiver<Progress>,
    /// The task that makes the node a member and then owns the store until shutdown.
    life: JoinHandle<Result<(), NodeError>>,
    stop_life: CancellationToken,
    services: Vec<JoinHandle<()>>,
    stop_services: CancellationToken,
    peers: Arc<Peers>,
}

impl Node {
    /// Starts a node and returns once its ports accept connections. The store opens in the background; see
    /// [`Node::progress`]. To export metrics, install the recorder first and pass its handle.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, an address cannot be bound, or the data directory cannot be used.
    pub async fn start(config: NodeConfig, metrics: Option<PrometheusHandle>) -> Result<Self, NodeError> {
        config.validate()?;
        let clients = listen("clients", &config.listen).await?;
        let nodes = listen("nodes", &config.peer_listen).await?;
        let pages = match &config.http {
            Some(address) => Some(listen("pages", address).await?),
            None => None,
        };
        let store_path = config.store.clone();
        let (opened, directory) = off_runtime("open-store", move || -> Result<_, NodeError> {
            let opened = StoreDir::open(&store_path)?;
            Ok((opened, Directory::open(&store_path)?))
        })
        .await??;

        let addresses = [address_of(&clients)?, address_of(&nodes)?];
        let http_address = pages.as_ref().map(address_of).transpose()?;
        let contact = contact(&config, addresses, http_address);
        let clock = Arc::new(NodeClock::new(config.max_offset));
        clock.set_wrong_by_ns(config.clock_skew_ms.saturating_mul(1_000_000));
        let (progress_tx, progress) = watch::channel(Progress::Fresh);
        let stop_life = CancellationToken::new();
        let (fenced_tx, fenced) = watch::channel(None);
        let message_bytes_max = GroupConfig::default().message_bytes_max + FRAME_EXTRA;
        let on_fenced = move |why: &str| {
            fenced_tx.send_replace(Some(why.to_owned()));
        };
        let peers = Peers::new(Arc::clone(&directory), Arc::clone(&clock), message_bytes_max, on_fenced);
        let (desk, asked) = InitHandler::new();
        let site = NodeSite::new(Arc::clone(&clock), desk);
        if let Opened::Store(dir) = &opened {
            // Set the identity before the servers start, so that a member never reports that it has no cluster.
            site.belongs(dir.identity());
            peers.name_cluster(Some(dir.identity().cluster));
        }

        let stop_services = CancellationToken::new();
        let as_site = Arc::clone(&site) as Arc<dyn rpc::NodeContext>;
        let (routes, health) = rpc::services(as_site, config.door, stop_services.clone()).await?;
        let mut services = vec![
            tokio::spawn(rpc::serve(
                move |request| routes.answer(request),
                clients,
                stop_services.clone().cancelled_owned(),
            )),
            spawn_serving("nodes", serve_nodes(Arc::clone(&peers), nodes, stop_services.clone())),
            tokio::spawn(context::report_health(Arc::clone(&site), health, stop_services.clone())),
        ];
        if let Some(pages) = pages {
            let ailing: http::Ailing = {
                let site = Arc::clone(&site);
                Arc::new(move || rpc::NodeContext::not_serving(site.as_ref()))
            };
            let measure: http::Measure = {
                let site = Arc::clone(&site);
                Arc::new(move || {
                    if let Some(router) = rpc::NodeContext::router(site.as_ref()) {
                        router.update_gauges();
                    }
                })
            };
            let shown = http::Pages { metrics, ailing, measure, profiling: config.profiling };
            let served = http::serve(pages, shown, stop_services.clone().cancelled_owned());
            services.push(spawn_serving("pages", served));
        }
        let life = Life { config, contact, clock, directory, site: Arc::clone(&site), peers: Arc::clone(&peers) };
        let life = tokio::spawn(life.run(opened, asked, progress_tx, fenced, stop_life.clone()));
        Ok(Self { addresses, http: http_address, site, progress, life, stop_life, services, stop_services, peers })
    }

    /// Returns the bound address for clients.
    #[must_use]
    pub const fn client_address(&self) -> SocketAddr {
        self.addresses[0]
    }

    /// Returns the bound address for other nodes.
    #[must_use]
    pub const fn peer_address(&self) -> SocketAddr {
        self.addresses[1]
    }

    /// Returns the bound address of the HTTP server, or `None` if the server is disabled.
    #[must_use]
    pub const fn http_address(&self) -> Option<SocketAddr> {
        self.http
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
    pub async fn init(&self) -> Result<ClusterId, InitRefused> {
        self.site.init_desk().init().await
    }

    /// Waits until the node stops on its own, which happens only on an error. [`Node::stop`] then returns that error.
    pub async fn ended(&mut self) {
        let over = |progress: &Progress| matches!(progress, Progress::Ended(_));
        // An error means that the sender was dropped, so the lifecycle task has ended too.
        let _ = self.progress.wait_for(over).await;
    }

    /// Shuts down gracefully: transfers leaderships, finishes the requests in flight, then flushes and closes the
    /// store.
    ///
    /// # Errors
    /// Returns the error that stopped the node, if it had already failed.
    pub async fn stop(self) -> Result<(), NodeError> {
        self.site.stopping();
        if let Some(store) = self.site.store() {
            let deadline = store.clock().mono() + DRAIN_TIME;
            if !store.drain(deadline).await {
                tracing::warn!("not all leaderships were handed over in time; others will find them");
            }
        }
        self.stop_services.cancel();
        for service in self.services {
            if tokio::time::timeout(CLOSE_TIME, service).await.is_err() {
                tracing::warn!("a service did not end in time");
            }
        }
        self.stop_life.cancel();
        let ended = self.life.await.unwrap_or_else(|error| Err(NodeError::Thread(error.to_string())));
        self.peers.close().await;
        ended
    }
}

/// The task that takes a node from an opened directory to a running member, and keeps it running until shutdown.
struct Life {
    config: NodeConfig,
    contact: Contact,
    clock: Arc<NodeClock>,
    directory: Arc<Directory>,
    site: Arc<NodeSite>,
    peers: Arc<Peers>,
}

type InitAsked = tokio::sync::mpsc::Receiver<oneshot::Sender<Result<ClusterId, InitRefused>>>;

impl Life {
    async fn run(
        self,
        opened: Opened,
        asked: InitAsked,
        progress: watch::Sender<Progress>,
        fenced: watch::Receiver<Option<String>>,
        stop: CancellationToken,
    ) -> Result<(), NodeError> {
        let ended = self.live(opened, asked, &progress, fenced, stop).await;
        if let Err(error) = &ended {
            tracing::error!(%error, "the node ends");
            progress.send_replace(Progress::Ended(error.to_string()));
        }
        ended
    }

    async fn live(
        &self,
        opened: Opened,
        asked: InitAsked,
        progress: &watch::Sender<Progress>,
        mut fenced: watch::Receiver<Option<String>>,
        stop: CancellationToken,
    ) -> Result<(), NodeError> {
        let (dir, asker) = match opened {
            Opened::Store(dir) => (dir, None),
            Opened::Fresh(fresh) => {
                let Life { config, contact, directory, site, peers, .. } = self;
                let desk = site.init_desk();
                let member = become_member(&fresh, contact, &config.join, peers, desk, asked);
                let (membership, asker) = tokio::select! {
                    member = member => member,
                    () = stop.cancelled() => return Ok(()),
                };
                let directory = Arc::clone(directory);
                let make = move || member::make_store(fresh, membership, &directory);
                (off_runtime("make-store", make).await??, asker)
            }
        };
        let cluster = dir.identity().cluster;
        self.site.belongs(dir.identity());
        let member = Member::start(dir, &self.config, &self.contact, &self.clock, &self.directory, &self.peers).await;
        if let Some(asker) = asker {
            let answer = member.as_ref().map(|_| cluster).map_err(|error| InitRefused::Failed(error.to_string()));
            // The caller of `init` may have disconnected.
            let _ = asker.send(answer);
        }
        let member = member?;
        self.site.is_member(&member);
        progress.send_replace(Progress::Member(cluster));
        let ended = tokio::select! {
            () = stop.cancelled() => Ok(()),
            why = fenced.wait_for(Option::is_some) => {
                Err(NodeError::Fenced(why.ok().and_then(|why| why.clone()).unwrap_or_default()))
            }
        };
        member.stop().await?;
        ended
    }
}

/// Runs blocking disk I/O on a new thread and waits for the result.
async fn off_runtime<T: Send + 'static>(name: &str, work: impl FnOnce() -> T + Send + 'static) -> Result<T, NodeError> {
    let (done, outcome) = oneshot::channel();
    let run = move || {
        // The receiver is gone if the waiting task was cancelled.
        let _ = done.send(work());
    };
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(run)
        .map_err(|error| NodeError::Thread(error.to_string()))?;
    outcome.await.map_err(|_| NodeError::Thread(format!("'{name}' panicked")))
}

async fn listen(what: &'static str, address: &str) -> Result<TcpListener, NodeError> {
    TcpListener::bind(address).await.map_err(|source| NodeError::Listen { what, address: address.to_owned(), source })
}

fn address_of(listener: &TcpListener) -> Result<SocketAddr, NodeError> {
    let failed = |source| NodeError::Listen { what: "an address", address: "?".to_owned(), source };
    listener.local_addr().map_err(failed)
}

fn contact(config: &NodeConfig, [clients, nodes]: [SocketAddr; 2], http: Option<SocketAddr>) -> Contact {
    let said = |advertised: &Option<String>, bound: SocketAddr| advertised.clone().unwrap_or_else(|| bound.to_string());
    Contact {
        client_address: said(&config.advertise, clients),
        peer_address: said(&config.peer_advertise, nodes),
        // The field is mandatory, so a node without an HTTP server advertises its client port instead.
        http_address: http.unwrap_or(clients).to_string(),
        locality: config.locality.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    }
}

fn spawn_serving<E: std::fmt::Display + Send>(
    what: &'static str,
    serve: impl Future<Output = Result<(), E>> + Send + 'static,
) -> JoinHandle<()> {
    tokio::spawn(async move {
        if let Err(error) = serve.await {
            tracing::error!(what, %error, "a service ended");
        }
    })
}

/// Serves the peer port until `stop` is cancelled. The shutdown is not graceful, because peer streams never end on
/// their own and peers handle a closed connection.
async fn serve_nodes(
    peers: Arc<Peers>,
    listener: TcpListener,
    stop: CancellationToken,
) -> Result<(), tonic::transport::Error> {
    tokio::select! {
        served = peer::serve(peers, listener) => served,
        () = stop.cancelled() => Ok(()),
    }
}
