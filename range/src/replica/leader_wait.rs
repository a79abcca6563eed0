//! Holds requests while leadership of a range is being transferred.
//!
//! The old leader knows its successor but not when the transfer completes, and the successor cannot serve until it has
//! applied its `LeaseStart`, which takes a few log syncs. If both rejected requests during that time, the gateway would
//! alternate between them with growing backoff. Instead, both hold requests until they can serve or redirect them.

use std::time::Duration;

use super::request::PendingRequest;

/// Longest wait. A transfer takes a few round trips and syncs, and half a second more if the old leader has to take
/// over again.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// Requests that wait until the range has a known leader that can serve.
#[derive(Default)]
pub(super) struct LeaderWaitQueue {
    /// Monotonic time until which requests may wait.
    open_until: Duration,
    waiting: Vec<PendingRequest>,
}

impl LeaderWaitQueue {
    /// Lets requests wait from now on, because this replica was just elected or has ended its lease.
    pub(super) fn open(&mut self, mono: Duration) {
        self.open_until = mono + MAX_WAIT;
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

    /// Removes the requests whose deadline has passed. Once the leader is known or the wait is over, removes all of
    /// them and closes the queue.
    pub(super) fn take_due(&mut self, leader_is_known: bool, mono: Duration) -> Vec<PendingRequest> {
        if leader_is_known || !self.is_open(mono) {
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
