//! The cluster's load during the last hour, in memory.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flotilla_proto::internal::LoadSample;
use parking_lot::Mutex;
use serde_json::{Value, json};

/// The time between two samples, and the length of the history.
pub(super) const INTERVAL_SECONDS: u64 = 5;
const RETENTION_SECONDS: u64 = 3600;
/// Maximum number of points in a chart. Longer windows average several intervals.
const POINTS_MAX: u64 = 180;

/// Returns the wall time since the Unix epoch.
pub(super) fn wall_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The sum of the samples of all processes, by the end of their interval.
#[derive(Default)]
pub(super) struct History(Mutex<BTreeMap<u64, LoadSample>>);

impl History {
    /// Adds the sample of one process to the total of its interval.
    pub(super) fn add(&self, sample: &LoadSample) {
        self.update(sample.time, |total| add_weighted(total, sample, 1.0));
    }

    /// Adopts each of another node's `totals` that covers more processes than the one known here.
    pub(super) fn adopt(&self, totals: Vec<LoadSample>) {
        for other in totals {
            self.update(other.time, |total| {
                if other.processes > total.processes {
                    *total = other;
                }
            });
        }
    }

    fn update(&self, time: u64, change: impl FnOnce(&mut LoadSample)) {
        let mut totals = self.0.lock();
        change(totals.entry(time).or_insert_with(|| LoadSample { time, ..LoadSample::default() }));
        if totals.len() as u64 > RETENTION_SECONDS / INTERVAL_SECONDS {
            totals.pop_first();
        }
    }

    pub(super) fn totals(&self, times: Range<u64>) -> Vec<LoadSample> {
        let totals = self.0.lock();
        totals.range(times.start..times.end.max(times.start)).map(|(_, total)| total.clone()).collect()
    }

    /// Returns the points of the last `seconds` before `now`. Omits the latest interval, which may lack samples.
    pub(super) fn chart(&self, now: u64, seconds: u64) -> Value {
        let seconds = seconds.clamp(INTERVAL_SECONDS, RETENTION_SECONDS);
        let step = seconds.div_ceil(POINTS_MAX).next_multiple_of(INTERVAL_SECONDS);
        let end = now - now % INTERVAL_SECONDS;
        let totals = self.totals(end.saturating_sub(seconds)..end);
        let points: Value = totals.chunk_by(|a, b| a.time / step == b.time / step).map(point).collect();
        json!({ "now": now, "step_seconds": step, "points": points })
    }
}

fn add_weighted(total: &mut LoadSample, sample: &LoadSample, weight: f64) {
    fn add<K: Ord + Clone>(totals: &mut BTreeMap<K, f64>, values: &BTreeMap<K, f64>, weight: f64) {
        values.iter().for_each(|(key, value)| *totals.entry(key.clone()).or_default() += value * weight);
    }
    total.processes = total.processes.saturating_add(sample.processes);
    add(&mut total.kv_requests, &sample.kv_requests, weight);
    add(&mut total.sql_statements, &sample.sql_statements, weight);
    add(&mut total.leaders, &sample.leaders, weight);
    for (from, traffic) in &sample.traffic {
        add(&mut total.traffic.entry(from.clone()).or_default().bytes_per_second, &traffic.bytes_per_second, weight);
    }
}

/// Averages consecutive totals into one point.
fn point(totals: &[LoadSample]) -> Value {
    let mut mean = LoadSample::default();
    totals.iter().for_each(|total| add_weighted(&mut mean, total, 1.0 / totals.len() as f64));
    let requests = |buckets: &BTreeMap<u64, f64>| {
        let rate = buckets.get(&u64::MAX).unwrap_or(&0.0);
        json!({ "per_second": rate, "p50_ms": quantile_ms(buckets, 0.5), "p99_ms": quantile_ms(buckets, 0.99) })
    };
    let traffic: BTreeMap<_, _> = mean.traffic.iter().map(|(from, to)| (from, &to.bytes_per_second)).collect();
    json!({
        "time": totals.last().map(|total| total.time),
        "processes": totals.iter().map(|total| total.processes).min(),
        "kv": requests(&mean.kv_requests),
        "sql": requests(&mean.sql_statements),
        "leaders": mean.leaders,
        "traffic": traffic,
    })
}

/// Interpolates a quantile within its bucket, as Prometheus's `histogram_quantile` does. Returns `None` if the
/// histogram is empty.
fn quantile_ms(buckets: &BTreeMap<u64, f64>, quantile: f64) -> Option<f64> {
    let rank = quantile * buckets.get(&u64::MAX).filter(|total| **total > 0.0)?;
    let (mut lower, mut below) = (0.0, 0.0);
    for (&bound, &count) in buckets.range(..u64::MAX) {
        let upper = bound as f64 / 1e3;
        if count >= rank {
            return Some(lower + (upper - lower) * (rank - below) / (count - below));
        }
        (lower, below) = (upper, count);
    }
    Some(lower)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a sample with `fast` requests below 1 ms, and `slow` ones between 1 and 2 ms.
    fn sample(time: u64, fast: f64, slow: f64) -> LoadSample {
        let kv_requests = [(1000, fast), (2000, fast + slow), (u64::MAX, fast + slow)].into();
        LoadSample { time, processes: 1, kv_requests, ..LoadSample::default() }
    }

    #[test]
    fn quantiles_cover_the_requests_of_all_processes() {
        let history = History::default();
        [sample(10, 50.0, 0.0), sample(10, 0.0, 50.0), sample(15, 1.0, 0.0)].iter().for_each(|one| history.add(one));
        let points = &history.chart(19, 60)["points"];
        assert_eq!(points[0]["kv"], json!({ "per_second": 100.0, "p50_ms": 1.0, "p99_ms": 1.98 }));
        assert!(points[0]["sql"]["p50_ms"].is_null());
        assert!(points[1].is_null(), "the latest interval is incomplete");
    }

    #[test]
    fn more_complete_total_wins() {
        let (history, complete) = (History::default(), LoadSample { processes: 3, ..sample(5, 9.0, 0.0) });
        history.adopt(vec![sample(5, 1.0, 0.0), complete.clone(), sample(5, 2.0, 0.0)]);
        assert_eq!(history.totals(0..10), [complete]);
    }

    #[test]
    fn history_and_charts_are_bounded() {
        let history = History::default();
        (0..1000).for_each(|n| history.add(&sample(n * INTERVAL_SECONDS, (n % 2) as f64, 0.0)));
        assert_eq!(history.totals(0..u64::MAX).len(), 720);
        let points = &history.chart(5000, u64::MAX)["points"];
        assert_eq!((points.as_array().unwrap().len(), &points[0]["kv"]["per_second"]), (180, &json!(0.5)));
    }
}
