//! Serves all claims that one gateway receives from one user for a queue.
//!
//! Claims of a queue conflict with each other, so only one transaction at a time can make them. A task per queue
//! therefore claims for all waiting workers at once, as in a group commit, and serves them in arrival order. While the
//! queue is empty, it waits on one watch for all of them. The task ends when no worker is left.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::time::Duration;

use flotilla_kv::{KvError, WatchCursor, WatchRequest};
use flotilla_types::{Account, Purpose, RequestId, Timestamp, nanoseconds};
use futures::channel::{mpsc, oneshot};
use futures::future::{Either, select};
use futures::{FutureExt, StreamExt};
use parking_lot::{Mutex, MutexGuard};

use super::claim::{Batch, CLAIMS_MAX, ClaimRequest, FULL_SCAN_INTERVAL};
use super::receipt::Grant;
use super::{COMMIT_WINDOW, ClaimedTask, LEASE_ALLOWED, Queue, parse_index_key};
use crate::error::check_range;
use crate::rows::Rows;
use crate::{Coordinator, Name, Result};

/// Maximum number of requests in one transaction. With their receipts, it then still commits in one phase.
const REQUESTS_MAX: usize = 255;
/// Maximum number of workers that wait for one queue on one gateway.
const WORKERS_MAX: usize = 16_384;
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

/// A worker's grant and the timestamp at which it is valid, or `None` if no task became due.
type Response = Result<Option<(Grant, Timestamp)>>;

/// One call of `claim`.
struct Worker {
    request: ClaimRequest,
    wait_until: Duration,
    response: oneshot::Sender<Response>,
}

impl Worker {
    fn respond(self, result: Response) {
        // If the caller is gone and does not retry, its tasks become due again when their leases run out.
        let _ = self.response.send(result);
    }
}

/// The channels to the running dispatchers of a gateway, by account and queue. Users do not share a dispatcher, because
/// on a nearly full disk its transactions count against the quota of one of them.
#[derive(Default)]
pub(crate) struct Dispatchers(Mutex<BTreeMap<(Account, Name), mpsc::Sender<Worker>>>);

impl Dispatchers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(Account, Name), mpsc::Sender<Worker>>> {
        self.0.lock()
    }
}

impl Coordinator {
    /// Claims up to `count` due tasks for the duration `lease`, oldest first. Waits for the first one until
    /// `wait_until`, and returns none if the queue is still empty then.
    ///
    /// Once a request has a result, a later attempt with the same `id` claims nothing. It returns those of the tasks
    /// whose claims are still valid.
    ///
    /// # Errors
    /// Returns `Invalid` unless `count` is between 1 and 256 and the lease between 100 ms and 24 hours. After
    /// `Ambiguous`, tasks may have been claimed: retry with the same id.
    pub async fn claim(
        &self,
        id: RequestId,
        name: &Name,
        count: usize,
        lease: Duration,
        wait_until: Duration,
        deadline: Duration,
    ) -> Result<Vec<ClaimedTask>> {
        check_range("the number of tasks", count, 1..=CLAIMS_MAX)?;
        check_range("the lease", lease, LEASE_ALLOWED)?;
        let queue = Queue { coordinator: self, name };
        queue.check_issue_time(id)?;
        // An attempt that returned no task has left a dedup record instead of a receipt.
        let receipt_key = queue.receipt_key(id);
        let earlier = self.router.committed_at(id, &receipt_key, deadline).await;
        if earlier == Ok(None) {
            let (response, result) = oneshot::channel();
            self.add_worker(name, Worker { request: ClaimRequest { id, count, lease }, wait_until, response })?;
            let Some(Ok(response)) = self.router.before(deadline, result).await else {
                let message = format!("a claim on queue '{name}' did not finish in time");
                return Err(KvError::Ambiguous { message }.into());
            };
            if let Some((grant, at)) = response? {
                return queue.granted_tasks(grant, at, deadline).await;
            }
            queue.record_empty_result(id, deadline).await?;
        }
        // Another attempt may have claimed tasks. The dispatcher reads the receipts of only as many requests as one
        // transaction can serve.
        let Some(receipt) = self.router.get(receipt_key, deadline).await?.row else {
            return Ok(earlier.map(|_| Vec::new())?);
        };
        let at = self.now()?.max(receipt.timestamp);
        queue.granted_tasks(Grant::Earlier(receipt), at, deadline).await
    }

    /// Passes a worker to the queue's dispatcher, which it starts if necessary.
    fn add_worker(&self, name: &Name, worker: Worker) -> Result<()> {
        let mut dispatchers = self.dispatchers.lock();
        let sender = dispatchers.entry((self.router.account(), name.clone())).or_insert_with(|| {
            let (sender, arrivals) = mpsc::channel(WORKERS_MAX);
            let dispatcher = Dispatcher {
                coordinator: self.for_purpose(Purpose::FreeSpace),
                name: name.clone(),
                arrivals,
                workers: VecDeque::new(),
            };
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
            let (batch, at) = match self.claim(confirms_empty).await {
                Ok(claimed) => claimed,
                Err(error) => {
                    self.workers.drain(..).for_each(|worker| worker.respond(Err(error.clone())));
                    continue;
                }
            };
            self.distribute(&batch, at);
            if batch.has_more {
                continue;
            }
            let is_over = |worker: &Worker| worker.wait_until <= began;
            // A periodic full scan is not enough: it reads at this gateway's clock, which may be behind an enqueue.
            if confirms_empty {
                let (over, waiting) = self.workers.drain(..).partition(is_over);
                self.workers = waiting;
                over.into_iter().for_each(|worker| worker.respond(Ok(None)));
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
            dispatchers.remove(&(self.coordinator.router.account(), self.name.clone()));
        }
        !self.workers.is_empty()
    }

    /// Returns the requests of the first workers, without duplicates, until they ask for a full batch.
    fn next_requests(&self) -> Vec<ClaimRequest> {
        let (mut requests, mut count) = (Vec::<ClaimRequest>::new(), 0);
        for Worker { request, .. } in &self.workers {
            if count >= CLAIMS_MAX || requests.len() == REQUESTS_MAX {
                break;
            }
            if requests.iter().all(|other| other.id != request.id) {
                requests.push(*request);
                count += request.count;
            }
        }
        requests
    }

    /// Runs one claim transaction, and returns its commit timestamp too.
    async fn claim(&self, needs_full_scan: bool) -> Result<(Batch, Timestamp)> {
        let requests = &self.next_requests();
        let queue = Queue { coordinator: &self.coordinator, name: &self.name };
        let deadline = self.coordinator.mono() + CLAIM_TIMEOUT;
        let claimed = self.coordinator.transact(deadline, |mut txn| async move {
            let batch = queue.claim(&mut Rows::new(&mut txn, deadline), requests, needs_full_scan).await?;
            Ok((txn, batch))
        });
        let (batch, at) = claimed.await?;
        metrics::counter!("flotilla_queue_claims_total").increment(batch.tasks.len() as u64);
        metrics::counter!("flotilla_queue_leases_expired_total").increment(batch.expired_leases);
        Ok((batch, at))
    }

    /// Responds to the workers whose requests have a result in a batch that committed at `at`.
    fn distribute(&mut self, batch: &Batch, at: Timestamp) {
        if batch.grants.is_empty() {
            return;
        }
        for worker in std::mem::take(&mut self.workers) {
            match batch.grants.get(&worker.request.id) {
                Some(result) => worker.respond(result.clone().map(|grant| Some((grant, at)))),
                None => self.workers.push_back(worker),
            }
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
