//! Read leases, and the policies of SQL localities.

use std::sync::Arc;

use flotilla_placement::model::{Cluster, Range, TICK};
use flotilla_placement::{
    DerivedPolicies, FailureDomain, Home, Membership, NoticeKind, Policy, Reason, check_decommission,
};
use flotilla_types::{KeySpan, SplitExpiry, StoreHealth, StoreId};

use crate::harness::{DECOMMISSIONING, MIB, Scenario, at, minutes};

/// Returns a balanced cluster in which each letter of `regions` names a region with three datacenters of one node.
fn cluster(regions: &str, ranges: usize) -> Scenario {
    let region = |name| (1..=3).map(move |dc| format!("region={name},dc={dc}"));
    Scenario::balanced(&regions.chars().flat_map(region).collect::<Vec<_>>(), ranges)
}

fn home(region: char, regions: &str, survive: FailureDomain) -> Home {
    let (region, regions) = (region.to_string(), regions.chars().map(String::from).collect());
    Home { region, regions, survive: Some(survive), is_global: false, is_confined: false }
}

fn global() -> Policy {
    Home { is_global: true, ..home('a', "abc", FailureDomain::Datacenter) }.policy()
}

/// Returns the regions of `stores` as sorted letters.
fn regions(scenario: &Scenario, stores: impl IntoIterator<Item = StoreId>) -> String {
    let mut names: Vec<_> = stores.into_iter().filter_map(|store| scenario.locality(store).region_name()).collect();
    names.sort_unstable();
    names.concat()
}

/// Returns the regions of the leader, the voters, the non-voters and the holders.
fn layout(scenario: &Scenario, range: &Range) -> [String; 4] {
    let target = range.descriptor.conf_target();
    [&[range.leader][..], &target.voters, &target.learners, &range.holders].map(|s| regions(scenario, s.to_vec()))
}

#[track_caller]
fn assert_layouts(scenario: &Scenario, expected: [&str; 4]) {
    for range in scenario.ranges() {
        assert_eq!(layout(scenario, range), expected, "{range:?}");
        assert!(range.holders.iter().all(|holder| range.descriptor.on_store(*holder).is_some()), "{range:?}");
    }
}

#[test]
fn homes_get_their_voters_and_a_replica_in_every_other_region() {
    let mut scenario = cluster("abcd", 6);
    scenario.may_weaken = true;
    let datacenter = home('b', "abc", FailureDomain::Datacenter);
    for (home, expected) in [
        (datacenter.clone(), ["b", "bbb", "ac", ""]),
        (Home { is_global: true, ..datacenter.clone() }, ["b", "bbb", "ac", "abc"]),
        (Home { is_global: true, ..home('d', "abcd", FailureDomain::Region) }, ["d", "abcdd", "", "abcd"]),
        (Home { is_confined: true, ..datacenter }, ["b", "bbb", "", ""]),
    ] {
        scenario.set_policy(0..6, home.policy());
        scenario.settle();
        assert_layouts(&scenario, expected);
        assert_eq!((scenario.status().ranges.violating, scenario.status().blocked), (0, Vec::new()));
    }
}

#[test]
fn every_region_keeps_a_ready_holder_during_a_decommission() {
    assert_holders_stay_ready(|scenario, store| scenario.set_membership(store, DECOMMISSIONING));
}

#[test]
fn move_for_disk_space_keeps_a_holder_that_is_being_decommissioned() {
    assert_holders_stay_ready(|scenario, store| {
        // The replacements of the holders then wait for each other, and the moves for disk space go first.
        scenario.cluster.configure(|config| config.settings.snapshots_received_max = 1);
        scenario.cluster.edit_store(store, |store| store.health.available_bytes = 1400 * MIB);
    });
}

