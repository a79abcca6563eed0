//! Writes rows in batches of bounded size, for index builds, table rewrites, `COPY FROM` and `CREATE TABLE AS`.

use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::TxnOptions;
use flotilla_types::{KeySpan, Timestamp};

use super::batch::{Batch, Change};
use super::element_bytes;
use super::foreign_key::Checks;
use super::reference::Reference;
use super::statement::RowIds;
use crate::bind::bind_table;
use crate::codec::load_fence;
use crate::context::Transaction;
use crate::error::{Result, SqlError};
use crate::exec::ExecContext;
use crate::plan::BoundTable;
use crate::schema::Table;
use crate::value::Datum;

/// A batch is written when it has this many keys, or rows of this size in bytes.
const BATCH_KEYS: usize = 1000;
const BATCH_BYTES: usize = 1 << 20;
/// Maximum number of attempts for one batch. Nothing else writes its keys, so only failures of nodes cause retries.
const ATTEMPTS_MAX: u32 = 10;
/// The delay before the first retry. It doubles with each further retry.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// Backfills indexes, committing each batch in a separate transaction so that transaction size limits do not apply.
///
/// The indexes must have new storage ids (key prefixes), so that the entries are invisible until the user's transaction
/// commits the descriptor. The caller must first call `Editor::reserve_storage`, which arranges for a cleanup job to
/// delete the entries if that transaction rolls back.
pub(crate) struct BulkLoader {
    target: Arc<BoundTable>,
    indexes: Vec<usize>,
    context: ExecContext,
    /// Whether each batch commits separately. If false, batches are ordinary writes of the user's transaction, and the
    /// indexes need not be new.
    commits_each_batch: bool,
    batch: Batch,
    batch_bytes: usize,
    last_commit: Option<Timestamp>,
}

impl BulkLoader {
    /// Creates a loader for the indexes at the given positions in `Table::indexes`.
    pub(crate) fn new(target: Arc<BoundTable>, indexes: Vec<usize>, context: ExecContext) -> Self {
        let batch = Batch::new(&context);
        Self { target, indexes, context, commits_each_batch: true, batch, batch_bytes: 0, last_commit: None }
    }

    /// Adds the index entries for `row`, which has a value for every column. Only unique constraints are checked, and
    /// only when the batch is written, so an error may concern an earlier row.
    pub(crate) async fn add(&mut self, row: Vec<Datum>) -> Result<()> {
        self.batch_bytes += element_bytes(&row);
        let change = Change { target: self.target.clone(), old: None, new: Some(row) };
        self.batch.add_to_indexes(change, self.indexes.iter().copied(), &self.context.env)?;
        if self.batch.entry_count() >= BATCH_KEYS || self.batch_bytes >= BATCH_BYTES {
            self.flush().await?;
            self.context.env.work.yield_after_batch().await;
        }
        self.context.env.work.yield_if_due().await;
        Ok(())
    }

    /// Writes the last batch, and advances the user's transaction to the latest commit timestamp of any batch, so that
    /// it sees all entries and cannot commit below them.
    pub(crate) async fn finish(mut self) -> Result<()> {
        self.flush().await?;
        let (Some(at), txn) = (self.last_commit, self.context.txn()) else { return Ok(()) };
        // The source has been read completely. Under READ COMMITTED, it may have changed since.
        txn.renew_snapshot().await?;
        txn.forward_to(at).await
    }

    async fn flush(&mut self) -> Result<()> {
        let mut batch = std::mem::replace(&mut self.batch, Batch::new(&self.context));
        self.batch_bytes = 0;
        if !self.commits_each_batch || batch.entry_count() == 0 {
            return batch.write(&self.context).await;
        }
        let mut attempts = 1;
        let at = loop {
            match self.commit(&batch).await {
                Err(error) if error.is_retryable() && attempts < ATTEMPTS_MAX => {}
                result => break result?,
            }
            self.context.env.clock.sleep(RETRY_DELAY * 2_u32.pow(attempts - 1)).await;
            attempts += 1;
        };
        self.last_commit = self.last_commit.max(Some(at));
        Ok(())
    }

