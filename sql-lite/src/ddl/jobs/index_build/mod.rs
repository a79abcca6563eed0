//! The job that builds an index while the table is being written.
//!
//! The index goes through the states of F1 (Rae et al., "Online, Asynchronous Schema Change in F1", VLDB 2013):
//!
//! ```text
//!  CREATE INDEX ──► delete-only ──► wait ──► write-only ──► wait ──► backfill ──► public
//! ```
//!
//! Each of the first two states begins a new epoch of the table's writers, beside which those of the previous state can
//! go on. The job waits for these to finish, and ends their epoch, so that none that it has missed can still commit. No
//! writer that ignores the index is thus concurrent with one that adds entries, and all writes from the start of the
//! backfill on maintain the index. If the job fails or is cancelled, it removes the index, and disposes of the entries
//! when their last writer has finished.
//!
//! The backfill of a large table loads sorted runs of entries without transactions (see `runs`). A small table, and the
//! rows whose entries a run could not write, are indexed by SERIALIZABLE transactions.
//!
//! In a unique index, rows with equal values have the same index key. The backfill fails with a unique violation when
//! such a transaction finds a row's key taken by another row. For this to work, a writer deletes an entry of a
//! write-only unique index only if the entry does not belong to another row (see `exec/write/batch.rs`).
//! In a table that is homed by row, the backfill finds only the duplicates within a region, and a last step the others.

mod runs;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{KeyWrite, KvError, Router, TxnOptions, WaitHandle};
use flotilla_sql_exec::catalog::{Catalog, TxnCatalog};
use flotilla_sql_exec::exec::ExecContext;
use flotilla_sql_exec::exec::write::{
    check_regions_are_disjoint, index_entry, needs_claim, split_bytes, unique_violation,
};
use flotilla_sql_exec::transaction::{OwnTask, TimeLimits, Transaction};
use flotilla_sql_functions::context::{self, Caller, Environment, Phase};
use flotilla_sql_planner::bind::bind_table;
use flotilla_sql_planner::plan::BoundTable;
use flotilla_sql_types::codec::{IndexCodec, storage_span};
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::schema::{Descriptor, IndexState, Oid, StorageId, Table};
use flotilla_system::SystemError;
use flotilla_system::jobs::{Control, Job, JobContext, JobId, JobKind, JobState, Jobs};
use flotilla_types::{Key, KeySpan, Priority, Strength, Wait};
use futures::StreamExt as _;
use futures::future::{BoxFuture, Either, select};
use futures::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};

use super::{Checkpoint, Payload, begin, create, deadline, garbage, job_environment};
use crate::ddl::{DdlServices, scan};

pub(super) const KIND: &str = "sql_build_index";
/// Maximum number of rows that one transaction indexes.
const BATCH_ROWS: u64 = 512;
/// Maximum number of such transactions at a time, after a batch has conflicted with writers.
const CONCURRENT_BATCHES: usize = 4;
/// The progress that is reported while the filled index is made public.
const FRACTION_BACKFILLED: f64 = 0.99;
/// Maximum number of attempts at a transaction that fails with a retryable error. After that, the job runner waits and
/// resumes the job from its last checkpoint.
const ATTEMPTS_MAX: u32 = 8;
/// Bounds of the interval at which `CREATE INDEX` checks whether its job has ended.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);
/// Time for which the removal of an index waits for other transactions before the statement is allowed to return.
const REMOVAL_LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a running batch checks whether its index still needs it.
const OBSOLETE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which `CREATE INDEX` waits for its job before each search for a deadlock.
const DEADLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The job's payload: the index to build.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Work {
    table: Oid,
    index: Oid,
    /// The index's storage id when the job was created. The clean-up needs it after the descriptor has lost the index.
    storage: StorageId,
    /// The statement's `lock_timeout`, which limits the waits for open writers.
    lock_timeout: Option<Duration>,
    /// Whether the session holds advisory locks, so that a wait of the job can be part of a deadlock with it.
    has_dependents: bool,
    /// The session's `flotilla.bulk_batch_rows`.
    batch_rows: u64,
    /// The size of the parts into which a run divides a range, in bytes.
    split_bytes: u64,
    /// The number of rows in the table's statistics, or 0.
    estimated_rows: u64,
}

