//! Reads whole tables and indexes in chunks.

use flotilla_types::{Key, KeySpan, Row, Wait};

use crate::codec::{IndexCodec, storage_span};
use crate::context::{Environment, MemoryBudget, Reservation, Transaction, yield_now};
use crate::error::{Result, SqlError};
use crate::exec::write::index_entry;
use crate::plan::BoundTable;
use crate::schema::{Index, Table};
use crate::value::Datum;

/// Maximum number of entries in a chunk. It bounds the time between two yields.
const CHUNK_ROWS: u64 = 2048;
/// Maximum number of values in a chunk of decoded rows. A NULL takes no space until it is decoded.
const CHUNK_VALUES: u64 = 128 << 10;

/// A scan of one index.
pub(super) struct Scan<'a> {
    txn: Transaction,
    table: &'a Table,
    /// What has not been read yet.
    rest: Option<KeySpan>,
    /// The memory of the last chunk of rows, if the scan decodes rows.
    memory: Option<Reservation>,
}

impl<'a> Scan<'a> {
    /// Starts a scan of the primary index.
    pub(super) fn new(txn: &Transaction, table: &'a Table, budget: &MemoryBudget) -> Self {
        Self { memory: Some(budget.reserve()), ..Self::of_index(txn, table, table.primary_index()) }
    }

    fn of_index(txn: &Transaction, table: &'a Table, index: &Index) -> Self {
        Self { txn: txn.clone(), table, rest: Some(storage_span(table.header.id, index.storage)), memory: None }
    }

    /// Returns between 1 and `count_max` more entries, or `None` at the end.
    async fn next_entries(&mut self, count_max: u64) -> Result<Option<Vec<Row>>> {
        while let Some(span) = self.rest.take() {
            yield_now().await;
            let chunk = self.txn.scan(span.clone(), false, count_max, Wait::Block).await?;
            self.rest = chunk.resume.map(|start| KeySpan { start, ..span });
            if !chunk.rows.is_empty() {
                return Ok(Some(chunk.rows));
            }
        }
        Ok(None)
    }

    /// Returns at least one more row of the primary index, or `None` at the end.
    pub(super) async fn next_rows(&mut self) -> Result<Option<Vec<Vec<Datum>>>> {
        let count_max = CHUNK_ROWS.min(rows_max(self.table));
        let Some(entries) = self.next_entries(count_max).await? else { return Ok(None) };
        let memory = self.memory.as_mut().ok_or_else(|| SqlError::internal("a scan of entries cannot decode rows"))?;
        memory.clear();
        decode_rows(self.table, entries.iter().map(|entry| (&entry.key, &*entry.value)), memory).map(Some)
    }
}

/// Returns the number of rows of `table` that may be decoded at a time.
pub(super) fn rows_max(table: &Table) -> u64 {
    CHUNK_VALUES / table.columns.len().max(1) as u64
}

/// Decodes entries of the primary index into complete rows, and charges them to `memory`.
pub(crate) fn decode_rows<'a>(
    table: &Table,
    entries: impl Iterator<Item = (&'a Key, &'a [u8])>,
    memory: &mut Reservation,
) -> Result<Vec<Vec<Datum>>> {
    let positions: Vec<usize> = (0..table.columns.len()).collect();
    let decoder = IndexCodec::new(table, table.primary_index()).decoder(&positions)?;
    let mut rows = Vec::new();
    for (key, value) in entries {
        let mut row = vec![Datum::Null; positions.len()];
        decoder.decode(key, value, |position, value| row[position] = value)?;
        // The rows that are older than a column share one copy of its default.
        row.iter().try_for_each(|value| memory.hold_shared(value))?;
        rows.push(row);
    }
    Ok(rows)
}

pub(super) async fn is_empty(txn: &Transaction, table: &Table) -> Result<bool> {
    Ok(Scan::of_index(txn, table, table.primary_index()).next_entries(1).await?.is_none())
}

/// The result of comparing an index with the rows of its table.
pub(super) struct Comparison {
    pub(super) entries: i64,
    /// The number of rows whose entry is absent or wrong.
    pub(super) missing: i64,
    /// The number of entries that belong to no row.
    pub(super) dangling: i64,
}

/// Compares the index at `position` with the rows.
pub(super) async fn compare_index(
    txn: &Transaction,
    target: &BoundTable,
    position: usize,
    env: &Environment,
) -> Result<Comparison> {
    let table = &*target.table;
    let (mut entries, mut matching, mut missing) = (0, 0, 0);
    let mut scan = Scan::of_index(txn, table, &table.indexes[position]);
    while let Some(chunk) = scan.next_entries(CHUNK_ROWS).await? {
        entries += chunk.len() as i64;
    }
    let mut scan = Scan::new(txn, table, &env.statement_memory);
    while let Some(rows) = scan.next_rows().await? {
        let (mut expected, mut memory) = (Vec::new(), env.statement_memory.reserve());
        for row in &rows {
            env.work.yield_if_due().await;
            if let Some((key, value)) = index_entry(target, position, row, env)? {
                memory.grow(key.as_bytes().len() + value.len())?;
                expected.push((key, value));
            }
        }
        let (keys, values): (Vec<_>, Vec<_>) = expected.into_iter().unzip();
        for (found, expected) in txn.get_many(keys, None, Wait::Block).await?.into_iter().zip(values) {
            // The encoding of a row depends on the columns that the table had when it was written.
            let matches = found.is_some_and(|found| position == 0 || found == expected);
            *(if matches { &mut matching } else { &mut missing }) += 1;
        }
    }
    Ok(Comparison { entries, missing, dangling: entries - matching })
}
