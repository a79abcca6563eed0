//! Holds requests while leadership of a range is being transferred, or passes to the successor of a failed leader.
//!
//! The old leader knows its successor but not when the transfer completes, and the successor cannot serve until it has
//! applied its `LeaseStart`, which takes a few log syncs. If both rejected requests during that time, the gateway would
//! alternate between them with growing backoff. Instead, both hold requests until they can serve or redirect them.
//! For the same reason, the first successor holds requests from shortly before a failover (docs/design/leases.md, 8.7).

use std::time::Duration;

use super::request::PendingRequest;

/// Longest wait. A transfer takes a few round trips and syncs, and half a second more if the old leader has to take
/// over again.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// How long requests wait beyond the end of the leader's support, for the news that an election can be won. That takes
/// a log sync and a message from another voter.
const HINT_WAIT: Duration = Duration::from_millis(200);

/// Requests that wait until the range has a known leader that can serve.
#[derive(Default)]
pub(super) struct LeaderWaitQueue {
    /// Monotonic time until which requests may wait.
    open_until: Duration,
    waiting: Vec<PendingRequest>,
    /// Whether the known leader is about to lose its support, so that a redirect to it would be useless.
    pub(super) expects_failover: bool,
}

impl LeaderWaitQueue {
    /// Lets requests wait from now on, because this replica campaigns, was just elected or has ended its lease.
    pub(super) fn open(&mut self, mono: Duration) {
        self.open_until = mono + MAX_WAIT;
    }

    /// Lets requests wait for the failover that begins if the leader's support is not renewed by `expiry`.
    pub(super) fn open_for_expiry(&mut self, expiry: Duration) {
        self.open_until = self.open_until.max(expiry + HINT_WAIT);
    }

    pub(super) fn is_open(&self, mono: Duration) -> bool {
        mono < self.open_until
    }

    pub(super) const fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Queues a request. It will be admitted again as if it had just arrived.
    pub(super) fn push(&mut self, pending: PendingRequest) {
        self.waiting.push(pending.restarted());
    }

    /// Removes the requests whose deadline has passed. Unless the replica `keeps_waiting`, removes all of them and
    /// closes the queue.
    pub(super) fn take_due(&mut self, keeps_waiting: bool, mono: Duration) -> Vec<PendingRequest> {
        if !keeps_waiting {
            return std::mem::take(self).waiting;
        }
        self.waiting.extract_if(.., |pending| pending.deadline <= mono).collect()
    }

    pub(super) fn take_all(&mut self) -> Vec<PendingRequest> {
        std::mem::take(&mut self.waiting)
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.waiting.iter().map(|pending| pending.deadline.min(self.open_until)).min()
    }
}