/// Returns the storage that `job` fills, if it builds an index.
pub(super) fn storage_of(job: &Job) -> Option<StorageId> {
    (job.kind == KIND).then(|| job.payload::<Payload<Work>>().ok()).flatten().map(|payload| payload.work.storage)
}

#[derive(Default, Serialize, Deserialize)]
struct Progress {
    /// The spans of the primary index whose rows are not indexed yet. `None` before the backfill.
    remaining: Option<Vec<KeySpan>>,
    /// The number of rows in the other spans.
    rows: u64,
    /// The number of ranges that the primary index had at first.
    ranges: usize,
    /// Whether a run may have been sent, which requires that the storage is discarded unless it stays in use.
    has_loaded: bool,
    /// How far the current run has come. This is only for display.
    run: runs::Counts,
    /// Why the build failed. The job record's own error is only a string, but the waiting `CREATE INDEX` has to report
    /// the SQLSTATE and the other fields too.
    failure: Option<Failure>,
    /// Whether the index turned out to be public when the job tried to remove it. A concurrent `TRUNCATE` or table
    /// rewrite completes an index even if its build has failed.
    is_public: bool,
    /// Whether the index has been removed, and the deletion of its entries is waiting for an open transaction.
    is_removed: bool,
}

#[derive(Serialize, Deserialize)]
struct Failure {
    code: String,
    message: String,
    detail: Option<String>,
    constraint: Option<String>,
}

/// The handle with which `CREATE INDEX` waits for its job or cancels it.
pub(in crate::ddl) struct StartedBuild {
    job: JobId,
    catalog: Catalog,
    work: Work,
    /// The holders of the session's advisory locks, which cannot end while the statement waits.
    dependents: Vec<WaitHandle>,
    /// The session that shows the progress.
    caller: Arc<dyn Caller>,
    /// Whether the statement has the keyword `CONCURRENTLY`.
    is_concurrent: bool,
}

impl StartedBuild {
    /// Waits until the build has ended, and returns its error.
    pub(in crate::ddl) async fn wait(&self, jobs: &Jobs) -> Result<()> {
        let built = pin!(wait(jobs, self));
        if self.dependents.is_empty() {
            return built.await;
        }
        let deadlock = match select(built, Box::pin(self.find_deadlock())).await {
            Either::Left((result, _)) => return result,
            Either::Right((deadlock, _)) => deadlock,
        };
        if self.cancel(jobs).await? { Err(deadlock) } else { Ok(()) }
    }

    fn show_progress(&self, job: &Job) {
        let checkpoint = job.checkpoint::<Checkpoint<Progress>>().ok().flatten();
        let Progress { remaining, rows, run, .. } = checkpoint.map(|it| it.progress).unwrap_or_default();
        let phase = match remaining {
            None => Phase::WaitingForWriters,
            Some(spans) if run.sorted == 0 && !spans.is_empty() => Phase::Reading,
            Some(_) => Phase::Writing,
        };
        let command = if self.is_concurrent { "CREATE INDEX CONCURRENTLY" } else { "CREATE INDEX" };
        let progress = context::Progress {
            index: self.work.index,
            job: Some(self.job.0),
            phase,
            rows_done: rows + run.scanned,
            rows_total: self.work.estimated_rows,
            entries_done: rows + run.written,
            entries_total: rows + run.sorted,
            ..context::Progress::new(command, self.work.table)
        };
        if let Some(session) = self.caller.session() {
            session.update_progress(&|shown| *shown = Some(progress));
        }
    }

