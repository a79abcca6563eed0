//! A store's simulated block cache and read pool.
//!
//! Any read of the raftstore may miss the cache. A task keeps a real engine snapshot, runs after a random delay, and
//! reports its result after another one, so that tasks overtake each other and everything else that happens.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_range::event::{FinishedRead, ReadClass, ReadTask};
use flotilla_storage::engine::Reader;
use flotilla_storage::engine::nonblocking::NonBlocking;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// The probabilities with which one read of a healthy disk misses the cache. Each start of a store chooses one.
const MISS_RATES: [f64; 4] = [0.0, 0.01, 0.05, 0.3];
const SLOW_DISK_MISS_RATE: f64 = 0.5;
/// The probability that a faulty pool is full, and that it delays a task for as long as a slow disk would.
const FAULT_RATE: f64 = 0.02;

enum Task {
    Queued(ReadTask, Box<dyn Reader + Send>),
    Finished(FinishedRead),
}

/// What has become of a task.
pub(crate) enum Progress {
    /// Call [`ReadPool::advance`] again after this time.
    After(Duration),
    /// Report this to the raftstore.
    Finished(FinishedRead),
}

/// The tasks of one running store.
pub(crate) struct ReadPool {
    random: RefCell<ChaCha8Rng>,
    has_faults: bool,
    miss_rate: f64,
    tasks: BTreeMap<u64, Task>,
    next_id: u64,
    engine_reads: Cell<u64>,
}

impl ReadPool {
    /// Creates an empty pool. Without `has_faults`, tasks are quick, and only a slow disk causes cache misses.
    pub(crate) fn new(seed: u64, has_faults: bool) -> Self {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let miss_rate = MISS_RATES.choose(&mut random).copied().filter(|_| has_faults).unwrap_or_default();
        let random = RefCell::new(random);
        Self { random, has_faults, miss_rate, tasks: BTreeMap::new(), next_id: 0, engine_reads: Cell::new(0) }
    }

    /// Returns the number of lookups and cursor moves so far, without those of background tasks.
    pub(crate) fn engine_reads(&self) -> u64 {
        self.engine_reads.get()
    }

    /// Returns a reader of `engine` that misses the cache at random.
    pub(crate) fn cached<'a>(&'a self, engine: &'a dyn Reader, slow_disk: bool) -> impl Reader + 'a {
        let miss_rate = if slow_disk { SLOW_DISK_MISS_RATE } else { self.miss_rate };
        NonBlocking::new(engine, move |_: &[u8]| {
            self.engine_reads.set(self.engine_reads() + 1);
            !self.random.borrow_mut().random_bool(miss_rate)
        })
    }

    /// Queues a task. Returns its id, and the time after which to call [`Self::advance`].
    pub(crate) fn submit(
        &mut self,
        task: ReadTask,
        snapshot: Box<dyn Reader + Send>,
        slow_disk: bool,
    ) -> (u64, Duration) {
        self.next_id += 1;
        let task = if self.draw_fault() { Task::Finished(task.reject()) } else { Task::Queued(task, snapshot) };
        self.tasks.insert(self.next_id, task);
        (self.next_id, self.draw_delay(slow_disk))
    }

    /// Runs a queued task, or reports a finished one. Returns `None` for an unknown id.
    pub(crate) fn advance(&mut self, id: u64) -> Option<Progress> {
        Some(match self.tasks.remove(&id)? {
            Task::Queued(task, snapshot) => {
                let weight = u64::from(!matches!(task.class(), ReadClass::Background));
                let finished = task.run(&NonBlocking::new(snapshot.as_ref(), |_: &[u8]| {
                    self.engine_reads.set(self.engine_reads() + weight);
                    true
                }));
                self.tasks.insert(id, Task::Finished(finished));
                Progress::After(Duration::from_micros(self.random.get_mut().random_range(0..100)))
            }
            Task::Finished(read) => Progress::Finished(read),
        })
    }

    fn draw_fault(&mut self) -> bool {
        self.has_faults && self.random.get_mut().random_bool(FAULT_RATE)
    }

    fn draw_delay(&mut self, slow_disk: bool) -> Duration {
        let longest_micros = match (slow_disk || self.draw_fault(), self.has_faults) {
            (true, _) => 300_000,
            (false, true) => 5_000,
            (false, false) => 100,
        };
        Duration::from_micros(self.random.get_mut().random_range(10..longest_micros))
    }
}
