//! Validates a foreign key for all rows of a table: sorts the keys of their parents, and merges those with the
//! referenced index.

use std::sync::Arc;

use flotilla_sql_functions::context::{ChargedBytes, Phase};
use flotilla_sql_types::codec::{existence, in_region, read_row, region_of, write_row};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{ForeignKey, Table};
use flotilla_sql_types::value::Datum;
use flotilla_types::{Key, KeySpan, Wait};

use super::ELEMENT_BYTES;
use super::foreign_key::required_parent;
use super::reference::Reference;
use crate::exec::ExecContext;
use crate::exec::regions::regions;
use crate::spill::{Allowance, KeyTable, Sorter};

/// Maximum memory of the keys that are looked up together, in bytes.
const GROUP_BYTES: usize = 512 << 10;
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
    allowance: Allowance,
    buffer: ChargedBytes,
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
            allowance,
            buffer: ChargedBytes::new(&context.memory),
        })
    }

    /// Adds a row, of which only the columns of the foreign key are used.
    pub async fn add(&mut self, row: &[Datum]) -> Result<()> {
        self.buffer.clear();
        write_row(self.reference.columns.iter().map(|pair| &row[pair.child]), &mut self.buffer)?;
        let (_, is_new) = self.seen.insert(&self.buffer, &mut self.allowance.memory)?;
        if !is_new {
            return Ok(());
        }
        if self.allowance.is_full(self.seen.size_bytes()) {
            self.seen.clear();
            self.allowance.reset();
        }
        self.allowance.memory.resize(self.seen.size_bytes())?;
        let Some(values) = required_parent(&self.reference, row, &self.context.env)? else { return Ok(()) };
        self.buffer.clear();
        write_row(&values, &mut self.buffer)?;
        for key in self.reference.entry_keys(&[&values])? {
            self.sorter.push(key.as_bytes(), &self.buffer)?;
        }
        self.sorter.flush().await
    }

    /// Fails with SQLSTATE 23503 if a row has no parent.
    pub async fn finish(self) -> Result<()> {
        drop((self.seen, self.allowance));
        let (context, env, total) = (self.context, &self.context.env, self.sorter.len());
        env.report_progress(&|progress| (progress.phase, progress.entries_total) = (Phase::Comparing, total));
        let (mut sorted, mut last_key, mut done) = (self.sorter.finish().await?, Vec::new(), 0);
        while sorted.peek().is_some() {
            let (mut keys, mut encoded, mut memory) = (Vec::new(), Vec::new(), context.memory.reserve());
            while let Some((key, values)) = sorted.peek().filter(|_| memory.bytes() < GROUP_BYTES) {
                if last_key != key {
                    memory.grow(key.len() + values.len() + ELEMENT_BYTES)?;
                    key.clone_into(&mut last_key);
                    keys.push(Key::new(key.to_vec()));
                    encoded.push(values.to_vec());
                }
                done += 1;
                sorted.advance().await?;
            }
            if let Some(position) = first_missing(&self.reference.parent, &keys, context).await? {
                let mut values = Vec::new();
                read_row(&encoded[position], env, |value| context.memory.track(&value).map(|()| values.push(value)))?;
                return Err(self.reference.missing_parent(&values, env));
            }
            env.report_progress(&|progress| progress.entries_done = done);
            env.work.yield_after_batch().await;
        }
        Ok(())
    }
}

/// Returns the position of the first of the sorted `keys` that exists in no region of `parent`.
async fn first_missing(parent: &Table, keys: &[Key], context: &ExecContext) -> Result<Option<usize>> {
    if parent.homing.is_none() || keys.first().and_then(region_of).is_some() {
        return Ok(missing_keys(keys, context).await?.first().copied());
    }
    let mut missing: Vec<usize> = (0..keys.len()).collect();
    for region in regions(parent) {
        let stored: Vec<Key> = missing.iter().map(|at| in_region(&keys[*at], region)).collect();
        missing = missing_keys(&stored, context).await?.into_iter().map(|at| missing[at]).collect();
    }
    Ok(missing.first().copied())
}

/// Returns the positions of those of the sorted `keys` that do not exist. Scans for as long as they are dense.
async fn missing_keys(keys: &[Key], context: &ExecContext) -> Result<Vec<usize>> {
    let (txn, mut missing) = (context.txn().projected(Some(existence())), Vec::new());
    let (mut done, mut scans) = (0_usize, true);
    while let rest @ [first, ..] = &keys[done..] {
        let exists: Vec<bool> = if scans && rest.len() > ENTRIES_PER_LOOKUP {
            let span = KeySpan { start: first.clone(), end: rest[rest.len() - 1].next() };
            let chunk = txn.scan(span, false, (ENTRIES_PER_LOOKUP * rest.len()) as u64, Wait::Block).await?;
            let count = chunk.resume.as_ref().map_or(rest.len(), |resume| rest.partition_point(|key| key < resume));
            scans = count * ENTRIES_PER_LOOKUP > chunk.rows.len();
            rest[..count].iter().map(|key| chunk.rows.binary_search_by(|row| row.key.cmp(key)).is_ok()).collect()
        } else {
            txn.get_some(rest, Wait::Block).await?.iter().map(Option::is_some).collect()
        };
        missing.extend((done..).zip(&exists).filter(|(_, exists)| !**exists).map(|(position, _)| position));
        done += exists.len();
    }
    Ok(missing)
}
