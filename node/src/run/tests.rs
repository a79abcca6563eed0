//! Tests that a node's background work does not end silently.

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
