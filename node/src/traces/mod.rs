//! Distributed traces (docs/guides/traces.md): samples requests, and records their spans with OpenTelemetry.
//!
//! ```text
//!  process       span                     started in
//!  gateway       put, sql.query, ...      rpc/trace.rs, sql-lite
//!                └─ kv.attempt            kv's router, for each message to a replica
//!  leaseholder      └─ range.request      peer/mod.rs
//!                      ├─ lock_wait       store/raftstore/phases.rs
//!                      └─ consensus
//! ```
//!
//! Only the gateway, the process that receives a client's request, decides whether to sample it. It sends the trace
//! context to other nodes only for a sampled request, so no process calls OpenTelemetry for the other requests. Clients
//! cannot make tracing expensive: the sampled requests per second, the spans of one request and the queue of finished
//! spans (export.rs) are all limited.

mod export;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use flotilla_kv::{ChildKind, SharedSpan, Span, Tracer};
use flotilla_types::{Contact, NodeId, RateLimit, TraceContext, TraceParent};
use metrics::Counter;
use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanContext, SpanId, SpanKind, Status, TraceContextExt as _, TraceFlags, TraceId,
    TraceState, TracerProvider as _,
};
use opentelemetry::{Context, Key, KeyValue};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider};
use parking_lot::Mutex;
use thiserror::Error;
use url::Url;

use self::export::ExportQueue;

/// Maximum number of descendants that the span of a request has in one process. Without a limit, one SQL statement
/// could record millions of attempts.
const CHILDREN_MAX: u32 = 500;
/// How long a process that stops waits for the export of its last spans.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const SERVICE_NAME: &str = "flotilla";

/// Where a process sends its spans, and which requests it samples.
#[derive(Debug, Clone, PartialEq)]
pub struct TraceConfig {
    /// The complete URL to which spans are posted, such as `http://collector:4318/v1/traces`.
    pub url: Url,
    /// The fraction of the requests without a `traceparent` that are sampled, from 0 to 1. A request with one
    /// follows its caller's decision.
    pub ratio: f64,
    /// Maximum number of requests that are sampled in a second.
    pub rate_max: u32,
}

/// The exporter could not be created.
#[derive(Debug, Error)]
#[error("cannot export traces: {0}; check --otlp-endpoint, the OTEL_* variables and the system's CA certificates")]
pub struct TraceError(String);

/// Returns the id of this node, or `None` in a `flotilla gateway` process and before the node has joined its cluster.
pub(crate) type NodeIdSource = Box<dyn Fn() -> Option<NodeId> + Send + Sync>;

/// The tracer of a node or a gateway. Clones share their limits and their exporter.
#[derive(Clone)]
pub(crate) struct Traces(Arc<Shared>);

struct Shared {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    node_id: NodeIdSource,
    ratio: f64,
    rate_limit: Mutex<RateLimit>,
    rate_limited: Counter,
    over_span_limit: Counter,
}

impl Traces {
    /// Starts the exporter's threads, without contacting the collector. May block to read the CA certificates.
    pub(crate) fn start(config: &TraceConfig, contact: &Contact, node_id: NodeIdSource) -> Result<Self, TraceError> {
        let provider = SdkTracerProvider::builder()
            // `sample` decides instead of the SDK, whose samplers run only after a span has been allocated.
            .with_sampler(Sampler::AlwaysOn)
            .with_resource(resource(contact))
            .with_span_processor(ExportQueue::start(&config.url)?)
            .build();
        Ok(Self(Arc::new(Shared {
            tracer: provider.tracer(SERVICE_NAME),
            provider,
            node_id,
            ratio: config.ratio,
            rate_limit: Mutex::new(RateLimit::new(config.rate_max, Duration::from_secs(1))),
            rate_limited: metrics::counter!("flotilla_trace_requests_limited_total"),
            over_span_limit: export::dropped_spans("span_limit"),
        })))
    }

    /// Exports the remaining spans, but waits for at most [`FLUSH_TIMEOUT`].
    pub(crate) async fn shut_down(self) {
        let flushed = tokio::task::spawn_blocking(move || self.0.provider.shutdown_with_timeout(FLUSH_TIMEOUT)).await;
        if !matches!(flushed, Ok(Ok(()))) {
            tracing::warn!("stopping without exporting the last spans; the collector did not respond in time");
        }
    }

