//! Finds the rows that `INSERT ... ON CONFLICT` conflicts with.
//!
//! A row without a conflict locks its keys in the arbiter indexes, so they stay free until it is inserted. A row with a
//! conflict locks none of them. `DO UPDATE` then locks the conflicting row, and `DO NOTHING` locks nothing.

use std::collections::HashMap;

use bytes::Bytes;
use flotilla_types::{Key, Strength, Wait};

use super::ELEMENT_BYTES;
use super::batch::Batch;
use super::row::{index_codec, key_values, row_decoder};
use crate::codec::existence;
use crate::context::{Environment, InOrder, KeyLock, Reservation};
use crate::error::{Result, error};
use crate::exec::ExecContext;
use crate::plan::BoundTable;
use crate::value::Datum;

/// Maximum number of times that keys are read. Each further read needs a concurrent change to one of the rows.
const ATTEMPTS_MAX: usize = 100;

/// The key of a row in an arbiter index, with the position of that index.
pub(super) type ArbiterKey = (usize, Key);
/// The primary index key of a row, and its value if the row is locked.
type StoredRow = (Key, Bytes);

/// The row that has a key of a unique index.
pub(super) enum Holder {
    /// A row that the statement has inserted or updated.
    Pending,
    /// A stored row, with its entry in the primary index. The value is empty unless the row is locked.
    Stored(Key, Bytes),
}

/// The table of an `ON CONFLICT` clause, and the lock that it takes on conflicting rows.
#[derive(Clone, Copy)]
pub(super) struct Clause<'a> {
    pub(super) target: &'a BoundTable,
    pub(super) lock: Option<Strength>,
    pub(super) context: &'a ExecContext,
}

/// The unique indexes as a statement's earlier rows have left them.
pub(super) struct Conflicts {
    /// The row that has each arbiter key that was read. A key without one is locked.
    stored: HashMap<Key, Option<StoredRow>>,
    /// The lock on the rows in `stored`. It can differ between the clauses of a statement.
    stored_lock: Option<Strength>,
    stored_memory: Reservation,
    /// Whether each key that the statement writes will exist. It is filled on demand, so other statements pay nothing.
    pending: HashMap<Key, bool>,
    pending_memory: Reservation,
    /// The numbers of the batch's deletions and insertions that `pending` reflects.
    seen: (usize, usize),
}

impl Conflicts {
    pub(super) fn new(context: &ExecContext) -> Self {
        Self {
            stored: HashMap::new(),
            stored_lock: None,
            stored_memory: context.memory.reserve(),
            pending: HashMap::new(),
            pending_memory: context.memory.reserve(),
            seen: (0, 0),
        }
    }

    /// Reads the arbiter keys of several rows in few round trips, in place of those read earlier.
    pub(super) async fn prefetch(&mut self, clause: Clause<'_>, rows: &[Vec<ArbiterKey>], batch: &Batch) -> Result<()> {
        self.forget(clause.lock);
        self.catch_up(batch)?;
        let mut order = InOrder::new(rows.len());
        while let Some((part, wait)) = order.part() {
            order.attempt(Box::pin(self.claim(clause, &rows[part], wait)), clause.context.txn()).await?;
        }
        Ok(())
    }

    /// Returns a row that has one of the `keys` of a new row, if `batch` were written.
    pub(super) async fn holder(
        &mut self,
        clause: Clause<'_>,
        keys: Vec<ArbiterKey>,
        batch: &Batch,
    ) -> Result<Option<Holder>> {
        if clause.lock != self.stored_lock {
            self.forget(clause.lock);
        }
        self.catch_up(batch)?;
        self.claim(clause, std::slice::from_ref(&keys), Wait::Block).await?;
        Ok(keys.iter().find_map(|(_, key)| self.known(key).flatten()))
    }

    fn forget(&mut self, lock: Option<Strength>) {
        self.stored.clear();
        self.stored_memory.clear();
        self.stored_lock = lock;
    }

    fn catch_up(&mut self, batch: &Batch) -> Result<()> {
        let (deletions, insertions) = (batch.deletions(), batch.insertions());
        for write in deletions[self.seen.0..].iter().chain(&insertions[self.seen.1..]) {
            self.pending_memory.grow(ELEMENT_BYTES)?;
            // Insertions are written last, so they take precedence.
            *self.pending.entry(write.key.clone()).or_default() |= write.value.is_some();
        }
        self.seen = (deletions.len(), insertions.len());
        Ok(())
    }

    /// Returns the row that has `key`, if any, or `None` if the key has to be read.
    fn known(&self, key: &Key) -> Option<Option<Holder>> {
        if let Some(exists) = self.pending.get(key) {
            return Some(exists.then_some(Holder::Pending));
        }
        let holder = |(row_key, value): &StoredRow| match self.pending.contains_key(row_key) {
            true => Holder::Pending,
            false => Holder::Stored(row_key.clone(), value.clone()),
        };
        self.stored.get(key).map(|row| row.as_ref().map(holder))
    }

