//! Reads tables: stored ones through an index, and virtual ones from the catalog.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use flotilla_kv::Projection;
use flotilla_types::{Key, KeySpan, Wait};

use super::spans::{describe_spans, evaluate_spans, span_bytes};
use super::{BATCH_ROWS, Demand, Operator, Rows, Runtime};
use crate::catalog::sequence_state;
use crate::codec::{IndexCodec, RowDecoder, existence};
use crate::context::{KeyLock, Reservation, Transaction};
use crate::error::{Result, SqlError, error};
use crate::introspection::VirtualTable;
use crate::plan::{Plan, Scan, Var};
use crate::schema::{Descriptor, Oid};
use crate::value::Datum;

/// An entry of the scanned index if that covers the scan's columns, and of the primary index otherwise.
pub(super) type Entry = (Key, Bytes);

pub(super) fn entry_bytes((key, value): &Entry) -> usize {
    size_of::<Entry>() + key.as_bytes().len() + value.len()
}

/// Reads spans in chunks, and consecutive unique keys in batches.
pub(super) struct IndexScan<'p> {
    plan: &'p Plan,
    scan: &'p Scan,
    is_covering: bool,
    decoder: RowDecoder,
    /// The columns that `decoder` uses. `None` if it uses the whole row, which may then be written back.
    projection: Option<Projection>,
    demand: Demand,
    /// What remains to be read, or `None` if the ranges have not been evaluated.
    spans: Option<VecDeque<KeySpan>>,
    /// The primary keys of the rows that a scan with `SKIP LOCKED` has fetched.
    fetched: BTreeSet<Key>,
    /// The memory of `spans` and `fetched`.
    spans_memory: Reservation,
    entries: std::vec::IntoIter<Entry>,
    entries_memory: Reservation,
    /// The number of requests that have returned as many rows as their limit allowed.
    full_requests: u32,
    yielded: usize,
}

impl<'p> IndexScan<'p> {
    pub(super) fn new(plan: &'p Plan, scan: &'p Scan, runtime: &Runtime<'p>) -> Result<Self> {
        let (table, index) = (&*scan.table, &scan.table.indexes[scan.index]);
        let positions: Vec<usize> = scan.columns.iter().map(|(position, _)| *position).collect();
        let is_covering = scan.is_covering();
        let decoded = if is_covering { index } else { table.primary_index() };
        let decoder = IndexCodec::new(table, decoded).decoder(&positions)?;
        let projection = (positions.len() < table.columns.len()).then(|| decoder.projection()).transpose()?;
        Ok(Self {
            plan,
            scan,
            is_covering,
            decoder,
            projection,
            demand: Demand::All,
            spans: None,
            fetched: BTreeSet::new(),
            spans_memory: runtime.memory().reserve(),
            entries: Vec::new().into_iter(),
            entries_memory: runtime.memory().reserve(),
            full_requests: 0,
            yielded: 0,
        })
    }

    /// Returns the handle with which to read the scanned index.
    fn index_txn(&self, runtime: &Runtime<'p>) -> Transaction {
        runtime.context.txn().projected(if self.is_covering { self.projection.clone() } else { Some(existence()) })
    }

    /// Evaluates the ranges on the current slots.
    pub(super) async fn evaluate_spans(&mut self, runtime: &mut Runtime<'p>) -> Result<Vec<KeySpan>> {
        let spans = evaluate_spans(self.scan, runtime).await?;
        runtime.record(self.plan, |statistics| {
            statistics.spans.get_or_insert_with(|| describe_spans(self.scan, &spans));
        });
        Ok(spans)
    }

    /// Makes an opened scan yield `entries` and then the rows in `spans`, instead of evaluating its ranges.
    pub(super) fn preload(&mut self, entries: Vec<Entry>, spans: Vec<KeySpan>) {
        (self.entries, self.spans) = (entries.into_iter(), Some(spans.into()));
    }

