//! Observes each key-value operation, whether it arrives as a unary RPC, on a `Kv.Stream`, as a chunk of a scan or as a
//! step of a transaction. None of the three outputs contains keys or values.
//!
//! - A sampled operation gets a span that is exported (`crate::traces`).
//! - A slow operation gets a line in the log, also if its client cancels it.
//! - If `RUST_LOG` enables DEBUG for the target `request`, the lines that an operation logs name it. Those of an RPC
//!   also name its path (router.rs), except for the operations of a stream, which outlive the response headers.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::time::{Duration, Instant};

use flotilla_kv::{Router, SharedSpan, Trace, in_span};
use flotilla_types::{RateLimit, RequestId, TraceParent, TxnId};
use parking_lot::Mutex;
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic_types::StatusExt as _;
use tracing::field::{Empty, debug, display};
use tracing::{Level, Span};

/// The slow-request log has at most `LINES_MAX` lines per `WINDOW`. During an outage, every request is slow.
const LINES_MAX: u32 = 10;
const WINDOW: Duration = Duration::from_secs(10);

/// Shared by the whole process, as the log is.
static SLOW_LOG: Mutex<RateLimit> = Mutex::new(RateLimit::new(LINES_MAX, WINDOW));

/// An error that a span can report.
pub(crate) trait TracedError {
    /// Returns the error's stable reason or code. Its message may quote a key.
    fn error_type(&self) -> String;
}

impl TracedError for Status {
    fn error_type(&self) -> String {
        self.get_details_error_info().map_or_else(|| format!("{:?}", self.code()), |info| info.reason)
    }
}

/// Returns the caller's trace context. An invalid one is ignored, as the W3C specification requires.
pub(super) fn traceparent(metadata: &MetadataMap) -> Option<TraceParent> {
    header(metadata, TraceParent::HEADER)?.parse().ok()
}

/// Returns the header with the lower-case `name`, if it is text. A request has so few headers that comparing their
/// names costs less than `MetadataMap::get`, which validates and hashes `name`.
pub(super) fn header<'a>(metadata: &'a MetadataMap, name: &str) -> Option<&'a str> {
    let headers: &hyper::HeaderMap = metadata.as_ref();
    headers.iter().find(|(found, _)| found.as_str() == name)?.1.to_str().ok()
}

/// Identifies an operation in the log and in its trace.
#[derive(Clone, Copy)]
pub(crate) struct Traced<'a> {
    pub(super) router: &'a Router,
    pub(super) user: &'a str,
    /// The kind of operation, such as `put` or `txn.commit`.
    pub(super) operation: &'static str,
    pub(super) txn: Option<TxnId>,
    pub(super) parent: Option<TraceParent>,
}

impl Traced<'_> {
    /// Runs `work` in the operation's span, and logs the operation if it is slow. The caller pins `work`, because a
    /// future that is passed by value would take up its size twice.
    pub(super) async fn run<T, E: TracedError>(
        self,
        work: Pin<&mut impl Future<Output = Result<T, E>>>,
    ) -> Result<T, E> {
        self.run_into(&mut Trace::default(), work).await
    }

    /// Like [`Self::run`], and leaves the summary of the router's work in `trace`.
    pub(super) async fn run_into<T, E: TracedError>(
        &self,
        trace: &mut Trace,
        work: Pin<&mut impl Future<Output = Result<T, E>>>,
    ) -> Result<T, E> {
        let Self { user, operation, txn, .. } = *self;
        let span = tracing::debug_span!(
            target: "request", "request", operation, user, txn = txn.map(display), request_id = Empty
        );
        let (started, sampled) = (Instant::now(), self.sample());
        let mut running =
            Running { traced: self, span: &span, sampled: sampled.as_ref(), trace, started, failed: None };
        let mut work = pin!(in_span(sampled.as_ref(), work));
        let result = poll_fn(|context| span.in_scope(|| running.trace.record(|| work.as_mut().poll(context)))).await;
        finish(sampled.as_ref(), &result);
        running.end(result.is_err());
        result
    }

    /// Runs `work` in the operation's span, but never logs it as slow. For operations that may wait for other clients.
    pub(crate) async fn run_unlogged<T>(
        self,
        work: Pin<&mut impl Future<Output = Result<T, Status>>>,
    ) -> Result<T, Status> {
        let sampled = self.sample();
        let result = in_span(sampled.as_ref(), work).await;
        finish(sampled.as_ref(), &result);
        result
    }

    fn sample(&self) -> Option<SharedSpan> {
        let span = self.router.tracer()?.sample(self.operation, self.parent)?;
        span.set_text("db.system.name", "flotilla");
        span.set_text("user.name", self.user);
        if let Some(txn) = self.txn {
            span.set_text("flotilla.txn.id", &txn.to_string());
        }
        Some(span)
    }
}

/// Logs an operation when it is dropped. A cancelled operation is not polled to its end, and is often a slow one.
struct Running<'a> {
    traced: &'a Traced<'a>,
    span: &'a Span,
    sampled: Option<&'a SharedSpan>,
    trace: &'a mut Trace,
    started: Instant,
    /// `None` until the operation has a result.
    failed: Option<bool>,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let (elapsed, failed) = (self.started.elapsed(), self.failed.unwrap_or(true));
        tracing::debug!(target: "request", parent: self.span, ?elapsed, failed, "request finished");
        if self.traced.router.slow_request_threshold().is_some_and(|threshold| elapsed >= threshold) {
            self.log_slow(elapsed, failed);
        }
    }
}

impl Running<'_> {
    fn end(&mut self, failed: bool) {
        self.failed = Some(failed);
    }

    #[cold]
    fn log_slow(&self, elapsed: Duration, failed: bool) {
        let Self { traced, trace, sampled, .. } = self;
        metrics::counter!("flotilla_slow_requests_total").increment(1);
        let Some(suppressed) = SLOW_LOG.lock().admit(Instant::now()) else { return };
        let millis = |time: Duration| debug(Duration::from_millis(flotilla_types::milliseconds(time)));
        tracing::info!(
            target: "slow_request",
            operation = traced.operation,
            user = traced.user,
            txn = traced.txn.map(display),
            request_id = trace.request_id.map(display),
            trace_id = sampled.map(|span| display(format!("{:032x}", u128::from_be_bytes(span.context().trace_id())))),
            elapsed = millis(elapsed),
            failed,
            cancelled = self.failed.is_none().then_some(true),
            attempts = trace.attempts,
            slowest_attempt = trace.slowest.map(|attempt| millis(attempt.duration)),
            range = trace.slowest.map(|attempt| display(attempt.range)),
            store = trace.slowest.map(|attempt| display(attempt.store)),
            backoff = (!trace.backoff.is_zero()).then(|| millis(trace.backoff)),
            last_failure = trace.last_failure,
            suppressed = (suppressed > 0).then_some(suppressed),
            "slow request"
        );
    }
}

fn finish<T>(span: Option<&SharedSpan>, result: &Result<T, impl TracedError>) {
    if let Some(span) = span {
        span.finish(result.as_ref().err().map(TracedError::error_type).as_deref());
    }
}

/// Adds the request id to the span and the trace of the operation that is being polled.
pub(super) fn record_request_id(id: RequestId) {
    Trace::set_request_id(id);
    if tracing::span_enabled!(target: "request", Level::DEBUG) {
        Span::current().record("request_id", display(id));
    }
}
