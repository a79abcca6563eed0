//! The jobs that finish the work of schema changes: deleting unused storage, and building indexes online.
//!
//! A job record cannot be written in a SQL transaction, so the job is created before the commit and has to find out
//! whether that happened. For this, the SQL transaction first writes a *marker* key:
//!
//! ```text
//!  SQL transaction:  write marker ── create job ───────── commit or roll back
//!  job:                                 └── lock marker (waits) ──┴── present? ── checkpoint ── delete marker ── work
//! ```
//!
//! The marker exists exactly if the statement that wrote it committed, also with savepoints and after a crash.

mod clear;
mod environment;
pub(super) mod garbage;
pub(super) mod index_build;
pub(super) mod placement;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KeyWrite, KvError, Router, TxnOptions};
use flotilla_sql_exec::catalog::{Catalog, DeleteTemporaryStorage, IdUse};
use flotilla_sql_exec::exec::ExecContext;
use flotilla_sql_types::codec::relation_span;
use flotilla_sql_types::error::{Result, SqlError, SqlState};
use flotilla_sql_types::schema::{Oid, StorageId};
use flotilla_system::jobs::{Job, JobContext, JobId, JobRunner, JobUpdate, NewJob};
use flotilla_system::{SystemError, records};
use flotilla_types::{Key, Strength, Wait, Write};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) use self::clear::{discard, list as list_discarded};
pub(crate) use self::environment::job_environment;
use super::DdlServices;

/// Time limit for one request of a job. The job runner repeats what fails.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of unfinished jobs of one kind for a user who is not an administrator. Every node polls them all, and
/// a user can keep them from finishing with an open transaction.
const BACKLOG_MAX: usize = 2000;

/// The storage ids that a transaction has allocated, each with its relation.
pub(super) type Allocations = BTreeSet<(Oid, StorageId)>;

/// Registers the kinds of job that schema changes create.
pub(crate) fn register_jobs(runner: &mut JobRunner, catalog: Catalog, services: DdlServices) {
    runner.register(garbage::KIND, garbage::DeleteStorage(catalog.clone()));
    runner.register(garbage::LOAD_KIND, garbage::DeleteStorage(catalog.clone()));
    runner.register(clear::KIND, clear::ClearStorage(catalog.clone()));
    runner.register(DeleteTemporaryStorage::KIND, DeleteTemporaryStorage);
    runner.register(index_build::KIND, index_build::BuildIndex { catalog, services });
}

/// Returns the storage that any of `jobs` fills or deletes.
pub(crate) fn storage_of_jobs(jobs: &[Job]) -> BTreeSet<StorageId> {
    jobs.iter().flat_map(|job| garbage::storage_of(job).into_iter().chain(index_build::storage_of(job))).collect()
}

#[derive(Serialize, Deserialize)]
struct Payload<T> {
    /// The number in the marker key.
    marker: u32,
    work: T,
}

#[derive(Serialize, Deserialize)]
struct Checkpoint<T> {
    /// Whether the statement that created the job committed.
    committed: bool,
    progress: T,
}

impl<T: Serialize> Checkpoint<T> {
    async fn store(&self, context: &JobContext) -> Result<(), SystemError> {
        context.update(JobUpdate::default().checkpoint(self)?).await
    }
}

/// Markers are stored with the catalog, under the table id that no table has.
fn marker_key(marker: u32) -> Key {
    Key::new([relation_span(Oid::NONE).start.as_bytes(), b"j", &marker.to_be_bytes()].concat())
}

pub(super) fn deadline(router: &Router) -> Duration {
    router.clock().mono() + REQUEST_TIMEOUT
}

/// Converts an error of the catalog into one after which the job runner resumes the job, unless data is damaged.
fn unavailable(error: SqlError) -> SystemError {
    if error.state == SqlState::DATA_CORRUPTED {
        return SystemError::Rejected(error.to_string());
    }
    KvError::Unavailable { range: None, message: error.to_string() }.into()
}

/// Returns whether a descriptor has the storage now.
async fn is_used(catalog: &Catalog, storage: (Oid, StorageId)) -> Result<bool, SystemError> {
    let current = catalog.current(deadline(catalog.router())).await.map_err(unavailable)?;
    Ok(current.get(storage.0).is_some_and(|descriptor| descriptor.storage().contains(&storage)))
}

/// Creates a job that starts its work when the transaction of `context` has ended.
async fn create(
    services: &DdlServices,
    context: &ExecContext,
    kind: &str,
    description: String,
    work: impl Serialize,
) -> Result<JobId> {
    let txn = context.txn();
    let user = Some(&*context.env.session_user).filter(|user| !context.env.roles.is_admin(user));
    if let Some(user) = user {
        services.jobs.check_backlog(user, kind, BACKLOG_MAX, txn.deadline()).await?;
    }
    let marker = context.catalog.catalog().allocate_ids_for(txn, 1, IdUse::Job).await?;
    let job = NewJob::new(kind, description, &Payload { marker, work })?.charged_to(user);
    let value = Some(Bytes::from_static(b"committed"));
    txn.write_many(vec![KeyWrite { key: marker_key(marker), value, must_be_absent: false }]).await?;
    txn.flush().await?;
    let (jobs, job) = (&services.jobs, &job);
    let (limit, turn) = (txn.deadline(), context.catalog.catalog().job_turn(&context.env.session_user));
    let _turn = turn.lock().await;
    let created = records::transact(txn.router(), limit, |txn| async move { jobs.create_in(&txn, job.clone()).await });
    created.await.map(|job| job.id).map_err(|error| SqlError::from(error).of_auxiliary_transaction())
}

/// Waits until the transaction that created the job has ended, and returns the job's work and checkpoint.
async fn begin<W, P>(context: &JobContext) -> Result<(W, Checkpoint<P>), SystemError>
where
    W: DeserializeOwned,
    P: Serialize + DeserializeOwned + Default,
{
    let (router, Payload { marker, work }) = (context.router(), context.job().payload()?);
    let checkpoint = match context.job().checkpoint()? {
        Some(checkpoint) => checkpoint,
        None => {
            let checkpoint = Checkpoint { committed: marker_exists(router, marker).await?, progress: P::default() };
            // A former owner of the job may have found the marker deleted by its successor. It fails here.
            checkpoint.store(context).await?;
            checkpoint
        }
    };
    router.write(router.request_id()?, Write::Delete { key: marker_key(marker) }, deadline(router)).await?;
    Ok((work, checkpoint))
}

async fn marker_exists(router: &Router, marker: u32) -> Result<bool, KvError> {
    loop {
        // Unlike a plain read, a locking read waits for the writer whatever their timestamps are.
        let mut txn = router.begin(TxnOptions::default())?;
        let row = txn.get_and_lock(marker_key(marker), Strength::Exclusive, Wait::Block, deadline(router)).await;
        txn.rollback().await;
        if !matches!(row, Err(KvError::Locked(_))) {
            return row.map(|row| row.is_some());
        }
    }
}
