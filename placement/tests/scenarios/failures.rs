//! Nodes, racks and datacenters that fail and return, and stores that are slow, full or unhealthy.

use std::time::Duration;

use flotilla_placement::{NoticeKind, Policy, Reason, StoreState};
use flotilla_types::StoreId;

use crate::harness::{DECOMMISSIONING, HEALTH, MIB, Scenario, assert_even, at, minutes, three_datacenters};

/// Long enough for the elections, and too short for the driver to move anything.
const ELECTIONS: Duration = Duration::from_secs(5);

#[test]
fn leaders_of_a_lost_datacenter_land_evenly_at_election_time() {
    for (datacenter, replicas) in [("dc=a", 3), ("dc=b", 3), ("dc=c", 3), ("dc=a", 5)] {
        let mut scenario = Scenario::balanced(&three_datacenters(3), 120);
        scenario.cluster.configure(|config| config.policies.default = Policy { replicas, ..Policy::default() });
        scenario.settle();
        scenario.reset();
        scenario.set_up(&scenario.stores_in(datacenter), false);
        scenario.run(ELECTIONS);
        assert!(scenario.datacenter_imbalance() <= 0.02);
        assert!(scenario.store_imbalance(Scenario::leaders_on) <= 0.11);
        assert_eq!(scenario.report(&format!("{datacenter} lost, {replicas} replicas")).moves(), 0);
    }
}

#[test]
fn leaders_of_a_lost_node_land_evenly_without_localities() {
    let mut scenario = Scenario::balanced(&[""; 5], 120);
    scenario.set_up(&[StoreId(2)], false);
    scenario.run(ELECTIONS);
    assert!(scenario.store_imbalance(Scenario::leaders_on) <= 0.04);
}

#[test]
fn short_outage_moves_no_data() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 120);
    let lost = scenario.stores_in("dc=a");
    scenario.set_up(&lost, false);
    scenario.run(minutes(4));
    assert_eq!(scenario.status().ranges.under_replicated, 120);
    scenario.set_up(&lost, true);
    scenario.settle();
    assert_even(&scenario);
    assert_eq!(scenario.report("datacenter down for four minutes").replica_moves, 0);
}

#[test]
fn diverged_ranges_are_left_to_the_administrator() {
    let mut scenario = Scenario::balanced(&three_datacenters(1), 12);
    scenario.edit_ranges(|_, range| range.is_diverged = true);
    scenario.run(ELECTIONS);
    scenario.reset();
    // New nodes would attract replicas and leaders for balance, and the policy calls for repairs.
    for datacenter in ["dc=a", "dc=b", "dc=c"] {
        scenario.cluster.add_store(at(datacenter), HEALTH);
    }
    scenario.set_policy(0..6, Policy { replicas: 5, ..Policy::default() });
    scenario.run(minutes(2));
    let status = scenario.status();
    assert_eq!((scenario.reset().moves(), status.ranges.unavailable), (0, 12));
    assert_eq!((status.blocked[0].cause, status.blocked[0].ranges), ("the range's replicas have diverged", 6));

    scenario.edit_ranges(|_, range| range.is_diverged = false);
    scenario.settle();
    assert_eq!((scenario.status().ranges.unavailable, scenario.status().ranges.under_replicated), (0, 0));
    assert!(scenario.working_stores().iter().all(|store| scenario.replicas_on(*store) > 0.0));
}

#[test]
fn lost_domain_is_repaired_and_filled_again() {
    // With three nodes per datacenter a rack is one node, and with six it is two.
    for (selector, nodes, ranges) in [("dc=a,rack=0", 3, 120), ("dc=b,rack=1", 6, 240), ("dc=c", 3, 120)] {
        let mut scenario = Scenario::balanced(&three_datacenters(nodes), ranges);
        let lost = scenario.stores_in(selector);
        let replicas: f64 = lost.iter().map(|store| scenario.replicas_on(*store)).sum();
        scenario.set_up(&lost, false);
        scenario.run(minutes(6));
        scenario.settle();
        assert!(lost.iter().all(|store| scenario.replicas_on(*store) == 0.0));
        assert_eq!(scenario.status().ranges.under_replicated, 0);
        let figures = scenario.report(&format!("{selector} lost"));
        assert!(figures.replica_moves as f64 <= replicas * 1.3);
        assert!(figures.has_notice(NoticeKind::StoreState, "is dead"));
        scenario.set_up(&lost, true);
        scenario.settle();
        scenario.run(minutes(11));
        assert_even(&scenario);
        assert!(scenario.report(&format!("{selector} restored")).replica_moves as f64 <= replicas * 1.3);
    }
}

