//! The leader's side of closed timestamps. `replica::follower_read` uses them.
//!
//! The leader closes a timestamp by evaluating no more writes at or below it. It then adds a `Close` command to its
//! next entry. Without writes there is no entry, and `raftstore::closed` informs the followers instead.

use std::time::Duration;

use flotilla_types::{CLOSED_TIMESTAMP_LAG, Timestamp};

use crate::codec::command::Command;
use crate::codec::entry::EntryCommand;
use crate::replica::core::internal;
use crate::replica::follower_read::CLOSE_INTERVAL;

/// The timestamp that the leader has closed, and whether a `Close` command for it has been proposed.
#[derive(Debug)]
pub(super) struct ClosedTimestampState {
    /// Never advances while an iteration evaluates requests, so every write that follows a `Close` in the log is above
    /// it. Later leases start above the closed timestamp in their log (docs/design/leases.md, 3.5).
    closed: Timestamp,
    proposed: bool,
    /// When the followers' closed timestamp last advanced, or the range woke.
    advanced_at: Duration,
}

impl ClosedTimestampState {
    pub(super) const fn new(mono: Duration) -> Self {
        Self { closed: Timestamp::ZERO, proposed: false, advanced_at: mono }
    }

    /// Returns the timestamp at or below which no write may be evaluated.
    pub(super) const fn closed(&self) -> Timestamp {
        self.closed
    }

    /// Advances the closed timestamp to `CLOSED_TIMESTAMP_LAG` behind `now`, at most once per `CLOSE_INTERVAL`.
    pub(super) fn advance(&mut self, now: Timestamp) {
        let target = now.minus(CLOSED_TIMESTAMP_LAG);
        if target.since(self.closed) >= CLOSE_INTERVAL {
            (self.closed, self.proposed) = (target, false);
        }
    }

    /// Closes `at`, which the followers learn of outside the log.
    pub(super) fn close(&mut self, at: Timestamp, mono: Duration) {
        if at > self.closed {
            (self.closed, self.proposed) = (at, false);
        }
        self.reset_stall(mono);
    }

    /// Returns the command to add to the next entry, if the log does not have the current closed timestamp yet.
    pub(super) fn unproposed(&self) -> Option<EntryCommand> {
        (!self.proposed).then(|| internal(&Command::Close { at: self.closed }))
    }

    pub(super) const fn mark_proposed(&mut self) {
        self.proposed = true;
    }

    /// Returns the time since the last `reset_stall`.
    pub(super) const fn stall(&self, mono: Duration) -> Duration {
        mono.saturating_sub(self.advanced_at)
    }

    /// Records that the followers' closed timestamp advanced.
    pub(super) const fn reset_stall(&mut self, mono: Duration) {
        self.advanced_at = mono;
    }
}
