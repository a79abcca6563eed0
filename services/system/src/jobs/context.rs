//! The interface between the framework and the code of a job.

use std::time::Duration;

use flotilla_kv::Router;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::job::{Job, Progress, to_json};
use super::store::Jobs;
use crate::SystemError;
use crate::events::{Event, EventLog};
use crate::records::{self, Transaction};

/// Time limit for a transaction that updates a job's record.
pub(super) const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);

/// The code of one kind of job.
///
/// Both methods may be called any number of times, on any node, and their futures may be dropped at any `await`. A
/// former owner can overlap briefly with the next one. Every effect must therefore be idempotent, or be written through
/// [`JobContext::transact`].
///
/// After a [transient](SystemError::is_transient) error, the method is called again with backoff. Any other error
/// fails the job.
pub trait JobKind: Send + Sync + 'static {
    /// Does the job's work, starting from the checkpoint in [`JobContext::job`]. The job succeeds when this returns.
    fn resume<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>>;

    /// Undoes what a cancelled or failed job has left behind, including the effects of the transaction that created
    /// it: the job may never have started. [`Job::error`] is set if the job failed.
    fn clean_up<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>>;
}

/// A change that a job makes to its own record. The default changes nothing.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct JobUpdate {
    checkpoint: Option<Value>,
    progress: Option<Progress>,
    forbids_cancel: bool,
    finished: bool,
}

impl JobUpdate {
    /// Replaces the checkpoint. Keep it small: every node polls the unfinished jobs.
    ///
    /// # Errors
    /// Returns `Invalid` if `checkpoint` has no JSON representation.
    pub fn checkpoint(self, checkpoint: &impl Serialize) -> Result<Self, SystemError> {
        Ok(Self { checkpoint: Some(to_json(checkpoint)?), ..self })
    }

    /// Reports the completed share of the work, from 0 to 1, and what the job is doing.
    #[must_use]
    pub fn progress(self, fraction: f64, status: impl Into<String>) -> Self {
        // JSON cannot represent NaN, which is the result of 0 done out of 0.
        let fraction = if fraction.is_nan() { 0.0 } else { fraction.clamp(0.0, 1.0) };
        Self { progress: Some(Progress { fraction, status: status.into() }), ..self }
    }

    /// Makes the job reject all later requests to cancel it. It can still be paused, and it can still fail.
    #[must_use]
    pub fn forbid_cancel(self) -> Self {
        Self { forbids_cancel: true, ..self }
    }

    /// Gives the job its final state, atomically with the other writes of the transaction. This must be the last thing
    /// that `resume` or `clean_up` does.
    #[must_use]
    pub fn finish(self) -> Self {
        Self { finished: true, ..self }
    }
}

/// What one call of a [`JobKind`] method works with.
pub struct JobContext {
    pub(super) jobs: Jobs,
    pub(super) job: Job,
    /// Scans in the background.
    pub(super) router: Router,
}

impl JobContext {
    /// Returns the job's record as of the start of this call.
    #[must_use]
    pub const fn job(&self) -> &Job {
        &self.job
    }

    /// Returns the node's router, which also provides the clock. Its scans have background priority.
    #[must_use]
    pub const fn router(&self) -> &Router {
        &self.router
    }

    /// Returns the node's event log.
    #[must_use]
    pub const fn events(&self) -> &EventLog {
        &self.jobs.events
    }

    /// Returns the node's handle to all jobs.
    #[must_use]
    pub const fn jobs(&self) -> &Jobs {
        &self.jobs
    }

    /// Reads the current checkpoint, such as one that the body of [`JobContext::transact`] has computed.
    ///
    /// # Errors
    /// Returns `JobInterrupted` if the job must stop. Also fails if the record is unavailable or corrupt.
    pub async fn stored_checkpoint<T: DeserializeOwned>(&self) -> Result<Option<T>, SystemError> {
        let job = self.jobs.get(self.job.id, self.router().clock().mono() + UPDATE_TIMEOUT).await?;
        let continues = job.is_owned_at(self.job.epoch) && job.state == self.job.state;
        if continues { job.checkpoint() } else { Err(SystemError::JobInterrupted) }
    }

    /// Stores a checkpoint or progress.
    ///
    /// # Errors
    /// See [`JobContext::transact`].
    pub async fn update(&self, update: JobUpdate) -> Result<(), SystemError> {
        self.transact(|_| std::future::ready(Ok(update.clone()))).await
    }

    /// Stores an update, and records `events` about this job in the same transaction.
    ///
    /// # Errors
    /// See [`JobContext::transact`].
    pub async fn update_with_events(&self, update: JobUpdate, events: &[Event]) -> Result<(), SystemError> {
        let update = &update;
        let record = |txn: Transaction| async move {
            for event in events {
                self.events().append(&txn, Event { job: Some(self.job.id.0), ..event.clone() }).await?;
            }
            Ok(update.clone())
        };
        self.transact(record).await
    }

    /// Runs `body` in a transaction that commits only if this node still owns the job and the job has not been paused
    /// or cancelled. The update that `body` returns is stored in the same transaction. As in [`records::transact`],
    /// `body` may run more than once.
    ///
    /// # Errors
    /// Returns `JobInterrupted` if the job must stop, and otherwise the errors of [`records::transact`]. Return them
    /// from the job: after an ambiguous error, only the next call sees which checkpoint is stored.
    pub async fn transact<F>(&self, body: impl Fn(Transaction) -> F) -> Result<(), SystemError>
    where
        F: Future<Output = Result<JobUpdate, SystemError>>,
    {
        let (router, body) = (self.router(), &body);
        records::transact(router, router.clock().mono() + UPDATE_TIMEOUT, |txn| async move {
            let before = self.jobs.lock_owned(&txn, self.job.id, self.job.epoch).await?;
            if before.state != self.job.state {
                return Err(SystemError::JobInterrupted);
            }
            let JobUpdate { checkpoint, progress, forbids_cancel, finished } = body(txn.share()).await?;
            let mut job = before.clone();
            job.checkpoint = checkpoint.or(job.checkpoint);
            if job.checkpoint != before.checkpoint {
                job.checkpoint_epoch = job.epoch;
            }
            job.progress = progress.unwrap_or(job.progress);
            job.cancel_forbidden |= forbids_cancel;
            if finished {
                job.finish(records::now(router));
            }
            self.jobs.save(&txn, Some(&before), &job).await
        })
        .await
    }
}
