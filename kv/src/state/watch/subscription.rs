//! The state that all watchers of one span share on a gateway. It does no I/O, and returns its work as [`Output`]s.
//!
//! The span is divided into segments, one per range. Each goes through these states:
//!
//! ```text
//!  Locating ──► Starting ──► AwaitingResolved ──► Reading ──► Live
//!     ▲             │  └───────── nothing was missed ─────────►│
//!     └─────────────┴─── the segment ends, or its feed fails ──┘    (from any state, under a new id)
//! ```
//!
//! The *frontier* is the highest timestamp up to which every segment is complete. For a live segment, that is
//! the resolved timestamp of its store. Any other segment is a *gap*, and holds the frontier where its predecessor
//! ended.
//!
//! Invariant: `changes` has every change of the span in (`buffer_start`, `frontier`]. Memory is freed by raising
//! `buffer_start`, after which a watcher with an older cursor reads from storage.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::task::Waker;
use std::time::Duration;

use flotilla_types::{Change, FeedMessage, FeedUpdate, Key, KeySpan, RangeId, SegmentId, StoreId, Timestamp};

use super::backlog::{Backlog, Remainder};
use super::buffer::ChangeBuffer;
use super::{WatchBatch, WatchCursor};

/// Changes stay in memory for this long after all watchers have passed them, for watchers that are about to start.
pub(crate) const RETENTION: Duration = Duration::from_secs(5);
/// How far past its creation a watcher without a cursor may start, in order to avoid a read from storage.
const START_DELAY_MAX: Duration = Duration::from_secs(1);
/// How far the frontier may move at the request of some watchers before all others are woken too.
const WAKE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of segments that are located or read at a time.
const JOBS_MAX: usize = 8;

/// Identifies a watcher within its subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WatcherId(u64);

#[derive(Debug)]
struct Watcher {
    /// The watcher needs no changes at or below this timestamp. `MAX` until it has chosen where to start.
    resolved: Timestamp,
    backlog: Option<Box<Backlog>>,
    waker: Option<Waker>,
}

/// What a watcher must do to advance.
pub(crate) enum NextStep {
    Deliver(WatchBatch),
    /// Read the changes from its cursor to this resolved timestamp from storage, and pass them to `set_backlog`.
    ReadStored {
        up_to: Timestamp,
    },
    /// Fail, because the cursor is below this start of the span's history.
    Reset(Timestamp),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SegmentState {
    /// The leaseholder is not known.
    Locating,
    /// The store has not yet confirmed the segment.
    Starting,
    /// The feed may lack changes up to this timestamp, which is not resolved yet.
    AwaitingResolved(Timestamp),
    /// The missing changes are being read from storage.
    Reading,
    Live,
}

#[derive(Debug)]
struct Segment {
    span: KeySpan,
    state: SegmentState,
    /// `None` while the segment is being located.
    store: Option<StoreId>,
    /// The changes up to this timestamp were received before the segment was created.
    after: Timestamp,
    /// The number of predecessors in a row that ended without any progress.
    failures: u32,
}

/// The progress of the segments that have started on one store.
#[derive(Debug, Default)]
struct StoreProgress {
    segments: usize,
    resolved: Timestamp,
    /// The store is already trying to resolve this timestamp.
    requested: Timestamp,
    /// The segments in `AwaitingResolved`, by the timestamp that they wait for.
    awaiting: BTreeSet<(Timestamp, SegmentId)>,
}

/// Work on one segment that needs a task.
#[derive(Debug)]
pub(crate) enum Job {
    /// Find the leaseholder, after a backoff for `failures`, and call `on_located`.
    Locate { segment: SegmentId, span: KeySpan, failures: u32 },
    /// Read the missed changes up to `up_to` from storage, and call `on_read`.
    Read { segment: SegmentId, span: KeySpan, up_to: Timestamp },
}

/// The result of `Job::Locate`.
pub(crate) enum Location {
    Leaseholder(RangeId, StoreId),
    /// The span crosses these range boundaries, which are in ascending order.
    MultipleRanges(Vec<Key>),
    Unknown,
}

/// An action that the subscription needs its registry to take.
#[derive(Debug)]
pub(crate) enum Output {
    Send(StoreId, FeedUpdate),
    Run(Job),
}

/// The segments, recent changes and watchers of one span.
#[derive(Debug, Default)]
pub(crate) struct Subscription {
    /// The last value used as the id of a segment or a watcher.
    last_id: u64,
    segments: BTreeMap<SegmentId, Box<Segment>>,
    /// The segments that are not live, by their `after`.
    gaps: BTreeSet<(Timestamp, SegmentId)>,
    stores: BTreeMap<StoreId, StoreProgress>,
    queued_jobs: VecDeque<Job>,
    running_jobs: usize,
    outputs: Vec<Output>,
    changes: ChangeBuffer,
    buffer_start: Timestamp,
    /// Zero until all segments have been resolved once.
    frontier: Timestamp,
    /// The latest time at which a restore or a recovery replaced a part of the span. The frontier cannot pass it
    /// before the affected segment has started again and reported it.
    history_start: Timestamp,
    /// The highest timestamp that a watcher needs to be resolved.
    wanted: Timestamp,
    watchers: BTreeMap<WatcherId, Watcher>,
    /// The watchers that wait for a timestamp that they have requested, or for their start.
    requests: BTreeMap<WatcherId, Timestamp>,
    /// The highest timestamp that was ever in `requests`.
    requested: Timestamp,
    /// The frontier when all watchers were last woken.
    woken_at: Timestamp,
    /// A passive subscription requests no timestamp and reads nothing from storage. It keeps its changes until they are
    /// taken.
    is_passive: bool,
}

/// Watchers.
impl Subscription {
    /// Creates a subscription that collects the changes of `span` above `after`.
    pub(crate) fn new(span: KeySpan, after: Timestamp, is_passive: bool) -> Self {
        let mut subscription = Self { buffer_start: after, is_passive, ..Self::default() };
        // `after` may not be resolved yet, so the frontier must not start there.
        subscription.add_gap(span, Timestamp::ZERO, 0);
        subscription
    }

