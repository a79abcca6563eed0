//! The changes of one statement.

use std::ops::Range;
use std::sync::Arc;

use flotilla_sql_functions::context::Reservation;
use flotilla_sql_planner::plan::BoundTable;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::Datum;
use flotilla_types::Strength;
use futures::future::BoxFuture;

use super::at_commit::{self, Repetition};
use super::batch::{Batch, Change};
use super::bulk::TableLoad;
use super::conflict::{ArbiterKey, Clause, Conflicts, Holder, arbiter_keys};
use super::foreign_key::KeyChanges;
use super::row::{complete_row, has_row_id, index_codec, row_decoder};
use super::writer::Writer;
use super::{batch_bytes, cascade};
use crate::exec::ExecContext;
use crate::spill::KeySet;

/// Maximum number of row ids that a statement allocates at once.
const ROW_IDS_MAX: u64 = 1024;

/// The changes that one statement makes. After each, the caller calls [`StatementWrites::flush`] if that is due.
pub(crate) struct StatementWrites {
    context: ExecContext,
    writer: Writer,
    /// Replaces `writer` for a large insertion into an empty table.
    load: Option<Box<TableLoad>>,
    keys: KeyChanges,
    /// The primary index keys of the updated and deleted rows that the statement may meet again.
    changed: Option<Box<KeySet>>,
    conflicts: Option<Box<Conflicts>>,
    row_ids: RowIds,
}

/// What a whole statement may do, including the changes that it has not made yet.
#[derive(Clone, Copy)]
pub(crate) struct Modifications<'a> {
    /// Whether it updates or deletes rows.
    pub(crate) may_remove: bool,
    /// Whether it has an `ON CONFLICT` clause.
    pub(crate) has_upsert: bool,
    /// The table, if the statement only inserts into one, without `ON CONFLICT`.
    pub(crate) only_inserts: Option<&'a Arc<BoundTable>>,
}

impl StatementWrites {
    pub(crate) fn new(context: &ExecContext) -> Self {
        Self {
            context: context.clone(),
            writer: Writer::new(context),
            load: None,
            keys: KeyChanges::default(),
            changed: None,
            conflicts: None,
            row_ids: RowIds::default(),
        }
    }

    /// Fills in the row id and the generated columns, checks NOT NULL and CHECK, and returns the final row.
    pub(crate) async fn insert(&mut self, target: &Arc<BoundTable>, mut row: Vec<Datum>) -> Result<Vec<Datum>> {
        self.row_ids.complete_new_row(target, &mut row, &self.context).await?;
        let change = Change { target, old: None, new: Some(&row) };
        if let Some(load) = &mut self.load {
            self.context.catalog.count_changed_rows(target.table.header.id, 1);
            self.keys.add(change, &self.context)?;
            load.add(&row).await?;
        } else {
            self.add(change)?;
        }
        Ok(row)
    }

    fn add(&mut self, change: Change<'_>) -> Result<()> {
        self.writer.add(change, &self.context)?;
        self.keys.add(change, &self.context)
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
        let (context, mut memory) = (&self.context, self.context.memory.reserve());
        let keys = self.proposed_keys(target, arbiters, row, &mut memory)?;
        let conflicts = self.conflicts.get_or_insert_with(|| Conflicts::new(context));
        match conflicts.holder(Clause { target, lock, context }, keys, &self.writer.batch).await? {
            None => Ok(None),
            Some(_) if lock.is_none() => Ok(Some(Vec::new())),
            Some(Holder::Stored(key, value)) => row_decoder(&target.table, &context.env)?(&key, &value).map(Some),
            Some(Holder::Pending) => Err(affected_twice()),
        }
    }

    /// Reads in one batch what `find_conflict` needs for the first of `rows`. Returns their number, at least 1.
    pub(crate) async fn prefetch_conflicts(
        &mut self,
        target: &Arc<BoundTable>,
        arbiters: &[usize],
        rows: &[Vec<Datum>],
        lock: Option<Strength>,
    ) -> Result<usize> {
        let context = &self.context;
        let (mut keys, mut memory, bytes_max) = (Vec::new(), context.memory.reserve(), batch_bytes(context));
        while let Some(row) = rows.get(keys.len()).filter(|_| memory.bytes() < bytes_max) {
            context.env.work.yield_if_due().await;
            // `find_conflict` reports an invalid row when its turn comes.
            keys.push(self.proposed_keys(target, arbiters, row, &mut memory).unwrap_or_default());
        }
        let conflicts = self.conflicts.get_or_insert_with(|| Conflicts::new(context));
        conflicts.prefetch(Clause { target, lock, context }, &keys, bytes_max, &self.writer.batch).await
    }

    /// Returns the arbiter keys of a row that is proposed for insertion. As in PostgreSQL, the row must be valid even
    /// if it conflicts.
    fn proposed_keys(
        &self,
        target: &BoundTable,
        arbiters: &[usize],
        row: &[Datum],
        memory: &mut Reservation,
    ) -> Result<Vec<ArbiterKey>> {
        let mut row = row.to_vec();
        if has_row_id(&target.table) {
            row[0] = Datum::Null;
        }
        complete_row(target, None, &mut row, &self.context)?;
        arbiter_keys(target, arbiters, &row, &self.context.env, memory)
    }

    /// Returns the final row, or `None` if the statement has already changed `old`, which the caller has locked. That
    /// is only detected if both calls have `may_repeat`.
    pub(crate) async fn update(
        &mut self,
        target: &Arc<BoundTable>,
        old: &[Datum],
        mut new: Vec<Datum>,
        may_repeat: bool,
    ) -> Result<Option<Vec<Datum>>> {
        if may_repeat && !self.mark_changed(target, old).await? {
            return Ok(None);
        }
        self.change(target, old, Some(&mut new))?;
        Ok(Some(new))
    }

