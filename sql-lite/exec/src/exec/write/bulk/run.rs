//! Sends a run of index entries to their ranges.
//!
//! The sorted entries are cut into batches, which are kept in a list that can spill. The writer divides that list into
//! equal parts and takes a batch from each in turn, so the batches in flight belong to different ranges.

use std::cmp::Reverse;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use flotilla_kv::{Loaded, Router};
use flotilla_sql_functions::context::{Environment, MemoryBudget, Reservation};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;
use flotilla_types::{Key, KeySpan, SkipReason, Timestamp};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;

use super::request_error;
use crate::catalog::TxnCatalog;
use crate::spill::{RowReader, RowStore, Sorter};

/// Bounds of the memory of a batch, in bytes. A larger entry is a batch by itself.
const BATCH_BYTES_MIN: usize = 64 << 10;
const BATCH_BYTES_MAX: usize = 512 << 10;
/// The memory of an entry of a batch besides its key and value, in bytes.
const ENTRY_BYTES: usize = 2 * size_of::<(Key, Bytes)>();
/// The size of the parts into which a run divides a range, in bytes, and the same for each entry that a batch may have.
const SPLIT_BYTES: u64 = 32 << 20;
const SPLIT_BYTES_PER_BATCH_ROW: u64 = 16 << 10;
/// Maximum number of batches in flight.
const IN_FLIGHT_MAX: usize = 8;
/// Time for which a batch is repeated while its range is unavailable. An overload does not count.
const BATCH_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum pause after a batch. A batch that took longer has waited for the network, and not used the CPU.
const PAUSE_MAX: Duration = Duration::from_millis(30);
/// The time before the estimated end of the last run at which the schema change window is announced.
const ANNOUNCEMENT_LEAD: Duration = Duration::from_secs(2);

/// An entry that was not written.
pub struct Rejected {
    pub key: Key,
    pub value: Bytes,
    /// `None` if the previous entry of the run has the same key.
    pub reason: Option<SkipReason>,
}

/// Returns the `split_bytes` for [`Run::new`]. Every range has a cost, so only an administrator may lower it.
pub fn split_bytes(env: &Environment) -> u64 {
    let scaled = SPLIT_BYTES_PER_BATCH_ROW * env.settings.bulk_batch_rows as u64;
    if env.roles.is_admin(&env.user) { scaled } else { SPLIT_BYTES }
}

/// Sorted entries, in batches.
pub struct Run {
    /// Each row is one batch as a byte string. An entry in it is a byte that says whether its key is a duplicate, the
    /// lengths of its key and value, and those two.
    batches: RowStore,
    batch_bytes: usize,
    /// The first key, a key after about each `split_bytes` of entries, and the last key.
    bounds: Vec<Key>,
    /// The first entry whose key is that of the previous one.
    pub(super) first_duplicate: Option<(Key, Bytes)>,
}

impl Run {
    /// Cuts the entries of `sorter` into batches of up to `batch_rows`.
    pub async fn new(sorter: Sorter, batch_rows: usize, split_bytes: u64, env: &Environment) -> Result<Self> {
        let mut sorted = sorter.finish().await?;
        let spare = env.statement_memory.spare_bytes();
        let batch_bytes = (spare / (2 * IN_FLIGHT_MAX)).clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX);
        let mut run = Self { batches: RowStore::new(1, env), batch_bytes, bounds: Vec::new(), first_duplicate: None };
        let (mut buffer, mut last_key, mut part_bytes) = (Vec::<u8>::new(), Vec::<u8>::new(), split_bytes);
        while let Some((first, _)) = sorted.peek() {
            if part_bytes >= split_bytes {
                run.bounds.push(Key::new(first.to_vec()));
                part_bytes = 0;
            }
            let (mut bytes, mut count) = (0, 0);
            while let Some((key, value)) = sorted.peek() {
                bytes += key.len() + value.len() + ENTRY_BYTES;
                if count == batch_rows || (count > 0 && bytes > batch_bytes) {
                    break;
                }
                count += 1;
                let is_duplicate = last_key == key;
                if is_duplicate && run.first_duplicate.is_none() {
                    run.first_duplicate = Some((Key::new(key.to_vec()), Bytes::copy_from_slice(value)));
                }
                buffer.put_u8(u8::from(is_duplicate));
                buffer.put_u32(key.len() as u32);
                buffer.put_u32(value.len() as u32);
                buffer.extend_from_slice(key);
                buffer.extend_from_slice(value);
                key.clone_into(&mut last_key);
                sorted.advance().await?;
            }
            part_bytes += buffer.len() as u64;
            run.batches.push([Datum::Bytes(buffer[..].into())])?;
            run.batches.flush().await?;
            buffer.clear();
        }
        // The rest would be too small a range.
        if run.bounds.len() > 1 && part_bytes < split_bytes / 2 {
            run.bounds.pop();
        }
        run.bounds.push(Key::new(last_key));
        Ok(run)
    }

    /// Returns the keys at which to split, so that no range gets much more than `split_bytes` of the run. A run whose
    /// keys lie between those of earlier runs finds the ranges divided already.
    pub async fn split_points(&self, router: &Router) -> Result<Vec<Key>> {
        let [first, _, .., last] = &self.bounds[..] else { return Ok(Vec::new()) };
        let span = KeySpan { start: first.clone(), end: last.next() };
        let ranges = router.divide_by_range(&span, router.clock().mono() + BATCH_TIMEOUT).await?;
        let is_in_one_range = |keys: &&[Key]| ranges.iter().any(|it| it.contains(&keys[0]) && it.contains(&keys[2]));
        Ok(self.bounds.windows(3).filter(is_in_one_range).map(|keys| keys[1].clone()).collect())
    }
}

