//! The job that restores a backup. Clients never read a partly restored span or table.
//!
//! ```text
//!  Verifying ──► TakingOffline ──► Loading ──► Publishing ──► BringingOnline
//!                                     │            │                ▲
//!                                     └────────────┴─ delete rows ──┘   if the job fails or is cancelled
//! ```
//!
//! Each [`Stage`] is stored before its work begins, and that work can be repeated. The ranges reject the writes of an
//! earlier stage, so a former owner of the job can do no harm.

mod destination;
mod load;
mod plan;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_placement::PolicySet;
use flotilla_system::jobs::{JobContext, JobKind, JobUpdate, counted};
use flotilla_system::{SystemError, auth, policies};
use flotilla_types::{Key, KeySpan, Timestamp, keys};
use futures::future::BoxFuture;
use futures::{StreamExt, TryFutureExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use self::destination::Destination;
use self::load::Loader;
use self::plan::Plan;
use crate::abandoned::release_abandoned_ranges;
use crate::collection::{BackupView, format_time};
use crate::environment::Environment;
use crate::payload::{Payload, RestoreWork};
use crate::throttle::Throttle;
use crate::{RestoreTarget, Result, SqlPlan, SqlSource};

/// The share of the reported progress that the verification takes.
const VERIFY_FRACTION: f64 = 0.1;
/// The number of notes in the job's status. The node's log has all of them.
const NOTES_MAX: usize = 20;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Stage {
    /// Checks the files, so that damage is found before anything is written.
    Verifying { files_done: usize },
    /// Takes the destination offline. Until that has succeeded, any keys there belong to clients.
    TakingOffline,
    /// Writes the rows. `remaining` holds the keys of the backup that each partition has yet to load.
    Loading { remaining: Vec<KeySpan> },
    /// Creates the SQL descriptors and the policies. From here on, the job cannot be cancelled.
    Publishing,
    /// The destination has its final content: all rows, or none.
    BringingOnline,
}

#[derive(Clone, Serialize, Deserialize)]
struct Checkpoint {
    stage: Stage,
    /// The spans that are written. They are stored so that the clean-up does not need the backup.
    destinations: Vec<KeySpan>,
    /// The result of [`SqlCatalog::reserve`](crate::SqlCatalog::reserve), if SQL objects are restored.
    first_sql_id: Option<u32>,
    rows: u64,
    /// What had to be left out or changed.
    notes: Vec<String>,
}

impl Checkpoint {
    fn destination<'a>(&self, env: &'a Environment, context: &JobContext) -> Destination<'a> {
        Destination { env, job: context.job().id, spans: self.destinations.clone() }
    }

    /// Returns the update that stores this checkpoint with another stage and more notes.
    fn advanced(&self, stage: Stage, notes: Vec<String>) -> Result<JobUpdate> {
        let mut next = Self { stage, ..self.clone() };
        for note in notes {
            tracing::info!(note, "a restore deviates from its backup");
            next.notes.push(note);
        }
        if next.notes.len() > NOTES_MAX {
            next.notes.truncate(NOTES_MAX);
            next.notes.push("see the log of the job's node for more".to_owned());
        }
        JobUpdate::default().checkpoint(&next)
    }
}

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
    let Payload::<RestoreWork> { url, work } = context.job().payload()?;
    let checkpoint = match context.job().checkpoint::<Checkpoint>()? {
        Some(checkpoint) if checkpoint.stage == Stage::BringingOnline => checkpoint,
        stored => {
            let view = BackupView::open(env.open(&url).await?, work.backup, work.as_of).await?;
            Restore::prepare(env, context, view, &work.target, stored).await?.run().await?
        }
    };
    checkpoint.destination(env, context).bring_online().await?;
    let mut status = vec![format!("restored {} as of {}", counted(checkpoint.rows, "key"), format_time(work.as_of))];
    status.extend(checkpoint.notes);
    context.update(JobUpdate::default().progress(1.0, status.join("; ")).finish()).await
}

async fn roll_back(env: &Environment, context: &JobContext) -> Result<()> {
    let Some(checkpoint) = context.job().checkpoint::<Checkpoint>()? else { return Ok(()) };
    let must_clear = match (&checkpoint.stage, checkpoint.first_sql_id) {
        (Stage::Verifying { .. }, _) => return Ok(()),
        (Stage::TakingOffline | Stage::BringingOnline, _) => false,
        // Tables that have been published keep their rows.
        (Stage::Publishing, Some(first_id)) => env.sql.abort(first_id, env.deadline()).await?,
        (Stage::Loading { .. } | Stage::Publishing, _) => true,
    };
    let destination = checkpoint.destination(env, context);
    if must_clear {
        destination.clear().await?;
        let update = checkpoint.advanced(Stage::BringingOnline, Vec::new())?;
        context.update(update.progress(0.0, "deleted the keys that had been restored")).await?;
    }
    destination.bring_online().await
}

