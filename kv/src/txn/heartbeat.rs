//! Transaction heartbeats. From its first write or lock on, a transaction heartbeats its record once a second to show
//! that its coordinator is alive. The response also reveals whether the transaction has been aborted.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::Poll;
use std::time::Duration;

use flotilla_types::{Key, KeySpan, Outcome, RecordOp, Reply, TxnMeta};
use futures::FutureExt;
use futures::future::{Either, select};
use futures::task::AtomicWaker;

use super::TxnHandle;
use crate::Router;

/// The heartbeat interval. A transaction that misses five heartbeats is considered abandoned.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for rolling back a transaction that exceeded the maximum age. If that fails, its heartbeats expire.
const ROLLBACK_TIME: Duration = Duration::from_secs(10);
/// Maximum number of lock spans stored in a transaction record.
const SPANS_MAX: usize = 64;

/// The state that a transaction shares with its heartbeat task and the registry.
#[derive(Debug, Default)]
pub(super) struct Heartbeat {
    /// Set when the transaction has ended or is about to, which stops the heartbeats.
    stopped: AtomicBool,
    /// Wakes the heartbeat task when `stopped` is set.
    stop_waker: AtomicWaker,
    /// Set when the transaction is known to be aborted.
    aborted: AtomicBool,
    /// Wakes the running operation when `aborted` is set.
    abort_waker: AtomicWaker,
    /// Set before the first heartbeat is sent, which creates the record.
    sent: AtomicBool,
    /// The keys that the transaction has, or may have, locked.
    locks: Mutex<BTreeSet<Key>>,
    /// The key of the transaction record. Set when the heartbeats start.
    anchor: OnceLock<Key>,
}

impl Heartbeat {
    pub(super) fn is_aborted(&self) -> bool {
        self.aborted.load(Ordering::Acquire)
    }

    /// Returns whether a heartbeat may have created the transaction's record.
    pub(super) fn was_sent(&self) -> bool {
        self.sent.load(Ordering::Acquire)
    }

    /// Runs `work`, but returns `None` as soon as the transaction is known to be aborted. At most one call may be
    /// pending at a time, because there is only one waker.
    pub(super) async fn unless_aborted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let aborts = poll_fn(|context| {
            self.abort_waker.register(context.waker());
            if self.is_aborted() { Poll::Ready(()) } else { Poll::Pending }
        });
        match select(pin!(work), pin!(aborts)).await {
            Either::Left((done, _)) if !self.is_aborted() => Some(done),
            _ => None,
        }
    }

    /// Stops the heartbeats. Returns whether they were already stopped.
    pub(super) fn stop(&self) -> bool {
        let before = self.stopped.swap(true, Ordering::AcqRel);
        self.stop_waker.wake();
        before
    }

    async fn stopped(&self) {
        poll_fn(|context| {
            self.stop_waker.register(context.waker());
            if self.stopped.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Returns the keys that the transaction has, or may have, locked.
    pub(super) fn locks(&self) -> MutexGuard<'_, BTreeSet<Key>> {
        self.locks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the key of the transaction record, or `None` before the heartbeats have started.
    pub(super) fn anchor(&self) -> Option<Key> {
        self.anchor.get().cloned()
    }

    pub(super) fn start(self: &Arc<Self>, router: &Router, meta: TxnMeta) {
        self.anchor.get_or_init(|| meta.anchor.clone());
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
            self.sent.store(true, Ordering::Release);
            // Ignore errors: the next heartbeat follows soon.
            if let Ok(Reply::Ended(outcome)) = router.send_to_record(op, deadline).await {
                if outcome == Outcome::Aborted {
                    self.mark_aborted();
                }
                return;
            }
        }
    }

    /// Marks the transaction as aborted and interrupts its running operation.
    pub(super) fn mark_aborted(&self) {
        self.aborted.store(true, Ordering::Release);
        self.abort_waker.wake();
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
