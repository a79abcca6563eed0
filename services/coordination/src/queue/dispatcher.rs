//! Serves all claims that one gateway receives for a queue.
//!
//! Claims of a queue conflict with each other, so only one transaction at a time can make them. A task per queue
//! therefore claims for all waiting workers at once, as in a group commit, and serves them in arrival order. While the
//! queue is empty, it waits on one watch for all of them. The task ends when no worker is left.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::time::Duration;

use flotilla_kv::{KvError, WatchCursor, WatchRequest};
use flotilla_types::{Timestamp, nanoseconds};
use futures::channel::{mpsc, oneshot};
use futures::future::{Either, select};
use futures::{FutureExt, StreamExt};
use parking_lot::{Mutex, MutexGuard};

use super::claim::{Batch, FULL_SCAN_INTERVAL};
use super::{COMMIT_WINDOW, ClaimedTask, LEASE_ALLOWED, Queue, parse_index_key};
use crate::error::check_range;
use crate::rows::Rows;
use crate::{Coordinator, Name, Result};

/// Maximum number of tasks in one transaction, which then still commits in one phase.
const CLAIMS_MAX: usize = 256;
/// Maximum number of workers that wait for one queue on one gateway.
const WORKERS_MAX: usize = 16_384;
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

/// One call of `claim`.
struct Worker {
    count: usize,
    lease: Duration,
    wait_until: Duration,
    response: oneshot::Sender<Result<Vec<ClaimedTask>>>,
}

impl Worker {
    fn respond(self, result: Result<Vec<ClaimedTask>>) {
        // If the caller is gone, its tasks become due again when their leases run out.
        let _ = self.response.send(result);
    }
}

/// The channels to the running dispatchers of a gateway, by queue.
#[derive(Default)]
pub(crate) struct Dispatchers(Mutex<BTreeMap<Name, mpsc::Sender<Worker>>>);

impl Dispatchers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Name, mpsc::Sender<Worker>>> {
        self.0.lock()
    }
}

impl Coordinator {
    /// Claims up to `count` due tasks for the duration `lease`, oldest first. Waits for the first one until
    /// `wait_until`, and returns none if the queue is still empty then.
    ///
    /// # Errors
    /// Returns `Invalid` unless `count` is between 1 and 256 and the lease between 100 ms and 24 hours. After
    /// `Ambiguous`, tasks may have been claimed. They lose an attempt, and become due when their leases run out.
    pub async fn claim(
        &self,
        name: &Name,
        count: usize,
        lease: Duration,
        wait_until: Duration,
        deadline: Duration,
    ) -> Result<Vec<ClaimedTask>> {
        check_range("the number of tasks", count, 1..=CLAIMS_MAX)?;
        check_range("the lease", lease, LEASE_ALLOWED)?;
        let (response, result) = oneshot::channel();
        self.add_worker(name, Worker { count, lease, wait_until, response })?;
        match self.router.before(deadline, result).await {
            Some(Ok(result)) => result,
            _ => {
                Err(KvError::Ambiguous { message: format!("a claim on queue '{name}' did not finish in time") }.into())
            }
        }
    }

    /// Passes a worker to the queue's dispatcher, which it starts if necessary.
    fn add_worker(&self, name: &Name, worker: Worker) -> Result<()> {
        let mut dispatchers = self.dispatchers.lock();
        let sender = dispatchers.entry(name.clone()).or_insert_with(|| {
            let (sender, arrivals) = mpsc::channel(WORKERS_MAX);
            let dispatcher =
                Dispatcher { coordinator: self.clone(), name: name.clone(), arrivals, workers: VecDeque::new() };
            self.router.tasks().spawn_detached(dispatcher.run().boxed());
            sender
        });
        Ok(sender.try_send(worker).map_err(|_| too_many_workers(name))?)
    }
}

fn too_many_workers(name: &Name) -> KvError {
    KvError::Overloaded { queue: format!("the workers of queue '{name}'").into(), retry_after: FULL_SCAN_INTERVAL }
}

struct Dispatcher {
    coordinator: Coordinator,
    name: Name,
    arrivals: mpsc::Receiver<Worker>,
    /// The workers without a response, in arrival order.
    workers: VecDeque<Worker>,
}

impl Dispatcher {
    async fn run(mut self) {
        let mut needs_full_scan = false;
        while self.collect_workers() {
            let (began, confirms_empty) = (self.coordinator.mono(), std::mem::take(&mut needs_full_scan));
            let mut batch = match self.claim(confirms_empty).await {
                Ok(batch) => batch,
                Err(error) => {
                    self.workers.drain(..).for_each(|worker| worker.respond(Err(error.clone())));
                    continue;
                }
            };
            self.distribute(std::mem::take(&mut batch.tasks));
            if batch.has_more {
                continue;
            }
            let is_over = |worker: &Worker| worker.wait_until <= began;
            // A periodic full scan is not enough: it reads at this gateway's clock, which may be behind an enqueue.
            if confirms_empty {
                let (over, waiting) = self.workers.drain(..).partition(is_over);
                self.workers = waiting;
                over.into_iter().for_each(|worker| worker.respond(Ok(Vec::new())));
            }
            self.wait_for_work(batch.scanned_at).await;
            needs_full_scan = self.workers.iter().any(|worker| worker.wait_until <= self.coordinator.mono());
        }
    }

