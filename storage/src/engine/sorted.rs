//! A reader for many point lookups in key order, such as those of a batch of writes.
//!
//! A point lookup searches every memtable and the filter of every level, whereas moving a cursor to the next key takes
//! a few comparisons. The reader therefore answers lookups from one cursor over the locks and one over the versions, as
//! long as the keys are close together. A span without keys costs a single seek.

use std::cell::RefCell;

use bytes::Bytes;
use flotilla_types::{ByteBlocks, KeySpan};

use crate::engine::{Cursor, EngineError, Reader};
use crate::keys::{self, PhysicalSpan};

/// Maximum number of steps towards a key. A seek costs about as much.
const STEPS_MAX: usize = 8;
/// A lookup earns one credit if it needs no seek, and otherwise costs `SEEK_CREDITS`. A cursor without credits is given
/// up, because its seeks cannot use the bloom filters.
const SEEK_CREDITS: u32 = 2;
const INITIAL_CREDITS: u32 = 3;
const CREDITS_MAX: u32 = 32;

/// Wraps a [`Reader`] whose contents do not change meanwhile. Any lookup has the same result as on that reader, but
/// only those in ascending order within the span are faster. Short results share their allocations.
pub struct SortedReader<'a> {
    reader: &'a dyn Reader,
    locks: RefCell<Region<'a>>,
    versions: RefCell<Region<'a>>,
}

/// The cursor over the locks or the versions of a span.
struct Region<'a> {
    start: Vec<u8>,
    /// The last key that was looked up, or the start of the span. The cursor is on the first key from there on.
    from: Vec<u8>,
    end: Vec<u8>,
    cursor: Option<Box<dyn Cursor + 'a>>,
    is_valid: bool,
    credits: u32,
    key_blocks: ByteBlocks,
    value_blocks: ByteBlocks,
}

impl<'a> Region<'a> {
    fn new((from, end): PhysicalSpan) -> RefCell<Self> {
        let (key_blocks, value_blocks, credits) = (ByteBlocks::default(), ByteBlocks::default(), INITIAL_CREDITS);
        let start = from.clone();
        RefCell::new(Self { start, from, end, cursor: None, is_valid: false, credits, key_blocks, value_blocks })
    }

    /// Moves the cursor to the first key at or above `key`. Returns `false` if the cursor cannot be used for that key.
    fn advance(&mut self, reader: &'a dyn Reader, key: &[u8]) -> bool {
        if self.credits == 0 || *key < self.start[..] || *key >= self.end[..] {
            return false;
        }
        if *key < self.from[..] {
            // A request may pass over its keys more than once. Only a pass that has gained much is worth a new cursor.
            if self.credits < CREDITS_MAX / 2 {
                return false;
            }
            (self.cursor, self.credits) = (None, INITIAL_CREDITS);
        }
        // A cursor reads blocks that a point lookup does not need. That lookup reports the errors that matter.
        let has_moved = self.move_to(reader, key).is_ok();
        if !has_moved {
            self.credits = 0;
        }
        key.clone_into(&mut self.from);
        has_moved
    }

    fn move_to(&mut self, reader: &'a dyn Reader, key: &[u8]) -> Result<(), EngineError> {
        let Some(cursor) = &mut self.cursor else {
            self.is_valid = self.cursor.insert(reader.cursor(key, &self.end)).seek(key)?;
            return Ok(());
        };
        let mut steps = 0;
        while self.is_valid && cursor.key() < key {
            if steps == STEPS_MAX {
                self.credits = self.credits.saturating_sub(SEEK_CREDITS);
                self.is_valid = cursor.seek(key)?;
                return Ok(());
            }
            (self.is_valid, steps) = (cursor.next()?, steps + 1);
        }
        self.credits = CREDITS_MAX.min(self.credits + 1);
        Ok(())
    }

    /// Returns the value at the cursor if that is on `key`.
    fn value_of(&mut self, key: &[u8]) -> Option<Bytes> {
        let cursor = self.cursor.as_deref().filter(|cursor| self.is_valid && cursor.key() == key)?;
        Some(self.value_blocks.copy(cursor.value()))
    }

    /// Returns the key and the value at the cursor if `is_wanted` accepts the key.
    fn pair_if(&mut self, is_wanted: impl Fn(&[u8]) -> bool) -> Option<(Bytes, Bytes)> {
        let cursor = self.cursor.as_deref().filter(|cursor| self.is_valid && is_wanted(cursor.key()))?;
        Some((self.key_blocks.copy(cursor.key()), self.value_blocks.copy(cursor.value())))
    }
}

