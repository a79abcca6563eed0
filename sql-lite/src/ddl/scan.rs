//! Reads whole tables and indexes in chunks.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use flotilla_kv::{ChunkLimits, SpanScan};
use flotilla_sql_exec::exec::write::{EntryBuffer, needs_claim};
use flotilla_sql_exec::spill::Sorter;
use flotilla_sql_exec::transaction::Transaction;
use flotilla_sql_functions::context::{Environment, Phase, Progress, Reservation};
use flotilla_sql_planner::plan::BoundTable;
use flotilla_sql_types::codec::{FieldReader, IndexCodec, RowDecoder, storage_span, without_region};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Column, ColumnId, Index, Table};
use flotilla_sql_types::value::Datum;
use flotilla_types::{Key, KeySpan, ScanOutput, Wait};

/// Bounds of the size of a chunk of entries, in bytes.
const CHUNK_BYTES_MIN: u64 = 64 << 10;
const CHUNK_BYTES_MAX: u64 = 512 << 10;
/// Maximum size of the chunks that are read ahead, in bytes.
const AHEAD_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of values in a chunk of decoded rows. A NULL takes no space until it is decoded.
const CHUNK_VALUES: u64 = 128 << 10;
/// The work of reading an entry, besides that for its bytes, and the work of decoding a value.
const ENTRY_STEPS: usize = 256;
const VALUE_STEPS: usize = 32;

/// Decodes some columns of one row at a time. The others are NULL.
pub(super) struct RowBuffer {
    decoder: RowDecoder,
    positions: Vec<usize>,
    row: Vec<Datum>,
}

impl RowBuffer {
    pub(super) fn new(table: &Table, is_needed: &dyn Fn(&Column) -> bool, env: &Environment) -> Result<Self> {
        let positions: Vec<usize> = (0..table.columns.len()).filter(|at| is_needed(&table.columns[*at])).collect();
        let decoder = IndexCodec::new(table, table.primary_index()).decoder(&positions, &env.statement_memory)?;
        Ok(Self { decoder, positions, row: vec![Datum::Null; table.columns.len()] })
    }

    /// Creates a buffer for the columns from which the entries of `index` are computed.
    pub(super) fn for_index(table: &Table, index: &Index, env: &Environment) -> Result<Self> {
        let computed: Vec<_> = index.expressions().flat_map(|expr| expr.columns()).collect();
        Self::new(table, &|column| table.covers(index, column.id) || computed.contains(&column.id), env)
    }

    /// Creates a buffer for all columns except the arrays and `jsonb` values that are neither `needed` nor used by an
    /// index, which may not fit in memory together. Also returns the positions of those, for a [`FieldReader`].
    pub(super) fn for_table(
        table: &Table,
        mut needed: BTreeSet<ColumnId>,
        env: &Environment,
    ) -> Result<(Self, Vec<usize>)> {
        let codec = IndexCodec::new(table, table.primary_index());
        for index in &table.indexes {
            needed.extend(index.key_columns().chain(index.include.iter().copied()));
            needed.extend(index.expressions().flat_map(|expr| expr.columns()));
        }
        // The decoder parses the default of an added column once, but a `FieldReader` does so for each row.
        let has_small_default = |column: &Column| column.missing_value.as_ref().is_some_and(|it| it.len() <= 16 << 10);
        let is_buffered =
            |column: &Column| !codec.may_expand(column) || needed.contains(&column.id) || has_small_default(column);
        let others = (0..table.columns.len()).filter(|at| !is_buffered(&table.columns[*at])).collect();
        Ok((Self::new(table, &is_buffered, env)?, others))
    }

    /// Decodes an entry of the primary index.
    pub(super) fn decode(&mut self, key: &Key, value: &[u8], env: &Environment) -> Result<&[Datum]> {
        let Self { decoder, positions, row } = self;
        env.work.add(ENTRY_STEPS + value.len() + VALUE_STEPS * positions.len());
        env.statement_memory.allow_for_row(value.len());
        decoder.decode_into(key.as_bytes(), value, &env.statement_memory, row, |output| positions[output])?;
        Ok(&row[..])
    }
}

/// A scan of the entries of one index. It reads ahead, from several ranges at a time.
struct Entries<'a> {
    txn: &'a Transaction,
    env: &'a Environment,
    scan: SpanScan,
    chunk: std::vec::IntoIter<(Key, Bytes)>,
    memory: Reservation,
    /// The counter to which the entries that were read are added.
    counter: fn(&mut Progress) -> &mut u64,
}

impl<'a> Entries<'a> {
    fn new(txn: &'a Transaction, span: KeySpan, counter: fn(&mut Progress) -> &mut u64, env: &'a Environment) -> Self {
        let (scan, memory) = (SpanScan::new(VecDeque::from([span]), false, None), env.statement_memory.reserve());
        Self { txn, env, scan, chunk: Vec::new().into_iter(), memory, counter }
    }

