//! Counts the scans of tables and indexes that the statements of this process have started. They are kept in memory.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use dashmap::DashMap;
use flotilla_sql_functions::context::ScanCount;
use flotilla_sql_types::schema::{Oid, Table};
use rustc_hash::FxBuildHasher;
use smallvec::SmallVec;

use super::Catalog;

/// The number of entries from which those of dropped relations are removed.
const PRUNED_FROM: usize = 4096;

/// The counts of the indexes, and under the id of each table those of its sequential scans.
#[derive(Default)]
pub struct ScanCounts {
    counts: DashMap<Oid, ScanCount, FxBuildHasher>,
    /// The number of entries after the last pruning.
    kept: AtomicUsize,
}

impl ScanCounts {
    pub fn list(&self) -> BTreeMap<Oid, ScanCount> {
        self.counts.iter().map(|entry| (*entry.key(), *entry.value())).collect()
    }
}

impl Catalog {
    /// Adds to the counts of [`ScanTally::id_of`]. Temporary tables are not counted, because their ids are reused.
    pub(crate) fn count_scans(&self, id: Oid, count: ScanCount) {
        let ScanCounts { counts, kept } = self.scan_counts();
        if let Some(mut known) = counts.get_mut(&id) {
            return known.add(count);
        }
        if counts.len() >= PRUNED_FROM.max(2 * kept.load(Ordering::Relaxed))
            && let Some(version) = self.latest()
        {
            counts.retain(|id, _| version.snapshot.relation(*id).is_some());
            kept.store(counts.len(), Ordering::Relaxed);
        }
        if !id.is_temporary() {
            counts.entry(id).or_default().add(count);
        }
    }
}

/// The scans of one statement, which are added to those of the process when it ends.
pub(crate) struct ScanTally<'a> {
    catalog: &'a Catalog,
    counts: SmallVec<(Oid, ScanCount), 2>,
}

impl<'a> ScanTally<'a> {
    pub(crate) fn new(catalog: &'a Catalog) -> Self {
        Self { catalog, counts: SmallVec::new() }
    }

    /// Returns the id under which a scan of the index at `position` counts.
    pub(crate) fn id_of(table: &Table, position: usize, is_sequential: bool) -> Oid {
        let index = &table.indexes[position];
        if is_sequential || index.name.is_empty() { table.header.id } else { index.id }
    }

    /// Returns the position of the counts of `id`, for [`Self::at`].
    pub(crate) fn slot(&mut self, id: Oid) -> usize {
        self.counts.iter().position(|(known, _)| *known == id).unwrap_or_else(|| {
            self.counts.push((id, ScanCount::default()));
            self.counts.len() - 1
        })
    }

    #[inline]
    pub(crate) fn at(&mut self, slot: usize) -> &mut ScanCount {
        &mut self.counts[slot].1
    }
}

impl Drop for ScanTally<'_> {
    fn drop(&mut self) {
        self.counts.iter().for_each(|(id, count)| self.catalog.count_scans(*id, *count));
    }
}