    /// Takes the workers that have arrived, and forgets those that have given up. If none remain, unregisters the
    /// dispatcher and returns `false`.
    fn collect_workers(&mut self) -> bool {
        // Workers are sent under this lock, so none can arrive between the check and the removal.
        let mut dispatchers = self.coordinator.dispatchers.lock();
        while let Some(Some(worker)) = self.arrivals.next().now_or_never() {
            admit(&mut self.workers, worker, &self.name);
        }
        self.workers.retain(|worker| !worker.response.is_canceled());
        if self.workers.is_empty() {
            dispatchers.remove(&self.name);
        }
        !self.workers.is_empty()
    }

    async fn claim(&self, needs_full_scan: bool) -> Result<Batch> {
        let leases = self.workers.iter().flat_map(|worker| std::iter::repeat_n(worker.lease, worker.count));
        let leases = &leases.take(CLAIMS_MAX).collect::<Vec<_>>();
        let queue = Queue { coordinator: &self.coordinator, name: &self.name };
        let deadline = self.coordinator.mono() + CLAIM_TIMEOUT;
        let claimed = self.coordinator.transact(deadline, |mut txn| async move {
            let batch = queue.claim(&mut Rows::new(&mut txn, deadline), leases, needs_full_scan).await?;
            Ok((txn, batch))
        });
        let (batch, _) = claimed.await?;
        metrics::counter!("flotilla_queue_claims_total").increment(batch.tasks.len() as u64);
        metrics::counter!("flotilla_queue_leases_expired_total").increment(batch.expired_leases);
        Ok(batch)
    }

    /// Gives the tasks to the workers in the order in which `claim` has listed their leases.
    fn distribute(&mut self, tasks: Vec<ClaimedTask>) {
        let mut tasks = tasks.into_iter();
        while tasks.len() > 0 {
            let worker = self.workers.pop_front().expect("no more tasks are claimed than were requested");
            let own = tasks.by_ref().take(worker.count).collect();
            worker.respond(Ok(own));
        }
    }

    /// Waits until a task may have become due after `scanned_at`, or a worker's wait is over. Tasks that were already
    /// scheduled for later are found by trying again after `FULL_SCAN_INTERVAL`.
    async fn wait_for_work(&mut self, scanned_at: Timestamp) {
        let Self { coordinator, name, arrivals, workers } = self;
        let Some(first_over) = workers.iter().map(|worker| worker.wait_until).min() else { return };
        let mut until = first_over.min(coordinator.mono() + FULL_SCAN_INTERVAL);
        let mut new_task = pin!(async {
            if let Err(error) = (Queue { coordinator, name }).wait_for_new_task(scanned_at).await {
                tracing::debug!(queue = %name, %error, "cannot watch a queue; polling it instead");
                std::future::pending::<()>().await;
            }
        });
        while coordinator.mono() < until
            && let Some(Either::Right((Some(worker), _))) =
                coordinator.router.before(until, select(&mut new_task, arrivals.next())).await
        {
            until = until.min(worker.wait_until);
            admit(workers, worker, name);
        }
    }
}

fn admit(workers: &mut VecDeque<Worker>, worker: Worker, name: &Name) {
    if workers.len() < WORKERS_MAX {
        workers.push_back(worker);
    } else {
        worker.respond(Err(too_many_workers(name).into()));
    }
}

impl Queue<'_> {
    /// Waits until an index entry that is due has been committed above `after`.
    async fn wait_for_new_task(self, after: Timestamp) -> Result<()> {
        // A new subscription scans its span, so the span omits the old tombstones. Its bounds are rounded, so that
        // consecutive waits share the subscription.
        let window = nanoseconds(COMMIT_WINDOW);
        let rounded = after.wall / window * window;
        let span = self.index_span(rounded.saturating_sub(window), rounded + 2 * window);
        let request = WatchRequest { span, after: Some(WatchCursor::after(after)), previous_values: false };
        let mut watch = self.coordinator.router.watch(request, Duration::ZERO).await?;
        loop {
            for event in watch.next().await?.events {
                let (due, _) = parse_index_key(&event.change.key)?;
                if event.change.value.is_some() && due <= super::index_time(self.coordinator.now()?) {
                    return Ok(());
                }
            }
        }
    }
}
