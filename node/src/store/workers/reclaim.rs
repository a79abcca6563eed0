//! Gives back the room of destroyed replicas and of old versions, one job at a time: rewriting files keeps an IO thread for long,
//! and another must stay for snapshots.
//!
//! A file holds many small ranges, and rewriting it for one of them lets the old versions of all go. So the old versions of
//! neighbours go together, and after each such job the disk and the processor belong to others for nine times as long.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use flotilla_storage::engine::Engine;
use flotilla_storage::keys;
use flotilla_types::{Key, KeySpan};

use super::background::stands_back;
use super::io::IoQueue;
use crate::lock::lock;

/// Spans that wait, of each kind; what is beyond comes back when RocksDB compacts by itself.
const WAITING_MAX: usize = 4096;
/// When too many wait, the least of so many neighbours makes room: to look at all would hold up the fleet's thread.
const NEIGHBOURS: usize = 16;
/// Less than this is not worth the reading: RocksDB comes by in time.
const WORTH: u64 = 4 << 20;
/// Old versions are worth rewriting a range for if they are this part of it; what is less waits for more, or goes with
/// RocksDB's own compactions.
const GARBAGE_PART: u64 = 5;
/// About so many bytes of old versions go in one job.
const TOGETHER: u64 = 64 << 20;
/// The rest after a job, in times that it took.
const REST: u32 = 9;
/// When nothing that waits is worth a job, it is looked at again so much later.
const LOOK_AGAIN: Duration = Duration::from_secs(30);

/// See the module's page.
#[derive(Default)]
pub(crate) struct Reclaim(Mutex<State>);

#[derive(Default)]
struct State {
    destroyed: VecDeque<KeySpan>,
    old: OldVersions,
    running: bool,
    /// The store stops: what waits is left to RocksDB's own compactions.
    ended: bool,
    /// Old versions stay until then.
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
    /// All that wait, and about how many bytes may go there.
    Old(Vec<(KeySpan, u64)>),
}

/// Bytes of old versions that may go, by the spans of their ranges: start to end and bytes.
#[derive(Default)]
struct OldVersions(BTreeMap<Key, (Key, u64)>);

impl OldVersions {
    fn add(&mut self, span: KeySpan, bytes: u64) {
        // A store that starts tells of every range's threshold, and of no bytes.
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

    /// What lies there goes now.
    fn forget(&mut self, span: &KeySpan) {
        self.0.retain(|start, _| *start < span.start || *start >= span.end);
    }
}

/// The neighbours that have most, if that is worth a job. In key order.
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

    /// Nothing is begun any more.
    pub(crate) fn end(&self) {
        self.state().ended = true;
    }

    /// A replica of this span was destroyed.
    pub(crate) fn destroyed(&self, span: KeySpan) {
        let waiting = &mut self.state().destroyed;
        if waiting.len() < WAITING_MAX {
            waiting.push_back(span);
        }
    }

    /// Old versions of this span may go, about so many bytes.
    pub(crate) fn old_versions(&self, span: KeySpan, bytes: u64) {
        self.state().old.add(span, bytes);
    }

    /// Begins with what waits, if it is time. To be called now and then.
    pub(crate) fn look(self: &Arc<Self>, io: &IoQueue, engine: &Arc<dyn Engine>) {
        let mut state = self.state();
        let waits = !state.destroyed.is_empty() || (!state.old.0.is_empty() && state.rested());
        if state.running || !waits || stands_back(engine.as_ref()) {
            return;
        }
        let (this, engine) = (Arc::clone(self), Arc::clone(engine));
        // If the threads have too much to do, the next look tries again.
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
                    // Each for itself: beside a neighbour that has little, much would seem little, too.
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
    fn old_versions_of_neighbours_go_together_and_most_of_them_first() {
        let mut old = OldVersions::default();
        old.add(span(1, 2), WORTH / 2);
        assert_eq!(most(&mut old), None, "too little");
        old.add(span(2, 3), WORTH / 2);
        old.add(span(4, 5), WORTH * 3);
        old.add(span(1, 2), WORTH / 2);
        assert_eq!(most(&mut old), Some((span(4, 5), WORTH * 3)));
        assert_eq!(most(&mut old), Some((span(1, 3), WORTH * 3 / 2)));
        assert!(most(&mut old).is_none() && old.0.is_empty());
    }

    #[test]
    fn one_job_takes_in_only_so_much() {
        let mut old = OldVersions::default();
        (0..9).for_each(|n| old.add(span(n, n + 1), TOGETHER / 2));
        let jobs: Vec<_> = std::iter::from_fn(|| most(&mut old)).collect();
        assert_eq!(jobs.len(), 5);
        assert!(jobs.iter().all(|(_, bytes)| *bytes <= TOGETHER));
    }

    #[test]
    fn when_too_many_wait_who_has_least_makes_room() {
        let mut old = OldVersions::default();
        let at = |n: usize| KeySpan::point(Key::new(n.to_be_bytes().to_vec()));
        (0..=WAITING_MAX).for_each(|n| old.add(at(n), if n == 7 { 1 } else { 2 }));
        assert!(old.0.len() == WAITING_MAX && !old.0.contains_key(&at(7).start));
    }

    #[test]
    fn what_is_too_little_for_its_span_waits_for_more_and_others_go_first() {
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
        // Its neighbour has less, and little beside it.
        reclaim.old_versions(span(2, 3), WORTH);
        assert_eq!(waits(5 << 20), [span(1, 2).start], "an eighth of the span");
        assert!(waits(5 << 20).is_empty(), "a quarter");
    }
}
