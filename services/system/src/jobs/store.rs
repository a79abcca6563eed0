//! Creating, reading, controlling and deleting job records.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_types::{BatchOp, Row, Write, keys, nanoseconds};
use futures::task::AtomicWaker;
use parking_lot::Mutex;

use super::job::{Control, FINISHED, Job, JobId, JobState, NewJob, UNFINISHED};
use crate::SystemError;
use crate::events::{Event, EventLog};
use crate::records::{self, Order, Transaction};

/// Maximum number of records that one write of [`Jobs::trim`] deletes.
const TRIM_BATCH: usize = 256;
/// The assumed maximum number of jobs that the last surviving copy of the system range has missed.
const LOST_JOBS_MAX: u64 = 100_000;
/// The name of the record that holds the highest job id so far.
const LAST_ID: &str = "jobs/last_id";

/// One node's handle to the cluster's jobs. Cloning is cheap.
///
/// Unless stated otherwise, a method fails if the system range is unavailable or a record is corrupt.
#[derive(Clone)]
pub struct Jobs {
    pub(super) router: Router,
    pub(super) events: EventLog,
    pub(super) runner: Arc<RunnerSignals>,
}

/// What the handles of a node tell its runner.
#[derive(Default)]
pub(super) struct RunnerSignals {
    declines: AtomicBool,
    notified: AtomicBool,
    waker: AtomicWaker,
    /// See [`Jobs::adoptions`].
    pub(super) adoptions: Mutex<BTreeSet<(JobId, u64)>>,
}

impl RunnerSignals {
    pub(super) fn is_adopting(&self) -> bool {
        !self.declines.load(Ordering::Acquire)
    }

    pub(super) fn notify(&self) {
        self.notified.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Waits until there may be a job to adopt. A notification that arrived earlier is not lost.
    pub(super) fn notified(&self) -> impl Future<Output = ()> + Unpin {
        futures::future::poll_fn(|context| {
            self.waker.register(context.waker());
            if self.notified.swap(false, Ordering::AcqRel) { Poll::Ready(()) } else { Poll::Pending }
        })
    }
}

impl Jobs {
    /// Returns a handle for the node that `events` belongs to. Jobs run there only if it also has a
    /// [`JobRunner`](super::JobRunner).
    #[must_use]
    pub fn new(router: Router, events: EventLog) -> Self {
        Self { router, events, runner: Arc::default() }
    }

    /// Returns a handle whose events name `user` as their cause.
    #[must_use]
    pub fn for_user(&self, user: Option<&str>) -> Self {
        Self { events: self.events.for_user(user), ..self.clone() }
    }

    /// Sets whether this node adopts jobs. While it does not, it also stops those that it runs and releases their
    /// leases.
    pub fn set_adopting(&self, adopting: bool) {
        if self.runner.declines.swap(!adopting, Ordering::AcqRel) == adopting {
            self.runner.notify();
        }
    }

    /// Returns the jobs and epochs that this node has owned without failing, as far as the cluster may not know that.
    /// A node that shuts down keeps them for [`Jobs::add_adoptions`], because it may be unable to release its leases.
    #[must_use]
    pub fn adoptions(&self) -> Vec<(JobId, u64)> {
        self.runner.adoptions.lock().iter().copied().collect()
    }

    /// Adds the [adoptions](Jobs::adoptions) of this node's previous process, which has shut down in order.
    pub fn add_adoptions(&self, adoptions: Vec<(JobId, u64)>) {
        self.runner.adoptions.lock().extend(adoptions);
    }

    /// Creates a job as part of `txn`. This node looks for work as soon as the transaction commits.
    ///
    /// For a request that can be repeated after an ambiguous error, first look for the job with
    /// [`Jobs::unfinished_in`], or store its id in a record of your own.
    ///
    /// # Errors
    /// Fails if a transaction step fails.
    pub async fn create_in(&self, txn: &Transaction, new: NewJob) -> Result<Job, SystemError> {
        let counter = keys::system(LAST_ID);
        let id = txn.get_for_update::<u64>(&counter).await?.unwrap_or(0) + 1;
        txn.put(&counter, &id).await?;
        let job = Job::new(JobId(id), new, records::now(&self.router));
        self.save(txn, None, &job).await?;
        Ok(job)
    }

