//! The policy of data that is homed in a region, which SQL derives from the locality of a table.

use std::collections::BTreeSet;

use flotilla_types::Locality;

use super::{FailureDomain, LeaderPolicy, Minimum, Policy};

/// Where data is homed, and which failure it must survive. Regions are values of the locality tier `region`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Home {
    /// The region of the leaders.
    pub region: String,
    /// The regions that get a replica, for historical reads. May include `region`. No replica is anywhere else.
    pub regions: Vec<String>,
    /// The failure to survive. Surviving a region takes five voters, two of them in `region`, or else one voter in each
    /// of three regions: see [`Policy::sized_for`]. Otherwise there are three voters, all in `region`.
    pub survive: Option<FailureDomain>,
    /// Whether every region has a read lease.
    pub is_global: bool,
    /// Whether all replicas stay at home, whatever `regions` says.
    pub is_confined: bool,
}

impl Home {
    /// Returns the policy. It may be impossible: see [`Self::check`].
    #[must_use]
    pub fn policy(&self) -> Policy {
        let home = Locality::of_region(&self.region);
        let regions: Vec<_> = self.used_regions().into_iter().map(Locality::of_region).collect();
        let (replicas, at_home) = if self.survive == Some(FailureDomain::Region) { (5, 2) } else { (3, 3) };
        Policy {
            replicas,
            voters_in: vec![Minimum { locality: home.clone(), count: at_home }],
            survive: self.survive,
            leaders: LeaderPolicy::Pinned(vec![home]),
            read_leases: if self.is_global { regions.clone() } else { Vec::new() },
            replicas_in: regions.clone(),
            allow: regions,
            ..Policy::default()
        }
    }

    /// Returns the regions that have replicas.
    pub(crate) fn used_regions(&self) -> BTreeSet<&str> {
        let others = self.regions.iter().filter(|_| !self.is_confined);
        others.chain([&self.region]).map(String::as_str).collect()
    }
}
