//! Creates the SQL objects of a backup (docs/reference/sql.md, "Restoring tables").
//!
//! The restore job of `flotilla-backup` copies the rows. Only the prefix of a key contains ids, so the job rewrites
//! that and decodes no rows. This module supplies the prefixes, and afterwards commits the descriptors as one ordinary
//! schema change. The descriptors pass through these steps:
//!
//! | module | step | depends on |
//! |---|---|---|
//! | `selection` | chooses the objects, and removes the parts that cannot be restored | the backup |
//! | `ids` | replaces all OIDs and storage ids | the reserved ids |
//! | `target` | finds a schema, unused names and existing roles | the cluster's catalog |
//! | `types` | finds the enums and domains of a single table | the cluster's catalog |
//! | `localities` | checks that the regions exist, and places the ranges | the cluster's catalog and nodes |
//! | `standby` | keeps the ids instead, and clears unused rows | the restored rows |
//! | `counters` | moves row ids and sequences past the values in use | the restored rows |
//!
//! `repair` scans tables that are online. It advances the remaining sequences after a restore, and repairs all SQL
//! objects after a recovery from a lost quorum.
//!
//! Each restore has an [`Outcome`] record, which is written once: together with the descriptors, or by an abort. The
//! job deletes the rows only after an abort, so a former owner of the job cannot publish a table that is being deleted.
//! For the same reason the record is never removed.

mod counters;
mod ids;
mod localities;
mod name;
mod repair;
mod requirements;
mod selection;
mod standby;
mod target;
mod types;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_backup::{SqlCatalog, SqlLayout, SqlPlan, SqlScope, SqlSource};
use flotilla_kv::{KeyWrite, KvError, TxnOptions};
use flotilla_sql_exec::catalog::placement::relation_of_record;
use flotilla_sql_exec::catalog::{Catalog, TxnCatalog, keys};
use flotilla_sql_exec::transaction::{TimeLimits, Transaction};
use flotilla_sql_types::codec::relation_span;
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::schema::{Descriptor, Snapshot};
use flotilla_system::jobs::{JobContext, JobId, Jobs};
use flotilla_system::policies::derived;
use flotilla_system::repair::{Repair, Step};
use flotilla_system::{SystemError, auth, records};
use flotilla_types::{Key, KeySpan, Purpose, Strength, Timestamp, Wait};
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::ids::IdMap;
pub(crate) use self::repair::RepairJob;
use self::repair::{Scope, SqlRepair};
use self::selection::{Selection, decode_catalog};
use self::types::TableTypes;
use crate::ddl::{self, DdlServices};

/// Maximum number of stored warnings about objects that a restore skipped or changed. Further ones are only logged.
const NOTES_MAX: usize = 100;
/// Time without progress after which [`SqlCatalog::place`] returns, so that the job can report that it is waiting.
const PLACEMENT_PATIENCE: Duration = Duration::from_secs(10);

/// How a restore has ended.
#[derive(Serialize, Deserialize)]
enum Outcome {
    Published { notes: Vec<String> },
    Aborted,
}

/// Implements [`SqlCatalog`] on a node's catalog.
pub(crate) struct RestoreCatalog {
    catalog: Catalog,
    services: DdlServices,
}

impl SqlCatalog for RestoreCatalog {
    fn layout(&self) -> SqlLayout {
        SqlLayout {
            descriptors: keys::descriptors(),
            discarded: keys::all_discarded(None),
            id_counter: keys::id_counter(),
        }
    }

    fn reserve<'a>(
        &'a self,
        source: &'a SqlSource,
        job: JobId,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<u32, SystemError>> {
        self.reserve_ids(source, job, deadline).map_err(system_error).boxed()
    }

