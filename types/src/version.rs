//! Cluster versions, which name the protocols and on-disk formats that nodes may use (docs/design/versions.md).

use std::fmt;

/// A set of protocols and formats. It is independent of the release number, and increases whenever a release can send
/// or write something that the previous one does not understand.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The version of all clusters and binaries that predate cluster versions.
    pub const INITIAL: Self = Self(1);
    /// Adds the records of users, roles and grants, the connections of gateways, and the readiness RPCs.
    pub const USERS_AND_GATEWAYS: Self = Self(2);
    /// Adds the range operations for batched reads and for the one-phase commit of interactive transactions.
    pub const BATCHED_TXNS: Self = Self(3);
    /// The same version also adds the relaying of forwarded requests.
    pub const RELAYS: Self = Self(3);
    /// Adds SQL: its records and jobs, and the limit on the timestamp of a one-phase commit.
    pub const SQL: Self = Self(4);
    /// Adds watches, the records of sessions, locks and queues, and the one-phase commit of one-shot transactions.
    pub const COORDINATION: Self = Self(5);
    /// Adds backup and restore, offline ranges, stored consistency verdicts, and recovery from a lost quorum.
    pub const RECOVERY: Self = Self(6);
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::INITIAL
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// The cluster versions from `min` to `max`, both included. The default is that of a binary that predates versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VersionRange {
    /// The oldest version.
    pub min: ClusterVersion,
    /// The newest version.
    pub max: ClusterVersion,
}

impl VersionRange {
    /// The versions that this binary supports.
    pub const BINARY: Self = Self { min: ClusterVersion::INITIAL, max: ClusterVersion::RECOVERY };

    /// Decodes a range from a message in which zero means that the sender predates versions.
    #[must_use]
    pub fn from_wire(min: u32, max: u32) -> Self {
        let max = ClusterVersion(max).max(ClusterVersion::INITIAL);
        Self { min: ClusterVersion(min).clamp(ClusterVersion::INITIAL, max), max }
    }

    /// Returns whether `version` is in the range.
    #[must_use]
    pub fn contains(self, version: ClusterVersion) -> bool {
        (self.min..=self.max).contains(&version)
    }

    /// Returns the newest version that is in both ranges, or `None` if they have none in common.
    #[must_use]
    pub fn negotiate(self, other: Self) -> Option<ClusterVersion> {
        Some(self.max.min(other.max)).filter(|newest| *newest >= self.min.max(other.min))
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max {
            write!(formatter, "{}", self.max)
        } else {
            write!(formatter, "{} to {}", self.min, self.max)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negotiation_picks_the_newest_common_version() {
        let range = VersionRange::from_wire;
        assert_eq!(range(1, 3).negotiate(range(2, 5)), Some(ClusterVersion(3)));
        assert_eq!(range(1, 2).negotiate(range(0, 0)), Some(ClusterVersion::INITIAL));
        assert_eq!(range(2, 2).negotiate(range(0, 0)), None);
        assert_eq!(range(1, 2).negotiate(range(3, 4)), None);
    }
}
