//! Policies that change, compete, or become impossible.

use flotilla_placement::model::{Cluster, Range, TICK};
use flotilla_placement::{FailureDomain, LeaderPolicy, Minimum, NoticeKind, Policy};
use flotilla_types::{KeySpan, StoreId};

use crate::harness::{DECOMMISSIONING, Scenario, assert_even, at, imbalance, minutes, three_datacenters};

fn pinned(localities: &[&str]) -> Policy {
    Policy { leaders: LeaderPolicy::Pinned(localities.iter().copied().map(at).collect()), ..Policy::default() }
}

fn leaders_on(ranges: &[&Range], store: StoreId) -> f64 {
    ranges.iter().filter(|range| range.leader == store).count() as f64
}

#[test]
fn replica_count_goes_from_three_to_five_and_back() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 120);
    scenario.cluster.configure(|config| config.policies.default.replicas = 5);
    scenario.settle();
    assert!(scenario.ranges().all(|range| range.voters().count() == 5));
    assert_even(&scenario);
    assert!(scenario.report("from 3 to 5 replicas").replica_moves <= 240 * 13 / 10);
    scenario.may_weaken = true;
    scenario.cluster.configure(|config| config.policies.default.replicas = 3);
    scenario.settle();
    scenario.run(minutes(11));
    assert!(scenario.ranges().all(|range| range.descriptor.replicas.len() == 3));
    assert_even(&scenario);
    scenario.report("from 5 to 3 replicas");
}

#[test]
fn voters_are_added_in_pairs() {
    let mut scenario = Scenario::new(&["", ""], 3, 1);
    scenario.settle();
    assert!(scenario.ranges().all(|range| range.descriptor.replicas.len() == 1));
    let status = scenario.status();
    assert_eq!(
        (status.ranges.under_replicated, status.blocked[0].cause),
        (3, "too few live nodes that the policy allows")
    );
}

#[test]
fn competing_policies_are_each_balanced() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 180);
    scenario.may_weaken = true;
    scenario.set_policy(0..30, pinned(&["dc=a"]));
    scenario.set_policy(30..60, Policy { allow: vec![at("dc=b"), at("dc=c")], ..Policy::default() });
    scenario.set_policy(60..78, Policy { replicas: 5, ..Policy::default() });
    scenario.settle();
    scenario.run(minutes(30));
    for (positions, stores) in [(0..30, 1..=3), (30..60, 4..=9), (60..78, 1..=9)] {
        let ranges = scenario.ranges_at(positions);
        let leaders: Vec<_> = stores.map(|store| leaders_on(&ranges, StoreId(store))).collect();
        assert_eq!(leaders.iter().sum::<f64>(), ranges.len() as f64);
        assert!(imbalance(leaders.iter().copied()) <= 0.21, "{leaders:?}");
    }
    assert!(scenario.ranges_at(30..60).iter().all(|range| range.voters().all(|voter| voter > StoreId(3))));
    assert!(scenario.datacenter_imbalance() <= 0.05, "the default policy fills the gaps");
    assert_eq!(scenario.status().ranges.violating, 0);
    scenario.report("competing policies");
    scenario.run(minutes(60));
    assert_eq!(scenario.reset().moves(), 0);
}

#[test]
fn pinned_leaders_fail_over_to_the_next_pin_and_return() {
    let mut scenario = Scenario::balanced(&["dc=a", "dc=b", "dc=c", "dc=d", "dc=e"], 30);
    scenario.cluster.configure(|config| config.policies.default = pinned(&["dc=e", "dc=d"]));
    scenario.settle();
    assert_eq!(scenario.leaders_on(StoreId(5)), 30.0);
    scenario.reset();
    scenario.set_up(&[StoreId(5)], false);
    scenario.run(minutes(1));
    assert_eq!((scenario.leaders_on(StoreId(4)), scenario.reset().transfers), (30.0, 0));
    scenario.set_up(&[StoreId(5)], true);
    scenario.settle();
    assert_eq!(scenario.leaders_on(StoreId(5)), 30.0);
}

#[test]
fn non_voters_are_placed_replaced_and_removed() {
    let mut localities = three_datacenters(2);
    localities.extend(["dc=far".to_owned(), "dc=far".to_owned()]);
    let mut scenario = Scenario::balanced(&localities, 12);
    let in_each = ["dc=a", "dc=b", "dc=c"].map(|locality| Minimum { locality: at(locality), count: 1 });
    let far = vec![Minimum { locality: at("dc=far"), count: 1 }];
    let policy = Policy { voters_in: in_each.to_vec(), ..Policy::default() };
    scenario.set_policy(0..12, Policy { non_voters: 1, non_voters_in: far, ..policy.clone() });
    let learners = |scenario: &Scenario| -> Vec<_> {
        let replicas = scenario.ranges().flat_map(|range| &range.descriptor.replicas);
        replicas.filter(|replica| !replica.kind.votes_incoming()).map(|replica| replica.store.0).collect()
    };
    scenario.settle();
    assert!(learners(&scenario).len() == 12 && learners(&scenario).iter().all(|store| *store > 6));
    scenario.set_up(&[StoreId(7)], false);
    scenario.run(minutes(7));
    assert_eq!(learners(&scenario), [8; 12]);
    scenario.set_policy(0..12, policy);
    scenario.settle();
    assert_eq!(learners(&scenario), [0; 0]);
}

#[test]
fn policy_that_becomes_impossible_is_reported() {
    let mut scenario = Scenario::balanced(&three_datacenters(2), 12);
    scenario.set_policy(0..6, Policy { survive: Some(FailureDomain::Datacenter), ..Policy::default() });
    let lost = scenario.stores_in("dc=c");
    scenario.set_up(&lost, false);
    scenario.run(minutes(7));
    let status = scenario.status();
    assert_eq!((status.ranges.violating, status.ranges.under_replicated), (6, 0));
    assert!(status.unsatisfiable[0].reason.contains("span 3 datacenters"));
    assert!(scenario.reset().has_notice(NoticeKind::PolicySatisfiability, "cannot be satisfied"));
    scenario.set_up(&lost, true);
    scenario.settle();
    assert_eq!((scenario.status().ranges.violating, scenario.status().unsatisfiable.len()), (0, 0));
}

#[test]
fn range_is_split_where_the_policy_changes() {
    let mut scenario = Scenario::balanced(&three_datacenters(2), 1);
    let span = KeySpan { start: Cluster::key(0).next(), end: Cluster::key(0).next().next() };
    let policy = Policy { replicas: 5, ..Policy::default() };
    scenario.cluster.configure(|config| config.policies.set(span.clone(), policy).unwrap());
    scenario.settle();
    assert_eq!(scenario.ranges().count(), 3);
    assert!(scenario.ranges().all(|range| range.voters().count() == if range.descriptor.span == span { 5 } else { 3 }));
}

#[test]
fn smaller_policy_takes_no_replicas_from_the_neighbouring_keys() {
    let mut scenario = Scenario::balanced(&[""; 4], 1);
    let leaving = scenario.ranges().flat_map(|range| range.voters()).max().unwrap();
    let span = KeySpan { start: Cluster::key(0), end: Cluster::key(0).next() };
    scenario.may_weaken = true;
    scenario.set_membership(leaving, DECOMMISSIONING);
    scenario
        .cluster
        .configure(|config| config.policies.set(span, Policy { replicas: 1, ..Policy::default() }).unwrap());
    for _ in 0..200 {
        scenario.run(TICK);
        let last = scenario.ranges().find(|range| range.descriptor.span.end == Cluster::key(1)).unwrap();
        assert_eq!(last.voters().count(), 3);
    }
}
