//! The part of a restore that makes it a standby (docs/design/backup.md, "Standbys").
//!
//! ```text
//!  first load ──► Following ◄──► Loading, one step after another
//!                     └────────► Loading, the last step ──► Publishing ──► BringingOnline
//! ```
//!
//! Between two steps, the ranges hold the primary's keys as of one time. A step is verified before it begins, and is
//! then always completed. No error fails the job after the first load, because that would delete the data.

use std::time::Duration;

use flotilla_kv::Backoff;
use flotilla_system::SystemError;
use flotilla_system::jobs::{JobContext, JobUpdate};
use flotilla_types::{ClusterVersion, SafetyRule, Timestamp};
use futures::TryStreamExt;

use super::checkpoint::{Checkpoint, Stage, Step};
use super::stages::{Restore, partitions_of, wait_for_clock};
use crate::collection::{Collection, DataFile, format_time};
use crate::environment::Environment;
use crate::payload::RestoreWork;
use crate::tasks::{Dispatcher, Work};
use crate::{BackupLocation, Result, Standby, StandbyState, access, standby};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often a standby checks the files that only a promotion reads. It stops at damage, so that its lag raises an
/// alert while the primary can still take another full backup.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));

pub(super) struct Follower<'a> {
    pub(super) env: &'a Environment,
    pub(super) context: &'a JobContext,
    pub(super) location: &'a BackupLocation,
    pub(super) work: &'a RestoreWork,
}

/// Returns whether a promotion without `--force` is pending, although the primary has accepted writes after its time.
async fn would_lose_writes(collection: &Collection, standby: &Standby) -> Result<bool> {
    match standby.promotion.filter(|_| !standby.is_forced) {
        Some(at) => Ok(standby::demotion_before(collection, at).await?.is_none()),
        None => Ok(false),
    }
}

