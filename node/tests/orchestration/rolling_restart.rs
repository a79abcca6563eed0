//! A rolling restart that is gated by readiness, under traffic that passes through a load balancer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_client::{Client, Discovery, Options, Readiness, readiness};
use flotilla_node::config::NodeConfig;
use flotilla_node::run::Node;
use flotilla_types::keys;
use parking_lot::Mutex;
use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::lifecycle::traffic;
use crate::test_node::{Cluster, eventually, flotilla, ports, single_node_client, start_node};

/// Starts a TCP proxy. `route` receives the first byte of a connection and returns its target, or `None` to close it.
async fn proxy<F>(tasks: &mut JoinSet<()>, route: impl Fn(u8) -> F + Clone + Send + 'static) -> String
where
    F: Future<Output = Option<SocketAddr>> + Send,
{
    let listener = ports::listen().await;
    let address = listener.local_addr().unwrap().to_string();
    tasks.spawn(async move {
        while let Ok((mut from, _)) = listener.accept().await {
            let route = route.clone();
            tokio::spawn(async move {
                let mut first = [0];
                from.peek(&mut first).await.ok()?;
                let target = route(first[0]);
                let mut to = TcpStream::connect(target.await?).await.ok()?;
                from.set_nodelay(true).and(to.set_nodelay(true)).ok()?;
                copy_bidirectional(&mut from, &mut to).await.ok()
            });
        }
    });
    address
}

async fn is_ready(address: SocketAddr) -> bool {
    matches!(readiness(&address.to_string(), &Options::insecure()).await, Ok(Readiness::Ready))
}

async fn wait_until_ready(cluster: &Cluster, id: u64) {
    let (code, text) = flotilla(cluster.running[&id].client_address(), "ready --wait=2m").await;
    assert!(code == 0 && text.ends_with("is ready\n"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readiness_gates_a_rolling_restart_that_fails_no_request() {
    let mut cluster = Cluster::of_three().await;
    for id in 1..=3 {
        wait_until_ready(&cluster, id).await;
    }
    // The load balancer prefers the highest id, so the client is connected to each node that is about to stop.
    let backends: Vec<_> = cluster.running.values().rev().map(Node::client_address).collect();
    let mut proxies = JoinSet::new();
    let balancer = proxy(&mut proxies, move |_| {
        let backends = backends.clone();
        async move {
            for backend in backends {
                if is_ready(backend).await {
                    return Some(backend);
                }
            }
            None
        }
    });
    let mut options = Options::insecure();
    options.discovery = Discovery::Never;
    let client = Client::connect([balancer.await], options).await.unwrap().with_timeout(Duration::from_secs(60));
    let (stop, mut writers) = (CancellationToken::new(), JoinSet::new());
    for key in ["a", "b"] {
        writers.spawn(traffic(client.clone(), key.to_owned(), stop.clone()));
    }

    // Node 3 misses a split, so it has no replica at all of the new range.
    cluster.stop(3).await;
    let admin = single_node_client(&cluster.running[&1]).await;
    let new_range = admin.split(&keys::user(b"b")).await.unwrap().right.unwrap().range_id;

    // It returns behind a proxy that passes gRPC, whose preface begins with `P`, but no Raft connection.
    let (blocked, target) = (Arc::new(AtomicBool::new(true)), Arc::new(Mutex::new(None)));
    let (is_blocked, current_target) = (Arc::clone(&blocked), Arc::clone(&target));
    let filter = proxy(&mut proxies, move |first| {
        let passes = first == b'P' || !is_blocked.load(Ordering::Relaxed);
        std::future::ready(current_target.lock().filter(|_| passes))
    });
    let config = NodeConfig { peer_advertise: Some(filter.await), ..cluster.config(3) };
    let node = start_node(config).await;
    *target.lock() = Some(node.peer_address());
    let waits_for_replicas = async || {
        let reason = node.not_ready().expect("the node is ready although its replicas receive nothing");
        // The reason names only five ranges, so it omits the new one if more are behind.
        let includes_new_range = reason.contains(&new_range.to_string())
            || ["in 6 ranges", "in 7 ranges"].iter().any(|count| reason.contains(count));
        (reason.contains("catch up") && includes_new_range).then_some(())
    };
    eventually("the node to wait for its replicas", waits_for_replicas).await;
    let (code, text) = flotilla(node.client_address(), "ready").await;
    assert!(code == 1 && text.contains("catch up"), "{text}");
    assert!(!admin.can_stop(&[2]).await.unwrap().safe);
    blocked.store(false, Ordering::Relaxed);
    cluster.running.insert(3, node);
    wait_until_ready(&cluster, 3).await;

    // The new range now depends on node 3 for its quorum.
    cluster.stop(2).await;
    client.put("c", "written without node 2").await.unwrap();
    cluster.restart(2).await;
    wait_until_ready(&cluster, 2).await;
    stop.cancel();
    assert!(writers.join_all().await.iter().all(|count| *count > 0));

    let third = cluster.running[&3].client_address();
    let admin = single_node_client(&cluster.running[&1]).await;
    admin.drain_node(3, true).await.unwrap();
    assert!(!is_ready(third).await, "a node is not ready from the moment that its drain is acknowledged");
    admin.recommission_nodes(&[3]).await.unwrap();
    // The announcement of the change can time out, and the node's own poll needs a quorum.
    wait_until_ready(&cluster, 3).await;
    cluster.stop(1).await;
    let (code, text) = flotilla(third, "node ls").await;
    assert!(code == 0 && !text.contains("cut off") && is_ready(third).await, "two nodes are a majority: {text}");
    eventually("the check to pass", async || (flotilla(third, "status --check").await.0 == 0).then_some(())).await;

    cluster.stop(2).await;
    eventually("the minority to leave the load balancer", async || (!is_ready(third).await).then_some(())).await;
    for (command, status, expected) in [
        ("ready", 1, "cut off"),
        ("node ls", 0, "node 3 is cut off"),
        ("status", 0, "node 3 is cut off"),
        ("status --check --timeout 2s", 1, "quorum lost"),
    ] {
        let (code, text) = flotilla(third, command).await;
        assert!(code == status && text.contains(expected), "{command}: {text}");
    }
    // A node that is not ready still serves its peers.
    cluster.restart(2).await;
    wait_until_ready(&cluster, 2).await;
    wait_until_ready(&cluster, 3).await;
    cluster.shut_down().await;
}

#[test]
fn stopping_node_is_not_ready_but_serves_during_the_drain_wait() {
    // The wait never ends, so the store is closed when the runtime is dropped. The directory must outlive that.
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let mut config = NodeConfig::local(dir.path().to_owned());
        config.gateway.drain_wait = Duration::from_secs(3600);
        let node = start_node(config).await;
        node.init().await.unwrap();
        let (address, client) = (node.client_address(), single_node_client(&node).await);
        eventually("the node to be ready", async || is_ready(address).await.then_some(())).await;
        let stopping = tokio::spawn(node.stop());
        eventually("the node to be not ready", async || (!is_ready(address).await).then_some(())).await;
        client.put("key", "value").await.unwrap();
        assert!(!stopping.is_finished());
    });
}
