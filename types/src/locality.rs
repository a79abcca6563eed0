//! Node localities, such as `region=eu,dc=eu-1,rack=7`. Placement uses them to spread replicas over failure domains.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

/// One level of a locality.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tier {
    /// The kind of failure domain, such as `dc`.
    pub name: String,
    /// The name of the failure domain, such as `eu-1`.
    pub value: String,
}

/// A node's position in the hierarchy of failure domains. May be empty.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Locality {
    /// The levels of the hierarchy, largest failure domain first.
    pub tiers: Vec<Tier>,
}

/// A string could not be parsed as a [`Locality`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("'{0}' is not a locality: expected name=value pairs, largest domain first, such as region=eu,dc=eu-1,rack=7")]
pub struct LocalityError(String);

impl FromStr for Locality {
    type Err = LocalityError;

    fn from_str(text: &str) -> Result<Self, LocalityError> {
        let invalid = || LocalityError(text.to_owned());
        if text.is_empty() {
            return Ok(Self::default());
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
