//! Balancing by load, including the cases in which the right number of moves is zero.

use std::time::Duration;

use flotilla_placement::model::Range;
use flotilla_placement::{LeaderPolicy, Policy};
use flotilla_types::StoreId;

use crate::harness::{Scenario, assert_even, at, minutes, three_datacenters};

/// Runs the cluster under a load whose measurements are off by up to 30 %, with new errors every ten seconds.
fn run_noisy(scenario: &mut Scenario, time: Duration, requests: impl Fn(usize, &Range) -> f32) {
    for _ in 0..time.as_secs() / 10 {
        scenario.set_load(0.3, &requests);
        scenario.run(Duration::from_secs(10));
    }
    scenario.set_load(0.0, &requests);
}

#[test]
fn noisy_uniform_load_moves_nothing() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 120);
    run_noisy(&mut scenario, minutes(60), |_, _| 500.0);
    assert_eq!(scenario.report("noisy uniform load").moves(), 0);
}

#[test]
fn single_hot_range_is_not_passed_around() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 120);
    run_noisy(&mut scenario, minutes(60), |index, _| if index == 7 { 20_000.0 } else { 20.0 });
    assert_eq!(scenario.report("one hot range").moves(), 0);
    assert_eq!(scenario.cluster.driver().hot_ranges(1)[0].range, scenario.ranges_at(7..8)[0].descriptor.range);
}

#[test]
fn busy_leaders_leave_an_overloaded_store() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 120);
    let hot: Vec<_> =
        scenario.ranges().filter(|r| r.leader == StoreId(1)).map(|r| r.descriptor.range).take(9).collect();
    let requests = |_, range: &Range| if hot.contains(&range.descriptor.range) { 2000.0 } else { 10.0 };
    run_noisy(&mut scenario, minutes(10), requests);
    assert!(scenario.store_imbalance(Scenario::requests_on) <= 0.1);
    assert_even(&scenario);
    scenario.report("nine hot ranges on one store");
    run_noisy(&mut scenario, minutes(60), requests);
    assert_eq!(scenario.report("nine hot ranges, an hour later").moves(), 0);
}

#[test]
fn small_surplus_is_relieved_only_with_a_low_split_threshold() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 120);
    let hot: Vec<_> =
        scenario.ranges().filter(|r| r.leader == StoreId(1)).map(|r| r.descriptor.range).take(4).collect();
    scenario.set_load(0.0, |_, range| if hot.contains(&range.descriptor.range) { 40.0 } else { 0.0 });
    scenario.run(minutes(5));
    assert_eq!(scenario.reset().moves(), 0);
    scenario.cluster.configure(|config| config.settings.load_split_requests = 100);
    scenario.run(minutes(5));
    assert!(scenario.requests_on(StoreId(1)) <= 40.0);
}

#[test]
fn outgoing_bytes_are_balanced_even_if_requests_are_even() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 120);
    let writers = scenario.stores_in("dc=a");
    scenario.edit_ranges(|_, range| {
        range.load.requests = 100.0;
        range.load.written_bytes = if writers.contains(&range.leader) { 1e6 } else { 0.0 };
    });
    scenario.run(minutes(10));
    let sent = |scenario: &Scenario, store| -> f64 {
        scenario.ranges().filter(|range| range.leader == store).map(|range| f64::from(range.load.written_bytes)).sum()
    };
    let sent: Vec<_> = (1..=9).map(|store| sent(&scenario, StoreId(store))).collect();
    assert!(sent.iter().all(|bytes| *bytes <= 1.2 * 40e6 / 9.0), "{sent:?}");
    assert_even(&scenario);
    scenario.report("all writes in one datacenter");
}

#[test]
fn new_store_gets_leaders_under_load() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 120);
    for datacenter in ["a", "b", "c"] {
        scenario.cluster.add_store(at(&format!("dc={datacenter},rack=3")), crate::harness::HEALTH);
    }
    run_noisy(&mut scenario, minutes(10), |_, _| 500.0);
    assert_even(&scenario);
    scenario.report("more stores under load");
}

#[test]
fn leaders_follow_the_load_around_the_world() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 60);
    scenario.set_policy(0..30, Policy { leaders: LeaderPolicy::FollowLoad, ..Policy::default() });
    for datacenter in ["dc=a", "dc=b", "dc=c", "dc=a"] {
        let busiest = scenario.stores_in(datacenter)[0];
        scenario.edit_ranges(|_, range| {
            range.load.requests = 100.0;
            range.gateways = [1, 4, 7].map(|n| (StoreId(n), if StoreId(n) == busiest { 80.0 } else { 10.0 })).to_vec();
        });
        scenario.run(minutes(5));
        assert!(scenario.ranges_at(0..30).iter().all(|range| scenario.locality(range.leader).matches(&at(datacenter))));
        scenario.report(&format!("load in {datacenter}"));
        scenario.run(minutes(30));
        assert_eq!(scenario.reset().moves(), 0);
    }
}