    /// Returns when a transaction for which the job waits is itself waiting for the session. The job may run on another
    /// node, so the session puts itself into the wait-for graph by waiting for a lock of the job's current step.
    async fn find_deadlock(&self) -> SqlError {
        let build = Build { catalog: &self.catalog, router: self.catalog.router(), work: self.work };
        loop {
            build.router.clock().sleep(DEADLOCK_CHECK_INTERVAL).await;
            let Ok(catalog) = build.begin_transaction().await else { continue };
            catalog.txn().set_dependents(self.dependents.clone());
            match catalog.wait_for_build_step(self.work.index).await {
                Err(error) if error.state == SqlState::DEADLOCK_DETECTED => return error,
                _ => {}
            }
        }
    }

    /// Cancels the job and removes the index. Returns false if the index has already become public, and so stays.
    pub(in crate::ddl) async fn cancel(&self, jobs: &Jobs) -> Result<bool> {
        let (router, job) = (self.catalog.router(), self.job);
        let removed = match jobs.control(job, Control::Cancel, deadline(router)).await {
            // Remove the index here, so that it is gone when the statement returns. The job's clean-up would do so only
            // after its node has noticed the cancellation. Deleting the entries is still left to the clean-up.
            // `Rejected` means that the job has already ended, and `remove` then finds out whether the index is public.
            Ok(_) | Err(SystemError::Rejected(_)) => {
                // The session's own waits need not be exposed to it.
                let build = Build { catalog: &self.catalog, router, work: Work { has_dependents: false, ..self.work } };
                match retry(|| build.remove(Some(REMOVAL_LOCK_TIMEOUT))).await {
                    // Another schema change has the table. The clean-up removes the index after it.
                    Err(error) if error.state == SqlState::LOCK_NOT_AVAILABLE => Ok(true),
                    result => result,
                }
            }
            Err(error) => Err(error.into()),
        };
        removed.map_err(|cause| {
            error!(STATEMENT_COMPLETION_UNKNOWN, "could not cancel job {job}, which builds the index: {cause}")
                .with_hint("Check whether the index exists before you create it again.")
        })
    }
}

/// Creates a job for each unfinished index that the transaction has added to a table.
pub(in crate::ddl) async fn start(
    services: &DdlServices,
    context: &ExecContext,
    before: &Table,
    after: &Table,
    is_concurrent: bool,
) -> Result<Vec<StartedBuild>> {
    let mut builds = Vec::new();
    for index in &after.indexes {
        if index.state == IndexState::DeleteOnly && before.index(index.id).is_none() {
            let description = format!("build index {} of table {}", index.name, after.header.name);
            let (lock_timeout, dependents) = (context.env.settings.lock_timeout, context.txn().dependents());
            let work = Work {
                table: after.header.id,
                index: index.id,
                storage: index.storage,
                lock_timeout,
                has_dependents: !dependents.is_empty(),
                batch_rows: context.env.settings.bulk_batch_rows as u64,
                split_bytes: split_bytes(&context.env),
                estimated_rows: scan::estimated_rows(after, &context.env),
            };
            let job = create(services, context, KIND, description, work).await?;
            let (catalog, caller) = (context.catalog.catalog().clone(), Arc::clone(&context.env.caller));
            builds.push(StartedBuild { job, catalog, work, dependents, caller, is_concurrent });
        }
    }
    Ok(builds)
}

