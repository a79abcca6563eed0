//! Decides whether nodes can be stopped or drained without making a range unavailable.
//!
//! The functions judge a [`ClusterSnapshot`] and assume the worst about what it does not show. The caller is
//! responsible for the snapshot being complete, and for the states of its stores being current.

use std::collections::BTreeSet;
use std::fmt;

use flotilla_types::{RangeId, ReplicaKind, StoreId};

use crate::{ClusterSnapshot, RangeSnapshot, StoreSnapshot};

/// A range that would have no quorum if certain nodes were stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeAtRisk {
    /// The range's id.
    pub range: RangeId,
    /// The stores of all voters, including both halves of a joint configuration.
    pub voters: Vec<StoreId>,
    /// The voters that would not count towards the quorum.
    pub missing: Vec<(StoreId, MissingVoter)>,
}

/// The reason why a voter would not count towards a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MissingVoter {
    /// Its node is one of those to be stopped.
    Stopping,
    /// It is still a learner, but is about to replace a voter, and its node is one of those to be stopped.
    Joining,
    /// Its node is unreachable, is shutting down, or distrusts its clock.
    Down,
    /// Its store is running, but out of service.
    Unhealthy,
    /// It is far behind the leader, or quarantined.
    Lagging,
    /// The range has no live leader that could tell whether the voter is up to date.
    Unconfirmed,
}

impl fmt::Display for RangeAtRisk {
    /// Describes the missing voters, such as `node 1 would stop, node 3 is down`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, (store, why)) in self.missing.iter().enumerate() {
            let why = match why {
                MissingVoter::Stopping => "would stop",
                MissingVoter::Joining => "would stop and is about to become a voter",
                MissingVoter::Down => "is down",
                MissingVoter::Unhealthy => "is unhealthy",
                MissingVoter::Lagging => "has a lagging or damaged replica",
                MissingVoter::Unconfirmed => "may be behind (the range has no leader)",
            };
            write!(f, "{}node {} {why}", if position == 0 { "" } else { ", " }, store.0)?;
        }
        Ok(())
    }
}

/// Returns the ranges, in key order, that would be left without a quorum of live, up-to-date and healthy voters if the
/// nodes in `stopping` were stopped. Stopping them is safe if there are none.
///
/// A range without a present or future voter on these nodes is not affected, and is not returned even if it is already
/// unavailable.
#[must_use]
pub fn can_stop(snapshot: &ClusterSnapshot, stopping: &BTreeSet<StoreId>) -> Vec<RangeAtRisk> {
    let up = stores(snapshot, is_up);
    let unhealthy = stores(snapshot, |store| store.state.is_live() && store.health.is_out_of_service);
    let at_risk = |range: &RangeSnapshot| {
        let has_leader = range.leader.is_some_and(|leader| up.contains(&leader));
        let missing = |store: StoreId| {
            if stopping.contains(&store) {
                Some(MissingVoter::Stopping)
            } else if unhealthy.contains(&store) {
                Some(MissingVoter::Unhealthy)
            } else if !up.contains(&store) {
                Some(MissingVoter::Down)
            } else if range.lagging.contains(&store) {
                Some(MissingVoter::Lagging)
            } else {
                (!has_leader).then_some(MissingVoter::Unconfirmed)
            }
        };
        let affected = voters(range).any(|store| stopping.contains(&store));
        let loses_quorum = affected && !range.descriptor.is_quorum(|replica| missing(replica.store).is_none());
        // A running move may promote its learner at any moment, in place of any voter.
        let joining: Vec<_> = surplus_learners(snapshot, range).filter(|store| stopping.contains(store)).collect();
        let remaining = voters(range).filter(|store| missing(*store).is_none()).count().saturating_sub(joining.len());
        let may_lose_quorum = !joining.is_empty() && remaining * 2 <= voters(range).count();
        (loses_quorum || may_lose_quorum).then(|| {
            let missing = voters(range).filter_map(|store| Some((store, missing(store)?)));
            let joining = joining.into_iter().map(|store| (store, MissingVoter::Joining));
            RangeAtRisk {
                range: range.descriptor.range,
                voters: voters(range).collect(),
                missing: missing.chain(joining).collect(),
            }
        })
    };
    snapshot.ranges.iter().filter_map(at_risk).collect()
}

