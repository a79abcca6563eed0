//! Reads a stored table through an index.
//!
//! A scan has up to three stages, each of which keeps a bounded batch:
//!
//! ```text
//!   spans ─► entries of the index ─► primary keys ─► entries of the primary index
//!                                    └──── unless the index covers the scan ────┘
//! ```
//!
//! In a table that is homed by row, the first stage searches the regions for unique keys (`exec::regions`), merges them
//! if the order matters (`merge`), and otherwise reads them one after the other.

mod merge;
mod repeated;

use std::collections::{BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_sql_functions::context::Reservation;
use flotilla_sql_planner::plan::{Plan, Scan};
use flotilla_sql_types::codec::{IndexCodec, ScanDecoder, existence, region_of};
use flotilla_sql_types::error::{Result, error};
use flotilla_types::{Key, KeySpan, PackedRows, Row, ScanOutput, Strength, Wait};
use smallvec::SmallVec;

use self::merge::RegionMerge;
pub(super) use self::merge::precedes;
use self::repeated::Cursor;
pub(super) use self::repeated::RepeatedScans;
use super::reader::{Entry, Found, Source, SpanReader, batch_bytes};
use super::spans::{describe_spans, evaluate_regions, evaluate_spans, span_bytes};
use super::{BATCH_ROWS, Demand, Operator, Runtime};
use crate::exec::regions::RegionSearch;
use crate::transaction::{KeyLock, Transaction};

/// Maximum number of keys whose rows are fetched together.
const FETCH_KEYS_MAX: usize = 16 << 10;
/// The size up to which the entries of a scan count as part of the fixed charge for its execution, in bytes.
const UNCHARGED_BYTES: usize = 512;

fn key_bytes(key: &Key) -> usize {
    size_of::<Key>() + key.as_bytes().len()
}

pub(super) fn entry_bytes((key, value): &Entry) -> usize {
    key_bytes(key) + size_of::<Bytes>() + value.len()
}

fn values_of(rows: Vec<Option<Row>>) -> Vec<Option<Bytes>> {
    rows.into_iter().map(|row| row.map(|row| row.value)).collect()
}

/// Evaluates the ranges of the scan node `plan` on the current slots, and records the start for the statistics.
pub(super) async fn start_spans<'p>(plan: &Plan, scan: &'p Scan, runtime: &mut Runtime<'p>) -> Result<Vec<KeySpan>> {
    let (spans, slot) = (evaluate_spans(scan, runtime).await?, runtime.scan_slot(scan));
    runtime.scans.at(slot).scans += 1;
    runtime.record(plan, |statistics| {
        statistics.spans.get_or_insert_with(|| describe_spans(scan, &spans));
    });
    Ok(spans)
}

/// The rows that a scan has left to yield, in this order.
#[derive(Default)]
pub(super) struct Remaining {
    /// Entries of the scanned index if that covers the scan's columns, and of the primary index otherwise.
    pub(super) entries: VecDeque<Entry>,
    /// The primary keys of rows that have not been fetched.
    pub(super) references: VecDeque<Key>,
    pub(super) spans: VecDeque<KeySpan>,
    /// For a merge of regions, the program with which the leaseholders' nodes filter the entries of `spans`.
    pub(super) program: Option<Bytes>,
}

/// The order in which a scan reads the regions of its table.
#[derive(Default)]
enum RegionOrder {
    /// That of the keys. An ordinary table has no other.
    #[default]
    Stored,
    /// That of the spans, which are all unique keys, and may be regionless.
    Lookups,
    /// The gateway's region comes first, because it may have all rows that are wanted. These spans follow.
    LocalFirst(VecDeque<KeySpan>),
    /// That of the index. The merge takes over the spans at the first read.
    Merged(Option<Box<RegionMerge>>),
}

