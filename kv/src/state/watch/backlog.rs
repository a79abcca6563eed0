//! The stored changes that were read for one watcher, and the accounting of their memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::WatchCursor;
use super::buffer::ChangeBuffer;

/// A part of the gateway's memory for backlogs. Dropping it releases the memory.
#[derive(Debug)]
pub(crate) struct Reservation {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl Reservation {
    /// Adds `bytes` to `total`.
    pub(crate) fn new(total: &Arc<AtomicUsize>, bytes: usize) -> Self {
        total.fetch_add(bytes, Ordering::Relaxed);
        Self { total: Arc::clone(total), bytes }
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The result of one pass over a span: all changes from the watcher's cursor to `end`.
#[derive(Debug)]
pub(crate) struct Backlog {
    pub(crate) changes: ChangeBuffer,
    pub(crate) end: WatchCursor,
    _memory: Reservation,
}

impl Backlog {
    /// Creates a backlog, and reduces the reservation of its pass to the size of `changes`.
    pub(crate) fn new(changes: ChangeBuffer, end: WatchCursor, memory: Reservation) -> Self {
        Self { _memory: Reservation::new(&memory.total, changes.bytes()), changes, end }
    }
}