    /// Skips the ids of the jobs that a recovery from a lost quorum may have lost. Ranges remember the last restore job
    /// that used them, and reject lower ids. `base` is higher in each recovery, and at least a million.
    pub(crate) async fn skip_lost_ids(&self, txn: &Transaction, base: u64) -> Result<(), SystemError> {
        let counter = keys::system(LAST_ID);
        let last = txn.get_for_update::<u64>(&counter).await?.unwrap_or(0);
        txn.put(&counter, &base.max(last + LOST_JOBS_MAX)).await
    }

    /// Pauses, resumes or cancels a job, and returns its new record. Once this returns, a paused or cancelled job
    /// commits no further checkpoint. Repeating a request has no effect.
    ///
    /// # Errors
    /// Returns `JobNotFound` if there is no such job, and `Rejected` if its state does not allow the request.
    pub async fn control(&self, id: JobId, control: Control, deadline: Duration) -> Result<Job, SystemError> {
        records::transact(&self.router, deadline, |txn| async move { self.control_in(&txn, id, control).await }).await
    }

    /// Does the same as [`Jobs::control`], as part of `txn`.
    ///
    /// # Errors
    /// See [`Jobs::control`].
    pub async fn control_in(&self, txn: &Transaction, id: JobId, control: Control) -> Result<Job, SystemError> {
        let before: Job = match txn.get_for_update(&id.key(UNFINISHED)).await? {
            Some(job) => job,
            None => txn.get(&id.key(FINISHED)).await?.ok_or(SystemError::JobNotFound(id.0))?,
        };
        let mut job = before.clone();
        job.control(control)?;
        self.save(txn, Some(&before), &job).await?;
        Ok(job)
    }

    /// Reads a job.
    ///
    /// # Errors
    /// Returns `JobNotFound` if there is no such job.
    pub async fn get(&self, id: JobId, deadline: Duration) -> Result<Job, SystemError> {
        find_job(&self.router, id, deadline).await?.ok_or(SystemError::JobNotFound(id.0))
    }

    /// Returns the unfinished jobs in order of id. This writes nothing and does not wake the system range.
    ///
    /// # Errors
    /// See [`Jobs`].
    pub async fn unfinished(&self, deadline: Duration) -> Result<Vec<Job>, SystemError> {
        records::scan(&self.router, records::span(UNFINISHED), deadline).await
    }

    /// Checks that `user` has fewer than `max` unfinished jobs of `kind`. This is not part of the transaction that
    /// creates the next one, so concurrent requests can each exceed the limit by one.
    ///
    /// # Errors
    /// Returns `Rejected` if the user has too many. See also [`Jobs`].
    pub async fn check_backlog(
        &self,
        user: &str,
        kind: &str,
        max: usize,
        deadline: Duration,
    ) -> Result<(), SystemError> {
        let jobs = self.unfinished(deadline).await?;
        let count = jobs.iter().filter(|job| job.kind == kind && job.user.as_deref() == Some(user)).count();
        if count < max {
            return Ok(());
        }
        Err(SystemError::Rejected(format!(
            "user {user} has {count} unfinished jobs of kind {kind}: end open transactions, and retry later"
        )))
    }

    /// Returns the unfinished jobs in order of id, as part of `txn`.
    ///
    /// # Errors
    /// See [`Jobs`].
    pub async fn unfinished_in(&self, txn: &Transaction) -> Result<Vec<Job>, SystemError> {
        txn.scan(records::span(UNFINISHED)).await
    }

    /// Returns all unfinished jobs and the newest `finished_max` finished ones, in order of id.
    ///
    /// # Errors
    /// See [`Jobs`].
    pub async fn list(&self, finished_max: usize, deadline: Duration) -> Result<Vec<Job>, SystemError> {
        let mut jobs: BTreeMap<_, _> = self.unfinished(deadline).await?.into_iter().map(|job| (job.id, job)).collect();
        let mut finished = 0;
        let collect = |row: &Row| {
            if finished == finished_max {
                return Ok(ControlFlow::Break(()));
            }
            let job: Job = records::decode(row)?;
            jobs.insert(job.id, job);
            finished += 1;
            Ok(ControlFlow::Continue(()))
        };
        records::visit(&self.router, records::span(FINISHED), Order::Descending, deadline, collect).await?;
        Ok(jobs.into_values().collect())
    }

