//! Accepts connections on the peer port. Raft connections and gRPC share the port, and are distinguished by their first
//! byte.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::serve::Listener;
use flotilla_proto::internal::peer_server::PeerServer;
use futures::StreamExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::{InterceptorLayer, Routes};
use tonic::transport::{Error, Server};

use super::raft::server;
use super::service::{HANDSHAKE_TIMEOUT, PeerService};
use super::{Peers, connection, handshake};

/// Maximum number of accepted connections queued for the gRPC server, which normally takes them immediately.
const GRPC_QUEUE_MAX: usize = 16;

/// Serves other nodes until the future is dropped. Established Raft connections stay open until [`Peers::close`].
/// `forwarded` holds the public services to which other nodes forward requests.
///
/// # Errors
/// The gRPC server failed.
pub async fn serve(peers: Arc<Peers>, mut listener: TcpListener, forwarded: Routes) -> Result<(), Error> {
    let bytes_max = peers.message_bytes_max;
    let service = PeerServer::new(PeerService::new(Arc::clone(&peers)))
        .max_decoding_message_size(bytes_max)
        .max_encoding_message_size(bytes_max);
    let directory = Arc::clone(&peers.directory);
    let server = Server::builder()
        .layer(InterceptorLayer::new(move |request| handshake::check_caller(request, &directory)))
        .http2_keepalive_interval(Some(Duration::from_secs(10)))
        .http2_keepalive_timeout(Some(Duration::from_secs(3)))
        .initial_stream_window_size(connection::STREAM_WINDOW)
        .initial_connection_window_size(32 << 20)
        .add_routes(forwarded.add_service(service));
    let (grpc, incoming) = mpsc::channel(GRPC_QUEUE_MAX);
    let accept = async {
        loop {
            // axum's `accept` sleeps and retries if the process runs out of file descriptors.
            let (connection, _) = Listener::accept(&mut listener).await;
            peers.spawn(dispatch(Arc::clone(&peers), connection, grpc.clone()));
        }
    };
    tokio::select! {
        served = server.serve_with_incoming(ReceiverStream::new(incoming).map(Ok::<_, io::Error>)) => served,
        () = accept => Ok(()),
    }
}

/// Passes a connection to the gRPC server if it starts like the HTTP/2 preface (`PRI`), and to the Raft server
/// otherwise.
async fn dispatch(peers: Arc<Peers>, connection: TcpStream, grpc: mpsc::Sender<TcpStream>) {
    // Fails only if the caller has already disconnected.
    let _ = connection.set_nodelay(true);
    let mut first = [0];
    match timeout(HANDSHAKE_TIMEOUT, connection.peek(&mut first)).await {
        Ok(Ok(1..)) if first == *b"P" => {
            // The send fails if the node is stopping.
            let _ = grpc.send(connection).await;
        }
        Ok(Ok(1..)) => server::serve(peers, connection).await,
        _ => {}
    }
}
