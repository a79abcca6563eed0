//! Configuration of tonic's channels and gRPC stubs.

use std::time::Duration;

use flotilla_proto::v1::admin_client::AdminClient;
use flotilla_proto::v1::kv_client::KvClient;
use tonic::transport::{self, Endpoint};

use super::connector::Connector;
use super::progress::{Channel, PING_TIMEOUT_DISABLED};

/// Interval between HTTP/2 pings on a silent connection. One that makes no progress for twice as long is closed.
const KEEPALIVE: Duration = Duration::from_secs(3);
/// HTTP/2 flow-control window per stream, in bytes. It allows several large values to be in flight.
pub(super) const STREAM_WINDOW: u32 = 4 << 20;
/// The same for a watch. It bounds the memory of a watch that the application does not read, and takes 16,384 such
/// watches to fill the connection's window.
pub(super) const WATCH_STREAM_WINDOW: u32 = 128 << 10;
/// HTTP/2 flow-control window per connection: the protocol's maximum, so that scans whose consumers have paused cannot
/// block other responses.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;

/// Creates a channel that connects on first use and reconnects after a failure. Requires a Tokio runtime.
pub(super) fn lazy_channel(endpoint: Endpoint, connector: Connector) -> transport::Channel {
    // The connector has the timeout, and not the endpoint. tonic wraps only the connector's errors in `ConnectError`,
    // which is how failure.rs knows that a request was not sent.
    endpoint
        .initial_connection_window_size(CONNECTION_WINDOW)
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(PING_TIMEOUT_DISABLED)
        .keep_alive_while_idle(true)
        .connect_with_connector_lazy(connector.with_keepalive(KEEPALIVE * 2))
}

/// Returns a stub of the Kv service that accepts messages of up to `bytes_max` bytes in both directions.
pub(crate) fn kv_client(channel: Channel, bytes_max: usize) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(bytes_max).max_encoding_message_size(bytes_max)
}

/// Returns a stub of the Admin service that accepts messages of up to `bytes_max` bytes in both directions.
pub(crate) fn admin_client(channel: Channel, bytes_max: usize) -> AdminClient<Channel> {
    AdminClient::new(channel).max_decoding_message_size(bytes_max).max_encoding_message_size(bytes_max)
}
