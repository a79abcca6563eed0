//! The job that deletes the data of dropped, truncated and rewritten relations, and of bulk loads that did not commit.
//!
//! Storage ids are never reused, so storage that has become unused stays unused, and deleting it twice is harmless.
//!
//! A bulk load may still be running after its transaction was aborted. Each of its batches guards a *fence* key, which
//! the job writes first, so no batch commits above that write. After the deletion, the job reads the storage at a later
//! timestamp, which finds the batches that were in flight or forces them above the fence.

use flotilla_kv::{KvError, Router, ScanRequest, TxnOptions};
use flotilla_system::jobs::{Job, JobContext, JobKind};
use flotilla_system::{SystemError, policies};
use flotilla_types::{Isolation, Key, KeySpan, Timestamp, Write};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::{Allocations, Payload, begin, create, deadline};
use crate::catalog::Catalog;
use crate::codec::{load_fence, relation_span, storage_span};
use crate::context::Transaction;
use crate::ddl::DdlServices;
use crate::error::{Result, SqlError};
use crate::exec::ExecContext;
use crate::schema::{Descriptor, Index, Oid, StorageId, Table};

pub(super) const KIND: &str = "sql_delete_storage";
/// The job of a bulk load waits for as long as the load's transaction is open. It has a kind of its own, because a node
/// limits the running jobs of each kind, and open loads must not delay the deletion of dropped data.
pub(super) const LOAD_KIND: &str = "sql_clean_up_load";
/// Maximum number of keys that are deleted between two checkpoints.
const STEP_KEYS: u64 = 100_000;

#[derive(Serialize, Deserialize)]
struct Work {
    /// The outcome of the transaction with which the storage is unused.
    if_committed: bool,
    storage: Vec<(Oid, StorageId)>,
    /// The dropped tables, whose placement policies are removed.
    tables: Vec<Oid>,
    /// A SERIALIZABLE transaction that must have ended first. It may have read the storage before it rolled back to a
    /// savepoint, and the deletion would then fail the refresh of its reads.
    reader: Option<[u8; 16]>,
}

/// Returns the storage that `job` may delete, if it is of this kind.
pub(super) fn storage_of(job: &Job) -> Vec<StorageId> {
    let payload = [KIND, LOAD_KIND].contains(&job.kind.as_str()).then(|| job.payload::<Payload<Work>>().ok()).flatten();
    payload.into_iter().flat_map(|payload| payload.work.storage).map(|(_, storage)| storage).collect()
}

/// Arranges that the storage that the transaction leaves unused is deleted if it commits.
pub(in crate::ddl) async fn delete_on_commit(
    services: &DdlServices,
    context: &ExecContext,
    changes: &[(Option<Descriptor>, Option<Descriptor>)],
    allocations: &Allocations,
) -> Result<()> {
    let (snapshot, mut storage, mut tables) = (context.catalog.snapshot(), allocations.clone(), Vec::new());
    for (before, after) in changes {
        storage.extend(before.iter().flat_map(Descriptor::storage));
        if let (Some(Descriptor::Table(table)), None) = (before, after) {
            tables.push(table.header.id);
        }
    }
    storage.retain(|pair| snapshot.get(pair.0).is_none_or(|descriptor| !descriptor.storage().contains(pair)));
    if storage.is_empty() {
        return Ok(());
    }
    let description = format!("delete the data of {} dropped or replaced indexes and sequences", storage.len());
    let work = Work { if_committed: true, storage: storage.into_iter().collect(), tables, reader: None };
    create(services, context, KIND, description, work).await.map(drop)
}

/// Arranges that the storage of `indexes` is deleted unless the current statement commits.
pub(in crate::ddl) async fn delete_on_rollback(
    services: &DdlServices,
    context: &ExecContext,
    table: &Table,
    indexes: &[Index],
) -> Result<()> {
    let storage = indexes.iter().map(|index| (table.header.id, index.storage)).collect();
    let description = format!("delete the data loaded into table {} if the load is rolled back", table.header.name);
    let is_serializable = context.txn().isolation() == Isolation::Serializable;
    let reader = if is_serializable { Some(context.catalog.lock_until_end().await?) } else { None };
    let work = Work { if_committed: false, storage, tables: Vec::new(), reader };
    create(services, context, LOAD_KIND, description, work).await.map(drop)
}

