//! The node's hybrid logical clock (HLC) and the physical clocks behind it.
//!
//! The clock issues no timestamp until the store has initialised it, and never issues one above the durable HLC upper
//! bound (docs/design/leases.md, 1.3). Every message and response needs a timestamp, so a store that has just
//! restarted, or whose log disk is stalled, cannot send anything. Such a store is called *unready*.
//!
//! A gateway has no store, and so no upper bound. It trusts its clock only while the nodes confirm it (verifier.rs).

mod atomic;
mod verifier;

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use flotilla_types::{ClockError, Hlc, StoreId, Timestamp, nanoseconds};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::atomic::{AtomicTimestamp, PhysicalTime};
use self::verifier::ClockVerifier;
pub use self::verifier::Unverified;

const NEVER: u64 = u64::MAX;

/// Returns an interval for periodic tasks. All intervals share one origin, so their ticks coincide and wake an idle CPU
/// only once. The first tick is immediate, and missed ticks are skipped. Must be called within a tokio runtime.
pub(crate) fn ticks(period: Duration) -> tokio::time::Interval {
    static ORIGIN: LazyLock<tokio::time::Instant> = LazyLock::new(tokio::time::Instant::now);
    let mut ticks = tokio::time::interval_at(*ORIGIN, period);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    ticks
}

/// The wall clock and the monotonic clock, read together. Comparing successive readings reveals a clock step or a
/// paused machine (docs/design/leases.md, 1.4).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Readings {
    /// Time since the Unix epoch. May step backwards.
    pub wall: Duration,
    /// Time since the clock was created at process start. Never steps.
    pub mono: Duration,
}

/// The node's HLC, limited by a durable upper bound. All threads and tasks share it, and a reading takes no lock.
#[derive(Debug)]
pub struct NodeClock {
    /// The parts of the [`Hlc`].
    last: AtomicTimestamp,
    bound: AtomicTimestamp,
    physical: PhysicalTime,
    /// On a gateway, the highest timestamp of an incoming message.
    received: AtomicTimestamp,
    max_offset: Duration,
    origin: Instant,
    /// Notified when the upper bound rises.
    bound_raised: Notify,
    /// Whether the upper bound has been raised since the process started.
    started: AtomicBool,
    /// The monotonic times, in nanoseconds, since which the clock has been untrusted and since which the log disk has
    /// been stalled. Each is [`NEVER`] while that is not the case.
    distrusted_since: AtomicU64,
    stalled_since: AtomicU64,
    /// Set only on a gateway.
    verifier: Option<Mutex<ClockVerifier>>,
    /// Artificial offset added to the wall clock, in nanoseconds. Used by tests.
    skew_ns: AtomicI64,
}

impl NodeClock {
    /// Creates a clock that issues no timestamps until its upper bound is raised. `max_offset` is the maximum tolerated
    /// offset between any two clocks in the cluster.
    #[must_use]
    pub fn new(max_offset: Duration) -> Self {
        Self {
            last: AtomicTimestamp::default(),
            bound: AtomicTimestamp::default(),
            physical: PhysicalTime::default(),
            received: AtomicTimestamp::default(),
            max_offset,
            origin: Instant::now(),
            bound_raised: Notify::new(),
            started: AtomicBool::new(false),
            distrusted_since: AtomicU64::new(NEVER),
            stalled_since: AtomicU64::new(NEVER),
            verifier: None,
            skew_ns: AtomicI64::new(0),
        }
    }

    /// Creates the clock of a gateway. It is not trusted until [`NodeClock::record_sample`] has confirmed it.
    ///
    /// An upper bound protects leases and votes across a restart. A gateway has neither, so its clock is unbounded.
    #[must_use]
    pub fn for_gateway(max_offset: Duration) -> Self {
        let clock = Self { verifier: Some(Mutex::new(ClockVerifier::new(max_offset))), ..Self::new(max_offset) };
        clock.raise_bound(Timestamp::MAX);
        clock
    }

    /// Restarts the HLC at `bound`, the upper bound persisted by the previous run, so that new timestamps exceed all
    /// earlier ones.
    pub fn start_at(&self, bound: Timestamp) {
        // In the other order, a concurrent reading could be below the bound and still be issued.
        self.last.set(bound);
        self.bound.set(bound);
        self.bound_raised.notify_waiters();
    }

    /// Returns a timestamp that may be sent to other nodes or written to disk.
    ///
    /// # Errors
    /// The timestamp would exceed the durable upper bound, because the store is starting or its log disk is stalled.
    pub fn now(&self) -> Result<Timestamp, ClockError> {
        self.step(Hlc::now)
    }

    /// Waits until the durable upper bound permits a timestamp, and returns [`NodeClock::now`].
    pub async fn wait_for_now(&self) -> Timestamp {
        loop {
            let bound_raised = self.bound_raised.notified();
            match self.now() {
                Ok(now) => return now,
                Err(_) => bound_raised.await,
            }
        }
    }

