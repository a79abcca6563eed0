//! etcd's JSON gateway, which shares the etcd port with gRPC and behaves like etcd's grpc-gateway.
//!
//! ```text
//!  POST /v3/kv/range ──► /etcdserverpb.KV/Range ──► authenticate ──► JSON to protobuf ──► handler ──► protobuf to JSON
//!                        routes.rs                                   request.rs                       response.rs
//! ```
//!
//! A JSON request becomes a gRPC request for the same dispatcher, so it passes the same authentication and admission.
//! Its body is passed on unread, together with a transcoder. Nothing is therefore buffered or parsed before the user is
//! known, and the text counts against that user's share of the message memory as a gRPC message would.
//!
//! Web pages cannot use the gateway. Without that rule, any page could write to an `--insecure` port on localhost, or
//! use a client certificate that is installed in the browser. Every API method requires `POST`, with which browsers
//! always send an `Origin` header, even after DNS rebinding. API requests that have this header are rejected.
//!
//! The gateway also serves `GET /health`, `/livez`, `/readyz` and `/version`, without authentication.

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod request;
mod response;
mod routes;
#[cfg(test)]
mod tests;
mod writer;

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use flotilla_etcd::VERSION;
use flotilla_types::budget::Consumer;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Either};
use hyper::body::{Body as _, Incoming};
use hyper::header::{ALLOW, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue, ORIGIN};
use hyper::{HeaderMap, Method, Request, Response, StatusCode, Uri, Version};
use parking_lot::Mutex;
use serde_json::json;
use tonic::Status;
use tonic::body::Body;

use self::request::JsonRequests;
use self::response::{JSON, TEXT, complete, error};
use self::routes::Route;
use crate::listener::{ConnectionInfo, Listener, remote_host};
use crate::rpc::{self, Buffers, ConnectionMemory, Rpc, SharedTranscoder};

const GRPC: &str = "application/grpc";
/// A header with this prefix is passed on as gRPC metadata, with the prefix removed.
const METADATA_PREFIX: &str = "grpc-metadata-";
const TIMEOUT_HEADER: &str = "grpc-timeout";
/// etcd reports the version of its cluster without the patch level.
const CLUSTER_VERSION: &str = "3.6.0";

/// The check behind `/health` and `/readyz`. Its error says why the port cannot serve requests. `/livez` ignores it.
pub(crate) type Health = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

/// Serves gRPC and JSON on the connections of `listener` until `stop` resolves, then waits for the requests in flight.
/// `dispatch` handles gRPC requests, and must pass their bodies through `RequestBody::wrap`, which transcodes them.
pub(crate) async fn serve<A, F>(
    listener: Listener,
    buffers: Buffers,
    dispatch: A,
    health: Health,
    stop: impl Future<Output = ()>,
) where
    A: Fn(Request<Incoming>) -> F + Clone + Send + 'static,
    F: Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
{
    let handler = move |request: Request<Incoming>| {
        if is_grpc(&request) {
            Either::Left(dispatch(request))
        } else {
            let charge = charger(&request);
            Either::Right(handle(request, &dispatch, &health).map(move |response| Ok(charge(response))))
        }
    };
    rpc::serve(handler, listener, buffers, stop).await;
}

fn is_grpc(request: &Request<Incoming>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    request.version() == Version::HTTP_2 && content_type.is_some_and(|of| of.as_bytes().starts_with(GRPC.as_bytes()))
}

/// Returns a function that counts a response as an open RPC of the client's host, unless it is counted for a user. An
/// HTTP/2 client could otherwise hold thousands of error bodies in memory by granting them no flow-control window. A
/// response that exceeds the host's share is sent without its body, which needs no window.
fn charger(request: &Request<Incoming>) -> impl FnOnce(Response<Body>) -> Response<Body> + Send + use<> {
    let extensions = request.extensions();
    let host = extensions.get::<Arc<ConnectionInfo>>().map(|info| remote_host(info.remote.ip()));
    let memory = extensions.get::<Arc<ConnectionMemory>>().filter(|_| request.version() == Version::HTTP_2).cloned();
    move |mut response: Response<Body>| {
        let Some((host, memory)) = host.zip(memory).filter(|_| response.extensions().get::<Arc<Rpc>>().is_none())
        else {
            return response;
        };
        if let Ok(rpc) = memory.begin_rpc(&Consumer::Unauthenticated(host)) {
            response.extensions_mut().insert(rpc);
            return response;
        }
        response.headers_mut().remove(CONTENT_LENGTH);
        response.map(|_| Body::empty())
    }
}

