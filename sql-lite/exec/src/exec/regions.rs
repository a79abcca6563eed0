//! Finds unique keys in a table that is homed by row, without knowing their regions.
//!
//! A unique key exists in at most one region at any timestamp (`write::unique`). So a search ends at its first hit. It
//! reads the others only if the gateway's region lacks the key, and does not wait for all of them if one has it.

use std::collections::VecDeque;

use bytes::Bytes;
use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::codec::{in_region, region_of};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::Table;
use flotilla_types::{Key, Wait};

use crate::transaction::Transaction;

/// A search ends early once the values that it has found reach this size, in bytes.
const FOUND_BYTES_MAX: usize = 1 << 20;

/// Returns the regions of a table that is homed by row. Any other table has none.
pub fn regions(table: &Table) -> impl Iterator<Item = &str> + Clone {
    table.homing.iter().flat_map(|homing| &homing.regions).map(String::as_str)
}

/// A search for a list of keys. To bound its memory, it may cover only a prefix of the list. The caller makes the
/// requests, and so decides on locks and memory. The first request goes to the gateway's region, and the later ones to
/// all other regions at once.
pub(super) struct RegionSearch<'a> {
    keys: &'a [Key],
    others: Vec<&'a str>,
    /// The stored key and the value for each key in a prefix of `keys`, as far as they are known.
    found: Vec<Option<(Key, Bytes)>>,
    found_bytes: usize,
    /// The keys that remain to be read, and for each the position in `keys` that it stands for.
    wanted: VecDeque<Key>,
    positions: VecDeque<usize>,
    /// Whether the response to the first request is still outstanding.
    is_local: bool,
}

impl<'a> RegionSearch<'a> {
    /// Begins a search for `keys`, which must not be empty. They must be all regionless keys or all stored keys.
    /// The former are searched in `others`.
    pub(super) fn new(mut others: Vec<&'a str>, keys: &'a [Key], env: &Environment) -> Self {
        let is_stored = region_of(&keys[0]).is_some();
        others.retain(|_| !is_stored);
        let local = others.iter().position(|region| Some(*region) == env.gateway_region()).map(|at| others.remove(at));
        let (found, wanted, positions) = Default::default();
        let mut search = Self { keys, others, found, found_bytes: 0, wanted, positions, is_local: true };
        match local {
            Some(region) => search.wanted = keys.iter().map(|key| in_region(key, region)).collect(),
            None if is_stored => search.wanted = keys.iter().cloned().collect(),
            None => search.accept(vec![None; keys.len()]),
        }
        search
    }

    /// Returns the stored keys to read next, or `None` if the search has ended. They form sets of the returned size,
    /// for [`Transaction::get_any`].
    pub(super) fn next_keys(&mut self) -> Option<(&[Key], usize)> {
        let set_size = if self.is_local { 1 } else { self.others.len() };
        (!self.wanted.is_empty()).then(|| (&*self.wanted.make_contiguous(), set_size))
    }

    /// Takes the values of a prefix of [`Self::next_keys`]. `values` must not be empty.
    pub(super) fn accept(&mut self, values: Vec<Option<Bytes>>) {
        self.found_bytes += values.iter().flatten().map(Bytes::len).sum::<usize>();
        let entries: Vec<_> = values.into_iter().map(|value| self.wanted.pop_front().zip(value)).collect();
        if std::mem::take(&mut self.is_local) {
            self.wanted.clear();
            for (position, _) in entries.iter().enumerate().filter(|(_, entry)| entry.is_none()) {
                self.wanted.extend(self.others.iter().map(|region| in_region(&self.keys[position], region)));
                self.positions.extend(self.others.iter().map(|_| position));
            }
            if !self.wanted.is_empty() {
                metrics::counter!("flotilla_sql_remote_lookups_total").increment(1);
            }
            self.found = entries;
            return;
        }
        for (position, entry) in self.positions.drain(..entries.len()).zip(entries) {
            if entry.is_some() {
                self.found[position] = entry;
            }
        }
        if let Some(position @ 1..) = self.positions.front().copied().filter(|_| self.found_bytes >= FOUND_BYTES_MAX) {
            self.found.truncate(position);
            self.wanted.clear();
        }
    }

    /// Returns the stored key and the value, or `None` if it is absent, for each key in a non-empty prefix of the keys.
    pub(super) fn finish(self) -> Vec<Option<(Key, Bytes)>> {
        self.found
    }
}

/// Reads a prefix of the unique `keys` of `table` without locks. The result is that of [`RegionSearch::finish`]. The
/// table need not be homed by row.
pub async fn get_some_anywhere(
    table: &Table,
    keys: &[Key],
    txn: &Transaction,
    env: &Environment,
) -> Result<Vec<Option<(Key, Bytes)>>> {
    if table.homing.is_none() {
        let rows = Box::pin(txn.get_some(keys, Wait::Block)).await?;
        return Ok(rows.into_iter().map(|row| row.map(|row| (row.key, row.value))).collect());
    }
    let mut search = RegionSearch::new(regions(table).collect(), keys, env);
    while let Some((keys, set_size)) = search.next_keys() {
        let rows = match set_size {
            1 => Box::pin(txn.get_some(keys, Wait::Block)).await?,
            _ => Box::pin(txn.get_any(keys, set_size, Wait::Block)).await?,
        };
        search.accept(rows.into_iter().map(|row| row.map(|row| row.value)).collect());
    }
    Ok(search.finish())
}