    fn begin_request(&self, name: &'static str, parent: Option<TraceContext>) -> Option<SharedSpan> {
        let request = Request { traces: self.clone(), children_left: AtomicU32::new(CHILDREN_MAX) };
        RecordedSpan::begin(Arc::new(request), name, SpanKind::Server, parent)
    }
}

impl Tracer for Traces {
    fn sample(&self, name: &'static str, parent: Option<TraceParent>) -> Option<SharedSpan> {
        let Shared { ratio, rate_limit, rate_limited, .. } = &*self.0;
        if !parent.map_or_else(|| *ratio > 0.0 && rand::random::<f64>() < *ratio, |parent| parent.is_sampled) {
            return None;
        }
        if rate_limit.lock().admit(Instant::now()).is_none() {
            rate_limited.increment(1);
            return None;
        }
        self.begin_request(name, parent.map(|parent| parent.context))
    }

    fn resume(&self, name: &'static str, parent: TraceContext) -> Option<SharedSpan> {
        self.begin_request(name, Some(parent))
    }
}

/// Describes this process. `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES` take precedence.
fn resource(contact: &Contact) -> Resource {
    let detected = Resource::builder().build();
    // The SDK reports this name if neither variable sets one. It must not replace ours.
    let is_placeholder =
        |key: &Key, value: &str| key.as_str() == "service.name" && value.starts_with("unknown_service");
    let given = detected.iter().filter(|(key, value)| !is_placeholder(key, &value.as_str()));
    Resource::builder_empty()
        .with_service_name(SERVICE_NAME)
        .with_attributes([
            KeyValue::new("service.version", contact.version.clone()),
            KeyValue::new("service.instance.id", contact.client_address.clone()),
            KeyValue::new("flotilla.locality", contact.locality.to_string()),
        ])
        .with_attributes(given.map(|(key, value)| KeyValue::new(key.clone(), value.clone())))
        .build()
}

/// What the spans of one request in this process share.
struct Request {
    traces: Traces,
    children_left: AtomicU32,
}

struct RecordedSpan {
    request: Arc<Request>,
    context: TraceContext,
    /// `None` once the span has ended.
    open: Mutex<Option<OpenSpan>>,
}

struct OpenSpan {
    span: opentelemetry_sdk::trace::Span,
    /// Passed to the SDK only when the span ends, because it cannot replace an attribute that has been set.
    attributes: Vec<KeyValue>,
}

impl RecordedSpan {
    /// Starts a span, or returns `None` after shutdown.
    fn begin(
        request: Arc<Request>,
        name: &'static str,
        kind: SpanKind,
        parent: Option<TraceContext>,
    ) -> Option<SharedSpan> {
        // Only a request's first span in this process is a server span, and its parent is in another process.
        let is_remote = kind == SpanKind::Server;
        let parent = parent.map_or(SpanContext::NONE, |parent| span_context(parent, is_remote));
        let (shared, parent) = (&request.traces.0, Context::new().with_remote_span_context(parent));
        let span = SpanBuilder::from_name(name).with_kind(kind).start_with_context(&shared.tracer, &parent);
        let (ids, node) = (span.span_context(), (shared.node_id)());
        // After shutdown, the SDK returns a span whose ids are zero, which `TraceContext::new` rejects.
        let context = TraceContext::new(ids.trace_id().to_bytes(), ids.span_id().to_bytes())?;
        let span = Self { request, context, open: Mutex::new(Some(OpenSpan { span, attributes: Vec::new() })) };
        if let Some(node) = node {
            span.set_number("flotilla.node.id", node.0);
        }
        Some(Arc::new(span))
    }

    fn set(&self, attribute: KeyValue) {
        if let Some(OpenSpan { attributes, .. }) = &mut *self.open.lock() {
            attributes.retain(|other| other.key != attribute.key);
            attributes.push(attribute);
        }
    }
}

impl Span for RecordedSpan {
    fn context(&self) -> TraceContext {
        self.context
    }

