//! Turns changes of rows into KV writes, and enforces unique indexes.
//!
//! All deletions are written before all insertions. Uniqueness is thus checked on the result of the whole batch, as the
//! SQL standard specifies, and does not depend on the order of the rows.
//!
//! Only rows and the entries of unique indexes are locked. Any other key contains the key of a row that the transaction
//! has locked, or a new row id, so no other transaction can write it, and its write needs no request.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_kv::{KeyWrite, KvError};
use flotilla_types::{Key, Strength, Wait};

use super::ELEMENT_BYTES;
use super::row::{Entry, index_codec, unique_violation};
use crate::codec::storage_span;
use crate::context::{Environment, KeyLock, Reservation, Transaction};
use crate::error::{Result, SqlError};
use crate::exec::{ExecContext, moves};
use crate::plan::BoundTable;
use crate::schema::{IndexState, Oid};
use crate::value::Datum;

/// The insertion, update or deletion of one row. The transaction must have locked an old row: with `Strength::Removal`
/// to delete it, and with at least `Strength::NoKeyExclusive` to update it.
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
    /// The writes of the keys that are locked.
    deletions: Vec<KeyWrite>,
    insertions: Vec<KeyWrite>,
    /// The writes of the other keys.
    covered_deletions: Vec<(Key, Option<Bytes>)>,
    covered_insertions: Vec<(Key, Option<Bytes>)>,
    /// The keys that still need `Strength::Removal`: rows whose key columns change, and removed unique entries.
    removed: Vec<Key>,
    /// The table, the old key and the new key of each row whose primary key changes.
    moved: Vec<(Oid, Key, Key)>,
    uncertain: Vec<UncertainEntry>,
    memory: Reservation,
}

impl Batch {
    pub(super) fn new(context: &ExecContext) -> Self {
        Self {
            changes: Vec::new(),
            deletions: Vec::new(),
            insertions: Vec::new(),
            covered_deletions: Vec::new(),
            covered_insertions: Vec::new(),
            removed: Vec::new(),
            moved: Vec::new(),
            uncertain: Vec::new(),
            memory: context.memory.reserve(),
        }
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

    /// Returns the number of entries that the batch inserts or replaces.
    pub(super) fn entry_count(&self) -> usize {
        self.insertions.len() + self.covered_insertions.len()
    }

    pub(super) fn reserve(&mut self, bytes: usize) -> Result<()> {
        self.memory.grow(bytes)
    }

    /// Adds a change to all indexes of its table.
    pub(super) fn add(&mut self, change: Change, env: &Environment) -> Result<()> {
        let table = &change.target.table;
        if let (Some(old), Some(new)) = (&change.old, &change.new)
            && table.key_positions().any(|position| old[position] != new[position])
        {
            self.memory.grow(ELEMENT_BYTES)?;
            self.removed.push(index_codec(table, 0).row_key(old)?);
        }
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
        let state = target.table.indexes[position].state;
        let is_public = state == IndexState::Public;
        if state == IndexState::DeleteOnly {
            new = None;
        }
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
                self.remove(change, position, old, new.as_ref())?;
            }
        }
        if let Some(Entry { key, value, may_collide }) = new {
            if may_collide || (position == 0 && old_row.is_some()) {
                self.insertions.push(KeyWrite { key, value: Some(value), must_be_absent: may_collide });
            } else {
                self.covered_insertions.push((key, Some(value)));
            }
        }
        Ok(())
    }

    /// Deletes the entry `old` from the index at `position`, where `change` gives the row the entry `new` instead.
    fn remove(&mut self, change: &Change, position: usize, old: Entry, new: Option<&Entry>) -> Result<()> {
        if position > 0 && !old.may_collide {
            self.covered_deletions.push((old.key, None));
            return Ok(());
        }
        if position > 0 {
            self.removed.push(old.key.clone());
        } else if let Some(new) = new {
            self.memory.grow(2 * ELEMENT_BYTES + old.key.as_bytes().len() + new.key.as_bytes().len())?;
            self.moved.push((change.target.table.header.id, old.key.clone(), new.key.clone()));
        }
        self.deletions.push(deletion(old.key));
        Ok(())
    }

    /// Applies the changes in the statement's transaction. Afterwards only [`Self::changes`] is left.
    pub(super) async fn write(&mut self, context: &ExecContext) -> Result<()> {
        let txn = context.txn();
        txn.lock_in_order(std::mem::take(&mut self.removed), KeyLock::Present(Strength::Removal), Wait::Block).await?;
        self.resolve_uncertain(txn).await?;
        self.send(txn, &context.env).await?;
        (self.deletions, self.insertions) = (Vec::new(), Vec::new());
        (self.covered_deletions, self.covered_insertions) = (Vec::new(), Vec::new());
        if self.moved.is_empty() {
            return Ok(());
        }
        // All locks are held by now, so this is later than any earlier move from or to these keys.
        let now = txn.router().clock().now().map_err(KvError::from)?;
        let markers: Vec<(Key, Option<Bytes>)> = std::mem::take(&mut self.moved)
            .into_iter()
            .filter_map(|(table, old, new)| Some((moves::marker(table, &old, &new, now)?, None)))
            .collect();
        txn.write_covered(&markers).await
    }

    /// Writes the entries in `txn`, and reports a key that exists as a unique violation.
    pub(super) async fn send(&self, txn: &Transaction, env: &Environment) -> Result<()> {
        let absent = self.keys_to_check(env)?;
        let rows = txn.lock_in_order(absent, KeyLock::AbsentUpToRow, Wait::Block).await?;
        if let Some(row) = rows.iter().flatten().next() {
            return Err(self.violation(&row.key, env)?);
        }
        let unchecked = |write: &KeyWrite| KeyWrite { must_be_absent: false, ..write.clone() };
        let writes = self.deletions.iter().chain(&self.insertions).map(unchecked).collect();
        txn.write_many(writes).await?;
        txn.write_covered(&self.covered_deletions).await?;
        txn.write_covered(&self.covered_insertions).await
    }

    /// Returns the keys that must be absent and that the batch does not delete, in the order of the rows.
    fn keys_to_check(&self, env: &Environment) -> Result<Vec<Key>> {
        let deleted: HashSet<&Key> = self.deletions.iter().map(|write| &write.key).collect();
        let (mut inserted, mut keys) = (HashSet::new(), Vec::new());
        for KeyWrite { key, .. } in self.insertions.iter().filter(|write| write.must_be_absent) {
            if !inserted.insert(key) {
                return Err(self.violation(key, env)?);
            }
            if !deleted.contains(key) {
                keys.push(key.clone());
            }
        }
        Ok(keys)
    }

    /// Returns the unique violation of the row that has the entry `key`.
    fn violation(&self, key: &Key, env: &Environment) -> Result<SqlError> {
        for Change { target, new, .. } in &self.changes {
            let table = &target.table;
            let position =
                table.indexes.iter().position(|index| storage_span(table.header.id, index.storage).contains(key));
            if let Some((position, row)) = position.zip(new.as_ref())
                && Entry::of(target, position, row, env)?.is_some_and(|entry| entry.key == *key)
            {
                return Ok(unique_violation(target, position, row, env));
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
