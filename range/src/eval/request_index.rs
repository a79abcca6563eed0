//! Remembers which requests wrote the recent versions of hot keys, so that the search for an earlier attempt does not
//! read those versions again (docs/design/durability.md, "Requests take effect once").
//!
//! A search covers at least two seconds of a key's versions, which on a hot key are tens of thousands. Most writes need
//! none, thanks to `recent_writes`, but all writes do during the first seconds of a lease, and so do one-shots that
//! span ranges and clients whose clocks are far behind. With the index, a search reads only the versions that no
//! earlier search has read.
//!
//! The index is a cache of applied data and needs no invalidation. A key's versions are written in timestamp order, so
//! none appears below one that was already read.

use std::cell::RefCell;
use std::collections::BTreeMap;

use flotilla_storage::engine::{EngineError, Reader};
use flotilla_storage::mvcc;
use flotilla_types::{Key, RequestId, Timestamp};

/// A key is indexed only if a search finds this many versions. Fewer are cheap to read again.
const KEY_VERSIONS_MIN: usize = 16;
/// The index is cleared when it exceeds this many versions, about 12 MiB.
const VERSIONS_MAX: usize = 1 << 18;

/// The writers of all versions of one key in the interval (`after`, `up_to`].
struct KeyWriters {
    after: Timestamp,
    up_to: Timestamp,
    written_at: BTreeMap<RequestId, Timestamp>,
}

impl KeyWriters {
    const fn empty_at(at: Timestamp) -> Self {
        Self { after: at, up_to: at, written_at: BTreeMap::new() }
    }

    /// Returns when `id` wrote `key`. Unless that is known, extends the interval to all versions above `after`.
    fn find(
        &mut self,
        reader: &dyn Reader,
        key: &Key,
        id: RequestId,
        after: Timestamp,
    ) -> Result<Option<Timestamp>, EngineError> {
        let mut found = self.written_at.get(&id).copied();
        if found.is_some() {
            return Ok(found);
        }
        let mut newest = self.up_to;
        for (after, up_to) in [(self.up_to, Timestamp::MAX), (after, self.after)] {
            mvcc::each_writer(reader, key, after, up_to, usize::MAX, |at, writer| {
                newest = newest.max(at);
                found = found.or((writer == Some(id)).then_some(at));
                // Beyond the limit, the caller drops the index.
                if self.written_at.len() <= VERSIONS_MAX {
                    self.written_at.extend(writer.map(|writer| (writer, at)));
                }
            })?;
        }
        (self.after, self.up_to) = (self.after.min(after), newest);
        Ok(found)
    }
}

#[derive(Default)]
struct Keys {
    writers: BTreeMap<Key, KeyWriters>,
    /// The number of versions in `writers`.
    versions: usize,
    /// The timestamp of the newest version in `writers`.
    newest: Timestamp,
}

/// The request ids in the recent versions of a range's hot keys. Searches update it through a shared reference, because
/// that changes no result.
#[derive(Default)]
pub(crate) struct RequestIndex(RefCell<Keys>);

impl RequestIndex {
    /// Returns the timestamp of the version of `key` that request `id` wrote, if any. The request cannot have written
    /// at or below `after`.
    pub(super) fn find(
        &self,
        reader: &dyn Reader,
        key: &Key,
        id: RequestId,
        after: Timestamp,
    ) -> Result<Option<Timestamp>, EngineError> {
        let mut keys = self.0.borrow_mut();
        let known = keys.writers.remove(key);
        keys.versions -= known.as_ref().map_or(0, |known| known.written_at.len());
        // An interval that ends below `after` could be extended only by reading versions that no search needs.
        let mut known = known.filter(|known| after <= known.up_to).unwrap_or(KeyWriters::empty_at(after));
        let found = known.find(reader, key, id, after);
        let versions = known.written_at.len();
        if keys.versions + versions > VERSIONS_MAX {
            *keys = Keys::default();
        } else if versions >= KEY_VERSIONS_MIN && known.after < known.up_to {
            keys.versions += versions;
            keys.newest = keys.newest.max(known.up_to);
            keys.writers.insert(key.clone(), known);
        }
        found
    }

    /// Frees the memory if the index has no version above `at`.
    pub(crate) fn clear_if_older(&mut self, at: Timestamp) {
        let keys = self.0.get_mut();
        if !keys.writers.is_empty() && keys.newest <= at {
            *keys = Keys::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::{Engine, WriteBatch};
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::keys;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Request n writes one of two keys at timestamp n, or nothing. Searches have any lower bound that is valid.
        #[test]
        fn searches_agree_with_the_reference_model(
            steps in prop::collection::vec((0u8..3, 0u8..2, 0u64..80, 1u64..80), 1..300),
        ) {
            let (engine, index) = (MemoryEngine::new(), RequestIndex::default());
            let (id, at, key) = (|n| RequestId::new(n, 1, 1), Timestamp::from_wall, |key| keys::user(&[key]));
            let mut model = BTreeMap::new();
            for (n, (written, searched, age, slack)) in (200..).zip(steps) {
                let mut batch = WriteBatch::default();
                mvcc::write(&mut batch, &key(written), at(n), None, Some(id(n)));
                engine.write(&batch).unwrap();
                model.insert(n, written);
                let wanted = n - age;
                let expected = (model.get(&wanted) == Some(&searched)).then(|| at(wanted));
                prop_assert_eq!(index.find(&engine, &key(searched), id(wanted), at(wanted - slack)), Ok(expected));
                let keys = index.0.borrow();
                let versions: usize = keys.writers.values().map(|known| known.written_at.len()).sum();
                prop_assert_eq!(keys.versions, versions);
            }
        }
    }
}
