//! Tells whether a leader's requests make progress, and why not. A wait for a lock counts as progress.

use std::time::Duration;

use flotilla_types::{StallCause, WorkClass};

use super::BREAKER_TIMEOUT;
use crate::replica::Replica;
use crate::replica::request::PendingRequest;

/// Expiries count once they have lasted this long, and only for requests that had this much time. Otherwise a client
/// with very short deadlines could make an idle range seem unavailable.
const EXPIRING_TIME_MIN: Duration = Duration::from_millis(500);
/// Expiries are forgotten after this time without another. It exceeds the longest attempt of a gateway.
const FORGET_AFTER: Duration = Duration::from_secs(7);

/// The monotonic times at which the first and the last request have expired since one was last evaluated.
#[derive(Debug, Default)]
pub(super) struct Expiries(Option<(Duration, Duration)>);

impl Expiries {
    /// Records that `pending` has reached its deadline before its evaluation was over.
    pub(super) fn record(&mut self, pending: &PendingRequest, mono: Duration) {
        if pending.request.timeout >= EXPIRING_TIME_MIN
            && pending.request.origin.class == WorkClass::Foreground
            && pending.lock_wait.last_blocker.is_none()
        {
            let first = self.0.filter(|(_, last)| mono < *last + FORGET_AFTER).map_or(mono, |(first, _)| first);
            self.0 = Some((first, mono));
        }
    }

    pub(super) const fn clear(&mut self) {
        self.0 = None;
    }

    fn are_lasting(&self, mono: Duration) -> bool {
        self.0.is_some_and(|(first, last)| first + EXPIRING_TIME_MIN <= last && mono < last + FORGET_AFTER)
    }
}

impl Replica {
    /// Returns what keeps this leader from serving requests at present. That may last only for a moment.
    pub(crate) fn stall_cause(&self, mono: Duration) -> Option<StallCause> {
        let leader = self.leader.as_ref()?;
        let is_overdue = |proposed_at: Duration| proposed_at + BREAKER_TIMEOUT <= mono;
        Some(match () {
            () if self.core.state.frozen_for().is_some() => StallCause::Frozen,
            () if !self.core.group.usable() => StallCause::NoLease,
            () if leader.proposals.oldest_proposed_at().is_some_and(is_overdue) => StallCause::Replication,
            () if leader.expiries.are_lasting(mono) => StallCause::Queue,
            () => return None,
        })
    }
}
