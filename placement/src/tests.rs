//! Placement scenarios, and a property test that random clusters converge to a well-replicated state.

use flotilla_types::{
    Generation, Key, KeySpan, RangeDescriptor, RangeId, ReplicaDescriptor, ReplicaId, ReplicaKind, StoreId,
};
use proptest::prelude::*;

use super::*;

fn store(n: u64, locality: &str, state: StoreState) -> StoreView {
    StoreView { store: StoreId(n), locality: locality.parse().unwrap(), state }
}

fn range(n: u64, stores: &[u64]) -> RangeView {
    let replicas = stores.iter().zip(1..).map(|(store, replica)| ReplicaDescriptor {
        replica: ReplicaId(replica),
        store: StoreId(*store),
        kind: ReplicaKind::Voter,
    });
    let span = KeySpan::new(Key::new(n.to_be_bytes().to_vec()), Key::MAX).unwrap();
    let next_replica = ReplicaId(stores.len() as u64 + 1);
    let descriptor = RangeDescriptor {
        range: RangeId(n),
        span,
        generation: Generation(1),
        replicas: replicas.collect(),
        next_replica,
    };
    RangeView { descriptor, pending: None, failed_attempts: 0 }
}

fn targets(view: &ClusterView) -> Vec<(u64, Urgency, Vec<u64>)> {
    let operators = check(view, &CheckerConfig::default());
    let of = |op: &Operator| op.target.voters.iter().map(|store| store.0).collect();
    operators.iter().map(|op| (op.range.0, op.urgency, of(op))).collect()
}

use StoreState::{Dead, Full, Suspect, Up};

#[test]
fn unhealthy_replica_is_removed_if_the_rest_are_a_quorum() {
    let RangeView { descriptor, .. } = range(7, &[1, 2, 3]);
    let unhealthy = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect();
    let without =
        |ids: &[u64], dead: u64| without_unhealthy(&descriptor, &unhealthy(ids), |store| store != StoreId(dead));
    let target = without(&[2], 0).unwrap();
    assert_eq!(target.voters, [StoreId(1), StoreId(3)].into());
    assert!(target.learners.is_empty());
    assert_eq!(without(&[], 0), None, "all replicas are healthy");
    assert_eq!(without(&[9], 0), None, "the replica was already removed");
    assert_eq!(without(&[2, 3], 0), None, "the healthy replicas are not a quorum");
    assert_eq!(without(&[2], 3), None, "the healthy, live replicas are not a quorum");
}

#[test]
fn new_cluster_upreplicates_across_datacenters() {
    let stores = vec![store(1, "dc=a", Up), store(2, "dc=a", Up), store(3, "dc=b", Up), store(4, "dc=c", Up)];
    let view = ClusterView { stores, ranges: vec![range(1, &[1])] };
    let mut found = targets(&view);
    found[0].2.sort_unstable();
    assert_eq!(found, [(1, Urgency::Add, vec![1, 3, 4])]);
}

#[test]
fn two_stores_keep_a_single_voter() {
    let view = ClusterView { stores: vec![store(1, "", Up), store(2, "", Up)], ranges: vec![range(1, &[1])] };
    assert_eq!(targets(&view), []);
}

#[test]
fn learner_on_dead_store_is_removed() {
    let mut view = ClusterView {
        stores: vec![store(1, "", Up), store(2, "", Up), store(3, "", Up), store(4, "", Up)],
        ranges: vec![range(1, &[1, 2, 3, 4])],
    };
    view.ranges[0].descriptor.replicas[3].kind = ReplicaKind::Learner;
    assert_eq!(targets(&view), [], "a learner on a live store may be about to be promoted");
    view.stores[3].state = Dead;
    assert_eq!(targets(&view), [(1, Urgency::RemoveDeadLearner, vec![1, 2, 3])]);
}

#[test]
fn dead_replica_is_replaced_only_with_a_spare_store() {
    let mut view = ClusterView {
        stores: vec![store(1, "", Up), store(2, "", Dead), store(3, "", Up)],
        ranges: vec![range(1, &[1, 2, 3])],
    };
    assert_eq!(targets(&view), []);
    view.stores.push(store(4, "", Up));
    assert_eq!(targets(&view), [(1, Urgency::QuorumAtRisk, vec![1, 3, 4])]);
}

#[test]
fn suspect_store_keeps_replicas_and_receives_none() {
    let stores = vec![store(1, "", Up), store(2, "", Suspect), store(3, "", Up), store(4, "", Suspect)];
    let view = ClusterView { stores, ranges: vec![range(1, &[1, 2, 3]), range(2, &[1])] };
    assert_eq!(targets(&view), []);
}

