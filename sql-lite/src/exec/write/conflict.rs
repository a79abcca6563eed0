//! Finds the rows that `INSERT ... ON CONFLICT` conflicts with.
//!
//! The arbiters' keys are locked exclusively whether they exist or not, so the result holds until the transaction ends.

use std::collections::HashMap;

use bytes::Bytes;
use flotilla_types::{Key, Strength, Wait};

use super::ELEMENT_BYTES;
use super::batch::Batch;
use super::row::{index_codec, key_values};
use crate::context::{Environment, Reservation};
use crate::error::Result;
use crate::exec::ExecContext;
use crate::plan::BoundTable;
use crate::value::Datum;

/// The row that has a key of a unique index.
pub(super) enum Holder {
    /// A row that the statement has inserted or updated.
    Pending,
    /// A stored row, with its entry in the primary index.
    Stored(Key, Bytes),
}

/// The unique indexes as a statement's earlier rows have left them.
pub(super) struct Conflicts {
    /// The keys that have been read and locked.
    stored: HashMap<Key, Option<Bytes>>,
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
            stored_memory: context.memory.reserve(),
            pending: HashMap::new(),
            pending_memory: context.memory.reserve(),
            seen: (0, 0),
        }
    }

    /// Reads arbiter keys and the rows that they point to in two round trips, in place of those read earlier.
    pub(super) async fn prefetch(
        &mut self,
        target: &BoundTable,
        keys: &[(usize, Key)],
        context: &ExecContext,
    ) -> Result<()> {
        self.stored.clear();
        self.stored_memory.clear();
        self.read(keys.iter().map(|(_, key)| key.clone()).collect(), context).await?;
        let row_keys = keys.iter().filter_map(|(position, key)| self.row_key(target, *position, key).transpose());
        let row_keys = row_keys.collect::<Result<_>>()?;
        self.read(row_keys, context).await
    }

    /// Returns the row that has `key` in the index at `position`, if `batch` were written.
    pub(super) async fn holder(
        &mut self,
        target: &BoundTable,
        (position, key): (usize, Key),
        batch: &Batch,
        context: &ExecContext,
    ) -> Result<Option<Holder>> {
        self.catch_up(batch)?;
        if let Some(exists) = self.pending.get(&key) {
            return Ok(exists.then_some(Holder::Pending));
        }
        self.read(vec![key.clone()], context).await?;
        let Some(row_key) = self.row_key(target, position, &key)? else { return Ok(None) };
        if self.pending.contains_key(&row_key) {
            return Ok(Some(Holder::Pending));
        }
        self.read(vec![row_key.clone()], context).await?;
        Ok(self.stored.get(&row_key).cloned().flatten().map(|value| Holder::Stored(row_key, value)))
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

    /// Returns the primary index key that an entry points to, if it has been read and exists.
    fn row_key(&self, target: &BoundTable, position: usize, key: &Key) -> Result<Option<Key>> {
        let value = self.stored.get(key).and_then(Option::as_ref);
        value.map(|value| index_codec(&target.table, position).primary_key(key, value)).transpose()
    }

    async fn read(&mut self, mut keys: Vec<Key>, context: &ExecContext) -> Result<()> {
        keys.retain(|key| !self.stored.contains_key(key));
        let values = context.txn().get_many(keys.clone(), Some(Strength::Exclusive), Wait::Block).await?;
        for (key, value) in keys.into_iter().zip(values) {
            self.stored_memory.grow(ELEMENT_BYTES + key.as_bytes().len() + value.as_ref().map_or(0, Bytes::len))?;
            self.stored.insert(key, value);
        }
        Ok(())
    }
}

/// Returns the keys that `row` needs for itself in the indexes at the positions `arbiters`, each with its position.
pub(super) fn arbiter_keys(
    target: &BoundTable,
    arbiters: &[usize],
    row: &[Datum],
    env: &Environment,
) -> Result<Vec<(usize, Key)>> {
    let mut keys = Vec::new();
    for &position in arbiters {
        if let Some(values) = key_values(target, position, row, env)? {
            keys.extend(index_codec(&target.table, position).unique_key(&values)?.map(|key| (position, key)));
        }
    }
    Ok(keys)
}
