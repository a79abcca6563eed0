//! Tests of multi-node clusters in one process, with real sockets and disks, accessed through the SDK.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Client, HistoricalRead, Options, Reason, TxnOptions, Wait};
use flotilla_node::cluster::InitRejected;
use flotilla_node::config::NodeConfig;
use flotilla_node::run::Node;
use flotilla_proto::v1::{RangeDescriptor, ReplicaDescriptor, ReplicaKind};
use flotilla_storage::engine::{Engine, WriteBatch};
use flotilla_storage::mvcc;
use flotilla_storage::rocks::{RocksEngine, RocksOptions};
use flotilla_storage::state::Verdict;
use flotilla_types::{KeySpan, RangeId, keys};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::test_node::{
    Cluster, TIMEOUT, eventually, ports, single_node_client, start_node, stop_all, wait_for_membership,
};

async fn node(dir: &Path, join: &[&Node]) -> Node {
    let mut config = NodeConfig::local(dir.to_owned());
    config.gateway.join = join.iter().map(|node| node.peer_address().to_string()).collect();
    start_node(config).await
}

/// Starts a three-node cluster. Returns the data directories and the nodes.
async fn three_nodes() -> (Vec<tempfile::TempDir>, [Node; 3]) {
    let mut cluster = Cluster::builder(3).start().await;
    let nodes = [1, 2, 3].map(|id| cluster.running.remove(&id).unwrap());
    (cluster.dirs, nodes)
}

async fn client(nodes: &[&Node]) -> Client {
    Client::connect(nodes.iter().map(|node| node.client_address().to_string()), Options::insecure()).await.unwrap()
}

