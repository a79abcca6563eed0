//! The catalog as one transaction sees it.
//!
//! There are no descriptor leases. A transaction takes a catalog version from the node's cache, and puts a *guard* on
//! the descriptor of each relation that it uses. A guard is a key span with a timestamp up to which the span is known
//! to be unchanged. To read or commit above that timestamp, the transaction must check that no other has written to the
//! span since, and fails with a retryable error otherwise. This is like a read refresh, but applies at every isolation
//! level. Changes to other relations do not affect the transaction.
//!
//! The transaction's own descriptor changes stay in memory until the commit. The commit locks the record that holds the
//! catalog version ([`State`]), checks for conflicts with concurrent schema changes, and writes the descriptors. It
//! must happen within the *window*: an interval of timestamps that is announced in advance, so that nodes know how long
//! their caches are valid (see [`window`]). A schema change that scans a table also blocks that table's writers (see
//! [`table_lock`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_kv::{KeyWrite, Router};
use flotilla_system::auth;
use flotilla_types::{Isolation, KeySpan, Purpose, Timestamp, Wait};
use parking_lot::Mutex;

use super::cache::{Catalog, Version};
use super::window::{self, State};
use super::{dependencies, keys, size, table_lock};
use crate::codec::storage_span;
use crate::context::{LaterCatalog, MemoryBudget, Transaction};
use crate::error::{Result, SqlError, error};
use crate::schema::{Descriptor, Oid, PUBLIC_ROLE, Snapshot};

/// The catalog with a transaction's uncommitted changes. Clones share the state.
#[derive(Clone)]
pub(crate) struct TxnCatalog(Arc<Shared>);

struct Shared {
    catalog: Catalog,
    txn: Transaction,
    as_of: Option<Timestamp>,
    view: Mutex<View>,
}

/// The mutable state of a [`TxnCatalog`]. Unrelated to SQL views.
#[derive(Default)]
struct View {
    /// The committed version on which the transaction works. `None` before its first statement.
    base: Option<Version>,
    /// `None` while there are no changes.
    changes: Option<Changes>,
    /// The relations whose descriptors are guarded.
    used: BTreeMap<Oid, Use>,
    /// The timestamp up to which the guards were last renewed.
    renewed_until: Timestamp,
    /// Whether the background task that opens the window has been started.
    has_announced: bool,
    /// Whether `keep_window_open` has been started, which the first table lock does.
    has_table_locks: bool,
    /// The time of creation of each role that a statement has named.
    named_roles: BTreeMap<String, Timestamp>,
    /// See [`TxnCatalog::set_awaits_repair`].
    awaits_repair: bool,
}

/// The transaction's uncommitted schema changes.
#[derive(Clone)]
struct Changes {
    /// All descriptors, with the changes applied.
    snapshot: Snapshot,
    /// The descriptors that were added, replaced, removed or passed to `touch`.
    ids: BTreeSet<Oid>,
    /// The tables that `lock_table` has locked for a scan.
    scanned: BTreeSet<Oid>,
}

/// The descriptor version with which the transaction accessed a relation, and whether it writes to the relation.
#[derive(Clone, Copy)]
struct Use {
    version: u64,
    writes: bool,
}

/// The catalog state that a rollback to a savepoint restores.
#[derive(Clone)]
pub(crate) struct CatalogSavepoint {
    changes: Option<Changes>,
    used: BTreeMap<Oid, Use>,
}

fn version_of(snapshot: &Snapshot, id: Oid) -> Option<u64> {
    snapshot.get(id).map(|descriptor| descriptor.header().version)
}

impl Catalog {
    /// Returns the catalog for a new transaction. `as_of` is its `AS OF SYSTEM TIME` timestamp, if any.
    pub(crate) fn attach(&self, txn: Transaction, as_of: Option<Timestamp>) -> TxnCatalog {
        TxnCatalog(Arc::new(Shared { catalog: self.clone(), txn, as_of, view: Mutex::default() }))
    }
}

impl View {
    fn committed(&self) -> Snapshot {
        self.base.as_ref().map(|base| base.snapshot.clone()).unwrap_or_default()
    }

