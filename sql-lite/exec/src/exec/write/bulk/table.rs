//! Inserts many rows into an empty table, by filling new storage and switching the descriptor to it.
//!
//! If the transaction has created or truncated the table, no other can use it, and the statement switches at once.
//! Otherwise the rows are *staged*: the transaction holds only the lock of an ordinary writer, and others go on using
//! the old storage. The commit switches if the table is still empty and no other transaction is using it. So does a
//! later schema change. If that is not possible, or if a later statement changes the table's rows, the staged rows are
//! written to the old storage as ordinary writes.

use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{KvError, ScanRequest};
use flotilla_sql_functions::context::Progress;
use flotilla_sql_planner::bind::bind_table;
use flotilla_sql_planner::plan::BoundTable;
use flotilla_sql_types::codec::storage_span;
use flotilla_sql_types::error::{Result, SqlState};
use flotilla_sql_types::schema::{Descriptor, IndexState, StorageId, Table};
use flotilla_sql_types::value::Datum;
use flotilla_types::{Isolation, KeySpan, Wait};
use futures::future::BoxFuture;

use super::transactional::TransactionalWriter;
use super::{BulkLoader, request_error};
use crate::catalog::{IdUse, LockMode, StagedLoad};
use crate::exec::ExecContext;
use crate::transaction::Transaction;

/// The number of batches and the size in bytes up to which ordinary writes are cheaper than a job.
const SMALL_PRIVATE: (u64, u64) = (2, 1 << 20);
/// The same for a staged load, whose commit also waits for the schema change window.
const SMALL_STAGED: (u64, u64) = (16, 8 << 20);
/// Time for which a commit waits for the other users of a table. New ones queue behind it meanwhile.
const SWITCH_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum size of the staged entries that are read at a time, in bytes.
const CHUNK_BYTES: u64 = 512 << 10;
/// The number of rows between two updates of the progress.
const PROGRESS_ROWS: u64 = 1024;

/// The insertion of a statement's rows into an empty table.
pub(in crate::exec::write) struct TableLoad {
    /// The descriptor with which the statement began.
    original: Arc<Table>,
    is_private: bool,
    loader: BulkLoader,
    rows: u64,
}

