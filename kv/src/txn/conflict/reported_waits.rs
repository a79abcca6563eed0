//! Lets the deadlock detector see waits between transactions that are not in any range's lock wait queue.
//!
//! A SQL transaction takes its table locks through separate, *auxiliary* KV transactions. It waits for an auxiliary
//! transaction while that requests a lock. Once the lock is granted, the auxiliary transaction waits for the SQL
//! transaction to end. Only the gateway that runs both knows of these waits. It reports them as edges of the wait-for
//! graph, so that the search in `deadlock` finds the cycles that contain them.

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{Key, PushKind, WaitsFor, keys};

use crate::Router;
use crate::state::txn::heartbeat::Heartbeat;
use crate::txn::Txn;

/// Identifies a transaction in the wait-for graph. It can be used while a running operation borrows the [`Txn`].
#[derive(Debug, Clone)]
pub struct WaitHandle(pub(in crate::txn) Arc<Heartbeat>);

impl WaitHandle {
    /// Returns whether a heartbeat or a step has found the transaction aborted.
    #[must_use]
    pub fn is_aborted(&self) -> bool {
        self.0.is_aborted()
    }
}

/// Returns the placeholder that a reported edge has instead of the key of a lock. The key is never locked. It tells the
/// deadlock detector that no range can confirm the wait.
pub(super) fn key() -> Key {
    keys::system("reported-wait")
}

impl Txn {
    /// Returns a handle for [`Router::report_wait`]. It does not keep the transaction open.
    #[must_use]
    pub fn wait_handle(&self) -> WaitHandle {
        WaitHandle(Arc::clone(self.record.heartbeat()))
    }
}

impl Router {
    /// Adds the edge from `waiter` to `holder` to the wait-for graph, where it expires after one second. Returns
    /// whether `waiter` has ended, for example as the victim of a deadlock. `deadline` is on the monotonic clock.
    ///
    /// Does nothing if both are the same transaction, or if one has never requested a lock. Returns `false` in these
    /// cases and if the request fails. The caller must repeat the report for as long as the wait lasts.
    pub async fn report_wait(&self, waiter: &WaitHandle, holder: &WaitHandle, deadline: Duration) -> bool {
        match (waiter.0.meta(), holder.0.meta()) {
            (Some(waiter), Some(holder)) if waiter.id != holder.id => {
                let wait = WaitsFor { holder: holder.clone(), key: key(), kind: PushKind::End };
                self.register_wait(waiter, wait, deadline).await
            }
            _ => false,
        }
    }
}
