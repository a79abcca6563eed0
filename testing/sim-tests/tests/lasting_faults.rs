//! Cuts links for good at each step of the protocols of several steps. Every range with a connected majority must
//! then serve every gateway (docs/design/cluster.md, "Protocols of several steps").

use std::time::Duration;

use flotilla_etcd::KeyspaceName;
use flotilla_kv::{KvError, ProtectRequest, Router, TxnOptions};
use flotilla_sim::{Cluster, Recorder, with_stack};
use flotilla_types::{Admin, ClusterVersion, ConfTarget, Key, KeySpan, RangeId, StoreId, Wait, keys};
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};

use crate::sql::harness::SqlCluster;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The delay of every message.
const HOP: Duration = Duration::from_millis(10);

type Change = fn(Router, Duration) -> BoxFuture<'static, Result<(), KvError>>;

fn key(name: &str) -> Key {
    keys::user(name.as_bytes())
}

fn voters(stores: &[u64]) -> ConfTarget {
    ConfTarget { voters: stores.iter().copied().map(StoreId).collect(), learners: [].into_iter().collect() }
}

/// Starts a cluster whose user keys are in two ranges on stores 1 to 3. They meet at `m`, and are led by 1 and 2.
fn two_ranges(stores: u64) -> Cluster {
    let mut cluster = Cluster::over_datacenters(0, stores, HOP);
    assert!(cluster.split(&key("m")) && cluster.transfer(&key("a"), 1) && cluster.transfer(&key("x"), 2));
    cluster.run_for(10 * HOP);
    cluster
}

/// Starts a cluster like [`two_ranges`], in which all three stores have read leases for both ranges.
fn two_ranges_with_read_leases() -> Cluster {
    let mut cluster = two_ranges(3);
    for name in ["a", "x"] {
        let named = cluster.call(1, TIMEOUT, |router, deadline| async move {
            let (range, stores) = (router.owner(&key(name), deadline).await?, (1..=3).map(StoreId).collect());
            router.send_admin(range.range, &range.span.start, Admin::SetReadLeaseHolders { stores }, deadline).await
        });
        named.unwrap().result.unwrap();
    }
    cluster.run_for(Duration::from_secs(1));
    cluster
}

fn cut(cluster: &mut Cluster, links: &[(u64, u64)]) {
    for (a, b) in links {
        cluster.cut(*a, *b);
        cluster.cut(*b, *a);
    }
}

/// Asserts that every gateway can use every range and service.
#[track_caller]
fn assert_all_serve(cluster: &mut Cluster, case: &str) {
    assert!(cluster.check_liveness(&[]) > 0, "{case}");
    assert!(cluster.failures().is_empty(), "{case}: {}", cluster.failures().join("\n"));
    assert_eq!(cluster.count("liveness probes left out for lack of a majority"), 0, "{case}");
}

/// Runs until the next message has arrived, and with it all others that were sent at about the same time.
fn run_step(cluster: &mut Cluster) {
    cluster.run_messages(1);
    cluster.run_for(HOP * 9 / 10);
}

/// Runs `change` on store 1, once for each of `faults` and each step, until the change has ended before the fault.
fn cut_at_each_step(start: fn() -> Cluster, faults: &[&[(u64, u64)]], change: Change) {
    for links in faults {
        for step in 0.. {
            let mut cluster = start();
            let pending = cluster.start(1, TIMEOUT, change).unwrap();
            cluster.poll_calls();
            (0..step).for_each(|_| run_step(&mut cluster));
            let result = pending.take().map(|done| done.result);
            cut(&mut cluster, links);
            // The protocol gets stuck first, if it does.
            cluster.run_for(Duration::from_secs(1));
            let case = format!("{links:?} cut at step {step}");
            assert_all_serve(&mut cluster, &case);
            // The probes avoid the keys that a transaction locks.
            for name in ["a", "x"] {
                assert_eq!(cluster.put(3, &key(name), "later", TIMEOUT).unwrap().result, Ok(()), "{case}");
            }
            if let Some(result) = result {
                assert_eq!(result, Ok(()));
                break;
            }
        }
    }
}

const EACH_LINK: [&[(u64, u64)]; 3] = [&[(1, 2)], &[(1, 3)], &[(2, 3)]];

