//! Tests that a node's background work does not end silently, and is not delayed by blocked threads.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);

async fn member(dir: &tempfile::TempDir) -> Node {
    let node = Node::start(NodeConfig::local(dir.path().to_owned()), None).await.unwrap();
    node.init().await.unwrap();
    node.progress().wait_for(|progress| matches!(progress, Progress::Member(_))).await.unwrap();
    node
}

#[tokio::test]
async fn panic_in_a_background_task_stops_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = member(&dir).await;
    node.peers.spawn(async { panic!("injected bug") });
    let ended = tokio::time::timeout(TIMEOUT, node.ended()).await;
    let stopped = node.stop().await;
    assert!(ended.is_ok(), "the node kept running");
    assert_eq!(stopped.unwrap_err().exit_code(), 1);
}

#[tokio::test]
async fn heartbeats_continue_while_the_runtime_that_serves_clients_is_blocked() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let first = member(&dirs[0]).await;
    let join = vec![first.peer_address().to_string()];
    let second = Node::start(NodeConfig { join, ..NodeConfig::local(dirs[1].path().to_owned()) }, None).await.unwrap();
    while first.peers.reachable().is_empty() || second.peers.reachable().is_empty() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // This thread is the runtime of both nodes. Each measurement is a frame and its response on a heartbeat stream.
    for node in [&first, &second] {
        let round_trip = || node.peers.statuses()[0].round_trip;
        let (before, started) = (round_trip(), std::time::Instant::now());
        while round_trip().is_none() || round_trip() == before {
            assert!(started.elapsed() < 4 * TIMEOUT, "no heartbeat was answered: {:?}", node.peers.statuses());
            std::thread::sleep(Duration::from_millis(10));
        }
    }
    second.stop().await.unwrap();
    first.stop().await.unwrap();
}

#[tokio::test]
async fn node_is_not_ready_while_its_sql_threads_are_blocked() {
    let dir = tempfile::tempdir().unwrap();
    let config = NodeConfig { sql_listen: Some("127.0.0.1:0".to_owned()), ..NodeConfig::local(dir.path().to_owned()) };
    let node = Node::start(config, None).await.unwrap();
    let wait_until_stalled_is = async |expected: bool| {
        let started = std::time::Instant::now();
        while node.not_ready().is_some_and(|reason| reason.contains("SQL threads")) != expected {
            assert!(started.elapsed() < 4 * TIMEOUT, "{:?}", node.not_ready());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let threads = node.servers.sql.as_ref().unwrap().runtime();
    let (unblock, blocked) = crossbeam::channel::bounded::<()>(0);
    for blocked in vec![blocked; threads.metrics().num_workers()] {
        threads.spawn(async move { blocked.recv() });
    }
    wait_until_stalled_is(true).await;
    drop(unblock);
    wait_until_stalled_is(false).await;
    node.stop().await.unwrap();
}

#[test]
fn saver_ends_without_a_panic_if_its_node_is_dropped() {
    static PANICKED: AtomicBool = AtomicBool::new(false);
    let previous = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANICKED.fetch_or(std::thread::current().name() == Some("save-peers"), Ordering::SeqCst);
        previous(panic);
    }));
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let directory = Directory::open(dir.path()).unwrap();
    let saver = runtime.block_on(async {
        let saver = member::Saver::start(Arc::clone(&directory));
        while !dir.path().join("peers.json").exists() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        saver
    });
    drop((saver, runtime));
    // Whatever was saving has ended once it has released the directory.
    while Arc::strong_count(&directory) > 1 {
        std::thread::yield_now();
    }
    assert!(!PANICKED.load(Ordering::SeqCst));
}
