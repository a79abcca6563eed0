//! Transaction heartbeats. From its first write or lock on, a transaction heartbeats its record once a second to show
//! that its coordinator is alive. The response also reveals whether the transaction has been aborted.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{Outcome, RecordOp, Reply, TxnMeta};
use futures::FutureExt;
use futures::future::{Either, select};

use super::parts::Record;
use crate::state::txn::heartbeat::Heartbeat;
use crate::{Router, TxnHandle};

/// The heartbeat interval. A transaction that misses five heartbeats may be considered abandoned.
const INTERVAL: Duration = Duration::from_secs(1);
/// How much later the first heartbeat is sent during a one-phase commit. It is due just when a failover ends, and the
/// commit would have to wait at the new leader until the record is replicated.
const COMMIT_DELAY: Duration = Duration::from_millis(500);
/// Time limit for a heartbeat. It is short, so that a store that has failed cannot use up the transaction's time.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The limit after a failure. The range may be slow, and would then reject every heartbeat with the short one.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for rolling back a transaction that exceeded the maximum age. If that fails, its heartbeats expire.
const ROLLBACK_TIME: Duration = Duration::from_secs(10);

impl Router {
    /// Sets the metadata of `record` and starts its heartbeats, unless that has been done.
    pub(super) fn start_heartbeat(&self, record: &mut Record, meta: &TxnMeta) {
        if record.set_meta(meta) {
            let (heartbeat, router, meta) = (Arc::clone(record.heartbeat()), self.clone(), meta.clone());
            self.shared.tasks.spawn(async move { heartbeat.run(&router, &meta).await }.boxed());
        }
    }
}

impl Heartbeat {
    async fn run(&self, router: &Router, meta: &TxnMeta) {
        let (mut pause, mut timeout, mut is_first) = (INTERVAL, TIMEOUT, true);
        loop {
            if let Either::Left(_) = select(pin!(self.stopped()), router.shared.clock.sleep(pause)).await {
                return;
            }
            if std::mem::take(&mut is_first) && self.is_committing() {
                pause = COMMIT_DELAY;
                continue;
            }
            let too_old = meta.min_ts.plus(router.txn_age_max());
            if router.shared.clock.now().is_ok_and(|now| now > too_old) {
                return self.roll_back(router, meta).await;
            }
            let began = router.shared.clock.mono();
            let op = RecordOp::Heartbeat { meta: meta.clone(), lock_spans: self.locks().spans() };
            self.mark_sent();
            (pause, timeout) = match router.send_to_record(op, began + timeout).await {
                Ok(Reply::Ended(Outcome::Aborted)) => return self.mark_aborted(),
                Ok(Reply::Ended(_)) => return,
                Ok(_) => (INTERVAL, TIMEOUT),
                Err(_) => ((began + INTERVAL).saturating_sub(router.shared.clock.mono()), RETRY_TIMEOUT),
            };
        }
    }

    /// Rolls back a transaction that exceeded the maximum age, without waiting for its possibly idle client. If a
    /// commit is in flight, the record decides which of the two wins.
    async fn roll_back(&self, router: &Router, meta: &TxnMeta) {
        let until = router.shared.clock.mono() + ROLLBACK_TIME;
        if let Ok(Some(Outcome::Aborted)) = router.outcome(&TxnHandle::from(meta), until).await {
            self.mark_aborted();
            let locks = self.locks().to_resolve();
            // Any remaining locks are resolved by the requests that run into them.
            drop(router.resolve_locks(meta, Outcome::Aborted, &[], &locks, until).await);
        }
    }
}
