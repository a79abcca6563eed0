//! Placement policies: how many replicas a range has, where they may be, and where its leader belongs.
//!
//! Policies correspond to CockroachDB's zone configurations. A cluster has a default policy, and any number of policies
//! for key spans ([`PolicySet`]). Localities in a policy are selectors: `dc=east` selects every node that has this
//! tier.

mod derived;
mod home;
mod set;

use std::fmt;

use flotilla_types::{GcTtl, Locality};
use serde::{Deserialize, Serialize};

pub use self::derived::DerivedPolicies;
pub use self::home::Home;
pub use self::set::{PolicySet, SpanPolicy};

/// Where the replicas and the leader of a range belong, and how long it keeps old versions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    /// The number of voting replicas.
    pub replicas: u8,
    /// The number of additional non-voting replicas. They serve follower reads and do not slow down commits.
    pub non_voters: u8,
    /// If not empty, every replica must be in one of these localities.
    pub allow: Vec<Locality>,
    /// No replica may be in any of these localities.
    pub deny: Vec<Locality>,
    /// The minimum numbers of voters in certain localities.
    pub voters_in: Vec<Minimum>,
    /// The minimum numbers of non-voting replicas in certain localities.
    pub non_voters_in: Vec<Minimum>,
    /// The localities that have a replica of either kind. Each one without a voter gets a non-voting replica, even if
    /// there are then more than `non_voters`.
    pub replicas_in: Vec<Locality>,
    /// The localities in which one replica holds a read lease, and so serves consistent reads. Every write waits for a
    /// round trip to these replicas. Implies `replicas_in` for each of them.
    pub read_leases: Vec<Locality>,
    /// The failure that a quorum must survive. Voters are spread as widely as possible in any case. A goal also makes
    /// it a violation of the policy if they cannot be spread widely enough.
    pub survive: Option<FailureDomain>,
    /// Where the leader belongs.
    pub leaders: LeaderPolicy,
    /// Replaces the cluster setting `gc.ttl`. The default policy has none. In JSON it is a string such as `"10m"`.
    #[serde(with = "gc_ttl_text")]
    pub gc_ttl: Option<GcTtl>,
}

mod gc_ttl_text {
    use flotilla_types::GcTtl;
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(ttl: &Option<GcTtl>, serializer: S) -> Result<S::Ok, S::Error> {
        ttl.map(|ttl| ttl.to_string()).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<GcTtl>, D::Error> {
        let parse = |text: String| match humantime::parse_duration(&text) {
            Ok(ttl) => GcTtl::new(ttl),
            Err(_) => Err(format!("'{text}' is not a GC TTL: expected a duration such as 10m or 4h")),
        };
        Option::<String>::deserialize(deserializer)?.map(parse).transpose().map_err(D::Error::custom)
    }
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            replicas: 3,
            non_voters: 0,
            allow: Vec::new(),
            deny: Vec::new(),
            voters_in: Vec::new(),
            non_voters_in: Vec::new(),
            replicas_in: Vec::new(),
            read_leases: Vec::new(),
            survive: None,
            leaders: LeaderPolicy::Spread,
            gc_ttl: None,
        }
    }
}

impl Policy {
    /// Returns whether a node in `locality` may hold a replica.
    #[must_use]
    pub fn admits(&self, locality: &Locality) -> bool {
        let allowed = self.allow.is_empty() || self.allow.iter().any(|selector| locality.matches(selector));
        allowed && !self.deny.iter().any(|selector| locality.matches(selector))
    }
}

/// A minimum number of replicas in a locality.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Minimum {
    /// Selects the nodes that count.
    pub locality: Locality,
    /// The number of replicas.
    pub count: u8,
}

/// A kind of failure domain, from the smallest to the largest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureDomain {
    /// One node.
    Node,
    /// All nodes with the same [`Locality::rack`].
    Rack,
    /// All nodes with the same [`Locality::datacenter`].
    Datacenter,
    /// All nodes with the same [`Locality::region`].
    Region,
}

impl fmt::Display for FailureDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Node => "node",
            Self::Rack => "rack",
            Self::Datacenter => "datacenter",
            Self::Region => "region",
        })
    }
}

/// Where the leader of a range belongs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeaderPolicy {
    /// Leaders are spread evenly over datacenters and nodes.
    #[default]
    Spread,
    /// The leader is in the first of these localities that has a healthy voter. One voter is placed in each of them,
    /// as far as the rest of the policy permits.
    Pinned(Vec<Locality>),
    /// The leader moves to the voter closest to the gateways that send most of the range's requests. That is the
    /// gateway's own, unless it is short of CPU.
    #[serde(alias = "follow-load")]
    FollowLoad,
}

/// A policy is malformed, or the cluster cannot satisfy it. The message gives the reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PolicyError(pub String);
