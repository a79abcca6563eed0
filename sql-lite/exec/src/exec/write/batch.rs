//! Turns changes of rows into KV writes.
//!
//! Only rows and the entries of unique indexes are locked. Any other key is *covered*: it contains the key of a row
//! that the transaction has locked, or a new row id, so no other transaction can write it, and it needs no request.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_kv::{KeyWrite, KvError};
use flotilla_sql_functions::context::{Environment, Reservation};
use flotilla_sql_planner::plan::BoundTable;
use flotilla_sql_types::codec::{storage_span, without_region};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{IndexState, Table};
use flotilla_sql_types::value::Datum;
use flotilla_types::{Isolation, Key, Row, Strength, Timestamp, Wait};

use super::ELEMENT_BYTES;
use super::row::{Entry, EntryEncoder, has_row_id, index_codec};
use super::unique::{Claim, claim_in_order, needs_claim, table_of};
use crate::exec::{ExecContext, moves};
use crate::transaction::{KeyLock, Transaction};

/// The insertion, update or deletion of one row. The transaction must have locked an old row: with `Strength::Removal`
/// to delete it, and with at least `Strength::NoKeyExclusive` to update it.
#[derive(Clone, Copy)]
pub(super) struct Change<'a> {
    pub(super) target: &'a Arc<BoundTable>,
    pub(super) old: Option<&'a [Datum]>,
    pub(super) new: Option<&'a [Datum]>,
}

/// The old entry of a row in a unique index that is being built. If the build has not reached the row yet, the key may
/// belong to a duplicate of it. Deleting that entry would hide the duplicate from the build.
struct UncertainEntry {
    target: Arc<BoundTable>,
    position: usize,
    key: Key,
    row_key: Key,
}

/// The writes for changes of which no two affect the same row.
pub(super) struct Batch {
    /// The writes of the keys that are locked.
    pub(super) deletions: Vec<KeyWrite>,
    pub(super) insertions: Vec<KeyWrite>,
    /// The keys among `insertions` that must be absent in all other regions too.
    pub(super) claimed: BTreeSet<Key>,
    /// The writes of the covered keys, except those in `new_key_entries`.
    pub(super) covered: Vec<(Key, Option<Bytes>)>,
    /// The covered entries of rows that take a new primary key. If another row still has that key, it may also have
    /// such an entry, so these must be written after its deletion.
    pub(super) new_key_entries: Vec<(Key, Option<Bytes>)>,
    /// Whether some of `insertions` must also wait for that deletion. In an index that is being built, the other row's
    /// entry may be missing, so no collision would show that.
    pub(super) has_dependent_insertions: bool,
    /// The old and the new key of each row whose primary key changes.
    pub(super) moved: Vec<(Key, Key)>,
    /// The keys that need `Strength::Removal`: rows whose key columns change, and removed unique entries.
    removed: Vec<Key>,
    /// Those of `removed` for which no deletion is written, because a row has the key afterwards.
    rekeyed: Vec<Key>,
    uncertain: Vec<UncertainEntry>,
    pub(super) encoder: EntryEncoder,
    memory: Reservation,
}

impl Batch {
    pub(super) fn new(context: &ExecContext) -> Self {
        Self {
            deletions: Vec::new(),
            insertions: Vec::new(),
            claimed: BTreeSet::new(),
            covered: Vec::new(),
            new_key_entries: Vec::new(),
            has_dependent_insertions: false,
            moved: Vec::new(),
            removed: Vec::new(),
            rekeyed: Vec::new(),
            uncertain: Vec::new(),
            encoder: EntryEncoder::default(),
            memory: context.memory.reserve(),
        }
    }

    /// Returns the memory of the writes, in bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// Adds a change to all indexes of its table.
    pub(super) fn add(&mut self, change: Change<'_>, env: &Environment) -> Result<()> {
        let has_new_key = self.add_row(change, env)?;
        let table = &*change.target.table;
        for position in 1..table.indexes.len() {
            if !change.old.zip(change.new).is_some_and(|(old, new)| keeps_entry(table, position, old, new)) {
                self.add_to_index(change, position, has_new_key, env)?;
            }
        }
        Ok(())
    }

