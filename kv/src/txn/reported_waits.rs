//! Waits between transactions that no range sees.
//!
//! An auxiliary transaction may hold or request a lock on behalf of another transaction. One of the two then cannot end
//! before the other proceeds. Their coordinator reports this as an edge of the wait-for graph, so that the search in
//! `deadlock` finds the cycles that lead through it.

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{Key, PushKind, WaitsFor, keys};

use super::Txn;
use crate::Router;
use crate::state::txn::heartbeat::Heartbeat;

/// Refers to a transaction in the wait-for graph, also while the transaction is in the middle of a step.
#[derive(Debug, Clone)]
pub struct WaitHandle(Arc<Heartbeat>);

/// Returns the key of all reported edges. It is never locked.
pub(super) fn key() -> Key {
    keys::system("reported-wait")
}

impl Txn {
    /// Returns a handle for [`Router::report_wait`]. It does not keep the transaction open.
    #[must_use]
    pub fn wait_handle(&self) -> WaitHandle {
        WaitHandle(Arc::clone(&self.heartbeat))
    }
}

impl Router {
    /// Adds the edge from `waiter` to `holder` to the wait-for graph, for one second. Returns whether `waiter` has
    /// ended, for example as the victim of a deadlock.
    ///
    /// Does nothing if both are the same transaction, or if one has never requested a lock. A failure is ignored,
    /// because the caller repeats the report for as long as the wait lasts.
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