    /// Returns the current HLC value without checking the upper bound. The result must not leave the node.
    pub fn peek(&self) -> Timestamp {
        self.step(Hlc::peek)
    }

    /// Forwards the clock to the timestamp of an incoming message. Must be called before the message is processed
    /// (docs/design/leases.md, 1.2).
    ///
    /// # Errors
    /// The sender's clock is too far ahead, or `remote` exceeds this store's durable upper bound. The caller must drop
    /// the message.
    pub fn forward(&self, remote: Timestamp) -> Result<(), ClockError> {
        if self.verifier.is_some() {
            self.received.raise(remote);
        }
        self.step(|hlc, physical| hlc.forward(remote, physical))
    }

    /// Applies `change` atomically to the HLC, with the current physical time.
    fn step<T>(&self, change: impl Fn(&mut Hlc, Duration) -> T) -> T {
        let physical = self.physical_time();
        loop {
            let last = self.last.get();
            let mut hlc = Hlc::from_parts(last, self.bound.get(), self.max_offset);
            let result = change(&mut hlc, physical);
            if hlc.last() == last || self.last.replace(last, hlc.last()) {
                return result;
            }
        }
    }

    /// Raises the HLC upper bound. `bound` must already be durable.
    pub fn raise_bound(&self, bound: Timestamp) {
        self.bound.raise(bound);
        self.started.store(true, Ordering::Relaxed);
        self.bound_raised.notify_waiters();
    }

    /// Explains to an operator why [`NodeClock::now`] has failed.
    #[must_use]
    pub fn unready_reason(&self) -> &'static str {
        if self.started.load(Ordering::Relaxed) { "the store's Raft log is stalled" } else { "the store is starting" }
    }

    /// Returns the durable HLC upper bound.
    #[must_use]
    pub fn bound(&self) -> Timestamp {
        self.bound.get()
    }

    /// Returns the maximum tolerated offset between two clocks in the cluster.
    #[must_use]
    pub const fn max_offset(&self) -> Duration {
        self.max_offset
    }

    /// Returns the monotonic time since process start. It is used for pacing only; safety never depends on it
    /// (docs/design/leases.md, 1.5).
    #[must_use]
    pub fn mono(&self) -> Duration {
        self.origin.elapsed()
    }

    /// Converts a value of [`NodeClock::mono`] to an `Instant`. A value too large to represent becomes one hour from
    /// now.
    #[must_use]
    pub fn instant_of(&self, mono: Duration) -> Instant {
        self.origin.checked_add(mono).unwrap_or_else(|| Instant::now() + Duration::from_secs(3600))
    }

    /// Reads the wall clock and the monotonic clock together.
    #[must_use]
    pub fn readings(&self) -> Readings {
        self.read_with_mono(Self::wall)
    }

    /// Reads `wall` and the monotonic clock. Retries if the thread was descheduled between the two reads, which would
    /// look like a clock step.
    fn read_with_mono(&self, wall: fn(&Self) -> Duration) -> Readings {
        let read = || Readings { wall: wall(self), mono: self.mono() };
        let mut before = self.mono();
        for _ in 0..3 {
            let readings = read();
            if readings.mono - before < Duration::from_millis(2) {
                return readings;
            }
            before = readings.mono;
        }
        read()
    }

    fn physical_time(&self) -> Duration {
        self.physical.read(|| self.wall(), || self.mono())
    }

    fn wall(&self) -> Duration {
        // A wall clock set before 1970 reads as 1970. The startup wait and the comparison with peers detect that.
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let skew_ns = self.skew_ns.load(Ordering::Relaxed);
        let skew = Duration::from_nanos(skew_ns.unsigned_abs());
        if skew_ns < 0 { wall.saturating_sub(skew) } else { wall + skew }
    }

    /// Marks the clock as untrusted, or as trusted again. An untrusted clock may issue timestamps below those that
    /// other nodes have already returned to clients (docs/design/leases.md, 1.4).
    pub(crate) fn set_distrusted(&self, distrusted: bool) {
        self.distrusted_since.store(if distrusted { nanoseconds(self.mono()) } else { NEVER }, Ordering::Release);
    }

    /// Sets the monotonic time since which the log disk has been stalled, if that has stopped the clock.
    pub(crate) fn set_stalled_since(&self, since: Option<Duration>) {
        self.stalled_since.store(since.map_or(NEVER, nanoseconds), Ordering::Relaxed);
    }

    /// Returns whether a stalled log disk has stopped the clock. A start or a pause of the process does not count.
    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled_since.load(Ordering::Relaxed) != NEVER
    }

    /// Returns whether requests may take their timestamps from this clock.
    #[must_use]
    pub fn is_trusted(&self) -> bool {
        self.distrusted_since.load(Ordering::Acquire) == NEVER && self.verify().is_ok()
    }

    /// Checks that the nodes have confirmed a gateway's clock. Always succeeds on a node.
    ///
    /// # Errors
    /// Returns the reason why the gateway must not serve requests.
    pub fn verify(&self) -> Result<(), Unverified> {
        self.verifier.as_ref().map_or(Ok(()), |verifier| verifier.lock().check(self.physical_readings()))
    }

    /// Records on a gateway that `node` read `wall` from its clock, in response to a ping sent at the monotonic time
    /// `sent_at`.
    pub(crate) fn record_sample(&self, node: StoreId, sent_at: Duration, wall: Duration) {
        if let Some(verifier) = &self.verifier {
            verifier.lock().record(node, sent_at, wall, self.physical_readings());
        }
    }

    /// Returns readings of the clock that timestamps come from, which is ahead of the wall clock after a step back.
    fn physical_readings(&self) -> Readings {
        self.read_with_mono(Self::physical_time)
    }

    /// Offsets the wall clock by `skew_ns` nanoseconds from now on. For tests.
    pub fn set_skew_ns(&self, skew_ns: i64) {
        self.skew_ns.store(skew_ns, Ordering::Relaxed);
    }
}

