//! Plans membership changes: computes the next single step from a range's replicas towards a target set.
//!
//! ```text
//!  add learner ─► learner catches up ─► enter joint configuration ─► leave joint configuration ─► remove learner
//!                                       (promote and demote)
//! ```
//!
//! This is joint consensus as in section 4.3 of Ongaro's thesis. Each step produces a new descriptor and the matching
//! change for raft-rs. They are proposed in one entry, so they are applied together or not at all. A leader never
//! demotes itself; it transfers leadership first (docs/design/leases.md, 5.6).

use flotilla_types::{ConfTarget, RangeDescriptor, ReplicaDescriptor, ReplicaId, ReplicaKind, StoreId};
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};

/// The next step of a membership change.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Step {
    /// The range already has the target replicas.
    Done,
    /// Propose this change, which results in this descriptor.
    Change(ConfChangeV2, Box<RangeDescriptor>),
    /// Wait, because a learner that is to be promoted has not caught up.
    Wait,
    /// The leader is to be removed, and must first transfer leadership to one of these voters.
    TransferLeader(Vec<ReplicaId>),
    /// The target is not a valid configuration, for the given reason.
    Invalid(&'static str),
}

/// Returns the next step from the descriptor `current` towards `target`. `caught_up` decides whether a learner may be
/// promoted.
pub(crate) fn next_step(
    current: &RangeDescriptor,
    target: &ConfTarget,
    leader: ReplicaId,
    caught_up: impl Fn(&ReplicaDescriptor) -> bool,
) -> Step {
    if target.voters.is_empty() {
        return Step::Invalid("a range needs at least one voter");
    }
    if target.learners.iter().any(|store| target.voters.contains(store)) {
        return Step::Invalid("a store cannot hold a voter and a learner of one range");
    }
    if current.is_joint() {
        return leave_joint(current);
    }
    let wanted = |store: StoreId| target.voters.contains(&store) || target.learners.contains(&store);
    let votes = |replica: &ReplicaDescriptor| replica.kind == ReplicaKind::Voter;
    if let Some(extra) = current.replicas.iter().find(|replica| !votes(replica) && !wanted(replica.store)) {
        return remove(current, extra.replica);
    }
    let missing = target.voters.iter().chain(&target.learners).find(|store| current.on_store(**store).is_none());
    if let Some(store) = missing {
        return add(current, *store);
    }
    let promoted: Vec<_> =
        current.replicas.iter().filter(|replica| !votes(replica) && target.voters.contains(&replica.store)).collect();
    let mut demoted: Vec<_> =
        current.replicas.iter().filter(|replica| votes(replica) && !target.voters.contains(&replica.store)).collect();
    if demoted.iter().any(|replica| replica.replica == leader) {
        let transferees =
            current.replicas.iter().filter(|replica| votes(replica) && target.voters.contains(&replica.store));
        let transferees: Vec<_> = transferees.map(|replica| replica.replica).collect();
        if !transferees.is_empty() {
            return Step::TransferLeader(transferees);
        }
        // No remaining voter could take over, so the leader keeps its vote until a learner has been promoted.
        demoted.retain(|replica| replica.replica != leader);
    }
    if !promoted.iter().all(|replica| caught_up(replica)) {
        return Step::Wait;
    }
    change_votes(current, &promoted, &demoted)
}

fn single(kind: ConfChangeType, replica: ReplicaId) -> ConfChangeSingle {
    let mut change = ConfChangeSingle { node_id: replica.0, ..ConfChangeSingle::default() };
    change.set_change_type(kind);
    change
}

fn conf_change(changes: Vec<ConfChangeSingle>) -> ConfChangeV2 {
    let mut change = ConfChangeV2::default();
    if changes.len() > 1 {
        // The leader leaves the joint configuration explicitly, because an automatic leave can be missed when
        // leadership changes (etcd#12136).
        change.set_transition(ConfChangeTransition::Explicit);
    }
    change.set_changes(changes.into());
    change
}

fn next(current: &RangeDescriptor) -> RangeDescriptor {
    RangeDescriptor { generation: current.generation.next(), ..current.clone() }
}

fn add(current: &RangeDescriptor, store: StoreId) -> Step {
    let (mut after, replica) = (next(current), current.next_replica);
    after.replicas.push(ReplicaDescriptor { replica, store, kind: ReplicaKind::Learner });
    after.next_replica = replica.next();
    Step::Change(conf_change(vec![single(ConfChangeType::AddLearnerNode, replica)]), Box::new(after))
}

fn remove(current: &RangeDescriptor, replica: ReplicaId) -> Step {
    let mut after = next(current);
    after.replicas.retain(|other| other.replica != replica);
    Step::Change(conf_change(vec![single(ConfChangeType::RemoveNode, replica)]), Box::new(after))
}