const MERGE: Change = |router, deadline| async move { router.merge(&key("m"), deadline).await }.map_ok(drop).boxed();
const SPLIT: Change =
    |router, deadline| async move { router.split(&key("f"), RangeId(1000), deadline).await }.map_ok(drop).boxed();
const TRANSFER: Change =
    |router, deadline| async move { router.transfer(&key("a"), StoreId(3), deadline).await }.boxed();

/// Writes intents on the keys of `names` in that order, with `pause` after each, and commits.
async fn write_all(router: Router, names: [&str; 2], pause: Duration, deadline: Duration) -> Result<(), KvError> {
    let mut txn = router.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() })?;
    for name in names {
        txn.write(key(name), Some("txn".into()), Wait::Block, deadline).await?;
        router.clock().sleep(pause).await;
    }
    txn.commit(deadline).await.map(drop)
}

#[test]
fn a_cut_link_blocks_no_range_at_any_step_of_a_merge() {
    cut_at_each_step(|| two_ranges(3), &EACH_LINK, MERGE);
}

#[test]
fn a_cut_link_blocks_no_range_at_any_step_of_a_split() {
    cut_at_each_step(|| two_ranges(3), &EACH_LINK, SPLIT);
}

#[test]
fn a_cut_link_blocks_no_range_at_any_step_of_a_transfer() {
    cut_at_each_step(|| two_ranges(3), &EACH_LINK, TRANSFER);
}

#[test]
fn a_cut_link_blocks_no_range_at_any_step_of_a_revocation_of_read_leases() {
    for change in [MERGE, SPLIT, TRANSFER] {
        cut_at_each_step(two_ranges_with_read_leases, &EACH_LINK[..2], change);
    }
}

#[test]
fn a_cut_link_blocks_no_key_at_any_step_of_a_transaction() {
    let commit: Change = |router, deadline| write_all(router, ["x", "a"], Duration::ZERO, deadline).boxed();
    cut_at_each_step(|| two_ranges(3), &EACH_LINK, commit);
}

#[test]
fn a_deadlock_is_detected_across_a_cut_link() {
    for links in EACH_LINK {
        let mut cluster = two_ranges(3);
        let pending = [(1, ["a", "x"]), (2, ["x", "a"])].map(|(gateway, names)| {
            cluster.start(gateway, TIMEOUT, |router, deadline| write_all(router, names, 20 * HOP, deadline)).unwrap()
        });
        cluster.poll_calls();
        cluster.run_for(10 * HOP);
        cut(&mut cluster, links);
        let began = cluster.now();
        let results = pending.map(|pending| cluster.wait(&pending, TIMEOUT).unwrap().result);
        assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 1, "{links:?}: {results:?}");
        assert!(cluster.now() - began < TIMEOUT / 2, "{links:?}: {results:?}");
    }
}

/// Store 4 replaces store 3, through a learner, a snapshot and a joint configuration. In the last two cases, the leader
/// keeps only one of the two majorities.
#[test]
fn cut_links_block_no_range_at_any_step_of_a_membership_change() {
    let faults: [&[_]; 5] = [&[(1, 2)], &[(1, 3)], &[(1, 4)], &[(1, 2), (1, 4)], &[(1, 2), (1, 3)]];
    cut_at_each_step(
        || two_ranges(4),
        &faults,
        |router, deadline| {
            async move { router.change_replicas(&key("a"), voters(&[1, 2, 4]), deadline).await }.map_ok(drop).boxed()
        },
    );
}

/// With four voters, store 3 cannot give its leader a quorum, but the others need its vote.
#[test]
fn a_leader_that_has_lost_its_quorum_releases_the_follower_that_it_still_reaches() {
    let mut cluster = two_ranges(4);
    let grown = cluster.call(1, TIMEOUT, |router, deadline| async move {
        router.change_replicas(&key("a"), voters(&[1, 2, 3, 4]), deadline).await
    });
    grown.unwrap().result.unwrap();
    assert_eq!(cluster.leader(&key("a")), Some(1));
    cut(&mut cluster, &[(1, 2), (1, 4)]);
    assert_all_serve(&mut cluster, "four voters");
}

