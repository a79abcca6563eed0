//! Reads the data rows of one checkpoint. They never change, so any result may be cached.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{AsOf, GetManyRequest, KvError, Router, ScanRequest, TxnOptions};
use flotilla_types::budget::Share;
use flotilla_types::{Key, KeySpan, Row, Wait};
use parking_lot::Mutex;

use super::RowCache;
use crate::records::{Change, Checkpoint, LargeValue, Record, Selection, decode};
use crate::{EtcdError, KeyRange, KeyspaceName, Result};

/// Limits on one batched read: its keys, and the values that it is expected to return, in bytes.
const GET_KEYS_MAX: usize = 1024;
const GET_BYTES_MAX: usize = 4 << 20;
/// The largest scan whose result is cached, and the limit on all of them, in bytes.
const CACHED_SCAN_BYTES_MAX: usize = 64 << 10;
const CACHED_SCANS_BYTES_MAX: usize = 1 << 20;
/// Maximum number of ranges whose key counts are cached.
const COUNTS_MAX: usize = 64;

/// Keys with their records, in key order.
pub(crate) type Rows = Vec<(Bytes, Record)>;

/// The first keys of a selection.
pub(crate) struct Page {
    pub(crate) rows: Rows,
    /// The key at which the rest starts, or `None` if there is no more.
    pub(crate) resume: Option<Bytes>,
}

/// The keys as of one checkpoint.
pub(crate) struct CheckpointData {
    router: Router,
    name: KeyspaceName,
    checkpoint: Checkpoint,
    page_bytes: usize,
    /// Reads fail in a range that was recovered after this time, in nanoseconds since the Unix epoch.
    established_at: Option<u64>,
    /// `None` for a checkpoint that is not the newest one when it is opened.
    cache: Option<Arc<Mutex<RowCache>>>,
    /// The results of small scans, and their memory. Locks and leases repeat those, and the sequencer prefetches them.
    scans: Mutex<(BTreeMap<KeySpan, Vec<Row>>, usize)>,
    /// The number of keys in some ranges, the most recently used last. Each page of a list reports the count of the
    /// rest.
    counts: Mutex<VecDeque<(KeyRange, i64)>>,
}

impl CheckpointData {
    pub(crate) fn new(router: Router, name: KeyspaceName, checkpoint: Checkpoint, page_bytes: usize) -> Self {
        let (scans, counts) = (Mutex::default(), Mutex::default());
        Self { router, name, checkpoint, page_bytes, established_at: None, cache: None, scans, counts }
    }

    /// Makes reads fail in ranges that were recovered after the head's `established_at`, until the reset replaces it.
    pub(crate) fn established_at(self, time: u64) -> Self {
        Self { established_at: Some(time), ..self }
    }

    /// Opens another checkpoint of the same keyspace, without anything cached.
    pub(crate) fn at(&self, checkpoint: Checkpoint) -> Self {
        let data = Self::new(self.router.clone(), self.name.clone(), checkpoint, self.page_bytes);
        Self { established_at: self.established_at, ..data }
    }

    /// Adds an empty row cache of at most `bytes_max`, which is charged to `share`.
    pub(crate) fn with_cache(self, bytes_max: usize, share: &Share) -> Self {
        Self { cache: Some(Arc::new(Mutex::new(RowCache::new(self.checkpoint.revision, bytes_max, share)))), ..self }
    }

    /// Opens the next checkpoint, which has applied `changes` in this order and no bulk deletion, and passes the
    /// cached rows and counts on to it.
    pub(crate) fn advance(&self, checkpoint: Checkpoint, mut changes: Vec<&Change>) -> Self {
        if let Some(cache) = &self.cache {
            cache.lock().advance(checkpoint.revision, &changes);
        }
        changes.retain(|change| change.count_difference() != 0);
        let update = |(range, count): &(KeyRange, i64)| {
            let in_range = changes.iter().filter(|change| range.contains(&change.key));
            (range.clone(), count + in_range.map(|change| change.count_difference()).sum::<i64>())
        };
        let counts = Mutex::new(self.counts.lock().iter().map(update).collect());
        Self { cache: self.cache.clone(), counts, ..self.at(checkpoint) }
    }

    pub(crate) const fn checkpoint(&self) -> Checkpoint {
        self.checkpoint
    }

    /// Returns the record of `key` if it is cached.
    pub(crate) fn cached(&self, key: &Bytes) -> Option<Option<Record>> {
        self.cache.as_ref()?.lock().get(key, self.checkpoint.revision)
    }

    /// Returns the value that `key` got at `mod_revision` if it is cached.
    pub(crate) fn cached_value(&self, key: &Bytes, mod_revision: i64) -> Option<Bytes> {
        self.cache.as_ref()?.lock().value(key, mod_revision)
    }

