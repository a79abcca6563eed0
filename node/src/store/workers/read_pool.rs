//! The read pool: the threads that read engine snapshots for the raftstore (docs/design/reads.md).
//!
//! ```text
//!                 ┌─► queue ─► read-point threads ──────┐
//!  Effect::Read ──┼─► queue ─► read-scan threads ───────┼─► Event::ReadFinished
//!                 ├─► queue ─► read-bulk threads, nice ─┤
//!                 └─► queue ─► read-background thread ──┘
//! ```
//!
//! Each [`ReadClass`] has its own queue and threads, so a point read never waits for a scan, a short scan never waits
//! for a backup, and scans cannot starve garbage collection. A full queue rejects a task. A class starts no further
//! tasks while its results that the raftstore has not handled yet exceed a limit.

use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Instant;

use flotilla_range::event::{Event, FinishedRead, ReadClass, ReadTask};
use flotilla_storage::engine::{Engine, Reader};
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use parking_lot::{Condvar, Mutex};

use super::threads::Workers;
use crate::store::StartError;
use crate::store::raftstore::mailbox::Mailbox;

/// Maximum number of queued tasks per class. Each holds an engine snapshot.
const QUEUE_MAX: usize = 4096;
/// By how much bulk threads raise their nice value. On a busy CPU, Linux then gives each about a tenth of the time of
/// an ordinary thread.
const BULK_NICE: i32 = 10;

/// The size of the read pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadPoolConfig {
    /// Number of threads for reads of individual keys that miss the caches.
    pub point_threads: NonZeroUsize,
    /// Number of threads for scans in the foreground. Those in the background have as many again.
    pub scan_threads: NonZeroUsize,
    /// Limit on the results that wait for the raftstore, in bytes. Point reads, scans and bulk scans get a third each,
    /// and each thread may exceed it by one result.
    pub result_bytes: usize,
}

impl Default for ReadPoolConfig {
    /// Point reads mostly wait for the disk, so even a small machine has several threads for them. Scans mostly use the
    /// CPU, and two threads keep a short one from waiting for a long one.
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let at_least = |minimum: usize, threads: usize| NonZeroUsize::MIN.saturating_add(threads.max(minimum) - 1);
        Self { point_threads: at_least(4, cores), scan_threads: at_least(2, cores / 2), result_bytes: 64 << 20 }
    }
}

/// The raftstore threads' interface to the pool. No method blocks. Dropping it stops the threads.
pub(crate) struct ReadPool {
    engine: Arc<dyn Engine>,
    mailbox: Arc<Mailbox>,
    point: Arc<Queue>,
    scan: Arc<Queue>,
    bulk: Arc<Queue>,
    background: Arc<Queue>,
}

impl ReadPool {
    /// Starts the pool's threads as members of `workers`. Drop the pool before shutting those down.
    pub(crate) fn start(
        config: ReadPoolConfig,
        engine: Arc<dyn Engine>,
        mailbox: Arc<Mailbox>,
        workers: &mut Workers,
    ) -> Result<Self, StartError> {
        let [point, scan, bulk, background] =
            ["point", "scan", "bulk", "background"].map(|class| Arc::new(Queue::new(class, config.result_bytes / 3)));
        let pool = Self { engine, mailbox, point, scan, bulk, background };
        let threads = [
            (ReadClass::Point, "read-point", config.point_threads.get()),
            (ReadClass::Scan, "read-scan", config.scan_threads.get()),
            (ReadClass::Bulk, "read-bulk", config.scan_threads.get()),
            (ReadClass::Background, "read-background", 1),
        ];
        for (class, name, count) in threads {
            for _ in 0..count {
                let (queue, mailbox) = (Arc::clone(pool.queue(class)), Arc::clone(&pool.mailbox));
                workers.spawn(name, move || {
                    if class == ReadClass::Bulk {
                        lower_priority();
                    }
                    queue.serve(&mailbox);
                })?;
            }
        }
        Ok(pool)
    }

    const fn queue(&self, class: ReadClass) -> &Arc<Queue> {
        match class {
            ReadClass::Point => &self.point,
            ReadClass::Scan => &self.scan,
            ReadClass::Bulk => &self.bulk,
            ReadClass::Background => &self.background,
        }
    }

    /// Takes an engine snapshot and queues `task` with it, or rejects the task if its queue is full.
    pub(crate) fn submit(&self, task: ReadTask) {
        let queue = self.queue(task.class());
        if let Err(task) = queue.push(Queued { task, snapshot: self.engine.snapshot(), queued_at: Instant::now() }) {
            self.mailbox.push_event(Event::ReadFinished(task.reject()));
        }
    }

