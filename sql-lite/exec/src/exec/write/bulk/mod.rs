//! Fills indexes without transactions (docs/design/sql.md, "Bulk operations").
//!
//! ```text
//!  rows ─► entries ─► external sort ─► run ─► batches ─► ranges
//! ```
//!
//! A task writes each run while the statement reads and sorts the next.
//!
//! The entries go to new storage ids (key prefixes). They are invisible until the user's transaction commits a
//! descriptor with those ids, and a job discards them if it does not. They therefore need neither locks nor intents.
//!
//! | module | responsibility |
//! |---|---|
//! | `run` | sends sorted entries to their ranges |
//! | `table` | the insertion of many rows into an empty table |
//! | `transactional` | writes entries in the user's transaction instead, if they are few or the table is in use |

mod run;
mod table;
mod transactional;

use std::sync::Arc;

use flotilla_kv::{KvError, TxnOptions};
use flotilla_sql_functions::context::Phase;
use flotilla_sql_planner::plan::BoundTable;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::Table;
use flotilla_sql_types::value::Datum;
use flotilla_types::{KeySpan, SkipReason, Timestamp};

use self::run::LastRange;
pub use self::run::{Rejected, Run, RunWriter, split_bytes};
pub(super) use self::table::TableLoad;
pub use self::table::{TableUse, is_empty, publish_staged_loads, write_staged_loads};
use self::transactional::TransactionalWriter;
use super::row::{EntryBuffer, duplicate_entry};
use super::unique::{check_regions_are_disjoint, needs_claim};
use crate::catalog::keys;
use crate::exec::ExecContext;
use crate::spill::Sorter;
use crate::transaction::{OwnTask, Transaction, owners};

/// Bounds of the size limit of a run, in bytes. It limits the temporary disk space of a load.
const RUN_BYTES_MIN: usize = 1 << 20;
const RUN_BYTES_MAX: usize = 128 << 20;
/// The size of the first runs, in bytes, which lets the ranges start early. A later run has half the size of all
/// earlier ones, so that a range finds few of their entries between two of its own.
const FIRST_RUN_BYTES: u64 = 8 << 20;
/// Maximum number of batches in a run.
const RUN_BATCHES: u64 = 2048;
/// The size up to which the entries of one batch are written in the user's transaction, in bytes. That needs no job.
const SMALL_BYTES: u64 = 512 << 10;

/// Converts the error of a request that a bulk operation has made outside any transaction. The user has chosen neither
/// its timestamp nor its deadline, so these errors mean that a range is unavailable.
pub fn request_error(error: KvError) -> SqlError {
    match error {
        KvError::FutureTimestamp { .. } | KvError::Locked(_) => {
            error!(SYSTEM_ERROR, "a range did not serve a bulk operation in time")
        }
        error => error.into(),
    }
}

/// Fills indexes whose storage ids the current statement has allocated.
pub struct BulkLoader {
    target: Arc<BoundTable>,
    /// The positions of the indexes in `Table::indexes`.
    indexes: Vec<usize>,
    /// The descriptor whose range boundaries the new storage gets.
    split_like: Option<Arc<Table>>,
    context: ExecContext,
    buffer: EntryBuffer,
    /// The entries of the current run.
    sorter: Sorter,
    run_bytes_max: u64,
    /// The number of entries in earlier runs, and their size.
    written: u64,
    written_bytes: u64,
    last_range: LastRange,
    /// The task that writes the last of these runs. It returns the next value of `written_at`.
    writing: Option<OwnTask<Timestamp>>,
    /// A timestamp at or above the entries of the other runs. All further entries are written above it.
    written_at: Timestamp,
}

