//! The table locks of one SQL transaction.
//!
//! The KV locks belong to auxiliary transactions ([`Holder`]), so the wait-for graph lacks the edges between those and
//! the SQL transaction. This module reports them. Their priorities choose the victim of a deadlock:
//!
//! 1. A *probe* has the lowest. It queues in place of a shared request. If the cycle exists only because of the order
//!    of the queue, the request then overtakes the waiters and nobody fails, as in PostgreSQL.
//! 2. The SQL transactions come next.
//! 3. If a cycle has only holders, the transaction of the aborted one notices that in its wait, and fails.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_kv::{Router, WaitHandle};
use flotilla_types::budget::Consumer;
use flotilla_types::{Priority, Wait};
use futures::future::{Either, join, select};
use parking_lot::Mutex;

use super::holder::{Holder, report_waits};
use super::request::Request;
use super::{Access, LockId, node};
use crate::catalog::{Catalog, window};
use crate::context::{Reservation, TimeLimits, Transaction, lock_timed_out};
use crate::error::{Result, SqlState, error};

/// Interval at which the waits between a transaction and its holders are reported.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which a transaction that has requests extends the window.
const EXTENSION_INTERVAL: Duration = Duration::from_secs(1);
/// The memory that is assumed for a lock and the guard of its relation, in bytes.
const LOCK_BYTES: usize = 512;
/// The number of locks that a transaction can have without reserving memory for them.
const UNCHARGED_LOCKS_MAX: usize = 32;

/// The table locks of a transaction. Dropping this releases them.
pub(in crate::catalog) struct TxnLocks(Arc<Locks>);

/// The contents of [`TxnLocks`], to which the node and the background task have weak references.
pub(super) struct Locks {
    catalog: Catalog,
    txn: Transaction,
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
    /// The transaction's number in the node's registry.
    registration: Option<u64>,
    /// A holder of the current scope that can take further locks, so that a migration needs only one.
    reusable: Option<Arc<Holder>>,
    holders: Vec<Weak<Holder>>,
    requests: Vec<Weak<Request>>,
    /// Whether [`maintain`] is running.
    is_maintained: bool,
}

#[derive(Default)]
struct Held {
    /// The scope in which the lock was first taken.
    scope: u64,
    /// The scope in which it was taken exclusively.
    exclusive_scope: Option<u64>,
    /// `None` while the lock is only in memory.
    holder: Option<Arc<Holder>>,
    /// The holder that is waiting to make the lock exclusive.
    upgrader: Weak<Holder>,
    /// Whether a transfer has found the lock taken.
    is_lost: bool,
    _request: Option<Arc<Request>>,
}

impl Held {
    fn in_memory(scope: u64) -> Self {
        Self { scope, ..Self::default() }
    }

    fn is_in_memory(&self) -> bool {
        self.holder.is_none() && self.upgrader.strong_count() == 0 && !self.is_lost
    }
}

