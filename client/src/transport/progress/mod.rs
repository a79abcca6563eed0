//! Timeouts that expire only when a transfer stops making progress (docs/design/adr/0032-progress-and-stalls.md).
//!
//! A fixed timeout cannot distinguish a slow link from a dead peer. A [`Progress`] records what one end can observe of
//! a connection or of an RPC. The transfer makes progress:
//!
//! - when bytes arrive;
//! - when a write that was blocked by full buffers completes, because the other end must have read some data;
//! - while bytes that were sent may still be in transit. Kernels and proxies accept data long before it arrives, and
//!   neither a response nor the acknowledgement of a ping can overtake it. This grace period, the *transit allowance*,
//!   is one second for every 32 KiB sent since the other end last sent anything, and at most 30 s.
//!
//! Small messages get no allowance, so a peer that hangs during ordinary traffic is detected within the plain timeout.
//!
//! [`Keepalive`] applies this definition to a connection, and [`Channel`] to an RPC. Nodes use them too.

mod channel;
mod keepalive;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout_at};

pub use self::channel::Channel;
pub use self::keepalive::{Keepalive, PING_TIMEOUT_DISABLED, limit_unsent_bytes};

/// The unit in which large messages are sent, so that their progress is visible. It is HTTP/2's default frame size.
pub const PIECE_BYTES: usize = 16 << 10;
/// Minimum number of bytes sent without a response that get a transit allowance. Otherwise pings would keep a dead
/// connection open.
const ALLOWANCE_BYTES_MIN: usize = 4 << 10;
const ALLOWANCE_BYTES_PER_SECOND: f64 = 32_768.0;
const ALLOWANCE_MAX: Duration = Duration::from_secs(30);

/// The progress of one connection or RPC. Clones share it.
#[derive(Debug, Clone)]
pub struct Progress(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    /// The time from which the timeout is measured: the latest progress, or the end of the transit allowance, which may
    /// be in the future.
    until: Instant,
    /// The time of the latest progress, without the transit allowance.
    moved_at: Instant,
    received_at: Option<Instant>,
    /// The number of bytes sent since `received_at`.
    unanswered: usize,
    /// The start of the transit allowance for `unanswered`.
    allowance_from: Instant,
}

impl State {
    const fn new(now: Instant) -> Self {
        Self { until: now, moved_at: now, received_at: None, unanswered: 0, allowance_from: now }
    }

    fn received(&mut self, now: Instant) {
        // The allowance is kept: the other end may have sent these bytes before the data in transit reached it.
        self.until = self.until.max(now);
        (self.moved_at, self.received_at, self.unanswered) = (now, Some(now), 0);
    }

    fn sent(&mut self, bytes: usize, had_to_wait: bool, now: Instant) {
        // Later sends do not restart the allowance, because the kernel of a hung peer accepts them too.
        if had_to_wait || self.unanswered < ALLOWANCE_BYTES_MIN {
            self.allowance_from = now;
        }
        self.unanswered = self.unanswered.saturating_add(bytes);
        if had_to_wait || self.unanswered >= ALLOWANCE_BYTES_MIN {
            let allowance = Duration::from_secs_f64(self.unanswered as f64 / ALLOWANCE_BYTES_PER_SECOND);
            self.until = self.until.max(self.allowance_from + allowance.min(ALLOWANCE_MAX));
            self.moved_at = self.allowance_from;
        }
    }
}

impl Default for Progress {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(State::new(Instant::now()))))
    }
}

impl Progress {
    /// Records that bytes have arrived.
    pub fn received(&self) {
        self.state().received(Instant::now());
    }

    /// Records that `bytes` were handed to the kernel. `had_to_wait` is true if full buffers blocked the write first.
    pub fn sent(&self, bytes: usize, had_to_wait: bool) {
        self.state().sent(bytes, had_to_wait, Instant::now());
    }

    /// Returns when bytes last arrived, or `None` if none have.
    #[must_use]
    pub fn received_at(&self) -> Option<Instant> {
        self.state().received_at
    }

    /// Returns the time from which a timeout is measured, with the transit allowance capped at `allowance_max`.
    pub(super) fn until(&self, allowance_max: Duration) -> Instant {
        let state = self.state();
        state.until.min(state.moved_at + allowance_max)
    }

    /// Runs `future` until it completes, or returns `None` once it has run for `limit` without progress.
    pub async fn timeout<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
        let (mut future, mut deadline) = (pin!(future), Instant::now() + limit);
        loop {
            if let Ok(output) = timeout_at(deadline, &mut future).await {
                return Some(output);
            }
            deadline = self.deadline(limit)?;
        }
    }

    /// Returns when the transfer will have been without progress for `limit`, or `None` if that time has passed.
    fn deadline(&self, limit: Duration) -> Option<Instant> {
        Some(self.state().until + limit).filter(|deadline| *deadline > Instant::now())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clock() -> impl Fn(u64) -> Instant {
        let start = Instant::now();
        move |seconds| start + Duration::from_secs(seconds)
    }

    #[test]
    fn pings_to_a_dead_peer_are_not_progress() {
        let at = clock();
        let mut state = State::new(at(0));
        (1..100).for_each(|second| state.sent(17, false, at(second)));
        assert_eq!(state.until, at(0));
    }

    #[test]
    fn allowance_grows_with_the_bytes_sent_and_survives_a_response() {
        let at = clock();
        let mut state = State::new(at(0));
        state.sent(64 << 10, false, at(10));
        state.sent(256 << 10, false, at(11));
        assert_eq!(state.until, at(20));
        state.received(at(12));
        state.sent(32 << 10, false, at(13));
        assert_eq!(state.until, at(20));
    }

    #[test]
    fn only_sends_that_had_to_wait_restart_the_allowance() {
        let at = clock();
        let mut state = State::new(at(0));
        (0..1000).for_each(|second| state.sent(64 << 10, false, at(second)));
        assert_eq!(state.until, at(0) + ALLOWANCE_MAX);
        state.sent(1, true, at(1000));
        assert_eq!(state.until, at(1000) + ALLOWANCE_MAX);
    }
}
