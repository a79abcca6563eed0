//! The latency of commits and of strong reads, and the linchpin.
//!
//! Both need work for every combination of a range, a client datacenter and a further loss. Ranges are therefore
//! grouped by their [`Shape`], and the work is done once per group.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::Locality;
use rustc_hash::FxHashMap;

use super::layout::{Layout, Replica, Shape};
use super::network::{Datacenter, Network};
use super::prediction::{ClientLatency, Latency, Linchpin};
use crate::RangeSnapshot;

/// A smaller increase of the mean latency, in seconds, is a rounding error and does not make a linchpin.
const INCREASE_MIN: f64 = 1e-6;

/// The ranges of a cluster, grouped by shape.
pub(super) struct Groups<'a> {
    network: &'a Network<'a>,
    /// In the order of their first ranges, which keeps floating-point sums deterministic.
    groups: Vec<Group<'a>>,
    positions: FxHashMap<Shape, usize>,
}

struct Group<'a> {
    /// The layout of the first range, which stands for all of them.
    layout: Layout<'a>,
    path: Option<CommitPath>,
    ranges: u64,
    /// The requests per second by the datacenter of the gateway.
    requests: BTreeMap<Datacenter, f64>,
}

/// The part of a commit that is the same for all clients.
#[derive(Clone, Copy)]
struct CommitPath {
    leader: Datacenter,
    /// The time from the arrival at the leader until the commit, if it is known.
    replication: Option<Duration>,
}

impl CommitPath {
    /// Returns `None` if the layout has no quorum.
    fn new(layout: &Layout<'_>, network: &Network<'_>) -> Option<Self> {
        let leader = layout.leader(network)?;
        let rounds = layout.block_round_trip(leader, network).zip(layout.quorum_round_trip(leader, network));
        let replication = rounds.map(|(block, quorum)| block + quorum + network.log_sync());
        Some(Self { leader: leader.datacenter(), replication })
    }
}

/// A kind of request to one range.
#[derive(Clone, Copy)]
pub(super) enum Operation {
    Commit,
    StrongRead,
    /// A request that locks a row, followed by a commit.
    SqlWrite,
}

/// The predicted result of one request.
enum Response {
    Takes(Duration),
    Unknown,
    Fails,
}

impl<'a> Groups<'a> {
    pub(super) fn new(network: &'a Network<'a>) -> Self {
        Self { network, groups: Vec::new(), positions: FxHashMap::default() }
    }

    pub(super) fn add(&mut self, range: &RangeSnapshot, layout: Layout<'a>) {
        let position = *self.positions.entry(layout.shape()).or_insert_with(|| {
            let path = CommitPath::new(&layout, self.network);
            self.groups.push(Group { layout, path, ranges: 0, requests: BTreeMap::new() });
            self.groups.len() - 1
        });
        let group = &mut self.groups[position];
        group.ranges += 1;
        for &(gateway, requests) in range.gateways.iter().filter(|(_, requests)| *requests > 0.0) {
            if let Some(node) = self.network.position(gateway) {
                *group.requests.entry(self.network.nodes()[node].datacenter).or_default() += f64::from(requests);
            }
        }
    }

    /// Returns the latency of the clients in the given datacenters.
    pub(super) fn latency(&self, operation: Operation, clients: &[Datacenter]) -> Latency {
        let (mut served, mut failed, mut seconds, mut worst, mut known) = (0.0, 0.0, 0.0, Duration::ZERO, true);
        let by_requests = self.has_requests(clients);
        for group in &self.groups {
            for (client, weight) in group.weights(clients, by_requests) {
                let response = match operation {
                    Operation::Commit => self.commit(group.path, client),
                    Operation::SqlWrite => self.commit_after(1, group.path, client),
                    Operation::StrongRead => self.read(&group.layout, client),
                };
                match response {
                    Response::Takes(latency) => {
                        served += weight;
                        seconds += weight * latency.as_secs_f64();
                        worst = worst.max(latency);
                    }
                    Response::Unknown => {
                        served += weight;
                        known = false;
                    }
                    Response::Fails => failed += weight,
                }
            }
        }
        let known = known && served > 0.0;
        Latency {
            mean: known.then(|| Duration::from_secs_f64(seconds / served)),
            worst: known.then_some(worst),
            unavailable_share: if failed > 0.0 { failed / (failed + served) } else { 0.0 },
        }
    }

