//! Statements that stream their writes, as the large statements of SQL do.
//!
//! Each statement inserts, updates and deletes the rows of one small table in several batches. The serial replay of
//! `transactions` checks the results, because every row that is changed counts as read under a lock.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_kv::{KeyWrite, KvError};
use flotilla_types::{Key, Strength, Wait};
use rand::RngExt;
use rand::seq::SliceRandom;

use crate::workload::transactions::{Session, key};

const ROWS: u8 = 10;

fn row(n: u8) -> Key {
    key(b'u', n)
}

pub(crate) fn split_key() -> Key {
    row(ROWS / 2)
}

impl Session {
    /// Reads the whole table, or runs a few statements, some of which are rolled back to a savepoint.
    pub(crate) async fn run_statements(&mut self) -> Result<(), KvError> {
        if self.random.random_bool(0.3) {
            return self.read_all(&(0..ROWS).map(row).collect::<Vec<_>>(), None).await.map(drop);
        }
        for _ in 0..self.random.random_range(1..4) {
            if self.random.random_bool(0.7) {
                self.statement(true).await?;
                continue;
            }
            let (savepoint, before) = (self.txn.savepoint()?, self.record.clone());
            // Whatever the statement has done or left in flight, and however it has failed, must be undone.
            let finishes = self.random.random_bool(0.5);
            drop(self.statement(finishes).await);
            if self.random.random_bool(0.6) {
                let deadline = self.deadline();
                self.txn.rollback_and_unlock(savepoint, deadline).await?;
            } else {
                self.txn.rollback_to(savepoint)?;
            }
            let violation = self.record.violation.take();
            self.record = before;
            self.record.violation = violation;
        }
        Ok(())
    }

    /// Changes some rows. Leaves the writes in flight unless `finishes` is set.
    async fn statement(&mut self, finishes: bool) -> Result<(), KvError> {
        let mut keys: Vec<Key> = (0..ROWS).map(row).collect();
        keys.shuffle(&mut self.random);
        keys.truncate(self.random.random_range(1..8));
        let value = Bytes::from(format!("s{}", self.next_element()));
        let (mut written, mut collisions) = (BTreeMap::new(), Vec::new());
        for batch in keys.chunks(self.random.random_range(1..4)) {
            let is_insert = self.random.random_bool(0.4);
            if !is_insert && !self.random.random_bool(0.1) {
                self.read_all(batch, Some(Strength::Exclusive)).await?;
            }
            let mut writes = Vec::new();
            for key in batch {
                let value = (is_insert || self.random.random_bool(0.5)).then(|| value.clone());
                writes.push(KeyWrite { key: key.clone(), value, must_be_absent: is_insert });
            }
            let deadline = self.deadline();
            // An insertion may collide, and then writes nothing.
            if !is_insert {
                self.record.last_write_at = self.router.clock().physical();
            }
            collisions.extend(self.txn.stream_writes(&writes, Wait::Block, deadline).await?);
            written.extend(writes.into_iter().map(|write| (write.key.clone(), write)));
            if self.random.random_bool(0.3) {
                // The record does not have the statement's writes yet, so this expects the value from before it.
                let found = self.read(&keys[0], None, Wait::Block).await?;
                if found.as_ref() == Some(&value) {
                    self.record.violation = Some(format!("a statement has read its own write of {}", keys[0]));
                }
            }
        }
        if !finishes {
            return Ok(());
        }
        let deadline = self.deadline();
        collisions.extend(self.txn.finish_writes(Wait::Block, deadline).await?);
        self.txn.show_writes();
        for KeyWrite { key, .. } in collisions {
            if self.record.writes.get(&key) == Some(&None) {
                self.record.violation = Some(format!("an insert of {key} collided after its deletion"));
            }
            written.remove(&key);
        }
        for (key, write) in written {
            if write.must_be_absent {
                self.record_read(&key, None);
                self.record_lock(&key, None, Some(Strength::Exclusive));
            }
            self.record.writes.insert(key, write.value);
        }
        self.read(&keys[0], None, Wait::Block).await.map(drop)
    }
}
