//! Latency histograms and error counts of a run, in total and per second.
//!
//! Only successful operations contribute to latencies. Clients write to several [`Recorder`]s, which are merged when
//! the run ends.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::milliseconds;
use hdrhistogram::Histogram;
use parking_lot::MutexGuard;
use serde::{Deserialize, Serialize};

use crate::error::TargetError;

/// Upper bound of the histograms, in microseconds. Higher latencies are recorded as this value.
const LATENCY_MAX: u64 = 600_000_000;
/// Quantiles to report. A quantile is omitted if there are too few samples for it.
const QUANTILES: [f64; 14] =
    [0.0, 0.1, 0.25, 0.5, 0.75, 0.9, 0.95, 0.99, 0.995, 0.999, 0.9995, 0.9999, 0.99999, 0.999_999];

/// The type of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum OpKind {
    Get,
    Put,
    Insert,
    Scan,
    /// A read-modify-write transaction.
    Modify,
    Increment,
    /// A transfer between two bank accounts.
    Transfer,
    /// A check of the bank's total balance.
    Check,
    /// A one-shot transaction.
    Transact,
    /// An interactive transaction with random steps.
    Interactive,
    /// A put, until its event reaches a watcher.
    Event,
    // The transactions of TPC-C.
    NewOrder,
    Payment,
    OrderStatus,
    Delivery,
    StockLevel,
}

impl OpKind {
    pub(crate) const ALL: [Self; 16] = [
        Self::Get,
        Self::Put,
        Self::Insert,
        Self::Scan,
        Self::Modify,
        Self::Increment,
        Self::Transfer,
        Self::Check,
        Self::Transact,
        Self::Interactive,
        Self::Event,
        Self::NewOrder,
        Self::Payment,
        Self::OrderStatus,
        Self::Delivery,
        Self::StockLevel,
    ];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::Insert => "insert",
            Self::Scan => "scan",
            Self::Modify => "modify",
            Self::Increment => "increment",
            Self::Transfer => "transfer",
            Self::Check => "check",
            Self::Transact => "transact",
            Self::Interactive => "interactive",
            Self::Event => "event",
            Self::NewOrder => "new_order",
            Self::Payment => "payment",
            Self::OrderStatus => "order_status",
            Self::Delivery => "delivery",
            Self::StockLevel => "stock_level",
        }
    }
}

/// The result of one operation.
pub(crate) struct OpResult {
    pub(crate) kind: OpKind,
    /// Number of times that the transaction restarted.
    pub(crate) restarts: u64,
    pub(crate) result: Result<(), TargetError>,
}

impl OpResult {
    /// Creates the result of an operation without restarts.
    pub(crate) fn plain<T, E: Into<TargetError>>(kind: OpKind, result: Result<T, E>) -> Self {
        Self { kind, restarts: 0, result: result.map(|_| ()).map_err(Into::into) }
    }

    /// Creates the result of a transaction that took `attempts` attempts.
    pub(crate) fn transaction<T, E: Into<TargetError>>(kind: OpKind, attempts: u64, result: Result<T, E>) -> Self {
        Self { restarts: attempts.saturating_sub(1), ..Self::plain(kind, result) }
    }
}

/// Accumulates the latencies and errors of a group of clients.
pub(crate) struct Recorder {
    latencies: BTreeMap<OpKind, Histogram<u64>>,
    /// Number of transaction restarts.
    restarts: BTreeMap<OpKind, u64>,
    /// Number of failed operations by error code, over all kinds.
    pub(crate) errors: BTreeMap<String, u64>,
    /// Number of operations that the target rejected because it was overloaded.
    pub(crate) rejected: u64,
    /// Number of operations that never started, because no client became free before their timeout or the end of the
    /// run.
    pub(crate) unsent: u64,
    /// Successful operations, indexed by the second in which they finished.
    seconds: Vec<SecondBucket>,
}

/// The operations that succeeded within one second.
struct SecondBucket {
    /// Latencies of all kinds, in microseconds.
    latencies: Histogram<u64>,
    /// The longest interval without a success that ended in this second.
    pause: Duration,
}

impl SecondBucket {
    fn new() -> Self {
        Self { latencies: histogram(2), pause: Duration::ZERO }
    }

    fn merge(&mut self, other: &Self) {
        // Cannot fail: both histograms have the same bounds.
        let _ = self.latencies.add(&other.latencies);
        self.pause = self.pause.max(other.pause);
    }
}

impl Recorder {
    pub(crate) fn new() -> Self {
        Self {
            latencies: BTreeMap::new(),
            restarts: BTreeMap::new(),
            errors: BTreeMap::new(),
            rejected: 0,
            unsent: 0,
            seconds: Vec::new(),
        }
    }

    /// Records a finished operation. `at` is its end time relative to the start of the measurement, and `pause` is the
    /// time since the previous success of any client.
    pub(crate) fn add(&mut self, op: &OpResult, latency: Duration, at: Duration, pause: Duration) {
        *self.restarts.entry(op.kind).or_default() += op.restarts;
        if let Err(error) = &op.result {
            if error.is_overload() {
                self.rejected += 1;
                return;
            }
            *self.errors.entry(error.code()).or_default() += 1;
            return;
        }
        let micros = u64::try_from(latency.as_micros()).unwrap_or(LATENCY_MAX);
        self.histogram(op.kind).saturating_record(micros.max(1));
        let second = usize::try_from(at.as_secs()).unwrap_or(usize::MAX);
        while self.seconds.len() <= second {
            self.seconds.push(SecondBucket::new());
        }
        let bucket = &mut self.seconds[second];
        bucket.latencies.saturating_record(micros.max(1));
        bucket.pause = bucket.pause.max(pause);
    }

