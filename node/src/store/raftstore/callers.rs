//! Who waits for an answer: a token is a place in a table, so that an answer finds its caller without a search.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use flotilla_range::event::CallerId;
use flotilla_types::{RangeError, RangeId, RangeReply};
use tokio::sync::oneshot;

pub(crate) type Answer = Result<RangeReply, RangeError>;

/// The open requests.
#[derive(Default)]
pub(crate) struct Callers {
    places: Vec<Option<oneshot::Sender<Answer>>>,
    free: Vec<u64>,
}

impl Callers {
    /// A token that is unique while it is open.
    pub(crate) fn open(&mut self, caller: oneshot::Sender<Answer>) -> CallerId {
        let place = self.free.pop().unwrap_or(self.places.len() as u64);
        match self.places.get_mut(place as usize) {
            Some(free) => *free = Some(caller),
            None => self.places.push(Some(caller)),
        }
        CallerId(place)
    }

    /// The caller behind a token, which may be given out again from now on.
    pub(crate) fn close(&mut self, token: CallerId) -> Option<oneshot::Sender<Answer>> {
        let caller = self.places.get_mut(token.0 as usize)?.take()?;
        self.free.push(token.0);
        Some(caller)
    }
}

/// Follows one write through its steps, one at a time: a sample for the histograms.
#[derive(Debug)]
pub(crate) struct Sample {
    pub(crate) token: CallerId,
    pub(crate) range: RangeId,
    /// When it came into the mailbox.
    pub(crate) since: Instant,
    /// When the turn began that proposed it, or the last one until then.
    pub(crate) begun: Instant,
    /// When the next entry of its range was submitted: its own, unless another request has its keys.
    pub(crate) submitted: Option<Instant>,
    /// When that was durable here: told by the log writer, since the fleet may hear of it later.
    pub(crate) durable: Arc<OnceLock<Instant>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_unique_while_it_is_open_and_answers_once() {
        let mut callers = Callers::default();
        let (sender, _first) = oneshot::channel();
        let (other, _second) = oneshot::channel();
        let (a, b) = (callers.open(sender), callers.open(other));
        assert_ne!(a, b);
        assert!(callers.close(a).is_some());
        assert!(callers.close(a).is_none(), "answered already");
        let (again, _third) = oneshot::channel();
        assert_eq!(callers.open(again), a, "places are used again");
    }
}