impl State {
    /// Returns whether the locks that are held make this one unnecessary.
    fn covers(&self, id: &LockId, access: Access) -> bool {
        let is_exclusive = |id: &LockId| self.held.get(id).is_some_and(|held| held.exclusive_scope.is_some());
        let is_held = if access == Access::Shared { self.held.contains_key(id) } else { is_exclusive(id) };
        match id {
            LockId::Object(object, level) if !is_held => {
                level.later().any(|later| is_exclusive(&LockId::Object(*object, later)))
            }
            _ => is_held,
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

    /// Takes shared locks in memory, as far as that is possible without a request. Returns whether all are held.
    pub(in crate::catalog) fn try_share(&self, ids: impl Iterator<Item = LockId>) -> bool {
        self.share_in_memory(ids, self.0.catalog.is_quiet())
    }

    fn share_in_memory(&self, mut ids: impl Iterator<Item = LockId>, is_quiet: bool) -> bool {
        // While the registry is locked, the node cannot learn of a request and miss these locks in its transfer.
        let mut registry = self.0.catalog.locks().registry.lock();
        let mut state = self.0.state.lock();
        if state.registration.is_none() {
            state.registration = Some(registry.insert(Arc::downgrade(&self.0), &self.0.catalog));
        }
        ids.all(|id| {
            if state.covers(&id, Access::Shared) {
                return true;
            }
            let (is_allowed, scope) = (registry.allows(&id, is_quiet), state.scope);
            if is_allowed {
                state.held.insert(id, Held::in_memory(scope));
            }
            is_allowed
        })
    }

    /// Takes locks, and returns whether any of them needed the KV layer and so may have waited.
    ///
    /// Fails with SQLSTATE 55P03 after waiting `timeout` for one lock, and with 40P01 in a deadlock. The time that the
    /// window and the nodes take does not count. The future may be dropped at any point.
    pub(in crate::catalog) async fn acquire(
        &self,
        mut locks: BTreeMap<LockId, Access>,
        timeout: Option<Duration>,
    ) -> Result<bool> {
        locks.retain(|id, access| !self.0.state.lock().covers(id, *access));
        let request = self.request(&locks).await?;
        let (limits, mut has_waited) = (TimeLimits { lock_timeout: timeout, ..self.0.txn.limits() }, false);
        for (id, access) in locks {
            let holder = if access == Access::Exclusive || !id.has_fast_path() {
                self.lock_directly(&id, access, limits).await?
            } else if self.share_unless_requested(&id).await? {
                continue;
            } else {
                self.share_after_queueing(&id, limits).await?
            };
            let mut state = self.0.state.lock();
            let scope = state.scope;
            let held = state.held.entry(id).or_insert_with(|| Held::in_memory(scope));
            held.holder = Some(holder);
            if access == Access::Exclusive {
                (held.exclusive_scope, held._request) = (Some(scope), request.clone());
            }
            has_waited = true;
        }
        Ok(has_waited)
    }

    /// Waits until nobody holds a lock, without keeping it. In a deadlock, this is the wait that fails with 40P01.
    pub(in crate::catalog) async fn probe(&self, id: &LockId) -> Result<()> {
        let locks = BTreeMap::from([(id.clone(), Access::Exclusive)]);
        let _request = self.request(&locks).await?;
        let probe = self.0.new_holder(Priority::Low)?;
        self.wait_for(&probe, id, Access::Exclusive, TimeLimits::default()).await?
    }

    /// Has all nodes transfer their shares of the locks that are about to be taken exclusively, if there can be any.
    async fn request(&self, locks: &BTreeMap<LockId, Access>) -> Result<Option<Arc<Request>>> {
        let ids: Vec<&LockId> =
            locks.keys().filter(|id| locks[*id] == Access::Exclusive && id.has_fast_path()).collect();
        if ids.is_empty() {
            return Ok(None);
        }
        let txn = &self.0.txn;
        let request = Arc::new(Request::store(&self.0.catalog, txn, &ids).await?);
        self.0.track(|state| state.requests.push(Arc::downgrade(&request)));
        request.wait_for_nodes(txn.deadline()).await?;
        Ok(Some(request))
    }

    async fn share_unless_requested(&self, id: &LockId) -> Result<bool> {
        if self.try_share(std::iter::once(id.clone())) {
            return Ok(true);
        }
        node::join(&self.0.catalog, self.0.txn.deadline()).await?;
        Ok(self.share_in_memory(std::iter::once(id.clone()), true))
    }

    async fn lock_directly(&self, id: &LockId, access: Access, limits: TimeLimits) -> Result<Arc<Holder>> {
        // Only the holder of the shared lock can upgrade it. It also goes ahead of the transactions that wait for it.
        let sharer = self.0.state.lock().held.get_mut(id).and_then(|held| held.holder.take());
        // The holder of an upgraded lock must have no other, so that it can weaken the lock again.
        let is_upgrade = self.0.state.lock().held.contains_key(id);
        let holder = match sharer {
            Some(holder) => holder,
            None if is_upgrade => self.0.new_holder(Priority::High)?,
            None => match self.lock_with_reusable(id, access).await? {
                Some(holder) => return Ok(holder),
                None => self.0.new_holder(Priority::High)?,
            },
        };
        if let Some(held) = self.0.state.lock().held.get_mut(id) {
            held.upgrader = Arc::downgrade(&holder);
        }
        self.wait_for(&holder, id, access, limits).await??;
        if !is_upgrade {
            self.0.state.lock().reusable.get_or_insert_with(|| Arc::clone(&holder));
        }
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
        match holder.lock(id, access, Wait::Error, self.0.txn.limits()).await {
            Err(error) if error.state == SqlState::LOCK_NOT_AVAILABLE => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Takes a shared lock that a schema change has requested.
    async fn share_after_queueing(&self, id: &LockId, limits: TimeLimits) -> Result<Arc<Holder>> {
        let (router, holder) = (self.0.txn.router(), self.0.new_holder(Priority::High)?);
        // An online index build waits for the users of an old descriptor, but does not hold them up.
        if matches!(id, LockId::Writers(..)) && self.try_lock(&holder, id, Access::Shared).await? {
            return Ok(holder);
        }
        let give_up_at = limits.lock_timeout.map(|timeout| router.clock().mono() + timeout);
        loop {
            let probe = self.0.new_holder(Priority::Low)?;
            // With a lock timeout, the probe's first attempt would overtake the queue.
            let queued = self.wait_for(&probe, id, Access::Shared, TimeLimits { lock_timeout: None, ..limits });
            let queued = match give_up_at {
                Some(deadline) => router.before(deadline, queued).await.ok_or_else(lock_timed_out)??,
                None => queued.await?,
            };
            let deadlock = match queued {
                Err(error) if error.state == SqlState::DEADLOCK_DETECTED => Some(error),
                Err(error) if !error.is_retryable() => return Err(error),
                // An exclusive waiter may have aborted the probe just after it got the lock.
                Ok(()) | Err(_) => None,
            };
            if self.try_lock(&holder, id, Access::Shared).await? {
                return Ok(holder);
            }
            if let Some(error) = deadlock {
                return Err(error);
            }
        }
    }

    /// Waits until `holder` has a lock. The inner error is that of `holder`. The outer one means that the transaction
    /// or another of its holders was aborted meanwhile.
    async fn wait_for(&self, holder: &Holder, id: &LockId, access: Access, limits: TimeLimits) -> Result<Result<()>> {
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
        let (lock, report) = (pin!(holder.lock(id, access, Wait::Block, limits)), pin!(report));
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
        for (id, holder) in self.release(scope, keeps_shared) {
            // After a failure, the lock stays exclusive until the transaction ends.
            let _ = Box::pin(holder.weaken(&id)).await;
        }
    }

    /// Releases locks for [`Self::release_scope`], and returns those that have to be weakened.
    fn release(&self, scope: u64, keeps_shared: bool) -> Vec<(LockId, Arc<Holder>)> {
        let (mut state, mut upgraded) = (self.0.state.lock(), Vec::new());
        state.reusable = None;
        state.held.retain(|id, held| {
            let is_older = held.scope < scope;
            if held.exclusive_scope.is_some_and(|exclusive| exclusive >= scope) {
                // The holder of a lock without a fast path may have other locks too, and then cannot weaken it.
                let holder = held.holder.take().filter(|_| is_older && id.has_fast_path());
                upgraded.extend(holder.clone().map(|holder| (id.clone(), holder)));
                *held = Held { holder, ..Held::in_memory(held.scope) };
                return is_older;
            }
            is_older || (keeps_shared && id.has_fast_path())
        });
        upgraded
    }

    pub(in crate::catalog) fn release_all(&self) {
        self.release(0, false);
        self.0.state.lock().memory = None;
        let registration = self.0.state.lock().registration.take();
        if let Some(number) = registration {
            self.0.catalog.locks().registry.lock().remove(number);
        }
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
        let found = state.held.iter().filter(|(id, held)| held.is_in_memory() && requested.contains(*id));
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
    let mut extend_at = clock.mono();
    loop {
        clock.sleep(REPORT_INTERVAL).await;
        let Some(work) = locks.upgrade().and_then(|locks| locks.maintenance()) else { return };
        let extends = work.has_requests && clock.mono() >= extend_at;
        if extends {
            extend_at = clock.mono() + EXTENSION_INTERVAL;
        }
        let extend = async {
            if extends {
                // If the window ends, other transactions ignore the requests, and one side may have to restart.
                let _ = window::open(&router, clock.mono() + window::LENGTH).await;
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
    let Some(holder) = locks.upgrade().and_then(|locks| locks.new_holder(Priority::High).ok()) else { return false };
    let limits = TimeLimits { deadline: Some(deadline), lock_timeout: None };
    let result = holder.lock(id, Access::Shared, Wait::Error, limits).await;
    let Some(locks) = locks.upgrade() else { return false };
    let mut state = locks.state.lock();
    let Some(held) = state.held.get_mut(id).filter(|held| held.is_in_memory()) else { return false };
    match result {
        Ok(()) => held.holder = Some(holder),
        Err(error) => held.is_lost = error.state == SqlState::LOCK_NOT_AVAILABLE,
    }
    held.holder.is_some()
}