impl BulkLoader {
    /// Creates a loader for the indexes at the given positions in `Table::indexes`.
    pub fn new(target: Arc<BoundTable>, indexes: Vec<usize>, context: ExecContext) -> Self {
        // One run is being written, and the next can exist twice while it is merged.
        let share = context.env.settings.temp_file_limit.map_or(RUN_BYTES_MAX, |limit| limit / 4);
        let (sorter, run_bytes_max) = (Sorter::new(&context.env), share.clamp(RUN_BYTES_MIN, RUN_BYTES_MAX) as u64);
        Self {
            target,
            indexes,
            split_like: None,
            context,
            buffer: EntryBuffer::default(),
            sorter,
            run_bytes_max,
            written: 0,
            written_bytes: 0,
            last_range: LastRange::default(),
            writing: None,
            written_at: Timestamp::ZERO,
        }
    }

    fn batch_rows(&self) -> u64 {
        self.context.env.settings.bulk_batch_rows as u64
    }

    /// Adds the index entries for `row`. Only unique constraints are checked, and only when a run is written, so an
    /// error may concern an earlier row.
    pub async fn add(&mut self, row: &[Datum]) -> Result<()> {
        self.push(row)?;
        self.flush().await
    }

    /// Like [`Self::add`], but never waits. Call [`Self::flush`] afterwards if that is due.
    fn push(&mut self, row: &[Datum]) -> Result<()> {
        for position in &self.indexes {
            let before = self.sorter.bytes();
            self.buffer.sort(&mut self.sorter, &self.target, *position, row, &self.context.env)?;
            if *position == 0 {
                self.context.env.statement_memory.allow_for_row((self.sorter.bytes() - before) as usize);
            }
        }
        Ok(())
    }

    fn is_run_full(&self) -> bool {
        let bytes_max = (self.written_bytes / 2).max(FIRST_RUN_BYTES).min(self.run_bytes_max);
        !self.is_temporary()
            && (self.sorter.bytes() >= bytes_max || self.sorter.len() >= RUN_BATCHES * self.batch_rows())
    }

    /// Returns whether the table is temporary. Its entries are all written in the transaction, which then needs no job,
    /// and keeps its snapshot.
    fn is_temporary(&self) -> bool {
        self.target.table.header.id.is_temporary()
    }

    fn is_flush_due(&self) -> bool {
        self.is_run_full() || self.sorter.is_flush_due() || self.context.env.work.is_due()
    }

    async fn flush(&mut self) -> Result<()> {
        if self.is_run_full() {
            Box::pin(self.start_run(false)).await?;
        }
        self.sorter.flush().await
    }

    /// Writes the remaining entries. The user's transaction then sees all entries, and cannot commit below them.
    pub async fn finish(mut self) -> Result<()> {
        let is_small =
            self.written == 0 && self.sorter.len() <= self.batch_rows() && self.sorter.bytes() <= SMALL_BYTES;
        if is_small || self.is_temporary() {
            let table = Arc::clone(&self.target.table);
            return Box::pin(self.write_in_transaction(&table)).await;
        }
        Box::pin(self.finish_runs()).await.map(drop)
    }

    /// Writes the entries to the storage of `table` as ordinary writes. No run must have been written.
    async fn write_in_transaction(self, table: &Arc<Table>) -> Result<()> {
        if self.sorter.is_empty() {
            return Ok(());
        }
        let mut writer =
            TransactionalWriter::new(&self.target.table, table, &self.target.random_columns, &self.context);
        let mut sorted = self.sorter.finish().await?;
        while let Some((key, value)) = sorted.peek() {
            writer.add(key, value).await?;
            sorted.advance().await?;
        }
        writer.finish().await
    }

    /// Writes the last run, and advances the user's transaction to the timestamp of the entries, which it returns.
    async fn finish_runs(&mut self) -> Result<Timestamp> {
        self.start_run(true).await?;
        self.context.env.report_progress(&|progress| progress.phase = Phase::Writing);
        self.wait_for_run().await?;
        let (BoundTable { table, random_columns, .. }, context) = (&*self.target, &self.context);
        for &position in &self.indexes {
            if !needs_claim(table, position, random_columns) {
                continue;
            }
            context.txn().router().wait_for(self.written_at, context.txn().deadline()).await?;
            Box::pin(check_regions_are_disjoint(table, position, self.written_at, context.txn(), &context.env)).await?;
        }
        // The source has been read completely. Under READ COMMITTED, it may have changed since.
        self.context.txn().renew_snapshot().await?;
        self.context.txn().forward_to(self.written_at).await?;
        Ok(self.written_at)
    }