/// Reads spans in chunks, and unique keys in batches.
pub(super) struct IndexScan<'p> {
    plan: &'p Plan,
    scan: &'p Scan,
    is_covering: bool,
    decoder: Arc<ScanDecoder>,
    _decoder_memory: Option<Reservation>,
    demand: Demand,
    /// Whether the ranges have been evaluated.
    has_started: bool,
    /// The latest chunk of `reader` for a covering index, and the offset of its next row.
    chunk: (PackedRows, usize),
    remaining: Remaining,
    /// Takes over the remaining spans if there are several, or many rows are wanted.
    reader: Option<Box<SpanReader>>,
    /// Takes over the remaining spans once the scan has been materialised.
    cursor: Option<Box<Cursor<'p>>>,
    /// Whether [`RepeatedScans`] has counted the current start. One that ends in the first of several regions is not.
    is_counted: bool,
    order: RegionOrder,
    /// The primary keys of the rows that a scan with `SKIP LOCKED` has fetched.
    fetched: BTreeSet<Key>,
    /// The memory of the spans and of `fetched`.
    spans_memory: Reservation,
    references_memory: Reservation,
    entries_memory: Reservation,
    /// The number of keys whose rows are expected to fit in one batch.
    fetch_keys: usize,
    /// The number of requests that have returned as many rows as their limit allowed.
    full_requests: u32,
    yielded: usize,
    /// The result of [`Runtime::scan_slot`], once the scan has been opened.
    slot: usize,
}

impl<'p> IndexScan<'p> {
    pub(super) fn new(plan: &'p Plan, scan: &'p Scan, runtime: &Runtime<'p>) -> Result<Self> {
        let is_covering = scan.is_covering();
        let (decoder, _decoder_memory) = scan.decoder(if is_covering { scan.index } else { 0 }, runtime.memory())?;
        Ok(Self {
            plan,
            scan,
            is_covering,
            decoder,
            _decoder_memory,
            demand: Demand::All,
            has_started: false,
            chunk: Default::default(),
            remaining: Remaining::default(),
            reader: None,
            cursor: None,
            is_counted: false,
            order: RegionOrder::Stored,
            fetched: BTreeSet::new(),
            spans_memory: runtime.memory().reserve(),
            references_memory: runtime.memory().reserve(),
            entries_memory: runtime.memory().reserve(),
            fetch_keys: FETCH_KEYS_MAX / 2,
            full_requests: 0,
            yielded: 0,
            slot: 0,
        })
    }

    pub(super) const fn is_covering(&self) -> bool {
        self.is_covering
    }

    /// Returns the number of keys that [`Self::fetch`] is likely to read at once.
    pub(super) const fn fetch_keys(&self) -> usize {
        self.fetch_keys
    }

    /// Returns the handle with which to read the scanned index.
    pub(super) fn index_txn(&self, runtime: &Runtime<'p>) -> Transaction {
        runtime.context.txn().projected(if self.is_covering {
            self.decoder.projection.clone()
        } else {
            Some(existence())
        })
    }

    /// Makes an opened scan yield `remaining`, instead of evaluating its ranges. The caller accounts for its memory.
    pub(super) fn preload(&mut self, remaining: Remaining) {
        (self.remaining, self.has_started) = (remaining, true);
        self.choose_order(None);
    }

    /// Sets `order` for the remaining spans. If few rows are wanted and any will do, `local` is read first.
    fn choose_order(&mut self, local: Option<&str>) {
        let (scan, spans) = (self.scan, &mut self.remaining.spans);
        self.order = if !scan.has_several_regions() || spans.is_empty() {
            RegionOrder::Stored
        } else if spans.iter().all(KeySpan::is_point) && (scan.is_merged() || scan.is_local_first()) {
            RegionOrder::Lookups
        } else if scan.is_merged() {
            RegionOrder::Merged(None)
        } else if local.is_some() && self.demand != Demand::All {
            let (first, rest) = spans.drain(..).partition(|span| region_of(&span.start) == local);
            *spans = first;
            RegionOrder::LocalFirst(rest)
        } else {
            RegionOrder::Stored
        };
    }

    /// Reads, and possibly locks, the first of some unique keys of the index, which may be regionless keys. Returns one
    /// element for each of those, which are at least one.
    pub(super) async fn get(&mut self, keys: &[Key], runtime: &mut Runtime<'p>) -> Result<Vec<Option<Entry>>> {
        if self.scan.is_local_first() {
            return Box::pin(self.search_regions(keys, runtime)).await;
        }
        let values = self.get_stored(keys, runtime).await?;
        Ok(keys.iter().zip(values).map(|(key, value)| value.map(|value| (key.clone(), value))).collect())
    }

    async fn search_regions(&mut self, keys: &[Key], runtime: &mut Runtime<'p>) -> Result<Vec<Option<Entry>>> {
        let mut search = RegionSearch::new(evaluate_regions(self.scan, runtime).await?, keys, runtime.env());
        while let Some((keys, set_size)) = search.next_keys() {
            let values = match set_size {
                1 => self.get_stored(keys, runtime).await?,
                _ => Box::pin(self.get_any(keys, set_size, runtime)).await?,
            };
            search.accept(values);
        }
        Ok(search.finish())
    }

