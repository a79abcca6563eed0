//! Tests that gateways relay requests to stores that they cannot reach directly.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, TxnOptions};
use flotilla_sim::Cluster;
use flotilla_types::{ConfTarget, Isolation, Key, StoreId, Wait, keys};

const TIMEOUT: Duration = Duration::from_secs(10);

fn key(name: &str) -> Key {
    keys::user(name.as_bytes())
}

fn lead(cluster: &mut Cluster, key: &Key, store: u64) {
    for _ in 0..5 {
        if cluster.leader(key) == Some(store) {
            return;
        }
        cluster.transfer(key, store);
        cluster.run_for(Duration::from_secs(1));
    }
    panic!("s{store} does not lead {key}");
}

/// Moves the range of `key` to `voters`, of which the first leads it.
fn place(cluster: &mut Cluster, key: &Key, voters: &[u64]) {
    let mut sorted: Vec<_> = voters.iter().copied().map(StoreId).collect();
    sorted.sort_unstable();
    let (target, start) =
        (ConfTarget { voters: sorted.into_iter().collect(), learners: [].into_iter().collect() }, key.clone());
    let moved = cluster.call(3, Duration::from_secs(60), move |router, deadline| async move {
        router.change_replicas(&start, target, deadline).await
    });
    moved.unwrap().result.unwrap();
    lead(cluster, key, voters[0]);
}

/// Starts five stores, and connects 1 and 2 to 4 and 5 only through 3. Each side has the leader of a range with a
/// replica on 3, and of one without. The meta ranges and the system range are led on the left.
fn bridged(seed: u64, both_directions: bool) -> Cluster {
    let mut cluster = Cluster::new(seed, 5);
    assert!(["b", "c", "d"].iter().all(|name| cluster.split(&key(name))));
    for (name, voters) in [("a", &[1, 2, 3][..]), ("b", &[4, 3, 5]), ("c", &[2, 1]), ("d", &[5, 4])] {
        place(&mut cluster, &key(name), voters);
    }
    for (start, leader) in [(Key::MIN, 1), (keys::META2, 2), (keys::SYSTEM, 1)] {
        lead(&mut cluster, &start, leader);
    }
    for (left, right) in [(1, 4), (1, 5), (2, 4), (2, 5)] {
        cluster.cut(right, left);
        if both_directions {
            cluster.cut(left, right);
        }
    }
    cluster
}

/// Writes and reads every range through every gateway.
fn serve_everywhere(cluster: &mut Cluster, timeout: Duration) {
    for gateway in 1..=5 {
        for name in ["a", "b", "c", "d"] {
            let value = format!("{:?}", cluster.now());
            assert_eq!(
                cluster.put(gateway, &key(name), &value, timeout).unwrap().result,
                Ok(()),
                "{name} on {gateway}"
            );
            let reader = 6 - gateway;
            assert_eq!(cluster.get(reader, &key(name), timeout).unwrap().result, Ok(Some(value)), "{name} on {reader}");
        }
        assert_eq!(cluster.get(gateway, &keys::SYSTEM, timeout).unwrap().result, Ok(None));
    }
}

#[test]
fn every_node_serves_all_requests_if_only_the_middle_node_connects_two_halves() {
    for (seed, both_directions) in [(0, true), (1, true), (2, false)] {
        let mut cluster = bridged(seed, both_directions);
        serve_everywhere(&mut cluster, TIMEOUT);
        // Once the routes are known, no request waits for a timeout.
        let relayed = cluster.count("relayed requests");
        serve_everywhere(&mut cluster, Duration::from_millis(500));
        assert!(cluster.count("relayed requests") > relayed);

        cluster.heal();
        cluster.run_for(Duration::from_secs(1));
        serve_everywhere(&mut cluster, TIMEOUT);
        cluster.run_for(Duration::from_secs(1));
        let relayed = cluster.count("relayed requests");
        serve_everywhere(&mut cluster, TIMEOUT);
        assert_eq!(cluster.count("relayed requests"), relayed, "the direct paths are in use again");
        assert_eq!(cluster.failures(), Vec::<String>::new());
    }
}