    /// Adds a watcher that needs the changes above `resolved`. With `None`, it will call `start_at_present`.
    pub(crate) fn add_watcher(&mut self, resolved: Option<Timestamp>) -> WatcherId {
        self.last_id += 1;
        let watcher = Watcher { resolved: resolved.unwrap_or(Timestamp::MAX), backlog: None, waker: None };
        self.watchers.insert(WatcherId(self.last_id), watcher);
        WatcherId(self.last_id)
    }

    pub(crate) fn remove_watcher(&mut self, id: WatcherId) {
        self.watchers.remove(&id);
        self.requests.remove(&id);
    }

    pub(crate) fn has_watchers(&self) -> bool {
        !self.watchers.is_empty()
    }

    fn watcher(&mut self, id: WatcherId) -> &mut Watcher {
        self.watchers.get_mut(&id).expect("a watcher is registered until it is dropped")
    }

    /// Starts a watcher at the frontier and returns that, once it has reached `now`. Waits up to `START_DELAY_MAX`
    /// longer for it to reach the start of the buffer, so that the watcher need not read from storage.
    pub(crate) fn start_at_present(&mut self, id: WatcherId, now: Timestamp) -> Option<Timestamp> {
        // If the buffer overflows all the time, the frontier never reaches its start.
        let start = self.frontier;
        let is_ready =
            start >= now.max(self.history_start) && (start >= self.buffer_start || start >= now.plus(START_DELAY_MAX));
        is_ready.then(|| self.watcher(id).resolved = start).map(|()| start)
    }

    pub(crate) fn wake_on_progress(&mut self, id: WatcherId, waker: &Waker) {
        self.watcher(id).waker = Some(waker.clone());
    }

    /// Wakes the watchers after the frontier has moved from `before`. If it moved only at the request of some, and
    /// passed no change, the others keep waiting. Opening a watch would otherwise cost work for all of its span.
    fn wake_after_advance(&mut self, before: Timestamp) {
        let Self { frontier, requests, watchers, .. } = self;
        requests.retain(|id, requested| {
            let watcher = watchers.get_mut(id).expect("a request is removed with its watcher");
            if let Some(waker) = watcher.waker.take() {
                waker.wake();
            }
            *requested > *frontier || watcher.resolved == Timestamp::MAX
        });
        let may_have_changes = self.buffer_start > before || self.changes.has_any_in(before, self.frontier);
        if may_have_changes || before >= self.requested || self.frontier >= self.woken_at.plus(WAKE_INTERVAL) {
            self.wake_watchers();
        }
    }

    fn wake_watchers(&mut self) {
        self.woken_at = self.frontier;
        self.watchers.values_mut().filter_map(|watcher| watcher.waker.take()).for_each(Waker::wake);
    }