    /// Like [`Self::get_stored`], for whole sets of `set_size` keys of which at most one exists. A lock is requested
    /// only where the key has been found, because it would also have to be released in every other region.
    async fn get_any(
        &mut self,
        keys: &[Key],
        set_size: usize,
        runtime: &mut Runtime<'p>,
    ) -> Result<Vec<Option<Bytes>>> {
        let txn = self.index_txn(runtime);
        if self.scan.lock_at(txn.isolation()).is_none() {
            return self.get_batch(&txn, keys, set_size, None, runtime).await.map(values_of);
        }
        let mut values =
            values_of(self.get_batch(&txn.projected(Some(existence())), keys, set_size, None, runtime).await?);
        let hits: Vec<usize> = (0..values.len()).filter(|at| values[*at].is_some()).collect();
        if !hits.is_empty() {
            let locked = self.get_stored(&hits.iter().map(|at| keys[*at].clone()).collect::<Vec<_>>(), runtime).await?;
            values.truncate(hits.get(locked.len()).map_or(values.len(), |at| at - at % set_size));
            hits.into_iter().zip(locked).for_each(|(at, value)| values[at] = value);
        }
        Ok(values)
    }

    /// Like [`Self::get`], for stored keys.
    async fn get_stored(&mut self, keys: &[Key], runtime: &mut Runtime<'p>) -> Result<Vec<Option<Bytes>>> {
        let txn = self.index_txn(runtime);
        match self.scan.lock_at(txn.isolation()) {
            None => self.read_keys(&txn, keys, runtime).await,
            lock => Box::pin(self.get_batch(&txn, keys, 1, lock, runtime)).await.map(values_of),
        }
    }

    /// Reads, and with `lock` locks, at least the first of `keys` in a batched get. Returns one element for each.
    /// For a `set_size` above one, see [`Transaction::get_any`].
    async fn get_batch(
        &mut self,
        txn: &Transaction,
        keys: &[Key],
        set_size: usize,
        lock: Option<Strength>,
        runtime: &mut Runtime<'p>,
    ) -> Result<Vec<Option<Row>>> {
        loop {
            let rows = if let Some(strength) = lock {
                runtime.before_effect().await?;
                let request = txn.lock_some(keys, KeyLock::Present(strength), self.scan.wait);
                runtime.request(self.plan, &self.scan.table, request).await?
            } else if set_size > 1 {
                runtime
                    .request(self.plan, &self.scan.table, Box::pin(txn.get_any(keys, set_size, self.scan.wait)))
                    .await?
            } else {
                let request = pin!(txn.get_some(&keys[..keys.len().min(BATCH_ROWS)], self.scan.wait));
                runtime.request(self.plan, &self.scan.table, request).await?
            };
            let row_bytes = rows.iter().flatten().map(|row| row.value.len()).max().unwrap_or(0);
            if lock.is_some() || runtime.try_admit(row_bytes) {
                runtime.memory().allow_for_row(row_bytes);
                if lock.is_none() && rows.len() == BATCH_ROWS {
                    self.fetch_keys = self.fetch_keys.max(BATCH_ROWS + 1);
                }
                return Ok(rows);
            }
            drop(rows);
            Box::pin(runtime.wait_for_admission(row_bytes)).await;
        }
    }

    /// Reads the first of `keys` without locks: at least one, and as many as fit in a batch.
    async fn read_keys(
        &mut self,
        txn: &Transaction,
        keys: &[Key],
        runtime: &mut Runtime<'p>,
    ) -> Result<Vec<Option<Bytes>>> {
        // A batched get latches each key separately, which is only better for short lists.
        while keys.len().min(self.fetch_keys) > BATCH_ROWS && self.scan.wait != Wait::Skip {
            let keys = &keys[..keys.len().min(2 * self.fetch_keys)];
            let values = Box::pin(self.scan_keys(txn, keys, runtime)).await?;
            if !values.is_empty() {
                return Ok(values);
            }
        }
        Box::pin(self.get_batch(txn, keys, 1, None, runtime)).await.map(values_of)
    }

