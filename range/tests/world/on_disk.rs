//! Runs the stores of a test cluster on RocksDB instead of the in-memory engine.

use std::sync::Arc;

use flotilla_storage::engine::{Engine, Reader, WriteBatch};
use flotilla_storage::rocks::{RocksEngine, RocksOptions};
use flotilla_types::StoreId;
use tempfile::TempDir;

use super::World;

/// A store's RocksDB engine. A restart reopens it, and loses no writes.
pub(super) struct OnDisk {
    engine: Arc<RocksEngine>,
    dir: TempDir,
}

impl OnDisk {
    fn open(dir: TempDir) -> Self {
        Self { engine: Arc::new(RocksEngine::open(dir.path(), RocksOptions::with_cache(8 << 20)).unwrap()), dir }
    }
}

impl World {
    /// Moves the data of a new cluster to RocksDB.
    pub fn on_disk(mut self) -> Self {
        for (store, (memory, _)) in &self.disks {
            let (mut cursor, mut batch) = (memory.cursor(&[], &[0xff]), WriteBatch::default());
            let mut valid = cursor.seek(&[]).unwrap();
            while valid {
                batch.put(cursor.key().to_vec(), cursor.value().to_vec());
                valid = cursor.next().unwrap();
            }
            let disk = OnDisk::open(tempfile::tempdir().unwrap());
            disk.engine.write(&batch).unwrap();
            self.on_disk.insert(*store, disk);
        }
        self
    }

    /// Returns the engine that a store uses.
    pub fn engine(&self, store: StoreId) -> Arc<dyn Engine> {
        match self.on_disk.get(&store) {
            Some(disk) => Arc::<RocksEngine>::clone(&disk.engine),
            None => Arc::new(self.disks[&store].0.clone()),
        }
    }

    pub(super) fn reopen_engine(&mut self, store: StoreId) {
        if let Some(OnDisk { engine, dir }) = self.on_disk.remove(&store) {
            // The queued reads hold engine snapshots, which keep the database open.
            self.pool(store).queued.clear();
            engine.flush().unwrap();
            drop(engine);
            self.on_disk.insert(store, OnDisk::open(dir));
        }
    }
}
