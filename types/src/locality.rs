//! Node localities, such as `region=eu,dc=eu-1,rack=7`. Placement uses them to spread replicas over failure domains.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// One level of a locality.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tier {
    /// The kind of failure domain, such as `dc`.
    pub name: String,
    /// The name of the failure domain, such as `eu-1`.
    pub value: String,
}

/// The tier names that denote a datacenter.
const DATACENTER_TIERS: [&str; 4] = ["dc", "datacenter", "zone", "az"];

/// A node's position in the hierarchy of failure domains. May be empty.
///
/// The same type serves as a selector of nodes, such as `dc=east`: see [`Self::matches`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Locality {
    /// The levels of the hierarchy, largest failure domain first.
    pub tiers: Vec<Tier>,
}

/// A string could not be parsed as a [`Locality`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum LocalityError {
    /// The text is not a list of tiers with distinct names.
    #[error(
        "'{0}' is not a locality: expected name=value pairs, largest domain first, such as region=eu,dc=eu-1,rack=7"
    )]
    Malformed(String),
    /// The text has this many bytes, which is too many.
    #[error("a locality of {0} bytes is too long: use at most {TEXT_BYTES_MAX}")]
    TooLong(usize),
}

/// Localities arrive in requests, and parsing and matching take time quadratic in the number of tiers.
const TEXT_BYTES_MAX: usize = 1024;

impl FromStr for Locality {
    type Err = LocalityError;

    fn from_str(text: &str) -> Result<Self, LocalityError> {
        let invalid = || LocalityError::Malformed(text.to_owned());
        if text.is_empty() {
            return Ok(Self::default());
        }
        if text.len() > TEXT_BYTES_MAX {
            return Err(LocalityError::TooLong(text.len()));
        }
        let mut tiers: Vec<Tier> = Vec::new();
        for part in text.split(',') {
            let (name, value) = part.split_once('=').ok_or_else(invalid)?;
            let fresh = tiers.iter().all(|tier| tier.name != name);
            if name.is_empty() || value.is_empty() || !fresh {
                return Err(invalid());
            }
            tiers.push(Tier { name: name.to_owned(), value: value.to_owned() });
        }
        Ok(Self { tiers })
    }
}

impl TryFrom<String> for Locality {
    type Error = LocalityError;

    fn try_from(text: String) -> Result<Self, LocalityError> {
        text.parse()
    }
}

impl From<Locality> for String {
    fn from(locality: Locality) -> Self {
        locality.to_string()
    }
}

impl fmt::Display for Locality {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, tier) in self.tiers.iter().enumerate() {
            let comma = if i == 0 { "" } else { "," };
            write!(f, "{comma}{}={}", tier.name, tier.value)?;
        }
        Ok(())
    }
}

impl Locality {
    /// Returns the number of tiers after the common prefix of the two localities. Identical localities score 0.
    /// Localities that differ in the first of three tiers score 3.
    #[must_use]
    pub fn diversity(&self, other: &Self) -> usize {
        let depth = self.tiers.len().max(other.tiers.len());
        let shared = self.tiers.iter().zip(&other.tiers).take_while(|(a, b)| a == b).count();
        depth - shared
    }

    /// Returns whether this locality has every tier of `selector`. The empty selector matches all localities.
    #[must_use]
    pub fn matches(&self, selector: &Self) -> bool {
        selector.tiers.iter().all(|tier| self.tiers.contains(tier))
    }

    /// Returns the tiers down to the datacenter, which is the tier named `dc`, `datacenter`, `zone` or `az`. Without
    /// such a tier, the first tier counts as the datacenter.
    #[must_use]
    pub fn datacenter(&self) -> Self {
        Self { tiers: self.datacenter_tiers().to_vec() }
    }

    /// Returns whether both localities have the same [`Self::datacenter`], without allocating.
    #[must_use]
    pub fn shares_datacenter(&self, other: &Self) -> bool {
        self.datacenter_tiers() == other.datacenter_tiers()
    }

    fn datacenter_tiers(&self) -> &[Tier] {
        let position = self.tiers.iter().position(|tier| DATACENTER_TIERS.contains(&tier.name.as_str()));
        self.tiers.get(..=position.unwrap_or(0)).unwrap_or_default()
    }

    /// Returns the tiers down to the one named `region`. Without such a tier, all nodes are in one unnamed region.
    #[must_use]
    pub fn region(&self) -> Self {
        self.tiers.iter().position(|tier| tier.name == "region").map_or_else(Self::default, |at| self.through(at))
    }

    /// Returns the value of the tier named `region`, which is how SQL names a region.
    #[must_use]
    pub fn region_name(&self) -> Option<&str> {
        self.tiers.iter().find(|tier| tier.name == "region").map(|tier| tier.value.as_str())
    }

    /// Returns the selector of the nodes whose [`Self::region_name`] is `name`.
    #[must_use]
    pub fn of_region(name: &str) -> Self {
        Self { tiers: vec![Tier { name: "region".to_owned(), value: name.to_owned() }] }
    }

    /// Returns the tiers down to the one named `rack`. Without such a tier, each datacenter counts as one rack.
    #[must_use]
    pub fn rack(&self) -> Self {
        self.tiers.iter().position(|tier| tier.name == "rack").map_or_else(|| self.datacenter(), |at| self.through(at))
    }

    fn through(&self, last: usize) -> Self {
        Self { tiers: self.tiers.iter().take(last + 1).cloned().collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locality_round_trips_through_text() {
        let text = "region=eu,dc=eu-1,rack=7";
        assert_eq!(text.parse::<Locality>().unwrap().to_string(), text);
        for wrong in ["eu", "region=", "=eu", "dc=a,dc=b"] {
            assert!(wrong.parse::<Locality>().is_err(), "{wrong}");
        }
        let many_tiers: Vec<_> = (0..1000).map(|tier| format!("{tier}=v")).collect();
        assert!(matches!(many_tiers.join(",").parse::<Locality>(), Err(LocalityError::TooLong(_))));
    }

    #[test]
    fn diversity_grows_with_the_differing_domain() {
        let at = |text: &str| text.parse::<Locality>().unwrap();
        let here = at("region=eu,dc=1,rack=1");
        assert_eq!(here.diversity(&here), 0);
        assert_eq!(here.diversity(&at("region=eu,dc=1,rack=2")), 1);
        assert_eq!(here.diversity(&at("region=eu,dc=2,rack=1")), 2);
        assert_eq!(here.diversity(&at("region=us,dc=1,rack=1")), 3);
    }
}
