//! The schedule of a gateway's clock polls. `router::clock_poll` runs them.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_types::Timestamp;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;
use parking_lot::Mutex;

/// How long a poll waits for further transactions. A statement that ends sooner causes no request.
const DELAY: Duration = Duration::from_millis(2);
/// The average interval between polls, for each other store. This limits a gateway to 200 probes per second.
const INTERVAL_PER_PEER: Duration = Duration::from_millis(5);
/// The number of polls that may follow each other without that interval.
const BURST: u32 = 16;
/// For how long the result of [`ClockPolls::cross_wan`] is reused.
const WAN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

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

/// The poll that starts next, and the limit on the rate of polls.
#[derive(Default)]
pub(crate) struct ClockPolls(Mutex<Schedule>);

#[derive(Default)]
struct Schedule {
    next: Option<Arc<ClockPoll>>,
    /// The monotonic time from which the rate limit allows another poll.
    allowed_at: Duration,
    /// Whether a poll would cross a WAN, and the monotonic time at which to determine that again.
    crosses_wan: bool,
    check_at: Duration,
}

impl ClockPolls {
    /// Returns a poll that has not started yet. If it is a new one, the caller must run it.
    pub(crate) fn join(&self, mono: Duration) -> (Arc<ClockPoll>, Option<NewPoll>) {
        let mut schedule = self.0.lock();
        if let Some(next) = &schedule.next {
            return (Arc::clone(next), None);
        }
        let (running, ended) = oneshot::channel();
        let poll = Arc::new(ClockPoll { limit: OnceLock::new(), ended: ended.shared() });
        schedule.next = Some(Arc::clone(&poll));
        (poll, Some(NewPoll { delay: schedule.allowed_at.saturating_sub(mono).max(DELAY), running }))
    }

    /// Returns a recent result of `check`, which determines whether a poll would cross a WAN.
    pub(crate) fn cross_wan(&self, mono: Duration, check: impl FnOnce() -> bool) -> bool {
        let mut schedule = self.0.lock();
        if mono >= schedule.check_at {
            schedule.crosses_wan = check();
            schedule.check_at = mono + WAN_CHECK_INTERVAL;
        }
        schedule.crosses_wan
    }

    /// Closes the next poll to further transactions. Returns it, unless none of them holds it any more. `peers` is the
    /// number of other stores.
    pub(crate) fn start(&self, mono: Duration, peers: usize) -> Option<Arc<ClockPoll>> {
        let mut schedule = self.0.lock();
        let poll = schedule.next.take().filter(|poll| Arc::strong_count(poll) > 1)?;
        let interval = INTERVAL_PER_PEER * peers.max(1) as u32;
        schedule.allowed_at = schedule.allowed_at.max(mono.saturating_sub(interval * BURST)) + interval;
        Some(poll)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(60);

    #[test]
    fn a_poll_is_shared_until_it_starts_and_skipped_without_holders() {
        let polls = ClockPolls::default();
        let ((first, new), (second, joined)) = (polls.join(NOW), polls.join(NOW));
        assert!(new.is_some() && joined.is_none() && Arc::ptr_eq(&first, &second));
        assert!(polls.start(NOW, 2).is_some());
        assert!(!Arc::ptr_eq(&first, &polls.join(NOW).0), "the clocks may have been read already");
        assert!(polls.start(NOW, 2).is_none());
    }

    #[test]
    fn the_rate_of_polls_is_limited_after_a_burst() {
        let (polls, mut mono, mut delays) = (ClockPolls::default(), NOW, Vec::new());
        for _ in 0..2 * BURST {
            let (_held, new) = polls.join(mono);
            let delay = new.unwrap().delay;
            mono += delay;
            delays.push(delay);
            assert!(polls.start(mono, 2).is_some());
        }
        assert_eq!((delays[BURST as usize], delays.last()), (DELAY, Some(&(INTERVAL_PER_PEER * 2))));
    }
}
