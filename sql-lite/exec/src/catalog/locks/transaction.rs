//! The table locks of one SQL transaction.
//!
//! The KV locks belong to auxiliary transactions ([`Holder`]), so the wait-for graph lacks the edges between those and
//! the SQL transaction. This module reports them. The victim of a deadlock is a member that waits for a KV lock itself,
//! so only the statement that waits fails. The priorities choose among those members:
//!
//! 1. A *probe* has the lowest. It queues in place of a shared request. If the cycle exists only because of the order
//!    of the queue, the request then overtakes the waiters and nobody fails, as in PostgreSQL.
//! 2. The SQL transactions come next.
//! 3. A holder that waits has no lock yet, or keeps the one that it is upgrading.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_kv::{Router, WaitHandle, WaitTimes};
use flotilla_sql_functions::context::Reservation;
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::schema::Oid;
use flotilla_types::budget::Consumer;
use flotilla_types::{Priority, Timestamp, Wait};
use futures::future::{Either, join, select};
use parking_lot::Mutex;

use super::held::{Exclusive, Held, LockConditions, revoke};
use super::holder::{Holder, report_waits};
use super::request::{self, Request};
use super::status::strongest;
use super::{Access, Level, LockId, LockMode, LockTarget, SessionLocks, node};
use crate::catalog::{Catalog, window};
use crate::transaction::{TimeLimits, Transaction, lock_timed_out};

/// Interval at which the waits between a transaction and its holders are reported.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which a transaction that has requests extends the window.
const EXTENSION_INTERVAL: Duration = Duration::from_secs(1);
/// A transaction extends the window by half the time for which it has had requests, up to this. It loses its exclusive
/// locks if the window ends, and a long one has more to lose.
const EXTRA_WINDOW_MAX: Duration = Duration::from_secs(30);
/// The memory that is assumed for a lock and the guard of its relation, in bytes.
const LOCK_BYTES: usize = 512;
/// The number of locks that a transaction can have without reserving memory for them.
const UNCHARGED_LOCKS_MAX: usize = 32;
/// The number of exclusive locks from which on a statement first tries to take them all in one step.
const BULK_LOCKS_MIN: usize = 16;
/// Time within which the locks of a transaction that has ended are normally released.
const RELEASE_TIME: Duration = Duration::from_millis(100);

/// The table locks of a transaction. Dropping this releases them.
pub(in crate::catalog) struct TxnLocks(Arc<Locks>);

/// The contents of [`TxnLocks`], to which the node and the background task have weak references.
pub(super) struct Locks {
    catalog: Catalog,
    pub(super) txn: Transaction,
    /// Never lock the node's registry while holding this.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    held: BTreeMap<LockId, Held>,
    /// See [`TxnLocks::reserve_memory`].
    memory: Option<Reservation>,
    /// The number of calls of [`TxnLocks::begin_scope`].
    scope: u64,
    /// The transaction's number in the node's list.
    registration: Option<usize>,
    /// A holder of the current scope that can take further locks, so that a migration needs only one.
    reusable: Option<Arc<Holder>>,
    holders: Vec<Weak<Holder>>,
    requests: Vec<Weak<Request>>,
    /// The id in the transaction's [`LockId::Sharer`] locks, once it needs one.
    sharer_id: Option<[u8; 16]>,
    /// Whether [`maintain`] is running.
    is_maintained: bool,
    /// Where waits are shown, if the transaction belongs to a session.
    session: Option<SessionLocks>,
}

impl State {
    /// Returns whether the locks that are held make this one unnecessary.
    fn covers(&self, id: &LockId, access: Access) -> bool {
        let is_exclusive = |id: &LockId| self.held.get(id).is_some_and(|held| held.exclusive.is_some());
        let is_held = if access == Access::Shared { self.held.contains_key(id) } else { is_exclusive(id) };
        match id {
            LockId::Object(object, level) if !is_held => {
                level.later().any(|later| is_exclusive(&LockId::Object(*object, later)))
            }
            _ => is_held,
        }
    }