/// Handles a request that is not gRPC. It calls `dispatch` at once instead of in the returned future, because that call
/// may authenticate the connection and so lift the listener's limits on unauthenticated connections.
fn handle<F>(
    mut request: Request<Incoming>,
    dispatch: &impl Fn(Request<Incoming>) -> F,
    health: &Health,
) -> BoxFuture<'static, Response<Body>>
where
    F: Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
{
    let is_http1 = request.version() != Version::HTTP_2;
    // hyper may close an HTTP/1 connection if the request has a body that is not read to its end.
    let may_close = is_http1 && !request.body().is_end_stream();
    let path = request.uri().path();
    let Some(name) = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/")) else {
        return Box::pin(ready(closing_if(may_close, handle_probe(request.method(), request.uri(), health))));
    };
    let route = match route(name, &request) {
        Ok(route) => route,
        Err(rejection) => return Box::pin(ready(closing_if(may_close, *rejection))),
    };
    *request.uri_mut() = route.uri.clone();
    *request.headers_mut() = grpc_headers(request.headers());
    let transcoder = route.method.as_ref().map(|method| Arc::new(Mutex::new(JsonRequests::new(method))));
    if let Some(transcoder) = &transcoder {
        request.extensions_mut().insert(Arc::clone(transcoder) as SharedTranscoder);
    }
    let response = dispatch(request);
    Box::pin(async move {
        let Ok(response) = response.await;
        let response = response::convert(response, route.method.as_ref(), is_http1).await;
        let was_read = transcoder.is_some_and(|transcoder| transcoder.lock().has_ended);
        closing_if(may_close && !was_read && !response.status().is_success(), response)
    })
}

/// Adds `Connection: close` if `closes`. hyper may close an HTTP/1 connection whose request body was not read, and a
/// client that has not been told would send its next request on that connection.
fn closing_if(closes: bool, mut response: Response<Body>) -> Response<Body> {
    if closes {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Returns the route of a request for the API method `name`, or the response that rejects the request.
fn route<B>(name: &str, request: &Request<B>) -> Result<&'static Route, Box<Response<Body>>> {
    let rejection = match Route::named(name) {
        None => error(&Status::not_found("Not Found"), false),
        Some(_) if request.method() != Method::POST => wrong_method("POST"),
        Some(_) if request.headers().contains_key(ORIGIN) => {
            let text = "the request has an Origin header; the etcd port does not accept requests from web pages";
            error(&Status::permission_denied(text), false)
        }
        Some(route) => return Ok(route),
    };
    Err(Box::new(rejection))
}

fn wrong_method(allowed: &'static str) -> Response<Body> {
    let mut response = complete(StatusCode::METHOD_NOT_ALLOWED, TEXT, "Method Not Allowed\n".to_owned());
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    response
}

/// Responds to a request for a path outside the API, where only the probes exist.
fn handle_probe(method: &Method, uri: &Uri, health: &Health) -> Response<Body> {
    match probe(uri, health) {
        Some(response) if method == Method::GET => response,
        Some(_) => wrong_method("GET"),
        None => complete(StatusCode::NOT_FOUND, TEXT, "404 page not found\n".to_owned()),
    }
}

/// Returns the response at one of the paths that need no credentials, or `None` for any other path.
fn probe(uri: &Uri, health: &Health) -> Option<Response<Body>> {
    let path = match uri.path() {
        "/readyz/linearizable_read" => "/readyz",
        "/livez/serializable_read" | "/readyz/serializable_read" | "/readyz/data_corruption" => "/livez",
        path => path,
    };
    // Liveness probes use this parameter, and must not restart a node because the others have failed.
    let is_local = uri.query().is_some_and(|query| query.split('&').any(|pair| pair == "serializable=true"));
    let problem = if path == "/readyz" || (path == "/health" && !is_local) { health().err() } else { None };
    let status = if problem.is_some() { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    // Scripts compare these texts, so the fields are in etcd's order.
    let (content_type, text) = match path {
        "/version" => (JSON, format!(r#"{{"etcdserver":"{VERSION}","etcdcluster":"{CLUSTER_VERSION}"}}"#)),
        "/health" => {
            let (is_healthy, reason) = (problem.is_none(), json!(problem.unwrap_or_default()));
            (JSON, format!(r#"{{"health":"{is_healthy}","reason":{reason}}}"#))
        }
        "/livez" | "/readyz" => (TEXT, format!("{}\n", problem.as_deref().unwrap_or("ok"))),
        _ => return None,
    };
    Some(complete(status, content_type, text))
}

/// Returns the headers of the gRPC request for a JSON request.
fn grpc_headers(headers: &HeaderMap) -> HeaderMap {
    let metadata = |name: &HeaderName| match name.as_str().strip_prefix(METADATA_PREFIX) {
        Some(key) => key.parse::<HeaderName>().ok(),
        None => (*name == AUTHORIZATION || *name == TIMEOUT_HEADER).then(|| name.clone()),
    };
    let mut passed: HeaderMap =
        headers.iter().filter_map(|(name, value)| Some((metadata(name)?, value.clone()))).collect();
    passed.insert(CONTENT_TYPE, HeaderValue::from_static(GRPC));
    passed
}
