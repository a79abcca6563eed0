//! The schedule of a gateway's clock polls. `router::clock_poll` runs them.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_types::{RateLimiter, Timestamp};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;
use parking_lot::Mutex;

/// The number of polls that may follow each other without [`PollKind::interval_per_peer`].
const BURST: u32 = 16;
/// For how long the result of [`ClockPolls::cross_wan`] is reused.
const WAN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// For how long a poll that has timed out predicts that the next will too. A silent store counts as unreachable by
/// then.
const STALL_TIME: Duration = Duration::from_secs(3);

/// Whether the readers of a poll wait for it. Each kind has a schedule of its own, so that the many polls in the
/// background do not delay those readers.
#[derive(Clone, Copy)]
pub(crate) enum PollKind {
    Background,
    Awaited,
}

impl PollKind {
    /// Returns how long a poll waits for further transactions. A statement that ends sooner causes no request.
    const fn delay(self) -> Duration {
        match self {
            Self::Background => Duration::from_millis(2),
            Self::Awaited => Duration::ZERO,
        }
    }

    /// Returns the average interval between polls, for each other store. This limits a gateway to 200 and to 2,000
    /// probes per second.
    const fn interval_per_peer(self) -> Duration {
        match self {
            Self::Background => Duration::from_millis(5),
            Self::Awaited => Duration::from_micros(500),
        }
    }
}

/// One reading of all stores' clocks. It starts after all of its holders have joined it.
pub(crate) struct ClockPoll {
    /// A timestamp at or above all readings. Stays unset if the poll fails.
    pub(crate) limit: OnceLock<Timestamp>,
    ended: Shared<oneshot::Receiver<()>>,
}

impl ClockPoll {
    /// Waits until the poll has succeeded or failed.
    pub(crate) async fn ended(&self) {
        // Nothing is ever sent. The task of the poll drops the sender.
        let _ = self.ended.clone().await;
    }
}

/// The duty to call [`ClockPolls::start`] after `delay`, and to drop `running` when the poll has ended.
pub(crate) struct NewPoll {
    pub(crate) delay: Duration,
    pub(crate) running: oneshot::Sender<()>,
}

/// The polls that start next, and what is known about the time that they will take.
#[derive(Default)]
pub(crate) struct ClockPolls {
    /// One for each [`PollKind`].
    schedules: [Mutex<Schedule>; 2],
    latency: Mutex<Latency>,
}

#[derive(Default)]
struct Schedule {
    next: Option<Arc<ClockPoll>>,
    limiter: RateLimiter,
}

#[derive(Default)]
struct Latency {
    /// The monotonic time up to which [`ClockPolls::are_stalled`] holds.
    stalled_until: Duration,
    /// Whether a poll would cross a WAN, and the monotonic time at which to determine that again.
    crosses_wan: bool,
    check_at: Duration,
}

impl ClockPolls {
    /// Returns a poll that has not started yet. If it is a new one, the caller must run it.
    pub(crate) fn join(&self, kind: PollKind, mono: Duration) -> (Arc<ClockPoll>, Option<NewPoll>) {
        let mut schedule = self.schedules[kind as usize].lock();
        if let Some(next) = &schedule.next {
            return (Arc::clone(next), None);
        }
        let (running, ended) = oneshot::channel();
        let poll = Arc::new(ClockPoll { limit: OnceLock::new(), ended: ended.shared() });
        schedule.next = Some(Arc::clone(&poll));
        (poll, Some(NewPoll { delay: schedule.limiter.delay(mono).max(kind.delay()), running }))
    }

    /// Returns a recent result of `check`, which determines whether a poll would cross a WAN.
    pub(crate) fn cross_wan(&self, mono: Duration, check: impl FnOnce() -> bool) -> bool {
        let mut latency = self.latency.lock();
        if mono >= latency.check_at {
            latency.crosses_wan = check();
            latency.check_at = mono + WAN_CHECK_INTERVAL;
        }
        latency.crosses_wan
    }

    /// Records the end of a poll.
    pub(crate) fn finish(&self, mono: Duration, has_timed_out: bool) {
        self.latency.lock().stalled_until = if has_timed_out { mono + STALL_TIME } else { Duration::ZERO };
    }

    /// Returns whether the last poll has timed out recently.
    pub(crate) fn are_stalled(&self, mono: Duration) -> bool {
        mono < self.latency.lock().stalled_until
    }

    /// Closes the next poll to further transactions. Returns it, unless none of them holds it any more. `peers` is the
    /// number of other stores.
    pub(crate) fn start(&self, kind: PollKind, mono: Duration, peers: usize) -> Option<Arc<ClockPoll>> {
        let mut schedule = self.schedules[kind as usize].lock();
        let poll = schedule.next.take().filter(|poll| Arc::strong_count(poll) > 1)?;
        let interval = kind.interval_per_peer() * peers.max(1) as u32;
        schedule.limiter.charge(interval, interval * BURST, mono);
        Some(poll)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIND: PollKind = PollKind::Background;
    const NOW: Duration = Duration::from_secs(60);

    #[test]
    fn a_poll_is_shared_until_it_starts_and_skipped_without_holders() {
        let polls = ClockPolls::default();
        let ((first, new), (second, joined)) = (polls.join(KIND, NOW), polls.join(KIND, NOW));
        assert!(new.is_some() && joined.is_none() && Arc::ptr_eq(&first, &second));
        assert!(polls.start(KIND, NOW, 2).is_some());
        assert!(!Arc::ptr_eq(&first, &polls.join(KIND, NOW).0), "the clocks may have been read already");
        assert!(polls.start(KIND, NOW, 2).is_none());
    }

    #[test]
    fn the_rate_of_polls_is_limited_after_a_burst() {
        let (polls, mut mono, mut delays) = (ClockPolls::default(), NOW, Vec::new());
        for _ in 0..2 * BURST {
            let (_held, new) = polls.join(KIND, mono);
            let delay = new.unwrap().delay;
            mono += delay;
            delays.push(delay);
            assert!(polls.start(KIND, mono, 2).is_some());
        }
        assert_eq!((delays[BURST as usize], delays.last()), (KIND.delay(), Some(&(KIND.interval_per_peer() * 2))));
        assert_eq!(polls.join(PollKind::Awaited, mono).1.unwrap().delay, Duration::ZERO);
    }
}
