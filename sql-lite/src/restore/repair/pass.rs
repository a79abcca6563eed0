//! The scans of a repair. A *pass* reads one index of one table in batches, and checks one property.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_kv::KeyWrite;
use flotilla_sql_exec::catalog::{TxnCatalog, advance_sequence};
use flotilla_sql_exec::exec::regions::get_some_anywhere;
use flotilla_sql_exec::exec::write::{in_all_regions, index_entry, needs_claim, parent_keys};
use flotilla_sql_exec::transaction::Transaction;
use flotilla_sql_functions::context::{Environment, Reservation};
use flotilla_sql_planner::bind::bind_table;
use flotilla_sql_planner::plan::BoundTable;
use flotilla_sql_types::codec::{IndexCodec, last_column_id, relation_span, storage_span};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{ColumnId, Descriptor, IndexState, Oid, Sequence, Snapshot, Table};
use flotilla_sql_types::value::Datum;
use flotilla_types::{Key, Row, Wait};
use serde::{Deserialize, Serialize};

use super::{Scanned, Scope, SqlRepair};
use crate::ddl::{decode_rows, job_environment, storage_of_jobs};
use crate::restore::counters::{may_call, searchable_index, sequence_of};
use crate::restore::read_roles;

/// What a pass checks. The passes of one table and phase run in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Check {
    /// No sequence will return a value that a row has.
    Sequences,
    /// The rows satisfy `NOT NULL` and `CHECK`, and have no column that the descriptor has lost.
    Columns,
    /// No two regions have the same primary key, as they do if a row has moved and its deletion was lost.
    Regions,
    /// Each entry of this index belongs to a row.
    StaleEntries(Oid),
    /// Each row has its entry in this index. An entry of another row then proves a duplicate, as none is stale.
    MissingEntries(Oid),
    /// Each row has a parent for this foreign key.
    ForeignKey(Oid),
}

impl Check {
    /// Returns the phase, which ends for all tables before the next begins. Outdated sequences make inserts fail, so
    /// they come first. Parents are found through indexes, so foreign keys come last.
    const fn phase(self) -> u8 {
        match self {
            Self::Sequences => 0,
            Self::Columns | Self::Regions | Self::StaleEntries(_) | Self::MissingEntries(_) => 1,
            Self::ForeignKey(_) => 2,
        }
    }
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Pass {
    pub(super) table: Oid,
    pub(super) check: Check,
}

/// What a pass has found so far.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Tally {
    /// The number of index entries that were written or deleted.
    pub(super) repaired: u64,
    /// The number of rows that duplicate a key, or have no parent.
    pub(super) violations: u64,
    /// The sequences that were advanced, or the `CHECK` constraints that rows violate.
    pub(super) objects: BTreeSet<Oid>,
    /// The `NOT NULL` columns that contain NULL.
    pub(super) null_columns: BTreeSet<ColumnId>,
    /// The highest column id in any row.
    pub(super) last_column: u16,
}

impl Pass {
    /// Returns the pass that follows `last`, or the first one.
    pub(super) fn after(last: Option<Self>, snapshot: &Snapshot, scope: Scope<'_>) -> Option<Self> {
        let order = |pass: Self| (pass.check.phase(), pass.table, pass.check);
        let last = last.map(order);
        for phase in last.map_or(0, |(phase, ..)| phase)..=2 {
            for descriptor in snapshot.descriptors() {
                let Descriptor::Table(table) = descriptor else { continue };
                if last.is_some_and(|(last_phase, last_table, _)| (phase, table.header.id) < (last_phase, last_table)) {
                    continue;
                }
                let passes =
                    checks(table, snapshot, scope).into_iter().map(|check| Self { table: table.header.id, check });
                let mut passes = passes.filter(|pass| pass.check.phase() == phase);
                if let Some(next) = passes.find(|pass| Some(order(*pass)) > last) {
                    return Some(next);
                }
            }
        }
        None
    }

