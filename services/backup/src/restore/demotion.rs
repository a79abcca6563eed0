//! The job that makes a primary reject writes for a planned switch to its standby. It never finishes: the cluster is
//! read-only for as long as the job exists, and cancelling it lets the cluster accept writes again.

use std::sync::Arc;
use std::time::Duration;

use flotilla_system::jobs::{JobContext, JobKind, JobUpdate};
use flotilla_types::{Key, KeySpan, Timestamp, keys};
use futures::future::BoxFuture;

use super::destination::Destination;
use crate::collection::format_time;
use crate::create::choose_end;
use crate::environment::Environment;
use crate::standby::Demotion;
use crate::{BackupLocation, Result, access, schedule};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const WAITING: &str = "waiting for the continuous backup: see its job in `flotilla jobs ls`";

pub(crate) struct DemotionJob(pub(crate) Arc<Environment>);

impl DemotionJob {
    /// Returns all ranges but those that the cluster needs to run, and to be administered.
    fn ranges(&self, context: &JobContext) -> Destination<'_> {
        Destination { env: &self.0, job: context.job().id, spans: vec![KeySpan { start: keys::SQL, end: Key::MAX }] }
    }

    async fn continuous_backups(&self) -> Result<Vec<BackupLocation>> {
        let schedules = schedule::read(&self.0.router, self.0.deadline()).await?;
        Ok(schedules.values().filter(|it| it.options.continuous).map(|it| it.options.location()).collect())
    }

    /// Returns whether all of `locations` can be restored to a time above `after`. This reads the storage, because the
    /// slot of a new log job is ahead of it.
    async fn have_passed(&self, locations: &[BackupLocation], after: Timestamp) -> bool {
        for location in locations {
            let reach = async {
                let collection = access::open_on_this_node(&self.0, location).await?;
                let (backups, log) = (collection.ids().await?, collection.log().await?);
                let backup = backups
                    .last()
                    .map(|id| id.timestamp())
                    .filter(|_| log.end().is_some_and(|end| end.timestamp() > after));
                Result::Ok(backup.map(|backup| log.reach(backup)))
            };
            // The log job reports the errors of the storage.
            if !reach.await.is_ok_and(|reach| reach > Some(after)) {
                return false;
            }
        }
        true
    }

    async fn run(&self, context: &JobContext) -> Result<()> {
        let (env, update) = (&self.0, JobUpdate::default());
        let at = if let Some(Demotion { at, .. }) = context.job().checkpoint()? {
            at
        } else {
            context
                .update(update.clone().progress(0.0, "waiting for open transactions: see `flotilla txn ls`"))
                .await?;
            self.ranges(context).make_read_only().await?;
            let urls = self.continuous_backups().await?.into_iter().map(|location| location.url).collect();
            let demotion = Demotion { at: choose_end(env).await?, urls };
            context.update(update.clone().checkpoint(&demotion)?.progress(0.5, WAITING)).await?;
            demotion.at
        };
        // A segment that ends after the checkpoint says that the cluster is demoted.
        let recorded = env.now().max(at.timestamp());
        loop {
            let locations = self.continuous_backups().await?;
            if !locations.is_empty() && self.have_passed(&locations, recorded).await {
                break;
            }
            env.router.clock().sleep(POLL_INTERVAL).await;
        }
        let status =
            format!("the cluster rejects writes, and its last one before {} is backed up", format_time(at.timestamp()));
        context.update(update.progress(1.0, status)).await?;
        std::future::pending().await
    }

    async fn undo(&self, context: &JobContext) -> Result<()> {
        // For as long as the newest segment says that the cluster is demoted, a standby takes it to have all writes.
        let mut outcome = "the cluster accepts writes again".to_owned();
        if let Some(Demotion { mut urls, .. }) = context.stored_checkpoint().await? {
            let cancelled = self.0.now().plus(self.0.router.clock().max_offset());
            let status = "waiting for the continuous backup to tell standbys that the demotion is undone";
            context.update(JobUpdate::default().progress(0.0, status)).await?;
            loop {
                let locations = self.continuous_backups().await?;
                if self.have_passed(&locations, cancelled).await {
                    urls.retain(|url| locations.iter().all(|location| location.url != *url));
                    break;
                }
                urls.extend(locations.into_iter().map(|location| location.url));
                self.0.router.clock().sleep(POLL_INTERVAL).await;
            }
            for url in urls {
                outcome +=
                    &format!("; the standbys of {url} do not know, so promoting one would lose the writes from now on");
            }
        }
        self.ranges(context).make_writable().await?;
        context.update(JobUpdate::default().progress(0.0, outcome)).await
    }
}

impl JobKind for DemotionJob {
    fn resume<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.run(context))
    }

    fn clean_up<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.undo(context))
    }
}
