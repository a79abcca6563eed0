//! Serves gRPC over HTTP/2 on an accepted connection, directly on hyper.
//!
//! tonic's server adds a few microseconds to each RPC for features that a node does not need: a deadline timer (the KV
//! router enforces deadlines), boxed requests and responses, and a `date` header, whose past values stay in each
//! connection's HPACK table and are compared with every response.
//!
//! HTTP/2 settings are announced before any request is seen, and must suit busy clients: they allow thousands of
//! streams and megabytes of buffered input. A client without a certificate authenticates with a token in its request
//! headers. Until a valid token arrives, this module applies much lower limits to the connection's requests in flight
//! and to the bytes read from it.
//!
//! h2 decodes all input that it can get, and queues the headers of responses without limit. Neither is charged to a
//! user, and nor is the task of a request until its handler runs. So the input of every connection is read in portions,
//! in small ones while many tasks have not run, and not at all while many responses cannot be sent.

use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use flotilla_client::connection::Connection as Coalescing;
use flotilla_client::progress::{Keepalive, PING_TIMEOUT_DISABLED, Progress};
use futures::FutureExt as _;
use futures::future::{BoxFuture, Either, lazy};
use futures::task::AtomicWaker;
use hyper::body::{Frame, Incoming};
use hyper::rt::{Sleep, Timer};
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tonic::Status;
use tonic::body::Body;

use super::connection::{Connection, ConnectionInfo};
use super::rejections::Reason;
use super::stream::Stream;

/// The first bytes from a client. A SETTINGS frame follows them (RFC 9113, section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
const SETTINGS_FRAME_TYPE: u8 = 4;
/// Maximum payload size of the client's first SETTINGS frame. A setting takes six bytes, and there are about ten.
const SETTINGS_BYTES_MAX: usize = 1 << 10;
/// Maximum size of a request's headers after decompression.
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// Maximum number of requests in flight on an unauthenticated connection.
const UNAUTHENTICATED_REQUESTS_MAX: usize = 32;
/// Number of requests in flight, including rejected ones, at which an unauthenticated connection is closed. A few
/// kilobytes of input can start thousands of requests at once, and each needs memory until its rejection is sent.
const UNAUTHENTICATED_BURST_MAX: usize = 2 * UNAUTHENTICATED_REQUESTS_MAX;
/// Number of bytes after which reading from an unauthenticated connection pauses until its requests have finished.
const UNAUTHENTICATED_BYTES_MAX: usize = 32 << 10;
/// Number of bytes after which a connection's task yields, so that the requests in them are admitted or rejected before
/// more are decoded. Compressed headers can expand a hundredfold.
const POLL_BYTES_MAX: usize = 64 << 10;
/// Number of requests on a port whose handlers have not run, from which connections are read in small portions. Each
/// takes about 5 KiB, and tokio may poll the connections many times before it reaches the tasks that they spawned.
const BACKLOG_MAX: usize = 4096;
/// The size of a small portion, in bytes. It can start about 50 requests.
const BACKLOGGED_POLL_BYTES_MAX: usize = 512;
/// Number of requests that a client may start while it does not read its socket. Reading then pauses until it does.
const BLOCKED_REQUESTS_MAX: usize = 256;

/// The keepalive of a port. A client is pinged when it has sent nothing for `interval`. Its connection is closed when
/// that has made no [`Progress`] for `interval + timeout`.
#[derive(Debug, Clone, Copy)]
pub struct Pings {
    /// The silence after which the client is pinged.
    pub interval: Duration,
    /// The time that the client has to respond if no data is in transit.
    pub timeout: Duration,
}

/// hyper's timer, whose current time is that of the connection's last read.
///
/// hyper postpones its ping whenever a handler consumes request data, which may have arrived long before. The client
/// would then not be pinged before [`Keepalive`] closes its connection.
struct PingTimer(Progress);

