//! Serves the peer port, which Raft connections and gRPC share. Only heartbeats are handled on the port's own thread
//! (heartbeat_thread.rs).

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::progress::Progress;
use flotilla_proto::internal::peer_server::PeerServer;
use futures::future::Either;
use futures::{FutureExt as _, TryFutureExt as _};
use hyper::Request;
use hyper::body::Incoming;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tower::ServiceExt as _;

use super::raft::server;
use super::service::PeerService;
use super::{Peers, activity, connection, handshake, relay};
use crate::listener::{Connection, Listener, http2};

const PINGS: http2::Pings = http2::Pings { interval: Duration::from_secs(10), timeout: Duration::from_secs(3) };
/// HTTP/2 flow-control window of a connection, in bytes.
const CONNECTION_WINDOW: u32 = 32 << 20;
/// Maximum number of concurrent RPCs on one connection. The caller queues further ones.
const STREAMS_MAX: u32 = 1024;
/// The RPCs that carry the heartbeats of nodes and of gateways.
const HEARTBEAT_PATHS: [&str; 2] = ["/flotilla.internal.v1.Peer/Heartbeats", "/flotilla.internal.v1.Peer/Ping"];

/// Starts to serve other nodes. No connections are accepted once `stop` is cancelled, but Raft connections and open
/// streams continue until [`Peers::close`], because the clients' last requests need them. `forwarded` holds the public
/// services to which other nodes forward requests.
pub fn serve(peers: &Arc<Peers>, listener: Listener, forwarded: Routes, stop: CancellationToken) {
    let bytes_max = peers.message_bytes_max;
    let service = PeerServer::new(PeerService::new(Arc::clone(peers)))
        .max_decoding_message_size(bytes_max)
        .max_encoding_message_size(bytes_max);
    let directory = Arc::clone(&peers.directory);
    let check_caller = move |request| handshake::check_caller(request, &directory);
    let (local, relaying) =
        (forwarded.add_service(service).add_service(activity::service(peers)).prepare(), Arc::clone(peers));
    let dispatch = tower::service_fn(move |request: Request<Body>| match relay::destination(&request) {
        Some(to) => Either::Left(relay::forward(Arc::clone(&relaying), to, request).map(Ok).boxed()),
        None => Either::Right(local.clone().oneshot(request)),
    });
    let routes = InterceptedService::new(dispatch, check_caller);
    let runtime = peers.runtime.clone();
    let handler = move |request: Request<Incoming>| {
        let (progress, is_heartbeat) = (Progress::default(), HEARTBEAT_PATHS.contains(&request.uri().path()));
        let mut request = request.map(|body| progress.receiving(Body::new(body)));
        request.extensions_mut().insert(progress);
        let response = routes.clone().oneshot(request).map_ok(|response| response.map(Body::new));
        if is_heartbeat {
            return Either::Left(response);
        }
        let task = AbortOnDropHandle::new(runtime.spawn(response));
        Either::Right(task.unwrap_or_else(|error| Ok(Status::unavailable(error.to_string()).into_http())))
    };
    let mut settings = http2::settings();
    settings
        .initial_stream_window_size(connection::STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(STREAMS_MAX);
    let shared = Arc::clone(peers);
    let server = move |connection: Connection| async move {
        if connection.is_raft {
            let task = shared.tasks.spawn_on(serve_raft(Arc::clone(&shared), connection), &shared.runtime);
            // The panic hook has reported a panic.
            drop(AbortOnDropHandle::new(task).await);
        } else {
            shared.stop.run_until_cancelled(http2::serve(connection, settings, PINGS, handler)).await;
        }
    };
    let closed = peers.stop.clone();
    let stop = async move {
        stop.run_until_cancelled(closed.cancelled()).await;
    };
    peers.tasks.spawn_on(listener.serve(server, stop), peers.heartbeat_runtime());
}

async fn serve_raft(peers: Arc<Peers>, mut connection: Connection) {
    if let Err(error) = connection.stream.move_to_current_runtime() {
        return tracing::warn!(%error, "cannot accept a Raft connection");
    }
    peers.stop.run_until_cancelled(server::serve(Arc::clone(&peers), connection)).await;
}