    async fn next(&mut self) -> Result<Option<(Key, Bytes)>> {
        while self.chunk.as_slice().is_empty() && !self.scan.is_done() {
            Box::pin(self.read_chunk()).await?;
        }
        self.env.work.yield_if_due().await;
        Ok(self.chunk.next())
    }

    async fn read_chunk(&mut self) -> Result<()> {
        self.env.work.yield_after_batch().await;
        let spare = (self.env.statement_memory.spare_bytes() + self.memory.bytes()) as u64;
        let limits = ChunkLimits {
            rows_max: 0,
            span_rows_max: 0,
            bytes_max: (spare / 16).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX),
            ahead_bytes: (spare / 8).min(AHEAD_BYTES_MAX),
            is_restartable: false,
        };
        let Some(ScanOutput::Rows(rows)) = self.txn.next_chunk(&mut self.scan, limits, Wait::Block).await? else {
            return Ok(());
        };
        let chunk: Vec<(Key, Bytes)> = rows.entries().collect();
        self.memory.resize(rows.size_bytes() + size_of_val(&chunk[..]) + self.scan.memory_bytes() as usize)?;
        let (count, counter) = (chunk.len() as u64, self.counter);
        self.env.report_progress(&|progress| *counter(progress) += count);
        self.chunk = chunk.into_iter();
        Ok(())
    }
}

/// A scan of the rows of a table.
pub(super) struct Scan<'a> {
    entries: Entries<'a>,
    buffer: RowBuffer,
}

impl<'a> Scan<'a> {
    /// Starts a scan, and shows `progress` for it.
    pub(super) fn new(
        txn: &'a Transaction,
        table: &Table,
        buffer: RowBuffer,
        progress: Progress,
        env: &'a Environment,
    ) -> Self {
        env.begin_progress(Progress { rows_total: estimated_rows(table, env), ..progress });
        let span = storage_span(table.header.id, table.primary_index().storage);
        Self { entries: Entries::new(txn, span, |progress| &mut progress.rows_done, env), buffer }
    }

    /// Returns the next row with its key, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<(Key, &[Datum])>> {
        let Some((key, value)) = self.entries.next().await? else { return Ok(None) };
        let row = self.buffer.decode(&key, &value, self.entries.env)?;
        Ok(Some((key, row)))
    }
}

/// Returns the number of rows in the last statistics of `table`, or 0 if it has none.
pub(super) fn estimated_rows(table: &Table, env: &Environment) -> u64 {
    env.statistics.of(table).map_or(0, |statistics| statistics.rows as u64)
}

/// Returns the number of rows of `table` that may be decoded at a time.
pub(super) fn rows_max(table: &Table) -> u64 {
    CHUNK_VALUES / table.columns.len().max(1) as u64
}

/// Decodes entries of the primary index into rows, and charges them to `memory`. Given an `index`, it decodes only the
/// columns which that needs.
pub(crate) fn decode_rows<'a>(
    table: &Table,
    index: Option<&Index>,
    entries: impl Iterator<Item = (&'a Key, &'a [u8])>,
    memory: &mut Reservation,
    env: &Environment,
) -> Result<Vec<Vec<Datum>>> {
    let mut buffer = match index {
        Some(index) => RowBuffer::for_index(table, index, env)?,
        None => RowBuffer::new(table, &|_| true, env)?,
    };
    let mut rows = Vec::new();
    for (key, value) in entries {
        let row = buffer.decode(key, value, env)?.to_vec();
        // The rows that are older than a column share one copy of its default.
        row.iter().try_for_each(|value| memory.hold_shared(value))?;
        rows.push(row);
    }
    Ok(rows)
}

/// The result of comparing an index with the rows of its table.
#[derive(Clone, Copy, Default)]
pub(super) struct Comparison {
    pub(super) entries: i64,
    /// The number of rows whose entry is absent or wrong, or whose unique key a row in another region has too.
    pub(super) missing: i64,
    /// The number of entries that belong to no row.
    pub(super) dangling: i64,
}

/// Sorts the keys of a unique index without their regions. It is `None` if no key can be in several regions.
struct RegionlessKeys(Option<Box<Sorter>>);

impl RegionlessKeys {
    fn new(table: &Table, position: usize, env: &Environment) -> Self {
        Self(needs_claim(table, position, &[]).then(|| Box::new(Sorter::new(env))))
    }

    async fn add(&mut self, key: &Key) -> Result<()> {
        let Some(sorter) = &mut self.0 else { return Ok(()) };
        sorter.push(without_region(key).as_bytes(), &[])?;
        sorter.flush().await
    }

