//! The nodes' own runners do not know the kind that these tests use, so each test starts its own runners on the nodes'
//! routers. Aborting a runner is, to the rest of the cluster, the same as a crash of its node.

use std::time::Duration;

use flotilla_client::Reason;
use flotilla_kv::KvError;
use flotilla_node::system::System;
use flotilla_proto::v1::{EventsRequest, JobControl};
use flotilla_system::jobs::{
    Control, Job, JobContext, JobId, JobKind, JobRunner, JobState, JobUpdate, Jobs, NewJob, RunnerConfig,
};
use flotilla_system::{SystemError, records};
use flotilla_types::{Key, NodeId};
use futures::future::BoxFuture;
use tokio::sync::{Mutex, mpsc};
use tokio_util::task::AbortOnDropHandle;

use super::{deadline, flotilla, soon, stop, system_of, two_nodes, wait_until};
use crate::test_node::{TestNode, single_node_client, start_initialized};

const HOUR: Duration = Duration::from_secs(3600);
const FAST: RunnerConfig = RunnerConfig {
    lease_duration: Duration::from_secs(3),
    poll_interval: Duration::from_millis(50),
    running_max: 1,
    owner_failures_max: u32::MAX,
};
/// A runner with this configuration notices nothing by polling.
const NEVER_POLLS: RunnerConfig = RunnerConfig { lease_duration: HOUR, poll_interval: HOUR, ..FAST };

/// A job that appends the numbers below its payload to a list, one for each instruction from the test. The list shows
/// whether every step took effect exactly once. The clean-up deletes it.
struct Count {
    /// `Ok` allows one step, and an error is returned from `resume`.
    instructions: Mutex<mpsc::UnboundedReceiver<Result<(), SystemError>>>,
    results: mpsc::UnboundedSender<Result<(), SystemError>>,
}

fn list_key(job: JobId) -> Key {
    records::key("test/count/", &[job.0])
}

impl JobKind for Count {
    fn resume<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(async move {
            let (key, total) = (&list_key(context.job().id), context.job().payload::<u32>()?);
            for n in context.job().checkpoint::<u32>()?.unwrap_or(0)..total {
                // Dropping the `Runner` closes the channels before the abort takes effect. That must not fail the job.
                let instruction = self.instructions.lock().await.recv().await;
                let Some(instruction) = instruction else { return std::future::pending().await };
                instruction?;
                let step = context.transact(|txn| async move {
                    let mut list: Vec<u32> = txn.get(key).await?.unwrap_or_default();
                    list.push(n);
                    txn.put(key, &list).await?;
                    JobUpdate::default().progress(f64::from(n + 1) / f64::from(total), "counting").checkpoint(&(n + 1))
                });
                let result = step.await;
                let _ = self.results.send(result.clone());
                result?;
            }
            Ok(())
        })
    }

    fn clean_up<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(context.transact(move |txn| async move {
            txn.delete(&list_key(context.job().id)).await?;
            Ok(JobUpdate::default().finish())
        }))
    }
}

/// A runner of `Count` jobs. Dropping it aborts the runner.
struct Runner {
    system: System,
    jobs: Jobs,
    instructions: mpsc::UnboundedSender<Result<(), SystemError>>,
    results: Mutex<mpsc::UnboundedReceiver<Result<(), SystemError>>>,
    _task: AbortOnDropHandle<()>,
}

