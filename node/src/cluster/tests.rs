//! Tests that nodes find each other again after their addresses change. Every start uses new ephemeral ports.

use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_client::{Client, Options};
use flotilla_proto::v1::{Range, ReplicaDescriptor, ReplicaKind};
use flotilla_types::KeySpan;
use futures::future::join_all;

use crate::config::NodeConfig;
use crate::run::{Node, Progress};

const PATIENCE: Duration = Duration::from_secs(180);

async fn node(dir: &Path, join: &[&Node]) -> Node {
    let mut config = NodeConfig::local(dir.to_owned());
    config.join = join.iter().map(|node| node.peer_address().to_string()).collect();
    Node::start(config, None).await.unwrap()
}

/// Waits until `node` reports `count` live nodes, including itself.
async fn reaches(node: &Node, count: usize) {
    let mut progress = node.progress();
    let member = progress.wait_for(|progress| matches!(progress, Progress::Member(_)));
    tokio::time::timeout(PATIENCE, member).await.unwrap().unwrap();
    // Query only this node, because the others may reach more peers.
    let mut options = Options::default();
    options.learn_nodes = false;
    let client = Client::connect_with([node.client_address().to_string()], options).await.unwrap();
    let start = Instant::now();
    loop {
        let nodes = client.nodes().await.unwrap_or_default();
        if nodes.iter().filter(|node| node.live).count() == count {
            return;
        }
        assert!(start.elapsed() < PATIENCE, "{PATIENCE:?} passed without {count} nodes: {nodes:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until every range has three voters.
async fn is_spread(node: &Node) {
    let client = Client::connect([node.client_address().to_string()]).await.unwrap();
    let votes = |replica: &&ReplicaDescriptor| replica.kind() == ReplicaKind::Voter;
    let is_full =
        |range: &Range| range.descriptor.as_ref().is_some_and(|found| found.replicas.iter().filter(votes).count() == 3);
    let start = Instant::now();
    while !client.ranges(&KeySpan::ALL, 0).await.is_ok_and(|ranges| ranges.iter().all(is_full)) {
        assert!(start.elapsed() < PATIENCE, "{PATIENCE:?} passed without three voters of every range");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_that_moved_while_both_were_down_find_each_other() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let first = node(dirs[0].path(), &[]).await;
    first.init().await.unwrap();
    let second = node(dirs[1].path(), &[&first]).await;
    let third = node(dirs[2].path(), &[&first]).await;
    reaches(&second, 3).await;
    reaches(&third, 3).await;
    second.stop().await.unwrap();
    third.stop().await.unwrap();
    let second = node(dirs[1].path(), &[]).await;
    let third = node(dirs[2].path(), &[]).await;
    reaches(&second, 3).await;
    reaches(&third, 3).await;
    for node in [third, second, first] {
        node.stop().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_whose_nodes_all_moved_while_it_was_down_finds_itself_by_join() {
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
            reaches(node, 3).await;
        }
        if new {
            // After this, any node may lead the system range, although two of them have only the first node in
            // `--join`.
            is_spread(&nodes[2]).await;
        }
        for stopped in join_all(nodes.map(Node::stop)).await {
            stopped.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_its_list_of_peers_asks_the_nodes_of_join() {
    let dirs: Vec<_> = (0..2).map(|_| tempfile::tempdir().unwrap()).collect();
    let first = node(dirs[0].path(), &[]).await;
    first.init().await.unwrap();
    let second = node(dirs[1].path(), &[&first]).await;
    reaches(&second, 2).await;
    second.stop().await.unwrap();
    std::fs::remove_file(dirs[1].path().join("peers.json")).unwrap();
    let second = node(dirs[1].path(), &[&first]).await;
    reaches(&second, 2).await;
    for node in [second, first] {
        node.stop().await.unwrap();
    }
}