    /// Adds the contents of `other`.
    pub(crate) fn merge(&mut self, other: &Self) {
        for (kind, histogram) in &other.latencies {
            // Cannot fail: both histograms have the same bounds.
            let _ = self.histogram(*kind).add(histogram);
        }
        for (kind, count) in &other.restarts {
            *self.restarts.entry(*kind).or_default() += count;
        }
        for (reason, count) in &other.errors {
            *self.errors.entry(reason.clone()).or_default() += count;
        }
        self.rejected += other.rejected;
        self.unsent += other.unsent;
        self.seconds.resize_with(self.seconds.len().max(other.seconds.len()), SecondBucket::new);
        self.seconds.iter_mut().zip(&other.seconds).for_each(|(second, bucket)| second.merge(bucket));
    }

    /// Returns the combined statistics of `recorders` for one second, and their total error count.
    pub(crate) fn progress<'a>(
        recorders: impl Iterator<Item = MutexGuard<'a, Self>>,
        second: usize,
    ) -> (SecondStats, u64) {
        let (mut all, mut errors) = (SecondBucket::new(), 0);
        for recorder in recorders {
            errors += recorder.errors.values().sum::<u64>();
            recorder.seconds.get(second).into_iter().for_each(|bucket| all.merge(bucket));
        }
        (SecondStats::from(&all), errors)
    }

    /// Returns the number of successful operations, excluding invariant checks, which are not part of the load.
    pub(crate) fn count(&self) -> u64 {
        self.latencies.iter().filter(|(kind, _)| **kind != OpKind::Check).map(|(_, latencies)| latencies.len()).sum()
    }

    /// Returns the kinds of which at least one operation succeeded.
    pub(crate) fn kinds(&self) -> impl Iterator<Item = OpKind> {
        self.latencies.keys().copied()
    }

    /// Returns statistics for each complete second of `duration`. Operations that finished later are left out.
    pub(crate) fn timeline(&self, duration: Duration) -> Vec<SecondStats> {
        let second = |number: u64| {
            let bucket = usize::try_from(number).ok().and_then(|number| self.seconds.get(number));
            bucket.map_or_else(SecondStats::default, SecondStats::from)
        };
        (0..duration.as_secs()).map(second).collect()
    }

    /// Returns the statistics of one kind over `duration`, or `None` if no such operation succeeded.
    pub(crate) fn latency(&self, kind: OpKind, duration: Duration) -> Option<LatencyStats> {
        let histogram = self.latencies.get(&kind).filter(|histogram| !histogram.is_empty())?;
        Some(LatencyStats {
            kind,
            operations: histogram.len(),
            restarts_per_operation: self.restarts.get(&kind).copied().unwrap_or_default() as f64
                / histogram.len() as f64,
            per_second: histogram.len() as f64 / duration.as_secs_f64(),
            mean_us: histogram.mean(),
            p50_us: histogram.value_at_quantile(0.5),
            p90_us: histogram.value_at_quantile(0.9),
            p99_us: histogram.value_at_quantile(0.99),
            p999_us: histogram.value_at_quantile(0.999),
            max_us: histogram.max(),
            quantiles: QUANTILES
                .into_iter()
                .filter(|quantile| (1.0 - quantile) * histogram.len() as f64 >= 1.0)
                .map(|quantile| (quantile, histogram.value_at_quantile(quantile)))
                .collect(),
        })
    }

    fn histogram(&mut self, kind: OpKind) -> &mut Histogram<u64> {
        self.latencies.entry(kind).or_insert_with(|| histogram(3))
    }
}

/// Creates a latency histogram with `digits` significant decimal digits.
pub(crate) fn histogram(digits: u8) -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_MAX, digits)
        .expect("the histogram's bounds and precision are valid constants")
}

/// Statistics of one second of a run.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct SecondStats {
    pub(crate) operations: u64,
    pub(crate) p50_us: u64,
    pub(crate) p99_us: u64,
    /// The longest interval without a success that ended in this second.
    pub(crate) pause_ms: u64,
}

impl From<&SecondBucket> for SecondStats {
    fn from(SecondBucket { latencies, pause }: &SecondBucket) -> Self {
        Self {
            operations: latencies.len(),
            p50_us: latencies.value_at_quantile(0.5),
            p99_us: latencies.value_at_quantile(0.99),
            pause_ms: milliseconds(*pause),
        }
    }
}

/// Throughput and latency of one kind of operation.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LatencyStats {
    pub(crate) kind: OpKind,
    pub(crate) operations: u64,
    /// Mean number of transaction restarts per successful operation.
    pub(crate) restarts_per_operation: f64,
    pub(crate) per_second: f64,
    pub(crate) mean_us: f64,
    pub(crate) p50_us: u64,
    pub(crate) p90_us: u64,
    pub(crate) p99_us: u64,
    pub(crate) p999_us: u64,
    pub(crate) max_us: u64,
    /// Pairs of a quantile (0 to 1) and its latency in microseconds.
    pub(crate) quantiles: Vec<(f64, u64)>,
}