/// Divides the storage of a load whose keys ascend. Its first runs are too small for [`Run::split_points`].
#[derive(Default)]
pub(super) struct LastRange {
    /// The highest key of the load.
    last_key: Key,
    /// The size of the runs since the last split, in bytes.
    bytes: u64,
}

impl LastRange {
    /// Counts a run of `bytes`, and returns its first key if a range should start there.
    pub(super) fn add(&mut self, run: &Run, bytes: u64, split_bytes: u64) -> Option<Key> {
        let [first, .., last] = &run.bounds[..] else { return None };
        let splits = *first > self.last_key && self.bytes >= split_bytes * 3 / 4 && bytes >= split_bytes / 4;
        self.bytes = bytes + if splits { 0 } else { self.bytes };
        if *last > self.last_key {
            self.last_key = last.clone();
        }
        splits.then(|| first.clone())
    }
}

/// The decoded entries of one request, without those that are duplicates within the run.
struct Batch {
    entries: Vec<(Key, Bytes)>,
    memory: Reservation,
}

/// A batch with its result, and the time that it took.
type Sent = (Batch, Loaded, Duration);

/// Sends the batches of a run, and slows down while the stores have many other requests.
pub struct RunWriter<'a> {
    run: &'a Run,
    router: &'a Router,
    as_of: Timestamp,
    budget: &'a MemoryBudget,
    /// The positions of the unsent batches. The last one is next.
    unsent: Vec<usize>,
    rejected: Vec<Rejected>,
    rejected_memory: Reservation,
    /// The number of entries whose batches have been answered.
    done: u64,
    written_at: Timestamp,
    /// Whether the last response has asked the load to leave time for other requests.
    yields: bool,
    /// When the writer was created, on the monotonic clock.
    began: Duration,
    /// The transaction that has yet to announce a schema change.
    announces: Option<&'a TxnCatalog>,
}

impl<'a> RunWriter<'a> {
    /// Creates a writer for entries that were correct at `as_of`.
    pub fn new(run: &'a Run, router: &'a Router, as_of: Timestamp, budget: &'a MemoryBudget) -> Self {
        let (mut unsent, part): (Vec<usize>, _) =
            ((0..run.batches.len()).collect(), run.batches.len().div_ceil(IN_FLIGHT_MAX));
        unsent.sort_by_key(|position| Reverse((position % part, *position)));
        let (rejected, rejected_memory) = (Vec::new(), budget.reserve());
        Self {
            run,
            router,
            as_of,
            budget,
            unsent,
            rejected,
            rejected_memory,
            done: 0,
            written_at: as_of,
            yields: false,
            began: router.clock().mono(),
            announces: None,
        }
    }

    /// Announces a schema change shortly before the run is complete, so that its commit need not wait for the window.
    /// An earlier window could have ended by then, and costs the other transactions a read each.
    pub const fn announce_before_end(&mut self, catalog: &'a TxnCatalog) {
        self.announces = Some(catalog);
    }

    fn announce_if_due(&mut self) {
        let left = self.unsent.len() as u32;
        let (sent, elapsed) = (self.run.batches.len() as u32 - left, self.router.clock().mono() - self.began);
        if let Some(catalog) = self.announces.take_if(|_| elapsed * left <= ANNOUNCEMENT_LEAD * sent) {
            catalog.announce_change();
        }
    }

    /// Returns a timestamp at or above that of each entry that has been written.
    pub const fn written_at(&self) -> Timestamp {
        self.written_at
    }

