//! Lets a transaction that keeps its snapshot use tables whose descriptors are newer than that snapshot (ADR 0088).
//!
//! Every statement resolves names in the current catalog. Most schema changes leave the stored rows as they are, so the
//! current descriptor also decodes the rows of an older snapshot. The exception is *new storage*: an index that was
//! created, replaced or completed after the snapshot. Bulk operations fill such storage below the commit of its
//! descriptor, so an older snapshot would find any part of the entries in it.
//!
//! | new storage | the statement only reads the table | it also writes or locks rows |
//! |---|---|---|
//! | a secondary index | is planned without it | the same, but a unique index moves the snapshot |
//! | all, of a new table | sees no rows | sees the transaction's own rows |
//! | all, after `TRUNCATE`, a load or a rewrite | reads the former storage | moves the snapshot if that had rows |
//!
//! The rows of an older snapshot also need not satisfy a *new constraint*. [`at_snapshot`] lists those that plans rely
//! on.
//!
//! A statement that must not read new storage, or rely on a new constraint, is planned again with a *substitute* for
//! the descriptor. *Moving the snapshot* above the current catalog is a read refresh. It fails with SQLSTATE 40001 if
//! anything that the transaction has read has changed, so the transaction sees either all of the creator's writes or
//! none.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_kv::ScanRequest;
use flotilla_sql_types::codec::storage_span;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Descriptor, Index, IndexState, Oid, Snapshot, StorageId, Table};
use flotilla_types::{Isolation, KeySpan, Timestamp};
use parking_lot::Mutex;

use super::cache::{Catalog, Version};
use super::keys;
use crate::transaction::{Transaction, owners};

/// What a statement does with the rows of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowUse {
    Read,
    /// Inserts rows, and reads none.
    Insert,
    /// Reads rows, and writes or locks some.
    Change,
    /// Enforces a foreign key. A search for children is correct even if the snapshot shows only some entries of new
    /// storage, because its locks and guards conflict with the others. A lookup of a parent would miss it.
    Constraint,
}

/// What a transaction has changed so far, with regard to one table. If several variants apply, the last one is used.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnChange {
    Nothing,
    OtherTables,
    Definition,
    Rows,
}

/// A table that a statement is about to use.
pub(super) struct TableUse {
    /// The descriptor with the transaction's own changes.
    pub(super) table: Arc<Table>,
    /// The catalog version of the statement.
    pub(super) current: Arc<Version>,
    pub(super) row_use: RowUse,
    pub(super) change: OwnChange,
    /// Whether the statement can be planned again with a substitute.
    pub(super) may_substitute: bool,
}

/// Decides how a transaction uses the tables that have changed since its snapshot. It is created when a statement gets
/// a later catalog version than the transaction's first statement did.
pub(super) struct NewerTables {
    catalog: Catalog,
    txn: Transaction,
    state: Mutex<State>,
}

struct State {
    /// The catalog at the read timestamp, as of the last call of [`NewerTables::catalog_at_snapshot`].
    visible: Arc<Version>,
    /// The descriptors with which the current statement is planned instead of the real ones.
    substitutes: Vec<Arc<Table>>,
    /// The tables whose new storage a statement has read without moving the snapshot.
    read_tables: BTreeSet<Oid>,
    /// Whether the snapshot must stay: a substitute depends on it, a refresh has failed, or a caller has fixed it.
    is_fixed: bool,
    /// A timestamp at or above the commits of the descriptors that were passed to [`NewerTables::note_use`].
    commit_min: Timestamp,
}

impl NewerTables {
    /// `first` is the version that the transaction has used so far.
    pub(super) fn new(catalog: Catalog, txn: Transaction, first: Arc<Version>) -> Self {
        let (substitutes, read_tables, commit_min) = Default::default();
        let state = State { visible: first, substitutes, read_tables, is_fixed: false, commit_min };
        Self { catalog, txn, state: Mutex::new(state) }
    }

    pub(super) fn substitutes(&self) -> Vec<Arc<Table>> {
        self.state.lock().substitutes.clone()
    }

    /// Puts the substitutes in place of the real descriptors. A rewrite may have replaced a type that they use, so this
    /// also adds those of their types that have been dropped since.
    pub(super) fn apply_substitutes(&self, snapshot: &mut Snapshot) {
        let State { visible, substitutes, .. } = &*self.state.lock();
        for table in substitutes.iter().map(|table| Descriptor::Table(Arc::clone(table))) {
            for used in visible.snapshot.types_used_by(&table).into_iter().filter_map(|id| visible.snapshot.get(id)) {
                if snapshot.get(used.header().id).is_none() {
                    snapshot.insert(used.clone());
                }
            }
            snapshot.insert(table);
        }
    }

