//! Directed tests of the planner. range/tests/recovery.rs runs it on the stores of randomly failing clusters.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::log::LogPos;
use flotilla_storage::state::MergeState;
use flotilla_types::{
    ClusterId, Generation, Key, KeySpan, LogIndex, RangeDescriptor, RangeId, ReplicaDescriptor, ReplicaId, ReplicaKind,
    SplitExpiry, StoreId, Term, Timestamp, TxnId, keys,
};

use super::*;

fn stores(ids: &[u64]) -> BTreeSet<StoreId> {
    ids.iter().copied().map(StoreId).collect()
}

/// Parses a span of user keys such as `a-m`. A missing bound is that of the initial user range.
fn span(text: &str) -> KeySpan {
    let (start, end) = text.split_once('-').unwrap();
    let key = |text: &str, default| if text.is_empty() { default } else { keys::user(text.as_bytes()) };
    KeySpan { start: key(start, keys::USER), end: key(end, Key::MAX) }
}

/// Returns a descriptor in which the id of each replica is that of its store.
fn range(id: u64, keys: &str, generation: u64, voters: &[u64]) -> RangeDescriptor {
    let voter = |n: &u64| ReplicaDescriptor { replica: ReplicaId(*n), store: StoreId(*n), kind: ReplicaKind::Voter };
    let (range, generation, replicas) = (RangeId(id), Generation(generation), voters.iter().map(voter).collect());
    RangeDescriptor {
        range,
        span: span(keys),
        generation,
        replicas,
        next_replica: ReplicaId(9),
        split_expiry: SplitExpiry::NONE,
    }
}

/// Stores 1 and 2 of five. All keys below the user keyspace have a quorum.
struct Survivors(BTreeMap<StoreId, NodeSurvey>);

impl Survivors {
    fn new() -> Self {
        let node = NodeSurvey { members: stores(&[1, 2, 3, 4, 5]), ..NodeSurvey::default() };
        let mut survivors = Self([(StoreId(1), node.clone()), (StoreId(2), node)].into());
        let span = KeySpan { start: Key::MIN, end: keys::USER };
        survivors.add(1, RangeDescriptor { span, ..range(1, "-", 1, &[1]) }, (6, 20));
        survivors
    }

    fn node(&mut self, store: u64) -> &mut NodeSurvey {
        self.0.get_mut(&StoreId(store)).unwrap()
    }

    fn add(&mut self, store: u64, descriptor: RangeDescriptor, (term, index): (u64, u64)) -> &mut ReplicaSurvey {
        let survey = &mut self.node(store).store;
        survey.add_descriptor(&descriptor);
        survey.replicas.push(ReplicaSurvey {
            replica: ReplicaId(store),
            descriptor,
            merge: None,
            unapplied: Vec::new(),
            last: LogPos { index: LogIndex(index), term: Term(term) },
            closed: Timestamp::from_wall(index),
            damaged: false,
            transactions: Vec::new(),
        });
        survey.replicas.last_mut().unwrap()
    }

    fn plan_without(&self, lost: &[u64]) -> Result<(Plan, Vec<AffectedTxn>), PlanError> {
        for node in self.0.values() {
            assert_eq!(StoreSurvey::decode(&node.store.encode()).as_ref(), Ok(&node.store));
        }
        plan(ClusterId([1; 16]), &stores(lost), &self.0)
    }

    fn plan(&self) -> Result<Plan, PlanError> {
        Ok(self.plan_without(&[3, 4, 5])?.0)
    }

    /// Asserts the span of each new range, and the store of its source.
    #[track_caller]
    fn assert_sources(&self, expected: &[(&str, Option<u64>)]) {
        let plan = self.plan().unwrap();
        assert_eq!(Plan::decode(&plan.encode()).as_ref(), Ok(&plan));
        let found = plan.ranges.into_iter().map(|range| (range.span, range.source.map(|_| range.store.0)));
        assert_eq!(Vec::from_iter(found), Vec::from_iter(expected.iter().map(|(keys, store)| (span(keys), *store))));
    }
}

#[test]
fn every_member_must_either_respond_or_be_lost() {
    let mut survivors = Survivors::new();
    assert_eq!(survivors.plan_without(&[3, 4]), Err(PlanError::Unreachable(StoreId(5))));
    assert_eq!(survivors.plan_without(&[2, 3, 4, 5]), Err(PlanError::Running(StoreId(2))));
    assert_eq!(survivors.plan_without(&[3, 4, 5, 6]), Err(PlanError::Unknown(StoreId(6))));
    survivors.add(1, range(5, "-", 1, &[1, 3, 6]), (6, 20));
    assert_eq!(survivors.plan(), Err(PlanError::Unreachable(StoreId(6))), "only a descriptor names it");
    survivors.node(2).removed = stores(&[6]);
    assert_eq!(survivors.plan().unwrap().removed, stores(&[3, 4, 5, 6]));
    survivors.node(2).reachable = stores(&[4]);
    assert_eq!(survivors.plan(), Err(PlanError::Running(StoreId(4))));
}

