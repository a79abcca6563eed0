//! The service `EtcdSequencer` on the peer port, and its client.
//!
//! A process keeps one connection for it to each node that has run one of its sequencers. Heartbeats and Raft messages
//! do not use that connection, so large commands cannot delay them.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_etcd::{EtcdPeers, PEER_MESSAGE_BYTES_MAX};
use flotilla_kv::SendError;
use flotilla_proto::internal::EtcdMessage;
use flotilla_proto::internal::etcd_sequencer_client::EtcdSequencerClient;
use flotilla_proto::internal::etcd_sequencer_server::{EtcdSequencer, EtcdSequencerServer};
use flotilla_types::StoreId;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tonic::transport::Channel;
use tonic::{Code, ConnectError, Request, Response, Status};

use crate::peer::Peers;
use crate::rpc::NodeContext;

/// Allows for the field header around the payload.
const MESSAGE_BYTES_MAX: usize = PEER_MESSAGE_BYTES_MAX + 16;

pub(crate) fn peer_service(context: Arc<dyn NodeContext>) -> EtcdSequencerServer<PeerService> {
    EtcdSequencerServer::new(PeerService { context }).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Implements `flotilla.internal.v1.EtcdSequencer`.
pub(crate) struct PeerService {
    context: Arc<dyn NodeContext>,
}

#[tonic::async_trait]
impl EtcdSequencer for PeerService {
    /// The sequencer runs in a task of its own, so cancelling this handler cannot interrupt an append.
    async fn forward(&self, request: Request<EtcdMessage>) -> Result<Response<EtcdMessage>, Status> {
        // There is no router while the clock is not trusted.
        let etcd = self.context.router().and(self.context.etcd());
        let etcd = etcd.ok_or_else(|| Status::failed_precondition("the node of its sequencer is not serving"))?;
        let response = etcd.serve_peer(request.into_inner().payload).await;
        let payload = response.map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(EtcdMessage { payload }))
    }
}

/// Calls the service on other nodes.
pub(super) struct PeerClient {
    peers: Arc<Peers>,
    local_store: Option<StoreId>,
    channels: Arc<Mutex<BTreeMap<StoreId, Channel>>>,
}

impl PeerClient {
    pub(super) fn new(peers: Arc<Peers>, local_store: Option<StoreId>) -> Self {
        Self { peers, local_store, channels: Arc::default() }
    }
}

impl EtcdPeers for PeerClient {
    fn local_store(&self) -> Option<StoreId> {
        self.local_store
    }

    fn call(&self, to: StoreId, payload: Bytes, _: Duration) -> BoxFuture<'static, Result<Bytes, SendError>> {
        let (peers, channels) = (Arc::clone(&self.peers), Arc::clone(&self.channels));
        Box::pin(async move {
            let describe = |status: &Status| format!("{to}: {}", status.message());
            let open = channels.lock().get(&to).filter(|_| peers.is_up(to)).cloned();
            let channel = match open {
                Some(channel) => channel,
                None => {
                    let opened = Box::pin(peers.bulk_channel(to)).await;
                    let channel = opened.map_err(|status| SendError::NotSent(describe(&status)))?;
                    channels.lock().insert(to, channel.clone());
                    channel
                }
            };
            let mut client = EtcdSequencerClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
            match client.forward(EtcdMessage { payload }).await {
                Ok(response) => Ok(response.into_inner().payload),
                Err(status) if status.code() == Code::FailedPrecondition => Err(SendError::NotSent(describe(&status))),
                Err(status) => {
                    // The channel would reconnect by itself, but the node may have a new address.
                    channels.lock().remove(&to);
                    Err(if is_connect_error(&status) { SendError::NotSent } else { SendError::Lost }(describe(&status)))
                }
            }
        })
    }
}

/// Returns whether an RPC has failed because its channel could not open a connection for it.
fn is_connect_error(status: &Status) -> bool {
    std::iter::successors(status.source(), |&error| error.source()).any(|error| error.is::<ConnectError>())
}