    pub(super) fn clear_substitutes(&self) {
        self.state.lock().substitutes.clear();
    }

    /// Keeps the snapshot where it is. A statement that would have to move it fails.
    pub(super) fn fix_snapshot(&self) {
        self.state.lock().is_fixed = true;
    }

    /// Makes the commit follow that of a relation's descriptor in `current`. This takes effect only at the commit, so
    /// it does not affect a transaction that only reads.
    pub(super) fn note_use(&self, id: Oid, current: &Version) {
        let State { visible, commit_min, .. } = &mut *self.state.lock();
        if current.snapshot.get(id).is_some_and(|used| used.header().version > visible.number) {
            *commit_min = current.valid_from.max(*commit_min);
        }
    }

    /// Prepares the commit. REPEATABLE READ does not validate its reads, so this removes the guards. The
    /// transaction may then commit above the rows that substitutes have hidden, and above the entries of a new index
    /// that its buffered writes replace.
    pub(super) async fn end_reads(&self) -> Result<()> {
        let commit_min = self.state.lock().commit_min;
        self.txn.commit_at_or_above(commit_min).await?;
        if self.txn.isolation() != Isolation::Serializable {
            self.txn.forget_reads().await?;
            self.txn.remove_conditions(owners::HIDDEN_STORAGE).await?;
        }
        Ok(())
    }

    /// Returns the read timestamp, and the catalog at that timestamp. Sends requests only if the snapshot has moved to
    /// a point between the versions that the transaction knows.
    pub(super) async fn catalog_at_snapshot(&self, current: &Arc<Version>) -> Result<(Timestamp, Arc<Version>)> {
        let (read, known) =
            (self.txn.read_timestamp().await.unwrap_or_default(), Arc::clone(&self.state.lock().visible));
        let visible = if read >= current.valid_from {
            Arc::clone(current)
        } else if read <= known.valid_until {
            known
        } else {
            self.catalog.version_at(read, self.txn.deadline()).await?
        };
        self.state.lock().visible = Arc::clone(&visible);
        Ok((read, visible))
    }

    /// Applies the rules in the module's documentation to one table. Returns a new substitute if the statement must be
    /// planned again with it. Fails with SQLSTATE 40001 if the snapshot would have to move, and cannot.
    pub(super) async fn prepare_use(&self, table_use: &TableUse) -> Result<Option<Arc<Table>>> {
        let TableUse { ref table, ref current, row_use, .. } = *table_use;
        let id = table.header.id;
        let Some(committed) = current.snapshot.table(id) else { return Ok(None) };
        if row_use != RowUse::Constraint && self.state.lock().substitutes.iter().any(|it| it.header.id == id) {
            return Ok(None);
        }
        let (read, visible) = self.catalog_at_snapshot(current).await?;
        let old = visible.snapshot.table(id);
        // A written row may have a new label of an enum, or satisfy only the new constraints of a domain. The
        // transaction must then commit above the change of the type.
        let has_newer_types = row_use != RowUse::Read
            && current.snapshot.changed_after(visible.number).any(|it| matches!(it, Descriptor::Type(_)));
        let is_changed = old.is_none_or(|old| old.header.version != committed.header.version);
        // Storage that the transaction has allocated itself is not in the committed descriptor.
        let is_new = |index: &Index| is_readable(committed, index) && !old.is_some_and(|old| is_readable(old, index));
        if has_newer_types {
            self.txn.commit_at_or_above(current.valid_from).await?;
        }
        if !is_changed {
            return Ok(None);
        }
        if is_new(table.primary_index()) {
            return self.prepare_new_storage(table_use, old, read).await;
        }
        // Storage that the transaction has allocated itself has no rows of an older definition.
        let old = old.filter(|old| is_readable(old, table.primary_index())).unwrap_or(table);
        // A definition between the two may have lacked a constraint that both have, so an uncertain version must not
        // move the snapshot there.
        let skips_definition = committed.header.epochs.readers > old.header.epochs.readers + 1;
        if row_use != RowUse::Read || skips_definition {
            self.txn.commit_at_or_above(current.valid_from).await?;
        } else if !has_same_columns(old, table) {
            self.note_use(id, current);
        }
        let substitute = at_snapshot(table, old, is_new);
        if substitute == **table {
            return Ok(None);
        }
        let has_lost_region = substitute.homing != table.homing;
        let mut new = table.indexes.iter().filter(|index| is_new(index));
        let is_referenced =
            |index: &Index| current.snapshot.foreign_keys_to(id).any(|(_, key)| key.referenced_index == index.id);
        let must_move = match row_use {
            RowUse::Read => false,
            // A writer must not accept a dropped region, and `ON CONFLICT` may need a unique index.
            RowUse::Change => has_lost_region || new.any(|index| index.unique),
            RowUse::Constraint if has_lost_region || new.any(is_referenced) => true,
            RowUse::Constraint | RowUse::Insert => return Ok(None),
        };
        if must_move || !table_use.may_substitute {
            return self.move_snapshot_or_fail(table_use).await;
        }
        Ok(Some(self.substitute(substitute)))
    }

