//! The catalog as one transaction sees it.
//!
//! There are no descriptor leases. Each statement takes the current catalog version from the node's cache, even if the
//! transaction's snapshot is older (see [`super::newer_tables`]). For each relation that the transaction uses, it takes
//! a table lock, which makes incompatible schema changes wait for it (see [`super::locks`]), and adds a *guard*, which
//! keeps it correct even if it loses that lock. A guard is a key span with a timestamp up to which the span is known to
//! be unchanged. To read or commit above that timestamp, the transaction must check that no other has written to the
//! span since, and fails with a retryable error otherwise. Neither normally costs a request.
//!
//! The transaction's own descriptor changes stay in memory until the commit (see [`end`]). That must happen within
//! the *window*: an interval of timestamps that is announced in advance, so that nodes know how long their caches are
//! valid (see [`window`]).

mod end;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_kv::{Condition, ConditionCache, FirstAccess, Owner, Permit, Router};
use flotilla_sql_functions::context::{LaterCatalog, MemoryBudget};
use flotilla_sql_types::codec::storage_span;
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::schema::{Descriptor, Epochs, Oid, Snapshot, Statistics, StorageId, Table, TableStatistics};
use flotilla_system::jobs::Jobs;
use flotilla_types::{Isolation, KeySpan, Purpose, Strength, Timestamp, Wait};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::cache::{Catalog, Version};
use super::changes::Changes;
use super::guards::{Guard, Guards};
use super::locks::{Access, LockId, LockMode, TxnLocks};
use super::newer_tables::{NewerTables, OwnChange, RowUse, TableUse};
use super::roles::{RolesSavepoint, TxnRoles};
use super::temporary::{OnCommit, TemporaryObjects, TemporarySchema};
use super::{StagedLoad, keys, size, window};
use crate::transaction::{Transaction, owners};

/// The catalog with a transaction's uncommitted changes. Clones share the state.
#[derive(Clone)]
pub struct TxnCatalog(Arc<Shared>);

struct Shared {
    catalog: Catalog,
    txn: Transaction,
    as_of: Option<Timestamp>,
    locks: TxnLocks,
    /// Created by the first utility statement.
    roles: OnceLock<TxnRoles>,
    /// `None` for a job, and for a read of the past.
    temporary: Option<TemporarySchema>,
    view: Mutex<View>,
}

/// The mutable state of a [`TxnCatalog`]. Unrelated to SQL views.
#[derive(Default)]
struct View {
    /// The committed version on which the transaction works. `None` before its first statement.
    base: Option<Arc<Version>>,
    /// `None` while there are no changes.
    changes: Option<Box<Changes>>,
    /// The guards of the relations that the transaction has used.
    used: Guards,
    /// The timestamp up to which all guards are known to be valid, or were last renewed.
    renewed_until: Timestamp,
    /// Whether a new attempt at the current statement would get the current descriptors.
    may_restart: bool,
    /// Whether the background task that opens the window has been started.
    has_announced: bool,
    /// See [`TxnCatalog::set_awaits_repair`].
    awaits_repair: bool,
    /// See [`TxnCatalog::keep_snapshot`].
    keeps_snapshot: bool,
    /// The last table that the current statement has declared to write, if no earlier statement has.
    first_written: Option<Oid>,
    staged: Vec<StagedLoad>,
    /// Exists once `base` has become newer than the version with which a transaction that keeps its snapshot began.
    newer_tables: Option<Arc<NewerTables>>,
    /// See [`TxnCatalog::listed`].
    listed: Option<Snapshot>,
    /// Whether the current statement has changed a descriptor or a staged load, and so cannot be planned again.
    has_effects: bool,
    /// Why the current statement has to be planned again, if it has.
    replan: Option<Replan>,
    /// See [`TxnCatalog::note_load`].
    loads: BTreeMap<Oid, Timestamp>,
    /// The tables that the transaction has written, each with the number of rows since it last analyzed the table.
    changed_rows: SmallVec<(Oid, u64), 8>,
    /// The statistics that are stored if the transaction commits.
    statistics: Statistics,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Replan {
    /// A relation has changed since the statement took its catalog version.
    Outdated,
    /// [`NewerTables`] has a new substitute for a table.
    Substituted,
    /// The session has been told of that, and its next attempt keeps the catalog version and the substitutes.
    Substituting,
}

/// The catalog state that a rollback to a savepoint restores. `None` stands for that of a new transaction.
pub struct CatalogSavepoint(Option<Box<Saved>>);

#[derive(Default)]
struct Saved {
    changes: Option<Box<Changes>>,
    used: Guards,
    staged: Vec<StagedLoad>,
    statistics: Statistics,
    temporary: Option<Box<TemporaryObjects>>,
    roles: RolesSavepoint,
}

/// Stands for the table locks that a transaction takes from some point on. The default is its start.
#[derive(Clone, Copy, Default)]
pub struct LockScope(u64);

impl Catalog {
    /// Returns the catalog for a new transaction. `as_of` is its `AS OF SYSTEM TIME` timestamp, if any.
    pub fn attach(&self, txn: Transaction, as_of: Option<Timestamp>) -> TxnCatalog {
        self.attach_with(txn, as_of, None)
    }

