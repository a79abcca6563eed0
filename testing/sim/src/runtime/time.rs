//! Virtual time and simulated clocks.
//!
//! [`Time`] is the true time, which only the event queue advances. It also serves as every node's monotonic clock. Each
//! machine has its own [`WallClock`], which faults can step, drift or freeze, and each running node derives its HLC
//! from that wall clock ([`NodeClock`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_kv::Clock;
use flotilla_types::{ClockError, Hlc, Timestamp, nanoseconds};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::BoxFuture;
use parking_lot::Mutex;

/// Maximum clock offset that the simulated cluster is configured to tolerate.
pub(crate) const MAX_OFFSET: Duration = Duration::from_millis(250);

/// Wall clock reading at the start of every run, as a realistic offset from the Unix epoch.
pub(crate) const START: Duration = Duration::from_secs(1_700_000_000);

type Timers = BTreeMap<(Duration, u64), oneshot::Sender<()>>;

/// The true time since the start of the run, and the pending timers.
#[derive(Debug, Default)]
pub(crate) struct Time {
    nanoseconds: AtomicU64,
    /// The last timer's sequence number, and the timers by (deadline, sequence number).
    timers: Mutex<(u64, Timers)>,
}

impl Time {
    pub(crate) fn now(&self) -> Duration {
        Duration::from_nanos(self.nanoseconds.load(Ordering::Relaxed))
    }

    pub(crate) fn set(&self, now: Duration) {
        self.nanoseconds.store(nanoseconds(now), Ordering::Relaxed);
    }

    /// Returns the deadline of the earliest timer, after discarding cancelled timers ahead of it.
    pub(crate) fn next_timer(&self) -> Option<Duration> {
        let mut timers = self.timers.lock();
        while timers.1.first_key_value().is_some_and(|(_, sleeper)| sleeper.is_canceled()) {
            timers.1.pop_first();
        }
        timers.1.first_key_value().map(|((at, _), _)| *at)
    }

    /// Fires all timers that are due.
    pub(crate) fn fire(&self) {
        let now = self.now();
        let mut timers = self.timers.lock();
        while timers.1.first_key_value().is_some_and(|((at, _), _)| *at <= now) {
            if let Some((_, sleeper)) = timers.1.pop_first() {
                // The send fails only if the sleep was cancelled.
                let _ = sleeper.send(());
            }
        }
    }

    pub(crate) fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        let (sleeper, woken) = oneshot::channel();
        let mut timers = self.timers.lock();
        timers.0 += 1;
        let seq = timers.0;
        timers.1.insert((self.now() + time, seq), sleeper);
        woken.map(drop).boxed()
    }
}

/// A machine's wall clock, which can be stepped and can run at the wrong rate.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct WallClock {
    /// The clock's reading at true time `set_at`.
    reading: Duration,
    set_at: Duration,
    /// Speed relative to true time: 1 for an accurate clock, 0 for a frozen one.
    rate: f64,
}

impl Default for WallClock {
    fn default() -> Self {
        Self { reading: START, set_at: Duration::ZERO, rate: 1.0 }
    }
}

impl WallClock {
    pub(crate) fn read(&self, time: Duration) -> Duration {
        self.reading + (time.saturating_sub(self.set_at)).mul_f64(self.rate)
    }

    /// Changes the rate from true time `time` on, without a jump in the reading.
    pub(crate) fn set_rate(&mut self, time: Duration, rate: f64) {
        *self = Self { reading: self.read(time), set_at: time, rate };
    }

    /// Steps the clock by `by_ms` milliseconds, backwards if negative.
    pub(crate) fn step(&mut self, time: Duration, by_ms: i64) {
        let by = Duration::from_millis(by_ms.unsigned_abs());
        let reading = self.read(time);
        let reading = if by_ms < 0 { reading.saturating_sub(by) } else { reading + by };
        *self = Self { reading, set_at: time, rate: self.rate };
    }

    /// Resets the clock to the true time and the correct rate.
    pub(crate) fn reset(&mut self, time: Duration) {
        *self = Self { reading: START + time, set_at: time, rate: 1.0 };
    }
}

/// A node's hybrid logical clock, shared by its store and its router.
#[derive(Debug)]
pub(crate) struct NodeClock {
    time: Arc<Time>,
    wall: Arc<Mutex<WallClock>>,
    hlc: Mutex<Hlc>,
    /// While set, the router gets no timestamps: a store that distrusts its clock serves no clients
    /// (docs/design/leases.md, 1.4).
    suspended_since: Mutex<Option<Duration>>,
    /// The latest result of `Liveness::log_stalled_since`.
    stalled_since: Mutex<Option<Duration>>,
}

impl NodeClock {
    pub(crate) fn new(time: Arc<Time>, wall: Arc<Mutex<WallClock>>, bound: Timestamp) -> Self {
        let hlc = Mutex::new(Hlc::starting_at(bound, MAX_OFFSET));
        Self { time, wall, hlc, suspended_since: Mutex::default(), stalled_since: Mutex::default() }
    }

    pub(crate) fn physical(&self) -> Duration {
        self.wall.lock().read(self.time.now())
    }

    /// Returns an HLC reading that may be sent to other nodes. Fails if it exceeds the durable upper bound.
    pub(crate) fn reading(&self) -> Result<Timestamp, ClockError> {
        self.hlc.lock().now(self.physical())
    }

    /// Returns an HLC reading without checking the upper bound. It must not leave the store.
    pub(crate) fn peek(&self) -> Timestamp {
        self.hlc.lock().peek(self.physical())
    }

    pub(crate) fn forward(&self, remote: Timestamp) -> Result<(), ClockError> {
        self.hlc.lock().forward(remote, self.physical())
    }

    pub(crate) fn raise_bound(&self, bound: Timestamp) {
        self.hlc.lock().raise_bound(bound);
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.suspended_since.lock().is_some()
    }

    pub(crate) fn suspend(&self, suspended: bool) {
        *self.suspended_since.lock() = suspended.then(|| self.time.now());
    }

    pub(crate) fn set_stalled_since(&self, since: Option<Duration>) {
        *self.stalled_since.lock() = since;
    }
}

impl Clock for NodeClock {
    fn now(&self) -> Result<Timestamp, ClockError> {
        if self.is_suspended() {
            let mut hlc = self.hlc.lock();
            let reading = hlc.peek(self.physical());
            return Err(ClockError::BeyondBound { reading, bound: hlc.bound() });
        }
        self.reading()
    }

    fn unusable_for(&self) -> Option<Duration> {
        let since = [*self.suspended_since.lock(), *self.stalled_since.lock()].into_iter().flatten().min()?;
        Some(self.time.now().saturating_sub(since))
    }

    fn physical(&self) -> Timestamp {
        Timestamp::from_wall(nanoseconds(Self::physical(self)))
    }

    fn mono(&self) -> Duration {
        self.time.now()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        self.time.sleep(time)
    }

    fn max_offset(&self) -> Duration {
        MAX_OFFSET
    }
}