/// Returns the ranges with a voter on `store` whose leadership no other node could take, because all other voters are
/// down or not active. `is_active` decides the latter, because the snapshot may predate a change of membership.
#[must_use]
pub fn ranges_without_other_leader(
    snapshot: &ClusterSnapshot,
    store: StoreId,
    is_active: impl Fn(StoreId) -> bool,
) -> Vec<RangeId> {
    let others = stores(snapshot, |other| other.store != store && is_up(other) && is_active(other.store));
    let stuck = |range: &&RangeSnapshot| {
        voters(range).any(|voter| voter == store)
            && !range.descriptor.voters_incoming().any(|voter| others.contains(&voter.store))
    };
    snapshot.ranges.iter().filter(stuck).map(|range| range.descriptor.range).collect()
}

/// Returns the ranges with a replica on `store` whose live voters are not a quorum. Their replicas cannot be moved.
#[must_use]
pub fn ranges_without_quorum(snapshot: &ClusterSnapshot, store: StoreId) -> Vec<RangeId> {
    let live = stores(snapshot, |store| store.state.is_live());
    let descriptors = snapshot.ranges.iter().map(|range| &range.descriptor);
    descriptors
        .filter(|range| range.on_store(store).is_some() && !range.is_quorum(|replica| live.contains(&replica.store)))
        .map(|range| range.range)
        .collect()
}

/// Returns whether the store responds and is expected to go on doing so.
const fn is_up(store: &StoreSnapshot) -> bool {
    store.state.is_live() && !store.health.declines_leadership
}

fn stores(snapshot: &ClusterSnapshot, selected: impl Fn(&StoreSnapshot) -> bool) -> BTreeSet<StoreId> {
    snapshot.stores.iter().filter(|store| selected(store)).map(|store| store.store).collect()
}

fn voters(range: &RangeSnapshot) -> impl Iterator<Item = StoreId> {
    let replicas = range.descriptor.replicas.iter();
    replicas.filter(|replica| replica.kind.votes_incoming() || replica.kind.votes_outgoing()).map(|voter| voter.store)
}

/// Returns the range's learners if it has more than its policy requires, so that a replica change is in progress.
fn surplus_learners(snapshot: &ClusterSnapshot, range: &RangeSnapshot) -> impl Iterator<Item = StoreId> {
    let learners = range.descriptor.replicas.iter().filter(|replica| replica.kind == ReplicaKind::Learner);
    let required = snapshot.policies.get(range.policy).map_or(0, |policy| policy.non_voters.into());
    let has_surplus = learners.clone().count() > required;
    learners.filter(move |_| has_surplus).map(|learner| learner.store)
}

#[cfg(test)]
mod tests {
    use flotilla_types::ReplicaKind::{Learner, Voter, VoterIncoming, VoterOutgoing};
    use flotilla_types::{
        Generation, KeySpan, Locality, RangeDescriptor, RangeLoad, ReplicaDescriptor, ReplicaId, SplitExpiry,
        StoreHealth,
    };

    use super::*;
    use crate::{Membership, Policy, StoreState};

    /// Returns five healthy stores and one range, which has the given replicas on stores 1, 2, ... Store 1 leads.
    fn cluster(kinds: &[ReplicaKind]) -> ClusterSnapshot {
        let store = |id| StoreSnapshot {
            store: StoreId(id),
            locality: Locality::default(),
            membership: Membership::Active,
            state: StoreState::Up,
            health: StoreHealth::default(),
        };
        let replica = |(kind, id): (&ReplicaKind, u64)| ReplicaDescriptor {
            replica: ReplicaId(id),
            store: StoreId(id),
            kind: *kind,
        };
        let descriptor = RangeDescriptor {
            range: RangeId(7),
            span: KeySpan::ALL,
            generation: Generation(1),
            replicas: kinds.iter().zip(1..).map(replica).collect(),
            next_replica: ReplicaId(9),
            split_expiry: SplitExpiry::NONE,
        };
        let range = RangeSnapshot {
            descriptor,
            policy: 0,
            leader: Some(StoreId(1)),
            successors: Vec::new(),
            holders: Vec::new(),
            lagging: Vec::new(),
            size_bytes: 0,
            load: RangeLoad::default(),
            gateways: Vec::new(),
        };
        ClusterSnapshot { stores: (1..=5).map(store).collect(), ranges: vec![range], ..ClusterSnapshot::default() }
    }