    /// Returns those of `locks` that the transaction has yet to take.
    ///
    /// `SHARE` together with a mode of writers or of changes conflicts like `SHARE ROW EXCLUSIVE`. Taking that instead
    /// lets the transaction go ahead of the waiters for the locks that it has.
    fn missing(&self, locks: BTreeMap<LockId, Access>) -> BTreeMap<LockId, Access> {
        let holds = |object: Oid, level: Level| self.held.contains_key(&LockId::Object(object, level));
        let mut missing: BTreeMap<LockId, Access> = BTreeMap::new();
        for (id, access) in locks.into_iter().filter(|(id, access)| !self.covers(id, *access)) {
            let id = match id {
                LockId::Object(it, Level::Share) if holds(it, Level::Write) => LockId::Object(it, Level::Write),
                LockId::Object(it, Level::Change) if holds(it, Level::Share) => LockId::Object(it, Level::Write),
                other => other,
            };
            let needed = missing.entry(id).or_insert(access);
            *needed = access.max(*needed);
        }
        missing
    }

    /// Records that `holder` has taken a lock. An exclusive one keeps `request` stored.
    fn record(&mut self, id: LockId, access: Access, holder: Arc<Holder>, request: Option<&Arc<Request>>) {
        let scope = self.scope;
        let held = self.held.entry(id).or_insert_with(|| Held { scope, ..Held::default() });
        held.holder = Some(holder);
        if access == Access::Exclusive {
            held.exclusive = Some(Exclusive { scope, request: request.cloned(), has_revoked: false });
        }
    }

    fn holder_handles(&self) -> Vec<WaitHandle> {
        self.holders.iter().filter_map(Weak::upgrade).map(|holder| holder.wait_handle()).collect()
    }
}

impl TxnLocks {
    pub(in crate::catalog) fn new(catalog: Catalog, txn: Transaction) -> Self {
        Self(Arc::new(Locks { catalog, txn, state: Mutex::default() }))
    }

    /// Makes the locks and waits appear among those of a session.
    pub(in crate::catalog) fn show_in(&self, session: &SessionLocks) {
        session.show_tables(Arc::downgrade(&self.0));
        self.0.state.lock().session = Some(session.clone());
    }

    /// Charges the locks that are held to the session, or fails with SQLSTATE 53200. Call this before locking a
    /// relation: every session can share the locks of all relations, so the size of the catalog is no bound.
    pub(in crate::catalog) fn reserve_memory(&self) -> Result<()> {
        let mut state = self.0.state.lock();
        let bytes = state.held.len().saturating_sub(UNCHARGED_LOCKS_MAX) * LOCK_BYTES;
        if let Some(memory) = &mut state.memory {
            return memory.resize(bytes);
        }
        if bytes > 0 {
            state.memory = self.0.txn.reserve_bytes(bytes)?;
        }
        Ok(())
    }

    pub(in crate::catalog) fn holds(&self, object: Oid, mode: LockMode) -> bool {
        let state = self.0.state.lock();
        mode.locks(object).all(|(id, access)| state.covers(&id, access))
    }

    /// Makes the commit depend on the lock on `object`, even if its mode is only that of a reader.
    pub(in crate::catalog) fn mark_explicit(&self, object: Oid) {
        if let Some(held) = self.0.state.lock().held.get_mut(&LockId::Object(object, Level::Read)) {
            held.is_explicit = true;
        }
    }

    /// Returns what the commit has to validate for the locks that are held now.
    pub(in crate::catalog) fn conditions(&self) -> LockConditions {
        LockConditions::of(&self.0.state.lock().held)
    }

    /// Takes shared locks in memory, as far as that is possible without a request. Returns whether all are held.
    pub(in crate::catalog) fn try_share(&self, ids: impl Iterator<Item = LockId>) -> bool {
        self.share_in_memory(ids, self.0.catalog.quiet_until())
    }