/// Deletes some of the keys of `span`, and returns the key at which to continue.
pub(super) async fn delete_step(context: &JobContext, span: KeySpan) -> Result<Option<Key>, SystemError> {
    let (router, end) = (context.router(), span.end.clone());
    // On a nearly full disk, a deletion counts against a quota that all jobs share, even if it finds nothing.
    // Truncating an empty table again and again must not use that up.
    let Some(start) = first_key(router, span, None).await? else { return Ok(None) };
    let span = KeySpan { start, end: end.clone() };
    let deleted = router.delete_range(router.request_id()?, span, STEP_KEYS, deadline(router)).await?;
    Ok(deleted.resume.filter(|resume| *resume < end))
}

#[derive(Default, Serialize, Deserialize)]
struct Progress {
    /// The number of entries of `Work::storage` that are done.
    done: usize,
    resume: Option<Key>,
}

pub(super) struct DeleteStorage(pub(super) Catalog);

impl JobKind for DeleteStorage {
    fn resume<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(run(&self.0, context))
    }

    /// Cancelling the job leaves the rest of the data in place.
    fn clean_up<'a>(&'a self, _: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

async fn run(catalog: &Catalog, context: &JobContext) -> Result<(), SystemError> {
    let (work, mut checkpoint) = begin::<Work, Progress>(context).await?;
    if checkpoint.committed != work.if_committed {
        return Ok(());
    }
    let router = context.router();
    // A recovery from a lost quorum can undo the schema change, or this job's record of its outcome. The rows are then
    // still in use.
    let unavailable = |error: SqlError| KvError::Unavailable { range: None, message: error.to_string() };
    if let Some(reader) = work.reader {
        let waiter = catalog.attach(Transaction::begin(router, TxnOptions::default()).map_err(unavailable)?, None);
        waiter.wait_for_end_of(reader).await.map_err(unavailable)?;
    }
    let current = catalog.current(deadline(router)).await.map_err(unavailable)?;
    let is_used = |pair: &(Oid, StorageId)| current.get(pair.0).is_some_and(|it| it.storage().contains(pair));
    let fenced_at = if work.if_committed { None } else { Some(write_fences(router, &work).await?) };
    while let Some(&(relation, storage)) = work.storage.get(checkpoint.progress.done) {
        if is_used(&(relation, storage)) {
            checkpoint.progress = Progress { done: checkpoint.progress.done + 1, resume: None };
            continue;
        }
        let mut span = storage_span(relation, storage);
        span.start = checkpoint.progress.resume.take().unwrap_or(span.start);
        checkpoint.progress.resume = delete_step(context, span).await?;
        if let (None, Some(fenced_at)) = (&checkpoint.progress.resume, fenced_at) {
            let at = Some(router.clock().now().map_err(KvError::from)?.max(fenced_at));
            checkpoint.progress.resume = first_key(router, storage_span(relation, storage), at).await?;
        }
        match checkpoint.progress.resume {
            Some(_) => checkpoint.store(context).await?,
            None => checkpoint.progress.done += 1,
        }
    }
    let policies = policies::read(router, deadline(router)).await?;
    for table in work.tables {
        let span = relation_span(table);
        if current.get(table).is_none() && policies.spans().iter().any(|policy| policy.span == span) {
            policies::remove(router, context.events(), &span, deadline(router)).await?;
        }
    }
    Ok(())
}

/// Ends the bulk loads into the storage, and returns a timestamp above all batches that can still commit.
async fn write_fences(router: &Router, work: &Work) -> Result<Timestamp, KvError> {
    let mut fenced_at = Timestamp::ZERO;
    for &(table, storage) in &work.storage {
        let fence = Write::Delete { key: load_fence(table, storage) };
        fenced_at = fenced_at.max(router.write(router.request_id()?, fence, deadline(router)).await?.1);
    }
    Ok(fenced_at)
}

/// Returns the first key of `span` at `at`, or else at the present. If there is none, none can be written at or below
/// `at` afterwards.
async fn first_key(router: &Router, mut span: KeySpan, at: Option<Timestamp>) -> Result<Option<Key>, KvError> {
    while span.start < span.end {
        let request = ScanRequest { span: span.clone(), reverse: false, rows_max: 1, bytes_max: 1 << 20, at };
        let chunk = router.scan(request, deadline(router)).await?;
        if let Some(row) = chunk.rows.first() {
            return Ok(Some(row.key.clone()));
        }
        span.start = chunk.resume.unwrap_or_else(|| span.end.clone());
    }
    Ok(None)
}