#[test]
fn gateway_finds_a_leader_that_a_quorum_of_its_old_descriptor_does_not_know() {
    let mut cluster = Cluster::new(0, 6);
    assert!(cluster.split(&key("b")));
    place(&mut cluster, &key("b"), &[4, 5, 1]);
    assert_eq!(cluster.put(6, &key("b"), "old", TIMEOUT).unwrap().result, Ok(()));
    place(&mut cluster, &key("b"), &[2, 1, 3, 4, 5]);
    for (left, right) in [1, 2, 3].into_iter().flat_map(|left| [(left, 4), (left, 5)]) {
        cluster.cut(left, right);
        cluster.cut(right, left);
    }
    cluster.run_for(TIMEOUT);
    assert_eq!(cluster.put(6, &key("b"), "new", TIMEOUT).unwrap().result, Ok(()));
}

#[test]
fn heartbeats_and_pushes_are_relayed() {
    for gateway_crashes in [false, true] {
        let mut cluster = bridged(3, true);
        serve_everywhere(&mut cluster, TIMEOUT);
        // Neither the coordinator on 1 nor the leader of "c" on 2 can reach the transaction's record in "d".
        let holder = cluster.start(1, TIMEOUT * 3, |router, deadline| async move {
            let mut txn = router.begin(TxnOptions { isolation: Isolation::Snapshot, ..TxnOptions::default() })?;
            for name in ["d", "c"] {
                txn.write(key(name), Some(Bytes::from_static(b"txn")), Wait::Block, deadline).await?;
            }
            // Longer than a transaction survives without heartbeats.
            router.clock().sleep(Duration::from_secs(8)).await;
            txn.commit(deadline).await.map(drop)
        });
        cluster.run_for(Duration::from_secs(1));
        if gateway_crashes {
            cluster.crash(1, Duration::from_millis(100));
        }
        assert_eq!(cluster.put(4, &key("c"), "waiter", TIMEOUT * 3).unwrap().result, Ok(()));
        if !gateway_crashes {
            assert_eq!(cluster.wait(&holder.unwrap(), TIMEOUT).unwrap().result, Ok(()));
        }
        assert_eq!(cluster.get(2, &key("c"), TIMEOUT).unwrap().result, Ok(Some("waiter".to_owned())));
        assert_eq!(cluster.failures(), Vec::<String>::new());
    }
}

#[test]
fn no_request_is_relayed_to_a_store_that_no_node_reaches() {
    let mut cluster = Cluster::new(4, 5);
    lead(&mut cluster, &key("a"), 1);
    assert_eq!(cluster.put(4, &key("a"), "old", TIMEOUT).unwrap().result, Ok(()));
    // While the stores started, some were briefly reachable only through others.
    let (probes, requests) = (cluster.count("relayed probes"), cluster.count("relayed requests"));
    for other in 2..=5 {
        cluster.cut(1, other);
        cluster.cut(other, 1);
    }
    assert_eq!(cluster.put(4, &key("a"), "new", TIMEOUT).unwrap().result, Ok(()));
    cluster.run_for(Duration::from_secs(1));
    assert!(cluster.count("relayed probes") > probes);
    assert_eq!(cluster.count("relayed requests"), requests);
}

#[test]
fn node_that_is_cut_off_from_all_others_fails_requests_early() {
    let mut cluster = Cluster::with_driver(5, 3, Duration::ZERO, &[]);
    for other in [2, 3] {
        cluster.cut(1, other);
        cluster.cut(other, 1);
    }
    cluster.run_for(Duration::from_secs(10));
    let began = cluster.now();
    let failed = cluster.get(1, &key("a"), Duration::from_secs(60)).unwrap();
    assert!(matches!(failed.result, Err(KvError::Unavailable { .. })), "{failed:?}");
    assert!(failed.at - began < Duration::from_secs(1), "{failed:?}");
}