impl Timer for PingTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        TokioTimer::new().sleep(duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        TokioTimer::new().sleep_until(deadline)
    }

    fn now(&self) -> Instant {
        self.0.received_at().map_or_else(Instant::now, Instant::from)
    }
}

/// Returns the settings that all ports share.
#[must_use]
pub fn settings() -> Builder<TokioExecutor> {
    let mut settings = Builder::new(TokioExecutor::new());
    settings.max_header_list_size(HEADER_BYTES_MAX).auto_date_header(false);
    settings
}

/// Serves requests with `handler` until the connection closes, or the listener stops and no request is in flight.
pub async fn serve<H, F>(
    Connection { mut stream, control, .. }: Connection,
    mut settings: Builder<TokioExecutor>,
    pings: Pings,
    handler: H,
) where
    H: Fn(Request<Incoming>) -> F,
    F: Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
{
    let info = &control.info;
    let handshake = match read_handshake(&mut stream).await {
        Ok(Some(handshake)) => handshake,
        Ok(None) => return control.rejections.record(Reason::Protocol, info.remote, "the client does not use gRPC"),
        Err(error) => return tracing::debug!(remote = %info.remote, ?error, "HTTP/2 handshake failed"),
    };
    control.set_handshake_done();
    let requests = Arc::new(Requests { port_backlog: Arc::clone(&control.backlog), ..Requests::default() });
    let input = Throttled::new(handshake, stream, Arc::clone(info), Arc::clone(&requests));
    let (info, counts) = (Arc::clone(info), Arc::clone(&requests));
    let service = service_fn(move |mut request: Request<Incoming>| {
        requests.started.fetch_add(1, Ordering::Relaxed);
        if !info.secure {
            info.set_authenticated();
        }
        request.extensions_mut().insert(Arc::clone(&info));
        // The handler may authenticate the connection, so it is called first.
        let (response, queued) = (handler(request), Queued::new(&requests));
        let response = lazy(move |_| drop(queued)).then(move |()| response);
        if info.is_authenticated() { Either::Left(response) } else { Either::Right(requests.limit(response)) }
    });
    let progress = Progress::default();
    // The keepalive is below the buffer, because it would count a flush that yields as progress.
    let stream = Coalescing::from(Keepalive::new(input, progress.clone(), pings.interval + pings.timeout));
    settings.timer(PingTimer(progress)).keep_alive_interval(pings.interval).keep_alive_timeout(PING_TIMEOUT_DISABLED);
    let mut connection = pin!(settings.serve_connection(TokioIo::new(stream), service));
    let (mut closing, mut is_closing) = (pin!(control.closing.cancelled()), false);
    let result = std::future::poll_fn(|context| {
        if !is_closing && closing.as_mut().poll(context).is_ready() {
            is_closing = true;
            connection.as_mut().graceful_shutdown();
        }
        counts.poll_bytes.store(0, Ordering::Relaxed);
        connection.as_mut().poll(context)
    })
    .await;
    if let Err(error) = result {
        tracing::debug!(remote = %control.info.remote, ?error, "gRPC connection failed");
    }
}

/// Reads the client's preface and SETTINGS frame, because hyper does not report when it has received them. Returns
/// `None` if the client sends something else.
async fn read_handshake(stream: &mut Stream) -> io::Result<Option<Bytes>> {
    let mut bytes = vec![0; PREFACE.len() + FRAME_HEADER_BYTES];
    stream.read_exact(&mut bytes).await?;
    let Some(&[0, high, low, SETTINGS_FRAME_TYPE, ..]) = bytes.strip_prefix(PREFACE) else { return Ok(None) };
    let (start, length) = (bytes.len(), usize::from(u16::from_be_bytes([high, low])));
    if length > SETTINGS_BYTES_MAX {
        return Ok(None);
    }
    bytes.resize(start + length, 0);
    stream.read_exact(&mut bytes[start..]).await?;
    Ok(Some(bytes.into()))
}

