//! The temporary tables, views and sequences of a session (ADR 0089).
//!
//! Their descriptors exist only in the session's memory, so a change of them needs no schema change window, no table
//! lock and no request. Each statement sees them merged into the shared catalog. Their rows are ordinary keys, which
//! the session's transactions write, in a part of the keyspace that backups leave out.
//!
//! | module | responsibility |
//! |---|---|
//! | `objects` | one version of a session's descriptors |
//! | `lease` | a process's lease on a block of OIDs, and the deletion of the storage that its sessions no longer use |
//! | `cleanup` | the job that deletes the storage of processes that have stopped renewing their lease |

mod cleanup;
mod lease;
mod objects;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_sql_functions::context::{MemoryBudget, Reservation};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Descriptor, DescriptorCharge, Oid, Snapshot, Statistics, StorageId, TableStatistics};
use flotilla_system::jobs::Jobs;
use flotilla_types::budget::Consumer;
use flotilla_types::{KeySpan, Timestamp};
use parking_lot::Mutex;

pub use self::cleanup::DeleteTemporaryStorage;
use self::lease::Lease;
pub(super) use self::lease::NodeLease;
pub use self::objects::OnCommit;
pub(super) use self::objects::TemporaryObjects;
use super::Catalog;
use crate::transaction::Transaction;

/// The memory that a storage id needs until its keys are deleted, in bytes.
const STORAGE_BYTES: usize = 256;

/// The temporary objects of one session. Clones share the state. Dropping the last one deletes all their storage.
#[derive(Clone, Default)]
pub struct TemporarySchema(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The objects with the changes of the open transaction.
    current: TemporaryObjects,
    /// The objects that a rollback restores, if the open transaction has changed any.
    committed: Option<TemporaryObjects>,
    /// The storage that the open transaction has allocated, or whose descriptor it has replaced. When the transaction
    /// ends, each one that no descriptor refers to is deleted. A rollback to a savepoint therefore keeps this set.
    storage_to_check: BTreeSet<(Oid, StorageId)>,
    /// The charges for the storage that the open transaction has allocated.
    storage_memory: Vec<Reservation>,
    /// The user in whose queue the storage awaits its deletion.
    user: Consumer,
    /// Held while the session has objects, or its transaction has allocated ids.
    lease: Option<Arc<Lease>>,
    /// Whether a commit that changed the objects has had an unknown outcome, so that they may not match their rows.
    is_in_doubt: bool,
}

impl State {
    /// Returns the current objects for a change that a rollback undoes.
    fn edit(&mut self) -> &mut TemporaryObjects {
        self.committed.get_or_insert_with(|| self.current.clone());
        &mut self.current
    }

    fn replace(&mut self, id: Oid, new: Option<Descriptor>) {
        self.storage_to_check.extend(self.current.get(id).iter().flat_map(|old| old.storage()));
        self.edit().replace(id, new);
    }

    fn end_transaction(&mut self, is_committed: bool) {
        match self.committed.take() {
            Some(before) if is_committed => count_relations(self.current.relations(), before.relations()),
            Some(before) => self.current = before,
            None => {}
        }
        let Some(lease) = &self.lease else { return };
        let is_used = |pair: &(Oid, StorageId)| self.current.get(pair.0).is_some_and(|it| it.storage().contains(pair));
        let unused = std::mem::take(&mut self.storage_to_check).into_iter().filter(|pair| !is_used(pair));
        lease.schedule_deletion(&self.user, unused);
        self.storage_memory = Vec::new();
        if self.current.relations() == 0 {
            self.lease = None;
        }
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.end_transaction(false);
        if let Some(lease) = &self.lease {
            lease.schedule_deletion(&self.user, self.current.descriptors().flat_map(Descriptor::storage));
            count_relations(0, self.current.relations());
        }
    }
}

/// Updates the node's gauge for a session whose number of relations has changed from `old` to `new`.
fn count_relations(new: usize, old: usize) {
    ::metrics::gauge!("flotilla_sql_temporary_relations").increment(new as f64 - old as f64);
}

impl TemporarySchema {
    /// Returns `shared` with the session's objects. Drops the temporary views that have become invalid because
    /// another session has dropped or changed an object that they use, and then the views that depend on those.
    pub fn merged_into(&self, shared: Snapshot) -> Snapshot {
        let mut state = self.0.lock();
        loop {
            let broken = state.current.broken_views(&shared);
            if broken.is_empty() {
                return state.current.merged_into(shared);
            }
            broken.into_iter().for_each(|id| state.replace(id, None));
        }
    }

    /// Returns `earlier`, which is not the current catalog, with the session's objects.
    pub(super) fn merged_into_earlier(&self, earlier: Snapshot) -> Snapshot {
        self.0.lock().current.added_to(earlier)
    }

    /// Adds or replaces the descriptor `id`, or removes it if `new` is `None`.
    pub(super) fn replace(&self, id: Oid, new: Option<Descriptor>) {
        self.0.lock().replace(id, new);
    }

    pub fn has_relations(&self) -> bool {
        self.0.lock().current.relations() > 0
    }

