//! Adaptive limit on the number of operations in flight to one node.
//!
//! Rejecting a request costs CPU time, which is what an overloaded node lacks. The client therefore rejects locally the
//! operations that the node would reject. The limit follows AIMD, like TCP's congestion window: a node-wide
//! `OVERLOADED` error shrinks it by a factor, and each success grows it slightly. Clients that share a node converge on
//! similar shares.
//!
//! Before a node rejects anything, HTTP/2 flow control makes excess operations queue in the socket or in this process.
//! That suits clients with [`Options::wait_for_capacity`], whose window starts unlimited. For other clients, the window
//! never exceeds the number of operations that the node processes concurrently.

use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use crate::options::Options;

/// Multiplicative decrease after a rejection. Enough operations remain in flight to keep the node busy.
const DECREASE_FACTOR: f64 = 0.7;
/// Minimum increase per success. A window of 32 or more grows by 1/32 per round trip, a smaller one by one operation.
const INCREASE_MIN: f64 = 1.0 / 32.0;

/// The number of operations that a node processes concurrently per stream.
const STREAM_CONCURRENCY: f64 = 1024.0;
/// The number of concurrent RPCs that a node accepts per connection (HTTP/2 `MAX_CONCURRENT_STREAMS`).
const CONNECTION_CONCURRENCY: f64 = 200.0;
/// The retry delay to use until the node has sent one.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The concurrency window for one node.
pub(crate) struct Window(Mutex<State>);

struct State {
    in_flight: usize,
    /// The current limit on `in_flight`, between 1 and `max`.
    size: f64,
    max: f64,
    /// The number of decreases so far. A rejection shrinks the window only if there has been no decrease since its
    /// operation was sent, so that a burst of rejections counts once.
    decreases: u64,
    /// The node's most recent retry delay.
    retry_after: Duration,
    /// Set after a rejection at window size 1, which cannot shrink further. Nothing is sent until this time.
    closed_until: Option<Instant>,
}

impl Window {
    pub(crate) fn new(options: &Options) -> Self {
        let max = match (options.wait_for_capacity, options.streams) {
            (true, _) => f64::INFINITY,
            (false, true) => STREAM_CONCURRENCY,
            (false, false) => CONNECTION_CONCURRENCY * options.connections_per_node.max(1) as f64,
        };
        let (retry_after, closed_until) = (RETRY_AFTER, None);
        Self(Mutex::new(State { in_flight: 0, size: max, max, decreases: 0, retry_after, closed_until }))
    }

    /// Reserves a slot for one operation, or returns the delay after which to retry.
    pub(crate) fn try_acquire(&self, now: Instant) -> Result<Permit<'_>, Duration> {
        let mut state = self.state();
        let closed =
            state.closed_until.map(|until| until.saturating_duration_since(now)).filter(|left| !left.is_zero());
        if let Some(left) = closed {
            return Err(left);
        }
        if (state.in_flight + 1) as f64 > state.size {
            return Err(state.retry_after);
        }
        state.in_flight += 1;
        Ok(Permit { window: self, position: state.in_flight, decreases: state.decreases })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

/// A slot in the window, released on drop.
pub(crate) struct Permit<'a> {
    window: &'a Window,
    /// The number of operations in flight when this one was sent, including itself.
    position: usize,
    /// The value of `State::decreases` when the operation was sent.
    decreases: u64,
}

impl Permit<'_> {
    /// Records a success and grows the window.
    pub(crate) fn succeeded(self) {
        let mut state = self.window.state();
        state.size = (state.size + INCREASE_MIN.max(1.0 / state.size)).min(state.max);
    }

    /// Records a node-wide `OVERLOADED` error and shrinks the window.
    pub(crate) fn rejected(self, retry_after: Duration, now: Instant) {
        let mut state = self.window.state();
        state.retry_after = retry_after;
        if self.decreases < state.decreases {
            return;
        }
        state.decreases += 1;
        if state.size <= 1.0 {
            state.closed_until = Some(now + retry_after);
        }
        state.size = (state.size.min(self.position as f64) * DECREASE_FACTOR).max(1.0);
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.window.state().in_flight -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HINT: Duration = Duration::from_millis(100);

    /// Sends up to `wanted` operations to a node that accepts `capacity` of them. Returns the number sent.
    fn round(window: &Window, wanted: usize, capacity: usize, now: Instant) -> usize {
        let mut sent: Vec<_> = (0..wanted).map_while(|_| window.try_acquire(now).ok()).collect();
        let count = sent.len();
        let rejected = sent.split_off(capacity.min(count));
        sent.into_iter().for_each(Permit::succeeded);
        rejected.into_iter().for_each(|one| one.rejected(HINT, now));
        count
    }

    #[test]
    fn window_is_capped_unless_client_waits_for_capacity() {
        let sent = |wait_for_capacity, streams| {
            let options = Options { wait_for_capacity, streams, connections_per_node: 2, ..Options::insecure() };
            round(&Window::new(&options), 2_000, 2_000, Instant::now())
        };
        assert_eq!([sent(false, true), sent(false, false)], [1_024, 400]);
        assert_eq!([sent(true, true), sent(true, false)], [2_000; 2]);
    }

    #[test]
    fn window_tracks_node_capacity() {
        let (window, now) = (Window::new(&Options::insecure()), Instant::now());
        assert_eq!(round(&window, 1_000, 100, now), 1_000, "nothing has been rejected yet");
        let sent: Vec<usize> = (0..100).map(|_| round(&window, 1_000, 100, now)).collect();
        assert!(sent.iter().all(|sent| (60..110).contains(sent)), "{sent:?}");
        let rejected: usize = sent.iter().map(|sent| sent.saturating_sub(100)).sum();
        assert!(rejected * 50 < sent.iter().sum(), "{rejected} of {sent:?}");
        let rounds = (0..).take_while(|_| round(&window, 1_000, 1_000, now) < 1_000).count();
        assert!(rounds < 100, "growing tenfold took {rounds} rounds");
    }

    #[test]
    fn rejection_at_size_one_closes_window_for_retry_delay() {
        let (window, now) = (Window::new(&Options::insecure()), Instant::now());
        assert_eq!(round(&window, 1, 0, now), 1);
        assert_eq!(round(&window, 1, 0, now), 1, "the first rejection only shrinks the window");
        assert_eq!(window.try_acquire(now + HINT / 4).err(), Some(HINT * 3 / 4));
        assert_eq!(round(&window, 1, 1, now + HINT), 1);
        assert_eq!(round(&window, 1, 1, now + HINT), 1);
    }

    #[test]
    fn dropped_permit_frees_its_slot() {
        let (window, now) = (Window::new(&Options::insecure()), Instant::now());
        round(&window, 2, 0, now);
        let first = window.try_acquire(now).ok().unwrap();
        assert_eq!(window.try_acquire(now).err(), Some(HINT));
        drop(first);
        assert!(window.try_acquire(now).is_ok());
    }
}