    fn share_in_memory(&self, mut ids: impl Iterator<Item = LockId>, quiet_until: Option<Timestamp>) -> bool {
        let (catalog, node) = (&self.0.catalog, self.0.catalog.locks());
        // While the registry is locked, the node cannot learn of a request and miss these locks in its transfer.
        let registry = node.registry.read();
        let mut state = self.0.state.lock();
        state.registration.get_or_insert_with(|| node.insert(&registry, Arc::downgrade(&self.0), catalog));
        ids.all(|id| {
            if state.covers(&id, Access::Shared) {
                return true;
            }
            let (unrevoked_until, scope) = (registry.allows(&id, quiet_until), state.scope);
            if unrevoked_until.is_some() {
                state.held.insert(id, Held { scope, unrevoked_until, ..Held::default() });
            }
            unrevoked_until.is_some()
        })
    }

    /// Takes locks, and returns whether any of them needed the KV layer and so may have waited.
    ///
    /// Fails with SQLSTATE 55P03 after waiting `timeout` for one lock, and with 40P01 in a deadlock. The time that the
    /// window and the nodes take does not count. The future may be dropped at any point.
    pub(in crate::catalog) async fn acquire(
        &self,
        locks: BTreeMap<LockId, Access>,
        timeout: Option<Duration>,
    ) -> Result<bool> {
        // `pg_locks` shows a wait for any part of a table lock as a wait for the mode that was requested.
        let modes = strongest(locks.iter().filter_map(|(id, access)| LockMode::of(id, *access)));
        let mut locks = self.0.state.lock().missing(locks);
        let _timer = WaitTimes::count_as_lock_wait(&**self.0.txn.router().clock());
        let request = self.request(&locks).await?;
        let limits = TimeLimits { lock_timeout: timeout, ..self.0.txn.limits() };
        let mut has_waited = Box::pin(self.lock_in_bulk(&mut locks, request.as_ref())).await?;
        let session = self.0.state.lock().session.clone();
        for (id, access) in locks {
            if access == Access::Shared && id.has_fast_path() && self.share_unless_requested(&id).await? {
                continue;
            }
            let _wait = session.as_ref().zip(LockMode::of(&id, access)).map(|(session, (object, part))| {
                let mode = modes.get(&object).copied().unwrap_or(part);
                session.show_wait(LockTarget::Object(object), mode, self.0.txn.router().clock().physical())
            });
            let holder = Box::pin(self.lock(&id, access, limits)).await?;
            self.0.state.lock().record(id, access, holder, request.as_ref());
            has_waited = true;
        }
        Box::pin(self.revoke_shared_locks()).await?;
        Ok(has_waited)
    }

    /// Revokes the locks in memory that conflict with new exclusive locks, including those of a call that has failed.
    async fn revoke_shared_locks(&self) -> Result<()> {
        let keys = {
            let state = self.0.state.lock();
            let new = state.held.iter().filter(|(_, held)| held.exclusive.as_ref().is_some_and(|it| !it.has_revoked));
            new.filter_map(|(id, _)| Some(id.revocation()?.start)).collect()
        };
        revoke(&self.0.txn, keys).await?;
        let mut state = self.0.state.lock();
        state.held.values_mut().filter_map(|held| held.exclusive.as_mut()).for_each(|it| it.has_revoked = true);
        Ok(())
    }

    /// Waits until nobody holds a lock without a fast path, and does not keep it. In a deadlock, this is the wait that
    /// fails with 40P01.
    pub(in crate::catalog) async fn probe(&self, id: &LockId) -> Result<()> {
        self.queue(id, Access::Exclusive, None).await?.map_or(Ok(()), Err)
    }

    /// Returns whether another transaction holds the mode `SHARE` on a relation.
    pub(in crate::catalog) async fn has_other_sharer(&self, relation: Oid) -> Result<bool> {
        let Some(sharer) = self.find_sharer(relation).await? else { return Ok(false) };
        match self.queue(&sharer, Access::Shared, self.deadline_after(Some(RELEASE_TIME))).await {
            Err(error) if error.state == SqlState::LOCK_NOT_AVAILABLE => Ok(true),
            result => result.map(|_| false),
        }
    }

