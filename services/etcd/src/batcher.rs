//! A bounded queue whose items are processed in batches, by tasks that exist only while there are items.

use std::collections::VecDeque;

use parking_lot::Mutex;

use crate::{EtcdError, Result};

const ITEMS_MAX: usize = 1 << 16;

pub(crate) struct Batcher<T> {
    workers_max: usize,
    queue: Mutex<Queue<T>>,
}

struct Queue<T> {
    items: VecDeque<T>,
    workers: usize,
    /// Whether a worker has yet to take its first batch. It will take the items that arrive until then.
    is_starting: bool,
}

impl<T> Batcher<T> {
    pub(crate) const fn new(workers_max: usize) -> Self {
        Self { workers_max, queue: Mutex::new(Queue { items: VecDeque::new(), workers: 0, is_starting: false }) }
    }

    /// Adds an item. If this returns `true`, the caller must start a task that calls [`Self::take`] until it returns
    /// `None`.
    pub(crate) fn push(&self, item: T) -> Result<bool> {
        let mut queue = self.queue.lock();
        if queue.items.len() >= ITEMS_MAX {
            return Err(EtcdError::TOO_MANY_REQUESTS);
        }
        queue.items.push_back(item);
        let starts = !queue.is_starting && queue.workers < self.workers_max;
        queue.workers += usize::from(starts);
        queue.is_starting |= starts;
        Ok(starts)
    }

    /// Removes the oldest item, and the following ones for as long as `fits` accepts them.
    pub(crate) fn take(&self, mut fits: impl FnMut(&T) -> bool) -> Option<Vec<T>> {
        let mut queue = self.queue.lock();
        queue.is_starting = false;
        if queue.items.is_empty() {
            queue.workers -= 1;
            return None;
        }
        let count = queue.items.iter().take_while(|item| fits(item)).count().max(1);
        Some(queue.items.drain(..count).collect())
    }
}
