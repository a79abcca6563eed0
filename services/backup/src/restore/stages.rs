//! The stages of a restore up to the publication of its SQL objects.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::KvError;
use flotilla_placement::PolicySet;
use flotilla_system::jobs::{JobContext, JobUpdate};
use flotilla_system::{SystemError, auth, policies, records};
use flotilla_types::{KeySpan, Timestamp, rounded};
use futures::TryStreamExt;

use super::checkpoint::{Checkpoint, Stage, Step};
use super::partitions;
use super::plan::Plan;
use crate::collection::{BackupView, DataFile, MERGE_BYTES, format_time};
use crate::environment::Environment;
use crate::etcd::{self, Keyspaces, RestoredKeyspace};
use crate::payload::RestoreWork;
use crate::tasks::{Dispatcher, Load, Work};
use crate::{RestoreTarget, Result, SqlPlan, SqlScope, SqlSource, Standby, StandbyState, loading, standby};

/// The share of the reported progress that the verification takes.
const VERIFY_FRACTION: f64 = 0.1;
/// The progress when all rows are loaded. A client takes 1 to mean that a standby is following.
const LOADED_FRACTION: f64 = 0.99;
/// A restore fails instead of waiting if the backup is further ahead of the clock.
const CLOCK_WAIT_MAX: Duration = Duration::from_secs(300);

/// Waits until this cluster's clock has passed the `end` of the backup. Fencing tokens, claim numbers and the times in
/// queues come from the clock, and must not be lower here than in the cluster that took the backup.
pub(super) async fn wait_for_clock(env: &Environment, context: &JobContext, end: Timestamp) -> Result<()> {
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
        let (target, mut metadata) = (&work.target, Self { sql: read_sql(env, view, work).await?, ..Self::default() });
        if *target == RestoreTarget::Cluster {
            metadata.users = view.value(auth::catalog_key()).await?;
        }
        if *target == RestoreTarget::Cluster || metadata.sql.is_none() {
            metadata.incomplete_spans = loading::incomplete_spans(view).await?;
        }
        if metadata.sql.is_some() || matches!(target, RestoreTarget::EtcdKeyspace { .. }) {
            metadata.policies = view.value(policies::key()).await?.as_deref().map(policies::decode).transpose()?;
        }
        Ok(metadata)
    }
}

/// Returns `None` if the target has no SQL objects.
async fn read_sql(env: &Environment, view: &mut BackupView, work: &RestoreWork) -> Result<Option<SqlSource>> {
    let layout = env.sql.layout();
    let scope = match work.target.clone() {
        RestoreTarget::Cluster if work.follow.is_some() => {
            SqlScope::Standby { id_counter: view.value(layout.id_counter).await? }
        }
        RestoreTarget::Cluster => SqlScope::Cluster,
        RestoreTarget::Table(table) => SqlScope::Tables(vec![table]),
        RestoreTarget::Tables(tables) => SqlScope::Tables(tables),
        RestoreTarget::Database { name, new_name } => SqlScope::Database { name, new_name },
        RestoreTarget::Span(_) | RestoreTarget::RenamedPrefix(_) | RestoreTarget::EtcdKeyspace { .. } => {
            return Ok(None);
        }
    };
    let own_as_of = (work.target != RestoreTarget::Cluster && view.cluster == env.cluster).then_some(view.at);
    let (catalog, without_localities) = (view.rows(layout.descriptors).await?, work.without_localities);
    let is_foreign_database = matches!(scope, SqlScope::Database { .. }) && own_as_of.is_none();
    let roles = if is_foreign_database { view.value(auth::catalog_key()).await? } else { None };
    let role_origins = roles.as_deref().map(auth::origins).transpose()?.unwrap_or_default();
    Ok(Some(SqlSource { catalog, scope, own_as_of, role_origins, without_localities }))
}

pub(super) fn partitions_of(env: &Environment, view: &BackupView, concurrency: usize) -> Vec<KeySpan> {
    partitions::divide(&view.files, env.peers.reachable().len() + 1, concurrency)
}

