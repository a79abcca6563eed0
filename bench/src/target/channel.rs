//! gRPC connections for the targets that do not use the Flotilla SDK.
//!
//! The channel must match the SDK's (`client/src/transport/grpc.rs`), so that the client's transport favours neither
//! system in a comparison: tonic's channel, the same HTTP/2 flow-control windows, and the same buffered [`Connection`].
//! Only the keepalive pings are left out, because etcd closes connections that ping as often as the SDK does.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use flotilla_client::connection::Connection;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt;

use crate::args::ClusterArgs;
use crate::error::TargetError;

/// HTTP/2 flow-control window of one stream, in bytes.
const STREAM_WINDOW: u32 = 4 << 20;
/// HTTP/2 flow-control window of one connection, in bytes.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;

/// Creates a channel to the node at `address` (`host:port`). It connects on first use and reconnects after a failure.
pub(super) fn channel(address: &str, args: &ClusterArgs) -> Result<Channel, TargetError> {
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).map_err(|_| TargetError::Address(address.to_owned()))?;
    let mut tcp = HttpConnector::new();
    tcp.set_nodelay(true);
    let connector = tcp.map_response(|stream: TokioIo<TcpStream>| TokioIo::new(Connection::from(stream.into_inner())));
    Ok(endpoint
        .timeout(args.timeout)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .connect_with_connector_lazy(connector))
}

/// A set of connections that RPCs use round-robin, as in the Flotilla SDK. Clones share the connections.
#[derive(Clone)]
pub(crate) struct RoundRobin<C> {
    /// Never empty.
    connections: Arc<[C]>,
    next: Arc<AtomicUsize>,
}

impl<C: Clone> RoundRobin<C> {
    pub(super) fn new(connections: Vec<C>) -> Self {
        assert!(!connections.is_empty(), "a client needs at least one connection");
        Self { connections: connections.into(), next: Arc::default() }
    }

    pub(super) fn connection(&self) -> C {
        let next = self.next.fetch_add(1, Ordering::Relaxed);
        self.connections[next % self.connections.len()].clone()
    }
}

/// Returns each node's address once per connection.
pub(super) fn addresses(args: &ClusterArgs) -> impl Iterator<Item = &str> {
    (0..args.connections).flat_map(|_| args.host.iter().map(String::as_str))
}
