//! The failures whose effect can be predicted, and their text form.

use std::fmt;
use std::str::FromStr;

use flotilla_types::{Locality, StoreId};

/// One failure. Localities are selectors: `dc=east` selects every node that has this tier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Loss {
    /// One node stops. Written as `node=3`.
    Node(StoreId),
    /// All nodes in a locality stop. Written as the selector, such as `dc=east` or `dc=east,rack=r1`.
    Locality(Locality),
    /// No message passes between two localities, in either direction. Each must consist of whole datacenters. Written
    /// as `link:dc=east/dc=west`.
    Link(Locality, Locality),
}

/// A loss or a link is malformed, or does not apply to the cluster. The message gives the reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LossError(pub(super) String);

impl FromStr for Loss {
    type Err = LossError;

    fn from_str(text: &str) -> Result<Self, LossError> {
        let selector = |text: &str| text.parse::<Locality>().ok().filter(|selector| !selector.tiers.is_empty());
        let loss = if let Some(ends) = text.strip_prefix("link:") {
            ends.split_once('/').and_then(|(a, b)| Some(Self::Link(selector(a)?, selector(b)?)))
        } else if let Some(id) = text.strip_prefix("node=") {
            id.parse().ok().map(|id| Self::Node(StoreId(id)))
        } else {
            selector(text).map(Self::Locality)
        };
        loss.ok_or_else(|| {
            LossError(format!(
                "'{text}' is not a loss: expected one node (node=3), one locality (dc=east or dc=east,rack=r1) or one \
                 link (link:dc=east/dc=west)"
            ))
        })
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(store) => write!(f, "node={}", store.0),
            Self::Locality(selector) => write!(f, "{selector}"),
            Self::Link(a, b) => write!(f, "link:{a}/{b}"),
        }
    }
}