    async fn commit(&self, batch: &Batch) -> Result<Timestamp> {
        let outer = self.context.txn();
        let txn = Transaction::begin(outer.router(), TxnOptions::default())?;
        txn.set_limits(outer.limits());
        // If the user's transaction was aborted, the cleanup job may already have run, and this batch would never be
        // deleted. The job first writes a tombstone to the fence key. The guard makes this commit fail if that key has
        // been written since the user's transaction began.
        let table = &self.target.table;
        let fence = load_fence(table.header.id, table.indexes[self.indexes[0]].storage);
        txn.guard(KeySpan::point(fence), outer.began()).await?;
        batch.send(&txn, &self.context.env).await?;
        txn.commit().await.map_err(SqlError::of_auxiliary_transaction)
    }
}

/// Inserts a stream of rows, for `COPY FROM` and `CREATE TABLE AS`.
pub(crate) struct RowInserter {
    loader: BulkLoader,
    /// The position in the table of each input column.
    given: Vec<usize>,
    /// The positions of the columns that get their default values.
    omitted: Vec<usize>,
    row_ids: RowIds,
    references: Vec<Reference>,
    /// The pending foreign key checks. They run in `finish` at the earliest, because a row may refer to a later one.
    checks: Checks,
    count: u64,
}

impl RowInserter {
    /// Creates an inserter for rows with values for the column positions `columns`. Other columns get their defaults.
    /// With `bulk`, batches commit separately, and all indexes must meet the requirements of [`BulkLoader`].
    pub(crate) async fn new(table: Arc<Table>, columns: Vec<usize>, bulk: bool, context: ExecContext) -> Result<Self> {
        context.catalog.use_relation(table.header.id, true).await?;
        // Once `COPY` has taken input, it cannot be repeated with the new descriptor of a parent.
        for key in &table.foreign_keys {
            context.catalog.use_relation(key.referenced_table, false).await?;
        }
        let target = Arc::new(bind_table(&table, &context.env)?);
        let snapshot = context.catalog.snapshot();
        let is_omitted = |at: &usize| !columns.contains(at) && target.generated.iter().all(|(other, _)| other != at);
        Ok(Self {
            omitted: table.visible_columns().map(|(position, _)| position).filter(is_omitted).collect(),
            given: columns,
            row_ids: RowIds::default(),
            references: table
                .foreign_keys
                .iter()
                .map(|key| Reference::new(&table, key, &snapshot))
                .collect::<Result<_>>()?,
            checks: Checks::new(&context),
            count: 0,
            loader: BulkLoader {
                commits_each_batch: bulk,
                ..BulkLoader::new(target, (0..table.indexes.len()).collect(), context)
            },
        })
    }

    pub(crate) async fn add(&mut self, values: Vec<Datum>) -> Result<()> {
        let BulkLoader { target, context, .. } = &self.loader;
        let mut row = vec![Datum::Null; target.table.columns.len()];
        for (position, value) in self.given.iter().zip(values) {
            row[*position] = value;
        }
        for position in &self.omitted {
            row[*position] = context.evaluate_on_row(&target.defaults[*position], &row).await?;
        }
        self.row_ids.complete_new_row(target, &mut row, context).await?;
        for reference in &self.references {
            self.checks.add_child(reference, &row, &context.env)?;
        }
        self.count += 1;
        self.loader.add(row).await
    }

    /// Writes the last batch, checks the foreign keys that are not deferred, and returns the number of rows.
    pub(crate) async fn finish(self) -> Result<u64> {
        let context = self.loader.context.clone();
        self.loader.finish().await?;
        context.deferred.check_or_defer(self.checks, &context).await?;
        Ok(self.count)
    }
}
