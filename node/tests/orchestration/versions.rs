//! Tests a rolling upgrade on real nodes. `NodeConfig::versions` makes this binary act as the next release.

use flotilla_client::{Client, Reason, ScanOptions, Span, Txn, TxnOptions};
use flotilla_node::config::NodeConfig;
use flotilla_node::run::Node;
use flotilla_proto::internal::{self as wire, peer_client::PeerClient};
use flotilla_types::{ClusterVersion, VersionRange};

use crate::lifecycle::assert_refused;
use crate::test_node::{Cluster, eventually, single_node_client, try_start_node};

const OLD: VersionRange = VersionRange::BINARY;
/// Adds a version that exists only in tests.
const NEW: VersionRange = VersionRange::new(OLD.max.0, OLD.max.0 + 1);

/// A cluster that takes a write through each node after every restart.
struct Upgrade {
    cluster: Cluster,
    written: usize,
}

impl Upgrade {
    async fn restart(&mut self, id: u64, versions: VersionRange) {
        self.cluster.stop(id).await;
        self.start(id, versions).await;
    }

    async fn start(&mut self, id: u64, versions: VersionRange) {
        self.cluster.start_with(id, NodeConfig { versions, ..self.cluster.config(id) }).await;
        for node in self.cluster.running.values() {
            self.written += 1;
            let key = format!("row/{}", self.written);
            let write = |txn: Txn| {
                let key = key.clone();
                async move {
                    txn.get_many(["row/0", "row/1"]).await?;
                    txn.put(key, "value").await
                }
            };
            single_node_client(node).await.run(TxnOptions::default(), write).await.unwrap();
        }
    }

    async fn client(&self, id: u64) -> Client {
        single_node_client(&self.cluster.running[&id]).await
    }

    /// Waits until node `id` is connected to all nodes.
    async fn connected_client(&self, id: u64) -> Client {
        let client = self.client(id).await;
        let all_live = || async { client.version_status().await.ok().filter(|s| s.nodes.iter().all(|n| n.live)) };
        eventually("all nodes to respond", all_live).await;
        client
    }

    fn formats(&self) -> Vec<String> {
        self.cluster.dirs.iter().map(|dir| std::fs::read_to_string(dir.path().join("FORMAT")).unwrap()).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_of_two_versions_run_together_roll_back_and_finalize() {
    let cluster = Cluster::of_three_with(|config| config.versions = OLD).await;
    let mut upgrade = Upgrade { cluster, written: 0 };

    // While one node is old, the upgrade cannot be finalized.
    upgrade.restart(1, NEW).await;
    upgrade.restart(2, NEW).await;
    let client = upgrade.connected_client(1).await;
    let status = client.version_status().await.unwrap();
    assert_eq!(status.nodes.iter().map(|node| node.version_max).collect::<Vec<_>>(), [NEW.max.0, NEW.max.0, OLD.max.0]);
    assert_eq!((status.version, status.can_finalize_to), (OLD.max.0, None));
    assert_refused(client.finalize_version().await, Reason::WrongState, "node 3 does not support");

    // A node that is down may come back with either binary.
    upgrade.cluster.stop(3).await;
    assert_refused(client.finalize_version().await, Reason::WrongState, "node 3 does not respond");
    upgrade.start(3, NEW).await;

    // Even with all nodes upgraded, nothing happens by itself, and a node can be rolled back.
    let status = upgrade.connected_client(1).await.version_status().await.unwrap();
    assert_eq!((status.version, status.can_finalize_to), (OLD.max.0, Some(NEW.max.0)));
    assert_eq!(upgrade.formats(), vec![format_file(OLD.max); 3]);
    upgrade.restart(1, OLD).await;
    upgrade.restart(1, NEW).await;

    let client = upgrade.connected_client(2).await;
    let finalized = client.finalize_version().await.unwrap();
    assert_eq!((finalized.version, finalized.changed), (NEW.max.0, true));
    assert_eq!(upgrade.formats(), vec![format_file(NEW.max); 3]);
    assert!(!client.finalize_version().await.unwrap().changed);
    assert_eq!(upgrade.client(3).await.version_status().await.unwrap().version, NEW.max.0);

    // The old binary can neither open a store nor join, and a new node starts at the cluster's version.
    upgrade.cluster.stop(3).await;
    let error = try_start_node(NodeConfig { versions: OLD, ..upgrade.cluster.config(3) }, None).await.err().unwrap();
    assert!(error.exit_code() == 3 && error.to_string().contains("cannot be rolled back"), "{error}");
    let rejection = join_as_old_binary(&upgrade.cluster.running[&1]).await;
    assert!(rejection.message().contains("install a newer one"), "{rejection}");
    upgrade.cluster.add(|config| config.versions = NEW).await;
    assert_eq!(upgrade.formats()[3], upgrade.formats()[0]);

    let rows = client.scan(Span::prefix("row/"), ScanOptions::default()).collect().await.unwrap();
    assert_eq!(rows.len(), upgrade.written);
    upgrade.cluster.shut_down().await;
}

fn format_file(version: ClusterVersion) -> String {
    format!("flotilla store, cluster version {version}\n")
}

/// Sends the join request of the old binary, and returns the rejection.
async fn join_as_old_binary(node: &Node) -> tonic::Status {
    let address = || "127.0.0.1:9".to_owned();
    let contact = wire::Contact {
        peer_address: address(),
        client_address: address(),
        http_address: address(),
        version_min: OLD.min.0,
        version_max: OLD.max.0,
        ..Default::default()
    };
    let request =
        wire::JoinRequest { store_uuid: vec![9; 16].into(), contact: Some(contact), max_offset_ns: 250_000_000 };
    let mut peer = PeerClient::connect(format!("http://{}", node.peer_address())).await.unwrap();
    peer.join(request).await.unwrap_err()
}
