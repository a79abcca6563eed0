//! Reads many spans of an index, with as much read-ahead as the statement's spare memory allows.

use std::collections::VecDeque;
use std::ops::Bound;

use bytes::Bytes;
use flotilla_kv::{ChunkLimits, SpanScan};
use flotilla_sql_functions::context::Reservation;
use flotilla_sql_planner::plan::{Plan, Scan};
use flotilla_sql_types::codec::IndexCodec;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::KeyPart;
use flotilla_types::{Key, KeySpan, PackedRows, ScanOutput};

use super::Runtime;
use super::spans::statement_spans;
use crate::transaction::Transaction;

/// The size of a response when memory is short, in bytes.
const CHUNK_BYTES_MIN: usize = 16 << 10;
/// Maximum memory for read-ahead, and for the rows of a batch of lookups, as a multiple of the size of a response.
const CHUNKS_MAX: usize = 8;
/// The number of spans for which a scan's first step may request one further response.
const SPANS_PER_CHUNK: usize = 512;
/// The number of pieces of a large table that are read concurrently even if they are in one range.
const PIECES: usize = 4;
/// The number of rows from which a table is divided into those pieces.
const DIVIDED_ROWS_MIN: f64 = 100_000.0;

/// An index entry: its key and its value.
pub(super) type Entry = (Key, Bytes);

/// The scan node for which rows are read, and the handle that has the projection of the index that is read.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) plan: &'a Plan,
    pub(super) scan: &'a Scan,
    pub(super) txn: &'a Transaction,
}

/// Returns the size for one response, given the memory that is `spare`. Both are in bytes.
fn chunk_bytes(spare: usize, runtime: &Runtime<'_>) -> usize {
    (spare / 16).max(CHUNK_BYTES_MIN).min(runtime.env().settings.scan_chunk_bytes)
}

/// Returns the size up to which a batch of lookups may keep rows, in bytes.
pub(super) fn batch_bytes(runtime: &Runtime<'_>) -> usize {
    let spare = runtime.memory().spare_bytes();
    (spare / 8).max(CHUNK_BYTES_MIN).min(CHUNKS_MAX * chunk_bytes(spare, runtime))
}

pub(super) struct SpanReader {
    scan: SpanScan,
    span_rows_max: u64,
    /// The read-ahead of the next step, in responses. Most scans end with their first step.
    chunks_ahead: usize,
    /// The memory of the latest result, and of those that have been requested.
    memory: Reservation,
}

impl SpanReader {
    /// Prepares to read `spans`, which are in the order of the scan. See [`SpanScan::new`] for `program`.
    pub(super) fn new(spans: VecDeque<KeySpan>, reverse: bool, program: Option<Bytes>, runtime: &Runtime<'_>) -> Self {
        let (chunks_ahead, memory) = ((spans.len() / SPANS_PER_CHUNK).clamp(1, CHUNKS_MAX), runtime.memory().reserve());
        Self { scan: SpanScan::new(spans, reverse, program), span_rows_max: 0, chunks_ahead, memory }
    }

    /// Divides a scan of a large table at some quantiles of its first key column, so that it can use several cores.
    pub(super) fn divide(&mut self, scan: &Scan, runtime: &Runtime<'_>) {
        let (table, index) = (&scan.table, &scan.table.indexes[scan.index]);
        let Some(statistics) = runtime.env().statistics.of(table).filter(|it| it.rows >= DIVIDED_ROWS_MIN) else {
            return;
        };
        // The regions of a table that is homed by row are read concurrently anyway.
        let first_key = index.keys.first().filter(|_| table.homing.is_none());
        let Some(KeyPart::Column(id)) = first_key.map(|key| &key.part) else { return };
        let Some(column) = table.column(*id).ok().and_then(|column| statistics.column(column)) else { return };
        let (codec, unbounded) = (IndexCodec::new(table, index), Bound::Unbounded);
        let start = |piece: usize| {
            let value = column.histogram.get(column.histogram.len() * piece / PIECES)?;
            Some(codec.span(std::slice::from_ref(value), unbounded, unbounded).ok()??.start)
        };
        let mut keys: Vec<Key> = (1..PIECES).filter_map(start).collect();
        keys.sort_by(|a, b| if scan.reverse { b.cmp(a) } else { a.cmp(b) });
        keys.iter().for_each(|key| self.scan.divide_at(key));
    }

    pub(super) fn is_done(&self) -> bool {
        self.scan.is_done()
    }

    /// See [`SpanScan::take_declined`].
    pub(super) fn take_declined(&mut self) -> VecDeque<KeySpan> {
        self.scan.take_declined()
    }