    /// Has all nodes transfer their shares of the locks that are about to be taken exclusively, if there can be any.
    async fn request(&self, locks: &BTreeMap<LockId, Access>) -> Result<Option<Arc<Request>>> {
        let mut ids = Vec::new();
        for (id, access) in locks {
            if let LockId::Object(relation, Level::Share) = id {
                ids.extend([LockId::Object(*relation, Level::Write), self.as_sharer(*relation)?]);
            } else if *access == Access::Exclusive && id.has_fast_path() {
                ids.push(id.clone());
            }
        }
        if ids.is_empty() {
            return Ok(None);
        }
        let txn = &self.0.txn;
        let request = Arc::new(Request::store(&self.0.catalog, txn, &ids).await?);
        self.0.track(|state| state.requests.push(Arc::downgrade(&request)));
        request.wait_for_nodes(txn.deadline()).await?;
        Ok(Some(request))
    }

    /// Takes the new exclusive locks among `locks` in one step and removes them, if they are many and all are free.
    /// Returns whether it did. Dropping a schema would otherwise wait for consensus twice for each relation.
    async fn lock_in_bulk(&self, locks: &mut BTreeMap<LockId, Access>, request: Option<&Arc<Request>>) -> Result<bool> {
        let ids: Vec<LockId> = {
            let state = self.0.state.lock();
            let new = locks.keys().filter(|id| locks[*id] == Access::Exclusive && !state.held.contains_key(*id));
            new.filter(|id| !matches!(id, LockId::Object(_, Level::Share | Level::Write))).cloned().collect()
        };
        if ids.len() < BULK_LOCKS_MIN {
            return Ok(false);
        }
        let holder = self.0.new_holder(Priority::High)?;
        if !is_granted(holder.lock_all(&ids, Access::Exclusive, Wait::Error, self.0.txn.limits()).await)? {
            return Ok(false);
        }
        let mut state = self.0.state.lock();
        for id in ids {
            locks.remove(&id);
            state.record(id, Access::Exclusive, Arc::clone(&holder), request);
        }
        Ok(true)
    }

    /// Takes a lock in the KV layer, and returns its holder.
    async fn lock(&self, id: &LockId, access: Access, limits: TimeLimits) -> Result<Arc<Holder>> {
        let is_upgrade = self.0.state.lock().held.contains_key(id);
        match id {
            // A writer need not look for sharers again: none can have passed it.
            _ if is_upgrade => self.upgrade(id, limits).await,
            LockId::Object(relation, Level::Share) => self.lock_as_sharer(*relation, limits).await,
            LockId::Object(relation, Level::Write) => self.lock_as_writer(*relation, access, limits).await,
            _ if access == Access::Shared && id.has_fast_path() => self.share_after_queueing(id, limits).await,
            _ => self.lock_directly(id, access, limits).await,
        }
    }

    /// Returns the lock that the transaction holds for the mode `SHARE` on a relation.
    fn as_sharer(&self, relation: Oid) -> Result<LockId> {
        let unused = self.0.txn.router().request_id()?.0;
        Ok(LockId::Sharer(relation, *self.0.state.lock().sharer_id.get_or_insert(unused)))
    }

    /// Waits for the writers of a relation, including those that wait for another sharer, and becomes a sharer.
    async fn lock_as_sharer(&self, relation: Oid, limits: TimeLimits) -> Result<Arc<Holder>> {
        let (waiting, give_up_at) = (LockId::WaitingWriters(relation), self.deadline_after(limits.lock_timeout));
        let mut overtakes = false;
        loop {
            let id = LockId::Object(relation, Level::Write);
            let writers = self.lock_alone(&id, Access::Exclusive, limits).await?;
            if overtakes || self.is_free(&waiting, Access::Exclusive).await? {
                let holder = self.lock_directly(&self.as_sharer(relation)?, Access::Exclusive, limits).await?;
                // Once the writers' lock is free, only the revocation stops a late transfer of it.
                Box::pin(revoke(&self.0.txn, id.revocation().into_iter().map(|span| span.start).collect())).await?;
                // If the writers' lock was lost, a writer may have found the sharer's key free.
                return writers.release_if_held().await.map(|()| holder);
            }
            drop(writers);
            overtakes = self.queue(&waiting, Access::Exclusive, give_up_at).await?.is_some();
        }
    }