/// Counts the requests and the input of one connection.
#[derive(Default)]
struct Requests {
    /// The number of requests in flight that began while the connection was unauthenticated.
    in_flight: AtomicUsize,
    /// The number of requests that have started since a write was last completed.
    started: AtomicUsize,
    /// The number of bytes that have been read in the current poll of the connection's task.
    poll_bytes: AtomicUsize,
    /// The number of requests whose handlers have not run yet.
    backlog: AtomicUsize,
    /// The same for all connections of the port.
    port_backlog: Arc<AtomicUsize>,
    /// Wakes the task that reads the connection when a request makes progress, because reading may then resume.
    reader: AtomicWaker,
}

impl Requests {
    /// Returns how many bytes the current poll of the connection's task may read in all. If the port has a large
    /// backlog, a connection first waits for its own part of it, so that it does not delay the others.
    fn poll_portion(&self, context: &Context<'_>) -> Poll<usize> {
        if self.port_backlog.load(Ordering::Relaxed) < BACKLOG_MAX {
            return Poll::Ready(POLL_BYTES_MAX);
        }
        self.reader.register(context.waker());
        if self.backlog.load(Ordering::Acquire) > 0 { Poll::Pending } else { Poll::Ready(BACKLOGGED_POLL_BYTES_MAX) }
    }

    /// Counts a request until its response has ended, or rejects it if there are too many.
    fn limit(
        self: &Arc<Self>,
        response: impl Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
    ) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
        let is_over_limit = self.in_flight.fetch_add(1, Ordering::AcqRel) >= UNAUTHENTICATED_REQUESTS_MAX;
        let request = InFlight(Arc::clone(self));
        Box::pin(async move {
            if is_over_limit {
                let message = "too many requests in flight on a connection that has not authenticated";
                return Ok(Status::unavailable(message).into_http());
            }
            let mut response = pin!(response);
            // During any poll, the handler may authenticate the connection and then wait for the request's body.
            // Wake the reader each time, or it could stay paused and the body would never arrive.
            let poll = |context: &mut Context<'_>| {
                let polled = response.as_mut().poll(context);
                request.0.reader.wake();
                polled
            };
            let response = std::future::poll_fn(poll).await?;
            Ok(response.map(|body| Body::new(CountedBody { body, request: Arc::new(request) })))
        })
    }
}

/// Keeps one request in the backlogs of its connection and its port until it is dropped.
struct Queued(Arc<Requests>);

impl Queued {
    fn new(requests: &Arc<Requests>) -> Self {
        requests.backlog.fetch_add(1, Ordering::AcqRel);
        requests.port_backlog.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(requests))
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.0.port_backlog.fetch_sub(1, Ordering::Relaxed);
        if self.0.backlog.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.reader.wake();
        }
    }
}

/// Keeps one request counted in [`Requests`] until it is dropped.
struct InFlight(Arc<Requests>);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::AcqRel);
        self.0.reader.wake();
    }
}

/// A response body that keeps its request counted until all of it has been sent.
struct CountedBody {
    body: Body,
    request: Arc<InFlight>,
}

/// A part of a [`CountedBody`]. hyper drops a body once h2 has queued it, and h2 keeps the parts for as long as the
/// client grants no flow-control window for them.
struct CountedChunk {
    bytes: Bytes,
    _request: Arc<InFlight>,
}

impl AsRef<[u8]> for CountedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl hyper::body::Body for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        let count = |bytes| Bytes::from_owner(CountedChunk { bytes, _request: Arc::clone(&self.request) });
        polled.map_ok(|frame| frame.map_data(count))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// The stream as hyper sees it. It first returns the bytes that [`read_handshake`] consumed. It stops reading from an
/// unauthenticated client after [`UNAUTHENTICATED_BYTES_MAX`] until that client has no request in flight and has read
/// its responses. A client that stays in this state cannot acknowledge keepalive pings, so its connection is closed.
struct Throttled {
    handshake: Bytes,
    stream: Stream,
    info: Arc<ConnectionInfo>,
    requests: Arc<Requests>,
    /// Bytes that may still be read while the connection is unauthenticated.
    allowance: usize,
    /// Whether the reader has yielded once since the allowance ran out. Until then, hyper may not have started the
    /// requests that were already read, so `requests` may not count them yet.
    has_yielded: bool,
}

