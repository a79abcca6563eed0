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
mod partitions;
mod plan;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::KvError;
use flotilla_placement::PolicySet;
use flotilla_system::events::Event;
use flotilla_system::jobs::{JobContext, JobKind, JobUpdate, counted};
use flotilla_system::repair::{Finding, Step};
use flotilla_system::{SystemError, auth, policies, records};
use flotilla_types::{KeySpan, Timestamp, rounded};
use futures::future::BoxFuture;
use futures::{TryFutureExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::destination::Destination;
use self::plan::Plan;
use crate::abandoned::release_abandoned_ranges;
use crate::collection::{BackupView, format_time};
use crate::environment::Environment;
use crate::etcd::{self, RestoredKeyspace};
use crate::payload::{Payload, RestoreWork};
use crate::tasks::{Dispatcher, Load, Work};
use crate::{RestoreTarget, Result, SqlPlan, SqlSource, access, loading};

/// The share of the reported progress that the verification takes.
const VERIFY_FRACTION: f64 = 0.1;
/// The number of notes in the job's status. The node's log has all of them.
const NOTES_MAX: usize = 20;
/// A restore fails instead of waiting if the backup is further ahead of the clock.
const CLOCK_WAIT_MAX: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Stage {
    /// Checks the files, so that damage is found before anything is written. `remaining` is as in `Loading`.
    Verifying { remaining: Vec<KeySpan> },
    /// Takes the destination offline, and scatters it. Until it is offline, any keys there belong to clients.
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
    /// When the first owner started its work, in nanoseconds since the Unix epoch.
    began: u64,
    rows: u64,
    /// The position of [`advance_sequences`].
    sequences: Option<Value>,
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
    let Payload::<RestoreWork> { location, work } = context.job().payload()?;
    let checkpoint = match context.job().checkpoint::<Checkpoint>()? {
        Some(checkpoint) if checkpoint.stage == Stage::BringingOnline => checkpoint,
        stored => {
            let collection = access::reopen(env, &location, &work.collection).await?;
            if stored.is_none() {
                collection.check_unmixed().await?;
                wait_for_clock(env, context, work.backup.timestamp()).await?;
            }
            let view = BackupView::open(collection, work.backup, work.as_of, &env.metadata).await?;
            Restore::prepare(env, context, view, &work, stored).await?.run().await?
        }
    };
    loading::end(context).await?;
    checkpoint.destination(env, context).bring_online().await?;
    let mut checkpoint = advance_sequences(env, context, checkpoint).await?;
    checkpoint.notes.extend(etcd::reset_restored(env, &checkpoint.destinations).await?);
    let events: Vec<_> = checkpoint.notes.iter().map(|note| Event::new("restore.deviated", note)).collect();
    let mut status = vec![format!("restored {} as of {}", counted(checkpoint.rows, "key"), format_time(work.as_of))];
    status.extend(checkpoint.notes);
    context.update_with_events(JobUpdate::default().progress(1.0, status.join("; ")).finish(), &events).await
}

/// Waits until this cluster's clock has passed the `end` of the backup. Fencing tokens, claim numbers and the times in
/// queues come from the clock, and must not be lower here than in the cluster that took the backup.
async fn wait_for_clock(env: &Environment, context: &JobContext, end: Timestamp) -> Result<()> {
    let behind = end.since(Timestamp::from_wall(records::now(&env.router)));
    if behind.is_zero() {
        return Ok(());
    }
    let problem = format!("this cluster's clock is {:?} behind the end of the backup", rounded(behind));
    if behind > CLOCK_WAIT_MAX {
        return Err(SystemError::Rejected(format!("{problem}: correct the clocks of its nodes")));
    }
    context.update(JobUpdate::default().progress(0.0, format!("waiting, because {problem}"))).await?;
    Ok(env.router.wait_for(end, env.deadline() + behind).await?)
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

/// The records of a backup that a restore interprets, instead of copying them.
#[derive(Default)]
struct Metadata {
    sql: Option<SqlSource>,
    users: Option<Bytes>,
    policies: Option<PolicySet>,
    /// The spans that another restore was loading.
    incomplete_spans: Vec<KeySpan>,
}

impl Metadata {
    /// Reads only the records that the target needs, so that damage elsewhere in the backup does not matter.
    async fn read(env: &Environment, view: &mut BackupView, work: &RestoreWork) -> Result<Self> {
        let RestoreWork { ref target, without_localities, .. } = *work;
        let (mut metadata, is_cluster) = (Self::default(), *target == RestoreTarget::Cluster);
        let table = if let RestoreTarget::Table(table) = target { Some(table.clone()) } else { None };
        if is_cluster {
            metadata.users = view.value(auth::catalog_key()).await?;
        }
        if table.is_none() {
            metadata.incomplete_spans = loading::incomplete_spans(view).await?;
        }
        if is_cluster || table.is_some() {
            let own_as_of = (table.is_some() && view.cluster == env.cluster).then_some(view.at);
            let catalog = view.rows(env.sql.catalog_span()).await?;
            metadata.sql = Some(SqlSource { catalog, table, own_as_of, without_localities });
        }
        if metadata.sql.is_some() || matches!(target, RestoreTarget::EtcdKeyspace { .. }) {
            metadata.policies = view.value(policies::key()).await?.as_deref().map(policies::decode).transpose()?;
        }
        Ok(metadata)
    }
}

fn partitions_of(env: &Environment, view: &BackupView, concurrency: usize) -> Vec<KeySpan> {
    partitions::divide(&view.files, env.peers.reachable().len() + 1, concurrency)
}

/// One owner's attempt to run the stages before [`Stage::BringingOnline`].
struct Restore<'a> {
    env: &'a Environment,
    context: &'a JobContext,
    target: &'a RestoreTarget,
    /// Lists only the files that `plan` reads, and those that list the keys of sessions.
    view: BackupView,
    metadata: Metadata,
    keyspaces: Vec<RestoredKeyspace>,
    plan: Plan,
    /// The value of `backup.concurrency`.
    concurrency: usize,
    checkpoint: Checkpoint,
}

impl<'a> Restore<'a> {
    async fn prepare(
        env: &'a Environment,
        context: &'a JobContext,
        mut view: BackupView,
        work: &'a RestoreWork,
        stored: Option<Checkpoint>,
    ) -> Result<Self> {
        let concurrency = env.reload_settings().await?.backup_concurrency as usize;
        let _worker = env.workers.take(context, 1).await?;
        let (target, metadata) = (&work.target, Metadata::read(env, &mut view, work).await?);
        let first_sql_id = match (&stored, &metadata.sql) {
            (Some(stored), _) => stored.first_sql_id,
            (None, Some(source)) => Some(env.sql.reserve(source, env.deadline()).await?),
            (None, None) => None,
        };
        let sql = metadata.sql.as_ref().zip(first_sql_id);
        let sql = sql.map_or(Ok(SqlPlan::default()), |(source, id)| env.sql.plan(source, id))?;
        let (keyspaces, mut notes) = etcd::find_restored(&view, target, &metadata.incomplete_spans).await?;
        let mut plan = Plan::new(target, sql, &keyspaces);
        notes.extend(plan.exclude_incomplete(&metadata.incomplete_spans));
        let sessions = target.has_session_keys().then(flotilla_coordination::ownership_span);
        view.files.retain(|file| plan.keys.reads(&file.keys) || sessions.iter().any(|span| span.overlaps(&file.keys)));
        let checkpoint = stored.unwrap_or_else(|| Checkpoint {
            stage: Stage::Verifying { remaining: partitions_of(env, &view, concurrency) },
            destinations: plan.destinations.clone(),
            first_sql_id,
            began: records::now(&env.router),
            rows: 0,
            sequences: None,
            notes,
        });
        Ok(Self { env, context, target, view, metadata, keyspaces, plan, concurrency, checkpoint })
    }

    /// Runs the remaining stages, each of which ends by storing the next. Returns the last checkpoint.
    async fn run(mut self) -> Result<Checkpoint> {
        loop {
            match self.checkpoint.stage.clone() {
                Stage::Verifying { remaining } => self.verify(remaining).await?,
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

    /// Lets the nodes do `work` on the `remaining` partitions, and stores the progress from time to time.
    async fn dispatch(&mut self, work: &Work, mut remaining: Vec<KeySpan>) -> Result<()> {
        let (env, job, BackupView { collection, files, .. }) = (self.env, self.context.job().id, &self.view);
        let mut reports = Dispatcher { env, job, collection, work, files }.run(remaining.clone());
        let mut is_checkpoint_due = env.checkpoint_timer();
        while let Some(progress) = reports.try_next().await? {
            remaining[progress.number] = progress.rest;
            self.checkpoint.rows += progress.rows;
            if !is_checkpoint_due() {
                continue;
            }
            let remaining: Vec<_> = remaining.iter().filter(|span| span.start < span.end).cloned().collect();
            let done = partitions::fraction_done(files, &remaining);
            if matches!(work, Work::Verify) {
                self.store(Stage::Verifying { remaining }, VERIFY_FRACTION * done, "verifying the backup").await?;
            } else {
                let status = format!("loading: {} keys written", self.checkpoint.rows);
                let fraction = VERIFY_FRACTION + (1.0 - VERIFY_FRACTION) * done;
                self.store(Stage::Loading { remaining }, fraction, status).await?;
            }
        }
        Ok(())
    }

    async fn verify(&mut self, remaining: Vec<KeySpan>) -> Result<()> {
        let destination = self.checkpoint.destination(self.env, self.context);
        destination.check_empty().await?;
        self.dispatch(&Work::Verify, remaining).await?;
        // Split before storing `TakingOffline`: a rollback fences only ranges that lie entirely inside the destination.
        destination.split_off().await?;
        self.store(Stage::TakingOffline, VERIFY_FRACTION, "taking the destination offline").await
    }

    async fn take_offline(&self) -> Result<()> {
        if let Some((source, first_id)) = self.metadata.sql.as_ref().zip(self.checkpoint.first_sql_id) {
            while !self.env.sql.place(source, first_id, self.env.deadline()).await? {
                let status = "waiting for the ranges of confined tables to move to their regions";
                self.store(Stage::TakingOffline, VERIFY_FRACTION, status).await?;
            }
        }
        let destination = self.checkpoint.destination(self.env, self.context);
        match destination.take_offline().await {
            // The splits at the ends of the destination expire, so a long pause can have let its ranges merge with
            // their neighbours.
            Err(SystemError::Kv(KvError::Invalid { .. })) => {
                destination.split_off().await?;
                // A rollback fences the new ranges only if it begins after the split, so the job must still be running.
                self.context.stored_checkpoint::<Checkpoint>().await?;
                destination.take_offline().await?;
            }
            result => result?,
        }
        loading::begin(self.context, &self.checkpoint.destinations).await?;
        let remaining = partitions_of(self.env, &self.view, self.concurrency);
        let starts: Vec<_> = remaining.iter().filter_map(|span| self.plan.keys.first_destination(span)).collect();
        // The first partition has the range with which the destination starts.
        destination.split_and_scatter(starts.get(1..).unwrap_or_default()).await?;
        self.store(Stage::Loading { remaining }, VERIFY_FRACTION, "loading").await
    }

    async fn load(&mut self, remaining: Vec<KeySpan>) -> Result<()> {
        let (job, began) = (self.context.job().id, Timestamp::from_wall(self.checkpoint.began));
        for RestoredKeyspace { destination, head, .. } in &self.keyspaces {
            let row = [(destination.head_key(), head.value(began))];
            self.env.router.restore_rows(job.0, &row, self.env.deadline()).await?;
        }
        let load = Load {
            keys: self.plan.keys.clone(),
            at: self.view.at,
            began,
            backups: self.view.backups,
            has_session_keys: self.target.has_session_keys(),
        };
        self.dispatch(&Work::Load(load), remaining).await
    }

    /// Fails if the restore of a span has loaded no key. Its prefix or time is probably mistyped, and success would
    /// tell a script that the data is back. A table or a cluster may be empty.
    fn check_span_had_keys(&self) -> Result<()> {
        match self.target {
            RestoreTarget::Span(_) | RestoreTarget::RenamedPrefix(_) if self.checkpoint.rows == 0 => {
                Err(SystemError::Rejected(
                    "the backup has no keys in this span at the restore time: check the prefix or the bounds; if the \
                     keys were deleted or were being restored, use --as-of with another time"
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