async fn wait(jobs: &Jobs, build: &StartedBuild) -> Result<()> {
    let (router, id) = (build.catalog.router(), build.job);
    let began = router.clock().mono();
    let job = loop {
        // The statement then takes only a few percent longer than its job.
        let interval = router.clock().mono().saturating_sub(began) / 32;
        router.clock().sleep(interval.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
        match jobs.get(id, deadline(router)).await {
            Ok(job) if job.state.is_finished() || has_failed_and_is_removed(&job) => break job,
            Ok(job) if job.is_paused_after_failures() => {
                return Err(error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "job {id}, which builds the index, was paused")
                    .with_detail("Several nodes have failed while they were running it.")
                    .with_hint("An administrator can resume or cancel it with flotilla jobs."));
            }
            Ok(job) => build.show_progress(&job),
            Err(error) if !error.is_transient() => return Err(error.into()),
            Err(_) => {}
        }
    };
    let progress = job.checkpoint::<Checkpoint<Progress>>()?.map(|checkpoint| checkpoint.progress).unwrap_or_default();
    match (job.state, progress.failure) {
        _ if progress.is_public => Ok(()),
        (JobState::Succeeded, _) => Ok(()),
        (JobState::Cancelled, _) => Err(error!(QUERY_CANCELED, "job {id}, which built the index, was cancelled")),
        (_, Some(Failure { code, message, detail, constraint })) => {
            let error = SqlError::new(SqlState::from_code(&code).unwrap_or(SqlState::INTERNAL_ERROR), message);
            Err(error.with(|fields| (fields.detail, fields.constraint) = (detail, constraint)))
        }
        (_, None) => Err(error!(SYSTEM_ERROR, "job {id} failed: {}", job.error.unwrap_or_default())),
    }
}

fn has_failed_and_is_removed(job: &Job) -> bool {
    let checkpoint = job.checkpoint::<Checkpoint<Progress>>().ok().flatten();
    checkpoint.is_some_and(|checkpoint| checkpoint.progress.is_removed && checkpoint.progress.failure.is_some())
}

/// Rewords a unique violation as PostgreSQL reports it when it builds an index.
pub(in crate::ddl) fn as_build_error(error: SqlError) -> SqlError {
    if error.state != SqlState::UNIQUE_VIOLATION {
        return error;
    }
    error.with(|fields| {
        fields.message = format!("could not create unique index \"{}\"", fields.constraint.as_deref().unwrap_or(""));
        if let Some(key) = fields.detail.as_ref().and_then(|detail| detail.strip_suffix("already exists.")) {
            fields.detail = Some(format!("{key}is duplicated."));
        }
    })
}

pub(super) struct BuildIndex {
    pub(super) catalog: Catalog,
    pub(super) services: DdlServices,
}

impl JobKind for BuildIndex {
    fn resume<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(async move {
            let (work, mut checkpoint) = begin::<Work, Progress>(context).await?;
            // The job is created before `CREATE INDEX` commits. If that commit failed, there is no index to build.
            if !checkpoint.committed {
                return Err(SystemError::Rejected("the statement that created the index did not commit".to_owned()));
            }
            let build = Build { catalog: &self.catalog, router: context.router(), work };
            let Err(error) = build.run(context, &self.services, &mut checkpoint).await? else {
                // If another statement has dropped or replaced the index, it knows nothing of the runs.
                return if checkpoint.progress.has_loaded { build.dispose(context, true).await } else { Ok(()) };
            };
            // A build that needs too much memory or temporary space would need it again in each attempt.
            let is_too_large = matches!(error.state, SqlState::OUT_OF_MEMORY | SqlState::CONFIGURATION_LIMIT_EXCEEDED);
            let is_final = is_too_large || (error.state == SqlState::LOCK_NOT_AVAILABLE && work.lock_timeout.is_some());
            let job_error = if is_final { SystemError::Rejected(error.to_string()) } else { job_error(&error) };
            let error = as_build_error(error);
            if !job_error.is_transient() {
                let (message, detail, constraint) =
                    (error.message.clone(), error.detail.clone(), error.constraint.clone());
                let code = error.state.code().to_owned();
                checkpoint.progress.failure = Some(Failure { code, message, detail, constraint });
                checkpoint.store(context).await?;
            }
            Err(job_error)
        })
    }

    fn clean_up<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(async move {
            let (work, mut checkpoint) = begin::<Work, Progress>(context).await?;
            let has_loaded = checkpoint.progress.has_loaded;
            let build = Build { catalog: &self.catalog, router: context.router(), work };
            if !retry(|| build.remove(None)).await.map_err(|error| job_error(&error))? {
                checkpoint.progress.is_public = true;
                checkpoint.store(context).await?;
                return build.dispose(context, has_loaded).await;
            }
            if retry(|| build.end_earlier_epochs(Some(REMOVAL_LOCK_TIMEOUT))).await.is_err() {
                checkpoint.progress.is_removed = true;
                checkpoint.store(context).await?;
                retry(|| build.end_earlier_epochs(None)).await.map_err(|error| job_error(&error))?;
            }
            build.dispose(context, has_loaded).await
        })
    }
}