    /// Returns how the watcher can advance from `cursor`, or `None` if it must wait for the frontier.
    pub(crate) fn next_step(&mut self, id: WatcherId, cursor: &WatchCursor, bytes_max: usize) -> Option<NextStep> {
        if cursor.resolved() < self.history_start {
            return Some(NextStep::Reset(self.history_start));
        }
        let watcher = self.watcher(id);
        watcher.resolved = cursor.resolved();
        if let Some(backlog) = watcher.backlog.as_ref().filter(|backlog| *cursor < backlog.end) {
            return Some(NextStep::Deliver(backlog.changes.batch(cursor, backlog.end.clone(), bytes_max)));
        }
        if cursor.resolved() >= self.frontier {
            None
        } else if cursor.resolved() < self.buffer_start {
            Some(NextStep::ReadStored { up_to: self.frontier })
        } else {
            Some(NextStep::Deliver(self.changes.batch(cursor, WatchCursor::after(self.frontier), bytes_max)))
        }
    }

    /// Removes the changes up to `up_to`, which the frontier must have reached. Returns those above `after`, or `None`
    /// if some are not in memory or the history was reset since.
    pub(crate) fn take(&mut self, after: Timestamp, up_to: Timestamp) -> Option<Vec<Change>> {
        assert!(up_to <= self.frontier, "{up_to} is not resolved: the frontier is at {}", self.frontier);
        let is_complete = after >= self.buffer_start.max(self.history_start);
        self.discard_through(after);
        let changes = std::iter::from_fn(|| self.changes.pop_oldest(up_to)).collect();
        self.discard_through(up_to);
        is_complete.then_some(changes)
    }

    pub(crate) fn set_backlog(&mut self, id: WatcherId, backlog: Backlog) {
        self.watcher(id).backlog = Some(Box::new(backlog));
    }

    /// Requests that the frontier reach `timestamp` as soon as possible, and that the watcher be woken until it has.
    pub(crate) fn request_resolved(&mut self, id: WatcherId, timestamp: Timestamp) {
        let requested = self.requests.entry(id).or_insert(timestamp);
        *requested = timestamp.max(*requested);
        self.requested = self.requested.max(timestamp);
        self.want(timestamp);
    }

    pub(crate) const fn is_passive(&self) -> bool {
        self.is_passive
    }

    /// Requests that the frontier reach `timestamp` as soon as possible.
    fn want(&mut self, timestamp: Timestamp) {
        if !self.is_passive {
            self.wanted = self.wanted.max(timestamp);
        }
    }

    pub(crate) const fn frontier(&self) -> Timestamp {
        self.frontier
    }
}

/// Memory.
impl Subscription {
    pub(crate) const fn bytes(&self) -> usize {
        self.changes.bytes()
    }

    /// Buffers a change, unless the buffer no longer reaches back to it.
    pub(crate) fn insert(&mut self, change: &Change) {
        self.want(change.timestamp);
        if change.timestamp > self.buffer_start {
            self.changes.insert(change);
        }
    }

    /// Stops keeping the changes at or below `timestamp` in memory.
    pub(crate) fn discard_through(&mut self, timestamp: Timestamp) {
        self.buffer_start = self.buffer_start.max(timestamp);
        self.changes.remove_through(timestamp);
    }

    /// Discards the oldest changes until the rest fit into `bytes_max`.
    pub(crate) fn shrink_to(&mut self, bytes_max: usize) {
        while let Some(oldest) = self.changes.oldest().filter(|_| self.bytes() > bytes_max) {
            self.discard_through(oldest);
        }
    }

    /// Discards the changes that are older than `RETENTION` and that no watcher needs.
    pub(crate) fn discard_delivered(&mut self) {
        let limit = self.slowest_watcher().min(self.frontier.minus(RETENTION));
        while let Some(oldest) = self.changes.oldest().filter(|oldest| *oldest <= limit && !self.is_passive) {
            self.discard_through(oldest);
        }
    }

    /// Removes a watcher's backlog if its `cursor` has reached the end, and returns what it knew about later changes.
    pub(crate) fn finish_backlog(&mut self, id: WatcherId, cursor: &WatchCursor) -> Option<Remainder> {
        self.watcher(id).backlog.take_if(|backlog| backlog.end <= *cursor).map(|backlog| backlog.remainder)
    }

    /// Frees the memory of the watchers' backlogs. Each watcher reads the rest of its backlog again when it needs it.
    pub(crate) fn discard_backlogs(&mut self) {
        self.watchers.values_mut().for_each(|watcher| watcher.backlog = None);
    }

    fn slowest_watcher(&self) -> Timestamp {
        self.watchers.values().map(|watcher| watcher.resolved).min().unwrap_or(Timestamp::MAX)
    }
}

/// Segments. Each method ignores a segment that has ended.
impl Subscription {
    /// Returns the stores to which segments have been sent.
    pub(crate) fn stores(&self) -> BTreeSet<StoreId> {
        let starting = self.gaps.iter().filter_map(|(_, id)| self.segments[id].store);
        self.stores.keys().copied().chain(starting).collect()
    }

