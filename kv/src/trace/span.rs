//! The interface through which a sampled request records its spans. The node implements it with OpenTelemetry, which
//! also supplies the ids and the times. The simulator has no tracer, so none of its requests has a span.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;

use flotilla_types::{TraceContext, TraceParent};

thread_local! {
    /// The span of the request that this thread is polling, if that is sampled.
    static CURRENT: RefCell<Option<SharedSpan>> = const { RefCell::new(None) };
}

/// Starts the first span of a request in this process.
pub trait Tracer: Send + Sync + 'static {
    /// Decides whether to trace a client's request, and returns its span if so. Otherwise nothing is allocated.
    fn sample(&self, name: &'static str, parent: Option<TraceParent>) -> Option<SharedSpan>;

    /// Starts the span of work for a request that a gateway has sampled. Returns `None` after shutdown.
    fn resume(&self, name: &'static str, parent: TraceContext) -> Option<SharedSpan>;
}

/// What the work of a child span is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChildKind {
    /// A request to a replica, which records a span of its own.
    Request,
    /// Work or a wait in this process.
    Internal,
}

/// A span that is being recorded. No method blocks. Never pass a key, a value or an error message to one: spans leave
/// the cluster.
pub trait Span: Send + Sync + 'static {
    /// Returns the ids with which another node can add children.
    fn context(&self) -> TraceContext;

    /// Starts a child. Returns `None` if the request already has too many spans.
    fn child(&self, name: &'static str, kind: ChildKind) -> Option<SharedSpan>;

    /// Sets or replaces a text attribute.
    fn set_text(&self, name: &'static str, value: &str);

    /// Sets or replaces a numeric attribute.
    fn set_number(&self, name: &'static str, value: u64);

    /// Refers to a span, usually of another trace, whose children did this span's work too.
    fn link(&self, other: TraceContext);

    /// Ends the span, as failed if `error` names a class of errors. Later calls have no effect.
    fn finish(&self, error: Option<&str>);
}

/// A handle to a span. A span that is not finished when its last handle is dropped ends as cancelled.
pub type SharedSpan = Arc<dyn Span>;

/// Returns the span of the request that is being polled, if that is sampled.
#[must_use]
pub fn current_span() -> Option<SharedSpan> {
    CURRENT.with_borrow(Clone::clone)
}

/// Runs `work` with `span` as the current span, which becomes the parent of its attempts.
pub fn in_span<F: Future>(span: Option<&SharedSpan>, mut work: Pin<&mut F>) -> impl Future<Output = F::Output> {
    poll_fn(move |context| {
        let _outer = span.map(|span| OuterSpan(CURRENT.replace(Some(Arc::clone(span)))));
        work.as_mut().poll(context)
    })
}

/// Restores the current span, even after a panic. The thread would otherwise add other requests to this trace.
struct OuterSpan(Option<SharedSpan>);

impl Drop for OuterSpan {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// Chooses the span in which to run work that several requests share, and links the other `spans` to it.
pub fn span_of_batch<'a>(spans: impl IntoIterator<Item = &'a SharedSpan>) -> Option<&'a SharedSpan> {
    let mut spans = spans.into_iter();
    let first = spans.next()?;
    spans.for_each(|other| other.link(first.context()));
    Some(first)
}
