//! Draining and decommissioning stores.

use std::time::Duration;

use flotilla_placement::{Membership, Reason};
use flotilla_types::{SplitAdvice, StoreId};

use crate::harness::{DECOMMISSIONING, HEALTH, MIB, Scenario, assert_even, at, minutes, three_datacenters};

const FORCED: Membership = Membership::Decommissioning { forced: true };

#[test]
fn draining_store_keeps_its_replicas_and_leads_nothing() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 120);
    scenario.set_membership(StoreId(1), Membership::Draining);
    scenario.settle();
    assert_eq!(scenario.leaders_on(StoreId(1)), 0.0);
    assert_eq!(scenario.report("drain").replica_moves, 0);
    scenario.set_membership(StoreId(1), Membership::Active);
    scenario.settle();
    assert_even(&scenario);
}

#[test]
fn decommission_moves_only_the_replicas_of_that_store() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 120);
    let replicas = scenario.replicas_on(StoreId(1));
    scenario.set_membership(StoreId(1), DECOMMISSIONING);
    scenario.settle();
    assert_eq!(scenario.replicas_on(StoreId(1)), 0.0);
    let figures = scenario.report("decommission");
    assert_eq!((figures.replica_moves as f64, figures.at_risk), (replicas, Duration::ZERO));
}

#[test]
fn unreachable_store_is_decommissioned_without_waiting() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 12);
    scenario.set_up(&[StoreId(1)], false);
    scenario.set_membership(StoreId(1), DECOMMISSIONING);
    scenario.run(Duration::from_secs(30));
    assert_eq!(scenario.replicas_on(StoreId(1)), 0.0);
}

#[test]
fn decommission_that_lowers_fault_tolerance_needs_force() {
    let cases: [(&[&str], &str, usize); 2] = [
        (&["dc=a", "dc=b", "dc=c"], "too few live nodes that the policy allows", 2),
        (&["dc=a", "dc=b", "dc=c", "dc=c"], "every replacement would lower fault tolerance or violate the policy", 3),
    ];
    for (localities, cause, voters_after) in cases {
        let mut scenario = Scenario::balanced(localities, 12);
        scenario.set_membership(StoreId(1), DECOMMISSIONING);
        scenario.settle();
        let blocked = &scenario.status().blocked[0];
        assert_eq!((blocked.reason, blocked.cause, blocked.ranges), (Reason::Decommission, cause, 12));
        assert_eq!((scenario.replicas_on(StoreId(1)), scenario.leaders_on(StoreId(1))), (12.0, 0.0));
        scenario.may_weaken = true;
        scenario.set_membership(StoreId(1), FORCED);
        scenario.settle();
        assert_eq!(scenario.replicas_on(StoreId(1)), 0.0);
        assert!(scenario.ranges().all(|range| range.voters().count() == voters_after));
    }
}

#[test]
fn blocked_decommission_does_not_hold_up_another() {
    for (blocked, free) in [(1, 2), (2, 1)] {
        let mut scenario = Scenario::balanced(&["dc=1", "dc=2", "dc=3"], 6);
        scenario.set_membership(StoreId(blocked), DECOMMISSIONING);
        scenario.set_membership(StoreId(free), DECOMMISSIONING);
        scenario.cluster.add_store(at(&format!("dc={free}")), HEALTH);
        scenario.settle();
        assert_eq!((scenario.replicas_on(StoreId(blocked)), scenario.replicas_on(StoreId(free))), (6.0, 0.0));
    }
}

#[test]
fn slow_snapshot_eventually_gets_enough_time() {
    let mut scenario = Scenario::balanced(&["dc=a", "dc=a", "dc=b", "dc=c"], 1);
    let leaving = scenario.ranges().flat_map(|range| range.voters()).min().unwrap();
    // The snapshot takes 256 s, which is more than the first operators allow.
    scenario.cluster.snapshot_bytes_per_second = MIB / 4;
    scenario.cluster.add_store(at("dc=b"), HEALTH);
    scenario.set_membership(leaving, DECOMMISSIONING);
    scenario.run(minutes(6));
    assert_eq!((scenario.replicas_on(leaving), scenario.figures.replica_moves), (0.0, 1));
}

#[test]
fn repair_that_keeps_failing_does_not_prevent_a_split() {
    let mut scenario = Scenario::balanced(&[""; 4], 1);
    let leaving = scenario.ranges().flat_map(|range| range.voters()).max().unwrap();
    scenario.cluster.snapshot_bytes_per_second = 1;
    scenario.set_membership(leaving, DECOMMISSIONING);
    scenario.run(Duration::from_secs(5));
    scenario.edit_ranges(|_, range| range.split = Some(SplitAdvice::Size(vec![range.descriptor.span.start.next()])));
    scenario.run(minutes(3));
    assert_eq!(scenario.ranges().count(), 2);
}

#[test]
fn range_with_damaged_stores_keeps_its_voters_until_there_is_a_replacement() {
    let cases = (0..12).map(|case| (1 + case / 6, Some(case % 3), case % 2 == 0, 3));
    for (damaged, leaving, is_reported, replicas) in cases.chain([(2, None, true, 1)]) {
        let mut scenario = Scenario::balanced(&[""; 3], 1);
        let range = scenario.ranges().next().unwrap().clone();
        let mut all = range.descriptor.replicas.to_vec();
        all.sort_by_key(|it| it.store == range.leader);
        for replica in &all[..damaged] {
            scenario.cluster.edit_store(replica.store, |store| store.health.is_damaged = true);
        }
        scenario.edit_ranges(|_, range| range.unhealthy = Vec::from_iter(is_reported.then_some(all[0].replica)));
        scenario.run(minutes(1));
        scenario.cluster.configure(|config| config.policies.default.replicas = replicas);
        scenario.may_weaken = true;
        leaving.into_iter().for_each(|position: usize| scenario.set_membership(all[position].store, FORCED));
        scenario.run(minutes(5));
        let expected = if (damaged, leaving) == (1, Some(0)) { 2 } else { 3 };
        let found = scenario.ranges().next().unwrap().descriptor.replicas.len();
        assert_eq!(found, expected, "{damaged} damaged, {leaving:?} leaving, reported: {is_reported}");
    }
}
