//! The parts of a backup or a restore that any node can run (docs/design/backup.md, "Tasks").
//!
//! ```text
//!  the job's owner                            each node, including the owner
//!  `dispatch` ───── Task: spans and Work ───► `export`, `capture`, `verify` or `load`
//!  checkpoint ◄──── Progress, Progress, ... ──┘
//! ```
//!
//! A task holds all that its node needs, except for the credentials and the encryption key, which every node has
//! itself. The node stores nothing about it. Running a task twice is harmless: data files have unique names, and
//! belong to the backup only once the owner has indexed them. The ranges reject writes from a restore's earlier stages.

mod capture;
mod dispatch;
mod export;
mod key_map;
mod load;
mod message;
mod verify;

use std::future::ready;

use bytes::Bytes;
use flotilla_kv::FallibleStream;
use flotilla_system::SystemError;
use flotilla_system::jobs::JobId;
use flotilla_types::budget::Consumer;
use flotilla_types::{KeySpan, NodeId, keys};
use futures::channel::mpsc;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};

pub(crate) use self::dispatch::{Dispatcher, assign};
pub(crate) use self::export::read_etcd_logs;
pub(crate) use self::key_map::KeyMap;
pub(crate) use self::message::{Capture, Export, Load, Spans, Work};
use self::message::{Report, Reporter, Request, Task, decode, encode};
use crate::Result;
use crate::collection::{Collection, is_collection_path};
use crate::environment::{Environment, WorkerPool, Workers};

/// The memory that is assumed for a decoded request and its copies, as a multiple of its size.
const DECODED_FACTOR: usize = 2;
/// A restore holds about one file of each backup of its chain in memory. It takes one worker per this many backups.
const BACKUPS_PER_WORKER: usize = 16;

/// Runs `work`, and returns what it reports, followed by its error if it fails.
fn reports_of<'a>(work: impl FnOnce(Reporter) -> BoxFuture<'a, Result<()>>) -> BoxStream<'a, Result<Report>> {
    let (sender, reports) = mpsc::channel(0);
    let error = work(Reporter(sender)).into_stream().filter_map(|result| ready(result.err().map(Err)));
    stream::select(reports.map(Ok), error).boxed()
}

/// Runs the request of another node.
pub(crate) fn serve(env: &Environment, request: Bytes) -> FallibleStream<'_, Bytes> {
    let reports = reports_of(|reporter| Box::pin(run_request(env, request, reporter)));
    reports.map_ok(|report| encode(&report)).map_err(|error| error.to_string()).boxed()
}

async fn run_request(env: &Environment, request: Bytes, reporter: Reporter) -> Result<()> {
    let memory = env.metadata.share(&Consumer::Node).try_reserve(DECODED_FACTOR * request.len());
    let _memory = memory.map_err(|_| SystemError::Rejected("no memory is free for the task".to_owned()))?;
    let decoded = decode(&request)?;
    drop(request);
    let task = match decoded {
        Request::Run(task) => *task,
        Request::Scatter(span) => return scatter_here(env, span).await,
    };
    let probe = match &task.work {
        Work::Export(Export { probe, .. }) | Work::Capture(Capture { probe, .. }) => Some(probe),
        Work::Verify | Work::Load(_) => None,
    };
    if !task.files.iter().map(|data| &data.file).chain(probe).all(|file| is_collection_path(&file.path)) {
        return Err(SystemError::Invalid("the task names a file that no backup can have".to_owned()));
    }
    let collection = Collection::connect(&env.storage, &task.location).await?;
    // A restore needs no probe, because it compares each file that it reads with the owner's checksum.
    if let Some(probe) = probe {
        collection.check_index_file(probe).await?;
    }
    run(env, &collection, task, reporter).await
}

/// Runs `task` on this node, once a worker is free.
async fn run(env: &Environment, collection: &Collection, task: Task, mut reporter: Reporter) -> Result<()> {
    let Task { job, work, spans, files, .. } = task;
    metrics::counter!("flotilla_backup_tasks_total", "kind" => work.name()).increment(1);
    match &work {
        // The memory of these changes is that of watches, and other jobs must not delay them.
        Work::Capture(work) => {
            reporter.send(Report::Captured(capture::run(env, collection, job, work, spans).await?)).await
        }
        Work::Export(work) => {
            let _worker = take_workers(env, job, 1, &mut reporter).await?;
            export::run(env, collection, work, spans, reporter).await
        }
        Work::Verify => {
            let _worker = take_workers(env, job, 1, &mut reporter).await?;
            verify::run(collection, &files, spans, reporter).await
        }
        Work::Load(work) => {
            let workers = take_workers(env, job, work.backups.div_ceil(BACKUPS_PER_WORKER), &mut reporter).await?;
            load::run(env, job, work, work.view(env, collection, files), workers.count(), spans, reporter).await
        }
    }
}

async fn take_workers(env: &Environment, job: JobId, wanted: usize, reporter: &mut Reporter) -> Result<Workers> {
    loop {
        if let Some(workers) = env.workers.try_take(job, wanted) {
            return Ok(workers);
        }
        reporter.send(Report::Waiting).await?;
        env.router.clock().sleep(WorkerPool::POLL_INTERVAL).await;
    }
}

/// Lets the placement driver spread the ranges of `span` over the cluster, and waits for that for a limited time.
pub(crate) async fn scatter(env: &Environment, span: KeySpan) -> Result<()> {
    let deadline = env.deadline();
    let driver = NodeId::from(env.router.leaseholder(&keys::SYSTEM).await?);
    if driver == env.node {
        return scatter_here(env, span).await;
    }
    let responses = env.peers.call(driver, encode(&Request::Scatter(span))).try_collect::<Vec<_>>();
    let result = env.router.before(deadline, responses).await.unwrap_or_else(|| Err("no response".to_owned()));
    result.map(drop).map_err(SystemError::Rejected)
}

async fn scatter_here(env: &Environment, span: KeySpan) -> Result<()> {
    let Some(placement) = &env.placement else { return Ok(()) };
    placement.scatter(span, env.deadline()).await.map(drop).map_err(|error| SystemError::Rejected(error.to_string()))
}