    /// Reads `keys` in the order of the index. If they do not fit in a batch, lowers `fetch_keys`, and returns only the
    /// values of the first ones, which may be none.
    async fn scan_keys(
        &mut self,
        txn: &Transaction,
        keys: &[Key],
        runtime: &mut Runtime<'p>,
    ) -> Result<Vec<Option<Bytes>>> {
        let mut sorted: Vec<&Key> = keys.iter().collect();
        sorted.sort_unstable();
        sorted.dedup();
        let (count, source) = (sorted.len(), Source { plan: self.plan, scan: self.scan, txn });
        let spans = sorted.into_iter().cloned().map(KeySpan::point).collect();
        let bytes_max = batch_bytes(runtime);
        let Found { entries, unread, is_small, .. } = Found::read(source, spans, false, 0, runtime).await?;
        // A value counts for each of its keys, because the caller accounts for it in that way.
        let (mut values, mut bytes) = (Vec::new(), 0);
        for key in keys {
            if bytes >= bytes_max || unread.front().is_some_and(|span| *key >= span.start) {
                break;
            }
            let value = entries.binary_search_by(|(other, _)| other.cmp(key)).ok().map(|at| entries[at].1.clone());
            bytes += value.as_ref().map_or(0, Bytes::len);
            values.push(value);
        }
        if !unread.is_empty() {
            self.fetch_keys = keys.len() * count.saturating_sub(unread.len()) / count / 4;
        } else if values.len() < keys.len() {
            self.fetch_keys = values.len() / 2;
        } else if is_small {
            self.fetch_keys = self.fetch_keys.max(2 * keys.len()).min(FETCH_KEYS_MAX);
        }
        Ok(values)
    }

    /// Returns the primary key of the row to which an entry of the scanned index refers.
    pub(super) fn reference(&self, (key, value): &Entry) -> Result<Key> {
        IndexCodec::new(&self.scan.table, &self.scan.table.indexes[self.scan.index]).primary_key(key, value)
    }

    /// Reads the rows of the first of some primary keys, like [`Self::get`]. Only `SKIP LOCKED` may miss a row.
    pub(super) async fn fetch(&mut self, keys: &[Key], runtime: &mut Runtime<'p>) -> Result<Vec<Option<Bytes>>> {
        let txn = runtime.context.txn().projected(self.decoder.projection.clone());
        let values = self.read_keys(&txn, keys, runtime).await?;
        if self.scan.wait != Wait::Skip && values.contains(&None) {
            let index = &self.scan.table.indexes[self.scan.index];
            return Err(error!(DATA_CORRUPTED, "index \"{}\" has an entry for a row that does not exist", index.name)
                .with_hint("Run CHECK TABLE, and recreate the index."));
        }
        Ok(values)
    }

    /// Replaces the first references by their rows.
    async fn fetch_references(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let mut keys = std::mem::take(&mut self.remaining.references);
        let count = keys.len().min(self.fetch_keys.max(BATCH_ROWS));
        let values = self.fetch(&keys.make_contiguous()[..count], runtime).await?;
        for (key, value) in keys.drain(..values.len()).zip(values) {
            let Some(value) = value else { continue };
            // The reads of `SKIP LOCKED` are not validated, so they can see both the old and the new entry of a row.
            if self.scan.wait == Wait::Skip {
                if !self.fetched.insert(key.clone()) {
                    continue;
                }
                self.spans_memory.grow(key_bytes(&key))?;
            }
            self.remaining.entries.push_back((key, value));
        }
        self.remaining.references = keys;
        Ok(())
    }

    /// Adds entries of the scanned index to the remaining rows, of which only spans are left.
    fn add(&mut self, entries: impl Iterator<Item = Entry>) -> Result<()> {
        if self.is_covering {
            self.remaining.entries.extend(entries);
            return Ok(());
        }
        self.references_memory.clear();
        for entry in entries {
            let key = self.reference(&entry)?;
            self.references_memory.grow(key_bytes(&key))?;
            self.remaining.references.push_back(key);
        }
        Ok(())
    }

