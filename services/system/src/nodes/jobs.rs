//! The drain and decommission jobs. They move nothing themselves: they wait for the placement driver and report its
//! progress, so they can continue on any node at any time.

use std::sync::Arc;
use std::time::Duration;

use flotilla_placement::Membership;
use flotilla_types::StoreId;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::progress::{DriverProgress, Remaining, ranges_on, some_ranges};
use super::record::{Entry, Memberships};
use crate::SystemError;
use crate::jobs::{JobContext, JobKind, JobRunner, JobUpdate, counted};

/// The names of the job kinds.
pub(super) const DRAIN: &str = "drain";
pub(super) const DECOMMISSION: &str = "decommission";

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const DRIVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for reading the addressing records of all ranges.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(120);
/// Pause before the addressing records are read again, which is expensive in a large cluster.
const VERIFY_INTERVAL: Duration = Duration::from_secs(2);

/// The arguments of both kinds of job.
#[derive(Serialize, Deserialize)]
pub(super) struct Payload {
    pub(super) store: StoreId,
}

/// Registers the code of the drain and decommission jobs.
pub fn register_jobs(runner: &mut JobRunner, driver: &Arc<dyn DriverProgress>) {
    runner.register(DRAIN, Drain(Arc::clone(driver)));
    runner.register(DECOMMISSION, Decommission(Arc::clone(driver)));
}

/// Succeeds when its node leads no range. The node stays draining.
struct Drain(Arc<dyn DriverProgress>);

impl JobKind for Drain {
    fn resume<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(async move {
            let leaders = |left: &Remaining| (left.membership == Membership::Draining).then_some(left.leaders);
            Watcher::new(context, &*self.0)?.wait_until_none("leader", leaders).await?;
            context.update(JobUpdate::default().progress(1.0, "the node leads no range").finish()).await
        })
    }

    fn clean_up<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(reactivate(context))
    }
}

/// Removes its node from the cluster when no range has a replica on it.
struct Decommission(Arc<dyn DriverProgress>);

impl JobKind for Decommission {
    fn resume<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(async move {
            let (mut watcher, clock) = (Watcher::new(context, &*self.0)?, context.router().clock());
            let replicas = |left: &Remaining| {
                matches!(left.membership, Membership::Decommissioning { .. }).then_some(left.replicas)
            };
            loop {
                watcher.wait_until_none("replica", replicas).await?;
                // Removal cannot be undone, so it does not rest on the driver's view alone.
                let listed = ranges_on(context.router(), watcher.store, clock.mono() + VERIFY_TIMEOUT).await?;
                if listed.is_empty() {
                    return remove(context, watcher.store).await;
                }
                let ranges = some_ranges(listed.len() as u64, &listed);
                watcher.report(format!("waiting for the addressing records of {ranges} to be updated")).await?;
                clock.sleep(VERIFY_INTERVAL).await;
            }
        })
    }

    fn clean_up<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(reactivate(context))
    }
}

/// Marks `store` as removed and finishes the job, in one transaction.
async fn remove(context: &JobContext, store: StoreId) -> Result<(), SystemError> {
    let job = context.job().id;
    let finish = context.transact(|txn| async move {
        let mut record = Memberships::lock(&txn).await?;
        if record.entry(store).is_none_or(|entry| entry.job != job) {
            return Err(SystemError::Rejected(format!("node {} is no longer decommissioned by this job", store.0)));
        }
        let removed = Entry { membership: Membership::Removed, job, boot: None };
        record.set(&txn, context.events(), store, Some(removed), "after its last replica").await?;
        Ok(JobUpdate::default().progress(1.0, "the node was removed").finish())
    });
    finish.await
}

/// Makes the node of a cancelled or failed job active, unless a later request has changed its membership.
async fn reactivate(context: &JobContext) -> Result<(), SystemError> {
    let job = context.job();
    let Payload { store } = job.payload()?;
    let cause = &format!("because job {} {}", job.id, if job.error.is_some() { "failed" } else { "was cancelled" });
    let finish = context.transact(|txn| async move {
        let mut record = Memberships::lock(&txn).await?;
        if record.entry(store).is_some_and(|entry| entry.job == job.id) {
            record.set(&txn, context.events(), store, None, cause).await?;
        }
        Ok(JobUpdate::default().finish())
    });
    finish.await
}

/// Follows the driver's work on one store, and stores it as the job's progress.
struct Watcher<'a> {
    context: &'a JobContext,
    driver: &'a dyn DriverProgress,
    store: StoreId,
    /// The highest count seen so far, from which the completed fraction is computed. This is the job's checkpoint.
    total: u64,
    fraction: f64,
    /// The status that the job's record holds.
    reported: String,
}

impl<'a> Watcher<'a> {
    fn new(context: &'a JobContext, driver: &'a dyn DriverProgress) -> Result<Self, SystemError> {
        let job = context.job();
        let (Payload { store }, total) = (job.payload()?, job.checkpoint()?.unwrap_or(0));
        Ok(Self {
            context,
            driver,
            store,
            total,
            fraction: job.progress.fraction,
            reported: job.progress.status.clone(),
        })
    }

    /// Waits until `count` returns zero. It returns `None` while the driver does not act on the job's request yet.
    ///
    /// There is no deadline: a blocked job waits for an administrator to remove the obstacle or to cancel it.
    async fn wait_until_none(
        &mut self,
        noun: &str,
        count: impl Fn(&Remaining) -> Option<u64>,
    ) -> Result<(), SystemError> {
        let clock = self.context.router().clock();
        loop {
            let remaining = self.driver.remaining(self.store, clock.mono() + DRIVER_TIMEOUT).await;
            let status = match remaining.map(|remaining| (count(&remaining), remaining.blocked)) {
                Ok((Some(0), _)) => return Ok(()),
                Ok((Some(left), blocked)) => {
                    self.total = self.total.max(left);
                    self.fraction = 1.0 - left as f64 / self.total as f64;
                    let blocked: String = blocked.iter().map(|obstacle| format!("; blocked for {obstacle}")).collect();
                    format!("{} left{blocked}", counted(left, noun))
                }
                Ok((None, _)) => "waiting for the placement driver".to_owned(),
                Err(reason) => format!("waiting for the placement driver: {reason}"),
            };
            self.report(status).await?;
            clock.sleep(POLL_INTERVAL).await;
        }
    }

    /// Stores `status` if it has changed, so that a blocked job writes nothing.
    async fn report(&mut self, status: String) -> Result<(), SystemError> {
        if status != self.reported {
            self.context.update(JobUpdate::default().checkpoint(&self.total)?.progress(self.fraction, &status)).await?;
            self.reported = status;
        }
        Ok(())
    }
}
