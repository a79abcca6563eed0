//! A first-come, first-served queue for a resource whose release sends no notification.
//!
//! Releasing memory or a slot only updates counters, and any budget may free memory of the total. While a queue has
//! waiters, a task therefore polls for the first. It serves as many as it can at once: if each waiter woke the next, a
//! busy runtime would start only one for each round of its tasks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The number of cancelled waiters from which the whole queue is searched for them.
const CANCELLED_MAX: usize = 256;

/// The waiters of one user for one resource. Each is an open RPC, so the limit on those bounds the queue.
#[derive(Default)]
pub(in crate::rpc) struct WaitQueue {
    /// `None` while no task polls.
    waiters: Mutex<Option<VecDeque<Waiter>>>,
    /// The number of unfinished calls of [`Self::wait`].
    len: AtomicUsize,
}

/// Returns whether the waiter leaves the queue. Tries to acquire its resource only if the argument is true.
type Waiter = Box<dyn FnMut(bool) -> bool + Send>;

impl WaitQueue {
    /// Returns whether a new request may take the resource without overtaking anybody.
    pub(in crate::rpc) fn is_empty(&self) -> bool {
        self.len.load(Ordering::Relaxed) == 0
    }

    /// Waits for all earlier callers, and then until `acquire` succeeds. Dropping the future leaves the queue.
    pub(in crate::rpc) async fn wait<T: Send + 'static>(
        self: &Arc<Self>,
        mut acquire: impl FnMut() -> Option<T> + Send + 'static,
    ) -> T {
        if let Some(acquired) = self.is_empty().then(&mut acquire).flatten() {
            return acquired;
        }
        let (_counted, (sender, receiver)) = (Counted::new(&self.len), oneshot::channel());
        let mut sender = Some(sender);
        let waiter = move |is_first: bool| {
            sender.take_if(|sender| sender.is_closed());
            if let Some(acquired) = (is_first && sender.is_some()).then(&mut acquire).flatten() {
                // If the caller has just left, this releases the resource.
                drop(sender.take().map(|sender| sender.send(acquired)));
            }
            sender.is_none()
        };
        let start = || {
            tokio::spawn(Arc::clone(self).serve());
            VecDeque::new()
        };
        self.waiters.lock().get_or_insert_with(start).push_back(Box::new(waiter));
        // The sender is dropped only if the runtime shuts down.
        let Ok(acquired) = receiver.await else { return std::future::pending().await };
        acquired
    }

    /// Runs until the queue is empty.
    async fn serve(self: Arc<Self>) {
        while self.serve_once() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn serve_once(&self) -> bool {
        let mut guard = self.waiters.lock();
        let Some(waiters) = &mut *guard else { return false };
        while waiters.front_mut().is_some_and(|first| first(true)) {
            waiters.pop_front();
        }
        if waiters.len() > self.len.load(Ordering::Relaxed) + CANCELLED_MAX {
            waiters.retain_mut(|waiter| !waiter(false));
        }
        guard.take_if(|waiters| waiters.is_empty()).is_none()
    }
}

/// Adds one to a counter until it is dropped.
pub(super) struct Counted<'a>(&'a AtomicUsize);

impl<'a> Counted<'a> {
    pub(super) fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self(count)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn waiters_are_served_in_order_and_cancelled_ones_are_forgotten() {
        let (queue, free) = (Arc::<WaitQueue>::default(), Arc::new(Semaphore::new(1)));
        let wait = |count| {
            let free = Arc::clone(&free);
            queue.wait(move || Arc::clone(&free).try_acquire_many_owned(count).ok())
        };
        let (mut large, mut small) = (pin!(wait(2)), pin!(wait(1)));
        assert!(poll!(&mut large).is_pending() && poll!(&mut small).is_pending());
        for _ in 0..=CANCELLED_MAX {
            assert!(poll!(pin!(wait(1))).is_pending());
        }
        assert!(queue.serve_once() && poll!(&mut small).is_pending(), "the small one must not overtake");
        assert_eq!(queue.waiters.lock().as_ref().unwrap().len(), 2);
        free.add_permits(1);
        drop(large.await);
        drop(small.await);
        assert!(queue.is_empty() && !queue.serve_once());
    }
}