impl<'a> SortedReader<'a> {
    /// Creates a reader for lookups of the locks and versions in `span`.
    #[must_use]
    pub fn new(reader: &'a dyn Reader, span: &KeySpan) -> Self {
        Self { reader, locks: Region::new(keys::lock_span(span)), versions: Region::new(keys::version_span(span)) }
    }

    fn region(&self, key: &[u8]) -> &RefCell<Region<'a>> {
        if keys::is_lock(key) { &self.locks } else { &self.versions }
    }
}

impl Reader for SortedReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let mut region = self.region(key).borrow_mut();
        if !region.advance(self.reader, key) {
            return self.reader.get(key);
        }
        Ok(region.value_of(key))
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        self.reader.cursor(lower, upper)
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let mut region = self.region(seek).borrow_mut();
        if !region.advance(self.reader, seek) {
            return self.reader.first_in_prefix(seek, upper);
        }
        Ok(region.pair_if(|key| key < upper && keys::filter_prefix(key) == keys::filter_prefix(seek)))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use flotilla_types::{Key, Strength, Timestamp, TxnId};
    use proptest::prelude::*;

    use super::*;
    use crate::engine::nonblocking::NonBlocking;
    use crate::engine::{Engine, WriteBatch};
    use crate::memory::MemoryEngine;
    use crate::mvcc;

    fn key(n: u8) -> Key {
        Key::new(vec![1, n])
    }

    fn lock(n: u8, txn: u8) -> Vec<u8> {
        keys::lock(&key(n), Strength::Exclusive, TxnId([txn; 16]))
    }

    proptest! {
        #[test]
        fn lookups_agree_with_the_wrapped_reader(
            stored in prop::collection::vec((0u8..40, 1u8..4, any::<bool>()), 0..80),
            mut wanted in prop::collection::vec((0u8..40, 0u8..5), 0..30),
            sorted in 0usize..30,
            failing in 0u32..100,
        ) {
            let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
            for (n, number, is_lock) in stored {
                if is_lock {
                    batch.put(lock(n, number), vec![n, number]);
                } else {
                    mvcc::write(&mut batch, &key(n), Timestamp::from_wall(number.into()), Some(&[n][..]), None);
                }
            }
            engine.write(&batch).unwrap();
            let count = sorted.min(wanted.len());
            wanted[..count].sort_unstable();
            let operations = Cell::new(0);
            let flaky = NonBlocking::new(&engine, |_: &[u8]| operations.replace(operations.get() + 1) != failing);
            let reader = SortedReader::new(&flaky, &KeySpan { start: key(3), end: key(35) });
            for (n, number) in wanted {
                let read = |reader: &dyn Reader| -> Result<_, EngineError> {
                    let upper = keys::prefix_end(&keys::lock_prefix(&key(n)));
                    let first = reader.first_in_prefix(&keys::lock_seek(&key(n)), &upper)?;
                    let version = mvcc::newest_at(reader, &key(n), Timestamp::from_wall(number.into()))?;
                    Ok((first, reader.get(&lock(n, number))?, version))
                };
                let found = read(&reader).or_else(|_| read(&reader));
                prop_assert_eq!(found, read(&engine));
            }
        }
    }

    #[test]
    fn absent_keys_cost_one_seek_and_distant_ones_a_lookup_each() {
        let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
        (0..200).for_each(|n| mvcc::write(&mut batch, &key(n), Timestamp::from_wall(1), None, None));
        engine.write(&batch).unwrap();
        let operations = |numbers: Vec<u8>| {
            let count = Cell::new(0);
            let counting = NonBlocking::new(&engine, |_: &[u8]| count.replace(count.get() + 1) < usize::MAX);
            let reader = SortedReader::new(&counting, &KeySpan::ALL);
            for n in numbers {
                assert_eq!(mvcc::newest(&reader, &key(n)).unwrap().is_some(), n < 200);
            }
            count.get()
        };
        assert_eq!(operations((200..250).collect()), 1);
        assert_eq!(operations((200..250).chain(200..250).collect()), 2);
        assert_eq!(operations((0..50).chain(0..50).collect()), 100);
        assert_eq!(operations((0..200).step_by(20).collect()), 10 + 2 * STEPS_MAX);
    }
}