#[test]
fn driver_failovers_do_not_postpone_repair() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 30);
    scenario.set_up(&[StoreId(2)], false);
    for _ in 0..7 {
        scenario.fail_over();
        scenario.run(minutes(1));
    }
    assert_eq!(scenario.replicas_on(StoreId(2)), 0.0);
}

#[test]
fn ranges_without_quorum_are_reported_and_left_alone() {
    let mut scenario = Scenario::balanced(&["dc=a", "dc=b", "dc=c"], 10);
    scenario.set_up(&[StoreId(1), StoreId(2)], false);
    scenario.cluster.add_store(at("dc=a"), HEALTH);
    // The new driver can learn of these ranges only from their addressing records.
    scenario.fail_over();
    scenario.run(minutes(10));
    let status = scenario.status();
    assert_eq!((status.ranges.total, status.ranges.unavailable), (10, 10));
    assert_eq!((status.blocked[0].cause, status.blocked[0].ranges), ("the range has no quorum", 10));
    assert_eq!(scenario.reset().convergence, Duration::ZERO, "no command was sent");
}

#[test]
fn repair_does_not_wait_for_balancing() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 120);
    // From now on no snapshot finishes.
    scenario.cluster.snapshot_bytes_per_second = 1;
    scenario.cluster.configure(|config| config.settings.dead_after = Duration::from_secs(5));
    let added = scenario.cluster.add_store(at("dc=a,rack=3"), HEALTH);
    scenario.run(Duration::from_secs(10));
    assert!(scenario.status().operators.iter().any(|operator| operator.reason == Reason::ReplicaBalance));
    scenario.set_up(&[StoreId(2)], false);
    scenario.run(Duration::from_secs(10));
    let repairs = scenario.status().operators.into_iter().filter(|operator| operator.reason == Reason::QuorumAtRisk);
    assert!(repairs.into_iter().any(|operator| operator.description == format!("move a replica from s2 to {added}")));
}

#[test]
fn move_to_a_store_that_fails_is_abandoned() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 30);
    scenario.cluster.snapshot_bytes_per_second = MIB;
    let added = scenario.cluster.add_store(at("dc=a,rack=3"), HEALTH);
    scenario.run(Duration::from_secs(10));
    assert_eq!(scenario.replicas_on(added), 1.0);
    scenario.set_up(&[added], false);
    scenario.run(Duration::from_secs(10));
    assert!(scenario.status().operators.is_empty());
    scenario.run(minutes(6));
    assert_eq!(scenario.replicas_on(added), 0.0);
}

#[test]
fn leaders_leave_a_slow_store_and_return() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 120);
    let set_sync = |scenario: &mut Scenario, stores: &[u64], millis| {
        for store in stores {
            scenario.cluster.edit_store(StoreId(*store), |store| store.health.log_sync = Duration::from_millis(millis));
        }
    };
    set_sync(&mut scenario, &[4], 300);
    scenario.run(Duration::from_secs(4));
    set_sync(&mut scenario, &[4], 2);
    scenario.run(minutes(1));
    set_sync(&mut scenario, &[1, 2, 3, 4, 5, 6, 7, 8, 9], 300);
    scenario.run(minutes(1));
    assert_eq!(scenario.reset().moves(), 0, "neither a short stall nor equally slow disks are a reason to move");
    set_sync(&mut scenario, &[1, 2, 3, 5, 6, 7, 8, 9], 2);
    scenario.run(minutes(1));
    assert_eq!((scenario.status().stores[3].state, scenario.leaders_on(StoreId(4))), (StoreState::Slow, 0.0));
    assert_eq!(scenario.report("one slow store").replica_moves, 0);
    set_sync(&mut scenario, &[4], 2);
    scenario.run(minutes(2));
    assert_even(&scenario);
}

