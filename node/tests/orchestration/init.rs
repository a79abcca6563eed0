//! `flotilla init` as an orchestrator runs it: before the nodes are up, concurrently, and again later.

use std::net::SocketAddr;
use std::path::Path;

use flotilla_node::config::NodeConfig;

use crate::test_node::process::client_command;
use crate::test_node::{flotilla, ports, start_node, wait_for_membership};

/// Runs an `init` that must time out, and returns its error.
async fn failed_init(host: SocketAddr) -> String {
    let output = client_command(host, "init --timeout=2s").await;
    assert_eq!(output.status.code(), Some(2));
    String::from_utf8(output.stderr).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_waits_for_the_nodes_and_creates_one_cluster() {
    let [clients, peers] = [(); 2].map(|()| [ports::reserve(), ports::reserve()]);
    let start = async |n: usize, dir: &Path| {
        let mut config = NodeConfig::local(dir.to_owned());
        (config.gateway.listen, config.peer_listen) = (clients[n].to_string(), peers[n].to_string());
        config.gateway.join = peers.iter().map(ToString::to_string).collect();
        start_node(config).await
    };
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let first = start(0, dirs[0].path()).await;
    let (on_first, on_second) = tokio::join!(failed_init(clients[0]), failed_init(clients[1]));
    assert!(on_first.contains("gave up after 2s") && on_first.contains(&peers[1].to_string()), "{on_first}");
    assert!(on_second.contains("gave up after 2s") && on_second.contains(&clients[1].to_string()), "{on_second}");

    let inits = [0, 0, 1, 1].map(|n| (n, tokio::spawn(flotilla(clients[n], "init"))));
    let second = start(1, dirs[1].path()).await;
    let mut creators = Vec::new();
    for (n, init) in inits {
        let (code, text) = init.await.unwrap();
        assert_eq!(code, 0, "{text}");
        creators.extend(text.contains("initialized cluster").then_some(n));
    }
    assert_eq!(creators.len(), 1);
    wait_for_membership(&first).await;
    wait_for_membership(&second).await;
    let cluster = first.progress().borrow().clone();
    assert_eq!(*second.progress().borrow(), cluster);

    // The node that joined loses its volume. The other one holds the only replicas.
    let (creator, joined, n) = if creators == [0] { (first, second, 1) } else { (second, first, 0) };
    joined.stop().await.unwrap();
    let joined = start(n, dirs[2].path()).await;
    let (code, text) = flotilla(clients[n], "init").await;
    assert!(code == 0 && text.contains("already initialized"), "{text}");
    wait_for_membership(&joined).await;
    assert_eq!(*joined.progress().borrow(), cluster);
    joined.stop().await.unwrap();
    creator.stop().await.unwrap();
}
