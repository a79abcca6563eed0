//! The live replicas of one range: which of them leads, and how long it waits for the others.

use std::time::Duration;

use flotilla_types::{RangeDescriptor, ReplicaKind, StoreId};
use smallvec::SmallVec;

use super::network::{Datacenter, Network};
use crate::RangeSnapshot;

/// A replica on a live node.
#[derive(Clone, Copy)]
pub(super) struct Replica {
    store: StoreId,
    /// The position of its node in [`Network::nodes`].
    pub(super) node: usize,
    role: Role,
}

/// Everything about a replica that affects latency.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Role {
    datacenter: Datacenter,
    kind: ReplicaKind,
    /// Whether it counts towards a quorum: it is a voter, and does not lag.
    votes: bool,
    /// Whether it is the leader or can be elected.
    may_lead: bool,
    /// Whether it is named as a holder of read leases, and does not lag.
    is_holder: bool,
}

impl Replica {
    pub(super) const fn datacenter(&self) -> Datacenter {
        self.role.datacenter
    }
}

/// A [`Layout`] without the identities of its stores. Ranges with the same shape have the same latency, also after the
/// loss of any one datacenter. A cluster has few shapes, however many ranges it has.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Shape {
    roles: SmallVec<Role, 5>,
    /// The numbers of incoming and outgoing voters, including those that are down.
    voters: (usize, usize),
}

/// The live replicas of a range.
#[derive(Clone)]
pub(super) struct Layout<'a> {
    descriptor: &'a RangeDescriptor,
    /// The present leader, then the voters in election order, then the other replicas.
    replicas: SmallVec<Replica, 5>,
}

impl<'a> Layout<'a> {
    pub(super) fn new(range: &'a RangeSnapshot, network: &Network<'_>) -> Self {
        let descriptor = &range.descriptor;
        let live = descriptor.replicas.iter().filter_map(|replica| {
            let (store, kind) = (replica.store, replica.kind);
            let node = network.position(store).filter(|&node| network.nodes()[node].live)?;
            let votes = kind != ReplicaKind::Learner && !range.lagging.contains(&store);
            let may_lead = votes && (kind.votes_incoming() || range.leader == Some(store));
            let is_holder = range.holders.contains(&store) && !range.lagging.contains(&store);
            let role = Role { datacenter: network.nodes()[node].datacenter, kind, votes, may_lead, is_holder };
            Some(Replica { store, node, role })
        });
        let mut replicas: SmallVec<Replica, 5> = live.collect();
        let order = descriptor.election_order(&range.successors);
        replicas.sort_by_key(|replica| {
            let rank = order.iter().position(|store| *store == replica.store);
            (range.leader != Some(replica.store), rank.unwrap_or(usize::MAX))
        });
        Self { descriptor, replicas }
    }

    pub(super) fn shape(&self) -> Shape {
        Shape {
            roles: self.replicas.iter().map(|replica| replica.role).collect(),
            voters: (self.descriptor.voters_incoming().count(), self.descriptor.voters_outgoing().count()),
        }
    }

    /// Returns the datacenters that have a replica, each once.
    pub(super) fn datacenters(&self) -> SmallVec<Datacenter, 5> {
        let mut datacenters: SmallVec<_, 5> = self.replicas.iter().map(Replica::datacenter).collect();
        datacenters.sort_unstable();
        datacenters.dedup();
        datacenters
    }

    /// Returns the layout that remains after the loss of a datacenter.
    pub(super) fn without(&self, datacenter: Datacenter) -> Self {
        let mut remaining = self.clone();
        remaining.replicas.retain(|replica| replica.datacenter() != datacenter);
        remaining
    }

    /// Returns the replica that leads once elections have finished, or `None` if no candidate reaches a quorum.
    pub(super) fn leader(&self, network: &Network<'_>) -> Option<&Replica> {
        self.replicas.iter().find(|candidate| {
            candidate.role.may_lead
                && self.is_quorum(|voter| network.connected(candidate.datacenter(), voter.datacenter()))
        })
    }

    /// Returns the other replicas that `leader` reaches.
    pub(super) fn followers(&self, leader: &Replica, network: &Network<'_>) -> impl Iterator<Item = &Replica> {
        self.replicas
            .iter()
            .filter(|other| other.store != leader.store && network.connected(leader.datacenter(), other.datacenter()))
    }

    /// Returns the other replicas to which `leader` grants read leases.
    pub(super) fn holders(&self, leader: &Replica, network: &Network<'_>) -> impl Iterator<Item = &Replica> {
        self.followers(leader, network).filter(|follower| follower.role.is_holder)
    }

    /// Returns the round trip to the farthest holder, which a write waits for before it is proposed. Returns zero
    /// without holders, and `None` if the round trip to one is unknown.
    pub(super) fn block_round_trip(&self, leader: &Replica, network: &Network<'_>) -> Option<Duration> {
        self.holders(leader, network).try_fold(Duration::ZERO, |farthest, holder| {
            Some(farthest.max(network.round_trip(leader.datacenter(), holder.datacenter())?))
        })
    }

    /// Returns the slowest round trip that the fastest quorum of `leader` needs. Returns `None` if the round trip to
    /// one of its voters is unknown, because that voter might be part of the fastest quorum.
    pub(super) fn quorum_round_trip(&self, leader: &Replica, network: &Network<'_>) -> Option<Duration> {
        let mut responses: SmallVec<_, 5> = SmallVec::new();
        responses.push((Duration::ZERO, leader.store));
        for voter in self.followers(leader, network).filter(|follower| follower.role.votes) {
            responses.push((network.round_trip(leader.datacenter(), voter.datacenter())?, voter.store));
        }
        responses.sort_unstable();
        let suffice = |last: usize| self.is_quorum(|voter| responses[..=last].iter().any(|(_, s)| *s == voter.store));
        (0..responses.len()).find(|&last| suffice(last)).map(|last| responses[last].0)
    }

    fn is_quorum(&self, chosen: impl Fn(&Replica) -> bool) -> bool {
        self.descriptor.is_quorum(|voter| {
            self.replicas.iter().any(|replica| replica.store == voter.store && replica.role.votes && chosen(replica))
        })
    }
}
