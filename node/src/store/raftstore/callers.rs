//! The callers that are waiting for a response from the raftstore.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use flotilla_range::event::CallerId;
use flotilla_types::RangeId;
use flotilla_types::budget::Reservation;
use slab::Slab;

use super::responses::Responder;
use crate::store::range_memory::ResultOwner;

/// A request in flight.
pub(crate) struct Caller {
    pub(crate) responder: Responder,
    pub(crate) owner: ResultOwner,
    /// Covers the request, unless that is small.
    pub(crate) _memory: Option<Reservation>,
}

/// The callers of in-flight requests, indexed by [`CallerId`].
#[derive(Default)]
pub(crate) struct Callers(Slab<Caller>);

impl Callers {
    /// Registers a caller. The returned id is unique until it is removed.
    pub(crate) fn insert(&mut self, caller: Caller) -> CallerId {
        CallerId(self.0.insert(caller) as u64)
    }

    /// Removes a caller and returns it. The id may be reused afterwards.
    pub(crate) fn remove(&mut self, caller: CallerId) -> Option<Caller> {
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

    #[tokio::test]
    async fn caller_id_is_unique_until_removed() {
        let mut callers = Callers::default();
        let caller = || Caller { responder: Responder::channel().0, owner: ResultOwner::default(), _memory: None };
        let (a, b) = (callers.insert(caller()), callers.insert(caller()));
        assert_ne!(a, b);
        assert!(callers.remove(a).is_some());
        assert!(callers.remove(a).is_none(), "the caller was already removed");
        assert_eq!(callers.insert(caller()), a, "ids are reused");
    }
}
