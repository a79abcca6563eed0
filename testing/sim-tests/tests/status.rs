//! The placement driver counts a range as unavailable exactly while its requests make no progress.

use std::time::Duration;

use flotilla_kv::TxnOptions;
use flotilla_sim::Cluster;
use flotilla_types::{Key, RangeId, StallCause, Strength, Wait, keys};

const SECOND: Duration = Duration::from_secs(1);

/// Returns the causes and the examples of the unavailable ranges, after puts of `key` have been tried for 12 seconds.
fn outages(cluster: &mut Cluster, gateway: u64, key: &Key) -> Vec<(&'static str, Vec<RangeId>)> {
    let until = cluster.now() + 12 * SECOND;
    while cluster.now() < until {
        cluster.put(gateway, key, "v", 2 * SECOND);
        cluster.run_for(SECOND / 10);
    }
    let (status, _) = cluster.placement().expect("a driver");
    assert_eq!(status.ranges.unavailable, status.outages.iter().map(|outage| outage.ranges).sum::<u64>());
    status.outages.into_iter().map(|outage| (outage.cause, outage.examples)).collect()
}

/// Waits until the driver has settled, and returns the range of `key` with its voters.
fn settled_voters(cluster: &mut Cluster, key: &Key) -> (RangeId, Vec<u64>) {
    while !cluster.placement().is_some_and(|(status, _)| status.ready && status.settled) {
        assert!(cluster.now() < 300 * SECOND, "the driver did not settle");
        cluster.run_for(SECOND);
    }
    let descriptor = cluster.replicas(key).into_iter().find(|replica| replica.leads).unwrap().descriptor;
    (descriptor.range, descriptor.voters_incoming().map(|voter| voter.store.0).collect())
}

#[test]
fn range_whose_live_voters_cannot_reach_each_other_is_unavailable() {
    let (mut cluster, key) = (Cluster::with_driver(1, 6, Duration::from_millis(1), &[]), keys::user(b"k"));
    let (range, voters) = settled_voters(&mut cluster, &key);
    let (leader, driver) = (cluster.leader(&key).unwrap(), cluster.leader(&keys::SYSTEM).unwrap());
    let follower = *voters.iter().find(|voter| ![leader, driver].contains(voter)).unwrap();
    let cut = |cluster: &mut Cluster, from: u64| {
        for to in voters.iter().filter(|to| **to != from) {
            cluster.cut(from, *to);
            cluster.cut(*to, from);
        }
    };
    cut(&mut cluster, follower);
    assert_eq!(outages(&mut cluster, leader, &key), [], "one follower without a leader is no outage");
    assert!(cluster.placement().unwrap().0.ranges.under_replicated > 0);
    cut(&mut cluster, leader);
    let found = outages(&mut cluster, leader, &key);
    let is_listed =
        |(cause, ranges): &(_, Vec<_>)| *cause == StallCause::NoLeader.describe() && ranges.contains(&range);
    assert!(found.iter().any(is_listed), "{found:?}");
    cluster.heal();
    assert_eq!(outages(&mut cluster, leader, &key), []);
}

#[test]
fn range_that_rejects_all_writes_is_unavailable_and_idle_ones_are_not() {
    let (mut cluster, key) = (Cluster::with_driver(1, 3, Duration::from_millis(1), &[]), keys::user(b"k"));
    let (range, _) = settled_voters(&mut cluster, &key);
    cluster.set_backlog(80);
    assert_eq!(outages(&mut cluster, 1, &key), [(StallCause::EngineBacklog.describe(), vec![range])]);
    cluster.set_backlog(60);
    assert_eq!(outages(&mut cluster, 1, &key), []);
    cluster.fill_disks(Some(1 << 30));
    assert_eq!(outages(&mut cluster, 1, &key), [(StallCause::DiskFull.describe(), vec![range])]);
}

#[test]
fn range_with_two_stalled_logs_is_unavailable() {
    let (mut cluster, key) = (Cluster::with_driver(1, 9, Duration::from_millis(1), &[]), keys::user(b"k"));
    let (range, voters) = settled_voters(&mut cluster, &key);
    let driver = cluster.leader(&keys::SYSTEM).unwrap();
    voters.iter().filter(|voter| **voter != driver).take(2).for_each(|voter| cluster.stall_disk(*voter, 60 * SECOND));
    let found = outages(&mut cluster, driver, &key);
    assert!(found.iter().any(|(_, ranges)| ranges.contains(&range)), "{found:?}");
}

#[test]
fn waits_for_a_lock_are_no_outage() {
    let (mut cluster, key) = (Cluster::with_driver(1, 3, Duration::from_millis(1), &[]), keys::user(b"k"));
    let locked = key.clone();
    let holder = cluster.start(2, 60 * SECOND, move |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        txn.get_and_lock(locked, Strength::Exclusive, Wait::Block, deadline).await?;
        router.clock().sleep(30 * SECOND).await;
        txn.commit(deadline).await.map(drop)
    });
    cluster.run_for(SECOND);
    assert_eq!(outages(&mut cluster, 1, &key), []);
    assert!(cluster.put(1, &key, "v", SECOND).unwrap().result.is_err() && !holder.unwrap().is_complete());
}