    /// Reads the next entries of the index, of which there may be none.
    async fn read(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let (wanted, spans) = (self.demand.read_size(self.full_requests), &mut self.remaining.spans);
        let lock = self.scan.lock_at(runtime.context.txn().isolation());
        let batch_size =
            if lock.is_some() { self.demand.lock_size(self.yielded) } else { wanted.unwrap_or(BATCH_ROWS) };
        let (batch_size, skips) = (batch_size.min(BATCH_ROWS), self.scan.wait == Wait::Skip);
        let points = spans.iter().take(batch_size).take_while(|span| span.is_point()).count();
        let is_lookup = lock.is_some() || skips || matches!(self.order, RegionOrder::Lookups);
        if points > 0 && (is_lookup || wanted.is_some() || points == spans.len()) {
            let keys: SmallVec<Key, 1> = spans.iter().take(points).map(|span| span.start.clone()).collect();
            let count = if self.scan.is_local_first() {
                let entries = Box::pin(self.search_regions(&keys, runtime)).await?;
                let count = entries.len();
                self.add(entries.into_iter().flatten())?;
                count
            } else {
                let txn = self.index_txn(runtime);
                let rows = self.get_batch(&txn, &keys, 1, lock, runtime).await?;
                let count = rows.len();
                self.add(keys.into_iter().zip(rows).filter_map(|(key, row)| Some((key, row?.value))))?;
                count
            };
            self.full_requests += u32::from(count == batch_size);
            self.remaining.spans.drain(..count);
            return Ok(());
        }
        if skips || (spans.len() == 1 && wanted.is_some_and(|rows| rows <= BATCH_ROWS)) {
            let rows_max = if self.is_covering { wanted.unwrap_or(0) } else { batch_size };
            return Box::pin(self.read_first_span(rows_max, runtime)).await;
        }
        Box::pin(self.read_chunk(runtime)).await
    }

    /// Reads up to `rows_max` entries of the first span, or 0 for no limit.
    async fn read_first_span(&mut self, rows_max: usize, runtime: &mut Runtime<'p>) -> Result<()> {
        let Some(mut span) = self.remaining.spans.pop_front() else { return Ok(()) };
        let txn = self.index_txn(runtime);
        let Scan { reverse, wait, .. } = *self.scan;
        let request = txn.scan_in_statement(span.clone(), reverse, rows_max as u64, runtime.can_restart(), wait);
        let (chunk, is_deferred) = runtime.request(self.plan, &self.scan.table, Box::pin(request)).await?;
        if is_deferred {
            runtime.defer_limit();
        }
        let row_bytes = chunk.rows.iter().map(|row| row.value.len()).max().unwrap_or(0);
        if !runtime.try_admit(row_bytes) {
            drop(chunk);
            self.remaining.spans.push_front(span);
            Box::pin(runtime.wait_for_admission(row_bytes)).await;
            return Ok(());
        }
        runtime.memory().allow_for_row(row_bytes);
        self.full_requests += u32::from(chunk.rows.len() >= rows_max);
        if let Some(resume) = chunk.resume {
            *(if self.scan.reverse { &mut span.end } else { &mut span.start }) = resume;
            self.remaining.spans.push_front(span);
        }
        self.add(chunk.rows.into_iter().map(|row| (row.key, row.value)))
    }

    /// Reads the next chunk of all remaining spans.
    async fn read_chunk(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let (txn, rows_max) = (self.index_txn(runtime), self.demand.chunk_rows(self.full_requests));
        let reader = match &mut self.reader {
            Some(reader) => reader,
            none => {
                let spans = std::mem::take(&mut self.remaining.spans);
                none.insert(Box::new(SpanReader::new(spans, self.scan.reverse, None, runtime)))
            }
        };
        let source = Source { plan: self.plan, scan: self.scan, txn: &txn };
        let Some(ScanOutput::Rows(rows)) = reader.next(source, rows_max, runtime).await? else { return Ok(()) };
        self.full_requests += u32::from(rows_max.is_some_and(|max| rows.count() >= max as u64));
        if self.is_covering {
            self.chunk = (rows, 0);
            return Ok(());
        }
        self.add(rows.entries())
    }

    /// Reads the next entries of all regions in the order of the index.
    async fn read_merged(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let (txn, rows_max) = (self.index_txn(runtime), self.demand.chunk_rows(self.full_requests));
        let source = Source { plan: self.plan, scan: self.scan, txn: &txn };
        let merge = match &mut self.order {
            RegionOrder::Merged(Some(merge)) => merge,
            RegionOrder::Merged(none) => {
                let (spans, program) = (std::mem::take(&mut self.remaining.spans), self.remaining.program.take());
                self.spans_memory.grow(program.as_ref().map_or(0, Bytes::len))?;
                none.insert(Box::new(RegionMerge::new(&spans, program.as_ref(), source, runtime)?))
            }
            _ => return Ok(()),
        };
        let entries = merge.next(source, rows_max, runtime).await?;
        self.full_requests += u32::from(rows_max.is_some_and(|max| entries.len() >= max));
        self.add(entries.into_iter())
    }

