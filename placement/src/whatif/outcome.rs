//! Evaluates one state of a cluster, in a single pass over its ranges.

use flotilla_types::Locality;

use super::latency::Groups;
use super::layout::Layout;
use super::network::{Network, Node};
use super::prediction::{DatacenterOutcome, Leaders, LinkTraffic, NodeOutcome, Outcome};
use crate::RangeSnapshot;

/// The maximum length of [`Outcome::unavailable_examples`].
const EXAMPLES_MAX: usize = 10;

/// Returns the state of `ranges` on `network`, once all elections have finished.
pub(super) fn evaluate(
    ranges: &[RangeSnapshot],
    network: &Network<'_>,
    capacity: impl Fn(&Locality, &Locality) -> Option<f64>,
) -> Outcome {
    let datacenters = network.datacenters().len();
    let mut traffic = vec![vec![0.0; datacenters]; datacenters];
    let mut nodes: Vec<_> = network.nodes().iter().map(node_without_leaders).collect();
    let mut groups = Groups::new(network);
    let (mut ranges_unavailable, mut unavailable_examples) = (0, Vec::new());
    for range in ranges {
        let layout = Layout::new(range, network);
        if let Some(leader) = layout.leader(network) {
            let leaders = &mut nodes[leader.node].leaders;
            leaders.count += 1;
            leaders.requests += f64::from(range.load.requests);
            for follower in layout.followers(leader, network) {
                leaders.outgoing_bytes += f64::from(range.load.written_bytes);
                traffic[leader.datacenter()][follower.datacenter()] += f64::from(range.load.written_bytes);
            }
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
        links: links(&traffic, network, capacity),
        latency: groups.latency(&clients),
        clients: groups.latency_by_locality(&clients),
        linchpin: groups.linchpin(&clients),
    }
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

/// Lists the links between datacenters. `traffic` is indexed by the sending and the receiving datacenter.
fn links(
    traffic: &[Vec<f64>],
    network: &Network<'_>,
    capacity: impl Fn(&Locality, &Locality) -> Option<f64>,
) -> Vec<LinkTraffic> {
    let mut links = Vec::new();
    for (from, sent) in network.datacenters().iter().zip(traffic) {
        for (to, &bytes) in network.datacenters().iter().zip(sent).filter(|(to, _)| *to != from) {
            links.push(LinkTraffic { from: from.clone(), to: to.clone(), bytes, capacity: capacity(from, to) });
        }
    }
    links
}