    /// Takes the writers' lock on a relation when no other transaction is a sharer. It is released during each wait for
    /// a sharer, which may need it.
    async fn lock_as_writer(&self, relation: Oid, access: Access, limits: TimeLimits) -> Result<Arc<Holder>> {
        let (id, give_up_at) = (LockId::Object(relation, Level::Write), self.deadline_after(limits.lock_timeout));
        let mut position: Option<Arc<Holder>> = None;
        loop {
            let holder = match access {
                Access::Shared => self.share_after_queueing(&id, limits).await?,
                Access::Exclusive => self.lock_alone(&id, access, limits).await?,
            };
            let Some(sharer) = self.find_sharer(relation).await? else { return Ok(holder) };
            if position.is_none() {
                let waiter = self.0.new_holder(Priority::High)?;
                let has_position = self.try_lock(&waiter, &LockId::WaitingWriters(relation), Access::Shared).await?;
                position = has_position.then_some(waiter);
            }
            drop(holder);
            if let Some(deadlock) = self.queue(&sharer, Access::Shared, give_up_at).await? {
                return Err(deadlock);
            }
        }
    }

    /// Returns the lock of another transaction that holds the mode `SHARE` on a relation. While the caller holds the
    /// writers' lock, this misses none: a sharer takes that only after it has stored its request.
    async fn find_sharer(&self, relation: Oid) -> Result<Option<LockId>> {
        // The node's own list of the requests is outdated if a sharer has stopped waiting for its acknowledgement.
        let (catalog, deadline, own) = (&self.0.catalog, self.0.txn.deadline(), self.as_sharer(relation)?);
        let Some(window) = catalog.current_version(deadline).await?.window else { return Ok(None) };
        let (requests, _) = request::read_all(catalog.router(), window, deadline).await?;
        let is_other = |id: &LockId| matches!(id, LockId::Sharer(of, _) if *of == relation) && *id != own;
        let sharers: BTreeSet<LockId> = requests.into_iter().flat_map(|(_, ids)| ids).filter(is_other).collect();
        for sharer in sharers {
            if !self.is_free(&sharer, Access::Shared).await? {
                return Ok(Some(sharer));
            }
        }
        Ok(None)
    }

    async fn share_unless_requested(&self, id: &LockId) -> Result<bool> {
        if self.try_share(std::iter::once(id.clone())) {
            return Ok(true);
        }
        let quiet_until = node::join(&self.0.catalog, self.0.txn.deadline()).await?;
        Ok(self.share_in_memory(std::iter::once(id.clone()), quiet_until))
    }

    /// Makes a shared lock exclusive. Its holder goes ahead of the transactions that wait for it.
    async fn upgrade(&self, id: &LockId, limits: TimeLimits) -> Result<Arc<Holder>> {
        Box::pin(transfer(&Arc::downgrade(&self.0), id, self.0.txn.deadline())).await;
        let transferred = self.0.state.lock().held.get(id).and_then(|held| held.holder.clone());
        let holder = match transferred {
            Some(holder) => holder,
            None => {
                let holder = self.0.new_holder(Priority::High)?;
                // The lock has been lost, so the upgrade waits like a new request. The commit will notice the loss.
                self.0.state.lock().record(id.clone(), Access::Shared, Arc::clone(&holder), None);
                holder
            }
        };
        self.wait_for(&holder, holder.upgrade(id, &self.0.txn, limits)).await??;
        Ok(holder)
    }

    async fn lock_directly(&self, id: &LockId, access: Access, limits: TimeLimits) -> Result<Arc<Holder>> {
        if let Some(holder) = self.lock_with_reusable(id, access).await? {
            return Ok(holder);
        }
        let holder = self.lock_alone(id, access, limits).await?;
        self.0.state.lock().reusable.get_or_insert_with(|| Arc::clone(&holder));
        Ok(holder)
    }

    /// Takes a lock with a new holder, so that dropping the result releases it.
    async fn lock_alone(&self, id: &LockId, access: Access, limits: TimeLimits) -> Result<Arc<Holder>> {
        let holder = self.0.new_holder(Priority::High)?;
        self.wait_for(&holder, holder.lock(id, access, Wait::Block, limits)).await??;
        Ok(holder)
    }

