//! The gRPC server of the client port and of the etcd ports. The latter also accept HTTP/1.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::TryFutureExt as _;
use futures::future::Either;
use hyper::Request;
use hyper::body::Incoming;

use super::buffers::{Buffers, Responses, RpcResponse};
use super::{CONNECTION_WINDOW, PINGS, STREAM_WINDOW};
use crate::listener::{Connection, Listener, http1, http2};

/// Maximum concurrent streams per connection, including those whose responses the client has not read. The client
/// queues further RPCs. The listener applies a much lower limit until the connection has authenticated.
const STREAMS_MAX: u32 = 1 << 16;
/// Maximum number of streams per connection that the client may reset before they are accepted. h2 treats many of these
/// as an attack, but on a busy node they are ordinary timeouts.
const PENDING_RESETS_MAX: usize = 1 << 10;
/// Maximum number of bytes that h2 queues for one stream. They cannot be freed if the client stops reading its socket.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// The node makes a client reconnect this long before its certificate expires, so that open transactions can finish.
const RECONNECT_MARGIN: Duration = Duration::from_secs(60);

/// Serves connections with `handler` until `stop` resolves, then waits for the requests in flight to finish. Unsent
/// responses count against `buffers`.
pub async fn serve<A, F, R>(handler: A, listener: Listener, buffers: Buffers, stop: impl Future<Output = ()>)
where
    A: Fn(Request<Incoming>) -> F + Clone + Send + 'static,
    F: Future<Output = Result<R, Infallible>> + Send + 'static,
    R: Into<RpcResponse> + 'static,
{
    let mut settings = http2::settings();
    settings
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        // A client may keep sending on a stream that was rejected. That must not close its connection.
        .max_local_error_reset_streams(None::<usize>);
    let serve = move |mut connection: Connection| async move {
        let not_after = connection.control.info.certificate.as_ref().map(|certificate| certificate.not_after);
        let closing = connection.control.closing.child_token();
        connection.control.closing = closing.clone();
        let close_before_expiry = async {
            if let Some(not_after) = not_after {
                tokio::time::sleep(time_to_reconnect(not_after)).await;
                closing.cancel();
            }
            pending().await
        };
        let (remote, memory) = (connection.control.info.remote, buffers.add_connection());
        let responses = Responses::new(Arc::clone(&memory));
        let (tracked, shared) = (Arc::clone(&responses), Arc::clone(&memory));
        let handler = move |mut request: Request<Incoming>| {
            request.extensions_mut().insert(Arc::clone(&shared));
            let tracked = Arc::clone(&tracked);
            handler(request).map_ok(move |response: R| tracked.track(response.into()))
        };
        let requests = if connection.is_http1 {
            Either::Left(http1::serve_streams(connection, handler))
        } else {
            Either::Right(http2::serve(connection, settings, PINGS, handler))
        };
        tokio::select! {
            () = requests => {}
            () = responses.supervise() => tracing::warn!(%remote, "closed a connection that has many stalled streams"),
            () = memory.must_close() => {}
            () = close_before_expiry => {}
        }
    };
    listener.serve(serve, stop).await;
}

/// Returns how long a client with a certificate that expires at `not_after` may send new requests on its connection. A
/// client presents a renewed certificate only when it reconnects.
fn time_to_reconnect(not_after: SystemTime) -> Duration {
    let left = not_after.duration_since(SystemTime::now()).unwrap_or_default();
    left.checked_sub(RECONNECT_MARGIN).unwrap_or(left)
}
