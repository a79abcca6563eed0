//! The callers that are waiting for a response from the raftstore.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use flotilla_range::event::CallerId;
use flotilla_types::{RangeError, RangeId, RangeReply};
use slab::Slab;
use tokio::sync::oneshot;

pub(crate) type RangeResult = Result<RangeReply, RangeError>;

/// The response channels of in-flight requests, indexed by [`CallerId`].
#[derive(Default)]
pub(crate) struct Callers(Slab<oneshot::Sender<RangeResult>>);

impl Callers {
    /// Registers a caller. The returned id is unique until it is removed.
    pub(crate) fn insert(&mut self, sender: oneshot::Sender<RangeResult>) -> CallerId {
        CallerId(self.0.insert(sender) as u64)
    }

    /// Removes a caller and returns its response channel. The id may be reused afterwards.
    pub(crate) fn remove(&mut self, caller: CallerId) -> Option<oneshot::Sender<RangeResult>> {
        self.0.try_remove(caller.0 as usize)
    }
}

/// Timings of one write, for the `flotilla_write_step_seconds` histograms. Only one write is sampled at a time.
#[derive(Debug)]
pub(crate) struct WriteSample {
    pub(crate) caller: CallerId,
    pub(crate) range: RangeId,
    /// When the request entered the mailbox.
    pub(crate) queued_at: Instant,
    /// Start of the iteration that proposed the write, or of the latest iteration while it has not been proposed.
    pub(crate) iteration_start: Instant,
    /// When the range's next entry was submitted to the log writer. This is the write's own entry unless the write is
    /// waiting for a latch.
    pub(crate) submitted: Option<Instant>,
    /// When that entry became durable locally. Set by the log writer, because the raftstore may learn of it later.
    pub(crate) durable: Arc<OnceLock<Instant>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caller_id_is_unique_until_removed() {
        let mut callers = Callers::default();
        let (sender, _first) = oneshot::channel();
        let (other, _second) = oneshot::channel();
        let (a, b) = (callers.insert(sender), callers.insert(other));
        assert_ne!(a, b);
        assert!(callers.remove(a).is_some());
        assert!(callers.remove(a).is_none(), "the caller was already removed");
        let (again, _third) = oneshot::channel();
        assert_eq!(callers.insert(again), a, "ids are reused");
    }
}