    pub(super) fn describe(self) -> String {
        let subject = ["sequences", "columns and indexes", "foreign keys"][usize::from(self.check.phase())];
        format!("checking {subject}, now those of the table with OID {}", self.table)
    }
}

/// Returns all checks of a table.
fn checks(table: &Table, snapshot: &Snapshot, scope: Scope<'_>) -> BTreeSet<Check> {
    let mut checks = BTreeSet::new();
    if !sequence_columns(table, snapshot, scope).is_empty() {
        checks.insert(Check::Sequences);
    }
    if matches!(scope, Scope::Recovery(_)) {
        checks.insert(Check::Columns);
        checks.extend(needs_claim(table, 0, &[]).then_some(Check::Regions));
        for index in &table.indexes[1..] {
            checks.extend([Check::StaleEntries(index.id), Check::MissingEntries(index.id)]);
        }
        checks.extend(table.foreign_keys.iter().filter(|key| key.validated).map(|key| Check::ForeignKey(key.id)));
    }
    checks
}

/// A column whose values a sequence must not return again.
struct SequenceColumn {
    position: usize,
    sequence: Arc<Sequence>,
    /// The owner of the table that has the sequence in a default.
    user: String,
}

fn sequence_columns(table: &Table, snapshot: &Snapshot, scope: Scope<'_>) -> Vec<SequenceColumn> {
    let own = table.visible_columns().filter_map(|(position, column)| Some((position, sequence_of(column)?)));
    let mut columns: Vec<_> = own.map(|(position, id)| (position, id, table.header.owner.clone())).collect();
    match scope {
        Scope::Restore(spans) => {
            let is_restored = spans.iter().any(|span| span.overlaps(&relation_span(table.header.id)));
            columns.retain(|(position, ..)| is_restored && searchable_index(table, *position).is_none());
        }
        // A new parent with the id of a lost one would adopt its children, and hide the loss.
        Scope::Recovery(_) => {
            for key in table.foreign_keys.iter().filter(|key| key.validated) {
                let inherited = |(child, parent): (&ColumnId, &ColumnId)| {
                    let referenced = snapshot.table(key.referenced_table)?;
                    let sequence = sequence_of(referenced.column(*parent).ok()?)?;
                    let position = table.position(*child).ok()?;
                    let is_integer = table.columns[position].ty.is_integer();
                    is_integer.then(|| (position, sequence, referenced.header.owner.clone()))
                };
                columns.extend(key.columns.iter().zip(&key.referenced_columns).filter_map(inherited));
            }
        }
    }
    let resolve = |(position, id, user): (usize, Oid, String)| match snapshot.get(id) {
        Some(Descriptor::Sequence(sequence)) if !sequence.cycle => {
            Some(SequenceColumn { position, sequence: Arc::clone(sequence), user })
        }
        _ => None,
    };
    columns.into_iter().filter_map(resolve).collect()
}

