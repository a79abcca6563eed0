//! The layouts of a topology file. Each is a placement policy, or the locality of a SQL table, which stands for the
//! policies that SQL derives from it.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_types::{Locality, StoreId};
use serde::Deserialize;

use super::validate::PlanError;
use crate::{FailureDomain, Home, LeaderPolicy, Member, Membership, Minimum, Policy};

/// A layout that the sites can satisfy.
#[derive(Debug, Clone)]
pub(super) struct Candidate {
    pub(super) name: String,
    /// One part for each region of a table that is homed by row, and otherwise one part.
    pub(super) parts: Vec<Part>,
    /// The reasons why a policy may be a mistake.
    pub(super) warnings: Vec<String>,
}

/// An equal share of the ranges, and their policy.
#[derive(Debug, Clone)]
pub(super) struct Part {
    pub(super) policy: Policy,
    /// The home region, if the layout is a table.
    pub(super) home: Option<String>,
}

/// A layout as the file has it. Unlike a stored policy, it rejects unknown fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Layout {
    pub(super) name: String,
    survive: Option<FailureDomain>,

    table: Option<Table>,
    home_region: Option<String>,
    regions: Option<Vec<String>>,
    confined: Option<bool>,

    replicas: Option<u8>,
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
    #[serde(default)]
    replicas_in: Vec<Locality>,
    #[serde(default)]
    read_leases: Vec<Locality>,
    #[serde(default)]
    leaders: LeaderPolicy,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Table {
    Homed,
    Global,
    ByRow,
}

impl Layout {
    /// Checks the layout against a cluster with nodes in the given localities.
    pub(super) fn validate(self, nodes: &[Locality]) -> Result<Candidate, PlanError> {
        let member = |(locality, id)| Member { store: StoreId(id), locality, membership: Membership::Active };
        let members: Vec<_> = nodes.iter().cloned().zip(1..).map(member).collect();
        let failed = |reason: String| PlanError(format!("layout '{}': {reason}", self.name));
        let parts = self.parts(&members).map_err(failed)?;
        let mut warnings = BTreeSet::new();
        for part in &parts {
            warnings.extend(part.policy.check(&members).map_err(|error| failed(error.0))?);
        }
        Ok(Candidate { name: self.name, parts, warnings: warnings.into_iter().collect() })
    }

    fn parts(&self, members: &[Member]) -> Result<Vec<Part>, String> {
        let policy = self.policy();
        let has_policy_fields = policy != Policy { survive: self.survive, ..Policy::default() };
        let has_table_fields = self.home_region.is_some() || self.regions.is_some() || self.confined.is_some();
        match (self.table, self.replicas) {
            (Some(table), None) if !has_policy_fields => self.table_parts(table, members),
            (Some(_), _) => Err("table decides the policy: remove all fields of a policy except survive".to_owned()),
            (None, None) => Err("set either replicas or table".to_owned()),
            (None, _) if has_table_fields => Err("home_region, regions and confined need table".to_owned()),
            (None, _) if self.leaders == LeaderPolicy::FollowLoad => {
                Err("follow_load cannot be planned, because a topology does not say which clients use which ranges: \
                     pin the leaders to the site with the most clients instead"
                    .to_owned())
            }
            (None, _) => Ok(vec![Part { policy, home: None }]),
        }
    }

    fn policy(&self) -> Policy {
        let minimums = |counts: &BTreeMap<Locality, u8>| {
            counts.iter().map(|(locality, &count)| Minimum { locality: locality.clone(), count }).collect()
        };
        let default = Policy::default();
        Policy {
            replicas: self.replicas.unwrap_or(default.replicas),
            non_voters: self.non_voters,
            allow: self.allow.clone(),
            deny: self.deny.clone(),
            voters_in: minimums(&self.voters_in),
            non_voters_in: minimums(&self.non_voters_in),
            replicas_in: self.replicas_in.clone(),
            read_leases: self.read_leases.clone(),
            survive: self.survive,
            leaders: self.leaders.clone(),
            ..default
        }
    }

    fn table_parts(&self, table: Table, members: &[Member]) -> Result<Vec<Part>, String> {
        let of_sites =
            || members.iter().filter_map(|member| member.locality.region_name()).map(str::to_owned).collect();
        let mut regions: Vec<String> = self.regions.clone().unwrap_or_else(of_sites);
        let mut seen = BTreeSet::new();
        regions.retain(|region| seen.insert(region.clone()));
        let first = regions.first().ok_or("a table needs regions: give the sites a locality with a region tier")?;
        let homes = match (table, &self.home_region) {
            (Table::ByRow, Some(_)) => return Err("a table that is homed by row has no home_region".to_owned()),
            (Table::ByRow, None) => regions.clone(),
            (_, Some(home)) if !regions.contains(home) => {
                return Err(format!("home_region is '{home}', but the regions are {}", regions.join(", ")));
            }
            (_, home) => vec![home.as_ref().unwrap_or(first).clone()],
        };
        let part = |region: String| -> Result<Part, String> {
            let home = Home {
                region,
                regions: regions.clone(),
                survive: self.survive.or(Some(FailureDomain::Datacenter)),
                is_global: table == Table::Global,
                is_confined: self.confined == Some(true) && table != Table::Global,
            };
            Ok(Part { policy: home.check(members).map_err(|error| error.0)?, home: Some(home.region) })
        };
        homes.into_iter().map(part).collect()
    }
}
