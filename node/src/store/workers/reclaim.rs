//! Reclaims the disk space of destroyed replicas and MVCC garbage with manual compactions. Only one compaction runs at
//! a time, because it occupies an I/O thread for long and the other must stay available for snapshots.
//!
//! An SST holds many small ranges, and rewriting it for one range removes the garbage of all of them. Adjacent ranges
//! are therefore compacted together. After each garbage compaction the worker pauses for nine times its duration, which
//! limits it to a tenth of the time. Spans whose deleted entries slow down scans are compacted within the same limit.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_storage::engine::Engine;
use flotilla_storage::keys::{self, PhysicalSpan};
use flotilla_types::{Key, KeySpan};
use parking_lot::{Mutex, MutexGuard};

use super::io::IoQueue;
use super::is_backlogged;
use crate::store::disk::LowSpace;

/// Maximum number of pending spans of each kind. Further spans are left to RocksDB's automatic compactions.
const PENDING_MAX: usize = 4096;
/// When too many spans are pending, the one with the least garbage among this many neighbours is evicted. Scanning all
/// of them would delay the raftstore thread.
const NEIGHBOURS: usize = 16;
/// Minimum number of reclaimable bytes that justifies a manual compaction.
const RECLAIM_BYTES_MIN: u64 = 4 << 20;
/// Replaces `RECLAIM_BYTES_MIN` for destroyed replicas while the disk is below the watermark. Otherwise a store with
/// small ranges would stay full after they have moved away.
const LOW_SPACE_DESTROYED_BYTES_MIN: u64 = 64 << 10;
/// A range is compacted only if at least one in this many of its bytes is garbage. Otherwise it waits for more garbage
/// or for an automatic compaction.
const GARBAGE_RATIO_DIVISOR: u64 = 5;
/// Approximate amount of garbage that one compaction covers, in bytes.
const JOB_BYTES: u64 = 64 << 20;
/// Pause after a garbage compaction, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 9;
/// Replace `GARBAGE_RATIO_DIVISOR` and `PAUSE_FACTOR` while the disk is below the watermark.
const LOW_SPACE_LIMITS: (u64, u32) = (64, 1);
/// Delay before checking again when no pending span justifies a compaction.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Queues spans with reclaimable space, and compacts them on an I/O thread.
#[derive(Default)]
pub(crate) struct Reclaim {
    state: Mutex<State>,
    low_space: Arc<LowSpace>,
}

#[derive(Default)]
struct State {
    destroyed: VecDeque<KeySpan>,
    /// Spans with many deleted entries. A span stays listed while it is being compacted.
    deleted: VecDeque<PhysicalSpan>,
    garbage: GarbageSpans,
    /// Whether a job is queued or running on an I/O thread.
    running: bool,
    /// Set when the store stops. Pending spans are then left to automatic compactions.
    stopped: bool,
    /// No garbage compaction starts before this time.
    paused_until: Option<Instant>,
}

impl State {
    fn pause_is_over(&self) -> bool {
        self.paused_until.is_none_or(|until| until <= Instant::now())
    }

    fn has_garbage_due(&self) -> bool {
        self.pause_is_over() && !(self.deleted.is_empty() && self.garbage.0.is_empty())
    }

    fn next(&mut self) -> Option<Job> {
        if self.stopped {
            return None;
        }
        if let Some(span) = self.destroyed.pop_front() {
            return Some(Job::Destroyed(span));
        }
        let job = || self.deleted.front().cloned().map_or_else(|| Job::Garbage(self.garbage.all()), Job::Deleted);
        self.has_garbage_due().then(job)
    }
}

enum Job {
    Destroyed(KeySpan),
    Deleted(PhysicalSpan),
    /// All pending spans, each with its estimated garbage in bytes.
    Garbage(Vec<(KeySpan, u64)>),
}

/// Estimated garbage for each range. Maps the start key to the end key and the number of bytes.
#[derive(Default)]
struct GarbageSpans(BTreeMap<Key, (Key, u64)>);

