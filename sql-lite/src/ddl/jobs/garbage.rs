//! The jobs that dispose of the data of dropped, truncated and rewritten relations, and of loads that did not commit.
//!
//! Storage ids are never reused, so storage that has become unused stays unused, and disposing of it twice is harmless.
//! A few keys are deleted at once. More are discarded, and `clear` removes them when nothing can read them any more.
//! The storage of a load is always discarded, because that also fences the batches that are still on their way.

use flotilla_kv::ScanRequest;
use flotilla_sql_exec::catalog::Catalog;
use flotilla_sql_exec::catalog::placement::record_id;
use flotilla_sql_exec::exec::ExecContext;
use flotilla_sql_types::codec::storage_span;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Descriptor, Oid, StorageId, Table};
use flotilla_system::SystemError;
use flotilla_system::jobs::{Job, JobContext, JobKind};
use flotilla_system::policies::derived;
use flotilla_types::{Key, KeySpan};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::{Allocations, Payload, begin, clear, create, deadline, is_used, placement, unavailable};
use crate::ddl::DdlServices;
use crate::ddl::scatter::split_until_and_scatter;

pub(super) const KIND: &str = "sql_delete_storage";
/// The job of a bulk load waits for as long as the load's transaction is open. It has a kind of its own, because a node
/// limits the running jobs of each kind, and open loads must not delay the deletion of dropped data.
pub(super) const LOAD_KIND: &str = "sql_clean_up_load";
/// Maximum size of the storage that is deleted at once, in bytes.
const SMALL_BYTES: u64 = 1 << 20;
/// The number of storage ids between two checkpoints.
const CHECKPOINT_INTERVAL: usize = 64;

#[derive(Serialize, Deserialize)]
struct Work {
    storage: Vec<(Oid, StorageId)>,
    /// The dropped tables, whose statistics and policies are removed.
    tables: Vec<Oid>,
    /// Maximum number of keys of a storage that is deleted at once. `None` if a load writes to the storage.
    small_keys: Option<u64>,
    /// The records of derived policies that are needed only until the transaction ends.
    temporary_policies: Vec<u64>,
}

impl Work {
    /// Returns the work that discards `storage` unless the transaction commits a descriptor that has it.
    const fn after_rollback(storage: Vec<(Oid, StorageId)>) -> Self {
        Self { storage, tables: Vec::new(), small_keys: None, temporary_policies: Vec::new() }
    }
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
        tables.extend(before.iter().filter(|it| after.is_none() && it.may_have_policy()).map(|it| it.header().id));
    }
    storage.retain(|pair| snapshot.get(pair.0).is_none_or(|descriptor| !descriptor.storage().contains(pair)));
    if storage.is_empty() {
        return Ok(());
    }
    let description = format!("delete the data of {} dropped or replaced indexes and sequences", storage.len());
    let small_keys = Some(context.env.settings.bulk_batch_rows as u64);
    let work = Work { storage: storage.into_iter().collect(), tables, small_keys, temporary_policies: Vec::new() };
    create(services, context, KIND, description, work).await.map(drop)
}

/// Arranges that the splits in `storage`, which the transaction has allocated, are ended if it does not commit.
pub(in crate::ddl) async fn unsplit_on_rollback(
    services: &DdlServices,
    context: &ExecContext,
    table: &Table,
    storage: StorageId,
) -> Result<()> {
    let description = format!("end the splits of table {} if its transaction is rolled back", table.header.name);
    let work = Work::after_rollback(vec![(table.header.id, storage)]);
    create(services, context, LOAD_KIND, description, work).await.map(drop)
}

/// Arranges that the policies of `storage`, which the statement has allocated, are removed with it if the transaction
/// does not commit, and that the records `temporary_policies` are removed in any case.
pub(super) async fn remove_policies_afterwards(
    services: &DdlServices,
    context: &ExecContext,
    storage: Vec<(Oid, StorageId)>,
    temporary_policies: Vec<u64>,
) -> Result<()> {
    let description = "remove the placement policies that a schema change needs only until it ends".to_owned();
    let work = Work { temporary_policies, ..Work::after_rollback(storage) };
    create(services, context, LOAD_KIND, description, work).await.map(drop)
}

