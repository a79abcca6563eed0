//! A size limit that the queues of all raftstore threads share.
//!
//! Each queue has a reserve of its own, and borrows what exceeds it from a common pool. The thread of a single hot
//! range can therefore use most of the limit, and a stalled thread cannot take all of it from the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The reserves of all queues together are the limit divided by this.
const RESERVED_ONE_IN: usize = 4;

/// One queue's access to the limit. Its clones share the pool. All sizes are in bytes.
#[derive(Debug, Clone)]
pub(super) struct QueueLimit {
    reserve: usize,
    pool: usize,
    borrowed: Arc<AtomicUsize>,
}

impl QueueLimit {
    /// Creates the limit of `queues` queues that hold `bytes_max` together.
    pub(super) fn new(bytes_max: usize, queues: usize) -> Self {
        let reserve = bytes_max / RESERVED_ONE_IN / queues;
        Self { reserve, pool: bytes_max - reserve * queues, borrowed: Arc::default() }
    }

    /// Adds `bytes` to `queued`, the size of a queue, and returns whether they fit. A queue of size zero accepts an
    /// item of any size, which could otherwise never pass.
    pub(super) fn try_add(&self, queued: &mut usize, bytes: usize) -> bool {
        let needed = self.above_reserve(*queued + bytes) - self.above_reserve(*queued);
        let is_empty = *queued == 0;
        let borrow = |borrowed: usize| (is_empty || borrowed + needed <= self.pool).then_some(borrowed + needed);
        let fits = needed == 0 || self.borrowed.try_update(Ordering::Relaxed, Ordering::Relaxed, borrow).is_ok();
        if fits {
            *queued += bytes;
        }
        fits
    }

    /// Resets the size of a queue that has been emptied, and returns to the pool what it had borrowed.
    pub(super) fn clear(&self, queued: &mut usize) {
        let borrowed = self.above_reserve(std::mem::take(queued));
        if borrowed > 0 {
            self.borrowed.fetch_sub(borrowed, Ordering::Relaxed);
        }
    }

    const fn above_reserve(&self, queued: usize) -> usize {
        queued.saturating_sub(self.reserve)
    }
}
