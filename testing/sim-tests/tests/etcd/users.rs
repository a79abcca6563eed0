//! What the users of one keyspace can do to each other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_etcd::protocol::compare::{CompareResult, TargetUnion};
use flotilla_etcd::protocol::request_op::Request;
use flotilla_etcd::protocol::response_op::Response;
use flotilla_etcd::protocol::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use flotilla_etcd::{Access, Caller, EtcdConfig, EtcdError, KeyRange, KeyspaceName, Result, Session};
use flotilla_sim::Cluster;
use flotilla_types::budget::Consumer;
use flotilla_types::{ClusterVersion, ConfTarget, KeySpan, StoreId, Timestamp, keys, stable_hash};
use futures::future::{join_all, try_join_all};

use super::harness::{TIMEOUT, bytes, call, get, grant, prefix, put, put_many, put_with_lease, start};

const SECOND: Duration = Duration::from_secs(1);

struct User {
    consumer: Consumer,
    origin: Timestamp,
    spans: Vec<KeySpan>,
}

impl Caller for User {
    fn consumer(&self) -> &Consumer {
        &self.consumer
    }

    fn grants(&self, _: Access, _: &KeySpan) -> Result<(Timestamp, Vec<KeySpan>)> {
        Ok((self.origin, self.spans.clone()))
    }

    fn check(&self, access: Access, span: &KeySpan) -> Result<()> {
        self.allows(access, span).then_some(()).ok_or(EtcdError::PERMISSION_DENIED)
    }

    fn check_any(&self, _: Access, _: &KeySpan) -> Result<()> {
        Ok(())
    }

    fn allows(&self, _: Access, span: &KeySpan) -> bool {
        self.spans.iter().any(|granted| granted.start <= span.start && span.end <= granted.end)
    }
}

/// Returns a session of a user who may access the keys that start with one of `letters`.
fn log_in(cluster: &mut Cluster, store: u64, (name, origin): (&str, u64), letters: &str) -> Session {
    let keyspace = KeyspaceName::default();
    let spans = letters.bytes().map(|letter| keyspace.grant_span(&KeyRange::prefix(&[letter]))).collect();
    let user = User { consumer: Consumer::user(name, false), origin: Timestamp::from_wall(origin), spans };
    cluster.etcd_endpoint(store, &keyspace).unwrap().session(Arc::new(user))
}

fn put_request(key: &str, lease: i64) -> PutRequest {
    PutRequest { key: bytes(key), lease, ..PutRequest::default() }
}

fn txn_of(requests: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

/// Users with changing grants, two of them with the same name, use a few leases while the sequencer moves.
#[test]
fn random_uses_of_leases_need_access_to_their_keys() {
    let (mut cluster, head) = (Cluster::new(0, 3), KeyspaceName::default().head_key());
    let (mut owners, mut attached) = (BTreeMap::new(), BTreeMap::<&str, i64>::new());
    for step in 0..1000 {
        if step % 100 == 99 {
            cluster.transfer(&head, step % 3 + 1);
            cluster.run_for(3 * SECOND);
        }
        let draw = |salt: u64, count: usize| (stable_hash(stable_hash(7, step), salt) >> 16) as usize % count;
        let user = [("ann", 1), ("ann", 2), ("bob", 1)][draw(0, 3)];
        let letters = ["a", "c", "ac", "ace"][draw(1, 4)];
        let (key, id, action) = (&letters[draw(2, letters.len())..][..1], 1 + draw(3, 2) as i64, draw(4, 8));
        let session = log_in(&mut cluster, 2, user, letters);
        let Some(owner) = owners.get(&id).copied() else {
            owners.insert(id, user);
            let listed = call(&mut cluster, 2, |_, deadline| async move {
                session.lease_grant(LeaseGrantRequest { ttl: 3600, id }, deadline).await.unwrap();
                session.lease_leases(deadline).await.unwrap().leases
            });
            assert!(listed.iter().all(|lease| owners[&lease.id] == user), "step {step}");
            assert_eq!(listed.len(), owners.values().filter(|owner| **owner == user).count());
            continue;
        };
        let keys = Vec::from_iter(attached.iter().filter(|(_, lease)| **lease == id).map(|(key, _)| *key));
        let may_use = keys.iter().all(|key| letters.contains(*key)) && (owner == user || !keys.is_empty());
        let result = call(&mut cluster, 2, |_, deadline| async move {
            let nested = txn_of([Request::RequestTxn(txn_of([Request::RequestPut(put_request(key, id))]))]);
            match action {
                0 | 1 => session.put(put_request(key, id), deadline).await.map(drop),
                2 => session.txn(nested, deadline).await.map(drop),
                3 => session.lease_revoke(LeaseRevokeRequest { id }, deadline).await.map(drop),
                4 => session.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }, deadline).await.map(drop),
                _ => session.lease_keep_alive(LeaseKeepAliveRequest { id }, deadline).await.map(drop),
            }
        });
        let is_allowed = may_use || (action == 4 && owner == user);
        assert_eq!(result, is_allowed.then_some(()).ok_or(EtcdError::PERMISSION_DENIED), "step {step}");
        if is_allowed && action < 3 {
            attached.insert(key, id);
        } else if is_allowed && action == 3 {
            owners.remove(&id);
            attached.retain(|_, lease| *lease != id);
        }
    }
}