    fn add_gap(&mut self, span: KeySpan, after: Timestamp, failures: u32) {
        self.last_id += 1;
        let id = SegmentId(self.last_id);
        self.queued_jobs.push_back(Job::Locate { segment: id, span: span.clone(), failures });
        self.gaps.insert((after, id));
        self.segments
            .insert(id, Box::new(Segment { span, state: SegmentState::Locating, store: None, after, failures }));
    }

    /// Finishes a `Job::Locate`.
    pub(crate) fn on_located(&mut self, id: SegmentId, location: Location) {
        self.running_jobs -= 1;
        let Some(segment) = self.segments.get_mut(&id) else { return };
        let (span, after) = (segment.span.clone(), segment.after);
        match location {
            Location::Leaseholder(range, store) => {
                (segment.state, segment.store) = (SegmentState::Starting, Some(store));
                self.outputs.push(Output::Send(
                    store,
                    FeedUpdate::Add { segment: id, range, span, is_passive: self.is_passive },
                ));
            }
            Location::MultipleRanges(boundaries) => {
                self.segments.remove(&id);
                self.gaps.remove(&(after, id));
                let mut start = span.start;
                for end in boundaries.into_iter().chain([span.end]) {
                    self.add_gap(KeySpan { start: std::mem::replace(&mut start, end.clone()), end }, after, 0);
                }
            }
            Location::Unknown => self.restart(id),
        }
    }

    /// Handles the next message of the feed from `store`.
    pub(crate) fn on_message(&mut self, store: StoreId, message: &FeedMessage) {
        match message {
            FeedMessage::Started { segment, complete_above, history_start } => {
                if *history_start > self.history_start {
                    self.history_start = *history_start;
                    self.want(*history_start);
                    self.wake_watchers();
                }
                self.on_started(store, *segment, *complete_above);
            }
            FeedMessage::Change(change) => {
                if let Some(progress) = self.stores.get_mut(&store) {
                    progress.requested = progress.requested.max(change.timestamp);
                }
                self.insert(change);
            }
            FeedMessage::Resolved(timestamp) => self.on_resolved(store, *timestamp),
            FeedMessage::Ended(segment) => self.restart(*segment),
        }
    }

    fn on_started(&mut self, store: StoreId, id: SegmentId, feed_complete_above: Timestamp) {
        let is_starting = |segment: &Segment| segment.state == SegmentState::Starting && segment.store == Some(store);
        if !self.segments.get(&id).is_some_and(|segment| is_starting(segment)) {
            return;
        }
        let has_missed = |this: &Self| this.catch_up_start(id).is_some_and(|after| after < feed_complete_above);
        // If no watcher needs the missed changes, the buffer starts above them and nothing has to be read.
        if has_missed(self) && (self.is_passive || feed_complete_above <= self.slowest_watcher()) {
            self.discard_through(feed_complete_above);
            self.want(feed_complete_above);
        }
        let has_missed = has_missed(self);
        let progress = self.stores.entry(store).or_default();
        progress.segments += 1;
        // The store's earlier resolved timestamps do not cover the new segment.
        (progress.resolved, progress.requested) = (Timestamp::ZERO, feed_complete_above);
        if has_missed {
            progress.awaiting.insert((feed_complete_above, id));
            self.set_state(id, SegmentState::AwaitingResolved(feed_complete_above));
        } else {
            self.set_state(id, SegmentState::Live);
        }
    }

    fn on_resolved(&mut self, store: StoreId, timestamp: Timestamp) {
        let Some(progress) = self.stores.get_mut(&store) else { return };
        progress.resolved = timestamp;
        while let Some(&(up_to, id)) = progress.awaiting.first().filter(|(up_to, _)| *up_to <= timestamp) {
            progress.awaiting.pop_first();
            let segment = self.segments.get_mut(&id).expect("an awaiting segment exists");
            segment.state = SegmentState::Reading;
            self.queued_jobs.push_back(Job::Read { segment: id, span: segment.span.clone(), up_to });
        }
    }

    /// Returns the timestamp above which the buffer needs the changes that a segment has missed.
    pub(crate) fn catch_up_start(&self, id: SegmentId) -> Option<Timestamp> {
        self.segments.get(&id).map(|segment| segment.after.max(self.buffer_start))
    }

    /// Finishes a `Job::Read`. All missed changes must have been inserted or discarded.
    pub(crate) fn on_read(&mut self, id: SegmentId) {
        self.running_jobs -= 1;
        self.set_state(id, SegmentState::Live);
    }

