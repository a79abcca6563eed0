//! The planner: predictions for a cluster that is described by a [`Topology`].
//!
//! For each candidate layout, the real driver places the replicas, leaders and successors in a model of the cluster.
//! The plan therefore shows what a cluster with that policy would do, and not what an ideal one could do.

mod layouts;
#[cfg(test)]
mod tests;
mod topology;
mod validate;

use std::collections::{BTreeMap, BTreeSet};

use flotilla_types::{Locality, RangeLoad, StoreHealth};

use self::layouts::{Candidate, Part};
pub use self::topology::Topology;
pub use self::validate::PlanError;
use super::loss::{Loss, LossError};
use super::predict;
use super::prediction::Prediction;
use super::protocols::{Comparison, compare};
use crate::{ClusterSnapshot, model};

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
    /// If requested, one comparison of protocols for the normal state and one for each failure.
    pub comparisons: Vec<Comparison>,
}

/// Plans each layout of a topology.
///
/// If `losses` is empty, predicts the normal state, then the loss of each datacenter, and then that of each region with
/// several datacenters. Otherwise makes one prediction, in which all of `losses` happen at once. With
/// `compares`, also predicts the latency of other consensus protocols.
///
/// # Errors
/// Fails if a loss or the capacity of a link does not apply to the sites.
pub fn plan(topology: &Topology, losses: &[Loss], compares: bool) -> Result<Vec<LayoutPlan>, PlanError> {
    let failures = if losses.is_empty() { default_failures(&topology.nodes) } else { vec![losses.to_vec()] };
    let plans = topology.layouts.iter().map(|layout| plan_layout(topology, layout, &failures, compares));
    plans.collect::<Result<_, _>>().map_err(|error| PlanError(error.to_string()))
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
    layout: &Candidate,
    failures: &[Vec<Loss>],
    compares: bool,
) -> Result<LayoutPlan, LossError> {
    let snapshot = lay_out(topology, &layout.parts);
    let predictions = failures.iter().map(|losses| predict(&snapshot, losses, &topology.parameters));
    let predictions = predictions.collect::<Result<Vec<_>, _>>()?;

    let mut warnings = layout.warnings.clone();
    warnings.extend(shared_datacenter_warning(&snapshot));
    // Every prediction repeats the warnings about the normal state.
    let mut seen = BTreeSet::new();
    let overloads = predictions.iter().flat_map(|prediction| &prediction.warnings);
    warnings.extend(overloads.filter(|warning| seen.insert(*warning)).cloned());

    let mut comparisons = Vec::new();
    if compares {
        let failures = failures.iter().map(Vec::as_slice).filter(|losses| !losses.is_empty());
        for losses in std::iter::once(&[][..]).chain(failures) {
            comparisons.push(compare(&snapshot, losses, topology.conflict_rate)?);
        }
    }
    Ok(LayoutPlan { name: layout.name.clone(), warnings, predictions, comparisons })
}

/// Returns the cluster as the driver would arrange it. The driver places each part by itself.
fn lay_out(topology: &Topology, parts: &[Part]) -> ClusterSnapshot {
    let health = StoreHealth {
        cpus: NODE_CPUS,
        capacity_bytes: NODE_DISK_BYTES,
        available_bytes: NODE_DISK_BYTES,
        log_sync: topology.log_sync,
        ..StoreHealth::default()
    };
    let mut cluster = ClusterSnapshot { round_trips: topology.round_trips.clone(), ..ClusterSnapshot::default() };
    for (position, part) in parts.iter().enumerate() {
        let ranges = topology.ranges.saturating_sub(position).div_ceil(parts.len()).max(1);
        let clients = topology.clients.iter();
        let shares: Vec<_> =
            clients.map(|(site, share)| (site, share * part_share(topology, parts, part, site))).collect();
        // The load of a range of this part, relative to the mean over all ranges.
        let scale = topology.ranges as f32 / ranges as f32;
        let relative = if parts.len() == 1 { 1.0 } else { scale * shares.iter().map(|(_, share)| share).sum::<f32>() };
        let RangeLoad { requests, written_bytes } = topology.load;
        let load = RangeLoad { requests: requests * relative, written_bytes: written_bytes * relative };

        let stores = topology.nodes.iter().map(|locality| (locality.clone(), health)).collect();
        let settled = model::settle(stores, &part.policy, ranges, load);
        let gateway = |(site, share): (&Locality, f32)| {
            let node = settled.stores.iter().find(|store| store.locality.datacenter() == *site)?;
            Some((node.store, share * scale * requests))
        };
        let gateways: Vec<_> = shares.into_iter().filter_map(gateway).collect();
        let ids_before = cluster.ranges.iter().map(|range| range.descriptor.range.0).max().unwrap_or(0);
        for mut range in settled.ranges {
            range.descriptor.range.0 += ids_before;
            (range.policy, range.size_bytes, range.gateways) = (position, topology.range_bytes, gateways.clone());
            cluster.ranges.push(range);
        }
        cluster.stores = settled.stores;
        cluster.policies.push(part.policy.clone());
    }
    cluster
}

/// Returns the share of the requests from `site` that go to `part`.
fn part_share(topology: &Topology, parts: &[Part], part: &Part, site: &Locality) -> f32 {
    let is_local = |part: &Part| part.home.as_deref() == site.region_name();
    if parts.len() == 1 || !parts.iter().any(is_local) {
        1.0 / parts.len() as f32
    } else if is_local(part) {
        1.0 - topology.remote_share
    } else {
        topology.remote_share / (parts.len() - 1) as f32
    }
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
