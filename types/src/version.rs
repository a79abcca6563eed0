//! Cluster versions, which name the protocols and on-disk formats that nodes may use (docs/design/versions.md).

use std::fmt;

/// A set of protocols and formats. It is independent of the release number, and increases by one if a release can
/// send or write something that the previous one does not understand.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The version of the first release. Development builds used the lower numbers for other formats, so reusing one
    /// would let such a build join a cluster or open a store.
    pub const INITIAL: Self = Self(15);
    /// The version of release 0.2.
    pub const V0_2: Self = Self(16);

    /// Checks that this active version permits a request that needs the version `needed`.
    ///
    /// # Errors
    /// Returns a message for the user if it does not.
    pub fn require(self, needed: Self) -> Result<(), String> {
        if self >= needed {
            return Ok(());
        }
        Err(format!(
            "the request needs cluster version {needed}, but version {self} is active: upgrade all nodes and run \
             `flotilla version finalize`"
        ))
    }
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

/// The cluster versions from `min` to `max`, both included.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VersionRange {
    /// The oldest version.
    pub min: ClusterVersion,
    /// The newest version.
    pub max: ClusterVersion,
}

impl VersionRange {
    /// The versions that this binary supports.
    pub const BINARY: Self = Self { min: ClusterVersion::INITIAL, max: ClusterVersion::V0_2 };

    /// Returns the range from `min` to `max`, which is empty if `min` is greater.
    #[must_use]
    pub const fn new(min: u32, max: u32) -> Self {
        Self { min: ClusterVersion(min), max: ClusterVersion(max) }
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
        let range = VersionRange::new;
        assert_eq!(range(1, 3).negotiate(range(2, 5)), Some(ClusterVersion(3)));
        assert_eq!(range(1, 2).negotiate(range(1, 1)), Some(ClusterVersion(1)));
        assert_eq!(range(1, 3).negotiate(range(3, 1)), None);
        assert_eq!(range(1, 2).negotiate(range(3, 4)), None);
    }
}