/// The records of a backup that a restore interprets, instead of copying them.
#[derive(Default)]
struct Metadata {
    sql: Option<SqlSource>,
    users: Option<Bytes>,
    policies: Option<PolicySet>,
    /// The versions that coordination sessions owned. The restore skips them.
    ephemeral_versions: BTreeSet<(Key, Timestamp)>,
}

impl Metadata {
    /// Reads only the records that `target` needs, so that damage elsewhere in the backup does not matter.
    async fn read(env: &Environment, view: &BackupView, target: &RestoreTarget) -> Result<Self> {
        let (mut metadata, is_cluster) = (Self::default(), *target == RestoreTarget::Cluster);
        let table = if let RestoreTarget::Table(table) = target { Some(table.clone()) } else { None };
        if is_cluster {
            metadata.users = view.value(auth::catalog_key()).await?;
        }
        if table.is_none() {
            let rows = view.rows(flotilla_coordination::ownership_span()).await?;
            let versions = rows.iter().filter_map(flotilla_coordination::owned_version);
            metadata.ephemeral_versions = versions.filter(|(key, _)| *key >= keys::USER).collect();
        }
        if is_cluster || table.is_some() {
            metadata.sql = Some(SqlSource { catalog: view.rows(env.sql.catalog_span()).await?, table });
            metadata.policies = view.value(policies::key()).await?.as_deref().map(policies::decode).transpose()?;
        }
        Ok(metadata)
    }
}

/// One owner's attempt to run the stages before [`Stage::BringingOnline`].
struct Restore<'a> {
    env: &'a Environment,
    context: &'a JobContext,
    target: &'a RestoreTarget,
    /// Lists only the files that `plan` reads.
    view: BackupView,
    metadata: Metadata,
    plan: Plan,
    throttle: Throttle<'a>,
    checkpoint: Checkpoint,
}

impl<'a> Restore<'a> {
    async fn prepare(
        env: &'a Environment,
        context: &'a JobContext,
        mut view: BackupView,
        target: &'a RestoreTarget,
        stored: Option<Checkpoint>,
    ) -> Result<Self> {
        let metadata = Metadata::read(env, &view, target).await?;
        let first_sql_id = match (&stored, &metadata.sql) {
            (Some(stored), _) => stored.first_sql_id,
            (None, Some(source)) => Some(env.sql.reserve(source, env.deadline()).await?),
            (None, None) => None,
        };
        let sql = metadata.sql.as_ref().zip(first_sql_id);
        let plan = Plan::new(target, sql.map_or(Ok(SqlPlan::default()), |(source, id)| env.sql.plan(source, id))?);
        view.files.retain(|file| plan.reads(&file.keys));
        let checkpoint = stored.unwrap_or_else(|| Checkpoint {
            stage: Stage::Verifying { files_done: 0 },
            destinations: plan.destinations.clone(),
            first_sql_id,
            rows: 0,
            notes: Vec::new(),
        });
        Ok(Self { env, context, target, view, metadata, plan, throttle: Throttle::new(env).await?, checkpoint })
    }

    /// Runs the remaining stages, each of which ends by storing the next. Returns the last checkpoint.
    async fn run(mut self) -> Result<Checkpoint> {
        loop {
            match self.checkpoint.stage.clone() {
                Stage::Verifying { files_done } => self.verify(files_done).await?,
                Stage::TakingOffline => self.take_offline().await?,
                Stage::Loading { remaining } => {
                    self.load(remaining).await?;
                    self.check_span_had_keys()?;
                    self.begin_publishing().await?;
                }
                Stage::Publishing => self.publish().await?,
                Stage::BringingOnline => return Ok(self.checkpoint),
            }
            self.checkpoint = self.context.stored_checkpoint().await?.expect("the stage has stored a checkpoint");
        }
    }

    async fn store(&self, stage: Stage, fraction: f64, status: impl Into<String>) -> Result<()> {
        self.context.update(self.checkpoint.advanced(stage, Vec::new())?.progress(fraction, status)).await
    }

    fn concurrency(&self) -> usize {
        self.throttle.settings().backup_concurrency as usize
    }