    /// Returns the spans that are guarded because relations were used or scanned.
    fn guarded_spans(&self) -> BTreeSet<KeySpan> {
        let committed = self.committed();
        let scanned = self.changes.iter().flat_map(|changes| &changes.scanned).filter_map(|id| committed.table(*id));
        let rows = scanned.map(|table| storage_span(table.header.id, table.primary_index().storage));
        rows.chain(self.used.iter().flat_map(|(id, used)| spans_of_use(*id, used.writes))).collect()
    }
}

/// Returns the spans to guard when a relation is used: its descriptor, and for a writer also its table lock key.
fn spans_of_use(id: Oid, writes: bool) -> impl Iterator<Item = KeySpan> {
    [keys::descriptor(id)].into_iter().chain(writes.then(|| keys::table_lock(id))).map(KeySpan::point)
}

impl TxnCatalog {
    pub(crate) fn catalog(&self) -> &Catalog {
        &self.0.catalog
    }

    pub(crate) fn txn(&self) -> &Transaction {
        &self.0.txn
    }

    fn router(&self) -> &Router {
        self.0.txn.router()
    }

    /// Starts a statement. The first statement fixes the transaction's catalog version. Under READ COMMITTED, each
    /// statement takes the current version instead, until the transaction makes a schema change of its own.
    pub(crate) async fn begin_statement(&self) -> Result<()> {
        let Shared { catalog, txn, as_of, view } = &*self.0;
        let follows_changes = txn.isolation() == Isolation::ReadCommitted && as_of.is_none();
        let keeps_version = {
            let view = view.lock();
            view.base.is_some() && (!follows_changes || view.changes.is_some())
        };
        if keeps_version {
            txn.begin_statement().await?;
            return self.renew_guards().await;
        }
        let version = match as_of {
            Some(at) => Box::pin(catalog.version_at(*at, txn.deadline())).await?,
            None => catalog.current_version(txn.deadline()).await?,
        };
        txn.begin_statement().await?;
        // Below `valid_from`, the data may not match the descriptors: an index may still lack entries.
        if txn.read_timestamp().await < Some(version.valid_from) {
            Box::pin(txn.forward_to(version.valid_from)).await?;
        }
        view.lock().base = Some(version);
        self.renew_guards().await
    }

    /// Advances the guards' timestamps for the relations that the node's cache shows to be unchanged. This saves a long
    /// transaction the KV requests that would check those guards.
    async fn renew_guards(&self) -> Result<()> {
        if self.0.view.lock().used.is_empty() {
            return Ok(());
        }
        let Some(latest) = self.0.catalog.cached() else { return Ok(()) };
        let used = {
            let mut view = self.0.view.lock();
            if latest.valid_until <= view.renewed_until {
                return Ok(());
            }
            view.renewed_until = latest.valid_until;
            view.used.clone()
        };
        for (id, used) in used {
            if version_of(&latest.snapshot, id) == Some(used.version) {
                self.guard(id, used.writes, latest.valid_until).await?;
            }
        }
        Ok(())
    }

    async fn guard(&self, id: Oid, writes: bool, valid_until: Timestamp) -> Result<()> {
        for span in spans_of_use(id, writes) {
            self.0.txn.guard(span, valid_until).await?;
        }
        Ok(())
    }

    /// Returns the descriptors with the transaction's own changes.
    pub(crate) fn snapshot(&self) -> Snapshot {
        let view = self.0.view.lock();
        view.changes.as_ref().map_or_else(|| view.committed(), |changes| changes.snapshot.clone())
    }

    /// Returns the catalog version, for the plan cache. Returns `None` if there are uncommitted schema changes.
    pub(crate) fn version(&self) -> Option<u64> {
        let view = self.0.view.lock();
        view.base.as_ref().filter(|_| view.changes.is_none()).map(|base| base.number)
    }

