//! The backfill of a large table beside its writers.
//!
//! A run reads some rows at one timestamp T, at which all writers maintain the index, sorts their entries, and loads
//! them with `as_of` T. A range skips an entry whose key has been written since T or is locked:
//!
//! - A writer that changes a row after T deletes its old entry, even if that does not exist yet. Either the tombstone
//!   or its lock makes the range skip the outdated entry, or the tombstone is written above it.
//! - A lock may belong to a transaction that rolls back. In a unique index, a key may have been written for another
//!   row. In these cases a transaction reads the row again, and writes its entry or reports the duplicate.
//!
//! Repeating a run at a later timestamp is harmless, so the checkpoint only has to record which rows are done.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{ScanChunk, ScanRequest};
use flotilla_sql_exec::exec::write::{EntryBuffer, Rejected, Run, RunWriter, request_error};
use flotilla_sql_exec::spill::Sorter;
use flotilla_sql_types::codec::IndexCodec;
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_system::SystemError;
use flotilla_system::jobs::{JobContext, JobUpdate};
use flotilla_types::{KeySpan, SkipReason, Timestamp};
use futures::future::{try_join, try_join_all};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{Build, FRACTION_BACKFILLED, Progress, Step, Work};
use crate::ddl::jobs::{Checkpoint, deadline};
use crate::ddl::scan::RowBuffer;
use crate::ddl::{DdlServices, split_and_scatter};

/// Maximum number of parts of the table that are read at a time.
const PARTITIONS_MAX: usize = 4;
/// A run ends after this many bytes of entries, or this time. A failure loses at most one run. Runs are long, because
/// the ranges must look for each entry of a later run among those of the earlier ones.
const RUN_BYTES: u64 = 128 << 20;
const RUN_TIME: Duration = Duration::from_secs(30);
/// The number of batches after which a run ends if they are tiny, so that tests need few rows for several runs.
const TINY_RUN_BATCHES: u64 = 512;
const TINY_BATCH_ROWS: u64 = 128;
/// Bounds of the size of the rows that one request reads, in bytes.
const CHUNK_BYTES_MIN: usize = 64 << 10;
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// Maximum number of batches of rows that one request reads.
const CHUNK_BATCHES: u64 = 4;
/// Interval at which the job stores how far a run has come.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of one run.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Counts {
    /// The number of rows that have been read.
    pub(super) scanned: u64,
    /// The number of entries, which is 0 until all rows have been read.
    pub(super) sorted: u64,
    pub(super) written: u64,
    /// Whether the run has read the last rows of the table.
    is_last: bool,
}

/// Joins adjacent `ranges` into the spans that are read concurrently.
pub(super) fn partitions(ranges: &[KeySpan]) -> Vec<KeySpan> {
    let groups = ranges.chunks(ranges.len().div_ceil(PARTITIONS_MAX).max(1));
    groups.map(|group| group[0].hull(&group[group.len() - 1])).collect()
}

impl Progress {
    /// Describes the backfill for the job's record. `of_ranges` is the fraction of the ranges that are done, which
    /// serves as the estimate for a table without statistics.
    pub(super) fn report(&self, work: Work, of_ranges: f64) -> JobUpdate {
        let (rows, Counts { scanned, sorted, written, is_last }) = (self.rows, self.run);
        let done = rows as f64 + scanned as f64 * (1.0 + written as f64 / sorted.max(1) as f64) / 2.0;
        let fraction = match work.estimated_rows {
            _ if self.remaining.as_ref().is_some_and(Vec::is_empty) => 1.0,
            _ if is_last => done / (rows + scanned).max(1) as f64,
            0 => of_ranges,
            estimate => done / estimate.max(rows + scanned) as f64,
        };
        let status = match scanned {
            0 => format!("indexed {rows} rows"),
            _ => format!("indexed {rows} rows, read {scanned} more and wrote {written} of their entries"),
        };
        JobUpdate::default().progress(fraction.min(FRACTION_BACKFILLED), status)
    }
}

