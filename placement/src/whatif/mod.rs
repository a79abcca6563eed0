//! Predicts what a failure would do to a cluster, and plans clusters that do not exist yet.
//!
//! [`predict`] applies a list of [`Loss`]es to a [`ClusterSnapshot`]. [`plan`] first creates the snapshot from a
//! [`Topology`]. Both are pure functions. The model follows chapter 23 of *Site Reliability Engineering* (Beyer et al.,
//! 2016), "Deploying Distributed Consensus-Based Systems":
//!
//! - A leader stays if it reaches a quorum. Otherwise the first voter in the range's election order that reaches one
//!   takes over. Replicas that lag neither lead nor count towards a quorum.
//! - A leader sends every written byte to each other replica that it reaches.
//! - A commit takes the round trip from the client to the leader, the slowest round trip that the quorum needs, and one
//!   log sync.
//! - The workload does not change. In particular, the clients in a lost datacenter keep sending requests.
//!
//! A prediction describes the moment after the elections, before the driver has repaired or rebalanced anything.
//! Queueing is not modelled, so the latency over an overloaded link is too low.

mod latency;
mod layout;
mod loss;
mod network;
mod outcome;
mod planner;
mod prediction;
#[cfg(test)]
mod tests;

use flotilla_types::Locality;

pub use self::loss::{Loss, LossError};
use self::network::Network;
pub use self::planner::{LayoutPlan, PlanError, Topology, plan};
pub use self::prediction::{
    ClientLatency, DatacenterOutcome, Latency, Leaders, Linchpin, LinkTraffic, NodeOutcome, Outcome, Prediction,
};
use crate::ClusterSnapshot;

/// Predicts the state of a cluster after all of `losses` have happened at once. Takes time linear in the number of
/// ranges.
///
/// `capacity` returns the capacity of the link from one datacenter to another in bytes per second, if it is known.
///
/// # Errors
/// Fails if a loss names a node or a locality that the cluster does not have, or a link that is not between
/// datacenters.
pub fn predict(
    snapshot: &ClusterSnapshot,
    losses: &[Loss],
    capacity: impl Fn(&Locality, &Locality) -> Option<f64>,
) -> Result<Prediction, LossError> {
    let present = Network::new(snapshot);
    let mut degraded = present.clone();
    for loss in losses {
        degraded.lose(loss)?;
    }
    let before = outcome::evaluate(&snapshot.ranges, &present, &capacity);
    let after =
        if losses.is_empty() { before.clone() } else { outcome::evaluate(&snapshot.ranges, &degraded, &capacity) };
    Ok(Prediction {
        losses: losses.to_vec(),
        ranges: snapshot.ranges.len() as u64,
        log_sync: present.log_sync(),
        round_trips_unknown: present.round_trips_unknown(),
        before,
        after,
    })
}
