//! Turns changes of rows into KV writes, and enforces unique indexes.
//!
//! All deletions are written before all insertions. Uniqueness is thus checked on the result of the whole batch, as the
//! SQL standard specifies, and does not depend on the order of the rows.

use std::sync::Arc;

use flotilla_kv::KeyWrite;
use flotilla_types::{Key, Strength, Wait};

use super::ELEMENT_BYTES;
use super::row::{Entry, index_codec, unique_violation};
use crate::codec::storage_span;
use crate::context::{Environment, Reservation, Transaction};
use crate::error::{Result, SqlError};
use crate::exec::ExecContext;
use crate::plan::BoundTable;
use crate::schema::IndexState;
use crate::value::Datum;

/// The insertion, update or deletion of one row.
pub(super) struct Change {
    pub(super) target: Arc<BoundTable>,
    pub(super) old: Option<Vec<Datum>>,
    pub(super) new: Option<Vec<Datum>>,
}

/// The old entry of a row in a unique index that is being built. If the build has not reached the row yet, the key may
/// belong to a duplicate of it. Deleting that entry would hide the duplicate from the build.
struct UncertainEntry {
    target: Arc<BoundTable>,
    position: usize,
    key: Key,
    row_key: Key,
}

/// Changes, of which no two affect the same row, and the writes that apply them.
pub(super) struct Batch {
    changes: Vec<Change>,
    deletions: Vec<KeyWrite>,
    insertions: Vec<KeyWrite>,
    uncertain: Vec<UncertainEntry>,
    memory: Reservation,
}

impl Batch {
    pub(super) fn new(context: &ExecContext) -> Self {
        let memory = context.memory.reserve();
        Self { changes: Vec::new(), deletions: Vec::new(), insertions: Vec::new(), uncertain: Vec::new(), memory }
    }

    pub(super) fn changes(&self) -> &[Change] {
        &self.changes
    }

    pub(super) fn deletions(&self) -> &[KeyWrite] {
        &self.deletions
    }

    pub(super) fn insertions(&self) -> &[KeyWrite] {
        &self.insertions
    }

    pub(super) fn reserve(&mut self, bytes: usize) -> Result<()> {
        self.memory.grow(bytes)
    }

    /// Adds a change to all indexes of its table.
    pub(super) fn add(&mut self, change: Change, env: &Environment) -> Result<()> {
        let positions = 0..change.target.indexes.len();
        self.add_to_indexes(change, positions, env)
    }

    pub(super) fn add_to_indexes(
        &mut self,
        change: Change,
        mut positions: impl Iterator<Item = usize>,
        env: &Environment,
    ) -> Result<()> {
        for row in change.old.iter().chain(&change.new) {
            self.memory.hold(row)?;
            self.memory.grow(ELEMENT_BYTES)?;
        }
        positions.try_for_each(|position| self.add_to_index(&change, position, env))?;
        self.changes.push(change);
        Ok(())
    }

    fn add_to_index(&mut self, change: &Change, position: usize, env: &Environment) -> Result<()> {
        let Change { target, old: old_row, new: new_row } = change;
        let entry = |row: Option<&[Datum]>| row.map_or(Ok(None), |row| Entry::of(target, position, row, env));
        let (old, mut new) = (entry(old_row.as_deref())?, entry(new_row.as_deref())?);
        let is_public = target.table.indexes[position].state == IndexState::Public;
        // The row itself is written even if it is unchanged, so that concurrent updates of it conflict.
        if position > 0 && is_public && old == new {
            return Ok(());
        }
        let bytes = |entry: &Entry| ELEMENT_BYTES + entry.key.as_bytes().len() + entry.value.len();
        self.memory.grow(old.iter().chain(&new).map(bytes).sum())?;
        if let Some((old, old_row)) = old.zip(old_row.as_ref()) {
            if old.may_collide && !is_public {
                let row_key = index_codec(&target.table, 0).row_key(old_row)?;
                self.uncertain.push(UncertainEntry { target: target.clone(), position, key: old.key, row_key });
            } else if let Some(new) = new.as_mut().filter(|new| new.key == old.key) {
                new.may_collide = false;
            } else {
                self.deletions.push(deletion(old.key));
            }
        }
        if let Some(Entry { key, value, may_collide }) = new {
            self.insertions.push(KeyWrite { key, value: Some(value), must_be_absent: may_collide });
        }
        Ok(())
    }

    /// Applies the changes in the statement's transaction. Afterwards only [`Self::changes`] is left.
    pub(super) async fn write(&mut self, context: &ExecContext) -> Result<()> {
        self.resolve_uncertain(context.txn()).await?;
        let mut writes = std::mem::take(&mut self.deletions);
        writes.append(&mut self.insertions);
        self.send(writes, context.txn(), &context.env).await
    }

    /// Sends writes of this batch, and reports a key that exists as a unique violation.
    pub(super) async fn send(&self, writes: Vec<KeyWrite>, txn: &Transaction, env: &Environment) -> Result<()> {
        let Some(key) = txn.write_many(writes).await? else { return Ok(()) };
        for Change { target, new, .. } in &self.changes {
            let table = &target.table;
            let position =
                table.indexes.iter().position(|index| storage_span(table.header.id, index.storage).contains(&key));
            if let Some((position, row)) = position.zip(new.as_ref())
                && Entry::of(target, position, row, env)?.is_some_and(|entry| entry.key == key)
            {
                return Err(unique_violation(target, position, row, env));
            }
        }
        Err(SqlError::internal("no row has the duplicate key"))
    }

    /// Deletes those uncertain entries that belong to the changed row.
    async fn resolve_uncertain(&mut self, txn: &Transaction) -> Result<()> {
        let keys = self.uncertain.iter().map(|entry| entry.key.clone()).collect();
        let values = txn.get_many(keys, Some(Strength::Exclusive), Wait::Block).await?;
        for (entry, value) in self.uncertain.drain(..).zip(values) {
            let Some(value) = value else { continue };
            if index_codec(&entry.target.table, entry.position).primary_key(&entry.key, &value)? == entry.row_key {
                self.deletions.push(deletion(entry.key));
            }
        }
        Ok(())
    }
}

const fn deletion(key: Key) -> KeyWrite {
    KeyWrite { key, value: None, must_be_absent: false }
}
