//! Idle periods, elections and crashes.

use std::time::Duration;

use flotilla_etcd::protocol::{
    DeleteRangeRequest, EventType, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest,
};
use flotilla_etcd::{EtcdConfig, KeyspaceName};
use flotilla_sim::Cluster;
use flotilla_types::{ConfTarget, KeySpan, StoreId, keys};
use futures::future::try_join_all;

use super::harness::{bytes, call, get, grant, next, prefix, put, put_many, put_with_lease, range, start, watch};

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// The stores of this seed have a GC TTL of 8 s.
#[test]
fn an_idle_keyspace_stays_readable_and_watchable_beyond_the_gc_ttl() {
    let mut cluster = Cluster::new(3, 3);
    cluster.configure_etcd(EtcdConfig { cache_bytes: 0, maintenance_interval: seconds(1), ..EtcdConfig::default() });
    let mut value = "first".repeat(100);
    let mut revision = put(&mut cluster, 1, "k", &value);
    for is_down in [false, true] {
        if is_down {
            (1..=3).for_each(|store| cluster.crash(store, seconds(40)));
        }
        cluster.run_for(seconds(60));
        let found = range(&mut cluster, 2, RangeRequest { revision, ..prefix("k") }).unwrap();
        assert_eq!(found.kvs[0].value, value);
        let (mut responses, previous) = (watch(&mut cluster, 3, "k", revision + 1), value.clone());
        value += "+";
        revision = put(&mut cluster, 1, "k", &value);
        let event = next(&mut cluster, 3, &mut responses).events.remove(0);
        assert_eq!(event.kv.unwrap().mod_revision, revision);
        assert_eq!(event.prev_kv.unwrap().value, previous);
    }
    assert!(cluster.count("versions garbage-collected") > 0);
}

/// In etcd, each election restarts all TTLs (etcd issue 9395). No write stores the lease clock here, and each term is
/// shorter than the interval at which an established sequencer would store it.
#[test]
fn a_lease_expires_under_repeated_elections() {
    let (mut cluster, head) = (Cluster::new(0, 3), KeyspaceName::default().head_key());
    put(&mut cluster, 1, "other", "");
    let granted_at = cluster.now();
    let lease = grant(&mut cluster, 1, 60);
    put_with_lease(&mut cluster, 1, "k", "", lease);
    while get(&mut cluster, 1, "k").is_some() {
        assert!(cluster.now() - granted_at < seconds(150), "the lease does not expire");
        let to = cluster.leader(&head).unwrap() % 3 + 1;
        assert!(cluster.transfer(&head, to));
        cluster.run_for(seconds(3));
    }
    assert!(cluster.now() - granted_at >= seconds(60));
}

#[test]
fn a_large_deletion_survives_a_crash_of_the_sequencer() {
    for (is_revocation, delay_ms) in [(false, 0), (false, 150), (true, 0), (true, 150)] {
        delete_and_crash(is_revocation, Duration::from_millis(delay_ms));
    }
}

