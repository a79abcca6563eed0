//! Data that cannot be read costs no more than the requests that need it, and only while no intact copy exists
//! (docs/design/durability.md, "Damaged data").

use std::time::Duration;

use flotilla_etcd::protocol::PutRequest;
use flotilla_etcd::{Code, EtcdConfig, EtcdError, KeyspaceName};
use flotilla_kv::{KvError, WatchCursor, WatchRequest};
use flotilla_sim::Cluster;
use flotilla_types::{ConfTarget, Key, KeySpan, StoreId, Timestamp, keys};

use crate::etcd::harness as etcd;

const LONG: Duration = Duration::from_secs(20);

fn bad() -> Key {
    keys::user(b"bad")
}

fn good() -> Key {
    keys::user(b"good")
}

/// Writes two keys of one range, and waits until the followers have applied them.
fn loaded(mut cluster: Cluster) -> Cluster {
    for key in [bad(), good()] {
        assert_eq!(cluster.put(1, &key, "value", LONG).unwrap().result, Ok(()));
    }
    cluster.run_for(Duration::from_secs(2));
    cluster
}

fn with_driver(seed: u64) -> Cluster {
    loaded(Cluster::with_driver(seed, 3, Duration::ZERO, &[]))
}

/// Returns a cluster in which only store 1 has a replica of the keys.
fn with_one_copy(seed: u64) -> Cluster {
    let mut cluster = Cluster::new(seed, 3);
    let target = ConfTarget { voters: [StoreId(1)].into_iter().collect(), learners: Default::default() };
    let change = cluster.call(1, LONG, |router, deadline| async move {
        let key = bad();
        router.change_replicas(&key, target, deadline).await
    });
    change.unwrap().result.unwrap();
    loaded(cluster)
}

/// Returns the three stores, the leader first.
fn stores(cluster: &Cluster) -> [u64; 3] {
    let leader = cluster.leader(&bad()).unwrap();
    [0, 1, 2].map(|step| (leader + step - 1) % 3 + 1)
}

/// Reads `key`, and checks that the response takes at most `limit`.
fn read(cluster: &mut Cluster, key: &Key, limit: Duration) -> Result<Option<String>, KvError> {
    let began = cluster.now();
    let read = cluster.get(1, key, LONG).expect("a response");
    assert!(read.at - began <= limit, "the read took {:?}: {:?}", read.at - began, read.result);
    read.result
}

fn assert_readable(cluster: &mut Cluster, key: &Key) {
    assert_eq!(read(cluster, key, Duration::from_secs(3)), Ok(Some("value".to_owned())));
}

fn assert_lost(cluster: &mut Cluster, limit: Duration) {
    let result = read(cluster, &bad(), limit);
    assert!(matches!(result, Err(KvError::DataLoss { .. })), "{result:?}");
}

fn assert_repaired(cluster: &mut Cluster) {
    let is_repaired = |cluster: &Cluster| {
        let replicas = cluster.replicas(&bad());
        let is_complete = replicas.len() == 3 && replicas.iter().all(|it| it.descriptor.voters_incoming().count() == 3);
        is_complete && cluster.damaged_stores().is_empty()
    };
    let deadline = cluster.now() + Duration::from_secs(120);
    while !is_repaired(cluster) {
        assert!(cluster.now() < deadline, "{:?}: {:#?}", cluster.damaged_stores(), cluster.replicas(&bad()));
        cluster.run_for(Duration::from_secs(1));
    }
    assert_readable(cluster, &bad());
    assert_eq!(cluster.failures(), Vec::<String>::new());
}

#[test]
fn damaged_leader_is_replaced_without_a_spare_store() {
    let mut cluster = with_driver(1);
    cluster.damage(stores(&cluster)[0], &bad());
    assert_readable(&mut cluster, &bad());
    assert_repaired(&mut cluster);
}

#[test]
fn damaged_follower_of_a_sleeping_range_is_replaced() {
    let mut cluster = with_driver(2);
    cluster.run_for(Duration::from_secs(10));
    assert!(cluster.replicas(&bad()).iter().all(|replica| replica.asleep));
    cluster.damage(stores(&cluster)[1], &bad());
    assert_repaired(&mut cluster);
}

#[test]
fn one_intact_replica_repairs_two_damaged_ones() {
    for intact in [1, 2] {
        let mut cluster = with_driver(3);
        let stores = stores(&cluster);
        stores.into_iter().filter(|store| *store != stores[intact]).for_each(|store| cluster.damage(store, &bad()));
        assert_readable(&mut cluster, &bad());
        assert_repaired(&mut cluster);
    }
}