    /// Like [`Self::attach`], for a transaction that also sees the temporary objects of a session.
    pub fn attach_with(
        &self,
        txn: Transaction,
        as_of: Option<Timestamp>,
        temporary: Option<TemporarySchema>,
    ) -> TxnCatalog {
        let locks = TxnLocks::new(self.clone(), txn.clone());
        let (roles, view) = Default::default();
        TxnCatalog(Arc::new(Shared { catalog: self.clone(), txn, as_of, locks, roles, temporary, view }))
    }
}

/// Renews the guards of a transaction that has waited for admission.
impl ConditionCache for Shared {
    fn valid_at(&self, _: Timestamp) -> BoxFuture<'_, Vec<(Owner, Condition, Timestamp)>> {
        Box::pin(async move {
            let used = self.view.lock().used.clone();
            if self.as_of.is_some() || used.all().is_empty() {
                return Vec::new();
            }
            // After a failure, the check of the guards sends a request of its own, and reports the error.
            let Ok(latest) = self.catalog.current_version(self.txn.limited_deadline()).await else { return Vec::new() };
            let guards = used.all().iter().filter(|guard| guard.holds_in(&latest.snapshot));
            guards.map(|guard| (self.owner_of_epochs(), Condition::Guard(guard.span()), latest.valid_until)).collect()
        })
    }
}

impl Shared {
    fn is_read_committed(&self) -> bool {
        self.txn.isolation() == Isolation::ReadCommitted && self.as_of.is_none()
    }

    fn owner_of_epochs(&self) -> Owner {
        if self.is_read_committed() { owners::STATEMENT_EPOCHS } else { owners::SNAPSHOT_EPOCHS }
    }
}

impl View {
    fn committed(&self) -> Snapshot {
        self.base.as_ref().map(|base| base.snapshot.clone()).unwrap_or_default()
    }

    /// Returns the shared descriptors with the transaction's own changes, and with the storage of its staged loads.
    fn with_changes(&self) -> Snapshot {
        let mut snapshot = self.changes.as_ref().map_or_else(|| self.committed(), |changes| changes.snapshot.clone());
        for load in &self.staged {
            if let Some(table) = snapshot.table(load.original.header.id).map(|current| load.apply_to(current)) {
                snapshot.insert(Descriptor::Table(Arc::new(table)));
            }
        }
        snapshot
    }

    fn substitutes(&self) -> Vec<Arc<Table>> {
        self.newer_tables.as_ref().map(|newer_tables| newer_tables.substitutes()).unwrap_or_default()
    }

    /// Returns whether the current statement can start again with newer descriptors.
    const fn may_repeat(&self) -> bool {
        self.may_restart || !self.has_effects
    }
}

impl TxnCatalog {
    pub fn catalog(&self) -> &Catalog {
        &self.0.catalog
    }

    pub fn txn(&self) -> &Transaction {
        &self.0.txn
    }

    /// Makes the transaction's table locks appear among those of a session.
    pub fn show_locks_in(&self, session: &super::SessionLocks) {
        self.0.locks.show_in(session);
    }

    /// Returns whether the transaction has written rows or changed the schema.
    pub fn has_written_anything(&self) -> bool {
        let view = self.0.view.lock();
        view.changes.is_some() || !view.changed_rows.is_empty() || self.has_changed_roles()
    }

    fn router(&self) -> &Router {
        self.0.txn.router()
    }

    fn is_read_committed(&self) -> bool {
        self.0.is_read_committed()
    }

    fn owner_of_epochs(&self) -> Owner {
        self.0.owner_of_epochs()
    }

    /// Makes a client's transaction wait while the store of its first read or write is overloaded. Call this before the
    /// first statement. If that has to read the catalog, this waits for the catalog's store too, and returns a permit
    /// to hold until the statement has begun.
    pub async fn require_admission(&self) -> Result<Option<Permit>> {
        let Shared { catalog, txn, as_of, .. } = &*self.0;
        txn.require_admission(Arc::<Shared>::downgrade(&self.0)).await;
        let limit = txn.began().plus(self.router().clock().max_offset());
        if as_of.is_some() || catalog.latest().is_some_and(|cached| cached.valid_until >= limit) {
            return Ok(None);
        }
        match Box::pin(self.router().admit(&keys::state(), FirstAccess::Read(None), txn.limited_deadline())).await {
            Ok(permit) => Ok(Some(permit)),
            Err(error) => Err(Box::pin(txn.not_admitted(error)).await),
        }
    }

    /// Starts a statement, which gets the current catalog version with the transaction's own changes. A read of the
    /// past keeps the version of its timestamp.
    pub async fn begin_statement(&self) -> Result<()> {
        let Shared { catalog, txn, as_of, view, .. } = &*self.0;
        let (takes_snapshot, keeps_version) = {
            let mut view = view.lock();
            view.may_restart = view.base.is_none() || self.is_read_committed();
            (view.first_written, view.has_effects) = (None, false);
            let is_substituted = view.replan.take() == Some(Replan::Substituting);
            (view.may_restart, is_substituted || (as_of.is_some() && view.base.is_some()))
        };
        // The snapshot comes first. In a schema change window, a version is known to be valid only up to the time at
        // which it was read, so a later snapshot would need a request to check its guards.
        txn.begin_statement().await?;
        if keeps_version {
            return self.renew_guards().await;
        }
        let version = match as_of {
            Some(at) => Box::pin(catalog.version_at(*at, txn.deadline())).await?,
            None => catalog.current_version(txn.deadline()).await?,
        };
        // Below `valid_from`, the data may not match the descriptors: an index may still lack entries.
        if takes_snapshot && txn.read_timestamp().await < Some(version.valid_from) {
            Box::pin(txn.forward_to(version.valid_from)).await?;
        }
        self.set_version(version)?;
        self.renew_guards().await
    }

    /// Takes the current catalog version between two statements, so that one can be prepared with it.
    pub async fn refresh(&self) -> Result<()> {
        let Shared { catalog, txn, as_of, .. } = &*self.0;
        if as_of.is_some() { Ok(()) } else { self.set_version(catalog.current_version(txn.deadline()).await?) }
    }

