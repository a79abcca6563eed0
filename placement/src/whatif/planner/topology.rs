//! The topology file: its TOML schema, and its validation into a [`Topology`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use flotilla_types::{Locality, RangeLoad, Tier};
use serde::Deserialize;

use crate::{FailureDomain, LeaderPolicy, Minimum, Policy};

/// The planner runs the driver on every range and node, so their numbers bound its running time.
const RANGES_MAX: usize = 10_000;
const NODES_MAX: usize = 1_000;
/// Far above anything real. The limits keep the arithmetic finite.
const MILLISECONDS_MAX: f64 = 60_000.0;
const RATE_MAX: f64 = 1e9;
pub(super) const BYTES_PER_MIB: f64 = 1024.0 * 1024.0;

/// A topology is invalid, or cannot be planned. The message says what to change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PlanError(pub(super) String);

/// A validated description of a cluster that does not exist yet. Parse it from TOML with [`str::parse`]; the format is
/// documented in docs/guides/planning.md.
#[derive(Debug, Clone)]
pub struct Topology {
    /// The locality of each node, in the order of the node ids.
    pub(super) nodes: Vec<Locality>,
    /// Has one of the two directions for every pair of datacenters, and every datacenter paired with itself.
    pub(super) round_trips: BTreeMap<(Locality, Locality), Duration>,
    /// Bytes per second from one datacenter to another.
    pub(super) capacities: BTreeMap<(Locality, Locality), f64>,
    pub(super) log_sync: Duration,
    pub(super) ranges: usize,
    /// The load of each range.
    pub(super) load: RangeLoad,
    /// The datacenters that have clients, with their shares of the requests. The shares add up to 1.
    pub(super) clients: Vec<(Locality, f32)>,
    /// The candidate layouts, with their names.
    pub(super) layouts: Vec<(String, Policy)>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    log_sync_ms: f64,
    local_round_trip_ms: f64,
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
    /// Relative weights by site name. Empty means equal weights.
    #[serde(default)]
    clients: BTreeMap<String, f64>,
}