    /// Deletes the jobs that finished more than `retention` ago. Writes nothing if there are none.
    ///
    /// # Errors
    /// See [`Jobs`]. Some of the jobs may have been deleted.
    pub async fn trim(&self, retention: Duration, deadline: Duration) -> Result<(), SystemError> {
        let cutoff = records::now(&self.router).saturating_sub(nanoseconds(retention));
        let mut expired = Vec::new();
        let collect = |row: &Row| {
            if records::decode::<Job>(row)?.finished.is_some_and(|finished| finished < cutoff) {
                expired.push(BatchOp::Delete { key: row.key.detached() });
            }
            Ok(ControlFlow::Continue(()))
        };
        records::visit(&self.router, records::span(FINISHED), Order::Ascending, deadline, collect).await?;
        // No transaction is needed, because the record of a finished job never changes.
        for ops in expired.chunks(TRIM_BATCH) {
            self.router.write(self.router.request_id()?, Write::Batch { ops: ops.to_vec() }, deadline).await?;
        }
        Ok(())
    }

    /// Gives up this node's leases, so that other nodes need not wait for them to expire. Call this at shutdown, after
    /// the runner has been dropped.
    ///
    /// # Errors
    /// See [`Jobs`]. The remaining leases expire by themselves.
    pub async fn release_leases(&self, deadline: Duration) -> Result<(), SystemError> {
        for job in self.unfinished(deadline).await? {
            if job.lease.is_some_and(|lease| lease.node == self.events.node()) {
                match self.update_owned(job.id, job.epoch, deadline, |job| job.lease = None).await {
                    Ok(_) | Err(SystemError::JobInterrupted) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// Locks and returns a job's record, or fails with `JobInterrupted` unless the owner at `epoch` still owns it.
    pub(super) async fn lock_owned(&self, txn: &Transaction, id: JobId, epoch: u64) -> Result<Job, SystemError> {
        let job: Option<Job> = txn.get_for_update(&id.key(UNFINISHED)).await?;
        job.filter(|job| job.is_owned_at(epoch)).ok_or(SystemError::JobInterrupted)
    }

    /// Changes a job's record on behalf of its owner at `epoch`, and returns the new record.
    pub(super) async fn update_owned(
        &self,
        id: JobId,
        epoch: u64,
        deadline: Duration,
        change: impl Fn(&mut Job),
    ) -> Result<Job, SystemError> {
        let change = &change;
        records::transact(&self.router, deadline, |txn| async move {
            let before = self.lock_owned(&txn, id, epoch).await?;
            let mut job = before.clone();
            change(&mut job);
            self.save(&txn, Some(&before), &job).await?;
            Ok(job)
        })
        .await
    }

    /// Writes `job` if it differs from `before`, with an event if it has a new state or a new owner.
    pub(super) async fn save(&self, txn: &Transaction, before: Option<&Job>, job: &Job) -> Result<(), SystemError> {
        if before == Some(job) {
            return Ok(());
        }
        txn.put(&job.key(), job).await?;
        if job.state.is_finished() {
            txn.delete(&job.id.key(UNFINISHED)).await?;
            let labels = [("kind", job.kind.clone()), ("state", job.state.as_str().to_owned())];
            txn.on_commit(move || metrics::counter!("flotilla_jobs_finished_total", &labels).increment(1)).await;
        } else if job.lease.is_none() && job.state != JobState::Paused {
            let runner = Arc::clone(&self.runner);
            txn.on_commit(move || runner.notify()).await;
        }
        let verb = match before {
            None => "created",
            Some(before) if before.state != job.state => job.state.as_str(),
            Some(before) if before.epoch != job.epoch => "adopted",
            Some(_) => return Ok(()),
        };
        let reason = if job.is_paused_after_failures() { Some(&job.progress.status) } else { job.error.as_ref() };
        let reason = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
        let event = Event::new(format!("job.{verb}"), format!("job {} ({}) {verb}{reason}", job.id, job.description));
        self.events.append(txn, Event { job: Some(job.id.0), ..event }).await
    }
}

/// Reads a job, unless it does not exist.
pub(crate) async fn find_job(router: &Router, id: JobId, deadline: Duration) -> Result<Option<Job>, SystemError> {
    // Read in the direction in which records move, so that a job that finishes meanwhile is not missed.
    match unfinished_job(router, id, deadline).await? {
        Some(job) => Ok(Some(job)),
        None => records::get(router, &id.key(FINISHED), deadline).await,
    }
}

/// Reads a job, unless it has finished or does not exist.
pub(crate) async fn unfinished_job(router: &Router, id: JobId, deadline: Duration) -> Result<Option<Job>, SystemError> {
    records::get(router, &id.key(UNFINISHED), deadline).await
}
