//! Tracing spans for key-value operations, and the log of slow ones.
//!
//! Each operation runs in a span named `request`, whether it arrives as a unary RPC, on a `Kv.Stream`, as a chunk of a
//! scan or as a step of a transaction. The span has the level DEBUG, so it costs next to nothing unless `RUST_LOG`
//! enables the target `request`. The slow-request log does not depend on the span. Neither contains keys or values.
//!
//! Every RPC also has a span named `rpc` (router.rs). It ends with the response headers, so the operations of a stream
//! are not its children.

use std::pin::Pin;
use std::time::{Duration, Instant};

use flotilla_kv::{Router, Trace};
use flotilla_types::{RequestId, TxnId};
use parking_lot::Mutex;
use tracing::field::{Empty, debug, display};
use tracing::{Instrument as _, Level, Span};

use crate::rate_limit::RateLimit;

/// The slow-request log has at most `LINES_MAX` lines per `WINDOW`. During an outage, every request is slow.
const LINES_MAX: u32 = 10;
const WINDOW: Duration = Duration::from_secs(10);

/// Shared by the whole process, as the log is.
static SLOW_LOG: Mutex<RateLimit> = Mutex::new(RateLimit::new(LINES_MAX, WINDOW));

/// Identifies an operation in the log.
#[derive(Clone, Copy)]
pub(crate) struct Traced<'a> {
    pub(super) router: &'a Router,
    pub(super) user: &'a str,
    /// The kind of operation, such as `put` or `txn.commit`.
    pub(super) operation: &'static str,
    pub(super) txn: Option<TxnId>,
}

impl Traced<'_> {
    /// Runs `work` in the operation's span, and logs the operation if it is slow. The caller pins `work`, because a
    /// future that is passed by value would take up its size twice.
    pub(super) async fn run<T, E>(self, work: Pin<&mut impl Future<Output = Result<T, E>>>) -> Result<T, E> {
        let Self { router, user, operation, txn } = self;
        let span = tracing::debug_span!(
            target: "request", "request", operation, user, txn = txn.map(display), request_id = Empty
        );
        let started = Instant::now();
        let (result, trace) = Trace::collect(work).instrument(span.clone()).await;
        let (elapsed, failed) = (started.elapsed(), result.is_err());
        tracing::debug!(target: "request", parent: &span, ?elapsed, failed, "request finished");
        if router.slow_request_threshold().is_some_and(|threshold| elapsed >= threshold) {
            self.log_slow(elapsed, failed, &trace);
        }
        result
    }

    #[cold]
    fn log_slow(self, elapsed: Duration, failed: bool, trace: &Trace) {
        metrics::counter!("flotilla_slow_requests_total").increment(1);
        let Some(suppressed) = SLOW_LOG.lock().admit(Instant::now()) else { return };
        let millis = |time: Duration| debug(Duration::from_millis(flotilla_types::milliseconds(time)));
        tracing::info!(
            target: "slow_request",
            operation = self.operation,
            user = self.user,
            txn = self.txn.map(display),
            request_id = trace.request_id.map(display),
            elapsed = millis(elapsed),
            failed,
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

/// Adds the request id to the span and the trace of the operation that is being polled.
pub(super) fn record_request_id(id: RequestId) {
    Trace::set_request_id(id);
    if tracing::span_enabled!(target: "request", Level::DEBUG) {
        Span::current().record("request_id", display(id));
    }
}
