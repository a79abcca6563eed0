//! The requests, Raft entries, memory and storage that the etcd API needs.

use std::time::Duration;

use flotilla_etcd::protocol::{DeleteRangeRequest, PutRequest, RangeRequest};
use flotilla_etcd::{EtcdConfig, KeyspaceName};
use flotilla_sim::Cluster;

use super::harness::{TIMEOUT, bytes, call, get, next, prefix, put, put_many, range, start, watch};

const ONE_WAY: Duration = Duration::from_millis(10);
/// Long enough for a checkpoint, and for the splits of a new keyspace.
const SETTLE: Duration = Duration::from_secs(3);

/// Returns a cluster whose keyspace has the key `k`, and whose sequencer and only endpoint are on store 1.
fn cluster_with(config: EtcdConfig) -> Cluster {
    let mut cluster = Cluster::over_datacenters(0, 3, ONE_WAY);
    cluster.configure_etcd(config);
    put(&mut cluster, 1, "k", "first");
    cluster.run_for(SETTLE);
    assert!(cluster.transfer(&KeyspaceName::default().head_key(), 1));
    cluster.run_for(SETTLE);
    cluster
}

#[test]
fn concurrent_puts_are_one_raft_entry() {
    let mut cluster = cluster_with(EtcdConfig::default());
    let head = KeyspaceName::default().head_key();
    let applied = |cluster: &Cluster| cluster.replicas(&head).iter().map(|status| status.applied.0).max().unwrap();
    let before = applied(&cluster);
    let start_put = |number| {
        let request = PutRequest { key: bytes(&format!("key{number}")), ..PutRequest::default() };
        start(&mut cluster, 1, |session, deadline| async move { session.put(request, deadline).await })
    };
    let puts: Vec<_> = (0..100).map(start_put).collect();
    let responses = puts.iter().map(|put| cluster.wait(put, TIMEOUT).unwrap().result.unwrap().unwrap());
    let revisions: Vec<_> = responses.map(|response| response.header.unwrap().revision).collect();
    assert_eq!(revisions, Vec::from_iter(3..103));
    // The head names the next checkpoint only after another round trip.
    cluster.run_for(ONE_WAY);
    assert_eq!(applied(&cluster) - before, 1);
}

#[test]
fn a_get_of_a_cached_key_is_one_request_which_concurrent_gets_share() {
    let mut cluster = cluster_with(EtcdConfig::default());
    cluster.close_etcd_endpoints();
    get(&mut cluster, 2, "k");
    let counters = ["etcd reads of the head", "etcd reads of stored entries", "etcd requests for data rows"];
    let before = counters.map(|name| cluster.count(name));
    let added = |cluster: &Cluster| [0, 1, 2].map(|index| cluster.count(counters[index]) - before[index]);
    // All of this ends before the endpoint's next heartbeat, which also reads the head.
    for _ in 0..3 {
        assert_eq!(get(&mut cluster, 2, "k").as_deref(), Some("first"));
    }
    assert_eq!(added(&cluster), [3, 0, 0]);
    let start_get = |_| {
        let request = RangeRequest { key: bytes("k"), ..RangeRequest::default() };
        start(&mut cluster, 2, |session, deadline| async move { session.range(&request, deadline).await })
    };
    for get in Vec::from_iter((0..100).map(start_get)) {
        assert_eq!(cluster.wait(&get, TIMEOUT).unwrap().result.unwrap().unwrap().count, 1);
    }
    assert_eq!(added(&cluster), [4, 0, 0]);
}