    /// Starts to write the entries in the sorter, as soon as the previous run is written.
    async fn start_run(&mut self, is_last: bool) -> Result<()> {
        if self.sorter.is_empty() {
            return Ok(());
        }
        let (context, table) = (self.context.clone(), Arc::clone(&self.target.table));
        let (env, router) = (context.env.clone(), context.txn().router().clone());
        let sorter = std::mem::replace(&mut self.sorter, Sorter::new(&env));
        let (before, total, bytes) = (self.written, self.written + sorter.len(), sorter.bytes());
        self.written_bytes += bytes;
        env.report_progress(&|progress| progress.entries_total = total);
        let run = Run::new(sorter, env.settings.bulk_batch_rows, split_bytes(&env), &env).await?;
        // The primary index has the lowest storage id, so it is the one that is named for two equal rows.
        if let Some((key, value)) = &run.first_duplicate {
            return Err(duplicate_entry(&table, key, value, &env));
        }
        if before == 0 {
            context.effects.reserve_storage(&table, &self.indexes, self.split_like.as_deref(), &context).await?;
        }
        // A range finds a duplicate of an earlier run only if that is below `as_of`.
        self.wait_for_run().await?;
        let mut split_points = Vec::from_iter(self.last_range.add(&run, bytes, split_bytes(&env)));
        split_points.extend(run.split_points(&router).await?);
        context.effects.split_ranges(&split_points).await;
        let as_of = self.timestamp_for_run().await?;
        context.catalog.note_load(table.header.id, as_of);
        let announces = is_last.then(|| context.catalog.clone());
        let write = async move {
            let mut on_batch = |done: u64| {
                env.report_progress(&|progress| progress.entries_done = before + done);
                Ok(())
            };
            let mut writer = RunWriter::new(&run, &router, as_of, &env.statement_memory);
            if let Some(catalog) = &announces {
                writer.announce_before_end(catalog);
            }
            let rejected = writer.write(1, &mut on_batch).await?;
            let Some(Rejected { key, value, reason }) = rejected.iter().min_by_key(|rejected| &rejected.key) else {
                return Ok(writer.written_at());
            };
            Err(match reason {
                None | Some(SkipReason::SameValue | SkipReason::OtherValue) => {
                    duplicate_entry(&table, key, value, &env)
                }
                Some(SkipReason::Locked | SkipReason::Superseded) => {
                    error!(SERIALIZATION_FAILURE, "the transaction was aborted while it loaded rows")
                }
            })
        };
        (self.written, self.writing) = (total, Some(OwnTask::spawn(context.txn().router(), Box::pin(write))));
        Ok(())
    }

    async fn wait_for_run(&mut self) -> Result<()> {
        if let Some(task) = self.writing.take() {
            self.written_at = task.join().await?;
        }
        Ok(())
    }

    /// Returns the `as_of` for the next run: a timestamp above the earlier runs, at which the storage had not been
    /// discarded. Ranges clear discarded storage only when their GC threshold is above that, and then reject the run.
    async fn timestamp_for_run(&self) -> Result<Timestamp> {
        let (outer, table) = (self.context.txn(), &self.target.table);
        outer.router().wait_for(self.written_at, outer.deadline()).await?;
        let txn = Transaction::begin(outer.router(), TxnOptions::default())?;
        let as_of = txn.began().max(self.written_at);
        txn.set_limits(outer.limits());
        txn.begin_statement().await?;
        txn.forward_to(as_of).await?;
        // Unlike a read, a guard also finds a record that has been deleted again.
        for position in &self.indexes {
            let record = keys::discarded(table.header.id, table.indexes[*position].storage);
            txn.guard(owners::STORAGE, KeySpan::point(record), outer.began()).await?;
        }
        txn.check_guards().await.map(|()| as_of)
    }
}
