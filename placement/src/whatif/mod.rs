//! Predicts what a failure would do to a cluster, and plans clusters that do not exist yet.
//!
//! [`predict`] applies a list of [`Loss`]es to a [`ClusterSnapshot`]. [`plan`] first creates the snapshot from a
//! [`Topology`]. Both are pure functions. The model follows chapter 23 of *Site Reliability Engineering* (Beyer et al.,
//! 2016), "Deploying Distributed Consensus-Based Systems":
//!
//! - A leader stays if it reaches a quorum. Otherwise the first voter in the range's election order that reaches one
//!   takes over. Replicas that lag neither lead nor count towards a quorum.
//! - A leader sends every written byte to each other replica that it reaches.
//! - A commit takes the round trip from the client to the leader, that to the farthest holder of a read lease, the
//!   slowest one that the quorum needs, and one log sync.
//! - A strong read takes the round trip to the nearest holder of a read lease, or to the leader if that is nearer.
//! - The workload does not change. In particular, the clients in a lost datacenter keep sending requests.
//!
//! A prediction describes the moment after the elections, before the driver has repaired or rebalanced anything. It
//! includes an estimate of the snapshots that the repair will send. Queueing is not modelled, so the latency over an
//! overloaded link is too low.

mod latency;
mod layout;
mod links;
mod loss;
mod network;
mod outcome;
mod planner;
mod prediction;
mod protocols;
mod repair;
#[cfg(test)]
mod tests;

use std::time::Duration;

use flotilla_types::RangeSettings;

use self::links::Capacities;
pub use self::links::LinkCapacity;
pub use self::loss::{Loss, LossError};
use self::network::Network;
pub use self::planner::{LayoutPlan, PlanError, Topology, plan};
pub use self::prediction::{
    ClientLatency, DatacenterOutcome, Latency, Leaders, Linchpin, LinkTraffic, NodeOutcome, Outcome, Prediction,
    WritePause,
};
pub use self::protocols::{Comparison, Protocol, ProtocolLatency};
use crate::ClusterSnapshot;

/// What a prediction needs to know besides the state of the cluster. The default has the default settings, and no
/// capacities.
#[derive(Debug, Clone, PartialEq)]
pub struct Parameters {
    /// The capacity of each link between two datacenters, in bytes per second and direction.
    pub link_capacity: Option<f64>,
    /// The capacities of particular links. Between two datacenters, one replaces `link_capacity`.
    pub link_capacities: Vec<LinkCapacity>,
    /// The bytes of snapshots per second that each node sends, and receives, at most. Must be positive.
    pub snapshot_rate: f64,
    /// The duration of store liveness support, which bounds that of a read lease.
    pub support_duration: Duration,
}

impl Default for Parameters {
    fn default() -> Self {
        Self {
            link_capacity: None,
            link_capacities: Vec::new(),
            snapshot_rate: RangeSettings::DEFAULT.snapshot_bytes_per_second as f64,
            support_duration: Duration::from_secs(1),
        }
    }
}

/// Predicts the state of a cluster after all of `losses` have happened at once. Takes time linear in the number of
/// ranges.
///
/// # Errors
/// Fails if a loss or a capacity names a node or a locality that the cluster does not have, or a link that is not
/// between datacenters.
pub fn predict(snapshot: &ClusterSnapshot, losses: &[Loss], parameters: &Parameters) -> Result<Prediction, LossError> {
    let present = Network::new(snapshot);
    let degraded = present.after(losses)?;
    let capacities = Capacities::new(parameters.link_capacity, &parameters.link_capacities, &present)?;
    let evaluate = |network: &Network<'_>| outcome::evaluate(snapshot, network, &capacities, parameters.snapshot_rate);
    let before = evaluate(&present);
    let mut warnings = links::warnings("in the normal state", &before.links);
    let (mut after, mut write_pause) = (before.clone(), None);
    if !losses.is_empty() {
        after = evaluate(&degraded);
        write_pause = outcome::write_pause(&snapshot.ranges, &present, &degraded, parameters.support_duration);
        let lost: Vec<_> = losses.iter().map(Loss::to_string).collect();
        warnings.extend(links::warnings(&format!("after the loss of {}", lost.join(" and ")), &after.links));
    }
    Ok(Prediction {
        losses: losses.to_vec(),
        ranges: snapshot.ranges.len() as u64,
        log_sync: present.log_sync(),
        round_trips_unknown: present.round_trips_unknown(),
        before,
        after,
        write_pause,
        warnings,
    })
}