    fn set_version(&self, version: Arc<Version>) -> Result<()> {
        let View { base, changes, newer_tables, .. } = &mut *self.0.view.lock();
        if let Some(changes) = changes.as_deref_mut().filter(|changes| changes.base.number != version.number) {
            *changes = changes.rebased(Arc::clone(&version))?;
        }
        let number = version.number;
        let earlier = base.replace(version).filter(|old| old.number != number && !self.is_read_committed());
        match (&*newer_tables, earlier) {
            (Some(newer_tables), _) => newer_tables.clear_substitutes(),
            (None, Some(first)) => {
                *newer_tables = Some(Arc::new(NewerTables::new(self.0.catalog.clone(), self.0.txn.clone(), first)));
            }
            (None, None) => {}
        }
        Ok(())
    }

    /// Advances the timestamps of the guards that the node's cache shows to be valid. This saves a long transaction the
    /// KV requests that would check those guards.
    async fn renew_guards(&self) -> Result<()> {
        self.guard_temporary_storage().await?;
        if self.0.view.lock().used.all().is_empty() {
            return Ok(());
        }
        let Some(latest) = self.0.catalog.latest() else { return Ok(()) };
        let used = {
            let mut view = self.0.view.lock();
            if latest.valid_until <= view.renewed_until {
                return Ok(());
            }
            view.renewed_until = latest.valid_until;
            view.used.clone()
        };
        for guard in used.all() {
            if guard.holds_in(&latest.snapshot) {
                self.0.txn.renew_guard(self.owner_of_epochs(), guard.span(), latest.valid_until).await?;
            }
        }
        Ok(())
    }

    /// Returns the descriptors with the transaction's own changes, the storage of its staged loads, and the session's
    /// temporary objects.
    pub fn snapshot(&self) -> Snapshot {
        let shared = self.0.view.lock().with_changes();
        match &self.0.temporary {
            Some(temporary) => temporary.merged_into(shared),
            None => shared,
        }
    }

    /// Returns the descriptors with which the current statement is planned. Unlike [`Self::snapshot`], they may have
    /// substitutes, which no constraint check and no schema change may use.
    pub fn for_planning(&self) -> Snapshot {
        let (mut snapshot, newer_tables) = (self.snapshot(), self.0.view.lock().newer_tables.clone());
        if let Some(newer_tables) = newer_tables {
            newer_tables.apply_substitutes(&mut snapshot);
        }
        snapshot
    }

    /// Returns the descriptors that virtual tables list, if they may differ from those of [`Self::snapshot`]. As in
    /// PostgreSQL, they are those of the transaction's snapshot. Its own changes can only be shown on the current ones.
    pub(crate) async fn listed(&self) -> Result<Option<Snapshot>> {
        let (base, newer_tables, listed, has_changes) = {
            let view = self.0.view.lock();
            (view.base.clone(), view.newer_tables.clone(), view.listed.clone(), view.changes.is_some())
        };
        let Some(base) = base.filter(|_| !self.is_read_committed() && !has_changes) else { return Ok(None) };
        // The first result stays, even if the snapshot moves later.
        let listed = match (listed, &newer_tables) {
            (Some(listed), _) => listed,
            (None, Some(newer_tables)) => Box::pin(newer_tables.catalog_at_snapshot(&base)).await?.1.snapshot.clone(),
            (None, None) => base.snapshot.clone(),
        };
        self.0.view.lock().listed = Some(listed.clone());
        Ok(newer_tables.map(|_| match &self.0.temporary {
            Some(temporary) => temporary.merged_into_earlier(listed),
            None => listed,
        }))
    }

    /// Returns the session's temporary objects. Fails in a read of the past, which has none.
    pub fn temporary(&self) -> Result<&TemporarySchema> {
        self.0.temporary.as_ref().ok_or_else(|| SqlError::unsupported("a temporary relation in a read of the past"))
    }

    /// Returns the temporary tables that the commit has to drop or empty.
    pub fn temporary_on_commit(&self) -> Vec<(Oid, OnCommit)> {
        self.0.temporary.as_ref().map(TemporarySchema::on_commit).unwrap_or_default()
    }

    /// Allocates the OID of a temporary object.
    pub async fn allocate_temporary_oid(&self, jobs: &Jobs) -> Result<Oid> {
        let id = self.temporary()?.allocate_oid(&self.0.catalog, jobs, self.0.txn.deadline()).await?;
        self.guard_temporary_storage().await.map(|()| id)
    }

    /// Allocates new storage for a temporary relation.
    pub async fn allocate_temporary_storage(&self, relation: Oid, jobs: &Jobs) -> Result<StorageId> {
        self.temporary()?.allocate_storage(relation, &self.0.catalog, jobs, &self.0.txn).await
    }

    /// Makes the transaction fail instead of reading or committing after the session's rows may have been deleted.
    async fn guard_temporary_storage(&self) -> Result<()> {
        let Some((span, valid_until)) = self.0.temporary.as_ref().and_then(TemporarySchema::guard) else {
            return Ok(());
        };
        self.0.txn.renew_guard(owners::STORAGE, span, valid_until).await
    }

    /// Returns the descriptors without the transaction's own changes.
    pub fn committed(&self) -> Snapshot {
        self.0.view.lock().committed()
    }

    /// Returns the catalog version, for the plan cache. Returns `None` if there are uncommitted schema changes.
    pub fn version(&self) -> Option<u64> {
        let view = self.0.view.lock();
        let is_committed = view.changes.is_none() && view.staged.is_empty() && view.substitutes().is_empty();
        view.base.as_ref().filter(|_| is_committed).map(|base| base.number)
    }

