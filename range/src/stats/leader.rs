//! The statistics that a replica keeps for one term of leadership, and what follows from them: when the range is
//! measured, which split is advised, and whether writes are throttled.
//!
//! A range is measured when its size is unknown, after GC removed much of it, and when it passes the size limit. While
//! it stays above the limit, it is measured again each time it has grown by half. The bytes scanned are therefore
//! proportional to the bytes written.

use std::time::Duration;

use flotilla_types::{Command, KeySpan, Keyspace, RangeLoad, RangeSettings, RateLimiter, SplitAdvice, StoreId, keys};

use super::load::LoadMeter;
use super::measure::Measurement;
use super::sampler::LoadSplitter;
use super::size::{LockSize, SizeEstimate};

/// Writes are throttled at this many times the size limit, but not below `THROTTLE_BYTES_MIN`. A smaller range does no
/// harm, and with a tiny limit a bulk load would spend nearly all of its time waiting for the driver's next poll.
const THROTTLE_AT_LIMITS: u64 = 4;
const THROTTLE_BYTES_MIN: u64 = 16 << 20;
/// The bytes per second that a throttled range accepts. It is not zero, so that writes never depend on the driver.
const THROTTLED_BYTES_PER_SECOND: u64 = 1 << 20;
/// A throttled range accumulates credit for at most this long. It is also the retry delay of a rejected write.
pub(crate) const THROTTLE_BURST: Duration = Duration::from_millis(200);
/// The longest time for which one large write holds back the next, so that its retries stay within usual deadlines.
const THROTTLE_DELAY_MAX: Duration = Duration::from_secs(2);
/// The pause after a measurement has failed.
const MEASURE_RETRY_AFTER: Duration = Duration::from_secs(60);

/// The size and load above which a range should be split.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SplitLimits {
    pub(crate) bytes: u64,
    /// Requests per second, or 0 for no limit.
    pub(crate) requests: u32,
}

impl SplitLimits {
    pub(crate) const NONE: Self = Self { bytes: u64::MAX, requests: 0 };

    pub(crate) const fn of(settings: &RangeSettings) -> Self {
        Self { bytes: settings.range_max_bytes, requests: settings.load_split_requests }
    }

    /// Returns the limits for the range with `span`. Meta1 has none, because addressing has only two levels. Nor has
    /// the system range: it stays small, and the placement driver runs on its leader.
    pub(crate) fn for_span(self, span: &KeySpan) -> Self {
        if matches!(span.start.keyspace(), Keyspace::Meta1 | Keyspace::System) { Self::NONE } else { self }
    }
}

/// A measurement in progress.
#[derive(Debug)]
struct Measuring {
    number: u64,
    /// The bytes of the versions written since its engine snapshot was taken, and the locks written and released.
    written: u64,
    locks: LockSize,
    released: u64,
}

/// A leader's statistics. A split or a merge replaces them, because they describe the former span.
#[derive(Debug)]
pub(crate) struct LeaderStats {
    load: LoadMeter,
    splitter: LoadSplitter,
    measuring: Option<Measuring>,
    measure_not_before: Duration,
    /// The result of the last measurement, if it exceeded the limit and GC has removed nothing since.
    measured_oversize: Option<u64>,
    size_advice: Option<SplitAdvice>,
    /// The bytes written since these statistics began or the size limit changed.
    grown: u64,
    /// Limits the writes while the range is throttled.
    throttle: RateLimiter,
}

impl LeaderStats {
    pub(crate) fn new(mono: Duration) -> Self {
        Self {
            load: LoadMeter::new(mono),
            splitter: LoadSplitter::default(),
            measuring: None,
            measure_not_before: mono,
            measured_oversize: None,
            size_advice: None,
            grown: 0,
            throttle: RateLimiter::starting_at(mono),
        }
    }

    // Load.

    pub(crate) fn record_request(&mut self, span: &KeySpan, gateway: StoreId, command: &Command) {
        // An etcd sequencer moves with the leader of its log, so its appends must not keep that leader in place.
        let is_from_sequencer = !matches!(command, Command::Read { .. }) && keys::is_in_etcd_log(span);
        self.load.record_request((!is_from_sequencer).then_some(gateway));
        self.splitter.record(command);
    }

    /// Records the bytes of commands that were appended to the log.
    pub(crate) const fn record_proposed(&mut self, bytes: u64) {
        self.load.record_written(bytes);
    }

    /// Updates the rates and the advice by load at the end of an interval of length `interval`.
    pub(crate) fn end_interval(&mut self, span: &KeySpan, limits: SplitLimits, interval: Duration, mono: Duration) {
        self.load.end_interval(interval, mono);
        self.splitter.update(span, self.load.request_rates(), limits.requests, mono);
    }

