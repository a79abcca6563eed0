//! Injects one disk, network or clock fault at a time and checks the cluster's response.

use std::time::Duration;

use flotilla_kv::KvError;
use flotilla_sim::Cluster;
use flotilla_types::{Key, RangeError, keys};

/// The lead of the simulator's HLC upper bound: the longest time that a lease lasts without renewal.
const LEASE: Duration = Duration::from_millis(2500);
const SOON: Duration = Duration::from_secs(5);
const LONG: Duration = Duration::from_secs(15);

fn key() -> Key {
    keys::user(b"k")
}

/// Starts three stores, makes store 1 the leader, and writes the value `old`.
fn cluster(seed: u64) -> Cluster {
    let mut cluster = Cluster::new(seed, 3);
    for _ in 0..5 {
        if cluster.leader(&key()) == Some(1) {
            break;
        }
        cluster.transfer(&key(), 1);
        cluster.run_for(Duration::from_secs(1));
    }
    assert_eq!(cluster.leader(&key()), Some(1));
    assert_eq!(cluster.put(2, &key(), "old", LONG).unwrap().result, Ok(()));
    cluster
}

fn read(cluster: &mut Cluster, gateway: u64) -> Option<String> {
    cluster.get(gateway, &key(), LONG).expect("no response").result.expect("read failed")
}

fn assert_no_violations(cluster: &Cluster) {
    assert_eq!(cluster.failures(), Vec::<String>::new());
}

#[test]
fn store_with_stalled_log_loses_its_leases() {
    for seed in 0..10 {
        let mut cluster = cluster(seed);
        cluster.stall_disk(1, Duration::from_secs(30));
        let stalled = cluster.now();
        // The stalled store cannot acknowledge the write, so it succeeds only after another store takes over.
        let written = cluster.put(2, &key(), "new", LONG).expect("no response");
        assert_eq!(written.result, Ok(()), "seed {seed}");
        let took = written.at - stalled;
        assert!(took > Duration::from_millis(500) && took < LEASE + Duration::from_secs(3), "seed {seed}: {took:?}");
        assert_ne!(cluster.leader(&key()), None);
        // Wait until the lease has expired on the stalled store's own clock. It must then serve no reads.
        let at = cluster.now();
        cluster.run_for((stalled + LEASE + Duration::from_millis(250)).saturating_sub(at));
        let stale = cluster.get_at(1, &key(), Duration::from_secs(1));
        assert!(!matches!(stale, Some(Ok(_))), "seed {seed}: the stalled store still serves reads: {stale:?}");
        assert_eq!(read(&mut cluster, 3).as_deref(), Some("new"));
        cluster.heal();
        cluster.run_for(Duration::from_secs(10));
        assert_eq!(read(&mut cluster, 1).as_deref(), Some("new"));
        assert_no_violations(&cluster);
    }
}

#[test]
fn store_with_inbound_partition_serves_no_stale_reads() {
    for seed in 0..10 {
        let mut cluster = cluster(seed);
        // Cut only inbound links. The store's own messages still arrive, so it appears alive to the others.
        cluster.cut(2, 1);
        cluster.cut(3, 1);
        // The lease expires, and the leader steps down by its second quorum check at the latest.
        cluster.run_for(LEASE * 3 + Duration::from_secs(1));
        assert!(matches!(cluster.leader(&key()), Some(2 | 3)), "seed {seed}: {:?}", cluster.leader(&key()));
        assert_eq!(cluster.put(2, &key(), "new", LONG).expect("no response").result, Ok(()), "seed {seed}");
        let stale = cluster.get_at(1, &key(), Duration::from_secs(1));
        assert!(!matches!(&stale, Some(Ok(Some(value))) if value == "old"), "seed {seed}: {stale:?}");
        cluster.heal();
        cluster.run_for(Duration::from_secs(10));
        assert_eq!(read(&mut cluster, 1).as_deref(), Some("new"));
        assert_no_violations(&cluster);
    }
}

#[test]
fn large_clock_jump_suspends_only_its_store() {
    for (seed, jump_ms) in [(0, 1000), (1, 5000), (2, -1000), (3, -5000), (4, 60_000)] {
        let mut cluster = cluster(seed);
        cluster.step_clock(1, jump_ms);
        cluster.run_for(Duration::from_millis(300));
        let response = cluster.get_at(1, &key(), Duration::from_secs(1));
        match &response {
            None | Some(Err(RangeError::StoreNotServing { .. } | RangeError::NotLeaseholder { .. })) => {}
            other => panic!("{jump_ms} ms: {other:?}"),
        }
        // The other stores ignore timestamps that are too far ahead, and keep serving.
        let written = cluster.put(2, &key(), "new", LONG).expect("no response");
        assert_eq!(written.result, Ok(()), "{jump_ms} ms");
        assert_eq!(read(&mut cluster, 3).as_deref(), Some("new"));
        assert!(cluster.count("stores suspended") >= 1, "{jump_ms} ms: the store did not suspend itself");
        assert_no_violations(&cluster);
    }
}

#[test]
fn full_disk_rejects_puts_but_allows_reads_and_deletes() {
    let mut cluster = cluster(0);
    cluster.fill_disks(Some(1 << 30));
    let rejected = cluster.put(2, &key(), "more", SOON).expect("no response").result;
    assert!(matches!(rejected, Err(KvError::DiskFull { .. })), "{rejected:?}");
    assert!(rejected.unwrap_err().to_string().contains("drop or delete data"));
    assert_eq!(read(&mut cluster, 3).as_deref(), Some("old"));
    assert_eq!(cluster.delete(2, &key(), SOON).expect("no response").result, Ok(()));
    assert_eq!(read(&mut cluster, 3), None);
    cluster.fill_disks(None);
    assert_eq!(cluster.put(2, &key(), "again", SOON).expect("no response").result, Ok(()));
    assert_no_violations(&cluster);
}

#[test]
fn store_with_lost_log_tail_is_fenced_without_data_loss() {
    let mut cluster = cluster(0);
    cluster.save_log(1);
    for n in 0..10 {
        assert_eq!(cluster.put(2, &key(), &format!("new {n}"), LONG).unwrap().result, Ok(()));
    }
    cluster.lose_log_tail(1);
    cluster.run_for(Duration::from_secs(8));
    let reason = cluster.fenced(1).expect("the store was not fenced");
    assert!(reason.contains("was synced up to"), "{reason}");
    assert_eq!(read(&mut cluster, 2).as_deref(), Some("new 9"));
    assert_eq!(cluster.put(3, &key(), "later", LONG).unwrap().result, Ok(()));
    assert_no_violations(&cluster);
}

#[test]
fn corrupt_entry_quarantines_only_its_replica() {
    let mut cluster = cluster(1);
    for n in 0..10 {
        assert_eq!(cluster.put(2, &key(), &format!("new {n}"), LONG).unwrap().result, Ok(()));
    }
    assert!(cluster.corrupt_entry(3, &key()));
    cluster.run_for(Duration::from_secs(8));
    assert_eq!(cluster.count("replicas quarantined"), 1, "the corruption was not detected");
    assert_eq!(cluster.put(2, &key(), "later", LONG).unwrap().result, Ok(()));
    assert_eq!(read(&mut cluster, 1).as_deref(), Some("later"));
    // The store keeps running, but its quarantined replica must not serve reads.
    let response = cluster.get_at(3, &key(), Duration::from_secs(1));
    assert!(!matches!(response, Some(Ok(_))), "{response:?}");
    assert_no_violations(&cluster);
}
