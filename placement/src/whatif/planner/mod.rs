//! The planner: predictions for a cluster that is described by a [`Topology`].
//!
//! For each candidate layout, the real driver places the replicas, leaders and successors in a model of the cluster.
//! The plan therefore shows what a cluster with that policy would do, and not what an ideal one could do.

#[cfg(test)]
mod tests;
mod topology;

use std::collections::{BTreeMap, BTreeSet};

use flotilla_types::{Locality, StoreHealth, StoreId};

use self::topology::BYTES_PER_MIB;
pub use self::topology::{PlanError, Topology};
use super::loss::Loss;
use super::predict;
use super::prediction::{Outcome, Prediction};
use crate::{ClusterSnapshot, Member, Membership, Policy, model};

/// All planned nodes are alike, so their size does not affect the result.
const NODE_CPUS: u32 = 8;
const NODE_DISK_BYTES: u64 = 1 << 44;

/// The predictions for one candidate layout.
#[derive(Debug, Clone, PartialEq)]
pub struct LayoutPlan {
    /// The layout's name in the topology file.
    pub name: String,
    /// Weaknesses of the layout: an even number of replicas, voters that share a datacenter, and overloaded links.
    pub warnings: Vec<String>,
    /// One prediction per failure. There is at least one.
    pub predictions: Vec<Prediction>,
}

/// Plans each layout of a topology.
///
/// If `losses` is empty, predicts the normal state, then the loss of each datacenter, and then that of each region with
/// several datacenters. Otherwise makes one prediction, in which all of `losses` happen at once.
///
/// # Errors
/// Fails if the sites cannot satisfy the policy of a layout, or if a loss does not apply to them.
pub fn plan(topology: &Topology, losses: &[Loss]) -> Result<Vec<LayoutPlan>, PlanError> {
    let failures = if losses.is_empty() { default_failures(&topology.nodes) } else { vec![losses.to_vec()] };
    topology.layouts.iter().map(|(name, policy)| plan_layout(topology, name, policy, &failures)).collect()
}

fn default_failures(nodes: &[Locality]) -> Vec<Vec<Loss>> {
    let datacenters: BTreeSet<_> = nodes.iter().map(Locality::datacenter).collect();
    let mut regions: BTreeMap<Locality, usize> = BTreeMap::new();
    for datacenter in &datacenters {
        *regions.entry(datacenter.region()).or_default() += 1;
    }
    regions.retain(|region, datacenters| !region.tiers.is_empty() && *datacenters > 1);
    let lost = datacenters.into_iter().chain(regions.into_keys());
    std::iter::once(Vec::new()).chain(lost.map(|locality| vec![Loss::Locality(locality)])).collect()
}

fn plan_layout(
    topology: &Topology,
    name: &str,
    policy: &Policy,
    failures: &[Vec<Loss>],
) -> Result<LayoutPlan, PlanError> {
    let member = |(locality, id)| Member { store: StoreId(id), locality, membership: Membership::Active };
    let members: Vec<_> = topology.nodes.iter().cloned().zip(1..).map(member).collect();
    let mut warnings = policy.check(&members).map_err(|error| PlanError(format!("layout '{name}': {error}")))?;
    let snapshot = lay_out(topology, policy);
    warnings.extend(shared_datacenter_warning(&snapshot));

    let capacity = |from: &Locality, to: &Locality| topology.capacities.get(&(from.clone(), to.clone())).copied();
    let predictions: Result<Vec<_>, _> = failures.iter().map(|losses| predict(&snapshot, losses, capacity)).collect();
    let predictions = predictions.map_err(|error| PlanError(error.to_string()))?;
    warnings.extend(overload_warnings(&predictions));
    Ok(LayoutPlan { name: name.to_owned(), warnings, predictions })
}

/// Returns the cluster as the driver would arrange it under `policy`.
fn lay_out(topology: &Topology, policy: &Policy) -> ClusterSnapshot {
    let health = StoreHealth {
        cpus: NODE_CPUS,
        capacity_bytes: NODE_DISK_BYTES,
        available_bytes: NODE_DISK_BYTES,
        log_sync: topology.log_sync,
        ..StoreHealth::default()
    };
    let stores = topology.nodes.iter().map(|locality| (locality.clone(), health)).collect();
    let mut snapshot = model::settle(stores, policy, topology.ranges, topology.load);
    snapshot.round_trips = topology.round_trips.clone();
    let gateway = |(site, share): &(Locality, f32)| {
        let node = snapshot.stores.iter().find(|store| store.locality.datacenter() == *site)?;
        Some((node.store, share * topology.load.requests))
    };
    let gateways: Vec<_> = topology.clients.iter().filter_map(gateway).collect();
    for range in &mut snapshot.ranges {
        range.gateways.clone_from(&gateways);
    }
    snapshot
}

fn shared_datacenter_warning(snapshot: &ClusterSnapshot) -> Option<String> {
    let datacenters: BTreeMap<_, _> =
        snapshot.stores.iter().map(|store| (store.store, store.locality.datacenter())).collect();
    let (mut ranges, mut shared) = (0, BTreeSet::new());
    for range in &snapshot.ranges {
        let mut seen = BTreeSet::new();
        let voters = range.descriptor.voters_incoming().filter_map(|voter| datacenters.get(&voter.store));
        let repeated: Vec<_> = voters.filter(|datacenter| !seen.insert(*datacenter)).collect();
        ranges += usize::from(!repeated.is_empty());
        shared.extend(repeated);
    }
    let shared: Vec<_> = shared.into_iter().map(Locality::to_string).collect();
    (ranges > 0).then(|| {
        format!(
            "{ranges} of {} ranges have several voters in one datacenter ({}), and would lose them together",
            snapshot.ranges.len(),
            shared.join("; ")
        )
    })
}

/// Returns one warning for each state in which a link carries more than its capacity.
fn overload_warnings(predictions: &[Prediction]) -> Vec<String> {
    let normal = predictions.first().and_then(|prediction| overload("in the normal state", &prediction.before));
    let failures = predictions.iter().filter(|prediction| !prediction.losses.is_empty()).filter_map(|prediction| {
        let losses: Vec<_> = prediction.losses.iter().map(Loss::to_string).collect();
        overload(&format!("after the loss of {}", losses.join(" and ")), &prediction.after)
    });
    normal.into_iter().chain(failures).collect()
}

fn overload(when: &str, outcome: &Outcome) -> Option<String> {
    let limited = outcome.links.iter().filter_map(|link| Some((link, link.capacity?)));
    let overloaded: Vec<_> = limited.filter(|(link, capacity)| link.bytes > *capacity).collect();
    let (worst, capacity) = overloaded.iter().max_by(|(a, x), (b, y)| (a.bytes / x).total_cmp(&(b.bytes / y)))?;
    let others = match overloaded.len() {
        1 => String::new(),
        all => format!(" (the worst of {all} overloaded links)"),
    };
    Some(format!(
        "{when}, the link from {} to {} needs {:.1} MiB/s and has {:.1} MiB/s{others}",
        worst.from,
        worst.to,
        worst.bytes / BYTES_PER_MIB,
        capacity / BYTES_PER_MIB
    ))
}