#[test]
fn full_store_receives_no_replicas() {
    let mut scenario = Scenario::new(&three_datacenters(3), 30, 1);
    scenario.cluster.edit_store(StoreId(5), |store| store.health.disk_full = true);
    scenario.settle();
    assert_eq!(scenario.replicas_on(StoreId(5)), 0.0);
}

#[test]
fn unhealthy_replica_is_replaced_even_on_the_same_store() {
    let mut scenario = Scenario::balanced(&["dc=a", "dc=b", "dc=c"], 1);
    let range = scenario.ranges().next().unwrap().clone();
    let bad = *range.descriptor.replicas.iter().find(|replica| replica.store != range.leader).unwrap();
    scenario.edit_ranges(|_, range| range.unhealthy = vec![bad.replica]);
    scenario.settle();
    let range = scenario.ranges().next().unwrap();
    assert_eq!(range.voters().count(), 3);
    assert!(range.descriptor.on_store(bad.store).unwrap().replica > bad.replica);
}

#[test]
fn damaged_store_gets_a_replica_only_if_no_other_can_and_all_others_are_intact() {
    // The number of stores, whether a second one is damaged, and whether the replica stays, is renewed or moves.
    for (stores, has_second, expected) in [(3, false, Some(true)), (3, true, Some(false)), (4, false, None)] {
        let mut scenario = Scenario::balanced(&vec![""; stores], 1);
        let range = scenario.ranges().next().unwrap().clone();
        let followers: Vec<_> = range.descriptor.replicas.iter().filter(|it| it.store != range.leader).collect();
        // The leader's report comes first.
        scenario.edit_ranges(|_, range| range.unhealthy = vec![followers[0].replica]);
        scenario.run(Duration::from_millis(2500));
        for follower in &followers[..=usize::from(has_second)] {
            scenario.cluster.edit_store(follower.store, |store| store.health.is_damaged = true);
        }
        scenario.run(minutes(5));
        let range = scenario.ranges().next().unwrap();
        let is_renewed = range.descriptor.on_store(followers[0].store).map(|it| it.replica > followers[0].replica);
        assert_eq!((range.voters().count(), is_renewed), (3, expected), "{stores} stores");
    }
}

#[test]
fn leaders_of_ranges_without_quorum_are_not_balanced() {
    let mut scenario = Scenario::new(&[""; 5], 20, 1);
    scenario
        .cluster
        .configure(|config| (config.policies.default.replicas, config.settings.balance_leaders) = (5, false));
    scenario.settle();
    scenario.set_up(&[3, 4, 5].map(StoreId), false);
    scenario.run(Duration::from_secs(20));
    scenario.cluster.configure(|config| config.settings.balance_leaders = true);
    scenario.settle();
    assert_eq!(scenario.leaders_on(StoreId(1)), 20.0);
}

#[test]
fn range_without_quorum_releases_its_snapshot_budget() {
    let mut scenario = Scenario::new(&[""; 0], 0, 1);
    (0..7).for_each(|_| _ = scenario.cluster.add_store(at(""), HEALTH));
    scenario.cluster.create_ranges(2, |index| [1, 2, 3].map(|n| StoreId(n + 3 * index as u64)).to_vec());
    scenario.edit_ranges(|_, range| range.size_bytes = 64 * MIB);
    scenario.cluster.configure(|config| {
        (config.settings.snapshots_received_max, config.settings.balance_replicas) = (1, false);
    });
    // The first range starts a snapshot to store 7 that never ends, and then loses its quorum.
    scenario.cluster.snapshot_bytes_per_second = 1;
    scenario.set_membership(StoreId(3), DECOMMISSIONING);
    scenario.run(Duration::from_secs(5));
    assert_eq!(scenario.replicas_on(StoreId(7)), 1.0);
    scenario.set_up(&[1, 2, 3].map(StoreId), false);
    scenario.run(Duration::from_secs(5));
    scenario.cluster.snapshot_bytes_per_second = 64 * MIB;
    scenario.set_membership(StoreId(6), DECOMMISSIONING);
    scenario.run(Duration::from_secs(20));
    assert_eq!(scenario.replicas_on(StoreId(6)), 0.0);
}
