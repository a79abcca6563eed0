//! Computes the statistics of a table in one pass over its rows.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{KvError, Router, ScanChunk, ScanMeter, ScanRequest};
use flotilla_sql_exec::catalog::placement::home_of_table;
use flotilla_sql_exec::transaction::Transaction;
use flotilla_sql_functions::context::{Environment, NodeMemory, Reservation};
use flotilla_sql_planner::bind::bind_table;
use flotilla_sql_planner::plan::BoundTable;
use flotilla_sql_types::codec::{FieldReader, storage_span};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{IndexState, IndexStatistics, KeyPart, Origin, Table, TableStatistics};
use flotilla_types::{KeySpan, Row, Timestamp, Wait, WorkClass};

use super::distribution::{Distribution, Sketch, mix};
use crate::ddl::scan::RowBuffer;

/// Maximum memory of the samples of all columns and expressions, in bytes. They also stay within half of the setting
/// `statement_memory`, and within the node's SQL memory divided by [`MEMORY_DIVISOR`].
const SAMPLES_BYTES_MAX: usize = 24 << 20;
const MEMORY_DIVISOR: usize = 8;
/// The memory of the common values and the histograms of a table, in bytes. Wide tables get shorter lists.
const LISTS_BYTES: usize = 256 << 10;
const CHUNK_BYTES: u64 = 1 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum age of the timestamp at which a chunk is read. An old timestamp pushes no writer, and statistics need no
/// single snapshot, so a long scan advances it just enough to stay above the GC threshold.
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(60);

/// Skipping a row that another transaction is changing ends a chunk. After this many chunks in a row that are smaller
/// than [`SHORT_CHUNK_BYTES`], the next is read like that of a `SELECT`, so that a large change of another transaction
/// does not cost requests for each row.
const SHORT_CHUNKS_MAX: usize = 256;
const SHORT_CHUNK_BYTES: u64 = 4 << 10;

/// How the rows are read. Neither way takes locks or, except after [`SHORT_CHUNKS_MAX`], has to be refreshed.
pub(super) enum Source {
    /// In a transaction that has written to the table. The rows that others are changing are left out.
    Transaction(Transaction),
    /// Outside any transaction, in at least the given class.
    Committed(Router, WorkClass),
}

/// The state of the pass over a table.
pub(super) struct Analysis<'a> {
    env: &'a Environment,
    target: BoundTable,
    buffer: RowBuffer,
    /// The positions of the columns that `buffer` lacks, in ascending order.
    unbuffered: Vec<usize>,
    source: Source,
    /// What has not been read yet.
    rest: KeySpan,
    began: Timestamp,
    /// The timestamp of the last chunk.
    read_at: Option<Timestamp>,
    meter: ScanMeter,
    short_chunks: usize,
    rows: u64,
    bytes: u64,
    columns: Vec<Distribution>,
    indexes: Vec<IndexSummary>,
    /// The number of columns and expressions.
    distributions: usize,
    memory: Reservation,
}

struct IndexSummary {
    position: usize,
    entries: u64,
    /// Each key, with the sketch of the prefix that ends with it.
    keys: Vec<(KeyValues, Sketch)>,
}

enum KeyValues {
    /// The position of a column.
    Column(usize),
    Expression(Box<Distribution>),
}

impl<'a> Analysis<'a> {
    /// Prepares the pass. Its memory is charged to the statement of `env`.
    pub(super) fn new(table: &Arc<Table>, source: Source, node: &NodeMemory, env: &'a Environment) -> Result<Self> {
        // The expressions of an index that is being built may fail on some rows.
        let readable = || table.indexes.iter().enumerate().filter(|(_, index)| index.state == IndexState::Public);
        let keys = || readable().flat_map(|(_, index)| &index.keys);
        let expressions = keys().filter(|key| matches!(key.part, KeyPart::Expression(..))).count();
        let distributions = (table.columns.len() + expressions).max(1);
        let memory = env.statement_memory.reserve_bytes((distributions + keys().count()) * Sketch::BYTES)?;
        let available = (env.settings.statement_memory / 2).min(node.budget.limit() / MEMORY_DIVISOR);
        let sample_bytes = available.min(SAMPLES_BYTES_MAX) / distributions;
        let mut indexes = Vec::new();
        for (position, index) in readable() {
            let mut keys = Vec::new();
            for key in &index.keys {
                let values = match &key.part {
                    KeyPart::Column(id) => KeyValues::Column(table.position(*id)?),
                    KeyPart::Expression(_, ty) => KeyValues::Expression(Box::new(Distribution::new(*ty, sample_bytes))),
                };
                keys.push((values, Sketch::new()));
            }
            indexes.push(IndexSummary { position, entries: 0, keys });
        }
        let (buffer, unbuffered) = RowBuffer::for_table(table, BTreeSet::new(), env)?;
        Ok(Self {
            env,
            target: bind_table(table, env)?,
            buffer,
            unbuffered,
            source,
            rest: storage_span(table.header.id, table.primary_index().storage),
            began: env.clock.now().map_err(KvError::from)?,
            read_at: None,
            meter: ScanMeter::default(),
            short_chunks: 0,
            rows: 0,
            bytes: 0,
            columns: table.columns.iter().map(|column| Distribution::new(column.ty, sample_bytes)).collect(),
            indexes,
            distributions,
            memory,
        })
    }

