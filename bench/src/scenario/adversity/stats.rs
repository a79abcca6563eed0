//! Derives the statistics of each phase and each second from the history.
//!
//! Latencies and errors count for the period in which an operation was scheduled, and throughput for the period in
//! which it ended. Latency is measured from the scheduled start, and includes failed operations.
//!
//! A *gap* is the time between two consecutive successful reads, or two consecutive successful writes, of one range.
//! Available ranges therefore cannot hide an unavailable one, and reads cannot hide that a range accepts no writes.

use std::ops::Range;
use std::time::Duration;

use flotilla_types::milliseconds;
use serde::Serialize;

use super::phases::FinishedPhase;
use super::workload::Operation;
use crate::args::Phase;
use crate::runner::record::{OpKind, histogram};

/// A period of time, relative to the start of the run.
type Period = Range<Duration>;

/// The statistics of one period.
#[derive(Debug, Serialize)]
pub(super) struct Stats {
    pub(super) start_seconds: f64,
    pub(super) seconds: f64,
    pub(super) operations_per_second: f64,
    pub(super) p50_us: u64,
    pub(super) p99_us: u64,
    pub(super) max_us: u64,
    /// Number of operations that failed after the SDK's retries.
    pub(super) errors: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) first_error: Option<String>,
    /// The greatest length that a gap reached during the period, even if it began earlier.
    pub(super) longest_gap_ms: u64,
}

/// The results of one phase.
#[derive(Debug, Serialize)]
pub(super) struct PhaseStats {
    pub(super) phase: Phase,
    /// See [`FinishedPhase::observed`].
    pub(super) observed: String,
    #[serde(flatten)]
    pub(super) stats: Stats,
}

/// Returns the statistics of each phase and of each complete second. `history` must be ordered by end time.
pub(super) fn summarize(
    history: &[Operation],
    ranges: u64,
    phases: Vec<FinishedPhase>,
) -> (Vec<PhaseStats>, Vec<Stats>) {
    let (gaps, seconds) = (gaps(history, ranges), phases.last().map_or(0, |last| last.period.end.as_secs()));
    let stats = |period| Stats::new(history, &gaps, &period);
    let phase = |FinishedPhase { phase, period, observed }| PhaseStats { phase, observed, stats: stats(period) };
    let second = |second| stats(Duration::from_secs(second)..Duration::from_secs(second + 1));
    (phases.into_iter().map(phase).collect(), (0..seconds).map(second).collect())
}

/// Returns the gaps of all ranges, including those before the first success and after the last one.
fn gaps(history: &[Operation], ranges: u64) -> Vec<Period> {
    assert!(history.is_sorted_by_key(|operation| operation.ended), "the history must be ordered by end time");
    let (mut gaps, mut last_success) = (Vec::new(), vec![[Duration::ZERO; 2]; ranges as usize]);
    for operation in history.iter().filter(|operation| operation.failure.is_none()) {
        for range in &operation.ranges {
            let last = &mut last_success[*range as usize][usize::from(operation.kind == OpKind::Get)];
            gaps.push(std::mem::replace(last, operation.ended)..operation.ended);
        }
    }
    gaps.extend(last_success.into_iter().flatten().map(|last| last..Duration::MAX));
    gaps
}

impl Stats {
    fn new(history: &[Operation], gaps: &[Period], period: &Period) -> Self {
        let (mut latencies, mut failures, mut succeeded) = (histogram(3), Vec::new(), 0);
        for Operation { scheduled, ended, failure, .. } in history {
            succeeded += u64::from(failure.is_none() && period.contains(ended));
            if period.contains(scheduled) {
                latencies.saturating_record(ended.saturating_sub(*scheduled).as_micros() as u64);
                failures.extend(failure);
            }
        }
        let overlapping = gaps.iter().filter(|gap| gap.start < period.end && gap.end > period.start);
        let longest_gap = overlapping.map(|gap| gap.end.min(period.end) - gap.start).max();
        let seconds = (period.end - period.start).as_secs_f64();
        Self {
            start_seconds: period.start.as_secs_f64(),
            seconds,
            operations_per_second: succeeded as f64 / seconds,
            p50_us: latencies.value_at_quantile(0.5),
            p99_us: latencies.value_at_quantile(0.99),
            max_us: latencies.max(),
            errors: failures.len() as u64,
            first_error: failures.first().map(|failure| failure.message.clone()),
            longest_gap_ms: milliseconds(longest_gap.unwrap_or_default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the statistics of the first three periods of ten seconds.
    fn periods(history: &[Operation]) -> [Stats; 3] {
        let period = |start| Duration::from_secs(start)..Duration::from_secs(start + 10);
        [0, 10, 20].map(|start| Stats::new(history, &gaps(history, 2), &period(start)))
    }

    /// Returns one get and one put per second for each of two ranges. The puts to one range fail during `outage`.
    fn history(outage: Range<u64>) -> Vec<Operation> {
        let second = |second| {
            let [put, get] = [OpKind::Put, OpKind::Get].map(|kind| Operation::at_second(second, kind, &[0]));
            let [other_put, other_get] =
                [OpKind::Put, OpKind::Get].map(|kind| Operation::at_second(second, kind, &[1]));
            [if outage.contains(&second) { put.failed(false) } else { put }, get, other_put, other_get]
        };
        (0..30).flat_map(second).collect()
    }

    #[test]
    fn reads_and_other_ranges_do_not_hide_a_range_that_accepts_no_writes() {
        let found = periods(&history(12..16)).map(|stats| (stats.longest_gap_ms, stats.errors));
        assert_eq!(found, [(1_000, 0), (5_000, 4), (1_000, 0)]);
    }

    #[test]
    fn gap_that_never_ends_grows_in_every_period() {
        assert_eq!(periods(&history(8..30)).map(|stats| stats.longest_gap_ms), [3_000, 13_000, 23_000]);
    }

    #[test]
    fn latency_counts_where_an_operation_was_scheduled_and_throughput_where_it_ended() {
        let slow = Operation { ended: Duration::from_secs(12), ..Operation::at_second(8, OpKind::Put, &[0]) };
        let found = periods(&[slow]).map(|stats| (stats.p99_us / 1_000_000, stats.operations_per_second));
        assert_eq!(found, [(4, 0.0), (0, 0.1), (0, 0.0)]);
    }
}
