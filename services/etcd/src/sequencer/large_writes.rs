//! The queue of the writes that can only be evaluated directly on a checkpoint.
//!
//! While such a write waits, the sequencer holds back the other writes of keys, so that the checkpoints reach the end of
//! the log. Keepalives continue. If the checkpoints make no progress, the other writes run again for a while.

use std::collections::VecDeque;
use std::time::Duration;

use super::Pending;
use super::batch::Work;
use super::queue::WorkQueue;

/// Maximum number of one user's large writes that wait.
const QUEUE_MAX: usize = 16;
/// For how long other writes are held back after the last successful checkpoint, and for how long they then run.
const HOLD_MAX: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct LargeWrites {
    /// Commands and lease expiries.
    queue: VecDeque<Pending>,
    /// The other writes. The endpoints' limits on commands in flight bound them.
    held: Vec<Pending>,
    /// The monotonic time at which they are released. `None` while none are held back.
    hold_until: Option<Duration>,
    paused_until: Duration,
}

impl LargeWrites {
    pub(super) fn is_full_for(&self, user: &str) -> bool {
        self.queue.iter().filter(|pending| pending.user == user).count() >= QUEUE_MAX
    }

    pub(super) fn push(&mut self, pending: Pending) {
        self.queue.push_back(pending);
    }

    pub(super) fn pop(&mut self) -> Option<Pending> {
        self.queue.pop_front()
    }

    pub(super) fn first(&self) -> Option<&Pending> {
        self.queue.front()
    }

    pub(super) fn has_expiry_of(&self, lease: i64) -> bool {
        self.queue.iter().any(|pending| matches!(pending.work, Work::Expire(id) if id == lease))
    }

    pub(super) const fn is_holding(&self) -> bool {
        self.hold_until.is_some()
    }

    /// Starts or continues to hold back other writes. Returns `false` if they must run instead.
    pub(super) fn try_hold(&mut self, now: Duration) -> bool {
        if self.hold_until.is_some_and(|until| now >= until) {
            self.paused_until = now + PAUSE;
        }
        if now >= self.paused_until {
            self.hold_until.get_or_insert(now + HOLD_MAX);
        }
        now >= self.paused_until
    }

    pub(super) fn record_checkpoint(&mut self, now: Duration) {
        self.hold_until = self.hold_until.map(|_| now + HOLD_MAX);
        self.paused_until = Duration::ZERO;
    }

    /// Removes the work that may change keys from `batch`, if writes are being held back.
    pub(super) fn hold_back(&mut self, batch: &mut VecDeque<Pending>) {
        if self.is_holding() {
            let (held, kept): (VecDeque<_>, VecDeque<_>) = batch.drain(..).partition(Pending::may_change_keys);
            *batch = kept;
            self.held.extend(held);
        }
    }

    /// Moves the writes that were held back to the front of `waiting`.
    pub(super) fn release(&mut self, waiting: &mut WorkQueue) {
        self.hold_until = None;
        waiting.put_back(self.held.drain(..));
    }

    pub(super) fn into_work(self) -> impl Iterator<Item = Pending> {
        self.queue.into_iter().chain(self.held)
    }
}