#[test]
fn learner_on_full_store_is_passed_over() {
    let mut view = ClusterView {
        stores: vec![store(1, "", Up), store(2, "", Dead), store(3, "", Up), store(4, "", Full)],
        ranges: vec![range(1, &[1, 2, 3, 4])],
    };
    view.ranges[0].descriptor.replicas[3].kind = ReplicaKind::Learner;
    assert_eq!(targets(&view), [], "no other store exists, and disk space may be freed");
    view.stores.push(store(5, "", Up));
    assert_eq!(targets(&view), [(1, Urgency::QuorumAtRisk, vec![1, 3, 5])]);
    view.stores[1].state = Up;
    view.ranges = vec![range(2, &[1, 3, 4])];
    assert_eq!(targets(&view), [], "a full store keeps its voters");
}

#[test]
fn range_without_quorum_gets_no_operator() {
    let stores = vec![store(1, "", Up), store(2, "", Dead), store(3, "", Dead), store(4, "", Up), store(5, "", Up)];
    let view = ClusterView { stores, ranges: vec![range(1, &[1, 2, 3])] };
    assert_eq!(targets(&view), []);
}

#[test]
fn joint_configuration_is_finished_first() {
    let stores = (1..=4).map(|n| store(n, "", Up)).collect();
    let mut joint = range(2, &[1, 2, 3, 4]);
    joint.descriptor.replicas[2].kind = ReplicaKind::VoterOutgoing;
    joint.descriptor.replicas[3].kind = ReplicaKind::VoterIncoming;
    let view = ClusterView { stores, ranges: vec![range(1, &[1]), joint] };
    assert_eq!(targets(&view)[0], (2, Urgency::FinishJoint, vec![1, 2, 4]));
}

#[test]
fn voters_are_diversified_after_a_datacenter_recovers() {
    let stores = |dc: &[&str]| dc.iter().zip(1..).map(|(dc, n)| store(n, &format!("dc={dc}"), Up)).collect::<Vec<_>>();
    let view = ClusterView { stores: stores(&["a", "a", "b", "b", "c", "c"]), ranges: vec![range(1, &[1, 3, 2])] };
    let found = targets(&view);
    let [(1, Urgency::Diversify, target)] = &found[..] else { panic!("{found:?}") };
    assert!(target.contains(&3) && (target.contains(&5) || target.contains(&6)), "{target:?}");
    let apart = ClusterView { ranges: vec![range(1, &[1, 3, 5])], ..view.clone() };
    assert_eq!(targets(&apart), []);
    let mut away = view;
    away.stores[2].state = Suspect;
    assert_eq!(targets(&away), [], "a range with a suspect voter is not diversified");
}

#[test]
fn learners_count_towards_the_incoming_limit() {
    let stores = (1..=5).map(|n| store(n, "", if n == 3 { Dead } else { Up })).collect();
    let mut view = ClusterView { stores, ranges: (1..=4).map(|n| range(n, &[1, 2, 3])).collect() };
    for waiting in &mut view.ranges[..2] {
        let learner = ReplicaDescriptor { replica: ReplicaId(4), store: StoreId(4), kind: ReplicaKind::Learner };
        waiting.descriptor.replicas.push(learner);
        waiting.descriptor.next_replica = ReplicaId(5);
    }
    let found: Vec<_> = targets(&view).into_iter().filter(|(range, ..)| *range > 2).collect();
    assert!(!found.is_empty() && found.iter().all(|(_, _, target)| target.contains(&5)), "{found:?}");
}

#[test]
fn stuck_learner_is_retried_on_another_store() {
    let stores = (1..=5).map(|n| store(n, "", if n == 3 { Dead } else { Up })).collect();
    let mut view = ClusterView { stores, ranges: vec![range(1, &[1, 2, 3, 4])] };
    view.ranges[0].descriptor.replicas[3].kind = ReplicaKind::Learner;
    assert_eq!(targets(&view)[0].2, [1, 2, 4]);
    view.ranges[0].failed_attempts = 10;
    assert_eq!(targets(&view)[0].2, [1, 2, 5]);
    view.ranges[0].failed_attempts = 11;
    assert_eq!(targets(&view)[0].2, [1, 2, 4]);
}

#[test]
fn slow_snapshot_eventually_completes() {
    for needed in [3, 30, 300] {
        let stores = (1..=5).map(|n| store(n, "", if n == 3 { Dead } else { Up })).collect();
        let mut view = ClusterView { stores, ranges: vec![range(1, &[1, 2, 3, 4])] };
        view.ranges[0].descriptor.replicas[3].kind = ReplicaKind::Learner;
        let mut received = 0;
        while received < needed {
            let wanted = StoreId(targets(&view)[0].2[2]);
            let range = &mut view.ranges[0];
            let learner = &mut range.descriptor.replicas[3];
            received = if learner.store == wanted { received + 1 } else { 1 };
            learner.store = wanted;
            range.failed_attempts += 1;
            assert!(range.failed_attempts < 4 * needed, "the snapshot keeps restarting");
        }
    }
}