/// One owner's attempt to run the stages before [`Stage::BringingOnline`].
pub(super) struct Restore<'a> {
    env: &'a Environment,
    context: &'a JobContext,
    work: &'a RestoreWork,
    /// Lists only the files that `plan` reads, and those that list the keys of sessions or discarded storage.
    view: BackupView,
    metadata: Metadata,
    keyspaces: Keyspaces,
    plan: Plan,
    /// The value of `backup.concurrency`.
    concurrency: usize,
    checkpoint: Checkpoint,
}

impl<'a> Restore<'a> {
    pub(super) async fn prepare(
        env: &'a Environment,
        context: &'a JobContext,
        mut view: BackupView,
        work: &'a RestoreWork,
        stored: Option<Checkpoint>,
    ) -> Result<Self> {
        let concurrency = env.reload_settings().await?.backup_concurrency as usize;
        let _worker = env.workers.take(context, 1).await?;
        let first = Step { number: 1, after: None, at: work.as_of, is_last: false };
        let (target, step) = (&work.target, stored.as_ref().map_or(work.follow.map(|_| first), |stored| stored.step));
        // A standby interprets the backup only when it is promoted, and to check that it can start.
        let publishes = step.is_none_or(|step| step.is_last);
        let metadata = if publishes || stored.is_none() {
            Metadata::read(env, &mut view, work).await?
        } else {
            Metadata::default()
        };
        let first_sql_id = match (&stored, &metadata.sql) {
            (Some(stored), _) => stored.first_sql_id,
            (None, Some(source)) => Some(env.sql.reserve(source, context.job().id, env.deadline()).await?),
            (None, None) => None,
        };
        let sql = metadata.sql.as_ref().zip(first_sql_id);
        let sql = sql.map_or(Ok(SqlPlan::default()), |(source, id)| env.sql.plan(source, id))?;
        let incomplete = &metadata.incomplete_spans;
        let keyspaces =
            if publishes { etcd::find_restored(&view, target, incomplete).await? } else { Keyspaces::default() };
        let mut plan = Plan::new(target, sql, &keyspaces.restored);
        let mut notes: Vec<_> = keyspaces.omitted.iter().map(|(_, note)| note.clone()).collect();
        notes.extend(plan.exclude_incomplete(incomplete));
        let plan = match step {
            None => plan,
            Some(step) if step.is_last => plan.promoting(&keyspaces, incomplete),
            Some(_) => plan.following(),
        };
        let sessions = target.has_session_keys().then(flotilla_coordination::ownership_span);
        let others = [sessions, step.map(|_| env.sql.layout().discarded)];
        view.files.retain(|file| {
            plan.keys.reads(&file.keys) || others.iter().flatten().any(|span| span.overlaps(&file.keys))
        });
        let mut checkpoint = stored.unwrap_or_else(|| Checkpoint {
            stage: Stage::Verifying { remaining: partitions_of(env, &view, concurrency) },
            destinations: plan.destinations.clone(),
            first_sql_id,
            began: records::now(&env.router),
            rows: 0,
            sequences: None,
            notes: Vec::new(),
            step,
        });
        if publishes && checkpoint.notes.is_empty() {
            checkpoint.notes = notes;
        }
        Ok(Self { env, context, work, view, metadata, keyspaces, plan, concurrency, checkpoint })
    }

    /// Returns the data files that the stages read.
    pub(super) fn into_files(self) -> Vec<DataFile> {
        self.view.files
    }

