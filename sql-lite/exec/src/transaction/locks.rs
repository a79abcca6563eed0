//! Locks batches of keys in a given order.
//!
//! PostgreSQL locks rows one at a time, and applications rely on that order to avoid deadlocks. The KV layer locks the
//! keys of a batch concurrently. So a batch uses NOWAIT: if it finds a locked key, its locks are released, and it is
//! retried in smaller parts. Only a request for a single key waits. It joins the key's lock wait queue, so a stream of
//! short transactions cannot starve it.

use std::ops::Range;

use flotilla_sql_types::error::{Result, SqlError, SqlState};
use flotilla_types::{Key, Row, Strength, Wait};
use futures::future::BoxFuture;

use super::Transaction;
use super::handle::{CHUNK_BYTES, size_of_rows};

/// Maximum number of items in one part.
const PART_MAX: usize = 4096;

/// Which keys a locking read locks. Under READ COMMITTED, it returns the newest rows and keeps the snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyLock {
    /// Those that have a row. The read does not wait for a transaction that inserts one.
    Present(Strength),
    /// Those that have no row, exclusively. The read waits for a transaction that inserts or removes one.
    Absent,
    /// Like `Absent`, but the result may end after the first key that has a row.
    AbsentUpToRow,
    /// Like `Absent`, if the keys that have a row are then read again with `Present`; see
    /// [`flotilla_kv::Txn::lock_absent_before_rows`].
    AbsentBeforeRows,
    /// Like `Absent`, but the transaction may commit although it has lost the locks; see
    /// [`flotilla_kv::Txn::lock_absent_best_effort`].
    AbsentBestEffort,
}

impl KeyLock {
    pub(super) const fn strength(self) -> Strength {
        if let Self::Present(strength) = self { strength } else { Strength::Exclusive }
    }
}

/// Divides a list of items that need locks into the parts that are tried in turn.
pub(crate) struct InOrder {
    rest: Range<usize>,
    size: usize,
}

impl InOrder {
    pub(crate) const fn new(items: usize) -> Self {
        Self { rest: 0..items, size: PART_MAX }
    }

    /// Returns the positions of the next items and the wait policy for them, or `None` if all are locked.
    pub(crate) fn part(&self) -> Option<(Range<usize>, Wait)> {
        let count = self.size.min(self.rest.len());
        let wait = if count == 1 { Wait::Block } else { Wait::Error };
        (count > 0).then_some((self.rest.start..self.rest.start + count, wait))
    }

    /// Runs `request`, which locks [`Self::part`] with its wait policy. If that finds a locked key, or returns `None`
    /// because several items are too large, releases the locks that it has taken, and returns `None`.
    pub(crate) async fn attempt<T>(
        &mut self,
        request: BoxFuture<'_, Result<Option<T>>>,
        txn: &Transaction,
    ) -> Result<Option<T>> {
        let count = self.size.min(self.rest.len());
        let savepoint = if count > 1 { Some(txn.savepoint().await?) } else { None };
        let result = match request.await {
            Err(error) if count > 1 && error.state == SqlState::LOCK_NOT_AVAILABLE => None,
            Err(error) => {
                if let Some(savepoint) = savepoint {
                    txn.release(savepoint).await;
                }
                return Err(error);
            }
            Ok(result) => result,
        };
        if result.is_some() {
            (self.rest.start, self.size) = (self.rest.start + count, (2 * count).min(PART_MAX));
        } else {
            let savepoint = savepoint.ok_or_else(|| SqlError::internal("a single item is too large to lock"))?;
            txn.rollback_and_unlock(savepoint).await?;
            self.size = count / 2;
        }
        if let Some(savepoint) = savepoint {
            txn.release(savepoint).await;
        }
        Ok(result)
    }
}

impl Transaction {
    /// Reads and locks `keys`, and returns one element for each. While it waits for a key, it has locked those before
    /// it and none after it. With `Wait::Skip`, a locked key is reported as absent.
    pub(crate) fn lock_in_order(
        &self,
        keys: Vec<Key>,
        lock: KeyLock,
        wait: Wait,
    ) -> BoxFuture<'_, Result<Vec<Option<Row>>>> {
        Box::pin(async move {
            if wait != Wait::Block || keys.len() <= 1 {
                return self.lock_keys(keys, lock, wait).await;
            }
            self.lock_parts(&keys, lock, u64::MAX).await
        })
    }

    /// Like [`Self::lock_in_order`], for as many of the first `keys` as have about 1 MiB of rows, and at least one.
    pub(crate) fn lock_some<'a>(
        &'a self,
        keys: &'a [Key],
        lock: KeyLock,
        wait: Wait,
    ) -> BoxFuture<'a, Result<Vec<Option<Row>>>> {
        if wait != Wait::Block || keys.len() <= 1 {
            return Box::pin(self.read_some(keys, Some(lock.strength()), Some(lock), wait));
        }
        self.lock_parts(keys, lock, CHUNK_BYTES / 2)
    }

    /// Returns for each of `keys` whether it has a row, and keeps no row in memory. With `lock`, locks them in order.
    pub async fn find_rows(&self, keys: &[Key], lock: Option<KeyLock>) -> Result<Vec<bool>> {
        let mut found = Vec::with_capacity(keys.len());
        while found.len() < keys.len() {
            let rest = &keys[found.len()..];
            let rows = match lock {
                Some(lock) => self.lock_some(rest, lock, Wait::Block).await?,
                None => Box::pin(self.get_some(rest, Wait::Block)).await?,
            };
            found.extend(rows.iter().map(Option::is_some));
        }
        Ok(found)
    }

    /// Locks the first of `keys` in order, until their rows have `bytes_max`.
    fn lock_parts<'a>(
        &'a self,
        keys: &'a [Key],
        lock: KeyLock,
        bytes_max: u64,
    ) -> BoxFuture<'a, Result<Vec<Option<Row>>>> {
        Box::pin(async move {
            let (mut order, mut memory) = (InOrder::new(keys.len()), self.reserve());
            let (mut rows, mut bytes) = (Vec::new(), 0);
            loop {
                order.size = order.size.min(self.keys_per_step(&keys[rows.len()..]));
                let Some((part, wait)) = order.part() else { return Ok(rows) };
                let request = Box::pin(self.try_read(&keys[part], Some(lock.strength()), Some(lock), wait));
                let Some(found) = order.attempt(request, self).await? else { continue };
                let is_last = lock == KeyLock::AbsentUpToRow && found.iter().any(Option::is_some);
                bytes += size_of_rows(&found);
                rows.extend(found);
                if is_last || bytes >= bytes_max || rows.len() == keys.len() {
                    return Ok(rows);
                }
                memory.iter_mut().try_for_each(|memory| memory.resize(bytes as usize))?;
            }
        })
    }
}
