//! Ends the work of a session whose client has left (docs/design/adr/0124-clients-that-wait-or-leave.md).
//!
//! A client may send its last messages and leave without reading the responses, so those messages still run. The
//! session is terminated as soon as one of them waits for a lock, or has run for [`MESSAGE_TIME_MAX`]. As always, that
//! interrupts neither a commit nor a job.
//!
//! A session cannot see whether a range has queued its request behind a lock. A statement that starts after the client
//! has left finds that out through a lock timeout. For one that was already running, the age of its request decides.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_sql_exec::catalog::SessionLocks;
use flotilla_sql_exec::transaction::lock_timed_out;
use flotilla_sql_types::error::{SqlError, error};
use flotilla_types::nanoseconds;

use super::CancelHandle;

const MESSAGE_TIME_MAX: Duration = Duration::from_secs(1);
/// The lock timeout, in addition to three round trips. A transaction releases its locks only after it has ended.
const LOCK_TIMEOUT: Duration = Duration::from_millis(100);
/// The age from which a request for a lock counts as waiting, in addition to two round trips to the farthest node.
const LOCK_REQUEST_TIME_MAX: Duration = Duration::from_millis(250);
const NO_MESSAGE: u64 = u64::MAX;

/// Records whether the client of a session has left. Any thread may use it.
pub struct Departure {
    router: Router,
    cancel: CancelHandle,
    locks: SessionLocks,
    /// When the running message began, in nanoseconds on the monotonic clock.
    message_began: AtomicU64,
    left_at: OnceLock<Duration>,
}

impl Departure {
    pub(super) const fn new(router: Router, cancel: CancelHandle, locks: SessionLocks) -> Self {
        Self { router, cancel, locks, message_began: AtomicU64::new(NO_MESSAGE), left_at: OnceLock::new() }
    }

    /// Records when the running message began on the monotonic clock, or with `None` that the session is idle.
    pub fn set_message(&self, began: Option<Duration>) {
        self.message_began.store(began.map_or(NO_MESSAGE, nanoseconds), Ordering::Relaxed);
    }

    /// Returns whether the session is handling a message.
    #[must_use]
    pub fn has_message(&self) -> bool {
        self.message_began.load(Ordering::Relaxed) != NO_MESSAGE
    }

    /// Returns whether [`Self::enforce`] has been called.
    #[must_use]
    pub fn has_left(&self) -> bool {
        self.left_at.get().is_some()
    }

    /// Records that the client has left, and terminates the session if its message waits or has taken too long. Call
    /// this periodically from then on.
    pub fn enforce(&self) {
        let clock = self.router.clock();
        let left_at = *self.left_at.get_or_init(|| clock.mono());
        let began = Duration::from_nanos(self.message_began.load(Ordering::Relaxed));
        let is_waiting = |since| clock.physical().since(since) >= LOCK_REQUEST_TIME_MAX + 2 * self.longest_round_trip();
        if clock.mono().saturating_sub(began) >= MESSAGE_TIME_MAX
            || (began <= left_at && self.locks.requested_since().is_some_and(is_waiting))
        {
            self.terminate();
        }
    }

    /// Returns the lock timeout of a statement whose setting `lock_timeout` is `setting`.
    pub(super) fn lock_timeout(&self, setting: Option<Duration>) -> Option<Duration> {
        let limit = self.has_left().then(|| LOCK_TIMEOUT + 3 * self.longest_round_trip());
        setting.into_iter().chain(limit).min()
    }

    fn longest_round_trip(&self) -> Duration {
        self.router.peers().iter().filter_map(|peer| peer.round_trip).max().unwrap_or_default()
    }

    /// Keeps later messages from running after one has waited for a lock. They would commit if it were released.
    pub(super) fn note_failure(&self, error: &SqlError) {
        if self.has_left() && error.message == lock_timed_out().message {
            self.terminate();
        }
    }

    fn terminate(&self) {
        self.cancel.terminate(error!(CONNECTION_FAILURE, "terminating connection because the client has left"));
    }
}
