//! Maps the keys of a backup to those of the cluster.

use flotilla_types::{Key, KeySpan};
use serde::{Deserialize, Serialize};

use crate::PrefixRewrite;

/// Consecutive keys of the backup, and where they go.
#[derive(Clone, Serialize, Deserialize)]
struct Mapping {
    source: KeySpan,
    /// `None` if the keys stay as they are.
    rewrite: Option<PrefixRewrite>,
}

impl Mapping {
    /// Returns the destination of `key`, which must lie in the source.
    fn apply(&self, key: &Key) -> Key {
        match &self.rewrite {
            Some(PrefixRewrite { from, to }) => {
                Key::new([to.as_bytes(), &key.as_bytes()[from.as_bytes().len()..]].concat())
            }
            None => key.clone(),
        }
    }
}

/// The keys that a restore reads, and their destinations. The mapping preserves their order.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct KeyMap {
    /// Ordered by source, and without overlaps.
    mappings: Vec<Mapping>,
    /// Keys of the backup that are left out although they have a mapping.
    excluded: Vec<KeySpan>,
}

impl KeyMap {
    /// Creates the map that applies `rewrites` and keeps the keys of `unchanged`. Together, they must be in key order.
    pub(crate) fn new(rewrites: Vec<PrefixRewrite>, unchanged: Vec<KeySpan>) -> Self {
        let rewritten = |it: PrefixRewrite| Mapping { source: KeySpan::prefix(it.from.clone()), rewrite: Some(it) };
        let mut mappings: Vec<_> = rewrites.into_iter().map(rewritten).collect();
        mappings.extend(unchanged.into_iter().map(|source| Mapping { source, rewrite: None }));
        for pair in mappings.windows(2) {
            assert!(pair[0].source.end <= pair[1].source.start, "{} precedes {}", pair[0].source, pair[1].source);
        }
        Self { mappings, excluded: Vec::new() }
    }

    /// Leaves out the keys of `spans`. Returns those spans that would otherwise have been read.
    pub(crate) fn exclude(&mut self, spans: &[KeySpan]) -> &[KeySpan] {
        self.excluded = spans.iter().filter(|span| self.reads(span)).cloned().collect();
        &self.excluded
    }

    /// Returns a map with only the mappings whose source `is_needed`.
    pub(super) fn restricted_to(&self, is_needed: impl Fn(&KeySpan) -> bool) -> Self {
        let mappings = self.mappings.iter().filter(|mapping| is_needed(&mapping.source)).cloned().collect();
        Self { mappings, excluded: self.excluded.clone() }
    }

    /// Returns the first mapping that ends above `key`.
    fn mapping_from(&self, key: &Key) -> Option<&Mapping> {
        self.mappings.get(self.mappings.partition_point(|mapping| mapping.source.end <= *key))
    }

    /// Returns whether any key of `span` in the backup is restored.
    pub(crate) fn reads(&self, span: &KeySpan) -> bool {
        self.mapping_from(&span.start).is_some_and(|mapping| mapping.source.overlaps(span))
    }

    /// Returns the lowest key of the cluster to which a key of `span` can go, or `None` if none is restored.
    pub(crate) fn first_destination(&self, span: &KeySpan) -> Option<Key> {
        let mapping = self.mapping_from(&span.start).filter(|mapping| mapping.source.overlaps(span))?;
        Some(mapping.apply((&span.start).max(&mapping.source.start)))
    }

    /// Returns whether a key of the backup is left out although it has a destination.
    pub(super) fn excludes(&self, key: &Key) -> bool {
        self.excluded.iter().any(|span| span.contains(key))
    }

    /// Returns the key in the cluster for a key of the backup, or `None` if it has no mapping.
    pub(super) fn destination(&self, key: &Key) -> Option<Key> {
        self.mapping_from(key).filter(|mapping| mapping.source.contains(key)).map(|mapping| mapping.apply(key))
    }
}
