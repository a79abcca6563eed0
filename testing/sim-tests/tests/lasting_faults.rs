//! Cuts links for good at each step of the protocols that change ranges. Every range with a connected majority must
//! then serve every gateway (docs/design/cluster.md, "Protocols of several steps").

use std::time::Duration;

use flotilla_kv::{KvError, Router};
use flotilla_sim::Cluster;
use flotilla_types::{ConfTarget, Key, RangeId, StoreId, keys};
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};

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
fn cut_at_each_step(stores: u64, faults: &[&[(u64, u64)]], change: Change) {
    for links in faults {
        for step in 0.. {
            let mut cluster = two_ranges(stores);
            let pending = cluster.start(1, TIMEOUT, change).unwrap();
            cluster.poll_calls();
            (0..step).for_each(|_| run_step(&mut cluster));
            let result = pending.take().map(|done| done.result);
            cut(&mut cluster, links);
            // The protocol gets stuck first, if it does.
            cluster.run_for(Duration::from_secs(1));
            assert_all_serve(&mut cluster, &format!("{links:?} cut at step {step}"));
            if let Some(result) = result {
                assert_eq!(result, Ok(()));
                break;
            }
        }
    }
}

const EACH_LINK: [&[(u64, u64)]; 3] = [&[(1, 2)], &[(1, 3)], &[(2, 3)]];

#[test]
fn a_cut_link_blocks_no_range_at_any_step_of_a_merge() {
    cut_at_each_step(3, &EACH_LINK, |router, deadline| {
        async move { router.merge(&key("m"), deadline).await }.map_ok(drop).boxed()
    });
}

#[test]
fn a_cut_link_blocks_no_range_at_any_step_of_a_split() {
    cut_at_each_step(3, &EACH_LINK, |router, deadline| {
        async move { router.split(&key("f"), RangeId(1000), deadline).await }.map_ok(drop).boxed()
    });
}

#[test]
fn a_cut_link_blocks_no_range_at_any_step_of_a_transfer() {
    cut_at_each_step(3, &EACH_LINK, |router, deadline| {
        async move { router.transfer(&key("a"), StoreId(3), deadline).await }.boxed()
    });
}

/// Store 4 replaces store 3, through a learner, a snapshot and a joint configuration. In the last two cases, the leader
/// keeps only one of the two majorities.
#[test]
fn cut_links_block_no_range_at_any_step_of_a_membership_change() {
    let faults: [&[_]; 5] = [&[(1, 2)], &[(1, 3)], &[(1, 4)], &[(1, 2), (1, 4)], &[(1, 2), (1, 3)]];
    cut_at_each_step(4, &faults, |router, deadline| {
        async move { router.change_replicas(&key("a"), voters(&[1, 2, 4]), deadline).await }.map_ok(drop).boxed()
    });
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

#[test]
fn only_requests_with_a_connected_majority_are_probed() {
    let mut cluster = two_ranges(3);
    let all = cluster.check_liveness(&[]);
    cluster.isolate(3);
    assert_eq!(cluster.check_liveness(&[]), all / 3 * 2);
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
