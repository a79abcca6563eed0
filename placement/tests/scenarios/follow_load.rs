//! Leaders that follow their load to one node. testing/sim-tests does the same with measured loads.

use std::time::Duration;

use flotilla_placement::{LeaderPolicy, Policy};
use flotilla_types::StoreId;

use crate::harness::{Scenario, minutes};

const RANGES: usize = 30;
const LAYOUTS: [[&str; 3]; 2] = [["dc=a"; 3], ["dc=a", "dc=b", "dc=c"]];

fn following(layout: [&str; 3]) -> Scenario {
    let mut scenario = Scenario::balanced(&layout, RANGES);
    scenario.set_policy(0..RANGES, Policy { leaders: LeaderPolicy::FollowLoad, ..Policy::default() });
    scenario.settle();
    scenario.reset();
    scenario
}

/// Sets the requests per second that each of the three stores sends to every range.
fn send(scenario: &mut Scenario, requests: [f32; 3]) {
    scenario.edit_ranges(|_, range| {
        range.load.requests = requests.iter().sum();
        range.gateways = (1..).map(StoreId).zip(requests).filter(|(_, requests)| *requests > 0.0).collect();
    });
}

fn set_spare_cpu(scenario: &mut Scenario, percent: [u32; 3]) {
    for (store, percent) in (1..).map(StoreId).zip(percent) {
        scenario.cluster.edit_store(store, |store| store.health.spare_cpu_percent = Some(percent));
    }
}

fn leads_all(scenario: &Scenario, store: u64) -> bool {
    scenario.ranges_at(0..RANGES).iter().all(|range| range.leader == StoreId(store))
}

#[test]
fn leaders_move_to_the_gateway_and_stay_during_a_pause() {
    for (layout, requests) in LAYOUTS.into_iter().flat_map(|layout| [(layout, 0.5), (layout, 1000.0)]) {
        let mut scenario = following(layout);
        // The nodes share their cores.
        set_spare_cpu(&mut scenario, [0, 0, 0]);
        send(&mut scenario, [0.0, requests, requests / 20.0]);
        scenario.run(Duration::from_secs(30));
        assert!(leads_all(&scenario, 2), "{layout:?}, {requests}");
        scenario.reset();
        scenario.run(minutes(10));
        assert_eq!(scenario.reset().moves(), 0, "{layout:?}, {requests}");
        send(&mut scenario, [0.0; 3]);
        scenario.run(minutes(4));
        assert!(leads_all(&scenario, 2), "{layout:?}, {requests}");
        scenario.run(minutes(2));
        assert!(!leads_all(&scenario, 2), "{layout:?}, {requests}");
    }
}

#[test]
fn gateway_without_spare_cpu_gives_up_leaders_until_it_has_recovered() {
    let mut scenario = following(LAYOUTS[0]);
    send(&mut scenario, [0.0, 1000.0, 0.0]);
    let phases = [(50, true), (2, false), (40, false), (80, true)];
    for (spare, is_followed) in phases {
        set_spare_cpu(&mut scenario, [90, spare, 90]);
        scenario.run(minutes(3));
        assert_eq!(leads_all(&scenario, 2), is_followed, "{spare} % spare");
        assert!(is_followed || scenario.store_imbalance(Scenario::requests_on) <= 0.25);
        scenario.reset();
        scenario.run(minutes(5));
        assert_eq!(scenario.reset().moves(), 0, "{spare} % spare");
    }
}

#[test]
fn varying_shares_of_two_gateways_move_nothing() {
    let mut scenario = following(LAYOUTS[0]);
    for requests in [[12.0, 8.0, 0.0], [8.0, 12.0, 0.0]].repeat(10) {
        send(&mut scenario, requests);
        scenario.run(Duration::from_secs(20));
    }
    assert_eq!(scenario.reset().moves(), 0);
}

#[test]
fn hint_needs_one_gateway_with_spare_cpu() {
    let mut scenario = Scenario::balanced(&LAYOUTS[1], RANGES);
    let cases = [
        ([0.0, 2.0, 0.0], 50, true),
        ([50.0; 3], 50, false),
        ([0.0, 90.0, 0.0], 50, true),
        ([0.0, 90.0, 0.0], 2, false),
    ];
    for (requests, spare, has_hint) in cases {
        send(&mut scenario, requests);
        set_spare_cpu(&mut scenario, [90, spare, 90]);
        scenario.run(Duration::from_secs(30));
        let hints = scenario.status().follow_load_hints;
        assert!(hints.keys().copied().eq(has_hint.then_some(StoreId(2))), "{requests:?}, {spare} %: {hints:?}");
    }
}