/// Stores 2 and 4 miss the split, so they can vote for store 5, but not accept its snapshot.
#[test]
fn replicas_that_cannot_accept_a_snapshot_do_not_keep_a_leader_without_a_quorum() {
    let mut cluster = two_ranges(5);
    let grown = cluster.call(1, TIMEOUT, |router, deadline| async move {
        router.change_replicas(&key("a"), voters(&[1, 2, 3, 4, 5]), deadline).await
    });
    grown.unwrap().result.unwrap();
    cut(&mut cluster, &[(1, 2), (1, 4), (3, 5)]);
    assert!(cluster.split(&key("f")));
    // Store 5 learns of the split, so that it asks for a transfer of the right range.
    assert_eq!(cluster.put(5, &key("g"), "first", TIMEOUT).unwrap().result, Ok(()));
    assert!(cluster.transfer(&key("g"), 5));
    assert_eq!(cluster.put(1, &key("g"), "later", TIMEOUT).unwrap().result, Ok(()));
    assert_eq!(cluster.leader(&key("a")), Some(1), "another leader would have reached stores 2 and 4");
}

#[test]
fn the_services_of_every_node_work_across_a_cut_link() {
    with_stack(|| {
        for links in EACH_LINK {
            let mut sql = SqlCluster::with_driver(0, &[]);
            let sessions = [1, 2, 3].map(|node| sql.connect(node));
            sql.run(&sessions[0], "CREATE TABLE t (id int PRIMARY KEY, n int)");
            for session in &sessions {
                sql.run(session, "LISTEN c; SET statement_timeout = '30s'");
                sql.cluster.etcd_endpoint(session.node, &KeyspaceName::default());
            }
            cut(&mut sql.cluster, links);
            assert_all_serve(&mut sql.cluster, &format!("{links:?}"));
            for (session, listener) in sessions.iter().zip(sessions.iter().cycle().skip(1)) {
                let node = session.node;
                sql.run(session, &format!("BEGIN; LOCK t; INSERT INTO t VALUES ({node}, 0); NOTIFY c; COMMIT"));
                sql.run(session, &format!("ALTER TABLE t ADD COLUMN c{node} int"));
                sql.run(session, &format!("CREATE INDEX ON t (c{node})"));
                let receiver = listener.session.clone();
                let notified = sql.call(listener.node, async move {
                    let mut client = Recorder::default();
                    receiver.lock().await.send_notifications(&mut client).await.unwrap();
                    client.output
                });
                assert!(!notified.is_empty(), "{links:?}: the notification of {node} is late");
                let protected = sql.cluster.call(node, TIMEOUT, |router, deadline| async move {
                    let (id, spans, owner) = (router.request_id()?, vec![KeySpan::prefix(key("a"))], "test".to_owned());
                    router
                        .protect(ProtectRequest { id, spans, timestamp: None, lifetime: TIMEOUT, owner }, deadline)
                        .await
                });
                protected.unwrap().result.unwrap();
            }
        }
    });
}

#[test]
fn the_driver_polls_a_store_through_a_relay_from_version_16_on() {
    for (version, is_relayed) in [(ClusterVersion::V0_2, true), (ClusterVersion::INITIAL, false)] {
        let mut cluster =
            Cluster::with_driver(0, 3, HOP, &[("placement.balance_leaders", "false")]).at_version(version);
        let driver = cluster.leader(&keys::SYSTEM).unwrap();
        cut(&mut cluster, &[(driver, driver % 3 + 1)]);
        cluster.run_for(Duration::from_secs(15));
        let (status, _) = cluster.placement().unwrap();
        assert_eq!(status.stores.iter().all(|store| store.state.is_live()), is_relayed, "{status:?}");
        assert_eq!(cluster.count("relayed polls") > 0, is_relayed);
    }
}

#[test]
fn only_requests_with_a_connected_majority_are_probed() {
    let mut cluster = two_ranges(3);
    // Each gateway reads seven ranges, writes two, and runs a transaction, a watch and a lock.
    assert_eq!(cluster.check_liveness(&[]), 3 * 12);
    cluster.isolate(3);
    assert_eq!(cluster.check_liveness(&[]), 2 * 12);
    assert_eq!(cluster.check_liveness(&[2]), 0);
    assert_eq!(cluster.failures(), Vec::<String>::new());
}

#[test]
fn a_request_that_is_not_served_fails_the_check() {
    let mut cluster = two_ranges(3);
    // The check is not told that these stores are unhealthy.
    (2..=3).for_each(|store| cluster.stall_disk(store, 4 * TIMEOUT));
    cluster.check_liveness(&[]);
    assert!(cluster.failures().first().is_some_and(|it| it.starts_with("liveness: ")), "{:?}", cluster.failures());
}
