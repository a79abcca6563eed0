//! Estimates the snapshots that the driver sends to replace the replicas of nodes that are down.
//!
//! Each lost voter is replaced in the datacenter that fits the range's policy best, by the driver's own rating. A
//! non-voter that fits equally well is promoted, which needs no snapshot. The missing non-voters are added next. Among
//! equal datacenters, the one that has received the fewest bytes is chosen. Racks and disk space are ignored, so that
//! ranges with replicas in the same datacenters share one search.

use flotilla_types::ReplicaKind;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::layout::Replica;
use super::network::{Datacenter, Network};
use crate::layout::Rules;
use crate::topology::{Domains, Location};
use crate::{Policy, RangeSnapshot};

/// The rate of a shorter repair is averaged over this many seconds, because clients do not notice so short a burst.
const SECONDS_MIN: f64 = 1.0;

type Datacenters = SmallVec<Datacenter, 5>;

/// The snapshots from one datacenter to another.
#[derive(Clone, Copy)]
pub(super) struct Flow {
    pub(super) bytes: u64,
    /// The bytes per second that the nodes' rate limits allow.
    pub(super) rate: f64,
}

/// Everything that decides where the next new replica of a range goes.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Vacancy {
    policy: usize,
    /// The datacenters of the live replicas, in ascending order.
    voters: Datacenters,
    non_voters: Datacenters,
    is_for_voter: bool,
}

/// The rules of a policy, and the nodes that it admits in each datacenter.
struct Sites {
    rules: Rules,
    /// For each datacenter, the location of one representative node, and the number of usable nodes.
    datacenters: Vec<(Location, usize)>,
}

/// The snapshots of the ranges that have been added.
pub(super) struct Repairs<'a> {
    network: &'a Network<'a>,
    policies: &'a [Policy],
    sites: FxHashMap<usize, Sites>,
    targets: FxHashMap<Vacancy, Vec<(Datacenter, bool)>>,
    /// The bytes by the sending and the receiving datacenter.
    links: Vec<Vec<u64>>,
    sent_by_node: Vec<u64>,
    received_by_datacenter: Vec<u64>,
}

impl<'a> Repairs<'a> {
    pub(super) fn new(network: &'a Network<'a>, policies: &'a [Policy]) -> Self {
        let datacenters = network.datacenters().len();
        Self {
            network,
            policies,
            sites: FxHashMap::default(),
            targets: FxHashMap::default(),
            links: vec![vec![0; datacenters]; datacenters],
            sent_by_node: vec![0; network.nodes().len()],
            received_by_datacenter: vec![0; datacenters],
        }
    }

    /// Adds the snapshots of a range that has a quorum.
    pub(super) fn add(&mut self, range: &RangeSnapshot, leader: &Replica) {
        let network = self.network;
        let (mut voters, mut non_voters, mut lost_voters) = (Datacenters::new(), Datacenters::new(), 0);
        for replica in &range.descriptor.replicas {
            let node = network.position(replica.store).map(|node| &network.nodes()[node]).filter(|node| node.live);
            match (node, replica.kind == ReplicaKind::Learner) {
                (Some(node), true) => non_voters.push(node.datacenter),
                (Some(node), false) => voters.push(node.datacenter),
                (None, is_learner) => lost_voters += usize::from(!is_learner),
            }
        }
        if voters.len() + non_voters.len() == range.descriptor.replicas.len() {
            return;
        }
        let mut vacancy = Vacancy { policy: range.policy, voters, non_voters, is_for_voter: true };
        for _ in 0..lost_voters {
            let Some((to, is_promotion)) = self.choose(&mut vacancy, leader) else { break };
            vacancy.voters.push(to);
            match vacancy.non_voters.iter().position(|at| is_promotion && *at == to) {
                Some(promoted) => _ = vacancy.non_voters.remove(promoted),
                None => self.send(range, leader, to),
            }
        }
        vacancy.is_for_voter = false;
        while let Some((to, _)) = self.choose(&mut vacancy, leader) {
            vacancy.non_voters.push(to);
            self.send(range, leader, to);
        }
    }