    /// Returns the latency from each of the datacenters, and from each region that has several of them.
    pub(super) fn latency_by_locality(&self, clients: &[Datacenter]) -> Vec<ClientLatency> {
        let mut localities: BTreeMap<Locality, Vec<Datacenter>> = BTreeMap::new();
        for &client in clients {
            localities.entry(self.network.datacenters()[client].region()).or_default().push(client);
        }
        localities.retain(|region, datacenters| !region.tiers.is_empty() && datacenters.len() > 1);
        localities.extend(clients.iter().map(|&client| (self.network.datacenters()[client].clone(), vec![client])));
        let entry = |(locality, clients): (_, Vec<_>)| ClientLatency {
            locality,
            latency: self.latency(Operation::Commit, &clients),
            read_latency: self.latency(Operation::StrongRead, &clients),
            sql_write_latency: self.latency(Operation::SqlWrite, &clients),
        };
        localities.into_iter().map(entry).collect()
    }

    /// Returns the datacenter whose loss raises the mean latency of `clients` most. Of equals, returns the last.
    pub(super) fn linchpin(&self, clients: &[Datacenter]) -> Option<Linchpin> {
        let by_requests = self.has_requests(clients);
        let mut served = 0.0;
        let mut increases = vec![0.0; self.network.datacenters().len()];
        for group in &self.groups {
            let paths: Vec<_> = self.paths_after_one_loss(group).collect();
            for (client, weight) in group.weights(clients, by_requests) {
                let before = match self.commit(group.path, client) {
                    Response::Takes(before) => before.as_secs_f64(),
                    Response::Unknown => return None,
                    Response::Fails => continue,
                };
                served += weight;
                for &(lost, path) in &paths {
                    match self.commit(path, client) {
                        Response::Takes(after) => increases[lost] += weight * (after.as_secs_f64() - before),
                        Response::Unknown => return None,
                        Response::Fails => {}
                    }
                }
            }
        }
        let (datacenter, increase) = increases.into_iter().enumerate().max_by(|(_, a), (_, b)| a.total_cmp(b))?;
        (increase > INCREASE_MIN * served).then(|| Linchpin {
            datacenter: self.network.datacenters()[datacenter].clone(),
            increase: Duration::from_secs_f64(increase / served),
        })
    }

    /// Returns the number of ranges that have a quorum, but would lose it with one more datacenter.
    pub(super) fn ranges_at_risk(&self) -> u64 {
        let available = self.groups.iter().filter(|group| group.path.is_some());
        let at_risk = available.filter(|group| self.paths_after_one_loss(group).any(|(_, path)| path.is_none()));
        at_risk.map(|group| group.ranges).sum()
    }

    /// Returns the commit path of a group after the loss of each datacenter in which it has a replica.
    fn paths_after_one_loss(&self, group: &Group<'_>) -> impl Iterator<Item = (Datacenter, Option<CommitPath>)> {
        let datacenters = group.layout.datacenters().into_iter();
        datacenters.map(|lost| (lost, CommitPath::new(&group.layout.without(lost), self.network)))
    }

    fn commit(&self, path: Option<CommitPath>, client: Datacenter) -> Response {
        self.commit_after(0, path, client)
    }

    /// Returns the result of `requests` sequential requests to the leader that need no replication, and of a commit.
    fn commit_after(&self, requests: u32, path: Option<CommitPath>, client: Datacenter) -> Response {
        let Some(path) = path.filter(|path| self.network.connected(client, path.leader)) else {
            return Response::Fails;
        };
        match (self.network.round_trip(client, path.leader), path.replication) {
            (Some(to_leader), Some(replication)) => Response::Takes(to_leader * (requests + 1) + replication),
            _ => Response::Unknown,
        }
    }

    fn read(&self, layout: &Layout<'_>, client: Datacenter) -> Response {
        let Some(leader) = layout.leader(self.network) else { return Response::Fails };
        let servers = layout.holders(leader, self.network).chain([leader]).map(Replica::datacenter);
        let reached = servers.filter(|server| self.network.connected(client, *server));
        // `None` is the least option, so one unknown round trip makes the minimum unknown.
        match reached.map(|server| self.network.round_trip(client, server)).min() {
            Some(Some(nearest)) => Response::Takes(nearest),
            Some(None) => Response::Unknown,
            None => Response::Fails,
        }
    }

    fn has_requests(&self, clients: &[Datacenter]) -> bool {
        self.groups.iter().any(|group| clients.iter().any(|client| group.requests.contains_key(client)))
    }
}

impl Group<'_> {
    /// Returns the clients that use the group, each with a positive weight: its requests, or the number of ranges.
    fn weights(&self, clients: &[Datacenter], by_requests: bool) -> impl Iterator<Item = (Datacenter, f64)> {
        clients.iter().filter_map(move |&client| {
            Some((client, if by_requests { *self.requests.get(&client)? } else { self.ranges as f64 }))
        })
    }
}