    pub(crate) fn load(&self) -> Option<RangeLoad> {
        self.load.load()
    }

    pub(crate) fn gateways(&self) -> Vec<(StoreId, f32)> {
        self.load.gateways()
    }

    // Size.

    /// Records an entry that has written versions of `bytes` and `locks`, and has `released` a number of locks.
    pub(crate) const fn on_written(&mut self, bytes: u64, locks: LockSize, released: u64) {
        self.grown += bytes + locks.bytes;
        if let Some(measuring) = &mut self.measuring {
            measuring.written += bytes;
            measuring.locks.add(locks);
            measuring.released += released;
        }
    }

    /// Records that the GC threshold was raised, which makes earlier measurements too high.
    pub(crate) const fn on_collected(&mut self) {
        (self.measuring, self.measured_oversize) = (None, None);
    }

    pub(crate) fn on_size_limit_changed(&mut self) {
        (self.measuring, self.measured_oversize, self.size_advice, self.grown) = (None, None, None, 0);
    }

    /// Returns whether a measurement should be started now.
    pub(crate) fn wants_measurement(&self, size: &SizeEstimate, limits: SplitLimits, mono: Duration) -> bool {
        self.measuring.is_none() && mono >= self.measure_not_before && self.is_outdated(size, limits)
    }

    fn is_outdated(&self, size: &SizeEstimate, limits: SplitLimits) -> bool {
        let measure_above = self.measured_oversize.map_or(limits.bytes, |bytes| bytes.saturating_add(bytes / 2));
        !size.is_reliable() || size.bytes().is_some_and(|bytes| bytes > measure_above)
    }

    pub(crate) const fn start_measurement(&mut self, number: u64) {
        self.measuring = Some(Measuring { number, written: 0, locks: LockSize { count: 0, bytes: 0 }, released: 0 });
    }

    /// Takes the result of a measurement, and returns the current size and the locks in it. Returns `None` if the
    /// measurement failed or is obsolete.
    pub(crate) fn finish_measurement(
        &mut self,
        number: u64,
        result: Option<Measurement>,
        limits: SplitLimits,
        mono: Duration,
    ) -> Option<(u64, LockSize)> {
        let measuring = self.measuring.take_if(|measuring| measuring.number == number)?;
        let Some(Measurement { bytes, mut locks, advice, .. }) = result else {
            self.measure_not_before = mono + MEASURE_RETRY_AFTER;
            return None;
        };
        (self.measured_oversize, self.size_advice) = ((bytes > limits.bytes).then_some(bytes), advice);
        locks.add(measuring.locks);
        let freed = locks.release(measuring.released);
        Some((bytes + measuring.written + measuring.locks.bytes - freed, locks))
    }

    // Consequences.

    /// Returns the advice that currently applies. Advice with split keys comes first.
    pub(crate) fn advice(&self, size: &SizeEstimate, limits: SplitLimits) -> Option<&SplitAdvice> {
        let by_size = self.size_advice.as_ref().filter(|_| size.bytes().is_some_and(|bytes| bytes > limits.bytes));
        match (by_size, self.splitter.advice()) {
            (Some(SplitAdvice::LargeKey(_)), by_load @ Some(SplitAdvice::Load(_))) => by_load,
            (by_size, by_load) => by_size.or(by_load),
        }
    }

    /// Returns whether writes outrun splits: the range is several times too large, a split would help, and the range
    /// has doubled since the last split, election or change of the limit. The last condition exempts a range that is
    /// large only because the limit was lowered.
    pub(crate) fn is_throttled(&self, size: &SizeEstimate, limits: SplitLimits) -> bool {
        let bytes = size.bytes().unwrap_or(self.grown);
        bytes >= limits.bytes.saturating_mul(THROTTLE_AT_LIMITS).max(THROTTLE_BYTES_MIN)
            && self.grown >= bytes / 2
            && !matches!(self.size_advice, Some(SplitAdvice::LargeKey(_)))
    }

    /// Returns whether a throttled range accepts a write of `bytes` now, and if so charges it to a token bucket.
    pub(crate) fn admit_throttled(&mut self, bytes: usize, mono: Duration) -> bool {
        if mono < self.throttle.ready_at() {
            return false;
        }
        let cost = RateLimiter::cost(bytes as u64, THROTTLED_BYTES_PER_SECOND).min(THROTTLE_DELAY_MAX);
        self.throttle.charge(cost, THROTTLE_BURST, mono);
        true
    }

    /// Returns whether nothing here changes until the range receives a request or applies an entry.
    pub(crate) fn is_settled(&self, size: &SizeEstimate, limits: SplitLimits) -> bool {
        self.load.is_idle() && self.measuring.is_none() && !self.is_outdated(size, limits)
    }
}