    /// Sends the request for the next call of [`Self::next`] with the same `rows_max`, and does not wait for it.
    pub(super) async fn request(
        &mut self,
        source: Source<'_>,
        rows_max: Option<usize>,
        runtime: &mut Runtime<'_>,
    ) -> Result<()> {
        let bytes_max = chunk_bytes(runtime.memory().spare_bytes(), runtime);
        if self.memory.resize(self.memory.bytes().max(bytes_max)).is_err() {
            return Ok(());
        }
        let limits = ChunkLimits {
            rows_max: rows_max.unwrap_or(0) as u64,
            span_rows_max: self.span_rows_max,
            bytes_max: bytes_max as u64,
            ahead_bytes: 0,
            is_restartable: runtime.can_restart(),
        };
        let request = Box::pin(source.txn.request_chunk(&mut self.scan, limits, source.scan.wait));
        runtime.request(source.plan, &source.scan.table, request).await
    }

    /// Returns the next result, which stays charged until the next call, or `None` at the end. With `rows_max`, nothing
    /// is read ahead.
    pub(super) async fn next(
        &mut self,
        source: Source<'_>,
        rows_max: Option<usize>,
        runtime: &mut Runtime<'_>,
    ) -> Result<Option<ScanOutput>> {
        if rows_max.is_none() && !runtime.can_restart() && Box::pin(source.txn.may_await_local_limit()).await {
            self.scan.expect_reads(statement_spans(runtime).await);
        }
        let spare = runtime.memory().spare_bytes().saturating_add(self.memory.bytes());
        let mut bytes_max = chunk_bytes(spare, runtime);
        let chunks_ahead = std::mem::replace(&mut self.chunks_ahead, CHUNKS_MAX);
        let mut ahead_bytes = if rows_max.is_some() { 0 } else { (spare / 4).min(chunks_ahead * bytes_max) };
        // Concurrent statements must see that this memory is taken while the requests are in flight.
        if self.memory.resize(self.memory.bytes().max(bytes_max + ahead_bytes)).is_err() {
            (bytes_max, ahead_bytes) = (chunk_bytes(0, runtime), 0);
        }
        let limits = ChunkLimits {
            rows_max: rows_max.unwrap_or(0) as u64,
            span_rows_max: self.span_rows_max,
            bytes_max: bytes_max as u64,
            ahead_bytes: ahead_bytes as u64,
            is_restartable: runtime.can_restart(),
        };
        let request = Box::pin(source.txn.next_chunk(&mut self.scan, limits, source.scan.wait));
        let output = runtime.request(source.plan, &source.scan.table, request).await?;
        if self.scan.take_deferred_limit() {
            runtime.defer_limit();
        }
        let bytes = output.as_ref().map_or(0, ScanOutput::size_bytes);
        // A response exceeds its limit only by its last row.
        let row_bytes = bytes.saturating_sub(bytes_max);
        if !runtime.try_admit(row_bytes) {
            drop(output);
            self.scan.repeat_last();
            self.memory.clear();
            Box::pin(runtime.wait_for_admission(row_bytes)).await;
            return Ok(Some(ScanOutput::Rows(PackedRows::default())));
        }
        runtime.memory().allow_for_row(row_bytes);
        self.memory.resize_exactly(bytes + self.scan.memory_bytes() as usize)?;
        Ok(output)
    }
}

/// The entries in the first of some spans.
pub(super) struct Found {
    /// In the order of the scan.
    pub(super) entries: Vec<Entry>,
    /// The keys that were not read, because the entries had become too large.
    pub(super) unread: VecDeque<KeySpan>,
    /// Whether twice as many entries would have fit too.
    pub(super) is_small: bool,
    /// The memory of `entries`.
    pub(super) memory: Reservation,
}

impl Found {
    /// Reads `spans`, which are in the order of the scan, until their entries have [`batch_bytes`]. See
    /// [`ChunkLimits`] for `span_rows_max`.
    pub(super) async fn read(
        source: Source<'_>,
        spans: VecDeque<KeySpan>,
        reverse: bool,
        span_rows_max: usize,
        runtime: &mut Runtime<'_>,
    ) -> Result<Self> {
        let (mut entries, mut memory, bytes_max) = (Vec::new(), runtime.memory().reserve(), batch_bytes(runtime));
        let mut reader = SpanReader::new(spans, reverse, None, runtime);
        reader.span_rows_max = span_rows_max as u64;
        while !reader.is_done() && memory.bytes() < bytes_max {
            if let Some(ScanOutput::Rows(rows)) = reader.next(source, None, runtime).await? {
                reader.memory.resize_exactly(reader.scan.memory_bytes() as usize)?;
                memory.grow(rows.size_bytes() + rows.count() as usize * size_of::<Entry>())?;
                runtime.env().work.add(rows.size_bytes());
                entries.extend(rows.entries());
            }
            runtime.tick().await;
        }
        Ok(Self { entries, unread: reader.scan.into_remaining(), is_small: memory.bytes() < bytes_max / 2, memory })
    }
}