#[test]
fn earlier_plan_must_be_applied_everywhere() {
    let mut survivors = Survivors::new();
    for store in [1, 2] {
        survivors.node(store).staged = Some((1, stores(&[1, 2, 3])));
        assert_eq!(survivors.plan(), Err(PlanError::Unfinished(StoreId(store))));
        survivors.node(store).applied = true;
        assert_eq!(survivors.plan().is_ok(), store == 2);
    }
}

#[test]
fn voter_counts_before_it_is_created_but_not_after_it_is_destroyed() {
    let mut survivors = Survivors::new();
    survivors.add(1, range(5, "-", 1, &[1, 2, 3]), (6, 20));
    assert_eq!(survivors.plan(), Err(PlanError::QuorumExists));
    survivors.node(2).store.usable_from.insert(RangeId(5), ReplicaId(3));
    survivors.assert_sources(&[("-", Some(1))]);
}

#[test]
fn joint_and_unapplied_configurations_need_a_quorum_too() {
    let mut joint = range(5, "-", 2, &[1, 2, 3, 4]);
    (joint.replicas[1].kind, joint.replicas[3].kind) = (ReplicaKind::VoterDemoting, ReplicaKind::VoterIncoming);
    let (mut applied, mut unapplied) = (Survivors::new(), Survivors::new());
    applied.add(1, joint.clone(), (6, 20));
    applied.assert_sources(&[("-", Some(1))]);
    unapplied.add(1, range(5, "-", 1, &[1, 2, 3]), (6, 20)).unapplied.push(joint);
    unapplied.assert_sources(&[("-", Some(1))]);
}

#[test]
fn later_term_wins_even_on_a_learner_but_damaged_copy_comes_last() {
    let (mut survivors, mut descriptor) = (Survivors::new(), range(5, "-", 1, &[1, 2, 3, 4]));
    descriptor.replicas[1].kind = ReplicaKind::Learner;
    survivors.add(1, descriptor.clone(), (6, 90));
    survivors.add(2, descriptor, (7, 30));
    survivors.assert_sources(&[("-", Some(2))]);
    survivors.node(2).store.replicas[0].damaged = true;
    survivors.assert_sources(&[("-", Some(1))]);
    survivors.node(1).store.replicas.pop();
    let source = survivors.plan().unwrap().ranges[0].source.unwrap();
    assert_eq!((source.damaged, source.complete_until), (true, Timestamp::ZERO));
}

#[test]
fn stale_replica_fills_only_the_gaps_between_newer_ones() {
    let mut survivors = Survivors::new();
    survivors.add(1, range(5, "-t", 2, &[1, 3, 4]), (9, 90));
    survivors.add(2, range(5, "-c", 9, &[2, 3, 4]), (9, 95));
    survivors.add(2, range(17, "f-k", 9, &[2, 3, 4]), (6, 11));
    survivors.add(2, range(18, "k-p", 9, &[2]), (6, 11));
    // An addressing record shows a split that no surviving replica has seen.
    survivors.node(1).store.add_descriptor(&range(700_000, "w-", 9, &[3]));
    let expected = [("-c", 2), ("c-f", 1), ("f-k", 2), ("p-t", 1)].map(|(keys, store)| (keys, Some(store)));
    survivors.assert_sources(&[&expected[..], &[("t-w", None), ("w-", None)]].concat());
    let ids = survivors.plan().unwrap().ranges.into_iter().map(|range| range.range.0);
    assert!(ids.eq(2_000_000..2_000_006));
}

#[test]
fn member_of_a_range_with_quorum_is_never_destroyed() {
    let mut survivors = Survivors::new();
    survivors.add(1, range(5, "-", 1, &[1, 2, 3]), (6, 20));
    survivors.add(2, range(5, "-m", 2, &[1, 2, 3]), (6, 30));
    assert_eq!(survivors.plan(), Err(PlanError::CatchingUp(RangeId(5), StoreId(1))));
    survivors.node(2).store.replicas[0].descriptor = range(5, "-m", 6, &[2]);
    survivors.assert_sources(&[("m-", Some(1))]);
}

const ATTEMPT: LogIndex = LogIndex(19);
const FROZEN: Option<MergeState> = Some(MergeState::Frozen { attempt: ATTEMPT, left: RangeId(5) });

#[test]
fn merged_range_precedes_the_range_that_it_absorbed() {
    let mut survivors = Survivors::new();
    survivors.add(1, range(5, "-", 4, &[1, 2, 3, 4]), (7, 30));
    survivors.add(2, range(5, "-m", 2, &[1, 2, 3, 4]), (6, 20));
    survivors.add(2, range(16, "m-", 3, &[1, 2, 3, 4]), (9, 90)).merge = FROZEN;
    survivors.assert_sources(&[("-m", Some(1)), ("m-", Some(1))]);
    survivors.node(1).store.replicas[1].damaged = true;
    survivors.assert_sources(&[("-m", Some(2)), ("m-", Some(2))]);
}

