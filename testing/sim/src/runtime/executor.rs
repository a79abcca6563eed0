//! A deterministic async executor: tasks are polled one at a time, in the order in which they were woken.
//!
//! Every task belongs to a store and is dropped when that store crashes.

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use flotilla_types::StoreId;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;

type Ready = Arc<Mutex<VecDeque<u64>>>;

struct TaskWaker {
    task: u64,
    ready: Ready,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.ready.lock().push_back(self.task);
    }
}

struct Task {
    owner: StoreId,
    future: BoxFuture<'static, ()>,
    waker: Waker,
}

/// The async tasks of all nodes and clients in a run.
#[derive(Default)]
pub(crate) struct Executor {
    tasks: BTreeMap<u64, Task>,
    ready: Ready,
    /// The stores whose tasks must not run, each with the tasks that have been woken meanwhile.
    suspended: BTreeMap<StoreId, Vec<u64>>,
    next: u64,
}

impl Executor {
    /// Adds a task. The next call to `run` polls it for the first time.
    pub(crate) fn spawn(&mut self, owner: StoreId, future: impl Future<Output = ()> + Send + 'static) {
        self.next += 1;
        let task = self.next;
        let waker = Waker::from(Arc::new(TaskWaker { task, ready: Arc::clone(&self.ready) }));
        self.tasks.insert(task, Task { owner, future: future.boxed(), waker });
        self.ready.lock().push_back(task);
    }

    /// Polls tasks until none is ready.
    pub(crate) fn run(&mut self) {
        loop {
            let next = self.ready.lock().pop_front();
            let Some(id) = next else { return };
            let Some(task) = self.tasks.get_mut(&id) else { continue };
            if let Some(woken) = self.suspended.get_mut(&task.owner) {
                woken.push(id);
            } else if task.future.as_mut().poll(&mut Context::from_waker(&task.waker)).is_ready() {
                self.tasks.remove(&id);
            }
        }
    }

    /// Stops polling the tasks of a store, including those that are spawned later.
    pub(crate) fn suspend(&mut self, owner: StoreId) {
        self.suspended.entry(owner).or_default();
    }

    /// Resumes the tasks of the suspended stores, except those for which `is_paused` returns true.
    pub(crate) fn resume_unless(&mut self, is_paused: impl Fn(StoreId) -> bool) {
        self.suspended.retain(|owner, woken| {
            let stays = is_paused(*owner);
            if !stays {
                self.ready.lock().extend(woken.drain(..));
            }
            stays
        });
    }

    /// Drops all tasks of a crashed store.
    pub(crate) fn drop_tasks_of(&mut self, owner: StoreId) {
        self.tasks.retain(|_, task| task.owner != owner);
    }
}
