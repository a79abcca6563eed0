//! Failure domains as small integers, so that comparing the locations of two stores compares no strings.

use std::collections::BTreeMap;

use flotilla_types::Locality;
use smallvec::SmallVec;

use crate::FailureDomain;

/// Identifies a locality prefix, such as one datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Domain(pub(crate) u32);

/// The failure domains of one store.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Location {
    pub(crate) locality: Locality,
    pub(crate) region: Domain,
    pub(crate) datacenter: Domain,
    pub(crate) rack: Domain,
    /// The domain of each prefix of the locality, shortest first.
    path: SmallVec<Domain, 4>,
}

impl Location {
    /// Returns the domain of the whole locality. Stores that have the same one fit any layout equally well.
    pub(crate) fn domain(&self) -> Domain {
        self.path.last().copied().unwrap_or_default()
    }

    /// Returns the number of leading tiers that the two locations have in common.
    pub(crate) fn shared_tiers(&self, other: &Self) -> usize {
        self.path.iter().zip(&other.path).take_while(|(a, b)| a == b).count()
    }

    /// Returns whether one failure of the given kind can affect two different nodes in these locations.
    pub(crate) fn fails_with(&self, other: &Self, kind: FailureDomain) -> bool {
        match kind {
            FailureDomain::Node => false,
            FailureDomain::Rack => self.rack == other.rack,
            FailureDomain::Datacenter => self.datacenter == other.datacenter,
            FailureDomain::Region => self.region == other.region,
        }
    }
}

/// Assigns each locality prefix a [`Domain`], which never changes. The empty locality has the default domain.
#[derive(Debug)]
pub(crate) struct Domains {
    ids: BTreeMap<Locality, Domain>,
    localities: Vec<Locality>,
}

impl Default for Domains {
    fn default() -> Self {
        Self { ids: BTreeMap::from([(Locality::default(), Domain::default())]), localities: vec![Locality::default()] }
    }
}

impl Domains {
    pub(crate) fn locate(&mut self, locality: &Locality) -> Location {
        let prefixes = (1..=locality.tiers.len()).map(|length| Locality { tiers: locality.tiers[..length].to_vec() });
        Location {
            locality: locality.clone(),
            path: prefixes.map(|prefix| self.intern(prefix)).collect(),
            region: self.intern(locality.region()),
            datacenter: self.intern(locality.datacenter()),
            rack: self.intern(locality.rack()),
        }
    }

    pub(crate) fn locality(&self, domain: Domain) -> &Locality {
        &self.localities[domain.0 as usize]
    }

    fn intern(&mut self, prefix: Locality) -> Domain {
        *self.ids.entry(prefix).or_insert_with_key(|prefix| {
            self.localities.push(prefix.clone());
            Domain(self.localities.len() as u32 - 1)
        })
    }
}

/// Returns the number of domains of the given kind that contain at least one of `stores`.
pub(crate) fn count_domains(stores: &[&Location], kind: FailureDomain) -> usize {
    let mut domains: Vec<Domain> = match kind {
        FailureDomain::Node => return stores.len(),
        FailureDomain::Rack => stores.iter().map(|store| store.rack).collect(),
        FailureDomain::Datacenter => stores.iter().map(|store| store.datacenter).collect(),
        FailureDomain::Region => stores.iter().map(|store| store.region).collect(),
    };
    domains.sort_unstable();
    domains.dedup();
    domains.len()
}

/// Returns the number of `voters` that exceed `tolerated` voters per domain of the given kind.
pub(crate) fn excess(voters: &[&Location], kind: FailureDomain, tolerated: usize) -> usize {
    let earlier = |at: usize| voters[..at].iter().filter(|other| other.fails_with(voters[at], kind)).count();
    (0..voters.len()).filter(|at| earlier(*at) >= tolerated).count()
}

/// Returns the largest kind of failure domain whose loss, whichever one it is, leaves a majority of `voters`.
pub(crate) fn largest_survivable(voters: &[&Location]) -> Option<FailureDomain> {
    let tolerated = voters.len().checked_sub(1)? / 2;
    let kinds = [FailureDomain::Region, FailureDomain::Datacenter, FailureDomain::Rack, FailureDomain::Node];
    kinds.into_iter().find(|kind| excess(voters, *kind, tolerated) == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survived(localities: &[&str]) -> Option<FailureDomain> {
        let mut domains = Domains::default();
        let locations: Vec<_> = localities.iter().map(|text| domains.locate(&text.parse().unwrap())).collect();
        largest_survivable(&locations.iter().collect::<Vec<_>>())
    }

    #[test]
    fn quorum_survives_a_domain_that_holds_a_minority() {
        assert_eq!(survived(&["dc=a", "dc=b"]), None);
        assert_eq!(survived(&["", "", ""]), Some(FailureDomain::Node));
        assert_eq!(survived(&["dc=a,rack=1", "dc=a,rack=2", "dc=b,rack=1"]), Some(FailureDomain::Rack));
        assert_eq!(survived(&["dc=a", "dc=a", "dc=b", "dc=b", "dc=c"]), Some(FailureDomain::Datacenter));
        assert_eq!(survived(&["dc=a", "dc=a", "dc=b", "dc=c"]), Some(FailureDomain::Node));
        assert_eq!(survived(&["region=x,dc=a", "region=x,dc=b", "region=y,dc=a"]), Some(FailureDomain::Datacenter));
        assert_eq!(survived(&["region=x", "region=y", "region=z"]), Some(FailureDomain::Region));
    }
}
