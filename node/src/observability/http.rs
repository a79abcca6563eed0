//! The node's HTTP server: `/metrics` in the Prometheus text format, the probes `/healthz` and `/readyz`, and
//! `/debug/pprof/profile` if profiling is enabled. It also serves the web console.
//!
//! `/healthz` shows only that the process is alive, and succeeds even before `init`. `/readyz` succeeds while the
//! process should receive clients, and otherwise fails with the reason.

use std::future::Future;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};

use super::process;
use super::profile::{self, ProfileError};
use super::reference::{METRICS, Metric, MetricType};
use crate::auth::{AllowedHosts, Authenticator, check_http, check_site};
use crate::listener::{Listener, http1};

/// Interval at which recorded samples are drained into histogram buckets. Without this, they would accumulate in memory
/// until the next scrape.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Upper bounds of the buckets of `*_seconds` histograms; all other histograms use `COUNT_BUCKETS`. Buckets are
/// exported instead of quantiles because they can be aggregated across nodes.
const SECONDS_BUCKETS: [f64; 22] = [
    1e-5, 2e-5, 5e-5, 1e-4, 2e-4, 5e-4, 1e-3, 2e-3, 5e-3, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 20.0,
    50.0, 100.0,
];
const COUNT_BUCKETS: [f64; 13] = [1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1e3, 2e3, 5e3, 1e4];
/// Duration of a profile if the request has no `seconds` parameter. Matches the default of Go's `net/http/pprof`.
const DEFAULT_PROFILE_SECONDS: u64 = 30;

/// Returns the reason why the process is not ready, or `None` if it is.
pub type HealthCheck = Arc<dyn Fn() -> Option<String> + Send + Sync>;
/// Updates the gauges that are only computed at scrape time.
pub type UpdateGauges = Arc<dyn Fn() + Send + Sync>;
/// Returns the contents of `/metrics`, or `None` if the process has no metrics recorder.
pub type RenderMetrics = Box<dyn Fn() -> Option<String> + Send + Sync>;

/// The data sources behind the HTTP endpoints.
#[derive(Clone)]
pub struct Endpoints {
    /// Checks every request before it reaches an endpoint.
    pub authenticator: Authenticator,
    /// Renders the metrics of the process. With `None`, `/metrics` returns 404.
    pub metrics: Option<PrometheusHandle>,
    /// Backs `/readyz` and the gauge `flotilla_ready`.
    pub health_check: HealthCheck,
    /// Called before each scrape of `/metrics`.
    pub update_gauges: UpdateGauges,
    /// Whether `/debug/pprof/profile` is served.
    pub profiling: bool,
}

impl Endpoints {
    /// Returns all metrics in the Prometheus text format, or `None` if the process has no metrics recorder.
    pub(crate) fn render_metrics(&self) -> Option<String> {
        let metrics = self.metrics.as_ref()?;
        (self.update_gauges)();
        metrics::gauge!("flotilla_ready").set(u8::from((self.health_check)().is_none()));
        metrics::counter!("flotilla_allocations_total").absolute(process::allocations());
        Some(metrics.render() + &process::render())
    }
}

/// Installs the global metrics recorder. Call it once per process, before any metric is registered.
///
/// # Errors
/// Fails if a recorder is already installed.
pub fn install_metrics() -> Result<PrometheusHandle, BuildError> {
    let seconds = Matcher::Suffix("_seconds".to_owned());
    let handle = PrometheusBuilder::new()
        .set_buckets_for_metric(seconds, &SECONDS_BUCKETS)?
        .set_buckets(&COUNT_BUCKETS)?
        .install_recorder()?;
    METRICS.iter().filter(|metric| !metric.name.starts_with("process_")).for_each(describe);
    metrics::gauge!("flotilla_build_info", "version" => env!("CARGO_PKG_VERSION")).set(1.0);
    LazyLock::force(&process::STARTED_AT);
    Ok(handle)
}

/// Registers the help text of a metric. A counter without labels is also created at zero, because Prometheus cannot
/// compute the increase that the first event of a new series causes.
fn describe(Metric { name, metric_type, labels, help }: &'static Metric) {
    match metric_type {
        MetricType::Counter => metrics::describe_counter!(*name, help.as_str()),
        MetricType::Gauge => metrics::describe_gauge!(*name, help.as_str()),
        MetricType::Histogram => metrics::describe_histogram!(*name, help.as_str()),
    }
    if *metric_type == MetricType::Counter && labels.is_empty() {
        metrics::counter!(*name).increment(0);
    }
}

/// Serves the endpoints and the routes of the `console` on `listener` until `stop` resolves. Without TLS, requests must
/// name one of `hosts`.
pub async fn serve(
    listener: Listener,
    hosts: AllowedHosts,
    endpoints: Endpoints,
    console: Router,
    stop: impl Future<Output = ()>,
) {
    let upkeep = endpoints.metrics.clone();
    let mut routes = Router::new()
        .route("/metrics", get(get_metrics))
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(get_readiness));
    if endpoints.profiling {
        routes = routes.route("/debug/pprof/profile", get(get_profile));
    }
    let check = from_fn_with_state(endpoints.authenticator.clone(), check_http);
    let routes = routes.with_state(endpoints).merge(console).layer(check).layer(from_fn_with_state(hosts, check_site));
    let served = listener.serve(move |connection| http1::serve(connection, routes), stop);
    let run_upkeep = async {
        loop {
            tokio::time::sleep(UPKEEP_INTERVAL).await;
            if let Some(metrics) = &upkeep {
                metrics.run_upkeep();
            }
        }
    };
    tokio::select! {
        () = served => {}
        () = run_upkeep => {}
    }
}

async fn get_metrics(State(endpoints): State<Endpoints>) -> Response {
    let Some(text) = endpoints.render_metrics() else {
        return (StatusCode::NOT_FOUND, "metrics are not enabled in this process\n").into_response();
    };
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], text).into_response()
}

async fn get_readiness(State(endpoints): State<Endpoints>) -> Response {
    match (endpoints.health_check)() {
        None => "ok\n".into_response(),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}

async fn get_profile(uri: Uri) -> Response {
    let Some(duration) = profile_duration(uri.query().unwrap_or_default()) else {
        let message = format!("seconds must be an integer from 1 to {}\n", profile::DURATION_MAX.as_secs());
        return (StatusCode::BAD_REQUEST, message).into_response();
    };
    match profile::collect(duration).await {
        Ok(profile) => ([(header::CONTENT_TYPE, "application/octet-stream")], profile).into_response(),
        Err(error @ ProfileError::Busy) => (StatusCode::TOO_MANY_REQUESTS, format!("{error}\n")).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

/// Parses the profile duration from a query string. Returns `None` if `seconds` is malformed or out of range.
fn profile_duration(query: &str) -> Option<Duration> {
    let requested = query.split('&').find_map(|pair| pair.strip_prefix("seconds="));
    let seconds = requested.map_or(Some(DEFAULT_PROFILE_SECONDS), |seconds| seconds.parse().ok())?;
    (1..=profile::DURATION_MAX.as_secs()).contains(&seconds).then(|| Duration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_duration_is_validated() {
        assert_eq!(profile_duration(""), Some(Duration::from_secs(30)));
        assert_eq!(profile_duration("debug=0&seconds=5"), Some(Duration::from_secs(5)));
        for invalid in ["seconds=", "seconds=0", "seconds=-1", "seconds=1e3", "seconds=301"] {
            assert_eq!(profile_duration(invalid), None, "{invalid}");
        }
    }
}
