//! The topology file: its TOML schema, and its validation into a [`Topology`].

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use flotilla_types::{Locality, RangeLoad, Tier};
use serde::Deserialize;

use super::layouts::{Candidate, Layout};
use super::validate::{PlanError, distinct, milliseconds, within};
use crate::whatif::Parameters;
use crate::whatif::links::{BYTES_PER_MIB, LinkCapacity};

/// The planner runs the driver on every range and node, so their numbers bound its running time.
const RANGES_MAX: usize = 10_000;
const NODES_MAX: usize = 1_000;
/// Far above anything real. The limit keeps the arithmetic finite.
const RATE_MAX: f64 = 1e9;
/// The sizes of all replicas must add up within 64 bits.
const DATA_GIB_MAX: f64 = 1e7;

/// A validated description of a cluster that does not exist yet. Parse it from TOML with [`str::parse`]; the format is
/// documented in docs/guides/planning.md.
#[derive(Debug, Clone)]
pub struct Topology {
    /// The locality of each node, in the order of the node ids.
    pub(super) nodes: Vec<Locality>,
    /// Has one of the two directions for every pair of datacenters, and every datacenter paired with itself.
    pub(super) round_trips: BTreeMap<(Locality, Locality), Duration>,
    pub(super) parameters: Parameters,
    pub(super) log_sync: Duration,
    pub(super) ranges: usize,
    /// The load of each range.
    pub(super) load: RangeLoad,
    /// The size of each range.
    pub(super) range_bytes: u64,
    /// The share of the requests to a table homed by row that are for rows of other regions.
    pub(super) remote_share: f32,
    /// The share of the commits that conflict with a concurrent one.
    pub(super) conflict_rate: f64,
    /// The datacenters that have clients, with their shares of the requests. The shares add up to 1.
    pub(super) clients: Vec<(Locality, f32)>,
    pub(super) layouts: Vec<Candidate>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    log_sync_ms: f64,
    local_round_trip_ms: f64,
    snapshot_max_rate_mib_per_second: Option<f64>,
    support_duration_ms: Option<f64>,
    sites: Vec<Site>,
    #[serde(default)]
    links: Vec<Link>,
    workload: Workload,
    layouts: Vec<Layout>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Site {
    name: String,
    locality: Locality,
    nodes: usize,
    racks: Option<usize>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Link {
    between: Vec<String>,
    round_trip_ms: f64,
    capacity_mib_per_second: Option<f64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Workload {
    ranges: usize,
    requests_per_second: f64,
    written_mib_per_second: f64,
    #[serde(default)]
    data_gib: f64,
    #[serde(default)]
    remote_share: f64,
    #[serde(default)]
    conflict_rate: f64,
    /// Relative weights by site name. Empty means equal weights.
    #[serde(default)]
    clients: BTreeMap<String, f64>,
}

impl FromStr for Topology {
    type Err = PlanError;

    fn from_str(text: &str) -> Result<Self, PlanError> {
        let file: File = toml::from_str(text).map_err(|error| PlanError(error.to_string().trim_end().to_owned()))?;
        let workload = &file.workload;
        let ranges = within("workload.ranges", workload.ranges, 1..=RANGES_MAX).map_err(|PlanError(error)| {
            PlanError(format!("{error}: plan a larger cluster with fewer ranges, which changes only the counts"))
        })?;
        let requests = within("workload.requests_per_second", workload.requests_per_second, 1.0..=RATE_MAX)?;
        let written = within("workload.written_mib_per_second", workload.written_mib_per_second, 0.0..=RATE_MAX)?;
        let per_range = |total: f64| (total / ranges as f64) as f32;
        let data = within("workload.data_gib", workload.data_gib, 0.0..=DATA_GIB_MAX)? * 1024.0 * BYTES_PER_MIB;
        let nodes = file.nodes()?;
        distinct("layout", "name", file.layouts.iter().map(|layout| &layout.name))?;
        Ok(Self {
            round_trips: file.round_trips()?,
            parameters: file.parameters()?,
            log_sync: milliseconds("log_sync_ms", file.log_sync_ms)?,
            ranges,
            load: RangeLoad { requests: per_range(requests), written_bytes: per_range(written * BYTES_PER_MIB) },
            range_bytes: (data / ranges as f64) as u64,
            remote_share: within("workload.remote_share", workload.remote_share, 0.0..=1.0)? as f32,
            conflict_rate: within("workload.conflict_rate", workload.conflict_rate, 0.0..=1.0)?,
            clients: file.clients()?,
            layouts: file.layouts.into_iter().map(|layout| layout.validate(&nodes)).collect::<Result<_, _>>()?,
            nodes,
        })
    }
}

impl File {
    fn nodes(&self) -> Result<Vec<Locality>, PlanError> {
        distinct("site", "name", self.sites.iter().map(|site| &site.name))?;
        distinct("site", "locality", self.sites.iter().map(|site| &site.locality))?;
        let mut nodes = Vec::new();
        for Site { name, locality, nodes: count, racks } in &self.sites {
            if locality.tiers.is_empty() || locality.datacenter() != *locality {
                return Err(PlanError(format!(
                    "the locality of site '{name}' is '{locality}', but must end with the datacenter, as in \
                     region=eu,dc=eu-1"
                )));
            }
            let count = within(&format!("nodes of site '{name}'"), *count, 1..=NODES_MAX)?;
            let racks = racks.map(|racks| within(&format!("racks of site '{name}'"), racks, 1..=count)).transpose()?;
            nodes.extend((0..count).map(|node| {
                let rack = racks.map(|racks| Tier { name: "rack".to_owned(), value: format!("r{}", node % racks + 1) });
                Locality { tiers: locality.tiers.iter().cloned().chain(rack).collect() }
            }));
        }
        within("the total number of nodes", nodes.len(), 1..=NODES_MAX)?;
        Ok(nodes)
    }

    fn round_trips(&self) -> Result<BTreeMap<(Locality, Locality), Duration>, PlanError> {
        let mut stated = BTreeMap::new();
        for link in &self.links {
            let round_trip =
                milliseconds(&format!("round_trip_ms of the link {:?}", link.between), link.round_trip_ms)?;
            if stated.insert(self.ends(link)?, round_trip).is_some() {
                return Err(PlanError(format!("the link {:?} is listed twice: remove one", link.between)));
            }
        }
        let local = milliseconds("local_round_trip_ms", self.local_round_trip_ms)?;
        let mut round_trips = BTreeMap::new();
        for (a, b) in self.sites.iter().flat_map(|a| self.sites.iter().map(move |b| (a, b))) {
            let (first, second) = (&a.locality, &b.locality);
            if first == second {
                round_trips.insert((first.clone(), second.clone()), local);
            } else if first < second {
                let round_trip = stated.get(&[first.clone(), second.clone()]);
                let round_trip =
                    round_trip.or_else(|| stated.get(&[first.region(), second.region()])).ok_or_else(|| {
                        let between = [&a.name, &b.name];
                        PlanError(format!(
                            "a round trip is missing: add {{ between = {between:?}, round_trip_ms = ... }} to links"
                        ))
                    })?;
                round_trips.insert((first.clone(), second.clone()), *round_trip);
            }
        }
        Ok(round_trips)
    }

    fn parameters(&self) -> Result<Parameters, PlanError> {
        let mut parameters = Parameters::default();
        for link in &self.links {
            let Some(capacity) = link.capacity_mib_per_second else { continue };
            let field = format!("capacity_mib_per_second of the link {:?}", link.between);
            let bytes = within(&field, capacity, 0.001..=RATE_MAX)? * BYTES_PER_MIB;
            parameters.link_capacities.push(LinkCapacity { between: self.ends(link)?, bytes });
        }
        if let Some(rate) = self.snapshot_max_rate_mib_per_second {
            parameters.snapshot_rate =
                within("snapshot_max_rate_mib_per_second", rate, 1.0..=RATE_MAX)? * BYTES_PER_MIB;
        }
        if let Some(duration) = self.support_duration_ms {
            parameters.support_duration = milliseconds("support_duration_ms", duration)?;
        }
        Ok(parameters)
    }

    fn clients(&self) -> Result<Vec<(Locality, f32)>, PlanError> {
        let mut weights = Vec::new();
        for (name, &weight) in &self.workload.clients {
            let weight = within(&format!("workload.clients.{name}"), weight, 0.0..=RATE_MAX)?;
            weights.push((self.site(name, "workload.clients")?, weight));
        }
        if weights.is_empty() {
            weights.extend(self.sites.iter().map(|site| (&site.locality, 1.0)));
        }
        let total: f64 = weights.iter().map(|(_, weight)| weight).sum();
        if total == 0.0 {
            return Err(PlanError("all weights in workload.clients are 0: give one site a positive weight".to_owned()));
        }
        Ok(weights.into_iter().map(|(site, weight)| (site.clone(), (weight / total) as f32)).collect())
    }

    /// Returns the two datacenters or regions that a link connects, in ascending order.
    fn ends(&self, link: &Link) -> Result<[Locality; 2], PlanError> {
        let region = |name: &str| {
            let mut localities = self.sites.iter().map(|site| &site.locality);
            localities.find(|locality| locality.region_name() == Some(name)).map(Locality::region)
        };
        let invalid = || {
            PlanError(format!("the link {:?} must be between two different sites, or between regions", link.between))
        };
        let [a, b] = &link.between[..] else { return Err(invalid()) };
        let mut ends = match (self.site(a, "links"), self.site(b, "links"), region(a).zip(region(b))) {
            (Ok(a), Ok(b), _) if a != b => [a.clone(), b.clone()],
            (.., Some((a, b))) => [a, b],
            (Err(unknown), ..) if region(a).is_none() => return Err(unknown),
            (_, Err(unknown), _) if region(b).is_none() => return Err(unknown),
            _ => return Err(invalid()),
        };
        ends.sort_unstable();
        Ok(ends)
    }

    /// Returns the locality of the site that is called `name` in `field`.
    fn site(&self, name: &str, field: &str) -> Result<&Locality, PlanError> {
        self.sites.iter().find(|site| site.name == name).map(|site| &site.locality).ok_or_else(|| {
            let names: Vec<_> = self.sites.iter().map(|site| site.name.as_str()).collect();
            PlanError(format!("unknown site '{name}' in {field}: the sites are {}", names.join(", ")))
        })
    }
}