    /// Returns the current descriptors, or `None` if the transaction works on them.
    pub(crate) async fn later(&self, deadline: Duration) -> Result<Option<LaterCatalog>> {
        let Version { number, snapshot, .. } = self.0.catalog.current_version(deadline).await?;
        let is_later = self.0.view.lock().base.as_ref().is_some_and(|base| base.number < number);
        Ok(is_later.then_some(LaterCatalog { snapshot, as_of: self.0.as_of }))
    }

    /// Records which role a statement means by `name`, so that the commit gives nothing to a later role of that name.
    pub(crate) fn note_role(&self, name: &str, created: Timestamp) {
        self.0.view.lock().named_roles.entry(name.to_owned()).or_insert(created);
    }

    /// Keeps the transaction from writing to existing tables, because [`Catalog::awaits_repair`] held when it began.
    pub(crate) fn set_awaits_repair(&self) {
        self.0.view.lock().awaits_repair = true;
    }

    pub(crate) fn awaits_repair(&self) -> bool {
        self.0.view.lock().awaits_repair
    }

    /// Declares that the transaction reads or writes the data of a relation. The transaction then fails with a
    /// retryable error if the descriptor changes before it commits. Only the first write to a relation can send KV
    /// requests here: if a window was open or announced, or the catalog version's `valid_until` has passed.
    pub(crate) async fn use_relation(&self, id: Oid, writes: bool) -> Result<()> {
        let (used, valid_until, may_change) = {
            let view = self.0.view.lock();
            let Some(base) = view.base.as_ref().filter(|_| self.0.as_of.is_none()) else { return Ok(()) };
            let Some(version) = version_of(&base.snapshot, id) else { return Ok(()) };
            if writes && view.awaits_repair {
                return Err(repair_is_unfinished());
            }
            match view.used.get(&id) {
                Some(earlier) if earlier.version != version => return Err(conflict(base.snapshot.get(id))),
                Some(earlier) if earlier.writes || !writes => return Ok(()),
                _ => (Use { version, writes }, base.valid_until, base.may_change),
            }
        };
        self.guard(id, writes, valid_until).await?;
        self.0.view.lock().used.insert(id, used);
        if writes && (may_change || valid_until < window::now(self.router())?) {
            // Wait for any schema change that holds the table lock. Otherwise the guard on the lock's key would restart
            // this transaction repeatedly until that schema change ends.
            Box::pin(table_lock::share_if_requested(&self.0.txn, id)).await?;
        }
        self.renew_guards().await
    }

    /// Adds or replaces a descriptor. The change is kept in memory until the commit.
    pub(crate) fn put(&self, descriptor: Descriptor) {
        self.change(descriptor.header().id, |snapshot| snapshot.insert(descriptor));
    }

    pub(crate) fn remove(&self, id: Oid) {
        self.change(id, |snapshot| snapshot.remove(id));
    }

    /// Gives an unchanged descriptor a new version, so that this transaction conflicts with concurrent changes to it
    /// and with the transactions that use it.
    pub(crate) fn touch(&self, id: Oid) {
        self.change(id, |_| {});
    }

    fn change(&self, id: Oid, change: impl FnOnce(&mut Snapshot)) {
        let mut view = self.0.view.lock();
        let snapshot = view.committed();
        let changes = view.changes.get_or_insert(Changes { snapshot, ids: BTreeSet::new(), scanned: BTreeSet::new() });
        changes.ids.insert(id);
        change(&mut changes.snapshot);
        if !std::mem::replace(&mut view.has_announced, true) {
            // A new window starts only after a delay, so announce it now to shorten the wait at the commit. Errors can
            // be ignored, because the commit calls `window::open` again.
            let (router, deadline) = (self.router().clone(), self.0.txn.deadline());
            self.router().tasks().spawn(Box::pin(async move { drop(window::open(&router, deadline).await) }));
        }
    }