    /// Runs the remaining stages, each of which ends by storing the next. Returns the last checkpoint, which for a
    /// standby is the end of one step.
    pub(super) async fn run(mut self) -> Result<Checkpoint> {
        loop {
            match self.checkpoint.stage.clone() {
                Stage::Verifying { remaining } => self.verify(remaining).await?,
                Stage::TakingOffline => self.take_offline().await?,
                Stage::Loading { remaining } => {
                    self.load(remaining).await?;
                    self.check_span_had_keys()?;
                    match self.checkpoint.step {
                        Some(step) if !step.is_last => self.end_step(step).await?,
                        _ => self.begin_publishing().await?,
                    }
                }
                Stage::Publishing => self.publish().await?,
                Stage::Following | Stage::BringingOnline => return Ok(self.checkpoint),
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
                let fraction = VERIFY_FRACTION + (LOADED_FRACTION - VERIFY_FRACTION) * done;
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
        let is_standby = self.checkpoint.step.is_some();
        if let Some((source, first_id)) =
            self.metadata.sql.as_ref().zip(self.checkpoint.first_sql_id).filter(|_| !is_standby)
        {
            while !self.env.sql.place(source, first_id, self.env.deadline()).await? {
                let status = "waiting for the ranges of confined tables to move to their regions";
                self.store(Stage::TakingOffline, VERIFY_FRACTION, status).await?;
            }
        }
        let destination = self.checkpoint.destination(self.env, self.context);
        match destination.take_offline(is_standby).await {
            // The splits at the ends of the destination expire, so a long pause can have let its ranges merge with
            // their neighbours.
            Err(SystemError::Kv(KvError::Invalid { .. })) => {
                destination.split_off().await?;
                // A rollback fences the new ranges only if it begins after the split, so the job must still be running.
                self.context.stored_checkpoint::<Checkpoint>().await?;
                destination.take_offline(is_standby).await?;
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
        let step = self.checkpoint.step.map_or(0, |step| step.number);
        for RestoredKeyspace { destination, head, .. } in &self.keyspaces.restored {
            let row = [(destination.head_key(), Some(head.value(began)))];
            self.env.router.restore_rows(job.0, step, &row, self.env.deadline()).await?;
        }
        let load = Load {
            keys: self.plan.keys.clone(),
            at: self.view.at,
            began,
            backups: self.view.backups,
            has_session_keys: self.work.target.has_session_keys(),
            step,
            after: self.view.after,
            skips_etcd_logs: self.checkpoint.step.is_some_and(|step| !step.is_last),
        };
        self.dispatch(&Work::Load(load), remaining).await
    }

    /// Fails if the restore of a span has loaded no key. Its prefix or time is probably mistyped, and success would
    /// tell a script that the data is back. A table or a cluster may be empty.
    fn check_span_had_keys(&self) -> Result<()> {
        match self.work.target {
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

    /// Clears the SQL storage that the primary has cleared during `step`, and enters [`Stage::Following`].
    async fn end_step(&self, step: Step) -> Result<()> {
        let (env, mut cleared) = (self.env, Vec::new());
        let mut records = self.view.reader(env.sql.layout().discarded, MERGE_BYTES);
        while let Some(record) = records.next_version().await? {
            cleared.extend(record.value.is_none().then_some(record.key));
        }
        if !cleared.is_empty() {
            let mut view = Step { after: None, ..step }.view(env, &self.view.collection).await?;
            let source = read_sql(env, &mut view, self.work).await?.expect("a standby has SQL objects");
            env.sql.discard_unused(self.context, &source, Some(&cleared)).await?;
        }
        let status = format!("following the primary, at {}", format_time(step.at));
        let update = &self.checkpoint.advanced(Stage::Following, Vec::new())?.progress(1.0, status);
        let record = move |standby: &mut Standby| {
            (standby.state, standby.applied) = (StandbyState::Following, step.at);
            Ok(())
        };
        self.context.transact(|txn| async move { standby::update_in(&txn, record).await.map(|_| update.clone()) }).await
    }

    /// Enters [`Stage::Publishing`]. The same transaction restores the users, to whom the SQL descriptors refer.
    async fn begin_publishing(&self) -> Result<()> {
        self.checkpoint.destination(self.env, self.context).check_still_offline().await?;
        if let Some((source, _)) = self.metadata.sql.as_ref().zip(self.checkpoint.step) {
            self.env.sql.discard_unused(self.context, source, None).await?;
        }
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
            if self.checkpoint.step.is_some() {
                let record = |standby: &mut Standby| {
                    standby.state = StandbyState::Promoted;
                    Ok(())
                };
                standby::update_in(&txn, record).await?;
            }
            self.checkpoint.advanced(Stage::BringingOnline, notes)
        };
        self.context.transact(restore_policies).await
    }
}
