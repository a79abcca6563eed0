//! Serves HTTP/1 on an accepted connection.
//!
//! On the HTTP port ([`serve`]), the handshake timeout also bounds the time between two requests, and the time to send
//! each request's headers and its body. The body is read before the request is handled, so no handler has to guard
//! against a slow client.
//!
//! On the etcd port ([`serve_streams`]), requests and responses may stream for any time. As with HTTP/2, the handler
//! limits their size and ends those that stall.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::response::{IntoResponse as _, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::time::timeout;
use tower::ServiceExt as _;

use super::connection::{Connection, Control};
use super::postgres::KEEPALIVE;

/// Maximum size of a request's headers, and of its body.
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// The time after which [`serve_streams`] closes a connection without a request. A request that is sent at that moment
/// fails, so this is far above the intervals at which clients poll. Idle connections are evicted or charged to a user.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Serves requests with `routes` until the connection closes, or the listener stops and no request is in flight.
pub async fn serve(Connection { stream, control, .. }: Connection, routes: Router) {
    let service = service_fn(|request| respond(request, control.clone(), routes.clone()));
    let mut settings = Builder::new();
    settings.timer(TokioTimer::new()).header_read_timeout(control.handshake_timeout).max_buf_size(REQUEST_BYTES_MAX);
    let mut connection = pin!(settings.serve_connection(TokioIo::new(stream), service));
    let result = tokio::select! {
        result = &mut connection => result,
        () = control.closing.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(remote = %control.info.remote, ?error, "HTTP connection failed");
    }
}

/// Serves requests with `handler` until the connection closes, or the listener stops and no request is in flight. If
/// the client disconnects, the handler's future or the body of its response is dropped.
pub async fn serve_streams<H, F>(Connection { mut stream, control, .. }: Connection, handler: H)
where
    H: Fn(Request<Incoming>) -> F,
    F: Future<Output = Result<hyper::Response<tonic::body::Body>, Infallible>>,
{
    if stream.set_keepalive(&KEEPALIVE).is_err() {
        return;
    }
    let link = control.clone();
    let service = service_fn(move |mut request: Request<Incoming>| {
        link.set_handshake_done();
        if !link.info.secure {
            link.info.set_authenticated();
        }
        request.extensions_mut().insert(Arc::clone(&link.info));
        handler(request)
    });
    let mut settings = Builder::new();
    settings.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(REQUEST_BYTES_MAX);
    // hyper would otherwise copy responses into a buffer of its own, where their memory is not counted.
    settings.writev(true);
    let result = {
        let mut connection = pin!(settings.serve_connection(TokioIo::new(&mut stream), service));
        if let Some(result) = control.closing.run_until_cancelled(connection.as_mut()).await {
            result
        } else {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        return tracing::debug!(remote = %control.info.remote, ?error, "HTTP connection failed");
    }
    // Most clients read a rejection only after they have sent the whole request. Closing a socket that has unread input
    // would reset the connection before that.
    let mut sink = tokio::io::sink();
    let discard = timeout(control.handshake_timeout, tokio::io::copy(&mut stream, &mut sink));
    let _ = control.closing.run_until_cancelled(discard).await;
}

async fn respond(request: Request<Incoming>, control: Control, routes: Router) -> Result<Response, Infallible> {
    control.set_handshake_done();
    let (mut head, body) = request.into_parts();
    head.extensions.insert(Arc::clone(&control.info));
    match timeout(control.handshake_timeout, to_bytes(Body::new(body), REQUEST_BYTES_MAX)).await {
        Ok(Ok(body)) => routes.oneshot(Request::from_parts(head, Body::from(body))).await,
        Ok(Err(_)) => Ok((StatusCode::BAD_REQUEST, "the request body is too large or incomplete\n").into_response()),
        Err(_) => Ok((StatusCode::REQUEST_TIMEOUT, "timed out waiting for the request body\n").into_response()),
    }
}