/// Crashes the sequencer `delay` after it has acknowledged the deletion, while its checkpoints delete the rows.
fn delete_and_crash(is_revocation: bool, delay: Duration) {
    const KEYS: usize = 300;
    let (mut cluster, name) = (Cluster::over_datacenters(0, 3, Duration::from_millis(5)), KeyspaceName::default());
    cluster.configure_etcd(EtcdConfig { bulk_delete_bytes: 4096, page_bytes: 2048, ..EtcdConfig::default() });
    let lease = grant(&mut cluster, 2, 3600);
    let before = put_many(&mut cluster, 2, "many/", KEYS, lease);
    cluster.run_for(seconds(3));
    assert!(cluster.transfer(&name.head_key(), 1));
    cluster.run_for(seconds(3));
    let (old, mut early) = (range(&mut cluster, 2, prefix("many/")).unwrap().kvs, watch(&mut cluster, 2, "many/", 0));
    let header = call(&mut cluster, 2, |session, deadline| async move {
        if is_revocation {
            return session.lease_revoke(LeaseRevokeRequest { id: lease }, deadline).await.unwrap().header;
        }
        let RangeRequest { key, range_end, .. } = prefix("many/");
        let response = session.delete_range(DeleteRangeRequest { key, range_end, prev_kv: false }, deadline).await;
        assert_eq!(response.as_ref().unwrap().deleted, KEYS as i64);
        response.unwrap().header
    });
    assert_eq!(header.unwrap().revision, before + 1);
    cluster.run_for(delay);
    cluster.crash(1, seconds(5));
    let rows_left = |cluster: &mut Cluster| {
        let span = KeySpan::prefix(keys::etcd(name.as_str(), &[keys::ETCD_DATA]));
        let request = flotilla_kv::ScanRequest { span, reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
        let scan = cluster.call(2, seconds(30), |router, deadline| async move { router.scan(request, deadline).await });
        scan.unwrap().result.unwrap().rows.len()
    };
    assert!(rows_left(&mut cluster) > KEYS, "the deletion was nearly complete before the crash");
    // This key is in the deleted range, and must not be deleted with the rest of it.
    assert_eq!(put(&mut cluster, 3, "many/00299", "again"), before + 2);
    let mut late = watch(&mut cluster, 3, "many/", before + 1);
    for (store, responses) in [(2, &mut early), (3, &mut late)] {
        let events = next(&mut cluster, store, responses).events;
        assert!(events[..KEYS].iter().all(|event| event.r#type() == EventType::Delete));
        assert!(events[..KEYS].iter().map(|event| event.prev_kv.as_ref().unwrap()).eq(&old));
    }
    for wait in [Duration::ZERO, seconds(30)] {
        cluster.run_for(wait);
        for (revision, count) in [(before + 1, 0), (0, 1)] {
            let found = range(&mut cluster, 3, RangeRequest { revision, ..prefix("many/") }).unwrap();
            assert_eq!((found.kvs.len(), found.count), (count, count as i64));
        }
        assert_eq!(range(&mut cluster, 3, RangeRequest { revision: before, ..prefix("many/") }).unwrap().kvs, old);
    }
    // The rows `applied` and the new key.
    assert_eq!(rows_left(&mut cluster), 2);
    assert_eq!(cluster.failures(), [""; 0]);
}

#[test]
fn writes_are_relayed_around_a_partial_partition() {
    // Only a cluster with services sends the pings that show which peers are unreachable.
    let mut cluster = Cluster::with_driver(0, 3, Duration::from_millis(1), &[]);
    put(&mut cluster, 3, "k", "before");
    cluster.run_for(seconds(10));
    let head = KeyspaceName::default().head_key();
    let leader = cluster.leader(&head).unwrap();
    let gateway = leader % 3 + 1;
    cluster.cut(leader, gateway);
    cluster.cut(gateway, leader);
    cluster.run_for(seconds(5));
    put(&mut cluster, gateway, "k", "during");
    assert_eq!(get(&mut cluster, gateway, "k").unwrap(), "during");
    assert_eq!(cluster.leader(&head), Some(leader));
}

/// The expiry of the large lease needs a checkpoint, and the other put needs its key. Neither can finish.
#[test]
fn keepalives_and_other_writes_continue_while_a_data_range_is_unavailable() {
    let (mut cluster, name) = (Cluster::new(0, 3), KeyspaceName::default());
    cluster.configure_etcd(EtcdConfig { bulk_delete_bytes: 4096, ..EtcdConfig::default() });
    let (kept, abandoned) = (grant(&mut cluster, 1, 10), grant(&mut cluster, 1, 30));
    put_many(&mut cluster, 1, "many/", 100, abandoned);
    cluster.run_for(seconds(3));
    // The last keys and all large values are only on store 3.
    let lost = keys::etcd(name.as_str(), &[keys::ETCD_KEYS, b"z"]);
    assert!(cluster.split(&lost) && cluster.transfer(&lost, 3) && cluster.transfer(&name.head_key(), 1));
    let target = ConfTarget { voters: [StoreId(3)].into_iter().collect(), learners: Default::default() };
    let change = cluster
        .call(1, seconds(30), |router, deadline| async move { router.change_replicas(&lost, target, deadline).await });
    change.unwrap().result.unwrap();
    cluster.crash(3, seconds(3600));
    cluster.run_for(seconds(3));
    put(&mut cluster, 1, "a", &"large".repeat(100));
    for _ in 0..20 {
        let request = PutRequest { key: bytes("zz"), ..PutRequest::default() };
        let blocked = start(&mut cluster, 1, |session, deadline| async move { session.put(request, deadline).await });
        let began = cluster.now();
        let renew = |session: flotilla_etcd::Session, deadline| async move {
            session.lease_keep_alive(LeaseKeepAliveRequest { id: kept }, deadline).await
        };
        assert_eq!(call(&mut cluster, 2, renew).unwrap().ttl, 10);
        assert!(cluster.now() - began < seconds(2), "a keepalive took {:?}", cluster.now() - began);
        put(&mut cluster, 2, "b", "");
        assert!(cluster.now() - began < seconds(5), "a put took {:?}", cluster.now() - began);
        cluster.run_for(seconds(3));
        assert!(!blocked.is_complete());
    }
}

#[test]
fn many_leases_expire_without_waiting_for_further_ticks() {
    let mut cluster = Cluster::new(0, 3);
    put(&mut cluster, 1, "k", "");
    cluster.run_for(seconds(10));
    let granted = call(&mut cluster, 1, |session, deadline| async move {
        try_join_all((0..4000).map(|_| session.lease_grant(LeaseGrantRequest { ttl: 5, id: 0 }, deadline))).await
    });
    assert_eq!(granted.unwrap().len(), 4000);
    // With one batch for each tick, they would need three more seconds.
    cluster.run_for(seconds(6));
    let listed = call(&mut cluster, 1, |session, deadline| async move { session.lease_leases(deadline).await });
    assert_eq!(listed.unwrap().leases.len(), 0);
}