    fn verdict(snapshot: &ClusterSnapshot, stopping: &[u64]) -> String {
        let at_risk = can_stop(snapshot, &stopping.iter().copied().map(StoreId).collect());
        at_risk.first().map_or_else(|| "safe".to_owned(), ToString::to_string)
    }

    #[test]
    fn a_minority_of_voters_can_stop() {
        let mut three = cluster(&[Voter, Voter, Voter, Learner]);
        assert_eq!(verdict(&three, &[4]), "safe");
        assert_eq!(verdict(&three, &[1, 4]), "node 1 would stop, node 4 would stop and is about to become a voter");
        three.policies = vec![Policy { non_voters: 1, ..Policy::default() }];
        assert_eq!(verdict(&three, &[1, 4, 5]), "safe");
        assert_eq!(verdict(&three, &[1, 2]), "node 1 would stop, node 2 would stop");
        assert_eq!(verdict(&cluster(&[Voter; 5]), &[1, 2]), "safe");
        assert_eq!(verdict(&cluster(&[Voter]), &[1]), "node 1 would stop");
    }

    #[test]
    fn voters_that_are_down_or_behind_do_not_count() {
        let changed = |change: fn(&mut ClusterSnapshot)| {
            let mut snapshot = cluster(&[Voter; 3]);
            change(&mut snapshot);
            assert_eq!(verdict(&snapshot, &[3]), "safe", "the node that is missing anyway can stop");
            verdict(&snapshot, &[2])
        };
        let down = "node 2 would stop, node 3 is down";
        assert_eq!(changed(|snapshot| snapshot.stores[2].state = StoreState::Suspect), down);
        assert_eq!(changed(|snapshot| snapshot.stores[2].health.declines_leadership = true), down);
        let unhealthy = changed(|snapshot| snapshot.stores[2].health.is_out_of_service = true);
        assert_eq!(unhealthy, "node 2 would stop, node 3 is unhealthy");
        assert_eq!(changed(|snapshot| snapshot.stores.retain(|store| store.store != StoreId(3))), down);
        assert_eq!(
            changed(|snapshot| snapshot.ranges[0].lagging = vec![StoreId(3)]),
            "node 2 would stop, node 3 has a lagging or damaged replica"
        );
    }

    #[test]
    fn range_without_a_live_leader_is_at_risk_only_if_it_has_a_voter_on_the_nodes() {
        let mut snapshot = cluster(&[Voter; 4]);
        snapshot.ranges[0].leader = None;
        assert!(verdict(&snapshot, &[2]).contains("node 3 may be behind"));
        assert_eq!(verdict(&snapshot, &[5]), "safe");
    }

    #[test]
    fn both_halves_of_a_joint_configuration_need_a_quorum() {
        let joint = cluster(&[Voter, Voter, VoterOutgoing, VoterIncoming]);
        assert_eq!(verdict(&joint, &[3, 4]), "safe");
        assert_eq!(verdict(&joint, &[2, 3]), "node 2 would stop, node 3 would stop");
        assert_eq!(verdict(&joint, &[2, 4]), "node 2 would stop, node 4 would stop");
    }

    #[test]
    fn leaders_move_only_to_voters_that_are_up_and_active() {
        let mut snapshot = cluster(&[Voter, Voter, Voter, Learner]);
        let is_active = |store| store != StoreId(2);
        assert_eq!(ranges_without_other_leader(&snapshot, StoreId(1), is_active), []);
        snapshot.stores[2].state = StoreState::Suspect;
        assert_eq!(ranges_without_other_leader(&snapshot, StoreId(1), is_active), [RangeId(7)]);
        assert_eq!(ranges_without_other_leader(&snapshot, StoreId(5), is_active), []);
    }

    #[test]
    fn lost_quorum_concerns_only_the_stores_of_the_range() {
        let mut snapshot = cluster(&[Voter; 3]);
        snapshot.stores[2].state = StoreState::Dead;
        assert_eq!(ranges_without_quorum(&snapshot, StoreId(3)), []);
        snapshot.stores[1].state = StoreState::Suspect;
        assert_eq!(ranges_without_quorum(&snapshot, StoreId(3)), [RangeId(7)]);
        assert_eq!(ranges_without_quorum(&snapshot, StoreId(4)), []);
    }
}
