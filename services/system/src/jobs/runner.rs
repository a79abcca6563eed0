//! Adopts jobs and runs them under a lease.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::time::Duration;

use flotilla_kv::{Backoff, TxnOwner};
use flotilla_types::budget::{Budget, Consumer, Reservation};
use flotilla_types::{WorkClass, nanoseconds};
use futures::future::select;
use futures::{FutureExt, StreamExt, stream};
use tracing::Instrument;

use super::context::{JobContext, JobKind, JobUpdate, UPDATE_TIMEOUT};
use super::job::{Job, JobId, JobState, Lease, UNFINISHED};
use super::store::Jobs;
use crate::{SystemError, records};

const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// The time for which an owner must run a job to show that the job did not cause the failures of earlier owners.
const PROBATION: Duration = Duration::from_secs(600);

/// The limits and intervals of a [`JobRunner`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunnerConfig {
    /// How long a lease lasts, and so how long the jobs of a crashed node stand still. Renewed after a third of it.
    pub lease_duration: Duration,
    /// How often the node looks for jobs to adopt, and checks whether its own have been paused or cancelled.
    pub poll_interval: Duration,
    /// The maximum number of jobs of each kind that the node runs at a time. Must not be zero. With a limit for all
    /// kinds together, long index builds could keep a drain from starting. A [`Job::user`] gets a share of it.
    pub running_max: usize,
    /// The number of [`Job::failed_owners`] at which this node pauses a job instead of adopting it. A job that crashes
    /// its node would otherwise crash every node in turn, for ever. The limit is three times as high for a job that
    /// keeps storing checkpoints.
    pub owner_failures_max: u32,
}

impl Default for RunnerConfig {
    fn default() -> Self {
        Self {
            lease_duration: Duration::from_secs(15),
            poll_interval: Duration::from_secs(2),
            running_max: 16,
            owner_failures_max: 3,
        }
    }
}

/// Runs jobs on one node. It leaves jobs of unregistered kinds to other nodes, which may run a newer version.
pub struct JobRunner {
    jobs: Jobs,
    config: RunnerConfig,
    kinds: BTreeMap<&'static str, RegisteredKind>,
}

struct RegisteredKind {
    code: Box<dyn JobKind>,
    /// The number of jobs of this kind that the runner has adopted and still runs. Only the runner's task uses it.
    running: Budget,
}

impl RegisteredKind {
    /// Counts `job` as running, unless that would exceed the limit or its user's share. A user can make jobs wait for
    /// an open transaction, and could otherwise keep all other jobs of the kind from starting.
    fn reserve(&self, job: &Job) -> Option<Reservation> {
        if self.running.used() >= self.running.limit() {
            return None;
        }
        if let Some(user) = &job.user {
            return self.running.share(&Consumer::user(user, false)).try_reserve(1).ok();
        }
        let mut slot = self.running.share(&Consumer::Node).reservation();
        slot.resize(1);
        Some(slot)
    }
}

impl JobRunner {
    /// Returns a runner without kinds. There must be at most one for `jobs` and its clones.
    #[must_use]
    pub fn new(jobs: Jobs, config: RunnerConfig) -> Self {
        assert!(config.running_max > 0, "a job runner needs room for at least one job");
        Self { jobs, config, kinds: BTreeMap::new() }
    }

    /// Registers the code for jobs of kind `name`. The name is stored in job records, so it must never change.
    pub fn register(&mut self, name: &'static str, kind: impl JobKind) {
        // An alert on the increase of a counter would miss the first event of a series that did not exist before.
        metrics::counter!("flotilla_jobs_finished_total", "kind" => name, "state" => "failed").increment(0);
        let kind = RegisteredKind { code: Box::new(kind), running: Budget::new(self.config.running_max) };
        assert!(self.kinds.insert(name, kind).is_none(), "job kind {name} is registered twice");
    }

    /// Adopts and runs jobs for ever. They run inside this future, so dropping it stops them all.
    pub async fn run(self) {
        let runner = &self;
        // `adopt_any` limits the concurrency, so no job is adopted that cannot start.
        let adopted = stream::repeat(()).then(|()| runner.next_job());
        adopted.for_each_concurrent(None, |(job, slot)| runner.execute(job, slot)).await;
    }

    fn now(&self) -> u64 {
        records::now(&self.jobs.router)
    }

    fn deadline(&self) -> Duration {
        self.jobs.router.clock().mono() + UPDATE_TIMEOUT
    }

    fn new_lease(&self) -> Lease {
        Lease { node: self.jobs.events.node(), expires: self.now() + nanoseconds(self.config.lease_duration) }
    }

    /// Waits until this node has adopted a job.
    async fn next_job(&self) -> (Job, Reservation) {
        loop {
            match self.adopt_any().await {
                Ok(Some(adopted)) => return adopted,
                Ok(None) => {}
                Err(error) if error.is_transient() => tracing::debug!(%error, "cannot look for jobs; retrying"),
                Err(error) => tracing::error!(%error, "cannot look for jobs"),
            }
            select(self.jobs.runner.notified(), self.jobs.router.clock().sleep(self.config.poll_interval)).await;
        }
    }

