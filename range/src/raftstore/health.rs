//! Store-wide conditions that the I/O layer reports, and their consequences for leadership.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A store that stays suspended for this long transfers its leaderships, so that its peers can serve the ranges.
const TRANSFER_AFTER_SUSPENSION: Duration = Duration::from_secs(5);
/// Loads and streamed writes yield for `YIELD_TIME` after the store has received this many foreground requests within
/// `REQUEST_PERIOD`. That is far more than the polls and heartbeats of an idle cluster.
const MANY_REQUESTS: u64 = 100;
const REQUEST_PERIOD: Duration = Duration::from_millis(250);
const YIELD_TIME: Duration = Duration::from_secs(1);

/// The latest reported condition of the store.
#[derive(Debug, Default)]
pub(super) struct StoreHealth {
    suspension: Option<Suspension>,
    draining: bool,
    is_out_of_service: bool,
    /// See `Event::DiskHeadroom`.
    disk_headroom: Option<u64>,
    /// The engine's backlog, in percent of the level at which it stalls writes.
    backlog: u8,
    requests: Arc<RequestCount>,
    /// The foreground requests of this iteration, which are not in `requests` yet.
    new_requests: u64,
    /// Whether this iteration has received a request from a client.
    has_client_request: bool,
}

/// Counts the foreground requests of all shards in periods. Times are monotonic, in nanoseconds. Shards that start a
/// period at the same instant may lose a few requests.
#[derive(Debug, Default)]
pub(super) struct RequestCount {
    count: AtomicU64,
    period_end: AtomicU64,
    is_high_until: AtomicU64,
    /// The time of the latest request from a client, or zero if there was none.
    last_from_client: AtomicU64,
}

#[derive(Debug)]
struct Suspension {
    /// When the store starts to transfer its leaderships.
    transfer_at: Duration,
    /// Whether the sleeping leaders have been woken for the transfer.
    leaders_woken: bool,
}

impl StoreHealth {
    pub(super) fn new(requests: Arc<RequestCount>) -> Self {
        Self { requests, ..Self::default() }
    }

    pub(super) fn set_suspended(&mut self, suspended: bool, mono: Duration) {
        let transfer_at = mono + TRANSFER_AFTER_SUSPENSION;
        self.suspension = suspended.then_some(Suspension { transfer_at, leaders_woken: false });
    }

    pub(super) const fn is_suspended(&self) -> bool {
        self.suspension.is_some()
    }

    pub(super) fn start_draining(&mut self) {
        self.draining = true;
    }

    /// Returns true if the store has only now gone out of service.
    pub(super) const fn set_out_of_service(&mut self, is_out_of_service: bool) -> bool {
        !std::mem::replace(&mut self.is_out_of_service, is_out_of_service) && is_out_of_service
    }

    pub(super) fn set_disk_headroom(&mut self, headroom: Option<u64>) {
        self.disk_headroom = headroom;
    }

    pub(super) const fn disk_headroom(&self) -> Option<u64> {
        self.disk_headroom
    }

    pub(super) const fn is_disk_full(&self) -> bool {
        self.disk_headroom.is_some()
    }

    pub(super) fn set_backlog(&mut self, percent: u8) {
        self.backlog = percent;
    }

    pub(super) const fn backlog(&self) -> u8 {
        self.backlog
    }

    pub(super) const fn count_foreground_request(&mut self) {
        self.new_requests += 1;
    }

    pub(super) const fn record_client_request(&mut self) {
        self.has_client_request = true;
    }

    pub(super) fn last_client_request(&self) -> Option<Duration> {
        let at = self.requests.last_from_client.load(Ordering::Relaxed);
        (at != 0).then(|| Duration::from_nanos(at))
    }

    /// Adds the iteration's requests to those of the store.
    pub(super) fn finish_iteration(&mut self, mono: Duration) {
        let (requests, new) = (&self.requests, std::mem::take(&mut self.new_requests));
        if std::mem::take(&mut self.has_client_request) {
            requests.last_from_client.store(nanos(mono), Ordering::Relaxed);
        }
        if new == 0 {
            return;
        }
        if nanos(mono) >= requests.period_end.load(Ordering::Relaxed) {
            requests.count.store(0, Ordering::Relaxed);
            requests.period_end.store(nanos(mono + REQUEST_PERIOD), Ordering::Relaxed);
        }
        let before = requests.count.fetch_add(new, Ordering::Relaxed);
        if before < MANY_REQUESTS && before + new >= MANY_REQUESTS {
            requests.is_high_until.store(nanos(mono + YIELD_TIME), Ordering::Relaxed);
        }
    }

    pub(super) fn has_many_requests(&self, mono: Duration) -> bool {
        nanos(mono) < self.requests.is_high_until.load(Ordering::Relaxed)
    }

    pub(super) const fn may_campaign(&self) -> bool {
        !self.is_suspended() && !self.draining
    }

    /// Returns whether the store's leaders must transfer leadership to other stores.
    pub(super) fn must_transfer_leadership(&self, mono: Duration) -> bool {
        self.draining
            || self.is_out_of_service
            || self.suspension.as_ref().is_some_and(|suspension| suspension.transfer_at <= mono)
    }

    /// Returns true once per suspension, when it has lasted so long that sleeping leaders must wake for the transfer.
    pub(super) fn take_leader_wakeup(&mut self, mono: Duration) -> bool {
        let expired = self.suspension.as_mut().filter(|suspension| suspension.transfer_at <= mono);
        expired.is_some_and(|suspension| !std::mem::replace(&mut suspension.leaders_woken, true))
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.suspension.as_ref().filter(|suspension| !suspension.leaders_woken).map(|suspension| suspension.transfer_at)
    }
}

const fn nanos(time: Duration) -> u64 {
    time.as_nanos() as u64
}
