//! Decides whether an iteration may skip the store-wide work (docs/design/adr/0116-fewer-hand-offs-per-read.md).
//!
//! No component registers its timers, so none can be forgotten: the earliest one is computed from all components at the
//! end of every iteration, unless that has only served gets.

use std::time::Duration;

use crate::event::Event;
use crate::replica::key_of_plain_get;

/// Longest time for which iterations skip work. It bounds the delay of whatever has neither a timer nor an event.
const SKIP_TIME_MAX: Duration = Duration::from_millis(50);

/// The earliest timer of a shard.
#[derive(Debug)]
pub(super) struct Timers {
    next_wake: Option<Duration>,
    /// The time from which the next iteration does all work. It is not after `next_wake`.
    skip_until: Duration,
}

impl Default for Timers {
    /// The first iteration is due at once, and finds the timers that the start has set.
    fn default() -> Self {
        Self { next_wake: Some(Duration::ZERO), skip_until: Duration::ZERO }
    }
}

impl Timers {
    /// Returns whether the iteration that begins at `mono` has nothing to do but to serve gets.
    pub(super) fn has_only_gets(&self, events: &[Event], mono: Duration) -> bool {
        mono < self.skip_until && !events.is_empty() && events.iter().all(is_plain_get)
    }

    /// Makes the next iteration do all work, because something other than an iteration has changed the shard's state.
    pub(super) const fn expire(&mut self) {
        self.skip_until = Duration::ZERO;
    }

    pub(super) const fn next_wake(&self) -> Option<Duration> {
        self.next_wake
    }

    /// Records the earliest timer after an iteration that began at `mono` and polled them all.
    pub(super) fn set_next_wake(&mut self, at: Option<Duration>, mono: Duration) {
        self.next_wake = at;
        self.skip_until = at.unwrap_or(Duration::MAX).min(mono + SKIP_TIME_MAX);
    }
}

fn is_plain_get(event: &Event) -> bool {
    matches!(event, Event::Request { request, .. } if key_of_plain_get(&request.command).is_some())
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Command, RangeId, RangeRequest, Read, ReadAt, StoreId, keys};

    use super::*;
    use crate::event::{AppendSeq, CallerId};

    fn get() -> Event {
        let command = Command::Read { at: ReadAt::Leaseholder, read: Read::Get { key: keys::USER } };
        let request = RangeRequest { range: RangeId(1), timeout: SKIP_TIME_MAX, origin: Default::default(), command };
        Event::Request { caller: CallerId(1), gateway: StoreId(1), request }
    }

    #[test]
    fn work_is_skipped_only_while_nothing_is_due() {
        let (mut timers, at) = (Timers::default(), Duration::from_millis);
        assert!(!timers.has_only_gets(&[get()], at(0)));
        for (timer, due) in [(None, 60), (Some(70), 60), (Some(20), 20)] {
            timers.set_next_wake(timer.map(at), at(10));
            assert!(timers.has_only_gets(&[get(), get()], at(due - 1)));
            assert!(!timers.has_only_gets(&[get()], at(due)));
        }
        assert!(!timers.has_only_gets(&[], at(10)));
        assert!(!timers.has_only_gets(&[get(), Event::Persisted(AppendSeq(1))], at(10)));
        timers.expire();
        assert!(!timers.has_only_gets(&[get()], at(10)));
    }
}