    /// Adopts a job that needs an owner and whose kind is below its limit: the oldest among those whose user has the
    /// fewest running here. Starts no transaction if there is none.
    async fn adopt_any(&self) -> Result<Option<(Job, Reservation)>, SystemError> {
        let paused = metrics::gauge!("flotilla_jobs_paused_after_failures");
        if !self.jobs.runner.is_adopting() {
            paused.set(0.0);
            return Ok(None);
        }
        let mut jobs = self.jobs.unfinished(self.deadline()).await?;
        paused.set(jobs.iter().filter(|job| job.is_paused_after_failures()).count() as f64);
        self.correct_failed_owners(&jobs).await?;
        jobs.sort_by_cached_key(|job| self.running_for_user_of(job));
        for job in jobs {
            if let Some(kind) = self.kinds.get(job.kind.as_str())
                && job.is_adoptable(self.now())
                && let Some(slot) = kind.reserve(&job)
                && let Some(job) = self.adopt(job.id).await?
            {
                self.jobs.runner.adoptions.lock().insert((job.id, job.epoch));
                return Ok(Some((job, slot)));
            }
        }
        Ok(None)
    }

    /// Returns how many jobs of the kind of `job` this node runs for its user, or 0 if it has no user.
    fn running_for_user_of(&self, job: &Job) -> usize {
        let (Some(kind), Some(user)) = (self.kinds.get(job.kind.as_str()), &job.user) else { return 0 };
        kind.running.share(&Consumer::user(user, false)).held()
    }

    fn has_owned(&self, id: JobId, epoch: u64) -> bool {
        self.jobs.runner.adoptions.lock().contains(&(id, epoch))
    }

    /// Removes this node from the failed owners of the unfinished `jobs`, and forgets the adoptions that no longer
    /// matter.
    async fn correct_failed_owners(&self, jobs: &[Job]) -> Result<(), SystemError> {
        for job in jobs.iter().filter(|job| job.failed_owners.iter().any(|epoch| self.has_owned(job.id, *epoch))) {
            let id = job.id;
            records::transact(&self.jobs.router, self.deadline(), |txn| async move {
                let Some(before) = txn.get_for_update::<Job>(&id.key(UNFINISHED)).await? else { return Ok(()) };
                let mut job = before.clone();
                job.failed_owners.retain(|epoch| !self.has_owned(id, *epoch));
                self.jobs.save(&txn, Some(&before), &job).await
            })
            .await?;
        }
        let is_latest = |(id, epoch): &(JobId, u64)| jobs.iter().any(|job| job.id == *id && job.epoch <= *epoch);
        self.jobs.runner.adoptions.lock().retain(is_latest);
        Ok(())
    }

    /// Takes the lease of a job, unless another node was faster or the job must be paused. After an ambiguous commit,
    /// nobody runs the job until that lease expires.
    async fn adopt(&self, id: JobId) -> Result<Option<Job>, SystemError> {
        records::transact(&self.jobs.router, self.deadline(), |txn| async move {
            let (before, now) = (txn.get_for_update::<Job>(&id.key(UNFINISHED)).await?, self.now());
            let Some(before) = before.filter(|job| job.is_adoptable(now)) else { return Ok(None) };
            let mut job = before.clone();
            if !self.has_owned(id, job.epoch) {
                job.record_owner_failure(self.config.owner_failures_max);
            }
            if job.is_paused_after_failures() {
                let reason = job.progress.status.clone();
                txn.on_commit(move || tracing::error!(job = id.0, %reason, "paused a job")).await;
            } else {
                job.adopt(self.new_lease(), now);
            }
            self.jobs.save(&txn, Some(&before), &job).await?;
            Ok(job.lease.is_some().then_some(job))
        })
        .await
    }

    /// Runs an adopted job until it finishes, is paused, or is lost to another node.
    async fn execute(&self, job: Job, slot: Reservation) {
        let span = tracing::info_span!("job", id = job.id.0, kind = job.kind);
        let _running = RunningGauge::increment();
        let run = async {
            tracing::info!(epoch = job.epoch, state = job.state.as_str(), "adopted a job");
            match self.run_while_owned(job).await {
                Ok(()) | Err(SystemError::JobInterrupted) => {}
                Err(error) => tracing::info!(%error, "cannot renew the job's lease; it will be adopted again"),
            }
        };
        run.instrument(span).await;
        let was_at_limit = slot.share().available_within(usize::MAX) == 0;
        drop(slot);
        if was_at_limit {
            self.jobs.runner.notify();
        }
    }