    /// Makes the writers of a table wait until this transaction ends, and moves the read timestamp above their
    /// committed writes. A schema change calls this before it scans the table.
    ///
    /// Not every writer takes the lock, so the table's rows are also guarded: at every isolation level, the commit
    /// fails with a retryable error if another transaction has written a row since this call.
    pub(crate) async fn lock_table(&self, id: Oid) -> Result<()> {
        let txn = &self.0.txn;
        let Some(table) = self.0.view.lock().committed().table(id).cloned() else { return Ok(()) };
        if self.0.view.lock().changes.as_ref().is_some_and(|changes| changes.scanned.contains(&id)) {
            // The lock is already held. Keep the guard's timestamp: advancing it would hide writes that the first scan
            // did not see.
            return txn.forward_to(window::now(self.router())?).await;
        }
        // Writers check for a lock request once a window is announced. Store the request first, so that writers that
        // start while we wait for the window take the shared lock, and can commit instead of restarting.
        table_lock::request(txn, id).await?;
        window::open(self.router(), txn.deadline()).await?;
        if !std::mem::replace(&mut self.0.view.lock().has_table_locks, true) {
            self.router().tasks().spawn(Box::pin(keep_window_open(self.router().clone(), Arc::downgrade(&self.0))));
        }
        self.touch(id);
        table_lock::acquire(txn, id).await?;
        let (now, storage) = (window::now(self.router())?, table.primary_index().storage);
        txn.forward_to(now).await?;
        self.0.view.lock().changes.iter_mut().for_each(|changes| changes.scanned.extend([id]));
        // If this transaction has truncated or rewritten the table, it scans new storage, to which no other can write.
        if self.snapshot().table(id).is_some_and(|current| current.primary_index().storage == storage) {
            table_lock::wait_for_intents(txn, storage_span(id, storage)).await?;
            txn.guard(storage_span(id, storage), txn.read_timestamp().await.unwrap_or(now)).await?;
        }
        Ok(())
    }

    /// Returns each changed descriptor as it was before the transaction and as it is now.
    pub(crate) fn changes(&self) -> Vec<(Option<Descriptor>, Option<Descriptor>)> {
        let view = self.0.view.lock();
        let Some(Changes { snapshot, ids, .. }) = &view.changes else { return Vec::new() };
        let before = view.committed();
        let pairs = ids.iter().map(|id| (before.get(*id).cloned(), snapshot.get(*id).cloned()));
        pairs.filter(|(before, after)| before.is_some() || after.is_some()).collect()
    }

    /// Lets the rest of the transaction write to a nearly full disk if its schema changes do not make the catalog
    /// larger. Call this when only the commit remains.
    pub(crate) async fn set_purpose_of_changes(&self) -> Result<()> {
        for (before, after) in self.changes() {
            if grows(before.as_ref(), after.as_ref())? {
                return Ok(());
            }
        }
        self.0.txn.set_purpose(Purpose::FreeSpace).await
    }

    /// Charges the descriptors that the transaction has changed to `budget`, for as long as they are kept.
    pub(crate) fn charge_changes(&self, budget: &MemoryBudget) -> Result<()> {
        let mut view = self.0.view.lock();
        let Some(Changes { snapshot, ids, .. }) = &mut view.changes else { return Ok(()) };
        ids.iter().try_for_each(|id| snapshot.charge(*id, |descriptor| budget.reserve_bytes(descriptor.size_bytes())))
    }

    /// Estimates the memory of the result of [`Self::savepoint`], in bytes.
    pub(crate) fn savepoint_bytes(&self) -> usize {
        const ENTRY_BYTES: usize = 48;
        let view = self.0.view.lock();
        let changed = view.changes.as_ref().map_or(0, |changes| changes.ids.len() + changes.scanned.len());
        (view.used.len() + changed) * ENTRY_BYTES
    }

    pub(crate) fn savepoint(&self) -> CatalogSavepoint {
        let view = self.0.view.lock();
        CatalogSavepoint { changes: view.changes.clone(), used: view.used.clone() }
    }