impl Runner {
    async fn start(server: &TestNode, config: RunnerConfig) -> Self {
        let system = system_of(&server.node).await;
        let jobs = Jobs::new(system.router.clone(), system.events.clone());
        let ((instructions, receiver), (sender, results)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let mut runner = JobRunner::new(jobs.clone(), config);
        runner.register("count", Count { instructions: Mutex::new(receiver), results: sender });
        let _task = AbortOnDropHandle::new(tokio::spawn(runner.run()));
        Self { system, jobs, instructions, results: Mutex::new(results), _task }
    }

    async fn create(&self, total: u32) -> JobId {
        let created = records::transact(&self.system.router, deadline(&self.system), |txn| async move {
            self.jobs.create_in(&txn, NewJob::new("count", format!("count to {total}"), &total)?).await
        });
        created.await.unwrap().id
    }

    /// Allows one step and returns the result of its transaction.
    async fn step(&self) -> Result<(), SystemError> {
        self.instructions.send(Ok(())).unwrap();
        soon("a step", self.results.lock().await.recv()).await.unwrap()
    }

    /// Allows more steps than any job needs, because an interrupted step uses up its instruction.
    fn run_freely(&self) {
        (0..100).for_each(|_| self.instructions.send(Ok(())).unwrap());
    }

    async fn job(&self, id: JobId) -> Job {
        self.jobs.get(id, deadline(&self.system)).await.unwrap()
    }

    async fn wait_until(&self, id: JobId, what: &str, condition: impl Fn(&Job) -> bool) {
        wait_until(what, async || condition(&self.job(id).await)).await;
    }

    async fn list(&self, id: JobId) -> Option<Vec<u32>> {
        records::get(&self.system.router, &list_key(id), deadline(&self.system)).await.unwrap()
    }
}

fn owner(job: &Job) -> Option<NodeId> {
    job.lease.map(|lease| lease.node)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_jobs_of_one_user_leave_room_for_those_of_another() {
    let [first, second] = two_nodes().await;
    let runner = &Runner::start(&first, RunnerConfig { running_max: 4, ..FAST }).await;
    let mut ids = Vec::new();
    for user in ["eve", "eve", "eve", "eve", "ann"] {
        let created = records::transact(&runner.system.router, deadline(&runner.system), |txn| async move {
            runner.jobs.create_in(&txn, NewJob::new("count", "never finishes", &1)?.charged_to(Some(user))).await
        });
        ids.push(created.await.unwrap().id);
    }
    runner.wait_until(ids[4], "the job of the other user", |job| job.state == JobState::Running).await;
    assert_eq!(runner.job(ids[3]).await.state, JobState::Pending);
    for (user, kind, is_rejected) in [("eve", "count", true), ("eve", "other", false), ("ann", "count", false)] {
        let checked = runner.jobs.check_backlog(user, kind, 4, deadline(&runner.system)).await;
        assert_eq!(matches!(checked, Err(SystemError::Rejected(_))), is_rejected, "{user}, {kind}: {checked:?}");
    }
    stop([first, second]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_continues_on_another_node_after_its_owner_crashes() {
    let [first, second] = two_nodes().await;
    let one = Runner::start(&first, FAST).await;
    let id = one.create(5).await;
    one.step().await.unwrap();
    one.step().await.unwrap();
    let expires = one.job(id).await.lease.unwrap().expires;
    one.wait_until(id, "a renewal", |job| job.lease.is_some_and(|lease| lease.expires > expires)).await;
    drop(one);

    let two = Runner::start(&second, FAST).await;
    two.wait_until(id, "the adoption", |job| owner(job) == Some(NodeId(2))).await;
    assert_eq!(two.job(id).await.checkpoint::<u32>().unwrap(), Some(2));
    two.run_freely();
    assert_eq!(flotilla(&first.node, "jobs wait 1").await.1.lines().next(), Some("job 1 (count to 5): succeeded"));
    assert_eq!(two.list(id).await.unwrap(), [0, 1, 2, 3, 4]);
    let client = single_node_client(&first.node).await;
    let events = client.events(EventsRequest { job_id: Some(id.0), ..EventsRequest::default() }).await.unwrap();
    let mut kinds: Vec<_> = events.iter().map(|event| event.kind.as_str()).collect();
    kinds.dedup();
    assert_eq!(kinds, ["job.created", "job.running", "job.adopted", "job.succeeded"]);

    let unfinished = two.create(1000).await;
    two.jobs.trim(HOUR, deadline(&two.system)).await.unwrap();
    assert_eq!(client.jobs(10).await.unwrap().len(), 2);
    two.jobs.trim(Duration::ZERO, deadline(&two.system)).await.unwrap();
    assert_eq!(client.jobs(10).await.unwrap().iter().map(|job| job.job_id).collect::<Vec<_>>(), [unfinished.0]);
    assert_eq!(client.job(id.0).await.unwrap_err().reason(), Some(Reason::JobNotFound));
    drop(two);
    stop([first, second]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_owner_is_fenced() {
    let [first, second] = two_nodes().await;
    let one = Runner::start(&first, NEVER_POLLS).await;
    let id = one.create(3).await;
    one.step().await.unwrap();
    // Take the lease away behind the runner's back, as an expiry during a long pause of its process would.
    one.system.jobs.release_leases(deadline(&one.system)).await.unwrap();
    let two = Runner::start(&second, NEVER_POLLS).await;
    two.step().await.unwrap();

    assert_eq!(one.step().await, Err(SystemError::JobInterrupted));
    two.step().await.unwrap();
    two.wait_until(id, "success", |job| job.state == JobState::Succeeded).await;
    assert_eq!(two.list(id).await.unwrap(), [0, 1, 2]);
    drop((one, two));
    stop([first, second]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_can_be_paused_resumed_and_cancelled() {
    let server = start_initialized(|_| {}).await;
    let (runner, client) = (Runner::start(&server, NEVER_POLLS).await, single_node_client(&server.node).await);
    let control = async |id, control| runner.jobs.control(id, control, deadline(&runner.system)).await.unwrap();
    let id = runner.create(10).await;
    runner.step().await.unwrap();

    assert_eq!(flotilla(&server.node, "jobs pause 1").await, (0, "job 1 (count to 10): paused\n".to_owned()));
    let (code, printed) = flotilla(&server.node, "jobs wait 1 --max-wait 100ms").await;
    assert!(code == 2 && printed.contains("gave up after 100ms: job 1 has not finished"), "{printed}");
    assert_eq!(runner.step().await, Err(SystemError::JobInterrupted));
    runner.wait_until(id, "the release of the lease", |job| job.lease.is_none()).await;
    assert_eq!(control(id, Control::Resume).await.state, JobState::Pending);
    runner.step().await.unwrap();
    assert_eq!(runner.list(id).await.unwrap(), [0, 1]);

    client.control_job(id.0, JobControl::Cancel).await.unwrap();
    assert_eq!(runner.step().await, Err(SystemError::JobInterrupted));
    let (code, printed) = flotilla(&server.node, "jobs wait 1").await;
    assert_eq!((code, printed.lines().next()), (1, Some("job 1 (count to 10): cancelled")));
    assert_eq!(runner.list(id).await, None, "the clean-up ran");
    assert_eq!(client.control_job(id.0, JobControl::Resume).await.unwrap_err().reason(), Some(Reason::WrongState));
    drop(runner);
    stop([server]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_permanent_error_fails_a_job() {
    let server = start_initialized(|_| {}).await;
    let runner = Runner::start(&server, NEVER_POLLS).await;
    let (id, next) = (runner.create(10).await, runner.create(10).await);
    runner.step().await.unwrap();
    runner.instructions.send(Err(KvError::Unavailable { range: None, message: "down".to_owned() }.into())).unwrap();
    runner.wait_until(id, "the retry", |job| job.progress.status == "retrying after an error: unavailable: down").await;
    runner.step().await.unwrap();
    assert_eq!(runner.list(id).await.unwrap(), [0, 1]);
    assert_eq!(runner.job(next).await.state, JobState::Pending, "the runner has room for one job");

    runner.instructions.send(Err(SystemError::Rejected("impossible".to_owned()))).unwrap();
    runner.wait_until(next, "the next job to start", |job| job.state == JobState::Running).await;
    let failed = runner.job(id).await;
    assert_eq!((failed.state, failed.error.as_deref()), (JobState::Failed, Some("impossible")));
    assert_eq!(runner.list(id).await, None, "the clean-up ran");
    drop(runner);
    stop([server]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_moves_at_once_when_its_lease_is_released() {
    let [first, second] = two_nodes().await;
    let config = RunnerConfig { lease_duration: HOUR, ..FAST };
    let one = Runner::start(&first, config).await;
    let id = one.create(10).await;
    one.step().await.unwrap();
    let two = Runner::start(&second, config).await;
    one.jobs.set_adopting(false);
    two.wait_until(id, "the adoption", |job| owner(job) == Some(NodeId(2))).await;

    drop(two);
    one.jobs.set_adopting(true);
    // A node's own shutdown has only a second for this, which a busy machine may miss.
    let leaving = second.node.system().unwrap();
    leaving.jobs.release_leases(deadline(&leaving)).await.unwrap();
    one.step().await.unwrap();
    assert_eq!(one.list(id).await.unwrap(), [0, 1]);
    drop(one);
    stop([first, second]).await;
}
