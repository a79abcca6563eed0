//! The auxiliary transactions that hold table locks in the KV layer.
//!
//! A SQL transaction cannot hold them itself. It may be in the middle of a step when a lock has to be transferred, and
//! a lock would give a transaction that only reads a record to commit.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_kv::{LockGrant, Router, Savepoint, TxnOptions, WaitHandle};
use flotilla_sql_functions::context::Reservation;
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_types::{Key, Priority, Purpose, Strength, Timestamp, Wait};
use futures::future::join_all;
use parking_lot::Mutex;

use super::{Access, Level, LockId};
use crate::catalog::{keys, window};
use crate::transaction::{KeyLock, TimeLimits, Transaction};

/// The memory that is assumed for a holder and its heartbeat task, in bytes.
const HOLDER_BYTES: usize = 8 << 10;
/// Time limit for reporting waits. An edge of the wait-for graph lasts no longer.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// A transaction that does nothing but hold locks. Dropping it releases them. If the node fails, its heartbeats stop,
/// and the next request for one of its locks aborts it.
pub(super) struct Holder {
    txn: Transaction,
    /// The state of `txn` before [`Self::upgrade`].
    before_upgrade: Mutex<Option<Savepoint>>,
    /// The first grant of each lock. That of a sharer is listed under [`Level::Share`], as its transaction lists it.
    grants: Mutex<BTreeMap<LockId, LockGrant>>,
    _memory: Option<Reservation>,
}

impl Holder {
    /// Begins a holder on behalf of `owner`. A deadlock aborts the member of its cycle that has the lowest priority.
    pub(super) fn begin(owner: &Transaction, priority: Priority) -> Result<Self> {
        let _memory = owner.reserve_bytes(HOLDER_BYTES)?;
        // `DROP` needs locks too.
        let router = owner.router().for_purpose(Purpose::FreeSpace);
        let options = TxnOptions { priority, durable_locks: true, ..TxnOptions::default() };
        let txn = Transaction::begin(&router, options)?;
        Ok(Self { txn, before_upgrade: Mutex::new(None), grants: Mutex::default(), _memory })
    }

    /// Takes a lock. With `Wait::Error`, this overtakes the waiters, and fails with SQLSTATE 55P03 only if a holder
    /// conflicts.
    pub(super) async fn lock(&self, id: &LockId, access: Access, wait: Wait, limits: TimeLimits) -> Result<()> {
        self.lock_all(std::slice::from_ref(id), access, wait, limits).await
    }

    /// Takes several locks in no particular order. After a failure, the holder may have some of them.
    pub(super) async fn lock_all(&self, ids: &[LockId], access: Access, wait: Wait, limits: TimeLimits) -> Result<()> {
        let strength = if access == Access::Shared { Strength::Shared } else { Strength::Exclusive };
        let keys = ids.iter().map(key_of).collect::<Result<Vec<Key>>>()?;
        self.txn.set_limits(limits);
        self.txn.get_many(keys, Some(strength), wait).await?;
        for id in ids {
            self.record_grant(id).await?;
        }
        Ok(())
    }

    async fn record_grant(&self, id: &LockId) -> Result<()> {
        let grant = self.txn.await_grant(key_of(id)?).await?;
        let id =
            if let LockId::Sharer(relation, _) = id { LockId::Object(*relation, Level::Share) } else { id.clone() };
        // A later grant would hide that the lock was lost in between.
        self.grants.lock().entry(id).or_insert(grant);
        Ok(())
    }

    pub(super) fn grant(&self, id: &LockId) -> Option<LockGrant> {
        self.grants.lock().get(id).cloned()
    }

    /// Returns whether the lock `id`, which this holder has just taken, was revoked after `since`.
    pub(super) async fn was_revoked(&self, id: &LockId, since: Timestamp) -> Result<bool> {
        let Some(span) = id.revocation() else { return Ok(false) };
        // The search ends at the write timestamp, which may be older than a revocation that preceded the grant.
        let (since, now) = (since.min(self.txn.began()), window::now(self.txn.router())?);
        self.txn.commit_at_or_above(now).await?;
        Ok(self.txn.find_write(vec![span], since).await?.is_some())
    }

    /// Releases the locks. Fails with a retryable error if they were lost before.
    pub(super) async fn release_if_held(&self) -> Result<()> {
        self.txn.commit().await.map(drop).map_err(SqlError::of_auxiliary_transaction)
    }

    /// Makes a shared lock exclusive. The shared lock stays if this fails, even in a deadlock, or is dropped.
    ///
    /// A holder that an earlier request has left unusable, as after its expiry, counts as a lost lock of `owner`.
    pub(super) async fn upgrade(&self, id: &LockId, owner: &Transaction, limits: TimeLimits) -> Result<()> {
        self.undo_upgrade().await;
        let savepoint = self.txn.savepoint().await.map_err(|_| owner.report_lost_table_lock())?;
        *self.before_upgrade.lock() = Some(savepoint);
        self.txn.set_limits(limits);
        self.txn.lock_keys(vec![key_of(id)?], KeyLock::Absent, Wait::Block).await?;
        self.record_grant(id).await
    }

    /// Returns to the shared lock after [`Self::upgrade`], and withdraws its request if that is still waiting.
    pub(super) async fn undo_upgrade(&self) {
        let Some(savepoint) = self.before_upgrade.lock().take() else { return };
        // After a failure, the lock may stay exclusive until the holder is dropped.
        let _ = Box::pin(self.txn.rollback_and_unlock(savepoint)).await;
        self.txn.release(savepoint).await;
    }

    pub(super) fn wait_handle(&self) -> WaitHandle {
        self.txn.wait_handle()
    }
}

fn key_of(id: &LockId) -> Result<Key> {
    Ok(keys::lock(&keys::encode(id)?))
}

/// Tells the deadlock detector that none of `waiters` ends before `awaited` proceeds. Returns whether one has ended.
pub(super) async fn report_waits(router: &Router, waiters: &[WaitHandle], awaited: &WaitHandle) -> bool {
    let deadline = router.clock().mono() + REPORT_TIMEOUT;
    let reports: Vec<_> = waiters.iter().map(|waiter| router.report_wait(waiter, awaited, deadline)).collect();
    join_all(reports).await.contains(&true)
}