#[test]
fn stuck_ranges_do_not_starve_others() {
    let stores = (1..=4).map(|n| store(n, "", if n == 3 { Dead } else { Up })).collect();
    let mut view = ClusterView { stores, ranges: (1..=3).map(|n| range(n, &[1, 2, 3])).collect() };
    assert_eq!(targets(&view).iter().map(|(range, ..)| *range).collect::<Vec<_>>(), [1, 2]);
    view.ranges[0].failed_attempts = 4;
    view.ranges[1].failed_attempts = 3;
    assert_eq!(targets(&view).iter().map(|(range, ..)| *range).collect::<Vec<_>>(), [3, 2]);
}

#[test]
fn checker_waits_for_a_store_in_another_datacenter() {
    let dc = ["a", "a", "a", "b", "c"];
    let stores = dc.iter().zip(1..).map(|(dc, n)| store(n, &format!("dc={dc}"), Up)).collect();
    let mut view = ClusterView { stores, ranges: (1..=5).map(|n| range(n, &[1])).collect() };
    let found = targets(&view);
    assert!(found.len() == 2 && found.iter().all(|(_, _, on)| on.contains(&4) && on.contains(&5)), "{found:?}");
    // A voter on a full store does not prevent the range from being diversified.
    view.stores[1].state = Full;
    view.ranges = vec![range(1, &[1, 2, 3])];
    assert_eq!(targets(&view)[0].1, Urgency::Diversify);
}

#[test]
fn incoming_limit_is_respected() {
    let stores = vec![store(1, "", Up), store(2, "", Up), store(3, "", Up)];
    let view = ClusterView { stores, ranges: (1..=10).map(|n| range(n, &[1])).collect() };
    assert_eq!(targets(&view).len(), 2);
}

/// Applies an operator to the view in a single step.
fn apply_operator(view: &mut ClusterView, operator: &Operator) {
    let range = view.ranges.iter_mut().find(|range| range.descriptor.range == operator.range).unwrap();
    let descriptor = &mut range.descriptor;
    descriptor.replicas.retain(|replica| operator.target.voters.contains(&replica.store));
    for wanted in &operator.target.voters {
        if descriptor.on_store(*wanted).is_none() {
            let replica =
                ReplicaDescriptor { replica: descriptor.next_replica, store: *wanted, kind: ReplicaKind::Voter };
            descriptor.replicas.push(replica);
            descriptor.next_replica = descriptor.next_replica.next();
        }
    }
    descriptor.replicas.iter_mut().for_each(|replica| replica.kind = ReplicaKind::Voter);
    descriptor.generation = descriptor.generation.next();
    descriptor.validate().unwrap();
}

fn any_view() -> impl Strategy<Value = ClusterView> {
    let states = prop::sample::select(vec![Up, Up, Up, Up, Suspect, Full, Dead]);
    let stores = prop::collection::vec((0u8..3, states), 1..8);
    let placed = prop::collection::vec(prop::collection::btree_set(1u64..8, 1..5), 1..12);
    (stores, placed).prop_map(|(stores, placed)| {
        let stores: Vec<_> =
            stores.into_iter().zip(1..).map(|((dc, state), n)| store(n, &format!("dc={dc}"), state)).collect();
        let on: Vec<Vec<u64>> = placed.into_iter().map(|set| set.into_iter().collect()).collect();
        ClusterView { ranges: on.iter().zip(1..).map(|(stores, n)| range(n, stores)).collect(), stores }
    })
}

proptest! {
    #[test]
    fn random_clusters_converge_without_losing_fault_tolerance(mut view in any_view()) {
        let config = CheckerConfig::default();
        let is_live =
            |view: &ClusterView, store: StoreId| view.stores.iter().any(|s| s.store == store && s.state != Dead);
        for _ in 0..200 {
            let operators = check(&view, &config);
            prop_assert_eq!(&operators, &check(&view, &config), "the checker must be deterministic");
            for operator in &operators {
                let range = view.ranges.iter().find(|r| r.descriptor.range == operator.range).unwrap();
                let before = range.descriptor.clone();
                let living = |stores: &[StoreId]| stores.iter().filter(|s| is_live(&view, **s)).count();
                let voters: Vec<_> = before.voters_incoming().map(|replica| replica.store).collect();
                if operator.urgency != Urgency::Remove {
                    prop_assert!(living(&operator.target.voters) >= living(&voters).min(config.voters));
                    prop_assert_eq!(operator.target.voters.len() % 2, 1);
                }
                prop_assert!(before.is_quorum(|replica| is_live(&view, replica.store)));
            }
            if operators.is_empty() {
                break;
            }
            operators.iter().for_each(|operator| apply_operator(&mut view, operator));
        }
        prop_assert!(check(&view, &config).is_empty(), "placement did not converge: {view:?}");
        let up = view.stores.iter().filter(|store| store.state == Up).count();
        for range in &view.ranges {
            let quorum = range.descriptor.is_quorum(|replica| is_live(&view, replica.store));
            prop_assert!(!quorum || up < 3 || range.descriptor.replicas.len() == 3);
        }
    }
}