    fn child(&self, name: &'static str, kind: ChildKind) -> Option<SharedSpan> {
        let Request { traces, children_left } = &*self.request;
        if children_left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_err() {
            traces.0.over_span_limit.increment(1);
            return None;
        }
        let kind = match kind {
            ChildKind::Request => SpanKind::Client,
            ChildKind::Internal => SpanKind::Internal,
        };
        Self::begin(Arc::clone(&self.request), name, kind, Some(self.context))
    }

    fn set_text(&self, name: &'static str, value: &str) {
        self.set(KeyValue::new(name, value.to_owned()));
    }

    fn set_number(&self, name: &'static str, value: u64) {
        self.set(KeyValue::new(name, i64::try_from(value).unwrap_or(i64::MAX)));
    }

    fn link(&self, other: TraceContext) {
        if let Some(OpenSpan { span, .. }) = &mut *self.open.lock() {
            span.add_link(span_context(other, false), Vec::new());
        }
    }

    fn finish(&self, error: Option<&str>) {
        let Some(OpenSpan { mut span, attributes }) = self.open.lock().take() else { return };
        span.set_attributes(attributes);
        if let Some(error) = error {
            span.set_attribute(KeyValue::new("error.type", error.to_owned()));
            span.set_status(Status::error(""));
        }
        span.end();
    }
}

impl Drop for RecordedSpan {
    fn drop(&mut self) {
        // Has no effect on a span that has been finished.
        self.finish(Some("cancelled"));
    }
}

fn span_context(context: TraceContext, is_remote: bool) -> SpanContext {
    let (trace_id, span_id) = (TraceId::from_bytes(context.trace_id()), SpanId::from_bytes(context.span_id()));
    SpanContext::new(trace_id, span_id, TraceFlags::SAMPLED, is_remote, TraceState::NONE)
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_with;
    use std::net::TcpListener;

    use flotilla_types::{Locality, VersionRange};

    use super::*;

    /// Runs `test` with a tracer whose collector never responds.
    async fn with_traces(ratio: f64, rate_max: u32, test: impl FnOnce(&Traces)) {
        let collector = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/v1/traces", collector.local_addr().unwrap()).parse().unwrap();
        let contact = Contact {
            client_address: String::new(),
            peer_address: String::new(),
            http_address: String::new(),
            locality: Locality::default(),
            version: String::new(),
            versions: VersionRange::BINARY,
        };
        let start = move || Traces::start(&TraceConfig { url, ratio, rate_max }, &contact, Box::new(|| None));
        let traces = tokio::task::spawn_blocking(start).await.unwrap().unwrap();
        test(&traces);
        traces.clone().shut_down().await;
        assert!(traces.resume("late", parent(true).unwrap().context).is_none());
    }

    fn parent(is_sampled: bool) -> Option<TraceParent> {
        TraceContext::new([1; 16], [2; 8]).map(|context| TraceParent { context, is_sampled })
    }

    #[tokio::test]
    async fn the_ratio_applies_only_without_a_parent() {
        for (ratio, samples_roots) in [(0.0, false), (1.0, true)] {
            with_traces(ratio, 100, |traces| {
                let sampled = [None, parent(true), parent(false)].map(|parent| traces.sample("get", parent).is_some());
                assert_eq!(sampled, [samples_roots, true, false]);
            })
            .await;
        }
    }

    #[tokio::test]
    async fn sampled_requests_and_their_spans_are_limited() {
        with_traces(0.0, 5, |traces| {
            let started = Instant::now();
            let spans: Vec<_> = (0..1000).filter_map(|_| traces.sample("get", parent(true))).collect();
            let windows = started.elapsed().as_secs() as usize + 1;
            assert!((5..=5 * windows).contains(&spans.len()), "{} spans in {windows} s", spans.len());

            let child = spans[0].child("child", ChildKind::Internal).unwrap();
            let grandchildren = repeat_with(|| child.child("grandchild", ChildKind::Internal)).take(1000).flatten();
            assert_eq!(grandchildren.count(), CHILDREN_MAX as usize - 1);
        })
        .await;
    }
}