#[test]
fn a_list_in_pages_reads_each_row_a_constant_number_of_times() {
    const KEYS: usize = 2000;
    let mut cluster = cluster_with(EtcdConfig::default());
    let revision = put_many(&mut cluster, 1, "list/", KEYS, 0);
    cluster.run_for(SETTLE);
    let before = cluster.engine_reads();
    assert_eq!(range(&mut cluster, 3, prefix("list/")).unwrap().kvs.len(), KEYS);
    let (one_scan, before) = (cluster.engine_reads() - before, cluster.engine_reads());
    let (mut request, mut listed) = (RangeRequest { limit: 50, revision, ..prefix("list/") }, 0);
    while listed < KEYS {
        let page = range(&mut cluster, 2, request.clone()).unwrap();
        assert_eq!((page.kvs.len(), page.count as usize), (50, KEYS - listed));
        request.key = [&page.kvs[49].key[..], &[0]].concat().into();
        listed += 50;
        put(&mut cluster, 1, "k", "changed");
    }
    // Counting the rest for each of the 40 pages would take 20 scans.
    let in_pages = cluster.engine_reads() - before;
    assert!(one_scan >= KEYS as u64 && in_pages < 4 * one_scan, "{in_pages} reads in pages, and {one_scan} at once");
}

#[test]
fn a_watcher_that_is_not_polled_holds_no_memory_and_delays_nobody() {
    let mut cluster = cluster_with(EtcdConfig { log_bytes: 0, ..EtcdConfig::default() });
    let (mut stalled, mut active) = (watch(&mut cluster, 2, "k", 0), watch(&mut cluster, 2, "k", 0));
    let (memory, value) = (cluster.etcd_memory(), "x".repeat(10_000));
    for _ in 0..100 {
        let began = cluster.now();
        let revision = put(&mut cluster, 1, "k", &value);
        assert!(cluster.now() - began < Duration::from_millis(500), "a put has taken {:?}", cluster.now() - began);
        assert_eq!(next(&mut cluster, 2, &mut active).header.unwrap().revision, revision);
    }
    cluster.run_for(SETTLE);
    assert_eq!(cluster.etcd_memory(), memory);
    let (stored_reads, mut revisions) = (cluster.count("etcd reads of stored entries"), Vec::new());
    while revisions.len() < 100 {
        let events = next(&mut cluster, 2, &mut stalled).events;
        revisions.extend(events.into_iter().map(|event| event.kv.unwrap().mod_revision));
    }
    assert_eq!(revisions, Vec::from_iter(3..103));
    assert!(cluster.count("etcd reads of stored entries") > stored_reads, "the entries were still in memory");
}

/// The stores of this seed have a GC TTL of 20 s, so the test lasts for as many TTLs as five days do by default.
#[test]
fn storage_and_ranges_level_off_under_steady_updates() {
    let settings = [("range.max_size", "32KiB"), ("range.merge_delay", "5s")];
    let mut cluster = Cluster::with_driver(6, 3, Duration::from_millis(1), &settings);
    cluster.configure_etcd(EtcdConfig { maintenance_interval: Duration::from_secs(2), ..EtcdConfig::default() });
    let (value, mut number) = ("x".repeat(500), 0);
    // Keys are created and deleted as in a queue, and one is overwritten.
    let mut peak_during = |cluster: &mut Cluster, seconds: u32| {
        let mut peak = [0; 3];
        for second in 0..seconds {
            number += 1;
            put(cluster, 1, &format!("queue/{:06}", number + 20), &value);
            put(cluster, 2, "status", &value);
            let delete = DeleteRangeRequest { key: bytes(&format!("queue/{number:06}")), ..Default::default() };
            call(cluster, 3, |session, deadline| async move { session.delete_range(delete, deadline).await }).unwrap();
            cluster.run_for(Duration::from_secs(1));
            if second % 5 == 0 {
                let (rows, bytes) = cluster.engine_size(1, b"\x0edefault");
                let now = [rows, bytes, cluster.leaders().len()];
                peak = [0, 1, 2].map(|index| now[index].max(peak[index]));
            }
        }
        peak
    };
    let [early, _, late] = [150, 300, 150].map(|seconds| peak_during(&mut cluster, seconds));
    let is_level = early.into_iter().zip(late).all(|(early, late)| early > 0 && late <= early * 3 / 2);
    assert!(is_level, "rows, bytes and ranges have grown from {early:?} to {late:?}");
    assert_eq!(cluster.failures(), [""; 0]);
}