    /// Implements [`Self::prepare_use`] for a table all of whose storage is new. `old` is its descriptor at the read
    /// timestamp `read`, if it existed. The first of these that applies is done:
    ///
    /// 1. Move the snapshot, if that is preferable and succeeds.
    /// 2. Hide the new rows from a reader with a substitute.
    /// 3. Move the snapshot or fail, if the new storage would give wrong results at `read`.
    /// 4. Use the new storage at `read`.
    async fn prepare_new_storage(
        &self,
        table_use: &TableUse,
        old: Option<&Arc<Table>>,
        read: Timestamp,
    ) -> Result<Option<Arc<Table>>> {
        let TableUse { ref table, ref current, row_use, change, .. } = *table_use;
        let is_serializable = self.txn.isolation() == Isolation::Serializable;
        // A SERIALIZABLE writer probably has to refresh its reads to commit. That fails if it has missed a row of this
        // table, so it is better to move the snapshot before the first read.
        let writes = row_use != RowUse::Constraint && (row_use != RowUse::Read || change != OwnChange::Nothing);
        let has_other_columns = old.is_some_and(|old| !has_same_columns(old, table));
        // After that read the refresh would probably fail, and would push the timestamps of writes to the table.
        let is_unread = !self.state.lock().read_tables.contains(&table.header.id);
        if ((is_serializable && writes && is_unread) || has_other_columns) && self.try_move_snapshot(current).await? {
            return Ok(None);
        }
        // If the load began before the snapshot, the snapshot has an arbitrary part of the loaded rows.
        let is_snapshot_within_load = table.loaded_after.is_some_and(|began| began < read);
        let needs_substitute =
            old.is_some() || is_snapshot_within_load || (is_serializable && table.loaded_after.is_some());
        let would_hide_own_change = change == OwnChange::Rows || (change == OwnChange::Definition && old.is_some());
        if row_use == RowUse::Read && needs_substitute && !would_hide_own_change && table_use.may_substitute {
            return self.hide_new_rows(table, old, read).await.map(Some);
        }
        // A statement that reads rows needs a snapshot that has no rows, in the new storage or in the former one.
        let must_move = match (row_use, old) {
            (RowUse::Insert, _) | (RowUse::Constraint, None) => false,
            (RowUse::Constraint, Some(_)) => true,
            (_, None) => is_snapshot_within_load,
            (_, Some(old)) => is_snapshot_within_load || !self.was_empty(old, read).await?,
        };
        if must_move {
            return self.move_snapshot_or_fail(table_use).await;
        }
        if row_use == RowUse::Read {
            self.state.lock().read_tables.insert(table.header.id);
        }
        // The transaction's first catalog version has all changes that were acknowledged before it began, and lacks
        // this storage. No row in the storage can therefore precede the transaction in real time.
        let spans = table.indexes.iter().map(|index| storage_span(table.header.id, index.storage));
        self.txn.exclude_uncertainty(spans.collect()).await?;
        // If only transactions have written to the storage, the KV layer detects all conflicts with them. This
        // transaction can then read the table as empty and commit before its creator, as in PostgreSQL. It must not
        // do so with rows in the table: a restore to a time in between would have only its other writes.
        let epochs = table.header.epochs;
        let has_only_transactional_writes =
            old.is_none() && table.loaded_after.is_none() && (epochs.readers, epochs.writers) == (0, 0);
        if !(has_only_transactional_writes && row_use == RowUse::Read) {
            self.txn.commit_at_or_above(current.valid_from).await?;
        }
        Ok(None)
    }

