//! `flotilla init` as an orchestrator runs it: before the nodes are up, concurrently, and again later.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use flotilla_node::config::NodeConfig;
use flotilla_node::run::Node;
use tokio::process::Command;

use crate::lifecycle::flotilla;
use crate::test_node::wait_for_membership;

/// Returns an unused address. No other test binds to this IP address, so the port stays free.
fn free_address(host: u8) -> SocketAddr {
    TcpListener::bind(format!("127.0.43.{host}:0")).unwrap().local_addr().unwrap()
}

/// Runs an `init` that must time out, and returns its error.
async fn failed_init(host: SocketAddr) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_flotilla"));
    let output = command.args(["init", "--insecure", "--timeout=2s", "--host", &host.to_string()]).output().await;
    let output = output.unwrap();
    assert_eq!(output.status.code(), Some(2));
    String::from_utf8(output.stderr).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_waits_for_the_nodes_and_creates_one_cluster() {
    let (clients, peers) = ([1, 2].map(free_address), [3, 4].map(free_address));
    let start = async |n: usize, dir: &Path| {
        let (listen, peer_listen) = (clients[n].to_string(), peers[n].to_string());
        let join = peers.iter().map(ToString::to_string).collect();
        Node::start(NodeConfig { listen, peer_listen, join, ..NodeConfig::local(dir.to_owned()) }, None).await.unwrap()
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
