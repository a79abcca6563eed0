//! The stored changes that were read for one watcher, and the accounting of their memory.

use flotilla_types::budget::Reservation;

use super::WatchCursor;
use super::buffer::ChangeBuffer;

/// The result of one pass over a span: all changes from the watcher's cursor to `end`.
#[derive(Debug)]
pub(crate) struct Backlog {
    pub(crate) changes: ChangeBuffer,
    pub(crate) end: WatchCursor,
    _memory: Reservation,
}

impl Backlog {
    /// Creates a backlog, and reduces the reservation of its pass to the size of `changes`.
    pub(crate) fn new(changes: ChangeBuffer, end: WatchCursor, mut memory: Reservation) -> Self {
        memory.resize(changes.bytes());
        Self { changes, end, _memory: memory }
    }
}
