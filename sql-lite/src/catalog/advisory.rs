//! Advisory locks, which exclude each other across the whole cluster.
//!
//! Each lock is a replicated KV lock, held by a transaction that does nothing else. Unlocking ends that
//! transaction. If the node fails, the transaction's heartbeats stop and the next request for the lock aborts it.

use std::collections::BTreeMap;

use flotilla_kv::{Router, TxnOptions};
use flotilla_types::{Strength, Wait};
use futures::FutureExt;

use super::keys;
use crate::context::{MemoryBudget, Reservation, TimeLimits, Transaction};
use crate::error::{Result, SqlState, error};
use crate::schema::Oid;

/// Maximum number of distinct advisory locks that a session holds.
const LOCKS_MAX: usize = 1024;
/// The memory that is assumed for the transaction of a lock and its heartbeat task, in bytes.
const LOCK_BYTES: usize = 8 << 10;

/// The key of an advisory lock. The two forms do not conflict with each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AdvisoryKey {
    One(i64),
    Two(i32, i32),
}

/// The advisory locks of a session. Dropping it releases them.
pub(crate) struct AdvisoryLocks {
    router: Router,
    database: Oid,
    held: BTreeMap<AdvisoryKey, Held>,
    memory: MemoryBudget,
}

/// A lock keeps its highest strength until the session has released it in all modes.
struct Held {
    txn: Transaction,
    is_exclusive: bool,
    /// How often the session has acquired the lock in each mode, without releasing it.
    shared_count: u64,
    exclusive_count: u64,
    /// Whether the lock is held until the end of the session's transaction.
    is_transactional: bool,
    _memory: Reservation,
}

impl Held {
    const fn count(&mut self, shared: bool) -> &mut u64 {
        if shared { &mut self.shared_count } else { &mut self.exclusive_count }
    }
}

impl AdvisoryLocks {
    pub(crate) const fn new(router: Router, database: Oid, memory: MemoryBudget) -> Self {
        Self { router, database, held: BTreeMap::new(), memory }
    }

    /// Returns whether the lock was acquired, which it always is if `wait` is set.
    pub(crate) async fn lock(
        &mut self,
        key: AdvisoryKey,
        shared: bool,
        transactional: bool,
        wait: bool,
        limits: TimeLimits,
    ) -> Result<bool> {
        let _memory = self.memory.reserve_bytes(if self.held.contains_key(&key) { 0 } else { LOCK_BYTES })?;
        let txn = match self.held.get(&key) {
            Some(held) => held.txn.clone(),
            None if self.held.len() >= LOCKS_MAX => {
                return Err(error!(OUT_OF_MEMORY, "a session cannot hold more than {LOCKS_MAX} advisory locks"));
            }
            None => Transaction::begin(&self.router, TxnOptions { durable_locks: true, ..TxnOptions::default() })?,
        };
        if !self.held.get(&key).is_some_and(|held| held.is_exclusive || shared) {
            let bytes = match key {
                AdvisoryKey::One(key) => [&[1][..], &key.to_be_bytes()].concat(),
                AdvisoryKey::Two(first, second) => [&[2][..], &first.to_be_bytes(), &second.to_be_bytes()].concat(),
            };
            let strength = if shared { Strength::Shared } else { Strength::Exclusive };
            let policy = if wait { Wait::Block } else { Wait::Error };
            txn.set_limits(limits);
            match txn.get_many(vec![keys::advisory_lock(self.database, &bytes)], Some(strength), policy).await {
                Err(error) if !wait && error.state == SqlState::LOCK_NOT_AVAILABLE => return Ok(false),
                result => result?,
            };
        }
        let new =
            Held { txn, is_exclusive: false, shared_count: 0, exclusive_count: 0, is_transactional: false, _memory };
        let held = self.held.entry(key).or_insert(new);
        held.is_exclusive |= !shared;
        held.is_transactional |= transactional;
        *held.count(shared) += u64::from(!transactional);
        Ok(true)
    }

    /// Returns whether the session held the lock.
    pub(crate) async fn unlock(&mut self, key: AdvisoryKey, shared: bool) -> bool {
        let Some(count) = self.held.get_mut(&key).map(|held| held.count(shared)).filter(|count| **count > 0) else {
            return false;
        };
        *count -= 1;
        self.release_unused().await;
        true
    }

    pub(crate) async fn unlock_all(&mut self) {
        self.held.values_mut().for_each(|held| (held.shared_count, held.exclusive_count) = (0, 0));
        self.release_unused().await;
    }

    /// Releases the transaction-level locks.
    pub(crate) async fn end_transaction(&mut self) {
        self.held.values_mut().for_each(|held| held.is_transactional = false);
        self.release_unused().await;
    }

    /// Unlike a rollback, a commit waits for the release, so the next `pg_try_advisory_lock` of any session succeeds.
    async fn release_unused(&mut self) {
        let is_used = |held: &Held| held.is_transactional || held.shared_count + held.exclusive_count > 0;
        let (used, unused): (_, BTreeMap<_, _>) =
            std::mem::take(&mut self.held).into_iter().partition(|(_, held)| is_used(held));
        self.held = used;
        // A failed commit rolls back, which releases the lock too.
        futures::future::join_all(unused.values().map(|held| held.txn.commit())).await;
    }

    /// Fails if a lock was lost, for example during a long partition. The session must then end.
    pub(crate) fn check(&self) -> Result<()> {
        match self.held.values().find_map(|held| held.txn.begin_statement().now_or_never()?.err()) {
            Some(cause) => Err(error!(ADMIN_SHUTDOWN, "terminating connection because it has lost an advisory lock")
                .with_detail(format!("The transaction that held the lock has ended: {}.", cause.message))),
            None => Ok(()),
        }
    }
}
