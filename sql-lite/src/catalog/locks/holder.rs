//! The auxiliary transactions that hold table locks in the KV layer.
//!
//! A SQL transaction cannot hold them itself. It may be in the middle of a step when a lock has to be transferred, and
//! a lock would give a transaction that only reads a record to commit.

use std::time::Duration;

use flotilla_kv::{Router, TxnOptions, WaitHandle};
use flotilla_types::{Priority, Purpose, Strength, Wait};
use futures::future::join_all;

use super::{Access, LockId};
use crate::catalog::keys;
use crate::context::{Reservation, TimeLimits, Transaction};
use crate::error::Result;

/// The memory that is assumed for a holder and its heartbeat task, in bytes.
const HOLDER_BYTES: usize = 8 << 10;
/// Time limit for reporting waits. An edge of the wait-for graph lasts no longer.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// A transaction that does nothing but hold locks. Dropping it releases them. If the node fails, its heartbeats stop,
/// and the next request for one of its locks aborts it.
pub(super) struct Holder {
    txn: Transaction,
    _memory: Option<Reservation>,
}

impl Holder {
    /// Begins a holder on behalf of `owner`. A deadlock aborts the member of its cycle that has the lowest priority.
    pub(super) fn begin(owner: &Transaction, priority: Priority) -> Result<Self> {
        let _memory = owner.reserve_bytes(HOLDER_BYTES)?;
        // `DROP` needs locks too.
        let router = owner.router().for_purpose(Purpose::FreeSpace);
        let options = TxnOptions { priority, durable_locks: true, ..TxnOptions::default() };
        Ok(Self { txn: Transaction::begin(&router, options)?, _memory })
    }

    /// Takes a lock. With `Wait::Error`, this overtakes the waiters, and fails with SQLSTATE 55P03 only if a holder
    /// conflicts.
    pub(super) async fn lock(&self, id: &LockId, access: Access, wait: Wait, limits: TimeLimits) -> Result<()> {
        let strength = if access == Access::Shared { Strength::Shared } else { Strength::Exclusive };
        self.txn.set_limits(limits);
        self.txn.get_many(vec![keys::lock(&keys::encode(id)?)], Some(strength), wait).await.map(drop)
    }

    /// Makes an exclusive lock shared, without releasing it in between. It must be the holder's only lock.
    pub(super) async fn weaken(&self, id: &LockId) -> Result<()> {
        let key = keys::lock(&keys::encode(id)?);
        self.txn.weaken_lock(key, Strength::Shared).await
    }

    pub(super) fn wait_handle(&self) -> WaitHandle {
        self.txn.wait_handle()
    }
}

/// Tells the deadlock detector that none of `waiters` ends before `awaited` proceeds. Returns whether one has ended.
pub(super) async fn report_waits(router: &Router, waiters: &[WaitHandle], awaited: &WaitHandle) -> bool {
    let deadline = router.clock().mono() + REPORT_TIMEOUT;
    let reports: Vec<_> = waiters.iter().map(|waiter| router.report_wait(waiter, awaited, deadline)).collect();
    join_all(reports).await.contains(&true)
}