#[test]
fn a_lease_of_version_15_is_protected_after_the_upgrade() {
    let mut cluster = Cluster::new(0, 3).at_version(ClusterVersion::INITIAL);
    let ann = log_in(&mut cluster, 1, ("ann", 1), "a");
    call(&mut cluster, 1, |_, deadline| async move {
        ann.lease_grant(LeaseGrantRequest { ttl: 60, id: 1 }, deadline).await.unwrap();
        ann.put(put_request("a", 1), deadline).await.unwrap();
    });
    cluster.router(1).unwrap().raise_cluster_version(ClusterVersion::V0_2);
    for (user, letters) in [(("ann", 2), "c"), (("bob", 1), "c"), (("ann", 1), "a")] {
        let session = log_in(&mut cluster, 1, user, letters);
        let renewed = call(&mut cluster, 1, |_, deadline| async move {
            session.lease_keep_alive(LeaseKeepAliveRequest { id: 1 }, deadline).await
        });
        assert_eq!(renewed.is_ok(), letters == "a", "{user:?}");
    }
}

/// Returns a cluster whose sequencer is on store 1, and needs 20 ms for each read of a few of the keys `m/…`.
fn cluster_with_slow_reads() -> Cluster {
    let (mut cluster, name) = (Cluster::over_datacenters(0, 3, Duration::from_millis(10)), KeyspaceName::default());
    cluster.configure_etcd(EtcdConfig { page_bytes: 1024, ..EtcdConfig::default() });
    put_many(&mut cluster, 1, "m/", 100, 0);
    cluster.run_for(3 * SECOND);
    assert!(cluster.transfer(&name.head_key(), 1));
    let data = keys::etcd(name.as_str(), &[keys::ETCD_KEYS]);
    assert!(cluster.transfer(&data, 3));
    // A follower on store 1 would serve the reads of a checkpoint.
    let target = ConfTarget { voters: [StoreId(3)].into_iter().collect(), learners: Default::default() };
    let change = cluster
        .call(1, TIMEOUT, |router, deadline| async move { router.change_replicas(&data, target, deadline).await });
    change.unwrap().result.unwrap();
    assert_eq!(cluster.leader(&name.head_key()), Some(1));
    cluster.run_for(3 * SECOND);
    cluster
}

/// Returns a comparison that holds if all keys with a prefix have a version below `version`.
fn versions_below(keys: &str, version: i64) -> Compare {
    let RangeRequest { key, range_end, .. } = prefix(keys);
    let (result, target_union) = (CompareResult::Less.into(), Some(TargetUnion::Version(version)));
    Compare { key, range_end, result, target_union, ..Compare::default() }
}

fn slow_txn() -> TxnRequest {
    let compare = (1000..1015).map(|version| versions_below("m/", version)).collect();
    let read = |min_mod_revision| Request::RequestRange(RangeRequest { min_mod_revision, ..prefix("m/") });
    TxnRequest { compare, ..txn_of((1000..1015).map(read).chain([Request::RequestPut(put_request("n", 0))])) }
}

#[test]
fn expensive_transactions_do_not_delay_the_puts_of_others() {
    // With conflicts, the sequencer cannot use the reads that were made beside it.
    for (key, limit) in [("other", SECOND / 2), ("m/00000", SECOND)] {
        let mut cluster = cluster_with_slow_reads();
        let mallory = log_in(&mut cluster, 2, ("mallory", 1), "mn");
        let slow = start(&mut cluster, 2, |_, deadline| async move {
            try_join_all((0..3).map(|_| mallory.txn(slow_txn(), deadline))).await
        });
        for _ in 0..40 {
            let began = cluster.now();
            put(&mut cluster, 2, key, "");
            assert!(cluster.now() - began < limit, "a put of {key} has taken {:?}", cluster.now() - began);
            cluster.run_for(SECOND / 5);
        }
        assert_eq!(slow.is_complete(), key == "other");
        assert!(cluster.wait(&slow, TIMEOUT).unwrap().result.unwrap().unwrap().iter().all(|txn| txn.succeeded));
    }
}

#[test]
fn an_expensive_transaction_sees_the_writes_that_follow_its_first_reads() {
    let mut cluster = cluster_with_slow_reads();
    put(&mut cluster, 1, "x", "");
    let read = |keys| Request::RequestRange(prefix(keys));
    let unchanged = TxnRequest { compare: vec![versions_below("x", 2)], ..TxnRequest::default() };
    let txn =
        txn_of([Request::RequestTxn(unchanged), read("x"), read("n"), Request::RequestTxn(slow_txn()), read("n")]);
    let slow = start(&mut cluster, 2, |session, deadline| async move { session.txn(txn, deadline).await });
    cluster.run_for(SECOND);
    let revision = put(&mut cluster, 1, "x", "");
    let response = cluster.wait(&slow, TIMEOUT).unwrap().result.unwrap().unwrap();
    let results = response.responses.into_iter().map(|op| match op.response {
        Some(Response::ResponseTxn(txn)) => i64::from(txn.succeeded),
        Some(Response::ResponseRange(range)) => range.kvs.first().map_or(0, |kv| kv.mod_revision),
        other => panic!("unexpected response {other:?}"),
    });
    assert_eq!(Vec::from_iter(results), [0, revision, 0, 1, revision + 1]);
}