/// Returns all ranges if each has three voters. With two voters and a learner, a range could not survive losing a node.
async fn fully_replicated(all: &Client) -> Option<Vec<RangeDescriptor>> {
    let ranges = all.ranges(&KeySpan::ALL, 0).await.ok()?;
    let descriptors: Vec<_> = ranges.into_iter().filter_map(|range| range.descriptor).collect();
    let votes = |replica: &ReplicaDescriptor| replica.kind() == ReplicaKind::Voter;
    let full = |range: &RangeDescriptor| range.replicas.len() == 3 && range.replicas.iter().all(votes);
    (descriptors.len() == 6 && descriptors.iter().all(full)).then_some(descriptors)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_node_in_the_join_list_does_not_delay_the_next() {
    let dir = tempfile::tempdir().unwrap();
    let (hung, next) = (ports::listen().await, ports::listen().await);
    let mut config = NodeConfig::local(dir.path().to_owned());
    config.gateway.join = [&hung, &next].map(|listener| listener.local_addr().unwrap().to_string()).into();
    let joining = start_node(config).await;
    let ((mut first, _), mut sink) = (hung.accept().await.unwrap(), tokio::io::sink());
    tokio::select! {
        _ = next.accept() => {}
        _ = tokio::io::copy(&mut first, &mut sink) => panic!("the node waited until it gave up on the first address"),
    }
    joining.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_of_three_survives_losing_first_node() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let first = node(dirs[0].path(), &[]).await;
    let cluster = first.init().await.unwrap();
    assert_eq!(first.init().await, Err(InitRejected::Member(cluster)));
    let second = node(dirs[1].path(), &[&first]).await;
    let third = node(dirs[2].path(), &[&first, &second]).await;
    for member in [&second, &third] {
        wait_for_membership(member).await;
        assert_eq!(member.init().await, Err(InitRejected::Member(cluster)), "a member rejects init");
    }
    let all = client(&[&first, &second, &third]).await;
    let put = |key: &'static [u8], value: &'static [u8]| {
        let all = all.clone();
        async move { all.put(Bytes::from_static(key), Bytes::from_static(value)).await.ok().map(drop) }
    };
    eventually("a write", || put(b"k", b"v")).await;
    eventually("three voters of every range", || fully_replicated(&all)).await;
    first.stop().await.unwrap();
    let rest = client(&[&second, &third]).await;
    let read = || async { rest.get(Bytes::from_static(b"k")).await.ok()?.map(|row| row.value) };
    assert_eq!(eventually("a read", read).await, Bytes::from_static(b"v"));
    let again = node(dirs[0].path(), &[]).await;
    wait_for_membership(&again).await;
    let one = client(&[&again]).await;
    let read = || async { one.get(Bytes::from_static(b"k")).await.ok()?.map(|row| row.value) };
    assert_eq!(eventually("a read through the node that came back", read).await, Bytes::from_static(b"v"));
    stop_all(vec![again, second, third]).await;
}

/// Runs every kind of request until `done` is set, and returns the number of rounds. No request may fail. All workers
/// increment one counter in their transactions, so they wait for each other's locks.
async fn work_until(client: Client, worker: usize, done: Arc<AtomicBool>) -> i64 {
    let (key, mut previous, mut rounds) = (format!("worker {worker}"), None, 0);
    while !done.load(Ordering::Relaxed) {
        rounds += 1;
        let next = Some(Bytes::from(format!("round {rounds}")));
        client.compare_and_swap(key.clone(), previous, next.clone()).await.unwrap();
        previous = client.get(key.clone()).await.unwrap().map(|row| row.value);
        assert_eq!(previous, next);
        let txn = client.begin(TxnOptions::default()).await.unwrap();
        txn.put(format!("{key} in a transaction"), "x").await.unwrap();
        txn.commit().await.unwrap();
        client.run(TxnOptions::default(), |txn| async move { txn.increment("counter", 1).await }).await.unwrap();
    }
    rounds
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_while_leaders_and_replicas_move() {
    const USER: u64 = 5;
    let (_dirs, [first, second, third]) = three_nodes().await;
    let all = client(&[&first, &second, &third]).await.with_timeout(TIMEOUT);
    eventually("three voters of every range", || fully_replicated(&all)).await;
    let dir = tempfile::tempdir().unwrap();
    let fourth = node(dir.path(), &[&first]).await;
    wait_for_membership(&fourth).await;
    let nodes = [first, second, third, fourth];
    let (done, mut workers) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
    for (worker, gateway) in nodes.iter().enumerate() {
        workers.spawn(work_until(single_node_client(gateway).await.with_timeout(TIMEOUT), worker, Arc::clone(&done)));
    }
    workers.spawn(work_until(all.clone(), nodes.len(), Arc::clone(&done)));
    // Each store loses its replica once. The placement driver may interfere, so a failed step is repeated.
    for without in 1..=4 {
        let voters: Vec<u64> = (1..=4).filter(|store| *store != without).collect();
        eventually("a move and two transfers", || async {
            all.change_replicas(USER, voters.clone(), Vec::new()).await.ok()?;
            all.transfer_leader(USER, voters[2]).await.ok()?;
            all.transfer_leader(USER, voters[0]).await.ok()
        })
        .await;
    }
    done.store(true, Ordering::Relaxed);
    let rounds: i64 = workers.join_all().await.into_iter().sum();
    assert_eq!(all.increment("counter", 0).await.unwrap(), rounds);
    stop_all(nodes.into()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_is_rejected_on_a_node_that_would_create_a_second_cluster() {
    let dirs: Vec<_> = (0..2).map(|_| tempfile::tempdir().unwrap()).collect();
    let first = node(dirs[0].path(), &[]).await;
    let second = node(dirs[1].path(), &[&first]).await;
    let unlisted = second.init().await.unwrap_err();
    assert!(unlisted.to_string().contains("not in its own --join list"), "{unlisted}");
    let cluster = first.init().await.unwrap();
    second.init().await.unwrap_err();
    wait_for_membership(&second).await;
    assert_eq!(second.init().await, Err(InitRejected::Member(cluster)));
    stop_all(vec![second, first]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_rolls_back_open_transactions() {
    // By default, shutdown allows one second for rollbacks, which a stalled machine may miss.
    let builder = Cluster::builder(3).configure(|id, config| {
        if id == 1 {
            config.rollback_timeout = TIMEOUT;
        }
    });
    let mut cluster = builder.start().await;
    let [first, second, third] = [1, 2, 3].map(|id| cluster.running.remove(&id).unwrap());
    let rest = client(&[&second, &third]).await;
    let put = || async { rest.put(Bytes::from_static(b"k"), Bytes::from_static(b"v")).await.ok() };
    eventually("a write", put).await;
    eventually("three voters of every range", || fully_replicated(&rest)).await;
    let gateway = single_node_client(&first).await;
    let lock = || async {
        let open = gateway.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() }).await.ok()?;
        open.put(Bytes::from_static(b"k"), Bytes::from_static(b"w")).await.ok()?;
        Some(open)
    };
    let _open = eventually("a lock", lock).await;
    first.stop().await.unwrap();
    // Use `Wait::Error`, so that a leftover lock fails the read instead of blocking it.
    let read = || async {
        let txn = rest.begin(TxnOptions::default()).await.ok()?;
        match txn.with_wait(Wait::Error).get_for_update(Bytes::from_static(b"k")).await {
            Err(error) if error.reason() == Some(Reason::Locked) => Some(Err(error)),
            read => read.ok()?.map(Ok),
        }
    };
    let read = eventually("a read", read).await.expect("the shutdown has released the lock");
    assert_eq!(read.value, Bytes::from_static(b"v"));
    stop_all(vec![second, third]).await;
}

/// The fourth node has no replicas, so it cannot learn of its clock skew from peers that support it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_slow_clock_detects_skew_without_stale_reads() {
    let (_dirs, [first, second, third]) = three_nodes().await;
    let healthy = single_node_client(&first).await;
    eventually("three voters of every range", || fully_replicated(&healthy)).await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = NodeConfig::local(dir.path().to_owned());
    config.gateway.join = vec![first.peer_address().to_string()];
    config.gateway.clock_skew_ms = -60_000;
    let fourth = start_node(config).await;
    wait_for_membership(&fourth).await;
    let put = || async { healthy.put(Bytes::from_static(b"k"), Bytes::from_static(b"v")).await.ok() };
    eventually("a write", put).await;
    let behind = single_node_client(&fourth).await.with_timeout(Duration::from_secs(1));
    let distrusts_clock = || async {
        let read = async { behind.begin(TxnOptions::default()).await?.get(Bytes::from_static(b"k")).await };
        match read.await {
            Ok(row) => {
                assert!(row.is_some(), "the read missed an acknowledged write");
                None
            }
            Err(error) => error.to_string().contains("clock cannot be trusted").then_some(()),
        }
    };
    eventually("a node that does not trust its clock", distrusts_clock).await;
    stop_all(vec![fourth, third, second, first]).await;
}

/// The node's own replica serves a follower read, although the range has no leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_node_serves_follower_reads() {
    let (_dirs, [first, second, third]) = three_nodes().await;
    let (all, alone) = (client(&[&first, &second]).await, single_node_client(&third).await);
    let put = |value: &'static [u8]| {
        let all = all.clone();
        async move { all.put(Bytes::from_static(b"k"), Bytes::from_static(value)).await.ok() }
    };
    let wrote = eventually("a write", || put(b"v")).await;
    eventually("three voters of every range", || fully_replicated(&all)).await;
    // Let the third node's router cache the range, and its replica learn a closed timestamp above the first write.
    let long_after = wrote.wall + 5_000_000_000;
    eventually("five seconds of writes", || async { put(b"w").await.filter(|now| now.wall > long_after) }).await;
    assert_eq!(alone.get(Bytes::from_static(b"k")).await.unwrap().unwrap().value, Bytes::from_static(b"w"));
    first.stop().await.unwrap();
    second.stop().await.unwrap();
    let options =
        TxnOptions { historical: Some(HistoricalRead::Within(Duration::from_secs(600))), ..TxnOptions::default() };
    let read = || async { alone.begin(options).await.ok()?.get(Bytes::from_static(b"k")).await.ok()? };
    eventually("a follower read", read).await;
    let then = alone.get_at(Bytes::from_static(b"k"), wrote).await.unwrap().unwrap();
    assert_eq!(then.value, Bytes::from_static(b"v"));
    third.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_replicas_works_while_another_node_hangs() {
    let dirs: Vec<_> = (0..2).map(|_| tempfile::tempdir().unwrap()).collect();
    let first = node(dirs[0].path(), &[]).await;
    first.init().await.unwrap();
    let proxy_listener = ports::listen().await;
    let mut config = NodeConfig::local(dirs[1].path().to_owned());
    config.gateway.join = vec![first.peer_address().to_string()];
    config.peer_advertise = Some(proxy_listener.local_addr().unwrap().to_string());
    let second = start_node(config).await;
    let (behind, hangs) = (second.peer_address(), Arc::new(AtomicBool::new(false)));
    let hung = Arc::clone(&hangs);
    let proxy = tokio::spawn(async move {
        let mut open = JoinSet::new();
        while let Ok((mut from, _)) = proxy_listener.accept().await {
            let blackholed = hung.load(Ordering::Relaxed);
            open.spawn(async move {
                if blackholed {
                    std::future::pending::<()>().await;
                }
                let mut to = TcpStream::connect(behind).await?;
                tokio::io::copy_bidirectional(&mut from, &mut to).await
            });
        }
    });
    let alone = single_node_client(&first).await;
    let both = || async { alone.nodes().await.ok()?.iter().all(|node| node.live).then_some(()) };
    wait_for_membership(&second).await;
    eventually("both nodes to be live", both).await;
    // Existing peer connections stay up, but any new RPC to the second node hangs.
    hangs.store(true, Ordering::Relaxed);
    let change = || async { alone.change_replicas(1, vec![1], Vec::new()).await.ok() };
    eventually("a range on the first node alone", change).await;
    hangs.store(false, Ordering::Relaxed);
    stop_all(vec![second, first]).await;
    proxy.abort();
}

/// Overwrites the newest version of `key` directly in a stopped store's RocksDB, bypassing Raft.
fn corrupt_value(dir: &Path, key: &[u8], to: &[u8]) {
    let options = RocksOptions::with_cache(8 << 20);
    let engine = RocksEngine::open(&dir.join("kv"), options).unwrap();
    let key = keys::user(key);
    let version = mvcc::newest(&engine, &key).unwrap().expect("the replica holds it");
    let mut batch = WriteBatch::default();
    mvcc::write(&mut batch, &key, version.timestamp, Some(to), version.request);
    engine.write(&batch).unwrap();
    engine.flush().unwrap();
}

/// Starts three nodes with consistency checks, stops the third, applies `damage` to its directory and restarts it.
/// Asserts that the damaged replica is detected and replaced.
async fn assert_detected_and_replaced(damage: impl FnOnce(&Path)) {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let first = node(dirs[0].path(), &[]).await;
    first.init_with(&[("consistency_check.interval", "4s")]).await.unwrap();
    let second = node(dirs[1].path(), &[&first]).await;
    let third = node(dirs[2].path(), &[&first, &second]).await;
    wait_for_membership(&second).await;
    wait_for_membership(&third).await;
    let all = client(&[&first, &second]).await;
    let value = Bytes::from(vec![7; 1000]);
    for n in 0..200 {
        let key = Bytes::from(format!("k{n:03}"));
        eventually("a write", || async { all.put(key.clone(), value.clone()).await.ok().map(drop) }).await;
    }
    let before = eventually("three voters of every range", || fully_replicated(&all)).await;
    third.stop().await.unwrap();
    damage(dirs[2].path());
    let third = node(dirs[2].path(), &[&first, &second]).await;
    wait_for_membership(&third).await;
    // Exactly one replica must be new.
    let ids = |ranges: &[RangeDescriptor]| {
        let ids =
            ranges.iter().flat_map(|range| range.replicas.iter().map(|replica| (range.range_id, replica.replica_id)));
        ids.collect::<BTreeSet<_>>()
    };
    let before = ids(&before);
    eventually("a replacement replica", || async {
        let now = ids(&fully_replicated(&all).await?);
        (now.difference(&before).count() == 1).then_some(())
    })
    .await;
    eventually("matching checksums", || async {
        let mut agree = true;
        all.checksum(None, |response| agree &= response.agree).await.ok()?;
        agree.then_some(())
    })
    .await;
    for n in 0..200 {
        let row = all.get(Bytes::from(format!("k{n:03}"))).await.unwrap();
        assert_eq!(row.unwrap().value, value);
    }
    stop_all(vec![third, second, first]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_replica_is_detected_and_replaced() {
    assert_detected_and_replaced(|dir| corrupt_value(dir, b"k100", b"wrong")).await;
}

/// The node can read neither its settings nor the addressing records until it has rechecked their ranges.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_ranges_are_rechecked_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let first = node(dir.path(), &[]).await;
    first.init().await.unwrap();
    first.stop().await.unwrap();
    let engine = RocksEngine::open(&dir.path().join("kv"), RocksOptions::with_cache(8 << 20)).unwrap();
    let (mut batch, verdict) = (WriteBatch::default(), Verdict { inconsistency: None, diverged: true });
    (1..=6).for_each(|range| batch.put(flotilla_storage::keys::verdict(RangeId(range)), verdict.encode()));
    engine.write(&batch).unwrap();
    engine.flush().unwrap();
    drop(engine);

    let restarted = node(dir.path(), &[]).await;
    wait_for_membership(&restarted).await;
    let client = single_node_client(&restarted).await;
    eventually("the user range to serve", || async { client.get(Bytes::from_static(b"k")).await.ok() }).await;
    restarted.stop().await.unwrap();
}
