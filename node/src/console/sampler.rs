//! Derives the rates for the charts from this process's Prometheus metrics, so that requests are counted only once.

use std::collections::BTreeMap;
use std::time::Instant;

use flotilla_proto::internal::LoadSample;

const KV_BUCKETS: &str = "flotilla_request_seconds_bucket";
const SQL_BUCKETS: &str = "flotilla_sql_statement_seconds_bucket";
const BYTES_SENT: &str = "flotilla_locality_bytes_sent_total";

/// Holds the counters of the previous sample.
pub(super) struct Sampler {
    /// The value of each series, by its name and labels.
    previous: BTreeMap<String, f64>,
    taken: Instant,
}

impl Sampler {
    pub(super) const fn new(now: Instant) -> Self {
        Self { previous: BTreeMap::new(), taken: now }
    }

    /// Returns the rates since the previous call. `metrics` is in the Prometheus text format.
    pub(super) fn sample(&mut self, metrics: &str, now: Instant) -> LoadSample {
        let seconds = (now - std::mem::replace(&mut self.taken, now)).as_secs_f64();
        let mut sample = LoadSample::default();
        for (series, value) in metrics.lines().filter_map(|line| line.rsplit_once(' ')) {
            if let Some(rate) = field(&mut sample, series)
                && let Ok(value) = value.parse::<f64>()
            {
                *rate += (value - self.previous.insert(series.to_owned(), value).unwrap_or(0.0)) / seconds;
            }
        }
        sample
    }
}

/// Returns the field of `sample` to which `series` contributes, if any.
fn field<'a>(sample: &'a mut LoadSample, series: &str) -> Option<&'a mut f64> {
    let (name, labels) = series.split_once('{')?;
    // The cast turns the bound "+Inf" into `u64::MAX`.
    let bound = || Some((label(labels, "le")?.parse::<f64>().ok()? * 1e6).round() as u64);
    match name {
        KV_BUCKETS if label(labels, "method")? != "admin" => Some(sample.kv_requests.entry(bound()?).or_default()),
        SQL_BUCKETS => Some(sample.sql_statements.entry(bound()?).or_default()),
        BYTES_SENT => {
            let (from, to) = (label(labels, "from")?, label(labels, "to")?);
            (from != to).then(|| sample.traffic.entry(from).or_default().bytes_per_second.entry(to).or_default())
        }
        _ => None,
    }
}

/// Returns the value of the label `name` in a list such as `a="1",b="2"}`. A locality has commas in its value.
fn label(mut labels: &str, name: &str) -> Option<String> {
    loop {
        let (found, rest) = labels.split_once("=\"")?;
        let (mut characters, mut value) = (rest.chars(), String::new());
        loop {
            match characters.next()? {
                '"' => break,
                '\\' => value.push(characters.next().map(|escaped| if escaped == 'n' { '\n' } else { escaped })?),
                plain => value.push(plain),
            }
        }
        if found == name {
            return Some(value);
        }
        labels = characters.as_str().strip_prefix(',')?;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use metrics::{counter, histogram};
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    #[test]
    fn rates_cover_client_requests_and_traffic_between_datacenters() {
        const REMOTE: &str = "region=eu,dc=\"b\" {1},to=";
        let recorder = PrometheusBuilder::new().set_buckets(&[0.001]).unwrap().build_recorder();
        let start = Instant::now();
        let mut sampler = Sampler::new(start);
        let [_, second] = [1, 3].map(|seconds| {
            metrics::with_local_recorder(&recorder, || {
                for (method, latency) in [("get", 0.0005), ("put", 0.5), ("admin", 0.5)] {
                    histogram!("flotilla_request_seconds", "method" => method).record(latency);
                }
                for (to, class) in [("dc=a", "raft"), (REMOTE, "raft"), (REMOTE, "snapshot")] {
                    counter!(BYTES_SENT, "from" => "dc=a", "to" => to, "class" => class).increment(100);
                }
            });
            sampler.sample(&recorder.handle().render(), start + Duration::from_secs(seconds))
        });
        assert_eq!(second.kv_requests, BTreeMap::from([(1000, 0.5), (u64::MAX, 1.0)]));
        assert_eq!(second.traffic["dc=a"].bytes_per_second, BTreeMap::from([(REMOTE.to_owned(), 100.0)]));
    }
}
