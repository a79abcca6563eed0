//! gRPC connections for the targets that do not use the Flotilla SDK.
//!
//! The SDK uses tonic's standard channel. This module creates the same channel with the same HTTP/2 flow-control
//! windows, so that the client's transport favours neither system in a comparison.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tonic::transport::{Channel, Endpoint};

use crate::args::ClusterArgs;
use crate::error::TargetError;

/// HTTP/2 flow-control window of one stream, in bytes. Must match the SDK's.
const WINDOW_STREAM: u32 = 4 << 20;
/// HTTP/2 flow-control window of one connection, in bytes. Must match the SDK's.
const WINDOW_CONNECTION: u32 = (1 << 31) - 1;

/// Creates a channel to the node at `address` (`host:port`). It connects on first use and reconnects after a failure.
pub(super) fn channel(address: &str, args: &ClusterArgs) -> Result<Channel, TargetError> {
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).map_err(|_| TargetError::Address(address.to_owned()))?;
    Ok(endpoint
        .timeout(args.timeout)
        .initial_stream_window_size(WINDOW_STREAM)
        .initial_connection_window_size(WINDOW_CONNECTION)
        .connect_lazy())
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