    /// Returns a substitute that has the rows of the snapshot: those in the storage of `old`, or else none.
    async fn hide_new_rows(&self, table: &Table, old: Option<&Arc<Table>>, read: Timestamp) -> Result<Arc<Table>> {
        let (id, guard) = (table.header.id, KeySpan::point(keys::descriptor(table.header.id)));
        // Reads of the substitute would not notice that the snapshot has moved above the commit of the new storage.
        self.txn.guard(owners::HIDDEN_STORAGE, guard, read).await?;
        self.fix_snapshot();
        let mut substitute = Table { header: table.header.clone(), ..Table::clone(old.map_or(table, |old| &**old)) };
        if old.is_none() {
            // OIDs and storage ids come from one counter, so this storage never has an entry.
            substitute.indexes.iter_mut().for_each(|index| index.storage = StorageId(id.0.into()));
        }
        Ok(self.substitute(substitute))
    }

    /// Registers `table` as a substitute for the current statement.
    fn substitute(&self, table: Table) -> Arc<Table> {
        let table = Arc::new(table);
        self.state.lock().substitutes.push(Arc::clone(&table));
        table
    }

    /// Returns whether `old` certainly had no rows at `read`.
    async fn was_empty(&self, old: &Table, read: Timestamp) -> Result<bool> {
        let span = storage_span(old.header.id, old.primary_index().storage);
        let request = ScanRequest { span, reverse: false, rows_max: 1, bytes_max: 1 << 20, at: Some(read) };
        let chunk = self.txn.router().scan(request, self.txn.deadline()).await?;
        Ok(chunk.rows.is_empty() && chunk.resume.is_none())
    }

    async fn move_snapshot_or_fail(&self, table_use: &TableUse) -> Result<Option<Arc<Table>>> {
        let has_moved = self.try_move_snapshot(&table_use.current).await?;
        if has_moved { Ok(None) } else { Err(Descriptor::Table(Arc::clone(&table_use.table)).conflict()) }
    }

    /// Moves the snapshot above the commit of `current`. Returns false, and leaves the transaction usable, if the
    /// snapshot is fixed or something that the transaction has read has changed. A failure fixes the snapshot.
    async fn try_move_snapshot(&self, current: &Version) -> Result<bool> {
        if self.state.lock().is_fixed {
            return Ok(false);
        }
        let savepoint = self.txn.savepoint().await?;
        let has_moved = match self.txn.forward_to(current.valid_from).await {
            Ok(()) => true,
            Err(error) if error.is_retryable() => self.txn.rollback_to(savepoint).await.map(|()| false)?,
            Err(error) => return Err(error),
        };
        self.txn.release(savepoint).await;
        self.state.lock().is_fixed = !has_moved;
        self.txn.check_guards().await.map(|()| has_moved)
    }
}

/// Returns `table` without the properties that a plan could rely on, but that the rows of a snapshot with the
/// descriptor `old` need not have. Both have the same primary storage, and so the same primary key. Plans do not rely
/// on checks, domains or foreign keys, and on uniqueness only in an index that they read.
fn at_snapshot(table: &Table, old: &Table, is_new: impl Fn(&Index) -> bool) -> Table {
    let mut table = table.clone();
    // The planner does not read a write-only index, but writes still maintain it.
    for index in table.indexes.iter_mut().filter(|index| is_new(index)) {
        index.state = IndexState::WriteOnly;
    }
    for column in table.columns.iter_mut().filter(|column| column.not_null) {
        let before = old.columns.iter().find(|old| old.id == column.id);
        column.was_nullable = before.map_or(column.missing_value.is_none(), |before| !before.not_null);
    }
    // A region was empty when it was dropped, but perhaps not before.
    if let (Some(homing), Some(old)) = (&mut table.homing, &old.homing) {
        let dropped: Vec<String> = old.regions.iter().filter(|region| !homing.contains(region)).cloned().collect();
        homing.regions.extend(dropped);
    }
    table
}

/// Returns whether the storage of `index` has all entries for a snapshot that has the descriptor `table`.
fn is_readable(table: &Table, index: &Index) -> bool {
    table.indexes.iter().any(|own| own.storage == index.storage && own.state == IndexState::Public)
}

fn has_same_columns(a: &Table, b: &Table) -> bool {
    let [a, b] = [a, b].map(|table| table.visible_columns().map(|(_, column)| (column.id, &column.name, column.ty)));
    a.eq(b)
}
