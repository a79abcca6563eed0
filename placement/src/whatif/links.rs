//! The capacities of links, their traffic, and the warnings about those that would carry too much.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_types::Locality;

use super::loss::LossError;
use super::network::{Datacenter, Network};
use super::prediction::LinkTraffic;
use super::repair::Flow;

pub(super) const BYTES_PER_MIB: f64 = 1024.0 * 1024.0;

/// The capacity of the link between two datacenters or regions. All datacenters at its ends share it.
#[derive(Debug, Clone, PartialEq)]
pub struct LinkCapacity {
    /// Two selectors, each of whole datacenters.
    pub between: [Locality; 2],
    /// The bytes per second in each direction. Must be positive.
    pub bytes: f64,
}

/// The stated capacities, by the datacenters of one cluster.
pub(super) struct Capacities<'a> {
    default: Option<f64>,
    /// The links between two single datacenters, in both directions.
    direct: BTreeMap<(Datacenter, Datacenter), f64>,
    /// The links that have several datacenters at an end, with the datacenters at both ends.
    shared: Vec<(&'a LinkCapacity, [BTreeSet<Datacenter>; 2])>,
}

impl<'a> Capacities<'a> {
    pub(super) fn new(
        default: Option<f64>,
        links: &'a [LinkCapacity],
        network: &Network<'_>,
    ) -> Result<Self, LossError> {
        let (mut direct, mut shared) = (BTreeMap::new(), Vec::new());
        for link in links {
            let ends = network.select_link(&link.between[0], &link.between[1])?;
            match ends.each_ref().map(|end| end.first().copied().filter(|_| end.len() == 1)) {
                [Some(a), Some(b)] => direct.extend([((a, b), link.bytes), ((b, a), link.bytes)]),
                _ => shared.push((link, ends)),
            }
        }
        Ok(Self { default, direct, shared })
    }

    /// Lists the links. `replication`, in bytes per second, and `repair` are indexed by the sending and the receiving
    /// datacenter.
    pub(super) fn list(
        &self,
        network: &Network<'_>,
        replication: &[Vec<f64>],
        repair: &[Vec<Flow>],
    ) -> Vec<LinkTraffic> {
        let sum = |from: &Locality, to: &Locality, capacity, pairs: &[(Datacenter, Datacenter)]| LinkTraffic {
            from: from.clone(),
            to: to.clone(),
            bytes: pairs.iter().map(|&(a, b)| replication[a][b]).sum(),
            capacity,
            repair_bytes: pairs.iter().map(|&(a, b)| repair[a][b].bytes).sum(),
            repair_rate: pairs.iter().map(|&(a, b)| repair[a][b].rate).sum(),
        };
        let mut links = Vec::new();
        for (a, from) in network.datacenters().iter().enumerate() {
            for (b, to) in network.datacenters().iter().enumerate().filter(|(b, _)| *b != a) {
                links.push(sum(from, to, self.direct.get(&(a, b)).copied().or(self.default), &[(a, b)]));
            }
        }
        for (link, ends) in &self.shared {
            for (from, to) in [(0, 1), (1, 0)] {
                let pairs: Vec<_> = ends[from].iter().flat_map(|&a| ends[to].iter().map(move |&b| (a, b))).collect();
                links.push(sum(&link.between[from], &link.between[to], Some(link.bytes), &pairs));
            }
        }
        links
    }
}

/// Returns a warning if replication exceeds the capacity of a link, and one if a repair would on another link. Each
/// starts with `when`.
pub(super) fn warnings(when: &str, links: &[LinkTraffic]) -> Vec<String> {
    let mib = |bytes: f64| bytes / BYTES_PER_MIB;
    let replication = most_overloaded(links.iter(), |link| link.bytes).map(|(link, capacity, others)| {
        let (from, to, needed, capacity) = (&link.from, &link.to, mib(link.bytes), mib(capacity));
        format!("{when}, the link from {from} to {to} needs {needed:.1} MiB/s and has {capacity:.1} MiB/s{others}")
    });
    let sufficient = links.iter().filter(|link| link.capacity.is_some_and(|capacity| link.bytes <= capacity));
    let repair = most_overloaded(sufficient, |link| link.bytes + link.repair_rate).map(|(link, capacity, others)| {
        format!(
            "{when}, the repair sends {:.0} MiB from {} to {} at {:.1} MiB/s, and the link has {:.1} MiB/s to \
             spare{others}: lower snapshot.max_rate",
            mib(link.repair_bytes as f64),
            link.from,
            link.to,
            mib(link.repair_rate),
            mib(capacity - link.bytes)
        )
    });
    replication.into_iter().chain(repair).collect()
}

/// Returns the link whose `demand` exceeds its capacity by the largest factor, that capacity, and a remark about the
/// other overloaded links.
fn most_overloaded<'a>(
    links: impl Iterator<Item = &'a LinkTraffic>,
    demand: impl Fn(&LinkTraffic) -> f64,
) -> Option<(&'a LinkTraffic, f64, String)> {
    let limited = links.filter_map(|link| Some((link, link.capacity?)));
    let overloaded: Vec<_> = limited.filter(|(link, capacity)| demand(link) > *capacity).collect();
    let &(worst, capacity) = overloaded.iter().max_by(|(a, x), (b, y)| (demand(a) / x).total_cmp(&(demand(b) / y)))?;
    let others = match overloaded.len() {
        1 => String::new(),
        all => format!(" (the worst of {all} overloaded links)"),
    };
    Some((worst, capacity, others))
}
