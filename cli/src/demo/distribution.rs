//! Counts replicas and leaders per datacenter. The figures come from the nodes, not from the placement driver.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotilla_client::{Client, messages};
use flotilla_types::KeySpan;

use super::children::{Children, DATACENTERS};
use super::{DemoError, POLL_INTERVAL, STEP_TIMEOUT, failed, print};

/// For how long the driver must be idle to count as settled. It learns of an oversized range only with its next poll.
const SETTLED_TIME: Duration = Duration::from_secs(3);

/// A number for each datacenter.
pub(super) type Counts = BTreeMap<String, u64>;

/// Where the replicas and leaders of all ranges are.
pub(super) struct Distribution {
    nodes: Counts,
    pub(super) replicas: Counts,
    pub(super) leaders: Counts,
    ranges: u64,
}

impl Distribution {
    pub(super) async fn read(client: &Client) -> Result<Self, DemoError> {
        let nodes = client.nodes().await.map_err(failed("list the nodes"))?;
        let ranges = client.ranges(&KeySpan::ALL, 0).await.map_err(failed("list the ranges"))?;
        let replicas = ranges.iter().flat_map(|range| &range.descriptor).flat_map(|range| &range.replicas);
        Ok(Self {
            nodes: by_datacenter(&nodes, nodes.iter().map(|node| node.node_id)),
            replicas: by_datacenter(&nodes, replicas.map(|replica| replica.store_id)),
            leaders: by_datacenter(&nodes, ranges.iter().filter_map(|range| range.leaseholder)),
            ranges: ranges.len() as u64,
        })
    }

    /// Waits until the placement driver sees all nodes and has nothing more to do, and reads the distribution then.
    ///
    /// On a busy machine, a node can count as slow for a minute or two, and gets no leaders meanwhile. This also waits
    /// for such nodes, but for no longer than a step may take.
    pub(super) async fn when_settled(client: &Client, nodes: &mut Children) -> Result<Self, DemoError> {
        let (started, expected) = (Instant::now(), nodes.client_addresses().len() as u64);
        let (mut last_busy, mut last_slow, mut announced) = (started, started, BTreeSet::new());
        while last_slow.elapsed() < STEP_TIMEOUT {
            nodes.check_all()?;
            let status = client.placement_status().await.unwrap_or_default();
            let slow: Vec<_> = status.nodes.iter().filter(|node| node.state == "slow").collect();
            for node in slow.iter().filter(|node| !node.problem.is_empty() && announced.insert(node.node_id)) {
                print(format!("Node {} gets no leaders until it has recovered: {}", node.node_id, node.problem)).await;
            }
            let live: u64 = status.datacenters.iter().map(|row| row.nodes_live).sum();
            if !slow.is_empty() && started.elapsed() < STEP_TIMEOUT {
                (last_busy, last_slow) = (Instant::now(), Instant::now());
            } else if !status.settled || live != expected {
                last_busy = Instant::now();
            } else if last_busy.elapsed() >= SETTLED_TIME {
                return Self::read(client).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(DemoError::Timeout("the placement driver to settle".to_owned()))
    }

    pub(super) const fn ranges(&self) -> u64 {
        self.ranges
    }

    /// Returns whether every range has a leader outside the given datacenter.
    pub(super) fn is_led_without(&self, datacenter: &str) -> bool {
        !self.leaders.contains_key(datacenter) && self.leaders.values().sum::<u64>() == self.ranges
    }

    /// Formats a table between two empty lines, with a row per datacenter, its number of nodes, and the given columns.
    pub(super) fn table(&self, columns: &[(&str, &Counts)]) -> String {
        let columns = [&[("nodes", &self.nodes)], columns].concat();
        let row = |name: &str, cell: &dyn Fn(&str, &Counts) -> String| {
            let cells = columns.iter().map(|(title, counts)| format!("{:>1$}", cell(title, counts), title.len()));
            format!("  {name:<10}   {}\n", cells.collect::<Vec<_>>().join("   "))
        };
        let mut table = format!("\n{}", row("datacenter", &|title, _| title.to_owned()));
        for name in DATACENTERS.into_iter().filter(|name| self.nodes.contains_key(*name)) {
            table += &row(name, &|_, counts| counts.get(name).unwrap_or(&0).to_string());
        }
        table
    }
}

/// Counts node ids by the locality of their node.
fn by_datacenter(nodes: &[messages::Node], ids: impl Iterator<Item = u64>) -> Counts {
    let mut counts = Counts::new();
    for node in ids.filter_map(|id| nodes.iter().find(|node| node.node_id == id)) {
        *counts.entry(node.locality.clone()).or_default() += 1;
    }
    counts
}