#[test]
fn a_full_backlog_of_one_user_does_not_delay_the_puts_of_others() {
    let mut cluster = Cluster::over_datacenters(0, 3, Duration::from_millis(10));
    cluster.configure_etcd(EtcdConfig { backlog_bytes: 64 << 10, ..EtcdConfig::default() });
    put(&mut cluster, 2, "other", "");
    cluster.run_for(3 * SECOND);
    let mallory = log_in(&mut cluster, 2, ("mallory", 1), "m");
    let flood = start(&mut cluster, 2, |_, deadline| async move {
        join_all((0..6000).map(|_| mallory.put(put_request("m", 0), deadline))).await
    });
    for _ in 0..5 {
        cluster.run_for(SECOND / 5);
        let began = cluster.now();
        put(&mut cluster, 2, "other", "");
        assert!(cluster.now() - began < SECOND / 5, "a put has taken {:?}", cluster.now() - began);
    }
    assert!(!flood.is_complete());
}

#[test]
fn many_expiries_of_one_user_do_not_delay_that_of_another() {
    let mut cluster = cluster_with_slow_reads();
    let mallory = log_in(&mut cluster, 1, ("mallory", 1), "m");
    let session = mallory.clone();
    call(&mut cluster, 1, |_, deadline| async move {
        try_join_all((0..6000).map(|_| session.lease_grant(LeaseGrantRequest { ttl: 2, id: 0 }, deadline)))
            .await
            .unwrap();
    });
    let lease = grant(&mut cluster, 1, 2);
    put_with_lease(&mut cluster, 1, "leader", "", lease);
    while get(&mut cluster, 1, "leader").is_some() {
        cluster.run_for(SECOND / 20);
    }
    let left = call(&mut cluster, 1, |_, deadline| async move { mallory.lease_leases(deadline).await });
    assert!(!left.unwrap().leases.is_empty());
}

#[test]
fn slow_comparisons_and_deletions_succeed_while_their_keys_change() {
    let mut cluster = cluster_with_slow_reads();
    let RangeRequest { key, range_end, .. } = prefix("m/");
    let delete = Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: true });
    let count = Request::RequestRange(RangeRequest { count_only: true, ..prefix("m/") });
    let txn = TxnRequest { compare: slow_txn().compare, ..txn_of([count, delete]) };
    let slow = start(&mut cluster, 2, |session, deadline| async move { session.txn(txn, deadline).await });
    let mut revisions = Vec::new();
    while !slow.is_complete() {
        revisions.push(put(&mut cluster, 1, &format!("m/+{:04}", revisions.len()), ""));
    }
    let response = cluster.wait(&slow, TIMEOUT).unwrap().result.unwrap().unwrap();
    let keys = 100 + revisions.iter().filter(|revision| **revision < response.header.unwrap().revision).count() as i64;
    let Some(Response::ResponseRange(counted)) = &response.responses[0].response else { panic!("no count") };
    let Some(Response::ResponseDeleteRange(deleted)) = &response.responses[1].response else { panic!("no deletion") };
    assert_eq!([counted.count, deleted.deleted, deleted.prev_kvs.len() as i64], [keys; 3]);
    assert!(deleted.prev_kvs.is_sorted_by_key(|kv| kv.key.clone()));
}

#[test]
fn users_whose_commands_each_fill_a_batch_leave_a_third_its_share() {
    let mut cluster = cluster_with_slow_reads();
    let compare = Vec::from_iter((0..128).map(|number| versions_below(&format!("a{number}"), 1)));
    let reads = (0..127).map(|number| Request::RequestRange(prefix(&format!("b{number}"))));
    let txn = TxnRequest { compare, ..txn_of(reads.chain([Request::RequestPut(put_request("a", 0))])) };
    let floods = ["a1", "a2"].map(|name| {
        let (session, txn) = (log_in(&mut cluster, 1, (name, 1), "ab"), txn.clone());
        start(&mut cluster, 1, |_, deadline| async move {
            join_all((0..50).map(|_| session.txn(txn.clone(), deadline))).await
        })
    });
    cluster.run_for(SECOND / 10);
    let began = cluster.now();
    call(&mut cluster, 1, |session, deadline| async move {
        try_join_all((0..200).map(|_| session.put(put_request("z", 0), deadline))).await.unwrap();
    });
    assert!(cluster.now() - began < SECOND / 2 && !floods[0].is_complete(), "{:?}", cluster.now() - began);
}