    fn fill(&self, key: &[u8], record: Option<&Record>) {
        if let Some(cache) = &self.cache {
            cache.lock().fill(key, record, self.checkpoint.revision);
        }
    }

    /// Returns the record of each key. Large values may be missing: see [`Self::load_values`].
    pub(crate) async fn get_many(&self, keys: &[Bytes], deadline: Duration) -> Result<Vec<Option<Record>>> {
        let (mut records, mut missing) = (Vec::with_capacity(keys.len()), Vec::new());
        for (position, key) in keys.iter().enumerate() {
            let cached = self.cached(key);
            missing.extend(cached.is_none().then_some(position));
            records.push(cached.flatten());
        }
        for positions in missing.chunks(GET_KEYS_MAX) {
            let rows = positions.iter().map(|position| self.name.key_row(&keys[*position])).collect();
            for (position, row) in positions.iter().zip(self.read(rows, deadline).await?) {
                records[*position] = row.as_ref().map(decode).transpose()?;
                self.fill(&keys[*position], records[*position].as_ref());
            }
        }
        Ok(records)
    }

    /// Reads the values that `rows` lack. Those records must come from this checkpoint.
    pub(crate) async fn load_values(&self, rows: &mut [(Bytes, Record)], deadline: Duration) -> Result<()> {
        // A list would evict the keys that are in use.
        let is_point = rows.len() == 1;
        let mut missing = VecDeque::new();
        for (key, record) in rows.iter_mut().filter(|(_, record)| record.value.is_none()) {
            record.value = self.cached_value(key, record.mod_revision);
            if record.value.is_none() {
                missing.push_back((&*key, record));
            }
        }
        while !missing.is_empty() {
            let mut bytes = 0;
            let fits = |(_, record): &&(&Bytes, &mut Record)| {
                bytes += record.value_bytes as usize;
                bytes <= GET_BYTES_MAX
            };
            let count = missing.iter().take(GET_KEYS_MAX).take_while(fits).count().max(1);
            let batch: Vec<_> = missing.drain(..count).collect();
            let found = self.read(batch.iter().map(|(key, _)| self.name.value_row(key)).collect(), deadline).await?;
            for ((key, record), row) in batch.into_iter().zip(found) {
                let stored: Option<LargeValue> = row.as_ref().map(decode).transpose()?;
                let Some(stored) = stored.filter(|stored| stored.mod_revision == record.mod_revision) else {
                    let revision = record.mod_revision;
                    return Err(EtcdError::corrupt(format_args!("the value of revision {revision} is missing")));
                };
                record.value = Some(stored.value);
                if is_point {
                    self.fill(key, Some(record));
                }
            }
        }
        Ok(())
    }

    pub(crate) async fn yield_to_io(&self) {
        self.router.clock().yield_to_io().await;
    }

    /// Fails after `deadline`. Cached rows and overlays are read without a request that would notice it.
    pub(crate) fn check_deadline(&self, deadline: Duration) -> Result<()> {
        if self.router.clock().mono() < deadline {
            return Ok(());
        }
        Err(EtcdError::unavailable("its keys could not be read in time; retry, or read fewer keys in one request"))
    }

    async fn read(&self, keys: Vec<Key>, deadline: Duration) -> Result<Vec<Option<Row>>> {
        self.check_deadline(deadline)?;
        let rows = self.read_unchecked(keys.clone(), deadline).await?;
        for key in &keys {
            self.check_not_recovered(key, deadline).await?;
        }
        Ok(rows)
    }

    /// Fails if the range of `key`, which was just read, may have lost writes. This normally sends no request.
    async fn check_not_recovered(&self, key: &Key, deadline: Duration) -> Result<()> {
        match self.established_at {
            Some(time) if self.router.recovered_at(key, deadline).await?.wall > time => {
                Err(EtcdError::unavailable("its keys are being repaired after a recovery"))
            }
            _ => Ok(()),
        }
    }

    async fn read_unchecked(&self, mut keys: Vec<Key>, deadline: Duration) -> Result<Vec<Option<Row>>> {
        let at = self.checkpoint.timestamp();
        if keys.len() == 1 {
            return Ok(vec![
                self.router.get_at(keys.remove(0), at, deadline).await.map_err(|error| self.failed(error))?.row,
            ]);
        }
        let mut txn = self.router.begin(TxnOptions { as_of: Some(AsOf::At(at)), ..TxnOptions::default() })?;
        // The callers have bounded the result.
        let request = GetManyRequest { keys, lock: None, bytes_max: u64::MAX };
        Box::pin(txn.get_many(request, Wait::Block, deadline)).await.map_err(|error| self.failed(error))
    }

    fn failed(&self, error: KvError) -> EtcdError {
        // The newest checkpoint falls below the GC threshold only while no sequencer runs, and the next one renews it.
        if self.cache.is_some() { EtcdError::of_current_read(&error) } else { error.into() }
    }

