//! Tests that a cluster whose stores are slow, but have not failed, elects leaders and serves requests.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Trace, TxnConfig, TxnOptions};
use flotilla_sim::Cluster;
use flotilla_types::{Key, Wait, Write, keys};

const TIMEOUT: Duration = Duration::from_secs(20);

fn key(name: &str) -> Key {
    keys::user(name.as_bytes())
}

/// Starts three stores that each know the leader of the user range. A commit does not resolve any locks itself.
fn cluster(seed: u64) -> Cluster {
    let txn = TxnConfig { one_phase: false, parallel_commit: false, local_commit: false, ..TxnConfig::default() };
    let mut cluster = Cluster::with_txn_config(seed, 3, txn);
    for gateway in 1..=3 {
        assert_eq!(cluster.put(gateway, &key("a"), "old", TIMEOUT).unwrap().result, Ok(()));
    }
    cluster
}

#[test]
fn split_child_elects_a_leader_although_votes_take_seconds() {
    for seed in 0..3 {
        let mut cluster = cluster(seed);
        cluster.overload(Duration::from_millis(400));
        assert!(cluster.split(&key("m")));
        // The election takes seven iterations, and the start of the lease about six more.
        cluster.run_for(Duration::from_secs(6));
        assert!(cluster.leader(&key("m")).is_some(), "seed {seed}");
        assert_eq!(cluster.failures(), Vec::<String>::new());
    }
}

#[test]
fn writes_to_a_slow_store_are_neither_repeated_nor_relayed() {
    // One of the gateways is the leader's own node.
    for gateway in 1..=3 {
        let mut cluster = cluster(1);
        let relayed = cluster.count("relayed requests");
        cluster.overload(Duration::from_millis(600));
        let attempts = [(); 5].map(|()| {
            let done = cluster.call(gateway, TIMEOUT, |router, deadline| async move {
                let write = Write::Put { key: key("a"), value: Bytes::from_static(b"new") };
                let request = pin!(router.write(router.request_id()?, write, deadline));
                let (written, trace) = Trace::collect(request).await;
                written.map(|_| trace.attempts)
            });
            done.unwrap().result.unwrap()
        });
        assert_eq!(attempts[3..], [1, 1], "gateway {gateway}: {attempts:?}");
        assert_eq!(cluster.count("relayed requests"), relayed);
    }
}

#[test]
fn closed_loop_on_a_live_store_does_not_multiply_its_requests() {
    const WRITES: u32 = 8;
    let mut cluster = cluster(1);
    cluster.overload(Duration::from_millis(700));
    let clients = [1, 2, 3, 1, 2, 3].into_iter().zip(0..).map(|(gateway, n): (u64, u8)| {
        let client = cluster.start(gateway, TIMEOUT * WRITES, move |router, deadline| async move {
            let mut attempts = 0;
            for _ in 0..WRITES {
                let write = Write::Put { key: keys::user(&[n]), value: Bytes::new() };
                let (written, trace) = Trace::collect(pin!(router.write(router.request_id()?, write, deadline))).await;
                attempts += written.map(|_| trace.attempts)?;
            }
            Ok(attempts)
        });
        client.unwrap()
    });
    for client in clients.collect::<Vec<_>>() {
        let attempts = cluster.wait(&client, TIMEOUT * WRITES).unwrap().result.unwrap();
        assert!(attempts <= WRITES * 2, "{attempts} attempts for {WRITES} writes");
    }
}

#[test]
fn read_that_waits_for_a_resolution_on_a_slow_store_reports_the_lock() {
    let mut cluster = cluster(1);
    let leader = cluster.leader(&key("a")).unwrap();
    cluster.delay_resolution(&key("a"), Duration::from_secs(600));
    let committed = cluster.call(leader, TIMEOUT, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        txn.write(key("a"), Some(Bytes::from_static(b"new")), Wait::Block, deadline).await?;
        txn.commit(deadline).await.map(drop)
    });
    assert_eq!(committed.unwrap().result, Ok(()));
    cluster.overload(Duration::from_millis(600));
    let read = cluster.call(leader, TIMEOUT, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        txn.get(key("a"), Wait::Block, deadline).await.map(drop)
    });
    // SQL repeats a step after this error, and fails the statement after any other.
    let result = read.unwrap().result;
    assert!(matches!(result, Err(KvError::Locked(_))), "{result:?}");
}

#[test]
fn write_of_sql_waits_for_a_compaction_backlog() {
    let mut cluster = cluster(1);
    cluster.set_backlog(100);
    let rejected = cluster.put(1, &key("a"), "new", TIMEOUT).unwrap().result;
    assert!(matches!(rejected, Err(KvError::Overloaded { .. })), "{rejected:?}");
    let waiting = cluster.start(1, TIMEOUT, |router, deadline| async move {
        let (router, write) = (router.waiting_for_storage(), Write::Put { key: key("a"), value: Bytes::from("new") });
        router.write(router.request_id()?, write, deadline).await.map(drop)
    });
    cluster.run_for(Duration::from_secs(5));
    cluster.set_backlog(0);
    assert_eq!(cluster.wait(&waiting.unwrap(), TIMEOUT).unwrap().result, Ok(()));
}
