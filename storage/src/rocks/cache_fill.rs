//! Lets flushes and compactions put the blocks that they write into the block cache, as long as the whole store fits
//! (docs/design/adr/0118-bulk-work.md).
//!
//! A compaction replaces cached blocks with new ones, and the first read of each would go to the read pool. In a store
//! that exceeds its cache, most new blocks are cold and would evict hot ones, so there only reads fill the cache.

use rocksdb::DB;

/// Whether new blocks are cached.
#[derive(Default)]
pub(super) struct CacheFill {
    is_on: bool,
    /// The size of the SSTs on disk when they were last measured, and without compression, in bytes.
    measured: (u64, u64),
}

impl CacheFill {
    /// Decides for the flushes and compactions that start from now on. `file_bytes` is the size of the SSTs on disk.
    pub(super) fn update(
        &mut self,
        db: &DB,
        file_bytes: u64,
        memtable_bytes: u64,
        cache_bytes: u64,
    ) -> Result<(), rocksdb::Error> {
        if file_bytes != self.measured.0 {
            // Measuring reads the properties of every file, which a large store need not do.
            let bytes = if file_bytes <= cache_bytes { uncompressed_bytes(db) } else { None };
            self.measured = (file_bytes, bytes.unwrap_or(u64::MAX));
        }
        // Each change rewrites RocksDB's OPTIONS file, so the limits for the two directions differ.
        let limit = if self.is_on { cache_bytes } else { cache_bytes / 8 * 7 };
        let fits = self.measured.1.saturating_add(memtable_bytes) <= limit;
        if fits != self.is_on {
            // The option takes effect even if that file cannot be written.
            self.is_on = fits;
            let mode = if fits { "kFlushAndCompaction" } else { "kDisable" };
            db.set_options(&[("block_based_table_factory", &format!("{{prepopulate_block_cache={mode};}}"))])?;
        }
        Ok(())
    }
}

/// Returns the size of the keys and values in all SSTs, or `None` if a file cannot be read.
fn uncompressed_bytes(db: &DB) -> Option<u64> {
    let text = db.property_value("rocksdb.aggregated-table-properties").ok()??;
    let field = |name: &str| text.split("; ").find_map(|field| field.strip_prefix(name)?.parse::<u64>().ok());
    Some(field("raw key size=")? + field("raw value size=")?)
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::sync::Arc;

    use flotilla_types::{Key, KeySpan, Timestamp};

    use crate::engine::{Engine, EngineError, WriteBatch};
    use crate::rocks::{RocksEngine, RocksOptions};
    use crate::{keys, mvcc};

    fn key(number: u32) -> Key {
        Key::new(format!("{number:06}"))
    }

    /// Writes 1,000 bytes that compress well to each key, and compacts them.
    fn write(engine: &RocksEngine, numbers: Range<u32>) {
        let mut batch = WriteBatch::default();
        for number in numbers.clone() {
            mvcc::write(&mut batch, &key(number), Timestamp::from_wall(1), Some(&[7; 1000][..]), None);
        }
        engine.write(&batch).unwrap();
        engine.maintain();
        engine.flush().unwrap();
        engine.collect(&keys::version_span(&KeySpan { start: key(numbers.start), end: key(numbers.end) }));
    }

    /// Returns the number of keys that the raftstore cannot read. A missing part of an index must not hide a key.
    fn misses(engine: &Arc<RocksEngine>, numbers: Range<u32>) -> usize {
        let reader = engine.point_reader();
        let is_miss = |number: &u32| match mvcc::newest(&reader, &key(*number)) {
            Ok(Some(_)) => false,
            Err(EngineError::WouldBlock) => true,
            other => panic!("key {number}: {other:?}"),
        };
        numbers.filter(is_miss).count()
    }

    #[test]
    fn new_blocks_are_cached_only_while_the_store_fits() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Arc::new(RocksEngine::open(dir.path(), RocksOptions::with_cache(8 << 20)).unwrap());
        for _ in 0..5 {
            write(&engine, 0..2000);
            assert_eq!(misses(&engine, 0..2000), 0);
        }
        write(&engine, 10_000..30_000);
        assert!(engine.used_bytes() < 4 << 20, "the files alone would fit");
        write(&engine, 40_000..41_000);
        assert_eq!([misses(&engine, 0..2000), misses(&engine, 40_000..41_000)], [0, 1000]);
    }
}
