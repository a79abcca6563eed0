//! The stored changes that were read for one watcher, what is known about the rest, and the accounting of their memory.

use std::fmt;

use flotilla_types::Timestamp;
use flotilla_types::budget::Reservation;

use super::WatchCursor;
use super::buffer::ChangeBuffer;
use crate::SortedStream;

/// All changes from a watcher's cursor to `end`.
#[derive(Debug)]
pub(crate) struct Backlog {
    pub(crate) changes: ChangeBuffer,
    pub(crate) end: WatchCursor,
    pub(crate) remainder: Remainder,
    _memory: Reservation,
}

impl Backlog {
    /// Creates a backlog, and reduces the reservation of its pass to the size of `changes` and `remainder`.
    pub(crate) fn new(changes: ChangeBuffer, end: WatchCursor, remainder: Remainder, mut memory: Reservation) -> Self {
        memory.resize(changes.bytes() + remainder.sorted.as_ref().map_or(0, |sorted| sorted.next.bytes()));
        Self { changes, end, remainder, _memory: memory }
    }
}

/// What is known about the changes that did not fit into a backlog.
#[derive(Debug, Default)]
pub(crate) struct Remainder {
    /// The number of consecutive passes that have left changes, without those that continued a timestamp. It is zero
    /// once the changes are sorted.
    pub(crate) passes: u32,
    pub(crate) sorted: Option<SortedChanges>,
}

/// All changes from the end of a backlog to the resolved timestamp `up_to`: first those in `next`, and then `rest`.
pub(crate) struct SortedChanges {
    pub(crate) next: ChangeBuffer,
    pub(crate) rest: SortedStream,
    /// The position between `next` and `rest`.
    pub(crate) rest_after: WatchCursor,
    pub(crate) up_to: Timestamp,
}

impl fmt::Debug for SortedChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SortedChanges").field("up_to", &self.up_to).finish_non_exhaustive()
    }
}