/// Implements `Effects::reserve_storage`.
pub(crate) async fn reserve_storage(
    services: &DdlServices,
    context: &ExecContext,
    table: &Table,
    positions: &[usize],
    split_like: Option<&Table>,
) -> Result<()> {
    let (id, txn) = (table.header.id, context.txn());
    let storage = positions.iter().map(|position| (id, table.indexes[*position].storage)).collect();
    let description = format!("delete the data loaded into table {} if the load is rolled back", table.header.name);
    create(services, context, LOAD_KIND, description, Work::after_rollback(storage)).await?;
    placement::place_load(services, context, table, positions).await?;
    // The copy of a manual split may stay for ever, so only an administrator may create one.
    let Some(earlier) = split_like.filter(|_| context.env.roles.is_admin(&context.env.user)) else { return Ok(()) };
    for position in positions {
        let (old, new) = (earlier.indexes[*position].storage, table.indexes[*position].storage);
        let (old, new) = (storage_span(id, old), storage_span(id, new));
        let mut splits = Vec::new();
        for range in txn.router().ranges(&old, txn.deadline()).await? {
            let columns = range.span.start.as_bytes().strip_prefix(old.start.as_bytes());
            if let Some(columns) = columns.filter(|columns| !columns.is_empty()) {
                splits.push((Key::new([new.start.as_bytes(), columns].concat()), range.split_expiry));
            }
        }
        split_until_and_scatter(services, txn.router(), &splits).await;
    }
    Ok(())
}

/// Releases the splits of `storage` and deletes or discards it, unless it is in use. See [`Work::small_keys`].
pub(super) async fn dispose(
    catalog: &Catalog,
    context: &JobContext,
    storage: (Oid, StorageId),
    small_keys: Option<u64>,
) -> Result<(), SystemError> {
    // Apart from a load that has committed, a recovery from a lost quorum can have undone the schema change.
    if is_used(catalog, storage).await? {
        return Ok(());
    }
    let (router, span) = (context.router(), storage_span(storage.0, storage.1));
    // The placement driver merges the ranges once they are empty, unless their splits forbid it.
    router.unsplit(&span, deadline(router)).await?;
    let Some(keys_max) = small_keys else { return clear::discard(catalog, context, storage).await };
    // Deleting confined rows would leave their old versions, which must not move to other regions with their range.
    let record = record_id(storage.0, Some(storage.1));
    let policies = derived::of_owner(router, record, deadline(router)).await?;
    if policies.iter().any(|policy| policy.allow.len() == 1) {
        return clear::discard(catalog, context, storage).await;
    }
    let request =
        ScanRequest { span: span.clone(), reverse: false, rows_max: keys_max + 1, bytes_max: SMALL_BYTES, at: None };
    let chunk = router.scan(request, deadline(router)).await?;
    if chunk.rows.len() as u64 > keys_max || chunk.resume.is_some_and(|resume| resume < span.end) {
        return clear::discard(catalog, context, storage).await;
    }
    // On a nearly full disk, a deletion counts against a quota that all jobs share, even if it finds nothing.
    // Truncating an empty table again and again must not use that up.
    let mut next = chunk.rows.first().map(|row| row.key.clone());
    while let Some(start) = next.filter(|start| *start < span.end) {
        let rest = KeySpan { start, end: span.end.clone() };
        next = router.delete_range(router.request_id()?, rest, 0, deadline(router)).await?.resume;
    }
    if policies.is_empty() { Ok(()) } else { clear::remove_derived(router, &[record]).await }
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
    // The progress is the number of elements of `Work::storage` that are done.
    let (work, mut checkpoint) = begin::<Work, usize>(context).await?;
    clear::remove_derived(context.router(), &work.temporary_policies).await?;
    // A transaction that commits may still have left the storage of a load unused.
    if !checkpoint.committed && work.small_keys.is_some() {
        return Ok(());
    }
    while let Some(storage) = work.storage.get(checkpoint.progress) {
        dispose(catalog, context, *storage, work.small_keys).await?;
        checkpoint.progress += 1;
        if checkpoint.progress.is_multiple_of(CHECKPOINT_INTERVAL) {
            checkpoint.store(context).await?;
        }
    }
    let current = catalog.current(deadline(context.router())).await.map_err(unavailable)?;
    let mut dropped = work.tables;
    dropped.retain(|table| current.get(*table).is_none());
    for table in &dropped {
        catalog.statistics().remove(*table, deadline(context.router())).await?;
    }
    clear::remove_policies(context, &dropped).await
}