    /// Undoes the changes since `savepoint`.
    ///
    /// Under READ COMMITTED, this also removes guards added since the savepoint, because that level never validates the
    /// reads of earlier statements. The other levels keep them: the client may act on rows that it read after the
    /// savepoint, and a read refresh alone would not detect a `TRUNCATE` or a dropped column.
    pub(crate) async fn rollback_to(&self, savepoint: &CatalogSavepoint) -> Result<()> {
        let unneeded = {
            let mut view = self.0.view.lock();
            let guarded = view.guarded_spans();
            view.changes.clone_from(&savepoint.changes);
            if self.0.txn.isolation() != Isolation::ReadCommitted {
                return Ok(());
            }
            // With uncommitted schema changes, the transaction stays on its catalog version, so retrying a statement
            // that used an outdated descriptor cannot succeed. Keep the descriptor guards: `undo_statement` checks
            // them, and then does not retry the statement.
            if view.changes.is_none() {
                view.used.clone_from(&savepoint.used);
            }
            &guarded - &view.guarded_spans()
        };
        for span in &unneeded {
            self.0.txn.remove_guard(span).await?;
        }
        Ok(())
    }

    /// Writes the changes, if any, and commits the KV transaction. Fails with a retryable error if they conflict with a
    /// concurrent schema change. Every transaction commits through this.
    pub(crate) async fn commit(&self) -> Result<Timestamp> {
        self.renew_guards().await?;
        let changes = {
            let view = self.0.view.lock();
            view.changes.clone().zip(view.base.clone())
        };
        if let Some((changes, base)) = changes {
            Box::pin(self.write_changes(&changes, &base)).await?;
        }
        self.0.txn.commit().await
    }

    async fn write_changes(&self, changes: &Changes, base: &Version) -> Result<()> {
        let txn = &self.0.txn;
        self.set_purpose_of_changes().await?;
        window::open(self.router(), txn.deadline()).await?;
        // Under READ COMMITTED, forget the last statement's reads, so that `forward_to` cannot fail to refresh them.
        txn.begin_statement().await?;
        let now = window::now(self.router())?;
        txn.forward_to(now).await?;
        let state = State::lock(txn).await?;
        let read = txn.read_timestamp().await.unwrap_or(now);
        if read < state.start() {
            // The window that was opened above has ended, and the next one has not started yet.
            return Err(error!(SERIALIZATION_FAILURE, "the schema change took too long to commit"));
        }
        txn.set_commit_deadline(state.end()).await?;
        let mut latest = base.snapshot.clone();
        if state.version != base.number {
            latest = self.0.catalog.snapshot(state.version, read, txn.deadline()).await?;
            check_conflicts(changes, &base.snapshot, latest.clone())?;
        }
        let memory_bytes = self.0.catalog.memory().budget.limit();
        size::check_growth(&latest, &changes.snapshot, &changes.ids, memory_bytes, txn.is_privileged())?;
        let named_roles = self.0.view.lock().named_roles.clone();
        check_roles(txn, changes, &base.snapshot, &named_roles).await?;
        let mut next = state.extended(now);
        next.version += 1;
        let mut ids = changes.ids.clone();
        if state.version == 0 {
            // The initial descriptors exist only in memory until the cluster's first schema change stores them.
            ids.extend(Snapshot::initial().descriptors().map(|descriptor| descriptor.header().id));
        }
        let mut writes = vec![next.to_write()?];
        for id in ids {
            let mut descriptor = changes.snapshot.get(id).cloned();
            if let Some(descriptor) = descriptor.as_mut().filter(|_| changes.ids.contains(&id)) {
                descriptor.header_mut().version = next.version;
            }
            let value = descriptor.as_ref().map(keys::encode).transpose()?;
            writes.push(KeyWrite { key: keys::descriptor(id), value, must_be_absent: false });
            writes.extend(base.snapshot.table(id).map(|_| table_lock::withdraw_request(id)));
        }
        txn.write_many(writes).await.map(drop)
    }
}

