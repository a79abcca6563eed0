//! Transaction heartbeats. From its first write or lock on, a transaction heartbeats its record once a second to show
//! that its coordinator is alive. The response also reveals whether the transaction has been aborted.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{Key, KeySpan, Outcome, RecordOp, Reply, TxnMeta};
use futures::FutureExt;
use futures::future::{Either, select};

use crate::state::txn::heartbeat::Heartbeat;
use crate::{Router, TxnHandle};

/// The heartbeat interval. A transaction that misses five heartbeats is considered abandoned.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for rolling back a transaction that exceeded the maximum age. If that fails, its heartbeats expire.
const ROLLBACK_TIME: Duration = Duration::from_secs(10);
/// Maximum number of lock spans stored in a transaction record.
const SPANS_MAX: usize = 64;

impl Heartbeat {
    pub(super) fn start(self: &Arc<Self>, router: &Router, meta: TxnMeta) {
        self.set_meta(&meta);
        let (shared, router_of_task) = (Arc::clone(self), router.clone());
        router.shared.tasks.spawn(async move { shared.run(&router_of_task, &meta).await }.boxed());
    }

    async fn run(&self, router: &Router, meta: &TxnMeta) {
        loop {
            if let Either::Right(_) = select(router.shared.clock.sleep(INTERVAL), pin!(self.stopped())).await {
                return;
            }
            let too_old = meta.min_ts.plus(router.txn_age_max());
            if router.shared.clock.now().is_ok_and(|now| now > too_old) {
                return self.roll_back(router, meta).await;
            }
            let deadline = router.shared.clock.mono() + INTERVAL * 2;
            let op = RecordOp::Heartbeat { meta: meta.clone(), lock_spans: spans(&self.locks()) };
            self.mark_sent();
            // Ignore errors: the next heartbeat follows soon.
            if let Ok(Reply::Ended(outcome)) = router.send_to_record(op, deadline).await {
                if outcome == Outcome::Aborted {
                    self.mark_aborted();
                }
                return;
            }
        }
    }

    /// Rolls back a transaction that exceeded the maximum age, without waiting for its possibly idle client. If a
    /// commit is in flight, the record decides which of the two wins.
    async fn roll_back(&self, router: &Router, meta: &TxnMeta) {
        let until = router.shared.clock.mono() + ROLLBACK_TIME;
        if let Ok(Some(Outcome::Aborted)) = router.outcome(&TxnHandle::from(meta), until).await {
            self.mark_aborted();
            let locks: Vec<Key> = self.locks().iter().cloned().collect();
            // Any remaining locks are resolved by the requests that run into them.
            drop(router.resolve_keys(meta, Outcome::Aborted, &[], &locks, until).await);
        }
    }
}

/// Covers the locked keys with at most `SPANS_MAX` spans: one per key if possible, otherwise one per run of keys.
pub(super) fn spans(locks: &BTreeSet<Key>) -> Vec<KeySpan> {
    let run = locks.len().div_ceil(SPANS_MAX).max(1);
    let keys: Vec<&Key> = locks.iter().collect();
    let of_run = |run: &[&Key]| Some(KeySpan { start: (*run.first()?).clone(), end: run.last()?.next() });
    keys.chunks(run).filter_map(of_run).collect()
}