    async fn run_while_owned(&self, mut job: Job) -> Result<(), SystemError> {
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        while job.lease.is_some() {
            let router = self.jobs.router.in_class(WorkClass::Background).owned_by(TxnOwner::Job(job.id.0));
            let context = JobContext { jobs: self.jobs.clone(), job, router };
            select(pin!(self.attempt(&context, &mut backoff)), pin!(self.keep_lease(&context.job))).await;
            // The job's code has stopped. Whatever the reason was, the stored record decides what happens next.
            let renew_or_release = |job: &mut Job| {
                let continues = job.state != JobState::Paused && self.jobs.runner.is_adopting();
                job.lease = continues.then(|| self.new_lease());
            };
            let Job { id, epoch, .. } = context.job;
            job = self.jobs.update_owned(id, epoch, self.deadline(), renew_or_release).await?;
            if job.checkpoint != context.job.checkpoint || job.state != context.job.state {
                backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
            }
        }
        Ok(())
    }

    /// Calls the job's code once and records the result. After a transient error, waits before it returns.
    async fn attempt(&self, context: &JobContext, backoff: &mut Backoff) {
        let job = &context.job;
        let recorded = match self.call(context).await {
            Ok(()) => context.update(JobUpdate::default().finish()).await,
            Err(error) if error.is_transient() || error == SystemError::JobInterrupted => Err(error),
            Err(error) => {
                tracing::warn!(%error, state = job.state.as_str(), "job failed");
                self.update_if_state_unchanged(job, |job| job.fail(&error.to_string(), self.now())).await
            }
        };
        let error = match recorded {
            Ok(()) | Err(SystemError::JobInterrupted) => return,
            Err(error) => error,
        };
        tracing::info!(%error, "job hit a transient error; retrying");
        metrics::counter!("flotilla_job_retries_total", "kind" => job.kind.clone()).increment(1);
        let report = |job: &mut Job| job.progress.status = format!("retrying after an error: {error}");
        // The status is only informative, and the cause of the error may well prevent this write too.
        let _ = self.update_if_state_unchanged(job, report).await;
        self.jobs.router.back_off(backoff).await;
    }

    /// Calls `resume` or `clean_up`. A panic fails the job: otherwise it would stop the runner of every node in turn.
    async fn call(&self, context: &JobContext) -> Result<(), SystemError> {
        let kind = &self.kinds[context.job.kind.as_str()].code;
        let call = async {
            match context.job.state {
                JobState::Cancelling => kind.clean_up(context).await,
                _ => kind.resume(context).await,
            }
        };
        let panicked = |_| Err(SystemError::Rejected("the job panicked; see the log of its node".to_owned()));
        AssertUnwindSafe(call).catch_unwind().await.unwrap_or_else(panicked)
    }

    /// Applies `change` to the stored record, unless its state is no longer that of `job`.
    async fn update_if_state_unchanged(&self, job: &Job, change: impl Fn(&mut Job)) -> Result<(), SystemError> {
        let change = |stored: &mut Job| {
            if stored.state == job.state {
                change(stored);
            }
        };
        self.jobs.update_owned(job.id, job.epoch, self.deadline(), change).await.map(drop)
    }

    /// Renews the lease of `job`, and returns when its code must stop: when its state or owner has changed, this node
    /// declines jobs, or the lease has expired because the system range is unreachable.
    async fn keep_lease(&self, job: &Job) {
        let clock = self.jobs.router.clock();
        let (mut lease, started) = (job.lease, clock.mono());
        let renew = |job: &mut Job| {
            job.lease = Some(self.new_lease());
            if clock.mono() >= started + PROBATION {
                job.failed_owners.clear();
            }
        };
        // HAZARD: with clock skew, this node may keep running the job after another has adopted it. The epoch check
        // then rejects its writes.
        let remaining = |lease: Lease| Duration::from_nanos(lease.expires.saturating_sub(self.now()));
        while let Some(held) = lease.filter(|lease| !remaining(*lease).is_zero() && self.jobs.runner.is_adopting()) {
            clock.sleep(self.config.poll_interval.min(remaining(held))).await;
            let deadline = clock.mono() + remaining(held);
            let stored = if remaining(held) < self.config.lease_duration * 2 / 3 {
                self.jobs.update_owned(job.id, job.epoch, deadline, renew).await
            } else {
                self.jobs.get(job.id, deadline).await
            };
            match stored {
                Ok(stored) if stored.is_owned_at(job.epoch) && stored.state == job.state => lease = stored.lease,
                Err(error) if error.is_transient() => tracing::debug!(%error, "cannot check the job's lease; retrying"),
                Ok(_) | Err(_) => return,
            }
        }
    }
}

/// Counts a job in `flotilla_jobs_running` for as long as it exists.
struct RunningGauge(metrics::Gauge);

impl RunningGauge {
    fn increment() -> Self {
        let gauge = metrics::gauge!("flotilla_jobs_running");
        gauge.increment(1);
        Self(gauge)
    }
}

impl Drop for RunningGauge {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}