    /// Returns the number of keys that equal an earlier one.
    async fn count_duplicates(self) -> Result<i64> {
        let Some(sorter) = self.0 else { return Ok(0) };
        let (mut sorted, mut last, mut count) = ((*sorter).finish().await?, Vec::<u8>::new(), 0);
        while let Some((key, _)) = sorted.peek() {
            count += i64::from(last == key);
            key.clone_into(&mut last);
            sorted.advance().await?;
        }
        Ok(count)
    }
}

/// Sees the rows that [`compare_indexes`] reads.
pub(super) trait RowInspector: Send {
    /// Returns the columns that [`Self::inspect_row`] needs. The others may be NULL there.
    fn columns(&self) -> BTreeSet<ColumnId>;
    fn inspect_row(&mut self, row: &[Datum]) -> Result<()>;
    /// Sees the value of the column at `position`. Large defaults of columns that were added later are left out.
    fn inspect_value(&mut self, position: usize, value: &Datum) -> Result<()>;
}

/// Compares the indexes at `positions` with the rows, which it reads once. The result has an element for each index of
/// the table. The entries that the rows need are sorted, and merged with those that exist.
pub(super) async fn compare_indexes(
    txn: &Transaction,
    target: &BoundTable,
    positions: &[usize],
    inspector: &mut dyn RowInspector,
    env: &Environment,
) -> Result<Vec<Comparison>> {
    let table = &*target.table;
    let (mut results, mut sorter) = (vec![Comparison::default(); table.indexes.len()], Sorter::new(env));
    let mut secondary: Vec<usize> = positions.iter().copied().filter(|position| *position > 0).collect();
    secondary.sort_by_key(|position| table.indexes[*position].storage);
    let (progress, mut entry) = (Progress::new("CHECK TABLE", table.header.id), EntryBuffer::default());
    let (buffer, unbuffered) = RowBuffer::for_table(table, inspector.columns(), env)?;
    let buffered = buffer.positions.clone();
    let mut scan = Scan::new(txn, table, buffer, progress, env);
    let mut regionless = RegionlessKeys::new(table, 0, env);
    while let Some((key, value)) = scan.entries.next().await? {
        let (row, mut fields) = (scan.buffer.decode(&key, &value, env)?, FieldReader::new(&value)?);
        for position in &unbuffered {
            // Decoding a value shows whether it is corrupt.
            let column = &table.columns[*position];
            let stored = fields.stored_value(column, &env.statement_memory)?;
            if let Some(datum) = stored.or_else(|| column.missing_value.is_none().then_some(Datum::Null)) {
                env.add_work(datum.work_steps())?;
                inspector.inspect_value(*position, &datum)?;
            }
        }
        buffered.iter().try_for_each(|position| inspector.inspect_value(*position, &row[*position]))?;
        inspector.inspect_row(row)?;
        regionless.add(&key).await?;
        // The encoding of a row depends on the columns that the table had when it was written, but not its key.
        let is_wrong = i64::from(IndexCodec::new(table, table.primary_index()).row_key(row)? != key);
        let Comparison { entries, missing, dangling } = results[0];
        results[0] = Comparison { entries: entries + 1, missing: missing + is_wrong, dangling: dangling + is_wrong };
        for position in &secondary {
            match entry.sort(&mut sorter, target, *position, row, env) {
                // An expression of the index fails for the row, so no entry can be right.
                Err(error) if matches!(&error.state.code()[..2], "22" | "23") => results[*position].missing += 1,
                other => other?,
            }
        }
        sorter.flush().await?;
    }
    drop(scan);
    results[0].missing += regionless.count_duplicates().await?;
    let total = sorter.len();
    env.report_progress(&|progress| (progress.phase, progress.entries_total) = (Phase::Comparing, total));
    let mut expected = sorter.finish().await?;
    for position in secondary {
        let (span, result) = (storage_span(table.header.id, table.indexes[position].storage), &mut results[position]);
        let mut entries = Entries::new(txn, span.clone(), |progress| &mut progress.entries_done, env);
        let mut regionless = RegionlessKeys::new(table, position, env);
        while let Some((key, value)) = entries.next().await? {
            regionless.add(&key).await?;
            let mut has_row = false;
            while let Some(entry) = expected.peek().filter(|(other, _)| *other <= key.as_bytes()) {
                let matches = !has_row && entry == (key.as_bytes(), &value[..]);
                result.missing += i64::from(!matches);
                has_row |= matches;
                expected.advance().await?;
            }
            result.entries += 1;
            result.dangling += i64::from(!has_row);
        }
        while expected.peek().is_some_and(|(key, _)| key < span.end.as_bytes()) {
            result.missing += 1;
            expected.advance().await?;
        }
        result.missing += regionless.count_duplicates().await?;
    }
    Ok(results)
}
