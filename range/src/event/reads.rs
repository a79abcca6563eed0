//! The raftstore's interface to the read pool (docs/design/reads.md).
//!
//! ```text
//!  raftstore ── Effect::Read(ReadTask) ──► I/O layer: takes an engine snapshot, queues the task
//!   keeps the                                  │
//!   ReadHandle ◄── Event::ReadFinished ◄── pool thread: runs the task, stores the result in the handle
//! ```
//!
//! A task owns all its inputs and changes no state of the raftstore. Its result goes only to its handle, which is kept
//! by the request or the leader that needs it. A result therefore cannot reach a later term or another replica, and
//! dropping the handle cancels the task. The event only identifies the handle to check, so a stale event is harmless.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_types::{RangeError, RangeId};
use parking_lot::Mutex;

use super::{CallerId, ShardId};
use crate::concurrency::latches::LatchId;

/// Backoff suggested to a caller whose read found the pool full.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// The raftstore's two views of the engine's live state.
#[derive(Clone, Copy)]
pub struct Readers<'a> {
    /// Fails with `WouldBlock` instead of waiting for the disk. Requests are evaluated on this reader.
    pub cached: &'a dyn Reader,
    /// May wait for the disk. It reads what the pool has just prefetched, and a few records when a replica is created.
    pub blocking: &'a dyn Reader,
}

/// The kind of work that a task does. The classes must not wait for each other in the pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadClass {
    /// A request that reads individual keys, and mostly waits for the disk.
    Point,
    /// A request that reads a span of keys, and that a client or another request may be waiting for.
    Scan,
    /// A scan of the background work class, or a step of a restore. Only this class has a lower CPU priority.
    Bulk,
    /// One page of a scan for garbage or abandoned locks.
    Background,
}

/// Identifies the owner of a task's handle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiter {
    /// A read at the leaseholder.
    Read(CallerId),
    /// A follower read, which stays on this shard even if its replica moves.
    FollowerRead(ShardId, CallerId),
    /// The request that holds this latch.
    Prefetch(LatchId),
    /// The background work of the range or the store.
    Background,
}

/// The read pool's queue was full, and the task was not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolFull;

impl From<PoolFull> for RangeError {
    fn from(_: PoolFull) -> Self {
        Self::Overloaded { queue: "the store's read pool".into(), retry_after: RETRY_AFTER }
    }
}

type Slot<T> = Mutex<Option<Result<T, PoolFull>>>;

/// Receives the result of a [`ReadTask`]. Dropping it cancels the task, unless that has already started.
pub struct ReadHandle<T>(Arc<Slot<T>>);

impl<T> ReadHandle<T> {
    /// Returns whether the task was run or rejected.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Removes and returns the result, or returns `None` if the task has not finished.
    #[must_use]
    pub fn take(&self) -> Option<Result<T, PoolFull>> {
        self.0.lock().take()
    }

    /// Returns the result of the task in `handle` if it has finished, and then clears `handle`.
    pub(crate) fn take_from(handle: &mut Option<Self>) -> Option<Result<T, PoolFull>> {
        handle.take_if(|handle| handle.is_finished())?.take()
    }
}

impl<T> fmt::Debug for ReadHandle<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadHandle").field("is_finished", &self.is_finished()).finish()
    }
}

/// The work of a task, without the type of its result.
trait Job: Send {
    fn is_cancelled(&self) -> bool;
    /// Stores the result in the handle, and returns its size in bytes.
    fn finish(self: Box<Self>, snapshot: Result<&dyn Reader, PoolFull>) -> usize;
}

struct TypedJob<T, F> {
    work: F,
    size: fn(&T) -> usize,
    slot: Weak<Slot<T>>,
}

impl<T: Send, F: FnOnce(&dyn Reader) -> T + Send> Job for TypedJob<T, F> {
    fn is_cancelled(&self) -> bool {
        self.slot.strong_count() == 0
    }

    fn finish(self: Box<Self>, snapshot: Result<&dyn Reader, PoolFull>) -> usize {
        let Self { work, size, slot } = *self;
        let Some(slot) = slot.upgrade() else { return 0 };
        let result = snapshot.map(work);
        let bytes = result.as_ref().map_or(0, size);
        *slot.lock() = Some(result);
        bytes
    }
}

/// A read to run on an engine snapshot, on any thread.
pub struct ReadTask {
    range: RangeId,
    waiter: Waiter,
    class: ReadClass,
    job: Box<dyn Job>,
}