    fn has_row(&self) -> bool {
        self.chunk.1 < self.chunk.0.size_bytes()
            || !self.remaining.entries.is_empty()
            || self.cursor.as_ref().is_some_and(|cursor| !cursor.ranges.is_empty())
    }

    fn has_spans(&self) -> bool {
        !self.remaining.spans.is_empty() || self.reader.as_ref().is_some_and(|reader| !reader.is_done())
    }

    fn has_unread(&self) -> bool {
        !self.has_started
            || !self.remaining.references.is_empty()
            || self.has_spans()
            || match &self.order {
                RegionOrder::LocalFirst(rest) => !rest.is_empty(),
                RegionOrder::Merged(Some(merge)) => !merge.is_done(),
                _ => false,
            }
    }

    /// Reads until there is a row or the scan has ended.
    async fn refill(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        if !self.has_started {
            match runtime.take_preloaded(self.scan) {
                Some(remaining) => self.remaining = remaining,
                None => self.remaining.spans = start_spans(self.plan, self.scan, runtime).await?.into(),
            }
            self.has_started = true;
            self.spans_memory.grow(self.remaining.spans.iter().skip(1).map(span_bytes).sum())?;
            if self.scan.table.homing.is_some() {
                self.choose_order(runtime.env().gateway_region().filter(|_| !runtime.repeated_scans.is_due(self.scan)));
            }
        }
        self.chunk = Default::default();
        self.entries_memory.clear();
        while !self.has_row() && self.has_unread() {
            if !self.remaining.references.is_empty() {
                Box::pin(self.fetch_references(runtime)).await?;
            } else if !matches!(&self.order, RegionOrder::LocalFirst(rest) if !rest.is_empty())
                && !std::mem::replace(&mut self.is_counted, true)
                && runtime.repeated_scans.count_start(self.plan, self.scan, &runtime.context.env)
            {
                Box::pin(self.use_materialized(runtime)).await?;
            } else if matches!(self.order, RegionOrder::Merged(_)) {
                Box::pin(self.read_merged(runtime)).await?;
            } else if let (false, RegionOrder::LocalFirst(rest)) = (self.has_spans(), &mut self.order) {
                (self.remaining.spans, self.reader) = (std::mem::take(rest), None);
            } else if self.reader.is_some() {
                Box::pin(self.read_chunk(runtime)).await?;
            } else {
                self.read(runtime).await?;
            }
            runtime.tick().await;
        }
        let bytes: usize = self.remaining.entries.iter().map(entry_bytes).sum();
        if bytes <= UNCHARGED_BYTES { Ok(()) } else { self.entries_memory.grow(bytes) }
    }

    /// Drops all rows that have not been yielded.
    pub(super) fn release(&mut self) {
        (self.chunk, self.remaining, self.reader, self.order) = Default::default();
        self.cursor.iter_mut().for_each(|cursor| cursor.ranges.clear());
        self.references_memory.clear();
        self.entries_memory.clear();
    }
}

impl<'p> Operator<'p> for IndexScan<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        if std::mem::take(&mut self.is_counted) {
            runtime.repeated_scans.count_rows(self.scan, self.yielded as u64);
        }
        if std::mem::take(&mut self.has_started) {
            self.release();
            self.fetched.clear();
            self.spans_memory.clear();
        }
        (self.demand, self.full_requests, self.yielded, self.slot) = (demand, 0, 0, runtime.scan_slot(self.scan));
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if !self.has_row() && self.has_unread() {
            self.refill(runtime).await?;
        }
        if let Some(cursor) = &mut self.cursor {
            cursor.read_next(self.scan.reverse).await?;
        }
        Ok(self.try_next(runtime)? == Some(true))
    }

    #[inline]
    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        if let Some((key, value)) = self.chunk.0.next_row(&mut self.chunk.1) {
            runtime.decode(&self.decoder.rows, &self.scan.columns, key, value)?;
        } else if let Some((key, value)) = self.remaining.entries.pop_front() {
            runtime.decode(&self.decoder.rows, &self.scan.columns, key.as_bytes(), &value)?;
        } else if let Some(cursor) = self.cursor.as_mut().filter(|cursor| !cursor.ranges.is_empty()) {
            return Ok(cursor.try_next(self.scan.reverse, runtime)?.then_some(true));
        } else if self.has_unread() {
            return Ok(None);
        } else {
            self.release();
            return Ok(Some(false));
        }
        self.yielded += 1;
        runtime.scans.at(self.slot).rows += 1;
        Ok(Some(true))
    }
}
