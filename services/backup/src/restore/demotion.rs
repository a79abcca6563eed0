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
use crate::{BackupId, Result, schedule};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const WAITING: &str = "waiting for the continuous backup: see its job in `flotilla jobs ls`";

pub(crate) struct DemotionJob(pub(crate) Arc<Environment>);

impl DemotionJob {
    /// Returns all ranges but those that the cluster needs to run, and to be administered.
    fn ranges(&self, context: &JobContext) -> Destination<'_> {
        Destination { env: &self.0, job: context.job().id, spans: vec![KeySpan { start: keys::SQL, end: Key::MAX }] }
    }

    /// Returns the time up to which all continuous backups have the changes, or `None` if there are none.
    async fn oldest_log_end(&self) -> Result<Option<Timestamp>> {
        let schedules = schedule::read(&self.0.router, self.0.deadline()).await?;
        Ok(schedules.values().filter(|it| it.options.continuous).map(|it| it.log_end.unwrap_or_default()).min())
    }

    async fn run(&self, context: &JobContext) -> Result<()> {
        let (env, update) = (&self.0, JobUpdate::default());
        let at: BackupId = if let Some(at) = context.job().checkpoint()? {
            at
        } else {
            context
                .update(update.clone().progress(0.0, "waiting for open transactions: see `flotilla txn ls`"))
                .await?;
            self.ranges(context).make_read_only().await?;
            let at = choose_end(env).await?;
            context.update(update.clone().checkpoint(&at)?.progress(0.5, WAITING)).await?;
            at
        };
        while self.oldest_log_end().await?.is_none_or(|end| end < at.timestamp()) {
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
        if context.stored_checkpoint::<BackupId>().await?.is_some() {
            let cancelled = self.0.now();
            let status = "waiting for the continuous backup to tell standbys that the demotion is undone";
            context.update(JobUpdate::default().progress(0.0, status)).await?;
            while self.oldest_log_end().await?.is_some_and(|end| end <= cancelled) {
                self.0.router.clock().sleep(POLL_INTERVAL).await;
            }
            if self.oldest_log_end().await?.is_none() {
                outcome += ", but no backup tells its standbys so: promoting one would lose the writes from now on";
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
