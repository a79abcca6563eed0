//! Divides the time of a SQL statement by what its requests have waited for.
//!
//! Each moment is attributed at most once, so the parts add up to no more than the elapsed time even if requests run
//! concurrently: an attempt accounts only for the time since the previous one ended. The remainder was spent at the
//! gateway, or in an attempt that was cancelled.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use flotilla_types::{RangeError, RangeReply, TxnRejection};

use crate::{Clock, SendError};

/// The round trip to a store is looked up only for an attempt that has this much time left to explain.
const NETWORK_TIME_MIN: Duration = Duration::from_micros(500);

thread_local! {
    /// The measurement of the future that this thread is polling, if any.
    static CURRENT: RefCell<Option<Measurement>> = const { RefCell::new(None) };
}

#[derive(Default)]
struct Measurement {
    times: WaitTimes,
    /// The monotonic time up to which `times` accounts.
    until: Duration,
}

impl Measurement {
    /// Returns the part of the interval that has not been accounted for, and marks it as such.
    fn claim(&mut self, start: Duration, end: Duration) -> Duration {
        let start = start.max(self.until);
        self.until = end.max(self.until);
        end.saturating_sub(start)
    }
}

/// The time for which a task has waited for its requests, by cause.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WaitTimes {
    /// Waits for the locks of other transactions.
    pub locks: Duration,
    /// Reads and evaluation at the replicas, including their queues and pushed-down programs.
    pub storage: Duration,
    /// Replication of writes, including the syncs of the Raft logs.
    pub consensus: Duration,
    /// Round trips between the gateway and the replicas.
    pub network: Duration,
    /// Waits in the gateway's admission queues.
    pub admission: Duration,
    /// Failed attempts, backoff, and the requests of work that was repeated, except for their waits for locks.
    pub retries: Duration,
}

impl WaitTimes {
    /// The names of the fields, in the order of [`Self::parts`].
    pub const NAMES: [&str; 6] = ["locks", "storage", "consensus", "network", "admission", "retries"];

    /// Returns the fields.
    #[must_use]
    pub const fn parts(&self) -> [Duration; 6] {
        [self.locks, self.storage, self.consensus, self.network, self.admission, self.retries]
    }

    /// Runs `work`, within which the other functions of this type apply. Work in other tasks is not measured.
    pub async fn measure<F: Future>(mut work: Pin<&mut F>) -> F::Output {
        let mut own = Some(Measurement::default());
        poll_fn(|context| {
            CURRENT.with_borrow_mut(|current| std::mem::swap(current, &mut own));
            let polled = work.as_mut().poll(context);
            CURRENT.with_borrow_mut(|current| std::mem::swap(current, &mut own));
            polled
        })
        .await
    }

    /// Returns the times so far.
    #[must_use]
    pub fn current() -> Self {
        update(|current| current.times).unwrap_or_default()
    }

    /// Returns the times so far, and starts again from zero.
    #[must_use]
    pub fn take() -> Self {
        update(|current| std::mem::take(&mut current.times)).unwrap_or_default()
    }

    /// Records that the work so far will be repeated.
    pub fn count_as_retry() {
        update(|Measurement { times, .. }| {
            let repeated = [&mut times.storage, &mut times.consensus, &mut times.network];
            times.retries += repeated.into_iter().map(std::mem::take).sum();
        });
    }

    /// Counts all time until the result is dropped as a wait for locks, whatever requests are sent meanwhile.
    pub fn count_as_lock_wait(clock: &dyn Clock) -> impl Drop + Send {
        struct LockWait<'a>(&'a dyn Clock, WaitTimes, Duration);
        impl Drop for LockWait<'_> {
            fn drop(&mut self) {
                let (before, start, end) = (self.1, self.2, self.0.mono());
                let times = WaitTimes { locks: before.locks + end.saturating_sub(start), ..before };
                update(|current| *current = Measurement { times, until: end });
            }
        }
        LockWait(clock, Self::current(), clock.mono())
    }
}

fn update<T>(change: impl FnOnce(&mut Measurement) -> T) -> Option<T> {
    CURRENT.with_borrow_mut(|current| current.as_mut().map(change))
}

/// Attributes a wait at the gateway from `start` to `end`, on the monotonic clock, to the field that `cause` selects.
pub(crate) fn record_pause(start: Duration, end: Duration, cause: fn(&mut WaitTimes) -> &mut Duration) {
    update(|current| {
        let time = current.claim(start, end);
        *cause(&mut current.times) += time;
    });
}

/// Attributes an attempt. `round_trip` returns the usual round trip to its store.
pub(crate) fn record_attempt(
    (start, end): (Duration, Duration),
    response: &Result<RangeReply, SendError>,
    round_trip: impl FnOnce() -> Option<Duration>,
) {
    let Some(mut left) = update(|current| current.claim(start, end)) else { return };
    let (locks, consensus) = match response {
        Ok(RangeReply { waits, .. }) => {
            (Duration::from_micros(waits.lock_micros.into()), Duration::from_micros(waits.consensus_micros.into()))
        }
        // An error reports no times. Only a wait for a lock delays these, and the last two usually end one.
        Err(SendError::Range(RangeError::Txn(
            TxnRejection::LockTimeout(_)
            | TxnRejection::Deadlock(_)
            | TxnRejection::Aborted
            | TxnRejection::WriteTooOld { .. },
        ))) => (left, Duration::ZERO),
        Err(SendError::Range(RangeError::Ambiguous { .. })) => (Duration::ZERO, left),
        Err(_) => (Duration::ZERO, Duration::ZERO),
    };
    let is_slow = left.saturating_sub(locks + consensus) >= NETWORK_TIME_MIN;
    let network = if is_slow && response.is_ok() { round_trip().unwrap_or_default() } else { Duration::ZERO };
    update(|Measurement { times, .. }| {
        for (total, time) in
            [(&mut times.locks, locks), (&mut times.consensus, consensus), (&mut times.network, network)]
        {
            *total += time.min(left);
            left = left.saturating_sub(time);
        }
        *(if response.is_ok() { &mut times.storage } else { &mut times.retries }) += left;
    });
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use flotilla_types::{Reply, ReplyWaits, Timestamp};
    use futures::executor::block_on;

    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn concurrent_attempts_share_the_elapsed_time() {
        let attempt = |start, end, lock_micros, consensus_micros| {
            let waits = ReplyWaits { lock_micros, consensus_micros };
            let reply = RangeReply { waits, ..RangeReply::new(Timestamp::ZERO, Reply::Alive) };
            record_attempt((ms(start), ms(end)), &Ok(reply), || Some(ms(2)));
        };
        let times = block_on(WaitTimes::measure(pin!(async {
            attempt(0, 10, 0, 5000);
            attempt(0, 100, 95_000, 3000);
            WaitTimes::count_as_retry();
            record_attempt((ms(100), ms(120)), &Err(SendError::Lost(String::new())), || None);
            attempt(130, 140, 0, 5000);
            WaitTimes::take()
        })));
        assert_eq!(times.parts(), [90, 3, 5, 2, 0, 30].map(ms));
    }
}