fn change_votes(current: &RangeDescriptor, promoted: &[&ReplicaDescriptor], demoted: &[&ReplicaDescriptor]) -> Step {
    let joint = promoted.len() + demoted.len() > 1;
    let mut after = next(current);
    let mut changes = Vec::new();
    for replica in &mut after.replicas {
        if promoted.iter().any(|other| other.replica == replica.replica) {
            replica.kind = if joint { ReplicaKind::VoterIncoming } else { ReplicaKind::Voter };
            changes.push(single(ConfChangeType::AddNode, replica.replica));
        } else if demoted.iter().any(|other| other.replica == replica.replica) {
            replica.kind = if joint { ReplicaKind::VoterDemoting } else { ReplicaKind::Learner };
            changes.push(single(ConfChangeType::AddLearnerNode, replica.replica));
        }
    }
    if changes.is_empty() { Step::Done } else { Step::Change(conf_change(changes), Box::new(after)) }
}

/// Returns the step that leaves a joint configuration.
pub(crate) fn leave_joint(current: &RangeDescriptor) -> Step {
    let mut after = next(current);
    after.replicas.retain(|replica| replica.kind != ReplicaKind::VoterOutgoing);
    for replica in &mut after.replicas {
        replica.kind = match replica.kind {
            ReplicaKind::VoterIncoming => ReplicaKind::Voter,
            ReplicaKind::VoterDemoting => ReplicaKind::Learner,
            kind => kind,
        };
    }
    Step::Change(ConfChangeV2::default(), Box::new(after))
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Generation, KeySpan, RangeId, SplitExpiry};

    use super::*;

    fn start(stores: &[u64]) -> RangeDescriptor {
        let voter = |store: &u64| ReplicaDescriptor {
            replica: ReplicaId(*store),
            store: StoreId(*store),
            kind: ReplicaKind::Voter,
        };
        RangeDescriptor {
            range: RangeId(5),
            span: KeySpan::ALL,
            generation: Generation(1),
            replicas: stores.iter().map(voter).collect(),
            next_replica: ReplicaId(10),
            split_expiry: SplitExpiry::NONE,
        }
    }

    fn target(voters: &[u64], learners: &[u64]) -> ConfTarget {
        let stores = |stores: &[u64]| stores.iter().map(|store| StoreId(*store)).collect();
        ConfTarget { voters: stores(voters), learners: stores(learners) }
    }

    /// Applies steps, including leadership transfers, until `target` is reached. Returns the result and the number of
    /// steps.
    fn walk(mut current: RangeDescriptor, target: &ConfTarget, mut leader: ReplicaId) -> (RangeDescriptor, usize) {
        for steps in 0..20 {
            match next_step(&current, target, leader, |_| true) {
                Step::Done => return (current, steps),
                Step::TransferLeader(transferees) => leader = transferees[0],
                Step::Change(_, after) => {
                    after.validate().unwrap();
                    assert_eq!(after.generation, current.generation.next());
                    let kept = after.replica(leader).unwrap().kind;
                    assert!(kept.votes_incoming(), "a leader is never demoted");
                    current = *after;
                }
                other => panic!("{other:?}"),
            }
        }
        panic!("the target is not reached after 20 steps: {current:?}");
    }

    #[test]
    fn reaches_every_target_without_demoting_the_leader() {
        let cases: [(&[u64], &[u64], &[u64]); 7] = [
            (&[1], &[1, 2, 3], &[]),
            (&[1, 2, 3], &[1, 2, 4], &[]),
            (&[1, 2, 3], &[2, 3, 4], &[]),
            (&[1, 2, 3], &[4, 5, 6], &[]),
            (&[1], &[2], &[]),
            (&[1, 2, 3], &[1], &[]),
            (&[1, 2, 3], &[1, 2], &[3, 4]),
        ];
        for (from, voters, learners) in cases {
            let target = target(voters, learners);
            let (end, _) = walk(start(from), &target, ReplicaId(1));
            let stores = |kind| {
                let mut stores: Vec<_> = end.replicas.iter().filter(|r| r.kind == kind).map(|r| r.store.0).collect();
                stores.sort_unstable();
                stores
            };
            assert_eq!(
                (stores(ReplicaKind::Voter), stores(ReplicaKind::Learner)),
                (voters.to_vec(), learners.to_vec())
            );
        }
    }

    #[test]
    fn readded_replica_gets_a_new_id_and_is_promoted_after_catching_up() {
        let original = target(&[1, 2, 3], &[]);
        let Step::Change(_, shrunk) = next_step(&start(&[1, 2, 3]), &target(&[1, 2], &[]), ReplicaId(1), |_| true)
        else {
            panic!("expected a demotion")
        };
        let Step::Change(_, shrunk) = next_step(&shrunk, &target(&[1, 2], &[]), ReplicaId(1), |_| true) else {
            panic!("expected a removal")
        };
        let Step::Change(_, readded) = next_step(&shrunk, &original, ReplicaId(1), |_| true) else {
            panic!("expected an addition")
        };
        assert_eq!(readded.on_store(StoreId(3)).unwrap().replica, ReplicaId(10));
        assert_eq!(next_step(&readded, &original, ReplicaId(1), |_| false), Step::Wait);
        assert!(matches!(next_step(&readded, &original, ReplicaId(1), |_| true), Step::Change(..)));
    }

    #[test]
    fn rejects_invalid_targets() {
        let invalid = |t: ConfTarget| matches!(next_step(&start(&[1]), &t, ReplicaId(1), |_| true), Step::Invalid(_));
        assert!(invalid(target(&[], &[1])));
        assert!(invalid(target(&[1, 2], &[2])));
    }
}