    fn release_ids(&self, deadline: Duration) -> BoxFuture<'_, Result<(), SystemError>> {
        standby::release_ids(self.catalog.router(), deadline).map_err(system_error).boxed()
    }

    fn discard_unused<'a>(
        &'a self,
        context: &'a JobContext,
        source: &'a SqlSource,
        records: Option<&'a [Key]>,
    ) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(async move {
            // An index that is being built is left out of a promotion, but its rows must stay until then.
            let descriptors = match records {
                Some(_) => decode_catalog(&source.catalog).map(|backup| backup.descriptors().cloned().collect()),
                None => Selection::new(source).map(|selection| selection.descriptors),
            };
            standby::discard_unused(&self.catalog, context, &descriptors.map_err(system_error)?, records).await
        })
    }

    fn plan(&self, source: &SqlSource, first_id: u32) -> Result<SqlPlan, SystemError> {
        let descriptors = Selection::new(source).map_err(system_error)?.descriptors;
        Ok(IdMap::new(&descriptors, &source.scope, first_id).plan(&descriptors))
    }

    fn place<'a>(
        &'a self,
        source: &'a SqlSource,
        first_id: u32,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<bool, SystemError>> {
        let place = async move {
            let (cluster, selection) = (self.catalog.current(deadline).await?, Selection::new(source)?);
            let has_regions = |it: &Descriptor| matches!(it, Descriptor::Database(it) if it.regions.is_some());
            if !cluster.descriptors().chain(&selection.descriptors).any(has_regions) {
                return Ok(true);
            }
            let (descriptors, _) = adapted(selection, source, first_id, &cluster)?;
            let records = localities::records(&with_descriptors(cluster, &descriptors), &descriptors);
            ddl::store_and_wait(&self.services, self.catalog.router(), &records, PLACEMENT_PATIENCE).await
        };
        place.map_err(system_error).boxed()
    }

    fn remove_placement<'a>(
        &'a self,
        spans: &'a [KeySpan],
        deadline: Duration,
    ) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(async move {
            let router = self.catalog.router();
            let is_own = |id: &u64| spans.iter().any(|span| span.covers(&relation_span(relation_of_record(*id))));
            let records = derived::owners(router, deadline).await?.into_iter().filter(is_own);
            let removals: Vec<_> = records.map(|id| (id, Vec::new())).collect();
            if removals.is_empty() { Ok(()) } else { derived::set(router, &removals, deadline).await }
        })
    }

    fn publish<'a>(
        &'a self,
        source: &'a SqlSource,
        first_id: u32,
        job: JobId,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Vec<String>, SystemError>> {
        self.publish_once(source, first_id, job, deadline).map_err(system_error).boxed()
    }

    fn advance_sequences<'a>(
        &'a self,
        jobs: &'a Jobs,
        spans: &'a [KeySpan],
        position: Option<Value>,
    ) -> BoxFuture<'a, Result<Step<Value>, SystemError>> {
        Box::pin(async move {
            let invalid = |error: serde_json::Error| SystemError::Invalid(format!("invalid position: {error}"));
            let position = position.map(serde_json::from_value).transpose().map_err(invalid)?.unwrap_or_default();
            let repair = SqlRepair { catalog: &self.catalog, jobs, scope: Scope::Restore(spans) };
            let Step { next, findings } = repair.step(position).await?;
            Ok(Step { next: next.map(serde_json::to_value).transpose().map_err(invalid)?, findings })
        })
    }

    fn abort(&self, first_id: u32, deadline: Duration) -> BoxFuture<'_, Result<bool, SystemError>> {
        let router = self.catalog.router().for_purpose(Purpose::FreeSpace);
        let abort = move |txn: records::Transaction| async move {
            let key = keys::restore_outcome(first_id);
            match txn.get_for_update(&key).await? {
                Some(Outcome::Published { .. }) => Ok(false),
                Some(Outcome::Aborted) => Ok(true),
                None => txn.put(&key, &Outcome::Aborted).await.map(|()| true),
            }
        };
        Box::pin(async move { records::transact(&router, deadline, abort).await })
    }
}

impl RestoreCatalog {
    pub(crate) const fn new(catalog: Catalog, services: DdlServices) -> Self {
        Self { catalog, services }
    }

