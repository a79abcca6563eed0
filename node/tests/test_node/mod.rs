//! The fixture through which all tests start nodes and gateways.
//!
//! | A test needs | It uses |
//! |---|---|
//! | one node, with generated gRPC clients | [`start`], [`start_initialized`]; with TLS, [`secure`] |
//! | several nodes | [`Cluster::builder`] |
//! | a node or a gateway with a given configuration | [`start_node`], [`start_gateway`] |
//! | a log, an exit code or signals | [`Process::node`], [`Process::gateway`] |
//!
//! Do not call `Node::start` or bind port 0 in a test: only the fixture reserves [`ports`]. Wait with [`eventually`]
//! for anything that a node does in the background, such as writing its log, recording events and updating gauges.

#![allow(unreachable_pub)]

mod multi_node;
pub mod ports;
pub mod process;
pub mod secure;
pub mod slow_link;

use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_client::{Client, Discovery, Options};
use flotilla_node::config::{GatewayConfig, NodeConfig};
use flotilla_node::run::{Gateway, Node, NodeError, Progress};
use flotilla_node::store::OnFailure;
use flotilla_proto::reason::{DOMAIN, Reason};
use flotilla_proto::v1;
use flotilla_proto::v1::admin_client::AdminClient;
use flotilla_proto::v1::kv_client::KvClient;
use futures::future::{BoxFuture, LocalBoxFuture};
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tonic_types::StatusExt;

pub use self::multi_node::Cluster;
pub use self::process::{BINARY, Process, flotilla};

/// The limit on every wait. Only a failing test reaches it, so it allows for a very slow machine.
pub const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Awaits `future`, and fails the test after [`TIMEOUT`].
pub async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

/// Polls until `poll` returns a value, and fails the test after [`TIMEOUT`].
pub fn eventually<'a, T: 'a>(what: &'a str, mut poll: impl AsyncFnMut() -> Option<T> + 'a) -> LocalBoxFuture<'a, T> {
    let polling: LocalBoxFuture<'a, T> = Box::pin(async move {
        loop {
            if let Some(found) = poll().await {
                return found;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    Box::pin(soon(what, polling))
}

/// Starts a node on reserved ports.
pub fn try_start_node(
    mut config: NodeConfig,
    metrics: Option<PrometheusHandle>,
) -> BoxFuture<'static, Result<Node, NodeError>> {
    let etcd = config.gateway.etcd.iter_mut().map(|port| &mut port.listen);
    let optional = config.gateway.http.iter_mut().chain(&mut config.gateway.sql_listen).chain(etcd);
    ports::assign(optional.chain([&mut config.gateway.listen, &mut config.peer_listen]));
    wait_until_unlocked(&config.store);
    Node::start(config, metrics)
}

pub async fn start_node(config: NodeConfig) -> Node {
    try_start_node(config, None).await.unwrap()
}

/// Blocks until the file locks of a closed store are free. A child process that another test is spawning shares all
/// file descriptors of this process until it calls exec, so it can hold the locks for longer than the store did.
pub fn wait_until_unlocked(store: &Path) {
    let started = Instant::now();
    for file in ["LOCK", "log/LOCK"].into_iter().filter_map(|name| File::open(store.join(name)).ok()) {
        while let Err(error) = file.try_lock() {
            assert!(started.elapsed() < TIMEOUT, "cannot lock {}: {error}", store.display());
            std::thread::sleep(POLL_INTERVAL);
        }
        // Unlike closing the file, this releases the lock even if a child has a copy of the descriptor.
        file.unlock().unwrap();
    }
}

/// Stops nodes one after the other. Nodes that stop together have nowhere to transfer their leaderships, and wait for
/// the whole drain timeout.
pub fn stop_all(nodes: Vec<Node>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async {
        for node in nodes {
            node.stop().await.unwrap();
        }
    })
}

/// Starts a gateway on reserved ports.
pub async fn start_gateway(mut config: GatewayConfig) -> Gateway {
    let etcd = config.etcd.iter_mut().map(|port| &mut port.listen);
    ports::assign(config.http.iter_mut().chain(&mut config.sql_listen).chain(etcd).chain([&mut config.listen]));
    Gateway::start(config, None).await.unwrap()
}

pub async fn wait_for_gateway(gateway: &Gateway) {
    eventually("the gateway to be ready", async || gateway.not_ready().is_none().then_some(())).await;
}

pub async fn ready_gateway(config: GatewayConfig) -> Gateway {
    let gateway = start_gateway(config).await;
    wait_for_gateway(&gateway).await;
    gateway
}

