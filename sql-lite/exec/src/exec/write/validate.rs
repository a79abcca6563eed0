//! Validates a foreign key for all rows of a table: sorts the keys of their parents, and merges those with the
//! referenced index.

use std::sync::Arc;

use flotilla_kv::{ChunkLimits, SpanScan};
use flotilla_sql_functions::context::{ChargedBytes, Phase};
use flotilla_sql_types::codec::{existence, in_region, read_row, region_of, write_row};
use flotilla_sql_types::error::{Result, SqlError, SqlState};
use flotilla_sql_types::schema::{ForeignKey, Table};
use flotilla_sql_types::value::Datum;
use flotilla_types::{Key, KeySpan, ScanOutput, Wait};

use super::ELEMENT_BYTES;
use super::foreign_key::required_parent;
use super::reference::Reference;
use crate::exec::ExecContext;
use crate::exec::regions::regions;
use crate::spill::{Allowance, ByteStrings, KeyTable, Sorter};

/// Maximum memory of the keys that are looked up together, in bytes.
const GROUP_BYTES: usize = 512 << 10;
/// The number of distinct values after which duplicates are left to the sort, unless there have been some. A table of
/// that size no longer fits in the CPU's cache.
const PROBED_VALUES_MAX: usize = 256 << 10;
/// The number of entries that a scan can read for the cost of one look-up.
const ENTRIES_PER_LOOKUP: usize = 4;

/// Checks that rows satisfy a foreign key in the statement's snapshot, even if it is deferred. The caller makes sure
/// that no writer can violate the key afterwards.
pub struct ParentCheck<'a> {
    reference: Reference,
    context: &'a ExecContext,
    /// The keys in the referenced index, each with the values for an error message.
    sorter: Sorter,
    /// The values of recent rows. Most parents have several children, and need to be sorted only once.
    seen: KeyTable,
    has_duplicates: bool,
    allowance: Allowance,
    buffer: ChargedBytes,
    /// The error for the first violation, and the number of violations.
    first_violation: Option<SqlError>,
    violations: u64,
}

impl<'a> ParentCheck<'a> {
    pub fn new(table: &Arc<Table>, key: &ForeignKey, context: &'a ExecContext) -> Result<Self> {
        let reference = Reference::new(table, key, &context.catalog.snapshot())?;
        let (seen, allowance) = (KeyTable::new(context.env.spill.hash_seed()), Allowance::new(&context.env));
        Ok(Self {
            reference,
            context,
            sorter: Sorter::new(&context.env),
            seen,
            has_duplicates: false,
            allowance,
            buffer: ChargedBytes::new(&context.memory),
            first_violation: None,
            violations: 0,
        })
    }

    /// Returns whether a recent row had the same values as `row`.
    fn is_duplicate(&mut self, row: &[Datum]) -> Result<bool> {
        if !self.has_duplicates && self.seen.len() >= PROBED_VALUES_MAX {
            return Ok(false);
        }
        self.buffer.clear();
        write_row(self.reference.columns.iter().map(|pair| &row[pair.child]), &mut self.buffer)?;
        let (_, is_new) = self.seen.insert(&self.buffer, &mut self.allowance.memory)?;
        if !is_new {
            self.has_duplicates = true;
            return Ok(true);
        }
        if self.allowance.is_full(self.seen.size_bytes()) {
            self.seen.clear();
            self.allowance.reset();
        }
        self.allowance.memory.resize(self.seen.size_bytes()).map(|()| false)
    }

    /// Adds a row, of which only the columns of the foreign key are used.
    pub async fn add(&mut self, row: &[Datum]) -> Result<()> {
        if self.is_duplicate(row)? {
            return Ok(());
        }
        let values = match required_parent(&self.reference, row, &self.context.env) {
            Ok(Some(values)) => values,
            Err(error) if error.state == SqlState::FOREIGN_KEY_VIOLATION => {
                self.first_violation.get_or_insert(error);
                self.violations += 1;
                return Ok(());
            }
            other => return other.map(drop),
        };
        self.buffer.clear();
        write_row(&values, &mut self.buffer)?;
        for key in self.reference.entry_keys(&[&values])? {
            self.sorter.push(key.as_bytes(), &self.buffer)?;
        }
        self.sorter.flush().await
    }

    /// Fails with SQLSTATE 23503 if a row has no parent.
    pub async fn finish(self) -> Result<()> {
        self.search(1).await?.0.map_or(Ok(()), Err)
    }

    /// Returns the number of distinct keys that have no parent.
    pub async fn count_missing(self) -> Result<u64> {
        Ok(self.search(u64::MAX).await?.1)
    }