impl ReadTask {
    /// Creates a task that runs `work` for `range`, and the handle for its result. `size` estimates the memory that the
    /// result occupies, in bytes.
    pub fn new<T: Send + 'static>(
        range: RangeId,
        class: ReadClass,
        work: impl FnOnce(&dyn Reader) -> T + Send + 'static,
        size: fn(&T) -> usize,
    ) -> (Self, ReadHandle<T>) {
        let slot = Arc::default();
        let job = Box::new(TypedJob { work, size, slot: Arc::downgrade(&slot) });
        (Self { range, waiter: Waiter::Background, class, job }, ReadHandle(slot))
    }

    /// Creates a task for one page of background work. Its result is small, and is not counted.
    pub(crate) fn background<T: Send + 'static>(
        range: RangeId,
        work: impl FnOnce(&dyn Reader) -> T + Send + 'static,
    ) -> (Self, ReadHandle<T>) {
        Self::new(range, ReadClass::Background, work, |_| 0)
    }

    /// Directs the task's event to a request.
    pub(crate) fn awaited_by(self, waiter: Waiter) -> Self {
        Self { waiter, ..self }
    }

    /// Returns the kind of work.
    #[must_use]
    pub const fn class(&self) -> ReadClass {
        self.class
    }

    /// Returns whether the result is no longer needed, for example because the request's deadline has passed. Such a
    /// task may be dropped without an event.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.job.is_cancelled()
    }

    /// Runs the task, unless it is cancelled. `snapshot` must have been taken when its effect was executed.
    #[must_use]
    pub fn run(self, snapshot: &dyn Reader) -> FinishedRead {
        self.finish(Ok(snapshot))
    }

    /// Fails the task because the pool is full.
    #[must_use]
    pub fn reject(self) -> FinishedRead {
        self.finish(Err(PoolFull))
    }

    fn finish(self, snapshot: Result<&dyn Reader, PoolFull>) -> FinishedRead {
        let Self { range, waiter, class, job } = self;
        FinishedRead { range, waiter, class, bytes: job.finish(snapshot) }
    }
}

impl fmt::Debug for ReadTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { range, waiter, class, .. } = self;
        f.debug_struct("ReadTask").field("range", range).field("waiter", waiter).field("class", class).finish()
    }
}

/// Announces that the result of a [`ReadTask`] is in its handle.
#[derive(Debug, Clone, Copy)]
pub struct FinishedRead {
    pub(crate) range: RangeId,
    pub(crate) waiter: Waiter,
    /// The class of the task.
    pub class: ReadClass,
    /// The size of the result, which occupies memory until the raftstore has handled the event.
    pub bytes: usize,
}

/// Requests of type `R` that wait for results of type `T` from the pool, each until its deadline.
pub(crate) struct PooledReads<R, T> {
    reads: BTreeMap<CallerId, (Duration, Box<R>, ReadHandle<T>)>,
    deadlines: BTreeSet<(Duration, CallerId)>,
}

impl<R, T> Default for PooledReads<R, T> {
    fn default() -> Self {
        Self { reads: BTreeMap::new(), deadlines: BTreeSet::new() }
    }
}

impl<R, T> PooledReads<R, T> {
    pub(crate) fn len(&self) -> usize {
        self.reads.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    pub(crate) fn requests(&self) -> impl Iterator<Item = &R> {
        self.reads.values().map(|(_, request, _)| &**request)
    }

    pub(crate) fn next_wake(&self) -> Option<Duration> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    pub(crate) fn insert(&mut self, caller: CallerId, deadline: Duration, request: Box<R>, handle: ReadHandle<T>) {
        let replaced = self.reads.insert(caller, (deadline, request, handle));
        assert!(replaced.is_none(), "{caller:?} has two reads in the pool");
        self.deadlines.insert((deadline, caller));
    }

    /// Removes the caller's request and returns it with its result, if its task has finished.
    pub(crate) fn take_finished(&mut self, caller: CallerId) -> Option<(R, Result<T, PoolFull>)> {
        let result = self.reads.get(&caller)?.2.take()?;
        Some((self.remove(caller)?, result))
    }

    /// Removes one request whose deadline has passed, and cancels its task.
    pub(crate) fn pop_expired(&mut self, mono: Duration) -> Option<R> {
        let (_, caller) = self.deadlines.first().filter(|(deadline, _)| *deadline <= mono)?;
        self.remove(*caller)
    }

    /// Removes all requests, and cancels their tasks.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = R> + use<R, T> {
        std::mem::take(self).reads.into_values().map(|(_, request, _)| *request)
    }

    fn remove(&mut self, caller: CallerId) -> Option<R> {
        let (deadline, request, _) = self.reads.remove(&caller)?;
        self.deadlines.remove(&(deadline, caller));
        Some(*request)
    }
}
