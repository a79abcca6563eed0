//! The changes of one statement.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use flotilla_types::{Key, Strength};

use super::batch::{Batch, Change};
use super::conflict::{ArbiterKey, Clause, Conflicts, Holder, arbiter_keys};
use super::foreign_key::Checks;
use super::row::{complete_row, has_row_id, index_codec, row_decoder};
use super::{ELEMENT_BYTES, cascade};
use crate::error::{Result, SqlError, error};
use crate::exec::ExecContext;
use crate::plan::BoundTable;
use crate::value::Datum;

/// Maximum number of row ids that a statement allocates at once.
const ROW_IDS_MAX: u64 = 1024;

/// The changes that one statement makes. They are kept in memory until [`StatementWrites::finish`] writes them.
pub(crate) struct StatementWrites {
    context: ExecContext,
    batch: Batch,
    /// The primary index keys of the rows that have been updated or deleted.
    changed: HashSet<Key>,
    conflicts: Conflicts,
    row_ids: RowIds,
}

impl StatementWrites {
    pub(crate) fn new(context: &ExecContext) -> Self {
        Self {
            context: context.clone(),
            batch: Batch::new(context),
            changed: HashSet::new(),
            conflicts: Conflicts::new(context),
            row_ids: RowIds::default(),
        }
    }

    /// Fills in the row id and the generated columns, checks NOT NULL and CHECK, and returns the final row.
    pub(crate) async fn insert(&mut self, target: &Arc<BoundTable>, mut row: Vec<Datum>) -> Result<Vec<Datum>> {
        self.row_ids.complete_new_row(target, &mut row, &self.context).await?;
        self.batch.add(Change { target: target.clone(), old: None, new: Some(row.clone()) }, &self.context.env)?;
        Ok(row)
    }

    /// Returns the row that `row` conflicts with in one of the `arbiters`, which are positions of indexes.
    ///
    /// With `lock`, locks that row, and fails with SQLSTATE 21000 if this statement has inserted or updated it. Without
    /// it, the result has no values.
    pub(crate) async fn find_conflict(
        &mut self,
        target: &Arc<BoundTable>,
        arbiters: &[usize],
        row: &[Datum],
        lock: Option<Strength>,
    ) -> Result<Option<Vec<Datum>>> {
        let keys = self.proposed_keys(target, arbiters, row)?;
        match self.conflicts.holder(Clause { target, lock, context: &self.context }, keys, &self.batch).await? {
            None => Ok(None),
            Some(_) if lock.is_none() => Ok(Some(Vec::new())),
            Some(Holder::Stored(key, value)) => row_decoder(&target.table)?(&key, &value).map(Some),
            Some(Holder::Pending) => Err(affected_twice()),
        }
    }

    /// Reads in one batch what `find_conflict` needs for `rows`.
    pub(crate) async fn prefetch_conflicts(
        &mut self,
        target: &Arc<BoundTable>,
        arbiters: &[usize],
        rows: &[Vec<Datum>],
        lock: Option<Strength>,
    ) -> Result<()> {
        let (mut keys, mut memory) = (Vec::new(), self.context.memory.reserve());
        for row in rows {
            self.context.env.work.yield_if_due().await;
            // `find_conflict` reports an invalid row when its turn comes.
            let own = self.proposed_keys(target, arbiters, row).unwrap_or_default();
            memory.grow(own.iter().map(|(_, key)| key.as_bytes().len()).sum())?;
            keys.push(own);
        }
        self.conflicts.prefetch(Clause { target, lock, context: &self.context }, &keys, &self.batch).await
    }

    /// Returns the arbiter keys of a row that is proposed for insertion. As in PostgreSQL, the row must be valid even
    /// if it conflicts.
    fn proposed_keys(&self, target: &BoundTable, arbiters: &[usize], row: &[Datum]) -> Result<Vec<ArbiterKey>> {
        let mut row = row.to_vec();
        if has_row_id(&target.table) {
            row[0] = Datum::Null;
        }
        complete_row(target, &mut row, &self.context)?;
        arbiter_keys(target, arbiters, &row, &self.context.env)
    }

    /// Returns the final row, or `None` if the statement has already changed `old`, which the caller has locked.
    pub(crate) fn update(
        &mut self,
        target: &Arc<BoundTable>,
        old: Vec<Datum>,
        mut new: Vec<Datum>,
    ) -> Result<Option<Vec<Datum>>> {
        if !self.mark_changed(target, &old)? {
            return Ok(None);
        }
        complete_row(target, &mut new, &self.context)?;
        self.batch.add(Change { target: target.clone(), old: Some(old), new: Some(new.clone()) }, &self.context.env)?;
        Ok(Some(new))
    }

    /// Returns false if the statement has already changed `old`, which the caller has locked.
    pub(crate) fn delete(&mut self, target: &Arc<BoundTable>, old: Vec<Datum>) -> Result<bool> {
        let is_first = self.mark_changed(target, &old)?;
        if is_first {
            self.batch.add(Change { target: target.clone(), old: Some(old), new: None }, &self.context.env)?;
        }
        Ok(is_first)
    }

    /// Returns whether this is the first change to `old`.
    fn mark_changed(&mut self, target: &BoundTable, old: &[Datum]) -> Result<bool> {
        let key = index_codec(&target.table, 0).row_key(old)?;
        let bytes = ELEMENT_BYTES + key.as_bytes().len();
        if self.changed.insert(key) { self.batch.reserve(bytes).map(|()| true) } else { Ok(false) }
    }

    /// Writes the changes, applies the referential actions, and checks or defers the foreign keys.
    pub(crate) async fn finish(self) -> Result<()> {
        let Self { context, mut batch, .. } = self;
        let mut checks = Checks::new(&context);
        batch.write(&context).await?;
        cascade::propagate(batch, &mut checks, &context).await?;
        context.deferred.check_or_defer(checks, &context).await
    }
}

fn affected_twice() -> SqlError {
    error!(CARDINALITY_VIOLATION, "ON CONFLICT DO UPDATE command cannot affect row a second time").with_hint(
        "Ensure that no rows proposed for insertion within the same command have duplicate constrained values.",
    )
}

/// Allocates hidden row ids in blocks that double in size, so that a small statement wastes few.
#[derive(Default)]
pub(super) struct RowIds {
    unused: Range<i64>,
    block_size: u64,
}

impl RowIds {
    /// Fills in the row id, if the table has one, and the generated columns, and checks the row.
    pub(super) async fn complete_new_row(
        &mut self,
        target: &BoundTable,
        row: &mut [Datum],
        context: &ExecContext,
    ) -> Result<()> {
        if has_row_id(&target.table) {
            if self.unused.is_empty() {
                self.block_size = (self.block_size * 2).clamp(1, ROW_IDS_MAX);
                let deadline = context.txn().deadline();
                self.unused = context.catalog.catalog().allocate_row_ids(self.block_size, deadline).await?;
            }
            let allocated = self.unused.next().ok_or_else(|| SqlError::internal("no row id was allocated"))?;
            row[0] = target.table.row_id(allocated).into();
        }
        complete_row(target, row, context)
    }
}
