//! Reclaims the disk space of destroyed replicas and MVCC garbage with manual compactions. Only one compaction runs at
//! a time, because it occupies an I/O thread for long and the other must stay available for snapshots.
//!
//! An SST holds many small ranges, and rewriting it for one range collects the garbage of all of them. Adjacent ranges
//! are therefore compacted together. After each garbage compaction the worker pauses for nine times its duration, which
//! limits it to a tenth of the time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use flotilla_storage::engine::Engine;
use flotilla_storage::keys;
use flotilla_types::{Key, KeySpan};

use super::background::stands_back;
use super::io::IoQueue;
use crate::lock::lock;

/// Maximum number of pending spans of each kind. Further spans are left to RocksDB's automatic compactions.
const WAITING_MAX: usize = 4096;
/// When too many spans are pending, the one with the least garbage among this many neighbours is evicted. Scanning all
/// of them would delay the raftstore thread.
const NEIGHBOURS: usize = 16;
/// Minimum number of reclaimable bytes that justifies a manual compaction.
const WORTH: u64 = 4 << 20;
/// A range is compacted only if at least one in this many of its bytes is garbage. Otherwise it waits for more garbage
/// or for an automatic compaction.
const GARBAGE_PART: u64 = 5;
/// Approximate amount of garbage that one compaction covers, in bytes.
const TOGETHER: u64 = 64 << 20;
/// Pause after a garbage compaction, as a multiple of its duration.
const REST: u32 = 9;
/// Delay before checking again when no pending span justifies a compaction.
const LOOK_AGAIN: Duration = Duration::from_secs(30);

/// Queues spans with reclaimable space, and compacts them on an I/O thread.
#[derive(Default)]
pub(crate) struct Reclaim(Mutex<State>);

#[derive(Default)]
struct State {
    destroyed: VecDeque<KeySpan>,
    old: OldVersions,
    running: bool,
    /// Set when the store stops. Pending spans are then left to automatic compactions.
    ended: bool,
    /// No garbage compaction starts before this time.
    rest_until: Option<Instant>,
}

impl State {
    fn rested(&self) -> bool {
        self.rest_until.is_none_or(|until| until <= Instant::now())
    }

    fn next(&mut self) -> Option<Job> {
        if self.ended {
            return None;
        }
        if let Some(span) = self.destroyed.pop_front() {
            return Some(Job::Destroyed(span));
        }
        (self.rested() && !self.old.0.is_empty()).then(|| Job::Old(self.old.all()))
    }
}

enum Job {
    Destroyed(KeySpan),
    /// All pending spans, each with its estimated garbage in bytes.
    Old(Vec<(KeySpan, u64)>),
}

/// Estimated garbage for each range. Maps the start key to the end key and the number of bytes.
#[derive(Default)]
struct OldVersions(BTreeMap<Key, (Key, u64)>);