impl SqlRepair<'_> {
    /// Checks up to `rows_max` rows or entries from `resume` on, and commits the transaction of `catalog`.
    pub(super) async fn check_batch(
        &self,
        catalog: &TxnCatalog,
        pass: Pass,
        resume: Option<Key>,
        rows_max: u64,
        tally: &mut Tally,
    ) -> Result<Scanned> {
        let (txn, snapshot) = (catalog.txn(), catalog.snapshot());
        let Some(table) = snapshot.table(pass.table) else { return Ok(Scanned::Nothing) };
        let mut position = 0;
        if let Check::StaleEntries(id) | Check::MissingEntries(id) = pass.check {
            let Some(found) = table.indexes.iter().position(|index| index.id == id) else {
                return Ok(Scanned::Nothing);
            };
            let index = &table.indexes[found];
            // An unfinished index without a job has lost that job, and is completed here.
            if index.state != IndexState::Public
                && storage_of_jobs(&self.jobs.unfinished(self.deadline()).await?).contains(&index.storage)
            {
                return Ok(Scanned::Nothing);
            }
            position = found;
        }
        catalog.use_relation(pass.table, position > 0).await?;
        let scanned = if matches!(pass.check, Check::StaleEntries(_)) { position } else { 0 };
        let mut span = storage_span(pass.table, table.indexes[scanned].storage);
        // The key lies outside the span if the table has been truncated or rewritten since the last batch.
        if let Some(resume) = resume.filter(|key| span.contains(key)) {
            span.start = resume;
        }
        let chunk = txn.scan(span, false, rows_max, Wait::Block).await?;
        let env = job_environment(catalog, &table.header);
        let batch = Batch { txn, target: bind_table(table, &env)?, position, env: &env };
        let memory = &mut env.statement_memory.reserve();
        match pass.check {
            Check::Sequences => {
                let (rows, roles) = (batch.decode(&chunk.rows, memory)?, read_roles(catalog).await?);
                let mut columns = sequence_columns(table, &snapshot, self.scope);
                columns.retain(|column| may_call(&roles, &column.user, &column.sequence));
                for SequenceColumn { position: column, sequence, .. } in columns {
                    let values: Vec<i64> = rows
                        .iter()
                        .filter_map(|row| if let Datum::Int(value) = row[column] { Some(value) } else { None })
                        .collect();
                    if advance_sequence(txn.router(), &sequence, &values, self.deadline()).await? {
                        tally.objects.insert(sequence.header.id);
                    }
                }
            }
            Check::Columns => batch.check_columns(&chunk.rows, memory, tally).await?,
            Check::Regions => {
                batch.count_duplicates(chunk.rows.into_iter().map(|row| row.key).collect(), tally).await?
            }
            Check::StaleEntries(_) => batch.delete_stale_entries(chunk.rows, memory, tally).await?,
            Check::MissingEntries(_) => batch.write_missing_entries(&chunk.rows, memory, tally).await?,
            Check::ForeignKey(id) => {
                let Some(key) = table.foreign_keys.iter().find(|key| key.id == id) else { return Ok(Scanned::Nothing) };
                catalog.use_relation(key.referenced_table, false).await?;
                let mut children = BTreeMap::<Key, u64>::new();
                for parent in parent_keys(table, key, &batch.decode(&chunk.rows, memory)?, &env)? {
                    *children.entry(parent).or_default() += 1;
                }
                let (keys, mut exists): (Vec<Key>, _) = (children.keys().cloned().collect(), Vec::new());
                let parent = snapshot.table(key.referenced_table).unwrap_or(table);
                while exists.len() < keys.len() {
                    let found = get_some_anywhere(parent, &keys[exists.len()..], txn, &env).await?;
                    exists.extend(found.iter().map(Option::is_some));
                }
                let orphans = children.values().zip(exists).filter(|(_, exists)| !exists);
                tally.violations += orphans.map(|(count, _)| count).sum::<u64>();
            }
        }
        catalog.commit().await?;
        Ok(chunk.resume.map_or(Scanned::All, Scanned::Until))
    }
}

/// The transaction of one batch.
struct Batch<'a> {
    txn: &'a Transaction,
    target: BoundTable,
    /// The position of the checked index in the table's `indexes`.
    position: usize,
    env: &'a Environment,
}