/// Decommissions a store with non-voting holders, while `empty` makes the voters leave another one.
fn assert_holders_stay_ready(empty: impl Fn(&mut Scenario, StoreId)) {
    let mut scenario = cluster("aabc", 12);
    scenario.set_policy(0..12, global());
    scenario.settle();
    let leaving = [StoreId(1), StoreId(7)];
    assert!(scenario.ranges().any(|range| range.holders.contains(&leaving[1])));
    empty(&mut scenario, leaving[0]);
    scenario.set_membership(leaving[1], DECOMMISSIONING);
    let deadline = scenario.cluster.now() + minutes(5);
    while leaving.iter().any(|store| scenario.replicas_on(*store) > 0.0) {
        scenario.run(TICK);
        assert!(scenario.cluster.now() < deadline, "{:#?}", scenario.status());
        for range in scenario.ranges() {
            let is_ready =
                |store: &StoreId| range.descriptor.on_store(*store).is_some() && !range.snapshots.contains_key(store);
            assert!(range.holders.len() == 3 && range.holders.iter().all(is_ready), "{range:?}");
        }
    }
    scenario.settle();
    assert_layouts(&scenario, ["a", "aaa", "bc", "abc"]);
}

#[test]
fn failed_and_draining_holders_are_replaced() {
    let mut scenario = cluster("abc", 9);
    scenario.set_policy(0..9, global());
    scenario.settle();
    let holds = |scenario: &Scenario, store| scenario.ranges().any(|range| range.holders.contains(&StoreId(store)));
    assert!([1, 4, 7].into_iter().all(|store| holds(&scenario, store)));

    scenario.set_up(&[StoreId(1), StoreId(4)], false);
    scenario.set_membership(StoreId(7), Membership::Draining);
    scenario.run(minutes(1));
    assert_eq!([1, 4, 7].map(|store| holds(&scenario, store)), [false, true, false], "region b has no other replica");

    scenario.set_up(&[StoreId(1)], true);
    scenario.set_membership(StoreId(7), Membership::Active);
    scenario.run(minutes(6));
    assert!(!holds(&scenario, 4));
    assert_layouts(&scenario, ["a", "aaa", "bc", "abc"]);
}

#[test]
fn a_lost_region_gets_no_substitute_elsewhere_and_its_read_leases_return_with_it() {
    let mut scenario = cluster("abc", 6);
    scenario.set_policy(0..6, global());
    scenario.settle();
    let lost = scenario.stores_in("region=c");
    scenario.set_up(&lost, false);
    scenario.run(minutes(7));
    assert_layouts(&scenario, ["a", "aaa", "b", "ab"]);
    assert!(scenario.figures.has_notice(NoticeKind::PolicySatisfiability, "region=c"));
    scenario.set_up(&lost, true);
    scenario.run(minutes(1));
    scenario.settle();
    assert_layouts(&scenario, ["a", "aaa", "bc", "abc"]);
}

#[test]
fn ranges_with_read_leases_are_merged() {
    let mut scenario = cluster("abc", 4);
    scenario.set_policy(0..4, global());
    scenario.settle();
    scenario.edit_ranges(|_, range| {
        (range.size_bytes, range.descriptor.split_expiry) = (MIB, SplitExpiry::NONE);
        range.descriptor.generation = range.descriptor.generation.next();
    });
    scenario.run(minutes(8));
    scenario.settle();
    assert_eq!(scenario.ranges().count(), 1);
    assert_layouts(&scenario, ["a", "aaa", "bc", "abc"]);
}

#[test]
fn derived_policies_take_precedence_and_split_only_where_they_change() {
    let mut scenario = cluster("abc", 1);
    scenario.may_weaken = true;
    scenario.set_policy(0..1, Policy { replicas: 5, ..Policy::default() });
    // Thousands of tables in the only range, whose homes change after every 500th.
    let key = |table: u16| flotilla_types::Key::new([Cluster::key(0).as_bytes(), &table.to_be_bytes()].concat());
    let spans = (0..3000).map(|n| (KeySpan { start: key(n), end: key(n + 1) }, usize::from(n / 500 % 3)));
    let policies = ['a', 'b', 'c'].map(|region| home(region, "", FailureDomain::Datacenter).policy());
    let derived = Arc::new(DerivedPolicies::new(policies.to_vec(), spans.collect()));
    scenario.cluster.configure(|config| config.derived = derived);
    scenario.settle();
    assert_eq!(scenario.figures.count(NoticeKind::Split(Reason::SplitAtPolicy)), 7);
    let voters_at = |table| {
        let owner = scenario.ranges().find(|range| range.descriptor.span.contains(&key(table))).unwrap();
        regions(&scenario, owner.voters())
    };
    assert_eq!([0, 499, 500, 1000, 2999].map(voters_at), ["aaa", "aaa", "bbb", "ccc", "ccc"]);
    assert_eq!(voters_at(3000).len(), 5);
}