    /// Reads the first keys of `selection`: at most `rows_max` unless that is 0 or they are cached, and possibly none.
    pub(crate) async fn page(&self, selection: &Selection, rows_max: u64, deadline: Duration) -> Result<Page> {
        self.page_within(selection, (rows_max, self.page_bytes), deadline).await
    }

    /// Caches the keys of `selection` if there are few. Reads no more than could be cached.
    pub(crate) async fn prefetch(&self, selection: &Selection, rows_max: u64, deadline: Duration) -> Result<()> {
        self.page_within(selection, (rows_max, self.page_bytes.min(CACHED_SCAN_BYTES_MAX)), deadline).await.map(drop)
    }

    async fn page_within(&self, selection: &Selection, limits: (u64, usize), deadline: Duration) -> Result<Page> {
        let Selection { range, lease } = selection;
        if range.is_empty() {
            return Ok(Page { rows: Vec::new(), resume: None });
        }
        let span = if *lease == 0 { self.name.key_rows(range) } else { self.name.attachment_rows(*lease, range) };
        let prefix_len = span.start.as_bytes().len() - range.start.len();
        let (found, resume) = self.scan(span, limits, deadline).await?;
        let strip = |row_key: Key| row_key.into_bytes().slice(prefix_len..);
        let rows = if *lease == 0 {
            found.into_iter().map(|row| decode(&row).map(|record| (strip(row.key), record))).collect::<Result<_>>()?
        } else {
            let keys: Vec<_> = found.into_iter().map(|row| strip(row.key)).collect();
            let records = self.get_many(&keys, deadline).await?;
            let rows = keys.into_iter().zip(records).filter_map(|(key, record)| Some((key, record?)));
            rows.filter(|(_, record)| record.lease == *lease).collect()
        };
        Ok(Page { rows, resume: resume.map(strip) })
    }

    async fn scan(
        &self,
        span: KeySpan,
        (rows_max, bytes_max): (u64, usize),
        deadline: Duration,
    ) -> Result<(Vec<Row>, Option<Key>)> {
        self.check_deadline(deadline)?;
        if let Some(rows) = self.scans.lock().0.get(&span) {
            return Ok((rows.clone(), None));
        }
        let (bytes_max, at) = (bytes_max as u64, Some(self.checkpoint.timestamp()));
        let request = ScanRequest { span: span.clone(), reverse: false, rows_max, bytes_max, at };
        let chunk = self.router.scan(request, deadline).await.map_err(|error| self.failed(error))?;
        let resume = chunk.resume.filter(|resume| *resume < span.end);
        let mut next = Some(span.start.clone());
        while let Some(key) = next.filter(|key| key < resume.as_ref().unwrap_or(&span.end)) {
            self.check_not_recovered(&key, deadline).await?;
            next = self.router.cached_leader(&key).map(|(range, _)| range.span.end.clone());
        }
        let rows = chunk.rows.iter().map(|row| size_of::<Row>() + row.size_bytes() as usize);
        let bytes =
            size_of::<KeySpan>() + span.start.as_bytes().len() + span.end.as_bytes().len() + rows.sum::<usize>();
        if resume.is_none() && bytes <= CACHED_SCAN_BYTES_MAX {
            let mut scans = self.scans.lock();
            if scans.1 + bytes > CACHED_SCANS_BYTES_MAX {
                *scans = (BTreeMap::new(), 0);
            }
            let copy = |row: &Row| Row { key: row.key.detached(), value: Bytes::copy_from_slice(&row.value), ..*row };
            scans.0.insert(span, chunk.rows.iter().map(copy).collect());
            scans.1 += bytes;
        }
        Ok((chunk.rows, resume))
    }

    /// Returns the number of keys in `range`. Unless it is cached, this reads all of them.
    pub(crate) async fn count(&self, range: &KeyRange, deadline: Duration) -> Result<i64> {
        let cached = self.counts.lock().iter().find(|(counted, _)| counted == range).map(|(_, count)| *count);
        let mut count = cached.unwrap_or_default();
        let mut rest = (cached.is_none() && !range.is_empty()).then_some(self.name.key_rows(range));
        while let Some(span) = rest {
            let (rows, resume) = self.scan(span.clone(), (0, self.page_bytes), deadline).await?;
            count += rows.len() as i64;
            rest = resume.map(|start| KeySpan { start, end: span.end });
        }
        self.remember_count(range, count);
        Ok(count)
    }

    pub(crate) fn remember_count(&self, range: &KeyRange, count: i64) {
        let mut counts = self.counts.lock();
        counts.retain(|(counted, _)| counted != range);
        if counts.len() == COUNTS_MAX {
            counts.pop_front();
        }
        counts.push_back((range.detached(), count));
    }
}