    /// Returns the keys that have to be read for those of `rows` that have no known conflict.
    fn unknown_keys(&self, rows: &[Vec<ArbiterKey>]) -> Vec<ArbiterKey> {
        let open = rows.iter().filter(|keys| keys.iter().all(|(_, key)| self.known(key).flatten().is_none()));
        open.flatten().filter(|(_, key)| self.known(key).is_none()).cloned().collect()
    }

    /// Finds a conflict for each of `rows`, or else locks all its keys.
    async fn claim(&mut self, clause: Clause<'_>, rows: &[Vec<ArbiterKey>], wait: Wait) -> Result<()> {
        let txn = clause.context.txn();
        for _ in 0..ATTEMPTS_MAX {
            let keys = self.unknown_keys(rows);
            if keys.is_empty() {
                return Ok(());
            }
            let savepoint = txn.savepoint().await?;
            let is_done = match clause.read(&keys, wait).await? {
                Some(found) => self.remember(keys, found, rows)?,
                None => false,
            };
            if !is_done {
                txn.rollback_and_unlock(savepoint).await?;
            }
            txn.release(savepoint).await;
        }
        Err(error!(SERIALIZATION_FAILURE, "could not serialize access due to concurrent update"))
    }

    /// Records the rows that were `found` for `keys`. Returns false if the locks on the free keys must be released,
    /// because one of `rows` has both a free key and a conflict. With `DO UPDATE`, all arbiters have the same columns.
    fn remember(
        &mut self,
        keys: Vec<ArbiterKey>,
        found: Vec<Option<StoredRow>>,
        rows: &[Vec<ArbiterKey>],
    ) -> Result<bool> {
        let mut free = Vec::new();
        for ((_, key), row) in keys.into_iter().zip(found) {
            let row_bytes = row.as_ref().map_or(0, |(key, value)| key.as_bytes().len() + value.len());
            self.stored_memory.grow(ELEMENT_BYTES + key.as_bytes().len() + row_bytes)?;
            if row.is_some() {
                self.stored.insert(key, row);
            } else {
                free.push(key);
            }
        }
        let are_needed = self.stored_lock.is_some() || self.unknown_keys(rows).len() == free.len();
        if are_needed {
            self.stored.extend(free.into_iter().map(|key| (key, None)));
        }
        Ok(are_needed)
    }
}

impl Clause<'_> {
    /// Returns the row that has each of `keys`, and locks it or else the key. Returns `None` if a row has lost its key
    /// before it was locked.
    async fn read(self, keys: &[ArbiterKey], wait: Wait) -> Result<Option<Vec<Option<StoredRow>>>> {
        let Self { target, lock, context } = self;
        let entry_keys = keys.iter().map(|(_, key)| key.clone()).collect();
        // Only the row that an entry belongs to is used, so an update of its columns must not invalidate this read.
        let txn = context.txn().projected(Some(existence()));
        let entries = txn.lock_in_order(entry_keys, KeyLock::Absent, wait).await?;
        let mut found: Vec<Option<StoredRow>> = Vec::with_capacity(keys.len());
        for ((position, key), entry) in keys.iter().zip(entries) {
            let row_key = entry.map(|entry| index_codec(&target.table, *position).primary_key(key, &entry.value));
            found.push(row_key.transpose()?.map(|key| (key.detached(), Bytes::new())));
        }
        let Some(strength) = lock else { return Ok(Some(found)) };

        let row_keys = found.iter().flatten().map(|(key, _)| key.clone()).collect();
        let mut rows = context.txn().lock_in_order(row_keys, KeyLock::Present(strength), wait).await?.into_iter();
        let decode = row_decoder(&target.table)?;
        for (arbiter, holder) in keys.iter().zip(&mut found) {
            let Some((row_key, value)) = holder else { continue };
            let Some(row) = rows.next().flatten() else { return Ok(None) };
            if arbiter.0 > 0 {
                let current = arbiter_keys(target, &[arbiter.0], &decode(row_key, &row.value)?, &context.env)?;
                if current.first() != Some(arbiter) {
                    return Ok(None);
                }
            }
            *value = row.value;
        }
        Ok(Some(found))
    }
}

/// Returns the keys that `row` needs for itself in the indexes at the positions `arbiters`, each with its position.
pub(super) fn arbiter_keys(
    target: &BoundTable,
    arbiters: &[usize],
    row: &[Datum],
    env: &Environment,
) -> Result<Vec<ArbiterKey>> {
    let mut keys = Vec::new();
    for &position in arbiters {
        if let Some(values) = key_values(target, position, row, env)? {
            keys.extend(index_codec(&target.table, position).unique_key(&values)?.map(|key| (position, key)));
        }
    }
    Ok(keys)
}
