//! The lookups that the prefetch of a large request passes to the raftstore, which then need not repeat them
//! (docs/design/reads.md, "Writes and locking reads").
//!
//! They are still valid then, because they concern only the locks and versions of the request's own keys, and the
//! request has held its latches on those since before the engine snapshot was taken.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_storage::engine::{Cursor, EngineError, Reader};
use flotilla_storage::keys;
use flotilla_types::ByteBlocks;

/// Maximum size of the lookups of one request, in bytes. Further ones are not kept.
const BYTES_MAX: usize = 2 << 20;
/// Approximate memory of a lookup, in addition to its keys and its value.
const OVERHEAD_BYTES: usize = 128;

/// The results of point lookups, by engine key.
#[derive(Default)]
pub(super) struct Lookups {
    /// The results of [`Reader::get`].
    locks: BTreeMap<Bytes, Option<Bytes>>,
    /// The results of [`Reader::first_in_prefix`].
    firsts: BTreeMap<Bytes, Option<(Bytes, Bytes)>>,
    key_blocks: ByteBlocks,
    bytes: usize,
}

impl Lookups {
    /// Returns their approximate memory, in bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Accounts for a lookup whose keys and value have `bytes`. Returns `false` if it does not fit.
    const fn try_reserve(&mut self, bytes: usize) -> bool {
        let total = self.bytes + bytes + OVERHEAD_BYTES;
        if total <= BYTES_MAX {
            self.bytes = total;
        }
        total <= BYTES_MAX
    }
}

/// Wraps a [`Reader`], and passes each lookup of a lock or a version to it only once.
pub(super) struct CachingReader<'a> {
    reader: &'a dyn Reader,
    lookups: RefCell<Lookups>,
}

impl<'a> CachingReader<'a> {
    pub(super) const fn new(reader: &'a dyn Reader, lookups: Lookups) -> Self {
        Self { reader, lookups: RefCell::new(lookups) }
    }

    pub(super) fn into_lookups(self) -> Lookups {
        self.lookups.into_inner()
    }
}

impl Reader for CachingReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let mut lookups = self.lookups.borrow_mut();
        if let Some(known) = lookups.locks.get(key) {
            return Ok(known.clone());
        }
        let found = self.reader.get(key)?;
        if keys::is_lock(key) && lookups.try_reserve(key.len() + found.as_ref().map_or(0, Bytes::len)) {
            let key = lookups.key_blocks.copy(key);
            lookups.locks.insert(key, found.clone());
        }
        Ok(found)
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        self.reader.cursor(lower, upper)
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        // The result depends on `upper` only if that does not lie beyond the prefix.
        if upper <= seek || upper.starts_with(keys::filter_prefix(seek)) {
            return self.reader.first_in_prefix(seek, upper);
        }
        let mut lookups = self.lookups.borrow_mut();
        if let Some(known) = lookups.firsts.get(seek) {
            return Ok(known.clone());
        }
        let found = self.reader.first_in_prefix(seek, upper)?;
        if lookups.try_reserve(seek.len() + found.as_ref().map_or(0, |(key, value)| key.len() + value.len())) {
            let seek = lookups.key_blocks.copy(seek);
            lookups.firsts.insert(seek, found.clone());
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::nonblocking::NonBlocking;
    use flotilla_storage::engine::{Engine, WriteBatch};
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_storage::mvcc;
    use flotilla_types::{Key, Timestamp};

    use super::*;

    #[test]
    fn lookups_are_kept_up_to_the_limit() {
        let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
        let [small, large, absent] = ["small", "large", "absent"].map(Key::new);
        for (key, value) in [(&small, vec![1]), (&large, vec![1; BYTES_MAX])] {
            mvcc::write(&mut batch, key, Timestamp::from_wall(1), Some(&value[..]), None);
        }
        engine.write(&batch).unwrap();
        let exists = |reader: &dyn Reader| {
            [&small, &large, &absent].map(|key| mvcc::newest(reader, key).map(|version| version.is_some()))
        };
        let first = CachingReader::new(&engine, Lookups::default());
        assert_eq!(exists(&first), [Ok(true), Ok(true), Ok(false)]);
        let cold = NonBlocking::new(&engine, |_: &[u8]| false);
        let second = CachingReader::new(&cold, first.into_lookups());
        assert_eq!(exists(&second), [Ok(true), Err(EngineError::WouldBlock), Ok(false)]);
    }
}