impl Build<'_> {
    /// Indexes the rows in the remaining spans. The errors are those of [`Self::run`].
    pub(super) async fn load_runs(
        &self,
        context: &JobContext,
        services: &DdlServices,
        checkpoint: &mut Checkpoint<Progress>,
    ) -> Result<Result<()>, SystemError> {
        let mut of_ranges = context.job().progress.fraction;
        while let Some(spans) = checkpoint.progress.remaining.clone().filter(|spans| !spans.is_empty()) {
            let counts = Arc::new(Mutex::new(Counts::default()));
            let (catalog, router, work) = (self.catalog.clone(), self.router.clone(), self.work);
            let (shared, services) = (Arc::clone(&counts), services.clone());
            let run = async move {
                Build { catalog: &catalog, router: &router, work }.load_run(spans, &services, &shared).await
            };
            let mut run = pin!(self.unless_obsolete(Box::pin(run)));
            let result = loop {
                if let Some(result) = self.router.before(self.router.clock().mono() + REPORT_INTERVAL, &mut run).await {
                    break result;
                }
                let latest = *counts.lock();
                if std::mem::replace(&mut checkpoint.progress.run, latest) != latest {
                    context.update(checkpoint.progress.report(work, of_ranges).checkpoint(&*checkpoint)?).await?;
                }
            };
            let remaining = match result {
                Ok(remaining) => remaining.unwrap_or_default(),
                Err(error) => return Ok(Err(error)),
            };
            let mut ranges = 0;
            for span in &remaining {
                ranges += self.router.ranges(span, deadline(self.router)).await?.len();
            }
            let progress = &mut checkpoint.progress;
            of_ranges = of_ranges.max(1.0 - ranges as f64 / progress.ranges as f64);
            progress.rows += counts.lock().scanned;
            (progress.remaining, progress.run) = (Some(remaining), Counts::default());
            context.update(checkpoint.progress.report(work, of_ranges).checkpoint(&*checkpoint)?).await?;
        }
        Ok(Ok(()))
    }

    /// Indexes some of the first rows of each of `spans`, and returns the spans that are left.
    async fn load_run(
        &self,
        mut spans: Vec<KeySpan>,
        services: &DdlServices,
        counts: &Mutex<Counts>,
    ) -> Result<Vec<KeySpan>> {
        let Some(step) = self.begin_step(false).await? else { return Ok(Vec::new()) };
        let at = step.catalog.txn().read_timestamp().await;
        let at = at.ok_or_else(|| SqlError::internal("a step of an index build has no snapshot"))?;
        let (sorter, row_bytes) = self.read_run(&step, &mut spans, at, counts).await?;
        counts.lock().sorted = sorter.len();
        counts.lock().is_last = spans.is_empty();
        let (table, batch_rows) = (&*step.target.table, self.work.batch_rows as usize);
        let index = &table.indexes[step.position];
        let group = (CHUNK_BYTES_MAX / row_bytes).clamp(1, self.rows_per_transaction(table) as usize);
        let run = Run::new(sorter, batch_rows, self.work.split_bytes, &step.env).await?;
        split_and_scatter(services, self.router, &run.split_points(self.router).await?).await;
        let mut writer = RunWriter::new(&run, self.router, at, &step.env.statement_memory);
        if spans.is_empty() {
            writer.announce_before_end(&step.catalog);
        }
        let mut on_batch = |done: u64| {
            counts.lock().written = done;
            step.env.check_canceled()
        };
        loop {
            let rejected = writer.write(group, &mut on_batch).await?;
            if rejected.is_empty() {
                break;
            }
            let mut rows = Vec::new();
            for Rejected { key, value, reason } in rejected {
                let is_settled = match reason {
                    Some(SkipReason::SameValue) => true,
                    // The key contains the primary key, so a writer of this very row has replaced or deleted the entry.
                    Some(SkipReason::Superseded) => !index.unique,
                    None | Some(SkipReason::Locked | SkipReason::OtherValue) => false,
                };
                if !is_settled {
                    rows.push(IndexCodec::new(table, index).primary_key(&key, &value)?);
                }
            }
            ::metrics::counter!("flotilla_sql_bulk_repeated_rows_total").increment(rows.len() as u64);
            for rows in rows.chunks(group) {
                self.backfill(rows).await?;
            }
        }
        // The index must become public above its entries.
        self.router.wait_for(writer.written_at(), deadline(self.router)).await?;
        Ok(spans)
    }

    /// Returns the entries of the rows of one run and the size of the largest row, and removes the rows from `spans`.
    async fn read_run(
        &self,
        step: &Step,
        spans: &mut Vec<KeySpan>,
        at: Timestamp,
        counts: &Mutex<Counts>,
    ) -> Result<(Sorter, usize)> {
        let (env, table, clock) = (&step.env, &*step.target.table, self.router.clock());
        let (mut buffer, mut sorter) =
            (RowBuffer::for_index(table, &table.indexes[step.position], env)?, Sorter::new(env));
        let bytes = (env.statement_memory.spare_bytes() / (8 * PARTITIONS_MAX)).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
        // One chunk of each span is decoded while the next is read.
        let _memory = env.statement_memory.reserve_bytes(2 * bytes * spans.len())?;
        let (end, mut chunks, mut rows) = (clock.mono() + RUN_TIME, Vec::<ScanChunk>::new(), 0);
        let (mut entry, mut row_bytes) = (EntryBuffer::default(), 1);
        let batch_rows = self.work.batch_rows;
        let rows_max = if batch_rows <= TINY_BATCH_ROWS { TINY_RUN_BATCHES * batch_rows } else { u64::MAX };
        loop {
            let is_full = rows >= rows_max || sorter.bytes() >= RUN_BYTES;
            let wanted = if is_full || clock.mono() >= end { &[][..] } else { &spans[..] };
            let read = self.read_chunks(wanted, at, bytes as u64);
            let sort = async {
                for chunk in &chunks {
                    for stored in &chunk.rows {
                        row_bytes = stored.value.len().max(row_bytes);
                        let row = buffer.decode(&stored.key, &stored.value, env)?;
                        entry.sort(&mut sorter, &step.target, step.position, row, env)?;
                        sorter.flush().await?;
                    }
                }
                env.check_canceled()
            };
            let (next, ()) = try_join(read, sort).await?;
            counts.lock().scanned = rows;
            if next.is_empty() {
                return Ok((sorter, row_bytes));
            }
            for (span, chunk) in spans.iter_mut().zip(&next) {
                span.start = chunk.resume.as_ref().unwrap_or(&span.end).detached();
                rows += chunk.rows.len() as u64;
            }
            spans.retain(|span| span.start < span.end);
            chunks = next;
        }
    }

    /// Reads the first rows of each of `spans`.
    async fn read_chunks(&self, spans: &[KeySpan], at: Timestamp, bytes_max: u64) -> Result<Vec<ScanChunk>> {
        let (rows_max, mut requests) = (CHUNK_BATCHES * self.work.batch_rows, Vec::new());
        for span in spans {
            let request = ScanRequest { span: span.clone(), reverse: false, rows_max, bytes_max, at: Some(at) };
            requests.push(self.router.scan(request, deadline(self.router)));
        }
        try_join_all(requests).await.map_err(request_error)
    }
}