    /// Takes a lock that is free. The reusable holder never waits, because it could not withdraw a cancelled request
    /// without releasing its other locks.
    async fn lock_with_reusable(&self, id: &LockId, access: Access) -> Result<Option<Arc<Holder>>> {
        // If the attempt fails or is dropped, the holder is not used again.
        let Some(holder) = self.0.state.lock().reusable.take() else { return Ok(None) };
        let is_locked = self.try_lock(&holder, id, access).await?;
        self.0.state.lock().reusable = Some(Arc::clone(&holder));
        Ok(is_locked.then_some(holder))
    }

    async fn try_lock(&self, holder: &Holder, id: &LockId, access: Access) -> Result<bool> {
        is_granted(holder.lock(id, access, Wait::Error, self.0.txn.limits()).await)
    }

    /// Returns whether no holder conflicts with `access`, and keeps no lock.
    async fn is_free(&self, id: &LockId, access: Access) -> Result<bool> {
        let holder = self.0.new_holder(Priority::High)?;
        self.try_lock(&holder, id, access).await
    }

    /// Takes a shared lock that a schema change has requested.
    async fn share_after_queueing(&self, id: &LockId, limits: TimeLimits) -> Result<Arc<Holder>> {
        let holder = self.0.new_holder(Priority::High)?;
        // An online index build waits for the users of an old descriptor, but does not hold them up.
        if matches!(id, LockId::Writers(..)) && self.try_lock(&holder, id, Access::Shared).await? {
            return Ok(holder);
        }
        let give_up_at = self.deadline_after(limits.lock_timeout);
        loop {
            let probe = self.0.new_holder(Priority::Low)?;
            // The probe keeps the lock until the holder has it, so that the next exclusive waiter stays behind.
            let deadlock = self.queue_with(&probe, id, Access::Shared, give_up_at).await?;
            if self.try_lock(&holder, id, Access::Shared).await? {
                return Ok(holder);
            }
            if let Some(error) = deadlock {
                return Err(error);
            }
        }
    }

    fn deadline_after(&self, timeout: Option<Duration>) -> Option<Duration> {
        timeout.map(|timeout| self.0.txn.router().clock().mono() + timeout)
    }

    /// Like [`Self::queue_with`], and keeps no lock.
    async fn queue(&self, id: &LockId, access: Access, give_up_at: Option<Duration>) -> Result<Option<SqlError>> {
        let probe = self.0.new_holder(Priority::Low)?;
        self.queue_with(&probe, id, access, give_up_at).await
    }

    /// Waits until `probe` has reached the head of a lock's queue. Returns its error if it is the victim of a deadlock
    /// instead. Fails with SQLSTATE 55P03 at `give_up_at`, which is on the monotonic clock.
    async fn queue_with(
        &self,
        probe: &Holder,
        id: &LockId,
        access: Access,
        give_up_at: Option<Duration>,
    ) -> Result<Option<SqlError>> {
        // With a lock timeout, the probe's first attempt would overtake the queue.
        let limits = TimeLimits { lock_timeout: None, ..self.0.txn.limits() };
        let queued = self.wait_for(probe, probe.lock(id, access, Wait::Block, limits));
        let queued = match give_up_at {
            Some(deadline) => self.0.txn.router().before(deadline, queued).await.ok_or_else(lock_timed_out)??,
            None => queued.await?,
        };
        match queued {
            Err(error) if error.state == SqlState::DEADLOCK_DETECTED => Ok(Some(error)),
            Err(error) if !error.is_retryable() => Err(error),
            // Another waiter may have aborted the probe just after it got the lock.
            Ok(()) | Err(_) => Ok(None),
        }
    }

