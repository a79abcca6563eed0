//! Advisory locks, which exclude each other across the whole cluster.
//!
//! Each lock is a replicated KV lock, held by a transaction that does nothing else. Unlocking ends that
//! transaction. If the node fails, the transaction's heartbeats stop and the next request for the lock aborts it.
//! The transaction is [long-lived](TxnOptions::long_lived), so it has no maximum age and keeps no snapshot.
//!
//! A task watches each lock, and terminates the session when the lock is lost or can no longer be renewed. A closed
//! connection is the only sign of a lost lock that PostgreSQL's clients know.
//!
//! While one of a session's transactions waits, the others cannot end. They are declared as its dependents, so a
//! deadlock is detected even if it involves both advisory locks and row locks. Its victim is a transaction that waits
//! for a lock itself, and so holds none. The exception is a holder that waits for the exclusive mode. It uses a request
//! that can fail in a deadlock without its transaction.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{Condition, LockGrant, Router, Savepoint, TxnOptions, WaitHandle};
use flotilla_sql_functions::context::{MemoryBudget, Reservation};
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::schema::Oid;
use flotilla_types::{Isolation, Key, Strength, Timestamp, Wait};
use serde::{Deserialize, Serialize};

use super::{LockMode, LockStatus, LockTarget, SessionLocks, keys, window};
use crate::transaction::{KeyLock, OwnTask, Transaction, owners};

/// Maximum number of distinct advisory locks that a session holds.
const LOCKS_MAX: usize = 1024;
/// The memory that is assumed for the transaction of a lock and its tasks, in bytes.
const LOCK_BYTES: usize = 8 << 10;
/// Time for which a release waits for the lock's range, enough for a failover. It then continues in the background.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Ends the session with the given error.
type Terminate = Arc<dyn Fn(SqlError) + Send + Sync>;

/// The key of an advisory lock. The two forms do not conflict with each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AdvisoryKey {
    One(i64),
    Two(i32, i32),
}

impl AdvisoryKey {
    /// Decodes the key under which an advisory lock of `database` is stored.
    pub(super) fn of_stored(database: Oid, key: &Key) -> Option<Self> {
        let (form, bits) = key.as_bytes().strip_prefix(keys::advisory_lock(database, &[]).as_bytes())?.split_first()?;
        let bits = i64::from_be_bytes(bits.try_into().ok()?);
        Some(if *form == 1 { Self::One(bits) } else { Self::Two((bits >> 32) as i32, bits as i32) })
    }
}

/// The advisory locks of a session. Dropping it releases them.
pub struct AdvisoryLocks {
    router: Router,
    database: Oid,
    held: BTreeMap<AdvisoryKey, Held>,
    /// The number of times that a transaction-level lock was acquired.
    acquisitions: u64,
    memory: MemoryBudget,
    shown: SessionLocks,
    terminate: Terminate,
}

/// The transaction-level locks of a session at one point.
#[derive(Debug, Clone, Copy)]
pub struct AdvisorySavepoint(u64);

struct Held {
    txn: Transaction,
    /// The first grant of the KV lock. A later one would hide that the lock was lost in between.
    grant: LockGrant,
    /// Whether the KV lock is exclusive.
    is_exclusive: bool,
    /// The state of `txn` before a request for the exclusive mode that has not succeeded.
    upgrade: Option<Savepoint>,
    shared: Holds,
    exclusive: Holds,
    _memory: Reservation,
    /// The task of [`watch`].
    _watch: OwnTask<()>,
}

/// How a session holds a lock in one mode.
#[derive(Default)]
struct Holds {
    /// How often it has acquired the session-level lock, without releasing it.
    count: u64,
    /// The value of `acquisitions` before it first acquired the transaction-level lock, if it has that.
    since: Option<u64>,
}

impl Holds {
    const fn is_held(&self) -> bool {
        self.count > 0 || self.since.is_some()
    }
}

impl Held {
    const fn holds(&mut self, shared: bool) -> &mut Holds {
        if shared { &mut self.shared } else { &mut self.exclusive }
    }

    /// Makes the transaction usable again after a request for the exclusive mode has failed or was cancelled.
    async fn undo_upgrade(&mut self) {
        let Some(savepoint) = self.upgrade.take() else { return };
        // After a failure, `check` ends the session.
        let _ = Box::pin(self.txn.rollback_and_unlock(savepoint)).await;
        self.txn.release(savepoint).await;
    }
}

/// Declares that a statement of `caller` waits in the transaction `txn`, until it is dropped.
struct Delegation<'a> {
    caller: &'a Transaction,
    txn: &'a Transaction,
}

impl<'a> Delegation<'a> {
    fn begin(caller: &'a Transaction, txn: &'a Transaction, mut dependents: Vec<WaitHandle>) -> Self {
        dependents.push(caller.wait_handle());
        txn.set_limits(caller.limits());
        txn.set_dependents(dependents);
        caller.set_delegate(Some(txn.wait_handle()));
        Self { caller, txn }
    }
}

