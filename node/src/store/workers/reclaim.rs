//! Reclaims the disk space of destroyed replicas, MVCC garbage and released locks with manual compactions, one at a
//! time.
//!
//! An SST holds many small ranges, and rewriting it for one range removes the garbage of all of them. Adjacent ranges
//! are therefore compacted together. Compactions for garbage, and for deleted entries that slow down scans, keep within
//! `gc.max_rate`, and pause while the store is busy.
//!
//! The pending spans are stored in the engine, because nothing else would compact them after a restart.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, RecvTimeoutError};
use flotilla_range::gc::{COMPACT_GARBAGE_MIN, is_dense};
use flotilla_range::rate::StoreLoad;
use flotilla_storage::engine::{Engine, EngineError, WriteBatch};
use flotilla_storage::keys::{self, PhysicalSpan};
use flotilla_storage::locks;
use flotilla_types::{Key, KeySpan, RecordError, RecordReader, RecordWriter, Timestamp};
use parking_lot::{Mutex, MutexGuard};

use super::is_backlogged;
use super::throttle::Rates;
use crate::store::disk::LowSpace;

/// The name and the format version of the store-local record with the pending spans.
const RECORD: &str = "reclaim";
const VERSION: u8 = 1;
/// Maximum number of pending spans of each kind. Further spans are left to RocksDB's automatic compactions.
const PENDING_MAX: usize = 4096;
/// When too many spans are pending, the one with the least garbage among this many neighbours is evicted. Scanning all
/// of them would delay the raftstore thread.
const NEIGHBOURS: usize = 16;
/// Replaces `COMPACT_GARBAGE_MIN` for destroyed replicas while the disk is below the watermark. Otherwise a store with
/// small ranges would stay full after they have moved away.
const LOW_SPACE_DESTROYED_BYTES_MIN: u64 = 64 << 10;
/// Approximate amount of garbage that one compaction covers, in bytes.
const JOB_BYTES: u64 = 64 << 20;
/// The locks are compacted once their size on disk has grown by this many bytes, if the live ones are smaller than
/// `LIVE_LOCK_BYTES_MAX`. The limit is higher on a busy store, whose automatic compactions usually remove them.
const LOCK_GROWTH_MIN: u64 = 16 << 20;
const BUSY_LOCK_GROWTH_MIN: u64 = 256 << 20;
const LIVE_LOCK_BYTES_MAX: usize = 4 << 20;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before checking again when nothing justifies a compaction, and when a span only waits for its threshold. The
/// next scan of a range may raise that threshold again soon after a flush.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
const THRESHOLD_RECHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Shortest time between two flushes for the record. Each creates an L0 file.
const FLUSH_INTERVAL: Duration = Duration::from_secs(30);

/// The spans with reclaimable space. Only `load` and `save` wait for the disk.
#[derive(Default)]
pub(crate) struct Reclaim {
    pending: Mutex<Pending>,
    /// Held while the record is written, so that an older record never replaces a newer one.
    saving: Mutex<()>,
}

#[derive(Debug, Default)]
struct Pending {
    destroyed: VecDeque<KeySpan>,
    /// Spans with many deleted entries. They are not stored, because the next scan finds them again.
    deleted: VecDeque<PhysicalSpan>,
    garbage: GarbageSpans,
    /// Whether the record is out of date.
    has_changed: bool,
}

impl Pending {
    fn encode(&self) -> Vec<u8> {
        let span = |record: RecordWriter, start: &Key, end: &Key| record.bytes(start.as_bytes()).bytes(end.as_bytes());
        let record = RecordWriter::new(VERSION).u32(self.destroyed.len() as u32);
        let record = self.destroyed.iter().fold(record, |record, it| span(record, &it.start, &it.end));
        let record = self.garbage.0.iter().fold(record.u32(self.garbage.0.len() as u32), |record, (start, it)| {
            span(record, start, &it.end).timestamp(it.threshold).u64(it.bytes)
        });
        record.finish()
    }

    fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let span = |record: &mut RecordReader<'_>| {
            let (start, end) = (Key::new(record.bytes()?.to_vec()), Key::new(record.bytes()?.to_vec()));
            KeySpan::new(start, end).or_else(|_| record.reject("a span is empty"))
        };
        let mut record = RecordReader::new("pending compactions", VERSION, bytes)?;
        let destroyed = (0..record.u32()?).map(|_| span(&mut record)).collect::<Result<VecDeque<_>, _>>()?;
        let mut garbage = GarbageSpans::default();
        for _ in 0..record.u32()? {
            garbage.add(span(&mut record)?, record.timestamp()?, record.u64()?);
        }
        record.end()?;
        Ok(Self { destroyed, garbage, ..Self::default() })
    }
}

/// The garbage of one range.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RangeGarbage {
    end: Key,
    /// The GC threshold that a compaction needs in order to drop all of it.
    threshold: Timestamp,
    /// The size before compression.
    bytes: u64,
}

/// The garbage that GC scans have found, by the start key of its range.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct GarbageSpans(BTreeMap<Key, RangeGarbage>);

impl GarbageSpans {
    fn add(&mut self, span: KeySpan, threshold: Timestamp, bytes: u64) {
        let bytes = bytes.saturating_add(self.0.get(&span.start).map_or(0, |before| before.bytes));
        self.0.insert(span.start.clone(), RangeGarbage { end: span.end, threshold, bytes });
        if self.0.len() > PENDING_MAX {
            let neighbours = self.0.range(span.start..).chain(&self.0).take(NEIGHBOURS);
            let least = neighbours.min_by_key(|(_, garbage)| garbage.bytes).map(|(start, _)| start.clone());
            if let Some(start) = least {
                self.0.remove(&start);
            }
        }
    }

    /// Returns the spans, with their garbage in bytes, for whose start key and threshold `is_ready` returns true.
    fn ready(&self, is_ready: impl Fn(&Key, Timestamp) -> bool) -> Vec<(KeySpan, u64)> {
        let ready = self.0.iter().filter(|(start, garbage)| is_ready(start, garbage.threshold));
        ready.map(|(start, it)| (KeySpan { start: start.clone(), end: it.end.clone() }, it.bytes)).collect()
    }

    /// Returns a copy of the entries that start within `span`.
    fn within(&self, span: &KeySpan) -> Self {
        Self(self.0.range(&span.start..&span.end).map(|(start, it)| (start.clone(), it.clone())).collect())
    }

    /// Subtracts `done`, an earlier copy of some entries. Garbage that was added since then stays.
    fn subtract(&mut self, done: &Self) {
        for (start, done) in &done.0 {
            if let Some(mut garbage) = self.0.remove(start).filter(|garbage| garbage.bytes > done.bytes) {
                garbage.bytes -= done.bytes;
                self.0.insert(start.clone(), garbage);
            }
        }
    }
}

/// Merges adjacent spans into runs, and returns the run with the most garbage if it justifies a compaction. The input
/// must be in key order.
fn best_run(garbage: impl Iterator<Item = (KeySpan, u64)>) -> Option<(KeySpan, u64)> {
    let mut runs: Vec<(KeySpan, u64)> = Vec::new();
    for (next, bytes) in garbage {
        match runs.last_mut() {
            Some((span, sum)) if next.start <= span.end && *sum < JOB_BYTES => {
                span.end = span.end.clone().max(next.end);
                *sum += bytes;
            }
            _ => runs.push((next, bytes)),
        }
    }
    runs.into_iter().max_by_key(|(_, bytes)| *bytes).filter(|(_, bytes)| *bytes >= COMPACT_GARBAGE_MIN)
}

