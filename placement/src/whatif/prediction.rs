//! The result of a prediction.

use std::time::Duration;

use flotilla_types::{Locality, RangeId, StoreId};

use super::loss::Loss;

/// A cluster before and after a failure. The lists of the two outcomes have the same entries in the same order.
#[derive(Debug, Clone, PartialEq)]
pub struct Prediction {
    /// What fails. If this is empty, the two outcomes are equal.
    pub losses: Vec<Loss>,
    /// The number of ranges.
    pub ranges: u64,
    /// The duration of the log sync that every latency includes: the median over the live stores.
    pub log_sync: Duration,
    /// The pairs of live datacenters whose round trip has not been measured. Latencies that need one are unknown.
    pub round_trips_unknown: Vec<(Locality, Locality)>,
    /// The present state, in which some stores may already be down.
    pub before: Outcome,
    /// The state after the failure and the elections that it causes.
    pub after: Outcome,
    /// `None` unless a range that keeps its leader loses a holder of a read lease.
    pub write_pause: Option<WritePause>,
    /// The links whose capacity is exceeded by replication or by repair, before and after the failure.
    pub warnings: Vec<String>,
}

/// Writes wait once for the read lease of a lost holder to expire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WritePause {
    /// The number of ranges that keep their leader and lose a holder.
    pub ranges: u64,
    /// The longest wait.
    pub duration: Duration,
}

/// The availability, load and latency of a cluster in one state.
#[derive(Debug, Clone, PartialEq)]
pub struct Outcome {
    /// The number of ranges without a quorum.
    pub ranges_unavailable: u64,
    /// The first few of them, in key order.
    pub unavailable_examples: Vec<RangeId>,
    /// The number of ranges that have a quorum, but would lose it with one more datacenter.
    pub ranges_at_risk: u64,
    /// The datacenters, ordered by locality.
    pub datacenters: Vec<DatacenterOutcome>,
    /// The nodes, ordered by id.
    pub nodes: Vec<NodeOutcome>,
    /// Every ordered pair of two different datacenters, and then both directions of each wider link with a capacity.
    pub links: Vec<LinkTraffic>,
    /// The commit latency of all clients.
    pub latency: Latency,
    /// The latency of strong reads of all clients.
    pub read_latency: Latency,
    /// The latency from each datacenter that is live at present, and from each region that has several of them.
    /// Ordered by locality.
    pub clients: Vec<ClientLatency>,
    /// `None` if the loss of no datacenter would raise the mean latency, or if a round trip that is needed is unknown.
    pub linchpin: Option<Linchpin>,
}

/// The leaders of a node or a datacenter, and their load.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Leaders {
    /// The number of leaders.
    pub count: u64,
    /// The requests per second that they serve.
    pub requests: f64,
    /// The bytes per second that they send to other replicas.
    pub outgoing_bytes: f64,
}

/// One datacenter in an [`Outcome`].
#[derive(Debug, Clone, PartialEq)]
pub struct DatacenterOutcome {
    /// The locality, down to the datacenter tier.
    pub datacenter: Locality,
    /// The number of nodes that are running.
    pub nodes_live: u64,
    /// The sum over its nodes.
    pub leaders: Leaders,
}

/// One node in an [`Outcome`].
#[derive(Debug, Clone, PartialEq)]
pub struct NodeOutcome {
    /// The node's store.
    pub store: StoreId,
    /// The node's locality.
    pub locality: Locality,
    /// Whether the node is running.
    pub live: bool,
    /// The ranges that it leads.
    pub leaders: Leaders,
}

/// The traffic from one datacenter or region to another.
#[derive(Debug, Clone, PartialEq)]
pub struct LinkTraffic {
    /// The locality of the leaders.
    pub from: Locality,
    /// The locality of the other replicas.
    pub to: Locality,
    /// The bytes of log entries per second.
    pub bytes: f64,
    /// The capacity of the link in this direction, in bytes per second, if it was stated.
    pub capacity: Option<f64>,
    /// The estimated size of the snapshots that replace the replicas of nodes that are down, if they stay down.
    pub repair_bytes: u64,
    /// The bytes per second at which the nodes try to send those snapshots.
    pub repair_rate: f64,
}

/// The latency of one kind of request for a set of clients.
///
/// Each range is weighted by the requests that these clients send to it. If they send none at all, every range has the
/// same weight.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Latency {
    /// The mean over the requests that succeed. `None` if none does, or if a round trip that is needed is unknown.
    pub mean: Option<Duration>,
    /// The maximum over the same requests. `None` in the same cases.
    pub worst: Option<Duration>,
    /// The share of the requests, from 0 to 1, whose range has no quorum or that reach no replica which serves them.
    pub unavailable_share: f64,
}

/// The latency of the clients in one datacenter or region.
#[derive(Debug, Clone, PartialEq)]
pub struct ClientLatency {
    /// The datacenter or region.
    pub locality: Locality,
    /// The commit latency of its clients.
    pub latency: Latency,
    /// The latency of their strong reads.
    pub read_latency: Latency,
    /// The latency of a SQL statement that updates one row: a round trip to the leader to lock it, and the commit.
    pub sql_write_latency: Latency,
}

/// The datacenter whose replicas matter most for latency: its loss raises the mean commit latency more than that of any
/// other. Requests that would fail after the loss do not count; see [`Outcome::ranges_at_risk`] for those.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Linchpin {
    /// The datacenter.
    pub datacenter: Locality,
    /// By how much its loss would raise the mean latency of all clients.
    pub increase: Duration,
}