    /// Returns the current descriptors if the transaction reads the past, and they have changed since.
    pub async fn later(&self, deadline: Duration) -> Result<Option<LaterCatalog>> {
        if self.0.as_of.is_none() {
            return Ok(None);
        }
        let current = self.0.catalog.current_version(deadline).await?;
        let is_later = self.0.view.lock().base.as_ref().is_some_and(|base| base.number < current.number);
        Ok(is_later.then(|| LaterCatalog { snapshot: current.snapshot.clone(), as_of: self.0.as_of }))
    }

    pub fn roles(&self) -> &TxnRoles {
        self.0.roles.get_or_init(TxnRoles::default)
    }

    pub fn has_changed_roles(&self) -> bool {
        self.0.roles.get().is_some_and(TxnRoles::has_changes)
    }

    /// Keeps the transaction from writing to existing tables, because [`Catalog::awaits_repair`] held when it began.
    pub fn set_awaits_repair(&self) {
        self.0.view.lock().awaits_repair = true;
    }

    pub fn awaits_repair(&self) -> bool {
        self.0.view.lock().awaits_repair
    }

    /// Returns the committed descriptor on which the transaction works, unless it reads the past and needs no locks.
    fn lockable(&self, id: Oid) -> Option<Descriptor> {
        let view = self.0.view.lock();
        let base = view.base.as_ref().filter(|_| self.0.as_of.is_none())?;
        base.snapshot.get(id).cloned()
    }

    /// Declares that a running statement reads or writes the data of a relation that its plan does not name, such as
    /// the other table of a foreign key. See [`Self::use_in_mode`].
    pub async fn use_relation(&self, id: Oid, writes: bool) -> Result<()> {
        self.use_in_mode(id, if writes { LockMode::RowExclusive } else { LockMode::AccessShare }, false).await?;
        self.prepare_use(id, RowUse::Constraint).await.map(drop)
    }

    /// Like [`Self::use_relation`], for a statement that has not begun to run. It must also call [`Self::prepare_use`].
    /// After an error, it can start again if [`Self::needs_new_plan`] says so.
    pub fn use_for_statement(&self, id: Oid, mode: LockMode) -> impl Future<Output = Result<()>> {
        self.use_in_mode(id, mode, true)
    }

    /// Returns whether the catalog version may be newer than the snapshot. [`Self::prepare_use`] does nothing
    /// otherwise.
    pub fn is_newer_than_snapshot(&self) -> bool {
        self.0.view.lock().newer_tables.is_some()
    }

    /// Returns whether the current statement has taken the snapshot, and nothing has fixed it.
    pub(super) fn may_move_snapshot(&self) -> bool {
        let view = self.0.view.lock();
        self.0.as_of.is_none() && view.may_restart && !view.keeps_snapshot && view.newer_tables.is_none()
    }

    /// Prepares the use of a table whose descriptor may be newer than the snapshot. Returns a new substitute if the
    /// statement must use that instead, for which it may call [`Self::plan_again`].
    pub async fn prepare_use(&self, id: Oid, row_use: RowUse) -> Result<Option<Arc<Table>>> {
        let (newer_tables, request) = {
            let view = self.0.view.lock();
            let (Some(newer_tables), Some(current)) = (&view.newer_tables, &view.base) else { return Ok(None) };
            let Some(table) = view.with_changes().table(id).cloned() else {
                newer_tables.note_use(id, current);
                return Ok(None);
            };
            if view.keeps_snapshot {
                newer_tables.fix_snapshot();
            }
            let change = if view.changed_rows.iter().any(|(written, _)| *written == id) {
                OwnChange::Rows
            } else if view.changes.as_ref().is_some_and(|changes| changes.ids.contains(&id)) {
                OwnChange::Definition
            } else if view.changed_rows.is_empty() && view.changes.is_none() {
                OwnChange::Nothing
            } else {
                OwnChange::OtherTables
            };
            let request =
                TableUse { table, current: Arc::clone(current), row_use, change, may_substitute: !view.has_effects };
            (Arc::clone(newer_tables), Box::new(request))
        };
        Box::pin(newer_tables.prepare_use(&request)).await
    }

    /// Returns the error that makes the session plan the statement again, after [`Self::prepare_use`] has returned
    /// `table`.
    pub(crate) fn plan_again(&self, table: Arc<Table>) -> SqlError {
        self.0.view.lock().replan = Some(Replan::Substituted);
        Descriptor::Table(table).conflict()
    }

    /// Returns the error for a statement whose descriptor `old` is no longer the current one.
    fn outdated(&self, old: &Descriptor) -> SqlError {
        let mut view = self.0.view.lock();
        // Otherwise the session repeats the statement with a new snapshot.
        if !view.may_restart {
            view.replan = Some(Replan::Outdated);
        }
        old.conflict()
    }

    /// Returns whether the statement has failed only because of its plan, and can start again in the same snapshot.
    pub fn needs_new_plan(&self, error: &SqlError) -> bool {
        let mut view = self.0.view.lock();
        let is_possible = !view.has_effects && error.state == SqlState::SERIALIZATION_FAILURE;
        let reason = view.replan.take().filter(|reason| is_possible && *reason != Replan::Substituting);
        view.replan = (reason == Some(Replan::Substituted)).then_some(Replan::Substituting);
        reason.is_some()
    }