impl flotilla_kv::Clock for NodeClock {
    fn now(&self) -> Result<Timestamp, ClockError> {
        Self::now(self)
    }

    fn unusable_for(&self) -> Option<Duration> {
        let since = self.distrusted_since.load(Ordering::Relaxed).min(self.stalled_since.load(Ordering::Relaxed));
        (since != NEVER).then(|| Self::mono(self).saturating_sub(Duration::from_nanos(since)))
    }

    fn reached_by_a_store(&self) -> Timestamp {
        // A gateway receives messages only from stores.
        if self.verifier.is_some() { self.received.get() } else { Timestamp::MAX }
    }

    fn physical(&self) -> Timestamp {
        Timestamp::from_wall(nanoseconds(self.physical_time()))
    }

    fn mono(&self) -> Duration {
        Self::mono(self)
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(time))
    }

    fn sleep_until(&self, at: Duration) -> BoxFuture<'static, ()> {
        match self.origin.checked_add(at) {
            Some(instant) => Box::pin(tokio::time::sleep_until(instant.into())),
            None => Box::pin(std::future::pending()),
        }
    }

    fn max_offset(&self) -> Duration {
        Self::max_offset(self)
    }

    fn yield_to_io(&self) -> BoxFuture<'static, ()> {
        // Tokio wakes the task only after it has polled its I/O driver.
        Box::pin(tokio::task::yield_now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_issues_no_timestamp_until_its_bound_is_raised() {
        let clock = NodeClock::new(Duration::from_millis(250));
        assert!(matches!(clock.now(), Err(ClockError::BeyondBound { .. })));
        let bound = clock.peek();
        clock.start_at(bound);
        assert!(clock.now().is_err(), "timestamps up to the bound may have been issued before the restart");
        clock.raise_bound(bound.plus(Duration::from_secs(60)));
        assert!(clock.now().unwrap() > bound);
    }

    #[test]
    fn a_gateway_does_not_take_its_own_readings_for_those_of_a_store() {
        use flotilla_kv::Clock as _;

        let clock = NodeClock::for_gateway(Duration::from_millis(250));
        let received = clock.peek();
        clock.forward(received).unwrap();
        assert!(clock.peek() > received);
        assert_eq!(clock.reached_by_a_store(), received);
    }

    #[tokio::test]
    async fn raising_the_bound_wakes_a_waiting_reader() {
        let clock = NodeClock::new(Duration::from_millis(250));
        let bound = clock.peek().plus(Duration::from_secs(60));
        let raise = async { clock.raise_bound(bound) };
        let (reading, ()) = tokio::join!(clock.wait_for_now(), raise);
        assert!(reading < bound);
    }

    #[test]
    fn concurrent_readings_are_distinct_and_above_a_received_one() {
        let clock = NodeClock::for_gateway(Duration::from_secs(3600));
        // Only the logical counter advances from here on.
        let received = clock.peek().plus(Duration::from_secs(1800));
        clock.forward(received).unwrap();
        let read = || (0..10_000).map(|_| clock.now().unwrap()).collect::<Vec<_>>();
        let each = std::thread::scope(|scope| [(); 4].map(|()| scope.spawn(read)).map(|thread| thread.join().unwrap()));
        let mut all = each.concat();
        all.sort_unstable();
        assert!(all[0] > received && all.is_sorted_by(|a, b| a < b));
    }

    #[test]
    fn timestamps_increase_when_the_wall_clock_steps_back() {
        let clock = NodeClock::new(Duration::from_millis(250));
        clock.raise_bound(Timestamp::MAX);
        let before = clock.now().unwrap();
        clock.set_skew_ns(-3_600_000_000_000);
        assert!(clock.now().unwrap() > before);
        let readings = clock.readings();
        assert!(Timestamp::from_wall(nanoseconds(readings.wall)) < before);
    }
}
