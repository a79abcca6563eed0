//! Predicts the commit latency that other consensus protocols would have with the same voters. Flotilla implements only
//! Raft, so nothing here has been compared with a measurement.
//!
//! Let d(x, y) be the round-trip time between x and y, and q(x, k) the k-th smallest such time from x to the live
//! voters. A range has n voters. A majority is m = ⌊n/2⌋ + 1 of them, and f = ⌊(n - 1)/2⌋ may fail. c is the client, l
//! the leader, and r the voter nearest to c.
//!
//! | protocol | network time of a commit |
//! |---|---|
//! | Raft | d(c, l) + q(l, m) |
//! | Raft with a local leader | d(c, r) + q(r, m) |
//! | hierarchical quorums | d(c, l), and from l the time for a majority in each of a majority of groups |
//! | Fast Paxos | q(c, ⌈3n/4⌉) |
//! | Mencius | d(c, r) + q(r, m) under even load, and up to d(c, r) + q(r, all) if others must skip their turns |
//! | EPaxos | d(c, r) + q(r, max(m, f + ⌊(f + 1)/2⌋)) |
//!
//! Each round also takes one log sync. In Fast Paxos and EPaxos, a conflict adds the round q(r, m). Without a fast
//! quorum, Fast Paxos runs classic rounds through r, and EPaxos takes two majority rounds. Read leases are left out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_types::Locality;

use super::layout::{Layout, Replica};
use super::loss::{Loss, LossError};
use super::network::{Datacenter, Network};
use crate::ClusterSnapshot;

/// A consensus protocol, or a way to place its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// Raft, with the leaders where the placement driver puts them.
    Raft,
    /// Raft, if the leader is the voter nearest to the client, as for rows that are homed there.
    RaftLocalLeader,
    /// A leader that needs a majority in a majority of groups. The groups are the regions, or the datacenters if the
    /// voters are in fewer than three regions.
    Hierarchical,
    /// Fast Paxos: the client sends its command to all voters.
    FastPaxos,
    /// Mencius: the voters take turns to lead.
    Mencius,
    /// Egalitarian Paxos: any voter leads a command, and orders it only against those that conflict.
    EPaxos,
}

impl Protocol {
    /// All protocols, in the order of a [`Comparison`].
    pub const ALL: [Self; 6] =
        [Self::Raft, Self::RaftLocalLeader, Self::Hierarchical, Self::FastPaxos, Self::Mencius, Self::EPaxos];

    /// Returns the name for display.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Raft => "Raft",
            Self::RaftLocalLeader => "local leader",
            Self::Hierarchical => "hierarchical",
            Self::FastPaxos => "Fast Paxos",
            Self::Mencius => "Mencius",
            Self::EPaxos => "EPaxos",
        }
    }

    /// Returns whether Flotilla can run this way.
    #[must_use]
    pub const fn is_implemented(self) -> bool {
        matches!(self, Self::Raft | Self::RaftLocalLeader)
    }

    /// Returns the publication that defines the protocol's quorums.
    #[must_use]
    pub const fn source(self) -> &'static str {
        match self {
            Self::Raft | Self::RaftLocalLeader => {
                "Ongaro and Ousterhout, In Search of an Understandable Consensus Algorithm, USENIX ATC 2014"
            }
            Self::Hierarchical => "Kumar, Hierarchical Quorum Consensus, IEEE Transactions on Computers 40(9), 1991",
            Self::FastPaxos => "Lamport, Fast Paxos, Distributed Computing 19(2), 2006",
            Self::Mencius => "Mao, Junqueira and Marzullo, Mencius, OSDI 2008",
            Self::EPaxos => {
                "Moraru, Andersen and Kaminsky, There Is More Consensus in Egalitarian Parliaments, SOSP 2013"
            }
        }
    }
}

/// The predictions for all protocols after one failure.
#[derive(Debug, Clone, PartialEq)]
pub struct Comparison {
    /// What fails. Empty for the normal state.
    pub losses: Vec<Loss>,
    /// One entry for each of [`Protocol::ALL`].
    pub protocols: Vec<ProtocolLatency>,
}