impl TableLoad {
    /// Starts a load, or returns `None` if the statement must use ordinary writes. It must not have written yet.
    pub(in crate::exec::write) fn begin<'a>(
        target: &'a Arc<BoundTable>,
        context: &'a ExecContext,
    ) -> BoxFuture<'a, Result<Option<Self>>> {
        Box::pin(async move {
            let (original, catalog, txn) = (&target.table, &context.catalog, context.txn());
            let is_private = catalog.has_new_storage(original);
            let is_building = original.indexes.iter().any(|index| index.state != IndexState::Public);
            let is_possible = if is_building || original.header.id.is_temporary() {
                false
            } else if is_private {
                is_empty(txn, original).await?
            } else {
                // The transaction must move above the entries. Later statements at REPEATABLE READ would lose their
                // snapshot. The move fails if the source of the rows has changed, which may be why the statement is
                // being repeated.
                let session = context.env.session()?;
                let may_move = match txn.isolation() {
                    Isolation::ReadCommitted => true,
                    Isolation::Snapshot => session.is_only_statement() && !session.is_repeating(),
                    Isolation::Serializable => !session.is_repeating(),
                };
                may_move && catalog.is_first_write(original.header.id) && has_no_committed_rows(txn, original).await?
            };
            if !is_possible {
                return Ok(None);
            }
            let mut table = Table::clone(original);
            for index in &mut table.indexes {
                index.storage = match catalog.catalog().allocate_ids_for(txn, 1, IdUse::Load).await {
                    Err(error) if error.state == SqlState::CONFIGURATION_LIMIT_EXCEEDED => return Ok(None),
                    id => StorageId(id?.into()),
                };
            }
            // `COPY` and `CREATE TABLE AS` show their progress already.
            let progress = Progress::new("INSERT", original.header.id);
            context.env.session()?.update_progress(&|shown| *shown = shown.or(Some(progress)));
            let indexes = (0..table.indexes.len()).collect();
            let random_columns = target.random_columns.clone();
            let loaded = Arc::new(BoundTable { random_columns, ..bind_table(&Arc::new(table), &context.env)? });
            let split_like = Some(Arc::clone(original));
            let loader = BulkLoader { split_like, ..BulkLoader::new(loaded, indexes, context.clone()) };
            Ok(Some(Self { original: Arc::clone(original), is_private, loader, rows: 0 }))
        })
    }

    /// Adds a complete row. A unique violation may concern an earlier one.
    pub(in crate::exec::write) async fn add(&mut self, row: &[Datum]) -> Result<()> {
        self.rows += 1;
        if self.rows.is_multiple_of(PROGRESS_ROWS) {
            self.loader.context.env.report_progress(&|progress| progress.rows_done = self.rows);
        }
        self.loader.push(row)?;
        // This future is part of that of every insertion, so it has to be small.
        if self.loader.is_flush_due() { Box::pin(self.loader.flush()).await } else { Ok(()) }
    }

    /// Writes the remaining rows. The transaction sees all of them through the descriptors that it has afterwards.
    pub(in crate::exec::write) async fn finish(self) -> Result<()> {
        let Self { original, is_private, mut loader, rows } = self;
        let (batches, bytes) = if is_private { SMALL_PRIVATE } else { SMALL_STAGED };
        if loader.written == 0 && rows <= batches * loader.batch_rows() && loader.sorter.bytes() <= bytes {
            return loader.write_in_transaction(&original).await;
        }
        let written_at = loader.finish_runs().await?;
        let (loaded, context) = (Arc::clone(&loader.target.table), &loader.context);
        if !is_private {
            context.catalog.stage(StagedLoad { original, loaded, written_at });
            return Ok(());
        }
        count_load("new_table");
        context.catalog.put(Descriptor::Table(loaded));
        context.catalog.charge_changes(&context.env.memory)
    }
}

fn count_load(outcome: &'static str) {
    ::metrics::counter!("flotilla_sql_table_loads_total", "outcome" => outcome).increment(1);
}

fn rows_of(table: &Table) -> KeySpan {
    storage_span(table.header.id, table.primary_index().storage)
}

/// Returns whether `txn` sees no row in `table`. Returns false if one chunk does not decide that, so that a table that
/// has many deleted rows costs no long search.
pub async fn is_empty(txn: &Transaction, table: &Table) -> Result<bool> {
    let chunk = txn.scan(rows_of(table), false, 1, Wait::Block).await?;
    Ok(chunk.rows.is_empty() && chunk.resume.is_none())
}

/// Like [`is_empty`], but reads outside the transaction, which would otherwise conflict with later inserts.
async fn has_no_committed_rows(txn: &Transaction, table: &Table) -> Result<bool> {
    let at = Some(txn.router().clock().now().map_err(KvError::from)?);
    let request = ScanRequest { span: rows_of(table), reverse: false, rows_max: 1, bytes_max: CHUNK_BYTES, at };
    let chunk = txn.router().scan(request, txn.deadline()).await.map_err(request_error)?;
    Ok(chunk.rows.is_empty() && chunk.resume.is_none())
}

/// What a statement may do with a table that has staged rows.
#[derive(Clone, Copy)]
pub enum TableUse {
    Nothing,
    /// Finds the parents of new rows in it.
    Parents,
    Read,
    /// Changes or locks its rows.
    Change,
}

/// Writes staged rows to their original storage where the statement cannot use them in place. It can read them there
/// while the table has no other rows. Returns whether any were written, which changes the transaction's descriptors.
pub async fn write_staged_loads(context: &ExecContext, use_of: &(dyn Fn(&Table) -> TableUse + Sync)) -> Result<bool> {
    let mut has_written = false;
    for load in context.catalog.staged_loads() {
        let stays = match use_of(&load.original) {
            TableUse::Nothing => true,
            TableUse::Parents => has_no_committed_rows(context.txn(), &load.original).await?,
            TableUse::Read => is_empty(context.txn(), &load.original).await?,
            TableUse::Change => false,
        };
        if !stays {
            context.catalog.unstage(load.original.header.id);
            write_staged(&load, context).await?;
            has_written = true;
        }
    }
    Ok(has_written)
}

