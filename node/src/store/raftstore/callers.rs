//! The callers that are waiting for a response from the raftstore.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use flotilla_range::event::CallerId;
use flotilla_types::{RangeError, RangeId, RangeReply};
use tokio::sync::oneshot;

pub(crate) type Answer = Result<RangeReply, RangeError>;

/// The response channels of in-flight requests, indexed by [`CallerId`].
#[derive(Default)]
pub(crate) struct Callers {
    places: Vec<Option<oneshot::Sender<Answer>>>,
    free: Vec<u64>,
}

impl Callers {
    /// Registers a caller. The returned id is unique until it is removed.
    pub(crate) fn open(&mut self, caller: oneshot::Sender<Answer>) -> CallerId {
        let place = self.free.pop().unwrap_or(self.places.len() as u64);
        match self.places.get_mut(place as usize) {
            Some(free) => *free = Some(caller),
            None => self.places.push(Some(caller)),
        }
        CallerId(place)
    }

    /// Removes a caller and returns its response channel. The id may be reused afterwards.
    pub(crate) fn close(&mut self, token: CallerId) -> Option<oneshot::Sender<Answer>> {
        let caller = self.places.get_mut(token.0 as usize)?.take()?;
        self.free.push(token.0);
        Some(caller)
    }
}

/// Timings of one write, for the `flotilla_write_step_seconds` histograms. Only one write is sampled at a time.
#[derive(Debug)]
pub(crate) struct Sample {
    pub(crate) token: CallerId,
    pub(crate) range: RangeId,
    /// When the request entered the mailbox.
    pub(crate) since: Instant,
    /// Start of the iteration that proposed the write, or of the latest iteration while it has not been proposed.
    pub(crate) begun: Instant,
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
        let (a, b) = (callers.open(sender), callers.open(other));
        assert_ne!(a, b);
        assert!(callers.close(a).is_some());
        assert!(callers.close(a).is_none(), "the caller was already removed");
        let (again, _third) = oneshot::channel();
        assert_eq!(callers.open(again), a, "ids are reused");
    }
}