/// The predicted commit latency of all clients under one protocol.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ProtocolLatency {
    /// The protocol.
    pub protocol: Protocol,
    /// The lower and the upper bound of the mean over the commits that succeed, or `None` if none does. The two differ
    /// only for Mencius.
    pub mean: Option<[Duration; 2]>,
    /// The share of the commits, from 0 to 1, that reach no quorum.
    pub unavailable_share: f64,
}

/// What the latency of a range depends on.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Voters {
    /// The datacenter of each voter, and whether it is live, in ascending order.
    all: Vec<(Datacenter, bool)>,
    /// Raft's leader, or `None` if there is no majority.
    leader: Option<Datacenter>,
}

/// Compares the protocols on a cluster from a topology file, where all round trips are known and no replica is moving.
/// `conflict_rate` is the share of the commits, from 0 to 1, that conflict with a concurrent one.
pub(super) fn compare(
    snapshot: &ClusterSnapshot,
    losses: &[Loss],
    conflict_rate: f64,
) -> Result<Comparison, LossError> {
    let network = Network::new(snapshot).after(losses)?;
    let node = |store| network.position(store).map(|position| &network.nodes()[position]);
    // The request rate from each datacenter, summed over the ranges that have the same voters.
    let mut requests: BTreeMap<Voters, BTreeMap<Datacenter, f64>> = BTreeMap::new();
    for range in &snapshot.ranges {
        let voters = range.descriptor.voters_incoming().filter_map(|voter| node(voter.store));
        let mut all: Vec<_> = voters.map(|node| (node.datacenter, node.live)).collect();
        all.sort_unstable();
        let leader = Layout::new(range, &network).leader(&network).map(Replica::datacenter);
        let clients = requests.entry(Voters { all, leader }).or_default();
        for (gateway, rate) in range.gateways.iter().filter_map(|&(store, rate)| Some((node(store)?, rate))) {
            *clients.entry(gateway.datacenter).or_default() += f64::from(rate);
        }
    }
    let regions: Vec<_> = network.datacenters().iter().map(Locality::region).collect();
    let latency = |protocol| {
        let (mut served, mut failed, mut seconds) = (0.0, 0.0, [0.0; 2]);
        for (voters, clients) in &requests {
            let quorums = Quorums { voters, network: &network, regions: &regions, conflict_rate };
            for (&client, &weight) in clients {
                match quorums.commit(protocol, client) {
                    Some(bounds) => {
                        served += weight;
                        seconds = [0, 1].map(|bound| seconds[bound] + weight * bounds[bound].as_secs_f64());
                    }
                    None => failed += weight,
                }
            }
        }
        ProtocolLatency {
            protocol,
            mean: (served > 0.0).then(|| seconds.map(|sum| Duration::from_secs_f64(sum / served))),
            unavailable_share: if failed > 0.0 { failed / (failed + served) } else { 0.0 },
        }
    };
    Ok(Comparison { losses: losses.to_vec(), protocols: Protocol::ALL.map(latency).to_vec() })
}

/// Evaluates the formulas for one set of voters. Each method returns `None` if too few voters can be reached.
struct Quorums<'a> {
    voters: &'a Voters,
    network: &'a Network<'a>,
    /// The region of each datacenter.
    regions: &'a [Locality],
    conflict_rate: f64,
}

