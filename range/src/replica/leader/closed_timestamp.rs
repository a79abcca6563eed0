//! The leader's side of closed timestamps. `replica::follower_read` uses them.
//!
//! The leader closes a timestamp by evaluating no more writes at or below it, and then appends a `Close` command to the
//! log. The command normally shares an entry with writes, so a busy range needs no extra entries.

use std::time::Duration;

use flotilla_types::{CLOSED_TIMESTAMP_LAG, Timestamp};

use crate::codec::command::Command;
use crate::codec::entry::EntryCommand;
use crate::replica::core::internal;
use crate::replica::follower_read::CLOSE_INTERVAL;

/// An awake leader without writes proposes a `Close` of its own after this many heartbeat intervals. That is twice the
/// idle time before sleep, so a range that is about to sleep, or woke only for a heartbeat, appends nothing.
const IDLE_CLOSE_HEARTBEATS: u32 = 20;

/// The timestamp that the leader has closed, and whether a `Close` command for it has been proposed.
#[derive(Debug)]
pub(super) struct ClosedTimestampState {
    /// Advances only before an iteration evaluates requests, so every write that follows a `Close` in the log is above
    /// it. Later leases start above the closed timestamp in their log (docs/design/leases.md, 3.5).
    closed: Timestamp,
    proposed: bool,
    /// A follower read was not possible only because its timestamp was not closed yet.
    requested: bool,
    /// When the applied closed timestamp last advanced, or the range woke.
    advanced_at: Duration,
}

impl ClosedTimestampState {
    pub(super) const fn new(mono: Duration) -> Self {
        Self { closed: Timestamp::ZERO, proposed: false, requested: false, advanced_at: mono }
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

    /// Returns the command to add to the next entry, if the log does not have the current closed timestamp yet.
    pub(super) fn unproposed(&self) -> Option<EntryCommand> {
        (!self.proposed).then(|| internal(&Command::Close { at: self.closed }))
    }

    pub(super) const fn mark_proposed(&mut self) {
        self.proposed = true;
    }

    /// Requests a `Close` without waiting for a write, if `timestamp` is old enough to be closed.
    pub(super) fn request(&mut self, timestamp: Timestamp, now: Timestamp) {
        self.requested |= timestamp <= now.minus(CLOSED_TIMESTAMP_LAG);
    }

    /// Returns whether the closed timestamp should be proposed although there is no write. Consumes a pending
    /// `request`.
    pub(super) fn needs_own_entry(&mut self, mono: Duration, heartbeat_interval: Duration) -> bool {
        let idle = self.stall(mono) >= heartbeat_interval * IDLE_CLOSE_HEARTBEATS;
        !self.proposed && (std::mem::take(&mut self.requested) || idle)
    }

    /// Returns the time since the last `reset_stall`.
    pub(super) const fn stall(&self, mono: Duration) -> Duration {
        mono.saturating_sub(self.advanced_at)
    }

    /// Records that the applied closed timestamp advanced, or that the range woke.
    pub(super) const fn reset_stall(&mut self, mono: Duration) {
        self.advanced_at = mono;
    }
}