impl GarbageSpans {
    fn add(&mut self, span: KeySpan, bytes: u64) {
        // At startup the raftstore publishes every range's GC threshold with an estimate of zero.
        if bytes == 0 {
            return;
        }
        let before = self.0.get(&span.start).map_or(0, |(_, sum)| *sum);
        self.0.insert(span.start.clone(), (span.end, before + bytes));
        if self.0.len() > PENDING_MAX {
            let neighbours = self.0.range(span.start..).chain(&self.0).take(NEIGHBOURS);
            let least = neighbours.min_by_key(|(_, (_, bytes))| *bytes).map(|(start, _)| start.clone());
            if let Some(start) = least {
                self.0.remove(&start);
            }
        }
    }

    fn all(&self) -> Vec<(KeySpan, u64)> {
        let span = |start: &Key, end: &Key| KeySpan { start: start.clone(), end: end.clone() };
        self.0.iter().map(|(start, (end, bytes))| (span(start, end), *bytes)).collect()
    }

    /// Removes the entries that start within `span`, which is about to be compacted.
    fn remove(&mut self, span: &KeySpan) {
        self.0.retain(|start, _| *start < span.start || *start >= span.end);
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
    runs.into_iter().max_by_key(|(_, bytes)| *bytes).filter(|(_, bytes)| *bytes >= RECLAIM_BYTES_MIN)
}

impl Reclaim {
    pub(crate) fn new(low_space: Arc<LowSpace>) -> Self {
        Self { state: Mutex::default(), low_space }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Prevents further compactions from starting.
    pub(crate) fn stop(&self) {
        self.state().stopped = true;
    }

    /// Queues the span of a replica that was destroyed, or replaced by a snapshot.
    pub(crate) fn add_destroyed(&self, span: KeySpan) {
        let waiting = &mut self.state().destroyed;
        if waiting.len() < PENDING_MAX {
            waiting.push_back(span);
        }
    }

    /// Queues a span with many deleted entries, unless it is queued already.
    pub(crate) fn add_deleted(&self, span: PhysicalSpan) {
        let waiting = &mut self.state().deleted;
        if waiting.len() < PENDING_MAX && !waiting.contains(&span) {
            waiting.push_back(span);
        }
    }

    /// Records that `span` holds about `bytes` more bytes of garbage.
    pub(crate) fn add_garbage(&self, span: KeySpan, bytes: u64) {
        self.state().garbage.add(span, bytes);
    }

    /// Starts processing the pending spans if any are due and the engine is not backlogged. Must be called
    /// periodically.
    pub(crate) fn poll(self: &Arc<Self>, io: &IoQueue, engine: &Arc<dyn Engine>) {
        let mut state = self.state();
        let pending = !state.destroyed.is_empty() || state.has_garbage_due();
        if state.running || !pending || is_backlogged(engine.as_ref()) {
            return;
        }
        let (this, engine) = (Arc::clone(self), Arc::clone(engine));
        // If the I/O queue is full, the next poll tries again.
        state.running = io.run(move || this.run(engine.as_ref())).is_ok();
    }

    fn run(&self, engine: &dyn Engine) {
        loop {
            let next = {
                let backlogged = is_backlogged(engine);
                let mut state = self.state();
                let next = if backlogged { None } else { state.next() };
                state.running = next.is_some();
                next
            };
            let started_at = Instant::now();
            match next {
                Some(Job::Destroyed(span)) => {
                    let span = keys::version_span(&span);
                    let least = if self.low_space.is_low() { LOW_SPACE_DESTROYED_BYTES_MIN } else { RECLAIM_BYTES_MIN };
                    if engine.approximate_bytes(std::slice::from_ref(&span)).iter().sum::<u64>() >= least {
                        engine.reclaim(&span);
                    }
                }
                Some(Job::Deleted(span)) => {
                    engine.reclaim(&span);
                    let mut state = self.state();
                    state.deleted.pop_front();
                    state.paused_until = Some(Instant::now() + started_at.elapsed() * PAUSE_FACTOR);
                }
                Some(Job::Garbage(waiting)) => {
                    let (divisor, pause_factor) =
                        if self.low_space.is_low() { LOW_SPACE_LIMITS } else { (GARBAGE_RATIO_DIVISOR, PAUSE_FACTOR) };
                    let spans: Vec<_> = waiting.iter().map(|(span, _)| keys::version_span(span)).collect();
                    let sized = waiting.into_iter().zip(engine.approximate_bytes(&spans));
                    // Filter before merging, so that a large neighbour with little garbage does not dilute a range's
                    // garbage ratio.
                    let candidates =
                        sized.filter(|((_, bytes), size)| *bytes >= size / divisor).map(|(garbage, _)| garbage);
                    let pause = if let Some((span, _)) = best_run(candidates) {
                        self.state().garbage.remove(&span);
                        engine.collect(&keys::version_span(&span));
                        started_at.elapsed() * pause_factor
                    } else {
                        RECHECK_INTERVAL
                    };
                    self.state().paused_until = Some(Instant::now() + pause);
                }
                None => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use flotilla_storage::engine::WriteBatch;
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::Timestamp;

    use super::*;

    fn span(start: u8, end: u8) -> KeySpan {
        KeySpan { start: Key::new(vec![start]), end: Key::new(vec![end]) }
    }

    fn pop_best(garbage: &mut GarbageSpans) -> Option<(KeySpan, u64)> {
        let found = best_run(garbage.all().into_iter())?;
        garbage.remove(&found.0);
        Some(found)
    }

    #[test]
    fn adjacent_spans_are_merged_and_most_garbage_goes_first() {
        let mut garbage = GarbageSpans::default();
        garbage.add(span(1, 2), RECLAIM_BYTES_MIN / 2);
        assert_eq!(pop_best(&mut garbage), None, "too little garbage");
        garbage.add(span(2, 3), RECLAIM_BYTES_MIN / 2);
        garbage.add(span(4, 5), RECLAIM_BYTES_MIN * 3);
        garbage.add(span(1, 2), RECLAIM_BYTES_MIN / 2);
        assert_eq!(pop_best(&mut garbage), Some((span(4, 5), RECLAIM_BYTES_MIN * 3)));
        assert_eq!(pop_best(&mut garbage), Some((span(1, 3), RECLAIM_BYTES_MIN * 3 / 2)));
        assert!(pop_best(&mut garbage).is_none() && garbage.0.is_empty());
    }

    #[test]
    fn garbage_per_compaction_is_limited() {
        let mut garbage = GarbageSpans::default();
        (0..9).for_each(|n| garbage.add(span(n, n + 1), JOB_BYTES / 2));
        let jobs: Vec<_> = std::iter::from_fn(|| pop_best(&mut garbage)).collect();
        assert_eq!(jobs.len(), 5);
        assert!(jobs.iter().all(|(_, bytes)| *bytes <= JOB_BYTES));
    }

    #[test]
    fn span_with_least_garbage_is_evicted_when_full() {
        let mut garbage = GarbageSpans::default();
        let at = |n: usize| KeySpan::point(Key::new(n.to_be_bytes().to_vec()));
        (0..=PENDING_MAX).for_each(|n| garbage.add(at(n), if n == 7 { 1 } else { 2 }));
        assert!(garbage.0.len() == PENDING_MAX && !garbage.0.contains_key(&at(7).start));
    }

    #[test]
    fn span_with_low_garbage_ratio_is_deferred() {
        let (engine, value) = (MemoryEngine::new(), Bytes::from(vec![7; 1 << 20]));
        let mut batch = WriteBatch::default();
        (0..40u8).for_each(|n| batch.put(keys::version(&Key::new(vec![1, n]), Timestamp::ZERO), value.clone()));
        engine.write(&batch).unwrap();
        let reclaim = Reclaim::default();
        let pending = |bytes| {
            reclaim.add_garbage(span(1, 2), bytes);
            reclaim.state().paused_until = None;
            reclaim.run(&engine);
            reclaim.state().garbage.0.keys().cloned().collect::<Vec<_>>()
        };
        // The neighbouring range has less garbage, but almost no live data.
        reclaim.add_garbage(span(2, 3), RECLAIM_BYTES_MIN);
        assert_eq!(pending(5 << 20), [span(1, 2).start], "an eighth of the span is garbage");
        assert!(pending(5 << 20).is_empty(), "a quarter of the span is garbage");
        reclaim.low_space.set(Some(0));
        assert!(pending(5 << 20).is_empty(), "an eighth is enough on a full disk");
    }
}
