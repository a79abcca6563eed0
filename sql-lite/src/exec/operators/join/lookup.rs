//! The lookup join, which searches an index of the right table for each left row.
//!
//! The unique keys of a batch of left rows are read in one request. Other spans are scanned when their row is joined.

use std::collections::VecDeque;

use flotilla_types::KeySpan;

use super::super::rows::Buffer;
use super::super::scan::{Entry, IndexScan, entry_bytes};
use super::super::spans::span_bytes;
use super::super::{BATCH_ROWS, Demand, Operator, Runtime};
use super::{Method, inner_demand};
use crate::context::Reservation;
use crate::error::{Result, SqlError};
use crate::plan::{Join, Scan};

/// The right rows for one left row: those that have been read, or else the spans in which they are.
struct Lookup {
    entries: Vec<Entry>,
    spans: Vec<KeySpan>,
}

pub(super) struct LookupJoin<'p> {
    join: &'p Join,
    locks: bool,
    left: Buffer<'p>,
    right: IndexScan<'p>,
    demand: Demand,
    batches: u32,
    /// One element for each row of `left` that has not been joined.
    lookups: VecDeque<Lookup>,
    memory: Reservation,
    joined: usize,
}

impl<'p> LookupJoin<'p> {
    pub(super) fn new(join: &'p Join, scan: &'p Scan, runtime: &Runtime<'p>) -> Result<Self> {
        Ok(Self {
            join,
            locks: scan.lock.is_some(),
            left: Buffer::new(&join.left, runtime)?,
            right: IndexScan::new(&join.right, scan, runtime)?,
            demand: Demand::All,
            batches: 0,
            lookups: VecDeque::new(),
            memory: runtime.memory().reserve(),
            joined: 0,
        })
    }

    async fn read_batch(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let size = match self.locks {
            true => self.demand.lock_size(self.joined),
            false => self.demand.read_size(self.batches).unwrap_or(BATCH_ROWS).min(BATCH_ROWS),
        };
        self.batches = self.batches.saturating_add(1);
        self.left.discard(runtime);
        self.right.preload(Vec::new(), Vec::new());
        self.memory.clear();

        let (mut keys, mut key_counts) = (Vec::new(), Vec::new());
        while self.left.len() < size && keys.len() < BATCH_ROWS && self.left.pull(runtime).await? {
            let mut spans = self.right.evaluate_spans(runtime).await?;
            self.memory.grow(spans.iter().map(span_bytes).sum())?;
            let key_count = if spans.iter().all(KeySpan::is_point) { spans.len() } else { 0 };
            keys.extend(spans.drain(..key_count).map(|span| span.start));
            key_counts.push(key_count);
            self.lookups.push_back(Lookup { entries: Vec::new(), spans });
        }

        let start = runtime.start_timer();
        let mut entries = self.right.get(keys, runtime).await?.into_iter();
        runtime.record_call(&self.join.right, start, false);
        for (lookup, key_count) in self.lookups.iter_mut().zip(key_counts) {
            lookup.entries.extend(entries.by_ref().take(key_count).flatten());
            self.memory.grow(lookup.entries.iter().map(entry_bytes).sum())?;
        }
        Ok(())
    }
}

impl<'p> Method<'p> for LookupJoin<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        (self.demand, self.batches, self.joined) = (demand, 0, 0);
        self.lookups.clear();
        self.left.open(runtime, demand);
    }

    async fn next_outer(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if self.lookups.is_empty() {
            Box::pin(self.read_batch(runtime)).await?;
        }
        let position = self.left.len() - self.lookups.len();
        let Some(lookup) = self.lookups.pop_front() else { return Ok(false) };
        self.joined += 1;
        self.left.load(position, runtime);
        runtime.record(&self.join.right, |statistics| statistics.loops += 1);
        self.right.open(runtime, inner_demand(self.join.kind, self.demand));
        self.right.preload(lookup.entries, lookup.spans);
        Ok(true)
    }

    async fn next_candidate(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<usize>> {
        let start = runtime.start_timer();
        let has_row = self.right.next(runtime).await?;
        runtime.record_call(&self.join.right, start, has_row);
        Ok(has_row.then_some(0))
    }

    async fn load_inner(&mut self, _: usize, _: &mut Runtime<'p>) -> Result<bool> {
        Err(SqlError::internal("a lookup join cannot be a full join"))
    }
}