    /// Locks and guards a relation whose rows the transaction reads, locks or writes. `mode` is at most `RowExclusive`.
    ///
    /// This sends requests only around the time of a schema change, and waits if that concerns the relation. If the
    /// change has made the statement's plan outdated, the error is a retryable one. `is_starting` says that the
    /// statement has not begun to run.
    async fn use_in_mode(&self, id: Oid, mode: LockMode, is_starting: bool) -> Result<()> {
        let Shared { catalog, txn, locks, view, .. } = &*self.0;
        let Some(descriptor) = self.lockable(id) else { return Ok(()) };
        let (header, writes) = (descriptor.header(), mode == LockMode::RowExclusive);
        let guard = Guard::new(header, writes);
        let may_repeat = {
            let mut view = view.lock();
            if mode != LockMode::AccessShare && view.awaits_repair {
                return Err(repair_is_unfinished());
            }
            // A guard can outlive the rollback that releases its lock.
            if view.used.contains(&guard) && locks.holds(id, mode) {
                return Ok(());
            }
            if writes && !view.used.has_writer(id) {
                view.first_written = Some(id);
            }
            view.may_restart || (is_starting && !view.has_effects)
        };
        locks.reserve_memory()?;
        let epoch = writes.then_some(LockId::Writers(id, header.epochs.writers));
        let needed = mode.locks(id).chain(epoch.map(|epoch| (epoch, Access::Shared)));
        let has_waited = !locks.try_share(needed.clone().map(|(id, _)| id))
            && Box::pin(locks.acquire(needed.collect(), txn.limits().lock_timeout)).await?;
        let latest =
            if has_waited { Some(Box::pin(catalog.current_version(txn.deadline())).await?) } else { catalog.latest() };
        let latest = latest.filter(|latest| latest.number >= header.version);
        let is_outdated = latest.as_ref().is_some_and(|latest| {
            !guard.holds_in(&latest.snapshot) || (has_waited && has_changed(&descriptor, &latest.snapshot))
        });
        if is_outdated && may_repeat {
            return Err(self.outdated(&descriptor));
        }
        // As in PostgreSQL, the statement sees what the former holder of the lock has written. Without a wait, that has
        // committed in a window, and before the node last read the catalog.
        let free_since = match latest.as_ref().filter(|_| is_starting) {
            _ if has_waited => window::now(self.router())?,
            latest => latest.map(|latest| latest.read_at.min(latest.window_end)).unwrap_or_default(),
        };
        if self.is_read_committed() && free_since > txn.began() {
            Box::pin(txn.forward_to(free_since)).await?;
        }
        let renewed = latest.filter(|latest| guard.holds_in(&latest.snapshot)).map(|latest| latest.valid_until);
        self.add_guard(guard, renewed.unwrap_or_default()).await
    }

    /// Guards a relation without locking it. This is for jobs, which repeat their steps instead of delaying users.
    pub async fn guard_relation(&self, id: Oid, writes: bool) -> Result<()> {
        let Some(descriptor) = self.lockable(id) else { return Ok(()) };
        self.add_guard(Guard::new(descriptor.header(), writes), Timestamp::ZERO).await
    }

    /// Adds a guard that is valid for as long as the transaction's catalog version, and at least up to `valid_until`.
    async fn add_guard(&self, guard: Guard, valid_until: Timestamp) -> Result<()> {
        let of_base = self.0.view.lock().base.as_ref().map(|base| base.valid_until).unwrap_or_default();
        let valid_until = valid_until.max(of_base);
        self.0.txn.renew_guard(self.owner_of_epochs(), guard.span(), valid_until).await?;
        let mut view = self.0.view.lock();
        view.renewed_until = if view.used.all().is_empty() { valid_until } else { valid_until.min(view.renewed_until) };
        view.used.insert(guard);
        Ok(())
    }

    /// Waits for the schema changes that hold or await an exclusive lock on the relations of a statement that has
    /// failed to bind with `error`. Keeps no lock. Returns a retryable error instead if a relation has changed, because
    /// the statement may have been written for its new columns.
    pub async fn confirm_bind_error(&self, error: SqlError) -> SqlError {
        self.wait_for_changes(&error.relations).await.err().unwrap_or(error)
    }

    async fn wait_for_changes(&self, relations: &[u32]) -> Result<()> {
        let Shared { catalog, txn, locks, .. } = &*self.0;
        let descriptors: Vec<_> = relations.iter().filter_map(|id| self.lockable(Oid(*id))).collect();
        if descriptors.is_empty() || !self.may_repeat() {
            return Ok(());
        }
        let needed = descriptors.iter().flat_map(|it| LockMode::AccessShare.locks(it.header().id)).collect();
        // The user may have no privilege on the relations.
        let scope = locks.begin_scope();
        let acquired = locks.acquire(needed, txn.limits().lock_timeout).await;
        locks.release_scope(scope, false).await;
        acquired?;
        let current = catalog.current(txn.deadline()).await?;
        descriptors.iter().find(|it| has_changed(it, &current)).map_or(Ok(()), |changed| Err(self.outdated(changed)))
    }

    fn may_repeat(&self) -> bool {
        self.0.view.lock().may_repeat()
    }

    /// Keeps [`Self::lock_relation`] from moving the snapshot, which a query has used or exported.
    pub fn keep_snapshot(&self) {
        self.0.view.lock().keeps_snapshot = true;
    }