    /// Stops counting a result against the limit, because the raftstore is about to handle it.
    pub(crate) fn release(&self, read: &FinishedRead) {
        if read.bytes > 0 {
            self.queue(read.class).release(read.bytes);
        }
    }
}

impl Drop for ReadPool {
    fn drop(&mut self) {
        for queue in [&self.point, &self.scan, &self.bulk, &self.background] {
            queue.state.lock().closed = true;
            queue.changed.notify_all();
        }
    }
}

/// Lowers the calling thread's CPU priority. On Linux, nice values are per thread.
fn lower_priority() {
    if let Err(error) = rustix::process::nice(BULK_NICE) {
        tracing::warn!(%error, "cannot lower the priority of a bulk thread; large scans may slow down other requests");
    }
}

struct Queued {
    task: ReadTask,
    snapshot: Box<dyn Reader + Send>,
    queued_at: Instant,
}

#[derive(Default)]
struct State {
    tasks: VecDeque<Queued>,
    /// The size of the results that the raftstore has not handled yet.
    result_bytes: usize,
    closed: bool,
}

/// The tasks of one class, in arrival order.
struct Queue {
    state: Mutex<State>,
    /// Signalled when a thread may be able to start a task.
    changed: Condvar,
    result_bytes_max: usize,
    length: Gauge,
    wait: Histogram,
    run: Histogram,
    rejections: Counter,
}

impl Queue {
    fn new(class: &'static str, result_bytes_max: usize) -> Self {
        Self {
            state: Mutex::default(),
            changed: Condvar::new(),
            result_bytes_max,
            length: gauge!("flotilla_read_pool_queued", "class" => class),
            wait: histogram!("flotilla_read_pool_wait_seconds", "class" => class),
            run: histogram!("flotilla_read_pool_run_seconds", "class" => class),
            rejections: counter!("flotilla_read_pool_rejections_total", "class" => class),
        }
    }

    /// Queues a task, or returns it if the queue is full.
    fn push(&self, queued: Queued) -> Result<(), ReadTask> {
        let mut state = self.state.lock();
        // While all threads wait for the disk, expired tasks would otherwise keep their snapshots and fill the queue.
        while state.tasks.front().is_some_and(|oldest| oldest.task.is_cancelled()) {
            state.tasks.pop_front();
        }
        if state.tasks.len() >= QUEUE_MAX {
            self.rejections.increment(1);
            return Err(queued.task);
        }
        state.tasks.push_back(queued);
        self.length.set(state.tasks.len() as f64);
        drop(state);
        self.changed.notify_one();
        Ok(())
    }

    fn release(&self, bytes: usize) {
        let mut state = self.state.lock();
        let was_full = state.result_bytes > self.result_bytes_max;
        state.result_bytes -= bytes;
        drop(state);
        if was_full {
            self.changed.notify_all();
        }
    }