    /// Writes entries until about `rejected_max` have been rejected, and returns those. The run is complete when the
    /// result is empty. No batch is in flight afterwards. `on_batch` gets the number of entries that are done.
    pub async fn write(
        &mut self,
        rejected_max: usize,
        on_batch: &mut (dyn FnMut(u64) -> Result<()> + Send),
    ) -> Result<Vec<Rejected>> {
        self.rejected_memory.clear();
        let (mut in_flight, mut in_flight_bytes, batch_bytes) = (FuturesUnordered::new(), 0, self.run.batch_bytes);
        loop {
            let batches_max = if self.yields { 1 } else { IN_FLIGHT_MAX };
            while in_flight.len() < batches_max
                && in_flight_bytes < batches_max * batch_bytes
                && (in_flight.is_empty() || self.budget.spare_bytes() >= batch_bytes)
                && self.rejected.len() < rejected_max
                && self.rejected_memory.bytes() < batch_bytes
                && let Some(position) = self.unsent.pop()
            {
                let batch = self.read_batch(position).await?;
                in_flight_bytes += batch.memory.bytes();
                in_flight.push(self.send(batch));
            }
            let Some(sent) = in_flight.next().await else { return Ok(std::mem::take(&mut self.rejected)) };
            self.announce_if_due();
            let (batch, loaded, time) = sent?;
            in_flight_bytes -= batch.memory.bytes();
            self.record(&batch, loaded)?;
            drop(batch);
            on_batch(self.done)?;
            if self.yields && in_flight.is_empty() {
                // The load then occupies the stores for at most two fifths of the time.
                ::metrics::counter!("flotilla_sql_bulk_pauses_total").increment(1);
                self.router.clock().sleep((time * 3 / 2).min(PAUSE_MAX)).await;
            }
        }
    }

    /// Decodes a batch, and rejects the duplicates in it.
    async fn read_batch(&mut self, position: usize) -> Result<Batch> {
        let (mut reader, mut entries) = (RowReader::default(), Vec::new());
        let mut rest = Bytes::copy_from_slice(self.run.batches.get(position, &mut reader).await?[0].as_bytes()?);
        let bytes = rest.len();
        while !rest.is_empty() {
            let (is_duplicate, key_bytes, value_bytes) = (rest.get_u8() != 0, rest.get_u32(), rest.get_u32());
            let (key, value) = (rest.split_to(key_bytes as usize), rest.split_to(value_bytes as usize));
            if is_duplicate {
                self.rejected.push(reject(&key, &value, None, &mut self.rejected_memory)?);
                self.done += 1;
            } else {
                entries.push((Key::new(key), value));
            }
        }
        Ok(Batch { memory: self.budget.reserve_bytes(bytes + entries.len() * ENTRY_BYTES)?, entries })
    }

    fn send(&self, batch: Batch) -> BoxFuture<'a, Result<Sent>> {
        let (router, as_of) = (self.router, self.as_of);
        Box::pin(async move {
            let began = router.clock().mono();
            let loaded = router.load_rows(&batch.entries, as_of, began + BATCH_TIMEOUT).await.map_err(request_error)?;
            Ok((batch, loaded, router.clock().mono().saturating_sub(began)))
        })
    }

    fn record(&mut self, batch: &Batch, loaded: Loaded) -> Result<()> {
        let written = batch.entries.len() - loaded.skipped.len();
        ::metrics::counter!("flotilla_sql_bulk_entries_total").increment(written as u64);
        self.done += batch.entries.len() as u64;
        (self.written_at, self.yields) = (self.written_at.max(loaded.timestamp), loaded.should_yield);
        for (position, reason) in loaded.skipped {
            let (key, value) = &batch.entries[position];
            self.rejected.push(reject(key.as_bytes(), value, Some(reason), &mut self.rejected_memory)?);
        }
        Ok(())
    }
}

fn reject(key: &[u8], value: &[u8], reason: Option<SkipReason>, memory: &mut Reservation) -> Result<Rejected> {
    memory.grow(key.len() + value.len() + size_of::<Rejected>())?;
    Ok(Rejected { key: Key::new(key.to_vec()), value: Bytes::copy_from_slice(value), reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_runs_start_a_range_only_above_all_earlier_keys() {
        let (env, mut range) = (Environment::for_test(), LastRange::default());
        let mut add = |first: u8, last: u8, bytes: u64| {
            let bounds = vec![Key::new(vec![first]), Key::new(vec![last])];
            let run = Run { batches: RowStore::new(1, &env), batch_bytes: 0, bounds, first_duplicate: None };
            range.add(&run, bytes, 32).map(|key| key.as_bytes()[0])
        };
        assert_eq!([add(1, 2, 16), add(3, 4, 16), add(5, 6, 16), add(7, 20, 16)], [None, None, Some(5), None]);
        assert_eq!([add(8, 9, 16), add(10, 11, 16), add(21, 22, 1), add(23, 24, 16)], [None, None, None, Some(23)]);
    }
}