    /// Adds a change to the primary index. Returns whether the row takes a key that another one may have.
    fn add_row(&mut self, change: Change<'_>, env: &Environment) -> Result<bool> {
        let Change { target, old, new } = change;
        let table = &*target.table;
        let old_key = old.map(|row| self.encoder.row_key(table, row)).transpose()?;
        let entry = new.map_or(Ok(None), |row| self.encoder.entry(target, 0, row, env))?;
        let keeps_key = old_key.as_ref() == entry.as_ref().map(|entry| &entry.key);
        if let (Some(old), Some(new), Some(key)) = (old, new, &old_key)
            && table.key_positions().any(|position| old[position] != new[position])
        {
            self.memory.grow(ELEMENT_BYTES)?;
            self.removed.push(key.clone());
            self.rekeyed.extend(keeps_key.then(|| key.clone()));
        }
        if let Some(key) = old_key.filter(|_| !keeps_key) {
            self.memory.grow(ELEMENT_BYTES + key.as_bytes().len())?;
            self.moved.extend(entry.as_ref().map(|entry| (key.clone(), entry.key.clone())));
            self.deletions.push(deletion(key));
        }
        // The row is written even if it is unchanged, so that concurrent updates of it conflict.
        let Some(Entry { key, value, .. }) = entry else { return Ok(false) };
        env.statement_memory.allow_for_row(value.len());
        self.memory.grow(ELEMENT_BYTES + key.as_bytes().len() + value.len())?;
        let has_new_key = !keeps_key && !has_row_id(table);
        if has_new_key {
            self.add_claim(change, 0, &key)?;
        }
        if has_new_key || old.is_some() {
            self.insertions.push(KeyWrite { key, value: Some(value), must_be_absent: has_new_key });
        } else {
            self.covered.push((key, Some(value)));
        }
        Ok(has_new_key)
    }

    fn add_to_index(
        &mut self,
        change: Change<'_>,
        position: usize,
        has_new_key: bool,
        env: &Environment,
    ) -> Result<()> {
        let target = change.target;
        let mut entry =
            |row: Option<&[Datum]>| row.map_or(Ok(None), |row| self.encoder.entry(target, position, row, env));
        let state = target.table.indexes[position].state;
        let is_public = state == IndexState::Public;
        let (old, mut new) = (entry(change.old)?, entry(change.new.filter(|_| state != IndexState::DeleteOnly))?);
        if is_public && old == new {
            return Ok(());
        }
        let bytes = |entry: &Entry| ELEMENT_BYTES + entry.key.as_bytes().len() + entry.value.len();
        self.memory.grow(old.iter().chain(&new).map(bytes).sum())?;
        if let Some((old, old_row)) = old.zip(change.old) {
            if old.may_collide && !is_public {
                let row_key = index_codec(&target.table, 0).row_key(old_row)?;
                self.uncertain.push(UncertainEntry { target: Arc::clone(target), position, key: old.key, row_key });
            } else if let Some(Entry { key, value, .. }) = new.take_if(|new| new.key == old.key) {
                self.covered.push((key, Some(value)));
            } else if old.may_collide {
                self.removed.push(old.key.clone());
                self.deletions.push(deletion(old.key));
            } else {
                self.covered.push((old.key, None));
            }
        }
        match new {
            Some(Entry { key, value, may_collide: true }) => {
                self.has_dependent_insertions |= has_new_key && !is_public;
                self.add_claim(change, position, &key)?;
                self.insertions.push(KeyWrite { key, value: Some(value), must_be_absent: true });
            }
            Some(Entry { key, value, .. }) if has_new_key => self.new_key_entries.push((key, Some(value))),
            Some(Entry { key, value, .. }) => self.covered.push((key, Some(value))),
            None => {}
        }
        Ok(())
    }

    /// Records that `key`, which is new in the index at `position`, needs a claim, unless it cannot have a duplicate.
    fn add_claim(&mut self, Change { target, old, .. }: Change<'_>, position: usize, key: &Key) -> Result<()> {
        let Some(homing) = &target.table.homing else { return Ok(()) };
        if needs_claim(&target.table, position, if old.is_none() { &target.random_columns } else { &[] }) {
            self.memory.grow(homing.regions.len() * (ELEMENT_BYTES + key.as_bytes().len()))?;
            self.claimed.insert(key.clone());
        }
        Ok(())
    }