    /// Locks a relation until the transaction ends. Fails with SQLSTATE 55P03 after waiting for `timeout`, and with a
    /// retryable error if the relation has changed since the statement took its descriptors.
    pub async fn lock_relation(&self, id: Oid, mode: LockMode, timeout: Option<Duration>) -> Result<()> {
        let Shared { catalog, txn, locks, view, .. } = &*self.0;
        let Some(descriptor) = self.lockable(id) else { return Ok(()) };
        locks.reserve_memory()?;
        let has_waited = locks.acquire(mode.locks(id).collect(), timeout).await?;
        locks.mark_explicit(id);
        let version = catalog.current_version(txn.deadline()).await?;
        let Version { snapshot: ref current, read_at, window_end, .. } = *version;
        let (keeps_snapshot, old) = (view.lock().keeps_snapshot, descriptor.header().epochs);
        // A new index or comment must not fail a dump that has read the catalog and now locks its tables.
        let only_reads = keeps_snapshot && mode == LockMode::AccessShare;
        let differs = |new: Epochs| if only_reads { new.readers != old.readers } else { new != old };
        let is_redefined = current.get(id).is_none_or(|it| differs(it.header().epochs));
        if is_redefined || (self.may_repeat() && has_changed(&descriptor, current)) {
            return Err(self.outdated(&descriptor));
        }
        // As in PostgreSQL, a transaction that locks its tables before it reads sees all that was written to them.
        let has_read = keeps_snapshot || !view.lock().used.all().is_empty();
        // Any other still commits above the previous holder. Without a wait, that has committed in a window.
        let now = window::now(self.router())?;
        if self.is_read_committed() || !has_read {
            txn.forward_to(now).await
        } else {
            txn.commit_at_or_above(if has_waited { now } else { read_at.min(window_end).min(now) }).await
        }
    }

    /// Waits for the transactions that may write to a table with an earlier descriptor than this transaction's. Writers
    /// with later ones are not affected. The caller can then raise `Epochs::writers_min` without aborting anyone.
    pub async fn wait_for_earlier_writers(&self, id: Oid) -> Result<()> {
        let Some(epochs) = self.lockable(id).map(|descriptor| descriptor.header().epochs) else { return Ok(()) };
        let needed = (epochs.writers_min..epochs.writers).map(|epoch| (LockId::Writers(id, epoch), Access::Exclusive));
        self.0.locks.acquire(needed.collect(), self.0.txn.limits().lock_timeout).await.map(drop)
    }

    /// Declares that the transaction is a step of the online build of `index`, for [`Self::wait_for_build_step`].
    pub async fn join_build(&self, index: Oid) -> Result<()> {
        self.0.locks.acquire(BTreeMap::from([(LockId::Build(index), Access::Shared)]), None).await.map(drop)
    }

    /// Waits for the transactions that have called [`Self::join_build`], and so for everything that they wait for.
    /// Keeps no lock. Fails with SQLSTATE 40P01 if that closes a cycle.
    pub async fn wait_for_build_step(&self, index: Oid) -> Result<()> {
        self.0.locks.probe(&LockId::Build(index)).await
    }

    /// Returns whether another transaction holds [`LockMode::Share`] on a table.
    pub async fn is_share_locked(&self, id: Oid) -> Result<bool> {
        Box::pin(self.0.locks.has_other_sharer(id)).await
    }

    /// Waits for the transactions that are giving a role an object or a privilege, and makes later ones wait.
    pub async fn lock_role(&self, name: &str) -> Result<()> {
        let needed = BTreeMap::from([(LockId::Role(name.to_owned()), Access::Exclusive)]);
        self.0.locks.acquire(needed, self.0.txn.limits().lock_timeout).await.map(drop)
    }

    /// Takes the locks that the changes since the last call need. Fails with a retryable error if the changes conflict
    /// with one that has committed meanwhile. Without this, the commit aborts the users that the changes affect.
    pub async fn lock_changes(&self) -> Result<()> {
        self.lock_changes_within(self.0.txn.limits().lock_timeout).await
    }

    /// Like [`Self::lock_changes`], with `timeout` in place of `lock_timeout`.
    pub async fn lock_changes_within(&self, timeout: Option<Duration>) -> Result<()> {
        let Shared { catalog, txn, locks, view, .. } = &*self.0;
        let needed = view.lock().changes.as_deref_mut().map(Changes::take_needed_locks).unwrap_or_default();
        if needed.is_empty() {
            return Ok(());
        }
        locks.acquire(needed, timeout).await?;
        let current = catalog.current_version(txn.deadline()).await?;
        let changes = view.lock().changes.as_ref().filter(|it| it.base.number != current.number).cloned();
        changes.map_or(Ok(()), |changes| changes.rebased(current).map(drop))
    }

    /// Takes no locks for the changes so far, so that the commit aborts the transactions that they affect.
    pub fn skip_locks(&self) {
        if let Some(changes) = &mut self.0.view.lock().changes {
            changes.unlocked.clear();
        }
    }

    /// Adds or replaces a descriptor. The change is kept in memory until the commit.
    pub fn put(&self, descriptor: Descriptor) {
        self.replace(descriptor.header().id, Some(descriptor));
    }

    pub fn remove(&self, id: Oid) {
        self.replace(id, None);
    }

    fn replace(&self, id: Oid, new: Option<Descriptor>) {
        match self.0.temporary.as_ref().filter(|_| id.is_temporary()) {
            Some(temporary) => {
                self.0.view.lock().has_effects = true;
                temporary.replace(id, new);
            }
            None => self.change(id, |changes| changes.replace(id, new)),
        }
    }

    /// Records that a bulk operation writes entries of `table` outside the transaction, all of them above `after`.
    pub fn note_load(&self, table: Oid, after: Timestamp) {
        self.0.view.lock().loads.entry(table).or_insert(after);
    }

    /// Counts the definition of an object as changed, so that this transaction conflicts with other changes to it.
    pub fn touch(&self, id: Oid) {
        if !id.is_temporary() {
            self.change(id, |changes| changes.touched.extend([id]));
        }
    }

    /// Returns whether the transaction has changed or touched a descriptor.
    pub fn has_changed(&self, id: Oid) -> bool {
        self.0.view.lock().changes.as_ref().is_some_and(|changes| changes.ids.contains(&id))
    }

