//! Counts and bytes: a new cluster, more stores, unequal stores, and late or interrupted information.

use std::time::Duration;

use flotilla_placement::{Policy, model};
use flotilla_types::{RangeLoad, StoreHealth, StoreId};

use crate::harness::{HEALTH, MIB, Scenario, assert_even, at, imbalance, minutes, three_datacenters};

#[test]
fn ranges_spread_from_one_store_and_then_stay() {
    let mut scenario = Scenario::new(&three_datacenters(3), 120, 1);
    scenario.settle();
    assert_even(&scenario);
    let figures = scenario.report("from one store");
    assert!(figures.convergence < minutes(3));
    // Each range needs two more replicas, and two thirds of the ranges must leave store 1.
    assert!(figures.replica_moves <= 320 * 13 / 10);
    scenario.run(minutes(60));
    let figures = scenario.report("steady state");
    assert_eq!((figures.moves(), figures.successor_changes), (0, 0));
}

#[test]
fn cluster_without_localities_is_balanced() {
    let mut scenario = Scenario::new(&[""; 7], 120, 1);
    scenario.settle();
    assert_even(&scenario);
    scenario.report("no localities");
}

#[test]
fn new_stores_receive_their_share_with_few_moves() {
    let mut scenario = Scenario::balanced(&three_datacenters(10), 660);
    for datacenter in ["a", "b", "c"] {
        scenario.cluster.add_store(at(&format!("dc={datacenter},rack=1")), HEALTH);
    }
    scenario.settle();
    assert_even(&scenario);
    let figures = scenario.report("10 % more stores");
    assert!(figures.replica_moves <= 180 * 13 / 10, "each new store needs 60 replicas");
    assert_eq!(figures.replicas_undone, 0);
}

#[test]
fn small_datacenter_is_balanced_within_itself() {
    let localities = ["dc=a", "dc=a", "dc=a", "dc=a", "dc=b", "dc=b", "dc=b", "dc=c", "dc=c"];
    let mut scenario = Scenario::balanced(&localities, 180);
    for datacenter in ["dc=a", "dc=b", "dc=c"] {
        assert!(imbalance(scenario.stores_in(datacenter).into_iter().map(|store| scenario.replicas_on(store))) <= 0.05);
    }
    assert!(scenario.store_imbalance(Scenario::leaders_on) <= 0.1);
    scenario.run(minutes(30));
    assert_eq!(scenario.report("unequal datacenters").moves(), 0);
}

#[test]
fn replicas_follow_disk_size_and_leaders_follow_cpus() {
    let mut scenario = Scenario::new(&three_datacenters(3), 240, 1);
    for store in [1, 4, 7].map(StoreId) {
        scenario.cluster.edit_store(store, |store| store.health.capacity_bytes *= 2);
    }
    scenario.cluster.edit_store(StoreId(5), |store| store.health.cpus *= 2);
    scenario.settle();
    scenario.run(minutes(11));
    let per_weight = |figure: fn(&Scenario, StoreId) -> f64, doubled: &[u64]| {
        imbalance((1..=9).map(|n| figure(&scenario, StoreId(n)) / if doubled.contains(&n) { 2.0 } else { 1.0 }))
    };
    assert!(per_weight(Scenario::replicas_on, &[1, 4, 7]) <= 0.1);
    assert!(per_weight(Scenario::leaders_on, &[5]) <= 0.1);
    scenario.report("disks of different sizes");
}

#[test]
fn bytes_are_evened_out_when_range_sizes_differ() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 120);
    let is_on_first = |range: &model::Range| range.descriptor.on_store(StoreId(1)).is_some();
    scenario.edit_ranges(|_, range| range.size_bytes = if is_on_first(range) { 256 * MIB } else { MIB });
    scenario.settle();
    scenario.run(minutes(30));
    let bytes_on = |scenario: &Scenario, store| {
        let held = scenario.ranges().filter(|range| range.descriptor.on_store(store).is_some());
        held.map(|range| range.size_bytes as f64).sum()
    };
    assert!(scenario.store_imbalance(bytes_on) <= 0.15);
    assert_even(&scenario);
    assert_eq!(scenario.report("unequal range sizes").replicas_undone, 0);
}