    fn set_state(&mut self, id: SegmentId, state: SegmentState) {
        let Some(segment) = self.segments.get_mut(&id) else { return };
        segment.state = state;
        if state == SegmentState::Live {
            self.gaps.remove(&(segment.after, id));
        }
    }

    /// Restarts all segments on `store`, because its feed has failed.
    pub(crate) fn on_feed_lost(&mut self, store: StoreId) {
        let on_store = self.segments.iter().filter(|(_, segment)| segment.store == Some(store));
        let on_store: Vec<SegmentId> = on_store.map(|(id, _)| *id).collect();
        on_store.into_iter().for_each(|id| self.restart(id));
    }

    /// Replaces a segment with a new one that continues from the timestamp up to which it was complete.
    fn restart(&mut self, id: SegmentId) {
        let Some(segment) = self.segments.remove(&id) else { return };
        self.gaps.remove(&(segment.after, id));
        let mut after = segment.after.max(self.frontier);
        if let Some(store) = segment.store.filter(|_| segment.state != SegmentState::Starting) {
            let progress = self.stores.get_mut(&store).expect("a started segment's store has progress");
            match segment.state {
                SegmentState::Live => after = after.max(progress.resolved),
                SegmentState::AwaitingResolved(up_to) => drop(progress.awaiting.remove(&(up_to, id))),
                _ => {}
            }
            progress.segments -= 1;
            if progress.segments == 0 {
                self.stores.remove(&store);
            }
        }
        metrics::counter!("flotilla_watch_segment_restarts_total").increment(1);
        self.add_gap(segment.span, after, if after > segment.after { 0 } else { segment.failures.saturating_add(1) });
    }

    /// Advances the frontier, wakes the watchers if it has moved, and returns the work that is now needed. Must be
    /// called after every change to the subscription.
    pub(crate) fn take_outputs(&mut self) -> Vec<Output> {
        let stores = self.stores.values().map(|progress| progress.resolved);
        let frontier = stores.chain(self.gaps.first().map(|(after, _)| *after)).min().unwrap_or_default();
        if frontier > self.frontier {
            let before = std::mem::replace(&mut self.frontier, frontier);
            self.wake_after_advance(before);
        }
        for (store, progress) in &mut self.stores {
            if self.wanted > progress.requested.max(progress.resolved) {
                progress.requested = self.wanted;
                self.outputs.push(Output::Send(*store, FeedUpdate::Resolve(self.wanted)));
            }
        }
        while self.running_jobs < JOBS_MAX
            && let Some(job) = self.queued_jobs.pop_front()
        {
            self.running_jobs += 1;
            self.outputs.push(Output::Run(job));
        }
        std::mem::take(&mut self.outputs)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use super::*;

    #[derive(Default)]
    struct WakeCount(AtomicUsize);

    impl Wake for WakeCount {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn opening_a_watch_wakes_no_other_watcher() {
        let at = |milliseconds: u64| Timestamp::from_wall(milliseconds * 1_000_000);
        let (store, segment, mut subscription) =
            (StoreId(1), SegmentId(1), Subscription::new(KeySpan::ALL, at(0), false));
        subscription.take_outputs();
        subscription.on_located(segment, Location::Leaseholder(RangeId(1), store));
        subscription.on_message(store, &FeedMessage::Started { segment, complete_above: at(0), history_start: at(0) });
        let mut watchers: Vec<_> = (0..100).map(|_| subscription.add_watcher(Some(at(0)))).collect();
        // Lets all watchers wait, resolves `time`, and returns the number of wake-ups.
        let mut resolve = |time: Timestamp, opens_a_watch: bool| {
            let count = Arc::new(WakeCount::default());
            if opens_a_watch {
                let id = subscription.add_watcher(None);
                subscription.request_resolved(id, time);
                watchers.push(id);
            }
            for id in &watchers {
                subscription.wake_on_progress(*id, &Waker::from(Arc::clone(&count)));
            }
            subscription.on_message(store, &FeedMessage::Resolved(time));
            subscription.take_outputs();
            if opens_a_watch {
                assert_eq!(subscription.start_at_present(watchers[watchers.len() - 1], time), Some(time));
            }
            count.0.load(Ordering::Relaxed)
        };
        assert_eq!(resolve(at(5000), false), 100);
        // A watcher that has started is woken once more.
        assert_eq!([5010, 5020, 5030].map(|time| resolve(at(time), true)), [1, 2, 2]);
        assert_eq!(resolve(at(6000), true), 104, "requests must not keep idle cursors from advancing");
        assert_eq!(resolve(at(6010), false), 104, "the store's periodic advance is for all watchers");
    }
}