/// A [`Policy`] with a name. Unlike a stored policy, it rejects unknown fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Layout {
    name: String,
    replicas: u8,
    #[serde(default)]
    non_voters: u8,
    #[serde(default)]
    allow: Vec<Locality>,
    #[serde(default)]
    deny: Vec<Locality>,
    #[serde(default)]
    voters_in: BTreeMap<Locality, u8>,
    #[serde(default)]
    non_voters_in: BTreeMap<Locality, u8>,
    survive: Option<FailureDomain>,
    #[serde(default)]
    leaders: LeaderPolicy,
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
        Ok(Self {
            nodes: file.nodes()?,
            round_trips: file.round_trips()?,
            capacities: file.capacities()?,
            log_sync: milliseconds("log_sync_ms", file.log_sync_ms)?,
            ranges,
            load: RangeLoad { requests: per_range(requests), written_bytes: per_range(written * BYTES_PER_MIB) },
            clients: file.clients()?,
            layouts: layouts(file.layouts)?,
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
        let local = milliseconds("local_round_trip_ms", self.local_round_trip_ms)?;
        let mut round_trips: BTreeMap<_, _> =
            self.sites.iter().map(|site| ((site.locality.clone(), site.locality.clone()), local)).collect();
        for link in &self.links {
            let round_trip =
                milliseconds(&format!("round_trip_ms of the link {:?}", link.between), link.round_trip_ms)?;
            if round_trips.insert(self.ends(link)?, round_trip).is_some() {
                return Err(PlanError(format!("the link {:?} is listed twice: remove one", link.between)));
            }
        }
        for (a, b) in self.sites.iter().flat_map(|a| self.sites.iter().map(move |b| (a, b))) {
            if a.locality < b.locality && !round_trips.contains_key(&(a.locality.clone(), b.locality.clone())) {
                let between = [&a.name, &b.name];
                return Err(PlanError(format!(
                    "a round trip is missing: add {{ between = {between:?}, round_trip_ms = ... }} to links"
                )));
            }
        }
        Ok(round_trips)
    }

    fn capacities(&self) -> Result<BTreeMap<(Locality, Locality), f64>, PlanError> {
        let mut capacities = BTreeMap::new();
        for link in &self.links {
            let Some(capacity) = link.capacity_mib_per_second else { continue };
            let field = format!("capacity_mib_per_second of the link {:?}", link.between);
            let bytes = within(&field, capacity, 0.001..=RATE_MAX)? * BYTES_PER_MIB;
            let (a, b) = self.ends(link)?;
            capacities.extend([((a.clone(), b.clone()), bytes), ((b, a), bytes)]);
        }
        Ok(capacities)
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

    /// Returns the datacenters that a link connects, in ascending order.
    fn ends(&self, link: &Link) -> Result<(Locality, Locality), PlanError> {
        match &link.between[..] {
            [a, b] if a != b => {
                let (a, b) = (self.site(a, "links")?, self.site(b, "links")?);
                Ok((a.min(b).clone(), a.max(b).clone()))
            }
            other => Err(PlanError(format!("the link {other:?} must be between two different sites"))),
        }
    }

    /// Returns the locality of the site that is called `name` in `field`.
    fn site(&self, name: &str, field: &str) -> Result<&Locality, PlanError> {
        self.sites.iter().find(|site| site.name == name).map(|site| &site.locality).ok_or_else(|| {
            let names: Vec<_> = self.sites.iter().map(|site| site.name.as_str()).collect();
            PlanError(format!("unknown site '{name}' in {field}: the sites are {}", names.join(", ")))
        })
    }
}

fn layouts(layouts: Vec<Layout>) -> Result<Vec<(String, Policy)>, PlanError> {
    distinct("layout", "name", layouts.iter().map(|layout| &layout.name))?;
    let minimums = |counts: BTreeMap<_, _>| counts.into_iter().map(|(locality, count)| Minimum { locality, count });
    let named_policy = |layout: Layout| {
        let Layout { name, replicas, non_voters, allow, deny, voters_in, non_voters_in, survive, leaders } = layout;
        if leaders == LeaderPolicy::FollowLoad {
            return Err(PlanError(format!(
                "layout '{name}': follow_load cannot be planned, because a topology does not say which clients use \
                 which ranges: pin the leaders to the site with the most clients instead"
            )));
        }
        let (voters_in, non_voters_in) = (minimums(voters_in).collect(), minimums(non_voters_in).collect());
        Ok((
            name,
            Policy { replicas, non_voters, allow, deny, voters_in, non_voters_in, survive, leaders, gc_ttl: None },
        ))
    };
    layouts.into_iter().map(named_policy).collect()
}

/// Checks that there is at least one item, and that no two have the same value of `field`.
fn distinct<T: Ord + Display>(item: &str, field: &str, values: impl Iterator<Item = T>) -> Result<(), PlanError> {
    let mut seen = BTreeSet::new();
    for value in values {
        if let Some(value) = seen.replace(value) {
            return Err(PlanError(format!("two {item}s have the {field} '{value}': change one of them")));
        }
    }
    if seen.is_empty() { Err(PlanError(format!("{item}s is empty: add at least one {item}"))) } else { Ok(()) }
}

fn within<T: PartialOrd + Display>(field: &str, value: T, valid: RangeInclusive<T>) -> Result<T, PlanError> {
    if valid.contains(&value) {
        return Ok(value);
    }
    Err(PlanError(format!("{field} is {value}, but must be between {} and {}", valid.start(), valid.end())))
}

fn milliseconds(field: &str, value: f64) -> Result<Duration, PlanError> {
    Ok(Duration::from_secs_f64(within(field, value, 0.0..=MILLISECONDS_MAX)? / 1000.0))
}