pub fn enable_sql(config: &mut NodeConfig) {
    config.gateway.sql_listen = Some(ports::ANY_PORT.to_owned());
}

pub struct TestNode {
    pub node: Node,
    pub kv: KvClient<Channel>,
    pub admin: AdminClient<Channel>,
    _dir: Arc<tempfile::TempDir>,
}

/// Returns a configuration with a long support duration, so that the node's clock stays readable even if its Raft log
/// stalls for several seconds. For tests that do not retry requests.
pub fn stall_tolerant_config(store: PathBuf) -> NodeConfig {
    let mut config = NodeConfig::local(store);
    config.liveness =
        flotilla_range::liveness::LivenessConfig::with_one_pace(Duration::from_secs(10), Duration::from_millis(800));
    config
}

pub async fn start(change: impl FnOnce(&mut NodeConfig)) -> TestNode {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let mut config = stall_tolerant_config(dir.path().join("store"));
    // A dropped node runs until the test ends, and its last flush fails because the directory is gone by then.
    let weak_dir = Arc::downgrade(&dir);
    config.on_failure = OnFailure::new(move |failure| {
        if weak_dir.strong_count() > 0 {
            eprintln!("fatal store failure: {failure}");
        }
    });
    change(&mut config);
    let node = start_node(config).await;
    let channel = Channel::from_shared(format!("http://{}", node.client_address())).unwrap().connect_lazy();
    let kv = KvClient::new(channel.clone()).max_decoding_message_size(20 << 20);
    TestNode { node, kv, admin: AdminClient::new(channel), _dir: dir }
}

/// Starts a single-node cluster and waits until it serves requests.
pub async fn start_initialized(change: impl FnOnce(&mut NodeConfig)) -> TestNode {
    initialize(start(change).await).await
}

fn initialize(mut server: TestNode) -> LocalBoxFuture<'static, TestNode> {
    Box::pin(async move {
        server.admin.init(v1::InitRequest::default()).await.unwrap();
        wait_until_serving(&server).await;
        server
    })
}

fn wait_until_serving(server: &TestNode) -> LocalBoxFuture<'_, ()> {
    eventually("the node to serve", async move || server.kv.clone().get(get("is it there?")).await.ok().map(drop))
}

/// Waits until a node belongs to a cluster.
pub async fn wait_for_membership(node: &Node) {
    let mut progress = node.progress();
    let member = progress.wait_for(|progress| matches!(progress, Progress::Member(_)));
    if soon("the node to be a member", member).await.is_err() {
        panic!("the node stopped before it was a member: {:?}", *node.progress().borrow());
    }
}

/// Returns an SDK client that talks only to `node`.
pub fn single_node_client(node: &Node) -> LocalBoxFuture<'_, Client> {
    let mut options = Options::insecure();
    options.discovery = Discovery::Never;
    Box::pin(async move { Client::connect([node.client_address().to_string()], options).await.unwrap() })
}

/// Sends a plaintext GET request, and returns the response with its status line and headers.
pub async fn http_get(address: SocketAddr, path: &str) -> String {
    let (mut stream, mut response) = (TcpStream::connect(address).await.unwrap(), String::new());
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
    soon(path, stream.read_to_string(&mut response)).await.unwrap();
    response
}

pub fn text(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn get(key: &str) -> v1::GetRequest {
    v1::GetRequest { key: text(key), at: None, ..Default::default() }
}

pub fn put(key: &str, value: &str) -> v1::PutRequest {
    v1::PutRequest { key: text(key), value: text(value), request_id: None, ..Default::default() }
}

/// Skips the messages of a stream, and returns the reason of the error that ends it.
pub async fn final_reason<T>(mut stream: Streaming<T>) -> Reason {
    let ended = async {
        loop {
            match stream.message().await {
                Ok(message) => assert!(message.is_some(), "the stream ended without an error"),
                // tonic reports an incomplete last message instead of the status in the trailers.
                Err(status) if status.code() == Code::Internal => {
                    let trailers = stream.trailers().await.unwrap().unwrap_or_else(|| panic!("{status:?}"));
                    return reason(&Status::from_header_map(&trailers.into_headers()).unwrap());
                }
                Err(status) => return reason(&status),
            }
        }
    };
    soon("the end of a stream", ended).await
}

pub fn reason(status: &Status) -> Reason {
    let info = status.get_details_error_info().unwrap_or_else(|| panic!("{status:?} has no reason"));
    assert_eq!(info.domain, DOMAIN);
    let reason: Reason = info.reason.parse().unwrap();
    assert_eq!(reason.code(), status.code());
    reason
}