    fn change(&self, id: Oid, change: impl FnOnce(&mut Changes)) {
        let mut view = self.0.view.lock();
        view.has_effects = true;
        let View { base, changes, has_announced, .. } = &mut *view;
        let changes =
            changes.get_or_insert_with(|| Box::new(Changes::new(base.clone().expect("a statement has begun"))));
        changes.ids.insert(id);
        changes.unlocked.insert(id);
        let is_defaults = |changes: &Changes| matches!(changes.snapshot.get(id), Some(Descriptor::Defaults(_)));
        let was_defaults = is_defaults(changes);
        change(changes);
        // Any user can change some stored defaults, and must not open the window without paying for it.
        if !was_defaults && !is_defaults(changes) && !std::mem::replace(has_announced, true) {
            window::open_in_background(&self.0.txn);
        }
    }

    /// Opens the window ahead of the commit, for a change that has needed a privilege and so counts against no quota.
    pub fn announce_change(&self) {
        self.0.view.lock().has_announced = true;
        window::open_in_background(&self.0.txn);
    }

    /// Charges unannounced changes to the user's quota, and waits for the window if a cut-off period delays it.
    pub async fn admit_changes(&self) -> Result<()> {
        if self.0.view.lock().changes.is_some() {
            if !self.0.view.lock().has_announced {
                Box::pin(self.0.catalog.quotas().charge_defaults(&self.0.txn)).await?;
            }
            Box::pin(self.0.catalog.await_delayed_window(self.router(), self.0.txn.deadline())).await?;
        }
        Ok(())
    }

    /// Returns whether this transaction has created, truncated or rewritten `table`, so that no other can use its rows.
    pub(crate) fn has_new_storage(&self, table: &Table) -> bool {
        let (id, storage) = (table.header.id, table.primary_index().storage);
        let committed = self.0.view.lock().committed();
        self.has_changed(id) && committed.table(id).is_none_or(|old| old.primary_index().storage != storage)
    }

    /// Returns whether the current statement is the first to write to a table or to change its descriptor.
    pub(crate) fn is_first_write(&self, id: Oid) -> bool {
        let is_unchanged = !self.has_changed(id);
        let view = self.0.view.lock();
        is_unchanged && view.first_written == Some(id)
    }

    /// Makes [`Self::snapshot`] show the rows of `load`. Call [`Self::unstage`] before a statement changes the table,
    /// and before the commit.
    pub(crate) fn stage(&self, load: StagedLoad) {
        self.0.view.lock().staged.push(load);
    }

    pub fn has_staged_loads(&self) -> bool {
        !self.0.view.lock().staged.is_empty()
    }

    pub(crate) fn staged_loads(&self) -> Vec<StagedLoad> {
        self.0.view.lock().staged.clone()
    }

    pub(crate) fn unstage(&self, table: Oid) {
        let mut view = self.0.view.lock();
        view.has_effects = true;
        view.staged.retain(|load| load.original.header.id != table);
    }

    /// Makes the writers of a table wait until this transaction ends, and moves the read timestamp above their
    /// committed writes. A schema change calls this before it scans the table. `mode` is at least `Share`.
    ///
    /// A writer may have lost its lock, so the table's rows are also guarded: at every isolation level, the commit
    /// fails with a retryable error if another transaction has written a row since this call.
    pub async fn lock_for_scan(&self, id: Oid, mode: LockMode) -> Result<()> {
        let txn = &self.0.txn;
        let Some(Descriptor::Table(table)) = self.lockable(id) else { return Ok(()) };
        if self.0.view.lock().changes.as_ref().is_some_and(|changes| changes.scanned.contains(&id)) {
            // The lock is already held, and the rows are guarded.
            return txn.forward_to(window::now(self.router())?).await;
        }
        self.lock_relation(id, mode, txn.limits().lock_timeout).await?;
        let (now, storage) = (window::now(self.router())?, table.primary_index().storage);
        txn.forward_to(now).await?;
        self.change(id, |changes| changes.scanned.extend([id]));
        // If this transaction has truncated or rewritten the table, it scans new storage, to which no other can write.
        if self.snapshot().table(id).is_some_and(|current| current.primary_index().storage == storage) {
            wait_for_intents(txn, storage_span(id, storage)).await?;
            // The ranges of a large table have begun to follow its writes. From a later timestamp, the guard and the
            // scan can be refreshed without reading the rows again.
            txn.forward_to(window::now(self.router())?).await?;
            let read = txn.read_timestamp().await.unwrap_or(now);
            txn.guard(owners::SCHEMA_CHANGES, storage_span(id, storage), read).await?;
        }
        Ok(())
    }

    /// Returns each changed descriptor as it was before the transaction and as it is now.
    pub fn changes(&self) -> Vec<(Option<Descriptor>, Option<Descriptor>)> {
        let view = self.0.view.lock();
        let Some(Changes { base, snapshot, ids, .. }) = view.changes.as_deref() else { return Vec::new() };
        let pairs = ids.iter().map(|id| (base.snapshot.get(*id).cloned(), snapshot.get(*id).cloned()));
        pairs.filter(|(before, after)| before.is_some() || after.is_some()).collect()
    }

    /// Lets the rest of the transaction write to a nearly full disk if its schema changes do not make the catalog
    /// larger. Call this when only the commit remains.
    pub async fn set_purpose_of_changes(&self) -> Result<()> {
        for (before, after) in self.changes() {
            if size::grows(before.as_ref(), after.as_ref())? {
                return Ok(());
            }
        }
        self.0.txn.set_purpose(Purpose::FreeSpace).await
    }

    /// Charges the descriptors that the transaction has changed to `budget`, for as long as they are kept.
    pub fn charge_changes(&self, budget: &MemoryBudget) -> Result<()> {
        self.0.temporary.iter().try_for_each(|temporary| temporary.charge(budget))?;
        let mut view = self.0.view.lock();
        let Some(Changes { snapshot, uncharged, .. }) = view.changes.as_deref_mut() else { return Ok(()) };
        for id in uncharged.iter() {
            snapshot.charge(*id, |descriptor| budget.reserve_bytes(descriptor.size_bytes()))?;
        }
        uncharged.clear();
        Ok(())
    }

