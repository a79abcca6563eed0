//! Transaction heartbeats. From its first write or lock on, a transaction heartbeats its record once a second to show
//! that its coordinator is alive. The response also reveals whether the transaction has been aborted.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{ClusterVersion, Outcome, RecordOp, Reply, Timestamp, TxnMeta};
use futures::FutureExt;
use futures::future::{Either, select};

use super::parts::Record;
use crate::state::txn::heartbeat::Heartbeat;
use crate::{Router, TxnHandle, WaitHandle};

/// The heartbeat interval. A transaction that misses five heartbeats may be considered abandoned.
const INTERVAL: Duration = Duration::from_secs(1);
/// How much later the first heartbeat is sent during a one-phase commit. It is due just when a failover ends, and the
/// commit would have to wait at the new leader until the record is replicated.
const COMMIT_DELAY: Duration = Duration::from_millis(500);
/// The interval while a transaction waits for its first lock, so that a long queue leaves its store some capacity. It
/// must stay below the expiry, and below the age from which a busy range creates no record. Both are five seconds.
const FIRST_LOCK_INTERVAL: Duration = Duration::from_secs(3);
/// Time limit for a heartbeat. It is short, so that a store that has failed cannot use up the transaction's time.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The limit after a failure. The range may be slow, and would then reject every heartbeat with the short one.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for rolling back a transaction that exceeded the maximum age. If that fails, its heartbeats expire.
const ROLLBACK_TIME: Duration = Duration::from_secs(10);
/// The interval between the checks of [`Router::await_loss`].
const LOSS_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The time without a successful heartbeat after which a node that is cut off assumes that its locks are lost.
const CUT_OFF_LOSS_AFTER: Duration = Duration::from_secs(2);
/// The same on a node that is not cut off. Its range has probably stalled, and then grants the locks to nobody else.
/// After this time, the record expires even without a waiter.
const LOSS_AFTER: Duration = Duration::from_secs(30);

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
    /// Returns the maximum age of the transaction, if it has one. A leader of release 0.1 collects no garbage above any
    /// lock, so long-lived transactions have one until the upgrade is finalized.
    pub(super) fn age_max(&self, router: &Router) -> Option<Duration> {
        let is_exempt = self.is_long_lived() && router.cluster_version() >= ClusterVersion::V0_2;
        (!is_exempt).then(|| router.txn_age_max())
    }

    async fn run(&self, router: &Router, meta: &TxnMeta) {
        let (mut pause, mut timeout, mut is_first) = (INTERVAL, TIMEOUT, true);
        let mut last_sent = router.shared.clock.mono();
        loop {
            if let Either::Left(_) = select(pin!(self.stopped()), router.shared.clock.sleep(pause)).await {
                return;
            }
            if self.awaits_first_lock()
                && router.shared.clock.mono() < last_sent + FIRST_LOCK_INTERVAL
                && timeout == TIMEOUT
            {
                continue;
            }
            if std::mem::take(&mut is_first) && self.is_committing() {
                pause = COMMIT_DELAY;
                continue;
            }
            let too_old = self.age_max(router).map_or(Timestamp::MAX, |max| meta.min_ts.plus(max));
            if router.shared.clock.now().is_ok_and(|now| now > too_old) {
                return self.roll_back(router, meta).await;
            }
            let began = router.shared.clock.mono();
            let op = RecordOp::Heartbeat { meta: meta.clone(), lock_spans: self.locks().spans() };
            self.mark_sent();
            last_sent = began;
            (pause, timeout) = match router.send_to_record(op, began + timeout).await {
                Ok(Reply::Ended(Outcome::Aborted)) => return self.mark_aborted(),
                Ok(Reply::Ended(_)) => return,
                Ok(_) => {
                    self.count_accepted();
                    (INTERVAL, TIMEOUT)
                }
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

impl Router {
    /// Waits until the open transaction `holder` is aborted, or may be without this node learning of it. Returns the
    /// cause, as a clause about the transaction.
    ///
    /// HAZARD: another transaction may have had the locks for any time before this returns, if this process was paused.
    pub async fn await_loss(&self, holder: &WaitHandle) -> &'static str {
        let heartbeat = &holder.0;
        let (mut accepted, mut silence, mut range) = (heartbeat.accepted(), Duration::ZERO, None);
        loop {
            self.shared.clock.sleep(LOSS_CHECK_INTERVAL).await;
            // A pause counts as one interval, so that the next heartbeat can still find the transaction alive.
            let before = std::mem::replace(&mut accepted, heartbeat.accepted());
            silence = if accepted == before { silence + LOSS_CHECK_INTERVAL } else { Duration::ZERO };
            // Failed requests may evict the descriptor.
            range = heartbeat.meta().and_then(|meta| self.shared.cache.owner(&meta.anchor)).or(range);
            let is_cut_off = || range.as_ref().map_or_else(|| self.is_cut_off(), |range| self.cannot_reach(range));
            if heartbeat.is_aborted() {
                return "it was aborted";
            } else if silence >= CUT_OFF_LOSS_AFTER && is_cut_off() {
                return "its node is cut off from the range of its record";
            } else if silence >= LOSS_AFTER {
                return "its heartbeats keep failing";
            }
        }
    }
}