    /// Updates the row `old` to `new`, which it completes, or deletes it. The statement must not have changed it yet.
    pub(crate) fn change(
        &mut self,
        target: &Arc<BoundTable>,
        old: &[Datum],
        mut new: Option<&mut [Datum]>,
    ) -> Result<()> {
        if let Some(new) = &mut new {
            complete_row(target, Some(old), new, &self.context)?;
        }
        self.add(Change { target, old: Some(old), new: new.as_deref() })
    }

    /// Returns false if the statement has already changed `old`, which the caller has locked. See [`Self::update`].
    pub(crate) async fn delete(&mut self, target: &Arc<BoundTable>, old: &[Datum], may_repeat: bool) -> Result<bool> {
        let is_first = !may_repeat || self.mark_changed(target, old).await?;
        if is_first {
            self.change(target, old, None)?;
        }
        Ok(is_first)
    }

    /// Returns whether this is the first change to `old`. The transaction cannot tell that, because the row may have
    /// been locked for both changes before the first one was written.
    async fn mark_changed(&mut self, target: &BoundTable, old: &[Datum]) -> Result<bool> {
        let key = index_codec(&target.table, 0).row_key(old)?;
        self.changed.get_or_insert_with(|| Box::new(KeySet::new(&self.context.env))).insert(key.as_bytes()).await
    }

    pub(crate) fn is_flush_due(&mut self) -> bool {
        self.writer.should_stream(&self.context) || self.keys.is_flush_due()
    }

    /// Writes the current batch if it is full, and frees memory. A unique violation may concern an earlier row.
    pub(crate) fn flush<'a>(&'a mut self, statement: Modifications<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let context = &self.context;
            self.keys.flush().await?;
            if !self.writer.should_stream(context) {
                return Ok(());
            }
            if let Some(target) = statement.only_inserts.filter(|_| !self.writer.is_streaming())
                && let Some(mut load) = TableLoad::begin(target, context).await?
            {
                let batch = std::mem::replace(&mut self.writer.batch, Batch::new(context));
                // The rows are decoded one at a time, because a NULL takes no space in the batch.
                let decode = row_decoder(&target.table, &context.env)?;
                for (key, value) in batch.inserted_rows(&target.table) {
                    load.add(&decode(key, value)?).await?;
                }
                self.load = Some(Box::new(load));
                return Ok(());
            }
            if statement.has_upsert {
                self.conflicts.get_or_insert_with(|| Conflicts::new(context)).end_batch(&self.writer.batch).await?;
            }
            self.writer.stream_batch(statement.may_remove, context).await
        })
    }

    /// Tries to end a plain insert into `target` without a request. If this returns false, call [`Self::finish`].
    pub(crate) async fn try_leave_to_commit(&mut self, target: &BoundTable, repetition: Repetition) -> Result<bool> {
        if self.writer.is_streaming() || self.load.is_some() || !self.keys.checks.is_empty() {
            return Ok(false);
        }
        at_commit::try_write(&mut self.writer.batch, target, repetition, &self.context).await
    }

    /// Writes the remaining changes, applies the referential actions, and checks or defers the foreign keys.
    pub(crate) async fn finish(&mut self) -> Result<()> {
        let Self { context, writer, load, keys, changed, conflicts, .. } = self;
        // A streamed statement claims its keys again, which finds the duplicates among its own batches.
        if let Some(conflicts) = conflicts.as_ref().filter(|_| !writer.is_streaming()) {
            writer.batch.claimed.retain(|key| !conflicts.has_claimed(key));
        }
        (*changed, *conflicts) = (None, None);
        match load.take() {
            Some(load) => Box::pin(load.finish()).await?,
            None => writer.finish(context).await?,
        }
        if !keys.actions.is_empty() {
            cascade::propagate(keys, context).await?;
        }
        if keys.checks.is_empty() {
            return Ok(());
        }
        context.deferred.check_or_defer(std::mem::take(&mut keys.checks), context).await
    }
}

fn affected_twice() -> SqlError {
    error!(CARDINALITY_VIOLATION, "ON CONFLICT DO UPDATE command cannot affect row a second time").with_hint(
        "Ensure that no rows proposed for insertion within the same command have duplicate constrained values.",
    )
}

/// Allocates hidden row ids in blocks that double in size, so that a small statement wastes few.
#[derive(Default)]
struct RowIds {
    unused: Range<i64>,
    block_size: u64,
}

impl RowIds {
    async fn allocate(&mut self, context: &ExecContext) -> Result<()> {
        self.block_size = (self.block_size * 2).clamp(1, ROW_IDS_MAX);
        let block = context.catalog.catalog().allocate_row_ids(self.block_size, context.txn().deadline()).await?;
        self.unused = block.use_in(&context.catalog).await?;
        Ok(())
    }

    /// Fills in the row id, if the table has one, and the generated columns, and checks the row.
    async fn complete_new_row(&mut self, target: &BoundTable, row: &mut [Datum], context: &ExecContext) -> Result<()> {
        if has_row_id(&target.table) {
            if self.unused.is_empty() {
                Box::pin(self.allocate(context)).await?;
            }
            let allocated = self.unused.next().ok_or_else(|| SqlError::internal("no row id was allocated"))?;
            row[0] = target.table.row_id(allocated).into();
        }
        complete_row(target, None, row, context)
    }
}