impl OldVersions {
    fn add(&mut self, span: KeySpan, bytes: u64) {
        // At startup the raftstore publishes every range's GC threshold with an estimate of zero.
        if bytes == 0 {
            return;
        }
        let before = self.0.get(&span.start).map_or(0, |(_, sum)| *sum);
        self.0.insert(span.start.clone(), (span.end, before + bytes));
        if self.0.len() > WAITING_MAX {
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
    fn forget(&mut self, span: &KeySpan) {
        self.0.retain(|start, _| *start < span.start || *start >= span.end);
    }
}

/// Merges adjacent spans into runs, and returns the run with the most garbage if it justifies a compaction. The input
/// must be in key order.
fn together(old: impl Iterator<Item = (KeySpan, u64)>) -> Option<(KeySpan, u64)> {
    let mut together: Vec<(KeySpan, u64)> = Vec::new();
    for (next, bytes) in old {
        match together.last_mut() {
            Some((span, sum)) if next.start <= span.end && *sum < TOGETHER => {
                span.end = span.end.clone().max(next.end);
                *sum += bytes;
            }
            _ => together.push((next, bytes)),
        }
    }
    together.into_iter().max_by_key(|(_, bytes)| *bytes).filter(|(_, bytes)| *bytes >= WORTH)
}

impl Reclaim {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Prevents further compactions from starting.
    pub(crate) fn end(&self) {
        self.state().ended = true;
    }

    /// Queues the span of a destroyed replica.
    pub(crate) fn destroyed(&self, span: KeySpan) {
        let waiting = &mut self.state().destroyed;
        if waiting.len() < WAITING_MAX {
            waiting.push_back(span);
        }
    }

    /// Records that `span` holds about `bytes` more bytes of garbage.
    pub(crate) fn old_versions(&self, span: KeySpan, bytes: u64) {
        self.state().old.add(span, bytes);
    }

    /// Starts processing the pending spans if any are due and the engine is not backlogged. Must be called
    /// periodically.
    pub(crate) fn look(self: &Arc<Self>, io: &IoQueue, engine: &Arc<dyn Engine>) {
        let mut state = self.state();
        let waits = !state.destroyed.is_empty() || (!state.old.0.is_empty() && state.rested());
        if state.running || !waits || stands_back(engine.as_ref()) {
            return;
        }
        let (this, engine) = (Arc::clone(self), Arc::clone(engine));
        // If the I/O queue is full, the next poll tries again.
        state.running = io.run(move || this.run(engine.as_ref())).is_ok();
    }

    fn run(&self, engine: &dyn Engine) {
        loop {
            let next = {
                let behind = stands_back(engine);
                let mut state = self.state();
                let next = if behind { None } else { state.next() };
                state.running = next.is_some();
                next
            };
            let began = Instant::now();
            match next {
                Some(Job::Destroyed(span)) => {
                    let span = keys::version_span(&span);
                    if engine.approximate_bytes(std::slice::from_ref(&span)).iter().sum::<u64>() >= WORTH {
                        engine.reclaim(&span);
                    }
                }
                Some(Job::Old(waiting)) => {
                    let spans: Vec<_> = waiting.iter().map(|(span, _)| keys::version_span(span)).collect();
                    let sized = waiting.into_iter().zip(engine.approximate_bytes(&spans));
                    // Filter before merging, so that a large neighbour with little garbage does not dilute a range's
                    // garbage ratio.
                    let worth = sized.filter(|((_, bytes), size)| *bytes >= size / GARBAGE_PART).map(|(old, _)| old);
                    let rest = if let Some((span, _)) = together(worth) {
                        self.state().old.forget(&span);
                        engine.collect(&keys::version_span(&span));
                        began.elapsed() * REST
                    } else {
                        LOOK_AGAIN
                    };
                    self.state().rest_until = Some(Instant::now() + rest);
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

    fn most(old: &mut OldVersions) -> Option<(KeySpan, u64)> {
        let found = together(old.all().into_iter())?;
        old.forget(&found.0);
        Some(found)
    }

    #[test]
    fn adjacent_spans_are_merged_and_most_garbage_goes_first() {
        let mut old = OldVersions::default();
        old.add(span(1, 2), WORTH / 2);
        assert_eq!(most(&mut old), None, "too little garbage");
        old.add(span(2, 3), WORTH / 2);
        old.add(span(4, 5), WORTH * 3);
        old.add(span(1, 2), WORTH / 2);
        assert_eq!(most(&mut old), Some((span(4, 5), WORTH * 3)));
        assert_eq!(most(&mut old), Some((span(1, 3), WORTH * 3 / 2)));
        assert!(most(&mut old).is_none() && old.0.is_empty());
    }

    #[test]
    fn garbage_per_compaction_is_limited() {
        let mut old = OldVersions::default();
        (0..9).for_each(|n| old.add(span(n, n + 1), TOGETHER / 2));
        let jobs: Vec<_> = std::iter::from_fn(|| most(&mut old)).collect();
        assert_eq!(jobs.len(), 5);
        assert!(jobs.iter().all(|(_, bytes)| *bytes <= TOGETHER));
    }

    #[test]
    fn span_with_least_garbage_is_evicted_when_full() {
        let mut old = OldVersions::default();
        let at = |n: usize| KeySpan::point(Key::new(n.to_be_bytes().to_vec()));
        (0..=WAITING_MAX).for_each(|n| old.add(at(n), if n == 7 { 1 } else { 2 }));
        assert!(old.0.len() == WAITING_MAX && !old.0.contains_key(&at(7).start));
    }

    #[test]
    fn span_with_low_garbage_ratio_is_deferred() {
        let (engine, value) = (MemoryEngine::new(), Bytes::from(vec![7; 1 << 20]));
        let mut batch = WriteBatch::default();
        (0..40u8).for_each(|n| batch.put(keys::version(&Key::new(vec![1, n]), Timestamp::ZERO), value.clone()));
        engine.write(&batch).unwrap();
        let reclaim = Reclaim::default();
        let waits = |bytes| {
            reclaim.old_versions(span(1, 2), bytes);
            reclaim.state().rest_until = None;
            reclaim.run(&engine);
            reclaim.state().old.0.keys().cloned().collect::<Vec<_>>()
        };
        // The neighbouring range has less garbage, but almost no live data.
        reclaim.old_versions(span(2, 3), WORTH);
        assert_eq!(waits(5 << 20), [span(1, 2).start], "an eighth of the span is garbage");
        assert!(waits(5 << 20).is_empty(), "a quarter of the span is garbage");
    }
}
