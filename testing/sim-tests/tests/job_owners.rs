//! Jobs whose owners stop, with and without releasing their leases.

use std::pin::pin;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_sim::Cluster;
use flotilla_system::events::{self, EventFilter, EventLog};
use flotilla_system::jobs::{
    Control, Job, JobContext, JobId, JobKind, JobRunner, JobState, Jobs, NewJob, RunnerConfig,
};
use flotilla_system::{SystemError, records};
use flotilla_types::StoreId;
use futures::future::{BoxFuture, select};

const TIMEOUT: Duration = Duration::from_secs(600);
/// Long enough for the lease of the previous owner to expire, and for a runner to notice that.
const OWNER_LIFETIME: Duration = Duration::from_secs(20);
const JOB: JobId = JobId(1);

struct Endless;

impl JobKind for Endless {
    fn resume<'a>(&'a self, _: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(std::future::pending())
    }

    fn clean_up<'a>(&'a self, _: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(async { Ok(()) })
    }
}

fn jobs_of(router: &Router) -> Jobs {
    Jobs::new(router.clone(), EventLog::new(router.clone(), StoreId(1).into()).0)
}

/// Runs a new job runner for a while, and returns the job's record after it has stopped.
async fn run_owner(jobs: &Jobs, router: &Router, is_orderly: bool, deadline: Duration) -> Job {
    let mut runner = JobRunner::new(jobs.clone(), RunnerConfig::default());
    runner.register("endless", Endless);
    select(pin!(runner.run()), router.clock().sleep(OWNER_LIFETIME)).await;
    if is_orderly {
        jobs.release_leases(deadline).await.unwrap();
    }
    jobs.get(JOB, deadline).await.unwrap()
}

async fn fail_owners(router: Router, deadline: Duration) {
    let jobs = &jobs_of(&router);
    let new = &NewJob::new("endless", "a test", &()).unwrap();
    records::transact(&router, deadline, |txn| async move { jobs.create_in(&txn, new.clone()).await }).await.unwrap();
    for epoch in 1..=4 {
        let job = run_owner(&jobs_of(&router), &router, true, deadline).await;
        assert_eq!((job.state, job.epoch, job.failed_owners.len()), (JobState::Running, epoch, 0));
    }
    for failures in 0..3 {
        let job = run_owner(&jobs_of(&router), &router, false, deadline).await;
        assert_eq!((job.state, job.failed_owners.len()), (JobState::Running, failures));
    }
    for _ in 0..2 {
        let job = run_owner(&jobs_of(&router), &router, false, deadline).await;
        assert_eq!((job.state, job.epoch), (JobState::Paused, 7));
        assert!(job.progress.status.contains("3 owners in a row failed"), "{job:?}");
    }
    let events = events::list(&router, &EventFilter::default(), 100, deadline).await.unwrap();
    assert!(events.iter().any(|event| event.kind == "job.paused" && event.message.contains("3 owners")), "{events:?}");

    jobs.control(JOB, Control::Resume, deadline).await.unwrap();
    let job = run_owner(&jobs_of(&router), &router, true, deadline).await;
    assert_eq!((job.state, job.epoch, job.failed_owners.len()), (JobState::Running, 8, 0));

    // A node shuts down without a quorum, and another one adopts its job before it has restarted.
    let stopped = jobs_of(&router);
    run_owner(&stopped, &router, false, deadline).await;
    assert_eq!(run_owner(&jobs_of(&router), &router, true, deadline).await.failed_owners, [9]);
    let restarted = jobs_of(&router);
    restarted.add_adoptions(stopped.adoptions());
    assert!(run_owner(&restarted, &router, true, deadline).await.failed_owners.is_empty());
}

#[test]
fn a_job_is_paused_when_its_owners_keep_failing_but_not_when_they_shut_down() {
    let mut cluster = Cluster::over_datacenters(1, 3, Duration::from_micros(200));
    let done = cluster.call(1, TIMEOUT, |router, deadline| async move {
        fail_owners(router, deadline).await;
        Ok(())
    });
    done.unwrap().result.unwrap();
}