#[test]
fn range_that_was_split_off_again_precedes_both_earlier_owners() {
    let mut survivors = Survivors::new();
    survivors.add(1, range(5, "-f", 5, &[1, 3, 4]), (7, 40));
    survivors.add(1, range(16, "m-", 3, &[1, 3, 4]), (9, 90)).merge = FROZEN;
    survivors.add(2, range(17, "f-", 7, &[2, 3, 4]), (6, 11));
    survivors.assert_sources(&[("-f", Some(1)), ("f-m", Some(2)), ("m-", Some(2))]);
}

#[test]
fn frozen_range_keeps_its_quorum_only_while_the_left_range_can_unfreeze_it() {
    let right = range(16, "m-", 3, &[1, 2, 3]);
    let cluster = |left: RangeDescriptor, merge| {
        let mut survivors = Survivors::new();
        survivors.add(1, left, (6, 20)).merge = merge;
        for store in [1, 2] {
            survivors.add(store, right.clone(), (6, 20)).merge = FROZEN;
        }
        survivors
    };
    let aborted = |attempt| Some(MergeState::Aborted { attempt, right: right.clone() });
    assert_eq!(cluster(range(5, "-m", 4, &[1]), aborted(ATTEMPT)).plan(), Err(PlanError::QuorumExists));
    cluster(range(5, "-m", 4, &[1, 3, 4]), aborted(ATTEMPT)).assert_sources(&[("-m", Some(1)), ("m-", Some(1))]);
    // The left range has merged and split again, and no copy of the new right range survives.
    cluster(range(5, "-m", 5, &[1]), None).assert_sources(&[("m-", Some(1))]);
    cluster(range(5, "-m", 5, &[1]), aborted(ATTEMPT.next())).assert_sources(&[("m-", Some(1))]);
}

#[test]
fn range_is_not_replaced_while_its_neighbour_may_absorb_it() {
    let (mut survivors, right) = (Survivors::new(), range(16, "m-", 3, &[1, 2, 3]));
    let preparing = MergeState::Preparing { attempt: ATTEMPT, right: right.clone() };
    survivors.add(1, range(5, "-m", 2, &[1, 2, 3]), (6, 20)).merge = Some(preparing);
    survivors.add(1, right.clone(), (6, 20)).merge = FROZEN;
    survivors.node(2).store.usable_from.insert(RangeId(16), ReplicaId(3));
    assert_eq!(survivors.plan(), Err(PlanError::CatchingUp(RangeId(5), StoreId(1))));
    survivors.node(1).store.replicas[1].merge = Some(MergeState::Aborted { attempt: ATTEMPT, right });
    survivors.assert_sources(&[("m-", Some(1))]);
}

#[test]
fn new_range_keeps_the_split_expiry_of_its_start_key() {
    let mut survivors = Survivors::new();
    let manual = RangeDescriptor { split_expiry: SplitExpiry::NEVER, ..range(16, "m-", 3, &[1, 3, 4]) };
    survivors.add(1, manual, (6, 20));
    survivors.node(1).store.add_descriptor(&range(17, "t-", 4, &[3]));
    let plan = survivors.plan().unwrap();
    assert_eq!(Plan::decode(&plan.encode()).as_ref(), Ok(&plan));
    let expiries = plan.ranges.iter().map(|range| plan.descriptor(range).split_expiry);
    assert_eq!(Vec::from_iter(expiries), [SplitExpiry::NONE, SplitExpiry::NEVER, SplitExpiry::NONE]);
}

#[test]
fn initial_ranges_are_recreated_with_their_well_known_ids() {
    let mut survivors = Survivors::new();
    survivors.node(1).store = StoreSurvey::default();
    let ids = survivors.plan().unwrap().ranges.into_iter().map(|range| range.range.0);
    assert_eq!(Vec::from_iter(ids), [1, 1_000_001, 3, 1_000_003, 1_000_004, 1_000_005]);
}

#[test]
fn transactions_that_touch_a_lost_span_are_listed() {
    use RecordState::{Committed, Missing, Pending, Staging};
    let fragment = |n, anchor: &str, record, keys| TxnFragment {
        txn: TxnId([n; 16]),
        anchor: keys::user(anchor.as_bytes()),
        record,
        spans: vec![span(keys)],
    };
    let mut survivors = Survivors::new();
    survivors.add(1, range(5, "-m", 2, &[1]), (6, 20)).transactions = vec![
        fragment(1, "x", Missing, "a-b"),
        fragment(2, "a", Committed, "x-y"),
        fragment(3, "a", Pending, "x-y"),
        fragment(4, "a", Staging, "b-c"),
    ];
    survivors.add(1, range(16, "m-", 2, &[1, 2, 3, 4]), (6, 20)).transactions =
        vec![fragment(3, "a", Missing, "x-y"), fragment(5, "x", Pending, "x-y")];
    survivors.add(2, range(16, "m-", 2, &[1, 2, 3, 4]), (6, 15)).transactions = vec![fragment(6, "x", Staging, "x-y")];
    let listed = survivors.plan_without(&[3, 4, 5]).unwrap().1.into_iter().map(|txn| (txn.txn.0[0], txn.record));
    assert_eq!(Vec::from_iter(listed), [(1, Missing), (2, Committed), (5, Pending)]);
}
