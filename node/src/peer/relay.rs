//! Carries gRPC calls through a third node during a partial partition (docs/design/cluster.md, "Partial partitions").
//!
//! The caller gets the relay from [`Router::relay_for`](flotilla_kv::Router::relay_for), connects to it, and names the
//! destination in the authority of its requests. The relay is a reverse proxy: it passes each request on once, over a
//! direct connection, and decodes neither the request nor the response. The caller's cancellation ends both.

use std::sync::Arc;

use flotilla_proto::internal::peer_client::PeerClient;
use flotilla_types::StoreId;
use hyper::header::USER_AGENT;
use hyper::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt as _;

use super::{Peers, connection};

/// Follows the id of the destination in the authority. No node's address is in this reserved domain (RFC 2606).
const AUTHORITY_SUFFIX: &str = ".relay.invalid";

impl Peers {
    /// Like [`Self::channel`], but through the relay `via` if there is one.
    ///
    /// # Errors
    /// The first node on the way is unreachable.
    pub async fn channel_via(&self, peer: StoreId, via: Option<StoreId>) -> Result<Channel, Status> {
        let Some(via) = via else { return self.channel(peer).await };
        connection::open(self, via, Some(&format!("{}{AUTHORITY_SUFFIX}", peer.0))).await
    }

    /// Like [`Self::client`], but through the relay `via` if there is one.
    ///
    /// # Errors
    /// The first node on the way is unreachable.
    pub async fn client_via(&self, peer: StoreId, via: Option<StoreId>) -> Result<PeerClient<Channel>, Status> {
        match via {
            Some(_) => Ok(connection::client_on(self, self.channel_via(peer, via).await?)),
            None => self.client(peer).await,
        }
    }
}

/// Returns the store to which `request` must be passed on, or `None` if it is for this node.
pub(super) fn destination(request: &Request<Body>) -> Option<StoreId> {
    request.uri().host()?.strip_suffix(AUTHORITY_SUFFIX)?.parse().ok().map(StoreId)
}

/// Passes `request` on to the store `to`, and returns its response.
pub(super) async fn forward(peers: Arc<Peers>, to: StoreId, mut request: Request<Body>) -> Response<Body> {
    metrics::counter!("flotilla_relay_forwarded_total").increment(1);
    // The channel sets this node's user agent, and replaces the authority, so the request is not relayed again.
    request.headers_mut().remove(USER_AGENT);
    let response = match peers.channel(to).await {
        Ok(channel) => channel.oneshot(request).await.map_err(|error| error.to_string()),
        Err(status) => Err(status.message().to_owned()),
    };
    response.unwrap_or_else(|cause| Status::unavailable(format!("the relay cannot reach {to}: {cause}")).into_http())
}