    /// Reads unique keys of the index. Returns one element for each key.
    pub(super) async fn get(&mut self, keys: Vec<Key>, runtime: &mut Runtime<'p>) -> Result<Vec<Option<Entry>>> {
        let txn = self.index_txn(runtime);
        let values: Vec<Option<Bytes>> = if let Some(strength) = self.scan.lock_at(txn.isolation()) {
            runtime.before_effect().await?;
            let request = txn.lock_in_order(keys.clone(), KeyLock::Present(strength), self.scan.wait);
            let rows = runtime.request(self.plan, &self.scan.table, request).await?;
            rows.into_iter().map(|row| row.map(|row| row.value)).collect()
        } else {
            let request = txn.get_many(keys.clone(), None, self.scan.wait);
            runtime.request(self.plan, &self.scan.table, Box::pin(request)).await?
        };
        let entries = keys.into_iter().zip(values).map(|(key, value)| Some((key, value?))).collect();
        self.fetch_rows(entries, runtime).await
    }

    /// Replaces the entries of an index that lacks some columns with those of the primary index.
    async fn fetch_rows(
        &mut self,
        mut entries: Vec<Option<Entry>>,
        runtime: &mut Runtime<'p>,
    ) -> Result<Vec<Option<Entry>>> {
        if self.is_covering {
            return Ok(entries);
        }
        let index = &self.scan.table.indexes[self.scan.index];
        let codec = IndexCodec::new(&self.scan.table, index);
        let mut keys = Vec::with_capacity(entries.len());
        for (key, value) in entries.iter().flatten() {
            keys.push(codec.primary_key(key, value)?);
        }
        let txn = runtime.context.txn().projected(self.projection.clone());
        let request = txn.get_many(keys.clone(), None, self.scan.wait);
        let values = runtime.request(self.plan, &self.scan.table, Box::pin(request)).await?;
        if self.scan.wait != Wait::Skip && values.contains(&None) {
            return Err(error!(DATA_CORRUPTED, "index \"{}\" has an entry for a row that does not exist", index.name)
                .with_hint("Run CHECK TABLE, and recreate the index."));
        }
        for (entry, (key, value)) in
            entries.iter_mut().filter(|entry| entry.is_some()).zip(keys.into_iter().zip(values))
        {
            *entry = value.map(|value| (key, value));
        }
        Ok(entries)
    }

    /// Reads the next entries, of which there may be none, and removes what it has read from `spans`.
    async fn read(&mut self, spans: &mut VecDeque<KeySpan>, runtime: &mut Runtime<'p>) -> Result<Vec<Option<Entry>>> {
        let wanted = self.demand.read_size(self.full_requests);
        let batch_size = match self.scan.lock_at(runtime.context.txn().isolation()) {
            Some(_) => self.demand.lock_size(self.yielded),
            None => wanted.unwrap_or(BATCH_ROWS).min(BATCH_ROWS),
        };
        let points = spans.iter().take(batch_size).take_while(|span| span.is_point()).count();
        if points > 0 {
            self.full_requests += u32::from(points == batch_size);
            let keys = spans.drain(..points).map(|span| span.start).collect();
            return self.get(keys, runtime).await;
        }

        let Some(mut span) = spans.pop_front() else { return Ok(Vec::new()) };
        let rows_max = if self.is_covering { wanted.unwrap_or(0) } else { batch_size };
        let txn = self.index_txn(runtime);
        let request = txn.scan(span.clone(), self.scan.reverse, rows_max as u64, self.scan.wait);
        let chunk = runtime.request(self.plan, &self.scan.table, Box::pin(request)).await?;
        self.full_requests += u32::from(chunk.rows.len() >= rows_max);
        if let Some(resume) = chunk.resume {
            *(if self.scan.reverse { &mut span.end } else { &mut span.start }) = resume;
            spans.push_front(span);
        }
        let entries = chunk.rows.into_iter().map(|row| Some((row.key, row.value))).collect();
        self.fetch_rows(entries, runtime).await
    }