#[test]
fn a_home_that_survives_a_region_has_five_voters_only_if_no_region_holds_three() {
    let mut scenario = Scenario::balanced(&["region=a", "region=b", "region=c"], 3);
    scenario.may_weaken = true;
    let span = KeySpan { start: Cluster::key(0), end: flotilla_types::Key::MAX };
    let stored =
        Arc::new(DerivedPolicies::new(vec![home('a', "abc", FailureDomain::Region).policy()], vec![(span, 0)]));
    let assert_voters = |scenario: &mut Scenario, expected: &str| {
        scenario.cluster.configure(|config| config.derived = stored.sized_for(&config.members));
        scenario.run(minutes(20));
        scenario.ranges().for_each(|range| assert_eq!(regions(scenario, range.voters()), expected));
    };
    let add = |scenario: &mut Scenario, region: &str| {
        let health = StoreHealth { cpus: 1, capacity_bytes: 1 << 40, available_bytes: 1 << 40, ..Default::default() };
        scenario.cluster.add_store(at(region), health)
    };
    assert_voters(&mut scenario, "abc");
    assert_eq!(scenario.status().ranges.violating, 0);
    let second_in_b = add(&mut scenario, "region=b");
    assert_voters(&mut scenario, "abc");
    // With this node down, five voters would put three into one region.
    scenario.set_up(&[second_in_b], false);
    assert_voters(&mut scenario, "abc");
    let more_in_a = ["region=a"; 2].map(|region| add(&mut scenario, region));
    assert_voters(&mut scenario, "abc");
    scenario.set_up(&[second_in_b], true);
    assert_voters(&mut scenario, "aabbc");
    scenario.set_up(&more_in_a, false);
    assert_voters(&mut scenario, "aabbc");
    scenario.set_up(&more_in_a, true);
    assert_eq!(check_decommission(scenario.cluster.config(), &[second_in_b], true), Ok(()));
    assert!(check_decommission(scenario.cluster.config(), &[second_in_b], false).is_err());
    // While the only node of a region is down, three live voters would be in two regions.
    let only_in_c = scenario.stores_in("region=c");
    assert_voters(&mut scenario, "aabbc");
    scenario.set_up(&only_in_c, false);
    scenario.run(minutes(1));
    scenario.set_membership(second_in_b, DECOMMISSIONING);
    scenario.cluster.configure(|config| config.derived = stored.sized_for(&config.members));
    scenario.run(minutes(2));
    scenario.ranges().for_each(|range| assert!(regions(&scenario, range.voters()).ends_with('c')));
    scenario.set_up(&only_in_c, true);
    assert_voters(&mut scenario, "abc");
}

#[test]
fn reads_at_a_holder_count_as_load_so_that_it_leads_fewer_busy_ranges() {
    let mut scenario = Scenario::balanced(&["region=a", "region=b", "region=c"], 31);
    scenario.set_policy(0..1, Policy { read_leases: vec![at("region=c")], ..Policy::default() });
    scenario.edit_ranges(|position, range| range.load.requests = if position % 2 == 1 { 600.0 } else { 0.0 });
    scenario.run(minutes(30));
    let (holder, range) = (scenario.stores_in("region=c")[0], scenario.ranges_at(0..1)[0].descriptor.range);
    let before = scenario.requests_on(holder);
    scenario.cluster.edit_store(holder, |store| store.leased_reads = vec![(range, 40_000)]);
    scenario.run(minutes(30));
    assert!(scenario.requests_on(holder) < before / 2.0, "{before} and {}", scenario.requests_on(holder));
    let hottest = scenario.cluster.driver().hot_ranges(1).remove(0);
    assert_eq!((hottest.range, hottest.load.requests), (range, 40_000.0));
    scenario.cluster.edit_store(holder, |store| store.leased_reads.clear());
    scenario.run(minutes(1));
    assert_ne!(scenario.cluster.driver().hot_ranges(1)[0].range, range);
}