/// Checks that each new owner or grantee in `changes` still exists at the commit. Descriptors refer to roles by name,
/// so a role created later with a dropped role's name would otherwise inherit its privileges. In the opposite order of
/// commits, dropping the role fails, because it reads the descriptors (see [`super::role_dependents`]).
async fn check_roles(
    txn: &Transaction,
    changes: &Changes,
    base: &Snapshot,
    named_roles: &BTreeMap<String, Timestamp>,
) -> Result<()> {
    let roles_of = |snapshot: &Snapshot, id| -> BTreeSet<String> {
        let header = snapshot.get(id).map(Descriptor::header);
        header.into_iter().flat_map(|header| header.grants.keys().chain([&header.owner])).cloned().collect()
    };
    let added = changes.ids.iter().flat_map(|id| &roles_of(&changes.snapshot, *id) - &roles_of(base, *id));
    let added: Vec<_> = added.filter(|name| name != PUBLIC_ROLE && !auth::is_builtin(name)).collect();
    if added.is_empty() {
        return Ok(());
    }
    let record = txn.get_many(vec![auth::catalog_key()], None, Wait::Block).await?.pop().flatten();
    txn.guard(KeySpan::point(auth::catalog_key()), txn.read_timestamp().await.unwrap_or_default()).await?;
    let current = auth::decode_catalog(record.as_deref())?;
    let exists = |name: &String| {
        current.roles().get(name).is_some_and(|role| named_roles.get(name).is_none_or(|at| *at == role.created))
    };
    match added.iter().find(|name| !exists(name)) {
        Some(name) => Err(error!(UNDEFINED_OBJECT, "role \"{name}\" was concurrently dropped")),
        None => Ok(()),
    }
}

/// Returns whether a change makes a descriptor larger, apart from the digits of the numbers that `TRUNCATE` replaces.
fn grows(before: Option<&Descriptor>, after: Option<&Descriptor>) -> Result<bool> {
    /// The most digits that a storage id and the first value of a sequence can have together.
    const DIGITS_MAX: usize = 32;
    let Some((before, after)) = before.zip(after) else { return Ok(after.is_some()) };
    let old_storage = before.storage();
    let replaced = after.storage().iter().filter(|storage| !old_storage.contains(storage)).count();
    Ok(keys::encode(after)?.len() > keys::encode(before)?.len() + replaced * DIGITS_MAX)
}

/// Extends the window periodically until the transaction ends, so that writers keep checking for its table locks.
async fn keep_window_open(router: Router, owner: Weak<Shared>) {
    loop {
        router.clock().sleep(window::LENGTH / 5).await;
        let Some(txn) = owner.upgrade().map(|shared| shared.txn.clone()) else { return };
        if txn.read_timestamp().await.is_none() {
            return;
        }
        drop(txn);
        // If the window closes, writers ignore the table locks, and the transaction may have to restart.
        let _ = window::open(&router, router.clock().mono() + window::LENGTH).await;
    }
}

/// Checks that `changes`, which were made to `base`, can also be applied to `latest`: no changed descriptor has a newer
/// version, no name is taken twice, and no object is left without its parent or a relation that it depends on.
fn check_conflicts(changes: &Changes, base: &Snapshot, mut latest: Snapshot) -> Result<()> {
    dependencies::check(changes.ids.iter().filter_map(|id| changes.snapshot.get(*id)), base, &latest)?;
    let newer = latest.descriptors().filter(|it| version_of(base, it.header().id) != Some(it.header().version));
    dependencies::check(newer, base, &changes.snapshot)?;
    for id in &changes.ids {
        if version_of(base, *id) != version_of(&latest, *id) {
            return Err(conflict(base.get(*id)));
        }
        latest.remove(*id);
    }
    for descriptor in changes.ids.iter().filter_map(|id| changes.snapshot.get(*id)) {
        let header = descriptor.header();
        let mut names = vec![&header.name];
        if let Descriptor::Table(table) = descriptor {
            names.extend(table.visible_indexes().map(|index| &index.name));
        }
        if names.iter().any(|name| latest.lookup(header.parent, name).is_some()) {
            return Err(conflict(Some(descriptor)));
        }
        latest.insert(descriptor.clone());
    }
    for id in &changes.ids {
        let is_consistent = match latest.get(*id).map(|descriptor| descriptor.header().parent) {
            Some(parent) => parent == Oid::NONE || latest.get(parent).is_some(),
            None => latest.children(*id).next().is_none(),
        };
        if !is_consistent {
            return Err(conflict(changes.snapshot.get(*id).or(base.get(*id))));
        }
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