    /// Waits for `lock`, which is a request of `holder`. The inner error is that of `lock`. The outer one means that
    /// the transaction or another of its holders was aborted meanwhile.
    async fn wait_for(&self, holder: &Holder, lock: impl Future<Output = Result<()>>) -> Result<Result<()>> {
        let (router, awaited) = (self.0.txn.router(), holder.wait_handle());
        let report = async {
            for round in 0_u64.. {
                router.clock().sleep(REPORT_INTERVAL).await;
                ::metrics::counter!("flotilla_sql_table_lock_waits_total").increment(u64::from(round == 0));
                let mut waiters = self.0.state.lock().holder_handles();
                waiters.push(self.0.txn.wait_handle());
                waiters.extend(self.0.txn.dependents());
                if report_waits(router, &waiters, &awaited).await {
                    break;
                }
            }
        };
        let (lock, report) = (pin!(lock), pin!(report));
        match select(lock, report).await {
            Either::Left((result, _)) => Ok(result),
            Either::Right(_) => Err(error!(DEADLOCK_DETECTED, "deadlock detected")
                .with_detail("The transaction was aborted while it waited for a table lock.")),
        }
    }

    /// Returns a value with which [`Self::release_scope`] releases the locks that are taken from now on.
    pub(in crate::catalog) fn begin_scope(&self) -> u64 {
        let mut state = self.0.state.lock();
        state.scope += 1;
        state.reusable = None;
        state.scope
    }

    /// Releases the locks since the start of `scope`, which is 0 for all, except the shared ones if `keeps_shared`.
    /// A lock that has been upgraded since becomes shared again.
    pub(in crate::catalog) async fn release_scope(&self, scope: u64, keeps_shared: bool) {
        for holder in self.release(scope, keeps_shared) {
            Box::pin(holder.undo_upgrade()).await;
        }
    }

    /// Releases locks for [`Self::release_scope`]. Returns the holders of the shared locks that remain, each of which
    /// may have an upgrade to undo.
    fn release(&self, scope: u64, keeps_shared: bool) -> Vec<Arc<Holder>> {
        let mut state = self.0.state.lock();
        state.reusable = None;
        state.held.retain(|id, held| {
            let is_older = held.scope < scope;
            if held.exclusive.take_if(|exclusive| exclusive.scope >= scope).is_some() {
                // The holder of a lock without a fast path may have other locks too, and then cannot weaken it.
                held.holder.take_if(|_| !id.has_fast_path());
                return is_older;
            }
            is_older || (keeps_shared && id.has_fast_path())
        });
        let shared = state.held.iter().filter(|(id, held)| id.has_fast_path() && held.exclusive.is_none());
        shared.filter_map(|(_, held)| held.holder.clone()).collect()
    }

    pub(in crate::catalog) fn release_all(&self) {
        let mut state = self.0.state.lock();
        (state.reusable, state.memory) = (None, None);
        state.held.clear();
        if let Some(number) = state.registration.take() {
            self.0.catalog.locks().remove(number);
        }
    }
}

/// Returns whether a request with `Wait::Error` has been granted.
fn is_granted(result: Result<()>) -> Result<bool> {
    match result {
        Err(error) if error.state == SqlState::LOCK_NOT_AVAILABLE => Ok(false),
        result => result.map(|()| true),
    }
}

impl Drop for TxnLocks {
    fn drop(&mut self) {
        self.release_all();
    }
}

impl Locks {
    pub(super) fn user(&self) -> Consumer {
        self.txn.consumer()
    }

    /// Returns the shared locks that are only in memory although they are among `requested`.
    pub(super) fn in_memory_among(&self, requested: &BTreeSet<LockId>) -> Vec<LockId> {
        let state = self.state.lock();
        let found = state.held.iter().filter(|(id, held)| held.needs_transfer() && requested.contains(*id));
        found.map(|(id, _)| id.clone()).collect()
    }

    fn new_holder(self: &Arc<Self>, priority: Priority) -> Result<Arc<Holder>> {
        let holder = Arc::new(Holder::begin(&self.txn, priority)?);
        self.track(|state| state.holders.push(Arc::downgrade(&holder)));
        Ok(holder)
    }

    /// Adds a holder or a request, and starts the task that they need.
    fn track(self: &Arc<Self>, add: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        add(&mut state);
        if !std::mem::replace(&mut state.is_maintained, true) {
            let router = self.txn.router();
            router.tasks().spawn_detached(Box::pin(maintain(Arc::downgrade(self), router.clone())));
        }
    }

