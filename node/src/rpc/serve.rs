//! The gRPC server of the client port.

use std::convert::Infallible;

use hyper::body::Incoming;
use hyper::{Request, Response};
use tonic::body::Body;

use super::{CONNECTION_WINDOW, KEEPALIVE, KEEPALIVE_TIMEOUT, STREAM_WINDOW};
use crate::listener::{Listener, http2};

/// Maximum concurrent streams per connection, including those whose responses the client has not read. The client
/// queues further RPCs. The listener applies a much lower limit until the connection has authenticated.
const STREAMS_MAX: u32 = 1 << 16;
/// Maximum number of streams per connection that the client may reset before they are accepted. h2 treats many of these
/// as an attack, but on a busy node they are ordinary timeouts.
const PENDING_RESETS_MAX: usize = 1 << 10;

/// Serves connections with `handler` until `stop` resolves, then waits for the requests in flight to finish.
pub async fn serve<A, F>(handler: A, listener: Listener, stop: impl Future<Output = ()>)
where
    A: Fn(Request<Incoming>) -> F + Clone + Send + 'static,
    F: Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
{
    let mut settings = http2::settings();
    settings
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        // A client may keep sending on a stream that was rejected. That must not close its connection.
        .max_local_error_reset_streams(None::<usize>);
    listener.serve(move |connection| http2::serve(connection, settings, handler), stop).await;
}
