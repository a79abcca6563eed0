//! Measures the rate at which tasks are enqueued, claimed and completed, with concurrent producers and workers.
//!
//! The number of unfinished tasks is bounded, so producers cannot run ahead and take CPU time from the workers. After
//! the measurement the workers drain the queue, which shows that every task is completed exactly once.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_client::{Batch, ClaimOptions, Client, NewTask, Queue};
use futures::TryStreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::delivery::{Pending, value, wait_for};
use super::outcome::{Case, Figures};
use crate::args::Coordination as Args;
use crate::cluster;
use crate::error::BenchError;
use crate::runner::scrape::total_cpu;
use crate::target::Target;

/// Maximum number of unfinished batches per worker: one each that is being enqueued, waiting, and being processed.
const BATCHES_PER_WORKER: u32 = 3;
/// The time after which a worker without tasks checks whether the run has ended.
const CLAIM_WAIT: Duration = Duration::from_secs(1);

/// The state that the producers and workers of one measurement share.
struct QueueLoad {
    queue: Queue,
    /// Maximum number of tasks per request.
    batch: u32,
    /// One permit for each task that may still be enqueued. Closing the semaphore stops the producers.
    capacity: Semaphore,
    pending: RefCell<Pending>,
    completed: Cell<u64>,
}

/// Measures a new queue for each batch size.
pub(super) async fn measure(args: &Args, dir: &Path) -> Result<Vec<Case>, BenchError> {
    let mut servers = args.local.start("flotilla", dir, &[]).await?;
    let (client, nodes) = (Client::open(&servers.args()).await?, servers.args().server_pids);
    let mut cases = Vec::new();
    for batch in args.batches.iter().copied() {
        cluster::wait_until_idle(&nodes).await?;
        note!("queue: batches of {batch}");
        let name = format!("batch-{batch}");
        let load = QueueLoad {
            queue: client.queue(&name),
            batch,
            capacity: Semaphore::new((args.workers * BATCHES_PER_WORKER * batch) as usize),
            pending: RefCell::default(),
            completed: Cell::new(0),
        };
        let producers: FuturesUnordered<_> = (0..args.workers).map(|_| load.produce()).collect();
        let workers: FuturesUnordered<_> = (0..args.workers).map(|_| load.work()).collect();
        let measured =
            tokio::try_join!(load.sample(args, &nodes), producers.try_collect::<()>(), workers.try_collect::<()>());
        servers.check_alive()?;
        cases.push(Case { name, figures: measured?.0 });
    }
    Ok(cases)
}

impl QueueLoad {
    async fn produce(&self) -> Result<(), BenchError> {
        while let Ok(permits) = self.capacity.acquire_many(self.batch).await {
            permits.forget();
            let numbers = self.pending.borrow_mut().add(self.batch.into());
            self.queue.enqueue(numbers.map(|number| NewTask::new(value(number)))).await?;
        }
        Ok(())
    }

    async fn work(&self) -> Result<(), BenchError> {
        while !self.capacity.is_closed() {
            self.process_batch().await?;
        }
        let unfinished = || self.pending.borrow().count();
        let drain = async {
            while unfinished() > 0 {
                self.process_batch().await?;
            }
            Ok::<_, BenchError>(())
        };
        wait_for(|| format!("the last {} tasks", unfinished()), drain).await
    }

    /// Claims and completes up to one batch of tasks.
    async fn process_batch(&self) -> Result<(), BenchError> {
        let options = ClaimOptions { tasks_max: self.batch, wait: CLAIM_WAIT, ..ClaimOptions::default() };
        let tasks = self.queue.claim(options).await?;
        if tasks.is_empty() {
            return Ok(());
        }
        self.queue.complete(tasks.iter().map(|task| task.claim.clone()).collect::<Vec<_>>(), Batch::new()).await?;
        for task in &tasks {
            self.pending.borrow_mut().deliver(&task.payload)?;
        }
        self.completed.set(self.completed.get() + tasks.len() as u64);
        self.capacity.add_permits(tasks.len());
        Ok(())
    }

    /// Counts the completed tasks in each third of the measurement, and then stops the producers.
    async fn sample(&self, args: &Args, nodes: &[u32]) -> Result<Figures, BenchError> {
        sleep(args.warm_up).await;
        let cpu_before = total_cpu(nodes)?;
        let mut samples = vec![(Instant::now(), self.completed.get())];
        for _ in 0..3 {
            sleep(args.duration / 3).await;
            samples.push((Instant::now(), self.completed.get()));
        }
        self.capacity.close();
        let tasks = |from: usize, to: usize| (samples[to].1 - samples[from].1) as f64;
        let rate = |from: usize, to: usize| tasks(from, to) / (samples[to].0 - samples[from].0).as_secs_f64();
        Ok(vec![
            ("tasks", tasks(0, 3)),
            ("tasks_per_second", rate(0, 3)),
            ("first_third_per_second", rate(0, 1)),
            ("last_third_per_second", rate(2, 3)),
            ("server_cpu_us_per_task", (total_cpu(nodes)? - cpu_before) * 1e6 / tasks(0, 3)),
        ])
    }
}