#[test]
fn one_small_range_among_empty_ones_stays() {
    let mut scenario = Scenario::new(&three_datacenters(3), 101, 1);
    scenario.edit_ranges(|_, range| range.size_bytes = 0);
    scenario.settle();
    scenario.run(minutes(11));
    scenario.reset();
    scenario.edit_ranges(|index, range| range.size_bytes = if index == 0 { 10 * MIB } else { 0 });
    scenario.run(minutes(60));
    assert_eq!(scenario.report("one small range").moves(), 0);
}

#[test]
fn late_reports_cause_no_extra_moves() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 120);
    scenario.cluster.report_delay = minutes(1);
    for datacenter in ["a", "b", "c"] {
        scenario.cluster.add_store(at(&format!("dc={datacenter},rack=3")), HEALTH);
    }
    scenario.settle();
    assert_even(&scenario);
    let figures = scenario.report("statistics a minute late");
    assert!(figures.replica_moves <= 90 * 13 / 10, "each new store needs 30 replicas");
}

#[test]
fn budgets_hold_across_driver_failovers() {
    let mut scenario = Scenario::new(&three_datacenters(3), 60, 1);
    // A snapshot takes 16 s, so that each driver inherits some.
    scenario.cluster.snapshot_bytes_per_second = 4 * MIB;
    for _ in 0..60 {
        scenario.run(Duration::from_secs(7));
        scenario.fail_over();
    }
    scenario.settle();
    scenario.run(minutes(11));
    assert_even(&scenario);
    assert!(scenario.ranges().all(|range| range.descriptor.replicas.len() == 3));
    scenario.report("driver failovers");
}

#[test]
fn balancing_can_be_switched_off() {
    let mut scenario = Scenario::new(&three_datacenters(3), 30, 1);
    scenario
        .cluster
        .configure(|config| (config.settings.balance_leaders, config.settings.balance_replicas) = (false, false));
    scenario.settle();
    assert!(scenario.ranges().all(|range| range.voters().count() == 3 && range.leader == StoreId(1)));
}

#[test]
fn planner_layout_is_balanced() {
    let stores = ["dc=a", "dc=b", "dc=c", "dc=d", "dc=e"].map(|locality| (at(locality), StoreHealth::default()));
    let snapshot = model::settle(stores.to_vec(), &Policy::default(), 100, RangeLoad::default());
    for store in (1..=5).map(StoreId) {
        assert_eq!(snapshot.ranges.iter().filter(|range| range.leader == Some(store)).count(), 20);
    }
}

#[test]
fn leaders_of_a_lost_region_divide_evenly_among_the_others() {
    let names = ["a", "b", "c"];
    let datacenters = |region| (1..=2).map(move |dc| format!("region={region},dc={region}{dc}"));
    let localities: Vec<_> = names.into_iter().flat_map(datacenters).collect();
    let mut scenario = Scenario::new(&localities, 120, 1);
    // With five voters, the first successor outside the leader's datacenter is often in its region.
    scenario.cluster.configure(|config| config.policies.default.replicas = 5);
    scenario.settle();
    scenario.run(minutes(11));
    scenario.settle();
    let regions = names.map(|name| scenario.stores_in(&format!("region={name}")));
    for lost in &regions {
        let led = scenario.ranges().filter(|range| lost.contains(&range.leader));
        let successor = |range: &model::Range| {
            range.descriptor.election_order(&range.successors).into_iter().find(|store| !lost.contains(store)).unwrap()
        };
        let successors: Vec<_> = led.map(successor).collect();
        let taken = |region: &Vec<StoreId>| successors.iter().filter(|store| region.contains(store)).count();
        let shares: Vec<_> = regions.iter().filter(|region| *region != lost).map(taken).collect();
        assert!(shares[0].abs_diff(shares[1]) <= 2, "the leaders on {lost:?} divide into {shares:?}");
    }
    scenario.reset();
    scenario.run(minutes(20));
    assert_eq!(scenario.report("lost region").successor_changes, 0);
}