    async fn reserve_ids(&self, source: &SqlSource, job: JobId, deadline: Duration) -> Result<u32> {
        let selection = Selection::new(source)?;
        let cluster = self.catalog.current(deadline).await?;
        let first_id = if matches!(source.scope, SqlScope::Standby { .. }) {
            standby::reserve_ids(self.catalog.router(), deadline).await?;
            // No other restore has an id this high.
            u32::MAX - (job.0 as u32 & i32::MAX.cast_unsigned())
        } else {
            let count = ids::count(&selection.descriptors, &source.scope).max(1);
            self.catalog.allocate_ids(self.catalog.router(), count, deadline).await?
        };
        let (descriptors, _) = adapted(selection, source, first_id, &cluster)?;
        let problem = self.find_unplaceable(&with_descriptors(cluster, &descriptors), &descriptors, deadline).await?;
        problem.map_or(Ok(first_id), |problem| Err(localities::with_advice(&problem)))
    }

    /// Returns why this cluster's nodes cannot place the `restored` descriptors, which `snapshot` contains.
    async fn find_unplaceable(
        &self,
        snapshot: &Snapshot,
        restored: &[Descriptor],
        deadline: Duration,
    ) -> Result<Option<SqlError>> {
        let members = ddl::members(&self.services, self.catalog.router(), deadline).await?;
        Ok(localities::check(snapshot, restored, (&members, self.catalog.router().cluster_version())).err())
    }

    /// Commits the descriptors, unless the restore already has an outcome.
    async fn publish_once(
        &self,
        source: &SqlSource,
        first_id: u32,
        job: JobId,
        deadline: Duration,
    ) -> Result<Vec<String>> {
        let deadline = deadline + self.catalog.await_delayed_window(self.catalog.router(), deadline).await?;
        let txn = Transaction::begin(self.catalog.router(), TxnOptions::default())?;
        txn.set_limits(TimeLimits { deadline: Some(deadline), lock_timeout: None });
        let catalog = self.catalog.attach(txn.clone(), None);
        catalog.begin_statement().await?;
        let key = keys::restore_outcome(first_id);
        let outcome = txn.get_many(vec![key.clone()], Some(Strength::Exclusive), Wait::Block).await?.pop().flatten();
        match outcome.as_deref().map(keys::decode).transpose()? {
            Some(Outcome::Published { notes }) => return Ok(notes),
            Some(Outcome::Aborted) => return Err(error!(UNDEFINED_OBJECT, "the restore was aborted; start a new one")),
            None => {}
        }
        let mut notes = put_descriptors(&catalog, source, first_id, job, deadline).await?;
        if matches!(source.scope, SqlScope::Standby { .. }) {
            // The primary may have added regions since the first load, which must not keep the standby from serving.
            let snapshot = catalog.snapshot();
            let restored: Vec<_> = snapshot.descriptors().cloned().collect();
            let problem = self.find_unplaceable(&snapshot, &restored, deadline).await?;
            notes.extend(problem.map(|it| format!("{}: add the nodes, or change its regions", it.message)));
        }
        let value = Some(keys::encode(&Outcome::Published { notes: notes.clone() })?);
        let mut writes = vec![KeyWrite { key, value, must_be_absent: false }];
        if let SqlScope::Standby { id_counter } = &source.scope {
            writes.push(KeyWrite { key: keys::id_counter(), value: id_counter.clone(), must_be_absent: false });
        }
        txn.write_many(writes).await?;
        catalog.commit().await.map(|_| notes)
    }
}

/// Reads the roles in the transaction of `catalog`.
async fn read_roles(catalog: &TxnCatalog) -> Result<auth::Catalog> {
    let stored = catalog.txn().get_many(vec![auth::catalog_key()], None, Wait::Block).await?.pop().flatten();
    Ok(auth::decode_catalog(stored.as_deref())?)
}

