//! Writes streams of rows in batches, so that memory does not grow with their number.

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
use crate::context::{Transaction, yield_now};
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
/// The delay after the first attempt, which doubles with each further one.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// Fills indexes whose storage ids nothing else uses yet, in small transactions of its own, so that the size limits of
/// one transaction do not apply. The caller has called `reserve_storage` for them.
pub(crate) struct BulkLoader {
    target: Arc<BoundTable>,
    indexes: Vec<usize>,
    context: ExecContext,
    /// False if the batches are written in the context's transaction instead.
    is_detached: bool,
    batch: Batch,
    batch_bytes: usize,
    last_commit: Option<Timestamp>,
}

impl BulkLoader {
    /// `indexes` are positions in the table's `indexes`.
    pub(crate) fn new(target: Arc<BoundTable>, indexes: Vec<usize>, context: ExecContext) -> Self {
        let batch = Batch::new(&context);
        Self { target, indexes, context, is_detached: true, batch, batch_bytes: 0, last_commit: None }
    }

    /// Adds the entries of a complete row. Checks only uniqueness.
    pub(crate) async fn add(&mut self, row: Vec<Datum>) -> Result<()> {
        self.batch_bytes += element_bytes(&row);
        let change = Change { target: self.target.clone(), old: None, new: Some(row) };
        self.batch.add_to_indexes(change, self.indexes.iter().copied(), &self.context.env)?;
        if self.batch.insertions().len() >= BATCH_KEYS || self.batch_bytes >= BATCH_BYTES {
            self.flush().await?;
            yield_now().await;
        }
        self.context.env.work.yield_if_due().await;
        Ok(())
    }

    /// Writes the rest, and moves the timestamps of the context's transaction above all entries.
    pub(crate) async fn finish(mut self) -> Result<()> {
        self.flush().await?;
        match self.last_commit {
            Some(at) => self.context.txn().forward_to(at).await,
            None => Ok(()),
        }
    }

    async fn flush(&mut self) -> Result<()> {
        let mut batch = std::mem::replace(&mut self.batch, Batch::new(&self.context));
        self.batch_bytes = 0;
        if !self.is_detached || batch.insertions().is_empty() {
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
        // If the outer transaction was aborted, a job may have deleted the storage already, and never does so again.
        let table = &self.target.table;
        let fence = load_fence(table.header.id, table.indexes[self.indexes[0]].storage);
        txn.guard(KeySpan::point(fence), outer.began()).await?;
        batch.send(batch.insertions().to_vec(), &txn, &self.context.env).await?;
        txn.commit().await.map_err(SqlError::of_auxiliary_transaction)
    }
}

/// Inserts a stream of rows, for `COPY FROM` and `CREATE TABLE AS`.
pub(crate) struct RowInserter {
    loader: BulkLoader,
    /// The positions for which rows have values.
    given: Vec<usize>,
    /// The positions that get their defaults.
    omitted: Vec<usize>,
    row_ids: RowIds,
    references: Vec<Reference>,
    /// These wait for the end, because a row may refer to a later one.
    checks: Checks,
    count: u64,
}

impl RowInserter {
    /// `columns` are the positions for which rows have values. The others get their defaults. With `bulk`, all indexes
    /// of the table are empty and reserved, and a [`BulkLoader`] fills them.
    pub(crate) async fn new(table: Arc<Table>, columns: Vec<usize>, bulk: bool, context: ExecContext) -> Result<Self> {
        context.catalog.use_relation(table.header.id, true).await?;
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
                is_detached: bulk,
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

    /// Writes the rest, checks the foreign keys, and returns the number of rows.
    pub(crate) async fn finish(self) -> Result<u64> {
        let context = self.loader.context.clone();
        self.loader.finish().await?;
        context.deferred.check_or_defer(self.checks, &context).await?;
        Ok(self.count)
    }
}