impl Reclaim {
    /// Loads the spans that were pending when the store stopped. If that fails, they are left to automatic compactions.
    pub(crate) fn load(engine: &dyn Engine) -> Self {
        let stored = engine.get(&keys::store_local(RECORD)).map_err(|error| error.to_string());
        let pending =
            stored.and_then(|bytes| bytes.map(|it| Pending::decode(&it)).transpose().map_err(|e| e.to_string()));
        let pending = pending.inspect_err(|error| tracing::warn!(%error, "cannot read the pending compactions"));
        Self { pending: Mutex::new(pending.ok().flatten().unwrap_or_default()), saving: Mutex::default() }
    }

    /// Writes the pending spans to the engine if they have changed. The next flush makes them durable.
    ///
    /// # Errors
    /// The engine cannot be written.
    pub(crate) fn save(&self, engine: &dyn Engine) -> Result<(), EngineError> {
        let (_saving, mut batch) = (self.saving.lock(), WriteBatch::default());
        {
            let mut pending = self.pending();
            if !std::mem::take(&mut pending.has_changed) {
                return Ok(());
            }
            batch.put(keys::store_local(RECORD), pending.encode());
        }
        engine.write(&batch)
    }

    fn pending(&self) -> MutexGuard<'_, Pending> {
        self.pending.lock()
    }

    fn update(&self, change: impl FnOnce(&mut Pending)) {
        let mut pending = self.pending();
        change(&mut pending);
        pending.has_changed = true;
    }

    /// Queues the span of a replica that was destroyed, or replaced by a snapshot.
    pub(crate) fn add_destroyed(&self, span: KeySpan) {
        let mut pending = self.pending();
        if pending.destroyed.len() < PENDING_MAX {
            pending.destroyed.push_back(span);
            pending.has_changed = true;
        }
    }

    /// Queues a span with many deleted entries, unless it is queued already.
    pub(crate) fn add_deleted(&self, span: PhysicalSpan) {
        let waiting = &mut self.pending().deleted;
        if waiting.len() < PENDING_MAX && !waiting.contains(&span) {
            waiting.push_back(span);
        }
    }

    /// Records that `span` holds `bytes` more bytes of garbage below `threshold`. Does nothing if `bytes` is 0.
    pub(crate) fn add_garbage(&self, span: KeySpan, threshold: Timestamp, bytes: u64) {
        if bytes > 0 {
            self.update(|pending| pending.garbage.add(span, threshold, bytes));
        }
    }

    /// Returns the bytes that may wait for a compaction in `span`, or `u64::MAX` if their amount is unknown.
    pub(crate) fn garbage_in(&self, span: &KeySpan) -> u64 {
        let pending = self.pending();
        if pending.destroyed.iter().any(|destroyed| destroyed.overlaps(span)) {
            return u64::MAX;
        }
        let overlapping = pending.garbage.0.range(..&span.end).rev().take_while(|(_, it)| it.end > span.start);
        overlapping.fold(0, |sum: u64, (_, it)| sum.saturating_add(it.bytes))
    }

    /// Forgets the garbage of a replica that was destroyed.
    pub(crate) fn forget_garbage(&self, span: &KeySpan) {
        let mut pending = self.pending();
        let forgotten = pending.garbage.within(span);
        pending.garbage.subtract(&forgotten);
        pending.has_changed |= !forgotten.0.is_empty();
    }
}

/// The state and dependencies of the thread that compacts the pending spans.
pub(crate) struct Reclaimer {
    spans: Arc<Reclaim>,
    engine: Arc<dyn Engine>,
    rates: Arc<Rates>,
    low_space: Arc<LowSpace>,
    /// No compaction for garbage or deleted entries starts before this time.
    paused_until: Instant,
    flushed_at: Instant,
    /// The lowest size of all locks on disk since their last compaction, or since the start. Only growth counts, so
    /// that a compaction that frees nothing, or that stops the store, is not repeated.
    lock_bytes_min: u64,
    check_locks_at: Instant,
}