impl Drop for Delegation<'_> {
    fn drop(&mut self) {
        self.caller.set_delegate(None);
        self.txn.set_dependents(Vec::new());
    }
}

impl AdvisoryLocks {
    pub const fn new(
        router: Router,
        database: Oid,
        memory: MemoryBudget,
        shown: SessionLocks,
        terminate: Terminate,
    ) -> Self {
        Self { router, database, held: BTreeMap::new(), acquisitions: 0, memory, shown, terminate }
    }

    /// Updates what `pg_locks` shows.
    fn show(&self) {
        let locks = self.held.iter().flat_map(|(key, held)| {
            let target = LockTarget::Advisory(self.database, *key);
            let modes = [(&held.shared, LockMode::Share), (&held.exclusive, LockMode::Exclusive)];
            let modes = modes.into_iter().filter(|(holds, _)| holds.is_held());
            modes.map(move |(_, mode)| LockStatus { target, mode, waits_since: None })
        });
        self.shown.show_advisory(locks.collect());
    }

    /// Returns the transactions that hold the locks.
    pub fn holders(&self) -> Vec<WaitHandle> {
        self.held.values().map(|held| held.txn.wait_handle()).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Makes the commit of `txn` fail unless all locks are still held at its commit timestamp.
    pub async fn add_conditions(&self, txn: &Transaction) -> Result<()> {
        for held in self.held.values() {
            txn.rely_on(owners::LOCKS, Condition::Lock(held.grant.clone()), Timestamp::ZERO).await?;
        }
        Ok(())
    }

    /// Acquires a lock for a statement of the transaction `caller`, within its time limits. Returns whether the lock
    /// was acquired, which it always is if `wait` is set.
    pub async fn lock(
        &mut self,
        key: AdvisoryKey,
        shared: bool,
        transactional: bool,
        wait: bool,
        caller: &Transaction,
    ) -> Result<bool> {
        let _memory = self.memory.reserve_bytes(if self.held.contains_key(&key) { 0 } else { LOCK_BYTES })?;
        let txn = match self.held.get(&key) {
            Some(held) => held.txn.clone(),
            None if self.held.len() >= LOCKS_MAX => {
                return Err(error!(OUT_OF_MEMORY, "a session cannot hold more than {LOCKS_MAX} advisory locks"));
            }
            None => {
                let isolation = Isolation::ReadCommitted;
                let options = TxnOptions { isolation, durable_locks: true, long_lived: true, ..TxnOptions::default() };
                Transaction::begin(&self.router, options)?
            }
        };
        let strength = if shared { Strength::Shared } else { Strength::Exclusive };
        // As in PostgreSQL, an attempt does not overtake waiters. Those imply a holder, which alone makes the most
        // common attempt fail: the one for the exclusive mode by a session that has neither mode.
        let may_overtake = self.held.get_mut(&key).map_or(shared, |held| !held.holds(shared).is_held());
        if !wait && may_overtake && Box::pin(txn.is_awaited(self.stored_key(key), strength)).await? {
            return Ok(false);
        }
        let is_new = !self.held.get(&key).is_some_and(|held| held.is_exclusive || shared);
        if is_new {
            let policy = if wait { Wait::Block } else { Wait::Error };
            if let Some(held) = self.held.get_mut(&key) {
                held.undo_upgrade().await;
                held.upgrade = Some(txn.savepoint().await?);
            }
            let delegation = Delegation::begin(caller, &txn, self.holders());
            let (target, now) = (LockTarget::Advisory(self.database, key), self.router.clock().physical());
            let mode = if shared { LockMode::Share } else { LockMode::Exclusive };
            let _wait = wait.then(|| self.shown.show_wait(target, mode, now));
            let stored = vec![self.stored_key(key)];
            let result = if self.held.contains_key(&key) {
                txn.lock_keys(stored, KeyLock::Absent, policy).await.map(drop)
            } else {
                txn.get_many(stored, Some(strength), policy).await.map(drop)
            };
            drop(delegation);
            if let Some(held) = self.held.get_mut(&key) {
                if result.is_err() {
                    held.undo_upgrade().await;
                } else if let Some(savepoint) = held.upgrade.take() {
                    txn.release(savepoint).await;
                }
            }
            match result {
                Err(error) if !wait && error.state == SqlState::LOCK_NOT_AVAILABLE => return Ok(false),
                result => result?,
            }
        }
        let grant = txn.await_grant(self.stored_key(key)).await?;
        // An older snapshot would otherwise let the caller commit below the previous holder.
        if is_new && caller.isolation() != Isolation::ReadCommitted {
            caller.commit_at_or_above(window::now(&self.router)?).await?;
        }
        let held = self.held.entry(key).or_insert_with(|| Held {
            _watch: watch(&txn, Arc::clone(&self.terminate)),
            txn,
            grant,
            is_exclusive: false,
            upgrade: None,
            shared: Holds::default(),
            exclusive: Holds::default(),
            _memory,
        });
        held.is_exclusive |= !shared;
        let holds = held.holds(shared);
        if transactional {
            holds.since = holds.since.or(Some(self.acquisitions));
            self.acquisitions += 1;
        } else {
            holds.count += 1;
        }
        caller.set_dependents(self.holders());
        self.show();
        Ok(true)
    }

    fn stored_key(&self, key: AdvisoryKey) -> Key {
        let bytes = match key {
            AdvisoryKey::One(key) => [&[1][..], &key.to_be_bytes()].concat(),
            AdvisoryKey::Two(first, second) => [&[2][..], &first.to_be_bytes(), &second.to_be_bytes()].concat(),
        };
        keys::advisory_lock(self.database, &bytes)
    }

    /// Returns whether the session held the lock.
    pub async fn unlock(&mut self, key: AdvisoryKey, shared: bool) -> bool {
        let Some(holds) = self.held.get_mut(&key).map(|held| held.holds(shared)).filter(|holds| holds.count > 0) else {
            return false;
        };
        holds.count -= 1;
        self.release_session_locks().await;
        true
    }

    pub async fn unlock_all(&mut self) {
        self.held.values_mut().for_each(|held| (held.shared.count, held.exclusive.count) = (0, 0));
        self.release_session_locks().await;
    }

    /// Releases the unused locks. One may have been lost since its last heartbeat, which the client must still learn.
    async fn release_session_locks(&mut self) {
        let holders = self.holders();
        self.release_unused().await;
        if holders.iter().any(WaitHandle::is_aborted) {
            (self.terminate)(lock_lost("it was aborted"));
        }
    }

    pub const fn savepoint(&self) -> AdvisorySavepoint {
        AdvisorySavepoint(self.acquisitions)
    }

    /// Releases the transaction-level locks that were acquired since `savepoint`.
    pub async fn rollback_to(&mut self, savepoint: AdvisorySavepoint) {
        for held in self.held.values_mut() {
            held.shared.since.take_if(|since| *since >= savepoint.0);
            held.exclusive.since.take_if(|since| *since >= savepoint.0);
        }
        self.release_unused().await;
    }

    /// Releases the transaction-level locks.
    pub async fn end_transaction(&mut self) {
        self.rollback_to(AdvisorySavepoint(0)).await;
    }

    /// Unlike a rollback, a commit waits for the release, so the next `pg_try_advisory_lock` of any session succeeds.
    async fn release_unused(&mut self) {
        if !self.held.is_empty() {
            Box::pin(self.release_and_weaken()).await;
        }
    }

    async fn release_and_weaken(&mut self) {
        self.show();
        for held in self.held.values_mut() {
            held.undo_upgrade().await;
        }
        let is_used = |held: &Held| held.shared.is_held() || held.exclusive.is_held();
        let (used, unused): (_, BTreeMap<_, _>) =
            std::mem::take(&mut self.held).into_iter().partition(|(_, held)| is_used(held));
        self.held = used;
        // A commit that fails or is dropped rolls back, which releases the lock too.
        let commits = futures::future::join_all(unused.values().map(|held| held.txn.commit()));
        self.router.before(self.router.clock().mono() + RELEASE_TIMEOUT, commits).await;
        drop(unused);
        let is_too_strong = |held: &Held| held.is_exclusive && !held.exclusive.is_held();
        let keys: Vec<_> = self.held.iter().filter(|(_, held)| is_too_strong(held)).map(|(key, _)| *key).collect();
        for key in keys {
            let stored = self.stored_key(key);
            let Some(held) = self.held.get_mut(&key) else { continue };
            held.is_exclusive = false;
            // After a failure the lock stays exclusive, or else `check` ends the session.
            let _ = Box::pin(held.txn.weaken_lock(stored, Strength::Shared)).await;
        }
    }

    /// Fails if a change of mode has left the transaction of a lock unusable. The session must then end.
    pub async fn check(&self) -> Result<()> {
        for held in self.held.values() {
            // A cancelled upgrade is undone when its statement has failed.
            if held.upgrade.is_none() && !held.txn.is_usable().await {
                return Err(lock_lost("it could not change the mode of the lock"));
            }
        }
        Ok(())
    }
}

/// Starts the task that terminates the session when `txn` has, or may have, lost its lock.
fn watch(txn: &Transaction, terminate: Terminate) -> OwnTask<()> {
    let (router, holder) = (txn.router().clone(), txn.wait_handle());
    let task = async move {
        terminate(lock_lost(router.await_loss(&holder).await));
        Ok(())
    };
    OwnTask::spawn(txn.router(), Box::pin(task))
}

/// Counts a lost lock, and returns the error that ends its session.
fn lock_lost(cause: &str) -> SqlError {
    metrics::counter!("flotilla_sql_advisory_locks_lost_total").increment(1);
    error!(ADMIN_SHUTDOWN, "terminating connection because it has lost an advisory lock")
        .with_detail(format!("The transaction that held the lock has failed: {cause}."))
        .with_hint("Stop the work that the lock protects, connect again, and wait for the lock.")
}