impl Batch<'_> {
    fn decode(&self, rows: &[Row], memory: &mut Reservation) -> Result<Vec<Vec<Datum>>> {
        decode_rows(&self.target.table, None, rows.iter().map(|row| (&row.key, &*row.value)), memory, self.env)
    }

    fn codec(&self) -> IndexCodec<'_> {
        IndexCodec::new(&self.target.table, &self.target.table.indexes[self.position])
    }

    async fn check_columns(&self, stored: &[Row], memory: &mut Reservation, tally: &mut Tally) -> Result<()> {
        let table = &*self.target.table;
        for (row, stored) in self.decode(stored, memory)?.into_iter().zip(stored) {
            self.env.work.yield_if_due().await;
            tally.last_column = tally.last_column.max(last_column_id(&stored.value)?.0);
            let nulls = table.visible_columns().filter(|(at, column)| column.not_null && row[*at].is_null());
            tally.null_columns.extend(nulls.map(|(_, column)| column.id));
            for (check, expr) in table.checks.iter().zip(&self.target.checks) {
                if check.validated && matches!(expr.evaluate_on_row(&row, self.env)?, Datum::Bool(false)) {
                    tally.objects.insert(check.id);
                }
            }
        }
        Ok(())
    }

    async fn delete_stale_entries(&self, entries: Vec<Row>, memory: &mut Reservation, tally: &mut Tally) -> Result<()> {
        let mut owners = BTreeMap::<Key, Vec<Key>>::new();
        for entry in entries {
            owners.entry(self.codec().primary_key(&entry.key, &entry.value)?).or_default().push(entry.key);
        }
        let values = self.txn.get_many(owners.keys().cloned().collect(), None, Wait::Block).await?;
        let mut writes = Vec::new();
        for ((row_key, entries), value) in owners.into_iter().zip(values) {
            self.env.work.yield_if_due().await;
            let stored = value.as_deref().map(|value| (&row_key, value));
            let row = decode_rows(&self.target.table, None, stored.into_iter(), memory, self.env)?.pop();
            let expected =
                row.map(|row| index_entry(&self.target, self.position, &row, self.env)).transpose()?.flatten();
            let stale = entries.into_iter().filter(|key| expected.as_ref().is_none_or(|(expected, _)| expected != key));
            writes.extend(stale.map(|key| KeyWrite { key, value: None, must_be_absent: false }));
        }
        tally.repaired += writes.len() as u64;
        self.txn.write_many(writes).await.map(drop)
    }

    async fn write_missing_entries(&self, stored: &[Row], memory: &mut Reservation, tally: &mut Tally) -> Result<()> {
        // For each key of the index, the rows that should have it, with the values of their entries.
        let mut claims = BTreeMap::<Key, Vec<(&Key, Bytes)>>::new();
        for (row, stored) in self.decode(stored, memory)?.into_iter().zip(stored) {
            self.env.work.yield_if_due().await;
            let Some((key, value)) = index_entry(&self.target, self.position, &row, self.env)? else { continue };
            memory.grow(key.as_bytes().len() + value.len())?;
            claims.entry(key).or_default().push((&stored.key, value));
        }
        let keys: Vec<Key> = claims.keys().cloned().collect();
        let existing = self.txn.get_many(keys.clone(), None, Wait::Block).await?;
        let mut writes = Vec::new();
        for ((key, rows), existing) in claims.into_iter().zip(existing) {
            let owner = match &existing {
                Some(value) => self.codec().primary_key(&key, value)?,
                None => rows[0].0.clone(),
            };
            for (row_key, value) in rows {
                if *row_key != owner {
                    tally.violations += 1;
                } else if existing.as_ref() != Some(&value) {
                    writes.push(KeyWrite { key: key.clone(), value: Some(value), must_be_absent: false });
                }
            }
        }
        tally.repaired += writes.len() as u64;
        self.txn.write_many(writes).await?;
        self.count_duplicates(keys, tally).await
    }

    /// Counts those of the stored `keys` of the checked index that another region has too.
    async fn count_duplicates(&self, keys: Vec<Key>, tally: &mut Tally) -> Result<()> {
        let table = &*self.target.table;
        if !needs_claim(table, self.position, &[]) {
            return Ok(());
        }
        let mut others = Vec::new();
        for key in &keys {
            others.extend(in_all_regions(table, key).into_iter().filter(|other| other != key));
        }
        tally.violations += self.txn.find_rows(&others, None).await?.into_iter().map(u64::from).sum::<u64>();
        Ok(())
    }
}