    async fn verify(&self, mut files_done: usize) -> Result<()> {
        let destination = self.checkpoint.destination(self.env, self.context);
        destination.check_empty().await?;
        let BackupView { collection, files, .. } = &self.view;
        let reads = stream::iter(files_done..files.len()).map(|index| collection.read_checked(&files[index].file));
        let (mut reads, mut is_checkpoint_due) = (reads.buffered(self.concurrency()), self.env.checkpoint_timer());
        while reads.try_next().await?.is_some() {
            files_done += 1;
            if is_checkpoint_due() {
                let fraction = VERIFY_FRACTION * files_done as f64 / files.len() as f64;
                self.store(Stage::Verifying { files_done }, fraction, "verifying the backup").await?;
            }
        }
        // Split before storing `TakingOffline`: a rollback fences only ranges that lie entirely inside the destination.
        destination.split_off().await?;
        self.store(Stage::TakingOffline, VERIFY_FRACTION, "taking the destination offline").await
    }

    async fn take_offline(&self) -> Result<()> {
        self.checkpoint.destination(self.env, self.context).take_offline().await?;
        let remaining = load::partitions(&self.view, self.concurrency());
        self.store(Stage::Loading { remaining }, VERIFY_FRACTION, "loading").await
    }

    async fn load(&mut self, mut remaining: Vec<KeySpan>) -> Result<()> {
        let (env, view, plan, throttle) = (self.env, &self.view, &self.plan, &self.throttle);
        let (job, ephemeral_versions) = (self.context.job().id, &self.metadata.ephemeral_versions);
        let loader = Loader { env, job, view, plan, throttle, ephemeral_versions };
        let (mut reports, mut is_checkpoint_due) = (loader.run(&remaining), env.checkpoint_timer());
        while let Some(loaded) = reports.try_next().await? {
            remaining[loaded.partition].start = loaded.up_to;
            self.checkpoint.rows += loaded.rows;
            if is_checkpoint_due() {
                let left = view.files.iter().filter(|file| remaining.iter().any(|span| span.overlaps(&file.keys)));
                let fraction = 1.0 - (1.0 - VERIFY_FRACTION) * left.count() as f64 / view.files.len() as f64;
                let status = format!("loading: {} keys written", self.checkpoint.rows);
                self.store(Stage::Loading { remaining: remaining.clone() }, fraction, status).await?;
                throttle.reload_settings().await?;
            }
        }
        Ok(())
    }

    /// Fails if the restore of a span has loaded no key. Its prefix or time is probably mistyped, and success would
    /// tell a script that the data is back. A table or a cluster may be empty.
    fn check_span_had_keys(&self) -> Result<()> {
        match self.target {
            RestoreTarget::Span(_) | RestoreTarget::RenamedPrefix(_) if self.checkpoint.rows == 0 => {
                Err(SystemError::Rejected(
                    "the backup has no keys in this span at the restore time: check the prefix or the bounds; if the \
                     keys were deleted, use --as-of with an earlier time"
                        .to_owned(),
                ))
            }
            _ => Ok(()),
        }
    }

    /// Enters [`Stage::Publishing`]. The same transaction restores the users, to whom the SQL descriptors refer.
    async fn begin_publishing(&self) -> Result<()> {
        self.checkpoint.destination(self.env, self.context).check_still_offline().await?;
        let restore = |txn| async move {
            let notes = match &self.metadata.users {
                Some(users) => auth::import_in(&txn, self.context.events(), users).await?,
                None => Vec::new(),
            };
            Ok(self.checkpoint.advanced(Stage::Publishing, notes)?.progress(1.0, "publishing").forbid_cancel())
        };
        self.context.transact(restore).await
    }

    async fn publish(&self) -> Result<()> {
        let sql_notes = &match self.metadata.sql.as_ref().zip(self.checkpoint.first_sql_id) {
            Some((source, first_id)) => {
                self.env.sql.publish(source, first_id, self.context.job().id, self.env.deadline()).await?
            }
            None => Vec::new(),
        };
        let restore_policies = |txn| async move {
            let mut notes = sql_notes.clone();
            if let Some(backup) = &self.metadata.policies {
                let merge = |current: &mut PolicySet| self.plan.merge_policies(backup, current);
                notes.extend(policies::import_in(&txn, self.context.events(), merge).await?);
            }
            self.checkpoint.advanced(Stage::BringingOnline, notes)
        };
        self.context.transact(restore_policies).await
    }
}