impl Quorums<'_> {
    /// Returns the lower and the upper bound of the mean commit latency of the clients in the datacenter `client`.
    fn commit(&self, protocol: Protocol, client: Datacenter) -> Option<[Duration; 2]> {
        let n = self.voters.all.len();
        let (majority, tolerated) = (n / 2 + 1, n.checked_sub(1)? / 2);
        // For each live voter: the round trip from the client, the time of its majority ("classic") round, and its
        // datacenter.
        let coordinators =
            self.live().filter_map(|at| Some((self.distance(client, at)?, self.round(at, majority)?, at)));
        let nearest = coordinators.min();
        let latency = match protocol {
            Protocol::Raft => {
                let leader = self.voters.leader?;
                self.distance(client, leader)? + self.round(leader, majority)?
            }
            Protocol::Hierarchical => {
                // A hierarchical quorum can survive the loss of a majority, and Raft's leader may not reach one. Any
                // live voter may therefore have to lead.
                let mut candidates = self.voters.leader.into_iter().chain(self.live());
                let (leader, round) = candidates.find_map(|at| Some((at, self.hierarchical_round(at)?)))?;
                self.distance(client, leader)? + round
            }
            Protocol::RaftLocalLeader => nearest.map(|(distance, classic, _)| distance + classic)?,
            Protocol::FastPaxos => {
                let (distance, classic, _) = nearest?;
                let fast = self.kth(client, None, self.live(), (3 * n).div_ceil(4));
                fast.map_or(distance + classic, |fast| fast + classic.mul_f64(self.conflict_rate))
            }
            Protocol::Mencius => {
                let (distance, classic, at) = nearest?;
                let reached = self.live().filter(|other| self.network.connected(at, *other)).count();
                return Some([distance + classic, distance + self.round(at, reached)?]);
            }
            Protocol::EPaxos => {
                let (distance, classic, at) = nearest?;
                let fast = self.round(at, majority.max(tolerated + tolerated.div_ceil(2)));
                distance + fast.map_or(2 * classic, |fast| fast + classic.mul_f64(self.conflict_rate))
            }
        };
        Some([latency; 2])
    }

    fn live(&self) -> impl Iterator<Item = Datacenter> {
        self.voters.all.iter().filter(|(_, is_live)| *is_live).map(|(at, _)| *at)
    }

    fn distance(&self, from: Datacenter, to: Datacenter) -> Option<Duration> {
        self.network.round_trip(from, to).filter(|_| self.network.connected(from, to))
    }

    /// Returns the time until `size` voters have stored a command of the voter in `from`, including itself.
    fn round(&self, from: Datacenter, size: usize) -> Option<Duration> {
        self.kth(from, Some(from), self.live(), size)
    }

    /// Returns the time until `k` of `voters` have stored a command from `from`. If the sender is itself a voter, `own`
    /// is its datacenter, and one voter there needs no round trip.
    fn kth(
        &self,
        from: Datacenter,
        mut own: Option<Datacenter>,
        voters: impl Iterator<Item = Datacenter>,
        k: usize,
    ) -> Option<Duration> {
        let distance =
            |to| if own.take_if(|at| *at == to).is_some() { Some(Duration::ZERO) } else { self.distance(from, to) };
        kth_smallest(voters.filter_map(distance), k).map(|round_trip| round_trip + self.network.log_sync())
    }

    /// Returns the time until a majority in each of a majority of groups has stored a command of `leader`.
    fn hierarchical_round(&self, leader: Datacenter) -> Option<Duration> {
        let regions: BTreeSet<_> = self.voters.all.iter().map(|(at, _)| &self.regions[*at]).collect();
        let group_of = if regions.len() >= 3 { self.regions } else { self.network.datacenters() };
        let mut sizes: BTreeMap<&Locality, usize> = BTreeMap::new();
        for (at, _) in &self.voters.all {
            *sizes.entry(&group_of[*at]).or_default() += 1;
        }
        let rounds = sizes.iter().filter_map(|(&group, size)| {
            self.kth(leader, Some(leader), self.live().filter(|at| group_of[*at] == *group), size / 2 + 1)
        });
        kth_smallest(rounds, sizes.len() / 2 + 1)
    }
}

/// Returns the `k`-th smallest duration, counting from 1.
fn kth_smallest(durations: impl Iterator<Item = Duration>, k: usize) -> Option<Duration> {
    let mut durations: Vec<_> = durations.collect();
    durations.sort_unstable();
    durations.get(k.checked_sub(1)?).copied()
}