    /// Estimates the memory of the result of [`Self::savepoint`], in bytes.
    pub fn savepoint_bytes(&self) -> usize {
        const ENTRY_BYTES: usize = 48;
        let view = self.0.view.lock();
        let changed = view.changes.as_ref().map_or(0, |changes| changes.ids.len() + changes.scanned.len());
        size_of::<Saved>() + (view.used.all().len() + changed) * ENTRY_BYTES
    }

    pub fn savepoint(&self) -> CatalogSavepoint {
        let view = self.0.view.lock();
        let View { changes, used, staged, statistics, .. } = &*view;
        let temporary = self.0.temporary.as_ref().and_then(TemporarySchema::savepoint);
        let roles = self.0.roles.get().map(TxnRoles::savepoint);
        let is_unchanged = changes.is_none() && staged.is_empty() && statistics.is_empty() && temporary.is_none();
        if is_unchanged && roles.is_none() && used.all().is_empty() {
            return CatalogSavepoint(None);
        }
        let (changes, used, staged, statistics) = (changes.clone(), used.clone(), staged.clone(), statistics.clone());
        let roles = roles.unwrap_or_default();
        CatalogSavepoint(Some(Box::new(Saved { changes, used, staged, statistics, temporary, roles })))
    }

    /// Undoes the changes since `savepoint`, and keeps the table locks. The KV transaction must have been rolled back
    /// to the same point, which under READ COMMITTED has removed the later guards.
    pub fn rollback_to(&self, savepoint: &CatalogSavepoint) {
        let initial = Saved::default();
        let savepoint = savepoint.0.as_deref().unwrap_or(&initial);
        self.0.temporary.iter().for_each(|temporary| temporary.rollback_to(savepoint.temporary.as_deref()));
        if let Some(roles) = self.0.roles.get() {
            roles.rollback_to(savepoint.roles);
        }
        let mut view = self.0.view.lock();
        view.changes.clone_from(&savepoint.changes);
        view.staged.clone_from(&savepoint.staged);
        view.statistics.clone_from(&savepoint.statistics);
        if self.is_read_committed() {
            if let Some(changes) = &savepoint.changes {
                view.base = Some(Arc::clone(&changes.base));
            }
            view.used.clone_from(&savepoint.used);
        }
    }

    pub fn begin_lock_scope(&self) -> LockScope {
        LockScope(self.0.locks.begin_scope())
    }

    /// Releases the table locks of `scope` after [`Self::rollback_to`], except those whose guards that has kept.
    pub async fn release_lock_scope(&self, scope: LockScope) {
        self.0.locks.release_scope(scope.0, !self.is_read_committed()).await;
    }

    /// Counts rows of `table` that the transaction has inserted, updated or deleted. A rollback to a savepoint does not
    /// undo this.
    pub(crate) fn count_changed_rows(&self, table: Oid, rows: u64) {
        let counts = &mut self.0.view.lock().changed_rows;
        match counts.iter_mut().rev().find(|(id, _)| *id == table) {
            Some((_, count)) => *count += rows,
            None => counts.push((table, rows)),
        }
    }

    /// Returns whether the rows of `table` may differ from its committed ones.
    pub fn has_written(&self, table: Oid) -> bool {
        self.has_changed(table) || self.0.view.lock().changed_rows.iter().any(|(id, _)| *id == table)
    }

    /// Replaces the statistics of `table`: at once for this transaction, and for others when it has committed. They are
    /// charged to `budget` until then.
    pub fn set_statistics(&self, table: Oid, statistics: TableStatistics, budget: &MemoryBudget) -> Result<()> {
        let (memory, mut view) = (budget.reserve_bytes(statistics.size_bytes())?, self.0.view.lock());
        view.changed_rows.iter_mut().filter(|(id, _)| *id == table).for_each(|(_, rows)| *rows = 0);
        if table.is_temporary() {
            self.temporary()?.set_statistics(table, statistics, Arc::new(memory));
        } else {
            view.statistics.insert(table, Arc::new(statistics), Some(Arc::new(memory)));
        }
        Ok(())
    }

    /// Adds the statistics of [`Self::set_statistics`] to those of the node.
    pub fn add_own_statistics(&self, statistics: &mut Statistics) {
        statistics.extend(&self.0.view.lock().statistics);
    }
}

/// Returns whether `old` has been changed or dropped in `current`.
fn has_changed(old: &Descriptor, current: &Snapshot) -> bool {
    current.get(old.header().id).is_none_or(|new| new.header().version != old.header().version)
}

/// Waits for the transactions that have written to `rows` and no longer have their table lock. Their intents would fail
/// the guard on the rows.
async fn wait_for_intents(txn: &Transaction, mut rows: KeySpan) -> Result<()> {
    while let Some(key) = txn.find_intent(rows.clone()).await? {
        rows.start = KeySpan::point(key.clone()).end;
        txn.get_many(vec![key], Some(Strength::Shared), Wait::Block).await?;
    }
    Ok(())
}

fn repair_is_unfinished() -> SqlError {
    error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "tables are read-only until they are repaired after the recovery")
        .with_detail("The indexes that enforce constraints may disagree with the rows.")
        .with_hint("Repeat the transaction once `flotilla recover verify` reports that the recovery is complete.")
}

pub(super) fn conflict(object: Option<&Descriptor>) -> SqlError {
    let unnamed = || error!(SERIALIZATION_FAILURE, "could not serialize access due to a concurrent schema change");
    object.map_or_else(unnamed, Descriptor::conflict)
}