impl Follower<'_> {
    /// Applies changes until the standby is promoted, and returns the checkpoint of [`Stage::BringingOnline`].
    pub(super) async fn run(&self) -> Result<Checkpoint> {
        let (mut backoff, mut collection, mut reported) = (RETRY_BACKOFF, None, None);
        let mut next_check = self.env.mono() + CHECK_INTERVAL;
        loop {
            match self.advance(&mut collection, &mut next_check).await {
                Ok(Some(checkpoint)) => return Ok(checkpoint),
                Ok(None) if reported.take().is_some() => {
                    backoff = RETRY_BACKOFF;
                    self.context.update(JobUpdate::default().progress(1.0, "following the primary")).await?;
                }
                Ok(None) => {}
                Err(SystemError::JobInterrupted) => return Err(SystemError::JobInterrupted),
                Err(error) => {
                    let status = format!("retrying after an error: {error}");
                    if reported.replace(status.clone()).is_none_or(|earlier| earlier != status) {
                        tracing::warn!(%error, "the standby cannot advance");
                        self.context.update(JobUpdate::default().progress(1.0, status)).await?;
                    }
                    collection = None;
                    self.env.router.back_off(&mut backoff).await;
                }
            }
        }
    }

    /// Begins or completes one step, or waits a moment for one.
    async fn advance(&self, opened: &mut Option<Collection>, next_check: &mut Duration) -> Result<Option<Checkpoint>> {
        let Self { env, context, location, work } = *self;
        let mut checkpoint: Checkpoint = context.stored_checkpoint().await?.expect("the first load has stored one");
        if checkpoint.stage == Stage::BringingOnline {
            return Ok(Some(checkpoint));
        }
        let collection = match opened {
            Some(collection) => collection,
            None => opened.insert(access::reopen(env, location, &work.collection).await?),
        };
        let step = checkpoint.step.expect("a standby has steps");
        let mut standby = standby::read(&env.router, env.deadline()).await?.ok_or(SystemError::JobInterrupted)?;
        if !env.router.follows(SafetyRule::StandbyWholeStep) && standby.promotion.is_some() && !step.is_last {
            (checkpoint.stage, standby.promotion) = (Stage::Following, Some(step.at));
        }
        if checkpoint.stage != Stage::Following {
            Restore::prepare(env, context, step.view(env, collection).await?, work, Some(checkpoint))
                .await?
                .run()
                .await?;
        } else if would_lose_writes(collection, &standby).await? {
            self.withdraw_promotion(&standby).await?;
        } else if let Some(next) = self.next_step(collection, &standby, step).await? {
            // The time of a promotion can be chosen again only until its last step begins.
            if next.is_last || (standby.promotion.is_none() && env.mono() >= *next_check) {
                self.check_promotion(collection, &checkpoint, next).await?;
                *next_check = env.mono() + CHECK_INTERVAL;
            }
            self.begin_up_to_damage(collection, &standby, checkpoint, next).await?;
        } else {
            env.router.clock().sleep(POLL_INTERVAL).await;
        }
        Ok(None)
    }

    /// Lets the standby follow again, unless its promotion was requested anew since `seen`.
    async fn withdraw_promotion(&self, seen: &Standby) -> Result<()> {
        tracing::warn!("withdrawing the promotion, because the primary has accepted writes again");
        let withdraw = move |standby: &mut Standby| {
            standby.promotion.take_if(|at| Some(*at) == seen.promotion && !standby.is_forced);
            Ok(())
        };
        let store = |txn| async move { standby::update_in(&txn, withdraw).await.map(|_| JobUpdate::default()) };
        self.context.transact(store).await
    }

    /// Fails if a promotion at the end of `step` could not read its files.
    async fn check_promotion(&self, collection: &Collection, checkpoint: &Checkpoint, step: Step) -> Result<()> {
        let Self { env, context, work, .. } = *self;
        let last = Step { after: None, is_last: true, ..step };
        let (view, checkpoint) =
            (last.view(env, collection).await?, Checkpoint { step: Some(last), ..checkpoint.clone() });
        let files = Restore::prepare(env, context, view, work, Some(checkpoint)).await?.into_files();
        self.check_files(collection, &files).await
    }

    async fn check_files(&self, collection: &Collection, files: &[DataFile]) -> Result<()> {
        let _worker = self.env.workers.take(self.context, 1).await?;
        for file in files {
            collection.versions(file).await?;
        }
        Ok(())
    }

    /// Begins the step `next`, or a shorter one if its files are damaged. The standby thus stops just before damage.
    async fn begin_up_to_damage(
        &self,
        collection: &Collection,
        standby: &Standby,
        checkpoint: Checkpoint,
        mut next: Step,
    ) -> Result<()> {
        loop {
            let begun = self.begin(collection, standby, Checkpoint { step: Some(next), ..checkpoint.clone() }).await;
            let (Err(SystemError::DamagedFile(problem)), Some(start)) = (&begun, next.after) else { return begun };
            let (log, halfway) = (collection.log().await?, start.plus(next.at.since(start) / 2));
            let mut ends = [halfway, next.at.prev()].into_iter().filter_map(|limit| log.last_end(limit));
            next.at = ends.find(|end| start < *end && *end < next.at).ok_or_else(|| {
                let advice = format!("To promote without these changes, use --as-of {}", format_time(start));
                SystemError::DamagedFile(format!("{problem}. {advice}"))
            })?;
        }
    }

    async fn next_step(&self, collection: &Collection, standby: &Standby, last: Step) -> Result<Option<Step>> {
        let step = |at| Step { number: last.number + 1, after: Some(last.at), at, is_last: false };
        match standby.promotion {
            Some(at) if at > last.at => return Ok(Some(step(at))),
            Some(_) => return Ok(Some(Step { after: None, is_last: true, ..step(last.at) })),
            None => {}
        }
        let log = collection.log().await?;
        let reach = log.reach(last.at);
        if let Some(resumed) = log.resumption(reach).filter(|_| reach == last.at) {
            return Err(collection.gap(reach, resumed));
        }
        let limit = if standby.delay.is_zero() { Timestamp::MAX } else { self.env.now().minus(standby.delay) };
        Ok(log.last_end(reach.min(limit)).filter(|end| *end > last.at).map(step))
    }

    /// Checks the files of the step in `checkpoint`, and stores that, unless a promotion was requested meanwhile.
    async fn begin(&self, collection: &Collection, seen: &Standby, checkpoint: Checkpoint) -> Result<()> {
        let (env, job, step) = (self.env, self.context.job().id, checkpoint.step.expect("the caller has set the step"));
        let view = step.view(env, collection).await?;
        env.router.require_version(ClusterVersion(view.cluster_version))?;
        let remaining = partitions_of(env, &view, env.reload_settings().await?.backup_concurrency as usize);
        if step.is_last {
            wait_for_clock(env, self.context, step.at).await?;
            // The primary may have taken writes again during the waits since the last such check.
            if would_lose_writes(collection, seen).await? {
                return self.withdraw_promotion(seen).await;
            }
        } else {
            let reports =
                Dispatcher { env, job, collection, work: &Work::Verify, files: &view.files }.run(remaining.clone());
            reports.try_for_each(|_| std::future::ready(Ok(()))).await?;
            // Only a promotion reads the tails of the etcd logs, but it cannot go back to before this step.
            let last = collection.cover(step.after.unwrap_or(step.at), step.at).await?.pop();
            if let Some(last) = last {
                self.check_files(collection, &collection.segment(last).await?.etcd_logs).await?;
            }
        }
        let status = format!(
            "{} {}",
            if step.is_last { "promoting as of" } else { "applying the changes up to" },
            format_time(step.at)
        );
        let checkpoint = Checkpoint { began: env.now().wall, ..checkpoint };
        let update = &checkpoint.advanced(Stage::Loading { remaining }, Vec::new())?.progress(1.0, status);
        let is_unsafe = !env.router.follows(SafetyRule::StandbyWholeStep);
        let store = |txn| async move {
            let mut is_current = false;
            let begin = |standby: &mut Standby| {
                is_current = standby.promotion == seen.promotion || is_unsafe;
                if is_current {
                    standby.target = step.at;
                    standby.state = if step.is_last { StandbyState::Promoting } else { StandbyState::Following };
                }
                Ok(())
            };
            standby::update_in(&txn, begin).await?;
            Ok(if is_current { update.clone() } else { JobUpdate::default() })
        };
        self.context.transact(store).await
    }
}
