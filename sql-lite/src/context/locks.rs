//! Locks batches of keys in a given order.
//!
//! PostgreSQL locks rows one at a time, and applications rely on that order to avoid deadlocks. The KV layer locks the
//! keys of a batch concurrently. So a batch uses NOWAIT: if it finds a locked key, its locks are released, and it is
//! retried in smaller parts. Only a request for a single key waits. It joins the key's lock wait queue, so a stream of
//! short transactions cannot starve it.

use std::ops::Range;

use flotilla_types::{Key, Row, Strength, Wait};
use futures::future::BoxFuture;

use super::Transaction;
use crate::error::{Result, SqlState};

/// Maximum number of items in one part.
const PART_MAX: usize = 4096;

/// Which keys a locking read locks. Under READ COMMITTED, it returns the newest rows and keeps the snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyLock {
    /// Those that have a row. The read does not wait for a transaction that inserts one.
    Present(Strength),
    /// Those that have no row, exclusively. The read waits for a transaction that inserts or removes one.
    Absent,
    /// Like `Absent`, but the result may end after the first key that has a row.
    AbsentUpToRow,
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

    /// Runs `request`, which locks [`Self::part`] with its wait policy. If that finds a locked key, releases the locks
    /// that it has taken, and returns `None`.
    pub(crate) async fn attempt<T>(
        &mut self,
        request: BoxFuture<'_, Result<T>>,
        txn: &Transaction,
    ) -> Result<Option<T>> {
        let count = self.size.min(self.rest.len());
        let savepoint = if count > 1 { Some(txn.savepoint().await?) } else { None };
        let result = match (request.await, savepoint) {
            (Err(error), Some(savepoint)) if error.state == SqlState::LOCK_NOT_AVAILABLE => {
                txn.rollback_and_unlock(savepoint).await?;
                self.size = count / 2;
                None
            }
            (result, _) => {
                (self.rest.start, self.size) = (self.rest.start + count, (2 * count).min(PART_MAX));
                Some(result?)
            }
        };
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
            let (mut order, mut memory) = (InOrder::new(keys.len()), self.reserve());
            let mut rows: Vec<Option<Row>> = Vec::with_capacity(keys.len());
            while let Some((part, wait)) = order.part() {
                let request = Box::pin(self.lock_keys(keys[part].to_vec(), lock, wait));
                let Some(found) = order.attempt(request, self).await? else { continue };
                let is_last = lock == KeyLock::AbsentUpToRow && found.iter().any(Option::is_some);
                let bytes: usize = found.iter().flatten().map(|row| row.value.len()).sum();
                rows.extend(found);
                if is_last || rows.len() == keys.len() {
                    break;
                }
                memory.iter_mut().try_for_each(|memory| memory.grow(bytes))?;
            }
            Ok(rows)
        })
    }
}
