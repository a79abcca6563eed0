//! Tests that nodes find each other again after their addresses change. Every start uses new ephemeral ports.

use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_client::{Client, Discovery, Options};
use flotilla_proto::v1::{Range, ReplicaDescriptor, ReplicaKind};
use flotilla_types::KeySpan;
use futures::future::join_all;

use crate::config::NodeConfig;
use crate::run::{Node, Progress};

const TIMEOUT: Duration = Duration::from_secs(180);

async fn node(dir: &Path, join: &[&Node]) -> Node {
    let mut config = NodeConfig::local(dir.to_owned());
    config.gateway.join = join.iter().map(|node| node.peer_address().to_string()).collect();
    Node::start(config, None).await.unwrap()
}

/// Waits until `node` reports `count` live nodes, including itself.
async fn wait_for_live_nodes(node: &Node, count: usize) {
    let mut progress = node.progress();
    let member = progress.wait_for(|progress| matches!(progress, Progress::Member(_)));
    tokio::time::timeout(TIMEOUT, member).await.unwrap().unwrap();
    // Query only this node, because the others may reach more peers.
    let mut options = Options::insecure();
    options.discovery = Discovery::Never;
    let client = Client::connect([node.client_address().to_string()], options).await.unwrap();
    let start = Instant::now();
    loop {
        let nodes = client.nodes().await.unwrap_or_default();
        if nodes.iter().filter(|node| node.live).count() == count {
            return;
        }
        assert!(start.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?} waiting for {count} live nodes: {nodes:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until every range has three voters.
async fn wait_for_replication(node: &Node) {
    let client = Client::connect([node.client_address().to_string()], Options::insecure()).await.unwrap();
    let votes = |replica: &&ReplicaDescriptor| replica.kind() == ReplicaKind::Voter;
    let is_full =
        |range: &Range| range.descriptor.as_ref().is_some_and(|found| found.replicas.iter().filter(votes).count() == 3);
    let start = Instant::now();
    while !client.ranges(&KeySpan::ALL, 0).await.is_ok_and(|ranges| ranges.iter().all(is_full)) {
        assert!(start.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?} waiting for three voters per range");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_find_each_other_after_both_change_address() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let first = node(dirs[0].path(), &[]).await;
    first.init().await.unwrap();
    let second = node(dirs[1].path(), &[&first]).await;
    let third = node(dirs[2].path(), &[&first]).await;
    wait_for_live_nodes(&second, 3).await;
    wait_for_live_nodes(&third, 3).await;
    second.stop().await.unwrap();
    third.stop().await.unwrap();
    let second = node(dirs[1].path(), &[]).await;
    let third = node(dirs[2].path(), &[]).await;
    wait_for_live_nodes(&second, 3).await;
    wait_for_live_nodes(&third, 3).await;
    for node in [third, second, first] {
        node.stop().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_reforms_through_join_after_all_addresses_change() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    for new in [true, false] {
        let first = node(dirs[0].path(), &[]).await;
        if new {
            first.init().await.unwrap();
        }
        let second = node(dirs[1].path(), &[&first]).await;
        let third = node(dirs[2].path(), &[&first]).await;
        let nodes = [third, second, first];
        for node in &nodes {
            wait_for_live_nodes(node, 3).await;
        }
        if new {
            // After this, any node may lead the system range, although two of them have only the first node in
            // `--join`.
            wait_for_replication(&nodes[2]).await;
        }
        for stopped in join_all(nodes.map(Node::stop)).await {
            stopped.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_recovers_lost_peer_directory_through_join() {
    let dirs: Vec<_> = (0..2).map(|_| tempfile::tempdir().unwrap()).collect();
    let first = node(dirs[0].path(), &[]).await;
    first.init().await.unwrap();
    let second = node(dirs[1].path(), &[&first]).await;
    wait_for_live_nodes(&second, 2).await;
    second.stop().await.unwrap();
    std::fs::remove_file(dirs[1].path().join("peers.json")).unwrap();
    let second = node(dirs[1].path(), &[&first]).await;
    wait_for_live_nodes(&second, 2).await;
    for node in [second, first] {
        node.stop().await.unwrap();
    }
}