    /// Returns the primary index entries of a batch that only inserts into `table`, in their order.
    pub(super) fn inserted_rows(&self, table: &Table) -> Vec<(&Key, &Bytes)> {
        let rows = storage_span(table.header.id, table.primary_index().storage);
        let locked = self.insertions.iter().map(|write| (&write.key, &write.value));
        let writes = locked.chain(self.covered.iter().map(|(key, value)| (key, value)));
        let writes = writes.filter(|(key, _)| rows.contains(key));
        writes.filter_map(|(key, value)| Some((key, value.as_ref()?))).collect()
    }

    /// Writes the only batch of a statement: locks its keys in order, and leaves the values in the transaction's write
    /// buffer. If a key that must be absent exists, returns its write instead.
    pub(super) async fn write(&mut self, tables: &[Arc<Table>], txn: &Transaction) -> Result<Option<KeyWrite>> {
        // Most statements need few of these steps, whose futures are costly to create.
        if !self.removed.is_empty() {
            txn.find_rows(&self.removed, Some(KeyLock::Present(Strength::Removal))).await?;
        }
        self.resolve_uncertain(txn).await?;
        if self.insertions.iter().any(|write| write.must_be_absent)
            && let Some(duplicate) = self.lock_new_keys(tables, txn).await?
        {
            return Ok(Some(duplicate));
        }
        let mut writes = std::mem::take(&mut self.insertions);
        writes.iter_mut().for_each(|write| write.must_be_absent = false);
        if !self.deletions.is_empty() {
            writes.splice(..0, std::mem::take(&mut self.deletions));
        }
        if !writes.is_empty() {
            txn.write_many(writes).await?;
        }
        self.covered.append(&mut self.new_key_entries);
        if !self.covered.is_empty() {
            txn.write_covered(&self.covered).await?;
        }
        if !self.moved.is_empty() {
            let now = move_time(txn)?;
            let markers: Vec<(Key, Option<Bytes>)> =
                self.moved.iter().filter_map(|(old, new)| Some((moves::marker(old, new, now)?, None))).collect();
            txn.write_covered(&markers).await?;
        }
        Ok(None)
    }

    /// Locks the keys that must be absent, in the order of the rows. If one exists, returns its write.
    pub(super) async fn lock_new_keys(&self, tables: &[Arc<Table>], txn: &Transaction) -> Result<Option<KeyWrite>> {
        let absent = match self.keys_to_check() {
            Ok(keys) => keys,
            Err(duplicate) => return Ok(Some(duplicate.clone())),
        };
        let existing = if self.claimed.is_empty() {
            txn.lock_in_order(absent, KeyLock::AbsentUpToRow, Wait::Block).await?.into_iter().flatten().next()
        } else {
            Box::pin(self.claim_keys(tables, txn)).await?
        };
        let Some(key) = existing.map(|row| without_region(&row.key)) else { return Ok(None) };
        let write = self.insertions.iter().find(|write| without_region(&write.key) == key);
        write.cloned().map(Some).ok_or_else(|| SqlError::internal("no row has the duplicate key"))
    }

    /// Locks the keys that must be absent and that the batch does not delete, and those of `claimed` in all regions.
    /// Returns the first entry that has one of them.
    async fn claim_keys(&self, tables: &[Arc<Table>], txn: &Transaction) -> Result<Option<Row>> {
        let deleted: HashSet<&Key> = self.deletions.iter().map(|write| &write.key).collect();
        let mut claims = Vec::new();
        for KeyWrite { key, .. } in self.insertions.iter().filter(|write| write.must_be_absent) {
            if claims.is_empty() {
                // A transaction record in another region would add a round trip to the commit.
                txn.prefer_anchor(key).await?;
            }
            let is_claimed = self.claimed.contains(key);
            let mut claim =
                if is_claimed { Claim::everywhere(table_of(key, tables)?, key, txn) } else { Claim::only(key) };
            claim.keys.retain(|key| !deleted.contains(key));
            claims.push(claim);
        }
        Ok(claim_in_order(&claims, txn).await?.map(|(_, row)| row))
    }

