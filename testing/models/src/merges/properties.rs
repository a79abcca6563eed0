//! The properties that must hold in every reachable state.

use super::addressing::Record;
use super::cluster::{Cluster, Range};
use super::range::{Command, RangeState, Step};
use super::rules::Rules;
use super::{Merges, actions};
use crate::rules::properties;

properties! {
    Merges:
    OneOwner "each key has one owner" one_owner,
    NoLostWrite "no write is lost or repeated" no_lost_write,
    NoWriteBelowRead "no write goes below a read" no_write_below_read,
    Thresholds "thresholds respect every key" thresholds,
    Generations "a key's generation increases" generations,
    CompleteRight "a merge finds the frozen replica" complete_right,
    DisjointReplicas "a store's replicas are disjoint" disjoint_replicas,
    StoredData "a store has exactly its replicas' data" stored_data,
    MemberSurvives "no member is destroyed" member_survives,
    NoResurrection "no destroyed replica returns" no_resurrection,
    ReplicaHasLog "a durable replica has its log" replica_has_log,
    RecordsAdvance "no retired record returns" records_advance,
    Settles "the cluster settles" settles,
}

/// The live ranges partition the keys, and an absorbed range stays frozen.
fn one_owner(cluster: &Cluster, _: Rules) -> bool {
    let mut keys = cluster.history().flat_map(|state| state.start..state.end);
    keys.all(|key| cluster.live().filter(|state| state.contains(key)).count() == 1)
        && cluster.ranges.iter().all(|range| !range.absorbed || range.state().is_frozen())
}

fn no_lost_write(cluster: &Cluster, _: Rules) -> bool {
    cluster.live().all(|state| state.keys().all(|key| state.writes[key] == cluster.observed.writes[key]))
}

/// The lowest timestamp at which a leader would write a key is above all that were read or resolved for that key.
fn no_write_below_read(cluster: &Cluster, rules: Rules) -> bool {
    cluster.ranges.iter().filter(|range| range.is_serving(rules)).all(|range| {
        let lowest = |key: usize| range.state().lease.start.max(range.leader.cache[key] + 1);
        range.state().keys().all(|key| lowest(key) > cluster.observed.read[key])
    })
}

/// No GC threshold passes a protected timestamp, and the dedup floor covers all deleted dedup records.
fn thresholds(cluster: &Cluster, _: Rules) -> bool {
    let observed = &cluster.observed;
    let respects = |state: &RangeState, key: usize| {
        !(observed.protected[key] && state.gc) && observed.expired[key] <= state.dedup_floor
    };
    cluster.live().all(|state| state.keys().all(|key| respects(state, key)))
}

/// Caches, addressing records, the orphan rule and quorum recovery all compare the generations of overlapping ranges.
fn generations(cluster: &Cluster, _: Rules) -> bool {
    cluster.live().all(|owner| {
        let mut former = cluster.history().filter(|state| state.id != owner.id && state.overlaps(owner));
        former.all(|state| state.generation < owner.generation)
    })
}

/// A replica that is about to apply `Commit` has the right-hand replica beside it, frozen and not being replaced.
fn complete_right(cluster: &Cluster, _: Rules) -> bool {
    let store = &cluster.store;
    cluster.ranges.iter().zip(store.applied.replicas).all(|(range, replica)| {
        let next = replica.and_then(|replica| range.log.get(usize::from(replica.index) + 1)?.command);
        let Some(Command::Commit { attempt, .. }) = next else { return true };
        let right = store.applied.state(attempt.right, &cluster.ranges);
        right.is_some_and(|right| right.at(Step::Frozen) == Some(attempt))
            && store.incoming.is_none_or(|(snapshot, _)| snapshot.range != attempt.right)
    })
}

/// D9 of docs/design/durability.md.
fn disjoint_replicas(cluster: &Cluster, _: Rules) -> bool {
    let states = || cluster.store.applied.states(&cluster.ranges);
    states().all(|one| states().all(|other| one.id == other.id || !one.overlaps(other)))
}

fn stored_data(cluster: &Cluster, _: Rules) -> bool {
    let engine = &cluster.store.applied;
    (0..).zip(engine.data).all(|(key, stored)| {
        let owner = engine.states(&cluster.ranges).find(|state| state.contains(key));
        stored == owner.map(|state| state.writes[usize::from(key)])
    })
}

fn member_survives(cluster: &Cluster, _: Rules) -> bool {
    let destroyed = cluster.store.applied.destroyed;
    cluster.live().all(|state| state.member.is_none_or(|id| id > destroyed[usize::from(state.id)]))
}

/// A replica that returned would have forgotten its votes and the entries that it had acknowledged.
fn no_resurrection(cluster: &Cluster, _: Rules) -> bool {
    let engine = &cluster.store.applied;
    engine.replicas.iter().zip(engine.destroyed).all(|(replica, destroyed)| replica.is_none_or(|it| it.id > destroyed))
}

fn replica_has_log(cluster: &Cluster, _: Rules) -> bool {
    let store = &cluster.store;
    store.flushed.replicas.iter().zip(store.removed_logs).all(|(replica, removed)| replica.is_none() || !removed)
}

fn records_advance(cluster: &Cluster, _: Rules) -> bool {
    cluster.addressing.is_none_or(|records| !records.has_regressed())
}

/// Liveness, stated as an invariant: until the cluster has settled, some guaranteed action is possible. Only finitely
/// many of those can follow each other, so the cluster settles from every state.
fn settles(cluster: &Cluster, rules: Rules) -> bool {
    let mut guaranteed = Vec::new();
    actions::guaranteed(cluster, rules, &mut guaranteed);
    is_settled(cluster) || guaranteed.into_iter().any(|action| action.perform(cluster, rules).is_some())
}

/// Returns whether every merge and every freeze has ended, the store holds exactly the replicas that it should with
/// their latest state, and every key can be looked up.
pub fn is_settled(cluster: &Cluster) -> bool {
    let is_current = |range: &Range| {
        let expected = Some(range.state()).filter(|state| !range.absorbed && state.member.is_some());
        cluster.store.applied.state(range.state().id, &cluster.ranges) == expected
    };
    let is_addressed = |state: &RangeState| {
        let mut keys = state.start..state.end;
        cluster.addressing.is_none_or(|records| keys.all(|key| records.lookup(key) == Some(Record::of(state))))
    };
    cluster.ranges.iter().all(is_current)
        && cluster.live().all(|state| state.merge.is_none() && !state.lease.ended && is_addressed(state))
}