impl Reclaimer {
    pub(crate) fn new(spans: &Arc<Reclaim>, engine: &Arc<dyn Engine>, rates: &Arc<Rates>, low: &Arc<LowSpace>) -> Self {
        let (spans, engine, rates, now) = (Arc::clone(spans), Arc::clone(engine), Arc::clone(rates), Instant::now());
        let (low_space, lock_bytes_min) = (Arc::clone(low), u64::MAX);
        Self {
            spans,
            engine,
            rates,
            low_space,
            paused_until: now,
            flushed_at: now,
            lock_bytes_min,
            check_locks_at: now,
        }
    }

    /// Runs until `stop` disconnects.
    ///
    /// # Errors
    /// The engine cannot be written.
    pub(crate) fn run(mut self, stop: &Receiver<()>) -> Result<(), EngineError> {
        let mut pause = POLL_INTERVAL;
        while stop.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            let has_worked = !is_backlogged(self.engine.as_ref()) && self.run_job()?;
            let remaining = self.paused_until.saturating_duration_since(Instant::now());
            pause = match has_worked {
                true => Duration::ZERO,
                false if remaining.is_zero() => POLL_INTERVAL,
                false => remaining.min(POLL_INTERVAL),
            };
        }
        self.spans.save(self.engine.as_ref())
    }

    /// Handles the most urgent span, and returns whether there was one.
    fn run_job(&mut self) -> Result<bool, EngineError> {
        let (destroyed, deleted, has_garbage) = {
            let pending = self.spans.pending();
            (pending.destroyed.front().cloned(), pending.deleted.front().cloned(), !pending.garbage.0.is_empty())
        };
        if let Some(span) = destroyed {
            let span = keys::version_span(&span);
            let least = if self.low_space.is_low() { LOW_SPACE_DESTROYED_BYTES_MIN } else { COMPACT_GARBAGE_MIN };
            if self.size(&span) >= least {
                self.flush_pending()?;
                self.engine.reclaim(&span);
            }
            self.spans.update(|pending| drop(pending.destroyed.pop_front()));
        } else if Instant::now() < self.paused_until {
            return Ok(false);
        } else if let Some(span) = deleted {
            self.compact_and_pause(&span, |engine, span| engine.reclaim(span));
            self.spans.pending().deleted.pop_front();
        } else if self.has_released_locks() {
            self.compact_and_pause(&keys::all_locks(), |engine, span| engine.reclaim(span));
            self.lock_bytes_min = self.size(&keys::all_locks());
        } else if has_garbage {
            self.collect_garbage()?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Returns whether released locks justify a compaction. Intents contain their values, so a large transaction leaves
    /// its whole size behind, whether it commits or aborts.
    fn has_released_locks(&mut self) -> bool {
        if Instant::now() < self.check_locks_at {
            return false;
        }
        self.check_locks_at = Instant::now() + RECHECK_INTERVAL;
        let bytes = self.size(&keys::all_locks());
        self.lock_bytes_min = self.lock_bytes_min.min(bytes);
        let is_busy = self.rates.load().has_many_requests && !self.low_space.is_low();
        let least = if is_busy { BUSY_LOCK_GROWTH_MIN } else { LOCK_GROWTH_MIN };
        // A read error is left to the range that owns the lock.
        let walk = || locks::walk(&*self.engine, &KeySpan::ALL, false, LIVE_LOCK_BYTES_MAX, |_, _| true);
        bytes - self.lock_bytes_min >= least && matches!(walk(), Ok(None))
    }

    /// Compacts the adjacent ranges with the most garbage, if that is worthwhile.
    fn collect_garbage(&mut self) -> Result<(), EngineError> {
        let before = self.spans.pending().garbage.clone();
        // A threshold takes effect only when the older engine snapshots are closed.
        let ready = before.ready(|start, threshold| self.engine.gc().active_for(start) >= Some(threshold));
        let recheck = if ready.len() < before.0.len() { THRESHOLD_RECHECK_INTERVAL } else { RECHECK_INTERVAL };
        let spans: Vec<_> = ready.iter().map(|(span, _)| keys::version_span(span)).collect();
        let sized = ready.into_iter().zip(self.engine.approximate_bytes(&spans));
        // Filter before merging, so that a large neighbour with little garbage does not dilute a range's garbage ratio.
        let dense = sized.filter(|((_, bytes), size)| is_dense(*bytes, *size, self.low_space.is_low()));
        let Some((span, _)) = best_run(dense.map(|(garbage, _)| garbage)) else {
            self.paused_until = Instant::now() + recheck;
            return Ok(());
        };
        let (done, span) = (before.within(&span), keys::version_span(&span));
        metrics::counter!("flotilla_gc_compactions_total").increment(1);
        self.flush_pending()?;
        self.compact_and_pause(&span, |engine, span| engine.collect(span));
        self.spans.update(|pending| pending.garbage.subtract(&done));
        Ok(())
    }

    /// Makes the record durable before a compaction, unless it was flushed recently. The flusher only saves it.
    fn flush_pending(&mut self) -> Result<(), EngineError> {
        if self.flushed_at.elapsed() >= FLUSH_INTERVAL {
            self.spans.save(self.engine.as_ref())?;
            self.engine.flush()?;
            self.flushed_at = Instant::now();
        }
        Ok(())
    }

    fn size(&self, span: &PhysicalSpan) -> u64 {
        self.engine.approximate_bytes(std::slice::from_ref(span)).iter().sum()
    }

    fn compact_and_pause(&mut self, span: &PhysicalSpan, compact: impl FnOnce(&dyn Engine, &PhysicalSpan)) {
        let (bytes, started_at) = (self.size(span), Instant::now());
        compact(self.engine.as_ref(), span);
        let mut load = self.rates.load();
        load.has_many_requests &= !self.low_space.is_low();
        let max_rate = self.rates.settings().gc_bytes_per_second;
        self.paused_until = started_at + paced_duration(bytes, started_at.elapsed(), max_rate, load);
    }
}

/// Returns the time from the start of a compaction of `bytes`, which `took` some time, to the start of the next one.
/// The time counts as well as the size, because a compaction rewrites whole SSTs, however small the span is.
fn paced_duration(bytes: u64, took: Duration, max_rate: u64, load: StoreLoad) -> Duration {
    Duration::from_secs_f64(bytes as f64 / load.limit(max_rate).max(1) as f64).max(took * load.slowdown())
}

#[cfg(test)]
mod tests {
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_storage::mvcc;
    use flotilla_storage::rocks::{RocksEngine, RocksOptions};
    use flotilla_types::{Isolation, LockRecord, Priority, RequestId, Seq, Strength, TxnId, TxnMeta};

    use super::*;

    const THRESHOLD: Timestamp = Timestamp::from_wall(5);

    fn span(start: u8, end: u8) -> KeySpan {
        KeySpan { start: Key::new(vec![start]), end: Key::new(vec![end]) }
    }

    fn pop_best(garbage: &mut GarbageSpans) -> Option<(KeySpan, u64)> {
        let found = best_run(garbage.ready(|_, _| true).into_iter())?;
        garbage.subtract(&garbage.within(&found.0));
        Some(found)
    }

    #[test]
    fn adjacent_spans_are_merged_and_most_garbage_goes_first() {
        let mut garbage = GarbageSpans::default();
        garbage.add(span(1, 2), THRESHOLD, COMPACT_GARBAGE_MIN / 2);
        assert_eq!(pop_best(&mut garbage), None, "too little garbage");
        garbage.add(span(2, 3), THRESHOLD, COMPACT_GARBAGE_MIN / 2);
        garbage.add(span(4, 5), THRESHOLD, COMPACT_GARBAGE_MIN * 3);
        garbage.add(span(1, 2), THRESHOLD, COMPACT_GARBAGE_MIN / 2);
        assert_eq!(pop_best(&mut garbage), Some((span(4, 5), COMPACT_GARBAGE_MIN * 3)));
        assert_eq!(pop_best(&mut garbage), Some((span(1, 3), COMPACT_GARBAGE_MIN * 3 / 2)));
        assert!(pop_best(&mut garbage).is_none() && garbage.0.is_empty());
    }

    #[test]
    fn garbage_per_compaction_is_limited() {
        let mut garbage = GarbageSpans::default();
        (0..9).for_each(|n| garbage.add(span(n, n + 1), THRESHOLD, JOB_BYTES / 2));
        let jobs: Vec<_> = std::iter::from_fn(|| pop_best(&mut garbage)).collect();
        assert_eq!(jobs.len(), 5);
        assert!(jobs.iter().all(|(_, bytes)| *bytes <= JOB_BYTES));
    }

    #[test]
    fn span_with_least_garbage_is_evicted_when_full() {
        let mut garbage = GarbageSpans::default();
        let at = |n: usize| KeySpan::point(Key::new(n.to_be_bytes().to_vec()));
        (0..=PENDING_MAX).for_each(|n| garbage.add(at(n), THRESHOLD, if n == 7 { 1 } else { 2 }));
        assert!(garbage.0.len() == PENDING_MAX && !garbage.0.contains_key(&at(7).start));
    }

    /// Returns the reclaimer of an engine with `mebibytes` in the span from 1 to 2.
    fn reclaimer(mebibytes: u8) -> Reclaimer {
        let (engine, value): (Arc<dyn Engine>, _) = (Arc::new(MemoryEngine::new()), vec![7; 1 << 20]);
        let mut batch = WriteBatch::default();
        (0..mebibytes).for_each(|n| mvcc::write(&mut batch, &Key::new(vec![1, n]), THRESHOLD, Some(&value[..]), None));
        engine.write(&batch).unwrap();
        Reclaimer::new(&Arc::default(), &engine, &Rates::idle(), &Arc::default())
    }

    /// Runs all jobs without pauses, and returns the start keys of the garbage that remains.
    fn remaining(reclaimer: &mut Reclaimer) -> Vec<Key> {
        for _ in 0..4 {
            reclaimer.paused_until = Instant::now();
            reclaimer.run_job().unwrap();
        }
        reclaimer.spans.pending().garbage.0.keys().cloned().collect()
    }

    #[test]
    fn span_with_low_garbage_ratio_is_deferred() {
        let mut reclaimer = reclaimer(40);
        reclaimer.engine.gc().publish(&KeySpan::ALL, THRESHOLD);
        let (spans, low_space) = (Arc::clone(&reclaimer.spans), Arc::clone(&reclaimer.low_space));
        let mut pending = |bytes| {
            spans.add_garbage(span(1, 2), THRESHOLD, bytes);
            remaining(&mut reclaimer)
        };
        // The neighbouring range has less garbage, but almost no live data.
        spans.add_garbage(span(2, 3), THRESHOLD, COMPACT_GARBAGE_MIN);
        assert_eq!(pending(5 << 20), [span(1, 2).start], "an eighth of the span is garbage");
        assert!(pending(5 << 20).is_empty(), "a quarter of the span is garbage");
        low_space.set(Some(0));
        assert!(pending(5 << 20).is_empty(), "an eighth is enough on a full disk");
    }

    #[test]
    fn compaction_waits_until_its_threshold_is_active() {
        let mut reclaimer = reclaimer(0);
        let snapshot = reclaimer.engine.snapshot();
        reclaimer.engine.gc().publish(&KeySpan::ALL, THRESHOLD);
        reclaimer.spans.add_garbage(span(1, 2), THRESHOLD, COMPACT_GARBAGE_MIN);
        assert_eq!(remaining(&mut reclaimer).len(), 1, "the compaction would drop nothing");
        drop(snapshot);
        assert!(remaining(&mut reclaimer).is_empty());
    }

    #[test]
    fn garbage_that_is_added_during_a_compaction_stays_pending() {
        let mut garbage = GarbageSpans::default();
        garbage.add(span(1, 2), THRESHOLD, 100);
        let compacted = garbage.within(&span(0, 9));
        garbage.add(span(1, 2), THRESHOLD, 7);
        garbage.subtract(&compacted);
        assert_eq!(garbage.ready(|_, _| true), [(span(1, 2), 7)]);
    }

    #[test]
    fn pending_spans_survive_a_restart() {
        let mut reclaimer = reclaimer(0);
        reclaimer.engine.gc().publish(&KeySpan::ALL, THRESHOLD);
        reclaimer.spans.add_destroyed(span(7, 9));
        reclaimer.spans.add_garbage(span(1, 2), THRESHOLD, COMPACT_GARBAGE_MIN);
        reclaimer.spans.save(reclaimer.engine.as_ref()).unwrap();
        let saved = reclaimer.spans.pending().encode();
        reclaimer.spans = Arc::new(Reclaim::load(reclaimer.engine.as_ref()));
        assert_eq!(reclaimer.spans.pending().encode(), saved);
        assert!(remaining(&mut reclaimer).is_empty());
    }

    #[test]
    fn garbage_of_a_span_includes_that_of_its_former_ranges() {
        let spans = Reclaim::default();
        spans.add_garbage(span(1, 3), THRESHOLD, 1);
        spans.add_garbage(span(3, 4), THRESHOLD, 10);
        spans.add_garbage(span(4, 5), THRESHOLD, 100);
        spans.add_destroyed(span(7, 9));
        assert_eq!([span(2, 4), span(5, 7), span(5, 8)].map(|span| spans.garbage_in(&span)), [11, 0, u64::MAX]);
    }

    #[test]
    fn intents_of_a_large_transaction_leave_the_disk_when_it_has_ended() {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(dir.path(), RocksOptions::with_cache(8 << 20)).unwrap();
        let engine: Arc<dyn Engine> = Arc::new(engine);
        let mut reclaimer = Reclaimer::new(&Arc::default(), &engine, &Rates::idle(), &Arc::default());
        let mut compacts_after = |batch: &WriteBatch| {
            engine.write(batch).unwrap();
            engine.flush().unwrap();
            reclaimer.check_locks_at = Instant::now();
            reclaimer.run_job().unwrap()
        };
        let txn = TxnMeta {
            id: TxnId([1; 16]),
            anchor: Key::new(vec![1]),
            anchored_at: THRESHOLD,
            min_ts: THRESHOLD,
            isolation: Isolation::Serializable,
            priority: Priority::Normal,
            commit_id: RequestId([1; 16]),
            gateway: flotilla_types::GatewayId::UNKNOWN,
        };
        let lock = LockRecord::intent(txn.clone(), THRESHOLD, Seq(1), Some(vec![7u8; 1 << 20].into()));
        let (mut intents, mut releases) = (WriteBatch::default(), WriteBatch::default());
        for n in 0..24 {
            let key = keys::lock(&Key::new(vec![1, n]), Strength::Exclusive, txn.id);
            intents.put(key.clone(), lock.encode());
            releases.delete(key);
        }
        assert!(!compacts_after(&WriteBatch::default()));
        assert!(!compacts_after(&intents), "the transaction is still running");
        assert!(compacts_after(&releases));
        assert!(reclaimer.size(&keys::all_locks()) < 1 << 20);
    }

    #[test]
    fn compactions_keep_within_the_rate_and_yield_to_requests() {
        let seconds = |mebibytes: u64, has_many_requests| {
            let load = StoreLoad { backlog: 0, has_many_requests };
            paced_duration(mebibytes << 20, Duration::from_secs(2), 64 << 20, load).as_secs()
        };
        assert_eq!([seconds(1, false), seconds(640, false), seconds(1, true), seconds(640, true)], [2, 10, 8, 40]);
    }
}
