//! The HTTP/2 server of the client port, built directly on hyper.
//!
//! tonic's server adds a few microseconds to each RPC for features that a node does not need: a deadline timer (the KV
//! router enforces deadlines), the client's address, boxed requests and responses, and a `date` header, whose past
//! values stay in each connection's HPACK table and are compared with every response.

use std::convert::Infallible;
use std::pin::pin;

use axum::serve::Listener;
use flotilla_client::connection::Connection;
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;

use super::{CONNECTION_WINDOW, KEEPALIVE, KEEPALIVE_TIMEOUT, STREAM_WINDOW};

/// Maximum concurrent streams per connection, including those whose responses the client has not read. The client
/// queues further RPCs.
const STREAMS_MAX: u32 = 1 << 16;
/// Maximum number of streams per connection that the client may reset before they are accepted. h2 treats many of these
/// as an attack, but on a busy node they are ordinary timeouts.
const PENDING_RESETS_MAX: usize = 1 << 10;

/// Serves connections with `handler` until `stop` resolves, then waits for the requests in flight to finish.
pub async fn serve<A, F>(handler: A, mut listener: TcpListener, stop: impl Future<Output = ()>)
where
    A: Fn(Request<Incoming>) -> F + Clone + Send + 'static,
    F: Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
{
    let (connections, closing) = (TaskTracker::new(), CancellationToken::new());
    let mut stop = pin!(stop);
    loop {
        let (stream, _) = tokio::select! {
            () = &mut stop => break,
            // axum's `accept` backs off and retries when the process runs out of file descriptors.
            accepted = Listener::accept(&mut listener) => accepted,
        };
        connections.spawn(serve_client(stream, handler.clone(), closing.child_token()));
    }
    // Close the listener first, so that new clients fail immediately and try another node.
    drop(listener);
    closing.cancel();
    connections.close();
    connections.wait().await;
}

/// Serves one connection until the client closes it, or until `closing` is cancelled and no request is in flight.
async fn serve_client<A, F>(stream: TcpStream, handler: A, closing: CancellationToken)
where
    A: Fn(Request<Incoming>) -> F,
    F: Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
{
    // Fails only if the client has already disconnected.
    let _ = stream.set_nodelay(true);
    // Keepalive pings start only after the HTTP/2 handshake, so a client that never sends a byte needs its own timeout.
    let mut byte = [0];
    let sent_data = tokio::select! {
        first = timeout(KEEPALIVE_TIMEOUT, stream.peek(&mut byte)) => matches!(first, Ok(Ok(1..))),
        () = closing.cancelled() => false,
    };
    if !sent_data {
        return;
    }
    let mut connection = pin!(settings().serve_connection(TokioIo::new(Connection::from(stream)), service_fn(handler)));
    let result = tokio::select! {
        result = &mut connection => result,
        () = closing.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(?error, "client connection failed");
    }
}

fn settings() -> Builder<TokioExecutor> {
    let mut settings = Builder::new(TokioExecutor::new());
    settings
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        // A client may keep sending on a stream that was rejected. That must not close its connection.
        .max_local_error_reset_streams(None::<usize>)
        .auto_date_header(false);
    settings
}
