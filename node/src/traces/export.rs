//! Sends finished spans to the collector, over OTLP/HTTP.
//!
//! The SDK's batch processor has a bounded queue, which it never waits for, and a thread that exports one batch at a
//! time. It does not report what it exports or drops, so [`ExportQueue`] and [`CountingExporter`] wrap its two ends.

use std::error::Error;
use std::num::NonZeroUsize;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use flotilla_security::rustls;
use flotilla_types::RateLimit;
use metrics::Counter;
use opentelemetry::Context;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{
    OTEL_EXPORTER_OTLP_TIMEOUT, OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, OTEL_EXPORTER_OTLP_TRACES_TIMEOUT, Protocol,
    WithExportConfig as _, WithHttpConfig as _,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, OTEL_BSP_MAX_QUEUE_SIZE, OTEL_BSP_MAX_QUEUE_SIZE_DEFAULT, Span, SpanData,
    SpanExporter, SpanProcessor,
};
use parking_lot::Mutex;
use url::Url;

use super::TraceError;

/// Shared by the whole process, as the log is.
static FAILURE_LOG: Mutex<RateLimit> = Mutex::new(RateLimit::new(1, Duration::from_secs(60)));

pub(super) fn dropped_spans(reason: &'static str) -> Counter {
    metrics::counter!("flotilla_trace_spans_dropped_total", "reason" => reason)
}

/// The finished spans that wait for their export.
#[derive(Debug)]
pub(super) struct ExportQueue {
    processor: BatchSpanProcessor,
    /// The free slots of the processor's queue. The exporter returns them when it receives their spans.
    free_slots: Arc<AtomicUsize>,
    dropped: Counter,
}

impl ExportQueue {
    /// Starts the threads that post spans to `url`. Blocks, so it must not run on a thread of the async runtime.
    pub(super) fn start(url: &Url) -> Result<Self, TraceError> {
        let capacity = variable(OTEL_BSP_MAX_QUEUE_SIZE).map_or(OTEL_BSP_MAX_QUEUE_SIZE_DEFAULT, NonZeroUsize::get);
        let free_slots = Arc::new(AtomicUsize::new(capacity));
        let exporter = CountingExporter {
            otlp: otlp_exporter(url)?,
            free_slots: Arc::clone(&free_slots),
            exported: metrics::counter!("flotilla_trace_spans_exported_total"),
            failed: dropped_spans("export_failed"),
        };
        let config = BatchConfigBuilder::default().with_max_queue_size(capacity).build();
        let processor = BatchSpanProcessor::builder(exporter).with_batch_config(config).build();
        Ok(Self { processor, free_slots, dropped: dropped_spans("queue_full") })
    }
}

impl SpanProcessor for ExportQueue {
    fn on_start(&self, span: &mut Span, parent: &Context) {
        self.processor.on_start(span, parent);
    }

    fn on_end(&self, span: SpanData) {
        match self.free_slots.try_update(Ordering::AcqRel, Ordering::Acquire, |free| free.checked_sub(1)) {
            Ok(_) => self.processor.on_end(span),
            Err(_) => self.dropped.increment(1),
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.processor.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.processor.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.processor.set_resource(resource);
    }
}

#[derive(Debug)]
struct CountingExporter {
    otlp: opentelemetry_otlp::SpanExporter,
    free_slots: Arc<AtomicUsize>,
    exported: Counter,
    failed: Counter,
}

impl SpanExporter for CountingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len();
        self.free_slots.fetch_add(spans, Ordering::AcqRel);
        let result = self.otlp.export(batch).await;
        if result.is_ok() { &self.exported } else { &self.failed }.increment(spans as u64);
        result
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.otlp.set_resource(resource);
    }
}

/// Logs why a request to the collector has failed. The exporter itself reports only "network error".
#[derive(Debug)]
struct LoggingClient(reqwest::blocking::Client);

#[tonic::async_trait]
impl HttpClient for LoggingClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let uri = request.uri().clone();
        let result = self.0.send_bytes(request).await;
        let cause = match &result {
            Ok(response) if response.status().is_success() => return result,
            Ok(response) => format!("HTTP status {}", response.status()),
            Err(error) => root_cause(&**error).to_string(),
        };
        if FAILURE_LOG.lock().admit(Instant::now()).is_some() {
            // The other parts of the URL may contain credentials.
            let (host, port, path) = (uri.host(), uri.port_u16(), uri.path());
            tracing::warn!(host, port, path, cause, "cannot export spans; the collector must accept OTLP over HTTP");
        }
        result
    }
}

fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a dyn Error {
    error.source().map_or(error, root_cause)
}

#[expect(deprecated, reason = "ring is the only TLS provider in this build")]
fn otlp_exporter(url: &Url) -> Result<opentelemetry_otlp::SpanExporter, TraceError> {
    // reqwest uses the default provider of the process. An error means that it is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let timeout = variable(OTEL_EXPORTER_OTLP_TRACES_TIMEOUT).or_else(|| variable(OTEL_EXPORTER_OTLP_TIMEOUT));
    let timeout = timeout.map_or(OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, Duration::from_millis);
    let mut client = reqwest::blocking::Client::builder().timeout(timeout);
    if url.scheme() == "http" {
        // The exporter's own client cannot be built on a machine without CA certificates, even if it needs none.
        client = client.tls_certs_only([]);
    }
    opentelemetry_otlp::SpanExporter::builder()
        .with_http()
        .with_protocol(Protocol::HttpBinary)
        .with_endpoint(url.as_str())
        .with_http_client(LoggingClient(client.build().map_err(|error| TraceError(error.to_string()))?))
        .build()
        .map_err(|error| TraceError(error.to_string()))
}

/// Returns the value of an environment variable. As in the SDK, an invalid one counts as unset.
fn variable<T: FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok()?.parse().ok()
}