    /// Returns the datacenter of the next replica, and whether a non-voter there is promoted. Returns `None` if no node
    /// is free, or no further non-voter is needed.
    fn choose(&mut self, vacancy: &mut Vacancy, leader: &Replica) -> Option<(Datacenter, bool)> {
        vacancy.voters.sort_unstable();
        vacancy.non_voters.sort_unstable();
        let policy = || self.policies.get(vacancy.policy).cloned().unwrap_or_default();
        let sites = self.sites.entry(vacancy.policy).or_insert_with(|| Sites::new(policy(), self.network));
        let targets = self.targets.entry(vacancy.clone()).or_insert_with(|| sites.best(vacancy));
        let reached = targets.iter().copied().filter(|(to, _)| self.network.connected(leader.datacenter(), *to));
        reached.min_by_key(|(to, _)| self.received_by_datacenter[*to])
    }

    fn send(&mut self, range: &RangeSnapshot, leader: &Replica, to: Datacenter) {
        self.links[leader.datacenter()][to] += range.size_bytes;
        self.sent_by_node[leader.node] += range.size_bytes;
        self.received_by_datacenter[to] += range.size_bytes;
    }

    /// Returns the flows by the sending and the receiving datacenter, if each node sends and receives at most
    /// `node_rate` bytes per second. A flow lasts as long as the slower of its two ends needs for all its snapshots.
    pub(super) fn flows(&self, node_rate: f64) -> Vec<Vec<Flow>> {
        let datacenters = self.network.datacenters().len();
        let (mut busiest_sender, mut receivers) = (vec![0_u64; datacenters], vec![0_u64; datacenters]);
        for (node, &sent) in self.network.nodes().iter().zip(&self.sent_by_node) {
            busiest_sender[node.datacenter] = busiest_sender[node.datacenter].max(sent);
            receivers[node.datacenter] += u64::from(node.live);
        }
        let flow = |from: Datacenter, to: Datacenter| {
            let per_node = busiest_sender[from].max(self.received_by_datacenter[to] / receivers[to].max(1));
            let bytes = self.links[from][to];
            Flow { bytes, rate: bytes as f64 / (per_node as f64 / node_rate).max(SECONDS_MIN) }
        };
        (0..datacenters).map(|from| (0..datacenters).map(|to| flow(from, to)).collect()).collect()
    }
}

impl Sites {
    fn new(policy: Policy, network: &Network<'_>) -> Self {
        let mut domains = Domains::default();
        let mut datacenters: Vec<_> = network.datacenters().iter().map(|name| (domains.locate(name), 0)).collect();
        let usable = network.nodes().iter().filter(|node| node.live && node.store.membership.stays());
        for node in usable.filter(|node| policy.admits(&node.store.locality)) {
            let (location, count) = &mut datacenters[node.datacenter];
            if *count == 0 {
                *location = domains.locate(&node.store.locality);
            }
            *count += 1;
        }
        let stores: Vec<_> = datacenters.iter().flat_map(|(at, count)| std::iter::repeat_n(at, *count)).collect();
        Self { rules: Rules::new(policy, &stores), datacenters }
    }

    /// Returns the datacenters that fit equally well, each with whether a non-voter there is promoted.
    fn best(&self, vacancy: &Vacancy) -> Vec<(Datacenter, bool)> {
        let Vacancy { voters, non_voters, is_for_voter, .. } = vacancy;
        let locate = |replicas: &Datacenters, added: Option<Datacenter>| -> Vec<&Location> {
            replicas.iter().copied().chain(added).map(|datacenter| &self.datacenters[datacenter].0).collect()
        };
        let used = |to: Datacenter| voters.iter().chain(non_voters).filter(|at| **at == to).count();
        let free = (0..self.datacenters.len()).filter(|&to| used(to) < self.datacenters[to].1).map(|to| (to, false));
        if *is_for_voter {
            let candidates = non_voters.iter().map(|&to| (to, true)).chain(free);
            return minima(candidates, |&(to, is_promotion)| {
                (self.rules.fit(&locate(voters, Some(to))), !is_promotion)
            });
        }
        let voters = locate(voters, None);
        let is_needed = non_voters.len() < self.rules.non_voters(&voters);
        minima(free.filter(|_| is_needed), |&(to, _)| self.rules.non_voter_fit(&voters, &locate(non_voters, Some(to))))
    }
}

/// Returns all items with the lowest rating.
fn minima<T, R: Ord + Copy>(items: impl Iterator<Item = T>, rate: impl Fn(&T) -> R) -> Vec<T> {
    let rated: Vec<_> = items.map(|item| (rate(&item), item)).collect();
    let best = rated.iter().map(|(rating, _)| *rating).min();
    rated.into_iter().filter(|(rating, _)| Some(*rating) == best).map(|(_, item)| item).collect()
}