/// Returns the selected descriptors with the ids, names and regions that they get in `cluster`, and the notes.
fn adapted(
    selection: Selection,
    source: &SqlSource,
    first_id: u32,
    cluster: &Snapshot,
) -> Result<(Vec<Descriptor>, Vec<String>)> {
    let Selection { mut descriptors, tables, type_schemas, mut notes } = selection;
    let ids = IdMap::new(&descriptors, &source.scope, first_id);
    let Some(first) = tables.first() else {
        ids.apply(&mut descriptors);
        match source.scope {
            SqlScope::Database { .. } => target::check_unused(cluster, &descriptors[0])?,
            _ => target::check_empty(cluster)?,
        }
        return Ok((descriptors, notes));
    };
    let mut extensions = BTreeMap::new();
    for table in &tables {
        extensions.extend(table.requirements.check(&table.destination, cluster)?);
    }
    let is_own = source.own_as_of.is_some();
    let types = TableTypes::new(&descriptors, &type_schemas, &extensions, &first.destination, is_own, cluster)?;
    let names: Vec<_> = tables.iter().map(|table| table.destination.table.as_str()).collect();
    let schemas = types.choose_names(&mut descriptors, &names, cluster, &mut notes);
    ids.reusing(&types.reused).apply(&mut descriptors);
    let first_type = descriptors.len() - schemas.len();
    let (mut relations, new_types) = descriptors.split_at_mut(first_type);
    new_types.iter_mut().zip(schemas).for_each(|(new, schema)| new.header_mut().parent = schema);
    let mut cluster = cluster.clone();
    for table in &tables {
        let own = relations.split_off_mut(..table.descriptors).expect("the selection has counted the descriptors");
        target::place_table(own, &table.destination, &cluster, &mut notes)?;
        if let Some(Descriptor::Table(restored)) = own.first_mut() {
            localities::adapt_table(Arc::make_mut(restored), &cluster, table.was_confined, !source.without_localities)?;
        }
        cluster = with_descriptors(cluster, own);
    }
    Ok((descriptors, notes))
}

/// Returns the catalog as it will be when `descriptors` are published.
fn with_descriptors(mut cluster: Snapshot, descriptors: &[Descriptor]) -> Snapshot {
    descriptors.iter().for_each(|descriptor| cluster.insert(descriptor.clone()));
    cluster
}

/// Adds the restored descriptors to the changes of a transaction, and returns the notes.
async fn put_descriptors(
    catalog: &TxnCatalog,
    source: &SqlSource,
    first_id: u32,
    job: JobId,
    deadline: Duration,
) -> Result<Vec<String>> {
    let (txn, cluster) = (catalog.txn(), catalog.snapshot());
    let (mut descriptors, mut notes) = adapted(Selection::new(source)?, source, first_id, &cluster)?;
    if matches!(source.scope, SqlScope::Cluster | SqlScope::Standby { .. }) {
        // The backup has its own versions of the initial databases and schemas, unless they were dropped.
        cluster.descriptors().for_each(|initial| catalog.remove(initial.header().id));
    }
    let roles = read_roles(catalog).await?;
    counters::advance(&mut descriptors, &roles, txn.router(), job, deadline, &mut notes).await?;
    for mut descriptor in descriptors {
        if !target::remove_missing_roles(&mut descriptor, &roles, source.own_as_of, &mut notes) {
            continue;
        }
        target::match_role_by_name(&mut descriptor, &source.role_origins, &roles);
        // The rows were loaded before this transaction began.
        catalog.note_load(descriptor.header().id, Timestamp::ZERO);
        catalog.put(descriptor);
    }
    if notes.len() > NOTES_MAX {
        for note in notes.split_off(NOTES_MAX) {
            tracing::info!(note, "a restore deviates from its backup");
        }
    }
    Ok(notes)
}

fn system_error(error: SqlError) -> SystemError {
    let message = error.message.clone();
    match error.state {
        SqlState::INVALID_NAME => SystemError::Invalid(message),
        // A transaction reports an expired deadline as a statement timeout.
        SqlState::QUERY_CANCELED => {
            KvError::DeadlineExceeded { message: "timed out waiting for the SQL catalog".to_owned() }.into()
        }
        _ if error.is_transient() => KvError::Unavailable { range: None, message }.into(),
        _ => SystemError::Rejected(message),
    }
}
