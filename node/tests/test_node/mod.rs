//! Test helpers: a single node on a real socket, with generated gRPC clients.

#![allow(unreachable_pub)]

pub mod secure;
pub mod slow_link;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_client::{Client, Discovery, Options};
use flotilla_node::config::NodeConfig;
use flotilla_node::run::{Node, Progress};
use flotilla_node::store::OnFailure;
use flotilla_proto::reason::{DOMAIN, Reason};
use flotilla_proto::v1;
use flotilla_proto::v1::admin_client::AdminClient;
use flotilla_proto::v1::kv_client::KvClient;
use tonic::Status;
use tonic::transport::Channel;
use tonic_types::StatusExt;

pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Polls until `poll` returns a value.
pub async fn eventually<T, F: Future<Output = Option<T>>>(what: &str, mut poll: impl FnMut() -> F) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = poll().await {
            return found;
        }
        assert!(start.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?} waiting for {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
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
    config.liveness.support_duration = Duration::from_secs(10);
    config
}

pub async fn start(change: impl FnOnce(&mut NodeConfig)) -> TestNode {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let mut config = stall_tolerant_config(dir.path().join("store"));
    // A dropped node stops in the background, and its last flush fails because the directory is gone by then.
    let weak_dir = Arc::downgrade(&dir);
    config.on_failure = OnFailure::new(move |failure| {
        if weak_dir.strong_count() > 0 {
            eprintln!("fatal store failure: {failure}");
        }
    });
    change(&mut config);
    let node = Node::start(config, None).await.unwrap();
    let channel = Channel::from_shared(format!("http://{}", node.client_address())).unwrap().connect_lazy();
    let kv = KvClient::new(channel.clone()).max_decoding_message_size(20 << 20);
    TestNode { node, kv, admin: AdminClient::new(channel), _dir: dir }
}

/// Starts a single-node cluster and waits until it serves requests.
pub async fn cluster(change: impl FnOnce(&mut NodeConfig)) -> TestNode {
    let mut server = start(change).await;
    server.admin.init(v1::InitRequest::default()).await.unwrap();
    let started = Instant::now();
    while server.kv.get(get("is it there?")).await.is_err() {
        assert!(started.elapsed() < Duration::from_secs(60), "timed out waiting for the node to serve");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    server
}

/// Waits until a node belongs to a cluster.
pub async fn wait_for_membership(node: &Node) {
    let mut progress = node.progress();
    let member = progress.wait_for(|progress| matches!(progress, Progress::Member(_)));
    tokio::time::timeout(Duration::from_secs(120), member).await.unwrap().unwrap();
}

/// Returns an SDK client that talks only to `node`.
pub async fn single_node_client(node: &Node) -> Client {
    let mut options = Options::insecure();
    options.discovery = Discovery::Never;
    Client::connect([node.client_address().to_string()], options).await.unwrap()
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

pub fn reason(status: &Status) -> Reason {
    let info = status.get_details_error_info().unwrap_or_else(|| panic!("{status:?} has no reason"));
    assert_eq!(info.domain, DOMAIN);
    let reason: Reason = info.reason.parse().unwrap();
    assert_eq!(reason.code(), status.code());
    reason
}
