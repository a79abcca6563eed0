//! Tests that a node's background work does not end silently, and that blocked threads delay no other kind of work.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use flotilla_kv::{ScanRequest, TxnOptions};
use flotilla_proto::v1::{self, kv_client::KvClient};
use flotilla_range::event::{ReadClass, ReadTask};
use flotilla_storage::engine::Reader;
use flotilla_types::{BatchOp, KeySpan, Wait, Write, keys};
use tokio_postgres::error::SqlState;

use super::*;
use crate::rpc::NodeContext as _;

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
    let mut config = NodeConfig::local(dirs[1].path().to_owned());
    config.gateway.join = vec![first.peer_address().to_string()];
    let second = Node::start(config, None).await.unwrap();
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
    let mut config = NodeConfig::local(dir.path().to_owned());
    config.gateway.sql_listen = Some("127.0.0.1:0".to_owned());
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

/// Blocks the threads of the read pool's classes `Bulk` and `Background` until the returned senders are dropped.
async fn block_background_threads(node: &Node, bulk_threads: usize) -> Vec<crossbeam::channel::Sender<()>> {
    let mut senders = Vec::new();
    for class in std::iter::repeat_n(ReadClass::Bulk, bulk_threads).chain([ReadClass::Background]) {
        let ((unblock, unblocked), (start, started)) = (crossbeam::channel::bounded::<()>(0), oneshot::channel());
        let block = move |_: &dyn Reader| {
            start.send(()).unwrap();
            unblocked.iter().count()
        };
        let (task, _handle) = ReadTask::new(RangeId(1), class, block, |_| 0);
        node.context.store().unwrap().submit_read(task);
        started.await.unwrap();
        senders.push(unblock);
    }
    senders
}

async fn sql_client(node: &Node) -> Result<tokio_postgres::Client, tokio_postgres::Error> {
    let url = format!("postgresql://root@{}/flotilla", node.sql_address().unwrap());
    let (client, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

#[tokio::test]
async fn only_large_scans_wait_while_the_background_threads_are_blocked() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = NodeConfig::local(dir.path().to_owned());
    config.gateway.sql_listen = Some("127.0.0.1:0".to_owned());
    // A slow machine must cause no timeouts.
    config.gateway.admission.timeout = 4 * TIMEOUT;
    config.liveness =
        flotilla_range::liveness::LivenessConfig::with_one_pace(Duration::from_secs(10), Duration::from_millis(800));
    let bulk_threads = config.read_pool.scan_threads.get();
    let node = Node::start(config, None).await.unwrap();
    node.init().await.unwrap();
    let started = std::time::Instant::now();
    let sql = loop {
        match sql_client(&node).await {
            Ok(client) => break client,
            Err(error) => assert!(started.elapsed() < 4 * TIMEOUT, "{error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    let router = node.context.router().unwrap();
    let deadline = || router.clock().mono() + 4 * TIMEOUT;
    let key = |number: u32| keys::user(format!("{number:04}").as_bytes());
    let span = |start, end| KeySpan { start: key(start), end: key(end) };
    let unblock = block_background_threads(&node, bulk_threads).await;

    // The table and the keys each begin with 1,500 deleted rows. After the flush, none of them is cached.
    sql.batch_execute("CREATE TABLE t (k int PRIMARY KEY)").await.unwrap();
    sql.batch_execute("INSERT INTO t SELECT generate_series(1, 5700)").await.unwrap();
    sql.batch_execute("DELETE FROM t WHERE k <= 1500").await.unwrap();
    let ops = (0..7500).map(|number| BatchOp::Put { key: key(number), value: Bytes::from_static(b"v") }).collect();
    router.write(router.request_id().unwrap(), Write::Batch { ops }, deadline()).await.unwrap();
    router.delete_range_atomically(router.request_id().unwrap(), span(0, 1500), 0, &[], deadline()).await.unwrap();
    node.context.store().unwrap().with_engines(|engine, _| engine.flush()).unwrap().unwrap();

    assert!(router.owner(&key(0), deadline()).await.unwrap().span.contains(&key(0)));
    let sql = sql_client(&node).await.unwrap();
    assert_eq!(sql.query("SELECT k FROM t ORDER BY k LIMIT 100", &[]).await.unwrap().len(), 100);
    let mut txn = router.begin(TxnOptions::default()).unwrap();
    let short = ScanRequest { span: span(0, 7500), reverse: false, rows_max: 100, bytes_max: 1 << 20, at: None };
    assert_eq!(txn.scan(short, Wait::Block, deadline()).await.unwrap().rows.len(), 100);
    txn.write(key(9000), None, Wait::Block, deadline()).await.unwrap();
    txn.forward_to(router.clock().now().unwrap(), deadline()).await.unwrap();
    txn.commit(deadline()).await.unwrap();

    // The second scan of this statement is in the background, because the first has returned 4,200 rows.
    let large = "SELECT count(*) FROM (SELECT k FROM t UNION ALL SELECT k FROM t) twice";
    let error = sql.batch_execute(&format!("SET LOCAL statement_timeout = '2s'; {large}")).await.unwrap_err();
    assert_eq!(error.code(), Some(&SqlState::QUERY_CANCELED));
    let mut kv = KvClient::connect(format!("http://{}", node.client_address())).await.unwrap();
    let request = v1::ScanRequest { chunk_bytes: 8 << 10, ..v1::ScanRequest::default() };
    let (mut chunks, mut rows) = (kv.scan(request).await.unwrap().into_inner(), 0);
    while rows < 4096 {
        rows += chunks.message().await.unwrap().unwrap().rows.len();
    }
    assert!(tokio::time::timeout(Duration::from_millis(200), chunks.message()).await.is_err());

    drop(unblock);
    while let Some(chunk) = chunks.message().await.unwrap() {
        rows += chunk.rows.len();
    }
    assert_eq!((rows, sql.query_one(large, &[]).await.unwrap().get::<_, i64>(0)), (6000, 8400));
    drop((sql, kv, chunks));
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