    /// Takes the locks that a batch needs before it is streamed. A streamed deletion is its own lock.
    ///
    /// If the statement `only_inserts`, its new keys are locked in order, so that it cannot deadlock with one that
    /// inserts them in the same order. SERIALIZABLE would record those keys as reads, and merge many of them into spans
    /// that conflict with other keys.
    pub(super) async fn prepare_stream(&mut self, only_inserts: bool, txn: &Transaction) -> Result<()> {
        if !self.moved.is_empty() {
            // A row that takes the old key of another one replaces its deletion, which then is no lock.
            let inserted: HashSet<&Key> = self.insertions.iter().map(|write| &write.key).collect();
            self.rekeyed.extend(self.moved.iter().map(|(old, _)| old).filter(|old| inserted.contains(*old)).cloned());
        }
        txn.find_rows(&self.rekeyed, Some(KeyLock::Present(Strength::Removal))).await?;
        if only_inserts && txn.isolation() != Isolation::Serializable {
            let unique = self.insertions.iter().filter(|write| write.must_be_absent);
            let keys: Vec<Key> = unique.map(|write| write.key.clone()).collect();
            txn.find_rows(&keys, Some(KeyLock::Absent)).await?;
        }
        self.resolve_uncertain(txn).await
    }

    /// Returns the keys that must be absent and that the batch does not delete, in the order of the rows. The error is
    /// a write whose key the batch has inserted already.
    fn keys_to_check(&self) -> Result<Vec<Key>, &KeyWrite> {
        let deleted: HashSet<&Key> = self.deletions.iter().map(|write| &write.key).collect();
        let (mut inserted, mut keys) = (HashSet::new(), Vec::new());
        for write in self.insertions.iter().filter(|write| write.must_be_absent) {
            if self.insertions.len() > 1 && !inserted.insert(without_region(&write.key)) {
                return Err(write);
            }
            if !deleted.contains(&write.key) {
                keys.push(write.key.clone());
            }
        }
        Ok(keys)
    }

    /// Deletes those uncertain entries that do not belong to another row. An absent one gets a tombstone too, by which
    /// the build knows that the row has changed since it was scanned.
    async fn resolve_uncertain(&mut self, txn: &Transaction) -> Result<()> {
        if self.uncertain.is_empty() {
            return Ok(());
        }
        let keys = self.uncertain.iter().map(|entry| entry.key.clone()).collect();
        let values = Box::pin(txn.get_many(keys, Some(Strength::Exclusive), Wait::Block)).await?;
        for (entry, value) in self.uncertain.drain(..).zip(values) {
            let codec = index_codec(&entry.target.table, entry.position);
            let owner = value.map(|value| codec.primary_key(&entry.key, &value)).transpose()?;
            if owner.is_none_or(|owner| owner == entry.row_key) {
                self.deletions.push(deletion(entry.key));
            }
        }
        Ok(())
    }
}

/// Returns the time for the move markers of a statement. It must hold all its locks, so that this is later than any
/// earlier move from or to its keys.
pub(super) fn move_time(txn: &Transaction) -> Result<Timestamp> {
    Ok(txn.router().clock().now().map_err(KvError::from)?)
}

pub(super) const fn deletion(key: Key) -> KeyWrite {
    KeyWrite { key, value: None, must_be_absent: false }
}

/// Returns whether an update certainly needs no write in the index at `position`. This saves encoding both entries.
fn keeps_entry(table: &Table, position: usize, old: &[Datum], new: &[Datum]) -> bool {
    let (index, primary) = (&table.indexes[position], table.primary_index());
    let keys = index.key_columns().chain(primary.key_columns()).chain(table.region_column());
    let mut stored = keys.chain(index.include.iter().copied());
    index.state == IndexState::Public
        && index.expressions().next().is_none()
        && stored.all(|id| table.position(id).is_ok_and(|at| old[at].is_identical(&new[at])))
}
