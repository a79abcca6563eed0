//! The callers that are waiting for a response from the raftstore.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use crossbeam::utils::CachePadded;
use flotilla_range::event::{CallerId, ShardId};
use flotilla_types::budget::Reservation;
use flotilla_types::{RangeError, RangeId};
use parking_lot::Mutex;
use slab::Slab;

use super::phases::PhaseSpans;
use crate::responses::Responder;
use crate::store::range_memory::ResultOwner;

/// A request in flight.
pub(crate) struct Caller {
    /// `None` once a stall has failed the request.
    pub(crate) responder: Option<Responder<RangeError>>,
    pub(crate) owner: ResultOwner,
    /// Set if the request is sampled.
    pub(crate) phases: Option<Box<PhaseSpans>>,
    /// Covers the request, unless that is small.
    pub(crate) _memory: Option<Reservation>,
}

/// The callers of in-flight requests, indexed by [`CallerId`].
///
/// A request moves to another shard together with its replica, so any thread may respond to a caller. Each shard has
/// its own table, whose lock is contended only then.
pub(crate) struct Callers(Box<[CachePadded<Mutex<Slab<Caller>>>]>);

impl Callers {
    pub(crate) fn new(shards: usize) -> Self {
        Self((0..shards).map(|_| CachePadded::default()).collect())
    }

    /// Registers a caller whose request `shard` has received. The returned id is unique until it is removed.
    pub(crate) fn insert(&self, shard: ShardId, caller: Caller) -> CallerId {
        let slot = self.0[shard.index()].lock().insert(caller);
        CallerId(((slot as u64) << u8::BITS) | u64::from(shard.0))
    }

    /// Calls `change` with the spans of a caller's request, if it has any.
    pub(crate) fn update_phases(&self, caller: CallerId, change: impl FnOnce(&mut PhaseSpans)) {
        let Some((table, slot)) = self.locate(caller) else { return };
        if let Some(phases) = table.lock().get_mut(slot).and_then(|caller| caller.phases.as_mut()) {
            change(phases);
        }
    }

    /// Removes a caller and returns it. The id may be reused afterwards.
    pub(crate) fn remove(&self, caller: CallerId) -> Option<Caller> {
        let (table, slot) = self.locate(caller)?;
        table.lock().try_remove(slot)
    }

    /// Drops all responders. The ids stay in use until the raftstore has replied.
    pub(crate) fn fail_all(&self) {
        for table in &self.0 {
            table.lock().iter_mut().for_each(|(_, caller)| caller.responder = None);
        }
    }

    fn locate(&self, caller: CallerId) -> Option<(&Mutex<Slab<Caller>>, usize)> {
        Some((self.0.get(usize::from(caller.0 as u8))?, (caller.0 >> u8::BITS) as usize))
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

    fn caller(responder: Option<Responder<RangeError>>) -> Caller {
        Caller { responder, owner: ResultOwner::default(), phases: None, _memory: None }
    }

    #[tokio::test]
    async fn late_reply_to_a_failed_caller_reaches_no_other() {
        let (callers, (responder, response)) = (Callers::new(1), crate::responses::channel());
        let failed = callers.insert(ShardId(0), caller(Some(responder)));
        callers.fail_all();
        assert_eq!(response.await, None);
        assert_ne!(callers.insert(ShardId(0), caller(None)), failed);
    }

    #[test]
    fn caller_id_is_unique_until_removed() {
        let callers = Callers::new(2);
        let (a, b) = (callers.insert(ShardId(0), caller(None)), callers.insert(ShardId(1), caller(None)));
        assert_ne!(a, b);
        assert!(callers.remove(CallerId::NONE).is_none());
        assert!(callers.remove(a).is_some());
        assert!(callers.remove(a).is_none(), "the caller was already removed");
        assert_eq!(callers.insert(ShardId(0), caller(None)), a, "ids are reused");
    }
}