    /// Returns the strongest mode in which the transaction has locked each object. A mode does not count while the
    /// transaction has only some of its parts, and waits for the others.
    pub(super) fn strongest_modes(&self) -> BTreeMap<Oid, LockMode> {
        let state = self.state.lock();
        let modes = state.held.iter().filter_map(|(id, held)| {
            LockMode::of(id, if held.exclusive.is_some() { Access::Exclusive } else { Access::Shared })
        });
        strongest(modes.filter(|(object, mode)| mode.locks(*object).all(|(id, access)| state.covers(&id, access))))
    }

    /// Returns what [`maintain`] has to do, or `None` if it must end.
    fn maintenance(&self) -> Option<Maintenance> {
        let mut state = self.state.lock();
        state.holders.retain(|holder| holder.strong_count() > 0);
        state.requests.retain(|request| request.strong_count() > 0);
        state.is_maintained = !(state.holders.is_empty() && state.requests.is_empty());
        let (holders, has_requests) = (state.holder_handles(), !state.requests.is_empty());
        state.is_maintained.then(|| Maintenance { holders, awaited: self.txn.waiter(), has_requests })
    }
}

struct Maintenance {
    holders: Vec<WaitHandle>,
    /// The transaction for which the holders wait. `None` while the session is idle, and so on no cycle.
    awaited: Option<WaitHandle>,
    has_requests: bool,
}

/// Reports that the holders wait for their transaction, and keeps the window open for its requests.
async fn maintain(locks: Weak<Locks>, router: Router) {
    let clock = router.clock();
    let (mut extend_at, mut requested_at) = (clock.mono(), None);
    loop {
        clock.sleep(REPORT_INTERVAL).await;
        let Some(work) = locks.upgrade().and_then(|locks| locks.maintenance()) else { return };
        requested_at = work.has_requests.then(|| requested_at.unwrap_or_else(|| clock.mono()));
        let extra = requested_at.map(|at| (clock.mono().saturating_sub(at) / 2).min(EXTRA_WINDOW_MAX));
        let extends = work.has_requests && clock.mono() >= extend_at;
        if extends {
            extend_at = clock.mono() + EXTENSION_INTERVAL;
        }
        let extend = async {
            if let Some(extra) = extra.filter(|_| extends) {
                // If the window ends, other transactions ignore the requests, and the commit fails.
                let deadline = clock.mono() + window::LENGTH;
                let _ = router.before(deadline, Box::pin(window::open_longer(&router, extra, deadline))).await;
            }
        };
        let report = async {
            if let Some(awaited) = &work.awaited {
                report_waits(&router, &work.holders, awaited).await;
            }
        };
        join(report, extend).await;
    }
}

/// Moves a shared lock from memory to the KV layer, and returns whether it did. The next poll repeats a failed attempt.
pub(super) async fn transfer(locks: &Weak<Locks>, id: &LockId, deadline: Duration) -> bool {
    let begin = |locks: Arc<Locks>| {
        let since = locks.state.lock().held.get(id).filter(|held| held.needs_transfer())?.unrevoked_until;
        Some((locks.new_holder(Priority::High).ok()?, since))
    };
    let Some((holder, since)) = locks.upgrade().and_then(begin) else { return false };
    let limits = TimeLimits { deadline: Some(deadline), lock_timeout: None };
    let is_held = match (is_granted(holder.lock(id, Access::Shared, Wait::Error, limits).await), since) {
        // An exclusive holder may have come and gone while this node was stalled.
        (Ok(true), Some(since)) => holder.was_revoked(id, since).await.map(|was_revoked| !was_revoked),
        (result, _) => result,
    };
    let Some(locks) = locks.upgrade() else { return false };
    let mut state = locks.state.lock();
    let Some(held) = state.held.get_mut(id).filter(|held| held.needs_transfer()) else { return false };
    match is_held {
        Ok(true) => (held.holder, held.unrevoked_until) = (Some(holder), None),
        Ok(false) => held.is_lost = true,
        Err(_) => {}
    }
    held.holder.is_some()
}