/// Converts an error for the job runner, which resumes the job after a transient error and fails it after any other.
/// `TxnAborted` stands for all transient errors, only because the runner treats it as one.
///
/// The text goes to the log, the event log and the job's record, which `monitor` can read, so it has no row values.
fn job_error(error: &SqlError) -> SystemError {
    let message = error.clone().without_values().to_string();
    if error.is_transient() {
        KvError::TxnAborted { message, other: None, cause: None }.into()
    } else {
        SystemError::Rejected(message)
    }
}

async fn retry<T, F: Future<Output = Result<T>>>(step: impl Fn() -> F) -> Result<T> {
    for _ in 1..ATTEMPTS_MAX {
        match step().await {
            Err(error) if error.is_retryable() => {}
            result => return result,
        }
    }
    step().await
}

/// Runs the transactions of a build, which are called steps. Each step is idempotent, and does nothing once the index
/// is public or has been dropped.
struct Build<'a> {
    catalog: &'a Catalog,
    router: &'a Router,
    work: Work,
}

/// The open transaction of one step, in which the index is still write-only.
struct Step {
    /// Owns the KV transaction.
    catalog: TxnCatalog,
    env: Environment,
    target: BoundTable,
    /// The position of the index in the table's `indexes`.
    position: usize,
}

impl Build<'_> {
    /// Builds the index. The outer error is a failure to update the job record. The inner error is a failure of the
    /// build itself, such as a unique violation.
    async fn run(
        &self,
        context: &JobContext,
        services: &DdlServices,
        checkpoint: &mut Checkpoint<Progress>,
    ) -> Result<Result<()>, SystemError> {
        if let Err(error) = self.make_write_only().await {
            return Ok(Err(error));
        }
        if checkpoint.progress.remaining.is_none() {
            if let Err(error) = self.begin_backfill(&mut checkpoint.progress).await {
                return Ok(Err(error));
            }
            context.update(checkpoint.progress.report(self.work, 0.0).checkpoint(&*checkpoint)?).await?;
        }
        if let Err(error) = self.load_runs(context, services, checkpoint).await? {
            return Ok(Err(error));
        }
        let (catalog, router, work) = (self.catalog.clone(), self.router.clone(), self.work);
        let check = async move { Build { catalog: &catalog, router: &router, work }.check_regions().await };
        if let Err(error) = self.unless_obsolete(Box::pin(check)).await {
            return Ok(Err(error));
        }
        Ok(retry(|| self.publish()).await)
    }

    /// Fails if two regions have the same unique key. All entries exist now, so the claim of a later writer finds any
    /// duplicate, and an earlier claim has ended before the backfill could write its key.
    async fn check_regions(&self) -> Result<()> {
        let Some(Step { catalog, env, target, position }) = self.begin_step(false).await? else { return Ok(()) };
        if !needs_claim(&target.table, position, &[]) {
            return Ok(());
        }
        let at = self.router.clock().now().map_err(KvError::from)?;
        check_regions_are_disjoint(&target.table, position, at, catalog.txn(), &env).await
    }

    /// Disposes of the index's storage unless it is in use.
    async fn dispose(&self, context: &JobContext, has_loaded: bool) -> Result<(), SystemError> {
        let small_keys = (!has_loaded).then_some(self.work.batch_rows);
        garbage::dispose(self.catalog, context, (self.work.table, self.work.storage), small_keys).await
    }

    /// Returns when every writer that can still commit maintains the index.
    async fn make_write_only(&self) -> Result<()> {
        while retry(|| self.end_earlier_epochs(self.work.lock_timeout)).await? {}
        Ok(())
    }

    /// Waits for the writers that use an earlier descriptor, and ends their epochs. If the index is delete-only, also
    /// makes it write-only in a new epoch. Returns whether it did that.
    async fn end_earlier_epochs(&self, lock_timeout: Option<Duration>) -> Result<bool> {
        let (catalog, Some(mut table)) = self.begin_change(lock_timeout).await? else { return Ok(false) };
        let epochs = &mut table.header.epochs;
        let index = table.indexes.iter_mut().find(|it| it.id == self.work.index && it.state == IndexState::DeleteOnly);
        let advances = index.is_some();
        if !advances && epochs.writers_min == epochs.writers {
            return Ok(false);
        }
        epochs.writers_min = epochs.writers;
        if let Some(index) = index {
            index.state = IndexState::WriteOnly;
            epochs.writers += 1;
        }
        catalog.wait_for_earlier_writers(self.work.table).await?;
        commit_change(&catalog, table).await.map(|()| advances)
    }

    /// Begins a transaction that changes the table's descriptor, and returns that unless the table has been dropped.
    async fn begin_change(&self, lock_timeout: Option<Duration>) -> Result<(TxnCatalog, Option<Table>)> {
        let catalog = self.begin_transaction().await?;
        self.expose_waits(&catalog).await?;
        catalog.txn().set_limits(TimeLimits { deadline: None, lock_timeout });
        let table = catalog.snapshot().table(self.work.table).map(|table| Table::clone(table));
        Ok((catalog, table))
    }

    /// Lets [`StartedBuild::find_deadlock`] follow the waits of a step's transaction.
    async fn expose_waits(&self, catalog: &TxnCatalog) -> Result<()> {
        if self.work.has_dependents { catalog.join_build(self.work.index).await } else { Ok(()) }
    }

    /// Indexes a small table, or divides a large one for the runs. Sets `progress.remaining`.
    async fn begin_backfill(&self, progress: &mut Progress) -> Result<()> {
        let (keys, span) = retry(|| self.list_rows()).await?;
        if let Some(span) = span {
            let ranges = self.router.divide_by_range(&span, deadline(self.router)).await?;
            (progress.remaining, progress.ranges) = (Some(runs::partitions(&ranges)), ranges.len());
            progress.has_loaded = true;
            return Ok(());
        }
        let (catalog, router, work, rows) = (self.catalog.clone(), self.router.clone(), self.work, keys.len());
        let backfill = async move { Build { catalog: &catalog, router: &router, work }.backfill(&keys).await };
        self.unless_obsolete(Box::pin(backfill)).await?;
        (progress.remaining, progress.rows) = (Some(Vec::new()), rows as u64);
        Ok(())
    }

    /// Runs `work` in a task of its own. All jobs of a node share one task, so an index expression that is slow to
    /// evaluate there would keep the others from renewing their leases.
    ///
    /// Stops it and returns `None` if the index is dropped or becomes public. A step would notice that only at its next
    /// request, and may evaluate expressions for hours before it.
    async fn unless_obsolete<T: Send + 'static>(&self, work: BoxFuture<'static, Result<T>>) -> Result<Option<T>> {
        let (work, obsolete) = (pin!(OwnTask::spawn(self.router, work).join()), pin!(self.wait_until_obsolete()));
        match select(work, obsolete).await {
            Either::Left((result, _)) => result.map(Some),
            Either::Right(_) => Ok(None),
        }
    }

    async fn wait_until_obsolete(&self) {
        loop {
            self.router.clock().sleep(OBSOLETE_CHECK_INTERVAL).await;
            let Ok(snapshot) = self.catalog.current(deadline(self.router)).await else { continue };
            let index = snapshot.table(self.work.table).and_then(|table| table.index(self.work.index));
            if index.is_none_or(|index| index.state == IndexState::Public) {
                return;
            }
        }
    }

    async fn begin_transaction(&self) -> Result<TxnCatalog> {
        self.begin_with(Priority::Normal).await
    }

    async fn begin_with(&self, priority: Priority) -> Result<TxnCatalog> {
        let options = TxnOptions { priority, ..TxnOptions::default() };
        let catalog = self.catalog.attach(Transaction::begin(self.router, options)?, None);
        catalog.begin_statement().await.map(|()| catalog)
    }

    /// Begins the transaction of a step. `writes` says whether it will write index entries. Returns `None` if the index
    /// is public or has been dropped, so that there is nothing left to do.
    async fn begin_step(&self, writes: bool) -> Result<Option<Step>> {
        self.begin_step_with(writes, Priority::Normal).await
    }

    async fn begin_step_with(&self, writes: bool, priority: Priority) -> Result<Option<Step>> {
        let catalog = self.begin_with(priority).await?;
        let snapshot = catalog.snapshot();
        let Some(table) = snapshot.table(self.work.table).cloned() else { return Ok(None) };
        let position =
            table.indexes.iter().position(|it| it.id == self.work.index && it.state == IndexState::WriteOnly);
        let Some(position) = position else { return Ok(None) };
        catalog.guard_relation(self.work.table, writes).await?;
        let env = job_environment(&catalog, &table.header);
        Ok(Some(Step { target: bind_table(&table, &env)?, catalog, env, position }))
    }

    /// Returns the primary index keys of the first rows and, if there may be more, the span of all. The scan has a
    /// transaction of its own. In the one that writes the entries, it would conflict with every insert into the span.
    async fn list_rows(&self) -> Result<(Vec<Key>, Option<KeySpan>)> {
        let Some(step) = self.begin_step(false).await? else { return Ok((Vec::new(), None)) };
        let span = storage_span(self.work.table, step.target.table.primary_index().storage);
        let rows_max = self.rows_per_transaction(&step.target.table);
        let chunk = step.catalog.txn().scan(span.clone(), false, rows_max, Wait::Block).await?;
        Ok((chunk.rows.into_iter().map(|row| row.key).collect(), chunk.resume.map(|_| span)))
    }

    fn rows_per_transaction(&self, table: &Table) -> u64 {
        BATCH_ROWS.min(self.work.batch_rows).min(scan::rows_max(table))
    }

    /// Writes the index entries of the rows with these primary index keys. Skips rows that have been deleted since.
    ///
    /// A batch that conflicts with a writer is halved, until a single row is left. Only that row is locked, so that a
    /// stream of updates cannot starve it.
    async fn backfill(&self, keys: &[Key]) -> Result<()> {
        let (mut batches, mut running) = (vec![keys], FuturesUnordered::new());
        loop {
            while running.len() < CONCURRENT_BATCHES
                && let Some(batch) = batches.pop()
            {
                running.push(self.try_backfill(batch));
            }
            let Some(result) = running.next().await else { return Ok(()) };
            if let Some(batch) = result? {
                let (first, second) = batch.split_at(batch.len() / 2);
                batches.extend([second, first]);
            }
        }
    }

    /// Writes the entries of the rows in `batch`, or returns it if it has several rows and conflicts with a writer.
    fn try_backfill<'k>(&'k self, batch: &'k [Key]) -> BoxFuture<'k, Result<Option<&'k [Key]>>> {
        Box::pin(async move {
            if batch.len() <= 1 {
                return retry(|| self.backfill_batch(batch)).await.map(|()| None);
            }
            match self.backfill_batch(batch).await {
                Err(error) if error.state == SqlState::LOCK_NOT_AVAILABLE || error.is_retryable() => Ok(Some(batch)),
                result => result.map(|()| None),
            }
        })
    }

    /// Writes the entries of the rows in one transaction.
    ///
    /// Several rows are read without locks, which would make `NOWAIT` fail and `SKIP LOCKED` skip them. The refresh
    /// validates those reads. Their entries are locked without waiting, so that the commit waits for no idle writer,
    /// and with a low priority, so that a writer that needs one aborts the batch instead of deadlocking with it.
    async fn backfill_batch(&self, keys: &[Key]) -> Result<()> {
        let (priority, row_lock, entry_lock, entry_wait) = if keys.len() > 1 {
            (Priority::Low, None, Some(Strength::Exclusive), Wait::Error)
        } else {
            (Priority::Normal, Some(Strength::Shared), None, Wait::Block)
        };
        let step = self.begin_step_with(true, priority).await?;
        let Some(Step { catalog, env, target, position }) = step else { return Ok(()) };
        if keys.len() == 1 {
            self.expose_waits(&catalog).await?;
        }
        let (txn, table) = (catalog.txn(), &*target.table);
        let values = txn.get_many(keys.to_vec(), row_lock, Wait::Block).await?;
        let found: Vec<_> =
            keys.iter().zip(&values).filter_map(|(key, value)| Some((key, value.as_deref()?))).collect();
        let mut memory = env.statement_memory.reserve();
        let rows = scan::decode_rows(table, Some(&table.indexes[position]), found.iter().copied(), &mut memory, &env)?;
        let mut entries = BTreeMap::new();
        for (row, (row_key, _)) in rows.iter().zip(&found) {
            env.work.yield_if_due().await;
            let Some((key, value)) = index_entry(&target, position, row, &env)? else { continue };
            memory.grow(key.as_bytes().len() + value.len())?;
            if entries.insert(key, (value, row, *row_key)).is_some() {
                return Err(unique_violation(&target, position, row, &env));
            }
        }
        let existing = txn.get_many(entries.keys().cloned().collect(), entry_lock, entry_wait).await?;
        let mut writes = Vec::new();
        for ((key, (value, row, row_key)), existing) in entries.into_iter().zip(existing) {
            let codec = IndexCodec::new(table, &table.indexes[position]);
            match existing {
                // A writer or an earlier attempt has already written the entry.
                Some(existing) if existing == value => {}
                Some(existing) if codec.primary_key(&key, &existing)? != *row_key => {
                    return Err(unique_violation(&target, position, row, &env));
                }
                _ => writes.push(KeyWrite { key, value: Some(value), must_be_absent: false }),
            }
        }
        txn.write_many(writes).await?;
        catalog.commit().await.map(drop)
    }

    async fn publish(&self) -> Result<()> {
        let (catalog, Some(mut table)) = self.begin_change(None).await? else { return Ok(()) };
        let index = table.indexes.iter_mut().find(|it| it.id == self.work.index && it.state == IndexState::WriteOnly);
        let Some(index) = index else { return Ok(()) };
        index.state = IndexState::Public;
        commit_change(&catalog, table).await
    }

    /// Removes the index from the table's descriptor, but does not delete its entries, to which open writers may still
    /// add. Returns true if the index no longer exists, and false if it is public and therefore stays.
    async fn remove(&self, lock_timeout: Option<Duration>) -> Result<bool> {
        let (catalog, Some(mut table)) = self.begin_change(lock_timeout).await? else { return Ok(true) };
        match table.index(self.work.index) {
            None => return Ok(true),
            Some(index) if index.state == IndexState::Public => return Ok(false),
            Some(_) => table.indexes.retain(|index| index.id != self.work.index),
        }
        table.header.epochs.writers += 1;
        commit_change(&catalog, table).await.map(|()| true)
    }
}

async fn commit_change(catalog: &TxnCatalog, table: Table) -> Result<()> {
    catalog.put(Descriptor::Table(Arc::new(table)));
    catalog.lock_changes().await?;
    // The timeout is for waits behind idle transactions, and not for the turn to commit.
    catalog.txn().set_limits(TimeLimits::default());
    catalog.commit().await.map(drop)
}
