//! The job that restores a backup. Clients never read a partly restored span or table.
//!
//! ```text
//!  Verifying ──► TakingOffline ──► Loading ──► Publishing ──► BringingOnline
//!                                     │            │                ▲
//!                                     └────────────┴─ delete rows ──┘   if the job fails or is cancelled
//! ```
//!
//! Each [`Stage`] is stored before its work begins, and that work can be repeated. The ranges reject the writes of an
//! earlier stage, so a former owner of the job can do no harm. `follow` describes the further stages of a standby.

mod checkpoint;
mod demotion;
mod destination;
mod follow;
mod partitions;
mod plan;
mod stages;

use std::sync::Arc;

use flotilla_system::events::Event;
use flotilla_system::jobs::{JobContext, JobKind, JobUpdate, counted};
use flotilla_system::repair::{Finding, Step};
use flotilla_types::ClusterVersion;
use futures::TryFutureExt;
use futures::future::BoxFuture;

use self::checkpoint::{Checkpoint, Stage};
pub(crate) use self::demotion::DemotionJob;
use self::follow::Follower;
use self::stages::{Restore, wait_for_clock};
use crate::abandoned::release_abandoned_ranges;
use crate::collection::{BackupView, format_time};
use crate::environment::Environment;
use crate::payload::{Payload, RestoreWork};
use crate::{Result, Standby, StandbyState, access, etcd, loading, standby};

pub(crate) struct RestoreJob(pub(crate) Arc<Environment>);

impl JobKind for RestoreJob {
    fn resume<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<()>> {
        Box::pin(run(&self.0, context).or_else(|error| release_abandoned_ranges(&self.0, context.jobs(), error)))
    }

    fn clean_up<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<()>> {
        Box::pin(roll_back(&self.0, context))
    }
}

async fn run(env: &Environment, context: &JobContext) -> Result<()> {
    let Payload::<RestoreWork> { location, work } = context.job().payload()?;
    let has_loaded = |it: &Checkpoint| {
        [Stage::BringingOnline, Stage::Following].contains(&it.stage) || it.step.is_some_and(|step| step.number > 1)
    };
    let mut checkpoint = match context.job().checkpoint::<Checkpoint>()? {
        Some(checkpoint) if has_loaded(&checkpoint) => checkpoint,
        stored => {
            let collection = access::reopen(env, &location, &work.collection).await?;
            if stored.is_none() {
                collection.check_unmixed().await?;
                wait_for_clock(env, context, work.backup.timestamp().max(work.as_of)).await?;
                become_standby(context, collection.url(), &work).await?;
            }
            let view = BackupView::open(collection, work.backup, work.as_of, &env.metadata).await?;
            env.router.require_version(ClusterVersion(view.cluster_version))?;
            Restore::prepare(env, context, view, &work, stored).await?.run().await?
        }
    };
    if checkpoint.stage != Stage::BringingOnline {
        checkpoint = Follower { env, context, location: &location, work: &work }.run().await?;
    }
    loading::end(context).await?;
    checkpoint.destination(env, context).bring_online().await?;
    let mut checkpoint = advance_sequences(env, context, checkpoint).await?;
    checkpoint.notes.extend(etcd::reset_restored(env, &checkpoint.destinations).await?);
    let events: Vec<_> = checkpoint.notes.iter().map(|note| Event::new("restore.deviated", note)).collect();
    let mut status = vec![match checkpoint.step {
        None => format!("restored {} as of {}", counted(checkpoint.rows, "key"), format_time(work.as_of)),
        Some(step) => format!("promoted as of {}", format_time(step.at)),
    }];
    status.extend(checkpoint.notes);
    context.update_with_events(JobUpdate::default().progress(1.0, status.join("; ")).finish(), &events).await
}

/// Creates the record of a standby, if the job is one.
async fn become_standby(context: &JobContext, url: &str, work: &RestoreWork) -> Result<()> {
    let Some(delay) = work.follow else { return Ok(()) };
    let (job, url, state) = (context.job().id, url.to_owned(), StandbyState::Loading);
    let record = &Standby {
        job,
        url,
        delay,
        state,
        applied: work.as_of,
        target: work.as_of,
        promotion: None,
        is_forced: false,
        cancelled_at: None,
    };
    context.transact(|txn| async move { standby::create_in(&txn, record).await.map(|()| JobUpdate::default()) }).await
}

/// Moves sequences past the restored values that only a scan can find. Returns the checkpoint with the further notes.
async fn advance_sequences(env: &Environment, context: &JobContext, mut checkpoint: Checkpoint) -> Result<Checkpoint> {
    let mut is_checkpoint_due = env.checkpoint_timer();
    while checkpoint.first_sql_id.is_some() {
        let position = checkpoint.sequences.take();
        let Step { next, findings } =
            env.sql.advance_sequences(context.jobs(), &checkpoint.destinations, position).await?;
        if next.is_none() {
            break;
        }
        checkpoint.sequences = next;
        if !findings.is_empty() || is_checkpoint_due() {
            let notes = findings.into_iter().map(|(Finding::Made(note) | Finding::Needed(note))| note).collect();
            let update = checkpoint.advanced(Stage::BringingOnline, notes)?;
            context.update(update.progress(1.0, "checking sequences")).await?;
            checkpoint = context.stored_checkpoint().await?.expect("a checkpoint was just stored");
        }
    }
    Ok(checkpoint)
}

async fn roll_back(env: &Environment, context: &JobContext) -> Result<()> {
    release_destination(env, context).await?;
    let is_own = |standby: &Standby| standby.job == context.job().id && standby.state != StandbyState::Promoted;
    if standby::read(&env.router, env.deadline()).await?.as_ref().is_some_and(is_own) {
        env.sql.release_ids(env.deadline()).await?;
        context
            .transact(|txn| async move { standby::remove_in(&txn, is_own).await.map(|()| JobUpdate::default()) })
            .await?;
    }
    Ok(())
}

async fn release_destination(env: &Environment, context: &JobContext) -> Result<()> {
    let Some(checkpoint) = context.job().checkpoint::<Checkpoint>()? else { return Ok(()) };
    let must_clear = match (&checkpoint.stage, checkpoint.first_sql_id) {
        (Stage::Verifying { .. }, _) => return Ok(()),
        (Stage::TakingOffline | Stage::BringingOnline, _) => false,
        // Tables that have been published keep their rows.
        (Stage::Publishing, Some(first_id)) => env.sql.abort(first_id, env.deadline()).await?,
        (Stage::Loading { .. } | Stage::Following | Stage::Publishing, _) => true,
    };
    let destination = checkpoint.destination(env, context);
    if must_clear {
        destination.clear().await?;
    }
    if checkpoint.first_sql_id.is_some() && (must_clear || checkpoint.stage == Stage::TakingOffline) {
        env.sql.remove_placement(&checkpoint.destinations, env.deadline()).await?;
    }
    if must_clear {
        let update = checkpoint.advanced(Stage::BringingOnline, Vec::new())?;
        context.update(update.progress(0.0, "deleted the keys that had been restored")).await?;
    }
    loading::end(context).await?;
    destination.bring_online().await
}