    /// Drops all relations in the open transaction, for `DISCARD`.
    pub fn drop_relations(&self) {
        let mut state = self.0.lock();
        let ids: Vec<Oid> = state.current.descriptors().map(|descriptor| descriptor.header().id).collect();
        ids.into_iter().filter(|id| *id != Oid::TEMPORARY_SCHEMA).for_each(|id| state.replace(id, None));
    }

    pub fn set_on_commit(&self, table: Oid, action: OnCommit) {
        self.0.lock().edit().set_on_commit(table, action);
    }

    /// Returns the tables that each commit drops or empties.
    pub(super) fn on_commit(&self) -> Vec<(Oid, OnCommit)> {
        self.0.lock().current.on_commit()
    }

    pub(super) fn set_statistics(&self, table: Oid, statistics: TableStatistics, memory: DescriptorCharge) {
        self.0.lock().edit().statistics.insert(table, Arc::new(statistics), Some(memory));
    }

    /// Adds the statistics of the session's tables to those of the node.
    pub fn add_statistics(&self, statistics: &mut Statistics) {
        statistics.extend(&self.0.lock().current.statistics);
    }

    /// Charges the new versions of descriptors to `budget`, for as long as they are kept.
    pub(super) fn charge(&self, budget: &MemoryBudget) -> Result<()> {
        self.0.lock().current.charge(budget)
    }

    /// Returns the objects for [`Self::rollback_to`], or `None` if they are the committed ones.
    pub(super) fn savepoint(&self) -> Option<Box<TemporaryObjects>> {
        let state = self.0.lock();
        state.committed.is_some().then(|| Box::new(state.current.clone()))
    }

    pub(super) fn rollback_to(&self, savepoint: Option<&TemporaryObjects>) {
        let State { current, committed, .. } = &mut *self.0.lock();
        if let Some(objects) = savepoint.or(committed.as_ref()) {
            current.clone_from(objects);
        }
    }

    /// Keeps or undoes the changes of a transaction that has ended, and deletes the storage that is now unused.
    pub(super) fn end_transaction(&self, is_committed: bool) {
        self.0.lock().end_transaction(is_committed);
    }

    /// Records that the outcome of the commit is unknown. If it has changed temporary objects, the session must end.
    pub(super) fn note_unknown_outcome(&self) {
        let mut state = self.0.lock();
        state.is_in_doubt |= state.committed.is_some();
    }

    /// Returns the guard that fails a transaction once the session's storage may have been deleted, with the timestamp
    /// up to which it is valid. Returns `None` if the session has no storage.
    pub(super) fn guard(&self) -> Option<(KeySpan, Timestamp)> {
        self.0.lock().lease.as_ref().map(|lease| lease.guard())
    }

    /// Returns the error with which the session must end if it has lost its objects. Sends a request only if the lease
    /// has expired, and fails if that request does.
    pub async fn find_loss(&self, catalog: &Catalog) -> Result<Option<SqlError>> {
        let (lease, is_in_doubt) = {
            let state = self.0.lock();
            (state.lease.clone(), state.is_in_doubt)
        };
        let detail = match lease {
            _ if is_in_doubt => "The outcome of a transaction that has changed them is unknown.",
            Some(lease) if !Box::pin(lease.is_held(catalog)).await? => {
                "Its node was out of contact with the cluster, which has deleted their rows."
            }
            _ => return Ok(None),
        };
        let message = "terminating connection because it has lost its temporary tables";
        Ok(Some(error!(ADMIN_SHUTDOWN, "{message}").with_detail(detail)))
    }

    async fn lease(&self, catalog: &Catalog, jobs: &Jobs, deadline: Duration) -> Result<Arc<Lease>> {
        if let Some(lease) = self.0.lock().lease.clone() {
            return Ok(lease);
        }
        let lease = Box::pin(catalog.temporary_lease().get(catalog, jobs, deadline)).await?;
        Ok(Arc::clone(self.0.lock().lease.insert(lease)))
    }

    /// Allocates an OID that none of the session's objects has. Those of dropped objects are used again.
    pub(super) async fn allocate_oid(&self, catalog: &Catalog, jobs: &Jobs, deadline: Duration) -> Result<Oid> {
        let lease = self.lease(catalog, jobs, deadline).await?;
        let state = self.0.lock();
        let unused = lease.oid_candidates().find(|id| *id != Oid::TEMPORARY_SCHEMA && !state.current.has_id(*id));
        unused.ok_or_else(|| error!(PROGRAM_LIMIT_EXCEEDED, "the session has too many temporary objects"))
    }

    /// Allocates empty storage, which is deleted at the end of the transaction unless `relation` then has it.
    pub(super) async fn allocate_storage(
        &self,
        relation: Oid,
        catalog: &Catalog,
        jobs: &Jobs,
        txn: &Transaction,
    ) -> Result<StorageId> {
        let (user, deadline, memory) = (txn.consumer(), txn.deadline(), txn.reserve_bytes(STORAGE_BYTES)?);
        let storage = self.lease(catalog, jobs, deadline).await?.allocate_storage(&user, catalog, deadline).await?;
        let mut state = self.0.lock();
        state.storage_to_check.insert((relation, storage));
        state.storage_memory.extend(memory);
        state.user = user;
        Ok(storage)
    }
}
