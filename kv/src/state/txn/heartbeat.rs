//! The state of the heartbeats of one transaction. `txn::heartbeat` sends them.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use flotilla_types::{Key, TxnMeta};
use futures::future::{Either, select};
use futures::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};

use super::lock_set::LockSet;

/// The state that a transaction shares with its heartbeat task and the registry.
#[derive(Debug, Default)]
pub(crate) struct Heartbeat {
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
    /// Set before a one-phase commit is sent.
    committing: AtomicBool,
    /// Set while the transaction has no lock, and requests one on a single key.
    awaits_first_lock: AtomicBool,
    /// See [`crate::TxnOptions::long_lived`].
    long_lived: AtomicBool,
    /// The number of heartbeats that the record has accepted.
    accepted: AtomicU64,
    /// The keys that the transaction has, or may have, locked.
    locks: Mutex<LockSet>,
    /// Locates the transaction record. Set when the heartbeats start.
    meta: OnceLock<TxnMeta>,
}

/// Marks a transaction as waiting for its first lock, until it is dropped.
pub(crate) struct FirstLockWait(Arc<Heartbeat>);

impl Drop for FirstLockWait {
    fn drop(&mut self) {
        self.0.awaits_first_lock.store(false, Ordering::Release);
    }
}

impl Heartbeat {
    pub(crate) fn begin_first_lock_wait(self: &Arc<Self>) -> FirstLockWait {
        self.awaits_first_lock.store(true, Ordering::Release);
        FirstLockWait(Arc::clone(self))
    }

    pub(crate) fn awaits_first_lock(&self) -> bool {
        self.awaits_first_lock.load(Ordering::Acquire)
    }

    pub(crate) fn is_aborted(&self) -> bool {
        self.aborted.load(Ordering::Acquire)
    }

    /// Returns whether a heartbeat may have created the transaction's record.
    pub(crate) fn was_sent(&self) -> bool {
        self.sent.load(Ordering::Acquire)
    }

    /// Runs `work`, but returns `None` as soon as the transaction is known to be aborted. At most one call may be
    /// pending at a time, because there is only one waker.
    pub(crate) async fn unless_aborted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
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
    pub(crate) fn stop(&self) -> bool {
        let before = self.stopped.swap(true, Ordering::AcqRel);
        self.stop_waker.wake();
        before
    }

    /// Waits until the heartbeats are stopped.
    pub(crate) async fn stopped(&self) {
        poll_fn(|context| {
            self.stop_waker.register(context.waker());
            if self.stopped.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Returns the keys that the transaction has, or may have, locked.
    pub(crate) fn locks(&self) -> MutexGuard<'_, LockSet> {
        self.locks.lock()
    }

    /// Returns the key of the transaction record, or `None` before the heartbeats have started.
    pub(crate) fn anchor(&self) -> Option<Key> {
        self.meta().map(|meta| meta.anchor.clone())
    }

    /// Returns the transaction's metadata, or `None` before the heartbeats have started.
    pub(crate) fn meta(&self) -> Option<&TxnMeta> {
        self.meta.get()
    }

    pub(crate) fn set_meta(&self, meta: &TxnMeta) {
        self.meta.get_or_init(|| meta.clone());
    }

    /// Records that a heartbeat is about to be sent.
    pub(crate) fn mark_sent(&self) {
        self.sent.store(true, Ordering::Release);
    }

    /// Records that a one-phase commit is about to be sent.
    pub(crate) fn mark_committing(&self) {
        self.committing.store(true, Ordering::Release);
    }

    pub(crate) fn is_committing(&self) -> bool {
        self.committing.load(Ordering::Acquire)
    }

    pub(crate) fn mark_long_lived(&self) {
        self.long_lived.store(true, Ordering::Release);
    }

    pub(crate) fn is_long_lived(&self) -> bool {
        self.long_lived.load(Ordering::Acquire)
    }

    pub(crate) fn count_accepted(&self) {
        self.accepted.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }

    /// Marks the transaction as aborted and interrupts its running operation.
    pub(crate) fn mark_aborted(&self) {
        self.aborted.store(true, Ordering::Release);
        self.abort_waker.wake();
    }
}