    /// Looks for parents until at least `enough` are missing. Returns the error for the first, and their number.
    async fn search(self, enough: u64) -> Result<(Option<SqlError>, u64)> {
        let (mut first, mut count) = (self.first_violation, self.violations);
        drop((self.seen, self.allowance));
        let (context, env, total) = (self.context, &self.context.env, self.sorter.len());
        env.report_progress(&|progress| (progress.phase, progress.entries_total) = (Phase::Comparing, total));
        let (mut sorted, mut last_key, mut done) = (self.sorter.finish().await?, Vec::new(), 0);
        while sorted.peek().is_some() && count < enough {
            let (mut keys, mut encoded, mut memory) =
                (ByteStrings::default(), ByteStrings::default(), context.memory.reserve());
            while let Some((key, values)) = sorted.peek().filter(|_| memory.bytes() < GROUP_BYTES) {
                if last_key != key {
                    memory.grow(ELEMENT_BYTES)?;
                    key.clone_into(&mut last_key);
                    keys.push(key, &mut memory)?;
                    encoded.push(values, &mut memory)?;
                }
                done += 1;
                sorted.advance().await?;
            }
            let keys: Vec<&[u8]> = (0..keys.len()).map(|at| keys.get(at)).collect();
            let missing = missing_parents(&self.reference.parent, &keys, context).await?;
            count += missing.len() as u64;
            if let (None, Some(&position)) = (&first, missing.first()) {
                let mut values = Vec::new();
                read_row(encoded.get(position), env, |value| {
                    context.memory.track(&value).map(|()| values.push(value))
                })?;
                first = Some(self.reference.missing_parent(&values, env));
            }
            env.report_progress(&|progress| progress.entries_done = done);
            env.work.yield_after_batch().await;
        }
        Ok((first, count))
    }
}

/// Returns the positions of those of the sorted `keys` that exist in no region of `parent`.
async fn missing_parents(parent: &Table, keys: &[&[u8]], context: &ExecContext) -> Result<Vec<usize>> {
    if parent.homing.is_none() || keys.first().is_some_and(|key| region_of(&to_key(key)).is_some()) {
        return missing_keys(keys, context).await;
    }
    let mut missing: Vec<usize> = (0..keys.len()).collect();
    for region in regions(parent) {
        let stored: Vec<Key> = missing.iter().map(|at| in_region(&to_key(keys[*at]), region)).collect();
        let stored: Vec<&[u8]> = stored.iter().map(Key::as_bytes).collect();
        missing = missing_keys(&stored, context).await?.into_iter().map(|at| missing[at]).collect();
    }
    Ok(missing)
}

/// Returns the positions of those of the sorted `keys` that do not exist. Scans for as long as they are dense.
async fn missing_keys(keys: &[&[u8]], context: &ExecContext) -> Result<Vec<usize>> {
    fn scan_of(keys: &[&[u8]], is_dense: bool) -> SpanScan {
        let spans = match keys {
            [first, .., last] if is_dense => [KeySpan { start: to_key(first), end: to_key(last).next() }].into(),
            _ => keys.iter().map(|key| KeySpan::point(to_key(key))).collect(),
        };
        SpanScan::new(spans, false, None)
    }
    let (txn, mut missing) = (context.txn().projected(Some(existence())), Vec::new());
    let (mut done, mut is_dense) = (0, keys.len() > ENTRIES_PER_LOOKUP);
    let mut scan = scan_of(keys, is_dense);
    while done < keys.len() && !scan.is_done() {
        let limits = ChunkLimits {
            rows_max: (ENTRIES_PER_LOOKUP * (keys.len() - done)) as u64,
            span_rows_max: 0,
            bytes_max: GROUP_BYTES as u64,
            ahead_bytes: 0,
            is_restartable: false,
        };
        let Some(ScanOutput::Rows(entries)) = txn.next_chunk(&mut scan, limits, Wait::Block).await? else { continue };
        let before = done;
        for (entry, _) in entries.iter() {
            while done < keys.len() && keys[done] < entry {
                missing.push(done);
                done += 1;
            }
            done += usize::from(keys.get(done) == Some(&entry));
        }
        if is_dense && (done - before) * ENTRIES_PER_LOOKUP < entries.count() as usize {
            (scan, is_dense) = (scan_of(&keys[done..], false), false);
        }
    }
    missing.extend(done..keys.len());
    Ok(missing)
}

fn to_key(bytes: &[u8]) -> Key {
    Key::new(bytes.to_vec())
}
