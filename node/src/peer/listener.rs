//! The port where other nodes call: lanes and questions come to the same one, and are told apart by their first byte.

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
use tonic::transport::{Error, Server};

use super::raft::server;
use super::service::{HELLO_TIMEOUT, PeerService};
use super::{Peers, connection};

/// Connections between this module and gRPC's server, which takes them at once.
const WAITING_MAX: usize = 16;

/// Serves other nodes until it is dropped. Standing lanes end with the peers' layer.
///
/// # Errors
/// gRPC's server gives up.
pub async fn serve(peers: Arc<Peers>, mut listener: TcpListener) -> Result<(), Error> {
    let bytes_max = peers.message_bytes_max;
    let service = PeerServer::new(PeerService::new(Arc::clone(&peers)))
        .max_decoding_message_size(bytes_max)
        .max_encoding_message_size(bytes_max);
    let server = Server::builder()
        .http2_keepalive_interval(Some(Duration::from_secs(10)))
        .http2_keepalive_timeout(Some(Duration::from_secs(3)))
        .initial_stream_window_size(connection::STREAM_WINDOW)
        .initial_connection_window_size(32 << 20)
        .add_service(service);
    let (grpc, incoming) = mpsc::channel(WAITING_MAX);
    let accept = async {
        loop {
            // Waits when the process has no file left for another connection.
            let (connection, _) = Listener::accept(&mut listener).await;
            peers.spawn(welcome(Arc::clone(&peers), connection, grpc.clone()));
        }
    };
    tokio::select! {
        served = server.serve_with_incoming(ReceiverStream::new(incoming).map(Ok::<_, io::Error>)) => served,
        () = accept => Ok(()),
    }
}

async fn welcome(peers: Arc<Peers>, connection: TcpStream, grpc: mpsc::Sender<TcpStream>) {
    // Fails if the caller has left already.
    let _ = connection.set_nodelay(true);
    let mut first = [0];
    match timeout(HELLO_TIMEOUT, connection.peek(&mut first)).await {
        Ok(Ok(1..)) if first == *b"P" => {
            // Nobody takes it while the node stops.
            let _ = grpc.send(connection).await;
        }
        Ok(Ok(1..)) => server::raft(peers, connection).await,
        _ => {}
    }
}