async fn write_staged(load: &StagedLoad, context: &ExecContext) -> Result<()> {
    count_load("copied");
    // Statistics of the staged storage do not apply to the original one, so the rows count as changed again.
    if let Some(statistics) = context.env.statistics.of(&load.loaded) {
        context.catalog.count_changed_rows(load.loaded.header.id, statistics.rows as u64);
    }
    let (txn, mut writer) = (context.txn(), TransactionalWriter::new(&load.loaded, &load.original, &[], context));
    // Readers since the load have had no intents to push. The rows would land just above their snapshots, within their
    // uncertainty intervals, and make them restart.
    txn.forward_to(txn.router().clock().now().map_err(KvError::from)?).await?;
    for index in &load.loaded.indexes {
        let mut span = storage_span(load.loaded.header.id, index.storage);
        while span.start < span.end {
            let at = Some(txn.router().clock().now().map_err(KvError::from)?.max(load.written_at));
            let request = ScanRequest { span: span.clone(), reverse: false, rows_max: 0, bytes_max: CHUNK_BYTES, at };
            let chunk = txn.router().scan(request, txn.deadline()).await.map_err(request_error)?;
            for row in &chunk.rows {
                writer.add(row.key.as_bytes(), &row.value).await?;
            }
            span.start = chunk.resume.unwrap_or_else(|| span.end.clone());
        }
    }
    writer.finish().await
}

/// Makes the staged rows part of the transaction, before its commit or a schema change. The tables that it switches stay
/// locked until it ends.
pub async fn publish_staged_loads(context: &ExecContext) -> Result<()> {
    let catalog = &context.catalog;
    catalog.begin_statement().await?;
    let (loads, scope) = (catalog.staged_loads(), catalog.begin_lock_scope());
    loads.iter().for_each(|load| catalog.unstage(load.original.header.id));
    let is_locked = match lock_empty_tables(&loads, context).await {
        Err(error) if error.state == SqlState::LOCK_NOT_AVAILABLE || error.is_retryable() => {
            // The error may have ended the transaction itself, and not only its attempt at the lock.
            if !context.txn().is_usable().await {
                return Err(error);
            }
            false
        }
        result => result?,
    };
    if !is_locked {
        // Nobody may have to wait for the ordinary writes.
        catalog.release_lock_scope(scope).await;
    }
    for load in &loads {
        let id = load.original.header.id;
        // A writer may have lost its table lock. The guard of the scan then keeps its rows from being lost.
        if is_locked {
            catalog.lock_for_scan(id, LockMode::AccessExclusive).await?;
        }
        match catalog.snapshot().table(id) {
            Some(current) if is_locked && is_empty(context.txn(), current).await? => {
                count_load("switched");
                let loaded_over = Some(current.primary_index().storage);
                let table = Table { loaded_over, ..load.apply_to(current) };
                catalog.put(Descriptor::Table(Arc::new(table)));
            }
            _ => write_staged(load, context).await?,
        }
    }
    Ok(())
}

/// Locks the tables exclusively, and returns whether they are still empty and have no new index.
async fn lock_empty_tables(loads: &[StagedLoad], context: &ExecContext) -> Result<bool> {
    let snapshot = context.catalog.snapshot();
    for StagedLoad { original, .. } in loads {
        let id = original.header.id;
        if snapshot.table(id).is_none_or(|current| current.indexes != original.indexes) {
            return Ok(false);
        }
        context.catalog.lock_relation(id, LockMode::AccessExclusive, Some(SWITCH_TIMEOUT)).await?;
        if !has_no_committed_rows(context.txn(), original).await? {
            return Ok(false);
        }
    }
    Ok(true)
}