#[test]
fn damaged_follower_keeps_its_vote_while_another_store_is_down() {
    let mut cluster = with_driver(8);
    let [_, damaged, down] = stores(&cluster);
    cluster.crash(down, Duration::from_secs(40));
    cluster.run_for(Duration::from_secs(10));
    cluster.damage(damaged, &bad());
    cluster.run_for(Duration::from_secs(20));
    assert!(cluster.count("reports of damaged replicas") > 0);
    let (status, _) = cluster.placement().expect("a driver");
    assert_eq!(status.ranges.unavailable, 0);
    assert_repaired(&mut cluster);
}

#[test]
fn range_without_an_intact_copy_serves_its_other_keys() {
    let mut cluster = with_driver(4);
    (1..=3).for_each(|store| cluster.damage(store, &bad()));
    assert_lost(&mut cluster, Duration::from_secs(3));
    let before = cluster.replicas(&bad()).remove(0);
    cluster.run_for(Duration::from_secs(30));
    assert_lost(&mut cluster, Duration::from_millis(100));
    assert_readable(&mut cluster, &good());
    assert_eq!(cluster.put(2, &good(), "later", LONG).unwrap().result, Ok(()));
    let after = cluster.replicas(&bad()).remove(0);
    assert_eq!((after.descriptor, after.term), (before.descriptor, before.term), "no replica or leader has moved");
    assert_eq!(cluster.failures(), Vec::<String>::new());
}

#[test]
fn only_copy_fails_at_once_before_and_after_a_restart() {
    let mut cluster = with_one_copy(5);
    cluster.damage(1, &bad());
    for _ in 0..2 {
        assert_lost(&mut cluster, Duration::from_millis(100));
        assert_readable(&mut cluster, &good());
        cluster.crash(1, Duration::from_secs(1));
        cluster.run_for(Duration::from_secs(10));
    }
    let watched = cluster.call(1, LONG, |router, deadline| async move {
        let (span, after) = (KeySpan::point(bad()), Some(WatchCursor::after(Timestamp::from_wall(1))));
        router.watch(WatchRequest { span, after, previous_values: false }, deadline).await?.next().await.map(drop)
    });
    let watched = watched.expect("a response").result;
    assert!(matches!(watched, Err(KvError::DataLoss { .. })), "{watched:?}");
    assert_eq!(cluster.failures(), Vec::<String>::new());
}

#[test]
fn etcd_writes_fail_at_once_when_they_need_a_checkpoint_of_damaged_data() {
    let mut cluster = Cluster::new(8, 3);
    cluster.configure_etcd(EtcdConfig { backlog_bytes: 16 << 10, ..EtcdConfig::default() });
    etcd::put(&mut cluster, 1, "key", "value");
    cluster.run_for(Duration::from_secs(5));
    let row = keys::etcd(KeyspaceName::default().as_str(), &[keys::ETCD_DATA, b"applied"]);
    (1..=3).for_each(|store| cluster.damage(store, &row));
    let error = (0..100).find_map(|number| {
        cluster.run_for(Duration::from_millis(200));
        let request =
            PutRequest { key: format!("key{number}").into(), value: vec![0; 1000].into(), ..Default::default() };
        etcd::call(&mut cluster, 1, |session, deadline| async move { session.put(request, deadline).await }).err()
    });
    assert_eq!(error.as_ref().map(EtcdError::code), Some(Code::DataLoss), "{error:?}");
}

#[test]
fn only_copy_with_a_damaged_log_fails_at_once() {
    let mut cluster = with_one_copy(6);
    assert_eq!(cluster.put(1, &bad(), "unflushed", LONG).unwrap().result, Ok(()));
    assert!(cluster.corrupt_entry(1, &bad()));
    cluster.run_for(Duration::from_secs(10));
    assert_lost(&mut cluster, Duration::from_millis(100));
}

#[test]
fn data_is_not_reported_as_lost_while_an_intact_copy_is_down() {
    let mut cluster = loaded(Cluster::new(7, 3));
    let [leader, other, intact] = stores(&cluster);
    cluster.crash(intact, Duration::from_secs(15));
    [leader, other].into_iter().for_each(|store| cluster.damage(store, &bad()));
    let result = cluster.get(leader, &bad(), Duration::from_secs(5)).unwrap().result;
    assert!(matches!(result, Err(KvError::Unavailable { .. } | KvError::DeadlineExceeded { .. })), "{result:?}");
    assert_eq!(cluster.put(leader, &good(), "later", LONG).unwrap().result, Ok(()));
    cluster.run_for(Duration::from_secs(20));
    assert_readable(&mut cluster, &bad());
    assert_eq!(cluster.failures(), Vec::<String>::new());
}
