//! Serves HTTP/1 on an accepted connection.
//!
//! The handshake timeout also bounds the time between two requests, and the time to send each request's headers and its
//! body. The body is read before the request is handled, so no handler has to guard against a slow client.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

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

/// Maximum size of a request's headers, and of its body.
const REQUEST_BYTES_MAX: usize = 16 << 10;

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