impl Throttled {
    fn new(handshake: Bytes, stream: Stream, info: Arc<ConnectionInfo>, requests: Arc<Requests>) -> Self {
        Self { handshake, stream, info, requests, allowance: UNAUTHENTICATED_BYTES_MAX, has_yielded: false }
    }

    fn poll_allowance(&mut self, context: &Context<'_>) -> Poll<()> {
        if self.allowance > 0 {
            return Poll::Ready(());
        }
        self.requests.reader.register(context.waker());
        if self.info.is_authenticated() {
            return Poll::Ready(());
        }
        if !std::mem::replace(&mut self.has_yielded, true) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        if self.requests.in_flight.load(Ordering::Acquire) > 0 || self.stream.is_write_blocked() {
            return Poll::Pending;
        }
        (self.allowance, self.has_yielded) = (UNAUTHENTICATED_BYTES_MAX, false);
        Poll::Ready(())
    }

    fn poll_read_authenticated(&mut self, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.stream.is_write_blocked() && self.requests.started.load(Ordering::Relaxed) >= BLOCKED_REQUESTS_MAX {
            self.requests.reader.register(context.waker());
            return Poll::Pending;
        }
        let portion = ready!(self.requests.poll_portion(context));
        let left = portion.saturating_sub(self.requests.poll_bytes.load(Ordering::Relaxed));
        if left == 0 {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = to.filled().len();
        ready!(pin!((&mut self.stream).take(left as u64)).poll_read(context, to))?;
        self.requests.poll_bytes.fetch_add(to.filled().len() - before, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }

    /// Runs a write, and wakes the reader if that ends a blocked write.
    fn write<T>(&mut self, write: impl FnOnce(Pin<&mut Stream>) -> Poll<T>) -> Poll<T> {
        let was_blocked = self.stream.is_write_blocked();
        let result = ready!(write(Pin::new(&mut self.stream)));
        self.requests.started.store(0, Ordering::Relaxed);
        if was_blocked && !self.stream.is_write_blocked() {
            self.requests.reader.wake();
        }
        Poll::Ready(result)
    }
}

impl AsyncRead for Throttled {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.handshake.is_empty() {
            let length = self.handshake.len().min(to.remaining());
            to.put_slice(&self.handshake[..length]);
            self.handshake.advance(length);
            return Poll::Ready(Ok(()));
        }
        if self.info.is_authenticated() {
            return self.poll_read_authenticated(context, to);
        }
        if self.requests.in_flight.load(Ordering::Acquire) >= UNAUTHENTICATED_BURST_MAX {
            return Poll::Ready(Err(io::Error::other("the client started too many requests without authenticating")));
        }
        ready!(self.poll_allowance(context));
        let before = to.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, to))?;
        self.allowance = self.allowance.saturating_sub(to.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Throttled {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.write(|stream| stream.poll_write(context, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write(|stream| stream.poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn a_large_backlog_pauses_the_connections_that_caused_it_and_slows_the_others() {
        let port = Arc::new(AtomicUsize::new(0));
        let connect = || Arc::new(Requests { port_backlog: Arc::clone(&port), ..Requests::default() });
        let (busy, other, context) = (connect(), connect(), Context::from_waker(Waker::noop()));
        let portions = || [&busy, &other].map(|requests| requests.poll_portion(&context));
        let mut queued: Vec<_> = (0..BACKLOG_MAX).map(|_| Queued::new(&busy)).collect();
        assert_eq!(portions(), [Poll::Pending, Poll::Ready(BACKLOGGED_POLL_BYTES_MAX)]);
        drop(queued.pop());
        assert_eq!(portions(), [Poll::Ready(POLL_BYTES_MAX); 2]);
    }
}
