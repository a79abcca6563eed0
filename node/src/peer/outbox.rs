//! A bounded send queue between producers that must not block and one sending task.

use std::collections::VecDeque;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// An item whose size counts towards a queue's byte limit.
pub(super) trait ByteSize {
    /// Returns the approximate size in bytes.
    fn byte_size(&self) -> usize;
}

/// A queue bounded by item count and total size. It rejects items instead of blocking.
///
/// The queue accepts items only while it is open, that is, while a connection exists. Each opening starts a new
/// *incarnation*, so that the sender of a failed connection cannot take items meant for its successor.
pub(super) struct Outbox<T> {
    state: Mutex<State<T>>,
    /// Notified when the queue becomes non-empty or is shut.
    filled: Notify,
    items_max: usize,
    bytes_max: usize,
}

struct State<T> {
    /// Items with their sizes, which are cached because computing one may traverse the whole item.
    items: VecDeque<(usize, T)>,
    /// Total size of `items`.
    bytes: usize,
    /// Whether the queue accepts items.
    open: bool,
    /// Number of times that the queue has been opened.
    incarnation: u64,
    /// Whether the queue is shut permanently, so that it cannot be reopened.
    closed: bool,
}

impl<T: ByteSize> Outbox<T> {
    /// Creates a queue that rejects all items until it is opened.
    pub(super) fn new(items_max: usize, bytes_max: usize) -> Self {
        let state = State { items: VecDeque::new(), bytes: 0, open: false, incarnation: 0, closed: false };
        Self { state: Mutex::new(state), filled: Notify::new(), items_max, bytes_max }
    }

    /// Returns the number of queued items and their total size in bytes.
    pub(super) fn queued(&self) -> (usize, usize) {
        let state = self.state();
        (state.items.len(), state.bytes)
    }

    /// Returns whether the queue accepts items.
    pub(super) fn is_open(&self) -> bool {
        self.state().open
    }

    /// Starts accepting items, unless the queue is closed permanently. Returns the incarnation to pass to
    /// [`Outbox::take`].
    pub(super) fn open(&self) -> u64 {
        let mut state = self.state();
        state.open = !state.closed;
        state.incarnation += 1;
        state.incarnation
    }

    /// Stops accepting items until the next [`Outbox::open`], and returns the items that were still queued.
    pub(super) fn shut(&self) -> Vec<T> {
        let mut state = self.state();
        state.open = false;
        state.bytes = 0;
        let rest = std::mem::take(&mut state.items);
        drop(state);
        self.filled.notify_one();
        rest.into_iter().map(|(_, item)| item).collect()
    }

    /// Shuts the queue permanently.
    pub(super) fn close(&self) {
        self.state().closed = true;
        self.shut();
    }

    /// Queues items, and returns those that were rejected, in order.
    pub(super) fn push(&self, items: impl IntoIterator<Item = T>) -> Vec<T> {
        let (mut rejected, mut state) = (Vec::new(), self.state());
        let was_empty = state.items.is_empty();
        for item in items {
            let byte_size = item.byte_size();
            // An empty queue accepts an item of any size. Otherwise an oversized item could never be sent.
            let fits = state.items.is_empty()
                || (state.items.len() < self.items_max && state.bytes + byte_size <= self.bytes_max);
            if state.open && fits {
                state.bytes += byte_size;
                state.items.push_back((byte_size, item));
            } else {
                rejected.push(item);
            }
        }
        let filled = was_empty && !state.items.is_empty();
        drop(state);
        if filled {
            self.filled.notify_one();
        }
        rejected
    }

    /// Waits for items, and takes up to `bytes_max` bytes of them, but at least one. Returns `None` once the queue is
    /// shut or has been reopened with a newer incarnation.
    pub(super) async fn take(&self, incarnation: u64, bytes_max: usize) -> Option<Vec<T>> {
        self.wait_while_drained(incarnation).await;
        self.take_now(incarnation, bytes_max)
    }

    /// Like [`Outbox::take`], but returns no items if there are none.
    pub(super) fn take_now(&self, incarnation: u64, bytes_max: usize) -> Option<Vec<T>> {
        let mut state = self.state();
        state.is_open_for(incarnation).then(|| state.take(bytes_max))
    }

    /// Returns whether the queue is open in this incarnation and has no items.
    pub(super) fn is_drained(&self, incarnation: u64) -> bool {
        let state = self.state();
        state.is_open_for(incarnation) && state.items.is_empty()
    }

    /// Waits until the queue has items, is shut, or has been reopened with a newer incarnation.
    pub(super) async fn wait_while_drained(&self, incarnation: u64) {
        while self.is_drained(incarnation) {
            self.filled.notified().await;
        }
    }

    fn state(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock()
    }
}

impl<T: ByteSize> State<T> {
    const fn is_open_for(&self, incarnation: u64) -> bool {
        self.open && self.incarnation == incarnation
    }

    fn take(&mut self, bytes_max: usize) -> Vec<T> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(&(byte_size, _)) = self.items.front() {
            if !batch.is_empty() && bytes + byte_size > bytes_max {
                break;
            }
            bytes += byte_size;
            batch.extend(self.items.pop_front().map(|(_, item)| item));
        }
        self.bytes -= bytes;
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl ByteSize for usize {
        fn byte_size(&self) -> usize {
            *self
        }
    }

    #[tokio::test]
    async fn queue_is_bounded_and_returns_unsent_items() {
        let queue = Outbox::new(3, 10);
        assert_eq!(queue.push([1]), [1], "the queue is not open yet");
        let incarnation = queue.open();
        assert_eq!(queue.push([20, 1]), [1], "one item always fits");
        assert_eq!(queue.take(incarnation, 5).await, Some(vec![20]));
        assert_eq!(queue.push([1, 2, 3, 4]), [4], "at most three items");
        assert_eq!(queue.take(incarnation, 3).await, Some(vec![1, 2]));
        assert_eq!(queue.shut(), [3]);
        assert_eq!(queue.take(incarnation, 3).await, None);
        queue.close();
        queue.open();
        assert_eq!(queue.push([1]), [1]);
    }

    #[tokio::test]
    async fn sender_is_woken_by_first_item_and_by_shut() {
        let queue = std::sync::Arc::new(Outbox::new(3, 10));
        let incarnation = queue.open();
        let waiting = tokio::spawn({
            let queue = std::sync::Arc::clone(&queue);
            async move { (queue.take(incarnation, 9).await, queue.take(incarnation, 9).await) }
        });
        tokio::task::yield_now().await;
        queue.push([7usize]);
        while queue.state().items.front().is_some() {
            tokio::task::yield_now().await;
        }
        queue.shut();
        assert_eq!(waiting.await.unwrap(), (Some(vec![7]), None));
    }
}