    /// Waits for a task that may be started. Returns `None` when the pool is dropped.
    fn pop(&self) -> Option<Queued> {
        let must_wait =
            |state: &mut State| !state.closed && (state.tasks.is_empty() || state.result_bytes > self.result_bytes_max);
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, must_wait);
        let queued = if state.closed { None } else { state.tasks.pop_front() };
        self.length.set(state.tasks.len() as f64);
        queued
    }

    /// Runs tasks until the pool is dropped.
    fn serve(&self, mailbox: &Mailbox) {
        while let Some(Queued { task, snapshot, queued_at }) = self.pop() {
            let started = Instant::now();
            let finished = task.run(snapshot.as_ref());
            drop(snapshot);
            self.wait.record(started.duration_since(queued_at));
            self.run.record(started.elapsed());
            self.state.lock().result_bytes += finished.bytes;
            mailbox.push_event(Event::ReadFinished(finished));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crossbeam::channel::{Sender, bounded};
    use flotilla_range::event::{PoolFull, ReadHandle};
    use flotilla_storage::engine::WriteBatch;
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::{RangeId, StoreId};

    use super::*;
    use crate::store::OnFailure;

    const RESULT_BYTES: usize = 1000;

    /// A pool with one thread per class.
    struct Case {
        pool: ReadPool,
        engine: MemoryEngine,
        workers: Workers,
    }

    impl Case {
        fn new() -> Self {
            let (engine, mut workers) = (MemoryEngine::new(), Workers::new(OnFailure::default()));
            let (point_threads, scan_threads) = (NonZeroUsize::MIN, NonZeroUsize::MIN);
            let config = ReadPoolConfig { point_threads, scan_threads, result_bytes: 3 * RESULT_BYTES };
            let mailbox = Arc::new(Mailbox::new(StoreId(1), 1 << 20));
            let pool = ReadPool::start(config, Arc::new(engine.clone()), mailbox, &mut workers).unwrap();
            Self { pool, engine, workers }
        }

        /// Submits a task whose result is its own size.
        fn submit(
            &self,
            class: ReadClass,
            work: impl FnOnce(&dyn Reader) -> usize + Send + 'static,
        ) -> ReadHandle<usize> {
            let (task, handle) = ReadTask::new(RangeId(1), class, work, |bytes| *bytes);
            self.pool.submit(task);
            handle
        }

        /// Occupies the thread of `class` until the returned sender is dropped.
        fn block(&self, class: ReadClass) -> Sender<()> {
            let (unblock, unblocked) = bounded(0);
            let _handle = self.submit(class, move |_| unblocked.iter().skip(1).count());
            unblock.send(()).unwrap();
            unblock
        }

        /// Waits until `handle` has its result, and returns that with the events that were reported until then.
        fn wait(&self, handle: &ReadHandle<usize>) -> (Result<usize, PoolFull>, Vec<Event>) {
            let (deadline, mut events) = (Instant::now() + Duration::from_secs(60), Vec::new());
            while events.is_empty() || !handle.is_finished() {
                assert!(Instant::now() < deadline, "the task did not finish");
                self.pool.mailbox.owner_of(RangeId(1)).take_internal(deadline, &mut events).unwrap();
            }
            (handle.take().unwrap(), events)
        }

        fn stop(self) {
            let Self { pool, mut workers, .. } = self;
            drop(pool);
            workers.shutdown();
        }
    }

    #[test]
    fn other_classes_overtake_scans_which_read_the_state_at_their_submission() {
        let case = Case::new();
        let unblock = case.block(ReadClass::Scan);
        let count = |snapshot: &dyn Reader| snapshot.get(b"k").unwrap().into_iter().count();
        let scan = case.submit(ReadClass::Scan, count);
        let mut batch = WriteBatch::default();
        batch.put(b"k".to_vec(), "v");
        case.engine.write(&batch).unwrap();
        for class in [ReadClass::Point, ReadClass::Bulk, ReadClass::Background] {
            assert_eq!(case.wait(&case.submit(class, count)).0, Ok(1));
        }
        assert!(!scan.is_finished());
        drop(unblock);
        assert_eq!(case.wait(&scan).0, Ok(0));
        case.stop();
    }

    #[test]
    fn full_queue_rejects_tasks_until_others_are_cancelled() {
        let case = Case::new();
        let unblock = case.block(ReadClass::Point);
        let queued: Vec<_> = (0..QUEUE_MAX).map(|_| case.submit(ReadClass::Point, |_| panic!("cancelled"))).collect();
        assert_eq!(case.wait(&case.submit(ReadClass::Point, |_| 1)).0, Err(PoolFull));
        drop(queued);
        let accepted = case.submit(ReadClass::Point, |_| 1);
        assert_eq!(case.pool.point.state.lock().tasks.len(), 1);
        drop(unblock);
        assert_eq!(case.wait(&accepted).0, Ok(1));
        case.stop();
    }

    #[test]
    fn unhandled_results_stop_only_their_own_class() {
        let case = Case::new();
        let (_, events) = case.wait(&case.submit(ReadClass::Scan, |_| RESULT_BYTES + 1));
        let [Event::ReadFinished(large)] = &events[..] else { panic!("{events:?}") };
        let scan = case.submit(ReadClass::Scan, |_| 1);
        for _ in 0..100 {
            assert_eq!(case.wait(&case.submit(ReadClass::Point, |_| 0)).0, Ok(0));
        }
        assert!(!scan.is_finished());
        case.pool.release(large);
        assert_eq!(case.wait(&scan).0, Ok(1));
        case.stop();
    }

    #[test]
    fn only_bulk_threads_have_a_lower_priority() {
        let case = Case::new();
        // Nice values range from -20 to 19.
        let niceness = || usize::try_from(rustix::process::getpriority_process(None).unwrap() + 20).unwrap();
        let of = |class| case.wait(&case.submit(class, move |_| niceness())).0.unwrap();
        assert_eq!([of(ReadClass::Point), of(ReadClass::Scan)], [niceness(); 2]);
        assert_eq!(of(ReadClass::Bulk), (niceness() + 10).min(39));
        case.stop();
    }
}
