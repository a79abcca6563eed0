//! The GC TTLs that span policies set in place of the cluster setting `gc.ttl`.

use std::fmt;
use std::time::Duration;

use crate::{Key, KeySpan, keys};

/// How long a version stays readable after it was overwritten or deleted. A whole number of seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GcTtl(Duration);

impl GcTtl {
    /// The shortest TTL. It is four times the period in which a client may retry a request, because a retry is
    /// recognised by the version that its first attempt wrote (docs/design/durability.md, "Requests take effect once").
    pub const MIN: Duration = Duration::from_secs(4 * 60);
    /// The longest TTL.
    pub const MAX: Duration = Duration::from_secs(3650 * 86_400);

    /// Validates a TTL, and rounds it down to seconds.
    ///
    /// # Errors
    /// Returns a message for the user if `ttl` is out of range.
    pub fn new(ttl: Duration) -> Result<Self, String> {
        let (rounded, min, max) = (Self(Duration::from_secs(ttl.as_secs())), Self(Self::MIN), Self(Self::MAX));
        if (Self::MIN..=Self::MAX).contains(&ttl) {
            return Ok(rounded);
        }
        Err(format!("a GC TTL of {rounded} is out of range: choose {min} to {max}"))
    }

    /// Returns the TTL.
    #[must_use]
    pub const fn get(self) -> Duration {
        self.0
    }
}

impl fmt::Display for GcTtl {
    /// Uses the largest unit that divides the TTL, as in `90m`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0.as_secs();
        let mut units = [(86_400, "d"), (3600, "h"), (60, "m")].into_iter();
        let (size, unit) = units.find(|(size, _)| seconds > 0 && seconds.is_multiple_of(*size)).unwrap_or((1, "s"));
        write!(f, "{}{unit}", seconds / size)
    }
}

/// The TTLs of all spans.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GcTtls(Vec<(Key, Option<GcTtl>)>);

impl GcTtls {
    /// Takes the keys at which the TTL may change, in ascending order, each with the TTL from there on. Of several
    /// equal keys, the last counts. The cluster's TTL applies before the first key, and where the TTL is `None`.
    pub fn new(boundaries: impl IntoIterator<Item = (Key, Option<GcTtl>)>) -> Self {
        let mut changes: Vec<(Key, Option<GcTtl>)> = Vec::new();
        for (key, ttl) in boundaries {
            changes.pop_if(|(last, _)| *last == key);
            if changes.last().and_then(|(_, last)| *last) != ttl {
                changes.push((key, ttl));
            }
        }
        Self(changes)
    }

    /// Returns the TTL of a range with `span`: the longest one of its keys, because it has a single GC threshold.
    ///
    /// A historical read of a table also reads the catalog, which therefore keeps its versions as long as any table.
    /// The log of an etcd keyspace is rewritten many times a second and only read at the present, so it keeps few.
    #[must_use]
    pub fn of(&self, span: &KeySpan, cluster_ttl: Duration) -> Duration {
        if keys::is_in_etcd_log(span) {
            return cluster_ttl.min(GcTtl::MIN);
        }
        let catalog = keys::SQL_CATALOG;
        let starts_below_tables = span.start < catalog || span.start.as_bytes().starts_with(catalog.as_bytes());
        if starts_below_tables && catalog < span.end && !self.0.is_empty() {
            let sql = KeySpan { start: keys::SQL, end: keys::COORDINATION };
            return self.longest(&span.hull(&sql), cluster_ttl);
        }
        self.longest(span, cluster_ttl)
    }

    /// Returns the shortest TTL of any key.
    #[must_use]
    pub fn shortest(&self, cluster_ttl: Duration) -> Duration {
        self.0.iter().filter_map(|(_, ttl)| ttl.map(GcTtl::get)).fold(cluster_ttl, Duration::min)
    }

    fn longest(&self, span: &KeySpan, cluster_ttl: Duration) -> Duration {
        let (before, after) = self.0.split_at(self.0.partition_point(|(key, _)| *key <= span.start));
        let or_cluster = |ttl: Option<GcTtl>| ttl.map_or(cluster_ttl, GcTtl::get);
        let inside = after.iter().take_while(|(key, _)| *key < span.end).map(|(_, ttl)| or_cluster(*ttl));
        inside.fold(or_cluster(before.last().and_then(|(_, ttl)| *ttl)), Duration::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_the_longest_ttl_of_its_keys_and_the_catalog_that_of_all_tables() {
        let minutes = |minutes: u64| Duration::from_secs(60 * minutes);
        let (table, ttl) = (|id: u8| Key::new(vec![0x08, 0x29, id]), |count| GcTtl::new(minutes(count)).ok());
        let ttls = GcTtls::new([(table(1), ttl(5)), (table(2), None), (table(2), ttl(600)), (table(3), None)]);
        let of = |start, end| ttls.of(&KeySpan { start, end }, minutes(60));
        assert_eq!(of(table(1), table(2)), minutes(5));
        assert_eq!(of(table(0), table(2)), minutes(60));
        assert_eq!(of(table(1), table(3)), minutes(600));
        assert_eq!(of(table(3), Key::MAX), minutes(60));
        assert_eq!(of(keys::SQL, table(0)), minutes(600));
        assert_eq!(GcTtl::new(minutes(3)).unwrap_err(), "a GC TTL of 3m is out of range: choose 4m to 3650d");
    }
}
