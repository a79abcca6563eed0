//! Evaluates one state of a cluster, in a single pass over its ranges.

use std::time::Duration;

use super::latency::{Groups, Operation};
use super::layout::Layout;
use super::links::Capacities;
use super::network::{Network, Node};
use super::prediction::{DatacenterOutcome, Leaders, NodeOutcome, Outcome, WritePause};
use super::repair::Repairs;
use crate::{ClusterSnapshot, RangeSnapshot};

/// The maximum length of [`Outcome::unavailable_examples`].
const EXAMPLES_MAX: usize = 10;

/// Returns the state of the snapshot's ranges on `network`, once all elections have finished.
pub(super) fn evaluate(
    snapshot: &ClusterSnapshot,
    network: &Network<'_>,
    capacities: &Capacities<'_>,
    snapshot_rate: f64,
) -> Outcome {
    let datacenters = network.datacenters().len();
    let mut traffic = vec![vec![0.0; datacenters]; datacenters];
    let mut nodes: Vec<_> = network.nodes().iter().map(node_without_leaders).collect();
    let mut groups = Groups::new(network);
    let (mut ranges_unavailable, mut unavailable_examples) = (0, Vec::new());
    let mut repairs = Repairs::new(network, &snapshot.policies);
    for range in &snapshot.ranges {
        let layout = Layout::new(range, network);
        if let Some(leader) = layout.leader(network) {
            let leaders = &mut nodes[leader.node].leaders;
            leaders.count += 1;
            leaders.requests += f64::from(range.load.requests);
            for follower in layout.followers(leader, network) {
                leaders.outgoing_bytes += f64::from(range.load.written_bytes);
                traffic[leader.datacenter()][follower.datacenter()] += f64::from(range.load.written_bytes);
            }
            repairs.add(range, leader);
        } else {
            ranges_unavailable += 1;
            if unavailable_examples.len() < EXAMPLES_MAX {
                unavailable_examples.push(range.descriptor.range);
            }
        }
        groups.add(range, layout);
    }
    let clients = network.client_datacenters();
    Outcome {
        ranges_unavailable,
        unavailable_examples,
        ranges_at_risk: groups.ranges_at_risk(),
        datacenters: sum_by_datacenter(&nodes, network),
        nodes,
        links: capacities.list(network, &traffic, &repairs.flows(snapshot_rate)),
        latency: groups.latency(Operation::Commit, &clients),
        read_latency: groups.latency(Operation::StrongRead, &clients),
        clients: groups.latency_by_locality(&clients),
        linchpin: groups.linchpin(&clients),
    }
}

/// Returns how long writes wait for the leases of the holders that are lost between the two states. A range that loses
/// its leader does not count: no read lease outlasts its leader's lease, which the election waits for anyway.
pub(super) fn write_pause(
    ranges: &[RangeSnapshot],
    present: &Network<'_>,
    degraded: &Network<'_>,
    support_duration: Duration,
) -> Option<WritePause> {
    let pause = |range: &RangeSnapshot| {
        let (before, after) = (Layout::new(range, present), Layout::new(range, degraded));
        let leader = before.leader(present)?;
        let loses_holder = after.leader(degraded)?.node == leader.node
            && after.holders(leader, degraded).count() < before.holders(leader, present).count();
        // A read lease ends with the leader's support, which is requested for its duration plus a round trip.
        loses_holder.then(|| support_duration + before.quorum_round_trip(leader, present).unwrap_or_default())
    };
    let pauses = ranges.iter().filter(|range| !range.holders.is_empty()).filter_map(pause);
    let (ranges, duration) =
        pauses.fold((0, Duration::ZERO), |(count, longest), pause| (count + 1, pause.max(longest)));
    (ranges > 0).then_some(WritePause { ranges, duration })
}

fn node_without_leaders(node: &Node<'_>) -> NodeOutcome {
    let Node { store, live, .. } = *node;
    NodeOutcome { store: store.store, locality: store.locality.clone(), live, leaders: Leaders::default() }
}

fn sum_by_datacenter(nodes: &[NodeOutcome], network: &Network<'_>) -> Vec<DatacenterOutcome> {
    let empty = |datacenter| DatacenterOutcome { datacenter, nodes_live: 0, leaders: Leaders::default() };
    let mut datacenters: Vec<_> = network.datacenters().iter().cloned().map(empty).collect();
    for (outcome, node) in nodes.iter().zip(network.nodes()) {
        let sum = &mut datacenters[node.datacenter];
        sum.nodes_live += u64::from(outcome.live);
        sum.leaders.count += outcome.leaders.count;
        sum.leaders.requests += outcome.leaders.requests;
        sum.leaders.outgoing_bytes += outcome.leaders.outgoing_bytes;
    }
    datacenters
}