    /// Reads until there is an entry. Returns false at the end of the scan.
    async fn refill(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        let mut spans = match self.spans.take() {
            Some(spans) => spans,
            None => {
                let spans = self.evaluate_spans(runtime).await?;
                self.spans_memory.grow(spans.iter().skip(1).map(span_bytes).sum())?;
                spans.into()
            }
        };
        let mut entries = Vec::new();
        while entries.is_empty() && !spans.is_empty() {
            entries.extend(self.read(&mut spans, runtime).await?.into_iter().flatten());
            if self.scan.wait == Wait::Skip && !self.is_covering {
                // These reads are not validated, so they can see both the old and the new index entry of a row.
                entries.retain(|(key, _): &Entry| self.fetched.insert(key.clone()));
                self.spans_memory.grow(entries.iter().map(|(key, _)| size_of::<Key>() + key.as_bytes().len()).sum())?;
            }
            runtime.tick().await;
        }
        self.entries_memory.clear();
        self.entries_memory.grow(entries.iter().map(entry_bytes).sum())?;
        (self.entries, self.spans) = (entries.into_iter(), Some(spans));
        Ok(self.entries.len() > 0)
    }
}

impl<'p> Operator<'p> for IndexScan<'p> {
    fn open(&mut self, _: &mut Runtime<'p>, demand: Demand) {
        (self.demand, self.spans, self.entries) = (demand, None, Vec::new().into_iter());
        (self.full_requests, self.yielded) = (0, 0);
        self.fetched.clear();
        self.spans_memory.clear();
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        let is_done = self.spans.as_ref().is_some_and(VecDeque::is_empty);
        // The large future of a read is boxed separately, because this one is allocated for every row.
        if self.entries.len() == 0 && (is_done || !Box::pin(self.refill(runtime)).await?) {
            self.preload(Vec::new(), Vec::new());
            self.entries_memory.clear();
            return Ok(false);
        }
        let Some((key, value)) = self.entries.next() else { return Ok(false) };
        self.decoder.decode(&key, &value, |column, value| runtime.set(self.scan.columns[column].1, value))?;
        self.yielded += 1;
        Ok(true)
    }
}

/// Reads a virtual table, or the state of a sequence. The rows are computed once for each statement.
pub(super) struct VirtualScan<'p> {
    table: Oid,
    columns: &'p [(usize, Var)],
    position: usize,
}

impl<'p> VirtualScan<'p> {
    pub(super) const fn new(table: Oid, columns: &'p [(usize, Var)]) -> Self {
        Self { table, columns, position: 0 }
    }

    async fn compute(&mut self, runtime: &mut Runtime<'p>) -> Result<Rows> {
        let (env, txn) = (runtime.env(), runtime.context.txn());
        let computed = if let Some(Descriptor::Sequence(sequence)) = env.snapshot.get(self.table) {
            let (last_value, is_called) = sequence_state(txn.router(), sequence, txn.deadline()).await?;
            vec![vec![last_value.into(), Datum::Int(0), is_called.into()]]
        } else {
            let unknown = || SqlError::internal(format!("there is no virtual table {}", self.table));
            VirtualTable::by_id(self.table).ok_or_else(unknown)?.read(env, txn).await?
        };
        let mut rows = Rows::new(computed.first().map_or(0, Vec::len), runtime.memory());
        computed.into_iter().try_for_each(|row| rows.push(row))?;
        Ok(rows)
    }
}

impl<'p> Operator<'p> for VirtualScan<'p> {
    fn open(&mut self, _: &mut Runtime<'p>, _: Demand) {
        self.position = 0;
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if !runtime.virtual_tables.contains_key(&self.table) {
            let rows = Box::pin(self.compute(runtime)).await?;
            runtime.virtual_tables.insert(self.table, rows);
        }
        if self.position >= runtime.virtual_tables[&self.table].len() {
            return Ok(false);
        }
        for (column, var) in self.columns {
            runtime.set(*var, runtime.virtual_tables[&self.table].get(self.position)[*column].clone());
        }
        self.position += 1;
        Ok(true)
    }
}
