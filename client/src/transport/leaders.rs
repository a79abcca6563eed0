//! Cache of range leaders, as reported by nodes.
//!
//! Entries are only hints. A stale one costs an extra hop between nodes, and the response then carries a correction.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use parking_lot::RwLock;

/// Maximum number of cached ranges, at about 200 bytes each. A full cache is cleared; ranges in use soon return.
const RANGES_MAX: usize = 16_384;

/// Leaders, keyed by the start key of their range. Invariant: cached ranges do not overlap.
pub(crate) struct LeaderCache<N> {
    ranges: RwLock<BTreeMap<Bytes, Range<N>>>,
}

struct Range<N> {
    /// Exclusive end key, or `None` if the range is unbounded.
    end: Option<Bytes>,
    leader: N,
}

impl<N> Range<N> {
    /// Returns whether `key` is below the range's end.
    fn ends_after(&self, key: &Bytes) -> bool {
        self.end.as_ref().is_none_or(|end| key < end)
    }
}

impl<N> Default for LeaderCache<N> {
    fn default() -> Self {
        Self { ranges: RwLock::default() }
    }
}

impl<N: Clone> LeaderCache<N> {
    /// Returns the cached leader of the range that contains `key`.
    pub(crate) fn get(&self, key: &Bytes) -> Option<N> {
        let ranges = self.ranges.read();
        let (_, range) = ranges.range::<Bytes, _>(..=key).next_back()?;
        range.ends_after(key).then(|| range.leader.clone())
    }

    /// Caches a range. Truncates an overlapping entry that starts before it, and removes all other overlapping entries.
    pub(crate) fn insert(&self, start: Bytes, end: Option<Bytes>, leader: N) {
        if end.as_ref().is_some_and(|end| *end <= start) {
            return;
        }
        let mut ranges = self.ranges.write();
        let upper = end.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let inside: Vec<Bytes> =
            ranges.range::<Bytes, _>((Bound::Included(&start), upper)).map(|(start, _)| start.clone()).collect();
        inside.iter().for_each(|start| drop(ranges.remove(start)));
        if let Some((_, before)) = ranges.range_mut::<Bytes, _>(..&start).next_back()
            && before.end.as_ref().is_none_or(|end| *end > start)
        {
            before.end = Some(start.clone());
        }
        if ranges.len() >= RANGES_MAX {
            ranges.clear();
        }
        ranges.insert(start, Range { end, leader });
    }

    /// Removes the entry that contains `key` if its leader satisfies `matches`.
    pub(crate) fn evict(&self, key: &Bytes, matches: impl Fn(&N) -> bool) {
        let mut ranges = self.ranges.write();
        let known = ranges.range::<Bytes, _>(..=key).next_back().filter(|(_, range)| range.ends_after(key));
        let start = known.filter(|(_, range)| matches(&range.leader)).map(|(start, _)| start.clone());
        start.map(|start| ranges.remove(&start));
    }

    /// Removes all entries whose leader satisfies `matches`.
    pub(crate) fn evict_all(&self, matches: impl Fn(&N) -> bool) {
        let mut ranges = self.ranges.write();
        ranges.retain(|_, range| !matches(&range.leader));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(text: &str) -> Bytes {
        Bytes::copy_from_slice(text.as_bytes())
    }

    fn cache(ranges: &[(&str, &str, char)]) -> LeaderCache<char> {
        let leaders = LeaderCache::default();
        for (start, end, leader) in ranges {
            leaders.insert(bytes(start), Some(bytes(end)).filter(|end| !end.is_empty()), *leader);
        }
        leaders
    }

    fn get(leaders: &LeaderCache<char>, keys: &str) -> String {
        keys.chars().map(|key| leaders.get(&bytes(&key.to_string())).unwrap_or('-')).collect()
    }

    #[test]
    fn newest_hint_replaces_overlapping_ones() {
        assert_eq!(get(&cache(&[]), "a"), "-");
        assert_eq!(get(&cache(&[("b", "d", '1'), ("d", "", '2')]), "abcdz"), "-1122");
        assert_eq!(
            get(&cache(&[("", "", '1'), ("c", "e", '2')]), "abcdef"),
            "1122--",
            "after a split, the keys above the new range are unknown"
        );
        assert_eq!(get(&cache(&[("a", "c", '1'), ("c", "e", '2'), ("b", "d", '3')]), "abcde"), "133--");
        assert_eq!(get(&cache(&[("a", "c", '1'), ("c", "e", '2'), ("", "", '3')]), "abcde"), "33333", "merged");
        assert_eq!(get(&cache(&[("c", "a", '1')]), "abc"), "---", "an inverted range is ignored");
    }

    #[test]
    fn evict_removes_only_the_matching_entry() {
        let leaders = cache(&[("a", "c", '1'), ("c", "e", '1'), ("e", "g", '2')]);
        leaders.evict(&bytes("d"), |leader| *leader == '2');
        leaders.evict(&bytes("z"), |leader| *leader == '2');
        assert_eq!(get(&leaders, "adf"), "112");
        leaders.evict(&bytes("d"), |leader| *leader == '1');
        assert_eq!(get(&leaders, "adf"), "1-2");
    }

    #[test]
    fn cache_size_is_bounded() {
        let leaders = LeaderCache::default();
        for n in 0..=RANGES_MAX as u32 {
            leaders.insert(Bytes::copy_from_slice(&n.to_be_bytes()), None, n);
        }
        assert_eq!(leaders.ranges.read().len(), 1);
    }
}