    /// Reads the next chunk of rows, and returns whether more follow.
    pub(super) async fn step(&mut self) -> Result<bool> {
        let chunk = self.read().await?;
        let mut hashes = vec![0; self.columns.len()];
        for entry in &chunk.rows {
            self.add(entry, &mut hashes)?;
            self.env.work.yield_if_due().await;
        }
        let key_bytes = |(values, _): &(KeyValues, Sketch)| match values {
            KeyValues::Column(_) => Sketch::BYTES,
            KeyValues::Expression(distribution) => Sketch::BYTES + distribution.size_bytes(),
        };
        let index_bytes: usize = self.indexes.iter().flat_map(|index| &index.keys).map(key_bytes).sum();
        self.memory.resize(index_bytes + self.columns.iter().map(Distribution::size_bytes).sum::<usize>())?;
        self.env.check_canceled()?;
        self.rest.start = chunk.resume.unwrap_or_else(|| self.rest.end.clone());
        Ok(self.rest.start < self.rest.end)
    }

    async fn read(&mut self) -> Result<ScanChunk> {
        let span = self.rest.clone();
        let router = match &self.source {
            Source::Transaction(txn) => {
                let wait = if self.short_chunks < SHORT_CHUNKS_MAX { Wait::Skip } else { Wait::Block };
                let chunk = txn.scan(span, false, 0, wait).await?;
                let is_short = chunk.rows.iter().map(Row::size_bytes).sum::<u64>() < SHORT_CHUNK_BYTES;
                self.short_chunks = if is_short { self.short_chunks + 1 } else { 0 };
                return Ok(chunk);
            }
            Source::Committed(router, class) => router.in_class((*class).max(self.meter.class())),
        };
        let oldest = router.clock().now().map_err(KvError::from)?.minus(SNAPSHOT_AGE_MAX);
        let at = self.read_at.map(|at| at.max(oldest));
        let request = ScanRequest { span, reverse: false, rows_max: 0, bytes_max: CHUNK_BYTES, at };
        let chunk = router.scan(request, router.clock().mono() + REQUEST_TIMEOUT).await?;
        self.meter.add(chunk.rows.len() as u64, chunk.rows.iter().map(Row::size_bytes).sum());
        self.read_at = Some(chunk.timestamp);
        Ok(chunk)
    }

    /// Adds an entry of the primary index. `hashes` is a buffer with one element for each column.
    fn add(&mut self, entry: &Row, hashes: &mut [u64]) -> Result<()> {
        let row = self.buffer.decode(&entry.key, &entry.value, self.env)?;
        self.env.work.add_values(row);
        self.rows += 1;
        self.bytes += entry.size_bytes();
        let mut fields = FieldReader::new(&entry.value)?;
        for (position, distribution) in self.columns.iter_mut().enumerate() {
            hashes[position] = if self.unbuffered.binary_search(&position).is_ok() {
                let value = fields.value(&self.target.table.columns[position], &self.env.statement_memory)?;
                self.env.add_work(value.work_steps())?;
                distribution.add(&value)
            } else {
                distribution.add(&row[position])
            };
        }
        for index in &mut self.indexes {
            let bound = &self.target.indexes[index.position];
            if let Some(predicate) = &bound.predicate
                && !self.target.compute(predicate, row, self.env)?.is_true()
            {
                continue;
            }
            index.entries += 1;
            self.env.work.add(index.keys.len() * size_of::<u64>());
            let mut prefix = 0;
            for ((values, sketch), expr) in index.keys.iter_mut().zip(&bound.keys) {
                let hash = match values {
                    KeyValues::Column(position) => hashes[*position],
                    KeyValues::Expression(distribution) => distribution.add(&self.target.compute(expr, row, self.env)?),
                };
                prefix = mix(prefix ^ hash);
                sketch.add(prefix);
            }
        }
        Ok(())
    }

    /// Returns the statistics of the rows that have been read.
    pub(super) async fn finish(self, origin: Origin) -> TableStatistics {
        let (table, rows, list_bytes) = (&self.target.table, self.rows as f64, LISTS_BYTES / self.distributions);
        let row_bytes = self.bytes as f64 / rows.max(1.0);
        let mut statistics =
            TableStatistics { collected_at: self.began, origin, row_bytes, ..TableStatistics::new(table, rows) };
        for (column, distribution) in table.columns.iter().zip(self.columns) {
            statistics.columns.push((column.id, distribution.finish(list_bytes)));
            self.env.work.yield_after_batch().await;
        }
        for summary in self.indexes {
            let (index, entries) = (&table.indexes[summary.position], summary.entries as f64);
            let (mut prefix_distinct, mut expressions) = (Vec::new(), Vec::new());
            for (values, sketch) in summary.keys {
                let shorter = prefix_distinct.last().copied().unwrap_or(entries.min(1.0));
                prefix_distinct.push(sketch.estimate(shorter, entries, true));
                expressions.push(match values {
                    KeyValues::Column(_) => None,
                    KeyValues::Expression(distribution) => Some(distribution.finish(list_bytes)),
                });
            }
            statistics.indexes.push((index.id, IndexStatistics { entries, prefix_distinct, expressions }));
            self.env.work.yield_after_batch().await;
        }
        if self.env.snapshot.regions_of(table.header.id).is_some_and(|it| home_of_table(it, table).is_confined) {
            // Every node keeps the statistics. Of the values in confined rows, only their regions may be known there.
            let columns = statistics.columns.iter_mut().filter(|(id, _)| Some(*id) != table.region_column());
            let expressions = statistics.indexes.iter_mut().flat_map(|(_, it)| it.expressions.iter_mut().flatten());
            for values in columns.map(|(_, values)| values).chain(expressions) {
                (values.common, values.histogram) = (Vec::new(), Vec::new());
            }
        }
        let label = if origin == Origin::Automatic { "automatic" } else { "manual" };
        metrics::counter!("flotilla_sql_analyze_total", "kind" => label).increment(1);
        statistics
    }
}
